"""Read batches from a loader, and alter them for control experiments: shuffled labels, standardized inputs.

The loss gets a batch as it is. Only the controls guess which part is the labels, and are left out where that fails.
"""

from __future__ import annotations

import functools
import itertools
import operator
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import numpy as np
import numpy.typing as npt
from jaxtyping import PyTree

from ..core.arrays import trees
from ..core.errors import InputError, warn_user
from ..core.models import Model, as_array, as_tensor, is_tensor
from ..core.models.model import Vector
from ..core.models.pytree_model import PytreeModel
from ..core.models.tensors import Tensor, arrays_by_path, map_arrays
from ..core.objectives._narrowed_integers import IntegerCheck

__all__ = [
    "batch_array_to_numpy",
    "convert_to_match",
    "count_batch_examples",
    "find_label_paths",
    "measure_input_scale_ratio",
    "read_batches",
    "reshuffle_examples",
    "shuffle_labels",
    "standardize_arrays_at",
    "standardize_uneven_inputs",
]

# ratio of the sizes of inputs (LeCun et al., Efficient BackProp, 1998, 4.3: they should be equal)
MAX_INPUT_SCALE_RATIO = 30.0

# At least so many batches and so many examples are read: the loss of fewer is too noisy to compare trials by.
_MIN_BATCHES = 64
_MIN_EXAMPLES = 2048
_MAX_BYTES = 2**30  # of all batches that are read, since they stay in memory
_NUM_SAMPLED_ENTRIES = 10**5  # of a long vector, which give its median or its root mean square

_LABEL_PATTERN = re.compile(r"label|target|(start|end)_positions|[.'](y|class(es)?)\b", re.IGNORECASE)
_EXPECTED_BATCHES = "a sequence of batches, or a loader"

_MIN_USABLE_BATCHES = 3  # that a diagnosis needs


def read_batches(
    batches: object, model: Model, max_batches: int, is_out_of_time: Callable[[], bool], *, reads_all: bool
) -> list[PyTree]:
    """Copy the first batches from a loader or a sequence, and check that the loss works on each.

    Reading ends once there are 64 batches and 2,048 examples, or `max_batches` batches. From three batches on, it also
    ends at 1 GB, or when `is_out_of_time()` reports the time limit. A last batch that is smaller than all others is
    dropped, provided that three batches remain. With `reads_all`, reading ends early only at 1 GB, or at `max_batches`
    if the loader has no length, and then warns.

    **Raises:** `InputError` if `batches` is not an iterable of batches, or if the loss fails on a batch.
    """
    is_scalar_array = getattr(batches, "ndim", None) == 0
    if not isinstance(batches, Iterable) or isinstance(batches, str | Mapping) or is_scalar_array:
        raise InputError("batches", got=trees.describe_array(batches), expected=_EXPECTED_BATCHES)

    copies = _copy_first_batches(batches, model, max_batches, is_out_of_time, reads_all=reads_all)
    if not copies:
        raise InputError("batches", got="no batch", expected=_EXPECTED_BATCHES)

    *earlier_batches, last_batch = copies
    can_spare_last_batch = not reads_all and len(earlier_batches) >= _MIN_USABLE_BATCHES
    if can_spare_last_batch and count_batch_examples(last_batch) < min(map(count_batch_examples, earlier_batches)):
        copies.pop()

    for i, batch in enumerate(copies):
        model.check(batch, f"batches[{i}]")
    if isinstance(model, PytreeModel):
        check_integers = IntegerCheck("loss", "a function", functools.partial(model.uncompiled_loss, seed=0), model.x)
        for batch in copies:
            check_integers(batch)
    return copies


