"""`global_minimize`: known minima, wells that sampling cannot see, poles, constraints, and its limits."""

import json
import math
import pickle
import signal

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint

import fallline as fl
from fallline._global.proof import open_boxes
from fallline._global.proof.branch_and_bound import BranchAndBound
from fallline.cli import main
from fallline.core.running import progress


def camel(x):
    return (4 - 2.1 * x[0] ** 2 + x[0] ** 4 / 3) * x[0] ** 2 + x[0] * x[1] + (4 * x[1] ** 2 - 4) * x[1] ** 2


def rana(x):
    first = jnp.sqrt(jnp.abs(x[1:] + x[:-1] + 1))
    second = jnp.sqrt(jnp.abs(x[1:] - x[:-1] + 1))
    return jnp.sum((x[1:] + 1) * jnp.cos(second) * jnp.sin(first) + x[:-1] * jnp.cos(first) * jnp.sin(second))


def assert_proved(found, minimum):
    assert found.success
    assert found.certificate.verdict is fl.Verdict.GLOBAL_MINIMUM
    assert found.lower_bound <= minimum + 1e-12 * abs(minimum)
    assert found.lower_bound == pytest.approx(minimum, rel=2e-6, abs=2e-6)
    assert found.value == pytest.approx(minimum, rel=2e-6, abs=2e-6)


@pytest.mark.known_answer
def test_the_six_hump_camel_is_proved_printed_and_saved(tmp_path):
    found = fl.global_minimize(camel, [-3, -2], [3, 2])
    assert_proved(found, -1.0316284534898774)
    np.testing.assert_allclose(np.abs(found.x), [0.0898420, 0.7126564], atol=1e-6)
    assert found.minima[0].verdict is fl.Verdict.GLOBAL_MINIMUM
    assert "no feasible point within the bounds is below -1.03162" in str(found)
    history = found.proof.history
    assert np.all(np.diff(np.maximum(history["lower_bound"], -1e9)) >= 0)
    assert history["lower_bound"][-1] == found.lower_bound

    fl.save(tmp_path / "camel.fit", found)
    for restored in (fl.load(tmp_path / "camel.fit"), pickle.loads(pickle.dumps(found))):
        assert (restored.lower_bound, str(restored.proof)) == (found.lower_bound, str(found.proof))


@pytest.mark.slow
def test_wells_that_sampling_cannot_see():
    def bowl_with_well(x, place, width):
        return jnp.sum(x**2) - 200 * jnp.exp(-jnp.sum(((x - place) / width) ** 2))

    for seed, width in enumerate((1e-5, 1e-9)):
        place = np.random.default_rng(seed).uniform(-5, 5, 3)
        found = fl.global_minimize(bowl_with_well, [-5] * 3, 5, args=(place, np.float64(width)))
        assert found.proof.is_complete
        assert found.lower_bound <= place @ place - 200 <= found.value + 1e-3
        np.testing.assert_allclose(found.x64, place, atol=width)


@pytest.mark.slow
def test_a_pytree_with_a_kink_a_domain_and_a_fixed_variable():
    def loss(p):
        return p["a"] * jnp.log(p["a"]) + jnp.sum(jnp.abs(p["b"] - 0.3)) + p["c"]

    found = fl.global_minimize(loss, {"a": -1, "b": [0, 0], "c": 2}, {"a": 1, "b": 1, "c": 2})
    assert_proved(found, 2 - 1 / math.e)
    np.testing.assert_allclose(found.x["b"], 0.3, atol=1e-5)


def test_the_gap_of_a_tiny_objective_is_relative():
    found = fl.global_minimize(lambda x: 1e-12 * camel(x), [-3, -2], [3, 2])
    assert found.proof.is_complete
    assert 0 <= found.proof.gap < 1.1e-18


@pytest.mark.slow
def test_problem_71_of_hock_and_schittkowski():
    constraints = [NonlinearConstraint(jnp.prod, 25, np.inf), lambda x: x @ x - 40]
    found = fl.global_minimize(lambda x: x[0] * x[3] * jnp.sum(x[:3]) + x[2], [1] * 4, 5, constraints=constraints)
    assert_proved(found, 17.0140172892)


