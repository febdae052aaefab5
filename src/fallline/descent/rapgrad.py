"""RaGrad: the inner loop of RapGrad, which computes the gradient of one component in each step.

Minimizes the proximal model of a finite sum f = (1/m) Σ f_i around a center x̄,

    min_{x ∈ X} (1/m) Σ ψ_i(x) + φ(x),   ψ_i(x) = f_i(x) + μ‖x − x̄‖²,   φ(x) = (μ/2) ‖x − x̄‖²,

whose components are μ-strongly convex and (L + 2μ)-smooth where f_i is L-smooth and μ-weakly convex. From
x⁰ = x⁻¹ = x̄, x_i = x̄, y_i = ∇ψ_i(x̄) and S = (1/m) Σ y_i, for t = 1 … s with i uniform in 1 … m:

    x̃ = x^{t−1} + α (x^{t−1} − x^{t−2})
    x_i ← (τ x_i + x̃) / (1 + τ),   Δ = ∇ψ_i(x_i) − y_i
    x^t = argmin_{x ∈ X} φ(x) + ⟨S + Δ, x⟩ + (η/2) ‖x − x^{t−1}‖²
    S ← S + Δ / m,   y_i ← y_i + Δ

    c = 2 + L/μ,   1 − α = 2 / (m (√(1 + 16c/m) + 1)),   τ = 1/(m (1 − α)) − 1,   η = α μ / (1 − α)

| paper       | here                                  |
|-------------|---------------------------------------|
| μ, L        | `mu`, `smoothness`                    |
| s           | `inner_steps`                         |
| x̄           | `center`                              |
| x_i, y_i    | rows of `points` and `gradients`      |
| S           | `mean_gradient`                       |
| S + Δ       | `estimate`: mean of the ỹ_i, of which one is y_i + mΔ and the rest are y |
| argmin over X | `prox`                              |

Source: G. Lan and Y. Yang, *Accelerated Stochastic Algorithms for Nonconvex Finite-sum and Multi-block
Optimization*, SIAM Journal on Optimization 2019 (arXiv 1805.05411), RaGrad. The numbers were written from memory
and verified by the convergence that they give. `rapgrad_rapdual` has the outer loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import trees
from ..core.arrays.trees import promote_to_float32
from ..core.errors import InputError, check_count, check_positive, is_traced, warn_user
from ..core.objectives.problem import EmpiricalRisk
from ..core.results.calls import Calls
from ..parts._number_types import Count, Scalar
from ..parts._power_iteration import power_iteration
from ..parts.prox import Prox

__all__ = ["Center", "Moduli", "RaGrad", "theory_inner_steps"]

_INDICES_PER_DRAW = 128  # drawing one random index in each inner step would take longer than a small gradient
_COMPONENTS_AT_ONCE = 128  # limits the memory while curvatures are measured
POWER_ITERATIONS = 5  # Hessian–vector products for each end of the spectrum
_CURVATURE_MARGIN = 2  # a safety factor, since curvature may be larger elsewhere than at the start

_MAX_CONDITION_PER_COMPONENT = 16  # limits L/μ to 16 m for m components, and so an outer step to about 20 passes


class Center(NamedTuple):
    """Value and gradient norm at a center (None if not computed), and the data from which the inner loop starts."""

    value: Float[Array, ""] | None
    gradient_norm: Float[Array, ""] | None
    inner_start: PyTree


class Moduli(NamedTuple):
    """The weak convexity μ and the smoothness L of the parts of an objective."""

    mu: Float[Array, ""]
    smoothness: Float[Array, ""]


class Coefficients(NamedTuple):
    """The parameters of an inner loop: 1 − α for the extrapolation, and the proximal weights τ and η."""

    one_minus_alpha: Scalar
    tau: Scalar
    eta: Scalar


def compute_coefficients(m: int, mu: Scalar, smoothness: Scalar) -> Coefficients:
    """Compute the paper's parameters for m components. 1 − α is computed directly, since α is close to 1."""
    root = (1 + 16 * (2 + smoothness / mu) / m) ** 0.5
    one_minus_alpha = 2 / (m * (root + 1))
    return Coefficients(one_minus_alpha, (root - 1) / 2, mu * (1 - one_minus_alpha) / one_minus_alpha)


def default_inner_steps(m: int, mu: Scalar, smoothness: Scalar) -> Count:
    """Return s = 4 ⌈m + √(m (2 + L/μ))⌉. This is our choice; `rapgrad_rapdual` has the measurements behind it."""
    ceil = jnp.ceil if is_traced((mu, smoothness)) else math.ceil
    return 4 * ceil(m + (m * (2 + smoothness / mu)) ** 0.5)


