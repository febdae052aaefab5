"""Complete a low-rank matrix from some of its entries.

    f(L, R) = ½ Σ over the known entries (L Rᵀ − M)²,   up to a factor, with a balance between L and R

Source: Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview*, IEEE
Transactions on Signal Processing 67 (2019), Section V.C.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import Bool, Float

from ..core.errors import InputError, check_count, check_positive, is_traced, warn_user
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..data.matrices import LabeledMatrix, load_matrix, split_table
from ..data.packaged import load_indian_pines_scene
from ..data.reading import format_name_list
from ..recovery.low_rank._completion import choose_column_scales
from ..recovery.low_rank._held_out import Compression, HeldOut, choose_compression
from ..recovery.low_rank._known_entries import KnownEntries, column_means
from ..recovery.low_rank.alternating_least_squares import alternating_least_squares
from ..recovery.low_rank.matrix_completion import matrix_completion
from ..recovery.operators.entries import Entries
from ..recovery.problem import Recovery
from ..recovery.recover import default_stopping_rule
from ..recovery.result import Recovered, judge_recovery
from ..recovery.starts import spectral
from ..recovery.structures import Factors, TwoFactors
from ._estimated import Estimated, answer_by_estimator
from ._rating_columns import find_rating_columns
from ._ratings import (
    Predict,
    Ratings,
    read_pairs,
    read_ratings,
    tabulate_predictions,
    tabulate_recommendations,
)
from .instance import Images, Instance, OutputFile, OutputTable, as_default_float, override_termination

if TYPE_CHECKING:
    from ..data._table_cells import TableCells

__all__ = ["missing_entries"]

_SCENE_SIDE = 60  # The default problem uses so many pixels of the scene in each direction.
_SCENE_BANDS = 200
_SHOWN_BAND = 30
_MAX_SHOWN_ENTRIES = 4_000_000  # A picture has no room for more.
_MAX_WRITTEN_ENTRIES = 50_000_000  # Their CSV file has about a gigabyte.
_MAX_IMPUTED_ENTRIES = 4_000_000  # The imputer forms the dense table, whereas a larger file may be sparse.
_DEFAULT_RANK = 3
_DEFAULT_NOISE = 0.1
_NO_LIMITS = (-np.inf, np.inf)


def missing_entries(
    data: str | None = None,
    rank: int | None = None,
    known: float = 0.2,
    held_out: float = 0.1,
    noise: float | None = None,
    seed: int = 0,
    read: Mapping[str, Any] | None = None,
    *,
    ratings: bool | str | Sequence[str] | None = None,
    pairs: str | None = None,
    best: int = 10,
) -> Instance:
    """Complete a low-rank matrix from its known entries, or predict ratings from a list of (user, item, rating).

    **Arguments:**
    - `data`: a table, or a `.npz`, `.npy` or `.mtx` file, with the known entries (`data.matrices.load_matrix`). By
      default 60 × 60 pixels of the hyperspectral scene Indian Pines in 200 bands, where the fraction `known` is known.
    - `rank`: the rank of the completed matrix; by default 3, or the smaller dimension if that is less. Without `rank`
      and `noise`, `RatingPredictor` then predicts ratings, and `LowRankImputer` fills in up to 4 million entries.
    - `held_out`: the fraction of the entries of `data` that is not used, to measure the error with it; `seed` draws it.
      A run that predicts them worse than the means of the columns do is a poor fit.
    - `noise`: the largest relative misfit of the known entries with which a run counts as converged. By default 0.1;
      the default method for `data`, that of `matrix_completion`, also accepts a larger misfit that is noise.
    - `read`: options of the table reader (`fallline.data.options.TableOptions`), such as `{"decimal": "comma"}`.
    - `ratings`: whether the table is a list of ratings, or the names of its columns, `USER,ITEM,RATING`. By default the
      names in its header decide, and then its contents. A table that stays ambiguous is refused.
    - `pairs`: a table of the (user, item) to predict. Without it they are each user's `best` unrated items.

    **Raises:** `InputError` for a file that cannot be used, or numbers out of range.
    """
    if rank is not None:
        check_count("rank", rank, 1)
    if noise is not None:
        check_positive("noise", noise)
    check_count("seed", seed, 0)
    check_count("best", best, 1)
    _check_fraction("known", known)
    _check_fraction("held_out", held_out)

    file, cells = _read_file(data, read, ratings)
    readings = [] if file is None else [file.read_summary]
    requested_pairs = None
    if pairs is not None:
        if not isinstance(file, Ratings):
            raise InputError(
                "pairs", got=pairs, expected="none for a matrix; --option ratings=true reads --data as ratings"
            )
        requested_pairs, reading = read_pairs(str(pairs), read, file)
        readings.append(reading)

    generator = np.random.default_rng(seed)
    if file is None:
        entries = _load_scene_entries()
        is_training = generator.random(len(entries.values)) < known
        source = f"{known:.0%} of {_SCENE_SIDE} × {_SCENE_SIDE} pixels of Indian Pines in {_SCENE_BANDS} bands"
    else:
        entries = KnownEntries(*file.entries)
        is_training = generator.random(len(entries.values)) >= held_out
        source = file.read_summary.file
    if not is_training.any():
        raise InputError(
            "held_out" if data else "known", got=held_out if data else known, expected="a fraction that leaves entries"
        )
    is_test = _select_test_entries(entries, ~is_training)
    test = entries.subset(is_test)

    # Ratings may be fitted on a compressed scale, and their predictions stay within the range of the known ones.
    compression = None
    limits = _NO_LIMITS
    if isinstance(file, Ratings):
        compression = choose_compression(entries.values)
        limits = (entries.values.min(), entries.values.max())
    compressed = entries if compression is None else entries._replace(values=compression.compress(entries.values))

    is_small_table = isinstance(file, LabeledMatrix) and np.prod(entries.shape) <= _MAX_IMPUTED_ENTRIES
    uses_estimator = (is_small_table or isinstance(file, Ratings)) and rank is None and noise is None
    if rank is None:
        rank = min(_DEFAULT_RANK, *entries.shape)
    training = compressed.subset(is_training)
    problem = Recovery(
        Entries(training.rows, training.columns, entries.shape), as_default_float(training.values), TwoFactors(rank)
    )

    def make_predictor(x: Factors, *, is_for_test: bool = True) -> Predict:
        """Return the function that predicts entries from their row and column indices, on the scale of the data."""
        if isinstance(x, Estimated):
            predict = x.predict_from_training if is_for_test else x.predict
        else:
            predict = functools.partial(_predict, _append_mean_rows(x), compression)
        return lambda rows, columns: np.clip(predict(rows, columns), *limits)

    def compare_with_means(x: Factors) -> HeldOut:
        """Compare the predictions of the test entries with the means of their columns."""
        predictions = make_predictor(x)(test.rows, test.columns)
        return _compare_with_column_means(entries.subset(~is_test), test, predictions)

    def measure(x: Factors) -> dict[str, float]:
        """Return the relative errors on the training entries and on the test entries."""
        predict = make_predictor(x)
        errors = {"relative error of the known entries": _compute_relative_error(predict, entries.subset(is_training))}
        if len(test.values):
            errors["relative error of entries held back"] = _compute_relative_error(predict, test)
            if file is not None:
                errors["their error over that of the columns' means"] = compare_with_means(x).relative_error
        return errors

    def judge(solution: Solution) -> Solution:
        """Call a run a poor fit if its misfit is large, or if the column means predict the test entries as well."""
        if not isinstance(solution, Recovered):  # The driver's result has been judged by its misfit already.
            solution = judge_recovery(problem, solution, _DEFAULT_NOISE if noise is None else noise)
        if not solution.success or not len(test.values):
            return solution

        comparison = compare_with_means(solution.x)
        ratio = comparison.relative_error
        # The means of constant columns cannot be beaten, so exact predictions pass too.
        if ratio < 1 or np.allclose(comparison.predictions, comparison.values):
            return solution
        cause = f"the entries held back have {ratio:.3g} times the error of the means of the columns"
        return override_termination(solution, Ending.POOR_FIT, cause)

    def view(x0: Factors, x: Factors) -> Images:
        """Show the training entries beside the completed matrix, or one band of each for the default scene."""
        observed = training.to_dense_table()
        completed = _to_matrix(x)
        if data is None:
            return {f"band {_SHOWN_BAND}: what is known": _take_band(observed), "completed": _take_band(completed)}
        return {"what is known": observed, "completed": completed}

    def outputs(x: Factors) -> dict[str, OutputFile]:
        """Tabulate the requested ratings, or each user's best items, or the completed matrix."""
        if isinstance(file, Ratings):
            predict = make_predictor(x, is_for_test=False)
            if requested_pairs is not None:
                return {"completed.csv": tabulate_predictions(file, requested_pairs, predict)}
            # Items are ranked without the limits, at which many predictions would tie.
            score = x.predict if isinstance(x, Estimated) else functools.partial(_predict, _append_mean_rows(x), None)
            return {"completed.csv": tabulate_recommendations(file, best, predict, score)}

        if entries.shape[0] * entries.shape[1] > _MAX_WRITTEN_ENTRIES:
            warn_user("the completed matrix is too large to write: it is left @ right.T, of the factors in point.npz")
            return {}
        observed = entries if file else training._replace(values=as_default_float(training.values))
        sheet = _tabulate_completion(x, observed, cells)
        return {"completed.csv": OutputFile("the known entries, and the estimates of the others", sheet)}

    def driver(**options: Any) -> Solution:
        """Fit the factors, which can be resumed and certified. Unless that was cut short, let an estimator answer."""
        with warnings.catch_warnings():
            if uses_estimator:  # It chooses its own rank.
                warnings.filterwarnings("ignore", ".*degrees of freedom")
            fit = matrix_completion(*compressed.subset(~is_test), rank, noise=noise, **options)
        has_ended = fit.success or fit.status.ending in (Ending.POOR_FIT, Ending.STALLED)
        if not (uses_estimator and has_ended):
            return fit
        all_entries = KnownEntries(*file.lines) if isinstance(file, Ratings) else entries
        return answer_by_estimator(fit, all_entries, entries.subset(~is_test), are_ratings=isinstance(file, Ratings))

    return Instance(
        problem=problem,
        start=lambda key: spectral(problem, key),
        description=f"A matrix of rank {rank} from {len(training.values)} entries: {source}.",
        answer="close to the matrix itself, if it has this rank and enough known entries in each row and column",
        measure=measure,
        view=view if np.prod(entries.shape) <= _MAX_SHOWN_ENTRIES else None,
        solver=alternating_least_squares(),
        stop=default_stopping_rule(problem),
        judge=judge,
        readings=tuple(readings),
        outputs=outputs,
        driver=None if file is None else driver,
    )