def _copy_first_batches(
    loader: Iterable[PyTree], model: Model, max_batches: int, is_out_of_time: Callable[[], bool], *, reads_all: bool
) -> list[PyTree]:
    """Copy batches from `loader` until there are enough, or until the memory or the time for them is used up."""
    copy_batch, preserving_random_state = model.kept, model.random_state_kept
    copies: list[PyTree] = []
    byte_count = 0
    example_count = 0
    max_all_batches = max(max_batches, operator.length_hint(loader)) if reads_all else None

    # Iterating over a shuffling loader would advance the user's random generators.
    with preserving_random_state(loader):
        for i, original in enumerate(itertools.islice(iter(loader), None if reads_all else max_batches)):
            if reads_all and (byte_count > _MAX_BYTES or i == max_all_batches):
                reason = "they fill 1 GB" if byte_count > _MAX_BYTES else "the loader has no length; pass a list"
                warn_user(f"Only the first {i} batches are used, since {reason}.")
                break

            batch = copy_batch(original, f"batches[{i}]")
            copies.append(batch)
            byte_count += sum(array.nbytes for array in _dense_arrays_by_path(batch).values())
            example_count += count_batch_examples(batch)

            # Stop at the desired amount of data, which makes the loss precise enough to compare trials.
            if not reads_all and len(copies) >= _MIN_BATCHES and example_count >= _MIN_EXAMPLES:
                break

            # If memory or time runs out, stop earlier, but only with the few batches that any diagnosis needs.
            if not reads_all and len(copies) >= _MIN_USABLE_BATCHES and (byte_count > _MAX_BYTES or is_out_of_time()):
                break
    return copies


def count_batch_examples(batch: PyTree) -> int:
    """Return the number of examples in a batch: the length of its first array, or of a list of other things."""
    for array in arrays_by_path(batch).values():
        if array.ndim:
            return len(array)
    return len(batch) if isinstance(batch, list) else 1


def _dense_arrays_by_path(batch: PyTree) -> dict[str, Tensor]:
    """Return the arrays of a batch by their paths, without scalars and sparse tensors."""
    arrays = arrays_by_path(batch).items()
    return {path: array for path, array in arrays if array.ndim and not getattr(array, "is_sparse", False)}


def _is_floating(array: Tensor) -> bool:
    return array.is_floating_point() if is_tensor(array) else trees.is_floating(array)


def batch_array_to_numpy(array: Tensor) -> np.ndarray:
    """Convert an array of a batch, of any library, to NumPy."""
    return as_array(array) if is_tensor(array) else np.asarray(array)


def convert_to_match(values: np.ndarray, template: Tensor) -> Tensor:
    """Convert values to the library, the device and the dtype of an array of a batch."""
    if is_tensor(template):
        return as_tensor(values).to(template.device, template.dtype)
    return values.astype(template.dtype)


def replace_arrays(batch: PyTree, new_values: Mapping[str, np.ndarray]) -> PyTree:
    """Return a batch with new values in the arrays at some paths."""
    return map_arrays(
        lambda path, array: convert_to_match(new_values[path], array) if path in new_values else array, batch
    )


def find_label_paths(batch: PyTree) -> list[str]:
    """Return the paths of the arrays that are named as labels, or else of all after the first entry of a sequence."""
    paths = list(_dense_arrays_by_path(batch))
    named = [path for path in paths if _LABEL_PATTERN.search(path)]
    if named or not isinstance(batch, list | tuple):
        return named
    return [path for path in paths if not path.startswith("[0]")]


