"""Proofs for NIST's nonlinear regressions of up to four parameters, and for two small networks.

    python -m benchmarks.global_minima.nist_proofs NIST_STRD

`NIST_STRD` is the folder of that name in lmfit's source distribution. Each parameter lies between a tenth of its
certified value, or 0, and a hundred times that value. A proof counts within 60 CPU seconds, compiling included.
"""

from __future__ import annotations

import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.solvers.nist import MODELS, read
from benchmarks.timing import cpu_clock, report
from fallline.fitting.formula import parse_formula

WIDTH = 100
SECONDS = 60


def regressions(folder, nearest=0.0):
    """Name, problem, bounds and certified minimum of each small regression."""
    for name, text in MODELS.items():
        _, certified, _, (y, *x) = read(Path(folder) / f"{name}.dat")
        if len(certified) > 4:
            continue
        formula = parse_formula(text)
        columns = dict(zip(("x", "x2"), x, strict=False))

        def model(b, columns, formula=formula):
            return formula({**columns, **{f"b{i + 1}": b[i] for i in range(len(b))}})

        y = np.log(y) if name == "Nelson" else y
        minimum = float(jnp.sum((model(certified, columns) - y) ** 2) / 2)
        bounds = np.sort([nearest * certified, WIDTH * certified], axis=0)
        yield name, fl.Residuals(model, columns, y), bounds, minimum


def networks():
    """The network of the guide, with each activation."""
    x = np.linspace(-2, 2, 20)
    y = np.exp(-2 * x**2) + 0.3 * x + 0.05 * np.random.default_rng(0).standard_normal(20)
    upper = {"w": [4, 4], "b": [4, 4], "a": [2, 2], "c": 2}
    for name, activation, least in (("tanh", jnp.tanh, 0), ("ReLU", jax.nn.relu, -4)):

        def loss(p, activation=activation):
            return jnp.mean((activation(x[:, None] * p["w"] + p["b"]) @ p["a"] + p["c"] - y) ** 2)

        yield f"two {name} units", loss, ({"w": least, "b": -4, "a": -2, "c": -2}, upper), None


def main() -> None:
    if len(sys.argv) < 2:
        print("left out: it needs the folder NIST_STRD of lmfit's source distribution as its argument")
        return
    jax.config.update("jax_enable_x64", True)
    rows = {}
    for column, nearest in (("from a tenth", 0.1), ("from 0", 0.0)):
        for name, *problem in regressions(sys.argv[1], nearest):
            rows.setdefault(name, {})[column] = proof_time(name, *problem)
    proved = {column: sum(isinstance(row[column], float) for row in rows.values()) for column in rows["BoxBOD"]}
    report("CPU seconds", rows | {f"proved, of {len(rows)}": proved}, "80%")
    report("network", {name: {"CPU seconds": proof_time(name, *problem)} for name, *problem in networks()})


def proof_time(name, problem, bounds, minimum):
    """CPU seconds, or the gap that is left."""
    with cpu_clock():
        found = fl.global_minimize(problem, *bounds, seconds=SECONDS, progress=False)
    assert minimum is None or found.lower_bound <= minimum, f"{name}: the bound is wrong"
    print(name, found.seconds, found.value, minimum, found.proof, flush=True)
    is_proved = found.proof.is_complete and found.seconds <= SECONDS
    return found.seconds if is_proved else f"gap {found.proof.gap / found.proof.value:.0%}"


if __name__ == "__main__":
    main()
