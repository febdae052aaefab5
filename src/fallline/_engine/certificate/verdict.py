"""The one place where the findings on a point become a verdict, and its measurements a `Certificate`."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from jaxtyping import PyTree

from ...core.results.certificate import Certificate, Verdict
from .measurements import Finding, Measurements, Shape

__all__ = ["NONDEGENERATE_MINIMUM", "PROVED_LOWEST", "issue_certificate"]


class _Conclusion(NamedTuple):
    verdict: Verdict
    reason: str


# The conclusions of the two proofs that measure no single point: of a batch of fits, and of a global search.
NONDEGENERATE_MINIMUM = _Conclusion(Verdict.LOCAL_MINIMUM, "all curvature is positive")
PROVED_LOWEST = _Conclusion(Verdict.GLOBAL_MINIMUM, "interval arithmetic excludes a lower value, up to the gap")

# The verdict on a point around which the objective has each shape in the feasible directions.
_VERDICTS = {
    Shape.SLOPED: Verdict.NOT_STATIONARY,
    Shape.CURVES_DOWN: Verdict.STRICT_SADDLE,
    Shape.UNKNOWN: Verdict.INCONCLUSIVE,
    Shape.FLAT: Verdict.SECOND_ORDER_STATIONARY,
    Shape.RISES: Verdict.LOCAL_MINIMUM,
    Shape.AT_LOWER_BOUND: Verdict.GLOBAL_MINIMUM,
}


def issue_certificate(x: PyTree, measurements: Measurements, finding: Finding) -> Certificate:
    """Return the certificate of `x`, without a step to a lower point. The `finding` has passed all conditions."""
    names = {field.name for field in dataclasses.fields(Certificate)} & vars(measurements).keys()
    numbers = {name: getattr(measurements, name) for name in names}
    if not finding.is_minimum:
        numbers["distance"] = None
    if finding.shape is Shape.CURVES_DOWN and finding.reason != measurements.on_face.reason:  # It lies off the face.
        numbers.update(rayleigh=None, lower=None)
    rises_across_symmetry = finding.shape is Shape.RISES and measurements.symmetry_dimension > 0
    verdict = Verdict.MINIMUM_MODULO_SYMMETRY if rises_across_symmetry else _VERDICTS[finding.shape]
    return Certificate(verdict, finding.reason, x, obstacle=finding.obstacle, **numbers)
