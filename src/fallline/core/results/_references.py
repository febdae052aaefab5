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

__all__ = [
    "NOT_RECORDED",
    "Algorithm",
    "Citable",
    "CitableEstimator",
    "Source",
    "find_algorithm",
    "format_bibtex",
    "format_names",
    "read_source",
]

NOT_RECORDED = ("not recorded",)  # the ids in a result of a release before 0.7.0, whose call had a choice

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


class CitableEstimator:
    """The same for an estimator, whose algorithm may depend on the data. A subclass defines `_algorithm_ids`."""

    def _algorithm_ids(self) -> tuple[str, ...]:
        """Return the ids of the algorithms that `fit` has run."""
        raise NotImplementedError

    def _fitted_ids(self) -> tuple[str, ...]:
        is_fitted = any(name.endswith("_") for name in vars(self))  # by scikit-learn's convention
        if not is_fitted:
            raise AttributeError(f"This {type(self).__name__} has run no algorithm yet. Call `fit` first.")
        return self._algorithm_ids()

    @property
    def algorithm_(self) -> str:
        """The name of the algorithm that `fit` has run."""
        return format_names(self._fitted_ids())

    def bibtex(self) -> str:
        """Return the references of `algorithm_` as BibTeX. The text is empty if the library knows of none."""
        return format_bibtex(self._fitted_ids())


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
    """Look up an algorithm by an alias, or by its id in any case and with any separators.

    An unknown one, such as a user's own solver, keeps its name and has no sources.
    """
    tables = _read_toml("algorithms.toml")
    methods = [file.name.removesuffix(".toml") for file in resources.files("fallline").joinpath("catalog").iterdir()]
    ids_by_spelling = {_normalize(id_): id_ for id_ in [*methods, *tables["algorithms"]]}
    id_ = tables["aliases"].get(name) or ids_by_spelling.get(_normalize(name))
    if id_ is None:
        return Algorithm(name)

    table = tables["algorithms"].get(id_, {})
    sources = [read_source(source) for source in table.get("sources", ())]
    for other in table.get("builds_on", ()):
        sources += find_algorithm(other).sources
    if id_ not in methods:
        return Algorithm(table["name"], tuple(sources))

    method = _read_toml("catalog", f"{id_}.toml")
    return Algorithm(table.get("name", method["title"]), (read_source(method["source"]), *sources))


@functools.cache
def _read_toml(*path: str) -> dict[str, Any]:
    return tomllib.loads(resources.files("fallline").joinpath(*path).read_text(encoding="utf-8"))


def _normalize(name: str) -> str:
    return re.sub(r"[-_ ]", "", name).lower()


def _ascii(text: str) -> str:
    return unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
