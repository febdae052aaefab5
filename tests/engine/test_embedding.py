"""fallline inside applications: threads, processes, reused buffers, a read-only home."""

import pickle
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

TIME = np.linspace(0, 5, 30)
SIGNAL = 3 * np.exp(-0.8 * TIME) + 0.05 * np.random.default_rng(0).standard_normal(30)


def decay(time, a, k):
    return a * np.exp(-k * time)


def test_results_do_not_change_when_their_buffer_is_filled_again():
    expected = fl.fit(decay, TIME, SIGNAL, p0=[1, 1])
    buffer = np.array([SIGNAL, SIGNAL])
    point = np.zeros(2)
    one = fl.fit(decay, TIME, buffer[0], p0=[1, 1])
    several = fl.fit(decay, TIME, buffer, p0=[1, 1])
    certificate = fl.certify(lambda x: np.sum(np.asarray(x) ** 2), point)
    buffer[:] = np.exp(-0.2 * TIME)
    point[:] = 7
    for found in (one, several[1]):
        assert (found.r2, *found.interval("k")) == pytest.approx((expected.r2, *expected.interval("k")))
    assert not certificate.x.any()


def test_an_input_error_can_be_pickled():
    """Otherwise one bad data set hangs a `multiprocessing.Pool` forever."""
    with pytest.raises(fl.InputError) as raised:
        fl.fit(decay, TIME, SIGNAL * np.nan)
    again = pickle.loads(pickle.dumps(raised.value))
    assert (type(again), str(again), again.argument) == (fl.InputError, str(raised.value), raised.value.argument)


@pytest.mark.parametrize("model", [decay, "a*exp(-k*x)"])
def test_results_can_be_pickled(model):
    rows = np.array([SIGNAL, 2 * SIGNAL])
    one, shared, many = (
        fl.fit(model, TIME, SIGNAL, [1, 1]),
        *(fl.fit(model, TIME, rows, [1, 1], shared=names) for names in ("k", ())),
    )
    copies = pickle.loads(pickle.dumps((one, shared, many, one.solution)))
    for copy, fit in zip([*copies[:2], copies[2][1]], [one, shared, many[1]], strict=True):
        assert str(copy) == str(fit) and copy.interval("k") == pytest.approx(fit.interval("k"))
        np.testing.assert_allclose(*(a.predict([9.0], band="confidence", group=1) for a in (copy, fit)))
    assert str(copies[3]) == str(one.solution)


def test_threads_can_begin_to_fit_a_model_with_a_while_loop_together():
    together = threading.Barrier(4)

    def euler(time, a, k):
        def step(state):
            return state[0] + 1, state[1] * (1 - k * time / 20)

        return a * jax.lax.while_loop(lambda state: state[0] < 20, step, (0, jnp.ones_like(time)))[1]

    def work(scale):
        together.wait()
        return fl.fit(euler, TIME, scale * SIGNAL, p0=[1, 1]).success

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(work, [1, 2, 3, 4]))


def test_a_run_changes_no_warning_filter():
    """Filters are shared by all threads, so that after two overlapping runs a temporary one would stay."""
    during = []

    def loss(p):
        during.append(list(warnings.filters))
        return float(np.sum(np.cosh(np.asarray(p) - 1)))

    assert fl.minimize(loss, np.zeros(3)).success
    assert all(filters == during[0] for filters in during)


@pytest.mark.slow
def test_a_first_import_inside_jit_and_a_sparse_problem_without_a_writable_folder(child_environment):
    program = """
import jax, jax.numpy as jnp, numpy as np

@jax.jit
def first(x):
    import fallline
    return x

first(0)
import fallline as fl
targets = np.linspace(0, 1, 3001)
found = fl.minimize(lambda x: jnp.sum((x - targets) ** 2) + 1e7 * jnp.sum(jnp.diff(x, 2) ** 2), np.zeros(3001))
assert found.certificate.method == "factorization" and found.success
"""
    # Numba then looks neither beside the package nor in the home folder, as if both were read-only.
    environment = child_environment | {"NUMBA_CACHE_LOCATOR_CLASSES": "UserProvidedCacheLocator"}
    environment.pop("NUMBA_CACHE_DIR", None)
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-600:]
