"""Networks that are written down, against the functions that they are; pieces and minima against fine searches."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.networks import (
    dictionary_criticality,
    exact_train,
    least_units,
    linear_pieces,
    max_network,
    piecewise_linear_network,
    zigzag_network,
    zonotope_network,
)

RNG = np.random.default_rng(0)


@pytest.mark.known_answer
def test_a_function_with_p_pieces_takes_p_units(x64):
    knots = np.sort(RNG.standard_normal(6))
    values = RNG.standard_normal(6)
    network = piecewise_linear_network(knots, values, -0.7, 1.3)
    x = np.linspace(-5, 5, 500)
    outside = values[0] - 0.7 * (x - knots[0]), values[-1] + 1.3 * (x - knots[-1])
    expected = np.where(x < knots[0], outside[0], np.where(x > knots[-1], outside[1], np.interp(x, knots, values)))
    np.testing.assert_allclose(network(x[:, None])[:, 0], expected, atol=1e-12)
    assert len(network.weights[0]) == 7


@pytest.mark.parametrize("count", [1, 2, 5])
def test_maxima(x64, count):
    slopes = RNG.standard_normal((count, 3))
    shifts = RNG.standard_normal(count)
    x = RNG.standard_normal((50, 3))
    network = max_network(slopes, shifts)
    np.testing.assert_allclose(network(x)[:, 0], (x @ slopes.T + shifts).max(1), atol=1e-12)
    assert len(network.weights) - 1 == int(np.ceil(np.log2(count)))


@pytest.mark.parametrize(("width", "depth"), [(2, 6), (3, 4)])
def test_a_zigzag_has_as_many_pieces_as_it_should(width, depth):
    turns = np.sort(RNG.uniform(0.1, 0.9, width - 1))
    assert len(linear_pieces(zigzag_network(width, depth, turns), [0.0], [1.0])) == width**depth
    assert sum(len(w) for w in zigzag_network(width, depth).weights[:-1]) == width * depth
    assert least_units(width, depth, 1) == width**depth / 2 - 1


def test_the_pieces_of_a_trained_model_are_those_of_a_fine_grid(x64):
    model = eqx.nn.MLP(2, 3, 8, 2, key=jax.random.key(1))
    start = np.array([-2.0, 1.0])
    end = np.array([3.0, -1.5])
    found = linear_pieces(model, start, end)
    t = np.linspace(0, 1, 20_001)
    values = np.asarray(jax.vmap(model)(jnp.asarray(start + t[:, None] * (end - start))))
    bends = np.abs(np.diff(values, 2, axis=0)).max(1) > 1e-9
    near = np.flatnonzero(bends)
    apart = np.concatenate([[True], np.diff(near) > 1])
    np.testing.assert_allclose(found.breakpoints, t[near[apart] + 1], atol=1e-4)
    rebuilt = values[0] + np.concatenate([np.diff([0, *found.breakpoints, 1])[:, None] * found.slopes]).sum(0)
    np.testing.assert_allclose(rebuilt, values[-1], atol=1e-9)
    assert float(zonotope_network(np.eye(2))(np.zeros((1, 2)))[0, 0]) == 0


def test_exact_training_is_a_search_over_all_kinks():
    rng = np.random.default_rng(3)
    x = np.sort(rng.uniform(-1, 1, 6))
    y = rng.standard_normal(6)
    found = exact_train(x, y, 1)
    best = np.inf
    for kink in np.linspace(-1.5, 1.5, 3001):
        for side in (1, -1):
            column = np.maximum(side * (x - kink), 0)
            scale = column @ y / max(column @ column, 1e-12)
            best = min(best, np.sum((scale * column - y) ** 2))
    assert best * (1 - 1e-3) <= found.loss <= best + 1e-9
    made = np.asarray(found.model(x[:, None].astype(np.float32)))[:, 0]
    assert found.loss == pytest.approx(np.sum((made - y) ** 2), rel=1e-4)


def test_the_gradient_of_an_autoencoder_at_its_atoms():
    atoms = np.eye(4)
    codes = np.where(RNG.uniform(size=(300, 4)) < 0.4, RNG.uniform(1, 2, (300, 4)), 0)
    found = dictionary_criticality(atoms, codes @ atoms, 0.0, codes)
    assert found.gradient < 1e-6 and found.recovered == 1
    assert dictionary_criticality(RNG.standard_normal((4, 4)), codes @ atoms, 0.0, codes).gradient > 0.5


def test_bad_input():
    with pytest.raises(fl.InputError, match="knots"):
        piecewise_linear_network([0.0, 0.0], [1.0, 2.0])
    with pytest.raises(fl.InputError, match="units: got 3, which take"):
        exact_train(np.arange(60.0), np.ones(60), 3)
    with pytest.raises(fl.InputError, match="model: got a network with tanh"):
        linear_pieces([(np.eye(1), None, "tanh"), (np.eye(1), None)], [0.0], [1.0])


def test_a_short_piece_with_a_slight_bend_is_found_from_both_sides():
    layers = [(np.ones((3, 1)), -np.array([-1, 0.5, 0.500001])), (np.array([[1, 1e-5, 1e-5]]), None)]
    assert [len(linear_pieces(layers, [a], [1 - a])) for a in (0.0, 1.0)] == [3, 3]


def test_a_layer_that_is_listed_twice_keeps_its_relu():
    assert len(linear_pieces([(np.eye(1), None)] * 2, [-1.0], [1.0])) == 2


def test_exact_training_with_large_targets():
    """The unit 2.2e7 max(x − 1, 0) has the sum of squares 5.8e14."""
    found = fl.networks.exact_train(np.arange(4.0), 1e7 * np.array([1.0, -2, 3, 4]), 1)
    assert found.success
    np.testing.assert_allclose(found.loss, 5.8e14, rtol=1e-6)
