"""Phase synchronization against the loop in NumPy, dense eigenvalues of the dual matrix, and all answers in turn."""

import itertools

import jax
import numpy as np
import pytest
import scipy.sparse

import fallline as fl
from conformance.checks import compilations
from fallline.core.results.status import Ending
from fallline.recovery import phase_synchronization, projected_power, unit_entries

N = 30  # for all, so that one program serves them


def noisy(level, seed=0, real=False, n=N):
    """True phases or signs relative to the first, and the pairs with noise σ = level √n."""
    rng = np.random.default_rng(seed)
    draw = rng.standard_normal((2, n, n)) / np.sqrt(2)
    half = np.triu(draw[0] * np.sqrt(2) if real else draw[0] + 1j * draw[1], 1)
    z = np.sign(rng.standard_normal(n)) if real else np.exp(2j * np.pi * rng.random(n))
    return z * z[0].conj(), np.outer(z, z.conj()) + level * np.sqrt(n) * (half + half.conj().T)


def unit(v):
    return v / np.abs(v)


def dual(matrix, x):
    return np.diag(np.real(x.conj() * (matrix @ x))) - matrix


@pytest.mark.known_answer
def test_the_loop_is_the_papers(x64):
    z, matrix = noisy(0.3)
    x = start = unit(np.random.default_rng(1).standard_normal((N, 2)) @ [1, 1j])
    for steps in range(1, 6):
        x = unit(matrix @ x + 0.7 * x)
        found = projected_power(matrix, unit_entries, start, shift=0.7, steps=steps)
        np.testing.assert_allclose(found.x, x, rtol=1e-11)
        assert int(found.steps) == steps and not found.settled
    top = unit(np.linalg.eigh(matrix)[1][:, -1])
    once = unit(matrix @ top - 0.3 * top)  # the diagonal, 1, is left out
    np.testing.assert_allclose(phase_synchronization(matrix, steps=1, shift=0.7).x, once / once[0], atol=1e-6)


def test_a_large_shift_never_lowers_the_objective_where_none_ends_in_a_cycle(x64):
    matrix = -np.abs(noisy(1.0, real=True, n=9)[1])
    alpha = -np.linalg.eigvalsh(matrix)[0]
    start = np.sign(np.random.default_rng(3).standard_normal(9))
    points = [np.asarray(projected_power(matrix, unit_entries, start, shift=alpha, steps=k).x) for k in range(1, 6)]
    assert np.all(np.diff([x @ matrix @ x for x in [start, *points]]) >= -1e-9)
    assert not projected_power(matrix, unit_entries, np.ones(9), steps=50).settled
    assert phase_synchronization(matrix, x0="random").status.ending != Ending.STEP_LIMIT


@pytest.mark.parametrize("level", [0.25, 0.9])
def test_the_dual_bound_is_that_of_dense_eigenvalues(x64, level):
    z, matrix = noisy(level)
    found = phase_synchronization(matrix)
    lowest = np.linalg.eigvalsh(dual(matrix, found.x))[0]
    assert 1.25 * lowest - 1e-10 <= found.dual <= lowest + 1e-10
    np.testing.assert_allclose(found.value, np.real(found.x.conj() @ matrix @ found.x) - np.trace(matrix).real)
    np.testing.assert_allclose(found.agreement, found.value / (np.abs(matrix).sum() - np.trace(np.abs(matrix))))
    if level == 0.25:
        assert found.status.converged and found.gap < 1e-12 and 0.15 < found.noise < 0.3
        np.testing.assert_allclose(found.x, phase_synchronization(matrix, x0="random", key=5).x, atol=1e-8)
        assert abs(np.vdot(found.x, z)) / N > 0.97
    else:
        assert not found.status.converged and found.gap > 0.03 and "better" in str(found)


def test_no_signs_are_better_than_the_gap_allows(x64):
    for seed, level in enumerate((0.1, 0.4, 0.8, 3.0)):
        matrix = noisy(level, seed, real=True, n=9)[1]
        found = phase_synchronization(matrix)
        others = np.array(list(itertools.product([1.0, -1.0], repeat=9)))
        best = np.max(np.einsum("ki,ij,kj->k", others, matrix, others)) - np.trace(matrix)
        assert found.value - 1e-9 <= best <= found.value * (1 + found.gap) + 1e-9
        if found.gap < 1e-6:
            np.testing.assert_allclose(found.value, best)


