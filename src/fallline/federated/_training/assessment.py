"""Whether a training run worked, judged at its final model.

A small model is tested by a step along its whitened gradient: if that lowers the training loss much, the model is no
minimum. Any model must be no worse than its start, and beat a constant prediction by more than chance and its number of
parameters explain. A gain that could not be measured is no success. On large data the losses are those of a subsample.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from scipy.special import betaincinv, stdtrit

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.compilation.compiling import jit_run_once
from ...core.errors import warn_user
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...distributed.protocol.method import Method
from ...parts.column_causes import Causes
from ..clients import Clients
from ..conditioning import NO_DERIVATIVE_ERRORS, ConditionedSetup, Sample, find_whitening_basis, is_small_model
from .constant_fit import MAX_FITTED_ROWS
from .jax_constant import ConstantModel

__all__ = ["find_failure_reasons"]

NO_HELD_OUT_ROWS = (
    "the gain on new rows was not measured, and the model may have memorized its own, which are too few or cannot be "
    "counted: pass held_out, or on Flower let load return a pair of loaders, for training and for testing"
)

_LOSS_TOLERANCE = 0.1  # a usable model's loss may exceed another model's by this fraction

# A model may also leave these fractions of its gain over a constant prediction. The loose one is for methods that do
# not minimize the loss.
_GAIN_TOLERANCE = 1e-3
_LOOSE_GAIN_TOLERANCE = 0.2

# The loss of separable classes has no minimum. A classifier that is already 98% accurate can still leave over a fifth
# of the gain, which longer weights would collect without changing its predictions.
_CLASSIFIER_GAIN_TOLERANCE = 1 / 3

# The constant prediction is fitted to a sample. With some dozen classes, its loss is this fraction above the best one.
_CONSTANT_FIT_ERROR = 0.01

# Without a constant prediction the gain is over the start, which may be poor. This only excuses a loss of nearly 0.
_START_GAIN_TOLERANCE = 1e-9

_TRIAL_STEP_LENGTHS = 2.0 ** np.arange(-8, 8)  # in whitened variables

# Integer targets count as classes if they have few different values, each on enough rows.
_MAX_CLASSES = 100
_MIN_ROWS_PER_CLASS = 10

_OVERFITTING_CONFIDENCE = 0.975  # of a paired t-test over the clients: two standard errors if they are many

GAIN_CONFIDENCE = 0.99  # of the F-test against a constant prediction, which noise then passes once in a hundred runs
_NETWORK_FREEDOM = 3  # A network also chooses its features, so on noise it gains up to so many times its count.
MIN_HELD_OUT_ROWS = 20  # Fewer can hide even a large gain, so the training rows must help to decide.

# Squared deviations have a mean of at most so many standard deviations, unless the tails are lighter than uniform ones.
# The rest of a larger mean is an additive constant, as a log likelihood has one.
_MAX_MEAN_IN_SPREADS = 1.5


class Gain(NamedTuple):
    """A model's `loss` and that of a `constant` prediction, as means over so many `rows`.

    If the two are measured on different rows, they may differ by a further `margin` through chance.
    """

    loss: float
    constant: float
    rows: float
    margin: float = 0.0

    @staticmethod
    def on_held_out_rows(losses: np.ndarray, constant_losses: np.ndarray, sizes: Sequence[int]) -> Gain | None:
        """Pool the clients' losses, which are means over `sizes` rows. Return None if no row has both."""
        rows = np.where(np.isnan(losses) | np.isnan(constant_losses), 0, sizes)
        if not rows.any():
            return None
        loss, constant = (np.average(a[rows > 0], weights=rows[rows > 0]) for a in (losses, constant_losses))

        # More rows would expose the error of the constant, which is fitted to a sample.
        return Gain(float(loss), float(constant), min(rows.sum(), MAX_FITTED_ROWS))

    def exceeds_chance(self, parameters: float, spread: float, *, has_classes: bool) -> bool:
        """Apply the F-test of least squares to a model whose `parameters` were fitted to these rows.

        `spread` is the standard deviation of the constant prediction's losses over the rows, or NaN.
        """
        if self.constant <= 0:  # The loss has an arbitrary offset, so a fraction of it says nothing.
            return self.loss + self.margin < self.constant
        rows = self.rows
        if has_classes:  # Chance lowers a cross-entropy by 1 / (2 rows) for each parameter, also if a class is rare.
            rows = max(rows * min(2 * self.constant, 1), 2 * parameters)
        chance_fraction = betaincinv(parameters / 2, (rows - parameters) / 2, GAIN_CONFIDENCE)
        scale = self.constant if has_classes else np.fmin(self.constant, _MAX_MEAN_IN_SPREADS * spread)
        return self.constant - self.loss > chance_fraction * scale + self.margin


