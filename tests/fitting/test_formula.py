"""Formulas have the values that NumPy computes, and what is none is refused."""

import math

import jax
import numpy as np
import pytest
from scipy import special

from fallline.core.errors import InputError
from fallline.fitting.formula import parse

X, A, B = np.linspace(0.5, 2, 5), 1.3, 0.7

VALUES = {
    "a*exp(-b*x) + 1": A * np.exp(-B * X) + 1,
    "-x^2": -(X**2),
    "2^3^2 + 0*x": np.full(5, 512.0),
    "2**-x": 2**-X,
    "a - b - x": A - B - X,
    "a / b / x": A / B / X,
    "a*-x": -A * X,
    "1.5e-1*x + .5 + 2.": 0.15 * X + 2.5,
    "((x))": X,
    "sin(2*pi*x)": np.sin(2 * math.pi * X),
    "ln(x) + log(x) + log10(x) + log2(x)": 2 * np.log(X) + np.log10(X) + np.log2(X),
    "sqrt(x)*abs(-x)*erf(x)": np.sqrt(X) * X * special.erf(X),
    "atan(x) + arctan(x)": 2 * np.arctan(X),
}


@pytest.mark.parametrize("text", VALUES)
def test_the_value_is_that_of_numpy(text):
    formula, values = parse(text), {"x": X, "a": A, "b": B}
    np.testing.assert_allclose(formula(values, np), VALUES[text], rtol=1e-14)
    with jax.enable_x64(True):
        np.testing.assert_allclose(formula(values), VALUES[text], rtol=1e-14)


def test_which_names_are_linear():
    formula = parse("a*exp(-b*x) + c*x/d + e")
    assert formula.names == ("a", "b", "x", "c", "d", "e")
    assert formula.linear(["a", "b", "c", "d", "e"]) == ["a", "c", "e"]
    assert parse("a*b*x").linear(["a", "b"]) == ["a"]  # not together


def test_units_follow_from_those_of_the_data():
    units = parse("a*exp(-b*x) + c*x^2").units(["x"])
    assert {name: tuple(powers) for name, powers in units.items()} == {"a": (0, 1), "b": (-1, 0), "c": (-2, 1)}


REFUSED = {
    "": "the end",
    "a*x+*b": "'*' at character 5",
    "a*(x+b": "the end",
    "a*x)": "')' at character 4",
    "2x": "'x' at character 2",
    "exp*x": "exp is a function",
    "a*foo(x)": "'foo' at character 3",
    "__import__('os').system('ls')": '"\'" at character 12',
    "__import__(x)": "'__import__' at character 1",
    "x.real": "'.' at character 2",
    "x[0]": "'[' at character 2",
    "lambda: x": "':' at character 7",
    "x + 1/0": "inf from '/'",
    "x + 9^9^9^9": "inf from '^'",
    "(" * 5000 + "x" + ")" * 5000: "10001 numbers, names and signs",
}


@pytest.mark.parametrize("text", REFUSED, ids=lambda text: text[:30])
def test_what_is_no_formula(text):
    with pytest.raises(InputError, match="^FORMULA: ") as error:
        parse(text)
    assert REFUSED[text] in str(error.value)


@pytest.mark.parametrize("text", ["(" * 149 + "x" + ")" * 149, "-" * 299 + "x", "x" + "+x" * 149])
def test_the_deepest_formulas_have_a_value_or_are_refused(text):
    try:
        formula = parse(text)
    except InputError as error:
        assert "fewer brackets" in str(error)
    else:
        assert abs(formula({"x": 1.0}, np)) in (1, 150)
