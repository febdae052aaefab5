"""M-FAC for a fixed set of gradients: products with the inverse Fisher matrix, and pruning of networks with them.

With m gradients as rows of G, F = λ I + (1/m) Gᵀ G. The paper's vectors v_i = F_{i−1}⁻¹ g_i and q_i = m + ⟨g_i, v_i⟩
give F⁻¹ = I/λ − Σ v_i v_iᵀ/q_i. They are the rows of V = L⁻¹ G but for a factor, v_i/√q_i = V_i/√λ, where L is the
Cholesky factor of m λ I + G Gᵀ; here V is made from L, in products of matrices:

    F⁻¹ x = (x − Vᵀ V x)/λ,   [F⁻¹]_kl = (δ_kl − ⟨V_:k, V_:l⟩)/λ                    O(dm) and O(m), after O(dm²)

In block mode F keeps only its blocks of consecutive coordinates. Optimal brain surgeon: of the weights w drop those of
least saliency, move the others so that the loss changes least, and do so again with new gradients, along a geometric
path of densities from d₀ to d₁:

    ρ_p = w_p² / (2 [F⁻¹]_pp),   w ← w + F⁻¹ t with t_p = −w_p/[F⁻¹]_pp where p is dropped, 0 elsewhere;  w_p ← 0
    density_j = d₀ (d₁/d₀)^{j/n},  j = 1, …, n

| paper             | here                                 |
|-------------------|--------------------------------------|
| m, λ, blocksize   | rows of `gradients`, `lam`, `block`  |
| v_i/√q_i          | `factors` (times √λ)                 |
| n, `nrecomps`     | `recomputations`                     |

Source: E. Frantar, E. Kurtic and D. Alistarh, *M-FAC: Efficient Matrix-Free Approximations of Second-Order
Information*, NeurIPS 2021 (arXiv 2107.03356), the static algorithm and its pruner; schedule of the official code.

Guarantee: exact algebra. The saliency is exact for one weight and a quadratic loss with Hessian F.

Departures: V comes from a Cholesky factor instead of one gradient after the other. A block of at most m coordinates is
inverted directly, which is cheaper. Rounding errors must not make [F⁻¹]_pp smaller than its lower bound 1/F_pp. All m
gradients are used, where the official loop leaves the last row zero. With `layerwise`, saliencies are compared within
a layer, λ is relative to its gradients, and the kept weights move by the exact minimizer of the quadratic model.

If x is in the span of the gradients, such as their mean, (x − Vᵀ V x)/λ loses accuracy by cancellation: use
`inverse_of_combination` of `fallline.descent.gram`. Pruning to density 0.1 in one step is hardly better than removing
the smallest weights: use several `recomputations`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

from ..core.arrays import trees
from ..core.arrays.inputs import as_arrays
from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.errors import (
    InputError,
    check_count,
    check_flag,
    check_fraction,
    check_positive,
    is_inside_jax_transform,
    is_traced,
    summarize_error,
)
from ..core.models import is_torch_module, split
from ..core.models.torch_model import TorchModel, copy_with_parameters, trainable_parameters
from ..core.results.result import Result
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason
from ..core.running.options import WatchOptions, check_options
from ..parts._number_types import Count, Scalar
from ._host_surgeon import prune_step_on_host
from ._inverse_fisher import (
    DEFAULT_DAMPING,
    check_fisher_memory,
    invert_fisher,
    resolve_block_size,
)
from ._layerwise_surgeon import LayerwisePruner, Module, iterate_losses, measure_sparsity

__all__ = ["Pruned", "m_fac_prune", "pruning_densities"]

_MIN_LAYERWISE_PARAMETERS = 2**22  # at this size, 32 gradients with their copies and factors take 1.6 GB
_DEFAULT_RECOMPUTATIONS = 16
_DEFAULT_LAYERWISE_RECOMPUTATIONS = 2  # each takes a pass over the data for every group of layers

GradientFunction = Callable[[PyTree, Count], PyTree]
"""The user's function `(params, j)`, which returns the gradients for pruning step j, or a module's losses."""


class _PrunedFields(NamedTuple):
    params: PyTree
    mask: PyTree
    sparsity: float


class Pruned(_PrunedFields, Result):
    """The parameters, a mask like them (True for weights that are left), and the fraction of removed weights.

    `status`, which is no part of the tuple, says whether the run was stopped before it reached its sparsity.
    """

    status = Status(Ending.CONVERGED, 0, NO_STOPPING_RULE, solver="m_fac_prune")
    warnings = ()
    quality = None

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("m-fac",)

    @property
    def x(self) -> PyTree:
        """The pruned parameters, under the name that all results use."""
        return self.params

    def __str__(self) -> str:
        return self.summary(f"{self.sparsity:.1%} of the weights are removed")


def _attach_status(pruned: Pruned, steps: int) -> Pruned:
    pruned.status = Status(current_stop_reason() or Ending.CONVERGED, steps, NO_STOPPING_RULE, solver="m_fac_prune")
    return pruned


@accepts_run_options
def m_fac_prune(
    params: PyTree,
    gradients: GradientFunction,
    sparsity: float,
    *,
    recomputations: int | None = None,
    lam: float | None = None,
    block: int | None = None,
    mask: PyTree | None = None,
    prunable: PyTree | None = None,
    layerwise: bool | None = None,
    **options: Unpack[WatchOptions],
) -> Pruned:
    """Prune by M-FAC's optimal brain surgeon (Frantar, Kurtic and Alistarh 2021), without training between the steps.

    Each pruning step estimates the curvature by the damped Fisher matrix λI + (1/m) Σ g gᵀ of m gradients g. It then
    removes the least important weights, and adjusts the remaining weights to make up for them.

    **Arguments:**
    - `params`: the parameters of a trained model, or a `torch.nn.Module`. The result has a pruned copy of a module.
    - `gradients`: a traceable function `(params, j) -> gradients`, which is called once for each pruning step
      j = 0, 1, …. It returns m gradients of single examples or minibatches, stacked on a leading axis.
    - `sparsity`: the fraction of the prunable weights to remove, in [0, 1).
    - `recomputations`: the number of pruning steps, by default 16.
    - `lam`, `block`: the damping λ and the size of the Fisher matrix's diagonal blocks, as for `inverse_fisher`. The
      blocks are formed from the weights that have not been pruned yet.
    - `mask`: booleans like `params`, True for the weights that have not been pruned yet. By default all are True.
    - `prunable`: a boolean for each leaf. By default it is True for leaves with two axes or more, which spares biases.
    - `layerwise`: whether a module is pruned a few layers at a time. The default is True above 2²² parameters.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, which act between the pruning steps.

    With a pytree, `gradients` is compiled once for each call, and `m_fac_prune` also works inside `jit` and `vmap`.

    With a PyTorch module, `mask` and `prunable` are dictionaries by parameter name. `gradients` then returns the m
    losses as scalar tensors, and `m_fac_prune` differentiates them. A generator keeps only one graph in memory.

    Layerwise pruning needs only bounded memory, and differs in these ways:
    - Each layer gets the same sparsity.
    - The weights are processed in groups of 2²⁶. Each step calls `gradients` once for each group, and keeps the
      group's gradients in a temporary file.
    - The defaults are 2 pruning steps, blocks of 8m weights, and half the mean squared gradient for λ.
    - By default, embeddings and the output layer of a language model are not pruned.

    **Raises:** `InputError` for values out of range, for a `sparsity` below that of `mask`, for pytrees and gradients
    that do not fit, and if the gradients and the factorization of their Fisher matrix do not fit in memory.
    """
    check_fraction("sparsity", sparsity)
    check_options(options, WatchOptions)
    if layerwise is None:
        layerwise = _is_large_module(params)
    check_flag("layerwise", layerwise)
    if recomputations is None:
        recomputations = _DEFAULT_LAYERWISE_RECOMPUTATIONS if layerwise else _DEFAULT_RECOMPUTATIONS
    check_count("recomputations", recomputations, 1)
    if lam is not None:
        check_positive("lam", lam)
    if not callable(gradients):
        raise InputError("gradients", got=type(gradients).__name__, expected="a function (params, j) -> gradients")

    # A layerwise pruner gives each layer the same sparsity, in bounded memory. Otherwise all weights compete.
    if layerwise:
        if block is not None:
            check_count("block", block, 1)
        pruner = LayerwisePruner(params, gradients, float(sparsity), recomputations, lam, block, prunable)
        return _prune_layerwise(params, pruner, mask)

    model = _PrunableModel(params, gradients, prunable)
    damping = DEFAULT_DAMPING if lam is None else lam
    return _prune_globally(model, mask, float(sparsity), int(recomputations), damping, block)


def _is_large_module(params: PyTree) -> bool:
    if not is_torch_module(params):
        return False
    parameter_count = sum(parameter.numel() for parameter in trainable_parameters(params, "params").values())
    return parameter_count > _MIN_LAYERWISE_PARAMETERS


class _PrunableModel:
    """Presents the prunable weights of a pytree or of a PyTorch module as one vector, with their gradients as rows."""

    def __init__(self, params: PyTree, gradients: GradientFunction, prunable: PyTree | None):
        self.gradients = gradients
        self.torch_model = None
        self._rebuild_module = None
        if is_torch_module(params):
            self.torch_model = TorchModel(params, gradients, argument="params")
            _, self._rebuild_module = split(params, "params")
            params = self.torch_model.split_by_name(self.torch_model.x)

        self.params = _as_real_arrays(params)
        self.is_prunable = _mark_prunable(self.params, prunable)
        self.weights, self._other_leaves = eqx.partition(self.params, self.is_prunable)

    def unflatten(self, weights: Array) -> PyTree:
        """Return all parameters, with the vector `weights` in place of the prunable ones."""
        return eqx.combine(trees.unflatten(weights, self.weights), self._other_leaves)

    def unflatten_mask(self, mask: Array) -> PyTree:
        """Return a mask for all parameters, which is True throughout the leaves that are not prunable."""
        all_true = jax.tree.map(lambda leaf: jnp.ones(jnp.shape(leaf), bool), self.params)
        return eqx.combine(trees.unflatten(mask, eqx.filter(all_true, self.is_prunable)), all_true)

    def rebuild(self, weights: Array) -> PyTree:
        """Return the model with these weights, in the form in which the user gave it."""
        params = self.unflatten(weights)
        return params if self._rebuild_module is None else self._rebuild_module(params)

    def jax_gradients(self, weights: Array, j: Count) -> Float[Array, "m d"]:
        """Evaluate the gradients of a pytree for pruning step j. This can be traced."""
        gradients = self.gradients(self.unflatten(weights), j)
        return jax.vmap(trees.flatten)(eqx.filter(gradients, self.is_prunable)).astype(weights.dtype)

    def torch_gradients(self, weights: Array, j: int, block_size: int) -> Float[np.ndarray, "m d"]:
        """Differentiate each loss that the user's function yields for pruning step j, and stack the gradients as rows.

        The PyTorch module is evaluated with the vector `weights` in place of its prunable weights. Each row has the
        gradient with respect to these weights only.

        The number of losses is not known in advance, so the memory is checked after each loss. That check needs
        `block_size`, the size of the Fisher matrix's blocks.
        """
        model = self.torch_model
        assert model is not None
        generate_losses = self.gradients  # For a PyTorch module, the user's function yields losses.

        # `model.point` completes the prunable weights, in the order of the layers, to a vector of all parameters.
        prunable_params = self.unflatten(weights)
        all_parameters = model.point(np.concatenate([np.ravel(prunable_params[layer.name]) for layer in model.layers]))

        rows: list[np.ndarray] = []
        with model.using_parameters(all_parameters, j):
            for loss in iterate_losses(generate_losses(model.module, j)):
                full_gradient = model.flat_gradient_of(loss, retain=True)  # The losses may share one graph.
                gradient_by_name = model.split_by_name(full_gradient)
                prunable_leaves = jax.tree.leaves(eqx.filter(gradient_by_name, self.is_prunable))
                rows.append(np.concatenate([leaf.ravel() for leaf in prunable_leaves]))
                check_fisher_memory(len(rows), rows[0].size, block_size, rows[0].dtype)
        return np.stack(rows).astype(weights.dtype, copy=False)


def _prune_globally(
    model: _PrunableModel, mask: PyTree | None, sparsity: float, recomputations: int, lam: float, block: int | None
) -> Pruned:
    """Prune to `sparsity` in `recomputations` steps, each of which ranks the weights of all layers together.

    `mask` marks the weights that an earlier pruning has left, `lam` is the damping of the Fisher matrix, and `block`
    the size of its diagonal blocks. If the run is stopped early, the result has the sparsity that was reached.
    """
    initial_mask = _flatten_mask(model.params, model.is_prunable, mask)
    weight_count = initial_mask.size
    kept_counts = _plan_kept_counts(int(initial_mask.sum()), weight_count, sparsity, recomputations)
    block_size = resolve_block_size(block, weight_count)

    is_jax_model = model.torch_model is None
    if is_jax_model:
        gradient_count = _count_gradients(model.gradients, model.params)
        check_fisher_memory(gradient_count, weight_count, block_size, trees.real_dtype(model.weights))

    # Inside `jit` or `vmap` the steps must form one traced loop. Otherwise the host loop reports progress between them.
    weights = trees.flatten(model.weights)
    if is_jax_model and (is_inside_jax_transform() or is_traced((weights, lam))):
        weights, final_mask = _run_traced(model, weights, initial_mask, kept_counts, lam, block)
        steps = len(kept_counts)
    else:
        weights, final_mask, steps = _run_host_loop(model, weights, initial_mask, kept_counts, lam, block)

    final_sparsity = 1 - int(kept_counts[steps - 1]) / weight_count
    return _attach_status(Pruned(model.rebuild(weights), model.unflatten_mask(final_mask), final_sparsity), steps)


def _run_traced(
    model: _PrunableModel, weights: Array, mask: np.ndarray, kept_counts: np.ndarray, lam: float, block: int | None
) -> tuple[Array, Array]:
    """Take all pruning steps in one compiled loop, and return the weights and their mask.

    Step j leaves `kept_counts[j]` weights. `lam` is the damping of the Fisher matrix, and `block` is its block size.
    """

    def step(state: tuple[Array, Array], plan: tuple[Array, Array]) -> tuple[tuple[Array, Array], None]:
        weights, mask = state
        j, num_kept = plan
        gradients = model.jax_gradients(weights, j)
        return optimal_brain_surgeon_step(weights, mask, gradients, num_kept, lam, block), None

    @jax.jit
    def run(weights: Array, mask: Array) -> tuple[Array, Array]:
        plans = (jnp.arange(len(kept_counts)), jnp.asarray(kept_counts))
        masked_weights = jnp.where(mask, weights, 0)
        final_state, _ = jax.lax.scan(step, (masked_weights, mask), plans)
        return final_state

    return run(weights, mask)


def _run_host_loop(
    model: _PrunableModel,
    weights: Array,
    mask: np.ndarray,
    kept_counts: np.ndarray,
    damping: float,
    requested_block_size: int | None,
) -> tuple[Array, Array, int]:
    """Take the pruning steps in a Python loop that can be interrupted. Step j leaves `kept_counts[j]` weights.

    `damping` is added to the diagonal of the Fisher matrix. `requested_block_size` is the size of that matrix's
    diagonal blocks as the user gave it, which may be None.

    Return the flat weights, their mask, and the number of steps that were completed.
    """
    compiled_gradients = AdaptiveEffortJit(model.jax_gradients)
    block_size = resolve_block_size(requested_block_size, mask.size)

    def step(state: tuple[Array, Array], number: int) -> tuple[Array, Array]:
        """Compute gradients at the current weights, and prune once with the Fisher matrix that they define."""
        weights, mask = state
        j = number - 1  # the host loop counts from 1
        if model.torch_model is None:
            gradients = compiled_gradients(weights, np.int32(j))
        else:
            gradients = model.torch_gradients(weights, j, block_size)
        return _run_pruning_step(weights, mask, gradients, kept_counts[j], damping, requested_block_size)

    def to_params(state: tuple[Array, Array]) -> PyTree:
        """Return the parameters that the user's callback sees."""
        weights, _ = state
        return model.unflatten(weights)

    start = (jnp.where(mask, weights, 0), jnp.asarray(mask))
    loop = run_host_loop("m_fac_prune", start, step, steps=len(kept_counts), get_point=to_params)
    weights, final_mask = loop.state
    return weights, final_mask, loop.step


