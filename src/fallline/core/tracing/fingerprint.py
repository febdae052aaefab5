"""A hash of what a run computes. It is the same in every process, so that a checkpoint can be matched to its run.

Most of it comes from the traced program: operations, literals and constants. It leaves out names, memory addresses,
printed text and derivative rules that the program does not use. For a callback it covers the Python function: bytecode,
closure and the globals that it reads, in the user's code but not in libraries.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import sys
import sysconfig
import types
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Protocol, cast

import jax
import jax.extend.core as jex
import numpy as np
from jax.experimental import multihost_utils
from jaxtyping import PyTree

from ..._stored.field_names import with_stored_names
from ..arrays import inputs, trees
from ..running.hosts import is_multiprocess_array
from ._private_jax import is_error_check
from .program import JaxprKeyBuilder

__all__ = ["fingerprint"]


# Parameters that hold custom derivative rules. All derivatives that a run needs are in its program already.
_RULE_PARAMETERS = {"jvp_jaxpr_fun", "jvp_jaxpr_thunk", "fwd_jaxpr_thunk", "bwd", "out_trees", "name"}

# Attributes that Python gives every class, and that do not affect what it computes.
_CLASS_METADATA = {"__module__", "__doc__", "__dict__", "__weakref__", "__firstlineno__", "__static_attributes__"}

_PLAIN_TYPES = (str, int, type(None), bytes, float, complex, np.dtype)


class _Hash(Protocol):
    """A running hash of `hashlib`."""

    def update(self, data: PyTree, /) -> None: ...


def fingerprint(*objects: object, hash_code: Callable[[types.CodeType], bytes | None] = lambda _: None) -> str:
    """Hash arrays, plain values, containers of them, and traced programs (`Jaxpr`).

    Where `hash_code` returns a hash for the code of a function, it replaces the hash of the bytecode.
    """
    return _ContentHasher(hash_code).digest(objects).hex()[:32]


class _HashedByContent:
    """Marks an object in a program's key that is to be hashed by its content."""

    def __init__(self, value: object):
        self.value = value


class _ContentKeyBuilder(JaxprKeyBuilder):
    """Reads the key of a traced program, but leaves arrays and unknown objects to be hashed by their content."""

    def array_key(self, value: object) -> Hashable:
        return _HashedByContent(value)

    def opaque_key(self, value: object) -> Hashable:
        return _HashedByContent(value)

    def equation_parameters_key(self, eqn: jex.JaxprEqn) -> Hashable:
        """Return a hashable summary of those parameters of an equation that can change its results."""
        name = eqn.primitive.name
        only_prints = name.startswith("debug_") or (name == "io_callback" and not eqn.params["result_avals"])
        if only_prints:
            return ()

        ignored: set[str] = set()
        if name.startswith("custom_"):
            ignored = _RULE_PARAMETERS
        elif "jaxpr" in eqn.params:
            ignored = {"name"}  # of the called function
        parameters = {key: value for key, value in eqn.params.items() if key not in ignored}

        # This setting of JAX is no parameter of the equation, but it changes the random bits.
        is_partitionable = getattr(eqn.ctx, "threefry_partitionable", None)
        return (is_partitionable, self.parameter_key(parameters))


class _ContentHasher:
    """Hashes objects by their content, not by their identity."""

    def __init__(self, hash_code: Callable[[types.CodeType], bytes | None]) -> None:
        self._hash_code = hash_code
        self._cache: dict[int, tuple[object, bytes]] = {}  # holds the object too, so that its id is not used again

    def digest(self, value: object) -> bytes:
        """Return the hash of one object."""
        running_hash = hashlib.sha256()
        self._feed(running_hash, value)
        return running_hash.digest()

    def _feed(self, running_hash: _Hash, value: object) -> None:
        """Add a value to a running hash, with its type and length, so that different values feed different bytes."""
        if isinstance(value, _HashedByContent):  # a wrapper that only makes its content hashable inside a key
            value = value.value

        if isinstance(value, tuple):
            running_hash.update(f"{type(value).__name__} of {len(value)} ".encode())
            for item in value:
                self._feed(running_hash, item)
        elif isinstance(value, _PLAIN_TYPES) and not isinstance(value, np.generic):
            text = value if isinstance(value, bytes) else str(value).encode()
            running_hash.update(f"{type(value).__name__} {len(text)} ".encode() + text)
        elif isinstance(value, np.ndarray | np.generic | jax.Array):  # This test is slow, and few values are arrays.
            _feed_array(running_hash, value)
        else:
            running_hash.update(self._digest_object(value))

    def _digest_object(self, value: object) -> bytes:
        """Hash an object by its parts, only once however often it occurs."""
        if isinstance(value, types.CodeType) and (code_hash := self._hash_code(value)):
            return code_hash
        if id(value) not in self._cache:
            self._cache[id(value)] = (value, b"itself")  # stands in for the object where it refers to itself
            self._cache[id(value)] = (value, self.digest((type(value).__name__, *self._list_parts(value))))
        return self._cache[id(value)][1]

    def _list_parts(self, value: object) -> tuple[object, ...]:
        """List the parts of an object that its hash covers."""
        if isinstance(value, jex.Jaxpr):
            return (_ContentKeyBuilder().parameter_key(value),)
        if isinstance(value, list):
            return tuple(value)
        if isinstance(value, set | frozenset):  # sorted, since a set has no fixed order
            return tuple(sorted(map(self.digest, value)))
        if isinstance(value, dict):
            return tuple(sorted((self.digest(key), self.digest(item)) for key, item in value.items()))

        if isinstance(value, jax.tree_util.PyTreeDef):
            structure = cast(PyTree, value)
            return (structure.node_data(), *structure.children())
        if isinstance(value, jax.sharding.Mesh | jax.sharding.AbstractMesh):  # without the devices themselves
            return (tuple(value.shape.items()), str(value.axis_types))
        if isinstance(value, jax.sharding.Sharding):
            return (getattr(value, "mesh", None), getattr(value, "spec", None), value.memory_kind)
        return _list_python_parts(value)


