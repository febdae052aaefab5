"""The problem chooses the algorithm: checkpoints, records, the number of data sets and the entry point do not."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize

import fallline as fl
from fallline._engine.plan import PLANS

SCALES = np.logspace(0, 6, 300)
T = np.linspace(0, 6, 40)


def stiff(x):
    return jnp.sum(jnp.cosh(x * SCALES - 1))


def hock_schittkowski_71(xp):
    limits = [optimize.NonlinearConstraint(xp.prod, 25, np.inf), lambda x: xp.sum(xp.asarray(x) ** 2) - 40]
    objective = lambda x: x[0] * x[3] * xp.sum(xp.asarray(x)[:3]) + x[2]  # noqa: E731
    return {"problem": objective, "x0": [2.0, 4.0, 3.0, 3.0], "lower": 1, "upper": 5, "constraints": limits}


CALLS = {
    "stiff and sparse": {"problem": stiff, "x0": np.zeros(300)},
    "from a saddle": {"problem": lambda x: x[0] ** 2 - x[1] ** 2 + x[1] ** 4 + jnp.cosh(x[2]), "x0": np.zeros(3)},
    "NumPy": {"problem": lambda x: optimize.rosen(np.asarray(x)), "x0": np.zeros(4), "upper": 0.9},
    "NumPy residuals": {
        "problem": fl.Residuals(lambda p, t: p[0] * np.exp(-p[1] * t), T, 3 * np.exp(-T) + np.sin(9 * T) / 10),
        "x0": [0.2, 4.0],
    },
    "constraints": hock_schittkowski_71(jnp),
    "NumPy constraints": hock_schittkowski_71(np),
    "constraints in float32": hock_schittkowski_71(jnp) | {"x0": np.float32([2, 4, 3, 3])},
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if "NumPy" in name else pytest.mark.slow) for name in CALLS]
)
def test_checkpoints_and_records_change_no_bit(name, tmp_path):
    plain = fl.minimize(**CALLS[name])
    assert plain.certificate.is_minimum
    record = ("value", "radius", "calls.gradient")
    for steps in (*np.unique(np.linspace(1, plain.steps - 1, 4).astype(int)), None, None):
        resumed = fl.minimize(**CALLS[name], steps=steps, record=record, checkpoint=tmp_path)
        saved = fl.read_checkpoint(tmp_path)
        assert saved.steps == resumed.steps and list(saved.history) == [*record, "step"]
    np.testing.assert_array_equal(resumed.history["value"], plain.history["value"])
    np.testing.assert_array_equal(saved.x, plain.state.x)
    assert str(resumed.status) == str(plain.status) and resumed.certificate.reason == plain.certificate.reason
    assert np.all(np.diff(resumed.history["calls.gradient"]) >= 0)


def test_a_resumed_run_does_not_repeat_its_work_and_knows_other_functions(tmp_path):
    seen = []

    def loss(x):
        seen.append(x)
        return optimize.rosen(np.asarray(x))

    fl.minimize(loss, np.zeros(6), checkpoint=tmp_path / "whole")
    whole = len(seen)
    fl.minimize(loss, np.zeros(6), steps=30, checkpoint=tmp_path / "parts")
    seen.clear()
    fl.minimize(loss, np.zeros(6), checkpoint=tmp_path / "parts")
    assert len(seen) < whole - 150
    for change, part in [
        ({"problem": lambda x: loss(x) + x[1]}, "problem"),
        ({"upper": 5}, "problem"),
        ({"x0": np.ones(6)}, "start"),
    ]:
        with pytest.raises(fl.InputError, match=f"its {part} is different"):
            fl.minimize(**{"problem": loss, "x0": np.zeros(6), "checkpoint": tmp_path / "parts"} | change)


@pytest.mark.extended
@pytest.mark.slow
def test_the_compiled_solver_scales_many_variables(x64):
    found = jax.jit(lambda x: fl.minimize(stiff, x))(np.zeros(300))
    assert found.success and found.steps < 30
    np.testing.assert_allclose(found.x * SCALES, 1, rtol=1e-6)


@pytest.mark.parametrize(
    "call",
    [
        {"problem": fl.Oracles(lambda x: 1 + np.cosh(1e5 * x[0] - 1) + (x[1] - 2) ** 2), "x0": np.zeros(2)},
        pytest.param(
            {"problem": lambda x: 1 + jnp.sum(np.logspace(0, 6, 2500) * (x - 1) ** 2), "x0": np.zeros(2500)},
            marks=pytest.mark.slow,
        ),
        CALLS["NumPy constraints"],
    ],
    ids=["narrow, by differences", "stiff and large", "constraints"],
)
def test_certify_agrees_with_minimize(call):
    found = fl.minimize(**call)
    again = fl.certify(x=found.x64, **{name: value for name, value in call.items() if name != "x0"})
    assert (again.verdict, again.method) == (found.certificate.verdict, found.certificate.method)
    assert again.is_minimum and again.multipliers == pytest.approx(found.certificate.multipliers, rel=1e-5)


def test_the_gradient_of_oracles_has_measured_steps(x64):
    narrow = fl.Oracles(lambda x: np.cosh(1e5 * x[0] - 1) + (x[1] - 1e9) ** 2)
    np.testing.assert_allclose(narrow.gradient(np.array([0.0, 1e9 + 1])), [-1e5 * np.sinh(1), 2], rtol=1e-6)


@pytest.mark.parametrize("upper", [None, {"a": 1.0, "w": 2.6}])
def test_many_fits_end_where_each_does_alone(upper):
    """From this start the fits end at several minima."""
    random = np.random.default_rng(0)
    y = np.sin(random.uniform(1, 3, (50, 1)) * T) + 0.1 * random.normal(size=(50, 40))
    few, many = (fl.fit("a*sin(w*x)", T, rows, [1.0, 1.5], upper=upper, local=True) for rows in (y[:49], y))
    assert np.ptp(few.r2) > 0.5
    np.testing.assert_allclose(many.values[:49], few.values, rtol=1e-5)


def test_the_manual_shows_the_table_of_plans():
    page = (Path(__file__).parents[2] / "docs" / "reference" / "default_solver.md").read_text("utf-8")
    for plan in PLANS:
        cells = (
            plan.problem,
            ", then ".join(plan.algorithms),
        )
        assert f"| {' | '.join(cells)} |" in page
