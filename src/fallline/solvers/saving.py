"""Save a result to a file, and read it again. `fallline.save` and `fallline.load` add the results of `fit`."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path
from typing import Any

import numpy as np

from ..core.checkpoints.array_file import read_arrays, reporting_damaged_file, require_content, write_arrays
from ..core.errors import InputError
from ..core.results.solution import Solution
from ._decoding import decode_content
from ._encoding import Encoder
from ._file_types import MissingCode
from ._saved_classes import find_tag

__all__ = ["as_file_path", "decode", "encode", "load", "save", "write_encoded"]

_FILE_KIND = "solution"


def save(path: str | Path, solution: object) -> None:
    """Save any result but a fit, as `fallline.save` describes."""
    results = solution if isinstance(solution, list) else [solution]
    if not results or not all(find_tag(type(result)) for result in results):
        raise InputError("solution", got=type(solution).__name__, expected="a result of fallline")
    if isinstance(solution, Solution):
        solution = dataclasses.replace(solution, state=None, aux=None)
    write_encoded(path, _FILE_KIND, solution)


def write_encoded(path: str | Path, kind: str, content: object) -> None:
    """Encode the content of a result, and write it to a file of this `kind`."""
    file = as_file_path(path)
    encoder = Encoder([])
    fields = encoder.encode(content)
    header = {
        "kind": kind,
        "fields": fields,
        "functions": encoder.function_names,
        "models": sorted(encoder.model_names),
    }
    try:
        write_arrays(file, encoder.arrays, header)
    except OSError as error:
        raise InputError("path", got=path, expected=f"a file that can be written ({error.strerror})") from None


def load(path: str | Path, *, model: object = None) -> Any:
    """Read any result but a fit, as `fallline.load` describes."""
    arrays, header = read_arrays(as_file_path(path))
    if header.get("kind") != _FILE_KIND:
        raise InputError("path", got=os.fspath(path), expected="a file written by save")

    def decode_with(model: object) -> object:
        return decode_content(header["fields"], list(arrays.values()), *_sort_user_code(model, header))

    with reporting_damaged_file(Path(path)):
        # The file is checked without the user's code, so that nothing in it can call that code.
        result = decode_with(None)
        parts = result if isinstance(result, list) else [result]
        require_content(parts and all(find_tag(type(part)) for part in parts), "a result")
        try:
            # A large transport plan cannot be printed without its cost function.
            with contextlib.suppress(InputError) if model is not None else contextlib.nullcontext():
                str(result)  # reads most fields, so that one of a wrong type fails here and not in the user's code
            return result if model is None else decode_with(model)
        except InputError as error:
            if model is None and not header.get("functions") and error.argument != "result":
                raise
            fault_of_call = error
    raise fault_of_call


def _sort_user_code(model: Any, header: dict[str, Any]) -> tuple[list[object], list[object]]:
    """Split the argument `model` of `load` into functions, with stand-ins for the missing ones, and models."""
    function_names = header.get("functions", [])
    class_names = header.get("models", [])
    given = [part for part in (model if type(model) is tuple else (model,)) if part is not None]
    models = [part for part in given if type(part).__name__ in class_names]
    functions = [part for part in given if type(part).__name__ not in class_names and not find_tag(type(part))]

    needs = [*function_names, *(f"a {name}" for name in class_names)] or ["None"]
    argument = needs[0] if len(needs) == 1 else f"({', '.join(needs)})"
    remedy = f"fallline.load(path, model={argument})"
    if len(functions) > len(function_names) or not all(map(callable, functions)):
        raise InputError("model", got=f"a {type(model).__name__} that the file has no use for", expected=remedy)
    return [*functions, *(MissingCode(name, remedy) for name in function_names[len(functions) :])], models


def as_file_path(path: object) -> Path:
    """Check that the argument `path` is the name of a file, and return it as a `Path`."""
    if not isinstance(path, str | os.PathLike) or not str(path):
        raise InputError("path", got=repr(path), expected="the name of a file")
    return Path(path)


def encode(value: Any, arrays: list[np.ndarray]) -> Any:
    """Convert a part of a result to data that JSON can hold. Its arrays are appended to `arrays`."""
    return Encoder(arrays).encode(value)


def decode(value: Any, arrays: list[np.ndarray]) -> Any:
    """Rebuild what `encode` has converted."""
    return decode_content(value, arrays)
