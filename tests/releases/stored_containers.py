"""Files of `pickle`, joblib and `torch.save` with objects whose classes and attributes have since been renamed.

PYTHONPATH=<a checkout>/src python tests/releases/stored_containers.py tests/releases/files/<commit>_containers
"""

import pickle
import sys
from pathlib import Path

import joblib
import numpy as np

import fallline as fl

ROWS = np.array([[0.0, 0], [0, 1], [10, 0], [10, 1]])
TIMES = np.linspace(0, 3, 20)


def build_objects():
    return {
        "clusters": fl.clustering.PowerKMeans(2, random_state=0).fit(ROWS),
        "fit": fl.fit("a*exp(-b*x)", TIMES, 2 * np.exp(-TIMES) + 1e-3 * np.sin(np.arange(20) ** 2)),
        "solution": fl.minimize(lambda x: ((x - 3) ** 2).sum(), np.zeros(2)),
        "box": fl.constrained.Box(-1.0, 2.0),
        "rows": ROWS,
    }


def write(folder):
    import torch

    folder.mkdir()
    objects = build_objects()
    (folder / "objects.pickle").write_bytes(pickle.dumps(objects))
    joblib.dump(objects, folder / "objects.joblib")
    joblib.dump(objects, folder / "objects.joblib.gz")
    torch.save(objects | {"weights": torch.arange(3.0)}, folder / "objects.pt")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
