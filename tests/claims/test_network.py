"""The digits' network that claims train, against Optax and by its moments; and the tables that they take."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from fallline.claims.network import losses, scores, split, start
from fallline.claims.tables import standardized
from fallline.problems.digits import digits


@pytest.mark.slow
@pytest.mark.parametrize("draw", [np.random.default_rng(3), jax.random.key(3)], ids=["generator", "key"])
def test_weights_have_the_variance_two_over_the_inputs_and_biases_are_zero(draw):
    x = start(draw)
    assert {name: a.shape for name, a in x.items()} == {
        "in": (64, 64), "in_bias": (64,), "out": (64, 10), "out_bias": (10,),
    }  # fmt: skip
    assert float(jnp.var(x["in"])) == pytest.approx(2 / 64, rel=0.1)
    assert not jnp.any(x["in_bias"]) and not jnp.any(x["out_bias"])


@pytest.mark.slow
def test_the_loss_is_the_cross_entropy():
    (pixels, labels), _ = split(100)
    x = start(jax.random.key(0))
    expected = optax.softmax_cross_entropy_with_integer_labels(scores(x, pixels), labels)
    np.testing.assert_allclose(losses(x, (pixels, labels)), expected, rtol=1e-5)


def test_every_digit_either_trains_or_tests():
    (first, _), (second, labels) = split(1000)
    assert len(first) == 1000 and len(second) == len(labels) == 797
    whole = np.sort(np.concatenate([first, second]).sum(axis=1))
    np.testing.assert_array_equal(whole, np.sort(digits()[0].astype(np.float32).sum(axis=1)))


def test_columns_of_a_table_have_mean_zero_and_variance_one():
    columns, target = standardized("iris")
    assert columns.shape == (150, 4) and len(target) == 150
    np.testing.assert_allclose([columns.mean(0), columns.var(0) - 1], 0, atol=1e-12)
