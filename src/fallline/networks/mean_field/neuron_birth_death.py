"""Birth–death dynamics: hidden units that hurt are removed during training, those that help are copied.

It is an Optax transformation for dense layers in JAX, and has no form for PyTorch.

Solves min E(θ₁, …, θₙ) for a wide layer whose units θᵢ = (cᵢ, yᵢ) enter the output as a sum, f(x) = Σ cᵢ φ(x, yᵢ). The
potential Vᵢ is the derivative of the loss as the fraction of unit i grows. After each step of the user's optimizer

    Vᵢ = n cᵢ ∂E/∂cᵢ,   Ṽᵢ = Vᵢ, or Vᵢ − mean V
    Ṽᵢ > 0: unit i is removed with probability 1 − exp(−ατ Ṽᵢ);   Ṽᵢ < 0: copied with probability 1 − exp(−ατ |Ṽᵢ|)
    too many units: any of them are removed;   too few: any are copied, or new ones with c = 0 are drawn from μ_b

so that there are n again. It is the flow of the distribution μ of the units with a term that moves mass at once:
∂μ/∂t = ∇·(μ ∇V) − α (V − V̄) μ.

| paper          | here                                      |
|----------------|-------------------------------------------|
| c, y           | `Outgoing` axes of `units`, other axes    |
| ατ             | `rate`, over the mean of \\|V\\| at first |
| μ_b            | `prior`                                   |

Source: G. M. Rotskoff, S. Jelassi, J. Bruna and E. Vanden-Eijnden, *Neuron birth-death dynamics accelerates gradient
descent and converges asymptotically*, ICML 2019 (arXiv 1902.01843), Algorithm 1; both schemes after the authors'
notebooks.

Guarantee, for n → ∞ and exact gradients: the loss falls at the rate ∫|∇V|² dμ + α ∫(V − V̄)² dμ, and only global minima
are fixed points. For finite n it fluctuates by the order of 1/√n.

Departures: `rate` is relative to the largest mean of |V| so far, so that the units of the loss do not matter. The unit
with the lowest V is never removed. The optimizer's moments move with each unit, and new units have none.

Use it for wide layers whose training stalls. Copies cannot reach where no unit is: after a bad initialization only new
units help. Gradients of small batches have noisy potentials, which remove good units late in the training: set
`quench`. Where Adam does not stall it is faster alone: on handwritten digits, with 64 units and batches of 32, its loss
after 1000 steps was two thirds of that with births and deaths, and both ended at the same accuracy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, ArrayLike, Bool, Float, Int, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, check_choice, check_count, check_nonnegative
from ...parts._number_types import Scalar
from ...parts._transformations import is_transformation, make_extra_args_transformation
from ...parts.sampling import key_of
from ..units import Outgoing, axes_like, check_axes, count_units, take_units, unit_potentials

__all__ = ["BirthDeathState", "birth_death"]

_VARIANTS = ("clone", "mean", "prior")


class BirthDeathState(NamedTuple):
    """The state of `birth_death`.

    `count` is the number of steps. `births` and `deaths` count the units that were copied and removed for their
    potential V, and `scale` is the largest mean of |V| so far. `inner` is the optimizer's state.
    """

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    births: Int[Array, ""]
    deaths: Int[Array, ""]
    scale: Float[Array, ""]
    key: Array
    inner: optax.OptState


def birth_death(
    optimizer: optax.GradientTransformation,
    units: PyTree,
    *,
    variant: str = "prior",
    rate: float | Array = 0.005,
    quench: int | None = None,
    prior: Callable[[Array], PyTree] | None = None,
    key: int | Array = 0,
) -> optax.GradientTransformationExtraArgs:
    """Make an optimizer also copy and remove hidden units: `birth_death(optax.adam(1e-3), unit_axes(model, x))`.

    **Arguments:**
    - `optimizer`: any Optax transformation that makes whole steps.
    - `units`: for each array the axis of its units, or -1, as `unit_axes` finds them.
    - `variant`: what fills the places of removed units: `"prior"`, new units that change no output yet; `"clone"`,
      copies of others; `"mean"`, the same with the mean of the potentials subtracted.
    - `rate`: how likely a typical unit is copied or removed in one of the first steps.
    - `quench`: the number of the step from which on only the optimizer changes the units: about 3/4 of all.
    - `prior`: a function from a key to parameters whose units are new ones, such as the model's initializer. By default
      they are normal numbers as large as those of the units now.
    - `key`: an integer seed or a JAX PRNG key.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` for other arguments; in `init`, for parameters that do not fit `units`.

    **Example:** Fit |x| with a layer of 32 units, some of which are replaced during training.

    ```pycon
    >>> import equinox as eqx
    >>> import jax
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> X = jnp.linspace(-1, 1, 64)[:, None]
    >>> model = eqx.nn.MLP(1, 1, width_size=32, depth=1, key=jax.random.key(0))
    >>> loss = lambda model: jnp.mean((jax.vmap(model)(X) - abs(X)) ** 2)
    >>> update = fl.networks.birth_death(optax.adam(0.01), fl.networks.unit_axes(model, X[0]), quench=300)
    >>> solution = fl.minimize(loss, model, fl.optimizer(update), steps=500)
    >>> print(f"{loss(model):.2f} -> {solution.value:.2f}")
    0.74 -> 0.00
    ```
    """
    if not is_transformation(optimizer):
        raise InputError(
            "optimizer", got=type(optimizer).__name__, expected="an Optax transformation, such as optax.adam(1e-3)"
        )
    check_axes(units)
    if not any(isinstance(axis, Outgoing) for axis in jax.tree.leaves(units)):
        raise InputError(
            "units", got=repr(units), expected="an Outgoing axis where the next layer reads the units; see unit_axes"
        )
    check_choice("variant", variant, _VARIANTS)
    check_nonnegative("rate", rate)
    if quench is not None:
        check_count("quench", quench, 0)
    if prior is not None and (variant != "prior" or not callable(prior)):
        raise InputError("prior", got=repr(prior), expected='a function from a key to parameters, with variant="prior"')
    wrapped = optax.with_extra_args_support(optimizer)
    first_key = key_of(key, "birth_death")

    def init(params: PyTree) -> BirthDeathState:
        width = count_units(params, axes_like(params, units))
        if width < 2:
            raise InputError("units", got=f"axes of {width} unit", expected="a layer with at least 2")
        if prior is not None:
            _check_prior(prior, first_key, params)

        # Each field is a separate array, so that the state can be donated.
        return BirthDeathState(
            count=jnp.zeros((), jnp.int32),
            births=jnp.zeros((), jnp.int32),
            deaths=jnp.zeros((), jnp.int32),
            scale=jnp.zeros((), jnp.float32),
            key=jnp.copy(first_key),
            inner=wrapped.init(params),
        )

    def update(
        updates: PyTree, state: BirthDeathState, params: PyTree | None = None, **extra: PyTree
    ) -> tuple[PyTree, BirthDeathState]:
        """Take the optimizer's step, and then copy and remove random units according to their potentials."""
        if params is None:
            raise InputError("params", got=None, expected="the parameters: call update(gradient, state, params)")
        axes = axes_like(params, units)

        # `updates` is the gradient. A unit's potential is positive if the loss would fall without that unit. The rates
        # of the events are relative to `scale`, the largest mean magnitude of the potentials so far.
        potentials = unit_potentials(params, updates, axes)
        scale = jnp.fmax(state.scale, jnp.mean(jnp.abs(potentials))).astype(state.scale.dtype)
        steps, optimizer_state = wrapped.update(updates, state.inner, params, **extra)
        next_key, event_key, slot_key, prior_key = jax.random.split(state.key, 4)

        is_active = True if quench is None else state.count < quench
        births, deaths = _draw_births_and_deaths(event_key, potentials, scale, rate, variant, is_active)

        def exchange(steps: PyTree, optimizer_state: optax.OptState) -> tuple[PyTree, optax.OptState]:
            """Return the steps and the optimizer's state after the births and deaths.

            Slot i of the layer gets the unit `source[i]`, or a fresh one if `is_new[i]`.
            """
            source, is_vacant = _assign_slots(slot_key, births, deaths)
            is_new = is_vacant if variant == "prior" else jnp.zeros_like(is_vacant)
            steps = _fold_rearrangement_into_steps(params, steps, axes, source, is_new, prior, prior_key)

            # A copy inherits the optimizer's moments of its source, and a new unit starts with zeros.
            state_axes = _find_state_axes(optimizer_state, params, axes)
            zeros = jax.tree.map(lambda _: 0, optimizer_state)
            return steps, _rearrange_units(optimizer_state, state_axes, source, is_new, zeros)

        has_events = jnp.any(deaths | births)
        steps, optimizer_state = jax.lax.cond(
            has_events, exchange, lambda *unchanged: unchanged, steps, optimizer_state
        )
        return steps, BirthDeathState(
            count=state.count + 1,
            births=state.births + jnp.sum(births, dtype=jnp.int32),
            deaths=state.deaths + jnp.sum(deaths, dtype=jnp.int32),
            scale=scale,
            key=next_key,
            inner=optimizer_state,
        )

    return make_extra_args_transformation(init, update)


def _check_prior(prior: Callable[[Array], PyTree], key: Array, params: PyTree) -> None:
    """Require a prior whose draws have the shapes and dtypes of the parameters."""
    draw = jax.eval_shape(prior, key)
    if trees.shapes_and_dtypes(draw) != trees.shapes_and_dtypes(params):
        got = f"a function that returns {', '.join(map(trees.describe_array, jax.tree.leaves(draw)))}"
        raise InputError("prior", got, expected="one that returns parameters like the model's")


def _draw_births_and_deaths(
    key: Array, potentials: Array, scale: Array, rate: Scalar, variant: str, is_active: Array | bool
) -> tuple[Bool[Array, " n"], Bool[Array, " n"]]:
    """Draw which units are copied and which are removed, with probabilities that grow with |potential| / `scale`.

    Units with a negative potential lower the loss and may be copied. Those with a positive one may be removed.
    """
    excess = potentials - jnp.mean(potentials) if variant == "mean" else potentials
    probabilities = -jnp.expm1(-rate * jnp.abs(excess) / jnp.where(scale > 0, scale, 1))
    has_event = (jax.random.uniform(key, excess.shape) < probabilities) & is_active

    births = has_event & (excess < 0)
    deaths = has_event & (excess > 0) & (potentials > jnp.min(potentials))  # the best unit always survives
    return births, deaths


def _assign_slots(
    key: Array, births: Bool[Array, " n"], deaths: Bool[Array, " n"]
) -> tuple[Int[Array, " n"], Bool[Array, " n"]]:
    """Decide which old unit fills each of the layer's n slots, given those to copy (`births`) and to remove (`deaths`).

    The surviving units and the copies compete for the slots. If they number more than n, some are dropped at random.
    Survivors keep their own slots, and copies take the free slots. Any slots that are left over get random survivors.

    Return the index of the old unit for each slot, and a mask of the slots that were left over.
    """
    n = len(births)
    shuffle_key, fill_key = jax.random.split(key)

    # Candidate i is unit i, and candidate n + i is its copy. Shuffle the candidates, with the existing ones first.
    exists = jnp.concatenate([~deaths, births])
    shuffled_candidates = _shuffle_with_true_first(shuffle_key, exists)

    # Choose the first n in this order. If fewer than n exist, `& exists` drops the rest.
    is_chosen = jnp.zeros(2 * n, bool).at[shuffled_candidates[:n]].set(True) & exists
    keeps_slot = is_chosen[:n]
    is_copied = is_chosen[n:]
    copied_unit_by_slot, gets_copy = _assign_copies_to_free_slots(is_copied, is_free=~keeps_slot)

    # For the slots that are left over, draw among the existing candidates, which come first in the order.
    random_positions = jax.random.randint(fill_key, (n,), minval=0, maxval=jnp.sum(exists))
    random_candidates = shuffled_candidates[random_positions]
    random_units = random_candidates % n  # A copy stands for its original.

    has_survivor_or_copy = keeps_slot | gets_copy

    # A free slot gets its assigned copy, or else a random unit. The last line then restores the survivors' slots.
    unit_if_slot_is_free = jnp.where(has_survivor_or_copy, copied_unit_by_slot, random_units)
    return jnp.where(keeps_slot, jnp.arange(n), unit_if_slot_is_free), ~has_survivor_or_copy


def _shuffle_with_true_first(key: Array, mask: Bool[Array, " n"]) -> Int[Array, " n"]:
    """Return the indices of a mask in random order, with all True entries before all False entries."""
    # True entries get priorities in [1, 2), and False entries get priorities in [0, 1).
    priorities = mask + jax.random.uniform(key, mask.shape)
    return jnp.argsort(priorities, descending=True)


def _assign_copies_to_free_slots(
    is_copied: Bool[Array, " n"], is_free: Bool[Array, " n"]
) -> tuple[Int[Array, " n"], Bool[Array, " n"]]:
    """Give the k-th free slot the k-th unit that is to be copied, as long as there are such units.

    Return for each slot the index of its unit, and whether the slot gets a copy. Both apply only to free slots.
    """
    copied_units = jnp.argsort(~is_copied)  # False sorts first, so this begins with the indices of the copied units.
    free_slot_number = jnp.cumsum(is_free) - 1  # This numbers the free slots 0, 1, 2, and so on.
    return copied_units[free_slot_number], free_slot_number < jnp.sum(is_copied)


def _fold_rearrangement_into_steps(
    params: PyTree,
    updates: PyTree,
    unit_axes_by_leaf: PyTree,
    source_units: Int[Array, " n"],
    is_new: Bool[Array, " n"],
    prior: Callable[[Array], PyTree] | None,
    key: Array,
) -> PyTree:
    """Modify an optimizer's `updates` so that adding them to `params` also copies and replaces hidden units.

    **Arguments:**
    - `unit_axes_by_leaf`: for each array, the axis along which the units lie, or −1 if the array has no units.
    - `source_units`: position i of the layer gets the updated weights of unit `source_units[i]`.
    - `is_new`: marks the positions that get a newly drawn unit instead.
    - `prior`: `prior(key)` draws the new units. If it is None, they get normally distributed weights.
    """
    updated_params = optax.apply_updates(params, updates)
    new_units = _draw_silent_units(key, updated_params, unit_axes_by_leaf, prior)
    target_params = _rearrange_units(updated_params, unit_axes_by_leaf, source_units, is_new, new_units)
    is_replaced = (source_units != jnp.arange(len(source_units))) | is_new

    def redirect(update: Array, weights: Array, target: Array, axis: int) -> Array:
        """Return the update that leads to `target` for the replaced units, and the optimizer's update for the rest."""
        return _replace_units(update, (target - weights).astype(update.dtype), axis, is_replaced)

    return jax.tree.map(redirect, updates, params, target_params, unit_axes_by_leaf)


def _draw_silent_units(
    key: Array, params: PyTree, unit_axes_by_leaf: PyTree, prior: Callable[[Array], PyTree] | None
) -> PyTree:
    """Draw a whole layer of new units with zero outgoing weights, so that they do not change the output yet.

    The weights come from `prior(key)`, or from a normal distribution if `prior` is None.
    """
    draws = _draw_normal_units(key, params, unit_axes_by_leaf) if prior is None else prior(key)

    # The prior may return the same arrays in other containers, so give them the tree structure of the parameters.
    drawn_params = jax.tree.unflatten(jax.tree.structure(unit_axes_by_leaf), jax.tree.leaves(draws))

    def zero_if_outgoing(weights: Array, axis: int) -> Array:
        is_incoming = not isinstance(axis, Outgoing)
        return weights * is_incoming

    return jax.tree.map(zero_if_outgoing, drawn_params, unit_axes_by_leaf)


def _rearrange_units(
    tree: PyTree, unit_axes_by_leaf: PyTree, source_units: Array, is_new: Array, new_units: PyTree
) -> PyTree:
    """Put unit `source_units[i]` into slot i of every array, or the entry of `new_units` where `is_new`."""
    rearranged = take_units(tree, unit_axes_by_leaf, source_units)
    return jax.tree.map(
        lambda old, new, axis: _replace_units(old, new, axis, is_new), rearranged, new_units, unit_axes_by_leaf
    )


def _replace_units(array: Array, replacement: ArrayLike, axis: int, is_replaced: Bool[Array, " n"]) -> Array:
    """Take the marked units along `axis` from `replacement`. An array with the axis −1 has no units."""
    if axis < 0:
        return array
    other_axes = [other for other in range(array.ndim) if other != axis]
    return jnp.where(jnp.expand_dims(is_replaced, other_axes), replacement, array).astype(array.dtype)


def _draw_normal_units(key: Array, params: PyTree, unit_axes_by_leaf: PyTree) -> PyTree:
    """Draw normal weights, each entry with the mean square that it has over the present units."""

    def scale(normal: Array, weights: Array, axis: int) -> Array:
        if axis < 0:
            return weights
        return normal * jnp.sqrt(jnp.mean(jnp.square(weights), axis, keepdims=True))

    return jax.tree.map(scale, trees.normal_like(key, params), params, unit_axes_by_leaf)


def _find_state_axes(state: optax.OptState, params: PyTree, unit_axes_by_leaf: PyTree) -> PyTree:
    """Return a pytree like an optimizer's `state`, with the axis of the hidden units in each array, or −1 for none.

    `unit_axes_by_leaf` has that axis for each of the `params`. An array of the state, such as a moment of Adam,
    inherits a parameter's axis if it has the same shape and its path ends with that parameter's path.
    """
    parameter_by_path = {}
    for (path, leaf), axis in zip(jax.tree.leaves_with_path(params), jax.tree.leaves(unit_axes_by_leaf), strict=True):
        parameter_by_path[path] = (np.shape(leaf), axis)

    def find_axis(path: jax.tree_util.KeyPath, leaf: Array) -> int:
        """Look up the longest ending of `path` that is the path of a parameter."""
        for start in range(len(path) + 1):
            if path[start:] in parameter_by_path:
                shape, axis = parameter_by_path[path[start:]]
                return axis if np.shape(leaf) == shape else -1
        return -1

    return jax.tree.map_with_path(find_axis, state)
