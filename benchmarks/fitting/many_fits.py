"""10,000 fits of 200 points with their errors and verdicts, beside a loop over `curve_fit`; and a million.

NLSQ is measured too where it is installed. The recorded run is without it.
Times are CPU seconds. The loops run over a sample of the data sets, and their times are scaled to all.
"""

from __future__ import annotations

import importlib.util
import logging
import resource

import jax.numpy as jnp
import numpy as np
from scipy.optimize import curve_fit

import fallline as fl
from benchmarks.timing import report, timed


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def data(count, points):
    random = np.random.default_rng(0)
    x = np.linspace(0, 5, points)
    y = decay(x, random.uniform(1, 3, (count, 1)), random.uniform(0.5, 1.5, (count, 1)), 0.5)
    y += 0.03 * random.standard_normal(y.shape)
    return x, y


def main() -> None:
    x, y = data(10_000, 200)
    first, _ = timed(lambda: fl.fit(decay, x, y, [1, 1, 1]))
    second, fits = timed(lambda: fl.fit(decay, x, y, [1, 1, 1]))
    loop, theirs = timed(lambda: [curve_fit(decay, x, row, [1, 1, 1])[0] for row in y[:2000]])
    rows = {
        "first call": first,
        "second call": second,
        "curve_fit": 5 * loop,
        "curve_fit / second call": 5 * loop / second,
    }
    rows |= {
        "certified": int(fits.success.sum()),
        "largest difference": float(np.max(np.abs(fits.values[:2000] - theirs))),
    }
    if importlib.util.find_spec("nlsq"):
        import nlsq

        logging.disable()

        def model(x, a, k, c):
            return a * jnp.exp(-k * x) + c

        fitter = nlsq.CurveFit()
        fitter.curve_fit(model, x, y[0], p0=[1.0, 1.0, 1.0])
        rows["NLSQ, compiled"] = (
            100 * timed(lambda: [fitter.curve_fit(model, x, row, p0=[1.0] * 3) for row in y[:100]])[0]
        )
    report("10,000 fits of 200 points", rows, "10 times faster than curve_fit")

    x, y = data(1_000_000, 50)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    seconds, fits = timed(lambda: fl.fit(decay, x, y, [1, 1, 1]))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    rows = {"seconds": seconds, "certified": int(fits.success.sum()), "data, GB": y.nbytes / 1e9}
    report("one million fits of 50 points", rows | {"peak memory before, GB": before / 1e6, "and after": peak / 1e6})


if __name__ == "__main__":
    main()
