"""Stored results of finished submodules, so that pruning all layers costs about one forward pass and not one each."""

from __future__ import annotations

import contextlib
import functools
import math
import tempfile
from collections.abc import Callable, Generator, Mapping
from pathlib import Path
from typing import NamedTuple

from ...core.models.tensors import arrays_by_path, import_torch, is_tensor, map_arrays
from .network import Model, Tensor

# bytes; further activations wait in temporary files, so that memory does not grow with the data
_MAX_IN_MEMORY_BYTES = 2**25


class _StoredResult(NamedTuple):
    """A submodule's result with placeholders that take no memory, and its tensors or their file."""

    placeholder_tree: object
    tensors: dict[str, Tensor] | Path | None = None
    nbytes: int = 0


class ActivationCache:
    """The results of the submodules of `module`, for each batch."""

    def __init__(self, module: Model):
        self.module = module
        self._results: dict[int, dict[str, _StoredResult]] = {}
        self._folder: tempfile.TemporaryDirectory | None = None
        self._num_files = 0
        self._bytes_in_memory = 0

    @contextlib.contextmanager
    def skipping(self, batch: int, skip_plan: Mapping[str, bool]) -> Generator[None]:
        """Return a context for one forward pass, in which submodules return their cached results instead of running.

        **Arguments:**
        - `batch`: the index of the batch. Each batch has its own cache.
        - `skip_plan`: its keys name the submodules to cache. Each runs once, and is skipped in later passes.
          Its values matter only after the pass: True keeps the cached result, and False keeps only its shape.
        """
        stored_results = self._results.setdefault(batch, {})

        # Submodules that earlier passes have cached are skipped too, even if this plan does not name them.
        submodules = {name: self.module.get_submodule(name) for name in (*stored_results, *skip_plan)}
        original_forwards = {name: submodule.forward for name, submodule in submodules.items()}

        def replay_or_run(name: str, forward: Callable, /, *args: object, **kwargs: object) -> object:
            """Return the stored result of a submodule, or compute and store it."""
            if name in stored_results:
                return _copy_stored_result(stored_results[name])
            result = forward(*args, **kwargs)
            stored_results[name] = self._store(result)
            return result

        # Each `forward` is replaced for the time of the pass.
        for name, submodule in submodules.items():
            submodule.forward = functools.partial(replay_or_run, name, original_forwards[name])
        try:
            yield
        finally:
            for name, submodule in submodules.items():
                submodule.forward = original_forwards[name]
        self._release_unused_results(stored_results, skip_plan)

    def _release_unused_results(self, results: dict[str, _StoredResult], skip_plan: Mapping[str, bool]) -> None:
        """Free the results that are no longer read. A submodule that is still skipped keeps its placeholders."""
        for name in [name for name in results if not skip_plan.get(name)]:
            result = results.pop(name)
            self._bytes_in_memory -= result.nbytes
            if isinstance(result.tensors, Path):
                result.tensors.unlink()
            if name in skip_plan:
                results[name] = _StoredResult(result.placeholder_tree)

    def clear(self) -> None:
        """Forget all results, and delete their files."""
        self._results.clear()
        self._bytes_in_memory = 0
        if self._folder is not None:
            self._folder.cleanup()
            self._folder = None

    def _store(self, result: object) -> _StoredResult:
        """Store a submodule's result in memory, or in a file once the total would exceed `_MAX_IN_MEMORY_BYTES` bytes.

        The returned record has the result's structure with placeholders, the tensors or their file, and the bytes that
        they take in memory.
        """
        placeholders = map_arrays(_make_placeholder, result)
        tensors = {path: array for path, array in arrays_by_path(result).items() if is_tensor(array)}
        nbytes = sum(tensor.nbytes for tensor in tensors.values())
        if self._bytes_in_memory + nbytes <= _MAX_IN_MEMORY_BYTES:
            self._bytes_in_memory += nbytes
            return _StoredResult(placeholders, {path: tensor.clone() for path, tensor in tensors.items()}, nbytes)

        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="fallline-")
        self._num_files += 1
        file = Path(self._folder.name, str(self._num_files))
        try:
            import_torch().save(tensors, file)
        except (OSError, RuntimeError) as error:  # PyTorch reports a full disk as a RuntimeError
            raise OSError(
                f"the activations cannot be written to the disk of {file.parent.parent}, which may be full. "
                "Free some space, set TMPDIR to a folder on another disk, or give fewer batches"
            ) from error
        return _StoredResult(placeholders, file)


def _make_placeholder(_: str, array: Tensor) -> Tensor:
    """Return NaN in the shape of a floating tensor, so that a value which is read after all cannot go unnoticed."""
    if is_tensor(array) and array.is_floating_point():
        return array.new_full((), math.nan).expand(array.shape)
    return array


def _copy_stored_result(result: _StoredResult) -> object:
    """Return a copy of a stored result, since the model may change it in place."""
    is_file = isinstance(result.tensors, Path)
    tensors: Tensor = import_torch().load(result.tensors, weights_only=True) if is_file else result.tensors or {}
    return map_arrays(lambda path, a: tensors.get(path, a).clone() if is_tensor(a) else a, result.placeholder_tree)
