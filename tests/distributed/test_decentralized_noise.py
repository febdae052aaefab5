"""Noisy local training: the variance that each placement leaves, and dynamic averaging against NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from conformance.cases.least_squares_clients import DATA, START, gradients, squares
from fallline import InputError, minimize
from fallline.distributed.cluster.sharded import Sharded
from fallline.distributed.decentralized_noise import decentralized_noise
from fallline.federated import train


def bowl(x, rows):
    return jnp.sum((x - rows) ** 2, axis=1) / 2


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("placement", "variance"), [("start", 1 / 256), ("averaging", 1 / 16), ("step", 85 / 64), ("gradient", 85 / 256)]
)
def test_the_variance_after_two_rounds_of_two_steps_that_halve_the_weights(placement, variance):
    def end(mirrored):
        solver = decentralized_noise(0.5, 1.0, placement=placement, relative_to=None, local_steps=2, mirrored=mirrored)
        return np.asarray(minimize(Sharded(bowl, np.zeros((4, 1, 1))), np.ones(20000), solver, steps=2, key=0).x)

    assert np.var(end(False)) == pytest.approx(variance / 4, rel=0.04)  # four standard errors
    np.testing.assert_allclose((end(False) + end(True)) / 2, 1 / 16, atol=1e-5)


@pytest.mark.known_answer
@pytest.mark.parametrize(("relative_to", "sizes"), [("array", [1, 7]), ("model", [5, 5])])
def test_relative_uniform_noise_that_has_decayed_to_a_quarter(relative_to, sizes):
    signs = np.tile(np.float32([-1, 1]), 2000)
    solver = decentralized_noise(scale=4, distribution="uniform", relative_to=relative_to, decay=10)
    noise = np.array(jax.jit(lambda w: solver.draw_noise(w, 30, jax.random.key(0)))([signs, 7 * signs]))
    np.testing.assert_allclose([noise.max(1), -noise.min(1)], [sizes, sizes], rtol=0.01)


def test_dynamic_averaging_and_the_local_models_before_it(x64):
    w = np.tile(START, (4, 1))
    common = START
    count = 0
    for _ in range(15):
        local = w = w - 0.1 * gradients(w)
        if np.max(np.sum((w - common) ** 2, axis=1)) > 0.3:
            common = w.mean(0)
            count = count + 1
            w = np.tile(common, (4, 1))
    solver = decentralized_noise(0.1, 0, local_steps=1, threshold=0.3, local_models=True)
    found = train(squares, START, DATA, solver, rounds=15, batch_size=None, held_out=0, weights="equal")
    np.testing.assert_allclose(found.x, local, atol=1e-12)
    assert 1 < count < 15 and f"in {count} of 15 rounds" in str(found)


@pytest.mark.parametrize("options", [{"scale": -1}, {"local_steps": 0}, {"placement": "loss"}])
def test_bad_input(options):
    with pytest.raises(InputError, match=f"^{next(iter(options))}:"):
        decentralized_noise(**options)
