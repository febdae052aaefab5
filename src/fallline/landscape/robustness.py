"""The accuracy of a classifier under adversarial attacks, and the most robust of several classifiers.

An example counts as robust if the model has it right, and still after every attack within the radius. Attacks can miss
a way, so these fractions are upper bounds; `fallline.inference.adversarial_risk` has lower ones. Steepest ascent is
blind where the scores are constant, such as those of a tree or rounded ones: the report says of how many examples.

Source: S. Bubeck, Y. T. Lee, E. Price and I. Razenshteyn, *Adversarial Examples from Computational Constraints*, ICML
2019 (arXiv 1805.10204): the choice from a finite class by its robust error on few examples.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, as_numpy
from ..core.errors import InputError, check_nonnegative, summarize_error
from ..core.models.entry import takes_modules
from ..core.results._outcome import Outcome
from ..core.running.progress import check_progress_option, iterate_with_progress
from ..parts.attack import worst_inputs
from ..parts.scaling import column_scales
from ..parts.single_output import has_single_output, returns_probabilities, score_probabilities
from .computational_robustness import RobustTask

__all__ = ["RobustChoice", "RobustnessReport", "robustness_report", "select_robust"]

_NUM_TASK_EXAMPLES = 2000  # drawn from a task; they measure an accuracy to about 1%
_TASK_SEED = 20190609  # one that nobody is likely to train with
_DEFAULT_NUM_RADII = 8
_FAILURE_PROBABILITY = 0.05  # of the bound on a choice's error
_PROBABILITY_TOLERANCE = 1e-3  # scores that are not negative and sum to 1 within this are taken for probabilities
_DISTANCE_BLOCK_ROWS = 512  # rows of the matrix of distances that are in memory at once

Classifier = Callable[[Array], Array]
LabeledData = RobustTask | tuple[ArrayLike, ArrayLike]


@dataclasses.dataclass(frozen=True)
class RobustnessReport(Outcome):
    """Fractions of the examples that a model classifies correctly.

    **Fields:**
    - `radius`: by how much an input may move, in the Euclidean norm.
    - `clean`: the fraction without attacks; `attacks`: after each attack alone; `robust`: after all of them.
    - `possible`: the fraction that another rule keeps. For a task that is its hidden rule under the same attacks, and
      otherwise the nearest neighbor among these very examples.
    - `unseen`: the fraction that is correct but has a gradient of 0, so that steepest ascent says nothing about it.
    """

    radius: float
    clean: float
    attacks: Mapping[str, float]
    robust: float
    possible: float
    unseen: float
    is_task: bool = dataclasses.field(repr=False)

    def __str__(self) -> str:
        """State the accuracy without and with attacks, and the accuracy of a robust reference classifier."""
        by_attack = ", ".join(f"{name} {accuracy:.1%}" for name, accuracy in self.attacks.items())
        lines = [
            f"correct for {self.clean:.1%} of the examples, and for {self.robust:.1%} if inputs may move by "
            f"{self.radius:g} (after attacks: {by_attack})"
        ]

        reference_accuracy = self.possible
        knows_true_rule = self.is_task
        if knows_true_rule:
            # The data come from a synthetic task. The reference is the true ("hidden") rule behind its labels.
            lines.append(f"the hidden rule keeps {reference_accuracy:.1%}: these data can be classified robustly")
        else:
            # The reference is the nearest-neighbor classifier. It keeps an example correct if no other class lies
            # within twice the radius.
            lines.append(
                f"{reference_accuracy:.1%} of them have no other class within twice that, and could stay correct"
            )

        # A gradient attack cannot move an example with a zero gradient, so its robustness is unknown.
        zero_gradient_fraction = self.unseen
        if zero_gradient_fraction > 0:
            lines.append(f"nothing is known of {zero_gradient_fraction:.1%}: the gradient of the scores is 0 there")
        return "\n".join(lines)


@takes_modules("model", form="rows")
def robustness_report(model: Classifier, task: LabeledData, eps: float) -> RobustnessReport:
    """Measure a model's accuracy when attacks may move each input by `eps` in the Euclidean norm.

    **Arguments:**
    - `model`: a function that JAX can differentiate. It maps inputs, one in each row, to a score for each class. For
      two classes it may return one number for each row: the probability of the second class if it stays between 0 and
      1, also far from the inputs, and otherwise its logit. For a model of single inputs give `jax.vmap(model)`.
    - `eps`: the radius of the attacks.
    - `task`: a pair of inputs and labels 0, 1, 2, … (two classes may be −1 and 1); or a `RobustTask`, of which 2,000
      new examples are drawn, and whose own attacks are tried too.

    **Raises:** `InputError` for data of another kind, and for a model that fails.
    """
    check_nonnegative("eps", eps)
    radius = float(eps)
    x, y = _read_examples("task", task)

    # The loss is negative where the model is correct. The attack maximizes the loss by gradient ascent.
    loss, is_correct = _make_margin_loss("model", model, x, y)
    survives_ascent, has_moved = _attack_by_ascent(loss, x, radius)
    survivors = {"ascent": is_correct & survives_ascent}

    # An input that the attack could not move has a zero gradient, so its robustness remains unknown.
    has_zero_gradient = is_correct & ~has_moved & (radius > 0)

    # For comparison, mark the examples that an ideal reference classifier keeps correct.
    if isinstance(task, RobustTask):
        # A `RobustTask` knows such a classifier (its oracle), and has two attacks of its own. One changes the feature
        # that leaks the label. The other moves along the hidden directions that carry the class.
        inputs_by_attack = {
            "leak": task.attack_leak(x, y, radius),
            "hidden directions": task.attack_hidden(x, y, radius),
        }
        is_robust_for_reference = _attack_oracle(task, x, y, radius, inputs_by_attack)
        for name, attacked_x in inputs_by_attack.items():
            survivors[name] = _is_correct(loss, attacked_x)
    else:
        is_robust_for_reference = _is_far_from_other_classes(np.asarray(x), np.asarray(y), 2 * radius)

    is_robust = is_correct & np.all(list(survivors.values()), axis=0)
    attainable_accuracy = float(np.mean(is_robust_for_reference))
    untested_fraction = float(np.mean(has_zero_gradient))
    return RobustnessReport(
        radius=radius,
        clean=float(np.mean(is_correct)),
        attacks={name: float(np.mean(mask)) for name, mask in survivors.items()},
        robust=float(np.mean(is_robust)),
        possible=attainable_accuracy,  # the robust accuracy of the reference
        unseen=untested_fraction,  # the examples with a zero gradient
        is_task=isinstance(task, RobustTask),
    )


def _attack_oracle(task: RobustTask, x: Array, y: Array, radius: float, attacked: Mapping[str, Array]) -> np.ndarray:
    """Mark the examples that the task's robust classifier, its oracle, keeps correct under all attacks.

    One attack is gradient ascent within `radius`. `attacked` holds the inputs after each other attack, by its name.
    """
    loss, is_correct = _make_margin_loss("task", task.oracle, x, y)
    survives_ascent, _ = _attack_by_ascent(loss, x, radius)
    is_robust = is_correct & survives_ascent
    for attacked_x in attacked.values():
        is_robust = is_robust & _is_correct(loss, attacked_x)
    return is_robust


@dataclasses.dataclass(frozen=True, eq=False)
class RobustChoice(Outcome):
    """The candidate with the largest fraction of robust examples, on average over the radii.

    **Fields:**
    - `index`, `model`: the chosen candidate.
    - `robust`: each candidate's fraction of robust examples at each of the `radii`.
    - `slack`: with a probability of 95%, the choice is at most this much worse than the best candidate on new examples,
      under this attack.
    """

    index: int
    model: Classifier
    radii: Float[np.ndarray, " radii"]
    robust: Float[np.ndarray, "candidates radii"]
    slack: float

    def __str__(self) -> str:
        means = self.robust.mean(axis=1)
        others = np.delete(means, self.index)
        runner_up = f", the next best {others.max():.1%}" if len(others) > 0 else ""
        return (
            f"candidate {self.index} of {len(means)} is robust on {means[self.index]:.1%} of the examples{runner_up} "
            f"(radii {self.radii[0]:.3g} to {self.radii[-1]:.3g}); on new ones at most {self.slack:.1%} below the best"
        )


def select_robust(
    candidates: Sequence[Classifier], data: LabeledData, eps: ArrayLike | None = None, *, progress: bool | str = "auto"
) -> RobustChoice:
    """Choose the classifier with the highest accuracy under adversarial attacks, among several candidates.

    A reliable choice needs a number of examples that grows only with the logarithm of the number of candidates. An
    example at which the gradient of a model's scores is 0 does not count as robust for that model.

    **Arguments:**
    - `candidates`: models as for `robustness_report`.
    - `data`: examples that the candidates were not trained on, like the argument `task` of `robustness_report`.
    - `eps`: the radius of the attacks, or several radii. By default there are eight radii, which are ½, ¼, … of the
      inputs' typical distance from their mean.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for data that cannot be used, a model that fails, or an empty list of candidates.
    """
    check_progress_option(progress)
    if not isinstance(candidates, Sequence) or isinstance(candidates, str) or len(candidates) == 0:
        raise InputError("candidates", got=trees.describe_array(candidates), expected="a list of at least one model")
    x, y = _read_examples("data", data)
    radii = _choose_radii(eps, x)

    accuracies = np.empty((len(candidates), len(radii)))
    for i, model in enumerate(iterate_with_progress("select_robust", candidates, len(candidates), progress)):
        loss, is_correct = _make_margin_loss(f"candidates[{i}]", model, x, y)
        is_robust = is_correct
        for j, radius in enumerate(radii):
            # The attack cannot move an input whose gradient is 0, and so cannot test it.
            survives, has_moved = _attack_by_ascent(loss, x, radius)
            was_tested = has_moved | (radius == 0)

            # The radii grow, so an example that was broken once stays broken.
            is_robust = is_robust & survives & was_tested
            accuracies[i, j] = np.mean(is_robust)
    best = int(np.argmax(accuracies.mean(axis=1)))

    # Hoeffding's inequality and a union bound limit the error of each accuracy. The chosen model may be overrated and
    # the best model underrated, so the choice can lose twice that error.
    accuracy_error = np.sqrt(np.log(2 * len(candidates) / _FAILURE_PROBABILITY) / (2 * len(x)))
    slack = 2 * accuracy_error
    return RobustChoice(index=best, model=candidates[best], radii=radii, robust=accuracies, slack=float(min(slack, 1)))


def _choose_radii(eps: ArrayLike | None, x: Array) -> np.ndarray:
    """Check and sort the user's radii, or derive a geometric sequence from the spread of the inputs."""
    if eps is None:
        statistics = column_scales(x)
        typical_distance = float(np.linalg.norm(statistics.scale[~statistics.constant]))
        return typical_distance / 2.0 ** np.arange(_DEFAULT_NUM_RADII, 0, -1)

    expected = "a radius of at least 0, or several"
    radii = np.sort(np.atleast_1d(np.asarray(as_floats("eps", eps, expected), np.float64)))
    if radii.ndim > 1 or radii[0] < 0:
        raise InputError("eps", got=eps, expected=expected)
    return radii


