"""The directions that Newton's method leaves out where each long step needs a new Hessian by finite differences."""

import numpy as np

from ..problem.active_set import variable_sizes_of
from ..settling import value_scale
from .spectral import Model
from .step import Iterate

__all__ = ["without_idle_directions"]

# These three are relative to the value, of which a certificate neglects 1e-6.
_MAX_LEVEL_RISE = 1e-5  # over a variable's size; on e⁻ˣ that is x² times the remaining gain
_MAX_EDGE_GAIN = 1e-8  # of Newton's step
_MAX_NOISE_GAIN = 1e-12  # which the errors of a gradient promise along a symmetry

_MAX_FLAT_CURVATURE = 1e-7  # of the largest one; second differences have errors of this size
_MIN_EDGE_STEP = 1e-2  # of a variable's size; on e⁻ˣ Newton's step is 1/x of it, and toward a minimum far less


def without_idle_directions(model: Model, current: Iterate) -> tuple[Model, bool]:
    """Return a model that stays put along the eigenvectors on which it is level, as on a symmetry or at an edge.

    Newton's steps along them are long, and gain nothing. Also return whether there are any.
    """
    relative_moves = model.eigenvectors / (model.scale * variable_sizes_of(current.x))[:, None]
    lengths = 1 / np.abs(relative_moves).max(axis=0)  # at which some variable has moved by its size
    curvatures = np.abs(model.eigenvalues)
    magnitude = value_scale([current.first_value, current.value])

    is_level = curvatures * lengths**2 <= _MAX_LEVEL_RISE * magnitude
    is_flat = is_level | (curvatures <= _MAX_FLAT_CURVATURE * curvatures.max())

    # An ill-conditioned minimum is flat too, but its step is short and gains more than noise.
    steps = np.abs(model.gradient_coordinates) / np.maximum(curvatures, model.eigenvalue_error)
    gains = steps * np.abs(model.gradient_coordinates)
    is_edge = is_level & (steps >= _MIN_EDGE_STEP * lengths) & (gains <= _MAX_EDGE_GAIN * magnitude)
    is_idle = is_edge | (is_flat & (gains <= _MAX_NOISE_GAIN * magnitude))

    eigenvalues = np.where(is_idle, curvatures.max(), model.eigenvalues)
    order = np.argsort(eigenvalues)
    restricted = model._replace(
        eigenvalues=eigenvalues[order],
        eigenvectors=model.eigenvectors[:, order],
        gradient_coordinates=np.where(is_idle, 0, model.gradient_coordinates)[order],
    )
    return restricted, bool(is_idle.any())
