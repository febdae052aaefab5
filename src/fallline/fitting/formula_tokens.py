"""Split the text of a formula into numbers, names and signs, as people type them or paste them from a paper."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Literal, NamedTuple

from ..core.errors import InputError, check_choice
from ..data.names import spellings

__all__ = ["ARGUMENT", "Token", "tokenize"]

ARGUMENT = "FORMULA"

_MOST_TOKENS = 300
_RAISED = "⁰¹²³⁴⁵⁶⁷⁸⁹"
_LOWERED = str.maketrans(f"{_RAISED}⁻⁺", "0123456789-+")
_LETTER = rf"[^\W{_RAISED}]"
_NUMBER = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+\-−]?\d+)?")
_EXPONENT = re.compile(rf"[⁻⁺]?[{_RAISED}]+")
_NAME = re.compile(rf"π|(?!\d){_LETTER}(?:(?!π){_LETTER})*")
_MODULE = re.compile(r"(?:(?:np|numpy|jnp|jax|math|Math|torch|scipy|sp|special)\.)+(?=[A-Za-z])")
_QUOTES = {'"': '"', "'": "'", "`": "`", "“": "”", "‘": "’", "„": "“"}
_SIGNS = {
    **{"**": "^", ".^": "^", ".*": "*", "./": "/", "==": "=", ":=": "=", "~": "=", "≈": "="},
    **{sign: sign for sign in "+-*/^()[]{}|,=√"},
    **dict.fromkeys("−–—‐‑", "-"),
    **dict.fromkeys("×·⋅∙∗•", "*"),
    **dict.fromkeys("÷∕⁄", "/"),
}


class Token(NamedTuple):
    """A piece of a formula, which stands at `text[start:end]` of it."""

    kind: Literal["number", "exponent", "name", "column", "qualified", "sign", "end"]
    text: str
    start: int
    end: int


def tokenize(text: str, columns: Sequence[str]) -> list[Token]:
    """The tokens of a formula, and one for its end. A column's token has its name, however it was spelled."""
    known = spellings(columns)
    whole = sorted(filter(_needs_no_quotes, known), key=len, reverse=True)
    tokens: list[Token] = []
    place = 0
    while place < len(text):
        if text[place].isspace() or unicodedata.category(text[place]) == "Cf":
            place += 1
        else:
            tokens.append(_token(text, place, known, whole))
            place = tokens[-1].end
    if len(tokens) > _MOST_TOKENS:
        raise InputError(ARGUMENT, f"{len(tokens)} numbers, names and signs", f"a formula of at most {_MOST_TOKENS}")
    return [*tokens, Token("end", "", len(text), len(text))]


def _needs_no_quotes(name: str) -> bool:
    """Whether this is a name such as `2theta` or `speed (m/s)`: more than a word, but neither number nor arithmetic."""
    if _NAME.fullmatch(name) or _NUMBER.fullmatch(name) or not any(map(str.isalpha, name)):
        return False
    return not any(sign in _SIGNS or sign in _QUOTES for sign in re.sub(r"\([^()]*\)$|\[[^\[\]]*\]$", "", name))


def _token(text: str, place: int, known: dict[str, str], whole: list[str]) -> Token:
    if text[place] in _QUOTES:
        end = text.find(_QUOTES[text[place]], place + 1)
        if end <= place + 1:
            got = f"{text[place]!r} at character {place + 1} of {text!r}"
            raise InputError(ARGUMENT, got, "the name of a column between two quotes")
        name = text[place + 1 : end]
        if known and name not in known:
            check_choice(f"{ARGUMENT}, in quotes", name, set(known.values()))
        return Token("column", known.get(name, name), place, end + 1)
    for name in whole:
        end = place + len(name)
        if text.startswith(name, place) and not re.match(f"{_LETTER}{{2}}", text[end - 1 : end + 1]):
            return Token("column", known[name], place, end)
    if found := _NUMBER.match(text, place):
        return Token("number", found[0].replace("−", "-"), place, found.end())
    if found := _EXPONENT.match(text, place):
        return Token("exponent", found[0].translate(_LOWERED), place, found.end())
    if (module := _MODULE.match(text, place)) and (found := _NAME.match(text, module.end())):
        return Token("qualified", found[0], place, found.end())
    if found := _NAME.match(text, place):
        return Token("name", found[0], place, found.end())
    for length in (2, 1):
        typed = text[place : place + length]
        if sign := _SIGNS.get(typed) or _SIGNS.get(unicodedata.normalize("NFKC", typed)):
            return Token("sign", sign, place, place + len(typed))
    expected = "numbers, names, + - * / ^ and brackets; put the name of a column in quotes if it has other signs"
    raise InputError(ARGUMENT, f"{text[place]!r} at character {place + 1} of {text!r}", expected)
