"""A run of the host loop that a release began is continued, and ends where that release would have."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_host_loop import RUNS, SINCE_FA6809C, TORCH_RUNS

import fallline as fl

FILES = Path(__file__).parent / "files"
STORED = [
    *(
        (release, name)
        for name in RUNS | TORCH_RUNS
        for release in ("52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3")
    ),
    *(
        (release, name)
        for name in SINCE_FA6809C
        for release in ("fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3")
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), STORED)
def test_a_killed_run_is_continued(release, name, tmp_path):
    if name not in RUNS:
        pytest.importorskip("torch")
    run = (RUNS | TORCH_RUNS | SINCE_FA6809C)[name]
    stored = FILES / f"{release}_host_loop"
    folder = shutil.copytree(stored / name, tmp_path / name)
    assert fl.read_checkpoint(folder).seconds > 0

    answer = run(checkpoint=folder)

    np.testing.assert_allclose(answer, np.load(stored / f"{name}.npy"), rtol=1e-3, atol=1e-4)
    np.testing.assert_array_equal(run(checkpoint=folder), answer)
