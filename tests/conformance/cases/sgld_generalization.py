"""Generalization of SGLD and SGHMC: how the suite runs and calls it."""

from __future__ import annotations

import equinox as eqx
import numpy as np

from conformance.checks import OptaxCase
from conformance.instances import KEY, LABELS, NETWORK, ROWS
from fallline.inference import (
    AdversarialRisk,
    GeneralizationBound,
    MonotoneNetwork,
    adversarial_risk,
    examples_needed,
    from_mlp,
    interval,
    monotone_network,
    projected_gradient_attack,
    running_bound,
    sghmc,
    sgld,
    sgld_generalization,
    supremum_transform,
    transformed_loss,
    tree_transform,
)

OPTAX_CASES = {
    # With a friction of 1 the velocity is the step, which is 0 where the learning rate is.
    "sghmc": OptaxCase(sghmc, {"learning_rate": 0.1, "clip": 1.0, "friction": 1.0}, {"key": 0}),
    "sgld": OptaxCase(sgld, {"learning_rate": 0.1, "clip": 1.0}, {"key": 0}),
}

CALLS = {
    examples_needed: {"information": 1.0, "gap": 0.1},
    from_mlp: {"model": eqx.nn.MLP(3, 1, 4, 1, key=KEY)},
    interval: {"network": NETWORK, "x": ROWS, "radius": 0.1},
    projected_gradient_attack: {"network": NETWORK, "x": ROWS, "y": LABELS, "radius": 0.1, "steps": 2},
    AdversarialRisk: None,
    GeneralizationBound: None,
    MonotoneNetwork: None,
    adversarial_risk: {"network": NETWORK, "x": ROWS, "y": LABELS, "radius": 0.1, "held_out": True},
    monotone_network: {"layers": [(np.ones((1, 3), np.float32), None, "relu")]},
    running_bound: None,  # of a state in the middle of a run
    sghmc: {"learning_rate": 0.1, "clip": 1.0, "key": 0},
    sgld: {"learning_rate": 0.1, "clip": 1.0, "key": 0},
    sgld_generalization: {
        **{"learning_rate": np.full(3, 0.1), "noise": np.full(3, 0.1), "clip": 1.0, "dimension": 5, "examples": 10},
    },
    supremum_transform: {"network": NETWORK, "x": ROWS, "y": LABELS, "radius": 0.1},
    transformed_loss: {"radius": 0.1},
    tree_transform: {"network": NETWORK, "x": ROWS, "y": LABELS, "radius": 0.1},
}
