"""The 24 functions of BBOB (Hansen and others, 2009) in 2, 5 and 10 variables, with 1,000 calls for each variable.

The functions are the third instances of the package `ioh`. An answer is right if it is within 0.001 of the minimum.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import cma
import ioh
import jax
import numpy as np

import fallline as fl
from benchmarks.suites.runner import Outcome, run_suite
from fallline.blackbox import consensus_based_optimization, search
from fallline.claims._standing import PAPER_ROW
from fallline.parts.prox import Box

CALLS_PER_VARIABLE = 1000
BOUND = 5.0
PARTICLES = 50  # the default of consensus-based optimization


class Instance(NamedTuple):
    """A function of BBOB, the standard deviation of the noise that is added to it, and the tolerance of an answer."""

    number: int
    dimension: int
    noise: float = 0.0
    tolerance: float = 1e-3
    variant: int = 3  # BBOB's "instance", which sets the shift and the rotation

    def load_exact(self) -> ioh.problem.BBOB:
        return ioh.get_problem(self.number, instance=self.variant, dimension=self.dimension)

    def load_simulator(self, seed: int) -> Callable[[np.ndarray], float]:
        function = self.load_exact()
        random = np.random.default_rng([seed, self.number])
        return lambda x: function(x) + self.noise * random.normal()


def run_search(instance: Instance, seed: int) -> tuple[np.ndarray, bool]:
    calls = CALLS_PER_VARIABLE * instance.dimension
    found = search(instance.load_simulator(seed), [-BOUND] * instance.dimension, BOUND, calls=calls, key=seed)
    return found.x, found.success


def run_consensus(instance: Instance, seed: int) -> tuple[np.ndarray, bool]:
    """Run one cloud that begins all over the box. A step evaluates its particles and their consensus."""
    steps = CALLS_PER_VARIABLE * instance.dimension // (PARTICLES + 1) - 1
    solver = consensus_based_optimization(particles=PARTICLES, spread=BOUND / 2)
    with jax.enable_x64(True):
        problem = fl.blackbox.simulator(instance.load_simulator(seed), within=Box(-BOUND, BOUND), numpy=True)
        solution = fl.minimize(problem, np.zeros(instance.dimension), solver, steps=steps, key=seed)
    return np.asarray(solution.x), solution.success


def run_cma_es(
    instance: Instance, seed: int, restarts: int = 9, population_factor: int = 1, handles_noise: bool = False
) -> tuple[np.ndarray, bool]:
    """Return the best point of all restarts, which double the population; under noise, the distribution's mean."""
    simulator = instance.load_simulator(seed)
    evaluations = []

    def evaluate(x: np.ndarray) -> float:
        evaluations.append((simulator(x), tuple(x)))
        return evaluations[-1][0]

    random = np.random.default_rng(seed)
    options = {
        "bounds": [-BOUND, BOUND],
        "maxfevals": CALLS_PER_VARIABLE * instance.dimension,
        "popsize_factor": population_factor,
        "seed": seed + 1,
        "verbose": -9,
    }
    _, strategy = cma.fmin2(
        evaluate,
        lambda: random.uniform(-4, 4, instance.dimension),
        2.0,
        options,
        restarts=restarts,
        noise_handler=cma.NoiseHandler(instance.dimension) if handles_noise else None,
    )
    _, best_point = min(evaluations)
    return np.array(strategy.result.xfavorite if instance.noise else best_point), True


def judge(instance: Instance, answer: tuple[np.ndarray, bool]) -> Outcome:
    point, success = answer
    function = instance.load_exact()
    excess = function(point) - function.optimum.y
    log_excess = np.log10(max(excess, 1e-8))  # BBOB's last target
    return Outcome(excess <= instance.tolerance, success, {"log₁₀ of the excess": log_excess})


if __name__ == "__main__":
    instances = {
        f"f{number} in {dimension} variables": functools.partial(Instance, number, dimension)
        for number in range(1, 25)
        for dimension in (2, 5, 10)
    }
    run_suite(instances, {"fallline": run_search, PAPER_ROW: run_consensus, "CMA-ES with restarts": run_cma_es}, judge)
