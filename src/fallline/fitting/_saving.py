"""What stands for the user's functions in a loaded fit. Pickles of such fits name this module and its functions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..core.errors import InputError
from ._symbolic import input_names
from .formula import Formula

__all__ = ["_evaluated", "_missing", "_without_constraints"]


def _evaluated(formula: Formula, names: Sequence[str], inputs: PyTree, *p: ArrayLike) -> ArrayLike:
    """Evaluate a stored formula at the inputs, for the values p of the parameters `names`."""
    values = dict(zip((*input_names(inputs, names), *names), (*jax.tree.leaves(inputs), *p), strict=True))
    return formula(values, jax.numpy if any(isinstance(a, jax.Array) for a in p) else np)


def _missing(text: str, *_: object) -> NoReturn:
    raise InputError(
        "fit", got=f"one that was loaded without its function {text}", expected="fallline.load(path, model=function)"
    )


def _without_constraints(*_: object, **__: object) -> NoReturn:
    got = "one that was loaded without its constraints, which were functions"
    raise InputError("fit", got, expected="the fit itself, or one whose constraints are texts, for bands and intervals")
