"""Old names of methods and attributes: for reading and assigning, and in subclasses."""

import functools
import importlib
import inspect
from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter
from types import MethodType
from typing import cast

from .decorators import Function, accept_old_keywords, old_keywords
from .old_forms import RefusedMember
from .places import ROOT, absolute, warn
from .stored_names import register_stored_names


class OldMember:
    """Stands in a class under the old name of a member. Unlike a `__getattr__`, it is found by `super()` too."""

    def __init__(self, class_name: str, old: str, new: str):
        self.class_name = class_name
        self.old = old
        self.new = str(new)  # not a `Stored`, which would get into pickles as the name of an attribute

    def warn(self) -> None:
        warn(f"{self.class_name}.{self.old}", f"{self.class_name}.{self.new}")

    def __get__(self, instance: object, owner: type) -> object:
        if instance is None:
            # A dataclass would take the member for the default of its own field of this name.
            if self.old in inspect.get_annotations(owner):
                raise AttributeError(self.old)
            return _unreplaced(getattr(owner, self.new))  # no warning, since tools read all that `dir` lists

        # Behind an override of the old name this is a call of `super()`, which must not lead back to the override.
        overriders = [cls for cls in type(instance).__mro__ if not isinstance(vars(cls).get(self.old, self), OldMember)]
        value = attrgetter(self.new)(super(overriders[-1], instance) if overriders else instance)
        self.warn()
        return _unreplaced(value)


def _unreplaced(member: object) -> object:
    """Skip the search for a replacement (`assignments.py`), since the replacement itself may call this member."""
    if inspect.ismethod(member):
        function = _unreplaced(member.__func__)
        return member if function is member.__func__ else MethodType(cast(Function, function), member.__self__)
    return vars(member).get("_unreplaced", member) if inspect.isfunction(member) else member


class _OldAttribute(OldMember):
    """The old name of a member that is no method, and so may be assigned."""

    def __set__(self, instance: object, value: object) -> None:
        self.warn()
        object.__setattr__(instance, self.new, value)


class _RemovedMember:
    """A method or property that is now defined outside its class, at the place `module:name`."""

    def __init__(self, name: str, place: str):
        self.name = name
        self.place = place

    def __get__(self, instance: object, owner: type) -> object:
        module, _, name = self.place.partition(":")
        member = attrgetter(name)(importlib.import_module(absolute(module)))
        if instance is not None:
            warn(self.name, absolute(self.place) if inspect.isfunction(member) else member.__doc__)
        return member.__get__(instance, owner)


def serve_old_members(cls: type, renames: Mapping[str, str]) -> None:
    """Give a class its old members, and adapt the subclasses that users derive from it."""
    register_stored_names(cls, renames)
    for old, new in renames.items():
        if ":" in new:
            setattr(cls, old, _RemovedMember(f"{cls.__name__}.{old}", new))
        elif callable(getattr(cls, new, None)) and new not in inspect.get_annotations(cls):
            setattr(cls, old, OldMember(cls.__name__, old, new))
        else:
            setattr(cls, old, _OldAttribute(cls.__name__, old, new))

    if cls.__dir__ is not _list_current_members:
        _extend(cls, __dir__=_list_current_members, __init_subclass__=_make_subclass_hook(cls))
    if renamed_attributes(cls):
        _accept_old_fields(cls)


def renamed_attributes(cls: type) -> dict[str, str]:
    """Return today's names of the attributes of a class and its bases, by their old names."""
    return {alias.old: alias.new for alias in find_aliases(cls) if isinstance(alias, _OldAttribute)}


def _extend(cls: type, /, **members: object) -> None:
    for name, member in members.items():
        setattr(cls, name, member)


def find_aliases(cls: type) -> list[OldMember]:
    return [member for base in cls.__mro__[::-1] for member in vars(base).values() if isinstance(member, OldMember)]


def _list_current_members(self: object) -> list[str]:
    members = {name: member for base in type(self).__mro__[::-1] for name, member in vars(base).items()}
    return [
        name
        for name in object.__dir__(self)
        if not isinstance(members.get(name), OldMember | _RemovedMember | RefusedMember)
    ]


def _accept_old_fields(cls: type) -> None:
    """Let the constructor of a named tuple or a dataclass take its fields by their old names."""
    for name in ("__new__", "_replace") if issubclass(cls, tuple) else ("__init__",):
        constructor = getattr(cls, name)
        fields = getattr(cls, "_fields", None) or getattr(cls, "__dataclass_fields__", ())
        renames = {old: new for old, new in renamed_attributes(cls).items() if new in fields}
        if renames and inspect.isfunction(constructor):
            parameters = inspect.signature(constructor).parameters
            renames = {old: new for old, new in renames.items() if old not in parameters}
            setattr(cls, name, accept_old_keywords(constructor, renames, cls.__name__))


# ---- subclasses ----------------------------------------------------------------------------------------


def _make_subclass_hook(base: type) -> object:
    own_hook = vars(base).get("__init_subclass__")

    def __init_subclass__(cls: type, **options: object) -> None:
        if not cls.__module__.startswith(f"{ROOT}."):
            _adapt_subclass(cls)
        next_hook = own_hook.__get__(None, cls) if own_hook else super(base, cls).__init_subclass__
        next_hook(**options)

    return classmethod(__init_subclass__)


def _adapt_subclass(cls: type) -> None:
    """Make the library use the members that a user's class defines under old names or with old keywords."""
    for name, override in _find_overrides(cls):
        method = _find_library_member(cls, name)
        if inspect.isfunction(override) and old_keywords(method).keys() & inspect.signature(override).parameters:
            setattr(cls, name, forward_keywords(cast(Function, method), override))

    for alias in find_aliases(cls):
        nearest = next(base for base in cls.__mro__ if alias.old in _declared(base) or alias.new in _declared(base))
        if not nearest.__module__.startswith(f"{ROOT}.") and alias.new not in _declared(nearest):
            adopt_member(cls, nearest, alias)

    if hasattr(cls, "__dataclass_fields__") and renamed_attributes(cls):
        _adapt_construction(cls)


