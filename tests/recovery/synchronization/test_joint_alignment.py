"""Joint alignment against the dense matrix L, the loop in NumPy, and all answers in turn."""

import itertools

import numpy as np
import pytest

import fallline as fl
from conformance.checks import compilations
from fallline.core.results.status import Ending
from fallline.parts.prox import RowSimplex
from fallline.recovery import joint_alignment, projected_power
from fallline.recovery.synchronization.pair_scores import make_score_operator

LAW = np.array([0.6, 0.2, 0.05, 0.05, 0.1])


def drawn(n, m, right, seed=0, share=1.0):
    """True labels relative to the first, and differences of a share of the pairs; wrong ones are uniform."""
    rng = np.random.default_rng(seed)
    x = rng.integers(m, size=n)
    i, j = np.triu_indices(n, 1)
    known = (rng.random(len(i)) < share) | (j == i + 1)
    i = i[known]
    j = j[known]
    y = np.where(rng.random(len(i)) < right, x[i] - x[j], rng.integers(m, size=len(i))) % m
    return (x - x[0]) % m, i, j, y


def dense(i, j, scores, n):
    """L, of shape (n, m, n, m), from its definition."""
    m = scores.shape[1]
    a, b = np.indices((m, m))
    big = np.zeros((n, m, n, m))
    for first, second, score in zip(i, j, scores, strict=True):
        big[first, :, second] = score[(a - b) % m]
        big[second, :, first] = score[(b - a) % m]
    return big


def simplex(v):
    """The projection of one row, by its definition: max(0, v − τ) with the sum 1."""
    low = v.max() - 1
    high = v.max()
    for _ in range(80):
        tau = (low + high) / 2
        low, high = (tau, high) if np.maximum(v - tau, 0).sum() > 1 else (low, tau)
    return np.maximum(v - low, 0)


@pytest.mark.known_answer
@pytest.mark.parametrize(("n", "m", "share"), [(9, 5, 1.0), (9, 4, 0.5), (40, 3, 0.01)])
def test_products_and_steps_are_those_of_the_dense_matrix(x64, n, m, share):
    rng = np.random.default_rng(1)
    _, i, j, _ = drawn(n, m, 0.5, share=share)
    scores = rng.standard_normal((len(i), m))
    big = dense(i, j, scores, n)
    matrix, size = make_score_operator(i, j, scores, n)
    assert (matrix.op is None) == (n == 9)
    z = rng.random((n, m))
    expected = np.einsum("iajb,jb->ia", big, z)
    np.testing.assert_allclose(size * matrix(z), expected - expected.mean(axis=1, keepdims=True), atol=1e-10)
    for _ in range(3):
        z = np.array([simplex(row) for row in z])
        found = projected_power(matrix, RowSimplex().project, z, steps=1).x
        z = np.einsum("iajb,jb->ia", big, z) / size
        np.testing.assert_allclose(found, [simplex(row) for row in z], atol=1e-9)


@pytest.mark.parametrize("form", ["labels", "law", "scores"])
def test_no_answer_is_likelier(x64, form):
    n = 6
    m = 5
    rng = np.random.default_rng(3)
    i, j = np.triu_indices(n, 1)
    others = np.array([(0, *rest) for rest in itertools.product(range(m), repeat=n - 1)])
    for seed in range(4):
        x = rng.integers(m, size=n)
        y = (x[i] - x[j] + rng.choice(m, size=len(i), p=LAW)) % m
        errors = (y[:, None] - np.arange(m)) % m
        scores = (errors == 0).astype(float) if form == "labels" else np.log(LAW)[errors]
        given = {"labels": (y, m), "law": (y, m), "scores": (scores + rng.standard_normal((len(i), 1)),)}[form]
        found = joint_alignment(i, j, *given, noise=LAW if form == "law" else None, starts=6, key=seed)

        def likelihood(x, scores=scores):
            return scores[np.arange(len(i)), (x[..., i] - x[..., j]) % m].sum(axis=-1)

        np.testing.assert_allclose(likelihood(found.x), likelihood(others).max())


@pytest.mark.extended
@pytest.mark.slow
def test_labels_are_found_among_random_differences_whichever_way_the_pairs_are_given(x32):
    x, i, j, y = drawn(60, 8, 0.45, share=0.7)
    found = joint_alignment(i, j, y, 8)
    np.testing.assert_array_equal(found.x, x)
    assert found.status.converged and np.sum(found.doubts) < 0.01
    assert found.agreement == np.mean((x[i] - x[j] - y) % 8 == 0)
    flip = np.random.default_rng(5).permutation(len(i))
    turned = np.where(flip % 2, i, j)[flip], np.where(flip % 2, j, i)[flip], np.where(flip % 2, y, -y % 8)[flip]
    np.testing.assert_array_equal(joint_alignment(*turned, 8).x, x)
    twice = [np.concatenate(both) for both in ((i, j), (j, i), (y, -y % 8))]
    np.testing.assert_array_equal(joint_alignment(*twice, 8, key=3).x, x)
    with compilations() as seconds:
        joint_alignment(i, j, drawn(60, 8, 0.6, share=0.7)[3], 8, step_size=5.0, steps=50, key=2)
    assert not seconds


