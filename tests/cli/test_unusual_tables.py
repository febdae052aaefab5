"""Files of which `fallline fit` must lose nothing without saying so."""

import json

import numpy as np
import pytest

from fallline.cli import main

ROWS = [(k, 2 * k + 1 + (-1) ** k / 10, k % 3) for k in range(1, 13)]


def join(rows, delimiter="\t"):
    return "".join(delimiter.join(map(str, row)) + "\n" for row in rows)


@pytest.fixture
def fit(tmp_path, capsys):
    def run(text, *options):
        (tmp_path / "run.txt").write_text(text)
        try:
            code = main(["fit", str(tmp_path / "run.txt"), "y ~ a + b*x", *options])
        except SystemExit as end:
            code = end.code
        return code or 0, " ".join("".join(capsys.readouterr()).split())

    return run


@pytest.mark.extended
@pytest.mark.parametrize("cell", ["w" * 2_500_000, '"' + "a, b " * 500_000 + '"'], ids=["plain", "quoted"])
@pytest.mark.parametrize("place", [0, 5])
def test_a_huge_cell_is_read(fit, cell, place):
    rows = [(x, y, cell if k == place else "fine") for k, (x, y, _) in enumerate(ROWS)]
    code, said = fit("x,y,note\n" + join(rows, ","))
    assert code == 0 and "12 rows" in said


@pytest.mark.parametrize("label", ["XYDATA=(X++(Y..Y))", "DATA TABLE= (X++(R..R)), XYDATA", "PEAK TABLE=(XY..XY)"])
def test_a_jcamp_table_with_several_points_in_a_line_is_refused(fit, label):
    code, said = fit(f"##TITLE=film\n##{label}\n{join([(*row, 4) for row in ROWS], ' ')}##END=\n", "--bad-rows", "skip")
    assert code == 2 and "JCAMP-DX" in said


def test_a_jcamp_table_with_one_point_in_a_line_is_read(fit):
    code, said = fit(f"##TITLE=film\n##XYPOINTS=(XY..XY)\n{join([row[:2] for row in ROWS], ', ')}##END=\n")
    assert code == 0 and "12 rows" in said


@pytest.mark.parametrize("mark", ["", "# "])
@pytest.mark.parametrize("delimiter", " ,")
@pytest.mark.parametrize("names", ["xy", "xyuv"])
def test_more_or_fewer_names_than_columns_are_reported(fit, names, delimiter, mark):
    assert f"{len(names)} names" in fit(mark + join([names, *ROWS], delimiter))[1]


def test_every_section_is_offered_as_a_block(fit):
    lag = np.linspace(0.1, 5, 60)
    time = np.linspace(0, 50, 37)
    sections = {
        "[Curve]": [lag, 1 / (1 + lag)],
        "[Raw]": [lag, lag**2, lag + 1, lag + 2, lag + 3],
        "[Trace]\nPoints= 37": [time, 9 + np.cos(time), 9 + np.sin(time)],
        "[Counts]\nWidth= 2.0 us": [np.exp(-np.arange(100) / 20)],
    }
    code, said = fit("\n".join(f"{title}\n{join(np.round(columns, 6).T)}" for title, columns in sections.items()))
    assert code == 2 and "37 rows" in said


@pytest.mark.parametrize(
    "table",
    [
        "XYPOINTS=(XY..XY)\n$$ peaks\n1,2 3,4\n",
        "XYPOINTS=(XY..XY)\n0, 1\n1, 2; 3, 4\n",
        "PEAK TABLE=(XY)\n1,2 3,4\n",
        "XYDATA=\n(X++(Y..Y))\n",
        "XY-DATA=(X++(Y..Y))\n",
    ],
)
def test_a_packed_line_is_refused_wherever_it_stands(fit, table):
    code, said = fit(f"##TITLE=film\n##{table}{join([row[:2] for row in ROWS], ', ')}##END=\n", "--bad-rows", "skip")
    assert code == 2 and "JCAMP-DX" in said


def test_a_jcamp_spectrum_is_fitted_in_the_units_of_its_file(fit):
    labels = "##TITLE=dye\n##XFACTOR=0.1\n##YFACTOR= 1E-3\n##XYPOINTS=(XY..XY)\n"
    code, said = fit(f"{labels}{join([(10 * x, 1000 * y) for x, y, _ in ROWS], ', ')}##END=\n", "--json")
    parameters = json.JSONDecoder().raw_decode(said)[0]["parameters"]
    assert code == 0 and [parameters[name]["value"] for name in "ab"] == pytest.approx([1, 2], abs=0.05)


def test_names_that_are_moved_past_row_labels_are_reported(fit):
    assert "2 names for 3 columns: the first column is taken as labels" in fit(join(["xy", *ROWS]))[1]


def test_a_huge_name_is_shown_in_part(fit):
    code, said = fit(join([("x", "y", "w" * 100_000), *ROWS]))
    assert code == 0 and len(said) < 2000
