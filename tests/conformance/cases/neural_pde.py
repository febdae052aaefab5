"""Networks for elliptic equations: how the suite calls them."""

from __future__ import annotations

from typing import Any

from fallline.networks import CosineNetwork, NeuralSolution, neural_pde, periodic_neural_pde


def source(x: Any) -> Any:
    return 1 + x


def reaction(u: Any) -> Any:
    return u**3


CALLS = {
    CosineNetwork: None,
    NeuralSolution: None,
    neural_pde: {"source": source, "reaction": reaction},
    periodic_neural_pde: {"frequencies": [[1, 0]], "amplitudes": [1.0], "reaction": [0, 1]},
}
