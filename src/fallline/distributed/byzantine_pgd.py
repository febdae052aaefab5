"""ByzantinePGD: gradient descent on robust aggregates that leaves saddles, even if Byzantine workers try to prevent it.

Near a saddle a few Byzantine workers can make even a robust aggregate ĝ point back to it. That looks like a local
minimum, whose width is their change of ĝ divided by the curvature. A larger perturbation leaves it. The method detects
this from the distance that the iterates have moved, since reported values may be false.

    main loop:   ĝ = GradAGG(w);  if ‖ĝ‖ > ε:  w ← w − η ĝ;   else Escape(w)
    Escape(w):   Q times:  v_0 = w + u,  u ~ U(B(r));  for t = 0 … T_th:
                     if ‖v_t − v_0‖ ≥ R:  w ← v_t, and on with the main loop;   v_{t+1} = v_t − η GradAGG(v_t)
                 return w

| paper     | here                 |
|-----------|----------------------|
| η         | `step_size`          |
| ε         | `gradient_threshold` |
| r         | `radius`             |
| R         | `distance`           |
| T_th      | `patience`           |
| Q         | `attempts`           |
| GradAGG   | `aggregator`         |
| Δ         | `inexactness`        |
| L_F, ρ_F  | `smoothness`, `hessian_lipschitz` |

Source: D. Yin, Y. Chen, K. Ramchandran and P. Bartlett, *Defending Against Saddle Point Attack in Byzantine-Robust
Distributed Learning*, ICML 2019 (arXiv 1806.05358), Algorithm 1 and its subroutine Escape, Theorem 3.

Guarantee: where ‖ĝ(w) − ∇F(w)‖ ≤ Δ for all w, as median, trimmed mean and iterative filtering give in statistical
settings while fewer than half of the workers lie, with `theory_parameters`, with probability at least 1 − δ a point
with ‖∇F‖ ≤ 4Δ and λ_min ≥ −1900 (√ρ_F + L_F) Δ^{2/5} d^{1/5} log(10/Δ), within 2 (F_0 − F*) L_F Q / (3Δ²) rounds.

Departures: when Escape has succeeded, the main loop uses the aggregate of the same round; the paper computes another
one. Iterative filtering has the spectral form with weights. The constants of the theorem are given as recalled; the
bounds 4Δ and 2 (F_0 − F*) L_F / (3Δ²) follow directly from ε = 3Δ and η = 1/L_F.

Use it where some workers may be Byzantine and the objective has saddles. Without Byzantine workers it is perturbed
gradient descent that tests distances instead of values. The theorem's parameters are too strict in practice. Choose ε
as two to three times the error of ĝ. Choose r such that `ball_marginal(r, h/κ, d)`, the probability that one
perturbation leaves a fake minimum of half width h/κ, is not much smaller than 1/Q. Choose R above r, because the stable
coordinates move back by up to r, and below the distance to the minimum.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any, ClassVar, Unpack

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_nonnegative, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts._number_types import Count, Scalar
from ..parts.control import in_place
from ..parts.sampling import uniform_ball
from .aggregators import Aggregator
from .codecs import Plain
from .round import Round, RoundOptions, RoundState
from .rules import Adopt, Gradient

__all__ = ["ball_marginal", "byzantine_pgd", "theory_parameters"]


class EscapeState(State):
    """The state of ByzantinePGD. `attempt` is 0 in the main loop, else the number of the current attempt to escape."""

    round: RoundState  # its x is the aggregate at the point where the step began
    aggregate_norm: Float[Array, ""]
    candidate: PyTree  # w, the possible minimum that is being perturbed
    anchor: PyTree  # v_0, the perturbed point at which this attempt began
    attempt: Int[Array, ""]
    steps_in_attempt: Int[Array, ""]  # t


class ByzantinePGD(Solver):
    """The solver of `byzantine_pgd`; the module's docstring has the algorithm and the names.

    `round` takes the aggregate of the workers' gradients as its next model, so that its step computes GradAGG.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"workers"})
    random: ClassVar[bool] = True

    round: Round
    step_size: Scalar
    gradient_threshold: Scalar
    radius: Scalar
    distance: Scalar
    patience: Count
    max_attempts: Count

    def stopping(self) -> StoppingRule | None:
        return None  # a small gradient only starts a perturbation; the run ends by `done`

    def check(self, problem: Problem, x: PyTree) -> None:
        self.round.check(problem, x)

    def cause(self, problem: Problem, state: EscapeState, *, key: Array | None) -> str:
        assert key is not None
        round_key, _ = jax.random.split(key)
        return self.round.cause(problem, dataclasses.replace(state.round, x=state.x), key=round_key)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> EscapeState:
        """Start with plain gradient descent at x; `attempt = 0` means that no attempt to escape a saddle is under way.

        `self.round` is the solver that aggregates the workers' gradients. The fields `candidate` (a possible minimum),
        `anchor` (its perturbation) and `age` (the steps since then) are placeholders until the first attempt.
        """
        no_calls = counts_as_int32(Calls())  # the counts as int32 arrays
        round_state = dataclasses.replace(self.round.init(problem, x, key=key), calls=no_calls)
        return EscapeState(
            x=x,
            calls=no_calls,
            round=round_state,
            aggregate_norm=jnp.zeros((), trees.real_dtype(x)),
            candidate=trees.copy_tree(x),
            anchor=trees.copy_tree(x),
            attempt=jnp.int32(0),
            steps_in_attempt=jnp.int32(0),
            batch_value=round_state.batch_value,
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: EscapeState, *, key: Array | None) -> EscapeState:
        """Aggregate the workers' gradients; then descend, perturb a possible minimum, or accept that minimum.

        A point with a small gradient becomes the `candidate` for a minimum. The method then tries to escape from it, by
        descending from random points nearby. If all attempts fail, the run ends at the candidate.
        """
        assert key is not None
        round_key, perturbation_key = jax.random.split(key)
        state = self._aggregate_gradients(problem, state, round_key)
        state, begins_escape, should_perturb, is_minimum = self._update_escape_status(state)
        should_descend = ~should_perturb & ~is_minimum

        state = in_place(begins_escape, lambda state: dataclasses.replace(state, candidate=state.x), state)
        state = in_place(should_perturb, lambda state: self._perturb(state, perturbation_key), state)
        state = in_place(should_descend, self._descend, state)
        return in_place(is_minimum, lambda state: dataclasses.replace(state, x=state.candidate), state)

    def _aggregate_gradients(self, problem: Problem, state: EscapeState, key: Array) -> EscapeState:
        """Run one round of communication at `state.x`, and store the robust aggregate of the workers' gradients.

        The inner solver `self.round` reads the point from the field `x` of its state, and writes the aggregate there.
        """
        round_at_point = dataclasses.replace(state.round, x=state.x)
        finished_round = self.round.step(problem, round_at_point, key=key)
        aggregate = finished_round.x
        return dataclasses.replace(
            state,
            round=finished_round,
            batch_value=finished_round.batch_value,
            calls=finished_round.calls,
            aggregate_norm=trees.norm(aggregate),
        )

    def _update_escape_status(self, state: EscapeState) -> tuple[EscapeState, Array, Array, Array]:
        """Advance the counters of the escape from a possible saddle, and decide what happens next.

        An escape begins when the gradient is small. It consists of up to `max_attempts` attempts. An attempt succeeds
        when the iterate is `distance` away from the attempt's starting point `anchor`. It fails after `patience` steps.
        If all attempts fail, the point counts as a minimum, and the run is done.

        Return the state and three flags: an escape begins, an attempt begins, and the point counts as a minimum.
        """
        is_far_from_anchor = trees.norm(jax.tree.map(jnp.subtract, state.x, state.anchor)) >= self.distance
        is_attempt_under_way = (state.attempt > 0) & ~is_far_from_anchor
        begins_escape = ~is_attempt_under_way & (state.aggregate_norm <= self.gradient_threshold)

        has_attempt_failed = is_attempt_under_way & (state.steps_in_attempt >= self.patience)
        is_minimum = has_attempt_failed & (state.attempt >= self.max_attempts)
        begins_attempt = begins_escape | (has_attempt_failed & ~is_minimum)

        # Within an escape, a new attempt raises the number by 1. Outside, the number is 1 if an escape begins, else 0.
        attempt = jnp.where(is_attempt_under_way, state.attempt + begins_attempt, begins_escape.astype(jnp.int32))
        new_state = dataclasses.replace(
            state, attempt=attempt, steps_in_attempt=state.steps_in_attempt + 1, done=is_minimum
        )
        return new_state, begins_escape, begins_attempt, is_minimum

    def _descend(self, state: EscapeState) -> EscapeState:
        """Take a step along the aggregate of the last round."""
        x = jax.tree.map(lambda a, g: (a - self.step_size * g).astype(a.dtype), state.x, state.round.x)
        return dataclasses.replace(state, x=x)

    def _perturb(self, state: EscapeState, key: Array) -> EscapeState:
        """Begin an attempt to escape, from a random point in the ball around the candidate."""
        x = jax.tree.map(jnp.add, state.candidate, uniform_ball(key, state.x, self.radius))
        return dataclasses.replace(state, x=x, anchor=x, steps_in_attempt=jnp.int32(0))


