"""The tests of libraries that call `scipy.optimize.minimize`, with SciPy's function and with ours in its place.

    python -m benchmarks.compat.scipy_clients [CLIENT ...] [PYTEST_OPTION ...]

A test counts if it calls the function and passes with SciPy's. Each run has a process of its own, and times are
CPU seconds. lifelines' wheel has no tests: put its unpacked source distribution on `PYTHONPATH`. Rows of other clients
are kept. With options for pytest nothing is recorded. A second table names the tests that fail with ours.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from pathlib import Path

import numpy as np
import pytest
import scipy.optimize

from benchmarks.recording import RESULTS
from benchmarks.timing import report
from fallline.compat.scipy import minimize

CLIENTS = {
    "sklearn": [
        "linear_model/tests/test_logistic.py",
        "linear_model/tests/test_huber.py",
        "linear_model/_glm/tests/test_glm.py",
        "neighbors/tests/test_nca.py",
        "gaussian_process/tests/test_gpr.py",
        "gaussian_process/tests/test_gpc.py",
    ],
    "statsmodels": [
        "multivariate/tests/test_ml_factor.py",
        "tsa/arima/estimators/tests/test_innovations.py",
        "tsa/holtwinters/tests/test_holtwinters.py",
        "genmod/tests/test_bayes_mixed_glm.py",
    ],
    "arch": ["tests/univariate/test_mean.py"],
    "lifelines": [
        "tests/test_estimation.py::TestParametricUnivariateFitters",
        "tests/test_estimation.py::TestWeibullFitter",
        "tests/test_estimation.py::TestLogNormalFitter",
        "tests/test_estimation.py::TestLogLogisticFitter",
        "tests/test_estimation.py::TestWeibullAFTFitter",
        "tests/test_estimation.py::TestLogNormalAFTFitter",
        "tests/test_estimation.py::TestLogLogisticAFTFitter",
    ],
}
CASES = 3  # of each parametrized test; some have hundreds
# Worker processes and basinhopping keep SciPy's function. The others fit 250,000 to a million rows by Nelder–Mead.
EXCLUDED = "n_jobs|basin|lnf_inference(?!_with_small)|exponential_data_produces_correct_inference_no_censorship"
TITLE = "the tests of SciPy's clients"
FAILURES = "the tests that fail with ours"


class Recorder:
    """A pytest plugin that puts a function in SciPy's place, and notes the outcome and times of each test."""

    def __init__(self, function: Callable[..., scipy.optimize.OptimizeResult], chosen: set[str] | None):
        self.function = function
        self.chosen = chosen
        self.inside = 0.0
        self.calls = 0
        self.tests = defaultdict(lambda: {"passed": True})
        self.original = scipy.optimize.minimize
        scipy.optimize.minimize = self.call

    def call(self, *args: object, **options: object) -> scipy.optimize.OptimizeResult:
        if sys._getframe(1).f_globals["__name__"].startswith("scipy."):  # as in basinhopping: no import of the client's
            return self.original(*args, **options)
        self.calls += 1
        began = time.process_time()
        try:
            return self.function(*args, **options)
        finally:
            self.inside += time.process_time() - began

    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        seen = Counter()
        kept = set()
        for item in sorted(items, key=lambda item: zlib.crc32(item.name.encode())):
            seen[item.parent, item.originalname] += 1
            if seen[item.parent, item.originalname] <= CASES and not re.search(EXCLUDED, item.name):
                kept.add(item.nodeid)
        items[:] = [item for item in items if item.nodeid in (kept if self.chosen is None else self.chosen)]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        np.random.seed(0)  # noqa: NPY002
        self.inside = 0.0
        self.calls = 0
        began = time.process_time()
        outcome = yield
        self.tests[item.nodeid] |= {"whole": time.process_time() - began, "inside": self.inside, "calls": self.calls}
        return outcome

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.tests[report.nodeid]["passed"] &= report.passed


def run_tests(client: str, side: str, folder: Path, options: list[str]) -> None:
    """Run a client's tests, and write their outcomes into the folder. Ours are those that pass with SciPy."""
    package = Path(importlib.util.find_spec(client).origin).parent
    os.chdir(folder)
    Path("pytest.ini").touch()
    if side == "ours":
        recorder = Recorder(minimize, set(json.loads(Path("scipy.json").read_text("utf-8"))))
    else:
        recorder = Recorder(scipy.optimize.minimize, None)
    settings = ["-q", "--tb=no", "--disable-warnings", "-c", "pytest.ini", "-p", "no:cacheprovider"]
    places = [f"--rootdir={package}", f"--confcutdir={package}", *(str(package / place) for place in CLIENTS[client])]
    pytest.main([*settings, *places, *options], [recorder])
    tests = {
        name: test for name, test in recorder.tests.items() if side == "ours" or (test["passed"] and test["calls"])
    }
    Path(f"{side}.json").write_text(json.dumps(tests), "utf-8")


def compare(client: str, options: list[str]) -> tuple[dict[str, float], list[str]]:
    """The counts and ratios of a client, and the names of its tests that do not pass with ours."""
    with tempfile.TemporaryDirectory() as folder:
        sides = []
        for side in ("scipy", "ours"):
            subprocess.run([sys.executable, "-m", __spec__.name, "--side", client, side, folder, *options], check=True)
            sides.append(json.loads(Path(folder, f"{side}.json").read_text("utf-8")))
    theirs, ours = sides
    row = {"pass with SciPy": len(theirs), "pass with ours": sum(test["passed"] for test in ours.values())}
    for title, key in (("time of the tests / SciPy's", "whole"), ("time in minimize / SciPy's", "inside")):
        row[title] = sum(test[key] for test in ours.values()) / sum(test[key] for test in theirs.values())
    return row, [name for name in theirs if not ours.get(name, {}).get("passed")]


def main(arguments: list[str]) -> None:
    if arguments[:1] == ["--side"]:
        run_tests(arguments[1], arguments[2], Path(arguments[3]), arguments[4:])
        return
    options = [argument for argument in arguments if argument not in CLIENTS]
    file = RESULTS / "compat" / "scipy_clients.json"
    tables = json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}
    rows = tables.get(TITLE, {})
    failures = tables.get(FAILURES, {})
    for client in [argument for argument in arguments if argument in CLIENTS] or CLIENTS:
        if client == "lifelines" and not all(map(importlib.util.find_spec, ["lifelines", "lifelines.tests"])):
            print("left out: lifelines needs its source distribution")
            continue
        rows[client], failed = compare(client, options)
        failures[client] = {"tests": ", ".join(f"`{name.rpartition('/')[2]}`" for name in failed) or "none"}
        print(client, rows[client], failures[client])
    if not options:
        report(TITLE, rows, "all pass, in at most twice the time")
        report(FAILURES, failures)


if __name__ == "__main__":
    main(sys.argv[1:])
