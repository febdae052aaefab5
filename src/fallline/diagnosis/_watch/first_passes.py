"""Record the first passes of the user's PyTorch training loop as graphs, and inspect them for signs of bugs."""

from __future__ import annotations

import contextlib
import inspect
import weakref
from collections.abc import Collection, Generator, Iterator
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ...core.models._torch_devices import AutocastState, using_autocast
from ...core.models._torch_private import is_compiled_module, list_function_modes, set_function_modes
from ...core.models.tensors import arrays_by_path, as_array, import_torch, is_tensor, map_arrays
from ...core.models.torch_random import preserving_random_state
from ...core.models.torch_state import preserving_module
from .._collectives import without_collectives
from .._inspection import finite_checks, graph, torch_checks
from .._inspection.flow_checks import ModelRerunner, check_prediction_dependence, find_random_evaluation
from .._inspection.graph import Node, Trace
from .._inspection.label_checks import check_first_layer_inputs, check_ignored_labels, find_badly_scaled_targets
from .._inspection.loss_checks import check_loss_direction, check_loss_formula
from .._inspection.signs import FaultSign, make_fault_sign
from .._inspection.terms import find_gradient_free_terms, list_gradient_free_terms
from .._inspection.torch_trace import TraceRecorder, intercept_calls
from .._side_effects import SideEffectRestorer

if TYPE_CHECKING:
    from jaxtyping import PyTree
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

_NUM_INSPECTED_PASSES = 3  # of each model: an adversarial training has up to three losses
_MAX_LATER_MODELS = 8  # that are inspected when they come in later stages or folds; a loop may make one at each step
_MAX_RECORDED_CALLS = 64  # of a model without a backward pass, after which recording is given up
_WRAPPER_CLASSES = ("OptimizedModule", "DistributedDataParallel", "DataParallel")
_SHARDED_CLASS_WORDS = ("FSDP", "FullySharded", "DeepSpeed")


class ModelCall(NamedTuple):
    module: nn.Module
    args: tuple[object, ...]
    kwargs: dict[str, object]
    autocast: AutocastState


def unwrap_module(module: nn.Module) -> nn.Module:
    """Return the module inside the wrappers of `torch.compile` and of data parallelism."""
    while type(module).__name__ in _WRAPPER_CLASSES:
        module = next(module.children())
    return module


def convert_args_to_keywords(call: ModelCall) -> ModelCall:
    """Return the call with its positional arguments passed by name, where the model's `forward` allows that."""
    if not call.args:
        return call
    try:
        signature = inspect.signature(unwrap_module(call.module).forward)
    except TypeError, ValueError:  # a scripted module has no signature
        return call

    # If some positional argument has no usable name, as with `*args`, leave the call as it is.
    parameters = list(signature.parameters.values())[: len(call.args)]
    names = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
    if len(names) < len(call.args):
        return call
    return call._replace(args=(), kwargs=dict(zip(names, call.args, strict=True)) | call.kwargs)


def is_sharded(module: nn.Module) -> bool:
    """Return whether a module is sharded, so that its forward pass changes the state of other processes."""
    return any(word in type(part).__name__ for part in module.modules() for word in _SHARDED_CLASS_WORDS)


def _is_compiled(module: nn.Module) -> bool:
    """Return whether `torch.compile` has been applied to a module or to one of its parts."""
    return any(map(is_compiled_module, module.modules()))


@contextlib.contextmanager
def isolate_call(
    call: ModelCall, *, evaluation: bool, seed: int = 0
) -> Generator[tuple[tuple[object, ...], dict[str, object]]]:
    """Open a context in which a call can be repeated without a trace, and give it copies of the call's arguments.

    Inside, gradients and communication are off, and with `evaluation` the model is in evaluation mode. Afterwards the
    model, the random generators and the Python objects that the model has changed are restored.
    """
    module = unwrap_module(call.module)
    with (
        SideEffectRestorer(module, call.args, call.kwargs) as effects,
        preserving_module(module, in_eval_mode=evaluation),
        preserving_random_state(seed, {p.device for p in module.parameters()}),
        using_autocast(call.autocast),
        without_collectives(),
        import_torch().no_grad(),
    ):
        copies = map_arrays(lambda _, a: a.detach().clone() if is_tensor(a) else a, (call.args, call.kwargs))
        with effects.recording():
            yield copies


