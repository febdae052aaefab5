"""Gradients and Hessian–vector products from function values: finite differences along random directions.

The objective is F(x, ξ), and its Gaussian smoothing f_ν(x) = E F(x + ν u, ξ) with u ~ N(0, I). Unbiased estimates of
the derivatives of f_ν, each the mean over independent directions u and samples ξ:

    forward   ∇f_ν ≈ u (F(x + νu, ξ) − F(x, ξ)) / ν
    central   ∇f_ν ≈ u (F(x + νu, ξ) − F(x − νu, ξ)) / 2ν
    Stein's   ∇²f_ν ≈ (u uᵀ − I) (F(x + νu, ξ) + F(x − νu, ξ) − 2 F(x, ξ)) / 2ν²

A direction along which a value is not finite is left out. For a linear function E‖∇f_ν estimate‖² = (d + 2) ‖∇f‖²/m
+ (1 − 1/m) ‖∇f‖²: with fewer directions than coordinates it is mostly noise.

Source: K. Balasubramanian and S. Ghadimi, *Zeroth-order (Non)-Convex Stochastic Optimization via Conditional Gradient
and Gradient Updates* (2018), Sections 1 and 4.
"""

from __future__ import annotations

from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.fft import idct
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_positive, is_traced
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from .problem import evaluate_on_sample, is_noisy, minimize_linear

__all__ = ["Differences", "central_differences", "forward_differences"]


_MAX_RADIUS_OVER_WIDTH = 0.1  # of a set, so that the differences stay close to it
_UNEVEN_RATIO = 4  # a side or an entry of so many times a box's shortest side shows that the units differ
_MIN_RADIUS_IN_SPACINGS = 30  # of the floating-point numbers at a coordinate; a shorter step would be mostly rounding


