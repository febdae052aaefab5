"""Weigh examples whose labels may be wrong, by the probabilities of softmax regressions that did not see them.

With T[c, k] the chance that class c gets the label k, the weight of an example is the posterior chance that its label
is right. Softmax regressions maximize the likelihood of the labels as they are, Σ log (softmax(W x) T)[label].
The first estimate of T comes from a model of the trusted rows alone, which no systematic error misleads. The later ones
come from these regressions, and the last also from the labels of similar examples.

Errors may also depend on the features. Then T(x) = (1 − g(x)) T₀ + g(x) T₁, where the gate g is a logistic regression
on x and ‖x‖², and so marks a soft half-space or ball. This model is used if it predicts held-out labels better.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float, Int

from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.running._host_loop import run_host_loop
from ..core.running._job import current_job, current_stop_reason, is_stop_requested
from ._label_transitions import estimate_transitions, refit_transitions, spread_errors_evenly
from ._similar_examples import combine_with_similar_examples
from ._trusted_tests import bound_unverified, find_inflated_class, measure_balanced_accuracy

__all__ = ["RandomNoise", "fit_label_noise_model"]

Rows = Float[np.ndarray, "n d"]
Labels = Int[np.ndarray, " n"]
Model = Float[np.ndarray, "d+1 classes"]

_NUM_FOLDS = 3
_PENALTIES = (0.3, 0.1, 0.03, 0.01, 0.003, 0.001, 0.0003)  # for columns of variance 1, tried in this order
_FIXED_PENALTY = 0.01  # of the models that serve for comparison
_LBFGS_STEPS = 40  # of L-BFGS for each fit, from the one before
_CONFIDENT_FRACTION = 0.3  # of the final predictions are taken to be right; more would inflate the error rates

# A model of the trusted rows alone may prefer this fraction of the doubted labels to their corrections. It prefers
# about a twentieth of a right list, and over half where the errors of one region were taken for a class.
MAX_DISPUTED = 0.3

# For errors that depend on the features:
_INITIAL_REGIONAL_RATES = np.array([0.02, 0.4])  # They must differ, or the gate would have no gradient.
_PRIOR_SCORE_VARIANCE = 8.0  # of a regression's scores, which lets probabilities range from about 1% to 99%
_GATE_ROUNDS = 2  # one with the initial rates, and one with fitted ones
_JOINT_ROUNDS = 5  # The classes and the gate need more rounds to adapt to each other.


class RandomNoise(NamedTuple):
    """The weights, the model and the accuracies of `ExampleWeights`, and the rates that test its doubts."""

    weights: Float[np.ndarray, " n"]
    model: Model
    accuracy: float
    plain_accuracy: float
    trusted_accuracy: float
    trusted_doubted: float
    steps: int
    disputed: float = 0.0
    unverified: float = 0.0
    balanced_accuracy: float = 0.0
    inflated_class: int | None = None


class _Validated(NamedTuple):
    """The folds' models at the best penalty so far, with the label transitions T as `error_rate`."""

    models: list[Model]
    error_rate: np.ndarray
    held_out_probabilities: Float[np.ndarray, "n classes"]
    log_likelihood: float
    steps: int


def _fit_softmax(rows: Rows, likelihoods: np.ndarray, penalty: float, start: Model) -> Model:
    """Fit a softmax regression to noisy labels by L-BFGS from the model `start`, and return the model's matrix.

    `likelihoods[i, c]` is the probability of the label of row i if the true class is c. The fit maximizes

        mean_i log Σ_c p(c | row i) likelihoods[i, c].

    Each data row ends with a constant 1, so the last row of the model is the bias. The ridge `penalty` spares the bias.
    """
    from ..parts._private_scipy import scipy_minimize

    is_penalized = np.arange(len(start))[:, None] < len(start) - 1

    def objective(flat: np.ndarray) -> tuple[float, np.ndarray]:
        """Return the penalized negative log-likelihood of a flattened model, and its gradient."""
        model = flat.reshape(start.shape)
        probabilities = _predict_probabilities(rows, model)
        joint = probabilities * likelihoods
        evidence = np.maximum(joint.sum(axis=1, keepdims=True), 1e-300)

        # The gradient in the scores is the predicted distribution minus the posterior one, given the label.
        score_gradient = (probabilities - joint / evidence).astype(rows.dtype)
        gradient = (score_gradient.T @ rows).T / len(rows) + penalty * is_penalized * model
        return -np.mean(np.log(evidence)) + penalty / 2 * np.sum(model[:-1] ** 2), gradient.ravel()

    options = {"maxiter": _LBFGS_STEPS, "ftol": 1e-5}
    result = scipy_minimize(objective, start.ravel(), jac=True, method="L-BFGS-B", options=options)
    return result.x.reshape(start.shape)


