"""Record a PyTorch pass as a `Trace`, a graph of its operations."""

from __future__ import annotations

import bisect
import contextlib
import dataclasses
import functools
import math
import sys
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any

import numpy as np

from ...core.models._torch_gradients import walk_autograd_graph
from ...core.models._torch_private import MODULE_CALL_NAME, get_sequence_number, is_traced_or_transformed
from ...core.models.tensors import as_array, import_torch
from . import graph
from .graph import Node, Trace

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

_TENSOR_TO_PYTHON_OPS = frozenset({"item", "numpy", "tolist", "array", "float", "int"})  # their result is no tensor
_SHAPE_ONLY_OP_PREFIXES = ("new_", "zeros_like", "ones_like", "empty_like", "full_like", "rand_like", "randn_like")
_ALLOCATING_OPS = frozenset({"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"})
_FIRST_OPERAND_ONLY_OPS = ("type_as", "to", "view_as", "expand_as", "reshape_as")  # others give a shape or a dtype
_PIECEWISE_CONSTANT_OPS = frozenset({"round", "floor", "ceil", "sign", "trunc", "heaviside"})  # their derivative is 0
_INPUT_LAYER_OPS = ("linear", "conv1d", "conv2d", "conv3d", "lstm", "gru")
_IN_PLACE_OPERATORS = frozenset(
    f"__{name}__" for name in ("setitem", "iadd", "isub", "imul", "itruediv", "idiv", "ipow", "imod", "iand", "ior")
)
_OP_ALIASES = {
    **dict.fromkeys(("radd", "iadd"), "add"),
    **dict.fromkeys(("subtract", "isub"), "sub"),
    **dict.fromkeys(("multiply", "rmul", "imul"), "mul"),
    **dict.fromkeys(("truediv", "itruediv", "true_divide"), "div"),
    **dict.fromkeys(("dropout1d", "dropout2d", "dropout3d"), "dropout"),
    "special_expit": "sigmoid",
}
_FLOAT16_UNDERFLOW = 2.0**-20  # smaller numbers have at most four bits in float16
_MIN_PARALLEL_COSINE = 0.98  # allows for rounding in bfloat16
_MAX_NODES = 200_000  # a loop without a backward pass would otherwise fill the memory

# An intercepted call may be one of any function of PyTorch, with any arguments.
type TorchFunction = Callable[..., Any]
type Args = tuple[Any, ...]
type Kwargs = dict[str, Any]
type CallHandler = Callable[[TorchFunction, Args, Kwargs], object]


@functools.cache
def _define_function_mode() -> Callable[[CallHandler], contextlib.AbstractContextManager[object]]:
    """Return a subclass of `TorchFunctionMode` that routes every PyTorch call to `handler(function, args, kwargs)`.

    The class is defined at first use, since PyTorch is optional. Calls that `torch.compile` traces pass through
    untouched.
    """

    class HandlerMode(import_torch().overrides.TorchFunctionMode):
        def __init__(self, handler: CallHandler):
            super().__init__()
            self.handler = handler

        def __torch_function__(
            self, function: TorchFunction, types: object, args: Args = (), kwargs: Kwargs | None = None
        ) -> object:
            if import_torch().compiler.is_compiling():
                return function(*args, **(kwargs or {}))
            return self.handler(function, args, kwargs or {})

    return HandlerMode


def intercept_calls(handler: CallHandler) -> contextlib.AbstractContextManager[object]:
    """Return a context in which every call of PyTorch goes to `handler(function, args, kwargs)`."""
    return _define_function_mode()(handler)


def is_inside_torch_transform() -> bool:
    """Return whether calls are being traced, captured or transformed, so that tensors must not be read."""
    torch = import_torch()
    is_captured = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
    return is_captured or is_traced_or_transformed()


def name_operation(function: TorchFunction) -> str:
    """Return one name for all forms of an operation, such as "add" for `torch.add`, `add_` and `__radd__`."""
    name = getattr(function, "__name__", "")
    if name == "__get__":  # an attribute, such as `data`
        name = getattr(getattr(function, "__self__", None), "__name__", "")
    name = name.strip("_")
    return _OP_ALIASES.get(name, name)


def is_in_place(function: TorchFunction, kwargs: Mapping[str, object]) -> bool:
    """Return whether a call writes to its first argument, as `+=`, `add_` and `relu(inplace=True)` do."""
    name = getattr(function, "__name__", "")
    has_trailing_underscore = name.endswith("_") and not name.endswith("__")
    return name in _IN_PLACE_OPERATORS or has_trailing_underscore or bool(kwargs.get("inplace"))


