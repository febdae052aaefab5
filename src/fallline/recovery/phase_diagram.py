"""Phase diagrams: the success rate of an experiment as a function of two numbers."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from contextlib import closing

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..core.arrays import trees
from ..core.errors import InputError, check_count
from ..core.running.progress import ProgressBar, check_progress_option
from ..core.running.setup import as_random_key
from .operators import as_plain

__all__ = ["PhaseDiagram", "phase_diagram"]

Trial = Callable[[Array, Array, Array], bool | Array]


@dataclasses.dataclass(frozen=True)
class PhaseDiagram:
    """Success rates over a grid.

    **Fields:** `first`, `second` — the numbers along the two axes; `rates` — shape (first, second), from 0 to 1;
    `seeds` — trials in each cell; `labels` — names of the axes.
    """

    first: Float[np.ndarray, " a"]
    second: Float[np.ndarray, " b"]
    rates: Float[np.ndarray, "a b"]
    seeds: int
    labels: tuple[str, str]

    def threshold(self, rate: float = 0.5) -> Float[np.ndarray, " b"]:
        """Return for each b of the second axis the smallest a from which on all cells reach `rate`, or else NaN."""
        reaches_rate = self.rates >= rate
        all_later_reach = np.logical_and.accumulate(reaches_rate[::-1], axis=0)[::-1]
        return np.where(all_later_reach.any(axis=0), self.first[np.argmax(all_later_reach, axis=0)], np.nan)


def phase_diagram(
    trial: Trial,
    first: Sequence[float],
    second: Sequence[float],
    *,
    seeds: int = 20,
    key: Array | int = 0,
    labels: tuple[str, str] = ("first", "second"),
    progress: bool | str = "auto",
) -> PhaseDiagram:
    """Run `trial(a, b, key) -> success` in each cell of a grid, for each of the seeds.

    The trial is compiled once, and `a` and `b` are traced numbers in it. So its arrays must have the same shape in all
    cells: use `Dense` with rows of zeros where a cell has fewer measurements. All cells use the same keys, and those
    with the same `a` run together under `vmap`. It is fastest if random arrays depend only on `a` and the key: then
    they are drawn once for all `b`, and products with them become products of matrices.

    **Arguments:**
    - `trial`: traceable; returns whether it succeeded.
    - `first`, `second`: the numbers along the axes, ascending. `seeds`: trials in each cell.
    - `key`: a JAX PRNG key or an integer seed.
    - `labels`: names of the axes.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Raises:** `InputError` for axes that are empty or not ascending, fewer seeds than 1, or a trial that returns
    anything but True or False.
    """
    check_count("seeds", seeds, 1)
    check_progress_option(progress)
    if not callable(trial):
        raise InputError("trial", got=repr(trial), expected="a function that returns one True or False")
    if not isinstance(labels, list | tuple) or [type(label) for label in labels] != [str, str]:
        raise InputError("labels", got=repr(labels), expected="two names")
    first_axis = _convert_axis("first", first)
    second_axis = _convert_axis("second", second)
    keys = jax.random.split(as_random_key(key, "the trials"), seeds)

    @jax.jit
    def count_successes(a: Array, all_b: Array, keys: Array) -> Array:
        """Count the successful trials in each cell of the row `a`."""

        def run_trial(b: Array, key: Array) -> Array:
            success = trial(a, b, key)
            if getattr(success, "dtype", type(success)) not in (jnp.bool_, bool) or np.shape(success):
                raise InputError(
                    "trial", got=trees.describe_array(success), expected="a function that returns one True or False"
                )
            return jnp.asarray(success)

        run_row = jax.vmap(run_trial, in_axes=(0, None))
        return jnp.sum(jax.lax.map(lambda key: run_row(all_b, key), keys), axis=0)

    all_b = jnp.asarray(second_axis, float)
    successes = []
    with closing(ProgressBar("phase diagram", len(first_axis), progress)) as bar:
        for a in first_axis:
            successes.append(np.asarray(count_successes(jnp.asarray(a, float), all_b, keys)))
            bar.update(len(successes), f"{labels[0]} {a:g}")
    return PhaseDiagram(first_axis, second_axis, rates=np.stack(successes) / seeds, seeds=seeds, labels=labels)


def _convert_axis(name: str, numbers: Sequence[float]) -> Float[np.ndarray, " k"]:
    """Return the numbers along an axis as an array, and check that they are finite and ascending."""
    axis = as_plain(name, numbers, np.float64)
    if axis.ndim != 1 or not axis.size or not np.all(np.isfinite(axis)) or np.any(np.diff(axis) <= 0):
        raise InputError(name, got=numbers, expected="one or more finite numbers, ascending")
    return axis
