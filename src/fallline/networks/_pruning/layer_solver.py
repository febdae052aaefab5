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
from collections.abc import Iterable, Sequence
from types import ModuleType
from typing import NamedTuple

import numpy as np

from ...core.models import without_tensors
from ...parts._batched_cg import improve_by_batched_cg
from .network import Tensor

_NUM_ADMM_STEPS = 12  # of ADMM, in which the sparsity rises; twice as many lower the error of a GPT-2 layer by 5%
_NUM_CG_STEPS = 2  # of conjugate gradients on the final mask; twice as many lower the error by under 1%
_ADMM_PENALTY = 0.5  # ρ of ADMM, for a Gram matrix with unit diagonal; better on those layers than 0.25 or 1
_OVER_RELAXATION = 1.6  # over-relaxation of ADMM, in the usual range of 1.5 to 1.8
_MIN_DAMPING = 0.003  # bounds the condition number, so that float32 suffices
_DAMPING = 0.3  # times inputs per row of data: few rows would be overfitted
_VARIANCE_FLOOR = 0.01  # times the median variance: an input that is almost always 0 must not get a huge weight
# in which units are removed; duplicates that go in the same round cannot replace each other
_NUM_ELIMINATION_ROUNDS = 24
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

    `gram` is that of xxᵀ, and `error_covariance` that of exᵀ. The two means were subtracted from x and e, or are 0.
    """

    gram: Tensor
    error_covariance: Tensor
    mean_input: Tensor
    mean_error: Tensor
    row_count: int


def compute_outlier_row_weights(xp: ModuleType, weights: Tensor, sample: CalibrationSample) -> Tensor:
    """Return a factor for each row of a calibration sample, which scales outliers down in a least-squares fit.

    A row has the factor min(1, limit / norm), where the limit is a multiple of the median norm. The norm is measured
    in the pruned model and in the unpruned model, and the smallest factor counts.

    `xp` is `torch` or `numpy`, and `weights` are the layer's weights. The factors have the shape (1, rows, 1).
    """
    row_count = sample.inputs.shape[1]
    factors = np.ones(row_count)
    for squared_norms in _list_squared_row_norms(weights, sample):
        row_norms = np.sqrt(without_tensors(squared_norms))  # as a NumPy array
        is_nonzero = row_norms > 0
        if is_nonzero.any():
            limit = _MAX_RELATIVE_ROW_NORM * np.median(row_norms[is_nonzero])
            with np.errstate(invalid="ignore"):  # The caller reports rows that are not finite.
                factors = np.minimum(factors, limit / np.maximum(row_norms, limit))
    return xp.asarray(factors[None, :, None], dtype=weights.dtype, device=weights.device)


def _list_squared_row_norms(weights: Tensor, sample: CalibrationSample) -> list[Tensor]:
    """List the squared norms of a sample's rows, by which outlying rows are detected.

    The first vector estimates the norms of the layer's outputs in the pruned model. If the layer adds its output to a
    skip connection (`residual_stream`), two more vectors hold the norms of that connection, unpruned and pruned.
    Otherwise, one more vector estimates the norms of the outputs in the unpruned model.

    The arrays of `sample` have the shape (groups, rows, features), and `weights` has (groups, outputs, features). Only
    a grouped convolution has several groups.
    """
    # Weighting each feature by the norm of its outgoing weights estimates the norm of the layer's output cheaply.
    squared_column_norms = (weights * weights).sum(1)[..., None]
    squared_norms = [(sample.inputs * sample.inputs) @ squared_column_norms]

    if sample.residual_stream is None:
        squared_norms.append((sample.dense_reference * sample.dense_reference) @ squared_column_norms)
    else:
        for stream in (sample.dense_reference, sample.residual_stream):
            squared_norms.append((stream * stream).sum(-1)[..., None])

    # Reduce each array from the shape (groups, rows, 1) to (rows,).
    return [array.sum((0, 2)) for array in squared_norms]


def measure_moments(
    xp: ModuleType, weights: Tensor, samples: Iterable[CalibrationSample], *, center: bool
) -> LayerMoments:
    """Measure the means of xxᵀ and exᵀ over a layer's inputs x and output errors e, for its least-squares refit.

    Pruning earlier layers has changed the input from x₀ to x. With the unpruned `weights` W₀, the output error is

        e = W₀ (x₀ − x).

    If a sample has residual streams, e is the unpruned stream minus the pruned stream instead. With `center`, the means
    of x and e are subtracted first. Outlying rows count less in all means.
    """
    sums = _MomentSums(xp, weights, center=center)
    for sample in samples:
        sums.add_sample(sample)
    return sums.convert_to_means()


class _MomentSums:
    """Running sums of x, e, xxᵀ and exᵀ over a layer's inputs x and output errors e. See `measure_moments`."""

    def __init__(self, xp: ModuleType, weights: Tensor, *, center: bool):
        """Start the sums over a layer's input rows x and its output errors e.

        `xp` is `torch` or `numpy`, and `weights` are the layer's unpruned weights. If `center` is True, the moments
        will be taken about the means.
        """
        self._xp = xp
        self._layer_weights = weights
        self._is_centered = center

        group_count, output_count, feature_count = weights.shape
        dtype_and_device = {"dtype": weights.dtype, "device": weights.device}

        # This shift is subtracted from each x, to avoid cancellation. With centering, it becomes the first sample's
        # mean.
        self._origin: Tensor = xp.zeros((group_count, 1, feature_count), **dtype_and_device)
        self._input_sum: Tensor = xp.zeros_like(self._origin)  # Σ x
        self._error_sum: Tensor = xp.zeros((group_count, 1, output_count), **dtype_and_device)  # Σ e
        self._gram: Tensor = xp.zeros((group_count, feature_count, feature_count), **dtype_and_device)  # Σ xxᵀ
        self._error_products: Tensor = xp.zeros_like(weights)  # Σ exᵀ

        # For a layer with many outputs, Σ (x₀ − x)xᵀ is summed instead of Σ exᵀ, where x₀ is the unpruned model's
        # input. This array is allocated on first use.
        self._input_error_products: Tensor = None

        # Outlying rows count less than 1 in the weighted count.
        self._weighted_row_count = 0.0
        self._row_count = 0

    def add_sample(self, sample: CalibrationSample) -> None:
        """Add a sample's input rows x to Σ x and Σ xxᵀ, and its output errors e to Σ e and Σ exᵀ.

        Here e is the change of the layer's output that earlier pruning has caused. The sample's arrays have the shape
        (groups, rows, features).
        """
        # Each row gets a factor f, which is below 1 for outliers, and counts with f². The shape is (1, rows, 1).
        row_factors = compute_outlier_row_weights(self._xp, self._layer_weights, sample)

        # Measuring the inputs from the first sample's mean avoids cancellation in the covariance.
        if self._is_centered and self._row_count == 0:
            self._origin = (row_factors**2).mT @ sample.inputs / (row_factors**2).sum()
        scaled_inputs = (sample.inputs - self._origin) * row_factors

        self._row_count += scaled_inputs.shape[1]
        self._weighted_row_count += float((row_factors**2).sum())

        # `scaled_inputs` already contains one factor f, so this adds Σ f² x.
        self._input_sum += row_factors.mT @ scaled_inputs

        # Add Σ f² xxᵀ. The matrix is symmetric, so only its lower blocks are computed.
        _add_lower_panels(self._gram, scaled_inputs)

        # Inputs that are their own reference have no error.
        if sample.dense_reference is not sample.inputs:
            self._add_errors(sample, scaled_inputs, row_factors)

    def _add_errors(self, sample: CalibrationSample, scaled_inputs: Tensor, row_factors: Tensor) -> None:
        """Add a sample's output errors e, and their products exᵀ with its inputs x, to the sums.

        Each row has a factor f in `row_factors`, and counts with f². `scaled_inputs` holds f x.
        """
        _, output_count, feature_count = self._layer_weights.shape
        has_many_outputs = 2 * output_count >= feature_count

        # Compute e directly if there are few outputs, or if e includes the error of a skip connection.
        if sample.residual_stream is not None or not has_many_outputs:
            scaled_errors = _compute_output_errors(self._layer_weights, sample) * row_factors
            self._error_products += scaled_errors.mT @ scaled_inputs
            self._error_sum += row_factors.mT @ scaled_errors  # Σ f² e
            return

        # Otherwise e = W (x₀ − x), with the weights W and the unpruned model's input x₀ (`dense_reference`). With many
        # outputs it is cheaper to sum (x₀ − x)xᵀ, and to multiply by W once at the end.
        scaled_input_errors = (sample.dense_reference - sample.inputs) * row_factors
        products = scaled_input_errors.mT @ scaled_inputs
        previous_sum = self._input_error_products
        self._input_error_products = products if previous_sum is None else previous_sum + products
        self._error_sum += row_factors.mT @ scaled_input_errors @ self._layer_weights.mT

    def convert_to_means(self) -> LayerMoments:
        """Turn the sums over the inputs x and the output errors e into moments. This overwrites the sums.

        With centering, the second moments are Cov(x, x) and Cov(e, x). Otherwise they are the means of xxᵀ and exᵀ.
        """
        # Only the lower blocks of the symmetric matrix Σ xxᵀ were summed. Fill in the upper blocks.
        _mirror_lower_panels(self._gram)

        # Some samples were summed as Σ (x₀ − x)xᵀ, with the unpruned input x₀. Multiplying by the weights gives Σ exᵀ.
        if self._input_error_products is not None:
            self._error_products += self._layer_weights @ self._input_error_products

        # The rows were weighted, so divide by their total weight and not by their number.
        total_row_weight = self._weighted_row_count or 1.0

        # Without centering, the factor 0 sets both means to 0, so that nothing is subtracted below.
        mean_factor = (1.0 if self._is_centered else 0.0) / total_row_weight
        mean_shifted_input = self._input_sum * mean_factor
        mean_error = self._error_sum * mean_factor

        self._gram /= total_row_weight
        self._gram -= mean_shifted_input.mT * mean_shifted_input
        return LayerMoments(
            gram=self._gram,
            error_covariance=self._error_products / total_row_weight - mean_error.mT * mean_shifted_input,
            mean_input=self._origin + mean_shifted_input,  # The inputs were summed relative to `_origin`.
            mean_error=mean_error,
            row_count=self._row_count,
        )