class Differences(eqx.Module):
    """Estimates derivatives at a point by finite differences, with memory for `directions` points.

    `radius` is the length ν by which the directions are multiplied, or None to choose it at each point.
    """

    radius: float | None
    directions: int = eqx.field(static=True)
    central: bool = eqx.field(static=True)

    def gradient(self, problem: Problem, x: PyTree, key: Array) -> PyTree:
        """Estimate the gradient, as a pytree like `x`. It is NaN where no direction has finite values."""
        directions, differences, radius = self._take_differences(problem, x, key)
        is_finite = jnp.isfinite(differences)
        total = _matmul(jnp.where(is_finite, differences, 0), directions)
        return trees.unflatten(total / jnp.sum(is_finite) / radius, x)

    def correct_gradient(self, problem: Problem, x: PyTree, key: Array, guess: PyTree, step: Array) -> PyTree:
        """Correct an earlier estimate `guess` of the gradient with new finite differences.

        Along each direction u, the error is the measured slope minus ⟨u, guess⟩. The result is

            guess + weight · Σ error · u.

        With m directions for d > m variables and no noise, the directions cycle through an orthogonal basis as `step`
        grows, and the weight is 1/d. Otherwise the directions are random, and the best weight is 1/(m + d + 1).
        Differences that are not finite are left out. The result is NaN if no difference is finite.
        """
        flat_guess = trees.flatten(guess)
        size = flat_guess.size
        is_cyclic = self.directions < size and not is_noisy(problem)
        directions, differences, radius = self._take_differences(problem, x, key, step if is_cyclic else None)

        is_finite = jnp.isfinite(differences)
        errors = jnp.where(is_finite, differences - _matmul(directions, radius * flat_guess), 0)
        weight = 1 / size if is_cyclic else 1 / (jnp.sum(is_finite) + size + 1)
        correction = _matmul(errors, directions) * weight / radius
        return trees.unflatten(jnp.where(is_finite.any(), flat_guess + correction, jnp.nan), x)

    def _take_differences(
        self, problem: Problem, x: PyTree, key: Array, step: Array | None = None
    ) -> tuple[Array, Array, Array | float]:
        """Return directions u as rows, the change of the value along each νu, and the radius ν.

        The directions are Gaussian, or for a given `step` the next vectors of a cosine basis.
        """
        radius = self._choose_radius(problem, x, eps_power=1 / 3)
        directions, evaluate = _draw_directions(problem, x, key, self.directions)
        if step is not None:
            # Random signs keep the error from curvature from being the same in every cycle.
            signs = jnp.where(directions[:, :1] < 0, -1, 1)
            directions = signs * _select_cosines(step, *directions.shape).astype(directions.dtype)

        forward_values = evaluate(radius * directions)
        base_values = evaluate(-radius * directions) if self.central else evaluate(None)
        steps_apart = 2 if self.central else 1
        return directions, (forward_values - base_values) / steps_apart, radius

    def hessian(self, problem: Problem, x: PyTree, key: Array) -> Callable[[Float[Array, " n"]], Float[Array, " n"]]:
        """Return the map v ↦ Hv of flat vectors, for Stein's estimate H of the Hessian.

        With the radius ν, H is the mean over Gaussian directions u of

            (u uᵀ − I) (f(x + νu) + f(x − νu) − 2 f(x)) / (2ν²).
        """
        radius = self._choose_radius(problem, x, eps_power=1 / 4)
        directions, evaluate = _draw_directions(problem, x, key, self.directions)
        half_differences = (evaluate(radius * directions) + evaluate(-radius * directions) - 2 * evaluate(None)) / 2
        is_finite = jnp.isfinite(half_differences)
        weights = jnp.where(is_finite, half_differences, 0) / jnp.sum(is_finite)

        def product(v: Float[Array, " n"]) -> Float[Array, " n"]:
            projections = _matmul(directions, v / radius)
            return (_matmul(weights * projections, directions) - jnp.sum(weights) * v / radius) / radius

        return product

    def gradient_calls(self, problem: Problem) -> Calls:
        """Count the calls of one `gradient`. Without noise, all forward differences share the value at the point."""
        base_values = self.directions if self.central or is_noisy(problem) else 1
        return Calls(value=self.directions + base_values)

    def hessian_calls(self, problem: Problem) -> Calls:
        """Count the calls of one `hessian`; its products take none."""
        center_values = self.directions if is_noisy(problem) else 1
        return Calls(value=2 * self.directions + center_values)

    def _choose_radius(self, problem: Problem, x: PyTree, eps_power: float) -> Array | float:
        """Return the radius of the finite differences, which is the user's radius if one was given.

        The default for the machine epsilon ε is

            ε^eps_power · max(1, max |x|), but at most a fraction of the width of the problem's set.

        If the set is a box whose widths differ much, or which is far from 0, each variable gets its own radius.
        """
        if self.radius is not None:
            return self.radius

        flat_x = trees.flatten(x)
        relative_radius = jnp.finfo(flat_x.dtype).eps ** eps_power
        unlimited_radius = relative_radius * jnp.maximum(1, jnp.max(jnp.abs(flat_x)))

        # The width of the set is measured with its linear minimization oracle.
        if "lmo" not in problem.oracles:
            return unlimited_radius

        # The widths are the distances, by coordinate, between the minimizer and the maximizer of a linear function.
        # The function has distinct coefficients, since equal ones would make it constant on a simplex.
        distinct_coefficients = jnp.arange(1, flat_x.size + 1, dtype=flat_x.dtype)
        widths = _measure_extent(problem, x, distinct_coefficients)
        max_width = widths.max()
        width_limit = _MAX_RADIUS_OVER_WIDTH * max_width
        common_radius = jnp.where(max_width > 0, jnp.minimum(unlimited_radius, width_limit), unlimited_radius)

        # Guess whether the set is a box, by measuring it again with other positive coefficients. On a box, any such
        # function has its extremes at the lowest and the highest corner, so both measurements agree.
        widths_for_equal_coefficients = _measure_extent(problem, x, jnp.ones_like(flat_x))
        is_box = jnp.all((widths == widths_for_equal_coefficients) & (widths > 0))

        # One radius cannot suit all variables if some width or some entry of x is far above the smallest width.
        largest_scale = jnp.maximum(widths, jnp.abs(flat_x)).max()
        has_uneven_scales = largest_scale > _UNEVEN_RATIO * widths.min()
        radius_by_variable = self._choose_box_radii(flat_x, widths, relative_radius)
        return jnp.where(is_box & has_uneven_scales, radius_by_variable, common_radius)

    def _choose_box_radii(self, flat_x: Array, sides: Array, relative_radius: float | np.floating | Array) -> Array:
        """Choose a radius for each variable, in proportion to the variable's side of a box.

        A radius spans many floating-point numbers around x, unless it would then be too large a fraction of its side.
        """
        proportional_radii = relative_radius * sides / 2
        min_radii = _MIN_RADIUS_IN_SPACINGS * jnp.spacing(jnp.abs(flat_x))
        return jnp.minimum(jnp.maximum(proportional_radii, min_radii), _MAX_RADIUS_OVER_WIDTH * sides)


