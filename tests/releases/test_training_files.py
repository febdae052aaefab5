"""A federated run of a release continues in the variables in which it began."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases import stored_federations
from releases.stored_training import TARGETS, train

import fallline as fl

FILES = Path(__file__).parent / "files"
AFTER_30_ROUNDS = [1.0003307, 0.48900247, 0.5033694]  # by that release, unbroken


@pytest.mark.slow
def test_a_run_on_a_column_far_from_zero_resumes_twice(tmp_path):
    folder = shutil.copytree(FILES / "7e26f2f_training", tmp_path / "run")
    with pytest.raises(fl.InputError, match="a folder of the same run"):
        train(20, folder, TARGETS + 1)
    with pytest.warns(UserWarning, match="cannot prove that it is the same run"):
        train(20, folder)
    np.testing.assert_allclose(train(30, folder).x, AFTER_30_ROUNDS, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", ["7c39463", "7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"]
)
def test_a_run_in_standardized_variables_resumes(release, tmp_path):
    folder = shutil.copytree(FILES / f"{release}_training", tmp_path / "run")
    np.testing.assert_allclose(train(30, folder).x, [1.0000001, -1.9999977, 2.9999979], rtol=1e-4)
    assert len(list(folder.iterdir())) == 2  # it has continued the stored run


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:checkpoint. continuing")
@pytest.mark.parametrize("name", stored_federations.RUNS)
@pytest.mark.parametrize(
    "release", ["7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"]
)
def test_ferret_and_modules_resume_twice_and_end_where_the_release_does(release, name, tmp_path):
    stored = FILES / f"{release}_federations"
    folder = shutil.copytree(stored / name, tmp_path / name)
    run = stored_federations.RUNS[name]
    run(rounds=stored_federations.STORED_ROUNDS + 1, checkpoint=folder)
    weights = run(rounds=stored_federations.ROUNDS, checkpoint=folder)
    np.testing.assert_allclose(weights, np.load(stored / f"{name}.npy"), rtol=1e-4, atol=1e-6)
