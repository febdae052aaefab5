"""The compiled call of a `Program`, whose code all equal programs share."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import jax
from jaxtyping import ArrayLike, PyTree

from .program import Program

__all__ = ["call_compiled"]


@functools.partial(jax.jit, static_argnums=0)
def call_compiled(program: Program, constants: Sequence[ArrayLike], *arguments: PyTree) -> PyTree:
    return program(constants, *arguments)
