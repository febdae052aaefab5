"""The catalog of published methods: title, module, entry points and paper of each."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import inspect
import tomllib
from collections.abc import Callable
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Any

from ..core.errors import check_choice
from ..core.results._references import Source, read_source

__all__ = ["KINDS", "USES", "Entry", "Headline", "Source", "catalog", "entry"]

KINDS = ("transformation", "solver", "round", "driver", "probe", "construction", "certificate")
USES = ("tool", "demonstration")


@dataclasses.dataclass(frozen=True)
class Headline:
    """The main statement of a paper's abstract, the claims that test it (possibly none), and the two scales.

    `full_data` says what a benchmark on a full data set found. It has one seed, so it does not change the label.
    """

    statement: str = ""
    claims: tuple[str, ...] = ()
    paper_scale: str = ""
    our_scale: str = ""
    full_data: str = ""


@dataclasses.dataclass(frozen=True)
class Entry:
    """The content of `catalog/NAME.toml`. The file's name, such as `power-k-means`, is the id of the method.

    `have` says what a user has who needs the method, after the words "I have" and without names from the paper.
    `kinds` has the kind of each function that users call; they begin with the first one. The docstring of
    the module says what the method does and guarantees, and where it departs from its paper. `family` is the folder of
    the module, where its subpackage has folders.

    `use` is one of `USES`: a tool is for the user's own problem, a demonstration shows a theorem or a phenomenon.
    `largest_run` is the largest problem of its claims and benchmarks, and `checked_against` names the sources that the
    algorithm was compared with.

    Four tuples name claims. `regression`: our own checks, which the paper does not state. `decisive`: those that meet
    the paper's conditions and use its own bound or figure, so that a miss contradicts it. `revised`: those whose
    settings or rule changed after a first run; they are measured again on fresh seeds. `full`: those whose evidence
    is measured in the paper's setting, which is their scale `full`, and on fresh seeds.
    """

    id: str
    title: str
    have: str
    room: str
    needs: tuple[str, ...]
    kinds: dict[str, str]
    source: Source
    family: str | None = None
    use: str = "tool"
    largest_run: str = ""
    checked_against: str = ""
    headline: Headline = Headline()
    regression: tuple[str, ...] = ()
    decisive: tuple[str, ...] = ()
    revised: tuple[str, ...] = ()
    full: tuple[str, ...] = ()

    def role(self, claim: str) -> str:
        """Return the role of a claim, by its name: "headline", "secondary" or "regression"."""
        if claim in self.headline.claims:
            return "headline"
        return "regression" if claim in self.regression else "secondary"

    @property
    def snake(self) -> str:
        """The name in Python: of the module, of its claim and of its test."""
        return self.id.replace("-", "_")

    @property
    def function(self) -> str:
        """The name of the function that users begin with: mostly that of the module."""
        return next(iter(self.kinds))

    @property
    def kind(self) -> str:
        """The kind of this function."""
        return self.kinds[self.function]

    @property
    def module(self) -> str:
        """The module of the method."""
        return ".".join(filter(None, ("fallline", self.room, self.family, self.snake)))

    @property
    def claim(self) -> str:
        """The module of its claims."""
        return f"fallline.claims.{self.room}.{self.snake}"

    def description(self) -> str:
        """Return the docstring of the module."""
        return inspect.getdoc(importlib.import_module(self.module)) or ""

    def load(self, name: str | None = None) -> Callable[..., Any]:
        """Return one of the method's functions, by default the first one."""
        return getattr(importlib.import_module(f"fallline.{self.room}"), name or self.function)


def _read_entry(file: Traversable) -> Entry:
    row = tomllib.loads(file.read_text(encoding="utf-8"))
    needs = tuple(row.pop("needs"))
    source = read_source(row.pop("source"))
    headline_fields = row.pop("headline", {})
    headline = Headline(claims=tuple(headline_fields.pop("claims", ())), **headline_fields)
    groups: dict[str, Any] = {group: tuple(names) for group, names in row.pop("claims", {}).items()}
    return Entry(id=file.name.removesuffix(".toml"), needs=needs, source=source, headline=headline, **groups, **row)


@functools.cache
def catalog() -> dict[str, Entry]:
    """Return all methods by id, in alphabetical order."""
    files = resources.files("fallline").joinpath("catalog").iterdir()
    return {entry.id: entry for entry in sorted(map(_read_entry, files), key=lambda entry: entry.id)}


def entry(name: str) -> Entry:
    """Return the catalog entry of a method, by its name with hyphens or underscores.

    **Raises:** `InputError` naming the nearest method where there is none.
    """
    name = name.replace("_", "-")
    check_choice("method", name, catalog())
    return catalog()[name]
