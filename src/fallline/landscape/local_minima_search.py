"""Spurious local minima of small ReLU networks: found by descent, certified, and grouped by symmetry.

k teacher units with orthonormal weights vⱼ = eⱼ, n student units wᵢ, Gaussian inputs:

    F(W) = ½ E (Σᵢ max(wᵢᵀx, 0) − Σⱼ max(vⱼᵀx, 0))²

This is a sum of arc-cosine kernels of order 1. With the kernel k₀ of order 0 and the angle θ between two units

    ∂F/∂wᵢ = Σ_u ± (‖u‖ sin θ wᵢ/(2π ‖wᵢ‖) + k₀(wᵢ, u) u)    + for students, − for teachers

Descent from Gaussian initializations ends at W = V up to the order of the units, or at a local minimum that is worse.
There, with λ the smallest curvature, γ the norm of the gradient and B a bound on the third derivative, a minimum is
within

    r = (3λ − √(9λ² − 25γB)) / 2B

| paper      | here                            |
|------------|---------------------------------|
| k, n       | `teachers`, `students`          |
| λ, r       | `curvature`, `radius`           |

Source: I. Safran and O. Shamir, *Spurious Local Minima are Common in Two-Layer ReLU Neural Networks*, ICML 2018 (arXiv
1712.08968); O. Shamir, *Are ResNets Provably Better than Linear Predictors?*, NeurIPS 2018 (arXiv 1804.06739), for the
linear floor.

Guarantee: for 6 ≤ n = k ≤ 20 there are minima that are not global (Theorem 1, with a computer's help). A ResNet at a
second-order stationary point is no worse than the best linear predictor.

Departures: steps of 2/n, below the inverse of the largest curvature; Newton's steps finish each descent. The
certificate is computed in float64 and is no proof, where the paper's uses exact arithmetic.

It demonstrates a theorem: no data are needed. `linear_floor` is for networks of one's own.
"""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_float64
from ..core.errors import InputError, check_count, check_positive
from ..core.results._outcome import Outcome
from ..core.running.setup import as_random_key
from .arc_cosine import arc_cosine_kernel

__all__ = ["FoundMinimum", "LinearFloor", "MinimaSearch", "linear_floor", "local_minima_search"]

# Gradient descent runs this many searches side by side, and replaces the finished ones after each chunk of steps.
_NUM_PARALLEL_SEARCHES = 64
_CHUNK_STEPS = 256
_MAX_CHUNKS = 1000  # for one search

_NEWTON_HANDOVER_GRADIENT_NORM = 1e-4  # the gradient norm at which Newton's method takes over
_NEWTON_STEPS = 8  # enough for quadratic convergence from there to rounding error
_ZERO_CURVATURE_TOLERANCE = 1e-9  # a smaller eigenvalue of the Hessian counts as 0
_MAX_GLOBAL_VALUE = 1e-3  # the spurious minima have values above 0.01
_SAME_WEIGHTS_TOLERANCE = 1e-6  # by which the sorted weights of one minimum may differ between searches
_RELATIVE_BALL_RADIUS = 1e-3  # of the largest unit's norm; the third derivative is bounded on this ball


@dataclasses.dataclass(frozen=True, eq=False)
class FoundMinimum:
    """One local minimum, up to the order of the units and of the inputs.

    **Fields:**
    - `value`: the loss F; `count`: the number of searches that ended there.
    - `weights`: the end of one such search, with one unit in each row.
    - `curvature`: the smallest eigenvalue of the Hessian.
    - `radius`: the distance within which a minimum is certified, or None.
    """

    value: float
    count: int
    weights: Float[np.ndarray, "n k"]
    curvature: float
    radius: float | None

    @property
    def is_global(self) -> bool:
        """Whether the student has found the teacher."""
        return self.value < _MAX_GLOBAL_VALUE


@dataclasses.dataclass(frozen=True, eq=False)
class MinimaSearch(Outcome):
    """The `minima` that `trials` searches found, the most frequent first. `unfinished` searches reached no minimum."""

    teachers: int
    students: int
    trials: int
    unfinished: int
    minima: tuple[FoundMinimum, ...]

    @property
    def bad(self) -> int:
        """How many searches ended at a minimum that is not global."""
        return sum(minimum.count for minimum in self.minima if not minimum.is_global)

    def __str__(self) -> str:
        """List each distinct minimum with its frequency, its value and its certificate."""
        sizes = f"{self.students} students, {self.teachers} teachers"
        lines = [f"{self.bad} of {self.trials} searches ended at a bad local minimum ({sizes})"]
        for minimum in self.minima:
            kind = "global" if minimum.is_global else "bad"
            certificate = "not certified" if minimum.radius is None else f"certified within {minimum.radius:.1e}"
            lines.append(f"  {minimum.count:5d} × value {minimum.value:z.6f}, {kind}, {certificate}")
        if self.unfinished > 0:
            lines.append(f"  {self.unfinished:5d} × no minimum was reached; a smaller step_size may help")
        return "\n".join(lines)


