"""Standard peaks and edges in formulas. Each expands into a tree of elementary functions.

The arguments of the peaks are those of lmfit's line shapes, in the same order: the amplitude is the area.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from .formula_functions import Tree

__all__ = ["SHAPES", "find_voigt_width_names"]

_SQRT_2PI = math.sqrt(2 * math.pi)


def _gaussian(x: Tree, area: Tree, center: Tree, sigma: Tree) -> Tree:
    """Build area / (√(2π) σ) · exp(−½ ((x − center) / σ)²)."""
    exponent = ("*", -0.5, ("^", ("/", ("-", x, center), sigma), 2))
    return ("*", ("/", area, ("*", _SQRT_2PI, sigma)), ("exp", exponent))


def _lorentzian(x: Tree, area: Tree, center: Tree, gamma: Tree) -> Tree:
    """Build (area / π) γ / ((x − center)² + γ²)."""
    denominator = ("+", ("^", ("-", x, center), 2), ("^", gamma, 2))
    return ("/", ("*", ("/", area, math.pi), gamma), denominator)


def _voigt(x: Tree, area: Tree, center: Tree, sigma: Tree, gamma: Tree) -> Tree:
    """Build the convolution of a Gaussian of width σ with a Lorentzian of width γ."""
    width = ("*", math.sqrt(2), sigma)
    profile = ("voigt", ("/", ("-", x, center), width), ("/", gamma, width))
    return ("*", ("/", area, ("*", _SQRT_2PI, sigma)), profile)


def _step(x: Tree, height: Tree, center: Tree, width: Tree) -> Tree:
    """Build (height / 2) (1 + erf((x − center) / width))."""
    return ("*", ("/", height, 2), ("+", 1, ("erf", ("/", ("-", x, center), width))))


def _logistic(x: Tree, height: Tree, center: Tree, width: Tree) -> Tree:
    """Build height / (1 + exp(−(x − center) / width))."""
    return ("*", height, ("expit", ("/", ("-", x, center), width)))


SHAPES: dict[str, Callable[..., Tree]] = {
    "gaussian": _gaussian,
    "lorentzian": _lorentzian,
    "voigt": _voigt,
    "step": _step,
    "logistic": _logistic,
}
"""The tree of each shape as a function of the trees of its arguments."""


def find_voigt_width_names(tree: Tree) -> set[str]:
    """Return the names that are a width of a Voigt profile. For a negative one, the profile grows as exp(γ²/2σ²)."""
    match tree:
        case ("voigt", _, ("/", gamma, ("*", _, sigma))):
            return {width for width in (gamma, sigma) if isinstance(width, str)}
        case (_, *parts):
            return set[str]().union(*map(find_voigt_width_names, parts))
        case _:
            return set()
