"""Training of an unrolled network beside deepinv: the same operator, network, blocks and minibatches, on one core.

Handwritten digits of 8 × 8 pixels, measured by 16 random numbers each; six blocks of unrolled gradient descent share a
dense network with two hidden layers of 128; Adam, 32 examples a step, float32. The time of fallline is that of the
whole call, with the Wiener filter and the test on what was held out; compilation is apart. Time is that of the
processor. Both sides are checked to compute the same from the same weights. Memory is what the derivative keeps of a
block, in signals of the minibatch.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any

os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})

import jax  # noqa: E402
import jax.numpy as jnp  # noqa: E402
import numpy as np  # noqa: E402
from sklearn.datasets import load_digits  # noqa: E402

from benchmarks.timing import interleaved, report  # noqa: E402
from fallline.parts.nets import Perceptron  # noqa: E402
from fallline.recovery import Dense, neumann_networks  # noqa: E402
from fallline.recovery.learned.gram import Gram  # noqa: E402
from fallline.recovery.learned.neumann_networks import Unrolled  # noqa: E402

BLOCKS, BATCH, WIDTH = 6, 32, 128
STEPS, FEW = 2000, 200


def data() -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """A matrix of norm 1, measurements and digits."""
    digits = load_digits().data.astype(np.float32) / 16
    matrix = np.random.default_rng(0).standard_normal((16, 64)).astype(np.float32)
    matrix /= np.linalg.norm(matrix, 2)
    return matrix, digits @ matrix.T, digits


def restored(matrix: np.ndarray, y: np.ndarray) -> Callable[[Any], jax.Array]:
    """The signals that a model finds."""
    op = Dense(matrix)
    gram = Gram(op)
    return lambda model: jax.vmap(lambda y: model(gram, gram.pull(op, y)))(jnp.asarray(y))


def kept(matrix: np.ndarray, y: np.ndarray, x: np.ndarray, network: Any) -> float:
    """Bytes that the derivative needs for a further block, from the compiled programs."""
    found = restored(matrix, y)

    def bytes_of(blocks: int) -> int:
        def loss(model: Any) -> jax.Array:
            return jnp.mean((found(model) - x) ** 2)

        model = Unrolled(network, jnp.zeros(()), "gradient descent", blocks)
        return jax.jit(jax.grad(loss)).lower(model).compile().memory_analysis().temp_size_in_bytes

    return (bytes_of(8 * BLOCKS) - bytes_of(4 * BLOCKS)) / (4 * BLOCKS)


class Peer:
    """The network of `Perceptron` and the unrolled gradient descent of deepinv."""

    def __init__(self, matrix: np.ndarray, network: Perceptron):
        import deepinv
        import torch

        torch.set_num_threads(1)
        linear = [torch.nn.Linear(*weights.shape) for weights, _ in network.layers]
        for layer, (weights, bias) in zip(linear, network.layers, strict=True):
            layer.weight.data, layer.bias.data = torch.tensor(np.array(weights.T)), torch.tensor(np.array(bias))
        first, second, last = linear
        relu = torch.nn.ReLU()

        class Learned(deepinv.optim.Prior):
            def __init__(self) -> None:
                super().__init__()
                self.network = torch.nn.Sequential(first, relu, second, relu, last)

            def grad(self, x: Any, *_: Any, **__: Any) -> Any:
                return self.network(x)

        a = torch.tensor(matrix)
        self.torch = torch
        self.physics = deepinv.physics.LinearPhysics(A=lambda x, **_: x @ a.T, A_adjoint=lambda y, **_: y @ a)
        self.model = deepinv.optim.GD(
            data_fidelity=deepinv.optim.L2(),
            prior=Learned(),
            stepsize=1.0,
            max_iter=BLOCKS,
            unfold=True,
            trainable_params=["stepsize"],
        )

    def __call__(self, y: Any) -> Any:
        return self.model(y, self.physics)

    def train(self, y: np.ndarray, x: np.ndarray) -> None:
        torch = self.torch
        inputs, targets = torch.tensor(y), torch.tensor(x)
        adam = torch.optim.AdamW(self.model.parameters(), lr=3e-3)
        for _ in range(FEW):
            rows = torch.randint(len(inputs), (BATCH,))
            adam.zero_grad()
            torch.nn.functional.mse_loss(self(inputs[rows]), targets[rows]).backward()
            adam.step()

    def kept(self, y: np.ndarray) -> float:
        """Bytes that the derivative keeps of a block."""
        found: dict[int, int] = {}

        def pack(tensor: Any) -> Any:
            storage = tensor.untyped_storage()
            found[storage.data_ptr()] = storage.nbytes()
            return tensor

        weights = {p.untyped_storage().data_ptr() for p in self.model.parameters()}
        with self.torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            held = self(self.torch.tensor(y))  # the result holds what was saved
        assert held.requires_grad
        return sum(size for place, size in found.items() if place not in weights) / BLOCKS


def main() -> None:
    matrix, y, x = data()
    network = Perceptron(jax.random.key(0), 64, WIDTH)
    network = jax.tree.map(lambda a: a + 0.01, network)  # its last layer is 0
    batch = y[:BATCH], x[:BATCH]
    image = batch[1].nbytes
    rows: dict[str, Any] = {"fallline: memory by block, in minibatches": kept(matrix, *batch, network) / image}
    runs = {"fallline": lambda: neumann_networks(matrix, y, x, form="gradient descent", blocks=BLOCKS, steps=STEPS)}
    count = {"fallline": STEPS, "deepinv": FEW}
    try:
        peer = Peer(matrix, network)
    except ImportError:
        print("deepinv is not installed")
    else:
        theirs = peer(peer.torch.tensor(batch[0])).detach().numpy()
        mine = restored(matrix, batch[0])(Unrolled(network, jnp.zeros(()), "gradient descent", BLOCKS))
        np.testing.assert_allclose(mine, theirs, atol=1e-4)
        rows["deepinv: memory by block, in minibatches"] = peer.kept(batch[0]) / image
        runs["deepinv"] = lambda: peer.train(y, x)
    seconds = interleaved(runs, rounds=5, warm=1, pick=min, clock=time.process_time)
    rate = {name: count[name] / spent for name, spent in seconds.items()}
    rows |= {f"{name}: steps per second": each for name, each in rate.items()}
    if "deepinv" in rate:
        rows["fallline over deepinv"] = rate["fallline"] / rate["deepinv"]
    report("unrolled training, 6 blocks, digits", rows, "8 times the steps per second; one minibatch a block")


if __name__ == "__main__":
    main()
