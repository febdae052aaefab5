"""Optimistic online mirror descent: little regret where the losses are noisy, and less where they change slowly.

In round t = 1, 2, … a point x_t of a bounded convex set X is played, then the gradient g_t of this round's loss f_t at
x_t is seen. The last gradient is the guess M_t of the next one (M_1 = 0), and with a distance B_t, the same in both,

    x_t = argmin_{x ∈ X} ⟨M_t, x⟩ + B_t(x, x̂_t)
    x̂_{t+1} = argmin_{x ∈ X} ⟨g_t, x⟩ + B_t(x, x̂_t)

| losses                      | B_t(x, y)            | with                                                   |
|-----------------------------|----------------------|--------------------------------------------------------|
| convex                      | ‖x − y‖² / (2η_t)    | η_t = D / √(10 D²L² + 4G² + V), V = Σ_{s<t} ‖g_s − M_s‖² |
| λ-strongly convex           | ‖x − y‖² / (2η_t)    | η_t = 2 / (λt)                                         |
| α-exp-concave               | ½ (x − y)ᵀH_t(x − y) | `exp_concave_omd`                                      |
| convex, their minimum moves | many η at once       | `moving_target_omd`                                    |

| paper | here                                              |
|-------|---------------------------------------------------|
| X, D  | `within`, or its diameter alone                   |
| G, L  | `gradient_bound`, `smoothness`                    |
| λ, α  | `strong_convexity`, `exp_concavity`               |
| x̂_t   | `center`                                          |
| M_t   | `hint` of `update`: the last gradient, if not given |

Source: S. Chen, Y.-J. Zhang, W.-W. Tu, P. Zhao and L. Zhang, *Optimistic Online Mirror Descent for Bridging Stochastic
and Adversarial Online Convex Optimization*, ICML 2023 and JMLR 2024 (arXiv 2302.04552).

Guarantee: let the f_t be drawn from distributions with L-smooth means F_t. σ² is the sum over the rounds of the
variance of ∇f_t, and Σ² that of the largest ‖∇F_t − ∇F_{t−1}‖². The expected regret against the best fixed point is
O(√σ² + √Σ²) for convex F_t; O(m log(σ² + Σ²) / λ) for strongly convex ones, where m is the largest term of both sums;
and O((d/α) log(σ² + Σ²)) for exp-concave f_t in d dimensions.

Departures: G is measured where it is not given, as the largest gradient norm before the round. L may be left out: until
V has reached D²L² this adds O(D²L) to the regret. The implicit update for losses that are not smooth is left out.

Use it on a stream whose nature is not known: i.i.d. samples, slow drift, sudden changes. If the losses are known to
be i.i.d. samples, gradient descent with a tuned step has several times less regret. Where the target moves, the
steps of the strongly convex case are soon too short to follow; those of the convex case follow often better than the
mixture, which has the guarantee. The constants of the exp-concave case are cautious: on logistic losses, which have a
small α, the convex case has less regret for thousands of rounds.
"""

from __future__ import annotations

import equinox as eqx
import jax.numpy as jnp
from jaxtyping import Array, PyTree, Scalar

from ..core.errors import InputError, check_count, check_flag, check_nonnegative, check_positive
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts.mirror import Euclidean
from .exp_concave_omd import ExpConcaveOMD
from .learner import FeasibleSet, Learner, Rounds, as_bounded_set
from .moving_target_omd import MovingTargetOMD

__all__ = ["OptimisticOMD", "optimistic_omd"]

_DEFAULT_HORIZON = 64


class OptimisticOMDState(eqx.Module):
    """The point x̂_t from which both steps of a round begin, and the statistics of the earlier rounds."""

    center: PyTree
    rounds: Rounds


class OptimisticOMD(Learner):
    """Optimistic projected gradient descent for convex or strongly convex losses. `optimistic_omd` builds it."""

    within: FeasibleSet
    gradient_bound: float | Array = 0.0
    smoothness: float | Array = 0.0
    strong_convexity: float | Array | None = None

    def begin(self, x: PyTree) -> OptimisticOMDState:
        return OptimisticOMDState(x, Rounds.begin(x, self.within, self.gradient_bound))

    def play(self, state: OptimisticOMDState) -> PyTree:
        return self._take_projected_step(state.center, state.rounds.hint, state.rounds)

    def learn(self, state: OptimisticOMDState, gradient: PyTree, hint: PyTree) -> OptimisticOMDState:
        center = self._take_projected_step(state.center, gradient, state.rounds.hearing(gradient))
        return OptimisticOMDState(center, state.rounds.after(gradient, hint))

    def _take_projected_step(self, center: PyTree, gradient: PyTree, rounds: Rounds) -> PyTree:
        """Take a projected gradient step from `center`, with the step size that the guarantee requires."""
        if self.strong_convexity is None:
            step_size = _convex_step_size(rounds, self.smoothness)
        else:
            step_size = 2 / (self.strong_convexity * (rounds.played + 1))
        return Euclidean().step(center, gradient, step_size, self.within)


