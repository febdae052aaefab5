"""Reweight training examples with noisy labels, by a few rows with trusted labels.

Each example i has a weight σ(x_i) in [0, 1], and the model is a softmax regression W that is trained with them:

    minimize over x the loss on the trusted rows of W*(x),   W*(x) = argmin_W (1/n) Σ σ(x_i) loss_i(W) + (ρ/2) ‖W‖²

by `bo_rep`. The weights show labels that are wrong systematically, such as a 3 that somebody takes for an 8: other
examples with the same wrong label do not confirm them, since only the trusted rows judge.

That is `method="bilevel"`. But a few trusted rows say little about a single label, which similar examples judge better.
So the default combines both: it learns how often each class gets each label, beginning with a model of the trusted
rows, and weighs each example by the probability that its label is right.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import init_solver_state, numbers_as_arrays
from ..core.arrays import trees
from ..core.arrays._columns import ColumnNames, column_names, reorder_columns
from ..core.errors import check_choice, check_flag
from ..core.results.result import Quality, Result
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason
from ..core.running.options import WatchOptions, check_options
from ..core.running.setup import as_random_key
from ..parts.generators import generator
from ._example_data import NUM_FOLDS, ExampleData, check_rows, prepare_data
from ._random_noise import MAX_DISPUTED, fit_label_noise_model
from .bo_rep import BoRep
from .problem import Bilevel, estimate_max_curvature

__all__ = ["ExampleWeights", "example_weights"]

_INITIAL_LOGIT = 2.0  # x of every example at the start: a weight of 0.88
_LOGIT_TRAVEL = 4.0  # how far x moves in all, for each example: enough to reach a weight of 0.12
_MIN_STEPS = 300
_PASSES = 40  # over the examples, if that takes more steps
_BATCH_SIZE = 2048  # up to so many examples, all are used in each step
_FIT_STEPS = 300  # of a fit with fixed weights
_REFINEMENT_STEPS = 200  # steps of the model before the first weights move
_CHUNK_STEPS = 10  # of all folds; with 2,048 rows of 784 columns they take about a second

# People err most on examples that the model also finds hard, so the true F1 score may be 0.1 below the expected one.
_MIN_EXPECTED_F1 = 0.8
_MIN_CHECKED_F1 = 0.7  # of the estimates that allow for what the trusted rows show, and so need no such margin
_FEW_ERRORS = 0.05  # of the labels; overlapping classes let so many look wrong even if none is
_FEW_ERRORS_WITH_UNVERIFIED = 0.07  # About 2% of the labels stay unverified even in well separated classes.
_MIN_TRUSTED_ROWS = 10  # Fewer would pass every test by chance, even if most doubts were false.
_MIN_ERRORS_TO_JUDGE = 10  # With fewer, chance moves the F1 score by about 0.2.

# A model that cannot tell two classes apart takes one for a wrong label of the other, and is sure of it. If it doubts
# this fraction of the right labels, and a fifth of all labels is wrong, at least half of its doubts are false.
_MAX_TRUSTED_DOUBTED = 0.25

# If a class is so many times as frequent among the trusted rows, their own model wins on them despite right labels.
_MAX_OVERSAMPLING = 3.0

Model = tuple[Float[Array, "d classes"], Float[Array, " classes"]]  # the slopes and offsets of a softmax regression


@dataclasses.dataclass(frozen=True)
class ExampleWeights(Result):
    """Weights of the training examples, and the model that was trained with them and the trusted rows.

    **Fields:**
    - `weights`: a number from 0 to 1 for each example, as an array; below 1/2 the example is doubted.
    - `classes`: the labels, in the order of the columns of `probabilities`.
    - `accuracy`: the fraction of trusted rows whose class is found by models that were weighted and trained without
      them.
    - `plain_accuracy`: the same for a model of all examples without weights, which does not see the trusted rows.
    - `trusted_accuracy`: the same for models of the other trusted rows alone.
    - `expected_f1`: the F1 score of `doubted` as a list of the wrong labels, if the weights are true probabilities.
      It is None for the bilevel method.
    - `x`: the weights.
    - `success`: whether the model passes the tests below.

    **The model** must beat `guessed`, the accuracy of the commonest class for all rows, or else have a mean recall
    halfway from chance to 1. `trusted_accuracy` may not be clearly above `accuracy`, and the trusted rows of no class
    may be significantly clearer cases than its supposed examples.

    **The list `doubted`** needs ten trusted rows, and an `expected_f1` of 0.8. That estimate must stay above 0.7 if
    right labels are doubted as often as the trusted rows would be. It must also do so if the labels that these rows
    cannot verify as hard examples are missed errors, or if as many doubts are false. At most a quarter of the trusted
    rows may be doubted, and a model of these alone may confirm at most 30% of the doubted labels. The list is not
    tested if at most 5% of the labels seem wrong, and 7% with the unverified ones. If each of these two counts is below
    ten, a failed test only warns.
    """

    weights: Float[np.ndarray, " n"]
    classes: np.ndarray
    accuracy: float
    plain_accuracy: float
    trusted_accuracy: float
    trusted_rows: int
    model: tuple[np.ndarray, np.ndarray] = dataclasses.field(repr=False)
    guessed: float = 0.0
    status: Status | None = dataclasses.field(default=None, repr=False)
    names: ColumnNames = dataclasses.field(default=(), repr=False)

    # Columns with extreme outliers were clipped to these lower and upper limits for the fit, so new rows are too.
    limits: tuple[np.ndarray | float, np.ndarray | float] = dataclasses.field(default=(-np.inf, np.inf), repr=False)
    expected_f1: float | None = None
    _trusted_doubted: float = dataclasses.field(default=0.0, repr=False)  # the fraction, if judged as examples are
    _disputed: float = dataclasses.field(default=0.0, repr=False)
    _has_typical_trusted_rows: bool = dataclasses.field(default=False, repr=False)
    _unverified: float = dataclasses.field(default=0.0, repr=False)  # the fraction that may be wrong or merely hard
    _balanced_accuracy: float = dataclasses.field(default=0.0, repr=False)
    _inflated_class: int | None = dataclasses.field(default=None, repr=False)  # an index into `classes`

    x = property(lambda self: self.weights)

    def _algorithm_ids(self) -> tuple[str, ...]:
        # The first release stored no status, and had only the bilevel method.
        return ("bo-rep",) if self.status is None else super()._algorithm_ids()

    @property
    def success(self) -> bool:
        possible_errors = max(np.sum(1 - self.weights), self._unverified * len(self.weights))
        is_list_unreliable = possible_errors >= _MIN_ERRORS_TO_JUDGE and self._explain_unreliable_list() is not None
        return self._beats_guessing and not self._is_misled and self._inflated_class is None and not is_list_unreliable

    @property
    def _beats_guessing(self) -> bool:
        """Whether the model is more accurate than the commonest class, or at least tells rare classes from it."""
        halfway_from_chance = (1 + 1 / len(self.classes)) / 2
        return self.accuracy > self.guessed or self._balanced_accuracy > halfway_from_chance

    @property
    def _is_misled(self) -> bool:
        """Whether the trusted rows alone give a model that is better by two standard errors."""
        standard_error = ((2 - self.accuracy - self.trusted_accuracy) / self.trusted_rows) ** 0.5
        return self._has_typical_trusted_rows and self.trusted_accuracy - self.accuracy > 2 * standard_error

    def _explain_unreliable_list(self) -> str | None:
        """Return why `doubted` is not a reliable list of the wrong labels, or None if it is one."""
        error_rate = np.mean(1 - self.weights)
        has_few_errors = error_rate <= _FEW_ERRORS
        may_hide_errors = error_rate + self._unverified > _FEW_ERRORS_WITH_UNVERIFIED
        if self.expected_f1 is None or (has_few_errors and not may_hide_errors):
            return None

        overlap_warning = (
            "the classes overlap too much to tell which labels are wrong ({}); "
            "check the doubted examples before you drop them, or use better features"
        )
        trusted_evidence = f"{self._trusted_doubted:.0%} of the trusted rows would be doubted too"
        if not has_few_errors and self._trusted_doubted > _MAX_TRUSTED_DOUBTED:
            return overlap_warning.format(trusted_evidence)
        if not has_few_errors and self.expected_f1 < _MIN_EXPECTED_F1:
            return overlap_warning.format(f"expected F1 {self.expected_f1:.2f}")

        # The model may have drawn the line between wrong labels and hard examples too far to either side.
        unverified_count = self._unverified * len(self.weights)
        with_missed_errors = _estimate_f1(self.weights, extra_missed=unverified_count)
        with_false_alarms = _estimate_f1(self.weights, extra_false_alarms=unverified_count)
        if min(with_missed_errors, with_false_alarms) < _MIN_CHECKED_F1 or self.trusted_rows < _MIN_TRUSTED_ROWS:
            return (
                f"{self.trusted_rows} trusted rows are too few to tell errors that depend on the features from classes "
                "that overlap: wrong labels may have gone unnoticed, or right ones may be doubted. Do not rely on "
                "`expected_f1`; add trusted rows, or use better features"
            )

        expected_false_alarms = np.sum(self.weights[self.doubted])
        measured_false_alarms = self._trusted_doubted * np.sum(self.weights)
        excess_false_alarms = max(measured_false_alarms - expected_false_alarms, 0.0)
        if _estimate_f1(self.weights, extra_false_alarms=excess_false_alarms) < _MIN_CHECKED_F1:
            return overlap_warning.format(trusted_evidence)
        if self._disputed > MAX_DISPUTED:
            return (
                f"a model of the trusted rows alone confirms {self._disputed:.0%} of the doubted labels: errors may "
                "depend on the features, or the classes overlap too much. Do not rely on `expected_f1`; check some "
                "doubted examples, and add them to the trusted rows"
            )
        return None

    @property
    def quality(self) -> Quality:
        """`accuracy` compared with that without weights."""
        return Quality("held-out accuracy", self.accuracy, self.plain_accuracy, "no weights", higher_is_better=True)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Why the weights may be of no use."""
        warnings = []
        list_warning = self._explain_unreliable_list()
        if not self._beats_guessing:
            warnings.append("the model is no better than guessing, so that it cannot judge labels; use better features")
        elif self._is_misled:
            warnings.append("the trusted rows alone give a clearly better model: wrong labels may have gone unnoticed")
        elif self._inflated_class is not None:
            warnings.append(
                f"the trusted rows of class {self.classes[self._inflated_class]} are much clearer cases than the "
                "examples that seem to belong to it: a region of wrong labels may pass for that class. Do not rely on "
                "`expected_f1`; check randomly chosen examples, and add them to the trusted rows"
            )
        elif list_warning is not None:
            warnings.append(list_warning)
        if self.accuracy <= self.plain_accuracy:
            warnings.append("the weights gain nothing on these rows")
        return tuple(warnings)

    @property
    def doubted(self) -> Int[np.ndarray, " k"]:
        """The numbers of the examples with a weight below 1/2, the most doubtful first."""
        order = np.argsort(self.weights, kind="stable")
        return order[: int(np.sum(self.weights < 0.5))]

    def probabilities(self, X: ArrayLike) -> Float[np.ndarray, "rows classes"]:
        """Predict the probability of each class for each row."""
        slopes, offsets = self.model
        rows = check_rows("X", reorder_columns("X", X, self.names), len(slopes))
        scores = np.clip(rows, *self.limits) @ slopes + offsets
        exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
        return exponentials / exponentials.sum(axis=1, keepdims=True)

    def predict(self, X: ArrayLike) -> np.ndarray:
        """Predict the most probable class of each row."""
        return self.classes[np.argmax(self.probabilities(X), axis=1)]

    def __str__(self) -> str:
        lines = [
            f"{len(self.doubted)} of {len(self.weights)} examples are doubted",
            f"accuracy on held-out trusted rows: {self.accuracy:.0%} of {self.trusted_rows}",
            f"  without weights {self.plain_accuracy:.0%}, from the trusted rows alone {self.trusted_accuracy:.0%}",
        ]
        return self.summary(*lines)


