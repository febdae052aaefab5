"""Runs whose solvers had options under older names, or accepted such names. Release 398cef3 wrote these files.

PYTHONPATH=<its checkout>/src python tests/releases/stored_options.py tests/releases/files/398cef3_options
"""

import contextlib
import sys
import tempfile
from pathlib import Path
from shutil import copytree

import numpy as np

import fallline as fl
from fallline.cli import main

FOLDER = "WORKING-DIRECTORY"
SOLVE = ["solve", "rosenbrock", "--with", "last-iterate", "--set", "steps=12", "--quiet"]
ROWS = np.sin(np.arange(48.0) ** 1.5).reshape(12, 2, 2).astype(np.float32)


def train_on_stream(steps, folder=None, batches=ROWS):
    stream = fl.Stream(lambda w, rows: (rows @ w - 1) ** 2, list(batches))
    solver = fl.optimizer(fl.descent.last_iterate, learning_rate=0.1, steps=12)
    return fl.minimize(stream, np.zeros(2, np.float32), solver, steps=steps, key=0, checkpoint=folder)


def write(folder):
    train_on_stream(6, folder / "stream")
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        main([*SOLVE, "--set", "eta=0.001", "--steps", "6", "--checkpoint", "kept"])
        copytree("kept", folder / "command")
        for file in (folder / "command").glob("*.json"):
            file.write_text(file.read_text().replace(str(Path.cwd()), FOLDER))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
