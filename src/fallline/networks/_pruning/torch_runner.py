"""Call PyTorch modules on the user's batches, and read their outputs without the padding."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Collection, Mapping, Sequence

from ...core.errors import InputError, summarize_error
from ...core.models._torch_products import intercept_torch_calls
from ...core.models.tensors import arrays_by_path, as_tensor, import_torch, is_tensor, map_arrays
from ...core.models.torch_random import preserving_random_state
from .batches import batch_to_call_arguments
from .network import Batch, Layer, Model, ModelOutput, OutputRole, OutputsByName, Tensor, promote_to_float32
from .outputs import convert_probabilities, infer_role_from_name, infer_roles_from_data, select_task_outputs
from .torch_layers import find_prunable_calls

_PADDING_LOGIT = -1e4  # has the probability 0, without the NaN that an infinity would put into a divergence


class BatchRunner:
    """Runs `module`, and pruned copies of it, on `batches`. `argument` names the batches in messages.

    Three attributes are set once the module's graph is known: whether it `has_decoder`; its `vocabulary_size`, if it
    predicts tokens; and the `substitute_layers`, whose outputs stand for those of the model if these are unusable.
    """

    def __init__(self, module: Model, batches: Sequence[Batch], argument_name: str = "data"):
        self.batches = batches
        self.has_decoder = False
        self.vocabulary_size = 0
        self.substitute_layers: Collection[Layer] = ()
        self._roles_from_data: dict[str, OutputRole] = {}
        self._forward = module.forward
        self._config = getattr(module, "config", None)
        self._argument_name = argument_name
        self._forward_argument_names = list(inspect.signature(module.forward).parameters)
        self._is_sequence_first = any(getattr(part, "batch_first", None) is False for part in module.modules())

    def make_call_arguments(self, module: Model, batch_index: int) -> tuple[tuple, dict[str, Tensor]]:
        """Return the positional and keyword arguments for one batch, copied to the module's device and dtype."""
        first_parameter = next(parameter for parameter in module.parameters() if parameter.is_floating_point())
        device, float_dtype = first_parameter.device, first_parameter.dtype

        def convert(_path: str, array: Tensor) -> Tensor:
            tensor = array if is_tensor(array) else as_tensor(array)
            return tensor.to(device, float_dtype if tensor.is_floating_point() else None, copy=True)

        args, kwargs = map_arrays(convert, self._select_inputs(batch_index))

        # Turn off the key-value cache of a Transformers model, which only the generation of text needs.
        names_not_passed_by_position = self._forward_argument_names[len(args) :]
        if "use_cache" in names_not_passed_by_position:
            kwargs["use_cache"] = False
        return args, kwargs

    def get_arguments_by_name(self, args: tuple, kwargs: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return all arguments of a call by name."""
        if args and hasattr(args[0], "keys"):
            return dict(args[0]) | kwargs
        return dict(zip(self._forward_argument_names, args, strict=False)) | kwargs

    def call_seeded(
        self, module: Model, args: tuple, kwargs: dict[str, Tensor], *, with_gradient: bool = False
    ) -> object:
        """Call a module with seeded random generators, whose states are restored afterward, and return its result.

        An error of the model is blamed on the batch and raised as an `InputError`. Errors of the system, such as a lack
        of memory, pass unchanged.
        """
        torch = import_torch()
        try:
            with torch.set_grad_enabled(with_gradient), preserving_random_state(0):
                return module(*args, **kwargs)
        except OSError, MemoryError, torch.OutOfMemoryError, InputError:
            raise
        except Exception as error:
            got = f"a batch for which the model fails with {summarize_error(error)}"
            expected = "the model's input with its batch axis, as from a DataLoader, or a mapping of keyword arguments"
            if getattr(self._config, "is_encoder_decoder", False):
                expected = "a mapping with the encoder's input, and `decoder_input_ids` or `labels`"
            raise InputError(self._argument_name, got, expected) from error

    def learn_output_roles(self, dense_result: object, batch_index: int) -> None:
        """Note the roles that the dense model's outputs show on this batch."""
        if any(is_tensor(array) and array.is_floating_point() for array in arrays_by_path(dense_result).values()):
            outputs = select_task_outputs(dense_result)
            inputs = self._select_inputs(batch_index)
            self._roles_from_data = infer_roles_from_data(outputs, self.batches[batch_index], inputs)

    def read_outputs(self, module: Model, batch_index: int, *, with_gradient: bool = False) -> OutputsByName:
        """Run a module on one batch, and return the outputs of its task as rows, without padding tokens."""
        args, kwargs = self.make_call_arguments(module, batch_index)
        parameters = module.named_parameters() if self.substitute_layers else ()
        name_by_id = {id(parameter): name for name, parameter in parameters}
        layer_outputs = {}

        def observe(function: Callable, args: tuple, kwargs: dict) -> object:
            """Call a PyTorch function, and keep its first result if this is the first call of a substitute layer."""
            result = function(*args, **kwargs)
            layer_calls = find_prunable_calls(function, args, kwargs, name_by_id) if name_by_id else []
            for call in layer_calls:
                if call.layer in self.substitute_layers and call.layer.weight_name not in layer_outputs:
                    layer_outputs[call.layer.weight_name] = next(iter(arrays_by_path(result).values())).clone()
            return result

        # Calls are intercepted even without substitutes, so that the module runs as it did when its graph was recorded.
        with intercept_torch_calls(observe):
            module_output = self.call_seeded(module, args, kwargs, with_gradient=with_gradient)
        is_token = find_token_mask(self.get_arguments_by_name(args, kwargs), in_decoder=self.has_decoder)
        if layer_outputs:
            return {
                name: ModelOutput(self.flatten_features(output, is_token)) for name, output in layer_outputs.items()
            }
        tensors = select_task_outputs(module_output)
        return {name: self._interpret_output(name, tensor, is_token) for name, tensor in tensors.items()}

    def flatten_to_token_rows(
        self, tensor: Tensor, is_token: Tensor | None, *, is_sequence_first: bool = False
    ) -> Tensor:
        """Return the vectors along the last axis as rows. Where each position has one, padding is left out.

        `is_token` is a table of examples by positions, from `find_token_mask`.
        """
        rows = tensor.reshape(-1, tensor.shape[-1])
        if is_token is None or is_token.ndim != 2 or math.prod(is_token.shape) != len(rows):
            return rows

        # PyTorch's own Transformer layers may have the positions along the first axis.
        may_be_transposed = tensor.shape[:2] == is_token.shape[::-1]
        must_be_transposed = tensor.shape[:2] != is_token.shape or is_sequence_first or self._is_sequence_first
        mask: Tensor = is_token.T if may_be_transposed and must_be_transposed else is_token
        return rows[mask.flatten().to(rows.device)]

    def flatten_features(self, tensor: Tensor, is_token: Tensor | None) -> Tensor:
        """Return a row of at least 32 bits for each example, token or pixel of a model's or a block's output."""
        if tensor.ndim < 2:
            tensor = tensor.reshape(-1, 1)
        elif tensor.ndim > 3:  # feature maps have their channels first
            tensor = tensor.movedim(1, -1)
        return promote_to_float32(import_torch(), self.flatten_to_token_rows(tensor, is_token).clone())

    def _select_inputs(self, batch_index: int) -> tuple[tuple, dict[str, Tensor]]:
        """Return the entries of a batch that the module gets, as positional and keyword arguments."""
        # An encoder–decoder model needs the labels, since they are the input of its decoder.
        needs_labels = getattr(self._config, "is_encoder_decoder", False)
        return batch_to_call_arguments(self._forward, self.batches[batch_index], needs_labels=needs_labels)

    def _interpret_output(self, name: str, tensor: Tensor, token_mask: Tensor | None) -> ModelOutput:
        """Flatten one output to rows, and give it its role. `token_mask` is False for padding, which is left out."""
        tensor = _clamp_masked_entries(tensor)
        role = infer_role_from_name(name, tensor.shape, self._config)
        if role is OutputRole.POSITIONS:
            return _read_positions(promote_to_float32(import_torch(), tensor), token_mask)
        role = self._roles_from_data.get(name, role)
        rows, role = convert_probabilities(self.flatten_features(tensor, token_mask), role)

        # `embeddings` needs one vector for each example. Hidden states have one for each token, so they are averaged.
        if role is OutputRole.EMBEDDINGS:
            return ModelOutput(rows, role, _mean_pool(promote_to_float32(import_torch(), tensor), token_mask))
        if role is OutputRole.CLASSES:  # a common shift of logits changes no probability
            rows = rows - rows.mean(1, keepdim=True)

        # The shape (examples, tokens, vocabulary) identifies a language model.
        if tensor.ndim == 3 and rows.shape[1] == self.vocabulary_size:
            return ModelOutput(rows, OutputRole.TOKENS)
        class_names = getattr(self._config, "id2label", None) if name == "logits" else None
        return ModelOutput(rows, role, class_names=class_names or {})


def _clamp_masked_entries(tensor: Tensor) -> Tensor:
    """Move the infinite entries, by which a model masks impossible answers, to the range of the others."""
    if tensor.detach().sum().isfinite():
        return tensor

    # Some models mask by the largest finite number.
    ordinary = tensor.detach()[tensor.abs() < import_torch().finfo(tensor.dtype).max]
    return tensor.clamp(*ordinary.aminmax()) if len(ordinary) else tensor


def _read_positions(logits: Tensor, is_token: Tensor | None) -> ModelOutput:
    """Return the output for a table of logits of examples by positions. Its rows have the logit of one token each."""
    has_mask = is_token is not None and is_token.shape == logits.shape
    mask: Tensor = is_token if has_mask else import_torch().ones_like(logits).bool()
    mask = mask.to(logits.device)
    centered = logits - _mean_pool(logits[..., None], mask)
    table = centered.masked_fill(~mask, _PADDING_LOGIT)
    return ModelOutput(centered[mask][:, None], OutputRole.POSITIONS, position_logits=table)


def find_token_mask(inputs: Mapping[str, Tensor], *, in_decoder: bool) -> Tensor | None:
    """Return a table of examples by positions, False for padding, from the masks of Transformers and of PyTorch."""
    attention = inputs.get("decoder_attention_mask" if in_decoder else "attention_mask")
    padding = inputs.get("tgt_key_padding_mask" if in_decoder else "src_key_padding_mask")
    if attention is not None:
        return attention != 0
    if padding is not None:
        return padding == 0
    if in_decoder and is_tensor(inputs.get("labels")):
        return inputs["labels"] >= 0
    return None


def _mean_pool(features: Tensor, is_token: Tensor | None) -> Tensor:
    """Return for each example the mean of its features over the real tokens, or over the pixels."""
    if features.ndim < 3:
        return features
    if features.ndim > 3:
        return features.flatten(2).mean(2)
    if is_token is None or is_token.shape != features.shape[:2]:
        return features.mean(1)
    weights = is_token.to(features)[..., None]
    return (features * weights).sum(1) / weights.sum(1).clamp(min=1)
