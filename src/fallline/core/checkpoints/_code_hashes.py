"""Hashes of code that survive an upgrade, whereas bytecode changes with Python and with the docstrings."""

from __future__ import annotations

import ast
import functools
import hashlib
import linecache
import types
import warnings
from collections.abc import Iterator
from pathlib import Path

import jax
import optax

__all__ = ["hash_name_or_source", "name_library_code"]

# The functions of these packages keep their meaning between versions, so their names identify them.
_PACKAGE_FOLDERS = (Path(__file__).parents[2], Path(str(jax.__file__)).parent, Path(str(optax.__file__)).parent)


def name_library_code(code: types.CodeType) -> str | None:
    """Return a name such as "optax.sgd" for code of fallline, JAX or Optax, and None for other code or a lambda."""
    if code.co_name == "<lambda>":
        return None
    folders = Path(code.co_filename).parents
    return next((f"{package.name}.{code.co_qualname}" for package in _PACKAGE_FOLDERS if package in folders), None)


def hash_name_or_source(code: types.CodeType) -> bytes | None:
    """Hash a library's code by its name, and any other by its source text. Return None if that cannot be found."""
    text = name_library_code(code) or _find_source(code)
    return None if text is None else hashlib.sha256(text.encode()).digest()


def _find_source(code: types.CodeType) -> str | None:
    """Return the text that defines a function, unless its line defines several or its file has been edited since."""
    source = "".join(linecache.getlines(code.co_filename))
    tree, compiled = _compile_source(source)
    if code not in compiled:
        return None
    definitions = [node for node in ast.walk(tree) if _name_and_line(node) == (code.co_name, code.co_firstlineno)]
    return ast.get_source_segment(source, definitions[0]) if len(definitions) == 1 else None


@functools.lru_cache(maxsize=16)
def _compile_source(source: str) -> tuple[ast.Module, list[types.CodeType]]:
    """Return the syntax tree of a file and all its code objects. Both are empty if the text is not Python."""
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has shown them already.
            tree = ast.parse(source)
            return tree, list(_walk_code(compile(tree, "<source>", "exec", dont_inherit=True)))
    except SyntaxError:
        return ast.parse(""), []


def _walk_code(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _walk_code(constant)


def _name_and_line(node: ast.AST) -> tuple[str, int] | None:
    """Return the name and the first line that the code of a function's definition has."""
    if isinstance(node, ast.Lambda):
        return "<lambda>", node.lineno
    if isinstance(node, ast.FunctionDef):
        return node.name, min(part.lineno for part in (node, *node.decorator_list))
    return None
