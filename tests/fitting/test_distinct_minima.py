"""Which ends of the runs from several starts count as the same curve."""

from types import SimpleNamespace

from fallline.fitting.curve import _distinct


def test_exact_fits_that_differ_by_rounding_are_one_minimum():
    groups = _distinct([SimpleNamespace(value=value) for value in (2.0, 1e-25, 0.0, 2.0 + 1e-9, 1e-3)])
    assert [[run.value for run in group] for group in groups] == [[0.0, 1e-25], [1e-3], [2.0, 2.0 + 1e-9]]
