"""The standing of the tools: its rule, and that the package carries what the benchmark has recorded."""

import json
import math
from pathlib import Path

import pytest

from fallline.claims._standing import STANDINGS, judge, standing, summarize, summarize_suites
from fallline.claims.registry import catalog, entry


@pytest.mark.parametrize(
    ("error", "seconds", "verdict"),
    [
        (1.005, 25, "level"),
        (0.96, 26, "behind in time"),
        (0.94, 100, "ahead"),
        (1.0, 5, "ahead"),
        (1.02, 1, "behind in quality"),
        (math.nan, 1, "behind in quality"),
    ],
)
def test_verdicts_beside_an_error_of_one_in_ten_seconds(error, seconds, verdict):
    assert judge(error, seconds, 1.0, 10) == verdict


@pytest.mark.parametrize(
    ("error", "verdict"), [(0.109, "level"), (0.111, "behind in quality"), (0.092, "level"), (0.089, "ahead")]
)
def test_a_difference_within_the_standard_error_counts_for_neither_side(error, verdict):
    assert judge(error, 10, 0.1, 10, standard_error=0.01) == verdict


def test_the_worst_job_decides_and_shows_its_ratio_of_time():
    rows = {
        "a, map: y": {"verdict": "ahead", "peer": "A", "time / peer's": 9.0},
        "a, fit: y": {"verdict": "behind in time", "peer": "B", "time / peer's": 1234.0},
        "b, fit: y": {"verdict": "level", "peer": "A", "time / peer's": 0.8},
        "b, map: y": {"verdict": "level", "peer": "B", "time / peer's": 4.06},
    }
    assert summarize(rows) == {
        "a": "behind in time: use B (fit, 1,200 times its time)",
        "b": "level with B (map, 4.1 times its time)",
    }


def test_without_a_result_a_tool_is_not_measured(monkeypatch):
    monkeypatch.setattr("fallline.claims._standing._read_standings", dict)
    assert standing(entry("monge-gap")) == "not measured"
    assert standing(entry("shortest-path")) == ""


def test_the_package_carries_the_recorded_standings():
    results = Path(__file__).parents[2] / "benchmarks" / "results" / "core" / "everyday_tools.json"
    carried = json.loads(STANDINGS.read_text("utf-8"))
    of_jobs = summarize(json.loads(results.read_text("utf-8"))["tables"]["jobs that decide"])
    assert carried == of_jobs | summarize_suites(results.parents[1] / "suites")
    assert carried.keys() <= catalog().keys()
