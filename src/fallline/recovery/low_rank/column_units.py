"""The units of the columns of a low-rank matrix. They do not change its rank, but which entries a fit cares about."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
from jaxtyping import Float

from ...core.errors import is_traced, warn
from ..recover import Recovered
from ..structures import Factors

__all__ = ["in_units", "large_columns", "warn_of_units"]

_LARGE = 10.0  # times the size of the median column
_NAMED = 4

Sizes = Float[np.ndarray, " n2"]


def large_columns(sizes: Sizes) -> np.ndarray:
    """The numbers of the columns whose typical entries hide those of most others."""
    return np.flatnonzero(sizes > _LARGE * np.quantile(sizes[sizes > 0], 0.4)) if sizes.any() else np.zeros(0, int)


def in_units(found: Recovered, units: Sizes) -> Recovered:
    """The answer for columns that were divided by `units`, as factors of the matrix that was given."""
    left, right = found.x
    return dataclasses.replace(found, x=Factors(left, right * units[:, None].astype(right.dtype)))


def warn_of_units(argument: str, found: Recovered, sizes: Sizes, names: Any = None) -> Recovered:
    """The answer with a warning, where it is no success and some columns hide the others."""
    large = large_columns(sizes)
    if not len(large) or is_traced(found.status) or found.success:
        return found
    listed = ", ".join(f"column {k}" if names is None else repr(str(names[k])) for k in large[:_NAMED])
    more = f" and {len(large) - _NAMED} more" if len(large) > _NAMED else ""
    message = f"{argument}: in these units {listed}{more} outweigh the other columns; pass standardize=True"
    warn(message)
    return dataclasses.replace(found, warnings=(*found.warnings, message))
