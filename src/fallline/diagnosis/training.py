"""A model in training as `diagnose` and `Monitor` see it: its loss on each batch, with derivatives, and its optimizer.

Points are pytrees of the model's parameters; gradients and directions are flat vectors.
"""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from ..core import inputs, trees
from ..core.errors import InputError, in_one_line
from ..core.optimizer import Optimizer
from ..core.problem import Objective
from ..core.setup import check_key
from ..parts.kinks import nearest_kinks
from .optimizer_response import Response, optimizer_response

__all__ = ["Layer", "Run", "Training", "failure", "is_weight", "read_batches"]

_BATCHES, _ROWS = 64, 2048  # both are read: the loss of a few small batches is too noisy to compare trials by
_MOST_BATCHES, _MOST_BYTES = 512, 2**30
_EXPECTED = (
    "a function of the model and a batch; where the model is in training mode (dropout), of a key too: or else call "
    "`model.eval()` or `equinox.nn.inference_mode(model)`"
)


class Layer(NamedTuple):
    """One array of parameters: its name, its place in flat vectors, its shape, and the axis that counts its units."""

    name: str
    place: slice
    shape: tuple[int, ...]
    units: int


def is_weight(name: str, shape: tuple[int, ...]) -> bool:
    """Whether an array connects units with their inputs. The bias of a convolution may have several axes too."""
    return len(shape) > 1 and not name.endswith("bias")


class Run(NamedTuple):
    """Parameters and the optimizer's state after some steps."""

    x: PyTree
    state: Any


class Training:
    """The loss of a model on some batches.

    `x`: the parameters; `loss(x, i)`, `gradient(x, i)` and `product(x, v, i)` are of batch `i`; `run` is the state of
    the training now, and `follow` makes one step from a gradient, with the update `scale` times as long as the
    optimizer says, and without weight decay if `decays` is False.
    """

    def __init__(self, loss: Any, model: PyTree, batches: Any, optimizer: Any, optimizer_state: Any, key: Any):
        if not callable(loss):
            raise InputError("loss", repr(loss), "a function of the model, a batch and a key")
        self._loss, takes_key = loss, _takes_key(loss)
        self.x, self._rebuild = inputs.split(model, name="model", training=takes_key)
        self._whole = functools.partial(_call, loss, self._rebuild)  # one object, so that it is compiled once
        self.batches = read_batches(batches)
        self.size, self.dtype = trees.flat_size(self.x), trees.real_dtype(self.x)
        drawn = check_key(key, "diagnose")
        self._keys = [jax.random.fold_in(drawn, i) if takes_key else None for i in range(len(self.batches))]
        self.layers = _layers(self.x, 0 if _holds_equinox(model) else -1)
        self._check()
        self._update, self.run = _optimizer(optimizer, optimizer_state, self.x)

    def _check(self) -> None:
        """Refuse a loss that is no scalar, and one that fails."""
        name = getattr(self._loss, "__name__", "the loss")
        arguments = (self._loss, self._rebuild, self.x, self.batches[0], self._keys[0])
        try:
            found = eqx.filter_eval_shape(_call, *arguments)
        except Exception as error:
            raise InputError("loss", f"{name}, which fails with {in_one_line(error)}", _EXPECTED) from error
        if getattr(found, "shape", None) != () or not jnp.issubdtype(found.dtype, jnp.floating):
            raise InputError("loss", f"{jax.tree.map(trees.describe, found)} from {name}", "a real scalar: the mean")

    def loss(self, x: PyTree, i: int) -> Float[Array, ""]:
        return _value(self._loss, self._rebuild, x, self.batches[i], self._keys[i])

    def gradient(self, x: PyTree, i: int) -> tuple[Float[Array, ""], Float[Array, " n"]]:
        """Value and gradient."""
        return _gradient(self._loss, self._rebuild, x, self.batches[i], self._keys[i])

    def product(self, x: PyTree, v: Float[Array, " n"], i: int) -> Float[Array, " n"]:
        """The Hessian times `v`."""
        return _product(self._loss, self._rebuild, x, v, self.batches[i], self._keys[i])

    def moved(self, x: PyTree, change: Float[Array, " n"]) -> PyTree:
        """x + change."""
        return _moved(x, change)

    def follow(self, run: Run, gradient: Float[Array, " n"], scale: float = 1, decays: bool = True) -> Run:
        assert self._update is not None
        return _follow(self._update, run, gradient, jnp.float32(scale), jnp.float32(decays))

    @property
    def batch_size(self) -> int:
        return _rows(self.batches[0])

    @property
    def is_fresh(self) -> bool:
        """Whether the optimizer has not seen a gradient yet."""
        leaves = [a for a in jax.tree.leaves(self.run.state) if trees.is_floating(a) and np.size(a) > 1]
        return bool(leaves) and not any(np.any(a) for a in leaves)

    def begun(self, x: PyTree) -> Run:
        """A new training from `x`."""
        assert self._update is not None
        return Run(x, self._update.init(x))

    def kinks(self, i: int) -> int | None:
        """How many operations of batch `i`, such as the ReLU of one unit for one example, have their kink at `x`."""
        problem = Objective(self._whole, (self.batches[i], self._keys[i]))
        if not problem.kinks(self.x):
            return 0
        size = float(jnp.linalg.norm(trees.flatten(self.x)))
        found = nearest_kinks(problem, self.x, np.random.default_rng(0), size)
        return None if found.unknown else sum(found.on.values())

    def response(self) -> Response | None:
        """How far the optimizer's steps go for a gradient; None without an optimizer."""
        return None if self._update is None else optimizer_response(self._update, self.run.state, self.x)


