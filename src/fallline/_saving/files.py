"""Save a result to a file, and read it again."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.checkpoints.array_file import read_arrays, reporting_damaged_file, require_content, write_arrays
from ..core.errors import InputError
from ..core.results.solution import Solution
from ..fitting._fits import Fits
from ..fitting.result import Fit
from ..solvers._file_types import MissingCode
from .decoding import decode_content
from .encoding import Encoder
from .fits import export_fit, rebuild_fit
from .schema import find_tag

__all__ = ["load", "save"]

_FILE_KIND = "solution"  # of any result but a fit


def save(path: str | Path, solution: object) -> None:
    """Save the result of any tool, with its numbers, labels and status. An existing file is replaced.

    The file holds no code. Of a model of your own class it has the arrays, and your functions are left out, except for
    a fit's formula or elementwise NumPy function. A `Solution` is saved without the solver's `state` and your `aux`.

    **Arguments:** `path` — of the file; `solution` — a `Result`, a certificate, a diagnosis or a race.

    **Returns:** None. `load` reads the file.

    **Raises:** `InputError` for anything else, and where nothing can be written.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> fl.save("parabola.fit", fl.minimize(lambda x: (x - 3) ** 2, 0.0))
    >>> print(fl.load("parabola.fit").x)
    3.0
    ```
    """
    if isinstance(solution, Fit | Fits):
        with jax.enable_x64(True):
            return _write_encoded(path, *export_fit(solution))

    results = solution if isinstance(solution, list) else [solution]
    if not results or not all(find_tag(type(result)) for result in results):
        raise InputError("solution", got=type(solution).__name__, expected="a result of fallline")
    if isinstance(solution, Solution):
        solution = dataclasses.replace(solution, state=None, aux=None)
    return _write_encoded(path, _FILE_KIND, solution)


def _write_encoded(path: str | Path, kind: str, content: object) -> None:
    """Encode the content of a result, and write it to a file of this `kind`."""
    file = _as_file_path(path)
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


def load(path: str | Path, *, model: Any = None) -> Any:
    """Read a result that `save` has written. No code from the file is run.

    **Arguments:**
    - `path`: of the file.
    - `model`: what the file could not hold: your function, a model of your class, or a tuple such as `(model, guide)`.
      Without a function, the methods that need it ask for it. Without a model, its arrays come as a dictionary.
      Models of one class come in the order of the result's fields, such as `(decoder, encoder)`.

    **Returns:** the result. A `Solution` has NumPy arrays.

    **Raises:** `CheckpointError` where the file is missing or damaged; `InputError` where it holds something else, or
    where `model` is not that of the result.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> fl.save("line.fit", fl.fit("a*x + b", [0, 1, 2, 3], [1.0, 3.1, 4.9, 7.0]))
    >>> print(fl.load("line.fit").predict(10).round(2))
    20.83
    ```
    """
    file = _as_file_path(path)
    arrays_by_path, header = read_arrays(file)
    arrays = list(arrays_by_path.values())
    if header.get("kind") in ("fit", "fits"):
        return _load_fit(file, header, arrays, model)
    if header.get("kind") != _FILE_KIND:
        raise InputError("path", got=os.fspath(path), expected="a file written by save")
    return _load_result(file, header, arrays, model)


def _load_fit(file: Path, header: dict[str, PyTree], arrays: list[np.ndarray], model: object) -> Fit | Fits:
    if model is not None and not callable(model):
        raise InputError("model", got=type(model).__name__, expected="the function that was fitted, or None")
    with jax.enable_x64(True):
        with reporting_damaged_file(file):
            fields = decode_content(header["fields"], arrays)
        return rebuild_fit(header["kind"], fields, model, file)


def _load_result(file: Path, header: dict[str, PyTree], arrays: list[np.ndarray], model: object) -> object:
    def decode_with(model: object) -> object:
        return decode_content(header["fields"], arrays, *_sort_user_code(model, header))

    with reporting_damaged_file(file):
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


def _as_file_path(path: object) -> Path:
    """Check that the argument `path` is the name of a file, and return it as a `Path`."""
    if not isinstance(path, str | os.PathLike) or not str(path):
        raise InputError("path", got=repr(path), expected="the name of a file")
    return Path(path)
