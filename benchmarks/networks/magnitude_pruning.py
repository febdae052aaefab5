"""Global magnitude pruning against `torch.nn.utils.prune`, and the PGD attack against `torchattacks`.

Both sides get the same weights and rows. PyTorch has one thread. `torchattacks` pins an old `requests`, so install it
by `pip install --no-deps torchattacks==3.5.1`; without it the attack is left out.
"""

from __future__ import annotations

import importlib.util
from itertools import pairwise
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from torch.nn.utils import prune as torch_prune

from benchmarks.timing import first_and_later, report, versioned
from fallline.networks import prune
from fallline.parts.attack import worst_inputs
from fallline.parts.dense import dense_network

RANDOM = np.random.default_rng(0)
SIZES = (64, 200, 200, 10)
LAYERS = [
    ((RANDOM.standard_normal((b, a)) * np.sqrt(2 / a)).astype(np.float32), np.zeros(b, np.float32))
    for a, b in pairwise(SIZES)
]
ROWS = RANDOM.random((500, 64), dtype=np.float32)
LABELS = RANDOM.integers(0, 10, 500)


def build_torch_model() -> torch.nn.Sequential:
    """The network of `LAYERS` in PyTorch."""
    model = torch.nn.Sequential()
    for weights, bias in LAYERS:
        layer = torch.nn.Linear(*weights.T.shape)
        layer.load_state_dict({"weight": torch.tensor(weights), "bias": torch.tensor(bias)})
        model.extend([layer, torch.nn.ReLU()])
    return model[:-1]


def pruning() -> None:
    arrays = np.random.default_rng(0).standard_normal((2, 1000, 5000), np.float32)
    weights = [jnp.asarray(array) for array in arrays]

    def theirs() -> list[torch.Tensor]:
        layers = [torch.nn.Module() for _ in arrays]
        for layer, array in zip(layers, arrays, strict=True):
            layer.weight = torch.nn.Parameter(torch.from_numpy(array))
        torch_prune.global_unstructured([(a, "weight") for a in layers], torch_prune.L1Unstructured, amount=0.9)
        return [layer.weight.detach() for layer in layers]

    def kept(layers: Any) -> dict[str, int]:
        return {"weights kept": sum(int(np.count_nonzero(np.asarray(layer))) for layer in layers)}

    runs = {"prune": lambda: jax.block_until_ready(prune(weights, 0.9).model), versioned("torch"): theirs}
    report("prune 90% of 10 million weights", first_and_later(runs, 3, kept))


def attack() -> None:
    import torchattacks

    network = dense_network(LAYERS)
    pgd = torchattacks.PGD(build_torch_model(), eps=0.05, alpha=0.005, steps=40)
    rows = 0.05 + 0.9 * ROWS  # torchattacks clips to the range from 0 to 1

    def loss(x: Any) -> Any:
        return optax.softmax_cross_entropy_with_integer_labels(network(x), LABELS)

    runs = {
        "worst_inputs": lambda: np.asarray(worst_inputs(loss, rows, 0.05)[0]),
        versioned("torchattacks"): lambda: pgd(torch.tensor(rows), torch.tensor(LABELS)).numpy(),
    }
    table = first_and_later(runs, 7, lambda found: {"mean loss reached": float(jnp.mean(loss(found)))})
    report(f"40 steps of PGD on 500 rows, network {'–'.join(map(str, SIZES))}", table)


if __name__ == "__main__":
    torch.set_num_threads(1)
    pruning()
    if importlib.util.find_spec("torchattacks"):
        attack()
