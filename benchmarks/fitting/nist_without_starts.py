"""NIST's 27 nonlinear regression sets with no start given, as a formula and as a NumPy function.

Needs the folder `NIST_STRD` of lmfit's source distribution as its argument. A set is solved where the fit is a
certified minimum whose sum of squares is at most that of the certified parameters, to six digits.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import numpy as np

import fallline as fl
from benchmarks.solvers.nist import MODELS, read
from benchmarks.timing import report
from fallline.fitting.formula import parse_formula


def main() -> None:
    if len(sys.argv) < 2:
        print("left out: it needs the folder NIST_STRD of lmfit's source distribution as its argument")
        return
    missed = {"formula": [], "NumPy function": []}
    seconds = {"formula": [], "NumPy function": []}
    for name, text in MODELS.items():
        _, certified, _, (y, *x) = read(Path(sys.argv[1]) / f"{name}.dat")
        y = np.log(y) if name == "Nelson" else y
        columns = dict(zip(("x", "x2"), x, strict=False))
        formula = parse_formula(text)
        names = [f"b{i + 1}" for i in range(len(certified))]

        def function(columns, *b, formula=formula, names=names):
            return formula(columns | dict(zip(names, map(np.asarray, b), strict=True)), np)

        least = np.sum((function(columns, *certified) - y) ** 2)
        for kind, model in (("formula", text), ("NumPy function", function)):
            began = time.process_time()
            fit = fl.fit(model, columns, y, dict.fromkeys(names), progress=False)
            seconds[kind].append(time.process_time() - began)
            if not (fit.success and fit.certificate.is_minimum and fit.chi2 <= least * (1 + 1e-6)):
                missed[kind].append(name)
            print(
                f"{name:9s} {kind:15s} {fit.chi2 / least:9.6g}  {fit.status.name}, {seconds[kind][-1]:.1f} s",
                flush=True,
            )
    rows = {}
    for kind, names in missed.items():
        rows |= {f"{kind}: solved": len(MODELS) - len(names), f"{kind}: missed": ", ".join(names) or "none"}
        rows[f"{kind}: median CPU seconds"] = float(np.median(seconds[kind]))
    report("NIST's 27 nonlinear regression sets without starts", rows, "24")


if __name__ == "__main__":
    main()
