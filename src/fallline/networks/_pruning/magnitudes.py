"""`prune` without data: keep the weights with the largest scores, which by default are their magnitudes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PRNGKeyArray, PyTree

from ...core import models
from ...core.compilation.compiling import AdaptiveEffortJit
from ...core.errors import InputError, is_traced
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from ...core.running._host_loop import run_host_loop
from ...core.running.setup import as_random_key
from ...parts._ignored import warn_of_ignored_options
from ...parts.selection import largest_of_all
from ..multiplications import count_jax_multiplications, count_torch_multiplications
from .cost import measure_size
from .network import Batch, Model, Tensor
from .result import PrunedLayer, PrunedModel

_NOT_MEASURED = "nothing was measured, so the model may be ruined: evaluate it, or pass batches as `data=`"
_GRADIENT_METHODS = ("snip", "grasp")
_GLOBAL_RANKING_METHODS = ("global", *_GRADIENT_METHODS)  # the other methods give each layer a fixed number of weights


class PrunableArray(NamedTuple):
    """The `values` of an array to prune, and its position `leaf_index` among the leaves of the model's parameters."""

    values: Tensor
    leaf_index: int


class Scoring(NamedTuple):
    """How weights are scored: the `method` of `prune`, with the `loss` and the random `key` that some methods need."""

    method: str
    loss: Callable[[Model], Tensor] | None
    key: PRNGKeyArray | int


def prune_by_scores(
    model: Model, sparsity: float, scoring: Scoring, minimum: int, where: Callable[[str], bool] | None, x: Batch
) -> PrunedModel:
    """Set the lowest-scoring weights to 0, in a copy of the model.

    **Arguments:**
    - `sparsity`: the fraction of the weights to set to 0.
    - `scoring`: how the weights are scored.
    - `minimum`: the least number of weights that each array keeps.
    - `where`: selects the arrays by their path. None selects all but the embeddings.
    - `x`: an example input, or None. With an input, the result also counts the remaining multiplications.
    """
    parameters, rebuild = models.split(model)
    arrays = select_prunable_arrays(parameters, where or (lambda name: not _is_embedding(model, name)))
    if not arrays:
        expected = "arrays with two axes or more; embeddings count only if `where` selects them"
        raise InputError("where" if where else "model", got="no weights to prune", expected=expected)
    if minimum and scoring.method not in _GLOBAL_RANKING_METHODS:
        raise InputError("minimum", got=minimum, expected="0: this method gives each layer the same fraction")
    kept_count = count_kept_weights(arrays, sparsity, minimum)
    is_loss_ignored = scoring.loss is not None and scoring.method not in _GRADIENT_METHODS
    warn_of_ignored_options(f"with {scoring.method!r}", loss=is_loss_ignored)

    # `run_host_loop` provides progress reports and checkpoints, so the single call of `_choose_masks` runs as its only
    # step. The loop needs an initial state, which that step ignores.
    empty_masks = [jax.device_put(np.zeros(0, bool))] * len(arrays)
    finished_run = run_host_loop(
        "prune",
        state=empty_masks,
        advance=lambda *_: _choose_masks(model, arrays, scoring, kept_count, minimum),
        steps=1,
    )
    array_masks = finished_run.state

    # Extend the masks to all parameters, including those that are not pruned.
    model_mask = build_full_mask(parameters, arrays, array_masks)

    if models.is_torch_module(model):
        # Here `rebuild` takes the changed arrays by name. NumPy applies the mask, since JAX may round float64 weights.
        pruned = rebuild({name: np.where(model_mask[name], array.values, 0) for name, array in arrays.items()})
        multiplications = None if x is None else _count_multiplications_per_weight(model, x, arrays, parameters)
    else:
        # Here `rebuild` takes the whole tree of parameters.
        pruned = rebuild(jax.tree.map(lambda values, is_kept: jnp.where(is_kept, values, 0), parameters, model_mask))
        multiplications = None if x is None else count_jax_multiplications(rebuild, parameters, x)

    counts_by_layer = _count_weights(arrays, array_masks, multiplications)
    status = Status(Ending.UNCERTIFIED, 1, NO_STOPPING_RULE, solver="prune", cause="nothing was measured")
    return PrunedModel(
        pruned,
        model_mask,
        counts_by_layer,
        measure_size(model),
        measure_size(pruned),
        status=status,
        warnings=(_NOT_MEASURED,),
    )


