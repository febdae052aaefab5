"""Print the interface of the checkout of fallline that Python imports, for `test_interface.py` to hold.

At a release: `python tests/releases/snapshot.py PICKLES > tests/releases/interfaces/VERSION.txt`. Each line is one of

    module   path: name name ...          every module, with its `__all__`
    names    path: name name ...          what else the module defines
    call     path:name(a, b=, *, c=)      a function, constructor or method; `=` marks an optional parameter
    members  path:Class: name name ...    attributes and methods
    bases    path:Class: path:Base ...
    command  name: POSITIONAL --flag ...

Signatures and members are recorded for

- what a package or a module of `parts` or `compat` exports, and what the documentation names by its module;
- the classes that can be reached from documented objects, by their annotations or in the release's pickles;
- all names without an underscore in the modules of 0.2.0, unless they have since moved into `_engine`.

States and their subclasses are built by solvers, so only their members are. The argument is the archive of pickles.
"""

import ast
import dis
import functools
import importlib
import inspect
import io
import itertools
import re
import runpy
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fallline

SOURCE = Path(fallline.__file__).parent
HERE = Path(__file__).resolve().parent


def module_paths() -> Iterator[str]:
    for file in sorted(SOURCE.rglob("*.py")):
        parts = [part for part in file.relative_to(SOURCE).with_suffix("").parts if part != "__init__"]
        if not any(part.startswith("_") for part in parts):
            yield ".".join(parts)


def documented() -> set[str]:
    root = SOURCE.parent.parent
    pages = [
        page for folder in ("", "guides", "reference", "benchmarks") for page in (root / "docs" / folder).glob("*.md")
    ]
    text = "\n".join(page.read_text("utf-8") for page in [root / "README.md", *pages])
    found = set(re.findall(r"\b(?:fallline|fl)\.([\w.]*\w)", text))
    for path, names in re.findall(r"from fallline\.([\w.]+) import ([\w, ]+)", text):
        found |= {f"{path}.{name.strip()}" for name in names.split(",")}
    return found


def parameters(function: Any) -> str:
    signature = inspect.signature(function)
    bare = [
        p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else None)
        for p in signature.parameters.values()
    ]
    return str(inspect.Signature(bare)).replace("=None", "=")


@functools.cache
def assigned_attributes(member: object) -> frozenset[str]:
    """The attributes that a method assigns to `self`."""
    function = inspect.unwrap(member) if inspect.isfunction(member) else None
    if not inspect.isfunction(function) or dis.opmap["STORE_ATTR"] not in function.__code__.co_code[::2]:
        return frozenset()
    pairs = itertools.pairwise(dis.get_instructions(function))
    return frozenset(
        store.argval for load, store in pairs if store.opname == "STORE_ATTR" and load.argrepr.endswith("self")
    )


def own_members(cls: type) -> set[str]:
    """The members of a class and the attributes of its instances, without inherited ones and aliases."""
    members = {name: member for name, member in vars(cls).items() if "_deprecated" not in type(member).__module__}
    is_engine_of_0_2 = cls.__module__.startswith("fallline.parts.host.")
    methods = [] if is_engine_of_0_2 else filter(inspect.isfunction, members.values())
    return {*members, *inspect.get_annotations(cls)}.union(*map(assigned_attributes, methods))


def is_ours(thing: object) -> bool:
    return str(getattr(thing, "__module__", "")).startswith("fallline.")


def place_of(thing: Any) -> str:
    return f"{thing.__module__.removeprefix('fallline.')}:{thing.__name__}"


def promised_modules() -> list[str]:
    """This checkout's paths of the modules of 0.2.0."""
    moved = runpy.run_path(HERE.parents[1] / "src/fallline/_deprecated/moved_modules.py")["MOVED_MODULES"]

    def today(path: str) -> str:
        return today(moved[path]) if path in moved else path

    released = re.findall(r"^module (.*):", (HERE / "interfaces/7c39463.txt").read_text("utf-8"), re.MULTILINE)
    promised = {today(path) for path in released if not today(path).startswith(("_engine", "_deprecated"))}
    return [path for path in module_paths() if today(path) in promised]


