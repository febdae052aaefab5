"""Implicit bias: which of all solutions training ends at, where the data allow more than one.

A linear model with more coefficients than examples fits them in infinitely many ways. The algorithm chooses:

    regression       mirror descent, ∇ψ(w⁺) = ∇ψ(w) − η ∇L(w), ends at  argmin D_ψ(w, w₀)  of all w with Xw = y
    classification   steepest descent, w⁺ = w + η argmin_v ⟨∇L(w), v⟩ + ½ ‖v‖², ends in the direction of the largest
                     margin min_i y_i ⟨x_i, w⟩ / ‖w‖, in that same norm

| paper       | here                                                                              |
|-------------|-----------------------------------------------------------------------------------|
| ψ, w₀       | `mirror`, from `fallline.parts.mirror`, and `x0`                               |
| ‖·‖         | `norm`: "l2" is gradient descent, "l1" greedy coordinates, "linf" signs           |
| mirror descent | `fallline.descent.prox_mirror(learning_rate, mirror)`                          |

The first limit is found without any training. It has ∇ψ(w) = ∇ψ(w₀) + Xᵀν, and Newton's method solves Xw(ν) = y for ν.
That one rule covers gradient descent on factors too: from U = αI, and with measurement matrices that commute,
the eigenvalues x of UUᵀ end at the limit of `PositiveEntropy()` from x₀ = α², which tends to the least Σ x as α → 0.

Source: S. Gunasekar, J. Lee, D. Soudry and N. Srebro, *Characterizing Implicit Bias in Terms of Optimization Geometry*,
ICML 2018 (arXiv 1802.08246); S. Gunasekar, B. Woodworth, S. Bhojanapalli, B. Neyshabur and N. Srebro, *Implicit
Regularization in Matrix Factorization*, NeurIPS 2017 (arXiv 1705.09280); the talk of J. D. Lee, *Towards Theoretical
Understanding of Overparametrization in Deep Learning*, joins them with the quadratic networks of `quadratic_network`.

Guarantee: for regression the limit does not depend on step sizes, minibatches, or momentum added to ∇ψ(w); momentum
added to w itself breaks it. For separable classes and the exponential or logistic loss the margin tends to the largest
one, like 1/log t with constant steps and about 1/√t with steps of length c/√t. That small initializations of any
factorization find the least nuclear norm was only a conjecture, and has counterexamples.

Departures: the paper proves the limits and gives no method to compute them; Newton's method and the linear programs are
ours.
"""

from __future__ import annotations

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike
from scipy.optimize import linprog, nnls

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, as_floats, detached
from ..core.errors import InputError, check_choice, check_flag, check_rate_or_schedule, is_traced
from ..core.results._outcome import Outcome
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..parts.endings import ended
from ..parts.line_search import armijo
from ..parts.mirror import Euclidean, Mirror
from .separation import find_feasible_point, find_min_norm_point, make_bad_scaling_error

__all__ = ["Interpolation", "Margin", "implicit_bias", "largest_margin", "steepest_descent"]

_MAX_NEWTON_STEPS = 500  # an entropy with a tiny initial point needs many damped steps
_ARMIJO_FRACTION = 1e-4  # the customary value
_MAX_RELATIVE_RESIDUAL = 1e-4  # of the norm of y; a system with a larger least-squares residual has no solution
_MAX_RESIDUAL_WITHOUT_WARNING = 0.01  # of the variation of y; where rounding alone leaves more, there is a warning

_NNLS_TOLERANCE = 1e-7  # the fast method for the largest margin is trusted to about half the digits of float64
_LP_TOLERANCE = 1e-4  # by which the solution of a linear program may miss a margin of 1

_NORM_ORDERS = {"l1": 1, "l2": 2, "linf": np.inf}

# A residual counts as rounding error up to so many machine epsilons, relative to the norm of the targets or to the norm
# of the products that the predictions add up.
_TARGET_ERROR_IN_EPS = 1e3
_PRODUCT_ERROR_IN_EPS = 16

