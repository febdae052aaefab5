"""Learned proximal networks: from examples of a signal alone, a denoiser and the prior that it stands for.

It trains only the library's own networks, since they must be convex in their input.

The denoiser is the gradient of a convex network ψ, f = ∇ψ. Then it is the proximal map of some function R, convex or
not, whatever the weights are:

    f(y) = argmin_x ½‖x − y‖² + R(x),      R(x) = ⟨x, y⟩ − ½‖x‖² − ψ(y)   at the y with f(y) = x

It is trained on samples x with noise, y = x + σv, first on the distance |f(y) − x|, then by *proximal matching* with
falling γ:

    min_θ E [1 − exp(−‖f_θ(y) − x‖² / γ²)]

As γ → 0 this finds the most probable x for each y, and R becomes −σ² log p(x), up to a constant.

| paper | here                                                           |
|-------|----------------------------------------------------------------|
| f_θ   | `LearnedProximal`, a function of a signal                      |
| ψ_θ   | `LearnedProximal.potential`, of signals in units of the samples' scale  |
| R     | σ² `LearnedProximal.prior`                                     |
| σ     | `noise`                                                        |
| γ     | `gammas`, in units of σ√n for signals of n numbers             |

Source: Z. Fang, S. Buchanan and J. Sulam, *What's in a Prior? Learned Proximal Networks for Inverse Problems*, ICLR
2024 (arXiv 2310.14344), Proposition 3.1, Theorem 3.2 and Algorithm 1.

Guarantee: f is a proximal map for any weights. In the limit of small γ, perfect training and infinitely many samples it
is the one of −σ² log p. With α > 0, `plug_and_play` with proximal gradients or ADMM converges to critical points.

Departures: weights that must not be negative are projected by Optax after each update, as in the paper, but start
larger. The learning rate falls within each stage. The network sees signals in units of the samples' standard deviation.
Its first layer has a bias, and ψ lacks the linear term of the authors' dense network. Unless `paper`, a dense ψ has
further convex terms by which f starts as the Wiener filter: the network alone cannot copy a signal wider than itself.

Use it where examples are plenty and their density is wanted, or a denoiser with which `plug_and_play` converges.
For denoising alone an unconstrained network is better. On digits of 8 × 8 pixels the prior rose with noise, but not for
averages of two digits. Convolutional networks train some ten times slower than dense ones. Photographs get a network
of one layer, not the paper's deep one, which needs an accelerator.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float

from ...core.algorithms.optimizer import optimizer
from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.checkpoints.changed_runs import refuse_if_changed, restart_if_changed, stored_point_like
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import (
    InputError,
    check_choice,
    check_count,
    check_nonnegative,
    check_positive,
    is_traced,
    warn_user,
)
from ...core.objectives.problem import EmpiricalRisk
from ...core.results.calls import Calls
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running import loop
from ...core.running._job import accepts_run_options, current_stop_reason
from ...core.running.options import WatchOptions, check_options
from ...core.running.setup import as_random_key
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...parts._final_steps import FINAL_FRACTION, take_final_steps
from ...parts._ignored import differs_from_default, warn_of_ignored_options
from ...parts._paper import check_paper
from ...parts.balancing import balance
from ...parts.endings import ended
from ...parts.scaling import column_scales, find_intensities
from .convex_potentials import (
    ColorPotential,
    ConvexPotential,
    Potential,
    RidgePotential,
    WienerPotential,
    adam_within_convex,
    compute_convex_conjugates,
)
from .images import cut_into_tiles, find_color_axis, is_image, list_pixel_axes
from .wiener import Wiener

__all__ = ["LearnedProximal", "learned_proximal_networks"]

# the width of convolutions
_KERNEL_WIDTH = 3
_RIDGE_KERNEL_WIDTH = 5
# samples of a step, or tiles
_BATCH_SIZE = 200
_WIENER_BATCH_SIZE = 64
_RIDGE_BATCH_SIZE = 4
_MAX_SPREAD_OF_MEANS = 3.0  # entries are centered one by one if all numbers spread this much more than one entry
_MAX_SCALE_RATIO = 10.0  # entries whose scales differ by more than this are taken to have different units
_MIN_SAMPLES = 10  # a tenth of the samples is held out
# Adam's learning rate in the first stage, and in the first stage of matching. In later ones it falls with γ.
_FIRST_LEARNING_RATE = 3e-3
_MATCHING_LEARNING_RATE = 5e-4
_GAMMAS_FOR_NUMBERS = (0.5, 0.4, 0.3, 0.2, 0.1)
_GAMMAS_FOR_SIGNALS = (6.4, 3.2, 1.6, 0.8)
_INVERSION_TOLERANCE = 0.01  # a point counts as reached by f up to this share of the samples' spread
# Matching seeks modes, whose error is a little above that of the means which the Wiener filter estimates.
_MAX_FILTER_RATIO = 1.15
_MAX_REMAINING_NOISE = 0.99  # a denoiser that leaves more has done nothing that could be measured
_MAX_WIENER_ENTRIES = 2**22  # of the samples from which that filter is computed for comparison, which takes seconds
_BLUR_WIDTHS = (0.4, 0.5, 0.65, 0.85, 1.2, 2.0)  # in pixels; a narrower Gaussian changes almost nothing
_TRAINED_RIDGE_RATIO = 0.9  # Training lowers the error of the ridge network by a tenth or more.
_MAX_TRIAL_IMAGES = 64  # Their thousands of pixels tell two denoisers apart.


class ProximalMatching(EmpiricalRisk):
    """The mean of 1 − exp(−‖f(y) − x‖²/γ²) over pairs (x, y), or of |f(y) − x|. Minibatches draw new noise.

    `inverse_gamma`: 1/γ, and 0 for |f(y) − x|: so all stages of a training run share their compiled code.
    """

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(minibatch=1)

    noise: float | np.ndarray = 1.0
    inverse_gamma: float | np.ndarray = 0.0

    def __init__(self, clean: Array, noise: float, inverse_gamma: float, batch_size: int, noisy: Array):
        self.noise = np.asarray(noise, clean.dtype)
        self.inverse_gamma = np.asarray(inverse_gamma, clean.dtype)
        super().__init__((clean, noisy), batch_size, lower_bound=0.0)

    def sample(self, key: Array) -> tuple[Array, Array]:
        """Draw a minibatch of clean signals, and pair each with a copy that has new noise."""
        rows_key, noise_key = jax.random.split(key)
        clean = super().sample(rows_key)[0]
        return clean, clean + self.noise * jax.random.normal(noise_key, clean.shape, clean.dtype)

    def losses(self, x: Potential, batch: tuple[Array, Array]) -> Float[Array, " n"]:
        """Return the loss of each pair for the denoiser that is the gradient of the potential `x`."""
        clean, noisy = batch
        errors = (jax.vmap(jax.grad(x))(noisy) - clean).reshape(len(clean), -1)
        matching_losses = -jnp.expm1(-jnp.sum(errors**2, axis=1) * self.inverse_gamma**2)
        return jnp.where(self.inverse_gamma > 0, matching_losses, jnp.mean(jnp.abs(errors), axis=1))

    def measure(self, x: Potential) -> dict[str, Float[Array, ""]]:
        first_batch = jax.tree.map(lambda array: array[: self.batch_size], self.data)
        return {"value": jnp.mean(self.losses(x, first_batch))}


class LearnedProximal(eqx.Module, Result):
    """A trained denoiser: `f(y)` denoises one signal or a stack of them, `f.prior(x)` says how improbable they are.

    **Fields:** `noise`: σ, that it was trained with; `error`: what it leaves of it, the root mean square of f(y) − x on
    samples that were held out; `shape`: of a signal; `potential`, `center`, `spread`: f(y) = c + s ∇ψ((y − c)/s).
    For entries in different units, `noise`, `error` and `spread` have the shape of a signal.
    It is a `Result` whose `x` is the denoiser itself, and a success if it removes noise, and not clearly less than
    the Wiener filter or a Gaussian blur does.
    """

    potential: Potential
    center: Any
    spread: Any
    noise: Any
    error: Any
    shape: tuple[int, ...] = eqx.field(static=True)
    ending: Ending = eqx.field(static=True, default=Ending.STEP_LIMIT)
    steps: int = eqx.field(static=True, default=0)
    warnings: tuple[str, ...] = eqx.field(static=True, default=())
    _is_outdone: bool = eqx.field(static=True, default=False)  # by a simple answer, which a warning names

    def _algorithm_ids(self) -> tuple[str, ...]:
        start = ("wiener-start",) if isinstance(self.potential, WienerPotential) else ()
        return (*start, *super()._algorithm_ids())

    @property
    def x(self) -> LearnedProximal:
        return self

    @property
    def status(self) -> Status:
        return ended("learned_proximal_networks", self.ending, self.steps)

    @property
    def success(self) -> bool:
        return self.quality.beats_baseline and not self._is_outdone

    @property
    def quality(self) -> Quality:
        return Quality("held-out error", float(np.max(self.error)), float(np.max(self.noise)), "no denoising")

    def __call__(self, y: npt.ArrayLike) -> Float[Array, ...]:
        """Denoise one signal, or each signal of a stack.

        **Raises:** `InputError` for arrays of another shape.
        """
        stack, is_single = self._standardize("y", y)
        clean = self.center + self.spread * _denoise_stack(self.potential, stack)
        return (clean[0] if is_single else clean).astype(stack.dtype)

    def prior(self, x: npt.ArrayLike) -> Float[Array, ...]:
        """Estimate −log p(x) up to a constant, for one signal or each of a stack.

        The estimate is R(x)/σ², where the denoiser f is the proximal map of R and σ is `noise`. Only differences
        between values are meaningful.

        Computing R(x) requires an input y with f(y) = x. If none is found, the value is too low, and a warning is
        issued. This failure is expected only with `convexity` 0. In that case, a failure for one signal also spoils the
        values of the other signals in the stack.

        **Raises:** `InputError` for arrays of another shape.
        """
        # The denoiser f is the gradient of a convex potential ψ, which works on centered and scaled signals. The convex
        # conjugate ψ*(x) needs a solution y of f(y) = x. That equation is solved iteratively, and may leave an error.
        signals, is_single = self._standardize("x", x)
        conjugate_values, inversion_errors = compute_convex_conjugates(self.potential, signals)
        if not is_traced(inversion_errors):
            is_inverted = np.asarray(inversion_errors) <= _INVERSION_TOLERANCE  # false for NaN
            missed_count = int(np.sum(~is_inverted))
            if missed_count:
                warn_user(
                    f"prior: the denoiser was not seen to return {missed_count} of {len(signals)} signals; "
                    "their values are too low"
                )

        # The denoiser ∇ψ is the proximal map of R(x) = ψ*(x) − ½‖x‖².
        penalties = conjugate_values - jnp.sum(signals.reshape(len(signals), -1) ** 2, axis=1) / 2

        # `spread` is the scale by which the signals were divided, so σ is noise / spread in the scaled units.
        inverse_sigma = jnp.max(self.spread / self.noise)
        negative_log_priors = penalties * inverse_sigma**2
        return negative_log_priors[0] if is_single else negative_log_priors

    def _standardize(self, name: str, value: npt.ArrayLike) -> tuple[Array, bool]:
        """Return the argument `name` as a stack of centered and scaled signals, and whether it was a single signal."""
        expected = f"a real array of shape {self.shape}, or a stack of them"
        signals = as_floats(name, value, expected)
        leading_axes = np.ndim(signals) - len(self.shape)
        # A convolutional network takes grids of any size.
        fits = np.shape(signals)[max(leading_axes, 0) :] == self.shape or not self.potential.is_dense
        if isinstance(self.potential, ColorPotential) and leading_axes >= 0:
            fits = np.shape(signals)[leading_axes + self.potential.color_axis] == len(self.potential.planes)
        if leading_axes not in (0, 1) or not fits:
            raise InputError(name, got=trees.describe_array(signals), expected=expected)
        is_single = leading_axes == 0
        standardized = (jnp.asarray(signals) - self.center) / self.spread
        stack = standardized[None] if is_single else standardized
        return stack.astype(signals.dtype), is_single

    def __str__(self) -> str:
        noise, error, spread = (float(np.max(a)) for a in (self.noise, self.error, self.spread))
        shrunk = 1 / math.hypot(1, noise / spread)
        return self.summary(
            f"denoiser of signals of shape {self.shape}: of noise {noise:.3g} it leaves {error:.3g} "
            f"({error / noise:.0%}) on samples that it has not seen; shrinking all numbers towards their mean leaves "
            f"{shrunk:.0%}"
        )


@jit_adaptive_effort
@optimized_for_cpu
def _denoise_stack(potential: Potential, stack: Array) -> Array:
    """Denoise each signal of a stack, by taking the gradient of the potential there."""
    return jax.vmap(jax.grad(potential))(stack)


@accepts_run_options
def learned_proximal_networks(
    samples: npt.ArrayLike,
    noise: float | None = None,
    *,
    kind: str | None = None,
    hidden: int | None = None,
    layers: int = 2,
    sharpness: float = 10.0,
    convexity: float = 0.01,
    gammas: Sequence[float] | None = None,
    steps: int | None = None,
    batch_size: int | None = None,
    key: Array | int = 0,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> LearnedProximal:
    """Learn a denoiser, and the prior of which it is the proximal map, from examples (Fang, Buchanan and Sulam 2024).

    **Arguments:**
    - `samples`: clean signals, of shape (count, *signal); a tenth of them is held out until the last steps, which are
      undone if they raise its error.
    - `noise`: σ, the standard deviation of the noise to be removed; by default half that of the samples, or
      for a dense network that of each entry, if the entries have different units.
    - `kind`: `"dense"`; `"convolutional"` for grids, also of other sizes than the samples'; or `"ridge"`, a single
      convolutional layer for photographs, which trains on tiles of 32 × 32 pixels and takes no `hidden`, `layers` or
      `sharpness`. The default is `"ridge"` for gray or color images of that size or more, and for smaller ones if a
      trial favors local filters over the Wiener filter, and none of these three is given. Otherwise it is `"dense"`.
    - `hidden`: the width of a layer, 64 by default; or its channels, 16. `layers`: K, at least 1.
    - `sharpness`: β, of the softplus; `convexity`: α; both see signals in units of the samples' standard deviation.
    - `gammas`: γ of each stage of matching, falling, in units of σ√n; by default 0.5, 0.4, 0.3, 0.2, 0.1 for single
      numbers, and 6.4, 3.2, 1.6, 0.8 for signals. With none the training ends after the first stage, at medians.
    - `steps`: of Adam, half of them in the first stage: 6,000, or 2,000 for `"ridge"` and from the Wiener filter.
    - `batch_size`: samples in each step: 200, 64 from the Wiener filter, or 4 tiles. `key`: for all that is random.
    - `paper`: whether ψ is the input-convex network alone, convolutional for images, and never sees the held-out tenth.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `LearnedProximal`, to be called with noisy signals, or given to `plug_and_play`.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** The samples lie near −1 and 1, so the denoiser moves its input to the nearer of the two.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> samples = rng.choice([-1.0, 1.0], (2000, 1)) + 0.02 * rng.normal(size=(2000, 1))
    >>> denoise = fl.recovery.learned_proximal_networks(samples, noise=0.5, hidden=16, steps=3000)
    >>> print(denoise(np.array([[-0.6], [1.4]])).ravel().round(1))
    [-1.  1.]
    ```
    """
    check_options(options, WatchOptions)
    check_paper(paper, "the paper's network is deep", kind=isinstance(kind, str) and kind == "ridge")
    has_architecture = hidden is not None or differs_from_default(layers, 2) or differs_from_default(sharpness, 10)
    may_choose_kind = kind is None and not has_architecture and not paper
    data, kind = _convert_samples(samples, kind, image_kind="convolutional" if paper else "ridge")
    are_images = is_image(data.shape[1:])
    if may_choose_kind and not are_images and _are_small_photographs(data, noise):
        kind = "ridge"
        are_images = True
    is_ridge = kind == "ridge"
    starts_as_wiener = kind == "dense" and data[0].size > 1 and not paper
    if steps is None:
        steps = 2000 if is_ridge or starts_as_wiener else 6000
    if batch_size is None and starts_as_wiener:
        batch_size = _WIENER_BATCH_SIZE
    elif batch_size is None:
        batch_size = _RIDGE_BATCH_SIZE if is_ridge else _BATCH_SIZE

    may_have_units = noise is None and kind == "dense"
    are_pixels = may_have_units and find_intensities(data.reshape(len(data), -1)).all()
    units = _find_entry_units(data) if may_have_units and not are_pixels else 1.0
    checkpoint = None if paper else options.get("checkpoint")  # The paper's form has never changed.
    if are_pixels and np.ndim(_find_entry_units(data)):
        refuse_if_changed("learned denoiser", checkpoint, "its network has another unit for each pixel")
    data = data / units
    center, spread, warnings = _find_center_and_deviation(data, per_entry=kind == "dense")
    if not spread > 1e-6 * np.max(np.abs(center)):
        got = f"{len(data)} times nearly the same, {np.mean(center):g}"
        raise InputError("samples", got, expected="signals that vary, in the precision of the run")
    if noise is None:
        noise = spread / 2
    check_positive("noise", noise)
    if not 1e-3 <= noise / spread <= 100:
        expected = f"a number in the units of the samples, whose standard deviation is {spread:.3g}"
        raise InputError("noise", got=noise, expected=expected)

    shape = data.shape[1:]
    kernel = 0 if kind == "dense" else _KERNEL_WIDTH
    if kernel and not shape:
        raise InputError("kind", got=repr(kind), expected="'dense' for samples that are single numbers")
    if is_ridge:
        warn_of_ignored_options(
            'with kind="ridge"',
            hidden=hidden is not None,
            layers=differs_from_default(layers, 2),
            sharpness=differs_from_default(sharpness, 10),
        )
    if hidden is None:
        hidden = 16 if kernel else 64
    for name, count in {"hidden": hidden, "layers": layers, "steps": steps, "batch_size": batch_size}.items():
        check_count(name, count, 1)
    check_positive("sharpness", sharpness)
    check_nonnegative("convexity", convexity)
    if convexity >= 0.5:
        raise InputError(
            "convexity", got=convexity, expected="a number below 1/2, above which the network only magnifies"
        )
    if gammas is None:
        gammas = _GAMMAS_FOR_NUMBERS if math.prod(shape) == 1 else _GAMMAS_FOR_SIGNALS
    gammas = _convert_gammas(gammas)

    rng = np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, "the training"))))
    sigma = noise / spread  # the network sees standardized signals
    signals = (rng.permutation(data) - center) / spread
    noisy_signals = signals + sigma * rng.standard_normal(signals.shape)
    pairs = np.stack([signals, noisy_signals]).astype(jax.dtypes.canonicalize_dtype(float))
    test_clean, test_noisy = pairs[:, : len(data) // 10]
    training_pairs = pairs[:, len(data) // 10 :]

    if is_ridge:
        network = _make_ridge_potential(shape, sigma, convexity, may_have_colors=are_images)
    else:
        network = ConvexPotential(rng, shape, int(hidden), int(layers), kernel, sharpness, convexity)
    stored_network = restart_if_changed("learned denoiser", checkpoint, lambda saved: stored_point_like(saved, network))
    if stored_network is not None:
        network = stored_network
    elif starts_as_wiener:
        assert isinstance(network, ConvexPotential)
        network = WienerPotential(network, training_pairs[0], sigma)

    final_steps = 0 if paper else int(FINAL_FRACTION * steps / 2)  # Matching has half of the steps.
    stages = _plan_stages(gammas, sigma, math.prod(shape), int(steps) - final_steps)
    network, ending, steps_taken = _train(network, training_pairs, sigma, stages, int(batch_size), rng, options)

    test_errors = np.asarray(_denoise_stack(network, test_noisy)) - test_clean
    error = spread * float(np.sqrt(np.mean(test_errors**2)))
    shortfalls = _compare_with_simple_denoisers(test_errors, test_clean, test_noisy, training_pairs[0], sigma)

    def train_further(count: int) -> Potential:
        held_out_first = pairs[:, : training_pairs.shape[1]]
        stage = _Stage(stages[-1].inverse_gamma, min(stages[-1].learning_rate, _MATCHING_LEARNING_RATE), count)
        return _train(network, held_out_first, sigma, [stage], int(batch_size), rng, options)[0]

    def measure_error(potential: Potential) -> float:
        return float(np.linalg.norm(np.asarray(_denoise_stack(potential, test_noisy)) - test_clean))

    potential, ending = take_final_steps(network, ending, final_steps, train_further, measure_error)
    return LearnedProximal(
        potential=potential,
        center=units * center,
        spread=units * spread,
        noise=units * float(noise),
        error=units * error,
        shape=shape,
        ending=ending,
        steps=steps_taken + final_steps if ending is Ending.STEP_LIMIT else steps_taken,
        warnings=(*warnings, *shortfalls),
        _is_outdone=bool(shortfalls),
    )


def _convert_samples(samples: npt.ArrayLike, kind: str | None, image_kind: str) -> tuple[np.ndarray, str]:
    """Return the training signals and the kind of network. For the kind "ridge", images are cut into tiles."""
    expected = f"a real array of shape (count, *signal) with a count of at least {_MIN_SAMPLES}"
    data = np.asarray(as_floats("samples", samples, expected))
    are_images = is_image(data.shape[1:])
    if kind is None:
        kind = image_kind if are_images else "dense"
    check_choice("kind", kind, ("convolutional", "dense", "ridge"))

    signals = cut_into_tiles(data) if kind == "ridge" and are_images else data
    if signals.ndim < 1 or len(signals) < _MIN_SAMPLES:
        if kind == "ridge":
            expected += ", or images of as many tiles"
        raise InputError("samples", got=trees.describe_array(data), expected=expected)
    return signals, kind


def _make_ridge_potential(
    shape: tuple[int, ...], sigma: float, convexity: float, *, may_have_colors: bool
) -> Potential:
    """Build the untrained network of one convolutional layer, which thresholds local cosine transforms."""
    color_axis = find_color_axis(shape) if may_have_colors else None
    if color_axis is None:
        return RidgePotential(len(shape), _RIDGE_KERNEL_WIDTH, sigma, convexity)
    plane = RidgePotential(2, _RIDGE_KERNEL_WIDTH, sigma, convexity)
    return ColorPotential([plane] * shape[color_axis], color_axis)


def _are_small_photographs(data: np.ndarray, noise: float | None) -> bool:
    """Test whether the samples are images on which the ridge network promises more than the dense one.

    The dense one starts as the Wiener filter, which needs many examples for each pixel, but can use their alignment.
    """
    deviation = float(np.std(data, dtype=np.float64))
    if not is_image(data.shape[1:], min_side=_RIDGE_KERNEL_WIDTH) or not deviation > 0:
        return False
    if noise is None:
        noise = deviation / 2
    check_positive("noise", noise)
    sigma = noise / deviation

    rng = np.random.default_rng(0)
    signals = (rng.permutation(data) - data.mean()) / deviation
    clean, examples = np.split(signals, [min(len(data) // 10, _MAX_TRIAL_IMAGES)])
    noisy = clean + sigma * rng.standard_normal(clean.shape)
    ridge = _make_ridge_potential(data.shape[1:], sigma, convexity=0.0, may_have_colors=True)
    ridge_error = np.linalg.norm(np.asarray(_denoise_stack(ridge, jnp.asarray(noisy))) - clean)

    # The ridge network can also learn any narrow blur.
    expected_error = min(_TRAINED_RIDGE_RATIO * float(ridge_error), _measure_blur_error(clean, noisy))
    return expected_error < _measure_wiener_error(clean, noisy, examples, sigma)


def _measure_wiener_error(clean: np.ndarray, noisy: np.ndarray, examples: np.ndarray, sigma: float) -> float:
    """Return the norm of the errors that the Wiener filter of the `examples` leaves."""
    rows = examples.reshape(len(examples), -1)
    rows = rows[: max(_MAX_WIENER_ENTRIES // rows.shape[1], _MIN_SAMPLES)]
    filtered = Wiener(rows, rows, sigma**2)(noisy.reshape(len(noisy), -1)).reshape(clean.shape)
    return float(np.linalg.norm(filtered - clean))


def _measure_blur_error(clean: np.ndarray, noisy: np.ndarray) -> float:
    """Return the norm of the errors that the best of some Gaussian blurs leaves."""
    from scipy.ndimage import gaussian_filter  # here, because the import is slow

    axes = tuple(axis + 1 for axis in list_pixel_axes(clean.shape[1:]))
    return min(float(np.linalg.norm(gaussian_filter(noisy, width, axes=axes) - clean)) for width in _BLUR_WIDTHS)


def _compare_with_simple_denoisers(
    errors: np.ndarray, clean: np.ndarray, noisy: np.ndarray, examples: np.ndarray, sigma: float
) -> tuple[str, ...]:
    """Return a warning if the `errors` on held-out signals equal the noise, or clearly exceed a linear filter's.

    The Wiener filter alone would be no test of a dense network, which starts as that filter.
    """
    filter_error, filter_name = min(
        (_measure_wiener_error(clean, noisy, examples, sigma), "the Wiener filter"),
        (_measure_blur_error(clean, noisy), "a Gaussian blur"),
    )
    noise_norm = np.linalg.norm(noisy - clean)
    remaining = np.linalg.norm(errors) / noise_norm
    filter_remaining = filter_error / noise_norm
    if remaining <= min(_MAX_REMAINING_NOISE, _MAX_FILTER_RATIO * filter_remaining):
        return ()
    return (
        f"the denoiser leaves {remaining:.0%} of the noise, and {filter_name} {filter_remaining:.0%}; "
        "more `samples` or `steps`, or another `kind`, may help",
    )


class _Stage(NamedTuple):
    inverse_gamma: float  # 0 selects the absolute error
    learning_rate: float
    steps: int


def _plan_stages(gammas: Sequence[float], sigma: float, entry_count: int, steps: int) -> list[_Stage]:
    """Give half of the steps to the absolute error, and the others to proximal matching with each width γ.

    The widths are in units of the expected norm of the noise, σ √entries. The learning rate falls in proportion to γ.
    """
    stages = [_Stage(0.0, _FIRST_LEARNING_RATE, max(steps // 2, 1))]
    for gamma in gammas:
        inverse_gamma = 1 / (gamma * sigma * math.sqrt(entry_count))
        learning_rate = _MATCHING_LEARNING_RATE * gamma / gammas[0]
        stages.append(_Stage(inverse_gamma, learning_rate, max(steps // 2 // len(gammas), 1)))
    return stages


def _train(
    network: Potential,
    pairs: np.ndarray,
    sigma: float,
    stages: Sequence[_Stage],
    batch_size: int,
    rng: np.random.Generator,
    options: WatchOptions,
) -> tuple[Potential, Ending, int]:
    """Train on `pairs`, which stacks clean signals and their copies with noise of the standard deviation `sigma`.

    **Returns:** the trained network, how the training ended, and the number of steps taken.
    """
    clean, noisy = pairs
    steps_taken = 0
    for inverse_gamma, learning_rate, stage_steps in stages:
        problem = ProximalMatching(clean, sigma, inverse_gamma, min(batch_size, len(clean)), noisy)
        solver = optimizer(adam_within_convex, learning_rate=learning_rate, steps=stage_steps)
        seed = int(rng.integers(2**31))
        run = loop.run(problem, network, solver, steps=stage_steps, stop=None, every=100, key=seed, **options)
        network = run.x
        steps_taken += int(run.steps)

        # An interruption, a spent budget or divergence ends the training early.
        if current_stop_reason() or run.status.ending is Ending.DIVERGED:
            return network, run.status.ending, steps_taken
    return network, Ending.STEP_LIMIT, steps_taken


def _find_entry_units(data: np.ndarray) -> np.ndarray | float:
    """Return a scale for each entry of the signals if their units differ widely, and else 1.

    Without these scales the largest entries would set the noise for all.
    """
    stretch = balance(data.reshape(len(data), -1)).stretch
    return (1 / stretch).reshape(data.shape[1:]).astype(data.dtype) if stretch.max() > _MAX_SCALE_RATIO else 1.0


def _find_center_and_deviation(data: np.ndarray, per_entry: bool) -> tuple[np.ndarray | float, float, tuple[str, ...]]:
    """Return the center and the standard deviation of the samples in `data`, and a tuple with any warning issued.

    The center is usually one number, the mean of all data. With `per_entry`, each coordinate may be centered at its own
    mean instead. That happens if the differences between these means cause most of the overall deviation.
    """
    center = float(np.mean(data, dtype=np.float64))
    deviation = float(np.std(data, dtype=np.float64))
    deviation_within_coordinates = float(np.sqrt(np.mean(np.var(data, axis=0, dtype=np.float64))))
    has_variation = deviation_within_coordinates > 0
    do_means_dominate_deviation = deviation > _MAX_SPREAD_OF_MEANS * deviation_within_coordinates
    if per_entry and has_variation and do_means_dominate_deviation:
        center = np.mean(data, axis=0, dtype=np.float64).astype(data.dtype)
        deviation = deviation_within_coordinates

    # The training noise is relative to this deviation. Warn if it is far above the scale of a typical coordinate, which
    # happens with outliers or with coordinates in different units.
    coordinate_stats = column_scales(data.reshape(len(data), -1))
    varying_scales = coordinate_stats.scale[~coordinate_stats.constant]
    if len(varying_scales) == 0 or deviation <= _MAX_SCALE_RATIO * np.median(varying_scales):
        return center, deviation, ()
    message = "samples: the units of some entries, or outliers, set the scale of the noise; standardize each entry"
    warn_user(message)
    return center, deviation, (message,)


def _convert_gammas(gammas: Sequence[float] | np.ndarray) -> tuple[float, ...]:
    """Return the widths of proximal matching as a tuple, and check that they are positive and falling."""
    expected = "a sequence of falling numbers above 0"
    if not isinstance(gammas, Sequence | np.ndarray) or isinstance(gammas, str) or getattr(gammas, "ndim", 1) != 1:
        raise InputError("gammas", got=repr(gammas), expected=expected)
    for gamma in gammas:
        check_positive("gammas", gamma)
    if any(after >= before for before, after in zip(gammas, gammas[1:], strict=False)):
        raise InputError("gammas", got=list(gammas), expected=expected)
    return tuple(map(float, gammas))
