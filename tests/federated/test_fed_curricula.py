"""Which examples and clients a curriculum lets in."""

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose

from fallline.federated import fed_avg, fed_curricula, scaffold, train

EXPERT = np.array([1.0, 1.0, -2.0])


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("scorer", "order"), [("global", "curriculum"), ("local", "anti"), ("mix", "curriculum"), ("expert", "anti")]
)
def test_the_steps_see_a_growing_share_of_the_sorted_examples(regressions, scorer, order):
    last = [regressions.start] * 3

    def direction(i, y, x, k):
        rows, targets = own = regressions.clients[i]
        judges = {"global": [x], "local": [last[i]], "mix": [x, last[i]], "expert": [EXPERT]}[scorer]
        ranked = np.argsort(sum(regressions.loss(judge, own) for judge in judges))[:: -1 if order == "anti" else 1]
        some = ranked[: math.ceil(len(rows) * (0.25 + 0.75 * k / 4))]
        slope = rows[some].T @ (rows[some] @ y - targets[some]) / len(some)
        last[i] = y - 0.1 * slope if k == 3 else last[i]
        return slope

    expert = EXPERT if scorer == "expert" else None
    method = fed_curricula(fed_avg(local_steps=4), scorer=scorer, order=order, until=1, initial=0.25, expert=expert)
    assert_allclose(regressions.train(method, 8).x, regressions.averaged(direction, 8, 4), atol=1e-12)


@pytest.mark.parametrize(
    ("pacing", "halfway"),
    [("linear", 600), ("quadratic", 400), ("root", 766), ("step", 200), ("exponential", 206), ("logarithmic", 945)],
)
def test_the_pacings(pacing, halfway):
    method = fed_curricula(pacing=pacing, initial=0.2)
    assert method.count_admitted(np.array([0, 0.4, 0.8, 1]), 1000, 32).tolist() == [200, halfway, 1000, 1000]
    assert method.count_admitted(np.zeros(4), np.array([5, 32, 100, 200]), 32).tolist() == [5, 32, 32, 40]


@pytest.mark.extended
@pytest.mark.slow
def test_with_all_in_from_the_start_it_is_the_base_method(regressions):
    base = scaffold(sampled=2)
    plain, wrapped = (
        regressions.train(m, 5, batch_size=2).x for m in (base, fed_curricula(base, order="random", initial=1))
    )
    assert np.array_equal(plain, wrapped)


@pytest.mark.known_answer
def test_the_easiest_clients_come_first():
    base = fed_avg(1.0, local_steps=1, sampled=2)
    method = fed_curricula(base, order="vanilla", client_order="curriculum")
    fit = train(
        lambda x, rows: (x - rows) ** 2 / 2, 0.0, [np.array([c]) for c in (9.0, 1.0, -7.0, 2.0, 5.0)], method, rounds=1
    )
    assert fit.x == pytest.approx(1.5) and fit.calls.local_value == 5


def test_most_examples_are_in_at_first():
    assert fed_curricula().count_admitted(0.0, 1000, 32) == 600
    assert fed_curricula(initial=0.2).count_admitted(0.0, 1000, 32) == 200
