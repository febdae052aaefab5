"""The estimator that fills in the missing entries of a table."""

from __future__ import annotations

import functools
from collections.abc import Callable

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike
from sklearn.linear_model import LogisticRegression
from sklearn.utils.validation import check_is_fitted

from ...core.errors import join_first_names, warn_user
from ...core.results._references import CitableEstimator
from ...parts.scaling import column_names
from ._column_types import (
    Categories,
    TimeSamples,
    encode_columns,
    find_categories,
    find_times,
    list_indicators,
    restore_types,
)
from ._completion import choose_column_scales, rms, select_normal_model
from ._factor_model import FactorModel, compute_row_posteriors, fit_factors, grow_initial_model
from ._gap_patterns import MIN_ENTRIES, copy_gaps, draw_held_out_mask, has_patterned_gaps
from ._held_out import HeldOut
from ._known_entries import KnownEntries, column_means
from ._model_choice import (
    MAX_RANK,
    Seed,
    best_factor_model,
    check_settings_and_seed,
    trust_and_error,
    warn_if_unsettled,
)
from ._normal_table import NormalModel, count_affordable_rows, fill_conditional_means, fit_normal_model
from ._row_samples import sample_rows
from ._table_transformer import MAX_NAMED, Table, TableTransformer

__all__ = ["LowRankImputer"]

_OUTLIER_DISTANCE = 30  # times the range of the central 90% of a column; one such entry in 10,000 doubles its variance
_FOLDS = 5
_MIN_CROSS_VALIDATED = 50  # entries; fewer cannot show that a model beats the means
_MIN_GROUP_SIZE = 20  # held-out entries, which measure an error to about 15%
_MIN_SIGNED_ENTRIES = 20  # known entries of one sign, after which the next has the other one with a chance below 5%

# Rows of a long table on which models are compared. With k rows for each column, estimating the covariance raises the
# error of a prediction by about 1 / 2k, and that of a factor model by less.
_SAMPLE_ENTRIES = 100_000
_SAMPLE_ROWS_PER_COLUMN = 25

# On a table of this length a factor model gains 2% at most, and choosing its rank takes seconds.
_LONG_ROWS_PER_COLUMN = 15
_CLEAR_GAIN = 0.9  # Many rows determine a normal model, so a smaller gain on it is the chance of the held-out entries.
_NEARLY_EXACT = 0.02  # held-out error in standard deviations; the smallest shrinkage alone causes about a tenth of this

# With fewer columns for each factor, the model saves few parameters over the full covariance, and is slow to fit.
_COLUMNS_PER_FACTOR = 4
_CHEAP_RANK = 8

_CLASSIFIER_ROWS = 3000  # They hold 30 rows of a category of 1%.
_CLASSIFIER_C = 100.0  # The penalty is weak, since predicted indicators vary by less than 1.


