"""Dates and durations become days, and a fit says so."""

import numpy as np
import pytest

import fallline as fl

HOURS = np.array([0, 25, 47, 72], "timedelta64[h]")


@pytest.mark.parametrize(
    ("y", "said"),
    [(HOURS.tolist(), "y counts days;"), (np.datetime64("2020-01-01") + HOURS, "y counts days since 2020-01-01")],
)
def test_the_unit_of_measured_times_is_said_and_saved(y, said, tmp_path):
    found = fl.fit("rate*x", np.arange(4.0), y)
    fl.save(tmp_path / "fit", found)
    assert found.values == pytest.approx([1], abs=0.01)
    assert said in str(found) and said in str(fl.load(tmp_path / "fit"))


def test_months_are_refused_with_advice():
    with pytest.raises(fl.InputError, match=r"timedelta64\[M\].*astype\(int\)"):
        fl.fit(lambda x, rate: rate * x, np.arange(4).astype("timedelta64[M]"), [0, 1.2, 1.9, 3], [1])


def test_dates_keep_their_nanoseconds():
    ticks = np.arange(20)
    dates = np.datetime64("2020-01-01T00:00:00.000000000") + np.timedelta64(100, "ns") * ticks
    fit = fl.fit(lambda x, slope, c: slope * x + c, dates, 3.0 * ticks + 1)
    assert fit.x["slope"] == pytest.approx(3 * 86_400 / 100e-9, rel=1e-6)


def test_dates_in_nanoseconds_may_span_centuries():
    dates = np.array(["1700-01-01", "1950-01-01", "2200-01-01", "2250-01-01"], "datetime64[D]")
    days = (dates - dates[0]).astype(float)
    fit = fl.fit(lambda x, slope: slope * x, dates.astype("datetime64[ns]"), 2 * days)
    assert fit.x["slope"] == pytest.approx(2)
