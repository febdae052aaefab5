"""Send tokens to experts with a capacity, by sparsity-constrained optimal transport: for mixtures of experts."""

from __future__ import annotations

import math
from typing import Unpack

import jax
import jax.numpy as jnp
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_count, check_positive, is_traced
from ..core.running._job import accepts_run_options, stop_flags
from ..core.running.options import WatchOptions, check_options
from .cost import costs
from .inputs import to_real_like, to_step_count
from .sparse_dual import Dual
from .sparse_plan import SparsePlan, distribute_masses, gather_costs
from .sparsity_constrained_ot import find_sparse_plan

__all__ = ["expert_router"]

_CAPACITY_FACTOR = 1.25  # the default capacity, in units of the mean number of tokens; the usual value
_SWEEPS = 5  # in which the experts choose again; few, since routing runs in every step of a training
_TOLERANCE = 1e-6  # of the marginal error, about what float32 allows


@accepts_run_options
def expert_router(
    scores: ArrayLike, k: int | None = None, *, gamma: float = 0.1, steps: int = 10, **options: Unpack[WatchOptions]
) -> SparsePlan:
    """Give each expert at most k tokens, so that all tokens have one and the scores are high (Liu et al. 2023).

    **Arguments:**
    - `scores`, of shape (tokens, experts): the higher, the better they suit.
    - `k`: an expert's capacity; by default 1.25 times the mean number of tokens.
    - `gamma`: for scores whose range is 1: the larger, the more a token's weight is divided between experts.
    - `steps`: of the solver for the dual, and at the most as many for the weights of the chosen tokens.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a plan of shape (tokens, experts): expert j reads the tokens `plan.places[j]` and gives them back with
    the weights `plan.entries[j]`; those of a token add up to about 1. `plan.marginal_error` says how nearly they do.

    It can be used inside `jit`, `vmap` and derivatives: the weights of the chosen tokens differentiate in the scores.

    **Raises:** `InputError` for scores and numbers that cannot be used, and a capacity that is too small.
    """
    check_options(options, WatchOptions)
    scores = jnp.asarray(as_floats("scores", scores, "a real array of shape (tokens, experts)", ndim=2))
    tokens, experts = scores.shape
    k = math.ceil(_CAPACITY_FACTOR * tokens / experts) if k is None else k
    check_count("k", k, 1)
    check_positive("gamma", gamma)
    check_count("steps", steps, 1)
    if is_traced(k) or k * experts < tokens:
        raise InputError(
            "k",
            got=trees.describe_array(k) if is_traced(k) else k,
            expected=f"a number of at least {tokens / experts:g}",
        )
    k = min(int(k), tokens)

    # Routing is a transport problem with a row of costs for each expert, of which at most k entries may be used. Each
    # token has the mass 1, and the experts' `masses` share the total equally.
    expert_costs = costs(-scores).T
    masses = jnp.full(experts, tokens / experts, scores.dtype)
    token_masses = jnp.ones(tokens, scores.dtype)

    # The settings are γ, no price for unbalanced marginals, the tolerance, and the step limit. The solver sees only
    # constants, and `span` 0 makes it measure costs in units of their range.
    settings = (to_real_like(gamma * tokens, scores), None, to_real_like(_TOLERANCE, scores), to_step_count(steps))
    constants = jax.lax.stop_gradient((expert_costs, masses, token_masses, *settings))
    problem = Dual(*constants, key=None, span=to_real_like(0.0, scores), k=k, dual=False, batch_size=None)
    solution = find_sparse_plan(problem, problem.run_on_host(), sweeps=_SWEEPS)

    # Attach derivatives to the weights. `distribute_masses` divides an expert's mass among its tokens by their scores,
    # and the scores γ · weight reproduce the weights. Subtracting a zero with the derivative of the costs gives these
    # scores the derivative of the real ones. Unused slots get the score −1, and so keep the weight 0.
    chosen_costs = gather_costs(expert_costs, solution.indices)
    zero_with_derivative = chosen_costs - jax.lax.stop_gradient(chosen_costs)
    equivalent_scores = jnp.where(solution.entries > 0, solution.gamma * solution.entries - zero_with_derivative, -1)
    solution = solution._replace(entries=distribute_masses(equivalent_scores, masses, solution.gamma))
    return SparsePlan(lines=expert_costs, prices=chosen_costs, by_rows=False, **solution._asdict(), **stop_flags())
