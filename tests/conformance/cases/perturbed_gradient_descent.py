"""Perturbed gradient descent: how the suite runs and calls it."""

from __future__ import annotations

from conformance.instances import near_the_saddle, on, saddle
from fallline.descent import perturbed_gradient_descent, theory_parameters

CASE = on(
    saddle,
    near_the_saddle,
    lambda: perturbed_gradient_descent(0.1, radius=0.05, gradient_threshold=1.0, patience=5),
    lambda: perturbed_gradient_descent(0.05, radius=0.01, gradient_threshold=2.0, patience=4),
    copies=3,  # x̃ ← x and the new x where it perturbs, x ← x̃ where it returns; none in an ordinary step
)

CALLS = {
    perturbed_gradient_descent: {"step_size": 0.1},
    theory_parameters: {
        **{"smoothness": 1.0, "hessian_lipschitz": 1.0, "epsilon": 0.1, "dimension": 3, "gap": 1.0},
    },
}
