"""`fallline launch`: who dies, leaves or hangs is named, the rest is stopped, and the run goes on to the same bits."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from fallline import read_checkpoint
from fallline.cli import main
from fallline.cli.activity import _read_from_proc, _read_from_ps
from fallline.cli.launching import _LaunchSupervisor

SCRIPTS = Path(__file__).resolve().parent.parent / "distributed" / "scripts"
COMMAND = [sys.executable, "-c", "import sys; from fallline.cli import main; sys.exit(main())"]


def launch(processes, script, *arguments, flags=()):
    line = [*COMMAND, "launch", *flags, str(processes), str(script), *map(str, arguments)]
    return subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def script(tmp_path, text):
    file = tmp_path / "script.py"
    file.write_text(text)
    return file


def bits(output):
    return re.findall(r"step limit at step \d+ ([0-9a-f]{64})", output)


def wait_for(condition, seconds=120):
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "it did not come"
        time.sleep(0.02)


def pid(folder, rank):
    return int((folder / f"{rank}.pid").read_text())


def running(number):
    try:
        return Path(f"/proc/{number}/stat").read_text().split(")")[1].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_a_process_that_waits_for_a_stopped_one_is_not_blamed(tmp_path):
    """It may have been idle a little longer than the other has been stopped."""
    for rank in (0, 1):
        (tmp_path / f"{rank}.joined").touch()
    times = SimpleNamespace(update=lambda max_seconds: None, idle_seconds=[3.0, 2.5], stopped_seconds=[0.0, 2.5])
    state = {"idle_times": times, "folder": tmp_path, "script_exits": {}, "answering_ranks": {0}}
    processes = SimpleNamespace(
        living_ranks=lambda: {0, 1}, request_locations=lambda: None, script_location=lambda *_: "", **state
    )
    watch = _LaunchSupervisor(processes, 2, tmp_path / "script.py", True, 3.0, None)
    assert watch._find_blocking_process() is None
    times.stopped_seconds[1] = 3.0
    assert watch._find_blocking_process().message.startswith("process 1 of 2 is frozen")


@pytest.mark.slow
def test_a_killed_or_frozen_process_is_named_and_the_run_goes_on_to_the_same_bits(tmp_path, monkeypatch):
    """One run is broken off three times. It then ends where the same script does alone, as a simulation."""
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")

    def kept():
        return set((tmp_path / "run").glob("*.checkpoint"))

    for victim, sent, flags, words in (
        (0, signal.SIGKILL, (), "was killed by SIGKILL; the other 1 are stopped"),
        (1, signal.SIGKILL, (), "was killed by SIGKILL; the other 1 are stopped"),
        (1, signal.SIGSTOP, ("--heartbeat", "3"), "is frozen: no sign of life for 3 s"),
    ):
        before = kept()
        run = launch(2, SCRIPTS / "resumable.py", tmp_path, 10**6, flags=flags)
        wait_for(lambda before=before: kept() - before)
        pids = [pid(tmp_path, rank) for rank in (0, 1)]
        os.kill(pids[victim], sent)
        _, said = run.communicate(timeout=60)
        assert run.returncode == 4
        assert f"fallline: process {victim} of 2 {words}" in said
        assert not any(map(running, pids))
    steps = read_checkpoint(tmp_path / "run").steps + 150
    again = launch(2, SCRIPTS / "resumable.py", tmp_path, steps)
    output, said = again.communicate(timeout=300)
    assert again.returncode == 0, said
    line = [sys.executable, str(SCRIPTS / "resumable.py"), str(tmp_path / "alone"), str(steps)]
    (unbroken,) = bits(subprocess.run(line, capture_output=True, text=True, check=True).stdout)
    assert bits(output) == [unbroken, unbroken]


@pytest.mark.slow
def test_output_has_the_number_of_its_process_and_arguments_are_passed(tmp_path, capsys):
    file = script(tmp_path, "import sys\nprint(sys.argv[1:])\nprint('wrong', file=sys.stderr)\n")
    assert main(["launch", "3", str(file), "--steps", "7"]) == 0
    output, said = capsys.readouterr()
    assert sorted(output.splitlines()) == [f"[{rank}] ['--steps', '7']" for rank in range(3)]
    assert sorted(said.splitlines()) == [f"[{rank}] wrong" for rank in range(3)]


@pytest.mark.slow
def test_a_script_that_fails_gives_its_own_exit_code_and_ends_the_rest(tmp_path, capsys):
    text = "import os, sys, time\nif os.environ['FALLLINE_LAUNCH_RANK'] == '1':\n    sys.exit(7)\ntime.sleep(600)\n"
    assert main(["launch", "2", str(script(tmp_path, text))]) == 7
    assert "process 1 of 2 ended with exit code 7" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.slow
def test_ctrl_c_lets_the_processes_end_by_themselves(tmp_path):
    text = (
        "import signal, sys, time\n"
        "def handler(*_):\n    print('ending'); sys.exit(0)\n"
        "signal.signal(signal.SIGINT, handler)\nprint('ready')\ntime.sleep(600)\n"
    )
    line = [*COMMAND, "launch", "2", str(script(tmp_path, text))]
    run = subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True)
    assert run.stdout is not None
    assert {run.stdout.readline() for _ in range(2)} == {"[0] ready\n", "[1] ready\n"}
    os.killpg(run.pid, signal.SIGINT)
    output, said = run.communicate(timeout=60)
    assert run.returncode == 130
    assert sorted(output.splitlines()) == ["[0] ending", "[1] ending"]
    assert "interrupted" in said


@pytest.mark.extended
@pytest.mark.slow
def test_ctrl_c_for_the_launcher_alone_ends_them_too(tmp_path):
    run = launch(2, script(tmp_path, "import time\ntry: print('ready'), time.sleep(600)\nfinally: print('ending')\n"))
    assert {run.stdout.readline() for _ in range(2)} == {"[0] ready\n", "[1] ready\n"}
    run.send_signal(signal.SIGINT)
    output, _ = run.communicate(timeout=60)
    assert run.returncode == 130
    assert sorted(output.splitlines()) == ["[0] ending", "[1] ending"]


@pytest.mark.extended
@pytest.mark.slow
def test_nothing_is_left_when_the_launcher_is_killed(tmp_path):
    """Neither a process that never joins, nor one that is stopped, nor what they have started."""
    text = (
        "import os, signal, subprocess, time\nprint(os.getpid(), subprocess.Popen(['sleep', '600']).pid)\n"
        "if os.environ['FALLLINE_LAUNCH_RANK'] == '1':\n    os.kill(os.getpid(), signal.SIGSTOP)\ntime.sleep(600)\n"
    )
    run = launch(2, script(tmp_path, text))
    pids = [int(number) for _ in range(2) for number in run.stdout.readline().split()[1:]]
    assert len(pids) == 4
    assert all(map(running, pids))
    run.kill()
    run.communicate(timeout=60)
    wait_for(lambda: not any(map(running, pids)), 15)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "where", "who", "code", "said"),
    [
        (
            "raises",
            "between",
            1,
            1,
            "ended with exit code 1; the other 1 are stopped; its last message: ValueError: no more",
        ),
        ("leaves", "between", 0, 4, "ended with exit code 0 while others still needed it"),
        ("hangs", "inside", 1, 4, "is frozen: no sign of life for 5 s, at trouble.py:26; the other 1 are stopped"),
    ],
)
def test_whoever_breaks_off_a_run_is_named_and_not_who_waited_for_it(what, where, who, code, said):
    run = launch(2, SCRIPTS / "trouble.py", what, where, who)
    _, errors = run.communicate(timeout=120)
    assert run.returncode == code, errors
    assert f"fallline: process {who} of 2 {said}" in errors.splitlines()[-1]


PAIR = """
import ctypes, os, signal, subprocess, sys, threading, time
def join(rank): open(f"{os.environ['FALLLINE_LAUNCH_FOLDER']}/{rank}.joined", "w").close()
if os.environ["FALLLINE_LAUNCH_RANK"] == "0":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])  # gives no answer, as if it waited in JAX
    join(0)
    time.sleep(SECONDS)
    sys.exit()
