"""Measurement operators: linear maps from a signal to its measurements, defined by their products with vectors.

    u = A x,   ⟨A x, v⟩ = ⟨x, A* v⟩

Signals and measurements can have any shape. `gain` is the mean eigenvalue of A*A, Σᵢ ‖aᵢ‖² / n. For every operator here
A*A / gain is the identity on average. Losses, initializations and steps are scaled by it, so that the same numbers work
for Gaussian rows, Fourier masks and sampled entries.

For a matrix given by its factors, `mv_product` measures L Rᵀ, and `backproject` gives products with E = A* v. Operators
that can do this without a dense matrix override both.
"""

from .arguments import as_indices, as_plain, check_bytes, check_shape
from .conversion import Lineax, as_operator
from .dense import Dense, gaussian_measurements
from .from_functions import FromFunctions, on_host
from .operator import Operator, Times, check_adjoint
from .transforms import CodedDiffraction, OversampledFourier, StructuredSensing, coded_diffraction, structured_sensing

__all__ = [
    "CodedDiffraction",
    "Dense",
    "FromFunctions",
    "Lineax",
    "Operator",
    "OversampledFourier",
    "StructuredSensing",
    "Times",
    "as_indices",
    "as_operator",
    "as_plain",
    "check_adjoint",
    "check_bytes",
    "check_shape",
    "coded_diffraction",
    "gaussian_measurements",
    "on_host",
    "structured_sensing",
]
