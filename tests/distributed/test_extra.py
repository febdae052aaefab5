"""EXTRA against the recursion of its paper."""

import numpy as np
import pytest

from conformance.cases.least_squares_clients import MINIMUM, START, clients, gradients
from fallline import minimize
from fallline.distributed.extra import extra


@pytest.mark.extended
@pytest.mark.slow
def test_the_iterates_and_their_limit(x64):
    W = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3
    old = np.tile(START, (4, 1))
    x = W @ old - 0.2 * gradients(old)
    for _ in range(9):
        x, old = (np.eye(4) + W) @ (x - old / 2) - 0.2 * (gradients(x) - gradients(old)), x
    solver = extra(0.2, [(0, 1), (1, 2), (2, 3)])
    np.testing.assert_allclose(minimize(clients(), START, solver, steps=10).state.replicas, x, atol=1e-12)
    np.testing.assert_allclose(minimize(clients(), START, solver, steps=400).x, MINIMUM, atol=1e-8)
