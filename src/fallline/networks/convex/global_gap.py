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
from ...core.models.entry import takes_modules
from ...core.results._outcome import Outcome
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
class GlobalGap(Outcome):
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


@takes_modules("model", form="layers")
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
    """Bound how far a ReLU network's objective is above the global minimum, or search for a unit that lowers it.

    The objective is Σ loss + (β/2) ‖all weights and biases‖². The activation pattern of a hidden unit says on which
    examples the unit is active. If all possible patterns can be listed, the result has a proved lower bound. Otherwise
    a local search looks for a useful further unit.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model with one hidden layer of ReLUs and one output, or a list
      of `(weights, bias)`.
    - `x`, `y`: the training examples, one in each row, and their targets.
    - `penalty`: the weight β.
    - `loss`: "squares" for (f − y)²/2; "hinge" or "logistic" for targets 1 and −1, or 1 and 0.
    - `patterns`: "all" demands the proof. A number asks for the search instead, from that many random units. By default
      there is a proof if there are at most 10,000 patterns.
    - `key`: a JAX PRNG key or an integer seed, for the search.

    **Raises:** `InputError` for other kinds of networks, and for `patterns="all"` if there are more than 10,000
    patterns. The message then states their number.
    """
    check_positive("penalty", penalty)
    check_patterns(patterns)
    rng = generator(key, "global_gap")

    with jax.enable_x64(True):
        examples, targets = read_inputs_and_targets(x, y, loss)
    _, network = read_two_layer_network(model, examples[0])
    rows = examples.reshape(len(examples), -1)

    design_matrix = network.make_design_matrix(rows)

    # A proof needs all activation patterns. Without them, a better unit is searched for from random starts.
    wants_proof = patterns == "all" or (patterns == "auto" and count_patterns(design_matrix) <= _MAX_LISTED_PATTERNS)
    all_patterns = list_patterns(design_matrix, _MAX_LISTED_PATTERNS) if wants_proof else None
    start_count = _DEFAULT_SEARCH_STARTS if isinstance(patterns, str) else int(patterns)
    nbytes = _BYTES_PER_SEARCH_ENTRY * start_count * sum(design_matrix.shape)
    check_fits_in_memory("patterns", start_count, nbytes, "search from fewer units")

    with jax.enable_x64(True):
        return compute_value_and_dual_bound(
            network, rows, targets, float(penalty), loss, all_patterns, start_count, rng
        )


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

    Let X be the inputs, ℓ the loss, β the `penalty`, and ν = −ℓ′ at the network's predictions. A new hidden unit lowers
    the loss at a rate of at most

        κ = max |νᵀ max(X u, 0)|  over all weight vectors u of norm 1.

    The bound is the dual objective at the best multiple t ν with |t| κ ≤ β. The result also has κ/β, as `strength`. If
    that ratio exceeds 1, a new unit lowers the objective. JAX must be set to float64.

    **Arguments:**
    - `rows`: the inputs, one example in each row. X is this matrix, with a column of ones if the units have biases.
    - `all_patterns`: all activation patterns on X. If it is None, there is no bound, and a local search estimates κ.
    - `num_starts`: the number of random starts of that search, in addition to the network's units.
    """
    X = network.make_design_matrix(rows)
    value, _ = evaluate_objective_and_score(network, rows, y, penalty, loss)
    nonzero_units = network.hidden_weights[np.any(network.hidden_weights != 0, axis=1)]

    # The hinge loss has no unique derivative at its kink. Each tolerance for "on the kink" gives another candidate ν.
    nu = -np.asarray(evaluate_loss_derivatives(loss, network(X), y))
    if loss == "hinge":
        nu_candidates = [_choose_hinge_dual(network, X, y, nu, penalty, tolerance) for tolerance in _KINK_TOLERANCES]
    else:
        nu_candidates = [nu]

    if all_patterns is None:
        starts = np.concatenate([nonzero_units, rng.standard_normal((num_starts, X.shape[1]))])
        _, signed_kappa_estimate = _find_strongest_unit(X, nu_candidates[0], starts)
        return GlobalGap(value, bound=None, strength=abs(float(signed_kappa_estimate)) / penalty)

    # Each candidate gives a valid bound, and the tightest bound is returned.
    _, has_output_bias = network.has_biases
    results = []
    for candidate in nu_candidates:
        kappa = _maximize_response(X, candidate, all_patterns, nonzero_units)
        bound = _evaluate_dual_bound(candidate, y, kappa, penalty, loss, has_offset=has_output_bias)
        results.append(GlobalGap(value, bound, strength=kappa / penalty))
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
    """Maximize |νᵀ max(X u, 0)| over all vectors u of norm 1, for a given vector ν with an entry for each row of X.

    Each row d of `patterns` defines a cone: the vectors u for which X u ≥ 0 holds exactly where d is True. These cones
    cover all u. On one cone, νᵀ max(X u, 0) = gᵀu with g = Xᵀ(d ∘ ν). So the maximum on that cone is the length of the
    projection of g or −g onto the cone.

    The rows of `known_units` are vectors u that give an initial lower bound, which lets cones be skipped.
    """
    known_values = np.abs(nu @ np.maximum(X @ known_units.T, 0)) / np.linalg.norm(known_units, axis=1)
    maximum = float(np.max(known_values, initial=0))

    # A projection is no longer than the gradient, so the cones with short gradients can be skipped.
    gradients = (patterns * nu) @ X
    gradient_norms = np.linalg.norm(gradients, axis=1)
    for i in np.argsort(-gradient_norms):
        if gradient_norms[i] <= maximum:
            break
        normals = (np.where(patterns[i], 1, -1)[:, None] * X).T  # The cone is the set of u with normalsᵀ u ≥ 0.
        for sign in (1, -1):
            # By Moreau's decomposition, the projection of a vector v onto the cone has the length min ‖normals a + v‖
            # over a ≥ 0. Here v is ±g, scaled to norm 1.
            try:
                _, relative_length = nnls(normals, -sign * gradients[i] / gradient_norms[i])
            except RuntimeError:
                # The solver ran out of iterations. The whole length of the gradient is a safe upper bound.
                relative_length = 1.0
            maximum = max(maximum, float(relative_length * gradient_norms[i]))
    return maximum


def _choose_hinge_dual(
    network: TwoLayerNetwork, design_matrix: np.ndarray, y: np.ndarray, nu: np.ndarray, penalty: float, tolerance: float
) -> np.ndarray:
    """Choose the dual variables of the examples that lie on the kink of the hinge loss.

    The dual variable ν_k is the negative derivative of the loss at example k. On the kink, where the margin y_k f(x_k)
    is within `tolerance` of 1, the derivative is not unique:

        ν_k = t_k y_k  for any t_k in [0, 1].

    The t_k are chosen to come nearest to the stationarity condition νᵀJ = ∇penalty, where J is the Jacobian of the
    predictions by the weights. Each row of `design_matrix` is one input x_k. Return `nu` with these entries replaced.
    """
    on_kink = np.flatnonzero(np.abs(y * network(design_matrix) - 1) <= tolerance)
    if not len(on_kink):
        return nu
    nu = nu.copy()
    nu[on_kink] = 0

    # Minimize ‖t @ kink_jacobian − residual‖² over 0 ≤ t ≤ 1. The solver takes this in the form ½ tᵀKt − cᵀt.
    jacobian, penalty_gradient = _stationarity_conditions(network, design_matrix, penalty)
    residual = penalty_gradient - nu @ jacobian
    kink_jacobian = y[on_kink, None] * jacobian[on_kink]
    K = kink_jacobian @ kink_jacobian.T
    c = kink_jacobian @ residual
    t, _ = bounded_quadratic(K, c, lower=0.0, upper=1.0)
    nu[on_kink] = y[on_kink] * t
    return nu


def _stationarity_conditions(
    network: TwoLayerNetwork, design_matrix: np.ndarray, penalty: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the Jacobian J of a network's predictions and the gradient g of its weight penalty.

    A stationary network satisfies θᵀJ + g = 0, where θ_i is the derivative of the loss with respect to prediction i.

    J has a row for each example, that is, for each row of `design_matrix`. Its columns are the directions in which the
    hidden weights and the output bias can move smoothly. The output weights are held fixed.
    """
    example_count = len(design_matrix)
    example_norms = np.linalg.norm(design_matrix, axis=1)

    # The empty blocks let the concatenation work for a network without units.
    jacobians = [np.zeros((example_count, 0))]
    penalty_gradients = [np.zeros(0)]

    for unit_weights, output_weight in zip(network.hidden_weights, network.output_weights, strict=True):
        preactivations = design_matrix @ unit_weights
        is_active = preactivations > 0
        weight_jacobian = output_weight * is_active[:, None] * design_matrix

        # An example with a preactivation near 0 lies on the ReLU's kink. The weights move smoothly only in directions
        # that are orthogonal to all such examples.
        on_kink = np.abs(preactivations) <= _BOUNDARY_TOLERANCE * example_norms * np.linalg.norm(unit_weights)
        directions = null_space(design_matrix[on_kink]) if on_kink.any() else np.eye(len(unit_weights))
        jacobians.append(weight_jacobian @ directions)
        penalty_gradients.append(penalty * unit_weights @ directions)

    _, has_output_bias = network.has_biases  # (hidden layer, output)
    if has_output_bias:
        jacobians.append(np.ones((example_count, 1)))  # pyright: ignore[reportArgumentType]
        penalty_gradients.append(np.full(1, penalty * network.output_bias))
    return np.concatenate(jacobians, axis=1), np.concatenate(penalty_gradients)
