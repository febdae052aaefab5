"""What users pass: containers, models, NumPy in 64 bit, lists and numbers."""

import re

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from flax import nnx

import fallline as fl
from fallline import InputError
from fallline.core.arrays import inputs


def test_plain_containers_are_optimized_whole(x64):
    x0 = {"a": np.ones(2), "b": [jnp.ones((1, 2), jnp.float32), 0.5, np.float32(3)], "c": 1 + 2j}
    x, rebuild = inputs.split_parameters(x0)
    assert rebuild(x) is x
    found = [(a.shape, str(a.dtype)) for a in jax.tree.leaves(x)]
    assert found == [((2,), "float64"), ((1, 2), "float32"), ((), "float64"), ((), "float32"), ((), "complex128")]


def test_python_numbers_have_the_default_precision(x32):
    x = inputs.split_parameters({"a": 0.5, "b": 1j})[0]
    assert [a.dtype for a in jax.tree.leaves(x)] == [np.float32, np.complex64]


@pytest.mark.parametrize(
    "numbers", [[1.0, 2.5], (1, 2.5), [np.float64(1), np.float32(2.5)]], ids=["list", "tuple", "numpy"]
)
def test_a_flat_list_of_numbers_is_one_array(dtype, numbers):
    x, rebuild = inputs.split_parameters(numbers)
    assert x.dtype == dtype and rebuild(x) is x
    np.testing.assert_array_equal(x, [1, 2.5])
    rows = [numbers, numbers, numbers]
    ragged = [numbers, [1.0]]
    mixed = [np.ones(2, dtype), 1.0]
    inside = inputs.split_parameters({"a": rows, "b": ragged, "c": mixed})[0]
    assert [np.shape(a) for a in jax.tree.leaves(inside)] == [(3, 2), (2,), (1,), (2,), ()]


def test_64_bit_numbers_are_cast_and_one_warning_says_so(x32):
    given = {"a": np.array([1 + 1e-12, 2]), "b": np.ones(1) * 1j, "c": np.ones(1, np.float16)}
    with pytest.warns(UserWarning, match=r"converted to 32 bits.*jax_enable_x64") as said:
        x, _ = inputs.split_parameters(given)
    assert len(said) == 1
    assert {k: str(a.dtype) for k, a in x.items()} == {"a": "float32", "b": "complex64", "c": "float16"}
    np.testing.assert_array_equal(x["a"], np.float32([1, 2]))


@pytest.mark.slow
def test_data_are_floats_of_the_run(dtype):
    whole = np.arange(6).reshape(2, 3)
    nested = [[0, 1, 2], [3, 4, 5.0]]
    for value in (whole, nested, whole.astype(dtype), jnp.asarray(whole)):
        array = inputs.as_floats("data", value, "a matrix", ndim=2)
        assert array.dtype == dtype
        np.testing.assert_array_equal(array, whole)
    missing = np.array([1, np.nan], np.float32)
    assert inputs.as_floats("data", missing, "a vector", requires_finite=False) is missing


@pytest.mark.slow
@pytest.mark.parametrize(
    "bad",
    ["text", None, [[1.0], [1.0, 2.0]], [], 3.0, {1.0}, [True, False], [1j], [np.nan], [np.inf], {"a": 1}],
    ids=str,
)
def test_data_that_are_none_are_refused(bad):
    with pytest.raises(InputError, match="^data: got .*; expected (a vector|no NaN|finite)"):
        inputs.as_floats("data", bad, "a vector", ndim=1)


class Model(eqx.Module):
    layers: list
    steps: jax.Array
    name: str = eqx.field(static=True)
    rate: float = 0.1

    def __call__(self, v):
        for layer in self.layers:
            v = layer(v)
        return v * self.steps


