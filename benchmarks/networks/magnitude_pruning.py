"""Global magnitude pruning against `torch.nn.utils.prune`, on the same weights. PyTorch has one thread."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.nn.utils import prune as torch_prune

from benchmarks.timing import first_and_later, report, versioned
from fallline.networks import prune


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


if __name__ == "__main__":
    torch.set_num_threads(1)
    pruning()
