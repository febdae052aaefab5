"""Phase retrieval: a signal from the squared magnitudes of its measurements.

Finds x ∈ Rⁿ or Cⁿ with |aᵢᴴx|² = yᵢ, i = 1 … m, up to a global sign or phase: an initial point that correlates with x,
then descent on a loss. With u = A z, ψ = √y and 1_T, w the weights of `losses.py`:

| method                 | z ←                                                      | step, real and complex |
|------------------------|----------------------------------------------------------|------------------------|
| `wirtinger`            | z − (μₜ/λ₀²)(1/m) A*((|u|² − y) ⊙ u)                     | 0.2, 0.2               |
| `truncated-wirtinger`  | z + (2μ/m) A*(1_T ⊙ (y − |u|²)/ū)                        | 0.2, 0.2               |
| `amplitude`            | z − (μ/m) A*(u − ψ u/|u|)                                | 0.6, 1                 |
| `truncated-amplitude`  | z − (μ/m) A*(1_T ⊙ (u − ψ u/|u|))                        | 0.6, 1                 |
| `reweighted-amplitude` | z − (μ/m) A*(w ⊙ (u − ψ u/|u|))                          | 2, 4                   |
| `alternating`          | argmin ‖A z − ψ u/|u|‖, by conjugate gradients           |                        |
| `lbfgs`                | L-BFGS on ½ Σ (|u| − ψ)², on real and imaginary parts    |                        |

Here μₜ = min(1 − e^{−t/330}, μ) at t = 1, 2, …; `METHODS` has the initial point of each method too.

| paper      | here                                                     |
|------------|----------------------------------------------------------|
| z, a       | `x`, the operator's rows                                 |
| m          | `op.gain`, which is m for rows with E‖a‖² = n            |
| λ₀²        | `problem.curvature_scale`, mean(y), frozen at the start  |
| μ          | `step_size`                                              |

Sources: Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview*, IEEE
Transactions on Signal Processing 67 (2019); the papers of the losses and initializations are named in `losses.py` and
`starts.py`; for `alternating`: P. Netrapalli, P. Jain and S. Sanghavi, *Phase Retrieval using Alternating Minimization*
(2013).

Guarantee: for Gaussian rows Wirtinger flow from the spectral initialization recovers x where m ≳ n log n, the truncated
methods where m ≳ n, in O(log 1/ε) steps. The constants are not known; the table `METHODS` has what was measured, and a
run with fewer measurements warns.

Departures: each method can use the initial point of another one; `optimal` (Mondelli and Montanari 2018) needs the
fewest measurements. If Wirtinger flow diverges, it runs again with μ = 0.1 and a warning (not inside `jit`).
Initializations use Lanczos' method instead of power iteration, and are normalized for masks of unequal size. For
complex signals `reweighted-amplitude` has the step size 4: the paper's, 6 as recalled, succeeds less often (at n = 128,
m = 4n in six of eight trials instead of all).

With the default method, initial point, step size and stopping rule, four or more coded diffraction patterns are fitted
on the host: by amplitude flow with momentum and without truncation, from the `optimal` start, until the gradient is far
below the noise. Where that fails, the method above follows. With these defaults, an inexact fit of a short signal
is also compared with 64 random starts, and is no success if a distant signal fits about as well.

Use it for Gaussian measurements and for Fourier transforms with masks (`CodedDiffraction`). These methods fail on
a single transform without masks (`OversampledFourier`). There the default is Fienup's hybrid input-output iteration
from six starts, a step is 180 iterations, and success means that three starts agree up to a shift and a reflection.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ...core.arrays import trees
from ...core.errors import (
    InputError,
    check_choice,
    check_flag,
    check_positive,
    is_inside_jax_transform,
    is_traced,
    warn_user,
)
from ...core.results.calls import Calls
from ...core.results.result import suppress_divergence_warnings
from ...core.results.status import Ending
from ...core.running._job import accepts_run_options, current_stop_reason, mark_if_stopped
from ...core.running.options import RecordOptions
from ...core.running.setup import as_random_key
from ...core.running.stopping import StoppingRule
from ...parts._number_types import Count, Scalar
from ...parts._paper import check_paper, name_algorithm
from ...parts.linalg import conjugate_gradient
from .. import starts
from .._gains import solve_with_row_scaling
from .._stored_start import read_stored_start
from ..losses import Amplitude, Intensity, Loss, ReweightedAmplitude, TruncatedAmplitude, TruncatedPoisson
from ..operators import Operator, OversampledFourier, as_operator
from ..recover import recover
from ..result import Recovered
from ..whitening import solve_with_orthogonal_columns
from ._coded_patterns import retrieve_on_host
from ._rivals import compare_with_rivals
from ._single_pattern import retrieve_from_single_pattern

__all__ = ["METHODS", "Method", "phase_retrieval", "wirtinger"]

_FALLBACK_STEP_SIZE = 0.1  # the step size of a second run, if Wirtinger flow diverged


def wirtinger(learning_rate: float = 0.2, ramp: float = 330.0) -> optax.GradientTransformation:
    """Gradient descent with the step sizes of Wirtinger flow: min(1 − e^{−t/ramp}, learning_rate) at t = 1, 2, …

    **Source:** Candès, Li and Soltanolkotabi (2015), Section 4.
    """
    check_positive("learning_rate", learning_rate)
    check_positive("ramp", ramp)
    return optax.scale_by_schedule(lambda count: -jnp.minimum(-jnp.expm1(-(count + 1) / ramp), learning_rate))


class AlternatingState(State):
    """The state of `Alternating`. `products` counts the iterations of conjugate gradients so far."""

    products: Array


class Alternating(Solver):
    """Alternates between the phases of A x and the signal that fits them best, for the loss `Amplitude`.

    Conjugate gradients start at `x` and run until the residual has fallen by the factor `tolerance`, or for
    `max_iterations` iterations. Each counts as a gradient.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"measurements"})

    tolerance: Scalar = 1e-6
    max_iterations: Count = 100

    @property
    def name(self) -> str:
        return "alternating"

    def init(self, problem: Any, x: Array, *, key: Array | None) -> AlternatingState:
        return AlternatingState(**evaluate(problem, x), calls=ONE_GRADIENT_CALL, products=jnp.int32(0))

    def step(self, problem: Any, state: AlternatingState, *, key: Array | None) -> AlternatingState:
        """Fix the phases of the measurements A x, and solve the least-squares problem for x by conjugate gradients."""

        def apply_normal_matrix(vector: Array) -> Array:
            """Multiply a flattened signal by A*A / loss_scale, the Hessian of the least-squares problem."""
            signal = trees.unflatten(vector, state.x)

            # `pull` applies A*. Its second argument only says whether the result is real, and gives its dtype.
            product = problem.structure.pull(problem.op, signal, problem.op.mv(signal))
            loss_scale = problem.gain * problem.curvature_scale  # the problem divides its loss by this constant
            return trees.flatten(product) / loss_scale

        # The normal equations are those of the loss with fixed phases. So their residual at x is minus the loss's
        # gradient.
        start = trees.flatten(state.x)
        residual = -trees.flatten(state.gradient)
        solution, iterations = conjugate_gradient(
            apply_normal_matrix, start, residual, self.tolerance, self.max_iterations
        )
        evaluated = evaluate(problem, trees.unflatten(solution, state.x))

        # An iteration costs as much as a gradient. The field `products` counts the iterations of all steps.
        calls = state.calls + ONE_GRADIENT_CALL + Calls(gradient=iterations)
        return AlternatingState(**evaluated, calls=calls, products=state.products + iterations)


