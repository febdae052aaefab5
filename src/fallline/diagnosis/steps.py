"""Steps of the user's optimizer that leave its state alone: the interface, and its form for Optax."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

import equinox as eqx
import jax
import numpy as np
import optax
from jaxtyping import Array, PyTree

from ..core.algorithms.optimizer import Optimizer
from ..core.arrays import inputs, trees
from ..core.errors import InputError, summarize_error
from ..core.models.model import Vector
from .optimizer_response import Response, optimizer_response

__all__ = ["OptaxAdapter", "OptimizerAdapter", "Run", "find_update_error"]


class Run(NamedTuple):
    """Parameters and the optimizer's state after some steps."""

    x: PyTree
    state: PyTree


class OptimizerAdapter(Protocol):
    """An optimizer. `current_run` is the training now; `unoptimized_names` are the parameters it does not hold."""

    current_run: Run
    unoptimized_names: frozenset[str]

    def take_step(self, run: Run, gradient: Vector, scale: float, decays: bool) -> Run:
        """One step, `scale` times as long as the optimizer says, and without weight decay unless `decays`.

        It may overwrite `gradient` and any run that it returned before, but not `current_run`.
        """
        ...

    def start_new_run(self, x: PyTree) -> Run:
        """A new training run from `x`."""
        ...

    def is_fresh(self) -> bool:
        """Whether the optimizer has a state, and has not seen a gradient yet."""
        ...

    def compute_response(self) -> Response:
        """How far its steps go for a gradient."""
        ...


class OptaxAdapter:
    """An Optax transformation with its state, or Flax NNX's `Optimizer`, checked against the parameters `x`."""

    unoptimized_names = frozenset[str]()

    def __init__(self, optimizer: Any, state: PyTree, x: PyTree):
        """Check the optimizer and its `state` against the parameters `x`, and store both as `current_run`.

        `optimizer` is an Optax transformation, Flax NNX's `Optimizer`, or this library's. Without a state it begins
        anew.
        """
        if inputs.is_nnx_optimizer(optimizer):
            if state is None:
                state = optimizer.opt_state
            optimizer = optimizer.tx
        if isinstance(optimizer, Optimizer):
            optimizer = optimizer.transformation()

        if not all(callable(getattr(optimizer, name, None)) for name in ("init", "update")):
            raise InputError(
                "optimizer", got=repr(optimizer), expected="an Optax transformation, such as optax.adam(1e-3)"
            )

        # Trace one step, to see that the optimizer works with gradients alone.
        error = find_update_error(optimizer, x)
        if error is not None:
            expected = "one whose steps need only gradients, and not a line search, for example"
            raise InputError(
                "optimizer", got=f"one that fails with {summarize_error(error)}", expected=expected
            ) from error

        self._transformation: optax.GradientTransformation = optimizer
        if state is None:
            self.current_run = self.start_new_run(x)
        else:
            self.current_run = Run(x, _restructure_state(state, jax.eval_shape(optimizer.init, x)))

    def take_step(self, run: Run, gradient: Vector, scale: float, decays: bool) -> Run:
        # As arrays, the two options do not make the step compile again.
        return _apply_scaled_update(self._transformation, run, gradient, np.float32(scale), np.float32(decays))

    def start_new_run(self, x: PyTree) -> Run:
        return Run(x, self._transformation.init(x))

    def is_fresh(self) -> bool:
        """Return whether the state has averages of gradients, and all of them are still 0."""
        averages = [
            leaf for leaf in jax.tree.leaves(self.current_run.state) if trees.is_floating(leaf) and np.size(leaf) > 1
        ]
        return bool(averages) and not any(np.any(np.asarray(average)) for average in averages)

    def compute_response(self) -> Response:
        return optimizer_response(self._transformation, self.current_run.state, self.current_run.x)


def find_update_error(optimizer: optax.GradientTransformation, x: PyTree) -> Exception | None:
    """Return what an optimizer raises if it gets gradients alone, as those with a line search do; None if it works."""
    try:
        jax.eval_shape(lambda x: optimizer.update(x, optimizer.init(x), x), x)
    except Exception as error:
        return error
    return None


def _restructure_state(state: PyTree, template: PyTree) -> PyTree:
    """Put the arrays of the user's optimizer `state` into the tree structure of `template`, a newly initialized state.

    Raise an `InputError` that names the first mismatch unless their shapes agree.
    """
    leaves = jax.tree.leaves(state)
    shapes = [np.shape(leaf) for leaf in leaves]
    expected_shapes = [np.shape(leaf) for leaf in jax.tree.leaves(template)]
    if shapes == expected_shapes:
        return jax.tree.unflatten(jax.tree.structure(template), leaves)

    actual = f"{len(shapes)} arrays"
    expected = f"{len(expected_shapes)} arrays"
    for shape, expected_shape in zip(shapes, expected_shapes, strict=False):
        if shape != expected_shape:
            actual = f"an array of shape {shape}"
            expected = f"{expected_shape} there"
            break
    raise InputError(
        "optimizer_state", got=f"a state with {actual}", expected=f"{expected}, as this optimizer has for this model"
    )


@eqx.filter_jit
def _apply_scaled_update(
    transformation: optax.GradientTransformation, run: Run, gradient: Array, scale: np.float32, decays: np.float32
) -> Run:
    """Make one step that is `scale` times as long as usual. `decays` is 1 for weight decay, and 0 for none."""
    # Weight decay comes from the parameters that the optimizer is shown, so zeros turn it off.
    shown_x = jax.tree.map(lambda leaf: (decays * leaf).astype(leaf.dtype), run.x)
    updates, state = transformation.update(trees.unflatten(gradient, run.x), run.state, shown_x)
    scaled_updates = jax.tree.map(lambda update: scale * update, updates)
    return Run(optax.apply_updates(run.x, scaled_updates), state)
