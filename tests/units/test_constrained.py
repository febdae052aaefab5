"""Constrained methods on columns in other units."""

import numpy as np
import pytest
from scipy.optimize import linprog

import fallline as fl
from fallline.constrained import (
    L1,
    Box,
    Composite,
    Constrained,
    exact_augmented_lagrangian,
    graph_sto_iht,
    model_function_cg,
)
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
WIDE = RNG.standard_normal((16, 16))
TABLE = RNG.standard_normal((40, 3))
NOISE = 0.1 * RNG.standard_normal(40)
PATH = np.column_stack([np.arange(15), np.arange(1, 16)])
Y = TABLE @ [1.0, -2.0, 0.5] + NOISE


def test_graph_sto_iht(variant):
    signal = np.zeros(16)
    signal[6:10] = 1.0, -0.7, 1.2, 0.8
    y = variant.values(WIDE) @ (signal / variant.scale(16))
    check(
        variant,
        lambda: graph_sto_iht(variant.given(WIDE), y, PATH, 4, passes=80),
        lambda found: np.allclose(found.x * variant.scale(16), signal, atol=1e-3),
    )


def residuals(w, rows, y):
    return rows @ w[:-1] + w[-1] - y


def test_model_function_cg(variant):
    rows = variant.values(TABLE)
    plain = np.column_stack([variant.restore(rows), np.ones(40)])
    sides = np.block([[plain, -np.eye(40)], [-plain, -np.eye(40)]])
    least = linprog(np.r_[np.zeros(4), np.ones(40)], sides, np.r_[Y, -Y], bounds=(None, None)).fun
    reach = 10 * np.r_[1 / variant.scale(3), 1 + np.abs(variant.shift(3)) @ (1 / variant.scale(3))]

    def call():
        problem = Composite(residuals, L1(1.0), Box(-reach, reach), args=(variant.given(TABLE), Y))
        return fl.minimize(problem, np.zeros(4), model_function_cg(), steps=20)

    check(
        variant,
        call,
        lambda run: np.abs(residuals(np.asarray(run.x, float), rows, Y)).sum() < 1.05 * least,
        only_flagged=variant.name == "years",
    )


def test_exact_augmented_lagrangian(variant):
    """The least sum on a circle."""
    scale = np.float32(variant.scale(2))
    shift = np.float32(variant.shift(2))
    problem = Constrained(lambda x: ((x - shift) / scale).sum(), lambda x: (((x - shift) / scale) ** 2).sum() - 2)
    check(
        variant,
        lambda: fl.minimize(problem, np.float32([-2, -0.5]) * scale + shift, exact_augmented_lagrangian()),
        lambda run: np.allclose(variant.restore(run.x[None]), -1, atol=0.02),
    )
