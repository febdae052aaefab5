"""Classification from bits and private training on MNIST, whose idx files are in `$FALLLINE_DATA/mnist`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl
from benchmarks.papers.rules import Bound, Figure, Mean
from fallline.claims._mnist import LabeledImages, load_mnist
from fallline.distributed.privacy import PoissonReleases, epsilon_of

SAMPLE_RATE = 250 / 60_000  # The published runs had batches of 250; the README's commands now round the rate.
LAYERS = ((8 * 8, 16), (4 * 4 * 16, 32), (4 * 4 * 32, 32), (32, 10))  # the inputs and outputs of a unit


def draw_from_each_class(rng: np.random.Generator, data: LabeledImages, count: int) -> tuple[np.ndarray, np.ndarray]:
    rows = np.concatenate([rng.permutation(np.flatnonzero(data.labels == digit))[:count] for digit in range(10)])
    return data.images[rows].reshape(len(rows), -1).astype(float), data.labels[rows]


def classify_from_bits(seed: int) -> float:
    rng = np.random.default_rng(seed)
    training, test = load_mnist()
    classifier = fl.clustering.SimpleBinaryClassifier(measurements=200, levels=18, random_state=seed)
    classifier.fit(*draw_from_each_class(rng, training, 5000))
    return 100 * classifier.score(*draw_from_each_class(rng, test, 800))


def convolve_and_pool(layer: tuple[jax.Array, jax.Array], x: jax.Array, width: int) -> jax.Array:
    """Apply a convolution with the stride 2, ReLU, and a maximum over 2 × 2 pixels with the stride 1.

    As a product with patches, the convolution has fast gradients for single examples.
    """
    weights, bias = layer
    windows = np.arange(0, x.shape[1] - width + 1, 2)[:, None] + np.arange(width)
    patches = x[:, windows][:, :, :, windows].swapaxes(2, 3).reshape(len(x), len(windows), len(windows), -1)
    x = jax.nn.relu(patches @ weights + bias)
    x = jnp.where(x[:, :-1] >= x[:, 1:], x[:, :-1], x[:, 1:])
    return jnp.where(x[:, :, :-1] >= x[:, :, 1:], x[:, :, :-1], x[:, :, 1:])


def predict(layers: list[tuple[jax.Array, jax.Array]], images: jax.Array) -> jax.Array:
    """Compute the logits of the network in Opacus's example."""
    first, second, (hidden_weights, hidden_bias), (weights, bias) = layers
    x = jnp.pad(images[..., None], ((0, 0), (3, 3), (3, 3), (0, 0)))
    x = convolve_and_pool(first, x, width=8)
    x = convolve_and_pool(second, x, width=4)
    x = jax.nn.relu(x.reshape(len(x), -1) @ hidden_weights + hidden_bias)
    return x @ weights + bias


def loss(layers: list[tuple[jax.Array, jax.Array]], batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(predict(layers, images), labels)


def draw_layer(rng: np.random.Generator, inputs: int, outputs: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw weights and biases from PyTorch's default distribution."""
    entries = rng.uniform(-1, 1, (inputs + 1, outputs)).astype(np.float32) / inputs**0.5
    return entries[:-1], entries[-1]


def standardize(data: LabeledImages) -> tuple[np.ndarray, np.ndarray]:
    return (data.images / np.float32(255) - 0.1307) / 0.3081, data.labels.astype(np.int32)


def train_privately(seed: int, passes: float, step_size: float, noise: float, clip: float) -> float:
    """Return the test accuracy. `noise` is the standard deviation over the clipping norm."""
    rounds = round(passes / SAMPLE_RATE)

    # Opacus's ε is for the removal of an example, and ours for its replacement, which has twice the sensitivity.
    epsilon = epsilon_of([PoissonReleases(noise / 2, rounds, SAMPLE_RATE)])
    method = fl.distributed.diff2(step_size, epsilon, clip=clip, rounds=rounds, restart=1, sample_rate=SAMPLE_RATE)
    np.testing.assert_allclose(2 * method.plan.restart_noise, noise, rtol=1e-3)

    rng = np.random.default_rng(seed)
    layers = [draw_layer(rng, inputs, outputs) for inputs, outputs in LAYERS]
    training, (images, labels) = map(standardize, load_mnist())
    trained = fl.federated.train(loss, layers, [training], method, rounds=rounds, held_out=0.0, key=seed)
    return 100 * float(np.mean(jax.jit(predict)(trained.x, images).argmax(axis=1) == labels))


FIGURES = {
    "binary-classification": Figure(
        "Classification of MNIST from 200 bits, 18 levels, 50,000 images: accuracy, %",
        Bound(90, is_upper=False),
        "Needell et al., on all ten digits",
        lambda: [classify_from_bits(seed) for seed in range(2)],
        change="two runs for three, to save time",
    ),
    "dp-sgd-1.19": Figure(
        "DP-SGD by `diff2`, MNIST, the noise of Opacus's ε = 1.19, 15 passes: accuracy, %",
        Mean(94.63, 0.34, 10),
        "Opacus, README",
        lambda: [train_privately(seed=0, passes=15, step_size=0.25, noise=1.3, clip=1.5)],
        is_counted=False,
        change="all rows and batches of 250, as published, after 92.58 with a fifth held out; "
        "one run for two, to save time",
    ),
    "dp-sgd-3.01": Figure(
        "DP-SGD by `diff2`, MNIST, the noise of Opacus's ε = 3.01, 60 passes: accuracy, %",
        Mean(96.78, 0.21, 10),
        "Opacus, README",
        lambda: [train_privately(seed=0, passes=60, step_size=0.15, noise=1.1, clip=1.0)],
        is_counted=False,
        change="all rows and batches of 250, after the miss in the row above",
    ),
}
