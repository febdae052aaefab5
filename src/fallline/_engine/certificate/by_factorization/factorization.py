"""The certificate of a minimum from factorizations of the Hessian: dense or sparse, of any size.

The inertia of the shifted KKT matrix bounds the curvature along the active constraints from below. Values around the
point must then rise as the model says, which wrong derivatives and kinks do not.
"""

from __future__ import annotations

import dataclasses
import time

import numpy as np

from ...._deprecated import serve_old_names
from ....core.results.calls import Calls
from ....core.results.certificate import Certificate
from ...problem.active_set import ActiveSetModel
from ..rule import decide_verdict, default_tolerance
from .evidence import FactorizationEvidence, measure_feasibility

__all__ = ["certify_by_factorization", "note_dependent_constraints"]


def certify_by_factorization(
    model: ActiveSetModel, tolerance: float | None = None, curvature_tolerance: float = 1e-4
) -> Certificate:
    """Certify the point of a quadratic model on the face of its active limits, with the tolerances of `certify`."""
    clock = time.perf_counter()
    problem = model.problem
    if tolerance is None:
        tolerance = default_tolerance(problem.machine_epsilon)
    calls_before = problem.objective.calls.copy()
    with np.errstate(all="ignore"):
        evidence = FactorizationEvidence(model, tolerance, curvature_tolerance)
        verdict, reason, _ = decide_verdict(evidence)
    x = problem.rebuild(problem.tree(model.x))
    calls = Calls(**(problem.objective.calls - calls_before))
    seconds = time.perf_counter() - clock
    return Certificate(
        verdict, reason, x, tolerance=tolerance, calls=calls, seconds=seconds, **evidence.certificate_fields
    )


def note_dependent_constraints(certificate: Certificate, model: ActiveSetModel) -> Certificate:
    """Add to the reason at a feasible point which of its constraints repeat each other."""
    feasibility = measure_feasibility(model)
    if feasibility is None or not feasibility.infeasibility <= certificate.tolerance:
        return certificate
    repeated = feasibility.describe_dependence()
    return dataclasses.replace(certificate, reason=f"{certificate.reason}; {repeated}") if repeated else certificate


serve_old_names(__name__)
