"""Rank-one pairs, and the bilinear operator that measures them: filters applied to coded signals.

    y = Σᵢ hᵢ ∗ (Cᵢ xᵢ)

∗ is the circular convolution, each filter hᵢ has few taps, and the codes Cᵢ are known: masks that multiply a signal,
one for each exposure, or matrices that spread it. y depends only on the matrices hᵢ xᵢᵀ of rank one, which are never
formed: (c hᵢ, xᵢ / c) is the same pair for every number c.

Convolutions are products of Fourier transforms. Real codes and data have real pairs, and transforms of half the size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeGuard, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError, check_choice, check_count, check_flag, is_traced
from ..losses import squared_modulus
from ..operators import Dense

__all__ = [
    "Convolutions",
    "Pair",
    "as_pair",
    "check_taps",
    "is_sequence",
    "pair_distance",
    "scale_by_source",
    "source_norms",
]

_MAX_POWER_ITERATIONS = 30  # for the spectral start, which need not be exact
_MAX_CORRELATION = 0.9999  # codes of two sources with a larger correlation are equal up to rounding

Compare = Callable[[Array, Array], tuple[Array, Array]]


class Pair(NamedTuple):
    """Filters hᵢ and signals xᵢ of s sources: arrays with a leading axis of length s."""

    filter: Array
    signal: Array


def source_norms(a: Array) -> Float[Array, " s"]:
    """Compute the norm of each source's part, along the leading axis."""
    return jnp.sqrt(jnp.sum(squared_modulus(a).reshape(len(a), -1), axis=1))


def scale_by_source(factors: Array, a: Array) -> Array:
    """Multiply each source's part, along the leading axis, by its factor."""
    return factors.reshape(-1, *[1] * (a.ndim - 1)) * a


def as_pair(
    name: str, value: Pair | Sequence[npt.ArrayLike], shapes: tuple[tuple[int, ...], ...] | None = None
) -> Pair:
    """Convert two arrays to a `Pair`. They must share a leading axis of sources, and have the `shapes` if given.

    **Raises:** `InputError` for anything else.
    """
    expected = f"Pair(filter, signal), two arrays {'with a leading axis of sources' if shapes is None else shapes}"
    if not isinstance(value, list | tuple) or len(value) != 2:
        raise InputError(name, got=trees.describe_array(value), expected=expected)
    filters, signals = (as_floats(name, array, expected, allows_complex=True) for array in value)

    actual_shapes = (filters.shape, signals.shape)
    has_source_axis = filters.ndim >= 2 and signals.ndim >= 2 and len(filters) == len(signals)
    if not has_source_axis or (shapes is not None and actual_shapes != shapes):
        raise InputError(name, got=f"arrays {actual_shapes}", expected=expected)
    return Pair(jnp.asarray(filters), jnp.asarray(signals))


def pair_distance(x: Pair, truth: Pair) -> Float[Array, ""]:
    """Compute the relative error of all matrices hᵢ xᵢᵀ together, in the Frobenius norm.

    With h = c h* + e, e orthogonal to h*, the difference is h* (c x − x*)ᵀ + e xᵀ, and the two parts are orthogonal. So
    it is exact to rounding, where the difference of squares is not.

    **Raises:** `InputError` where the two are not pairs of the same shapes.
    """
    x = as_pair("x", x)
    truth = as_pair("truth", truth, tuple(map(np.shape, x)))
    filters, signals, true_filters, true_signals = (array.reshape(len(array), -1) for array in (*x, *truth))

    c = jnp.sum(jnp.conj(true_filters) * filters, axis=1, keepdims=True) / (source_norms(true_filters) ** 2)[:, None]
    parallel_errors = source_norms(true_filters) * source_norms(c * signals - true_signals)
    orthogonal_errors = source_norms(filters - c * true_filters) * source_norms(signals)
    true_norm = jnp.linalg.norm(source_norms(true_filters) * source_norms(true_signals))
    return jnp.linalg.norm(jnp.concatenate([parallel_errors, orthogonal_errors])) / true_norm


