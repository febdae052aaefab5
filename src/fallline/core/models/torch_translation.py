"""A feedforward PyTorch module as a JAX function, for the tools that read a network's operations to prove bounds.

The module runs once on zeros. Each ATen operation that depends on the input is repeated in JAX; all others, those on
the weights included, give constants, unless JAX's arrays stand for the weights too. A module whose values take another
way, as through NumPy or a write to a view, is refused. So is one that differs from its translation at random inputs.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..compilation.compiling import jit_run_once
from ..errors import InputError, summarize_error
from ._torch_flow import FollowedTensors, find_escape
from ._torch_products import intercept_torch_calls
from .tensors import Module, Tensor, as_array, as_tensor, first_tensor, import_torch, is_tensor
from .torch_random import preserving_random_state
from .torch_state import preserving_module

__all__ = ["TranslatedModule", "track_running_layer", "translate_loss"]

_EXPECTED_MODULE = (
    "linear and convolutional layers, batch normalization, pooling, sums of branches and elementwise activations"
)

# A translation is compared at inputs of these sizes. The large ones show a wrong slope beside a large constant.
_PROBE_SCALES = (1.0, 100.0)
_PROBES_PER_SCALE = 4  # so that a single output is not near 0 at all of them by chance


class TranslatedModule:
    """A module in evaluation mode as a JAX function of one input without a batch axis.

    `parameters` by name take the place of the module's own, and may have other shapes.

    **Raises:** when called, `InputError` that names a layer which cannot be followed, and if the translation
    differs from the module.
    """

    parameters: Mapping[str, Array | np.ndarray] = {}

    def __init__(self, module: Module, parameters: Mapping[str, Array | np.ndarray] = {}):
        self.module = module
        self.parameters = parameters

    def __call__(self, x: Array) -> Array:
        try:
            return call_on_example(self._translate_checked, x)
        except InputError:
            raise
        except Exception as error:
            description = f"{type(self.module).__name__}, which fails for an input of shape {x.shape} with "
            got = description + summarize_error(error)
            raise InputError("model", got=got, expected="a module that takes such an input") from error

    @functools.cached_property
    def _compared_shapes(self) -> set[Shape]:
        return set()

    def _translate_checked(self, x: Array) -> Array:
        output = _translate(self.module, self.parameters, x)
        if x.shape not in self._compared_shapes:
            _compare_with_module(self.module, x.shape, jnp.promote_types(x.dtype, np.float32))
            self._compared_shapes.add(x.shape)
        return output


def call_on_example(function: Callable[[Tensor], PyTree], x: Tensor) -> PyTree:
    """Call a function on a batch of the one example `x`, or if that fails on `x` itself. Raise the first error."""
    failures: list[Exception] = []
    for argument in (x[None], x):
        try:
            output = function(argument)
            return output if argument is x else jax.tree.map(lambda a: a[0] if a.shape[:1] == (1,) else a, output)
        except InputError:
            raise
        except Exception as error:
            failures.append(error)
    raise failures[0]


@contextlib.contextmanager
def track_running_layer(module: Module) -> Generator[list[str]]:
    """Track which layer of a PyTorch module is running, for use in error messages.

    Yield a stack of labels that forward hooks keep up to date. Its last entry names the layer that is running, such as
    `layers.2 (LayerNorm)`.
    """
    running = [type(module).__name__]

    def enter(label: str, *_: object) -> None:
        running.append(label)

    def leave(*_: object) -> None:
        running.pop()

    with contextlib.ExitStack() as hooks:
        _, *named_layers = module.named_modules()  # The first entry is the module itself.
        for name, layer in named_layers:
            label = f"{name} ({type(layer).__name__})"
            hooks.enter_context(layer.register_forward_pre_hook(functools.partial(enter, label)))
            hooks.enter_context(layer.register_forward_hook(leave))
        yield running


@contextlib.contextmanager
def _evaluating(module: Module) -> Generator[None]:
    """Run a block in evaluation mode without autograd, and restore the module and the random generators afterward."""
    with preserving_module(module, in_eval_mode=True), preserving_random_state(), import_torch().no_grad():
        yield


def _as_input(module: Module, x: np.ndarray) -> Tensor:
    """Copy an array to a tensor with the dtype and the device of the module's weights."""
    weight = next((p for p in module.parameters() if p.is_floating_point()), import_torch().zeros(()))
    return as_tensor(x).to(weight, copy=True)