def defined_names(module: Any) -> list[str]:
    """The functions, classes and constants without an underscore that a module does not merely import."""
    names = []
    for node in ast.parse(Path(module.__file__).read_text("utf-8")).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.append(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            parts = (part for target in targets for part in ast.walk(target))
            names += [part.id for part in parts if isinstance(part, ast.Name) and part.id.isupper()]
    return sorted({name for name in names if not name.startswith("_")})


def annotated_classes(thing: Any) -> Iterator[type]:
    """The classes that a function returns, or that the public members of a class are or return."""
    if inspect.isclass(thing):
        yield from thing.__bases__
        annotations = [kind for name, kind in inspect.get_annotations(thing).items() if not name.startswith("_")]
        members = [member for name, member in vars(thing).items() if not name.startswith("_")]
        functions = [getattr(member, "fget", getattr(member, "func", member)) for member in members]
    else:
        annotations = []
        functions = [thing]
    annotations += [getattr(function, "__annotations__", {}).get("return") for function in functions]
    scope = vars(sys.modules[thing.__module__])
    yield from filter(inspect.isclass, map(scope.get, re.findall(r"\w+", str(annotations))))


def pickled_classes(file: str) -> set[type]:
    from stored_pickles import Unpickler, walk

    with zipfile.ZipFile(file) as archive:
        objects = [
            Unpickler(io.BytesIO(archive.read(name))).load() for name in archive.namelist() if "json" not in name
        ]
    return {type(part) for value in objects for path, part in walk(value) if "._" not in path}


def reachable_classes(roots: list[Any]) -> list[type]:
    reached = set()
    while roots:
        if is_ours(thing := roots.pop()) and "_deprecated" not in thing.__module__ and thing not in reached:
            reached.add(thing)
            roots += annotated_classes(thing)
    return sorted(filter(inspect.isclass, reached), key=place_of)


def class_lines(place: str, cls: type, places: dict[Any, str]) -> Iterator[str]:
    bases = [base for base in cls.__mro__[1:] if base in places]
    own = [
        parent
        for parent in cls.__mro__
        if parent.__module__.startswith("fallline") and not any(issubclass(base, parent) for base in bases)
    ]
    names = {name for parent in own for name in own_members(parent)}
    names = sorted(name for name in names if not name.startswith("_") or name == "__call__")
    is_built_by_users = inspect.isfunction(cls.__init__) or issubclass(cls, tuple)
    if is_built_by_users and fallline.State not in bases and not hasattr(cls, "__members__"):
        yield f"call {place}{parameters(cls)}"
    if bases:
        yield f"bases {place}: {' '.join(places[base] for base in bases)}"
    if names:
        yield f"members {place}: {' '.join(names)}"
    for name in names:
        if inspect.isfunction(method := getattr(cls, name, None)) or inspect.ismethod(method):
            yield f"call {place}.{name}{parameters(method)}"


def commands() -> dict[str, list[str]]:
    from fallline.cli.commands import app

    return {
        command: [name for argument in app[command].assemble_argument_collection() for name in argument.names]
        for command in sorted(app)
        if not command.startswith("-")
    }


def lines(pickles: str) -> Iterator[str]:
    named = documented()
    places = {}
    roots = list(pickled_classes(pickles))
    for path in sorted(module_paths()):
        module = importlib.import_module(f"fallline.{path}".rstrip("."))
        exported = sorted(getattr(module, "__all__", ()))
        yield f"module {path}: {' '.join(exported)}".rstrip()
        is_public = hasattr(module, "__path__") or path.startswith(("parts.", "compat."))
        for name in exported:
            if (is_public or f"{path}.{name}" in named) and callable(thing := getattr(module, name)):
                places.setdefault(thing, f"{path}:{name}")
                if hasattr(module, "__path__") or f"{path}.{name}" in named or re.fullmatch(r"compat\.\w+", path):
                    roots.append(thing)

    for path in promised_modules():
        module = importlib.import_module(f"fallline.{path}".rstrip("."))
        names = defined_names(module)
        if unexported := [name for name in names if name not in getattr(module, "__all__", ())]:
            yield f"names {path}: {' '.join(unexported)}"
        for name in names:
            if not name.isupper() or inspect.isclass(vars(module)[name]):
                places.setdefault(vars(module)[name], f"{path}:{name}")
    for cls in reachable_classes(roots):
        places.setdefault(cls, place_of(cls))

    for thing, place in places.items():
        if inspect.isclass(thing):
            yield from class_lines(place, thing, places)
        elif inspect.isfunction(inspect.unwrap(thing)):
            yield f"call {place}{parameters(thing)}"
    for command, arguments in commands().items():
        yield f"command {command}: {' '.join(arguments)}"


if __name__ == "__main__":
    print("\n".join(lines(sys.argv[1])))
