"""Optimistic online mirror descent against the paper's formulas in NumPy, its identities, and what it refuses."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import brentq, minimize

from fallline import InputError
from fallline.online import optimistic_omd, play_stream
from fallline.online._hindsight import _minimize_mean_loss
from fallline.online.exp_concave_omd import project_in_matrix_norm
from fallline.online.stream import _play_chunk_quick_compile
from fallline.parts.prox import L1, Ball, Box, Simplex

RNG = np.random.default_rng(0)
ROUNDS = 60
D = 2.0
G = 1.2
L = 0.25
TARGETS = 0.7 + RNG.standard_normal((ROUNDS, 3))


ONE = np.ones(ROUNDS)


def squares(x, batch):
    targets, unit = batch
    return unit * jnp.sum((x - targets) ** 2, axis=-1) / 8


def slope(x, target):
    return (x - target) / 4


PLAY = jax.jit(lambda learner, state: learner.play(state))
UPDATE = jax.jit(lambda learner, *what: learner.update(*what))


def ball(x):
    return x / max(1.0, np.linalg.norm(x))


# ---- the algorithms as the paper writes them --------------------------------------------------------


def by_hand(step_size):
    """Points of the convex and the strongly convex case; `step_size(t, V)`."""
    center = np.zeros(3)
    hint = np.zeros(3)
    variation = 0.0
    points = []
    for t, target in enumerate(TARGETS, 1):
        eta = step_size(t, variation)
        points.append(ball(center - eta * hint))
        g = slope(points[-1], target)
        center = ball(center - eta * g)
        variation = variation + np.sum((g - hint) ** 2)
        hint = g
    return np.array(points)


def exp_concave_by_hand(alpha):
    beta = min(1 / (4 * G * D), alpha) / 2
    h = (1 + beta / 2 * G**2) * np.eye(3)
    center = np.zeros(3)
    hint = np.zeros(3)
    points = []

    def project(y):
        """The multiplier of ‖x‖ ≤ 1 by root finding."""

        def at(multiplier):
            return np.linalg.solve(h + multiplier * np.eye(3), h @ y)

        if np.linalg.norm(y) <= 1:
            return y
        return at(brentq(lambda m: np.linalg.norm(at(m)) - 1, 0, 1e6, xtol=1e-14))

    for target in TARGETS:
        points.append(project(center - np.linalg.solve(h, hint)))
        hint = slope(points[-1], target)
        center = project(center - np.linalg.solve(h, hint))
        h = h + beta / 2 * np.outer(hint, hint)
    return np.array(points)


def moving_by_hand(horizon):
    """Ten experts and optimistic Hedge, begun again from the last point after `horizon` rounds."""
    n = 10
    points = []
    x = np.zeros(3)
    hint = np.zeros(3)
    t = 0
    while t < ROUNDS:
        etas = np.minimum(1 / (8 * L), 2.0 ** np.arange(n) * np.sqrt(D**2 / (8 * G**2 * horizon)))
        centers = np.tile(x, (n, 1))
        last = np.tile(x, (n, 1))
        losses = np.zeros(n)
        variation = 0.0
        for target in TARGETS[t : t + horizon]:
            experts = np.array([ball(c - eta * hint) for c, eta in zip(centers, etas, strict=True)])
            moves = 2 * L * np.sum((experts - last) ** 2, axis=1)
            rate = min(1 / (8 * D**2 * L), np.sqrt(np.log(n) / (D**2 * (variation + 4 * G**2))))
            weights = np.exp(-rate * (losses + experts @ hint + moves))
            x = weights @ experts / weights.sum()
            points.append(x)
            g = slope(x, target)
            losses = losses + experts @ g + moves
            last = experts
            centers = np.array([ball(c - eta * g) for c, eta in zip(centers, etas, strict=True)])
            variation = variation + np.sum((g - hint) ** 2)
            hint = g
        t = t + horizon
        horizon = 2 * horizon
    return np.array(points)


KNOWN = {"gradient_bound": G, "smoothness": L}


@pytest.mark.known_answer
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (KNOWN, lambda: by_hand(lambda t, v: D / np.sqrt(10 * D**2 * L**2 + 4 * G**2 + v))),
        ({"strong_convexity": L}, lambda: by_hand(lambda t, v: 2 / (L * t))),
        ({"gradient_bound": G, "exp_concavity": 0.3}, lambda: exp_concave_by_hand(0.3)),
        ({**KNOWN, "moving": True, "horizon": 16}, lambda: moving_by_hand(16)),
    ],
    ids=["convex", "strongly convex", "exp-concave", "moving"],
)
def test_the_points_are_those_of_the_paper(x64, options, expected):
    run = play_stream(squares, np.zeros(3), (TARGETS, ONE), optimistic_omd(Ball(1.0), **options))
    np.testing.assert_allclose(run.points, expected(), atol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
def test_an_own_loop_gives_the_same_and_numbers_do_not_compile_again(x64):
    learner = optimistic_omd(D, **KNOWN)
    state = learner.init(np.zeros(3))
    points = []
    for target in TARGETS[:5]:
        points.append(PLAY(learner, state))
        state = UPDATE(learner, state, slope(points[-1], target))
    run = play_stream(squares, np.zeros(3), (TARGETS, ONE), learner)
    np.testing.assert_allclose(run.points[:5], points, rtol=1e-12)
    compiled = _play_chunk_quick_compile._cache_size()
    play_stream(squares, np.ones(3), (TARGETS + 1, 2 * ONE), optimistic_omd(3.0, gradient_bound=2.0, smoothness=1.0))
    assert _play_chunk_quick_compile._cache_size() == compiled


def test_with_hints_of_zero_it_is_projected_gradient_descent(x64):
    learner = optimistic_omd(D, **KNOWN)
    state = learner.init(np.zeros(3))
    x = np.zeros(3)
    variation = 0.0
    for target in TARGETS[:20]:
        g = slope(x, target)
        np.testing.assert_allclose(PLAY(learner, state), x, atol=1e-12)
        state = UPDATE(learner, state, g, np.zeros(3))
        x = ball(x - D / np.sqrt(10 * D**2 * L**2 + 4 * G**2 + variation) * g)
        variation += g @ g


# ---- first calls, units, sets -----------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"moving": True}], ids=["at rest", "moving"])
def test_the_unit_of_the_losses_does_not_matter(x64, options):
    run, *others = (
        play_stream(squares, np.zeros(3), (TARGETS, unit * ONE), optimistic_omd(D, **options))
        for unit in (1.0, 1e-6, 1e6)
    )
    for other in others:
        np.testing.assert_allclose(other.points, run.points, atol=1e-9)
        assert other.regret / other.losses.sum() == pytest.approx(run.regret / run.losses.sum(), rel=1e-2)


LOW = -0.2
HIGH = np.array([0.5, 0.6, 0.9])
INSIDE = {
    "ball": (Ball(1.0), lambda x: np.linalg.norm(x) <= 1 + 1e-12),
    "box": (Box(LOW, HIGH), lambda x: np.all((x >= LOW) & (x <= HIGH))),
}


@pytest.mark.parametrize("name", INSIDE)
def test_the_best_fixed_point(x64, name):
    within, is_inside = INSIDE[name]
    run = play_stream(squares, np.full(3, 1 / 3), (TARGETS, ONE), optimistic_omd(within))
    assert all(map(is_inside, (*np.asarray(run.points), run.best)))
    best = np.asarray(within.project(TARGETS.mean(axis=0)))  # the losses are round: the projected mean has the least
    above = run.best_losses.sum() - np.sum((best - TARGETS) ** 2) / 8
    assert -1e-12 <= above <= run.regret_at_most - run.regret + 1e-12
    assert run.regret_at_most - run.regret <= 1.1e-3 * run.regret


def test_a_start_outside_the_set_is_projected(x64):
    state = optimistic_omd(Simplex()).init(np.array([2.0, 0.5, 0.0]))
    np.testing.assert_allclose(state.center, [1, 0, 0], atol=1e-12)
    assert float(state.rounds.diameter) == pytest.approx(np.linalg.norm([1, -1, 0]))


def test_the_nearest_point_in_the_norm_of_a_matrix(x64):
    root = RNG.standard_normal((3, 3))
    scales, vectors = np.linalg.eigh(root @ root.T + 0.05 * np.eye(3))
    y = np.array([1.5, -0.4, 0.9])
    found = project_in_matrix_norm(
        lambda x: jnp.clip(x, 0, 1), jnp.asarray(y), jnp.asarray(scales), jnp.asarray(vectors)
    )
    h = (vectors * scales) @ vectors.T
    peer = minimize(lambda x: (x - y) @ h @ (x - y), np.zeros(3), bounds=[(0, 1)] * 3, tol=1e-14)
    np.testing.assert_allclose(found, peer.x, atol=1e-6)


def test_a_round_without_a_finite_gradient_is_left_out(x64):
    learner = optimistic_omd(D)
    state = UPDATE(learner, learner.init(np.zeros(3)), np.ones(3))
    after = UPDATE(learner, state, np.array([1.0, np.nan, 0.0]))
    assert int(after.rounds.skipped) == 1
    np.testing.assert_array_equal(PLAY(learner, after), PLAY(learner, state))


def test_the_answer_in_words(x64):
    text = str(play_stream(squares, np.zeros(3), (TARGETS, ONE), optimistic_omd(D)))
    assert text.startswith("60 rounds: mean loss") and "regret" in text and "Nothing" not in text
    assert "Nothing was gained" in str(play_stream(squares, np.zeros(3), (0 * TARGETS, ONE), optimistic_omd(D)))


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: optimistic_omd(Box()), "within.lower: got -inf; expected finite numbers"),
        (lambda: optimistic_omd(L1(1.0)), "within: got"),
        (lambda: optimistic_omd(0.0), "the diameter of a ball, a number above 0"),
        (lambda: optimistic_omd(1.0, strong_convexity=1.0, moving=True), "moving: got True; expected nothing beside"),
        (lambda: optimistic_omd(Ball(1.0, np.zeros(2))).init(np.zeros(3)), "x0: got"),
        (lambda: optimistic_omd(1.0).init(np.zeros(3, complex)), "x0: got complex entries"),
        (lambda: optimistic_omd(1.0).update(optimistic_omd(1.0).init(np.zeros(3)), np.zeros(2)), "gradient: got"),
        (lambda: play_stream(squares, np.zeros(3), (TARGETS, ONE), -2.0), "learner: got -2.0"),
    ],
)
def test_bad_input(x64, call, words):
    with pytest.raises(InputError) as error:
        call()
    assert words in str(error.value)


@pytest.mark.extended
@pytest.mark.slow
def test_the_best_fixed_point_is_found_however_poor_the_learner(dtype):
    """(−40, 0.5) is in the set, and has no loss."""
    rows = np.column_stack([np.ones(50), np.linspace(90, 110, 50)])
    data = (rows, rows @ [-40, 0.5])
    learner = optimistic_omd(200.0)
    played = play_stream(lambda w, row: (row[0] @ w - row[1]) ** 2, np.zeros(2), data, learner)
    assert played.is_exact and np.mean(played.best_losses) < 1e-4
    assert not played.success and "center and scale" in played.warnings[0]


def test_the_search_for_the_best_fixed_point_is_accelerated(x64):
    """At a condition number of 10⁵, its 2,000 steps would close a few percent of the distance without momentum."""
    curvatures = np.array([1.0, 1e-5])
    best = np.array([0.3, 0.6])
    problem = SimpleNamespace(value=lambda x: jnp.sum(curvatures * (x - best) ** 2))
    found = jax.jit(lambda x: _minimize_mean_loss(problem, Ball(1.0), x, jnp.ones(())))(np.zeros(2))
    np.testing.assert_allclose(found.x, best, atol=2e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_a_bare_diameter_follows_weights_that_change():
    draw = np.random.default_rng(0)
    X = draw.normal(size=(2000, 2))
    margins = X @ [2.0, -1.0] * np.repeat([1, -1], 1000)
    y = np.sign(margins + draw.logistic(size=2000))
    played = play_stream(lambda w, row: jnp.logaddexp(0, -row[1] * (row[0] @ w)), np.zeros(2), (X, y), 8.0)
    assert np.mean(played.losses) < 1.1 * np.mean(np.logaddexp(0, -y * margins))  # fixed weights have 1.6 times