@accepts_run_options
def example_weights(
    X: ArrayLike,
    y: ArrayLike,
    trusted: tuple[ArrayLike, ArrayLike],
    *,
    method: str = "auto",
    key: Array | int = 0,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> ExampleWeights:
    """Weigh training examples whose labels are partly wrong, by a few rows that were checked.

    **Arguments:**
    - `X`, `y`: the examples, an array or tensor of shape (n, d), and their classes, numbers or text.
    - `trusted`: a pair `(X, y)` of other rows whose labels are correct, drawn at random from each class. Ten of each
      mostly suffice for well separated classes; those that overlap need more.
    - `method`: `"bilevel"`; or `"auto"`, which weighs each example by the chance that its label is right, in a
      model of errors that are random, systematic, or confined to a region of the features.
    - `key`: for the folds, and for the minibatches, which are used from 2,048 examples on.
    - `paper`: whether to solve the bilevel problem by BO-REP, as `method="bilevel"` does.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** `ExampleWeights`. Printing it shows how many labels are in doubt, and the held-out accuracy on the
    trusted rows with and without the weights.

    The model is a softmax regression on the columns of X. It fits classes that are nearly linear in them: pixels of
    small pictures, measurements, the features of a network. Columns in different units are scaled to one size.

    A simple alternative is to train a model on the trusted rows, drop the examples that it contradicts, train again,
    and repeat. On 800 digits with three classes mostly mislabeled, that was nearly as good as the bilevel method.

    **Raises:** `InputError` for arrays that do not fit together, and for classes that no trusted row has.

    **Source:** the data cleaning of Hao, Gong and Liu (2024); see `bo_rep`.
    """
    check_flag("paper", paper)
    check_options(options, WatchOptions)
    check_choice("method", method, ("auto", "bilevel"))
    data, classes, scaling = prepare_data(X, y, trusted)
    batch_key = as_random_key(key, "the choice of minibatches")

    # Where the model of label errors does not apply, the bilevel problem is solved.
    models_errors = method == "auto" and not paper
    noise_fit = fit_label_noise_model(*data, generator(key, "the folds")) if models_errors else None
    if noise_fit is None:
        weights, (slopes, offsets), is_correct, steps = _solve_bilevel(data, batch_key, len(classes))

        # `is_correct` has a column for each trusted row. Its three rows belong to the model with the learned weights,
        # the model with equal weights, and the model of the trusted rows alone.
        accuracy, plain_accuracy, trusted_accuracy = np.mean(np.asarray(is_correct), axis=1).tolist()
        solver = "bo_rep"
    else:
        weights = noise_fit.weights
        slopes = noise_fit.model[:-1]
        offsets = noise_fit.model[-1]  # the last row is the bias
        accuracy = noise_fit.accuracy
        plain_accuracy = noise_fit.plain_accuracy
        trusted_accuracy = noise_fit.trusted_accuracy
        steps = noise_fit.steps
        solver = "model of label errors"

    # The model was fitted to the columns (X − center) · stretch. Convert it to the user's columns.
    slopes = np.asarray(slopes, np.float64) * scaling.stretch[:, None]
    offsets = np.asarray(offsets, np.float64) - scaling.center @ slopes

    majority_class_accuracy = float(np.bincount(data.trusted_labels).max() / len(data.trusted_rows))
    ending = current_stop_reason() or Ending.STEP_LIMIT
    no_stopping_rule = NO_STOPPING_RULE  # The status would otherwise name the rule that ended the run.
    result = ExampleWeights(
        weights=np.asarray(weights),
        classes=classes,
        accuracy=accuracy,
        plain_accuracy=plain_accuracy,
        trusted_accuracy=trusted_accuracy,
        trusted_rows=len(data.trusted_rows),
        model=(slopes, offsets),
        guessed=majority_class_accuracy,
        status=Status(code=ending, step=steps, test=no_stopping_rule, solver=solver),
        names=column_names(X),
        limits=(scaling.low, scaling.high),
    )
    if noise_fit is None:
        return result

    expected_counts = np.bincount(data.labels, weights) * len(data.trusted_labels) / np.sum(weights)
    is_typical = bool(np.all(np.bincount(data.trusted_labels) < _MAX_OVERSAMPLING * expected_counts))
    return dataclasses.replace(
        result,
        expected_f1=_estimate_f1(noise_fit.weights),
        _trusted_doubted=noise_fit.trusted_doubted,
        _disputed=noise_fit.disputed,
        _has_typical_trusted_rows=is_typical,
        _unverified=noise_fit.unverified,
        _balanced_accuracy=noise_fit.balanced_accuracy,
        _inflated_class=noise_fit.inflated_class,
    )


def _estimate_f1(weights: Float[np.ndarray, " n"], extra_missed: float = 0.0, extra_false_alarms: float = 0.0) -> float:
    """Estimate the F1 score of the doubted examples, from the probability that each label is right.

    The other arguments count mistakes beyond those that the probabilities imply.
    """
    is_doubted = weights < 0.5
    false_alarms = min(np.sum(weights[is_doubted]) + extra_false_alarms, is_doubted.sum())
    found_errors = is_doubted.sum() - false_alarms
    missed_errors = np.sum(1 - weights[~is_doubted]) + extra_missed
    mistakes = false_alarms + missed_errors
    return float(2 * found_errors / (2 * found_errors + mistakes)) if mistakes else 1.0


def _count_steps(examples: int) -> int:
    return max(_MIN_STEPS, _PASSES * examples // _BATCH_SIZE)


# ---- the two levels -------------------------------------------------------------------------------------------------

# The penalties ρ: a stiff model finds the weights, and a softer one is then fitted with them.
WEIGHTING_RIDGE = 0.1
FITTING_RIDGE = 0.01


def _compute_losses(model: Model, rows: Array, labels: Array) -> Float[Array, " rows"]:
    """Compute the cross-entropy of each row."""
    slopes, offsets = model
    scores = rows @ slopes + offsets
    # A gather would compile more slowly, since its derivatives scatter.
    label_scores = jnp.sum(jnp.where(labels[:, None] == jnp.arange(scores.shape[1]), scores, 0), axis=1)
    return jax.nn.logsumexp(scores, axis=1) - label_scores


def on_trusted(x: Array, model: Model, batch: tuple[Array, Array, Array]) -> Float[Array, ""]:
    """The upper level: the mean loss on those trusted rows that are in use."""
    rows, labels, is_used = batch
    return jnp.sum(is_used * _compute_losses(model, rows, labels)) / jnp.sum(is_used)


def on_examples(x: Array, model: Model, batch: tuple[Array, Array, Array]) -> Float[Array, ""]:
    """The lower level: the loss on the examples, weighted by the sigmoids of x, with a penalty."""
    rows, labels, indices = batch
    losses = jax.nn.sigmoid(x[indices]) * _compute_losses(model, rows, labels)
    return jnp.mean(losses) + WEIGHTING_RIDGE / 2 * jnp.sum(model[0] ** 2)


def _bound_curvature(rows: Float[Array, "n d"], weights: Float[Array, " n"]) -> Float[Array, ""]:
    """Bound the curvature of the weighted mean loss: by half of the rows' largest second moment, the bias's, and ρ."""
    fractions = weights / jnp.sum(weights)
    start = jnp.zeros(rows.shape[1], rows.dtype)
    largest_moment, _ = estimate_max_curvature(lambda v: rows.T @ (fractions * (rows @ v)), start)
    return largest_moment / 2 + 0.5 + WEIGHTING_RIDGE


def _fit_weighted_softmax(rows: Array, labels: Array, weights: Array, classes: int) -> Model:
    """Fit a softmax regression to weighted rows by Nesterov's accelerated gradient descent.

    Return the model as a pair (slopes, offsets). The slopes have a ridge penalty of strength `FITTING_RIDGE`.
    """

    def objective(model: Model) -> Array:
        slopes, _ = model
        mean_loss = jnp.sum(weights * _compute_losses(model, rows, labels)) / jnp.sum(weights)
        return mean_loss + FITTING_RIDGE / 2 * jnp.sum(slopes**2)

    # The momentum is (1 − √q) / (1 + √q), where q is the ridge penalty divided by the largest curvature.
    max_curvature = _bound_curvature(rows, weights)
    sqrt_q = jnp.sqrt(FITTING_RIDGE / max_curvature)
    momentum = (1 - sqrt_q) / (1 + sqrt_q)

    def step(_: Array, state: tuple[Model, Model]) -> tuple[Model, Model]:
        """Take a gradient step from the lookahead point. Return the new model and the next lookahead point."""
        previous, lookahead = state
        gradient = jax.grad(objective)(lookahead)
        model = jax.tree.map(lambda leaf, g: leaf - g / max_curvature, lookahead, gradient)
        next_lookahead = jax.tree.map(lambda new, old: new + momentum * (new - old), model, previous)
        return model, next_lookahead

    start = _make_zero_model(rows, classes)
    model, _ = jax.lax.fori_loop(0, _FIT_STEPS, step, (start, start))
    return model


def _solve_bilevel(data: ExampleData, key: Array, classes: int) -> tuple[Array, Model, Array, int]:
    """Learn the weights of the examples by the bilevel solver BO-REP, with cross-validation on the trusted rows.

    Run 0 uses all trusted rows, and each further run leaves out one fold. The states of the runs are stacked.

    Return the weights of run 0, the model of run 0, a Boolean array that marks the correctly classified trusted rows
    (see `_evaluate_runs`), and the number of steps.
    """
    device_data = jax.device_put(data)
    solver, initial_states = _start_runs(device_data, key, classes=classes)

    def advance(states: PyTree, last_step: int) -> PyTree:
        return jax.block_until_ready(_advance_runs(device_data, key, solver, states, last_step))

    def weights_of_first_run(states: PyTree) -> Array:
        logits, _ = states.x
        return jax.nn.sigmoid(logits[0])

    loop = run_host_loop(
        "example_weights: bilevel",
        initial_states,
        advance,
        _count_steps(len(device_data.rows)),
        chunk=_CHUNK_STEPS,
        get_point=weights_of_first_run,
    )
    logits, _ = loop.state.x
    weights, model, is_correct = _evaluate_runs(device_data, logits, classes=classes)
    return weights, model, is_correct, loop.step


def _mask_trusted_rows(data: ExampleData) -> Float[Array, "folds+1 trusted"]:
    """Return for each run a mask of the trusted rows that it sees. The first sees all; the others lack a fold."""
    return (data.folds != jnp.arange(-1, NUM_FOLDS)[:, None]).astype(data.rows.dtype)


def _make_problem(data: ExampleData, is_used: Array) -> Bilevel:
    return Bilevel(
        on_trusted,
        on_examples,
        upper_data=(data.trusted_rows, data.trusted_labels, is_used),
        lower_data=(data.rows, data.labels, jnp.arange(len(data.rows))),
        batch_size=None if len(data.rows) <= _BATCH_SIZE else _BATCH_SIZE,
    )


@eqx.filter_jit
def _start_runs(data: ExampleData, key: Array, *, classes: int) -> tuple[PyTree, PyTree]:
    """Build the bilevel solver BO-REP, and return it with the stacked initial states of all runs.

    The first run uses all trusted rows, and each further run leaves out one fold of them. The upper variable holds the
    logits of the examples' weights. The lower variable is a softmax regression with `classes` classes.
    """
    rows = data.rows
    example_count = len(rows)
    lower_rate = 1 / _bound_curvature(rows, jnp.ones(example_count, rows.dtype))

    # Steps are normalized, and for n examples a step of length √n moves each logit by about 1. So with this step size,
    # all steps together can move each logit by about `_LOGIT_TRAVEL`.
    step_size = _LOGIT_TRAVEL * example_count**0.5 / _count_steps(example_count)
    solver = BoRep(
        step_size=step_size,
        momentum=0.9,
        period=2,
        lower_steps=3,
        lower_step_size=lower_rate,
        system_step_size=lower_rate,
        radius=np.inf,
        refinement=_REFINEMENT_STEPS,  # the number of initial steps on the lower variable
        normalized=True,
    )
    solver = numbers_as_arrays(solver, rows.dtype)

    start = (jnp.full(example_count, _INITIAL_LOGIT, rows.dtype), _make_zero_model(rows, classes))
    uses_minibatches = example_count > _BATCH_SIZE
    start_key = key if uses_minibatches else None

    def start_run(trusted_mask: Array) -> PyTree:
        return init_solver_state(solver, _make_problem(data, trusted_mask), start, start_key)

    return solver, jax.vmap(start_run)(_mask_trusted_rows(data))


@jax.jit
def _advance_runs(data: ExampleData, key: Array, solver: PyTree, states: PyTree, last_step: int) -> PyTree:
    """Advance the stacked `states` of all runs by the chunk of steps that ends at the step `last_step`.

    The runs solve the same problem, except that each uses its own subset of the trusted rows, for cross-validation.
    """
    # Chunks begin at multiples of `_CHUNK_STEPS`. For chunks of 100, the last steps 101 to 200 all give 100.
    first_step = (last_step - 1) // _CHUNK_STEPS * _CHUNK_STEPS

    def advance(trusted_mask: Array, state: PyTree) -> PyTree:
        problem = _make_problem(data, trusted_mask)

        def step(t: Array, state: PyTree) -> PyTree:
            # Only a problem with minibatches needs a random key.
            new_state = solver.step(problem, state, key=jax.random.fold_in(key, t) if problem.random else None)
            return trees.cast_like(new_state, state)

        return jax.lax.fori_loop(first_step, last_step, step, state)

    return jax.vmap(advance)(_mask_trusted_rows(data), states)


@functools.partial(jax.jit, static_argnames="classes")
def _evaluate_runs(data: ExampleData, weight_logits: Array, *, classes: int) -> tuple[Array, Model, Array]:
    """Fit a model with the example weights of each run, and cross-validate the models on the trusted rows.

    `weight_logits[r]` holds the logits of the example weights that run r has learned. Run 0 used all trusted rows, and
    run k + 1 left out fold k of them.

    Return the weights of run 0, the model of run 0, and a Boolean array of shape (3, trusted rows). The array says
    whether each trusted row is classified correctly by three models that have not seen it:
    - the model with the learned weights,
    - the baseline, which gives all examples equal weights,
    - a model of the remaining trusted rows alone.
    """
    rows, labels, trusted_rows, trusted_labels, folds = data
    all_rows = jnp.concatenate([rows, trusted_rows])
    all_labels = jnp.concatenate([labels, trusted_labels])
    trusted_masks = _mask_trusted_rows(data)
    learned_weights = jax.nn.sigmoid(weight_logits)

    # There is one model for each run, and the baseline comes last. A run's model gives the weight 1 to the trusted rows
    # that the run used. The baseline gives the weight 0 to all trusted rows.
    baseline_weights = jnp.concatenate([jnp.ones(len(rows), rows.dtype), jnp.zeros(len(trusted_rows), rows.dtype)])
    weights_by_run = jnp.concatenate([learned_weights, trusted_masks], axis=1)
    weights_by_model = jnp.concatenate([weights_by_run, baseline_weights[None]])

    fit_to_all_rows = jax.vmap(lambda weights: _fit_weighted_softmax(all_rows, all_labels, weights, classes))
    fit_to_trusted_rows = jax.vmap(lambda mask: _fit_weighted_softmax(trusted_rows, trusted_labels, mask, classes))
    models = fit_to_all_rows(weights_by_model)
    trusted_only_models = fit_to_trusted_rows(trusted_masks)

    # These Boolean arrays have a row for each model, and a column for each trusted row.
    mark_correct_by_model = jax.vmap(lambda model: _mark_correct(model, trusted_rows, trusted_labels))
    is_correct = mark_correct_by_model(models)
    is_trusted_only_correct = mark_correct_by_model(trusted_only_models)

    # Judge each trusted row by the run that left it out.
    row_indices = jnp.arange(len(trusted_rows))
    run_without_row = folds + 1
    with_learned_weights = is_correct[run_without_row, row_indices]
    with_equal_weights = is_correct[-1]  # the last model
    with_trusted_rows_only = is_trusted_only_correct[run_without_row, row_indices]

    first_model = jax.tree.map(lambda leaf: leaf[0], models)
    return (
        learned_weights[0],
        first_model,
        jnp.stack([with_learned_weights, with_equal_weights, with_trusted_rows_only]),
    )


def _make_zero_model(rows: Array, classes: int) -> Model:
    return jnp.zeros((rows.shape[1], classes), rows.dtype), jnp.zeros(classes, rows.dtype)


def _mark_correct(model: Model, rows: Array, labels: Array) -> Array:
    return jnp.argmax(rows @ model[0] + model[1], axis=1) == labels
