"""The one place where the findings on a point become a verdict, and its measurements a `Certificate`."""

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


def name_verdict(shape: Shape, *, has_symmetry: bool) -> Verdict:
    """Return the verdict on a point around which the objective has this shape in the feasible directions."""
    match shape:
        case Shape.SLOPED:
            return Verdict.NOT_STATIONARY
        case Shape.CURVES_DOWN:
            return Verdict.STRICT_SADDLE
        case Shape.UNKNOWN:
            return Verdict.INCONCLUSIVE
        case Shape.FLAT:
            return Verdict.SECOND_ORDER_STATIONARY
        case Shape.RISES:
            return Verdict.MINIMUM_MODULO_SYMMETRY if has_symmetry else Verdict.LOCAL_MINIMUM
        case Shape.AT_LOWER_BOUND:
            return Verdict.GLOBAL_MINIMUM


def issue_certificate(x: PyTree, measurements: Measurements, finding: Finding) -> Certificate:
    """Return the certificate of `x`, without a step to a lower point. The `finding` has passed all conditions."""
    names = {field.name for field in dataclasses.fields(Certificate)} & vars(measurements).keys()
    numbers = {name: getattr(measurements, name) for name in names}
    if not finding.is_minimum:
        numbers["distance"] = None
    if finding.shape is Shape.CURVES_DOWN and finding.reason != measurements.on_face.reason:  # It lies off the face.
        numbers.update(rayleigh=None, lower=None)
    verdict = name_verdict(finding.shape, has_symmetry=measurements.symmetry_dimension > 0)
    return Certificate(verdict, finding.reason, x, obstacle=finding.obstacle, **numbers)
