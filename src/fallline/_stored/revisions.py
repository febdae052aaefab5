"""The revision of an algorithm with which a stored run began, also if its release did not number the revisions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

__all__ = [
    "describe_revisions",
    "has_unnumbered_change",
    "is_of_compiled_default_solver",
    "stored_revision",
    "stored_search_hash",
]

_Header = Mapping[str, Any]  # A checkpoint's header, with its "folder" and the "paths" of its arrays.


def _began_up_to_0_3(header: _Header) -> bool:
    return not header.get("staged")


def _began_up_to_0_6(header: _Header) -> bool:
    """A later release that continued such a run has stored an empty table."""
    return not header.get("revisions")


def _began_up_to_0_9(header: _Header) -> bool:
    return "plug and play" not in header.get("revisions", {})


def _began_in_format_1_or_2(header: _Header) -> bool:
    """A later release that continued such a run has left an empty file in its folder."""
    has_marker = any(header["folder"].glob("began-in-format-*"))
    return _began_up_to_0_3(header) and (has_marker or "settings" not in header)


def _has_setting(header: _Header, path: str, text: str) -> bool:
    """Tell whether the stored solver may have this setting. Formats 1 and 2 stored none."""
    return header.get("settings", {}).get(path, text) == text


def _has_authors_momentum(header: _Header) -> bool:
    return _began_up_to_0_6(header) and _has_setting(header, ".momentum", "0.5")


def _lacks_measurements(header: _Header) -> bool:
    """A run of 0.10.0 lacks them only where today's does too, as on several devices."""
    return _began_up_to_0_9(header) and not any(path.startswith(".state.tuning") for path in header["paths"])


def _has_averaged_iterates(header: _Header) -> bool:
    return _began_up_to_0_6(header) and _has_setting(header, ".name", "Mem-SGD, averaged")


def _lacks_network_defaults(header: _Header) -> bool:
    has_defaults = header.get("has_model_defaults") or not _has_setting(header, ".has_network_defaults", "0.0")
    return _began_up_to_0_6(header) and not has_defaults


def _began_plan_by_newton(header: _Header) -> bool:
    return _began_up_to_0_6(header) and header["solver"] != "sinkhorn"


def _has_early_dense_network(header: _Header) -> bool:
    return _began_up_to_0_6(header) and any(".network.layers" in path for path in header["paths"])


# The changes that have no number, each with the test for a run from before it. No test holds for a run of today.
_UNNUMBERED_CHANGES: Mapping[str, Callable[[_Header], bool]] = {
    "bilevel_penalty": _began_up_to_0_6,
    "black-box search with an early end": _began_up_to_0_9,
    "black-box search": _began_up_to_0_6,
    "bo_rep": _began_up_to_0_6,
    "CO2": _has_authors_momentum,
    "EM for a prior": _began_in_format_1_or_2,
    "FedCurricula": _began_up_to_0_3,
    "federated training in PyTorch": _began_up_to_0_3,
    "federated training": _began_in_format_1_or_2,
    "FedLoGe": _began_up_to_0_3,
    "Ferret": _began_up_to_0_3,
    "lv_hba": _began_up_to_0_3,
    "matrix completion": _began_up_to_0_6,
    "matrix sensing": _began_up_to_0_3,
    "measured defaults": _lacks_measurements,
    "Mem-SGD": _has_averaged_iterates,
    "model of label errors": _began_up_to_0_6,
    "Neumann network for images": _has_early_dense_network,
    "phase retrieval": _began_up_to_0_6,
    "policies": _began_in_format_1_or_2,
    "policy gradient for rare rewards": _began_up_to_0_9,
    "private training of a network": _lacks_network_defaults,
    "recovery": _began_up_to_0_3,
    "robust matrix sensing": _began_up_to_0_6,
    "robust PCA": _began_up_to_0_6,
    "training of a policy": _began_up_to_0_6,
    "transport plan without empty bins": _began_up_to_0_6,
    "transport plan": _began_plan_by_newton,
    "variational fit to large data": _began_up_to_0_3,
    "ZerothOrderCG": _began_up_to_0_3,
}


def has_unnumbered_change(algorithm: str) -> bool:
    """Tell whether an algorithm changed before the revisions were numbered."""
    return algorithm in _UNNUMBERED_CHANGES


def stored_revision(algorithm: str, header: _Header, folder: Path, paths: Collection[str]) -> object:
    """Return the revision in a checkpoint's header. Without one it is 1, or 0 before a change that has no number."""
    stored_run = {**header, "folder": folder, "paths": paths}
    is_before_change = has_unnumbered_change(algorithm) and _UNNUMBERED_CHANGES[algorithm](stored_run)
    return 0 if is_before_change else header.get("revisions", {}).get(algorithm, 1)


def describe_revisions(revisions: Mapping[str, int]) -> dict[str, object]:
    """Return the fields of a header from which `stored_revision` reads these revisions."""
    return {"staged": True, "revisions": dict(revisions)}


def stored_search_hash(header: _Header) -> str | None:
    """Return the hash of the starts by which a search was identified up to 0.10.0. Draws differ between processors."""
    return header.get("search")


def is_of_compiled_default_solver(header: _Header, paths: Collection[str]) -> bool:
    """Tell by the paths of its arrays whether a checkpoint is of the default solver as it was up to 0.2.0."""
    return _began_up_to_0_3(header) and any(f".state.{field}" in paths for field in ("radius", "barrier", "tries"))
