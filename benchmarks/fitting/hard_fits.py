"""Fits without a start of random spectra, sinusoids and circuits, beside lmfit from a rough start.

The problems are those of `hard_problems.py` with the seeds from 2000 on; the search was developed on lower ones.
Half are given as a formula and half as a function that hides it. A fit is right if its χ² is within 0.1% of the best
known one: the least of this fit, of lmfit's, and of SciPy's from the true parameters. lmfit needs a start, and gets one
as if read from a plot, as its manual advises: centers within half a width, frequencies within a quarter of a cycle over
the data, and the other parameters within 10%. Times are CPU seconds of whole calls, compiling included.

The optional arguments are the number of problems of each family, and a file that keeps the rows, for resuming.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import numpy as np
from scipy.optimize import least_squares

import fallline as fl
from benchmarks.fitting.hard_problems import FAMILIES, Problem
from benchmarks.timing import report, versioned

FIRST_SEED = 2000


def residuals(problem: Problem, values) -> np.ndarray:
    misfit = (problem.function(problem.x, *values) - problem.y) / (1 if problem.sigma is None else problem.sigma)
    return np.r_[misfit.real, misfit.imag] if np.iscomplexobj(misfit) else misfit


def by_lmfit(problem: Problem, seed: int) -> float:
    import lmfit

    random = np.random.default_rng(seed)
    start = lmfit.Parameters()
    for name, true_value in problem.true.items():
        max_error = problem.reading_errors.get(name, 0.1 * abs(true_value))
        start.add(name, true_value + max_error * random.uniform(-1, 1))
    try:
        with np.errstate(all="ignore"):
            return lmfit.minimize(lambda p: residuals(problem, p.valuesdict().values()), start).chisqr
    except ValueError:  # NaN from the model
        return np.inf


def measured(family: str, seed: int) -> dict[str, object]:
    problem = FAMILIES[family](seed)
    model = problem.formula if np.random.default_rng(seed).random() < 0.5 else problem.function
    began = time.process_time()
    fit = fl.fit(model, problem.x, problem.y, dict.fromkeys(problem.true), sigma=problem.sigma, progress=False)
    seconds = time.process_time() - began
    true = np.array(list(problem.true.values()))
    reference = 2 * least_squares(lambda v: residuals(problem, v * true), np.ones(len(true)), x_scale="jac").cost
    peer = by_lmfit(problem, seed)
    limit = 1.001 * min(fit.chi2, reference, peer)
    return {
        "is_right": bool(fit.chi2 <= limit),
        "warns": bool(fit.warnings) or not fit.success,
        "seconds": seconds,
        "ratio": float(fit.chi2 / reference),
        "peer": bool(peer <= limit),
    }


def main() -> None:
    count = int(sys.argv[1]) if sys.argv[1:] else 60
    store = Path(sys.argv[2]) if sys.argv[2:] else None
    known = json.loads(store.read_text()) if store and store.exists() else {}
    for seed in range(FIRST_SEED, FIRST_SEED + count):
        for family in FAMILIES:
            if (key := f"{family} {seed}") not in known:
                known[key] = measured(family, seed)
                print(key, known[key], flush=True)
                if store:
                    store.write_text(json.dumps(known))
    table = {}
    for family in FAMILIES:
        rows = [known[f"{family} {seed}"] for seed in range(FIRST_SEED, FIRST_SEED + count)]
        right, warns, seconds = (np.array([row[key] for row in rows]) for key in ("is_right", "warns", "seconds"))
        table[family] = {
            "right": int(right.sum()),
            "right within 5 s": int(np.sum(right & (seconds <= 5))),
            "wrong without a warning": int(np.sum(~right & ~warns)),
            "right with a warning": int(np.sum(right & warns)),
            "median s": float(np.median(seconds)),
            "most s": float(seconds.max()),
            f"right by {versioned('lmfit')} from a good start": sum(row["peer"] for row in rows),
        }
    report(
        f"{count} problems of each family, without a start", table, "95% right within 5 s; none wrong without a warning"
    )


if __name__ == "__main__":
    main()
