"""What all tests share: the environment they run in, their precision, and how their programs are compiled."""

import gc
import itertools
import os
import signal
from pathlib import Path

# Set before JAX and NumPy load, so that a bare `pytest` computes what `make test` does.
os.environ["JAX_ENABLE_X64"] = "0"
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OMP_NUM_THREADS", "1")  # idle threads of PyTorch would spin on the core of another test process
os.environ.setdefault("JAX_TRACEBACK_IN_LOCATIONS_LIMIT", "0")  # no test reads the Python stack of a compiled operation

import hypothesis
import jax
import numpy as np
import pytest

import overheads

# Importing and tracing make many objects, and with its usual thresholds the collector scans them again and again.
gc.set_threshold(50_000, 20, 50)
_CHILD_STARTUP = str(Path(__file__).with_name("child_startup"))
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), _CHILD_STARTUP]))

# Property tests draw the same examples in every run, and assert no time.
hypothesis.settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("seeded")

# The background of a script ignores Ctrl-C, and would hand that down to what the tests start and interrupt.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config):
    """Share compiled programs between test processes, runs and checkouts: compiling is most of their time."""
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = os.environ.get("FALLLINE_TEST_CACHE", caches / "fallline" / "tests")
    jax.config.update("jax_compilation_cache_dir", str(folder))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    jax.config.update("jax_persistent_cache_min_entry_size_bytes", -1)


def pytest_ignore_collect(collection_path, config):
    """For the quick tests, import only the files that have one. The others take long, and some need Linux."""
    if config.option.markexpr == "known_answer" and collection_path.match("test_*.py"):
        return b"\n@pytest.mark.known_answer" not in collection_path.read_bytes() or None
    return None


def pytest_collection_modifyitems(items):
    """Tests that need optimized programs come first: to switch to them drops all that has been compiled."""
    for item in items:
        if item.get_closest_marker("may_diverge"):
            item.add_marker(pytest.mark.filterwarnings(r"ignore:(the run|\d+ of \d+ runs) diverged:UserWarning"))
    items.sort(key=lambda item: item.get_closest_marker("optimized") is None)


def pytest_collection_finish(session):
    """Keep the collector from scanning all modules and tests, which live to the end."""
    gc.freeze()


@overheads.with_large_frame
def pytest_runtest_protocol(item, nextitem):
    """Run a test and its fixtures as pytest does, but below a large frame."""
    return item.config.pluginmanager.get_plugin("runner").pytest_runtest_protocol(item, nextitem)


@pytest.fixture(scope="session")
def child_environment():
    """The environment for a child process that shares the compiled programs, and compiles as quickly as the tests."""
    return os.environ | {
        "JAX_COMPILATION_CACHE_DIR": jax.config.jax_compilation_cache_dir,
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",
    }


@pytest.fixture(autouse=True)
def _precision_is_restored():
    """The command and some examples switch the precision of the whole process."""
    yield
    jax.config.update("jax_enable_x64", False)


@pytest.fixture
def long_call(monkeypatch):
    """Ctrl-C acts as in a call that has run for more than a second: it returns the result so far."""
    monkeypatch.setattr("fallline.core.running._interrupts.MIN_SECONDS_FOR_PARTIAL_RESULT", 0.0)


@pytest.fixture
def x64():
    """64-bit mode for one test."""
    with jax.enable_x64(True):
        yield


@pytest.fixture
def x32():
    """64-bit mode off, whatever the environment says."""
    with jax.enable_x64(False):
        yield


@pytest.fixture(params=["float32", "float64"])
def dtype(request):
    """Both precisions in turn, with JAX's mode to match; the value is NumPy's dtype."""
    with jax.enable_x64(request.param == "float64"):
        yield np.dtype(request.param)


_optimizes = True


@pytest.fixture(autouse=True)
def _compiles_quickly(request):
    """Most tests compile for longer than they compute, and XLA need not try hard for them.

    Those marked `optimized` look at what it makes of a program, or compute for long.
    """
    global _optimizes
    wanted = request.node.get_closest_marker("optimized") is not None
    if wanted != _optimizes:
        jax.config.update("jax_disable_most_optimizations", not wanted)
        if wanted:
            jax.clear_caches()
        _optimizes = wanted


_MOST_MAPS = 30_000
_tests = itertools.count(1)


@pytest.fixture(autouse=True)
def _few_programs():
    """Drop compiled programs before there are too many: each maps pieces of memory, of which a process has 65,530."""
    yield
    maps = Path("/proc/self/maps")
    if next(_tests) % 20 == 0 and maps.exists() and maps.read_text().count("\n") > _MOST_MAPS:
        jax.clear_caches()
