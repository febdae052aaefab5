"""Private runs that stopped after 30 of their 100 rounds. Release 398cef3 wrote these files.

PYTHONPATH=<its checkout>/src python tests/releases/stored_private.py tests/releases/files/398cef3_private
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
FEATURES = np.sin(np.arange(3200.0) ** 1.5).reshape(4, 400, 2).astype(np.float32)
WEIGHTS = np.float32([1, -0.5])
TARGETS = FEATURES @ WEIGHTS
PROBLEM_FILE = """
import fallline as fl
import numpy as np

features = np.sin(np.arange(3200.0) ** 1.5).reshape(4, 400, 2)
data = features, features @ [1, -0.5]
problem = fl.distributed.Sharded(lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2, data)
x0 = np.zeros(2)
"""


def squared_errors(weights, batch):
    return (batch[0] @ weights - batch[1]) ** 2 / 2


def minimize(steps, folder, key=None):
    problem = fl.distributed.Sharded(squared_errors, (FEATURES, TARGETS))
    return fl.minimize(problem, np.zeros(2), fl.distributed.diff2(), steps=steps, key=key, checkpoint=folder)


def train(steps, folder, key=None):
    clients = list(zip(FEATURES, TARGETS, strict=True))
    method = fl.distributed.diff2(rounds=100)
    rounds = min(steps, 100)
    return fl.federated.train(squared_errors, np.zeros(2), clients, method, rounds=rounds, key=key, checkpoint=folder)


def write(folder):
    for run in (minimize, train):
        run(30, folder / run.__name__)
        run(30, folder / f"{run.__name__}_seeded", key=0)

    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        Path("private.py").write_text(PROBLEM_FILE)
        main(["solve", "private.py:problem", "--with", "diff2", "--steps", "30", "--checkpoint", "kept", "--quiet"])
        copytree("kept", folder / "command")
        for file in (folder / "command").glob("*.json"):
            file.write_text(file.read_text().replace(str(Path.cwd()), FOLDER))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