@pytest.mark.slow
def test_an_equinox_model_keeps_all_but_its_floating_arrays(x32):
    linear = eqx.nn.Linear(2, 3, key=jax.random.key(0))
    model = Model([linear, jnp.tanh], jnp.int32(7), "net")
    x, rebuild = inputs.split_parameters(model)
    assert sorted(a.shape for a in jax.tree.leaves(x)) == [(3,), (3, 2)]
    moved = rebuild(jax.tree.map(lambda a: a + 1, x))
    assert moved.name == "net" and moved.rate == 0.1 and int(moved.steps) == 7 and moved.layers[1] is jnp.tanh
    weights = np.asarray(linear.weight) + 1
    bias = np.asarray(linear.bias) + 1
    np.testing.assert_allclose(moved(jnp.ones(2)), 7 * np.tanh(weights @ np.ones(2) + bias), rtol=1e-6)
    inside, rebuild = inputs.split_parameters({"model": model, "scale": jnp.ones(2)})
    assert len(jax.tree.leaves(inside)) == 3 and rebuild(inside)["model"].name == "net"


class Net(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(2, 3, rngs=rngs)
        self.norm = nnx.BatchNorm(3, rngs=rngs)
        self.activation = jnp.tanh


@pytest.mark.slow
def test_an_nnx_model_is_optimized_in_its_parameters(x32):
    net = Net(nnx.Rngs(0))
    with pytest.raises(InputError, match=r"x0: got a Net whose BatchNorm is in training mode; .* call model.eval\(\)"):
        inputs.split_parameters(net)
    net.eval()
    net.norm.mean[...] = jnp.full(3, 5.0)  # a running statistic is no parameter
    x, rebuild = inputs.split_parameters(net)
    assert sorted(a.shape for a in jax.tree.leaves(x)) == [(2, 3), (3,), (3,), (3,)]
    moved = rebuild(jax.tree.map(lambda a: a + 1, x))
    assert isinstance(moved, Net) and moved.activation is jnp.tanh
    np.testing.assert_array_equal(moved.linear.kernel[...], net.linear.kernel[...] + 1)
    np.testing.assert_array_equal(moved.norm.mean[...], np.full(3, 5))


@pytest.mark.parametrize(
    ("x0", "argument", "got", "expected"),
    [
        ({}, "x0", "dict without leaves", "at least one array"),
        (None, "x0", "NoneType without leaves", "at least one array"),
        ({"a": np.ones(2, np.float32), "b": np.arange(3)}, "x0['b']", r"int64\[3\]", "a floating or complex array"),
        ({"a": [1, 2]}, "x0['a']", r"int64\[2\]", "a floating or complex array"),
        ([np.ones(1, np.float32), 2], "x0[1]", "int", "a floating or complex array"),
        ({"a": "text"}, "x0['a']", "str", "a floating or complex array"),
        (np.array([True]), "x0", r"bool\[1\]", "a floating or complex array"),
        (np.zeros((0, 2), np.float32), "x0", r"float32\[0,2\]", "at least one entry"),
        ({"a": [1.0, -np.inf]}, "x0['a']", r"float32\[2\] with 1 infinite entries", "finite numbers"),
        (jnp.array([jnp.inf, 0]), "x0", r"float32\[2\] with 1 infinite entries", "finite numbers"),
        ({"a": np.array([1, np.nan, np.nan], np.float32)}, "x0['a']", r"float32\[3\] with 2 NaN", "no NaN"),
        (np.array([1, complex(0, np.nan)], np.complex64), "x0", r"complex64\[2\] with 1 NaN", "no NaN"),
        (jnp.array([jnp.nan], jnp.bfloat16), "x0", r"bfloat16\[1\] with 1 NaN", "no NaN"),
        (Model([jnp.tanh], jnp.int32(1), "empty"), "x0", "Model without floating arrays", "a model with parameters"),
    ],
    ids=lambda part: part if isinstance(part, str) else type(part).__name__,  # no addresses: workers must agree
)
def test_points_that_cannot_be_used_are_refused(x32, x0, argument, got, expected):
    with pytest.raises(InputError, match=rf"^{re.escape(argument)}: got {got}; expected .*{expected}") as caught:
        inputs.split_parameters(x0)
    assert caught.value.argument == argument


def test_infinities_are_no_nan_and_traced_points_are_not_looked_at(x32):
    inputs.check_no_nan("x0", np.array([np.inf, -np.inf, 0], np.float32))
    inputs.check_no_nan("x0", {"empty": np.zeros(0, np.float32), "integer": np.arange(2), "text": "a"})
    jax.jit(lambda x: inputs.split_parameters({"a": x})[0]["a"])(np.array([np.nan], np.float32))


MILLISECONDS = 1_700_000_000_000 + 259_200_000 * np.arange(30)
CONTAINERS = {
    "array": np.asarray,
    "list": np.ndarray.tolist,
    "series": pd.Series,
    "nullable series": lambda a: pd.Series(a, dtype="Int64"),
    "unsigned": lambda a: a.astype(np.uint64),
}


@pytest.mark.parametrize("container", CONTAINERS)
def test_large_integers_never_wrap(x32, container):
    given = CONTAINERS[container](MILLISECONDS)
    for array in (inputs.as_floats("t", given, "numbers"), inputs.as_arrays({"t": given})["t"]):
        assert array.dtype == np.float32
        np.testing.assert_allclose(jnp.asarray(array), MILLISECONDS, rtol=1e-7)


def test_small_integers_stay_indices_and_huge_ones_become_floats(x32):
    found = inputs.as_arrays({"index": pd.Series([0, 2]), "count": 3, "huge": 10**30, "several": [1, 10**30]})
    assert found["index"].dtype.kind == "i" and found["count"] == 3
    np.testing.assert_allclose([found["huge"], *found["several"]], [1e30, 1, 1e30], rtol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("container", ["list", "series"])
def test_a_fit_over_large_integers_has_the_right_slope(x32, container):
    y = 20 + 0.5 * np.arange(30) + 0.1 * np.random.default_rng(0).normal(size=30)
    fit = fl.minimize(fl.Residuals(lambda p, t: p[0] + p[1] * t, CONTAINERS[container](MILLISECONDS), y), np.zeros(2))
    assert float(fit.x[1]) == pytest.approx(np.polyfit(MILLISECONDS - MILLISECONDS[0], y, 1)[0], rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("container", CONTAINERS)
def test_large_integers_among_the_arguments(x32, container):
    given = CONTAINERS[container](3_000_000_000 + 1_000_000 * np.arange(-2, 3))
    found = fl.minimize(lambda x, y: jnp.mean((x[0] - y) ** 2), np.zeros(1, np.float32), args=(given,))
    assert float(found.x[0]) == pytest.approx(3e9, rel=1e-6)


@pytest.mark.slow
def test_a_frame_among_the_arguments_may_be_read_by_name(x32):
    frame = pd.DataFrame({"y": np.float32([1, 2, 6]), "label": list("abc")})
    found = fl.minimize(lambda x, frame: jnp.sum((x - frame["y"].to_numpy()) ** 2), np.float32([0]), args=(frame,))
    assert float(found.x[0]) == pytest.approx(3)


def test_large_integers_that_a_function_captures_are_named_and_refused(x32):
    with (
        pytest.warns(UserWarning, match="integers up to 1.71e.12 wrap around"),
        pytest.raises(fl.InputError, match="these integers as floats"),
    ):
        fl.certify(lambda x: jnp.sum((x - MILLISECONDS) ** 2), np.zeros(1, np.float32))


def test_a_column_whose_variation_float32_loses_is_named(x32):
    table = np.c_[np.arange(30), 1_700_000_000 + np.arange(30)]
    with pytest.warns(UserWarning, match=r"column 1 of float64\[30,2\] lies near 1.7e\+09 and varies by 29"):
        inputs.as_floats("X", table, "a table")
    assert inputs.coarse_column_warnings(np.arange(1990.0, 2021)) == ()


def test_masked_and_missing_entries_are_never_read_as_numbers(x32):
    masked = np.ma.masked_less([1, -999, 3], 0)
    nullable = pd.DataFrame({"a": pd.array([1, None, 3]), "b": True})
    np.testing.assert_array_equal(inputs.as_floats("y", masked, "numbers", requires_finite=False), [1, np.nan, 3])
    np.testing.assert_array_equal(
        inputs.as_floats("y", nullable, "numbers", requires_finite=False)[:, 0], [1, np.nan, 3]
    )
    with pytest.raises(InputError, match="y: got 1 masked entries"):
        inputs.as_floats("y", masked, "numbers")


def test_traced_integers_are_not_read(x64):
    def doubled(count):
        inputs.warn_if_int32_overflows(count)
        return 2 * count

    np.testing.assert_array_equal(jax.vmap(doubled)(np.arange(3)), [0, 2, 4])
