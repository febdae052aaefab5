"""A problem in float32, stated once more in float64. What it hands to the user keeps the user's precision."""

import dataclasses
import functools

import jax
import numpy as np

from ...core.arrays._generic_points import perturb
from ...core.models.torch_problem import TorchProblem
from ...core.objectives._table_loss import cast_problem
from ...core.objectives.prepared import PreparedProblem
from ...core.objectives.stream import Stream
from ...core.objectives.trial_errors import tolerating_trial_errors
from ...core.running._job import current_team
from ...core.tracing._widening import keep_user_precision, narrow_array, widen_array, widening
from .compiled import Compiled
from .interacting_rows import join_like
from .problem import HostProblem
from .specification import ProblemSpec
from .torch_widening import TorchWidening

__all__ = ["can_widen", "widen_problem"]

_MAX_DIFFERENCE = 1e-2  # relative; where large terms cancel, float32 may keep only three digits
_TEST_DISTANCES = (0.1, 1e-3, 1e-5)  # relative; on raw columns such as years, float32 overflows at the longest


def can_widen(spec: ProblemSpec, problem: HostProblem) -> bool:
    """Return whether JAX or PyTorch computes a problem in single precision, on the CPU of one process.

    Rounding the result could violate a constraint that must always hold, so such a problem is not widened.
    """
    is_single = all(leaf.dtype in (np.float32, np.complex64) for leaf in jax.tree.leaves(problem.template))
    if not is_single or problem.must_stay_feasible or current_team().is_multiprocess:
        return False
    if isinstance(spec.problem, TorchProblem):
        return all(parameter.is_cpu for parameter in spec.problem.model.parameters.values())
    is_traced = isinstance(spec.problem, Stream) or isinstance(problem.objective.function, Compiled)
    return is_traced and jax.default_backend() == "cpu"


def widen_problem(spec: ProblemSpec, problem: HostProblem, x: np.ndarray) -> HostProblem | None:
    """Return the `problem` of `spec` in float64, or None if it fails at `x` or has another value near it.

    Both problems count their calls together. JAX must be set to 64 bits while the result is used.
    """
    wide_context = functools.partial(widening, user_has_64_bits=jax.config.read("jax_enable_x64"))
    try:
        # The errors of this trial are ours, so they are kept apart from those of the run.
        with tolerating_trial_errors() as errors:
            wide_spec = _widen_arguments(spec, problem)
            with wide_context(), np.errstate(all="ignore"):
                wide = join_like(wide_spec.to_host_problem(), problem)
                if not _is_defined(wide, x) or errors.count:
                    return None
            nearby, value = _find_nearby_value(join_like(problem, wide), x)
            with wide_context(), np.errstate(all="ignore"):
                wide_value, _ = wide.objective.first_order(nearby)
    except Exception:  # Each library refuses float64 in its own way. A true error recurs in float32.
        return None

    # A function that had lost its dependence on a variable could still agree at both ends of its run.
    if np.isnan(value) != np.isnan(wide_value) or abs(value - wide_value) > _MAX_DIFFERENCE * max(abs(value), 1):
        return None

    for part, wide_part in zip(problem.unstacked_functions, wide.unstacked_functions, strict=True):
        if isinstance(part, Compiled) != isinstance(wide_part, Compiled):
            return None
        if isinstance(part, Compiled) and isinstance(wide_part, Compiled) and part.matches_plain_calls_near:
            wide_part.matches_plain_calls_near = keep_user_precision(part.matches_plain_calls_near)

    def trace() -> PreparedProblem | None:
        with wide_context():
            return wide.traced()

    wide.objective.calls = problem.objective.calls
    return dataclasses.replace(
        wide,
        rebuild=lambda arrays: problem.rebuild(jax.tree.map(narrow_array, arrays)),
        aux=lambda _: None,  # It comes from the user's own function, at the rounded point.
        traced=trace,
        earlier_calls=problem.earlier_calls,
    )


def _find_nearby_value(problem: HostProblem, x: np.ndarray) -> tuple[np.ndarray, float]:
    """Return a generic point near `x` with its value, which is finite if any of the tried distances allows it."""
    nearby, value = x, np.nan
    for distance in _TEST_DISTANCES:
        nearby = problem.clip_to_bounds(perturb(x, distance))
        value = problem.objective.plain_value(nearby)
        if np.isfinite(value):
            break
    return nearby, value


def _is_defined(problem: HostProblem, x: np.ndarray) -> bool:
    """Evaluate all functions and their first derivatives at `x`, and return whether the objective is a number."""
    value, _ = problem.objective.first_order(x)
    if problem.constraints is not None:
        problem.constraints.function.pull_back(x, np.ones(len(problem.constraints.lower_limits)))
    return not np.isnan(value)


def _widen_arguments(spec: ProblemSpec, problem: HostProblem) -> ProblemSpec:
    """Return the arguments with a start in float64. Data and bounds stay rounded, so that the problem is the same."""
    if isinstance(spec.problem, TorchProblem):
        declared = spec.problem.in_float64(TorchWidening())
        args = spec.args
    else:
        declared, args = cast_problem((spec.problem, spec.args))
    lower, upper = (problem.tree(bound) if problem.is_bounded else None for bound in (problem.lower, problem.upper))
    return dataclasses.replace(
        spec,
        problem=declared,
        args=args,
        x0=problem.rebuild(jax.tree.map(widen_array, problem.template)),
        lower=lower,
        upper=upper,
        fixed=None,
        descends_first=problem.route.descends_first,
    )
