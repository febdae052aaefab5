"""Prune a network to any sparsity: keep the largest weights of all layers together.

With n weights and the sparsity κ, the k = n − round(κ n) of largest |w| are kept, whatever layer they are in:

    mask = |w| > t or among the first ties at t,    t = the k-th largest |w|

That can leave a narrow layer without weights, and then the network returns a constant. So each layer may have a
minimum: one that falls below it keeps its own largest weights, as many as the minimum says, and the others share the
rest.

With calibration `data`, each layer in turn gets the sparse weights W that best reproduce its dense outputs, from its
inputs X in the model as pruned so far:

    minimize ‖R (X Wᵀ − X₀ W₀ᵀ)‖² + λ ‖(W − W₀) D‖²,    D² = diag(XᵀR²X)

The diagonal R scales outlier rows down. Single weights are chosen by ADMM with a gradual mask, and whole units by the
optimal brain surgeon's saliency. A layer keeps its refit only if that wins on held-out rows.

With `speedup`, the time and the harm of narrower layers, fewer attention heads and fewer blocks are measured on the
model. The least harmful combination that is fast enough is refitted, and then distilled from the dense model.

| paper                 | here                         |
|-----------------------|------------------------------|
| κ, target sparsity    | `sparsity`                   |
| MT, minimum threshold | `minimum`                    |
| gradual pruning       | `gradual_pruning`            |

Source: M. Gupta, E. Camci, V. R. Keneta, A. Vaidyanathan, R. Kanodia, C.-S. Foo, W. Min and J. Lin, *Is Complexity
Required for Neural Network Pruning? A Case Study on Global Magnitude Pruning*, 2022 (arXiv 2209.14624); the cubic
schedule of M. Zhu and S. Gupta, 2017 (arXiv 1710.01878). With `data`: the layer-wise problem of E. Frantar and
D. Alistarh, *SparseGPT*, 2023 (arXiv 2301.00774); the scaling of M. Sun, Z. Liu, A. Bair and J. Z. Kolter, 2024 (Wanda,
arXiv 2306.11695); the ADMM of V. Boža, 2024 (arXiv 2401.02938); the removal of units, the choice by harm against
measured time, and the distillation of each token's vectors of E. Kurtic, E. Frantar and D. Alistarh, *ZipLM*, 2023
(arXiv 2302.04089); the removal of units in rounds of falling size of G. Ling, Z. Wang, Y. Yan and Q. Liu, *SlimGPT*,
2024 (arXiv 2412.18110); the dense targets of Y. He, X. Zhang and J. Sun, 2017 (arXiv 1707.06168).

Guarantee: without `data`, of all networks with k weights left it is the nearest one. The count is exact, also with
ties. With `data` the choice is a heuristic, whose cost is measured on held-out batches.

Departures: `minimum` is applied exactly, where the official code repeats a rescaling. The baselines of the paper's
tables are other values of `method`. Embeddings are spared, except with `paper=True`. ZipLM and SlimGPT give each layer
a width of its own; here the layers share one, so that Transformers loads the result. For `speedup`, the abstracts and
summaries of these two were used, not their texts.

Magnitudes are not comparable between layers that are followed by a normalization, so give `data` for a pretrained
model. Otherwise fine-tune after pruning: `masked` keeps what was removed at 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, Unpack, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Int, PRNGKeyArray, PyTree

from ..core import models
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_fraction,
    check_positive,
)
from ..core.models.tensors import import_torch
from ..core.running._job import accepts_run_options
from ..core.running.options import WatchOptions, check_options
from ..parts._ignored import warn_of_ignored_options
from ..parts._paper import check_paper, name_algorithm
from ._pruning.calibrated import prune_with_data
from ._pruning.magnitudes import (
    Scoring,
    build_full_mask,
    count_kept_weights,
    mark_largest,
    prune_by_scores,
    select_prunable_arrays,
)
from ._pruning.network import Batch, Model, Tensor
from ._pruning.result import PrunedLayer, PrunedModel
from ._pruning.speedup import prune_to_speedup
from ._pruning.wrappers import check_plain_weights, has_adapters, prune_with_adapters, strip_module_wrappers

__all__ = ["PrunedLayer", "PrunedModel", "gradual_pruning", "masked", "prune"]

_METHODS = {
    "global": "the largest weights of all layers together",
    "uniform": "the same fraction of the largest in each layer",
    "erk": "more in layers with few inputs and outputs (Erdős–Rényi with kernels)",
    "random": "the same fraction in each layer, at random",
    "snip": "those with the largest |w ∂loss/∂w|",
    "grasp": "those whose removal would lower the gradient most",
}


@accepts_run_options
def prune(
    model: PyTree,
    sparsity: float | None = None,
    *,
    speedup: float | None = None,
    data: Iterable[Batch] | None = None,
    distill: bool | int | None = None,
    pattern: str = "weights",
    method: str = "global",
    minimum: int = 0,
    where: Callable[[str], bool] | None = None,
    x: Batch = None,
    loss: Callable[[Model], Tensor] | None = None,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> PrunedModel:
    """Remove a fraction of a model's weights, or as much as makes it `speedup` times as fast.

    The smallest weights go, or with `data` those that the model's outputs need least.

    **Arguments:**
    - `model`: a `torch.nn.Module`, an Equinox or Flax NNX model, or any pytree of arrays. It is not changed. Without
      `data`, arrays with two axes or more are pruned, but for biases and embeddings. The adapters of PEFT are merged
      first, and a `PeftModel` comes back with new ones and a `save_pretrained` that stores the whole model.
    - `sparsity`: κ, the fraction to remove, from 0 to below 1.
    - `speedup`: in its place, how many times as fast a PyTorch module is to be, on its device and on `data`. It loses
      hidden units, attention heads and whole blocks; a model of Transformers only what its configuration can describe.
    - `data`: calibration batches: a list or loader of tensors, tuples or mappings of keyword arguments. Labels just
      identify logits, and every 16th batch is held out. Each dense or convolutional layer but embeddings, routers
      and the head then loses the fraction κ, and its other weights and its bias are fitted anew.
    - `distill`: whether a PyTorch module is then trained to imitate the dense one, keeping its zeros. An integer gives
      the steps, of one batch each. True, the default with `speedup`, takes one pass over `data`: at most 1,000 steps,
      and at least 64 or two passes.
    - `pattern`: `"weights"`; or with `data`, `"2:4"` (two of every four consecutive input channels, for κ = 0.5) or
      `"units"` (hidden units and inner channels, so that the arrays shrink).
    - `method`: without `data`, `"global"`, or a baseline: `"uniform"`, `"erk"`, `"random"`, `"snip"`, `"grasp"`.
    - `minimum`: the least number of weights that each layer keeps, if it has so many; for methods that choose among all
      layers.
    - `where`: from the path of such an array to whether it is pruned, such as `lambda name: "head" not in name`.
      It replaces the default choice. Units are pruned if it selects the layers that compute them.
    - `x`: an input, to count multiplications too; for a module, a batch of one, or a mapping of keyword arguments.
    - `loss`: `loss(model) -> number`, which `"snip"` and `"grasp"` need.
    - `key`: of `jax.random`, or a seed, for `"random"`.
    - `paper`: whether to insist on global magnitude pruning, embeddings included. It refuses `data`, `speedup` and the
      baselines.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`. With `data`, a step prunes the layers that share
      an input, and the point has the new arrays by name. The search for a speed comes before that, with a step for
      each measurement, and the distillation after it. Without `data` there is one step, whose point has the masks.

    **Returns:** a `PrunedModel` with the pruned copy, its mask, the sizes `before` and `after`, and with `data` its
    `quality` on the held-out batches and its measured `speedup`. A model that looks ruined in any output or class, or
    is slower than was asked for, comes with a warning and without `success`. Without `data` nothing is measured, so
    `success` is false.

    **Raises:** `InputError` for numbers out of range, for a `minimum` that needs more weights than are to be left, for
    a quantized or offloaded model, and where there is nothing to prune.

    **Example:** Half of the weights are removed: the smallest of both layers together.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> model = {"first": jnp.array([[4.0, -0.25], [0.5, 0.125]]), "second": jnp.array([[-3.0, 2.0]])}
    >>> pruned = fl.networks.prune(model, 0.5).model
    >>> print(pruned["first"].ravel(), pruned["second"].ravel())
    [4. 0. 0. 0.] [-3.  2.]
    ```
    """
    check_options(options, WatchOptions)
    check_choice("method", method, _METHODS)
    check_count("minimum", minimum, 0)
    check_choice("pattern", pattern, ("weights", "2:4", "units"))
    reason = "the paper ranks all weights by their magnitudes alone, and refits none"
    check_paper(paper, reason, data=data is not None, speedup=speedup is not None, method=method != "global")
    _check_where(where)
    _check_sparsity_or_speedup(sparsity, speedup, pattern)
    if distill is None:
        distill = speedup is not None
    _check_requirements(model, data, pattern, speedup, distill)
    if data is not None:
        has_method = method != "global"
        warn_of_ignored_options(
            "with `data`", method=has_method, minimum=minimum > 0, x=x is not None, loss=loss is not None
        )

    def prune_plain_model(model: Model, where: Callable[[str], bool] | None) -> PrunedModel:
        """Prune a model that has no adapters, in the way that the arguments ask for."""
        if data is None:
            if paper:
                where = where or (lambda _: True)  # The paper spares no array.
            pruned = prune_by_scores(model, float(sparsity or 0), Scoring(method, loss, key), minimum, where, x)
            return name_algorithm(pruned, f"{method}-pruning")

        later_stages = ("distillation",) if distill else ()
        if speedup is None:
            pruned = prune_with_data(model, float(sparsity or 0), data, pattern, where, distill)
            return name_algorithm(pruned, "unit-pruning" if pattern == "units" else "admm-pruning", *later_stages)
        pruned = prune_to_speedup(model, float(speedup), data, where, distill)
        return name_algorithm(pruned, "unit-pruning", *later_stages)

    if not models.is_torch_module(model):
        return prune_plain_model(model, where)

    # A PyTorch module must not be quantized or offloaded. With data it runs, and so is taken out of wrappers such as
    # those of `torch.compile`.
    check_plain_weights(model)
    module = model if data is None else strip_module_wrappers(model)
    with import_torch().inference_mode(False):  # the distillation needs tensors that autograd accepts
        if has_adapters(module):
            return prune_with_adapters(strip_module_wrappers(module), where, prune_plain_model)
        return prune_plain_model(module, where)


def _check_sparsity_or_speedup(sparsity: float | None, speedup: float | None, pattern: str) -> None:
    """Raise `InputError` unless exactly one of `sparsity` and `speedup` is given, with a value that suits `pattern`."""
    # The goal is a sparsity. The pattern "2:4" keeps two of every four weights, which is always half.
    if speedup is None:
        if sparsity is None:
            raise InputError("sparsity", got=None, expected="the fraction to remove, or `speedup=` with `data=`")
        check_fraction("sparsity", sparsity)
        if pattern == "2:4" and sparsity != 0.5:
            raise InputError("sparsity", got=sparsity, expected="0.5 for the pattern '2:4'")
        return

    # The goal is a speed-up, which itself decides what is removed.
    check_positive("speedup", speedup)
    if speedup <= 1:
        raise InputError("speedup", got=speedup, expected="a factor above 1, such as 2 for half of the time")
    if sparsity is not None:
        raise InputError("sparsity", got=sparsity, expected="None, since `speedup` decides how much is removed")
    if pattern == "2:4":
        raise InputError("pattern", got="'2:4'", expected="none, since `speedup` removes units, heads and blocks")


def _check_requirements(
    model: Model, data: Iterable[Batch] | None, pattern: str, speedup: float | None, distill: bool | int
) -> None:
    """Raise `InputError` for options that need calibration batches or a PyTorch module, where there are none."""
    if not isinstance(distill, bool):
        check_count("distill", distill, 0)
    if speedup is not None or distill:
        option = "`distill`" if speedup is None else "`speedup`"
        if data is None:
            raise InputError("data", got=None, expected=f"calibration batches, which {option} needs")
        if not models.is_torch_module(model):
            raise InputError("model", got=type(model).__name__, expected=f"a torch.nn.Module, which {option} needs")
    if data is None and pattern != "weights":
        raise InputError("data", got=None, expected=f"calibration batches, which the pattern {pattern!r} needs")


def masked(mask: PyTree) -> optax.GradientTransformation:
    """An Optax transformation, chained last, that leaves pruned weights at 0: `mask` is `PrunedModel.mask`.

    **Raises:** `InputError` for anything but boolean arrays.
    """
    leaves = jax.tree.leaves(mask)
    if not leaves or any(getattr(leaf, "dtype", None) != np.dtype(bool) for leaf in leaves):
        raise InputError("mask", got=trees.describe_array(mask), expected="boolean arrays, as in PrunedModel.mask")

    def update(updates: PyTree, state: optax.OptState, params: PyTree | None = None) -> tuple[PyTree, optax.OptState]:
        """Set the updates of the pruned weights to 0."""
        return jax.tree.map(lambda step, is_kept: jnp.where(is_kept, step, 0), updates, mask), state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)


class _Gradual(NamedTuple):
    """The number of `steps`, and the `mask` of the weights that are left."""

    steps: Int[Array, ""]
    mask: PyTree


def gradual_pruning(
    sparsity: float, steps: int, *, every: int = 100, minimum: int = 0, where: Callable[[str], bool] | None = None
) -> optax.GradientTransformation:
    """Build an Optax transformation that prunes a model gradually while it trains.

    Put it last in the chain, as in `optax.chain(optax.adam(1e-3), gradual_pruning(0.9, 1000))`. After step t, the
    fraction of the weights that are 0 is

        sparsity · (1 − (1 − t/steps)³).

    The smallest weights of all layers together are removed.

    **Arguments:**
    - `sparsity`: the final fraction of zeros.
    - `steps`: the step at which that fraction is reached. Afterward the same weights stay 0.
    - `every`: the number of steps after which the removed weights are chosen anew.
    - `minimum`: the least number of weights that each array keeps.
    - `where`: selects the arrays to prune by their path, as in `prune`.

    **Raises:** `InputError` for numbers out of range. `init` raises it if `minimum` needs more weights than are left.
    """
    check_fraction("sparsity", sparsity)
    check_count("steps", steps, 1)
    check_count("every", every, 1)
    _check_where(where)
    check_count("minimum", minimum, 0)

    def init(params: PyTree) -> _Gradual:
        """Begin with all weights, after checking that the final sparsity leaves each layer its minimum."""
        count_kept_weights(select_prunable_arrays(params, where), sparsity, minimum)  # This raises the error if not.
        keep_all = jax.tree.map(lambda a: jnp.ones(jnp.shape(a), bool), params)
        return _Gradual(steps=jnp.zeros((), jnp.int32), mask=keep_all)

    def update(updates: PyTree, state: optax.OptState, params: PyTree | None = None) -> tuple[PyTree, optax.OptState]:
        """Change the updates so that they also set the pruned weights to 0, and choose these anew when that is due."""
        if params is None:
            raise ValueError("gradual_pruning needs the parameters: call update(updates, state, params)")
        arrays = select_prunable_arrays(params, where)
        if not arrays:
            return updates, state

        state = cast(_Gradual, state)

        # Pruned weights are set to 0, and so rank last when the mask is chosen anew.
        step_number = state.steps + 1
        updated = jax.tree.map(lambda x, dx, is_kept: jnp.where(is_kept, x + dx, 0), params, updates, state.mask)

        def choose_mask(mask: PyTree) -> PyTree:
            """Keep the largest updated weights, as many as the cubic schedule allows after this step.

            `arrays` are the prunable parameters, each with its position `leaf_index` among all leaves. The surplus over
            the final number of weights decays cubically to 0.
            """
            total = sum(array.values.size for array in arrays.values())
            final_count = count_kept_weights(arrays, sparsity, minimum)
            surplus = (total - final_count) * (1 - jnp.minimum(1, step_number / steps)) ** 3
            count = final_count + jnp.round(surplus).astype(jnp.int32)

            leaves = jax.tree.leaves(updated)
            weights = [leaves[array.leaf_index] for array in arrays.values()]
            quota = minimum or None  # None turns the minimum off.
            return build_full_mask(mask, arrays, mark_largest(weights, count, quota))

        is_due = ((step_number % every == 0) & (step_number < steps)) | (step_number == steps)
        mask = jax.lax.cond(is_due, choose_mask, lambda mask: mask, state.mask)

        # Optax adds the updates to the parameters, so return the difference to the masked weights.
        masked_updates = jax.tree.map(lambda x, new, is_kept: jnp.where(is_kept, new, 0) - x, params, updated, mask)
        return masked_updates, _Gradual(step_number, mask)

    return optax.GradientTransformation(init, update)


def _check_where(where: object) -> None:
    if where is not None and not callable(where):
        raise InputError("where", got=repr(where), expected="a function from an array's path to whether it is pruned")
