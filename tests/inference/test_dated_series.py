"""Forecasts of series with dates, gaps, long seasons and counts, and of tables of them."""

import numpy as np
import pandas as pd
import pytest

import fallline as fl
from fallline.inference import forecast
from fallline.inference._long_seasons import find_long_periods
from fallline.inference._timeline import index_by_time

NOISE = np.random.default_rng(0).normal(size=1200)
HOURS = pd.date_range("2024-01-01", periods=600, freq="h")
INDEXES = {
    "days": pd.date_range("2024", periods=62),
    "weekdays": pd.bdate_range("2024", periods=62),
    "opening hours": HOURS[(HOURS.hour >= 9) & (HOURS.hour < 15) & (HOURS.day_of_week < 6)][:109],
    "ends of months": pd.date_range("2020", periods=62, freq="ME"),
    "last weekdays": pd.date_range(end="2019-11-30", periods=62, freq="BME"),
    "half months": pd.date_range("2020", periods=62, freq="SME"),
    "months as numbers": pd.date_range("2019-12", periods=62, freq="MS", name="date").strftime("%Y%m").astype(int),
    "days as numbers": pd.date_range("2024", periods=62, name="date").strftime("%Y%m%d").astype(int),
    "quarters": pd.period_range("2000", periods=62, freq="Q"),
    "days into summer": pd.date_range("2024-01-31", periods=62, tz="Europe/Berlin"),
    "hours into winter": pd.date_range("2024-10-26", periods=62, freq="h", tz="Europe/Berlin"),
    "years": pd.Index(np.arange(1950, 2012), name="year"),
    "text": pd.date_range("2024", periods=62, freq="W").astype(str),
}


@pytest.mark.parametrize("index", INDEXES.values(), ids=INDEXES)
def test_a_reversed_series_with_a_gap_continues_after_its_latest_date(index, tmp_path):
    series = pd.Series(5 * np.arange(len(index)) + NOISE[: len(index)], index)
    fl.save(tmp_path / "forecast", forecast(series.iloc[:-2].drop(index[55]).iloc[::-1], 2, lags=1, draws=100))
    found = fl.load(tmp_path / "forecast")
    np.testing.assert_allclose(found.median(), series.iloc[-2:], atol=4)
    assert list(found.to_frame().index.astype(str)) == list(index[-2:].astype(str))
    assert index.astype(str)[-1] in str(found) and "at 1 of" in str(found)


@pytest.mark.parametrize("absent", [86, 83])
def test_an_absent_month_does_not_move_the_peak_of_december(absent):
    months = pd.date_range("2016", periods=93, freq="MS")
    sales = pd.Series(100 + 80 * (months.month == 12) + 2 * NOISE[:93], months)
    np.testing.assert_allclose(
        forecast(sales.drop(months[absent]), 4, draws=200).median(), [100, 100, 180, 100], atol=4
    )


@pytest.mark.parametrize("form", ["%m/%d/%Y", "%d.%m.%Y", "%b %Y"])
def test_dates_as_text_are_sorted(form):
    series = pd.Series(5 * np.arange(30) + NOISE[:30], pd.date_range("2015", periods=30, freq="MS").strftime(form))
    assert forecast(series[::-1], lags=1, draws=100).median() == pytest.approx(150, abs=4)


@pytest.mark.parametrize(("part", "frequency"), [("month", "MS"), ("quarter", "QS")])
def test_years_and_their_parts_make_dates(part, frequency):
    dates = pd.date_range("2015", periods=31, freq=frequency)
    table = pd.DataFrame({"year": dates.year, part: getattr(dates, part), "sales": 5 * np.arange(31) + NOISE[:31]})
    (ahead,) = forecast(table.drop([20, 30])[::-1], lags=1, draws=100).values()
    assert ahead.median() == pytest.approx(150, abs=4) and ahead.to_frame().index[0] == dates[-1]


def test_falling_years_without_a_name_are_sorted():
    series = pd.Series(5 * np.arange(30) + NOISE[:30], range(1990, 2020))
    with pytest.warns(UserWarning, match="read as years"):
        assert forecast(series[::-1], lags=1, draws=100).median() == pytest.approx(150, abs=4)


