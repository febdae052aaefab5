"""The table reader: an ordinary file reads as a clean one, and an ambiguous one names the option that settles it."""

import csv
import datetime
import gzip
import io
import random
import sys
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fallline.core.errors import InputError
from fallline.data import limits
from fallline.data.table import read_table

CASES = Path(__file__).with_name("cases")
X = list(range(1, 9))
Y = [403, 697, 997, 1303, 1597, 1903, 2203, 2497]


@pytest.fixture
def read(tmp_path):
    def call(content, **options):
        (tmp_path / "a.csv").write_bytes(content.encode() if isinstance(content, str) else content)
        return read_table(tmp_path / "a.csv", options)

    return call


def numbers(table, *names):
    return [column.tolist() for column in table.select(names).columns.values()]


def rows(form, join="\n"):
    return join.join(form.format(x=x, y=y) for x, y in zip(X, Y, strict=True))


LINES = {
    **dict.fromkeys(["line.csv", "thousands_tab.txt", "thousands_points.csv", "names_in_comment.txt"], ("x", "y")),
    **dict.fromkeys(["hash_ids.csv", "preamble.txt", "units_row.csv", "gap.csv", "utf16.txt"], ("x", "y")),
    **dict.fromkeys(["line.xlsx", "blanks_decimal_comma.txt", "note_two_lines.csv"], ("x", "y")),
    "pandas_index.csv": ("time", "signal"),
    "cp1252.csv": ("Länge", "Höhe"),
    "two_theta.csv": ("2theta", "counts"),
}


@pytest.mark.known_answer
@pytest.mark.parametrize("name", LINES)
def test_saved_files_have_the_same_line(name):
    encoding = {"utf16.txt": "utf-16", "cp1252.csv": "cp1252"}.get(name)
    assert numbers(read_table(CASES / name, {"encoding": encoding} if encoding else {}), *LINES[name]) == [X, Y]


SAME = {
    "a report with names after a label": "Data:  2 columns\n  8 Observations\n b1 = 1 2.5\n\nData:  y   x\n"
    + rows("  {y}.0E0   {x}E0"),
    "key and value above": "".join(f"Setting {i},{i}\n" for i in range(20)) + "x,y\n" + rows("{x},{y}"),
    "a padded title": "Report,\n,\nx,y\n" + rows("{x},{y}") + "\n,\n,\n",
    "a padded title above comments": "Report,\n# x,y\n# raw data\n" + rows("{x},{y}"),
    "groups above the names": "Input,Output\nx,y\n" + rows("{x},{y}"),
    "a marker above the data": "x\ty\n>>>Begin data<<<\n" + rows("{x}\t{y}") + "\n>>>End data<<<",
    "units among spaces": "x (s)   y (mV)\n" + rows("{x}   {y}  # checked"),
    "names with spaces among spaces": "sample name  x  y\n" + rows("s{x}  {x}  {y}"),
    "names in single quotes": "'x(s)' 'y(mV)'\n" + rows("{x} {y}"),
    "units in a comment": "# x y\n# (s) (mV)\n" + rows("{x} {y}"),
    "R's write.table": '"x" "y"\n' + rows('"{x}" {x} {y}'),
    "Markdown": "| x | y |\n|---|--:|\n" + rows("| {x} | {y} |"),
    "a code fence": "```csv\nx,y\n" + rows("{x},{y}") + "\n```\n",
    "Excel's separator line": "sep=;\nx;y\n" + rows("{x};{y}"),
    "a separator at each end of line": "x,y\n" + rows("{x},{y},"),
    "notes in some rows": "x,y,note\n" + rows("{x},{y}").replace("697", '697,"a, b"'),
    "totals and a source": "x,y\n" + rows("{x},{y}") + "\nMean,1450\n\nSource: the lab, 2024, page 3",
    "settings below": "x\ty\n" + rows("{x}\t{y}") + "\n\nOperator\tBob\n" + "Cycles\t3\n" * 6,
    "a total without a label": "x,y\n" + rows("{x},{y}") + f"\n,{sum(Y)}",
    "a total below labels": "name,x,y\n" + rows("s{x},{x},{y}") + f"\nGrand Total,36,{sum(Y)}",
    "two files joined": "x,y\n" + rows("{x},{y}").replace("\n5,", "\nx,y\n5,"),
    "a row in a comment": "x,y\n" + rows("{x},{y}").replace("\n5,", "\n#4.5,9\n5,"),
    "a first row with a gap": "x,y\n0,NA\n#N/A,1\n" + rows("{x},{y}"),
    "quoted thousands": "x,y\n" + rows('{x},"{y:,}"'),
    "currency and Swiss thousands": "x;y\n" + rows("{x}%;€{y:,}.00").replace(",", "'"),
    "Fortran": rows(" {x}.0D+00 {y}.0d0"),
    "old Mac": "x,y\r" + rows("{x},{y}", "\r"),
    "UTF-16 without a mark": ("x\ty\n" + rows("{x}\t{y}")).encode("utf-16-le"),
    "gzip": gzip.compress(rows("{x},{y}").encode(), mtime=0),
}


