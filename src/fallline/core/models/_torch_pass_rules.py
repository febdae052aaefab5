"""ATen's operations in JAX, for a whole pass. Each rule has PyTorch's derivative, also at a kink.

A rule gets the shape of the first result, and then ATen's arguments. Convolutions have none, since PyTorch computes
them faster than XLA does on a CPU.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, PyTree

from ..errors import is_traced
from .torch_translation import LOSS_RULES, NETWORK_RULES, Shape, reduce_losses, rule_for

__all__ = ["INDEX_ERROR", "INTEGER_RULES", "PASS_RULES"]

INDEX_ERROR = "a label or an index of a function in PyTorch is out of range"

_Rule = Callable[..., PyTree]
_SHARED_RULES = NETWORK_RULES | LOSS_RULES


def _check_range(indices: Array, start: int, stop: int) -> Array:
    """Make a run fail for an index that PyTorch refuses, and JAX would clip. PyTorch has seen any constant ones."""
    if not is_traced(indices):
        return indices
    return eqx.error_if(indices, (indices < start) | (indices >= stop), INDEX_ERROR)


def _view(shape: Shape, x: Array, size: object) -> Array:
    if not isinstance(size, Sequence):
        raise NotImplementedError("a view of the bits")
    return x.reshape(shape)


def _split(shape: Shape, x: Array, sizes: int | Sequence[int], dim: int = 0) -> list[Array]:
    ends = range(sizes, x.shape[dim], sizes) if isinstance(sizes, int) else itertools.accumulate(sizes[:-1])
    return jnp.split(x, list(ends), dim)


def _index(shape: Shape, x: Array, indices: Sequence[Array | None]) -> Array:
    if any(index is not None and index.dtype.kind != "i" for index in indices):
        raise NotImplementedError("a mask, whose entries decide the shape")
    pairs = zip(indices, x.shape, strict=False)
    return jnp.asarray(x)[tuple(slice(None) if i is None else _check_range(i, -size, size) for i, size in pairs)]


def _gather(shape: Shape, x: Array, axis: int, indices: Array, **_: object) -> Array:
    used = tuple(slice(None if other == axis % x.ndim else size) for other, size in enumerate(shape))
    return jnp.take_along_axis(x[used], _check_range(indices, 0, x.shape[axis]), axis)


def _embed(shape: Shape, table: Array, indices: Array, padding: int = -1, scales: bool = False, *_: object) -> Array:
    if scales:
        raise NotImplementedError("gradients that are scaled by frequency")
    vectors = jnp.asarray(table)[_check_range(indices, 0, len(table))]
    return jnp.where((indices == padding)[..., None], jax.lax.stop_gradient(vectors), vectors)


def _absolute(x: Array) -> Array:
    return x * jnp.sign(x)  # The derivative at 0 is 0.


def _clamp(x: Array, low: ArrayLike | None = None, high: ArrayLike | None = None) -> Array:
    raised = x if low is None else jnp.where(x < low, low, x)
    return raised if high is None else jnp.where(raised > high, high, raised)


def _choose(a: Array, b: Array, prefers_first: Array) -> Array:
    """Return a maximum or a minimum. JAX's own would multiply an infinite derivative by 0, as that of √max(a, 0)."""
    is_tie_or_nan = ~((a < b) | (a > b))
    return jnp.where(is_tie_or_nan, a / 2 + b / 2, jnp.where(prefers_first, a, b))


@jax.custom_jvp
def _quotient(a: Array, b: Array) -> Array:
    return a / b


@_quotient.defjvp
def _differentiate_quotient(operands: tuple[Array, Array], tangents: tuple[Array, Array]) -> tuple[Array, Array]:
    """JAX's own rule takes b⁻², which leaves the range of float32 for a sum of exponentials such as e⁵⁰ or e⁻⁵⁰."""
    a, b = operands
    a_tangent, b_tangent = tangents
    quotient = _quotient(a, b)
    finite_quotient = jnp.where(jnp.isinf(quotient), 0, quotient)  # A masked score is −∞, and b's tangent may be 0.
    return quotient, (a_tangent - finite_quotient * b_tangent) / b


def _divide(shape: Shape, a: Array, b: Array, rounding_mode: str | None = None) -> Array:
    if rounding_mode is None and is_traced(b) and b.dtype.kind == "f":
        return _quotient(jnp.asarray(a, jnp.result_type(a, b)), b)
    return _SHARED_RULES["div"](shape, a, b, rounding_mode)


def _power(shape: Shape, x: Array, exponent: object) -> Array:
    if not isinstance(exponent, int | float):
        raise NotImplementedError("a tensor as an exponent")
    return x ** (int(exponent) if exponent == int(exponent) else exponent)


def _softplus(x: Array, beta: float = 1, threshold: float = 20) -> Array:
    return jnp.where(beta * x > threshold, x, jax.nn.softplus(beta * x) / beta)


def _norm(
    shape: Shape, x: Array, order: float = 2, axes: Sequence[int] | None = None, *_: object, **__: object
) -> Array:
    if order not in (1, 2):
        raise NotImplementedError(f"a norm of order {order}")
    total = jnp.sum(_absolute(x) if order == 1 else x**2, tuple(axes) if axes else None).reshape(shape)
    return total if order == 1 else jnp.where(total == 0, 0, jnp.sqrt(jnp.where(total == 0, 1, total)))


