"""What the evidence says about a paper: the outcome of each claim, and the label of a method.

The `verdict` in the evidence says only whether all thresholds were met, and most thresholds are our own.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any

from .claim import Verdict
from .registry import Entry

__all__ = ["Label", "label", "misses_only_own_threshold", "outcome"]


class Label(enum.StrEnum):
    """The outcome of a claim or of a method's headline; the first four run from worst to best."""

    CONTRADICTED = "contradicted"
    NOT_SEEN = "not seen at this scale"
    INCONCLUSIVE = "inconclusive"
    REPRODUCED = "reproduced"
    NOT_TESTED = "headline not tested"
    NO_EVIDENCE = "no evidence"
    PASSED = "passed"  # these two are for our own regression checks, which say nothing about the paper
    FAILED = "failed"


def label(row: Entry, evidence: Mapping[str, Any] | None) -> Label:
    """Return the label of a method: the worst outcome of its headline claims."""
    if evidence is None:
        return Label.NO_EVIDENCE
    if not row.headline.claims:
        return Label.NOT_TESTED
    measured = {claim["name"]: claim for claim in evidence["claims"]}
    if not set(row.headline.claims) <= set(measured):
        return Label.NO_EVIDENCE
    return _worst(outcome(row, measured[name]) for name in row.headline.claims)


def outcome(row: Entry, claim: Mapping[str, Any]) -> Label:
    """Return the outcome of one claim in the evidence. With a confirmation on fresh seeds, the worse run counts."""
    runs = filter(None, (claim, claim.get("confirmation")))
    worst = _worst(_judge_run(run, claim["name"] in row.decisive) for run in runs)
    if row.role(claim["name"]) == "regression" and worst is not Label.INCONCLUSIVE:
        return Label.PASSED if worst is Label.REPRODUCED else Label.FAILED
    return worst


def misses_only_own_threshold(row: Entry, claim: Mapping[str, Any]) -> bool:
    """Tell whether a claim in the evidence shows the paper's effect, and yet misses a threshold that we have set."""
    runs = filter(None, (claim, claim.get("confirmation")))
    has_missed = any(run["verdict"] == Verdict.NOT_REPRODUCED for run in runs)
    return has_missed and outcome(row, claim) is Label.REPRODUCED


def _worst(labels: Iterable[Label]) -> Label:
    return min(labels, key=list(Label).index)


def _judge_run(run: Mapping[str, Any], decisive: bool) -> Label:
    """Return by the intervals of the effects, where the claim has any; else by its thresholds."""
    refuted = Label.CONTRADICTED if decisive else Label.NOT_SEEN
    are_seen = [effect["seen"] for effect in run.get("effects", ())]
    if not are_seen:
        by_verdict = {Verdict.REPRODUCED: Label.REPRODUCED, Verdict.NOT_REPRODUCED: refuted}
        return by_verdict.get(run["verdict"], Label.INCONCLUSIVE)
    if not all(are_seen):
        return refuted if False in are_seen else Label.NOT_SEEN
    return Label.REPRODUCED if _control_fails(run) else Label.INCONCLUSIVE


def _control_fails(run: Mapping[str, Any]) -> bool:
    """Return whether the control lacks an effect, or misses a threshold that the method meets."""
    met = {check["name"] for check in run["checks"] if check["met"]}
    missed = {check["name"] for check in run["control_checks"] if check["met"] is False}
    return bool(met & missed) or not all(effect["seen"] for effect in run["control_effects"])