_matmul = functools.partial(jnp.matmul, precision="highest")


@dataclasses.dataclass(frozen=True)
class Interpolation(Result):
    """The solution `x` of Xw = y at which mirror descent ends, a `Result`.

    `success` means that `x` solves these equations. It does not say how well `x` predicts new rows.

    **Fields:**
    - `divergence`: the Bregman divergence D_ψ(x, w₀) from the initial point, which is the least of all solutions.
    - `misfit`: ‖Xx − y‖ / ‖y‖; `exact`: whether that is only rounding error.
    - `steps`: the number of steps of Newton's method.
    """

    x: Float[np.ndarray, " d"]
    divergence: float
    misfit: float
    exact: bool
    steps: int = 0
    warnings: tuple[str, ...] = ()

    @property
    def status(self) -> Status:
        return ended("implicit_bias", Ending.CONVERGED if self.exact else Ending.INFEASIBLE, self.steps)

    @property
    def quality(self) -> Quality:
        return Quality("relative misfit", self.misfit, 1.0, "weights of 0")

    def __str__(self) -> str:
        if not self.exact:
            missed = f"the nearest misses y by {self.misfit:.2g}"
            return self.summary(f"no solution in the domain of the mirror map was found: {missed}")
        return self.summary(f"the solution of least divergence from the start, {self.divergence:.6g}")


def implicit_bias(
    X: ArrayLike, y: ArrayLike, mirror: Mirror | None = None, x0: ArrayLike | None = None
) -> Interpolation:
    """Find the weights at which mirror descent on least squares would end, without running it.

    **Arguments:**
    - `X` of shape (n, d), `y` of shape (n,): one example in each row, with fewer independent rows than columns.
    - `mirror`: a mirror map ψ; the default is `Euclidean()`, which is gradient descent.
    - `x0`: the initial point, of shape (d,), or one number for all entries; by default the minimizer of ψ.

    **Returns:** an `Interpolation`, whose `x` are the weights.

    **Raises:** `InputError` for data that are no finite real arrays of these shapes, for a `y` that no linear model
    fits, and for an initial point outside the domain of ψ.

    **Example:** Of all solutions of w₀ + 2w₁ = 5, gradient descent finds the one of least norm, and exponentiated
    gradient descent from a small initial point a nearly sparse one.

    ```pycon
    >>> import fallline as fl
    >>> from fallline.parts.mirror import PositiveEntropy
    >>> X, y = [[1.0, 2.0]], [5.0]
    >>> print(fl.landscape.implicit_bias(X, y).x.round(2))
    [1. 2.]
    >>> print(fl.landscape.implicit_bias(X, y, PositiveEntropy(), x0=1e-6).x.round(2))
    [0.  2.5]
    ```
    """
    if mirror is None:
        mirror = Euclidean()
    if not isinstance(mirror, Mirror):
        expected = "a mirror map such as Euclidean(), from fallline.parts.mirror"
        raise InputError("mirror", got=type(mirror).__name__, expected=expected)
    features, targets = _read_examples(X, y)
    orthonormal_rows, right_side = _orthonormalize_system(features, targets)
    start = _read_initial_point(x0, mirror, features.shape[1])

    # Mirror descent ends at the Bregman projection of its initial point onto the solutions of Xw = y.
    dtype = jax.dtypes.canonicalize_dtype(float)
    with jax.enable_x64(True):  # small weights of large columns are lost in 32 bits
        solution, steps = _bregman_projection(mirror, np.asarray(start, float), orthonormal_rows, right_side)
    x = np.asarray(solution).astype(dtype)

    misfit, is_exact, warnings = _assess_interpolation(features, targets, x)
    divergence = float(mirror.divergence(x, start))
    return Interpolation(x=x, divergence=divergence, misfit=misfit, exact=is_exact, steps=int(steps), warnings=warnings)


