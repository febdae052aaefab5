"""PSGD: what the fits tend to, a curved valley, and LeNet-5 on handwritten digits."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from ...descent.lie_groups import Dense, Group, Kronecker
from ...descent.psgd_lie_groups import psgd_lie_groups
from ...parts.curvature import gradient_and_hvp, probe
from ...problems.digits import digits
from ...problems.rosenbrock import rosenbrock
from .._mnist import load_mnist
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track, on_average
from ..effects import Effects, difference, ratio
from ..seeds import shifted

__all__ = ["CLAIMS"]


# ---- what P tends to -----------------------------------------------------------------------------


def _random_symmetric(seed: int, values: Any) -> Float[np.ndarray, "n n"]:
    n = len(values)
    q = np.linalg.qr(np.random.default_rng(seed).standard_normal((n, n)))[0]
    return (q * values) @ q.T


def _build_fit(scale: Scale, seeds: int) -> Built:
    """Build Hessians for each seed: a definite one of condition 100, an indefinite one, and a Kronecker product."""

    def per_seed(make: Any) -> np.ndarray:
        return np.stack([make(seed) for seed in range(seeds)])

    signs = np.where(np.arange(20) % 3 == 0, -1.0, 1.0)
    spectra = (np.linspace(1, 3, 6), np.linspace(1, 3, 4))
    definite = per_seed(lambda s: _random_symmetric(s, np.logspace(-1, 1, 12)))
    indefinite = per_seed(lambda s: _random_symmetric(100 + s, signs * np.linspace(1, 4, 20)))
    product = per_seed(
        lambda s: np.kron(_random_symmetric(200 + s, spectra[0]), _random_symmetric(300 + s, spectra[1]))
    )
    condition = max(np.linalg.cond(h) for h in definite)
    negative = np.sum(np.linalg.eigvalsh(indefinite[0]) < 0)
    return {"definite": definite, "indefinite": indefinite, "product": product}, [
        Check("condition of the definite Hessian", float(condition), ">=", 99.0),
        Check("negative eigenvalues of the indefinite one", float(negative), ">=", 1),
    ]


@functools.partial(jax.jit, static_argnames=("group", "shape", "normalizer"))
def _fit(hessians: Array, group: Group, shape: tuple[int, ...], normalizer: Any, step: Any, last: Any) -> Array:
    """Return P of each Hessian after 6000 pairs (v, Hv), with μ falling geometrically from `step` to `last`."""

    def run_one(hessian: Array, key: Array) -> Array:
        def body(t: Array, fit: Any) -> Any:
            step_key = jax.random.fold_in(key, t)
            v = jax.random.normal(step_key, shape)
            mu = step * (last / step) ** (t / 6000)
            return group.update(fit, v, (hessian @ v.ravel()).reshape(shape), mu, normalizer, step_key)

        fit = jax.lax.fori_loop(0, 6000, body, group.init(shape, 1.0, hessian.dtype, key))
        return jax.vmap(lambda e: group.precondition(fit, e.reshape(shape)).ravel())(jnp.eye(len(hessian)))

    return jax.vmap(run_one)(hessians, jax.random.split(jax.random.key(0), len(hessians)))


def _max_error(fitted: Any, expected: Any) -> float:
    return float(np.max(np.linalg.norm(fitted - expected, axis=(1, 2)) / np.linalg.norm(expected, axis=(1, 2))))


def _abs_inverse(h: np.ndarray) -> np.ndarray:
    values, vectors = np.linalg.eigh(h)
    return (vectors / np.abs(values)[:, None, :]) @ np.swapaxes(vectors, 1, 2)


def _measure_fit(track: Track, definite: Any, indefinite: Any, product: Any, normalizer: str, mu: float) -> Measured:
    """Measure the largest relative distance of P from the inverse of H, or of |H|."""
    return {
        "definite": _max_error(_fit(definite, Dense(), (12,), normalizer, mu, mu), np.linalg.inv(definite)),
        "indefinite": _max_error(_fit(indefinite, Dense(), (20,), normalizer, mu, 0.01), _abs_inverse(indefinite)),
        "product": _max_error(_fit(product, Kronecker(), (6, 4), normalizer, mu, mu), np.linalg.inv(product)),
    }


FIT = Claim(
    name="fit",
    statement="Fitted to pairs (v, Hv), P = QᵀQ tends to the inverse of a positive definite H, to that of |H| where H "
    "is indefinite, and in the Kronecker group to that of a Kronecker product.",
    refuted_by="a relative error above 1e-6 for the definite H, 8 % for the indefinite one, 1 % for the product.",
    kind="exact recovery",
    source="Properties of the criterion's minimizer; sizes and spectra are our own",
    tolerance="Regression baselines. 8% where the noise does not vanish at the fit, and μ falls to 0.01.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 20},
    build=_build_fit,
    measure=_measure_fit,
    method={"normalizer": "second", "mu": 0.9},
    control={"normalizer": "max", "mu": 0.1},
    differs='the first code\'s normalizer, "max" with μ = 0.1, whose steps never become short',
    judge=lambda measured: [
        Check("definite: error of P from the inverse", measured["definite"], "<=", 1e-6),
        Check("indefinite: error of P from the inverse of |H|", measured["indefinite"], "<=", 0.08),
        Check("Kronecker product: error of P from the inverse", measured["product"], "<=", 1e-2),
    ],
)


# ---- a curved valley -----------------------------------------------------------------------------


VALUE = rosenbrock(2).problem.value


@functools.partial(jax.jit, static_argnames="curvature")
def _final_values(keys: Array, curvature: bool) -> Array:
    """Return the value after 300 steps from (−1, 1), for each key; without curvature P stays Q₀ᵀQ₀."""
    transformation = optax.with_extra_args_support(
        psgd_lie_groups(0.5, "newton", Dense(), step=0.2, scale=0.1, normalizer="max", whole=True)
    )

    def run_one(key: Array) -> Array:
        def body(t: Array, carry: Any) -> Any:
            x, state = carry
            v = jax.random.normal(jax.random.fold_in(key, t), (2,))
            _, gradient, product = gradient_and_hvp(VALUE, x, v)
            # With h = v/q₀² the fit is where it began.
            updates, state = transformation.update(gradient, state, vector=v, hvp=product if curvature else v / 0.1**2)
            return optax.apply_updates(x, updates), state

        x = jnp.array([-1.0, 1.0])
        return VALUE(jax.lax.fori_loop(0, 300, body, (x, transformation.init(x)))[0])

    return jax.vmap(run_one)(keys)


def _build_valley(scale: Scale, seeds: int) -> Built:
    start = float(VALUE(jnp.array([-1.0, 1.0])))
    return {"keys": jax.vmap(jax.random.key)(jnp.arange(seeds))}, [Check("value at the start", start, ">=", 3.99)]


VALLEY = Claim(
    name="curved-valley",
    statement="Of Newton's type, PSGD follows Rosenbrock's valley: from (−1, 1) to the minimum in 300 steps.",
    refuted_by="A value above 1e-12 after 300 steps, for any key.",
    kind="comparison",
    source="The official code's demonstration; start, Q₀ = 0.1 I, μ = 0.2 and η = 1/2 are ours",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 3, Scale.SMALL: 3, Scale.FULL: 20},
    build=_build_valley,
    measure=lambda track, keys, curvature: {"values": np.asarray(_final_values(keys, curvature)).tolist()},
    method={"curvature": True},
    control={"curvature": False},
    differs="pairs of a Hessian I/q₀², so that the preconditioner stays what it was",
    judge=lambda measured: [Check("largest value after 300 steps", float(np.max(measured["values"])), "<=", 1e-12)],
)


# ---- LeNet-5 on handwritten digits -----------------------------------------------------------------

BATCH = 64
TRAIN = 1400  # of the small digits, which stand in for MNIST below the scale `full`
EPOCHS = {Scale.SMOKE: 5, Scale.SMALL: 10, Scale.FULL: 10}
RATES = {"PSGD": 0.1, "Adam": 0.01, "SGD": 0.1}  # in the first pass; they fall to a hundredth in the last
_KERNEL = 5
_SHAPES = ((26, 6), (151, 16), (257, 120), (121, 84), (85, 10))  # a bias is the last row of its layer's matrix
_CLIP = 0.1 * sum(rows * columns for rows, columns in _SHAPES) ** 0.5
_PUBLISHED_ERROR = 0.007
_TEST_CHUNK = 200  # images that pass the network at once, to bound the memory
_FIRST_SEED = 100  # the lower ones were used while the claim was written

_Labeled = tuple[Array, Array]


def _convolve_and_pool(matrix: Array, x: Float[Array, "side batch features"]) -> Array:
    """Apply a convolution, a maximum over 2 × 2 pixels and ReLU. The features are the channels of a row's pixels.

    Five adjacent rows are multiplied by a banded matrix. On a CPU that takes half the time of XLA's convolution.
    """
    side, batch, _ = x.shape
    outputs = side - _KERNEL + 1
    kernel = matrix[:-1].reshape(-1, _KERNEL, _KERNEL, matrix.shape[1])

    # The even output columns come before the odd ones, so that the pooling compares two contiguous halves.
    columns = np.concatenate([np.arange(0, outputs, 2), np.arange(1, outputs, 2)])
    is_under_kernel = np.arange(side)[:, None] == columns + np.arange(_KERNEL)[:, None, None]
    banded = jnp.einsum("cijo,jxy->ixcyo", kernel, is_under_kernel.astype(x.dtype))

    adjacent_rows = jnp.concatenate([x[offset : offset + outputs] for offset in range(_KERNEL)], axis=-1)
    convolved = adjacent_rows.reshape(outputs * batch, -1) @ banded.reshape(adjacent_rows.shape[-1], -1)
    pooled = convolved.reshape(outputs // 2, 2, batch, 2, -1).max(axis=(1, 3))
    return jax.nn.relu(pooled + jnp.tile(matrix[-1], outputs // 2))


def _logits(matrices: Sequence[Array], images: Float[Array, "batch 28 28"]) -> Float[Array, "batch 10"]:
    x = images.swapaxes(0, 1)
    for matrix in matrices[:2]:
        x = _convolve_and_pool(matrix, x)
    side, batch, _ = x.shape
    x = x.reshape(side, batch, side, -1).transpose(1, 3, 0, 2).reshape(batch, -1)
    for matrix in matrices[2:-1]:
        x = jax.nn.relu(x @ matrix[:-1] + matrix[-1])
    return x @ matrices[-1][:-1] + matrices[-1][-1]


def _loss(matrices: Sequence[Array], images: Array, labels: Array) -> Array:
    return jnp.mean(optax.softmax_cross_entropy_with_integer_labels(_logits(matrices, images), labels))


@jax.jit
def _test_error(matrices: Sequence[Array], test: _Labeled) -> Array:
    images, labels = test
    chunks = images.reshape(-1, _TEST_CHUNK, *images.shape[1:])
    logits = jax.lax.map(functools.partial(_logits, matrices), chunks)
    return jnp.mean(logits.argmax(axis=-1).ravel() != labels)


def _make_optimizer(method: str, rate: float | Array) -> optax.GradientTransformationExtraArgs:
    if method == "PSGD":
        transformation = psgd_lie_groups(rate, "newton", Kronecker(), step=0.01, normalizer="first", clip=_CLIP)
    elif method == "Adam":
        transformation = optax.adam(rate, eps=0.0, eps_root=1e-8)
    else:
        transformation = optax.sgd(rate)
    return optax.with_extra_args_support(transformation)


@functools.partial(jax.jit, static_argnames="method")
def _train_one_pass(method: str, rate: float, carry: PyTree, key: Array, data: _Labeled) -> tuple[PyTree, Array]:
    """Return the matrices and the optimizer's state after one pass over shuffled data, and its mean loss."""
    images, labels = data
    steps = len(labels) // BATCH
    order_key, probe_key = jax.random.split(key)
    batches = jax.random.permutation(order_key, len(labels))[: steps * BATCH].reshape(steps, BATCH)
    transformation = _make_optimizer(method, rate)

    def step(carry: PyTree, inputs: tuple[Array, Array]) -> tuple[PyTree, Array]:
        matrices, state = carry
        rows, key = inputs
        vector = probe(key, matrices, "normal")
        loss, gradient, product = gradient_and_hvp(_loss, matrices, vector, images[rows], labels[rows])
        updates, state = transformation.update(gradient, state, matrices, vector=vector, hvp=product)
        return (optax.apply_updates(matrices, updates), state), loss

    carry, losses = jax.lax.scan(step, carry, (batches, jax.random.split(probe_key, steps)))
    return carry, losses.mean()