def byzantine_pgd(
    step_size: float,
    aggregator: Aggregator,
    *,
    gradient_threshold: float,
    radius: float,
    distance: float,
    patience: int = 50,
    attempts: int = 10,
    **options: Unpack[RoundOptions],
) -> ByzantinePGD:
    """ByzantinePGD (Yin et al. 2019, Algorithm 1), a solver of `Sharded` problems; needs a random key.

    **Arguments:**
    - `step_size`: η, at most 1/L for an L-smooth objective.
    - `aggregator`: GradAGG: the paper's are `Median()`, `TrimmedMean(cut)` and `IterativeFiltering(threshold)`.
    - `gradient_threshold`: ε, the norm of the aggregate below which the point is perturbed.
    - `radius`: r, the radius of the ball of perturbations; `ball_marginal` helps to choose it.
    - `distance`: R. If the iterates move so far from the perturbed point, the point was not a minimum.
    - `patience`: T_th, the number of steps within which that must happen.
    - `attempts`: Q, the number of perturbations of a point before it is returned.
    - `options`: channel, attack, blocks and exchange, as for `Round`.

    `theory_parameters` gives the theorem's parameters. The run ends by the method's own test, at the point before the
    last perturbations.

    **Returns:** a solver of a `Sharded` problem, for `minimize`.

    **Raises:** `InputError` for numbers that are not positive, for `reads`, and as `Round` does.

    **Example:** One of nine workers is Byzantine. The run leaves the saddle point at 0 and ends at a minimum, (0, ±1).

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> loss = lambda x, z: x[0] ** 2 + (x[1] ** 2 - 1) ** 2 + z * x[0]
    >>> problem = fd.Sharded(loss, fd.shard(np.random.default_rng(0).normal(0, 0.01, 90), workers=9))
    >>> attack = fd.SignFlip(1, scale=10.0)
    >>> solver = fd.byzantine_pgd(0.1, fd.Median(), gradient_threshold=0.01, radius=0.1, distance=0.5, attack=attack)
    >>> print(abs(fl.minimize(problem, np.zeros(2), solver, steps=2000, key=0).x).round(1))
    [0. 1.]
    ```
    """
    check_positive("step_size", step_size)
    check_positive("gradient_threshold", gradient_threshold)
    check_positive("radius", radius)
    check_positive("distance", distance)
    check_count("patience", patience, 1)
    check_count("attempts", attempts, 1)
    if options.get("reads") is not None:
        raise InputError(
            "reads", got=options.get("reads"), expected="None: all workers must compute the gradient at the same point"
        )

    # This round only aggregates: with the server rule `Adopt`, the "model" that it returns is the robust aggregate of
    # the workers' uncompressed gradients. `ByzantinePGD` takes the steps.
    aggregation = Round(Gradient(), Plain(), aggregator, downlink=None, server=Adopt(), label="GradAGG", **options)
    return ByzantinePGD(
        round=aggregation,
        step_size=step_size,
        gradient_threshold=gradient_threshold,
        radius=radius,
        distance=distance,
        patience=patience,
        max_attempts=attempts,
    )


