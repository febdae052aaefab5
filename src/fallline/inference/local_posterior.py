"""The posterior of one task in closed form: a Gaussian prior combined with a quadratic model of its loss.

Parameters are one vector of d numbers here. A matrix that is diagonal is kept as a vector.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.scipy.linalg import solve_triangular
from jaxtyping import Array, Float, PyTree, Scalar

from ..core.errors import check_count, check_positive
from .sgld_generalization import sgld

Loss = Callable[[Array], Array]

_MIN_CURVATURE = 1e-4  # that SGLD may estimate, so that a variance stays finite
_MAX_NEWTON_STEPS = 50
_STEP_HALVINGS = 16  # that the line search tries at once

# Newton's method stops when it predicts a smaller gain, in nats. Below the second gain it takes full steps, since
# rounding would mislead a line search.
_CONVERGED_GAIN = 1e-6
_FULL_STEP_GAIN = 1e-2


def _multiply_dense_or_diagonal(matrix: Array, vector: Array) -> Array:
    """Multiply by a matrix, which is stored as a vector if it is diagonal."""
    return matrix * vector if matrix.ndim == 1 else matrix @ vector


class Gaussian(NamedTuple):
    """The distribution N(mean, root rootᵀ). The root is triangular, or diagonal and then stored as a vector."""

    mean: Float[Array, " d"]
    root: Array

    @property
    def variance(self) -> Float[Array, " d"]:
        """The variance of each coordinate."""
        return self.root**2 if self.root.ndim == 1 else jnp.sum(self.root**2, axis=1)

    def draw(self, key: Array) -> Float[Array, " d"]:
        """Draw one sample, which can be differentiated with respect to the mean and the root."""
        return self.mean + _multiply_dense_or_diagonal(
            self.root, jax.random.normal(key, self.mean.shape, self.mean.dtype)
        )

    def kl_divergence(self, prior: Gaussian) -> Float[Array, ""]:
        """Compute KL(self ‖ prior), for a diagonal prior."""
        diagonal = self.root if self.root.ndim == 1 else jnp.diag(self.root)
        second_moments = (self.variance + (self.mean - prior.mean) ** 2) / prior.variance
        return jnp.sum((second_moments - 1) / 2 - jnp.log(diagonal / prior.root))


class Quadratic(NamedTuple):
    """The function slopeᵀ(θ − center) + ½ (θ − center)ᵀ curvature (θ − center).

    `remaining_gain` says in nats how far the center is from the posterior's mode, where that is known.
    """

    center: Float[Array, " d"]
    slope: Float[Array, " d"]
    curvature: Array
    remaining_gain: Scalar | float = 0.0

    def posterior(self, prior: Gaussian) -> Gaussian:
        """Compute the Gaussian posterior for this quadratic loss and a diagonal Gaussian prior N(m₀, S).

        With d = θ − center, the loss is slopeᵀd + ½ dᵀ curvature d, up to a constant.

        The posterior has the covariance

            (curvature + S⁻¹)⁻¹ = √S (I + √S curvature √S)⁻¹ √S.

        A `Gaussian` stores its covariance RRᵀ as the factor R, called `posterior_root`. For the prior, that is the
        vector √S.
        """
        prior_std = prior.root
        is_diagonal = self.curvature.ndim == 1
        if is_diagonal:
            posterior_root = prior_std / jnp.sqrt(1 + self.curvature * prior_std**2)
        else:
            identity = jnp.eye(len(prior_std), dtype=prior_std.dtype)

            # With LLᵀ = I + √S curvature √S, the covariance is √S L⁻ᵀ L⁻¹ √S. So R = √S L⁻ᵀ.
            cholesky_factor = jnp.linalg.cholesky(identity + prior_std[:, None] * self.curvature * prior_std)
            posterior_root = prior_std[:, None] * solve_triangular(cholesky_factor, identity, lower=True).T

        # The mean is one Newton step away from the center of the quadratic.
        log_posterior_gradient = (prior.mean - self.center) / prior_std**2 - self.slope
        newton_step = _multiply_dense_or_diagonal(
            posterior_root, _multiply_dense_or_diagonal(posterior_root.T, log_posterior_gradient)
        )
        return Gaussian(mean=self.center + newton_step, root=posterior_root)

    def expectation_under(self, gaussian: Gaussian) -> Float[Array, ""]:
        """Compute the mean of the quadratic under a Gaussian. Both must be diagonal, or both full."""
        shift = gaussian.mean - self.center
        trace = jnp.vdot(gaussian.root, _multiply_dense_or_diagonal(self.curvature, gaussian.root))
        return self.slope @ shift + (shift @ _multiply_dense_or_diagonal(self.curvature, shift) + trace) / 2


class Langevin(eqx.Module):
    """A method that models a loss by the mean and the variance of a few steps of SGLD. `langevin` makes it."""

    steps: int = eqx.field(static=True)
    burn_in: int = eqx.field(static=True)
    step_size: float
    clip: float
    temperature: float
    max_curvature: float

    def __call__(self, loss: Loss, prior: Gaussian, is_full: bool, key: Array) -> Quadratic:
        """Model a loss by a quadratic, from a few steps of stochastic gradient Langevin dynamics (SGLD).

        The steps begin at the prior's mean. The quadratic's center is the mean of the iterates after the burn-in, and
        its curvature is their inverse covariance. `is_full` chooses a full covariance matrix instead of its diagonal.
        """
        sampler = sgld(self.step_size, self.clip, temperature=self.temperature, key=key)

        def step(t: Array, carry: PyTree) -> PyTree:
            """Take one Langevin step, and update the running mean and sum of squares of the samples."""
            theta, state, mean, squares = carry
            gradient = jax.grad(loss)(theta)

            # The whole task counts as a single example, whose gradient the sampler clips.
            update, state = sampler.update(gradient, state, per_example_gradients=gradient[None])
            theta = theta + update

            # Welford's update of the mean and the sum of squares. During the burn-in the count stays at 1, so the mean
            # is reset to the current point and the sum stays 0.
            count = jnp.maximum(t + 1 - self.burn_in, 1).astype(theta.dtype)
            deviation = theta - mean
            squares += (1 - 1 / count) * (jnp.outer(deviation, deviation) if is_full else deviation**2)
            return theta, state, mean + deviation / count, squares

        zero = jnp.zeros_like(prior.mean)
        initial_carry = (prior.mean, sampler.init(prior.mean), prior.mean, jnp.diag(zero) if is_full else zero)
        _, _, mean, sum_of_squares = jax.lax.fori_loop(0, self.steps, step, initial_carry)

        def clipped_precision(squares: Array) -> Array:
            """Invert the sample variance, with the result limited to the allowed range of curvatures."""
            variance = squares / (self.steps - self.burn_in - 1)
            max_variance = 1 / _MIN_CURVATURE
            min_variance = 1 / self.max_curvature
            clipped_variance = jnp.maximum(jnp.minimum(variance, max_variance), min_variance)
            return 1 / clipped_variance

        # For a full matrix, the inversion and the limits apply to its eigenvalues.
        curvature = (
            _map_eigenvalues(clipped_precision, sum_of_squares) if is_full else clipped_precision(sum_of_squares)
        )
        return Quadratic(center=mean, slope=zero, curvature=curvature)


def langevin(
    steps: int = 10,
    burn_in: int = 3,
    *,
    step_size: float = 1e-3,
    clip: float = 300.0,
    temperature: float = 0.01,
    most_curvature: float = 1e4,
) -> Langevin:
    """Configure `niw_meta` to approximate each task's loss by stochastic gradient Langevin dynamics (SGLD).

    SGLD takes a few steps from the prior's mean. The loss is then approximated by a quadratic. Its center is the mean
    of the iterates, and its curvature is their inverse variance.

    **Arguments:**
    - `steps`: the number of steps.
    - `burn_in`: the number of initial steps that are left out of the mean and the variance.
    - `step_size`, `temperature`: as for `sgld`.
    - `clip`: the largest norm of the gradient. It applies to the loss of the whole task, not to single examples.
    - `most_curvature`: the upper limit of the curvature. This limit matters, because the variance of a few iterates
      mostly shows how far they traveled, and says little about the true curvature.

    The defaults suit a small network. At temperature 1, which samples the likelihood in the long run, ten steps are
    mostly noise.

    **Raises:** `InputError` for numbers that are not positive, and for fewer than two steps after the burn-in.
    """
    check_count("burn_in", burn_in, 0)
    check_count("steps", steps, int(burn_in) + 2)
    check_positive("step_size", step_size)
    check_positive("clip", clip)
    check_positive("temperature", temperature)
    check_positive("most_curvature", most_curvature)
    return Langevin(
        steps=int(steps),
        burn_in=int(burn_in),
        step_size=float(step_size),
        clip=float(clip),
        temperature=float(temperature),
        max_curvature=float(most_curvature),
    )


def fit_laplace_quadratic(loss: Loss, prior: Gaussian, is_full: bool, key: Array | None = None) -> Quadratic:
    """Expand the loss to second order at the mode of the posterior, which Newton's method finds.

    The prior is a diagonal Gaussian with the standard deviations `prior.root`. Negative curvature counts as 0. Unless
    `is_full` is set, only the curvature's diagonal is kept. `key` is unused. The result's `remaining_gain` is the
    decrease, in nats, that one more Newton step predicts.
    """
    # With the prior's standard deviations σ, this matrix has the entries σᵢσⱼ.
    prior_scales = jnp.outer(prior.root, prior.root)

    def negative_log_posterior(theta: Array) -> Array:
        return loss(theta) + jnp.sum((theta - prior.mean) ** 2 / prior.variance) / 2

    def newton_step(carry: tuple[Array, Array, Quadratic]) -> tuple[Array, Array, Quadratic]:
        """Expand the loss at θ, and move toward the minimum of that quadratic plus the prior."""
        count, theta, _ = carry

        # Convert the Hessian to the coordinates θ/σ, set its negative eigenvalues to 0, and convert it back.
        curvature = _map_eigenvalues(jax.nn.relu, prior_scales * jax.hessian(loss)(theta)) / prior_scales
        quadratic = Quadratic(center=theta, slope=jax.grad(loss)(theta), curvature=curvature)
        step = quadratic.posterior(prior).mean - theta
        predicted_gain = step @ (curvature @ step + step / prior.variance) / 2

        # Try the step and its halvings at once. Near the mode take the full step, since rounding would mislead the
        # search.
        step_fractions = 0.5 ** jnp.arange(_STEP_HALVINGS, dtype=theta.dtype)
        trial_points = theta + step_fractions[:, None] * step
        is_near_mode = predicted_gain < _FULL_STEP_GAIN
        best_trial = jnp.where(is_near_mode, 0, jnp.nanargmin(jax.vmap(negative_log_posterior)(trial_points)))
        return count + 1, trial_points[best_trial], quadratic._replace(remaining_gain=predicted_gain)

    def should_continue(carry: tuple[Array, Array, Quadratic]) -> Array:
        count, _, quadratic = carry
        return (count < _MAX_NEWTON_STEPS) & (quadratic.remaining_gain > _CONVERGED_GAIN)

    # The first step overwrites this placeholder, so its arrays only need the right shapes. The infinite gain makes the
    # loop start.
    infinite_gain = jnp.asarray(jnp.inf, prior_scales.dtype)
    placeholder = Quadratic(center=prior.mean, slope=prior.mean, curvature=prior_scales, remaining_gain=infinite_gain)
    _, _, quadratic = jax.lax.while_loop(should_continue, newton_step, (jnp.asarray(0), prior.mean, placeholder))
    return quadratic if is_full else _keep_diagonal_curvature(quadratic, prior_scales)


def _keep_diagonal_curvature(quadratic: Quadratic, scales: Array) -> Quadratic:
    """Replace a quadratic by a quadratic that has the same minimizer, but only the diagonal of the curvature.

    The curvature is multiplied elementwise by `scales` before its pseudoinverse is taken, and so is the result.
    """
    pseudoinverse = scales * jnp.linalg.pinv(scales * quadratic.curvature, hermitian=True)
    minimizer = quadratic.center - pseudoinverse @ quadratic.slope
    return Quadratic(
        center=minimizer,
        slope=jnp.zeros_like(minimizer),
        curvature=jnp.diag(quadratic.curvature),
        remaining_gain=quadratic.remaining_gain,
    )


def _map_eigenvalues(function: Callable[[Array], Array], matrix: Array) -> Array:
    eigenvalues, eigenvectors = jnp.linalg.eigh(matrix)
    return (eigenvectors * function(eigenvalues)) @ eigenvectors.T
