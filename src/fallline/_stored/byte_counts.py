"""Up to 0.10.0, the state of a `Round` counted the bytes of all workers together, and not those of an average one."""

from collections.abc import Mapping

import numpy as np

__all__ = ["MEAN_BYTES_FIELD", "has_summed_bytes", "with_mean_bytes"]

MEAN_BYTES_FIELD = "mean_bytes"  # The header of each later checkpoint has it.

_NAMES = ("bytes_up", "bytes_down", ".state.bytes_up", ".state.bytes_down")


def has_summed_bytes(header: Mapping[str, object], arrays: Mapping[str, object]) -> bool:
    """Tell whether a checkpoint has such counts. A federation, whose state notes unanswered requests, had none."""
    return MEAN_BYTES_FIELD not in header and ".state.bytes_up" in arrays and ".state.unanswered" not in arrays


def with_mean_bytes(arrays: Mapping[str, np.ndarray], num_workers: int) -> dict[str, np.ndarray]:
    """Divide the counts in a checkpoint's arrays, or in its history, by the number of workers."""
    return {name: np.asarray(array / num_workers) if name in _NAMES else array for name, array in arrays.items()}
