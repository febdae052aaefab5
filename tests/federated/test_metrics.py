"""The user's metrics of a model of JAX land in the history."""

import numpy as np
import pytest

import fallline as fl

ROWS = np.random.default_rng(0).normal(size=(90, 2)).astype(np.float32) * np.float32([100, 1])
SLOPES = np.float32([0.01, -2])
CLIENTS = [(ROWS[i::3], ROWS[i::3] @ SLOPES) for i in range(3)]


def squares(x, batch):
    return (batch[0] @ x - batch[1]) ** 2


def error(x):
    return np.abs(np.asarray(x) - SLOPES).max()


def train(rounds, **options):
    return fl.federated.train(squares, np.zeros(2, np.float32), CLIENTS, rounds=rounds, **options)


@pytest.mark.extended
@pytest.mark.slow
def test_each_record_has_the_metric_of_that_rounds_model_also_after_resuming(tmp_path):
    train(4, every=2, metrics={"error": error}, checkpoint=tmp_path)
    fit = train(7, every=2, metrics={"error": error}, checkpoint=tmp_path)
    assert fit.history["step"].tolist() == [0, 2, 4, 6, 7]
    expected = [2.0, *(error(train(rounds, every=2).x) for rounds in (2, 4, 6, 7))]
    np.testing.assert_allclose(fit.history["error"], expected, rtol=1e-6)
    np.testing.assert_array_equal(fit.x, train(7, every=2).x)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("metrics", "message"),
    [
        (error, "a dictionary of functions"),
        ({"value": error}, "the name 'value'"),
        pytest.param({"all": np.asarray}, r"'all', which returns ndarray\[2\]", marks=pytest.mark.slow),
        pytest.param(
            {"broken": lambda x: x.nothing}, "'broken', which fails with AttributeError", marks=pytest.mark.slow
        ),
    ],
)
def test_a_metric_that_cannot_be_used_is_named_before_the_first_round(metrics, message):
    with pytest.raises(fl.InputError, match=message):
        train(3, metrics=metrics)
