"""How many programs exact training solves, and how many are compiled for linear pieces."""

import math

import numpy as np
import pytest

from conformance.checks import compilations
from fallline import InputError
from fallline.networks import exact_train, linear_pieces


def test_the_refusal_of_exact_training_has_the_number_of_programs():
    """A unit is active on one of the 119 half-lines that hold some of 60 points, and has one of two signs."""
    with pytest.raises(InputError, match=f"which take {math.comb(2 * 119 + 2, 3):,} convex programs"):
        exact_train(np.arange(60.0), np.ones(60), 3)


def test_similar_numbers_of_pieces_share_a_compiled_program():
    layers = [(np.ones((3, 1)), -np.array([1.0, 2.0, 3.0])), (np.ones((1, 3)), None)]
    assert len(linear_pieces(layers, [0.0], [1.5])) == 2
    with compilations() as found:
        assert len(linear_pieces(layers, [0.0], [2.5])) == 3
    assert not found
