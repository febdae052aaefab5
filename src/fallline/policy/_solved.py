"""Stop training at a Gymnasium environment's `reward_threshold`, since its steps are costly."""

from __future__ import annotations

from typing import ClassVar

from jaxtyping import Array

from ..core.running.stopping import RunObservation, StoppingRule

__all__ = ["make_reward_threshold_rule", "read_required_reward"]

# The test is repeated and the rewards have heavy tails, so the usual two would stop at a lucky evaluation.
_STANDARD_ERRORS = 4


class _Solved(StoppingRule):
    """Stop when the total reward is clearly above the threshold."""

    needs: ClassVar[frozenset[str]] = frozenset({"total_reward", "uncertainty"})

    threshold: float

    def __call__(self, seen: RunObservation, memory: tuple[()]) -> tuple[Array, tuple[()]]:
        lower_bound = seen.measures["total_reward"] - _STANDARD_ERRORS * seen.measures["uncertainty"]
        return lower_bound >= self.threshold, memory

    def describe(self) -> str:
        return f"reward_threshold({float(self.threshold):g})"


def make_reward_threshold_rule(environment: object) -> StoppingRule | None:
    """Build the rule that stops at the environment's reward threshold. Return None if it declares no threshold."""
    spec = getattr(environment, "spec", None)
    threshold = getattr(spec, "reward_threshold", None)
    return None if threshold is None else _Solved(float(threshold))


def read_required_reward(environment: object) -> float | None:
    """Return the reward threshold, unless a wrapper or another time limit may have put it out of reach."""
    spec = getattr(environment, "spec", None)
    if spec is None or getattr(spec, "reward_threshold", None) is None:
        return None

    import gymnasium

    registered = gymnasium.registry.get(spec.id) or spec
    is_changed = spec.additional_wrappers or spec.max_episode_steps != registered.max_episode_steps
    return None if is_changed else float(spec.reward_threshold)
