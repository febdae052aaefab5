"""The standing of the tools: its rule, and that the package carries what the benchmark has recorded."""

import json
import math
from pathlib import Path

import numpy as np
import pytest

from fallline.claims._standing import PAPER_ROW, STANDINGS, Standing, judge, standing, summarize, summarize_suites
from fallline.claims.registry import catalog, entry

RESULTS = Path(__file__).parents[2] / "benchmarks" / "results"

# The peer's errors vary far more than any difference below, so only a paired rule can see these.
PEER_ERRORS = np.array([6.0, 8.0, 10.0, 12.0, 14.0])
NOISE = np.array([-1.0, -1.0, 0.0, 1.0, 1.0])  # with the mean 0 and the standard deviation 1


@pytest.mark.parametrize(
    ("error", "quality"), [(1.009, "equal"), (0.991, "equal"), (1.011, "worse"), (0.989, "better"), (math.nan, "worse")]
)
def test_a_single_run_must_differ_by_one_percent(error, quality):
    comparison = judge([error], [1.0])
    assert (comparison.quality, comparison.standard_error) == (quality, None)


@pytest.mark.parametrize(("shift", "quality"), [(1.23, "equal"), (1.25, "worse"), (-1.23, "equal"), (-1.25, "better")])
def test_the_paired_interval_must_exclude_zero(shift, quality):
    """With four degrees of freedom, the interval reaches 2.776 / √5 = 1.242 from the mean."""
    comparison = judge(PEER_ERRORS + shift + NOISE, PEER_ERRORS)
    assert comparison == (quality, pytest.approx(shift), pytest.approx(5**-0.5))


def test_a_certain_difference_below_one_percent_is_equal():
    assert judge(PEER_ERRORS + 0.09, PEER_ERRORS).quality == "equal"
    assert judge(PEER_ERRORS + 0.11, PEER_ERRORS).quality == "worse"


def test_one_run_without_an_answer_loses():
    assert judge([0.0, math.inf], [1.0, 1.0]).quality == "worse"
    assert judge([2.0, 2.0], [1.0, math.nan]).quality == "better"


def test_the_worst_job_decides_and_shows_its_ratio_of_time():
    rows = {
        "a, map: y": {"quality": "better", "peer": "A", "time / peer's": 9000.0},
        "a, fit: y": {"quality": "worse", "peer": "B", "time / peer's": 1200.0},
        "b, fit: y": {"quality": "equal", "peer": "A", "time / peer's": 0.8},
        "b, map: y": {"quality": "equal", "peer": "B", "time / peer's": 4.1},
        "c, fit: y": {"quality": "better", "peer": "A", "time / peer's": "not recorded"},
    }
    rows = {heading: {**row, "call": heading} for heading, row in rows.items()}
    assert summarize(rows)["a"].call == "a, fit: y"
    assert {tool: str(found) for tool, found in summarize(rows).items()} == {
        "a": "worse in quality than B (fit), in 1,200 times its time",
        "b": "equal in quality to B (map), in 4.1 times its time",
        "c": "better in quality than A (fit), with no recorded time",
    }


def test_a_suite_gives_a_ratio_of_time_only_if_it_has_times(tmp_path):
    suites = {
        "clusters": {"fallline": {"right": 3, "CPU s": 1.0}, "scikit-learn, ten starts": {"right": 3, "CPU s": 3.0}},
        "agents": {"fallline": {"right": 1}, "PPO": {"right": 2}},
    }
    for name, table in suites.items():
        (tmp_path / f"{name}.json").write_text(json.dumps({"tables": {"tool": table}}), "utf-8")
    assert {tool: found[:2] for tool, found in summarize_suites(tmp_path).items()} == {
        "power-k-means": ("equal", 0.33),
        "normalized-policy-gradient": ("worse", None),
    }


def test_only_measured_tools_have_a_standing(monkeypatch):
    recorded = {"fot": Standing("equal", 1.0, "A", "fit", "federated.fot")}
    monkeypatch.setattr("fallline.claims._standing._read_standings", lambda: recorded)
    assert [standing(entry(name)) for name in ("fot", "monge-gap", "shortest-path")] == [recorded["fot"], None, None]


def test_the_package_carries_the_recorded_standings():
    tables = json.loads((RESULTS / "core" / "everyday_tools.json").read_text("utf-8"))["tables"]
    carried = {tool: Standing(**fields) for tool, fields in json.loads(STANDINGS.read_text("utf-8")).items()}
    of_papers = summarize(tables["the same jobs with `paper=True`"], paper=True)
    assert carried == summarize(tables["jobs that decide"]) | of_papers | summarize_suites(RESULTS / "suites")
    assert {name.partition(",")[0] for name in carried} <= catalog().keys()


def test_the_papers_form_has_its_own_standing_and_call(tmp_path):
    table = {"fallline": {"right": 30}, PAPER_ROW: {"right": 20}, "scikit-learn, ten starts": {"right": 26}}
    (tmp_path / "clusters.json").write_text(json.dumps({"tables": {"tool": table}}), "utf-8")
    assert {found.call: found.quality for found in summarize_suites(tmp_path).values()} == {
        "clustering.PowerKMeans": "better",
        "clustering.PowerKMeans(paper=True)": "worse",
    }
