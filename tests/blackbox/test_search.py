"""`search`: minima with known places, units, bounds, functions without values, and what it says."""

import contextlib
import math
import signal
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import differential_evolution, rosen
from scipy.signal import lfilter

import fallline as fl
from fallline._global.descent import run_local_descent
from fallline._global.explorers import EXPLORERS
from fallline._global.unit_cube import BudgetSpent, CubeObjective
from fallline.blackbox import _search_model, search
from fallline.blackbox._search_agreement import RunEnds, is_agreement_scattered
from fallline.core.checkpoints._revisions import REVISIONS

MINIMUM = np.array([0.3, -0.7])


def waves(x):
    """Many local minima, the lowest at `MINIMUM`."""
    return float(np.sum((x - MINIMUM) ** 2 + 0.2 * (1 - np.cos(12 * (x - MINIMUM)))))


@pytest.mark.known_answer
@pytest.mark.slow
def test_it_finds_the_lowest_of_many_minima_and_says_how_sure_it_is():
    asked = []
    found = search(lambda x: asked.append(x) or waves(x), [-2, -2], 2)
    np.testing.assert_allclose(found.x, MINIMUM, atol=1e-5)
    assert found.value == waves(found.x) == min(map(waves, asked))
    assert found.calls == len(asked) == 10_000
    assert (found.agreeing, found.runs, found.undefined) == (5, 5, 0)
    assert str(found).splitlines()[1] == "5 of 5 independent runs agree"


@pytest.mark.slow
def test_units_do_not_matter():
    scale = np.array([1e-6, 1e6])
    shift = np.array([1.0, 1e9])
    plain = search(waves, [-2, -2], 2, calls=2000)
    scaled = search(lambda z: 1e-9 * waves((z - shift) / scale), shift - 2 * scale, shift + 2 * scale, calls=2000)
    np.testing.assert_allclose((scaled.x - shift) / scale, plain.x, atol=1e-4)


def test_a_function_in_jax_is_compiled_and_one_that_branches_is_not():
    def smooth(x):
        return jnp.sum((x - MINIMUM) ** 2)

    def branching(x):
        return smooth(x) if smooth(x) > 0.01 else 10 * smooth(x)

    for fn, calls in ((smooth, 3000), (branching, 500)):
        found = search(fn, [-2, -2], 2, calls=calls)
        np.testing.assert_allclose(found.x, MINIMUM, atol=0.05)
        assert found.calls == calls


@pytest.mark.extended
@pytest.mark.slow
def test_a_minimum_on_the_bounds_and_a_coordinate_without_room():
    found = search(lambda x: x[0] - x[1] + x[2], [-1, 0, 5], [1, 3, 5])
    np.testing.assert_allclose(found.x, [-1, 3, 5], atol=1e-4)


@pytest.mark.extended
def test_points_without_a_value_are_ignored_and_counted():
    found = search(lambda x: math.nan if x[0] < 0.5 else waves(x), [-2, -2], 2)
    assert found.x[0] >= 0.5
    assert 0 < found.undefined < found.calls
    assert f"{found.undefined} of them without a value" in str(found)
    with pytest.raises(fl.InputError, match="value: got NaN or infinity at all of the 500 points"):
        search(lambda x: math.nan, [-2, -2], 2, calls=500)


@pytest.mark.slow
def test_runs_that_end_elsewhere_on_the_same_level_agree():
    found = search(lambda x: np.sum(np.round(5 * x) ** 2), [-1, -1], 1, calls=5000)
    assert np.ptp(found.ends, axis=0).max() > 0.02
    assert (found.value, found.agreeing) == (0, 5)


@pytest.mark.parametrize("pressed", [30, 250])
@pytest.mark.usefixtures("long_call")
def test_ctrl_c_returns_what_was_found(pressed):
    asked = []

    def slow(x):
        asked.append(waves(x))
        if len(asked) == pressed:
            signal.raise_signal(signal.SIGINT)
        return asked[-1]

    found = search(slow, [-2, -2], 2)
    assert found.calls == len(asked) == pressed
    assert found.value == min(asked)


@pytest.mark.extended
def test_it_follows_a_curved_valley():
    assert search(rosen, [-5] * 4, [10] * 4, vectorized=True).value < 1e-4


@pytest.mark.extended
def test_it_follows_a_rotated_valley_of_20_variables():
    rotation = np.linalg.qr(np.random.default_rng(0).normal(size=(20, 20)))[0]
    curvatures = np.logspace(0, 6, 20)
    found = search(lambda x: curvatures @ (rotation @ x) ** 2, [-5] * 20, 7, calls=20_000, runs=1, vectorized=True)
    assert found.value < 1e-6