def _translate(module: Module, parameters: Mapping[str, Array | np.ndarray], x: Array) -> Array:
    """Run a module on zeros shaped like the batch `x`, repeat its operations on `x` in JAX, and return the output."""
    with _evaluating(module), track_running_layer(module) as running:
        zeros = _as_input(module, np.zeros(x.shape))
        values = [(zeros, x)]
        for name, array in parameters.items():
            parameter = module.get_parameter(name)
            if parameter.shape != array.shape:
                parameter.data = parameter.new_zeros(array.shape)
            values.append((parameter, jnp.asarray(array, x.dtype)))
        return _Translator(values, running).translate(lambda: first_tensor(module(zeros)))


def _compare_with_module(module: Module, shape: Shape, dtype: np.dtype) -> None:
    """Raise `InputError` unless a module and its translation in `dtype` agree on random batches of this shape."""
    generator = np.random.default_rng(0)
    scales = np.repeat(_PROBE_SCALES, _PROBES_PER_SCALE)
    with _evaluating(module), jax.ensure_compile_time_eval():
        probes = [_as_input(module, scale * generator.standard_normal(shape)) for scale in scales]
        translation = jit_run_once(jax.vmap(lambda x: _translate(module, {}, x)))
        translated = np.asarray(translation(np.array([as_array(probe) for probe in probes], dtype)))
        outputs = np.stack([np.array(as_array(first_tensor(module(probe)))) for probe in probes])
    by_scale = (len(_PROBE_SCALES), -1)
    epsilon = import_torch().finfo(probes[0].dtype).eps
    check_translation("model", translated.reshape(by_scale), outputs.reshape(by_scale), epsilon)


def check_translation(argument: str, translated: np.ndarray, expected: np.ndarray, epsilon: float) -> None:
    """Raise `InputError` unless the `translated` values are those of PyTorch, wherever these are finite.

    Each row holds values of one order of magnitude. `epsilon` is the machine epsilon of the computation in PyTorch.
    """
    is_finite = np.isfinite(expected)
    translated, expected = (np.where(is_finite, values, 0).astype(float) for values in (translated, expected))
    magnitudes = np.abs(expected).max(axis=1, keepdims=True, initial=0)

    # A deep network amplifies rounding errors, so a third of the digits must do. The second term is for a row in the
    # tail of an activation, which has no correct digits. JAX may compute in 32 bits, and flush subnormal numbers.
    single = np.finfo(np.float32)
    epsilon = max(epsilon, float(single.eps))
    tolerance = np.cbrt(epsilon) * magnitudes + epsilon * magnitudes.max() + single.tiny
    errors = np.abs(translated - expected)
    if not np.all(errors <= tolerance):
        got = f"a computation in PyTorch that differs from its translation to JAX by {errors.max():.3g}"
        raise InputError(argument, got, expected="PyTorch's own operations, without random numbers or a changing state")


def translate_loss(
    loss: Callable[[Module], Tensor], module: Module, parameters: Mapping[str, Array | np.ndarray]
) -> Array:
    """Compute `loss(module)` in JAX, which shows its kinks, with these `parameters` by name in the module's place."""
    with track_running_layer(module) as running, import_torch().no_grad():
        values = [(module.get_parameter(name), jnp.asarray(array)) for name, array in parameters.items()]
        translator = _Translator(values, running, is_loss=True)
        return translator.translate(lambda: loss(module)).reshape(())


