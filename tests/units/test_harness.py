"""The harness tells right, flagged and silently wrong answers apart."""

import types
import warnings

import numpy as np
import pytest

from fallline.core.errors import InputError
from units.harness import PLAIN, VARIANTS, Verdict, check, judge

TABLE = np.random.default_rng(0).normal(size=(20, 3))
YEARS = next(variant for variant in VARIANTS if variant.name == "years")


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
@pytest.mark.parametrize("table", [TABLE, TABLE[:, 0], TABLE.reshape(2, 10, 3)], ids=["table", "vector", "stack"])
def test_a_variant_keeps_the_shape_and_can_be_undone(variant, table):
    np.testing.assert_array_equal(np.asarray(variant.given(table)), variant.values(table))
    changed = np.abs(variant.restore(variant.values(table)) - table) > 0.01
    assert changed.sum() == bool(variant.outlier)


def saying(words):
    return lambda: warnings.warn(words, stacklevel=1)


def refusing():
    raise InputError("rows", "an outlier", "none")


@pytest.mark.parametrize(
    ("call", "is_right", "expected"),
    [
        (lambda: 1, True, Verdict.RIGHT),
        (lambda: 1, False, Verdict.SILENTLY_WRONG),
        (lambda: types.SimpleNamespace(success=False), True, Verdict.FLAGGED),
        (lambda: types.SimpleNamespace(warnings=("pass standardize=True",)), False, Verdict.FLAGGED),
        (saying("the units matter"), False, Verdict.FLAGGED),
        (saying("something else"), False, Verdict.SILENTLY_WRONG),
        (refusing, False, Verdict.FLAGGED),
    ],
)
def test_verdicts(call, is_right, expected):
    assert judge(call, lambda _: is_right)[0] is expected


def test_a_flag_suffices_at_everyday_scales_only_where_declared():
    assert check(YEARS, refusing, bool, only_flagged=True) is Verdict.FLAGGED
    for variant, only_flagged in (YEARS, False), (PLAIN, True):
        with pytest.raises(AssertionError, match="only flagged"):
            check(variant, refusing, bool, only_flagged=only_flagged)
