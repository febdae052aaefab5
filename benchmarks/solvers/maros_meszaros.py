"""33 small convex quadratic programs of Maros and Meszaros, beside IPOPT, with Clarabel's optimum as the truth.

Needs `casadi` and `clarabel`. The files `data/*.mat` of the repository qpsolvers/maros_meszaros_qpbenchmark are read
from `FALLLINE_DATA/maros_meszaros`. Each run starts at 0, in a process that is forked after the imports. Names of
problems may be given as arguments; their results are only printed. With `--counts`, no times are recorded.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import casadi
import clarabel
import jax.numpy as jnp
import numpy as np
from scipy import io, sparse
from scipy.optimize import LinearConstraint

from benchmarks.timing import report
from fallline import Oracles, minimize

# Those with at most 150 variables, in files of at most 17 kB.
NAMES = """
    CVXQP1_S CVXQP2_S CVXQP3_S DPKLO1 DUAL1 DUAL2 DUAL4 DUALC1 DUALC2 DUALC5 DUALC8 GENHS28 HS21 HS35 HS35MOD HS51 HS52
    HS53 HS76 HS118 HS268 LOTSCHD QADLITTL QAFIRO QISRAEL QPCBLEND QPCBOEI2 QPTEST QSCAGR7 QSHARE2B S268 TAME ZECEVIC2
