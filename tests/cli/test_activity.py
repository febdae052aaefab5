"""Idle times, from a clock and processor times that are made by hand."""

import itertools
from types import SimpleNamespace

from fallline.cli import activity


def test_only_processor_time_since_the_last_look_counts_as_work(monkeypatch):
    used = iter([5.0, 5.0, 5.0, 6.0])
    monkeypatch.setattr(activity, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    monkeypatch.setattr(activity, "read_process_activities", lambda: {7: activity.ProcessActivity(7, "S", next(used))})
    times = activity.IdleTimes([7])
    idle = []
    for _ in range(4):
        times.update(10.0)
        idle += times.idle_seconds
    assert idle == [0, 1, 2, 0]
