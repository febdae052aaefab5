"""What pruning needs of a network, in PyTorch or JAX: its arrays, its layers, and the flow of data between them."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import ModuleType
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np

from ...core.models._layer import Layer, promote_to_float32
from ...core.models.tensors import Tensor, import_torch, is_tensor

__all__ = [
    "ADDITION_OPS",
    "MIN_ROWS_PER_COLUMN",
    "ArraysByName",
    "Batch",
    "Graph",
    "JoinedPart",
    "Layer",
    "Model",
    "ModelOutput",
    "Network",
    "Node",
    "OutputRole",
    "OutputsByName",
    "Tensor",
    "have_same_shapes",
    "promote_to_float32",
]

Model: TypeAlias = Any  # of PyTorch, Equinox or Flax NNX, which have no common type
Batch: TypeAlias = Any  # an array, or a tuple or mapping of arrays
ArraysByName: TypeAlias = Mapping[str, Tensor]

ADDITION_OPS = ("add", "iadd", "radd", "sub")
_LOOKUP_OPS = ("embedding", "embedding_bag", "gather")

_MAX_SEPARATE_COLUMNS = 32  # a wider output holds features or pixels, which matter only together
MIN_ROWS_PER_COLUMN = 32  # with fewer, the variance of a single column is too uncertain to serve as its scale


class OutputRole(enum.Enum):
    """What the output of a model means to its users."""

    TOKENS = "the logits of a token out of a vocabulary"
    CLASSES = "the logits of classes"
    LABELS = "the logits of labels, each of which is present or absent"
    POSITIONS = "the logits of a position in the input, such as the start of an answer"
    EMBEDDINGS = "vectors that are compared by their cosine"
    PROBABILITIES = "the probabilities of classes, which are read as logits"
    VALUES_OR_CLASSES = "numbers that look like a classifier's logits, and are judged both ways"
    VALUES = "any other numbers"


class ModelOutput(NamedTuple):
    """One output of a model for one batch: `rows` has a row for each example, or for each token but padding.

    `embeddings` has one vector for each example, where the `role` is `EMBEDDINGS`. For `POSITIONS`, `position_logits`
    is a table of examples by positions, in which padding has no probability.
    """

    rows: Tensor
    role: OutputRole = OutputRole.VALUES
    embeddings: Tensor = None
    position_logits: Tensor = None
    class_names: Mapping[int, str] = {}

    @property
    def has_classes(self) -> bool:
        """Whether each column is the logit of a class or a label."""
        return self.role in (OutputRole.CLASSES, OutputRole.LABELS)

    @property
    def has_values(self) -> bool:
        """Whether the numbers themselves may be the answer."""
        return self.role in (OutputRole.VALUES, OutputRole.VALUES_OR_CLASSES)

    @property
    def has_separate_columns(self) -> bool:
        """Whether the columns are a few quantities, each of which may have its own unit."""
        return self.has_values and self.rows.shape[1] <= _MAX_SEPARATE_COLUMNS

    def stack_logits(self) -> Tensor:
        """Return logits of the shape (rows, decisions, classes). A label is a decision between absent and present."""
        if self.role is OutputRole.LABELS:
            xp = import_torch() if is_tensor(self.rows) else np
            return xp.stack([-self.rows / 2, self.rows / 2], 2)
        logits = self.position_logits if self.role is OutputRole.POSITIONS else self.rows
        return logits[:, None]


OutputsByName: TypeAlias = Mapping[str, ModelOutput]  # the main output comes first


def have_same_shapes(first: OutputsByName, second: OutputsByName) -> bool:
    """Whether two models have returned the same outputs, with the same shapes."""
    return first.keys() == second.keys() and all(first[name].rows.shape == second[name].rows.shape for name in first)


class Node(NamedTuple):
    """An operation: the numbers of the nodes that it reads, and the model's arrays that it uses.

    `upstream_layer_nodes` are the nearest layers before it, as numbers of nodes; a layer is its own source.
    """

    operation: str
    inputs: tuple[int, ...]
    array_names: tuple[str, ...]
    layer: Layer | None
    upstream_layer_nodes: frozenset[int]


class JoinedPart(NamedTuple):
    """An operand of a concatenation: its node, or None for a constant, and its length along the joined axis."""

    node: int | None
    length: int


class Graph:
    """The operations of one forward pass, in their order. `nodes_by_layer` has the nodes of each layer.

    `router_weight_names` names the weights of the layers whose outputs become indices, as in a mixture of experts.
    The nodes in `row_selection_nodes` hold rows that the model selects by their values, such as the tokens of one
    expert or detected boxes. `concatenations` lists the operands of each node that joins arrays along one axis.
    """

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.output_nodes: list[int] = []
        self.nodes_by_layer: dict[Layer, list[int]] = {}
        self.router_weight_names: set[str] = set()
        self.row_selection_nodes: set[int] = set()
        self.concatenations: dict[int, list[JoinedPart]] = {}

    def add_node(
        self, operation: str, inputs: Iterable[int] = (), arrays: Iterable[str] = (), layer: Layer | None = None
    ) -> int:
        """Append a node, and return its number."""
        number = len(self.nodes)
        inputs = tuple(inputs)
        if layer is None:
            sources = frozenset[int]().union(*(self.nodes[i].upstream_layer_nodes for i in inputs))
        else:
            sources = frozenset({number})
            self.nodes_by_layer.setdefault(layer, []).append(number)
        self.nodes.append(Node(operation, inputs, tuple(arrays), layer, sources))
        return number

    def find_ancestors(self, node_indices: Iterable[int]) -> set[int]:
        """Return the numbers of these nodes and of all that they depend on."""
        ancestors = set(node_indices)
        for number in range(max(ancestors, default=0), -1, -1):
            if number in ancestors:
                ancestors.update(self.nodes[number].inputs)
        return ancestors

    def find_non_layer_arrays(self, node_indices: Iterable[int]) -> list[str]:
        """Return the arrays that these nodes use beside the weights of layers, such as those of a normalization.

        An array counts also if it was reshaped, looked up or combined with others before its use.
        """
        node_indices = list(node_indices)
        operands = [i for number in node_indices if not self.nodes[number].layer for i in self.nodes[number].inputs]

        # An operand that no layer has computed is made of the model's arrays and inputs alone.
        preparations = self.find_ancestors(i for i in operands if not self.nodes[i].upstream_layer_nodes)
        names = (name for number in (*node_indices, *sorted(preparations)) for name in self.nodes[number].array_names)
        return list(dict.fromkeys(names))

    def find_embeddings(self) -> set[str]:
        """Return the names of the tables that are looked up, and of the kernels that embed the patches of an image."""
        names: set[str] = set()
        for node in self.nodes:
            if node.operation in _LOOKUP_OPS:
                names.update(node.array_names)
            elif node.layer and node.layer.has_disjoint_patches and not self.nodes[node.inputs[0]].upstream_layer_nodes:
                names.add(node.layer.weight_name)
        return names

    def find_output_layer_weights(self) -> set[str]:
        """Return the weights of the layers that alone determine an output, and that no other layer reads."""
        operands = [self.nodes[node.inputs[0]] for node in self.nodes if node.layer]
        hidden = {source for operand in operands for source in operand.upstream_layer_nodes}
        outputs = [self.nodes[number] for number in self.output_nodes]
        heads = {
            min(output.upstream_layer_nodes) for output in outputs if len(output.upstream_layer_nodes) == 1
        } - hidden
        return {layer.weight_name for layer, uses in self.nodes_by_layer.items() if heads.intersection(uses)}


class Network(Protocol):
    """A model with its batches. `xp` is `torch` or `numpy`, and `arrays` has the dense model's arrays by name.

    `parameter_names` names the arrays that are trained, and `machine_epsilon` is the machine epsilon of the coarsest
    one.
    """

    xp: ModuleType
    arrays: dict[str, Tensor]
    parameter_names: list[str]
    machine_epsilon: float

    @property
    def graph(self) -> Graph:
        """The operations of the dense model on the first batch."""
        ...

    def read_layer_inputs(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> Iterator[Tensor]:
        """Yield the inputs of a layer in pieces of shape (groups, rows, inputs), without padding tokens.

        The model has the `changed_arrays` arrays; None is the dense model. No later call changes a layer before the
        node `first_changeable_node`.
        """
        ...

    def make_output_function(self, changed_arrays: ArraysByName) -> Callable[[int], OutputsByName]:
        """Return a function from the number of a batch to the outputs of the model with these arrays."""
        ...

    def build_model(self, changed_arrays: ArraysByName) -> Model:
        """Return a copy of the model with these arrays, which may be smaller than its own."""
        ...

    def close(self) -> None:
        """Release the stored activations."""
        ...
