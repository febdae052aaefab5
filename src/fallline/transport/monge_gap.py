"""The Monge gap: learn a map that moves one point cloud onto another at the least cost, for any cost.

The gap of a map T says how much more it costs than the best way to bring the points x_i to the same places T(x_j):

    M(T) = (1/n) Σ_i c(x_i, T(x_i)) − W_ε,   W_ε = min_P Σ_ij P_ij c(x_i, T(x_j)) + ε Σ P_ij log P_ij

It is at least 0, and for ε = 0 it is 0 exactly for the optimal maps between x and T(x). A network is trained by Adam on

    Δ(T(x), y) + λ M(T)

for batches of points, where Δ says how far the moved points are from being distributed like the targets.

| paper           | here                                                       |
|-----------------|------------------------------------------------------------|
| λ               | `strength`                                                 |
| ε               | `epsilon`, a fraction of the mean cost                        |
| Δ               | `fit`: "sinkhorn" (divergence), "energy" or "mmd"          |
| x − ∇h*(F(x))   | `form="structured"`, for the cost h(x − y)                 |

Source: T. Uscidda and M. Cuturi, *The Monge Gap: A Regularizer to Learn All Transport Maps*, ICML 2023 (arXiv
2302.04953), the definition of the gap, its estimator, and the two forms of maps.

Guarantee: if Δ and the gap at ε = 0 are both 0, T is an optimal map from x to y. For training there is none.

Departures: Δ and M are in units of the standard deviation of the points, so that λ does not depend on the user's. For
the squared distance, M is computed for centered clouds, which does not change it, but its ε. The term of the divergence
that does not depend on T is left out. In few dimensions the default fits T to an optimal assignment of the samples,
for which Δ and M are 0. In more, Sinkhorn's divergence of batches shrinks the cloud, so the default Δ is the energy
distance. T then starts as the optimal map between Gaussians, and stays so unless training helps on held-out points.

Use it to move points that were not there when it was learned, or in the loss of any network, by `gap`. To match two
given clouds, `sinkhorn_newton_sparse` is faster. With ε > 0 the gap is never 0: compare at equal `epsilon`, or take
`exact=True`. A large λ leaves the points too near to where they were.
"""

from __future__ import annotations

import dataclasses
from typing import Unpack

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from ..core.algorithms.optimizer import optimizer
from ..core.arrays import trees
from ..core.arrays._columns import column_names, reorder_columns
from ..core.arrays.memory import check_fits_in_memory
from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.compilation.compiling import jit_run_once
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_nonnegative,
    check_positive,
    is_traced,
    warn_user,
)
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.running._job import accepts_run_options
from ..core.running.options import WatchOptions, check_options
from ..core.running.setup import as_random_key
from ..parts._final_steps import FINAL_FRACTION, take_final_steps
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts.adam import decaying_adam
from ..parts.endings import ended
from ..parts.nets import Perceptron
from ..parts.scaling import column_scales, unscaled, warn_if_unscaled
from ._affine_map import add_affine_map, compare_images
from ._matched_pairs import PairFitting, has_dense_clouds, match_points
from ._tensors import refuses_torch_gradients
from .cost import Cost, Pair, costs
from .map_fitting import FIT_KINDS, MapFitting, entropic_gap
from .monge_map import Frame, MongeMap, check_points, make_cost_function, read_cost_power

__all__ = ["gap", "monge_gap"]

_DEFAULT_EPSILON = 0.01
_MIN_POINTS_TO_HOLD_OUT = 100  # from so many on, a fifth of the points is left out of the training
_MAX_TEST_POINTS = 1000  # since the exact gap takes the cube of their number

# The misfit of a success is at most _MAX_MISFIT + _CHANCE_MISFIT / n. Two samples of n points have about 1/n by chance.
_MAX_MISFIT = 0.03
_CHANCE_MISFIT = 3.0

# A map is clearly worse than the affine one if its misfit is so many times larger, by so many standard errors.
_MAX_MISFIT_RATIO = 2.0
_CLEAR_DIFFERENCE = 3.0
_MAX_REMAINING_MISFIT = 0.8  # of that of not moving; a map that leaves more has done next to nothing
_MIN_NETWORK_GAIN = 1.0  # standard errors; a network that gains less over its affine start has mostly learned noise


