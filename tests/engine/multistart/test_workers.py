"""A search gives the same result with any `workers`, and survives their faults."""

import os
import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline._engine.multistart import rounds

pytestmark = pytest.mark.slow

CENTERS = 10.0 * np.indices((3, 2)).reshape(2, -1).T
START = np.random.default_rng(0).normal(size=(6, 2))


def make_loss(xp, visit=lambda: None):
    """Return the loss of a mixture as a closure, which is pickled with its code."""
    centers = CENTERS

    def loss(means):
        visit()
        means = np.asarray(means) if xp is np else means
        distances = ((xp.asarray(centers)[:, None] - means) ** 2).sum(2)
        return -xp.log((1 / (1 + distances) ** 2).sum(1)).mean()

    return loss


def assert_same(found, serial):
    assert serial.success
    np.testing.assert_array_equal(found.x64, serial.x64)
    np.testing.assert_array_equal(found.multistart.chain_values, serial.multistart.chain_values)
    assert found.multistart.num_descents == serial.multistart.num_descents
    assert found.calls.as_dict() == serial.calls.as_dict()


@pytest.fixture(scope="module")
def serial():
    return fl.minimize(make_loss(np), START, starts=8, workers=1)


@pytest.fixture
def thread_names(monkeypatch):
    """The threads in which workers have descended."""
    names = set()
    descend = rounds.descend_in_thread
    monkeypatch.setattr("joblib.cpu_count", lambda: 2)
    monkeypatch.setattr(rounds, "descend_in_thread", lambda *a: names.add(threading.get_ident()) or descend(*a))
    return names


@pytest.fixture
def pool_map():
    """The `map` of an executor, to which the problem is sent as to processes."""
    with ThreadPoolExecutor(2) as pool:
        yield pool.map


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_compiled_descents_run_in_threads_with_the_same_result(dtype, thread_names):
    loss, start = make_loss(jnp), START.astype(dtype)
    serial = fl.minimize(loss, start, starts=20, workers=1)
    assert not thread_names
    for workers in (None, 3):
        assert_same(fl.minimize(loss, start, starts=20, workers=workers), serial)
    assert thread_names and threading.get_ident() not in thread_names
    assert not [thread for thread in threading.enumerate() if "fallline-search" in thread.name]


def test_a_loss_that_calls_python_stays_out_of_threads(thread_names):
    loss = make_loss(jnp, lambda: jax.debug.callback(lambda: None))
    assert fl.minimize(loss, START, starts=20).success
    assert not thread_names


def test_processes_give_the_same_result_and_a_death_loses_nothing(serial, tmp_path):
    caller = os.getpid()
    num_calls = [0]

    def die_once():
        num_calls[0] += os.getpid() != caller
        if num_calls[0] == 300 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)

    found = fl.minimize(make_loss(np, die_once), START, starts=8, workers=2)
    assert_same(found, serial)
    assert (tmp_path / "died").exists() and any("a worker failed" in warning for warning in found.warnings)


@pytest.mark.parametrize("library", ["numpy", "jax", "torch"])
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_a_map_gives_the_same_result(library, dtype, pool_map):
    xp = jnp if library == "jax" else pytest.importorskip(library)
    start = xp.asarray(START.astype(dtype)) if library == "torch" else START.astype(dtype)
    serial, found = (fl.minimize(make_loss(xp), start, starts=5, workers=workers) for workers in (1, pool_map))
    assert_same(found, serial)
    assert found.warnings == serial.warnings


def test_the_builtin_map_never_calls_the_function_beside_the_search(monkeypatch):
    monkeypatch.setattr("fallline.parts.workers.Parcel.unpack", lambda parcel: parcel._function)  # It is not copied.
    buffer = np.zeros_like(START)

    def loss(means):
        buffer[:] = np.asarray(means)
        time.sleep(1e-5)
        assert np.array_equal(buffer, means)
        return make_loss(np)(buffer)

    found = fl.minimize(loss, START, starts=8, workers=map)
    assert_same(found, fl.minimize(loss, START, starts=8))
    assert not any("worker" in warning for warning in found.warnings)


def test_a_noisy_function_is_accepted(pool_map):
    def loss(x):
        return np.sum((np.asarray(x) - 3) ** 2) + 1 + np.random.default_rng().normal()

    assert fl.minimize(loss, np.zeros(2), starts=2, steps=5, workers=pool_map).multistart.num_descents > 0


def test_given_starts_and_constraints_are_sent_to_workers(pool_map):
    options = {"starts": np.linspace([-2, -2], [2, 2], 6), "constraints": lambda x: x[0] - x[1]}
    serial, found = (
        fl.minimize(lambda x: np.sum((np.asarray(x) ** 2 - 1) ** 2 + 0.3 * x), np.ones(2), workers=workers, **options)
        for workers in (1, pool_map)
    )
    assert_same(found, serial)
    assert len(found.minima) == 2 and not found.warnings


