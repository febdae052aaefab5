"""The last steps of a learner, which take in the rows that were held out to judge it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TypeVar

from ..core.arrays._arrays import is_finite
from ..core.errors import RunError
from ..core.results.result import suppress_divergence_warnings
from ..core.results.status import Ending
from ..core.running._job import current_stop_reason

_Model = TypeVar("_Model")

FINAL_FRACTION = 0.1  # of the steps and of the learning rate; it is small, since no rows are left to show overfitting


def take_final_steps(
    judged: _Model, ending: Ending, steps: int, train: Callable[[int], _Model], measure_error: Callable[[_Model], float]
) -> tuple[_Model, Ending]:
    """Continue a complete training run, and return the model to answer with and the ending of the whole call.

    That model is `train(steps)` if it is finite, and its error on the held-out rows is at most that of the `judged`
    one. Since it has been fitted to these rows, that test catches a harmful step, but not overfitting. Both functions
    should keep the earlier shapes, so that nothing compiles again.
    """
    if not steps or ending is not Ending.STEP_LIMIT or current_stop_reason():
        return judged, ending

    # A divergence, for which some trainings raise an error, does no harm here.
    with suppress_divergence_warnings(), contextlib.suppress(RunError):
        final = train(steps)
        if not current_stop_reason() and is_finite(final) and measure_error(final) <= measure_error(judged):
            return final, ending
    return judged, current_stop_reason() or ending
