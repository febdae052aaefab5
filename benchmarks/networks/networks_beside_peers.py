"""Gram matrices, attacks, convex training and small networks beside peers that run in the same process.

    python -m benchmarks.networks.networks_beside_peers [gram] [attack] [convex] [small]

They need `nngeometry` 0.4, `foolbox` 3.3.4, `pyscnn` 0.0.10 and `torch-pruning` 1.6.1, in this order. Times are those
of the processor, the least of several, with one thread.
"""

from __future__ import annotations

import functools
import sys
import time
from collections import defaultdict
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from sklearn.datasets import load_breast_cancer, load_digits

from benchmarks.networks.networks import LABELS, LAYERS, ROWS, SIZES
from benchmarks.timing import interleaved, report
from fallline.core.tracing.example_gradients import gradient_gram
from fallline.landscape import path_variation, sample_sparse
from fallline.networks import compact, convex_relu, prune
from fallline.parts.attack import worst_inputs
from fallline.parts.dense import DenseNetwork, dense_network
from fallline.parts.layers import dense_layers

least = functools.partial(interleaved, rounds=7, warm=1, pick=min, clock=time.process_time)


def to_torch(network: DenseNetwork) -> Any:
    parts = []
    for weights, bias in zip(network.weights, network.biases, strict=True):
        layer = torch.nn.Linear(*weights.shape[::-1])
        layer.weight.data, layer.bias.data = torch.tensor(np.array(weights)), torch.tensor(np.array(bias))
        parts += [layer, torch.nn.ReLU()]
    return torch.nn.Sequential(*parts[:-1])


def from_torch(model: Any) -> DenseNetwork:
    return dense_network([(layer.weight.detach().numpy(), layer.bias.detach().numpy()) for layer in model[::2]])


def gram() -> None:
    from nngeometry.gram import GramMatrix

    network = dense_network(LAYERS)
    model, ours = to_torch(network), jax.jit(functools.partial(gradient_gram, DenseNetwork.__call__))
    for n in (60, 300):
        data = torch.utils.data.TensorDataset(torch.tensor(ROWS[:n]), torch.tensor(LABELS[:n]))
        loader = torch.utils.data.DataLoader(data, batch_size=n)
        runs = {
            "ours": lambda n=n: jax.block_until_ready(ours(network, ROWS[:n])),
            "nngeometry": functools.partial(GramMatrix, model, loader, lambda *batch: model(batch[0])),
        }
        seconds, found = least(runs), np.asarray(runs["ours"]())
        theirs = runs["nngeometry"]().to_torch().numpy().transpose(1, 0, 3, 2).reshape(found.shape)
        figures = {
            "nngeometry / ours": seconds["nngeometry"] / seconds["ours"],
            "relative difference": float(np.linalg.norm(found - theirs) / np.linalg.norm(found)),
        }
        report(f"Gram matrix of the gradients, {n} rows and 10 outputs, s", seconds | figures, "faster")


def attack() -> None:
    import foolbox

    network, rows, radius = dense_network(LAYERS), jnp.asarray(ROWS), 0.02
    labels = jnp.argmax(network(rows), axis=1)

    def loss(x: Any) -> Any:
        return optax.softmax_cross_entropy_with_integer_labels(network(x), labels)

    model = foolbox.JAXModel(jax.jit(lambda x: network(x)), bounds=(0, 1))
    ascent = foolbox.attacks.LinfPGD(rel_stepsize=2.5 / 40, steps=40, random_start=False)
    runs = {
        "ours": lambda: jax.block_until_ready(worst_inputs(loss, rows, radius, lower=0, upper=1)[0]),
        "foolbox": lambda: jax.block_until_ready(ascent.run(model, rows, labels, epsilon=radius)),
    }
    seconds = least(runs)
    figures = {f"{name}, mean loss": float(jnp.mean(loss(run()))) for name, run in runs.items()}
    figures["foolbox / ours"] = seconds["foolbox"] / seconds["ours"]
    report("40 steps of attack on 500 rows, s", seconds | figures, "5 times faster")


