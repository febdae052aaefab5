"""TOPO on graphs that are known, against all orders of few variables, and on tables that it cannot use."""

import itertools

import numpy as np
import pytest

from fallline import InputError
from fallline.structure import OrderLoss, notears_topo

RNG = np.random.default_rng(0)
WEIGHTS = np.zeros((5, 5))
WEIGHTS[[3, 3, 0, 4, 1], [0, 4, 1, 1, 2]] = [1.5, -1.0, 0.8, 1.2, -2.0]
TABLE = RNG.standard_normal((1000, 5)) @ np.linalg.inv(np.eye(5) - WEIGHTS)
SCORE = OrderLoss(np.cov(TABLE.T, bias=True))
BACKWARD = np.array([2, 1, 4, 0, 3])


class Frame:
    """As much of a data frame as is needed."""

    columns = tuple("abcde")

    def __array__(self, dtype=None, copy=None):
        return TABLE.astype(object)


@pytest.mark.known_answer
def test_the_best_of_all_orders():
    found = notears_topo(TABLE)
    best = min(SCORE.loss(list(order)) for order in itertools.permutations(range(5)))
    assert found.fit.loss == pytest.approx(best, rel=1e-12)
    np.testing.assert_allclose(found.weights, WEIGHTS, atol=0.1)
    assert found.unevenness < 1.1 and found.kkt < 1e-10
    assert found.by_variance.loss == pytest.approx(SCORE.loss(np.argsort(TABLE.var(axis=0))))


@pytest.mark.parametrize("moves", ["swap", "after", "before"])
@pytest.mark.parametrize("acyclicity", ["logdet", "exp", "poly"])
def test_from_the_order_that_is_all_wrong(moves, acyclicity):
    found = notears_topo(TABLE, x0=BACKWARD, moves=moves, acyclicity=acyclicity, small=2, large=10, searches=3)
    assert np.all(np.diff(found.losses) < 0) and found.losses[0] == pytest.approx(SCORE.loss(BACKWARD))
    np.testing.assert_array_equal(found.weights != 0, WEIGHTS != 0)


def test_a_graph_with_cycles_is_repaired_and_gets_better():
    cyclic = WEIGHTS + 0.7 * (WEIGHTS.T != 0)
    found = notears_topo(TABLE, x0=cyclic)
    np.testing.assert_array_equal(found.weights != 0, WEIGHTS != 0)


def test_names_and_text():
    found = notears_topo(Frame(), threshold=0.3)
    assert {(a, b) for a, b, _ in found.edges} == {("d", "a"), ("d", "e"), ("a", "b"), ("e", "b"), ("b", "c")}
    assert str(found).startswith("5 edges between 5 variables, no cycle; chance alone") and "\n  b → c  -1.94\n" in str(
        found
    )


@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_common_units_do_not_matter(unit):
    for options in ({}, {"score": "lasso"}):
        expected, found = (notears_topo(table, **options) for table in (TABLE, unit * (TABLE + 5)))
        np.testing.assert_allclose(found.weights, expected.weights, atol=1e-8)
        assert found.fit.loss == pytest.approx(unit**2 * expected.fit.loss)


def test_standardized_data_are_told_apart():
    with pytest.warns(UserWarning, match="all columns have the same variance"):
        found = notears_topo(TABLE / TABLE.std(axis=0))
    assert found.unevenness > 2


def test_other_scores():
    bits = (RNG.random((400, 3)) < 0.5).astype(int)
    bits[:, 2] = np.where(RNG.random(400) < 0.9, bits[:, 0] | bits[:, 1], bits[:, 2])
    found = notears_topo(bits, score="logistic")
    assert found.unevenness is None and {0, 1} <= {i for edge in found.edges for i in edge[:2]}
    bent = np.stack([3 * TABLE[:100, 3], 9 * np.cos(3 * TABLE[:100, 3] / 2) + TABLE[:100, 0]], axis=1)
    assert [edge[:2] for edge in notears_topo(bent, score="networks").edges] == [(0, 1)]


