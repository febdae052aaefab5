"""Measurements of landscapes, and limits of training, on columns in other units."""

import itertools
from fractions import Fraction

import jax
import numpy as np
import pytest

from fallline import landscape, minimize
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
TABLE = RNG.standard_normal((40, 3))
WIDE = RNG.standard_normal((3, 5))
Y = np.array([1.0, -2.0, 0.5])
FEW = np.array([[-1.5, 0.3], [-0.6, -1.0], [-0.4, 1.2], [0.5, 0.9], [0.7, -1.1], [1.4, 0.2]])
SIDES = np.array([0, 0, 0, 1, 1, 1])


def linear(w, x):
    return x @ w


def exactly(rows):
    return np.vectorize(Fraction, otypes=[object])(np.asarray(rows, float))


def solved(matrix, right):
    """By elimination in rational numbers; None for a singular matrix."""
    rows = np.column_stack([matrix, right])
    for k in range(len(rows)):
        if not rows[k, k]:
            return None
        rows[k] = rows[k] / rows[k, k]
        rows = rows - np.outer(np.where(np.arange(len(rows)) == k, 0, rows[:, k]), rows[k])
    return rows[:, len(rows) :]


def least_norm(rows, y):
    rows = exactly(rows)
    weights = solved(rows @ rows.T, exactly(y))
    return None if weights is None else rows.T @ weights[:, 0]


def smallest_singular_value(rows):
    rows = exactly(rows)
    return np.linalg.eigvalsh(solved(rows @ rows.T, exactly(np.eye(len(rows)))).astype(float))[-1] ** -0.5


def shortest_separator(rows):
    """The least w with rows · w ≥ 1, among the solutions for all sets of active rows."""
    sets = (list(s) for k in range(rows.shape[1]) for s in itertools.combinations(range(len(rows)), k + 1))
    found = (least_norm(rows[chosen], np.ones(len(chosen))) for chosen in sets)
    return min(np.linalg.norm(w.astype(float)) for w in found if w is not None and min(exactly(rows) @ w) >= 1)


def is_close(found, expected, share=0.01):
    return abs(found - expected) <= share * abs(expected)


def test_diversity(variant):
    smallest = smallest_singular_value(variant.values(WIDE))
    check(
        variant,
        lambda: landscape.diversity(linear, np.zeros(5), variant.given(WIDE), Y),
        lambda found: found.rank == 3 and is_close(found.smallest, smallest),
    )


def test_shortest_path(variant):
    nearest = least_norm(variant.values(WIDE), Y).astype(float)
    check(
        variant,
        lambda: landscape.shortest_path(linear, np.zeros(5), nearest, variant.given(WIDE), Y),
        lambda found: is_close(found.nearest, np.linalg.norm(nearest)),
    )


def test_linear_constants(variant):
    smallest = smallest_singular_value(variant.values(WIDE))
    check(variant, lambda: landscape.linear_constants(variant.given(WIDE), 1, 1), lambda c: is_close(c[0], smallest))


def test_implicit_bias(variant):
    nearest = least_norm(variant.values(WIDE), Y).astype(float)
    check(
        variant,
        lambda: landscape.implicit_bias(variant.given(WIDE), Y),
        lambda found: np.linalg.norm(found.x - nearest) < 0.01 * np.linalg.norm(nearest),
    )


@pytest.mark.parametrize("norm", ["l2", "l1", "linf"])
def test_largest_margin(variant, norm):
    """In three dimensions the norms differ by at most √3, and the best direction of one is no better in another."""
    rows = np.column_stack([variant.values(FEW), np.ones(6)])
    sides = rows[:, 0] > variant.shift(2)[0]
    widest = 1 / shortest_separator(np.where(sides, 1, -1)[:, None] * rows)
    low, high = {"l2": (1, 1), "l1": (3**-0.5, 1), "linf": (1, 3**0.5)}[norm]
    given = rows.tolist() if variant.container == "list" else rows
    check(
        variant,
        lambda: landscape.largest_margin(given, sides.astype(int), norm),
        lambda found: 0.99 * low <= found.margin / widest <= 1.01 * high,
    )


def test_transformers_as_svm(variant):
    tokens = variant.values(FEW[:, None] * [[1], [-0.5]] + [[0, 0], [0.1, 0.2]])[[0, 2, 4]]
    queries = np.ones((3, 1))
    selected = np.array([1, 1, 0])
    rows = tokens[np.arange(3), selected] - tokens[np.arange(3), 1 - selected]
    check(
        variant,
        lambda: landscape.transformers_as_svm(tokens, queries, selected),
        lambda found: is_close(found.margin, 1 / shortest_separator(rows)),
    )


