"""The one account of a call's work, in gradients. At the logging level INFO, each stage states its share."""

import contextlib
import contextvars
import logging
import time
from collections.abc import Generator, Mapping

from ..core.results.calls import DEFAULT_ORACLE_COSTS
from .problem.problem import HostProblem

__all__ = ["LOGGER", "ORACLE_COSTS", "count_work", "logging_stage"]

LOGGER = logging.getLogger("fallline")
ORACLE_COSTS = {**DEFAULT_ORACLE_COSTS, "tangent": 1.0, "constraint": 1.0}

_is_in_stage = contextvars.ContextVar("is_in_stage", default=False)


def count_work(problem: HostProblem, calls: Mapping[str, int] | None = None) -> float:
    """Return the work of these `calls` in gradients, or by default that of the problem's current descent."""
    function = problem.objective.function
    costs = ORACLE_COSTS
    if function.has_differenced_jacobian:  # A gradient takes n values, and a whole Hessian n gradients.
        costs = costs | {"value": 1 / len(problem.lower), "hvp": 1.0}
    calls = problem.objective.calls if calls is None else calls
    return sum(costs.get(name, 1.0) * count for name, count in calls.items())


@contextlib.contextmanager
def logging_stage(problem: HostProblem, name: str) -> Generator[None]:
    """Log the work of this block, unless it is part of another stage."""
    if _is_in_stage.get() or not LOGGER.isEnabledFor(logging.INFO):
        yield
        return
    earlier_calls = problem.count_calls()
    start_time = time.perf_counter()
    try:
        with _is_in_stage.set(True):
            yield
    finally:
        calls = problem.count_calls() - earlier_calls
        counts = ", ".join(f"{oracle} {count}" for oracle, count in sorted(calls.items())) or "no calls"
        seconds = time.perf_counter() - start_time
        LOGGER.info("%s: the work of %.0f gradients (%s) in %.2f s", name, count_work(problem, calls), counts, seconds)
