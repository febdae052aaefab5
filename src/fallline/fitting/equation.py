"""An equation such as `signal = a*exp(-k*time)` beside the columns of a table: what is fitted, and by which model."""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence

from ..core.errors import InputError, check_choice
from ..data.names import spellings
from .formula import Formula, parse
from .formula_functions import FUNCTIONS, Tree, names_in
from .formula_tokens import ARGUMENT, tokenize

__all__ = ["parse_equation"]


def parse_equation(
    text: str, columns: Sequence[str], *, parameters: Collection[str] = (), reserved: Collection[str] = ()
) -> tuple[Formula, Formula]:
    """The two sides of an equation: a formula of columns that is fitted, and the model.

    Without a left side, or with one such as `f(x)`, the column `y` is fitted, or else the first that the model does not
    use and that is not `reserved` (the standard errors, an index). `parameters` are names that the user has declared as
    such, for example by an initial value: they are never taken for a constant or a misspelled column.

    **Raises:** `InputError` for text that is no formula, for a model without a parameter or, unless it is one constant,
    without a column, and for a name such as `X` or `bx` beside a column `x`.
    """
    text = unicodedata.normalize("NFC", text)
    equals = next((token for token in tokenize(text, columns) if token.kind == "sign" and token.text == "="), None)
    left, right = ("", text) if equals is None else (text[: equals.start], text[equals.end :])
    model = parse(right, columns, parameters)
    target = _left_side(left.strip(), columns)
    unused = [name for name in columns if name not in model.names and name not in reserved]
    if target is None and unused:
        name = next((known for form, known in spellings(unused).items() if form in ("y", "Y")), unused[0])
        target = Formula(name, name, (name,))
    # Where the model has no column, the one that would be fitted by default is the likeliest to be misspelled.
    fitted = target.names if target and (left.strip() or set(model.names) & set(columns)) else ()
    inputs = {form: name for form, name in spellings(columns).items() if name not in (*fitted, *reserved)}
    free = [name for name in model.names if name not in columns]
    for name in free:
        if name not in parameters:
            _check_spelling(name, model, inputs)
    listed = ", ".join(columns[:16]) + (", …" if len(columns) > 16 else "")
    if len(free) == len(model.names):
        near = [close for name in free for close in difflib.get_close_matches(name, inputs, n=1, cutoff=0.7)]
        hint = f" (did you mean '{near[0]}'?)" if near else ""
        is_constant = isinstance(model.tree, str) and (bool(left.strip()) or len(model.tree) <= 2)  # "line" is none
        if near or not is_constant:
            raise InputError(ARGUMENT, f"{text!r} without a column", f"one of {listed}{hint}")
    if not free:
        raise InputError(ARGUMENT, f"{text!r} without a parameter", f"a name that is no column ({listed})")
    if target is None:
        got = f"{text!r}, which uses all columns ({listed})"
        raise InputError(ARGUMENT, got, "one that is left to be fitted, or its name left of '='")
    return target, model


def _left_side(text: str, columns: Sequence[str]) -> Formula | None:
    """The formula of columns that is fitted; None where the text does not say."""
    known = spellings(columns)
    call = re.fullmatch(r"(\w+)\s*\([\w\s,;]*\)", text)
    if call and text not in known and call[1].lower() not in FUNCTIONS:  # f(x), signal(t)
        text = call[1] if call[1] in known else ""
    if not text:
        return None
    if text in known:
        return Formula(text, known[text], (known[text],))
    target = parse(text, columns)
    for name in target.names:
        check_choice(f"{ARGUMENT}, left of '='", name, columns)
    if not target.names:
        raise InputError(ARGUMENT, f"{text!r} without a column left of '='", f"one of {', '.join(columns[:16])}")
    return target


def _check_spelling(name: str, model: Formula, inputs: dict[str, str]) -> None:
    """Refuse a parameter that looks like a column in other case, or like a product or function of one."""
    for form, column in inputs.items():
        before = name.removesuffix(form)
        if name.casefold() == form.casefold():
            meant = form
        elif before == name:
            continue
        elif before.lower() in FUNCTIONS and len(before) > 1:
            meant = f"{before}({form})"
        elif re.fullmatch(r"[^\W\d_]\d*|pi", before):
            meant = f"{before}*{form}"
        else:
            continue
        if not _is_scale_or_origin(model.tree, name, column):
            got = f"{name!r} in {model.text!r}, which is not the column {column}"
            raise InputError(
                ARGUMENT, got, f"{meant}; for a parameter another name, or declare it (--parameters {name})"
            )


def _is_scale_or_origin(tree: Tree, name: str, column: str) -> bool:
    """Whether the column is divided by this name or has it subtracted, as in `t/T` and `x - mx`: no misprint does."""
    if not isinstance(tree, tuple):
        return False
    if tree[0] == "-" and set(tree[1:]) == {name, column}:
        return True
    factors = list(_factors(tree, 1))
    sides = {side for factor, side in factors if factor == name}
    if any(-side in sides and column in names_in(factor) for factor, side in factors):
        return True
    return any(_is_scale_or_origin(part, name, column) for part in tree[1:])


def _factors(tree: Tree, side: int) -> Iterator[tuple[Tree, int]]:
    """The factors of a product without their powers, each with 1 for the numerator or -1 for the denominator."""
    if isinstance(tree, tuple) and tree[0] in ("*", "/"):
        yield from _factors(tree[1], side)
        yield from _factors(tree[2], side if tree[0] == "*" else -side)
    elif isinstance(tree, tuple) and tree[0] == "^" and isinstance(tree[2], int | float):
        yield from _factors(tree[1], side if tree[2] > 0 else -side)
    else:
        yield tree, side