def theory_parameters(
    *,
    smoothness: float,
    hessian_lipschitz: float,
    inexactness: float,
    dimension: int,
    gap: float,
    failure_probability: float = 0.1,
) -> dict[str, Any]:
    """Return the parameters of the convergence theorem, as keyword arguments of `byzantine_pgd`.

    **Arguments:** `smoothness` L_F and `hessian_lipschitz` ρ_F of the objective; `inexactness` Δ ≤ 1, the error of
    the aggregates; `dimension` d; `gap` ≥ F(x0) − min F; `failure_probability` δ.

    **Raises:** `InputError` for numbers that are not positive, and for those beyond these limits.

    **Source:** Yin et al. (2019), Theorem 3.
    """
    check_positive("smoothness", smoothness)
    check_positive("hessian_lipschitz", hessian_lipschitz)
    check_positive("inexactness", inexactness)
    check_positive("gap", gap)
    check_positive("failure_probability", failure_probability)
    check_count("dimension", dimension, 1)
    if inexactness > 1:
        raise InputError("inexactness", got=inexactness, expected="at most 1")
    if failure_probability > 1:
        raise InputError("failure_probability", got=failure_probability, expected="at most 1")

    # The formulas are those of Theorem 3 of Yin et al., with Δ = inexactness, d = dimension and ρ = hessian_lipschitz.
    sqrt_rho = math.sqrt(hessian_lipschitz)
    error_scale = inexactness**0.4 * dimension**0.2  # Δ^{2/5} d^{1/5}
    attempts_denominator = 48 * smoothness * failure_probability * (error_scale**3 + inexactness**1.4 * dimension**0.7)
    patience = smoothness / (384 * (sqrt_rho + smoothness) * error_scale)
    attempts = 2 * math.log(hessian_lipschitz * gap / attempts_denominator)
    return {
        "step_size": 1 / smoothness,
        "gradient_threshold": 3 * inexactness,
        "radius": 4 * inexactness**0.6 * dimension**0.3 / sqrt_rho,
        "distance": error_scale / sqrt_rho,
        "patience": max(1, math.ceil(patience)),
        "attempts": max(1, math.ceil(attempts)),
    }


def ball_marginal(radius: float, height: float, dimension: int) -> float:
    """The probability that a coordinate of a uniform point in the ball is larger in size than `height`.

    P(|u_1| > h) = I_{1 − (h/r)²}((d + 1)/2, 1/2), the regularized incomplete beta function. Q perturbations leave a
    fake minimum of half width h with probability 1 − (1 − P)^Q.

    **Raises:** `InputError` for a radius that is not positive, a negative height, or a dimension below 1.
    """
    check_positive("radius", radius)
    check_nonnegative("height", height)
    check_count("dimension", dimension, 1)
    from scipy.special import betainc  # here, because the import is slow

    return float(betainc((dimension + 1) / 2, 0.5, max(0.0, 1 - (height / radius) ** 2)))
