"""`fit`: parameters and errors that are known in closed form, and bad input."""

import json

import numpy as np
import pandas as pd
import pytest

from fallline.data.table import read_table

X = np.arange(12.0)
WAVE = 0.1 * np.array([1, -1, 0.5, -0.5, 2, -2, 1, 0, -1, 0.5, 0, -0.5])


def write(path, head, *columns):
    rows = [",".join(f"{value:.17g}" for value in row) for row in zip(*columns, strict=True)]
    path.write_text("\n".join([head, *rows]))


@pytest.mark.known_answer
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
    assert json.loads((folder / "report" / "fit.json").read_text("utf-8")) == result.json
    page = (folder / "report" / "index.html").read_text("utf-8")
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


def values(fit):
    return [one["value"] for one in fit["parameters"].values()]


def test_a_fixed_parameter_a_range_and_a_robust_loss(run, folder):
    """Beyond x = 9 the line ends, and at x = 4 is an outlier."""
    write(folder / "line.csv", "x,y", X, np.where(X > 9, 0, 2 + 3 * X + WAVE + 50 * (X == 4)))
    plain = run("fit", "line.csv", "a + b*x", "--fix", "a=2", "--range", ":3", "--range", "x=5:9", "--json").json
    kept = (X != 4) & (X <= 9)
    assert values(plain) == pytest.approx([2, 3 + X[kept] @ WAVE[kept] / (X[kept] @ X[kept])])
    assert (plain["rows"], plain["degrees of freedom"]) == (9, 8) and "--range x=5:9" in plain["command"]
    robust = run(
        "fit", "line.csv", "a + b*x", "--range", "0:9", "--loss", "cauchy", "--start", "a=1,b=1", "--json"
    ).json
    assert values(robust) == pytest.approx([2, 3], abs=0.05) and 0.1 < robust["loss scale"] < 0.7


def test_wells_replicates_and_groups(run, folder):
    lines = [1 + 2 * X + WAVE, 3 + 4 * X - WAVE]
    expected = np.array([np.polyfit(X, y, 1) for y in lines])
    write(folder / "wells.csv", "t,T,A1,A2", X, 30 + 0 * X, *lines)
    write(folder / "beside.csv", "t,Abs,t,Abs", X, lines[0], X[::-1], lines[1][::-1])
    write(folder / "long.csv", "dose,t,y", np.repeat([5, 7], 12), np.r_[X, X], np.concatenate(lines))
    for words, labels in (
        (("wells.csv", "--each", "all"), ["A1", "A2"]),
        (("wells.csv", "--each", "A1:A2"), ["A1", "A2"]),
        (("beside.csv", "--each", "Abs"), ["Abs#1", "Abs#2"]),
        (("long.csv", "--by", "dose", "--out", "report"), ["5", "7"]),
    ):
        fits = run("fit", words[0], "a*t + b", *words[1:], "--json").json["fits"]
        assert [fit["label"] for fit in fits] == labels
        np.testing.assert_allclose([values(fit) for fit in fits], expected, rtol=1e-8)
    np.testing.assert_allclose(
        read_table(folder / "report" / "parameters.csv").read_numbers("a"), expected[:, 0], rtol=1e-8
    )
    pooled = run("fit", "wells.csv", "a*t + b", "--each", "A*", "--shared", "a,b", "--json").json["fits"]
    np.testing.assert_allclose(values(pooled[1]), expected.mean(axis=0), rtol=1e-8)


def test_the_unit_of_a_duration_is_printed(run, folder):
    pd.DataFrame({"t": pd.to_timedelta(4 * X, "h"), "y": 2 * X + WAVE}).to_parquet(folder / "run.parquet")
    (folder / "run.csv").write_text("t,y\n" + "".join(f"{4 * i}:00,{2 * i + WAVE[i]}\n" for i in range(12)))
    slope = np.polyfit(4 * X, 2 * X + WAVE, 1)[0]
    for words, unit, factor in (
        (["run.parquet"], "seconds", 1 / 3600),
        (["run.parquet", "--time-unit", "hours"], "hours", 1),
        (["run.csv", "--clock", "m:ss"], "seconds", 1 / 60),
    ):
        found = run("fit", words[0], "a*t + b", *words[1:], "--json").json
        assert values(found)[0] == pytest.approx(slope * factor) and f"t is in {unit}" in found["read"][0]["notes"][-1]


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
    assert table.read_numbers("x").tolist() == [0.5, 1.5]
    assert table.read_numbers("y").tolist() == [1, -2000]


FILES = {
    "good.csv": "x,y,s\n1,2,1\n2,3,1\n3,5,0\n4,4,1\n",
    "empty.csv": "",
    "head.csv": "x,y\n",
    "text.csv": "x,y\n1,2\n2,oops\n3,4\n",
    "inf.csv": "x,y\n1,2\n2,inf\n3,4\n",
    "gaps.csv": "x,y\n1,\n2,NA\n",
    "ragged.csv": "x,y\n1,2\n2\n",
    "clock.csv": "t,y\n0:00,1\n0:30,2\n1:00,3\n",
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
    "an empty range": ((*LINE, "--range", "7:9"), ["--range", "x is from 1 to 4"]),
    "no range": ((*LINE, "--range", "7"), ["--range", "'7'", "FROM:TO"]),
    "a scale without a loss": ((*LINE, "--loss-scale", "2"), ["--loss-scale", "robust --loss"]),
    "fixed beyond a bound": ((*LINE, "--fix", "a=5", "--upper", "a=1"), ["--fix", "a=5", "its bounds"]),
    "shared by nothing": ((*LINE, "--shared", "a"), ["--shared", "--by or --each"]),
    "each with a left side": (("good.csv", "s = a*x", "--each", "all"), ["FORMULA", "y left of '='"]),
    "hours or minutes": (("clock.csv", "y = a*t"), ["'0:30' in column t, line 3", "--clock m:ss"]),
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
