"""`fit`: parameters and errors that are known in closed form, and bad input."""

import json

import numpy as np
import pytest

from fallline.data.table import read_table

X = np.arange(12.0)
WAVE = 0.1 * np.array([1, -1, 0.5, -0.5, 2, -2, 1, 0, -1, 0.5, 0, -0.5])


def write(path, head, *columns):
    rows = [",".join(f"{value:.17g}" for value in row) for row in zip(*columns, strict=True)]
    path.write_text("\n".join([head, *rows]))


def test_a_line_with_known_errors(run, folder):
    """The weighted regression line, its standard errors and χ² from the normal equations."""
    sigma = 0.1 + 0.01 * X
    y = 2 + 3 * X + WAVE
    write(folder / "line.csv", "x,y,err", X, y, sigma)
    result = run("fit", "line.csv", "a + b*x", "--sigma", "err", "--out", "report", "--json")
    assert result.code == 0
    design = np.stack([np.ones(12), X], axis=1) / sigma[:, None]
    covariance = np.linalg.inv(design.T @ design)
    best = covariance @ design.T @ (y / sigma)
    found = result.json["parameters"]
    assert [found[name]["value"] for name in "ab"] == pytest.approx(best, rel=1e-9)
    assert [found[name]["standard error"] for name in "ab"] == pytest.approx(np.sqrt(np.diag(covariance)), rel=1e-9)
    assert result.json["measures"]["χ²"] == pytest.approx(np.sum((y / sigma - design @ best) ** 2), rel=1e-9)
    assert json.loads((folder / "report" / "fit.json").read_text()) == result.json
    page = (folder / "report" / "index.html").read_text()
    assert "y = a + b*x" in page and "95% confidence band" in page and "No parameters fit better" in page


def test_a_decay_needs_no_start(run, folder):
    """Exact data in odd units: x in thousands, y in millionths. Columns are found by their names."""
    x = 1000 * X
    write(folder / "decay.csv", "number,time (s),signal", X, x, 3e-6 * np.exp(-x / 2500) + 1e-6)
    result = run("fit", "decay.csv", "signal = a*exp(-time_s/tau) + c", "--json")
    assert result.code == 0
    values = {name: found["value"] for name, found in result.json["parameters"].items()}
    assert values == pytest.approx({"a": 3e-6, "tau": 2500, "c": 1e-6}, rel=1e-6)
    assert result.json["verdict"] == "global minimum"


@pytest.mark.slow
def test_a_wave_from_a_bad_start_and_from_many(run, folder):
    """From one start the fit ends at a worse minimum, which stands only with --local, and with a warning."""
    x = np.linspace(0, 12, 60)
    write(folder / "wave.csv", "x,y", x, 2 * np.sin(1.7 * x) + np.resize(WAVE, 60))
    bad = run("fit", "wave.csv", "a*sin(w*x) + c", "--start", "a=1,w=4,c=0", "--local")
    assert "local minimum" in bad.out and "One start was tried: others may lead to a better fit" in bad.out
    assert "warning: neighboring residuals are correlated" in bad.out
    good = run("fit", "wave.csv", "a*sin(w*x) + c", "--start", "a=1,w=4,c=0")
    assert "starts were tried" in good.out and "none to a better one" in good.out
    w = next(line.split()[1] for line in good.out.splitlines() if line.startswith("  w"))
    assert float(w) == pytest.approx(1.7, abs=0.01)
    assert "another minimum: R²" in good.out


TABLES = {
    "semicolons": "x;y\n0,5;1\n1,5;-2e3\n",
    "tabs": "x\ty\n0,5\t1\n1,5\t-2e3",
    "blanks": "\ufeff# made by hand\n\n0.5 1\n1.5  -2e3\n",
    "no names": "0.5,1\n1.5,-2e3",
}


