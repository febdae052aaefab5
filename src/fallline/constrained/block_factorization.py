"""A matrix as a product of two factors, with a model that is exact in one of them.

    f(L, R) = ½ ‖A − LR‖²,   around (L₀, R₀)   m(L, R) = ½ ‖A − L R₀‖² + ⟨∇_R f(L₀, R₀), R − R₀⟩

or with L and R in each other's place. R goes towards a corner of its set; L is found by accelerated projected gradient
steps, up to a tenth of what it can still gain.

Source: P. Ochs and Y. Malitsky, *Model Function Based Conditional Gradient Method with Armijo-like Line Search*, ICML
2019 (arXiv 1901.08087), matrix factorization; A. Beck and M. Teboulle, *A Fast Iterative Shrinkage-Thresholding
Algorithm for Linear Inverse Problems*, SIAM J. Imaging Sciences 2 (2009), for the steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree, Scalar
from numpy.typing import ArrayLike

from ..core.errors import check_choice
from ..core.objectives.problem import Problem
from .models import Factorization, Found, ModelFunction
from .sets import ConvexSet, Within

__all__ = ["BlockFactorization"]

_MAX_RELATIVE_GAP = 0.1  # the exact factor is solved until it can gain no more than this fraction of its decrease
_MAX_STEPS = 1000


class BlockFactorization(ModelFunction):
    """½ ‖A − LR‖² over two sets, of the points `{"left": L, "right": R}`, with a model that is exact in one factor.

    `Factorization` is mostly the better choice: on 500 handwritten digits at rank 8 both came within 0.1% of the least
    value in 21 to 26 steps where the sets were tight balls. In balls three times as wide this one was still 6% above it
    after 200 steps, the other had it after 126.

    **Arguments:** `matrix`, `within` — as for `Factorization`; `exact` — `"left"` or `"right"`, the factor in which the
    model is exact.
    """

    factorization: Factorization
    exact: str = eqx.field(static=True)

    def __init__(self, matrix: ArrayLike, within: PyTree, exact: str = "left"):
        check_choice("exact", exact, ("left", "right"))
        self.factorization = Factorization(matrix, within)
        self.exact = exact

    @property
    def within(self) -> Within:  # type: ignore[override]
        return self.factorization.within

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return eqx.tree_at(lambda problem: problem.factorization, self, self.factorization.of_arrays(x, rebuild))

    def value(self, x: Mapping[str, Array]) -> Float[Array, ""]:
        return self.factorization.value(x)

    def model(self, x: Mapping[str, Array], memory: PyTree = None) -> Found:
        """Minimize the model of ½ ‖A − LR‖² that is exact (quadratic) in one factor and linear in the other.

        `x` maps "left" and "right" to the factors. `self.exact` is the name of the factor in which the model is exact.
        The model is a sum of one term for each factor, so each factor is minimized over its own set.

        Return the objective at `x`, the minimizer (`target`), the model's `decrease` from `x` to there, and an upper
        bound on the largest possible decrease (`gap`).
        """
        exact = self.exact
        linearized = "right" if exact == "left" else "left"
        sets = self.within.sets  # the feasible set of each factor, by name
        value, gradient = self.factorization.value_and_gradient(x)

        # The Hessian in one factor is the Gram matrix of the other.
        other_factor = x[linearized]
        gram = other_factor @ other_factor.T if exact == "left" else other_factor.T @ other_factor

        def hessian_product(change: Array) -> Array:
            return change @ gram if exact == "left" else gram @ change

        # `minimum.remaining` bounds the decrease that is left.
        negligible_decrease = 4 * jnp.finfo(value.dtype).eps * jnp.abs(value)
        quadratic = _Quadratic(x[exact], gradient[exact], hessian_product, jnp.linalg.eigvalsh(gram))
        minimum = _minimize_quadratic(quadratic, sets[exact], negligible_decrease)

        # The set's linear minimization oracle minimizes the linear part exactly.
        vertex = sets[linearized].lmo(gradient[linearized]).astype(other_factor.dtype)
        decrease = minimum.decrease + jnp.vdot(gradient[linearized], other_factor - vertex)
        return Found(
            value=value,
            target={exact: minimum.point, linearized: vertex},
            decrease=decrease,
            gap=decrease + minimum.remaining,
        )


class _Quadratic(NamedTuple):
    """A convex quadratic, by its gradient at `center`, its Hessian's product, and that Hessian's sorted eigenvalues."""

    center: Array
    gradient: Array
    hessian_product: Callable[[Array], Array]
    eigenvalues: Array


class _Candidate(NamedTuple):
    """A point, the quadratic's decrease from its center to that point, and a bound on the decrease that remains."""

    point: Array
    decrease: Scalar
    remaining: Scalar


