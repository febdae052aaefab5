"""`solve missing-entries` on tables that are not of low rank, and on ratings in long form."""

import csv
import json
from unittest import mock

import numpy as np
import pandas as pd
import pytest

from fallline import InputError
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.problems import missing_entries
from fallline.recovery import LowRankImputer

RANDOM = np.random.default_rng(0)
STARS = 3 + RANDOM.normal(size=(60, 1)) @ RANDOM.normal(size=(1, 40)) / 2
IS_RATED = RANDOM.random(STARS.shape) < 0.5
USERS = np.array([f"{number:03}" for number in range(60)])
MOVIES = np.array([f"film {number}" for number in range(40)])


def listed(is_chosen):
    rows, columns = np.nonzero(is_chosen)
    return pd.DataFrame({"user": USERS[rows], "movie": MOVIES[columns], "stars": STARS[rows, columns].round(1)})


def solve(run, table, *words, **writing):
    table.to_csv("table.csv", **{"index": False, **writing})
    result = run("solve", "missing-entries", "--data", "table.csv", "--out", "out", *words)
    return result, pd.read_csv("out/completed.csv", dtype={"user": str}) if result.code != 2 else None


def rms(errors):
    return float(np.sqrt(np.mean(np.square(errors))))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("method", [(), ("--with", "alternating-least-squares", "--steps", "300")])
def test_unrelated_columns_are_no_success(run, method):
    random = np.random.default_rng(0)
    columns = {"period": random.lognormal(5, 2, 300), "mass": random.lognormal(0, 1, 300)}
    table = pd.DataFrame(columns | {"distance": random.lognormal(4, 1, 300), "year": random.integers(1995, 2015, 300)})
    is_missing = random.random(table.shape) < [0.05, 0.4, 0.2, 0]
    holed = table.mask(is_missing)

    result, filled = solve(run, holed, *method)

    assert result.code == 5 and (method or "means of the columns" in result.out)
    if not method:
        errors = [
            ((guess - table) / table.std()).to_numpy()[is_missing] for guess in (filled, holed.fillna(holed.mean()))
        ]
        assert rms(errors[0]) < 1.02 * rms(errors[1])


@pytest.mark.extended
def test_a_list_of_ratings_gives_the_best_unrated_items(run):
    result, found = solve(run, listed(IS_RATED), "--option", "best=3")

    assert result.code == 0 and "ratings of 40 items by 60 users" in result.out
    assert list(found) == ["user", "movie", "stars"] and list(found.user) == list(np.repeat(USERS, 3))
    rows = found.user.astype(int).to_numpy()
    columns = found.movie.str[5:].astype(int).to_numpy()
    assert not IS_RATED[rows, columns].any()
    best = np.where(IS_RATED, -np.inf, STARS).max(axis=1)
    assert np.mean(best - STARS[rows, columns][::3]) < 0.02


@pytest.mark.extended
@pytest.mark.parametrize("header", [True, False])
def test_the_pairs_of_a_second_file_are_predicted(run, header):
    wanted = listed(~IS_RATED)
    wanted[["movie", "user"] if header else ["user", "movie"]].to_csv("pairs.csv", index=False, header=header)

    result, found = solve(run, listed(IS_RATED), "--option", "pairs=pairs.csv")

    assert result.code == 0 and found[["user", "movie"]].equals(wanted[["user", "movie"]])
    assert np.median(np.abs(found.stars - wanted.stars)) < 0.05


def test_unknown_ids_count_as_average_ones_or_are_refused(run, folder):
    (folder / "pairs.csv").write_text("user,movie\n007,film 1\n=new,film 1\n")
    with pytest.warns(UserWarning, match="1 pair with a user or an item that has no rating"):
        made = missing_entries(write(listed(IS_RATED)), pairs="pairs.csv")
        sheet = made.outputs(made.driver().x)["completed.csv"].content
    assert sheet.columns[2][1] == pytest.approx(STARS[:, 1].mean(), abs=0.05)

    (folder / "pairs.csv").write_text("user,movie\n7,film 1\n8,film 2\n")
    result, _ = solve(run, listed(IS_RATED), "--option", "pairs=pairs.csv")
    assert result.code == 2 and "no user in user has a rating" in result.err


