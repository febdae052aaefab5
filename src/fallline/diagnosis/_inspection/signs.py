"""The signs of faults that the checks return: a finding, how certain it is, and the remedy that a trial can apply."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

from jaxtyping import PyTree

from ..result import Finding
from .graph import Node, Trace

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

INSPECTION_SOURCE = "the inspection of one pass"
EditKind = Literal["skip", "align", "log_softmax", "last axis", "only"]


class OperationEdit(NamedTuple):
    """A change of one operation of a pass: of all operations named `op`, the one with this `occurrence_index`, from 0.

    - "skip" replaces its result by its first operand.
    - "align" gives its second operand the shape of the first.
    - "log_softmax" applies that function to its first operand.
    - "last axis" makes a softmax normalize the last axis.
    - "only" makes its result the loss.

    In JAX the operations with the `further_indices` change too.
    """

    op: str
    occurrence_index: int
    change: EditKind
    further_indices: tuple[int, ...] = ()


class Remedy(NamedTuple):
    """One change of the training, which a trial can apply. `name` completes the sentence "the loss is lower …"."""

    name: str
    edit: OperationEdit | None = None  # changes the pass
    transform_batches: Callable[[list[PyTree]], list[PyTree]] | None = None  # changes the list of batches
    flag_to_toggle: tuple[str, str] | None = None  # the name of a layer, and a flag of it that is inverted
    extra_parameters: tuple[Tensor, ...] = ()  # are trained as well
    changes_loss_unit: bool = False
    changes_architecture: bool = False  # which may be a design, so the remedy counts only beside another finding


class FaultSign(NamedTuple):
    """A sign that `is_certain` is a fault in any training. Others count if their remedy helps or nothing learns.

    The parameters in `frozen_names` are frozen on purpose if the sign is no fault. Unless it `is_note`, a sign is so
    common in sound training runs that it is shown only once it counts. Unless it `can_explain_stall`, a run that
    learns nothing does not make it count. It also counts if the trials end in the finding that it `masquerades_as`.
    """

    finding: Finding
    is_certain: bool = True
    remedy: Remedy | None = None
    frozen_names: tuple[str, ...] = ()
    is_note: bool = True
    forbids_all_clear: bool = False
    can_explain_stall: bool = True
    masquerades_as: str | None = None

    def with_sentence(self, sentence: str) -> FaultSign:
        """Return the same sign with another statement of its evidence."""
        return self._replace(finding=dataclasses.replace(self.finding, sentence=sentence))


def make_fault_sign(
    name: str, sentence: str, advice: str, location: str = "", *, is_certain: bool = True, remedy: Remedy | None = None
) -> FaultSign:
    """Return the sign of a fault that is present or not, so that its finding has no value and no threshold."""
    return FaultSign(Finding(name, sentence, advice, 1.0, 1.0, INSPECTION_SOURCE, location), is_certain, remedy)


def make_warning_sign(
    name: str, sentence: str, advice: str, location: str = "", *, is_certain: bool = False
) -> FaultSign:
    """Return a sign that forbids the all-clear, even if it is too weak for a finding."""
    return make_fault_sign(name, sentence, advice, location, is_certain=is_certain)._replace(forbids_all_clear=True)


def make_operation_edit(nodes: list[Node], node: Node, change: EditKind) -> OperationEdit:
    """Return the edit of one of a trace's `nodes`, which is identified by how many of its kind come before it."""
    number = sum(earlier.op == node.op for earlier in nodes[: node.index])
    return OperationEdit(node.op, number, change)


def make_skip_remedy(trace: Trace, node: Node) -> Remedy:
    return Remedy(f"without the {node}", make_operation_edit(trace.nodes, node, "skip"))
