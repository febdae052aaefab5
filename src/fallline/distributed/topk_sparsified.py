"""TopK SGD: each worker sends the K largest entries of its step, and adds the rest to its next step.

    worker p:   acc^p = ε^p_t + α_t G^p(v_t),   sends TopK(acc^p),   ε^p_{t+1} = acc^p − TopK(acc^p)
    all:        v_{t+1} = v_t − 1/P Σ_p TopK(acc^p)

| paper | here             |
|-------|------------------|
| v     | `x`              |
| α_t   | `step_size`      |
| K     | `k` or `density` |
| x_t   | `virtual`        |
| ξ_t   | `xi`             |

Source: D. Alistarh, T. Hoefler, M. Johansson, S. Khirirat, N. Konstantinov and C. Renggli, *The Convergence of
Sparsified Gradient Methods*, NeurIPS 2018 (arXiv 1809.10505), Algorithm 1 and Assumption 1.

Guarantee: non-convex and smooth, with steps that decrease and fulfil Σ_k (2γ²)^k α²_{t−k}/α_t² ≤ D, γ² = 1 − K/n: the
weighted mean of E‖∇f(v_t)‖² is at most 4(f(x_0) − f*)/Σ α_t + (2LM² + 4L²M²(1 + ξ/γ)² D) Σ α_t²/Σ α_t, constants as
recalled. The condition asks for K > n/2 on paper; gradients are skewed, so that far smaller K do. M² bounds the
gradients' second moments, and ξ is that of Assumption 1: the mean of the top K entries of the workers' vectors is
within ξ ‖α_t G(v_t)‖ of the top K of their mean.

Departures: none. The K entries are chosen from the whole vector; to choose some in each layer, build the `Round` with
`Split(TopK(…), sizes)`.

Use it where communication between all workers is slow. It works with changing step sizes: entries that are sent later
keep the step size with which they were computed (in `double_squeeze` they get that of the round in which they are
sent). `dense_shadow` measures the quantities of the analysis during a run; the critical assumption is that ξ is
bounded.
"""

from __future__ import annotations

from typing import ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule
from ._measured_round import MeasuredRound
from ._schedules import Schedule
from .aggregators import Mean
from .cluster.sharded import Sharded
from .codecs import Plain, TopK
from .feedback import ErrorFeedback
from .protocol.method import DEFAULT_STEP_SIZE
from .round import Round, RoundOptions, RoundState
from .rules import Adopt, Gradient, Step

__all__ = ["DenseShadow", "dense_shadow", "topk_sparsified"]

# A worker receives the messages of all others. With 0.4%, eight workers move 30 times fewer bytes than dense ones.
_DEFAULT_CODEC = TopK(density=0.01, max_k=100, min_density=0.004)


