"""One forward pass as a graph of operations, in the same terms for PyTorch and JAX."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import os
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from ...core.models.tensors import Tensor

    type AnyArray = Tensor  # of PyTorch, JAX or NumPy

PredictionKind = Literal["logits", "log probabilities", "binary logits", "probabilities", "values"]

PREDICTION_KIND_BY_LOSS: dict[str, PredictionKind] = {
    **dict.fromkeys(("cross_entropy", "log_softmax", "softmax_cross_entropy", "safe_softmax_cross_entropy"), "logits"),
    "softmax_cross_entropy_with_integer_labels": "logits",
    **dict.fromkeys(("nll_loss", "kl_div", "kl_divergence"), "log probabilities"),
    **dict.fromkeys(("binary_cross_entropy_with_logits", "sigmoid_binary_cross_entropy"), "binary logits"),
    "binary_cross_entropy": "probabilities",
    **dict.fromkeys(("mse_loss", "l1_loss", "smooth_l1_loss", "huber_loss", "sub"), "values"),
    **dict.fromkeys(("l2_loss", "squared_error", "log_cosh"), "values"),
}
"""What each loss function expects of its predictions."""

ACTIVATION_RANGES = {
    "softmax": (0.0, 1.0),
    "sigmoid": (0.0, 1.0),
    "hardsigmoid": (0.0, 1.0),
    "tanh": (-1.0, 1.0),
    "relu": (0.0, math.inf),
    "relu6": (0.0, 6.0),
    "softplus": (0.0, math.inf),
    "log_softmax": (-math.inf, 0.0),
}
"""The values that each activation can take."""

RESHAPE_OPS = frozenset({"view", "reshape", "view_as", "reshape_as", "flatten", "unflatten"})
DATA_MOVEMENT_OPS = RESHAPE_OPS | {
    *("squeeze", "unsqueeze", "permute", "transpose", "t", "T", "mT", "movedim", "contiguous", "clone", "getitem"),
    *("to", "float", "double", "half", "type", "type_as", "cpu", "cuda", "dropout", "expand", "stack", "cat"),
    *("convert_element_type", "broadcast_in_dim", "slice", "dynamic_slice", "copy", "pad", "long", "concatenate"),
}
"""Operations that move or convert entries without computing with them."""

ADDITION_OPS = frozenset({"add", "sub", "rsub"})
"""Operations that join two terms."""

CLAMP_OPS = frozenset({"clamp", "clip", "clamp_min", "clamp_max", "max", "min", "maximum", "minimum"})
"""Operations that only narrow the range of their operand."""

_EVEN_FUNCTIONS = frozenset({"pow", "square", "integer_pow", "abs", "norm", "linalg_norm", "linalg_vector_norm"})
_ARITHMETIC_OPS = frozenset({"mean", "sum", "reduce_sum", "add", "sub", "rsub", "mul", "div", "neg", "sqrt", "log"})
_LOG_PROBABILITY_OPS = {"log", "logsumexp", "exp"} | {
    op for op, kind in PREDICTION_KIND_BY_LOSS.items() if kind != "values"
}
_MAX_DENSITY_OPS = 32  # in the formula of a log probability; the limit keeps the recording linear in the graph's size
_LIBRARY_PREFIXES = tuple(
    {sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib")}
    | {os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep, "<frozen"}
)
_MAX_COPIED_ENTRIES = 2**20  # of an operand that is copied to the host
_NUM_SAMPLED_CLASSES = 8  # a few classes of each prediction show whether it has changed
SAMPLE_SIZE = 4096  # entries from which the changed fraction of an array is estimated, to about 1%


@dataclasses.dataclass(eq=False)
class Node:
    """The result of one operation; or a leaf, whose `op` is "parameter", "unregistered", "data" or "constant".

    Values are kept only as small copies on the host, and only where a check needs them.
    """

    op: str
    inputs: tuple[Node, ...] = ()
    shape: tuple[int, ...] = ()
    dtype: str = ""
    name: str = ""  # of a leaf
    source_line: str = ""  # the line of the user's code
    layer_name: str = ""  # the module that ran the operation
    index: int = -1  # in the order of the pass
    depends_on_parameters: bool = False
    passes_gradient: bool = False
    has_custom_backward: bool = False  # whether an `autograd.Function` returns it, and so defines its gradient
    batch_input_paths: frozenset[str] = frozenset()  # the paths of the batch's arrays that it depends on
    nonfinite_kind: str = ""  # "NaN" or "inf" if it has such entries and that was checked
    class_axis: int = -1  # of the classes, in a softmax or a loss function
    ignore_index: int | None = None  # the label that a loss function ignores
    operand_values: tuple[np.ndarray | None, ...] = ()  # the first rows, in losses, embeddings and first layers
    sampled_predictions: np.ndarray | None = None  # a few classes of all that enter a loss function
    sample: np.ndarray | None = None  # some entries of the result, on request
    # of a sum of two numbers: the one without a gradient, and the other
    summand_values: tuple[float, float] | None = None

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def parameter_dependent_inputs(self) -> list[Node]:
        return [operand for operand in self.inputs if operand.depends_on_parameters]

    @property
    def location(self) -> str:
        """The layer and the line, as far as they are known."""
        layer = f"layer {self.layer_name}" if self.layer_name else ""
        return ", ".join(filter(None, (layer, self.source_line)))

    def __str__(self) -> str:
        is_unrecorded_output = self.op == "constant" and self.depends_on_parameters
        return self.name or ("the model" if is_unrecorded_output else self.op)


class LossFunctionCall(NamedTuple):
    """A loss function, which compares predictions with targets, and its operands.

    `predicted_values` and `target_values` have the first rows of the two operands, or are None where those are not
    known. Classes are along their last axis, unless the targets are class numbers.
    """

    node: Node
    prediction_kind: PredictionKind
    prediction_node: Node
    target_node: Node | None
    predicted_values: np.ndarray | None
    target_values: np.ndarray | None

    @property
    def has_class_axis(self) -> bool:
        return self.prediction_kind in ("logits", "log probabilities")


@dataclasses.dataclass
class Trace:
    """The operations of a pass in their order, and the `loss_node` among them, which has the `loss_value`.

    `escaping_nodes` are the operations whose result left the framework, as by `item`. Where the backward pass was
    checked:

    - `nonfinite_gradient_node` is its first operation that turned a finite gradient into one that is not.
    - `underflow_node` is its first operation whose gradient is lost in float16.
    - `has_gradient_reversal` says whether an `autograd.Function` negates its gradient.
    - `target_gradient_cosines` has, for each product of probabilities p with targets y of zeros and ones, the cosine
      between y − p and the gradient by p.
    """

    nodes: list[Node] = dataclasses.field(default_factory=list)
    loss_node: Node | None = None
    loss_value: float = math.nan
    escaping_nodes: list[Node] = dataclasses.field(default_factory=list)
    nonfinite_gradient_node: Node | None = None
    underflow_node: Node | None = None
    has_gradient_reversal: bool = False
    target_gradient_cosines: dict[Node, float] = dataclasses.field(default_factory=dict[Node, float])

    @functools.cached_property
    def loss_ancestors(self) -> list[Node]:
        """The loss and all that it depends on."""
        return [] if self.loss_node is None else list(walk_ancestors([self.loss_node]))

    @functools.cached_property
    def nodes_after_layers(self) -> list[Node]:
        """The loss and what it depends on, back to the last layers, which are included."""
        return list(walk_ancestors(self.loss_ancestors[:1], lambda node: not is_layer(node)))

    @functools.cached_property
    def loss_formula_nodes(self) -> list[Node]:
        """The operations from which the loss follows by sums, products and powers alone."""
        formula_ops = _ARITHMETIC_OPS | _EVEN_FUNCTIONS | DATA_MOVEMENT_OPS | PREDICTION_KIND_BY_LOSS.keys()
        return list(walk_ancestors(self.loss_ancestors[:1], lambda node: node.op in formula_ops))

    @functools.cached_property
    def loss_function_calls(self) -> list[LossFunctionCall]:
        """The calls of known loss functions, such as a cross entropy, that contribute to the loss.

        They are ordered from the last call to the first. A bare `log_softmax` is listed after all other functions.
        """
        if self.loss_node is None:
            return []

        # Loss functions come after the last layer, so the walk back from the loss stops at operations with parameters.
        candidates = walk_ancestors([self.loss_node], should_descend=lambda node: not has_parameter_operand(node))
        loss_functions = [node for node in candidates if self._is_loss_function(node)]

        loss_functions.sort(key=lambda node: (node.op == "log_softmax", -node.index))
        return [_read_loss_function_call(node) for node in loss_functions]

    def _is_loss_function(self, node: Node) -> bool:
        """Return whether a node is a known loss function, and the values of its operands were recorded."""
        if not node.operand_values or node.op not in PREDICTION_KIND_BY_LOSS:
            return False
        if node.op != "sub":
            return True

        # A difference is a loss function only if the loss takes its square, its absolute value or its norm.
        magnitudes = [other for other in self.loss_formula_nodes if other.inputs and _is_even_function(other)]
        return any(find_producer(magnitude.inputs[0]) is node for magnitude in magnitudes)


def _is_even_function(node: Node) -> bool:
    """Return whether an operation is a power, an absolute value, a norm, or the product of an array with itself."""
    return node.op in _EVEN_FUNCTIONS or (node.op == "mul" and len(set(node.inputs)) == 1)


def _read_loss_function_call(node: Node) -> LossFunctionCall:
    """Tell the predictions of a loss function from its targets, and move the axis of the classes to the end."""
    operands = list(zip(node.inputs, node.operand_values, strict=False))[:2]
    operands.sort(key=lambda operand: not operand[0].depends_on_parameters)  # the predictions depend on parameters
    predictions, predicted_values = operands[0]
    targets, target_values = operands[1] if len(operands) > 1 else (None, None)

    kind = PREDICTION_KIND_BY_LOSS[node.op]
    if kind in ("logits", "log probabilities") and predicted_values is not None and predicted_values.ndim:
        predicted_values = np.moveaxis(predicted_values, node.class_axis, -1)
        if target_values is not None and target_values.ndim == predicted_values.ndim:
            target_values = np.moveaxis(target_values, node.class_axis, -1)
    return LossFunctionCall(node, kind, predictions, targets, predicted_values, target_values)


def walk_ancestors(
    start_nodes: Iterable[Node], should_descend: Callable[[Node], bool] = lambda _: True
) -> Iterator[Node]:
    """Yield some nodes and their ancestors, breadth first. Only where `should_descend(node)` are its inputs visited."""
    queue = list(start_nodes)
    visited = set(queue)
    for node in queue:
        yield node
        if not should_descend(node):
            continue
        for parent in node.inputs:
            if parent not in visited:
                visited.add(parent)
                queue.append(parent)


def find_producer(node: Node) -> Node:
    """Return the operation that computed the entries of a node, before any reshapes and conversions."""
    while node.op in DATA_MOVEMENT_OPS and node.inputs:
        node = node.inputs[0]
    return node


def find_producer_before_clamps(node: Node) -> Node:
    """Return the operation that computed the entries of a node, before any reshapes, conversions and clamps."""
    node = find_producer(node)
    while node.op in CLAMP_OPS and len(node.parameter_dependent_inputs) == 1:
        node = find_producer(node.parameter_dependent_inputs[0])
    return node


def find_log_softmax(node: Node) -> Node | None:
    """If a node holds the logarithms of a softmax, return that `log_softmax` or `softmax`; otherwise None."""
    source = find_producer_before_clamps(node)
    if source.op == "log_softmax":
        return source
    if source.op != "log" or not source.inputs:
        return None

    argument = find_producer_before_clamps(source.inputs[0])
    arrays = [operand for operand in argument.inputs if operand.size > 1]
    if argument.op == "add" and len(arrays) == 1:  # a small constant guards against log 0
        argument = find_producer_before_clamps(arrays[0])
    return argument if argument.op == "softmax" else None


def is_weighted_log_probability(node: Node) -> bool:
    """Return whether an operation multiplies log probabilities, or probability ratios, by weights without gradient."""
    if node.op != "mul" or len(node.inputs) != 2:
        return False
    weights, factor = sorted(node.inputs, key=lambda operand: operand.passes_gradient)
    if weights.passes_gradient or weights.size < 2 or not factor.passes_gradient:
        return False
    formula = itertools.islice(walk_ancestors([factor], lambda other: not is_layer(other)), _MAX_DENSITY_OPS)
    return any(other.op in _LOG_PROBABILITY_OPS for other in formula)


def read_log_probability_weights(node: Node) -> np.ndarray | None:
    """Return the weights by which an operation multiplies log probabilities; None for any other operation."""
    if not node.operand_values or not is_weighted_log_probability(node):
        return None
    return node.operand_values[1 if node.inputs[0].passes_gradient else 0]


def has_zero_advantages(trace: Trace) -> bool:
    """Return whether some log probabilities all have the weight 0, as in a batch whose rewards are equal."""
    products = filter(is_weighted_log_probability, trace.nodes_after_layers)
    return any(values is not None and not values.any() for node in products for values in node.operand_values)


def is_probability_overlap(node: Node) -> bool:
    """Return whether an operation multiplies predicted probabilities with data, as the Dice score does."""
    if node.op != "mul" or len(node.inputs) != 2 or node.inputs[0].shape != node.inputs[1].shape:
        return False
    data, predictions = sorted(node.inputs, key=lambda operand: operand.depends_on_parameters)
    are_probabilities = find_producer(predictions).op in ("sigmoid", "softmax")
    return are_probabilities and predictions.passes_gradient and not data.depends_on_parameters


def _compares_candidates(loss_call: LossFunctionCall) -> bool:
    """Return whether the logits rank the scores of several candidates, of which the right one may always be first."""
    nodes = list(walk_ancestors([loss_call.prediction_node], lambda node: not is_layer(node)))
    if not loss_call.has_class_axis:
        return any(node.op == "sub" and len(node.parameter_dependent_inputs) == 2 for node in nodes)
    return any(node.op in ("cat", "concatenate", "stack") or (is_layer(node) and node.shape[-1] == 1) for node in nodes)


def may_have_constant_targets(trace: Trace) -> bool:
    """Return whether the loss is unknown, ranks candidates, or may compare the residual of an equation with zeros."""
    loss_calls = trace.loss_function_calls
    if not loss_calls or any(map(_compares_candidates, loss_calls)):
        return True
    if loss_calls[0].prediction_kind != "values":
        return False

    # The loss of an equation has several terms, or predictions that are computed further after the last layer.
    return len(loss_calls) > 1 or not has_parameter_operand(find_producer(loss_calls[0].prediction_node))


def has_parameter_operand(node: Node) -> bool:
    """Return whether a parameter is an operand of an operation."""
    return any(find_producer(parent).op in ("parameter", "unregistered") for parent in node.inputs)


def is_layer(node: Node) -> bool:
    """Return whether an operation applies an array of weights. A loop of JAX may hold the loss too, and is no layer."""
    sources = map(find_producer, node.inputs)
    has_weights = any(source.op in ("parameter", "unregistered") and source.size > 1 for source in sources)
    return has_weights and node.size > 1 and node.op not in ("scan", "while")


@functools.cache
def is_user_file(filename: str) -> bool:
    """Return whether a file is the user's own, and not part of an installed package."""
    is_installed = "site-packages" in filename or "dist-packages" in filename
    return not is_installed and not filename.startswith(_LIBRARY_PREFIXES)


