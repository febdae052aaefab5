"""What a federated run takes from a checkpoint before its first round."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path

from jaxtyping import PyTree

from ...core.algorithms.solver import Solver
from ...core.arrays import _arrays as arrays
from ...core.checkpoints.changed_runs import (
    SPENT_BUDGET,
    check_stored_value,
    refuse_if_changed,
    restart_if_changed,
    stored_point_like,
)
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.checkpoints.saved_run import SavedRun
from ...distributed.diff2 import Diff2
from ...distributed.network_lasso import NetworkLasso
from .._modules.loss import ModuleLoss
from ..clients import Clients

__all__ = ["TRAINING_IN_PYTORCH", "read_step_size", "refuse_other_privacy_plan", "start_in_jax", "start_in_pytorch"]

# The names of the algorithms among the revisions. The compiled loop itself notices a change of the method.
TRAINING_IN_PYTORCH = "federated training in PyTorch"
_TRAINING_IN_JAX = "federated training"

_Folder = Checkpoint | str | Path | None


def start_in_pytorch(loss: ModuleLoss, method: Solver, checkpoint: _Folder) -> PyTree:
    """Return a module's initial weights, or the stored ones if the algorithm has changed since the run began."""
    if method.is_private:
        refuse_if_changed(TRAINING_IN_PYTORCH, checkpoint, SPENT_BUDGET)
        return loss.x

    def read_weights(saved: SavedRun) -> PyTree:
        parameters = saved.x.get("parameters", saved.x) if isinstance(saved.x, dict) else saved.x
        stored = stored_point_like(dataclasses.replace(saved, x=parameters), arrays.to_numpy(loss.x))
        return {name: arrays.convert_like(stored[name], tensor) for name, tensor in loss.x.items()}

    return restart_if_changed(TRAINING_IN_PYTORCH, checkpoint, read_weights) or loss.x


def start_in_jax(problem: Clients, x: PyTree, method: Solver, checkpoint: _Folder) -> PyTree:
    """Return the initial parameters `x`, or the stored ones if the run began without a change of variables."""
    if method.is_private:  # It never changes variables, since that would read the data.
        return x
    if isinstance(method, NetworkLasso):
        refuse_if_changed(_TRAINING_IN_JAX, checkpoint, "its models of all clients are no start for a new run")
        return x

    def read_point(saved: SavedRun) -> PyTree:
        point = stored_point_like(saved, x)
        check_stored_value(saved, "value", lambda: float(problem.measure(x)["value"]), step=0)
        return point

    stored = restart_if_changed(_TRAINING_IN_JAX, checkpoint, read_point)
    return x if stored is None else stored


def refuse_other_privacy_plan(method: Solver, checkpoint: _Folder) -> None:
    """Refuse a private run that began without the defaults which its method has now for a network."""
    if isinstance(method, Diff2) and method.has_network_defaults:
        refuse_if_changed("private training of a network", checkpoint, "halves of two plans could exceed ε")


def read_step_size(checkpoint: _Folder) -> float | None:
    """Read the solver's `step_size` from the newest checkpoint of a folder. Return None if there is no such number."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    if saved is None:
        return None
    for path, text in saved.about.get("settings", {}).items():
        if path.endswith((".step_size", ".server.optimizer.numbers.'learning_rate'")):
            with contextlib.suppress(ValueError):
                return float(text)
    return None