def _run_pruning_step(
    weights: Array, mask: Array, gradients: Array | np.ndarray, num_kept: int, lam: float, block: int | None
) -> tuple[Array, Array]:
    """Take one pruning step with BLAS where that applies, since it is faster, and otherwise with compiled code."""
    is_one_block_on_cpu = block is None and jax.default_backend() == "cpu"
    has_blas_dtype = gradients.itemsize >= 4  # BLAS has no half precision
    if is_one_block_on_cpu and has_blas_dtype and len(gradients) < num_kept:
        result = prune_step_on_host(np.asarray(weights), np.asarray(mask), np.asarray(gradients), num_kept, float(lam))
        if result is not None:
            return jax.device_put(result)
    return _compiled_pruning_step(weights, mask, gradients, num_kept, lam, block)


def _prune_layerwise(module: Module, pruner: LayerwisePruner, mask: PyTree | None) -> Pruned:
    """Run a layerwise pruner in the host loop, and return a pruned copy of the module."""
    loop = run_host_loop(
        "m_fac_prune", pruner.init(mask), pruner.step, pruner.num_steps, get_point=lambda state: state.weights
    )
    weights, masks = loop.state

    parameters = trainable_parameters(module)
    unpruned_masks = {name: np.ones(parameters[name].shape, bool) for name in parameters if name not in masks}
    pruned = Pruned(copy_with_parameters(module, weights), unpruned_masks | masks, measure_sparsity(masks))
    return _attach_status(pruned, loop.step)


