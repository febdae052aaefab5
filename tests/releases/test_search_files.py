"""An interrupted search of a release opens, and continues to the lowest minimum by today's algorithm."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_searches import CENTERS, SEARCHES, SINCE_398CEF3

import fallline as fl
from fallline._engine.multistart.starts import draw_starts

FILES = Path(__file__).parent / "files"
STORED = [
    *(("03efb92", name) for name in SEARCHES if name not in SINCE_398CEF3),
    *(("398cef3", name) for name in SEARCHES),
]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:checkpoint")
@pytest.mark.parametrize(("release", "name"), STORED)
def test_an_interrupted_search_resumes_to_the_lowest_minimum(name, release, tmp_path):
    call = SEARCHES[name]
    lowest = CENTERS[:, 0] if len(call["x0"]) == len(CENTERS) else [-1, -1]
    folder = shutil.copytree(FILES / f"{release}_searches" / name, tmp_path / name)
    stored = fl.read_checkpoint(folder)
    assert stored.steps > 0 and np.shape(stored.x) == call["x0"].shape

    for _ in range(2):  # The second call reads what the first has written.
        solution = fl.minimize(**call, checkpoint=folder)
        assert solution.success
        np.testing.assert_allclose(np.sort(solution.x), lowest, atol=1e-3)

        # A processor that rounds the draws otherwise than the stored hash starts a new search at the stored point.
        if (folder / "before-default-solver-4").exists():
            assert name != "points" and solution.multistart.first_value <= stored.history["value"][-1] + 1e-6
        else:
            assert solution.multistart.first_value > solution.value + 0.1


def round_draws_otherwise(monkeypatch):
    def draw(*arguments):
        rows = draw_starts(*arguments)
        return np.vstack([rows[:1], rows[1:] * (1 - 1e-15)])

    monkeypatch.setattr("fallline._engine.multistart.solve.draw_starts", draw)


@pytest.mark.slow
def test_a_stored_hash_of_other_draws_starts_a_new_search(tmp_path, monkeypatch):
    round_draws_otherwise(monkeypatch)
    folder = shutil.copytree(FILES / "398cef3_searches" / "draws", tmp_path / "run")
    stored = fl.read_checkpoint(folder)
    with pytest.raises(fl.InputError, match="a folder of the same run"):
        fl.minimize(**SEARCHES["draws"] | {"upper": 3}, checkpoint=folder)

    with pytest.warns(UserWarning, match="A new run starts at the stored point"):
        solution = fl.minimize(**SEARCHES["draws"], checkpoint=folder)
    np.testing.assert_allclose(solution.x, [-1, -1], atol=1e-3)
    assert solution.history["value"][0] == pytest.approx(stored.history["value"][-1], abs=1e-9)
    np.testing.assert_array_equal(fl.read_checkpoint(folder / "before-default-solver-4").x, stored.x)


@pytest.mark.slow
def test_a_search_is_known_by_the_count_and_the_seed_of_its_draws(tmp_path, monkeypatch):
    call = SEARCHES["draws"]
    fl.minimize(**call, checkpoint=tmp_path)
    round_draws_otherwise(monkeypatch)
    np.testing.assert_allclose(fl.minimize(**call, checkpoint=tmp_path).x, [-1, -1], atol=1e-3)
    for change in ({"key": 5}, {"starts": 13}, {"starts": None}, {"starts": SEARCHES["points"]["starts"]}):
        with pytest.raises(fl.InputError, match="its x0, starts or key is different"):
            fl.minimize(**call | change, checkpoint=tmp_path)
