"""The eight functions on which BBOB's noisy suite is built, with added Gaussian noise of the standard deviation 0.1.

An answer is right if its exact value is within one such deviation of the minimum. All else is as in `simulators.py`.
"""

import functools

from benchmarks.suites.simulators import run_bbob, run_cma_es

if __name__ == "__main__":
    peers = {
        "CMA-ES with its noise handler": functools.partial(run_cma_es, restarts=0, handles_noise=True),
        "CMA-ES with four times the population": functools.partial(run_cma_es, restarts=0, population_factor=4),
    }
    run_bbob((1, 7, 8, 10, 14, 17, 19, 21), peers, noise=0.1, tolerance=0.1)
