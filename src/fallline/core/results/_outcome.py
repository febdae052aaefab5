"""`Outcome`: how everything that a tool returns is printed, displayed, pickled and saved."""

from __future__ import annotations

import copy
import functools
import html
import os
import pickle
import sys
from collections.abc import Callable
from typing import Self, SupportsIndex, cast

from ..._stored.bytecode import disarm_foreign_code, dump_with_code, load_with_code

__all__ = ["Outcome", "StandIn", "escape_unprintable"]


class Outcome:
    """The base of results, certificates and reports. A subclass defines `__str__`, which a notebook displays too.

    `fallline.save` stores the attributes that `_saving/saved_classes.toml` lists. A subclass that holds closures
    defines `_to_file`, which returns other attributes to store, and `_from_file`, which completes the loaded object and
    returns it. That must not call a function of the user's, since the file would choose the arguments.
    """

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        if "__str__" in vars(cls):
            setattr(cls, "__str__", _make_printable(vars(cls)["__str__"]))  # noqa: B010

    def _repr_html_(self) -> str:
        """Show the printed text in a notebook. The classes keep MathJax from reading the user's names as formulas."""
        text = html.escape(self._repr_mimebundle_()["text/plain"])
        style = "white-space: pre-wrap; word-break: normal; font-family: monospace; line-height: 1.3"
        return f'<pre class="tex2jax_ignore mathjax_ignore" style="{style}">{text}</pre>'

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        """Give IPython the printed text in place of a list of fields."""
        return {"text/plain": "\n".join(map(escape_unprintable, str(self).split("\n")))}

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        """Pickle as usual, but an attribute that holds a lambda or a local class with its code."""
        reduced = list[object](super().__reduce_ex__(protocol))
        if len(reduced) > 2 and isinstance(state := reduced[2], dict):
            reduced[2] = {name: value if _can_pickle(value) else _WithCode(value) for name, value in state.items()}
        return tuple(reduced)

    def __setstate__(self, state: dict[str, object]) -> None:
        disarm_foreign_code(state)
        getattr(super(), "__setstate__", vars(self).update)(state)

    # Without these two, `copy` would go through `__reduce_ex__`.
    def __copy__(self) -> Self:
        duplicate = type(self).__new__(type(self), *getattr(self, "__getnewargs__", tuple)())
        vars(duplicate).update(vars(self))
        return duplicate

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        create, arguments, *rest = cast(tuple, super().__reduce_ex__(pickle.DEFAULT_PROTOCOL))
        duplicate = memo[id(self)] = create(*copy.deepcopy(arguments, memo))
        if rest and rest[0]:
            vars(duplicate).update(copy.deepcopy(rest[0], memo))
        return duplicate


class StandIn:
    """The base of what a loaded result holds in place of a function that `load` was not given."""


def escape_unprintable(text: str) -> str:
    """Replace control characters and line breaks by their escape codes."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)


def _make_printable(to_text: Callable[[Outcome], str]) -> Callable[[Outcome], str]:
    """Escape the characters that `print` could not write, such as χ in redirected output on Windows."""

    @functools.wraps(to_text)
    def to_printable_text(self: Outcome) -> str:
        encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
        return to_text(self).encode(encoding, "backslashreplace").decode(encoding)

    return to_printable_text


def _can_pickle(value: object) -> bool:
    with open(os.devnull, "wb") as sink:
        try:
            pickle.dump(value, sink, pickle.HIGHEST_PROTOCOL)
        except pickle.PicklingError, AttributeError, TypeError:
            return False
    return True


class _WithCode:
    """Stands for a value in a pickle, and is unpickled as that value."""

    def __init__(self, value: object):
        self.value = value

    def __reduce__(self) -> tuple[object, ...]:
        return load_with_code, dump_with_code(self.value)
