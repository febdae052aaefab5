"""Neumann networks: learn to reconstruct signals from linear measurements, with a truncated series as the network.

The measurements are y = Xβ + ε with a known X, and there are examples of signals β. For a linear R

    (XᵀX + R)⁻¹ Xᵀy = Σ_j (I − ηXᵀX − ηR)ʲ ηXᵀy

A Neumann network stops after B blocks, has a network R instead of ηR, the same in each block, and learns it and η:

    b₀ = ηXᵀy,      b_j = b_{j−1} − ηXᵀX b_{j−1} − R(b_{j−1}),      β̂ = b₀ + b₁ + … + b_B

The preconditioned form has T = (XᵀX + λI)⁻¹, and learns λ:

    b₀ = T Xᵀy,     b_j = λT b_{j−1} − R(b_{j−1}),                  β̂ = b₀ + b₁ + … + b_B

Two other methods of the same parts return the last term, from the same b₀:

    gradient descent:   b_j = b_{j−1} − ηXᵀ(X b_{j−1} − y) − R(b_{j−1})
    MoDL:               b_j = T(Xᵀy + λ(b_{j−1} − R(b_{j−1})))

| paper      | here                                                                    |
|------------|-------------------------------------------------------------------------|
| X          | `op`                                                                    |
| β, y       | `signals`, `y`                                                          |
| R          | `network`                                                               |
| B          | `blocks`                                                                |
| η, λ       | `Unrolled.rate`, in units of 1/‖X‖² and of ‖X‖²                         |

Source: D. Gilton, G. Ongie and R. Willett, *Neumann Networks for Linear Inverse Problems in Imaging*, IEEE Transactions
on Computational Imaging 6 (2020), arXiv 1901.03707; H. K. Aggarwal, M. P. Mani and M. Jacob, *MoDL: Model-Based Deep
Learning Architecture for Inverse Problems* (2019).

Guarantee: if XXᵀ = I and the signals lie in a union of subspaces, there is a piecewise linear R with which the output
is within (1 − η)^{B+1} ‖Xβ‖ of the best. With a linear R the series and gradient descent are equal.

Departures: η begins at 1/‖X‖² and λ at 0.1 ‖X‖². The loss is the mean squared error, the step size of Adam falls to 0
along a cosine, and the weights decay: without that the network memorized the examples. The noise is that of the
given measurements, not resampled. Up to 1,024 variables T is exact; beyond, it is ten steps of conjugate gradients,
unless XᵀX is a circular convolution. For such a blur T is exact, and the default network trains on small tiles.

Use it where X is known, and there are some hundred example signals or some dozen photographs. To undo a blur, take
`form="preconditioned"`. For other operators than a circular blur, a step on a photograph of 128 × 128 pixels takes
about a quarter of a second on a CPU.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.arrays import trees
from ...core.arrays._keys import split_keys
from ...core.arrays.inputs import as_floats
from ...core.checkpoints.changed_runs import refuse_if_changed
from ...core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ...core.errors import InputError, check_choice, check_count, check_positive, summarize_error, warn_user
from ...core.models._loaded import check_model_is_loaded
from ...core.models.entry import takes_modules, to_jax
from ...core.objectives.problem import EmpiricalRisk, Problem
from ...core.results._unchanged import check_unchanged
from ...core.results.calls import Calls
from ...core.results.result import Quality, Result
from ...core.results.solution import Solution
from ...core.results.status import Ending, Status
from ...core.running import loop
from ...core.running._job import accepts_run_options, mark_if_stopped
from ...core.running.options import WatchOptions, check_options
from ...core.running.setup import as_random_key
from ...parts._final_steps import FINAL_FRACTION, take_final_steps
from ...parts.adam import decaying_adam
from ...parts.balancing import balance
from ...parts.nets import ConvNet, Perceptron
from .._unmeasured import find_unmeasured_coordinates
from ..operators import Dense, Operator, as_operator
from ..operators.from_functions import FromFunctions
from .gram import SIGNALS_PER_BATCH, Gram, measure_signals
from .images import find_color_axis, is_image
from .wiener import StationaryWiener, Wiener, to_real_rows

__all__ = ["Restorer", "Unrolled", "neumann_networks"]

Signal = Float[Array, "..."]
_HIDDEN_WIDTH = 128  # of the two hidden layers of the default network
_WEIGHT_DECAY = 0.5  # of the network's weights a step, in units of the step size
_INITIAL_RATES = {"neumann": 1.0, "gradient descent": 1.0, "preconditioned": 0.1, "modl": 0.1}  # η or λ at the start
# the examples of a step; of images, as many as have so many pixels, and at least one
_BATCH_SIZE = 32
_PIXELS_PER_BATCH = 8192
_TILES_PER_BATCH = 4  # of 32 × 32 pixels in a step: from different images they tell about as much as one whole image
_MAX_SMALL_SIZE = 1024  # a tile; to keep all layers for such signals takes little memory, and saves a fifth of the time
_MAX_MEAN_RATIO = 3.0  # a mean signal of so many times the variation around it is taken out
_MAX_WIENER_MARGIN = 0.25  # of the mean's error; stored results of earlier releases are judged by this alone
_MAX_REMAINING_ERROR = 0.98  # of the mean's error; smaller gains come by chance
_MAX_NOISE = 0.5  # noise above this share of the measurements is worth a warning


class Unrolled(eqx.Module):
    """A reconstruction by a fixed number of `blocks`, which all use the same `network` R.

    `form` is "neumann", "preconditioned", "gradient descent" or "modl". Training changes `network` and `log_rate`.
    """

    network: Callable[[Signal], Signal]
    log_rate: Any
    form: str = eqx.field(static=True, default="neumann")
    blocks: int = eqx.field(static=True, default=6)

    @property
    def rate(self) -> Array:
        """The step size η, or in the forms "preconditioned" and "modl" the weight λ of the regularization."""
        return jnp.exp(self.log_rate)

    def __call__(self, gram: Gram, back_projection: Signal) -> Signal:
        """Reconstruct a signal from Xᵀy / ‖X‖², the back-projection of its measurements y by the operator X.

        `gram` applies G = XᵀX / ‖X‖². With the rate η, the network R and the back-projection p, the forms are:

            form                 first term b₀     linear part A     next term after b
            "neumann"            η p               I − η G           A b − R(b)
            "preconditioned"     (G + η I)⁻¹ p     η (G + η I)⁻¹     A b − R(b)
            "gradient descent"   η p               I − η G           b₀ + A b − R(b)
            "modl"               (G + η I)⁻¹ p     η (G + η I)⁻¹     b₀ + A (b − R(b))

        The first two forms are series, and return the sum of all terms. The last two forms return the last term.
        """
        check_choice("form", self.form, _INITIAL_RATES)  # its keys are the names of the forms
        rate = self.rate.astype(back_projection.dtype)
        solves_systems = self.form in ("preconditioned", "modl")
        is_series = self.form in ("neumann", "preconditioned")

        first = gram.solve(back_projection, rate) if solves_systems else rate * back_projection

        def apply_linear_part(term: Signal) -> Signal:
            """Apply A, which is η (G + η I)⁻¹ in the forms that solve systems, and else I − η G."""
            return rate * gram.solve(term, rate) if solves_systems else term - rate * gram(term)

        def apply_block(term: Signal) -> Signal:
            if is_series:
                output = apply_linear_part(term) - self.network(term)
            elif self.form == "gradient descent":
                output = first + apply_linear_part(term) - self.network(term)
            else:
                output = first + apply_linear_part(term - self.network(term))
            return output.astype(term.dtype)

        # To save memory on large signals, the derivative keeps one for each block, and computes the layers again.
        block = jax.checkpoint(apply_block) if back_projection.size > _MAX_SMALL_SIZE else apply_block

        def add_term(carry: tuple[Signal, Signal], _: None) -> tuple[tuple[Signal, Signal], None]:
            term, total = carry
            term = block(term)
            return (term, total + term), None

        (last, total), _ = jax.lax.scan(add_term, (first, first), length=self.blocks)
        return total if is_series else last


class RestorationLoss(EmpiricalRisk):
    """The mean squared error of an `Unrolled` over pairs of Xᵀy / ‖X‖² and a signal."""

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(minibatch=1)

    gram: Any = None
    rebuild: Any = None  # turns the trained arrays into an `Unrolled`; `of_arrays` sets it

    def __init__(self, gram: Gram, pairs: tuple[PyTree, PyTree], batch_size: int):
        super().__init__(pairs, batch_size, lower_bound=0.0)
        self.gram = gram
        self.rebuild = None

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return eqx.tree_at(lambda p: p.rebuild, self, rebuild, is_leaf=lambda leaf: leaf is None)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        """Return the mean loss over the first few minibatches of the examples."""
        count = SIGNALS_PER_BATCH * (self.batch_size or _BATCH_SIZE) // _BATCH_SIZE
        first_examples = jax.tree.map(lambda array: array[:count], self.data)
        return {"value": jnp.mean(self.losses(x, first_examples))}

    def losses(self, x: PyTree, batch: tuple[Array, Array]) -> Float[Array, " n"]:
        model = self.rebuild(x)
        back_projections, signals = batch
        errors = jax.vmap(lambda pulled: model(self.gram, pulled))(back_projections) - signals
        return jnp.mean(errors.reshape(len(errors), -1) ** 2, axis=1)


def _adam(learning_rate: float, steps: int, weight_decay: float) -> optax.GradientTransformation:
    """Adam with a step size that falls to 0 along a cosine; the weights of the network decay, η and λ do not."""

    def decaying(x: Unrolled) -> PyTree:
        return eqx.tree_at(lambda x: x.log_rate, jax.tree.map(lambda _: True, x), False)

    return decaying_adam(learning_rate, steps, weight_decay=weight_decay, mask=decaying)


@dataclasses.dataclass(frozen=True, repr=False, eq=False)
class Restorer(Result):
    """What `neumann_networks` returns. Call it with new measurements, of one signal or of many, for the signals.

    **Fields:**
    - `held_out`: the numbers of the examples that only the final steps saw; `error`: their ‖β̂ − β‖ / ‖β‖ until then;
      `wiener_error`: that of the Wiener filter, whose answer is `wiener(y)`; for images it is stationary.
    - `noise`: ‖y − Xβ‖ / ‖y‖ over the examples; `scale`: the root mean square of the signals.
    - `training`: the `Solution`; its `x` is the trained `Unrolled`. Its other fields precede the final steps.
    - `mean_error`: the error of the mean of the signals; `offset`: the signal and its measurements that are taken out
      before the network, which is that mean where it is far from 0. `units`: what each entry of a signal is
      divided by for `op` and the network.

    It is a `Result` whose `x` is the trained network itself, and a success if it is better than both the mean and the
    Wiener filter.
    """

    op: Operator
    gram: Gram
    scale: float
    training: Solution
    wiener: Wiener
    noise: float
    held_out: np.ndarray
    error: float
    wiener_error: float
    mean_error: float = 1.0
    offset: tuple[Any, Any] = (0.0, 0.0)
    warnings: tuple[str, ...] = ()
    units: Any = 1.0
    _probe: tuple[np.ndarray, np.ndarray] | None = None  # a signal, and its measurements by the user's functions
    _is_outdone: bool = False  # by the Wiener filter or a constant

    def _algorithm_ids(self) -> tuple[str, ...]:
        baselines = {"gradient descent": "unrolled-gradient-descent", "modl": "modl"}
        return (baselines.get(self.training.x.form, "neumann-networks"),)

    @property
    def x(self) -> Restorer:
        return self

    @property
    def status(self) -> Status:
        return self.training.status

    @property
    def success(self) -> bool:
        trivial = min(self.mean_error, 1.0)  # an outlier can make the mean worse than 0
        is_near_wiener = self.error <= self.wiener_error + _MAX_WIENER_MARGIN * trivial
        return self.error < trivial and is_near_wiener and not self._is_outdone

    @property
    def undetermined(self) -> dict[str, np.ndarray]:
        """The indices of the "coordinates" that the measurements leave open, so that the examples alone decide them."""
        is_open = find_unmeasured_coordinates(self.op)
        indices = np.argwhere(is_open) if is_open.ndim > 1 else np.flatnonzero(is_open)
        return {"coordinates": indices} if len(indices) else {}

    @property
    def quality(self) -> Quality:
        return Quality("held-out relative error", self.error, self.mean_error, "the mean signal")

    def __call__(self, y: npt.ArrayLike) -> Signal:
        """Reconstruct a signal from its measurements, or one signal from each of a stack of measurements."""
        check_model_is_loaded(self.training.x.network, "network")
        if self._probe is not None:
            signal, measured = self._probe
            check_unchanged("op", lambda: _call_forward(self.op, signal), measured)
        stack, is_single = self.wiener.stack_measurements(y)
        signal_offset, measurement_offset = self.offset
        back_projections = _back_project(self.gram, self.op, stack - measurement_offset) / self.scale
        model = to_jax(self.training.x)
        signals = signal_offset + self.scale * self.units * _apply_model(model, self.gram, back_projections)
        return signals[0] if is_single else signals

    def __str__(self) -> str:
        lines = [
            f"error {self.error:.2%} on {len(self.held_out)} signals held out; Wiener filter {self.wiener_error:.2%}",
            f"noise {self.noise:.2g} of the measurements",
        ]
        if self.error >= self.wiener_error:
            lines.insert(1, "the Wiener filter is better: use `wiener`, or train with more signals or steps")
        elif not self.success:
            lines.insert(1, "that is no better than a constant signal: the measurements may say too little")
        if self.training.status.ending is Ending.DIVERGED:
            lines.insert(0, f"the training {self.training.status}; a smaller `learning_rate` may help")
        return self.summary(*lines)

    def __repr__(self) -> str:
        return f"<Restorer: {'; '.join(str(self).splitlines())}>"


@jit_adaptive_effort
def _back_project(gram: Gram, op: Operator, y: Array) -> Array:
    """Return Xᵀy / ‖X‖² for the operator X and each of a stack of measurements."""
    return jax.lax.map(lambda y: gram.back_project(op, y), y, batch_size=SIGNALS_PER_BATCH)


@jit_adaptive_effort
def _apply_model(model: Unrolled, gram: Gram, back_projection: Array) -> Array:
    """Reconstruct a signal from each of a stack of back-projected measurements."""
    return jax.lax.map(lambda v: model(gram, v), back_projection, batch_size=SIGNALS_PER_BATCH)


@takes_modules("network", results=["training"])
@accepts_run_options
def neumann_networks(
    op: Operator | PyTree,
    y: npt.ArrayLike,
    signals: npt.ArrayLike,
    network: Callable[[Signal], Signal] | None = None,
    *,
    form: str = "neumann",
    blocks: int = 6,
    steps: int | None = None,
    learning_rate: float = 3e-3,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> Restorer:
    """Learn from examples to reconstruct signals from linear measurements (Gilton, Ongie and Willett 2020).

    **Arguments:**
    - `op`: X, a matrix of shape (m, n), or an `Operator`, such as `FromFunctions`.
    - `y`, `signals`: the measurements of each example, of shape (examples, *out_shape), and the real signals, of shape
      (examples, *shape). A fifth of them, drawn at random, is held out to test the answer. Final steps, a tenth as many
      as `steps`, then take them in, and are undone if they raise their error.
    - `network`: R, any model or function from a signal to an array of its shape. It sees signals of root mean
      square 1. By default three convolutions for gray or color images of 32 × 32 pixels or more, and else a dense
      network with two hidden layers of 128; if the entries have different units and `op` is a matrix, that sees each in
      its own.
    - `form`: `"neumann"`, `"preconditioned"`, `"gradient descent"` or `"modl"`; `blocks`: B.
    - `steps`, `learning_rate`: of Adam. By default 2,000 steps with 32 examples each; for images 300, with 8,192
      pixels or one image, and with 4,096 pixels for a circular blur. `key`: for the network and the minibatches.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a function of new measurements that also says how good it is: `print` it.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** Signals of four entries lie in a plane. The network learns to reconstruct them from their first two
    entries.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> signals = np.random.default_rng(0).normal(size=(500, 2)) @ [[1, 0, 1, 1], [0, 1, 1, -1]]
    >>> A = np.eye(4)[:2]
    >>> restore = fl.recovery.neumann_networks(A, signals @ A.T, signals, blocks=2, steps=500)
    >>> print(restore(np.array([1.0, 0.5])).round(1))
    [1.  0.5 1.5 0.5]
    ```
    """
    check_options(options, WatchOptions)
    check_choice("form", form, _INITIAL_RATES)
    check_count("blocks", blocks, 0)
    op = jax.tree.map(lambda leaf: leaf.copy() if eqx.is_array(leaf) else leaf, as_operator(op))  # the result keeps it
    are_images = is_image(op.shape)
    if steps is None:
        steps = 300 if are_images else 2000
    check_count("steps", steps, 0)
    check_positive("learning_rate", learning_rate)
    signals = _convert_examples("signals", signals, op.shape)
    y = _convert_examples("y", y, op.out_shape, op.dtype)
    test, train = _split_examples(y, signals)

    network_key, run_key = split_keys(as_random_key(key, "the training"), 2)
    units = _find_entry_units(op, signals[train]) if network is None and not are_images else 1.0
    is_convolutional = network is None and are_images
    if is_convolutional:
        refuse_if_changed("Neumann network for images", options.get("checkpoint"), "its network is not convolutional")
    if network is None:
        network = _default_network(network_key, are_images, op.shape)
    _check_network(network, op.shape, signals.dtype)

    clean = np.asarray(measure_signals(op, signals))
    residuals = to_real_rows(y) - to_real_rows(clean)
    noise = float(np.linalg.norm(residuals) / max(np.linalg.norm(to_real_rows(y)), np.finfo(np.float64).tiny))
    warnings = []
    if noise > _MAX_NOISE:
        difference = f"the measurements differ from op(signals) by {noise:.2g} times their size"
        warnings = [f"y: {difference}; are units and order right?"]
        warn_user(warnings[0])

    # The network sees signals of root mean square 1, without their mean if that is large.
    mean = signals[train].mean(axis=0, dtype=np.float64)
    offset = (0.0, 0.0)
    variation = np.linalg.norm(signals[train].std(axis=0, dtype=np.float64) / units)
    if np.linalg.norm(mean / units) > _MAX_MEAN_RATIO * variation > 0:
        offset = mean.astype(signals.dtype), np.asarray(measure_signals(op, mean.astype(signals.dtype)[None]))[0]
    targets = (signals[train] - offset[0]) / units
    scale = float(np.sqrt(np.mean(np.square(targets, dtype=np.float64))))
    if isinstance(op, Dense) and np.ndim(units):
        op = Dense(op.matrix * np.ravel(units), op.signal_shape)
    gram = Gram(op)
    batch_size = max(_PIXELS_PER_BATCH // op.size, 1) if are_images else _BATCH_SIZE

    def fit(model: Unrolled, rows: np.ndarray, rate: float, step_count: int) -> Solution:
        """Train on the examples with these indices, at a learning rate that falls from `rate` to 0."""
        back_projections = _back_project(gram, op, jnp.asarray(y[rows] - offset[1]))
        pairs = back_projections / scale, (signals[rows] - offset[0]) / units / scale
        problem = RestorationLoss(gram, pairs, min(batch_size, len(rows)))
        tiled = gram.transfer_to_tiles(np.asarray(pairs[0]), pairs[1]) if is_convolutional else None
        if tiled is not None:
            tile_gram, tile_pairs = tiled
            problem = RestorationLoss(tile_gram, tile_pairs, min(_TILES_PER_BATCH, len(tile_pairs[0])))
        solver = optimizer(_adam, learning_rate=rate, steps=max(int(step_count), 1), weight_decay=_WEIGHT_DECAY)
        return loop.run(problem, model, solver, steps=step_count, stop=None, key=run_key, **options)

    start = Unrolled(network, np.log(_INITIAL_RATES[form], dtype=signals.dtype), form, int(blocks))
    training = fit(start, train, learning_rate, steps)

    noise_variance = float(np.mean(residuals[train] ** 2))
    if are_images:
        wiener = StationaryWiener(signals[train], clean[train], noise_variance, op)
    else:
        wiener = Wiener(signals[train], clean[train], noise_variance)
    untested = Restorer(
        op=op,
        gram=gram,
        scale=scale,
        training=training,
        wiener=wiener,
        noise=noise,
        held_out=test,
        error=np.inf,
        wiener_error=np.inf,
        mean_error=float(np.linalg.norm(mean - signals[test]) / np.linalg.norm(signals[test])),
        offset=offset,
        warnings=tuple(warnings),
        units=units,
        _probe=(signals[0].copy(), _call_forward(op, signals[0])) if isinstance(op, FromFunctions) else None,
    )
    judged = _add_test_errors(untested, y[test], signals[test])

    def with_model(model: Unrolled) -> Restorer:
        return dataclasses.replace(judged, training=mark_if_stopped(dataclasses.replace(training, x=model)))

    model, _ = take_final_steps(
        training.x,
        training.status.ending,
        steps=int(FINAL_FRACTION * steps),
        train=lambda count: fit(training.x, np.r_[test, train][: len(train)], FINAL_FRACTION * learning_rate, count).x,
        measure_error=lambda model: float(np.linalg.norm(np.asarray(with_model(model)(y[test])) - signals[test])),
    )
    return with_model(model)


def _split_examples(y: np.ndarray, signals: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices of a random fifth of the examples, for testing, and those of the rest, for training."""
    if len(y) != len(signals) or len(y) < 2:
        raise InputError(
            "y", got=trees.describe_array(y), expected=f"measurements of each of the {len(signals)} signals, at least 2"
        )
    order = np.random.default_rng(0).permutation(len(y))
    test, train = np.split(order, [max(1, len(y) // 5)])
    for name, examples in {"signals": signals, "y": y}.items():
        if not np.any(examples[train]) or not np.any(examples[test]):
            raise InputError(name, got="only zeros", expected="examples that are not 0")
    return test, train


def _add_test_errors(restorer: Restorer, y: np.ndarray, signals: np.ndarray) -> Restorer:
    """Fill in the relative errors with which the network and the Wiener filter restore `signals` from `y`."""
    errors = [float(np.linalg.norm(np.asarray(restore(y)) - signals)) for restore in (restorer, restorer.wiener)]
    error, wiener_error = np.nan_to_num(errors, nan=np.inf) / float(np.linalg.norm(signals))
    trivial = min(restorer.mean_error, 1.0)
    is_outdone = bool(error >= wiener_error or error > _MAX_REMAINING_ERROR * trivial)
    return dataclasses.replace(restorer, error=float(error), wiener_error=float(wiener_error), _is_outdone=is_outdone)


class _ColorsFirst(eqx.Module):
    """A network for images of shape (height, width, colors), applied to those of shape (colors, height, width)."""

    network: ConvNet

    def __call__(self, image: Signal) -> Signal:
        return jnp.moveaxis(self.network(jnp.moveaxis(image, 0, -1)), -1, 0)


@jit_run_once
def _default_network(key: Array, are_images: bool, shape: tuple[int, ...]) -> Callable[[Signal], Signal]:
    if not are_images:
        return Perceptron(key, math.prod(shape), _HIDDEN_WIDTH)
    color_axis = find_color_axis(shape)
    network = ConvNet(key, colors=1 if color_axis is None else shape[color_axis])
    return _ColorsFirst(network) if color_axis == 0 else network


def _call_forward(op: Operator, signal: np.ndarray) -> np.ndarray:
    """Call the user's forward function itself, since compiled code would keep what the function has read earlier."""
    assert isinstance(op, FromFunctions)
    forward, _ = op.functions
    return np.array(forward.function(jnp.asarray(signal) if forward.is_traceable else signal * np.float64(1)))


def _find_entry_units(op: Operator, signals: np.ndarray) -> np.ndarray | float:
    """Return a scale for each entry of the signals if their units differ and `op` is a matrix, and else 1."""
    stretch = balance(signals.reshape(len(signals), -1)).stretch if isinstance(op, Dense) else np.ones(1)
    return (1 / stretch).reshape(signals.shape[1:]).astype(signals.dtype) if np.ptp(stretch) else 1.0


def _convert_examples(
    name: str, value: npt.ArrayLike, shape: tuple[int, ...], dtype: DTypeLike = np.float32
) -> np.ndarray:
    """Return the argument `name` as a stack of examples of this shape, which is complex if `dtype` is."""
    is_complex = jnp.issubdtype(dtype, jnp.complexfloating)
    expected = f"a{'n' if is_complex else ' real'} array of shape (examples, {', '.join(map(str, shape))})"
    array = np.asarray(as_floats(name, value, expected, allows_complex=is_complex))
    if array.shape[1:] != tuple(shape):
        raise InputError(name, got=trees.describe_array(value), expected=expected)
    return array.astype(np.result_type(array.dtype, np.complex64)) if is_complex else array


def _check_network(network: Callable[[Signal], Signal], shape: tuple[int, ...], dtype: DTypeLike) -> None:
    """Raise `InputError` unless the network maps a signal of this shape and dtype to an array of the same shape."""
    expected = f"a function from a signal to an array of its shape, {shape}"
    if not callable(network):
        raise InputError("network", got=type(network).__name__, expected=expected)
    try:
        output = eqx.filter_eval_shape(network, jax.ShapeDtypeStruct(shape, dtype))
    except Exception as error:
        got = f"{type(network).__name__}, which fails with {summarize_error(error)}"
        raise InputError("network", got, expected) from error
    if getattr(output, "shape", None) != tuple(shape):
        raise InputError("network", got=f"a function that returns {trees.describe_array(output)}", expected=expected)
