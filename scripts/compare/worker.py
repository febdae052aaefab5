"""The process that runs items on one version of the library, which it finds through `PYTHONPATH`.

`python -m scripts.compare.worker calls FILE` writes the items of the conformance suite to a file.
`python -m scripts.compare.worker run FILE` runs the items that a file names, and stores each record where it says.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import json
import os
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import jax

from . import CLAIMS_ON_SPEED
from .records import make_record

# The claim of matrix-completion keeps its times under the name "seconds", so its other numbers can be compared.
_SKIPPED_CLAIMS = {claim for claim in CLAIMS_ON_SPEED if not claim.startswith("matrix-completion/")}

# Each compiled program maps pieces of memory, of which a process has 65,530.
_ITEMS_BETWEEN_CLEARING = 25


class Call(NamedTuple):
    """A call of the conformance suite: its name, the module that it tests, the suite's modules that define it."""

    name: str
    tested_module: str
    defining_modules: list[str]
    run: Callable[[], object]


def list_calls() -> Iterator[Call]:
    """Yield the calls of all public functions, the runs of all solvers and transformations, and the hard calls."""
    import fallline
    from conformance import cases, hard_calls, test_bad_calls, test_first_call
    from fallline.claims.registry import catalog

    case_files = {name: module for name, module in sys.modules.items() if name.startswith("conformance.cases.")}

    def find_files(table: str, key: object) -> list[str]:
        return [name for name, module in case_files.items() if key in getattr(module, table, {})]

    for function in dict.fromkeys(test_bad_calls.CALLED):
        module = function.__module__
        is_top_level = function in [getattr(fallline, name) for name in fallline.__all__]
        package = "fallline" if is_top_level else module.split(".")[1]
        run = functools.partial(_call_function, function, cases.CALLS.get(function, {}))
        yield Call(f"call/{package}.{function.__name__}", module, find_files("CALLS", function), run)

    for name, case in cases.CASES.items():
        files = [f"conformance.cases.{name.replace('-', '_')}"]
        module = catalog()[name].module if name in catalog() else type(case.solver()).__module__
        yield Call(f"case/{name}", module, files, functools.partial(_run_case, case))

    for name, row in catalog().items():
        if row.kind in test_first_call.KINDS:
            files = ["conformance.test_first_call", f"conformance.cases.{row.snake}"]
            yield Call(f"first/{name}", row.module, files, functools.partial(_run_with_defaults, name))

    for name, case in cases.OPTAX_CASES.items():
        files = ["conformance.optax_cases", *find_files("OPTAX_CASES", name)]
        yield Call(f"optax/{name}", case.factory.__module__, files, functools.partial(_train, case))

    for name, call in hard_calls.HARD_CALLS.items():
        yield Call(f"hard/{name}", call.func.__module__, ["conformance.hard_calls"], call)


def _call_function(function: Callable[..., object], arguments: dict[str, object]) -> object:
    """Call a public function with its conformance arguments, and print its result to see that this works."""
    keywords = dict(arguments)
    parameters = inspect.signature(function).parameters.values()
    positional = [keywords.pop(p.name) for p in parameters if p.kind is p.POSITIONAL_ONLY and p.name in keywords]
    result = function(*positional, **keywords)
    str(result)
    return result


def _run_case(case) -> object:
    """Run a solver in both of its settings: the first in 64 bits, the second in 32."""
    with jax.enable_x64(True):
        return {"solver": case.run(), "other": case.run(case.other(), "float32")}


def _run_with_defaults(method: str) -> object:
    """Run a solver with a step size alone, so that it measures its other settings."""
    from conformance import test_first_call as first
    from fallline import minimize
    from fallline.claims.registry import catalog

    row = catalog()[method]
    problem, x0, _ = first.first_problem(row)
    steps = first.FEWER_STEPS.get(method, first.STEPS)
    return minimize(problem, x0, first.first_call(row), steps=steps, key=0)


def _train(case) -> object:
    """Run an Optax transformation in the suite's plain training loop."""
    from conformance import optax_cases

    return optax_cases.train(case.build(), optax_cases.parameters())


def _run_claims(method: str) -> object:
    """Measure the claims of a method and their controls at the scale `smoke`, and return all their numbers."""
    from fallline.claims.claim import run
    from fallline.claims.registry import catalog

    numbers = {}
    for claim in importlib.import_module(catalog()[method].claim).CLAIMS:
        if f"{method}/{claim.name}" in _SKIPPED_CLAIMS:
            continue
        finding = run(claim, "smoke")
        numbers[claim.name] = {"measured": finding.measured, "control": finding.control_measured}
        for group in ("hypotheses", "checks", "control_checks"):
            checks = enumerate(getattr(finding, group))
            numbers[claim.name][group] = {f"{index}: {check.name}": check for index, check in checks}
    return numbers


def run_items(record_files: dict[str, str]) -> None:
    """Run each named item in an empty folder, and write its record to its file. A failed item gets no file."""
    has_calls = any(not name.startswith("claims/") for name in record_files)
    calls = {call.name: call.run for call in list_calls()} if has_calls else {}

    for count, (name, file) in enumerate(record_files.items(), start=1):
        start = time.perf_counter()
        try:
            with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), jax.enable_x64(False):
                kind, _, method = name.partition("/")
                record = make_record(_run_claims(method) if kind == "claims" else calls[name]())
        except Exception:
            print(f"{name} failed:\n{traceback.format_exc(limit=-6)}", file=sys.stderr)
            continue
        _write_json(Path(file), record)
        print(f"  {name}: {time.perf_counter() - start:.1f} s", file=sys.stderr)
        if count % _ITEMS_BETWEEN_CLEARING == 0:
            jax.clear_caches()


def _write_json(file: Path, content: object) -> None:
    """Write a file of the cache, which other comparisons may be reading, whole or not at all."""
    file.parent.mkdir(parents=True, exist_ok=True)
    partial_file = file.with_suffix(f".{os.getpid()}")
    partial_file.write_text(json.dumps(content))
    partial_file.replace(file)


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # such small calls are not meant to succeed
    action, path = sys.argv[1:]
    if action == "calls":
        _write_json(Path(path), [[call.name, call.tested_module, call.defining_modules] for call in list_calls()])
    else:
        run_items(json.loads(Path(path).read_text()))