class Method(NamedTuple):
    """A method of `phase_retrieval`.

    `loss(real)` and `solver(step_size)` create its loss and its solver. `step_size` holds the defaults for real and for
    complex signals, or is None. `start` names the initial point of its paper. `min_measurements(n, real)` returns how
    many measurements it needs for n coordinates, and `requirement_text` says the same in words.
    """

    loss: Callable[[bool], Loss]
    solver: Callable[[float], Solver]
    step_size: tuple[float, float] | None
    start: str
    min_measurements: Callable[[int, bool], float]
    requirement_text: str

    def default_step_size(self, real: bool) -> float:
        """Return the default step size for a real or a complex signal, or 0 for a method without one."""
        return 0.0 if self.step_size is None else self.step_size[0 if real else 1]


def _descent(step_size: float) -> Solver:
    return optimizer(optax.sgd, learning_rate=step_size)


def _lbfgs(_: float) -> Solver:
    return optimizer(optax.lbfgs)


def _alternating(_: float) -> Solver:
    return Alternating()


def _wirtinger(step_size: float) -> Solver:
    return optimizer(wirtinger, learning_rate=step_size)


def _proportional_rule(real: float, complex: float) -> tuple[Callable[[int, bool], float], str]:
    """Return `enough` and `condition` of a `Method` that needs so many measurements per real or complex coordinate."""
    condition = f"m ≥ {real:g} n for real signals and {complex:g} n for complex ones (Gaussian rows, measured)"
    return lambda n, is_real: (real if is_real else complex) * n, condition