def _train_and_test(data: _Labeled, test: _Labeled, epochs: int, method: str, seed: int) -> Measured:
    """Return the training loss and the test error of each pass. A seed gives all methods the same start and batches."""
    rng = np.random.default_rng(shifted(_FIRST_SEED + seed))
    matrices = [jnp.asarray(rng.normal(0, 0.1, shape), jnp.float32) for shape in _SHAPES]
    state = _make_optimizer(method, RATES[method]).init(matrices)

    losses = []
    errors = []
    for rate in np.geomspace(RATES[method], RATES[method] / 100, epochs).tolist():
        key = jax.random.key(rng.integers(2**31))
        (matrices, state), loss = _train_one_pass(method, rate, (matrices, state), key, data)
        losses.append(float(loss))
        errors.append(float(_test_error(matrices, test)))
    return {"losses": losses, "errors": errors, "last loss": losses[-1], "best error": min(errors)}


def _build_network(scale: Scale, seeds: int) -> Built:
    """Load MNIST, or enlarge the small digits to its size, and build a function that trains on them."""
    if scale is Scale.FULL:
        data, test = ((images / np.float32(255), labels) for images, labels in load_mnist("mnist"))
    else:
        pixels, labels = digits()
        enlarged = np.kron(pixels.reshape(-1, 8, 8), np.ones((3, 3)))
        images = np.pad(enlarged, ((0, 0), (2, 2), (2, 2)))
        data = images[:TRAIN], labels[:TRAIN]
        test = images[-_TEST_CHUNK:], labels[-_TEST_CHUNK:]

    data, test = ((jnp.asarray(images, jnp.float32), jnp.asarray(labels, jnp.int32)) for images, labels in (data, test))
    train = functools.cache(functools.partial(_train_and_test, data, test, EPOCHS[scale]))
    instance = {"train": train, "seeds": seeds, "is_mnist": scale is Scale.FULL}
    return instance, [Check("held-out digits", float(len(test[1])), ">=", _TEST_CHUNK)]


