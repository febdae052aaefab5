"""Read an equation such as `signal = a*exp(-k*time)` against the columns of a table: what is fitted, by which model."""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence

from ..core.errors import InputError, check_choice
from ..data.names import columns_by_spelling
from .formula import Formula, parse_formula
from .formula_functions import FUNCTIONS, Tree, names_in
from .formula_tokens import FORMULA_ARGUMENT, tokenize

__all__ = ["parse_equation"]

_MAX_LISTED_COLUMNS = 16  # so that a message stays short


def parse_equation(
    text: str, columns: Sequence[str], *, parameters: Collection[str] = (), reserved_columns: Collection[str] = ()
) -> tuple[Formula, Formula]:
    """Parse an equation such as `signal = a*exp(-k*time)`, and return its two sides as formulas: (target, model).

    The target is the expression of `columns` that is fitted. If the left side is absent or like `f(x)`, the target is
    the column `y`, or else the first column that is neither used by the model nor reserved. Every name in the model
    that is not a column is a parameter.

    **Arguments:**
    - `parameters`: the names that the user has declared as parameters, for example by an initial value. They are never
      taken for a constant or a misspelled column.
    - `reserved_columns`: columns with another role, such as the standard errors or an index.

    **Raises:** `InputError` in these cases:
    - The text is no formula.
    - The model has no parameter.
    - The model uses no column, and is more than a single constant.
    - A name looks like a typing error, such as `X` or `bx` when there is a column `x`.
    """
    text = unicodedata.normalize("NFC", text)
    left_text, right_text = _split_at_equals(text, columns)
    model = parse_formula(right_text, columns, parameters)

    # The target is None if there is no left side and no column remains to be fitted. That error is raised last.
    target = _parse_left_side(left_text, columns) or _choose_default_target(model, columns, reserved_columns)

    # A default target is only a guess if the model uses no column: the user may have misspelled that very column.
    uses_column = any(name in columns for name in model.names)
    is_target_certain = bool(left_text) or uses_column

    # To detect typing errors, map each accepted spelling of a possible input column to the column's name. Reserved
    # columns are no inputs, and neither are the columns of a target that is certain.
    target_columns = target.names if target and is_target_certain else ()
    input_by_spelling = _map_spellings_to_inputs(columns, excluded=(*target_columns, *reserved_columns))

    non_column_names = [name for name in model.names if name not in columns]
    for name in non_column_names:
        if name not in parameters:
            _check_spelling(name, model, input_by_spelling)

    if not uses_column:
        _check_constant_model(text, model, columns, input_by_spelling, has_left_side=bool(left_text))
    if not non_column_names:
        expected = f"a name that is no column ({_format_column_list(columns)})"
        raise InputError(FORMULA_ARGUMENT, got=f"{text!r} without a parameter", expected=expected)
    if target is None:
        got = f"{text!r}, which uses all columns ({_format_column_list(columns)})"
        raise InputError(FORMULA_ARGUMENT, got, expected="one that is left to be fitted, or its name left of '='")
    return target, model


def _map_spellings_to_inputs(columns: Sequence[str], excluded: Collection[str]) -> dict[str, str]:
    """Map each accepted spelling of a column to the column's name, except for the `excluded` columns."""
    return {spelling: name for spelling, name in columns_by_spelling(columns).items() if name not in excluded}


def _format_column_list(columns: Sequence[str]) -> str:
    text = ", ".join(columns[:_MAX_LISTED_COLUMNS])
    return f"{text}, …" if len(columns) > _MAX_LISTED_COLUMNS else text


def _split_at_equals(text: str, columns: Sequence[str]) -> tuple[str, str]:
    """Split an equation at its first equals sign. The left side is empty if there is none."""
    for token in tokenize(text, columns):
        if token.kind == "sign" and token.text == "=":
            return text[: token.start].strip(), text[token.end :]
    return "", text


def _parse_left_side(text: str, columns: Sequence[str]) -> Formula | None:
    """Parse the left side of an equation, which says what is fitted: a column, or an expression such as `log(y)`.

    Return None if the text is empty, or is only function notation such as `f(x)`. Any other text must use at least one
    of the `columns` and no other name, or else an `InputError` is raised.
    """
    spelling_to_column = columns_by_spelling(columns)  # A column's name may be typed in several ways.
    expression = _strip_function_notation(text, spelling_to_column)
    if not expression:
        return None
    if expression in spelling_to_column:
        column = spelling_to_column[expression]
        return Formula(expression, tree=column, names=(column,))

    target = parse_formula(expression, columns)
    for name in target.names:
        check_choice(f"{FORMULA_ARGUMENT}, left of '='", name, columns)
    if not target.names:
        expected = f"one of {', '.join(columns[:_MAX_LISTED_COLUMNS])}"
        raise InputError(FORMULA_ARGUMENT, got=f"{expression!r} without a column left of '='", expected=expected)
    return target