def _assess_interpolation(
    features: np.ndarray, targets: np.ndarray, weights: np.ndarray
) -> tuple[float, bool, tuple[str, ...]]:
    """Measure how well the weights solve features @ weights = targets.

    Return the relative residual, whether the residual is only rounding error, and a tuple with any warning.
    """
    target_norm = float(np.linalg.norm(targets))
    residual_norm = float(np.linalg.norm(features @ weights - targets))
    misfit = residual_norm / (target_norm or 1)

    # A prediction is a sum of products feature · weight. Large products may cancel, but their rounding errors remain.
    product_norm = float(np.linalg.norm(np.abs(features) @ np.abs(weights)))
    eps = float(jnp.finfo(weights.dtype).eps)
    rounding_error = eps * max(_TARGET_ERROR_IN_EPS * target_norm, _PRODUCT_ERROR_IN_EPS * product_norm)
    is_exact = residual_norm <= rounding_error

    # Rounding alone can leave a residual that is large compared with the spread of the targets. The warning then names
    # the user's argument X, which holds the features.
    warnings = ()
    target_variation = float(np.linalg.norm(targets - targets.mean()) or target_norm)
    if is_exact and residual_norm > _MAX_RESIDUAL_WITHOUT_WARNING * target_variation:
        warnings = (f"X: in these units the precision of the weights leaves a misfit of {misfit:.2g}",)
    return misfit, is_exact, warnings


def _orthonormalize_system(X: np.ndarray, y: np.ndarray) -> tuple[Float[np.ndarray, "r d"], Float[np.ndarray, " r"]]:
    """Rewrite Xw = y as an equivalent system Qw = q with orthonormal rows. Raise `InputError` if it has no solution."""
    left, singular_values, right = np.linalg.svd(X, full_matrices=False)
    in_range = singular_values > max(X.shape) * np.finfo(X.dtype).eps * singular_values[0]
    projection = left[:, in_range].T @ y

    target_norm = float(np.linalg.norm(y))
    unexplained = np.linalg.norm(y - left[:, in_range] @ projection)
    if unexplained > _MAX_RELATIVE_RESIDUAL * target_norm:
        description = f"values that the best linear fit misses by {unexplained / target_norm:.2g} of their norm"
        raise InputError("y", got=description, expected="Xw for a w")
    return right[in_range], projection / singular_values[in_range]


def _read_initial_point(x0: ArrayLike | None, mirror: Mirror, size: int) -> Float[Array, " d"]:
    """Broadcast the user's initial point to a vector in the mirror map's domain. The default minimizes that map."""
    if x0 is None:
        x0 = mirror.inverse(np.zeros(size, jax.dtypes.canonicalize_dtype(float)))
    expected = f"a number or an array of shape ({size},)"
    start = as_floats("x0", x0, expected)
    if np.shape(start) not in ((), (size,)):
        raise InputError("x0", got=trees.describe_array(start), expected=expected)
    start = jnp.broadcast_to(start, (size,))
    mirror.check_start(start)
    return start


