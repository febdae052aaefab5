"""Scores of the differences between labels, pair by pair, and the matrix L that they make, without making it."""

from __future__ import annotations

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Complex, Float, Int, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_float64, as_floats
from ...core.errors import InputError, check_count
from ..operators import as_indices, as_plain
from ..operators.entries import Entries
from .pairs import Rows

__all__ = ["PairScores", "make_score_operator", "read_pair_scores"]

_MIN_DENSE_FRACTION = 0.1  # with so many known pairs, dense products are faster than sparse ones
_MAX_ITEMS = 2**31 - 1  # items are indexed by int32

_Indices = Int[np.ndarray, " pairs"]
_Scores = Float[np.ndarray, "pairs m"]


class PairScores(eqx.Module):
    """μL as an operator on arrays of shape (n, m).

    `spectra` has the Fourier transforms of ℓ without frequency 0: a matrix for each frequency where many pairs are
    known, else the entries that `op` describes.
    """

    spectra: Rows | Complex[Array, "frequencies entries"]
    op: Entries | None
    mu: Array | np.ndarray
    num_labels: int = eqx.field(static=True)

    def multiply_at_frequency(self, spectrum: PyTree, v: Complex[Array, " n"]) -> Complex[Array, " n"]:
        """Multiply a vector by the Hermitian matrix of one frequency, whose entry of `spectra` is `spectrum`."""
        multiply = spectrum if self.op is None else self.op.backproject(spectrum)[0]
        return multiply(v[:, None])[:, 0]

    def inverse_transform(self, waves: Complex[Array, "frequencies n"]) -> Float[Array, "n m"]:
        """Transform from the nonzero frequencies back to the labels."""
        return jnp.fft.irfft(jnp.pad(waves.T, ((0, 0), (1, 0))), self.num_labels, axis=1)

    def __call__(self, z: Float[Array, "n m"]) -> Float[Array, "n m"]:
        """Compute μ L z, with one product for each frequency."""
        waves = jnp.fft.rfft(z, axis=1)[:, 1:].T
        return jnp.multiply(self.mu, self.inverse_transform(jax.vmap(self.multiply_at_frequency)(self.spectra, waves)))


def make_score_operator(i: np.ndarray, j: np.ndarray, scores: np.ndarray, n: int) -> tuple[PairScores, float]:
    """Build the operator that multiplies by the score matrix of n items, from the scores of the pairs (i, j).

    `scores[k, d]` is the score of pair k if its labels differ by d. The score matrix has a circulant block for each
    pair, with the entry `scores[k, a − b]` for the labels a and b. A Fourier transform over the differences turns it
    into one Hermitian n × n matrix for each nonzero frequency.

    Return the operator divided by its largest Fourier coefficient, and that coefficient.
    """
    label_count = scores.shape[1]

    # Transform each pair's scores, and drop frequency 0, the mean score, which favors no label. After the
    # transposition, the spectra have the shape (frequencies, pairs).
    spectra = np.fft.rfft(scores - scores.mean(axis=1, keepdims=True), axis=1)[:, 1:].T
    scale = float(np.max(np.abs(spectra)))
    if scale == 0:
        raise InputError("differences", got="the same score for all differences", expected="scores that differ")
    spectra = (spectra / scale).astype(jax.dtypes.canonicalize_dtype(complex))
    mu = np.ones((), trees.real_dtype(spectra))  # a scalar factor of the operator, which the solver replaces later

    # With many pairs, store dense matrices, which need no positions `op`. Each pair fills the entries (i, j) and (j,
    # i).
    if 2 * len(i) >= _MIN_DENSE_FRACTION * n**2:
        matrices = np.zeros((len(spectra), n, n), spectra.dtype)
        matrices[:, i, j] = spectra
        matrices[:, j, i] = spectra.conj()
        return PairScores(spectra=Rows(matrices), op=None, mu=mu, num_labels=label_count), scale

    # Otherwise store the nonzero values, with their positions as `op`. Products are fastest if they are sorted by rows.
    rows = np.concatenate([i, j])
    columns = np.concatenate([j, i])
    order = np.lexsort((columns, rows))
    values = np.concatenate([spectra, spectra.conj()], axis=1)[:, order]
    entries = Entries(rows[order], columns[order], (n, n))
    return PairScores(spectra=jnp.asarray(values), op=entries, mu=mu, num_labels=label_count), scale