"""
TOLERANCE = 1e-6  # of the value and of each constraint, relative to its size or to 1
INFINITE_LIMIT = 9e19  # the files write 1e20, some with a rounding error


class QuadraticProgram(NamedTuple):
    """min ½ xᵀPx + qᵀx + r subject to lower ≤ Ax ≤ upper. The last n rows of A are the identity."""

    P: np.ndarray
    q: np.ndarray
    r: float
    A: sparse.csr_array
    lower: np.ndarray
    upper: np.ndarray

    def value(self, x: np.ndarray) -> float:
        return float(0.5 * x @ self.P @ x + self.q @ x + self.r)

    def infeasibility(self, x: np.ndarray) -> float:
        rows = self.A @ x
        violations = np.abs(rows - np.clip(rows, self.lower, self.upper))
        return float(np.max(violations / np.maximum(abs(self.A) @ np.abs(x), 1)))


def read_program(name: str) -> QuadraticProgram:
    file = Path(os.environ.get("FALLLINE_DATA", ".")) / "maros_meszaros" / f"{name}.mat"
    if not file.exists():
        sys.exit(f"{file} is missing. Copy it from the repository qpsolvers/maros_meszaros_qpbenchmark.")
    data = io.loadmat(file)
    q, lower, upper = (data[key].astype(float).ravel() for key in "qlu")
    lower[lower < -INFINITE_LIMIT] = -np.inf
    upper[upper > INFINITE_LIMIT] = np.inf
    matrix = sparse.csr_array(data["A"], dtype=float)
    return QuadraticProgram(data["P"].toarray().astype(float), q, float(data["r"].item()), matrix, lower, upper)


def optimal_value(program: QuadraticProgram) -> float:
    P, q, _, A, lower, upper = program
    is_equation = lower == upper
    has_upper = np.isfinite(upper) & ~is_equation
    has_lower = np.isfinite(lower) & ~is_equation
    rows = sparse.vstack([A[is_equation], A[has_upper], -A[has_lower]], format="csc")
    limits = np.concatenate([upper[is_equation], upper[has_upper], -lower[has_lower]])
    cones = [clarabel.ZeroConeT(is_equation.sum()), clarabel.NonnegativeConeT(has_upper.sum() + has_lower.sum())]

    settings = clarabel.DefaultSettings()
    settings.verbose = False
    settings.tol_gap_rel = 1e-11  # Clarabel does not know r, which cancels four digits of the value in HS268.
    solution = clarabel.DefaultSolver(sparse.triu(P, format="csc"), q, rows, limits, cones, settings).solve()
    if solution.status != clarabel.SolverStatus.Solved:
        raise RuntimeError(f"Clarabel has ended with the status {solution.status}.")
    return program.value(np.array(solution.x))


def with_fallline(program: QuadraticProgram, objective) -> tuple[np.ndarray, bool]:
    _, q, _, A, lower, upper = program
    n = len(q)
    rows = LinearConstraint(A[:-n], lower[:-n], upper[:-n])
    solution = minimize(objective, np.zeros(n), lower=lower[-n:], upper=upper[-n:], constraints=rows, progress=False)
    return solution.x64, bool(solution.success)


def with_jax(program: QuadraticProgram) -> tuple[np.ndarray, bool]:
    return with_fallline(program, lambda x: 0.5 * x @ program.P @ x + jnp.dot(program.q, x) + program.r)


def with_numpy(program: QuadraticProgram) -> tuple[np.ndarray, bool]:
    return with_fallline(program, Oracles(program.value, gradient=lambda x: program.P @ x + program.q))


def with_ipopt(program: QuadraticProgram) -> tuple[np.ndarray, bool]:
    P, q, r, A, lower, upper = program
    n = len(q)
    x = casadi.MX.sym("x", n)
    objective = 0.5 * casadi.bilin(casadi.DM(sparse.csc_matrix(P)), x, x) + casadi.dot(q, x) + r
    rows = casadi.DM(sparse.csc_matrix(A[:-n])) @ x
    options = dict.fromkeys(("hessian_constant", "jac_c_constant", "jac_d_constant", "sb"), "yes")
    options |= {"mu_strategy": "adaptive", "tol": 1e-9, "bound_relax_factor": 1e-10, "print_level": 0}
    problem = {"x": x, "f": objective, "g": casadi.densify(rows)}
    solve = casadi.nlpsol("solve", "ipopt", problem, {"ipopt": options, "print_time": False})
    solution = solve(x0=np.zeros(n), lbx=lower[-n:], ubx=upper[-n:], lbg=lower[:-n], ubg=upper[:-n])
    return np.ravel(solution["x"]), solve.stats()["success"]


SOLVERS = {"fallline, JAX": with_jax, "fallline, NumPy with a gradient": with_numpy, "IPOPT": with_ipopt}


class Outcome(NamedTuple):
    is_solved: bool
    error: float
    seconds: float


def measure(solver: str, program: QuadraticProgram, optimum: float) -> Outcome:
    start = time.process_time()
    x, success = SOLVERS[solver](program)
    seconds = time.process_time() - start
    error = abs(program.value(x) - optimum) / max(abs(optimum), 1)
    return Outcome(success and error <= TOLERANCE and program.infeasibility(x) <= TOLERANCE, error, seconds)


def summarize(outcomes: list[Outcome], *, has_times: bool) -> dict[str, float]:
    is_solved, _, seconds = np.transpose(outcomes)
    row: dict[str, float] = {"solved": int(is_solved.sum())}
    if has_times:
        row["within 3 s"] = int(is_solved[seconds <= 3].sum())
        row["median CPU seconds"] = float(np.median(seconds))
        row["most CPU seconds"] = float(seconds.max())
    return row


def main() -> None:
    selected = [argument for argument in sys.argv[1:] if argument != "--counts"]
    casadi.load_nlpsol("ipopt")
    outcomes: dict[str, list[Outcome]] = {solver: [] for solver in SOLVERS}
    for name in selected or NAMES.split():
        program = read_program(name)
        optimum = optimal_value(program)
        for solver in SOLVERS:
            # Forking is safe, since JAX starts its threads only with its first computation.
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
                outcomes[solver].append(pool.submit(measure, solver, program, optimum).result())
            print(name, solver, outcomes[solver][-1], flush=True)
    if not selected:
        rows = {solver: summarize(runs, has_times="--counts" not in sys.argv) for solver, runs in outcomes.items()}
        report(f"{len(NAMES.split())} Maros–Meszaros programs", rows, "all, each within 3 s with JAX")


if __name__ == "__main__":
    main()