def _measure_network(
    track: Track, train: Callable[[str, int], Measured], seeds: int, is_mnist: bool, method: str
) -> Measured:
    measured = {}
    for name, trained_by in {"PSGD": method, "Adam": "Adam"}.items():
        runs = [train(trained_by, seed) for seed in track(range(seeds), "seeds")]
        measured[name] = {"mean best error": float(np.mean([run["best error"] for run in runs])), "runs": runs}
    return {**measured, "is MNIST": is_mnist}


def _effects_of_network(measured: Measured, seeds: int) -> Effects:
    def of_both(quantity: str) -> list[list[float]]:
        return [[run[quantity] for run in measured[name]["runs"]] for name in ("PSGD", "Adam")]

    yield ratio("training loss in the last pass over Adam's", *of_both("last loss"), "<")  # pyright: ignore[reportCallIssue]
    if measured["is MNIST"]:  # the small digits have too few test images
        yield difference("best test error less Adam's", *of_both("best error"), "<")  # pyright: ignore[reportCallIssue]


def _judge_network(measured: Measured) -> Checks:
    yield from on_average(_effects_of_network)(measured)
    if measured["is MNIST"]:
        yield Check("mean of the best test errors", measured["PSGD"]["mean best error"], "<=", _PUBLISHED_ERROR)


