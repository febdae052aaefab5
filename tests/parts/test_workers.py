"""The workers of all searches compute the caller's function, and no process outlives its call."""

import contextlib
import importlib
import multiprocessing
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import psutil
import pytest

import fallline as fl
from fallline.parts.workers import Parcel, TaskDropped, WorkerPool
from fallline.parts.workers import processes as processes_module

pytestmark = pytest.mark.slow


def make_ripples():
    """Return a closure, which is pickled with its code."""
    return lambda x: float(np.sum((np.asarray(x) - 1) ** 2 - 3 * np.cos(3 * np.asarray(x))))


SEARCHES = {
    "minimize": lambda loss, **options: fl.minimize(loss, np.arange(2.0), starts=4, **options),
    "search": lambda loss, **options: fl.blackbox.search(loss, [-3, -3], 3, calls=300, **options),
    "global_minimize": lambda loss, **options: fl.global_minimize(loss, lower=[-3, -3], upper=3, calls=300, **options),
}


def list_workers():
    children = psutil.Process().children()
    return [child for child in children if is_alive(child) and "_child.py" in " ".join(child.cmdline())]


def is_alive(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def wait_until(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def call_in_process(function):
    with WorkerPool(2, Parcel(lambda *_: function(), is_thread_safe=True)) as pool:
        pool.start(1)
        ((_, future),) = pool.submit([None])
        reply = future.result()
    assert reply.error is None and reply.is_from_other_process
    return reply.value


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    """Writes and imports a module of the user's."""
    names = []
    monkeypatch.syspath_prepend(tmp_path)

    def write(name, source):
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(source))
        importlib.invalidate_caches()
        names.append(name)
        return importlib.import_module(name)

    yield write
    for name in names:
        del sys.modules[name]


@pytest.fixture
def started(monkeypatch):
    """The processes that were started."""
    children = []
    start_child = processes_module._Child
    monkeypatch.setattr(processes_module, "_Child", lambda: children.append(start_child()) or children[-1])
    return children


# ---- the caller's function


@pytest.mark.parametrize("name", SEARCHES)
def test_processes_see_a_changed_global_and_end_with_the_call(name, write_module, started):
    model = write_module(
        "users_model",
        """
        import numpy as np
        CENTER = 1.0
        def loss(x):
            x = np.asarray(x) - CENTER
            return float(1e6 + np.sum(0.2 * x**2 - 3 * np.cos(3 * x)))
        """,
    )
    model.CENTER = 2.5
    serial, found = (SEARCHES[name](model.loss, workers=workers) for workers in (1, 2))
    np.testing.assert_array_equal(found.x, serial.x)
    assert found.value == serial.value and found.warnings == serial.warnings
    assert started and not list_workers()


def test_the_processes_of_a_users_pool_see_a_changed_global(write_module):
    model = write_module("users_model", "CENTER = 0\ndef loss(x):\n    return float(((x - CENTER) ** 2).sum())")
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        for model.CENTER in (1, 2):
            serial, found = (SEARCHES["search"](model.loss, workers=workers) for workers in (1, pool.map))
            np.testing.assert_array_equal(found.ends, serial.ends)
            assert found.warnings == serial.warnings


def test_a_process_sees_every_kind_of_change_in_the_users_modules(write_module):
    config = write_module("users_config", "import threading\nLOCK = threading.Lock()\nTABLE = {'a': 0}\nRATE = 0")
    late = write_module("users_late", "SHIFT = [0]")
    model = write_module(
        "users_model",
        """
        import functools
        import numpy as np
        import users_config
        from users_config import TABLE
        DATA = np.zeros(2)
        CACHED = [0]
        class Base:
            scale = 0
        class Model(Base):
            @property
            def total(self):
                return DATA.sum()
        def helper():
            return 0
        def with_default(power=0):
            return power
        @functools.cache
        def cached():
            return CACHED[0]
        def read():
            from users_late import SHIFT
            with users_config.LOCK:
                rate = getattr(users_config, "rate".upper())
            is_shared = TABLE is users_config.TABLE
            values = [TABLE["a"], rate, SHIFT[0], Model.scale, Model().total]
            return [*values, helper(), with_default(), cached(), is_shared]
        """,
    )
    config.TABLE["a"] = 1
    config.RATE = 2
    late.SHIFT[0] = 3
    model.Base.scale = 4
    model.DATA[0] = 5
    model.helper = lambda: 6
    model.with_default.__defaults__ = (7,)
    model.CACHED[0] = 8
    assert call_in_process(model.read) == [1, 2, 3, 4, 5, 6, 7, 8, True]


def test_a_process_has_the_settings_of_jax_and_pytorch():
    torch = pytest.importorskip("torch")

    def compute():
        random_number = float(jax.random.uniform(jax.random.key(0)))
        product = torch.ones(2, 2, dtype=torch.float32) @ torch.ones(2, 2, dtype=torch.float32)
        return random_number, str(jnp.ones(1).dtype), torch.ones(1).dtype, product.dtype, torch.is_grad_enabled()

    default_dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        with jax.enable_x64(True), jax.default_prng_impl("rbg"), torch.autocast("cpu"), torch.no_grad():
            assert call_in_process(compute) == compute()
    finally:
        torch.set_default_dtype(default_dtype)


@pytest.mark.parametrize("uses_threads", [False, True])
def test_the_workers_of_a_search_compute_in_64_bits(uses_threads):
    def squared_delay(x):
        return float(jnp.sum((jnp.asarray(x) + 1.7e9 - 1_700_000_000.3) ** 2))

    with jax.enable_x64(True), ThreadPoolExecutor(2) as pool:
        serial, found = (
            fl.blackbox.search(squared_delay, [-1] * 3, [1] * 3, calls=600, workers=workers)
            for workers in (1, pool.map if uses_threads else 2)
        )
        assert squared_delay(found.x) == pytest.approx(found.value, abs=1e-6)
    np.testing.assert_array_equal(found.ends, serial.ends)
    assert found.warnings == serial.warnings


def test_processes_do_not_repeat_each_others_noise():
    random = np.random.default_rng(0)
    assert call_in_process(lambda: random.normal()) != call_in_process(lambda: random.normal())


def test_a_black_box_that_differs_in_a_process_is_evaluated_here():
    caller = os.getpid()
    ripples = make_ripples()
    serial, found = (
        SEARCHES["search"](lambda x: 1e6 + ripples(x + (os.getpid() != caller)), workers=workers) for workers in (1, 2)
    )
    np.testing.assert_array_equal(found.ends, serial.ends)
    assert "other values in a worker" in found.warnings[-1] and "other values in a worker" in str(found)


def test_a_black_box_that_differs_only_near_its_minimum_is_refused():
    caller = os.getpid()

    def simulate(x):
        distance = np.sum((x - 1) ** 2)
        return distance - (distance < 1e-6 and os.getpid() != caller)

    with pytest.raises(fl.InputError, match="workers.*other values in a worker"):
        SEARCHES["search"](simulate, workers=2)
    assert not list_workers()


@pytest.mark.extended
def test_a_dask_cluster_measures_the_noise():
    """By default Dask runs equal calls only once, and hands out that one result for all of them."""
    from distributed import Client, LocalCluster

    def simulate(x):
        return float(np.sum((x - 0.3) ** 2) + 0.1 * np.random.default_rng().normal())

    options = {"n_workers": 1, "processes": False, "protocol": "tcp://", "host": "127.0.0.1", "dashboard_address": None}
    with LocalCluster(**options) as cluster, Client(cluster) as client:
        found = fl.blackbox.search(simulate, [-1] * 2, [1] * 2, calls=300, workers=client.get_executor().map)
    assert found.standard_error > 1e-3
    assert not any("worker" in warning for warning in found.warnings)


def test_the_iterators_of_a_map_are_released_before_the_search_returns():
    """That of Dask then calls its client, which fails once the user has closed it."""
    open_iterators = []

    def slowly_closing_map(function, items):
        open_iterators.append(items)
        try:
            yield from map(function, items)
        finally:
            time.sleep(0.02)
            open_iterators.pop()

    random = np.random.default_rng(0)
    fl.blackbox.search(
        lambda x: x @ x + 0.1 * random.normal(), [-1] * 2, [1] * 2, calls=300, workers=slowly_closing_map
    )
    assert not open_iterators


# ---- how many processes, and what they get


@pytest.mark.parametrize("name", ["minimize", "search"])
def test_each_process_gets_the_data_once(name, monkeypatch):
    close = WorkerPool.close

    def close_after_start(pool):  # So short a search may end before its processes have read the data.
        wait_until(lambda: not pool.is_starting)
        close(pool)

    monkeypatch.setattr(WorkerPool, "close", close_after_start)
    data = np.random.default_rng(0).normal(size=1_000_000)
    ripples = make_ripples()
    before = psutil.Process().io_counters().write_chars
    SEARCHES[name](lambda x: ripples(x) + data[0], workers=2)
    assert 0.9 < (psutil.Process().io_counters().write_chars - before) / data.nbytes < 3


def test_a_search_starts_no_more_processes_than_it_has_descents(started):
    fl.minimize(make_ripples(), np.zeros(2), starts=np.array([[1.0, 2.0], [3.0, 4.0]]), workers=7)
    assert 1 <= len(started) <= 2


@pytest.mark.parametrize("name", SEARCHES)
def test_a_worker_of_a_pool_searches_alone(name, started, monkeypatch):
    monkeypatch.setitem(multiprocessing.current_process()._config, "daemon", True)
    serial, found = (SEARCHES[name](make_ripples(), workers=workers) for workers in (1, 2))
    assert found.value == serial.value and not started


def test_a_search_goes_on_alone_if_no_process_can_be_started(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    serial, found = (SEARCHES["search"](make_ripples(), workers=workers) for workers in (1, 2))
    assert found.value == serial.value and "no process could be started" in found.warnings[-1]


# ---- the end of the processes


def test_a_search_that_ends_before_its_processes_have_started_leaves_none(started):
    fl.minimize(make_ripples(), np.arange(4.0), starts=4, workers=2, callback=lambda _: bool(started))
    assert started and not list_workers()
    assert not [thread for thread in threading.enumerate() if "fallline-worker" in thread.name]


def test_an_error_that_cannot_be_unpickled_ends_the_search_and_its_processes():
    class SimulationError(Exception):
        def __init__(self, code, part):
            super().__init__(f"code {code} in the {part}")
            self.lock = threading.Lock()

    def simulate(x):
        raise SimulationError(3, "mesh")

    with pytest.raises(fl.InputError, match="code 3 in the mesh") as caught:
        SEARCHES["search"](simulate, workers=2)
    assert isinstance(caught.value.__cause__, SimulationError) and not list_workers()


def test_a_dropped_task_ends_in_its_process(tmp_path):
    def run_endlessly(_item, check_wanted):
        (tmp_path / "began").touch()
        while True:
            check_wanted()
            time.sleep(0.01)

    with WorkerPool(2, Parcel(run_endlessly, is_thread_safe=True)) as pool:
        pool.start(1)
        submitted = pool.submit([None])
        _, future = next(submitted)
        wait_until((tmp_path / "began").exists)
        submitted.close()
        assert isinstance(future.result(60).error, TaskDropped)


@pytest.mark.parametrize("ending", ["kill", "ctrl-c"])
def test_busy_processes_and_their_programs_end_with_the_call(ending, tmp_path):
    script = """
        import os, pathlib, subprocess, sys
        import fallline as fl, numpy as np
        caller, calls = os.getpid(), []
        def simulate(x):
            calls.append(x)
            if os.getpid() != caller and len(calls) > 40:
                subprocess.Popen(["sleep", "600"])
                pathlib.Path("busy").touch()
                sum(range(10**12))  # It holds the interpreter's lock.
            return np.sum(np.cos(5 * x) + x**2)
        fl.blackbox.search(simulate, [-3, -3], 3, calls=10_000, workers=2)
        print("returned", flush=True)
        input()
    """
    command = [sys.executable, "-c", textwrap.dedent(script)]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as caller:
        try:
            wait_until((tmp_path / "busy").exists)
            descendants = psutil.Process(caller.pid).children(recursive=True)
            assert len(descendants) >= 3
            caller.send_signal(signal.SIGKILL if ending == "kill" else signal.SIGINT)
            wait_until(lambda: not any(map(is_alive, descendants)), seconds=20)
            assert caller.stdout.readline() == (b"" if ending == "kill" else b"returned\n")
        finally:
            caller.kill()
