"""The penalty of a ridge regression from held-out rows, against a search over its closed form; and example weights."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline import bilevel as fb
from fallline.bilevel.polyhedra import HalfSpace
from units.harness import FEW, VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended]

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(80, 3))
TARGETS = 3 + TABLE @ [1.0, -1.0, 0.5] + DRAW.normal(size=80)
SOLVERS = {
    "bo_rep": fb.bo_rep,
    "bilevel_penalty": fb.bilevel_penalty,
    "bilevel_penalty_single_loop": fb.bilevel_penalty_single_loop,
    "multi_block_bilevel": fb.multi_block_bilevel,
}


def error(x, y, batch):
    return jnp.mean((batch[0] @ y[:3] + y[3] - batch[1]) ** 2) / 2


def ridge(x, y, batch):
    return error(x, y, batch) + jnp.exp(x) * jnp.sum(y[:3] ** 2) / 2


def held_out_error(rows, penalty):
    mean = rows[:40].mean(0)
    level = TARGETS[:40].mean()
    design = np.vstack([rows[:40] - mean, np.sqrt(40 * penalty) * np.eye(3)])
    weights = np.linalg.lstsq(design, np.append(TARGETS[:40] - level, np.zeros(3)))[0]
    return np.mean(((rows[40:] - mean) @ weights + level - TARGETS[40:]) ** 2) / 2


@pytest.mark.parametrize("variant", VARIANTS[:3], ids=str)
@pytest.mark.parametrize("name", SOLVERS)
def test_the_defaults_find_a_penalty_as_good_as_a_search(name, variant):
    rows = variant.values(TABLE)
    axis = (None,) * (name == "multi_block_bilevel")
    lower, upper = (tuple(a[part][axis].astype("f") for a in (rows, TARGETS)) for part in (slice(40), slice(40, 80)))
    problem = (fb.BilevelBlocks if axis else fb.Bilevel)(error, ridge, upper_data=upper, lower_data=lower)
    least = min(held_out_error(rows, penalty) for penalty in np.logspace(-2, 1, 20))
    found = fl.minimize(problem, (np.array(-2, "f"), np.zeros(4, "f")[axis]), SOLVERS[name](), key=0)
    error_found = held_out_error(rows, np.exp(float(found.x[0])))
    assert max(error_found, found.value) < 1.03 * least
    check(variant, lambda: found, lambda _: True)


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_example_weights(variant):
    classes = (TABLE[:, 2] > 0).astype(int)
    rows = variant.given(TABLE)
    labels = np.where(np.arange(50) < 10, 1 - classes[:50], classes[:50])
    check(
        variant,
        lambda: fb.example_weights(rows[:50], labels, (rows[50:], classes[50:])),
        lambda found: (
            np.mean(found.predict(rows) == classes) > 0.85 and found.x[:10].mean() < found.x[10:].mean() - 0.2
        ),
    )


@pytest.mark.parametrize("variant", FEW, ids=str)
def test_lv_hba(variant):
    """y follows 3 as far as y ≤ x allows; the upper level then wants x = y = 1."""
    scale = np.float32(variant.scale(1)[0])
    shift = np.float32(variant.shift(1)[0])
    problem = fb.CoupledBilevel(
        lambda x, y: (((x - shift) / scale) ** 2 + ((y - shift) / scale - 2) ** 2) / 2,
        lambda x, y: ((y - shift) / scale - 3) ** 2 / 2,
        HalfSpace([-1.0, 1.0], 0.0),
    )
    check(
        variant,
        lambda: fl.minimize(problem, (np.array(shift), np.array(shift)), fb.lv_hba(), steps=20_000),
        lambda found: np.allclose(variant.restore(np.array(found.x)), 1, atol=0.1),
    )


@pytest.mark.parametrize("variant", FEW, ids=str)
def test_reference_hypergradient(variant):
    rows = variant.values(TABLE)
    lower, upper = (tuple(a[part].astype("f") for a in (rows, TARGETS)) for part in (slice(40), slice(40, 80)))
    penalty = variant.scale(3).min() ** 2
    mean = rows[:40].mean(0)
    design = np.vstack([rows[:40] - mean, np.sqrt(40 * penalty) * np.eye(3)])
    weights = np.linalg.lstsq(design, np.append(TARGETS[:40] - TARGETS[:40].mean(), np.zeros(3)))[0]
    point = np.float32(np.log(penalty)), np.float32([*weights, TARGETS[:40].mean() - mean @ weights])
    slope = (held_out_error(rows, penalty * 1.01) - held_out_error(rows, penalty / 1.01)) / (2 * np.log(1.01))
    check(
        variant,
        lambda: fb.reference_hypergradient(fb.Bilevel(error, ridge, upper_data=upper, lower_data=lower), point),
        lambda found: float(found) == pytest.approx(slope, rel=0.05),
    )