@pytest.mark.extended
@pytest.mark.slow
def test_workers_and_columns_give_the_same_run():
    def cone(x):
        return abs(x[0] - 1) + abs(x[0] + x[1])

    alone = search(cone, [-2, -2], 2, calls=100, runs=1)
    with ThreadPoolExecutor(2) as pool:
        for options in ({"workers": 2}, {"workers": pool.map}, {"vectorized": True}):
            found = search(cone, [-2, -2], 2, calls=100, runs=1, **options)
            assert (found.value, found.calls) == (alone.value, 100)


def rough_bowl(x):
    return np.sum((x - 1.3) ** 2 + 0.1 * np.sin(300 * x) ** 2, axis=-1)


@pytest.mark.extended
@pytest.mark.parametrize("penalty", [None, 1e12, np.nan])
def test_100_calls_beat_random_points_on_a_rough_bowl(penalty):
    def simulator(x):
        return penalty if penalty and x[0] + x[1] > 4 else rough_bowl(x)

    results = [search(simulator, [-5] * 4, 5, calls=100, key=key) for key in range(5)]
    blind = rough_bowl(np.random.default_rng(0).uniform(-5, 5, (200, 100, 4))).min(axis=1)
    assert np.median([found.value for found in results]) < np.median(blind) / 2
    assert {(found.calls, found.runs) for found in results} == {(100, 5)}


@pytest.mark.parametrize("changes_path", [False, True])
@pytest.mark.usefixtures("long_call")
def test_a_resumed_search_keeps_its_calls_if_the_model_takes_another_path(tmp_path, monkeypatch, changes_path):
    values = []

    def simulator(x):
        values.append(rough_bowl(x))
        if len(values) in (45, 70):
            signal.raise_signal(signal.SIGINT)
        return values[-1]

    for radius in (0.21, 0.22, 0.23):
        if changes_path:
            monkeypatch.setitem(_search_model._RADII, "radius_init", radius)
        found = search(simulator, [-5] * 4, 5, calls=100, checkpoint=tmp_path)
    assert found.calls == 100 and len(values) <= 112  # Each resumption checks up to six stored values.
    assert found.value == rough_bowl(found.x) == min(values)

    monkeypatch.undo()
    again = search(rough_bowl, [-5] * 4, 5, calls=100, checkpoint=tmp_path if changes_path else None)
    np.testing.assert_array_equal(again.ends, found.ends)


def bowl(x):
    return float(np.sum((x - MINIMUM) ** 2))


def test_the_default_budget_is_a_ceiling_and_a_given_one_is_spent():
    found = search(bowl, [-2, -2], 2)
    assert found.success and found.agreeing == 5 and found.calls < 1000
    np.testing.assert_allclose(found.x, MINIMUM, atol=1e-6)
    assert search(bowl, [-2, -2], 2, calls=2500).calls == 2500


@pytest.mark.slow
def test_the_search_of_a_catchment_ends_once_its_runs_agree():
    """The model has a soil store, a quick and a slow reservoir. Plain descents already agree on the best fit."""
    random = np.random.default_rng(0)
    rain = (random.exponential(6, 200) * (random.random(200) < 0.4)).tolist()

    def discharge(capacity, exponent, share, slow, quick):
        soil, excess = 0.0, []
        for amount in rain:
            excess.append(amount * min(soil / capacity, 1) ** exponent)
            soil = max(soil + amount - excess[-1] - 2 * soil / capacity, 0)
        flows = [lfilter([rate], [1, rate - 1], excess) for rate in (quick, slow)]
        return share * flows[0] + (1 - share) * flows[1]

    measured = discharge(80, 2, 0.6, 0.03, 0.5) + random.normal(0, 0.1, 200)

    def misfit(parameters):
        return np.mean((discharge(*map(float, parameters)) - measured) ** 2)

    lower, upper = [10, 0.1, 0.1, 0.001, 0.1], [500, 6, 0.99, 0.1, 0.99]
    evolution = differential_evolution(misfit, list(zip(lower, upper, strict=True)), seed=0)
    found = search(misfit, lower, upper)
    assert found.success and found.calls <= 3 * evolution.nfev
    assert found.value <= 1.001 * evolution.fun


