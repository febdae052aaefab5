"""signSGD and Signum with majority vote: communication of one bit for each coordinate, in both directions.

    worker m:   v_m ← β v_m + (1 − β) g_m,   sends sign(v_m)
    server:     sends sign(Σ_m sign(v_m))
    all:        x ← x − η (sign(Σ_m sign(v_m)) + λ x)

β = 0 is signSGD, otherwise Signum: the momentum is the worker's, before the sign, and the decay λ x is outside of it.
Bits are really packed, 32 a word, and votes counted on the packed words. Zeros and ties are +1 and −1 in turn.

| paper | here           |
|-------|----------------|
| η     | `step_size`    |
| β     | `beta`         |
| λ     | `weight_decay` |

Source: J. Bernstein, J. Zhao, K. Azizzadenesheli and A. Anandkumar, *signSGD with Majority Vote is Communication
Efficient and Fault Tolerant*, ICLR 2019 (arXiv 1810.05291), Algorithm 1; J. Bernstein, Y.-X. Wang, K. Azizzadenesheli
and A. Anandkumar, *signSGD: Compressed Optimisation for Non-Convex Problems*, ICML 2018 (arXiv 1802.04434), for the
densities and the failure of a sign.

Guarantee: for f with smoothness constants L in each coordinate, noise there that is unimodal and symmetric, with
standard deviations σ, and a fraction α < 1/2 of workers that invert their signs, N gradients of each in large batches:

    (1/K Σ_k E‖g_k‖₁)² ≤ 4/√N (‖σ‖₁/((1 − 2α)√M) + √(‖L‖₁ (f_0 − f*)))²

with η = √((f_0 − f*)/(‖L‖₁ K)). A fixed η ends in a box of its size: let it fall to converge to a point.

Departures: none. The paper leaves zeros and ties open. The authors' code always counts them as +1, which lets the
weights drift if the number of workers is even.

Use it where communication is slow or some workers are faulty. The vote is the sign of a median: if the workers have
different data, it converges to a kind of median of their solutions, not to the minimizer of the mean. The theorem does
not cover workers that cooperate and know all messages. Clipping or scaling gradients has no effect.
"""

from __future__ import annotations

from typing import Unpack

import jax.numpy as jnp
import optax
from jaxtyping import Array, Float

from ..core.algorithms.optimizer import optimizer
from ..core.arrays.inputs import as_floats
from ..core.errors import check_nonnegative, check_positive
from ._schedules import Schedule
from .aggregators import Majority
from .codecs import Signs
from .round import Round, RoundOptions
from .rules import Momentum, Step

__all__ = ["density", "sign_failure_bound", "sign_sgd_majority_vote", "signal_to_noise"]


def decayed_step(learning_rate: optax.ScalarOrSchedule, weight_decay: float) -> optax.GradientTransformation:
    """Build the step x ← x − η (u + λ x) for an update u, the learning rate η and the weight decay λ."""
    return optax.chain(optax.add_decayed_weights(weight_decay), optax.sgd(learning_rate))


def sign_sgd_majority_vote(
    step_size: float | Schedule,
    beta: float = 0.9,
    *,
    weight_decay: float = 0.0,
    **options: Unpack[RoundOptions],
) -> Round:
    """signSGD or Signum with majority vote (Bernstein et al. 2019, Algorithm 1), a solver of `Sharded` problems.

    **Arguments:**
    - `step_size`: η, a number or an Optax schedule. Every coordinate changes by η in every round, so choose it as small
      as for Adam; it is 1e-4 in the paper's training on ImageNet.
    - `beta`: β, at least 0 and below 1; 0 is signSGD.
    - `weight_decay`: λ.
    - `options`: attack, channel, blocks and exchange, as for `Round`; the theorem covers the attacks `SignFlip` and
      `RandomSigns`.

    **Returns:** a solver of a `Sharded` problem, for `minimize`.

    **Raises:** `InputError` for numbers out of range, and as `Round` does, for example if half of the workers or more
    are Byzantine.

    **Example:** Linear regression on five workers, one of which flips its signs.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=5), batch_size=16)
    >>> solver = fd.sign_sgd_majority_vote(0.005, attack=fd.SignFlip(1))
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    if not callable(step_size):
        check_positive("step_size", step_size)
    check_nonnegative("weight_decay", weight_decay)

    # `Signs("none")` sends one bit for each coordinate and no scale. The server's step includes the weight decay.
    return Round(
        worker=Momentum(beta),
        uplink=Signs("none"),
        aggregator=Majority(),
        downlink=Signs("none"),
        server=Step(optimizer(decayed_step, learning_rate=step_size, weight_decay=weight_decay)),
        label="Signum" if beta else "signSGD",
        **options,
    )


def density(v: Float[Array, " d"]) -> Float[Array, ""]:
    """φ(v) = ‖v‖₁²/(d ‖v‖₂²): 1/d if only one entry is not zero, 1 if all entries have the same size.

    The densities of gradient, noise and curvature determine whether signSGD or SGD has the better bound.
    """
    v = as_floats("v", v, "a real array")
    return jnp.sum(jnp.abs(v)) ** 2 / (v.size * jnp.sum(v**2))


def signal_to_noise(gradients: Float[Array, "samples d"]) -> Float[Array, " d"]:
    """S_i = |mean|/σ_i of stochastic gradients at one point, given as rows; infinite where all are equal."""
    gradients = as_floats("gradients", gradients, "a real array of shape (samples, d)", ndim=2)
    return jnp.abs(jnp.mean(gradients, axis=0)) / jnp.std(gradients, axis=0, ddof=1)


def sign_failure_bound(s: Float[Array, ...]) -> Float[Array, ...]:
    """An upper bound on the probability that a stochastic gradient has the wrong sign, for a signal-to-noise ratio S.

    It is 2/(9 S²) for S > 2/√3, else 1/2 − S/(2√3), by Gauss's inequality for unimodal and symmetric noise.
    """
    s = jnp.asarray(as_floats("s", s, "real numbers", requires_finite=False))
    is_small = s <= 2 / jnp.sqrt(3)
    return jnp.where(is_small, 0.5 - s / (2 * jnp.sqrt(3)), 2 / (9 * jnp.where(is_small, 1, s) ** 2))
