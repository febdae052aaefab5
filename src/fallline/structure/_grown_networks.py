"""The default score of nonlinear relations: networks with fixed hidden units, grown by stepwise regression.

A network is a sum of terms. A term is a parent itself, some sigmoid units of a parent, or the products of two parents'
units. Only the output weights are fitted, so each fit is exact, and a term stays only if it explains more than chance.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float
from scipy.special import chdtri

from ._significance import choose_test_level
from .scores import Fit, RegressionScore

__all__ = ["GrownNetworkScore"]

_UNITS = 8  # of each variable, which can follow about three waves
_PAIRED_UNITS = 3  # of each variable in a product, since a pair has the square of this number
_MIN_EIGENVALUE = 1e-6  # of a Gram matrix of unit vectors; below it a unit repeats others, as for a binary variable
_MIN_ROWS_PER_WEIGHT = 3  # with fewer rows a network nearly interpolates, and tests of its terms mean nothing
_MIN_RELATIVE_ERROR = 1e-12  # of the variance; a smaller squared error is rounding

Column = Float[np.ndarray, " n"]
Columns = Float[np.ndarray, "n k"]


class _Term(NamedTuple):
    """The centered, orthonormal outputs of some hidden units, and the variables on which they depend."""

    parents: tuple[int, ...]
    units: Columns


class GrownNetworkScore(RegressionScore):
    """Half the mean squared residual of each variable's network, raised by what its weights gain by chance.

    `data` must be centered. The weight of an edge is the root mean square of what only this parent explains.
    """

    def __init__(self, data: Float[np.ndarray, "n d"]):
        super().__init__()
        self.data = data
        self._level = choose_test_level(data.shape[1])
        self._lines = [_Term((i,), _orthonormalize(column[:, None])) for i, column in enumerate(data.T)]
        self._curves = [_Term((i,), _make_units(column, _UNITS)) for i, column in enumerate(data.T)]

        # Variables with few distinct values have fewer units, and are padded with zeros.
        self._paired_units = np.zeros((*data.shape, _PAIRED_UNITS))
        for i, column in enumerate(data.T):
            units = _make_units(column, _PAIRED_UNITS)
            self._paired_units[:, i, : units.shape[1]] = units

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        """Grow a network for variable j from the variables in `mask`."""
        targets = self.data[:, j]
        terms = self._select_terms(targets, mask)
        basis, residuals = _regress(targets, terms)
        rows, weight_count = basis.shape
        variance = float(np.mean(residuals**2))

        weights = np.zeros(len(mask))
        for parent in _list_parents(terms):
            _, residuals_without = _regress(targets, _remove_parent(terms, parent))
            weights[parent] = np.sqrt(np.mean((residuals_without - residuals) ** 2))

        slopes = [np.linalg.norm(residuals @ curve.units) / np.sqrt(rows) for curve in self._curves]
        prediction_error = variance * (rows + weight_count) / (rows - weight_count)  # Akaike's estimate for new rows
        return Fit(prediction_error / 2, variance / 2, weights, np.where(mask, 0, slopes))

    def held_out_error(self, weights: Float[np.ndarray, "d d"]) -> float:
        """Sum the mean squared errors with which a graph's edges predict each row from weights fitted to the others."""
        total = 0.0
        for targets, mask in zip(self.data.T, weights.T != 0, strict=True):
            basis, residuals = _regress(targets, self._select_terms(targets, mask))
            leverages = np.sum(basis**2, axis=1)
            errors = residuals / np.maximum(1 - leverages, _MIN_EIGENVALUE)

            # A lone row is extrapolated, and must not count for more than a prediction within the column's range.
            total += np.mean(np.minimum(np.abs(errors), np.ptp(targets)) ** 2)
        return float(total)

    def _select_terms(self, targets: Column, mask: Bool[np.ndarray, " d"]) -> list[_Term]:
        """Add the most significant term until none is left, then remove the parents that later ones made needless."""
        candidates = np.flatnonzero(mask)
        single_terms = [terms[i] for terms in (self._lines, self._curves) for i in candidates]
        terms: list[_Term] = []
        while single_terms:
            basis, residuals = _regress(targets, terms)
            if residuals @ residuals <= _MIN_RELATIVE_ERROR * (targets @ targets):
                break
            offered = single_terms + self._propose_products(residuals, candidates)
            margins = [self._test_units(term.units, basis, residuals) for term in offered]
            if max(margins) <= 0:
                break
            terms.append(offered[np.argmax(margins)])

        for parent in _list_parents(terms):
            other_terms = _remove_parent(terms, parent)
            basis, _ = _regress(targets, terms)
            if self._test_units(basis, *_regress(targets, other_terms)) <= 0:
                terms = other_terms
        return terms

    def _propose_products(self, residuals: Column, candidates: np.ndarray) -> list[_Term]:
        """Return the term of the pair whose products correlate most with the residuals, if there is a pair."""
        count = len(candidates)
        if count < 2:
            return []
        units = self._paired_units[:, candidates].reshape(len(residuals), -1)
        correlations = ((units.T * residuals) @ units).reshape(count, _PAIRED_UNITS, count, _PAIRED_UNITS)
        pairs = np.triu_indices(count, 1)
        best = np.argmax(np.sum(correlations**2, axis=(1, 3))[pairs])
        first, second = (int(candidates[indices[best]]) for indices in pairs)

        products = self._paired_units[:, first, :, None] * self._paired_units[:, second, None, :]
        return [_Term((first, second), _orthonormalize(products.reshape(len(residuals), -1)))]

    def _test_units(self, units: Columns, basis: Columns, residuals: Column) -> float:
        """Return the likelihood-ratio statistic for adding units to a regression, minus its critical value."""
        overlap = basis.T @ units
        whitener = _compute_whitener(np.eye(units.shape[1]) - overlap.T @ overlap)
        added_count = whitener.shape[1]
        weight_count = basis.shape[1] + added_count
        rows = len(residuals)
        if added_count == 0 or _MIN_ROWS_PER_WEIGHT * weight_count > rows or not residuals.any():
            return -np.inf

        explained = np.sum((residuals @ units @ whitener) ** 2) / (residuals @ residuals)
        statistic = -(rows - weight_count - 1) * np.log(max(1 - explained, _MIN_RELATIVE_ERROR))
        return float(statistic - chdtri(added_count, self._level))