def iterate_tensors(items: Iterable[object]) -> Iterator[Tensor]:
    """Yield the tensors among some objects, and those in their lists, tuples and mappings."""
    return _search_tensors(items, import_torch().Tensor)


def _search_tensors(items: Iterable[object], tensor_class: type[Tensor]) -> Iterator[Tensor]:
    for item in items:
        if isinstance(item, tensor_class):
            yield item
        elif isinstance(item, list | tuple):
            yield from _search_tensors(item, tensor_class)
        elif isinstance(item, Mapping):
            yield from _search_tensors(item.values(), tensor_class)


def classify_nonfinite_tensor(tensor: Tensor | None) -> str:
    """Return "NaN" if a tensor has such an entry, else "inf" if it has one, else "". No array is allocated."""
    if tensor is None or not tensor.is_floating_point() or not tensor.numel() or tensor.is_meta or tensor.is_nested:
        return ""
    detached = tensor.detach()
    entries = detached.coalesce().values() if detached.is_sparse else detached
    extremes = [float(extreme) for extreme in entries.aminmax()]
    if any(map(math.isnan, extremes)):
        return "NaN"
    return "inf" if any(map(math.isinf, extremes)) else ""


def classify_nonfinite_parameters(module: nn.Module) -> dict[str, str]:
    """Return "NaN" or "inf" by the name of each parameter with such entries. Lazy and sharded ones cannot be read."""
    readable = {name: p for name, p in module.named_parameters() if type(p).__name__ == "Parameter"}
    return {name: kind for name, p in readable.items() if (kind := classify_nonfinite_tensor(p))}


def _copy_to_host(tensor: Tensor | None) -> np.ndarray | None:
    return None if tensor is None or tensor.is_meta else np.array(as_array(tensor))


def _is_uninitialized(op: str, args: Args) -> bool:
    """Return whether a call allocates a tensor without setting its entries."""
    if op == "new":  # `Tensor.new` takes either sizes or data.
        return all(isinstance(argument, int | import_torch().Size) for argument in args[1:])
    return op in _ALLOCATING_OPS


def _copy_first_rows(tensor: Tensor) -> np.ndarray | None:
    return _copy_to_host(graph.take_first_rows(tensor.detach()))


def find_user_line() -> str:
    """Return the file and the number of the innermost line of the user's code on the stack; empty if there is none."""
    frame: FrameType | None = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
    while frame is not None and not graph.is_user_file(frame.f_code.co_filename):
        frame = frame.f_back
    return "" if frame is None else graph.format_source_line(frame.f_code.co_filename, frame.f_lineno)