def shuffle_labels(batch: PyTree, seed: int) -> PyTree | None:
    """Return the batch with its labels shuffled and its inputs unchanged, or None if no shuffle changes the batch.

    The labels are found by their names or their position. The batch of a language model may be only a matrix of tokens,
    in which the next token is the label. Then each column of that matrix is shuffled separately.
    """
    arrays = _dense_arrays_by_path(batch)
    label_paths = find_label_paths(batch)
    if not label_paths and len(arrays) == 2:  # of two arrays with unknown names, the second holds the labels
        label_paths = list(arrays)[1:]
    generator = np.random.default_rng(seed)

    if label_paths:
        row_counts = {len(arrays[path]) for path in label_paths}
        if len(row_counts) > 1:
            return None
        (row_count,) = row_counts
        new_order = _draw_derangement(row_count, generator)
        shuffled = {path: batch_array_to_numpy(arrays[path])[new_order] for path in label_paths}
    else:
        if not arrays:
            return None
        token_path, tokens = next(iter(arrays.items()))
        if tokens.ndim != 2 or _is_floating(tokens):
            return None
        shuffled = {token_path: generator.permuted(batch_array_to_numpy(tokens), axis=0)}

    is_unchanged = all(np.array_equal(values, batch_array_to_numpy(arrays[path])) for path, values in shuffled.items())
    return None if is_unchanged else replace_arrays(batch, shuffled)


def _draw_derangement(size: int, generator: np.random.Generator) -> np.ndarray:
    """Return a random permutation of `range(size)` that moves every index, if there are at least two."""
    # Arrange the indices in a random cycle, and map each index to the one before it.
    cycle = generator.permutation(size)
    predecessors = np.empty_like(cycle)
    predecessors[cycle] = np.roll(cycle, 1)
    return predecessors


def _concatenate_inputs(batches: Sequence[PyTree]) -> dict[str, np.ndarray]:
    """Concatenate each floating-point input over all batches, and return the results by their paths in a batch.

    A table of shape (examples, columns) keeps its columns. Any other array becomes a vector with a sample of its
    entries. Labels are left out, and so are inputs whose scale is meaningless.
    """
    arrays_by_batch = [_dense_arrays_by_path(batch) for batch in batches]
    label_paths = find_label_paths(batches[0])
    inputs: dict[str, np.ndarray] = {}
    for path, first_array in arrays_by_batch[0].items():
        if path in label_paths or not _is_floating(first_array):
            continue
        parts = [batch_array_to_numpy(arrays[path]) for arrays in arrays_by_batch if path in arrays]
        is_table = first_array.ndim == 2 and len({part.shape[1:] for part in parts}) == 1
        values = np.concatenate(parts if is_table else [sample_entries(part.ravel()) for part in parts])
        if _has_meaningful_scale(values):
            inputs[path] = values.astype(np.float64)
    return inputs


