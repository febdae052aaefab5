"""Read the inputs of an attention layer: tokens x, queries z, and the matrix W of its scores xᵀWz."""

from __future__ import annotations

import inspect
import math
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Bool, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, check_finite, is_nnx_module
from ..core.errors import InputError, check_count, is_traced
from ..core.models import as_array, is_tensor, is_torch_module, without_tensors

__all__ = ["AttentionSamples", "ScoreMatrix", "read_attention_samples", "read_score_matrix"]

_EXPECTED_WEIGHTS = (
    "an array of shape (d, e), a tuple (K, Q) with W = KQᵀ, or an attention layer of Equinox, Flax NNX or PyTorch"
)
_PROJECTION_NAMES = (("key", "query"), ("k_proj", "q_proj"), ("k_lin", "q_lin"))  # in Hugging Face's models

# A layer that has an argument, a submodule or a parameter with such a name does not score by xᵀWz alone.
_UNSUPPORTED_FEATURES = (
    "rotary", "rope", "relative", "distance", "alibi", "q_norm", "k_norm", "position_emb", "position_bias",
)  # fmt: skip


class AttentionSamples(NamedTuple):
    """Samples of one query each. Tokens that several queries share are repeated.

    `attention_mask` marks the tokens to which a query may attend. `query_shape` is the shape of the user's queries,
    without their last axis.
    """

    tokens: Float[np.ndarray, "n tokens d"]
    queries: Float[np.ndarray, "n e"]
    attention_mask: Bool[np.ndarray, "n tokens"]
    query_shape: tuple[int, ...]


def read_attention_samples(tokens: ArrayLike, queries: ArrayLike, mask: ArrayLike | None) -> AttentionSamples:
    """Check the tokens, the queries and the attention mask, and flatten them to samples of one query each.

    `tokens` has the shape (n, T, d), for n sequences of T tokens. `queries` has the shape (n, e) for one query per
    sequence, or (n, m, e) for m of them. A sequence's tokens are repeated for each of its queries.

    **Raises:** `InputError` for arrays that do not fit together, a query of zeros, or a query without any token.
    """
    token_array = _as_float64("tokens", tokens, "a real array of shape (n, T, d)", ndim=3)
    sequences, length, _ = token_array.shape
    if length < 2:
        raise InputError(
            "tokens", got=f"one token in each sample, shape {token_array.shape}", expected="at least two to select from"
        )

    expected = f"a real array of shape ({sequences}, e) or ({sequences}, m, e)"
    query_array = _as_float64("queries", queries, expected)
    if query_array.ndim not in (2, 3) or len(query_array) != sequences:
        raise InputError("queries", got=trees.describe_array(query_array), expected=expected)
    if not np.all(np.any(query_array, axis=-1)):
        raise InputError("queries", got="a query of zeros", expected="queries for which scores can differ")

    query_shape = query_array.shape[:-1]
    allowed = _read_mask(mask, (*query_shape, length))
    queries_per_sequence = math.prod(query_shape[1:])
    return AttentionSamples(
        tokens=np.repeat(token_array, queries_per_sequence, axis=0),
        queries=query_array.reshape(-1, query_array.shape[-1]),
        attention_mask=allowed.reshape(-1, length),
        query_shape=query_shape,
    )


def _read_mask(mask: PyTree, shape: tuple[int, ...]) -> np.ndarray:
    """Convert the user's attention mask to booleans that are True where a query may attend to a token.

    The result has the given `shape`: (sequences, tokens) or (sequences, queries, tokens). A mask of shape (sequences,
    tokens) is shared by all queries of a sequence, and None allows every token.
    """
    allowed = np.ones(shape, bool)
    if mask is None:
        return allowed
    if is_tensor(mask) and not mask.is_floating_point():
        mask = as_array(mask.bool())

    is_boolean_array = isinstance(mask, jax.Array | np.ndarray) and mask.dtype.kind == "b"
    shared_shape = (shape[0], shape[-1])
    if not is_boolean_array or np.shape(mask) not in (shape, shared_shape):
        raise InputError(
            "mask", got=trees.describe_array(mask), expected=f"an array of True and False of shape {shape}"
        )

    mask = np.asarray(mask)
    allowed &= mask if mask.ndim == len(shape) else mask[:, None]
    if not np.all(np.any(allowed, axis=-1)):
        raise InputError("mask", got="a query that may look at no token", expected="at least one for each")
    return allowed


