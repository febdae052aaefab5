"""What a thread or another process does for a search: it takes the caller's problem, and descends."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Generator
from typing import NamedTuple

import jax
import numpy as np

from ...core.objectives.trial_errors import tolerating_trial_errors
from ...core.running._job import set_job
from ...core.tracing._masked_derivatives import masking_derivatives
from ...core.tracing._traversal import has_callbacks
from ...parts.workers import Reply, Settings
from ..problem.compiled import Compiled
from ..problem.interacting_rows import find_blocked_rows
from ..problem.problem import HostProblem
from ..problem.specification import ProblemSpec, open_host_problem
from ..problem.widening import widen_problem
from .descents import Outcome, Trial, descend
from .forms import ProblemForms, count_separately

__all__ = ["Report", "SentProblem", "calls_python", "descend_in_thread", "evaluate_endpoints"]


class Report(NamedTuple):
    """The `outcome` of a descent, the errors at its trial points, and the result of `evaluate_endpoints` if sent."""

    outcome: Outcome
    first_error: BaseException | None
    num_errors: int
    endpoint_values: np.ndarray | None = None


@contextlib.contextmanager
def _outside_of_call() -> Generator[None]:
    with set_job(None), masking_derivatives(), np.errstate(all="ignore"):
        yield


def _descend_and_report(problem: HostProblem, trial: Trial, check_wanted: Callable[[], None]) -> Report:
    with tolerating_trial_errors() as errors:
        return Report(descend(problem, trial, check_wanted), errors.first, errors.count)


def descend_in_thread(
    problem: HostProblem, trial: Trial, settings: Settings, check_wanted: Callable[[], None]
) -> Reply[Report]:
    """Make a descent outside the thread of the call, which has these `settings`."""
    with settings.applied(), _outside_of_call():
        return Reply(_descend_and_report(problem, trial, check_wanted))


def calls_python(problem: HostProblem) -> bool:
    """Return whether the gradient of a compiled problem has callbacks, which may not be safe in threads."""
    function = problem.objective.function
    assert isinstance(function, Compiled)

    gradient = jax.value_and_grad(lambda x, data: function.signature.call(data, x)[0])
    return has_callbacks(jax.make_jaxpr(gradient)(np.zeros(function.n, function.dtype), function.data))


def evaluate_endpoints(problem: HostProblem, trial: Trial, outcome: Outcome) -> np.ndarray:
    """Return the objective and the constraints at the start and a valid end of a descent. The calls do not count."""

    def evaluate(x: np.ndarray) -> list[float]:
        constraint_values = () if problem.constraints is None else problem.constraints.function.values(x)
        return [count_separately(problem).value_if_allowed(x), *constraint_values]

    points = [trial.start, outcome.end.x] if outcome.end.is_valid else [trial.start]
    with tolerating_trial_errors():  # The descent has counted the errors at these points.
        return np.array([evaluate(x) for x in points], np.float64)


@dataclasses.dataclass
class SentProblem:
    """A problem for other processes. Each copy converts it once, and makes a descent when it is called.

    **Fields:**
    - `spec`: the user's arguments, which are converted with JAX's 64 bits on or off as `has_64_bits` says.
    - `dtype`, `has_blocks`: the precision of the search, and whether its loss gets the rows in blocks.
    """

    spec: ProblemSpec
    has_64_bits: bool
    dtype: np.dtype
    has_blocks: bool

    def __call__(self, trial: Trial, check_wanted: Callable[[], None]) -> Report:
        with _outside_of_call():
            problem = self._forms.for_trial(trial)
            report = _descend_and_report(problem, trial, check_wanted)
            return report._replace(endpoint_values=evaluate_endpoints(problem, trial, report.outcome))

    @functools.cached_property
    def _forms(self) -> ProblemForms:
        with jax.enable_x64(self.has_64_bits), open_host_problem(self.spec, may_use_float64=False) as problem:
            rows = find_blocked_rows(problem)
            if rows is not None and not self.has_blocks:
                problem = rows.join()
            if problem.dtype != self.dtype:
                problem = widen_problem(self.spec, problem, problem.flat_start) or problem
            return ProblemForms(problem)
