"""Networks that are trained on columns in other units."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.sparse

from fallline import minimize, networks, optimizer
from fallline.networks.units import Outgoing
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
LINE = np.linspace(-1.5, 1.5, 6)[:, None]
TABLE = RNG.standard_normal((120, 2))
IMAGE = RNG.standard_normal((16, 16, 3)) * 0.3 + np.where(np.arange(16) < 8, 1, -1)[:, None, None] * [1, 0, 0]


def predicted(model, rows):
    """In 64 bits, from the weights as they are."""
    for k, (weights, bias) in enumerate(zip(model.weights, model.biases, strict=True)):
        rows = (np.maximum(rows, 0) if k else rows) @ np.asarray(weights, float).T + np.asarray(bias, float)
    return rows[:, 0]


def test_exact_train(variant):
    """One unit fits exactly, with an outlier in the inputs too."""
    rows = variant.values(LINE)
    y = np.maximum(0.4 - variant.restore(rows)[:, 0], 0)
    check(
        variant,
        lambda: networks.exact_train(variant.given(LINE), y, 1),
        lambda fit: fit.loss < 1e-4 and np.allclose(predicted(fit.model, rows), y, atol=0.05),
    )


def test_exact_train_with_other_targets(variant):
    y = variant.values(np.maximum(LINE[:, 0], 0))
    check(
        variant,
        lambda: networks.exact_train(LINE, y, 2),
        lambda fit: variant.outlier or fit.loss < 1e-3 * np.sum((y - y.mean()) ** 2),
    )


@pytest.mark.parametrize("standardize", [False, True])
def test_convex_relu(variant, standardize):
    rows = variant.values(TABLE[:7])
    y = 3 * np.abs(TABLE[:7, 0]) + TABLE[:7, 1]
    check(
        variant,
        lambda: networks.convex_relu(variant.given(TABLE[:7]), y, standardize=standardize),
        lambda fit: np.mean((predicted(fit.model, rows) - y) ** 2) < 0.05 * np.var(y),
        only_flagged=not standardize,
    )


def test_global_gap(variant):
    """The bound is below the value of a network that fits exactly."""
    rows = variant.values(LINE)
    y = np.maximum(variant.restore(variant.values(LINE))[:, 0], 0)
    unit = np.array([1, -variant.shift(1)[0]]) / variant.scale(1)[0]
    model = [(np.full((1, 1), 1 / np.abs(rows).max()), np.zeros(1)), (np.ones((1, 1)), np.zeros(1))]
    check(
        variant,
        lambda: networks.global_gap(model, variant.given(LINE), y),
        lambda found: found.bound <= 0.1 * np.linalg.norm(unit) * (1 + 1e-6),
    )


@pytest.mark.optimized
def test_sparse_relu(variant):
    y = np.abs(TABLE[:, 0]) + 0.5 * TABLE[:, 1]
    rows = TABLE * variant.scale(2) + variant.shift(2)
    check(
        variant,
        lambda: networks.sparse_relu(variant.given(TABLE), y, nonzeros=800, starts=1, steps=1500),
        lambda fit: np.mean((fit.predict(rows) - y) ** 2) < 0.1 * np.var(y),
        causes="subtract their mean",
    )


def test_piecewise_linear_network(variant):
    knots = np.sort(variant.values(LINE[:, 0]))
    values = np.sin(3 * LINE[:, 0])
    check(
        variant,
        lambda: networks.piecewise_linear_network(knots.tolist(), values),
        lambda model: np.allclose(predicted(model, knots[:, None]), values, atol=0.05),
    )


def test_unit_potential(variant):
    """The network is 0, and one more unit would remove all of the error."""
    y = np.maximum(TABLE[:, 0] - TABLE[:, 1], 0)
    model = [(np.ones((1, 2)) / variant.scale(2), np.zeros(1)), (np.zeros((1, 1)), np.zeros(1))]
    check(variant, lambda: networks.unit_potential(model, variant.given(TABLE), y), lambda found: found.gain > 0.5)


def test_freenet(variant):
    truth = np.broadcast_to(np.where(np.arange(16) < 8, 1, 2)[:, None], (16, 16))
    labels = np.where((np.arange(16) % 2 == 0)[:, None] & (np.arange(16) % 2 == 0), truth, 0)
    check(
        variant,
        lambda: networks.freenet(variant.given(IMAGE), labels, steps=20, width=4),
        lambda cover: np.mean(cover.labels == truth) > 0.9,
    )


def two_layers(variant):
    """|x₀| + max(x₁, 0) of the plain table, as a network for the variant's units; its last unit is never used."""
    first = np.array([[1.0, 0], [-1, 0], [0, 1], [1, 1]]) / variant.scale(2)
    return [(first, -first @ variant.shift(2)), (np.array([[1.0, 1, 1, 0]]), np.zeros(1))]


