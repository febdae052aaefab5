"""A regression by each update rule that `minimize` runs on the user's own loss: against least squares in NumPy.

A step size from the user has the user's units, as in the papers. No rule may call a wrong answer converged.
"""

import functools

import jax
import numpy as np
import pytest

import fallline as fl
from fallline import blackbox, descent, inference, landscape
from fallline import distributed as fd
from fallline.parts.prox import Box
from units.harness import FEW, VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended]

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(64, 3))
Y = 3 + TABLE @ [1.0, -2.0, 1.5] + 0.5 * DRAW.normal(size=64)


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


def by_values(rows, within=None):
    rows = np.float32(rows)
    y = np.float32(Y)
    return blackbox.simulator(lambda w: squares(w, (rows, y)).mean(), within=within)


def in_a_box(rows):
    reach = np.float32([*10 / np.std(rows, axis=0), 10 + np.abs(np.mean(rows, axis=0)) @ (10 / np.std(rows, axis=0))])
    return by_values(rows, Box(-reach, reach))


# Those whose defaults are measured from the problem.
MEASURED = {
    "adadagrad": (batched, descent.adadagrad(replace=False)),
    "rapgrad_rapdual": (whole, descent.rapgrad_rapdual()),
    "diffgrad": (whole, fl.optimizer(descent.diffgrad())),
    "m_fac": (whole, fl.optimizer(descent.m_fac())),
    "adaptive_saddle_escape": (whole, fl.optimizer(descent.adaptive_saddle_escape())),
    "curvature_learner": (whole, fl.optimizer(descent.curvature_learner())),
    "consensus_based_optimization": (by_values, blackbox.consensus_based_optimization()),
    "consensus_hopping": (by_values, blackbox.consensus_hopping()),
    "zeroth_order_cubic_newton": (by_values, blackbox.zeroth_order_cubic_newton()),
}
# With a step size from the user, these reach their tolerance on the plain table.
CONVERGING = {
    "perturbed_gradient_descent": (whole, descent.perturbed_gradient_descent(0.3)),
    "target_surrogate": (by_targets, descent.target_surrogate(1.0)),
    "adagrad": (whole, fl.optimizer(descent.adagrad(1.0))),
    "adagrad_norm": (whole, fl.optimizer(descent.adagrad_norm(1.0))),
    "psgd_lie_groups": (whole, fl.optimizer(descent.psgd_lie_groups(0.1))),
    "steepest_descent": (whole, fl.optimizer(landscape.steepest_descent(0.3))),
}
ESCAPE = {"gradient_threshold": 0.01, "radius": 0.1, "distance": 0.5}
OTHERS = {
    "last_iterate": (batched, fl.optimizer(descent.last_iterate(0.5, steps=600))),
    "psgd_kron": (batched, fl.optimizer(descent.psgd_kron(0.1))),
    "sgld": (batched, fl.optimizer(inference.sgld(0.1, noise=0.01))),
    "sghmc": (batched, fl.optimizer(inference.sghmc(0.01, noise=0.01))),
    "topk_sparsified": (sharded, fd.topk_sparsified(0.1, k=2)),
    "mem_sgd": (sharded, fd.mem_sgd(fd.TopK(2), 0.1)),
    "double_squeeze": (sharded, fd.double_squeeze(0.1)),
    "sign_sgd_majority_vote": (sharded, fd.sign_sgd_majority_vote(0.01)),
    "byzantine_pgd": (sharded, fd.byzantine_pgd(0.1, fd.Median(), **ESCAPE)),
    "zeroth_order_sgd": (by_values, blackbox.zeroth_order_sgd(0.05)),
    "truncated_zeroth_order_sgd": (by_values, blackbox.truncated_zeroth_order_sgd(0.05, 4)),
    "projected_zeroth_order_cg": (in_a_box, blackbox.projected_zeroth_order_cg(0.05)),
    "accelerated_zeroth_order_cg": (in_a_box, blackbox.accelerated_zeroth_order_cg(0.05)),
}
RULES = MEASURED | CONVERGING | OTHERS


def is_least(variant, run):
    rows = variant.values(TABLE)
    design = np.column_stack([(rows - rows.mean(0)) / rows.std(0), np.ones(len(Y))])
    return np.sum((linear(np.asarray(run.x, float), rows) - Y) ** 2) < 1.15 * np.linalg.lstsq(design, Y)[1][0]


MARKS = {"zeroth_order_cubic_newton": pytest.mark.optimized}  # it computes for longer than it compiles


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in RULES])
def test_a_regression(name):
    problem, solver = RULES[name]
    steps = {"rapgrad_rapdual": None, "target_surrogate": 150}.get(name, 600)
    for variant in VARIANTS if name == "perturbed_gradient_descent" else FEW:  # `minimize` judges all alike
        check(
            variant,
            lambda v=variant: fl.minimize(problem(v.given(TABLE)), np.zeros(4), solver, steps=steps, key=0),
            functools.partial(is_least, variant),
            only_flagged=name not in MEASURED,
            needs_tuning=name in OTHERS,
        )


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_noise_variance(variant):
    rows = np.column_stack([variant.values(TABLE), np.ones(64)])
    check(
        variant,
        lambda: descent.noise_variance(squares, np.zeros(4, "f"), (variant.given(TABLE), Y)),
        lambda found: float(found.largest) == pytest.approx(np.linalg.norm(rows, 2) ** 2 / 64, rel=0.01),
    )


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_noise_isotropy(variant):
    least = np.linalg.norm(np.linalg.inv(np.linalg.qr(variant.values(TABLE), mode="r")), 2) ** -2 / 64
    check(
        variant,
        lambda: descent.noise_isotropy(variant.values(TABLE) if variant.whole else variant.given(TABLE)),
        lambda found: float(found[0]) == pytest.approx(least, rel=0.05, abs=0),
    )


def fixed(gradients, params, step):
    return gradients


@pytest.mark.parametrize("variant", FEW, ids=str)
def test_m_fac_prune(variant):
    """Of three weights the first matters least to the predictions, whatever its size."""
    weights = np.array([[0.001, -2.0, 1.5]]) / variant.scale(3)
    rows = variant.values(TABLE)
    gradients = jax.tree_util.Partial(fixed, np.float32(rows[:, None]))
    check(
        variant,
        lambda: descent.m_fac_prune(np.float32(weights), gradients, 0.34, recomputations=1),
        lambda pruned: np.std(rows @ (np.asarray(pruned.params, float) - weights)[0]) < 1.0,
    )
