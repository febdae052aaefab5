"""Newton's method on an expected loss, to test the end of a training run and to finish it.

Its steps do not depend on the units or the origin of a parameter. A direction comes from the mean gradient and the
absolute values of the Hessian's eigenvalues. Its length is chosen on other noise, so a step cannot fit the noise.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.results.calls import Calls
from ..core.running._host_loop import run_host_loop
from ..core.tracing.program import StaticPart
from ..parts.backends import backend_of
from ..parts.linalg import conjugate_gradient
from .expected_loss import ExpectedLoss

__all__ = ["NewtonRefinement"]

_ESTIMATES_PER_CALL = 4  # of the compiled code
_CALLS_PER_MEAN = 8  # for a mean gradient or a mean value, which so averages 32 estimates
_MAX_DENSE_PARAMETERS = 100  # up to which the whole Hessian is computed

# For more parameters, Hessian–vector products estimate its diagonal, and conjugate gradients solve with it.
_NUM_DIAGONAL_PROBES = 16
_MAX_CG_STEPS = 16
_CG_TOLERANCE = 1e-3**0.5  # of the residual; the noise of the gradient is larger than what is left
_DIFFERENCE_STEP = 1e-2  # relative, where products must come from differences of noisy gradients in float32

_EQUILIBRATION_STEPS = 5  # Each halves the logarithm of the error, which leaves a factor of 2 from one of 1e10.

# With the whole Hessian, steps begin at this fraction of the tolerance, where a mean is about 0.25 deviations off.
_MIN_DENSE_GAIN_FRACTION = 0.02

# The noise of a step costs about 1 / (2 · draws) for each parameter. With 8 calls, that hides a mean which is 0.4
# deviations off among 50 parameters.
_CALLS_PER_FINAL_GRADIENT = 64
_CALLS_PER_FINAL_VALUE = 16
_MAX_FINAL_STEPS = 2  # two half steps leave a quarter of the jitter

# The steps end after so many in a row that gained less than this fraction of the tolerance.
_PATIENCE = 3
_SMALL_GAIN_FRACTION = 2e-3

# The line search shortens a step down to the first length, or to the second while the step clearly does harm.
_MIN_HARMLESS_LENGTH = 1e-2
_MIN_HARMFUL_LENGTH = 1e-12


class _Progress(NamedTuple):
    """The state of Newton's method.

    `proposal` is the next point and `gain` what it gains over `point`.
    """

    point: np.ndarray
    proposal: np.ndarray
    gain: float
    small_gains_in_a_row: int
    seeds_used: int
    minibatch_calls: int


class _Estimates(NamedTuple):
    """A few estimates of the loss, their mean gradient, and their mean Hessian–vector product."""

    losses: np.ndarray
    gradient: np.ndarray
    hessian_product: np.ndarray


class NewtonRefinement:
    """Newton steps from `x`. `oracle_calls` counts their oracle calls, and `num_steps` those that were taken.

    `units` has a typical change of each parameter, if they differ so much that one would dominate the Hessian's rows.
    """

    def __init__(self, problem: ExpectedLoss, x: PyTree, key: Array, units: PyTree | None = None):
        self._units = 1.0 if units is None else np.asarray(trees.flatten(units), np.float64)
        self._problem_leaves, self._problem_static = StaticPart.split(problem)
        self._template = x
        self._key = key
        self._flat_point = np.asarray(trees.flatten(x))
        self._has_second_derivatives = True
        self._seeds_used = 0
        self.oracle_calls = Calls()
        self.num_steps = 0

    @property
    def x(self) -> PyTree:
        """The current point."""
        return trees.unflatten(jnp.asarray(self._flat_point), self._template)

    @property
    def gain_tolerance(self) -> float:
        """The `negligible_gain` of these parameters."""
        return negligible_gain(self._flat_point.size)

    def sample_losses(self) -> np.ndarray:
        """Estimate the loss at the current point several times. All are NaN if a derivative is not finite."""
        return self._estimate_losses(self._flat_point, self._new_seeds(_CALLS_PER_MEAN))

    def estimate_deviations(self, limit: float) -> PyTree:
        """Return for each parameter, up to `limit`, about the change that raises the loss by 1 through its curvature.

        These are the units in which the Hessian's rows have the norm 1, found by Ruiz's equilibration.
        """
        units = np.full(self._flat_point.size, limit)
        for seed in self._new_seeds(_EQUILIBRATION_STEPS):
            with np.errstate(all="ignore"):
                units = np.fmin(units / np.sqrt(self._estimate_row_norms(seed, units)), limit)
        return trees.unflatten(jnp.asarray(units.astype(self._flat_point.dtype)), self._template)

    def propose_newton_point(self) -> tuple[np.ndarray, float]:
        """Search along Newton's direction. Return a better point, and a lower confidence bound on its gain.

        The gain is the decrease of the expected loss. If no better point is found, return the current point and 0. The
        gain is infinite if the loss or its derivatives are not finite at the current point. The current point does not
        change.
        """
        with np.errstate(all="ignore"):
            direction = self._newton_direction(_CALLS_PER_MEAN)

            # All trial points share these seeds, so that their differences have little noise. The direction came from
            # other seeds, so the step cannot fit the noise.
            seeds = self._new_seeds(_CALLS_PER_MEAN)
            current_values = self._estimate_losses(self._flat_point, seeds)
            if not np.isfinite(current_values).all():
                return self._flat_point, np.inf

            def point_at(length: float) -> np.ndarray:
                return (self._flat_point + length * direction).astype(self._flat_point.dtype)

            def gain_at(length: float) -> float:
                """Return the mean decrease of the loss minus two standard errors, or −∞ if that is not finite."""
                gains = current_values - self._estimate_losses(point_at(length), seeds)
                lower_bound = gains.mean() - 2 * gains.std() / np.sqrt(gains.size - 1)
                return float(lower_bound) if np.isfinite(lower_bound) else -np.inf

            length, gain = self._search_step_length(gain_at)
            if gain > 0:
                return point_at(length), gain
        return self._flat_point, 0.0

    def _search_step_length(self, gain_at: Callable[[float], float]) -> tuple[float, float]:
        """Search for a step length with a large `gain_at(length)`. Return the length and its gain.

        The gain is not positive if the search has failed.
        """
        length = 1.0
        gain = gain_at(length)

        # Shorten the step until its gain is positive, or give up at `min_length`.
        while gain <= 0:
            # A step is harmless if it raises the objective by less than the tolerance. That suggests that there is
            # nothing to gain, so the search gives up early. A harmful step is shortened much further.
            is_step_harmless = gain > -self.gain_tolerance
            min_length = _MIN_HARMLESS_LENGTH if is_step_harmless else _MIN_HARMFUL_LENGTH
            if length <= min_length:
                return length, gain
            length /= 4
            gain = gain_at(length)

        # Keep doubling the length as long as the gain increases. Then try halving it in the same way.
        for factor in (2.0, 0.5):
            while True:
                trial_gain = gain_at(length * factor)
                if trial_gain <= gain:
                    break
                length *= factor
                gain = trial_gain
        return length, gain

    def take_newton_steps(self, max_steps: int) -> float:
        """Take up to `max_steps` Newton steps, provided that the first step gains enough to matter.

        Each step is proposed first, together with its gain: the estimated decrease of the expected loss. The steps end
        early after several small gains in a row. They also end at an infinite gain, which stands for derivatives that
        are not finite. This method updates the current point, `num_steps` and `oracle_calls`.

        Return the gain of the next step, which was not taken.
        """
        proposal, gain = self.propose_newton_point()
        is_dense = self._flat_point.size <= _MAX_DENSE_PARAMETERS
        min_gain = self.gain_tolerance * (_MIN_DENSE_GAIN_FRACTION if is_dense else 1)
        if not min_gain < gain < np.inf:
            return gain

        # The loop can resume from a checkpoint, so `_Progress` holds everything that a step changes in this object.
        # `_save_progress` builds a `_Progress` from this object, and `_restore_counters` copies the counters back.
        def take_step(state: _Progress, _step: int) -> _Progress:
            """Move to the proposed point, and propose the next point."""
            self._restore_counters(state)
            self._flat_point = state.proposal
            next_proposal, next_gain = self.propose_newton_point()
            is_small_gain = next_gain < _SMALL_GAIN_FRACTION * self.gain_tolerance

            small_gains_in_a_row = state.small_gains_in_a_row + 1 if is_small_gain else 0
            return self._save_progress(next_proposal, next_gain, small_gains_in_a_row)

        def is_done(state: _Progress) -> bool:
            return state.small_gains_in_a_row >= _PATIENCE or state.gain == np.inf

        loop = run_host_loop(
            "Newton",
            self._save_progress(proposal, gain, small_gains_in_a_row=0),
            take_step,
            max_steps,
            is_done=is_done,
            compute_metrics=lambda state: {"gain": state.gain},
            get_point=lambda state: trees.unflatten(jnp.asarray(state.point), self._template),
        )
        self._restore_counters(loop.state)
        self._flat_point = loop.state.point
        self.num_steps = loop.step
        return loop.state.gain

    def take_final_steps(self, max_steps: int) -> None:
        """Remove the jitter of earlier steps by a few with precise gradients, if the whole Hessian is affordable."""
        if self._flat_point.size > _MAX_DENSE_PARAMETERS:
            return
        for _ in range(min(max_steps, _MAX_FINAL_STEPS)):
            with np.errstate(all="ignore"):
                direction = self._newton_direction(_CALLS_PER_FINAL_GRADIENT).astype(self._flat_point.dtype)
                points = [self._flat_point, self._flat_point + direction / 2, self._flat_point + direction]
                seeds = self._new_seeds(_CALLS_PER_FINAL_VALUE)
                losses = [self._estimate_losses(point, seeds).mean() for point in points]
            best = int(np.argmin(np.nan_to_num(losses, nan=np.inf)))
            if best == 0:
                return
            self._flat_point = points[best]
            self.num_steps += 1

    def _save_progress(self, proposal: np.ndarray, gain: float, small_gains_in_a_row: int) -> _Progress:
        """Record the current point and counters, together with the proposed next point and its gain."""
        return _Progress(
            point=self._flat_point,
            proposal=proposal,
            gain=gain,
            small_gains_in_a_row=small_gains_in_a_row,
            seeds_used=self._seeds_used,
            minibatch_calls=int(self.oracle_calls.minibatch),
        )

    def _restore_counters(self, state: _Progress) -> None:
        """Set the numbers of used seeds and of oracle calls to their values in a saved state."""
        self._seeds_used = state.seeds_used
        self.oracle_calls = Calls(minibatch=state.minibatch_calls)

    def _newton_direction(self, gradient_calls: int) -> np.ndarray:
        """Compute Newton's direction from a mean gradient, with the absolute values of the Hessian's eigenvalues.

        A seed fixes the random numbers of an estimate. The gradient is averaged over several seeds, but the Hessian
        uses only the first seed. With many parameters, conjugate gradients approximate the direction without forming
        the Hessian.
        """
        size = self._flat_point.size
        seeds = self._new_seeds(gradient_calls)

        # Each estimate also computes a Hessian-vector product. That product is not needed here, so the vector is 0.
        gradient = np.mean(
            [self._estimate_loss_and_derivatives(self._flat_point, np.zeros(size), seed).gradient for seed in seeds],
            axis=0,
        )
        hessian_seed = seeds[0]

        if size > _MAX_DENSE_PARAMETERS:
            return self._conjugate_gradients(gradient, self._estimate_preconditioner(hessian_seed), hessian_seed)

        # The rows of the Hessian are its products with the unit vectors.
        hessian = _zero_nonfinite(
            np.stack([self._hessian_product(unit_vector, hessian_seed) for unit_vector in np.eye(size)])
        )
        return self._solve_with_absolute_hessian(hessian, gradient)

    def _estimate_preconditioner(self, seed: int) -> np.ndarray:
        """Estimate the inverse norms of the Hessian's rows. A row of zeros gets the factor 0."""
        return np.nan_to_num(self._units**2 / self._estimate_row_norms(seed, self._units), posinf=0)

    def _estimate_row_norms(self, seed: int, units: np.ndarray | float) -> np.ndarray:
        """Estimate the norms of the Hessian's rows in these `units`, from its products with vectors of random signs.

        `seed` fixes the noise of the products.
        """
        shape = (_NUM_DIAGONAL_PROBES, self._flat_point.size)
        probes = np.random.default_rng(self._seeds_used).choice([-1.0, 1.0], shape)
        return units * np.sqrt(np.mean([self._hessian_product(units * probe, seed) ** 2 for probe in probes], axis=0))

    def _solve_with_absolute_hessian(self, hessian: np.ndarray, gradient: np.ndarray) -> np.ndarray:
        """Compute the Newton direction −H⁻¹g, with each eigenvalue of H replaced by its absolute value.

        The eigenvalues are computed in coordinates in which the diagonal of H is ±1.
        """
        root_diagonal = np.sqrt(np.abs(np.diag(hessian)))
        scale = np.where(root_diagonal > 0, root_diagonal, 1.0)
        eigenvalues, eigenvectors = np.linalg.eigh((hessian + hessian.T) / 2 / np.outer(scale, scale))
        curvatures = np.maximum(np.abs(eigenvalues), np.finfo(self._flat_point.dtype).eps)
        return _zero_nonfinite(-eigenvectors @ (eigenvectors.T @ (gradient / scale) / curvatures) / scale)

    def _conjugate_gradients(self, gradient: np.ndarray, preconditioner: np.ndarray, seed: int) -> np.ndarray:
        """Approximate Newton's direction by conjugate gradients with the diagonal `preconditioner`.

        `seed` fixes the noise of the Hessian-vector products. The iteration stops at a direction without positive
        curvature. If it gives no finite, nonzero step, return the preconditioned gradient step instead.
        """
        residual = -gradient
        gradient_step = _zero_nonfinite(preconditioner * residual)

        # Products from differences of gradients are too inexact for conjugate gradients.
        if not self._has_second_derivatives:
            return gradient_step

        with np.errstate(divide="ignore", invalid="ignore"):  # a curvature of 0 ends the iteration
            step, _ = conjugate_gradient(
                lambda vector: self._hessian_product(vector, seed),
                np.zeros_like(gradient),
                residual,
                _CG_TOLERANCE,
                _MAX_CG_STEPS,
                precondition=lambda vector: preconditioner * vector,
                backend=backend_of(gradient),
            )
        return step if step.any() and np.isfinite(step).all() else gradient_step

    def _hessian_product(self, vector: np.ndarray, seed: int) -> np.ndarray:
        """Multiply a vector by the Hessian of one estimate, exactly or else by central differences of gradients."""
        if self._has_second_derivatives:
            return self._estimate_loss_and_derivatives(self._flat_point, vector, seed).hessian_product
        step = _DIFFERENCE_STEP * max(np.min(np.abs(self._flat_point[vector != 0])), 1.0)
        ahead = self._estimate_loss_and_derivatives(self._flat_point + step * vector, vector, seed).gradient
        behind = self._estimate_loss_and_derivatives(self._flat_point - step * vector, vector, seed).gradient
        return (ahead - behind) / (2 * step)

    def _estimate_losses(self, point: np.ndarray, seeds: range) -> np.ndarray:
        """Estimate the loss several times. All are NaN if a derivative is not finite, since no step could follow."""
        calls = [self._estimate_loss_and_derivatives(point, np.zeros(point.size), seed) for seed in seeds]
        values = np.concatenate([call.losses for call in calls])
        is_finite = all(np.isfinite(array).all() for call in calls for array in call)
        return values if is_finite else np.full_like(values, np.nan)

    def _new_seeds(self, count: int) -> range:
        self._seeds_used += count
        return range(self._seeds_used - count, self._seeds_used)

    def _estimate_loss_and_derivatives(self, point: np.ndarray, vector: np.ndarray, seed: int) -> _Estimates:
        """Estimate the loss, its gradient, and its Hessian's product with `vector`, with the noise of one seed.

        `point` and `vector` are flat. If second derivatives turn out not to exist, this clears
        `_has_second_derivatives`, and the product is meaningless from then on. The oracle calls are added to
        `oracle_calls`.
        """
        dtype = self._flat_point.dtype

        arguments = (self._problem_leaves, self._template, point.astype(dtype), vector.astype(dtype), self._key)
        estimate = functools.partial(_compute_estimates, *arguments, np.int32(seed), static=self._problem_static)
        try:
            results = estimate(with_product=self._has_second_derivatives)
        except NotImplementedError:  # some samplers, such as that of the gamma distribution, have one derivative only
            self._has_second_derivatives = False
            results = estimate(with_product=False)

        # A product costs about as much as a second gradient.
        self.oracle_calls += Calls(minibatch=_ESTIMATES_PER_CALL * (2 if self._has_second_derivatives else 1))
        return _Estimates(*(np.asarray(array, np.float64) for array in results))