@jax.jit
def _bregman_projection(
    mirror: Mirror, start: Float[np.ndarray, " d"], Q: Float[np.ndarray, "r d"], q: Float[np.ndarray, " r"]
) -> tuple[Array, Array]:
    """Find the solution w of Qw = q that is nearest to `start` in the Bregman divergence of the mirror map ψ.

    It has the form ∇ψ(w) = ∇ψ(start) + Qᵀν. Newton's method with a line search solves Qw(ν) = q for the multipliers ν.
    Return w and the number of steps.
    """
    dual_start = mirror.gradient(start)

    def point(nu: Array) -> Array:
        """Compute w(ν) = (∇ψ)⁻¹(∇ψ(start) + Qᵀν)."""
        return mirror.inverse(dual_start + _matmul(Q.T, nu))

    def residual_at(nu: Array) -> Array:
        return _matmul(Q, point(nu)) - q

    def newton_step(state: tuple[Array, Array, Array, Array]) -> tuple[Array, Array, Array, Array]:
        """Take a Newton step on the multipliers ν, with a line search on the squared residual."""
        nu, residual, _, steps = state
        jacobian = jax.jacfwd(residual_at)(nu)

        # A ridge of the size of the rounding error keeps the system solvable.
        ridge = jnp.finfo(nu.dtype).eps * jnp.trace(jacobian) * jnp.eye(len(nu))
        direction = -jnp.linalg.solve(jacobian + ridge, residual)

        def merit_along(step_size: Array) -> Array:
            return jnp.sum(residual_at(nu + step_size * direction) ** 2) / 2

        # Armijo's backtracking takes the merit ½ ‖residual‖² along the direction, its value at 0, and its rate of
        # decrease there. For Newton's direction that rate is 2 · merit. A failed search returns the step 0.
        merit = jnp.sum(residual**2) / 2
        step_size = armijo(merit_along, merit, 2 * merit, share=_ARMIJO_FRACTION).step
        has_moved = step_size > 0
        nu = nu + step_size * jnp.where(has_moved, direction, 0)
        return nu, residual_at(nu), has_moved, steps + 1

    def should_continue(state: tuple[Array, Array, Array, Array]) -> Array:
        _, residual, has_moved, steps = state

        # A residual of a few (4) rounding errors of q counts as 0.
        rounding_error = 4 * jnp.finfo(residual.dtype).eps * jnp.linalg.norm(q)
        return has_moved & (jnp.linalg.norm(residual) > rounding_error) & (steps < _MAX_NEWTON_STEPS)

    # Start with ν along q, scaled so that the largest entry of Qᵀν is 0.1. At ν = 0 some mirror maps have no second
    # derivative, and at a large ν exponential maps overflow. The floor 1e-30 avoids dividing by 0.
    nu = jnp.asarray(0.1 * q / jnp.maximum(jnp.max(jnp.abs(_matmul(Q.T, q))), 1e-30))
    initial_state = (nu, residual_at(nu), jnp.bool_(True), jnp.int32(0))
    nu, _, _, steps = jax.lax.while_loop(should_continue, newton_step, initial_state)
    return point(nu), steps


# ---- classification ---------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Margin(Outcome):
    """The direction `x` of norm 1 with the largest `margin`, min_i y_i ⟨x_i, w⟩ / ‖w‖, in the norm `norm`.

    `signed` has the examples x_i times their labels y_i = ±1.
    """

    x: Float[np.ndarray, " d"]
    margin: float
    norm: str
    signed: Float[np.ndarray, "n d"] = dataclasses.field(repr=False)

    def share(self, w: ArrayLike) -> float:
        """Compute the margin of the weights `w` as a fraction of the largest. It is negative if an example is wrong."""
        weights = as_float64("w", w, f"an array of shape {self.x.shape}", ndim=1)
        if weights.shape != self.x.shape or not weights.any():
            raise InputError(
                "w", got=trees.describe_array(weights), expected=f"an array of shape {self.x.shape} that is not zero"
            )
        return float(np.min(self.signed @ weights) / np.linalg.norm(weights, _NORM_ORDERS[self.norm]) / self.margin)

    def __str__(self) -> str:
        return f"largest margin in the {self.norm} norm: {self.margin:.6g}"


def largest_margin(X: ArrayLike, labels: ArrayLike, norm: str = "l2") -> Margin:
    """Find the hyperplane through 0 that separates two classes with the largest margin in a given norm.

    Steepest descent on a logistic or exponential loss converges to the direction of this hyperplane's normal.
    `largest_margin(X, labels).share(w)` says how near trained weights `w` have come to that direction.

    **Arguments:**
    - `X`: of shape (n, d). Include a column of ones if the model has an intercept.
    - `labels`: of shape (n,), with two different values.
    - `norm`: "l2", "l1" or "linf".

    **Raises:** `InputError` for data of another kind, and for classes that no hyperplane through 0 separates. Also if
    the scales of the columns are too uneven to find the best hyperplane in float64.
    """
    check_choice("norm", norm, _NORM_ORDERS)
    features, signs = _read_examples(X, _labels_as_signs(labels), "labels")
    signed_features = signs[:, None] * features

    # The largest margin belongs to the shortest w with signed_features @ w ≥ 1. For the Euclidean norm, try
    # non-negative least squares first, which is fast but returns None for a very narrow margin.
    w = _minimize_l2_norm_by_nnls(signed_features) if norm == "l2" else None
    if w is None:
        w = _minimize_l2_norm_by_active_set(signed_features)

    # The other norms need a linear program, which is scaled by the Euclidean solution.
    if norm != "l2":
        w = _minimize_norm_by_lp(signed_features, norm, euclidean_solution=w)

    length = np.linalg.norm(w, _NORM_ORDERS[norm])
    return Margin(x=w / length, margin=float(np.min(signed_features @ w) / length), norm=norm, signed=signed_features)


