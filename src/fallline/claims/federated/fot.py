"""Orthogonal training forgets less than FedAvg."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from ...federated.fot import fot
from ...federated.local import fed_avg
from ...federated.train import train
from ..claim import Built, Check, Checks, Claim, Measured, Scale
from ..drawing import curves
from .handwriting import accuracy, losses, network, testing, training

__all__ = ["CLAIMS"]

TASKS = 5


def _permuted(scale: Scale, seeds: int) -> Built:
    orders = [np.random.default_rng(task).permutation(784) for task in range(TASKS)]
    (pixels, labels), (others, their_labels) = training(), testing()

    def table(threshold: float | None, seed: int) -> Any:
        """The accuracy on each task (columns) after each task (rows)."""
        fit, rows = None, []
        for task, order in enumerate(orders):
            clients = list(zip(np.split(pixels[:, order], 10), np.split(labels, 10), strict=True))
            method = fot(0.1, after=fit, threshold=threshold, sketch_size=256) if threshold else fed_avg(0.1)
            start = network(seed, 100, 100) if fit is None else fit.x
            fit = train(losses, start, clients, method, rounds=20, held_out=0, key=TASKS * seed + task)
            rows.append([float(accuracy(fit.x, (others[:, order], their_labels))) for order in orders])
        return rows

    tables = functools.cache(lambda threshold: np.mean([table(threshold, s) for s in range(seeds)], axis=0).tolist())
    return {"tables": tables}, [Check("pixels that two tasks share", np.mean(orders[0] == orders[1]), "<=", 0.01)]


def _forgets_less(measured: Measured) -> Checks:
    ours, plain = np.array(measured["FOT"]), np.array(measured["FedAvg"])
    forgotten = [float(np.mean((np.diag(table) - table[-1])[:-1])) for table in (ours, plain)]
    yield Check("accuracy forgotten", forgotten[0], "<=", 0.03)
    yield Check("the same over FedAvg's", forgotten[0] / forgotten[1], "<=", 0.4)
    yield Check("final accuracy on all tasks over FedAvg's", float(np.mean(ours[-1] - plain[-1])), ">=", 0.02)


def _draw(measured: Measured, axis: Any) -> None:
    first, tasks = {name: np.array(table)[:, 0] for name, table in measured.items()}, range(1, TASKS + 1)
    curves(axis, first, tasks, style="o-", xlabel="tasks learned", ylabel="accuracy on the first task", xticks=tasks)


FORGETTING = Claim(
    name="forgetting",
    statement="After five tasks of digits with permuted pixels, FOT has forgotten at most 0.4 of what FedAvg has, and "
    "is more accurate over all tasks.",
    refuted_by="more forgetting than that or than 3 points, or a gain below 2 points.",
    kind="comparison",
    source="the table on permuted MNIST; here a network 784–100–100–10 with biases, 10 clients, 20 rounds a task",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 10},
    precision=32,
    build=_permuted,
    measure=lambda track, tables, threshold: {"FOT": tables(threshold), "FedAvg": tables(None)},
    method={"threshold": 0.9},
    control={"threshold": None},
    differs="the server does not project",
    judge=_forgets_less,
    draw=_draw,
)

CLAIMS = (FORGETTING,)
