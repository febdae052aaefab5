"""The effort of compiling follows the work of a program, and changes no result."""

import gc

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline.core.arrays._keys import fold_into_key, split_keys
from fallline.core.compilation import _bounded_jit, compiling
from fallline.core.running.setup import as_random_key
from fallline.core.tracing._work import WorkEstimate, estimate_work


def iterated(x):
    return jax.lax.scan(lambda x, _: (jnp.sin(x), None), x, length=100)[0]


@pytest.mark.parametrize(
    ("size", "once", "repeated"), [(10, "quick", "lean"), (10**4, "lean", "full"), (10**6, "full", "full")]
)
def test_the_effort_grows_with_the_arrays_and_the_turns_of_a_loop(size, once, repeated):
    work = estimate_work(jax.make_jaxpr(iterated)(jax.ShapeDtypeStruct((size,), "float32")).jaxpr)
    assert work[:3] == (1, size, 100 * size)
    assert (compiling._choose_compile_effort(work, True), compiling._choose_compile_effort(work, False)) == (
        once,
        repeated,
    )


def test_a_long_loop_on_arrays_of_a_middle_size_is_not_worth_full_effort():
    efforts = [
        compiling._choose_compile_effort(WorkEstimate(n, n * size, n * size), False)
        for n in (50, 500)
        for size in (2000, 20_000)
    ]
    assert efforts == ["full", "full", "lean", "full"]


@pytest.mark.parametrize(("size", "effort"), [(100, "lean"), (10_000, "full")])
def test_square_roots_of_many_weights_are_vectorized_beside_passes_in_pytorch(size, effort):
    program = jax.make_jaxpr(lambda v: 1 / jax.numpy.sqrt(v))(jax.ShapeDtypeStruct((size,), "float32"))
    assert compiling._choose_compile_effort(estimate_work(program.jaxpr), False, has_passes=True) == effort


def test_keys_of_set_up_code_are_those_of_jax():
    key = jax.random.key(5)
    data = jax.random.key_data
    assert np.array_equal(data(fold_into_key(key, 2**31 + 7)), data(jax.random.fold_in(key, 2**31 + 7)))
    assert np.array_equal([data(part) for part in split_keys(key, 3)], data(jax.random.split(key, 3)))


def test_a_one_off_program_is_traced_once_and_works_inside_transformations():
    traces = []

    @compiling.jit_run_once
    def scaled(x, factor):
        traces.append(factor)
        return x * factor, "text"

    x = np.ones(3, np.float32)
    assert scaled(x, 2)[1] == "text" and scaled(x, 2)[0].tolist() == [2, 2, 2] and traces == [2]
    assert jax.jit(jax.grad(lambda x: scaled(x, 3)[0].sum()))(x).tolist() == [3, 3, 3]


@pytest.mark.parametrize("seed", [0, 7, 2**31 - 1, -1])
def test_the_key_of_a_seed_is_that_of_jax(seed):
    assert as_random_key(seed, "a test") == jax.random.key(seed)


def test_the_code_of_old_constants_is_released(monkeypatch):
    monkeypatch.setattr(_bounded_jit, "_MAX_VARIANTS", 2)
    power = _bounded_jit.BoundedCacheJit(lambda x, n: x**n, ("n",))
    backend = jax.devices()[0].client
    gc.collect()
    before = len(backend.live_executables())
    assert [power(np.float32(2), n).item() for n in (2, 3, 4, 5, 2)] == [4, 8, 16, 32, 4]
    gc.collect()
    assert len(backend.live_executables()) - before <= 2


@pytest.mark.parametrize("has_barrier", [False, True])
def test_a_loop_with_a_barrier_is_not_compiled_as_one_kernel(has_barrier):
    def step(x, _):
        return jnp.sin(jax.lax.optimization_barrier(x) if has_barrier else x), None

    program = compiling.AdaptiveEffortJit(lambda x: jax.lax.scan(step, x, length=8)[0])
    is_one_kernel = "xla_cpu_small_call" in program.lower(np.float32(1)).compile().as_text()
    assert is_one_kernel != has_barrier