"""
# Where no Python goes on: a lock of the C library, taken twice.
LOCKED = "lock = ctypes.create_string_buffer(64); [ctypes.CDLL(None).pthread_mutex_lock(lock) for _ in 'ab']"


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("does", "code", "said"),
    [
        ("sys.exit('no such file')", 1, "exit code 1; the other 1 are stopped; its last message: no such file"),
        ("os.close(2); [][0]", 1, "its last message: IndexError: list index out of range"),
        ("print('x' * 3_000_000, '\\nlast', file=sys.stderr); ctypes.string_at(0)", 4, "SIGSEGV"),
        ("subprocess.Popen(['sleep', '4'], start_new_session=True); os.abort()", 4, "was killed by SIGABRT"),
        ("time.sleep(600)", 4, "is frozen: no sign of life for 2 s, at script.py:9; the other 1 are stopped"),
        ("join(1); threading.Thread(target=time.sleep, args=[600]).start()", 4, "is frozen: no sign of life for 2 s"),
        ("sys.exit()", 4, "ended with exit code 0 before it joined the others"),
        ("join(1)", 4, "ended with exit code 0 while others still needed it"),
        (f"join(1); {LOCKED}", 4, "wait for one another and are stopped: process 0, process 1, at script.py:9"),
    ],
)  # fmt: skip
def test_who_is_in_trouble_while_the_other_waits(tmp_path, capsys, does, code, said):
    file = script(tmp_path, PAIR.replace("SECONDS", "600") + does)
    assert main(["launch", "--heartbeat", "2", "2", str(file)]) == code
    last = capsys.readouterr().err.splitlines()[-1]
    assert last.startswith(("fallline: process 1 of 2 ", "fallline: all processes"))
    assert said in last


@pytest.mark.extended
@pytest.mark.slow
def test_one_that_computes_is_waited_for_unless_patience_has_an_end(tmp_path, capsys):
    work = "import time\nend = time.time() + 3\nwhile time.time() < end: pass"
    text = PAIR.replace("SECONDS", "6") + f"join(1); subprocess.run([sys.executable, '-c', {work!r}])\n{work}"
    assert main(["launch", "--heartbeat", "2", "2", str(script(tmp_path, text))]) == 0
    assert capsys.readouterr().err == ""
    assert main(["launch", "--heartbeat", "2", "--patience", "2", "2", str(tmp_path / "script.py")]) == 4
    assert "process 1 of 2 lets others wait for more than 2 s, at script.py:9;" in capsys.readouterr().err


@pytest.mark.slow
def test_a_port_that_is_taken_is_named(tmp_path, capsys):
    """Only a script that chooses one itself can meet it: `join` needs none."""
    with socket.socket(socket.AF_INET6) as taken:
        taken.bind(("::", 0))
        taken.listen()
        port = taken.getsockname()[1]
        text = f"import jax\njax.distributed.initialize('127.0.0.1:{port}', 1, 0)\n"
        assert main(["launch", "1", str(script(tmp_path, text))])
    assert f"fallline: port {port} is taken; " in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exception", "expected"),
    [("UNKNOWN: Failed to start RPC server", "port 41251 is taken; "), ("later", "last message: RuntimeError: later")],
)
def test_a_taken_port_is_named_before_a_long_traceback_if_it_is_the_cause(tmp_path, capsys, exception, expected):
    log = "No address added out of total 1 resolved for '[::]:41251'" + 50 * "\n  a line of a traceback"
    text = f"import sys\nprint({log!r}, file=sys.stderr)\nraise RuntimeError({exception!r})\n"
    assert main(["launch", "1", str(script(tmp_path, text))])
    assert expected in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.slow
def test_a_reader_that_goes_away_ends_the_run(tmp_path):
    with launch(2, script(tmp_path, "while True: print('more')\n")) as run:
        run.stdout.readline()
        run.stdout.close()
        assert run.stderr.read() == ""
    assert run.returncode == 0


@pytest.mark.slow
def test_both_ways_to_see_what_processes_do_agree():
    listed = _read_from_ps()
    read = _read_from_proc()
    for number in (os.getpid(), os.getppid()):
        assert listed[number].group == read[number].group
        assert listed[number].processor_seconds == pytest.approx(read[number].processor_seconds, abs=1.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("0", __file__), "processes: got 0; expected"),
        (("2", "nowhere.py"), "script: got nowhere.py; expected a Python file"),
        (("--heartbeat", "1", "2", __file__), "--heartbeat: got 1.0; expected at least 2 seconds"),
        (("--patience", "1", "2", __file__), "--patience: got 1.0; expected at least the 5 seconds of --heartbeat"),
    ],
)
def test_bad_input(capsys, arguments, said):
    assert main(["launch", *arguments]) == 2
    assert said in capsys.readouterr().err
