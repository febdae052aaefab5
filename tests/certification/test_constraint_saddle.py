"""The curvature along a constraint counts in all coordinates that no bound holds."""

import jax.numpy as jnp
import numpy as np

import fallline as fl


def test_the_top_of_a_circle_is_no_minimum_of_the_height(x64):
    def certified(point):
        return fl.certify(lambda x: x[1], np.array(point), constraints=lambda x: jnp.sum(x**2) - 1)

    assert certified([0.0, 1.0]).verdict is fl.Verdict.STRICT_SADDLE
    assert certified([0.0, -1.0]).verdict is fl.Verdict.LOCAL_MINIMUM
