"""Pickles that hold the bytecode of lambdas and local functions. Release 398cef3 and all later code can run this.

    PYTHONPATH=<a checkout>/src python tests/releases/stored_lambdas.py tests/releases/files/<commit>_lambdas

Each file's name begins with the version of Python that wrote it. Code objects record their files, so run the
script, the checkout and the environment from a neutral folder.
"""

import pickle
import sys
from pathlib import Path

import cloudpickle
import jax.numpy as jnp
import numpy as np

import fallline as fl

TIMES = np.linspace(0, 3, 20)
DECAY = 2 * np.exp(-TIMES) + 0.01 * np.sin(np.arange(20) ** 2)
ROWS = np.sin(np.arange(120) ** 1.5).reshape(30, 4)


def make_decay(exp=np.exp):
    return lambda x, a, b: a * exp(-b * x)


def write(folder):
    folder.mkdir(exist_ok=True)
    contents = {
        "fit": pickle.dumps(fl.fit(make_decay(), TIMES, DECAY)),
        "jax_fit": pickle.dumps(fl.fit(make_decay(jnp.exp), TIMES, DECAY)),
        "fits": pickle.dumps(fl.fit(make_decay(), TIMES, DECAY, by=np.arange(20) % 2)),
        "log_ratio": pickle.dumps(fl.inference.log_ratio(ROWS, 2 * ROWS, width=4, hidden=1, steps=4)),
        "cloudpickle": cloudpickle.dumps({"model": make_decay(), "times": TIMES}),
    }
    for name, content in contents.items():
        (folder / f"3.{sys.version_info.minor}_{name}.pickle").write_bytes(content)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