@pytest.mark.parametrize("case", SAME)
def test_ordinary_forms_have_the_same_line(case, read):
    assert numbers(read(SAME[case]), "x", "y") == [X, Y]


@pytest.mark.parametrize(
    ("comments", "delimiter", "names"),
    [
        ("hour,depth_10cm\n\nMeasured on the north slope\nProvided without any guarantee\n", ",", "hour|depth_10cm"),
        ("hour,flow rate\nraw data", ",", "hour|flow rate"),
        ("hour,flow\nBerlin, Germany", ",", "hour|flow"),
        ("hour, flow\nMeasured on the north slope", ",", "hour|flow"),
        ("Soil\nHour;Flow\ngain;100\nDate:;today", ";", "Hour|Flow"),
        ("hour\tflow\n(s)\t(mV)\nMeasured on the north slope", "\t", "hour (s)|flow (mV)"),
        ("hour flow\n(s) (mV)\nMeasured on the north slope", " ", "hour (s)|flow (mV)"),
        ("hour flow\nMeasured yesterday", " ", "hour|flow"),
        ("hour flow\nOperator: Bob", " ", "hour|flow"),
        ("raw data\nhour flow", " ", "hour|flow"),
        ("raw data\nfrom, to", ",", "from|to"),
        ("raw data\nHour, flow", ",", "Hour|flow"),
        ("Berlin, Germany\nhour flow", ",", "hour|flow"),
        ("Temperature Scan\nMeasured on the north slope", " ", "x|y"),
        ("Operator: Bob\nMeasured on the north slope", " ", "x|y"),
    ],
)
def test_the_header_is_found_among_several_comments(comments, delimiter, names, tmp_path):
    path = tmp_path / "soil.txt"
    np.savetxt(path, np.c_[X, Y], "%.1f", delimiter, header=comments)
    table = read_table(path)
    assert table.names == names.split("|")
    assert numbers(table, *table.names) == [X, Y]


