"""Record the forward pass of a PyTorch module as a `Graph`, and find the submodules that a later pass can skip."""

from __future__ import annotations

import collections
import contextlib
import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ...core.models._torch_private import get_view_base
from ...core.models._torch_products import ATTENTION_FUNCTION_NAME, LayerCall, intercept_torch_calls
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor
from .network import ADDITION_OPS, Graph, JoinedPart, Layer, Model, Tensor
from .torch_layers import find_prunable_calls

_TENSOR_TO_PYTHON_OPS = ("__bool__", "__int__", "__float__", "__index__", "item", "tolist", "numpy")
_CONCATENATION_OPS = ("cat", "concat", "concatenate")
_INDEXING_OPS = ("getitem", "index_select", "masked_select")
_DYNAMIC_SHAPE_OPS = (
    "nonzero",
    "argwhere",
    "unique",
    "nms",
)  # the size of their result depends on the values of their operand
_VALUE_PRESERVING_OPS = (
    "dropout",
    "view",
    "reshape",
    "contiguous",
    "clone",
    "to",
)  # they change no value in evaluation mode


class SubmoduleCall(NamedTuple):
    """A call of a submodule: the numbers of the nodes inside it, and of those that it returns."""

    name: str
    nodes: range
    result_nodes: frozenset[int]


