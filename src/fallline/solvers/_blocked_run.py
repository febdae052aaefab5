"""The end of a run at which the user's function fails after every step downhill, however short."""

from __future__ import annotations

import numpy as np

from .._engine.loop import Run
from .._engine.problem.problem import HostProblem
from ..core.objectives.trial_errors import current_trial_errors, is_torch_domain_error
from ..core.results.status import Ending
from ..core.running._job import current_job

_ENDINGS_WITHOUT_PROGRESS = (Ending.UNCERTIFIED, Ending.STALLED, Ending.DIVERGED, Ending.INFEASIBLE)
_LONGEST_STEP = 1e-2  # relative to the variables
_MIN_STEP = 1e-12  # No algorithm gains anything by shorter steps.
_MIN_STEP_IN_EPSILONS = 2  # A shorter step may be rounded to none.
_SHORTENING = 0.25


def raise_if_blocked(problem: HostProblem, run: Run) -> None:
    """Raise the function's error if it has left the run no way down. The error's attribute `x` is the best point."""
    errors = current_trial_errors()
    error = errors.last
    if error is None or run.status.ending not in _ENDINGS_WITHOUT_PROGRESS:
        return

    # An estimate may lie at the edge of a distribution's support, or at a singular covariance.
    has_reached_edge_of_domain = is_torch_domain_error(error) and run.value < run.first_value
    if has_reached_edge_of_domain or not _fails_at_every_step(problem, run.x):
        return

    with current_job() as job:
        vars(error)["x"] = job.export_model(problem.rebuild(problem.tree(run.x)))
    error.add_note(
        f"minimize stopped after {run.steps} steps at the value {run.value:.6g}, since every shorter step failed too. "
        "The attribute `x` of this error is the best point."
    )
    raise error


def _fails_at_every_step(problem: HostProblem, x: np.ndarray) -> bool:
    """Return whether each step against the gradient raises an error, down to steps of the size of rounding errors."""
    errors = current_trial_errors()

    def fails_at(point: np.ndarray) -> bool:
        earlier_count = errors.count
        for function in problem.functions:
            function.probe(point)
        return errors.count > earlier_count

    with np.errstate(all="ignore"):
        gradient = problem.objective.gradient(x)
    if not np.isfinite(gradient).all():
        return fails_at(np.nextafter(x, np.inf))

    sizes = np.where(x == 0, 1, np.abs(x))
    relative_gradient = np.where(problem.clip_to_bounds(x - sizes * np.sign(gradient)) == x, 0, sizes * gradient)
    if not relative_gradient.any():
        return False
    direction = -sizes * relative_gradient / np.max(np.abs(relative_gradient))

    length = _LONGEST_STEP
    while length > max(_MIN_STEP, _MIN_STEP_IN_EPSILONS * problem.machine_epsilon):
        if not fails_at(problem.clip_to_bounds(x + length * direction)):
            return False
        length *= _SHORTENING
    return True
