"""Tests that need not run again: neither they nor what they test changed since they last passed.

`make test` leaves out what `passed.json` vouches for, `make test-all` runs everything; both add what passed. A file
`tests/FLOOR/test_NAME.py` tests the module `fallline.FLOOR.NAME`, or all of `fallline.FLOOR` where there is none of
that name, with all that it imports. Methods and their parts count as unchanged when only `core` has changed: for these
the conformance suite runs each method with two of its checks.

The same record has the pages of the documentation whose cells ran, so that `.ci/run` need not run them again.
"""

import functools
import hashlib
import importlib.util
import json
import pkgutil
import re
import tomllib
from pathlib import Path

from fallline.claims.evidence import source_hash
from fallline.front.registry import catalog

TESTS = Path(__file__).resolve().parent
PASSED = TESTS / "passed.json"
ROOMS = {row.room for row in catalog().values()}
METHODS = {"parts", *ROOMS}
PAGES = TESTS.parent / "docs"
CONFORMANCE = TESTS / "conformance"
# The tests there that run one method each, by their names; of these the two that no change of `core` may do without.
OF_METHODS = re.compile(r"test_optax\.py::|test_methods\.py::test_(solvers_and_transformations|resume)\[")
ALWAYS = re.compile(r"calls_are_those_made|jit_changes_nothing")


def subject(test):
    """What a test is recorded under: its file or, in the conformance suite, its method; None where it always runs."""
    if "/conformance/" not in test:
        return test.partition("::")[0]
    if called := re.search(r"test_bad_calls\.py::\w+\[(\w+)\]$", test):
        return _called().get(called[1])
    if not OF_METHODS.search(test) or ALWAYS.search(test):
        return None
    return next((name for name in _longest_first() if re.search(rf"[\[-]{name}\]$", test)), None)


@functools.cache
def _called():
    """For each public name the method whose case says how to call it; None for a name that two rooms have."""
    files = {name: CONFORMANCE / "cases" / f"{row.snake}.py" for name, row in catalog().items()}
    texts = {name: file.read_text("utf-8") for name, file in files.items() if file.exists()}
    found = {}
    for name, text in texts.items():
        for called in set(re.findall(r"^    (?:\w+\.)?(\w+): ", text, re.M)):
            found[called] = None if called in found else name
    return found


@functools.cache
def _longest_first():
    return sorted(catalog(), key=len, reverse=True)


@functools.cache
def digest(subject):
    """A hash over a subject's tests, the modules that they test and the versions of their packages; None: not known."""
    if subject in catalog():
        row = catalog()[subject]
        floor, modules = row.room, [row.module]
        files = [CONFORMANCE / "cases" / f"{row.snake}.py", *CONFORMANCE.glob("*.py")]
    else:
        file = TESTS.parent / subject
        floor, files = file.parent.name, [file]
        if file.parent.parent != TESTS or importlib.util.find_spec(f"fallline.{floor}") is None:
            return None
        modules = _tested(f"fallline.{floor}", file.stem.removeprefix("test_"))
    without = "fallline.core" if floor in METHODS else None
    return _total(sorted(files), (source_hash(module, without) for module in modules))


def _total(files, hashes):
    text = "".join(file.read_text("utf-8") for file in files if file.exists())
    return hashlib.sha256("".join([*hashes, text, *versions(text)]).encode()).hexdigest()[:16]


def versions(text):
    """The pinned versions of the packages that fallline depends on, and of those that a text names."""
    pins, needed = _pins()
    named = needed | set(re.findall(r"\w+", text))
    return [pin for pin in pins if pin.partition("==")[0] in named]


@functools.cache
def _pins():
    project = tomllib.loads((TESTS.parent / "pyproject.toml").read_text("utf-8"))["project"]
    needed = {"jaxlib", *(requirement.partition(">")[0] for requirement in project["dependencies"])}
    return (TESTS.parent / "constraints.txt").read_text("utf-8").splitlines(), needed


def _tested(package, name):
    """The module of a package that has this name, or else all its modules."""
    if importlib.util.find_spec(f"{package}.{name}"):
        return [f"{package}.{name}"]
    found = pkgutil.iter_modules(importlib.util.find_spec(package).submodule_search_locations)
    return [package, *(f"{package}.{module.name}" for module in found)]


@functools.cache
def page_digest(page):
    """A hash over a page with cells, what they import, and the versions of their packages; None for other pages."""
    text = page.read_text("utf-8")
    if "{code-cell}" not in text:
        return None
    packages = ["fallline.front", *(f"fallline.{room}" for room in sorted(ROOMS) if re.search(rf"\b{room}\b", text))]
    modules = [module for package in packages for module in _tested(package, "")]
    return _total([page], map(source_hash, modules))


def pages_that_ran():
    """The pages, relative to `docs/`, that the record vouches for."""
    passed = read()
    return [page.name for page in PAGES.glob("*.md") if passed.get(f"docs/{page.name}", "") == page_digest(page)]


def record_pages():
    """Add all pages to the record: call it after their cells have run."""
    pages = {f"docs/{page.name}": page_digest(page) for page in PAGES.glob("*.md")}
    _save(read() | {name: value for name, value in pages.items() if value})


def is_unchanged(test, passed):
    """Whether the record `passed` vouches for a test."""
    found = subject(test)
    return found in passed and passed[found] == digest(found)


def read():
    """The record: a digest for each subject whose tests all passed."""
    return json.loads(PASSED.read_text("utf-8")) if PASSED.exists() else {}


def write(outcomes):
    """Add to the record what passed, and take out what failed; `outcomes` has for each test whether it passed."""
    good = {subject(test): True for test in outcomes}
    for test, passed in outcomes.items():
        good[subject(test)] &= passed
    good.pop(None, None)
    found = read() | {name: digest(name) if passed else None for name, passed in good.items()}
    _save({name: value for name, value in found.items() if value})


def _save(found):
    PASSED.write_text(json.dumps(found, indent=1, sort_keys=True) + "\n", "utf-8")
