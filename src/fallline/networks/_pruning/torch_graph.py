"""Record the forward pass of a PyTorch module as a `Graph`, and find the submodules that a later pass can skip."""

from __future__ import annotations

import collections
import contextlib
import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ...core.models._torch_products import ATTENTION_FUNCTION_NAME, LayerCall, find_layer_calls, intercept_torch_calls
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor
from .network import ADDITION_OPS, Graph, Layer, Model, Tensor

_TENSOR_TO_PYTHON_OPS = ("__bool__", "__int__", "__float__", "__index__", "item", "tolist", "numpy")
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

        # The number of the first node of each submodule that is still running.
        self._open_call_first_nodes: list[int] = []
        self.submodule_calls: list[SubmoduleCall] = []
        self.shapes: dict[int, tuple[int, ...]] = {}
        self.input_nodes = {
            name: self._register_producer(value, self.add_node("input")) for name, value in inputs.items()
        }

        # The hooks note which nodes belong to each submodule, and `intercept_torch_calls` sends each operation to
        # `_record_operation`.
        with contextlib.ExitStack() as hooks:
            for name, submodule in module.named_modules():
                hooks.enter_context(submodule.register_forward_pre_hook(self._on_module_enter))
                hooks.enter_context(
                    submodule.register_forward_hook(functools.partial(self._on_module_exit, name), prepend=True)
                )
            with intercept_torch_calls(self._record_operation):
                self.output_nodes = self._find_producer_nodes(run())
        self._skippable_calls = self._select_skippable()

    def plan_skips(self, first_changeable_node: int) -> dict[str, bool]:
        """Find the outermost submodules that end before `first_changeable_node`, so that a pass can skip them.

        Return a map from each one's name to whether the rest of the pass reads its result.
        """
        # Calls are listed in the order in which they end, so going backward meets a call before those nested in it.
        skipped: list[SubmoduleCall] = []
        boundary = first_changeable_node
        for call in reversed(self._skippable_calls):
            if call.nodes.stop <= boundary:
                skipped.append(call)
                boundary = call.nodes.start

        # Mark the nodes whose values are needed: those from `first_changeable_node` on, those that decide a Python
        # branch, and their inputs, which are followed backward as far as a skipped call.
        skipped_nodes = {number for call in skipped for number in call.nodes}
        needed = set(range(first_changeable_node, len(self.nodes)))
        for number in reversed(range(len(self.nodes))):
            node = self.nodes[number]
            if number not in skipped_nodes and (number in needed or node.operation == "branch"):
                needed.add(number)
                needed.update(node.inputs)
        return {call.name: bool(call.result_nodes & needed) for call in skipped}

    def find_residual_path(self, layer: Layer) -> list[int]:
        """Return the graph nodes that carry a dense layer's output unchanged to a residual sum.

        A residual sum has the form x + layer(g(x)). The returned indices exclude the layer's node and include the sum.

        The list is empty if there is no such sum. It is also empty for a layer that runs several times, is a
        convolution, is a stack of experts, or lies inside PyTorch's fused attention.
        """
        layer_node, *later_uses = self.nodes_by_layer[layer]
        is_plain_dense_layer = len(layer.input_axes) == 1 and not layer.experts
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
        self._open_call_first_nodes.append(len(self.nodes))

    def _on_module_exit(self, name: str, module: Model, args: tuple, result: object) -> None:
        nodes = range(self._open_call_first_nodes.pop(), len(self.nodes))
        self.submodule_calls.append(SubmoduleCall(name, nodes, frozenset(self._find_producer_nodes(result))))

    def _record_operation(self, function: Callable, args: tuple, kwargs: dict) -> object:
        """Call a PyTorch function, add its nodes to the graph, and return its result.

        A product with weights becomes a layer node, and any other operation that yields tensors becomes a plain node. A
        conversion of a tensor to a Python value becomes a "branch" node. Each node is registered as the producer of its
        tensors, so that later operations can find their input nodes.
        """
        operation = getattr(function, "__name__", "")
        layer_calls = find_layer_calls(function, args, kwargs, self._parameter_names, with_experts=True)

        # Look up the nodes of the operands before the call, which may overwrite the operands.
        operands = _list_tensors((args, kwargs))
        input_nodes = self._find_producer_nodes(operands)
        index_operands = self._find_index_operands(operands)

        result = function(*args, **kwargs)
        written = args[0] if operation == "__setitem__" else result  # the tensors that have new values
        if layer_calls:
            layer_node = self._add_layers(operation, layer_calls, input_nodes)
            self._register_producer(result, layer_node)
        elif _list_tensors(written):
            array_names = [self._array_names[id(operand)] for operand in operands if id(operand) in self._array_names]
            node = self.add_node(operation.strip("_"), input_nodes, array_names)
            self._register_producer(written, node)
            self._update_routers_and_selections(node, index_operands)

            # Writing to a view in place also changes the tensor that the view is based on.
            is_in_place = operation.endswith("_") and args and written is args[0] and is_tensor(written)
            if is_in_place and written._base is not None:
                base_node = self.add_node("copy", [node, *self._find_producer_nodes(written._base)])
                self._register_producer(written._base, base_node)
        elif operation in _TENSOR_TO_PYTHON_OPS:
            self.add_node("branch", input_nodes)
        return result

    def _add_layers(self, operation: str, products: Sequence[LayerCall], inputs: list[int]) -> int:
        """Add a graph node for each layer in one PyTorch call, and return the index of the last node.

        One call can contain several layers, as a fused attention does. The first input of each new node is the node of
        the data that the layer multiplies.

        **Arguments:**
        - `products`: the multiplications with weights in the call, one for each layer.
        - `inputs`: the nodes of all arguments of the call.
        """
        layer_nodes = []
        for product in products:
            if product.data is None:
                # The data exist only inside the fused attention, so a node for the attention stands for them.
                data_node = self.add_node(ATTENTION_FUNCTION_NAME, layer_nodes + inputs)
            else:
                producer_nodes = self._find_producer_nodes(product.data)
                data_node = producer_nodes[0] if producer_nodes else self.add_node("constant")
            layer_node = self.add_node(operation, [data_node, *inputs], layer=product.layer)
            layer_nodes.append(layer_node)

            # If the data are a selection of rows, such as the tokens of one expert, then so is the layer's output.
            if data_node in self.row_selection_nodes:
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
                self.router_weight_names.add(layer.weight)

        if self._starts_selection(node_index, indices) or self._continues_selection(node_index):
            self.row_selection_nodes.add(node_index)

    def _starts_selection(self, node_index: int, is_mask_by_operand: Mapping[int, bool]) -> bool:
        """Whether a node chooses rows by values that a layer has computed.

        `is_mask_by_operand` has the node's integer and boolean operands that depend on a layer, with True for masks.
        """
        node = self.nodes[node_index]

        # A search returns the positions of certain values, as `nonzero` and the one-argument `where` do.
        is_unary_where = node.operation == "where" and len(node.inputs) == 1 and bool(is_mask_by_operand)
        is_search = node.operation in _DYNAMIC_SHAPE_OPS or is_unary_where
        if is_search and node.upstream_layer_nodes:
            return True

        # Indexing selects rows if the index is a mask or is itself a selection.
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