@refuses_torch_gradients
def gap(
    x: ArrayLike,
    moved: ArrayLike,
    *,
    cost: float | str | Pair = 2,
    epsilon: float = _DEFAULT_EPSILON,
    exact: bool = False,
) -> Float[Array, ""]:
    """Compute a map's Monge gap: its cost above that of the optimal map to the same points (Uscidda and Cuturi 2023).

    **Arguments:**
    - `x`, `moved`: points and where the map brings them, both of shape (n, d).
    - `cost`: p, for the distance to the power p; "sphere", for the angle between points of length 1; or a function of
      two points.
    - `epsilon`: ε, as a fraction of the mean cost between all points; the gap is then too large by up to ε log n² .
    - `exact`: whether ε is 0. This takes n³ steps, and cannot be used inside `jit`.

    Without `exact` it can be used inside `jit`, `vmap` and derivatives, as a part of any loss.

    **Raises:** `InputError` for points and numbers that cannot be used.
    """
    cost_function = make_cost_function(cost)
    moved = reorder_columns("moved", moved, column_names(x))
    sources = check_points("x", x, cost)
    images = check_points("moved", moved, cost, sources.shape[1])
    _check_epsilon(epsilon, sources.dtype)
    check_flag("exact", exact)
    if len(images) != len(sources):
        raise InputError("moved", got=trees.describe_array(images), expected=f"as many points as x has, {len(sources)}")

    if not exact:
        return entropic_gap(jnp.asarray(sources), jnp.asarray(images), cost_function, epsilon)

    # The exact gap solves an assignment problem in SciPy, which needs concrete points.
    warn_of_ignored_options("with exact=True", epsilon=differs_from_default(epsilon, _DEFAULT_EPSILON))
    if is_traced((sources, images)):
        raise InputError("exact", got=True, expected="False inside jit")
    _, exact_gap = _compute_exact_gap(jnp.asarray(sources), jnp.asarray(images), cost_function)
    return jnp.asarray(exact_gap)


def _check_epsilon(epsilon: float, dtype: np.dtype) -> None:
    """Refuse an ε at which rounding errors of the costs would change the plan's entries by more than 1%."""
    check_positive("epsilon", epsilon)
    min_epsilon = 100 * float(jnp.finfo(dtype).eps)
    if not is_traced(epsilon) and epsilon < min_epsilon:
        raise InputError("epsilon", got=epsilon, expected=f"at least {min_epsilon:.2g} in {8 * dtype.itemsize} bits")


_apply_map_once = jit_run_once(Frame.apply_map)


@jit_run_once
def _compute_scores(cost: Cost, v: np.ndarray) -> Array:
    return cost.scores(jnp.asarray(v), 0, len(v))


def _compute_exact_gap(x: Array, moved: Array, function: Pair) -> tuple[float, float]:
    """Return the mean cost of moving x to `moved`, and what an optimal assignment between them would save."""
    n = len(x)
    check_fits_in_memory("exact", f"a matrix of {n} x {n} costs", 3 * 8 * n * n, "use epsilon, or fewer points")
    matrix = -np.asarray(_compute_scores(costs(x, moved, function), np.zeros(n, x.dtype)), np.float64)
    map_cost = float(np.mean(np.diag(matrix)))
    optimal_cost = float(np.mean(matrix[linear_sum_assignment(matrix)]))
    return map_cost, max(map_cost - optimal_cost, 0.0)