class TraceRecorder:
    """A handler for `intercept_calls` that builds `trace`. It holds no result, so a pass needs no more device memory.

    With `checks` it looks for entries that are not finite, and with `samples` it keeps some entries of each result.
    A failure of its own ends the recording and is kept in `error`, while the pass continues. `unregistered_tensors` has
    the tensors that require gradients, but are no parameters of a known module.
    """

    def __init__(self, *, checks: bool = False, samples: bool = False):
        self.trace = Trace()
        self.checks_finiteness = checks
        self.keeps_samples = samples
        self.is_recording = True
        self.outermost_layer = ""  # the layer name for operations that run in no known module
        self.error: Exception | None = None
        self.unregistered_tensors: dict[Node, Tensor] = {}

        # These three have the `id` of a tensor or of a module as their key.
        self._nodes_by_tensor_id: dict[int, tuple[weakref.ref[Tensor], Node]] = {}
        self._layer_names: dict[int, str] = {}
        self._parameter_names: dict[int, str] = {}

        # Pairs of autograd's sequence number for an operation and the index of its node in the trace.
        self._autograd_order: list[tuple[int, int]] = []

    def register_module(self, module: nn.Module) -> None:
        """Learn the names of a module's layers and parameters."""
        for name, part in module.named_modules():
            class_name = type(part).__name__
            self._layer_names.setdefault(id(part), f"{name} ({class_name})" if name else class_name)
        for name, parameter in module.named_parameters():
            self._parameter_names.setdefault(id(parameter), name)

    def register_batch_tensor(self, path: str, tensor: Tensor) -> None:
        """Mark a tensor as the array of the batch that has this path."""
        leaf = self._make_leaf("data", tensor)
        leaf.name = path
        leaf.batch_input_paths = frozenset({path})
        self._register_producer(tensor, leaf)

    def _make_leaf(self, op: str, tensor: Tensor) -> Node:
        kind = classify_nonfinite_tensor(tensor) if self.checks_finiteness else ""
        return Node(op, shape=_shape(tensor), dtype=_dtype(tensor), nonfinite_kind=kind)

    def _register_producer(self, tensor: Tensor, node: Node) -> None:
        self._nodes_by_tensor_id[id(tensor)] = weakref.ref(tensor), node

    def get_producer_node(self, tensor: Tensor) -> Node:
        """Return the graph node that produced a tensor. One from outside the recording gets a new leaf.

        The leaf is a "parameter" of a known module, an "unregistered" tensor that requires a gradient, or a "constant".
        """
        if id(tensor) in self._nodes_by_tensor_id:
            reference, node = self._nodes_by_tensor_id[id(tensor)]
            if reference() is tensor:  # the `id` of a freed tensor may be used again
                node.has_custom_backward |= _is_custom_backward(tensor.grad_fn)
                return node

        is_parameter = id(tensor) in self._parameter_names
        if is_parameter:
            leaf = self._make_leaf("parameter", tensor)
            leaf.name = self._parameter_names[id(tensor)]
        elif tensor.requires_grad and tensor.is_leaf:
            leaf = self._make_leaf("unregistered", tensor)
            self.unregistered_tensors[leaf] = tensor
        else:
            leaf = self._make_leaf("constant", tensor)

        leaf.depends_on_parameters = is_parameter or tensor.requires_grad
        leaf.passes_gradient = tensor.requires_grad
        self._register_producer(tensor, leaf)
        return leaf

    def __call__(self, function: TorchFunction, args: Args, kwargs: Kwargs) -> object:
        """Make a call of PyTorch, and record it."""
        result = function(*args, **kwargs)
        if self.is_recording and not is_inside_torch_transform():
            try:
                self._record_operation(name_operation(function), args, kwargs, result)
            except Exception as error:
                self.error = error
                self.is_recording = False
        return result

    def _record_operation(self, op: str, args: Args, kwargs: Kwargs, result: object) -> None:
        """Add a node to the trace for a finished PyTorch call of the operation `op`.

        A call that converts a tensor to a Python or NumPy value, such as `item`, is listed in `trace.escaping_nodes`
        instead. Other calls that return no tensor are ignored.
        """
        # Both `tensor.grad` and `torch.autograd.grad` are named "grad", but only the function gets keyword arguments.
        reads_grad_attribute = op == "grad" and not kwargs
        if reads_grad_attribute:
            return

        # Item assignment returns nothing, but changes its first argument.
        outputs = list(iterate_tensors([args[0] if op == "setitem" else result]))
        if not outputs:
            if op in _TENSOR_TO_PYTHON_OPS:
                self.trace.escaping_nodes.append(self._make_node(op, _list_operands(op, args, kwargs)))
            return

        operands = _list_operands(op, args, kwargs)
        node = self._make_node(op, operands)
        first_output = outputs[0]
        node.shape = _shape(first_output)
        node.dtype = _dtype(first_output)
        node.passes_gradient = op not in _PIECEWISE_CONSTANT_OPS and any(output.requires_grad for output in outputs)
        if op == "dropout" and not _is_dropout_active(args, kwargs):
            node.op = "clone"
        self.trace.nodes.append(node)
        self.is_recording = len(self.trace.nodes) < _MAX_NODES

        self._store_call_details(node, operands, args, kwargs, first_output)
        self._register_outputs(node, outputs)

    def _store_call_details(
        self, node: Node, operands: list[Tensor], args: Args, kwargs: Kwargs, output: Tensor
    ) -> None:
        """Store in `node` the few values and options of a PyTorch call that the later checks need."""
        with import_torch().no_grad():
            # Samples are compared between passes, which must not differ by what the memory has held before.
            if self.keeps_samples and _is_uninitialized(node.op, args):
                output.zero_()
            self._store_result_summary(node, output)
            _store_call_options(node, operands, args, kwargs, output)

            # A Dice loss multiplies probabilities and targets outside the model. Check the sign of its gradient.
            if self.checks_finiteness and graph.is_probability_overlap(node) and not node.layer_name:
                predictions, targets = sorted(operands, key=lambda operand: not operand.requires_grad)
                self._measure_gradient_direction(node, predictions, targets)
            if node.op == "kl_div" and kwargs.get("log_target"):  # the checks expect probabilities
                operands = [operands[0], operands[1].exp()]
            _copy_operands(node, operands)

    def _make_node(self, op: str, operands: Sequence[Tensor]) -> Node:
        """Return the next node of the trace for the operation `op`. The caller sets its shape.

        The node inherits from its operands whether it depends on parameters, and on which arrays of the batch. Its
        source line and its layer are read from the call stack.
        """
        inputs = tuple(map(self.get_producer_node, operands))
        node = Node(op, inputs, index=len(self.trace.nodes))
        node.depends_on_parameters = any(parent.depends_on_parameters for parent in inputs)
        node.batch_input_paths = frozenset[str]().union(*(parent.batch_input_paths for parent in inputs))

        # Skip the recorder's own three frames, and walk outward to the innermost user line and the innermost module.
        frame: FrameType | None = sys._getframe(3)  # pyright: ignore[reportPrivateUsage]
        while frame is not None and not (node.source_line and node.layer_name):
            code = frame.f_code
            if not node.source_line and graph.is_user_file(code.co_filename):
                node.source_line = graph.format_source_line(code.co_filename, frame.f_lineno)
            if not node.layer_name and code.co_name == MODULE_CALL_NAME:
                node.layer_name = self._layer_names.get(id(frame.f_locals.get("self")), "")
            frame = frame.f_back
        node.layer_name = node.layer_name or self.outermost_layer
        return node

    def _register_outputs(self, node: Node, outputs: Sequence[Tensor]) -> None:
        """Register `node` as the producer of these tensors, so that later operations can link to it.

        An output of another shape than the node's, such as an LSTM's last state, gets a node of its own.
        """
        for output in outputs:
            # An in-place initializer returns the parameter that it fills. That parameter must stay a leaf of the graph.
            if isinstance(output, import_torch().nn.Parameter):
                continue
            shape = _shape(output)
            producer = node if shape == node.shape else _make_output_node(node, shape)
            self._register_producer(output, producer)

        # Autograd numbers its backward functions. The number lets a hook in the backward pass look up this node.
        backward_function = outputs[0].grad_fn
        if self.checks_finiteness and backward_function is not None:
            sequence_number = get_sequence_number(backward_function)
            self._autograd_order.append((sequence_number, node.index))

    def _store_result_summary(self, node: Node, result: Tensor) -> None:
        """Note in a node whether its result is finite, and a sample of its entries, as far as these were asked for."""
        if self.checks_finiteness:
            node.nonfinite_kind = classify_nonfinite_tensor(result)
        if self.keeps_samples and result.layout is import_torch().strided and not result.is_nested and result.numel():
            positions = import_torch().as_tensor(graph.choose_sample_indices(result.numel()), device=result.device)
            node.sample = _copy_to_host(result.take(positions))

    def _measure_gradient_direction(self, node: Node, predictions: Tensor, targets: Tensor) -> None:
        """Register a backward hook that tests whether moving the predictions toward their targets raises the loss.

        The hook stores cos(gradient of the predictions, targets − predictions) in
        `trace.target_gradient_cosines[node]`. A positive cosine means that the loss has the wrong sign. Only the first
        few examples of the batch are used, and only if all their targets are 0 or 1.
        """
        predicted_values = _copy_first_rows(predictions)
        target_values = _copy_first_rows(targets)
        if predicted_values is None or target_values is None or not np.isin(target_values, (0, 1)).all():
            return
        toward_targets = target_values.astype(float) - predicted_values
        cosines = self.trace.target_gradient_cosines

        def note_cosine(gradient: Tensor) -> None:
            # If the gradient cannot be read, or if a norm is 0, no cosine is stored and the backward pass continues.
            with contextlib.suppress(RuntimeError, ZeroDivisionError):
                gradient_rows = as_array(gradient[: len(toward_targets)])
                norms = float(np.linalg.norm(gradient_rows) * np.linalg.norm(toward_targets))
                cosines[node] = float(np.vdot(gradient_rows, toward_targets)) / norms

        predictions.register_hook(note_cosine)

    def finish(self, loss: Tensor) -> Trace:
        """End the recording at the loss, and return the trace."""
        self.is_recording = False
        self.trace.loss_node = self.get_producer_node(loss)
        self.trace.loss_value = math.nan if loss.is_meta else float(loss.detach().sum())
        return self.trace

    @contextlib.contextmanager
    def checking_gradients(self, loss: Tensor) -> Generator[None]:
        """Open a context in which a backward pass from `loss` is checked for NaN, inf and float16 underflow.

        `trace.nonfinite_gradient_node` becomes the operation that made the gradient of a parameter NaN or inf.
        `trace.underflow_node` becomes the first operation whose gradient underflows.
        """
        sequence_number_table = sorted(self._autograd_order)
        latest_suspect: Node | None = None  # the last operation that turned a finite gradient into NaN or inf

        def check_backward_function(
            sequence_number: int,
            indices_to_parameters: set[int],
            outgoing_gradients: Sequence[Tensor | None],
            incoming_gradients: Sequence[Tensor | None],
        ) -> None:
            """Check one backward function. The given indices select the outgoing gradients that go to parameters."""
            nonlocal latest_suspect
            if self.trace.nonfinite_gradient_node is not None or not sequence_number_table:
                return
            node = self._find_node_by_sequence_number(sequence_number_table, sequence_number)
            with contextlib.suppress(RuntimeError):  # some kinds of tensor cannot be tested for NaN and inf
                kinds = map(classify_nonfinite_tensor, outgoing_gradients)
                nonfinite_indices = [i for i, kind in enumerate(kinds) if kind]
                if nonfinite_indices and not any(map(classify_nonfinite_tensor, incoming_gradients)):
                    latest_suspect = node

                # NaN or inf counts only once it reaches a parameter, since a ReLU on the way may set it to 0.
                if indices_to_parameters.intersection(nonfinite_indices):
                    self.trace.nonfinite_gradient_node = latest_suspect
                if self.trace.underflow_node is None and _is_float16_underflow(outgoing_gradients, incoming_gradients):
                    self.trace.underflow_node = node

        def check_reversal(outgoing: Sequence[Tensor | None], incoming: Sequence[Tensor | None]) -> None:
            with contextlib.suppress(RuntimeError):  # some kinds of tensor cannot be read
                self.trace.has_gradient_reversal |= _is_negated(outgoing[0], incoming[0])

        with contextlib.ExitStack() as hooks:
            for function in walk_autograd_graph(loss):
                sequence_number = get_sequence_number(function)
                indices_to_parameters = _find_parameter_gradient_indices(function.next_functions)

                hook = functools.partial(check_backward_function, sequence_number, indices_to_parameters)
                hooks.enter_context(function.register_hook(hook))
                if _is_custom_backward(function):
                    hooks.enter_context(function.register_hook(check_reversal))
            yield

    def _find_node_by_sequence_number(self, numbered_nodes: Sequence[tuple[int, int]], sequence_number: int) -> Node:
        """Return the recorded operation that contains the autograd function with this sequence number.

        `numbered_nodes` has sorted pairs (sequence number, node index). An operation may consist of several autograd
        functions, and is listed under the number of its last function.
        """
        first_not_below = bisect.bisect_left(numbered_nodes, (sequence_number, -1))
        _, node_index = numbered_nodes[min(first_not_below, len(numbered_nodes) - 1)]
        return self.trace.nodes[node_index]