class LowRankImputer(CitableEstimator, TableTransformer):
    """Fill in the NaN of a table from the known entries of their rows. Known entries stay as they are.

    **Arguments:**
    - `rank`: of the centered table. By default held-out entries choose among ranks and the full covariance.
    - `max_iter`: the most sweeps of a fit; `random_state`: for the held-out entries and the initial point.

    Of a long table, a sample of the rows chooses the model, so that the time grows in proportion to the rows.
    The units of the columns do not matter. A data frame gives a data frame with the same index and columns. The fit is
    by least squares: it warns of gross outliers, which `RobustLowRank` tolerates. A column with 20 or more known
    entries that all have one sign keeps it: a prediction beyond 0 becomes the known entry nearest to 0. Where
    held-out entries are predicted no better than by the means of the columns, it warns and fills in about these.

    Each column of a data frame keeps its type. Integers are rounded. A column of categories, words, codes such as
    "02100" or truth values gets the most probable of its 50 commonest values, and enters the model as their indicators.

    After `fit`: `rank_`, the number of columns for the full covariance; `n_iter_`; `held_out_error_`, in standard
    deviations of a column's known entries, or NaN for too few. Held-out entries resemble the gaps, blocks too.

    **Example:**

    ```pycon
    >>> import numpy as np
    >>> import pandas as pd
    >>> import fallline as fl
    >>> meters = np.random.default_rng(0).uniform(1, 2, 200)
    >>> table = pd.DataFrame({"meters": meters, "feet": meters / 0.3048})
    >>> imputer = fl.recovery.LowRankImputer().fit(table)
    >>> print(imputer.transform(pd.DataFrame({"meters": [1.524], "feet": [np.nan]})).round(2))
       meters  feet
    0    1.52   5.0
    ```
    """

    _categories: Categories = {}  # for imputers that were pickled up to release 0.6.0
    _times: TimeSamples = {}  # and for those up to release 0.7.0
    _levels: np.ndarray | float = 0.0  # and for those up to release 0.10.0

    def __init__(self, rank: int | None = None, *, max_iter: int = 200, random_state: Seed = 0):
        self.rank = rank
        self.max_iter = max_iter
        self.random_state = random_state

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("normal-imputation",) if isinstance(self._model, NormalModel) else ("variational-completion",)

    def fit(self, X: ArrayLike, y: object = None) -> LowRankImputer:
        """Learn how the columns of `X`, of shape (n, d) with NaN for missing entries, predict each other."""
        self._categories = find_categories(X)
        self._times = find_times(X, {})
        coded = self._convert_table(encode_columns(X, self._categories, self._times), reset=True)

        rng = check_settings_and_seed(self.rank, self.max_iter, self.random_state, coded.shape)
        is_empty_column = self._warn_of_empty_columns(X, coded)
        is_categorical = np.isin(np.arange(coded.shape[1]), list(self._categories))
        _warn_of_outliers(X, np.where(is_empty_column | is_categorical, 0, coded))

        # Fill the columns without any known entry with 0, so that their statistics are defined.
        table, sources, codes = self._expand_categories(coded)
        zero_filled_table = np.where(is_empty_column[sources], 0, table)

        minima = np.nanmin(zero_filled_table, axis=0)
        maxima = np.nanmax(zero_filled_table, axis=0)
        self._is_constant = minima == maxima

        # Some columns, such as prices or counts, have many known entries that all have the same sign. Later predictions
        # must keep that sign, so store each such column's entry nearest to 0 as a fallback. Other columns store NaN.
        has_many_entries = (np.sum(~np.isnan(table), axis=0) >= _MIN_SIGNED_ENTRIES) & (codes == 0)
        is_nonnegative = has_many_entries & (minima >= 0)
        is_nonpositive = has_many_entries & (maxima <= 0)
        self._nearest_to_zero = np.select([is_nonnegative, is_nonpositive], [minima, maxima], np.nan)

        # The model is fitted to centered columns, each divided by its standard deviation.
        self._scales, _ = choose_column_scales(KnownEntries.from_table(table), standardize=True)
        self._means = np.nanmean(zero_filled_table, axis=0)
        self._fit_best_model((table - self._means) / self._scales, codes, rng)

        # The largest predicted indicator is seldom that of a category between two others, so a classifier decides.
        self._classifiers: dict[int, LogisticRegression] = {}
        for position in np.unique(sources[codes > 0]).tolist():
            rows = rng.permutation(np.flatnonzero(~np.isnan(coded[:, position])))[:_CLASSIFIER_ROWS]
            labels = coded[rows, position]
            if np.ptp(labels) > 0:
                indicators = self._predict(np.where(sources == position, np.nan, table[rows]))[:, sources == position]

                # Equal weights have the effect of the argument `C`, which scikit-learn 1.10 deprecates.
                weights = np.full(len(labels), _CLASSIFIER_C)
                self._classifiers[position] = LogisticRegression(max_iter=1000).fit(indicators, labels, weights)
        return self

    def _expand_categories(self, coded: Table) -> tuple[Table, np.ndarray, np.ndarray]:
        """Replace each column of codes by indicators. Return the table, and the result of `list_indicators`."""
        sources, codes = list_indicators(coded.shape[1], self._categories)
        if not codes.any():
            return coded, sources, codes
        table = coded[:, sources]
        return np.where((codes > 0) & ~np.isnan(table), table == codes, table), sources, codes

    def _fit_best_model(self, standardized: Table, codes: np.ndarray, random: np.random.Generator) -> None:
        """Choose between a multivariate normal model and a low-rank factor model, and store the winner in `_model`.

        The models are compared by their errors on held-out entries of a sample of the rows. These entries also
        determine `_shrinkage_factor`, a factor from 0 to 1 that shrinks the predictions toward the column means.
        """
        width = standardized.shape[1]
        sample = sample_rows(standardized, max(_SAMPLE_ENTRIES // width, _SAMPLE_ROWS_PER_COLUMN * width), random)
        has_many_rows = len(sample) >= _LONG_ROWS_PER_COLUMN * width
        known = KnownEntries.from_table(sample)

        # The indicators of one entry give each other away, so all are held out with the first, whose code is 1.
        is_patterned = has_patterned_gaps(KnownEntries.from_table(sample[:, codes <= 1]))
        first_indicators = np.arange(len(known.values)) - np.maximum(codes - 1, 0)[known.columns]
        min_entries = _MIN_CROSS_VALIDATED if is_patterned else MIN_ENTRIES
        is_drawn = draw_held_out_mask(known, random, is_patterned=is_patterned, min_entries=min_entries)
        is_held_out = is_drawn[first_indicators]
        training = known.subset(~is_held_out)
        held_out = known.subset(is_held_out)

        self._model: NormalModel | FactorModel
        self.held_out_error_ = np.nan
        self._shrinkage_factor = 1.0
        has_nothing_to_compare = not known.values.any() or (self.rank is None and not is_held_out.any())
        if has_nothing_to_compare:
            self._fit_default_model(standardized, known, random)
            return

        # Beside a block of gaps, a column's known entries do not give its mean. So the factor model is fitted without
        # centering, where growing columns are multiples of each other, and a further component holds the offsets.
        self._levels = levels = self._means / self._scales if is_patterned else np.zeros(width)

        def add_levels(entries: KnownEntries) -> KnownEntries:
            return entries._replace(values=entries.values + levels[entries.columns])

        def fit(entries: KnownEntries, start: int | FactorModel) -> FactorModel:
            entries = add_levels(entries)
            if is_patterned and isinstance(start, int):
                start = grow_initial_model(entries, start + 1, random, noise_by_column=True)
            return fit_factors(entries, start, int(self.max_iter), random, noise_by_column=True, is_grown=is_patterned)

        # The trial is None if the user has fixed the rank, or if normal models would take too long.
        normal_trial = select_normal_model(training, held_out) if self.rank is None else None

        # With many rows, a factor model can win only if the data have almost exactly a low rank. A sizable error of the
        # normal model rules that out, unless it must extrapolate.
        is_noisy = normal_trial is not None and normal_trial.error > _NEARLY_EXACT
        factor_model = None
        if is_patterned or not (is_noisy and has_many_rows):
            max_rank = min(max(width // _COLUMNS_PER_FACTOR, _CHEAP_RANK), MAX_RANK) if is_noisy else MAX_RANK

            # The spare components of a grown model vanish, whereas held-out blocks choose among low ranks by chance.
            # But with a component for each column, the noise would be undetermined and the fit would not settle.
            min_rank = 2
            if is_patterned:
                min_rank = _CHEAP_RANK
                max_rank = min(max_rank, max(width - 2, 1))

            # Until the winner is known, `held_out_error_` is the error of the factor model.
            factor_model, self.held_out_error_ = best_factor_model(
                functools.partial(fit, training), add_levels(held_out), self.rank, max_rank, min_rank
            )

        margin = _CLEAR_GAIN if is_noisy and has_many_rows else 1
        if normal_trial and (factor_model is None or margin * normal_trial.error <= self.held_out_error_):
            # Refit the normal model to as many rows as is cheap.
            rows = sample_rows(standardized, max(count_affordable_rows(sample), len(sample)), random)
            self._store_model(fit_normal_model(rows, normal_trial.shrinkage, normal_trial.model), rank=width)
            filled_table = fill_conditional_means(training.to_dense_table(), normal_trial.model)
            predictions = filled_table[held_out.rows, held_out.columns]
        else:
            assert factor_model is not None
            final_model = fit(known, factor_model)
            self._store_model(final_model, rank=factor_model.left.means.shape[1] - is_patterned)
            warn_if_unsettled(final_model.has_settled, self.max_iter)
            predictions = held_out.product_at_entries(factor_model.left.means, factor_model.right.means)
            predictions -= levels[held_out.columns]

        if is_held_out.any():
            validation = HeldOut(held_out.values, predictions, means=column_means(training)[held_out.columns])
            self._shrinkage_factor, self.held_out_error_ = trust_and_error(validation)

        def refit_and_predict(training: KnownEntries, held_out: KnownEntries) -> np.ndarray:
            if normal_trial and isinstance(self._model, NormalModel):
                table = training.to_dense_table()
                filled = fill_conditional_means(table, fit_normal_model(table, normal_trial.shrinkage))
                return filled[held_out.rows, held_out.columns]
            model = fit(training, self.rank_)
            return held_out.product_at_entries(model.left.means, model.right.means) - levels[held_out.columns]

        # The entries that chose the model cover only the rim of a block of gaps, which is easier than its inside.
        if is_patterned:
            errors = _list_errors_in_copied_gaps(known, refit_and_predict, self._shrinkage_factor)
            if len(errors) >= _MIN_GROUP_SIZE:
                self.held_out_error_ = rms(errors)

    def _fit_default_model(self, standardized: Table, known: KnownEntries, random: np.random.Generator) -> None:
        """Fit a normal model without comparing models. `known` has the known entries of a sample of the rows."""
        shrinkage = 1 / len(standardized)  # of the covariance, as by a prior that is worth one row
        self._store_model(fit_normal_model(standardized, shrinkage), rank=standardized.shape[1])

        # With enough entries, cross-validation gives the factor by which to shrink predictions toward the means.
        if len(known.values) >= _MIN_CROSS_VALIDATED and known.values.any():
            self._shrinkage_factor, _ = trust_and_error(_cross_validate(known, shrinkage, random))

    def _store_model(self, model: NormalModel | FactorModel, rank: int) -> None:
        """Store a fitted model with its rank and its number of iterations, which counts as 1 for a normal model."""
        self._model = model
        self.rank_ = rank
        self.n_iter_ = 1 if isinstance(model, NormalModel) else model.steps

    def transform(self, X: ArrayLike) -> Table | pd.DataFrame:
        """Fill in the NaN of `X`. Each row is filled in alone, and one without a known entry gets the means."""
        check_is_fitted(self)
        times = {
            position: sample
            for position, sample in find_times(X, self._times).items()
            if position not in self._categories
        }
        coded = self._convert_table(encode_columns(X, self._categories, times), reset=False)
        table, sources, codes = self._expand_categories(coded)
        predictions = self._predict(table)

        estimates = predictions[:, codes <= 1]
        for position in self._categories:
            classifier = self._classifiers.get(position)
            estimates[:, position] = classifier.predict(predictions[:, sources == position]) if classifier else 0
        return restore_types(X, np.where(np.isnan(coded), estimates, coded), self._categories, times)

    def _predict(self, table: Table) -> Table:
        """Predict the missing entries of a table of numbers and indicators."""
        model = self._model

        # Constant columns tell nothing about the others, so they count as missing.
        standardized = np.where(self._is_constant, np.nan, (table - self._means) / self._scales)
        if isinstance(model, NormalModel):
            predictions = fill_conditional_means(standardized, model)
        else:
            # The model is left @ right.T plus noise. Infer the left factor of the new rows, with the fitted right
            # factor.
            known_mask = (~np.isnan(standardized)).astype(float)
            zero_filled = np.nan_to_num(standardized + self._levels)
            new_left = compute_row_posteriors(known_mask, zero_filled, model.right, model.noise, prior=model.left)
            predictions = new_left.means @ model.right.means.T - self._levels

        predictions = np.where(self._is_constant, 0, self._shrinkage_factor * predictions) * self._scales + self._means

        # Some columns, such as prices, had only one sign in training. There a prediction of the wrong sign is replaced
        # by the training entry nearest to 0. For all other columns, `_nearest_to_zero` is NaN.
        has_fixed_sign = ~np.isnan(self._nearest_to_zero)
        has_wrong_sign = (np.sign(predictions) != np.sign(self._means)) & has_fixed_sign
        return np.where(has_wrong_sign, self._nearest_to_zero, predictions)


def _list_errors_in_copied_gaps(
    known: KnownEntries, predict: Callable[[KnownEntries, KnownEntries], np.ndarray], shrinkage_factor: float
) -> np.ndarray:
    """Hold out each copy of the gaps in turn, and return the errors of `predict(training, held_out)`."""
    errors = []
    for mask in filter(np.any, copy_gaps(known)):
        training = known.subset(~mask)
        held_out = known.subset(mask)
        trial = HeldOut(held_out.values, predict(training, held_out), column_means(training)[held_out.columns])

        # The unit must not depend on the held-out entries, just as it does not on the gaps, where a series may drift.
        # But it shrinks no faster than the deviation of a random walk, since a trend adds nothing to the errors.
        scales, _ = choose_column_scales(training, standardize=True)
        remaining_fractions = training.count_entries()[1][held_out.columns] / known.count_entries()[1][held_out.columns]
        unit = max(rms(scales[held_out.columns]), np.sqrt(remaining_fractions.mean()))
        errors.extend(trial.list_errors(shrinkage_factor) / unit)
    return np.array(errors)


def _cross_validate(known: KnownEntries, shrinkage: float, random: np.random.Generator) -> HeldOut:
    """Predict each entry of a small table by a normal model that was fitted without its fold.

    Return three arrays over all held-out entries: the true values, the predictions, and the column means in training.
    """
    # Sort the entries by column, and randomly within each. Dealing them out in turn gives each fold an equal share of
    # every column.
    order = np.lexsort((random.random(len(known.values)), known.columns))
    fold_of_entry = np.argsort(order) % _FOLDS  # argsort of `order` gives each entry's position in the sorted order

    # Hold out only entries whose column has more than two entries, because a variance needs two.
    may_be_held_out = np.bincount(known.columns)[known.columns] > 2
    fold_results = []
    for fold in range(_FOLDS):
        is_held_out = may_be_held_out & (fold_of_entry == fold)
        training = known.subset(~is_held_out)
        held_out = known.subset(is_held_out)
        table = training.to_dense_table()
        filled = fill_conditional_means(table, fit_normal_model(table, shrinkage))
        fold_results.append(
            (held_out.values, filled[held_out.rows, held_out.columns], column_means(training)[held_out.columns])
        )

    # Concatenate each of the three arrays over the folds.
    return HeldOut(*map(np.concatenate, zip(*fold_results, strict=True)))


def _warn_of_outliers(X: ArrayLike, table: Table) -> None:
    """Name the columns whose mean and variance a few entries decide, such as a code for a missing value."""
    minima, low, high, maxima = np.nanquantile(table, [0, 0.05, 0.95, 1], axis=0, method="nearest")
    has_outlier = (high > low) & (np.maximum(maxima - high, low - minima) > _OUTLIER_DISTANCE * (high - low))
    if has_outlier.any():
        names = join_first_names(np.array(column_names(X, table.shape[1]))[has_outlier].tolist(), MAX_NAMED)
        warn_user(f"X: outliers in {names} distort the filled entries; replace them by NaN, or take logarithms")