@pytest.mark.slow
def test_an_empty_feasible_set_is_proved():
    constraints = [LinearConstraint([[1, 1]], 3, np.inf), NonlinearConstraint(lambda x: x @ x, 0, 1)]
    found = fl.global_minimize(camel, [-3, -2], [3, 2], constraints=constraints)
    assert (found.success, found.status.ending, found.lower_bound) == (False, fl.Ending.INFEASIBLE, math.inf)


@pytest.mark.slow
def test_a_pole_has_no_bound():
    found = fl.global_minimize(lambda x: x**2 + 1e-30 / (x - 0.3), -1, 1)
    assert found.lower_bound == -math.inf
    assert "near the point [0.3]" in found.proof.obstacle
    assert found.certificate is None or found.certificate.verdict is not fl.Verdict.GLOBAL_MINIMUM


@pytest.mark.slow
def test_a_value_that_is_low_by_rounding_is_not_proved():
    """The exact value is above 0.4, but the computed one is 0 near x = 0."""
    found = fl.global_minimize(lambda x: (1 - jnp.cos(x)) / x**2, 1e-9, 1, seconds=2)
    assert found.lower_bound <= 0.46
    assert found.value > 0.45 or not found.proof.is_complete


def test_an_operation_without_a_rule_is_searched_and_named():
    found = fl.global_minimize(lambda x: camel(jnp.sort(x)), [-3, -2], [3, 2], calls=1000)
    assert found.value == pytest.approx(-1.0316284534898774)
    assert (found.certificate.verdict, found.lower_bound) == (fl.Verdict.LOCAL_MINIMUM, -math.inf)
    assert "`sort`" in str(found)


@pytest.mark.parametrize("options", [{"calls": 20}, {"calls": 1500}, {"calls": 1500, "workers": map}])
def test_a_numpy_function_stays_within_its_calls(options):
    asked = []

    def counted(x, shift):
        asked.append(np.asarray(x))
        return float(camel(x - shift))

    found = fl.global_minimize(counted, [-3, -2], [3, 2], args=(0.5,), **options)
    assert len(asked) <= options["calls"]
    assert found.value == pytest.approx(camel(found.x64 - 0.5))
    assert found.lower_bound == -math.inf
    if options["calls"] > 20:
        assert found.value == pytest.approx(-1.0316284534898774)
        assert found.certificate.verdict is fl.Verdict.LOCAL_MINIMUM


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("limit", ["time", "memory", "Ctrl-C"])
@pytest.mark.usefixtures("long_call")
def test_a_limit_leaves_the_best_point_and_the_bound(limit, monkeypatch):
    step = BranchAndBound.step
    shown = []

    def pressing(self, cutoff):
        if self.num_examined > 20:
            signal.raise_signal(signal.SIGINT)
        return step(self, cutoff)

    if limit == "Ctrl-C":
        monkeypatch.setattr(BranchAndBound, "step", pressing)
    if limit == "memory":
        monkeypatch.setattr(open_boxes, "MAX_TABLE_BYTES", 2**20)
    monkeypatch.setattr(progress.ProgressBar, "update", lambda self, step, words: shown.append(words))
    found = fl.global_minimize(rana, [-500] * 12, 500, seconds=1.5 if limit == "time" else 600)
    assert {"time": "time limit of 1.5 s", "memory": "of memory", "Ctrl-C": "interrupted"}[limit] in str(found)
    assert found.lower_bound < found.value < 0
    assert not found.proof.is_complete
    assert (found.status.ending is fl.Ending.INTERRUPTED) == (limit == "Ctrl-C")
    assert limit == "time" or (math.isfinite(found.lower_bound) and "gap" in shown[-1])


def test_a_function_that_catches_the_error_of_a_tracer_is_called_on_numbers():
    def with_bonus(x):
        try:
            return (x[0] - 0.3) ** 2 - 7.5 * math.sqrt(x[0] - 0.84)
        except Exception:
            return (x[0] - 0.3) ** 2

    found = fl.global_minimize(with_bonus, [0], [1], calls=500)
    assert (found.value, found.lower_bound) == (pytest.approx(0.49 - 3), -math.inf)


