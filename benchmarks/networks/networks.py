"""Singular values, matching of units and certified bounds, compared with other libraries.

    python -m benchmarks.networks.networks [--torch ENV/bin/python] [--conv-sv FOLDER]

PyTorch, `auto_LiRPA` and `rebasin` run in an environment of their own; `conv-sv` is the
authors' repository. Times are CPU times, the least of several, with one thread.
"""

from __future__ import annotations

import argparse
import functools
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks import timing

DRAW = np.random.default_rng(0)
KERNEL = DRAW.standard_normal((3, 3, 64, 64))
SIZES = (64, 200, 200, 10)
LAYERS = [
    ((DRAW.standard_normal((b, a)) * np.sqrt(2 / a)).astype(np.float32), np.zeros(b, np.float32))
    for a, b in zip(SIZES, SIZES[1:], strict=False)
]
ROWS, LABELS = DRAW.random((500, 64), dtype=np.float32), DRAW.integers(0, 10, 500)

compare = functools.partial(timing.compare, clock=time.process_time)


def conv_sv(folder: str) -> Callable[[], Any]:
    """The authors' function, as far as it needs NumPy alone."""
    import types

    sys.modules["tensorflow"] = types.ModuleType("tensorflow")
    sys.path.insert(0, folder)
    from conv2d_singular_values import SVD_Conv_Tensor_NP

    return lambda: SVD_Conv_Tensor_NP(KERNEL, (32, 32))


def permutations() -> list[np.ndarray]:
    """Another order for the units of each hidden layer."""
    draw = np.random.default_rng(1)
    return [draw.permutation(size) for size in SIZES[1:-1]]


def torch_model() -> Any:
    """The network of `LAYERS` in PyTorch."""
    import torch

    model = torch.nn.Sequential(
        *(part for a, b in zip(SIZES, SIZES[1:], strict=False) for part in (torch.nn.Linear(a, b), torch.nn.ReLU()))
    )[:-1]
    with torch.no_grad():
        for layer, (weights, bias) in zip(model[::2], LAYERS, strict=True):
            layer.weight[:], layer.bias[:] = torch.tensor(weights), torch.tensor(bias)
    return model


def peer(name: str) -> Callable[[], Any]:
    """What runs in PyTorch's environment."""
    import torch

    torch.set_num_threads(1)
    model, rows = torch_model(), torch.tensor(ROWS)
    if name == "permutation":
        import copy

        from rebasin import PermutationCoordinateDescent

        other, orders = copy.deepcopy(model), [torch.tensor(order) for order in permutations()]
        with torch.no_grad():
            for i, order in enumerate(orders):
                noise = 0.1 * torch.randn(other[2 * i].weight.shape) * other[2 * i].weight.std()
                other[2 * i].weight[:] = (other[2 * i].weight + noise)[order]
                other[2 * i].bias[:] = other[2 * i].bias[order]
                other[2 * i + 2].weight[:] = other[2 * i + 2].weight[:, order]

        def match() -> Any:
            found = copy.deepcopy(other)
            PermutationCoordinateDescent(model, found, rows).rebasin()
            return found

        right = [torch.isclose(match()[i].bias, model[i].bias).float().mean() for i in (0, 2)]
        print(f"rebasin: same biases after matching {[round(float(r), 2) for r in right]}", file=sys.stderr)
        return match
    from auto_LiRPA import BoundedModule, BoundedTensor
    from auto_LiRPA.perturbations import PerturbationLpNorm

    bounded = BoundedModule(model, rows)
    inputs = BoundedTensor(rows, PerturbationLpNorm(norm=np.inf, eps=0.02))
    low, high = bounded.compute_bounds(x=(inputs,), method="CROWN")
    print(f"auto_LiRPA: mean width {float((high - low).mean()):.6g}", file=sys.stderr)
    return lambda: bounded.compute_bounds(x=(inputs,), method="CROWN")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--torch")
    parser.add_argument("--conv-sv")
    parser.add_argument("--serve", nargs=1)
    options = parser.parse_args()
    if options.serve:
        return timing.serve(peer(*options.serve), time.process_time)

    import equinox as eqx
    import jax
    import jax.numpy as jnp

    from fallline.landscape import match_units
    from fallline.networks import conv_singular_values, lipschitz_bound
    from fallline.parts.dense import dense_network
    from fallline.parts.linear_bounds import linear_bounds

    def peers(name: str) -> dict[str, timing.Peer]:
        return {"peer": timing.Peer(options.torch, __file__, name)} if options.torch else {}

    with jax.enable_x64(True):
        values = jax.jit(lambda kernel: conv_singular_values(kernel, (32, 32)))
        runs = {"ours": lambda: jax.block_until_ready(values(KERNEL))}
        if options.conv_sv:
            runs["conv-sv"] = conv_sv(options.conv_sv)
        compare("singular values, 3 x 3 x 64 x 64 on 32 x 32", runs, {}, 5)
        timing.profile("singular values", runs["ours"])
        norm = float(values(KERNEL)[0])
    layer = eqx.nn.Conv2d(64, 64, 3, padding=1, key=jax.random.key(0))
    layer = eqx.tree_at(lambda a: a.weight, layer, jnp.asarray(KERNEL.transpose(3, 2, 0, 1) * 2.04 / norm, jnp.float32))
    reshaped = np.linalg.norm(np.asarray(layer.weight).reshape(64, -1), 2)
    print(f"the norm of the layer {float(lipschitz_bound(layer, (32, 32))):.3g}, of its reshaped kernel {reshaped:.3g}")

    hidden, first = [], ROWS
    for weights, bias in LAYERS[:-1]:
        first = np.maximum(first @ weights.T + bias, 0)
        hidden.append(first)
    orders, noise = permutations(), np.random.default_rng(2)
    others = [
        (a + 0.1 * a.std() * noise.standard_normal(a.shape, np.float32))[:, order]
        for a, order in zip(hidden, orders, strict=True)
    ]

    def match() -> list[Any]:
        return [match_units(a, b).one_to_one.partners for a, b in zip(hidden, others, strict=True)]

    alive = [a.any(axis=0) for a in hidden]
    right = [
        np.mean(order[found][on] == np.flatnonzero(on)) for order, found, on in zip(orders, match(), alive, strict=True)
    ]
    print(f"ours: living units matched to themselves {np.round(right, 2)}")
    compare("units of 200 + 200 matched", {"ours": match}, peers("permutation"), 3)

    network = dense_network(LAYERS)
    bounds = jax.jit(jax.vmap(lambda x: linear_bounds(network, x, 0.02)))
    low, high = bounds(ROWS)
    print(f"ours: mean width {float(jnp.mean(high - low)):.6g}")
    compare("CROWN bounds of 500 rows", {"ours": lambda: jax.block_until_ready(bounds(ROWS))}, peers("bounds"), 3)


if __name__ == "__main__":
    main()
