"""Sharded parameters and their optimizer's state stay sharded. The script has the assertions."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fallline import read_checkpoint
from fallline.cli import main

SCRIPT = Path(__file__).with_name("scripts") / "sharded_parameters.py"


@pytest.mark.slow
def test_on_two_devices_when_resuming_and_diverging(tmp_path, child_environment):
    two = child_environment | {"JAX_NUM_CPU_DEVICES": "2"}
    done = subprocess.run([sys.executable, SCRIPT, tmp_path], env=two, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


@pytest.mark.extended
@pytest.mark.slow
def test_on_two_processes_that_each_write_their_own_shards(tmp_path):
    assert main(["launch", "2", str(SCRIPT), str(tmp_path)]) == 0
    assert len(list((tmp_path / "automatic").glob("*.shards"))) == 2
    saved = read_checkpoint(tmp_path / "automatic")
    np.testing.assert_allclose(saved.x["w"], np.load(tmp_path / "expected.npy"), atol=1e-5)
