"""CUTEst problems of 1,000 to 100,000 coordinates: time until the value that SciPy's L-BFGS-B ends at is reached.

Needs `pip install --no-deps sif2jax`. Compiling is left out on both sides; SciPy calls compiled functions. Names of
problems may be given as arguments.
"""

from __future__ import annotations

import contextlib
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize
from jax.flatten_util import ravel_pytree

import fallline as fl
from benchmarks.solvers.cutest_problems import problems
from benchmarks.timing import report

SECONDS = 10.0  # the most that each solver gets for a problem
UNBOUNDED = {"INDEF", "FLETBV3M", "FLETCBV3"}
SLOW = {"DRCAV1LQ", "DRCAV2LQ", "CYCLOOCFLS"}  # to compile


def scipy_run(f, x0):
    """Seconds and lowest value of L-BFGS-B, with tolerances that do not end it early."""
    compiled = jax.jit(jax.value_and_grad(f))
    jax.block_until_ready(compiled(x0))
    began, lowest = time.perf_counter(), np.inf

    def both(x):
        nonlocal lowest
        if time.perf_counter() - began > SECONDS:
            raise TimeoutError
        value, gradient = compiled(x)
        lowest = min(lowest, float(value))
        return float(value), np.asarray(gradient)

    options = {"maxiter": 10**6, "maxfun": 10**6, "ftol": 1e-13, "gtol": 1e-7}
    with contextlib.suppress(TimeoutError):
        scipy.optimize.minimize(both, np.asarray(x0), jac=True, method="L-BFGS-B", options=options)
    return time.perf_counter() - began, lowest


def main() -> None:
    jax.config.update("jax_enable_x64", True)
    ahead, count, ratios = 0, 0, []
    for problem in {p.name: p for p in problems()}.values():
        start, rebuild = ravel_pytree(problem.y0)
        left_out = problem.name in UNBOUNDED | SLOW or (sys.argv[1:] and problem.name not in sys.argv[1:])
        if not 1000 <= start.size <= 100_000 or left_out:
            continue
        x0 = jnp.asarray(start, float)

        def f(x, problem=problem, rebuild=rebuild):
            return problem.objective(rebuild(x), problem.args)

        seconds, value = scipy_run(f, x0)
        target = value + 1e-6 * max(abs(value), 1e-4)
        rules = fl.below("value", target) | fl.time_limit(SECONDS)
        for _ in range(2):  # the second run compiles nothing
            found = fl.minimize(f, x0, fl.trust_region(), steps=10**6, stop=rules, progress=False)
        reached = float(found.value) <= target
        count, ahead = count + 1, ahead + (reached and found.seconds <= seconds)
        ratios.append(found.seconds / seconds if reached else np.inf)
        theirs, ours = f"{seconds:7.3f} s {value:13.6g}", f"{found.seconds:7.3f} s {float(found.value):13.6g}"
        print(f"{problem.name:11s}{x0.size:7d}  L-BFGS-B {theirs}   fallline {ours}{'' if reached else '  above'}")
    report(
        "CUTEst, 1,000 to 100,000 coordinates, time to the value of SciPy's L-BFGS-B",
        {"problems": count, "fallline is first on": ahead, "median ratio of times": float(np.median(ratios))},
        "first on two thirds",
    )


if __name__ == "__main__":
    main()