def write(table, **writing):
    table.to_csv("table.csv", **{"index": False, **writing})
    return "table.csv"


@pytest.mark.extended
def test_what_is_taken_for_ratings():
    def shape(table, ratings=None, **writing):
        return missing_entries(write(table, **writing), ratings=ratings).problem.op.shape

    table = listed(IS_RATED)
    numbered = table.assign(user=table.user.astype(int), movie=table.movie.str[5:].astype(int))
    assert shape(numbered) == shape(numbered, header=False) == shape(table, index=True) == (60, 40)
    assert shape(table.assign(timestamp=np.arange(len(table)))) == (60, 40)
    assert shape(table[["stars", "user", "movie"]]) == shape(pd.concat([table, table[:5]])) == (60, 40)
    assert shape(table[["movie", "user", "stars"]]) == shape(table.assign(stars=table.stars[1:])) == (60, 40)
    assert shape(table, "movie,user,stars") == (40, 60)
    assert shape(pd.concat([numbered, numbered]), True) == (60, 40)

    timed = table.assign(time=10**9 + np.arange(len(table)), value=table.stars)[["user", "movie", "time", "value"]]
    assert np.array_equal(missing_entries(write(timed)).problem.y, missing_entries(write(table)).problem.y)

    assert shape(numbered, False) == (len(table), 3)
    panel = numbered.set_axis(["site", "week", "rain"], axis=1)
    assert shape(panel.assign(other=table.stars.where(table.stars > 3))) == (len(table), 4)
    assert shape(pd.DataFrame(np.round(10 * STARS).astype(int)), header=False) == STARS.shape
    assert shape(pd.DataFrame({"user": MOVIES, "item": np.arange(40) % 3, "score": STARS[0]})) == (40, 2)


@pytest.mark.parametrize(
    "names",
    [
        ("user_id", "item_id", "rating"),
        ("ID_USER", "ID_HOTEL", "Rating (1-5)"),
        ("User-ID", "ISBN", "Book-Rating"),
        ("reviewerID", "asin", "overall"),
        ("user", "item", "cnt"),
        ("userId", "wineId", "stars"),
    ],
)
def test_names_decide_among_further_columns_and_repeated_pairs(names):
    table = listed(IS_RATED).set_axis(names, axis=1)
    expected = missing_entries(write(table)).problem
    table = pd.concat([table, table[:400]])[list(names[::-1])]
    random = np.random.default_rng(0)
    table.insert(0, "UserAge", random.integers(18, 80, len(table)))
    table.insert(0, "date", [f"{day:02}/{month:02}/2024" for day, month in random.integers(1, 13, (len(table), 2))])

    found = missing_entries(write(table)).problem

    assert found.op.shape == (60, 40) and np.array_equal(found.y, expected.y)


def test_summaries_of_users_and_items_are_not_taken_for_ratings():
    table = listed(IS_RATED).rename(columns={"stars": "value"})
    expected = missing_entries(write(table)).problem
    table["rating_count"] = table.groupby("movie").value.transform("size")
    table["mean_score"] = table.groupby("user").value.transform("mean")
    assert np.array_equal(missing_entries(write(table)).problem.y, expected.y)


def test_dates_and_gaps_in_further_columns_do_not_hide_ratings():
    table = listed(IS_RATED)
    assert missing_entries(write(table.assign(mood=table.stars.where(table.stars > 3)))).problem.op.shape == (60, 40)
    table.insert(0, "date", np.resize(pd.date_range("2024-01-01", periods=300).astype(str), len(table)))
    assert missing_entries(write(table, header=False)).problem.op.shape == (60, 40)


def test_an_ambiguous_table_is_refused_with_the_option_that_decides():
    table = listed(IS_RATED).set_axis(["s", "d", "y"], axis=1)
    for ambiguous, reason in [(pd.concat([table, table]), "ids in s and d"), (table.assign(age=2), "any of y, age")]:
        with pytest.raises(InputError, match=f"{reason}.*ratings=USER,ITEM,RATING"):
            missing_entries(write(ambiguous))
        assert missing_entries("table.csv", ratings="s,d,y").problem.op.shape == (60, 40)


