"""The option `paper`, by which a call runs its published algorithm in the place of the library's default."""

from __future__ import annotations

import dataclasses
from typing import TypeVar

from ..core.errors import InputError, check_flag
from ..core.results.result import Result

__all__ = ["check_paper", "name_algorithm"]

_Result = TypeVar("_Result", bound=Result)


def check_paper(paper: bool, reason: str, **is_conflicting: bool) -> None:
    """Check the flag, and refuse it together with an option that asks for another algorithm.

    `reason` says what the paper does, as in `check_paper(paper, "the paper uses no data", data=data is not None)`.
    """
    check_flag("paper", paper)
    for option, conflicts in is_conflicting.items():
        if paper and conflicts:
            raise InputError("paper", got="True", expected=f"False with this `{option}`: {reason}")


def name_algorithm(result: _Result, *ids: str) -> _Result:
    """Copy a result that has the field `status`, so that it names these algorithms and not its inner solver."""
    assert dataclasses.is_dataclass(result)
    status = dataclasses.replace(vars(result)["status"], algorithm_ids=ids)
    return dataclasses.replace(result, status=status)
