import itertools

import jax
import numpy as np
import pytest
from scipy.special import softmax

from fallline import InputError
from fallline.policy import MarkovGame, coordination_game

DRAW = np.random.default_rng(0)
P = DRAW.dirichlet(np.ones(2), (2, 2, 3, 2))
R = DRAW.normal(size=(2, 2, 3, 2))
GRAPH = [[0, 1, 0], [0, 0, 0], [1, 0, 0]]  # 2 → 0 → 1
X = tuple(DRAW.normal(size=shape) for shape in ((2, 2, 1, 2), (2, 2, 3, 1), (2, 1, 1, 2)))
LAWS = [softmax(logits, 1 + i) for i, logits in enumerate(X)]


def solved(a, b=1, c=1):
    """The values of a policy, and its discounted visits of states and actions."""
    joint = a * b * c
    inverse = np.linalg.inv(np.eye(2) - 0.9 * np.einsum("sabc,sabct->st", joint, P))
    return inverse @ np.einsum("sabc,sabc->s", joint, R), inverse.mean(0)[:, None, None, None] * joint


def deterministic(shape, axis):
    rest = shape[:axis] + shape[axis + 1 :]
    for choice in itertools.product(range(shape[axis]), repeat=np.prod(rest)):
        yield np.moveaxis(np.eye(shape[axis])[np.reshape(choice, rest)], -1, axis)


@pytest.mark.extended
@pytest.mark.slow
def test_the_gradient_is_the_formula_of_the_paper(x64):
    game = MarkovGame(P, R, GRAPH, 0.9)
    (values, visits) = solved(*LAWS)
    value, gradient = jax.jit(lambda x: game.value_and_gradient(x))(X)
    assert value == pytest.approx(-values.mean())
    for i, unseen in enumerate((2, 3, (1, 2))):
        weight = visits.sum(unseen, keepdims=True)
        q = np.sum(visits * (R + 0.9 * P @ values), unseen, keepdims=True) / weight
        np.testing.assert_allclose(-gradient[i], weight * (q - np.sum(LAWS[i] * q, 1 + i, keepdims=True)), atol=1e-12)


def test_nash_gap_and_best_return_are_those_of_trying_every_table(x64):
    game = MarkovGame(P, R, GRAPH, 0.9)
    replies = [
        solved(law, *LAWS[:i], *LAWS[i + 1 :])[0].mean() for i in range(3) for law in deterministic(X[i].shape, 1 + i)
    ]
    assert game.nash_gap(X) == pytest.approx(max(replies) - solved(*LAWS)[0].mean())
    best = max(solved(law.reshape(R.shape))[0].mean() for law in deterministic((2, 12), 1))
    assert game.best_return() == pytest.approx(best)


def test_agreeing_on_ones_is_an_equilibrium_below_the_best(x64):
    game = coordination_game(2, "empty")
    ones = tuple(np.tile([0.0, 50.0], 4).reshape(shape) for shape in game.shapes)
    assert game.nash_gap(ones) < 1e-10
    assert (-game.value(ones), game.best_return()) == pytest.approx((1.25 + 19 * 1.65, 1.25 + 19 * 2.45))
    assert coordination_game(3, "line").shapes == ((8, 2, 1, 1), (8, 2, 2, 1), (8, 1, 2, 2))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"graph": np.roll(np.eye(3, dtype=bool), 1, axis=1)}, "graph: got the cycle 0 → 1 → 2 → 0"),
        ({"graph": np.eye(3)}, "graph: got the cycle 0 → 0"),
        ({"graph": 0.5 * np.array(GRAPH)}, "graph: .* of 0 and 1"),
        ({"discount": 1}, "discount: got 1"),
        ({"rewards": [0, np.nan]}, "rewards: .* 1 NaN"),
        ({"transitions": 2 * P}, "transitions: .* sum to 1"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(InputError, match=message):
        MarkovGame(**{"transitions": P, "rewards": R, **given})
