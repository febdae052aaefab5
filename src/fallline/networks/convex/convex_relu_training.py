"""The best network with one hidden layer of ReLUs, by convex programs.

The network has one output, and memory grows with the square of the number of examples.

    min over u_j, a_j, c:  Σ_k ℓ(f(x_k), y_k) + β/2 (Σ_j ‖u_j‖² + a_j² + c²),   f(x) = Σ_j a_j max(u_jᵀx, 0) + c

Which units are on for which examples is their activation pattern d. For fixed patterns f is linear in v_j = |a_j| u_j,
and the problem is convex, with the penalty β Σ ‖v_j‖. With all patterns that exist its minimum is that of the best
network of any width.

| paper      | here                                                             |
|------------|------------------------------------------------------------------|
| D_i        | the rows of `patterns`, in `activation_patterns.py`              |
| v_i, w_i   | units with the signs 1 and −1                                    |
| ρ          | `weights` in `admm`, which are adapted                           |
| P_s        | `patterns`                                                       |
| N          | `units`, for the sampled convex program                          |
| ε          | `radius`, for the robust program                                 |

Source: Y. Bai, T. Gautam and S. Sojoudi, *Efficient Global Optimization of Two-Layer ReLU Networks: Quadratic-Time
Algorithms and Adversarial Training*, SIAM J. Math. Data Sci. 2023 (arXiv 2201.01965); algorithms recalled, and derived
again.

Guarantee: with all patterns and enough steps, the global minimum, which `bound` proves. Sampled patterns prove nothing.

Departures: when a round of 50 steps has improved the network, sampled patterns become those that the units have by now.
On the breast cancer data this lowers the value to a third. The output may have its own number c. For the hinge and the
logistic loss the first line of ADMM is coordinate descent in its dual, example after example, where the paper takes
gradient steps for random blocks of units: the hinge has no gradient at its kink. ADMM solves the sampled program too.

Use it for few examples and inputs, where it proves the optimum, and to continue from a trained network: on the breast
cancer data Adam's value of 1.23 fell to 1.11. From nothing Adam finds networks as good there, and sooner.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Unpack

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, PyTree

from ...core.arrays.memory import check_fits_in_memory
from ...core.errors import InputError, check_count, check_flag, check_nonnegative, check_positive
from ...core.models.entry import takes_modules
from ...core.models.stand_in import StandIn
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._job import accepts_run_options, current_stop_reason, stop_flags, termination_from_flags
from ...core.running.options import WatchOptions, check_options
from ...parts._linear_baseline import MIN_JUDGED_ROWS, describe_shortfall, measure_errors, predict_left_out
from ...parts._number_types import Count
from ...parts.dense import model_named
from ...parts.endings import ended
from ...parts.generators import generator
from ...parts.scaling import column_scales, warn_if_unscaled
from ._noise_penalty import choose_penalty, estimate_noise_variance
from .activation_patterns import count_patterns, list_patterns, sample_patterns
from .admm import Split, run_admm_in_chunks
from .convex_losses import evaluate_loss_derivatives
from .global_gap import compute_value_and_dual_bound
from .pattern_program import Program, Units, fit_output_weights, fit_with_fixed_patterns
from .robust_program import fit_robust_network
from .two_layers import (
    TwoLayerNetwork,
    check_patterns,
    evaluate_objective_and_score,
    read_inputs_and_targets,
    read_two_layer_network,
    write_weights_to_model,
)

__all__ = ["ConvexNetwork", "convex_relu"]

_MAX_LISTED_PATTERNS = 500  # by default, all patterns are used up to this number; the time grows with it
_DEFAULT_SAMPLED_PATTERNS = 50
_DEFAULT_PENALTY = 0.1
_DEFAULT_STEPS = 2000
_REGRESSION_STEPS = 500  # further ones lower the value a little, which matters only beside a bound
_RELATIVE_GAP_TOLERANCE = 0.05  # a value has converged if it exceeds its bound by at most this fraction of itself
_NEGLIGIBLE_GAP = 1e-3  # relative to the loss of a constant; near a value of 0 the relative gap says nothing
_EXPLAINED_FRACTION_TOLERANCE = 0.05  # explained fractions that differ by less count as about equal

# A second training doubles the time. So it runs only if a kernel regression explains less than this fraction of the
# variance of held-out rows, or this much less than the network explains of its own rows.
_SUSPICIOUS_GAP = 0.25

# The memory that a run needs: for each pair of examples, and for each example and unit.
_BYTES_PER_PAIR = 24.0
_BYTES_PER_ACTIVATION = 100.0

# A rough allowance for the elementwise work of an ADMM step, for each example and unit.
_EXTRA_MULTIPLICATIONS_PER_ACTIVATION = 4


@dataclasses.dataclass(frozen=True, eq=False)
class ConvexNetwork(Result):
    """A trained network, a `Result` whose `x` is the model.

    - `model`: of the kind of `x0`, else a `DenseNetwork`, which takes rows.
    - `value`: the sum of the losses, plus half the `penalty` β times the squares of all weights; `before`: that of
      `x0`.
    - `bound`: no network of any width has a lower value; None where this is not known.
    - `explained`: the fraction of the targets' variance that is explained, or of the examples that are classified
      correctly; `baseline`: the fraction that a constant explains.
    - `units`: how many hidden units are not zero; `steps`: how many ADMM took.

    With a radius, `value` and `explained` hold for the worst inputs.

    With a bound, the run has converged if the value is within 5% of it. It is also a success if the gap is a thousandth
    of `constant_loss`, which is about the loss of a constant. Without a bound it is a success if it explains more than
    a constant, unless it was `interrupted` by Ctrl-C. From 60 rows on, it is no success if it predicts no better than
    a constant or clearly worse than a linear model. If it may have fitted noise, a second training run holds out rows.
    """

    model: PyTree
    value: float
    before: float | None
    bound: float | None
    explained: float
    units: int
    baseline: float = 0.0
    steps: int = 0
    warnings: tuple[str, ...] = ()
    constant_loss: float = 0.0
    interrupted: bool = False
    out_of_time: bool = False
    penalty: float = _DEFAULT_PENALTY
    _is_outdone: bool = False  # by a simple answer, which a warning names

    @property
    def x(self) -> PyTree:
        return self.model

    @property
    def status(self) -> Status:
        early_stop = termination_from_flags(self.interrupted, self.out_of_time)
        if early_stop:
            return ended("convex_relu", early_stop, self.steps)
        if self.bound is None:
            return ended("convex_relu", Ending.UNCERTIFIED if self.success else Ending.POOR_FIT, self.steps)
        if self.value - self.bound <= _RELATIVE_GAP_TOLERANCE * self.value:
            return ended("convex_relu", Ending.CONVERGED, self.steps)
        return ended("convex_relu", Ending.STEP_LIMIT, self.steps, "the value is above its bound; raise `steps`")

    @property
    def success(self) -> bool:
        if self._is_outdone:
            return False
        if self.bound is None:
            is_useful = self.explained > self.baseline or self.explained > 1 - _EXPLAINED_FRACTION_TOLERANCE
            return not self.interrupted and is_useful
        max_gap = max(_RELATIVE_GAP_TOLERANCE * self.value, _NEGLIGIBLE_GAP * self.constant_loss)
        return self.value - self.bound <= max_gap

    @property
    def quality(self) -> Quality:
        return Quality("fraction explained", self.explained, self.baseline, "a constant", higher_is_better=True)

    def __str__(self) -> str:
        text = f"{self.units} units explain {self.explained:z.1%}; value {self.value:.6g}"
        if self.before is not None:
            text += f", {self.before:.6g} at the start"
        if not self.units and self.explained < 1:
            text += "; the penalty leaves no unit: lower it"
        if self.bound is None:
            return self.summary(f"{text}; other activation patterns may allow less")
        return self.summary(f"{text}; no network has less than {self.bound:.6g}")


@model_named("x0")
@takes_modules("x0", results=["model"], form="layers")
@accepts_run_options
def convex_relu(
    x: npt.ArrayLike,
    y: npt.ArrayLike,
    x0: PyTree | None = None,
    *,
    penalty: float | None = None,
    loss: str = "squares",
    radius: float = 0.0,
    patterns: str | int = "auto",
    units: int = 0,
    steps: int | None = None,
    key: Array | int = 0,
    standardize: bool = False,
    **options: Unpack[WatchOptions],
) -> ConvexNetwork:
    """Train a network with one hidden layer of ReLUs and one output; the result is never worse than `x0`.

    The objective is Σ loss + (β/2) ‖all weights and biases‖². The activation pattern of a hidden unit says on which
    examples the unit is active. For fixed patterns the training is a convex program, which ADMM solves.

    **Arguments:**
    - `x`, `y`: one example in each row, and their targets.
    - `x0`: an Equinox or Flax NNX model, or a list of `(weights, bias)`. Its hidden layer gets wider if that helps.
    - `penalty`: the weight β, by default 0.1. In one case the default is estimated from the noise of the targets: the
      loss is "squares", the columns are well scaled, there are too many patterns to list, and none of `x0`, `radius`,
      `patterns` and `units` is given.
    - `loss`: "squares" for (f − y)²/2; "hinge" or "logistic" for targets 1 and −1, or 1 and 0.
    - `radius`: if positive, the network is trained for the worst case in which each input changes by at most this much.
    - `patterns`: the number of activation patterns to draw, or "all". By default all patterns are used if there are at
      most 500, and otherwise 50 are drawn.
    - `units`: if positive, this many random hidden units are drawn, and only the output weights are trained.
    - `steps`: the maximum number of ADMM steps. The default is 2,000, or 500 if the penalty is estimated. Ctrl-C ends
      the run early.
    - `key`: a JAX PRNG key or an integer seed.
    - `standardize`: whether to train on standardized columns of `x`. The penalty, radius, value and bound then refer to
      those columns, but the model still takes the original columns. Without it, badly scaled columns give a warning.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `ConvexNetwork` with the model, its value and the lower bound.

    **Raises:** `InputError` for other kinds of networks, and for `patterns="all"` if there are more than 10,000
    patterns. The message then states their number.

    **Example:** Fit |x| with a certified bound on the objective of every network of any width.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> x = np.linspace(-1, 1, 9)[:, None]
    >>> result = fl.networks.convex_relu(x, abs(x[:, 0]), penalty=0.01)
    >>> print(f"value {result.value:.2f}, lower bound {result.bound:.2f}")
    value 0.02, lower bound 0.02
    ```
    """
    check_options(options, WatchOptions)
    _check_settings(penalty, radius, patterns, units, steps, standardize)
    rng = generator(key, "convex_relu")

    has_random_units = bool(units)
    sample_size = units or (_DEFAULT_SAMPLED_PATTERNS if isinstance(patterns, str) else int(patterns))
    sample_argument = "units" if has_random_units else "patterns"
    task = _prepare_setup(x, y, x0, loss, float(radius), standardize, sample_argument, sample_size)

    # With all activation patterns the optimum can be proved. Otherwise a sample of them is used.
    wants_all_patterns = patterns == "all" or (
        patterns == "auto" and count_patterns(task.design_matrix) <= _MAX_LISTED_PATTERNS
    )
    all_patterns = list_patterns(task.design_matrix) if wants_all_patterns and not has_random_units else None

    # For a plain regression on sampled patterns, the default penalty is estimated from the noise of the targets.
    has_default_method = x0 is None and patterns == "auto" and not (wants_all_patterns or radius or has_random_units)
    is_scaled_regression = loss == "squares" and not task.has_badly_scaled_inputs and np.ptp(task.targets) > 0
    if penalty is None and has_default_method and is_scaled_regression:
        penalty = choose_penalty(task.inputs, task.targets, rng)
        steps = steps or _REGRESSION_STEPS
    penalty = float(penalty or _DEFAULT_PENALTY)

    def train(rows: np.ndarray | slice) -> Units:
        """Solve the convex program for some rows of the data."""
        setup = dataclasses.replace(
            task, inputs=task.inputs[rows], design_matrix=task.design_matrix[rows], targets=task.targets[rows]
        )
        with jax.enable_x64(True):
            if has_random_units:
                run_admm, program_size = _plan_output_fit(setup, penalty, units, rng)
            else:
                listed_patterns = None if all_patterns is None else all_patterns[:, rows]
                run_admm, program_size = _plan_pattern_fit(setup, penalty, listed_patterns, sample_size, rng)

            # The rough cost of a step decides how many steps run between two updates of the progress display.
            example_count = len(setup.inputs)
            multiplications_per_step = example_count * (program_size + example_count)
            return run_admm_in_chunks("convex_relu", run_admm, int(steps or _DEFAULT_STEPS), multiplications_per_step)

    result = _make_result(task, train(slice(None)), penalty, all_patterns, rng)
    shortfall = _compare_with_simple_models(task, result.model, train, rng)
    warnings = (*result.warnings, shortfall) if shortfall else result.warnings
    return dataclasses.replace(result, warnings=warnings, _is_outdone=bool(shortfall), **stop_flags())


def _compare_with_simple_models(
    task: _TrainingSetup, model: PyTree, train: Callable[[np.ndarray], Units], rng: np.random.Generator
) -> str:
    """Return a warning if the model predicts no better than a constant or clearly worse than a linear model, or ""."""
    targets = task.targets
    count = len(targets)
    if count < MIN_JUDGED_ROWS or np.ptp(targets) == 0:
        return ""
    constant_errors = measure_errors(np.full(count, targets.mean()), targets, task.loss)
    linear_errors = constant_errors  # A robust network gives up accuracy on purpose, so it need only beat a constant.
    if not task.radius:
        linear_errors = measure_errors(predict_left_out(task.inputs, targets), targets, task.loss)

    errors = measure_errors(_read_network(task, model)(task.design_matrix), targets, task.loss)
    shortfall = describe_shortfall(errors, linear_errors, constant_errors)
    if shortfall:
        return f"the network fits {shortfall}; a lower `penalty` or more `steps` may help"

    noise_fraction = estimate_noise_variance(task.inputs, targets, rng) / np.var(targets)
    unexplained_fraction = errors.mean() / constant_errors.mean()
    may_overfit = noise_fraction > min(unexplained_fraction + _SUSPICIOUS_GAP, 1 - _SUSPICIOUS_GAP)
    if not may_overfit or current_stop_reason():
        return ""

    # Some rows are repeated in the place of the held-out ones, so that nothing compiles again.
    held_out, others = np.split(rng.permutation(count), [count // 4])
    network = _to_network(train(np.resize(others, count)), task.initial_network)
    errors = measure_errors(network(task.design_matrix), targets, task.loss)
    shortfall = describe_shortfall(errors[held_out], linear_errors[held_out], constant_errors[held_out])
    if not shortfall or current_stop_reason():
        return ""
    return f"such a network predicts held-out rows {shortfall}; a higher `penalty` or more rows may help"


def _check_settings(
    penalty: float | None, radius: float, patterns: str | int, units: int, steps: int | None, standardize: bool
) -> None:
    """Refuse settings of `convex_relu` that are out of range, or that exclude each other."""
    if penalty is not None:
        check_positive("penalty", penalty)
    check_nonnegative("radius", radius)
    check_count("units", units, 0)
    if steps is not None:
        check_count("steps", steps, 1)
    check_patterns(patterns)
    check_flag("standardize", standardize)
    if units and radius:
        raise InputError("units", got=units, expected="0 with a radius: the robust program finds the units")


@dataclasses.dataclass(frozen=True)
class _TrainingSetup:
    """The data and the initial network of a training run, for the inputs (x − `input_center`) / `input_scale`.

    `model` is the user's model, or None; then `initial_network` has no units. `example_input` is one input in its
    original shape. `design_matrix` are the `inputs` with a column of ones, if the units have biases.
    """

    model: PyTree | None
    example_input: np.ndarray
    initial_network: TwoLayerNetwork
    inputs: Float[np.ndarray, "n d"]
    design_matrix: Float[np.ndarray, "n columns"]
    targets: Float[np.ndarray, " n"]
    input_center: Float[np.ndarray, " d"]
    input_scale: Float[np.ndarray, " d"]
    loss: str
    radius: float
    is_standardized: bool
    warnings: tuple[str, ...]

    @property
    def has_badly_scaled_inputs(self) -> bool:
        """Whether the columns are badly scaled, which is the only cause of `warnings`."""
        return bool(self.warnings)


_AdmmRunner = Callable[[Count, Split | None], Units]
"""A function `(limit, resumed)` that runs ADMM on one of the convex programs, up to the step `limit`."""


def _prepare_setup(
    x: npt.ArrayLike,
    y: npt.ArrayLike,
    model: PyTree | None,
    loss: str,
    radius: float,
    standardize: bool,
    sample_argument: str,
    sample_size: int,
) -> _TrainingSetup:
    """Read the data and the initial model, check that memory suffices, and standardize the inputs if asked to.

    **Arguments:**
    - `model`: the initial model. None stands for a network without units, with biases in both layers.
    - `radius`: how far an adversary may move each input entry, or 0 for ordinary training.
    - `sample_size`: how many random hidden units or activation patterns will be drawn.
    - `sample_argument`: the name of the user's argument that sets `sample_size`, for the error message.
    """
    with jax.enable_x64(True):
        shaped_inputs, targets = read_inputs_and_targets(x, y, loss)
    flat_inputs = shaped_inputs.reshape(len(shaped_inputs), -1)
    n, d = flat_inputs.shape

    # The solver stores n × n matrices, and an activation for each example and each drawn unit.
    check_fits_in_memory("x", f"{n:,} examples", _BYTES_PER_PAIR * n**2, "train on a part of them")
    check_fits_in_memory(sample_argument, sample_size, _BYTES_PER_ACTIVATION * sample_size * n, "draw fewer")

    if model is None:
        initial_network = TwoLayerNetwork(
            hidden_weights=np.zeros((0, d + 1)), output_weights=np.zeros(0), output_bias=0.0, has_biases=(True, True)
        )
    else:
        _check_batch_normalization(model, shaped_inputs[0])
        model, initial_network = read_two_layer_network(model, shaped_inputs[0])

    has_hidden_biases, _ = initial_network.has_biases

    center = np.zeros(d)
    scale = np.ones(d)
    warnings = ()
    if standardize:
        column_statistics = column_scales(flat_inputs)
        scale = column_statistics.scale

        # Only biases can absorb a shift of the inputs, so the center is 0 without them.
        center = column_statistics.center if has_hidden_biases else 0 * column_statistics.center
        flat_inputs = (flat_inputs - center) / scale

        # The initial network f expects x, but will now get z = (x − center) / scale. `absorb_standardization(c, s)`
        # returns z ↦ f((z − c) / s). With c = −center / scale and s = 1 / scale, this is f(scale · z + center) = f(x).
        inverse_center, inverse_scale = -center / scale, 1 / scale
        initial_network = initial_network.absorb_standardization(inverse_center, inverse_scale)
    else:
        warnings = warn_if_unscaled("x", x, origin_matters=has_hidden_biases)

    return _TrainingSetup(
        model=model,
        example_input=shaped_inputs[0],
        initial_network=initial_network,
        inputs=flat_inputs,
        design_matrix=initial_network.make_design_matrix(flat_inputs),
        targets=targets,
        input_center=center,
        input_scale=scale,
        loss=loss,
        radius=radius,
        is_standardized=standardize,
        warnings=warnings,
    )


def _make_program(task: _TrainingSetup, penalty: float) -> tuple[Program, Array]:
    """Return the data of the convex program, and the derivatives of the loss at the initial network."""
    has_offset = task.initial_network.has_biases[1]
    program = Program(
        inputs=jnp.asarray(task.design_matrix),
        targets=jnp.asarray(task.targets),
        penalty=penalty,
        inverse_offset_penalty=1 / penalty if has_offset else 0.0,
    )
    return program, evaluate_loss_derivatives(task.loss, task.initial_network(task.design_matrix), task.targets)


def _plan_output_fit(
    task: _TrainingSetup, penalty: float, num_new_units: int, rng: np.random.Generator
) -> tuple[_AdmmRunner, int]:
    """Add random hidden units to the initial network, and set up the convex program for all output weights.

    Return a function `fit(limit, resumed)` that runs ADMM on the program, and the total number of hidden units.
    """
    program, loss_derivatives = _make_program(task, penalty)
    new_units = rng.standard_normal((num_new_units, task.design_matrix.shape[1]))
    units = np.concatenate([task.initial_network.hidden_weights, new_units])

    # The program needs units of norm 1, so each norm moves into the output weight. New units start with the weight 0.
    norms = np.linalg.norm(units, axis=1)
    output_weights = np.pad(task.initial_network.output_weights, (0, num_new_units)) * norms
    normalized_units = units / np.where(norms > 0, norms, 1)[:, None]

    fit = functools.partial(
        fit_output_weights,
        program,
        normalized_units,
        output_weights,  # pyright: ignore[reportArgumentType]
        loss_derivatives,
        loss=task.loss,
    )
    return fit, len(units)


def _plan_pattern_fit(
    task: _TrainingSetup, penalty: float, all_patterns: np.ndarray | None, sample_size: int, rng: np.random.Generator
) -> tuple[_AdmmRunner, int]:
    """Set up the convex program for hidden units with given activation patterns.

    A unit's activation pattern says on which examples it is active. The program has the units of the initial network,
    and two new units for each pattern: one with a positive and one with a negative output weight. The patterns are
    `all_patterns`, or `sample_size` random patterns if that is None.

    Return a function that runs ADMM, and the approximate multiplications per step and example, which size the chunks.
    """
    program_data, loss_derivatives = _make_program(task, penalty)
    is_sampled = all_patterns is None
    new_patterns = sample_patterns(task.design_matrix, sample_size, rng) if all_patterns is None else all_patterns

    # List the pattern of each unit: first the initial units, then the new positive units, then the new negative units.
    # The new units start at 0.
    is_initially_active = task.design_matrix @ task.initial_network.hidden_weights.T >= 0
    patterns_as_columns = np.concatenate([is_initially_active, new_patterns.T, new_patterns.T], axis=1)
    patterns = patterns_as_columns.T
    initial_units = _add_zero_units(task.initial_network, len(new_patterns))

    column_count = task.design_matrix.shape[1]
    if task.radius:
        # A positive radius asks for robustness: each input may change by that much. The last column of the design
        # matrix may be the constant 1 for the biases, which gets the radius 0.
        is_input = np.arange(column_count) < task.inputs.shape[1]
        radii = np.where(is_input, task.radius, 0.0)
        fit = functools.partial(
            fit_robust_network, program_data, radii, patterns, initial_units, loss_derivatives, loss=task.loss
        )
    else:
        # With all patterns, the solution yields a lower bound on the optimum, which needs high accuracy. Whitening
        # badly scaled inputs helps with that. With sampled patterns, whitening leads to a worse objective value.
        should_whiten = task.has_badly_scaled_inputs and not is_sampled
        fit = functools.partial(
            fit_with_fixed_patterns,
            program_data,
            patterns,
            initial_units,
            loss_derivatives,
            loss=task.loss,
            moving=is_sampled,  # whether ADMM may replace the patterns as the network improves
            whitened=should_whiten,
        )
    return fit, len(patterns) * (column_count + _EXTRA_MULTIPLICATIONS_PER_ACTIVATION)


def _add_zero_units(network: TwoLayerNetwork, num_new_units: int) -> Units:
    """Convert a network to the program's variables v_j = |a_j| u_j; append `num_new_units` zero units of each sign."""
    vectors = np.abs(network.output_weights)[:, None] * network.hidden_weights
    signs = np.concatenate(
        [np.where(network.output_weights < 0, -1.0, 1.0), np.ones(num_new_units), -np.ones(num_new_units)]
    )
    return Units(jnp.pad(vectors, ((0, 2 * num_new_units), (0, 0))), jnp.asarray(signs), network.output_bias)


def _to_network(solution: Units, start: TwoLayerNetwork) -> TwoLayerNetwork:
    """Split each v_j into a unit and an output weight of equal norms. Drop zero units, down to the initial width."""
    vectors = np.asarray(solution.vectors)
    norms = np.linalg.norm(vectors, axis=1)
    width = max(np.count_nonzero(norms), len(start.hidden_weights), 1)
    strongest = np.argsort(-norms, kind="stable")[:width]

    roots = np.sqrt(norms[strongest])
    units = vectors[strongest] / np.where(roots > 0, roots, 1)[:, None]
    outputs = np.asarray(solution.signs)[strongest] * roots
    return TwoLayerNetwork(units, outputs, float(solution.offset), start.has_biases)


def _make_result(
    task: _TrainingSetup, solution: Units, penalty: float, all_patterns: np.ndarray | None, rng: np.random.Generator
) -> ConvexNetwork:
    """Turn the convex program's `solution` into the result: a model, its objective value, and a lower bound.

    The user's initial model is returned if the new model is no better. The lower bound holds for all networks. It is
    computed only if `all_patterns` lists every activation pattern and the training is not robust.
    """
    # `model` has the user's type. `network` is the same function as plain arrays, on the training's inputs.
    model, network = _write_solution_to_model(task, solution)
    is_robust = bool(task.radius)

    def evaluate(candidate: TwoLayerNetwork) -> tuple[float, float]:
        """Return the objective value, and R² for a regression or the accuracy for a classification."""
        return evaluate_objective_and_score(candidate, task.inputs, task.targets, penalty, task.loss, task.radius)

    initial_value = None
    bound = None
    with jax.enable_x64(True):
        value, explained_fraction = evaluate(network)
        has_initial_model = task.model is not None
        if has_initial_model:
            initial_value, initial_explained_fraction = evaluate(task.initial_network)
            has_improved = value < initial_value  # This is False for NaN.
            if not has_improved:
                model, network = task.model, task.initial_network
                value, explained_fraction = initial_value, initial_explained_fraction
        if all_patterns is not None and not is_robust:
            # With all patterns, the bound is exact and needs no search from random starts.
            bound = compute_value_and_dual_bound(
                network, task.inputs, task.targets, penalty, task.loss, all_patterns, num_starts=0, rng=rng
            ).bound

    constant_score, constant_loss = _score_constant_prediction(task.targets, task.loss)
    is_active = np.any(network.hidden_weights != 0, axis=1) & (network.output_weights != 0)
    return ConvexNetwork(
        model=model,
        value=value,
        before=initial_value,  # the objective value of the user's initial model
        bound=bound,
        explained=explained_fraction,
        units=int(np.sum(is_active)),
        baseline=constant_score,
        steps=int(solution.steps),
        warnings=_collect_warnings(task, explained_fraction, constant_score),
        constant_loss=constant_loss,
        penalty=penalty,
    )


def _write_solution_to_model(task: _TrainingSetup, solution: Units) -> tuple[PyTree, TwoLayerNetwork]:
    """Write the solution of the convex program into a model of the user's type.

    Return the model, which takes the original inputs, and the same network for the standardized inputs. That network is
    read back from the model, so that it includes the rounding of the model's weights.
    """
    center, scale = task.input_center, task.input_scale

    unstandardized = _to_network(solution, task.initial_network).absorb_standardization(center, scale)
    model = write_weights_to_model(task.model, task.example_input, unstandardized)
    return model, _read_network(task, model)


def _check_batch_normalization(model: PyTree, example: np.ndarray) -> None:
    """Raise `InputError` if the model has batch normalization that cannot take the weights of a wider network."""

    def is_normalization(layer: object) -> bool:
        return "BatchNorm" in type(layer).__name__  # in PyTorch, Flax and Equinox alike

    layers = model.module.modules() if isinstance(model, StandIn) else jax.tree.leaves(model, is_normalization)
    if not any(map(is_normalization, layers)):
        return
    try:
        _, network = read_two_layer_network(model, example)
        units, columns = network.hidden_weights.shape
        wider = TwoLayerNetwork(np.ones((units + 1, columns)), np.ones(units + 1), 0.0, network.has_biases)
        write_weights_to_model(model, example, wider)
    except InputError as error:
        expected = (
            "two dense layers with ReLUs between them, since the training replaces the hidden units: remove the "
            "normalization, or fold it into a dense layer, as torch.nn.utils.fuse_linear_bn_eval does"
        )
        raise InputError("x0", got="a model with batch normalization", expected=expected) from error


def _read_network(task: _TrainingSetup, model: PyTree) -> TwoLayerNetwork:
    """Read a model of the original inputs as a network of the standardized ones."""
    center, scale = task.input_center, task.input_scale
    _, rounded = read_two_layer_network(model, task.example_input, task.initial_network.has_biases)
    return rounded.absorb_standardization(-center / scale, 1 / scale)


def _score_constant_prediction(targets: np.ndarray, loss: str) -> tuple[float, float]:
    """Return the fraction that the best constant explains, and about its total loss."""
    if loss == "squares":
        return 0.0, len(targets) * (float(np.var(targets)) / 2)
    majority_fraction = float(max(np.mean(targets > 0), np.mean(targets < 0)))
    return majority_fraction, len(targets) * (1 - majority_fraction)


def _collect_warnings(task: _TrainingSetup, explained: float, baseline: float) -> tuple[str, ...]:
    """Return the warnings about the inputs' scale. One is added if the network is hardly better than a constant."""
    is_nearly_constant = explained < baseline + _EXPLAINED_FRACTION_TOLERANCE
    if is_nearly_constant and not task.is_standardized and not task.warnings:
        return ("x: in these units the penalty leaves little but a constant; lower it, or pass standardize=True",)
    return task.warnings
