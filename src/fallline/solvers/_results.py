"""Turn a run of the default solver into a `Solution`: in the user's form, with standard errors and warnings."""

from __future__ import annotations

import dataclasses
import time
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from .._engine.account import logging_stage
from .._engine.loop import HostState, Run
from .._engine.problem.active_set import ActiveSetModel
from .._engine.problem.differences import Numerical
from .._engine.problem.problem import HostProblem
from .._engine.solved import Solved
from .._engine.solver import DefaultSolver
from .._engine.whole_call import RoundedPoint
from ..core.algorithms.solver import State
from ..core.models._torch_call import TorchCall
from ..core.models._torch_row_mean import RowMeanProblem, share_running_statistics
from ..core.objectives.trial_errors import current_trial_errors
from ..core.results.calls import Calls
from ..core.results.certificate import Certificate, Verdict
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.progress import compile_clock
from ..core.tracing._widening import narrow_array
from ._intervals import Profiler, add_intervals_at_bounds, build_refit, limit_refits
from .covariance import Uncertainty, estimate_uncertainty

__all__ = ["Outcome", "build_solution", "export_to_torch", "finalize_solution", "round_solution"]

_MAX_COSTLY_PROFILES = 100  # parameters; a larger model is rarely read one parameter at a time
_MAX_COSTLY_FIT_PARAMETERS = 3000  # Beyond, their Jacobian would take minutes.
_UNCHECKED_WARNING = "the point is unchecked, since certify=False: it may be a saddle, or lie on an asymptote"


class Outcome(NamedTuple):
    """The solution of a run on arrays, and the blocks of `rows` in PyTorch that have given it, if there are any."""

    solution: Solution
    rows: RowMeanProblem | None = None


def build_solution(solver: DefaultSolver, solved: Solved, minima: tuple[Certificate, ...] = ()) -> Solution:
    """Build the user's `Solution` from a finished run of the default solver, with standard errors and warnings.

    `solved` has the run and its certificate. `minima` are the certificates of the distinct minima of a multistart.
    """
    problem = solver.problem
    run = solved.run
    parameter_uncertainty = None
    warnings: tuple[str, ...] = ()
    with np.errstate(all="ignore"), solver.interruptible_after(run):
        if problem.statistics is not None:
            with logging_stage(problem, "standard errors"):
                parameter_uncertainty, warnings = _estimate_uncertainty(problem, solved)
        warnings += _noise_warnings(problem, run.x)
    if solved.edge is not None and solved.certificate is not None:
        warnings = (solved.certificate.reason, *warnings)
    if not solver.certifies:
        warnings += (_UNCHECKED_WARNING,)

    def to_user_form(flat_x: np.ndarray) -> PyTree:
        """Give a flat vector the structure and the types of the user's initial point."""
        return problem.rebuild(problem.tree(flat_x))

    calls = problem.calls()
    is_recorded = run.history["step"] % (solver.options.every or 1) == 0
    return Solution(
        x=to_user_form(run.x),
        measures=run.measures,
        status=run.status,
        steps=np.int32(run.steps),
        history={name: records[is_recorded] for name, records in run.history.items()},
        calls=calls,
        state=_final_state(problem, run, calls),
        aux=problem.aux(run.x),
        certificate=solved.certificate,
        uncertainty=parameter_uncertainty,
        minima=minima,
        warnings=warnings + current_trial_errors().warnings,
        derivatives=_describe_derivatives(problem),
        # `x` will later be converted to JAX's precision, which may be float32. This copy keeps all digits.
        x64=to_user_form(run.x) if problem.dtype == np.float64 else None,
    )


def _final_state(problem: HostProblem, run: Run, calls: Calls) -> State:
    """Return the solver's state at the end of a run, with its point as a pytree of arrays."""
    scalars = {name: run.scalars.get(name) for name in ("radius", "barrier")}
    return HostState(x=problem.tree(run.x), calls=calls, multipliers=run.multipliers, **run.measures, **scalars)


def _describe_derivatives(problem: HostProblem) -> str:
    """Say in words how the derivatives of the problem's functions were computed. Each method is named once."""
    descriptions = [description for function in problem.functions for description in function.derivatives]
    return "; ".join(dict.fromkeys(descriptions))


def _estimate_uncertainty(problem: HostProblem, solved: Solved) -> tuple[Uncertainty | None, tuple[str, ...]]:
    """Estimate the uncertainty of the parameters of a converged fit, with warnings. Other runs have none."""
    # Where a combination of parameters has run away, the other parameters have converged.
    certificate = solved.certificate
    is_at_limit = certificate and certificate.obstacle == "asymptote" and certificate.verdict is Verdict.INCONCLUSIVE
    if not (solved.termination is Ending.CONVERGED or is_at_limit):
        return None, ()

    run, _, active_set, edge = solved

    # With many parameters and a costly Hessian, each profile takes as long as the run, so they wait for a request.
    are_profiles_costly = problem.route.descends_first and len(run.x) > _MAX_COSTLY_PROFILES
    refit = limit_refits(problem, build_refit(problem, run.x, edge))
    if squares := problem.objective.as_squares:
        is_large_network = len(run.x) > _MAX_COSTLY_FIT_PARAMETERS and squares.function.work.multiplies_matrices
        if is_large_network or not squares.function.has_matrices(run.x):
            return None, (f"no standard errors: the Jacobian of these {len(run.x)} parameters is too large",)
        problem = problem.with_objective(squares)

    if edge is not None or active_set is None:
        restricted = problem if edge is None else edge.fix_variables(problem, run.x)
        active_set = ActiveSetModel(restricted, run.x, _choose_multipliers(problem, solved))
    estimate, warnings = estimate_uncertainty(active_set, None if are_profiles_costly else refit)
    if estimate is None:
        return None, warnings

    if edge is not None:
        estimate = _mark_undetermined(estimate, np.flatnonzero(edge.is_undetermined))
    estimate = add_intervals_at_bounds(problem, estimate, refit)
    return dataclasses.replace(estimate, profiler=Profiler(problem, run.value, edge)), warnings


