"""The parameters of NumPyro programs: their constraints, and programs that run with given values."""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from ..core.compilation.compiling import jit_run_once
from .choices import Site, load_numpyro
from .expected_loss import Traced
from .objectives import Program

__all__ = [
    "Constraints", "Parameters", "call_once", "constrain", "constrain_all", "constrain_once", "unconstrain",
    "with_params",
]  # fmt: skip

Parameters = dict[str, PyTree]
"""The values of a program's `numpyro.param` sites, by name."""

Constraints = dict[str, PyTree]
"""NumPyro's constraint of each parameter, or None."""


@jit_run_once
def call_once(function: Traced, *args: PyTree) -> PyTree:
    return function(*args)


def unconstrain(value: PyTree, constraint: PyTree) -> PyTree:
    value = jax.tree.map(lambda leaf: 1.0 * jnp.asarray(leaf), value)  # integers become floats
    return value if constraint is None else load_numpyro().distributions.biject_to(constraint).inv(value)


def constrain(value: PyTree, constraint: PyTree) -> PyTree:
    return value if constraint is None else load_numpyro().distributions.biject_to(constraint)(value)


def constrain_all(x: Parameters, constraints: Constraints) -> Parameters:
    return {name: constrain(value, constraints[name]) for name, value in x.items()}


def constrain_once(x: Parameters, constraints: Constraints) -> Parameters:
    """Apply the constraints in one program, which compiles far sooner than its single operations."""
    return call_once(Traced(lambda x: constrain_all(x, constraints), x), x)


def with_params(program: Program, params: Parameters) -> Program:
    """Make the program's `numpyro.param` statements return these values."""

    def look_up(site: Site) -> PyTree:
        return params.get(site["name"]) if site["type"] == "param" else None

    return load_numpyro().handlers.substitute(program, substitute_fn=look_up)