def _mirror_lower_panels(gram: Tensor) -> None:
    """Complete a stack of symmetric matrices in place, by copying the blocks below the diagonal to those above it."""
    for start in range(_PANEL_WIDTH, gram.shape[-1], _PANEL_WIDTH):
        end = start + _PANEL_WIDTH
        gram[:, :start, start:end] = gram[:, start:end, :start].mT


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


class Elimination(NamedTuple):
    """A layer's `weights` and `inverse_hessian`, from which `rank_units` eliminates the `columns` of units in place.

    The columns are numbered through the matrices of all groups of a convolution.
    """

    weights: Tensor
    inverse_hessian: Tensor
    columns: np.ndarray


def rank_units(xp: ModuleType, layers: Sequence[Elimination], num_kept: int, num_partitions: int = 1) -> np.ndarray:
    """Rank the units that feed some layers by backward elimination. Return their indices, the most needed first.

    Each round removes the units whose removal raises the error least, and refits the other weights, until `num_kept`
    units are left. The errors of each layer count relative to their sum over the units. Each of `num_partitions` runs
    of consecutive units loses equally many, and the ranking takes a unit from each in turn.
    """
    # The ranking has a column for each partition.
    ranking = np.arange(len(layers[0].columns)).reshape(num_partitions, -1).T

    # The number of survivors falls geometrically. They are always the first rows of the ranking.
    schedule = np.geomspace(len(ranking), num_kept // num_partitions, _NUM_ELIMINATION_ROUNDS + 1).round().astype(int)
    survivor_counts = np.unique(schedule)[::-1]
    for survivor_count, next_survivor_count in itertools.pairwise(survivor_counts):
        # Sort the survivors within the ranking. The least needed come last, and are removed.
        survivors = ranking[:survivor_count]
        saliency = np.zeros(survivors.shape)
        for weights, inverse_hessian, columns in layers:
            errors = _compute_saliency(xp, weights, inverse_hessian, columns[survivors.ravel()]).astype(float)
            saliency += errors.reshape(survivors.shape) / (np.abs(errors).sum() or 1.0)
        ranking[:survivor_count] = np.take_along_axis(survivors, np.argsort(-saliency, axis=0, kind="stable"), axis=0)
        removed_units = ranking[next_survivor_count:survivor_count]

        # The optimal brain surgeon's update eliminates these columns from the weights and the inverse Hessian.
        for weights, inverse_hessian, columns in layers:
            for group, removed_columns in enumerate(_split_columns(xp, weights, columns[removed_units])):
                removed_rows = inverse_hessian[group][removed_columns]
                update = xp.linalg.solve(removed_rows[:, removed_columns], removed_rows)
                weights[group] -= weights[group][:, removed_columns] @ update
                inverse_hessian[group] -= removed_rows.mT @ update
    return ranking.ravel()


def _split_columns(xp: ModuleType, weights: Tensor, columns: np.ndarray) -> list[Tensor]:
    """Convert columns that are numbered through all groups of `weights` to the indices within each group's matrix."""
    groups, indices = np.divmod(columns.ravel(), weights.shape[-1])
    return [xp.asarray(indices[groups == group], device=weights.device) for group in range(len(weights))]


class LayerProblem:
    """The quadratic ½ tr (W − W₀) H (W − W₀)ᵀ − ⟨G, W⟩, scaled to a unit diagonal. H overwrites `moments.gram`."""

    def __init__(self, xp: ModuleType, weights: Tensor, moments: LayerMoments):
        """Set up the least-squares problem of one layer, in coordinates in which its inputs have about unit variance.

        With the unpruned `weights` W₀, of shape (groups, outputs, inputs), the problem is to minimize

            ½ tr (W − W₀) H (W − W₀)ᵀ − ⟨G, W⟩.

        The Hessian H is the mean of xxᵀ over the inputs x, and overwrites `moments.gram`. The negative gradient G at W₀
        is the mean of exᵀ, where e is the output error that the pruning of earlier layers has caused.
        """
        self.xp = xp
        input_count = weights.shape[-1]
        self._diagonal_indices = xp.arange(input_count, device=weights.device)
        gram_diagonal = moments.gram[:, self._diagonal_indices, self._diagonal_indices]
        variances = gram_diagonal[:, None]  # of shape (groups, 1, inputs), to broadcast against the weights

        # The floor keeps an input that is almost always 0 from getting a huge weight.
        positive_variances = without_tensors(variances[variances > 0])  # as a NumPy array
        variance_floor = _VARIANCE_FLOOR * float(np.median(positive_variances)) if positive_variances.size else 1.0
        self._input_scales = xp.sqrt(abs(variances) + variance_floor)  # Rounding can make a variance negative.

        # Convert W₀, G and H to the scaled coordinates.
        self._scaled_dense_weights = weights * self._input_scales
        self._negative_gradient = moments.error_covariance / self._input_scales
        self._hessian = moments.gram
        self._hessian /= self._input_scales
        self._hessian /= self._input_scales.mT

        # The fewer rows of data there are for each input, the more the weights are held near W₀.
        damping = _MIN_DAMPING + _DAMPING * input_count / max(moments.row_count, 1)
        self._hessian[:, self._diagonal_indices, self._diagonal_indices] += damping

    def prune_weights(self, sparsity: float, *, two_of_four: bool = False) -> Tensor:
        """Minimize the layer's least-squares error over sparse weights, by Douglas–Rachford splitting (ADMM).

        The error is a quadratic in the weights W, with the Hessian H and with the negative gradient G at the unpruned
        weights W₀. With the penalty ρ and the relaxation α, one step updates the iterate V by

            Z = the projection of V onto the sparse matrices
            W = W₀ + (ρ (2Z − V − W₀) + G) (H + ρI)⁻¹
            V ← V + α (W − Z)

        The fraction of zeros in Z rises to `sparsity` on a cubic schedule. With `two_of_four`, the projection keeps two
        of every four consecutive weights. Return the sparse weights.
        """
        W0 = self._scaled_dense_weights  # The solver works with inputs that are scaled to about unit variance.
        resolvent = self._invert_shifted_hessian(_ADMM_PENALTY)
        resolvent *= _ADMM_PENALTY  # ρ (H + ρI)⁻¹
        offset = self._negative_gradient / _ADMM_PENALTY - W0  # G/ρ − W₀
        V = self.xp.asarray(W0, copy=True)
        mask = None
        for step in range(1, _NUM_ADMM_STEPS + 1):
            current_sparsity = sparsity * (1 - (1 - step / _NUM_ADMM_STEPS) ** 3)
            mask = self._choose_kept_mask(abs(V), current_sparsity, two_of_four, is_last=step == _NUM_ADMM_STEPS)
            Z = V * mask

            # The arrays are updated in place, since allocating them costs as much as the matrix product.
            right_side = Z - V
            right_side += Z
            right_side += offset  # 2Z − V − W₀ + G/ρ
            update = right_side @ resolvent  # W − W₀
            update += W0  # W
            update -= Z  # W − Z
            update *= _OVER_RELAXATION  # α (W − Z)
            self.xp.add(V, update, out=V)
            del Z, right_side, update
        del resolvent, offset

        # Refine the weights on the final mask by conjugate gradients, and undo the scaling of the inputs.
        return self._refine_by_cg(V * mask, mask) / self._input_scales

    def start_elimination(self, columns: np.ndarray) -> Elimination:
        """Prepare `rank_units`. `columns[j]` holds the indices of the weight columns that unit j feeds."""
        inverse_hessian = self._invert_shifted_hessian()

        # Start from the unconstrained minimizer: one Newton step from the unpruned ("dense") weights.
        weights = self._scaled_dense_weights + self._negative_gradient @ inverse_hessian
        return Elimination(weights, inverse_hessian, columns)

    def measure_saliency(self, columns: np.ndarray) -> np.ndarray:
        """Return the error that removing each unit alone would cause. Row j of `columns` has the inputs of unit j."""
        return _compute_saliency(self.xp, self._scaled_dense_weights, self._invert_shifted_hessian(), columns)

    def fit_columns(self, columns: np.ndarray) -> Tensor:
        """Return the weights that minimize the quadratic if only the inputs in `columns` are used; all others are 0.

        The normal equations on these columns S are H_SS W_Sᵀ = H_S W₀ᵀ + G_Sᵀ, with the negative gradient G at W₀. The
        columns are numbered through all groups of a convolution.
        """
        weights = self.xp.zeros_like(self._scaled_dense_weights)
        for group, index in enumerate(_split_columns(self.xp, weights, columns)):
            rows = self._hessian[group][index]
            right_side = rows @ self._scaled_dense_weights[group].mT + self._negative_gradient[group].mT[index]
            weights[group][:, index] = self.xp.linalg.solve(rows[:, index], right_side).mT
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
        """Return a mask that is False for the `fraction` of the weights with the lowest scores, and True for the rest.

        Pruning proceeds in rounds with a growing `fraction`, and calls this method once per round.

        **Arguments:**
        - `scores`: a score for each weight, of shape (groups, outputs, inputs). Only grouped convolutions have several
          groups.
        - `two_of_four`: whether the two largest of every four consecutive scores are always kept.
        - `is_last`: whether this is the last round, in which the fraction must be exact.
        """
        xp = self.xp
        group_count = len(scores)
        if two_of_four:
            is_top_two = _mark_two_largest(xp, scores)
            if is_last:  # The final mask is the 2:4 pattern itself, which removes exactly half of the weights.
                return is_top_two

            # Before the last round, infinite scores ensure that the two largest of every four are not removed.
            scores = xp.where(is_top_two, math.inf, scores)
        elif group_count > 1:
            # Make the groups comparable: divide the scores by the norm of their group's unpruned weights. The scale of
            # a group says little about its importance, since a normalization layer may undo that scale.
            unpruned_weights = self._scaled_dense_weights
            group_norms = xp.sqrt((unpruned_weights**2).sum((1, 2)))[:, None, None]
            scores = scores / (group_norms + xp.finfo(scores.dtype).tiny)

        if is_last:
            return _mask_lowest_scores(xp, scores, fraction)

        # In earlier rounds, an approximate threshold suffices.
        return scores >= _estimate_quantile(scores, fraction)

    def _refine_by_cg(self, weights: Tensor, mask: Tensor) -> Tensor:
        """Lower the layer's least-squares error by a few steps of conjugate gradients on the weights in `mask`.

        The error is a quadratic in the weights W, with the Hessian H. If G is its negative gradient at the unpruned
        weights W₀, then its negative gradient at W is G + (W₀ − W) H. Each row of W belongs to one output, and is an
        independent problem with its own step length.
        """
        W0 = self._scaled_dense_weights
        residual = (self._negative_gradient + (W0 - weights) @ self._hessian) * mask
        improve_by_batched_cg(
            self.xp,
            multiply=lambda rows: (rows @ self._hessian) * mask,
            dot=lambda first, second: (first * second).sum(-1)[..., None],
            x=weights,
            residual=residual,
            max_steps=_NUM_CG_STEPS,
        )
        return weights


def _compute_saliency(xp: ModuleType, weights: Tensor, inverse: Tensor, columns: np.ndarray) -> np.ndarray:
    """Return tr W_S ((H⁻¹)_SS)⁻¹ W_Sᵀ for each row S of `columns`: the error after the best removal of these inputs."""
    group, index = (xp.asarray(part, device=weights.device) for part in np.divmod(columns, weights.shape[-1]))
    outgoing = weights.mT[group, index]
    blocks = inverse[group[:, :, None], index[:, :, None], index[:, None, :]]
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
