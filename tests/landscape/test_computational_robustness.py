"""The construction against sums over its nodes, the attacks by what they promise, and reports on known classifiers."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.tree_util import Partial
from scipy.stats import norm

import fallline as fl
from fallline.landscape import computational_robustness, moment_gap, robustness_report, select_robust, sq_advantage

RNG = np.random.default_rng(0)
oracle = jax.jit(lambda task, x: task.oracle(x))


@pytest.fixture(scope="module")
def task():
    return computational_robustness(8, 4, key=3)


def test_classes_agree_below_the_order_of_twice_the_nodes():
    gaps = [moment_gap(4, order) for order in range(9)]
    assert gaps[:8] == pytest.approx([0] * 8, abs=1e-12)
    assert gaps[8] == pytest.approx(math.factorial(4) / math.sqrt(math.factorial(8)))


def test_examples_are_as_described(task):
    x, y = (np.asarray(a, np.float64) for a in task.draw(4000, 1))
    again, _ = task.draw(4000, 1)
    assert x.shape == (4000, 9) and np.array_equal(again, x) and abs(y.mean() - 0.5) < 0.04
    assert np.array_equal(np.sign(x[:, 0]), 2 * y - 1) and x[:, 0] == pytest.approx(0.05 * (2 * y - 1))
    frame = np.asarray(task.frame, np.float64)
    assert frame.T @ frame == pytest.approx(np.eye(4), abs=1e-6)
    # Seen from outside both classes are standard normal; inside each coordinate is near a node of its own class.
    for label in (0, 1):
        assert np.cov(x[y == label, 1:].T) == pytest.approx(np.eye(8), abs=0.12)
        away = np.abs((x[y == label, 1:] @ frame)[..., None] - np.asarray(task.nodes[label])).min(axis=2)
        assert np.sqrt(np.mean(away**2)) == pytest.approx(float(task.noise), rel=0.05)


@pytest.mark.known_answer
def test_the_oracle_is_the_likelihood_ratio(task):
    x, _ = task.draw(300, 2)
    c = np.asarray(task.hidden(x), np.float64)
    density = [
        sum(w * norm.pdf(c, node, float(task.noise)) for node, w in zip(nodes, weights, strict=True))
        for nodes, weights in zip(task.nodes, task.weights, strict=True)
    ]
    assert np.asarray(oracle(task, x)) == pytest.approx(np.log(density[1] / density[0]).sum(axis=1), rel=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_attacks_keep_their_radius_and_do_what_they_say(task):
    x, y = task.draw(300, 2)
    for attack in (task.attack_leak, task.attack_hidden):
        assert np.linalg.norm(attack(x, y, 0.08) - x, axis=1).max() <= 0.08 * (1 + 1e-4)
    assert np.array_equal(task.linear(task.attack_leak(x, y, 0.2)) > 0, y == 0)
    assert np.array_equal(oracle(task, task.attack_hidden(x, y, 10.0)) > 0, y == 0)
    assert np.array_equal(oracle(task, x) > 0, y == 1)


def test_a_report_on_a_task(task):
    found = robustness_report(task.linear, task, 0.2)
    assert (found.clean, found.robust, found.possible) == (1, 0, 1)
    assert found.attacks == {"ascent": 0, "leak": 0, "hidden directions": 1}
    assert "hidden rule keeps 100.0%" in str(found)


def linear(slope, rows):
    return rows @ slope


def rounded(rows):
    return jnp.sign(rows[:, 0])


def two_scores(rows):
    return jnp.stack([-rows[:, 0], rows[:, 0]], axis=1)


def test_a_report_on_data_has_the_shares_of_a_linear_classifier():
    """Its examples are robust where they are farther than ε from the plane."""
    x = RNG.standard_normal((200, 3)).astype(np.float32)
    y = np.where(x[:, 0] + 0.2 * RNG.standard_normal(200) > 0, 1, -1)
    margins = y * x[:, 0]
    apart = np.linalg.norm(x[:, None] - x, axis=2) + 10 * (y[:, None] == y)
    found = robustness_report(Partial(linear, np.float32([2, 0, 0])), (x, y), 0.1)
    assert found.clean == pytest.approx(np.mean(margins > 0)) and found.clean < 1
    assert found.robust == pytest.approx(np.mean(margins > 0.1))
    assert found.possible == pytest.approx(np.mean(apart.min(axis=1) > 0.2))


def test_a_model_without_slopes_is_not_taken_for_robust():
    x = RNG.standard_normal((50, 2)).astype(np.float32)
    y = x[:, 0] > 0
    found = robustness_report(rounded, (x, y), 0.1)
    assert found.clean == found.unseen == 1 and "nothing is known of 100.0%" in str(found)
    soft = robustness_report(lambda rows: jax.nn.softmax(10 * two_scores(rows)), (x, y), 0.1)
    assert soft.unseen == 0 and soft.robust == pytest.approx(np.mean(np.abs(x[:, 0]) > 0.1))
    assert select_robust([rounded], (x, y), 0.1).robust == 0


def test_the_most_robust_candidate_is_chosen_whatever_the_units():
    x = RNG.standard_normal((100, 2)).astype(np.float32)
    x[:, 0] = np.sign(x[:, 0]) * (1 + np.abs(x[:, 0]))
    y = x[:, 0] > 0
    slopes = np.float32([[1, 3], [1, 0], [-1, 0], [1, 1]])
    for scale in (1, 1e-6, 1e6):
        found = select_robust([Partial(linear, slope) for slope in slopes], (np.float32(scale) * x, y))
        assert found.index == 1 and found.robust[2].max() == 0
        assert (np.diff(found.robust, axis=1) <= 0).all()
    at = select_robust([Partial(linear, slope) for slope in slopes], (x, y), 0.5)
    exact = [np.mean((x @ slope) * (2 * y - 1) > 0.5 * np.linalg.norm(slope)) for slope in slopes]
    assert at.robust[:, 0] == pytest.approx(exact) and "candidate 1 of 4" in str(at)


def test_statistics_that_see_a_difference():
    x = RNG.standard_normal((2000, 3)).astype(np.float32)
    y = np.arange(2000) % 2
    assert sq_advantage((x, y), lambda x: x**2).largest < 0.13
    x[:, 1] += 0.5 * y
    found = sq_advantage((x, y), lambda x: np.column_stack([x, np.ones(len(x), np.float32)]))
    assert found.largest == pytest.approx(0.5, abs=0.1) and found.largest > found.floor and "visible" in str(found)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: computational_robustness(3, 4), "hidden: got 4; expected at most the dimension, 3"),
        (lambda: computational_robustness(nodes=5, noise=0.1), "noise: got 0.1; expected at most 0.0779"),
        (lambda: computational_robustness(leak=-1), "leak: got -1"),
        (lambda: moment_gap(0, 1), "nodes: got 0"),
        (lambda: robustness_report(linear, (np.ones((2, 1)), [0, 1]), 0.1), "model: got a function that fails"),
        (lambda: robustness_report(two_scores, (np.ones((3, 1)), [0, 1, 2]), 0.1), "for 3 inputs of 3 classes"),
        (lambda: robustness_report(two_scores, (np.ones((3, 1)), [0, 0.5, 1]), 0.1), r"task\[1\]: got"),
        (lambda: robustness_report(linear, (np.ones((2, 1)), ["a", "b"]), 0.1), "a label for each of the 2 inputs"),
        (lambda: select_robust([], (np.ones((2, 1)), [0, 1])), "candidates: got"),
        (lambda: sq_advantage((np.ones((2, 1)), [0, 0]), np.abs), "sample: got 1 different labels"),
    ],
)
@pytest.mark.filterwarnings("ignore:64-bit numbers")
def test_bad_input(call, words):
    with pytest.raises(fl.InputError, match=words):
        call()
