"""Perturbed gradient descent: gradient descent that leaves strict saddles.

Solves min f(x) for f smooth, bounded below and with a Lipschitz Hessian. At a point with a small gradient it adds one
uniform perturbation. If the value has not decreased enough after a fixed number of steps, the point before the
perturbation is second-order stationary with high probability, and is returned.

    if ‖∇f(x_t)‖ ≤ g_thres and t − t_noise > t_thres:   x̃ ← x_t, t_noise ← t, x_t ← x̃ + ξ,  ξ ~ U(B(r))
    if t − t_noise = t_thres and f(x_t) − f(x̃) > −f_thres:   return x̃
    x_{t+1} ← x_t − η ∇f(x_t)

| paper   | here                 |
|---------|----------------------|
| η       | `step_size`          |
| r       | `radius`             |
| g_thres | `gradient_threshold` |
| f_thres | `decrease_threshold` |
| t_thres | `patience`           |
| ℓ, ρ    | `smoothness`, `hessian_lipschitz` |

Source: C. Jin, R. Ge, P. Netrapalli, S. M. Kakade and M. I. Jordan, *How to Escape Saddle Points
Efficiently*, ICML 2017 (arXiv 1703.00887), Algorithm 2.

Guarantee: with `theory_parameters`, an ε-second-order stationary point (‖∇f‖ ≤ ε,
λ_min ≥ −√(ρε)) with probability at least 1 − δ in O(ℓ Δ_f / ε² · log⁴(dℓΔ_f / (ε²δ))) steps.

Departures: none in the iterates. Value and gradient are computed together, so that perturbations need no separate
value; a step with a perturbation takes two gradients.

Use it where saddles are strict and only gradients are affordable. `fallline.certify` and `fallline.escape` do the same
with a few Hessian–vector products instead of many steps. In float32 the values are not exact enough for a
`decrease_threshold` below 1e-7 · |f|.
"""

from __future__ import annotations

import dataclasses
import math
from typing import ClassVar

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_positive
from ..core.objectives.problem import Problem
from ..core.running.stopping import StoppingRule
from ..parts._number_types import Count, Scalar
from ..parts.control import in_place
from ..parts.sampling import uniform_ball

__all__ = ["perturbed_gradient_descent", "theory_parameters"]


class PerturbedState(State):
    """`x_before` is the point before the last perturbation, with `value_before` and `gradient_norm_before`.

    `since_noise` counts the steps since that perturbation, and `perturbations` how many there were.
    """

    x_before: PyTree
    value_before: Float[Array, ""]
    gradient_norm_before: Float[Array, ""]
    since_noise: Int[Array, ""]
    perturbations: Int[Array, ""]


class PerturbedGradientDescent(Solver):
    """See the module's docstring for the algorithm and the names."""

    random: ClassVar[bool] = True

    step_size: Scalar
    radius: Scalar
    gradient_threshold: Scalar
    decrease_threshold: Scalar
    patience: Count

    def stopping(self) -> StoppingRule | None:
        return None  # a small gradient only starts a perturbation; the run ends by `done`

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> PerturbedState:
        """Start as if the last perturbation were long ago, so that the first step may already perturb."""
        evaluation = evaluate(problem, x)
        return PerturbedState(
            **evaluation,
            calls=ONE_GRADIENT_CALL,
            x_before=trees.copy_tree(x),
            value_before=evaluation["value"],
            gradient_norm_before=evaluation["gradient_norm"],
            since_noise=jnp.asarray(self.patience + 1, jnp.int32),
            perturbations=jnp.int32(0),
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: PerturbedState, *, key: Array | None) -> PerturbedState:
        """Take a gradient step, and perturb the point first if the gradient is small.

        `state.since_noise` counts the steps since the last perturbation. If the value has hardly fallen after
        `patience` such steps, the run ends at the point before the perturbation.
        """
        assert key is not None
        is_stationary = state.gradient_norm <= self.gradient_threshold
        should_perturb = is_stationary & (state.since_noise > self.patience)
        has_hardly_fallen = state.value - state.value_before > -self.decrease_threshold
        should_stop = (state.since_noise == self.patience) & has_hardly_fallen

        state = in_place(should_perturb, lambda state: self._perturb(problem, state, key), state)
        state = in_place(~should_stop, lambda state: self._descend(problem, state), state)
        return in_place(should_stop, _return_to_unperturbed_point, state)

    def _descend(self, problem: Problem, state: PerturbedState) -> PerturbedState:
        """Take one step of gradient descent."""
        x = jax.tree.map(lambda leaf, g: (leaf - self.step_size * g).astype(leaf.dtype), state.x, state.gradient)
        evaluation = evaluate(problem, x)
        return dataclasses.replace(
            state, **evaluation, calls=state.calls + ONE_GRADIENT_CALL, since_noise=state.since_noise + 1
        )

    def _perturb(self, problem: Problem, state: PerturbedState, key: Array) -> PerturbedState:
        """Remember the current point, and move to a random one in the ball of `radius` around it."""
        x = jax.tree.map(jnp.add, state.x, uniform_ball(key, state.x, self.radius))
        return dataclasses.replace(
            state,
            **evaluate(problem, x),
            calls=state.calls + ONE_GRADIENT_CALL,
            x_before=state.x,
            value_before=state.value,
            gradient_norm_before=state.gradient_norm,
            since_noise=jnp.int32(0),
            perturbations=state.perturbations + 1,
        )


