"""Low-rank matrix sensing: a matrix of low rank from few linear measurements of it, by descent on its factors.

Solves, for y = A(M) with M of rank r and E A*A = Id (the operator's `gain` sees to that),

    min ½ ‖A(L Rᵀ) − y‖² + (λ/8) ‖LᵀL − RᵀR‖²       or, for M positive semidefinite,   min ¼ ‖A(X Xᵀ) − y‖²

The initial point is spectral, from the singular value decomposition U Σ Vᵀ of A*(y) cut to the rank: L = U √Σ, R = V
√Σ, and X = U √Λ₊ from the eigenvalues of the symmetric part. Then, with E = A*(A(L Rᵀ) − y) and B = LᵀL − RᵀR, both at
once,

    L ← L − η (E R + (λ/2) L B),   R ← R − η (Eᵀ L − (λ/2) R B);       X ← X − η ½ (E + Eᵀ) X

or one of the other methods of `METHODS`, from the same initial point.

| paper             | here                                                                |
|-------------------|---------------------------------------------------------------------|
| A, A*             | `op`, an `Operator`                                                 |
| L, R; X           | `Solution.x`: `Factors(L, R)`, or X with `psd`                      |
| η = c/σ₁(A* y)    | `step_size` is c: the problem is in units of the data               |
| λ                 | `balance`                                                           |

| method                 | what                             | update                                            |
|------------------------|----------------------------------|---------------------------------------------------|
| `gradient`             | gradient descent, c = 0.5        | above; O(κ log 1/ε) steps                         |
| `scaled`               | `scaled_gradient`, η = 0.5       | each gradient over the other factor's Gram matrix |
| `projection`           | `singular_value_projection`, 0.75 | X ← H_r(X − μ E); more measurements               |
| `alternating`          | `alternating_least_squares`      | each factor the best for the other one            |
| `lbfgs`                | `optax.lbfgs`, with a line search | quasi-Newton                                      |

Source: Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview*, IEEE
TSP 67 (2019), Sections III, V, VIII; the other methods name their own.

Guarantee: where A has the restricted isometry property on matrices of rank a few times r, and from a spectral
initialization, dist² falls by 1 − c/κ in each step of gradient descent; Gaussian measurements need m of order n r. For
a small isometry constant all local minima are global and all saddles strict, so that small random initializations
converge too. The claims measure these statements.

Departures: none in the updates. Where λ is not given it is 0.5 from a spectral initialization with `gradient` and
`lbfgs`, and 0 otherwise, where the method keeps the balance itself.

In float32 the relative error stays around 1e-6. If all measurement matrices are symmetric, the data depend only on the
symmetric part of L Rᵀ; a warning says so.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Unpack

import numpy as np
import optax
from jaxtyping import Array, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import Solver
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, check_choice, check_flag, check_nonnegative, check_positive, is_traced, warn_user
from ...core.results.result import suppress_divergence_warnings, warn_if_diverged
from ...core.results.status import Ending
from ...core.running._job import (
    accepts_run_options,
    mark_if_stopped,
)
from ...core.running.options import RecordOptions
from ...core.running.stopping import StoppingRule
from ...parts._paper import name_algorithm
from .._stored_start import factor_shapes, read_stored_start
from ..operators import Operator, as_operator
from ..problem import Recovery
from ..recover import recover
from ..result import Recovered
from ..starts import random
from ..structures import PSD, TwoFactors, degrees_of_freedom
from ..whitening import shrink_equation_mean, solve_with_equilibrated_sides
from .alternating_least_squares import alternating_least_squares
from .scaled_gradient import scaled_gradient
from .singular_value_projection import singular_value_projection

__all__ = ["METHODS", "matrix_sensing"]

# measurements for each degree of freedom: with 2.05, nine of ten Gaussian instances are recovered
_MIN_OVERSAMPLING = 2.0
_FALLBACK_STEP_SIZES = (
    0.375,
    0.19,
    0.09,
)  # step sizes of the projection, where the default is too large for the measurements
_SWEEP_TOLERANCE = 0.2  # tolerance of a least-squares problem: about what a sweep gains, so that more digits are wasted
_SMALL_START_DEVIATION = 1e-2  # standard deviation of a small random start, in units of √σ₁


def _descent(step_size: float = 0.5) -> Solver:
    return optimizer(optax.sgd, learning_rate=step_size)


def _lbfgs() -> Solver:
    return optimizer(optax.lbfgs)


METHODS: dict[str, Callable[..., Solver]] = {
    "gradient": _descent,
    "scaled": scaled_gradient,
    "projection": singular_value_projection,
    "alternating": alternating_least_squares,
    "lbfgs": _lbfgs,
}
"""Solvers by name; the first three have a `step_size`."""

_METHODS_WITH_STEP_SIZE = ("gradient", "scaled", "projection")
_METHODS_FOR_PSD = ("gradient", "scaled", "lbfgs")
_METHODS_WITH_PENALTY = ("gradient", "lbfgs")


@accepts_run_options
def matrix_sensing(
    op: Operator | PyTree,
    y: Array,
    rank: int,
    *,
    psd: bool = False,
    method: str = "auto",
    x0: str | Callable[[Recovery, Array], PyTree] | PyTree = "spectral",
    step_size: float | None = None,
    balance: float | None = None,
    noise: float = 0.1,
    steps: int = 1000,
    stop: StoppingRule | None | str = "auto",
    key: Array | int = 0,
    **options: Unpack[RecordOptions],
) -> Recovered:
    """Recover a matrix of low rank from linear measurements of it (Chi, Lu and Chen 2019).

    **Arguments:**
    - `op`: an `Operator` on matrices; `gaussian_measurements` and `structured_sensing` make some.
    - `y`: the measurements; `rank`: that of the matrix.
    - `psd`: whether it is positive semidefinite.
    - `method`: one of `"gradient"`, `"scaled"`, `"projection"`, `"alternating"`, `"lbfgs"`; with `psd` not
      `"projection"` nor `"alternating"`. `"auto"` is `"alternating"`, or `"lbfgs"` with `psd`, which also converge for
      an ill-conditioned matrix. With `x0`, `step_size` or `balance` it is `"gradient"`.
    - `x0`: `"spectral"`; `"random"`, small normal entries; a function `(problem, key) -> x0`; or a point.
    - `step_size`: for the first three methods; each has its default. It does not depend on the units of the data.
      Unless it is given, a large mean of the measurement matrices is scaled down, with that of `y`; and without
      `psd`, rows and columns in different units are made even. `x` is in the units that were given. A projection that
      does not fit the data starts again with half its default step size, up to three times.
    - `balance`: λ; see the module's docstring for the default.
    - `noise`, `steps`, `stop`, `key`, `options`: as for `recover`.

    **Returns:** the `Solution`; its `x` is `Factors(L, R)`, or the array X.

    **Raises:** `InputError` where an argument cannot be used. Warns where there are fewer than two measurements for
    each degree of freedom, and where all measurement matrices are symmetric.

    **Example:** Recover a 20 × 20 matrix of rank 1 from 240 random measurements.

    ```pycon
    >>> import jax
    >>> import numpy as np
    >>> import fallline as fl
    >>> matrix = np.outer(*np.random.default_rng(0).normal(size=(2, 20)))
    >>> op = fl.recovery.gaussian_measurements(jax.random.key(0), 240, (20, 20))
    >>> result = fl.recovery.matrix_sensing(op, op.mv(matrix), rank=1)
    >>> print(f"largest error {np.abs(result.x.left @ result.x.right.T - matrix).max():.3f}")
    largest error 0.000
    ```
    """
    check_choice("method", method, ("auto", *METHODS))
    check_flag("psd", psd)
    is_auto = method == "auto"
    if is_auto:
        is_plain = step_size is None and balance is None and isinstance(x0, str) and x0 == "spectral"
        method = "lbfgs" if psd else "alternating"
        if not is_plain:
            method = "gradient"
    if psd and method not in _METHODS_FOR_PSD:
        raise InputError("method", got=repr(method), expected=f"one of {', '.join(_METHODS_FOR_PSD)} with psd=True")
    if step_size is not None and method not in _METHODS_WITH_STEP_SIZE:
        raise InputError("step_size", got=step_size, expected=f"None: {method} has no step size")
    if balance is not None and psd:
        raise InputError("balance", got=balance, expected="None with psd=True: there is one factor")
    if step_size is not None:
        check_positive("step_size", step_size)

    op = as_operator(op)
    if step_size is None:
        op, y = shrink_equation_mean(op, as_floats("y", y, "a real floating array", requires_finite=False))
    starts_small = isinstance(x0, str) and x0 == "random"
    if balance is None:
        balance = 0.5 if method in _METHODS_WITH_PENALTY and not starts_small else 0.0
    check_nonnegative("balance", balance)
    structure = PSD(rank) if psd else TwoFactors(rank, balance)
    structure.check(op)
    warn_of_few_measurements(op, rank, psd)

    solver = METHODS[method]() if step_size is None else METHODS[method](step_size)
    if is_auto and method == "alternating":
        solver = alternating_least_squares(_SWEEP_TOLERANCE)
    stored_start = read_stored_start("matrix sensing", options, factor_shapes(op.shape, rank, psd=psd))
    start = stored_start or (small_random if starts_small else x0)
    settings: dict[str, Any] = {"noise": noise, "steps": steps, "stop": stop, "key": key, **options}
    throw = settings.pop("throw", False)
    check_flag("throw", throw)
    has_defaults = not psd and step_size is None and isinstance(x0, str) and isinstance(stop, str)
    may_repeat = method == "projection" and has_defaults

    def solve(op: Operator) -> Recovered:
        """Run the method. A projection that overshoots is repeated with shorter steps, as long as that helps."""
        result = recover(op, y, structure, x0=start, solver=solver, **settings)
        if method == "gradient":  # Its solver is Optax's, and knows no paper.
            return name_algorithm(result, "factored-gradient")
        if not may_repeat:
            return result
        for shorter in _FALLBACK_STEP_SIZES:
            if not _may_overshoot(result, noise):
                break
            retry = recover(op, y, structure, x0=start, solver=singular_value_projection(shorter), **settings)
            if not retry.misfit < result.misfit and result.status.ending is not Ending.DIVERGED:
                break
            result = retry
        return result

    with suppress_divergence_warnings():
        result = mark_if_stopped(solve_with_equilibrated_sides(op, solve) if has_defaults else solve(op))
    if throw:
        result.raise_for_status()
    warn_if_diverged(result.status)
    return result


def _may_overshoot(result: Recovered, noise: float) -> bool:
    """Return whether a run has diverged, or is still far from the data at its step limit."""
    if is_traced(result.status) or np.ndim(result.status.code):
        return False
    ending = result.status.ending
    return ending is Ending.DIVERGED or (ending is Ending.STEP_LIMIT and result.misfit > noise)


def warn_of_few_measurements(op: Operator, rank: int, psd: bool) -> None:
    """Warn if the operator has too few measurements for the degrees of freedom of a matrix of this rank."""
    count = math.prod(op.out_shape)
    freedom, unknowns = degrees_of_freedom(op.shape, rank, psd)
    if count < min(_MIN_OVERSAMPLING * freedom, unknowns):
        warn_user(
            f"y: {count} measurements are {count / freedom:.2g} times the {freedom} degrees of freedom; "
            f"recovery needs at least {_MIN_OVERSAMPLING:g} times (in theory m of order n r, with unknown constants)"
        )


def small_random(problem: Recovery, key: Array) -> PyTree:
    """Draw small normal factors. For a square matrix of spectral norm σ₁ their standard deviation is 0.01 √σ₁."""
    return random(_SMALL_START_DEVIATION * math.sqrt(max(problem.op.shape)))(problem, key)
