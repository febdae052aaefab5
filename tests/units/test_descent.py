"""A regression by each solver that `minimize` runs on the user's own loss: against least squares in NumPy."""

import numpy as np
import pytest

import fallline as fl
from fallline import descent
from fallline import distributed as fd
from units.harness import VARIANTS, check

pytestmark = pytest.mark.slow

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(64, 3))
Y = 3 + TABLE @ [1.0, -2.0, 1.5] + 0.5 * DRAW.normal(size=64)
STEPS = 1000


def linear(w, rows):
    return rows @ w[:3] + w[3]


def half_square(prediction, y):
    return (prediction - y) ** 2 / 2


def squares(w, batch):
    return half_square(linear(w, batch[0]), batch[1])


def whole(rows):
    return fl.FiniteSum(squares, (rows, Y))


def batched(rows):
    return fl.FiniteSum(squares, (rows, Y), batch_size=16)


def sharded(rows):
    return fd.Sharded(squares, fd.shard((rows, Y), workers=4))


def by_targets(rows):
    return descent.TargetLoss(linear, half_square, (rows, Y))


SOLVERS = {
    "adadagrad": (batched, lambda: descent.adadagrad(replace=False)),
    "rapgrad_rapdual": (whole, descent.rapgrad_rapdual),
    "target_surrogate": (by_targets, lambda: descent.target_surrogate(1.0)),
    "perturbed_gradient_descent": (whole, lambda: descent.perturbed_gradient_descent(0.3)),
    "diffgrad": (whole, lambda: fl.optimizer(descent.diffgrad(0.1))),
    "adagrad": (whole, lambda: fl.optimizer(descent.adagrad(1.0))),
    "m_fac": (whole, lambda: fl.optimizer(descent.m_fac(0.1))),
    "psgd_lie_groups": (whole, lambda: fl.optimizer(descent.psgd_lie_groups(0.1))),
    "topk_sparsified": (sharded, lambda: fd.topk_sparsified(0.1, k=2)),
    "mem_sgd": (sharded, lambda: fd.mem_sgd()),
    "byzantine_pgd": (
        sharded,
        lambda: fd.byzantine_pgd(0.1, fd.Median(), gradient_threshold=0.01, radius=0.1, distance=0.5),
    ),
}


def excess(variant, w):
    """The squared error over the least one."""
    rows = variant.values(TABLE)
    design = np.column_stack([(rows - rows.mean(0)) / rows.std(0), np.ones(len(Y))])
    return np.sum((linear(np.asarray(w, float), rows) - Y) ** 2) / np.linalg.lstsq(design, Y)[1][0]


@pytest.mark.parametrize("name", SOLVERS)
def test_a_regression(name):
    problem, solver = SOLVERS[name]
    solver = solver()
    for variant in VARIANTS:
        check(
            variant,
            lambda v=variant: fl.minimize(problem(v.given(TABLE)), np.zeros(4), solver, steps=STEPS, key=0),
            lambda run, v=variant: excess(v, run.x) < 1.15,
            only_flagged=True,
        )