@jit_run_once
@optimized_for_cpu
def _training_loss(problem: Clients, z: PyTree, is_personal: bool) -> Float[Array, ""]:
    """Compute the weighted mean of the clients' losses, for one model or for their stacked personal ones."""
    if not is_personal:
        return problem.value(z)
    return jnp.sum(jnp.where(problem.weights > 0, problem.weights * problem.personal_values(z), 0))


def find_failure_reasons(
    setup: ConditionedSetup,
    z: PyTree,
    sample: Sample,
    *,
    is_personal: bool,
    constant: ConstantModel | None,
    held_out: Gain | None,
    loader_sizes: Sequence[int] | None,
) -> tuple[str, ...]:
    """Check whether the training has worked, by the training loss of the final model z.

    The loss is compared with the loss at the start and with that of a constant prediction. For a small model, a line
    search also tests whether z is close to a minimum.

    **Arguments:**
    - `setup`: the problem and the start, in the same variables as z.
    - `is_personal`: whether z is a stack with a model for each client.
    - `constant`: the best constant prediction, if it is known.
    - `held_out`: the gain over that prediction on the held-out rows, if there are any.
    - `loader_sizes`: the rows of each client's loader, of which the problem has a sample, or 0 without a length. None
      for arrays.

    Return a tuple with one sentence that explains the failure, or an empty tuple if the training has worked.
    """
    problem = setup.problem
    search_direction = None  # It stays None if no line search is possible.
    if not is_personal:
        search_direction = _whitened_gradient(setup, z, sample)
        problem = _subsample_large_data(problem, z)

    final_value = float(_training_loss(problem, z, is_personal))
    start_is_personal = False  # All clients start from one model.
    start_value = float(_training_loss(problem, setup.start, start_is_personal))

    constant_value = ablated_value = None
    if constant is not None:
        constant_value = float(_training_loss(constant.pose(problem), constant.z, False))
        ablated_value = float(_training_loss(constant.replace_inputs(problem), z, is_personal))

    # At a minimum even a tiny gain is all that the data allow, so it need only be more than chance.
    failures = explain_loss_failure(
        final_value, start_value, constant_value, ablated=ablated_value, must_gain=search_direction is None
    )
    if failures:
        return failures

    trivial_value = _lowest_known(constant_value, ablated_value)
    if search_direction is not None:
        # The model is no minimum if the line search still lowers the loss notably. The tolerance is a fraction of the
        # total decrease, measured from the constant prediction or else from the start.
        best_value = np.fmin.reduce([final_value, *_evaluate_along_line(problem, z, search_direction)])
        if trivial_value is None:  # A poor start inflates the total decrease, so this fraction is tiny.
            tolerated_decrease = _START_GAIN_TOLERANCE * (start_value - best_value)
        else:
            tolerated_decrease = _gain_tolerance(setup.method, sample) * (trivial_value - best_value)
        if is_clearly_above(final_value, best_value, tolerated_decrease):
            decrease = f"{final_value:.4g} to {best_value:.4g}"
            return (f"no minimum: one step on all clients' data lowers the training loss {decrease}",)

    if constant is None or trivial_value is None:
        return ()
    _, sizes = problem.data
    copies = len(sizes) if is_personal else 1
    if loader_sizes is not None:
        sizes = np.minimum(sizes, loader_sizes)  # The sample of a short loader repeats its rows.
        copies *= np.sum(sizes) / max(sum(loader_sizes), 1)  # The other rows take up their share of the parameters.
    rows = count_effective_rows(np.asarray(problem.weights), np.asarray(sizes))
    training = Gain(final_value, trivial_value, rows) if loader_sizes is None or all(loader_sizes) else None
    shapes = [array.shape for array in jax.tree.leaves(setup.start)]
    has_classes = has_class_targets(sample.pooled_batch.rows)
    return explain_chance_gain(training, held_out, shapes, copies, constant.spread, has_classes=has_classes)


def count_effective_rows(weights: np.ndarray, sizes: np.ndarray) -> float:
    """Return the number of rows whose plain mean varies as much as the weighted mean of the clients' means."""
    return float(weights.sum() ** 2 / np.sum(weights**2 / np.maximum(sizes, 1)))


def has_one_layer(shapes: Sequence[Sequence[int]]) -> bool:
    """Whether a model with arrays of these shapes has at most one matrix."""
    return sum(len(shape) > 1 for shape in shapes) <= 1