@pytest.mark.parametrize("text", TABLES.values(), ids=TABLES)
def test_tables_as_programs_write_them(text, folder):
    (folder / "table.txt").write_text(text)
    table = read_table(folder / "table.txt")
    assert table.names == ["x", "y"]
    assert table.numbers("x").tolist() == [0.5, 1.5]
    assert table.numbers("y").tolist() == [1, -2000]


FILES = {
    "good.csv": "x,y,s\n1,2,1\n2,3,1\n3,5,0\n4,4,1\n",
    "empty.csv": "",
    "head.csv": "x,y\n",
    "text.csv": "x,y\n1,2\n2,oops\n3,4\n",
    "inf.csv": "x,y\n1,2\n2,inf\n3,4\n",
    "gaps.csv": "x,y\n1,\n2,NA\n",
    "ragged.csv": "x,y\n1,2\n2\n",
    "twice.csv": "x,x\n1,2\n",
}
LINE = ("good.csv", "a*x + b")
BAD = {
    "no file": (("none.csv", "a*x"), ["DATA", "none.csv", "No such file"]),
    "empty file": (("empty.csv", "a*x"), ["DATA", "empty.csv without data"]),
    "names only": (("head.csv", "a*x"), ["DATA", "head.csv without data"]),
    "text in a column": (("text.csv", "a*x"), ["DATA", "'oops' in column y, line 3"]),
    "infinity": (("inf.csv", "a*x"), ["DATA", "'inf' in column y, line 3"]),
    "only gaps": (("gaps.csv", "y = a*x"), ["DATA", "without a complete row"]),
    "short line": (("ragged.csv", "a*x"), ["DATA", "line 3: 1 cells", "expected 2"]),
    "two columns of a name": (("twice.csv", "a*x"), ["DATA", "two columns x"]),
    "few rows": (("good.csv", "a+b*x+c*x^2+d*x^3+e*x^4"), ["DATA", "4 rows", "5: a, b, c, d, e"]),
    "no column": (("good.csv", "a*t"), ["FORMULA", "without a column", "x, y, s"]),
    "a column in capitals": (("good.csv", "a*X^2+b*x+c"), ["FORMULA", "'X'", "not the column x"]),
    "no dates": ((*LINE, "--time-unit", "days"), ["--time-unit", "a column of dates"]),
    "no parameter": (("good.csv", "2*x"), ["FORMULA", "without a parameter"]),
    "unknown column": (("good.csv", "z = a*x"), ["FORMULA, left of '='", "'z'", "s, x, y"]),
    "nothing left to fit": (("good.csv", "a*x + y + s"), ["FORMULA", "all columns"]),
    "a logarithm of nothing": (("good.csv", "log(y - 2) = a*x"), ["FORMULA", "'log(y - 2)'", "line 2"]),
    "nowhere defined": (("good.csv", "a*log(x - 9)"), ["FORMULA", "no finite value"]),
    "no errors": ((*LINE, "--sigma", "s"), ["--sigma", "0 in column s, line 4", "above 0"]),
    "unknown errors": ((*LINE, "--sigma", "q"), ["--sigma", "'q'", "s, x, y"]),
    "unknown parameter": ((*LINE, "--start", "a=1,c=2"), ["--start", "'c'", "a, b"]),
    "start in words": ((*LINE, "--start", "a=one"), ["--start", "a=one", "a finite number"]),
    "start beyond a bound": ((*LINE, "--start", "a=5", "--upper", "a=1"), ["--start", "a=5", "1, its bounds"]),
    "crossed bounds": ((*LINE, "--lower", "a=5", "--upper", "a=1"), ["--upper", "a=1", "lower bound, 5"]),
    "report in use": ((*LINE, "--out", "good.csv"), ["--out", "good.csv"]),
}


@pytest.mark.parametrize("case", BAD)
def test_bad_input_is_one_sentence(case, run, folder):
    for name, text in FILES.items():
        (folder / name).write_text(text)
    words, expected = BAD[case]
    result = run("fit", *words)
    assert result.code == 2
    assert result.out == "" and result.err.count("\n") == 1
    assert all(part in result.err for part in expected), result.err