def test_doubtful_times_are_named():
    with pytest.raises(fl.InputError, match="several values at 2024-01-01"):
        forecast(pd.Series(NOISE[:20], HOURS[:10].repeat(2)))
    with pytest.warns(UserWarning, match="not evenly spaced"):
        forecast(pd.Series(NOISE[:12], HOURS[np.arange(12) ** 2]), lags=1)
    with pytest.warns(UserWarning, match="ends with missing values"):
        assert len(forecast([np.nan, *NOISE[:12], np.nan], lags=1).record) == 12


@pytest.mark.extended
@pytest.mark.slow
def test_hours_without_dates_keep_their_weekend():
    hours = np.arange(5 * 168)
    load = 100 + np.where(hours % 168 < 120, 50, 10) * np.sin(np.pi * hours / 24) ** 2
    found = forecast((load + NOISE[:840])[:-48], 48, draws=200)
    assert found.long_periods == (168,) and np.abs(found.median() - load[-48:]).mean() < 1
    np.testing.assert_allclose(found.std(), 1.1, atol=0.3)


@pytest.mark.parametrize("period", [30, 100, 365.25])
def test_a_second_period_is_found(period):
    t = np.arange(1200)
    y = 3 * (t % 7 == 0) + 3 * np.sin(2 * np.pi * t / period) + NOISE
    assert find_long_periods(y, np.isnan(y), 7, ()) == [period]


def test_noise_and_walks_have_no_long_period():
    for noise in np.random.default_rng(1).normal(size=(15, 500)):
        assert not any(
            find_long_periods(y, np.isnan(y), 1, ()) for y in (noise, noise.cumsum(), noise.cumsum().cumsum())
        )


def test_counts_stay_nonnegative():
    found = forecast(np.random.default_rng(0).poisson(0.5, 80), 3, draws=200)
    assert np.all(found.interval()[0] == 0) and found.rvs(100).min() == found.total().ppf(0.01) == 0
    assert not found.cdf(-0.1).any()


def test_each_column_of_a_table_is_forecast(tmp_path):
    table = pd.DataFrame({"when": HOURS[:20], "a": NOISE[:20], "b": NOISE[20:40]})
    fl.save(tmp_path / "forecasts", forecast(table, 3, lags=1))
    found = fl.load(tmp_path / "forecasts")
    assert list(found) == ["a", "b"] and found.success and list(found.to_frame().index) == list(HOURS[20:23])
    np.testing.assert_array_equal(found.median()[:, 1], forecast(NOISE[20:40], 3, lags=1).median())


DAYS = pd.date_range("2024-03-01 09:00", periods=42, tz="Europe/Berlin")  # Summer time begins on the 31st.
LOCAL_DAYS = DAYS.tz_localize(None)
KINDS = {
    "arrow": LOCAL_DAYS.astype("timestamp[s][pyarrow]"),
    "arrow with a zone": DAYS.astype("timestamp[us, tz=Europe/Berlin][pyarrow]"),
    "arrow days": pd.Index(DAYS.date, dtype="date32[pyarrow]"),
    "arrow text": pd.Index(LOCAL_DAYS.astype(str), dtype="string[pyarrow]"),
    "offsets as text": pd.Index([day.isoformat() for day in DAYS]),
    "offsets in another format": DAYS.strftime("%d.%m.%Y %H:%M %z"),
    "offsets as objects": pd.Index([pd.Timestamp(day.isoformat()) for day in DAYS], dtype=object),
    "objects": pd.Index(DAYS.to_pydatetime(), dtype=object),
    "dates": pd.Index(DAYS.date),
    "categories": pd.CategoricalIndex(DAYS),
    "periods": LOCAL_DAYS.to_period("D"),
    "intervals": pd.IntervalIndex.from_arrays(DAYS, DAYS + pd.Timedelta("1h")),
    "durations": LOCAL_DAYS - LOCAL_DAYS[0],
}