@refuses_torch_gradients
@accepts_run_options
def monge_gap(
    x: ArrayLike,
    y: ArrayLike,
    *,
    cost: float | str | Pair = 2,
    strength: float = 1.0,
    form: str | None = None,
    fit: str = "auto",
    epsilon: float = _DEFAULT_EPSILON,
    width: int = 64,
    hidden: int = 3,
    batch_size: int = 128,
    learning_rate: float | None = None,
    steps: int = 1000,
    key: Array | int = 0,
    standardize: bool = False,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> MongeMap:
    """Learn a map that moves points like `x` onto points like `y` at the least cost (Uscidda and Cuturi 2023).

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d).
    - `cost`: as for `gap`; with "sphere" the map stays on the sphere.
    - `strength`: λ; 0 gives any map that fits.
    - `form`: "structured", T(x) = x − ∇h*(F(x)), for a power of the distance above 1, where it is the default;
      "residual", x + F(x), the default for other costs; or "free", F(x).
    - `fit`: how the moved points are compared with the targets: "sinkhorn", as in the paper, "energy" or "mmd".
      "auto" is the second, or the first for many points in few dimensions (n ≥ 20^(d/2)). There, with the defaults of
      `cost`, `strength`, `form` and `epsilon`, the network is fitted to an optimal assignment of the points.
    - `epsilon`: ε of the gap, as a fraction of the mean cost.
    - `width`, `hidden`: of the network's layers, and their number.
    - `batch_size`, `learning_rate`, `steps`: of Adam. The rate is 0.001 by default, and 0.01 for an assignment.
    - `key`: the PRNG key or seed for all random choices.
    - `standardize`: for a power of the distance, whether it counts each coordinate in its standard deviation. The map
      takes and gives points in their units. Without it there is a warning where one coordinate hides another.
    - `paper`: whether to train with the Monge gap on any data: "auto" is "sinkhorn", with no affine start.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `MongeMap`, to be called with any points. Check its `success` and `excess`.

    **Raises:** `InputError` for points and numbers that cannot be used.

    **Example:** The optimal map between two Gaussians that differ by a shift is that shift.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> x, y = rng.normal(size=(1000, 2)), rng.normal(size=(1000, 2)) + [3, -2]
    >>> transport = fl.transport.monge_gap(x, y, width=16, batch_size=64, steps=300)
    >>> print(transport(np.array([[0.0, 0.0], [1.0, 1.0]])).round())
    [[ 3. -2.]
     [ 4. -1.]]
    ```
    """
    check_flag("paper", paper)
    check_options(options, WatchOptions)
    function = make_cost_function(cost)
    sources, targets = _check_clouds(x, y, cost)
    _check_epsilon(epsilon, sources.dtype)
    if learning_rate is not None:
        check_positive("learning_rate", learning_rate)
    check_nonnegative("strength", strength)
    check_choice("fit", fit, ("auto", *FIT_KINDS))
    for name, count in {"width": width, "hidden": hidden, "batch_size": batch_size, "steps": steps}.items():
        check_count(name, count, 1)

    # 0 unless the cost is a distance's power
    power = 0.0 if callable(cost) or isinstance(cost, str) else read_cost_power(cost)
    has_defaults = fit == "auto" and form is None and power == 2 and strength == 1 and epsilon == _DEFAULT_EPSILON
    fits_pairs = has_defaults and not paper and has_dense_clouds(sources, targets)
    if fit == "auto":
        fit = "sinkhorn" if paper or has_dense_clouds(sources, targets) else "unbiased energy"
    starts_affine = fit == "unbiased energy" and power == 2 and form != "free"
    learning_rate = learning_rate or (1e-2 if fits_pairs else 1e-3)
    form = _choose_form(form, power)
    if callable(cost):
        costs(sources[:1], targets[:1], cost)  # refuses a function that is no cost

    check_flag("standardize", standardize)
    units = 1.0
    warnings = warn_if_unscaled("x", x) if power and not standardize else ()
    if standardize:
        if not power:
            raise InputError("standardize", got=True, expected="False, unless `cost` is a number")
        centered = np.concatenate([points - np.median(points, axis=0) for points in (sources, targets)])
        units = column_scales(centered).scale.astype(sources.dtype)
        sources = sources / units
        targets = targets / units

    rng = np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, "the training"))))
    sources = rng.permutation(np.asarray(sources))
    targets = rng.permutation(np.asarray(targets))
    train_x, test_x = _split_off_test_points(sources)
    train_y, test_y = _split_off_test_points(targets)
    frame = _make_frame(train_x, train_y, power, form, on_sphere=isinstance(cost, str))
    network = _initialize_network(rng, train_x, int(width), int(hidden), starts_at_zero=form != "free")
    batch_size = min(int(batch_size), len(train_x), len(train_y))
    cost_unit = _measure_cost_unit(train_x, train_y, frame, function)

    checkpoint = None if paper else options.get("checkpoint")  # The paper's form has never changed.
    stored_network = restart_if_changed("Monge map", checkpoint, lambda saved: stored_point_like(saved, network))
    affine_frame = add_affine_map(frame, train_x, train_y)
    if stored_network is not None:
        network = stored_network
        starts_affine = False  # The stored network has learned the affine part too.
    if starts_affine:
        frame = affine_frame

    all_x, all_y = sources, targets
    test_pairs = None
    if fits_pairs:  # all targets take part in the assignment, but the test sources are held out
        source_indices, target_indices = match_points(sources, targets, rng)
        is_trained = source_indices >= len(sources) - len(train_x)
        all_x, all_y = sources[source_indices], targets[target_indices]
        train_x, train_y = all_x[is_trained], all_y[is_trained]
        test_pairs = source_indices[~is_trained], all_y[~is_trained]
    problem_type = PairFitting if fits_pairs else MapFitting
    problem = problem_type(
        train_x, train_y, frame, float(strength), cost_unit, float(epsilon), function, fit, batch_size
    )

    has_held_out = max(len(sources), len(targets)) >= _MIN_POINTS_TO_HOLD_OUT
    final_steps = int(FINAL_FRACTION * steps) if has_held_out and not paper else 0
    run = _train(problem, network, learning_rate, int(steps) - final_steps, rng, options)
    ending = run.status.ending
    steps_taken = int(run.status.step)

    def move_test_points(network: Perceptron) -> np.ndarray:
        return np.asarray(_apply_map_once(frame, network, jnp.asarray(test_x)))

    def measure_error(network: Perceptron) -> float:
        images = move_test_points(network)
        if test_pairs is None:
            return _measure_misfit(images, test_y)
        indices, partners = test_pairs  # They show small gains, which the noise of the misfit hides.
        return float(np.linalg.norm(images[indices] - partners))

    def train_further(count: int) -> Perceptron:
        held_out_first = dataclasses.replace(problem, x=all_x[: len(train_x)], y=all_y[: len(train_y)])
        return _train(held_out_first, run.x, FINAL_FRACTION * learning_rate, count, rng, options).x

    moved = move_test_points(run.x)
    affine_images = affine_frame.apply_affine_map(test_x)
    algorithm_ids = ("assignment-regression",) if fits_pairs else ("monge-gap",)
    if starts_affine and compare_images(moved, affine_images, test_y) < _MIN_NETWORK_GAIN:
        frame = add_affine_map(_make_frame(sources, targets, power, form, on_sphere=False), sources, targets)
        moved = affine_images
        algorithm_ids = ("affine-map",)
    else:
        network, ending = take_final_steps(run.x, ending, final_steps, train_further, measure_error)
        steps_taken += final_steps if ending is Ending.STEP_LIMIT else 0
        if starts_affine:
            algorithm_ids = ("affine-map", *algorithm_ids)

    status = ended("monge_gap", ending, steps_taken)
    if status.ending not in (Ending.STEP_LIMIT, Ending.BUDGET):
        warn_user(f"steps: the training ended after {steps_taken} of {steps}: {status.name}. {status.advice}")

    map_cost, exact_gap = _compute_exact_gap(jnp.asarray(test_x), jnp.asarray(moved), function)
    shortfalls = _compare_with_simple_maps(moved, affine_images, test_x, test_y)
    return MongeMap(
        network=network,
        frame=frame,
        misfit=_measure_misfit(moved, test_y),
        cost=map_cost,
        excess=exact_gap / map_cost if map_cost > 0 else 0.0,
        units=units,
        allowed=_MAX_MISFIT + _CHANCE_MISFIT / min(len(test_x), len(test_y)),
        standardized_misfits=_measure_standardized_misfits(moved, test_x, test_y),
        ending=status.ending,
        steps=steps_taken,
        warnings=(*warnings, *shortfalls),
        names=column_names(x),
        algorithm_ids=algorithm_ids,
        _is_outdone=bool(shortfalls),
    )