def test_a_search_resumes_with_other_workers(serial, pool_map, tmp_path, monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", 0)
    options = {"starts": 8, "checkpoint": tmp_path}
    stopped = fl.minimize(
        make_loss(np), START, workers=pool_map, callback=lambda p: (p.step, p.steps) == (4, 8), **options
    )
    assert stopped.status.ending is fl.Ending.INTERRUPTED
    assert_same(fl.minimize(make_loss(np), START, **options), serial)


def test_a_time_limit_ends_the_wait_for_a_worker(request):
    has_ended = threading.Event()
    request.addfinalizer(has_ended.set)  # A thread that stays in a test's code changes how later tests are seeded.

    def stalled_map(function, trials):
        has_ended.wait(600)
        return []

    found = fl.minimize(make_loss(np), START, starts=8, workers=stalled_map, seconds=2)
    assert found.status.ending is fl.Ending.BUDGET and found.value < make_loss(np)(START)


def test_an_error_of_the_function_in_a_worker_is_raised_as_it_is(pool_map):
    def loss(x):
        if np.abs(np.asarray(x)).max() > 3:
            raise KeyError("too far")
        return np.sum(np.cos(3 * x) * [1, 2, 3])

    with pytest.raises(KeyError, match="too far"):
        fl.minimize(loss, np.array([1, 1.1, 0.9]), starts=20, workers=pool_map)


def test_a_function_that_cannot_be_sent_is_minimized_here(serial):
    lock = threading.Lock()
    found = fl.minimize(make_loss(np, lambda: lock.locked()), START, starts=8, workers=2)
    assert_same(found, serial)
    assert any("cannot be sent to other processes" in warning and "lock" in warning for warning in found.warnings)


@pytest.mark.parametrize("is_everywhere", [True, False])
def test_a_function_that_differs_in_a_worker_is_minimized_here(is_everywhere, pool_map):
    caller = threading.get_ident()
    mixture = make_loss(np)

    def loss(x):
        differs = threading.get_ident() != caller and (is_everywhere or np.max(x) > 8)
        return 1e6 + mixture(x) - 0.01 * differs

    serial, found = (fl.minimize(loss, START, starts=8, workers=workers) for workers in (1, pool_map))
    np.testing.assert_array_equal(found.x64, serial.x64)
    np.testing.assert_array_equal(found.multistart.chain_values, serial.multistart.chain_values)
    assert any("other values in a worker" in warning for warning in found.warnings)


def test_the_result_of_a_worker_can_be_unpickled():
    """`multiprocessing.Pool.map` never returns if it cannot unpickle a result, such as one that holds this error."""
    torch = pytest.importorskip("torch")

    class SimulationError(RuntimeError):
        def __init__(self, code, part):
            super().__init__(f"code {code} in the {part}")

    def loss(x):
        if x[0] < -0.05:
            raise SimulationError(3, "mesh")
        return (x**2 - 3 * torch.cos(3 * x)).sum()

    def map_through_pickle(function, tasks):
        return pickle.loads(pickle.dumps([function(task) for task in tasks]))

    start = torch.tensor([2.0, 2.1], dtype=torch.float64)
    serial, found = (fl.minimize(loss, start, starts=6, workers=workers) for workers in (1, map_through_pickle))
    assert found.warnings == serial.warnings
    assert any("SimulationError: code 3 in the mesh" in warning for warning in found.warnings)


@pytest.mark.parametrize("options", [{}, {"solver": fl.optimizer(optax.sgd, learning_rate=0.1), "steps": 2}])
def test_workers_without_starts_get_a_warning(options):
    with pytest.warns(UserWarning, match="workers has no effect without `starts`"):
        fl.minimize(lambda x: jnp.sum(x**2), np.ones(2), workers=4, **options)


@pytest.mark.parametrize("workers", [0, -2, 1.5, "all", True])
def test_other_workers_are_refused(workers):
    with pytest.raises(fl.InputError, match="workers"):
        fl.minimize(make_loss(np), START, starts=8, workers=workers)


@pytest.mark.extended
@pytest.mark.parametrize("returns_futures", [False, True])
def test_a_dask_cluster_gives_the_same_result(returns_futures, serial):
    from distributed import Client, LocalCluster

    options = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    with LocalCluster(**options) as cluster, Client(cluster) as client:
        workers = client.map if returns_futures else client.get_executor().map
        found = fl.minimize(make_loss(np), START, starts=8, workers=workers)
    assert_same(found, serial)
    assert found.warnings == serial.warnings