# ---- a model on examples ---------------------------------------------------------------------------------


def _read_examples(argument: str, data: LabeledData) -> tuple[Array, Array]:
    """Draw examples from a task, or check the user's pair of inputs and labels. Return the inputs and integer labels.

    Labels must be class indices 0, 1, 2, …, or else −1 and 1, which become 0 and 1. `argument` is the name that error
    messages give to `data`.
    """
    if isinstance(data, RobustTask):
        return data.draw(_NUM_TASK_EXAMPLES, _TASK_SEED)
    if not isinstance(data, tuple | list) or len(data) != 2:
        raise InputError(
            argument, got=trees.describe_array(data), expected="a pair of inputs and labels, or a RobustTask"
        )
    inputs, labels = data
    x = jnp.asarray(as_floats(f"{argument}[0]", inputs, "inputs, one a row"))

    expected = f"a label for each of the {len(x)} inputs: 0, 1, 2, …, or −1 and 1" if x.ndim > 0 else "several inputs"
    try:
        y = as_numpy(labels).astype(float)
    except ValueError, TypeError:  # names, or rows of different lengths
        raise InputError(f"{argument}[1]", got=trees.describe_array(labels), expected=expected) from None
    if y.ndim == 2 and y.shape[1] == 1:
        y = y.ravel()
    if np.isin(y, (-1, 1)).all():
        y = np.where(y == -1, 0, y)

    are_class_indices = np.all((y >= 0) & (y < 2**31) & (y == np.floor(y)))
    if y.shape != x.shape[:1] or not are_class_indices:
        raise InputError(f"{argument}[1]", got=trees.describe_array(labels), expected=expected)
    return x, jnp.asarray(y, jnp.int32)