class _Translator:
    """Keeps a JAX value for each tensor that depends on those in `values`, which pairs them with their own.

    The last entry of `running` names the layer that is running, for messages.
    """

    def __init__(self, values: list[tuple[Tensor, Array]], running: list[str], *, is_loss: bool = False):
        self._dtype = values[0][1].dtype
        self._running = running
        self._rules = _RULES | _LOSS_RULES if is_loss else _RULES
        self._followed = FollowedTensors()
        for tensor, value in values:
            self._followed.store(tensor, value)
        self._refusal: InputError | None = None

    def translate(self, compute: Callable[[], Tensor]) -> Array:
        """Run a computation in PyTorch, and return the JAX value of its result."""
        with intercept_torch_calls(self.watch), intercept_torch_calls(self.run, at_dispatch=True):
            result = compute()
        if self._refusal is not None:  # The module has caught it.
            raise self._refusal
        return jnp.asarray(self.look_up(result))

    def look_up(self, operand: Tensor) -> Tensor:
        """Return the JAX value of a tensor, a constant for one that does not depend on the input, or a non-tensor."""
        if not is_tensor(operand):
            return operand
        if operand not in self._followed:
            return np.array(as_array(operand), self._dtype if operand.is_floating_point() else None)
        value = self._followed.get_value(operand)
        if value is None:
            raise self._refuse(
                "a tensor that was changed in place through a view, shares another's memory, or indexes a maximum"
            )
        return value

    def watch(self, function: Callable[..., object], args: tuple, options: dict) -> object:
        """Call a function of PyTorch's Python interface, and refuse it if values bypass the ATen operations in it."""
        result = function(*args, **options)
        if name := find_escape(self._followed, function, args, options, result):
            raise self._refuse(f"the call {name!r}, in which values leave PyTorch's operations")
        return result

    def run(self, function: Any, args: tuple, options: dict) -> object:
        """Call one of PyTorch's low-level (ATen) operations, and repeat it in JAX if it depends on the module's input.

        Return PyTorch's result.

        **Raises:** `InputError` if the operation has no rule, or if the value of an operand is unknown.
        """
        name = function.overloadpacket.__name__
        if not any(leaf in self._followed for leaf in jax.tree.leaves((args, options))):
            return function(*args, **options)

        if name == "_local_scalar_dense":
            raise self._refuse("a tensor that becomes a Python number or condition")

        # A trailing underscore marks the in-place form of an operation, which has the same rule.
        jax_rule = self._rules.get(name.removesuffix("_"))
        if jax_rule is None:
            raise self._refuse(f"the operation {name!r}")
        if "out" in options:
            raise self._refuse(f"the argument `out` of {name!r}")

        # Look up the operands first, since an in-place operation changes them.
        operands, keywords = jax.tree.map(self.look_up, (args, options))
        result = function(*args, **options)

        # Only the first result is translated. Further results, such as the indices of a maximum, become unusable.
        main_result, *unusable_tensors = result if isinstance(result, tuple) else (result,)
        try:
            # Every rule takes the shape of the result, followed by the arguments of the operation.
            jax_value = jax_rule(tuple(main_result.shape), *operands, **keywords)
        except NotImplementedError as error:
            raise self._refuse(str(error)) from None

        for tensor in unusable_tensors:
            self._followed.store(tensor, None)
        if name.endswith("_"):
            self._followed.forget_aliases(main_result)
        self._followed.store(main_result, jax_value)
        return result

    def _refuse(self, cause: str) -> InputError:
        got = f"the layer {self._running[-1]}, with {cause}"
        self._refusal = InputError("model", got, expected=_EXPECTED_MODULE)
        return self._refusal


# ---- the rules: each gets the shape of the result, and ATen's arguments ----------------------------

Shape = tuple[int, ...]
Sizes = int | Sequence[int]  # one for all spatial axes, or one for each


def _reshape(shape: Shape, x: Array, *_: object, **__: object) -> Array:
    return x.reshape(shape)


def _convert(shape: Shape, x: Array, dtype: Any = None, **_: object) -> Array:
    if dtype is not None and not dtype.is_floating_point:
        raise NotImplementedError(f"a conversion to {dtype}")
    return x