def test_linear_pieces(variant):
    ends = np.array([[-1.0, -3.0], [3.0, 1.0]]) * variant.scale(2) + variant.shift(2)
    check(
        variant,
        lambda: networks.linear_pieces(two_layers(variant), *ends),
        lambda pieces: len(pieces) == 3 and np.allclose(pieces.breakpoints, [0.25, 0.75], atol=0.01),
    )


def test_compact(variant):
    rows = TABLE * variant.scale(2) + variant.shift(2)

    def is_right(model):
        (first, bias), (last, offset) = ((np.asarray(a, float) for a in layer) for layer in model)
        outputs = np.maximum(rows @ first.T + bias, 0) @ last[0] + offset
        return len(first) == 3 and np.allclose(outputs, np.abs(TABLE[:, 0]) + np.maximum(TABLE[:, 1], 0), atol=0.05)

    check(variant, lambda: networks.compact(two_layers(variant), rows[0]), is_right)


def test_lipschitz_bound(variant):
    model = two_layers(variant)
    steepest = np.linalg.norm(1 / variant.scale(2))
    product = np.prod([np.linalg.norm(w, 2) for w, _ in model])
    check(variant, lambda: networks.lipschitz_bound(model, (2,)), lambda found: steepest <= found <= 1.01 * product)


def test_robust_accuracy(variant):
    weights = np.array([[-1.0, 0], [1, 0]]) / variant.scale(2)
    model = [(weights, -weights @ variant.shift(2))]
    first = variant.restore(variant.values(TABLE))[:, 0]
    check(
        variant,
        lambda: networks.robust_accuracy(model, variant.given(TABLE), 1 * (first > 0), [0.5 * variant.scale(2)[0]]),
        lambda found: np.allclose([found.attacked, found.proved], np.mean(np.abs(first) > 0.5), atol=0.02),
    )


def test_conv_singular_values(variant):
    kernel = variant.values(IMAGE[:3, :3])
    expected = np.linalg.norm(np.fft.fft2(kernel, (4, 4), axes=(0, 1)), axis=2)
    check(
        variant,
        lambda: networks.conv_singular_values(kernel[..., None], (4, 4)),
        lambda found: np.allclose(found, np.sort(expected.ravel())[::-1], atol=1e-3 * expected.max(), rtol=0),
    )


def test_deep_conjugate_direction(variant):
    """The right side is in other units."""
    matrix = scipy.sparse.diags([-1.0, 2.0, -1.0], [-1, 0, 1], (16, 16))
    b = variant.values(TABLE[:16, 0])
    expected = np.linalg.solve(matrix.toarray(), b)
    check(
        variant,
        lambda: networks.deep_conjugate_direction(matrix, variant.given(TABLE[:16, 0])),
        lambda run: np.linalg.norm(run.x - expected) < 0.01 * np.linalg.norm(expected),
    )


def test_neural_pde(variant):
    """−u″ + u = f, for a source in other units."""
    size = np.float32(variant.scale(1)[0])
    check(
        variant,
        lambda: networks.neural_pde(lambda x: size * (np.pi**2 + 1) * jnp.sin(np.pi * x), lambda u: u),
        lambda found: np.allclose(found.network(np.array([[0.5]])) / size, 1, atol=0.02),
    )


def test_ridge_network(variant):
    """The function has values in other units, and so has its argument. Its origin is one that 32 bits can hold."""
    size = np.float32(variant.scale(1)[0])
    level = np.float32(min(variant.shift(1)[0], 1e4))
    check(
        variant,
        lambda: networks.ridge_network(lambda x: level + size * jnp.sin(x[0] / size), 1, radius=2.0 * size),
        lambda model: np.allclose((predicted(model, size * LINE) - level) / size, np.sin(LINE[:, 0]), atol=0.1),
    )