def _make_margin_loss(argument: str, model: Classifier, x: Array, y: Array) -> tuple[Partial, np.ndarray]:
    """Build a model's `_margin_loss` as a function of the inputs. Also return for which examples the model is correct.

    **Raises:** `InputError` for a model that fails, or whose result has another form.
    """
    expected = "a function of JAX from inputs, one a row, to scores; for a model of single inputs jax.vmap(model)"
    if not callable(model):
        raise InputError(argument, got=repr(model), expected=expected)
    try:
        shape = getattr(eqx.filter_eval_shape(_apply, model, x), "shape", ())
        if has_single_output(shape, len(x)) and returns_probabilities(Partial(_evaluate, model), np.asarray(x)):
            model = Partial(score_probabilities, model)
        loss = Partial(_margin_loss, model, y, int(np.max(y)) + 1)
        return loss, _is_correct(loss, x)
    except Exception as error:
        raise InputError(
            argument, got=f"a function that fails with {summarize_error(error)}", expected=expected
        ) from error


def _margin_loss(model: Classifier, y: Array, num_classes: int, x: Array) -> Array:
    """Compute for each input by how much the best wrong class outscores the true class y. Below 0 the model is correct.

    The model returns a score or a probability for each class. For two classes it may instead return one score, which is
    positive for class 1.
    """
    scores = model(x)
    shape = getattr(scores, "shape", ())
    if has_single_output(shape, len(x)) and num_classes <= 2:
        return jnp.where(y > 0, -1, 1) * scores.reshape(len(x))
    if len(shape) != 2 or shape[0] != len(x) or shape[1] < num_classes:
        raise TypeError(f"a result {trees.describe_array(scores)} for {len(x)} inputs of {num_classes} classes")

    # A probability near 1 is rounded to 1 and has no gradient, but the logarithms of the others still have one.
    sums_to_one = jnp.abs(jnp.sum(scores, axis=1) - 1) < _PROBABILITY_TOLERANCE
    are_probabilities = jnp.all(scores >= 0, axis=1) & sums_to_one
    logarithms = jnp.log(jnp.maximum(scores, jnp.finfo(scores.dtype).tiny))
    scores = jnp.where(are_probabilities[:, None], logarithms, scores)

    is_true_class = jnp.arange(shape[1]) == y[:, None]
    best_wrong_score = jnp.max(jnp.where(is_true_class, -jnp.inf, scores), axis=1)
    return best_wrong_score - jnp.sum(jnp.where(is_true_class, scores, 0), axis=1)


