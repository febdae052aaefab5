"""An interrupted search of a release opens, and continues to the lowest minimum by today's algorithm."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_searches import CENTERS, SEARCHES, SINCE_398CEF3

import fallline as fl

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
        assert solution.multistart.first_value > solution.value + 0.1