METHODS: dict[str, Method] = {
    "wirtinger": Method(
        lambda real: Intensity(), _wirtinger, (0.2, 0.2), "spectral",
        lambda n, real: n * math.log(n), "m ≥ n log n (the theorem's, with the constant 1)",
    ),
    "truncated-wirtinger": Method(
        lambda real: TruncatedPoisson(), _descent, (0.2, 0.2), "truncated", *_proportional_rule(4, 5)
    ),
    "amplitude": Method(lambda real: Amplitude(), _descent, (0.6, 1.0), "truncated", *_proportional_rule(4, 4)),
    "truncated-amplitude": Method(
        lambda real: TruncatedAmplitude(), _descent, (0.6, 1.0), "orthogonality_promoting", *_proportional_rule(2.5, 4)
    ),
    "reweighted-amplitude": Method(
        lambda real: ReweightedAmplitude(10.0 if real else 5.0), _descent, (2.0, 4.0), "maximal_correlation",
        *_proportional_rule(2.5, 4),
    ),
    "alternating": Method(lambda real: Amplitude(), _alternating, None, "spectral", *_proportional_rule(4, 5)),
    "lbfgs": Method(lambda real: Amplitude(), _lbfgs, None, "truncated", *_proportional_rule(4, 4)),
}  # fmt: skip
"""The methods by name."""