def _minimize_l2_norm_by_active_set(signed_features: Float[np.ndarray, "n d"]) -> Float[np.ndarray, " d"]:
    """Find the shortest w with signed_features @ w ≥ 1. Raise an `InputError` if the classes are not separable."""
    bounds = np.ones(len(signed_features))
    is_equality = np.zeros(len(signed_features), bool)
    feasible_point = find_feasible_point(signed_features, bounds, is_equality)
    if feasible_point is None:
        expected = "classes on two sides of a hyperplane through 0"
        raise InputError("labels", got="classes that are not separable", expected=expected)
    return find_min_norm_point("X", signed_features, bounds, is_equality, feasible_point)


def _labels_as_signs(labels: ArrayLike) -> np.ndarray:
    """Convert labels with two different values to −1 for the smaller one and 1 for the larger."""
    try:
        classes, class_indices = np.unique(np.asarray(detached(labels)), return_inverse=True)
    except TypeError, ValueError:  # rows of different lengths, or objects without an order
        raise InputError(
            "labels", got=trees.describe_array(labels), expected="an array with two different values"
        ) from None

    has_nan = np.any(classes != classes)  # unlike `isnan`, this works for text too
    if has_nan:
        raise InputError("labels", got=f"{len(classes)} different values with NaN", expected="two: one for each class")
    if len(classes) != 2:
        raise InputError("labels", got=f"{len(classes)} different values", expected="two: one for each class")
    return 2.0 * class_indices - 1


def _minimize_l2_norm_by_nnls(Z: Float[np.ndarray, "n d"]) -> Float[np.ndarray, " d"] | None:
    """Minimize ‖w‖₂ subject to Zw ≥ 1 by non-negative least squares. Return None for too narrow a margin."""
    n, d = Z.shape
    scale = np.max(np.abs(Z)) or 1.0
    multipliers, _ = nnls(np.vstack([Z.T / scale, np.ones(n)]), np.append(np.zeros(d), 1.0))
    squared_residual = 1 - np.sum(multipliers)
    if not squared_residual > _NNLS_TOLERANCE:
        return None
    w = multipliers @ Z / (scale**2 * squared_residual)
    return w if abs(np.min(Z @ w) - 1) < _NNLS_TOLERANCE else None


