"""How far is a network with one hidden layer of ReLUs from the best one of any width?

Let f be the network, β the penalty on its weights, and ν = −ℓ'(f(X)), for squares the residuals y − f(X). A further
unit u with ‖u‖ = 1 lowers the loss at the rate |νᵀ max(Xu, 0)|, and costs β. So with

    κ(ν) = max over ‖u‖ ≤ 1 of |νᵀ max(Xu, 0)|

f can be improved by a further unit if κ > β. And the dual of the convex program bounds the value of every network:

    value ≥ D(tν) = −Σ ℓ*(−tν) − (Σ tν)²/(2β),   where |t| κ(ν) ≤ β; the last term is for the output's own number c

κ is a maximum over the cones on which the activation pattern is constant: there it is the length of the projection of
±Xᵀ(d ∘ ν), a nonnegative least squares problem. With all patterns κ is exact. With some of them it is too small, and D
would be no bound. Then a search for a stronger unit is all that can be said.

Source: M. Pilanci and T. Ergen, *Neural Networks are Convex Regularizers*, ICML 2020 (arXiv 2002.10553), for the dual.
"""

from __future__ import annotations

import dataclasses

import jax
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Bool, Float, PyTree
from scipy.linalg import null_space
from scipy.optimize import nnls

from ...core.arrays.memory import check_fits_in_memory
from ...core.errors import check_positive
from ...parts.bounded_quadratic import bounded_quadratic
from ...parts.generators import generator
from ..unit_response import strongest_unit
from .activation_patterns import count_patterns, list_patterns
from .convex_losses import evaluate_dual_terms, evaluate_loss_derivatives
from .two_layers import (
    TwoLayerNetwork,
    check_patterns,
    evaluate_objective_and_score,
    read_inputs_and_targets,
    read_two_layer_network,
)

__all__ = ["GlobalGap", "compute_value_and_dual_bound", "global_gap"]

_MAX_LISTED_PATTERNS = 10_000  # a proof may solve two least squares problems for each
_DEFAULT_SEARCH_STARTS = 200
_KINK_TOLERANCES = (1e-3, 1e-2, 1e-1)  # margins this close to 1 count as on the hinge's kink; each gives a bound
_BOUNDARY_TOLERANCE = 1e-3  # an example with a smaller cosine to a unit counts as on that unit's boundary
_MIN_USEFUL_STRENGTH = 1.01  # a unit whose response is above this multiple of the penalty is worth adding
_BYTES_PER_SEARCH_ENTRY = 32.0  # a few arrays of float64 for each start

_find_strongest_unit = jax.jit(strongest_unit)


@dataclasses.dataclass(frozen=True, eq=False)
class GlobalGap:
    """What is known about better networks.

    `value`: Σ ℓ + β/2 times the squares of all weights; `bound`: no network of any width has less, or None where
    nothing is proved; `strength`: κ/β, the response of the strongest unit that was found in units of the penalty:
    above 1, adding it lowers the value.
    """

    value: float
    bound: float | None
    strength: float

    @property
    def gap(self) -> float:
        """How much lower another network's value can be; infinite where nothing is proved."""
        return float("inf") if self.bound is None else self.value - self.bound

    def __str__(self) -> str:
        if self.bound is not None:
            fraction = self.gap / self.value if self.value else 0.0
            verdict = f"no network has less than {self.bound:.6g}: at most {fraction:.2g} of it to gain"
        elif self.strength > _MIN_USEFUL_STRENGTH:
            verdict = f"a further unit lowers it: its response is {self.strength:.3g} × the penalty"
        else:
            verdict = f"no better unit found ({self.strength:.3g} × the penalty), which proves nothing"
        return f"value {self.value:.6g}; {verdict}"


