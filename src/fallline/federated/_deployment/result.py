"""The result of a real federation, from the losses that the nodes report for the final model."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ...core.objectives.model_state import Statistics
from ...core.results.status import Status
from ...core.running.privacy import privacy_caveats
from ...distributed.diff2 import explain_unfinished_descent
from .._training.private_gain import NOT_COMPARED
from ..trained import Trained
from .agreement import NodeMessage
from .baseline import explain_missing_gain, may_compare
from .messenger import Messenger
from .replies import as_number
from .roster import NO_ANSWER

# A compromise between unlike clients can raise the losses of most, but a rise by more than this factor is a failure.
_MAX_OUTWEIGHED_RISE = 10.0


def build_result(
    messenger: Messenger,
    answers: Mapping[int, NodeMessage],
    running_statistics: Statistics | None,
    history: dict[str, np.ndarray],
    status: Status,
) -> Trained:
    """Build the result from the clients' `answers` to the message `end`."""
    agreement = messenger.agreement
    state = messenger.state
    initial_losses = np.array(messenger.initial_losses, float)
    reported = [as_number(answers.get(client, NO_ANSWER).header.get("loss")) for client in range(len(initial_losses))]
    final_losses = np.array(reported, float)

    # A NaN that a node has reported is a diverged loss, unlike the NaN that stands for a missing answer.
    has_reported = np.array([loss is not None for loss in reported])
    judged_losses = np.where(has_reported & np.isnan(final_losses), np.inf, final_losses)

    failure_reasons = [status.cause] if status.cause else []
    if agreement.is_evaluated and not _has_improved(initial_losses, judged_losses):
        failure_reasons.append("the nodes report no lower loss than at the start")
    if may_compare(agreement) and not failure_reasons:
        failure_reasons += explain_missing_gain(messenger, answers)
    if not agreement.is_evaluated:
        failure_reasons += explain_unfinished_descent(messenger.party.method, messenger.party.problem, state)
    if agreement.method.is_private and not failure_reasons:
        failure_reasons.append(NOT_COMPARED)

    nodes_used_own_statistics = running_statistics is not None and agreement.statistics == "local"
    nodes_used_own_models = any(answer.header.get("is_personal") for answer in answers.values())
    has_test_rows = bool(answers) and all(answer.header.get("is_tested") for answer in answers.values())

    model = agreement.user_model.export(state.x, running_statistics)
    return Trained(
        x=model,
        common=model,
        is_personal=False,  # Personal models stay with the nodes, so the result has only the common model.
        losses=final_losses,
        losses_before=initial_losses,
        is_tested=has_test_rows,
        left_out={client: count for client, count in enumerate(state.missed_requests.tolist()) if count},
        status=status,
        history=history,
        calls=state.calls,
        state=state,
        remarks=_list_remarks(messenger, are_losses_personal=nodes_used_own_models or nodes_used_own_statistics),
        shortfalls=tuple(failure_reasons),
        doubts=(*messenger.party.method.describe_doubts(), *dict.fromkeys(messenger.caveats)),  # without repetitions
        is_evaluated=agreement.is_evaluated,
    )


def _list_remarks(messenger: Messenger, *, are_losses_personal: bool) -> tuple[str, ...]:
    """Collect the sentences for the summary: on rejected nodes, the run's choices, the method and privacy.

    `are_losses_personal` says that the nodes have reported the losses of their own models, not of the common model.
    """
    agreement = messenger.agreement
    method = messenger.party.method
    remarks = list(messenger.roster.refusals)
    if are_losses_personal:
        remarks.append("the losses are those of the clients' own models, which stay with them")
    if messenger.step_size is not None:
        remarks.append(f"the step size is {messenger.step_size:.3g}, by short trials")
    if messenger.roster.reordered_nodes:
        remarks.append(f"the model takes the columns in the order {messenger.roster.data_description['columns']}")
    remarks += method.remarks(messenger.party.problem, messenger.state)

    # A fixed seed and reported losses both weaken a privacy guarantee.
    remarks += privacy_caveats(method, is_seeded=agreement.key is not None, is_evaluated=agreement.is_evaluated)
    return tuple(remarks)


def _has_improved(before: np.ndarray, after: np.ndarray) -> bool:
    """Whether the mean loss has fallen, among the clients with a finite initial loss and a known final one.

    One client's gain counts only up to a multiple of the others' initial losses, so that it cannot hide a divergence.
    """
    is_known = np.isfinite(before) & (after > -np.inf)
    if not is_known.any():
        return False
    before = before[is_known]
    with np.errstate(over="ignore", invalid="ignore"):  # a node may report any float
        gains = before - after[is_known]
        best = np.argmax(gains)
        others_rise = -np.delete(gains, best).sum()
        max_rise = _MAX_OUTWEIGHED_RISE * np.abs(np.delete(before, best)).sum()
    return bool(others_rise < gains[best] and others_rise <= max_rise)
