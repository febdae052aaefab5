"""A classifier from a table with a column of owners."""

import jax
import numpy as np
import pytest

from fallline import Ending, InputError, minimize
from fallline.problems import clients


def table(folder, signal):
    forces = 1e4 * np.random.default_rng(0).normal(signal * (np.arange(300) % 2))
    rows = [f"{'abc'[i % 3]};{forces[i]:.0f};7;{['up', 'down'][i % 2]}" for i in range(300)]
    (folder / "readings.csv").write_text("\n".join(["person;force;always;exercise", *rows]))
    return str(folder / "readings.csv")


@pytest.mark.extended
@pytest.mark.parametrize(("signal", "ending"), [(10, Ending.CONVERGED), (0, Ending.POOR_FIT)])
def test_separate_classes_are_learned_in_any_units_and_noise_is_a_poor_fit(tmp_path, signal, ending):
    made = clients(table(tmp_path, signal), "person", "exercise")
    run = made.judge(
        minimize(made.problem, made.start(jax.random.key(0)), made.solver, stop=made.stop, steps=9999, key=0)
    )
    assert run.status.ending is ending
    assert (made.measure(run.x)["share right of 60 held-out rows"] == 1) == bool(signal)


def test_wrong_columns_are_named(tmp_path):
    with pytest.raises(InputError, match="client: got 'persons'.*did you mean 'person'"):
        clients(table(tmp_path, 1), "persons", "exercise")
    with pytest.raises(InputError, match="'up' in column exercise, line 2"):
        clients(table(tmp_path, 1), "person", "always", features="force,exercise")
