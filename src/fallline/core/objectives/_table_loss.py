"""Frames and sparse matrices as data of a `FiniteSum`: solvers get plain arrays, and the loss gets its tables back."""

from __future__ import annotations

import copy
import itertools
import sys
import warnings
from collections.abc import Callable, Sequence

import jax
from jaxtyping import PyTree

from .._warning_filters import recorded_warnings
from ..arrays import inputs
from ..arrays._sparse import is_jax_sparse, is_sparse
from ..errors import InputError, is_traced
from ._frame_rows import FrameRows, NamedColumns, is_frame
from ._sparse_rows import BatchedRows, SparseRows

__all__ = ["TableLoss", "cast_problem", "encode_tables", "has_frames", "has_uneven_sparse_rows", "read_exact_data"]

_Reader = FrameRows | SparseRows | BatchedRows


class TableLoss:
    """The user's `loss` as a function of encoded rows. `readers` is a tree like the data, with None for an array.

    A table can be read in several forms. The first call tries them in turn, and later calls keep those that worked.
    """

    def __init__(self, loss: Callable[..., PyTree], readers: PyTree):
        self.__wrapped__ = loss  # Its signature says whether it takes a key.
        self.__name__ = getattr(loss, "__name__", type(loss).__name__)
        self.readers = readers
        self.forms: Sequence[str] | None = None

    def __call__(self, x: PyTree, batch: PyTree, *args: PyTree, **kwargs: PyTree) -> PyTree:
        if self.forms is not None:
            return self.__wrapped__(x, self._decode(batch, self.forms), *args, **kwargs)

        errors = []
        for forms in itertools.product(*(reader.forms for reader in jax.tree.leaves(self.readers))):
            try:
                with recorded_warnings() as caught:  # Those of a form that fails would mislead.
                    losses = self.__wrapped__(x, self._decode(batch, forms), *args, **kwargs)
            except Exception as error:  # Each library refuses a name as an index in its own way.
                errors.append(error)
                continue
            self.forms = forms
            for warning in caught:
                warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
            return losses
        raise self._choose_error(errors)

    def _decode(self, batch: PyTree, forms: Sequence[str]) -> PyTree:
        remaining_forms = iter(forms)

        def decode(reader: _Reader | None, rows: PyTree) -> PyTree:
            return rows if reader is None else reader.decode(rows, next(remaining_forms))

        return jax.tree.map(decode, self.readers, batch, is_leaf=lambda node: node is None)

    def _choose_error(self, errors: list[Exception]) -> Exception:
        """Return the error of the form that the loss was written for, or raise one about a frame that is no matrix."""
        frames = [reader for reader in jax.tree.leaves(self.readers) if isinstance(reader, FrameRows)]
        if not frames:
            return errors[0]

        # An error that names this class shows that the loss has taken it for a matrix.
        for error in reversed(errors):
            if isinstance(error, InputError) or NamedColumns.__name__ not in str(error):
                return error
        for frame in frames:
            frame.check_all_columns()
        return errors[0]


def encode_tables(
    loss: Callable[..., PyTree], data: PyTree, batch_size: int | None
) -> tuple[Callable[..., PyTree], PyTree]:
    """Return a loss and data in which arrays stand for the frames and the sparse matrices, if there are any."""
    torch = sys.modules.get("torch")
    if torch is not None and type(data) is torch.utils.data.TensorDataset:
        data = data.tensors
    nodes, structure = jax.tree.flatten(
        data, is_leaf=lambda node: is_jax_sparse(node) or inputs.is_list_of_numbers(node)
    )
    readers = [_choose_reader(node, batch_size) for node in nodes]
    if not any(readers):
        return loss, data
    arrays = [node if reader is None else reader.encode(node) for reader, node in zip(readers, nodes, strict=True)]
    return TableLoss(loss, structure.unflatten(readers)), structure.unflatten(arrays)


def read_exact_data(problem: PyTree, *, for_jax: bool = True) -> PyTree:
    """Return the data of a sum, in which each frame has the integers that a run's precision would round."""
    return _map_frames(lambda reader, rows: reader.attach_integers(rows, for_jax=for_jax), problem)


def cast_problem[Problem](problem: Problem) -> Problem:
    """Round the arrays of a problem to the run's precision. A frame warns later, about the columns that are read."""

    def round_frame(reader: FrameRows, rows: PyTree) -> PyTree:
        with recorded_warnings():
            return inputs.cast_to_run_precision(reader.attach_integers(rows, for_jax=True))

    def round_frames(node: PyTree) -> PyTree:
        if not has_frames(node):
            return node
        rounded = copy.copy(node)
        object.__setattr__(rounded, "data", _map_frames(round_frame, node))
        return rounded

    return inputs.cast_to_run_precision(jax.tree.map(round_frames, problem, is_leaf=has_frames))


def has_frames(problem: object) -> bool:
    """Tell whether a problem is a sum with a frame among its data."""
    loss = getattr(problem, "__dict__", {}).get("loss")
    readers = jax.tree.leaves(loss.readers) if isinstance(loss, TableLoss) else []
    return any(isinstance(reader, FrameRows) for reader in readers)


def _map_frames(function: Callable[[FrameRows, PyTree], PyTree], problem: PyTree) -> PyTree:
    """Return the data of a sum, with `function(reader, rows)` in the place of the rows of each frame."""

    def convert(reader: _Reader | None, rows: PyTree) -> PyTree:
        return function(reader, rows) if isinstance(reader, FrameRows) and not is_frame(rows) else rows

    if not has_frames(problem):
        return problem.data
    return jax.tree.map(convert, problem.loss.readers, problem.data, is_leaf=lambda node: node is None)


def _choose_reader(node: PyTree, batch_size: int | None) -> _Reader | None:
    if is_jax_sparse(node) and node.n_batch:
        return BatchedRows()
    if is_sparse(node) and not is_traced(node):
        return SparseRows(node, batch_size)
    return FrameRows(node) if is_frame(node) else None


def has_uneven_sparse_rows(problem: object) -> bool:
    """Tell whether a sum has sparse rows of very different lengths, of which a large block must not repeat a few."""
    loss = getattr(problem, "loss", None)
    readers = jax.tree.leaves(loss.readers) if isinstance(loss, TableLoss) else []
    return any(isinstance(reader, SparseRows) and reader.is_uneven for reader in readers)
