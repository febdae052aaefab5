"""The default `minimize` on 16 non-convex problems of machine learning, beside the everyday solver for each.

    python -m benchmarks.suites.learning [--float32 | --float64] [--default-peer] [NAME ...]

The peer is SciPy's L-BFGS-B with a compiled gradient, `least_squares` with a compiled Jacobian, or `torch.optim.LBFGS`
with its strong Wolfe search. Each side runs once in a new process, from the same start. Times are CPU seconds with
compiling. We are level if our value is at most 1% above that of the peer's defaults, with at most twice its memory, and

- a network has that value when it is stopped after the peer's time plus 2 s, and returns within 2 s more;
- any other problem ends with success and a verdict of second order, within three times the peer's time plus 5 s.

The peer also runs with 30 pairs and tight tolerances. Only a run of everything is recorded.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
import warnings
from typing import NamedTuple

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import optimize

from benchmarks.learning_problems import DEVELOPMENT, HELD_OUT
from benchmarks.timing import report
from fallline import Residuals, Verdict, minimize

PEER_SECONDS = 20
KILL_SECONDS = 90
PROBLEMS = {problem.__name__: problem for problem in DEVELOPMENT + HELD_OUT}


class Outcome(NamedTuple):
    value: float
    success: bool
    algorithm: str
    seconds: float
    megabytes: float
    is_network: bool


def run_scipy(task, is_late, is_tight):
    x0, unravel = ravel_pytree(task.start)

    def compile_for_scipy(transform):
        compiled = jax.jit(transform(lambda x: task.function(unravel(x))))
        return lambda x: jax.tree.map(lambda part: np.array(part, float), compiled(x.astype(x0.dtype)))

    def stop_if_late(_):
        if is_late():
            raise StopIteration

    start = np.asarray(x0, float)
    if task.form == "residuals":
        options = {"ftol": 1e-15, "xtol": 1e-15, "gtol": 1e-15, "x_scale": "jac"} if is_tight else {}
        residuals, jacobian = compile_for_scipy(lambda function: function), compile_for_scipy(jax.jacfwd)
        result = optimize.least_squares(residuals, start, jacobian, callback=stop_if_late, **options)
        return result.cost, result.success, "least_squares"

    result = optimize.minimize(
        compile_for_scipy(jax.value_and_grad),
        start,
        jac=True,
        method="L-BFGS-B",
        bounds=None if task.lower is None else optimize.Bounds(task.lower),
        callback=stop_if_late,
        options={"maxcor": 30, "ftol": 1e-15, "gtol": 1e-12, "maxiter": 10**6, "maxfun": 10**6} if is_tight else {},
    )
    return result.fun, result.success, "L-BFGS-B"


def run_torch(task, is_late, is_tight):
    import torch

    is_module = isinstance(task.start, torch.nn.Module)
    parameters = task.start.parameters() if is_module else [tensor.requires_grad_() for tensor in task.start]
    options = {"history_size": 30, "tolerance_grad": 1e-12, "tolerance_change": 1e-15} if is_tight else {}
    optimizer = torch.optim.LBFGS(parameters, max_iter=10**6, line_search_fn="strong_wolfe", **options)
    values = []

    def closure():
        if is_late():
            raise TimeoutError
        optimizer.zero_grad()
        loss = task.function(task.start)
        loss.backward()
        values.append(loss.item())
        return loss

    try:
        optimizer.step(closure)
    except TimeoutError:
        return np.nanmin(values), False, "LBFGS"
    return np.nanmin(values), True, "LBFGS"


def run_ours(task, is_late):
    problem = Residuals(task.function) if task.form == "residuals" else task.function
    solution = minimize(problem, task.start, lower=task.lower, callback=lambda _: is_late())
    certificate = solution.certificate
    is_certified = certificate and (certificate.is_minimum or certificate.verdict is Verdict.SECOND_ORDER_STATIONARY)
    return solution.value, solution.success and is_certified, solution.algorithm


def run_side(name, precision, side, budget):
    """Run one side in this process, and print its outcome."""
    warnings.simplefilter("ignore")
    jax.config.update("jax_enable_x64", precision == "float64")
    if name.startswith("torch"):
        import torch

        torch.set_default_dtype(getattr(torch, precision))
        torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports the compiler, and imports are not timed.
    task = PROBLEMS[name](np.random.default_rng(0))
    if task.form != "torch":  # From a start in float64, `minimize` would compute in float64 whatever JAX is set to.
        task = task._replace(start=jax.tree.map(lambda leaf: np.asarray(leaf, precision), task.start))

    began = time.process_time()
    resource.setrlimit(resource.RLIMIT_CPU, (int(began) + KILL_SECONDS,) * 2)

    def is_late():
        return time.process_time() - began > float(budget)

    run_peer = run_torch if task.form == "torch" else run_scipy
    value, success, algorithm = run_ours(task, is_late) if side == "ours" else run_peer(task, is_late, side == "tight")
    seconds = time.process_time() - began
    megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000
    print(json.dumps(Outcome(float(value), bool(success), algorithm, seconds, megabytes, task.is_network)))


def measure(name, precision, side, budget):
    command = [sys.executable, "-m", "benchmarks.suites.learning", "--side", name, precision, side, str(budget)]
    child = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if child.returncode:
        return Outcome(np.nan, False, "no answer", np.nan, np.nan, False)
    return Outcome(*json.loads(child.stdout))


def race(name, precision, with_tight_peer):
    """Return the row of one problem."""
    peer = measure(name, precision, "default", PEER_SECONDS)
    budget = peer.seconds + 2 if peer.is_network else 3 * peer.seconds + 5
    ours = measure(name, precision, "ours", budget)
    is_low = ours.value <= peer.value + 0.01 * abs(peer.value)
    is_cheap = ours.seconds <= budget + 2 * peer.is_network and ours.megabytes <= 2 * peer.megabytes
    row = {
        "level": "yes" if is_low and is_cheap and (ours.success or peer.is_network) else "no",
        "algorithm": ours.algorithm,
        "value": f"{ours.value:.4g}",
        "CPU s": ours.seconds,
        "success": ours.success,
        "memory / peer's": ours.megabytes / peer.megabytes,
        "peer": f"{peer.value:.4g}",
        "peer, s": peer.seconds,
    }
    if with_tight_peer:
        tight = measure(name, precision, "tight", PEER_SECONDS)
        row |= {"tight peer": f"{tight.value:.4g}", "tight peer, s": tight.seconds}
    print(name, precision, row, flush=True)
    return row


def main(arguments):
    if arguments[:1] == ["--side"]:
        return run_side(*arguments[1:])
    names = [name for name in PROBLEMS if name in arguments] or PROBLEMS
    precisions = [name for name in ("float64", "float32") if f"--{name}" in arguments] or ("float64", "float32")
    for precision in precisions:
        rows = {name.replace("_", " "): race(name, precision, "--default-peer" not in arguments) for name in names}
        if not arguments:
            report(precision, rows)

    if not arguments:
        peer = measure("physics_informed", "float64", "default", PEER_SECONDS)
        ours = measure("physics_informed", "float64", "ours", peer.seconds)
        rows = {side.algorithm: {"loss": f"{side.value:.2g}", "CPU s": side.seconds} for side in (ours, peer)}
        report("the physics-informed network, stopped at the peer's end", rows, "a thousand times lower")


if __name__ == "__main__":
    main(sys.argv[1:])
