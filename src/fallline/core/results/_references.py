"""The names of algorithms, and their references.

An algorithm has an id. That of a published method is the name of its file in `catalog/`. All other algorithms, such as
baselines and the defaults that stand in for a paper's method, are in `algorithms.toml`. Results store only ids.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import tomllib
import unicodedata
from collections.abc import Iterable, Mapping
from importlib import resources
from typing import Any, Literal, NamedTuple

__all__ = ["Algorithm", "Citable", "Source", "find_algorithm", "format_bibtex", "format_names", "read_source"]

_VENUE_FIELDS = {"inproceedings": "booktitle", "article": "journal", "book": "publisher", "misc": "howpublished"}


@dataclasses.dataclass(frozen=True)
class Source:
    """A publication. `type` is that of its BibTeX entry; preprints and programs are "misc"."""

    authors: tuple[str, ...]
    title: str
    venue: str
    year: int
    arxiv: str | None = None
    type: Literal["inproceedings", "article", "book", "misc"] = "inproceedings"

    def __str__(self) -> str:
        *others, last = self.authors
        authors = f"{', '.join(others)} and {last}" if others else last
        arxiv = f", arXiv {self.arxiv}" if self.arxiv else ""
        return f"{authors}, {self.title}, {self.venue} {self.year}{arxiv}"

    @property
    def key(self) -> str:
        """The BibTeX key: family name of the first author, year, first long word of the title."""
        words = [_ascii(word).lower() for word in re.findall(r"\w+", self.title)]
        family = re.sub(r"\W", "", _ascii(self.authors[0]).split()[-1].lower())
        return f"{family}{self.year}{next((w for w in words if len(w) > 3), words[0])}"

    def bibtex(self) -> str:
        """Return the BibTeX entry."""
        fields = {
            "author": " and ".join(self.authors),
            "title": f"{{{self.title}}}",
            _VENUE_FIELDS[self.type]: self.venue,
            "year": str(self.year),
        }
        if self.arxiv:
            fields.update(eprint=self.arxiv, archiveprefix="arXiv")
        lines = ",\n".join(f"  {name:13} = {{{value}}}" for name, value in fields.items())
        return f"@{self.type}{{{self.key},\n{lines}\n}}"


class Algorithm(NamedTuple):
    """The name of an algorithm for readers, and the publications to cite for it."""

    name: str
    sources: tuple[Source, ...] = ()


class Citable:
    """A result or an optimizer that names its algorithm. A subclass defines `_algorithm_ids`."""

    def _algorithm_ids(self) -> tuple[str, ...]:
        """Return the ids of the algorithms, in the order in which they run."""
        raise NotImplementedError

    @property
    def algorithm(self) -> str:
        """The name of the algorithm that was used. Those of several stages are joined by ", then"."""
        return format_names(self._algorithm_ids())

    def bibtex(self) -> str:
        """Return the references of `algorithm` as BibTeX. The text is empty if the library knows of none."""
        return format_bibtex(self._algorithm_ids())


def format_names(ids: Iterable[str]) -> str:
    """Name the algorithms that have run one after the other."""
    return ", then ".join(find_algorithm(id_).name for id_ in ids)


def format_bibtex(ids: Iterable[str]) -> str:
    """Write the BibTeX entries of these algorithms, each publication once."""
    sources = dict.fromkeys(source for id_ in ids for source in find_algorithm(id_).sources)
    return "\n\n".join(source.bibtex() for source in sources)


def read_source(table: Mapping[str, Any]) -> Source:
    """Convert the TOML table of a publication."""
    return dataclasses.replace(Source(**table), authors=tuple(table["authors"]))


@functools.cache
def find_algorithm(name: str) -> Algorithm:
    """Look up an algorithm by its id or by the name of its solver, whatever the case and the punctuation.

    An unknown one, such as a user's own solver, keeps its name and has no sources.
    """
    id_ = _ids_by_spelling().get(_normalize(name))
    if id_ is None:
        return Algorithm(name)

    table = _read_toml("algorithms.toml")["algorithms"].get(id_)
    if table is None:
        method = _read_toml("catalog", f"{id_}.toml")
        return Algorithm(method["title"], (read_source(method["source"]),))

    own_sources = map(read_source, table.get("sources", ()))
    borrowed_sources = (source for other in table.get("builds_on", ()) for source in find_algorithm(other).sources)
    return Algorithm(table["name"], (*own_sources, *borrowed_sources))


@functools.cache
def _ids_by_spelling() -> dict[str, str]:
    tables = _read_toml("algorithms.toml")
    methods = [file.name.removesuffix(".toml") for file in resources.files("fallline").joinpath("catalog").iterdir()]
    ids = {id_: id_ for id_ in [*methods, *tables["algorithms"]]} | tables["aliases"]
    return {_normalize(name): id_ for name, id_ in ids.items()}


@functools.cache
def _read_toml(*path: str) -> dict[str, Any]:
    return tomllib.loads(resources.files("fallline").joinpath(*path).read_text(encoding="utf-8"))


def _normalize(name: str) -> str:
    return re.sub(r"[-_ ]", "", name).lower()


def _ascii(text: str) -> str:
    return unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
