"""Whether a model that has no constant prediction to beat, such as a mean or an autoencoder, has been trained.

Its training loss is compared with that of the initial model x₀, of the model 0, and of the models x + t (x − x₀), which
continue the run. After steps that were too short, x − x₀ is a direction of descent. Since weights that
have arrived may dominate it, the others are also extended alone. The test needs no derivative.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from .assessment import is_clearly_above
from .constant_fit import ROUNDING
from .idle_rows import MAX_TESTED_ROWS, TrialModel, compute_relocated_losses
from .shuffling import ShuffleTest, Unshuffled

# The largest t finishes a run whose gain is just above rounding. One of them gains 64% of what a parabola allows.
_EXTENSIONS = [4.0**exponent for exponent in range(-7, 10)]
TRIAL_COUNT = 3 + 2 * len(_EXTENSIONS) + MAX_TESTED_ROWS  # The initial model, the trained one and 0 come first.

_MAX_RISE = 10  # times the run's losses; longer extensions would only cost time, and overflow
_NEGLIGIBLE_GAIN = 0.01  # of the loss; the start was then near a minimum, and a sample's noise can leave as much
_REMAINING_GAIN = 0.2  # of the gain on a constant; with less left, principal components or clusters can be used
_MIN_RELOCATION_GAIN = 10 * ROUNDING  # of the loss; to split one of many clusters in many dimensions gains little
_EXACT_FIT = 1e-9  # of the run's gain; a loss that is this near 0 can be lowered by a large factor to no purpose


def compute_trial_losses(
    compute_loss: Callable[[TrialModel], float], test: ShuffleTest | Unshuffled, shapes: Sequence[Sequence[int]]
) -> list[float]:
    """Return the training losses of all trial models in one list, which Flower can average. Unknown ones are NaN.

    The initial model, the trained one and 0 come first, then the extensions, and last `MAX_TESTED_ROWS` relocations.
    """

    def extend(extension: float, start: PyTree, trained: PyTree) -> PyTree:
        return jax.tree.map(lambda x0, x: x + extension * (x - x0), start, trained)

    def extend_short_moves(extension: float, start: PyTree, trained: PyTree) -> PyTree:
        moves = arrays.add_scale(trained, -1, start)
        typical_move = arrays.norm(moves) / arrays.flat_size(moves) ** 0.5
        return jax.tree.map(lambda x, move: x + extension * move * (abs(move) < typical_move), trained, moves)

    def try_loss(trial: TrialModel) -> float:
        try:
            return compute_loss(trial)
        except Exception:  # The loss may refuse weights outside of its domain in any way.
            return np.nan

    start = try_loss(functools.partial(extend, -1))
    final = try_loss(functools.partial(extend, 0))
    losses = [start, final, try_loss(lambda _, trained: arrays.zeros_like(trained))]
    for trial in (extend, extend_short_moves):
        is_too_far = False
        for extension in _EXTENSIONS:
            losses.append(np.nan if is_too_far else try_loss(functools.partial(trial, extension)))
            is_too_far = not losses[-1] < _MAX_RISE * max(abs(start), abs(final))
    if isinstance(test, ShuffleTest):  # Such a model may be a network, whose dead units are harmless.
        return losses + [np.nan] * MAX_TESTED_ROWS
    return losses + compute_relocated_losses(try_loss, final, shapes)


def explain_unfinished_fit(trial_losses: Sequence[float], test: ShuffleTest | Unshuffled) -> tuple[str, ...]:
    """Return a sentence unless the results of `compute_trial_losses` show a trained model.

    A model that has passed the permutation `test` may leave as much as it has gained there. Random weights gain little.
    """
    start, final, *others = trial_losses
    gain = start - final
    if not abs(gain) > ROUNDING * abs(final):
        return (f"the training has not changed the loss {final:.4g}: raise the step size, unless x0 is a minimum",)

    if final - np.fmin.reduce(others[-MAX_TESTED_ROWS:]) > _MIN_RELOCATION_GAIN * abs(final):
        return (
            "no minimum: some weights have no effect, like the center of an empty cluster, and lower the training loss "
            "if they are moved beside others: start each center at a different row of the data",
        )

    best = min([final, *filter(np.isfinite, others)])
    if isinstance(test, Unshuffled):
        gain_on_constant = np.minimum(test.constant - best, gain)
        tolerated = np.fmax(_REMAINING_GAIN * gain_on_constant, _EXACT_FIT * gain)
    else:
        tolerated = test.shuffled_loss - test.loss
    has_stopped_before_halfway = final - best > max(gain, tolerated, _NEGLIGIBLE_GAIN * abs(best))
    if has_stopped_before_halfway or is_clearly_above(final, best, tolerated):
        return (
            f"no minimum: a longer step in the run's direction, or weights of 0, lower the training loss {final:.4g} "
            f"to {best:.4g}: raise the step size, or take more rounds",
        )
    return ()