class ScoreMatrix(NamedTuple):
    """The matrix W of the scores. With `has_bias_column`, its last column multiplies a 1 appended to each query."""

    matrix: Float[np.ndarray, "d e"]
    has_bias_column: bool


class _Projections(NamedTuple):
    """The weights of a layer's key and query projections by head, and the bias of the queries if there is one."""

    keys: Float[np.ndarray, "heads width d"]
    queries: Float[np.ndarray, "heads width e"]
    query_bias: ArrayLike | None


def read_score_matrix(W: PyTree, head: int) -> ScoreMatrix:
    """Read the matrix of the scores from an array, from a pair (K, Q), or from one head of an attention layer.

    A layer's scaling and biases are included.

    **Raises:** `InputError` for anything else, for a head that the layer does not have, and for a layer whose scores
    have another form, for example because it normalizes its queries.
    """
    check_count("head", head, 0)
    if isinstance(W, tuple) and len(W) == 2:
        K, Q = (_as_float64("W", factor, _EXPECTED_WEIGHTS, ndim=2) for factor in W)
        if K.shape[1] != Q.shape[1]:
            raise InputError(
                "W", got=f"K of shape {K.shape} and Q of shape {Q.shape}", expected="as many columns in both"
            )
        return ScoreMatrix(K @ Q.T, has_bias_column=False)

    if is_torch_module(W):
        return _build_head_score_matrix(_read_torch_layer(W), head)
    if hasattr(W, "query_proj") and hasattr(W, "key_proj"):
        return _build_head_score_matrix(_read_equinox_layer(W), head)
    if is_nnx_module(W) and hasattr(W, "query") and hasattr(W, "key"):
        return _build_head_score_matrix(_read_flax_layer(W), head)
    return ScoreMatrix(_as_float64("W", W, _EXPECTED_WEIGHTS, ndim=2), has_bias_column=False)


def _read_equinox_layer(layer: PyTree) -> _Projections:
    def split_heads(linear: PyTree) -> np.ndarray:
        return np.asarray(linear.weight, float).reshape(layer.num_heads, -1, linear.in_features)

    return _Projections(split_heads(layer.key_proj), split_heads(layer.query_proj), layer.query_proj.bias)


