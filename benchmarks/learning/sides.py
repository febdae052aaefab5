"""The sides of a race, and the measurement of one of them in a new process."""

from __future__ import annotations

import multiprocessing
import resource
import time
import traceback
import warnings
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import jax
import numpy as np
from scipy.optimize import NonlinearConstraint

from benchmarks.learning import constrained_peers, peers
from benchmarks.learning.task import Answer
from fallline import FiniteSum, Residuals, Verdict, minimize

_GRACE_SECONDS = 30  # A side that runs on for so long after it was told to stop is killed.


class Outcome(NamedTuple):
    """The figures of one side. The defaults are those of a side without an answer, and fail every comparison."""

    algorithm: str = "no answer"
    success: bool = False
    value: float = np.nan
    initial_value: float = np.nan
    violation: float = np.nan
    seconds: float = np.nan
    megabytes: float = np.nan
    is_open_ended: bool = False


def run_peer(task, is_late, is_tight=False):
    if task.has_constraints:
        return constrained_peers.PEERS[task.peer](task, is_late)
    if task.form == "rows":
        return peers.run_scipy_on_rows(task, is_late)
    run = peers.run_torch if task.form == "torch" else peers.run_scipy
    return run(task, is_late, is_tight)


def run_tight_peer(task, is_late):
    return run_peer(task, is_late, is_tight=True)


def run_ours(task, is_late):
    """Run the default `minimize`. Its success counts only with a verdict of second order."""
    problem = task.function
    if task.form == "residuals":
        problem = Residuals(task.function)
    elif task.form == "rows":
        problem = FiniteSum(task.function, task.data)

    constraints = [task.equal] if task.equal else []
    if task.below:
        constraints.append(NonlinearConstraint(task.below, -np.inf, 0))

    solution = minimize(
        problem,
        task.start,
        lower=task.lower,
        upper=task.upper,
        constraints=constraints or None,
        callback=lambda _: is_late(),
    )
    certificate = solution.certificate
    is_certified = certificate and (certificate.is_minimum or certificate.verdict is Verdict.SECOND_ORDER_STATIONARY)
    return Answer(solution.success and is_certified, solution.algorithm, solution.value, solution.x)


def run_ours_on_closure(task, is_late):
    """Run the default `minimize` on the mean of all rows' losses, as a plain function."""
    return run_ours(task._replace(function=lambda p: task.function(p, task.data).mean(), form="loss"), is_late)


def make_task(problem, precision, row_fraction):
    """Set the precision of this process, and build a problem's task on a random fraction of its rows."""
    jax.config.update("jax_enable_x64", precision == "float64")
    if problem.__name__.startswith("torch"):
        import torch

        torch.set_default_dtype(getattr(torch, precision))
        torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports the compiler, and imports are not timed.

    random = np.random.default_rng(0)
    task = problem(random)
    if task.form != "torch":  # From a start in float64, `minimize` would compute in float64 whatever JAX is set to.
        task = task._replace(start=jax.tree.map(lambda leaf: np.asarray(leaf, precision), task.start))
    if row_fraction < 1:
        num_rows = len(jax.tree.leaves(task.data)[0])
        rows = np.sort(random.choice(num_rows, round(row_fraction * num_rows), replace=False))
        task = task._replace(data=jax.tree.map(lambda leaf: leaf[rows], task.data))
    return task


def _measure_in_this_process(problem, side, max_seconds, precision, row_fraction):
    warnings.simplefilter("ignore")
    task = make_task(problem, precision, row_fraction)

    began = time.process_time()
    resource.setrlimit(resource.RLIMIT_CPU, (int(began + max_seconds) + _GRACE_SECONDS,) * 2)
    answer = side(task, lambda: time.process_time() - began > max_seconds)
    seconds = time.process_time() - began
    megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000

    value, violation = float(answer.value), 0.0
    if task.has_constraints:
        value, violation = constrained_peers.FlatTask(task).judge(answer.point)
    return Outcome(
        algorithm=answer.algorithm,
        success=bool(answer.success),
        value=value,
        initial_value=answer.initial_value,
        violation=violation,
        seconds=seconds,
        megabytes=megabytes,
        is_open_ended=task.is_open_ended,
    )


def measure(problem, side, max_seconds, precision="float64", row_fraction=1.0) -> Outcome:
    """Run one side on a problem in a new process, and tell it to stop after `max_seconds` of CPU time."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        future = pool.submit(_measure_in_this_process, problem, side, max_seconds, precision, row_fraction)
        if error := future.exception():
            traceback.print_exception(error)
            return Outcome()
        return future.result()
