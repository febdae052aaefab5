"""A forecast from a column of a table."""

import numpy as np
import pandas as pd
import pytest

from fallline import Ending, InputError, inference, minimize
from fallline.problems import forecast
from fallline.report.figures import draw_views


def table(folder, growth):
    sales = 100 + growth ** np.arange(300) * np.random.default_rng(0).normal(size=300)
    (folder / "sales.csv").write_text("\n".join(["day,sales", *(f"d{i},{x}" for i, x in enumerate(sales))]))
    return str(folder / "sales.csv")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
@pytest.mark.parametrize(("growth", "ending"), [(1, Ending.CONVERGED), (1.02, Ending.POOR_FIT)])
def test_noise_that_grows_is_a_poor_fit(tmp_path, growth, ending):
    made = forecast(table(tmp_path, growth), lags=1)
    assert made.judge(minimize(made.problem, made.start(None), made.solver)).status.ending is ending


def test_plain_noise_gets_its_own_quantiles(tmp_path):
    made = forecast(table(tmp_path, 1), "sales", 2)
    ends = map(float, made.measure(None)["step 2"].partition("from ")[2].split(" to "))
    assert list(ends) == pytest.approx([98.355, 101.645], abs=0.25)
    assert "90% by plug-in" in draw_views(made.view(None, None))
    with pytest.raises(InputError, match="did you mean 'sales'"):
        forecast(table(tmp_path, 1), "sale")


@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
def test_a_season_that_spoils_only_later_steps_is_a_poor_fit(tmp_path):
    t = np.arange(400)
    np.savetxt(tmp_path / "a.csv", 5 * np.sin(t * np.pi / 35) + np.random.default_rng(0).normal(0, 0.05, 400))
    for ahead, ending in {1: Ending.CONVERGED, 6: Ending.POOR_FIT}.items():
        made = forecast(str(tmp_path / "a.csv"), ahead=ahead, lags=1)
        assert made.judge(minimize(made.problem, made.start(None), made.solver)).status.ending is ending


@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
def test_the_newest_row_first_gives_the_same_forecast(tmp_path):
    rows = [f"{2000 + i},{x}" for i, x in enumerate(np.random.default_rng(0).normal(size=20).cumsum())]
    said = []
    for order in (rows, rows[::-1]):
        (tmp_path / "a.csv").write_text("\n".join(["year,sales", *order]))
        said.append(forecast(str(tmp_path / "a.csv"), ahead=1).measure(None))
    assert said[0] == said[1]


def test_a_long_series_without_noise_is_not_called_short(tmp_path):
    np.savetxt(tmp_path / "a.csv", np.full(40, 7.0))
    assert forecast(str(tmp_path / "a.csv"), ahead=1).measure(None)["check"].startswith("The series has no noise")


def test_the_answer_is_that_of_the_function(tmp_path):
    t = np.arange(60)
    values = (20 + 0.4 * t) * (1 + 0.4 * np.sin(np.pi * t / 6)) * np.random.default_rng(2).normal(1, 0.02, 60)
    sales = pd.Series(values, pd.date_range("2010", periods=60, freq="MS", name="month"), name="sales")[t != 50]
    sales.to_csv(tmp_path / "sales.csv")
    _, dates, *numbers = forecast(str(tmp_path / "sales.csv")).outputs(None)["forecast.csv"].content.columns
    expected = inference.forecast(sales, 6).to_frame()
    assert dates == list(expected.index.astype(str))
    np.testing.assert_allclose(numbers, expected.T)
