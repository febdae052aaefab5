"""A federated run of a release resumes, or is followed by a new run from its point if its algorithm has changed."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases import stored_federations
from releases.stored_training import ROWS, TARGETS, squares, train

import fallline as fl

FILES = Path(__file__).parent / "files"
RELEASES = ["7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"]


@pytest.mark.slow
def test_a_run_in_the_users_variables_starts_anew_in_standardized_ones(tmp_path):
    folder = shutil.copytree(FILES / "7e26f2f_training", tmp_path / "run")
    with pytest.raises(fl.InputError, match="a folder of the same run"):
        train(20, folder, TARGETS + 1)
    stored = fl.read_checkpoint(folder)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = train(20, folder)
    assert restarted.history["value"][0] == pytest.approx(squares(stored.x, (ROWS, TARGETS)).mean(), rel=0.3)
    np.testing.assert_allclose(train(30, folder).x, [1, -2, 3], rtol=1e-3)
    np.testing.assert_array_equal(fl.read_checkpoint(folder / "before-federated-training-1").x, stored.x)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["7c39463", *RELEASES])
def test_a_run_in_standardized_variables_resumes(release, tmp_path):
    folder = shutil.copytree(FILES / f"{release}_training", tmp_path / "run")
    np.testing.assert_allclose(train(30, folder).x, [1.0000001, -1.9999977, 2.9999979], rtol=1e-4)
    assert len(list(folder.iterdir())) == 2  # it has continued the stored run


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:checkpoint. continuing")
@pytest.mark.parametrize("name", stored_federations.RUNS)
@pytest.mark.parametrize("release", RELEASES[1:])
def test_ferret_and_modules_resume_twice_and_end_where_the_release_does(release, name, tmp_path):
    stored = FILES / f"{release}_federations"
    folder = shutil.copytree(stored / name, tmp_path / name)
    run = stored_federations.RUNS[name]
    run(rounds=stored_federations.STORED_ROUNDS + 1, checkpoint=folder)
    weights = run(rounds=stored_federations.ROUNDS, checkpoint=folder)
    np.testing.assert_allclose(weights, np.load(stored / f"{name}.npy"), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in stored_federations.RUNS if name != "ferret_nodes"])
def test_the_first_ferret_and_modules_in_jax_are_followed_by_a_new_run(name, tmp_path):
    folder = shutil.copytree(FILES / "7a1f4e5_federations" / name, tmp_path / name)
    stored = fl.read_checkpoint(folder)
    contents = stored.path.read_bytes()
    run = stored_federations.RUNS[name]
    with pytest.warns(UserWarning, match="has changed"):
        run(rounds=1, checkpoint=folder)
    run(rounds=40, checkpoint=folder)

    (kept,) = folder.glob(f"before-*/{stored.path.name}")
    assert kept.read_bytes() == contents
    run(rounds=40, checkpoint=tmp_path / "new")
    restarted, new = (fl.read_checkpoint(path).history["value"] for path in (folder, tmp_path / "new"))
    assert restarted[0] < new[0] and restarted[-1] < new[-1] + 0.05 * new[0]


@pytest.mark.slow
def test_a_server_refuses_the_first_ferret_but_its_file_opens(tmp_path):
    folder = shutil.copytree(FILES / "7a1f4e5_federations" / "ferret_nodes", tmp_path / "run")
    with pytest.raises(fl.InputError, match="has changed.*all nodes must get its point"):
        stored_federations.RUNS["ferret_nodes"](rounds=6, checkpoint=folder)
    stored = fl.read_checkpoint(folder)
    assert stored.steps == stored_federations.STORED_ROUNDS
    assert sum(array.size for array in stored.x["parameters"].values()) == 19