def remove_function_mode(function_mode: object) -> bool:
    """Take a `TorchFunctionMode` off PyTorch's stack, wherever it lies, and return whether it was there.

    While a mode handles a call, such as `backward`, it is not on the stack.
    """
    stack = list_function_modes()
    if not any(other is function_mode for other in stack):
        return False

    set_function_modes(other for other in stack if other is not function_mode)
    return True


def replay_model_call(
    call: ModelCall, *, evaluation: bool, checks: bool = False, samples: bool = False, seed: int = 0
) -> tuple[Trace, Tensor] | None:
    """Run a model's call again without side effects, and return the recorded graph and the predictions.

    Return None if the call fails or the model is sharded. The options are those of `PassRecorder.record_trace`.
    """
    if is_sharded(call.module):
        return None
    module = unwrap_module(call.module)
    recorder = TraceRecorder(checks=checks, samples=samples)
    recorder.register_module(module)
    recorder.outermost_layer = type(module).__name__

    try:
        with isolate_call(call, evaluation=evaluation, seed=seed) as (args, kwargs):
            for path, tensor in arrays_by_path((args, kwargs)).items():
                if is_tensor(tensor):
                    recorder.register_batch_tensor(path, tensor)
            with intercept_calls(recorder):
                output = module.forward(*args, **kwargs)  # calling `forward` directly bypasses the hooks on the model
            predictions = _extract_predictions(output)
            return recorder.finish(predictions), predictions
    except Exception:
        return None


def _extract_predictions(output: object) -> Tensor:
    """Return the tensor of predictions in a model's output. Hugging Face models provide it as `output.logits`."""
    container = getattr(output, "logits", output)
    tensors = [array for array in arrays_by_path(container).values() if is_tensor(array)]

    # Prefer a tensor that is not a scalar, since a model may return its loss before its predictions.
    nonscalar_tensors = [tensor for tensor in tensors if tensor.ndim > 0]
    return nonscalar_tensors[0] if nonscalar_tensors else tensors[0]


def guess_batch_size(call: ModelCall) -> int:
    """Return the length of the first nonscalar array among the arguments of a model's call, or 0 if there is none."""
    for array in arrays_by_path((call.args, call.kwargs)).values():
        if array.ndim > 0:
            return len(array)
    return 0