def _is_custom_backward(backward_function: object) -> bool:
    return isinstance(backward_function, import_torch().autograd.function.BackwardCFunction)


def _is_negated(outgoing: Tensor | None, incoming: Tensor | None) -> bool:
    """Return whether one gradient is a negative multiple of another. The constant gradient of a mean shows nothing."""
    if outgoing is None or incoming is None or outgoing.shape != incoming.shape or incoming.min() == incoming.max():
        return False
    return bool((outgoing * incoming).sum() < -_MIN_PARALLEL_COSINE * outgoing.norm() * incoming.norm())


def _list_operands(op: str, args: Args, kwargs: Kwargs) -> list[Tensor]:
    """Return the tensors whose values an operation reads, without those that only give a shape or a dtype."""
    if op.startswith(_SHAPE_ONLY_OP_PREFIXES):
        return []
    tensors = list(iterate_tensors((*args, *kwargs.values())))
    return tensors[:1] if op in _FIRST_OPERAND_ONLY_OPS else tensors


def _store_call_options(node: Node, operands: Sequence[Tensor], args: Args, kwargs: Kwargs, result: Tensor) -> None:
    """Note in a node the axis of a softmax, the options of a cross entropy, or the summands of a scalar sum."""
    if node.op in ("softmax", "log_softmax"):
        axis = kwargs.get("dim", args[1] if len(args) > 1 else None)
        default_axis = 0 if result.ndim in (0, 1, 3) else 1  # PyTorch's deprecated choice
        node.class_axis = axis if isinstance(axis, int) else default_axis
    elif node.op in ("cross_entropy", "nll_loss"):
        node.class_axis = min(1, operands[0].ndim - 1)
        node.ignore_index = kwargs.get("ignore_index", -100)
    elif node.op == "kl_div" and operands[0].ndim > 3 and node.inputs[0].class_axis == 1:  # the channels of images
        node.class_axis = 1
    elif node.op in graph.ADDITION_OPS and node.size == 1 and node.passes_gradient and not result.is_meta:
        node.summand_values = _read_summands(node, args, result)


