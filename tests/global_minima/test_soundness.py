"""Bounds that must be true, the safeguards behind them, and small learning problems that must be provable."""

import itertools
import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize, special
from scipy.optimize import NonlinearConstraint

import fallline as fl
from fallline._global.proof.comparison import compare_with_jax
from fallline._global.proof.intervals import Interval
from fallline.core.tracing._expression_graph import ExpressionGraph, Untranslatable
from fallline.core.tracing._rule_parameters import check_parameters
from fallline.core.tracing._scalar_program import translate_to_graph

GENERATOR = runpy.run_path(str(Path(__file__).with_name("generated_programs.py")))
SAMPLE = np.random.default_rng(0).choice(len(GENERATOR["BLOCKS"]), 24, replace=False).tolist()


@pytest.mark.parametrize("number", SAMPLE)
def test_a_generated_program_is_enclosed(number):
    with jax.enable_x64(True):
        outcome, description, _ = GENERATOR["judge_program"](number, pool=SAMPLE)
    assert outcome == "right", description


def compare(function):
    translation = translate_to_graph(lambda x: [function(x)], jax.ShapeDtypeStruct((2,), np.float32))
    compare_with_jax(translation, Interval(np.zeros(2), np.ones(2)))


@pytest.mark.parametrize(
    ("rule", "words"),
    [(ExpressionGraph.add, "`sub` differs from JAX"), (lambda *_: 0, "a number in the place of a node")],
)
def test_a_wrong_rule_is_caught_where_the_objective_hides_it(monkeypatch, rule, words):
    def function(x):
        y = jax.lax.scan(lambda c, t: (0.1 * c + t, c), x[0], x.at[0].add(0.3) @ np.eye(2))[0]
        return y + jnp.exp(-1e12 * (x[1] - 0.37) ** 2)

    compare(function)
    monkeypatch.setattr(ExpressionGraph, "sub", rule)
    with pytest.raises(Untranslatable, match=words):
        compare(function)


def test_an_unknown_parameter_gives_no_proof():
    (eqn,) = jax.make_jaxpr(jax.lax.sin)(1.0).eqns
    check_parameters(eqn)
    with pytest.raises(Untranslatable, match="`sin` with the parameter `degrees`"):
        check_parameters(eqn.replace(params={"degrees": True}))


@pytest.mark.slow
def test_norm_of_a_gradient():
    """1 + ‖∇f‖² of a convex quadratic is 1 at its minimum, and that can be proved."""
    gradient = jax.grad(lambda x: (x[0] - 3) ** 2 + (x[1] - 1) ** 2)
    found = fl.global_minimize(lambda x: 1 + jnp.sum(gradient(x) ** 2), [2, 0], [4, 2])
    assert found.certificate.verdict is fl.Verdict.GLOBAL_MINIMUM, str(found.proof)


@pytest.mark.slow
def test_padding_with_zero():
    """The objective is x + 0 with a dip of depth 2 at x = 1.2, where it is −0.8."""

    def f(x):
        return jnp.sum(jax.lax.pad(x, 0.0, [(1, 0, 0)]) * np.array([9.0, 1.0])) - 2 * jnp.exp(-1e12 * (x[0] - 1.2) ** 2)

    found = fl.global_minimize(f, [0], [2], seconds=10)
    assert found.lower_bound <= -0.8 + 1e-9, f"{found.certificate.verdict}: {found.proof}"


@pytest.mark.slow
def test_a_function_applied_at_an_index():
    """`.at[0].apply(g)` is not `.at[0].set(0)`: the value at 0.37 is 0.37² − 2."""

    def f(x):
        return x[0] ** 2 - 2 * x.at[0].apply(lambda v: jnp.exp(-1e12 * (v - 0.37) ** 2))[0]

    found = fl.global_minimize(f, [-1], [1], seconds=10)
    assert found.lower_bound <= 0.37**2 - 2 + 1e-9, f"{found.certificate.verdict}: {found.proof}"