def format_source_line(filename: str, line: int) -> str:
    """Name a line of code as editors link it; relative to the working directory if it lies there."""
    return f"{filename.removeprefix(os.getcwd() + os.sep)}:{line}"


def needs_operand_values(node: Node) -> bool:
    """Return whether an operation may be a loss function, so that the checks need its operands."""
    if node.op == "sub":
        return len(node.inputs) == 2 and len(node.parameter_dependent_inputs) == 1 and node.size > 1
    return (node.op in PREDICTION_KIND_BY_LOSS and node.depends_on_parameters) or is_weighted_log_probability(node)


def take_first_rows(array: AnyArray) -> AnyArray | None:
    """Return the first rows of an array, about a million entries at most; None if one row is far larger."""
    if not array.ndim:
        return array
    row_size = max(math.prod(array.shape[1:]), 1)
    if row_size > 8 * _MAX_COPIED_ENTRIES:
        return None
    return array[: max(_MAX_COPIED_ENTRIES // row_size, 1)]


def sample_class_columns(predictions: AnyArray, class_axis: int) -> AnyArray:
    """Return a few evenly spaced classes of all predictions, with the classes along the last axis."""
    if predictions.ndim < 2:
        return predictions.reshape(-1, 1)
    class_axis %= predictions.ndim
    stride = max(predictions.shape[class_axis] // _NUM_SAMPLED_CLASSES, 1)
    thinned = predictions[(slice(None),) * class_axis + (slice(None, None, stride),)]

    # Unlike `moveaxis`, `swapaxes` is a method of the arrays of every framework.
    for axis in range(class_axis, predictions.ndim - 1):
        thinned = thinned.swapaxes(axis, axis + 1)
    return thinned


def choose_sample_indices(size: int) -> np.ndarray:
    """Return positions in a flattened array: all of a small one, and for a large one random ones, always the same."""
    return np.arange(size) if size <= SAMPLE_SIZE else np.random.default_rng(0).integers(0, size, SAMPLE_SIZE)