def test_too_few_rows_for_a_verdict():
    table = RNG.standard_normal((15, 10))
    noise = notears_topo(table, threshold=0.3)
    assert not notears_topo(table).edges
    assert len(noise.edges) > 10 and noise.by_chance > 10
    assert notears_topo(TABLE).by_chance < 0.1


def test_the_lasso_ends_at_a_kkt_point():
    with pytest.warns(UserWarning, match="not to be trusted"):  # so short a search ends in a wrong order
        found = notears_topo(TABLE, score="lasso", x0=BACKWARD, small=1, large=1, searches=0)
    assert found.kkt < 1e-6 and np.all(np.diff(found.losses) < 0)


def test_one_variable():
    assert notears_topo(TABLE[:, :1]).edges == []


@pytest.mark.parametrize(
    ("table", "options", "message"),
    [
        (np.hstack([TABLE, TABLE[:, :1] * 2]), {}, "columns that determine each other, 0, 5"),
        (np.hstack([TABLE, TABLE[:, :1] - TABLE[:, 3:4]]), {}, "columns that determine each other, 0, 3, 5"),
        (np.hstack([TABLE, np.full((1000, 1), 0.1)]), {}, "column 5, which is constant"),
        (TABLE[:5], {}, "5 rows for 5 columns"),
        (np.array([["a", 1.0], ["b", 2.0]], object), {}, "column 0 without numbers"),
        (TABLE, {"score": "logistic"}, "other numbers than 0 and 1"),
        (TABLE, {"x0": [0, 1, 2, 3, 3]}, "x0: got"),
        (TABLE, {"x0": np.zeros((4, 4))}, "x0: got weights of shape"),
        (TABLE, {"large": 11}, "large: got 11"),
    ],
)
def test_bad_input(table, options, message):
    with pytest.raises(InputError, match=message):
        notears_topo(table, **options)


def test_weights_that_correlated_predecessors_inflate_are_no_edges():
    draw = np.random.default_rng(0)
    d = 40
    truth = np.triu(draw.random((d, d)) < 4 / d, 1) * draw.uniform(0.5, 2, (d, d)) * draw.choice([-1, 1], (d, d))
    table = draw.normal(size=(300, d)) @ np.linalg.inv(np.eye(d) - truth)
    assert np.any((notears_topo(table, threshold=0.3).weights != 0) & (truth == 0))
    np.testing.assert_array_equal(notears_topo(table).weights != 0, truth != 0)


def test_unequal_errors_are_named_and_no_success():
    table = np.random.default_rng(0).normal(size=(2000, 3)) * [2.0, 1.0, 1.0]
    table[:, 1] += 0.4 * table[:, 0]
    with pytest.warns(UserWarning, match="contradict the assumption of equal errors.*not to be trusted"):
        graph = notears_topo(table)
    assert not graph.success and "chance" not in str(graph)


@pytest.mark.parametrize("constant", [0.0, -100.0])
def test_the_users_score_finds_edges_that_no_line_shows(constant):
    """A constant in the score changes nothing, although it makes the loss negative."""
    X = np.random.default_rng(0).normal(size=(500, 3))
    X[:, 0] += X[:, 2] ** 2
    X[:, 1] += X[:, 0]

    def score(parents, child):
        features = np.column_stack([np.ones(len(child)), parents, parents**2])
        return constant + np.mean((child - features @ np.linalg.lstsq(features, child)[0]) ** 2) / 2

    graph = notears_topo(X, score=score)
    assert graph.success and {edge[:2] for edge in graph.edges} == {(2, 0), (0, 1)}
    assert graph.baseline == pytest.approx(3 * constant + X.var(0).sum() / 2)
    with pytest.raises(InputError, match=r"score: .*\(n, 0\)"):
        notears_topo(X, score=lambda parents, child: parents[0, 0])