@pytest.mark.extended
@pytest.mark.slow
def test_a_fit_to_millivolts_is_global_only_at_the_right_frequency():
    """The loss is 0 at (0.001, 5.3), and about 5e-7 with no model at all."""
    t = np.random.default_rng(0).uniform(0, 2000, 60)
    y = 1e-3 * np.sin(5.3 * t)
    found = fl.global_minimize(lambda p: jnp.mean((p[0] * jnp.sin(p[1] * t) - y) ** 2), [0, 0], [10, 12], seconds=10)
    assert found.certificate.verdict is not fl.Verdict.GLOBAL_MINIMUM or found.x64[1] == pytest.approx(5.3, abs=0.01)


@pytest.mark.slow
def test_a_mutable_array_is_searched_without_a_crash():
    """(x − 1)², accumulated in a reference, is least at 1."""

    def f(x):
        total = jax.new_ref(jnp.zeros((), x.dtype))
        total[...] += (x[0] - 1) ** 2
        return total[...]

    assert fl.global_minimize(f, [-2], [2], seconds=10).x64[0] == pytest.approx(1, abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("height", [0.0, 1.0, 1e4])
def test_the_gap_depends_neither_on_units_nor_on_a_far_corner(height):
    def loss(x, unit, scale, height):
        return scale * (height + (x[0] / unit - 1) ** 2)

    gaps = []
    for unit, scale, corner in [(1.0, 1.0, 3), (2.0**-10, 2.0**-30, 3), (2.0**10, 2.0**30, 3), (1.0, 1.0, 1e6)]:
        proof = fl.global_minimize(loss, [0], [corner * unit], args=tuple(np.array([unit, scale, height]))).proof
        assert proof.is_complete
        gaps.append(proof.tolerance / scale)
    np.testing.assert_allclose(gaps, gaps[0], rtol=0.01)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "constraints"),
    [
        (lambda x: 0.26 * x @ x - 0.48 * x[0] * x[1], ()),
        (lambda x: x[0] + x[1] + 2, NonlinearConstraint(lambda x: x @ x, 0, 2)),
        (lambda x: jnp.sum((jnp.floor(x) + 0.5) ** 2) - 0.5, ()),
    ],
)
def test_a_minimum_of_zero_is_proved(function, constraints):
    found = fl.global_minimize(function, [-2.5, -3], [4, 7], constraints=constraints)
    assert found.proof.is_complete, str(found.proof)
    assert -1e-6 < found.lower_bound <= 0


DATA = np.random.default_rng(0).normal(np.repeat([-1.5, 1.0], 10), 0.6)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("form", ["logarithms", "weights"])
def test_the_likelihood_of_a_mixture_is_proved(form):
    def loss(p, xp=jnp, logsumexp=jax.nn.logsumexp):
        exponents = -2 * (DATA[:, None] - p[:2]) ** 2
        weights = xp.array([p[2], 1 - p[2]])
        if form == "weights":
            return -xp.mean(logsumexp(exponents, axis=1, b=weights))
        return -xp.mean(logsumexp(exponents + xp.log(weights), axis=1))

    found = fl.global_minimize(lambda p: loss(p), [-5, -5, 0.05], [5, 5, 0.95])
    least = optimize.minimize(loss, [-1.5, 1, 0.5], (np, special.logsumexp), "Nelder-Mead", tol=1e-9).fun
    assert found.proof.is_complete, str(found.proof)
    assert least - 1e-5 < found.lower_bound <= least


@pytest.mark.slow
@pytest.mark.parametrize("form", ["centers", "distances", "one hot"])
def test_k_means_is_proved(form):
    points = DATA.reshape(10, 2)

    def loss(centers):
        squares = jnp.sum((points[:, None] - centers) ** 2, axis=2)
        labels = jnp.argmin(squares, axis=1)
        if form == "centers":
            return jnp.sum((points - centers[labels]) ** 2)
        return jnp.sum(squares[np.arange(10), labels] if form == "distances" else jax.nn.one_hot(labels, 2) * squares)

    partitions = np.array(list(itertools.product([False, True], repeat=10))[1:-1])
    least = min(sum(part.sum() * points[part].var(axis=0).sum() for part in (mask, ~mask)) for mask in partitions)
    found = fl.global_minimize(loss, np.full((2, 2), -4.0), 4)
    assert found.proof.is_complete, str(found.proof)
    assert least - 1e-4 < found.lower_bound <= least
