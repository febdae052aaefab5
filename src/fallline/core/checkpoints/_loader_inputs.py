"""The values from which a generator or an iterable of the user makes its batches. Listing them reads no batch."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import cast

__all__ = ["is_torch_loader", "list_inputs"]

_MAX_DEPTH = 4  # as for a generator over a wrapper of a data set with a tuple of arrays; the limit also ends cycles
_MAX_COLUMNS = 1000  # A longer tuple or dictionary holds rows, and walking through it would be slow.


def list_inputs(source: object, name: str = "", depth: int = _MAX_DEPTH) -> Iterator[tuple[str, object]]:
    """Yield the innermost values that `source` holds, each with its name. A `DataLoader` with a length is one value."""
    parts = _list_parts(source) if depth else None
    if parts is None:
        yield name, source
        return
    for part_name, part in parts.items():
        yield from list_inputs(part, f"{name}.{part_name}", depth - 1)


def is_torch_loader(value: object) -> bool:
    """Whether a value is a `DataLoader`. This neither imports PyTorch nor calls a user's `__getattr__`."""
    return inspect.getattr_static(value, "batch_sampler", value) is not value


def _list_parts(source: object) -> Mapping[object, object] | None:
    """Return what a source holds, without the variables that change while it is read. None if it is not opened."""
    if inspect.isgenerator(source) and source.gi_frame is not None:
        frame = source.gi_frame
        arguments = inspect.getargvalues(frame)
        names = [*arguments.args, arguments.varargs, arguments.keywords, *frame.f_code.co_freevars]
        global_values = {name: frame.f_globals[name] for name in frame.f_code.co_names if name in frame.f_globals}
        return {**global_values, **{name: arguments.locals[name] for name in names if name in arguments.locals}}
    if is_torch_loader(source):
        dataset = vars(source).get("dataset")
        return {"dataset": dataset} if isinstance(dataset, Iterable) and not isinstance(dataset, Sized) else None
    if inspect.ismethod(source):
        return {"self": source.__self__}
    if isinstance(source, tuple | dict):
        items = cast(tuple[object, ...] | dict[object, object], source)
        if len(items) > _MAX_COLUMNS:
            return None
        return items if isinstance(items, dict) else dict(enumerate(items))

    if isinstance(source, Iterable) and hasattr(source, "__dict__") and not hasattr(type(source), "__array__"):
        changing_names = _find_reassigned_attributes(type(cast(object, source)))
        return {name: value for name, value in vars(source).items() if name not in changing_names}
    return None


def _find_reassigned_attributes(cls: type) -> set[str]:
    """Return the attributes that methods set after `__init__`, such as a counter or the present shard."""
    methods = [method for name, method in inspect.getmembers(cls, inspect.isfunction) if name != "__init__"]
    return {step.argval for method in methods for step in dis.get_instructions(method) if step.opname == "STORE_ATTR"}
