"""Global searches on SciPy's benchmark functions, written in NumPy, at 1,000 calls for each variable.

    python -m benchmarks.global_minima.searches SCIPY_SOURCE

`SCIPY_SOURCE` is a copy of SciPy's source. A solver that ends early starts again with another seed or a finer sample,
and calls beyond the budget are refused. A hit is a value within 1e-5 of the lowest that is known or that any solver has
found, relative to it if it is above 1.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
import warnings
from collections import Counter

import cma
import numpy as np
from scipy import optimize

import fallline as fl
from benchmarks.global_minima.scipy_functions import deterministic, scaled
from benchmarks.timing import report

CALLS_PER_VARIABLE = 1000
SEARCH_FRACTION = 0.8  # the rest of the calls suffices for about 100 iterations of a polish by finite differences


class Spent(BaseException):
    """The budget is used up."""


class Budgeted:
    """A function that keeps its lowest value within the bounds."""

    def __init__(self, function):
        self.function = function.fun
        (self.lower, self.upper) = np.array(function.bounds, float).T
        self.bounds, self.budget = function.bounds, CALLS_PER_VARIABLE * len(self.lower)
        self.calls = 0
        self.least = np.inf

    def __call__(self, x):
        x = np.clip(np.asarray(x), self.lower, self.upper)  # NumPy's array: no solver gets derivatives or a proof
        if self.calls == self.budget:
            raise Spent
        self.calls += 1
        value = float(self.function(x))
        self.least = np.fmin(self.least, value)
        return np.inf if np.isnan(value) else value


def cma_es(f, attempt):
    """With twice the population at each restart, on the unit cube."""
    n = max(len(f.lower), 2)  # `cma` needs two variables
    options = {"bounds": [0, 1], "seed": attempt + 1, "verbose": -9, "popsize": (4 + int(3 * np.log(n))) * 2**attempt}
    strategy = cma.CMAEvolutionStrategy(np.random.default_rng(attempt).random(n), 0.25, options)
    strategy.optimize(lambda z: min(f(f.lower + z[: len(f.lower)] * (f.upper - f.lower)), 1e300))


def shgo(f, attempt):
    """Its triangulation of Sobol points takes too long beyond four variables, where it runs once with its defaults."""
    if len(f.lower) <= 4:
        return optimize.shgo(f, f.bounds, n=128 * 2**attempt, sampling_method="sobol")
    if len(f.lower) <= 10:
        optimize.shgo(f, f.bounds)
    raise Spent


def differential_evolution(f, attempt):
    """Limit the generations, so that calls remain for the final polish by L-BFGS-B."""
    population = 15 * len(f.lower)  # SciPy's default
    generations = int(SEARCH_FRACTION * (f.budget - f.calls) / population) - 1
    optimize.differential_evolution(f, f.bounds, maxiter=max(generations, 1), rng=attempt)


def direct(f, attempt, locally_biased):
    """DIRECT has no local stage, so L-BFGS-B polishes its best point. It would repeat itself if restarted."""
    max_calls = int(SEARCH_FRACTION * f.budget)
    best = optimize.direct(
        f, f.bounds, maxfun=max_calls, maxiter=10**4, locally_biased=locally_biased, vol_tol=0, len_tol=0
    )
    optimize.minimize(f, best.x, bounds=f.bounds, method="L-BFGS-B")
    raise Spent


def ours(f, attempt):
    fl.global_minimize(f, f.lower, f.upper, calls=f.budget, seconds=None, progress=False)
    raise Spent


SOLVERS = {
    "global_minimize": ours,
    "dual_annealing": lambda f, attempt: optimize.dual_annealing(f, f.bounds, rng=attempt),
    "differential_evolution": differential_evolution,
    "direct, polished": functools.partial(direct, locally_biased=True),
    "direct without local bias, polished": functools.partial(direct, locally_biased=False),
    "shgo": shgo,
    "CMA-ES with restarts": cma_es,
}


def lowest(solver, function):
    f = Budgeted(function)
    with contextlib.suppress(Spent):
        for attempt in itertools.count():
            before = f.calls
            with contextlib.suppress(
                ValueError, RuntimeError, TypeError, SystemError
            ):  # a peer meets an infinite value
                solver(f, attempt)
            if f.calls == before:
                break
    return f.least


def compare(title, functions, is_known):
    counts = {name: Counter() for name in SOLVERS}
    for name, function in functions.items():
        values = {solver: lowest(SOLVERS[solver], function) for solver in SOLVERS}
        best = np.nanmin([*values.values(), function.fglob if is_known(function) else np.inf])
        enough = best + 1e-5 * max(1, abs(best))
        is_off_center = not function.fun(np.mean(function.bounds, axis=1)) <= enough
        for solver, value in values.items():
            is_hit = int(value <= enough)
            counts[solver].update({"functions": 1, "hits": is_hit})
            counts[solver].update({"off center": int(is_off_center), "hits off center": is_hit * is_off_center})
        print(name, *(f"{value - best:.0e}" for value in values.values()), flush=True)
    report(title, {solver: dict(counted) for solver, counted in counts.items()}, "more hits than any peer")


def main() -> None:
    if len(sys.argv) < 2:
        print("left out: it needs a copy of SciPy's source as its argument")
        return
    warnings.simplefilter("ignore")
    functions = deterministic(sys.argv[1])
    compare("as SciPy has them", functions, lambda function: True)
    larger = {name: other for name, function in functions.items() if (other := scaled(function, 10))}
    # Most minima other than 0 are recorded for two variables only.
    compare("with 10 variables", larger, lambda function: function.fglob == 0)


if __name__ == "__main__":
    main()
