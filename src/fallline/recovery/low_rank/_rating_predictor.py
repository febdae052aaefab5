"""The estimator that predicts the ratings of pairs of a user and an item."""

from __future__ import annotations

import numpy as np
import pandas as pd
from jaxtyping import Float
from numpy.typing import ArrayLike
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.utils.validation import check_is_fitted

from ...core.arrays.inputs import as_float64, as_numpy
from ...core.errors import InputError, check_flag, warn_user
from ...core.models.tensors import is_tensor
from ...core.results._references import CitableEstimator
from ._completion import rms
from ._factor_model import FactorModel, fit_factors
from ._gap_patterns import draw_held_out_mask
from ._held_out import Compression, HeldOut, choose_compression
from ._known_entries import KnownEntries, column_means
from ._mean_field import MeanFieldModel, fit_mean_field, leaves_only_noise
from ._model_choice import (
    MAX_RANK,
    Seed,
    best_factor_model,
    check_settings_and_seed,
    trust_and_error,
    warn_if_unsettled,
)
from ._offsets import fit_offsets

__all__ = ["RatingPredictor"]

_MAX_LOG_RANK = 8  # on a logarithmic scale, further components refine the small values, which add little to the error
_TRIAL_SWEEPS = 30  # enough to tell a model that suits the data; on heavy tails it would creep on for hundreds
_DECISIVE_ERROR_RATIO = 0.2  # a fit with less than this fraction of another's error wins without a statistical test