def _list_python_parts(value: object) -> tuple[object, ...]:
    """List what determines the behavior of a module, code object, function, class or instance.

    The fingerprint of the object is the hash of these parts. An empty tuple means that only its type counts.
    """
    if isinstance(value, types.ModuleType):
        return (value.__name__,)
    if isinstance(value, types.CodeType):
        signature = (value.co_argcount, value.co_kwonlyargcount, value.co_flags)
        return (value.co_code, value.co_consts, value.co_names, *signature, value.co_exceptiontable)
    if isinstance(value, types.FunctionType):
        if is_error_check(value):
            return ()  # It does not change the result, and has a new random number in each trace.
        defaults = (value.__defaults__, value.__kwdefaults__)
        return (value.__code__, *defaults, *_read_closure(value), _read_globals(value))
    if isinstance(value, type):
        return _list_class_parts(value)
    torch = sys.modules.get("torch")
    if torch is not None and torch.is_tensor(value):  # Its pickle holds a memory address.
        with contextlib.suppress(TypeError, RuntimeError):  # Of a sparse or quantized tensor only the type counts.
            return (inputs.as_numpy(value),)
        return ()
    if hasattr(value, "__wrapped__"):  # wrapped by `jax.jit` or similar
        return (getattr(value, "__wrapped__", None),)

    # Any other object is what pickle would store of it.
    try:
        recipe = value.__reduce_ex__(2)
    except Exception:  # a lock or a file, which is not part of the computation
        return ()
    parts = [list(part) if isinstance(part, Iterator) else part for part in recipe]
    return tuple(with_stored_names(type(value), part) if type(part) is dict else part for part in parts)


def _feed_array(running_hash: _Hash, array: PyTree) -> None:
    """Add the dtype, shape and bytes of an array to a running hash. The array may be spread over several hosts."""
    if is_multiprocess_array(array):
        content = _gather_shard_hashes(array)
    elif trees.is_random_key(array):
        content = np.asarray(jax.random.key_data(array))
    else:
        content = np.asarray(array)

    running_hash.update(f"{array.dtype}{array.shape}".encode())
    if content.dtype == object:
        running_hash.update(repr(content.tolist()).encode())
    else:
        byte_view = np.ascontiguousarray(content).reshape(-1).view(np.uint8)
        running_hash.update(byte_view)


def _gather_shard_hashes(array: jax.Array) -> np.ndarray:
    """Hash this process's shards of a distributed array, and return the hashes of all processes as bytes."""
    local_hash = hashlib.sha256()
    for shard in sorted(array.addressable_shards, key=lambda shard: str(shard.index)):
        local_hash.update(np.ascontiguousarray(shard.data).tobytes())
    local_digest = np.frombuffer(local_hash.digest(), np.uint8)
    return np.asarray(multihost_utils.process_allgather(local_digest))


def _read_closure(function: types.FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # not assigned yet
            yield None


def _read_globals(function: types.FunctionType) -> dict[str, object]:
    """Collect the global variables that a user's function may read, including those in the user's other modules.

    For example, a function that reads `rate` and `config.size` gives the keys ".rate", ".config" and "config.size". For
    a function of an installed library the result is empty.
    """
    if _is_library(function.__code__.co_filename):
        return {}

    # The bytecode lists global names and attribute names together, so each name is looked up in every namespace.
    names = _collect_names(function.__code__)

    own_prefix = ""  # The function's own globals get no module name in their keys.
    namespaces = {own_prefix: function.__globals__}
    pending = [own_prefix]
    values: dict[str, object] = {}
    while pending:
        prefix = pending.pop()
        namespace = namespaces[prefix]

        # Sorting makes the order, and thus the hash, the same in every process.
        for name in sorted(names & namespace.keys()):
            value = namespace[name]
            values[f"{prefix}.{name}"] = value

            is_new_module = isinstance(value, types.ModuleType) and value.__name__ not in namespaces
            if is_new_module and not _is_library(getattr(value, "__file__", None)):
                namespaces[value.__name__] = vars(value)
                pending.append(value.__name__)
    return values


def _collect_names(code: types.CodeType) -> set[str]:
    """Collect the names of globals and attributes in some code, and in the functions nested in it."""
    names = set(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names |= _collect_names(constant)
    return names


def _list_class_parts(cls: type) -> tuple[object, ...]:
    """Identify a library's class by its name, and a user's class by its name, its bases and its members."""
    module = sys.modules.get(cls.__module__)
    is_importable = cls.__module__ != "__main__" and getattr(module, cls.__name__, None) is cls
    if is_importable and _is_library(getattr(module, "__file__", None)):
        return (cls.__module__, cls.__qualname__)

    members = {}
    for name, member in vars(cls).items():
        if name not in _CLASS_METADATA:
            function = getattr(member, "__func__", member)  # of a static or class method
            members[name] = getattr(member, "fget", function)  # of a property
    return (cls.__qualname__, cls.__bases__, members)


@functools.cache
def _is_library(file: str | None) -> bool:
    """Tell whether a file belongs to an installed package or to Python, whose built-in modules have no file."""
    if file is None or file.startswith(("<frozen", sysconfig.get_path("stdlib"))):
        return True
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)
