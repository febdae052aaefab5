"""FedSpeed: many local steps that do not pull the common model away from the optimum.

    client i:   y ← x;  K times, on one batch each:
                    g₁ = ∇f_i(y),   g₂ = ∇f_i(y + ρ g₁/‖g₁‖)
                    y ← y − η ((1 − α) g₁ + α g₂ + (y − x + h_i)/λ)
                h_i ← h_i + y − x
    server:     x ← the mean of y over the sampled clients + the mean of h_i over all clients

| paper  | here                   |
|--------|------------------------|
| η_l, K | `step_size`, `local_steps` |
| λ      | `proximal_step`        |
| ρ, α   | `radius`, `mixing`     |
| −λ ĝ_i | h_i, a client's memory |

Source: Y. Sun, L. Shen, T. Huang, L. Ding and D. Tao, *FedSpeed: Larger Local Interval, Less Communication Round, and
Higher Generalization Accuracy*, ICLR 2023 (arXiv 2302.10429), Algorithm 1.

Guarantee: for smooth losses, suitable η and λ, and K of the order of the number of rounds T, the mean of E‖∇f‖² is
O(1/T), however much the clients differ (the theorem as recalled). With ρ = 0 a fixed point has ∇f_i(x) = −h_i/λ and
Σ w_i h_i = 0: it is a stationary point of f, which that of FedAvg is not.

Departures: the paper's server takes the mean of h_i over the sampled clients only, which stalls when some are absent.
The rule above is that of the authors' code; `server="sampled"` is the paper's. The ascent has the length ρ, as in their
experiments. Their code also clips a local gradient to the norm 10, which is not done here.

Use it where the clients' data differ much and the same clients come back. The ascent doubles the cost of a step, and
leaves the answer some way from the optimum, in proportion to ρ: for an exact optimum set `radius=0`. The corrections
fade by about ηK/λ in a round. With a short step, as in a regression of large targets, the loss therefore oscillates and
is often above FedAvg's: set `proximal_step` to about 100 η.
"""

from __future__ import annotations

import math
from typing import Unpack, cast

import equinox as eqx
import jax
import optax
from jax.typing import ArrayLike
from jaxtyping import Array, PyTree

from ..core.arrays import _arrays as arrays
from ..core.errors import (
    InputError,
    check_choice,
    check_flag,
    check_nonnegative,
    check_positive,
    check_rate_or_schedule,
    is_traced,
)
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.protocol.client import Client, evaluate_schedule
from ..distributed.protocol.federation import AggregatedReplies
from ..parts._number_types import Scalar
from .local import ClientContext, FedAvg, LocalOptions, make_fed_avg_fields

__all__ = ["fed_speed"]


_DEFAULT_PROXIMAL_STEP = 10.0
_DEFAULT_RADIUS = 0.1


class FedSpeed(FedAvg):
    """The method of `fed_speed`. A `radius` or `relaxation` of None stands for 0.

    A client remembers its correction h_i, the sum of its changes so far, and for a relaxed start its last local model.
    The server remembers the weighted mean of the corrections.
    """

    proximal_step: Scalar
    radius: ScalarOrSchedule | None
    mixing: Scalar
    relaxation: Scalar | None
    corrected: bool = eqx.field(static=True)
    over_all: bool = eqx.field(static=True)

    @property
    def keeps_running_mean(self) -> bool:
        return self.corrected and self.over_all

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        return arrays.zeros_like(x) if self.keeps_running_mean else None

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        correction = arrays.zeros_like(x) if self.corrected else None
        last_model = None if self.relaxation is None else x
        return correction, last_model

    def local_start(self, context: ClientContext) -> PyTree:
        if self.relaxation is None:
            return context.x
        _, last_model = context.memory
        start = arrays.add_scale(context.x, self.relaxation, optax.tree.sub(context.x, last_model))
        return arrays.cast_like(start, context.x)

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        """Compute the batch's loss at the local model y, and the direction of a local step of FedSpeed.

            direction = (1 − mixing) g₁ + mixing · g₂ + (y − x + correction) / proximal_step

        Here g₁ is the gradient at y, and g₂ is the gradient after an ascent step of length `radius` along g₁. The point
        x is the start of the local steps. The correction is the sum of the client's changes in earlier rounds.
        """
        client = context.client
        value, gradient = client.gradient(y, batch)
        mixed_gradient = gradient
        if self.radius is not None:
            norm = arrays.norm(gradient)
            safe_norm = norm + (norm == 0)
            uphill = arrays.add_scale(y, evaluate_schedule(self.radius, client.round) / safe_norm, gradient)
            _, uphill_gradient = client.gradient(arrays.cast_like(uphill, y), batch)
            mixed_gradient = jax.tree.map(lambda g1, g2: g1 + self.mixing * (g2 - g1), gradient, uphill_gradient)

        offset = optax.tree.sub(y, self.local_start(context))
        if self.corrected:
            correction, _ = context.memory
            offset = optax.tree.add(offset, correction)
        return value, arrays.add_scale(mixed_gradient, 1 / self.proximal_step, offset)

    def calls_per_step(self, x: PyTree) -> Calls:
        return Calls(local_gradient=1 if self.radius is None else 2)

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        change = optax.tree.sub(y, context.x)
        last_model = None if self.relaxation is None else y
        if not self.corrected:
            return change, (None, last_model)

        correction_change = change if self.relaxation is None else optax.tree.sub(y, self.local_start(context))
        correction = optax.tree.add(context.memory[0], correction_change)
        memory = (correction, last_model)
        if not self.over_all:
            # A server that keeps no mean of all corrections gets this one with the change.
            return optax.tree.add(change, correction), memory
        if self.relaxation is None:
            return change, memory
        # The server does not know the relaxed start, so it needs both changes.
        return (change, correction_change), memory

    def forget_unsent(self, memory: PyTree, unsent: PyTree) -> PyTree:
        correction, last_model = memory
        return (optax.tree.sub(correction, unsent), last_model) if self.keeps_running_mean else memory

    def combine_replies(self, replies: AggregatedReplies, server: PyTree) -> tuple[PyTree, PyTree]:
        if server is None:
            return replies.mean, None
        if self.relaxation is None:
            change = correction_change = replies.mean
        else:
            change, correction_change = replies.mean
        server = replies.update_running_mean(server, correction_change)
        return optax.tree.add(change, server), server