def _strip_function_notation(text: str, column_spellings: Collection[str]) -> str:
    """Reduce a left side such as `signal(t)` to `signal` if that is a column, and otherwise to an empty string.

    Any other text stays unchanged, including a real function such as `log(y)` and a column that is called `time(s)`.
    """
    call = re.fullmatch(r"(\w+)\s*\([\w\s,;]*\)", text)
    if call is None or text in column_spellings:
        return text
    name = call[1]
    if name.lower() in FUNCTIONS:
        return text
    return name if name in column_spellings else ""


def _choose_default_target(model: Formula, columns: Sequence[str], reserved_columns: Collection[str]) -> Formula | None:
    """Choose the column to fit among those that the model does not use, if any: `y`, or else the first."""
    unused = [name for name in columns if name not in model.names and name not in reserved_columns]
    if not unused:
        return None
    called_y = (name for spelling, name in columns_by_spelling(unused).items() if spelling in ("y", "Y"))
    column = next(called_y, unused[0])
    return Formula(column, tree=column, names=(column,))


def _check_constant_model(
    text: str, model: Formula, columns: Sequence[str], inputs: dict[str, str], has_left_side: bool
) -> None:
    """Refuse a model without a column, unless it is a single parameter that resembles none of the `inputs`."""
    similar = [match for name in model.names for match in difflib.get_close_matches(name, inputs, n=1, cutoff=0.7)]

    # Without a left side, a longer word such as "line" is more likely meant as the name of a model.
    is_constant = isinstance(model.tree, str) and (has_left_side or len(model.tree) <= 2)
    if similar or not is_constant:
        hint = f" (did you mean '{similar[0]}'?)" if similar else ""
        raise InputError(
            FORMULA_ARGUMENT, got=f"{text!r} without a column", expected=f"one of {_format_column_list(columns)}{hint}"
        )


def _check_spelling(name: str, model: Formula, inputs: dict[str, str]) -> None:
    """Refuse a parameter that looks like a mistyped column. `inputs` maps each spelling of a column to its name."""
    for spelling, column in inputs.items():
        intended = _guess_intended(name, spelling)
        if intended is not None and not _is_scale_or_origin(model.tree, name, column):
            got = f"{name!r} in {model.text!r}, which is not the column {column}"
            expected = f"{intended}; for a parameter another name, or declare it (--parameters {name})"
            raise InputError(FORMULA_ARGUMENT, got, expected)


def _guess_intended(name: str, column: str) -> str | None:
    """Guess what a name meant, given a column `x`: `x` for `X`, `sin(x)` for `sinx`, `b*x` for `bx`; or None."""
    if name.casefold() == column.casefold():
        return column
    prefix = name.removesuffix(column)
    if prefix == name or column[0].isdigit():  # The digits of `y0` or `log10` belong to the name.
        return None
    if prefix.lower() in FUNCTIONS and len(prefix) > 1:
        return f"{prefix}({column})"
    is_symbol = re.fullmatch(r"[^\W\d_]\d*|pi", prefix)  # such as b or a1
    return f"{prefix}*{column}" if is_symbol else None


def _is_scale_or_origin(tree: Tree, name: str, column: str) -> bool:
    """Return whether a formula uses `name` as the scale or the origin of a column, as T is used in `t/T` or `t - T`.

    A name in such a role is unlikely to be a misspelling of the column.
    """
    if not isinstance(tree, tuple):
        return False
    operator, *operands = tree
    is_origin = operator == "-" and set(operands) == {name, column}
    if is_origin or _is_ratio_of(tree, name, column):
        return True
    return any(_is_scale_or_origin(operand, name, column) for operand in operands)


def _is_ratio_of(tree: Tree, name: str, column: str) -> bool:
    """Return whether a formula is a fraction with the factor `name` on one side, and the `column` on the other."""
    factors_with_exponent_signs = list(_list_factors(tree, side=1))
    numerator = [factor for factor, sign in factors_with_exponent_signs if sign > 0]
    denominator = [factor for factor, sign in factors_with_exponent_signs if sign < 0]

    def uses_column(factors: list[Tree]) -> bool:
        return any(column in names_in(factor) for factor in factors)

    return (name in denominator and uses_column(numerator)) or (name in numerator and uses_column(denominator))


def _list_factors(tree: Tree, side: int) -> Iterator[tuple[Tree, int]]:
    """Yield the factors of a product without their powers, each with 1 for the numerator or -1 for the denominator."""
    match tree:
        case ("*" | "/" as operator, left, right):
            yield from _list_factors(left, side)
            yield from _list_factors(right, side if operator == "*" else -side)
        case ("^", base, int() | float() as exponent):
            yield from _list_factors(base, side if exponent > 0 else -side)
        case _:
            yield tree, side