def _apply(function: Classifier, x: Array) -> Array:
    return function(x)


_evaluate = eqx.filter_jit(_apply)


def _is_correct(loss: Partial, x: Array) -> np.ndarray:
    return np.asarray(_evaluate(loss, x) < 0)


def _attack_by_ascent(loss: Partial, x: Array, radius: float) -> tuple[np.ndarray, np.ndarray]:
    """Maximize the loss near each example. Return whether the model stays correct, and whether the input moved."""
    attacked_x, losses = worst_inputs(loss, x, radius, 2)
    has_moved = np.any(np.asarray(attacked_x != x).reshape(len(x), -1), axis=1)
    return np.asarray(losses < 0), has_moved


def _is_far_from_other_classes(x: np.ndarray, y: np.ndarray, distance: float) -> np.ndarray:
    """Say for each example whether all examples of other classes are farther away than `distance`."""
    points = x.reshape(len(x), -1).astype(np.float64)
    points -= points.mean(axis=0)
    squared_norms = np.sum(points**2, axis=1)
    threshold = distance**2 + 1e-12 * squared_norms.max()  # rounding gives even equal rows a small distance

    is_far = np.empty(len(points), bool)
    for start in range(0, len(points), _DISTANCE_BLOCK_ROWS):
        block = slice(start, start + _DISTANCE_BLOCK_ROWS)
        squared_distances = squared_norms[block, None] + squared_norms - 2 * points[block] @ points.T
        is_same_class = y[block, None] == y
        is_far[block] = np.all((squared_distances > threshold) | is_same_class, axis=1)
    return is_far
