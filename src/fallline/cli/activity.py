"""Ask the operating system which processes use a processor, and which are idle or stopped."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

__all__ = ["IdleTimes", "ProcessActivity", "read_process_activities"]

_IDLE_FRACTION = 0.01  # of a processor; the threads of JAX use less than this while a process waits
_MIN_WORK_SECONDS = 0.05  # seconds of processor time beyond that fraction which count as work
_SECONDS_PER_DAY = 86400


class ProcessActivity(NamedTuple):
    """What a process is doing."""

    group: int
    """Its process group."""
    state: str
    """One letter, as `ps` has it: R runs, S sleeps, D waits for a disk (U on macOS), T is stopped, Z has ended."""
    processor_seconds: float
    """Processor time so far."""


def read_process_activities() -> dict[int, ProcessActivity]:
    """All processes, by their process ids."""
    return _read_from_proc() if sys.platform == "linux" else _read_from_ps()


def _read_from_proc() -> dict[int, ProcessActivity]:
    """Read the activity of all processes from Linux's /proc."""
    ticks_per_second = os.sysconf("SC_CLK_TCK")
    by_pid: dict[int, ProcessActivity] = {}
    for entry in filter(str.isdigit, os.listdir("/proc")):
        try:
            stat = Path("/proc", entry, "stat").read_bytes()
        except OSError:  # the process has ended meanwhile
            continue

        # Skip the program's name, which is in parentheses and may contain any characters. By proc(5), the fields after
        # it begin with the state, the parent and the process group, and have the CPU times at 11 and 12.
        fields = stat.rpartition(b")")[2].split()
        state, _, group = fields[:3]
        user_ticks, system_ticks = fields[11:13]
        seconds = (int(user_ticks) + int(system_ticks)) / ticks_per_second
        by_pid[int(entry)] = ProcessActivity(int(group), state.decode(), seconds)
    return by_pid


def _read_from_ps() -> dict[int, ProcessActivity]:
    """Read the activity of all processes from the command `ps`, on systems without /proc."""
    command = ["ps", "-A", "-o", "pid=", "-o", "pgid=", "-o", "state=", "-o", "time="]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    by_pid: dict[int, ProcessActivity] = {}
    for pid, group, state, processor_time in map(str.split, output.splitlines()):
        days, _, clock = processor_time.rpartition("-")  # [[days-]hours:]minutes:seconds
        seconds = 0.0
        for part in clock.split(":"):
            seconds = 60 * seconds + float(part)
        by_pid[int(pid)] = ProcessActivity(int(group), state[0], seconds + _SECONDS_PER_DAY * int(days or 0))
    return by_pid


class IdleTimes:
    """For how many seconds process groups have been idle, or stopped by a signal."""

    def __init__(self, leader_pids: list[int]):
        """Follow the process groups whose leaders have these process ids. Each list has an entry for each group."""
        self.leader_pids = leader_pids
        self.idle_seconds = [0.0] * len(leader_pids)
        self.stopped_seconds = [0.0] * len(leader_pids)
        self._processor_seconds = [0.0] * len(leader_pids)
        self._recent_work_seconds = [0.0] * len(leader_pids)  # recent processor time beyond what a waiting process uses
        self._update_time = time.monotonic()

    def update(self, max_seconds: float) -> None:
        """Poll the operating system, and update how long each process group has been idle or stopped.

        One call adds at most `max_seconds`, since the launcher itself may have been suspended since the last call.
        """
        now = time.monotonic()
        elapsed = min(now - self._update_time, max_seconds)
        self._update_time = now

        by_pid = read_process_activities()
        for i, leader in enumerate(self.leader_pids):
            group = [process for process in by_pid.values() if process.group == leader]
            self._update_idle_time(i, group, elapsed)

            is_stopped = leader in by_pid and by_pid[leader].state == "T"  # T means stopped by a signal
            self.stopped_seconds[i] = self.stopped_seconds[i] + elapsed if is_stopped else 0.0

    def _update_idle_time(self, i: int, group: list[ProcessActivity], elapsed: float) -> None:
        """Add `elapsed` seconds to the idle time of process group `i`, or reset that time if the group has worked."""
        processor_seconds = sum(process.processor_seconds for process in group)
        change = abs(processor_seconds - self._processor_seconds[i])  # the sum falls when a child ends
        self._processor_seconds[i] = processor_seconds

        # Even a waiting process uses a small share of the processor. Only the excess counts as work.
        self._recent_work_seconds[i] = max(0.0, self._recent_work_seconds[i] + change - _IDLE_FRACTION * elapsed)

        # The state R means running, and D and U mean waiting for a disk.
        runs_or_waits_for_disk = any(process.state in "RDU" for process in group)
        if runs_or_waits_for_disk or self._recent_work_seconds[i] > _MIN_WORK_SECONDS:
            self.idle_seconds[i] = 0.0
            self._recent_work_seconds[i] = 0.0
        else:
            self.idle_seconds[i] += elapsed

    def reset(self) -> None:
        """Start to count again, because something happened for which the processes may have waited."""
        self.idle_seconds = [0.0] * len(self.leader_pids)
