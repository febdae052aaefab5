"""A problem with constraints from many starts at once, beside loops over SciPy's SLSQP and IPOPT (`casadi`) and beside
`slsqp-jax` under `vmap`; the first call; and the shares of 16 spectra in all pixels of Indian Pines.

Times are of the processor, the least of several, and without compiling except for the first call. The names of the
last three functions may be given as arguments.
"""

from __future__ import annotations

import collections
import importlib.util
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize

import fallline as fl
from benchmarks.timing import interleaved, profile, report
from fallline.problems.shares import shares

STARTS, FEW = 1000, 20  # a peer's time is that of a few, scaled up
LEAST = 0.24150513


def objective(x):
    """Problem 77 of Hock and Schittkowski."""
    return (x[0] - 1) ** 2 + (x[0] - x[1]) ** 2 + (x[2] - 1) ** 2 + (x[3] - 1) ** 4 + (x[4] - 1) ** 6


def equations(x):
    first = x[0] ** 2 * x[3] + jnp.sin(x[3] - x[4]) - 2 * 2**0.5
    return jnp.stack([first, x[1] + x[2] ** 4 * x[3] ** 2 - 8 - 2**0.5])


def with_ipopt(starts):
    import casadi as ca

    x = ca.SX.sym("x", 5)
    f = (x[0] - 1) ** 2 + (x[0] - x[1]) ** 2 + (x[2] - 1) ** 2 + (x[3] - 1) ** 4 + (x[4] - 1) ** 6
    g = ca.vertcat(x[0] ** 2 * x[3] + ca.sin(x[3] - x[4]) - 2 * 2**0.5, x[1] + x[2] ** 4 * x[3] ** 2 - 8 - 2**0.5)
    quiet = {"ipopt.print_level": 0, "print_time": 0, "ipopt.sb": "yes"}
    solve = ca.nlpsol("solve", "ipopt", {"x": x, "f": f, "g": g}, quiet)
    return lambda: [solve(x0=start, lbg=0, ubg=0) for start in starts]


def with_slsqp(starts):
    both, slope = jax.jit(jax.value_and_grad(objective)), jax.jit(jax.jacobian(equations))
    value = jax.jit(equations)
    held = {"type": "eq", "fun": lambda x: np.asarray(value(x)), "jac": lambda x: np.asarray(slope(x))}

    def call(x):
        f, g = both(x)
        return float(f), np.asarray(g)

    return lambda: [scipy.optimize.minimize(call, s, jac=True, method="SLSQP", constraints=held) for s in starts]


def with_slsqp_jax(starts):
    import optimistix as optx
    from slsqp_jax import SLSQP

    solver = SLSQP(eq_constraint_fn=lambda x, _: equations(x), n_eq_constraints=2)

    @jax.jit
    @jax.vmap
    def solve(x):
        return optx.minimise(lambda x, _: (objective(x), None), solver, x, has_aux=True, throw=False).value

    began = time.process_time()
    ends = np.asarray(solve(starts))
    print(f"slsqp-jax: the first call takes {time.process_time() - began:.1f} s")
    solved = (np.abs(objective(ends.T) - LEAST) < 1e-5) & np.all(np.abs(equations(ends.T)) < 1e-5, axis=0)
    print(f"slsqp-jax: {np.sum(solved)} of {len(starts)} starts end at the least value")
    return lambda: jax.block_until_ready(solve(starts))


def many_starts() -> None:
    starts = 2 + 0.5 * np.random.default_rng(0).standard_normal((STARTS, 5))
    solve = jax.jit(jax.vmap(lambda start: fl.minimize(objective, start, constraints=equations)))
    found = solve(starts)
    runs = {"fallline": lambda: jax.block_until_ready(solve(starts)), "SLSQP": with_slsqp(starts[:FEW])}
    peers = {"IPOPT": ("casadi", with_ipopt), "slsqp-jax": ("slsqp_jax", with_slsqp_jax)}
    for name, (package, make) in peers.items():
        if importlib.util.find_spec(package):
            runs[name] = make(starts[:FEW])
        else:
            print(f"left out: {name} needs the package {package}")
    seconds = interleaved(runs, rounds=5, warm=1, pick=min, clock=time.process_time)
    rows = {"fallline: converged": int(np.sum(found.status.converged))}
    rows["fallline: at the least value"] = int(np.sum(np.abs(found.value - LEAST) < 1e-5))
    rows |= {f"{name}, ms a start": 1e3 * t / (STARTS if name == "fallline" else FEW) for name, t in seconds.items()}
    report("HS77 from 1,000 starts", rows, "30 times faster than loops")
    print(f"steps: {np.median(found.steps):g} in the median, {np.max(found.steps)} at most")
    print(f"{np.sum(found.state.has_failed)} starts needed the interior point")
    profile("HS77 from 1,000 starts", runs["fallline"], most=12)


def first_call() -> None:
    """With the shares of its time on the clock that JAX reports for lowering and compiling."""
    spent = collections.defaultdict(list)
    jax.monitoring.register_event_duration_secs_listener(lambda event, seconds, **_: spent[event].append(seconds))
    began, cpu = time.perf_counter(), time.process_time()
    fl.minimize(objective, np.full(5, 2.0), constraints=equations)
    seconds, rows = time.perf_counter() - began, {"seconds of CPU": time.process_time() - cpu}
    lowered, compiled = (spent[f"/jax/core/compile/{s}_duration"] for s in ("jaxpr_to_mlir_module", "backend_compile"))
    rows |= {"programs": len(compiled), "share of lowering": sum(lowered) / seconds}
    rows |= {"share of compiling": sum(compiled) / seconds, "of the largest program alone": max(compiled) / seconds}
    report("The first call, compiling included", rows, "2 s of CPU")


def pixels() -> None:
    scene = shares()
    start, at_once = scene.start(None), jax.jit(lambda problem: problem.shares(problem.signals))
    runs = {
        "one vmap, s": lambda: jax.block_until_ready(at_once(scene.problem)),
        "in blocks, as by the command, s": lambda: fl.minimize(scene.problem, start, scene.solver, progress=False),
    }
    report("The shares of 21,025 pixels", interleaved(runs, rounds=2, warm=1, pick=min, clock=time.process_time), "3 s")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    for part in (first_call, many_starts, pixels):
        if part.__name__ in (sys.argv[1:] or [part.__name__]):
            part()
