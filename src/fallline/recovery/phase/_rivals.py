"""Test a retrieved signal against the ends of many random starts.

With few measurements, the loss of a short signal has spurious minima whose misfit is as small as that of noise. So a
small misfit is evidence only if no distant signal explains the data about as well.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import jax
import numpy as np
import scipy
from jaxtyping import Float, Inexact, PyTree

from ...core.results.status import Ending
from ...core.running._job import mark_if_stopped
from ...parts._threads import one_blas_thread
from ...parts.generators import generator
from ..losses import Amplitude
from ..operators import CodedDiffraction, Dense, Operator
from ..problem import convert_data
from ..result import Recovered, deny_success

__all__ = ["compare_with_rivals"]

Matrix = Inexact[np.ndarray, "m n"]

_MAX_ENTRIES = 2**16  # of the operator's matrix; the search then takes up to a few tenths of a second
_STARTS = 64  # which miss a minimum that attracts a tenth of them in one of a thousand cases
_ITERATIONS = 200  # twenty times the memory of the momentum
_MOMENTUM = 0.9  # carries a start through shallow minima

_EXACT_MISFIT = 1e-4  # below it, the residuals are rounding errors
_MIN_DISTANCE = 0.2  # relative; noise at its default limit moves a signal by about half of this
_FAR_LOWER_MISFIT = 0.25  # a ratio of misfits that the truncation of a few residuals does not explain
_DECISIVE_LIKELIHOOD_RATIO = 100  # the customary threshold for a Bayes factor


def compare_with_rivals(
    result: Recovered, op: Operator, y: PyTree, key: jax.Array, run_from: Callable[[np.ndarray], Recovered]
) -> Recovered:
    """Run again from another minimum that fits better, and deny success if one remains that fits about as well."""
    has_ended_by_itself = result.success or result.status.ending is Ending.POOR_FIT
    is_affordable = math.prod(op.out_shape) * op.size <= _MAX_ENTRIES
    if not (has_ended_by_itself and is_affordable and isinstance(op, Dense | CodedDiffraction)):
        return result

    real = not np.iscomplexobj(result.x)
    matrix = _form_matrix(op)
    unknown_count = op.size if real else 2 * op.size - 1
    degrees_of_freedom = int(matrix.any(axis=1).sum()) - unknown_count
    if result.misfit <= _EXACT_MISFIT and degrees_of_freedom > 0:
        return result

    magnitudes = np.sqrt(np.asarray(convert_data(y, op, Amplitude()), np.float64)).ravel()
    signals = _descend_from_random_starts(matrix, magnitudes, real, generator(key, "the initial point"))
    waves = signals @ matrix.T

    def compute_misfits(waves: np.ndarray) -> np.ndarray:
        misfits = np.linalg.norm(np.abs(waves) - magnitudes, axis=-1) / np.linalg.norm(magnitudes)
        return np.maximum(misfits, _EXACT_MISFIT)

    def compare_with(x: PyTree) -> Float[np.ndarray, " starts"]:
        """Return each start's misfit over that of x, or infinity if it has ended in the same minimum, up to a phase."""
        reference = matrix @ np.asarray(x).ravel()
        energies = np.sum(np.abs(waves) ** 2 + np.abs(reference) ** 2, axis=1)
        squared_distances = (energies - 2 * np.abs(waves @ reference.conj())) / np.sum(magnitudes**2)
        ratios = compute_misfits(waves) / compute_misfits(reference)
        is_other_minimum = (squared_distances > _MIN_DISTANCE**2) | (ratios < _FAR_LOWER_MISFIT)
        return np.where(is_other_minimum, ratios, np.inf)

    # Under normal noise of unknown size, a signal's likelihood is its misfit to the power −(degrees of freedom).
    decisive_ratio = _DECISIVE_LIKELIHOOD_RATIO ** (1 / max(degrees_of_freedom, 1))
    ratios = compare_with(result.x)
    if ratios.min() < 1:
        second = run_from(signals[np.argmin(ratios)].reshape(op.shape).astype(result.x.dtype))
        better = second if second.success else result
        result = mark_if_stopped(dataclasses.replace(better, calls=result.calls + second.calls))
    if compare_with(result.x).min() < decisive_ratio:
        return deny_success(result, "another signal fits the data about as well; more measurements are needed")
    return result


def _form_matrix(op: Dense | CodedDiffraction) -> Matrix:
    """Return the operator's matrix in double precision, without compiling anything."""
    if isinstance(op, Dense):
        rows = np.ascontiguousarray(op.rows, np.float64)
        return rows.view(np.complex128) if op.is_complex else rows
    basis = np.eye(op.size).reshape(op.size, 1, *op.shape)
    columns = scipy.fft.fftn(np.asarray(op.masks).conj() * basis, axes=range(2, basis.ndim))
    return np.asarray(columns).reshape(op.size, -1).T


@one_blas_thread()
def _descend_from_random_starts(
    matrix: Matrix, magnitudes: Float[np.ndarray, " m"], real: bool, random: np.random.Generator
) -> Inexact[np.ndarray, "starts n"]:
    """Alternate between the phases and the least-squares signal, with Nesterov's momentum."""
    if real and np.iscomplexobj(matrix):
        stacked = np.vstack([np.real(matrix), np.imag(matrix)])
        of_real_parts, of_imaginary_parts = np.hsplit(np.linalg.pinv(stacked), 2)
        inverse = of_real_parts - 1j * of_imaginary_parts
    else:
        inverse = np.linalg.pinv(matrix)

    def fit_to_phases(waves: np.ndarray) -> np.ndarray:
        sizes = np.abs(waves)
        signals = (waves * (magnitudes / np.where(sizes > 0, sizes, 1))) @ inverse.T
        return signals.real if real else signals

    noise = random.standard_normal((2, _STARTS, len(matrix)))
    signals = fit_to_phases(noise[0] + 1j * noise[1])
    previous = signals
    for _ in range(_ITERATIONS):
        extrapolated = signals + _MOMENTUM * (signals - previous)
        previous = signals
        signals = fit_to_phases(extrapolated @ matrix.T)
    return signals
