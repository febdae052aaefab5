"""The operations between a model's output and the loss, recorded so that the loss of another output can be computed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...core.models.tensors import import_torch, is_tensor, map_arrays
from .._inspection.torch_trace import find_user_line, is_inside_torch_transform, iterate_tensors

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

_MAX_OPERATIONS = 2000  # the tape keeps their tensors alive, and loss functions are far shorter
_ADDITION_OPS = ("add", "add_", "__add__", "__radd__", "__iadd__")
_SUBTRACTION_OPS = ("sub", "sub_", "__sub__", "__isub__")
_IN_PLACE_OPERATORS = ("__iadd__", "__isub__", "__imul__", "__itruediv__", "__setitem__")


class _Operation(NamedTuple):
    """A recorded call of PyTorch, the tensors that it has returned, and the user's line that made it."""

    function: Callable[..., object]
    args: tuple[object, ...]
    kwargs: dict[str, object]
    results: list[Tensor]
    source_line: str

    @property
    def name(self) -> str:
        return getattr(self.function, "__name__", "")

    @property
    def is_in_place(self) -> bool:
        """Whether the operation writes to its first argument, as `+=`, `add_` and `relu(inplace=True)` do."""
        has_trailing_underscore = self.name.endswith("_") and not self.name.endswith("__")
        return self.name in _IN_PLACE_OPERATORS or has_trailing_underscore or bool(self.kwargs.get("inplace"))


class LossTerm(NamedTuple):
    """One summand of a loss, and the line that computes it."""

    value: Tensor
    source_line: str


def _split_into_terms(operation: str, operand_terms: list[list[LossTerm]], result: LossTerm) -> list[LossTerm]:
    """Return the summands of an operation's scalar `result`, given the summands of each of its operands.

    A sum joins those of its operands, and a difference negates those of the second. Any other function of a single sum
    rescales its summands so that they add up to the result. In all other cases the result is a single term.
    """
    terms = [term for terms in operand_terms for term in terms]
    if operation in _ADDITION_OPS and terms:
        return terms
    if operation in _SUBTRACTION_OPS and len(operand_terms) == 2 and terms:
        minuend, subtrahend = operand_terms
        return minuend + [LossTerm(-term.value, term.source_line) for term in subtrahend]

    operands_with_terms = sum(map(bool, operand_terms))
    if len(terms) > 1 and operands_with_terms == 1:
        factor = result.value / sum(term.value for term in terms)
        return [LossTerm(factor * term.value, term.source_line) for term in terms]
    return [LossTerm(result.value, terms[0].source_line if terms else result.source_line)]


def _list_results(name: str, args: tuple[object, ...], result: object) -> list[Tensor]:
    """Return the tensors that an operation has produced. An assignment to entries produces its first argument."""
    return list(iterate_tensors([args[0] if name == "__setitem__" else result]))


class LossTape:
    """A handler for `intercept_calls` that records what is computed from the `outputs` of a model."""

    def __init__(self, outputs: Sequence[Tensor]):
        self.is_recording = True
        self._model_outputs = list(outputs)
        self._output_dependent_ids = {
            id(output) for output in outputs
        }  # of the outputs and all that is computed from them
        self._operations: list[_Operation] = []

    def __call__(self, function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Make a call of PyTorch, and record it if one of its arguments derives from the model's outputs."""
        result = function(*args, **kwargs)
        if self.is_recording and not is_inside_torch_transform() and len(self._operations) < _MAX_OPERATIONS:
            results = _list_results(getattr(function, "__name__", ""), args, result)
            if results and any(id(tensor) in self._output_dependent_ids for tensor in iterate_tensors((args, kwargs))):
                self._append(_Operation(function, args, kwargs, results, find_user_line()))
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
        self._append(_Operation(function, args, kwargs, list(iterate_tensors([output])), find_user_line()))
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
        """Replay the tape on new `outputs` of the model. Return the loss, and its summands that depend on them.

        `loss` is the recorded loss tensor. Recorded tensors serve only as keys: under the `id` of each, `new_values`
        has its replayed value, and `terms` its summands if it is a scalar.
        """
        new_values = dict(zip(map(id, self._model_outputs), outputs, strict=True))
        terms: dict[int, list[LossTerm]] = {}

        def substitute(_: str, array: object) -> object:
            """Return an argument's new value. Constants are copied, since an operation may write to them."""
            if id(array) in new_values:
                return new_values[id(array)]
            return next((tensor.clone() for tensor in iterate_tensors([array])), array)

        for operation in self._operations:
            args, kwargs = map_arrays(substitute, (operation.args, operation.kwargs))

            # Never overwrite a tensor that is still needed: drop `out=`, and give an in-place operation a copy.
            kwargs = {key: value for key, value in kwargs.items() if key != "out"}
            if operation.is_in_place and is_tensor(args[0]):
                args = (args[0].clone(), *args[1:])
            results = _list_results(operation.name, args, operation.function(*args, **kwargs))

            operand_terms = [terms.get(id(tensor), []) for tensor in iterate_tensors(operation.args)]
            for recorded, new in zip(operation.results, results, strict=True):
                new_values[id(recorded)] = new
                if new.numel() == 1:
                    terms[id(recorded)] = _split_into_terms(
                        operation.name, operand_terms, LossTerm(new, operation.source_line)
                    )

        return new_values[id(loss)].to(import_torch().float32).mean(), terms.get(id(loss), [])
