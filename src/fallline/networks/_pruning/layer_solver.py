"""Prune one layer so that its outputs change least. The same code runs on PyTorch's tensors and NumPy's arrays.

With the inputs X₀ of the layer in the dense model, and its inputs X in the model as pruned so far, it solves

    minimize ‖R (X Wᵀ − X₀ W₀ᵀ)‖² + λ ‖(W − W₀) D‖²  over sparse W,      D² = diag(XᵀR²X)

so a layer also corrects the errors of those before it. The diagonal R is 1 but for outliers, which it scales down.
Where the layer has a bias, the inputs are centered and the bias takes up the mean. All matrices have a leading axis for
the groups of a convolution. The sources are listed in `global_magnitude_pruning.py`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from types import ModuleType
from typing import NamedTuple

import numpy as np

from ...core.models import without_tensors
from .network import Tensor

_NUM_ADMM_STEPS = 12  # of ADMM, in which the sparsity rises; twice as many lower the error of a GPT-2 layer by 5%
_NUM_CG_STEPS = 2  # of conjugate gradients on the final mask; twice as many lower the error by under 1%
_ADMM_PENALTY = 0.5  # ρ of ADMM, for a Gram matrix with unit diagonal; better on those layers than 0.25 or 1
_OVER_RELAXATION = 1.6  # over-relaxation of ADMM, in the usual range of 1.5 to 1.8
_MIN_DAMPING = 0.003  # bounds the condition number, so that float32 suffices
_DAMPING = 0.3  # times inputs per row of data: few rows would be overfitted
_VARIANCE_FLOOR = 0.01  # times the median variance: an input that is almost always 0 must not get a huge weight
_NUM_ELIMINATION_ROUNDS = (
    24  # in which units are removed; duplicates that go in the same round cannot replace each other
)
_QUANTILE_SAMPLE_SIZE = 2**16  # scores that estimate a quantile to about 0.2%
_PANEL_WIDTH = 384  # columns of the Gram matrix at a time: wide enough for BLAS, and only one triangle is computed

# Ordinary rows stay below this multiple of the median norm. A Transformer's attention sinks reach several hundred.
_MAX_RELATIVE_ROW_NORM = 5.0


class CalibrationSample(NamedTuple):
    """Rows of a layer's `inputs` X in the pruned model, with a `dense_reference` from the dense model.

    The reference is X₀. If `residual_stream` is given, which is the residual stream after the layer has added to it,
    the reference is the dense model's stream, and the layer is to correct the whole difference.
    """

    dense_reference: Tensor
    inputs: Tensor
    residual_stream: Tensor = None


class LayerMoments(NamedTuple):
    """Weighted means over the rows of inputs x, and of the errors e that the layer makes with its dense weights.

    `gram` is that of xxᵀ, and `drift` that of exᵀ. `mean` and `mean_error` were subtracted from x and e, or are 0.
    """

    gram: Tensor
    drift: Tensor
    mean: Tensor
    mean_error: Tensor
    rows: int


def compute_outlier_row_weights(xp: ModuleType, weights: Tensor, sample: CalibrationSample) -> Tensor:
    """Return a factor for each row of a calibration sample, which scales outliers down in a least-squares fit.

    A row has the factor min(1, limit / norm), where the limit is a multiple of the median norm. The norm is measured
    in the pruned model and in the dense model, and the smallest factor counts.

    **Arguments:**
    - `xp`: `torch` or `numpy`.
    - `weights`: the layer's weights, of shape (groups, outputs, inputs).
    - `sample`: the layer's `inputs` in the pruned model, and a `dense_reference`. The reference is the dense model's
      residual stream if the sample has a `residual_stream`, and otherwise the dense model's inputs.

    The factors have the shape (1, rows, 1).
    """
    # Weighting each input by the norm of its outgoing weights estimates the norm of the output cheaply.
    squared_column_norms = (weights * weights).sum(1)[..., None]
    squared_norm_sets = [(sample.inputs * sample.inputs) @ squared_column_norms]
    if sample.residual_stream is None:
        squared_norm_sets.append((sample.dense_reference * sample.dense_reference) @ squared_column_norms)
    else:
        for stream in (sample.dense_reference, sample.residual_stream):
            squared_norm_sets.append((stream * stream).sum(-1)[..., None])

    factors = np.ones(sample.inputs.shape[1])
    for squared_norms in squared_norm_sets:
        row_norms = np.sqrt(without_tensors(squared_norms.sum((0, 2))))
        is_nonzero = row_norms > 0
        if is_nonzero.any():
            limit = _MAX_RELATIVE_ROW_NORM * np.median(row_norms[is_nonzero])
            with np.errstate(invalid="ignore"):  # The caller reports rows that are not finite.
                factors = np.minimum(factors, limit / np.maximum(row_norms, limit))
    return xp.asarray(factors[None, :, None], dtype=weights.dtype, device=weights.device)


def measure_moments(
    xp: ModuleType, weights: Tensor, samples: Iterable[CalibrationSample], *, center: bool
) -> LayerMoments:
    """Accumulate the weighted moments of a layer's inputs x and errors e, for its least-squares refit.

    The error is what the layer's output with the dense `weights` W₀ lacks: W₀(x₀ − x) for the dense model's input x₀,
    or the difference of the residual streams if a sample has them. The result has the means of xxᵀ (`gram`) and of exᵀ
    (`drift`), about the means of x and e if `center` is set. The samples' arrays have the shape (groups, rows, width),
    and `weights` has (groups, outputs, width).
    """
    groups, outputs, width = weights.shape
    dtype_and_device = {"dtype": weights.dtype, "device": weights.device}
    gram = xp.zeros((groups, width, width), **dtype_and_device)
    origin = xp.zeros((groups, 1, width), **dtype_and_device)
    input_sum = xp.zeros_like(origin)
    error_sum = xp.zeros((groups, 1, outputs), **dtype_and_device)
    drift = xp.zeros_like(weights)
    input_drift = None  # the sum of (x₀ − x)xᵀ, where it is cheaper to multiply by W₀ once, at the end
    total_weight = 0.0
    row_count = 0

    for sample in samples:
        # Outlying rows are scaled down. A row's weight in the means is the square of its factor.
        row_factors = compute_outlier_row_weights(xp, weights, sample)

        # Measuring the inputs from the first sample's mean avoids cancellation in the covariance.
        if center and not row_count:
            origin = (row_factors**2).mT @ sample.inputs / (row_factors**2).sum()
        inputs = (sample.inputs - origin) * row_factors
        row_count += inputs.shape[1]
        total_weight += float((row_factors**2).sum())
        input_sum += row_factors.mT @ inputs
        _add_lower_panels(gram, inputs)

        # The inputs are the dense model's, so there is no error.
        if sample.dense_reference is sample.inputs:
            continue

        # With many outputs it is cheaper to sum the errors of the inputs, and to apply W₀ once at the end.
        if sample.residual_stream is None and 2 * outputs >= width:
            input_errors = (sample.dense_reference - sample.inputs) * row_factors
            input_drift = input_errors.mT @ inputs if input_drift is None else input_drift + input_errors.mT @ inputs
            error_sum += row_factors.mT @ input_errors @ weights.mT
        else:
            errors = _compute_output_errors(weights, sample) * row_factors
            drift += errors.mT @ inputs
            error_sum += row_factors.mT @ errors

    # Only the lower blocks of the Gram matrix were accumulated. Mirror them, `_PANEL_WIDTH` columns at a time.
    for start in range(_PANEL_WIDTH, width, _PANEL_WIDTH):
        gram[:, :start, start : start + _PANEL_WIDTH] = gram[:, start : start + _PANEL_WIDTH, :start].mT
    if input_drift is not None:
        drift += weights @ input_drift

    # Turn the sums into means, and subtract the products of the means. These are 0 if `center` is False.
    total_weight = total_weight or 1.0
    mean = input_sum * (center / total_weight)
    mean_error = error_sum * (center / total_weight)
    gram /= total_weight
    gram -= mean.mT * mean
    return LayerMoments(gram, drift / total_weight - mean_error.mT * mean, origin + mean, mean_error, row_count)


def measure_fit_errors(
    xp: ModuleType, weights: Tensor, sample: CalibrationSample, fits: Iterable[tuple[Tensor, Tensor]]
) -> np.ndarray:
    """Return the weighted squared error on a sample for each fit, a pair of new weights and a shift of the bias."""
    factors = compute_outlier_row_weights(xp, weights, sample)
    errors = _compute_output_errors(weights, sample)
    residuals = (errors + sample.inputs @ (weights - fitted).mT - shift for fitted, shift in fits)
    return np.array([float(((residual * factors) ** 2).sum()) for residual in residuals])


def _compute_output_errors(weights: Tensor, sample: CalibrationSample) -> Tensor:
    """Return what the outputs of the layer with its dense `weights` lack, for each row of a sample."""
    if sample.residual_stream is not None:
        return sample.dense_reference - sample.residual_stream
    return (sample.dense_reference - sample.inputs) @ weights.mT


def _add_lower_panels(gram: Tensor, inputs: Tensor) -> None:
    """Add XᵀX to the blocks of a Gram matrix that lie on or below its diagonal."""
    for start in range(0, inputs.shape[-1], _PANEL_WIDTH):
        end = start + _PANEL_WIDTH
        gram[:, start:end, :end] += inputs[..., start:end].mT @ inputs[..., :end]


class LayerProblem:
    """The quadratic ½ tr (W − W₀) H (W − W₀)ᵀ − ⟨drift, W⟩, scaled to a unit diagonal. H overwrites `moments.gram`."""

    def __init__(self, xp: ModuleType, weights: Tensor, moments: LayerMoments):
        """Set up the least-squares problem of one layer, in coordinates in which its inputs have about unit variance.

        `weights` are the dense ones, of shape (groups, outputs, inputs). `moments.gram` is the mean of xxᵀ over the
        inputs x, and is scaled and damped in place to become the Hessian. `moments.drift` is the linear term, which
        comes from the errors of earlier layers.
        """
        self.xp = xp

        # The floor keeps an input that is almost always 0 from getting a huge weight.
        self._diagonal_indices = xp.arange(weights.shape[-1], device=weights.device)
        variances = moments.gram[:, self._diagonal_indices, self._diagonal_indices][:, None]
        positive_variances = without_tensors(variances[variances > 0])
        variance_floor = _VARIANCE_FLOOR * float(np.median(positive_variances)) if positive_variances.size else 1.0
        self._input_scales = xp.sqrt(abs(variances) + variance_floor)

        # `_scaled_dense_weights` holds the dense weights in the scaled coordinates.
        self._scaled_dense_weights = weights * self._input_scales
        self._drift = moments.drift / self._input_scales
        self._hessian = moments.gram
        self._hessian /= self._input_scales
        self._hessian /= self._input_scales.mT

        # The fewer rows of data there are for each input, the more the weights are held near the dense ones.
        damping = _MIN_DAMPING + _DAMPING * weights.shape[-1] / max(moments.rows, 1)
        self._hessian[:, self._diagonal_indices, self._diagonal_indices] += damping

    def prune_weights(self, sparsity: float, *, two_of_four: bool = False) -> Tensor:
        """Minimize the layer's least-squares error over sparse weights, by Douglas–Rachford splitting (ADMM).

        In scaled coordinates, the error is a quadratic in the weights W. It has the Hessian H, and the negative
        gradient `drift` at the dense weights W₀. With the penalty ρ and the relaxation α, a step from the point v is

            Z = the projection of v onto the sparse matrices
            W = W₀ + (ρ (2Z − v − W₀) + drift) (H + ρI)⁻¹
            v ← v + α (W − Z)

        The fraction of zeros in Z rises to `sparsity` on a cubic schedule. With `two_of_four`, the projection keeps two
        of every four consecutive weights.

        Return the sparse weights in the original coordinates.
        """
        scaled_inverse = self._invert_shifted_hessian(_ADMM_PENALTY)
        scaled_inverse *= _ADMM_PENALTY  # ρ (H + ρI)⁻¹
        offset = self._drift / _ADMM_PENALTY - self._scaled_dense_weights
        point = self.xp.asarray(self._scaled_dense_weights, copy=True)
        mask = None
        for step in range(1, _NUM_ADMM_STEPS + 1):
            current_sparsity = sparsity * (1 - (1 - step / _NUM_ADMM_STEPS) ** 3)
            mask = self._choose_kept_mask(abs(point), current_sparsity, two_of_four, is_last=step == _NUM_ADMM_STEPS)
            sparse = point * mask

            # The arrays are updated in place, since allocating them costs as much as the matrix product.
            right_side = sparse - point
            right_side += sparse
            right_side += offset  # 2Z − v − W₀ + drift/ρ
            move = right_side @ scaled_inverse
            move += self._scaled_dense_weights
            move -= sparse
            move *= _OVER_RELAXATION  # α (W − Z)
            point += move
            del sparse, right_side, move
        del scaled_inverse, offset

        # Refine the weights on the final mask by conjugate gradients, and undo the scaling.
        return self._refine_by_cg(point * mask, mask) / self._input_scales

    def choose_units(self, columns: np.ndarray, num_kept: int) -> np.ndarray:
        """Return the `num_kept` units that `rank_units` keeps, in their original order."""
        return np.sort(self.rank_units(columns, num_kept)[:num_kept])

    def rank_units(self, columns: np.ndarray, num_kept: int) -> np.ndarray:
        """Rank the layer's input units by backward elimination. Return all their numbers, the most needed first.

        Row j of `columns` has the input columns of unit j. Each round removes the units whose loss raises the error
        least, and lets the other weights make up for them, until `num_kept` units are left.
        """
        xp = self.xp
        ranking = np.arange(len(columns))
        if num_kept == len(columns):
            return ranking

        # Start from the dense minimizer W₀ + drift H⁻¹. The index 0 selects the layer's only group of channels.
        inverse_hessian = self._invert_shifted_hessian()[0]
        weights = self._scaled_dense_weights[0] + self._drift[0] @ inverse_hessian

        # The number of survivors falls geometrically. They are always the first `size` entries of the ranking.
        survivor_counts = np.unique(
            np.geomspace(len(columns), num_kept, _NUM_ELIMINATION_ROUNDS + 1).round().astype(int)
        )[::-1]
        for size, next_size in itertools.pairwise(survivor_counts):
            saliency = _compute_saliency(xp, weights, inverse_hessian, columns[ranking[:size]])
            ranking[:size] = ranking[np.argsort(-saliency, kind="stable")]

            # The optimal brain surgeon's update: eliminate the removed columns from the weights and from H⁻¹.
            removed_columns = xp.asarray(columns[ranking[next_size:size]].ravel(), device=weights.device)
            removed_rows = inverse_hessian[removed_columns]
            update = xp.linalg.solve(removed_rows[:, removed_columns], removed_rows)
            weights -= weights[:, removed_columns] @ update
            inverse_hessian -= removed_rows.mT @ update
        return ranking

    def measure_saliency(self, columns: np.ndarray) -> np.ndarray:
        """Return the error that removing each unit alone would cause. Row j of `columns` has the inputs of unit j."""
        return _compute_saliency(self.xp, self._scaled_dense_weights[0], self._invert_shifted_hessian()[0], columns)

    def fit_columns(self, columns: np.ndarray) -> Tensor:
        """Return the weights that minimize the quadratic if only the inputs in `columns` are used; all others are 0.

        The normal equations on these columns S are H_SS W_Sᵀ = H_S W₀ᵀ + drift_Sᵀ. The layer must have one group.
        """
        index = self.xp.asarray(columns.ravel(), device=self._scaled_dense_weights.device)
        rows = self._hessian[0][index]
        right_side = rows @ self._scaled_dense_weights[0].mT + self._drift[0].mT[index]
        weights = self.xp.zeros_like(self._scaled_dense_weights)
        weights[0][:, index] = self.xp.linalg.solve(rows[:, index], right_side).mT
        return weights / self._input_scales

    def _invert_shifted_hessian(self, shift: float = 0.0) -> Tensor:
        """Return (H + shift I)⁻¹."""
        matrix = self.xp.asarray(self._hessian, copy=True)
        matrix[:, self._diagonal_indices, self._diagonal_indices] += shift
        if self.xp is np:
            return np.linalg.inv(matrix)
        by_columns = matrix.mT  # the same matrix in LAPACK's order, so that it can work in place
        self.xp.linalg.cholesky(by_columns, out=by_columns)
        return self.xp.cholesky_inverse(by_columns, out=by_columns).mT

    def _choose_kept_mask(self, scores: Tensor, fraction: float, two_of_four: bool, *, is_last: bool) -> Tensor:
        """Return a mask that removes the `fraction` of the weights with the lowest scores.

        **Arguments:**
        - `scores`: a score for each weight, of shape (groups, outputs, inputs).
        - `two_of_four`: whether the two largest of every four consecutive scores are always kept.
        - `is_last`: whether this is the final mask, whose fraction must be exact. Earlier masks are approximate.
        """
        xp = self.xp
        is_grouped_convolution = len(scores) > 1
        if two_of_four:
            is_top_two = _mark_two_largest(xp, scores)
            if is_last:
                return is_top_two
            scores = xp.where(is_top_two, math.inf, scores)
        elif is_grouped_convolution:
            # A later normalization may cancel the scale of each group, so scores are relative to the group's norm.
            group_norms = xp.sqrt((self._scaled_dense_weights**2).sum((1, 2)))[:, None, None]
            scores = scores / (group_norms + xp.finfo(scores.dtype).tiny)

        if is_last:
            return _mask_lowest_scores(xp, scores, fraction)
        return scores >= _estimate_quantile(scores, fraction)

    def _refine_by_cg(self, weights: Tensor, mask: Tensor) -> Tensor:
        """Return the weights after a few steps of conjugate gradients on the quadratic, restricted to `mask`.

        Each row of the weights, which belongs to one output, is an independent problem with its own step length. The
        negative gradient is drift + (W₀ − W)H, with the scaled dense weights W₀ in `_scaled_dense_weights`.
        """
        tiny = self.xp.finfo(weights.dtype).tiny
        residual = (self._drift + (self._scaled_dense_weights - weights) @ self._hessian) * mask
        direction = residual
        residual_norm_squared = (residual * residual).sum(-1)[..., None]
        for _ in range(_NUM_CG_STEPS):
            hessian_direction = (direction @ self._hessian) * mask
            step_length = residual_norm_squared / ((direction * hessian_direction).sum(-1)[..., None] + tiny)
            weights = weights + step_length * direction
            residual = residual - step_length * hessian_direction
            previous_norm_squared = residual_norm_squared
            residual_norm_squared = (residual * residual).sum(-1)[..., None]
            direction = residual + residual_norm_squared / (previous_norm_squared + tiny) * direction
        return weights


def _compute_saliency(xp: ModuleType, weights: Tensor, inverse: Tensor, columns: np.ndarray) -> np.ndarray:
    """Return tr W_S ((H⁻¹)_SS)⁻¹ W_Sᵀ for each row S of `columns`: the error after the best removal of these inputs."""
    index = xp.asarray(columns, device=weights.device)
    outgoing = weights.mT[index]
    blocks = inverse[index[:, :, None], index[:, None, :]]
    return without_tensors((xp.linalg.inv(blocks) * (outgoing @ outgoing.mT)).sum((1, 2)))


def _mark_two_largest(xp: ModuleType, scores: Tensor) -> Tensor:
    """Return a mask of the two largest of every four consecutive scores; of equal ones the first."""
    fours = scores.reshape(-1, 4)
    wins = xp.zeros((4, len(fours)), dtype=xp.int8, device=scores.device)
    for first, second in itertools.combinations(range(4), 2):
        is_larger = fours[:, first] >= fours[:, second]
        wins[first] += is_larger
        wins[second] += ~is_larger
    return (wins >= 2).mT.reshape(scores.shape)


def _mask_lowest_scores(xp: ModuleType, scores: Tensor, fraction: float) -> Tensor:
    """Return a mask that is False for exactly the `fraction` of the entries with the lowest scores."""
    flat_scores = scores.reshape(-1)
    removed_count = round(fraction * len(flat_scores))
    mask = np.ones(len(flat_scores), bool)
    mask[np.argpartition(without_tensors(flat_scores), removed_count - 1)[:removed_count]] = False
    return xp.asarray(mask, device=scores.device).reshape(scores.shape)


def _estimate_quantile(scores: Tensor, fraction: float) -> float:
    """Estimate the quantile of the scores at `fraction` from an evenly spaced sample."""
    flat_scores = scores.reshape(-1)

    # A stride that is coprime to the number of columns visits all columns.
    stride = len(flat_scores) // _QUANTILE_SAMPLE_SIZE + 1
    while math.gcd(stride, scores.shape[-1]) > 1:
        stride += 1
    return float(np.quantile(without_tensors(flat_scores[::stride]), fraction, method="lower"))
