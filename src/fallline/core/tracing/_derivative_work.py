"""What the derivatives of a traced program cost, counted in array entries. An entry takes about a nanosecond."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.extend.core as jex
from jaxtyping import Array, ArrayLike, PyTree

from ._traversal import array_type
from ._work import count_iterations, estimate_equation
from .smoothness import KinkMap

__all__ = ["DerivativeWork", "estimate_derivative_work"]

_MULTIPLICATIONS_PER_ENTRY = 32  # A matrix product makes so many in the time that a pass takes for one entry.
_ENTRIES_PER_OPERATION = 20  # Starting an operation takes as long as so many entries, which counts in long loops.
_ENTRIES_PER_FACTORIZATION = 500  # LAPACK is called anew for each direction, however small the matrix is.
_MIN_LINEAR_RATIO = 3  # of a pass and a tangent; from here on, blocks of products beat single ones
_CONTRACTIONS = ("dot_general", "conv_general_dilated")
_FACTORIZATIONS = ("cholesky", "eig", "eigh", "lu", "qr", "svd", "triangular_solve")


class DerivativeWork(NamedTuple):
    """The work of a program as a function of its variables.

    **Fields:**
    - `evaluation`: the work of one pass.
    - `tangent`: the work of each further direction in a block of derivatives. A block reads a matrix of data only once,
      so this is far less than a pass in a linear model. It also bounds the memory of a direction.
    - `multiplies_matrices`: whether a matrix that varies is multiplied by another array that varies, as in a network,
      or is factorized. Such a model is hardly ever convex.
    - `has_norm`: whether the program takes the root of a sum, which may be a kink.
    - `lacks_forward_mode`: whether the program has a custom rule for reverse mode, as the adjoint of an ODE is.
    - `operations`: their number, with which the time to compile grows. The body of a loop counts once.
    """

    evaluation: float
    tangent: float
    multiplies_matrices: bool = False
    has_norm: bool = False
    lacks_forward_mode: bool = False
    operations: int = 0

    def plus(self, other: DerivativeWork) -> DerivativeWork:
        """Return the work of this program and another together."""
        return DerivativeWork(
            self.evaluation + other.evaluation,
            self.tangent + other.tangent,
            self.multiplies_matrices or other.multiplies_matrices,
            self.has_norm or other.has_norm,
            self.lacks_forward_mode or other.lacks_forward_mode,
            self.operations + other.operations,
        )

    @property
    def is_mostly_linear(self) -> bool:
        """Whether a pass spends most of its time on reading matrices of data, as in a regression."""
        return self.evaluation >= _MIN_LINEAR_RATIO * self.tangent


def estimate_derivative_work(function: Callable[[PyTree, Array], Array], data: PyTree, x: ArrayLike) -> DerivativeWork:
    """Trace `function(data, x)`, and estimate its work as a function of the array `x`."""
    program = jax.make_jaxpr(function)(data, x)
    input_varies = [False] * len(jax.tree.leaves(data)) + [True]
    return _estimate_program(KinkMap(program, input_varies))


def _estimate_program(program: KinkMap) -> DerivativeWork:
    """Add up the work of those equations of a program that depend on its variables."""
    evaluation = 0.0
    tangent = 0.0
    multiplies_matrices = False
    lacks_forward_mode = False
    operations = 0
    for eqn, site in program.sites.items():
        # The inner program of a scatter only says how to combine two numbers.
        bodies = [] if eqn.primitive.name.startswith("scatter") else site.inner_kink_maps
        parts = [_estimate_program(body) for body in bodies] or [_estimate_operation(eqn, program)]
        iterations = count_iterations(eqn)
        evaluation += iterations * sum(part.evaluation for part in parts)
        tangent += iterations * sum(part.tangent for part in parts)
        multiplies_matrices |= any(part.multiplies_matrices for part in parts)
        lacks_forward_mode |= eqn.primitive.name.startswith("custom_vjp")
        lacks_forward_mode |= any(part.lacks_forward_mode for part in parts)
        operations += sum(part.operations for part in parts)
    return DerivativeWork(evaluation, tangent, multiplies_matrices, program.has_norm, lacks_forward_mode, operations)


def _estimate_operation(eqn: jex.JaxprEqn, program: KinkMap) -> DerivativeWork:
    """Estimate the work of an equation without inner programs."""
    name = eqn.primitive.name
    varying_operands = {atom for atom in eqn.invars if isinstance(atom, jex.Var) and program.varies[atom]}
    entries = estimate_equation(eqn).entries
    arithmetic = _count_multiplications(eqn) / _MULTIPLICATIONS_PER_ENTRY

    tangent_entries = entries
    if name in _CONTRACTIONS:
        tangent_entries = max(array_type(atom).size for atom in (*varying_operands, *eqn.outvars))

    multiplies_variables = name in ("mul", *_CONTRACTIONS) and len(varying_operands) == 2
    if name in _FACTORIZATIONS:
        arithmetic += _ENTRIES_PER_FACTORIZATION
        multiplies_variables = any(atom is eqn.invars[0] for atom in varying_operands)
    return DerivativeWork(
        evaluation=_ENTRIES_PER_OPERATION + entries + arithmetic,
        tangent=tangent_entries + arithmetic,
        multiplies_matrices=multiplies_variables and any(array_type(atom).ndim > 1 for atom in varying_operands),
        operations=1,
    )


def _count_multiplications(eqn: jex.JaxprEqn) -> float:
    """Count the multiplications of a matrix product, a convolution or a factorization. Other equations get 0."""
    name = eqn.primitive.name
    if name == "dot_general":
        (contracted_axes, _), _ = eqn.params["dimension_numbers"]
        terms_per_result = math.prod(array_type(eqn.invars[0]).shape[axis] for axis in contracted_axes)
    elif name == "conv_general_dilated":
        kernel = array_type(eqn.invars[1])
        output_channels = kernel.shape[eqn.params["dimension_numbers"].rhs_spec[0]]
        terms_per_result = kernel.size / max(output_channels, 1)
    elif name in _FACTORIZATIONS:
        terms_per_result = min(array_type(eqn.invars[0]).shape[-2:])
    else:
        return 0.0
    return terms_per_result * max(array_type(result).size for result in eqn.outvars)
