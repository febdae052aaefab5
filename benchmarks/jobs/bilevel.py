"""Hyperparameters."""

import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.data import on_regressions, r_table, regression_table, shuffled, standardized
from benchmarks.jobs.registry import compare

OPTUNA_TRIALS = 500  # about 10 s; a count, unlike a time, gives the same answer on every machine


def penalties_job(solver, X, y, kinds, seed):
    """One ridge penalty for each kind of column, from 1 on. The fit is made again for the penalties that were found."""
    n = len(y) // 3
    count = kinds.max() + 1
    y = y - y[:n].mean()
    train = (X[:n], y[:n])
    check = (X[n:], y[n:])
    gram = X[:n].T @ X[:n] / n
    moments = X[:n].T @ y[:n] / n

    def checked(logs):
        w = np.linalg.solve(gram + np.diag(np.exp(logs)[kinds]), moments)
        return np.mean((check[0] @ w - check[1]) ** 2)

    def ours(paper=False):

        def upper(logs, w, batch):
            return jnp.mean((batch[0] @ w - batch[1]) ** 2)

        def lower(logs, w, batch):
            return upper(logs, w, batch) + jnp.sum(jnp.exp(logs)[kinds] * w**2)

        problem = fl.bilevel.Bilevel(upper, lower, upper_data=check, lower_data=train)
        start = np.zeros(count), np.zeros(X.shape[1])
        return np.float64(fl.minimize(problem, start, getattr(fl.bilevel, solver)(paper=paper), key=seed).x[0])

    def peer():
        import itertools

        return min(map(np.array, itertools.product(np.log(np.logspace(-6, 2, 17)), repeat=count)), key=checked)

    def search():
        import optuna

        optuna.logging.disable_default_handler()
        study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed))
        for _ in range(OPTUNA_TRIALS):
            trial = study.ask()
            study.tell(trial, checked([trial.suggest_float(str(k), np.log(1e-6), np.log(100)) for k in range(count)]))
        return list(study.best_params.values())

    return ours, peer if count <= 2 else search, checked


def grouped_job(solver, X, y, count, seed):
    """A penalty for each of `count` groups of neighboring columns."""
    return penalties_job(solver, X, y, np.arange(X.shape[1]) * count // X.shape[1], seed)


def molecules(seed):
    table = shuffled(r_table("modeldata", "permeability_qsar"), seed)
    return standardized(table.drop(columns="permeability"))[:, :400], standardized(table[["permeability"]])[:, 0]


def postal_areas(count, seed):
    """The mean income in the postal areas of so many customers of an insurer, from their other 85 figures."""
    X, y = regression_table("ISLR", "Caravan", "MINKGEM", seed)
    return X[:count], y[:count]


def blocks_job(X, y, seed):
    """One ridge penalty for many regressions, each with 20 rows to fit and 20 to check."""
    count = len(y) // 40
    X = X[: 40 * count].reshape(2, count, 20, -1)
    y = y[: 40 * count].reshape(2, count, 20)

    def upper(log, w, batch):
        return jnp.mean((batch[0] @ w - batch[1]) ** 2)

    def lower(log, w, batch):
        return upper(log, w, batch) + jnp.exp(log) * w @ w

    def ours():
        problem = fl.bilevel.BilevelBlocks(upper, lower, upper_data=(X[1], y[1]), lower_data=(X[0], y[0]))
        start = np.zeros(()), np.zeros((count, X.shape[-1]))
        return float(fl.minimize(problem, start, fl.bilevel.multi_block_bilevel(), key=seed).x[0])

    def error(log):
        w = np.linalg.solve(X[0].mT @ X[0] + 20 * np.exp(log) * np.eye(X.shape[-1]), X[0].mT @ y[0, ..., None])
        return np.mean(((X[1] @ w)[..., 0] - y[1]) ** 2)

    return ours, lambda: min(np.log(np.logspace(-6, 2, 17)), key=error), error


def bounds_job(X, y, _seed):
    """A bound on the size of each weight of a regression on 40 rows, chosen by the other rows."""
    from scipy.optimize import lsq_linear, minimize

    from fallline.bilevel.polyhedra import Polyhedron

    d = X.shape[1]

    def error(bounds):
        bounds = np.maximum(np.float64(bounds), 1e-9)
        return np.mean((X[40:] @ lsq_linear(X[:40], y[:40], (-bounds, bounds), "bvls").x - y[40:]) ** 2)

    def ours():
        problem = fl.bilevel.CoupledBilevel(
            lambda _, w: jnp.mean((X[40:] @ w - y[40:]) ** 2),
            lambda _, w: jnp.mean((X[:40] @ w - y[:40]) ** 2),
            Polyhedron(np.kron([[-1.0, 1.0], [-1.0, -1.0]], np.eye(d)), np.zeros(2 * d)),
        )
        return np.asarray(fl.minimize(problem, (np.full(d, 0.1), np.zeros(d)), fl.bilevel.lv_hba(), steps=20_000).x[0])

    return ours, lambda: minimize(error, np.full(d, 0.1), bounds=[(0, None)] * d).x, error


def compare_penalties(solver, task, count, peer, imports=""):
    compare(
        solver.replace("_", "-"),
        task,
        "validation error",
        peer,
        development=("165 molecules", lambda seed: grouped_job(solver, *molecules(seed), count, seed)),
        new=(
            "500 postal areas",
            lambda scale, seed: grouped_job(solver, *postal_areas(500 * scale, seed), count, seed),
        ),
        size="rows",
        imports=imports,
        has_paper_form=True,
    )


compare_penalties("bilevel_penalty", "two ridge penalties", 2, "a grid")
compare_penalties("bo_rep", "two ridge penalties", 2, "a grid")
compare_penalties("bo_rep", "50 ridge penalties", 50, "Optuna", imports="optuna")
compare(
    "multi-block-bilevel",
    "a penalty for many regressions",
    "validation error",
    "a grid",
    **on_regressions(blocks_job),
    size="regressions",
)
compare(
    "lv-hba",
    "bounds on weights",
    "validation error",
    "SciPy's L-BFGS-B around lsq_linear",
    **on_regressions(bounds_job),
    is_limit=True,
)
