"""Seeded random problems with many local minima: spectra, sums of sinusoids, and equivalent circuits."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from scipy import special


class Problem(NamedTuple):
    """One model as a function and as a formula, data, and the parameters that made them.

    `reading_errors` says how far off the centers and frequencies may be if they are read from a plot of the data.
    """

    function: Callable[..., np.ndarray]
    formula: str
    x: np.ndarray
    y: np.ndarray
    sigma: np.ndarray | None
    true: dict[str, float]
    reading_errors: dict[str, float]


def _problem(formula, true, x, noisy, reading_errors, is_relative=False) -> Problem:
    """The function converts its input to an array, as many do, so that the fit cannot see its formula."""
    code = compile(formula.replace("^", "**"), "model", "eval")
    names = list(true)
    known = {"exp": np.exp, "sin": np.sin, "pi": np.pi, "voigt": _voigt}

    def function(x, *values):
        return eval(code, known | {"x": np.asarray(x)} | dict(zip(names, values, strict=True)))

    y = noisy(function(x, *true.values()))
    return Problem(function, formula, x, y, np.abs(y) if is_relative else None, true, reading_errors)


def _voigt(x, area, center, sigma, gamma):
    return area * special.voigt_profile(x - center, sigma, gamma)


def spectrum(seed: int) -> Problem:
    """One to six peaks of one shape, 2.5 mean widths or more apart, on a constant, a slope or a decay.

    Heights are 10 to 200 times the noise; the axis has any unit and origin, and 200 to 2,000 points.
    """
    random = np.random.default_rng([1, seed])
    count = 1 + seed % 6
    unit = 10 ** random.uniform(-2, 3)
    height = 10 ** random.uniform(-2, 4)
    origin = unit * random.choice([0, 0, 1, 4])
    x = origin + unit * np.linspace(0, 1, int(200 * 10 ** random.random()))
    while True:
        centers = np.sort(random.uniform(0.08, 0.92, count))
        widths = 0.006 * 7 ** random.random(count)
        if np.all(np.diff(centers) > 1.25 * (widths[1:] + widths[:-1])):
            break
    shape = random.choice(["gaussian", "lorentzian", "voigt"], p=[0.5, 0.4, 0.1])
    terms = []
    true = {}
    sign = random.choice([1, -1], p=[0.8, 0.2])
    for i, (center, width) in enumerate(zip(origin + unit * centers, unit * widths, strict=True), 1):
        true |= {f"a{i}": sign * height * random.uniform(0.2, 1), f"m{i}": center, f"s{i}": width}
        if shape == "voigt":
            true |= {f"a{i}": true[f"a{i}"] * 3 * width, f"s{i}": 0.7 * width, f"g{i}": 0.5 * width}
            terms.append(f"voigt(x, a{i}, m{i}, s{i}, g{i})")
        elif shape == "gaussian":
            terms.append(f"a{i}*exp(-(x-m{i})^2/(2*s{i}^2))")
        else:
            terms.append(f"a{i}/(1+((x-m{i})/s{i})^2)")
    background = random.integers(3)
    terms.append(["c", "b*x + c", f"b*exp(-(x-{origin:.17g})/t) + c"][background])
    true |= [{}, {"b": height * random.uniform(-1, 1) / unit}, {"b": height, "t": unit * random.uniform(0.2, 0.6)}][
        background
    ]
    true["c"] = height * random.uniform(0, 2)
    noise = height * 0.005 * 4 ** random.random()
    half_widths = {f"m{i}": unit * width / 2 for i, width in enumerate(widths, 1)}
    return _problem(" + ".join(terms), true, x, lambda y: y + noise * random.normal(size=len(y)), half_widths)


def sinusoids(seed: int) -> Problem:
    """Two sinusoids of 2 cycles up to 0.7 of the Nyquist frequency, at least one cycle apart; half at uneven times."""
    random = np.random.default_rng([2, seed])
    count = int(60 * 15 ** random.random())
    unit = 10 ** random.uniform(-3, 3)
    height = 10 ** random.uniform(-2, 3)
    x = unit * (np.sort(random.random(count)) if seed % 2 else np.linspace(0, 1, count))
    cycles = np.zeros(2)
    while np.ptp(cycles) < 1:
        cycles = 2 * (0.175 * count) ** random.random(2)
    form = random.integers(3)
    terms = []
    true = {}
    for i, f in enumerate(cycles / unit, 1):
        terms.append(f"a{i}*sin({[f'w{i}*x', f'2*pi*w{i}*x', f'2*pi*x/w{i}'][form]} + p{i})")
        true |= {f"a{i}": height * random.uniform(0.2, 1), f"w{i}": [2 * np.pi * f, f, 1 / f][form]}
        true[f"p{i}"] = random.uniform(-np.pi, np.pi)
    true["c"] = height * random.normal()
    noise = height * random.uniform(0.02, 0.2)
    quarter_cycles = {f"w{i}": true[f"w{i}"] / (4 * cycle_count) for i, cycle_count in enumerate(cycles, 1)}
    formula = " + ".join([*terms, "c"])
    return _problem(formula, true, x, lambda y: y + noise * random.normal(size=count), quarter_cycles)


def circuit(seed: int) -> Problem:
    """Two arcs, 1 to 3.5 decades apart, in series or nested, of capacitors or constant-phase elements; 1% of noise."""
    random = np.random.default_rng([3, seed])
    x = np.logspace(5, -2, 57)
    resistance = 10 ** random.uniform(-1, 5)
    first = 10 ** random.uniform(-5, -3)
    times = [first, first * 10 ** random.uniform(1, 3.5)]
    is_nested = seed % 2
    has_exponents = seed // 2 % 2
    true = {"R0": resistance * 10 ** random.uniform(-2, 0)}
    admittances = []
    for i, time in enumerate(times, 1):
        exponent = random.uniform(0.7, 0.98) if has_exponents else 1
        true[f"R{i}"] = resistance * 10 ** random.uniform(-0.5, 0.5)
        true[f"C{i}"] = time**exponent / true[f"R{i}"]
        true |= {f"n{i}": exponent} if has_exponents else {}
        admittances.append(f"C{i}*(2j*pi*x)^n{i}" if has_exponents else f"2j*pi*x*C{i}")
    one, two = admittances
    formula = (
        f"R0 + 1/({one} + 1/(R1 + 1/(1/R2 + {two})))" if is_nested else f"R0 + R1/(1 + R1*{one}) + R2/(1 + R2*{two})"
    )
    noise = 0.01 * (random.normal(size=57) + 1j * random.normal(size=57))
    return _problem(formula, true, x, lambda z: z * (1 + noise), reading_errors={}, is_relative=True)


FAMILIES = {"spectra": spectrum, "sinusoids": sinusoids, "circuits": circuit}