class _Masks(eqx.Module):
    """Codes that multiply the signals, for each exposure: shape (L, s, *signal)."""

    masks: Array

    def mv(self, x: Array) -> Array:
        return self.masks * x

    def adjoint(self, v: Array) -> Array:
        return jnp.conj(self.masks) * v


class _Matrices(eqx.Module):
    """A matrix for each source, in a single exposure: rows of shape (1, s, m, n)."""

    dense: Dense

    def mv(self, x: Array) -> Array:
        return _map_sources(lambda code, a: code.mv(a), self.dense, x)

    def adjoint(self, v: Array) -> Array:
        return _map_sources(lambda code, a: code.adjoint(a), self.dense, v)


def _map_sources(fn: Callable[..., Array], *stacks: PyTree) -> Array:
    """Apply `fn` to the slices of each source, one after the other. A single source needs no loop."""
    if len(jax.tree.leaves(stacks)[0]) == 1:
        return fn(*jax.tree.map(lambda a: a[0], stacks))[None]
    return jax.lax.map(lambda parts: fn(*parts), stacks)


class Convolutions(eqx.Module):
    """The bilinear operator from a `Pair` to y = Σᵢ hᵢ ∗ (Cᵢ xᵢ).

    **Arguments:**
    - `codes`: masks of shape (s, L, *signal) for L exposures of s sources, or matrices of shape (s, m, n).
    - `taps`: the shape of a filter, with as many axes as a signal behind masks; one number with matrices.
    - `masked`: whether `codes` are masks.
    - `is_real`: whether filters, signals and data are real.
    - `mode`: `"circular"`, or `"same"` for a centered filter and a surround of zeros, as in `scipy.signal.convolve`.

    **Raises:** `InputError` for codes that are no finite array, are all zero for a source or equal for two, and for a
    filter that is larger than the data.
    """

    codes: _Masks | _Matrices
    gain: Float[Array, " s"]
    filter_shape: tuple[int, ...] = eqx.field(static=True)
    grid: tuple[int, ...] = eqx.field(static=True)
    grid_margins: tuple[tuple[int, int], ...] = eqx.field(static=True)  # before and after the data
    signal_shape: tuple[int, ...] = eqx.field(static=True)
    is_real: bool = eqx.field(static=True)

    def __init__(
        self,
        codes: npt.ArrayLike,
        taps: int | tuple[int, ...],
        *,
        masked: bool,
        is_real: bool = True,
        mode: str = "circular",
    ):
        """Check the arguments of the operator y = Σᵢ hᵢ ∗ (Cᵢ xᵢ), and choose the grid for its FFTs.

        Each term i is called a source. It has a signal xᵢ, a filter hᵢ of the shape `taps`, and a known linear map Cᵢ,
        its code. With `masked`, a code is a stack of masks that multiply the signal, one mask for each recording
        (exposure). Otherwise a code is a matrix.
        """
        check_choice("mode", mode, ("circular", "same"))
        check_flag("masked", masked)
        check_flag("is_real", is_real)
        code_axes = "exposures, *signal" if masked else "m, n"
        expected = f"numbers of shape (sources, {code_axes})"
        code_array = as_floats("codes", codes, expected, allows_complex=True)
        has_valid_rank = code_array.ndim >= 3 if masked else code_array.ndim == 3
        if not has_valid_rank:
            raise InputError("codes", got=trees.describe_array(code_array), expected=expected)
        if is_real and jnp.iscomplexobj(code_array):
            raise InputError("is_real", got=True, expected="False for complex codes")

        signal_shape = tuple(code_array.shape[2:])
        data_shape = signal_shape if masked else (int(code_array.shape[1]),)
        filter_shape = check_taps("taps", taps, data_shape)
        self.signal_shape = signal_shape
        self.filter_shape = filter_shape
        self.is_real = bool(is_real)

        # For "same", each axis is padded so that nothing wraps around. A filter of length 4 needs the margins (1, 2).
        margins = tuple(((length - 1) // 2, length // 2) if mode == "same" else (0, 0) for length in filter_shape)
        self.grid_margins = margins
        self.grid = tuple(side + sum(axis_margins) for side, axis_margins in zip(data_shape, margins, strict=True))

        _check_distinct_codes(code_array)

        # Masks are stored with the exposures along the leading axis, so that a loop can run over them.
        self.codes = (
            _Masks(jnp.moveaxis(jnp.asarray(code_array), 1, 0)) if masked else _Matrices(_stack_matrices(code_array))
        )

        # The gain of a source is the mean eigenvalue of CᵢᴴCᵢ. It scales the initial point and the gradient steps.
        self.gain = _squared_norms(code_array) / math.prod(signal_shape)

    def spectrum(self, v: Array) -> Array:
        """Compute the Fourier transform of the last axes, padded with zeros to the grid; half of it for real arrays."""
        transform = jnp.fft.rfftn if self.is_real else jnp.fft.fftn
        return transform(v, self.grid, self._axes)

    def field(self, v: Array) -> Array:
        """Invert `spectrum`."""
        inverse_transform = jnp.fft.irfftn if self.is_real else jnp.fft.ifftn
        return inverse_transform(v, self.grid, self._axes)

    def measured(self, y: Array) -> Array:
        """Compute the spectrum of data, which lie within the margins of the grid."""
        leading_padding = [(0, 0)] * (y.ndim - len(self.grid))
        return self.spectrum(jnp.pad(y, leading_padding + list(self.grid_margins)))

    def observed(self, v: Array) -> Array:
        """Invert `measured`: return the data that have this spectrum, without the margins."""
        inside = [
            slice(before, side - after) for side, (before, after) in zip(self.grid, self.grid_margins, strict=True)
        ]
        return self.field(v)[(..., *inside)]

    def _zero_margins(self, spectrum: Array) -> Array:
        """Change a spectrum so that its signal vanishes in the margins, where nothing is observed."""
        has_margins = any(before or after for before, after in self.grid_margins)
        return self.measured(self.observed(spectrum)) if has_margins else spectrum

    @property
    def _axes(self) -> tuple[int, ...]:
        return tuple(range(-len(self.grid), 0))

    def energy(self, v: Array) -> Float[Array, ""]:
        """Compute the squared norm of a signal from its spectrum v, by Parseval's identity."""
        multiplicities = np.ones(v.shape[-1], trees.real_dtype(v))
        if self.is_real:  # an entry stands for two frequencies, except for the first and, on an even grid, the last
            multiplicities[1 : (self.grid[-1] + 1) // 2] = 2
        return jnp.sum(multiplicities * squared_modulus(v)) / math.prod(self.grid)

    def sweep(self, x: Pair, spectra: Array, compare: Compare) -> tuple[Array, Pair]:
        """Compute a loss and its gradient with respect to the filters and signals `x`.

        An exposure is one recording. Its prediction is Σᵢ hᵢ ∗ (Cᵢ xᵢ), where Cᵢ xᵢ is signal i after a known linear
        code.

        `spectra` has the Fourier transform of each exposure's data. `compare` takes the spectra of a prediction and of
        its data. It returns the loss, and the spectrum of the loss's derivative with respect to the prediction.
        """
        inverse_fft = self.field
        filter_spectra = self.spectrum(x.filter)

        # The FFTs work on a grid with margins. These slices crop the grid to a coded signal, and to a filter.
        coded_extent = [slice(side - sum(margins)) for side, margins in zip(self.grid, self.grid_margins, strict=True)]
        filter_extent = [slice(length) for length in self.filter_shape]

        def evaluate_exposure(exposure: tuple[_Masks | _Matrices, Array]) -> tuple[Array, Array, Array]:
            """Return the loss, the spectrum of its gradient by the filters, and its gradient by the signals."""
            codes, data_spectrum = exposure
            coded_spectra = self.spectrum(codes.mv(x.signal))

            # Nothing is observed in the margins of the grid, so the prediction is set to 0 there.
            prediction_spectrum = self._zero_margins(jnp.sum(filter_spectra * coded_spectra, axis=0))
            loss, derivative_spectrum = compare(prediction_spectrum, data_spectrum)

            # The adjoint of a convolution multiplies by the conjugate spectrum of the other factor.
            coded_gradient = inverse_fft(jnp.conj(filter_spectra) * derivative_spectrum)
            signal_gradient = codes.adjoint(coded_gradient[(..., *coded_extent)])
            return loss, jnp.conj(coded_spectra) * derivative_spectrum, signal_gradient

        loss, filter_gradient_spectra, signal_gradient = _sum_exposures(
            evaluate_exposure, (self.codes, spectra), len(spectra)
        )

        # Transform the filters' gradient back only once, and crop it to the filter's shape.
        filter_gradient = inverse_fft(filter_gradient_spectra)[(..., *filter_extent)]
        return loss, Pair(filter_gradient.astype(x.filter.dtype), signal_gradient.astype(x.signal.dtype))

    def mv(self, x: Pair) -> Array:
        """Compute the data y of a pair, of shape (L, *signal); (1, m) with matrices."""
        filter_spectra = self.spectrum(x.filter)

        def predict_exposure(codes: _Masks | _Matrices) -> Array:
            return self.observed(jnp.sum(filter_spectra * self.spectrum(codes.mv(x.signal)), 0))

        return jax.lax.map(predict_exposure, self.codes)

    def pull(self, x: Pair, v: Array) -> Pair:
        """Compute the gradient of Re⟨v, mv(x)⟩ by x. Each half of it depends only on the other half of x."""
        return self._apply_adjoint_to_spectra(x, self.measured(v))

    def _apply_adjoint_to_spectra(self, x: Pair, spectra: Array) -> Pair:
        _, gradient = self.sweep(x, spectra, lambda _, data: (jnp.zeros(()), data))
        return gradient

    def spectral(self, y: Array, tolerance: float = 0.0) -> Pair:
        """Compute the spectral initial point from the data `y`, by power iteration.

        The data are y = Σᵢ hᵢ ∗ (Cᵢ xᵢ). Each term i, a source, has a filter hᵢ, a signal xᵢ and a known linear code
        Cᵢ. The adjoint of the operator maps `y` to one matrix Mᵢ for each source. For random codes, on average

            Mᵢ = gainᵢ hᵢ xᵢᵀ,    where gainᵢ is the mean eigenvalue of CᵢᴴCᵢ.

        So the leading singular vectors of Mᵢ estimate the filter hᵢ and the signal xᵢ. The iteration ends early once
        the normalized filters change by at most `tolerance`.
        """
        dtype = jnp.result_type(y.dtype, jnp.float32 if self.is_real else jnp.complex64)
        source_count = len(self.gain)
        data_spectra = self.measured(y)  # the Fourier transform of the padded data

        def normalize(filters: Array) -> Array:
            return scale_by_source(1 / source_norms(filters), filters)

        def power_step(carry: tuple[Pair, Array, Array]) -> tuple[Pair, Array, Array]:
            """Update the signals and then the filters. The carry is (pair, change of the filters, iteration count)."""
            pair, _, count = carry

            # The matrices Mᵢ are never formed. First compute the signals Mᵢᵀ conj(hᵢ), and then the filters Mᵢ
            # conj(xᵢ).
            signals = self._apply_adjoint_to_spectra(pair, data_spectra).signal
            filters = normalize(self._apply_adjoint_to_spectra(Pair(pair.filter, signals), data_spectra).filter)
            return Pair(filters, signals), jnp.max(source_norms(filters - pair.filter)), count + 1

        def should_continue(carry: tuple[Pair, Array, Array]) -> Array:
            _, change, count = carry
            return (change > tolerance) & (count < _MAX_POWER_ITERATIONS)

        start = Pair(
            normalize(jnp.ones((source_count, *self.filter_shape), dtype)),
            jnp.zeros((source_count, *self.signal_shape), dtype),
        )
        initial_change = jnp.full((), jnp.inf, trees.real_dtype(start.filter))
        (filters, signals), _, _ = jax.lax.while_loop(
            should_continue, power_step, (start, initial_change, jnp.int32(0))
        )

        # The filters have norm 1, so the signals hold the singular values. Split these evenly between the two.
        signals = scale_by_source(1 / self.gain, signals)
        root_norms = jnp.sqrt(source_norms(signals))
        return Pair(scale_by_source(root_norms, filters), scale_by_source(1 / root_norms, signals))

    def incoherence(self, h: Array) -> Float[Array, " s"]:
        """Compute μ² of each filter: 1 if all frequencies are alike, and its number of taps if one has all energy."""
        peak_power = jnp.max(squared_modulus(self.spectrum(h)).reshape(len(h), -1), axis=1)
        return peak_power / source_norms(h) ** 2


def _sum_exposures(evaluate: Callable[[PyTree], PyTree], exposures: PyTree, count: int) -> PyTree:
    """Add up the results of `count` stacked exposures, one after the other, so that each stays in the cache."""
    first = jax.tree.map(lambda leaf: leaf[0], exposures)
    if count == 1:
        return evaluate(first)

    def add(sums: PyTree, exposure: PyTree) -> tuple[PyTree, None]:
        return jax.tree.map(jnp.add, sums, evaluate(exposure)), None

    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), jax.eval_shape(evaluate, first))
    sums, _ = jax.lax.scan(add, zeros, exposures)
    return sums


def is_sequence(taps: object) -> TypeGuard[Sequence[int]]:
    """Whether the shape of a filter was given axis by axis."""
    return isinstance(taps, list | tuple) or (isinstance(taps, np.ndarray) and taps.ndim == 1)


def check_taps(name: str, taps: int | Sequence[int], grid: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a filter that fits into `grid`. A single number is its length along every axis."""
    expected = f"the filter's shape, {len(grid)} whole numbers of at most {grid}"
    lengths = tuple(taps) if is_sequence(taps) else (cast(int, taps),) * len(grid)
    if len(lengths) != len(grid):
        raise InputError(name, got=repr(taps), expected=expected)
    for length, side in zip(lengths, grid, strict=True):
        check_count(name, length, 1)
        if length > side:
            raise InputError(name, got=taps, expected=expected)
    return tuple(int(length) for length in lengths)


@jit_run_once
def _squared_norms(codes: Array) -> Float[Array, " s"]:
    return source_norms(codes) ** 2


@jit_run_once
def _stack_matrices(codes: Array) -> Dense:
    """Store the sources' matrices as one `Dense`, with leading axes for the single exposure and for the sources."""
    return jax.tree.map(lambda a: a[None], jax.vmap(lambda matrix: Dense(matrix))(codes))


def _check_distinct_codes(codes: Array | np.ndarray) -> None:
    """Refuse codes of zeros, and codes of two sources that are multiples of each other.

    `codes` has the sources along its leading axis. Traced codes cannot be checked.
    """
    if is_traced(codes):
        return
    rows = np.asarray(codes).reshape(len(codes), -1)
    norms = np.linalg.norm(rows, axis=1)
    if not np.all(norms > 0):
        raise InputError("codes", got=f"zeros for source {int(np.argmin(norms))}", expected="codes that send something")
    if len(rows) == 1:
        return

    # Subtracting the identity removes the correlation of each code with itself.
    cross_correlations = np.abs(rows @ rows.conj().T) / np.outer(norms, norms) - np.eye(len(rows))
    first, second = np.unravel_index(np.argmax(cross_correlations), cross_correlations.shape)
    if cross_correlations[first, second] > _MAX_CORRELATION:
        got = f"equal ones for the sources {first} and {second}"
        raise InputError("codes", got, expected="others: nothing else tells the sources apart")