def explain_chance_gain(
    training: Gain | None,
    held_out: Gain | None,
    shapes: Sequence[Sequence[int]],
    copies: float,
    spread: float,
    *,
    has_classes: bool,
) -> tuple[str, ...]:
    """Return a sentence if neither the training rows nor the held-out rows show a gain beyond chance.

    The run has trained so many `copies` of a model with arrays of these `shapes`. A gain is None if its rows are
    missing or cannot be counted.
    """

    # No fixed prediction gains more on new rows than the best multiple of it, which is a fit of one parameter.
    def is_shown(gain: Gain | None, parameters: float = 1) -> bool:
        return gain is not None and gain.exceeds_chance(parameters, spread, has_classes=has_classes)

    # With two rows for each parameter, the count says what a model gains on noise. For a network it is only a rough
    # bound, so held-out rows decide if there are any.
    parameters = max(copies * sum(map(math.prod, shapes)) * (1 if has_one_layer(shapes) else _NETWORK_FREEDOM), 1)
    if training is not None and training.rows >= 2 * parameters and (has_one_layer(shapes) or held_out is None):
        name, gain = "training", training
        has_gain = is_shown(training, parameters)
    elif held_out is not None:
        name, gain = "held-out", held_out

        # A few rows need only the gain that would convince on more, if the training rows agree.
        has_gain = is_shown(training) and is_shown(held_out._replace(rows=max(held_out.rows, MIN_HELD_OUT_ROWS)))
    else:
        return (NO_HELD_OUT_ROWS,)
    if has_gain or is_shown(held_out):
        return ()
    return (
        f"the {name} loss {gain.loss:.4g} is not below that of a constant prediction, {gain.constant:.4g}, by more "
        "than chance explains: the inputs may not predict the targets, or the rows are too few to show it",
    )


def find_overfitting(final_losses: np.ndarray, initial_losses: np.ndarray) -> tuple[str, ...]:
    """Return a sentence if the clients' own models have clearly higher held-out losses than the initial model."""
    increases = final_losses - initial_losses
    increases = increases[np.isfinite(increases)]
    if len(increases) < 2:
        return ()
    standard_error = np.std(increases, ddof=1) / np.sqrt(len(increases))
    if np.mean(increases) <= stdtrit(len(increases) - 1, _OVERFITTING_CONFIDENCE) * standard_error:
        return ()
    return ("the clients' models are worse than the initial one on held-out rows: couple or regularize them more",)


def compute_training_loss(problem: Clients, z: PyTree, *, is_personal: bool) -> float:
    """Compute the training loss of one model, on a subsample of large data, or that of stacked personal models."""
    return float(_training_loss(problem if is_personal else _subsample_large_data(problem, z), z, is_personal))


def _subsample_large_data(problem: Clients, z: PyTree) -> Clients:
    """Return the problem on a fixed subsample of its rows if the data are large, and otherwise the problem itself."""
    subsample_and_cost = problem.subsample_for_records(z)
    if subsample_and_cost is None:
        return problem
    subsample, _ = subsample_and_cost
    return subsample


def _evaluate_along_line(problem: Clients, z: PyTree, direction: np.ndarray) -> list[float]:
    """Compute the training loss at z − t · direction for each trial step length t."""
    points = np.asarray(trees.flatten(z)) - _TRIAL_STEP_LENGTHS[:, None] * direction
    return [float(_training_loss(problem, trees.unflatten(point, z), False)) for point in points]


def _whitened_gradient(setup: ConditionedSetup, z: PyTree, sample: Sample) -> np.ndarray | None:
    """Compute the gradient at z, preconditioned by the second moment of the examples' gradients.

    A line search along the result tests whether z is a minimum. Return None if that test does not apply to the method
    or the model, or if the gradients cannot be computed.
    """
    method = setup.method
    if isinstance(method, Method) and not _allows_minimum_test(method):
        return None
    if not is_small_model(setup.problem, z, sample):
        return None

    # For a derivative-free method, the gradients are estimated by finite differences.
    uses_exact_gradients = method.differentiates if isinstance(method, Method) else True
    try:
        whitening = find_whitening_basis(setup.problem, z, sample.pooled_batch, uses_exact_gradients)
    except NO_DERIVATIVE_ERRORS:
        return None
    if whitening is None:
        return None

    # The basis vectors have the units of z. Their factors, derivative / typical loss, are dimensionless.
    basis, derivatives_along_basis, typical_loss, _calls = whitening
    return basis @ derivatives_along_basis / typical_loss