def _copy_operands(node: Node, operands: Sequence[Tensor]) -> None:
    """Keep in a node the first rows of the operands of an embedding, a loss function, or a layer that reads data."""
    if node.op == "embedding":
        tokens = next(operand for operand in operands if not operand.is_floating_point())
        node.operand_values = (_copy_first_rows(tokens),)
    elif graph.needs_operand_values(node):
        node.operand_values = tuple(_copy_first_rows(operand) for operand in operands[:2])
        predictions = operands[0 if node.inputs[0].depends_on_parameters else 1].detach()
        node.sampled_predictions = _copy_to_host(graph.sample_class_columns(predictions, node.class_axis))
    elif node.op == "ctc_loss" or (node.op in _INPUT_LAYER_OPS and not node.inputs[0].depends_on_parameters):
        node.operand_values = (_copy_first_rows(operands[0]),)


def _read_summands(node: Node, args: tuple[object, ...], result: Tensor) -> tuple[float, float] | None:
    """Return the operands of a scalar sum or difference as (value without a gradient, value with a gradient).

    Return None unless exactly one operand has a gradient. `args` and `result` are those of the PyTorch call.
    """
    if len(args) != 2 or sum(parent.passes_gradient for parent in node.inputs) != 1:
        return None

    _, second_operand = args
    second_tensors = list(iterate_tensors([second_operand]))  # empty for a plain number
    if second_tensors:
        second = float(second_tensors[0].detach())
        second_has_gradient = node.inputs[1].passes_gradient
    elif isinstance(second_operand, float | int):
        second = float(second_operand)
        second_has_gradient = False
    else:
        return None

    # An in-place operation such as `+=` overwrites its first operand. So solve for that operand from the result.
    result_value = float(result.detach())
    if node.op == "add":  # result = first + second
        first = result_value - second
    elif node.op == "sub":  # result = first − second
        first = result_value + second
    else:  # "rsub": result = second − first
        first = second - result_value

    with_gradient = second if second_has_gradient else first
    without_gradient = first if second_has_gradient else second
    return without_gradient, with_gradient


