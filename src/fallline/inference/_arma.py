"""Whiten and continue an ARMA process a(B) u = m(B) w ε that was not observed at all times.

B is the shift by one step, w the relative size of the noise, and ε is standard normal. A filled gap counts as an
observation with a huge error. With the diagonal matrix G that marks the gaps, the filtered series a(B) u then has the
banded covariance

    M W² Mᵀ + κ A G Aᵀ,

where A and M are the matrices of the two filters. Its Cholesky factor does the work of a Kalman filter. Without gaps
that factor is M W, so that recursive filters suffice.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Bool, Float

__all__ = ["Arma"]

_GAP_VARIANCE = 1e6  # κ: a filled value has next to no weight, and the factorization keeps ten digits

Columns = Float[np.ndarray, "n k"]


class Arma(NamedTuple):
    """The coefficients of a and m in rising powers of B, and for each time w and whether it is a gap."""

    ar_polynomial: Float[np.ndarray, " p"]
    ma_polynomial: Float[np.ndarray, " q"]
    noise: Float[np.ndarray, " n"]
    is_gap: Bool[np.ndarray, " n"]

    @property
    def order(self) -> int:
        return max(len(self.ar_polynomial), len(self.ma_polynomial)) - 1

    def whiten(self, columns: Columns) -> tuple[Columns, float]:
        """Return each column's standardized one-step errors, and half the log determinant of the covariance.

        The errors are nearly 0 at the gaps.
        """
        if not self.is_gap.any():
            innovations = scipy.signal.lfilter(self.ar_polynomial, self.ma_polynomial, columns, axis=0)
            return innovations / self.noise[:, None], float(np.log(self.noise).sum())
        factor = self._factor_covariance(steps=0)
        filtered = scipy.signal.lfilter(self.ar_polynomial, [1.0], columns, axis=0)
        whitened, _ = scipy.linalg.lapack.dtbtrs(factor, filtered, uplo="L")
        return whitened, float(np.log(factor[0]).sum())

    def extend(
        self, columns: Columns, whitened: Columns, steps: int
    ) -> tuple[Float[np.ndarray, "steps k"], Float[np.ndarray, "steps r"]]:
        """Continue the columns without further shocks. `whitened` is their result of `whiten`.

        Also return a factor F of the covariance F Fᵀ that the gaps add to the error of this continuation.
        """
        n = len(columns)
        if not self.is_gap.any():
            shocks = np.pad(whitened * self.noise[:, None], ((0, steps), (0, 0)))
            return scipy.signal.lfilter(self.ma_polynomial, self.ar_polynomial, shocks, axis=0)[n:], np.zeros(
                (steps, 0)
            )

        # The past bears only on the next `order` values of a(B) u, through the last corner of the Cholesky factor.
        order = self.order
        band = self._factor_covariance(steps=order)[:, -2 * order :]
        corner = scipy.sparse.dia_array((band, -np.arange(order + 1)), shape=(band.shape[1],) * 2).toarray()
        of_past, of_future = corner[-order:, :-order], corner[-order:, -order:]

        filtered_past = scipy.signal.lfilter(self.ar_polynomial, [1.0], columns, axis=0)
        filtered = np.vstack([filtered_past, of_past @ whitened[-order:]])
        of_new_shocks = scipy.signal.lfilter(self.ma_polynomial, [1.0], np.eye(order), axis=0)
        variances, directions = np.linalg.eigh(of_future @ of_future.T - of_new_shocks @ of_new_shocks.T)
        gap_errors = directions * np.sqrt(np.maximum(variances, 0))

        def integrate(values: np.ndarray) -> np.ndarray:
            return scipy.signal.lfilter([1.0], self.ar_polynomial, np.pad(values, ((0, steps), (0, 0))), axis=0)

        return integrate(filtered)[n : n + steps], integrate(gap_errors)[:steps]

    def _factor_covariance(self, steps: int) -> Float[np.ndarray, "order+1 n+steps"]:
        """Return the Cholesky factor in LAPACK's lower band storage, with `steps` further times at which w is 1."""
        of_noise = self._filter_variances(self.ma_polynomial, np.append(self.noise**2, np.ones(steps)))
        of_gaps = self._filter_variances(self.ar_polynomial, np.append(_GAP_VARIANCE * self.is_gap, np.zeros(steps)))
        return scipy.linalg.cholesky_banded(of_noise + of_gaps, lower=True, check_finite=False)

    def _filter_variances(self, polynomial: np.ndarray, variances: np.ndarray) -> Float[np.ndarray, "order+1 n"]:
        """Return the lower bands of the covariance of independent values with these variances, after a filter c(B).

        The entry (d, t) is Σₖ cₖ cₖ₊d variancesₜ₋ₖ.
        """
        coefficients = np.pad(polynomial, (0, self.order + 1 - len(polynomial)))
        lags = np.flatnonzero(coefficients)
        products = scipy.linalg.hankel(coefficients)[:, lags] * coefficients[lags]
        padded = np.pad(variances, (self.order, 0))
        return products @ padded[self.order + np.arange(len(variances)) - lags[:, None]]
