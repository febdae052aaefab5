"""Points as pytrees: splitting, norms, and the real view."""

import hypothesis
import hypothesis.extra.numpy as hnp
import hypothesis.strategies as st
import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest

from fallline.core.arrays import trees

QUICK = hypothesis.settings(max_examples=60)
BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
SHAPES = hnp.array_shapes(min_dims=0, max_dims=2, max_side=3)


def leaves(largest):
    """Arrays of every floating and complex type: entries up to `largest`, infinite ones too where it is None."""
    normal = {"allow_nan": False, "allow_subnormal": False}  # XLA's CPU code flushes subnormal numbers to zero
    real = {**normal, "min_value": None if largest is None else -largest, "max_value": largest}

    def of(name):
        if name == "bfloat16":
            return hnp.arrays(np.float16, SHAPES, elements=st.floats(width=16, **real)).map(
                lambda a: a.astype(BFLOAT16)
            )
        width = {"float16": 16, "float32": 32, "float64": 64, "complex64": 64, "complex128": 128}[name]
        if name.startswith("complex"):
            elements = st.complex_numbers(width=width, max_magnitude=largest, **normal)
        else:
            elements = st.floats(width=width, **real)
        return hnp.arrays(name, SHAPES, elements=elements)

    return st.sampled_from(["bfloat16", "float16", "float32", "float64", "complex64", "complex128"]).flatmap(of)


def points(largest=None):
    return st.lists(leaves(largest), min_size=1, max_size=3).map(lambda a: {"first": a[0], "rest": tuple(a[1:])})


def double(point):
    """All real coordinates in float64, in the order that `flatten` promises."""
    parts = []
    for leaf in jax.tree.leaves(point):
        parts += [leaf.real, leaf.imag] if np.iscomplexobj(leaf) else [leaf]
    return np.concatenate([np.asarray(part, np.float64).ravel() for part in parts])


# --- the real view --------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.slow
@QUICK
@hypothesis.given(points())
def test_flatten_and_unflatten_are_inverse(point):
    with jax.enable_x64(True):
        flat = trees.flatten(point)
        back = trees.unflatten(flat, point)
    assert flat.shape == (trees.flat_size(point),)
    np.testing.assert_array_equal(np.asarray(flat, np.float64), double(point))
    assert jax.tree.structure(back) == jax.tree.structure(point)
    for a, b in zip(jax.tree.leaves(point), jax.tree.leaves(back), strict=True):
        assert (b.shape, b.dtype) == (a.shape, a.dtype)
        assert np.asarray(b).tobytes() == a.tobytes()  # infinities and signed zeros too


@pytest.mark.slow
@QUICK
@hypothesis.given(points(1000))
@hypothesis.example({"first": np.array(0.0), "rest": (np.array(4097j, np.complex64),)})
def test_norm_is_that_of_all_real_coordinates(point):
    reals = [np.float32 if leaf.dtype in (np.float16, BFLOAT16) else leaf.real.dtype for leaf in jax.tree.leaves(point)]
    info = np.finfo(np.result_type(np.float32, *reals))
    squares = double(point).astype(np.longdouble) ** 2
    # A square below the range of its type vanishes: it must not matter.
    hypothesis.assume(np.sum(squares) == 0 or np.sum(squares) > info.smallest_normal / info.eps)
    with jax.enable_x64(True):
        norm = np.asarray(trees.norm(point))
    assert norm.dtype == info.dtype
    np.testing.assert_allclose(norm, np.sqrt(np.sum(squares)).astype(np.float64), rtol=40 * info.eps)


@pytest.mark.slow
def test_norm_of_many_bfloat16_entries_is_accumulated_in_float32():
    # In bfloat16 a sum of ones stops at 256.
    norm = trees.norm({"a": jnp.ones(1000, jnp.bfloat16), "b": jnp.full((24,), 2, jnp.bfloat16)})
    assert norm.dtype == np.float32
    assert float(norm) == pytest.approx(np.sqrt(1000 + 4 * 24), rel=1e-6)


def test_inner_products_of_complex_points_are_real_parts(x64):
    draw = np.random.default_rng(0)
    u, v = draw.normal(size=(2, 5)) + 1j * draw.normal(size=(2, 5))
    assert float(trees.flatten(u) @ trees.flatten(v)) == pytest.approx(np.vdot(u, v).real, rel=1e-14)


def test_sizes_and_types():
    point = {"a": np.zeros((2, 3), np.complex64), "b": np.zeros(4, np.float16)}
    assert trees.flat_size(point) == 16
    assert trees.real_dtype(point) == np.float32
    assert trees.real_dtype(np.zeros(1, BFLOAT16)) == np.float32
    with jax.enable_x64(True):
        assert trees.real_dtype({"a": np.zeros(1), "b": np.zeros(1, np.float16)}) == np.float64
        assert trees.real_dtype(np.zeros(1, np.complex128)) == np.float64
    assert trees.describe_array(point["a"]) == "complex64[2,3]"
    assert trees.describe_array("text") == "str"


def test_a_copy_shares_no_buffer():
    original = {"a": jnp.arange(3.0)}
    for copy in (trees.copy_tree(original), jax.jit(trees.copy_tree)(original)):
        assert copy["a"].unsafe_buffer_pointer() != original["a"].unsafe_buffer_pointer()
        np.testing.assert_array_equal(copy["a"], original["a"])


def test_cast_like():
    like = {"a": jnp.zeros(2, jnp.bfloat16), "b": jnp.zeros((), jnp.complex64)}
    cast = trees.cast_like({"a": jnp.ones(2, jnp.float32), "b": 2.0}, like)
    assert cast["a"].dtype == jnp.bfloat16 and cast["b"].dtype == jnp.complex64
    assert not trees.cast_like({"a": 1.0}, {"a": jnp.float32(0)})["a"].weak_type
    with pytest.raises(ValueError, match="shape"):
        trees.cast_like({"a": jnp.ones(3)}, {"a": jnp.ones(2)})
    with pytest.raises(ValueError, match="complex"):
        trees.cast_like({"a": jnp.ones(2, jnp.complex64)}, {"a": jnp.ones(2)})