@accepts_run_options
def phase_retrieval(
    op: Operator | PyTree,
    y: Array,
    method: str = "auto",
    *,
    x0: str | Callable[..., PyTree] | PyTree | None = None,
    real: bool | None = None,
    step_size: float | None = None,
    noise: float = 0.1,
    steps: int = 2000,
    stop: StoppingRule | None | str = "auto",
    key: Array | int = 0,
    paper: bool = False,
    **options: Unpack[RecordOptions],
) -> Recovered:
    """Recover a signal from intensities y = |A x|².

    **Arguments:**
    - `op`: an `Operator`, a matrix of shape (m, n), or a Lineax operator.
    - `y`: intensities, of the operator's `out_shape`. With the defaults for `OversampledFourier`, the pattern of a
      nonnegative signal may be centered, and NaN, masked entries and a beamstop of zeros count as not measured.
    - `method`: one of `METHODS`. `"auto"` is truncated amplitude flow, except for diffraction; see the module.
    - `x0`: an initial point by name (one of `STARTS`, or `"random"`), a function `(problem, key) -> x0`, or a point;
      each method has its default.
    - `real`: whether the signal is real; by default if the operator (or the given point) is real. A real signal stays
      real with a complex operator.
    - `step_size`: μ; each method has its default, with which uneven columns are made orthogonal as by `recover`, and a
      run that fails on rows of uneven norm is repeated with even ones.
    - `noise`, `steps`, `stop`, `key`, `options`: as for `recover`; the misfit compares magnitudes.
    - `paper`: whether the method runs once and as published, without rescaling or further starts. `"auto"` is then
      truncated amplitude flow on any operator.

    **Returns:** the `Solution`, with its `misfit`.

    **Raises:** `InputError` where an argument cannot be used. Warns where there are fewer measurements than the
    method needs, and where Wirtinger flow diverged and was run again with a step size of 0.1.

    **Example:** Recover a real signal, up to its sign, from 60 squared measurements.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> A = np.random.default_rng(0).normal(size=(60, 4))
    >>> x = fl.recovery.phase_retrieval(A, (A @ [1.0, -2.0, 3.0, 0.5]) ** 2).x
    >>> print((x * np.sign(x[0])).round(2))
    [ 1.  -2.   3.   0.5]
    ```
    """
    check_choice("method", method, ("auto", *METHODS))
    check_paper(paper, "L-BFGS is a baseline, and no published method of phase retrieval", method=method == "lbfgs")
    may_substitute = method == "auto"
    if method == "auto":
        method = "truncated-amplitude"
    op = as_operator(op)
    definition = METHODS[method]
    checked_key = as_random_key(key, "the initial point")
    start = definition.start if x0 is None else x0
    if real is not None:
        check_flag("real", real)
    else:
        real = _is_signal_real(op, start)
    if isinstance(start, str):
        check_choice("x0", start, [*starts.STARTS, "random"])
        start = starts.random(real=real) if start == "random" else starts.start(start, real=real)
    if step_size is not None:
        if definition.step_size is None:
            raise InputError("step_size", got=step_size, expected=f"none: {method} has no step size")
        check_positive("step_size", step_size)

    has_defaults = not paper and step_size is None and isinstance(stop, str) and (x0 is None or isinstance(x0, str))
    default_step_size = definition.default_step_size(real)
    stored_start = read_stored_start("phase retrieval", options, [op.shape])
    first_start = stored_start or start

    def run(step_size: float, start: starts.Start | PyTree = first_start, rescales: bool = has_defaults) -> Recovered:
        """Run the method. If it `rescales`, even out the rows and columns of the operator where that is needed."""

        def attempt(op: Operator, y: PyTree, options: Mapping[str, Any]) -> Recovered:
            settings: dict[str, Any] = {"noise": noise, "steps": steps, "stop": stop, "key": checked_key, **options}

            def solve(op: Operator) -> Recovered:
                solver = definition.solver(step_size)
                result = recover(op, y, None, definition.loss(real), x0=start, solver=solver, **settings)
                return name_algorithm(result, method)

            return solve_with_orthogonal_columns(op, solve) if rescales else solve(op)

        if not rescales:
            return attempt(op, y, options)
        return solve_with_row_scaling(op, y, attempt, options, is_phaseless=True)

    if method == "truncated-amplitude" and has_defaults and x0 is None:
        may_run_again = not is_inside_jax_transform()
        throws_at_end = may_run_again and options.get("throw") is True
        if throws_at_end:
            options["throw"] = False
        retrieve = retrieve_from_single_pattern if isinstance(op, OversampledFourier) else retrieve_on_host
        result = None
        if may_substitute:
            host_options = {**options, "stop": stop}
            result = retrieve(
                op, y, stored_start, real=real, noise=noise, steps=steps, key=checked_key, options=host_options
            )
        if result is None:
            _warn_if_few_measurements(op, method, real)
            result = run(default_step_size)
            may_be_trapped = stored_start is not None and steps > 0 and not (result.success or current_stop_reason())
            if may_be_trapped:  # Unlike the spectral start, a stored point may lie near a spurious minimum.
                second = run(default_step_size, start)
                result = mark_if_stopped(second if second.misfit < result.misfit else result)
        if may_run_again and not is_traced(result.status):
            run_from = functools.partial(run, default_step_size, rescales=False)
            result = compare_with_rivals(result, op, y, checked_key, run_from)
        if throws_at_end:
            result.raise_for_status()
        return result

    _warn_if_few_measurements(op, method, real)
    if step_size is not None:
        return run(step_size)
    may_retry = method == "wirtinger" and not options.get("throw")
    if paper or not may_retry:
        return run(default_step_size)

    with suppress_divergence_warnings():
        solution = run(default_step_size)
    if is_traced(solution.status) or np.ndim(solution.status.code) or solution.status.ending != Ending.DIVERGED:
        return solution
    warn_user(
        f"wirtinger diverged at step {int(solution.steps)} with step_size {default_step_size:g}; "
        f"run again with {_FALLBACK_STEP_SIZE:g}"
    )
    return run(_FALLBACK_STEP_SIZE)


def _is_signal_real(op: Operator, start: str | starts.Start | PyTree) -> bool:
    """Infer whether the signal is real: from the initial point if `start` is one, and else from the operator."""
    if isinstance(start, str) or callable(start):
        return not jnp.issubdtype(op.dtype, jnp.complexfloating)
    return not any(map(np.iscomplexobj, jax.tree.leaves(start)))


def _warn_if_few_measurements(op: Operator, method: str, real: bool) -> None:
    """Warn if the operator has fewer measurements than the method needs for a real or a complex signal."""
    count = op.count
    definition = METHODS[method]
    if is_traced(count) or int(count) >= definition.min_measurements(op.size, real):
        return
    warn_user(
        f"y: {int(count)} measurements of {op.size} coordinates, {int(count) / op.size:.2g} of each, may be too few "
        f"for {method}: {definition.requirement_text}"
    )
