"""A lower bound on the least eigenvalue from a Lanczos run, which holds with a stated probability.

The run has the Ritz values θⱼ and the off-diagonal entries βⱼ. Its next unit vector is p(H) v, for the start v and

    p(t) = Πⱼ (t − θⱼ) / βⱼ.

So |γ| · |p(λ_min)| ≤ 1, where γ is the component of v along the lowest eigenvector. For a random v in n dimensions,
|γ| < δ has a probability below δ √(2n / π). Otherwise λ_min lies above the least t with |p(t)| = 1 / δ.

The one event |γ| ≥ δ serves all steps, so a run may stop whenever it likes. The bound is far sharper than one for the
worst spectrum if the largest eigenvalues are few and far apart, as in most models of data.

Source: van Dorsselaer, Hochstenbach and van der Vorst, *Computing probabilistic bounds for extreme eigenvalues of
symmetric matrices with the Lanczos method*, SIAM J. Matrix Anal. Appl. 22 (2001).
"""

from __future__ import annotations

import numpy as np

from ....parts.linalg import Lanczos

__all__ = ["bound_least_eigenvalue"]

_BISECTIONS = 80  # They narrow the first bracket to the rounding of the Ritz values.


def bound_least_eigenvalue(run: Lanczos, ritz_values: np.ndarray, n: int, failure_probability: float) -> float:
    """Return the bound for a run in `n` dimensions with these ascending Ritz values, apart from rounding errors."""
    least_ritz_value = float(ritz_values[0])
    if not run.alive:  # After a breakdown, the Ritz values are exact.
        return least_ritz_value

    # The distance d below the least Ritz value solves Σⱼ log(θⱼ − θ₁ + d) = Σⱼ log βⱼ − log δ.
    delta = failure_probability * np.sqrt(np.pi / (2 * n))
    betas = np.asarray(run.offdiagonal, np.float64)[: len(ritz_values)]
    target = np.log(betas).sum() - np.log(delta)
    gaps = ritz_values - least_ritz_value

    too_short = 0.0
    long_enough = float(np.exp(target / len(gaps)))
    for _ in range(_BISECTIONS):
        distance = (too_short + long_enough) / 2
        if np.log(gaps + distance).sum() < target:
            too_short = distance
        else:
            long_enough = distance
    return least_ritz_value - long_enough