def _allows_minimum_test(method: Method) -> bool:
    """Return whether the result of a method may be tested for a minimum by a step along the gradient."""
    # Without derivatives the test needs finite differences. These are allowed only if `train` may also use them to
    # choose a change of variables.
    may_choose_variables = method.tunable == "variables"
    if not (method.differentiates or may_choose_variables):
        return False

    # A method that continues an earlier training protects the earlier tasks, and stops short of a minimum on purpose.
    continues_earlier_training = bool(method.inherited_variables())
    return not continues_earlier_training


def _gain_tolerance(method: Solver, sample: Sample) -> float:
    """Return the fraction of its gain over a constant prediction that a usable model may leave."""
    if has_class_targets(sample.pooled_batch.rows):
        return _CLASSIFIER_GAIN_TOLERANCE
    aims_elsewhere = isinstance(method, Method) and not method.minimizes
    return _LOOSE_GAIN_TOLERANCE if aims_elsewhere else _GAIN_TOLERANCE


def _lowest_known(*losses: float | None) -> float | None:
    return min((loss for loss in losses if loss is not None), default=None)


def explain_loss_failure(
    value: float, start: float, constant: float | None, *, ablated: float | None = None, must_gain: bool = True
) -> tuple[str, ...]:
    """Check whether the final training loss shows that the training has failed.

    **Arguments:**
    - `value`: the final loss. NaN or infinity is a failure.
    - `start`: the initial loss. A clearly higher final loss is a failure.
    - `constant`: the loss of a constant prediction, or None if that is unknown.
    - `ablated`: the final model's loss with the same input in all rows, or None. It exposes a model that ignores its
      inputs, and beats `constant` only by that estimate's error or by knowing its client.
    - `must_gain`: whether the final loss must be clearly below these two.

    Return a tuple with one sentence that explains the failure, or an empty tuple.
    """
    if not np.isfinite(value):
        return ("the training loss is not finite",)

    # A start that is already good may get slightly worse: by a small fraction of its lead over the constant prediction.
    trivial = _lowest_known(constant, ablated)
    allowed_rise = 0 if trivial is None else _GAIN_TOLERANCE * (trivial - start)
    if is_clearly_above(value, start, allowed_rise):
        return (f"the training loss rose from {start:.4g} to {value:.4g}: the step size may be too large",)

    for name, other in {"a constant prediction": constant, "the same model on a constant input": ablated}.items():
        if must_gain and other is not None and not value < other - _GAIN_TOLERANCE * abs(other):
            return (f"the training loss {value:.4g} is no better than that of {name}, {other:.4g}",)
    if must_gain and constant is not None and value > (1 - _CONSTANT_FIT_ERROR) * constant > 0:
        return (f"the training loss {value:.4g} is hardly better than that of a constant prediction, {constant:.4g}",)
    return ()


def explain_held_out_failure(value: float, constant: float | None) -> tuple[str, ...]:
    """Return a sentence if a model has only memorized its rows, so that a constant prediction is as good on others."""
    if constant is None or not value > min(constant, (1 - _CONSTANT_FIT_ERROR) * constant):
        return ()
    return (f"the held-out loss {value:.4g} is not clearly below that of a constant prediction, {constant:.4g}",)


def list_data_warnings(causes: Causes, advice: str | None, *, has_failed: bool) -> tuple[str, ...]:
    """List what in the data speaks against the result. If the training has failed, also issue these as warnings.

    `advice` is for columns in poor units; None if the method has dealt with them.
    """
    doubts = list(causes.not_cured_by_rescaling)
    if advice:
        doubts += [f"{cause}: {advice}" for cause in causes.cured_by_rescaling]
    if has_failed:
        for doubt in doubts:
            warn_user(f"clients: {doubt}")
    return tuple(doubts)


def is_clearly_above(value: float, other: float, allowed: float) -> bool:
    """Whether a loss exceeds another by more than both the relative tolerance and the amount `allowed`."""
    return value - other > np.fmax(_LOSS_TOLERANCE * abs(other), allowed)


def has_class_targets(rows: PyTree) -> bool:
    """Whether the targets, which are the smallest array of the data, are a few different whole numbers."""
    leaves = jax.tree.leaves(rows)
    targets = min(reversed(leaves), key=np.size)  # the last one among equals
    if len(leaves) < 2 or np.iscomplexobj(targets):
        return False
    are_integers = np.all(targets == np.round(1.0 * targets))
    max_classes = np.clip(len(targets) // _MIN_ROWS_PER_CLASS, 2, _MAX_CLASSES)
    return bool(are_integers and len(np.unique(targets)) <= max_classes)
