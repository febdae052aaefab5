"""FedSpeed against Algorithm 1 in NumPy."""

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.federated import fed_speed


@pytest.mark.known_answer
@pytest.mark.parametrize("server", ["all", "sampled"])
def test_with_all_clients_both_servers_follow_the_paper(regressions, server):
    x = regressions.start
    duals = np.zeros((3, 3))
    last = np.tile(regressions.start, (3, 1))
    for _ in range(30):
        for i in range(3):
            y = start = x + 0.1 * (x - last[i])
            for _ in range(3):
                g1 = regressions.gradient(i, y)
                g2 = regressions.gradient(i, y + 0.2 * g1 / np.linalg.norm(g1))
                y = y - 0.1 * (0.3 * g1 + 0.7 * g2 - duals[i] + (y - start) / 2)
            duals[i] = duals[i] - (y - start) / 2
            last[i] = y
        x = regressions.weights @ (last - 2 * duals)
    method = fed_speed(0.1, proximal_step=2, radius=0.2, mixing=0.7, relaxation=0.1, server=server, local_steps=3)
    assert_allclose(regressions.train(method, 30).x, x, atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_absent_clients_of_unequal_weights_still_find_the_pooled_optimum(regressions):
    fit = regressions.train(fed_speed(0.1, proximal_step=1, radius=0, sampled=2), 400)
    assert_allclose(fit.x, regressions.optimum, atol=1e-10)


@pytest.mark.parametrize("length", [math.inf, 2.0])
def test_the_switches_give_fed_avg_and_fed_prox(regressions, length):
    expected = regressions.averaged(lambda i, y, x, k: regressions.gradient(i, y) + (y - x) / length, 5, 10)
    method = fed_speed(0.1, proximal_step=length, radius=0, corrected=False)
    assert_allclose(regressions.train(method, 5).x, expected, atol=1e-13)


def test_a_step_size_of_lambda_is_refused():
    with pytest.raises(InputError, match="step_size: got 2.0; expected less than proximal_step"):
        fed_speed(2.0, proximal_step=2.0)
