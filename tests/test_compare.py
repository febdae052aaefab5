"""The command that compares the results of two versions."""

import dataclasses
import importlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fallline.claims.registry import catalog

ROOT = Path(__file__).parents[1]


@dataclasses.dataclass
class Run:
    x: np.ndarray
    history: dict
    seconds: float = 1.0
    message: str = "It has converged."
    verdict: str = "minimum"


@pytest.fixture
def differences(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    records = importlib.import_module("scripts.compare.records")
    return lambda old, new: records.find_differences(records.make_record(old), records.make_record(new))


RUN = Run(np.ones(3), {"value": [2.0, 0.0]})


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"x": np.nextafter(RUN.x, 2)}, ".x"),
        ({"x": np.float32(RUN.x)}, ".x"),
        ({"history": {"value": [2.0, -0.0]}}, ".history[value][1]"),
        ({"history": {"value": [2.0]}}, ".history[value][1]"),
        ({"history": {"value": [2.0, 0.0, 0.0]}}, ".history[value][2]"),
        ({"verdict": "saddle"}, ".verdict"),
    ],
)
def test_a_difference_is_named(differences, change, path):
    (difference,) = differences(RUN, dataclasses.replace(RUN, **change))
    assert difference.startswith(f"{path}: ")


def test_times_wording_and_renamed_fields_are_no_difference(differences):
    assert not differences(RUN, Run(np.ones(3), {"loss": [2.0, 0.0]}, seconds=2.0, message="The run converged."))


class Repository:
    """A new git repository with a copy of the library, in which the command runs."""

    def __init__(self, folder):
        self.root = folder / "repository"
        self.cache = folder / "cache"
        for name in ("src", "tests/conformance"):
            shutil.copytree(ROOT / name, self.root / name, ignore=shutil.ignore_patterns("__pycache__"))
        (self.root / ".gitignore").write_text("__pycache__/\n")
        self.git("init")

    def git(self, *arguments):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
        return subprocess.run(command, cwd=self.root, check=True, capture_output=True, text=True).stdout.strip()

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--no-gpg-sign", "-m", "Change")

    def replace(self, path, old, new):
        file = self.root / "src/fallline" / path
        source = file.read_text("utf-8")
        assert old in source
        file.write_text(source.replace(old, new), "utf-8")
        # Python would miss a change within one second that keeps the file's size.
        shutil.rmtree(file.with_name("__pycache__"), ignore_errors=True)

    def run(self, *arguments):
        variables = {
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(self.root / "src")]),
            "FALLLINE_COMPARE_CACHE": str(self.cache),
        }
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, cwd=self.root, env=os.environ | variables, capture_output=True, text=True)


@pytest.mark.extended
@pytest.mark.slow
def test_the_command_notices_a_changed_constant(tmp_path):
    repository = Repository(tmp_path)
    repository.commit()
    repository.replace("descent/diffgrad.py", "0.999", "0.998")

    process = repository.run("scripts.compare", "HEAD", "-k", "optax/(diffgrad|adagrad|wirtinger)$")
    assert process.returncode == 1, process.stderr
    assert process.stdout.startswith("DIFFERENT optax/diffgrad")
    assert "1 identical, 1 different, 0 failed, 1 skipped" in process.stdout


def test_the_claims_that_read_a_clock_are_known(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    timed_methods = {claim.partition("/")[0] for claim in importlib.import_module("scripts.compare").CLAIMS_ON_SPEED}

    for name, row in catalog().items():
        source = ROOT.joinpath("src", *row.claim.split(".")).with_suffix(".py").read_text("utf-8")
        reads_a_clock = re.search(r"perf_counter|\.seconds\b", source) is not None
        assert (name in timed_methods) == reads_a_clock, name