# The text, what the refusal says, the options that it advises, and then the column y.
SETTLED = {
    "three digits after a comma": ("x\ty\n1\t1,303\n2\t2,497", "--decimal", {"decimal": "comma"}, [1.303, 2.497]),
    "three digits after a point": ("x;y\n1;997\n2;1.303", "--decimal", {"decimal": "comma"}, [997, 1303]),
    "a word": ("x,y\n1,2\n2,BDL\n3,4\n4,5", "'BDL' in column y, line 3.*--missing", {"missing": "BDL"}, [2, 4, 5]),
    "a faulty first row": ("x,y\n1,ca. 2\n2,3\n3,4", "line 2.*--bad-rows", {"bad_rows": "skip"}, [3, 4]),
    "a faulty row below comments": ("# x,y\n# raw\n1,ca. 2\n2,3\n3,4", "line 3", {"bad_rows": "skip"}, [3, 4]),
    "a faulty first row with labels": ("n,x,y\na,?!,?!\na,1,2\nb,2,3", "line 2", {"bad_rows": "skip"}, [2, 3]),
    "a faulty first row without numbers": ("x,y\n<1,<2\n1,2\n2,3", "line 2", {"bad_rows": "skip"}, [2, 3]),
    "a faulty last row": ("x,y\n1,2\n2,3\n3,4\n4,oops", "line 5.*--bad-rows", {"bad_rows": "skip"}, [2, 3, 4]),
    "infinity": ("x,y\n1,2\n2,inf\n3,4", "'inf' in column y", {"bad_rows": "skip"}, [2, 4]),
    "a long row": ("x,y\n1,2\n2,1,303\n3,4\n4,5", "line 3: 3 cells; expected 2", {"bad_rows": "skip"}, [2, 4, 5]),
    "too few names": ("x,y\n1,5,2,5\n2,5,3,5", "4 cells below 2 names.*--columns", {"columns": "a,b,y,d"}, [2, 3]),
    "two of a name": ("x,y,y\n1,2,3\n2,3,4", "two columns y.*--columns", {"columns": "x,z,y"}, [3, 4]),
    "two tables": ("x,y\n1,2\n2,3\n3,4\n\nx,z\n1,7\n2,8\n3,9", "2 blocks of data", {"skip": 6, "header": 1}, [7, 8, 9]),
}


@pytest.mark.parametrize("case", SETTLED)
def test_a_refusal_names_the_option_that_settles_it(case, read):
    text, message, options, expected = SETTLED[case]
    with pytest.raises(InputError, match=message):
        numbers(read(text), "x", "y")
    assert numbers(read(text, **options), "y") == [expected]


@pytest.mark.parametrize(
    ("content", "options", "expected"),
    [
        ("0,1\n1,2\n2,3", {"header": 1}, [2, 3]),
        ("a,b\n1,2\n2,3", {"header": 0}, [2, 3]),
        ("x,y\n1,2\n2,3\n3,4", {"skip": 2, "header": 1, "footer": 1}, [3]),
        ("x,y\n1,2\n2,3\nTotal,5", {"footer": 0}, [2, 3, 5]),
        ("x,y\n1,2\n2,-999.0\n3,4", {"missing": "-999"}, [2, 4]),
        ("n,y\na,2\n#b,3\nc,4", {"comment": "#"}, [2, 4]),
        ("x:y\n1:2\n2:3", {"delimiter": ":"}, [2, 3]),
        ("x;y\n1;1,303\n2;2,497", {"decimal": "point"}, [1303, 2497]),
        ("x,y\n1,2".encode("cp037"), {"encoding": "cp037"}, [2]),
    ],
)
def test_an_option_overrides_the_guess(content, options, expected, read):
    assert numbers(read(content, **options), "y") == [expected]


@pytest.mark.parametrize(
    "options",
    [{"delimiter": "ab"}, {"skip": -1}, {"decimal": "x"}, {"encoding": "zip"}, {"columns": "a"}, {"heder": 1}],
)
def test_unusable_options(options, read):
    with pytest.raises(InputError, match=f"^(--{next(iter(options))}|read): got"):
        read("x,y\n1,2", **options)


def test_the_account_has_the_lines_left_out(read):
    table = read('Title\n\nx,y,note\n1,2,"two\nlines"\n\n2,,\n# off\n3,4,\n4,NA,\nTotal,6,\n')
    about = table.select(["x", "y"]).read_summary.as_json_dict()
    assert (about["columns"], about["rows"]) == (["x", "y"], 2)
    assert {item["reason"].split(" (")[0]: item["lines"] for item in about["left out"]} == {
        "above the table": "line 1",
        "comments": "line 8",
        "totals": "line 11",
        "without a value of y": "lines 7, 10",
    }
    assert "not used: note" in about["text"][0]