def local_minima_search(
    teachers: int = 8,
    students: int | None = None,
    *,
    trials: int = 100,
    key: PRNGKeyArray | int = 0,
    step_size: float | None = None,
) -> MinimaSearch:
    """Search the local minima of a teacher–student network, from many random initializations at once.

    **Arguments:**
    - `teachers`: the number k of teacher units, which is also the dimension of the inputs.
    - `students`: the number n of student units, at least k and by default k.
    - `trials`: the number of searches; `key`: a JAX PRNG key or an integer seed.
    - `step_size`: that of gradient descent, by default 2/n.

    It computes in float64. 1,000 searches with k = 8 take some ten seconds.

    **Returns:** a `MinimaSearch` with the distinct minima.

    **Example:** With eight teacher and eight student units, some runs end at a spurious local minimum.

    ```pycon
    >>> import fallline as fl
    >>> search = fl.landscape.local_minima_search(teachers=8, trials=50)
    >>> print(sorted({round(abs(minimum.value), 3) for minimum in search.minima}))
    [0.0, 0.022]
    ```
    """
    check_count("teachers", teachers, 1)
    if students is None:
        students = teachers
    check_count("students", students, teachers)  # with fewer, the value of the global minimum is not known
    check_count("trials", trials, 1)
    if step_size is None:
        step_size = 2 / students
    check_positive("step_size", step_size)
    key = as_random_key(key, "local_minima_search")

    # Gradient descent brings each random initialization near a stationary point, and Newton's method finishes.
    with jax.enable_x64(True):
        # The axes are (trial, student unit, input). The input dimension equals the number of teachers.
        starts = jax.random.normal(key, (trials, students, teachers), jnp.float64) / np.sqrt(teachers)
        rough_points = _descend_from_all_starts(np.asarray(starts), step_size)
        points, values, gradient_norms, hessians = map(np.asarray, _refine_by_newton(rough_points))

    # A search has found a minimum if its gradient vanishes and the smallest eigenvalue of its Hessian is positive. With
    # more students than teachers the minima are flat in some directions, so 0 is allowed too.
    min_eigenvalues = np.linalg.eigvalsh(np.where(np.isfinite(hessians), hessians, 0))[:, 0]

    min_curvature = -_ZERO_CURVATURE_TOLERANCE if students > teachers else 0

    # Newton's method takes over at the gradient norm 1e-4 and converges quadratically. So require the square, 1e-8.
    is_stationary = np.isfinite(values) & (gradient_norms < _NEWTON_HANDOVER_GRADIENT_NORM**2)
    is_minimum = is_stationary & (min_eigenvalues > min_curvature)
    minima = _group_minima(
        points[is_minimum], values[is_minimum], gradient_norms[is_minimum], min_eigenvalues[is_minimum]
    )

    return MinimaSearch(teachers, students, trials, unfinished=int(np.sum(~is_minimum)), minima=minima)


def _group_minima(
    points: np.ndarray, values: np.ndarray, gradient_norms: np.ndarray, curvatures: np.ndarray
) -> tuple[FoundMinimum, ...]:
    """Merge the searches that ended at the same minimum, and list the distinct minima with the most frequent first.

    Each argument has one entry for each search; `curvatures` are the smallest eigenvalues of the Hessians. Two minima
    count as the same if their values and their sorted weights agree, which ignores the order of units and inputs.
    """
    minima: list[FoundMinimum] = []
    signatures: list[np.ndarray] = []
    for weights, value, gradient_norm, curvature in zip(points, values, gradient_norms, curvatures, strict=True):
        signature = np.append(np.sort(weights.ravel()), value)  # no permutation of units or inputs changes this

        for index, minimum in enumerate(minima):
            is_same = np.max(np.abs(signature - signatures[index])) < _SAME_WEIGHTS_TOLERANCE
            # Global minima count as one, since with more students than teachers they form a continuum.
            are_both_global = value < _MAX_GLOBAL_VALUE and minimum.is_global
            if is_same or are_both_global:
                minima[index] = dataclasses.replace(minimum, count=minimum.count + 1)
                break
        else:  # no earlier search has found this minimum
            radius = _certified_radius(weights, float(gradient_norm), float(curvature))
            minima.append(
                FoundMinimum(float(value), count=1, weights=weights, curvature=float(curvature), radius=radius)
            )
            signatures.append(signature)
    return tuple(sorted(minima, key=lambda minimum: -minimum.count))


