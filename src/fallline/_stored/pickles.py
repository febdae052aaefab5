"""An unpickler for the pickles of all releases."""

import io
import pickle
from collections.abc import Callable
from typing import Any, ClassVar

from jaxtyping import PyTree

from .bytecode import CodeGuard
from .places import find_current_place, place_of
from .states import OLD_TUPLES, upgrade

__all__ = ["Unpickler", "derive_unpickler"]


def derive_unpickler(base: PyTree) -> type[pickle.Unpickler]:
    """Add the migrations to an unpickler written in Python. The one in C lets no subclass see an object's state."""

    class MigratingUnpickler(CodeGuard, base):  # pyright: ignore[reportUntypedBaseClass]
        def find_class(self, module: str, name: str) -> object:
            place = find_current_place(module, name)
            return _NESTED_LOADERS.get(place) or self.guard(super().find_class(*place), *place)

        def set_state(self) -> None:
            instance, state = self.stack[-2:]
            if type(state) is dict:
                self.stack[-1] = upgrade(type(instance), state)
            base.dispatch[pickle.BUILD[0]](self)

        def create_instance(self) -> None:
            cls, fields = self.stack[-2:]
            try:
                base.dispatch[pickle.NEWOBJ[0]](self)
            except TypeError:
                if place_of(cls) not in OLD_TUPLES:
                    raise
                self.stack.append(OLD_TUPLES[place_of(cls)](*fields))

        dispatch: ClassVar = base.dispatch | {pickle.BUILD[0]: set_state, pickle.NEWOBJ[0]: create_instance}

    return MigratingUnpickler


Unpickler = derive_unpickler(pickle._Unpickler)  # pyright: ignore[reportPrivateUsage]


def _loads(content: bytes, bytecode_version: bytes | None = None) -> PyTree:
    unpickler: Any = Unpickler(io.BytesIO(content))
    unpickler.bytecode_version = bytecode_version
    return unpickler.load()


def _load_fit(cls: type, content: bytes, bytecode_version: bytes | None = None) -> object:
    fit = object.__new__(cls)
    vars(fit).update(upgrade(cls, _loads(content, bytecode_version)))
    return fit


# A result holds a pickle inside its pickle where it needs `cloudpickle`. These replace the functions that load that.
_NESTED_LOADERS: dict[tuple[str, str], Callable[..., object]] = {
    ("_pickle", "loads"): _loads,
    ("fallline._stored.bytecode", "load_with_code"): _loads,
    ("fallline.fitting.result", "_unpickled"): _load_fit,
}