class FirstPassInspector:
    """Records the operations from the first call of a model to the backward pass, and checks them.

    The recording is made by a `TorchFunctionMode`. `last_trace` is the last complete one.
    """

    def __init__(self) -> None:
        self.last_trace: Trace | None = None

        # Recording is costly, so it is limited. The first two limits are renewed when the loop trains another model,
        # and the third limits how often that happens.
        self._backward_passes_left = _NUM_INSPECTED_PASSES
        self._model_calls_left = _MAX_RECORDED_CALLS
        self._models_left = _MAX_LATER_MODELS

        # These results of finished recordings are kept for later checks.
        self._recorded_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._unregistered_tensors: dict[Node, Tensor] = {}  # tensors that get gradients but are no parameters
        self._traces_with_detached_terms: list[Trace] = []  # passes in which a term of the loss has no gradient

        # The remaining attributes describe the recording that is under way.
        self._recorder: TraceRecorder | None = None
        self._function_mode: object = None  # the `TorchFunctionMode` that passes PyTorch's calls to the recorder
        self._model_calls: list[ModelCall] = []
        self._gradient_hooks = contextlib.ExitStack()
        self._paused_inside: nn.Module | None = None  # the recording resumes when this module returns

    @property
    def is_recording(self) -> bool:
        return self._recorder is not None

    def has_varying_targets(self) -> bool:
        """Return whether a loss function of the last recorded pass has targets that are not all equal."""
        loss_calls = [] if self.last_trace is None else self.last_trace.loss_function_calls
        all_targets = (loss_call.target_values for loss_call in loss_calls)
        return any(targets is not None and targets.size and targets.min() < targets.max() for targets in all_targets)

    def restart_for_new_model(self, model: nn.Module) -> bool:
        """Renew the spent recording budgets if a new trainable model runs, and return whether they were renewed."""
        has_budget_left = self._backward_passes_left > 0 and self._model_calls_left > 0
        if has_budget_left or not self._models_left or unwrap_module(model) in self._recorded_models:
            return False
        is_being_trained = import_torch().is_grad_enabled() and any(p.requires_grad for p in model.parameters())
        if not is_being_trained:
            return False

        self._backward_passes_left = _NUM_INSPECTED_PASSES
        self._model_calls_left = _MAX_RECORDED_CALLS
        self._models_left -= 1
        return True

    def begin_recording(self, call: ModelCall, model: nn.Module) -> None:
        """Begin or continue to record a pass, when the user's loop calls `model` or one of its submodules.

        Recording works by intercepting all calls of PyTorch. It is given up once its limits are reached, or if the
        model has uninitialized lazy parameters.
        """
        torch = import_torch()
        is_limit_reached = self._backward_passes_left <= 0 or self._model_calls_left <= 0
        if is_limit_reached or any(map(torch.nn.parameter.is_lazy, model.parameters())):
            self.discard_recording()
            return
        if not torch.is_grad_enabled():
            self.pause_inside_module(call.module)
            return

        # Stop intercepting for a moment, so that the recorder's own PyTorch calls are not recorded.
        self._model_calls_left -= 1
        self._stop_intercepting()
        self._register_model_call(convert_args_to_keywords(call), unwrap_module(model))

        # Intercepting would force a compiled module to recompile, so it stays off until that module returns.
        if _is_compiled(call.module):
            self._paused_inside = call.module
        else:
            self._start_intercepting()

    def _register_model_call(self, call: ModelCall, model: nn.Module) -> None:
        """Tell the recorder about a model and the arguments of its call. Create the recorder if there is none yet."""
        if self._recorder is None:
            self._recorder = TraceRecorder(checks=True)
        self._recorder.register_module(model)
        self._recorded_models.add(model)
        self._model_calls.append(call)

        # Mark the arguments as data, unless they depend on parameters, as the output of another model does.
        for path, tensor in arrays_by_path((call.args, call.kwargs)).items():
            if is_tensor(tensor) and not self._recorder.get_producer_node(tensor).depends_on_parameters:
                self._recorder.register_batch_tensor(path, tensor)

    def on_module_enter(self, module: nn.Module) -> None:
        """Pause inside attention in evaluation mode, which takes its fused kernel only without a function mode."""
        layers = import_torch().nn
        attention = layers.MultiheadAttention | layers.TransformerEncoderLayer | layers.TransformerEncoder
        if not module.training and isinstance(module, attention):
            self.pause_inside_module(module)

    def pause_inside_module(self, module: nn.Module) -> None:
        """Record nothing until this module is left."""
        if self._paused_inside is None:
            self._paused_inside = module
            self._stop_intercepting()

    def on_module_exit(self, module: nn.Module) -> None:
        """Continue to record if this module had paused the recording."""
        if module is self._paused_inside:
            self._paused_inside = None
            if self._recorder is not None:
                self._start_intercepting()

    def _start_intercepting(self) -> None:
        """Pass all calls of PyTorch to the recorder, unless a function mode of the user's is active."""
        assert self._recorder is not None
        # The user's mode would remove ours when it ends, in place of itself.
        stack = list_function_modes()
        if self._function_mode is None and all(type(other).__name__ == "DeviceContext" for other in stack):
            self._function_mode = intercept_calls(self._recorder).__enter__()

    def _stop_intercepting(self) -> None:
        """Remove the function mode. That is impossible while it handles a call, and then the next event does it."""
        if self._function_mode is not None and remove_function_mode(self._function_mode):
            self._function_mode = None

    def discard_recording(self) -> None:
        """End the recording that is under way, without a result."""
        if self._recorder is not None:
            self._recorder.is_recording = False
        self._recorder = None
        self._model_calls = []
        self._paused_inside = None
        self._gradient_hooks.close()
        self._stop_intercepting()

    def stop_recording(self, *, permanently: bool) -> None:
        """End the recording of the present models; with `permanently` that of later ones too."""
        self._backward_passes_left = 0
        if permanently:
            self._models_left = 0
        self._unregistered_tensors = {}
        self.discard_recording()

    def before_backward(self, loss: Tensor, is_scaled: bool) -> None:
        """Close the recording at the loss, and check the coming gradients unless a loss scale lets them overflow."""
        recorder = self._recorder
        if recorder is None:
            return
        self._backward_passes_left -= 1
        if recorder.error is not None:
            raise recorder.error
        self.last_trace = recorder.finish(loss)
        if not is_scaled:
            self._gradient_hooks.enter_context(recorder.checking_gradients(loss))

    def after_backward(self, batch_sizes: Collection[int], pass_name: str) -> Iterator[FaultSign]:
        """End the recording of a pass, and report the faults in it.

        `batch_sizes` are those of the loop's data loaders, and `pass_name` names the pass in messages.
        """
        recorder = self._recorder
        model_calls = self._model_calls
        trace = self.last_trace
        self.discard_recording()
        if recorder is None or trace is None:
            return

        # The countdown `_backward_passes_left` has already been lowered for this pass.
        finished_passes = _NUM_INSPECTED_PASSES - self._backward_passes_left
        is_first_pass = finished_passes == 1
        yield from _check_trace(trace, pass_name, is_first_pass=is_first_pass)
        yield from self._check_detached_terms(trace)
        self._unregistered_tensors = recorder.unregistered_tensors

        # Reruns of the model are costly, so only the first pass gets them.
        if model_calls and np.isfinite(trace.loss_value) and is_first_pass:
            rerunner = _make_rerunner(trace, model_calls[0], batch_sizes)
            yield from find_random_evaluation(trace, rerunner)
            if len(model_calls) == 1:
                yield from check_prediction_dependence(trace, rerunner)

    def _check_detached_terms(self, trace: Trace) -> Iterator[FaultSign]:
        """Collect the passes whose loss has a term without a gradient, and report such terms after the last pass.

        Several passes must be compared, since a term that stays constant is harmless.
        """
        if list_gradient_free_terms(trace):
            self._traces_with_detached_terms.append(trace)

        is_last_pass = self._backward_passes_left <= 0
        if is_last_pass:
            collected_traces = self._traces_with_detached_terms
            self._traces_with_detached_terms = []
            yield from find_gradient_free_terms(collected_traces)

    def find_unregistered_tensors(self, ids_in_optimizers: Collection[int]) -> Iterator[FaultSign]:
        """Yield a sign if the last recorded pass used trainable tensors that no module or optimizer holds."""
        unregistered = self._unregistered_tensors
        self._unregistered_tensors = {}
        if self.last_trace is not None:
            yield from torch_checks.find_unregistered_weights(
                self.last_trace, unregistered, list(self._recorded_models), ids_in_optimizers
            )