def _evaluate(quadratic: _Quadratic, within: ConvexSet, y: Array) -> _Candidate:
    """Compute how far a quadratic has fallen at the point y, and bound how much further it can fall in the set."""
    change = y - quadratic.center
    gradient = quadratic.gradient + quadratic.hessian_product(change)
    decrease = -jnp.vdot(quadratic.gradient + gradient, change) / 2

    # One bound is the Frank–Wolfe gap. The other is ‖gradient‖² / 2μ, if the smallest eigenvalue μ is clearly positive.
    frank_wolfe_gap = jnp.vdot(gradient, y - within.lmo(gradient))
    eigenvalues = quadratic.eigenvalues
    mu = eigenvalues[0]
    rounding_error = eigenvalues.size * jnp.finfo(quadratic.gradient.dtype).eps * eigenvalues[-1]
    is_definite = mu > rounding_error
    denominator = jnp.where(is_definite, 2 * mu, 1)
    curvature_gap = jnp.where(is_definite, jnp.sum(gradient**2) / denominator, jnp.inf)
    return _Candidate(y, decrease, jnp.fmin(frank_wolfe_gap, curvature_gap))


def _minimize_quadratic(quadratic: _Quadratic, within: ConvexSet, rounding: Scalar) -> _Candidate:
    """Minimize a convex quadratic over the set `within` by accelerated projected gradient steps (FISTA).

    Start at the quadratic's center, and stop when the bound on the `remaining` decrease is a small fraction of the
    `decrease` so far, or below `rounding`. Return the best point with these two numbers.
    """
    start = quadratic.center
    largest_eigenvalue = quadratic.eigenvalues[-1]

    def should_continue(carry: PyTree) -> Array:
        best, _, _, _, count = carry
        return (best.remaining > _MAX_RELATIVE_GAP * best.decrease + rounding) & (count < _MAX_STEPS)

    def step(carry: PyTree) -> PyTree:
        """Take one step of FISTA: a projected gradient step from the extrapolated point."""
        best, previous, extrapolated, momentum, count = carry
        gradient = quadratic.gradient + quadratic.hessian_product(extrapolated - start)
        lipschitz = jnp.where(largest_eigenvalue > 0, largest_eigenvalue, 1)
        y = within.project(extrapolated - gradient / lipschitz).astype(start.dtype)
        next_momentum = (1 + jnp.sqrt(1 + 4 * momentum**2)) / 2
        extrapolated = y + (momentum - 1) / next_momentum * (y - previous)

        # FISTA is not monotone, so the best point is tracked apart.
        candidate = _evaluate(quadratic, within, y)
        is_better = candidate.decrease > best.decrease
        best = jax.tree.map(lambda new, old: jnp.where(is_better, new, old), candidate, best)
        return best, y, extrapolated, next_momentum, count + 1

    # The carry is (best candidate, last point, extrapolated point, momentum, number of steps).
    initial_carry = (_evaluate(quadratic, within, start), start, start, jnp.ones_like(largest_eigenvalue), jnp.int32(0))
    best, *_ = jax.lax.while_loop(should_continue, step, initial_carry)
    return best