def optimal_brain_surgeon_step(
    weights: Float[Array, " d"],
    mask: Bool[Array, " d"],
    gradients: Float[Array, "m d"],
    num_kept: Count,
    lam: Scalar,
    block: int | None,
) -> tuple[Float[Array, " d"], Bool[Array, " d"]]:
    """Take one step of the optimal brain surgeon: keep the `num_kept` most salient weights, and adjust them.

    The curvature is the Fisher matrix of `gradients` with the damping `lam`, in blocks of size `block`. `mask` is
    True for the weights that are not pruned yet. Return the new weights and their mask.
    """
    if block is None:
        return _remove_least_salient(weights, mask, gradients, num_kept, lam, block)

    # Sort the remaining weights to the front, so that the blocks consist of remaining weights.
    order = jnp.argsort(~mask, stable=True)
    sorted_weights, sorted_mask = _remove_least_salient(
        weights[order], mask[order], gradients[:, order], num_kept, lam, block
    )

    # Undo the sorting.
    new_weights = jnp.zeros_like(sorted_weights).at[order].set(sorted_weights)
    new_mask = jnp.zeros_like(sorted_mask).at[order].set(sorted_mask)
    return new_weights, new_mask


def _remove_least_salient(
    weights: Array, mask: Array, gradients: Array, num_kept: Count, lam: Scalar, block: int | None
) -> tuple[Array, Array]:
    """Remove all but the `num_kept` most salient weights, and return the adjusted weights and their mask.

    `mask` is True for the weights that are not pruned yet. F is the Fisher matrix of `gradients` with the damping
    `lam`, in blocks of `block` consecutive weights.
    """
    inverse_fisher = invert_fisher(jnp.where(mask, gradients, 0), lam, resolve_block_size(block, weights.size))
    inverse_diagonal = inverse_fisher.diagonal()

    # The saliency w_p² / (2 [F⁻¹]_pp) predicts the rise of the loss if the weight w_p is removed.
    saliency = weights**2 / (2 * inverse_diagonal)
    saliency = jnp.where(jnp.isnan(saliency), jnp.inf, saliency)  # Removing a weight with NaN would hide the NaN.

    # Rank 0 is the most salient weight. Weights that are already pruned rank last.
    most_salient_first = jnp.argsort(-jnp.where(mask, saliency, -1), stable=True)
    ranks = jnp.argsort(most_salient_first)
    is_kept = mask & (ranks < num_kept)

    # The kept weights move by F⁻¹ t, where t_p = −w_p / [F⁻¹]_pp for each weight w_p that is removed now.
    t = jnp.where(mask & ~is_kept, -weights / inverse_diagonal, 0)
    return jnp.where(is_kept, weights + inverse_fisher.times(t), 0), is_kept


