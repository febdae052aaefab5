"""`make release-check` resumes after a failed target. The real Makefile runs here, on two stand-in targets."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
TARGETS = """
first:
\t@echo ran first
second:
\t@echo ran second; $(THEN)
"""


def git(clone: Path, *arguments: str) -> None:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *arguments], cwd=clone, check=True, capture_output=True)


def release_check(clone: Path, *arguments: str) -> tuple[bool, list[str]]:
    """Whether the check has passed, and which targets it has run."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    command = ["make", "release-check", "RELEASE_CHECKS=first second", *arguments]
    done = subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True)
    return done.returncode == 0, [line[4:] for line in done.stdout.splitlines() if line.startswith("ran ")]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    (tmp_path / "scripts").mkdir()
    for name in (".gitignore", "scripts/release_check.sh"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "Makefile").write_text((ROOT / "Makefile").read_text("utf-8") + TARGETS, "utf-8")
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "Begin")
    return tmp_path


def test_it_resumes_at_the_failed_target(clone: Path) -> None:
    assert release_check(clone, "THEN=false") == (False, ["first", "second"])
    assert release_check(clone) == (True, ["second"])
    assert release_check(clone) == (True, [])


def test_another_commit_or_python_runs_everything_again(clone: Path) -> None:
    release_check(clone)
    git(clone, "commit", "--allow-empty", "-m", "Change")
    assert release_check(clone) == (True, ["first", "second"])
    assert release_check(clone, "NEWEST=3.99") == (True, ["first", "second"])


def test_a_changed_tree_neither_reads_nor_writes_stamps(clone: Path) -> None:
    assert release_check(clone, "THEN=touch new.py") == (True, ["first", "second"])
    assert release_check(clone) == (True, ["first", "second"])
    (clone / "new.py").unlink()
    assert release_check(clone) == (True, ["second"])


def test_a_dry_run_records_nothing(clone: Path) -> None:
    assert release_check(clone, "-n") == (True, [])
    assert release_check(clone) == (True, ["first", "second"])


def test_an_ignored_error_is_not_recorded_as_passed(clone: Path) -> None:
    release_check(clone, "-ki", "THEN=false")
    assert release_check(clone, "--no-print-directory", "version=1") == (True, ["first", "second"])
