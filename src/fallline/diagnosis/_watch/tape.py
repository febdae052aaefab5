"""The operations between a model's output and the loss, recorded so that the loss of another output can be computed."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...core.models._torch_devices import AutocastState, read_autocast, using_autocast
from ...core.models.tensors import import_torch, is_tensor, map_arrays
from .._inspection.torch_trace import find_user_line, is_in_place, is_inside_torch_transform, iterate_tensors

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

_MAX_OPERATIONS = 2000  # the tape keeps their tensors alive, and loss functions are far shorter
_ADDITION_OPS = ("add", "add_", "__add__", "__radd__", "__iadd__")
_SUBTRACTION_OPS = ("sub", "sub_", "__sub__", "__isub__")


class _Operation(NamedTuple):
    """A recorded call of PyTorch, the tensors that it has returned, and the user's line that made it."""

    function: Callable[..., object]
    args: tuple[object, ...]
    kwargs: dict[str, object]
    results: list[Tensor]
    source_line: str
    autocast: AutocastState

    @property
    def name(self) -> str:
        return getattr(self.function, "__name__", "")


class LossTerm(NamedTuple):
    """One summand of a loss, and the line that computes it."""

    value: Tensor
    source_line: str


def _split_into_terms(operation: str, operand_terms: list[list[LossTerm]], result: LossTerm) -> list[LossTerm]:
    """Return the summands of an operation's scalar `result`, given the list of summands of each operand.

    - (a + b) + c has the summands a, b and c.
    - a − (b + c) has the summands a, −b and −c.
    - f(a + b) has the summands k·a and k·b, where the factor k makes them add up to the result.
    - Any other result is a single summand.
    """
    all_terms = list(itertools.chain.from_iterable(operand_terms))
    if not all_terms:
        return [result]
    if operation in _ADDITION_OPS:
        return all_terms
    if operation in _SUBTRACTION_OPS and len(operand_terms) == 2:
        minuend, subtrahend = operand_terms
        return minuend + [LossTerm(-term.value, term.source_line) for term in subtrahend]

    operands_with_terms = [terms for terms in operand_terms if terms]
    is_function_of_one_sum = len(operands_with_terms) == 1 and len(all_terms) > 1
    if is_function_of_one_sum:
        factor = result.value / sum(term.value for term in all_terms)
        return [LossTerm(factor * term.value, term.source_line) for term in all_terms]
    return [LossTerm(result.value, all_terms[0].source_line)]


def _replay_operation(operation: _Operation, new_value_by_id: dict[int, Tensor]) -> list[Tensor]:
    """Repeat a recorded PyTorch call on new values of its arguments, and return the tensors that it produces.

    `new_value_by_id` maps the `id` of a recorded tensor to its new value. Other arguments keep their recorded values.
    """

    def substitute(_path: str, array: Tensor) -> Tensor:
        """Return an argument's new value. A constant tensor is copied, since the operation may write to it."""
        if id(array) in new_value_by_id:
            return new_value_by_id[id(array)]
        return array.clone() if is_tensor(array) else array

    args, kwargs = map_arrays(substitute, (operation.args, operation.kwargs))

    # Never overwrite a tensor that is still needed: drop `out=`, and give an in-place operation a copy.
    kwargs = {key: value for key, value in kwargs.items() if key != "out"}
    if is_in_place(operation.function, kwargs) and is_tensor(args[0]):
        args = (args[0].clone(), *args[1:])
    with using_autocast(operation.autocast):
        return _list_results(operation.name, args, operation.function(*args, **kwargs))


def _list_results(name: str, args: tuple[object, ...], result: object) -> list[Tensor]:
    """Return the tensors that an operation has produced. An assignment to entries produces its first argument."""
    return list(iterate_tensors([args[0] if name == "__setitem__" else result]))


class LossTape:
    """A handler for `intercept_calls` that records what is computed from the `outputs` of a model."""

    def __init__(self, outputs: Sequence[Tensor]):
        self.is_recording = True
        self._model_outputs = list(outputs)
        self._output_dependent_ids = set(map(id, outputs))  # of the outputs and all that is computed from them
        self._operations: list[_Operation] = []

    def __call__(self, function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Make a call of PyTorch, and record it if one of its arguments derives from the model's outputs."""
        result = function(*args, **kwargs)
        if self.is_recording and not is_inside_torch_transform() and len(self._operations) < _MAX_OPERATIONS:
            results = _list_results(getattr(function, "__name__", ""), args, result)
            if results and any(id(tensor) in self._output_dependent_ids for tensor in iterate_tensors((args, kwargs))):
                self._append(_Operation(function, args, kwargs, results, find_user_line(), read_autocast()))
        return result

    def _append(self, operation: _Operation) -> None:
        self._operations.append(operation)
        self._output_dependent_ids.update(map(id, operation.results))

    def record_model_call(
        self, function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object], output: object
    ) -> bool:
        """Record a further model's call as one operation. Return whether all its inputs derive from the first model."""
        input_ids = [id(tensor) for tensor in iterate_tensors((args, kwargs))]
        is_derived = bool(input_ids) and self._output_dependent_ids.issuperset(input_ids)
        self._append(
            _Operation(function, args, kwargs, list(iterate_tensors([output])), find_user_line(), read_autocast())
        )
        return is_derived

    def close(self, loss: Tensor) -> bool:
        """End the recording, and keep only the operations that lead to `loss`.

        Return whether the tape can be replayed: it has not overflowed, and the loss derives from the model's outputs.
        """
        self.is_recording = False
        is_complete = len(self._operations) < _MAX_OPERATIONS

        # Walk backward, and keep each operation that produces a needed tensor. Its arguments are then needed too.
        needed_ids = {id(loss)}
        needed_operations: list[_Operation] = []
        for operation in reversed(self._operations):
            if needed_ids.intersection(map(id, operation.results)):
                needed_operations.append(operation)
                needed_ids.update(map(id, iterate_tensors((operation.args, operation.kwargs))))

        self._operations = needed_operations[::-1]
        return is_complete and id(loss) in self._output_dependent_ids

    def replay_loss_and_terms(self, outputs: Sequence[Tensor], loss: Tensor) -> tuple[Tensor, list[LossTerm]]:
        """Repeat the recorded operations on new `outputs` of the model, and return the new loss and its summands.

        `loss` is the recorded loss tensor. Summands that do not depend on the model's outputs are left out.
        """
        # Both dictionaries have the `id` of a recorded tensor as their key.
        new_value_by_id = dict(zip(map(id, self._model_outputs), outputs, strict=True))
        summands_by_id: dict[int, list[LossTerm]] = {}

        for operation in self._operations:
            new_results = _replay_operation(operation, new_value_by_id)
            operand_summands = [summands_by_id.get(id(tensor), []) for tensor in iterate_tensors(operation.args)]
            for recorded_result, new_result in zip(operation.results, new_results, strict=True):
                new_value_by_id[id(recorded_result)] = new_result
                is_scalar = new_result.numel() == 1
                if is_scalar:
                    whole_result = LossTerm(new_result, operation.source_line)
                    summands = _split_into_terms(operation.name, operand_summands, whole_result)
                    summands_by_id[id(recorded_result)] = summands

        new_loss = new_value_by_id[id(loss)].to(import_torch().float32).mean()
        loss_summands = summands_by_id.get(id(loss), [])
        return new_loss, loss_summands