def _is_dropout_active(args: Args, kwargs: Kwargs) -> bool:
    """Return whether a call `dropout(input, p, training=True)` drops entries."""
    positional_value = args[2] if len(args) > 2 else True
    return bool(kwargs.get("training", positional_value)) and kwargs.get("p") != 0


def _make_output_node(node: Node, shape: tuple[int, ...]) -> Node:
    """Return a graph node that selects one output, of the given shape, from an operation with several outputs.

    The new node inherits the properties of `node`, except for its recorded values.
    """
    return dataclasses.replace(
        node, op="getitem", inputs=(node,), shape=shape, operand_values=(), sampled_predictions=None
    )


def _find_parameter_gradient_indices(next_functions: Sequence[tuple[object, int]]) -> set[int]:
    """Given a backward function's `next_functions`, return the indices of its gradients that go to parameters."""
    # Only autograd's functions that accumulate the gradient of a parameter have the attribute `variable`.
    return {i for i, (successor, _) in enumerate(next_functions) if hasattr(successor, "variable")}


def _is_float16_underflow(computed: Sequence[Tensor | None], received: Sequence[Tensor | None]) -> bool:
    """Return whether a step of the backward pass converts a gradient to float16 that is too small for it."""
    torch = import_torch()
    narrow = next(iterate_tensors(computed), None)
    wide = next(iterate_tensors(received), None)
    if narrow is None or wide is None or (narrow.dtype, wide.dtype) != (torch.float16, torch.float32):
        return False
    largest_entry = max(abs(float(extreme)) for extreme in wide.aminmax())
    return 0 < largest_entry < _FLOAT16_UNDERFLOW


def _shape(tensor: Tensor) -> tuple[int, ...]:
    return () if tensor.is_nested else tuple(tensor.shape)


def _dtype(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")