def _count_multiplications_per_weight(
    module: Model, x: Batch, arrays: Mapping[str, PrunableArray], parameters: PyTree
) -> PyTree:
    """Count how often a PyTorch module multiplies each weight of the prunable `arrays`, for the input `x`.

    Return an array of counts for each of the module's `parameters`, or an empty dictionary if nothing was counted.
    """
    count_by_name = count_torch_multiplications(module, x, arrays)
    if not count_by_name:
        return count_by_name
    return {name: np.broadcast_to(count_by_name.get(name, 0.0), array.shape) for name, array in parameters.items()}


def select_prunable_arrays(parameters: PyTree, where: Callable[[str], bool] | None) -> dict[str, PrunableArray]:
    """Return the arrays to prune by their paths: those with two axes or more, but for biases, that `where` selects."""
    arrays = {}
    for position, (path, leaf) in enumerate(jax.tree_util.tree_leaves_with_path(parameters)):
        name = jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value")
        is_weight = leaf.ndim > 1 and "bias" not in name.rsplit(".", 1)[-1]
        if is_weight and (where is None or where(name)):
            arrays[name] = PrunableArray(leaf, position)
    return arrays


def count_kept_weights(arrays: Mapping[str, PrunableArray], sparsity: float, minimum: int) -> int | Int[Array, ""]:
    """Return the number of weights that a sparsity leaves, which must allow each array its `minimum`."""
    sizes = [array.values.size for array in arrays.values()]
    total = sum(sizes)
    required = sum(min(size, minimum) for size in sizes)
    if is_traced(sparsity):
        return jnp.maximum(total - jnp.round(sparsity * total).astype(jnp.int32), required)

    count = total - round(float(sparsity) * total)
    if count < required:
        expected = f"less: the layers need {required:,} weights, and {count:,} are to be left"
        raise InputError("minimum", got=minimum, expected=expected)
    return count


def build_full_mask(parameters: PyTree, arrays: Mapping[str, PrunableArray], masks: Sequence[Array]) -> PyTree:
    """Return a mask of all parameters, with the `masks` for the pruned `arrays` and True everywhere else."""
    leaves, structure = jax.tree.flatten(parameters)
    by_leaf = {array.leaf_index: mask for array, mask in zip(arrays.values(), masks, strict=True)}
    all_masks = [by_leaf[i] if i in by_leaf else jnp.ones(leaf.shape, bool) for i, leaf in enumerate(leaves)]
    return jax.tree.unflatten(structure, all_masks)


@functools.partial(AdaptiveEffortJit, static=("minimum",), runs_once=True)
def mark_largest(
    scores: list[Float[Array, ...]], num_kept: int | Int[Array, ""], minimum: int | None
) -> list[Bool[Array, ...]]:
    """Return a mask for each array of `scores`, such that the masks mark the `num_kept` entries of largest magnitude.

    If `minimum` is given, each array keeps at least that many entries, or all entries if it is smaller. The other
    arrays then compete for the remaining places.
    """
    common_scores = [array.astype(jnp.result_type(*scores)) for array in scores]
    masks = largest_of_all(common_scores, num_kept)
    if minimum is None:
        return masks
    quotas = [min(minimum, array.size) for array in common_scores]
    return _enforce_quotas(common_scores, masks, quotas, num_kept)


