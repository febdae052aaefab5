"""Formulas have the values that NumPy computes, and what is none is refused."""

import math
import random

import jax
import numpy as np
import pytest
from scipy import special

from fallline.core.errors import InputError
from fallline.fitting.equation import parse_equation
from fallline.fitting.formula import FUNCTIONS, parse_formula

X = np.linspace(0.5, 2, 5)
A = 1.3
B = 0.7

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
    "a*e^(-b*x) + e**x + pow(e, x)": A * np.exp(-B * X) + 2 * np.exp(X),
    "e^{−b·x} × π ÷ 2": np.exp(-B * X) * math.pi / 2,
    "a*x² + b*x⁻¹ + 10³": A * X**2 + B / X + 1000,
    "2x + 3(x + 1) + 2πx + 2e^x": 5 * X + 3 + 2 * math.pi * X + 2 * np.exp(X),
    "-2x^2 + a x + a(x - b)² + (x + 1)(x - 1)": -2 * X**2 + A * X + A * (X - B) ** 2 + X**2 - 1,
    "x^2 sin(x)": X**2 * np.sin(X),
    "EXP(-x) + Exp[-x] + np.exp(-x) + math.e*np.pi + PI()": 3 * np.exp(-X) + math.e * math.pi + math.pi,
    "a.*x.^2./b": A * X**2 / B,
    "POWER(x, a) + max(x, 1, a) + np.minimum(x, 1)": X**A + np.maximum(X, A) + np.minimum(X, 1),
    "erfc(x) + scipy.special.gamma(x) + sigmoid(x)": special.erfc(X) + special.gamma(X) + special.expit(X),
    "√x + |1 - x| + heaviside(x - 1)": np.sqrt(X) + abs(1 - X) + (X > 1),
    "atan2(x, a) + hypot(x, a)": np.arctan2(X, A) + np.hypot(X, A),
    "（a＋x）＊2": 2 * (A + X),
}


@pytest.mark.parametrize("text", VALUES)
def test_the_value_is_that_of_numpy(text):
    formula = parse_formula(text)
    values = {"x": X, "a": A, "b": B}
    np.testing.assert_allclose(formula(values, np), VALUES[text], rtol=1e-14)
    with jax.enable_x64(True):
        np.testing.assert_allclose(formula(values), VALUES[text], rtol=1e-14)


def test_which_names_are_linear():
    formula = parse_formula("a*exp(-b*x) + c*x/d + e")
    assert formula.names == ("a", "b", "x", "c", "d", "e")
    assert formula.find_linear_names(["a", "b", "c", "d", "e"]) == ["a", "c", "e"]
    assert parse_formula("a*b*x").find_linear_names(["a", "b"]) == ["a"]  # not together


def test_units_follow_from_those_of_the_data():
    units = parse_formula("a*exp(-b*x) + c*x^2").derive_units(["x"])
    assert {name: tuple(powers) for name, powers in units.items()} == {"a": (0, 1), "b": (-1, 0), "c": (-2, 1)}


REFUSED = {
    "": "the end",
    "a*x+*b": "'*' at character 5",
    "a*(x+b": "the end",
    "a*x)": "')' at character 4",
    "x 2": "'2' at character 3",
    "a/2x": "may mean (a/2)*x or a/(2*x)",
    "e^-2x": "may mean (a^2)*x or a^(2*x)",
    "1,5*x": "decimals are written with a point",
    "p/(1 + e*cos(x))": "e may be Euler's number or a parameter",
    "max(x)": "two arguments for max",
    "a*exq(x)": "did you mean exp?",
    "a*g(x)": "'g' at character 3",
    "a*flow rate": "quotes around the name",
    "a*'x": "between two quotes",
    "1e999*x": "a finite number",
    "exp*x": "exp is a function",
    "a*foo(x)": "'foo' at character 3",
    "__import__('os').system('ls')": "'.' at character 17",
    "__import__(x)": "'__import__' at character 1",
    "x.real": "'.' at character 2",
    "x[0]": "'x' at character 1",
    "lambda: x": "':' at character 7",
    "x + 1/0": "inf from '/'",
    "x + 9^9^9^9": "inf from '^'",
    "(" * 5000 + "x" + ")" * 5000: "10001 numbers, names and signs",
}


@pytest.mark.parametrize("text", REFUSED, ids=lambda text: text[:30])
def test_what_is_no_formula(text):
    with pytest.raises(InputError, match="^FORMULA: ") as error:
        parse_formula(text)
    assert REFUSED[text] in str(error.value)


