"""Plug-and-play recovery: measurements y = Ax + noise of a real signal, and any denoiser f instead of a prior.

    min_x ½‖Ax − y‖²/g + ρ R(x),      f(v) = argmin_x ½‖x − v‖² + R(x)

where g is the mean eigenvalue of A*A, so that ρ does not depend on the units of the data. R is never needed, and most
denoisers have none: then the steps still have fixed points, but minimize nothing.

| method   | a step                                                       |
|----------|--------------------------------------------------------------|
| `"admm"` | v = F(x − u),   x ← f(v + u),   u ← u + v − x                |
| `"pgd"`  | x ← f(x − η A*(Ax − y)/g),   η just below g/‖A‖²             |
| `"red"`  | x ← F(f(x)), regularization by denoising                     |

    F(v) = argmin_x ½‖Ax − y‖²/g + ρ/2 ‖x − v‖²,   by conjugate gradients

In `"pgd"` the weight of the prior is tied to η and cannot be chosen; it is often too large.

Bounds on x are a third term of the sum, since a clipped denoiser need not be a proximal map. In F they are a further
block of ADMM, and `"pgd"` becomes the three-operator splitting of Davis and Yin (2017).

Sources: S. V. Venkatakrishnan, C. A. Bouman and B. Wohlberg, *Plug-and-Play Priors for Model Based Reconstruction*,
GlobalSIP 2013 (ADMM); U. S. Kamilov, H. Mansour and B. Wohlberg, *A Plug-and-Play Priors Approach for Solving Nonlinear
Imaging Inverse Problems*, 2017 (proximal gradients); Y. Romano, M. Elad and P. Milanfar, *The Little Engine That Could:
Regularization by Denoising (RED)*, 2017, the fixed-point strategy.

Guarantee: ADMM with large ρ and proximal gradients converge to critical points with the denoisers that
`learned_proximal_networks` trains, if their α > 0.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import sys
from collections.abc import Callable
from typing import Any, ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, Int, PyTree

from ...core.algorithms.solver import Solver, State, evaluate
from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ...core.errors import InputError, check_choice, check_count, check_positive, is_traced, summarize_error
from ...core.models.tensors import is_torch_module
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.results.result import suppress_divergence_warnings
from ...core.results.status import Ending
from ...core.running import loop
from ...core.running._job import accepts_run_options, current_stop_reason
from ...core.running.options import WatchOptions, check_options
from ...core.running.stopping import StoppingRule
from ...core.tracing.program import Program, trace_to_program
from ...parts._number_types import Scalar
from ...parts.linalg import conjugate_gradient, leading_eigenvector
from ...parts.prox import Box
from ...parts.scaling import unscaled
from .._unmeasured import flag_unmeasured_unknowns
from ..operators import Dense, Operator, as_operator, on_host
from ..result import Recovered, judge_recovery
from ..trivial import BesideMean, compare_with_data_mean
from ._torch_denoiser import list_layouts
from .learned_proximal_networks import LearnedProximal

__all__ = ["plug_and_play"]

METHODS = ("admm", "pgd", "red")
_DEFAULT_STRENGTH = 0.1  # an estimated strength is at least this too
_NOISE_ESTIMATES = 2  # each estimate costs two runs
_MAX_TRIAL_STEPS = 30  # of such a run; the fit to the data settles long before the signal does
_LANCZOS_STEPS = 30  # steps for the norm of A
_STEP_SAFETY_FACTOR = 0.95  # of the largest step size, since that norm is found from below
_DIVERGENCE_FACTOR = 1e4  # a run has diverged at this multiple of its first value, or of that at 0
_MIN_STEP_IN_EPSILONS = 8  # a shorter step, relative to x, is a rounding error
# by how much conjugate gradients lower the residual, in at most so many products
_CG_TOLERANCE = 1e-3
_CG_STEPS = 100
_RELATIVE_PERTURBATION = 0.1  # of the denoiser's noise level; the step of a finite difference in the measurements


class Measured(Problem):
    """The data term ½‖Ax − y‖² / gain for a real signal x and the operator A."""

    op: Operator
    y: Array
    gain: Array

    def value(self, x: Array) -> Float[Array, ""]:
        return self.value_and_gradient(x)[0]

    def value_and_gradient(self, x: Array) -> tuple[Float[Array, ""], Array]:
        residuals = self.op.mv(x) - self.y
        return jnp.sum(jnp.abs(residuals) ** 2) / (2 * self.gain), self._back_project(residuals)

    def hvp(self, x: Array, v: Array) -> Array:
        return self._back_project(self.op.mv(v))

    def _back_project(self, measurements: Array) -> Array:
        return jnp.real(self.op.adjoint(measurements)) / self.gain

    def misfit(self, x: Array) -> Float[Array, ""]:
        """Return the relative error of the fit, ‖Ax − y‖ / ‖y‖."""
        return trees.norm(self.op.mv(x) - self.y) / trees.norm(self.y)

    def beside_mean(self, x: Array) -> BesideMean:
        """Compare the misfit of `x` with that of the mean of the data."""
        return compare_with_data_mean(self.op.mv(x) - self.y, self.y)


class PlugAndPlayState(State):
    """The state of `PlugAndPlay`.

    `dual` is the dual variable of ADMM. `divergence_limit` bounds the value. Only `"pgd"` estimates the
    `largest_curvature` of the data term. With bounds, `unclipped` is the bounded copy of x plus its dual variable, so
    that clipping separates the two.
    """

    step_length: Float[Array, ""]
    dual: Array
    divergence_limit: Float[Array, ""]
    largest_curvature: Float[Array, ""]
    unclipped: Array | None = None


class PlugAndPlay(Solver):
    """ADMM, proximal gradients or regularization by denoising, with a denoiser in place of the prior's proximal map."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp"})

    denoiser: Callable[[Array], Array]
    strength: Scalar
    tolerance: Scalar
    method: str = eqx.field(static=True)
    bounds: Box | None = None

    def stopping(self) -> StoppingRule | None:
        return None  # `done`: the last step was small

    def init(self, problem: Problem, x: Array, *, key: Array | None) -> PlugAndPlayState:
        """Start at `x`. For proximal gradients ("pgd"), estimate the largest curvature, which sets the step size."""
        largest_curvature = jnp.ones((), x.dtype)
        hvp_count = 0
        if self.method == "pgd":
            random_vector = jnp.asarray(np.random.default_rng(0).standard_normal(x.size), x.dtype)
            largest_curvature, _ = leading_eigenvector(
                lambda v: problem.hvp(x, v.reshape(x.shape)).ravel(),
                random_vector / jnp.linalg.norm(random_vector),
                _LANCZOS_STEPS,
            )
            hvp_count = _LANCZOS_STEPS

        evaluated = evaluate(problem, x)
        zeros = jnp.zeros_like(x)
        divergence_limit = _DIVERGENCE_FACTOR * jnp.maximum(problem.value(zeros), evaluated["value"])
        return PlugAndPlayState(
            **evaluated,
            calls=Calls(gradient=1, hvp=hvp_count, value=1),
            step_length=jnp.full((), jnp.inf, divergence_limit.dtype),
            dual=zeros,
            divergence_limit=divergence_limit,
            largest_curvature=largest_curvature,
            unclipped=None if self.bounds is None else x,
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: PlugAndPlayState, *, key: Array | None) -> PlugAndPlayState:
        """Take one step that moves toward the data and denoises, and finish once all further steps are negligible.

        - "pgd" denoises the result of a gradient step.
        - "red" (regularization by denoising) applies the proximal map of the data term to the denoised point.
        - "admm" applies that proximal map and then denoises. A dual variable makes the two results agree.
        """

        x = state.x
        dual = state.dual
        hvp_count = jnp.int32(0)
        primal_residual = jnp.zeros((), x.dtype)
        if self.method == "pgd":
            denoised = self.denoiser(x - dual - _STEP_SAFETY_FACTOR / state.largest_curvature * state.gradient)
            next_x = fitted = self.clip(denoised + dual)
            dual = dual + denoised - next_x
            primal_residual = trees.norm(denoised - next_x)
        elif self.method == "red":
            fitted, hvp_count = self._fit_data(problem, state, self.denoiser(x))
            next_x = fitted
        else:  # ADMM
            fitted, hvp_count = self._fit_data(problem, state, x - dual)
            next_x = self.denoiser(fitted + dual)
            dual = dual + fitted - next_x
            primal_residual = trees.norm(fitted - next_x)

        unclipped = state.unclipped
        if unclipped is not None:
            unclipped = fitted + unclipped - self.clip(unclipped)
            primal_residual += trees.norm(fitted - self.clip(unclipped))

        # The loop recognizes divergence by NaN in the point.
        next_x = jnp.where(state.value > state.divergence_limit, jnp.nan, next_x.astype(x.dtype))

        # Assume that each step is `step_ratio` times as long as the one before. All steps together then have the length
        # step_length / (1 − step_ratio), so the tolerance for this step is multiplied by 1 − step_ratio. For ADMM, the
        # length includes the primal residual, because the two results must also agree at the end.
        step_length = trees.norm(next_x - x) + primal_residual
        float_info = jnp.finfo(step_length.dtype)
        step_ratio = step_length / jnp.maximum(state.step_length, float_info.tiny)
        relative_tolerance = jnp.maximum(self.tolerance * (1 - step_ratio), _MIN_STEP_IN_EPSILONS * float_info.eps)
        is_done = step_length <= relative_tolerance * trees.norm(next_x)

        calls = state.calls + Calls(gradient=1, hvp=hvp_count)
        return PlugAndPlayState(
            **evaluate(problem, next_x),
            calls=calls,
            step_length=step_length,
            dual=dual.astype(x.dtype),
            divergence_limit=state.divergence_limit,
            largest_curvature=state.largest_curvature,
            unclipped=unclipped,
            done=is_done,
        )

    def clip(self, x: Array) -> Array:
        """Return the nearest signal within the bounds."""
        return x if self.bounds is None else self.bounds.project(x)

    def cause(self, problem: Problem, state: PlugAndPlayState, *, key: Array | None) -> str:
        return "this denoiser drives the steps away from the data; a larger strength or another method may help"

    def _fit_data(self, problem: Problem, state: PlugAndPlayState, v: Array) -> tuple[Array, Int[Array, ""]]:
        """Minimize the data term plus (strength/2) ‖x − v‖² by conjugate gradients.

        With bounds, a second such term draws x to its bounded copy. Return x and the number of products.
        """
        weight = self.strength
        if state.unclipped is not None:
            v = (v + 2 * self.clip(state.unclipped) - state.unclipped) / 2
            weight = 2 * weight

        def apply_hessian(direction: Array) -> Array:
            return problem.hvp(state.x, direction) + weight * direction

        residual = weight * (v - state.x) - state.gradient
        return conjugate_gradient(apply_hessian, state.x, residual, _CG_TOLERANCE, _CG_STEPS)


