"""List the items of a version, run those whose records are not cached yet, and compare the records."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import os
import platform
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from .records import find_differences
from .versions import Version

_CACHES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fallline"
CACHE = Path(os.environ.get("FALLLINE_COMPARE_CACHE", _CACHES / "compare"))

# Raise this number when a change of `worker.py` or `records.py` changes the records.
_RECORD_FORMAT = 1


@dataclasses.dataclass(frozen=True)
class Item:
    """One thing to run: its name, the library's module that it tests, and the modules that define it."""

    name: str
    tested_module: str
    defining_modules: Sequence[str]

    @property
    def is_claim(self) -> bool:
        return self.name.startswith("claims/")


@dataclasses.dataclass
class Outcome:
    """The names of the compared items by what became of them. `skipped` ones have the same sources on both sides."""

    skipped: list[str] = dataclasses.field(default_factory=list)
    identical: list[str] = dataclasses.field(default_factory=list)
    different: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    failed: dict[str, str] = dataclasses.field(default_factory=dict)


def list_calls(version: Version) -> list[Item]:
    """List the calls of a version's conformance suite."""
    file = _find_record_folder() / f"calls-{version.tree}.json"
    if not file.exists():
        _start_worker(version, "calls", file, optimize=False).check_returncode()
    return [Item(*fields) for fields in json.loads(file.read_text())]


def list_claims(version: Version) -> list[Item]:
    """List one item for the claims of each method in a version's catalog."""
    items = []
    for file in sorted(version.root.glob("src/fallline/catalog/*.toml")):
        entry = tomllib.loads(file.read_text("utf-8"))
        snake_name = file.stem.replace("-", "_")
        parts = ("fallline", entry["room"], entry.get("family"), snake_name)
        claims_module = f"fallline.claims.{entry['room']}.{snake_name}"
        items.append(Item(f"claims/{file.stem}", ".".join(filter(None, parts)), [claims_module]))
    return items


def compare(items: Sequence[Item], old: Version, new: Version) -> Outcome:
    """Compare the results of some items between two versions."""
    old_files = {item.name: _find_record_file(item, old) for item in items}
    new_files = {item.name: _find_record_file(item, new) for item in items}
    changed_items = [item for item in items if old_files[item.name] != new_files[item.name]]
    _run_missing(changed_items, old, old_files, "old")
    _run_missing(changed_items, new, new_files, "new")

    outcome = Outcome()
    for item in items:
        files = {"old": old_files[item.name], "new": new_files[item.name]}
        failed_sides = [side for side, file in files.items() if not file.exists()]
        if files["old"] == files["new"]:
            outcome.skipped.append(item.name)
        elif failed_sides:
            outcome.failed[item.name] = " and the ".join(failed_sides)
        elif differences := find_differences(*(json.loads(file.read_text()) for file in files.values())):
            outcome.different[item.name] = differences
        else:
            outcome.identical.append(item.name)
    return outcome


@functools.cache
def _find_record_folder() -> Path:
    """Return the cache's folder for this machine and these packages, since the last bits depend on both."""
    packages = [metadata.version(name) for name in ("jax", "jaxlib", "numpy", "scipy", "optax", "equinox")]
    environment = [_RECORD_FORMAT, platform.node(), sys.version, os.environ.get("XLA_FLAGS"), packages]
    return CACHE / "records" / hashlib.sha256(repr(environment).encode()).hexdigest()[:12]


def _find_record_file(item: Item, version: Version) -> Path:
    """Return the file of an item's record. Versions in which the item imports the same sources share it."""
    sources = version.hash_sources([item.tested_module, *item.defining_modules])
    return _find_record_folder() / item.name / f"{sources}.json"


def _run_missing(items: Sequence[Item], version: Version, files: dict[str, Path], side: str) -> None:
    """Run the items that have no record yet: the calls in one process, and the claims in another."""
    for are_claims in (False, True):
        names = [item.name for item in items if item.is_claim == are_claims]
        missing = {name: str(files[name]) for name in names if not files[name].exists()}
        if not missing:
            continue
        print(f"Running {len(missing)} items on the {side} side.", file=sys.stderr)
        with tempfile.TemporaryDirectory() as folder:
            request = Path(folder, "items.json")
            request.write_text(json.dumps(missing))
            # The calls spend their time compiling, and the claims computing.
            _start_worker(version, "run", request, optimize=are_claims)


def _start_worker(version: Version, action: str, file: Path, optimize: bool) -> subprocess.CompletedProcess[bytes]:
    """Run `worker.py` on a version, with the settings of the tests, so that it shares their compiled programs."""
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(str(version.root / folder) for folder in ("src", "tests")),
        "PYTHONHASHSEED": "0",
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
        "JAX_ENABLE_X64": "0",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "0" if optimize else "1",
        "JAX_TRACEBACK_IN_LOCATIONS_LIMIT": "0",
        "JAX_COMPILATION_CACHE_DIR": os.environ.get("FALLLINE_TEST_CACHE", str(_CACHES / "tests")),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES": "-1",
    }
    command = [sys.executable, "-m", "scripts.compare.worker", action, str(file)]
    return subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, check=False)
