"""The imputer keeps the type of each column of a data frame."""

import numpy as np
import pandas as pd
import pytest

from fallline import InputError
from fallline.recovery import LowRankImputer

RANDOM = np.random.default_rng(0)
REGION = RANDOM.choice([10, 20, 70], 200)
RENT = REGION + RANDOM.normal(0, 3, 200)
WORDS = pd.Series(REGION).map({10: "north", 20: "east", 70: "south"})
COLUMNS = [
    pd.Series(REGION, dtype="category"),
    WORDS,
    WORDS.replace("north", "4"),
    WORDS.astype(object),
    WORDS.astype(pd.CategoricalDtype(["west", "south", "east", "north"], ordered=True)),
    pd.Series(REGION > 50, dtype="boolean"),
    pd.Series(REGION > 50, dtype=object),
    pd.Series(REGION > 50).astype("UInt8"),
    pd.Series(REGION > 50).astype("int64[pyarrow]"),
]


@pytest.mark.parametrize("column", COLUMNS, ids=lambda column: str(column.dtype))
def test_a_column_is_filled_with_its_own_values(column):
    table = pd.DataFrame({"kind": column.mask(column.index < 20), "rent": np.float32(RENT), "id": np.arange(200)})
    table.index = np.arange(200) // 2
    filled = LowRankImputer().fit_transform(table)
    pd.testing.assert_frame_equal(filled.iloc[20:], table.iloc[20:])
    assert np.mean(filled.kind.to_numpy()[:20] == column.to_numpy()[:20]) >= 0.85


@pytest.mark.parametrize("origin", [pd.Timedelta(0), pd.Timestamp("2024"), pd.Timestamp("2024", tz="Asia/Tokyo")])
def test_dates_and_durations_are_filled(origin):
    times = origin + pd.Series(pd.to_timedelta(REGION, unit="min"))
    table = pd.DataFrame({"time": times[20:], "rent": RENT}, index=times.index)
    filled = LowRankImputer().fit_transform(table)
    pd.testing.assert_frame_equal(filled[20:], table[20:])
    assert ((filled.time - times).abs() < pd.Timedelta("10min")).all()


def test_new_rows_may_have_other_categories():
    imputer = LowRankImputer().fit(pd.DataFrame({"kind": WORDS, "rent": RENT}))
    new = pd.DataFrame({"kind": pd.Categorical(["west", None, "east"]), "rent": [5, 71, np.nan]})
    filled = imputer.transform(new)
    assert list(filled.kind) == ["west", "south", "east"] and filled.rent[2] == pytest.approx(20, abs=2)
    assert imputer.transform(pd.DataFrame({"kind": [np.nan], "rent": [70]})).kind[0] == "south"


def test_names_are_kept_and_do_not_spoil_the_numbers():
    table = pd.DataFrame({"name": [f"flat {i}" for i in range(200)], "region": REGION, "rent": RENT})
    filled = LowRankImputer().fit_transform(table.assign(rent=table.rent[20:]))
    assert filled.name.equals(table.name) and np.abs(filled.rent - REGION)[:20].max() < 2


def test_indicators_do_not_vouch_for_each_other():
    with pytest.warns(UserWarning, match="no better than by the means"):
        LowRankImputer().fit(pd.DataFrame({"kind": WORDS, "rent": np.sort(RENT)}))


def test_a_word_among_numbers_is_refused():
    with pytest.raises(InputError, match="'rent'"):
        LowRankImputer().fit(pd.DataFrame({"rent": ["1.5", "unknown", "2"], "size": [1, 2, 3]}))


HOURS = np.random.default_rng(0).integers(0, 100, 120) * 24.0
TIMES = pd.Timestamp("2020-02-01", tz="UTC").tz_convert("Europe/Berlin") + pd.to_timedelta(HOURS, unit="h")
DAYS = TIMES.tz_convert(None)
KINDS = {
    "zone": TIMES,
    "arrow": TIMES.astype("timestamp[us, tz=Asia/Tokyo][pyarrow]"),
    "arrow days": pd.Index(DAYS.date, dtype="date32[pyarrow]"),
    "arrow durations": (DAYS - DAYS[0]).astype("duration[s][pyarrow]"),
    "dates": pd.Index(DAYS.date),
    "offsets": pd.Index([pd.Timestamp(time.isoformat()) for time in TIMES], dtype=object),
    "periods": DAYS.to_period("D"),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_time_is_filled_in_its_type_also_into_a_single_row(kind):
    complete = pd.DataFrame({"hours": HOURS, "time": pd.Series(KINDS[kind], dtype=KINDS[kind].dtype)})
    table = complete.assign(time=complete["time"].mask(complete.index < 3))
    imputer = LowRankImputer()
    filled = imputer.fit_transform(table)
    row = imputer.transform(pd.DataFrame([{"hours": HOURS[0], "time": None}]))

    pd.testing.assert_frame_equal(filled[3:], complete[3:])
    assert row["time"].dtype == complete["time"].dtype
    for time in (filled["time"][0], row["time"][0]):
        assert time == complete["time"][0] or abs(time - complete["time"][0]) < pd.Timedelta(minutes=50)


@pytest.mark.parametrize("codes", [("02100", "0815"), ("10115", "80331"), ("1" * 20, "2" * 19), ("007", "12A")])
@pytest.mark.parametrize("dtype", [object, "string"])
def test_codes_stay_codes(codes, dtype):
    is_late = HOURS > 1200
    complete = pd.DataFrame(
        {"hours": HOURS + 9000 * is_late, "code": pd.Series(np.where(is_late, *codes), dtype=dtype)}
    )
    table = complete.assign(code=complete["code"].mask(complete.index < 3))
    pd.testing.assert_frame_equal(LowRankImputer().fit_transform(table), complete)


def test_long_integers_among_objects_keep_their_digits():
    orders = pd.Series([None, *(10**17 + 1 + 1000 * int(hour) for hour in HOURS[1:])], dtype=object)
    filled = LowRankImputer().fit_transform(pd.DataFrame({"hours": HOURS, "order": orders}))
    assert filled["order"][1:].tolist() == orders[1:].tolist() and type(filled["order"][0]) is int


def test_amounts_of_five_digits_are_no_codes():
    """Salaries that are held as text, of which hardly two are equal, are estimated from the other columns."""
    rng = np.random.default_rng(0)
    years = rng.uniform(0, 40, 120)
    salaries = (30_000 + 1500 * years + rng.normal(0, 300, 120)).astype(int)
    table = pd.DataFrame({"years": years, "salary": [None] * 4 + list(map(str, salaries[4:]))})
    filled = LowRankImputer().fit_transform(table)
    np.testing.assert_allclose(filled["salary"][:4].astype(float), salaries[:4], rtol=0.05)


@pytest.mark.filterwarnings("ignore:X. held-out entries")  # The codes say nothing about the rent.
@pytest.mark.parametrize(("name", "first"), [("ZIP", 60601), ("homePostcode", 60601), ("area", 2134)])
def test_postal_codes_that_seldom_repeat_stay_codes(name, first):
    codes = [f"{first + 137 * (row % 150):05}" for row in range(196)]
    filled = LowRankImputer().fit_transform(pd.DataFrame({"rent": RENT, name: [None] * 4 + codes}))
    assert set(filled[name]) == set(codes)