def _layer_norm(x: Array, sizes: Sequence[int], scale: Array | None, shift: Array | None, epsilon: float) -> Array:
    axes = tuple(range(-len(sizes), 0))
    normalized = (x - x.mean(axes, keepdims=True)) * jax.lax.rsqrt(x.var(axes, keepdims=True) + epsilon)
    return normalized * (1 if scale is None else scale) + (0 if shift is None else shift)


def _huber_loss(predictions: Array, targets: Array, reduction: int = 1, delta: float = 1.0) -> Array:
    residuals = predictions - targets
    sizes = _absolute(residuals)
    return reduce_losses(jnp.where(sizes < delta, residuals**2 / 2, delta * (sizes - delta / 2)), reduction)


def _smooth_l1_loss(predictions: Array, targets: Array, reduction: int = 1, beta: float = 1.0) -> Array:
    return _huber_loss(predictions, targets, reduction, beta) / beta


def _logistic_loss(
    logits: Array,
    targets: Array,
    weights: Array | None = None,
    positive_weights: Array | None = None,
    reduction: int = 1,
) -> Array:
    factors = 1 if positive_weights is None else 1 + (positive_weights - 1) * targets
    losses = (1 - targets) * logits - factors * jax.nn.log_sigmoid(logits)
    return reduce_losses(losses if weights is None else weights * losses, reduction)


def _negative_log_likelihood(
    log_probabilities: Array, labels: Array, class_weights: Array | None, reduction: int, ignored: int
) -> Array:
    is_counted = labels != ignored
    labels = _check_range(jnp.where(is_counted, labels, 0), 0, log_probabilities.shape[-1])
    weights = is_counted * (1 if class_weights is None else jnp.asarray(class_weights)[labels])
    selected = jnp.take_along_axis(log_probabilities, labels[..., None], -1)[..., 0]
    losses = jnp.where(is_counted, -weights * selected, 0)
    return losses.sum() / weights.sum() if reduction == 1 else reduce_losses(losses, reduction)


def _select_rules(names: str) -> dict[str, _Rule]:
    return {name: _SHARED_RULES[name] for name in names.split()}


def _rules_of_same_name(names: str) -> dict[str, _Rule]:
    return {name: rule_for(getattr(jnp, name)) for name in names.split()}


# Only these may give integers or flags, since they compute none that could overflow in JAX's 32 bits.
INTEGER_RULES: dict[str, _Rule] = {
    **_select_rules("_unsafe_view squeeze unsqueeze clone alias t permute transpose expand slice select cat"),
    **_rules_of_same_name("stack where logical_and logical_or logical_not"),
    "view": _view,
    "detach": lambda shape, x: jax.lax.stop_gradient(x),
    "_to_copy": lambda shape, x, **_: x,
    "split": _split,
    "split_with_sizes": _split,
    "unbind": lambda shape, x, dim=0: jnp.unstack(x, axis=dim),
    "index": _index,
    "index_select": lambda shape, x, axis, indices: jnp.take(x, _check_range(indices, 0, x.shape[axis]), axis),
    "gather": _gather,
    "eq": rule_for(jnp.equal),
    "ne": rule_for(jnp.not_equal),
    "lt": rule_for(jnp.less),
    "le": rule_for(jnp.less_equal),
    "gt": rule_for(jnp.greater),
    "ge": rule_for(jnp.greater_equal),
}

PASS_RULES: dict[str, _Rule] = {
    **INTEGER_RULES,
    **_select_rules("mm mv dot addmm add sub rsub mul neg mean sum exp log mse_loss _log_softmax"),
    **_select_rules("relu elu gelu silu tanh sigmoid native_batch_norm _native_batch_norm_legit_no_training"),
    **_rules_of_same_name("reciprocal sqrt expm1 log1p sin cos sinh cosh"),
    "bmm": _SHARED_RULES["mm"],
    "rsqrt": rule_for(jax.lax.rsqrt),
    "div": _divide,
    "maximum": rule_for(lambda a, b: _choose(a, b, a > b)),
    "minimum": rule_for(lambda a, b: _choose(a, b, a < b)),
    "pow": _power,
    "abs": rule_for(_absolute),
    "clamp": rule_for(_clamp),
    "clamp_min": rule_for(_clamp),
    "clamp_max": rule_for(lambda x, high: _clamp(x, None, high)),
    "hardtanh": rule_for(lambda x, low=-1.0, high=1.0: jnp.where(x <= low, low, jnp.where(x >= high, high, x))),
    "leaky_relu": rule_for(lambda x, slope=0.01: jnp.where(x > 0, x, slope * x)),
    "softplus": rule_for(_softplus),
    "log_sigmoid_forward": rule_for(jax.nn.log_sigmoid),
    "masked_fill": rule_for(lambda x, mask, value: jnp.where(mask, value, x)),
    "_softmax": rule_for(lambda x, axis, _: jax.nn.softmax(x, axis)),
    "logsumexp": lambda shape, x, axes, *_: jax.nn.logsumexp(x, tuple(axes)).reshape(shape),
    "linalg_vector_norm": _norm,
    "native_layer_norm": rule_for(_layer_norm),
    "embedding": _embed,
    "huber_loss": rule_for(_huber_loss),
    "smooth_l1_loss": rule_for(_smooth_l1_loss),
    "binary_cross_entropy_with_logits": rule_for(_logistic_loss),
    "nll_loss_forward": rule_for(_negative_log_likelihood),
}