def topk_sparsified(
    step_size: float | Schedule | None = None,
    k: int | None = None,
    *,
    density: float | None = None,
    **options: Unpack[RoundOptions],
) -> Round:
    """TopK SGD (Alistarh et al. 2018, Algorithm 1), a solver of `Sharded` problems.

    Each worker sends only the K largest entries of its step, and adds the other entries to its next step.

    **Arguments:**
    - `step_size`: α_t, a number or a schedule `round -> number`. It is applied before the entries are selected. By
      default `minimize` chooses it by short trials of SGD. Without minibatches, with a stream, on a mesh, and outside
      `minimize` the default is 0.1, which `train` cuts if SGD blows up with it.
    - `k`: K, the number of entries that a worker sends.
    - `density`: K as a fraction of all entries, instead of `k`. At least one entry is sent.
    - `options`: keyword arguments of `Round`. `channel` simulates an unreliable network, `attack` Byzantine workers,
      and `reads` stale models. `blocks` is the number of pieces in which a message is encoded.

    By default K is 1% of the entries for a model with up to 10,000 entries. For a larger model, K is the larger of 100
    and 0.4% of the entries.

    **Returns:** a solver of a `Sharded` problem, for `minimize`.

    **Raises:** `InputError` for a step size that is not positive, for an invalid K, and as `Round` does.

    **Example:** Linear regression in which each worker sends its largest coordinate.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.topk_sparsified(0.1, k=1)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    round_class = Round
    if step_size is None:
        round_class = MeasuredRound  # With this subclass, `minimize` may tune the step size in short trial runs.
        step_size = DEFAULT_STEP_SIZE
    if not callable(step_size):
        check_positive("step_size", step_size)
    codec = _DEFAULT_CODEC if k is None and density is None else TopK(k, density=density)

    # The workers apply the step size before they compress. So the server only subtracts the mean of their messages.
    return round_class(
        worker=Gradient(step_size),
        uplink=ErrorFeedback(codec),
        aggregator=Mean(),
        downlink=None,
        server=Step(optax.sgd, learning_rate=1.0),
        label="TopK SGD",
        **options,
    )


def dense_shadow(solver: Round) -> DenseShadow:
    """The same run, which also computes the dense iterate of the paper's analysis, x_{t+1} = x_t − α_t/P Σ_p G^p(v_t).

    Its state has further scalars, which can be recorded:
    - `virtual`: x_t, and `gap`: ‖v_t − x_t‖;
    - `identity_error`: the largest entry of |v_t − x_t − 1/P Σ_p ε^p_t|, which is 0 up to rounding;
    - `xi`: ξ = ‖TopK(1/P Σ_p acc^p) − 1/P Σ_p TopK(acc^p)‖ / ‖α/P Σ_p G^p‖ of the last round, Assumption 1;
    - `left_out`: ‖g − TopK(g)‖ / ‖g‖ of the last dense step g = α/P Σ_p G^p, at most γ = √(1 − K/n);
    - `lemma_ratio`: ‖v_{t+1} − x_{t+1}‖ over the lemma's bound γ‖v_t − x_t‖ + (γ + ξ)‖x_{t+1} − x_t‖, at most 1.

    Workers compute their gradients twice, and both are counted.

    **Arguments:** `solver` — a `topk_sparsified`.

    **Raises:** `InputError` for another solver, or one with blocks, a channel, an attack or stale reads.
    """
    if not isinstance(solver, Round) or not _is_plain_top_k(solver):
        got = getattr(solver, "name", type(solver).__name__)
        raise InputError("solver", got, expected="a topk_sparsified without blocks, channel, attack and reads")
    return DenseShadow(solver)


def _is_plain_top_k(solver: Round) -> bool:
    """Whether a round sends the top entries of whole gradients with error feedback, and has no further parts."""
    uplink = solver.uplink
    sends_top_k = isinstance(uplink, ErrorFeedback) and isinstance(uplink.codec, TopK)
    has_other_parts = any(part is not None for part in (solver.downlink, solver.channel, solver.attack, solver.reads))
    return isinstance(solver.worker, Gradient) and sends_top_k and solver.blocks == 1 and not has_other_parts


class ShadowState(State):
    """`x` is v_t; `inner` is the state of the round. `dense_shadow` describes the other fields."""

    virtual: PyTree
    gap: Float[Array, ""]
    identity_error: Float[Array, ""]
    xi: Float[Array, ""]
    left_out: Float[Array, ""]
    lemma_ratio: Float[Array, ""]
    inner: RoundState


class DenseShadow(Solver):
    """The solver of `dense_shadow`: TopK SGD together with the uncompressed iterate of its analysis."""

    needs: ClassVar[frozenset[str]] = Round.needs

    solver: Round

    @property
    def name(self) -> str:
        return self.solver.name

    def check(self, problem: Problem, x: PyTree) -> None:
        self.solver.check(problem, x)

    def stopping(self) -> StoppingRule | None:
        return self.solver.stopping()

    def cause(self, problem: Problem, state: ShadowState, *, key: Array | None) -> str:
        return self.solver.cause(problem, state.inner, key=key)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ShadowState:
        """Start TopK SGD and an uncompressed copy of its iterate at the same point, with all measurements at 0."""
        zero = jnp.zeros((), trees.real_dtype(x))
        topk_state = self.solver.init(problem, x, key=key)
        return ShadowState(
            x=x,
            calls=Calls(),
            batch_value=zero,
            virtual=x,  # the uncompressed iterate
            gap=zero,  # the distance between the two iterates
            identity_error=zero,  # how far their difference is from the workers' mean stored error
            xi=zero,  # the relative error from taking the top k on each worker, instead of on the mean
            left_out=zero,  # the relative norm of a step outside its k largest entries
            lemma_ratio=zero,  # the stored error divided by its bound in the convergence proof
            inner=topk_state,
        )

    def step(self, problem: Problem, state: ShadowState, *, key: Array | None) -> ShadowState:
        """Take a step of TopK SGD, move an uncompressed copy of its iterate by the same gradients, and compare the two.

        In the state, `inner` is the state of TopK SGD itself, and `virtual` is the uncompressed iterate.
        """
        assert isinstance(problem, Sharded)
        inner = self.solver.step(problem, state.inner, key=key)
        dense_step = self._dense_step(problem, state.inner, key)
        virtual = jax.tree.map(jnp.subtract, state.virtual, dense_step)

        # In exact arithmetic, the gap between the iterates equals the mean of the errors that the workers have stored.
        old_error = _mean_stored_error(state.inner)
        new_error = _mean_stored_error(inner)
        gap = trees.flatten(inner.x) - trees.flatten(virtual)

        xi, left_out, lemma_ratio = self._measure_assumptions(old_error, new_error, trees.flatten(dense_step))

        calls_per_round = self.solver.worker.calls(problem)
        return ShadowState(
            x=inner.x,
            calls=state.calls + calls_per_round + calls_per_round,  # Both steps compute the gradients.
            batch_value=inner.batch_value,
            virtual=virtual,
            gap=jnp.linalg.norm(gap),
            identity_error=jnp.max(jnp.abs(gap - new_error)).astype(gap.dtype),
            xi=xi.astype(gap.dtype),
            left_out=left_out.astype(gap.dtype),
            lemma_ratio=lemma_ratio.astype(gap.dtype),
            inner=inner,
        )

    def _dense_step(self, problem: Sharded, inner: RoundState, key: Array | None) -> PyTree:
        """Compute the mean of the workers' steps, by a round without compression that adopts it as its next model."""
        plain_round = Round(self.solver.worker, Plain(), Mean(), downlink=None, server=Adopt())
        state = plain_round.init(problem, inner.x, key=None)
        state = eqx.tree_at(lambda s: s.rounds, state, inner.rounds)  # for a schedule of step sizes
        return plain_round.step(problem, state, key=key).x

    def _measure_assumptions(self, old_error: Array, new_error: Array, dense_step: Array) -> tuple[Array, Array, Array]:
        """Measure three quantities that appear in the convergence proof of TopK SGD.

        `old_error` and `new_error` are the workers' mean stored errors before and after a round. With the uncompressed
        step g and the contraction γ = √(1 − k/n), the results are

            ξ = ‖top_k(old_error + g) − mean of the workers' messages‖ / ‖g‖,
            left_out = ‖g − top_k(g)‖ / ‖g‖,
            lemma_ratio = ‖new_error‖ / (γ ‖old_error‖ + (γ + ξ) ‖g‖).
        """
        assert isinstance(self.solver.uplink, ErrorFeedback)
        codec = self.solver.uplink.codec
        assert isinstance(codec, TopK)
        n = len(dense_step)

        def top_k(v: Array) -> Array:
            return codec.decode(codec.encode(v), n)

        step_norm = jnp.linalg.norm(dense_step)
        accumulated = old_error + dense_step
        mean_message = accumulated - new_error  # The workers have sent everything that they have not stored.
        xi = _safe_divide(jnp.linalg.norm(top_k(accumulated) - mean_message), step_norm)
        left_out = _safe_divide(jnp.linalg.norm(dense_step - top_k(dense_step)), step_norm)

        contraction = jnp.sqrt(1 - codec.count(n) / n)
        bound = contraction * jnp.linalg.norm(old_error) + (contraction + xi) * step_norm
        lemma_ratio = _safe_divide(jnp.linalg.norm(new_error), bound)
        return xi, left_out, lemma_ratio


def _mean_stored_error(state: RoundState) -> Float[Array, " n"]:
    """Return the mean over the workers of what they have not yet sent."""
    assert state.uplink is not None
    return jnp.mean(state.uplink[:, 0], axis=0)


def _safe_divide(a: Array, b: Array) -> Array:
    """Return a / b, or a where b is 0. In all uses a is then 0 too."""
    return a / jnp.where(b > 0, b, 1)