@accepts_run_options
def plug_and_play(
    op: Operator | PyTree,
    y: npt.ArrayLike,
    denoiser: Callable[[Any], npt.ArrayLike],
    method: str = "admm",
    *,
    lower: npt.ArrayLike | None = None,
    upper: npt.ArrayLike | None = None,
    strength: float | None = None,
    tolerance: float = 1e-4,
    noise: float = 0.1,
    steps: int = 200,
    **options: Unpack[WatchOptions],
) -> Recovered:
    """Recover a real signal from linear measurements with any denoiser as the prior.

    **Arguments:**
    - `op`: an `Operator`, a matrix of shape (m, n), or a Lineax operator; `y`: the measurements. A matrix acts on the
      flattened signals of a `LearnedProximal`. For other images, give it the shape (m, height, width).
    - `denoiser`: a function from a signal to one of the same shape, in JAX, NumPy or PyTorch: a `LearnedProximal`, a
      network, a median filter. A module runs in evaluation mode, and gets an image as (1, colors, height, width).
    - `method`: `"admm"`, `"pgd"` or `"red"`; see the module.
    - `lower`, `upper`: bounds on the signal's entries, such as 0 and 1 for pixels.
    - `strength`: ρ, the weight of the prior, which `"pgd"` does not use. Ideally ρ = s² / (g σ²). Here s² is the
      variance of the measurement noise, g is the mean eigenvalue of AᴴA, and σ² is the variance of the noise that the
      denoiser removes. With a `LearnedProximal`, the default is estimated from the residual in four short runs, and is
      at least 0.1. With other denoisers σ is unknown and the default is 0.1, so tune it as a penalty weight.
    - `tolerance`: the run ends when the total length of all remaining steps is about `tolerance` · ‖x‖. That length is
      extrapolated from how fast the steps shrink.
    - `steps`: the step limit.
    - `noise`: the largest relative misfit, ‖Ax − y‖ / ‖y‖, with which a run counts as converged; see `recover`. It does
      not change `x`, and is no standard deviation, unlike the `noise` of `learned_proximal_networks`.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** the `Solution`, with its `misfit`; `x` is the signal.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_options(options, WatchOptions)
    op = _match_signal_shape(as_operator(op), denoiser)
    y = as_floats("y", y, f"an array of shape {op.out_shape}", allows_complex=True)
    if np.shape(y) != op.out_shape:
        raise InputError(
            "y", got=trees.describe_array(y), expected=f"the shape of the operator's measurements, {op.out_shape}"
        )
    if not np.any(y):
        raise InputError("y", got="all zeros", expected="data of a signal other than 0")
    check_choice("method", method, METHODS)

    # Only a learned denoiser knows the noise that it removes, which the estimate needs; "pgd" has no strength.
    estimates_strength = strength is None and isinstance(denoiser, LearnedProximal) and method != "pgd"
    strength = _DEFAULT_STRENGTH if strength is None else strength
    for name, number in {"strength": strength, "tolerance": tolerance, "noise": noise}.items():
        check_positive(name, number)

    # The gain is the mean eigenvalue of AᴴA. Dividing by it removes the units of the operator A.
    gain = op.gain
    if not gain > 0:
        raise InputError("op", got=f"a {type(op).__name__} of zeros", expected="an operator that measures something")

    problem = Measured(op, jnp.asarray(y), gain)
    start = jnp.real(op.adjoint(problem.y)) / gain
    bounds = None
    if lower is not None or upper is not None:
        bounds = Box(_convert_bound("lower", lower, -np.inf, start), _convert_bound("upper", upper, np.inf, start))
    solver = PlugAndPlay(_make_traceable(denoiser, start), strength, tolerance, method, bounds)
    start = solver.clip(start)
    if estimates_strength and not is_traced((problem, solver)):
        check_count("steps", steps, 0)
        read_start = functools.partial(stored_point_like, template=start)
        stored_start = restart_if_changed("plug and play", options.get("checkpoint"), read_start)
        start = start if stored_start is None else solver.clip(stored_start)
        with suppress_divergence_warnings():
            solver, start = _estimate_strength(problem, start, solver, min(steps, _MAX_TRIAL_STEPS), options)

    run = loop.run(problem, start, solver, steps=steps, **options)
    result = judge_recovery(problem, dataclasses.replace(run, x=solver.clip(run.x)), noise)
    result = flag_unmeasured_unknowns(result, op, has_prior=True)
    if is_traced(result.status):
        return result
    if 1 < noise < math.inf:  # Even the signal 0 has the relative misfit 1.
        warning = f"noise={noise:g} accepts any fit: `noise` limits the relative misfit, and is no standard deviation"
        result = dataclasses.replace(result, warnings=(*result.warnings, warning))
    if result.success:
        return result
    if result.status.ending is Ending.POOR_FIT:
        deviation = float(result.misfit * trees.norm(problem.y)) / math.sqrt(problem.y.size)
        warning = (
            "`noise` limits the relative misfit, and is no standard deviation: "
            f"raise it if errors of {deviation:.2g} in a measurement are expected"
        )
        result = dataclasses.replace(result, warnings=(*result.warnings, warning))
    return _add_scaling_warnings(result, op)


def _match_signal_shape(op: Operator, denoiser: object) -> Operator:
    """Let a matrix act on the images of a learned denoiser, if it has a column for each of their pixels."""
    if type(op) is not Dense or not isinstance(denoiser, LearnedProximal):
        return op
    is_flattened = len(denoiser.shape) > 1 and op.shape == (math.prod(denoiser.shape),)
    return Dense(op.matrix, denoiser.shape) if is_flattened else op


def _convert_bound(name: str, bound: npt.ArrayLike | None, no_bound: float, signal: Array) -> np.ndarray:
    """Return a bound as an array like the `signal`. `no_bound` is the infinity that stands for None."""
    expected = f"a number, or an array that broadcasts to the signal's shape {signal.shape}"
    try:
        with np.errstate(over="ignore"):
            entries = np.broadcast_to(np.asarray(no_bound if bound is None else bound, signal.dtype), signal.shape)
    except (TypeError, ValueError) as error:
        raise InputError(name, trees.describe_array(bound), expected) from error
    if np.any(entries == -no_bound):
        raise InputError(name, got=-no_bound, expected="a bound that a signal can meet")
    return entries


def _add_scaling_warnings(result: Recovered, op: Operator) -> Recovered:
    """Add a warning to a failed result if `op` is a real matrix whose badly scaled columns may be the cause."""
    if not isinstance(op, Dense) or op.is_complex:
        return result

    # Each cause is a clause that says how the columns are badly scaled. There is none for a well-scaled matrix.
    causes = unscaled(op.rows, origin_matters=True)
    scaling_warnings = [
        f"op: {cause}, so that the denoiser outweighs the data in some directions; "
        "lower `strength`, or rescale the columns"
        for cause in causes
    ]
    return dataclasses.replace(result, warnings=(*result.warnings, *scaling_warnings))


def _estimate_strength(
    problem: Measured, start: Array, solver: Any, steps: int, options: WatchOptions
) -> tuple[PlugAndPlay, Array]:
    """Estimate the solver's strength: (variance of the measurement noise) / (variance of the denoiser's noise).

    A trial run gives the fit ŷ = A x to the m measurements y. The variance of the measurement noise is then

        ‖ŷ − y‖² / (m − tr(∂ŷ/∂y)).

    Hutchinson's estimator gives the trace, from a second run in which y is perturbed by small random signs.

    **Returns:** the solver with the new strength, and the initial point for the final run. That point is `start`, or
    after an interruption the point reached so far.
    """
    # `problem.gain` is the mean eigenvalue of A*A. It converts a variance from signal units to measurement units.
    denoiser_variance = float(problem.gain) * float(np.mean(np.square(solver.denoiser.noise)))
    measurement_count = problem.y.size
    signs = np.random.default_rng(0).choice([-1.0, 1.0], problem.y.shape)
    perturbation_size = _RELATIVE_PERTURBATION * denoiser_variance**0.5
    perturbed = dataclasses.replace(problem, y=(problem.y + perturbation_size * signs).astype(problem.y.dtype))

    # The fit depends on the strength, so each round refits with the strength from the previous round.
    for _ in range(_NOISE_ESTIMATES):
        run = loop.run(problem, start, solver, steps=steps, **options)
        perturbed_run = loop.run(perturbed, start, solver, steps=steps, **options)
        if current_stop_reason():
            return solver, run.x

        fit = np.asarray(problem.op.mv(run.x))
        perturbed_fit = np.asarray(problem.op.mv(perturbed_run.x))
        trace = np.vdot(signs, perturbed_fit - fit).real / perturbation_size
        degrees_of_freedom = measurement_count - trace
        noise_variance = np.sum(np.abs(fit - np.asarray(problem.y)) ** 2) / max(degrees_of_freedom, 1)
        strength = float(noise_variance / denoiser_variance)

        # The default is the lowest strength allowed. Keep the current strength if the estimate is lower or not finite.
        if not _DEFAULT_STRENGTH < strength < np.inf:
            break
        solver = dataclasses.replace(solver, strength=strength)
    return solver, start


def _make_traceable(denoiser: Callable[[Any], Any], signal: Array) -> Callable[[Array], Array]:
    """Return the denoiser in a form that compiled code can call, after checking its output for an example `signal`.

    An Equinox module is returned as it is. Another JAX function is split into its program and its captured arrays
    (`Traced`). A denoiser that JAX cannot trace is taken to be a function of arrays or tensors, and is called back on
    the host (`OnHost`).
    """
    expected = f"a function from an array of shape {signal.shape} to one of that shape"
    if signal.ndim == 1:
        expected += "; for a denoiser of images, reshape the matrix `op` to (m, height, width)"
    if not callable(denoiser):
        raise InputError("denoiser", got=repr(denoiser), expected=expected)

    if is_torch_module(denoiser):
        return _find_host_form(denoiser, np.ones(signal.shape), expected)[0]

    try:
        output = jax.eval_shape(denoiser, signal)
        traceable = denoiser if issubclass(type(denoiser), eqx.Module) else Traced(*trace_to_program(denoiser, signal))
    except Exception:
        traceable, output = _find_host_form(denoiser, np.array(signal, np.float64), expected)

    if getattr(output, "shape", None) != signal.shape or not jnp.issubdtype(output.dtype, jnp.floating):
        raise InputError("denoiser", got=f"a function that returns {trees.describe_array(output)}", expected=expected)
    return traceable


def _find_host_form(denoiser: Callable, signal: np.ndarray, expected: str) -> tuple[OnHost, np.ndarray]:
    """Return the first way to call a denoiser that works, with an array or else with a tensor, and its output."""
    candidates: list[Callable] = [] if is_torch_module(denoiser) else [denoiser]
    if sys.modules.get("torch") is not None:
        candidates += list_layouts(denoiser, signal.shape)

    errors = []
    for candidate in candidates:
        try:
            return OnHost(candidate), np.asarray(candidate(signal))
        except Exception as error:
            errors.append(error)
    raise InputError("denoiser", f"a function that fails with {summarize_error(errors[0])}", expected) from errors[0]


class Traced(eqx.Module):
    """A function split into its program and the arrays that it captured, so that equal programs share compiled code."""

    program: Program = eqx.field(static=True)
    captured: list[Any]

    def __call__(self, x: Array) -> Array:
        return self.program(self.captured, x)


@dataclasses.dataclass(frozen=True)
class OnHost:
    """A function of NumPy arrays, which the compiled loop calls back."""

    function: Callable[[Any], Any]

    def __call__(self, x: Array) -> Array:
        return on_host(self.function, x, x)
