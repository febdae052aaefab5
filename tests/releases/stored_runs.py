"""The runs whose files the releases wrote into `files/`. Every release and the current code can run this module.

To add the files of a release, run it with that release's code:

    PYTHONPATH=<its checkout>/src python tests/releases/stored_runs.py tests/releases/files/<its commit>
"""

import contextlib
import importlib
import pickle
import sys
import tempfile
from pathlib import Path
from shutil import copytree, ignore_patterns

import jax
import jax.numpy as jnp
import numpy as np
import optax
from packaging.version import Version

import fallline as fl
from fallline.cli import main

STORED_STEPS = 6
HAS_DEFAULT_SOLVER = hasattr(fl, "save")
FOLDER = "WORKING-DIRECTORY"  # stands for the absolute path in the files of the command line
SOLVE = ["solve", "rosenbrock", "--with", "adam", "--set", "learning_rate=0.05", "--quiet"]
ROWS = np.sin(np.arange(48.0) ** 1.5).reshape(12, 4).astype(np.float32)
LABELS = np.where(np.arange(12) % 3 == 0, 1.0, -1.0).astype(np.float32)
X0 = np.array([0.3, -0.2, 0.5, 0.1], np.float32)


def find(name, *packages):
    """A public name, from the first of these packages that exports it."""
    for package in packages:
        module = importlib.import_module(f"fallline.{package}")
        if name in getattr(module, "__all__", ()):
            return getattr(module, name)
    return getattr(fl, name)


def descent(name):
    return find(name, "descent")


def losses(x, batch):
    return 0.5 * (batch[0] @ x - batch[1]) ** 2 + 0.05 * jnp.sum(jnp.cos(x))


def loss(x, rows=ROWS):
    return jnp.mean(losses(x, (rows, LABELS)))


def valley(x):
    return jnp.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


def examples(batch_size):
    return fl.FiniteSum(losses, (ROWS, LABELS), batch_size)


def call(problem, solver, x0=X0, **options):
    return {"problem": problem, "x0": x0, "solver": solver, "stop": None, "key": 1, **options}


def adam(rate=0.05):
    return fl.optimizer(optax.adam, learning_rate=rate)


def rapgrad():
    problem = examples(1)
    return call(problem, descent("rapgrad_rapdual")(problem, mu=0.05, smoothness=5.0))


def target_surrogate():
    problem = descent("TargetLoss")(lambda x, rows: jnp.tanh(rows @ x), lambda t, y: (t - y) ** 2, (ROWS, LABELS))
    return call(
        problem, descent("target_surrogate")(0.3, inner_steps=3, inner=fl.optimizer(optax.sgd, learning_rate=0.1))
    )


def rounds(name, *arguments, **options):
    workers = find("Sharded", "distributed")(losses, (ROWS.reshape(3, 4, 4), LABELS.reshape(3, 4)), 2)
    return call(workers, find(name, "distributed")(*arguments, **options))


def power_k_means():
    problem = find("KMeans", "clustering")(ROWS)
    return call(problem, find("power_k_means", "clustering")(-1.0, eta=1.2), ROWS[:2] + 0.1)


def tree():
    start = {"w": X0[:3], "b": [X0[3]]}
    return call(lambda p: loss(jnp.append(p["w"], p["b"][0])), adam(), start, stop=fl.decrease(1e-9, window=50))


RUNS = {
    "adam": lambda: call(loss, adam(), args=(ROWS,)),
    "tree": tree,
    "converged": lambda: call(loss, fl.optimizer(optax.sgd, learning_rate=0.5), stop=fl.gradient_norm(0.2)),
    "minibatch": lambda: call(examples(3), fl.optimizer(optax.sgd, learning_rate=0.05, momentum=0.5)),
    "lbfgs": lambda: call(valley, fl.optimizer(optax.lbfgs, memory_size=3)),
    "m_fac": lambda: call(loss, fl.optimizer(descent("m_fac"), learning_rate=0.05, m=3, lam=0.1)),
    "perturbed": lambda: call(
        loss, descent("perturbed_gradient_descent")(0.1, radius=0.05, gradient_threshold=1.0, patience=5)
    ),
    "adadagrad": lambda: call(examples(2), descent("adadagrad")(0.5, batch_size=2, max_batch_size=8)),
    "rapgrad": rapgrad,
    "target_surrogate": target_surrogate,
    "power_k_means": power_k_means,
    "double_squeeze": lambda: rounds("double_squeeze", 0.1),
    "topk_sparsified": lambda: rounds("topk_sparsified", 0.1, 2),
}
DEFAULT_SOLVER = {
    "trust_region": lambda: {"problem": valley, "x0": X0},
    "bounds": lambda: {"problem": valley, "x0": X0, "lower": -1.0, "upper": 0.8},
    "equations": lambda: {"problem": valley, "x0": X0, "constraints": lambda x: x @ x - 1},
    "interior_point": lambda: {"problem": valley, "x0": X0, "constraints": lambda x: x @ x - 1, "lower": -1.0},
}


