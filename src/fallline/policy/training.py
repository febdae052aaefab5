"""Train a policy, and say whether it gained anything."""

from __future__ import annotations

import dataclasses
from typing import Any

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import inputs
from ..core.checkpoints.changed_runs import refuse_if_changed, restart_if_changed, stored_point_like
from ..core.checkpoints.saved_run import SavedRun
from ..core.errors import InputError, is_traced
from ..core.results.result import Quality, Result
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from .rollout import EpisodeProblem, PolicyProblem, measure_greedy_reward
from .units import measure_reward_offset

__all__ = ["Training", "train_policy"]

# standard errors by which the total reward must rise; chance does that in about 1 run of 40
_MIN_GAIN_IN_STANDARD_ERRORS = 2


class Training(Solution, Result):
    """A `Solution` whose `x` is a policy.

    It is a `success` if the total reward rose by more than two standard errors and the run did not diverge. `quality`
    compares that reward with the first policy's. With a `required_reward`, it must exceed that by this margin instead,
    and the policy's most likely actions must reach it too, in 100 new episodes.
    """

    warnings: tuple[str, ...] = eqx.field(static=True, default=())
    required_reward: float | None = eqx.field(static=True, default=None)
    _fails_when_greedy: bool = eqx.field(static=True, default=False)

    @property
    def success(self) -> Any:  # a bool, but an array inside `jit` or `vmap`
        if self.required_reward is None:
            has_learned = self._has_reward_risen
        else:
            margin = _MIN_GAIN_IN_STANDARD_ERRORS * self.measures["uncertainty"]
            has_learned = self.measures["total_reward"] - margin >= self.required_reward
        succeeded = (self.status.code != Ending.DIVERGED) & has_learned & (not self._fails_when_greedy)
        return succeeded if self._is_traced else bool(succeeded)

    @property
    def quality(self) -> Quality | None:
        if self._is_traced or not self._is_recorded:
            return None
        initial_reward = float(self.history["total_reward"][0])
        final_reward = float(self.measures["total_reward"])
        return Quality("total reward", final_reward, initial_reward, "before training", higher_is_better=True)

    @property
    def _is_traced(self) -> bool:
        return is_traced(self.value) or np.ndim(self.value) > 0

    @property
    def _is_recorded(self) -> bool:
        return {"total_reward", "uncertainty"} <= self.history.keys()

    @property
    def _has_reward_risen(self) -> PyTree:
        """Whether the total reward rose by more than the noise of its two measurements explains."""
        if not self._is_recorded:
            return False
        xp = jnp if self._is_traced else np
        gain = xp.asarray(self.measures["total_reward"]) - self.history["total_reward"][..., 0]
        standard_error = xp.hypot(self.history["uncertainty"][..., 0], self.measures["uncertainty"])
        return gain > _MIN_GAIN_IN_STANDARD_ERRORS * standard_error

    def __str__(self) -> str:
        details = Solution.__str__(self)
        has_verdict = "success: " in details
        return details if self._is_traced or has_verdict else self.summary(details)


def train_policy(
    problem: EpisodeProblem,
    policy: PyTree,
    solver: Solver,
    *,
    algorithm: str,
    required_reward: float | None = None,
    **options: Any,
) -> Training:
    """Train a policy, and add a warning to the result if the reward has not clearly risen.

    `algorithm` is the name by which a stored run is known to have changed. `options` are those of `minimize`.

    Raise an `InputError` if even the initial policy's return is not finite.
    """
    checkpoint = options.get("checkpoint")
    refuse_if_changed("policies", checkpoint, "its policy does not standardize the observations")

    def read_policy(saved: SavedRun) -> PyTree:
        weights, rebuild = inputs.split_parameters(policy, name="policy")
        return rebuild(stored_point_like(saved, weights))

    stored_policy = restart_if_changed(algorithm, checkpoint, read_policy)
    if stored_policy is not None:
        policy = stored_policy

    solution = loop.run(problem.with_level(measure_reward_offset(problem.environment)), policy, solver, **options)
    fields = {field.name: getattr(solution, field.name) for field in dataclasses.fields(solution)}
    result = Training(**fields, required_reward=required_reward)
    if is_traced(result.value):
        return result

    # A run that diverges returns its last finite point, so a value that is not finite must be the initial one.
    if not np.isfinite(result.value):
        total_reward = float(result.measures["total_reward"])
        raise InputError(
            "environment", got=f"rewards that sum to {total_reward} before any training", expected="finite rewards"
        )

    if result.success:
        return _check_greedy_actions(problem, result)
    if required_reward is not None:
        warning = f"not clearly solved: the reward threshold is {required_reward:g}; train longer, or add hidden layers"
        return dataclasses.replace(result, warnings=(*result.warnings, warning))
    if result.status.cause:
        return result

    quality = result.quality
    if quality is None:
        warning = "the gain is unknown: record total_reward and uncertainty"
        return dataclasses.replace(result, warnings=(*result.warnings, warning))

    initial_reward, final_reward = quality.baseline, quality.value
    change = f"the total reward went from {initial_reward:.4g} to {final_reward:.4g}"
    warning = f"no clear gain, {change}; try a smaller step size, or more episodes"
    explained_status = dataclasses.replace(result.status, cause=warning)
    return dataclasses.replace(result, status=explained_status, warnings=(*result.warnings, warning))


def _check_greedy_actions(problem: EpisodeProblem, result: Training) -> Training:
    """Withdraw the success of a policy that needs its random actions to reach the required reward."""
    if result.required_reward is None or not isinstance(problem, PolicyProblem):
        return result
    reward = float(measure_greedy_reward(problem, result.x))
    if reward >= result.required_reward:
        return result
    warning = f"the most likely actions earn only {reward:.4g}; sample the actions, or train longer with `stop=None`"
    return dataclasses.replace(result, warnings=(*result.warnings, warning), _fails_when_greedy=True)
