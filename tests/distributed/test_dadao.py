"""DADAO against a loop in which all nodes follow a matrix exponential before every event."""

import jax
import numpy as np
import pytest
import scipy

from conformance.cases.least_squares_clients import DATA, HESSIANS, MINIMUM, START, clients, gradients, squares
from fallline import InputError, minimize
from fallline.distributed.dadao import dadao, draw_events
from fallline.distributed.serverless.graphs import Graph
from fallline.federated import train

PATH = [(0, 1), (1, 2), (2, 3)]


@pytest.mark.known_answer
def test_the_nodes_after_200_events(x64):
    solver = dadao(PATH, strong_convexity=0.4, smoothness=3.0, events=200)
    nu = 0.2
    L = 3.0
    s = np.sqrt(nu / L)
    M = np.zeros((6, 6))
    for row, other, rate in [(0, 1, s / 8), (1, 0, s / 8), (2, 3, s / 4), (4, 5, s / 4), (5, 4, s / 8)]:
        M[row, [row, other]] = -rate, rate
    M[3, [1, 2, 4]] = -np.array([nu, 1, 1]) / (2 * s)
    times, pairs = jax.jit(lambda: draw_events(solver.graph, 200, jax.random.fold_in(jax.random.key(0), 1), float))()
    S = np.zeros((4, 6, 3))  # with the origin at the start
    for wait, (i, j) in zip(np.diff(times, prepend=0), np.asarray(pairs), strict=True):
        S = scipy.linalg.expm(wait * M) @ S
        if i == j:
            g = gradients(START + S[:, 0])[i] - nu * S[i, 0] - S[i, 3]
            S[i, [0, 1, 3]] += np.outer([-1 / (4 * L), -1 / (4 * np.sqrt(L * nu)), 1 + s / 4], g)
        else:
            jump = np.outer([0.5, 2 * solver.chi_1 / s], S[i, 2] + S[i, 4] - S[j, 2] - S[j, 4])
            S[i, 4:] -= jump
            S[j, 4:] += jump
    state = minimize(clients(), START, solver, steps=1, key=0).state
    np.testing.assert_allclose(state.replicas, START + S[:, 0], atol=1e-10)
    np.testing.assert_allclose(state.auxiliary_vectors[:, 3:], S[:, 4:], atol=1e-10)
    assert state.messages == 2 * np.count_nonzero(np.diff(pairs))


@pytest.mark.extended
@pytest.mark.slow
def test_events_come_at_their_rates():
    times, pairs = jax.jit(lambda: draw_events(Graph(PATH, [2, 3, 1]), 100000, jax.random.key(0), float))()
    counts = np.unique(pairs, axis=0, return_counts=True)[1]
    np.testing.assert_allclose(counts / float(times[-1]), [1, 2, 1, 3, 1, 1, 1], rtol=0.04)  # four standard errors


@pytest.mark.parametrize("unit", [1, 1e-3, 1e3])
def test_the_defaults_measure_the_curvatures_and_find_the_minimum_in_any_units(unit, x32):
    found = train(squares, START, [(unit * A, unit * b) for A, b in DATA], dadao(), held_out=0)
    values = unit**2 * np.linalg.eigvalsh(HESSIANS)
    np.testing.assert_allclose(
        [found.state.strong_convexity, found.state.smoothness], [values.min(), values.max()], rtol=1e-3
    )
    np.testing.assert_allclose(found.state.models, np.tile(MINIMUM, (4, 1)), atol=1e-4)


def test_bad_input():
    with pytest.raises(InputError, match="^graph: got a disconnected"):
        dadao([(0, 1), (2, 3)])
    with pytest.raises(InputError, match="^graph: got one of 3 nodes"):
        minimize(clients(), START, dadao(PATH[:2]), key=0)
    with pytest.raises(InputError, match="^smoothness"):
        dadao(strong_convexity=2, smoothness=1)
    with pytest.warns(UserWarning, match="multiply them by 1.31"):
        dadao(PATH, rates="given")
