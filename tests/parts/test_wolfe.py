"""The line search on parabolas, where the lengths that it must find are known."""

import jax
import numpy as np
import pytest

from fallline.parts._wolfe import wolfe_line_search


def search(minimum, **options):
    def evaluate(length):
        return length, (length - minimum) ** 2, -2 * minimum * length

    return wolfe_line_search(
        0 * minimum, minimum**2, evaluate, lambda t: (t, 2 * (t - minimum) * t), max_trials=20, **options
    )


@pytest.mark.parametrize("run", [search, jax.jit(search)], ids=["NumPy", "JAX"])
@pytest.mark.parametrize(("minimum", "length"), [(1.0, 1), (50.0, 8), (0.1, 0.125), (-1.0, 0)])
def test_doubling_and_bisection(run, minimum, length):
    """The conditions hold from a tenth of the way to the minimum until nearly twice that way."""
    assert run(np.float32(minimum)) == (length, length > 0)


def test_interpolation_finds_the_minimum_of_a_parabola():
    assert search(0.3, is_smooth=True)[0] == pytest.approx(0.3)
