from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp

from conformance.checks import Case, ticked
from conformance.instances import near_the_saddle
from fallline import policy


def reset(key):
    return jnp.ones(1), ()


def step(key, state, action):
    return jnp.ones(1), state, action % 2, action % 3 == 0


BANDIT = policy.Environment(reset, step, 37, 3)


class Logits(eqx.Module):
    logits: Any

    def __call__(self, observation):
        return self.logits


class Counted(policy.PolicyProblem):
    tick: Any = eqx.field(static=True)

    def __init__(self, tick):
        super().__init__(BANDIT)
        self.tick = tick

    def measure(self, x):
        ticked(self.tick, "value")
        return {**super().measure(x), "value": self.value(x)}

    def episodes(self, x, key, count):
        played = super().episodes(x, key, count)
        if self.tick is not None and count != self.evaluations:
            jax.debug.callback(lambda n: [self.tick("environment_step") for _ in range(n)], played.alive.sum())
        return played


CASE = Case(
    lambda: policy.policy_gradient(0.1),
    lambda: policy.policy_gradient(0.3),
    lambda dtype, tick: Counted(tick),
    lambda dtype: Logits(near_the_saddle(dtype)),
    dtypes=("float64", "float32"),
)

CALLS = {
    policy.Environment: {"reset": reset, "step": step, "actions": 2, "horizon": 3},
    policy.Episodes: None,
    policy.Policy: {"environment": BANDIT},
    policy.PolicyProblem: {"environment": BANDIT},
    policy.as_environment: {"environment": BANDIT},
    policy.normalized_policy_gradient: {"environment": BANDIT, "steps": 0},
    policy.tracked_gradient: {"learning_rate": 0.1},
}
