"""The estimator that predicts the ratings of pairs of a user and an item."""

from __future__ import annotations

import numpy as np
import pandas as pd
from jaxtyping import Float
from numpy.typing import ArrayLike
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.utils.validation import check_is_fitted

from ...core.arrays.inputs import as_float64
from ...core.errors import InputError, check_flag, warn_user
from ._completion import draw_held_out_mask
from ._factor_model import FactorModel, KnownEntries, column_means, fit_factors
from ._held_out import Compression, HeldOut, choose_compression
from ._mean_field import MeanFieldModel, fit_mean_field, leaves_only_noise, suits_mean_field
from ._model_choice import (
    MAX_RANK,
    Seed,
    best_factor_model,
    check_settings_and_seed,
    trust_and_error,
    warn_if_unsettled,
)

__all__ = ["RatingPredictor"]

_MAX_LOG_RANK = 8  # on a logarithmic scale, further components refine the small values, which add little to the error
_TRIAL_SWEEPS = 30  # enough to tell a model that suits the data; on heavy tails it would creep on for hundreds


class RatingPredictor(RegressorMixin, BaseEstimator):
    """Predict the ratings of (user, item) pairs by a matrix of low rank. Users and items are any labels.

    **Arguments:**
    - `rank`: of the matrix, of which the offsets of users and items take up to 2. By default held-out ratings choose.
    - `clip`: whether predictions are kept within the range of the ratings that were given.
    - `max_iter`, `random_state`: as for `LowRankImputer`.

    A pair that is rated several times counts with its mean rating. An unknown user or item counts as an average one.
    Ratings with heavy tails, such as counts of plays, are fitted on a logarithmic scale, unless held-out ratings favor
    the given one. Where these are predicted no better than by the items' means, it warns and predicts about those.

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

    # For predictors that were pickled by release 0.4.0.
    _compression: Compression | None = None
    _trust: float = 1.0
    is_logarithmic_: bool = False

    def __init__(self, rank: int | None = None, *, clip: bool = True, max_iter: int = 200, random_state: Seed = 0):
        self.rank = rank
        self.clip = clip
        self.max_iter = max_iter
        self.random_state = random_state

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
        random = check_settings_and_seed(self.rank, self.max_iter, self.random_state, shape)
        self._names = list(pairs.columns)
        self._range = (ratings.min(), ratings.max())

        # Average the ratings of repeated pairs, in units of the largest rating.
        flat_indices, entry_of_pair = np.unique(rows.astype(np.int64) * shape[1] + columns, return_inverse=True)
        rating_scale = np.abs(ratings).max() or 1.0
        mean_ratings = np.bincount(entry_of_pair, ratings / rating_scale) / np.bincount(entry_of_pair)
        if not mean_ratings.any():
            raise InputError("y", got="all zeros", expected="ratings other than 0")
        known = KnownEntries(flat_indices // shape[1], flat_indices % shape[1], mean_ratings, shape)

        # Choose the rank and the scale by held-out ratings. `_trust` is the factor from 0 to 1 by which the predicted
        # deviations from the items' means are shrunk.
        is_held_out = draw_held_out_mask(known, random)
        model, predictions, compression = self._best_scale(
            known.subset(~is_held_out), known.subset(is_held_out), random
        )
        self._trust = 1.0
        self.held_out_error_ = np.nan
        if is_held_out.any():
            trial = HeldOut(
                mean_ratings[is_held_out],
                predictions,
                column_means(known.subset(~is_held_out))[known.columns[is_held_out]],
            )
            self._trust, error = trust_and_error(trial, compression)
            self.held_out_error_ = rating_scale * error
        self._item_means = rating_scale * np.append(
            column_means(known), mean_ratings.mean()
        )  # the last is for unknown items

        # Fit all ratings on the chosen scale. A compression is stored in the user's units, so the factors need no
        # rescaling then.
        self.is_logarithmic_ = compression is not None
        self._compression = None
        if compression is not None:
            known = known._replace(values=compression.compress(mean_ratings))
            self._compression = Compression(rating_scale * compression.center, rating_scale * compression.width)
            rating_scale = 1.0
        if isinstance(model, MeanFieldModel):
            model = fit_mean_field(known, model, int(self.max_iter), random)
        else:
            model = fit_factors(known, model, int(self.max_iter), random)
        warn_if_unsettled(model.has_settled, self.max_iter)
        self.n_iter_ = model.steps
        self.user_factors_ = rating_scale * model.left.means
        self.item_factors_ = model.right.means

        # The prior means of the factors stand for an unknown user and an unknown item.
        self._averages = rating_scale * model.left.prior_mean, model.right.prior_mean
        self.rank_ = model.left.means.shape[1]
        return self

    def _best_scale(
        self, training: KnownEntries, held: KnownEntries, random: np.random.Generator
    ) -> tuple[FactorModel | MeanFieldModel, np.ndarray, Compression | None]:
        """Fit a factor model to the `training` ratings, on a compressed (logarithmic) scale if they have heavy tails.

        The given scale is kept if it predicts the `held` out ratings clearly better.

        **Returns:** the model, its predictions of `held` on the given scale, and the compression, or None without one.
        """
        compression = choose_compression(training.values) if len(held.values) else None
        if compression is None:
            model = self._best_rank(training, held, random, MAX_RANK)
            return model, held.product_at_entries(model.left.means, model.right.means), None

        compressed_training = training._replace(values=compression.compress(training.values))
        compressed_held = held._replace(values=compression.compress(held.values))
        model = self._best_rank(compressed_training, compressed_held, random, _MAX_LOG_RANK)
        predictions = compression.expand(held.product_at_entries(model.left.means, model.right.means))
        predictions = np.clip(predictions, training.values.min(), training.values.max())

        # Compare with a short fit on the given scale. That must win clearly, by two standard errors or a fifth of the
        # error, since its rare large errors are seldom among the held-out ratings.
        steps = min(self.max_iter, _TRIAL_SWEEPS)
        plain_model = fit_factors(training, model.left.means.shape[1], steps, random)
        plain_against_compressed = HeldOut(
            held.values, held.product_at_entries(plain_model.left.means, plain_model.right.means), predictions
        )
        if plain_against_compressed.is_better_than_means_by(2) or plain_against_compressed.relative_error < 0.2:
            return plain_model, plain_against_compressed.predictions, None
        return model, predictions, compression

    def _best_rank(
        self, training: KnownEntries, held: KnownEntries, random: np.random.Generator, max_rank: int
    ) -> FactorModel | MeanFieldModel:
        """Fit the given rank, or the one that predicts `held` best; with diagonal covariances where these suffice."""
        steps = int(self.max_iter)
        if suits_mean_field(training):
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

        average_user, average_item = self._averages
        user_rows = np.where(users[:, None] < 0, average_user, self.user_factors_[users])
        item_rows = np.where(items[:, None] < 0, average_item, self.item_factors_[items])
        ratings = np.einsum("nr,nr->n", user_rows, item_rows)
        if self._compression is not None:
            ratings = self._compression.expand(ratings)
        if self._trust < 1:  # the held-out ratings support only a part of the deviations from the items' means
            # The index −1 of an unknown item selects the last mean, which is that of all ratings.
            means = self._item_means[items]
            ratings = means + self._trust * (ratings - means)
        return np.clip(ratings, *self._range) if self.clip else ratings


def _convert_pairs(X: ArrayLike) -> pd.DataFrame:
    """Return pairs (user, item) as a data frame of two columns, and check that no label is missing."""
    expected = "pairs (user, item): a table of two columns"
    try:
        pairs = pd.DataFrame(X if isinstance(X, np.ndarray | pd.DataFrame) else list(X))  # pyright: ignore
    except (TypeError, ValueError):
        raise InputError("X", got=type(X).__name__, expected=expected) from None
    if pairs.shape[1] != 2 or not len(pairs):
        raise InputError("X", got=f"a table of shape {pairs.shape}", expected=expected)
    missing = np.flatnonzero(pairs.isna().to_numpy().any(axis=1))
    if missing.size:
        raise InputError("X", got=f"a missing label in row {missing[0]}", expected="a user and an item in each")
    return pairs
