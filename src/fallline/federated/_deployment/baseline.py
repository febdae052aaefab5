"""Whether the model of a real federation beats the best constant prediction by more than chance.

The constant is fitted as in `_training/constant_fit.py`, but to inputs of 1, since no party knows the mean input. Each
node first fits a constant of its own to the very rows that test the model. No common constant is better on these rows,
so most runs need nothing more. Otherwise the server fits the common constant from the nodes' gradients.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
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
    SPREAD_ROWS,
    choose_fitted_arrays,
    count_affordable_evaluations,
    fit_constant,
)
from .agreement import Agreement, NodeMessage
from .messenger import Messenger
from .replies import as_number
from .site import Site

_ROUNDING = 1e-5  # Losses that differ by a smaller fraction are equal in float32.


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
    return sum(messenger.sizes) * fraction >= MIN_HELD_OUT_ROWS * (1 - fraction)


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
        self._batches = site.sample_batches(is_held_out=is_held_out)
        self._single_rows = site.sample_batches(is_held_out=is_held_out, single_rows=SPREAD_ROWS)
        self._sizes = [count_rows(batch) for batch in self._batches]

    def compare(self, model: PyTree, statistics: PyTree) -> dict[str, object]:
        """Report the losses of the model and of the node's own best constant, or nothing if none can be fitted."""
        if not self._batches:
            return {}
        agreement = self._agreement
        is_large = _is_large(model)
        training_batches = agreement.rounds * get_base_method(agreement.method).local_steps if is_large else 0
        max_evaluations = count_affordable_evaluations(training_batches / len(self._batches), is_large=is_large)
        starts = _select_fitted(agreement.x), _select_fitted(model)

        reports = []
        for candidate in range(len(self._site.replace_inputs(self._batches[0]))):
            objective = functools.partial(self._differentiate, candidate)
            try:
                fitted = fit_constant(objective, *starts, max_evaluations, is_large=is_large)
            except Exception:  # The user's loss may have no derivative, or refuse inputs of 1 in any way.
                return {}
            if fitted is None:
                return {}
            reports.append(self._describe(candidate, fitted))
        if not reports:
            return {}

        losses = [self._site.compute_batch_loss(model, batch, statistics) for batch in self._batches]
        return max(reports, key=lambda report: report["constant"]) | {
            "sample_loss": float(np.average(losses, weights=self._sizes)),
            "has_classes": has_class_targets(self._site.list_columns()),
        }

    def answer(self, message: NodeMessage) -> NodeMessage:
        """Answer with the loss and the gradient of the server's constant."""
        fitted = message.unpack(_select_fitted(self._agreement.x))
        candidate = message.header["candidate"]
        _, gradient = self._differentiate(candidate, fitted)
        return NodeMessage.pack(gradient, **self._describe(candidate, fitted))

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

    def _describe(self, candidate: int, fitted: list[np.ndarray]) -> dict[str, float]:
        """Return a constant's mean loss, the standard deviation of its losses over the rows, and their number."""
        model = self._build_model(fitted)
        statistics = self._agreement.user_model.statistics

        def evaluate(batches: list[PyTree]) -> np.ndarray:
            replaced = (self._site.replace_inputs(batch)[candidate] for batch in batches)
            return np.array([self._site.compute_batch_loss(model, batch, statistics) for batch in replaced])

        spread = np.std(evaluate(self._single_rows))
        constant = np.average(evaluate(self._batches), weights=self._sizes)
        return {"constant": float(constant), "spread": float(spread), "rows": sum(self._sizes), "candidate": candidate}


def explain_missing_gain(messenger: Messenger, answers: Mapping[int, NodeMessage]) -> tuple[str, ...]:
    """Return a sentence if chance explains the model's gain on a constant, from the `answers` to the message `end`."""
    weights = messenger.party.problem.weights
    losses = {client: answer.header.get("sample_loss") for client, answer in answers.items() if weights[client] > 0}
    reports = _read_reports(answers, losses)
    if not reports:
        return ()
    headers = [answers[client].header for client in reports]
    has_loaders = any(header.get("has_loader") for header in headers)
    is_held_out = has_enough_held_out_rows(messenger) and not has_loaders
    is_personal = any(header.get("is_personal") for header in headers)
    has_classes = all(header.get("has_classes") for header in headers)
    candidate = int(any(header.get("candidate") for header in headers))
    shapes = [leaf.shape for leaf in jax.tree.leaves(messenger.state.x)]
    copies = len(reports) if is_personal else 1
    training_rows = sum(messenger.sizes[client] for client in reports)

    def explain(report: _Report) -> tuple[str, ...]:
        if is_held_out:
            gains = None, Gain(report.loss, report.constant, max(min(report.rows, MAX_FITTED_ROWS), MIN_HELD_OUT_ROWS))
        else:
            gains = Gain(report.loss, report.constant, max(training_rows, report.rows, 2)), None
        spread = np.nan if has_loaders else report.spread  # A few batches may by chance have the same loss.
        return explain_chance_gain(*gains, shapes, copies, spread, has_classes=has_classes)

    failures = explain(_pool(reports))
    if not failures:
        return ()

    initial = _select_fitted(messenger.agreement.x)
    trained = _select_fitted(messenger.state.x)

    def ask(fitted: list[np.ndarray]) -> tuple[_Report, list[np.ndarray]]:
        """Pool the nodes' reports on a common constant, and their gradients."""
        message = NodeMessage.pack(fitted, kind="constant", candidate=candidate, is_held_out=is_held_out)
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
        return report.spread > _ROUNDING * abs(report.constant)

    try:
        if not any(has_targets(start) for start in (initial, trained)):
            return ()
        if is_personal:  # Personal models would beat a common constant by only knowing their nodes.
            return failures
        max_evaluations = count_affordable_evaluations(math.inf, is_large=False)
        is_large = _is_large(messenger.state.x)
        fitted = fit_constant(value_and_gradient, initial, trained, max_evaluations, is_large=is_large)
        return failures if fitted is None else explain(ask(fitted)[0])
    except InputError:  # A node has left, so the nodes' own constants are all that is known.
        return failures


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