def test_shallow_to_cnn(variant):
    rows = TABLE[:8] * variant.scale(2) + variant.shift(2)

    def is_right(twin):
        outputs = np.ravel([twin.model(row) for row in rows])
        return np.allclose(outputs, np.abs(TABLE[:8, 0]) + np.maximum(TABLE[:8, 1], 0), atol=0.05)

    check(variant, lambda: networks.shallow_to_cnn(two_layers(variant), radius=np.abs(rows).max()), is_right)


@pytest.mark.parametrize("smoothness", [1, 2])
def test_hat_network(variant, smoothness):
    """The function has values in other units."""
    size = variant.scale(1)[0]
    level = variant.shift(1)[0]
    points = np.random.default_rng(1).random((20, 2))
    check(
        variant,
        lambda: networks.hat_network(lambda x: level + size * x[0] * x[1], 2, 2, smoothness=smoothness),
        lambda model: np.allclose((predicted(model, points) - level) / size, points.prod(axis=1), atol=0.05),
    )


def test_periodic_neural_pde(variant):
    """−u″ + u = f, for a source in other units."""
    size = variant.scale(1)[0]
    level = variant.shift(1)[0]

    def is_right(found):
        with jax.enable_x64(True):
            return np.allclose(
                (np.ravel(found.network(LINE)) - level) / size, np.cos(2 * np.pi * LINE[:, 0]), atol=0.01
            )

    amplitudes = [level, size * (4 * np.pi**2 + 1)]
    check(variant, lambda: networks.periodic_neural_pde([[0], [1]], amplitudes, [0, 1]), is_right)


def pulled(center, particles):
    """Each coordinate falls toward the center at its own rate."""
    return jnp.mean(jnp.sum(jnp.array([0.2, 3.0]) * (particles - center) ** 2, axis=1)) / 2


def test_mean_field_flow(variant):
    risk = jax.tree_util.Partial(pulled, np.float32(variant.shift(2)))
    expected = variant.restore(variant.values(TABLE[:8])) * np.exp([-0.2, -3.0])
    check(
        variant,
        lambda: networks.mean_field_flow(risk, variant.given(TABLE[:8]), [1.0]),
        lambda path: np.allclose(variant.restore(path.x), expected, atol=1e-3, rtol=1e-3),
    )


def squared_error(layers, rows, y):
    (first, bias), (last, offset) = layers
    return jnp.mean((jnp.maximum(rows @ first.T + bias, 0) @ last[0] + offset - y) ** 2)


AXES = [(0, 0), (Outgoing(1), -1)]
RULES = {
    "birth_death": networks.birth_death(optax.adam(0.01), AXES, quench=300),
    "mean_field_sgd": networks.mean_field_sgd(0.1, AXES),
}


@pytest.mark.parametrize("name", RULES)
def test_an_update_rule_for_wide_layers(variant, name):
    """Its step size is the user's, in the user's units. It must not call a wrong answer converged."""
    draw = np.random.default_rng(1)
    y = np.abs(TABLE[:, 0]) + TABLE[:, 1]
    start = [(draw.normal(size=(16, 2)), np.zeros(16)), (draw.normal(size=(1, 16)) / 16, np.zeros(1))]
    check(
        variant,
        lambda: minimize(squared_error, start, optimizer(RULES[name]), args=(variant.values(TABLE), y), steps=500),
        lambda run: run.value < 0.05 * np.var(y),
        needs_tuning=True,
    )


LAPLACIAN = scipy.sparse.diags([-1.0, 2.0, -1.0], [-1, 0, 1], (16, 16))


@functools.cache
def learned_directions(factor):
    return networks.learn_directions(factor * LAPLACIAN, (16,), examples=256, steps=600, channels=8, levels=3)


def test_learn_directions(variant):
    """The operator is in other units. A direction is right if it gains twice what the residual gains."""

    def removed(r, d):
        return (r @ d) ** 2 / (d @ (LAPLACIAN @ d)) / (r @ np.linalg.solve(LAPLACIAN.toarray(), r))

    def is_right(network):
        return sum(removed(r, np.asarray(network(r), float)) - 2 * removed(r, r) for r in TABLE.reshape(-1, 16)) > 0

    check(variant, lambda: learned_directions(variant.scale(1)[0]), is_right)
