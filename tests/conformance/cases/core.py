"""What every problem needs: how the suite calls it."""

from __future__ import annotations

import numpy as np
import optax

import fallline as fl
from conformance.instances import ROWS, SGD, START, bowl, rowwise

CALLS = {
    fl.Calls: None,
    fl.Certificate: None,
    fl.Checkpoint: {"folder": "kept"},
    fl.CheckpointError: None,
    fl.Diagnosis: None,
    fl.Multistart: None,
    fl.EmpiricalRisk: None,
    fl.Ending: None,
    fl.FalllineError: None,
    fl.FiniteSum: {"loss": rowwise, "data": ROWS},
    fl.Stream: {"loss": rowwise, "batches": [ROWS]},
    fl.InputError: None,
    fl.Monitor: {"loss": bowl},
    fl.Objective: {"fn": bowl},
    fl.Oracles: {"value": lambda x: float(x @ x)},
    fl.Problem: None,
    fl.Progress: None,
    fl.Proof: None,
    fl.Race: None,
    fl.global_minimize: {"problem": lambda x: float(np.sum(x**2)), "lower": [-1], "upper": [1], "calls": 20},
    fl.fit: {"model": lambda x, a: a * np.asarray(x), "x": [1, 2, 3], "y": [2, 4, 7], "p0": [1]},
    fl.Fit: None,
    fl.Fits: None,
    fl.Residuals: {"model": lambda x, rows: rows @ x, "inputs": ROWS, "targets": np.ones(len(ROWS), np.float32)},
    fl.RunError: None,
    fl.SavedRun: None,
    fl.Result: None,
    fl.Solution: None,
    fl.Solver: None,
    fl.State: None,
    fl.Status: None,
    fl.Verdict: None,
    fl.below: {"measure": "value", "tolerance": 1e-3},
    fl.call_budget: {"cost": 10.0},
    fl.certify: {"problem": bowl, "x": np.ones(2, np.float32)},
    fl.decrease: {"tolerance": 1e-3},
    fl.diagnose: {
        "loss": lambda x, rows: ((rows @ x - 1) ** 2).mean(),
        "model": np.ones(ROWS.shape[1], np.float32),
        "batches": [ROWS, 2 * ROWS, 3 * ROWS],
        "optimizer": optax.sgd(0.1),
        "steps": 1,
    },
    fl.escape: {"certificate": fl.certify(lambda x: x[0] ** 2 - x[1] ** 2 + x[1] ** 4, np.zeros(2, np.float32))},
    fl.evaluate: None,  # called by solvers, with a problem and a point that the loop has checked
    fl.gradient_norm: {"tolerance": 1e-3},
    fl.load: None,  # reads what save has written
    fl.minimize: {**START, "solver": SGD, "steps": 3},
    fl.optimizer: {"factory": optax.sgd, "learning_rate": 0.1},
    fl.race: {**START, "solvers": {"sgd": SGD}, "cost": 4},
    fl.residual: {"tolerance": 1e-3},
    fl.read_checkpoint: None,  # reads what a run has written
    fl.save: {"path": "kept.solution", "solution": fl.minimize(**START, solver=SGD, steps=3)},
    fl.sequence: None,  # takes stages by position: its own tests spoil them
    fl.sweep: {**START, "solvers": [SGD], "steps": 3},
    fl.time_limit: {"seconds": 1.0},
    fl.trust_region: None,  # no arguments
    fl.Watch: None,  # made by watch
    fl.watch: None,  # needs PyTorch: its own tests spoil its arguments
}
