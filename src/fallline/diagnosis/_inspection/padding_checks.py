"""Check that a model's prediction for a text depends neither on its padding nor on the side of the padding."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from jaxtyping import PyTree

from ...core.models.tensors import arrays_by_path, map_arrays
from ..batches import batch_array_to_numpy, convert_to_match
from .signs import FaultSign, make_fault_sign

_MAX_HARMLESS_CHANGE = (
    0.25  # of the deviation between predictions; convolutions that reach into the padding change far less
)
_NUM_EXAMPLE_COPIES = 2  # of the example: a batch of one loses its axis in `squeeze`
_MIN_PADDING_LENGTH = 3  # equal tokens at the end of a row, from which they count as padding where no mask says so


def check_padding_invariance(
    batch: PyTree, predictions: np.ndarray, predict: Callable[[PyTree], np.ndarray | None], tolerance: float
) -> Iterator[FaultSign]:
    """Yield a sign if the prediction for the shortest text of a batch changes when its padding is removed.

    **Arguments:**
    - `predictions`: the predictions for the whole `batch`, with the classes on the last axis.
    - `predict`: computes the predictions for another batch.
    - `tolerance`: the relative change that rounding can cause.
    """
    # `is_text` has the shape (examples, tokens), and is False at padding. The predictions must split evenly by example.
    is_text = _find_text_mask(batch)
    if is_text is None or predictions[..., 0].size % len(is_text) != 0:
        return

    row = int(np.argmin(is_text.sum(axis=1)))
    text_positions = np.flatnonzero(is_text[row])
    padding_positions = np.flatnonzero(~is_text[row])
    padding_length = len(padding_positions)
    is_contiguous = len(text_positions) > 1 and np.ptp(text_positions) < len(text_positions)
    if not padding_length or not is_contiguous:
        return

    class_count = predictions.shape[-1]

    def predict_row(positions: np.ndarray) -> np.ndarray | None:
        """Return the predictions for the shortest text, when it consists of only the tokens at `positions`."""
        result = predict(_make_single_example_batch(batch, is_text.shape, row, positions, text_positions))
        if result is None or result.shape[-1] != class_count:
            return None
        return result.reshape(_NUM_EXAMPLE_COPIES, -1, class_count)[0].astype(float)

    unpadded = predict_row(text_positions)
    padded = predictions.reshape(len(is_text), -1, class_count)[row].astype(float)
    prediction_spread, threshold = _measure_spread_and_threshold(predictions, tolerance)
    change = _measure_padding_effect(padded, unpadded, text_positions[0], padding_length)
    does_padding_matter = change > threshold > 0
    if not does_padding_matter:
        return

    if text_positions[0] > 0:
        side, other_side = "left", "right"
        swapped_positions = np.concatenate([text_positions, padding_positions])
        swapped_text_start = 0
    else:
        side, other_side = "right", "left"
        swapped_positions = np.concatenate([padding_positions, text_positions])
        swapped_text_start = padding_length
    sentence = (
        f"without its {padding_length} tokens of padding on the {side}, "
        f"an example's prediction changes by {change:.2g}, where predictions differ by {prediction_spread:.2g}"
    )
    advice = "pass the attention mask on and pool with it; check the pad_token_id of the model's configuration"

    # If padding on the other side is harmless, only the side is to blame.
    swapped = predict_row(swapped_positions)
    if _measure_padding_effect(swapped, unpadded, swapped_text_start, padding_length) <= threshold:
        sentence += f"; with the padding on the {other_side} it does not"
        advice = f"pad on the {other_side}, or compute the position_ids and the pooled token from the attention mask"
    yield make_fault_sign("predictions depend on the padding", sentence, advice)


def _measure_spread_and_threshold(predictions: np.ndarray, tolerance: float) -> tuple[float, float]:
    """Return the standard deviation between predictions, and the largest change of a prediction that is harmless.

    A change is harmless if it is a small part of that standard deviation, or within the relative `tolerance`.
    """
    class_count = predictions.shape[-1]
    spread = np.sqrt(np.mean(np.var(predictions.reshape(-1, class_count).astype(float), axis=0)))
    rounding_error = tolerance * np.sqrt(np.mean(np.square(predictions, dtype=float)))
    return spread, max(_MAX_HARMLESS_CHANGE * spread, rounding_error)


def _measure_padding_effect(
    padded: np.ndarray | None, unpadded: np.ndarray | None, start: int, padding_length: int
) -> float:
    """Return the root mean square difference of an example's predictions with and without padding, or NaN.

    There is one prediction for the example, or one for each token; the text then begins at row `start` of `padded`.
    """
    if padded is None or unpadded is None:
        return np.nan
    if len(padded) - len(unpadded) == padding_length:
        padded = padded[start : start + len(unpadded)]
    elif len(padded) != 1 or len(unpadded) != 1:
        return np.nan
    if padded.shape != unpadded.shape:
        return np.nan
    return float(np.sqrt(np.mean((padded - unpadded) ** 2)))


def _find_text_mask(batch: PyTree) -> np.ndarray | None:
    """Return a mask of shape (examples, tokens) that is True at text and False at padding, or None if it is unknown.

    The attention mask is recognized by its content. It has only zeros and ones, it leaves some text in every row, and
    all tokens that it hides are equal. Only integer tokens count, since speech models do see their padding.
    """
    matrices: dict[str, np.ndarray] = {}
    for path, array in arrays_by_path(batch).items():
        is_dense_matrix = array.ndim == 2 and not getattr(array, "is_sparse", False)
        if is_dense_matrix and "label" not in path and "decoder" not in path:
            matrices[path] = batch_array_to_numpy(array)
    masks = [matrix.astype(bool) for matrix in matrices.values() if np.isin(matrix, (0, 1)).all()]

    for path, tokens in matrices.items():
        # Tokens are nonnegative integers, and unlike a mask they include values above 1.
        can_be_tokens = tokens.dtype.kind in "iu" and tokens.size > 0 and tokens.min() >= 0 and tokens.max() > 1
        if not can_be_tokens:
            continue
        for mask in masks:
            if mask.shape == tokens.shape and mask.any(axis=1).all() and len(np.unique(tokens[~mask])) == 1:
                return mask

        # The attention mask is missing, or is 1 everywhere. Guess the padding from the tokens.
        if path.endswith("['input_ids']"):
            return _infer_text_mask(tokens)
    return None


def _infer_text_mask(tokens: np.ndarray) -> np.ndarray | None:
    """Return the mask of `_find_text_mask` from runs of one token that end at least half of the rows, or None."""
    last_token = np.bincount(tokens[:, -1]).argmax()
    is_trailing = np.cumprod(tokens[:, ::-1] == last_token, axis=1)[:, ::-1].astype(bool)
    lengths = is_trailing.sum(axis=1)
    if lengths.max() < _MIN_PADDING_LENGTH or 2 * np.count_nonzero(lengths) < len(tokens):
        return None
    if lengths.min() > 0:  # then the first of each run is an end token that also pads
        is_trailing[np.arange(len(tokens)), tokens.shape[1] - lengths] = False
    return ~is_trailing


def _make_single_example_batch(
    batch: PyTree, shape: tuple[int, ...], row: int, positions: np.ndarray, text_mask: np.ndarray
) -> PyTree:
    """Return a batch of `_NUM_EXAMPLE_COPIES` copies of one example, with only some of its tokens.

    **Arguments:**
    - `shape`: the shape (examples, tokens) of the input tokens in `batch`.
    - `row`: the index of the example.
    - `positions`: the positions of the tokens to keep, in their new order. The arrays of a decoder keep all positions.
    - `text_mask`: the indices of the example's positions that are not padding.
    """

    def select(path: str, array: PyTree) -> PyTree:
        """Return the new version of one array of the batch, in its original array type."""
        has_row_per_example = array.ndim and len(array) == shape[0]
        if not has_row_per_example:
            return array
        values = batch_array_to_numpy(array)[[row] * _NUM_EXAMPLE_COPIES]

        has_column_per_token = values.shape[1:2] == shape[1:]
        if not has_column_per_token or "decoder" in path:
            return convert_to_match(values, array)

        # Positive labels outside the text belong to a decoder whose sequences happen to be as long as the input.
        are_integer_labels = "label" in path and values.dtype.kind == "i"
        if are_integer_labels and np.any(np.delete(values, text_mask, axis=1) > 0):
            return convert_to_match(values, array)
        return convert_to_match(values[:, positions], array)

    return map_arrays(select, batch)
