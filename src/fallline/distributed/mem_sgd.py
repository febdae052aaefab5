"""Mem-SGD: stochastic gradient descent that sends k of d coordinates, and adds the others to later messages.

    worker w:   v = m_w + η_t ∇f_i(x),   g_w = comp_k(v),   m_w ← v − g_w,   i uniformly at random
    memory:     x ← x − Σ_w g_w
    result:     x̄_T = Σ_{t<T} (t + a)² x_t / Σ_{t<T} (t + a)²,   with η_t = γ / (λ (t + a))

With one worker this is the sequential method. Several workers add their updates to a shared x: the sum, not the mean,
so that a round of W workers is W steps. Parallel workers without locks are simulated by `reads=StaleReads(D)`: each
worker uses the x of 0 to D rounds ago. The memory has steps that were multiplied by the η_t of their own time.

| paper   | here                                 |
|---------|--------------------------------------|
| comp_k  | `codec`                              |
| γ, λ, a | `gamma`, `strong_convexity`, `shift` |

Source: S. U. Stich, J.-B. Cordonnier and M. Jaggi, *Sparsified SGD with Memory*, NeurIPS 2018 (arXiv 1809.07599),
Algorithms 1 and 2; γ = 2 after the authors' code, whose λ is the weight of the ℓ2 penalty.

Guarantee: for a λ-strongly convex mean of L-smooth functions with gradients of mean square at most G², γ = 8 and a of
order d/k, E f(x̄_T) − f* is O(G²/(λT)) as soon as T = Ω(d/k √(L/λ)): the rate of plain SGD, whatever k. The memory has
E‖m_t‖² = O(η_t² (d/k)² G²). For any codec x_t − Σ_w m_w = x_0 − Σ η_s ∇f_i(x_s).

Departures: an index has 32 bits on the wire, not ⌈log₂ d⌉. Examples are drawn with replacement, as in the theorem; the
authors' code shuffles them. The parallel method runs in rounds, with delays of whole rounds. `step_size` is for
objectives whose strong convexity is not known. With a constant one the result is the last iterate, since the average
lags behind a run that is still descending, as that of a network usually is. The authors' code averages the iterates
after each step, x_1 to x_T, with the weights above.

Use it for strongly convex finite sums where communication is expensive. `RandomK(k)` with k < 1 is the paper's
ultra-sparsification: one coordinate every 1/k rounds. If the shift is much smaller than d/k, the memory still has large
early steps when the current steps are small, which gives a warning. If it is much larger, the first steps are tiny.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Unpack

import equinox as eqx
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_positive, is_traced, warn_user
from ..core.objectives.problem import Problem
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Scalar
from ..parts.averaging import Averaged, AveragedState
from ._schedules import Schedule
from .aggregators import Total
from .cluster.sharded import Sharded
from .codecs import Codec, Plain, RandomK, TopK
from .feedback import ErrorFeedback
from .round import Round, RoundOptions, get_codec
from .rules import Gradient, Step

__all__ = ["MemSGD", "ShiftedDecay", "mem_sgd"]

# An entry waits about 1/density rounds to be sent. With a single one, most of a network would never be updated.
_MIN_DEFAULT_DENSITY = 0.004


_DEFAULT_GAMMA = 2.0  # as in the authors' code


class ShiftedDecay(eqx.Module):
    """The schedule η_t = γ / (λ (t + a)), t from 0; γ, λ and a are numbers that never recompile.

    **Raises:** `InputError` for γ or λ that is not positive, and for a shift below 1.
    """

    gamma: Scalar
    strong_convexity: Scalar
    shift: Scalar

    def __check_init__(self) -> None:
        check_positive("gamma", self.gamma)
        check_positive("strong_convexity", self.strong_convexity)
        check_positive("shift", self.shift)
        if self.shift < 1:
            raise InputError("shift", got=self.shift, expected="at least 1 (no shift); of order d/k in the theory")

    def __call__(self, t: Int[Array, ""]) -> Float[Array, ""]:
        return self.gamma / (self.strong_convexity * (t + self.shift))


class MemSGD(Averaged):
    """Averages the models of a `Round`, and warns if the steps decrease too fast for its memory."""

    def check(self, problem: Problem, x: PyTree) -> None:
        """Check the round, and warn if the shift a of the step sizes γ / (λ (t + a)) is below d/(kW).

        W workers who each send k of d entries need about d/(kW) rounds to send all of them. With a smaller shift, the
        step size falls much while an entry waits in the error memory.
        """
        super().check(problem, x)
        assert isinstance(self.solver, Round) and isinstance(self.solver.worker, Gradient)
        assert isinstance(problem, Sharded)
        codec = get_codec(self.solver.uplink)
        schedule = self.solver.worker.step_size

        # The bound applies only to a sparse codec and to that schedule, whose shift must be a concrete number.
        if not isinstance(codec, TopK | RandomK):
            return
        if not isinstance(schedule, ShiftedDecay) or is_traced(schedule.shift):
            return

        # Each block of a message is encoded separately.
        block_size = math.ceil(trees.flat_size(x) / self.solver.blocks)
        min_shift = 1 / (codec.share(block_size) * problem.workers.count)
        if float(schedule.shift) < min_shift * (1 - 1e-6):  # a shift that equals the bound passes despite rounding
            warn_user(
                f"shift: {float(schedule.shift):g} is below d/(kW) = {min_shift:g}; the memory may still have large "
                "early steps when the current ones are small",
            )


class _UnaveragedMemSGD(MemSGD):
    """Mem-SGD whose point is the last iterate. Its state has the same fields as that of the averaged method."""

    @property
    def name(self) -> str:
        return self.solver.name

    def step(self, problem: Problem, state: AveragedState, *, key: Array | None) -> AveragedState:
        stepped = super().step(problem, state, key=key)
        return dataclasses.replace(stepped, x=stepped.inner.x)


def mem_sgd(
    codec: Codec | None = None,
    step_size: float | Schedule | None = None,
    *,
    strong_convexity: float | None = None,
    shift: float | None = None,
    gamma: float = _DEFAULT_GAMMA,
    **options: Unpack[RoundOptions],
) -> MemSGD:
    """Mem-SGD (Stich et al. 2018, Algorithms 1 and 2), a solver of `Sharded` problems.

    Each worker sends only k of the d entries of its step, and adds the other entries to its next step. By default the
    step size in round t follows the paper's theory, and the result is a weighted average of the iterates x_t:

        η_t = γ / (λ (t + a)),     average = Σ (t + a)² x_t / Σ (t + a)².

    **Arguments:**
    - `codec`: the compression, the paper's comp_k. It must be a contraction: its error is smaller than the vector. The
      default sends the largest 0.4% of the entries, and at least one. `RandomK` is the paper's random-k, without
      rescaling.
    - `step_size`: a number or a schedule `round -> number` that replaces the formula for η_t. Without it you must give
      `strong_convexity` and `shift`.
    - `strong_convexity`: λ, the strong convexity of the objective, such as the weight of its ℓ2 penalty (λ/2)‖x‖².
    - `shift`: a. The theory asks for more than 6 d/k. The authors' experiments use d for dense data, and 10 d/k for
      sparse data. If you give a `step_size`, the shift affects only the average, and is 1 by default.
    - `gamma`: γ. The theory uses 8.
    - `options`: the arguments `reads`, `attack`, `channel` and `blocks` of `Round`.

    **Returns:** an `Averaged` solver, whose `x` is the average. For a constant `step_size` without a `shift`, `x` is
    the last iterate instead. `state.inner` is the state of the round, and `state.inner.x` is always the last iterate.
    A run with W workers warns if the shift is below d/(kW).

    **Raises:** `InputError` for numbers out of range, a codec without compression, and as `Round` does.

    **Example:** Linear regression in which each worker sends one coordinate per round.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.mem_sgd(fd.TopK(1), 0.1)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    if codec is None:
        codec = TopK(1, min_density=_MIN_DEFAULT_DENSITY)
    if isinstance(codec, Plain):
        raise InputError("codec", got="Plain()", expected="a codec with compression, such as TopK(1) or RandomK(1)")
    is_gamma_ignored = step_size is not None and differs_from_default(gamma, _DEFAULT_GAMMA)
    warn_of_ignored_options(reason="with a `step_size`", gamma=is_gamma_ignored)

    # Without a step size, use the schedule of the theory, γ / (strong_convexity · (t + shift)).
    if step_size is None:
        expected = "a number above 0, or a step_size instead of the theory's"
        if strong_convexity is None:
            raise InputError("strong_convexity", got=None, expected=expected)
        if shift is None:
            raise InputError("shift", got=None, expected=expected)
        step_size = ShiftedDecay(gamma, strong_convexity, shift)
    elif strong_convexity is not None:  # It serves only to compute step sizes, so it conflicts with a given one.
        expected = "None with a step_size, which it would determine"
        raise InputError("strong_convexity", got=strong_convexity, expected=expected)

    # The workers apply the step size before they compress. So the server only subtracts the sum of their messages.
    sparse_round = Round(
        worker=Gradient(step_size),
        uplink=ErrorFeedback(codec),
        aggregator=Total(),
        downlink=None,
        server=Step(optax.sgd, learning_rate=1.0),
        label="Mem-SGD",
        **options,
    )

    is_averaged = callable(step_size) or shift is not None
    solver_class = MemSGD if is_averaged else _UnaveragedMemSGD
    return solver_class(sparse_round, power=2.0, shift=1.0 if shift is None else shift)  # the weights (t + shift)²