def theory_inner_steps(m: int, mu: float, smoothness: float) -> int:
    """The number of inner steps in the paper's guarantee: ⌈log M / log(1/α)⌉, M = 6 (5 + 2L/μ) max(6/5, L²/μ²).

    In practice 4 ⌈m + √(m (2 + L/μ))⌉, a tenth or less of it, is enough.

    **Raises:** `InputError` for values out of range.
    """
    check_count("m", m, 1)
    check_positive("mu", mu)
    check_positive("smoothness", smoothness)
    check_moduli(mu, smoothness)
    ratio = smoothness / mu
    reduction = 6 * (5 + 2 * ratio) * max(6 / 5, ratio**2)  # M, by which the inner loop must reduce its error
    log_alpha = math.log1p(-compute_coefficients(m, mu, smoothness).one_minus_alpha)
    return math.ceil(math.log(reduction) / -log_alpha)


def check_moduli(mu: Scalar | None, smoothness: Scalar | None) -> None:
    """Reject μ ≤ 0, and L < μ, since an L-smooth function is L-weakly convex. None means that it will be measured."""
    for name, number in (("mu", mu), ("smoothness", smoothness)):
        if number is not None:
            check_positive(name, number)
    if mu is not None and smoothness is not None and not is_traced((mu, smoothness)) and smoothness < mu:
        raise InputError("smoothness", got=smoothness, expected=f"at least mu = {float(mu):g}")


def estimate_extreme_curvatures(product: Callable[[PyTree], PyTree], start: PyTree) -> tuple[Array, Array]:
    """Estimate the largest |λ| and the smallest λ of a symmetric linear map, by power iterations from `start`.

    The second iteration subtracts the first result from the map. Then the smallest eigenvalue is largest in size.
    """

    def iterate_shifted(shift: Array, _: None) -> tuple[Array, Array]:
        _vector, magnitude = power_iteration(product, start, POWER_ITERATIONS, shift=-shift)
        return magnitude, magnitude

    # The two runs form a loop, so that `product` is compiled once.
    no_shift = jnp.zeros((), trees.real_dtype(start))
    _, (largest, spread) = jax.lax.scan(iterate_shifted, no_shift, length=2)
    return largest, largest - spread


def estimate_moduli(
    largest: Array, smallest: Array, num_components: int, mu: Scalar | None, smoothness: Scalar | None
) -> Moduli:
    """Estimate the weak convexity μ and the smoothness L of a finite sum, unless they are given.

    **Arguments:**
    - `largest`: the largest absolute curvature of any component.
    - `smallest`: the smallest signed curvature of any component.
    - `mu`, `smoothness`: the user's μ and L, or None.
    """
    if smoothness is None:
        estimated_smoothness = _CURVATURE_MARGIN * largest
        # Linear components have no curvature. Any positive L is a valid bound for them, so take 1.
        smoothness_bound = jnp.where(estimated_smoothness > 0, estimated_smoothness, 1)
    else:
        smoothness_bound = jnp.asarray(smoothness, largest.dtype)
    L = smoothness_bound

    if mu is not None:
        return Moduli(jnp.asarray(mu, L.dtype), jnp.maximum(L, mu))

    # The number of inner steps grows with the condition number L/μ, so μ must not be too small.
    estimated_mu = -_CURVATURE_MARGIN * smallest
    max_condition_number = _MAX_CONDITION_PER_COMPONENT * num_components
    min_mu = L / max_condition_number
    return Moduli(jnp.clip(estimated_mu, min_mu, L), L)


def require_moduli(mu: Scalar | None, smoothness: Scalar | None) -> tuple[Scalar, Scalar]:
    """Return μ and L of an inner loop that is running. The outer loop has measured those that were not given."""
    assert mu is not None and smoothness is not None
    return mu, smoothness


class _Component(NamedTuple):
    """The index i of a component, with the point x_i where its gradient y_i was last computed."""

    i: Int[Array, ""]
    point: PyTree
    gradient: PyTree


class _InnerState(NamedTuple):
    """The state of RaGrad after t steps. `points` and `gradients` are tables with a row for each component."""

    t: Int[Array, ""]
    indices: Int[Array, " drawn"]  # random components for this step and the following ones
    component: _Component  # that of the next step
    x: PyTree
    previous_x: PyTree
    points: PyTree
    gradients: PyTree
    mean_gradient: PyTree