NETWORK = Claim(
    name="digits",
    statement="In ten passes over MNIST, PSGD of Newton's type with Kronecker factors trains LeNet-5 to a lower loss "
    "and a lower test error than Adam, with a best test error below 0.7%.",
    refuted_by="A training loss in the last pass or a best test error that is not below Adam's, or a mean of the best "
    "test errors above 0.7%.",
    kind="comparison",
    source="The author's benchmark (lixilinx/psgd_torch): PSGD and the 0.7% at 48be172, Adam at bfeba2c. His are the "
    "network, its start, batches of 64, both learning rates and their decay, μ = 0.01 and the clipping. Our bound on "
    "the spectral norm in μ/N has one more step of power iteration, and we drop the last 32 images of a pass",
    tolerance="As in that benchmark, the best of the ten passes counts, and the rates were tuned on the test error. "
    "The intervals of the two comparisons decide the outcome. We take five runs where it has ten. A step of PSGD needs "
    "a Hessian–vector product and costs about three of Adam's: steps, not calls, are equal.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 5},
    precision=32,
    build=_build_network,
    measure=_measure_network,
    method={"method": "PSGD"},
    control={"method": "SGD", "seeds": 1},
    differs="the gradient without a preconditioner, on the first seed",
    judge=_judge_network,
    effects=_effects_of_network,
    finding="The best test error is {measured/PSGD/mean best error:.3%}, against Adam's "
    "{measured/Adam/mean best error:.3%}, so it is clearly lower, and at the edge of 0.7%. The training loss in the "
    "last pass is {effects/0/value:.1f} times Adam's.",
)

CLAIMS = (FIT, VALLEY, NETWORK)
