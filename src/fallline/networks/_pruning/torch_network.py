"""A PyTorch module as a `Network`. Its tensors stay on their device, and the user's module never runs or changes."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence

from ...core.errors import InputError
from ...core.models._torch_copy import copy_module, forbid_original_weights
from ...core.models._torch_products import (
    ATTENTION_FUNCTION_NAME,
    LayerCall,
    extract_patches,
    find_layer_calls,
    intercept_torch_calls,
)
from ...core.models.tensors import import_torch, is_tensor
from ...core.models.torch_model import trainable_parameters
from .network import ArraysByName, Batch, Layer, Model, ModelOutput, Tensor
from .replay import ActivationCache
from .torch_graph import TorchGraph
from .torch_runner import BatchRunner, find_token_mask

_DECODER_INPUT_NAMES = ("decoder_input_ids", "decoder_inputs_embeds", "labels", "tgt")


class _LayerReached(BaseException):
    """Ends a forward pass at the layer that is wanted. A model's own `except Exception` lets it through."""


class TorchNetwork:
    """See `Network`. `argument` names the batches in messages. `decoder_nodes` has the nodes of a decoder."""

    def __init__(self, module: Model, batches: Sequence[Batch], argument_name: str = "data"):
        """Check the module's parameters, make a dense and a pruned working copy, and record its graph."""
        self.module = module
        self.xp = import_torch()
        self.runner = BatchRunner(module, batches, argument_name)

        # `parameter_names` has the names of all parameters, also of frozen ones. `arrays` has the buffers too.
        self.parameter_names = list(trainable_parameters(module, includes_frozen=True))
        self.arrays = {name: _detach(tensor) for name, tensor in _get_tensors_by_name(module).items()}
        for name in self.parameter_names:
            # The minimum and the maximum are finite only if all entries are.
            if not all(map(math.isfinite, self.arrays[name].aminmax())):
                raise InputError("model", got=f"NaN or infinity in {name}", expected="finite parameters")
        self.machine_epsilon = max(float(self.xp.finfo(self.arrays[name].dtype).eps) for name in self.parameter_names)

        # Both copies share the module's arrays at first. Each cache stores the results of finished submodules.
        self._dense_cache = ActivationCache(make_traceable(self.copy_sharing_weights({})))
        self._pruned_cache = ActivationCache(make_traceable(self.copy_sharing_weights({})))
        self.graph = self._record_graph(self._dense_cache.module)
        self._plan_skips = functools.lru_cache(1)(self.graph.plan_skips)
        self.find_residual_path = functools.cache(self.graph.find_residual_path)
        self.decoder_nodes = self._find_decoder_nodes()

        # Tell the runner how to read the model's output.
        self._configure_output_reading()

    def read_layer_inputs(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> Iterator[Tensor]:
        """Run the model on one batch, and yield the inputs of a layer in pieces of shape (groups, rows, inputs).

        A row is one example, token or image patch. Padding tokens are left out.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the dense model.
        - `batch`: the index of the batch.
        - `first_changeable_node`: the first graph node that may still change. Earlier results are cached.
        """
        uses = self.graph.nodes_by_layer[layer]
        stops_at_first_use = len(uses) == 1 or layer.expert is not None
        inputs_and_windows = []  # The window describes a convolution, and is None for a dense layer.

        def observe(layer_calls: list[LayerCall], compute: Callable[[], object], args: tuple) -> object:
            """Keep the layer's input if this operation uses the layer, and then run the operation."""
            for call in layer_calls:
                if call.layer == layer and call.layer.expert == layer.expert:
                    inputs_and_windows.append((call.read_input().clone(), call.window))
                    if stops_at_first_use:
                        raise _LayerReached
            return compute()

        is_token = self._run_until_layer(changed_arrays, batch, layer, first_changeable_node, observe)

        # Inside PyTorch's fused attention, the tokens run along the first axis.
        is_sequence_first = self.graph.nodes[uses[0]].operation == ATTENTION_FUNCTION_NAME
        for inputs, window in inputs_and_windows:
            if window is None:
                yield self.runner.flatten_to_token_rows(inputs, is_token, is_sequence_first=is_sequence_first)[None]
            else:
                yield from extract_patches(inputs, window, layer.groups)

    def read_inputs_and_residual_stream(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> tuple[Tensor, Tensor]:
        """Return the inputs of a layer that adds to a residual stream, and the stream after that addition.

        Both results have the shape (1, rows, width), and exclude padding tokens.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the dense model.
        - `batch`: the index of the batch on which the model runs.
        - `first_changeable_node`: the first graph node that may still change. Earlier results are cached.
        """
        # A few operations, such as dropout, lead from the layer to the residual sum. They are counted off as they run.
        remaining_nodes = list(self.find_residual_path(layer))
        chain = []  # the layer's input, the layer's output, and each result on the way to the sum

        def observe(layer_calls: list[LayerCall], compute: Callable[[], object], operands: tuple) -> object:
            """Run one operation and extend the chain. End the forward pass at the residual sum."""
            result = compute()
            if layer_calls and layer_calls[0].layer == layer:
                chain.extend([layer_calls[0].read_input().clone(), result])
            elif chain and is_tensor(result) and any(operand is chain[-1] for operand in operands):
                chain.append(result)
                remaining_nodes.pop()
                if not remaining_nodes:
                    raise _LayerReached
            return result

        is_token = self._run_until_layer(changed_arrays, batch, layer, first_changeable_node, observe)
        if remaining_nodes:
            raise InputError(
                "data", got=f"a batch that bypasses {layer.weight}", expected="batches that take the same path"
            )
        input_rows = self.runner.flatten_to_token_rows(chain[0], is_token)
        stream_rows = self.runner.flatten_to_token_rows(chain[-1], is_token)
        return input_rows[None], stream_rows[None]

    def make_output_function(self, changed_arrays: ArraysByName) -> Callable[[int], ModelOutput]:
        return functools.partial(self.runner.read_output, make_traceable(self.copy_sharing_weights(changed_arrays)))

    def build_model(self, changed_arrays: ArraysByName) -> Model:
        return self.copy_sharing_weights(
            {name: changed_arrays[name] if name in changed_arrays else a.clone() for name, a in self.arrays.items()}
        )

    def copy_sharing_weights(self, changed_arrays: ArraysByName) -> Model:
        """Return a copy of the module in which the `changed_arrays` arrays, which may be smaller, replace its own.

        The other parameters share their memory with the original module.
        """
        replacements = {}  # the new tensors, by the `id` of the old ones
        for name, tensor in _get_tensors_by_name(self.module).items():
            if isinstance(tensor, self.xp.nn.Parameter):
                array = changed_arrays.get(name, self.arrays[name])
                replacements[id(tensor)] = self.xp.nn.Parameter(array, tensor.requires_grad)
            elif name in changed_arrays:
                replacements[id(tensor)] = changed_arrays[name]
        module = copy_module(self.module, replacements)

        # A layer that has shrunk must report its new size in attributes such as `out_features`.
        for name, tensor in changed_arrays.items():
            layer_path, _, attribute = name.rpartition(".")
            if tensor.shape != self.arrays[name].shape and attribute in ("weight", "running_mean"):
                _update_size_attributes(module.get_submodule(layer_path), tensor.shape)
        return module

    def close(self) -> None:
        self._dense_cache.clear()
        self._pruned_cache.clear()

    def use_last_layer_as_output(self) -> None:
        """From now on, read the output of the last layer with a fixed number of rows in the place of the model's."""
        nodes = enumerate(self.graph.nodes)
        layers = [node.layer for number, node in nodes if node.layer and number not in self.graph.row_selection_nodes]
        self.runner.output_layer_override = layers[-1] if layers else None

    def _record_graph(self, module: Model) -> TorchGraph:
        """Record a copy of the module on the first batch, and check that it does not call the original."""
        args, kwargs = self.runner.make_call_arguments(module, 0)
        with forbid_original_weights(self.module):
            inputs = self.runner.get_arguments_by_name(args, kwargs)
            return TorchGraph(module, inputs, lambda: self.runner.call_seeded(module, args, kwargs))

    def _find_decoder_nodes(self) -> set[int]:
        """Return the nodes that depend on the inputs of a decoder, whose rows have another padding."""
        decoder = {number for name, number in self.graph.input_nodes.items() if name in _DECODER_INPUT_NAMES}
        for number, node in enumerate(self.graph.nodes):
            if decoder.intersection(node.inputs[:1] if node.layer else node.inputs):
                decoder.add(number)
        return decoder

    def _configure_output_reading(self) -> None:
        """Tell the batch runner whether the model has a decoder, how large its vocabulary is, and what to compare."""
        graph = self.graph
        self.runner.has_decoder = bool(self.decoder_nodes)

        # A model with an output layer may predict tokens. Its vocabulary size is the length of an embedding table: the
        # length that the configuration states, or else the greatest length.
        embedding_tables = [self.arrays[name] for name in graph.find_embeddings() if self.arrays[name].ndim == 2]
        if graph.find_output_layer_weights():
            lengths = [len(table) for table in embedding_tables]
            config = getattr(self.module, "config", None)
            stated_size = getattr(config, "vocab_size", 0)
            self.runner.vocabulary_size = stated_size if stated_size in lengths else max(lengths, default=0)

        # An object detector selects its boxes by value, or passes them through NumPy, where the graph loses track of
        # them. The boxes of two models cannot be compared, so the output of the last layer is compared instead.
        outputs_from_layers = [number for number in graph.output_nodes if graph.nodes[number].upstream_layer_nodes]
        if not outputs_from_layers or outputs_from_layers[0] in graph.row_selection_nodes:
            self.use_last_layer_as_output()

    def _run_until_layer(
        self,
        changed_arrays: ArraysByName | None,
        batch: int,
        layer: Layer,
        first_changeable_node: int,
        observe: Callable,
    ) -> Tensor:
        """Run the model on one batch, and pass each PyTorch operation to a callback that can end the run at `layer`.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the dense model.
        - `batch`: the index of the batch.
        - `first_changeable_node`: submodules that end before this graph node return cached results.
        - `observe`: the callback `observe(layer_calls, compute, operands)`. It gets the layers that the operation uses,
          and runs the operation by calling `compute()`. It ends the run by raising `_LayerReached`.

        Return a mask of shape (examples, tokens) that is False for padding in the layer's input, or None if no mask
        applies.
        """
        # The changed arrays are loaded into the pruned working copy, where they stay.
        cache = self._dense_cache if changed_arrays is None else self._pruned_cache
        name_by_id = {}
        for name, parameter in cache.module.named_parameters():
            name_by_id[id(parameter)] = name
            if changed_arrays and name in changed_arrays:
                parameter.data = changed_arrays[name]

        def pass_to_observer(function: Callable, args: tuple, kwargs: dict) -> object:
            layer_calls = find_layer_calls(function, args, kwargs, name_by_id, with_experts=True)
            return observe(layer_calls, lambda: function(*args, **kwargs), (*args, *kwargs.values()))

        args, kwargs = self.runner.make_call_arguments(cache.module, batch)
        with (
            cache.skipping(batch, self._plan_skips(first_changeable_node)),
            contextlib.suppress(_LayerReached),
            intercept_torch_calls(pass_to_observer),
        ):
            self.runner.call_seeded(cache.module, args, kwargs)

        # Rows that were selected by value, such as an expert's tokens, no longer line up with the padding mask.
        layer_node = self.graph.nodes_by_layer[layer][0]
        if layer_node in self.graph.row_selection_nodes:
            return None
        model_inputs = self.runner.get_arguments_by_name(args, kwargs)
        return find_token_mask(model_inputs, in_decoder=layer_node in self.decoder_nodes)


def make_traceable(module: Model) -> Model:
    """Put a working copy into evaluation mode, and have Transformers multiply by one expert at a time. Return it."""
    for part in module.modules():
        config = getattr(part, "config", None)
        if config is not None and getattr(config, "_experts_implementation", None) not in (None, "eager"):
            config._experts_implementation = "eager"
    return module.eval()


def _get_tensors_by_name(module: Model) -> dict[str, Tensor]:
    return dict(module.named_parameters()) | dict(module.named_buffers())


def _detach(tensor: Tensor) -> Tensor:
    """Return a tensor's values, in a copy if it was made in inference mode and so can never require a gradient."""
    return tensor.detach().clone() if tensor.is_inference() else tensor.detach()


def _update_size_attributes(layer: Model, shape: Sequence[int]) -> None:
    """Make the attributes of a layer of PyTorch or Transformers agree with the new shape of its weights."""
    sizes = dict.fromkeys(("out_features", "out_channels", "num_features", "num_parameters", "nx"), shape[0])
    if len(shape) > 1:
        groups = shape[0] if getattr(layer, "groups", 1) > 1 else 1  # of grouped layers only depthwise ones shrink
        sizes |= {"in_features": shape[1], "nf": shape[1], "in_channels": shape[1] * groups, "groups": groups}
    for name, size in sizes.items():
        if name in vars(layer):
            setattr(layer, name, size)
