"""Spell out the symbols that an encoding lacks. On Windows, redirected output has no χ, ‖ or →."""

import codecs
import re
import sys
import unicodedata

__all__ = ["SPELL_OUT", "spell_for_stdout"]

SPELL_OUT = "fallline.spell_out"
"""The name of an error handler for `str.encode` and text streams."""

_SPELLINGS = {
    **{"−": "-", "–": "-", "—": "-", "±": "+/-", "×": "x", "·": "*", "⁄": "/", "√": "sqrt ", "∞": "inf", "∇": "grad "},
    **{"≤": "<=", "≥": ">=", "≈": "~", "≠": "!=", "≪": "<<", "≫": ">>", "≲": "<~", "≳": ">~", "∼": "~", "∈": "in"},
    **{"→": "->", "←": "<-", "↦": "->", "‖": "||", "⟨": "<", "⟩": ">", "⟦": "[[", "⟧": "]]", "′": "'", "∂": "d"},
    **{"⌈": "ceil(", "⌉": ")", "⌊": "floor(", "⌋": ")", "λ": "lambda", "Λ": "Lambda"},
}


def spell_for_stdout(text: str) -> str:
    """Return a text that `print` can write. It is unchanged if the encoding of `sys.stdout` has all its characters."""
    encoding = getattr(sys.stdout, "encoding", None)
    return text.encode(encoding, SPELL_OUT).decode(encoding) if isinstance(encoding, str) else text


def _spell(character: str) -> str:
    """Write a character in ASCII: a symbol by its usual form or its name, and other letters by their escape codes."""
    if character.isascii() or character in _SPELLINGS:
        return _SPELLINGS.get(character, character)

    decomposed = unicodedata.normalize("NFKD", character)
    if unicodedata.decomposition(character).startswith("<"):  # another form of a character, but no accented one
        prefix = {"<sup": "^", "<sub": "_"}.get(unicodedata.decomposition(character)[:4], "")
        return prefix + "".join(map(_spell, decomposed))

    name = unicodedata.name(character, "").lower()
    if greek := re.fullmatch(r"greek \w+ letter (\w+)", name):
        return greek[1].capitalize() if character.isupper() else greek[1]
    if name and unicodedata.category(character) in ("Sm", "So", "Mn"):  # symbols and accents
        return f"[{name.removeprefix('combining ')}]"
    return character.encode("ascii", "backslashreplace").decode()


def _handle_error(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_spell, error.object[error.start : error.end])), error.end


codecs.register_error(SPELL_OUT, _handle_error)
