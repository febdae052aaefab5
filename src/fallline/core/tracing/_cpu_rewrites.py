"""Rewrite a program for XLA's CPU backend: make its convolutions channels-last, and merge its passes in PyTorch.

That backend calls its optimized kernels only for channels-last convolutions. It transposes other ones to this layout,
but not in the body of a loop or a branch, where it emits nested scalar loops instead. The gradient of every
convolution has another layout, so training in a `while_loop` would take several to a hundred times as long as the same
step under `jit`. Here the transposes are written into the jaxpr.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import cast

import jax
import jax.extend.core as jex
import numpy as np
from jax import lax

from ._merged_passes import merge_passes
from ._traversal import Atom, array_type

__all__ = ["optimized_for_cpu"]


def optimized_for_cpu[**Arguments, Result](function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Decorate a JAX function that returns arrays, so that on a CPU its program gets these rewrites.

    Apply it outside of `grad` and `vmap`, which make new convolutions, and inside of `jit`.
    """

    @functools.wraps(function)
    def wrapper(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        if jax.default_backend() != "cpu":
            return function(*args, **kwargs)
        closed, output_shapes = jax.make_jaxpr(lambda: function(*args, **kwargs), return_shape=True)()
        # A jaxpr of another version's layout stays as it is: slower, but right.
        with contextlib.suppress(AttributeError, KeyError, TypeError, ValueError):
            closed = cast(jex.Jaxpr, _rewrite(closed))
        return jax.tree.unflatten(jax.tree.structure(output_shapes), jex.jaxpr_as_fun(closed)())

    return wrapper


def _rewrite(value: object) -> object:
    """Merge the passes and transpose the convolutions in a jaxpr, or in a parameter of an equation.

    Without any, the very same object is returned, which keeps JAX's caches valid.
    """
    if isinstance(value, jex.Jaxpr):
        eqns = [new_eqn for eqn in merge_passes(value) for new_eqn in _rewrite_equation(eqn)]
        return value if _are_identical(eqns, value.eqns) else value.replace(eqns=eqns)
    if type(value) is tuple:  # the branches of a `cond`
        items = tuple(map(_rewrite, value))
        return value if _are_identical(items, value) else items
    return value


def _are_identical(new: Sequence[object], old: Sequence[object]) -> bool:
    return len(new) == len(old) and all(a is b for a, b in zip(new, old, strict=True))


def _rewrite_equation(eqn: jex.JaxprEqn) -> list[jex.JaxprEqn]:
    if eqn.primitive is lax.conv_general_dilated_p:
        return _make_channels_last(eqn)
    params = {name: _rewrite(value) for name, value in eqn.params.items()}
    if _are_identical(list(params.values()), list(eqn.params.values())):
        return [eqn]
    return [eqn.replace(params=params)]


def _make_channels_last(eqn: jex.JaxprEqn) -> list[jex.JaxprEqn]:
    """Replace a convolution by one in the layout NHWC, HWIO → NHWC, with transposes before and after it.

    Return the equations that take its place. A convolution that has this layout already, or is sharded, is kept.
    """
    # A layout lists the axis of each role: batch (or output channel), input channel, and then the spatial axes.
    old_layout = eqn.params["dimension_numbers"]
    last_axis = len(old_layout.lhs_spec) - 1
    image_spec = (0, last_axis, *range(1, last_axis))
    kernel_spec = (last_axis, last_axis - 1, *range(last_axis - 1))
    new_layout = lax.ConvDimensionNumbers(lhs_spec=image_spec, rhs_spec=kernel_spec, out_spec=image_spec)

    image, kernel = eqn.invars
    (output,) = eqn.outvars
    is_sharded = any(axis is not None for atom in (image, kernel, output) for axis in array_type(atom).sharding.spec)
    if old_layout == new_layout or is_sharded or eqn.params.get("out_sharding") is not None:
        return [eqn]

    def transpose(source: Atom, target: jex.Var, axes: tuple[int, ...]) -> jex.JaxprEqn:
        return eqn.replace(primitive=lax.transpose_p, invars=[source], outvars=[target], params={"permutation": axes})

    # Both layouts are triples for the image, the kernel and the output, so this gives a permutation for each.
    image_axes, kernel_axes, output_axes = map(_find_permutation, old_layout, new_layout)
    new_image = _make_transposed_variable(image, image_axes)
    new_kernel = _make_transposed_variable(kernel, kernel_axes)
    new_output = _make_transposed_variable(output, output_axes)
    new_params = {**eqn.params, "dimension_numbers": new_layout}
    return [
        transpose(image, new_image, image_axes),
        transpose(kernel, new_kernel, kernel_axes),
        eqn.replace(invars=[new_image, new_kernel], outvars=[new_output], params=new_params),
        transpose(new_output, output, _find_permutation(new_layout.out_spec, old_layout.out_spec)),
    ]


def _find_permutation(source_spec: Sequence[int], target_spec: Sequence[int]) -> tuple[int, ...]:
    """Return the axes for a transpose that moves each role from its axis in one layout to its axis in the other."""
    return tuple(source_spec[role] for role in np.argsort(target_spec))


def _make_transposed_variable(atom: Atom, axes: tuple[int, ...]) -> jex.Var:
    old_type = array_type(atom)
    return jex.Var(old_type.update(shape=tuple(old_type.shape[axis] for axis in axes)))
