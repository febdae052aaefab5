"""Whether a private run has approached a minimum, judged by the noisy means of clipped gradients that it has released.

Three signs speak against a model. The gradient is still about as long as at the start, so the steps are too short for
the targets, or they jump across a narrow valley. Or the gradient points away from the initial model x₀. A convex loss
has f(x) − f(x₀) ≤ ⟨∇f(x), x − x₀⟩, so this happens wherever the loss has risen. Or successive gradients oppose each
other, so that the model swings widely while the clipping hides how high its loss is.

Clipped gradients can also cancel at a high loss. Only the noisy changes of the losses show that.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int

from ..core.arrays import trees
from ..parts._number_types import Scalar
from ._loss_change import NUM_BINS, NoisyMean

# Near a minimum, clipped gradients cancel to about a tenth of their radius. A mean above this fraction is far from it.
MAX_FINAL_GRADIENT = 0.25

# A longer gradient is accepted if it has fallen below this fraction of the first one. Clipping hides most of a descent.
_MAX_REMAINING_GRADIENT = 0.95

# A good run may oscillate about its minimum, with a gradient of up to this fraction of the first one.
_MAX_OSCILLATING_GRADIENT = 0.5

# Clipping and the end of a step move a good model a little beyond the minimum, up to this fraction of the radius.
_MAX_OUTWARD_SLOPE = 0.03

# Successive gradients oppose each other if their mean product is below minus this fraction of the first squared norm,
# and below minus the square of a tenth of the radius. On public tables, good runs with default steps stay above both.
_MAX_RELATIVE_REVERSAL = 0.15
_MAX_REVERSAL = 0.01

# A swing below this fraction of the distance from the start is harmless, as in the narrow valley of an exact fit.
_MAX_RELATIVE_SWING = 0.05

NOISE_MARGIN = 4  # in standard deviations, which noise alone exceeds with a probability below 0.04%


class GradientTrend(NamedTuple):
    """A summary of the noisy gradients g, in units of their clipping radius, of a run from the flat model `start`.

    `first_square` is the first ‖g‖². `square` and `outward_slope` are moving averages of ‖g‖² and of the component of g
    along x − `start`. Their noise is at most that of a mean of `window` gradients. `previous_slope` is
    `outward_slope` before the last gradient. `reversal` is the moving average of −⟨g, previous g⟩. The squares are
    without the expected square of their noise.

    `histogram` and `capped_change` are the two noisy summaries of the changes of the losses; see `_loss_change`.
    """

    start: Float[Array, " d"]
    num_gradients: Int[Array, ""]
    window: Float[Array, ""]
    first_square: Float[Array, ""]
    square: Float[Array, ""]
    outward_slope: Float[Array, ""]
    previous_slope: Float[Array, ""]
    last_gradient: Float[Array, " d"]
    reversal: Float[Array, ""]
    histogram: NoisyMean
    capped_change: NoisyMean

    @staticmethod
    def begin(start: Float[Array, " d"]) -> GradientTrend:
        """Return the summary of no gradients."""
        zero = jnp.zeros((), trees.real_dtype(start))
        no_gradient = jnp.zeros_like(start)
        no_changes = NoisyMean.begin((NUM_BINS,), zero.dtype), NoisyMean.begin((), zero.dtype)
        return GradientTrend(start, jnp.int32(0), zero + 1, zero, zero, zero, zero, no_gradient, zero, *no_changes)

    @property
    def can_be_judged(self) -> Bool[Array, ""]:
        """Whether there are two gradients to compare."""
        return self.num_gradients > 1

    def add(
        self, x: Float[Array, " d"], gradient: Float[Array, " d"], noise_std: Scalar, max_window: Scalar
    ) -> GradientTrend:
        """Include the noisy `gradient` at x. The averages forget gradients that are more than `max_window` back."""
        displacement = x - self.start
        distance = trees.norm(displacement)
        slope = jnp.vdot(displacement, gradient).real / jnp.where(distance > 0, distance, 1)
        square = trees.norm(gradient) ** 2 - gradient.size * noise_std**2
        reversal = -jnp.vdot(self.last_gradient, gradient).real

        count = self.num_gradients + 1
        window = jnp.clip(max_window, 1, count)
        return self._replace(
            num_gradients=count,
            window=window,
            first_square=jnp.where(count == 1, square, self.first_square),
            square=self.square + (square - self.square) / window,
            outward_slope=self.outward_slope + (slope - self.outward_slope) / window,
            previous_slope=self.outward_slope,
            last_gradient=jnp.where(jnp.isnan(reversal), 0, gradient),  # This order lets XLA overwrite it in place.
            reversal=self.reversal + (reversal - self.reversal) / window,
        )

    def shows_failure(self, noise_std: Scalar) -> Bool[Array, ""]:
        """Whether one of the first two signs is beyond doubt, for this deviation of the noise in a gradient's entry."""
        noise_of_average = noise_std / jnp.sqrt(self.window)
        max_square = jnp.maximum(MAX_FINAL_GRADIENT**2, _MAX_REMAINING_GRADIENT**2 * self.first_square)
        is_still_long = self.square > self._add_noise_margin(max_square, noise_std)

        max_slope = _MAX_OUTWARD_SLOPE + NOISE_MARGIN * noise_of_average
        is_small_oscillation = (self.previous_slope < max_slope) & (
            self.square < _MAX_OSCILLATING_GRADIENT**2 * self.first_square
        )
        points_outward = (self.outward_slope > max_slope) & ~is_small_oscillation
        return self.can_be_judged & (is_still_long | points_outward)

    def swings_widely(self, x: Float[Array, " d"], swing: Scalar, noise_std: Scalar) -> Bool[Array, ""]:
        """Whether the third sign is beyond doubt, for a final model x that moves by `swing` between two gradients."""
        max_reversal = jnp.maximum(_MAX_REVERSAL, _MAX_RELATIVE_REVERSAL * self.first_square)
        is_wide = swing > _MAX_RELATIVE_SWING * trees.norm(x - self.start)
        return is_wide & (self.reversal > self._add_noise_margin(max_reversal, noise_std))

    def _add_noise_margin(self, square: Array, noise_std: Scalar) -> Float[Array, ""]:
        """Return a limit for an average of products of noisy gradients, whose true value is at most `square`.

        For a true gradient of the squared norm s, such a product has a variance of at most σ² (4 s + 2 d σ²).
        """
        deviation = noise_std * jnp.hypot(2 * jnp.sqrt(square), math.sqrt(2 * self.start.size) * noise_std)
        return square + NOISE_MARGIN * deviation / jnp.sqrt(self.window)
