"""Time series, labeled examples and matrices from tables."""

from pathlib import Path

import numpy as np
import pytest

from fallline.core.errors import InputError
from fallline.data.dates import format_dates
from fallline.data.examples import read_examples
from fallline.data.matrices import load_matrix
from fallline.data.series import read_series
from fallline.data.table import read_table

CASES = Path(__file__).with_name("cases")
SALES = np.loadtxt(CASES / "sales.csv", delimiter=",", skiprows=1, usecols=1)


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "a.csv").write_text(text, "utf-8")
        return tmp_path / "a.csv"

    return write


@pytest.mark.parametrize("name", ["sales.csv", "newest_first_us.csv", "total_row.csv", "no_names_dates.csv"])
def test_the_same_months(name):
    series = read_series(read_table(CASES / name))
    np.testing.assert_array_equal(series.values, SALES)
    assert format_dates(series.next_times(2)) == ["2024-01-01", "2024-02-01"] and "absent" not in str(
        series.read_summary
    )


def test_one_column_with_decimal_commas_or_two_columns():
    with pytest.raises(InputError, match="105,2 may be one number.*--delimiter none"):
        read_series(read_table(CASES / "one_column_decimal_comma.csv"))
    series = read_series(read_table(CASES / "one_column_decimal_comma.csv", {"delimiter": "none"}))
    np.testing.assert_array_equal(series.values, SALES)


def test_absent_months_are_counted():
    assert "7 months are absent" in str(read_series(read_table(CASES / "months_absent.csv")).read_summary)


@pytest.mark.parametrize(
    ("text", "following", "note"),
    [
        ("year,v\n2003,3\n2001,1\n2002,2", "2004", "put in this order"),
        ("v,when,note\n3,2024-03-31,a\n2,2024-02-29,b\n1,2024-01-31,c", "2024-04-30", "put in this order"),
        ("Year,Month,v\n2024,Jan,3\n2023,Dec,2\n2023,Nov,1", "2024-02-01", "put in this order"),
        ("year,quarter,v\n2023,3,1\n2023,4,2\n2024,1,3", "2024-04-01", "from 2023-07-01"),
        ("date,v\n45231,1\n45261,2\n45292,3", "2024-02-01", "to 2024-01-01"),
        ("period,v\n202311,1\n202312,2\n202401,3", "2024-02-01", "to 2024-01-01"),
        ("day,clock,v\n2024-01-02,00:00,3\n2024-01-01,23:00,2\n2024-01-01,22:00,1", "2024-01-02 01:00:00", "order"),
        ("date,v\n2024-01-01,1\n2024-01-08,2\n2024-01-15,\n2024-01-22,3", "2024-01-29", "1 week is absent"),
        ("t,v\n0,1\n1,2\n2.6,3", "3.6", "not evenly spaced"),
        ("day,v\n30,1\n31,2\n1,3", "4", "does not order the rows"),
        ("sales\n1\n\n2\n3\n\n", "4", "without a value of sales: line 3"),
        ("sales\n1,0\n2,0\n3,0", "4", "order of the file"),
    ],
)
def test_the_order_and_the_next_time(text, following, note, file):
    series = read_series(read_table(file(text)))
    assert series.values.tolist() == [1, 2, 3]
    assert format_dates(series.next_times(1)) == [following] and note in str(series.read_summary)


def test_a_table_of_times_alone_is_refused(file):
    with pytest.raises(InputError, match="also a column of values"):
        read_series(read_table(file(",date\n0,2024-01-01\n1,2024-01-02")))


def test_weekends_are_no_gaps(file):
    days = np.busday_offset("2024-01-01", np.arange(10))
    series = read_series(read_table(file("date,v\n" + "\n".join(f"{day},1" for day in days))))
    assert format_dates(series.next_times(1)) == ["2024-01-15"] and "absent" not in str(series.read_summary)


def test_a_time_in_two_rows_is_refused(file):
    table = read_table(file("date,v\n2024-01-02,1\n2024-01-01,2\n2024-01-02,3"))
    with pytest.raises(InputError, match="2024-01-02 in lines 2 and 4.*time=false"):
        read_series(table)
    assert read_series(table, time=False).values.tolist() == [1, 2, 3]


@pytest.mark.parametrize("name", ["", "_pandas", "_na_first_row", "_na", "_semicolons", "_row_names"])
def test_the_same_matrix(name):
    found = load_matrix(CASES / f"matrix{name}.csv").entries
    matrix = np.full(found.shape, np.nan)
    matrix[found.rows, found.columns] = found.values
    np.testing.assert_array_equal(matrix, np.genfromtxt(CASES / "matrix.csv", delimiter=","))


@pytest.mark.parametrize(
    ("text", "read", "shape"),
    [
        ("site,2019,2020,2021\na,1,2,3\nb,2,,6", {}, (2, 3)),
        ("country,code,2019,2020\nPeru,PE,1.5,2\nChad,TD,2,", {}, (2, 2)),
        ("sample,400,410,420,430\na,1,2,3,5\nb,2,,6,1", {}, (2, 4)),
        (",u,v,note\n,-,-,\na,1,2,ok\nb,2,,ok", {}, (2, 2)),
        ("0,1,2\n5,,7\n4,8,1", {}, (2, 3)),
        ("1,,3\n,,\n4,,6", {}, (3, 3)),
        ("a,a,b\n1,2,3\n2,4,", {}, (2, 3)),
        ("1,5,6\n2,7,\n3,8,9", {}, (3, 3)),
        ("1,5,6\n2,7,\n3,8,9", {"index": True}, (3, 2)),
        ("id,u,v\n7,1,2\n9,2,\n12,3,6", {}, (3, 2)),
    ],
)
def test_the_shape_of_a_matrix(text, read, shape, file):
    assert load_matrix(file(text), read).entries.shape == shape


def test_a_row_number_is_no_feature():
    clean, indexed = (read_table(CASES / f"clients_{name}.csv") for name in ("noise", "pandas_index"))
    found = read_examples(indexed, "client", "label")
    np.testing.assert_array_equal(found.features, read_examples(clean, "client", "label").features)
    assert "column1 (row labels)" in str(found.read_summary)
    assert read_examples(indexed, "client", "label", ["column1", "noise"]).features.shape == (120, 2)


def test_clients_in_cyrillic_stay_apart():
    table = read_table(CASES / "clients_cp1251.csv", {"encoding": "cp1251"})
    assert set(read_examples(table, "client", "label").clients) == {"север", "запад"}


def test_classes_in_a_rare_spelling_or_missing(file):
    labels = ["ill"] * 10 + ["Ill.", "NA", "", "average", "well", "average"]
    found = read_examples(
        read_table(file("Client,Label,v\n" + "\n".join(f"NA,{x},2.5" for x in labels))), "client", "label"
    )
    assert found.labels.tolist() == ["ill"] * 11 + ["average", "well", "average"]
    assert found.read_summary.rows == 14 and "lines 13-14" in str(found.read_summary)
