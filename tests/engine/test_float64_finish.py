"""A problem in JAX's float32 is finished and judged in float64, and the user sees only float32."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.stats
import statsmodels.api as sm
from scipy import special

import fallline as fl

pytestmark = pytest.mark.slow


def single(*arrays):
    return tuple(np.asarray(array, np.float32) for array in arrays)


@pytest.fixture(params=["widened", "as on a GPU"])
def either_precision(request, monkeypatch):
    if request.param != "widened":
        monkeypatch.setattr("fallline._engine.whole_call.precision.can_widen", lambda *_: False)
    return request.param


def test_a_year_does_not_make_the_errors_of_other_columns_infinite():
    """The standardized columns have errors of about 0.03."""
    random = np.random.default_rng(1)
    year = random.integers(0, 5, 5000)
    x = np.c_[2020 + year, random.normal(size=(5000, 3)), np.ones(5000)]
    y = random.random(5000) < special.expit(0.2 * year + x[:, 1] - 1)
    best = sm.Logit(y, x).fit(disp=False)

    x, y = single(x, y)
    likelihood = fl.Objective(lambda w: jnp.sum(jax.nn.softplus(x @ w) - y * (x @ w)), is_likelihood=True)
    errors = np.sqrt(np.diag(fl.minimize(likelihood, jnp.zeros(5)).uncertainty.covariance))
    assert errors[1:4] == pytest.approx(best.bse[1:4], rel=0.05)


def test_rounding_in_float32_is_not_blamed_on_the_data(either_precision):
    """The rating's weight is seven standard errors from 0. It gets its error, or a warning names the precision."""
    random = np.random.default_rng(0)
    year, income = random.integers(2010, 2020, 1500), random.lognormal(10.5, 0.5, 1500)
    rating = random.integers(1, 6, 1500)
    inputs = jnp.asarray(np.c_[np.ones(1500), year, income, rating])
    labels = random.random(1500) < scipy.stats.logistic.cdf(0.12 * (year - 2015) + 2e-5 * income - 0.3 * rating)

    def loss(w):
        return jnp.sum(jnp.logaddexp(0, inputs @ w) - labels * (inputs @ w))

    solution = fl.minimize(fl.Objective(loss, is_likelihood=True), jnp.zeros(4))

    assert "the data do not determine" not in str(solution)
    if either_precision == "widened" or "float32" not in str(solution):
        assert solution.uncertainty.standard_errors[3] == pytest.approx(0.0396, rel=0.05)


@pytest.mark.usefixtures("either_precision")
def test_an_exponential_decay_leaves_a_start_of_zeros():
    """The rate has neither slope nor curvature at 0."""
    t = np.linspace(0, 2, 100)
    y = 2 * np.exp(-t) + 0.05 * np.random.default_rng(0).normal(size=100)
    problem = fl.FiniteSum(lambda w, rows: (w[0] * jnp.exp(w[1] * rows[0]) - rows[1]) ** 2, single(t, y))
    found = fl.minimize(problem, jnp.zeros(2))
    assert np.asarray(found.x) == pytest.approx([2, -1], abs=0.05), found.status


@pytest.mark.usefixtures("either_precision")
def test_a_dose_response_curve_leaves_a_start_of_zeros():
    """A plain likelihood with a slope and a midpoint, which is a logistic regression in other variables."""
    random = np.random.default_rng(0)
    dose = random.normal(size=500)
    dose, y = single(dose, random.random(500) < special.expit(2 * (dose - 0.5)))
    intercept, slope = sm.Logit(y, sm.add_constant(dose)).fit(disp=False).params

    def loss(w):
        logits = w[0] * (dose - w[1])
        return jnp.mean(jax.nn.softplus(logits) - y * logits)

    found = fl.minimize(loss, jnp.zeros(2))
    assert np.asarray(found.x) == pytest.approx([slope, -intercept / slope], rel=0.01), found.status


YEARS = np.c_[np.ones(40), 2015 + np.arange(40) % 10]
COUNTS = np.random.default_rng(0).poisson(1000 * np.exp(YEARS @ [-40.3, 0.02]))
TREND = sm.GLM(COUNTS, YEARS, sm.families.Poisson()).fit().params[1]


@jax.custom_vjp
def custom_exp(z):
    return jnp.exp(z)


