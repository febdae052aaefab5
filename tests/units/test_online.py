"""A stream of rows in other units."""

import numpy as np
import pytest

from fallline.online import optimistic_omd, play_stream
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
TABLE = RNG.standard_normal((300, 3))
Y = TABLE @ [1.0, -2.0, 0.5] + 0.3 * RNG.standard_normal(300)


def squares(w, rows):
    return (rows[0] @ w[:-1] + w[-1] - rows[1]) ** 2


def check_stream(variant, learner, **options):
    plain = np.column_stack([variant.restore(variant.values(TABLE)), np.ones(300)])
    w, (least,), *_ = np.linalg.lstsq(plain, Y)
    best = np.r_[w[:3] / variant.scale(3), w[3] - variant.shift(3) @ (w[:3] / variant.scale(3))]
    check(
        variant,
        lambda: play_stream(squares, np.zeros(4), (variant.given(TABLE), Y), learner(3 * np.linalg.norm(best))),
        lambda played: played.best_losses.sum() < 1.02 * least and played.losses[150:].mean() < 0.3 * np.var(Y),
        **options,
    )


def test_play_stream(variant):
    check_stream(variant, float)


def test_optimistic_omd(variant):
    """Its steps are the same in all directions, so that it depends on the units."""
    check_stream(variant, optimistic_omd, only_flagged=True)
