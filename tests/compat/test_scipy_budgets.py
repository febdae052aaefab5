"""`least_squares` keeps to `max_nfev`, and its checks stay in proportion to its descent."""

import pickle

import numpy as np
import pytest
import scipy.optimize as so
from scipy import sparse
from scipy.spatial.transform import Rotation

import fallline.compat.scipy as fs

TIMES = np.linspace(0, 4, 20)
SIGNAL = 3 * np.exp(-0.7 * TIMES) + 0.05 * np.sin(9 * TIMES)


def decay(p):
    return p[0] * np.exp(-p[1] * TIMES) - SIGNAL


def decay_jacobian(p):
    return np.column_stack([np.exp(-p[1] * TIMES), -p[0] * TIMES * np.exp(-p[1] * TIMES)])


def solve_and_count(solve, residuals, start, **options):
    """Return the result of a `least_squares`, and how often it has called the residuals."""
    calls = 0

    def counted(x):
        nonlocal calls
        calls += 1
        return residuals(x)

    return solve(counted, start, **options), calls


def shared_decays(count, rate):
    """Return the residuals of so many decays with one rate, a start, and the pattern of their Jacobian."""
    random = np.random.default_rng(0)
    times = TIMES / rate
    signals = random.uniform(1, 3, (count, 1)) * np.exp(-0.8 * TIMES) + random.normal(size=(count, 1))
    signals += 0.05 * random.normal(size=signals.shape)
    pattern = sparse.hstack([np.ones((20 * count, 1)), sparse.kron(sparse.eye(count), np.ones((20, 2)))])

    def residuals(p):
        return (p[1::2, None] * np.exp(-p[0] * times) + p[2::2, None] - signals).ravel()

    return residuals, np.r_[rate, np.ones(2 * count)], pattern


@pytest.mark.parametrize("method", ["trf", "lm"])
@pytest.mark.parametrize("limit", [1, 2, 5, 9, 14, 25, 40, 250])
def test_max_nfev_limits_the_calls_and_costs_nothing_beside_scipy(limit, method):
    options = {"jac": decay_jacobian, "max_nfev": limit, "method": method}
    theirs, their_calls = solve_and_count(so.least_squares, decay, [1.0, 5.0], **options)

    ours, calls = solve_and_count(fs.least_squares, decay, [1.0, 5.0], **options)

    assert calls == ours.nfev <= limit
    np.testing.assert_array_equal(ours.fun, decay(ours.x))
    if their_calls <= limit:
        assert ours.cost <= (1 + 1e-6) * theirs.cost
        assert ours.success or not theirs.success
    assert ours.success == ours.certificate.is_minimum or ours.status == 0


def test_max_nfev_leaves_out_only_the_calls_for_a_jacobian():
    ours, calls = solve_and_count(fs.least_squares, decay, [1.0, 5.0], max_nfev=5)

    assert (ours.status, ours.nfev) == (0, 5)
    assert 5 < calls < 40


def test_a_callback_sees_the_steps_within_a_tight_limit():
    points = []

    ours, calls = solve_and_count(
        fs.least_squares, decay, [1.0, 5.0], jac=decay_jacobian, max_nfev=12, callback=points.append
    )

    assert calls <= 12
    assert len(points) >= 5
    np.testing.assert_array_equal(ours.x, points[-1])


@pytest.mark.slow
def test_a_bundle_adjustment_takes_about_as_many_calls_as_in_scipy():
    """Five cameras see 80 points. With a loose tolerance, the certificate waits until it is read."""
    random = np.random.default_rng(0)
    cameras = np.c_[random.normal(0, 0.25, (5, 3)), random.normal(0, 0.7, (5, 2)), random.normal(9, 0.5, 5), [800] * 5]
    truth = np.r_[cameras.ravel(), random.uniform(-2, 2, 240)]
    camera = np.concatenate([random.choice(5, 4, replace=False) for _ in range(80)])
    point = np.repeat(np.arange(80), 4)

    def project(x):
        poses = x[:35].reshape(5, 7)[camera]
        seen = Rotation.from_rotvec(poses[:, :3]).apply(x[35:].reshape(80, 3)[point]) + poses[:, 3:6]
        return (poses[:, 6:] * seen[:, :2] / seen[:, 2:]).ravel()

    pixels = project(truth) + 0.5 * random.normal(size=640)
    start = truth + random.normal(size=275) * np.r_[np.tile([0.01] * 3 + [0.05] * 3 + [20], 5), [0.05] * 240]
    pattern = np.c_[np.kron(np.eye(5)[camera], np.ones((2, 7))), np.kron(np.eye(80)[point], np.ones((2, 3)))]
    options = {"jac_sparsity": sparse.csr_array(pattern), "x_scale": "jac", "ftol": 1e-4}

    theirs, their_calls = solve_and_count(so.least_squares, lambda x: project(x) - pixels, start, **options)
    ours, our_calls = solve_and_count(fs.least_squares, lambda x: project(x) - pixels, start, **options)

    assert ours.cost <= 1.001 * theirs.cost
    assert our_calls <= 20 * their_calls
    assert "not certified" in ours.message
    assert pickle.loads(pickle.dumps(ours)).certificate.verdict.name == "SECOND_ORDER_STATIONARY"


