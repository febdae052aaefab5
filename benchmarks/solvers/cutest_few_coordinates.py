"""CUTEst problems of at most 200 coordinates: which solver ends at the lowest value, and at what cost.

Needs `pip install --no-deps sif2jax`. All solvers get the same compiled functions. fallline has its defaults. Each of
SciPy's methods runs with its defaults, and with the tight tolerances that the criterion of the lowest value calls for.
The cost is in gradients, without the certificate, which SciPy does not give. A Hessian counts as two gradients for each
coordinate. Names of problems may be given as arguments.
"""

from __future__ import annotations

import contextlib
import sys
import time
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize
from jax.flatten_util import ravel_pytree

import fallline as fl
from benchmarks.solvers.cutest_problems import problems
from benchmarks.timing import report

SLOW = {"COATING", "DMN15102LS", "DMN15103LS", "DMN15332LS", "DMN15333LS", "DMN37142LS", "DMN37143LS"}  # to compile
TIGHT_OPTIONS = {
    "trust-exact": {"gtol": 1e-12, "maxiter": 10**5, "max_trust_radius": 1e10},
    "BFGS": {"gtol": 1e-12, "maxiter": 10**5},
    "L-BFGS-B": {"gtol": 1e-12, "ftol": 0, "maxiter": 10**5, "maxfun": 10**6, "maxcor": 30},
}
PRICES = {"value": 0.5, "gradient": 1, "hvp": 2, "minibatch": 1, "tangent": 1}
MAX_COORDINATES = 200
PEER_SECONDS = 20.0  # the CPU time after which one of SciPy's methods is stopped; few runs come near it
VALUE_TOLERANCE = 1e-6  # relative to the lowest value, or to this number itself where the lowest value is smaller
SADDLE_CURVATURE = -1e-6  # relative to the largest eigenvalue, which is far beyond the rounding errors of the Hessian


class Outcome(NamedTuple):
    """The lowest value that a solver saw, and the cost of its run in gradients."""

    value: float
    cost: float


def run_scipy(
    method: str, options: dict[str, float], value_and_gradient: Callable, hessian: Callable, x0: np.ndarray
) -> Outcome:
    """Run one of SciPy's methods. If it fails or runs out of time, the lowest value that it has seen counts."""
    cost = 0
    lowest = np.inf
    deadline = time.process_time() + PEER_SECONDS

    def counted_value_and_gradient(x: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal cost, lowest
        if time.process_time() > deadline:
            raise TimeoutError
        value, gradient = value_and_gradient(x)
        cost += 1
        if np.isfinite(value):
            lowest = min(lowest, float(value))
        return float(value), np.asarray(gradient)

    def counted_hessian(x: np.ndarray) -> np.ndarray:
        nonlocal cost
        cost += 2 * len(x0)
        return np.asarray(hessian(x))

    hess = counted_hessian if method == "trust-exact" else None
    with contextlib.suppress(TimeoutError, ValueError, np.linalg.LinAlgError):
        scipy.optimize.minimize(counted_value_and_gradient, x0, jac=True, hess=hess, method=method, options=options)
    return Outcome(lowest, cost)


def solve_with_all(objective: Callable, x0: np.ndarray) -> tuple[dict[str, Outcome], bool]:
    """Return the outcome of each solver, and whether fallline has converged at a saddle."""
    solution = fl.minimize(objective, x0, progress=False)
    cost = float(solution.calls.cost(PRICES))
    if solution.certificate is not None:
        cost -= float(solution.certificate.calls.cost(PRICES))
    outcomes = {"fallline": Outcome(float(solution.value), cost)}

    value_and_gradient = jax.jit(jax.value_and_grad(objective))
    hessian = jax.jit(jax.hessian(objective))
    curvatures = np.linalg.eigvalsh(hessian(solution.x))
    is_saddle = bool(solution.status.converged and curvatures[0] < SADDLE_CURVATURE * curvatures[-1])

    for method, tight_options in TIGHT_OPTIONS.items():
        outcomes[method] = run_scipy(method, {}, value_and_gradient, hessian, x0)
        outcomes[f"{method}, tight tolerances"] = run_scipy(method, tight_options, value_and_gradient, hessian, x0)
    return outcomes, is_saddle


def main() -> None:
    jax.config.update("jax_enable_x64", True)
    warnings.simplefilter("ignore")
    hits = Counter()
    relative_costs = defaultdict(list)
    saddles = 0
    for problem in {problem.name: problem for problem in problems()}.values():
        start, rebuild = ravel_pytree(problem.y0)
        is_selected = not sys.argv[1:] or problem.name in sys.argv[1:]
        if start.size > MAX_COORDINATES or problem.name in SLOW or not is_selected:
            continue

        def objective(x, problem=problem, rebuild=rebuild):
            return jnp.asarray(problem.objective(rebuild(x), problem.args), float)

        outcomes, is_saddle = solve_with_all(objective, np.asarray(start, float))
        saddles += is_saddle
        lowest = min(outcome.value for outcome in outcomes.values())
        threshold = lowest + VALUE_TOLERANCE * max(abs(lowest), VALUE_TOLERANCE)
        for solver, outcome in outcomes.items():
            hits[solver] += outcome.value <= threshold
            relative_costs[solver].append(outcome.cost / outcomes["fallline"].cost)
        misses = [solver for solver, outcome in outcomes.items() if outcome.value > threshold]
        print(f"{problem.name}: {lowest:.6g}, missed by {misses}", flush=True)
        jax.clear_caches()

    rows = {
        solver: {"reaches the lowest value": hits[solver], "median cost / fallline's": float(np.median(costs))}
        for solver, costs in relative_costs.items()
    }
    rows["fallline"]["converged at a saddle"] = saddles
    problem_count = len(relative_costs["fallline"])
    report(f"{problem_count} CUTEst problems of at most {MAX_COORDINATES} coordinates", rows, "the most lowest values")


if __name__ == "__main__":
    main()
