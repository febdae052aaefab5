"""The runner of the public suites in `benchmarks/suites/`."""

import importlib
import os
from pathlib import Path
from unittest import mock

import pytest


@pytest.fixture
def run(monkeypatch):
    """Run a suite whose instances are the numbers below 10. Return those that were solved, and the recorded tables."""
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    with mock.patch.dict(os.environ):  # the package sets PYTHONPATH
        runner = importlib.import_module("benchmarks.suites.runner")
    solved = []
    tables = {}
    monkeypatch.setattr(runner, "record", tables.__setitem__)

    def tool(number, seed):
        solved.append(number)
        if number == 9:
            raise ValueError("refused")
        return number

    def judge(number, answer):
        return runner.Outcome(is_right=answer < 4, success=answer in (1, 5), figures={"error": answer})

    def run_with(*arguments):
        monkeypatch.setattr("sys.argv", ["suite", *arguments])
        runner.run_suite({str(i): lambda i=i: i for i in range(10)}, {"ours": tool}, judge)
        return solved, tables

    return run_with


def test_every_second_instance_is_judged_and_recorded(run):
    solved, tables = run("--no-times")
    assert solved == [1, 3, 5, 7, 9]
    counts = {"right": 2, "flagged": 2, "wrong with success": 1, "of the right, without success": 1}
    assert tables["tool"] == {"ours": {**counts, "mean error": 4}}
    assert tables["runs: ours"]["5"] == "wrong with success, error 5"


def test_a_row_has_the_total_and_the_median_time(run, monkeypatch):
    clock = mock.Mock(process_time=mock.Mock(side_effect=[0, 1, 0, 2, 0, 3, 0, 4, 0, 90]))
    monkeypatch.setattr("benchmarks.suites.runner.time", clock)
    _, tables = run()
    assert tables["tool"]["ours"]["CPU s"] == 100
    assert tables["tool"]["ours"]["median CPU s"] == 3


def test_development_neither_sees_nor_records_the_reported_half(run):
    assert run("--development", "--instances", "[0-5]") == ([0, 2, 4], {})


def test_a_selection_cannot_be_reported(run):
    with pytest.raises(SystemExit):
        run("--instances", "1")


def test_a_tool_that_does_not_run_keeps_its_recorded_rows(run, monkeypatch):
    recorded = {"tool": {"ours": {"right": 5}, "removed": {"right": 1}}, "runs: ours": {"1": "right"}}
    monkeypatch.setattr("benchmarks.suites.runner.read_recorded", lambda: recorded)
    assert run("--tools", "another") == ([], {"tool": {"ours": {"right": 5}}, "runs: ours": {"1": "right"}})


def test_a_contest_judges_each_tool_by_the_best_of_all(run, monkeypatch):
    contest = importlib.import_module("benchmarks.suites.contest")
    tables = {}
    monkeypatch.setattr("benchmarks.suites.runner.record", tables.__setitem__)
    monkeypatch.setattr("sys.argv", ["suite", "--no-times"])
    tools = {"ours": contest.Score, "peer": lambda _: contest.Score(6)}
    contest.run_contest({str(i): lambda i=i: i for i in range(10)}, tools, "error", lambda value, best: value == best)
    assert {name: row["right"] for name, row in tables["tool"].items()} == {"ours": 3, "peer": 2}
