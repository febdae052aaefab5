"""FedZO: federated averaging with gradients from finite differences, the baseline of FZooS."""

from __future__ import annotations

from typing import ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.errors import check_count, check_positive
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Batch
from ..distributed.protocol.method import choose_tunable_settings
from ..parts._number_types import Scalar
from .local import ClientContext, FedAvg, LocalOptions, make_fed_avg_fields

__all__ = ["fed_zo"]


_DEFAULT_STEP_SIZE = 0.01  # of Adam
_DEFAULT_RADIUS = 0.01


class FedZO(FedAvg):
    """The method of `fed_zo`."""

    differentiates: ClassVar[bool] = False

    radius: Scalar
    directions: int = eqx.field(static=True)

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        """Estimate the gradient at y by forward differences along random orthonormal directions."""
        center = trees.flatten(y)
        size = len(center)
        count = min(self.directions, size)
        directions = jax.random.orthogonal(key, size, m=count, dtype=center.dtype).T

        def batch_loss(point: Array) -> Array:
            return jnp.sum(batch.weights * context.client.problem.local_losses(trees.unflatten(point, y), batch.rows))

        values = jax.lax.map(batch_loss, jnp.vstack([center, center + self.radius * directions]))
        coefficients = size / count * (values[1:] - values[0]) / self.radius  # the first factor removes the bias
        return values[0], trees.unflatten(coefficients @ directions, y)

    def calls_per_step(self, x: PyTree) -> Calls:
        return Calls(local_value=1 + min(self.directions, trees.flat_size(x)))


def fed_zo(
    step_size: ScalarOrSchedule | None = None,
    directions: int = 20,
    *,
    radius: float | None = None,
    **options: Unpack[LocalOptions],
) -> FedZO:
    """FedZO, a method for `train` that never differentiates the loss: g = d/q Σ u (f(y + μu) − f(y))/μ on each batch.

    **Arguments:**
    - `directions`: q, the number of random orthonormal u; at most the d coordinates are used.
    - `radius`: μ, in the units of x.
    - `step_size`, `options`: as for `fed_avg`, which names the errors too; the optimizer is Adam by default.

    Step size and μ are 0.01 by default. If neither they nor an optimizer are given, `train` takes them in variables
    that it measures without derivatives.

    **Source:** W. Fang and others, *Communication-Efficient Stochastic Zeroth-Order Optimization for Federated
    Learning*, 2022 (arXiv 2201.09531), with the directions and the optimizer that the authors of FZooS gave it.
    """
    check_count("directions", directions, 1)
    tunable = choose_tunable_settings(step_size, radius, is_plain="optimizer" not in options)
    if step_size is None:
        step_size = _DEFAULT_STEP_SIZE
    if radius is None:
        radius = _DEFAULT_RADIUS
    check_positive("radius", radius)

    fields = make_fed_avg_fields(step_size, {"optimizer": optax.adam, **options})
    fields["tunable"] = tunable
    return FedZO(**fields, radius=1.0 * radius, directions=int(directions))
