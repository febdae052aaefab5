"""The rescalings of units are found from gradients, where these are finite."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.parts._unit_scalings import find_rescaling_directions


@pytest.mark.parametrize(("size", "count"), [(1.0, 1), (1e100, 0), (1e200, 0), (np.nan, 0)])
def test_gradients_that_overflow_show_no_rescaling(size, count):
    problem = fl.Objective(lambda x: -x[0] * x[1])
    directions = find_rescaling_directions(problem, jnp.full(2, size), np.random.default_rng(0))
    assert directions.shape == (count, 2)
