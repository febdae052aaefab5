"""The robust accuracy of a classifier, between its certified accuracy and its accuracy under attack.

Attacks give an upper bound. The lower bound is the fraction of inputs for which linear bounds prove that the score of
the label exceeds all others, in the whole ball of perturbations.

Source: attacks as in A. Madry, A. Makelov, L. Schmidt, D. Tsipras and A. Vladu, *Towards Deep Learning Models Resistant
to Adversarial Attacks*, ICLR 2018 (arXiv 1706.06083), Section 3; the bounds are CROWN's (arXiv 1811.00866).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.tree_util import Partial
from jaxtyping import Array, ArrayLike, Bool, Float, Int, PyTree

from ...core.arrays import inputs, trees
from ...core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ...core.errors import InputError, check_choice, check_count, check_flag, summarize_error
from ...core.models import is_torch_module, without_tensors
from ...core.models.tensors import as_tensor, first_tensor
from ...core.models.torch_random import preserving_random_state
from ...core.models.torch_state import preserving_module
from ...core.results._outcome import Outcome
from ...core.running.setup import as_random_key
from ...parts.attack import box_of, worst_inputs
from ...parts.dense import as_network, model_named
from ...parts.layers import cut
from ...parts.linear_bounds import linear_bounds
from ...parts.single_output import (
    has_single_output,
    returns_probabilities,
    score_probabilities,
    score_torch_probabilities,
)
from ._attacks import (
    ATTACK_LOSSES,
    ScoreFunction,
    attack_by_secants,
    attack_each_rival,
    attack_in_batches,
    attack_masked_gradients,
    attack_objective,
    guided_objective,
    rank_rivals,
)
from ._torch_function import as_jax_function

__all__ = ["RobustAccuracy", "robust_accuracy"]

_MAX_LAYER_WIDTH = 4096  # the bounds of a layer need a square matrix of its width
_EXPECTED_MODEL = "a model from an input to a score for each class, or to one logit or probability"
_LABEL_KEYS = ("label", "labels", "target", "targets", "y")

# PGD follows the class that leads at its start, although another may be easier to reach. AutoAttack tries nine.
_TARGETS_PER_RESTART = 3


@dataclasses.dataclass(frozen=True, eq=False)
class RobustAccuracy(Outcome):
    """The accuracy of a model when its inputs may be perturbed.

    **Fields:**
    - `radii`: those of the perturbations; `clean`: the accuracy without any.
    - `attacked`: for each radius, the fraction of the inputs that are still classified correctly after all attacks.
    - `proved`: the certified accuracy, the fraction for which no perturbation within the radius can change that.
    - `unseen`: the part of `attacked` that is not certified, and where the attack was blind because the scores are
      constant around the input.
    - `reason`: why nothing is certified, or "".
    - `has_masked_gradients`: whether a search without gradients did far better than PGD, and left inputs that are not
      certified. Then `attacked` may be too high.
    """

    radii: Float[np.ndarray, " radii"]
    clean: float
    attacked: Float[np.ndarray, " radii"]
    proved: Float[np.ndarray, " radii"]
    unseen: Float[np.ndarray, " radii"]
    reason: str = ""
    has_masked_gradients: bool = False

    def __str__(self) -> str:
        lines = [f"clean accuracy {self.clean:.1%}", "  radius    under attack   certified"]
        for radius, attacked, proved in zip(self.radii, self.attacked, self.proved, strict=True):
            certified = "–" if self.reason else f"{proved:.1%}"
            lines.append(f"{radius:8.4g}{attacked:16.1%}{certified:>12}")
        if self.reason:
            lines.append(f"nothing is certified: {self.reason}")
        if self.unseen.any():
            lines.append(f"nothing is known of up to {self.unseen.max():.1%}: the scores are constant around the input")
        if self.has_masked_gradients:
            lines.append(
                "the gradients are masked, so the accuracy under attack may be too high: "
                "try a smooth version of the model as `source` too"
            )
        return "\n".join(lines)


class _Classifier(NamedTuple):
    """A model as a function from rows of inputs to rows of scores. `to_scores` makes that of a JAX model of rows."""

    scores: ScoreFunction
    classes: int
    to_scores: Callable[[ScoreFunction], ScoreFunction]


def robust_accuracy(
    model: PyTree,
    X: npt.ArrayLike | Iterable[PyTree],
    y: npt.ArrayLike | None = None,
    radii: npt.ArrayLike | None = None,
    p: float = math.inf,
    *,
    steps: int = 40,
    restarts: int = 3,
    loss: str = "margin",
    lower: ArrayLike | None = None,
    upper: ArrayLike | None = None,
    source: PyTree | None = None,
    prove: bool = True,
    key: Array | int = 0,
) -> RobustAccuracy:
    """Bound the robust accuracy of a classifier: from above by attacks, and from below by certificates.

    PGD attacks come first: on the loss, and then toward each of the likeliest other classes, three for each restart.
    The 32 survivors that are nearest to an error then get a search without gradients, of up to 125 times `steps`
    queries. As long as it breaks one of them or mostly beats PGD, as it does on masked gradients, the next 32 follow.
    If the gradients prove to be masked, targeted PGD runs again with finite differences across the radius, on inputs of
    up to 125 times `steps` entries.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model, or another function of JAX, from an input to a score for each class; or a
      list of `(weights, bias)` with ReLUs between. It is correct where the score of `y` is above all others. A
      `torch.nn.Module` is attacked in evaluation mode, with its own autograd. A single output is the probability of
      class 1 if it stays between 0 and 1, also far from the inputs, and otherwise its logit.
    - `X`, `y`: inputs, one in each row, and their labels 0, 1, 2, … (two classes may be −1 and 1). In place of both,
      pass a `DataLoader` or another iterable of batches (inputs, labels), which is read once into memory.
    - `radii`: one or several, in the norm `p`, 2 or infinity.
    - `steps`: of each attack; `restarts`: how many start at random points. With 0 one starts at the input, and
      no other attacks follow. Neither do they with a `source`.
    - `loss`: what an attack raises, `"margin"` (the best other score less that of `y`) or `"cross-entropy"`.
    - `lower`, `upper`: bounds on the inputs, such as 0 and 1 for pixels.
    - `source`: another such model, whose loss is raised in place of this one's: do its attacks transfer?
    - `prove`: False leaves the bounds out. They take as many passes as the model has units, for each input and radius.
    - `key`: a JAX PRNG key or an integer seed.

    **Raises:** `InputError` for a model that fails or returns something else, for inputs outside the bounds, and for
    values out of range.

    **Example:** The classifier takes the sign of its input. The examples are 0.5 and 2 away from its boundary.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> model = [(np.array([[-1.0], [1.0]]), np.zeros(2))]
    >>> X, y = np.array([[-2.0], [-0.5], [0.5], [2.0]]), np.array([0, 0, 1, 1])
    >>> result = fl.networks.robust_accuracy(model, X, y, radii=[0.1, 1.0])
    >>> print("under attack", result.attacked, "certified", result.proved)
    under attack [1.  0.5] certified [1.  0.5]
    ```
    """
    check_count("steps", steps, 1)
    check_count("restarts", restarts, 0)
    check_choice("loss", loss, ATTACK_LOSSES)
    check_flag("prove", prove)
    attack_key = as_random_key(key, "an attack from random points") if restarts else None
    examples = X
    if (y is None or radii is None) and isinstance(X, Iterable) and not hasattr(X, "shape"):
        radii = y if radii is None else radii
        examples, y = _concatenate_batches(X)
    radii = _read_radii(radii)
    x = np.asarray(inputs.as_floats("X", without_tensors(examples), "inputs, one in each row"))
    if not x.ndim:
        raise InputError("X", got=trees.describe_array(x), expected="inputs, one in each row")

    with contextlib.ExitStack() as contexts:
        # `scores` maps rows of inputs to rows of scores. For a PyTorch module it is valid only inside this context.
        (scores, classes, to_scores), source_scores = _read_models(model, source, x, contexts)
        labels = _read_labels(without_tensors(y), len(x), classes)
        search = functools.partial(worst_inputs, p=p, key=attack_key, lower=lower, upper=upper)
        box = [np.asarray(bound, x.dtype) for bound in box_of(lower, upper)]
        pgd_objective = Partial(guided_objective, loss, scores, source_scores, box)
        attack = functools.partial(attack_in_batches, search, pgd_objective, x, labels)

        # An attack of radius 0 finds the inputs that are misclassified as they are.
        clean = attack(np.arange(len(x)), radius=0.0, steps=1, num_starts=1)
        is_correct = ~clean.is_misclassified
        outcomes = [attack(np.flatnonzero(is_correct), float(radius), steps, max(restarts, 1)) for radius in radii]

        if attack_key is not None and source is None:
            rivals = rank_rivals(scores, x, labels, min(_TARGETS_PER_RESTART * restarts, classes - 1))
            objective = Partial(attack_objective, loss, scores, None)
            further_attacks = [
                # With two classes, the first attacks were already aimed at the only rival.
                functools.partial(attack_each_rival, attack, rivals if classes > 2 else rivals[:0], steps),
                functools.partial(
                    attack_masked_gradients, objective, x, labels, box, p, steps, attack_key, clean.objectives
                ),
                functools.partial(attack_by_secants, scores, x, labels, rivals, box, p, steps),
            ]
            for improve in further_attacks:
                outcomes = [improve(float(radius), outcome) for radius, outcome in zip(radii, outcomes, strict=True)]

    # From here on, a row is a radius and a column an input. `contains[i, j]` says that ball i contains ball j, so the
    # boolean product carries a successful attack over to all larger balls.
    contains = radii[:, None] >= radii
    survives = is_correct & ~(contains @ np.stack([outcome.is_misclassified for outcome in outcomes]))

    is_proved = np.zeros_like(survives)
    reason = "" if prove else "the bounds were left out"
    if prove:
        # The bounds need a JAX program, so a PyTorch module is translated.
        jax_scores = to_scores(Partial(_apply_to_each, as_network(model))) if is_torch_module(model) else scores
        is_proved, reason = _certify_all_radii(jax_scores, x, labels, radii, box, survives, p)
    is_proved = (contains.T @ is_proved) & survives  # a proof for a ball also covers all smaller ones

    # An attack that left its input unchanged has seen only constant scores, and so says nothing about robustness.
    is_blind = np.stack([outcome.is_unmoved for outcome in outcomes]) & (radii[:, None] > 0)
    is_masked = np.array([outcome.is_masked for outcome in outcomes])
    return RobustAccuracy(
        radii=radii,
        clean=float(np.mean(is_correct)),
        attacked=np.mean(survives, axis=1),
        proved=np.mean(is_proved, axis=1),
        unseen=np.mean(survives & ~is_proved & is_blind, axis=1),
        reason=reason,
        has_masked_gradients=bool((survives & ~is_proved)[is_masked].any()),
    )


def _concatenate_batches(batches: Iterable[PyTree]) -> tuple[np.ndarray, np.ndarray]:
    """Join the inputs and the labels of batches, which are pairs, or dictionaries of the inputs and the "labels"."""
    expected = "batches (inputs, labels) with inputs of one shape, or an array together with `y` and `radii`"
    input_batches = []
    label_batches = []
    for batch in batches:
        parts = batch
        if isinstance(batch, Mapping):
            parts = [batch[name] for name in sorted(batch, key=lambda name: name in _LABEL_KEYS)]
        if not isinstance(parts, list | tuple) or len(parts) != 2:
            raise InputError("X", got=f"a batch that is no pair, but {type(batch).__name__}", expected=expected)
        rows, labels = (np.array(without_tensors(part)) for part in parts)
        has_other_shape = bool(input_batches) and rows.shape[1:] != input_batches[0].shape[1:]
        if not rows.ndim or not has_single_output(labels.shape, len(rows)) or has_other_shape:
            raise InputError("X", got=f"a batch of the shapes {rows.shape} and {labels.shape}", expected=expected)
        input_batches.append(rows)
        label_batches.append(labels.ravel())
    if not input_batches:
        raise InputError("X", got="no batch", expected=expected)
    return np.concatenate(input_batches), np.concatenate(label_batches)


def _read_radii(radii: npt.ArrayLike | None) -> Float[np.ndarray, " radii"]:
    """Convert one radius or several to a vector of nonnegative numbers."""
    expected = "a radius of at least 0, or several"
    if isinstance(radii, np.ndarray):
        radii = radii.tolist()  # as a list, float64 is converted without a warning about lost digits
    vector = np.atleast_1d(np.asarray(inputs.as_floats("radii", radii, expected)))
    if vector.ndim > 1:
        raise InputError("radii", got=trees.describe_array(vector), expected=expected)
    if vector.min() < 0:
        raise InputError("radii", got=vector.min(), expected=expected)
    return vector


def _read_models(
    model: PyTree, source: PyTree | None, x: np.ndarray, contexts: contextlib.ExitStack
) -> tuple[_Classifier, ScoreFunction | None]:
    """Return the model, and the score function of the source of the attacks, which must have as many classes."""
    classifier = _as_classifier("model", model, x, contexts)
    if source is None:
        return classifier, None
    classes = classifier.classes
    source_scores, source_classes, _ = _as_classifier("source", source, x, contexts)
    if source_classes != classes:
        raise InputError("source", got=f"a model of {source_classes} classes", expected=f"one of {classes}, as `model`")
    return classifier, source_scores


def _as_classifier(argument: str, model: PyTree, x: np.ndarray, contexts: contextlib.ExitStack) -> _Classifier:
    """Convert a model to a JAX function from a batch of inputs to a matrix of class scores.

    The model may take one input or a whole batch; both are tried on the shape of `x`. `argument` is its name in error
    messages. The function for a PyTorch module is valid until `contexts` closes.
    """
    if is_torch_module(model):
        return _wrap_torch_module(argument, model, x, contexts)
    with model_named(argument):
        model = as_network(model)

    failures: list[str] = []
    for apply_model in (_apply_to_each, _apply_to_batch):
        scores = Partial(apply_model, model)
        try:
            output = jax.eval_shape(scores, x)
        except Exception as error:
            failures.append(f"fails with {summarize_error(error)}")
            continue
        shape = getattr(output, "shape", ())
        if _is_score_matrix(shape, len(x)):
            return _Classifier(scores, output.shape[1], _keep_scores)
        if has_single_output(shape, len(x)):
            is_probability = returns_probabilities(functools.partial(_evaluate, scores), x)
            to_scores = _probability_to_scores if is_probability else _logit_to_scores
            return _Classifier(to_scores(scores), 2, to_scores)
        failures.append(f"returns {trees.describe_array(output)} for {len(x)} inputs")
    raise InputError(argument, got=f"{type(model).__name__}, which {failures[0]}", expected=_EXPECTED_MODEL)


def _wrap_torch_module(argument: str, module: PyTree, x: np.ndarray, contexts: contextlib.ExitStack) -> _Classifier:
    """Wrap a PyTorch classifier as a JAX function from inputs to scores.

    The function is valid until `contexts` closes, which also restores the module's mode and the random generators. `x`
    has the inputs, and `argument` is the module's name in error messages.
    """
    contexts.enter_context(preserving_module(module, in_eval_mode=True))
    contexts.enter_context(preserving_random_state())

    sample = as_tensor(x[:2].copy())
    floating_parameters = (parameter for parameter in module.parameters() if parameter.is_floating_point())
    sample = sample.to(next(floating_parameters, sample))
    class_name = type(module).__name__
    try:
        score_shape = tuple(first_tensor(module(sample)).shape)
    except Exception as error:
        raise InputError(
            argument, got=f"{class_name}, which fails with {summarize_error(error)}", expected=_EXPECTED_MODEL
        ) from error

    def forward(rows: PyTree) -> PyTree:
        return first_tensor(module(rows))

    # A model that ends with `squeeze()` returns a scalar for one input.
    if has_single_output(score_shape or (1,), len(sample)):
        is_probability = returns_probabilities(lambda rows: without_tensors(forward(sample.new_tensor(rows))), x)
        score = functools.partial(score_torch_probabilities, forward) if is_probability else forward
        logits = contexts.enter_context(as_jax_function(lambda rows: score(rows).flatten(), sample, ()))
        to_scores = _probability_to_scores if is_probability else _logit_to_scores
        return _Classifier(_logit_to_scores(logits), 2, to_scores)

    if not _is_score_matrix(score_shape, len(sample)):
        raise InputError(
            argument,
            got=f"{class_name}, which returns {score_shape} for {len(sample)} inputs",
            expected=_EXPECTED_MODEL,
        )

    scores = contexts.enter_context(as_jax_function(forward, sample, score_shape[1:]))
    return _Classifier(scores, score_shape[1], _keep_scores)


def _keep_scores(model: ScoreFunction) -> ScoreFunction:
    return model


def _logit_to_scores(model: ScoreFunction) -> ScoreFunction:
    return Partial(_split_logits, model)


def _probability_to_scores(model: ScoreFunction) -> ScoreFunction:
    return _logit_to_scores(Partial(score_probabilities, model))


def _split_logits(model: ScoreFunction, x: Array) -> Float[Array, "rows 2"]:
    """Give each class half of the logit. Scores with the sum 0 are never taken for probabilities."""
    halves = model(x).reshape(len(x), 1) / 2
    return jnp.concatenate([-halves, halves], axis=1)


@jit_run_once
def _evaluate(model: ScoreFunction, x: ArrayLike) -> Array:
    return model(jnp.asarray(x))


def _is_score_matrix(shape: tuple[int, ...], rows: int) -> bool:
    return len(shape) == 2 and shape[0] == rows and shape[1] >= 2


def _apply_to_each(model: Callable[[Array], Array], x: Array) -> Array:
    return jax.vmap(model)(x)


def _apply_to_batch(model: Callable[[Array], Array], x: Array) -> Array:
    return model(x)


def _read_labels(y: npt.ArrayLike, num_rows: int, num_classes: int) -> Int[np.ndarray, " rows"]:
    """Convert the labels to integers, and require one valid class for each row."""
    expected = f"a label from 0 to {num_classes - 1} for each of the {num_rows} inputs"
    if getattr(y, "dtype", None) == np.bool_:
        y = np.asarray(y, np.int32)
    labels = np.asarray(inputs.as_floats("y", y, expected))
    if not has_single_output(labels.shape, num_rows):
        raise InputError("y", got=trees.describe_array(labels), expected=expected)
    labels = labels.ravel()
    if num_classes == 2 and np.isin(labels, (-1, 1)).all():
        labels = np.maximum(labels, 0)
    invalid = labels[(labels < 0) | (labels >= num_classes) | (labels % 1 != 0)]
    if len(invalid):
        raise InputError("y", got=f"the label {invalid[0]:g}", expected=expected)
    return labels.astype(np.int32)


# ---- attacks and proofs ----------------------------------------------------------------------------


def _certify_all_radii(
    scores: ScoreFunction,
    x: np.ndarray,
    labels: np.ndarray,
    radii: np.ndarray,
    box: Sequence[np.ndarray],
    candidates: Bool[np.ndarray, "radii rows"],
    p: float,
) -> tuple[Bool[np.ndarray, "radii rows"], str]:
    """Certify the candidates at each radius. If the model has no linear bounds, certify none, and return the reason."""
    try:
        certificates = [
            _certify_at_radius(scores, x, labels, radius, box, is_candidate, p)
            for radius, is_candidate in zip(radii[:, None], candidates, strict=True)
        ]
    except InputError as error:
        return np.zeros_like(candidates), str(error)
    return np.stack(certificates), ""


@jit_adaptive_effort
def _certify_at_radius(
    compute_scores: ScoreFunction,
    x: ArrayLike,
    y: ArrayLike,
    radius: Float[Array, " 1"],
    box: Sequence[ArrayLike],
    is_candidate: Bool[Array, " rows"],
    p: float,
) -> Bool[Array, " rows"]:
    """Return for each row of `x` whether its label `y` provably has the best score throughout a ball around it.

    The proof uses linear bounds on the network (CROWN).

    **Arguments:**
    - `compute_scores`: the classifier, from a batch of inputs to their class scores.
    - `radius`: an array whose one entry is the radius of the ball in the `p`-norm.
    - `box`: the lower and upper bounds on the inputs. For p = ∞ the ball is cut to this box.
    - `is_candidate`: the rows to try. All other rows get False.
    """

    def certify_row(example: Array, label: Array) -> Bool[Array, ""]:
        """Whether the lower bounds on the label's lead over every other class are all positive."""

        def label_margins(point: Array) -> Array:
            """Subtract each score from that of the label, as one linear layer, which keeps the bounds tight."""
            point_scores = compute_scores(point[None])[0]
            is_label = jnp.arange(point_scores.size) == label

            # Row j of this matrix is e_label − e_j, with the unit vectors e.
            difference_matrix = is_label[None, :] - jnp.eye(point_scores.size, dtype=point_scores.dtype)
            return difference_matrix @ point_scores

        # Bounding a layer of width w takes a w × w matrix, so very wide layers are refused.
        preactivations_by_layer = cut(label_margins, example).preactivations
        max_width = max((layer.size for layer in preactivations_by_layer), default=0)
        if max_width > _MAX_LAYER_WIDTH:
            raise InputError(
                "model", got=f"a layer with {max_width:,} units", expected=f"at most {_MAX_LAYER_WIDTH:,} for bounds"
            )

        # The region to certify is a ball. For p = ∞ it is cut to the box, and then has a radius for each coordinate.
        center = example
        region_radius = radius[0]
        if p == math.inf:
            low = jnp.clip(example - region_radius, *box)
            high = jnp.clip(example + region_radius, *box)
            center = (low + high) / 2
            region_radius = (high - low) / 2

        # The label's margin over itself is 0, and does not count.
        min_margins, _ = linear_bounds(label_margins, center, region_radius, p)
        return jnp.all((min_margins > 0) | (jnp.arange(min_margins.size) == label))

    def certify_if_candidate(row: tuple[Array, Array, Array]) -> Bool[Array, ""]:
        example, label, should_try = row
        return jax.lax.cond(should_try, certify_row, lambda *_: jnp.asarray(False), example, label)

    # The rows are taken one after the other, since the bounds of each need a matrix for every layer.
    return jax.lax.map(certify_if_candidate, (x, y, is_candidate))