# Runs of the default solver in float64, which only 7c39463 and later keep without a global flag.
DEFAULT_SOLVER_IN_FLOAT64 = {
    "float64": lambda: {"problem": valley, "x0": X0.astype(float)},
    "many_variables": lambda: {"problem": valley, "x0": np.full(201, 0.9)},
    "residuals": lambda: {
        "problem": fl.Residuals(lambda x: 10 * jnp.append(x[1:] - x[:-1] ** 2, 0.1 * (1 - x))),
        "x0": X0.astype(float),
    },
    "oracles": lambda: {"problem": fl.Oracles(lambda x: float(np.sum(np.cosh(3 * x - 4)))), "x0": X0.astype(float)},
}
SINCE_FA6809C = {
    "co2_top_k": lambda: rounds("co2", 0.1, local_steps=2, codec=fl.distributed.TopK(2)),
    "mem_sgd": lambda: rounds("mem_sgd", fl.distributed.TopK(2), 0.1),
}


def regression(penalty):
    """A problem whose Hessian costs many gradients, and which 0.6.0 began with Newton's steps."""
    rows = np.sin(np.arange(6000 * 60.0) ** 1.5).reshape(6000, 60)
    targets = np.tanh(rows @ np.cos(np.arange(60.0)) / 4)
    return {"problem": lambda x: jnp.mean(penalty(jnp.tanh(rows @ x) - targets)), "x0": np.ones(60)}


SINCE_0A47F28 = {
    "costly_hessian": lambda: regression(jnp.cosh),
    "costly_jacobian": lambda: regression(jnp.square),
}


def fit():
    return fl.minimize(fl.Residuals(lambda x, rows: rows @ x, ROWS, LABELS), X0)


class Coasting(fl.State):
    velocity: jax.Array


class HeavyBall(fl.Solver):
    """A user's solver, whose classes no file may name."""

    def init(self, problem, x, *, key):
        return Coasting(calls=fl.Calls(gradient=1), velocity=0 * x, **fl.evaluate(problem, x))

    def step(self, problem, state, *, key):
        velocity = 0.5 * state.velocity - 0.1 * state.gradient
        calls = state.calls + fl.Calls(gradient=1)
        return Coasting(calls=calls, velocity=velocity, **fl.evaluate(problem, state.x + velocity))


def race_own_solver():
    return fl.race(loss, X0, {"heavy ball": HeavyBall()}, cost=5)


def pickle_loaded_fits(file):
    """Save and load a fit of a formula and one of a function that has none, and pickle the two."""
    x = np.linspace(0, 3, 12)
    y = 2 * np.exp(-x) + 0.01 * np.cos(7 * x)
    loaded_fits = []
    for model in ("a*exp(-b*x)", lambda x, a, b: float(a) * np.exp(-float(b) * np.asarray(x))):
        fl.save(file, fl.fit(model, x, y, [1.0, 1.0]))
        loaded_fits.append(fl.load(file))
    file.write_bytes(pickle.dumps(loaded_fits))


def write(folder):
    runs = (
        RUNS
        | (DEFAULT_SOLVER if HAS_DEFAULT_SOLVER else {})
        | (DEFAULT_SOLVER_IN_FLOAT64 if hasattr(fl, "fit") else {})
        | (SINCE_FA6809C if Version(fl.__version__) >= Version("0.5.0") else {})
        | (SINCE_0A47F28 if Version(fl.__version__) >= Version("0.6.0") else {})
    )
    for name, make in runs.items():
        fl.minimize(**make(), steps=STORED_STEPS, checkpoint=fl.Checkpoint(folder / name, seconds=1e6))
        for older in sorted((folder / name).iterdir())[:-1]:
            older.unlink()
    if HAS_DEFAULT_SOLVER:
        fl.save(folder / "fit.solution", fit())
    if hasattr(fl, "Result"):
        fl.save(folder / "own_solver.race", race_own_solver())
    if Version(fl.__version__) >= Version("0.10.0"):
        pickle_loaded_fits(folder / "loaded_fits.pickle")
    write_command(folder)


def write_command(folder):
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch), jax.enable_x64(True):
        main([*SOLVE, "--steps", str(STORED_STEPS), "--checkpoint", "kept", "--out", "report"])
        copytree(scratch, folder / "command", ignore=ignore_patterns("*.svg", "*.html"))  # these are drawn again
        for file in (folder / "command").rglob("*.json"):
            file.write_text(file.read_text().replace(str(Path.cwd()), FOLDER))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