def _train(
    problem: MapFitting, network: Perceptron, rate: float, steps: int, rng: np.random.Generator, options: WatchOptions
) -> Solution:
    """Run Adam with a learning rate that falls from `rate` to 0."""
    adam = optimizer(decaying_adam, learning_rate=float(rate), steps=steps)
    return loop.run(problem, network, adam, steps=steps, stop=None, every=100, key=int(rng.integers(2**31)), **options)


def _compare_with_simple_maps(
    moved: np.ndarray, affine_images: np.ndarray, sources: np.ndarray, targets: np.ndarray
) -> tuple[str, ...]:
    """Return a warning if the moved sources fit clearly worse than their affine images, or no better than unmoved."""
    advice = "more `steps`, a lower `strength` or another `fit` may help"
    misfit = _measure_misfit(moved, targets)
    affine_misfit = _measure_misfit(affine_images, targets)
    is_much_worse = misfit > _MAX_MISFIT_RATIO * affine_misfit
    if is_much_worse and compare_images(affine_images, moved, targets) > _CLEAR_DIFFERENCE:
        return (f"the misfit {misfit:.2g} is clearly worse than that of an affine map, {affine_misfit:.2g}; {advice}",)

    unmoved_misfit = _measure_misfit(sources, targets)
    do_clouds_differ = unmoved_misfit > _MAX_MISFIT_RATIO * _CHANCE_MISFIT / min(len(sources), len(targets))
    if do_clouds_differ and misfit > _MAX_REMAINING_MISFIT * unmoved_misfit:
        return (f"the misfit {misfit:.2g} is hardly better than that of not moving, {unmoved_misfit:.2g}; {advice}",)
    return ()


