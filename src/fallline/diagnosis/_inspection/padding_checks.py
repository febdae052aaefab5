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

    `predictions` are those for the whole batch, with the classes on the last axis, and `predict` computes them for
    another batch. `tolerance` is the relative change that rounding can cause. If the padding matters, it is also moved
    to the other side, which shows whether the side is to blame.
    """
    # `is_text` has the shape (examples, tokens), and is False at padding. The predictions must split evenly by example.
    is_text = _find_text_mask(batch)
    if is_text is None or predictions[..., 0].size % len(is_text):
        return

    row = int(np.argmin(is_text.sum(axis=1)))
    text_positions = np.flatnonzero(is_text[row])
    padding = np.flatnonzero(~is_text[row])
    is_contiguous = len(text_positions) > 1 and np.ptp(text_positions) < len(text_positions)
    if not padding.size or not is_contiguous:
        return

    class_count = predictions.shape[-1]

    def predict_row(positions: np.ndarray) -> np.ndarray | None:
        """Return the predictions, one row for each target, for the example with only its tokens at `positions`."""
        result = predict(_make_single_example_batch(batch, is_text.shape, row, positions, text_positions))
        if result is None or result.shape[-1] != class_count:
            return None
        return result.reshape(_NUM_EXAMPLE_COPIES, -1, class_count)[0].astype(float)

    unpadded = predict_row(text_positions)
    padded = predictions.reshape(len(is_text), -1, class_count)[row].astype(float)

    # A change counts if it is a sizable part of the usual spread between predictions, and above rounding.
    prediction_spread = np.sqrt(np.mean(np.var(predictions.reshape(-1, class_count).astype(float), axis=0)))
    rounding_error = tolerance * np.sqrt(np.mean(np.square(predictions, dtype=float)))
    threshold = max(_MAX_HARMLESS_CHANGE * prediction_spread, rounding_error)
    change = _measure_padding_effect(padded, unpadded, text_positions[0], len(padding))
    if not change > threshold > 0:
        return

    is_padded_left = text_positions[0] > 0
    side, other_side = ("left", "right") if is_padded_left else ("right", "left")
    sentence = (
        f"without its {len(padding)} tokens of padding on the {side}, an example's prediction changes by {change:.2g}, "
        f"where predictions differ by {prediction_spread:.2g}"
    )
    advice = "pass the attention mask on and pool with it; check the pad_token_id of the model's configuration"

    with_padding_moved = predict_row(
        np.concatenate([text_positions, padding] if is_padded_left else [padding, text_positions])
    )
    if (
        _measure_padding_effect(with_padding_moved, unpadded, 0 if is_padded_left else len(padding), len(padding))
        <= threshold
    ):
        sentence += f"; with the padding on the {other_side} it does not"
        advice = f"pad on the {other_side}, or compute the position_ids and the pooled token from the attention mask"
    yield make_fault_sign("predictions depend on the padding", sentence, advice)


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
    """Return a boolean matrix (examples, tokens) that is True at text and False at padding; None if that is unknown.

    An attention mask is recognized by its content: it has only zeros and ones, leaves some text in every row, and
    covers a single repeated token where it is 0. Only integer tokens count, since speech models do see their padding.
    """
    matrices = {
        path: batch_array_to_numpy(array)
        for path, array in arrays_by_path(batch).items()
        if array.ndim == 2 and not getattr(array, "is_sparse", False) and "label" not in path and "decoder" not in path
    }
    masks = [matrix.astype(bool) for matrix in matrices.values() if np.isin(matrix, (0, 1)).all()]
    for path, tokens in matrices.items():
        # Skip matrices that cannot be tokens: floats, negative numbers, and the masks themselves.
        if tokens.dtype.kind not in "iu" or not tokens.size or tokens.min() < 0 or tokens.max() <= 1:
            continue
        for mask in masks:
            if mask.shape == tokens.shape and mask.any(axis=1).all() and len(np.unique(tokens[~mask])) == 1:
                return mask

        # No mask fits; it may have been forgotten, or be 1 everywhere. Guess the padding from the tokens.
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
    """Batch `_NUM_EXAMPLE_COPIES` copies of the example `row`, with only the token `positions`, in that order.

    `shape` is (examples, tokens). Arrays of that shape are cut to `positions`, except those of a decoder; other arrays
    with a row per example are only repeated. `text_mask` has the row's positions that are not padding.
    """

    def select(path: str, array: PyTree) -> PyTree:
        """Return the new version of one array, computed in NumPy and converted back to its original type."""
        if not array.ndim or len(array) != shape[0]:
            return array
        values = batch_array_to_numpy(array)[[row] * _NUM_EXAMPLE_COPIES]
        if values.shape[1:2] != shape[1:] or "decoder" in path:
            return convert_to_match(values, array)
        # Labels that count beyond the text are those of a decoder, which happen to be as long as the source.
        if "label" in path and values.dtype.kind == "i" and np.any(np.delete(values, text_mask, axis=1) > 0):
            return convert_to_match(values, array)
        return convert_to_match(values[:, positions], array)

    return map_arrays(select, batch)