@pytest.mark.parametrize("text", ["(" * 149 + "x" + ")" * 149, "-" * 299 + "x", "x" + "+x" * 149])
def test_the_deepest_formulas_have_a_value_or_are_refused(text):
    try:
        formula = parse_formula(text)
    except InputError as error:
        assert "fewer brackets" in str(error)
    else:
        assert abs(formula({"x": 1.0}, np)) in (1, 150)


@pytest.mark.parametrize("xp", [np, jax.numpy], ids=["numpy", "jax"])
def test_integer_columns_are_computed_as_floats(xp):
    np.testing.assert_allclose(parse_formula("x^-1 + x^7")({"x": np.array([2000])}, xp), 2000.0**7, rtol=1e-6)


COLUMNS = ["time (s)", "2theta", "dose [µM]", "Temp-C", "flow rate", "e", "max", "y"]
EQUATIONS = {
    "y = a*time + b*time_s + c*time (s)": ("y", ("a", "time (s)", "b", "c")),
    "a*2theta": ("y", ("a", "2theta")),
    "f(dose) = a/dose_\u03bcM": ("y", ("a", "dose [µM]")),
    "Temp-C = a*flow rate": ("Temp-C", ("a", "flow rate")),
    "log('Temp-C') ~ a*`flow rate` + b*\"dose [µM]\"": ("Temp-C", ("a", "flow rate", "b", "dose [µM]")),
    "max(y, 0) = min + gamma*e*max": ("y", ("min", "gamma", "e", "max")),
    "flow_rate(time) = a*time": ("flow rate", ("a", "time (s)")),
    "=a*time": ("y", ("a", "time (s)")),
}


@pytest.mark.parametrize("text", EQUATIONS)
def test_columns_by_any_spelling(text):
    target, model = parse_equation(text, COLUMNS)
    assert (*target.names, model.names) == EQUATIONS[text]


@pytest.mark.parametrize(
    ("text", "meant"),
    [("a*X^2 + b*x", "x"), ("a*X + b", "x"), ("a*x^2 + bx", "b*x"), ("a*exp(-k1x)", "k1*x"), ("a*lnx", "ln(x)")],
)
def test_a_misspelled_column_is_no_parameter(text, meant):
    with pytest.raises(InputError) as error:
        parse_equation(text, ["x", "y"])
    assert f"is not the column x; expected {meant};" in str(error.value)


@pytest.mark.parametrize(
    ("text", "declared", "name"),
    [
        ("sin(2*pi/X*x)", (), "X"),
        ("exp(-(x - mx)^2/(2*sx^2))", (), "sx"),
        ("Y*x/(K + x)", (), "Y"),
        ("Vmax*x + x0", (), "Vmax"),
        ("X*x", ("X",), "X"),
        ("p/(1 + e*cos(x))", ("e",), "e"),
        ("d + (a - d)/(1 + (x/c)^b)^e", (), "e"),
    ],
)
def test_parameters_that_resemble_a_column_or_a_constant(text, declared, name):
    assert name in parse_equation(text, ["x", "y"], parameters=declared)[1].names


@pytest.mark.parametrize(("column", "name"), [("0", "y0"), ("10 (nM)", "k10"), ("0.5", "c0_5"), ("2", "a12")])
def test_a_parameter_may_end_in_the_digits_that_name_a_column(column, name):
    assert name in parse_equation(f"'5' = {name} + a*exp(-k*time)", ["time", column, "5"])[1].names


def test_random_text_has_a_value_or_raises_input_error():
    pieces = [*"xxxaabe12.,+-*/^()()[]|='\" ²⁻√π\0é٣½", "1e308", "np.", "time (s)", "**", *(f"{f}(" for f in FUNCTIONS)]
    weights = [0.1 if len(piece) > 2 and piece.endswith("(") else 1 for piece in pieces]
    draw = random.Random(0)
    accepted = 0
    for _ in range(4000):
        text = draw.choice(["", "a*x"]) + "".join(draw.choices(pieces, weights, k=draw.randint(1, 7)))
        try:
            _, model = parse_equation(text, ["x", "time (s)"])
        except InputError:
            continue
        with np.errstate(all="ignore"):
            assert model(dict.fromkeys(model.names, X), np).shape == X.shape
        accepted += 1
    assert accepted > 20