def _check_clouds(x: ArrayLike, y: ArrayLike, cost: float | str | Pair) -> tuple[np.ndarray, np.ndarray]:
    """Convert the sources and the targets, which must be concrete clouds of one dimension with two points or more."""
    sources = check_points("x", x, cost)
    targets = check_points("y", reorder_columns("y", y, column_names(x)), cost, sources.shape[1])
    if is_traced((sources, targets)):
        raise InputError("x", got="a traced array", expected="points outside jit; inside there is `gap`, for any loss")
    for name, points in {"x": sources, "y": targets}.items():
        if len(points) < 2:
            raise InputError(name, got=trees.describe_array(points), expected="at least 2 points")
    return sources, targets


def _choose_form(form: str | None, power: float) -> str:
    """Check or choose the form of the map. The structured one needs a strictly convex power of the distance."""
    if form is None:
        return "structured" if power > 1 else "residual"
    check_choice("form", form, ("free", "residual", "structured"))
    if form == "structured" and not power > 1:
        raise InputError("form", got=repr(form), expected="'free' or 'residual', unless `cost` is a number above 1")
    return form


def _split_off_test_points(points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the points to train on and the first ones, to test on. If there are few, all serve for both."""
    if len(points) < _MIN_POINTS_TO_HOLD_OUT:
        return points, points
    test_count = min(len(points) // 5, _MAX_TEST_POINTS)
    return points[test_count:], points[:test_count]


def _initialize_network(
    rng: np.random.Generator, x: np.ndarray, width: int, hidden: int, starts_at_zero: bool
) -> Perceptron:
    """Draw He's random weights by NumPy, which compiles nothing. With `starts_at_zero` the last layer is 0."""
    shapes = jax.eval_shape(lambda key: Perceptron(key, x.shape[1], width, hidden), jax.random.key(0))

    def draw(parameter: jax.ShapeDtypeStruct) -> np.ndarray:
        deviation = np.sqrt(2 / parameter.shape[0]) if parameter.ndim == 2 else 0.0  # biases are 0
        return (deviation * rng.normal(size=parameter.shape)).astype(x.dtype)

    network = jax.tree.map(draw, shapes)
    if starts_at_zero:
        network.layers[-1] = jax.tree.map(np.zeros_like, network.layers[-1])
    return network


def _make_frame(x: np.ndarray, y: np.ndarray, power: float, form: str, on_sphere: bool) -> Frame:
    """Build the `Frame` that standardizes the network's inputs and outputs, from the sources x and the targets y.

    The frame holds the mean and the standard deviation of each cloud. A deviation is one number for all coordinates, or
    a vector if their scales differ much.

    The frame also stores the exponent `power` of the cost, the `form` of the map (see `Frame.apply_map`), and whether
    the points lie `on_sphere`.
    """
    source_mean = x.mean(axis=0, dtype=np.float64).astype(x.dtype)
    target_mean = y.mean(axis=0, dtype=np.float64).astype(y.dtype)
    source_deviation = np.sqrt(np.mean((x - source_mean) ** 2))
    target_deviation = np.sqrt(np.mean((y - target_mean) ** 2))

    # Refuse sources whose spread is no more than a few rounding errors of float32.
    if not source_deviation > 1e-6 * np.max(np.abs(source_mean)):
        raise InputError(
            "x", got=f"{len(x)} times nearly the same point", expected="points that vary, at the precision of the run"
        )

    # Points on the sphere already have the length 1. They get the means 0 and the deviations 1, which change nothing.
    if on_sphere:
        origins = (jnp.asarray(np.zeros_like(source_mean)), jnp.asarray(np.zeros_like(target_mean)))
        return Frame(*origins, (1.0, 1.0), power, form, on_sphere)

    # Targets that are all the same borrow the deviation of the sources.
    if not target_deviation > 0:
        target_deviation = source_deviation

    # If the coordinates have very different scales, the network sees each in its own unit. The transport cost is still
    # measured in the original coordinates.
    centered = np.concatenate([x - source_mean, y - target_mean])
    has_uneven_scales = bool(unscaled(centered))
    if has_uneven_scales:
        relative_scales = _compute_relative_scales(centered)
        source_deviation = (source_deviation * relative_scales).astype(x.dtype)
        target_deviation = (target_deviation * relative_scales).astype(x.dtype)
    deviations = (source_deviation, target_deviation)
    return Frame(jnp.asarray(source_mean), jnp.asarray(target_mean), deviations, power, form, on_sphere)


def _compute_relative_scales(points: np.ndarray) -> np.ndarray:
    """Return each coordinate's scale divided by the root mean square of the scales, or 1 for a constant coordinate."""
    coordinates = column_scales(points)
    scales, is_constant = coordinates.scale, coordinates.constant
    typical_scale = np.sqrt(np.mean(scales[~is_constant] ** 2))
    return np.where(is_constant, 1, scales / typical_scale)


def _measure_cost_unit(x: np.ndarray, y: np.ndarray, frame: Frame, function: Pair) -> float:
    """Return a typical cost, by which the gap is divided: that of one standard deviation, or else of random pairs."""
    if frame.power:
        unit = max(map(np.max, frame.deviations)) ** frame.power
    else:
        count = min(len(x), len(y), _MAX_TEST_POINTS)
        unit = np.mean(jax.vmap(function)(jnp.asarray(x[:count]), jnp.asarray(y[:count])))
    if not (unit > 0 and np.isfinite(unit)):
        raise InputError("cost", got=f"a function whose mean is {unit:g}", expected="one whose mean is above 0")
    return float(unit)


def _measure_standardized_misfits(moved: np.ndarray, sources: np.ndarray, targets: np.ndarray) -> tuple[float, float]:
    """Return the misfit of the moved and of the unmoved sources, with each coordinate in the targets' deviation."""
    scales = column_scales(targets)
    scale = np.where(scales.constant, np.max(scales.scale), scales.scale)
    return _measure_misfit(moved / scale, targets / scale), _measure_misfit(sources / scale, targets / scale)


def _measure_misfit(x: np.ndarray, y: np.ndarray) -> float:
    """Map the energy distance D of two samples to [0, 1], as D/(D + 2s) with the mean distance s within y."""
    between_samples = float(np.mean(cdist(x, y)))
    within_x = float(np.mean(cdist(x, x)))
    within_y = float(np.mean(cdist(y, y)))
    energy_distance = max(2 * between_samples - within_x - within_y, 0.0)
    return energy_distance / (energy_distance + 2 * within_y) if energy_distance > 0 else 0.0