def convex() -> None:
    """Each draws 48 patterns of its own. `pyscnn` keeps them, and ours move, which is why our value gets lower."""
    from scnn.optimize import optimize
    from scnn.regularizers import NeuronGL1

    x, y = load_breast_cancer(return_X_y=True)
    chosen, penalty = np.random.default_rng(0).permutation(len(y))[:398], 0.1
    x, y = x[chosen], 2.0 * y[chosen] - 1
    x = np.column_stack([(x - x.mean(0)) / x.std(0), np.ones(len(x))])
    began = time.process_time()
    # Its loss is the mean over the examples, ours the sum.
    model, _ = optimize("relu", 96, x, y, regularizer=NeuronGL1(penalty / len(x)), unitize_data=False, dtype="float64")
    theirs = time.process_time() - began
    first, last = model.get_parameters()
    value = np.sum((model(x).ravel() - y) ** 2) / 2 + penalty * np.linalg.norm(first, axis=1) @ np.abs(last).ravel()

    start = [(jnp.zeros((1, x.shape[1])), None), (jnp.zeros((1, 1)), None)]  # without biases, as the peer's network
    ours = functools.partial(convex_relu, x, y, start, penalty=penalty, patterns=48)
    began = time.process_time()
    ours(steps=1)
    compiling = time.process_time() - began
    steps = next(steps for steps in range(50, 2001, 50) if ours(steps=steps).value <= value)
    seconds = least({"ours": lambda: ours(steps=steps)})["ours"]
    figures = {
        "pyscnn, final value": float(value),
        "pyscnn, one run, s": theirs,
        "ours, steps to that value": steps,
        "ours, s": seconds,
        "ours, compiling, s": compiling,
        "pyscnn / ours": theirs / seconds,
        "ours, final value": ours().value,
    }
    report("Convex training on the breast cancer data", figures, "its final value 30 times sooner")


@functools.partial(jax.jit, static_argnames="penalty")
def trained(network: DenseNetwork, x: Any, y: Any, steps: int, penalty: float = 0.0) -> DenseNetwork:
    """After steps of Adam on 64 rows each. Weights that are 0 stay so."""
    adam = optax.adam(3e-3)

    def loss(network: DenseNetwork, rows: Any) -> Any:
        misfit = jnp.mean(optax.softmax_cross_entropy_with_integer_labels(network(x[rows]), y[rows]))
        return misfit + penalty * path_variation(network, jnp.ones(64)) if penalty else misfit

    def step(t: Any, carry: Any) -> Any:
        rows = jax.random.randint(jax.random.key(t), (64,), 0, len(x))
        updates, state = adam.update(jax.grad(loss)(carry[0], rows), carry[1])
        return jax.tree.map(lambda a, u, first: a + u * (first != 0), carry[0], updates, network), state

    return jax.lax.fori_loop(0, steps, step, (network, adam.init(network)))[0]


def small() -> None:
    """Digits, 64-200-200-10, three seeds. `torch-pruning` removes whole units, all others single weights."""
    import torch_pruning
    from torch.nn.utils import prune as torch_prune

    x, y = load_digits(return_X_y=True)
    x, (used, test) = (x / 16).astype(np.float32), np.split(np.random.default_rng(0).permutation(len(y)), [1200])
    figures = defaultdict(list)

    def accuracy(network: DenseNetwork) -> float:
        return float(np.mean(np.argmax(network(x[test]), axis=1) == y[test]))

    def nonzeros(arrays: Any) -> int:
        return sum(map(np.count_nonzero, jax.tree.leaves(arrays)))

    for seed in range(3):
        start = dense_layers(eqx.nn.MLP(SIZES[0], SIZES[-1], SIZES[1], 2, key=jax.random.key(seed)), x[0])
        dense, total = trained(start, x[used], y[used], 1000), nonzeros(start.weights)
        for share in (0.5, 0.8, 0.95):
            model, importance = to_torch(dense), torch_pruning.importance.GroupMagnitudeImportance()
            torch_pruning.pruner.BasePruner(
                model, torch.tensor(x[:1]), importance, pruning_ratio=share, ignored_layers=[model[-1]]
            ).step()
            size = nonzeros(from_torch(model).weights)
            ours = prune(dense, 1 - size / total).model
            for name, network in {"torch-pruning": from_torch(model), "prune": ours}.items():
                figures[f"{size} weights, {name}"].append(accuracy(network))
                figures[f"{size} weights, {name}, trained on"].append(accuracy(trained(network, x[used], y[used], 500)))
            figures[f"{size} weights, entries after compact"].append(sum(w.size for w in compact(ours, x[0]).weights))
        for kind, network in {"plain": dense, "penalized": trained(start, x[used], y[used], 1000, 1e-4)}.items():
            figures[kind].append(accuracy(network))
            for paths in (1000, 10_000):
                drawn, model = sample_sparse(network, paths, x[used]), to_torch(network)
                arrays = [(layer, name) for layer in model[::2] for name in ("weight", "bias")]
                removed = drawn.weights - drawn.nonzeros
                torch_prune.global_unstructured(arrays, torch_prune.L1Unstructured, amount=removed)
                figures[f"{kind}, {paths} paths, nonzeros"].append(drawn.nonzeros)
                figures[f"{kind}, {paths} paths, sample_sparse"].append(accuracy(drawn.model))
                figures[f"{kind}, {paths} paths, torch's prune"].append(accuracy(from_torch(model)))
    means = {name: float(np.mean(values)) for name, values in figures.items()}
    report("Accuracy on new digits at equal numbers of nonzero weights", means)


if __name__ == "__main__":
    torch.set_num_threads(1)
    comparisons = {run.__name__: run for run in (gram, attack, convex, small)}
    for chosen in sys.argv[1:] or comparisons:
        comparisons[chosen]()
