"""The eight functions on which BBOB's noisy suite is built, with added Gaussian noise of the standard deviation 0.1.

An answer is right if its exact value is within one such deviation of the minimum. The third instances serve the
development, and the fourth are reported. All else is as in `simulators.py`.
"""

import functools

from benchmarks.suites.runner import run_suite
from benchmarks.suites.simulators import Instance, judge, run_cma_es, run_search

if __name__ == "__main__":
    peers = {
        "CMA-ES with its noise handler": functools.partial(run_cma_es, restarts=0, handles_noise=True),
        "CMA-ES with four times the population": functools.partial(run_cma_es, restarts=0, population_factor=4),
    }
    make_instance = functools.partial(Instance, noise=0.1, tolerance=0.1)
    instances = {
        f"f{number}, instance {variant}, in {dimension} variables": functools.partial(
            make_instance, number, dimension, variant=variant
        )
        for number in (1, 7, 8, 10, 14, 17, 19, 21)
        for dimension in (2, 5, 10)
        for variant in (3, 4)
    }
    run_suite(instances, {"fallline": run_search, **peers}, judge)