class TorchGraph(Graph):
    """The graph of `run()`, which calls `module` on the named `inputs`.

    `input_nodes` has the node of each input, `shapes` the shape of each node's result, and `submodule_calls` the
    submodules.
    """

    def __init__(self, module: Model, inputs: Mapping[str, object], run: Callable[[], object]):
        """Call `run` once, and record every operation of PyTorch and every call of a submodule of `module`.

        `inputs` has the arguments by name that `run` passes to the module. Each becomes an "input" node.
        """
        super().__init__()
        self._parameter_names = {id(p): name for name, p in module.named_parameters()}
        self._array_names = self._parameter_names | {id(b): name for name, b in module.named_buffers()}

        # By the `id` of a tensor: a weak reference to it, and the number of the node that produced it.
        self._producers: dict[int, tuple[weakref.ref, int]] = {}

        # When a submodule starts, the index of the next node is pushed on this stack. It is popped when the call ends.
        self._call_start_stack: list[int] = []
        self.submodule_calls: list[SubmoduleCall] = []
        self.shapes: dict[int, tuple[int, ...]] = {}

        self.input_nodes: dict[str, int] = {}
        for name, value in inputs.items():
            node = self.add_node("input")
            self._register_producer(value, node)
            self.input_nodes[name] = node

        # The hooks note which nodes belong to each submodule. The exit hook runs before any hooks of the user.
        with contextlib.ExitStack() as hooks:
            for name, submodule in module.named_modules():
                on_exit = functools.partial(self._on_module_exit, name)
                hooks.enter_context(submodule.register_forward_pre_hook(self._on_module_enter))
                hooks.enter_context(submodule.register_forward_hook(on_exit, prepend=True))

            # Run the model, and send each PyTorch operation to `_record_operation`.
            with intercept_torch_calls(self._record_operation):
                outputs = run()
                self.output_nodes = self._find_producer_nodes(outputs)
            floating_outputs = [tensor for tensor in _list_tensors(outputs) if tensor.is_floating_point()]
            self.floating_output_nodes = self._find_producer_nodes(floating_outputs)

        # A later pass can replace these calls of submodules by their cached results.
        self._skippable_calls = self._select_skippable()

    def plan_skips(self, first_changeable_node: int) -> dict[str, bool]:
        """Find the submodules that a forward pass can skip, because pruning no longer changes their results.

        `first_changeable_node` is the index of the first graph node that pruning may still change.

        Return a map from the name of each such submodule to whether the rest of the pass reads its result.
        """
        skipped_calls = self._find_outermost_calls_before(first_changeable_node)
        skipped_nodes = {index for call in skipped_calls for index in call.nodes}

        # All changeable nodes are needed. Going backward, a node that runs also needs its inputs.
        needed = set(range(first_changeable_node, len(self.nodes)))
        for index in reversed(range(len(self.nodes))):
            if index in skipped_nodes:
                continue
            node = self.nodes[index]
            decides_control_flow = node.operation == "branch"
            if index in needed or decides_control_flow:
                needed.add(index)
                needed.update(node.inputs)
        return {call.name: bool(call.result_nodes & needed) for call in skipped_calls}

    def _find_outermost_calls_before(self, node_index: int) -> list[SubmoduleCall]:
        """Return the skippable calls of submodules that end before a node, without the calls nested inside them."""
        # Calls are listed in the order in which they end, so going backward meets a call before its nested calls.
        calls = []
        latest_end = node_index
        for call in reversed(self._skippable_calls):
            if call.nodes.stop <= latest_end:
                calls.append(call)
                latest_end = call.nodes.start  # This excludes the calls nested in this one.
        return calls

    def find_residual_path(self, layer: Layer) -> list[int]:
        """Return the graph nodes that carry a dense layer's output unchanged to a residual sum.

        A residual sum has the form x + layer(g(x)). The returned indices exclude the layer's node and include the sum.

        The list is empty if there is no such sum. It is also empty for a layer that runs several times, is a
        convolution, is a stack of experts, or lies inside PyTorch's fused attention.
        """
        layer_node, *later_uses = self.nodes_by_layer[layer]
        is_plain_dense_layer = len(layer.input_axes) == 1 and not layer.num_experts
        is_in_fused_attention = self.nodes[layer_node].operation == ATTENTION_FUNCTION_NAME
        if later_uses or not is_plain_dense_layer or is_in_fused_attention:
            return []

        # Follow the output through sums, dropout and reshapes, as long as they keep the length of its last axis.
        input_ancestors = self.find_ancestors(self.nodes[layer_node].inputs[:1])
        path: list[int] = []
        current_node = layer_node
        for number in range(layer_node + 1, len(self.nodes)):
            node = self.nodes[number]
            if current_node not in node.inputs:
                continue
            is_sum = node.operation in ("add", "iadd", "radd")
            passes_output_on = is_sum or node.operation in _VALUE_PRESERVING_OPS
            keeps_width = self.shapes.get(number, ())[-1:] == self.shapes[layer_node][-1:]
            if not (passes_output_on and keeps_width):
                return []
            path.append(number)
            current_node = number

            # The sum is residual if one of its terms is an ancestor of the layer's input.
            if is_sum and input_ancestors.intersection(node.inputs):
                return path
        return []

    def _select_skippable(self) -> list[SubmoduleCall]:
        """Return the calls that have a layer, occur once, and affect later operations through their results alone."""
        counts = collections.Counter(call.name for call in self.submodule_calls)
        last_reader = {i: number for number, node in enumerate(self.nodes) for i in node.inputs}

        def is_skippable(call: SubmoduleCall) -> bool:
            has_layer = any(self.nodes[i].layer for i in call.nodes)
            is_closed = all(last_reader.get(i, i) in call.nodes or i in call.result_nodes for i in call.nodes)
            return counts[call.name] == 1 and has_layer and is_closed

        return list(filter(is_skippable, self.submodule_calls))

    def _on_module_enter(self, module: Model, args: tuple) -> None:
        self._call_start_stack.append(len(self.nodes))

    def _on_module_exit(self, name: str, module: Model, args: tuple, result: object) -> None:
        nodes = range(self._call_start_stack.pop(), len(self.nodes))
        self.submodule_calls.append(SubmoduleCall(name, nodes, frozenset(self._find_producer_nodes(result))))

    def _record_operation(self, function: Callable, args: tuple, kwargs: dict) -> object:
        """Call a PyTorch function, add its nodes to the graph, and return its result.

        Each node is registered as the producer of its tensors, so that later operations can find their input nodes.
        """
        operation = getattr(function, "__name__", "")
        layer_calls = find_prunable_calls(function, args, kwargs, self._parameter_names, with_experts=True)

        # Look up the nodes of the operands before the call, which may overwrite the operands.
        operands = _list_tensors((args, kwargs))
        input_nodes = self._find_producer_nodes(operands)
        index_operands = self._find_index_operands(operands)  # integer and boolean tensors, which may select rows

        result = function(*args, **kwargs)

        # A product with weights is a layer.
        if layer_calls:
            layer_node = self._add_layers(operation, layer_calls, input_nodes)
            self._register_producer(result, layer_node)
            return result

        # The assignment `x[i] = y` returns nothing, and its output is x.
        outputs = args[0] if operation == "__setitem__" else result
        if _list_tensors(outputs):
            array_names = [self._array_names[id(operand)] for operand in operands if id(operand) in self._array_names]
            node = self.add_node(operation.strip("_"), input_nodes, array_names)
            if operation in _CONCATENATION_OPS:
                self.concatenations[node] = self._list_joined_parts(*args, **kwargs)
            self._register_producer(outputs, node)
            self._update_routers_and_selections(node, index_operands)  # This tracks the routing of tokens to experts.

            has_in_place_name = operation.endswith("_")  # such as `add_`
            if has_in_place_name and args and outputs is args[0]:
                self._record_write_to_base(outputs, node)
        elif operation in _TENSOR_TO_PYTHON_OPS:
            # A tensor that becomes a Python value may decide an `if` in the model.
            self.add_node("branch", input_nodes)
        return result

    def _list_joined_parts(
        self, tensors: Sequence[Tensor], dim: int = 0, *, axis: int | None = None, out: object = None
    ) -> list[JoinedPart]:
        """Describe the operands of `torch.cat`, given its arguments. It ignores empty tensors of any shape."""
        dim = dim if axis is None else axis
        nonempty = [tensor for tensor in tensors if tensor.numel()]
        return [JoinedPart(next(iter(self._find_producer_nodes(part)), None), part.shape[dim]) for part in nonempty]

    def _record_write_to_base(self, written: Tensor, writing_node: int) -> None:
        """If a node has changed a view in place, record that it has also changed the tensor behind the view."""
        base = get_view_base(written) if is_tensor(written) else None
        if base is not None:
            base_node = self.add_node("copy", [writing_node, *self._find_producer_nodes(base)])
            self._register_producer(base, base_node)

    def _add_layers(self, operation: str, layer_calls: Sequence[LayerCall], argument_nodes: list[int]) -> int:
        """Add a graph node for each layer in one PyTorch call, and return the index of the last node.

        One call can contain several layers. For example, PyTorch's fused attention has four projections.

        **Arguments:**
        - `layer_calls`: the layers in the call, each with its input tensor as `data`, or None if the call hides that
          input.
        - `argument_nodes`: the nodes of all arguments of the call.
        """
        layer_nodes = []
        for layer_call in layer_calls:
            # The output projection of a fused attention reads an internal tensor, which gets a node of its own. That
            # tensor depends on the earlier projections and on the arguments.
            reads_internal_tensor = layer_call.data is None
            if reads_internal_tensor:
                input_node = self.add_node(ATTENTION_FUNCTION_NAME, inputs=layer_nodes + argument_nodes)
            else:
                # Find the node that has computed the input. An input without a node is a constant, and gets a new node.
                source_nodes = self._find_producer_nodes(layer_call.data)
                input_node = source_nodes[0] if source_nodes else self.add_node("constant")

            # By convention, the layer's input comes first among the inputs of its node.
            layer_node = self.add_node(operation, inputs=[input_node, *argument_nodes], layer=layer_call.layer)
            layer_nodes.append(layer_node)

            # `row_selection_nodes` marks the results of data-dependent filters, such as x[is_routed_to_expert]. A layer
            # passes this mark on to its output.
            if input_node in self.row_selection_nodes:
                self.row_selection_nodes.add(layer_node)
        return layer_nodes[-1]

    def _find_index_operands(self, operands: Sequence[Tensor]) -> dict[int, bool]:
        """Find the integer and boolean tensors among `operands` that are computed from the output of a layer.

        Return a map from the graph node of each such tensor to whether the tensor is a boolean mask.
        """
        is_mask_by_node = {}
        for tensor in operands:
            if tensor.is_floating_point() or tensor.is_complex():
                continue
            is_mask = tensor.dtype == import_torch().bool
            for node in self._find_producer_nodes(tensor):
                if self.nodes[node].upstream_layer_nodes:
                    is_mask_by_node[node] = is_mask
        return is_mask_by_node

    def _update_routers_and_selections(self, node_index: int, indices: Mapping[int, bool]) -> None:
        """Record the routers that a new node reveals, and whether the node holds a selection of rows.

        A router is a dense layer whose output chooses among the experts of a mixture. A selection holds rows that were
        chosen by their values, such as the tokens of one expert.

        `indices` describes the integer and boolean operands of the node that are computed from a layer. It maps the
        node of each such operand to whether the operand is a boolean mask.
        """
        # A dense layer is a router if integer indices are computed from its output alone.
        for operand, is_mask in indices.items():
            source_nodes = self.nodes[operand].upstream_layer_nodes
            if is_mask or len(source_nodes) != 1:
                continue
            (source_node,) = source_nodes
            layer = self.nodes[source_node].layer
            if layer and len(layer.input_axes) == 1:
                self.router_weight_names.add(layer.weight_name)

        if self._picks_rows_by_value(node_index, indices) or self._continues_selection(node_index):
            self.row_selection_nodes.add(node_index)

    def _picks_rows_by_value(self, node_index: int, is_mask_by_operand: Mapping[int, bool]) -> bool:
        """Whether a node selects rows by a computed condition, as in tokens[router_scores > 0].

        The keys of `is_mask_by_operand` are the nodes of the integer or boolean operands that depend on a layer. The
        value is True for a boolean operand.
        """
        node = self.nodes[node_index]

        # `nonzero(mask)` and the one-argument `where(mask)` return the positions of certain values.
        has_index_operand = len(is_mask_by_operand) > 0
        is_unary_where = node.operation == "where" and len(node.inputs) == 1 and has_index_operand

        # Such positions count only if some layer contributes to them, which `upstream_layer_nodes` shows.
        finds_positions = node.operation in _DYNAMIC_SHAPE_OPS or is_unary_where
        if finds_positions and node.upstream_layer_nodes:
            return True

        # `x[index]` counts if the index is a boolean mask, or holds positions that were found as above. The nodes of
        # such positions are in `row_selection_nodes`.
        return node.operation in _INDEXING_OPS and any(
            is_mask or operand in self.row_selection_nodes for operand, is_mask in is_mask_by_operand.items()
        )

    def _continues_selection(self, node_index: int) -> bool:
        """Whether a node inherits a selection of rows from its operands."""
        # A sum is a selection only if all of its terms are. Other operations have the rows of their first operand.
        node = self.nodes[node_index]
        row_operands = node.inputs if node.operation in ADDITION_OPS else node.inputs[:1]
        return bool(row_operands) and self.row_selection_nodes.issuperset(row_operands)

    def _register_producer(self, values: object, node_index: int) -> int:
        """Remember that the node `node_index` has produced the tensors among these values, and return that number."""
        for tensor in _list_tensors(values):
            if id(tensor) not in self._array_names:
                self._producers[id(tensor)] = (weakref.ref(tensor), node_index)
                self.shapes.setdefault(node_index, tuple(tensor.shape))
        return node_index

    def _find_producer_nodes(self, values: object) -> list[int]:
        """Return the numbers of the nodes that have produced the tensors among these values.

        `_producers` has a pair (weak reference, node) by the `id` of a tensor. A dead reference means that the tensor
        was freed, and that its `id` now belongs to another.
        """
        entries = (self._producers.get(id(tensor)) for tensor in _list_tensors(values))
        return [entry[1] for entry in entries if entry and entry[0]() is not None]


def _list_tensors(values: object) -> list[Tensor]:
    """Return the tensors in a container. `topk` and `sort` return a kind of tuple that must be converted first."""
    values = tuple(values) if isinstance(values, tuple) else values
    return [array for array in arrays_by_path(values).values() if is_tensor(array)]