def sample_entries(vector: Vector, count: int = _NUM_SAMPLED_ENTRIES) -> Vector:
    """Return about `count` evenly spaced entries of a long vector, or all entries of a short one."""
    stride = (len(vector) // count) | 1  # rows often have an even length, so an even stride would miss many columns
    return vector[::stride]


def _has_meaningful_scale(values: np.ndarray) -> bool:
    """Return whether an input is real and finite, and is not just a binary indicator of zeros and ones."""
    if not np.isrealobj(values) or not np.isfinite(values).all():
        return False
    return bool(np.any((values != 0) & (values != 1)))


def measure_input_scale_ratio(batches: Sequence[PyTree]) -> tuple[float, str]:
    """Return the largest ratio between the sizes of the inputs, or between their size and 1, and a sentence on it."""
    ratios = (_measure_scale_ratio(f"batch{path}", values) for path, values in _concatenate_inputs(batches).items())
    return max(ratios, default=(1.0, ""))  # tokens have no size


def _measure_scale_ratio(name: str, values: np.ndarray) -> tuple[float, str]:
    """Measure how badly an input is scaled, and return a ratio together with a sentence that describes it.

    A size is a root mean square. If one column of a table is far larger than the median column, the ratio compares
    these two sizes. Otherwise the ratio is max(size, 1 / size) for the whole array.
    """
    if values.ndim == 2:
        column_sizes = np.sqrt(np.mean(np.square(values), axis=0))
        nonzero_sizes = np.where(column_sizes > 0, column_sizes, np.nan)
        largest_column = int(np.nanargmax(nonzero_sizes))
        ratio = float(nonzero_sizes[largest_column] / np.nanmedian(nonzero_sizes))
        if ratio >= MAX_INPUT_SCALE_RATIO:
            return ratio, f"{name}[:, {largest_column}] is {ratio:.3g} times as large as most columns"

    size = float(np.sqrt(np.mean(np.square(values))))
    return max(size, 1 / size), f"{name} has the size {size:.3g} (root mean square)"


def _shift_and_scale(
    batches: Sequence[PyTree], moments: Mapping[str, tuple[npt.ArrayLike, npt.ArrayLike]]
) -> list[PyTree]:
    """Shift and scale some arrays of each batch. `moments` has the mean and the standard deviation for their paths."""

    def standardize(path: str, array: Tensor) -> Tensor:
        if path not in moments:
            return array
        mean, deviation = moments[path]
        return convert_to_match(np.divide(np.subtract(batch_array_to_numpy(array), mean), deviation), array)

    return [map_arrays(standardize, batch) for batch in batches]


def standardize_uneven_inputs(batches: Sequence[PyTree]) -> list[PyTree]:
    """Return the batches with mean 0 and standard deviation 1 in each input whose size is uneven, column by column."""
    moments: dict[str, tuple[npt.ArrayLike, npt.ArrayLike]] = {}
    for path, values in _concatenate_inputs(batches).items():
        ratio, _ = _measure_scale_ratio(path, values)
        if ratio >= MAX_INPUT_SCALE_RATIO:
            deviations = values.std(axis=0)
            moments[path] = values.mean(axis=0), np.where(deviations > 0, deviations, 1)
    return _shift_and_scale(batches, moments)


def standardize_arrays_at(batches: Sequence[PyTree], paths: Collection[str]) -> list[PyTree]:
    """Return the batches with mean 0 and standard deviation 1 over all entries of the arrays at some paths."""
    moments: dict[str, tuple[npt.ArrayLike, npt.ArrayLike]] = {}
    for path in paths:
        values = np.concatenate([batch_array_to_numpy(arrays_by_path(batch)[path]).ravel() for batch in batches])
        moments[path] = values.mean(dtype=float), values.std(dtype=float) or 1.0
    return _shift_and_scale(batches, moments)


def reshuffle_examples(batches: Sequence[PyTree]) -> list[PyTree]:
    """Return batches of the same sizes, with the examples shuffled across all of them.

    If the batches cannot be concatenated, only their order is shuffled.
    """
    generator = np.random.default_rng(0)
    arrays_by_batch = [_dense_arrays_by_path(batch) for batch in batches]
    sizes = [count_batch_examples(batch) for batch in batches]
    paths = list(arrays_by_batch[0])

    # The batches can be concatenated on two conditions. First, every array must have one row for each example.
    arrays_and_sizes = zip(arrays_by_batch, sizes, strict=True)
    has_row_per_example = all(
        len(array) == size for batch_arrays, size in arrays_and_sizes for array in batch_arrays.values()
    )

    # Second, the arrays at one path, such as "image", must have the same shape of a row in all batches.
    row_shapes_by_path = ({tuple(batch_arrays[path].shape[1:]) for batch_arrays in arrays_by_batch} for path in paths)
    if not has_row_per_example or any(len(distinct_shapes) > 1 for distinct_shapes in row_shapes_by_path):
        return [batches[i] for i in generator.permutation(len(batches))]

    # Concatenate the batches, and deal the shuffled rows out to batches of the original sizes.
    concatenated_by_path = {
        path: np.concatenate([batch_array_to_numpy(batch_arrays[path]) for batch_arrays in arrays_by_batch])
        for path in paths
    }
    rows_by_batch = np.split(generator.permutation(sum(sizes)), np.cumsum(sizes)[:-1])
    return [
        replace_arrays(batch, {path: concatenated[rows] for path, concatenated in concatenated_by_path.items()})
        for batch, rows in zip(batches, rows_by_batch, strict=True)
    ]
