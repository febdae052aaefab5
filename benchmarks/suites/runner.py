"""Run tools on a public suite, and count the answers that are right, flagged, or wrong with success.

A suite is a file of this folder that calls `run_suite`. Its first, third, … instances serve the development, and the
others are reported:

    python -m benchmarks.suites.clusters --development --tools fallline --instances 'a1|s2'   # only prints
    python -m benchmarks.suites.clusters                                                      # records the other half

A further range of a suite, such as `long_seasons`, has its own file and its own results, so that it is recorded alone.
"""

from __future__ import annotations

import argparse
import re
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from benchmarks.recording import read_recorded, record

VERDICTS = ("right", "flagged", "wrong with success")


class Outcome(NamedTuple):
    """Whether an answer passes the suite's rule, whether its tool vouched for it, and figures such as its error.

    A tool that has no way to express doubt always has `success`.
    """

    is_right: bool
    success: bool = True
    figures: Mapping[str, float] = {}

    @property
    def verdict(self) -> str:
        if self.is_right:
            return "right"
        return "wrong with success" if self.success else "flagged"


def run_suite[Instance, Answer](
    instances: Mapping[str, Callable[[], Instance]],
    tools: Mapping[str, Callable[[Instance, int], Answer]],
    judge: Callable[[Instance, Answer], Outcome],
    seeds: Sequence[int] = (0,),
) -> None:
    """Run each tool with each seed on the half of the instances that the command line names.

    `instances` has a function that loads each. A tool is called as `tool(instance, seed)`, and only this call is timed.
    A tool that raises an exception has flagged its instance.
    """
    options = _parse_command_line()
    half = list(instances)[0::2] if options.development else list(instances)[1::2]
    outcomes: dict[str, dict[str, Outcome]] = {tool: {} for tool in tools if re.search(options.tools, tool)}
    seconds: dict[str, list[float]] = {tool: [] for tool in outcomes}

    for name in filter(re.compile(options.instances).search, half):
        instance = instances[name]()
        for seed in seeds:
            run = f"{name}, seed {seed}" if len(seeds) > 1 else name
            for tool in outcomes:
                outcome, duration = _run_once(tools[tool], instance, seed, judge)
                outcomes[tool][run] = outcome
                seconds[tool].append(duration)
                print(f"{run}: {tool}: {_describe(outcome)}, {duration:.2f} s", flush=True)

    summary = {tool: _summarize(list(runs.values())) for tool, runs in outcomes.items()}
    for tool, row in summary.items():
        times = {"CPU s": sum(seconds[tool]), "median CPU s": statistics.median(seconds[tool] or [0.0])}
        print(f"{tool}: {_format_figures(row | times)}")
        if not options.no_times:
            row.update(times)

    if not options.development:
        tables = read_recorded()  # Tools that did not run keep their rows.
        rows = tables.get("tool", {}) | summary
        for tool, runs in outcomes.items():
            tables[f"runs: {tool}"] = {run: _describe(outcome) for run, outcome in runs.items()}

        measured_tools = [tool for tool in tools if tool in rows]
        record("tool", {tool: rows[tool] for tool in measured_tools})
        for tool in measured_tools:
            record(f"runs: {tool}", tables[f"runs: {tool}"])


def _parse_command_line() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Run the reported half of a suite, and record its results.")
    parser.add_argument("--development", action="store_true", help="run the other half, and record nothing")
    parser.add_argument("--instances", default="", help="a regular expression that selects instances by name")
    parser.add_argument("--tools", default="", help="a regular expression that selects tools by name")
    parser.add_argument("--no-times", action="store_true", help="record no times, since the machine is busy")
    options = parser.parse_args()
    if options.instances and not options.development:
        parser.error("the reported half runs whole: --instances needs --development")
    return options


def _run_once[Instance, Answer](
    tool: Callable[[Instance, int], Answer], instance: Instance, seed: int, judge: Callable[[Instance, Answer], Outcome]
) -> tuple[Outcome, float]:
    """Return the outcome of one call, and its CPU time."""
    start_time = time.process_time()
    try:
        answer = tool(instance, seed)
    except ImportError:  # A peer that is not installed has not lost.
        raise
    except Exception as error:
        print(f"{type(error).__name__}: {error}")
        return Outcome(is_right=False, success=False), time.process_time() - start_time
    duration = time.process_time() - start_time
    return judge(instance, answer), duration


def _summarize(outcomes: list[Outcome]) -> dict[str, float]:
    """Count the verdicts, and average each figure over the runs that have it."""
    verdicts = [outcome.verdict for outcome in outcomes]
    row: dict[str, float] = {verdict: verdicts.count(verdict) for verdict in VERDICTS}

    # Without this count, a tool that never reports success would look flawless.
    row["of the right, without success"] = sum(1 for outcome in outcomes if outcome.is_right and not outcome.success)

    for name in dict.fromkeys(name for outcome in outcomes for name in outcome.figures):
        values = [outcome.figures[name] for outcome in outcomes if name in outcome.figures]
        row[f"mean {name}"] = statistics.fmean(values)
    return row


def _describe(outcome: Outcome) -> str:
    verdict = "right without success" if outcome.is_right and not outcome.success else outcome.verdict
    return f"{verdict}, {_format_figures(outcome.figures)}" if outcome.figures else verdict


def _format_figures(figures: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:.4g}" for name, value in figures.items())
