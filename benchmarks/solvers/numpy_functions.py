"""The default solver on NumPy functions: SciPy's global benchmark functions, each from random starts in its box.

    python -m benchmarks.solvers.numpy_functions SCIPY_SOURCE [SEED]

`SCIPY_SOURCE` is a copy of SciPy's source. A function counts as smooth unless its code uses an operation with a kink or
a jump, or the run ends on the tip of a cone, as of a norm. An end counts as a minimum if Nelder-Mead, from a small
simplex around it, finds nothing lower by 1e-6, and by what the last digits of the point change.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import re
import sys
import types
import warnings
from collections import Counter
from pathlib import Path

import numpy as np
from scipy import optimize

from benchmarks.timing import report
from fallline.compat.scipy import minimize

STARTS = 2
OUTCOMES = (
    "success at a minimum",
    "at a minimum without success",
    "plateau",
    "no success, no minimum",
    "false success",
)
NOT_SMOOTH = re.compile(r"\b(abs|floor|sign|round|where|if|max|min|maximum|minimum|random|ceil|int)\b|%")


def functions(source):
    """An instance of each benchmark class, by name."""
    package = types.ModuleType("scipy_benchmarks")
    package.__path__ = [str(Path(source) / "benchmarks" / "benchmarks")]
    sys.modules[package.__name__] = package
    common = sys.modules["scipy_benchmarks.common"] = types.ModuleType("common")  # the real one needs SciPy's runner
    common.safe_import = contextlib.nullcontext
    module = importlib.import_module("scipy_benchmarks.go_benchmark_functions")
    classes = inspect.getmembers(module, lambda a: inspect.isclass(a) and issubclass(a, module.Benchmark))
    return {name: cls() for name, cls in classes if cls is not module.Benchmark}


def is_minimum(function, x, value, width):
    lower, upper = np.transpose(function.bounds)
    steps = width * np.minimum(np.maximum(np.abs(x), 1), upper - lower) * np.where(x > (lower + upper) / 2, -1, 1)
    options = {"initial_simplex": np.vstack([x, x + np.diag(steps)]), "xatol": 1e-10, "fatol": 1e-14}
    near = optimize.Bounds(np.maximum(lower, x - 10 * abs(steps)), np.minimum(upper, x + 10 * abs(steps)))
    lowest = optimize.minimize(function.fun, x, method="Nelder-Mead", bounds=near, options=options).fun
    last_digits = abs(function.fun(np.clip(x * (1 + 1e-15), lower, upper)) - value)
    return lowest >= value - 1e-6 * abs(value) - 1e-9 - last_digits


def is_on_cone(function, x):
    """Whether the second difference along a line falls like its step, and not like the square of it."""
    direction = np.maximum(np.abs(x), 1) * np.cos(np.arange(len(x)))
    wide, narrow = (
        function.fun(x + h * direction) + function.fun(x - h * direction) - 2 * function.fun(x) for h in (1e-6, 1e-7)
    )
    return 9 * narrow < wide < 11 * narrow


def main() -> None:
    if len(sys.argv) < 2:
        print("left out: it needs the folder of SciPy's source as its argument")
        return
    warnings.simplefilter("ignore")
    random = np.random.default_rng(int(sys.argv[2]) if len(sys.argv) > 2 else 3)
    counts = {"smooth": Counter(), "with kinks or jumps": Counter()}
    for name, function in functions(sys.argv[1]).items():
        code = inspect.getsource(function.fun)
        if "random" in code:
            continue
        for start in random.uniform(*np.transpose(function.bounds), (STARTS, function.N)):
            if not np.isfinite(function.fun(start)):
                continue
            found = minimize(function.fun, start, bounds=function.bounds)
            kind = "with kinks or jumps" if NOT_SMOOTH.search(code) or is_on_cone(function, found.x) else "smooth"
            widths = (1e-4, 1e-7) if found.success else (1e-4,)  # some functions have minima closer than 1e-3
            is_true = any(is_minimum(function, found.x, found.fun, width) for width in widths)
            outcome = {
                (True, True): "success at a minimum",
                (False, True): "plateau" if "plateau" in found.message else "at a minimum without success",
                (False, False): "no success, no minimum",
                (True, False): "false success",
            }[found.success, is_true]
            counts[kind].update(["runs", outcome])
            if outcome != "success at a minimum" and (kind == "smooth" or not is_true):
                print(kind, name, outcome, found.x[:3], found.fun, found.nfev, found.message[:130], sep=" | ")
    rows = {kind: {name: counted[name] for name in ("runs", *OUTCOMES)} for kind, counted in counts.items()}
    report("ends of runs on NumPy functions", rows, "at most 3% of the smooth minima without success")


if __name__ == "__main__":
    main()
