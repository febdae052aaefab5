"""Power k-means: k-means through a sequence of smoother objectives with power means.

Solves min f_{−∞}(Θ) = Σᵢ minⱼ ‖xᵢ − θⱼ‖² through f_s(Θ) = Σᵢ M_s(‖xᵢ − θ₁‖², …, ‖xᵢ − θₖ‖²) with the power
mean M_s(y) = ((1/k) Σⱼ yⱼˢ)^{1/s}, which falls to the minimum as s → −∞. M_s is concave for s ≤ 1, so
its tangent majorizes it, and the majorizer's minimum is a weighted mean:

    w_ij ← ∂M_s/∂y_j = (1/k) D_ij^{s−1} ((1/k) Σ_l D_il^s)^{1/s−1},   D_ij = ‖xᵢ − θⱼ‖²
    θ_j ← Σᵢ w_ij xᵢ / Σᵢ w_ij
    s ← η s

| paper      | here                        |
|------------|-----------------------------|
| Θ          | `x`, of shape (k, d)        |
| s, s₀      | `s`, `s0`                   |
| η          | `eta`                       |
| f_s, f_{−∞} | `surrogate`, `value`       |

Source: J. Xu and K. Lange, *Power k-Means Clustering*, ICML 2019 (PMLR 97),
the power k-means algorithm.

Guarantee: at fixed s a step never raises f_s, and f_s falls with s, so f_s(Θ) falls along the whole
run; as s → −∞ f_s converges to f_{−∞} uniformly on compact sets. Centers stay in the convex hull of the
points. A step costs O(nkd), as Lloyd's does.

Departures: none in the updates. Where s ends and when to stop are our choices: s stops at `s_min`, and
the run ends when five steps in a row changed no assignment and s is at most −20 (or has reached an
`s_min` above that); earlier, an unchanged assignment may only mean that the centers have not parted yet.
Weights are computed and normalized as logarithms, because D^{s−1} overflows; a squared distance of 0
counts as the least normal number.

Use it where Lloyd's result depends on the initial centers. Its `x` is where annealing ended, next to the means of its
points: finish with `minimize(problem, solution.x, lloyd())`. In high dimension all D_ij are nearly equal: at s = −1 the
centers fall onto the mean of all points and part late, so that `s0` must be lower (in the claims' simulation −1 is as
good as any up to d = 50; at d = 100 it ends twice as far from the true clusters as −9). Pick it without labels, by the
k-means objective. In two dimensions Lloyd's algorithm with as many passes, spent on restarts, does as well.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int

from ..core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, is_traced
from ..core.running.stopping import StoppingRule
from ..parts.k_means import KMeans, evaluate_centers

__all__ = ["power_k_means"]

# A run ends after so many steps without a changed assignment, but only once s is this low. At a higher power the
# centers may not have parted yet.
_UNCHANGED_STEPS_TO_STOP = 5
_MAX_FINAL_POWER = -20.0


class PowerKMeansState(State):
    """The centers `x`, with the k-means objective `value` and its smooth version `surrogate` at the power `s`.

    With D_ij the squared distance of point i from center j, `log_ratios` is log(D_ij / minₗ D_il), and `log_means` is
    the logarithm of each row's power mean of these ratios. `unchanged_steps` in a row changed no label.
    """

    s: Float[Array, ""]
    surrogate: Float[Array, ""]
    log_ratios: Float[Array, "n k"]
    log_means: Float[Array, " n"]
    labels: Int[Array, " n"]
    unchanged_steps: Int[Array, ""]
    steps: Int[Array, ""]


class PowerKMeans(Solver):
    """The solver that `power_k_means` returns. Its fields are that function's arguments."""

    needs: ClassVar[frozenset[str]] = frozenset({"squared_distances"})

    s0: float
    eta: float
    anneal_every: int
    s_min: float

    def stopping(self) -> StoppingRule | None:
        """Use no test of the gradient, which is zero at every fixed point of Lloyd's algorithm."""
        return None

    def init(self, problem: Any, x: Float[Array, "k d"], *, key: Array | None) -> PowerKMeansState:
        """Evaluate the initial centers `x` at the first power."""
        s = jnp.asarray(self.s0, trees.real_dtype(x))
        evaluation = _evaluate(problem, x, s)
        zero = jnp.int32(0)
        return PowerKMeansState(
            **evaluation, calls=ONE_GRADIENT_CALL, unchanged_steps=zero, steps=zero, done=jnp.bool_(False)
        )

    def step(self, problem: Any, state: PowerKMeansState, *, key: Array | None) -> PowerKMeansState:
        """Move each center to a weighted mean of the points, and make the exponent s of the power mean more negative.

        The weight of point i for center j is ∂M_s/∂D_ij, where M_s is the power mean of the point's squared distances
        D_ij from all centers. The state caches the logarithms that this derivative needs. `state.x` holds the centers.
        """
        log_weights = log_power_mean_derivative(state.log_ratios, state.log_means, state.s)

        # The softmax over the points normalizes each center's weights to sum to 1.
        weights = jax.nn.softmax(log_weights, axis=0)
        centers = jnp.matmul(weights.T, problem.data, precision="highest").astype(state.x.dtype)

        # Every `anneal_every` steps, multiply the negative exponent by the factor `eta`, but do not go below `s_min`.
        steps = state.steps + 1
        more_negative_s = jnp.maximum(self.eta * state.s, self.s_min)
        s = jnp.where(steps % self.anneal_every == 0, more_negative_s, state.s)

        # Evaluate the new centers, which gives their labels and new cached logarithms. This counts as one gradient
        # call.
        evaluation = _evaluate(problem, centers, s)

        # Stop once no label has changed for several steps, and s is negative enough. At an s near 0, the centers may
        # not have separated yet.
        has_same_labels = jnp.all(evaluation["labels"] == state.labels)
        unchanged_steps = jnp.where(has_same_labels, state.unchanged_steps + 1, 0)
        has_settled = unchanged_steps >= _UNCHANGED_STEPS_TO_STOP
        is_annealed = s <= jnp.maximum(_MAX_FINAL_POWER, self.s_min)
        return PowerKMeansState(
            **evaluation,
            calls=state.calls + ONE_GRADIENT_CALL,
            unchanged_steps=unchanged_steps,
            steps=steps,
            done=has_settled & is_annealed,
        )