_compiled_pruning_step = jax.jit(optimal_brain_surgeon_step, static_argnames="block")


def pruning_densities(start: float, end: float, recomputations: int) -> Float[np.ndarray, " n"]:
    """Return the densities after each of n = `recomputations` steps, which fall geometrically from `start` to `end`."""
    check_positive("start", start)
    check_positive("end", end)
    check_count("recomputations", recomputations, 1)
    return start * (end / start) ** (np.arange(1, recomputations + 1) / recomputations)


def _plan_kept_counts(initial_count: int, total: int, sparsity: float, recomputations: int) -> np.ndarray:
    """Return how many of `total` weights are left after each pruning step, if `initial_count` are left now."""
    # The small term keeps a product such as 100 · 0.29 from being rounded down to 28.
    final_count = total - math.floor(total * sparsity + 1e-9 * total)
    if final_count > initial_count:
        raise InputError(
            "sparsity", got=sparsity, expected=f"at least that of the mask, {1 - initial_count / total:.6g}"
        )

    densities = pruning_densities(initial_count / total, final_count / total, recomputations)
    counts = np.round(total * densities).astype(np.int32)
    counts[-1] = final_count
    return counts


# ---- checks of the arguments --------------------------------------------------------------------------------


def _as_real_arrays(params: PyTree) -> PyTree:
    """Convert the parameters to JAX arrays, which must be real and not empty."""
    params = as_arrays(params)
    for leaf in jax.tree.leaves(params):
        if not trees.is_floating(leaf) or jnp.iscomplexobj(leaf) or not jnp.size(leaf):
            raise InputError("params", got=trees.describe_array(leaf), expected="real floating arrays")
    return jax.tree.map(jnp.asarray, params)


