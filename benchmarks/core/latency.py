"""How long after a Ctrl-C a long run returns, and how long after one process is killed `fallline launch` ends."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.timing import report

RUN = """
import os, jax.numpy as jnp, numpy as np, optax, fallline as fl

def started(progress):
    if progress.step > 1000:
        print(os.getpid(), flush=True)

solver = fl.optimizer(optax.sgd, learning_rate=1.0)
fl.minimize(lambda x: -jnp.sum(x), np.zeros(20_000, np.float32), solver, steps=2**31 - 1, every=10**6, callback=started)
print("returned", flush=True)
"""


def seconds_after(command: list[str], number: signal.Signals) -> float:
    """From a signal to the first process that reports, until the run has returned or the command has ended."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        os.kill(int(process.stdout.readline().split()[-1]), number)
        began = time.perf_counter()
        next((line for line in process.stdout if "returned" in line), None)
        return time.perf_counter() - began


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "run.py")
        script.write_text(RUN)
        launch = [sys.executable, "-m", "fallline", "launch", "2", str(script)]
        rows = {"Ctrl-C to the solution": seconds_after([sys.executable, str(script)], signal.SIGINT)}
        rows["a killed process to the end of the launch"] = seconds_after(launch, signal.SIGKILL)
    report("seconds until a run ends", rows, "1 and 10")