def read_batches(batches: Any) -> list[Any]:
    """The first batches of an iterable, as arrays: at most 64, and at most 1 GB.

    **Raises:** `InputError` for what holds no arrays, for NaN, and for batches of different shapes, but not for a
    smaller last one.
    """
    expected = (
        "a sequence of batches, or a loader: each batch a pytree of arrays with the examples along their first axis"
    )
    if isinstance(batches, str | dict) or not isinstance(batches, Iterable):
        raise InputError("batches", trees.describe(batches), expected)
    found: list[Any] = []
    nbytes = 0
    for i, batch in enumerate(itertools.islice(iter(batches), _MOST_BATCHES)):
        batch = inputs.in_run_precision(jax.tree.map(np.asarray, inputs.as_arrays(batch)))
        shapes = trees.signature(batch)
        if not shapes:
            raise InputError(f"batches[{i}]", "a batch without arrays", expected)
        for path, leaf in jax.tree_util.tree_leaves_with_path(batch):
            if not leaf.size or not leaf.ndim or leaf.dtype.kind in "OSU":
                raise InputError(f"batches[{i}]{jax.tree_util.keystr(path)}", trees.describe(leaf), expected)
        if found and shapes != trees.signature(found[0]):
            if _rows(batch) < _rows(found[0]):
                break  # the rest of an epoch
            raise InputError(f"batches[{i}]", _described(batch), f"the shapes of batches[0], {_described(found[0])}")
        inputs.check_finite(f"batches[{i}]", batch)
        found.append(batch)
        nbytes += sum(leaf.nbytes for leaf in jax.tree.leaves(batch))
        if nbytes > _MOST_BYTES or len(found) >= max(_BATCHES, _ROWS / _rows(batch)):
            break
    if not found:
        raise InputError("batches", "no batch", expected)
    return found


def _described(batch: Any) -> str:
    return ", ".join(trees.describe(leaf) for leaf in jax.tree.leaves(batch)) or "a batch without arrays"


def _rows(batch: Any) -> int:
    return np.shape(jax.tree.leaves(batch)[0])[0]


def _takes_key(loss: Callable[..., Any]) -> bool:
    """Whether the loss has a third argument, which is no option with a value of its own."""
    try:
        given = inspect.signature(loss).bind(None, None, None)
    except TypeError:
        return False
    except ValueError:  # a function without a signature
        return True
    third = given.signature.parameters[list(given.arguments)[-1]]
    return third.default is None or third.default is third.empty


def _holds_equinox(model: PyTree) -> bool:
    """Equinox's layers have their units along the first axis of the weights; others, such as x @ W, along the last."""
    nodes = jax.tree.leaves(model, is_leaf=lambda node: isinstance(node, eqx.Module))
    return any(isinstance(node, eqx.Module) for node in nodes)


def _layers(x: PyTree, units: int) -> tuple[Layer, ...]:
    found, at = [], 0
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        name = jax.tree_util.keystr(path, simple=True, separator=".") or "x"
        name = name.removesuffix(".value")
        found.append(Layer(name, slice(at, at + leaf.size), np.shape(leaf), units))
        at += leaf.size
    return tuple(found)


