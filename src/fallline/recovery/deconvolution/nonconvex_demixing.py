"""Blind demixing: several signals, each through an unknown filter of its own, from their sum.

Finds hᵢ and xᵢ, i = 1 … s, from

    y = Σᵢ hᵢ ∗ (Cᵢ xᵢ)

where each source has its own known code Cᵢ. The initialization and the steps are those of `blind_deconvolution`, with
all sources moved at once by one residual, r = Σᵢ hᵢ ∗ (Cᵢ xᵢ) − y:

    start:  h_i, x_i from the leading singular triple of Cᵢ's part of the adjoint of y; or at random
    loop:   h_i ← h_i − (η/(gᵢ ‖x_i‖²)) ∇_{h_i},   x_i ← x_i − (η/(gᵢ ‖h_i‖²)) ∇_{x_i}

| paper          | here                                              |
|----------------|---------------------------------------------------|
| s, K, N        | the lengths of `codes`, of a filter, of a signal  |
| h_i, x_i, η    | `filter[i]`, `signal[i]`, `step_size`             |

Source: J. Dong and Y. Shi, *Nonconvex Demixing From Bilinear Measurements*, IEEE Transactions on Signal Processing 66
(2018, arXiv 1809.06796), Algorithm 1; `x0="random"`: the same, *Blind Demixing via Wirtinger Flow with Random
Initialization*, AISTATS 2019.

Guarantee: for Gaussian codes and m ≳ s² μ² κ² max(K, N) log⁸ m, κ the ratio of the largest to the smallest source,
the error falls like (1 − η/(16κ))ᵗ, down to a multiple of the noise. The powers of the logarithm are not verified.

Departures: those of `blind_deconvolution`. So the step size of theory, of the order 1/s, is not needed: η begins at
0.5 and is smaller only after a step that failed. Real matrices with uneven or correlated columns are made orthogonal
first, unless an initial point is given. For the squared loss a large mean of real codes is scaled down, with that of
the data.

Use it for short packets that several devices send at once, without pilots that measure their channels: each source is
found up to one complex factor, which a single known symbol settles. Codes must differ; their order is that of the
answers.
"""

from __future__ import annotations

import math
from typing import NamedTuple, Unpack, cast

import equinox as eqx
import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError, check_choice, check_positive, is_traced, warn_user
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._job import accepts_run_options, using_point_transform
from ...core.running.options import WatchOptions, check_options
from ...core.running.setup import as_random_key
from ...parts._number_types import Scalar
from .._unmeasured import find_null_space_support
from ..losses import modulus, scale_by_real
from ..problem import Recovery
from ..recover import run_recovery
from ..result import Recovered, flag_undetermined
from ..whitening import mean_shrink_factor, orthogonalize_columns, scale_mean
from .bilinear import Convolutions, Pair, as_pair, scale_by_source, source_norms
from .pair_descent import PairDescent, PairFit, PairMomentum, PairSubgradient

__all__ = ["Deconvolved", "nonconvex_demixing"]

_STARTS = ("spectral", "random")
_DEFAULT_STEP_SIZE = 0.5
_DEFAULT_START_TOLERANCE = 1e-3  # the statistical error of the spectral start is far larger

# `print` warns of a filter whose incoherence is this fraction of the largest possible, unless it has very few taps.
_HIGH_INCOHERENCE = 0.8
_FEW_TAPS = 4

# A mean of the codes is scaled down if its squares exceed those of a random mean by a factor. That factor can be small
# if there are enough pixels to measure them well.
_MIN_EXPOSURES_FOR_MEAN = 4
_MANY_PIXELS = 32
_MEAN_FACTOR_WITH_MANY_PIXELS = 1.8
_MEAN_FACTOR = 16.0

# For a start despite outliers, the data are clipped at a multiple of their median. Where that is nearly zero relative
# to their maximum, as in a scene with wide dark edges, they are clipped at a fraction of the maximum instead.
_CLIPPING_FACTOR = 3
_MIN_CLIPPING_LEVEL = 1e-5
_DARK_CLIPPING_LEVEL = 1e-3


