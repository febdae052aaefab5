"""Weigh examples whose labels are wrong at random, by the probabilities of softmax regressions that did not see them.

With T[c, k] the chance that class c gets the label k, the weight of an example is the posterior chance that its label
is right. Softmax regressions maximize the likelihood of the labels as they are, Σ log (softmax(W x) T)[label]. T has
one rate of errors, spread evenly over the wrong labels, which is estimated from their surest predictions.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float, Int

from ..core.running._host_loop import run_host_loop
from ..core.running._job import current_stop_reason

__all__ = ["RandomNoise", "fit_label_noise_model"]

Rows = Float[np.ndarray, "n d"]
Labels = Int[np.ndarray, " n"]
Model = Float[np.ndarray, "d+1 classes"]

_NUM_FOLDS = 3
_PENALTIES = (1.0, 0.3, 0.1, 0.03, 0.01, 0.003, 0.001)  # for columns of variance 1, tried in this order
_FIXED_PENALTY = 0.01  # of the models that serve for comparison
_LBFGS_STEPS = 40  # of L-BFGS for each fit, from the one before
_INITIAL_ERROR_RATE = 0.1  # it is estimated anew after each penalty
_CONFIDENT_FRACTION = 0.3  # of the predictions, which are taken to be right
_SYSTEMATIC_P_VALUE = 1e-3  # below which the trusted rows of a class contradict its labels


class RandomNoise(NamedTuple):
    """The weights, the model, and the accuracies of `ExampleWeights`."""

    weights: Float[np.ndarray, " n"]
    model: Model
    accuracy: float
    plain_accuracy: float
    trusted_accuracy: float
    steps: int


class _Validated(NamedTuple):
    """The folds' models at the best penalty so far, their error rate, and held-out probabilities and likelihood."""

    models: list[Model]
    rate: float
    chances: Float[np.ndarray, "n classes"]
    likelihood: float
    steps: int


def _fit_softmax(rows: Rows, likelihoods: np.ndarray, penalty: float, start: Model) -> Model:
    """Fit a softmax regression to noisy labels by L-BFGS from the model `start`, and return its matrix.

    It maximizes the mean of log Σ_c p(c | row) likelihoods[row, c], where `likelihoods` is the probability of the row's
    label if its true class is c. The rows end with a constant 1, so the model's last row is the bias. All other rows
    have the ridge `penalty`.
    """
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
    result = scipy.optimize.minimize(objective, start.ravel(), jac=True, method="L-BFGS-B", options=options)
    return result.x.reshape(start.shape)


def _predict_probabilities(rows: Rows, model: Model) -> np.ndarray:
    return scipy.special.softmax((rows @ model.astype(rows.dtype)).astype(np.float64), axis=1)


def _predict_classes(rows: Rows, model: Model) -> Labels:
    return np.argmax(rows @ model, axis=1)


def _compute_likelihoods(labels: Labels, classes: int, error_rate: float) -> np.ndarray:
    """Compute for each example and each true class the probability of getting the example's label."""
    return np.where(labels[:, None] == np.arange(classes), 1 - error_rate, error_rate / (classes - 1))


def _estimate_error_rate(probabilities: np.ndarray, labels: Labels) -> float:
    """Estimate the fraction of wrong labels, from those that contradict each class's most confident predictions."""
    predictions = np.argmax(probabilities, axis=1)
    confidence = np.max(probabilities, axis=1)
    is_confident = np.zeros(len(labels), bool)
    for predicted_class in np.unique(predictions):
        members = predictions == predicted_class
        is_confident[members] = confidence[members] >= np.quantile(confidence[members], 1 - _CONFIDENT_FRACTION)

    error_count = np.sum(predictions[is_confident] != labels[is_confident])
    rate = (error_count + 0.5) / (is_confident.sum() + 1)  # half an error more keeps it positive
    classes = probabilities.shape[1]
    return float(min(rate, 0.9 * (1 - 1 / classes)))  # at 1 − 1/classes the labels would say nothing


def fit_label_noise_model(
    rows: Rows,
    labels: Labels,
    trusted_rows: Rows,
    trusted_labels: Labels,
    trusted_folds: Labels,
    rng: np.random.Generator,
) -> RandomNoise | None:
    """Weigh each example by the posterior probability that its label is right, if errors are random.

    The probabilities come from softmax regressions that did not see the example. The trusted rows have correct labels,
    and `trusted_folds` splits them for cross-validation. Return the weights, a final model of all rows, and three
    accuracies on the trusted rows: of the noise-aware model, of a plain one, and of models of the trusted rows alone.

    Return None if there are too few examples, or if the trusted rows show that some labels are wrong systematically.
    """
    # Append a column of ones for the bias. The plain model takes all labels to be right.
    rows, trusted_rows = (np.column_stack([part, np.ones(len(part), part.dtype)]) for part in (rows, trusted_rows))
    classes = int(labels.max()) + 1
    zero_model = np.zeros((rows.shape[1], classes))
    folds = rng.permutation(len(labels)) % _NUM_FOLDS
    plain_model = _fit_softmax(rows, np.eye(classes)[labels], _FIXED_PENALTY, zero_model)
    if len(rows) < 2 * _NUM_FOLDS:
        return None

    # Choose the penalty and the error rate by cross-validation. `best.steps` numbers the penalty from 1, and
    # `best.chances` has each example's held-out class probabilities.
    trusted_likelihoods = np.eye(classes)[trusted_labels]
    best = _cross_validate(rows, labels, folds, trusted_rows, trusted_likelihoods)
    penalty = _PENALTIES[best.steps - 1]
    likelihoods = _compute_likelihoods(labels, classes, best.rate)

    # Fit a model without the trusted rows, so that they can test it. Skip the test if the user has stopped the run.
    examples_only_model = _fit_softmax(rows, likelihoods, penalty, plain_model)
    trusted_predictions = _predict_classes(trusted_rows, examples_only_model)
    example_predictions = np.argmax(best.chances, axis=1)
    if not current_stop_reason() and _has_systematic_errors(
        example_predictions, labels, trusted_predictions, trusted_labels, classes
    ):
        return None

    def measure_accuracy(predictions: Labels) -> float:
        return float(np.mean(predictions == trusted_labels))

    # By Bayes' rule, the posterior of a class is proportional to its probability times the label's likelihood.
    joint = best.chances * likelihoods
    all_likelihoods = np.vstack([likelihoods, trusted_likelihoods])
    return RandomNoise(
        weights=joint[np.arange(len(labels)), labels] / joint.sum(axis=1),
        model=_fit_softmax(np.vstack([rows, trusted_rows]), all_likelihoods, penalty, examples_only_model),
        accuracy=measure_accuracy(trusted_predictions),
        plain_accuracy=measure_accuracy(_predict_classes(trusted_rows, plain_model)),
        trusted_accuracy=measure_accuracy(_predict_by_other_folds(trusted_rows, trusted_likelihoods, trusted_folds)),
        steps=_LBFGS_STEPS,
    )