def _to_matrix(x: Factors) -> np.ndarray:
    if isinstance(x, Estimated):
        return x.predict(np.arange(len(x.left))[:, None], np.arange(len(x.right)))
    return np.asarray(x.left, np.float64) @ np.asarray(x.right, np.float64).T


def _check_fraction(name: str, value: object) -> None:
    """Raise an `InputError` unless the argument `name` is a number in [0, 1), or is traced."""
    is_fraction = isinstance(value, int | float) and 0 <= value < 1
    if not is_traced(value) and not is_fraction:
        raise InputError(name, got=value, expected="a number from 0, below 1")


def _read_file(
    data: str | None, read: Mapping[str, Any] | None, ratings: bool | str | Sequence[str] | None
) -> tuple[LabeledMatrix | Ratings | None, TableCells | None]:
    """Read the matrix or the list of ratings in the file `data`, if there is one, and the cells of a matrix's table.

    `read` holds the options of the table reader. `ratings` says whether a table has one (user, item, rating) per line:
    True, False, the names of these three columns, or None to guess.
    """
    # Array files always hold a matrix.
    if data is None or Path(str(data)).suffix.lower() in (".mtx", ".npz", ".npy"):
        if ratings:
            raise InputError("ratings", got=repr(ratings), expected="none unless --data is a table")
        return None if data is None else load_matrix(str(data), read), None

    from ..data.table import read_table

    path = Path(str(data))
    table = read_table(path, read, "--data")
    rating_names = find_rating_columns(table, ratings)
    if rating_names:
        return read_ratings(table, rating_names), None

    matrix, cells = split_table(table, path)
    notes = []
    if len(matrix.entries.values) == np.prod(matrix.entries.shape):  # It may be an unrecognized list of ratings.
        notes.append("no entry is missing (--option ratings=true if the lines are user, item, rating)")
    if cells.incomplete_code_names:
        notes.append(f"gaps among the codes in {format_name_list(cells.incomplete_code_names)} are not filled in")
    return matrix._replace(read_summary=matrix.read_summary.with_notes(*notes)), cells


