"""A bowl whose coordinates have their own units and origins."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.blackbox import search, simulator, zeroth_order_cg
from fallline.parts.prox import Box
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended]

CORNERS = np.array([[-2.0] * 3, [2.0] * 3])
BEST = np.array([0.5, -1.0, 1.2])
IN_UNITS = [variant for variant in VARIANTS if not variant.outlier]


@pytest.mark.parametrize("variant", IN_UNITS, ids=str)
def test_search(variant):
    def bowl(x):
        return 1 + np.sum((variant.restore(x[None]) - BEST) ** 2)

    check(
        variant, lambda: search(bowl, *variant.values(CORNERS).tolist(), calls=3000), lambda found: bowl(found.x) < 1.01
    )


@pytest.mark.parametrize("variant", [VARIANTS[i] for i in (1, 2, 6)], ids=str)
def test_zeroth_order_cg(variant):
    scale, shift, (low, high) = (np.float32(a) for a in (variant.scale(3), variant.shift(3), variant.values(CORNERS)))
    problem = simulator(lambda x: 1 + jnp.sum(((x - shift) / scale - np.float32(BEST)) ** 2), within=Box(low, high))
    check(
        variant,
        lambda: fl.minimize(problem, shift, zeroth_order_cg(), key=0),
        lambda found: np.allclose(variant.restore(found.x[None])[0], BEST, atol=0.15),
    )
