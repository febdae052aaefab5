"""The 25,564 colors of one photograph matched to the 16,098 of another, beside `geomloss` and POT's `emd2_lazy`.

The costs would take 3.3 GB. Each library runs once, in a process of its own on one core, compiling included, and is
stopped after `CAP` seconds of the processor; then nothing is known of its time but that. fallline and `geomloss` (with
`pykeops`, which needs a compiler of C++) find the same entropic plan, for η = 1200 in 32 bits, and POT the exact one.
`geomloss` has no tolerance: it lowers its blur by a fixed factor, here 0.9 in the place of its default 0.5.
Names of libraries may be given as arguments.
"""

from __future__ import annotations

import importlib.util
import multiprocessing
import os
import re
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.timing import report

ETA, CAP = 1200.0, 90


# Each returns the cost, or u and v of the plan exp(u + v − C/ε).


def with_fallline(x, y, a, b, epsilon):
    from fallline.transport import sinkhorn_newton_sparse

    plan = sinkhorn_newton_sparse(np.float32(x), np.float32(y), a=np.float32(a), b=np.float32(b), eta=ETA)
    return np.asarray(plan.u), np.asarray(plan.v)


def with_geomloss(x, y, a, b, epsilon):
    import geomloss
    import torch

    # Its costs are half of the squared distances.
    blur = (epsilon / 2) ** 0.5
    solve = geomloss.SamplesLoss(blur=blur, scaling=0.9, debias=False, potentials=True, backend="multiscale")
    f, g = (2 / epsilon * p.numpy().ravel() for p in solve(*(torch.tensor(np.float32(z)) for z in (a, x, b, y))))
    return f + np.log(a), g + np.log(b)


def with_pot(x, y, a, b, epsilon):
    import ot

    return float(ot.lp.emd2_lazy(x, y, a, b, numItermax=10**9, return_matrix=False))


def peak() -> float:
    """The most MB that this process has held."""
    return 1024e-6 * int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def measured(module: str, run: Callable[..., Any], *problem: Any) -> tuple[Any, dict[str, float]]:
    importlib.import_module(module)
    before, began = peak(), time.process_time()
    resource.setrlimit(resource.RLIMIT_CPU, (CAP + int(began) + 1,) * 2)
    answer = run(*problem)
    return answer, {"seconds": time.process_time() - began, "MB after the imports": before, "MB at the peak": peak()}


def main() -> None:
    import jax
    from sklearn.datasets import load_sample_image

    from fallline.problems.color_transfer import Palette
    from fallline.transport import Plan, costs

    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    jax.config.update("jax_enable_x64", True)
    (x, a, _), (y, b, _) = (Palette.of(load_sample_image(f"{name}.jpg") / 255, 64) for name in ("china", "flower"))
    epsilon = float(costs(x, y).spread()) / ETA
    runs = {"fallline": with_fallline, "geomloss": with_geomloss, "ot": with_pot}
    for name in sys.argv[1:] or runs:
        if not importlib.util.find_spec(name):
            print(f"left out: it needs the module {name}")
            continue
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            try:
                answer, rows = process.submit(measured, name, runs[name], x, y, a, b, epsilon).result()
            except BrokenExecutor:
                print(f"{name} ended without an answer; it is stopped after {CAP} s")
                continue
        if isinstance(answer, tuple):
            plan = Plan(costs(x, y).times(1 / epsilon), *map(np.float64, answer), a, b, 1 / epsilon)
            answer, rows["marginal error"] = float(plan.cost), float(plan.marginal_error)
        report(f"{len(x)} x {len(y)} colors, {name}", rows | {"cost": answer}, "500 MB")


if __name__ == "__main__":
    main()