def _evaluate(problem: KMeans, centers: Float[Array, "k d"], s: Float[Array, ""]) -> dict[str, Any]:
    """Compute the fields of the state that depend on the centers and the exponent `s`, in one pass over the data.

    With D_ij the squared distance of point i from center j, `log_ratios` is log(D_ij / minₗ D_il), and `log_means` the
    logarithm of each point's power mean M_s of these ratios. `surrogate` is the smooth objective Σᵢ M_s(Dᵢ), and
    `value` the k-means objective.
    """
    k_means = evaluate_centers(problem, centers)
    squared_distances = k_means.squared_distances
    log_distances = jnp.log(jnp.maximum(squared_distances, jnp.finfo(squared_distances.dtype).tiny))

    # The weights of the next step depend only on ratios of distances. Taking them relative to the nearest center keeps
    # the rounding errors of the large weights from growing with |s|.
    log_nearest = jnp.min(log_distances, axis=1)
    log_ratios = log_distances - log_nearest[:, None]
    log_means = log_power_mean(log_ratios, s)
    return {
        "x": centers,
        "value": k_means.value,
        "gradient_norm": trees.norm(k_means.gradient),
        "s": s,
        "surrogate": jnp.sum(jnp.exp(log_nearest + log_means)),
        "log_ratios": log_ratios,
        "log_means": log_means,
        "labels": k_means.labels,
    }


def log_power_mean(log_y: Float[Array, "n k"], s: Float[Array, ""]) -> Float[Array, " n"]:
    """Return the logarithm of each row's power mean M_s(y) = ((1/k) Σ y^s)^(1/s), from the logarithms of y."""
    return (jax.nn.logsumexp(s * log_y, axis=1) - jnp.log(log_y.shape[1])) / s


def log_power_mean_derivative(
    log_y: Float[Array, "n k"], log_mean: Float[Array, " n"], s: Float[Array, ""]
) -> Float[Array, "n k"]:
    """Return the logarithm of the derivative of the power mean, ∂M_s/∂y = (1/k) (M_s / y)^(1 − s)."""
    return (1 - s) * (log_mean[:, None] - log_y) - jnp.log(log_y.shape[1])


def power_k_means(s0: float = -1.0, *, eta: float = 1.05, anneal_every: int = 1, s_min: float = -120.0) -> PowerKMeans:
    """Power k-means (Xu and Lange 2019) for a `KMeans` problem; `x0` holds the initial centers, of shape (k, d).

    **Arguments:**
    - `s0`: the first power, below 0: −1 in low dimension, −3 around d = 50, −9 to −18 above.
    - `eta`: η > 1, by which s is multiplied; a faster one is nearer to Lloyd's algorithm.
    - `anneal_every`: steps between two changes of s.
    - `s_min`: where s stops, at most `s0`; equal to it, s is fixed (at −1: k-harmonic means).

    A step is one pass over the data, counted as one gradient: the distances of the new centers give
    their value, gradient and surrogate, and the next update. The run ends by the method's own test.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range.

    **Example:** Three clusters around 0, 5 and 10, with all initial centers in the first one.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> noise = np.random.default_rng(0).normal(0, 0.3, (300, 1))
    >>> points = np.repeat([[0.0], [5.0], [10.0]], 100, axis=0) + noise
    >>> solution = fl.minimize(fl.clustering.KMeans(points), points[:3], fl.clustering.power_k_means())
    >>> print(sorted(round(float(center)) for center in solution.x[:, 0]))
    [0, 5, 10]
    ```
    """
    for name, power in {"s0": s0, "s_min": s_min}.items():
        _check_between(name, power, -math.inf, 0.0)
    _check_between("eta", eta, 1.0, math.inf)
    check_count("anneal_every", anneal_every, 1)
    if not is_traced((s0, s_min)) and s_min > s0:
        raise InputError("s_min", got=s_min, expected=f"at most s0 = {s0:g}")
    return PowerKMeans(s0, eta, anneal_every, s_min)


def _check_between(argument: str, value: float, lower: float, upper: float) -> None:
    """Raise an `InputError` unless `value` is a number in the open interval, of which one end is infinite."""
    if is_traced(value):
        return
    try:
        is_scalar = not isinstance(value, bool | str) and np.ndim(value) == 0
        is_inside = is_scalar and lower < float(value) < upper
    except TypeError, ValueError:  # no number at all
        is_inside = False
    if not is_inside:
        bound = f"above {lower:g}" if math.isfinite(lower) else f"below {upper:g}"
        raise InputError(argument, got=repr(value), expected=f"a finite number {bound}")
