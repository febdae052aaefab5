"""Measurements from factorizations of the Hessian: dense or sparse, of any size.

The inertia of the shifted KKT matrix bounds the curvature along the active constraints from below. Values around the
point must then rise as the model says, which wrong derivatives and kinks do not.
"""

import numpy as np

from ...problem.active_set import ActiveSetModel
from ..measurements import Measurements
from ..rule import classify_face
from .evidence import FactorizationEvidence, measure_feasibility

__all__ = ["measure_by_factorization", "note_dependent_constraints"]


def measure_by_factorization(model: ActiveSetModel, tolerance: float, curvature_tolerance: float) -> Measurements:
    """Measure the point of a quadratic model on the face of its active limits, with the tolerances of `certify`."""
    with np.errstate(all="ignore"):
        evidence = FactorizationEvidence(model, tolerance, curvature_tolerance)
        finding = classify_face(evidence)
    evidence.measurements.on_face = finding._replace(lower_point=evidence.lower_point)
    return evidence.measurements


def note_dependent_constraints(measurements: Measurements, model: ActiveSetModel) -> None:
    """Add to the reason at a feasible point which of its constraints repeat each other."""
    feasibility = measure_feasibility(model)
    if feasibility is not None and measurements.is_feasible and (repeated := feasibility.describe_dependence()):
        measurements.on_face = measurements.on_face._replace(reason=f"{measurements.on_face.reason}; {repeated}")
