"""Whole commands on files as people save them: what they say was read, and the answers that they write."""

import csv
import io
import shlex
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fallline.cli.fit_data import read_columns, read_equation
from fallline.data.images import load_image
from fallline.data.table import read_table

CASES = Path(__file__).parents[1] / "data" / "cases"

pytestmark = pytest.mark.slow


def read_luminance(path):
    return load_image(path, is_color=False)[0]


def read_rgb(path):
    return load_image(path, is_color=True)[0]


def table(path):
    with open(path, newline="", encoding="utf-8-sig") as file:
        return list(csv.reader(file))


def values(result):
    assert result.code == 0, result.err
    return {name: found["value"] for name, found in result.json["parameters"].items()}


@pytest.mark.parametrize(
    ("name", "formula", "b"),
    [
        ("pandas_index.csv", "a*time+b", 100),
        ("names_in_comment.txt", "y = a*x+b", 100),
        ("cp1252.csv", "Höhe = a*Länge+b", 100),
        ("two_theta.csv", "counts = a*2theta+b", 100),
        ("units_row.csv", "y = a*x+b", 100),
        ("hash_ids.csv", "a*x+b", 100),
        ("dates.csv", "y = a*date+b", 400),
    ],
)
def test_the_same_line(name, formula, b, run):
    options = ["--encoding", "cp1252"] if name == "cp1252.csv" else []
    result = run("fit", CASES / name, formula, *options, "--json")
    assert values(result) == pytest.approx({"a": 300, "b": b}) and result.json["read"][0]["rows"] == 8


@pytest.mark.parametrize(
    ("name", "formula", "expected"),
    [
        ("decay.csv", "f(x) = a*e^(−k*x)", {"a": 5.002, "k": 0.699}),
        ("wave.csv", "a*sin(2*π*f*x)", {"a": 2.007, "f": 0.30006}),
    ],
)
def test_constants_are_no_parameters(name, formula, expected, run):
    assert values(run("fit", CASES / name, formula, "--json")) == pytest.approx(expected, abs=6e-4)


def test_dates_in_a_stated_unit_from_a_stated_origin(run):
    said = run("fit", CASES / "dates.csv", "y = a*date+b").out
    assert "date is in days since 2024-03-01" in said
    other = run("fit", CASES / "dates.csv", "y = a*date+b", "--time-unit=weeks", "--time-origin=2024-02-29", "--json")
    assert values(other) == pytest.approx({"a": 2100, "b": 100})


@pytest.mark.parametrize(
    ("name", "formula", "shifted", "parameter", "expected"),
    [
        ("years.csv", "a*exp(b*{})", "(year - 2000)", "b", (0.1975, 0.0012)),
        ("unix_time.csv", "a*{0}^2+b*{0}+c", "(t - 1700000000)", "a", (9.972e-6, 0.025e-6)),
    ],
)
def test_the_advice_for_a_far_origin(name, formula, shifted, parameter, expected, run):
    data = read_table(CASES / name)
    sides = read_equation(formula.format(data.names[0]), data, None, ())
    assert f"with {shifted} the parameters" in str(read_columns(data, *sides, None, None, None).read_summary)
    result = run("fit", CASES / name, formula.format(shifted), "--json")
    found = result.json["parameters"][parameter]
    assert found["value"] == pytest.approx(expected[0], rel=3e-4) and not result.json["read"][0]["notes"]
    assert found["standard error"] == pytest.approx(expected[1], rel=0.05)


def test_a_far_origin_as_it_is(run):
    result = run("fit", CASES / "years.csv", "a*exp(b*year)", "--json")
    found = result.json["parameters"]["b"]
    assert result.code == 0 and "global minimum" not in result.out
    assert found["value"] == pytest.approx(0.1975, abs=0.3 * 0.0012)
    assert found["standard error"] == pytest.approx(0.0012, rel=0.1)


