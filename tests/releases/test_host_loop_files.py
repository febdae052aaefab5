"""A run of the host loop that a release began is continued, or restarts at its point if its algorithm has changed."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_host_loop import LOW_RANK, RUNS, SINCE_FA6809C, TORCH_RUNS, draw_exact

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
UP_TO_0_6 = ("52d5664", "fa6809c", "0a47f28")
RESTARTED = [
    *((release, name) for release in UP_TO_0_6 for name in ("robust_pca", "search")),
    *(run for run in STORED if run[1] == "matrix_completion"),  # Its gaps form a pattern.
    *((release, "large_robust_pca") for release in UP_TO_0_6[1:]),
    *((release, "transport") for release in UP_TO_0_6[:2]),
]

# The known answers, each with the error that the noise or the method leaves.
ANSWERS = {
    "robust_pca": (LOW_RANK, 1e-4),
    "large_robust_pca": (draw_exact(1400, 1)[:10] @ draw_exact(1, 1500)[:, :10], 1e-4),
    "matrix_completion": (LOW_RANK, 0.1),
    "search": ([0.946748, 2.5], 1e-4),  # where 2 (x − 1) + 5 cos 5x = 0
    "transport": (np.load(FILES / "398cef3_host_loop" / "transport.npy"), 1e-4),
}


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), RESTARTED)
def test_a_changed_algorithm_restarts_and_reaches_the_answer(release, name, tmp_path):
    run = (RUNS | SINCE_FA6809C)[name]
    folder = shutil.copytree(FILES / f"{release}_host_loop" / name, tmp_path / name)
    stored_bytes = fl.read_checkpoint(folder).path.read_bytes()

    with pytest.warns(UserWarning, match="has changed"):
        answer = run(checkpoint=folder)

    expected, tolerance = ANSWERS[name]
    np.testing.assert_allclose(answer, expected, atol=tolerance)
    (kept_folder,) = folder.glob("before-*")
    assert fl.read_checkpoint(kept_folder).path.read_bytes() == stored_bytes
    np.testing.assert_array_equal(run(checkpoint=folder), answer)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), [run for run in STORED if run not in RESTARTED])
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
