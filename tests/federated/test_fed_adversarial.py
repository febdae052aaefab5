"""For a linear model the worst input is known: ρ along the signs of the coefficients, away from the target."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.federated import fed_adversarial, train


@pytest.mark.known_answer
def test_any_adversary_meets_the_current_local_model(regressions):
    def signs(losses, inputs, key):
        return inputs + 0.3 * jnp.sign(jax.grad(lambda z: losses(z).sum())(inputs))

    def direction(i, y, x, k):
        rows, targets = regressions.clients[i]
        worst = rows + 0.3 * np.sign(np.outer(rows @ y - targets, y))
        return worst.T @ (worst @ y - targets) / len(rows)

    fit = regressions.train(fed_adversarial(0.1, adversary=signs), 4)
    assert_allclose(fit.x, regressions.averaged(direction, 4, 10), atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("radius", "worst"), [(0.0, [0.9, 0.5]), (0.2, [1.0, 0.3])])
def test_the_default_adversary_goes_to_the_corner_of_ball_and_box(radius, worst):
    method = fed_adversarial(0.1, radius, lower=0, upper=1, local_steps=1)
    fit = train(product, np.array([1.0, -1.0]), [np.array([[0.9, 0.5]])], method, rounds=1)
    assert_allclose(fit.x, [1, -1] - 0.1 * np.array(worst), rtol=1e-6)


def product(x, rows):
    return rows @ x


@pytest.mark.extended
@pytest.mark.slow
def test_whole_numbers_cannot_be_attacked():
    with pytest.raises(InputError, match="floating inputs"):
        train(product, np.ones(2), [np.ones((3, 2), int)], fed_adversarial())
    with pytest.raises(InputError, match="floating inputs"):  # nor are the targets in their place
        train(lambda x, b: b[0] @ x - b[1], np.ones(2), [(np.ones((3, 2), int), np.ones(3))], fed_adversarial())


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:64-bit numbers")
def test_the_default_radius_follows_each_input_and_a_given_one_does_not():
    """With |y − (x + δ) w|² for y = x, the best weight is 1 − O(ρ²) up to the radius ρ = E x² / E|x|, and 0 beyond."""
    inputs = 0.01 * np.random.default_rng(0).normal(size=(2, 200, 1))
    clients = [(X, X[:, 0]) for X in inputs]

    def squares(w, batch):
        return (batch[0] @ w - batch[1]) ** 2 / 2

    default = train(squares, np.zeros(1), clients, fed_adversarial(), batch_size=None)
    assert default.success and abs(default.x[0] - 1) < 0.05 and "standard deviations of each input" in str(default)
    with pytest.warns(UserWarning, match="far from 1"):
        given = train(squares, np.zeros(1), clients, fed_adversarial(1.0, radius=0.1), batch_size=None)
    assert abs(given.x[0]) < 0.01
