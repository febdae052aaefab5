"""The part of a simulation's result that is the same for a model of JAX and for a PyTorch module."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int, PyTree

from ...core.errors import warn_user
from ...core.results.status import Status
from ...parts.column_causes import causes_in
from ..clients import convert_client_data
from ..trained import FAILED_ENDINGS, describe_excluded_clients, mean_ignoring_nan
from .assessment import NO_HELD_OUT_ROWS, list_data_warnings


class Evaluation(NamedTuple):
    """Each client's loss before and after the training, and with a constant prediction; NaN where it is unknown.

    `failure_reasons` say why the model cannot be used, and `data_warnings` what in the data speaks against it.
    """

    initial_losses: Float[np.ndarray, " clients"]
    final_losses: Float[np.ndarray, " clients"]
    constant_losses: Float[np.ndarray, " clients"]
    failure_reasons: tuple[str, ...] = ()
    data_warnings: tuple[str, ...] = ()

    @staticmethod
    def unknown(clients: int) -> Evaluation:
        """Return the evaluation of a run that computes no losses."""
        before, after, constant = np.full((3, clients), np.nan)
        return Evaluation(before, after, constant)

    @property
    def baseline(self) -> float | None:
        """The mean loss of the constant prediction, or None if there is none."""
        return None if np.isnan(self.constant_losses).all() else mean_ignoring_nan(self.constant_losses)


def mark_diverged(after: np.ndarray, before: np.ndarray) -> np.ndarray:
    """Make a loss infinite if the training has turned it into NaN, since NaN stands for a client without a loss."""
    return np.where(np.isnan(after) & ~np.isnan(before), np.inf, after)


def find_data_warnings(
    clients: Sequence[PyTree], dtype: np.dtype, advice: str | None, failure_reasons: tuple[str, ...], status: Status
) -> tuple[str, ...]:
    """List what in the clients' columns speaks against the result, and warn of it if the training has failed.

    `advice` is for columns in poor units. It is None if the method has dealt with them.
    """
    # The data are not to blame for a gain that was not measured.
    has_failed = any(reason != NO_HELD_OUT_ROWS for reason in failure_reasons) or status.ending in FAILED_ENDINGS
    return list_data_warnings(causes_in(clients, convert_client_data, dtype), advice, has_failed=has_failed)


def report_excluded_clients(
    missed: Int[np.ndarray, " clients"], is_finite: Bool[np.ndarray, " clients"], weights: Float[np.ndarray, " clients"]
) -> dict[int, int]:
    """Warn of the clients with a weight whose data or replies were not finite. Return how often each was `missed`."""
    is_left_out = ((missed > 0) | ~is_finite) & (weights > 0)
    left_out = {int(client): int(missed[client]) for client in np.flatnonzero(is_left_out)}
    if left_out:
        warn_user(f"left out for sending NaN or nothing: {describe_excluded_clients(left_out)}")
    return left_out