def failure(optimizer: Any, x: PyTree) -> Exception | None:
    """What an optimizer raises where it gets gradients alone, as those with a line search do."""
    try:
        jax.eval_shape(lambda x: optimizer.update(x, optimizer.init(x), x), x)
    except Exception as error:
        return error
    return None


def _optimizer(optimizer: Any, state: Any, x: PyTree) -> tuple[optax.GradientTransformation | None, Run]:
    """The transformation and its state, checked against the parameters."""
    if inputs.is_nnx_optimizer(optimizer):
        optimizer, state = optimizer.tx, optimizer.opt_state if state is None else state
    if isinstance(optimizer, Optimizer):
        optimizer = optimizer.transformation()
    if optimizer is None:
        if state is not None:
            raise InputError("optimizer", None, "the optimizer of the state: a state alone lacks the learning rate")
        return None, Run(x, None)
    if not all(callable(getattr(optimizer, name, None)) for name in ("init", "update")):
        raise InputError("optimizer", repr(optimizer), "an Optax transformation, such as optax.adam(1e-3)")
    fresh = jax.eval_shape(optimizer.init, x)
    if (error := failure(optimizer, x)) is not None:
        expected = "one whose steps need only gradients, and not a line search, for example"
        raise InputError("optimizer", f"one that fails with {in_one_line(error)}", expected) from error
    if state is None:
        return optimizer, Run(x, optimizer.init(x))
    leaves = jax.tree.leaves(state)
    wanted, got = [np.shape(a) for a in jax.tree.leaves(fresh)], [np.shape(a) for a in leaves]
    if wanted != got:
        place = next((i for i, (a, b) in enumerate(zip(wanted, got, strict=False)) if a != b), None)
        differs = f"{len(got)} arrays" if place is None else f"an array of shape {got[place]}"
        expected = f"{len(wanted)} arrays" if place is None else f"{wanted[place]} there"
        raise InputError(
            "optimizer_state", f"a state with {differs}", f"{expected}, as this optimizer has for this model"
        )
    return optimizer, Run(x, jax.tree.unflatten(jax.tree.structure(fresh), leaves))


# ---- compiled for each loss and shape ----------------------------------------------------------------


def _call(loss: Any, rebuild: Any, x: PyTree, batch: Any, key: Any) -> Array:
    if key is None:
        return loss(rebuild(x), batch)
    # A Flax model carries its random keys; they follow the batch's own.
    rebuild = jax.tree.map(lambda a: jax.random.fold_in(key, 0) if _is_key(a) else a, rebuild)
    return loss(rebuild(x), batch, key)


def _is_key(leaf: Any) -> bool:
    return hasattr(leaf, "dtype") and trees.is_key(leaf)


@eqx.filter_jit
def _value(loss: Any, rebuild: Any, x: PyTree, batch: Any, key: Any) -> Array:
    return _call(loss, rebuild, x, batch, key)


@eqx.filter_jit
def _gradient(loss: Any, rebuild: Any, x: PyTree, batch: Any, key: Any) -> tuple[Array, Array]:
    value, gradient = jax.value_and_grad(lambda x: _call(loss, rebuild, x, batch, key))(x)
    return value, _flat_slope(gradient)


@eqx.filter_jit
def _product(loss: Any, rebuild: Any, x: PyTree, v: Array, batch: Any, key: Any) -> Array:
    slope = jax.grad(lambda x: _call(loss, rebuild, x, batch, key))
    return _flat_slope(jax.jvp(slope, (x,), (trees.unflatten(v, x),))[1])


def _flat_slope(gradient: PyTree) -> Array:
    """JAX's gradient for complex parameters is the conjugate of the direction of ascent."""
    return trees.flatten(jax.tree.map(jnp.conj, gradient))


@jax.jit
def _moved(x: PyTree, change: Array) -> PyTree:
    return jax.tree.map(jnp.add, x, trees.unflatten(change, x))


@eqx.filter_jit
def _follow(update: Any, run: Run, gradient: Array, scale: Array, decays: Array) -> Run:
    seen = jax.tree.map(lambda a: (decays * a).astype(a.dtype), run.x)  # weight decay comes from the parameters
    updates, state = update.update(trees.unflatten(gradient, run.x), run.state, seen)
    scaled = jax.tree.map(lambda a: scale * a, updates)
    return Run(optax.apply_updates(run.x, scaled), state)
