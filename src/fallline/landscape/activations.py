"""Covariances and mutual information between the units of two layers, computed over blocks of the same examples."""

from __future__ import annotations

import math
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, check_finite
from ..core.errors import InputError, is_traced
from ..core.models import as_array, is_tensor

__all__ = [
    "Activations",
    "Covariance",
    "as_activations",
    "compute_cross_covariance",
    "compute_joint_covariance",
    "estimate_mutual_information",
    "move_channels_last",
]

_BLOCK_SIZE = 4096  # samples; their products are summed in the data's precision, and the blocks in float64
_NUM_PILOT_SAMPLES = 256  # enough to see whether a mean is far from 0
_MAX_UNSHIFTED_MEAN = 4  # standard deviations; with a larger mean too many digits of the variance would cancel
# a unit is constant if its standard deviation is within so many rounding errors of its mean
_CONSTANT_UNIT_TOLERANCE_IN_EPS = 8


class Activations(NamedTuple):
    """A layer's outputs, with one row for each sample. Each example has `positions` consecutive samples."""

    rows: Float[np.ndarray, "samples units"]
    positions: int

    @property
    def num_examples(self) -> int:
        return len(self.rows) // self.positions

    @property
    def num_units(self) -> int:
        return self.rows.shape[1]

    def select_examples(self, examples: Int[np.ndarray, " m"]) -> Activations:
        """Select the samples of some examples, in this order."""
        by_example = self.rows.reshape(self.num_examples, self.positions, self.num_units)
        return Activations(by_example[examples].reshape(-1, self.num_units), self.positions)


def move_channels_last(value: PyTree) -> PyTree:
    """Convert a PyTorch tensor to an array. If it has four axes or more, move its channels from second to last."""
    if not is_tensor(value):
        return value
    return np.moveaxis(as_array(value), 1, -1) if value.ndim > 3 else as_array(value)


def as_activations(name: str, value: ArrayLike) -> Activations:
    """Check an array whose first axis is examples and whose last is units; it keeps its precision.

    **Raises:** `InputError` for anything else, and for less than two examples.
    """
    expected = "a real array of shape (examples, units) or (examples, …, units), of at least two examples"
    if is_traced(value):
        raise InputError(name, got="a traced value", expected="a concrete array: units are matched on the host")
    with jax.enable_x64(True):  # or 64-bit numbers would be converted to 32
        array = np.asarray(as_floats(name, move_channels_last(value), expected, requires_finite=False))
    if array.ndim < 2 or len(array) < 2:
        raise InputError(name, got=trees.describe_array(array), expected=expected)
    rows = array.copy().reshape(-1, array.shape[-1])  # a match reads them later
    return Activations(rows=rows, positions=math.prod(array.shape[1:-1]))


class Covariance(NamedTuple):
    """Means, standard deviations (0 for a constant unit) and the covariance of the units of two layers."""

    means: tuple[Float[np.ndarray, " p"], Float[np.ndarray, " q"]]
    deviations: tuple[Float[np.ndarray, " p"], Float[np.ndarray, " q"]]
    covariance: Float[np.ndarray, "p q"]

    @property
    def correlation(self) -> Float[np.ndarray, "p q"]:
        """The correlations between the two layers' units. They are 0 where a unit is constant."""
        first, second = (np.where(deviations > 0, deviations, np.inf) for deviations in self.deviations)
        return np.clip(self.covariance / first[:, None] / second, -1, 1)


class _MomentAccumulator:
    """The sums and the sums of squares of a layer's units, after a shift that avoids cancellation."""

    def __init__(self, name: str, layer: Activations):
        """Prepare to accumulate the sums and the sums of squares of a layer's units.

        The variance E x² − (E x)² loses digits if the mean is large compared with the standard deviation. In that case,
        a rough estimate of the means is subtracted from every sample.

        **Arguments:**
        - `name`: the name that error messages give to the layer.
        - `layer`: the activations, with one row for each sample.
        """
        self.name = name
        self.rows = layer.rows
        dtype = np.float64 if layer.rows.dtype == np.float64 else np.float32

        stride = math.ceil(len(layer.rows) / _NUM_PILOT_SAMPLES)
        pilot_samples = layer.rows[::stride].astype(np.float64)
        pilot_means = np.mean(pilot_samples, axis=0)
        needs_shift = np.any(np.abs(pilot_means) > _MAX_UNSHIFTED_MEAN * np.std(pilot_samples, axis=0))
        no_shift = 0 * pilot_means
        self.shift = (pilot_means if needs_shift else no_shift).astype(dtype)

        self.sums = np.zeros(layer.num_units)
        self.sums_of_squares = np.zeros(layer.num_units)

        # Every shifted block is written to this one buffer.
        self._buffer = np.empty((_BLOCK_SIZE, layer.num_units), dtype)

    def add_block(self, start: int) -> Float[np.ndarray, "block units"]:
        """Add the block of samples that begins at `start`, and return it shifted."""
        block = self.rows[start : start + _BLOCK_SIZE]
        if np.any(self.shift) or block.dtype != self.shift.dtype:
            block = np.subtract(block, self.shift, out=self._buffer[: len(block)])
        self.sums += np.ones(len(block), block.dtype) @ block
        self.sums_of_squares += np.einsum("ij,ij->j", block, block)
        return block

    @property
    def shifted_means(self) -> Float[np.ndarray, " units"]:
        return self.sums / len(self.rows)

    def means_and_deviations(self) -> tuple[Float[np.ndarray, " units"], Float[np.ndarray, " units"]]:
        """Return each neuron's mean and standard deviation. A deviation that is only rounding error becomes 0."""
        # The sums were taken over values − `shift`, to avoid cancellation. A shift does not change the variance.
        with np.errstate(over="ignore", invalid="ignore"):
            variances = self.sums_of_squares / len(self.rows) - self.shifted_means**2
        if not np.all(np.isfinite(variances)):
            # If the data contain NaN or infinity, this reports them. Otherwise the squares have overflowed, and the
            # data need rescaling.
            check_finite(self.name, self.rows)
            raise InputError(
                self.name, got="numbers whose squares overflow", expected="smaller units, or an array in float64"
            )

        means = self.shift + self.shifted_means
        deviations = np.sqrt(np.maximum(variances, 0))
        rounding_error = _CONSTANT_UNIT_TOLERANCE_IN_EPS * np.finfo(self.shift.dtype).eps * np.abs(means)
        return means, np.where(deviations > rounding_error, deviations, 0.0)


