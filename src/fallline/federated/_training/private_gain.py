"""Whether a privately trained model beats a constant prediction, by a noisy vote of the held-out rows.

The rows are divided into groups, whatever their values. A group votes for the model if its loss there is clearly below
that of each tried constant: the model's prediction for the group's mean input, or for one of its first inputs.

Replacing a row changes at most one vote, so Gaussian noise makes their sum (ε, δ)-private. The training has not read
these rows, and the vote reads no others. So both together have the ε and δ of one (parallel composition).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays._keys import fold_into_key
from ...core.tracing.fingerprint import fingerprint
from ...distributed.cluster.sharded import Batch
from ...distributed.diff2 import Diff2
from ...distributed.privacy import Releases, calibrate
from .._modules.jax_callback import TorchLoss
from ..clients import Clients, count_examples, take_rows
from .assessment import explain_held_out_failure
from .constant_fit import TRIED_INPUTS, is_discrete, list_input_indices, repeat_row

NOT_COMPARED = (
    "not compared with a constant prediction: a private run does that only in `train` with a trusted server, on "
    "held-out rows whose targets are an array of their own, as in (X, y). Pass held_out, or test the model yourself"
)

# Half of the groups are then four deviations of the noise, so noise overturns a unanimous vote once in 30,000 runs.
_GROUPS_PER_DEVIATION = 8
_MIN_GROUPS = 9  # On noise about one group in ten votes for the model, and a majority of so many in one run of 1,000.
_MIN_GROUP_ROWS = 2  # With one row, the model's prediction is a constant.
_MAX_GROUP_ROWS = 512  # On so many, the best constant gains 0.2% by chance, which is well below the required gain.
_NOISE_STREAM = 2**32 - 1  # The rounds derive their keys from their own numbers, which stay below this one.


def explain_private_gain(method: Diff2, problem: Clients, x: PyTree, held_out: PyTree, key: Array) -> tuple[str, ...]:
    """Return a sentence unless a noisy majority of the groups votes for x. `held_out` lists the clients' rows."""
    rows = jax.tree.map(lambda *parts: np.concatenate(parts), *held_out)
    row_count = count_examples(rows)
    if not row_count or len(jax.tree.leaves(rows)) < 2 or method.noise_by == "each":
        return (NOT_COMPARED,)

    epsilon = method.spent(method.plan.rounds)
    noise_std = calibrate(lambda multiplier: [Releases(multiplier)], epsilon, float(method.delta))
    group_count = max(math.ceil(_GROUPS_PER_DEVIATION * noise_std), _MIN_GROUPS)
    group_size = min(row_count // group_count, _MAX_GROUP_ROWS)
    if group_size < _MIN_GROUP_ROWS:
        return (f"not compared with a constant prediction: hold out at least {_MIN_GROUP_ROWS * group_count} rows",)

    def compute_loss(batch: PyTree) -> float:
        return float(_compute_mean_loss(problem, x, batch))

    groups = np.random.default_rng(0).choice(row_count, (group_count, group_size), replace=False)
    votes = sum(_beats_constants(compute_loss, take_rows(rows, group)) for group in groups)

    # A finished checkpoint has its old key, and votes on other rows must not share their noise.
    rows_id = int(fingerprint(rows), 16) % 2**32
    noise_key = fold_into_key(fold_into_key(key, _NOISE_STREAM), rows_id)
    noise = noise_std * float(jax.random.normal(noise_key))
    if votes + noise > group_count / 2:
        return ()
    return (
        "not shown to be better than a constant prediction, by a noisy vote of the held-out rows: the inputs may not "
        "predict the targets, or the rows are too few to show it",
    )


def _beats_constants(compute_loss: Callable[[PyTree], float], group: PyTree) -> bool:
    """Return the vote of a group of rows. No warning may tell of their values."""
    columns, structure = jax.tree.flatten(group)

    def find_best_constant(index: int) -> float:
        inputs = columns[index]
        tried = inputs[:TRIED_INPUTS]
        if not is_discrete(inputs):
            tried = np.concatenate([tried, inputs.mean(0, keepdims=True)])
        repeated = (repeat_row(tried, row, inputs.shape) for row in range(len(tried)))
        batches = (jax.tree.unflatten(structure, [*columns[:index], own, *columns[index + 1 :]]) for own in repeated)
        return float(np.fmin.reduce([compute_loss(batch) for batch in batches]))

    with np.errstate(all="ignore"):
        constant = max(map(find_best_constant, list_input_indices(columns)), default=np.nan)
    loss = compute_loss(group)
    return loss < constant and not explain_held_out_failure(loss, constant)


@eqx.filter_jit
def _compute_mean_loss(problem: Clients, x: PyTree, batch: PyTree) -> Array:
    if isinstance(problem.loss, TorchLoss):  # In a private run, it may return a mean in place of the rows' losses.
        weights = jnp.ones(count_examples(batch))
        return problem.loss.example_losses(x, Batch(batch, weights)).mean()
    return problem.mean_loss(x, batch)
