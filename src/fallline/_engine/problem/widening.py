"""A problem in float32, stated once more in float64. What it hands to the user keeps the user's precision."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import jax
import numpy as np

from ...core.arrays import inputs
from ...core.arrays._generic_points import perturb
from ...core.errors import FalllineError
from ...core.models.torch_problem import TorchProblem
from ...core.objectives.prepared import PreparedProblem
from ...core.objectives.stream import Stream
from ...core.running._job import current_team
from ...core.tracing._widening import narrow_array, widen_array, widening
from .compiled import Compiled
from .interacting_rows import join_like
from .problem import HostProblem
from .specification import ProblemSpec
from .torch_widening import TorchWidening

__all__ = ["can_widen", "keep_precision", "widen_problem"]

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")

# What JAX and PyTorch raise for an operation that has no form in float64, or for a program of an unknown layout.
_WIDENING_ERRORS = (FalllineError, AssertionError, AttributeError, KeyError, RuntimeError, TypeError, ValueError)
_MAX_DIFFERENCE = 1e-2  # relative; where large terms cancel, float32 may keep only three digits


def keep_precision(function: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Return a function that always runs with the precision to which JAX is set now."""
    has_64_bits = jax.config.read("jax_enable_x64")

    def call(*args: _Parameters.args, **kwargs: _Parameters.kwargs) -> _Result:
        with jax.enable_x64(has_64_bits):
            return function(*args, **kwargs)

    return call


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
    nearby = problem.clip_to_bounds(perturb(x))
    try:
        wide_spec = _widen_arguments(spec, problem)
        with wide_context(), np.errstate(all="ignore"):
            wide = join_like(wide_spec.to_host_problem(), problem)
            wide_value, _ = wide.objective.first_order(nearby)
            wide.objective.first_order(x)
            if wide.constraints is not None:
                wide.constraints.function.pull_back(x, np.ones(len(wide.constraints.lower_limits)))
    except _WIDENING_ERRORS:
        return None

    # A function that had lost its dependence on a variable could still agree at both ends of its run.
    value = join_like(problem, wide).objective.plain_value(nearby)
    if abs(value - wide_value) > _MAX_DIFFERENCE * max(abs(value), 1):
        return None

    for part, wide_part in zip(problem.unstacked_functions, wide.unstacked_functions, strict=True):
        if isinstance(part, Compiled) != isinstance(wide_part, Compiled):
            return None
        if isinstance(part, Compiled) and isinstance(wide_part, Compiled) and part.matches_plain_calls_near:
            wide_part.matches_plain_calls_near = keep_precision(part.matches_plain_calls_near)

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


def _widen_arguments(spec: ProblemSpec, problem: HostProblem) -> ProblemSpec:
    """Return the arguments with a start in float64. Data and bounds stay rounded, so that the problem is the same."""
    if isinstance(spec.problem, TorchProblem):
        declared = spec.problem.in_float64(TorchWidening())
        args = spec.args
    else:
        declared, args = inputs.cast_to_run_precision((spec.problem, spec.args))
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
