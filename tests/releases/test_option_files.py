"""A stored run continues although its solver no longer takes the older names of its options."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_options import FOLDER, ROWS, SOLVE, train_on_stream

from fallline import InputError, read_checkpoint
from fallline._stored.options import upgrade_command
from fallline.cli import main

FILES = Path(__file__).parent / "files" / "398cef3_options"

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:checkpoint. continuing")]


def test_a_run_on_a_stream_continues(tmp_path):
    folder = shutil.copytree(FILES / "stream", tmp_path / "run")
    np.testing.assert_allclose(train_on_stream(12, folder).x, train_on_stream(12).x, rtol=1e-5)


def test_a_command_with_an_old_option_resumes(tmp_path, capsys):
    folder = shutil.copytree(FILES / "command", tmp_path / "run")
    for file in folder.glob("*.json"):
        file.write_text(file.read_text("utf-8").replace(FOLDER, tmp_path.as_posix()), "utf-8")

    main(["resume", str(folder), "--steps", "12", "--json"])
    resumed = json.loads(capsys.readouterr().out)
    main([*SOLVE[:-1], "--set", "learning_rate=0.001", "--steps", "12", "--json"])
    unbroken = json.loads(capsys.readouterr().out)
    assert (resumed["steps"], resumed["value"]) == (12, pytest.approx(unbroken["value"], rel=1e-9))


def test_a_command_gets_todays_name_of_its_solver():
    assert upgrade_command("robust-pca", ["step_size=0.5"]) == ("trimmed-gradient", ("step_size=0.5",))


def test_a_finished_run_on_a_stream_is_returned_only_for_its_data(tmp_path):
    folder = shutil.copytree(FILES / "stream", tmp_path / "run")
    with pytest.raises(InputError, match="finished, and its data set may be different"):
        train_on_stream(6, folder, batches=ROWS[1:])
    np.testing.assert_array_equal(train_on_stream(6, folder).x, read_checkpoint(FILES / "stream").x)