def global_gap(
    model: PyTree,
    x: npt.ArrayLike,
    y: npt.ArrayLike,
    *,
    penalty: float = 0.1,
    loss: str = "squares",
    patterns: str | int = "auto",
    key: Array | int = 0,
) -> GlobalGap:
    """Prove how good a network is, where its activation patterns can be listed; else look for a better unit.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model with one hidden layer of ReLUs and one output, or a list
      of `(weights, bias)`.
    - `x`, `y`: the examples it was trained on, one in each row, and their targets.
    - `penalty`: β, with which half the squares of all weights and biases are added to the sum of the losses.
    - `loss`: "squares" for (f − y)²/2; "hinge" or "logistic" for targets 1 and −1, or 1 and 0.
    - `patterns`: "all" requires the proof; a number, for a search from so many units. By default there is a proof if
      there are at most 10,000 patterns.
    - `key`: a JAX PRNG key or an integer seed, for the search.

    **Raises:** `InputError` for other networks, and for "all" where there are more than 10,000: with their number.
    """
    check_positive("penalty", penalty)
    check_patterns(patterns)
    rng = generator(key, "global_gap")

    with jax.enable_x64(True):
        examples, targets = read_inputs_and_targets(x, y, loss)
    _, network = read_two_layer_network(model, examples[0])
    rows = examples.reshape(len(examples), -1)

    # These are the inputs of the hidden units: the rows, with a column of ones if the units have biases.
    columns = network.make_design_matrix(rows)

    # A proof needs all activation patterns. Without them, a better unit is searched for from random starts.
    lists_patterns = patterns == "all" or (patterns == "auto" and count_patterns(columns) <= _MAX_LISTED_PATTERNS)
    all_patterns = list_patterns(columns, _MAX_LISTED_PATTERNS) if lists_patterns else None
    starts = _DEFAULT_SEARCH_STARTS if isinstance(patterns, str) else int(patterns)
    nbytes = _BYTES_PER_SEARCH_ENTRY * starts * sum(columns.shape)
    check_fits_in_memory("patterns", starts, nbytes, "search from fewer units")

    with jax.enable_x64(True):
        return compute_value_and_dual_bound(network, rows, targets, float(penalty), loss, all_patterns, starts, rng)


def compute_value_and_dual_bound(
    network: TwoLayerNetwork,
    rows: Float[np.ndarray, "n d"],
    y: Float[np.ndarray, " n"],
    penalty: float,
    loss: str,
    all_patterns: Bool[np.ndarray, "p n"] | None,
    num_starts: int,
    rng: np.random.Generator,
) -> GlobalGap:
    """Return a network's objective value, and a dual lower bound for all networks with one hidden ReLU layer.

    The dual variables ν are the negative derivatives of the loss. A hidden unit u of norm 1 has the response

        |νᵀ max(X u, 0)|,

    and adding that unit lowers the objective if its response exceeds `penalty`. The bound needs the largest response of
    any unit. The result's `strength` is that response divided by `penalty`. JAX must be set to float64.

    **Arguments:**
    - `all_patterns`: all activation patterns on the inputs `rows`. If it is None, there is no bound, and a local search
      estimates the largest response.
    - `num_starts`: the number of random starts of that search, in addition to the network's units.
    """
    X = network.make_design_matrix(rows)
    value, _ = evaluate_objective_and_score(network, rows, y, penalty, loss)
    nonzero_units = network.units[np.any(network.units != 0, axis=1)]

    # The hinge loss has no unique derivative at its kink, so there are several candidates for ν.
    nu = -np.asarray(evaluate_loss_derivatives(loss, network(X), y))
    if loss == "hinge":
        nu_candidates = [_choose_hinge_dual(network, X, y, nu, penalty, tolerance) for tolerance in _KINK_TOLERANCES]
    else:
        nu_candidates = [nu]

    if all_patterns is None:
        starts = np.concatenate([nonzero_units, rng.standard_normal((num_starts, X.shape[1]))])
        _, response = _find_strongest_unit(X, nu_candidates[0], starts)
        return GlobalGap(value, bound=None, strength=abs(float(response)) / penalty)

    # Each candidate gives a valid bound, and the tightest bound is returned.
    _, has_output_bias = network.has_biases
    results = []
    for candidate in nu_candidates:
        max_response = _maximize_response(X, candidate, all_patterns, nonzero_units)
        bound = _evaluate_dual_bound(candidate, y, max_response, penalty, loss, has_offset=has_output_bias)
        results.append(GlobalGap(value, bound, strength=max_response / penalty))
    return min(results, key=lambda result: result.gap)


def _evaluate_dual_bound(
    nu: np.ndarray, y: np.ndarray, max_response: float, penalty: float, loss: str, has_offset: bool
) -> float:
    """Evaluate the dual objective at the best feasible multiple t ν, which bounds every network's value from below.

    t ν is feasible if |t| times `max_response`, the largest response of a unit to ν, is at most the penalty.
    """
    max_t = penalty / max_response if max_response else np.inf
    offset_term = np.sum(nu) ** 2 / penalty if has_offset else 0.0
    if loss == "squares":
        # The objective is a parabola in t.
        curvature = nu @ nu + offset_term
        t = float(np.clip(nu @ y / curvature, -max_t, max_t)) if curvature else 0.0
    else:
        t = min(1.0, max_t)
    return float(np.sum(np.asarray(evaluate_dual_terms(loss, t * nu, y)))) - float(t**2 * offset_term / 2)


