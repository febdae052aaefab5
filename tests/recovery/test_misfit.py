"""What a recovery says of its answer: how much of the data it leaves unexplained, and whether that is a success.

All of it as users call it: 64-bit NumPy arrays, no options, JAX's default precision.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline import recovery as fr
from fallline.recovery import PSD, Dense, Entries, Factors, Recovery, RobustPCA, TwoFactors, observed
from fallline.recovery.low_rank.matrix_completion import warn_of_insufficient_entries
from fallline.recovery.low_rank.matrix_sensing import warn_of_few_measurements

pytestmark = pytest.mark.usefixtures("x32")

RNG = np.random.default_rng(0)
ROWS = RNG.standard_normal((90, 12))
SIGNAL = RNG.standard_normal(12)
LINEAR = ROWS @ SIGNAL
LEFT = RNG.standard_normal((8, 2))
RIGHT = RNG.standard_normal((7, 2))
MATRIX = LEFT @ RIGHT.T
MEASURE = RNG.standard_normal((120, 8, 7))
SENSED = np.einsum("kij,ij->k", MEASURE, MATRIX)
TABLE = RNG.standard_normal((40, 2)) @ RNG.standard_normal((2, 30))
HALF = np.where(RNG.random(TABLE.shape) < 0.6, TABLE, np.nan)
ERRORS = 50 * (np.arange(1200).reshape(40, 30) % 41 == 0)
SQUARE = RNG.standard_normal((200, 8, 8))
SPOILT = np.einsum("kij,ij->k", SQUARE, LEFT @ LEFT.T) + np.where(np.arange(200) % 5 == 0, 40, 0)


def off(found, truth):
    return np.linalg.norm(found - truth) / np.linalg.norm(truth)


def up_to_sign(x):
    return min(off(x, SIGNAL), off(-x, SIGNAL))


def product(x):
    return x.left @ x.right.T


CALLS = {
    "recover": (lambda: fr.recover(ROWS, LINEAR), lambda x: off(x, SIGNAL)),
    "phase_retrieval": (lambda: fr.phase_retrieval(ROWS, LINEAR**2), up_to_sign),
    "matrix_sensing": (lambda: fr.matrix_sensing(MEASURE, SENSED, 2), lambda x: off(product(x), MATRIX)),
    "matrix_completion": (lambda: fr.matrix_completion(*observed(HALF), 2), lambda x: off(product(x), TABLE)),
    "robust_pca": (lambda: fr.robust_pca(TABLE + ERRORS, 2), lambda x: off(product(x), TABLE)),
    "subgm_robust_recovery": (
        lambda: fr.subgm_robust_recovery(SQUARE, SPOILT, 2),
        lambda x: off(x @ x.T, LEFT @ LEFT.T),
    ),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_the_first_call_solves_it_and_says_so(name):
    call, error = CALLS[name]
    found = call()
    assert found.status.converged and found.misfit < 1e-5 and error(found.x) < 1e-5
    assert f"relative misfit {float(found.misfit):.2g}" in str(found).splitlines()


DISTURBED = LINEAR * (1 + 0.05 * RNG.standard_normal(90))
FULL = RNG.standard_normal((40, 5)) @ RNG.standard_normal((5, 30))  # where rank 2 is asked for

WRONG = {
    "intensities where linear data are expected": lambda **o: fr.recover(ROWS, LINEAR**2, **o),
    "magnitudes as intensities": lambda **o: fr.phase_retrieval(ROWS, np.abs(LINEAR), **o),
    "noise alone": lambda **o: fr.matrix_sensing(MEASURE, RNG.standard_normal(120), 2, **o),
    "a rank too small": lambda **o: fr.matrix_completion(*observed(np.where(np.isnan(HALF), HALF, FULL)), 2, **o),
    "a rank too small under errors": lambda **o: fr.robust_pca(FULL, 2, **o),
    "a rank too small under outliers": lambda **o: fr.subgm_robust_recovery(
        SQUARE, np.trace(SQUARE, axis1=1, axis2=2), 2, **o
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", WRONG)
def test_what_the_answer_does_not_explain_is_no_success(name):
    found = WRONG[name]()
    assert found.status.ending is fl.Ending.POOR_FIT and 0.1 < found.misfit <= 1
    assert f"poor fit at step {int(found.steps)}: relative misfit {float(found.misfit):.2g}, above noise=0.1" in str(
        found
    )
    assert "units" in found.status.advice
    assert WRONG[name](noise=1.0).status.converged  # the user's own bound
    with pytest.raises(fl.RunError, match="poor fit"):
        WRONG[name](throw=True)


def test_the_misfit_is_that_of_the_noise():
    """Of data with 5 % noise the best fit leaves √(1 − n/m) of it."""
    expected = np.linalg.lstsq(ROWS, DISTURBED)[1][0] ** 0.5 / np.linalg.norm(DISTURBED)
    found = fr.recover(ROWS, DISTURBED)
    np.testing.assert_allclose(found.misfit, expected, rtol=1e-4)
    magnitudes = fr.recover(ROWS, DISTURBED**2, loss="amplitude")
    assert found.status.converged and magnitudes.status.converged
    np.testing.assert_allclose(magnitudes.misfit, expected, rtol=0.05)  # a sign may differ where |y| is small


@pytest.mark.extended
@pytest.mark.slow
def test_the_misfit_by_hand_without_outliers():
    off = np.zeros(200)
    off[::5] = 40
    off[1::5] = 1e-3
    truth = np.einsum("kij,ij->k", SQUARE, LEFT @ LEFT.T)
    problem = Recovery(SQUARE, truth + off, PSD(2), "absolute")
    # More than half of the residuals are 0 to rounding: whatever is larger counts as an outlier.
    assert problem.misfit(jnp.asarray(LEFT, jnp.float32)) < 1e-5
    small = 0.9 * LEFT
    residual = np.einsum("kij,ij->k", SQUARE, small @ small.T) - problem.y
    kept = np.abs(residual) <= 5 * np.median(np.abs(residual))
    by_hand = np.linalg.norm(residual[kept]) / np.linalg.norm(np.asarray(problem.y)[kept])
    np.testing.assert_allclose(problem.misfit(jnp.asarray(small, jnp.float32)), by_hand, rtol=1e-4)
    table = RobustPCA(TABLE + ERRORS, 2, 0.1)
    left, sizes, right = np.linalg.svd(TABLE, full_matrices=False)
    exact = Factors(*(jnp.asarray(a[:, :2] * np.sqrt(sizes[:2]), jnp.float32) for a in (left, right.T)))
    assert table.misfit(exact) < 1e-5


@pytest.mark.extended
@pytest.mark.slow
def test_inside_jit_the_ending_says_it_too():
    @jax.jit
    def ending(y):
        found = fr.recover(jnp.asarray(ROWS, jnp.float32), y, steps=200)
        return found.status.code, found.misfit

    for y, expected in ((LINEAR, fl.Ending.CONVERGED), (LINEAR**2, fl.Ending.POOR_FIT)):
        code, misfit = ending(jnp.asarray(y, jnp.float32))
        assert code == expected and (misfit > 0.1) == (expected is fl.Ending.POOR_FIT)


UNITS = {
    "recover": lambda c: fr.recover(ROWS, c * LINEAR),
    "factors from a random start": lambda c: fr.recover(MEASURE, c * SENSED, TwoFactors(2), x0="random"),
    "factors from signs": lambda c: fr.recover(MEASURE, c * SENSED, TwoFactors(2), x0="signs"),
    "subgm_robust_recovery": lambda c: fr.subgm_robust_recovery(SQUARE, c * SPOILT, 2),
    "robust_pca": lambda c: fr.robust_pca(c * TABLE, 2),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", UNITS)
def test_the_units_of_the_data_change_nothing_but_the_answers_size(name):
    """By powers of 2 not even the rounding."""
    runs = [UNITS[name](c) for c in (1.0, 2.0**-20, 2.0**20)]
    assert all(run.status.converged for run in runs)
    assert len({int(run.steps) for run in runs}) == 1
    np.testing.assert_allclose([run.misfit for run in runs], runs[0].misfit, rtol=0.3, atol=1e-7)


@pytest.mark.extended
@pytest.mark.slow
def test_a_start_does_not_know_the_units_of_the_operator():
    runs = [fr.phase_retrieval(a * ROWS, LINEAR**2, "amplitude", steps=0) for a in (1.0, 2.0**-10, 2.0**10)]
    for run, a in zip(runs[1:], (2.0**-10, 2.0**10), strict=True):
        np.testing.assert_allclose(a * run.x, runs[0].x, rtol=1e-4, atol=1e-4)


@pytest.mark.extended
@pytest.mark.slow
def test_symmetric_measurements_are_warned_of_wherever_two_factors_are_measured():
    symmetric = SQUARE + SQUARE.transpose(0, 2, 1)
    y = np.einsum("kij,ij->k", symmetric, LEFT @ LEFT.T)
    with pytest.warns(UserWarning, match="all its measurement matrices are symmetric"):
        fr.recover(symmetric, y, TwoFactors(3, balance=0), steps=0)
    Recovery(symmetric, y, PSD(2))  # a warning would be an error


def test_data_that_say_everything_are_not_called_too_few():
    """A 6 × 5 matrix of rank 4 has 28 degrees of freedom and 30 entries, a symmetric 6 × 6 one 18 and 21."""
    warn_of_insufficient_entries(*np.indices((6, 5)).reshape(2, -1), (6, 5), 4, False)
    warn_of_insufficient_entries(*np.triu_indices(6), (6, 6), 4, True)
    warn_of_few_measurements(Dense(np.eye(30), (6, 5)), 4, False)
    with pytest.warns(UserWarning, match="29 entries are 1 times the 28 degrees of freedom"):
        warn_of_insufficient_entries(*np.indices((6, 5)).reshape(2, -1)[:, 1:], (6, 5), 4, False)


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda: fr.recover(ROWS, LINEAR, "psd"), r"structure: got 'psd'; expected None .*, PSD\(rank\)"),
        (lambda: fr.recover(ROWS, LINEAR, TwoFactors), "structure: got"),
        (lambda: fr.recover(ROWS, LINEAR**2, loss="amplitud"), "loss: got 'amplitud'.*did you mean 'amplitude'"),
        (lambda: fr.recover(ROWS, LINEAR, loss=2), "loss: got int"),
        (lambda: fr.recover(ROWS, LINEAR, x0="nowhere"), "x0: got 'nowhere'"),
        (lambda: fr.recover(ROWS, LINEAR, x0=None), "x0: got None; expected a name, a function or a point"),
        (lambda: fr.matrix_sensing(MEASURE, SENSED, 2, x0=LEFT), r"x0: got float32\[8,2\]; .*float32\[7,2\]"),
        (lambda: fr.recover(ROWS, np.append(LINEAR[1:], np.inf)), r"y: got inf at \[89\]"),
        (lambda: fr.recover(0 * ROWS, LINEAR), "op: got a Dense of zeros"),
        (lambda: fr.recover([1.0, 2.0], LINEAR), "op: got list"),
        (lambda: fr.recover(ROWS, LINEAR, noise=0), "noise: got 0"),
        (lambda: observed(np.full((3, 4), np.nan)), "matrix: got no known entry"),
        (lambda: observed([[1.0, 2.0], [3.0]]), "matrix: got list"),
        (lambda: fr.matrix_completion(*observed([[1.0, np.inf], [3.0, 4.0]]), 1), r"values: got inf .* \(0, 1\)"),
        (lambda: fr.matrix_completion([0], [0], [1.0], 3, 1), "shape: got 3"),
        (lambda: fr.robust_pca(HALF, 2), r"y: got nan at"),
        (lambda: fr.subgm_robust_recovery(SQUARE, SPOILT, 2, alpha=0), "alpha: got 0"),
        (lambda: fr.subgm_robust_recovery(SQUARE, SPOILT, 2, decay=0), "decay: got 0"),
    ],
)  # fmt: skip
def test_what_cannot_be_used_is_refused(call, said):
    with pytest.raises(fl.InputError, match=said):
        call()


@pytest.mark.extended
@pytest.mark.slow
def test_lists_and_whole_numbers_are_data():
    found = fr.recover(ROWS.tolist(), LINEAR.tolist())
    assert found.status.converged and off(found.x, SIGNAL) < 1e-5
    rows, columns, values, shape = observed([[1, 2], [2, 4]])
    assert values.tolist() == [1, 2, 2, 4] and shape == (2, 2)
    assert Entries(rows.tolist(), columns.tolist(), shape).out_shape == (4,)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        lambda noise: fr.recover(np.column_stack([np.ones(90), ROWS[:, 1:]]), 1000 + noise[:90]),
        lambda noise: fr.matrix_completion(*observed(1000 + noise.reshape(40, 30) + 0 * HALF), 2, steps=300),
        lambda noise: fr.robust_pca(1000 + noise.reshape(40, 30), 1),
    ],
    ids=["recover", "matrix_completion", "robust_pca"],
)
def test_a_large_mean_does_not_hide_that_nothing_else_is_explained(call):
    found = call(np.random.default_rng(1).standard_normal(1200))
    assert found.misfit < 0.01 and not found.success and found.quality.value > 0.5 * found.quality.baseline


@pytest.mark.extended
@pytest.mark.slow
def test_success_at_the_step_limit_rests_on_the_last_point():
    perfect, ruined = (fr.recover(ROWS, LINEAR, stop=None, steps=steps) for steps in (60, 1))
    assert perfect.status.name == ruined.status.name == "step limit"
    assert perfect.success and not ruined.success and "success: False" in str(ruined)


def test_a_column_of_zeros_is_not_filled_in_the_units_of_the_largest_one():
    random = np.random.default_rng(1)
    matrix = random.uniform(1, 2, (60, 2)) @ random.uniform(10, 20, (2, 30))
    matrix[:, 3] = 0
    matrix[:, 7] *= 100
    noisy = matrix * (1 + 0.05 * random.normal(size=matrix.shape))
    rows, columns = np.nonzero(random.random(matrix.shape) < 0.6)

    left, right = fr.matrix_completion(rows, columns, noisy[rows, columns], matrix.shape, 2).x

    assert np.abs(left @ right[3]).max() < 0.2
