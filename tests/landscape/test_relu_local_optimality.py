"""The test for minima on kinks against closed forms, brute force over all cones, and linear programs."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linprog

import fallline as fl
from fallline import Verdict
from fallline.landscape import polish, relu_local_optimality

pytestmark = pytest.mark.usefixtures("x64")
relu = jax.nn.relu
leaky = jax.nn.leaky_relu


def bent(x, numbers):
    """A bend at x₀ = 0, a slope, two curvatures, and a bend whose size is x₁."""
    bend, slope, first, second, mixed = numbers
    return (bend + mixed * x[1]) * relu(x[0]) + slope * x[0] + first * x[0] ** 2 + second * x[1] ** 2


def tilted(x, numbers):
    return leaky(x[0], numbers[0]) + numbers[1] * x[0] + x @ x


# An objective, its numbers, and whether 0 is a minimum, a saddle (its value falls to second order), or has a slope.
AT_ZERO = {
    "|x| holds a slope of 1/2": (bent, (2, -0.5, 1, 1, 0), Verdict.LOCAL_MINIMUM),
    "but not of 3/2": (bent, (2, 0.5, 1, 1, 0), Verdict.NOT_STATIONARY),
    "curvature along a kink": (bent, (2, -1, 0, -1, 0), Verdict.STRICT_SADDLE),
    "min bends down": (bent, (-1, 0.5, 1, 1, 0), Verdict.NOT_STATIONARY),
    "flat and curved up on one side": (bent, (1, 0, 1, 1, 0), Verdict.LOCAL_MINIMUM),
    "flat and curved down on one side": (bent, (1, 0, -1, 1, 0), Verdict.STRICT_SADDLE),
    "flat on both sides": (bent, (0, 0, 1, 1, 1), Verdict.LOCAL_MINIMUM),
    "flat on both sides, down on one": (bent, (0, 0, 1, 1, 3), Verdict.STRICT_SADDLE),
    "leaky": (tilted, (0.5, -0.7), Verdict.LOCAL_MINIMUM),
    "leaky, the larger slope below": (tilted, (2.0, -1.5), Verdict.NOT_STATIONARY),
    "a vertex": (lambda x, _: jnp.sum(jnp.abs(x)), (), Verdict.LOCAL_MINIMUM),
    "max": (lambda x, _: jnp.maximum(x[0], x[1]) - x[0] / 3 - x[1] * 2 / 3 + x @ x, (), Verdict.LOCAL_MINIMUM),
    "two layers": (
        lambda x, _: relu(relu(x[0] + 1) - 1 + x[1]) - x[0] / 2 - x[1] / 2 + x @ x,
        (),
        Verdict.LOCAL_MINIMUM,
    ),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", AT_ZERO)
def test_verdicts_with_closed_forms(name):
    objective, numbers, verdict = AT_ZERO[name]
    numbers = np.array(numbers, float)
    found = fl.certify(objective, np.zeros(2), args=(numbers,))
    assert found.verdict is verdict
    if not found.is_minimum:
        below = float(objective(fl.escape(found), numbers))
        assert below == pytest.approx(found.value - found.decrease) and found.decrease > 0


ROWS = np.random.default_rng(3).standard_normal((5, 3))


def network(x, slope):
    """Two units on five examples; at `START` each has two examples on its kink. `slope` tilts the loss."""
    hidden = relu(ROWS @ x["w"])
    return jnp.sum((hidden @ x["v"] - 1) ** 2) / 2 + sum(jnp.vdot(slope[name], x[name]) for name in ("v", "w"))


def on_kinks():
    """Weights orthogonal to the inputs of two examples each."""
    normals = [np.cross(ROWS[0], ROWS[1]), np.cross(ROWS[2], ROWS[3])]
    return {"v": np.array([0.7, 1.1]), "w": np.stack([a / np.linalg.norm(a) for a in normals], 1)}


@pytest.mark.known_answer
@pytest.mark.parametrize("seed", range(3))
def test_first_order_agrees_with_all_cones(seed):
    # The loss is tilted so that its gradient along the kinks is 0; the multipliers are inside or outside by the seed.
    x, flat = on_kinks(), lambda tree: np.concatenate([np.ravel(tree["v"]), np.ravel(tree["w"])])
    none = jax.tree.map(np.zeros_like, x)
    # By hand: the gradient with all four units off, and on; z = ROWS[i] @ w[:, k].
    pairs = [(0, 0), (1, 0), (2, 1), (3, 1)]
    active = ROWS @ x["w"] > 1e-12
    for i, k in pairs:
        active[i, k] = False
    residual = np.maximum(ROWS @ x["w"], 0) @ x["v"] - 1
    base = {
        "v": np.where(active, ROWS @ x["w"], 0).T @ residual,
        "w": ROWS.T @ (residual[:, None] * active * x["v"]),
    }
    switched = []
    for i, k in pairs:
        row = jax.tree.map(np.zeros_like, x)
        row["w"][:, k] = ROWS[i]
        switched.append((flat(row), residual[i] * x["v"][k]))
    normals = np.stack([row for row, _ in switched])
    limits = np.array([limit for _, limit in switched])
    shares = np.random.default_rng(seed).uniform(-0.3, 1.3, 4) if seed % 2 else np.full(4, 0.5)
    tilt = -flat(base) - (shares * limits) @ normals
    slope = {"v": tilt[:2], "w": tilt[2:].reshape(3, 2)}

    found = relu_local_optimality(network, x, args=(slope,))
    order = [int(np.argmax([np.allclose(a, b) for b in found.normals])) for a in normals]
    assert found.multipliers[order] == pytest.approx(shares * limits, abs=1e-9)
    assert found.limits[order] == pytest.approx(limits, abs=1e-9)

    steepest = 0.0  # the least slope over all 16 cones, in the box |d| <= 1
    for signs in itertools.product((-1, 1), repeat=4):
        gradient = flat(base) + tilt + (np.array(signs) > 0) * limits @ normals
        cone = linprog(gradient, -np.array(signs)[:, None] * normals, np.zeros(4), bounds=(-1, 1))
        steepest = min(steepest, cone.fun)
    assert (found.descent is not None) == (steepest < -1e-7)
    assert none["v"].sum() == 0


def misfit(x, data):
    rows, targets, weight = data
    errors = rows @ x - targets
    return jnp.sum(jnp.abs(errors)) + weight * errors @ errors


def test_least_absolute_deviations_end_at_the_vertex_of_the_linear_program():
    rng = np.random.default_rng(0)
    a = rng.standard_normal((20, 4))
    b = rng.standard_normal(20)
    exact = linprog(np.r_[np.zeros(4), np.ones(20)], np.block([[a, -np.eye(20)], [-a, -np.eye(20)]]), np.r_[b, -b],
                    bounds=[(None, None)] * 4 + [(0, None)] * 20)  # fmt: skip
    start = np.linalg.lstsq(a, b)[0]
    found = fl.minimize(misfit, start, polish(), args=((a, b, 0.0),))
    assert found.status.ending is fl.Ending.CONVERGED
    assert float(found.value) == pytest.approx(exact.fun, rel=1e-12)
    assert np.asarray(found.x) == pytest.approx(exact.x[:4], abs=1e-9)
    # With squares too, the units of the columns do not matter.
    units = np.array([1e6, 1, 1e-3, 1])
    plain, scaled = (fl.minimize(misfit, start / u, polish(), args=((a * u, b, 1.0),)) for u in (np.ones(4), units))
    assert np.asarray(scaled.x) * units == pytest.approx(np.asarray(plain.x), abs=1e-9)


def network_loss(x, data):
    inputs, targets, decay = data
    predicted = relu(inputs @ x["w"] + x["b"]) @ x["v"]
    return jnp.mean((predicted - targets) ** 2) + decay * sum(jnp.sum(a**2) for a in jax.tree.leaves(x))


RANDOM = np.random.default_rng(1)
INPUTS = RANDOM.standard_normal((30, 2))
TARGETS = np.maximum(INPUTS @ [1.0, -0.5], 0) + np.sin(3 * INPUTS[:, 0])
START = {"w": RANDOM.standard_normal((2, 3)), "b": np.zeros(3), "v": np.array([1.0, -0.5, 0.3])}


def polished(x, data):
    found = fl.minimize(network_loss, x, polish(), args=(data,))
    assert found.status.ending is fl.Ending.CONVERGED
    return found


@pytest.mark.extended
def test_a_network_is_led_to_a_minimum_with_repeated_examples_too():
    half = (np.tile(INPUTS[:15], (2, 1)), np.tile(TARGETS[:15], 2), 1e-2)
    for data in ((INPUTS, TARGETS, 1e-2), half):
        found = polished(START, data)
        assert float(found.value) < float(network_loss(START, data))
        assert fl.certify(network_loss, found.x, args=(data,)).is_minimum


def test_rescaled_units_are_no_saddle_and_dead_units_are_named():
    x = {"w": START["w"].copy(), "b": np.array([0.0, -40.0, -50.0]), "v": np.array([1.0, 0.2, 0.3])}
    x["w"][:, 0] = [1.0, -0.5]
    found = fl.certify(network_loss, x, args=((INPUTS, np.maximum(INPUTS @ [1.0, -0.5], 0), 0.0),))
    assert found.is_minimum and "['w'][:, 1]" in found.reason and "['w'][:, 2]" in found.reason


@pytest.mark.extended
def test_units_without_weights_come_back_where_that_lowers_the_loss():
    # Near 0 the loss is |t|²/n − 2 Σ v S(w) + decay (|v|² + |w|²) with |S(w)| ≤ most |w|.
    nothing = jax.tree.map(np.zeros_like, START)
    most = np.mean(np.abs(TARGETS) * np.hypot(1, np.linalg.norm(INPUTS, axis=1)))
    awake = fl.certify(network_loss, nothing, args=((INPUTS, TARGETS, 1e-2),))
    assert awake.verdict is Verdict.STRICT_SADDLE and awake.decrease > 0
    asleep = fl.certify(network_loss, nothing, args=((INPUTS, TARGETS, 2 * most),))
    assert asleep.verdict is Verdict.INCONCLUSIVE and "no weights" in asleep.reason


def test_units_that_do_the_same_share_their_weights():
    # (v·w − 1)² + (|v|² + |w|²)/2 is lowest where v = w and |w|² = 1/2: on a circle.
    def loss(x):
        return (x["v"] @ relu(x["w"]) - 1) ** 2 + (x["v"] @ x["v"] + x["w"] @ x["w"]) / 2

    w = np.sqrt(0.5) * np.array([0.6, 0.8])
    found = fl.certify(loss, {"v": w, "w": w})
    assert found.verdict is Verdict.MINIMUM_MODULO_SYMMETRY and found.symmetry_dimension == 1


@pytest.mark.extended
def test_dependent_kinks_are_decided_where_shared_multipliers_prove_it():
    def twice(x, other):
        return jnp.abs(x[0]) + other * jnp.abs(2 * x[0]) + x @ x

    assert fl.certify(twice, np.zeros(2), args=(1.0,)).verdict is Verdict.LOCAL_MINIMUM
    assert fl.certify(twice, np.zeros(2), args=(-0.25,)).verdict is Verdict.LOCAL_MINIMUM  # by its four pieces
    found = fl.certify(twice, np.zeros(2), args=(-0.75,))
    assert found.verdict is Verdict.INCONCLUSIVE and "rank 1" in found.reason


def test_bad_input():
    with pytest.raises(fl.InputError, match="sort"):
        relu_local_optimality(lambda x: jnp.sum(jnp.sort(x) * jnp.arange(2.0)), np.zeros(2))
    with pytest.raises(fl.InputError, match=r"reduce_max.*jnp\.maximum"):
        fl.minimize(lambda x: jnp.max(x**2), np.ones(2), polish())


def concave_kink(v):
    """At (1, 0) the slope is −3 along +v₁ and 0 along −v₁. The only minimum is −2.25, at (1, 1.5)."""
    return (v[0] - 1) ** 2 + v[1] ** 2 - 3 * jax.nn.relu(v[1])


@pytest.mark.extended
@pytest.mark.slow
def test_the_descent_from_a_concave_kink_leads_down():
    np.testing.assert_allclose(relu_local_optimality(concave_kink, np.array([1.0, 0.0])).descent, [0, 1], atol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("start", [(1.0, 0.0), (3.0, -0.7), (0.0, 0.0)])
def test_polish_leaves_a_concave_kink(start):
    found = fl.minimize(concave_kink, np.array(start), polish())
    assert found.status.converged
    np.testing.assert_allclose(found.x, [1, 1.5], atol=1e-6)