def test_a_formula_that_rounds_as_much_as_the_noise_fits_no_worse_than_the_exact_solution(run):
    t, y = np.loadtxt(CASES / "unix_time.csv", delimiter=",", skiprows=1, unpack=True)
    exact = np.polynomial.Polynomial.fit(t, y, 2).convert().coef[::-1]

    def sum_of_squares(a, b, c):
        return np.sum((a * t**2 + b * t + c - y) ** 2)

    result = run("fit", CASES / "unix_time.csv", "a*t^2+b*t+c", "--json")
    found = result.json["parameters"]
    assert result.code == 0 and "global minimum" not in result.out and "rounding errors" in result.out
    assert sum_of_squares(*(found[name]["value"] for name in "abc")) <= sum_of_squares(*exact)
    assert found["a"]["standard error"] == pytest.approx(0.025e-6, rel=0.1)


def test_standard_errors_pass_through_the_left_side(run, folder):
    x = np.arange(1, 9)
    logs = np.array([3.1, 4.9, 7, 9.1, 10.9, 13, 15.1, 16.9])
    np.savetxt("a.csv", np.c_[x, np.exp(logs), 0.1 * np.exp(logs)], delimiter=",", header="x,y,s", comments="")
    result = run("fit", "a.csv", "log(y) = a*x+b", "--sigma", "s", "--json")
    expected = {"value": np.polyfit(x, logs, 1)[0], "standard error": 0.1 / np.sqrt(42)}
    assert result.json["parameters"]["a"] == pytest.approx(expected)
    assert "propagated to log(y)" in result.json["read"][0]["notes"][0]
    refusals = {"y/x = a*x": "the columns y, x", "log(y) = a*s": "also uses", "sign(y) = a*x": "not finite in line 2"}
    for formula, said in refusals.items():
        refused = run("fit", "a.csv", formula, "--sigma", "s")
        assert refused.code == 2 and said in refused.err


def test_a_comment_of_two_words_leaves_the_names_x_and_y(run, folder):
    (folder / "a.txt").write_text("# my data\n1 3\n2 5.5\n3 7")
    assert values(run("fit", "a.txt", "y = a*x+b", "--json"))["a"] == pytest.approx(2)


def test_standard_input_and_the_command_that_repeats_a_fit(run, monkeypatch):
    def pipe():
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"1;3\n2;-999\n3;7,5\n4;9")))

    pipe()
    first = run("fit", "-", "v = a*u+b", "--missing=-999", "--columns", "u,v", "--no-index", "--json")
    pipe()
    again = run(*shlex.split(first.json["command"])[1:], "--json")
    assert values(first) == values(again) and first.json["rows"] == 3


def test_a_fit_says_what_it_left_out_and_writes_its_numbers(run, folder):
    result = run("fit", CASES / "gap.csv", "y = a*x+b", "--out", "report")
    said = "left out 2 rows, without a value of y: lines 10-11"
    assert "8 rows of the columns x, y" in result.out and said in result.out
    assert "What was read" in (folder / "report/index.html").read_text("utf-8")
    names, a, b = table("report/parameters.csv")
    assert names == ["parameter", "value", "standard error"] and [float(a[1]), float(b[1])] == pytest.approx([300, 100])
    header, *rows = table("report/fitted.csv")
    assert header == ["line", "x", "y", "fitted", "residual", "lower 95%", "upper 95%"]
    line, x, y, fitted, residual, low, high = np.array(rows, float).T
    np.testing.assert_allclose([line, fitted, residual, low + high], [x + 1, 300 * x + 100, y - fitted, 2 * fitted])


def test_text_stays_text(run, folder):
    rows = "\n".join(f"{x},{2 * x + x % 2}" for x in range(6))
    (folder / "a\x1b[2J.csv").write_text(f"\x1b]0;title\x07=x,=cost $_$ 温度\n{rows}", "utf-8")
    result = run("fit", "a\x1b[2J.csv", "a*'=x' + b", "--columns", "=x,=cost $_$ 温度", "--out", "report")
    assert result.code == 0 and "\x1b" not in result.out and "a\\x1b[2J.csv" in result.out
    assert table("report/fitted.csv")[0][1:3] == ["'=x", "'=cost $_$ 温度"]
    assert ">=cost $_$ 温度</text>" in (folder / "report/fit.svg").read_text("utf-8")
    refused = run("fit", "a\x1b[2J.csv", "a*t")
    assert refused.code == 2 and not {"\x1b", "\x07"} & set(refused.err)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
