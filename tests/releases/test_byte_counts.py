"""A run of 0.10.0 continues with the bytes of an average worker, although its rounds counted those of all."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases import stored_training
from releases.stored_runs import RUNS, STORED_STEPS

import fallline as fl
from fallline._stored.byte_counts import with_mean_bytes

FILES = Path(__file__).parent / "files"
pytestmark = pytest.mark.slow


def test_the_bytes_of_a_round_are_divided_once(tmp_path):
    folder = shutil.copytree(FILES / "398cef3" / "topk_sparsified", tmp_path / "run")
    call = RUNS["topk_sparsified"]()
    for steps in (STORED_STEPS, 8, 8):  # Without a further step, the result has the stored counts.
        resumed = fl.minimize(**call, steps=steps, checkpoint=folder)
        assert resumed.state.bytes_up == fl.minimize(**call, steps=steps).state.bytes_up


def test_the_bytes_of_a_federation_stay(tmp_path):
    folder = shutil.copytree(FILES / "398cef3_training", tmp_path / "run")
    assert stored_training.train(12, folder).state.bytes_up == 12 * 3 * 4


def test_a_history_keeps_its_other_columns():
    history = with_mean_bytes({"bytes_down": np.array([0.0, 6.0]), "value": np.array([6.0, 3.0])}, num_workers=3)
    np.testing.assert_equal(history, {"bytes_down": [0, 2], "value": [6, 3]})
