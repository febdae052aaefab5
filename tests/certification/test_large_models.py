"""`certify` of points with many large arrays, as networks have."""

import tracemalloc

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

pytestmark = pytest.mark.slow
BOWL = fl.Objective(lambda x: ((jnp.stack(x) - 2) ** 2).mean())


def test_the_memory_does_not_grow_with_the_number_of_arrays():
    x = list(np.ones((60, 20_000), np.float32))
    fl.certify(BOWL, x, key=0, max_hvp=20)  # compiles
    tracemalloc.start()
    try:
        found = fl.certify(BOWL, x, key=0, max_hvp=20)
        copies = tracemalloc.get_traced_memory()[1] / sum(array.nbytes for array in x)
    finally:
        tracemalloc.stop()
    assert found.verdict is fl.Verdict.NOT_STATIONARY and copies < 10


def test_a_minimum_passes_the_first_test():
    assert fl.certify(BOWL, list(np.full((10, 21_000), 2, np.float32)), key=0, max_hvp=40).is_minimum
