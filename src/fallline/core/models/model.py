"""`Model`: a network and its loss, whichever library it comes from."""

from __future__ import annotations

import abc
import contextlib
import math
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import numpy as np
from jaxtyping import PyTree

__all__ = ["Layer", "Model", "Vector", "is_weight"]

Vector = Any
"""All parameters' entries in the order of `Model.layers`: an array or a tensor of shape (n,), of at least 32 bits."""


class Layer(NamedTuple):
    """One array of parameters: its name, its place in flat vectors, its shape, and the axis that counts its units.

    `role` is "embedding" or "normalization" where the array is known to belong to such a layer.
    """

    name: str
    flat_slice: slice
    shape: tuple[int, ...]
    units: int
    role: str = ""

    @property
    def fan_in(self) -> int:
        """The number of inputs of a unit; the width of an embedding."""
        if self.role == "embedding":
            return self.shape[-1]
        return math.prod(self.shape) // self.shape[self.units] if self.shape else 1


def is_weight(name: str, shape: tuple[int, ...]) -> bool:
    """Whether an array connects units with their inputs. The bias of a convolution may have several axes too."""
    return len(shape) > 1 and not name.endswith("bias")


class Model(abc.ABC):
    """The loss of a network as a function of its parameters and a batch. The user's model is never changed.

    `x` is the present point; only the model's own methods look inside a point. `layers` describes the parameters,
    `size` counts them, `dtype` is that of vectors, and `frozen` names parameters that are not trained. Buffers, such as
    batch statistics, keep their present values. Calls with the same `seed` draw the same dropout masks.
    """

    x: PyTree
    layers: tuple[Layer, ...]
    size: int
    dtype: np.dtype
    frozen: tuple[str, ...] = ()

    @abc.abstractmethod
    def kept(self, batch: PyTree, name: str) -> PyTree:
        """Return a batch from the user's loader in the form in which it is stored; `name` is for messages."""

    @abc.abstractmethod
    def check(self, batch: PyTree, name: str) -> None:
        """Raise `InputError` if the loss fails on a batch or is no real scalar."""

    @abc.abstractmethod
    def loss(self, x: PyTree, batch: PyTree, seed: int) -> Any:
        """Return the loss at the point `x`."""

    @abc.abstractmethod
    def gradient(self, x: PyTree, batch: PyTree, seed: int) -> tuple[Any, Vector]:
        """Return the loss and its gradient at the point `x`."""

    @abc.abstractmethod
    def product(self, x: PyTree, v: Vector, batch: PyTree, seed: int) -> Vector:
        """Return the product of the Hessian at `x` with `v`."""

    @contextlib.contextmanager
    def hessian(self, x: PyTree, batch: PyTree, seed: int) -> Generator[Callable[[Vector], Vector]]:
        """Yield a function that multiplies many vectors by the Hessian at one point and batch."""
        yield lambda v: self.product(x, v, batch, seed)

    @abc.abstractmethod
    def flat(self, x: PyTree) -> np.ndarray:
        """Return a point as a vector on the host, which must not be written to."""

    @abc.abstractmethod
    def point(self, flat: Vector) -> PyTree:
        """Return the point whose entries are those of a vector."""

    @abc.abstractmethod
    def moved(self, x: PyTree, change: Vector) -> PyTree:
        """Return the point x + change."""

    def random_state_kept(self, loader: object) -> contextlib.AbstractContextManager[Any]:
        """Return a context for reading a loader, after which its shuffling continues as if it had not been read."""
        return contextlib.nullcontext()
