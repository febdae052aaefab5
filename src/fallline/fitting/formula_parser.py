"""Parse the tokens of a formula into a tree of (operator, operands…) tuples. Nothing is run as Python."""

from __future__ import annotations

import difflib
import inspect
import math
import re
from collections.abc import Collection, Sequence

import numpy as np

from .._deprecated import serve_old_names
from ..core.errors import InputError
from ..data.names import columns_by_spelling
from ._shapes import SHAPES
from .formula_functions import BINARY_FUNCTIONS, FUNCTIONS, Tree, evaluate_tree
from .formula_tokens import FORMULA_ARGUMENT, Token, tokenize

__all__ = ["parse_tree", "parse_with_terms"]

_BRACKETS = {"(": ")", "[": "]", "{": "}"}
_PI_SPELLINGS = ("pi", "Pi", "PI", "π")
_WORD_KINDS = ("name", "qualified", "column")  # of tokens
_SHORT_SYMBOL = re.compile(r"[^\W\d]_?[\d₀-₉]*")  # a, b1, x_0: a factor, where a bracket follows
# Other functions, such as max and gamma, are ordinary names unless a bracket follows.
_RESERVED_FUNCTION_NAME = re.compile(r"exp|ln|log(2|10)?|sqrt|abs|erf|(a|arc)?(sin|cos|tan)|(sin|cos|tan)h")


def parse_tree(text: str, columns: Sequence[str], parameters: Collection[str]) -> Tree:
    """Parse a formula without `=` into its tree."""
    return parse_with_terms(text, columns, parameters)[0]


def parse_with_terms(
    text: str, columns: Sequence[str], parameters: Collection[str]
) -> tuple[Tree, tuple[str, ...], tuple[tuple[str, Tree], ...]]:
    """Parse a formula without `=`. Return its tree, its names in the order typed, and each term's text and tree."""
    parser = _Parser(text, columns, parameters)
    try:
        tree = parser.parse_formula()
        if parser.is_e_eulers_number():  # this shows only at the end, so the text is parsed again
            parser = _Parser(text, columns, parameters, e_is_constant=True)
            tree = parser.parse_formula()
    except RecursionError:
        raise InputError(
            FORMULA_ARGUMENT, got=f"{len(text)} characters", expected="a formula with fewer brackets in each other"
        ) from None
    return tree, tuple(dict.fromkeys(parser.names)), tuple(parser.terms)


