"""The router of `fallline.transport.expert_router` as a layer of PyTorch, by the sweeps of `transport.sparse_refit`."""

from __future__ import annotations

import math

import numpy as np

from ...core.errors import check_count, check_positive, warn_user
from ...core.models.tensors import Tensor, import_torch, is_tensor
from ...transport.cost_range import EXTREME_RANGE_RATIO, measure_typical_range
from ...transport.expert_router import read_capacity
from ...transport.sparse_plan import distribute_masses
from ...transport.sparse_refit import NUM_PENALTY_SWEEPS, sweep_penalty
from .arguments import as_result, read_tensor

_SAMPLED_TOKENS = 64  # enough to show the range of the ordinary scores


def expert_router(
    scores: Tensor, k: int | None = None, *, gamma: float = 0.1, tolerance: float = 0.01, steps: int = 50
) -> Tensor:
    """Assign tokens to experts with high scores, so that each expert gets at most k tokens (Liu et al. 2023).

    **Arguments:**
    - `scores`, of shape (tokens, experts): how well each expert suits each token. Higher is better. With a leading
      batch axis, each group of tokens is routed on its own.
    - `k`: the capacity of an expert. The default is 1.25 times the mean number of tokens per expert.
    - `gamma`: the strength of the regularization, relative to the range of the scores without extreme ones, such as a
      mask of −1e9. A larger value divides a token's weight among more experts.
    - `tolerance`: the mean deviation of a token's total weight from 1. There is a warning if it is not reached.
    - `steps`: the limit on the number of sweeps over the experts, in each of at most two attempts.

    **Returns:** weights with the shape, dtype and device of `scores`. Each expert has the same total weight, on at most
    k tokens. As in `fallline.transport.expert_router`, the gradient shifts an expert's weight among its chosen tokens,
    and holds the tokens' dual potentials fixed.

    **Raises:** `InputError` for scores and numbers that cannot be used, and a capacity that is too small.
    """
    torch = import_torch()
    gains = read_tensor(
        "scores", scores, (2, 3), "a real tensor of shape (tokens, experts) or (batch, tokens, experts)"
    )
    tokens, experts = gains.shape[-2:]
    k = read_capacity(k, tokens, experts)
    check_positive("gamma", gamma)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)

    gains = torch.stack([_normalize(group) for group in gains.reshape(-1, tokens, experts)])
    weights = _route(gains.detach(), k, float(gamma), tolerance, steps)

    # With tied scores, the first experts can fill their spare places so that no single expert can restore the balance.
    tight_capacity = math.ceil(tokens / experts) + (tokens % experts > 0)
    if _imbalance(weights) > tolerance and tight_capacity < k:
        weights = min(weights, _route(gains.detach(), tight_capacity, float(gamma), tolerance, steps), key=_imbalance)
    if _imbalance(weights) > tolerance:
        warn_user(
            f"expert_router did not converge: the tokens' total weights differ from 1 by more than {tolerance:g} on "
            "average; raise `k`, `steps` or `tolerance`"
        )

    # A chosen token has the weight (gain − threshold) / γ, and the threshold keeps the expert's total fixed.
    is_chosen = weights > 0
    gain_change = is_chosen * (gains - gains.detach())
    threshold_change = gain_change.sum(1, keepdim=True) / is_chosen.sum(1, keepdim=True)
    result = as_result(weights + is_chosen * (gain_change - threshold_change) / gamma, scores)
    return result.to(scores.dtype) if is_tensor(scores) and scores.is_floating_point() else result


def _normalize(scores: Tensor) -> Tensor:
    """Express one group's scores in units of their range, which the gradient holds fixed."""
    constants = scores.detach()
    full_range = float(constants.max() - constants.min())
    sample = constants[:: math.ceil(len(scores) / _SAMPLED_TOKENS)].tolist()
    typical_range = measure_typical_range(-np.array(sample), eps=float(np.finfo(np.float32).eps))
    if not 0 < EXTREME_RANGE_RATIO * typical_range < full_range:
        return scores / (full_range or 1)

    # A term for each token or expert changes no assignment. Without these terms, only masks are far below 0.
    scores = scores - constants.amax(1, keepdim=True)
    scores = scores - scores.detach().amax(0)
    return (scores / typical_range).clamp(min=-EXTREME_RANGE_RATIO)


def _imbalance(weights: Tensor) -> float:
    """Return the mean deviation of a token's total weight from 1, in the worst group."""
    return float((weights.sum(-1) - 1).abs().mean(-1).max())


def _route(gains: Tensor, k: int, gamma: float, tolerance: float, max_sweeps: int) -> Tensor:
    """Let the experts choose their k tokens in turn, with a growing penalty on the tokens' deficits of weight."""
    torch = import_torch()
    groups, tokens, experts = gains.shape
    masses = gains.new_full((groups,), tokens / experts)

    # At first each token is equally attractive to its best expert, if no expert is preferred on average.
    potentials = -(gains - gains.mean(1, keepdim=True)).amax(-1)
    weights = [torch.zeros_like(potentials) for _ in range(experts)]
    deficits = torch.ones_like(potentials)
    for sweep in range(max_sweeps):
        penalty = sweep_penalty(gamma, min(sweep, NUM_PENALTY_SWEEPS))
        for expert, expert_weights in enumerate(weights):
            deficits += expert_weights
            best_scores, chosen = (gains[..., expert] + potentials + penalty * deficits).topk(k)
            expert_weights.zero_().scatter_(1, chosen, distribute_masses(best_scores, masses, gamma + penalty))
            deficits -= expert_weights
        if deficits.abs().mean(-1).max() <= tolerance:
            break
        potentials += penalty * deficits
    return torch.stack(weights, -1)
