"""The ten largest eigenvalues of a network's Hessian, each to 1%, beside PyHessian, hessian-eigenthings and curvlinops.

    pip install torch pyhessian hessian-eigenthings curvlinops-for-pytorch
    python -m benchmarks.diagnosis.top_eigenvalues [1 | 10]      millions of parameters

The same perceptron, after some training on the digits of scikit-learn, with the same 512 examples. Each peer gets the
tolerance with which it reaches 1%; compiling is timed apart. Errors are measured against 200 steps of Lanczos' method.
"""

from __future__ import annotations

import gc
import importlib.util
import sys
import time
import warnings

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

from benchmarks.timing import report
from fallline.diagnosis.extreme_eigenvalues import extreme_eigenvalues
from fallline.diagnosis.training import Training

SIZES = {1: (784, 1000, 200, 10), 10: (784, 4000, 1700, 10)}
COUNT, TOLERANCE = 10, 0.01


def loss(model, batch):
    x, y = batch
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(model)(x), y).mean()


def trained(sizes, batch):
    keys = jax.random.split(jax.random.key(0), len(sizes) - 1)
    layers = [eqx.nn.Linear(a, b, key=key) for a, b, key in zip(sizes[:-1], sizes[1:], keys, strict=True)]
    relu = eqx.nn.Lambda(jax.nn.relu)
    model = eqx.nn.Sequential([layers[0], relu, layers[1], relu, layers[2]])
    update = optax.sgd(0.02, momentum=0.9)
    state = update.init(eqx.filter(model, eqx.is_array))

    @eqx.filter_jit
    def step(model, state):
        change, state = update.update(eqx.filter_grad(loss)(model, batch), state)
        return eqx.apply_updates(model, change), state

    for _ in range(30):
        model, state = step(model, state)
    return model


def ours(model, batch):
    """Seconds with and without compiling, the eigenvalues, the products, and the most vectors that were held."""
    training, held = Training(loss, model, [batch, batch], None, None, 0), 0
    start = jax.random.normal(jax.random.key(1), (training.size,))

    def tick():
        nonlocal held
        gc.collect()
        held = max(held, sum(a.size == training.size for a in jax.live_arrays()))

    def run(tick, most=200, tolerance=TOLERANCE):
        training.tick = tick
        with training.hessian([0]) as product:
            return extreme_eigenvalues(product, start, largest=COUNT, tolerance=tolerance, most=most)

    began = time.perf_counter()
    run(lambda: None)
    first, began = time.perf_counter() - began, time.perf_counter()
    found = run(lambda: None)
    warm = time.perf_counter() - began
    run(tick)
    return first, warm, found, run(lambda: None, tolerance=1e-6).largest, held


def peers(model, batch):
    """Seconds and eigenvalues of each peer."""
    import curvlinops
    import hessian_eigenthings
    import pyhessian
    import scipy.sparse.linalg
    import torch

    x, y = (torch.as_tensor(np.array(a)) for a in batch)
    y = y.long()
    linear = [layer for layer in model.layers if isinstance(layer, eqx.nn.Linear)]
    modules = []
    for layer in linear:
        copied = torch.nn.Linear(layer.in_features, layer.out_features)
        copied.load_state_dict({k: torch.tensor(np.array(getattr(layer, k))) for k in ("weight", "bias")})
        modules += [copied, torch.nn.ReLU()]
    network, criterion = torch.nn.Sequential(*modules[:-1]), torch.nn.CrossEntropyLoss()

    def by_pyhessian():
        return pyhessian.hessian(network, criterion, data=(x, y), cuda=False).eigenvalues(100, 1e-3, COUNT)[0]

    def by_eigenthings():
        measured = hessian_eigenthings.supervised_loss(criterion)
        operator = hessian_eigenthings.HessianOperator(network, [(x, y)], measured)
        return hessian_eigenthings.lanczos(operator, k=COUNT, tol=1e-2, which="LA", seed=0).eigenvalues.numpy()

    def by_curvlinops():
        parameters = [p for p in network.parameters() if p.requires_grad]
        operator = curvlinops.HessianLinearOperator(network, criterion, parameters, [(x, y)], check_deterministic=False)
        return scipy.sparse.linalg.eigsh(operator.to_scipy(), k=COUNT, which="LA", tol=1e-2)[0]

    named = {"PyHessian": by_pyhessian, "hessian-eigenthings": by_eigenthings, "curvlinops": by_curvlinops}
    for name, run in named.items():
        began = time.perf_counter()
        found = np.sort(np.asarray(run(), np.float64))[::-1]
        yield name, time.perf_counter() - began, found


def main() -> None:
    warnings.simplefilter("ignore")
    millions = int(sys.argv[1]) if len(sys.argv) > 1 else 1
    images, labels = load_digits(return_X_y=True)
    images = np.kron(images.reshape(-1, 8, 8), np.ones((4, 4)))[:512, 2:30, 2:30].reshape(512, -1)
    batch = jnp.asarray((images - images.mean()) / images.std(), jnp.float32), jnp.asarray(labels[:512])
    model = trained(SIZES[millions], batch)
    first, warm, found, exact, held = ours(model, batch)
    rows = {
        "fallline: seconds": warm,
        "fallline: seconds with compiling": first,
        "fallline: largest error": float(np.max(np.abs(found.largest / exact - 1))),
        "fallline: products": found.products,
        "fallline: vectors held": held,
    }
    installed = importlib.util.find_spec("torch") is not None
    for name, seconds, values in peers(model, batch) if installed else ():
        rows |= {f"{name}: seconds": seconds, f"{name}: largest error": float(np.max(np.abs(values / exact - 1)))}
    goal = "faster than each; at most 5 vectors beside the gradient"
    report(f"ten largest eigenvalues, {millions} million parameters", rows, goal)


if __name__ == "__main__":
    main()