def _enforce_quotas(
    scores: list[Array], masks: list[Array], quotas: list[int], num_kept: int | Int[Array, ""]
) -> list[Array]:
    """Repeat the selection of the `num_kept` largest scores until each array keeps at least its quota of entries.

    `masks` is the selection without quotas. If an array keeps fewer entries than its quota q, its scores are changed so
    that exactly its q best entries win. These entries displace entries of other arrays, so the selection repeats.

    Return the final masks.
    """

    def mark_below_quota(masks: list[Array]) -> list[Array]:
        return [jnp.sum(mask) < quota for mask, quota in zip(masks, quotas, strict=True)]

    def is_any_below_quota(carry: tuple[list[Array], list[Array]]) -> Array:
        _, masks = carry
        return jnp.any(jnp.stack(mark_below_quota(masks)))

    def select_again(carry: tuple[list[Array], list[Array]]) -> tuple[list[Array], list[Array]]:
        old_scores, old_masks = carry
        new_scores = []
        for array_scores, is_below, quota in zip(old_scores, mark_below_quota(old_masks), quotas, strict=True):
            force_best_entries = functools.partial(_reserve_quota, quota=quota)
            new_scores.append(jax.lax.cond(is_below, force_best_entries, lambda unchanged: unchanged, array_scores))

        return new_scores, largest_of_all(new_scores, num_kept)

    _, final_masks = jax.lax.while_loop(is_any_below_quota, select_again, (scores, masks))
    return final_masks


def _reserve_quota(scores: Array, quota: int) -> Array:
    """Replace the `quota` scores of largest magnitude by infinity, and all other scores by 0."""
    (is_reserved,) = largest_of_all([scores], quota)
    return jnp.where(is_reserved, jnp.inf, 0.0)


def _choose_masks(
    model: Model, arrays: Mapping[str, PrunableArray], scoring: Scoring, num_kept: int | Array, minimum: int
) -> list[Array]:
    """Return a mask for each array that keeps the weights with the highest scores, `num_kept` weights in total.

    A global method ranks the weights of all arrays together, and leaves each array at least `minimum` weights. The
    other methods first divide `num_kept` among the arrays, and then rank the weights within each array.
    """
    scores = _compute_scores(model, arrays, scoring)
    if scoring.method in _GLOBAL_RANKING_METHODS:
        return mark_largest(scores, num_kept, minimum or None)

    # The Erdős–Rényi kernel rule gives an array of shape (a, b, …) a density proportional to (a + b + …)/(a b …).
    weights = [array.values for array in arrays.values()]
    if scoring.method == "erk":
        densities = np.array([sum(array.shape) / array.size for array in weights])
    else:
        densities = np.ones(len(weights))
    sizes = np.array([array.size for array in weights])
    kept_counts = _apportion_kept_weights(densities, sizes, int(num_kept))

    masks = []
    for array_scores, kept_count in zip(scores, kept_counts, strict=True):
        (mask,) = mark_largest([array_scores], kept_count, None)
        masks.append(mask)
    return masks


def _compute_scores(model: Model, arrays: Mapping[str, PrunableArray], scoring: Scoring) -> list[Tensor]:
    """Return a score for each weight of each array; those of the largest magnitude are kept."""
    weights = [array.values for array in arrays.values()]
    if scoring.method == "random":
        keys = jax.random.split(as_random_key(scoring.key, "prune"), len(weights))
        return [jax.random.uniform(key, array.shape) for key, array in zip(keys, weights, strict=True)]
    if scoring.method in _GRADIENT_METHODS:
        return _score_by_gradient(model, arrays, scoring)
    return weights


def _score_by_gradient(model: Model, arrays: Mapping[str, PrunableArray], scoring: Scoring) -> list[Tensor]:
    """Return the scores of the weights in `arrays`: w ⊙ g for SNIP, and w ⊙ Hg for GraSP.

    Here w are the weights, and g and H are the gradient and the Hessian of `scoring.loss`. The caller keeps the scores
    of largest magnitude.
    """
    method, loss, _ = scoring
    if not callable(loss):
        raise InputError("loss", got=repr(loss), expected=f"a function loss(model) -> number, which {method!r} needs")

    # The adapter presents a model of any framework as a function of its trainable parameters.
    adapter = models.adapt(model, lambda model, _batch: loss(model))
    adapter.check(batch=None, name="loss")  # This raises an error unless the loss returns a real number.

    # A frozen array has no gradient and cannot be scored. The user must unfreeze it, or exclude it with `where`.
    frozen_names = [name for name in arrays if name in adapter.frozen]
    if frozen_names:
        raise InputError(
            "model",
            got=f"{frozen_names[0]}, which is frozen",
            expected=f"a gradient for {method!r}, or `where` without it",
        )

    # The gradient and the Hessian product come as flat vectors, so only the weights need flattening.
    weights = adapter.x
    _, gradient = adapter.gradient(weights, batch=None, seed=0)
    multiply_by_hessian = functools.partial(adapter.product, weights, batch=None, seed=0)
    flat_g_or_hg = gradient if method == "snip" else multiply_by_hessian(gradient)
    flat_scores = np.asarray(flat_g_or_hg) * adapter.flat(weights)

    slice_by_name = {layer.name: layer.flat_slice for layer in adapter.layers}
    scores = []
    for path, array in arrays.items():
        name = path or "x"  # If the whole model is one array, its path is empty and the adapter calls it "x".
        scores.append(flat_scores[slice_by_name[name]].reshape(array.values.shape))

    # GraSP ranks by signed value. After the smallest score is shifted to 0, the magnitudes give the same order.
    if method == "grasp":
        lowest = min(float(jnp.min(array)) for array in scores)
        return [array - lowest for array in scores]
    return scores