def _matmul(a: Array, b: Array) -> Array:
    """Multiply in full precision, which is not the default on a GPU."""
    return jnp.matmul(a, b, precision="highest")


def _measure_extent(problem: Problem, template: PyTree, coefficients: Array) -> Array:
    """Return, by coordinate, the distance between the set's minimizer and maximizer of a linear function."""
    corners = [
        trees.flatten(minimize_linear(problem, trees.unflatten(sign * coefficients, template))) for sign in (1, -1)
    ]
    return jnp.abs(corners[0] - corners[1])


def _select_cosines(step: Array, count: int, size: int) -> Float[Array, "count size"]:
    """Return the `count` vectors of an orthogonal basis whose turn it is at this step, each of length √size.

    They are cosines with a fixed random sign for each variable, so that the order of the variables means nothing.
    """
    signs = np.random.default_rng(0).choice(np.array([-1, 1], np.int8), size)
    frequencies = (step % size * count + jnp.arange(count)) % size
    spectra = jax.nn.one_hot(frequencies, size)
    return size**0.5 * signs * idct(spectra, norm="ortho")


def _draw_directions(
    problem: Problem, x: PyTree, key: Array, count: int
) -> tuple[Array, Callable[[Array | None], Array]]:
    """Draw `count` Gaussian directions as rows, and return them with a function that evaluates steps from `x`.

    `evaluate(steps)` takes one flat step per direction and returns the values at `x + steps`; `evaluate(None)` returns
    the value at `x` itself. In a noisy problem, each direction has its own sample of noise, which is the same in every
    call, so that the two ends of a finite difference share it.
    """
    direction_key, sample_key = jax.random.split(key)
    flat_x = trees.flatten(x)
    sample_keys = jax.random.split(sample_key, count)

    def value_after(step: Array, key: Array) -> Array:
        return evaluate_on_sample(problem, trees.unflatten(flat_x + step, x), key).astype(flat_x.dtype)

    def evaluate(steps: Array | None) -> Array:
        if steps is not None:
            return jax.vmap(value_after)(steps, sample_keys)

        # At `x` itself, a noisy problem has one value for each sample, and any other a single value.
        no_step = jnp.zeros_like(flat_x)
        if is_noisy(problem):
            return jax.vmap(lambda key: value_after(no_step, key))(sample_keys)
        return value_after(no_step, sample_key)

    return jax.random.normal(direction_key, (count, flat_x.size), flat_x.dtype), evaluate


def forward_differences(directions: int = 100, radius: float | None = None) -> Differences:
    """Estimate gradients from one value at the point and one along each direction (two if the function is noisy).

    **Arguments:**
    - `directions`: the number m of random directions, over which the estimate is a mean.
    - `radius`: the length ν of the differences, in the units of x. By default it is 5e-3 in float32 and 6e-6 in
      float64, times the largest entry of x if that is above 1; within a set at most a tenth of its width. In a box
      whose sides differ much, or that is far from 0, each coordinate has its own, by its side. Where the function has
      steps or noise of its own, take it larger than those.

    **Raises:** `InputError` for values out of range.
    """
    return _make_estimator(directions, radius, central=False)


def central_differences(directions: int = 100, radius: float | None = None) -> Differences:
    """Estimate gradients from two values along each direction, which is exact for quadratics.

    The arguments are those of `forward_differences`.
    """
    return _make_estimator(directions, radius, central=True)


def propagate_nan(x: PyTree, gradient: PyTree) -> PyTree:
    """Make a new point NaN if the gradient that it came from is. A corner of a set or a truncation would hide that."""
    has_nan = jnp.isnan(trees.norm(gradient))
    return jax.tree.map(lambda leaf: jnp.where(has_nan, jnp.nan, leaf).astype(leaf.dtype), x)


def _make_estimator(directions: int, radius: float | None, central: bool) -> Differences:
    if is_traced(directions):
        raise InputError("directions", got="a traced value", expected="a number: it determines the shape of arrays")
    check_count("directions", directions, 1)
    if radius is not None:
        check_positive("radius", radius)
    return Differences(radius, int(directions), central)


def check_estimator(estimator: object) -> None:
    """Raise `InputError` for anything but `Differences`."""
    if not isinstance(estimator, Differences):
        raise InputError("estimator", got=repr(estimator), expected="forward_differences(…) or central_differences(…)")