def _load_scene_entries() -> KnownEntries:
    """Return all entries of the default matrix, which has a row for each pixel and a column for each band."""
    scene = load_indian_pines_scene()[:_SCENE_SIDE, :_SCENE_SIDE].reshape(-1, _SCENE_BANDS)
    rows, columns = (index.reshape(-1) for index in np.indices(scene.shape))
    return KnownEntries(rows, columns, scene.reshape(-1), (_SCENE_SIDE**2, _SCENE_BANDS))


def _select_test_entries(entries: KnownEntries, is_drawn: Bool[np.ndarray, " m"]) -> Bool[np.ndarray, " m"]:
    """Mark the entries that were drawn for testing, except those of a row or column that would have no other."""
    is_test = is_drawn.copy()
    for indices, size in zip((entries.rows, entries.columns), entries.shape, strict=True):
        remaining_counts = np.bincount(indices[~is_test], minlength=size)
        is_test &= remaining_counts[indices] > 0
    return is_test


def _append_mean_rows(x: Factors) -> list[np.ndarray]:
    """Return the factors in float64, each with its mean as a further row, which the index −1 selects."""
    factors = [np.asarray(factor, np.float64) for factor in x]
    return [np.vstack([factor, factor.mean(axis=0)]) for factor in factors]


def _predict(
    factors: list[np.ndarray], compression: Compression | None, rows: np.ndarray, columns: np.ndarray
) -> np.ndarray:
    """Predict the entries at `rows` and `columns`, which broadcast, from the left and the right factor.

    The predictions are expanded to the scale of the data if the fit had a `compression`.
    """
    left, right = factors
    entries = np.einsum("...r,...r->...", left[rows], right[columns])
    return entries if compression is None else compression.expand(entries)