def test_linear_floor(variant):
    y = TABLE @ Y + np.sin(np.arange(40.0))
    rows = np.column_stack([variant.restore(variant.values(TABLE)), np.ones(40)])
    least = np.linalg.lstsq(rows, y)[1][0] / 40
    check(variant, lambda: landscape.linear_floor(variant.given(TABLE), y), lambda floor: is_close(floor.error, least))


def test_match_units(variant):
    other = TABLE[:, ::-1] + 0.1 * np.sin(np.arange(120.0)).reshape(40, 3)
    expected = np.corrcoef(variant.restore(variant.values(TABLE)).T, other.T)[:3, 3:]
    check(
        variant,
        lambda: landscape.match_units(variant.given(TABLE), other),
        lambda match: np.allclose(match.correlation, expected, atol=0.01),
    )


@pytest.mark.parametrize("standardize", [None, True])
def test_quadratic_network(variant, standardize):
    rows = variant.values(TABLE)
    y = (rows @ (Y / np.sqrt(np.mean(rows**2, axis=0)))) ** 2
    check(
        variant,
        lambda: landscape.quadratic_network(variant.given(TABLE), y, standardize=standardize),
        lambda fit: np.mean((fit(rows) - y) ** 2) < 0.05 * np.var(y),
    )


def test_sample_sparse(variant):
    first = np.array([[1.0, -1, 0.5], [0.3, 1, -1], [-1, 0.2, 1]])
    last = np.array([[1.0, -0.8, 0.6]])
    weights = first / variant.scale(3)
    layers = [(weights, 0.1 - weights @ variant.shift(3)), (last, np.array([500.0]))]
    rows = variant.values(TABLE)
    outputs = np.maximum(variant.restore(rows) @ first.T + 0.1, 0) @ last[0] + 500
    check(
        variant,
        lambda: landscape.sample_sparse(layers, 400, variant.given(TABLE)),
        lambda found: np.std(found.model(rows)[:, 0] - outputs) < 0.5 * np.std(outputs),
    )


def test_dynamical_stability(variant):
    largest = np.linalg.norm(variant.values(WIDE), 2) ** 2 / 3
    check(
        variant,
        lambda: landscape.dynamical_stability(linear, np.zeros(5), variant.given(WIDE), np.zeros(3), step_size=0.1),
        lambda found: is_close(found.largest_step, 2 / largest),
    )


def test_convergent_learning(variant):
    other = variant.restore(variant.values(TABLE))[:, ::-1] * [1, 1, 0] + np.outer(np.sin(np.arange(40)), [0, 0, 1])
    check(
        variant,
        lambda: landscape.convergent_learning([variant.given(TABLE), other]),
        lambda common: np.array_equal(common.found > 0.99, [False, True, True]),
    )


def test_attention_margin(variant):
    tokens = variant.values(FEW).reshape(3, 2, 2)
    W = np.array([[1.0], [0.0]])
    scores = (tokens @ W)[..., 0]
    check(
        variant,
        lambda: landscape.attention_margin(tokens, np.ones((3, 1)), W),
        lambda found: is_close(found.margin, np.ptp(scores, axis=1).min()),
    )


def second(shift, scale, token):
    return (token[1] - shift) / scale


@pytest.mark.parametrize("standardize", [False, True])
def test_attention_path(variant, standardize):
    """The second coordinate gives a token's score, and tells the better token of each pair."""
    tokens = variant.values(FEW[:, None] * [[1, 0], [-0.5, 0]] + [[0, 0], [0, 1]])
    head = jax.tree_util.Partial(second, np.array(variant.shift(2)[1]), np.array(variant.scale(2)[1]))

    def is_right(path):
        scores = (tokens @ np.asarray(path.weights[-1], float))[..., 0]
        return np.all(scores[:, 1] > scores[:, 0])

    check(
        variant,
        lambda: landscape.attention_path(tokens, np.ones((6, 1)), np.ones(6), head, standardize=standardize),
        is_right,
    )


def test_deep_linear_width(variant):
    y = TABLE @ Y + np.sin(np.arange(40.0))
    rows = variant.values(TABLE)
    least = np.linalg.lstsq(rows / np.abs(rows).max(axis=0), y, rcond=0)[1][0] / 2
    check(
        variant,
        lambda: landscape.deep_linear_width(rows.T, y[None], depths=[2], widths=[4], seeds=[0], steps=2),
        lambda sweep: is_close(sweep.optimum, least),
    )


def first_column(variant):
    return jax.tree_util.Partial(above, np.float32(variant.shift(3)[0]), np.float32(variant.scale(3)[0]))