@pytest.mark.parametrize(
    ("group", "init"), [("rotations", "spectral"), ("orthogonal", "random"), ("permutations", "spectral")]
)
def test_matrices_are_found_in_the_same_loop(x64, group, init):
    rng = np.random.default_rng(2)
    if group == "permutations":
        truth = np.stack([np.eye(3)[rng.permutation(3)] for _ in range(8)])
    else:
        truth = np.linalg.qr(rng.standard_normal((8, 3, 3)))[0]
        if group == "rotations":
            truth[:, :, 0] *= np.linalg.det(truth)[:, None]
    pairs = np.einsum("iab,jcb->ijac", truth, truth)
    pairs[0, 5] = pairs[5, 0] = 0
    found = phase_synchronization(pairs, group, x0=init)
    np.testing.assert_allclose(found.x, truth @ truth[0].T, atol=1e-7)
    assert found.status.converged and found.noise < 1e-6


def test_missing_pairs_and_a_sparse_matrix(x64):
    z, matrix = noisy(0.1)
    known = np.triu(np.random.default_rng(0).random((N, N)) < 0.4, 1)
    matrix = matrix * (known + known.T)
    dense = phase_synchronization(matrix)
    sparse = phase_synchronization(scipy.sparse.csr_array(matrix))
    np.testing.assert_allclose(dense.x, sparse.x, atol=1e-9)
    assert dense.status.converged and abs(np.vdot(dense.x, z)) / N > 0.97
    np.testing.assert_allclose([dense.value, dense.agreement], [sparse.value, sparse.agreement])


@pytest.mark.extended
@pytest.mark.slow
def test_units_and_the_diagonal_do_not_matter_in_32_bits(x32):
    matrix = noisy(0.2)[1]
    first = phase_synchronization(matrix)
    assert first.status.converged and first.x.dtype == np.complex64
    for unit in (1e-6, 1e6):
        other = phase_synchronization(unit * (matrix - 1e3 * np.eye(N)))
        np.testing.assert_allclose(other.x, first.x, atol=1e-4)
        np.testing.assert_allclose([other.value / unit, other.noise], [first.value, first.noise], rtol=1e-3)
        assert other.status.converged


def test_other_numbers_compile_nothing(x64):
    phase_synchronization(noisy(0.2)[1])
    with compilations() as seconds:
        phase_synchronization(noisy(0.1, 1)[1], steps=500, tolerance=1e-8, key=3)
    assert not seconds


@pytest.mark.extended
@pytest.mark.slow
def test_random_pairs_and_too_few_steps_are_not_called_converged(x64):
    for seed in range(5):
        found = phase_synchronization(noisy(1e6, seed)[1], shift=0.0)
        assert found.status.ending == Ending.POOR_FIT and "random ones" in str(found)
    assert phase_synchronization(noisy(0.25)[1], steps=1).status.ending == Ending.STEP_LIMIT
    lone = phase_synchronization([[0, 1j], [-1j, 0]])
    np.testing.assert_allclose(lone.x, [1, -1j], atol=1e-6)
    assert np.isnan(lone.noise) and "no pair checks another" in str(lone)


GOOD = noisy(0.1, n=5)[1]


@pytest.mark.parametrize(
    ("pairs", "other", "message"),
    [
        (GOOD + np.triu(GOOD, 1), {}, "differs from its conjugate transpose"),
        (scipy.sparse.csr_array(np.triu(np.ones((3, 3)))), {}, "differs from its conjugate transpose"),
        (GOOD[:4], {}, r"^pairs: got complex\d+\[4,5\]"),
        (np.where(GOOD[1, 2] == GOOD, np.nan, GOOD), {}, "1 NaN"),
        (np.kron(np.eye(2), np.ones((2, 2))), {}, "2 groups of items without a pair between them .items 0 and 2"),
        (GOOD, {"group": "signs"}, "^group: got 'signs' with a matrix of complex numbers"),
        (GOOD, {"group": "phase"}, "did you mean 'phases'"),
        (GOOD, {"x0": "ones"}, "^x0"),
        (GOOD, {"shift": -1.0}, "^shift"),
        (GOOD, {"steps": 0}, "^steps"),
    ],
)
def test_what_cannot_be_used_is_refused(x64, pairs, other, message):
    with pytest.raises(fl.InputError, match=message):
        phase_synchronization(pairs, **other)


def test_the_loop_alone_inside_jit_and_with_functions_that_do_not_fit(x64):
    def doubled(x):
        return 2 * x

    run = jax.jit(lambda x: projected_power(doubled, unit_entries, x))(np.array([3.0, -2.0]))
    np.testing.assert_array_equal(run.x, [1, -1])
    assert str(run).splitlines()[0] == "settled at step 1, which changed x by 0.0e+00 of its length" and run.success
    with pytest.raises(fl.InputError, match=r"^project: got a function to float64\[1\]; expected one to float64\[2\]"):
        projected_power(doubled, lambda x: x[:1], np.ones(2))
    assert not np.isnan(projected_power(lambda x: x * np.nan, unit_entries, np.ones(2)).x).any()