def test_what_the_pairs_do_not_tell_is_doubted(x32):
    for seed in range(4):
        found = joint_alignment(*drawn(60, 8, 0.0, seed)[1:], 8, starts=1)
        assert found.status.ending == Ending.POOR_FIT and np.sum(found.doubts) > 5
    lone = joint_alignment([0], [1], [3], 8)
    np.testing.assert_array_equal(lone.x, [0, 5])
    np.testing.assert_allclose(lone.doubts, 7 / 8, rtol=1e-6)  # no other pair checks this one


def test_units_of_the_scores_do_not_matter(x32):
    x, i, j, y = drawn(30, 6, 1.0)
    scores = np.eye(6)[y] + 0.5 * np.random.default_rng(0).standard_normal((len(i), 6))
    first = joint_alignment(i, j, scores)
    np.testing.assert_array_equal(first.x, x)
    for unit in (1e-6, 1e6):
        other = joint_alignment(i, j, unit * scores)
        np.testing.assert_array_equal(other.x, x)
        np.testing.assert_allclose(np.log(other.doubts), np.log(first.doubts), rtol=1e-3)
        assert other.status.converged


PAIRS = {"first": [0, 0, 1], "second": [1, 2, 2], "differences": [1, 3, 2], "labels": 5}


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (
            {"first": [0, 0, 1, 1], "second": [1, 2, 2, 0], "differences": [1, 3, 2, 1]},
            r"different .* the pair \(0, 1\)",
        ),
        ({"first": [0, 2, 0], "second": [1, 3, 1], "differences": [1, 3, 1]}, "2 groups of items"),
        ({"second": [1, 2, 1]}, r"the pair \(1, 1\)"),
        ({"differences": [1, 5, 2]}, "integers from 0 to 4"),
        ({"differences": [1.0, 3.0, 2.0]}, "integers from 0 to 4"),
        ({"differences": [1, 3]}, "one for each pair"),
        ({"differences": np.ones((3, 5))}, "the same score"),
        ({"differences": np.eye(5)[:3], "labels": 4}, "^labels: got 4"),
        ({"labels": None}, "^labels"),
        ({"noise": [0.5, 0.5, 0, 0, 0]}, "all above 0"),
        ({"step_size": 0.0}, "^step_size"),
        ({"starts": 0}, "^starts"),
    ],
)
def test_what_cannot_be_used_is_refused(x32, other, message):
    with pytest.raises(fl.InputError, match=message):
        joint_alignment(**{**PAIRS, **other})


@pytest.mark.extended
@pytest.mark.slow
def test_few_random_pairs_are_not_called_aligned(x32):
    """Of 2 labels for 3 items, half of all random pairs agree exactly; exact pairs of 5 items are beyond chance."""
    rng = np.random.default_rng(0)
    for items, least in ((3, 3), (5, 0)):
        first, second = np.triu_indices(items, 1)
        runs = [joint_alignment(first, second, rng.integers(0, 2, len(first)), 2) for _ in range(12)]
        assert sum(run.agreement == 1 for run in runs) >= least
        assert sum(bool(run.status.converged) for run in runs) <= 1
    assert joint_alignment(first, second, np.zeros(10, int), 2).status.converged
    assert "random pairs may fit as well" in str(joint_alignment([0, 1, 0], [1, 2, 2], [0, 0, 0], 2))


def neighbors(items, reach):
    """The pairs of each item with the next `reach` ones."""
    return np.nonzero(np.tril(np.triu(np.ones((items, items)), 1), reach))


@pytest.mark.extended
@pytest.mark.slow
def test_exact_differences_along_a_chain_are_solved():
    x = np.random.default_rng(2).integers(0, 4, 100)
    (i, j) = neighbors(100, 2)
    found = joint_alignment(i, j, (x[i] - x[j]) % 4, 4)
    np.testing.assert_array_equal(found.x, (x - x[0]) % 4)


@pytest.mark.extended
@pytest.mark.slow
def test_a_success_along_a_noisy_chain_has_no_shifted_stretch():
    (i, j) = neighbors(160, 3)
    successes = 0
    for seed in range(20):
        rng = np.random.default_rng(seed)
        x = rng.integers(0, 8, 160)
        seen = np.where(rng.random(len(i)) < 0.94, (x[i] - x[j]) % 8, rng.integers(0, 8, len(i)))
        found = joint_alignment(i, j, seen, 8)
        successes += found.success
        assert not found.success or np.bincount((found.x - x) % 8).max() >= 158
    assert successes >= 10


@pytest.mark.extended
@pytest.mark.slow
def test_two_halves_whose_links_contradict_each_other_are_in_doubt():
    within = np.array(np.triu_indices(8, 1))
    i, j = np.column_stack([within, within + 8, [0, 8], [1, 9]])
    found = joint_alignment(i, j, np.r_[np.zeros(len(i) - 1, int), 1], 4)
    assert not found.success and np.sum(found.doubts) > 3


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.2, 1.7])
def test_doubts_count_the_errors_where_pairs_share_the_noise_of_their_signals(noise):
    rng = np.random.default_rng(0)
    signal = rng.normal(size=32)
    shifts = rng.integers(32, size=100)
    spectra = np.fft.fft([np.roll(signal, shift) + noise * rng.normal(size=32) for shift in shifts])
    first, second = np.triu_indices(100, 1)
    result = joint_alignment(first, second, np.fft.ifft(spectra[first] * spectra[second].conj()).real)
    errors = 100 - np.bincount((result.x - shifts) % 32).max()
    assert result.success == (errors == 0) == (noise < 1)
    assert np.sum(result.doubts) == pytest.approx(errors, rel=0.5, abs=0.01)