def test_a_quote_that_swallows_the_rest_is_refused(read):
    with pytest.raises(InputError, match="line 3: a quote that is not closed"):
        read('x,y,note\n1,2,a\n2,3,"b\n3,4,c\n4,5,d\n')


def test_the_whole_column_decides(read):
    """Only the last of 3,000 cells shows that the commas before it are decimal ones."""
    assert numbers(read("x\ty\n" + "1\t1,250\n" * 2999 + "1\t0,5"), "y") == [[1.25] * 2999 + [0.5]]


def test_negative_numbers_as_people_write_them(read):
    assert numbers(read("x,y\n1,−1.5\n2,(2.5)\n3,3.5-\n4,-$4.5\n5,－５.５"), "y") == [[-1.5, -2.5, -3.5, -4.5, -5.5]]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["31/01/2024", "01/02/2024"], ["2024-01-31", "2024-02-01"]),
        (["1/31/24 1:05 PM", "2/1/24"], ["2024-01-31T13:05", "2024-02-01"]),
        (["01.02.2024", "02.02.2024"], ["2024-02-01", "2024-02-02"]),
        (["2024-03-31T01:30:00+01:00", "2024-03-31T03:30:00.5+02:00"], ["2024-03-31T00:30", "2024-03-31T01:30:00.5"]),
        (["January 5, 2024", "6 Feb 2024"], ["2024-01-05", "2024-02-06"]),
        (["Dec-23", "Jan-24"], ["2023-12", "2024-01"]),
        (["2023Q4", "2024-Q1", "2024-W02", "2024M03"], ["2023-10", "2024-01", "2024-01-08", "2024-03"]),
    ],
)
def test_dates(cells, expected, read):
    found = read("when;y\n" + "\n".join(f"{cell};1" for cell in cells)).select(dates=["when"]).columns["when"]
    np.testing.assert_array_equal(found, np.array(expected, "datetime64[us]"))


def test_day_and_month_in_either_order(read):
    text = "when,y\n01/01/2024,1\n01/02/2024,2\n01/03/2024,3"
    with pytest.raises(InputError, match="'01/01/2024' in column when, line 2.*--dates dmy or --dates mdy"):
        read(text).read_dates("when")
    assert str(read(text, dates="dmy").read_dates("when").values[-1]).startswith("2024-03-01")


@pytest.mark.parametrize(
    ("name", "encoding"),
    [
        ("Długość", "cp1250"),
        ("Время", "cp1251"),
        ("時間", "cp932"),
        ("Größe €", "cp1252"),
        ("Długość", "utf-16"),
        ("Время", "utf-16-le"),
    ],
)
def test_another_encoding_is_refused_until_it_is_named(name, encoding, read):
    content = (f"{name};y\n" + "1;2\n" * 500).encode(encoding)
    with pytest.raises(InputError, match="needs --encoding: .*cp1252.*cp1250.*utf-16"):
        read(content)
    assert read(content, encoding=encoding).names == [name, "y"]


def test_a_byte_order_mark_is_never_read_as_letters(read):
    text = "Größe;y\n1;2\n3;4\n"
    assert read(text.encode("utf-8-sig"), encoding="cp1250").names == ["Größe", "y"]
    with pytest.raises(InputError, match="no text in cp1252.*saved as UTF-8.*utf-16"):
        read(text.encode("utf-16"), encoding="cp1252")


def test_standard_input(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO((CASES / "utf16.txt").read_bytes())))
    assert numbers(read_table("-", {"encoding": "utf-16"}), "x", "y") == [X, Y]


def test_parquet_keeps_its_types_and_its_index(tmp_path):
    days = pd.date_range("2024-01-01", periods=3, tz="UTC")
    pd.DataFrame({"y": [1.303, None, 997], "n": [1, 2, 3], "l": [[1], [], [2]]}, days).to_parquet(tmp_path / "a")
    table = read_table(tmp_path / "a")
    found = table.select(["y", "n"], [table.index_column]).columns
    assert found["y"].tolist() == [1.303, 997] and str(found[table.index_column][-1]).startswith("2024-01-03")


