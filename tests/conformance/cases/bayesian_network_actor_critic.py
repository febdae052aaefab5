import functools
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np

from conformance.checks import Case, ticked
from fallline import policy


def reset(key):
    return jnp.ones((2, 1)), ()


def step(key, state, action):
    return jnp.ones((2, 1)), state, action[0] + 0.3 * action[1], action[0] == 0


PAIR = policy.Environment(reset, step, 2, 2, agents=2)


class Counted(policy.TeamProblem):
    tick: Any = eqx.field(static=True)

    def __init__(self, tick):
        super().__init__(PAIR)
        self.tick = tick

    def measure(self, x):
        """A stand-in that compiles quickly: it is the solver that is tested here."""
        ticked(self.tick, "value")
        return dict.fromkeys(self.measures, self.value(x))

    def value(self, x):
        return jnp.sum(x.head.layers[-1][1] ** 2)

    def episodes(self, x, key, count, explore=False):
        played = super().episodes(x, key, count, explore)
        if self.tick is not None:
            jax.debug.callback(lambda n: [self.tick("environment_step") for _ in range(n)], played.alive.sum())
        return played


ppo = functools.partial(policy.team_ppo, episodes=4, updates=2, batch_size=8)

CASE = Case(
    lambda: ppo(1e-3),
    lambda: ppo(3e-3, entropy=0),
    lambda dtype, tick: Counted(tick),
    lambda dtype: jax.tree.map(lambda a: a.astype(dtype), policy.TeamPolicy(PAIR, "line", width=7)),
    steps=6,
    copies=1,  # the policy that played is kept while the updates run, in case that they are not finite
    dtypes=("float64", "float32"),
)

CALLS = {
    policy.MarkovGame: {"transitions": np.full((2, 2, 2, 2), 0.5, np.float32), "rewards": [0.0, 1.0]},
    policy.TeamPolicy: {"environment": PAIR},
    policy.TeamProblem: {"environment": PAIR},
    policy.bayesian_network_actor_critic: {"environment": PAIR, "graph": "empty", "steps": 0},
}