@pytest.mark.slow
def test_descents_that_stop_at_kinks_end_early_too():
    found = search(lambda x: abs(x[0] - 1) + 3 * abs(x[0] + x[1]) + 1, [-2, -2], 2)
    assert found.success and found.calls < 3000
    np.testing.assert_allclose(found.x, [1, -1], atol=1e-4)


@pytest.mark.extended
def test_exploring_refutes_descents_that_agree_beside_a_narrow_well():
    def bowl_with_well(x):
        return (x[0] + 2) ** 2 / 100 - 2 * max(1 - ((x[0] - 3) / 0.05) ** 2, 0)

    assert [search(bowl_with_well, [-5], 5, key=key).x.round(2) for key in range(3)] == [3, 3, 3]


@pytest.mark.slow
def test_a_noisy_function_gets_the_whole_default_budget():
    random = np.random.default_rng(0)
    found = search(lambda x: (x[0] - 1) ** 2 + 0.1 * random.normal(), [-2], 2)
    assert found.calls == 5000 and found.standard_error < 0.01


@pytest.mark.slow
@pytest.mark.usefixtures("long_call")
def test_a_resumed_search_keeps_the_points_of_its_stored_values(tmp_path):
    asked = []

    def ripples(x):
        return float((x[0] - 1.3) ** 2 + np.sin(40 * x[0]) ** 2)

    def interrupted(x):
        asked.append(x)
        if len(asked) == 120:  # after the first descent
            signal.raise_signal(signal.SIGINT)
        return ripples(x)

    stopped = search(interrupted, [-5], 5, checkpoint=tmp_path)
    assert (stopped.calls, stopped.value) == (120, min(map(ripples, asked)))

    resumed = search(interrupted, [-5], 5, checkpoint=tmp_path)
    whole = search(ripples, [-5], 5)
    assert resumed.calls == whole.calls >= len(asked) - 6  # Up to six stored values are checked.
    np.testing.assert_array_equal(resumed.ends, whole.ends)


def test_100_calls_confirm_the_minimum_of_a_bowl():
    assert search(lambda x: np.sum((x - MINIMUM) ** 2), [-2, -2], 2, calls=100).success


@pytest.mark.parametrize("noise", [0, 1e-3])
def test_20_calls_suffice_for_one_variable(noise):
    random = np.random.default_rng(0)
    found = search(lambda x: (x[0] - 1) ** 2 + noise * random.normal(), [-2], 2, calls=20)
    assert (found.calls, found.runs) == (20, 5) and found.value < 0.25


def test_a_search_inside_a_search():
    def inner_minimum(x):
        return search(lambda y: (x[0] - 1) ** 2 + y[0] ** 2, [-1], 2, calls=12, runs=1).value

    assert search(inner_minimum, [-2], 2, calls=12, runs=1).x == pytest.approx([1], abs=0.05)


def test_a_key_of_jax():
    keys = (jax.random.key(1), jax.random.PRNGKey(1), jax.random.key(2))
    typed, raw, other = (search(waves, [-2, -2], 2, calls=12, runs=1, key=key).value for key in keys)
    assert typed == raw != other


def test_too_few_calls_are_not_trusted():
    found = search(lambda x: float(np.sum(10 - 10 * np.cos(9 * x) + x**2)), -np.ones(12), 2, calls=2000)
    assert found.agreeing < 3
    assert "do not trust it yet, raise `calls`" in str(found)
    assert "a single run: nothing confirms it" in str(search(waves, [-2, -2], 2, runs=1, calls=500))


def test_a_run_that_is_still_converging_takes_calls_from_the_later_ones():
    rotation = np.linalg.qr(np.random.default_rng(0).normal(size=(4, 4)))[0]
    found = search(lambda x: np.abs(rotation @ (x - 1)) @ [1, 10, 100, 1000], [-5] * 4, 5, calls=2500)
    assert found.value < 1e-4
    assert (found.calls, found.runs) == (2500, 5)


@pytest.mark.parametrize("noise", [0, 0.1])
def test_agreement_on_a_plateau_is_no_success(noise):
    random = np.random.default_rng(0)
    found = search(lambda x: 0.9 + (x[0] > 0.6) + noise * random.normal(), [0, 0], 1, calls=300)
    assert found.on_plateau and not found.success
    assert "may be a plateau" in str(found)


def test_bounds_that_fix_all_variables_are_no_plateau():
    assert search(waves, [1, 2], [1, 2]).success