def _cross_validate(
    rows: Rows, labels: Labels, folds: Labels, trusted_rows: Rows, trusted_likelihoods: np.ndarray
) -> _Validated:
    """Lower the ridge penalty while the held-out likelihood of the labels rises, and estimate their error rate.

    Return the result for the best penalty: each fold's model, the error `rate`, the held-out class probabilities
    (`chances`), the mean log-`likelihood`, and in `steps` the number of that penalty, counted from 1.
    """
    classes = trusted_likelihoods.shape[1]

    # Each fold's model also sees the trusted rows: where nearly half of the labels are wrong, these say the most.
    training_rows = [np.vstack([rows[folds != fold], trusted_rows]) for fold in range(_NUM_FOLDS)]

    def try_penalty(best: _Validated, step: int) -> _Validated:
        """Refit each fold's model with the penalty number `step`, and keep the result if it is better."""
        models = []
        probabilities = np.empty((len(rows), classes))
        for fold, start in enumerate(best.models):
            likelihoods = np.vstack(
                [_compute_likelihoods(labels[folds != fold], classes, best.rate), trusted_likelihoods]
            )
            model = _fit_softmax(training_rows[fold], likelihoods, _PENALTIES[step - 1], start)
            probabilities[folds == fold] = _predict_probabilities(rows[folds == fold], model)
            models.append(model)

        rate = _estimate_error_rate(probabilities, labels)
        log_likelihood = np.mean(np.log(np.sum(probabilities * _compute_likelihoods(labels, classes, rate), axis=1)))
        if log_likelihood <= best.likelihood:
            return best  # its count of steps has not grown, which ends the loop
        return _Validated(models, rate, probabilities, float(log_likelihood), step)

    zero_model = np.zeros((rows.shape[1], classes))
    return run_host_loop(
        "example_weights",
        _Validated(
            [zero_model] * _NUM_FOLDS, _INITIAL_ERROR_RATE, _predict_probabilities(rows, zero_model), -np.inf, 0
        ),
        try_penalty,
        len(_PENALTIES),
        count=lambda best: best.steps,
        compute_metrics=lambda best: {"value": -best.likelihood},
        get_point=lambda best: best.chances,
    ).state


def _predict_by_other_folds(rows: Rows, likelihoods: np.ndarray, folds: Labels) -> Labels:
    """Predict the class of each row by a model of the rows in the other folds alone."""
    zero_model = np.zeros((rows.shape[1], likelihoods.shape[1]))
    predictions = np.empty(len(rows), int)
    for fold in np.unique(folds):
        is_held_out = folds == fold
        model = _fit_softmax(rows[~is_held_out], likelihoods[~is_held_out], _FIXED_PENALTY, zero_model)
        predictions[is_held_out] = _predict_classes(rows[is_held_out], model)
    return predictions


def _has_systematic_errors(
    predictions: Labels, labels: Labels, trusted_predictions: Labels, trusted_labels: Labels, classes: int
) -> bool:
    """Test whether some class is mislabeled systematically, by the confusion matrices of examples and of trusted rows.

    Entry (c, k) of a confusion matrix counts the rows with the label c that a model predicts as class k. There are two
    signs of systematic errors, and either is enough.
    """

    def count_confusions(given: Labels, predicted: Labels) -> np.ndarray:
        return np.bincount(given * classes + predicted, minlength=classes**2).reshape(classes, classes)

    confusion = count_confusions(labels, predictions)
    trusted_confusion = count_confusions(trusted_labels, trusted_predictions)
    trusted_totals = trusted_confusion.sum(axis=1, keepdims=True)

    # First: the trusted rows of c are taken for another class significantly more often than the examples labeled c are.
    # This is a one-sided binomial test against the examples' smoothed rates.
    expected_rates = (confusion + 1 / classes) / (confusion.sum(axis=1, keepdims=True) + 1)
    p_values = scipy.special.bdtrc(trusted_confusion - 1, trusted_totals, expected_rates)  # P(count ≥ observed)
    is_significant = p_values[~np.eye(classes, dtype=bool)] < _SYSTEMATIC_P_VALUE

    # Second: another class is predicted for most trusted rows of c, and more often than c for the examples labeled c.
    is_taken_over = (2 * trusted_confusion > trusted_totals) & (confusion > np.diag(confusion)[:, None])
    return bool(is_taken_over.any() or is_significant.any())
