"""The penalty of a ridge regression from held-out rows, against a search over its closed form; and example weights."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline import bilevel as fb
from units.harness import VARIANTS, check

pytestmark = pytest.mark.slow

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(80, 3))
TARGETS = 3 + TABLE @ [1.0, -1.0, 0.5] + DRAW.normal(size=80)
SOLVERS = {
    "bo_rep": fb.bo_rep,
    "bilevel_penalty": fb.bilevel_penalty,
    "single loop": fb.bilevel_penalty_single_loop,
    "multi_block_bilevel": fb.multi_block_bilevel,
}


def error(x, y, batch):
    return jnp.mean((batch[0] @ y[:3] + y[3] - batch[1]) ** 2) / 2


def ridge(x, y, batch):
    return error(x, y, batch) + jnp.exp(x) * jnp.sum(y[:3] ** 2) / 2


def held_out_error(rows, penalty):
    mean, level = rows[:40].mean(0), TARGETS[:40].mean()
    design = np.vstack([rows[:40] - mean, np.sqrt(40 * penalty) * np.eye(3)])
    weights = np.linalg.lstsq(design, np.append(TARGETS[:40] - level, np.zeros(3)))[0]
    return np.mean(((rows[40:] - mean) @ weights + level - TARGETS[40:]) ** 2) / 2


@pytest.mark.parametrize("name", SOLVERS)
def test_the_defaults_find_a_penalty_as_good_as_a_search(name):
    for variant in VARIANTS[:3]:
        rows, axis = variant.values(TABLE), (None,) * (name == "multi_block_bilevel")
        lower, upper = (
            tuple(a[part][axis].astype("f") for a in (rows, TARGETS)) for part in (slice(40), slice(40, 80))
        )
        problem = (fb.BilevelBlocks if axis else fb.Bilevel)(error, ridge, upper_data=upper, lower_data=lower)
        found = fl.minimize(problem, (np.array(-2, "f"), np.zeros(4, "f")[axis]), SOLVERS[name](), key=0)
        least = min(held_out_error(rows, penalty) for penalty in np.logspace(-2, 1, 20))
        assert held_out_error(rows, np.exp(float(found.x[0]))) < 1.03 * least, variant
        assert found.value < 1.03 * least, variant


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_example_weights(variant):
    classes, rows = (TABLE[:, 2] > 0).astype(int), variant.given(TABLE)
    labels = np.where(np.arange(50) < 10, 1 - classes[:50], classes[:50])
    check(
        variant,
        lambda: fb.example_weights(rows[:50], labels, (rows[50:], classes[50:])),
        lambda found: (
            np.mean(found.predict(rows) == classes) > 0.85 and found.x[:10].mean() < found.x[10:].mean() - 0.2
        ),
    )