def _minimize_norm_by_lp(
    Z: Float[np.ndarray, "n d"], norm: str, euclidean_solution: np.ndarray
) -> Float[np.ndarray, " d"]:
    """Minimize the "l1" or "linf" norm of w subject to Zw ≥ 1, by a linear program.

    The variables are u, v ≥ 0 with w = scales · (u − v), where `scales` brings the columns of Z to similar sizes.
    `euclidean_solution` is the shortest such w in the Euclidean norm, and tells the size to expect. Raise an
    `InputError` if the solver fails, which is blamed on the uneven scales of the data.
    """
    n, d = Z.shape
    expected_length = np.linalg.norm(euclidean_solution)

    # The floor on the column sizes keeps each scale at most `expected_length`, even for a column of mostly zeros.
    column_sizes = np.maximum(np.median(np.abs(Z), axis=0), 1 / expected_length)
    scales = 1 / column_sizes
    scaled_Z = Z * scales

    # The objective is ‖w‖ / `expected_length`, which is near 1. These are the weights of u and v in that objective.
    norm_weights = scales / expected_length

    # `linprog` minimizes costs · x subject to inequalities @ x ≤ right_sides and x ≥ 0, here for x = (u, v).
    if norm == "l1":
        costs = np.tile(norm_weights, 2)
        inequalities = np.hstack([-scaled_Z, scaled_Z])
        right_sides = -np.ones(n)
    else:  # minimize one more variable, which bounds each entry
        costs = np.append(np.zeros(2 * d), 1.0)
        margin_rows = np.hstack([-scaled_Z, scaled_Z, np.zeros((n, 1))])
        entry_rows = np.hstack([np.diag(norm_weights), np.diag(norm_weights), -np.ones((d, 1))])
        inequalities = np.vstack([margin_rows, entry_rows])
        right_sides = np.append(-np.ones(n), np.zeros(d))

    solution = linprog(costs, inequalities, right_sides)
    if not solution.success:
        raise make_bad_scaling_error("X")
    u, v = solution.x[:d], solution.x[d : 2 * d]
    w = scales * (u - v)
    if np.min(Z @ w) < 1 - _LP_TOLERANCE:
        raise make_bad_scaling_error("X")
    return w


def steepest_descent(
    learning_rate: optax.ScalarOrSchedule, norm: str = "l2", normalized: bool = False
) -> optax.GradientTransformation:
    """Build steepest descent in a norm: w⁺ = w + η v with v = argmin_v ⟨g, v⟩ + ½ ‖v‖², for the flat gradient g.

    **Arguments:**
    - `learning_rate`: η, or a schedule.
    - `norm`: the norm that defines v.
        - "l2" gives v = −g.
        - "l1" keeps the entry of −g with the largest magnitude, and sets the other entries to 0.
        - "linf" gives v = −‖g‖₁ sign(g).
    - `normalized`: whether v is scaled to norm 1. Use a decaying learning rate such as c/√t, with which the margin of a
      classifier grows fast. With a constant learning rate, normalized steps never come to rest.

    **Raises:** `InputError` for an unknown norm, or a rate that is negative.
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    check_choice("norm", norm, _NORM_ORDERS)
    check_flag("normalized", normalized)

    def direction(updates: PyTree, params: PyTree | None = None) -> PyTree:
        """Compute −v, the direction of steepest ascent, whose length is the dual norm of the gradient."""
        gradient, unravel = ravel_pytree(updates)
        magnitudes = jnp.abs(gradient)

        # In the l1 norm only the coordinate with the largest gradient moves. In the linf norm all move equally far.
        if norm == "l1":
            largest_index = jnp.argmax(magnitudes)
            dual_norm = magnitudes[largest_index]
            ascent = jnp.zeros_like(gradient).at[largest_index].set(gradient[largest_index])
        elif norm == "linf":
            dual_norm = jnp.sum(magnitudes)
            ascent = dual_norm * jnp.sign(gradient)
        else:
            dual_norm = jnp.linalg.norm(gradient)
            ascent = gradient

        if normalized:
            ascent = ascent / jnp.where(dual_norm > 0, dual_norm, 1)
        return unravel(ascent)

    return optax.chain(optax.stateless(direction), optax.scale_by_learning_rate(learning_rate))


def _read_examples(
    X: ArrayLike, y: ArrayLike, target_name: str = "y"
) -> tuple[Float[np.ndarray, "n d"], Float[np.ndarray, " n"]]:
    """Check the features and the targets, and convert them to float64 on the host."""
    if is_traced((X, y)):
        raise InputError("X", got="a traced value", expected="a concrete array: the limit is computed on the host")
    features = as_float64("X", X, "a real array of shape (n, d), an example a row", ndim=2)
    expected = f"a real array of shape ({len(features)},)"
    targets = as_float64(target_name, y, expected, ndim=1)
    if len(targets) != len(features):
        raise InputError(
            target_name, got=trees.describe_array(targets), expected=f"{expected}, a number for each row of X"
        )
    return features, targets