def _make_units(column: Column, count: int) -> Columns:
    """Compute sigmoid units that are centered at evenly spaced quantiles, each as wide as the gap to its neighbors."""
    centers = np.quantile(np.unique(column), (np.arange(count) + 0.5) / count)
    return _orthonormalize(np.tanh((column[:, None] - centers) / (2 * np.gradient(centers))))


def _orthonormalize(columns: Columns) -> Columns:
    """Return an orthonormal basis of the centered columns."""
    norms = np.linalg.norm(columns, axis=0)
    centered = (columns - columns.mean(axis=0)) / np.where(norms > 0, norms, 1)
    return centered @ _compute_whitener(centered.T @ centered)


def _compute_whitener(gram: Float[np.ndarray, "k k"]) -> Float[np.ndarray, "k rank"]:
    """Return the matrix that combines columns with this Gram matrix into an orthonormal basis."""
    eigenvalues, eigenvectors = np.linalg.eigh(gram)
    is_independent = eigenvalues > _MIN_EIGENVALUE
    return eigenvectors[:, is_independent] / np.sqrt(eigenvalues[is_independent])


def _regress(targets: Column, terms: list[_Term]) -> tuple[Columns, Column]:
    """Return an orthonormal basis of the terms' units, and the residuals of least squares on them."""
    units = np.hstack([np.empty((len(targets), 0)), *(term.units for term in terms)])
    basis = units @ _compute_whitener(units.T @ units)
    return basis, targets - basis @ (targets @ basis)


def _list_parents(terms: list[_Term]) -> list[int]:
    return list(dict.fromkeys(parent for term in terms for parent in term.parents))


def _remove_parent(terms: list[_Term], parent: int) -> list[_Term]:
    return [term for term in terms if parent not in term.parents]
