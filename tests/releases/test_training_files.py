"""A federated run of a release continues in the variables in which it began."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_training import TARGETS, train

import fallline as fl

STORED = Path(__file__).parent / "files" / "7e26f2f_training"
AFTER_30_ROUNDS = [1.0003307, 0.48900247, 0.5033694]  # by that release, unbroken


@pytest.mark.slow
def test_a_run_on_a_column_far_from_zero_resumes_twice(tmp_path):
    folder = shutil.copytree(STORED, tmp_path / "run")
    with pytest.raises(fl.InputError, match="a folder of the same run"):
        train(20, folder, TARGETS + 1)
    with pytest.warns(UserWarning, match="cannot prove that it is the same run"):
        train(20, folder)
    np.testing.assert_allclose(train(30, folder).x, AFTER_30_ROUNDS, rtol=1e-4)