class Deconvolved(eqx.Module, Result):
    """Signals and filters, and how well they explain the data: a `Result` whose `x` is `Pair(filter, signal)`.

    **Fields:**
    - `signal`, `filter`: the answer; of several sources, with a leading axis. Only their product is determined. The
      filter has the sum 1, as a blur that keeps the light; where its sum is less than its norm, that is 1 instead.
    - `misfit`: ‖prediction − data‖ / ‖data‖, without outliers for `loss="absolute"`.
    - `incoherence`: μ² of each filter, the energy of its strongest frequency over the average: from 1 to the number of
      taps. Near that number the data say little about the other frequencies, and the method fails.
    - `data`, `unknowns`: the numbers of measurements and of unknowns.
    - `run`: the `Solution`, with status and history; its `x` is `Pair(filter, signal)`, always with a leading axis.
      It is never "converged" where the data are fewer than the unknowns.
    """

    signal: Array
    filter: Array
    misfit: Float[Array, ""]
    incoherence: Float[Array, "*sources"]
    run: Recovered
    data: int = eqx.field(static=True)
    unknowns: int = eqx.field(static=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        has_several_sources = jnp.ndim(self.incoherence) > jnp.ndim(self.misfit)
        return ("nonconvex-demixing",) if has_several_sources else ("blind-deconvolution",)

    @property
    def x(self) -> Pair:
        return Pair(self.filter, self.signal)

    @property
    def status(self) -> Status:
        return self.run.status

    @property
    def success(self) -> bool | Array:
        return self.run.success

    @property
    def warnings(self) -> tuple[str, ...]:
        return self.run.warnings

    @property
    def undetermined(self) -> dict[str, np.ndarray]:
        """The indices of the "signal entries" that the codes leave open; of several sources, with the source first."""
        return self.run.undetermined

    @property
    def quality(self) -> Quality | None:
        return self.run.quality

    def __str__(self) -> str:
        """Summarize the misfit and status, the numbers of data and unknowns, and the incoherence of each filter."""
        if isinstance(self.misfit, jax.core.Tracer) or np.ndim(self.misfit):  # inside `jit`, or after `vmap`
            return repr(self)
        filters = self.run.x.filter  # one for each source, all of the same size
        filter_size = filters[0].size
        data_count = self.data
        unknown_count = self.unknowns

        counts_line = f"{data_count} data for {unknown_count} unknowns"

        # With too few data, other signals and filters would fit the data equally well.
        if _is_undetermined(data_count, unknown_count, filter_size):
            counts_line += ": many other answers explain them as well"

        # The incoherence says how concentrated a filter's spectrum is: the energy of the strongest frequency divided by
        # the average energy. It is 1 for a flat spectrum, and `filter_size` if one frequency has all the energy.
        incoherences = np.atleast_1d(self.incoherence)
        listing = ", ".join(f"{value:.3g}" for value in incoherences)
        incoherence_line = f"incoherence {listing} (1: all frequencies alike, {filter_size}: a single one)"

        # A filter that passes almost only one frequency removes the signal's other frequencies from the data.
        has_dominant_frequency = filter_size > _FEW_TAPS and np.max(incoherences) > _HIGH_INCOHERENCE * filter_size
        if has_dominant_frequency:
            incoherence_line += ": the data say little about the others"
        return self.summary(
            f"relative misfit {float(self.misfit):.2g}: {self.run.status}", counts_line, incoherence_line
        )


@accepts_run_options
def nonconvex_demixing(
    codes: npt.ArrayLike,
    data: npt.ArrayLike,
    taps: int | tuple[int, ...],
    *,
    mode: str = "circular",
    loss: str = "squared",
    incoherence: float | None = None,
    x0: str | Pair = "spectral",
    step_size: float | None = None,
    noise: float = 0.1,
    steps: int = 2000,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> Deconvolved:
    """Separate signals that came through unknown filters and were added.

    **Arguments:**
    - `codes`: for each source a matrix that spreads its signal over the data, shape (s, m, n); or its masks for L
      exposures, (s, L, *signal).
    - `data`: the sum that was measured, of shape (m,), or (L, *signal) with masks.
    - `taps`: the length of a filter; with masks its shape.
    - `mode`: `"circular"`, or `"same"` for the centered convolution of `scipy.signal.convolve(…, mode="same")`.
    - `loss`: `"squared"`, or `"absolute"` for data with outliers.
    - `incoherence`: a bound on μ² of the filters, which turns on the regularizer.
    - `x0`: `"spectral"`, `"random"` or a `Pair(filter, signal)` of arrays with a leading axis of sources.
    - `step_size`: η, which does not depend on the units of the data; the largest one, since it is halved where it
      fails. For `"absolute"` it is the length of the first step, relative to the pairs. By default 0.5, and the
      squared loss has momentum and stops at the level of the noise.
    - `noise`: the largest relative misfit with which a run counts as converged.
    - `steps`: the step limit; `key`: for the random initialization.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `Deconvolved`, whose `signal` and `filter` have a leading axis of sources.

    **Raises:** `InputError` where an argument cannot be used, such as equal codes for two sources. Warns where there
    are fewer data than unknowns.

    **Example:** Separate two signals of 8 samples, each sent through an unknown filter of 3 taps, from their sum.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> codes, signals = rng.normal(size=(2, 256, 8)), rng.normal(size=(2, 8))
    >>> filters = np.array([[0.6, 0.3, 0.1], [0.2, 0.7, 0.1]])
    >>> data = sum(filters[i, k] * np.roll(codes[i] @ signals[i], k) for i in range(2) for k in range(3))
    >>> result = fl.recovery.nonconvex_demixing(codes, data, taps=3)
    >>> print(np.asarray(result.filter, float).round(2))
    [[0.6 0.3 0.1]
     [0.2 0.7 0.1]]
    ```
    """
    check_options(options, WatchOptions)
    check_choice("loss", loss, ("squared", "absolute"))
    check_choice("mode", mode, ("circular", "same"))
    is_robust = loss == "absolute"
    solver = _choose_solver(step_size, is_robust)
    if incoherence is not None:
        check_positive("incoherence", incoherence)

    # Precondition the codes and the data, in a way that leaves the filters unchanged.
    system = _precondition(*_read_measurements(codes, data), mode, is_robust, has_named_start=isinstance(x0, str))
    is_real = not (jnp.iscomplexobj(system.codes) or jnp.iscomplexobj(system.data))
    op = Convolutions(system.codes, taps, masked=system.has_masks, is_real=is_real, mode=mode)

    # Each source has one unknown fewer than entries, since only the product of filter and signal is determined.
    data_count = system.data.size
    unknowns = len(system.codes) * (math.prod(op.filter_shape) + math.prod(op.signal_shape) - 1)
    is_undetermined = _is_undetermined(data_count, unknowns, math.prod(op.filter_shape))
    if is_undetermined:
        warn_user(
            f"data: {data_count} numbers for {unknowns} unknowns, so that many answers explain them; measure more"
        )

    # A matrix of codes counts as a single exposure. The problem is set up for data of norm 1.
    exposures = jnp.asarray(system.data if system.has_masks else system.data[None])
    start = _check_start(op, x0)
    start_key = as_random_key(key, "the initial point")
    problem, start, data_norm = _set_up_problem(
        op, exposures, incoherence, start, start_key, is_robust, step_size is None
    )

    def restore_units(point: Pair) -> Pair:
        """Normalize the filters, and map the signals back to the user's units and coordinates."""
        normalized_pair = _normalize_filters(op, point, data_norm)[0]
        return system.restore_signals(normalized_pair)

    with using_point_transform(restore_units):
        solution = run_recovery(
            cast(Recovery, problem), start, solver, noise=noise, stop="auto", steps=steps, **options
        )
    x = restore_units(solution.x)
    _, incoherences = _normalize_filters(op, solution.x, data_norm)

    # With too few data, a good fit does not show that the answer is the true one.
    status = _withdraw_convergence(solution.status, data_count, unknowns) if is_undetermined else solution.status
    solution = eqx.tree_at(lambda solution: (solution.x, solution.status), solution, (x, status))
    if not is_traced((system.codes, x)):
        solution = _report_unmeasured_entries(solution, system)
    return Deconvolved(x.signal, x.filter, solution.misfit, incoherences, solution, data_count, unknowns)


def _choose_solver(step_size: float | None, is_robust: bool) -> Solver:
    """Choose subgradient steps for the absolute loss, the paper's steps for a given step size, and else momentum."""
    eta = _DEFAULT_STEP_SIZE if step_size is None else step_size
    check_positive("step_size", eta)
    if is_robust:
        return PairSubgradient(eta)
    return PairMomentum(eta) if step_size is None else PairDescent(eta)


def _read_measurements(codes: npt.ArrayLike, data: npt.ArrayLike) -> tuple[Array, Array, bool]:
    """Return the codes and the data in at least float32, and whether the codes are masks.

    Masks have the shape (sources, exposures, *signal), and their data the shape (exposures, *signal). Matrices have the
    shape (sources, m, n), and their data the shape (m,).
    """
    expected = "numbers of shape (sources, m, n), or (sources, exposures, *signal)"
    code_array = as_floats("codes", codes, expected, allows_complex=True)
    data_array = as_floats("data", data, "numbers", allows_complex=True)
    code_array = code_array.astype(jnp.promote_types(code_array.dtype, jnp.float32))
    data_array = data_array.astype(jnp.promote_types(data_array.dtype, jnp.float32))

    shape_per_source = code_array.shape[1:]
    if len(shape_per_source) < 2:
        raise InputError("codes", got=trees.describe_array(code_array), expected=expected)
    has_masks = data_array.shape == shape_per_source
    has_matrices = len(shape_per_source) == 2 and data_array.shape == shape_per_source[:1]
    if not (has_masks or has_matrices):
        expected = f"shape {shape_per_source} for masks, or {shape_per_source[:1]} for matrices"
        raise InputError("data", got=trees.describe_array(data_array), expected=expected)

    if not is_traced(data_array) and not np.any(np.asarray(data_array)):
        raise InputError("data", got="all zeros", expected="data of a signal other than 0")
    return code_array, data_array, has_masks


class _System(NamedTuple):
    """Preconditioned codes and data, which the same filters explain as the user's.

    If the columns of a source's matrix were made orthogonal, its entry of `signal_maps` maps its signal back; the other
    entries are None. `unmixed_codes` are the codes before that change.
    """

    codes: Array
    data: Array
    has_masks: bool
    unmixed_codes: Array
    signal_maps: list[np.ndarray | None]

    def restore_signals(self, x: Pair) -> Pair:
        """Map the signals back to the user's coordinates."""
        if all(matrix is None for matrix in self.signal_maps):
            return x
        signals = [
            signal if matrix is None else matrix.astype(self.codes.dtype) @ signal
            for matrix, signal in zip(self.signal_maps, x.signal, strict=True)
        ]
        return Pair(x.filter, jnp.stack(signals))


def _precondition(
    codes: Array, data: Array, has_masks: bool, mode: str, is_robust: bool, has_named_start: bool
) -> _System:
    """Make real codes more like the random ones of the theory: without a large mean, and with orthogonal columns."""
    mean_commutes_with_filter = has_masks or mode == "circular"
    if mean_commutes_with_filter and not is_robust and not is_traced((codes, data)):
        codes, data = _shrink_mean(codes, data, has_masks)

    # The user's own initial point would refer to the old columns.
    has_real_matrices = not (has_masks or is_traced(codes) or jnp.iscomplexobj(codes))
    if not (has_real_matrices and has_named_start):
        return _System(codes, data, has_masks, unmixed_codes=codes, signal_maps=[])

    matrices, signal_maps = zip(*map(orthogonalize_columns, np.asarray(codes)), strict=True)
    return _System(cast(Array, np.stack(matrices)), data, has_masks, unmixed_codes=codes, signal_maps=list(signal_maps))


def _shrink_mean(codes: Array, data: Array, has_masks: bool) -> tuple[Array, Array]:
    """Scale down a large mean of codes and data: that over the exposures, or over the rows of matrices.

    Both means commute with the convolution, so that the same pairs explain the new data.
    """
    if jnp.iscomplexobj(codes) or jnp.iscomplexobj(data) or codes.shape[1] < _MIN_EXPOSURES_FOR_MEAN:
        return codes, data

    has_many_pixels = has_masks and math.prod(codes.shape[2:]) >= _MANY_PIXELS
    max_factor = _MEAN_FACTOR_WITH_MANY_PIXELS if has_many_pixels else _MEAN_FACTOR
    kept_fraction = mean_shrink_factor(np.asarray(codes), 1, max_factor)
    if kept_fraction == 1:
        return codes, data
    new_codes = scale_mean(np.asarray(codes), 1, kept_fraction)
    new_data = scale_mean(np.asarray(data), 0, kept_fraction)
    return cast(Array, new_codes), cast(Array, new_data)


def _is_undetermined(data: int, unknowns: int, taps: int) -> bool:
    """Return whether several answers explain the data. Bilinear equations leave several even with as many data."""
    return data < unknowns or (data == unknowns and taps > 1)


def _withdraw_convergence(status: Status, data_count: int, unknowns: int) -> Status:
    """Turn "converged" into "uncertified", since with too few data a good fit shows nothing."""
    code = jnp.where(status.converged, int(Ending.UNCERTIFIED), status.code)
    cause = f"{data_count} data for {unknowns} unknowns, which many answers explain"
    return Status(code, status.step, status.test, status.rule_descriptions, status.solver, cause)


def _report_unmeasured_entries(solution: Recovered, system: _System) -> Recovered:
    """Add to a solution the entries of the signals that the codes do not determine."""
    is_unmeasured = np.asarray(~np.asarray(system.codes).any(axis=1))
    if system.has_masks:
        reason = "no mask lets them through"
    else:
        reason = "their columns of the codes are 0 or dependent"
        is_unmeasured |= np.array([find_null_space_support(matrix) for matrix in np.asarray(system.unmixed_codes)])

    if len(system.codes) == 1:
        is_unmeasured = is_unmeasured[0]
    return flag_undetermined(solution, "signal entries", is_unmeasured, reason)


def _check_start(op: Convolutions, x0: str | Pair) -> str | Pair:
    """Check the initial point `x0`, which is the name of a method or a pair of filters and signals.

    Return a name unchanged, and a pair as arrays. No filter or signal may be all zeros.
    """
    if isinstance(x0, str):
        check_choice("x0", x0, _STARTS)
        return x0

    source_count = len(op.gain)

    start = as_pair("x0", x0, ((source_count, *op.filter_shape), (source_count, *op.signal_shape)))
    if not is_traced(start):
        for filters_or_signals in start:
            is_nonzero_per_source = np.asarray(filters_or_signals).reshape(source_count, -1).any(axis=1)
            if not is_nonzero_per_source.all():
                expected = "an initial point that can move: filters and signals other than 0"
                raise InputError("x0", got="zeros for a source", expected=expected)
    return start


@jit_run_once
def _set_up_problem(
    op: Convolutions,
    y: Array,
    incoherence: Scalar | None,
    x0: str | Pair,
    key: Array,
    is_robust: bool,
    has_default_step_size: bool,
) -> tuple[PairFit, Pair, Array]:
    """Set up the fit to the data `y` divided by their norm. Return the problem, its initial point, and that norm.

    **Arguments:**
    - `incoherence`: the limit above which a filter with a concentrated spectrum is penalized, or None for no penalty.
    - `x0`: a pair in the units of `y`, "spectral" or "random".
    - `is_robust`: whether outliers are clipped before the norm and the spectral start are computed.
    - `has_default_step_size`: if true, the power iteration of the spectral start may end early, at a tolerance.
    """
    # Normalize in two stages, by the peak and then by the remaining norm. That prevents overflow in float32.
    peak = jnp.max(modulus(y))
    y = y / peak
    clipped = _clip_outliers(y) if is_robust else y
    norm_over_peak = jnp.linalg.norm(clipped.reshape(-1))
    data_spectra = op.measured(y / norm_over_peak)  # the Fourier transform of the padded data
    problem = PairFit(op, data_spectra, incoherence, is_robust)

    if isinstance(x0, Pair):
        start = Pair(x0.filter, x0.signal / (norm_over_peak * peak))
    elif x0 == "spectral":
        # `op.spectral` estimates the pair by leading singular vectors.
        start = op.spectral(
            clipped / norm_over_peak, tolerance=_DEFAULT_START_TOLERANCE if has_default_step_size else 0.0
        )
    else:
        pair_shapes = jax.eval_shape(op.spectral, clipped)  # only the shapes and dtypes of a pair are computed
        start = _scale_to_unit_output(op, trees.normal_like(key, pair_shapes))
    return problem, start, norm_over_peak * peak


def _scale_to_unit_output(op: Convolutions, pair: Pair) -> Pair:
    """Scale random filters and signals so that the operator's output has about the norm 1.

    A source whose filter and signal both have the norm c adds about gain · c⁴ to the squared norm of the output.
    Each of s sources should add 1/s, so c = (s · gain)^(−1/4).
    """
    source_count = len(op.gain)
    target_norms = (source_count * op.gain) ** -0.25
    return jax.tree.map(lambda factor: scale_by_source(target_norms / source_norms(factor), factor), pair)


def _clip_outliers(y: Array) -> Array:
    """Limit the moduli of data whose largest is 1 to a multiple of their median, and keep their phases."""
    moduli = modulus(y)
    limit = _CLIPPING_FACTOR * jnp.median(moduli)
    limit = jnp.where(limit > _MIN_CLIPPING_LEVEL, limit, _DARK_CLIPPING_LEVEL)
    return scale_by_real(jnp.where(moduli > limit, limit / jnp.where(moduli > 0, moduli, 1), 1), y)


@jit_run_once
def _normalize_filters(op: Convolutions, x: Pair, data_norm: Array) -> tuple[Pair, Array]:
    """Scale each filter to the sum 1, or to the norm 1 if that is larger, and its signal to the units of the data.

    Also return the incoherence μ² of each filter.
    """
    sums = jnp.sum(x.filter.reshape(len(x.filter), -1), axis=1)
    moduli = modulus(sums)
    phases = jnp.where(moduli > 0, sums / jnp.where(moduli > 0, moduli, 1), 1)
    factors = phases * jnp.maximum(moduli, source_norms(x.filter))
    return Pair(scale_by_source(1 / factors, x.filter), scale_by_source(factors * data_norm, x.signal)), op.incoherence(
        x.filter
    )
