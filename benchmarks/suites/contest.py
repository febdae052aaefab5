"""Suites without reference answers, in which an answer is right if it is close to the best of all tools."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from benchmarks.suites.runner import Outcome, run_suite


class Score(NamedTuple):
    """The figure of an answer, where lower is better, and whether its tool vouched for it."""

    value: float
    success: bool = True


def run_contest[Instance](
    instances: Mapping[str, Callable[[], Instance]],
    tools: Mapping[str, Callable[[Instance], Score]],
    figure: str,
    is_close: Callable[[float, float], bool],
) -> None:
    """Run a suite with the rule `is_close(value, best)`. All tools but the first run twice, once for the best value."""
    scores: dict[str, Score] = {}

    def load(name: str) -> Instance:
        scores.clear()
        return instances[name]()

    def run(tool: str, instance: Instance, _seed: int = 0) -> Score:
        scores[tool] = tools[tool](instance)
        return scores[tool]

    def judge(instance: Instance, score: Score) -> Outcome:
        best = min((scores.get(tool) or run(tool, instance)).value for tool in tools)
        return Outcome(is_close(score.value, best), score.success, {figure: score.value})

    run_suite({name: partial(load, name) for name in instances}, {tool: partial(run, tool) for tool in tools}, judge)
