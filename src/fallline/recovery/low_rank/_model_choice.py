"""What the low-rank estimators share: their settings, and the choice of a rank by held-out entries."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from sklearn.utils.validation import check_random_state

from ...core.errors import InputError, check_count, warn_user
from ._completion import rms
from ._factor_model import FactorModel
from ._held_out import NO_BETTER_THAN_MEANS, Compression, HeldOut
from ._known_entries import KnownEntries
from ._mean_field import MeanFieldModel

__all__ = [
    "MAX_RANK",
    "Seed",
    "best_factor_model",
    "check_settings_and_seed",
    "trust_and_error",
    "warn_if_unsettled",
]

Seed = int | np.random.RandomState | None

_MIN_RANK_GAIN = 0.995  # a doubled rank must lower the held-out error to this fraction to be worth its time
MAX_RANK = 64  # a sweep costs the cube of the rank for each row; give `rank` for more


def trust_and_error(trial: HeldOut, compression: Compression | None = None) -> tuple[float, float]:
    """Return the factor by which to shrink a model's deviations from the means, and the held-out error after that.

    It warns if the model predicts no better than the means.
    """
    # A few large values decide the errors on the given scale, so that a real gain shows only on the compressed one.
    if compression and trial.relative_error <= 1 and HeldOut(*map(compression.compress, trial)).beats_means:
        return 1.0, rms(trial.predictions - trial.values)
    if not trial.beats_means:
        warn_user(f"X: {NO_BETTER_THAN_MEANS}, so the predictions stay near these")
    return trial.shrinkage_factor, rms(trial.list_errors(trial.shrinkage_factor))


def check_settings_and_seed(rank: int | None, max_iter: int, seed: Seed, shape: tuple[int, ...]) -> np.random.Generator:
    """Check the arguments that all estimators have, and make their generator."""
    check_count("max_iter", max_iter, 1)
    if rank is not None:
        check_count("rank", rank, 1)
        if rank > min(shape):
            raise InputError("rank", got=rank, expected=f"at most n_samples={shape[0]} and n_features={shape[1]}")
    try:
        return np.random.default_rng(check_random_state(seed).randint(2**31))
    except ValueError:
        raise InputError("random_state", got=repr(seed), expected="a seed, or NumPy's RandomState") from None


def _candidate_ranks(shape: tuple[int, int], min_rank: int, max_rank: int) -> Iterator[int]:
    """Yield `min_rank`, its double, and so on, and at last the largest rank that the shape and `max_rank` allow."""
    rank = min_rank
    largest = min(*shape, max_rank)
    while rank < largest:
        yield rank
        rank *= 2
    yield largest


def best_factor_model[Model: (FactorModel, MeanFieldModel)](
    fit: Callable[[int], Model], held: KnownEntries, rank: int | None, max_rank: int = MAX_RANK, min_rank: int = 2
) -> tuple[Model, float]:
    """Return the model `fit(rank)` and its root mean square error on the held-out entries `held`.

    The error is NaN if `held` is empty. Without a `rank`, the rank doubles as long as that clearly lowers the error.
    """
    best_model = None
    best_error = np.inf
    candidates = _candidate_ranks(held.shape, min_rank, max_rank) if rank is None else [int(rank)]
    for candidate_rank in candidates:
        model = fit(candidate_rank)
        if not len(held.values):
            return model, np.nan

        # The model predicts the entries of left.means @ right.means.T.
        error = rms(held.product_at_entries(model.left.means, model.right.means) - held.values)

        # Any lower error makes this the best model. But the search continues only if the error has fallen to the
        # fraction `_MIN_RANK_GAIN` of the best error.
        is_clearly_better = best_model is None or error < _MIN_RANK_GAIN * best_error
        if best_model is None or error < best_error:
            best_model = model
            best_error = error
        is_exact = error < 1e-6 * rms(held.values)
        if not is_clearly_better or is_exact:
            break
    assert best_model is not None
    return best_model, best_error


def warn_if_unsettled(has_settled: bool, steps: int) -> None:
    if not has_settled:
        warn_user(f"the fit has not converged in max_iter={steps} sweeps")
