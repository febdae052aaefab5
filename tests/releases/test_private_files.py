"""A private run of 0.10.0 continues with secret noise, shows no exact loss, and tells if its first noise was public."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_private import FOLDER, PROBLEM_FILE, WEIGHTS, minimize, train

import fallline as fl
from fallline.cli import main

FILES = Path(__file__).parent / "files" / "398cef3_private"

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:checkpoint. continuing")]


def admits_known_key(output):
    return "ε does not hold" in str(output)


def resume_copies(run, name, tmp_path, **options):
    return [run(200, shutil.copytree(FILES / name, tmp_path / copy), **options) for copy in ("first", "second")]


@pytest.mark.parametrize("run", [minimize, train])
def test_a_run_continues_with_its_secret_key(run, tmp_path):
    first, second = resume_copies(run, run.__name__, tmp_path)

    np.testing.assert_array_equal(first.x, second.x)
    np.testing.assert_allclose(first.x, WEIGHTS, atol=0.1)
    assert first.success and not admits_known_key(first)
    assert set(first.history) == {"step", "model_norm"}


@pytest.mark.parametrize("run", [minimize, train])
def test_a_run_whose_key_is_lost_is_refused(run, tmp_path):
    folder = shutil.copytree(FILES / run.__name__, tmp_path / "run", ignore=shutil.ignore_patterns("secret.key"))
    with pytest.raises(fl.InputError, match="its key is different"):
        run(200, folder)


@pytest.mark.parametrize("run", [minimize, train])
@pytest.mark.parametrize("key", [None, 0])
def test_a_seeded_run_keeps_its_seed_only_on_request(run, key, tmp_path):
    first, second = resume_copies(run, f"{run.__name__}_seeded", tmp_path, key=key)

    assert np.array_equal(first.x, second.x) == (key == 0)
    assert admits_known_key(first)


def test_a_command_leaves_its_default_seed(tmp_path, capsys):
    (tmp_path / "private.py").write_text(PROBLEM_FILE, "utf-8")
    points = []
    for name in ("first", "second"):
        folder = shutil.copytree(FILES / "command", tmp_path / name)
        call = folder / "solve.json"
        call.write_text(call.read_text("utf-8").replace(FOLDER, tmp_path.as_posix()), "utf-8")

        for steps in (60, 200):  # The second call finds a checkpoint with the secret key.
            report = tmp_path / f"{name}-{steps}"
            main(["resume", str(folder), "--steps", str(steps), "--trust", "--json", "--out", str(report)])
            record = json.loads(capsys.readouterr().out)
            assert record["seed"] is None and "value" not in record
            assert admits_known_key(record["private"]["warnings"])
            assert (report / "history.csv").read_text("utf-8").splitlines()[0] == "step,model_norm"
        points.append(fl.read_checkpoint(folder).x)

    assert not np.array_equal(*points)
    np.testing.assert_allclose(points[0], WEIGHTS, atol=0.1)
