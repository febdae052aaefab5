"""Which ends of the runs from several starts count as the same curve."""

import numpy as np

import fallline as fl


def test_exact_fits_that_differ_by_rounding_are_one_minimum():
    x = np.linspace(0, 5, 20)
    fit = fl.fit("a*exp(-k*x)", x, 3 * np.exp(-0.8 * x))
    assert fit.search.reached > 1 and not any(np.allclose(other, [3, 0.8]) for other in fit.search.others)