@pytest.mark.parametrize(
    ("index", "names"),
    [
        (pd.RangeIndex(1990, 2010, 5, name="year"), ["year", "y"]),
        (pd.RangeIndex(4, name="step"), ["step", "y"]),
        (pd.RangeIndex(9, 1, -2), ["column1", "y"]),
    ],
)
def test_parquet_keeps_an_evenly_spaced_index(index, names, read):
    table = read(pd.DataFrame({"y": [1.5, 2.5, 4, 3]}, index).to_parquet())
    assert table.names == names and table.read_numbers(names[0]).tolist() == list(index)


def test_parquet_gains_no_column_from_a_default_or_repeated_index(read):
    frame = pd.DataFrame({"x": [1, 2, 3], "y": [1.5, 2.5, 4]})
    assert read(frame.to_parquet()).names == ["x", "y"]
    assert read(frame.set_axis(pd.RangeIndex(1, 4, name="x")).to_parquet()).names == ["x", "y"]


@pytest.mark.parametrize("frequency", ["Y", "Q-MAR", "M", "W", "D", "h"])
def test_parquet_keeps_its_periods(frequency, read):
    periods = pd.period_range("2021-03-04", periods=4, freq=frequency, name="when")
    table = read(
        pd.DataFrame({"y": [1.5, 2.5, 4, 3], "due": periods.shift(1).insert(1, pd.NaT)[:4]}, periods).to_parquet()
    )
    assert table.names == ["when", "y", "due"]
    np.testing.assert_array_equal(table.read_dates("when").values, periods.to_timestamp())
    assert np.isnat(table.read_dates("due").values).tolist() == [False, True, False, False]


@pytest.mark.parametrize("separator", [",", ", ", " ", "\t"])
@pytest.mark.parametrize(
    "labels",
    [
        "##XFACTOR=0.5\n##YFACTOR= 1E-3 $$ per count\n##XYPOINTS=(XY..XY)",
        "##x_factor = .5\n##Y Factor=0.001\n##PEAK TABLE=(XY..XY)",
        "##NTUPLES=MASS SPECTRUM\n##SYMBOL= T, X, Y\n##FACTOR= 7, 0.5, 0.001\n##DATA TABLE= (XY..XY), PEAKS",
    ],
)
def test_the_factors_of_jcamp_are_applied(labels, separator, read):
    rows = "".join(f"{x}{separator}{y}\n" for x, y in zip(X, Y, strict=True))
    table = read(f"##TITLE=dye\n{labels}\n{rows}9{separator}-999\n##END=\n", missing="-999", columns="x,y")
    assert numbers(table, "x", "y") == [[x / 2 for x in X], [y / 1000 for y in Y]]


def test_each_block_of_jcamp_has_its_own_factors(read):
    rows = "".join(f"{x}, {y}\n" for x, y in zip(X, Y, strict=True))
    text = "".join(f"##TITLE=dye\n{factor}##XYPOINTS=(XY..XY)\n{rows}##END=\n" for factor in ("##YFACTOR=2\n", ""))
    assert numbers(read(text, block="all"), "y") == [[2 * y for y in Y] + Y]
    assert numbers(read(text, block="2"), "y") == [Y]


def test_a_factor_of_jcamp_must_be_a_number(read):
    with pytest.raises(InputError, match="0,001.*FACTOR"):
        read("##TITLE=dye\n##YFACTOR=0,001\n##XYPOINTS=(XY..XY)\n1, 2\n2, 3\n##END=\n")


