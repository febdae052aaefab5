"""Functions that `cloudpickle` has stored as bytecode, which only the Python that wrote it can run.

Another Python would read the same bytes as other instructions, and crash or compute wrong numbers. So it gets functions
that raise an error instead, and everything else in the pickle stays readable.
"""

import dis
import functools
import gc
import importlib.util
import io
import pickle
import sys
import types
from collections.abc import Callable
from typing import Any

from jaxtyping import PyTree

__all__ = ["CodeGuard", "disarm_foreign_code", "dump_with_code", "load_with_code"]

_OPCODES_BEFORE_RESUME = {
    dis.opmap[name] for name in ("COPY_FREE_VARS", "MAKE_CELL", "EXTENDED_ARG", "RETURN_GENERATOR", "POP_TOP")
}

# The positions of these arguments of `types.CodeType`.
_BYTECODE, _NAME, _FREE_VARIABLES = 6, 11, 16

# A function's code must name as many variables as its closure holds.
_REFUSAL = """
def enclose({variables}):
    def refuse(*arguments, **keywords):
        [{variables}]
        from fallline import InputError

        raise InputError("pickle", {got!r}, {expected!r})
    return refuse
"""
_REMEDY = (
    "that version of Python, or a result that is computed again. Its stored numbers can be read, and a fit takes its "
    "function back by fallline.save(path, fit) and fallline.load(path, model=function)"
)


def dump_with_code(value: object) -> tuple[bytes, bytes]:
    """Pickle a value with the code of its lambdas and local classes. Return the arguments of `load_with_code`."""
    import cloudpickle

    return cloudpickle.dumps(value), importlib.util.MAGIC_NUMBER


def load_with_code(content: bytes, bytecode_version: bytes | None = None) -> PyTree:
    """Undo `dump_with_code`. Pickles refer to this function by its name. Those up to 0.10.0 state no version."""
    unpickler = _GuardedUnpickler(io.BytesIO(content))
    unpickler.bytecode_version = bytecode_version
    return unpickler.load()


def disarm_foreign_code(state: object) -> None:
    """Replace another Python's code in the functions that an unpickled state holds.

    Up to 0.10.0 a result's pickle called `pickle.loads` for these, so plain `pickle` builds them without a `CodeGuard`.
    """
    if "cloudpickle" not in sys.modules:  # Loading any code imports it.
        return
    pending = [state]
    visited = dict[int, object]()  # holds the objects too, so that their ids are not used again
    while pending:
        value = pending.pop()
        if id(value) in visited or _is_imported(value):
            continue
        visited[id(value)] = value
        if type(value) is types.FunctionType:
            # Reading `co_code` would interpret the instructions.
            code: Any = value.__code__
            if not _begins_with_resume(code._co_code_adaptive):
                value.__code__ = _compile_refusal(code.co_name, len(code.co_freevars))
        pending += gc.get_referents(value)


def _is_imported(value: Any) -> bool:
    """Whether a value is a module, or a function or class that was defined by one and not by a pickle."""
    if type(value) is types.FunctionType:
        module = sys.modules.get(value.__globals__.get("__name__", ""))
        return value.__globals__ is getattr(module, "__dict__", None)
    if issubclass(type(value), type):
        return value.__module__ != "__main__" and "<locals>" not in value.__qualname__
    return issubclass(type(value), types.ModuleType)


class CodeGuard:
    """A base that keeps an unpickler from building code out of another Python's bytecode."""

    bytecode_version: bytes | None = None

    def guard(self, found: Any, module: str, name: str) -> object:
        """Return what `find_class` has found, or a substitute for the function that gives `cloudpickle` its types."""
        if not (module.endswith("cloudpickle") and name == "_builtin_type"):
            return found

        def find_type(type_name: str) -> Callable[..., object]:
            return (
                functools.partial(_build_code, self.bytecode_version) if type_name == "CodeType" else found(type_name)
            )

        return find_type


class _GuardedUnpickler(CodeGuard, pickle.Unpickler):
    def find_class(self, module: str, name: str) -> object:
        if (module, name) == ("_pickle", "loads"):  # of a result inside the value, up to 0.10.0
            return load_with_code
        return self.guard(super().find_class(module, name), module, name)


def _build_code(bytecode_version: bytes | None, *fields: Any) -> types.CodeType:
    """Build the code with these fields, or code that raises an error if this Python cannot run it."""
    if bytecode_version is None:
        is_runnable = _begins_with_resume(fields[_BYTECODE])
    else:
        is_runnable = bytecode_version == importlib.util.MAGIC_NUMBER
    if is_runnable:
        return types.CodeType(*fields)
    return _compile_refusal(fields[_NAME], len(fields[_FREE_VARIABLES]))


def _begins_with_resume(bytecode: bytes) -> bool:
    """Whether code begins as this Python's does. RESUME got a new number in 3.13, and again in 3.14."""
    opcodes = (opcode for opcode in bytecode[::2] if opcode not in _OPCODES_BEFORE_RESUME)
    first_name = dis.opname[next(opcodes, 0)]
    return "RESUME" in first_name or first_name == "ENTER_EXECUTOR"  # The interpreter rewrites code that has run.


def _compile_refusal(name: str, closure_size: int) -> types.CodeType:
    variables = ", ".join(f"variable_{index}" for index in range(closure_size))
    got = f"the function {name}, whose code was stored by another version of Python"
    namespace: dict[str, Any] = {}
    exec(_REFUSAL.format(variables=variables, got=got, expected=_REMEDY), namespace)
    return namespace["enclose"](*range(closure_size)).__code__
