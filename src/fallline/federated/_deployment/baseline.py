"""Whether the model of a real federation beats the best constant prediction by more than chance.

The constant is fitted as in `_training/constant_fit.py`, but to inputs of 1, since no party knows the mean input. Each
node first fits a constant of its own to the very rows that test the model. No common constant is better on these rows,
so most runs need nothing more. Otherwise the server fits the common constant from the nodes' gradients.

A node that cannot fit a constant reports the model's best loss with the input of one row in all rows. For
the common constant, it estimates the gradient of a loss without a derivative by finite differences.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.errors import InputError
from .._modules.loss import LARGE_MODEL_PARAMETERS, count_rows
from .._modules.methods import get_base_method
from .._modules.party import ModuleSite
from .._training.assessment import MIN_HELD_OUT_ROWS, Gain, explain_chance_gain, has_class_targets
from .._training.constant_fit import (
    MAX_FITTED_ROWS,
    ROUNDING,
    SPREAD_ROWS,
    TRIED_INPUTS,
    choose_fitted_arrays,
    count_affordable_evaluations,
    fit_constant,
    flatten_arrays,
    repeat_row,
    unflatten_arrays,
)
from .._training.extrapolation import TRIAL_COUNT, compute_trial_losses, explain_unfinished_fit
from .._training.idle_rows import TrialModel
from .._training.shuffling import UNMEASURED, ShuffleTest, Unshuffled, run_shuffle_test
from .agreement import Agreement, NodeMessage
from .messenger import Messenger
from .replies import as_number
from .site import MIN_REPORTED_ROWS, Site

_DIFFERENCE_DIRECTIONS = 64  # A constant has only as many degrees of freedom as the model has outputs.
_DIFFERENCE_STEP = 1e-2  # about the cube root of the precision of float32
_STANDARD_ERRORS = 2  # by which the mean losses of two samples may differ
_SHUFFLE_FIELDS = "unshuffled_loss", "shuffled_loss", "shuffled_deviation", "rows"
_TOO_FEW_ROWS = (
    f"the gain on a constant prediction was not measured, since no node has {MIN_REPORTED_ROWS} rows for it: give the "
    "nodes more rows, or test the model on rows of your own"
)


class _Report(NamedTuple):
    """The mean losses of the model and of a constant on some rows, and the standard deviation of the latter."""

    loss: float
    constant: float
    spread: float
    rows: float


def may_compare(agreement: Agreement) -> bool:
    """Whether nodes tell anything about a constant. They release nothing further in a private run."""
    return agreement.is_evaluated and not agreement.method.is_private


def has_enough_held_out_rows(messenger: Messenger) -> bool:
    """Whether the held-out rows can test the model. Otherwise the training rows do."""
    fraction = messenger.agreement.held_out
    rows = np.array(messenger.sizes) * fraction / (1 - fraction)
    return bool(rows[rows >= MIN_REPORTED_ROWS].sum() >= MIN_HELD_OUT_ROWS)


def _select_fitted(model: PyTree) -> list[np.ndarray]:
    """Return the arrays of a model, or of its gradient, that the fit of a constant changes."""
    leaves = jax.tree.leaves(model)
    return [np.asarray(arrays.to_numpy(leaves[i])) for i in choose_fitted_arrays([leaf.shape for leaf in leaves])]


def _is_large(model: PyTree) -> bool:
    return sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(model)) >= LARGE_MODEL_PARAMETERS


class NodeBaseline:
    """The losses of constant predictions on a sample of a node's rows, which are held out if `is_held_out`."""

    def __init__(self, agreement: Agreement, site: Site | ModuleSite, *, is_held_out: bool):
        self._agreement = agreement
        self._site = site
        self._is_held_out = is_held_out
        self._batches = site.sample_batches(is_held_out=is_held_out)
        self._sizes = [count_rows(batch) for batch in self._batches]

    def compare(self, model: PyTree, statistics: PyTree) -> dict[str, object]:
        """Report the losses of the model and of the node's own best constant, unless the rows are too few."""
        if sum(self._sizes) < MIN_REPORTED_ROWS:
            return {"has_few_rows": True}
        report = self._compare_with_constant(model, statistics)
        header: dict[str, object] = {
            **report,
            "sample_loss": self._mean_loss(model, statistics, self._batches),
            "is_held_out": self._is_held_out,
            "has_loader": self._site.has_loader,
            "has_classes": has_class_targets(self._site.list_columns()),
        }
        has_targets = bool(report) and report["spread"] > ROUNDING * abs(report["constant"])
        if has_targets:
            return header

        test = self._test_by_shuffling(model, statistics)
        if isinstance(test, Unshuffled):
            header["centered_loss"] = test.constant
        else:
            header |= dict(zip(_SHUFFLE_FIELDS, (*test, sum(self._sizes)), strict=True))
        on_training_rows = NodeBaseline(self._agreement, self._site, is_held_out=False)
        return header | on_training_rows._extrapolate(model, statistics, test)

    def _test_by_shuffling(self, model: PyTree, statistics: PyTree) -> ShuffleTest | Unshuffled:
        """Run the permutation test, unless the model needs none."""
        with contextlib.suppress(Exception):  # The loss may refuse changed rows in any way.
            return run_shuffle_test(
                self._batches,
                None,
                model,
                functools.partial(self._mean_loss, model, statistics),
                lambda x, row: self._site.compute_batch_loss(x, row, self._agreement.user_model.statistics),
            )
        return UNMEASURED

    def _extrapolate(self, model: PyTree, statistics: PyTree, test: ShuffleTest | Unshuffled) -> dict[str, object]:
        """Report the losses of the trial models, unless the rows are too few."""
        if sum(self._sizes) < MIN_REPORTED_ROWS:
            return {"has_few_rows": True}

        def compute_loss(trial: TrialModel) -> float:
            return self._mean_loss(trial(self._agreement.x, model), statistics, self._batches)

        shapes = [array.shape for array in jax.tree.leaves(model)]
        return {"trial_losses": compute_trial_losses(compute_loss, test, shapes)}

    def _compare_with_constant(self, model: PyTree, statistics: PyTree) -> dict[str, float]:
        """Describe the node's own best constant. The report is empty if there is none."""
        agreement = self._agreement
        candidates = range(len(self._site.replace_inputs(self._batches[0])))
        is_large = _is_large(model)
        training_batches = agreement.rounds * get_base_method(agreement.method).local_steps if is_large else 0
        max_evaluations = count_affordable_evaluations(training_batches / len(self._batches), is_large=is_large)
        starts = _select_fitted(agreement.x), _select_fitted(model)

        def measure(candidate: int) -> dict[str, float]:
            objective = functools.partial(self._differentiate, candidate)
            fitted = None
            with contextlib.suppress(Exception):  # The loss may have no derivative, or refuse inputs of 1 in any way.
                fitted = fit_constant(objective, *starts, max_evaluations, is_large=is_large)
            if fitted is not None:
                return self._describe_fitted(candidate, fitted)
            return self._try_own_inputs(candidate, model, statistics) | {"is_final": self._is_flat(candidate, model)}

        try:
            return max(map(measure, candidates), key=lambda report: report["constant"], default={})
        except Exception:  # The loss may refuse any constant input.
            return {}

    def answer(self, message: NodeMessage) -> NodeMessage:
        """Answer with the loss and the gradient of the server's constant."""
        if sum(self._sizes) < MIN_REPORTED_ROWS:
            raise InputError("kind", got="constant", expected="no such request, since so few rows must stay secret")
        fitted = message.unpack(_select_fitted(self._agreement.x))
        candidate = message.header["candidate"]
        return NodeMessage.pack(self._find_gradient(candidate, fitted), **self._describe_fitted(candidate, fitted))

    def _find_gradient(self, candidate: int, fitted: list[np.ndarray]) -> list[np.ndarray]:
        """Return a constant's gradient. Without a derivative, it is projected on a subspace that all nodes share."""
        if self._agreement.method.differentiates:
            return self._differentiate(candidate, fitted)[1]
        batches = [self._site.replace_inputs(batch)[candidate] for batch in self._batches]
        point = flatten_arrays(fitted)

        def value(point: np.ndarray) -> float:
            model = self._build_model(unflatten_arrays(point, fitted))
            return self._mean_loss(model, self._agreement.user_model.statistics, batches)

        shape = point.size, min(point.size, _DIFFERENCE_DIRECTIONS)
        basis, _ = np.linalg.qr(np.random.default_rng(0).standard_normal(shape))
        differences = [value(point + step) - value(point - step) for step in _DIFFERENCE_STEP * basis.T]
        return unflatten_arrays(basis @ differences / (2 * _DIFFERENCE_STEP), fitted)

    def _is_flat(self, candidate: int, model: PyTree) -> bool:
        """Whether the loss gives the fit of a common constant no direction, as a count of errors does not."""
        try:
            return not any(map(np.any, self._find_gradient(candidate, _select_fitted(model))))
        except Exception:  # The user's loss may refuse inputs of 1 in any way.
            return True

    def _build_model(self, fitted: list[np.ndarray]) -> PyTree:
        leaves, structure = jax.tree.flatten(self._agreement.x)
        for i, array in zip(choose_fitted_arrays([leaf.shape for leaf in leaves]), fitted, strict=True):
            leaves[i] = arrays.convert_like(array, leaves[i])
        return jax.tree.unflatten(structure, leaves)

    def _differentiate(self, candidate: int, fitted: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        """Return a constant's loss and gradient. `candidate` numbers the arrays that may hold the inputs."""
        model = self._build_model(fitted)
        mean_value = 0.0
        mean_gradient = [np.zeros_like(array) for array in fitted]
        for batch, size in zip(self._batches, self._sizes, strict=True):
            value, gradient = self._site.differentiate(model, self._site.replace_inputs(batch)[candidate])
            weight = size / sum(self._sizes)
            mean_value += weight * value
            for total, part in zip(mean_gradient, _select_fitted(gradient), strict=True):
                total += weight * part
        return mean_value, mean_gradient

    def _mean_loss(self, model: PyTree, statistics: PyTree, batches: Iterable[PyTree]) -> float:
        losses = [self._site.compute_batch_loss(model, batch, statistics) for batch in batches]
        return float(np.average(losses, weights=self._sizes))

    def _try_own_inputs(self, candidate: int, model: PyTree, statistics: PyTree) -> dict[str, float]:
        """Describe the best of the model's predictions for some rows, as a constant that needs no fit."""

        def replace(row: int, batch: PyTree) -> PyTree:
            def repeat(ones: PyTree, array: PyTree, source: PyTree) -> PyTree:
                return array if ones is array else repeat_row(source, row, array.shape)

            return jax.tree.map(repeat, self._site.replace_inputs(batch)[candidate], batch, self._batches[0])

        transforms = [functools.partial(replace, row) for row in range(min(TRIED_INPUTS, self._sizes[0]))]
        best = min(transforms, key=lambda transform: self._mean_loss(model, statistics, map(transform, self._batches)))
        return self._describe(candidate, model, statistics, best)

    def _describe_fitted(self, candidate: int, fitted: list[np.ndarray]) -> dict[str, float]:
        model = self._build_model(fitted)
        statistics = self._agreement.user_model.statistics
        return self._describe(candidate, model, statistics, lambda batch: self._site.replace_inputs(batch)[candidate])

    def _describe(
        self, candidate: int, model: PyTree, statistics: PyTree, transform: Callable[[PyTree], PyTree]
    ) -> dict[str, float]:
        """Return a constant's mean loss, the standard deviation of its losses over the rows, and their number."""
        rows = sum(self._sizes)

        # If the deviation left out only a few rows of the mean, the two together would tell of these.
        count = rows if rows < SPREAD_ROWS + MIN_REPORTED_ROWS else SPREAD_ROWS
        single_rows = self._site.sample_batches(is_held_out=self._is_held_out, single_rows=count)
        spread = np.std([self._site.compute_batch_loss(model, transform(row), statistics) for row in single_rows])
        constant = self._mean_loss(model, statistics, map(transform, self._batches))
        if self._site.has_loader:  # Its batches may be tiny, so the node tells only whether their losses differ.
            spread = abs(constant) * (spread > ROUNDING * abs(constant))
        return {"constant": constant, "spread": float(spread), "rows": rows, "candidate": candidate}


def explain_missing_gain(messenger: Messenger, answers: Mapping[int, NodeMessage]) -> tuple[str, ...]:
    """Return a sentence if chance explains the model's gain on a constant, from the `answers` to the message `end`."""
    weights = messenger.party.problem.weights
    losses = {client: answer.header.get("sample_loss") for client, answer in answers.items() if weights[client] > 0}
    reports = _read_reports(answers, losses)
    if not reports:
        return _explain_shuffle_tests(messenger, {client: answers[client].header for client in losses})
    headers = [answers[client].header for client in reports]
    has_loaders = any(header.get("has_loader") for header in headers)
    is_held_out = all(header.get("is_held_out") for header in headers)
    is_personal = any(header.get("is_personal") for header in headers)
    has_classes = all(header.get("has_classes") for header in headers)
    candidate = _choose_candidate(headers)
    shapes = [leaf.shape for leaf in jax.tree.leaves(messenger.state.x)]
    copies = len(reports) if is_personal else 1
    sizes = [messenger.sizes[client] for client in reports]  # A loader without a length counts as one row.
    fraction = 0 if has_loaders else messenger.agreement.held_out
    held_out_rows = sum(sizes) * fraction / (1 - fraction)
    held_out_loss = float(np.average(np.array([as_number(h.get("loss")) for h in headers], float), weights=sizes))

    def explain(report: _Report) -> tuple[str, ...]:
        training = None if is_held_out else Gain(report.loss, report.constant, sum(sizes))
        held_out = None
        if is_held_out:
            held_out = Gain(report.loss, report.constant, min(report.rows, MAX_FITTED_ROWS))
        elif fraction:  # The nodes are small, so the constant's loss is known only on other rows than the model's.
            error = report.spread * math.sqrt(1 / held_out_rows + 1 / report.rows)
            held_out = Gain(held_out_loss, report.constant, held_out_rows, _STANDARD_ERRORS * error)
        spread = np.nan if has_loaders else report.spread  # A few batches may by chance have the same loss.
        return explain_chance_gain(training, held_out, shapes, copies, spread, has_classes=has_classes)

    failures = explain(_pool(reports))
    if not failures or all(header.get("is_final") for header in headers):
        return failures

    initial = _select_fitted(messenger.agreement.x)
    trained = _select_fitted(messenger.state.x)

    def ask(fitted: list[np.ndarray]) -> tuple[_Report, list[np.ndarray]]:
        """Pool the nodes' reports on a common constant, and their gradients."""
        message = NodeMessage.pack(
            fitted, kind="constant", candidate=candidate, is_held_out=has_enough_held_out_rows(messenger)
        )
        replies = messenger.send_to_clients(message, list(reports))
        gradients = [messenger.unpack_client_arrays(client, reply, initial) for client, reply in replies.items()]
        common = _read_reports(replies, losses)
        if len(common) < len(reports) or any(gradient is None for gradient in gradients):
            raise InputError("answers", got=len(common), expected="one from each node, for losses that compare")
        rows = [report.rows for report in common.values()]
        return _pool(common), [np.average(parts, axis=0, weights=rows) for parts in zip(*gradients, strict=True)]

    def value_and_gradient(fitted: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        report, gradient = ask(fitted)
        return report.constant, gradient

    def has_targets(fitted: list[np.ndarray]) -> bool:
        """Whether the rows differ in a constant's loss. Those of an autoencoder do not, since it has no targets."""
        report, _ = ask(fitted)
        return report.spread > ROUNDING * abs(report.constant)

    try:
        if not any(has_targets(start) for start in (initial, trained)):
            return _explain_shuffle_tests(messenger, dict(zip(reports, headers, strict=True)))
        if is_personal:  # Personal models would beat a common constant by only knowing their nodes.
            return failures
        max_evaluations = count_affordable_evaluations(math.inf, is_large=False)
        is_large = _is_large(messenger.state.x)
        fitted = fit_constant(value_and_gradient, initial, trained, max_evaluations, is_large=is_large)
        return failures if fitted is None else explain(ask(fitted)[0])
    except InputError:  # A node has left, so the nodes' own constants are all that is known.
        return failures


def _explain_shuffle_tests(messenger: Messenger, headers: Mapping[int, Mapping[str, object]]) -> tuple[str, ...]:
    """Pool the nodes' permutation tests and extrapolations, and return a sentence if either fails."""
    tested = [header for header in headers.values() if not header.get("has_few_rows")]
    if not tested:
        return (_TOO_FEW_ROWS,)
    trial_losses = _pool_trial_losses(headers, messenger.party.problem.weights)
    if all("centered_loss" in header for header in tested):
        constants = np.array([as_number(header["centered_loss"]) for header in tested], float)
        return explain_unfinished_fit(trial_losses, Unshuffled(float(constants.min())))

    numbers = np.array([[as_number(header.get(name)) for name in _SHUFFLE_FIELDS] for header in tested], float)
    losses, shuffled_losses, deviations, rows = numbers[np.isfinite(numbers).all(1) & (numbers[:, -1] >= 1)].T
    test = UNMEASURED
    if rows.size:
        with np.errstate(over="ignore", invalid="ignore"):  # A node may report any float.
            weights = rows / rows.sum()
            test = ShuffleTest(weights @ losses, weights @ shuffled_losses, float(np.linalg.norm(weights * deviations)))

    shapes = [leaf.shape for leaf in jax.tree.leaves(messenger.state.x)]
    copies = len(tested) if any(header.get("is_personal") for header in tested) else 1
    is_held_out = all(header.get("is_held_out") for header in tested)
    failures = test.explain_failure(shapes, copies, sum(messenger.sizes[i] for i in headers), is_held_out=is_held_out)
    return failures or explain_unfinished_fit(trial_losses, test)


def _pool_trial_losses(headers: Mapping[int, Mapping[str, object]], weights: PyTree) -> list[float]:
    """Average the nodes' losses of the trial models as the training does. They are NaN if no node has sent all."""
    total = np.zeros(TRIAL_COUNT)
    total_weight = 0.0
    with np.errstate(over="ignore", invalid="ignore"):  # A node may report any float.
        for client, header in headers.items():
            losses = header.get("trial_losses")
            if isinstance(losses, list) and len(losses) == TRIAL_COUNT:
                total += float(weights[client]) * np.array([as_number(loss) for loss in losses], float)
                total_weight += float(weights[client])
        return (total / total_weight).tolist()


def _choose_candidate(headers: Iterable[Mapping[str, object]]) -> int:
    """Return the number of the array that most nodes take for the inputs."""
    votes = [as_number(header.get("candidate")) for header in headers]
    return max((int(vote) for vote in votes if vote is not None and math.isfinite(vote)), key=votes.count, default=0)


def _read_reports(answers: Mapping[int, NodeMessage], losses: Mapping[int, object]) -> dict[int, _Report]:
    """Join the model's `losses` with the answers about a constant, for the clients whose numbers are usable."""
    reports = {}
    for client, answer in answers.items():
        stated = losses.get(client), *(answer.header.get(name) for name in ("constant", "spread", "rows"))
        numbers = np.array([as_number(number) for number in stated], float)
        report = _Report(*numbers)
        if np.isfinite(numbers).all() and report.rows >= 1:
            reports[client] = report
    return reports


def _pool(reports: Mapping[int, _Report]) -> _Report:
    """Return the report for the rows of all nodes together."""
    losses, constants, spreads, rows = np.array(list(reports.values())).T
    with np.errstate(over="ignore", invalid="ignore"):  # A node may report any float.
        constant = np.average(constants, weights=rows)
        variance = np.average(spreads**2 + (constants - constant) ** 2, weights=rows)
        return _Report(np.average(losses, weights=rows), constant, np.sqrt(variance), rows.sum())
