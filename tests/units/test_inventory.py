"""A function that is added to the catalog gets a test of units, or a reason in `inventory.py` why it needs none."""

import subprocess
import sys
from pathlib import Path

import pytest

from units import inventory


@pytest.mark.slow
def test_every_function_of_the_catalog_is_accounted_for():
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", "-m", "", "-p", "no:cacheprovider"]
    listed = subprocess.run([*command, str(Path(__file__).parent)], capture_output=True, text=True, check=True).stdout
    tested = {inventory.function_of(line) for line in listed.splitlines() if "::test_" in line} - {None}
    untested = {name.partition(".")[2] for name in inventory.functions() - tested}
    assert untested == inventory.EXEMPT, "Give each function either a test in tests/units or a reason in inventory.py."
