"""`Trained`: the result of a federated training run."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import Float, PyTree

from ..core.arrays import inputs
from ..core.errors import InputError, check_count
from ..core.results.calls import Calls
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running.privacy import privacy_caveats
from ._training.variables import Variables
from .clients import take_rows

__all__ = ["FAILED_ENDINGS", "Trained", "describe_excluded_clients", "mean_ignoring_nan", "privacy_caveats"]

FAILED_ENDINGS = (Ending.DIVERGED, Ending.POOR_FIT)


_MAX_LISTED_CLIENTS = 8  # a message names so many, and only counts or hints at the others


@dataclasses.dataclass(frozen=True, repr=False)
class Trained(Result):
    """The result of `train`.

    **Fields:**
    - `x`: the model, in the form of `x0`. If `is_personal`, each client has its own, and the arrays have a leading axis
      of clients; `model(i)` gives one. `common`: the model for somebody who did not take part.
    - `losses`: the mean loss of each client on its held-out rows, shape `(clients,)`; NaN for a client without any.
      `losses_before`: the same for `x0`. If nothing was held out (`is_tested` is False), both are on the training rows.
      Unless `is_evaluated`, as by default for a private method, all are NaN, and `success` rests on no exact loss.
      A private method then judges its run by its noisy gradients, and by a noisy vote of the held-out rows.
    - `left_out`: for each client that ever sent NaN or nothing, how often.
    - `status`, `history`, `calls`, `state`: as in a `Solution`. A step is a round, and the history has training losses.
    - `remarks`: what else the method has to say.
    - `success`: whether the final model can be used, at the step limit too. `shortfalls` says why not, and `warnings`
      has these sentences and more. `quality` has `mean_loss` beside `baseline`, which is that of a constant
      prediction: the model is fitted to a sample of the training rows, all with one input. Without derivatives, or
      after a short run of a large model, it is the best of a few of the model's own predictions. For a loss without
      separate targets, `quality` has the loss of `x0` instead.
    - `variables`: the change of variables that was measured. `state.x` and `state.models` are the model's; what the
      method remembers beside them is in the variables z of its steps, and `variables(z)` is the model's arrays.
    """

    x: PyTree
    common: PyTree
    is_personal: bool
    losses: Float[np.ndarray, " clients"]
    losses_before: Float[np.ndarray, " clients"]
    is_tested: bool
    left_out: dict[int, int]
    status: Status
    history: dict[str, np.ndarray]
    calls: Calls
    state: Any
    remarks: tuple[str, ...]
    shortfalls: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    baseline: float | None = None
    variables: Variables = dataclasses.field(default_factory=Variables)
    is_evaluated: bool = True
    own_model: Callable[[int], PyTree] | None = None

    def _to_file(self) -> dict[str, PyTree]:
        """Store the clients' models in place of the function that builds them."""
        return vars(self) | {"own_model": self.own_model and list(map(self.own_model, range(len(self.losses))))}

    def _from_file(self) -> Trained:
        if models := vars(self)["own_model"]:
            vars(self)["own_model"] = models.__getitem__
        return self

    @property
    def success(self) -> bool:
        return self.status.ending not in FAILED_ENDINGS and not self.shortfalls

    @property
    def warnings(self) -> tuple[str, ...]:
        """The `shortfalls`, and other reasons to doubt the model."""
        left_out = (
            (f"left out for sending NaN or nothing: {describe_excluded_clients(self.left_out)}",)
            if self.left_out
            else ()
        )
        return (*self.shortfalls, *self.doubts, *left_out)

    @property
    def quality(self) -> Quality | None:
        """`mean_loss` beside that of a trivial answer."""
        if not self.is_evaluated:
            return None
        name = f"{'held-out' if self.is_tested else 'training'} loss"
        if self.baseline is None:
            return Quality(name, self.mean_loss, mean_ignoring_nan(self.losses_before), "the initial point")
        return Quality(name, self.mean_loss, self.baseline, "a constant prediction")

    @property
    def mean_loss(self) -> float:
        """The mean of `losses`; each client counts once."""
        return mean_ignoring_nan(self.losses)

    @property
    def worst_loss(self) -> float:
        """The largest of `losses`."""
        return float(np.fmax.reduce(self.losses))

    def model(self, client: int) -> PyTree:
        """Return the model that a client uses.

        **Raises:** `InputError` for a number that is no client's.
        """
        check_count("client", client, 0)
        if client >= len(self.losses):
            raise InputError("client", got=client, expected=f"a number below {len(self.losses)}")
        if self.own_model is not None:
            return self.own_model(int(client))
        if not self.is_personal:
            return self.x
        x, rebuild = inputs.split_parameters(self.x)
        return rebuild(take_rows(x, int(client)))

    def _describe_losses(self) -> list[str]:
        """Return the summary's lines on the clients' losses: their mean and the worst, and which clients have none."""
        if not self.is_evaluated:
            return ["the model was not measured, so it may be poor: evaluate=True computes its exact losses"]

        loss_name = "held-out loss" if self.is_tested else "training loss"
        if self.is_personal:
            loss_name += " of their own models"
        initial_loss = mean_ignoring_nan(self.losses_before)
        worst_client = np.argmax(np.nan_to_num(self.losses, nan=-np.inf))
        mean_text = f"mean {self.mean_loss:.4g} (at the start {initial_loss:.4g})"
        lines = [f"{loss_name}: {mean_text}, worst {self.worst_loss:.4g} (client {worst_client})"]

        if not self.mean_loss < initial_loss:
            lines.append(
                "no better than the initial point: the step size may be too large, or the data may not predict"
            )

        # The mean and the worst loss skip clients whose loss is NaN. That includes clients without test rows.
        clients_without_loss = np.flatnonzero(np.isnan(self.losses))
        if len(clients_without_loss) > 0:
            client_names = [f"client {client}" for client in clients_without_loss[:_MAX_LISTED_CLIENTS]]
            if len(clients_without_loss) > _MAX_LISTED_CLIENTS:
                client_names.append("…")
            lines.append(f"not in these figures, for a loss of NaN or no rows to test on: {', '.join(client_names)}")
        return lines

    def __str__(self) -> str:
        lines = [f"{self.status.solver} on {len(self.losses)} clients: {self.status}", *self._describe_losses()]
        if self.left_out:
            lines.append(f"left out for sending NaN or nothing: {describe_excluded_clients(self.left_out)}")
        lines += [*self.remarks, f"calls: {self.calls}"]
        if hasattr(self.state, "bytes_up") and hasattr(self.state, "bytes_down"):
            up = float(self.state.bytes_up) / 1e6
            down = float(self.state.bytes_down) / 1e6
            lines.append(f"an average client sent {up:.3g} MB and received {down:.3g} MB")
        return self.summary(*lines)

    def __repr__(self) -> str:
        return f"<Trained: {'; '.join(str(self).splitlines())}>"


def mean_ignoring_nan(losses: np.ndarray) -> float:
    """Average the losses that are not NaN."""
    return np.nan if np.isnan(losses).all() else float(np.nanmean(losses))


def describe_excluded_clients(left_out: dict[int, int]) -> str:
    """List the clients that were left out, and how often, for a message."""
    first_entries = list(left_out.items())[:_MAX_LISTED_CLIENTS]
    text = ", ".join(
        f"client {client} ({count} {'time' if count == 1 else 'times'})" for client, count in first_entries
    )
    if len(left_out) > _MAX_LISTED_CLIENTS:
        text += f" and {len(left_out) - _MAX_LISTED_CLIENTS} more"
    return text
