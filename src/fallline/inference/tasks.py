"""Read and check the tasks of meta-learning, which are a list, or a function that draws one."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import inputs, trees
from ..core.arrays._columns import reorder_frame_columns
from ..core.errors import InputError, call_or_raise_input_error
from .expected_loss import Traced

__all__ = ["as_task", "count_rows", "stack_and_pad_tasks", "trace_task_sampler"]


def trace_task_sampler(draw_task: Callable[[Array], PyTree], key: Array) -> tuple[Traced, None, PyTree]:
    """Trace a function that draws a task. Return it, None in place of the tasks' lengths, and the shapes of a task."""
    traced = call_or_raise_input_error(
        "tasks", "a function of a key", lambda: Traced(lambda key: as_task("tasks", draw_task(key)), key)
    )
    return traced, None, jax.eval_shape(lambda key: traced(key), key)


def stack_and_pad_tasks(tasks: Sequence[PyTree]) -> tuple[PyTree, np.ndarray, PyTree]:
    """Stack a list of tasks. Return the stack, the tasks' lengths, and the first task of the stack.

    A task is a pytree of arrays with one row for each example. Short tasks are padded by repeating their own rows, so
    that the loss is finite on the padding too.
    """
    expected = "a list of at least two tasks, or a function that draws one from a key"
    if not isinstance(tasks, list):
        raise InputError("tasks", got=trees.describe_array(tasks), expected=expected)
    if len(tasks) < 2:
        raise InputError("tasks", got=f"a list of {len(tasks)}", expected=expected)

    # The columns of tables are matched to those of the first task.
    tasks = [
        as_task(f"tasks[{i}]", reorder_frame_columns(f"tasks[{i}]", task, tasks[0])) for i, task in enumerate(tasks)
    ]

    row_shapes = [jax.tree.map(lambda leaf: leaf.shape[1:], task) for task in tasks]
    for i, shapes in enumerate(row_shapes):
        if shapes != row_shapes[0]:
            raise InputError(
                f"tasks[{i}]", got=f"rows of the shapes {shapes}", expected=f"those of the first task, {row_shapes[0]}"
            )

    lengths = np.array([count_rows(task) for task in tasks], np.int32)
    rows = np.arange(lengths.max())

    def pad_and_stack(*arrays: Array) -> np.ndarray:
        return np.stack([np.asarray(array)[rows % len(array)] for array in arrays])

    stacked = jax.tree.map(pad_and_stack, *tasks)
    return stacked, lengths, jax.tree.map(lambda leaf: leaf[0], stacked)


def as_task(name: str, task: PyTree) -> PyTree:
    """Convert a task, a pytree of arrays or tables, to finite numeric arrays with equally many rows.

    Raise an `InputError` for the argument `name` if that is not possible.
    """
    task = jax.tree.map(lambda leaf: leaf.to_numpy() if hasattr(leaf, "to_numpy") else leaf, task)  # from pandas
    task = inputs.as_arrays(task)

    def usable_rows(leaf: PyTree) -> int:
        """Return the number of rows of an array of numbers, or 0 for anything else, such as objects or text."""
        is_numeric_array = eqx.is_array(leaf) and leaf.ndim > 0 and leaf.dtype.kind not in "OUS"
        return len(leaf) if is_numeric_array else 0

    leaves = jax.tree.leaves(task)
    lengths = {usable_rows(leaf) for leaf in leaves}
    if len(lengths) != 1 or 0 in lengths:
        description = ", ".join(map(trees.describe_array, leaves)) or "no arrays"
        raise InputError(
            name, got=description, expected="arrays of numbers that share one leading axis of at least one row"
        )
    inputs.check_finite(name, task)
    return task


def count_rows(task: PyTree) -> int:
    return len(jax.tree.leaves(task)[0])