class _Subproblem(NamedTuple):
    """The proximal model of `problem` around `center`. Its points are stored as offsets from `origin`."""

    problem: EmpiricalRisk
    center: PyTree
    origin: PyTree
    center_offset: PyTree

    def to_point(self, offset: PyTree) -> PyTree:
        """Convert an offset to a point, in the dtypes of the user's parameters."""
        return trees.cast_like(jax.tree.map(jnp.add, self.origin, offset), self.center)


class RaGrad(eqx.Module):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"per_example"})
    name: ClassVar[str] = "RapGrad"

    mu: Scalar | None
    smoothness: Scalar | None
    inner_steps: Count | None
    prox: Prox | None
    warm_start: bool = eqx.field(static=True)

    def check(self, problem: EmpiricalRisk, x: PyTree) -> None:
        """Refuse fewer inner steps than there are components, and an initial point outside the set of `prox`.

        Warn if the inner steps are at most half of the default, which is known only if μ and L were given.
        """
        component_count = problem.size
        steps = self.inner_steps
        if steps is not None and steps < component_count:
            expected = f"at least the {component_count} components: with fewer the outer loop diverges"
            raise InputError("inner_steps", got=int(steps), expected=expected)

        if steps is not None and self.mu is not None and self.smoothness is not None:
            default_steps = default_inner_steps(component_count, float(self.mu), float(self.smoothness))
            if steps <= default_steps // 2:
                warn_user(
                    f"inner_steps: {int(steps)} may be slow or diverge; take 4 ⌈m + √(m (2 + L/μ))⌉ = {default_steps}"
                )

        if self.prox is not None and not np.isfinite(float(self.prox.value(x))):
            raise InputError("x0", got="a point outside of the set of `prox`", expected="a point of the set")

    def count_inner_steps(self, problem: EmpiricalRisk) -> Count:
        """Return the number s of inner steps for this problem."""
        if self.inner_steps is not None:
            return self.inner_steps
        return default_inner_steps(problem.size, *require_moduli(self.mu, self.smoothness))

    def estimate_curvature_moduli(self, problem: EmpiricalRisk, x: PyTree, key: Array) -> tuple[Moduli, int]:
        """Estimate the weak convexity μ and the smoothness L from the Hessians of the examples' losses at x.

        Values that the user has given, `self.mu` and `self.smoothness`, are kept. Return the moduli, and the number of
        Hessian–vector products for each example.
        """

        def measure_component(row: PyTree) -> tuple[Array, Array]:
            """Estimate the largest absolute eigenvalue and the smallest eigenvalue of one example's Hessian."""

            def gradient(x: PyTree) -> PyTree:
                batch_of_one = jax.tree.map(lambda leaf: leaf[None], row)
                return jax.tree.map(lambda leaf: leaf[0], problem.per_example_gradients(x, batch_of_one))

            def hessian_product(v: PyTree) -> PyTree:
                return jax.jvp(gradient, (x,), (v,))[1]

            return estimate_extreme_curvatures(hessian_product, trees.normal_like(key, x))

        largest, smallest = jax.lax.map(measure_component, problem.data, batch_size=_COMPONENTS_AT_ONCE)
        moduli = estimate_moduli(jnp.max(largest), jnp.min(smallest), problem.size, self.mu, self.smoothness)

        # `estimate_extreme_curvatures` runs one power iteration for each of the two eigenvalues.
        return moduli, 2 * POWER_ITERATIONS

    def evaluate_first_center(self, problem: EmpiricalRisk, x: PyTree) -> tuple[Center, Calls]:
        """Compute the gradients of all components at the first center, and count the calls for them."""
        center = self.evaluate(problem, x)
        if self.warm_start:
            points = _repeat_rows(problem.size, promote_to_float32(x))
            center = Center(value=None, gradient_norm=None, inner_start=(points, center.inner_start))
        return center, Calls(component=problem.size)

    def evaluate(self, problem: EmpiricalRisk, x: PyTree) -> Center:
        """Compute the gradient of every component at a center x, and the value and gradient norm of the objective.

        With a `prox` the gradient norm is that of the gradient mapping, L ‖x − prox(x − ∇f(x)/L)‖.
        """
        gradients = promote_to_float32(problem.per_example_gradients(x, problem.data))
        value = problem.value(x).astype(trees.real_dtype(x))
        mean_gradient = _average_rows(gradients)
        if self.prox is None:
            return Center(value, trees.norm(mean_gradient), inner_start=gradients)

        _, L = require_moduli(self.mu, self.smoothness)
        gradient_step = jax.tree.map(lambda leaf, g: leaf - g / L, promote_to_float32(x), mean_gradient)
        displacement = jax.tree.map(jnp.subtract, promote_to_float32(x), self.prox(gradient_step, 1 / L))
        return Center(value + self.prox.value(x), L * trees.norm(displacement), inner_start=gradients)

    def solve(
        self, problem: EmpiricalRisk, center: PyTree, memory: PyTree, *, key: Array
    ) -> tuple[PyTree, Center, Calls]:
        """Minimize the proximal model around `center`, and return the minimizer as the next center.

        The model adds a proximal term to each component f_i of the finite sum:

            ψ_i(x) = f_i(x) + μ ‖x − center‖²

        `memory` initializes the inner loop's table of the gradients ∇ψ_i:
        - Without a warm start, it holds the gradients at `center`.
        - With a warm start, it is the pair of tables (points, gradients) that the previous inner loop left.

        Return the minimizer, a `Center`, and the count of oracle calls. The `Center` is not a point: it holds what is
        known at the minimizer, including the `memory` for the next call.
        """
        mu, smoothness = require_moduli(self.mu, self.smoothness)
        steps = self.count_inner_steps(problem)
        coefficients = compute_coefficients(problem.size, mu, smoothness)
        subproblem = self._make_subproblem(problem, center)

        def inner_step(state: _InnerState) -> _InnerState:
            return self._inner_step(subproblem, coefficients, state, key)

        start = self._start_inner_loop(subproblem, memory, key)
        final_state = jax.lax.while_loop(lambda state: state.t < steps, inner_step, start)
        minimizer = subproblem.to_point(final_state.x)
        if not self.warm_start:
            return minimizer, self.evaluate(problem, minimizer), Calls(component=steps + problem.size)

        # With a warm start, correct the stored gradients instead of evaluating them again. Moving the center adds 2μ
        # (old center − new center) to each ∇ψ_i, that is, to each row of the table.
        def recenter(gradients: Array, old: Array, new: Array) -> Array:
            return gradients + 2 * mu * (old - new.astype(old.dtype))

        gradients = jax.tree.map(recenter, final_state.gradients, promote_to_float32(center), minimizer)

        # The inner loop has stored its points as offsets from `subproblem.origin`. Convert them back.
        points = jax.tree.map(jnp.add, final_state.points, subproblem.origin)
        return (
            minimizer,
            Center(value=None, gradient_norm=None, inner_start=(points, gradients)),
            Calls(component=steps),
        )

    def _make_subproblem(self, problem: EmpiricalRisk, center: PyTree) -> _Subproblem:
        """Describe the proximal model around `center`, and choose the origin from which its points are measured.

        Points are stored as offsets from the center, since adding a short step to x would round the step away.
        With a prox they are offsets from zero, since the result of a prox must stay exactly in its set.
        """
        promoted_center = promote_to_float32(center)
        origin = promoted_center if self.prox is None else jax.tree.map(jnp.zeros_like, promoted_center)
        center_offset = jax.tree.map(jnp.subtract, promoted_center, origin)
        return _Subproblem(problem, center, origin, center_offset=center_offset)

    def _start_inner_loop(self, subproblem: _Subproblem, memory: PyTree, key: Array) -> _InnerState:
        """Build the first state of the inner loop, which starts at the center of the proximal model.

        The state has two tables with a row for each component f_i: the point of its last evaluation, and its gradient
        there. With a warm start, `memory` is this pair of tables. Otherwise it is only the gradients at the center.

        The state stores each point as an offset from `subproblem.origin`. The center's offset is `center_offset`.
        """
        component_count = subproblem.problem.size
        if self.warm_start:
            last_points, gradients = memory
            points = jax.tree.map(jnp.subtract, last_points, subproblem.origin)
        else:
            points = _repeat_rows(component_count, subproblem.center_offset)
            gradients = memory

        # Draw the random components for many steps at once. The field `component` holds the table rows for the first
        # step.
        indices = _draw_indices(key, jnp.int32(0), component_count)
        return _InnerState(
            t=jnp.int32(0),
            indices=indices,
            component=_read_component(indices[0], points, gradients),
            x=subproblem.center_offset,
            previous_x=subproblem.center_offset,
            points=points,
            gradients=gradients,
            mean_gradient=_average_rows(gradients),
        )

    def _inner_step(
        self, subproblem: _Subproblem, coefficients: Coefficients, state: _InnerState, key: Array
    ) -> _InnerState:
        """Update the point and the gradient of one random component i, and then take a proximal gradient step in x.

        The state keeps tables of each of the m components' last point and gradient, and the mean of these gradients. α
        extrapolates x, and τ and η are the proximal weights of the component's point and of x.
        """
        m = subproblem.problem.size
        alpha_complement, tau, eta = coefficients  # α is near 1, so it is stored as 1 − α.
        alpha = 1 - alpha_complement

        # The previous step has already drawn the index i, and read its rows of the two tables.
        i, old_point, old_gradient = state.component

        extrapolated = jax.tree.map(lambda x, previous: x + alpha * (x - previous), state.x, state.previous_x)
        point = jax.tree.map(lambda old, target: (tau * old + target) / (1 + tau), old_point, extrapolated)
        gradient = self._component_gradient(subproblem, i, point)
        gradient_change = jax.tree.map(jnp.subtract, gradient, old_gradient)

        # Step along the SAGA-like estimate of the gradient: the table's mean plus the change of component i.
        gradient_estimate = jax.tree.map(jnp.add, state.mean_gradient, gradient_change)
        x = self._proximal_step(gradient_estimate, state.x, subproblem.center_offset, eta)
        mean_gradient = jax.tree.map(lambda mean, delta: mean + delta / m, state.mean_gradient, gradient_change)

        points = _write_row(state.points, i, point)
        gradients = _write_row(state.gradients, i, gradient)

        # Random indices are drawn in batches, and a new batch when the last is used up.
        t = state.t + 1
        position = t % _INDICES_PER_DRAW
        indices = jax.lax.cond(position == 0, lambda: _draw_indices(key, t, m), lambda: state.indices)

        # Read the next component only now that the tables are written. In the other order the compiler copies them.
        next_component = _read_component(indices[position], points, gradients)
        new_state = _InnerState(
            t=t,
            indices=indices,
            component=next_component,
            x=x,
            previous_x=state.x,
            points=points,
            gradients=gradients,
            mean_gradient=mean_gradient,
        )
        return trees.cast_like(new_state, state)

    def _component_gradient(self, subproblem: _Subproblem, i: Int[Array, ""], offset: PyTree) -> PyTree:
        """Compute ∇ψ_i(x) = ∇f_i(x) + 2μ (x − x̄) for component i of the proximal model, at the x with this offset."""
        mu, _ = require_moduli(self.mu, self.smoothness)
        problem = subproblem.problem
        batch_of_one = jax.tree.map(lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, i, 1), problem.data)
        gradients = problem.per_example_gradients(subproblem.to_point(offset), batch_of_one)

        def add_proximal_term(g: Array, x: Array, center: Array) -> Array:
            return g[0].astype(x.dtype) + 2 * mu * (x - center)

        return jax.tree.map(add_proximal_term, gradients, offset, subproblem.center_offset)

    def _proximal_step(self, gradient: PyTree, x: PyTree, center: PyTree, eta: Scalar) -> PyTree:
        """Minimize (μ/2) ‖u − center‖² + ⟨gradient, u⟩ + (η/2) ‖u − x‖² over the feasible points u."""
        mu, _ = require_moduli(self.mu, self.smoothness)
        curvature = mu + eta
        minimizer = jax.tree.map(lambda g, x, center: (mu * center + eta * x - g) / curvature, gradient, x, center)
        return minimizer if self.prox is None else self.prox(minimizer, 1 / curvature)


def _draw_indices(key: Array, t: Int[Array, ""], m: int) -> Int[Array, " drawn"]:
    """Draw one of m components for the inner step t, and for each of the following ones."""
    return jax.random.randint(jax.random.fold_in(key, t), (_INDICES_PER_DRAW,), 0, m, jnp.int32)


def _repeat_rows(m: int, x: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (m, *leaf.shape)), x)


def _average_rows(table: PyTree) -> PyTree:
    return jax.tree.map(lambda rows: jnp.mean(rows, axis=0), table)


def _write_row(table: PyTree, i: Int[Array, ""], row: PyTree) -> PyTree:
    def write_leaf(rows: Array, leaf: Array) -> Array:
        return jax.lax.dynamic_update_index_in_dim(rows, leaf.astype(rows.dtype), i, 0)

    return jax.tree.map(write_leaf, table, row)


def _read_component(i: Int[Array, ""], points: PyTree, gradients: PyTree) -> _Component:
    """Look up the point and the gradient of component i in their tables."""

    def read_row(table: PyTree) -> PyTree:
        return jax.tree.map(lambda rows: jax.lax.dynamic_index_in_dim(rows, i, 0, keepdims=False), table)

    return _Component(i, read_row(points), read_row(gradients))
