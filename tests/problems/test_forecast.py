"""A forecast from a column of a table."""

import numpy as np
import pytest

from fallline import Ending, InputError, minimize
from fallline.problems import forecast
from fallline.report.figures import views


def table(folder, growth):
    sales = 100 + growth ** np.arange(300) * np.random.default_rng(0).normal(size=300)
    (folder / "sales.csv").write_text("\n".join(["day,sales", *(f"d{i},{x}" for i, x in enumerate(sales))]))
    return str(folder / "sales.csv")


@pytest.mark.parametrize(("growth", "ending"), [(1, Ending.CONVERGED), (1.02, Ending.POOR_FIT)])
def test_noise_that_grows_is_a_poor_fit(tmp_path, growth, ending):
    made = forecast(table(tmp_path, growth))
    assert made.judge(minimize(made.problem, made.start(None), made.solver)).status.ending is ending


def test_plain_noise_gets_its_own_quantiles(tmp_path):
    made = forecast(table(tmp_path, 1), "sales", 2)
    ends = map(float, made.measure(None)["step 2"].partition("from ")[2].split(" to "))
    assert list(ends) == pytest.approx([98.355, 101.645], abs=0.25)
    assert "90% by plug-in" in views(made.view(None, None))
    with pytest.raises(InputError, match="did you mean 'sales'"):
        forecast(table(tmp_path, 1), "sale")