def _convolution(
    shape: Shape, x: Array, kernel: Array, bias: Array | None, stride: Sizes, padding: Sizes, *other_arguments: Any
) -> Array:
    """Translate a convolution. `other_arguments` are its dilation, transposed flag, output padding and groups."""
    dilation, is_transposed, _, groups = other_arguments
    if is_transposed:
        raise NotImplementedError("a transposed convolution")
    stride, padding, dilation = (_expand_sizes(sizes, x.ndim - 2) for sizes in (stride, padding, dilation))
    margins = [(width, width) for width in padding]
    output = jax.lax.conv_general_dilated(
        x, kernel, stride, margins, rhs_dilation=dilation, feature_group_count=groups, precision="highest"
    )
    return output if bias is None else output + _broadcast_over_channels(bias, x)


def _expand_sizes(numbers: Sizes, count: int) -> tuple[int, ...]:
    """Return a size for each of `count` spatial axes."""
    return tuple(int(a) for a in np.broadcast_to(numbers, count))


def _broadcast_over_channels(numbers: Any, x: Array) -> Any:
    """Reshape a number for each channel, so that it broadcasts along the second axis of `x`."""
    return np.reshape(numbers, (1, -1, *[1] * (x.ndim - 2)))


def _batch_norm(
    shape: Shape, x: Array, scale: Any, shift: Any, mean: Any, variance: Any, *other_arguments: Any
) -> Array:
    """Translate a batch normalization by running statistics. `other_arguments` run from `training` to epsilon."""
    if mean is None or other_arguments[0] is True:
        raise NotImplementedError("statistics of the input")
    factor = (1 if scale is None else scale) / np.sqrt(variance + other_arguments[-1])
    return x * _broadcast_over_channels(factor, x) + _broadcast_over_channels(
        (0 if shift is None else shift) - mean * factor, x
    )


def _pool(
    shape: Shape, x: Array, size: Sizes, stride: Sizes, padding: Sizes, neutral: float, combine: Callable
) -> Array:
    """Apply two-dimensional pooling to the last two axes of `x`.

    **Arguments:**
    - `shape`: the shape of the result.
    - `size`, `stride`, `padding`: the window as PyTorch describes it. An empty stride means the size of the window.
    - `neutral`, `combine`: the neutral element and the binary operation of the reduction, such as −∞ and `max`.
    """
    leading_ndim = x.ndim - 2
    window = _expand_sizes(size, 2)
    strides = _expand_sizes(stride or size, 2)
    pads_before = _expand_sizes(padding, 2)

    # The padding at the end follows from the shape of the result, so that it covers PyTorch's `ceil_mode` too.
    margins = [(0, 0)] * leading_ndim
    spatial_axes = zip(shape[-2:], x.shape[-2:], window, strides, pads_before, strict=True)
    for output_length, input_length, window_length, step, before in spatial_axes:
        covered_length = (output_length - 1) * step + window_length
        after = max(0, covered_length - input_length - before)
        margins.append((before, after))

    leading_ones = (1,) * leading_ndim
    return jax.lax.reduce_window(x, neutral, combine, leading_ones + window, leading_ones + strides, margins)


def _max_pool(
    shape: Shape, x: Array, size: Sizes, stride: Sizes = (), padding: Sizes = 0, dilation: Sizes = 1, *_: object
) -> Array:
    """Translate a maximum over windows of the last two axes."""
    if _expand_sizes(dilation, 2) != (1, 1):
        raise NotImplementedError("dilated pooling")
    return _pool(shape, x, size, stride, padding, -math.inf, jax.lax.max)


def _average_pool(
    shape: Shape, x: Array, size: Sizes, stride: Sizes = (), padding: Sizes = 0, *other_arguments: Any
) -> Array:
    """Translate an average pooling as the sum over each window, times the divisor's inverse at that position."""
    # The divisors depend on ATen's `other_arguments`, so PyTorch pools ones: with these options, and with the divisor
    # 1.
    torch = import_torch()
    ones = torch.ones(1, *x.shape[-2:], dtype=torch.float64)
    divided = torch.ops.aten.avg_pool2d(ones, size, stride, padding, *other_arguments)
    summed = torch.ops.aten.avg_pool2d(ones, size, stride, padding, *(other_arguments[:1] or [False]), True, 1)
    factors = as_array(divided / summed).astype(x.dtype).reshape(*[1] * (x.ndim - 2), *shape[-2:])
    return _pool(shape, x, size, stride, padding, 0.0, jax.lax.add) * factors