def _return_to_unperturbed_point(state: PerturbedState) -> PerturbedState:
    """End the run at the point before the last perturbation."""
    return dataclasses.replace(
        state,
        x=state.x_before,
        value=state.value_before,
        gradient_norm=state.gradient_norm_before,
        done=jnp.bool_(True),
    )


def perturbed_gradient_descent(
    step_size: float,
    *,
    radius: float = 1e-2,
    gradient_threshold: float = 1e-3,
    decrease_threshold: float = 1e-6,
    patience: int = 200,
) -> PerturbedGradientDescent:
    """Perturbed gradient descent (Jin et al. 2017, Algorithm 2); needs a PRNG `key`.

    **Arguments:**
    - `step_size`: η, at most 1/ℓ for an ℓ-smooth objective.
    - `radius`: r, of the ball of perturbations.
    - `gradient_threshold`: g_thres, the gradient norm below which the point is perturbed.
    - `decrease_threshold`: f_thres, the smallest decrease after a perturbation with which the run continues.
    - `patience`: t_thres, the number of steps after which the decrease is tested, and between two perturbations.

    The defaults are for objectives and points of order one; `theory_parameters` gives the paper's.
    The run ends by the method's own test, at the point before the last perturbation.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for numbers that are not positive.

    **Example:** The origin is a saddle point, where plain gradient descent would stay. The minima are at (0, ±1).

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda x: x[0] ** 2 + (x[1] ** 2 - 1) ** 2
    >>> solution = fl.minimize(loss, jnp.zeros(2), fl.descent.perturbed_gradient_descent(0.1), key=0)
    >>> print(abs(solution.x).round(2), solution.success)
    [0. 1.] True
    ```
    """
    check_positive("step_size", step_size)
    check_positive("radius", radius)
    check_positive("gradient_threshold", gradient_threshold)
    check_positive("decrease_threshold", decrease_threshold)
    check_count("patience", patience, 1)
    return PerturbedGradientDescent(step_size, radius, gradient_threshold, decrease_threshold, patience)


def theory_parameters(
    *,
    smoothness: float,
    hessian_lipschitz: float,
    epsilon: float,
    dimension: int,
    gap: float,
    failure_probability: float = 0.1,
    c: float = 0.5,
) -> dict[str, float]:
    """Compute the parameters of the paper's theorem, as keyword arguments of `perturbed_gradient_descent`.

    **Arguments:** `smoothness` ℓ and `hessian_lipschitz` ρ of the objective; `epsilon` ε, the target gradient norm, at
    most ℓ²/ρ; `dimension` d; `gap` Δ_f ≥ f(x0) − min f; `failure_probability` δ; `c` ≤ c_max, the paper's absolute
    constant, whose value it does not give.

    **Raises:** `InputError` for numbers that are not positive, and for those beyond these limits.

    **Source:** Jin et al. (2017), Algorithm 2, initialization (χ, η, r, g_thres, f_thres, t_thres).
    """
    check_positive("smoothness", smoothness)
    check_positive("hessian_lipschitz", hessian_lipschitz)
    check_positive("epsilon", epsilon)
    check_positive("gap", gap)
    check_positive("failure_probability", failure_probability)
    check_positive("c", c)
    check_count("dimension", dimension, 1)
    max_epsilon = smoothness**2 / hessian_lipschitz
    if epsilon > max_epsilon:
        raise InputError("epsilon", got=epsilon, expected=f"at most smoothness² / hessian_lipschitz = {max_epsilon:g}")
    if failure_probability >= 1:
        raise InputError("failure_probability", got=failure_probability, expected="a number below 1")

    # χ is the logarithmic factor of the theorem.
    logarithm = math.log(dimension * smoothness * gap / (c * epsilon**2 * failure_probability))
    chi = 3 * max(logarithm, 4.0)
    return {
        "step_size": c / smoothness,
        "radius": math.sqrt(c) * epsilon / (chi**2 * smoothness),
        "gradient_threshold": math.sqrt(c) * epsilon / chi**2,
        "decrease_threshold": c / chi**3 * math.sqrt(epsilon**3 / hessian_lipschitz),
        "patience": math.ceil(chi * smoothness / (c**2 * math.sqrt(hessian_lipschitz * epsilon))),
    }