@pytest.mark.extended
@pytest.mark.slow
def test_the_parameters_of_a_support_vector_machine_are_found_between_wide_bounds():
    from sklearn.datasets import load_digits
    from sklearn.svm import SVC

    X, y = load_digits(return_X_y=True)

    def error(x):
        return 1 - SVC(C=x[0], gamma=x[1]).fit(X[:150], y[:150]).score(X[150:300], y[150:300])

    assert search(error, [1e-2, 1e-9], [1e4, 1e3], calls=100).value < 0.2


def test_bounds_that_span_many_decades():
    found = search(lambda x: np.sum((np.log10(x) - [-4, -6, 1]) ** 2), [1e-6, 1e-9, 1e-3], [1, 1e-1, 1e5], calls=500)
    np.testing.assert_allclose(found.x, [1e-4, 1e-6, 10], rtol=1e-3)
    assert found.success


def test_a_tiny_lower_bound_hides_no_minimum_of_ordinary_size():
    found = search(lambda x: (x[0] - 7) ** 2 + np.log(x[1]), [1e-300, 1e-3], 10, calls=300)
    assert found.x[0] == pytest.approx(7, abs=1e-3)
    assert found.x[1] == 1e-3


@pytest.mark.parametrize(("calls", "runs", "max_cost"), [(2000, 5, 1.25), (600, 1, 1.25), (50, 5, 5)])
def test_a_noisy_value_is_the_mean_of_new_calls(calls, runs, max_cost):
    random = np.random.default_rng(0)

    def mean_cost(x):
        return 1 + np.sum((x - [0.3, -0.5, 0.7, 0.1]) ** 2)

    found = search(lambda x: mean_cost(x) + 0.5 * random.normal(), [-2] * 4, 2, calls=calls, runs=runs)
    assert mean_cost(found.x) < max_cost
    assert abs(found.value - mean_cost(found.x)) < 4 * found.standard_error < 1  # It may rest on only five calls.
    assert found.calls == calls
    assert "noisy" in str(found)


def test_a_noisy_curved_valley_is_followed_to_the_level_of_the_noise():
    from scipy.optimize import rosen

    random = np.random.default_rng(0)
    found = search(lambda x: rosen(x) + 0.1 * random.normal(), [-5] * 4, 5, calls=4000)
    assert rosen(found.x) < 0.1


def test_rounding_that_depends_on_the_batch_is_no_noise():
    found = search(lambda x: np.sum(x**2, axis=0) + 1e-6 / x.shape[1], [-1, -1], 2, calls=200, vectorized=True)
    assert found.standard_error is None


@pytest.mark.usefixtures("long_call")
def test_a_noisy_search_that_was_stopped_says_so_and_resumes(tmp_path):
    random = np.random.default_rng(0)
    asked = []

    def simulator(x):
        asked.append(x)
        if len(asked) == 100:
            signal.raise_signal(signal.SIGINT)
        return np.log(x[0]) ** 2 + 0.1 * random.normal()

    stopped = search(simulator, [1e-3], 1e3, calls=400, checkpoint=tmp_path)
    assert "ended before this value was measured" in str(stopped)
    resumed = search(simulator, [1e-3], 1e3, calls=400, checkpoint=tmp_path)
    assert resumed.x == pytest.approx([1], abs=0.3)
    assert resumed.standard_error < 0.1


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"lower": 0, "upper": 1}, "lower: got 0, a single number as `upper`; expected one for each"),
        ({"lower": [0, 0], "upper": [1, 1, 1]}, "upper: got shape .3,."),
        ({"lower": [0, 2]}, "lower: got 2 at variable 1; expected at most the upper bound, 1"),
        ({"upper": np.inf}, "upper: got inf; expected finite numbers"),
        ({"calls": 19}, "calls: got 19; expected a whole number of at least 20"),
        ({"calls": 49, "lower": [0] * 20}, "calls: got 49; expected a whole number of at least 50"),
        ({"workers": 0}, "workers: got 0; expected a number of processes"),
        ({"vectorized": True, "value": np.sum}, "expected a real number for each of the 20 columns"),
        ({"value": lambda x: x}, "value: got <lambda> returning float64.2.; expected one real number"),
        ({"value": lambda x: 1 / 0}, "value: got <lambda>, which fails with ZeroDivisionError"),
    ],
)
def test_bad_input(given, words):
    with pytest.raises(fl.InputError, match=words):
        search(**{"value": waves, "lower": [0, 0], "upper": 1, **given})


def test_a_count_that_is_mostly_zero_is_known_to_be_noisy():
    random = np.random.default_rng(0)
    for key in range(4):
        found = search(lambda x: random.poisson(0.1 + x @ x), [-1, -1], 1, calls=1500, key=key)
        assert found.standard_error is not None