def _certified_radius(weights: np.ndarray, gradient_norm: float, curvature: float) -> float | None:
    """Compute a radius around the weights within which there must be a local minimum, or None if none is proved.

    `weights` has a row for each ReLU unit of a network that is fitted to another network, the teacher. The teacher has
    one unit for each input.

    With the smallest curvature λ, the gradient norm γ and a bound B on the third derivative nearby, the radius is
    (3λ − √(9λ² − 25γB)) / 2B (Safran and Shamir 2018).
    """
    unit_count, input_count = weights.shape

    # B holds in a small neighborhood of the weights. Find the extreme norms that a unit can have there.
    unit_norms = np.linalg.norm(weights, axis=1)
    neighborhood_radius = _RELATIVE_BALL_RADIUS * unit_norms.max()
    max_norm = unit_norms.max() + neighborhood_radius
    min_norm = unit_norms.min() - neighborhood_radius
    if curvature <= 0 or min_norm <= 0:
        return None

    # For n units and k inputs, the paper's bound is B = n (√2 (n − 1) (max_norm + min_norm) + k) / (π min_norm²).
    third_derivative_bound = (
        unit_count * (np.sqrt(2) * (unit_count - 1) * (max_norm + min_norm) + input_count) / (np.pi * min_norm**2)
    )
    discriminant = 9 * curvature**2 - 25 * gradient_norm * third_derivative_bound
    if discriminant < 0:
        return None
    radius = (3 * curvature - np.sqrt(discriminant)) / (2 * third_derivative_bound)

    # The bound holds only in the neighborhood, and only where the loss is smooth: no unit may vanish or meet another.
    is_distinct_pair = ~np.eye(unit_count, dtype=bool)
    unit_distances = np.linalg.norm(weights[:, None] - weights, axis=2)[is_distinct_pair]
    stays_smooth = radius < min_norm and 2 * radius < np.min(unit_distances, initial=np.inf)
    return float(radius) if radius <= neighborhood_radius and stays_smooth else None


def _teacher_student_loss(weights: Array) -> Array:
    """Compute half the expected squared difference between the student and a teacher whose weights are the identity."""
    teachers = jnp.eye(weights.shape[1], dtype=weights.dtype)
    student_term = jnp.sum(arc_cosine_kernel(weights, weights, 1))
    cross_term = jnp.sum(arc_cosine_kernel(weights, teachers, 1))
    teacher_term = jnp.sum(arc_cosine_kernel(teachers, teachers, 1))
    return student_term / 2 - cross_term + teacher_term / 2


def _teacher_student_gradient(weights: Array) -> Array:
    """Compute the gradient of `_teacher_student_loss` in closed form, from the angles θ between the units."""
    teachers = jnp.eye(weights.shape[1], dtype=weights.dtype)
    units = jnp.concatenate([weights, teachers])
    signs = jnp.concatenate([jnp.ones(len(weights)), -jnp.ones(len(teachers))])
    kernel = arc_cosine_kernel(weights, units, 0)  # (π − θ) / 2π
    unit_norms = jnp.concatenate([jnp.linalg.norm(weights, axis=1), jnp.ones(len(teachers))])
    radial = jnp.sin(2 * jnp.pi * kernel) @ (signs * unit_norms) / (2 * jnp.pi)  # sin θ = sin(π − θ)
    return radial[:, None] * weights / jnp.linalg.norm(weights, axis=1, keepdims=True) + (kernel * signs) @ units


def _descend_from_all_starts(starts: np.ndarray, step_size: float) -> np.ndarray:
    """Run gradient descent from each initial point until its gradient is small, and return the final points.

    A fixed number of searches run side by side, in lanes, so that the compiled steps always see the same shape. After
    each chunk of steps, a lane whose search has finished takes the next search that is waiting.
    """
    points = starts.copy()
    chunks_taken = np.zeros(len(starts), int)

    # With fewer searches than lanes, several lanes run the same search.
    search_in_lane = np.arange(_NUM_PARALLEL_SEARCHES) % len(starts)
    next_search = min(_NUM_PARALLEL_SEARCHES, len(starts))
    while True:
        new_points, gradient_norms = _descend_chunk(jnp.asarray(points[search_in_lane]), step_size)
        points[search_in_lane] = np.asarray(new_points)
        chunks_taken[search_in_lane] += 1

        # A gradient of NaN does not count as steep, so it also ends a search.
        is_steep = np.asarray(gradient_norms) > _NEWTON_HANDOVER_GRADIENT_NORM
        is_out_of_steps = chunks_taken[search_in_lane] >= _MAX_CHUNKS
        is_finished = ~is_steep | is_out_of_steps
        if is_finished.all() and next_search == len(starts):
            return points
        for lane in np.flatnonzero(is_finished):
            if next_search < len(starts):
                search_in_lane[lane] = next_search
                next_search += 1