class RatingPredictor(CitableEstimator, RegressorMixin, BaseEstimator):
    """Predict the ratings of (user, item) pairs by a matrix of low rank. Users and items are any labels.

    **Arguments:**
    - `rank`: of the matrix, of which the offsets of users and items take up to 2. By default held-out ratings choose.
    - `clip`: whether predictions are kept within the range of the ratings that were given.
    - `max_iter`, `random_state`: as for `LowRankImputer`.

    A pair that is rated several times counts with its mean rating. An unknown user or item counts as an average one.
    Ratings with heavy tails, such as counts of plays, are fitted on a logarithmic scale, unless held-out ratings favor
    the given one. Offsets of users and items then raise the predictions from typical ratings to mean ones.
    Where held-out ratings are predicted no better than by the items' means, it warns and predicts about those.

    After `fit`: `users_` and `items_`, the labels; `user_factors_` and `item_factors_`, with a row for each of them;
    `rank_`; `n_iter_`; `held_out_error_`, the RMSE, or NaN for fewer than 200 ratings; `is_logarithmic_`, whether the
    factors are those of the logarithmic scale.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> pairs = [(user, item) for user in range(1, 9) for item in "abcdef"]
    >>> stars = [user / 4 + "abcdef".index(item) / 2 for user, item in pairs]
    >>> model = fl.recovery.RatingPredictor(2).fit(pairs[:20] + pairs[21:], stars[:20] + stars[21:])
    >>> print(pairs[20], model.predict([pairs[20]]).round(2))
    (4, 'c') [2.]
    ```
    """

    def __init__(self, rank: int | None = None, *, clip: bool = True, max_iter: int = 200, random_state: Seed = 0):
        self.rank = rank
        self.clip = clip
        self.max_iter = max_iter
        self.random_state = random_state

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("variational-completion",)

    def fit(self, X: ArrayLike, y: ArrayLike) -> RatingPredictor:
        """Learn from `X`, a table or a list of n pairs (user, item), and their n ratings `y`."""
        check_flag("clip", self.clip)
        pairs = _convert_pairs(X)
        ratings = as_float64("y", y, "a rating for each pair", ndim=1)
        if len(ratings) != len(pairs):
            raise InputError("y", got=f"{len(ratings)} ratings", expected=f"one for each of the {len(pairs)} pairs")

        # Users are the rows of the rating matrix, and items are its columns.
        rows, self.users_ = pd.factorize(pairs.iloc[:, 0])
        columns, self.items_ = pd.factorize(pairs.iloc[:, 1])
        shape = len(self.users_), len(self.items_)

        # The check also returns the seeded generator.
        rng = check_settings_and_seed(self.rank, self.max_iter, self.random_state, shape)
        self._names = list(pairs.columns)
        self._range = (ratings.min(), ratings.max())

        # Average the ratings of repeated pairs, in units of the largest rating. Equal pairs have equal flat indices.
        flat_indices, entry_of_pair = np.unique(rows.astype(np.int64) * shape[1] + columns, return_inverse=True)
        largest_rating = np.abs(ratings).max() or 1.0
        mean_ratings = np.bincount(entry_of_pair, ratings / largest_rating) / np.bincount(entry_of_pair)
        if not mean_ratings.any():
            raise InputError("y", got="all zeros", expected="ratings other than 0")
        known = KnownEntries(flat_indices // shape[1], flat_indices % shape[1], mean_ratings, shape)

        # Held-out ratings decide the rank, and whether to fit on a logarithmic scale.
        is_held_out = draw_held_out_mask(known, rng)
        training = known.subset(~is_held_out)
        held_out = known.subset(is_held_out)
        model, predictions, compression = self._best_scale(training, held_out, rng)

        self._shrinkage_factor = 1.0
        self.held_out_error_ = np.nan
        if is_held_out.any():
            validation = HeldOut(held_out.values, predictions, means=column_means(training)[held_out.columns])
            self._shrinkage_factor, error = trust_and_error(validation, compression)
            self.held_out_error_ = largest_rating * error

        # The overall mean is appended as the mean of an unknown item.
        self._item_means = largest_rating * np.append(column_means(known), mean_ratings.mean())
        self._fit_all_ratings(known, model, compression, largest_rating, rng)

        self._offsets = None
        if compression is not None and self._shrinkage_factor == 1:
            fitted = np.clip(self._predict_by_factors(known.rows, known.columns), *self._range)
            self._offsets = fit_offsets(known, largest_rating * known.values - fitted)
            self.held_out_error_ = largest_rating * _measure_error_with_offsets(model, compression, training, held_out)
        return self

    def _fit_all_ratings(
        self,
        known: KnownEntries,
        start: FactorModel | MeanFieldModel,
        compression: Compression | None,
        unit: float,
        rng: np.random.Generator,
    ) -> None:
        """Continue the fit of the model `start` on all ratings, and store its factors.

        `known` has the ratings divided by `unit`. `compression` is the logarithmic transform that is applied to them
        before the fit, or None.
        """
        # Predictions must be in the user's units. So `unit` goes into the compression, or else into the user factors.
        self.is_logarithmic_ = compression is not None
        if compression is None:
            targets = known
            self._compression = None
            factor_unit = unit
        else:
            targets = known._replace(values=compression.compress(known.values))
            self._compression = Compression(unit * compression.center, unit * compression.width)
            factor_unit = 1.0

        if isinstance(start, MeanFieldModel):
            model = fit_mean_field(targets, start, int(self.max_iter), rng)
        else:
            model = fit_factors(targets, start, int(self.max_iter), rng)
        warn_if_unsettled(model.has_settled, self.max_iter)
        self.n_iter_ = model.steps
        self.user_factors_ = factor_unit * model.left.means
        self.item_factors_ = model.right.means
        self.rank_ = model.left.means.shape[1]

        # The prior means of the factors stand for an unknown user and an unknown item.
        average_user = factor_unit * model.left.prior_mean
        average_item = model.right.prior_mean
        self._averages = average_user, average_item

    def _best_scale(
        self, training: KnownEntries, held_out: KnownEntries, random: np.random.Generator
    ) -> tuple[FactorModel | MeanFieldModel, np.ndarray, Compression | None]:
        """Fit a factor model to the `training` ratings, on a plain or a logarithmic scale.

        Ratings with heavy tails are compressed by a logarithmic transform, unless a plain fit predicts the `held_out`
        ratings clearly better.

        **Returns:** the model, its predictions of `held_out` on the plain scale, and the transform or None.
        """
        compression = choose_compression(training.values) if len(held_out.values) else None
        if compression is None:
            model = self._best_rank(training, held_out, random, MAX_RANK)  # the model with the best rank
            return model, held_out.product_at_entries(model.left.means, model.right.means), None

        compressed_training = training._replace(values=compression.compress(training.values))
        compressed_held = held_out._replace(values=compression.compress(held_out.values))
        model = self._best_rank(compressed_training, compressed_held, random, _MAX_LOG_RANK)
        predictions = compression.expand(held_out.product_at_entries(model.left.means, model.right.means))
        predictions = np.clip(predictions, training.values.min(), training.values.max())

        # Compare with a short fit without compression.
        steps = min(self.max_iter, _TRIAL_SWEEPS)
        plain_model = fit_factors(training, model.left.means.shape[1], steps, random)
        plain_predictions = held_out.product_at_entries(plain_model.left.means, plain_model.right.means)

        # `HeldOut` compares predictions with a baseline that it calls `means`. Here the baseline is the compressed fit.
        comparison = HeldOut(held_out.values, plain_predictions, means=predictions)

        # The plain fit must win clearly. It makes rare large errors, which a small held-out sample may not show.
        is_significantly_better = comparison.is_better_than_means_by(standard_errors=2)
        if is_significantly_better or comparison.relative_error < _DECISIVE_ERROR_RATIO:
            return plain_model, plain_predictions, None
        return model, predictions, compression

    def _best_rank(
        self, training: KnownEntries, held: KnownEntries, random: np.random.Generator, max_rank: int
    ) -> FactorModel | MeanFieldModel:
        """Fit the given rank, or the one that predicts `held` best; with diagonal covariances where these suffice."""
        steps = int(self.max_iter)
        if not training.is_dense:
            model, _ = best_factor_model(
                lambda rank: fit_mean_field(training, rank, steps, random), held, self.rank, max_rank
            )
            if leaves_only_noise(training, model, random):
                return model
        return best_factor_model(lambda rank: fit_factors(training, rank, steps, random), held, self.rank, max_rank)[0]

    def predict(self, X: ArrayLike) -> Float[np.ndarray, " n"]:
        """Predict each pair's rating.

        It warns if no user or no item is known, as when labels have changed their type.
        """
        check_is_fitted(self)
        pairs = _convert_pairs(X)

        # A data frame with the two column names of `fit` in reverse order has the items first.
        if isinstance(X, pd.DataFrame) and list(pairs.columns) == self._names[::-1]:
            pairs = pairs.iloc[:, ::-1]

        users = pd.Index(self.users_).get_indexer(pd.Index(pairs.iloc[:, 0]))  # −1 for an unknown label
        items = pd.Index(self.items_).get_indexer(pd.Index(pairs.iloc[:, 1]))
        for kind, indices in (("user", users), ("item", items)):
            if np.all(indices < 0):
                warn_user(f"X: no {kind} is known from `fit`, so each counts as an average one")

        ratings = self._predict_unclipped(users, items)
        return np.clip(ratings, *self._range) if self.clip else ratings

    def _predict_unclipped(self, users: np.ndarray, items: np.ndarray) -> np.ndarray:
        """Predict the ratings at these indices of `users_` and `items_`, which broadcast."""
        ratings = self._predict_by_factors(users, items)
        if self._offsets is not None:
            ratings += self._offsets.at(users, items)

        # Shrink the predictions toward the items' means.
        if self._shrinkage_factor < 1:
            # The index −1 of an unknown item selects the last mean, which is that of all ratings.
            means = self._item_means[items]
            ratings = means + self._shrinkage_factor * (ratings - means)
        return ratings

    def _predict_by_factors(self, users: np.ndarray, items: np.ndarray) -> np.ndarray:
        """Multiply the factors at these indices, of which −1 is an average one, and undo any logarithmic scale."""
        average_user, average_item = self._averages
        user_rows = np.where(users[..., None] < 0, average_user, self.user_factors_[users])
        item_rows = np.where(items[..., None] < 0, average_item, self.item_factors_[items])
        ratings = np.einsum("...r,...r->...", user_rows, item_rows)
        return ratings if self._compression is None else self._compression.expand(ratings)


def _measure_error_with_offsets(
    model: FactorModel | MeanFieldModel, compression: Compression, training: KnownEntries, held_out: KnownEntries
) -> float:
    """Return the held-out RMSE of a model of the compressed `training` ratings, with offsets fitted to these too."""
    limits = training.values.min(), training.values.max()

    def predict(entries: KnownEntries) -> np.ndarray:
        return compression.expand(entries.product_at_entries(model.left.means, model.right.means))

    offsets = fit_offsets(training, training.values - np.clip(predict(training), *limits))
    predictions = predict(held_out) + offsets.at(held_out.rows, held_out.columns)
    return rms(np.clip(predictions, *limits) - held_out.values)


def _convert_pairs(X: ArrayLike) -> pd.DataFrame:
    """Return pairs (user, item) as a data frame of two columns, and check that no label is missing."""
    expected = "pairs (user, item): a table of two columns"
    rows = as_numpy(X) if is_tensor(X) else X
    try:
        pairs = pd.DataFrame(rows if isinstance(rows, np.ndarray | pd.DataFrame) else list(rows))  # pyright: ignore
    except TypeError, ValueError:
        raise InputError("X", got=type(X).__name__, expected=expected) from None
    if pairs.shape[1] != 2 or not len(pairs):
        raise InputError("X", got=f"a table of shape {pairs.shape}", expected=expected)
    missing = np.flatnonzero(pairs.isna().to_numpy().any(axis=1))
    if missing.size:
        raise InputError("X", got=f"a missing label in row {missing[0]}", expected="a user and an item in each")
    return pairs