def _predict_probabilities(rows: Rows, model: Model) -> np.ndarray:
    return scipy.special.softmax((rows @ model.astype(rows.dtype)).astype(np.float64), axis=1)


def _predict_classes(rows: Rows, model: Model) -> Labels:
    return np.argmax(rows @ model, axis=1)


def fit_label_noise_model(
    rows: Rows,
    labels: Labels,
    trusted_rows: Rows,
    trusted_labels: Labels,
    trusted_folds: Labels,
    rng: np.random.Generator,
) -> RandomNoise | None:
    """Weigh each example by the posterior probability that its label is right.

    `rows` and `labels` are the examples, whose labels may be wrong. The probabilities come from softmax regressions
    that did not see the example. `trusted_rows` have correct labels, and `trusted_folds` splits them for
    cross-validation.

    The result has the weights, a final model of all data, and three accuracies on the trusted rows:

    - `accuracy`: of the model that allows for wrong labels.
    - `plain_accuracy`: of a model that takes all labels to be right.
    - `trusted_accuracy`: of models of the other trusted rows alone.

    Return None if there are too few examples.
    """
    rows = _append_ones(rows)
    trusted_rows = _append_ones(trusted_rows)
    class_count = int(labels.max()) + 1
    zero_model = np.zeros((rows.shape[1], class_count))
    folds = rng.permutation(len(labels)) % _NUM_FOLDS

    if len(rows) < 2 * _NUM_FOLDS:
        return None

    # The plain model takes all labels to be right.
    plain_model = _fit_softmax(rows, np.eye(class_count)[labels], _FIXED_PENALTY, zero_model)

    # A model is trained on a matrix of likelihoods P(given label | true class), with a row for each example and a
    # column for each class. Trusted labels are certain, so their likelihoods are one-hot.
    trusted_likelihoods = np.eye(class_count)[trusted_labels]
    trusted_model = _fit_softmax(trusted_rows, trusted_likelihoods, _FIXED_PENALTY, zero_model)

    # Choose the penalty and the error rates by cross-validation.
    validation = _cross_validate(rows, labels, folds, trusted_rows, trusted_likelihoods)
    penalty_index = validation.steps - 1  # Each step of the cross-validation tries the next penalty.
    penalty = _PENALTIES[penalty_index]
    held_out_probabilities = validation.held_out_probabilities
    error_rate = validation.error_rate
    if not current_stop_reason():
        held_out_probabilities = combine_with_similar_examples(held_out_probabilities, rows, labels, error_rate, rng)
        error_rate = estimate_transitions(held_out_probabilities, labels, _CONFIDENT_FRACTION)
    likelihoods = error_rate.T[labels]

    trusted_scores = rows @ trusted_model.astype(rows.dtype)
    regions = _RegionalErrors(rows, labels, folds, trusted_rows, trusted_likelihoods, trusted_model, penalty)
    regional_fit = regions.improve(held_out_probabilities, likelihoods)
    if regional_fit is not None:
        held_out_probabilities, likelihoods = regional_fit
        error_rate = estimate_transitions(held_out_probabilities, labels, _CONFIDENT_FRACTION)
        penalty = regions.class_penalty

        # A rare class is often far more frequent among the trusted rows, whose model would dispute right doubts.
        trusted_scores += np.log(held_out_probabilities.mean(axis=0) / trusted_likelihoods.mean(axis=0))

    # Fit a model without the trusted rows, so that they can test it.
    model_without_trusted_rows = _fit_softmax(rows, likelihoods, penalty, plain_model)
    trusted_predictions = _predict_classes(trusted_rows, model_without_trusted_rows)
    example_predictions = np.argmax(held_out_probabilities, axis=1)

    def measure_accuracy(predictions: Labels) -> float:
        return float(np.mean(predictions == trusted_labels))

    weights = _weigh_labels(held_out_probabilities, labels, likelihoods)
    corrected_labels = np.argmax(held_out_probabilities * likelihoods, axis=1)
    trusted_probabilities = _predict_probabilities(trusted_rows, model_without_trusted_rows)
    likelihoods_if_untrusted = error_rate.T[trusted_labels]
    trusted_weights = _weigh_labels(trusted_probabilities, trusted_labels, likelihoods_if_untrusted)

    # A trusted row stands for so many right labels, since a rare class is often oversampled among the trusted rows.
    represented_labels = (np.bincount(labels, weights) / np.bincount(trusted_labels))[trusted_labels]
    trusted_doubted = float(np.average(trusted_weights < 0.5, weights=represented_labels))
    trusted_error_rate = float(np.average(trusted_predictions != trusted_labels, weights=represented_labels))

    overlap = float(np.mean((example_predictions != labels) & (weights >= 0.5)))
    example_logits = rows @ model_without_trusted_rows
    trusted_logits = trusted_rows @ model_without_trusted_rows
    priors = held_out_probabilities.mean(axis=0)
    all_likelihoods = np.vstack([likelihoods, trusted_likelihoods])
    return RandomNoise(
        weights=weights,
        disputed=_measure_disputes(held_out_probabilities, labels, likelihoods, trusted_scores),
        model=_fit_softmax(np.vstack([rows, trusted_rows]), all_likelihoods, penalty, model_without_trusted_rows),
        accuracy=measure_accuracy(trusted_predictions),
        plain_accuracy=measure_accuracy(_predict_classes(trusted_rows, plain_model)),
        trusted_accuracy=measure_accuracy(_predict_by_other_folds(trusted_rows, trusted_likelihoods, trusted_folds)),
        trusted_doubted=trusted_doubted,
        unverified=bound_unverified(overlap, trusted_error_rate, len(trusted_rows)),
        balanced_accuracy=measure_balanced_accuracy(trusted_probabilities, trusted_labels, priors),
        inflated_class=find_inflated_class(example_logits, corrected_labels, trusted_logits, trusted_labels),
        steps=_LBFGS_STEPS,  # the number of steps that the result's status reports
    )