def fed_speed(
    step_size: ScalarOrSchedule | None = None,
    *,
    proximal_step: float | None = None,
    radius: ScalarOrSchedule | None = None,
    mixing: float = 1.0,
    relaxation: float = 0.0,
    corrected: bool = True,
    server: str = "all",
    **options: Unpack[LocalOptions],
) -> FedSpeed:
    """FedSpeed (Sun et al. 2023), a method for `train`.

    Client i starts its local model y at the server's model x. Its correction h_i is the sum of its changes y − x in
    earlier rounds. A local step is

        g₁ = ∇f_i(y),   g₂ = ∇f_i(y + ρ g₁/‖g₁‖),
        y ← y − η ((1 − α) g₁ + α g₂ + (y − x + h_i)/λ).

    **Arguments:**
    - `step_size`: η, below λ; a number or a schedule `round -> number`. By default as for `fed_avg`.
    - `proximal_step`: λ, in the units of the step size, by default 10. The smaller, the nearer a client stays to x.
    - `radius`: ρ, in the units of x; a number or a schedule, by default 0.1. With 0 the method is FedDyn.
    - `mixing`: α, the weight of the gradient g₂, from 0 to 1.
    - `relaxation`: β; a client starts from x + β (x − its last y) instead of x, and measures its proximal term and
      its change from there. The authors' code offers 0.1. With `server="all"` a client then sends two vectors.
    - `corrected`: False keeps h_i at 0. Then ρ = 0 is FedProx, λ = ∞ is FedSAM, and both together are FedAvg.
    - `server`: over which clients h_i is averaged, `"all"` or `"sampled"`.
    - `options`: as for `fed_avg`.

    If you give λ or a positive ρ, `train` does not rescale the model's variables, since that would change their units.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for a number out of range, such as a step size of λ or more.

    **Example:** Linear regression over four clients.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 100, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.federated.fed_speed()
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    # `with_units` lists the arguments that forbid rescaling the variables if they are given. A radius of 0 is the same
    # in any units, so it counts as not given.
    has_zero_radius = isinstance(radius, int | float) and radius == 0
    radius_with_units = None if has_zero_radius else radius
    fields = make_fed_avg_fields(step_size, options, with_units=(proximal_step, radius_with_units))
    if proximal_step is None:
        proximal_step = _DEFAULT_PROXIMAL_STEP
    if radius is None:
        radius = _DEFAULT_RADIUS

    check_flag("corrected", corrected)
    is_infinite = isinstance(proximal_step, float) and proximal_step == math.inf
    has_no_proximal_term = is_infinite and not corrected  # Only in this case is infinity allowed.
    if not has_no_proximal_term:
        check_positive("proximal_step", proximal_step)
    check_rate_or_schedule("radius", radius)
    check_nonnegative("mixing", mixing)
    check_nonnegative("relaxation", relaxation)
    check_choice("server", server, ("all", "sampled"))
    if not is_traced(mixing) and mixing > 1:
        raise InputError("mixing", got=mixing, expected="a number from 0 to 1")

    # A local step shrinks y − x by the factor 1 − step_size / proximal_step, which must stay positive.
    first_step_size = evaluate_schedule(fields["step_size"], 0)
    if not is_traced((first_step_size, proximal_step)) and first_step_size >= proximal_step:
        expected = f"less than proximal_step, {proximal_step}: or the local steps overshoot"
        raise InputError("step_size", got=first_step_size, expected=expected)

    # A radius or a relaxation of 0 is stored as None, so that the code for it is not compiled.
    return FedSpeed(
        **fields,
        proximal_step=1.0 * proximal_step,
        radius=radius if callable(radius) else _none_if_zero(radius),
        mixing=1.0 * mixing,
        relaxation=_none_if_zero(relaxation),
        corrected=corrected,
        over_all=server == "all",
    )


def _none_if_zero(number: ArrayLike) -> Scalar | None:
    """Turn 0 into None, so that the work which it would multiply is not compiled. A traced number stays as it is."""
    if is_traced(number):
        return cast(Array, number)
    return float(cast(float, number)) or None
