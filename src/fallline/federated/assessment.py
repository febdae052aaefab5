"""Whether a training worked, judged at its final model; and what in the data may be why not.

A small model is tested by a step along its whitened gradient: if that lowers the training loss much, the model is no
minimum. Any model must be better than a constant prediction or its start, and no worse than the start.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core import trees
from ..distributed.federation import Method
from ..distributed.slopes import with_mean_inputs
from ..parts.scaling import column_names, column_scales
from .clients import Clients, as_clients
from .conditioning import NO_DERIVATIVE, Conditioned, Sample, is_small, whitened_gradients

__all__ = ["Causes", "causes_in", "shortfalls"]

_SHARE = 0.1  # of the loss, by which a usable model may be above another one
# Of what a model gains over a constant, the share that it may leave: the loss of separable classes has no minimum.
_OF_GAIN, _OF_GAIN_LOOSELY = 1e-3, 0.1
_LENGTHS = 2.0 ** np.arange(-8, 8)  # of the steps that are tried, in whitened variables
_MOST_CLASSES = 100
_UNEVEN, _OUTLYING = 30.0, 1e3  # in standard deviations
_RESOLVED = 100  # the least roundings in a standard deviation


@eqx.filter_jit
def _value(problem: Clients, z: PyTree, is_personal: bool) -> Float[Array, ""]:
    if not is_personal:
        return problem.value(z)
    return jnp.sum(jnp.where(problem.weights > 0, problem.weights * problem.personal_values(z), 0))


def shortfalls(posed: Conditioned, z: PyTree, sample: Sample, *, is_personal: bool) -> tuple[str, ...]:
    """Why the model z, in the variables of `posed`, cannot be used; nothing if it can. Personal models are stacked."""
    problem, method = posed.problem, posed.method
    is_method, direction = isinstance(method, Method), None
    differentiates = not is_method or method.differentiates
    is_tried = (differentiates or method.measured == "variables") and not (is_method and method.inherited())
    if is_tried and not is_personal and is_small(problem, z, sample):
        with contextlib.suppress(*NO_DERIVATIVE):
            if (measured := whitened_gradients(problem, z, sample.pooled, differentiates)) is not None:
                direction = measured[0] @ measured[1] / measured[2]
    value, start = float(_value(problem, z, is_personal)), float(_value(problem, posed.start, False))
    constant = start
    if (blind := with_mean_inputs(problem.rows)) is not None:
        without = eqx.tree_at(lambda p: p.rows, problem, jax.device_put(blind))
        constant = float(_value(without, z, is_personal))
    if not np.isfinite(value):
        return ("the training loss is not finite",)
    if _is_above(value, start, _OF_GAIN * (constant - start)):
        return (f"the training loss rose from {start:.4g} to {value:.4g}: the step size may be too large",)
    if direction is not None:
        tried = (trees.unflatten(point, z) for point in np.asarray(trees.flatten(z)) - _LENGTHS[:, None] * direction)
        least = np.fmin.reduce([value, *(float(_value(problem, point, False)) for point in tried)])
        is_loose = (is_method and not method.minimizes) or _has_classes(sample.pooled.rows)
        if _is_above(value, least, (_OF_GAIN_LOOSELY if is_loose else _OF_GAIN) * (constant - least)):
            return (f"no minimum: one step on all clients' data lowers the training loss {value:.4g} to {least:.4g}",)
    elif blind is not None and not value < constant - _OF_GAIN * abs(constant):
        return (f"the training loss {value:.4g} is no better than that of a constant prediction, {constant:.4g}",)
    return ()


def _is_above(value: float, other: float, allowed: float) -> bool:
    return value - other > np.fmax(_SHARE * abs(other), allowed)


def _has_classes(rows: PyTree) -> bool:
    """Whether the smallest array of the data has a few whole numbers."""
    leaves = jax.tree.leaves(rows)
    targets = min(reversed(leaves), key=np.size)
    is_whole = len(leaves) > 1 and not np.iscomplexobj(targets) and np.all(targets == np.round(1.0 * targets))
    return bool(is_whole and len(np.unique(targets)) <= np.clip(len(targets) // 10, 2, _MOST_CLASSES))


class Causes(NamedTuple):
    """Sentences on the columns of the data: those that no change of variables cures, and those on their units."""

    lasting: tuple[str, ...]
    of_units: tuple[str, ...]


def causes_in(clients: Sequence[PyTree], dtype: Any) -> Causes:
    """Look at the first table of the clients' data as it was given, before it is rounded to the run's precision."""
    with jax.enable_x64(True):
        wide = [jax.tree.leaves(own) for own in as_clients(clients)]
    place = next((i for i, a in enumerate(wide[0]) if a.ndim == 2 and a.dtype.kind in "iuf"), None)
    if place is None:
        return Causes((), ())
    rows = np.concatenate([own[place] for own in wide])
    if len(rows := rows[np.isfinite(rows).all(axis=1)]) < 2:
        return Causes((), ())
    scales = column_scales(rows[:: max(1, rows.size // 2**20)])
    table = next((a for a in jax.tree.leaves(clients[0]) if len(getattr(a, "columns", ())) == rows.shape[1]), None)
    names, varies, far = np.array(column_names(table, rows.shape[1])), ~scales.constant, np.abs(scales.center)
    reach = np.maximum(rows.max(axis=0) - scales.center, scales.center - rows.min(axis=0))

    def said(text: str, chosen: np.ndarray) -> tuple[str, ...]:
        some = names[chosen & varies]
        return (text.format(", ".join(some[:4]) + ", …" * (len(some) > 4)),) * bool(len(some))

    is_rounded = scales.scale < _RESOLVED * np.finfo(dtype).eps * far
    lasting = said("the precision of the run hides how {} varies: subtract a typical value", is_rounded)
    lasting += said("an outlier in {} hides the other values: clip or transform it", reach > _OUTLYING * scales.scale)
    of_units = said("the origin is far from the values of {}", far > _UNEVEN * scales.scale)
    of_units += said("the units of {} are far smaller than those of others", _UNEVEN * reach < reach.max())
    if not of_units and not 1 / _UNEVEN < scales.scale.max(initial=0, where=varies) < _UNEVEN:
        of_units = said("the scale of {} is far from 1", varies)
    return Causes(lasting, of_units)
