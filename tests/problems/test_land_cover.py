"""The land cover of a scene: files as users have them, and how a map is judged."""

import numpy as np
import pytest
import scipy.io

import fallline as fl
from fallline.core.results.solution import Solution
from fallline.core.results.status import Ending, Status
from fallline.problems import instance
from fallline.problems.land_cover import generate_scene, subsample_labels
from fallline.report.figures import draw_photographs

IMAGE, TRUTH = generate_scene(1, side=24)
LABELS = subsample_labels(TRUTH, 12, 0)
NAMES = ["water", "oak wood", "grass", "corn", "soil", "town"]


@pytest.fixture
def scene(tmp_path):
    """As MATLAB writes them: labels as floating numbers, names as cells; and two files as Pavia has."""
    cells = np.empty((1, 6), object)
    cells[0, :] = NAMES
    scipy.io.savemat(tmp_path / "scene.mat", {"cube": IMAGE, "gt": LABELS.astype(float), "names": cells})
    scipy.io.savemat(tmp_path / "image.mat", {"paviaU": (1e4 * IMAGE).astype(np.uint16)})
    scipy.io.savemat(tmp_path / "gt.mat", {"paviaU_gt": LABELS.astype(np.uint8)})
    scipy.io.savemat(tmp_path / "gap.mat", {"cube": IMAGE, "gt": np.where(LABELS == 4, 0, LABELS), "names": cells})
    return tmp_path


def judged(made, x):
    status = Status(np.int32(Ending.CONVERGED), np.int32(1), np.int32(-1))
    return made.judge(Solution(x, {"value": 0.0}, status, 1, {}, fl.Calls())).status


def test_the_map_of_a_file_and_its_verdict(scene):
    made = instance("land-cover", data=str(scene / "scene.mat"))
    right = 9.0 * np.eye(6, dtype=np.float32)[TRUTH - 1]
    measured = made.measure(right)
    assert measured["share of oak wood"] == pytest.approx(np.mean(TRUTH == 2))
    assert [value for name, value in measured.items() if "left out" in name] == [1.0]
    assert "final steps" in measured["caution"]
    assert judged(made, right).converged
    assert judged(made, np.zeros_like(right)).ending is Ending.POOR_FIT
    pictures = made.view(right, right)
    np.testing.assert_array_equal(pictures["the map"].numbers, TRUTH)
    assert "oak wood" in draw_photographs(pictures)


def test_labels_in_a_file_of_their_own(scene):
    made = instance("land-cover", data=str(scene / "image.mat"), labels=str(scene / "gt.mat"))
    assert np.count_nonzero(made.problem.labels) < np.count_nonzero(LABELS)  # some are left out
    assert "image.mat" in made.description and "share of class 6" in made.measure(made.start(None))


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ("gap.mat", "labels: got no label of corn; expected at least one"),
        ("image.mat", "--data: got .* with none for the array of labels"),
        ("gt.mat", "--data: got .* with none for the image"),
        ("none.mat", "--data: got .*none.mat; expected a .mat or .npz file .*No such file"),
    ],
)
def test_files_that_cannot_be_used(scene, file, message):
    with pytest.raises(fl.InputError, match=message):
        instance("land-cover", data=str(scene / file))
