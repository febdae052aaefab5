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
        """Return the nodes that carry a dense layer's output unchanged to a residual sum, including that sum.

        A residual sum adds the output to a value from which the layer's input was computed. The list has numbers of
        nodes, without the layer's own. It is empty if there is no such sum, and for a layer that runs several times, is
        a convolution or a stack of experts, or lies inside PyTorch's fused attention.
        """
        layer_nodes = self.nodes_by_layer[layer]
        is_plain_dense_layer = len(layer.input_axes) == 1 and not layer.experts
        if (
            len(layer_nodes) > 1
            or not is_plain_dense_layer
            or self.nodes[layer_nodes[0]].operation == ATTENTION_FUNCTION_NAME
        ):
            return []

        # Follow the output through sums and `_VALUE_PRESERVING_OPS` operations, such as dropout and reshapes, that keep
        # its last axis.
        input_ancestors = self.find_ancestors(self.nodes[layer_nodes[0]].inputs[:1])
        path = [layer_nodes[0]]
        for number in range(layer_nodes[0] + 1, len(self.nodes)):
            node = self.nodes[number]
            if path[-1] not in node.inputs:
                continue
            is_sum = node.operation in ("add", "iadd", "radd")
            keeps_width = self.shapes.get(number, ())[-1:] == self.shapes[layer_nodes[0]][-1:]
            if not keeps_width or not (is_sum or node.operation in _VALUE_PRESERVING_OPS):
                return []
            path.append(number)
            if is_sum and input_ancestors.intersection(node.inputs):
                return path[1:]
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
        """Call a function of PyTorch, add its nodes to the graph, and return its result.

        A product with weights becomes the node of a layer, any other operation that yields tensors a plain node, and a
        conversion of a tensor to a Python value a "branch". `_register_producer` records a node as the producer of
        tensors, by which later operations find their inputs.
        """
        operation = getattr(function, "__name__", "")
        products = find_layer_calls(function, args, kwargs, self._parameter_names, with_experts=True)

        # Look up the operands' nodes before the call, which may overwrite them. `index_nodes` are the integers and
        # masks among them that depend on a layer; they reveal routers and selections of rows.
        operands = _list_tensors((args, kwargs))
        input_nodes = self._find_producer_nodes(operands)
        index_nodes = self._find_index_operands(operands)

        result = function(*args, **kwargs)
        written = args[0] if operation == "__setitem__" else result  # the tensors that have new values
        if products:
            self._register_producer(result, self._add_layers(operation, products, input_nodes))
        elif _list_tensors(written):
            array_names = [self._array_names[id(operand)] for operand in operands if id(operand) in self._array_names]
            node_number = self._register_producer(
                written, self.add_node(operation.strip("_"), input_nodes, array_names)
            )
            self._update_routers_and_selections(node_number, index_nodes)

            is_in_place = operation.endswith("_") and args and written is args[0] and is_tensor(written)
            if is_in_place and written._base is not None:  # writing to a view changes its base too
                self._register_producer(
                    written._base, self.add_node("copy", [node_number, *self._find_producer_nodes(written._base)])
                )
        elif operation in _TENSOR_TO_PYTHON_OPS:
            self.add_node("branch", input_nodes)
        return result

    def _add_layers(self, operation: str, products: Sequence[LayerCall], inputs: list[int]) -> int:
        """Add a node for each layer of one call, whose first input is the layer's operand. Return the last node."""
        numbers = []
        for product in products:
            if product.data is None:
                operand = self.add_node(ATTENTION_FUNCTION_NAME, numbers + inputs)
            else:
                operand = (self._find_producer_nodes(product.data) or [self.add_node("constant")])[0]
            numbers.append(self.add_node(operation, [operand, *inputs], layer=product.layer))
            if operand in self.row_selection_nodes:
                self.row_selection_nodes.add(numbers[-1])
        return numbers[-1]

    def _find_index_operands(self, operands: Sequence[Tensor]) -> dict[int, bool]:
        """Return the nodes of the integers and masks that depend on a layer, each with whether it is a mask."""
        indices = {}
        for tensor in operands:
            if not (tensor.is_floating_point() or tensor.is_complex()):
                is_mask = tensor.dtype == import_torch().bool
                indices |= {
                    number: is_mask
                    for number in self._find_producer_nodes(tensor)
                    if self.nodes[number].upstream_layer_nodes
                }
        return indices

    def _update_routers_and_selections(self, node_index: int, indices: Mapping[int, bool]) -> None:
        """Update `router_weight_names` and `row_selection_nodes` for the new node `node_index`.

        A router is a layer whose output chooses among experts. A selection is a node whose rows were chosen by their
        values, such as the tokens of one expert. `indices` has the node's operands that are integers or masks computed
        from a layer, each with whether it is a mask.
        """
        node = self.nodes[node_index]

        # A router is a dense layer (one input axis) from whose output alone integer indices are computed. The `sources`
        # of a node are the nearest layers before it.
        for index, is_mask in indices.items():
            sources = self.nodes[index].upstream_layer_nodes
            layer = self.nodes[min(sources)].layer
            if not is_mask and len(sources) == 1 and layer and len(layer.input_axes) == 1:
                self.router_weight_names.add(layer.weight)

        # A selection begins with a search such as `nonzero` or the one-argument `where`, or where a mask or another
        # selection is used as an index.
        is_search = node.operation in _DYNAMIC_SHAPE_OPS or (
            node.operation == "where" and len(node.inputs) == 1 and indices
        )
        has_selecting_index = any(is_mask or index in self.row_selection_nodes for index, is_mask in indices.items())
        starts_selection = (is_search and node.upstream_layer_nodes) or (
            node.operation in _INDEXING_OPS and has_selecting_index
        )

        # A sum with a full tensor has all rows again. Other operations have the rows of their first operand.
        row_operands = node.inputs if node.operation in ADDITION_OPS else node.inputs[:1]
        continues_selection = row_operands and self.row_selection_nodes.issuperset(row_operands)
        if starts_selection or continues_selection:
            self.row_selection_nodes.add(node_index)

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