def _check_trace(trace: Trace, pass_name: str, *, is_first_pass: bool) -> Iterator[FaultSign]:
    """Yield the signs of faults that one recorded pass shows in its labels, its loss, its gradients and its data.

    `pass_name` names the pass in messages. Float16 underflow is reported only for the first pass.
    """
    yield from check_ignored_labels(trace)
    yield from check_loss_formula(trace)
    yield from finite_checks.find_nonfinite_operation(trace, pass_name)
    yield from check_loss_direction(trace)

    if trace.underflow_node is not None and is_first_pass:
        sentence = f"the gradient at {trace.underflow_node} is too small for float16, and there is no loss scale"
        yield make_fault_sign(
            "underflow", sentence, "use torch.amp.GradScaler, or bfloat16", trace.underflow_node.location
        )

    yield from check_first_layer_inputs(trace)
    yield from find_badly_scaled_targets(trace)


def _make_rerunner(trace: Trace, call: ModelCall, batch_sizes: Collection[int]) -> ModelRerunner:
    """Return a way to repeat a model's `call` of the recorded pass. `batch_sizes` are those of the loop's loaders."""

    def rerun(altered_arguments: PyTree, samples: bool, seed: int) -> tuple[Trace, np.ndarray | None]:
        args, kwargs = altered_arguments
        replayed = replay_model_call(
            call._replace(args=args, kwargs=kwargs), evaluation=True, samples=samples, seed=seed
        )
        if replayed is None:
            return Trace(), None
        new_trace, predictions = replayed

        # The class axis is known if the predictions have the shape that the loss function received.
        class_axes = {first.prediction_node.shape: first.node.class_axis for first in trace.loss_function_calls[:1]}
        class_axis = class_axes.get(tuple(predictions.shape), -1)

        # To save memory, only the scores of a few classes are copied to the host.
        sampled_scores = graph.sample_class_columns(predictions, class_axis)
        return new_trace, np.array(as_array(sampled_scores))

    # The guessed batch size is trusted only if some loader has that batch size.
    guessed_size = guess_batch_size(call)
    batch_size = guessed_size if guessed_size in batch_sizes else None
    return ModelRerunner(run=rerun, batch=(call.args, call.kwargs), batch_size=batch_size)