def _compute_relative_error(predict: Predict, entries: KnownEntries) -> float:
    """Return the norm of the errors of the predictions of these entries, divided by the norm of the entries."""
    errors = predict(entries.rows, entries.columns) - entries.values
    return float(np.linalg.norm(errors) / np.linalg.norm(entries.values))


def _compare_with_column_means(
    training: KnownEntries, test: KnownEntries, predictions: Float[np.ndarray, " m"]
) -> HeldOut:
    """Collect the test entries, their predictions and the means of their columns, scaled so that all count alike."""
    scales = choose_column_scales(training, None)[0]
    means = column_means(training._replace(values=training.values / scales[training.columns]))
    test_scales = scales[test.columns]
    return HeldOut(test.values / test_scales, predictions / test_scales, means[test.columns])


def _tabulate_completion(x: Factors, known: KnownEntries, cells: TableCells | None) -> OutputTable:
    """Tabulate the known entries and the estimates of the others, among the cells of the table if there is one.

    A row or column without any known entry has no estimate, and stays empty.
    """
    matrix = _to_matrix(x)
    row_counts = np.bincount(known.rows.astype(int), minlength=matrix.shape[0])
    column_counts = np.bincount(known.columns.astype(int), minlength=matrix.shape[1])
    matrix[row_counts == 0] = np.nan
    matrix[:, column_counts == 0] = np.nan
    matrix[known.rows, known.columns] = known.values

    if cells is None:
        return OutputTable(None, list(matrix.T))
    return OutputTable(cells.table.get_headings(), cells.fill_gaps(matrix))


def _take_band(matrix: Float[np.ndarray, "pixels bands"]) -> Float[np.ndarray, "height width"]:
    """Return the band of the default scene that is shown, as an image."""
    return matrix[:, _SHOWN_BAND].reshape(_SCENE_SIDE, _SCENE_SIDE)
