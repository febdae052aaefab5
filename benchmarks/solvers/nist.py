"""NIST's 27 nonlinear regression sets from both of their starts: digits that agree with the certified results.

Needs the folder `NIST_STRD` of lmfit's source distribution as its argument. fallline has its default options. SciPy's
`curve_fit` runs with its defaults, with tight tolerances, and with central differences as well.
"""

from __future__ import annotations

import re
import sys
import warnings
from pathlib import Path

import jax
import numpy as np
import scipy.optimize

import fallline as fl
from benchmarks.timing import report
from fallline.fitting.formula import parse_formula

TIGHT = {"ftol": 1e-15, "xtol": 1e-15, "maxfev": 20_000}

# The step is about ε^(1/3), relative to each parameter. SciPy's default is absolute for parameters below 1.
CENTRAL = {"gtol": 1e-15, "method": "trf", "jac": "3-point", "diff_step": 6e-6}

SCIPY_OPTIONS = {
    "curve_fit": {},
    "curve_fit, tight tolerances": TIGHT,
    "curve_fit, tight tolerances and central differences": TIGHT | CENTRAL,
}

EXPONENTIALS = "b1*exp(-b2*x) + b3*exp(-b4*x) + b5*exp(-b6*x)"
PEAKS = "b1*exp(-b2*x) + b3*exp(-(x-b4)^2/b5^2) + b6*exp(-(x-b7)^2/b8^2)"
CUBICS = "(b1 + b2*x + b3*x^2 + b4*x^3) / (1 + b5*x + b6*x^2 + b7*x^3)"
WAVE = "b1 + b2*cos(2*pi*x/12) + b3*sin(2*pi*x/12)"
MODELS = {
    "Bennett5": "b1*(b2+x)^(-1/b3)",
    "BoxBOD": "b1*(1-exp(-b2*x))",
    "Chwirut1": "exp(-b1*x)/(b2+b3*x)",
    "Chwirut2": "exp(-b1*x)/(b2+b3*x)",
    "DanWood": "b1*x^b2",
    "ENSO": f"{WAVE} + b5*cos(2*pi*x/b4) + b6*sin(2*pi*x/b4) + b8*cos(2*pi*x/b7) + b9*sin(2*pi*x/b7)",
    "Eckerle4": "(b1/b2)*exp(-0.5*((x-b3)/b2)^2)",
    "Gauss1": PEAKS,
    "Gauss2": PEAKS,
    "Gauss3": PEAKS,
    "Hahn1": CUBICS,
    "Kirby2": "(b1 + b2*x + b3*x^2)/(1 + b4*x + b5*x^2)",
    "Lanczos1": EXPONENTIALS,
    "Lanczos2": EXPONENTIALS,
    "Lanczos3": EXPONENTIALS,
    "MGH09": "b1*(x^2+x*b2)/(x^2+x*b3+b4)",
    "MGH10": "b1*exp(b2/(x+b3))",
    "MGH17": "b1 + b2*exp(-x*b4) + b3*exp(-x*b5)",
    "Misra1a": "b1*(1-exp(-b2*x))",
    "Misra1b": "b1*(1-(1+b2*x/2)^(-2))",
    "Misra1c": "b1*(1-(1+2*b2*x)^(-0.5))",
    "Misra1d": "b1*b2*x/(1+b2*x)",
    "Nelson": "b1 - b2*x*exp(-b3*x2)",  # of log(y)
    "Rat42": "b1/(1+exp(b2-b3*x))",
    "Rat43": "b1/(1+exp(b2-b3*x))^(1/b4)",
    "Roszman1": "b1 - b2*x - atan(b3/(x-b4))/pi",
    "Thurber": CUBICS,
}


def read(path: Path):
    """Starts (two rows), certified values, their standard deviations, and the data (y first)."""
    lines = path.read_text().splitlines()
    first = max(i for i, line in enumerate(lines) if line.startswith("Data:"))
    found = (re.match(r"\s*b\d+\s*=\s+(\S+)\s+(\S+)\s+(\S+)\s+(\S+)", line) for line in lines[:first])
    table = np.array([[float(number) for number in match.groups()] for match in found if match]).T
    data = np.array([[float(number) for number in line.split()] for line in lines[first + 1 :] if line.strip()])
    return table[:2], table[2], table[3], data.T


def digits(found, certified) -> float:
    """The fewest digits that agree; 0 where a number is not finite."""
    with np.errstate(divide="ignore", invalid="ignore"):
        return float(np.nan_to_num(np.min(-np.log10(np.abs(found / certified - 1))), nan=0.0, posinf=16.0))


def fit_by_scipy(model, x, y, start, options):
    """Return the parameters and standard deviations from `curve_fit`, or NaN where it gives up."""
    try:
        parameters, covariance = scipy.optimize.curve_fit(model, x, y, start, **options)
    except RuntimeError:
        return np.full((2, len(start)), np.nan)
    return parameters, np.sqrt(np.diag(covariance))


def main() -> None:
    if len(sys.argv) < 2:
        print("left out: it needs the folder NIST_STRD of lmfit's source distribution as its argument")
        return
    jax.config.update("jax_enable_x64", True)
    warnings.simplefilter("ignore")

    columns = ("6 digits of the parameters", "4 digits of their standard deviations")
    rows = {name: dict.fromkeys(columns, 0) for name in ("fallline", *SCIPY_OPTIONS)}
    rows["fallline"]["converged elsewhere"] = 0
    for name, text in MODELS.items():
        starts, certified, deviations, (y, *x) = read(Path(sys.argv[1]) / f"{name}.dat")
        y = np.log(y) if name == "Nelson" else y
        formula = parse_formula(text)
        inputs = dict(zip(("x", "x2"), x, strict=False))

        def model(b, inputs, formula=formula):
            return formula({**inputs, **{f"b{i + 1}": b[i] for i in range(len(b))}})

        def numpy_model(_, *b, formula=formula, inputs=inputs):
            return formula({**inputs, **{f"b{i + 1}": value for i, value in enumerate(b)}}, np)

        for number, start in enumerate(starts, 1):
            fit = fl.minimize(fl.Residuals(model, inputs, y), start, progress=False)
            errors = np.full(len(start), np.nan) if fit.uncertainty is None else fit.uncertainty.standard_errors
            answers = {"fallline": (fit.x, errors)}
            for setting, options in SCIPY_OPTIONS.items():
                answers[setting] = fit_by_scipy(numpy_model, x[0], y, start, options)

            for solver, (parameters, errors) in answers.items():
                rows[solver][columns[0]] += digits(parameters, certified) >= 6
                rows[solver][columns[1]] += digits(errors, deviations) >= 4
            rows["fallline"]["converged elsewhere"] += bool(fit.status.converged) and digits(fit.x, certified) < 6
            agreements = "  ".join(f"{digits(parameters, certified):4.1f}" for parameters, _ in answers.values())
            print(f"{name:9s} start {number}  {agreements}   {fit.status.name}", flush=True)
    report("NIST's 27 nonlinear regression sets, 54 starts", rows, "54 and 52")


if __name__ == "__main__":
    main()