def above(shift, scale, rows):
    return (rows[:, 0] - shift) / scale


def test_robustness_report(variant):
    distances = np.abs(variant.restore(variant.values(TABLE))[:, 0])
    task = variant.given(TABLE), (variant.values(TABLE)[:, 0] > variant.shift(3)[0]).astype(int)
    check(
        variant,
        lambda: landscape.robustness_report(first_column(variant), task, 0.5 * variant.scale(3)[0]),
        lambda report: abs(report.robust - np.mean(distances > 0.5)) < 0.03,
    )


def test_select_robust(variant):
    task = variant.given(TABLE), (variant.values(TABLE)[:, 0] > variant.shift(3)[0]).astype(int)
    biased = jax.tree_util.Partial(above, *np.float32([variant.shift(3)[0] + variant.scale(3)[0], variant.scale(3)[0]]))
    check(variant, lambda: landscape.select_robust([biased, first_column(variant)], task), lambda c: c.index == 1)


def test_harmonic_spectrum(variant):
    """A linear residual has the degree 1 in any units."""
    table = np.random.default_rng(1).standard_normal((400, 3))
    residual = np.clip(variant.restore(variant.values(table)), -5, 5) @ Y
    check(
        variant,
        lambda: landscape.harmonic_spectrum(residual, variant.given(table), degrees=2),
        lambda found: found.energy[1] > 0.6,
    )


def test_kernel_limit(variant):
    rows = variant.values(WIDE)
    norms = np.linalg.norm(rows, axis=1)
    units = rows / norms[:, None]
    angles = 2 * np.arctan2(*(np.linalg.norm(units[:, None] + sign * units, axis=2) for sign in (-1, 1)))
    kernel = exactly(rows) @ exactly(rows).T * exactly((np.pi - angles) / (2 * np.pi))
    least = 1 / np.linalg.eigvalsh(solved(kernel, exactly(np.eye(3))).astype(float))[-1]
    check(variant, lambda: landscape.kernel_limit(variant.given(WIDE)), lambda found: is_close(found, least))


def absolute_errors(w, rows, y):
    return abs(rows @ w - y).sum()


def least_absolute(variant):
    """Rows with an intercept and targets; and the weights with the least absolute errors, which fit three exactly."""
    rows = np.column_stack([variant.values(FEW), np.ones(6)])
    y = np.sin(np.arange(6.0))
    fits = (
        least_norm(rows[list(three)], y[list(three)]).astype(float) for three in itertools.combinations(range(6), 3)
    )
    return rows, y, min(fits, key=lambda w: np.abs(rows @ w - y).sum())


@pytest.mark.usefixtures("x64")
def test_polish(variant):
    rows, y, best = least_absolute(variant)
    check(
        variant,
        lambda: minimize(absolute_errors, np.zeros(3), landscape.polish(), args=(rows, y)),
        lambda run: run.value < 1.01 * np.abs(rows @ best - y).sum(),
    )


@pytest.mark.usefixtures("x64")
def test_relu_local_optimality(variant):
    rows, y, best = least_absolute(variant)
    check(
        variant,
        lambda: [landscape.relu_local_optimality(absolute_errors, w, args=(rows, y)) for w in (best, 0 * best)],
        lambda found: found[0].descent is None and found[1].descent is not None,
    )


@pytest.mark.usefixtures("x64")
def test_relu_local_optimality_counts_only_the_rows_that_are_fitted_exactly(variant):
    rows, y, best = least_absolute(variant)
    conditions = landscape.relu_local_optimality(absolute_errors, best, args=(rows, y))
    assert len(conditions.multipliers) == 3


def test_diversify(variant):
    """Eight units in a plane keep their norms, and point evenly in all directions."""
    rows = variant.values(TABLE[:8, :2])

    def is_right(found):
        angles = np.sort(np.arctan2(*np.asarray(found, float).T))
        is_even = np.allclose(np.diff(angles), np.pi / 4, atol=0.1)
        return is_even and np.allclose(np.linalg.norm(found, axis=1), np.linalg.norm(rows, axis=1), rtol=1e-3, atol=0)

    check(variant, lambda: landscape.diversify(variant.given(TABLE[:8, :2])), is_right)


def test_sq_advantage(variant):
    rows = variant.values(TABLE)
    labels = TABLE[:, 0] > 0
    largest = np.max(np.abs(rows[labels].mean(axis=0) - rows[~labels].mean(axis=0)) / rows.std(axis=0))
    check(
        variant,
        lambda: landscape.sq_advantage((variant.given(TABLE), 1 * labels), lambda x: x),
        lambda found: is_close(found.largest, largest),
    )
