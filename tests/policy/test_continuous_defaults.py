"""The defaults for continuous actions: generalized advantage estimation and a hidden layer."""

import jax
import numpy as np
import pytest

from fallline import InputError
from fallline.policy import Policy, PolicyProblem, normalized_policy_gradient, point_mass, policy_gradient
from fallline.policy.baseline import build_normal_equations, compute_action_weights, compute_observation_statistics


@pytest.mark.extended
@pytest.mark.slow
def test_the_pendulum_is_swung_up():
    """Random actions earn about −1,200, spinning −800, and a policy that balances from most starts more than −300."""
    pytest.importorskip("gymnax")
    run = normalized_policy_gradient("Pendulum-v1", steps=1000, every=500)
    assert run.success and run.measures["total_reward"] > -300


@pytest.mark.extended
@pytest.mark.slow
def test_advantages_tend_to_the_unbiased_weights(x64):
    problem = PolicyProblem(point_mass(), 0.9).with_level(2.0)

    @jax.jit
    def weights(policy):
        played = problem.episodes(policy, jax.random.key(0), 8)
        frame = compute_observation_statistics(problem, played)
        return [
            compute_action_weights(problem, played, build_normal_equations(problem, played, frame), frame, a)
            for a in (None, 1, 0)
        ]

    unbiased, whole, one_step = weights(Policy(problem.environment))
    np.testing.assert_allclose(whole, unbiased, atol=1e-9)
    np.testing.assert_allclose(one_step[:-1], unbiased[:-1] - unbiased[1:], atol=1e-9)


@pytest.mark.parametrize("options", [{"gae_lambda": 1.5}, {"gae_lambda": 0.9, "baseline": False}])
def test_a_bad_lambda_is_named(options):
    with pytest.raises(InputError, match="gae_lambda"):
        policy_gradient(**options)