def adopt_member(cls: type, definer: type, alias: OldMember) -> None:
    """Give a class under today's name what `definer`, the class or one of its bases, has under the old name."""
    adopt = _adopt_attribute if isinstance(alias, _OldAttribute) else _adopt_method
    adopt(cls, definer, alias)


def _declared(cls: type) -> set[str]:
    return {*vars(cls), *inspect.get_annotations(cls)}


def _find_overrides(cls: type) -> Iterator[tuple[str, object]]:
    """Yield the public members of a class, and those that it takes from other classes of the user."""
    definers = {name: base for base in cls.__mro__[::-1] for name in vars(base) if not name.startswith("_")}
    for name, base in definers.items():
        if not base.__module__.startswith(f"{ROOT}."):
            yield name, vars(base)[name]


def _find_library_member(cls: type, name: str) -> object:
    bases = [base for base in cls.__mro__ if base.__module__.startswith(f"{ROOT}.")]
    return next((vars(base)[name] for base in bases if name in vars(base)), None)


def _adopt_method(cls: type, definer: type, alias: OldMember) -> None:
    """Define a method under today's name, unless the user's member has only its name in common with the old one."""
    override = vars(definer).get(alias.old)
    method = _find_library_member(cls, alias.new)
    if alias.old in inspect.get_annotations(definer) or not callable(getattr(definer, alias.old)):
        return
    if inspect.isfunction(override) and inspect.isfunction(method):
        if not _can_replace(override, method):
            return
        if not _is_meant_as_override(override, method, alias.old):
            alias.warn()  # in case it is one after all
            return
        override = forward_keywords(method, override)
    alias.warn()
    setattr(cls, alias.new, override)


def _can_replace(override: Function, method: Function) -> bool:
    """Tell whether a function accepts the positional arguments that a method requires."""
    parameters = inspect.signature(method).parameters.values()
    required = [p for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD and p.default is p.empty]
    try:
        inspect.signature(override).bind_partial(*required)
    except TypeError:
        return False
    return True


def _is_meant_as_override(function: Function, method: Function, old_name: str) -> bool:
    """Tell an override from a user's own method, which took the old name while a later release had left it free.

    An override calls the old method, has the same form of call, or has the parameters' names or their beginnings.
    """
    code = getattr(inspect.unwrap(function), "__code__", function.__code__)
    if old_name in code.co_names and {"super", method.__qualname__.partition(".")[0]} & {*code.co_names}:
        return True
    if _list_call_form(function) == _list_call_form(method):
        return True
    old_names = {new: old for old, new in old_keywords(method).items()}
    pairs = list(zip(_list_positional(function), _list_positional(method), strict=False))[1:]
    matches = [
        any(known.startswith(own.lstrip("_")) for known in (name, old_names.get(name, name))) for own, name in pairs
    ]
    return all(matches) or 2 * sum(matches) > len(matches)


def _list_call_form(function: Function) -> list[str | None]:
    """List the names of the optional parameters, and None for each other one, whose name no caller needs."""
    return [None if p.default is p.empty else p.name for p in inspect.signature(function).parameters.values()]


def forward_keywords(method: Function, override: Function) -> Function:
    """Wrap the override of a method, so that it takes today's keywords whatever its own parameters are called."""
    own_names = list(inspect.signature(override).parameters)
    by_position = zip(_list_positional(method), _list_positional(override), strict=False)
    by_table = [(new, old) for old, new in old_keywords(method).items() if old in own_names]
    keywords = {new: own for new, own in (*by_position, *by_table) if new not in own_names}

    @functools.wraps(override)
    def forward(*args: object, **kwargs: object) -> object:
        return override(*args, **{keywords.get(name, name): value for name, value in kwargs.items()})

    return forward


def _list_positional(function: Function) -> list[str]:
    return [p.name for p in inspect.signature(function).parameters.values() if p.kind <= p.POSITIONAL_OR_KEYWORD]


def _adopt_attribute(cls: type, definer: type, alias: OldMember) -> None:
    """Define a property, a constant or a field under today's name."""
    if "." in alias.new or inspect.isfunction(vars(definer).get(alias.old)):
        return
    alias.warn()
    if alias.old in vars(definer):
        setattr(cls, alias.new, vars(definer)[alias.old])
    if alias.old in (annotations := inspect.get_annotations(cls)):
        cls.__annotations__ = {alias.new if name == alias.old else name: kind for name, kind in annotations.items()}
        setattr(cls, alias.old, alias)


def _adapt_construction(cls: type) -> None:
    """Let the constructor of a user's dataclass take and assign fields by their old names."""
    create: Callable[..., object] = cls.__new__
    assign = cast(Function, cls.__setattr__)
    renames = renamed_attributes(cls)

    def __new__(subclass: type, /, *args: object, **kwargs: object) -> object:
        if not old_keywords(subclass.__init__):  # `__init__` is generated only after `__init_subclass__`
            _accept_old_fields(subclass)
        return create(subclass, *args, **kwargs) if inspect.isfunction(create) else cast(Function, create)(subclass)

    def __setattr__(self: object, name: str, value: object) -> None:
        assign(self, renames.get(name, name), value)

    _extend(cls, __new__=__new__)
    if any(base.__module__.startswith("equinox.") for base in cls.__mro__):  # it refuses names that are no fields
        _extend(cls, __setattr__=__setattr__)