@pytest.mark.parametrize("column", ["when", "date", "timestamp", "age"])
def test_times_and_traits_of_users_are_not_taken_for_items(column):
    table = listed(IS_RATED)
    days = pd.to_datetime(table.movie.str[5:].astype(int), unit="D")
    table = table.assign(
        when=days,
        date=days.dt.strftime("%Y%m%d"),
        timestamp=10**9 + np.arange(len(table)),
        age=20 + table.user.astype(int) % 30,
    )
    with pytest.raises(InputError, match="ratings=USER,ITEM,RATING"):
        missing_entries(write(table[[column, "user", "stars"]]))
    assert missing_entries("table.csv", ratings=f"user,{column},stars").problem.op.shape[0] == 60


@pytest.mark.extended
@pytest.mark.filterwarnings("default:checkpoint")
def test_a_stored_run_restarts_by_todays_method(run, folder):
    """Before release 0.5.0 the default was plain alternating least squares, and the stored call did not say so."""
    write(pd.DataFrame(np.where(IS_RATED, STARS, np.nan)), header=False)
    words = ("solve", "missing-entries", "--data", "table.csv", "--option=rank=2", "--steps=2", "--checkpoint")
    run(*words, "new")
    assert run("resume", "new", "--steps=500", "--json").json["solver"]["name"] == "matrix_completion"

    with mock.patch.dict(REVISIONS, clear=True):
        run(*words, "old", "--with=alternating-least-squares")
    stored = json.loads((folder / "old" / "solve.json").read_text())
    stored["call"]["solver"] = None
    (folder / "old" / "solve.json").write_text(json.dumps(stored))
    resumed = run("resume", "old", "--steps=500", "--json")
    assert resumed.code == 0 and resumed.json["solver"]["name"] == "matrix_completion"
    assert (folder / "old" / "before-matrix-completion-1").is_dir()


@pytest.mark.extended
def test_a_table_gets_the_answer_of_the_imputer(run):
    """A count that is recorded only from the fourth year on, which a fit of rank 3 continues below 0."""
    random = np.random.default_rng(0)
    t = np.arange(96)
    rates = {"orders": 900 + 6 * t, "by_post": 700 - 5 * t, "visits": 2000 + 20 * t, "by_app": 5 + t**3 / 2000}
    table = pd.DataFrame({name: random.poisson(rate) for name, rate in rates.items()}, dtype=float)
    table.loc[:35, "by_app"] = np.nan

    result, filled = solve(run, table, "--checkpoint", "run")

    assert result.code == 0 and filled.by_app.min() >= 0
    np.testing.assert_allclose(filled, LowRankImputer().fit_transform(table))
    assert run("resume", "run", "--out", "again").code == 0 and pd.read_csv("again/completed.csv").equals(filled)
    with np.load("out/point.npz") as point:
        assert point["left"].shape[0] == 96 and point["right"].shape[0] == 4


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("delimiter", "mark"), [(",", "."), (";", ",")])
def test_only_the_gaps_of_a_table_change(run, folder, delimiter, mark):
    header = ["zip", "items", "town  name", "order", "change", "share", "note"]
    rows = [
        [f"0{2100 + 37 * i % 90}", str(i + 1), f"Bad  Ort {'abc'[i % 3]}", f"112233445566778{801 + i**2}"]
        + [f"-{2 * i + 2}{mark}50", f"{i + 10}%", "NA" if i % 2 else "=A1"]
        for i in range(14)
    ]
    rows[3][4] = rows[5][5] = rows[7][0] = ""
    (folder / "orders.csv").write_text("\n".join(map(delimiter.join, [header, *rows])))

    result = run("solve", "missing-entries", "--data", "orders.csv", "--out", "out")

    found_header, *found = csv.reader((folder / "out" / "completed.csv").read_text().splitlines())
    change, share = found[3][4], found[5][5]
    assert mark in change and float(change.replace(mark, ".")) == pytest.approx(-8.5, abs=1)
    assert float(share.removesuffix("%").replace(mark, ".")) == pytest.approx(15, abs=1) and share.endswith("%")
    found[3][4] = found[5][5] = ""
    assert [found_header, *found] == [header, *([cell.replace("=", "'=") for cell in row] for row in rows)]
    assert "codes in zip are not filled in" in " ".join(result.out.split())
