"""An optimum at the edge of a range is a finished fit. Other asymptotes and plateaus are not."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize, special, stats

import fallline as fl
from fallline._engine import plan
from fallline._engine.certificate.by_values.axis import Axis
from fallline._engine.problem.feasible_moves import FeasibleMoves
from fallline._engine.problem.specification import ProblemSpec, open_host_problem

pytestmark = pytest.mark.usefixtures("x64")

MODELS = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("edge_models.py"))))
POISSON_LOSS = -stats.poisson.logpmf(MODELS.COUNTS, MODELS.COUNTS.mean()).sum()

MAIN_TIER = {
    "factorization": {"variance_component", "dummy_with_interaction", "underflow", "departed_peak"},
    "products": {"gaussian_process", "mixture_weight", "separated_group_beside_a_dummy"},
    "differences": {"zero_inflation", "reference_category"},
}


def on_all_routes(models):
    cases = [
        pytest.param(model, route, marks=pytest.mark.slow if model.__name__ in names else pytest.mark.extended)
        for model in models
        for route, names in MAIN_TIER.items()
    ]
    return pytest.mark.parametrize(("model", "route"), cases)


def minimize_by(route, loss, start, **options):
    if route == "differences":
        compiled = jax.jit(loss)
        return fl.minimize(lambda x: float(compiled(np.asarray(x))), start, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(plan.CostJudge, "_is_cheap", staticmethod(lambda _: route == "factorization"))
        return fl.minimize(loss, start, **options)


def assert_at_edge(found, directions):
    assert found.success and found.certificate.obstacle == "asymptote" and not found.certificate.is_minimum
    assert found.warnings[0].count("→") == len(directions)
    assert all(f"[{index}] → {sign}" in found.warnings[0] for index, sign in directions.items())


@on_all_routes(MODELS.AT_EDGE)
def test_an_optimum_at_the_edge_has_success(model, route):
    loss, start, directions = model()
    found = minimize_by(route, loss, start)
    assert_at_edge(found, directions)
    peer = optimize.minimize(jax.jit(jax.value_and_grad(loss)), start, jac=True, method="L-BFGS-B")
    assert found.value == pytest.approx(peer.fun, abs=0.01)


@pytest.mark.may_diverge
@on_all_routes(MODELS.WITHOUT_OPTIMUM)
def test_other_asymptotes_have_none(model, route):
    assert not minimize_by(route, *model()).success


@pytest.mark.parametrize("options", [{"lower": -60.0}, {"lower": np.array([0, -np.inf, -np.inf])}, {"starts": 4}])
def test_an_edge_is_found_with_bounds_and_with_starts(options):
    loss, start, directions = MODELS.variance_component()
    assert_at_edge(fl.minimize(loss, start, **options), directions)


def test_a_bound_does_not_make_an_edge_of_a_departed_peak():
    assert not fl.minimize(*MODELS.departed_peak(), lower=0.0).success


@pytest.mark.parametrize("position", [1e4, 2.5e4, 1e5])
def test_certify_accepts_no_departed_peak_whose_offset_has_adapted_to_its_tail(position):
    loss, _ = MODELS.departed_lorentzian()
    offset = -jax.grad(loss)(np.array([0, position]))[0] / 80  # The loss is a parabola of this curvature.
    certificate = fl.certify(loss, np.array([offset - 1e-9, position]))
    assert certificate.verdict is not fl.Verdict.SECOND_ORDER_STATIONARY and not certificate.is_minimum


@pytest.mark.extended
@pytest.mark.parametrize("model", [MODELS.negative_binomial, MODELS.student, MODELS.departed_lorentzian])
def test_the_outcome_with_finite_differences_is_the_same_from_nearby_starts(model):
    loss, start, *_ = model()
    outcomes = [minimize_by("differences", loss, start + 0.03 * k).success for k in range(1, 7)]
    assert outcomes == 6 * [model in MODELS.AT_EDGE]


@pytest.mark.parametrize(("pits", "is_noisy"), [([20, 19.86], True), ([20], False)])
def test_noise_of_two_levels_is_told_from_a_single_jump(pits, is_noisy):
    """The first six values of the test miss the second pit, so they are the same in both cases."""

    def loss(x):
        return 1 - 0.01 * np.any(np.abs(np.asarray(x) - pits) < 0.005)

    x = np.array([20.0])
    with open_host_problem(ProblemSpec(loss, x)) as problem:
        assert Axis(FeasibleMoves(problem, x), 0, loss(x), negligible=1e-6).is_noisy(20.0) == is_noisy


def test_certify_accepts_only_the_limit_with_the_others_at_their_minimum():
    loss, *_ = MODELS.variance_component()
    mean, log_variance = MODELS.GROUPS.mean(), np.log(MODELS.GROUPS.var())
    for log_group in (-20, -200, -2000):
        certificate = fl.certify(loss, np.array([mean, log_variance, log_group]))
        assert certificate.verdict is fl.Verdict.SECOND_ORDER_STATIONARY and "x[2] → -inf" in certificate.reason
    for point in ([mean, log_variance, -8], [mean + 0.01, log_variance, -30]):
        assert fl.certify(loss, np.array(point)).verdict is fl.Verdict.NOT_STATIONARY


@pytest.mark.slow
@pytest.mark.parametrize("route", MAIN_TIER)
def test_a_variance_that_has_run_past_its_minimum_comes_back(route):
    y = MODELS.GROUPS + np.arange(6)[:, None]
    loss, start, _ = MODELS.variance_component(y)
    found = minimize_by(route, loss, np.array([y.mean(), np.log(y.var()), -800]))
    assert found.certificate.is_minimum and found.value == pytest.approx(fl.minimize(loss, start).value)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("route", "certifies"), [("factorization", True), ("products", True), ("products", False)])
def test_a_negative_binomial_without_overdispersion_ends_at_the_poisson_likelihood(route, certifies):
    loss, start, _ = MODELS.negative_binomial()
    found = minimize_by(route, loss, start, certify=certifies)
    assert found.success and found.value == pytest.approx(POISSON_LOSS, abs=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_a_run_returns_from_wrong_values_that_are_smooth():
    loss, start, directions = MODELS.student(seed=4)
    assert_at_edge(fl.minimize(loss, start), directions)


@pytest.mark.slow
def test_many_categories_of_one_class_are_all_found():
    random = np.random.default_rng(0)
    x = np.c_[np.repeat(np.eye(150), 6, axis=0), random.normal(size=900)]
    y = random.logistic(size=900) < 0.8 + x[:, -1]
    counts = y.reshape(150, 6).sum(1)
    directions = {index: "+" if count else "-" for index, count in enumerate(counts) if count in (0, 6)}
    assert_at_edge(minimize_by("products", MODELS.logit_loss(x, y), np.zeros(151)), directions)


# ---- uncertainty -------------------------------------------------------------------------------------


def test_the_other_weights_have_the_errors_of_a_fit_without_the_dummy():
    x, y = MODELS.logit_data()
    found = fl.minimize(fl.Objective(MODELS.logit_loss(x, y), is_likelihood=True), np.zeros(3))
    rest = x[x[:, 2] == 0, :2]
    p = special.expit(rest @ found.x[:2])
    errors = np.sqrt(np.diag(np.linalg.inv(rest.T * p * (1 - p) @ rest)))
    assert found.uncertainty.standard_errors == pytest.approx([*errors, np.inf])


def test_a_profile_lets_a_variable_leave_the_edge():
    loss, start, _ = MODELS.variance_component()
    found = fl.minimize(fl.Objective(loss, is_likelihood=True), start)
    assert found.interval(2)[0] == -np.inf < found.interval(2)[1] < 0

    # So far from the mean, the variance of the groups is positive again.
    _, end = found.interval(0, 0.999)
    profile = optimize.minimize(jax.jit(lambda p: loss(jnp.append(end, p))), np.zeros(2)).fun
    assert 2 * (profile - found.value) == pytest.approx(stats.chi2.ppf(0.999, 1), rel=1e-3)


@pytest.mark.slow
def test_standard_errors_of_latent_classes_do_not_cost_many_fits():
    loss, start, _ = MODELS.latent_classes()
    with_errors = fl.minimize(fl.Objective(loss, is_likelihood=True), start)
    assert with_errors.uncertainty.standard_errors[1] == pytest.approx(0.34, abs=0.01)
    assert with_errors.calls.gradient <= 5 * fl.minimize(loss, start).calls.gradient


def test_intervals_beyond_the_ceiling_wait_for_a_request():
    """Each of these log rates has seen one event."""
    found = minimize_by("products", fl.Objective(lambda w: jnp.sum(jnp.exp(w) - w), is_likelihood=True), np.ones(12))
    assert "x[11]" in found.uncertainty.unprofiled and "use `interval`" in str(found.uncertainty)
    ends = np.array(found.interval("x[11]", 0.6827))
    assert np.exp(ends) - ends == pytest.approx([1.5, 1.5], abs=1e-3)


@pytest.mark.slow
def test_a_logistic_curve_on_early_growth_names_no_false_combination():
    """The data determine log(A) − k·t0, and no linear combination of A and t0."""
    fit = fl.fit("A/(1 + exp(-k*(x - t0)))", [1.0, 2, 3, 4, 5, 6], [16.0, 19, 27, 42, 80, 170])
    assert "the data do not determine A, t0" in fit.warnings


@pytest.mark.slow
def test_a_size_runs_away_although_its_derivatives_turn_noisy_before_its_values():
    counts = MODELS.COUNTS
    earlier = np.concatenate([np.arange(count) for count in counts])

    def loss(p):
        mean, size = jnp.exp(p)
        probability = size / (size + mean)
        combinations = jnp.sum(jnp.log(size + earlier) - np.log1p(earlier))
        return -combinations - jnp.sum(size * jnp.log(probability) + counts * jnp.log1p(-probability))

    found = fl.minimize(loss, np.zeros(2))
    assert_at_edge(found, {1: "+"})
    assert found.value == pytest.approx(POISSON_LOSS, abs=1e-3)
