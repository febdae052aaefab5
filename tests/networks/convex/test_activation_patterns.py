"""Activation patterns against those of many random units, and against their number in closed form."""

import math

import numpy as np
import pytest

from fallline.core.errors import InputError
from fallline.networks.convex.activation_patterns import count_patterns, list_patterns, sample_patterns

RNG = np.random.default_rng(0)
GRID = np.array([[a, b, 1.0] for a in range(3) for b in range(3)])  # many points on common lines
SIX = np.array([[0, 1, 1.618], [0, 1, -1.618], [1, 1.618, 0], [1, -1.618, 0], [1.618, 0, 1], [1.618, 0, -1]])
REPEATED = np.array([[1.0, 2.0, 0.5], [2.0, 4.0, 1.0], [-1.0, -2.0, -0.5], [0.0, 0.0, 0.0], [1.0, 0.0, 0.0]])


def codes(patterns):
    """Each pattern as a binary number."""
    return np.sort(patterns @ 2 ** np.arange(patterns.shape[1]))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    "inputs",
    [RNG.standard_normal((7, 2)), SIX, RNG.standard_normal((5, 4)), GRID, REPEATED]
    + [np.ones((4, 1)), np.zeros((3, 2)), np.outer([1.0, -2.0, 3.0], [1.0, 1.0, 0.0]), RNG.standard_normal((3, 5))],
    ids=["plane", "space", "four", "grid", "repeated", "one column", "zeros", "rank one", "more columns than rows"],
)
def test_the_list_has_the_patterns_of_random_units(inputs):
    found = list_patterns(inputs)
    drawn = RNG.standard_normal((300_000, inputs.shape[1])) @ inputs.T >= 0
    np.testing.assert_array_equal(codes(found), np.unique(codes(drawn)))
    assert len(found) <= count_patterns(inputs)


def test_the_number_in_general_position():
    inputs = np.column_stack([RNG.standard_normal((40, 2)), np.ones(40)])
    assert count_patterns(inputs) == len(list_patterns(inputs)) == 2 * (1 + 39 + math.comb(39, 2))
    # Neither the units of a column nor those of an example matter.
    scaled = inputs * [1e-6, 1e6, 1] * RNG.uniform(1e-3, 1e3, (40, 1))
    every, again = ({tuple(row) for row in list_patterns(x)} for x in (inputs, scaled))
    assert every == again


def test_too_many_patterns_are_refused_with_their_number():
    with pytest.raises(InputError, match="100 examples with up to 9,902 activation patterns; expected at most 5,000"):
        list_patterns(RNG.standard_normal((100, 3)), most=5000)
    with pytest.raises(InputError, match=r"about 10\^90"):
        list_patterns(np.eye(300))


def test_sampled_patterns_are_different_and_exist():
    inputs = RNG.standard_normal((10, 3)) + [0, 0, 100]
    every = {tuple(row) for row in list_patterns(inputs)}
    drawn = [tuple(row) for row in sample_patterns(inputs, 30, RNG)]
    assert len(drawn) == len(set(drawn)) == 30
    assert set(drawn) <= every
    assert len(sample_patterns(np.eye(2), 30, RNG)) == 4