@pytest.mark.parametrize("is_column", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_time_orders_a_series(kind, is_column):
    table = pd.DataFrame({"when": KINDS[kind], "y": 5 * np.arange(42) + NOISE[:42]}).drop([20, 41])[::-1]
    found = forecast(table if is_column else table[["y"]].set_axis(KINDS[kind][table.index]), lags=1, draws=100)["y"]
    assert found.median() == pytest.approx(205, abs=4) and len(found.record) == 41
    label = str(found.to_frame().index[0])
    assert label.startswith("41 days" if kind == "durations" else "2024-04-11")
    assert "09:00" in label or kind in ("arrow days", "dates", "periods", "durations")


def as_weeks(start, count):
    calendar = pd.date_range(start, periods=count, freq="W-MON").isocalendar().astype(int)
    return (100 * calendar["year"] + calendar["week"]).to_numpy()


COUNTERS = {
    "weeks": as_weeks("2021-01-04", 106),
    "weeks after a week 53": as_weeks("2020-06-01", 60),
    "weeks before a week 53": as_weeks("2019-10-07", 66),
    "weeks of two-digit years": as_weeks("2021-06-07", 60) - 200_000,
    "weeks as decimals": as_weeks("2021-06-07", 60) / 100,
    "quarters": np.add.outer(10 * np.arange(2010, 2021), [1, 2, 3, 4]).ravel()[:-3],
    "days of the year": pd.date_range("2020-11-01", periods=90).strftime("%Y%j").astype(int),
    "hours of dates": pd.date_range("2021-01-30", periods=80, freq="h").strftime("%Y%m%d%H").astype(int),
    "half hours": np.add.outer(100 * np.arange(6, 22), [0, 30]).ravel(),
    "plain numbers": np.arange(60, 160),
}


@pytest.mark.parametrize("kind", COUNTERS)
def test_a_counter_has_no_gap_at_its_carry(kind):
    index = pd.Index(COUNTERS[kind], name="week")
    series = pd.Series(5 * np.arange(len(index)) + NOISE[: len(index)], index).iloc[:-2]
    for y in (series, series.drop(index[7])):
        found = forecast(y, 2, lags=1, draws=100)
        assert len(found.record) == len(series) and list(found.times) == list(index)


def test_numbers_of_rows_are_no_times_even_if_they_look_like_years():
    assert forecast(pd.Series(NOISE[:24], np.arange(2000, 2024)), lags=1, draws=100).times is None


def test_a_gap_among_plain_numbers_is_no_carry():
    steps = pd.Index([*range(1, 90), *range(101, 150)], name="step")
    assert len(forecast(pd.Series(NOISE[:138], steps), lags=1, draws=100).record) == 149


def test_columns_of_years_and_weeks_make_times():
    years, weeks = np.divmod(as_weeks("2021-06-07", 41), 100)
    table = pd.DataFrame({"year": years, "week": weeks, "sales": 5 * np.arange(41) + NOISE[:41]})
    (ahead,) = forecast(table[:-1][::-1], lags=1, draws=100).values()
    assert ahead.median() == pytest.approx(200, abs=4) and ahead.times[-1] == 100 * years[-1] + weeks[-1]


def test_local_hours_stay_when_summer_time_begins(tmp_path):
    hours = (DAYS[:30].tz_localize(None).to_numpy()[:, None] + np.arange(3).astype("m8[h]")).ravel()
    series = pd.Series(np.arange(90) + NOISE[:90], pd.DatetimeIndex(hours).tz_localize("Europe/Berlin"))
    fl.save(tmp_path / "forecast", forecast(series, 3, lags=1, draws=100))
    times = fl.load(tmp_path / "forecast").to_frame().index
    assert times.hour.tolist() == [9, 10, 11] and str(times.tz) == "Europe/Berlin"

    months = pd.date_range("2020-01-01 09:30", periods=31, freq="MS")
    assert forecast(pd.Series(NOISE[:30], months[:30]), lags=1, draws=100).times[-1] == months[-1]


@pytest.mark.parametrize(
    "index",
    [
        HOURS[:24].time,
        pd.Index(np.arange(24) % 12 + 1, name="month"),
        [f"FY{year}" for year in range(2000, 2024)],
        as_weeks("2021-10-04", 24)[::-1],
        pd.date_range("2023-10-20", periods=24).strftime("%Y%m%d").astype(int)[::-1],
        1_700_000_000 - 60 * np.arange(24),
        pd.date_range("2023-10-20", periods=24).strftime("%b %d"),
        [*HOURS[:23].astype(str), "soon"],
        pd.MultiIndex.from_product([["north"], HOURS[:24]]),
    ],
)
def test_an_index_that_only_looks_like_time_gets_a_warning(index):
    with pytest.warns(UserWarning, match="not understood as times"):
        forecast(pd.Series(NOISE[:24], index), lags=1, draws=100)


@pytest.mark.parametrize("kind", [int, str])
@pytest.mark.parametrize(("name", "form"), [("date", "%Y%m%d"), ("week", "%G%V")])
def test_a_column_of_times_as_digits_is_the_index(name, form, kind):
    times = pd.date_range("2021-10-04", periods=40, freq="W-MON").strftime(form).astype(kind)
    table = pd.DataFrame({name: times, "y": np.arange(40) + 0.2 * NOISE[:40]})
    result = forecast(table[::-1], lags=1, draws=100)
    assert list(result) == ["y"] and result.median().item() == pytest.approx(40, abs=1)


@pytest.mark.parametrize(
    ("name", "first", "step"),
    [
        ("sales_per_week", 19_000, -50),
        ("SalesPerWeek", 202_152, -1),
        ("units/week", 202_152, -1),
        ("sales_last_week", 190_000, -500),
        ("day_sales", 19_000, -50),
        ("step count", 2_000_000, -5000),
    ],
)
def test_a_falling_quantity_is_no_time(name, first, step):
    table = pd.DataFrame({name: first + step * np.arange(40), "y": NOISE[:40]})
    pd.testing.assert_frame_equal(index_by_time(table), table)


@pytest.mark.parametrize("name", ["yearweek", "iso_week", "SalesWeek", "week_id"])
def test_weeks_may_have_a_longer_name(name):
    table = pd.DataFrame({name: as_weeks("2021-10-04", 40), "y": NOISE[:40]})
    assert index_by_time(table).index.name == name


@pytest.mark.parametrize("time", ["index", "column", "years", "none"])
def test_measured_durations_do_not_order_a_table(time):
    waits = pd.to_timedelta(np.random.default_rng(0).permutation(40), unit="s")
    table = pd.DataFrame({"wait": waits, "y": np.arange(40) + 0.3 * NOISE[:40]})
    tables = {
        "index": table.set_axis(HOURS[:40]).assign(copied=HOURS[:40], shipped=HOURS[0] + waits),
        "column": table.assign(when=HOURS[:40]),
        "years": table.assign(year=1980 + np.arange(40)),
        "none": table,
    }
    with pytest.warns(UserWarning, match="the times in wait(, shipped)? are ignored"):
        assert forecast(tables[time], lags=1, draws=100).median().item() == pytest.approx(40, abs=2)


def test_an_index_of_dates_yields_to_true_dates_but_not_to_text():
    table = pd.DataFrame({"when": HOURS[:40], "y": np.arange(40) + 0.3 * NOISE[:40]}).set_axis(HOURS[:40][::-1])
    assert forecast(table, lags=1, draws=100).median().item() == pytest.approx(40, abs=2)
    with pytest.warns(UserWarning, match="the times in when are ignored"):
        assert forecast(table.astype({"when": str}), lags=1, draws=100).median().item() == pytest.approx(-1, abs=2)


@pytest.mark.parametrize("is_index", [False, True])
def test_dates_that_only_describe_the_rows_do_not_order_them(is_index):
    shipped = HOURS[np.random.default_rng(0).permutation(40)]
    columns = {"shipped": shipped, "exported": HOURS[0], "sold": HOURS[:40], "y": np.arange(40) + 0.3 * NOISE[:40]}
    table = pd.DataFrame(columns).set_index("sold") if is_index else pd.DataFrame(columns)
    with pytest.warns(UserWarning, match="the times in shipped, exported are ignored"):
        assert forecast(table, lags=1, draws=100).median().item() == pytest.approx(40, abs=2)