@pytest.mark.slow
@pytest.mark.parametrize("rate", [1.0, 1e-7, 1e6])
def test_jac_sparsity_saves_calls_below_200_variables_in_any_unit(rate):
    residuals, start, pattern = shared_decays(90, rate)

    ours, calls = solve_and_count(fs.least_squares, residuals, start, jac_sparsity=pattern)

    assert ours.x[0] / rate == pytest.approx(0.8, abs=0.02)
    assert ours.certificate.is_minimum
    assert calls <= 1000


@pytest.mark.slow
def test_sparse_differences_give_the_answer_of_dense_ones_within_bounds():
    residuals, start, pattern = shared_decays(4, 1.0)

    def bounded_residuals(p):
        assert np.all((p >= 0) & (p <= 2))
        return residuals(p)

    with_pattern = fs.least_squares(bounded_residuals, start, bounds=(0, 2), jac_sparsity=pattern)
    without = fs.least_squares(bounded_residuals, start, bounds=(0, 2))

    assert with_pattern.active_mask.any()
    np.testing.assert_allclose(with_pattern.x, without.x, atol=1e-7)
    np.testing.assert_allclose(with_pattern.jac.toarray(), without.jac, atol=1e-7)
    assert with_pattern.certificate.lower == pytest.approx(without.certificate.lower, rel=1e-3)


@pytest.mark.slow
def test_a_pattern_that_lacks_an_entry_does_not_change_the_answer_of_a_small_fit():
    residuals, start, pattern = shared_decays(4, 1.0)
    pattern = pattern.toarray()
    pattern[5, 0] = 0

    with_pattern = fs.least_squares(residuals, start, jac_sparsity=pattern)

    np.testing.assert_allclose(with_pattern.x, fs.least_squares(residuals, start).x, atol=1e-7)


def test_a_failure_stands_if_the_calls_run_out_in_a_restart():
    """The cost falls for ever as both variables grow. SciPy's method reports a success."""

    def residuals(p):
        return np.array([1 + 1 / (1 + p[0] ** 2), p[0] - p[1]])

    unlimited = fs.least_squares(residuals, [1.0, 1.0], max_nfev=100_000)
    limited = fs.least_squares(residuals, [1.0, 1.0], max_nfev=unlimited.nfev - 3)

    assert not unlimited.success
    assert not limited.success


def test_a_large_dense_fit_leaves_its_certificate_for_later():
    residuals, start, _ = shared_decays(20, 1.0)
    theirs, their_calls = solve_and_count(so.least_squares, residuals, start)

    ours, calls = solve_and_count(fs.least_squares, residuals, start)

    assert ours.success
    assert ours.cost <= (1 + 1e-12) * theirs.cost
    assert calls <= 8 * their_calls
    assert "not certified" in ours.message
    assert ours.certificate.is_minimum


@pytest.mark.slow
@pytest.mark.parametrize("is_sparse", [False, True])
def test_a_large_fit_leaves_a_saddle_at_which_its_jacobian_has_full_rank(is_sparse):
    """The first two variables have the cost (u² + v² + (2 − uv)²) / 2, with a saddle at 0 and the minimum 3/2."""
    pattern = np.vstack([np.eye(40), np.r_[1, 1, np.zeros(38)]])

    def residuals(x):
        return np.r_[x[:2], np.tanh(x[2:]) - 0.5, 2 - x[0] * x[1]]

    ours = fs.least_squares(residuals, np.zeros(40), jac_sparsity=pattern if is_sparse else None)

    assert ours.cost == pytest.approx(1.5)


def test_a_late_certificate_notices_that_the_data_have_changed():
    offset = np.zeros(1)
    ours = fs.least_squares(lambda p: decay(p) + offset, [1.0, 5.0], ftol=1e-2)

    offset += 1

    assert "has changed" in ours.certificate.reason