def test_a_forecast_with_its_dates(run, folder):
    shutil.copy(CASES / "newest_first_us.csv", "sales $_$.csv")
    result = run("solve", "forecast", "--data", "sales $_$.csv", "--option", "ahead=1", "--out", "report")
    assert result.code == 0 and "24 rows of the columns sales, date" in result.out
    clean = run("solve", "forecast", "--data", CASES / "sales.csv", "--option", "ahead=1", "--json")
    assert f"step 1: {clean.json['measure']['step 1']}" in result.out
    header, (step, date, *numbers) = table("report/forecast.csv")
    median, low, high = map(float, numbers)
    assert header == ["step", "date", "median", "lower 90%", "upper 90%"] and (step, date) == ("1", "2024-01-01")
    assert low < median < high and f"step 1: {median:.1f}, 90% from {low:.1f} to {high:.1f}" in result.out


@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
def test_certify_reads_the_table_as_the_run_did(run):
    words = ("solve", "forecast", "--data", CASES / "one_column_decimal_comma.csv", "--option", "ahead=1")
    assert "--delimiter none" in run(*words).err
    assert run(*words, "--delimiter", "none", "--out", "report").code == 0
    certified = run("certify", "report")
    assert certified.code == 0 and "(one column, UTF-8, decimal comma): 24 rows" in certified.out
    assert "one that reads a table" in run("solve", "saddle", "--delimiter", "none").err


@pytest.mark.extended
def test_a_completed_table_keeps_its_labels(run):
    result = run("solve", "missing-entries", "--data", CASES / "matrix_row_names.csv", "--option=rank=1", "--out", "r")
    assert result.code == 0 and "12 × 8" in result.out
    given = table(CASES / "matrix_row_names.csv")
    found = table("r/completed.csv")
    assert found[0] == given[0] and [row[0] for row in found] == [row[0] for row in given]
    known = np.genfromtxt(CASES / "matrix.csv", delimiter=",")
    whole = np.array([row[1:] for row in found[1:]], float)
    np.testing.assert_array_equal(whole[~np.isnan(known)], known[~np.isnan(known)])
    np.testing.assert_allclose(whole, np.outer(whole[:, 0], whole[0]) / whole[0, 0], rtol=1e-5)


@pytest.mark.extended
def test_an_index_is_not_learned(run):
    result = run("solve", "clients", "--data", CASES / "clients_pandas_index.csv", "--out", "report")
    assert result.code == 5 and "poor fit" in result.out and "column1 (row labels)" in result.out
    header, *rows = table("report/predictions.csv")
    assert header[:4] == ["line", "client", "label", "predicted"] and rows[0][:3] == ["2", "a", "ill"]
    assert sum(row[-1] == "True" for row in rows) == 24


@pytest.mark.extended
def test_the_recolored_image_is_written(run):
    like = f"like={CASES / 'grey8.png'}"
    assert run("solve", "color-transfer", "--data", CASES / "grey16.png", "--option", like, "--out", "r").code == 0
    np.testing.assert_allclose(read_rgb("r/recolored.png"), read_rgb(CASES / "grey8.png"), atol=0.02)


@pytest.mark.extended
def test_the_recovered_image_is_written_upright(run):
    result = run("solve", "coded-diffraction", "--data", CASES / "upright_by_exif.jpg", "--out", "r")
    assert result.code == 0 and "24 rows and 16 columns" in result.out
    with Image.open("r/recovered.png") as image:
        np.testing.assert_allclose(np.asarray(image) / 65535, read_luminance(CASES / "upright_by_exif.jpg"), atol=1e-4)