class _RegionalErrors(NamedTuple):
    """The data for fits of T(x). A fit is a pair of held-out arrays (n, classes): p(c | x), and T(x)[c, label]."""

    rows: Rows
    labels: Labels
    folds: Labels
    trusted_rows: Rows
    trusted_likelihoods: np.ndarray
    trusted_model: Model
    validated_penalty: float

    @property
    def gate_penalty(self) -> float:
        return self.rows.shape[1] / (_PRIOR_SCORE_VARIANCE * len(self.rows))

    @property
    def class_penalty(self) -> float:
        # Errors that a constant T cannot explain make its validation choose too stiff a model.
        return min(self.validated_penalty, self.gate_penalty)

    def improve(self, probabilities: np.ndarray, likelihoods: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
        """Return a fit that explains the labels better than the given one, or None.

        The given probabilities follow curved classes, but may have taken a region's errors for a class. Those that
        start from the trusted rows do neither. So both are tried, and their geometric mean.
        """
        relearned = self._fit(_predict_probabilities(self.rows, self.trusted_model), learns_classes=True)
        blend = np.sqrt(probabilities * relearned[0]) + 1e-300
        fits = [relearned, self._fit(probabilities), self._fit(blend / blend.sum(axis=1, keepdims=True))]
        gains = np.log([np.vecdot(*fit) / np.vecdot(probabilities, likelihoods) for fit in fits])
        if current_stop_reason():
            return None
        mean_gains = gains.mean(axis=1)
        standard_errors = gains.std(axis=1) / np.sqrt(len(self.rows))
        best = np.argmax(mean_gains)
        if mean_gains[best] > standard_errors[best]:
            return fits[best]

        # Where the labels cannot tell the two explanations apart, the trusted rows decide.
        disputed = _measure_disputes(probabilities, self.labels, likelihoods, self.rows @ self.trusted_model)
        return relearned if disputed > MAX_DISPUTED and mean_gains[0] > -standard_errors[0] else None

    def _fit(self, probabilities: np.ndarray, learns_classes: bool = False) -> tuple[np.ndarray, np.ndarray]:
        """Fit each fold's gate, its two matrices T and, if asked, its class probabilities in turn."""
        squared_norms = np.vecdot(self.rows, self.rows)
        radial_column = (squared_norms - squared_norms.mean()) / max(squared_norms.std(), 1)
        gate_rows = np.column_stack([radial_column, self.rows])
        gates = [np.zeros((gate_rows.shape[1], 2))] * _NUM_FOLDS
        transitions = [spread_errors_evenly(_INITIAL_REGIONAL_RATES, probabilities.shape[1])] * _NUM_FOLDS
        models = [self.trusted_model] * _NUM_FOLDS
        held_out_likelihoods = np.ones_like(probabilities)

        for round_index in range(_JOINT_ROUNDS if learns_classes else _GATE_ROUNDS):
            next_probabilities = probabilities.copy()
            for fold in range(_NUM_FOLDS):
                if is_stop_requested():
                    break
                is_used = self.folds != fold
                labels = self.labels[is_used]
                evidence = np.einsum("nc,rcn->nr", probabilities[is_used], transitions[fold][:, :, labels])
                gates[fold] = _fit_softmax(gate_rows[is_used], evidence, self.gate_penalty, gates[fold])
                memberships = _predict_probabilities(gate_rows, gates[fold])

                # The mistakes of the rough model of the trusted rows must not count as wrong labels.
                if round_index > 0 or not learns_classes:
                    priors = np.einsum("nr,nc->rcn", memberships[is_used], probabilities[is_used])
                    transitions[fold] = refit_transitions(transitions[fold], priors, labels)
                likelihoods = np.einsum("nr,rcn->nc", memberships, transitions[fold][:, :, self.labels])
                held_out_likelihoods[~is_used] = likelihoods[~is_used]

                if learns_classes:
                    training_rows = np.vstack([self.rows[is_used], self.trusted_rows])
                    training_likelihoods = np.vstack([likelihoods[is_used], self.trusted_likelihoods])
                    models[fold] = _fit_softmax(training_rows, training_likelihoods, self.class_penalty, models[fold])
                    next_probabilities[~is_used] = _predict_probabilities(self.rows[~is_used], models[fold])
            probabilities = next_probabilities
        return probabilities, held_out_likelihoods


def _weigh_labels(probabilities: np.ndarray, labels: Labels, likelihoods: np.ndarray) -> Float[np.ndarray, " n"]:
    """Compute the posterior probability that each label is right, by Bayes' rule."""
    joint = probabilities * likelihoods
    return joint[np.arange(len(labels)), labels] / joint.sum(axis=1)


def _measure_disputes(probabilities: np.ndarray, labels: Labels, likelihoods: np.ndarray, scores: np.ndarray) -> float:
    """Return the fraction of the doubted labels that another model's `scores` prefer to their corrections."""
    doubted = np.flatnonzero(_weigh_labels(probabilities, labels, likelihoods) < 0.5)
    corrections = np.argmax(probabilities * likelihoods, axis=1)[doubted]
    return float(np.sum(scores[doubted, labels[doubted]] > scores[doubted, corrections]) / max(len(doubted), 1))


def _append_ones(rows: Rows) -> Rows:
    """Append a column of ones, whose coefficient is the bias of a model."""
    return np.column_stack([rows, np.ones(len(rows), rows.dtype)])


def _cross_validate(
    rows: Rows, labels: Labels, folds: Labels, trusted_rows: Rows, trusted_likelihoods: np.ndarray
) -> _Validated:
    """Choose the ridge penalty of a softmax regression by cross-validation, and estimate the labels' error rates.

    Each step tries the next lower penalty. The search ends as soon as the mean log-probability of the held-out labels
    stops rising.

    **Arguments:**
    - `folds`: the fold of each row.
    - `trusted_likelihoods`: the one-hot labels of the trusted rows.

    **Returns:** the result for the best penalty, which is `_PENALTIES[result.steps - 1]`.
    """
    classes = trusted_likelihoods.shape[1]

    # Each fold's model also trains on the trusted rows, which matter most if nearly half of the labels are wrong.
    training_rows = [np.vstack([rows[folds != fold], trusted_rows]) for fold in range(_NUM_FOLDS)]

    def try_penalty(best: _Validated, step: int) -> _Validated:
        """Refit each fold's model with the next penalty, and keep the result if it is better."""
        penalty = _PENALTIES[step - 1]  # Steps count from 1.

        models = []
        held_out_probabilities = np.empty((len(rows), classes))
        for fold, start in enumerate(best.models):
            # A model is trained on the matrix P(given label | true class), which is one-hot for trusted labels.
            training_likelihoods = best.error_rate.T[labels[folds != fold]]
            likelihoods = np.vstack([training_likelihoods, trusted_likelihoods])
            model = _fit_softmax(training_rows[fold], likelihoods, penalty, start)
            held_out_probabilities[folds == fold] = _predict_probabilities(rows[folds == fold], model)
            models.append(model)

        error_rate = estimate_transitions(held_out_probabilities, labels)
        label_probabilities = np.sum(held_out_probabilities * error_rate.T[labels], axis=1)
        log_likelihood = np.mean(np.log(label_probabilities))
        if log_likelihood <= best.log_likelihood:
            # Returning the old result leaves `steps` unchanged, which ends the loop.
            return best
        return _Validated(
            models,
            error_rate=error_rate,
            held_out_probabilities=held_out_probabilities,
            log_likelihood=float(log_likelihood),
            steps=step,
        )

    zero_model = np.zeros((rows.shape[1], classes))
    trusted_model = _fit_softmax(trusted_rows, trusted_likelihoods, _FIXED_PENALTY, zero_model)
    initial_probabilities = _predict_probabilities(rows, trusted_model)
    read_probabilities = functools.partial(stored_point_like, template=initial_probabilities)
    with current_job() as job:
        stored_probabilities = restart_if_changed(
            "model of label errors", job.checkpoint, read_probabilities, data_arguments=("X", "y")
        )
    if stored_probabilities is not None:
        initial_probabilities = stored_probabilities
    initial_state = _Validated(
        models=[zero_model] * _NUM_FOLDS,
        error_rate=estimate_transitions(initial_probabilities, labels),
        held_out_probabilities=initial_probabilities,
        log_likelihood=-np.inf,
        steps=0,
    )

    # The loop ends after the last penalty, or when `count` has not changed.
    loop = run_host_loop(
        "example_weights",
        initial_state,
        try_penalty,
        len(_PENALTIES),
        count=lambda best: best.steps,
        compute_metrics=lambda best: {"value": -best.log_likelihood},
        get_point=lambda best: best.held_out_probabilities,
    )
    return loop.state


def _predict_by_other_folds(rows: Rows, likelihoods: np.ndarray, folds: Labels) -> Labels:
    """Predict the class of each row by a model of the rows in the other folds alone."""
    zero_model = np.zeros((rows.shape[1], likelihoods.shape[1]))
    predictions = np.empty(len(rows), int)
    for fold in np.unique(folds):
        is_held_out = folds == fold
        model = _fit_softmax(rows[~is_held_out], likelihoods[~is_held_out], _FIXED_PENALTY, zero_model)
        predictions[is_held_out] = _predict_classes(rows[is_held_out], model)
    return predictions
