"""Maps between point clouds that a network gives, and the costs that they are judged by."""

from __future__ import annotations

import functools
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays._columns import ColumnNames, reorder_columns
from ..core.arrays.inputs import as_floats
from ..core.compilation.compiling import jit_adaptive_effort
from ..core.errors import InputError, check_finite_number, is_traced
from ..core.results._references import NOT_RECORDED
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..parts.endings import ended
from ..parts.nets import Perceptron
from .cost import Pair

__all__ = ["Frame", "MongeMap", "check_points", "make_cost_function", "read_cost_power"]

_MAX_POWER = 10  # higher powers of ordinary distances overflow in float32
_SPHERE_TOLERANCE = 1e-3  # how far from 1 the length of a point on the sphere may be


@functools.cache
def _distance_power(power: float) -> Pair:
    """Make the cost ‖x − y‖^p, with the derivative 0 where both points are the same."""

    def cost(x: Array, y: Array) -> Array:
        squares = jnp.sum((x - y) ** 2)
        return jnp.where(squares > 0, jnp.where(squares > 0, squares, 1) ** (power / 2), 0)

    return cost


def _angle(x: Array, y: Array) -> Array:
    """Compute the angle between two points on the unit sphere, accurately also if it is near 0 or π."""
    product = jnp.sum((x - y) ** 2) * jnp.sum((x + y) ** 2)  # 4 sin²
    is_positive = product > jnp.finfo(product.dtype).tiny
    sine = jnp.where(is_positive, jnp.sqrt(jnp.where(is_positive, product, 1)) / 2, 0)  # with a finite derivative at 0
    return jnp.arctan2(sine, jnp.vdot(x, y))


def make_cost_function(cost: float | str | Pair) -> Pair:
    """Return the cost as a function of two points. The same cost gives the same object, which compiles only once.

    **Raises:** `InputError` for anything but a number of at least 1, "sphere", and a function.
    """
    if callable(cost):
        return cost
    if isinstance(cost, str) and cost == "sphere":
        return _angle
    return _distance_power(read_cost_power(cost))


def read_cost_power(cost: float | str) -> float:
    """Check and return the power p of the cost ‖x − y‖^p."""
    if isinstance(cost, str) or is_traced(cost):
        raise InputError(
            "cost", got=repr(cost), expected="a number of at least 1, 'sphere', or a function of two points"
        )
    check_finite_number("cost", cost)
    if not 1 <= cost <= _MAX_POWER:
        raise InputError("cost", got=cost, expected=f"a power of the distance, from 1 to {_MAX_POWER}")
    return float(cost)


def check_points(argument: str, x: ArrayLike, cost: object, columns: int | None = None) -> Any:
    """Convert points of shape (n, d), with d equal to `columns` if given. For the cost "sphere" they have length 1."""
    expected = f"points of shape (n, {'d' if columns is None else columns})"
    points = as_floats(argument, x, expected, ndim=2)
    if columns not in (None, points.shape[1]):
        raise InputError(argument, got=trees.describe_array(points), expected=expected)
    if isinstance(cost, str) and not is_traced(points):
        lengths = np.linalg.norm(np.asarray(points), axis=1)
        if np.max(np.abs(lengths - 1)) > _SPHERE_TOLERANCE:
            raise InputError(
                argument, got=f"lengths from {lengths.min():.3g} to {lengths.max():.3g}", expected="points of length 1"
            )
    return points


class Frame(eqx.Module):
    """How a network F becomes a map, of points that are centered and scaled to a standard deviation of 1.

    | `form`         | T(x)                                             |
    |----------------|--------------------------------------------------|
    | "free"         | F(x)                                             |
    | "residual"     | x + F(x)                                         |
    | "structured"   | x − ∇h*(F(x)), for the cost h(x − y) = ‖x − y‖^p |

    With F = 0 the last two move the whole cloud by the difference of the means. On the sphere T(x) gets length 1. The
    standard `deviations` of the two clouds are numbers, or vectors where the coordinates have different units.
    """

    source_mean: Float[Array, " d"]
    target_mean: Float[Array, " d"]
    deviations: tuple[Any, Any]
    power: float = eqx.field(static=True)
    form: str = eqx.field(static=True)
    on_sphere: bool = eqx.field(static=True)

    def apply_map(self, network: Perceptron, x: Float[Array, "n d"]) -> Float[Array, "n d"]:
        """Apply the map T that the network F defines to the points x.

        F works on standardized points. Apart from shifts and units, T(x) depends on `form`:

            "free":  F(x)        "residual":  x + F(x)        "structured":  x − ∇h*(F(x))

        Here ∇h* is the inverse of the gradient of the cost h(z) = ‖z‖^power. With `on_sphere`, the first two forms
        normalize T(x) to the length 1.
        """
        source_deviation, target_deviation = self.deviations
        output = jax.vmap(network)((x - self.source_mean) / source_deviation)
        length_unit = jnp.maximum(source_deviation, target_deviation)
        if self.form == "structured":
            # Add ∇h(mean_shift) to the output. An output of 0 then gives ∇h*(∇h(mean_shift)) = mean_shift, so that T
            # moves the source mean onto the target mean.
            mean_shift = (self.source_mean - self.target_mean) / length_unit
            cost_gradient_at_mean_shift = _compute_cost_gradient(mean_shift, self.power)
            return x - length_unit * _invert_cost_gradient(output + cost_gradient_at_mean_shift, self.power)

        if self.form == "free":
            y = self.target_mean + target_deviation * output
        else:
            y = self.target_mean + (x - self.source_mean + length_unit * output)
        return y / _smooth_norm(y) if self.on_sphere else y