def _read_flax_layer(layer: PyTree) -> _Projections:
    if getattr(layer, "normalize_qk", False):
        raise InputError("W", got="a layer that normalizes its queries and keys", expected="scores of the form xᵀWz")
    keys = np.asarray(layer.key.kernel[...], float).transpose(1, 2, 0)
    queries = np.asarray(layer.query.kernel[...], float).transpose(1, 2, 0)
    keys = np.repeat(keys, len(queries) // len(keys), axis=0)  # several heads may share their keys
    bias = None if layer.query.bias is None else layer.query.bias[...]
    return _Projections(keys, queries, bias)


def _read_torch_layer(layer: PyTree) -> _Projections:
    """Read the projections of a PyTorch attention layer, from `torch.nn` or from Hugging Face, and split the heads."""
    _refuse_unsupported_scores(layer)
    key_weight, query_weight, query_bias = _find_torch_projections(layer)
    heads = _find_head_count(layer)
    if key_weight is None or query_weight is None or heads is None:
        description = f"the layer {type(layer).__name__}, which has no projections of queries and keys"
        raise InputError("W", got=description, expected=_EXPECTED_WEIGHTS)

    # The weights of all heads are stacked by rows. Reshape them to (heads, head width, input features).
    head_width = len(query_weight) // heads
    keys = as_array(key_weight).astype(float).reshape(-1, head_width, key_weight.shape[1])
    queries = as_array(query_weight).astype(float).reshape(-1, head_width, query_weight.shape[1])

    # The caller scales the scores by 1 / √width. If the layer scales them differently, the keys make up for it.
    layer_scaling = float(getattr(layer, "scaling", None) or head_width**-0.5)
    relative_scaling = layer_scaling * head_width**0.5

    # In grouped-query attention, several heads share the same keys.
    keys_by_head = np.repeat(keys, heads // len(keys), axis=0)
    return _Projections(
        keys=relative_scaling * keys_by_head,
        queries=queries,
        query_bias=None if query_bias is None else as_array(query_bias),
    )


def _refuse_unsupported_scores(layer: PyTree) -> None:
    """Raise an `InputError` if the names in a PyTorch layer show positional terms or normalized queries."""
    names = [
        *inspect.signature(layer.forward).parameters,
        *dict(layer.named_modules()),
        *dict(layer.named_parameters()),
    ]
    for name in names:
        if any(feature in name for feature in _UNSUPPORTED_FEATURES):
            description = f"the layer {type(layer).__name__}, whose scores depend on {name}"
            raise InputError("W", got=description, expected="scores of the form xᵀWz")


def _find_head_count(layer: PyTree) -> int | None:
    for owner in (layer, getattr(layer, "config", None)):
        for name in ("num_heads", "num_attention_heads"):
            count = getattr(owner, name, None)
            if count:
                return count
    return None


def _find_torch_projections(layer: PyTree) -> tuple[PyTree, PyTree, PyTree]:
    """Return the keys' weight, the queries' weight and the queries' bias of a PyTorch layer. Missing ones are None."""
    # Most models of Hugging Face have a Linear for each projection.
    for key_name, query_name in _PROJECTION_NAMES:
        key = getattr(layer, key_name, None)
        query = getattr(layer, query_name, None)
        if key is None or query is None or not (is_torch_module(key) and is_torch_module(query)):
            continue
        if not (_is_plain_linear(key) and _is_plain_linear(query)):
            description = f"the layer {type(layer).__name__}, with projections that are no plain Linear"
            raise InputError("W", got=description, expected="merged adapters")
        return key.weight, query.weight, query.bias

    # torch.nn.MultiheadAttention packs queries, keys and values into one matrix if their sizes agree.
    if hasattr(layer, "in_proj_weight"):
        query_bias = None if layer.in_proj_bias is None else layer.in_proj_bias.chunk(3)[0]
        if layer.in_proj_weight is None:
            return layer.k_proj_weight, layer.q_proj_weight, query_bias
        query_weight, key_weight, _ = layer.in_proj_weight.chunk(3)
        return key_weight, query_weight, query_bias

    # GPT-2's self-attention packs them too, transposed.
    if type(getattr(layer, "c_attn", None)).__name__ == "Conv1D" and not hasattr(layer, "q_attn"):
        query_weight, key_weight, _ = layer.c_attn.weight.T.chunk(3)
        return key_weight, query_weight, layer.c_attn.bias.chunk(3)[0]
    return None, None, None


def _is_plain_linear(module: PyTree) -> bool:
    return type(module).__name__ == "Linear" and not list(module.children())


def _build_head_score_matrix(projections: _Projections, head: int) -> ScoreMatrix:
    """Form the matrix W = KQᵀ / √width, with which one head scores a token x for a query z as xᵀWz.

    K and Q are the head's key and query projections, with one row for each input feature. A nonzero bias of the queries
    becomes a last column of W, which multiplies a 1 appended to z; `has_bias_column` in the result says so.
    """
    heads, width, _ = projections.keys.shape
    if head >= heads:
        raise InputError("head", got=head, expected=f"a number below that of heads, {heads}")
    head = int(head)
    keys = projections.keys[head].T / np.sqrt(width)
    queries = projections.queries[head].T

    # A bias of the keys would add the same score to all tokens, so only that of the queries matters.
    has_bias = False
    if projections.query_bias is not None:
        bias = np.asarray(projections.query_bias, float).reshape(heads, -1)[head]
        has_bias = bool(np.any(bias))
        if has_bias:
            queries = np.vstack([queries, bias])

    matrix = keys @ queries.T
    check_finite("W", matrix)
    return ScoreMatrix(matrix, has_bias_column=has_bias)


def _as_float64(name: str, value: PyTree, expected: str, ndim: int | None = None) -> np.ndarray:
    """Convert the user's array or tensor to a finite array in float64 on the host."""
    if is_traced(value):
        raise InputError(name, got="a traced value", expected="a concrete array: margins are computed on the host")
    with jax.enable_x64(True):  # or 64-bit numbers would be converted to 32
        return np.asarray(as_floats(name, without_tensors(value), expected, ndim=ndim), float)
