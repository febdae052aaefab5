"""DoubleSqueeze: stochastic gradient descent with compression and error feedback in both directions.

    worker i:   v⁽ⁱ⁾ = ∇F(x_t; ζ⁽ⁱ⁾) + δ⁽ⁱ⁾_{t−1},   sends Q[v⁽ⁱ⁾],   δ⁽ⁱ⁾_t = v⁽ⁱ⁾ − Q[v⁽ⁱ⁾]
    server:     v = 1/n Σ_i Q[v⁽ⁱ⁾] + δ_{t−1},       sends Q[v],      δ_t = v − Q[v]
    all:        x_{t+1} = x_t − γ Q[v]

| paper | here        |
|-------|-------------|
| γ     | `step_size` |
| Q     | `codec`     |

Source: H. Tang, C. Yu, X. Lian, T. Zhang and J. Liu, *DoubleSqueeze: Parallel Stochastic Gradient Descent with
Double-pass Error-Compensated Compression*, ICML 2019 (arXiv 1905.05957), Algorithm 1.

Guarantee: for L-smooth f, gradients of variance σ², E‖Q[v] − v‖ ≤ ε/2 and γ = 1/(4L + σ√(T/n) + ε^{2/3}T^{1/3}),
constants as recalled, the mean of E‖∇f(x_t)‖² over T steps is O(σ/√(nT) + ε^{2/3}/T^{2/3} + 1/T): what the compression
costs is of higher order. For any Q, and γ that does not change, x_t − γ δ_{t−1} − γ/n Σ_i δ⁽ⁱ⁾_{t−1} moves as
uncompressed stochastic gradient descent does.

Departures: none.

Use it where communication is slow in both directions. The paper's 1-bit codec with ℓ2 scale is not a contraction for
sparse gradients; `Signs("l1")` always is one. With a codec whose error can exceed the vector, such as `QSGD(1)`, the
memories may grow until the run diverges. For momentum or Adam build the `Round` yourself, with them in the server rule.
"""

from __future__ import annotations

from typing import Unpack

import optax

from ..core.errors import check_positive
from ._measured_round import MeasuredRound
from ._schedules import Schedule
from .aggregators import Mean
from .codecs import Codec, Signs
from .feedback import ErrorFeedback
from .protocol.method import DEFAULT_STEP_SIZE
from .round import Round, RoundOptions
from .rules import Gradient, Step

__all__ = ["double_squeeze"]


def double_squeeze(
    step_size: float | Schedule | None = None, codec: Codec | None = None, **options: Unpack[RoundOptions]
) -> Round:
    """DoubleSqueeze (Tang et al. 2019, Algorithm 1), a solver of `Sharded` problems.

    The workers compress their gradients, and the server compresses the mean. Each side adds its compression error to
    its next message.

    **Arguments:**
    - `step_size`: the paper's γ, a number or an Optax schedule, applied after both compressions. By default `minimize`
      chooses it by short trials of SGD, and stores it in `state.tuning.step_size`. The default is 0.1 instead if the
      problem has no minibatches, is a stream, or runs on a mesh, and if the solver runs outside `minimize`. `train`
      cuts that 0.1 if SGD blows up with it.
    - `codec`: the compression Q, for both directions. None is the paper's 1-bit codec, `Signs("l2")`.
    - `options`: the arguments `channel`, `attack`, `blocks` and `exchange` of `Round`.

    **Returns:** a solver of a `Sharded` problem, for `minimize`.

    **Raises:** `InputError` for a step size that is not positive, and as `Round` does.

    **Example:** Linear regression on four workers, with one bit per coordinate in both directions.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.double_squeeze(0.1)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    round_class = Round
    if step_size is None:
        round_class = MeasuredRound  # For this class, `minimize` tunes the step size by trial runs.
        step_size = DEFAULT_STEP_SIZE
    if not callable(step_size):
        check_positive("step_size", step_size)

    # The workers and the server use the same codec, and each adds its own compression error to its next message.
    feedback = ErrorFeedback(Signs("l2") if codec is None else codec)
    return round_class(
        worker=Gradient(),
        uplink=feedback,
        aggregator=Mean(),
        downlink=feedback,
        server=Step(optax.sgd, learning_rate=step_size),
        label="DoubleSqueeze",
        **options,
    )