custom_exp.defvjp(lambda z: (jnp.exp(z), jnp.exp(z)), lambda rates, cotangent: (rates * cotangent,))

FORMS_OF_EXP = {
    "cast": lambda z: jnp.exp(z.astype(jnp.float32)),
    "scan": lambda z: jax.lax.scan(lambda total, entry: (total + entry, jnp.exp(entry)), jnp.float32(0), z)[1],
    "cond": lambda z: jax.lax.cond(jnp.asarray(COUNTS)[0] > 0, jnp.exp, jnp.zeros_like, z),
    "checkpoint": jax.checkpoint(jnp.exp),
    "scatter": lambda z: jnp.zeros(40).at[np.arange(40)].add(jnp.exp(z)),
    "solve": lambda z: jnp.linalg.solve(jnp.eye(40), jnp.exp(z)),
    "fft": lambda z: jnp.fft.irfft(jnp.fft.rfft(jnp.exp(z))),
    "custom_jvp": lambda z: jnp.expm1(jax.nn.softplus(z)),
    "custom_vjp": custom_exp,
    "runtime check": lambda z: jnp.exp(eqx.error_if(z, jnp.isnan(z).any(), "NaN")),
    "threshold": lambda z: jnp.exp(z) * (10 * jnp.asarray(np.full(40, 5.6)) >= 56),
}


@pytest.mark.extended
@pytest.mark.parametrize("form", FORMS_OF_EXP)
def test_each_kind_of_operation_is_widened(form):
    years = YEARS.copy()

    @jax.jit
    def loss(w):
        return jnp.mean(FORMS_OF_EXP[form](years @ w) - COUNTS * (years @ w))

    solution = fl.minimize(loss, jnp.zeros(2))
    assert solution.success and solution.x64[1] == pytest.approx(TREND, rel=1e-5)
    assert not solution.warnings
    assert solution.x.dtype == solution.value.dtype == solution.certificate.x.dtype == np.float32
    assert solution.value == pytest.approx(float(loss(solution.x)), rel=1e-6)


def test_a_stream_makes_its_batches_in_the_users_precision():
    dtypes = set()

    class Batches:
        def __iter__(self):
            batch = jax.random.normal(jax.random.key(0), (20,))
            dtypes.add(batch.dtype)
            yield batch

    solution = fl.minimize(fl.Stream(lambda mean, batch: (mean - batch) ** 2, Batches()), jnp.zeros(()))
    assert solution.certificate.tolerance == 1e-6 and dtypes == {np.dtype(np.float32)}


def test_random_numbers_stay_those_of_float32():
    def draw():
        return jax.random.normal(jax.random.key(0), (3,))

    solution = fl.minimize(lambda w: jnp.sum(jnp.cosh(w - draw())), jnp.zeros(3))
    assert solution.x64 == pytest.approx(np.asarray(draw()), abs=1e-5)


@pytest.mark.parametrize("is_costly", [False, True])
def test_callbacks_and_checkpoints_have_the_users_precision(is_costly, tmp_path, monkeypatch):
    if is_costly:
        monkeypatch.setattr("fallline._engine.plan.CostJudge._is_cheap", staticmethod(lambda cost: False))
        monkeypatch.setattr("fallline._engine.whole_call.precision._MAX_CHEAP_WORK", 0)
    dtypes = set()

    def note(progress):
        dtypes.update([progress.point().dtype, progress.problem.value(progress.state().x).dtype, jnp.ones(1).dtype])

    def solve(**options):
        return fl.minimize(lambda w: jnp.mean(jnp.exp(YEARS @ w) - COUNTS * (YEARS @ w)), jnp.zeros(2), **options)

    whole = solve(callback=note)
    solve(checkpoint=tmp_path, steps=int(whole.steps) - 3)
    assert whole.x64[1] == pytest.approx(TREND, rel=1e-4)
    assert np.array_equal(solve(checkpoint=tmp_path).x64, whole.x64)
    assert dtypes | {fl.read_checkpoint(tmp_path).x.dtype, whole.history["value"].dtype} == {np.dtype(np.float32)}


def test_a_minimum_that_float32_cannot_hold_is_no_success():
    day = np.arange(40.0)
    inputs = np.float32(np.c_[np.ones(40), 16_000_000 + day])
    targets = np.float32(0.7 * day + np.random.default_rng(0).normal(0, 0.01, 40))
    solution = fl.minimize(lambda w: jnp.mean((inputs @ w - targets) ** 2), jnp.zeros(2))
    assert not solution.success and "float32" in " ".join(solution.warnings)


