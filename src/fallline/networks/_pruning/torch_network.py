"""A PyTorch module as a `Network`. Its tensors stay on their device, and the user's module never runs or changes."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence

from ...core.errors import InputError
from ...core.models._hugging_face_private import run_experts_in_turn
from ...core.models._torch_copy import copy_module, forbid_original_weights
from ...core.models._torch_products import (
    ATTENTION_FUNCTION_NAME,
    LayerCall,
    extract_patches,
    intercept_torch_calls,
)
from ...core.models.tensors import import_torch, is_tensor
from ...core.models.torch_model import trainable_parameters
from .network import ArraysByName, Batch, Layer, Model, OutputsByName, Tensor
from .replay import ActivationCache
from .torch_graph import TorchGraph
from .torch_layers import find_prunable_calls
from .torch_runner import BatchRunner, find_token_mask

_DECODER_INPUT_NAMES = ("decoder_input_ids", "decoder_inputs_embeds", "labels", "tgt")


class _LayerReached(BaseException):
    """Ends a forward pass at the layer that is wanted. A model's own `except Exception` lets it through."""


class TorchNetwork:
    """See `Network`. `argument` names the batches in messages. `decoder_nodes` has the nodes of a decoder."""

    def __init__(self, module: Model, batches: Sequence[Batch], argument_name: str = "data"):
        """Check the module's parameters, make two working copies of it, and record its graph.

        One copy stays unpruned, and the other receives the pruned arrays.
        """
        self.module = module

        self.xp = import_torch()
        self.runner = BatchRunner(module, batches, argument_name)

        # `parameter_names` lists all parameters, trainable or frozen. `arrays` also has the buffers.
        all_parameters = trainable_parameters(module, includes_frozen=True)
        self.parameter_names = list(all_parameters)
        self.arrays = {name: _detach(tensor) for name, tensor in _get_tensors_by_name(module).items()}
        for name in self.parameter_names:
            # The minimum and the maximum are finite only if all entries are.
            if not all(map(math.isfinite, self.arrays[name].aminmax())):
                raise InputError("model", got=f"NaN or infinity in {name}", expected="finite parameters")
        self.machine_epsilon = max(float(self.xp.finfo(self.arrays[name].dtype).eps) for name in self.parameter_names)

        # The copies start identical, and share the module's arrays. Each caches the results of its submodules.
        unpruned_copy = make_traceable(self.copy_sharing_weights(changed_arrays={}))
        pruned_copy = make_traceable(self.copy_sharing_weights(changed_arrays={}))
        self._dense_cache = ActivationCache(unpruned_copy)  # "Dense" means unpruned.
        self._pruned_cache = ActivationCache(pruned_copy)
        self.graph = self._record_graph(unpruned_copy)

        # These two queries of the graph are repeated for every batch, so their answers are memoized.
        self._plan_skips = functools.lru_cache(maxsize=1)(self.graph.plan_skips)
        self.find_residual_path = functools.cache(self.graph.find_residual_path)

        # Padding tokens are ignored in all measurements. An encoder and its decoder have different padding, so record
        # which nodes belong to the decoder.
        self.decoder_nodes = self._find_decoder_nodes()

        # Tell the runner how to read the model's output.
        self._configure_output_reading()

    def read_layer_inputs(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> Iterator[Tensor]:
        """Run the model on one batch, and yield the inputs of a layer in pieces of shape (groups, rows, inputs).

        A row is one example, token or image patch. Padding tokens are left out. Only a grouped convolution has several
        groups.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the unpruned model.
        - `batch`: the index of the batch.
        - `first_changeable_node`: the first graph node that may still change. Earlier results are cached.
        """
        # The pass can end at the layer unless the layer runs again. A mixture of experts has a node for each expert,
        # but only one expert is read here.
        layer_nodes = self.graph.nodes_by_layer[layer]
        stops_at_first_use = len(layer_nodes) == 1 or layer.expert is not None

        # The `window` of a convolution holds its kernel size, stride, padding and dilation. Other layers have None.
        inputs_and_windows = []

        # This callback wraps each PyTorch operation. `compute()` runs the operation, and `_LayerReached` ends the pass.
        def observe(layer_calls: list[LayerCall], compute: Callable[[], object], args: tuple) -> object:
            """Keep the layer's input if this operation uses the layer, and then run the operation."""
            for call in layer_calls:
                # Equality of layers ignores the index of the expert, so compare that index separately.
                if call.layer == layer and call.layer.expert == layer.expert:
                    inputs_and_windows.append((call.read_input().clone(), call.window))
                    if stops_at_first_use:
                        raise _LayerReached
            return compute()

        # The run returns a mask that is False for padding tokens.
        token_mask = self._run_until_layer(changed_arrays, batch, layer, first_changeable_node, observe)

        # Inside PyTorch's fused attention, the tokens run along the first axis.
        is_sequence_first = self.graph.nodes[layer_nodes[0]].operation == ATTENTION_FUNCTION_NAME
        for inputs, window in inputs_and_windows:
            if window is None:
                yield self.runner.flatten_to_token_rows(inputs, token_mask, is_sequence_first=is_sequence_first)[None]
            else:
                yield from extract_patches(inputs, window, layer.groups)

    def read_inputs_and_residual_stream(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> tuple[Tensor, Tensor]:
        """Return a layer's inputs x, and the residual sum skip + layer(x) to which the layer's output is added.

        Both results have the shape (1, rows, width), and exclude padding tokens.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the unpruned model.
        - `batch`: the index of the batch on which the model runs.
        - `first_changeable_node`: results before this graph node are final, and come from a cache.
        """
        # Count the operations from the layer's output up to and including the sum. For dropout and sum, this is 2.
        steps_to_sum = len(self.find_residual_path(layer))
        layer_inputs = []
        path_results = []  # the layer's output, and then the result of each of these operations

        # This callback wraps each PyTorch operation. `layer_calls` lists the layers that the operation applies, if any.
        # `compute()` runs the operation, and raising `_LayerReached` ends the pass.
        def observe(layer_calls: list[LayerCall], compute: Callable[[], object], operands: tuple) -> object:
            """Run one operation of the model. Follow the layer's output, and end the pass at the residual sum."""
            nonlocal steps_to_sum
            result = compute()
            is_the_layer = bool(layer_calls) and layer_calls[0].layer == layer
            if is_the_layer:
                layer_inputs.append(layer_calls[0].read_input().clone())
                path_results.append(result)
                return result

            # An operation that reads the latest result is the next step toward the sum.
            reads_latest_result = bool(path_results) and any(operand is path_results[-1] for operand in operands)
            if reads_latest_result and is_tensor(result):
                path_results.append(result)
                steps_to_sum -= 1
                if steps_to_sum == 0:
                    raise _LayerReached
            return result

        # The run returns a mask that is False for padding tokens.
        token_mask = self._run_until_layer(changed_arrays, batch, layer, first_changeable_node, observe)
        if steps_to_sum:
            raise InputError(
                "data", got=f"a batch that bypasses {layer.weight_name}", expected="batches that take the same path"
            )
        input_rows = self.runner.flatten_to_token_rows(layer_inputs[0], token_mask)
        stream_rows = self.runner.flatten_to_token_rows(path_results[-1], token_mask)
        return input_rows[None], stream_rows[None]

    def make_output_function(self, changed_arrays: ArraysByName) -> Callable[[int], OutputsByName]:
        return functools.partial(self.runner.read_outputs, make_traceable(self.copy_sharing_weights(changed_arrays)))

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
                _update_size_attributes(module.get_submodule(layer_path), self.arrays[name].shape, tensor.shape)
        return module

    def close(self) -> None:
        self._dense_cache.clear()
        self._pruned_cache.clear()

    def use_last_layers_as_outputs(self) -> None:
        """From now on, replace the model's outputs by the last layer of each branch that has a fixed number of rows."""
        graph = self.graph
        layers = {
            i: node.layer for i, node in enumerate(graph.nodes) if node.layer and i not in graph.row_selection_nodes
        }
        inner_nodes = graph.find_ancestors(operand for i in layers for operand in graph.nodes[i].inputs)
        self.runner.substitute_layers = {layer for i, layer in layers.items() if i not in inner_nodes}

    def _record_graph(self, module: Model) -> TorchGraph:
        """Record a copy of the module on the first batch, and check that it does not call the original."""
        args, kwargs = self.runner.make_call_arguments(module, 0)
        results = []

        def run() -> object:
            results.append(self.runner.call_seeded(module, args, kwargs))
            return results[0]

        with forbid_original_weights(self.module):
            graph = TorchGraph(module, self.runner.get_arguments_by_name(args, kwargs), run)
        self.runner.learn_output_roles(results.pop(), batch_index=0)
        return graph

    def _find_decoder_nodes(self) -> set[int]:
        """Return the nodes that depend on the inputs of a decoder, whose rows have another padding."""
        decoder = {number for name, number in self.graph.input_nodes.items() if name in _DECODER_INPUT_NAMES}
        for number, node in enumerate(self.graph.nodes):
            if decoder.intersection(node.inputs[:1] if node.layer else node.inputs):
                decoder.add(number)
        return decoder

    def _configure_output_reading(self) -> None:
        """Tell the batch runner how to read the model's output, for comparing a pruned model with the unpruned one."""
        graph = self.graph
        self.runner.has_decoder = bool(self.decoder_nodes)

        # A model with an output layer may predict tokens. Its vocabulary size is the configured `vocab_size` if an
        # embedding table has that many rows, and otherwise the row count of the longest table.
        embedding_tables = [self.arrays[name] for name in graph.find_embeddings() if self.arrays[name].ndim == 2]
        if graph.find_output_layer_weights():
            table_lengths = [len(table) for table in embedding_tables]
            config = getattr(self.module, "config", None)
            configured_size = getattr(config, "vocab_size", 0)
            self.runner.vocabulary_size = (
                configured_size if configured_size in table_lengths else max(table_lengths, default=0)
            )

        # Find the outputs that depend on some layer. In three cases, typical of object detectors, the model's output
        # cannot be compared, and the outputs of the last layers are used instead.
        outputs_from_layers = [index for index in graph.output_nodes if graph.nodes[index].upstream_layer_nodes]
        if not outputs_from_layers:
            # No output can be traced back to a layer, as when the results pass through NumPy.
            self.use_last_layers_as_outputs()
        elif any(index in graph.row_selection_nodes and graph.shapes.get(index) for index in outputs_from_layers):
            # An output is filtered by value, as in detections[scores > 0.5]. Pruning can change its rows.
            self.use_last_layers_as_outputs()
        elif graph.floating_output_nodes:
            # A head may show only in an integer output, as in logits.argmax(1).
            hidden_nodes = graph.find_ancestors(graph.output_nodes) - graph.find_ancestors(graph.floating_output_nodes)
            if any(graph.nodes[index].layer for index in hidden_nodes):
                self.use_last_layers_as_outputs()

    def _run_until_layer(
        self,
        changed_arrays: ArraysByName | None,
        batch: int,
        layer: Layer,
        first_changeable_node: int,
        observe: Callable,
    ) -> Tensor | None:
        """Run the model on one batch until a callback ends the run, and return the padding mask for `layer`.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the unpruned model.
        - `batch`: the index of the batch.
        - `layer`: only selects the returned mask.
        - `first_changeable_node`: results before this graph node are final, and come from a cache.
        - `observe`: `observe(layer_calls, compute, operands)` replaces each PyTorch operation. `layer_calls` lists the
          layers that the operation applies, if any. `compute()` runs it, and raising `_LayerReached` ends the run.

        The mask has the shape (examples, tokens), and is False for padding. It is None if no mask applies.
        """
        # Choose the unpruned ("dense") or the pruned working copy, and load the changed arrays into it.
        cache = self._dense_cache if changed_arrays is None else self._pruned_cache
        working_copy = cache.module
        name_by_id = {}
        for name, parameter in working_copy.named_parameters():
            name_by_id[id(parameter)] = name
            if changed_arrays and name in changed_arrays:
                parameter.data = changed_arrays[name]

        def pass_to_observer(function: Callable, args: tuple, kwargs: dict) -> object:
            layer_calls = find_prunable_calls(function, args, kwargs, name_by_id, with_experts=True)
            return observe(layer_calls, lambda: function(*args, **kwargs), (*args, *kwargs.values()))

        args, kwargs = self.runner.make_call_arguments(working_copy, batch)

        # Submodules that end before `first_changeable_node` return their cached results instead of running.
        cached_submodules = self._plan_skips(first_changeable_node)
        with (
            cache.skipping(batch, cached_submodules),
            contextlib.suppress(_LayerReached),
            intercept_torch_calls(pass_to_observer),
        ):
            # Run the model with a fixed random seed.
            self.runner.call_seeded(working_copy, args, kwargs)
        return self._find_token_mask_for(layer, args, kwargs)

    def _find_token_mask_for(self, layer: Layer, args: tuple, kwargs: dict[str, Tensor]) -> Tensor | None:
        """Find the padding mask for a layer's input among the model's arguments, or return None if no mask applies."""
        # A layer that gets only some of the tokens, as an expert does, has rows that do not line up with the mask.
        layer_node = self.graph.nodes_by_layer[layer][0]
        if layer_node in self.graph.row_selection_nodes:
            return None
        model_inputs = self.runner.get_arguments_by_name(args, kwargs)
        return find_token_mask(model_inputs, in_decoder=layer_node in self.decoder_nodes)


def make_traceable(module: Model) -> Model:
    """Put a working copy into evaluation mode, and have Transformers multiply by one expert at a time. Return it."""
    for part in module.modules():
        run_experts_in_turn(part)
    return module.eval()


def _get_tensors_by_name(module: Model) -> dict[str, Tensor]:
    return dict(module.named_parameters()) | dict(module.named_buffers())


def _detach(tensor: Tensor) -> Tensor:
    """Return a tensor's values, in a copy if it was made in inference mode and so can never require a gradient."""
    return tensor.detach().clone() if tensor.is_inference() else tensor.detach()


def _update_size_attributes(layer: Model, old_shape: Sequence[int], shape: Sequence[int]) -> None:
    """Make the attributes of a layer of PyTorch or Transformers agree with the new shape of its weights."""
    if getattr(layer, "transposed", False):
        shape = (shape[1], shape[0])
    sizes = dict.fromkeys(("out_features", "out_channels", "num_features", "num_parameters", "nx"), shape[0])
    if len(shape) > 1:
        groups = getattr(layer, "groups", 1)
        if groups > 1 and old_shape[1] == 1:  # A depthwise convolution loses whole groups.
            groups = groups * shape[0] // old_shape[0]
        sizes |= {"in_features": shape[1], "nf": shape[1], "in_channels": shape[1] * groups, "groups": groups}
    for name, size in sizes.items():
        if name in vars(layer):
            setattr(layer, name, size)