def compute_cross_covariance(first: Activations, second: Activations) -> Covariance:
    """Compute the covariances between the units of two layers, in one pass over blocks of samples.

    Products are computed in the precision of the data, and the blocks are added up in float64.

    **Raises:** `InputError` for numbers that are not finite, and for those whose squares are not.
    """
    sample_count = len(first.rows)
    first_moments = _MomentAccumulator("first", first)
    second_moments = _MomentAccumulator("second", second)
    products = np.zeros((first.num_units, second.num_units))

    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, sample_count, _BLOCK_SIZE):
            first_shifted_block = first_moments.add_block(start)
            second_shifted_block = second_moments.add_block(start)
            products += first_shifted_block.T @ second_shifted_block

    # These two calls raise the `InputError` if a sum has overflowed.
    first_means, first_deviations = first_moments.means_and_deviations()
    second_means, second_deviations = second_moments.means_and_deviations()

    # A shift does not change the covariance, so cov(a, b) = E[ab] − E[a] E[b] can use the shifted units a and b.
    covariance = products / sample_count - np.outer(first_moments.shifted_means, second_moments.shifted_means)
    return Covariance(
        means=(first_means, second_means),
        deviations=(first_deviations, second_deviations),
        covariance=covariance,
    )


def compute_joint_covariance(first: Activations, second: Activations) -> Covariance:
    """Compute the square covariance matrix of all units of both layers, with those of `first` first."""
    within_first = compute_cross_covariance(first, first).covariance
    cross = compute_cross_covariance(first, second)
    within_second = compute_cross_covariance(second, second).covariance
    means = np.concatenate(cross.means)
    deviations = np.concatenate(cross.deviations)
    matrix = np.block([[within_first, cross.covariance], [cross.covariance.T, within_second]])
    return Covariance((means, means), (deviations, deviations), matrix)


def estimate_mutual_information(first: Activations, second: Activations, num_bins: int) -> Float[np.ndarray, "p q"]:
    """Estimate the mutual information, in nats, between each unit of one layer and each unit of another.

    A unit's nonzero values are split at quantiles into `num_bins` equally full bins. Zeros get one extra bin.
    """
    first_bins = _assign_bins(first.rows, num_bins)
    second_bins = _assign_bins(second.rows, num_bins)
    bin_count = num_bins + 1  # including the bin for zeros
    example_count = len(first.rows)

    def one_hot(bin_indices: Int[np.ndarray, "block units"]) -> np.ndarray:
        indicators = bin_indices[:, :, None] == np.arange(bin_count)
        return indicators.astype(np.float32).reshape(len(bin_indices), -1)

    # One matrix product counts all pairs of bins, for all pairs of units.
    counts = np.zeros((first.num_units * bin_count, second.num_units * bin_count))
    for start in range(0, example_count, _BLOCK_SIZE):
        block = slice(start, start + _BLOCK_SIZE)
        counts += one_hot(first_bins[block]).T @ one_hot(second_bins[block])
    frequencies = counts.reshape(first.num_units, bin_count, second.num_units, bin_count) / example_count

    information = np.empty((first.num_units, second.num_units))
    for unit in range(first.num_units):
        # Reorder the axes to (second unit, first bin, second bin): one joint histogram for each second unit.
        information[unit] = _compute_debiased_information(frequencies[unit].transpose(1, 0, 2), example_count)
    return information


def _compute_debiased_information(
    joint_histograms: Float[np.ndarray, "pairs bins bins"], num_samples: int
) -> Float[np.ndarray, " pairs"]:
    """Compute the mutual information of each joint histogram, minus its small-sample bias (Miller 1955)."""
    row_marginal = joint_histograms.sum(axis=2, keepdims=True)
    column_marginal = joint_histograms.sum(axis=1, keepdims=True)
    is_occupied = joint_histograms > 0
    ratios = np.where(is_occupied, joint_histograms, 1) / np.where(is_occupied, row_marginal * column_marginal, 1)
    plug_in_estimate = np.sum(joint_histograms * np.log(ratios), axis=(1, 2))

    cells, rows, columns = (
        np.sum(table > 0, axis=(1, 2)) for table in (joint_histograms, row_marginal, column_marginal)
    )
    bias = (cells - rows - columns + 1) / (2 * num_samples)
    return np.maximum(plug_in_estimate - bias, 0)


def _assign_bins(rows: Float[np.ndarray, "samples units"], num_bins: int) -> Int[np.ndarray, "samples units"]:
    """Number the bin of each value: 0 for the value 0, and 1 … `num_bins` by the quantiles of a unit's other values."""
    bin_indices = np.zeros(rows.shape, np.int16)
    for unit, values in enumerate(rows.T):
        is_active = values != 0
        if np.any(is_active):
            edges = np.quantile(values[is_active].astype(float), np.arange(1, num_bins) / num_bins)
            bin_indices[is_active, unit] = 1 + np.searchsorted(edges, values[is_active], side="left")
    return bin_indices
