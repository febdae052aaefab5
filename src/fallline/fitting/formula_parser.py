"""Parse the tokens of a formula into a tree of (operator, operands…) tuples. Nothing is run as Python."""

from __future__ import annotations

import difflib
import inspect
import math
import re
from collections.abc import Collection, Sequence

import numpy as np

from ..core.errors import InputError
from ..data.names import columns_by_spelling
from ._shapes import SHAPES
from .formula_functions import BINARY_FUNCTIONS, FUNCTIONS, Tree, evaluate_tree
from .formula_tokens import FORMULA_ARGUMENT, Token, tokenize

__all__ = ["parse_with_terms"]

_BRACKETS = {"(": ")", "[": "]", "{": "}"}
_PI_SPELLINGS = ("pi", "Pi", "PI", "π")
_WORD_KINDS = ("name", "qualified", "column")  # of tokens
_SHORT_SYMBOL = re.compile(r"[^\W\d]_?[\d₀-₉]*")  # a, b1, x_0: a factor, where a bracket follows
# Other functions, such as max and gamma, are ordinary names unless a bracket follows.
_RESERVED_FUNCTION_NAME = re.compile(r"exp|ln|log(2|10)?|sqrt|abs|erf|(a|arc)?(sin|cos|tan)|(sin|cos|tan)h")
_NO_POSITION = -1  # differs from the index of every token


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

        The names of `columns` and of declared `parameters` take precedence over constants such as pi. If `e` is neither
        of these, `e_is_constant` decides whether it is Euler's number or a new parameter.
        """
        self.text = text
        self.tokens = tokenize(text, columns)
        self.position = 0  # This is the index of the next token.
        self.column_by_spelling = columns_by_spelling(columns)
        self.parameters = parameters
        self.e_is_constant = e_is_constant

        # Parsing collects all names in the order of the text, and those that are neither columns nor declared.
        self.names: list[str] = []
        self.undeclared_names: list[str] = []

        # This collects the exponent of each power such as `e^(-x)` with an undeclared `e`. After a first parse, it
        # shows whether `e` occurs only as a base, and hence how to set `e_is_constant`.
        self.exponents_of_e: list[Tree] = []

        # Each finished sum overwrites this list with its terms, as (text, tree). In the end it holds the outermost sum.
        self.terms: list[tuple[str, Tree]] = []

        # `a^2x` may mean (a^2)*x or a^(2*x). The token position after an exponent such as this 2 is stored here, so
        # that a factor at that position can be refused.
        self.unclear_exponent_end = _NO_POSITION

    @property
    def next_token(self) -> Token:
        return self.tokens[self.position]

    @property
    def previous_token(self) -> Token:
        return self.tokens[self.position - 1]

    def peek(self, offset: int) -> Token:
        return self.tokens[self.position + offset]

    def accept_punctuation(self, *signs: str) -> str:
        """Consume and return the next token if it is one of these signs. Otherwise return an empty string."""
        if not _is_punctuation(self.next_token, signs):
            return ""
        self.position += 1
        return self.previous_token.text

    def expect_closing(self, bracket: str) -> None:
        if not self.accept_punctuation(bracket):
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
        while operator := self.accept_punctuation("+", "-"):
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
        while operator := self.accept_punctuation("*", "/") or self.find_implied_product(previous_operator=operator):
            tree = self.build_operation(operator, tree, self.parse_signed())
        return tree

    def find_implied_product(self, previous_operator: str) -> str:
        """Return the operator that is implied before the next token: "*" for the x in `2x`, or "" if there is none.

        An ambiguous product raises an `InputError`. No token is consumed.
        """
        is_next_a_name = self.next_token.kind in _WORD_KINDS
        begins_factor = is_next_a_name or _is_punctuation(self.next_token, (*_BRACKETS, "√"))
        if not begins_factor:
            return ""
        if previous_operator == "/":
            raise self.make_error(expected="'*' or brackets, since a/2x may mean (a/2)*x or a/(2*x)")
        follows_exponent_without_brackets = self.unclear_exponent_end == self.position
        if follows_exponent_without_brackets:
            raise self.make_error(expected="'*' or brackets, since a^2x may mean (a^2)*x or a^(2*x)")

        # Two names in a row, such as `flow rate`, are more likely the name of a column than a product, unless each is
        # known or is a short symbol such as `a` or `b1`.
        if self.previous_token.kind == self.next_token.kind == "name":
            for word in (self.previous_token.text, self.next_token.text):
                is_known = word in self.column_by_spelling or word in _PI_SPELLINGS or word.lower() in FUNCTIONS
                if not is_known and not _SHORT_SYMBOL.fullmatch(word):
                    raise self.make_error(expected="an operator, or quotes around the name of a column with spaces")
        return "*"

    def parse_signed(self) -> Tree:
        """Parse a power with any signs in front of it."""
        if self.accept_punctuation("-"):
            return self.build_operation("*", -1, self.parse_signed())
        self.accept_punctuation("+")
        return self.parse_power()

    def parse_power(self) -> Tree:
        """Parse a base with an optional exponent, such as `x`, `x^2` or `x²`."""
        base = self.parse_atom()
        has_superscript = self.next_token.kind == "exponent"
        if has_superscript:
            return self.make_power(base, self.parse_number())
        if not self.accept_punctuation("^"):
            return base
        exponent = self.parse_signed()

        # The position of an unclear end is recorded, so that an ambiguous `a^2x` can be refused later.
        self.unclear_exponent_end = _NO_POSITION if self._has_exponent_ended_clearly(base) else self.position
        return self.make_power(base, exponent)

    def _has_exponent_ended_clearly(self, base: Tree) -> bool:
        """Return whether it is clear that the next token is no part of the exponent that was just parsed.

        This is so after a bracket, as in `x^(a) b`, and after a number and a space, as in `x^2 sin(x)`. A space does
        not suffice for the base e, since `e^2 x` may well mean e^(2x).
        """
        last_token = self.previous_token
        if last_token.kind == "sign":  # The only punctuation that can end an exponent is a closing bracket or bar.
            return True
        is_followed_by_space = self.next_token.start > last_token.end
        return last_token.kind == "number" and is_followed_by_space and base != "e"

    def make_power(self, base: Tree, exponent: Tree) -> Tree:
        """Build a power, as `exp` if its base is Euler's number. The exponents of an undeclared `e` are recorded."""
        if base == "e" and "e" in self.undeclared_names:
            self.exponents_of_e.append(exponent)
        return self.build_operation("exp", exponent) if base == math.e else self.build_operation("^", base, exponent)

    def parse_atom(self) -> Tree:
        """Parse a number, a name, a call, a root, or a sum in brackets or absolute-value bars, and return its tree."""
        opening_bracket = self.accept_punctuation(*_BRACKETS)
        if opening_bracket:
            tree = self.parse_sum()
            self.expect_closing(_BRACKETS[opening_bracket])
            return tree
        if self.accept_punctuation("|"):
            tree = self.parse_sum()
            self.expect_closing("|")
            return self.build_operation("abs", tree)
        if self.accept_punctuation("√"):
            return self.build_operation("sqrt", self.parse_atom())

        if self.next_token.kind == "number":
            number = self.parse_number()
            return 1j * number if self.accept_imaginary_unit() else number
        if self.next_token.kind in _WORD_KINDS:
            return self._parse_call_or_name()
        raise self.make_error(expected="a number, a name or a bracket")

    def _parse_call_or_name(self) -> Tree:
        """Parse a call such as `exp(x)`, or else a single name. The name of a variable is appended to `self.names`."""
        is_column_name = self.next_token.kind == "column"
        token_after_name = self.peek(1)
        if not is_column_name and _is_punctuation(token_after_name, _BRACKETS):
            call = self.parse_call()  # This is None if the name is a factor, as `a` is in `a(x - b)`.
            if call is not None:
                return call

        tree = self.parse_name()
        if isinstance(tree, str):  # A constant such as pi has become a number instead.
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

        A leading + or -, as in `(-x)`, makes no sum.
        """
        opening_brackets = _BRACKETS.keys()
        closing_brackets = _BRACKETS.values()
        depth = 0
        for offset, token in enumerate(self.tokens[opening_position:]):
            if _is_punctuation(token, opening_brackets):
                depth += 1
            elif _is_punctuation(token, closing_brackets):
                depth -= 1
            if depth == 0:
                break
            is_leading = offset == 1
            if depth == 1 and _is_punctuation(token, ("+", "-")) and not is_leading:
                return True
        return False

    def parse_name(self) -> Tree:
        """Consume a name, and return the name of its column or parameter, or the value of a constant."""
        word = self.next_token.text
        has_module_prefix = self.next_token.kind == "qualified"  # An example is `np.pi`.
        is_certainly_column = self.next_token.kind == "column"  # The name was quoted, or has several words.
        if has_module_prefix and word.lower() not in ("pi", "e"):
            raise self.make_error(expected="a function with its bracket, or one of the constants pi and e")
        self.position += 1

        if has_module_prefix:
            return math.pi if word.lower() == "pi" else math.e
        if is_certainly_column:
            return word
        return self._resolve_plain_name(word)

    def _resolve_plain_name(self, word: str) -> Tree:
        """Look a word up as a column, a declared parameter or a constant, in this order.

        Any other word is a new parameter, and is added to `undeclared_names`. A function's name is an error here.
        """
        if word in self.column_by_spelling:
            return self.column_by_spelling[word]
        if _RESERVED_FUNCTION_NAME.fullmatch(word):
            raise self.make_error(expected=f"a bracket: {word} is a function")
        if word in self.parameters:
            return word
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
        while self.accept_punctuation(","):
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


def _is_punctuation(token: Token, signs: Collection[str]) -> bool:
    return token.kind == "sign" and token.text in signs


def _is_number(tree: Tree) -> bool:
    return isinstance(tree, int | float)


def _to_int_if_whole(number: float) -> float | int:
    """Convert a whole number to an integer, since powers with an integer exponent have derivatives everywhere."""
    return int(number) if number.is_integer() and abs(number) < 2**31 else number