def workbook(**sheets):
    """The bytes of a workbook whose sheets have these cells, by their addresses."""
    main = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
    office = "http://schemas.openxmlformats.org/"
    kind = f"{office}officeDocument/2006/relationships"
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as file:
        names = "".join(f'<sheet name="{name}" sheetId="{i}" r:id="r{i}"/>' for i, name in enumerate(sheets, 1))
        file.writestr(
            "xl/workbook.xml", f'<workbook xmlns="{main}" xmlns:r="{kind}"><sheets>{names}</sheets></workbook>'
        )
        links = ""
        for i, cells in enumerate(sheets.values(), 1):
            links += f'<Relationship Id="r{i}" Type="{kind}/worksheet" Target="worksheets/sheet{i}.xml"/>'
            body = ""
            for at, cell in cells.items():
                inner = f' t="inlineStr"><is><t>{cell}</t></is>' if isinstance(cell, str) else f"><v>{cell}</v>"
                body += f'<row><c r="{at}"{inner}</c></row>'
            file.writestr(f"xl/worksheets/sheet{i}.xml", f"<worksheet><sheetData>{body}</sheetData></worksheet>")
        file.writestr("xl/_rels/workbook.xml.rels", f"<Relationships>{links}</Relationships>")
        link = f'<Relationship Id="r" Type="{kind}/officeDocument" Target="xl/workbook.xml"/>'
        file.writestr("_rels/.rels", f"<Relationships>{link}</Relationships>")
    return out.getvalue()


def test_a_workbook_with_notes_and_a_table_off_the_corner(read):
    data = {"B2": "Run 7", "B4": "x", "C4": "y", "B5": 1, "C5": 997, "B6": 2, "C6": 1.303, "B7": 3}
    content = workbook(Notes={"A1": "y", "A2": 5}, Data=data)
    columns, _, reading = read(content).select(["x", "y"])
    assert columns["y"].tolist() == [997, 1.303] and "without a value of y: line 7" in str(reading)
    assert numbers(read(content, sheet="1"), "y") == [[5]]


def test_limits_are_checked_before_reading(read, monkeypatch):
    with pytest.raises(InputError, match="17,179,869,184 cells; expected at most 200,000,000"):
        read(workbook(Data={"A1": 1, "XFD1048576": 2}))
    with pytest.raises(InputError, match="100,001 columns"):
        read("1," * 100_000 + "1")
    monkeypatch.setattr(limits, "MAX_TABLE_BYTES", 1000)
    with pytest.raises(InputError, match="bytes or more; expected at most 1,000"):
        read(gzip.compress(b"1,2\n" * 1000))


def random_table(draw):
    """The columns of a table, and its text in a random dialect."""
    delimiter = draw.choice(",;\t| ")
    count = draw.randint(6, 30)
    comma = draw.random() < 0.4
    grouped = draw.random() < 0.3
    start, missing = (
        datetime.date(2023, 12, 25),
        draw.choice(["NA", "#N/A", "nan", "NULL", "" if delimiter != " " else "?"]),
    )
    date = draw.choice(["%Y-%m-%d", "%d/%m/%Y", "%m/%d/%Y", "%d.%m.%Y", "%d %b %Y", "%Y/%m/%d"])
    words = ["ok", "größer", "a, b; c", 'a "b"', "two\nlines", "5 µm", "=1+1"]
    makers = {
        "number": lambda i: (
            None if i > 1 and draw.random() < 0.1 else round(draw.gauss(0, 1) * 10 ** draw.randint(0, 6), 2)
        ),
        "whole": lambda i: draw.randint(-999, 999),
        "date": lambda i: start + datetime.timedelta(i),
        "text": lambda i: draw.choice(words),
    }
    kinds = draw.sample(["number", *draw.choices(list(makers), k=4)], 5)[: draw.randint(2, 5)]
    kinds[-1] = kinds[-1] if {"number", "whole"} & set(kinds) else "whole"
    columns = {f"{kind}{place}": [makers[kind](i) for i in range(count)] for place, kind in enumerate(kinds)}

    def cell(value):
        if isinstance(value, float):
            text = f"{value:,.2f}" if grouped else repr(value)
            return text.translate(str.maketrans(",.", ".,")) if comma else text
        return missing if value is None else value.strftime(date) if isinstance(value, datetime.date) else value

    out = io.StringIO()
    end = draw.choice(["\n", "\r\n"])
    out.write(draw.choice(["", f"Export of run 7{end}Operator: me{end}{end}", f"# saved{end}"]))
    quoting = draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    index = delimiter != " " and draw.random() < 0.3
    writer = csv.writer(out, delimiter=delimiter, lineterminator=end, quoting=quoting)
    writer.writerow([""] * index + list(columns))
    writer.writerows(
        [i] * index + [cell(value) for value in row] for i, row in enumerate(zip(*columns.values(), strict=True))
    )
    out.write(draw.choice(["", end, f"{end}Source: the laboratory{end}"]))
    encoding = draw.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])
    return columns, out.getvalue().encode(encoding), {} if encoding.startswith("utf-8") else {"encoding": encoding}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(10))