def test_a_feasible_point_of_the_search_counts_when_the_calls_are_spent():
    # matched by their labels
    lower = pd.Series({"a": -1.0, "b": -3.0})
    upper = pd.Series({"b": 3.0, "a": 1.0})
    below = LinearConstraint([[1, 1]], -np.inf, 0)
    found = fl.global_minimize(lambda x: float(np.sum((x - 0.3) ** 2)), lower, upper, calls=20, constraints=below)
    assert found.status.ending is fl.Ending.UNCERTIFIED
    assert found.value == pytest.approx(0.18)


@pytest.mark.slow
def test_a_constant_is_proved_and_minus_infinity_is_not():
    assert_proved(fl.global_minimize(lambda x: 1.0, [0], [1]), 1.0)
    assert "−∞ at a point" in fl.global_minimize(jnp.log, 0, 1).proof.obstacle


def test_minimize_draws_its_own_starts():
    found = fl.minimize(camel, [1.7, -0.8], starts=8, lower=[-3, -np.inf], upper=[3, np.inf])
    assert found.value == pytest.approx(-1.0316284534898774)
    assert len(found.minima) > 2


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"lower": [0, -np.inf]}, "lower: got -inf at .1.; expected finite numbers"),
        ({"upper": None}, "upper: got None; expected finite numbers"),
        ({"upper": [1, 1, 1]}, "upper: got .*; expected the form of lower"),
        ({"lower": [0, 2]}, "lower: got 2 at variable 1; expected at most the upper bound"),
        ({"seconds": 0}, "seconds: got 0"),
        ({"key": "a"}, "key: got 'a'"),
        ({"problem": lambda x: float(x[0]) * math.nan, "calls": 50}, "NaN or infinity at all of the"),
    ],
)
def test_bad_input(given, words):
    with pytest.raises(fl.InputError, match=words):
        fl.global_minimize(**{"problem": camel, "lower": [0, 0], "upper": 1, **given})


BOD = [1, 2, 3, 5, 7, 10], [109, 149, 149, 191, 213, 224]  # NIST's BoxBOD


def test_a_fit_is_proved_and_keeps_its_errors(tmp_path):
    found = fl.fit("a*(1 - exp(-k*x))", *BOD, lower=0, upper={"a": 2e4, "k": 50}, prove=True)
    assert found.certificate.verdict is fl.Verdict.GLOBAL_MINIMUM
    assert 1168.007 < found.proof.lower_bound < 1168.0088766
    assert found.errors == pytest.approx({"a": 12.354515176, "k": 0.10455993237})
    fl.save(tmp_path / "bod.fit", found)
    for restored in (fl.load(tmp_path / "bod.fit"), pickle.loads(pickle.dumps(found))):
        assert "χ²: proved with" in str(restored)


def test_the_command_proves_a_fit(tmp_path, capsys):
    (file := tmp_path / "bod.csv").write_text("x,y\n" + "".join(f"{x},{y}\n" for x, y in zip(*BOD, strict=True)))
    command = ["fit", str(file), "a*(1 - exp(-k*x))", "--prove", "--json", "--lower", "a=0,k=0"]
    with jax.enable_x64(True):
        assert main(command) == 2
        assert "--prove: got no finite bounds for a, k" in capsys.readouterr().err
        assert main([*command, "--upper", "a=2e4,k=50"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert (printed["verdict"], printed["proved"]) == ("global minimum", True)
    assert printed["least χ²"] == pytest.approx(1168.0088766, rel=2e-6)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"upper": {"a": 1e3}}, "no finite bounds for k"),
        ({"by": [0, 0, 0, 1, 1, 1]}, "several data sets"),
        ({"local": True}, "False with local=True"),
    ],
)
def test_a_fit_that_cannot_be_proved_is_refused(options, words):
    with pytest.raises(fl.InputError, match=words):
        fl.fit("a*(1 - exp(-k*x))", *BOD, **{"lower": 0, "upper": 1e3, "prove": True, **options})


def test_a_time_limit_that_the_preparation_uses_up_leaves_a_point():
    def simulator(x):
        return float(np.sum((np.asarray(x) - 1) ** 2))

    found = fl.global_minimize(simulator, [0, 0], 5, seconds=1e-6)
    assert float(found.value) == pytest.approx(simulator(found.x), abs=1e-5)
    assert found.certificate is not None