def test_large_whole_costs_agree_only_if_they_are_equal():
    found = search(lambda x: 10**7 + int(np.sum(3 * x**2 + 20 * np.sin(5 * x) ** 2)), [-6] * 6, 4, calls=2000)
    assert found.agreeing == np.sum(found.values == found.value)


@pytest.mark.parametrize(
    ("locations", "values", "is_scattered"),
    [
        ([0, 1, 2, 3, 4], [2, 2, 2, 3, 5], True),
        ([0, 0, 2, 3, 4], [2, 2, 2, 3, 5], True),
        ([0, 0, 0, 3, 4], [2, 2, 2, 3, 5], False),
        ([0, 1, 2, 3, 4], [2, 2, 2, 2, 5], False),
    ],
)
def test_a_bare_majority_must_agree_on_the_point(locations, values, is_scattered):
    ends = RunEnds(np.array(locations, float)[:, None], np.array(values, float), 0, np.linspace(10, 20, 9))
    assert is_agreement_scattered(ends, box_widths=np.array([10.0])) == is_scattered


def test_equally_deep_minima_that_a_bare_majority_finds_are_no_success(monkeypatch):
    ends = RunEnds(np.arange(5.0)[:, None], np.array([2.0, 2, 2, 3, 5]), 0, np.linspace(10, 20, 9))
    monkeypatch.setattr("fallline.blackbox._search_runs.Runs.run", lambda self, count, may_end_early: ends)
    found = search(np.sum, [-5], 5)
    assert found.agreeing == 3 and not found.success and "local minima of equal depth" in str(found)


def measure_peak_megabytes(call):
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1] / 1e6
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("dimension", [1500, 50_000])
def test_a_search_of_many_variables_takes_little_memory_before_its_first_calls(dimension):
    assert measure_peak_megabytes(lambda: fl.blackbox.search(np.sum, np.zeros(dimension), 2, seconds=0.5)) < 150


@pytest.mark.slow
@pytest.mark.parametrize("explorer", EXPLORERS)
def test_no_method_of_a_search_takes_memory_for_the_square_of_the_dimension(explorer):
    dimension = 20_000
    random = np.random.default_rng(0)
    objective = CubeObjective(lambda x: x.sum(1), np.zeros(dimension), np.ones(dimension), 200, lambda: False)
    objective.local_minima = [(0.0, random.random(dimension)) for _ in range(8)]

    def explore():
        with pytest.raises(BudgetSpent):
            explorer(objective, random, 1)

    assert measure_peak_megabytes(explore) < 150


@pytest.mark.slow
def test_a_gradient_in_several_batches_leads_to_the_minimum():
    center = np.linspace(0.1, 0.9, 1500)
    objective = CubeObjective(lambda x: ((x - center) ** 2).sum(1), 0 * center, 0 * center + 1, 10_000, lambda: False)
    with contextlib.suppress(BudgetSpent):
        run_local_descent(objective, np.full(1500, 0.5))
    np.testing.assert_allclose(objective.best_point, center, atol=1e-4)


@pytest.mark.slow
def test_a_search_of_many_variables_resumes(tmp_path):
    def run(**options):
        return fl.blackbox.search(np.sum, np.zeros(400), 1, calls=200, **options)

    run(checkpoint=tmp_path, callback=lambda progress: progress.step > 0)
    np.testing.assert_array_equal(run(checkpoint=tmp_path).ends, run().ends)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "calls", "missing_revision"),
    [(400, 200, "black-box search in many variables"), (1, None, "plug and play")],
    ids=["0.10.0 with many variables", "0.9.0 with the default calls"],
)
def test_a_changed_search_first_asks_for_the_stored_best_point(size, calls, missing_revision, tmp_path):
    asked = []

    def run():
        def bowl(x):
            asked.append(x.copy())
            return float(np.sum(np.log(x) ** 2))

        return search(bowl, np.full(size, 1e-3), 10, calls=calls, checkpoint=tmp_path)

    with mock.patch.dict(REVISIONS):
        del REVISIONS[missing_revision]
        stored = run()
    asked.clear()
    with pytest.warns(UserWarning, match="has changed"):
        restarted = run()
    np.testing.assert_allclose(asked[0], stored.x, rtol=1e-9)
    assert restarted.value <= stored.value + 1e-9
    np.testing.assert_array_equal(run().ends, restarted.ends)
