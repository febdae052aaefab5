"""The names and flags that the manual promises exist, and its programs use no others."""

import pkgutil
import re
from pathlib import Path

import pytest

from fallline.cli.commands import app

ROOT = Path(__file__).parents[2]
ROWS = re.findall(r"^([\w. -]+):(.*(?:\n .*)*)", Path(__file__).with_name("documented_names.txt").read_text(), re.M)
NAMES = {f"{module}.{name}" for module, names in ROWS if " " not in module for name in names.split()}
FLAGS = {command.split()[1]: set(flags.split()) for command, flags in ROWS if " " in command}

pytestmark = pytest.mark.slow


def test_every_documented_name_exists():
    pytest.importorskip("torch")
    assert len(NAMES) > 600
    assert [name for name in NAMES if pkgutil.resolve_name(name) is None] == []


@pytest.mark.parametrize("command", FLAGS)
def test_every_documented_flag_exists(command):
    flags = {name for argument in app[command].assemble_argument_collection() for name in argument.names}
    assert FLAGS[command] <= flags


def test_the_api_reference_lists_only_promised_names():
    listed = re.findall(r":: (fallline[\w.]*\w)", (ROOT / "docs/reference/api.md").read_text("utf-8"))
    assert set(listed) <= NAMES


def test_guides_and_examples_import_only_promised_names():
    modules = {name.rpartition(".")[0] for name in NAMES}
    for file in (ROOT / "README.md", *ROOT.glob("docs/guides/*.md"), *ROOT.glob("examples/**/*.py")):
        for module, names in re.findall(r"^from (fallline[\w.]*) import ([\w, ]+)", file.read_text("utf-8"), re.M):
            assert {f"{module}.{name.split()[0]}" for name in names.split(",")} <= NAMES | modules, file.name
