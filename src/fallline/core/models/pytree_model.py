"""The adapter for JAX: Equinox and Flax NNX models, and plain pytrees. Points are pytrees of the parameters."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PRNGKeyArray, PyTree

from ..arrays import inputs, trees
from ..errors import InputError, summarize_error
from ..objectives.problem import Objective
from ..running.setup import as_random_key
from .model import Layer, Model, Vector
from .tensors import without_tensors

__all__ = ["PytreeModel"]

_EXPECTED_LOSS = (
    "a function of the model and a batch; where the model is in training mode (dropout), of a key too: or else call "
    "`model.eval()` or `equinox.nn.inference_mode(model)`"
)


class PytreeModel(Model):
    """A JAX model. Its loss and derivatives are compiled once for each shape of batch."""

    def __init__(self, model: PyTree, loss: Callable[..., Array], key: PRNGKeyArray | int | None):
        """Separate the parameters `x` from the rest of the model, and describe their layers."""
        self._loss = loss
        self._takes_key = _takes_key(loss)
        self.x, self._rebuild = inputs.split_parameters(model, name="model", training=self._takes_key)
        self._loss_at = functools.partial(_call_loss, loss, self._rebuild)  # one object, so that it is compiled once
        self.size, self.dtype = trees.flat_size(self.x), np.dtype(trees.real_dtype(self.x))
        self.layers = _describe_layers(self.x, model)
        self._root_key = as_random_key(key, "the loss")
        self._keys = {}
        self._checked_signatures = set[object]()

    def _loss_arguments(self, batch: PyTree, seed: int) -> tuple[PyTree, Array | None]:
        """Return the batch, and the key of a seed if the loss takes one."""
        if self._takes_key and seed not in self._keys:
            self._keys[seed] = jax.random.fold_in(self._root_key, seed)
        return batch, self._keys.get(seed)

    def kept(self, batch: PyTree, name: str) -> PyTree:
        batch = inputs.as_arrays(without_tensors(batch))
        return jax.tree.map(lambda a: np.array(a) if eqx.is_array(a) and not trees.is_random_key(a) else a, batch)

    def uncompiled_loss(self, x: PyTree, batch: PyTree, seed: int) -> Array:
        """Evaluate the loss without compiling it, so that the caller can trace it."""
        with jax.ensure_compile_time_eval():  # the key is kept
            arguments = self._loss_arguments(batch, seed)
        return self._loss_at(x, *arguments)

    def with_loss(self, function: Callable[[PyTree, PyTree], Array]) -> PytreeModel:
        """Return a model with the same parameters and another loss, which takes a point and a batch."""
        model = copy.copy(self)
        model._loss = function
        model._takes_key = False
        model._keys = {}
        model._rebuild = jax.tree_util.Partial(lambda x: x)
        model._loss_at = functools.partial(_call_loss, function, model._rebuild)
        return model

    def check(self, batch: PyTree, name: str) -> None:
        """Trace the loss on a batch of new shapes, and raise `InputError` if it fails or is no real scalar.

        `name` stands for the batch in messages. Nothing is computed, and the shapes and dtypes that have passed are
        remembered, so that each is traced only once.
        """
        signature = trees.shapes_and_dtypes(batch)
        if signature in self._checked_signatures:
            return

        label = getattr(self._loss, "__name__", "the loss")
        try:
            result = eqx.filter_eval_shape(self._loss_at, self.x, *self._loss_arguments(batch, 0))
        except Exception as error:
            if self._checked_signatures:  # the loss took another batch, so this one is at fault
                shapes = ", ".join(map(trees.describe_array, jax.tree.leaves(batch)))
                got = f"{shapes}, for which the loss fails with {summarize_error(error)}"
                raise InputError(name, got, expected="a batch that the loss takes, as it does the first") from error
            raise InputError(
                "loss", got=f"{label}, which fails with {summarize_error(error)}", expected=_EXPECTED_LOSS
            ) from error
        if getattr(result, "shape", None) != () or not jnp.issubdtype(result.dtype, jnp.floating):
            raise InputError(
                "loss",
                got=f"{jax.tree.map(trees.describe_array, result)} from {label}",
                expected="a real scalar: the mean",
            )
        self._checked_signatures.add(signature)

    def loss(self, x: PyTree, batch: PyTree, seed: int) -> Array:
        return _value(self._loss, self._rebuild, x, *self._loss_arguments(batch, seed))

    def gradient(self, x: PyTree, batch: PyTree, seed: int) -> tuple[Array, Array]:
        return _gradient(self._loss, self._rebuild, x, *self._loss_arguments(batch, seed))

    def product(self, x: PyTree, v: Vector, batch: PyTree, seed: int) -> Array:
        return _hessian_product(self._loss, self._rebuild, x, v, *self._loss_arguments(batch, seed))

    def flat(self, x: PyTree) -> np.ndarray:
        return np.asarray(_flatten(x))

    def point(self, flat: Vector) -> PyTree:
        return _unflatten(flat, self.x)

    def moved(self, x: PyTree, change: Vector) -> PyTree:
        return _add_vector(x, change)

    def objective(self, batch: PyTree, seed: int) -> Objective:
        """Return the loss on one batch as a problem, whose program can be read."""
        return Objective(self._loss_at, self._loss_arguments(batch, seed))


def _takes_key(loss: Callable) -> bool:
    """Whether the loss has a third argument, which is no option with a value of its own."""
    try:
        bound = inspect.signature(loss).bind(None, None, None)
    except TypeError:
        return False
    except ValueError:  # a function without a signature
        return True
    third = bound.signature.parameters[list(bound.arguments)[-1]]
    return third.default is None or third.default is third.empty


def _format_path(path: jax.tree_util.KeyPath) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value")


def _describe_layers(x: PyTree, model: PyTree) -> tuple[Layer, ...]:
    """Describe each array of a JAX model's parameters `x` as a `Layer`, in the order of the flat vector.

    A layer has the array's name, its slice of that vector, its shape, the axis that counts its units (the output
    neurons), and the role "embedding" where it is an embedding table.
    """

    def find_paths(kind: type) -> list[str]:
        """Return the paths of the outermost nodes of this type in the model."""
        nodes = jax.tree_util.tree_leaves_with_path(model, is_leaf=lambda node: isinstance(node, kind))
        return [_format_path(path) for path, node in nodes if isinstance(node, kind)]

    # Equinox's layers have their units along the first axis of the weights; others, such as x @ W, along the last.
    unit_axis = 0 if find_paths(eqx.Module) else -1
    embedding_names = {f"{path}.weight" for path in find_paths(eqx.nn.Embedding)}

    # Equinox's embedding tables are known by their class, and others by their name.
    layers = []
    offset = 0
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        name = _format_path(path) or "x"
        is_embedding = name in embedding_names or (name.endswith("embedding") and np.ndim(leaf) == 2)
        role = "embedding" if is_embedding else ""
        layers.append(Layer(name, slice(offset, offset + leaf.size), np.shape(leaf), unit_axis, role))
        offset += leaf.size
    return tuple(layers)


def _call_loss(loss: Callable, rebuild: Callable, x: PyTree, batch: PyTree, key: Array | None) -> Array:
    """Evaluate `loss` on the model that `rebuild` makes of the parameters `x`, with the key if there is one."""
    if key is None:
        return loss(rebuild(x), batch)
    # A Flax model carries its random keys; they follow the batch's own.
    rebuild = jax.tree.map(lambda a: jax.random.fold_in(key, 0) if _is_key(a) else a, rebuild)
    return loss(rebuild(x), batch, key)


def _is_key(leaf: PyTree) -> bool:
    return hasattr(leaf, "dtype") and trees.is_random_key(leaf)


@eqx.filter_jit
def _value(loss: Callable, rebuild: Callable, x: PyTree, batch: PyTree, key: Array | None) -> Array:
    return _call_loss(loss, rebuild, x, batch, key)


@eqx.filter_jit
def _gradient(loss: Callable, rebuild: Callable, x: PyTree, batch: PyTree, key: Array | None) -> tuple[Array, Array]:
    """Return the loss at the parameters `x`, and its gradient as a vector."""
    value, gradient = jax.value_and_grad(lambda x: _call_loss(loss, rebuild, x, batch, key))(x)
    return value, _flatten_gradient(gradient)


@eqx.filter_jit
def _hessian_product(loss: Callable, rebuild: Callable, x: PyTree, v: Array, batch: PyTree, key: Array | None) -> Array:
    """Return the product of the loss's Hessian at `x` with the vector `v`, by forward over reverse mode."""
    gradient = jax.grad(lambda x: _call_loss(loss, rebuild, x, batch, key))
    return _flatten_gradient(jax.jvp(gradient, (x,), (trees.unflatten(v, x),))[1])


def _flatten_gradient(gradient: PyTree) -> Array:
    """Return the direction of ascent as a vector. For complex parameters, JAX's gradient is its conjugate."""
    return trees.flatten(jax.tree.map(jnp.conj, gradient))


_flatten = jax.jit(trees.flatten)
_unflatten = jax.jit(trees.unflatten)


@jax.jit
def _add_vector(x: PyTree, change: Array) -> PyTree:
    return jax.tree.map(jnp.add, x, trees.unflatten(change, x))