def test_the_rounding_errors_of_collinear_columns_are_not_fitted():
    random = np.random.default_rng(0)
    inputs = np.float32(np.c_[np.ones(300), random.dirichlet(np.ones(3), 300)])
    targets = np.float32(3 * inputs[:, 1] + 0.3 * random.normal(size=300))
    solution = fl.minimize(lambda w: jnp.mean((inputs @ w - targets) ** 2), jnp.zeros(4))
    assert solution.success and np.abs(solution.x).max() < 100


@pytest.mark.extended
def test_a_size_that_runs_away_stops_where_float32_still_computes_the_loss():
    counts = np.random.default_rng(2).binomial(20, 0.15, 300)

    def loss(p):
        mean, size = jnp.exp(p)
        return -jax.scipy.stats.nbinom.logpmf(counts, size, size / (size + mean)).sum()

    solution = fl.minimize(loss, jnp.zeros(2))
    assert solution.success and np.exp(solution.x[0]) == pytest.approx(counts.mean(), rel=1e-4)
    limit = -scipy.stats.poisson.logpmf(counts, counts.mean()).sum()
    assert [solution.value, float(loss(solution.x))] == pytest.approx([limit, limit], abs=0.5)


@pytest.mark.parametrize("origin", [58, 1900])
def test_a_column_in_two_units_gets_small_weights_on_few_rows(origin):
    x = origin + np.arange(15)
    inputs = np.float32(np.c_[np.ones(15), x, 2.54 * x])
    targets = np.float32(500 + 3 * (x - origin) + np.random.default_rng(0).normal(size=15))
    solution = fl.minimize(lambda w: jnp.mean((inputs @ w - targets) ** 2), jnp.zeros(3))
    assert solution.success and np.abs(solution.x[1:]).max() < 10
    assert solution.value == pytest.approx(sm.OLS(targets, np.c_[np.ones(15), x]).fit().ssr / 15, rel=1e-3)


def test_a_lower_bound_holds_up_to_the_rounding_of_the_data():
    direction = jnp.array([1e-4, 1, 0])  # Its norm is 1 in float32, and a little more in float64.
    cosine_distance = fl.Objective(lambda w: 1 - direction @ w / jnp.linalg.norm(w), lower_bound=0.0)
    solution = fl.minimize(cosine_distance, jnp.ones(3))
    assert solution.success and solution.value == pytest.approx(0, abs=1e-6)


def test_soft_labels_that_sum_to_one_only_in_float32_have_a_minimum():
    labels = np.float32([0.1, 0.2, 0.3, 0.4])
    solution = fl.minimize(lambda w: jax.nn.logsumexp(w) - labels @ w, jnp.zeros(4))
    assert solution.success and special.softmax(solution.x) == pytest.approx(labels, rel=1e-3)


@pytest.mark.parametrize("seed", [1, 3])
def test_a_divergence_that_rounds_below_its_lower_bound_is_accepted(seed):
    shares = np.random.default_rng(seed).dirichlet([1, 1, 1])

    def divergence(logits):
        return jnp.sum(shares * (np.log(shares) - jax.nn.log_softmax(logits)))

    solution = fl.minimize(fl.Objective(divergence, lower_bound=0), np.zeros(3))
    assert solution.success and scipy.special.softmax(solution.x) == pytest.approx(shares, abs=1e-6)


def test_a_network_that_interpolates_stays_in_float32(monkeypatch):
    monkeypatch.setattr("fallline._engine.whole_call.precision.widen_problem", lambda *_: pytest.fail("widened"))
    random = np.random.default_rng(0)
    t = np.linspace(-1, 1, 60, dtype=np.float32)[:, None]
    start = [np.float32(random.normal(0, 0.5, shape)) for shape in [(1, 12), 12, (12, 12), 12, (12, 1), 1]]

    def loss(w):
        return jnp.mean((jnp.tanh(jnp.tanh(t @ w[0] + w[1]) @ w[2] + w[3]) @ w[4] + w[5] - np.sin(6 * t)) ** 2)

    solution = fl.minimize(loss, start)
    assert solution.value < 1e-7 and any("float32" in warning for warning in solution.warnings)