@jax.jit
def _descend_chunk(weights: Array, step_size: float) -> tuple[Array, Array]:
    """Take a chunk of gradient steps in each lane. Return the new weights and the norms of their gradients."""
    step = jax.vmap(lambda w: w - step_size * _teacher_student_gradient(w))
    weights = jax.lax.fori_loop(0, _CHUNK_STEPS, lambda _, weights: step(weights), weights)
    return weights, jax.vmap(lambda w: jnp.linalg.norm(_teacher_student_gradient(w)))(weights)


@jax.jit
def _refine_by_newton(points: np.ndarray) -> tuple[Array, Array, Array, Array]:
    """Take a few Newton steps on the teacher–student loss from each of the `points`.

    `points` has the shape (searches, units, inputs).

    Return the new points, their losses, their gradient norms, and their Hessians in the flattened weights.
    """
    shape = points.shape[1:]

    def hessian(w: Array) -> Array:
        return jax.jacfwd(lambda flat: _teacher_student_gradient(flat.reshape(shape)).ravel())(w.ravel())

    def newton_step(_index: Array, w: Array) -> Array:
        # With more students than teachers the minima are flat. A small shift keeps the step short there.
        regularized_hessian = hessian(w) + _ZERO_CURVATURE_TOLERANCE * jnp.eye(w.size)
        return w - jnp.linalg.solve(regularized_hessian, _teacher_student_gradient(w).ravel()).reshape(shape)

    def refine(w: Array) -> tuple[Array, Array, Array, Array]:
        w = jax.lax.fori_loop(0, _NEWTON_STEPS, newton_step, w)
        return w, _teacher_student_loss(w), jnp.linalg.norm(_teacher_student_gradient(w)), hessian(w)

    return jax.lax.map(refine, points)


# ---- a floor for one's own network -------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, eq=False)
class LinearFloor(Outcome):
    """The best linear model with its mean squared `error`. `own` is the network's error, if predictions were given."""

    error: float
    coefficients: Float[np.ndarray, "d k"]
    intercept: Float[np.ndarray, " k"]
    own: float | None

    def __str__(self) -> str:
        floor = f"the best linear model has a mean squared error of {self.error:.4g}"
        if self.own is None:
            return floor
        verdict = "beats it" if self.own < self.error else "does not beat it: it is not at a good minimum"
        return f"{floor}; the network, with {self.own:.4g}, {verdict}"


def linear_floor(features: ArrayLike, targets: ArrayLike, predictions: ArrayLike | None = None) -> LinearFloor:
    """Fit the best linear model by least squares, to see whether a network beats it on the same examples.

    **Arguments:**
    - `features`: an array with one row for each example.
    - `targets`: one number, or one row, for each example.
    - `predictions`: the network's predictions, of the same shape as the targets.

    **Returns:** a `LinearFloor` with the linear model and the mean squared errors of both models.
    """
    inputs = as_float64("features", features, "an array with one row for each example", ndim=2)
    outputs = _as_rows("targets", targets, len(inputs))
    network_error = None
    if predictions is not None:
        predicted = _as_rows("predictions", predictions, len(inputs))
        if predicted.shape != outputs.shape:
            raise InputError(
                "predictions", got=f"shape {predicted.shape}", expected=f"that of the targets, {outputs.shape}"
            )
        network_error = float(np.mean((predicted - outputs) ** 2))

    # Divide each column by its range, because `lstsq` would treat a column in small units as 0. A constant column gets
    # an infinite range, and so a coefficient of 0.
    input_mean = inputs.mean(axis=0)
    output_mean = outputs.mean(axis=0)
    ranges = np.where(np.ptp(inputs, axis=0) > 0, np.ptp(inputs, axis=0), np.inf)
    scaled_coefficients, *_ = np.linalg.lstsq((inputs - input_mean) / ranges, outputs - output_mean, rcond=None)
    coefficients = scaled_coefficients / ranges[:, None]
    intercept = output_mean - input_mean @ coefficients
    error = float(np.mean((inputs @ coefficients + intercept - outputs) ** 2))
    return LinearFloor(error=error, coefficients=coefficients, intercept=intercept, own=network_error)


def _as_rows(name: str, values: ArrayLike, count: int) -> np.ndarray:
    expected = f"one number, or one row, for each of the {count} examples"
    array = as_float64(name, values, expected)
    if array.ndim not in (1, 2) or len(array) != count:
        raise InputError(name, got=f"shape {array.shape}", expected=expected)
    return array.reshape(count, -1)