class _Parser:
    """A recursive-descent parser, with a method for each level of precedence. Each consumes what it reads."""

    def __init__(self, text: str, columns: Sequence[str], parameters: Collection[str], e_is_constant: bool = False):
        """Split the text of a formula into tokens, and start at the first one.

        `columns` and the declared `parameters` are names that take precedence over constants. With `e_is_constant`, any
        other `e` is read as Euler's number.
        """
        self.text = text
        self.tokens = tokenize(text, columns)
        self.position = 0  # of the next token
        self.column_by_spelling = columns_by_spelling(columns)  # maps each accepted spelling to the name of its column
        self.parameters = parameters
        self.e_is_constant = e_is_constant

        # What the parser collects as it reads.
        self.undeclared_names: list[str] = []
        self.names: list[str] = []  # in the order of the text, which the tree of a shape does not keep
        self.exponents_of_e: list[Tree] = []  # of each power of an undeclared `e`, to decide what that means
        self.terms: list[tuple[str, Tree]] = []  # of the sum that was read last, which in the end is the outermost
        self.bare_exponent_end = -1  # the position after the last exponent that stood without brackets

    @property
    def next_token(self) -> Token:
        return self.tokens[self.position]

    @property
    def previous_token(self) -> Token:
        return self.tokens[self.position - 1]

    def peek(self, offset: int) -> Token:
        return self.tokens[self.position + offset]

    def accept_sign(self, *signs: str) -> str:
        """Consume and return the next token if it is one of these signs. Otherwise return an empty string."""
        if not _is_sign(self.next_token, signs):
            return ""
        self.position += 1
        return self.previous_token.text

    def expect_closing(self, bracket: str) -> None:
        if not self.accept_sign(bracket):
            raise self.make_error(f"an operator or {bracket!r}")

    def make_error(self, expected: str) -> InputError:
        """Make the error for an unexpected next token."""
        typed = self.text[self.next_token.start : self.next_token.end]
        got = f"{typed!r} at character {self.next_token.start + 1}" if typed else "the end"
        if typed == "," and self.peek(1).kind == "number":
            expected += "; decimals are written with a point"
        return InputError(FORMULA_ARGUMENT, got=f"{got} of {self.text!r}", expected=expected)

    def is_e_eulers_number(self) -> bool:
        """Decide after parsing whether an undeclared `e` is Euler's number, or raise an error if that is ambiguous.

        It is if it occurs only as in `e^x`. It is a parameter if it follows `d`, as in `… + d*x^3 + e*x^4`.
        """
        use_count = self.undeclared_names.count("e")
        if use_count == len(self.exponents_of_e):
            return use_count > 0
        has_parameter_d = "d" in self.undeclared_names or "d" in self.parameters
        if has_parameter_d and all(map(_is_number, self.exponents_of_e)):
            return False
        got = f"{self.text!r}, in which e may be Euler's number or a parameter"
        expected = "exp(1) for the number; for a parameter another name, or declare it (--parameters e)"
        raise InputError(FORMULA_ARGUMENT, got, expected)

    def parse_formula(self) -> Tree:
        tree = self.parse_sum()
        if self.next_token.kind != "end":
            raise self.make_error("an operator")
        return tree

    def parse_sum(self) -> Tree:
        """Parse terms with + and - between them, and record each term with its sign in `terms`."""
        tree, text = self.parse_term()
        terms = [(text, tree)]
        while operator := self.accept_sign("+", "-"):
            term, text = self.parse_term()
            if operator == "+":
                terms.append((text, term))
            else:
                terms.append((f"-{text}", self.build_operation("*", -1, term)))
            tree = self.build_operation(operator, tree, term)
        self.terms = terms
        return tree

    def parse_term(self) -> tuple[Tree, str]:
        """Parse a product, and return it with its text as it was typed."""
        start = self.next_token.start
        tree = self.parse_product()
        return tree, self.text[start : self.previous_token.end]

    def parse_product(self) -> Tree:
        """Parse factors with *, / or nothing between them."""
        tree = self.parse_signed()
        operator = "*"
        while operator := self.accept_sign("*", "/") or self.find_implied_product(previous_operator=operator):
            tree = self.build_operation(operator, tree, self.parse_signed())
        return tree

    def find_implied_product(self, previous_operator: str) -> str:
        """Return "*" if another factor follows without a sign, as in `2x`, or else "". Refuse ambiguous cases.

        `previous_operator` is the one before the last factor. No token is consumed.
        """
        begins_factor = self.next_token.kind in _WORD_KINDS or _is_sign(self.next_token, (*_BRACKETS, "√"))
        if not begins_factor:
            return ""
        if previous_operator == "/":
            raise self.make_error("'*' or brackets, since a/2x may mean (a/2)*x or a/(2*x)")
        if self.bare_exponent_end == self.position:  # the last factor ended with an exponent without brackets
            raise self.make_error("'*' or brackets, since a^2x may mean (a^2)*x or a^(2*x)")

        # Two names in a row, such as `flow rate`, are more likely the name of a column than a product, unless each is
        # known or is a short symbol such as `a` or `b1`.
        if self.previous_token.kind == self.next_token.kind == "name":
            for word in (self.previous_token.text, self.next_token.text):
                is_known = word in self.column_by_spelling or word in _PI_SPELLINGS or word.lower() in FUNCTIONS
                if not is_known and not _SHORT_SYMBOL.fullmatch(word):
                    raise self.make_error("an operator, or quotes around the name of a column with spaces")
        return "*"

    def parse_signed(self) -> Tree:
        """Parse a power with any signs in front of it."""
        if self.accept_sign("-"):
            return self.build_operation("*", -1, self.parse_signed())
        self.accept_sign("+")
        return self.parse_power()

    def parse_power(self) -> Tree:
        """Parse a base with an optional exponent, such as `x`, `x^2` or `x²`."""
        base = self.parse_atom()
        if self.next_token.kind == "exponent":
            return self.make_power(base, self.parse_number())
        if not self.accept_sign("^"):
            return base
        exponent = self.parse_signed()

        # A closing bracket ends an exponent clearly. So does a space after a number, as in `x^2 sin(x)`, except in a
        # power of e.
        last_token = self.previous_token
        ends_with_bracket = last_token.kind == "sign"
        ends_with_space = last_token.kind == "number" and self.next_token.start > last_token.end and base != "e"

        # The position of an unclear end is recorded, so that an ambiguous `a^2x` can be refused later.
        no_position = -1
        self.bare_exponent_end = no_position if ends_with_bracket or ends_with_space else self.position
        return self.make_power(base, exponent)

    def make_power(self, base: Tree, exponent: Tree) -> Tree:
        """Build a power, as `exp` if its base is Euler's number. The exponents of an undeclared `e` are recorded."""
        if base == "e" and "e" in self.undeclared_names:
            self.exponents_of_e.append(exponent)
        return self.build_operation("exp", exponent) if base == math.e else self.build_operation("^", base, exponent)

    def parse_atom(self) -> Tree:
        """Parse a number, a name, a call, a root, or a sum in brackets or absolute-value bars.

        Return its tree. `accept_sign` consumes the next token if it is one of the given signs. Each name that is read
        is appended to `self.names`.
        """
        opening_bracket = self.accept_sign(*_BRACKETS)
        if opening_bracket:
            tree = self.parse_sum()
            self.expect_closing(_BRACKETS[opening_bracket])
            return tree
        if self.accept_sign("|"):
            tree = self.parse_sum()
            self.expect_closing("|")
            return self.build_operation("abs", tree)
        if self.accept_sign("√"):
            return self.build_operation("sqrt", self.parse_atom())

        if self.next_token.kind == "number":
            number = self.parse_number()
            return 1j * number if self.accept_imaginary_unit() else number
        if self.next_token.kind not in _WORD_KINDS:
            raise self.make_error("a number, a name or a bracket")

        # A name before a bracket is a call, unless it is a factor as in `a(x - b)`, for which `parse_call` returns
        # None.
        if self.next_token.kind != "column" and _is_sign(self.peek(1), _BRACKETS):
            call = self.parse_call()
            if call is not None:
                return call
        tree = self.parse_name()
        if isinstance(tree, str):  # not a constant such as pi, which has become a number
            self.names.append(tree)
        return tree

    def parse_call(self) -> Tree | None:
        """Parse a name with a bracket after it as a function or a peak shape. Return None if the name is a factor."""
        word = self.next_token.text.lower()
        if word in FUNCTIONS:
            return self.parse_function(FUNCTIONS[word])
        if word in SHAPES and self.next_token.text not in self.column_by_spelling:
            return self.parse_shape(word)
        if word == "pi" and self.peek(2).text == ")":  # a spreadsheet's PI(), which is three tokens
            self.position += 3
            return math.pi
        if self.is_factor_before_bracket():
            return None

        functions = [*FUNCTIONS, *SHAPES]
        similar = difflib.get_close_matches(word, functions, n=1)
        hint = f" (did you mean {similar[0]}?)" if similar else ""
        raise self.make_error(f"an operator before the bracket, or one of the functions {', '.join(functions)}{hint}")

    def accept_imaginary_unit(self) -> bool:
        """Consume the j of `2j`, unless it is a column or a declared parameter. Return whether there was one."""
        is_attached_j = (
            self.next_token.kind == "name"
            and self.next_token.text == "j"
            and self.next_token.start == self.previous_token.end
        )
        if not is_attached_j or "j" in self.column_by_spelling or "j" in self.parameters:
            return False
        self.position += 1
        return True

    def is_factor_before_bracket(self) -> bool:
        """Return whether the next name is a factor, as in `a(x - b)`, rather than an unknown function, as in `f(x)`.

        π is always a factor. A column or a short symbol is a factor if the bracket holds a sum.
        """
        word = self.next_token.text
        if word in _PI_SPELLINGS:
            return True
        if not self._bracket_holds_sum(opening_position=self.position + 1):
            return False
        return word in self.column_by_spelling or bool(_SHORT_SYMBOL.fullmatch(word))

    def _bracket_holds_sum(self, opening_position: int) -> bool:
        """Return whether the bracket that opens at this token has a + or - outside of any inner brackets.

        A sign right after the opening bracket, as in `(-x)`, makes no sum.
        """
        depth = 0
        for offset, token in enumerate(self.tokens[opening_position:]):
            if _is_sign(token, _BRACKETS):
                depth += 1
            elif _is_sign(token, _BRACKETS.values()):
                depth -= 1
            if depth == 0:
                break
            is_leading_sign = offset == 1
            if depth == 1 and _is_sign(token, ("+", "-")) and not is_leading_sign:
                return True
        return False

    def parse_name(self) -> Tree:
        """Consume a name, and return the name of its column or parameter, or the value of a constant.

        A "qualified" token has a module in front, as `np.pi` has, and a "column" token was quoted or has several words.
        A name that is neither known nor a constant is a new parameter, and is added to `undeclared_names`.
        """
        kind = self.next_token.kind
        word = self.next_token.text
        if kind == "qualified" and word.lower() not in ("pi", "e"):
            raise self.make_error("a function with its bracket, or one of the constants pi and e")
        self.position += 1

        if kind == "qualified":
            return math.pi if word.lower() == "pi" else math.e
        if kind == "column":
            return word
        if word not in self.column_by_spelling and _RESERVED_FUNCTION_NAME.fullmatch(word):
            raise self.make_error(f"a bracket: {word} is a function")

        # Columns and declared parameters go before constants. `column_by_spelling` maps each spelling to the column's
        # own name.
        if word in self.column_by_spelling or word in self.parameters:
            return self.column_by_spelling.get(word, word)
        if word in _PI_SPELLINGS:
            return math.pi
        if word == "e" and self.e_is_constant:
            return math.e
        self.undeclared_names.append(word)
        return word

    def parse_number(self) -> int | float:
        value = float(self.next_token.text)
        if not math.isfinite(value):
            raise self.make_error("a finite number")
        self.position += 1
        return _to_int_if_whole(value)

    def parse_arguments(self) -> list[Tree]:
        """Skip the name of a function, and parse its arguments with their brackets."""
        opening_bracket = self.peek(1).text
        self.position += 2
        arguments = [self.parse_sum()]
        while self.accept_sign(","):
            arguments.append(self.parse_sum())
        self.expect_closing(_BRACKETS[opening_bracket])
        return arguments

    def parse_shape(self, name: str) -> Tree:
        """Parse a call such as `gaussian(x, area, center, sigma)`, and expand it into elementary functions."""
        start = self.position
        arguments = self.parse_arguments()
        expected = inspect.signature(SHAPES[name]).parameters
        if len(arguments) != len(expected):
            self.position = start  # so that the error points to the name
            raise self.make_error(f"{len(expected)} arguments, not {len(arguments)}: {name}({', '.join(expected)})")
        return SHAPES[name](*arguments)

    def parse_function(self, function: str) -> Tree:
        """Parse a call of an elementary function. `maximum` and `minimum` may have more than two arguments."""
        start = self.position
        arguments = self.parse_arguments()
        arity = 2 if function in BINARY_FUNCTIONS else 1
        is_long_extremum = function in ("maximum", "minimum") and len(arguments) > arity
        if len(arguments) != arity and not is_long_extremum:
            self.position = start  # so that the error points to the name
            expected = "two arguments" if arity == 2 else "one argument"
            raise self.make_error(
                f"{expected} for {self.next_token.text}, not {len(arguments)}; decimals are written with a point"
            )

        if function == "power":
            return self.make_power(*arguments)
        if function == "square":
            return self.build_operation("^", arguments[0], 2)

        # Nest any further arguments: maximum(a, b, c) becomes maximum(maximum(a, b), c).
        tree = self.build_operation(function, *arguments[:arity])
        for argument in arguments[arity:]:
            tree = self.build_operation(function, tree, argument)
        return tree

    def build_operation(self, operator: str, *operands: Tree) -> Tree:
        """Build the tree of an operator or function with its operands. If these are all numbers, compute it at once."""
        numbers = [np.float64(operand) for operand in operands if isinstance(operand, int | float)]
        if len(numbers) < len(operands):
            return (operator, *operands)
        with np.errstate(all="ignore"):
            number = float(evaluate_tree((operator, *numbers), {}, np))
        if not math.isfinite(number):
            raise InputError(
                FORMULA_ARGUMENT, got=f"{number} from {operator!r} in {self.text!r}", expected="finite numbers"
            )
        return _to_int_if_whole(number)


def _is_sign(token: Token, signs: Collection[str]) -> bool:
    return token.kind == "sign" and token.text in signs


def _is_number(tree: Tree) -> bool:
    return isinstance(tree, int | float)


def _to_int_if_whole(number: float) -> float | int:
    """Convert a whole number to an integer, since powers with an integer exponent have derivatives everywhere."""
    return int(number) if number.is_integer() and abs(number) < 2**31 else number


serve_old_names(__name__)
