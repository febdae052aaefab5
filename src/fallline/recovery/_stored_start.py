"""The start of a recovery whose algorithm has changed since its stored run began."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.checkpoints._identity import checkpoint_mismatch_error
from ..core.checkpoints.changed_runs import restart_if_changed
from ..core.checkpoints.saved_run import POINT_PATH, SavedRun
from ..core.running._job import current_job
from .low_rank._factorizations import balance_factors
from .problem import Recovery
from .structures import Factors, Vector

__all__ = ["StoredStart", "factor_shapes", "read_stored_start"]

_Shapes = list[tuple[int, ...]]
_DATA_ARGUMENTS = ("y", "rows", "columns", "values")  # of the functions that recover something


@dataclasses.dataclass(frozen=True)
class StoredStart:
    """A `point` in the user's variables. As an `x0`, it follows the changes of variables that are made for a run."""

    point: PyTree

    def __call__(self, problem: Recovery, key: Array) -> PyTree:
        with current_job() as job:
            is_transformed = bool(job.point_maps)
            to_user_variables = job.point_exporter()

        point = self.point
        if is_transformed and type(problem.structure) is Vector:  # Its change of variables is a full matrix.
            columns = [np.ravel(to_user_variables(unit.reshape(point.shape))) for unit in np.eye(point.size)]
            point = np.linalg.solve(np.column_stack(columns), point.ravel()).reshape(point.shape)
        elif is_transformed:
            point = self.divide_by_scales()

        def convert(array: np.ndarray) -> np.ndarray:
            real_dtype = problem.y.real.dtype
            return array.astype(np.result_type(real_dtype, np.complex64) if np.iscomplexobj(array) else real_dtype)

        return jax.tree.map(convert, point)

    def divide_by_scales(self) -> PyTree:
        """Return the point in the variables of the current run, if these differ from the user's only by scales."""
        with current_job() as job:
            scales = job.point_exporter()(jax.tree.map(np.ones_like, self.point))
        point = jax.tree.map(lambda array, scale: array / np.where(scale == 0, 1, scale), self.point, scales)
        return Factors._make(balance_factors(*map(np.asarray, point))) if isinstance(point, Factors) else point


def factor_shapes(shape: tuple[int, ...], rank: int, *, psd: bool = False) -> _Shapes:
    """Return the shapes of the two factors of a matrix, or that of its one factor."""
    return [(size, rank) for size in (shape[:1] if psd else shape)]


def read_stored_start(
    algorithm: str,
    options: Mapping[str, Any],
    shapes: _Shapes | None = None,
    find_column_units: Callable[[], np.ndarray] | None = None,
) -> StoredStart | None:
    """Apply `restart_if_changed` to the checkpoint among the `options`. The point's arrays must have these `shapes`.

    `find_column_units` returns what the call divides the columns by, if the user has asked to standardize them.
    """

    def read_start(saved: SavedRun) -> StoredStart:
        is_pair = isinstance(saved.x, dict) and saved.x.keys() == {"left", "right"}
        point = Factors(**saved.x) if is_pair else saved.x
        if shapes is not None and [np.shape(array) for array in jax.tree.leaves(point)] != shapes:
            raise checkpoint_mismatch_error(saved.path.parent, "start")

        # A compiled run may have stored only the point of its loop. A run on the host always stores the user's.
        if find_column_units is not None and "arguments" not in saved.about:
            scaled_right = np.asarray(saved.arrays[f"{POINT_PATH}.right"])
            point = Factors._make((saved.x["left"], scaled_right * find_column_units()[:, None]))
        return StoredStart(point)

    return restart_if_changed(algorithm, options.get("checkpoint"), read_start, data_arguments=_DATA_ARGUMENTS)