def _compute_cost_gradient(z: Array, power: float) -> Array:
    """Compute ∇h(z) = p ‖z‖^(p−2) z for the cost h(z) = ‖z‖^p."""
    return power * _smooth_norm(z) ** (power - 2) * z


def _invert_cost_gradient(w: Array, power: float) -> Array:
    """Compute ∇h*(w), the z with ∇h(z) = w, for the cost h(z) = ‖z‖^p."""
    length = _smooth_norm(w)
    return (length / power) ** (1 / (power - 1)) * w / length


def _smooth_norm(z: Array) -> Array:
    """Compute the norm along the last axis, raised slightly so that it is positive and differentiable at 0."""
    return jnp.sqrt(jnp.sum(z**2, axis=-1, keepdims=True) + jnp.finfo(z.dtype).eps ** 2)


class MongeMap(eqx.Module, Result):
    """A map T that was learned from two point clouds: `T(x)` moves any others.

    **Fields:**
    - `misfit`: how far the moved points are from being distributed like the targets, from 0 to 1: D/(D + 2s), for their
      energy distance D and the mean distance s of two targets. Two samples of n points of the same distribution have
      about 1/n.
    - `cost`: the mean cost of c(x, T(x)).
    - `excess`: the fraction of it that another map between the same points would save: the exact Monge gap over the
      cost.

    With at least 100 points in each cloud, all three are measured on points that the training has not seen until then.
    Of a fit to an assignment only the sources are left out.

    It is a `Result` whose `x` is the map itself. Its quality is the misfit of standardized coordinates. For a success
    that is below `allowed`, below that of not moving if the clouds differ, and not clearly above an affine map's.
    `units`: what the coordinates are divided by for the network and the costs; `names`: those of a data frame.
    """

    network: Perceptron
    frame: Frame
    misfit: float
    cost: float
    excess: float
    units: float | np.ndarray = 1.0
    allowed: float = 1.0
    standardized_misfits: tuple[float, float] = (0.0, 1.0)  # of the moved and of the unmoved points
    ending: Ending = eqx.field(static=True, default=Ending.STEP_LIMIT)
    steps: int = eqx.field(static=True, default=0)

    warnings: tuple[str, ...] = eqx.field(static=True, default=())
    names: ColumnNames = eqx.field(static=True, default=())
    algorithm_ids: tuple[str, ...] = eqx.field(static=True, default=NOT_RECORDED)
    _is_outdone: bool = eqx.field(static=True, default=False)  # by a simple map, which a warning names

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids

    @property
    def x(self) -> MongeMap:
        return self

    @property
    def status(self) -> Status:
        return ended("monge_gap", self.ending, self.steps)

    @property
    def success(self) -> bool:
        return bool(max(self.misfit, self.standardized_misfits[0]) <= self.allowed) and not self._is_outdone

    @property
    def quality(self) -> Quality:
        moved, unmoved = map(float, self.standardized_misfits)
        return Quality("standardized misfit", moved, unmoved, "not moving")

    def __call__(self, x: ArrayLike) -> Float[Array, "n d"]:
        """Move points of shape (n, d).

        **Raises:** `InputError` for points of another dimension.
        """
        cost = "sphere" if self.frame.on_sphere else None
        points = jnp.asarray(check_points("x", reorder_columns("x", x, self.names), cost, len(self.frame.source_mean)))
        return _move_in_units(self.frame, self.network, points, jnp.asarray(self.units, points.dtype))

    def __str__(self) -> str:
        return self.summary(
            f"map of points with {len(self.frame.source_mean)} coordinates: misfit {float(self.misfit):.2g} (0 to 1), "
            f"cost {float(self.cost):.4g}, of which {float(self.excess):.1%} could be saved"
        )


@jit_adaptive_effort
def _move_in_units(frame: Frame, network: Perceptron, x: Array, units: Array) -> Array:
    return units * frame.apply_map(network, x / units)