def _convex_step_size(rounds: Rounds, smoothness: float | Array) -> Scalar:
    """Compute the step size D / √(10 D²L² + 4G² + V) for convex losses, or 0 while all gradients have been 0.

    D is the set's diameter, L the smoothness, G the largest gradient norm, and V the hints' total squared error.
    """
    radicand = 10 * (rounds.diameter * smoothness) ** 2 + 4 * rounds.largest**2 + rounds.variation
    safe_radicand = jnp.where(radicand > 0, radicand, 1)
    return jnp.where(radicand > 0, rounds.diameter / jnp.sqrt(safe_radicand), 0)


def optimistic_omd(
    within: FeasibleSet | float,
    *,
    gradient_bound: float | None = None,
    smoothness: float = 0.0,
    strong_convexity: float | None = None,
    exp_concavity: float | None = None,
    moving: bool = False,
    horizon: int = _DEFAULT_HORIZON,
) -> Learner:
    """Optimistic online mirror descent (Chen et al. 2023), for losses that arrive one at a time.

    `play_stream` runs it on a stream of plain arrays. In your own loop, begin with `state = learner.init(x0)`, then
    alternate `x = learner.play(state)` and `state = learner.update(state, gradient)`.

    **Arguments:**
    - `within`: the feasible set, which is a `Ball`, `Box` or `Simplex` of `fallline.parts.prox`. A number D stands for
      the ball of diameter D around 0.
    - `gradient_bound`: G, a bound on the norm of the gradients; by default the largest norm seen so far.
    - `smoothness`: the Lipschitz constant L of the gradients; 0 if it is not known.
    - `strong_convexity`, `exp_concavity`: the positive constant λ or α, if the losses have that property.
    - `moving`: whether the optimum drifts over time, so that the learner should track it.
    - `horizon`: the expected number of rounds, which is used only with `moving`. After that many rounds, the method
      restarts with twice the horizon.

    **Returns:** a `Learner`.

    **Raises:** `InputError` for a set that is not bounded, numbers out of range, and more than one of
    `strong_convexity`, `exp_concavity` and `moving`.

    **Example:** Online logistic regression that sees each patient once. Without learning the mean loss is 0.69.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> from sklearn.datasets import load_breast_cancer
    >>> import fallline as fl
    >>> X, y = load_breast_cancer(return_X_y=True)
    >>> X, y = (X - X.mean(0)) / X.std(0), 2.0 * y - 1
    >>> loss = lambda w, row: jnp.logaddexp(0, -row[1] * (row[0] @ w))
    >>> result = fl.online.play_stream(loss, np.zeros(30), (X, y), fl.online.optimistic_omd(4.0))
    >>> print(f"online {result.losses.mean():.2f}, best fixed weights {result.best_losses.mean():.2f}")
    online 0.12, best fixed weights 0.09
    ```
    """
    within = as_bounded_set(within)
    if gradient_bound is None:
        gradient_bound = 0.0  # the learner then measures it
    else:
        check_positive("gradient_bound", gradient_bound)
    check_nonnegative("smoothness", smoothness)
    check_flag("moving", moving)
    check_count("horizon", horizon, 1)

    # Each of these arguments selects a method of its own.
    selectors = {"strong_convexity": strong_convexity, "exp_concavity": exp_concavity}
    selected = {name: value for name, value in selectors.items() if value is not None}
    if moving:
        selected["moving"] = moving
    if len(selected) > 1:
        first, second, *_ = selected
        raise InputError(second, got=selected[second], expected=f"nothing beside {first}: these are different methods")

    is_horizon_ignored = not moving and differs_from_default(horizon, _DEFAULT_HORIZON)
    warn_of_ignored_options("unless moving=True", horizon=is_horizon_ignored)
    is_smoothness_ignored = exp_concavity is not None and differs_from_default(smoothness, 0.0)
    warn_of_ignored_options("with `exp_concavity`", smoothness=is_smoothness_ignored)

    if moving:
        return MovingTargetOMD(within, gradient_bound, smoothness, horizon)
    if exp_concavity is not None:
        check_positive("exp_concavity", exp_concavity)
        return ExpConcaveOMD(within, exp_concavity, gradient_bound)
    if strong_convexity is not None:
        check_positive("strong_convexity", strong_convexity)
    return OptimisticOMD(within, gradient_bound, smoothness, strong_convexity)