def read_pair_scores(
    first: npt.ArrayLike,
    second: npt.ArrayLike,
    differences: npt.ArrayLike,
    labels: int | None,
    noise: npt.ArrayLike | None,
) -> tuple[_Indices, _Indices, _Scores]:
    """Check the arguments of `joint_alignment`, and return the pairs of items with their scores.

    **Arguments:**
    - `first`, `second`: the two items of each pair.
    - `differences`: a vector with the observed difference of each pair, or a matrix with a row of scores for each pair.
    - `labels`: the number m of possible labels.
    - `noise`: the probability of each error 0, …, m − 1 in an observed difference.

    The result is `(i, j, scores)`, in which each pair occurs once, with i < j. `scores[k, d]` says how well the
    difference label[i] − label[j] = d, modulo m, agrees with the data of pair k.
    """
    i = np.asarray(as_indices("first", first, _MAX_ITEMS))
    j = np.asarray(as_indices("second", second, _MAX_ITEMS))
    differences = as_plain("differences", differences)
    if i.shape != j.shape or differences.shape[:1] != i.shape:
        got = f"{trees.describe_array(differences)} with first {trees.describe_array(i)}"
        got += f" and second {trees.describe_array(j)}"
        raise InputError("differences", got, expected="one for each pair")
    if np.any(i == j):
        item = i[i == j][0]
        raise InputError("second", got=f"the pair ({item}, {item})", expected="two different items")

    has_given_scores = differences.ndim == 2
    if has_given_scores:
        scores = _read_scores(differences, labels, noise)
    else:
        scores = _score_differences(differences, labels, noise)

    # Swapping the items of a pair negates its difference modulo m. For m = 4, the columns become 0, 3, 2, 1.
    is_reversed = i > j
    label_count = scores.shape[1]
    negated_differences = -np.arange(label_count) % label_count
    scores[is_reversed] = scores[is_reversed][:, negated_differences]
    return _drop_repeated_pairs(np.minimum(i, j), np.maximum(i, j), scores)


def _read_scores(scores: np.ndarray, labels: int | None, noise: npt.ArrayLike | None) -> _Scores:
    """Convert the user's scores to float64, and refuse arguments that contradict them."""
    scores = as_float64("differences", scores, "real scores of shape (pairs, m)", ndim=2)
    label_count = scores.shape[1]
    if label_count < 2 or labels not in (None, label_count):
        raise InputError(
            "labels", got=labels, expected=f"the number of scores of a pair, {label_count}, and at least 2"
        )
    if noise is not None:
        raise InputError(
            "noise", got="given with scores", expected="None: the scores say how likely each difference is"
        )
    return scores


def _score_differences(differences: np.ndarray, labels: int | None, noise: npt.ArrayLike | None) -> _Scores:
    """Score each possible difference of a pair by the log-probability of the error that the observed one then has."""
    check_count("labels", labels, 2)
    assert labels is not None
    are_integers = differences.ndim == 1 and differences.dtype.kind in "iu"
    if not are_integers or np.min(differences) < 0 or np.max(differences) >= labels:
        raise InputError(
            "differences", got=trees.describe_array(differences), expected=f"integers from 0 to {labels - 1}, or scores"
        )

    possible = np.arange(int(labels))
    errors = (possible[:, None] - possible) % labels  # by the observed and the true difference
    return _score_errors(noise, int(labels))[errors][differences]


def _score_errors(noise: npt.ArrayLike | None, labels: int) -> Float[np.ndarray, " m"]:
    """Return the log-probability of each error of a difference. By default the error 0 scores 1, and all others 0."""
    if noise is None:
        return np.eye(labels)[0]
    probabilities = np.asarray(as_floats("noise", noise, f"{labels} probabilities", ndim=1), np.float64)
    if len(probabilities) != labels or np.min(probabilities) <= 0:
        raise InputError(
            "noise", got=trees.describe_array(probabilities), expected=f"{labels} probabilities, all above 0"
        )
    return np.log(probabilities)


def _drop_repeated_pairs(i: _Indices, j: _Indices, scores: _Scores) -> tuple[_Indices, _Indices, _Scores]:
    """Keep one of each pair (i, j), and refuse repetitions with different scores."""
    pair_ids = i.astype(np.int64) * (int(j.max()) + 1) + j
    _, first_indices, pair_numbers = np.unique(pair_ids, return_index=True, return_inverse=True)
    conflicts = np.flatnonzero(np.any(scores != scores[first_indices][pair_numbers], axis=1))
    if len(conflicts):
        pair = int(i[conflicts[0]]), int(j[conflicts[0]])
        raise InputError("differences", got=f"different ones for the pair {pair}", expected="one for each pair")
    return i[first_indices], j[first_indices], scores[first_indices]