def _mark_undetermined(estimate: Uncertainty, indices: np.ndarray) -> Uncertainty:
    """Give infinite variances to the parameters with these `indices`, which were fixed for the `estimate`."""
    covariance = estimate.covariance.copy()
    determined = estimate.determined.copy()
    for matrix in (covariance, determined):
        matrix[indices] = 0
        matrix[:, indices] = 0
    covariance[indices, indices] = np.inf

    axes = (indices[:, None] == np.arange(len(covariance))).astype(float)
    flat = axes if estimate.flat is None else np.concatenate([estimate.flat, axes])
    return dataclasses.replace(estimate, covariance=covariance, flat=flat, rest=determined)


def round_solution(solution: Solution, problem: HostProblem, rounded: RoundedPoint | None) -> Solution:
    """Give a solution the precision of the user's `problem`. That of a widened run gets its `rounded` point."""
    measures, history = (
        {name: narrow_array(numbers) for name, numbers in table.items()}
        for table in (solution.measures, solution.history)
    )
    if rounded is None:
        return dataclasses.replace(solution, history=history)

    value = measures["value"] = np.float32(rounded.value)
    x = problem.tree(rounded.x)
    if "value" in history and history["step"][-1] == solution.steps:
        history["value"][-1] = value
    return dataclasses.replace(
        solution,
        measures=measures,
        history=history,
        state=dataclasses.replace(solution.state, x=x, **measures),
        aux=problem.aux(rounded.x),
        certificate=solution.certificate and dataclasses.replace(solution.certificate, x=problem.rebuild(x)),
        multistart=solution.multistart and dataclasses.replace(solution.multistart, best_value=float(value)),
        x64=problem.rebuild(solution.state.x),
    )


def finalize_solution(
    solution: Solution, problem: HostProblem, start_time: float, compile_seconds_before: float, *, keeps_64_bits: bool
) -> Solution:
    """Convert a solution's arrays to JAX's, and add the time of the call and the part of it spent on compiling.

    Call it after the block of `open_host_problem`, so that the arrays get the precision that the user has chosen.
    """
    with np.errstate(over="ignore"):
        x, aux = jax.tree.map(_to_default_precision, (solution.state.x, solution.aux))
    seconds = time.perf_counter() - start_time
    compile_seconds = min(seconds, compile_clock.seconds - compile_seconds_before)
    x = problem.rebuild(solution.state.x if keeps_64_bits else x)
    return dataclasses.replace(solution, x=x, aux=aux, seconds=seconds, compile_seconds=compile_seconds)


def export_to_torch(solution: Solution, call: TorchCall) -> Solution:
    """Give the points of a solution the form of the user's start in PyTorch."""
    x = call.export(solution.x)
    share_running_statistics(call.problem, x)
    return dataclasses.replace(
        solution,
        x=x,
        x64=x if solution.x64 is not None and call.problem.model.dtype == np.float64 else None,
        aux=call.compute_aux(x, solution.x),
        derivatives=solution.derivatives.replace("given derivatives", "autograd"),
        certificate=solution.certificate and call.export_certificate(solution.certificate, x),
        minima=tuple(call.export_certificate(minimum, call.export(minimum.x)) for minimum in solution.minima),
    )


def _to_default_precision(leaf: PyTree) -> PyTree:
    """Convert a numeric array to a JAX array in the precision that JAX is set to. Leave other leaves alone."""
    is_numeric = isinstance(leaf, np.ndarray) or (isinstance(leaf, jax.Array) and leaf.dtype.kind in "biufc")
    return jax.device_put(np.asarray(leaf)) if is_numeric else leaf


def _choose_multipliers(problem: HostProblem, solved: Solved) -> np.ndarray | None:
    """Return the Lagrange multipliers of the constraints: those of the method, or else those of the certificate."""
    if problem.constraints is None or solved.run.multipliers is not None or solved.certificate is None:
        return solved.run.multipliers
    by_name = solved.certificate.multipliers
    return np.array([-by_name.get(f"constraint {i}", 0.0) for i in range(len(problem.constraints.lower_limits))])


def _noise_warnings(problem: HostProblem, x: np.ndarray) -> tuple[str, ...]:
    """Return a warning if a NumPy function gives different values in two calls at the point `x`."""
    advice = "fix its random seed, or use a method for noisy functions, such as blackbox.search"
    for subject, function in zip(("the objective", "a constraint"), problem.functions, strict=False):
        for part, part_x in function.parts_at(x):
            difference = part.measure_nondeterminism(part_x) if isinstance(part, Numerical) else 0
            if difference:
                return (f"{subject} is noisy: two calls at the same point differ by {difference:.1e}; {advice}",)
    return ()
