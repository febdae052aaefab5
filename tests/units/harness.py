"""A seeded property test: the same table in other units must give a right answer, or one that says it is not.

    @pytest.mark.slow
    @pytest.mark.parametrize("variant", VARIANTS, ids=str)
    def test_regression(variant):
        rows = variant.values(TABLE)  # float64, for the reference
        check(variant, lambda: regress(variant.given(TABLE), y), lambda fit: error(fit.x, rows) < 1.1 * least(rows))

`TABLE` has columns of about unit spread around 0. All variants have its shape, so that programs compile once.
"""

from __future__ import annotations

import dataclasses
import enum
import re
import warnings
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from fallline.core.errors import InputError

# What a warning or an error must mention to count as naming the cause.
CAUSES = r"unit|scale|standardi[sz]|origin|center|outlier|extreme|precision|condition"
OBSERVERS: list[Callable[..., None]] = []  # each sees (variant, verdict, report): the benchmark counts them
_NARROWED = "64-bit numbers are converted"  # said of every float64 input, so it flags nothing


@dataclasses.dataclass(frozen=True)
class Variant:
    """A change of units, of one entry, or of the container. The last axis of a table holds its columns.

    `factors` and `shifts` are repeated over the columns. With `whole`, values are rounded to integers.
    """

    name: str
    everyday: bool
    factors: tuple[float, ...] = (1.0,)
    shifts: tuple[float, ...] = (0.0,)
    outlier: float = 0.0
    whole: bool = False
    container: str = "array"

    def __str__(self) -> str:
        return self.name

    def scale(self, columns: int) -> np.ndarray:
        """The factor of each column."""
        return np.resize(np.array(self.factors, float), columns)

    def shift(self, columns: int) -> np.ndarray:
        """What is added to each column after its factor."""
        return np.resize(np.array(self.shifts, float), columns)

    def values(self, table: Any) -> np.ndarray:
        """The table in this variant's units, in float64. A vector is one column."""
        rows = np.array(table, np.float64)
        if self.outlier:
            rows.reshape(-1, self._columns(rows))[self.outlier_row(rows), 0] = self.outlier
        rows = rows * self.scale(self._columns(rows)) + self.shift(self._columns(rows))
        return np.round(rows) if self.whole else rows

    def given(self, table: Any) -> Any:
        """`values(table)` as a user passes it: an array of floats or int64, nested lists, or a pandas object."""
        rows = self.values(table).astype(np.int64 if self.whole else np.float64)
        if self.container == "list":
            return rows.tolist()
        if self.container == "frame" and rows.ndim <= 2:
            pandas = pytest.importorskip("pandas")
            if rows.ndim == 1:
                return pandas.Series(rows, name="c0")
            return pandas.DataFrame(rows, columns=[f"c{i}" for i in range(rows.shape[1])])
        return rows

    def restore(self, rows: Any) -> np.ndarray:
        """Rows in this variant's units, such as cluster centers or forecasts, in the units of the plain table."""
        rows = np.asarray(rows, np.float64)
        return (rows - self.shift(self._columns(rows))) / self.scale(self._columns(rows))

    def outlier_row(self, table: Any) -> int:
        """The row whose first entry is the outlier, counted over all axes but the columns."""
        return zlib.crc32(self.name.encode()) % (np.size(table) // self._columns(table))

    @staticmethod
    def _columns(table: Any) -> int:
        return np.shape(table)[-1] if np.ndim(table) > 1 else 1


PLAIN = Variant("plain", True)
VARIANTS = (
    PLAIN,
    Variant("factors to 1e3", True, factors=(1e3, 1.0, 1e-2, 30.0)),
    Variant("years", True, factors=(3.0, 1.0, 1.0, 1.0), shifts=(2020.0, 0.0, 3.0, 0.0)),
    Variant("lists", True, container="list"),
    Variant("integers", True, factors=(100.0,), shifts=(500.0,), whole=True),
    Variant("frame", True, container="frame"),
    Variant("factors 1e-6 to 1e6", False, factors=(1e6, 1e-6, 1.0, 1e3)),
    Variant("factor 1e-6", False, factors=(1e-6,)),
    Variant("factor 1e6", False, factors=(1e6,)),
    Variant("shifts 1e3 to 1e6", False, shifts=(1e6, 1e3, -1e4, 1e5)),
    Variant("shift 1e9", False, shifts=(1e9, 0.0, 0.0, 0.0)),
    Variant("timestamps", False, factors=(1e6, 100, 100, 100), shifts=(3e9, 0, 0, 0), whole=True, container="list"),
    Variant("outlier", False, outlier=1e6),
)
EVERYDAY = tuple(variant for variant in VARIANTS if variant.everyday)
# For costly calls, and those that compile again for integers.
FEW = tuple(v for v in VARIANTS if v.name in ("plain", "factors to 1e3", "years", "factor 1e-6", "factor 1e6"))


class Verdict(enum.Enum):
    """What a call did."""

    RIGHT = "right"
    FLAGGED = "flagged"
    SILENTLY_WRONG = "silently wrong"


def judge(call: Callable[[], Any], is_right: Callable[[Any], Any], *, causes: str = CAUSES) -> tuple[Verdict, str]:
    """Run `call`, and give the verdict with what was said.

    An answer is right if `is_right(result)` and `success` is not false. Otherwise it is flagged if `success` is false,
    or if a warning, an entry of `result.warnings` or an `InputError` matches the regular expression `causes`.
    """
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            result = call()
        except InputError as error:
            if not re.search(causes, str(error), re.IGNORECASE):
                raise
            return Verdict.FLAGGED, str(error)
        said = [str(warning.message) for warning in caught if issubclass(warning.category, UserWarning)]
        said = [words for words in (*said, *getattr(result, "warnings", ())) if _NARROWED not in words]
        report = "; ".join([*dict.fromkeys(said), str(result)[:600]])
        if not np.all(getattr(result, "success", True)):
            return Verdict.FLAGGED, f"success is false; {report}"
        if is_right(result):
            return Verdict.RIGHT, report
    is_named = any(re.search(causes, words, re.IGNORECASE) for words in said)
    return Verdict.FLAGGED if is_named else Verdict.SILENTLY_WRONG, report


def check(
    variant: Variant,
    call: Callable[[], Any],
    is_right: Callable[[Any], Any],
    *,
    only_flagged: bool = False,
    needs_tuning: bool = False,
    causes: str = CAUSES,
) -> Verdict:
    """Fail on a silent wrong answer, and on a flagged one at everyday scales.

    `only_flagged` declares a function whose problem depends on the units, so that a flag is all it can give at
    everyday scales. In the units of the plain table, in any container, it must still be right, unless it
    `needs_tuning`: an update rule that is not expected to reach a tolerance in any units.
    """
    verdict, report = judge(call, is_right, causes=causes)
    for observe in OBSERVERS:
        observe(variant, verdict, report)
    assert verdict is not Verdict.SILENTLY_WRONG, f"silently wrong on {variant}: {report}"
    has_plain_units = (variant.factors, variant.shifts) == (PLAIN.factors, PLAIN.shifts)
    if variant.everyday and not needs_tuning and (has_plain_units or not only_flagged):
        assert verdict is Verdict.RIGHT, f"only flagged on {variant}: {report}"
    return verdict
