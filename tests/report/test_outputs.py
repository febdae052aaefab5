"""Written tables, and the axes and the size of the picture of a fit."""

import csv

import numpy as np
import pytest

from fallline.problems.instance import OutputTable
from fallline.report import figures
from fallline.report import fit as fits
from fallline.report.outputs import write_sheet


def test_a_spreadsheet_runs_no_cell(tmp_path):
    texts = ["=1+1", "+A1", "-A1", "@SUM(A1)", " =1", "-1.5", "Größe"]
    write_sheet(tmp_path / "a.csv", OutputTable(["=name", "y"], [texts, np.array([-1, np.nan, 0.1, 0, 0, 0, 1 / 3])]))
    assert (tmp_path / "a.csv").read_bytes().startswith(b"\xef\xbb\xbf")
    with open(tmp_path / "a.csv", newline="", encoding="utf-8-sig") as file:
        names, numbers = zip(*csv.reader(file), strict=True)
    assert names == ("'=name", "'=1+1", "'+A1", "'-A1", "'@SUM(A1)", "' =1", "-1.5", "Größe")
    assert numbers[1:4] == ("-1.0", "", "0.1") and float(numbers[-1]) == 1 / 3


def picture(x, y):
    line = fits.choose_curve_points(x)
    return fits.FitPlot(("dose (µM)", "response (%)"), x, y, np.ones_like(x), y, line, np.interp(line, x, y), None)


DECADES = np.geomspace(1e-3, 1e3, 13)
EVEN = np.linspace(1, 1000, 13)


@pytest.mark.parametrize(
    ("x", "y", "scales"),
    [
        (DECADES, EVEN, ("log", "linear")),
        (np.append(0, DECADES[1:]), EVEN, ("symlog", "linear")),
        (EVEN, DECADES, ("linear", "log")),
        (DECADES - 1, DECADES - 1, ("linear", "linear")),
    ],
)
def test_an_axis_is_logarithmic_where_the_data_span_decades(x, y, scales, monkeypatch):
    monkeypatch.setattr(fits, "to_svg", lambda figure: figure.axes)
    above, below = picture(x, y).draw()
    assert (above.get_xscale(), above.get_yscale()) == scales
    assert (below.get_xlabel(), above.get_ylabel()) == ("dose (µM)", "response (%)")


@pytest.mark.slow
def test_pictures_of_many_points_are_small():
    steps = np.arange(100_000.0)
    noise = np.random.default_rng(0).normal(size=100_000)
    assert len(picture(steps, noise).draw()) < 500_000
    assert len(figures.draw_history({"step": steps, "value": noise}, None)) < 500_000


def test_negative_numbers_get_no_apostrophe_in_any_notation(tmp_path):
    numbers = ["-1 266,1", "-1\u202f266\u202f000", "-1'266.5", "-3,5\xa0€", "-$ 4", " -2 ", "-1.5D+03"]
    formulas = ["-1 +A1", "-1'!A1", "-1 266+1"]
    write_sheet(tmp_path / "a.csv", OutputTable(None, [numbers + formulas]))
    with open(tmp_path / "a.csv", newline="", encoding="utf-8-sig") as file:
        assert [cell for (cell,) in csv.reader(file)] == numbers + [f"'{formula}" for formula in formulas]