def _maximize_response(X: np.ndarray, nu: np.ndarray, patterns: np.ndarray, known_units: np.ndarray) -> float:
    """Compute the largest response |νᵀ max(X u, 0)| of any unit u of norm 1, given all activation `patterns`.

    On the cone of the units with the pattern d the response is linear, with the gradient ±Xᵀ(d ∘ ν). Its maximum there
    is the length of that gradient's projection on the cone. The `known_units` only give an initial lower bound, which
    lets cones be skipped.
    """
    known_responses = np.abs(nu @ np.maximum(X @ known_units.T, 0)) / np.linalg.norm(known_units, axis=1)
    max_response = float(np.max(known_responses, initial=0))

    # A projection is no longer than the gradient, so the cones with short gradients can be skipped.
    gradients = (patterns * nu) @ X
    gradient_norms = np.linalg.norm(gradients, axis=1)
    for i in np.argsort(-gradient_norms):
        if gradient_norms[i] <= max_response:
            break
        inward_normals = (np.where(patterns[i], 1, -1)[:, None] * X).T
        for sign in (1, -1):
            try:
                # By Moreau's decomposition, the projection's length is the distance from the polar cone, which the
                # outward normals span. The gradient is normalized for the solve.
                _, distance = nnls(inward_normals, -sign * gradients[i] / gradient_norms[i])
            except RuntimeError:
                # The solver ran out of iterations. The whole length of the gradient is a safe upper bound.
                distance = 1.0
            max_response = max(max_response, float(distance * gradient_norms[i]))
    return max_response


def _choose_hinge_dual(
    network: TwoLayerNetwork, design_matrix: np.ndarray, y: np.ndarray, nu: np.ndarray, penalty: float, tolerance: float
) -> np.ndarray:
    """Return a copy of the dual variables `nu` that is chosen anew for the examples on the kink of the hinge loss.

    An example is on the kink if its margin y f(x) is within `tolerance` of 1. Its ν may then be any t y with t in [0,
    1]. The t are chosen to come nearest to the stationarity condition νᵀJ = ∇penalty, where J is the Jacobian of the
    predictions by the weights. `design_matrix` are the inputs of the hidden units.
    """
    on_kink = np.flatnonzero(np.abs(y * network(design_matrix) - 1) <= tolerance)
    if not len(on_kink):
        return nu
    nu = nu.copy()
    nu[on_kink] = 0

    # Minimize ‖t @ kink_jacobian − residual‖² over 0 ≤ t ≤ 1, as a quadratic program in t.
    jacobian, penalty_gradient = _stationarity_conditions(network, design_matrix, penalty)
    residual = penalty_gradient - nu @ jacobian
    kink_jacobian = y[on_kink, None] * jacobian[on_kink]
    t, _ = bounded_quadratic(kink_jacobian @ kink_jacobian.T, kink_jacobian @ residual, 0.0, 1.0)
    nu[on_kink] = y[on_kink] * t
    return nu


def _stationarity_conditions(
    network: TwoLayerNetwork, design_matrix: np.ndarray, penalty: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the Jacobian J of the predictions and the gradient g of the penalty; a stationary network has νᵀJ = g.

    Here ν are the negative derivatives of the loss. J has a row for each example, and a column for each direction in
    which a hidden unit's weights or the output's bias can move smoothly. `design_matrix` are the inputs of the hidden
    units.
    """
    example_count = len(design_matrix)
    example_norms = np.linalg.norm(design_matrix, axis=1)

    # The empty blocks let the concatenation work for a network without units.
    jacobians = [np.zeros((example_count, 0))]
    penalty_gradients = [np.zeros(0)]
    for unit, output_weight in zip(network.units, network.output_weights, strict=True):
        # The ReLU has a kink at the examples with a preactivation near 0. The unit is differentiable only in the
        # directions that keep them there.
        preactivations = design_matrix @ unit
        on_boundary = np.abs(preactivations) <= _BOUNDARY_TOLERANCE * example_norms * np.linalg.norm(unit)
        directions = null_space(design_matrix[on_boundary]) if on_boundary.any() else np.eye(len(unit))
        jacobians.append(output_weight * (preactivations > 0)[:, None] * design_matrix @ directions)
        penalty_gradients.append(penalty * unit @ directions)

    _, has_output_bias = network.has_biases
    if has_output_bias:
        jacobians.append(np.ones((example_count, 1)))
        penalty_gradients.append(np.full(1, penalty * network.output_bias))
    return np.concatenate(jacobians, axis=1), np.concatenate(penalty_gradients)