def _apportion_kept_weights(densities: np.ndarray, sizes: np.ndarray, num_kept: int) -> list[int]:
    """Divide `num_kept` weights among layers in proportion to `densities * sizes`, but give none more than its size.

    Return the number for each layer. The numbers add up to `num_kept`.
    """
    # A layer whose quota exceeds its size keeps all its weights, and the rest is divided anew among the others.
    is_full = np.zeros(len(sizes), bool)
    while True:
        remaining = num_kept - sizes[is_full].sum()
        total_share = max((densities * sizes)[~is_full].sum(), 1e-300)  # 0 once all layers are full
        quotas = np.where(is_full, sizes, densities * sizes * remaining / total_share)
        overflows = ~is_full & (quotas > sizes)
        if not overflows.any():
            break
        is_full |= overflows

    # The weights that rounding down leaves over go to the largest remainders.
    counts = np.floor(quotas).astype(int)
    by_falling_remainder = np.argsort(counts - quotas, kind="stable")
    counts[by_falling_remainder[: num_kept - counts.sum()]] += 1
    return counts.tolist()


def _is_embedding(model: Model, name: str) -> bool:
    """Whether the array with this path belongs to an embedding layer, or is named as a table of embeddings."""
    *owner_path, array_name = name.lower().split(".")
    if "embed" in array_name:  # as in Flax, and in the tables of positions that a model adds to its tokens
        return True

    if models.is_torch_module(model):
        # A tied table may be listed under the name of the output layer.
        table = dict(model.named_parameters()).get(name)
        layers = [layer for layer in model.modules() if _is_embedding_layer(layer)]
        return any(table is parameter for layer in layers for parameter in layer.parameters())

    owner = model
    for key in name.split(".")[:-1]:
        if isinstance(owner, Mapping):
            owner = owner.get(key)
        elif isinstance(owner, list | tuple) and key.isdigit():
            owner = owner[int(key)]
        else:
            owner = getattr(owner, key, None)

    # A plain dictionary of arrays has only its name to show what it is.
    is_named = isinstance(owner, Mapping) and bool(owner_path) and "embed" in owner_path[-1]
    return is_named or _is_embedding_layer(owner)


def _is_embedding_layer(layer: Model) -> bool:
    return any(kind.__name__ in ("Embedding", "EmbeddingBag") for kind in type(layer).__mro__)


def _count_weights(
    arrays: Mapping[str, PrunableArray], masks: Sequence[Array], multiplications_per_weight: PyTree | None
) -> tuple[PrunedLayer, ...]:
    """Count the weights that each array keeps, and their multiplications if `multiplications_per_weight` is given."""
    layers = []
    for (name, array), mask in zip(arrays.items(), masks, strict=True):
        is_kept = np.asarray(mask)  # JAX would copy it as integers to count it
        layer = PrunedLayer(name, int(np.count_nonzero(is_kept)), array.values.size)
        if multiplications_per_weight is not None:
            products = np.asarray(jax.tree.leaves(multiplications_per_weight)[array.leaf_index], np.float64)
            layer = layer._replace(products=round(products[is_kept].sum()), all_products=round(products.sum()))
        layers.append(layer)
    return tuple(layers)
