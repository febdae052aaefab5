"""Split the text of a formula into numbers, names and signs, as people type them or paste them from a paper."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Literal, NamedTuple

from ..core.errors import InputError, check_choice
from ..data.names import columns_by_spelling

__all__ = ["FORMULA_ARGUMENT", "Token", "tokenize"]

FORMULA_ARGUMENT = "FORMULA"
"""What error messages call a formula."""

_MAX_TOKENS = 300  # far more than any typed model has; it bounds the depth of the tree
_SUPERSCRIPTS = "⁰¹²³⁴⁵⁶⁷⁸⁹"
_SUPERSCRIPTS_TO_ASCII = str.maketrans(f"{_SUPERSCRIPTS}⁻⁺", "0123456789-+")
_LETTER = rf"[^\W{_SUPERSCRIPTS}]"
_NUMBER = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+\-−]?\d+)?")
_EXPONENT = re.compile(rf"[⁻⁺]?[{_SUPERSCRIPTS}]+")
_NAME = re.compile(rf"π|(?!\d){_LETTER}(?:(?!π){_LETTER})*")
_MODULE_PREFIX = re.compile(r"(?:(?:np|numpy|jnp|jax|math|Math|torch|scipy|sp|special)\.)+(?=[A-Za-z])")
_CLOSING_BY_OPENING_QUOTE = {'"': '"', "'": "'", "`": "`", "“": "”", "‘": "’", "„": "“"}
_SIGNS = {
    **{"**": "^", ".^": "^", ".*": "*", "./": "/", "==": "=", ":=": "=", "~": "=", "≈": "="},
    **{sign: sign for sign in "+-*/^()[]{}|,=√"},
    **dict.fromkeys("−–—‐‑", "-"),
    **dict.fromkeys("×·⋅∙∗•", "*"),
    **dict.fromkeys("÷∕⁄", "/"),
}
_TWO_WORD_CHARACTERS = re.compile(f"{_LETTER}{{2}}")


class Token(NamedTuple):
    """A piece of a formula, typed from the character `start` to `end`.

    An "exponent" is in superscript digits. A "column" is a name that was quoted or is more than one word. A "qualified"
    name had a module in front, as `np.exp` has.
    """

    kind: Literal["number", "exponent", "name", "column", "qualified", "sign", "end"]
    text: str
    start: int
    end: int


def tokenize(text: str, columns: Sequence[str]) -> list[Token]:
    """Split a formula into tokens, and add one for its end. A column's token has its name, however it was spelled."""
    column_by_spelling = columns_by_spelling(columns)

    # Names such as `speed (m/s)` are matched as a whole, the longest first, before the text is split at signs.
    compound_names = sorted(filter(_is_compound_name, column_by_spelling), key=len, reverse=True)

    tokens: list[Token] = []
    position = 0
    while position < len(text):
        # "Cf" are format characters, such as a zero-width space in pasted text.
        is_invisible = text[position].isspace() or unicodedata.category(text[position]) == "Cf"
        if is_invisible:
            position += 1
        else:
            tokens.append(_read_token(text, position, column_by_spelling, compound_names))
            position = tokens[-1].end

    if len(tokens) > _MAX_TOKENS:
        raise InputError(
            FORMULA_ARGUMENT,
            got=f"{len(tokens)} numbers, names and signs",
            expected=f"a formula of at most {_MAX_TOKENS}",
        )
    return [*tokens, Token("end", "", len(text), len(text))]


def _is_compound_name(name: str) -> bool:
    """Return whether a name is like `2theta` or `speed (m/s)`: more than a word, but no number or arithmetic."""
    if _NAME.fullmatch(name) or _NUMBER.fullmatch(name) or not any(map(str.isalpha, name)):
        return False
    without_unit = re.sub(r"\([^()]*\)$|\[[^\[\]]*\]$", "", name)
    return not any(character in _SIGNS or character in _CLOSING_BY_OPENING_QUOTE for character in without_unit)


def _read_token(text: str, start: int, column_by_spelling: dict[str, str], compound_names: list[str]) -> Token:
    """Read the token of a formula that begins at the character `start`, or raise `InputError` if there is none.

    `compound_names`, longest first, are spellings of columns that are more than a word, such as `speed (m/s)`.
    `column_by_spelling` maps each spelling to the column's name.
    """
    if text[start] in _CLOSING_BY_OPENING_QUOTE:
        return _read_quoted_column(text, start, column_by_spelling)
    for name in compound_names:
        # The name must not end in the middle of a word, as `flow rate` would in the text `flow rates`.
        end = start + len(name)
        characters_around_end = text[end - 1 : end + 1]
        if text.startswith(name, start) and not _TWO_WORD_CHARACTERS.match(characters_around_end):
            return Token("column", column_by_spelling[name], start, end)

    if match := _NUMBER.match(text, start):
        return Token("number", match[0].replace("−", "-"), start, match.end())
    if match := _EXPONENT.match(text, start):
        return Token("exponent", match[0].translate(_SUPERSCRIPTS_TO_ASCII), start, match.end())

    # A prefix such as `np.` is skipped, and makes the name "qualified".
    module = _MODULE_PREFIX.match(text, start)
    if match := _NAME.match(text, module.end() if module else start):
        return Token("qualified" if module else "name", match[0], start, match.end())
    return _read_punctuation(text, start)


def _read_punctuation(text: str, start: int) -> Token:
    """Read the operator or bracket at the character `start` as a token of the kind "sign", or raise `InputError`."""
    # Two characters are tried first, so that `**` is not read as `*`.
    for length in (2, 1):
        typed = text[start : start + length]
        standard_spelling = _SIGNS.get(typed) or _SIGNS.get(unicodedata.normalize("NFKC", typed))
        if standard_spelling:
            return Token("sign", standard_spelling, start, start + len(typed))
    expected = "numbers, names, + - * / ^ and brackets; put the name of a column in quotes if it has other signs"
    raise InputError(FORMULA_ARGUMENT, got=f"{text[start]!r} at character {start + 1} of {text!r}", expected=expected)


def _read_quoted_column(text: str, start: int, column_by_spelling: dict[str, str]) -> Token:
    """Read the name in the quotes that open at `start`. If there are columns, it must be one of them."""
    closing = text.find(_CLOSING_BY_OPENING_QUOTE[text[start]], start + 1)
    if closing <= start + 1:  # the quote is not closed, or is empty
        got = f"{text[start]!r} at character {start + 1} of {text!r}"
        raise InputError(FORMULA_ARGUMENT, got, expected="the name of a column between two quotes")

    name = text[start + 1 : closing]
    if column_by_spelling and name not in column_by_spelling:
        check_choice(f"{FORMULA_ARGUMENT}, in quotes", name, set(column_by_spelling.values()))
    return Token("column", column_by_spelling.get(name, name), start, closing + 1)
