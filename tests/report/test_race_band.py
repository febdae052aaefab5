"""The band of a race is the spread over its keys."""

import optax
import pytest

import fallline as fl
from fallline.report import figures


@pytest.mark.parametrize(("keys", "bands"), [((0,), 0), ((0, 1), 1)])
def test_only_several_keys_have_a_band(keys, bands):
    solvers = {"sgd": fl.optimizer(optax.sgd, learning_rate=0.5)}
    problem = fl.FiniteSum(lambda x, rows: (x - rows) ** 2, [1.0, 2.0, 3.0, 4.0], batch_size=2)
    assert figures.draw_race(fl.race(problem, 0.0, solvers, cost=5, keys=keys), 0.0).count("opacity: 0.25") == bands