def negligible_gain(parameters: int) -> float:
    """Return the gain of a move by about one standard deviation, plus an allowance for each parameter's noise."""
    return 0.5 + 0.05 * parameters


def _zero_nonfinite(values: np.ndarray) -> np.ndarray:
    return np.nan_to_num(values, posinf=0, neginf=0)


@functools.partial(AdaptiveEffortJit, static=("static", "with_product"))
def _compute_estimates(
    leaves: list[PyTree],
    template: PyTree,
    point: Array,
    vector: Array,
    key: Array,
    seed: Array,
    *,
    static: StaticPart,
    with_product: bool,
) -> tuple[Array, Array, Array]:
    """Compute a few random estimates of the loss at a flat `point`, with their derivatives.

    **Arguments:**
    - `leaves`, `static`: the arrays of the problem and the rest of it, which `jit` needs separately.
    - `template`: a pytree with the structure of the parameters.
    - `key`, `seed`: the integer `seed` is folded into the PRNG key, so each seed gives different noise.
    - `with_product`: whether to compute the product of the Hessian with `vector`.

    Return the estimates, their mean gradient, and their mean Hessian-vector product. If `with_product` is False, the
    third result is only a placeholder of the right shape.
    """
    problem = static.join(leaves)

    def estimate(noise_key: Array) -> tuple[Array, Array, Array]:
        def loss(flat_point: Array) -> Array:
            return problem.estimate(trees.unflatten(flat_point, template), noise_key)

        value_and_gradient = jax.value_and_grad(loss)
        if not with_product:
            value, gradient = value_and_gradient(point)
            placeholder = vector
            return value, gradient, placeholder
        (value, gradient), (_, product) = jax.jvp(value_and_gradient, (point,), (vector,))
        return value, gradient, product

    keys = jax.random.split(jax.random.fold_in(key, seed), _ESTIMATES_PER_CALL)
    values, gradients, products = jax.lax.map(estimate, keys)
    return values, gradients.mean(axis=0), products.mean(axis=0)