def _mark_prunable(params: PyTree, prunable: PyTree | None) -> PyTree:
    """Return a boolean for each leaf that says whether it is pruned. By default matrices and kernels are."""
    if prunable is None:
        prunable = jax.tree.map(lambda leaf: jnp.ndim(leaf) >= 2, params)

    flags = jax.tree.leaves(prunable)
    are_booleans = all(isinstance(flag, bool | np.bool_) for flag in flags)
    matches_params = jax.tree.structure(prunable) == jax.tree.structure(params)
    if not (are_booleans and matches_params and any(flags)):
        raise InputError(
            "prunable", got=prunable, expected="True or False for each leaf of params, and True for one of them"
        )
    return jax.tree.map(bool, prunable)


def _flatten_mask(params: PyTree, is_prunable: PyTree, mask: PyTree | None) -> Bool[np.ndarray, " d"]:
    """Check the user's mask, and return its entries for the prunable weights as one NumPy vector."""
    if mask is None:
        return np.ones(trees.flat_size(eqx.filter(params, is_prunable)), bool)
    if is_traced(mask) or jax.tree.map(jnp.shape, mask) != jax.tree.map(jnp.shape, params):
        raise InputError(
            "mask",
            got=jax.tree.map(trees.describe_array, mask),
            expected="booleans in the shapes of params, not traced",
        )

    leaves = jax.tree.leaves(eqx.filter(mask, is_prunable))
    flat_mask = np.concatenate([np.ravel(np.asarray(leaf, bool)) for leaf in leaves])
    if not flat_mask.any():
        raise InputError("mask", got="no weight that is left", expected="at least one")
    return flat_mask


def _count_gradients(gradients: GradientFunction, params: PyTree) -> int:
    """Trace the user's function `gradients(params, j)`, and return how many gradients it stacks.

    Raise an `InputError` unless its result is a pytree like `params` with one more leading axis, which is not empty.
    """
    expected = "a pytree like params with a leading axis of gradients, at least one"
    try:
        stacked = jax.eval_shape(gradients, params, jnp.int32(0))
    except Exception as error:
        raise InputError(
            "gradients", got=f"a function that fails with {summarize_error(error)}", expected=expected
        ) from error

    leaves = jax.tree.leaves(stacked)
    gradient_count = next((leaf.shape[0] for leaf in leaves if leaf.shape), 0)
    expected_shapes = [(gradient_count, *jnp.shape(leaf)) for leaf in jax.tree.leaves(params)]
    has_structure = jax.tree.structure(stacked) == jax.tree.structure(params)
    has_shapes = [leaf.shape for leaf in leaves] == expected_shapes
    if not (has_structure and has_shapes and gradient_count):
        raise InputError("gradients", got=[trees.describe_array(leaf) for leaf in leaves], expected=expected)
    return gradient_count