def _adaptive_pool(shape: Shape, x: Array, _: object) -> Array:
    """Translate an average pooling to the last two axes of `shape`, which must divide those of `x`."""
    if any(n % m for n, m in zip(x.shape[-2:], shape[-2:], strict=True)):
        raise NotImplementedError(f"pooling of {x.shape[-2:]} to {shape[-2:]}, which does not divide it")
    return _average_pool(shape, x, [n // m for n, m in zip(x.shape[-2:], shape[-2:], strict=True)])


def _pad(shape: Shape, x: Array, widths: Sequence[int], value: float = 0) -> Array:
    """Translate a constant padding, whose `widths` come in pairs from the last axis on."""
    pairs = [(a, b, 0) for a, b in zip(widths[::2], widths[1::2], strict=True)][::-1]
    return jax.lax.pad(x, np.asarray(value, x.dtype), [(0, 0, 0)] * (x.ndim - len(pairs)) + pairs)


def _slice(
    shape: Shape, x: Array, axis: int = 0, start: int | None = None, stop: int | None = None, step: int = 1
) -> Array:
    start, stop, step = slice(start, stop, step).indices(x.shape[axis])
    return jax.lax.slice_in_dim(x, start, stop, step, axis % x.ndim)


def _select(shape: Shape, x: Array, axis: int, index: int) -> Array:
    return jax.lax.index_in_dim(x, index % x.shape[axis], axis % x.ndim, keepdims=False)


def _rule_for_reduction(function: Callable[..., Array]) -> Callable[..., Array]:
    """Return the rule for a reduction over some axes, or over all."""
    return lambda shape, x, axes=None, *_, **__: function(x, axis=tuple(axes) if axes else None).reshape(shape)


def _scale(a: Any, factor: float) -> Any:
    """Multiply by a factor, without adding an operation to the program for a factor of 1."""
    return a if factor == 1 else factor * a


def _elu(shape: Shape, x: Array, alpha: float = 1, scale: float = 1, inner: float = 1) -> Array:
    if inner != 1:
        raise NotImplementedError("an ELU with a scaled input")
    return _scale(jax.nn.elu(x, alpha), scale)


def _softplus(shape: Shape, x: Array, beta: float = 1, threshold: float = 20) -> Array:
    # PyTorch switches to the identity at the threshold, with a jump of exp(−threshold). From 15 on, that is rounding.
    if threshold < 15:
        raise NotImplementedError("a softplus that jumps at a low threshold")
    return _scale(jax.nn.softplus(_scale(x, beta)), 1 / beta)


def _divide(shape: Shape, a: Any, b: Any, rounding_mode: str | None = None) -> Array:
    if rounding_mode is not None:
        raise NotImplementedError("a division that rounds")
    return jnp.divide(a, b)


def _power(shape: Shape, x: Array, exponent: Any) -> Array:
    if not isinstance(exponent, int | float) or exponent != int(exponent):
        raise NotImplementedError("a power that is no whole number")
    return jax.lax.integer_pow(x, int(exponent))


def _product(a: Any, b: Any) -> Array:
    return jnp.matmul(a, b, precision="highest")


def _reduce_losses(losses: Array, reduction: int) -> Array:
    """Apply ATen's code of a reduction: 0 for none, 1 for the mean, and 2 for the sum."""
    return (jnp.asarray, jnp.mean, jnp.sum)[reduction](losses)


def _negative_log_likelihood(
    shape: Shape, log_probabilities: Array, labels: np.ndarray, weights: Array | None, reduction: int, ignored: int
) -> Array:
    if weights is not None or np.any(labels == ignored):
        raise NotImplementedError("class weights or ignored labels")
    is_label = labels[..., None] == np.arange(log_probabilities.shape[-1])
    return _reduce_losses(-jnp.sum(log_probabilities * is_label, axis=-1), reduction)


def _logistic_loss(
    shape: Shape,
    logits: Array,
    targets: Array,
    weights: Array | None = None,
    positive_weights: Array | None = None,
    reduction: int = 1,
) -> Array:
    if weights is not None or positive_weights is not None:
        raise NotImplementedError("a weighted logistic loss")
    return _reduce_losses(jax.nn.softplus(logits) - targets * logits, reduction)


def _rule_for(function: Callable[..., Array]) -> Callable[..., Array]:
    """Return the rule for an operation whose arguments are those of a function of JAX."""
    return lambda shape, *operands: function(*operands)


_RESHAPE_OPERATIONS = ("view", "_unsafe_view", "squeeze", "unsqueeze", "clone", "detach", "alias")
_RULES: dict[str, Callable[..., Array]] = {
    **dict.fromkeys(_RESHAPE_OPERATIONS, _reshape),
    **dict.fromkeys(("native_batch_norm", "_native_batch_norm_legit_no_training", "cudnn_batch_norm"), _batch_norm),
    "_to_copy": _convert,
    "t": _rule_for(jnp.transpose),
    "permute": _rule_for(jnp.transpose),
    "transpose": _rule_for(jnp.swapaxes),
    "expand": lambda shape, x, *_, **__: jnp.broadcast_to(x, shape),
    "slice": _slice,
    "select": _select,
    "cat": _rule_for(jnp.concatenate),
    "constant_pad_nd": _pad,
    "mm": _rule_for(_product),
    "mv": _rule_for(_product),
    "addmm": lambda shape, c, a, b, beta=1, alpha=1: _scale(_product(a, b), alpha) + _scale(c, beta),
    "convolution": _convolution,
    "add": lambda shape, a, b, alpha=1: jnp.add(a, _scale(b, alpha)),
    "sub": lambda shape, a, b, alpha=1: jnp.subtract(a, _scale(b, alpha)),
    "mul": _rule_for(jnp.multiply),
    "div": _divide,
    "pow": _power,
    "neg": _rule_for(jnp.negative),
    "abs": _rule_for(jnp.abs),
    "mean": _rule_for_reduction(jnp.mean),
    "sum": _rule_for_reduction(jnp.sum),
    "max_pool2d_with_indices": _max_pool,
    "avg_pool2d": _average_pool,
    "_adaptive_avg_pool2d": _adaptive_pool,
    "relu": _rule_for(jax.nn.relu),
    "hardtanh": lambda shape, x, low=-1.0, high=1.0: jnp.minimum(jnp.maximum(x, low), high),
    "leaky_relu": _rule_for(jax.nn.leaky_relu),
    "elu": _elu,
    "gelu": lambda shape, x, approximate="none": jax.nn.gelu(x, approximate == "tanh"),
    "silu": _rule_for(jax.nn.silu),
    "softplus": _softplus,
    "tanh": _rule_for(jnp.tanh),
    "sigmoid": _rule_for(jax.nn.sigmoid),
}

# Only a loss may have these operations, since the tools that bound a network have no rules for them.
_LOSS_RULES: dict[str, Callable[..., Array]] = {
    "mse_loss": lambda shape, a, b, reduction=1: _reduce_losses((a - b) ** 2, reduction),
    "nll_loss_forward": _negative_log_likelihood,
    "binary_cross_entropy_with_logits": _logistic_loss,
    "_log_softmax": lambda shape, x, axis, _: jax.nn.log_softmax(x, axis),
    "rsub": lambda shape, a, b, alpha=1: jnp.subtract(b, _scale(a, alpha)),
    "clamp": _rule_for(jnp.clip),
    "maximum": _rule_for(jnp.maximum),
    "dot": _rule_for(_product),
    "exp": _rule_for(jnp.exp),
    "log": _rule_for(jnp.log),
}
