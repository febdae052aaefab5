"""The mean and the covariance of a table with missing entries, by the EM algorithm for normal rows.

With the precision P = Σ⁻¹, the missing entries m of a row have, given its known ones o,

    the mean μₘ − Pₘₘ⁻¹ Pₘₒ (yₒ − μₒ)   and the covariance Pₘₘ⁻¹

so that a row costs the cube of the number of its *missing* entries. The covariance is shrunk toward its diagonal, which
is a ridge in each of these regressions.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from ...parts._threads import map_in_threads, one_blas_thread

__all__ = ["NormalModel", "count_affordable_rows", "fill_conditional_means", "fit_normal_model", "is_em_affordable"]

# change of the filled entries in a step, in standard deviations; far below their statistical error
_SETTLED_CHANGE = 3e-3
_MAX_STEPS = 50
_MAX_OPERATIONS = 1e9  # operations of a step, under a second
_MAX_ROWS = 100_000  # these give a covariance to 0.3%, and to a few percent also for heavy tails
_BLOCK_SIZE = 2**20  # numbers in a temporary array


class NormalModel(NamedTuple):
    """The mean and the inverse covariance of the rows."""

    mean: Float[np.ndarray, " d"]
    precision: Float[np.ndarray, "d d"]


def is_em_affordable(row_counts: np.ndarray, columns: int) -> bool:
    """Return whether a step of EM is cheap for a table of this width, whose rows have `row_counts` known entries."""
    work = np.sum((columns - row_counts.astype(float)) ** 3) + (len(row_counts) + columns) * float(columns) ** 2
    return bool(work <= _MAX_OPERATIONS)


def count_affordable_rows(sample: Float[np.ndarray, "n d"]) -> int:
    """Return on how many rows like those of `sample` a step of EM is cheap, but no more than improve the fit."""
    width = sample.shape[1]
    work_per_row = np.mean(np.isnan(sample).sum(axis=1).astype(float) ** 3) + width**2
    return int(min(_MAX_OPERATIONS / work_per_row, _MAX_ROWS))


def fit_normal_model(
    table: Float[np.ndarray, "n d"], shrinkage: float, start: NormalModel | None = None
) -> NormalModel:
    """Fit a normal distribution to the rows of a table with NaN for missing entries, by the EM algorithm.

    The columns should have variances near 1. Each variance is raised by the fraction `shrinkage`, which acts as a
    ridge. The fit begins at the model `start`, or else at the columns' means with the identity as precision.
    """
    is_missing = np.isnan(table)
    column_count = table.shape[1]
    model = start or NormalModel(
        np.nansum(table, axis=0) / np.maximum(np.sum(~is_missing, axis=0), 1), np.eye(column_count)
    )
    filled = np.zeros_like(table)
    for _ in range(_MAX_STEPS):
        previous = filled

        # E step: fill in the missing entries, and sum their conditional covariances over the rows.
        filled, summed_covariances = _expectation_step(table, model)

        # M step: refit the mean and the covariance.
        mean = filled.mean(axis=0)
        centered = filled - mean
        covariance = (centered.T @ centered + summed_covariances) / len(table)
        covariance += np.diag(shrinkage * np.diag(covariance) + 1e-10)  # the constant is for constant columns
        model = NormalModel(mean, np.linalg.inv(covariance))

        # Stop once the filled entries hardly change, in the root mean square.
        if np.sum((filled - previous) ** 2) <= _SETTLED_CHANGE**2 * is_missing.sum():
            break
    return model


def fill_conditional_means(table: Float[np.ndarray, "n d"], model: NormalModel) -> Float[np.ndarray, "n d"]:
    """Replace each NaN of the table by its expectation under the model, given the known entries of its row."""
    return _expectation_step(table, model)[0]


@one_blas_thread()
def _expectation_step(table: np.ndarray, model: NormalModel) -> tuple[np.ndarray, np.ndarray]:
    """Do the E step of EM: return the table with each NaN filled in, and the summed covariance of these entries.

    With the model's mean μ and precision P, the missing entries m of a row with the known entries o have the covariance
    Pₘₘ⁻¹ and the mean μₘ − Pₘₘ⁻¹ Pₘₒ (yₒ − μₒ). The covariances of all rows are added up in one matrix of the shape of
    P.
    """
    is_missing = np.isnan(table)
    width = table.shape[1]

    # At the missing entries of each row, this is Pₘₒ (yₒ − μₒ).
    weighted_deviations = np.where(is_missing, 0, table - model.mean) @ model.precision
    filled = table.copy()
    missing_counts = is_missing.sum(axis=1)

    def fill_rows(rows: np.ndarray) -> np.ndarray:
        """Fill in rows with equally many missing entries, and return the flattened sum of their covariances."""
        # Gather Pₘₘ for each row from the flattened P, with the shape (rows, missing entries, missing entries).
        missing_columns = np.nonzero(is_missing[rows])[1].reshape(len(rows), -1)
        flat_indices = missing_columns[:, :, None] * width + missing_columns[:, None, :]
        covariances = np.linalg.inv(model.precision.ravel()[flat_indices])
        shifts = np.einsum("nab,nb->na", covariances, weighted_deviations[rows[:, None], missing_columns])
        filled[rows[:, None], missing_columns] = model.mean[missing_columns] - shifts
        return np.bincount(flat_indices.ravel(), covariances.ravel(), width * width)

    # Rows with equally many missing entries are solved together, in blocks of limited memory.
    blocks = []
    for missing_count in np.unique(missing_counts[missing_counts > 0]):
        group = np.flatnonzero(missing_counts == missing_count)
        blocks += np.array_split(group, min(1 + len(group) * missing_count**2 // _BLOCK_SIZE, len(group)))
    summed_covariances = sum(map_in_threads(fill_rows, blocks), start=np.zeros(width * width))
    return filled, summed_covariances.reshape(width, width)
