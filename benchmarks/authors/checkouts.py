"""Load single definitions from clones of the authors' repositories, in `FALLLINE_DATA/authors/NAME`."""

import __future__

import ast
import math
import os
import subprocess
import time
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np
import torch


class Repository(NamedTuple):
    """A repository on GitHub, and the commit whose code was read before it was run."""

    name: str
    commit: str

    def load(self, path: str, names: str, **scope: object) -> ModuleType:
        """Define the functions and classes `names` of a file, and run none of its imports or other statements.

        The names are separated by spaces, and `Class.method` defines a method as a plain function. The definitions see
        `scope`, NumPy and PyTorch.
        """
        folder = Path(os.environ.get("FALLLINE_DATA", "."), "authors", self.name.partition("/")[2])
        if not folder.is_dir():
            raise SystemExit(f"{folder} is missing. Clone {self.name} into the folder `authors` of FALLLINE_DATA.")
        tree = ast.parse(subprocess.check_output(["git", "-C", folder, "show", f"{self.commit}:{path}"]))
        definitions = ast.Module([_find_definition(tree, name) for name in names.split()], type_ignores=[])

        module = ModuleType(path)
        libraries = {"math": math, "time": time, "np": np, "torch": torch, "nn": torch.nn, "F": torch.nn.functional}
        vars(module).update(libraries | scope)
        exec(compile(definitions, path, "exec", flags=__future__.annotations.compiler_flag), vars(module))
        return module


def _find_definition(node: ast.AST, dotted_name: str) -> ast.stmt:
    for name in dotted_name.split("."):
        node = {getattr(child, "name", None): child for child in node.body}[name]
    node.decorator_list = []  # They compile or register a definition, and do not change what it computes.
    return node