def test_a_random_table_in_a_random_dialect_reads_back_equal(seed, read):
    draw = random.Random(seed)
    for _ in range(20):
        columns, content, options = random_table(draw)
        table = read(content, **options)
        assert [name for name in table.names if name != table.index_column] == list(columns), content
        numeric, dates, texts = ([n for n in columns if n.startswith(k)] for k in (("number", "whole"), "date", "text"))
        found = table.select(numeric, dates, texts, keeps_missing=True).columns
        for name, values in columns.items():
            expected = [" ".join(v.split()) for v in values] if name in texts else np.array(values, found[name].dtype)
            np.testing.assert_array_equal(found[name], expected, err_msg=repr(content))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["preamble.txt", "total_row.csv", "note_two_lines.csv", "utf16.txt", "line.xlsx"])
def test_a_damaged_file_is_read_or_raises_input_error(name, read):
    draw = random.Random(0)
    original = (CASES / name).read_bytes()
    outcomes = set()
    for _ in range(60):
        content = bytearray(original[: draw.choice([len(original), draw.randrange(len(original))])])
        for _ in range(draw.randint(1, 4) * bool(content)):
            content[draw.randrange(len(content))] = draw.choice(b',;\t\n" #.-\x00\xff1a')
        try:
            table = read(bytes(content))
            table.select([name for name in table.names if table.column_kind(name) == "numbers"] or table.names)
            outcomes.add("read")
        except InputError:
            outcomes.add("refused")
    assert "refused" in outcomes


@pytest.mark.parametrize("header", ["time signal error", "Time (s)  Signal  Error", "time,signal,error", "T U dU"])
def test_too_many_names_above_columns_between_spaces_are_refused(tmp_path, header):
    path = tmp_path / "table.txt"
    path.write_text(f"\n{header}\n1 2.5\n2 3.5\n4 4.5\n")
    with pytest.raises(InputError, match="line 2: 3 names above 2 columns.*--columns.*--header 0"):
        read_table(path)
    assert read_table(path, {"header": 0}).names == read_table(path, {"columns": "x,y"}).names == ["x", "y"]


@pytest.mark.parametrize(
    ("line", "delimiter", "names"),
    [
        ("t,u,v", ",", "tuv"),
        ("# t, u, v", ",", "tuv"),
        ("# heated, cooled, and weighed", ",", "xy"),
        ("# raw sensor data", " ", "xy"),
        ("Raw sensor data", " ", "xy"),
        ("decay of the sample", " ", "xy"),
    ],
)
def test_surplus_names_are_used_and_a_title_is_not(tmp_path, line, delimiter, names):
    path = tmp_path / "table.txt"
    path.write_text(line + "\n1 2.5\n2 3.5\n4 4.5\n".replace(" ", delimiter))
    assert read_table(path).names == list(names)


def test_the_evenly_spaced_levels_of_a_parquet_index_keep_their_order(tmp_path):
    index = pd.MultiIndex.from_arrays([range(8), range(5, 13)], names=["time", "dose"])
    pd.DataFrame({"y": Y}, index).to_parquet(tmp_path / "a.parquet")
    assert list(read_table(tmp_path / "a.parquet", {}).names) == ["time", "dose", "y"]
