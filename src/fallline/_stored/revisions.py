"""The revision of an algorithm with which a stored run began, also if its release did not number the revisions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

__all__ = ["describe_revisions", "stored_revision"]

_Header = Mapping[str, Any]  # parsed JSON


def _began_up_to_0_3(header: _Header) -> bool:
    return not header.get("staged")


def _began_up_to_0_6(header: _Header) -> bool:
    """A later release that continued such a run has stored an empty table."""
    return not header.get("revisions")


# The changes that have no number, each with the test for a run from before it. No test holds for a run of today.
_UNNUMBERED_CHANGES: Mapping[str, Callable[[_Header], bool]] = {
    "co2": _began_up_to_0_6,
    "federated training": _began_up_to_0_3,
}


def stored_revision(algorithm: str, header: _Header) -> object:
    """Return the revision in a checkpoint's header. Without one it is 1, or 0 before a change that has no number."""
    is_before_change = algorithm in _UNNUMBERED_CHANGES and _UNNUMBERED_CHANGES[algorithm](header)
    return 0 if is_before_change else header.get("revisions", {}).get(algorithm, 1)


def describe_revisions(revisions: Mapping[str, int]) -> dict[str, object]:
    """Return the fields of a header from which `stored_revision` reads these revisions."""
    return {"staged": True, "revisions": dict(revisions)}
