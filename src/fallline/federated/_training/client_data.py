"""The arguments of `train` that concern the data, as rows for training and for testing and a weight for each client."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Bool, Float, PyTree
from numpy.typing import ArrayLike

from ...core.algorithms.solver import Solver
from ...core.arrays import inputs
from ...core.arrays._arrays import is_finite
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import InputError
from ...distributed.protocol.federation import Federation
from ...distributed.protocol.method import Method
from ..clients import convert_client_data, count_examples, normalize_client_weights, split_train_test
from .private_loaders import read_examples_once
from .streams import Loaders, has_loaders

DEFAULT_HELD_OUT_FRACTION = 0.2  # the fraction of each client's rows that is kept for testing


class ClientData(NamedTuple):
    """The data of all clients. With `loaders`, a sample of their first batches stands in for the arrays.

    `original` has the data before they were converted and divided, with the names of their columns. `is_finite` says
    for each client whether all its numbers are, and `remarks` are for the user.
    """

    original: Sequence[PyTree]
    training: list[PyTree]
    testing: list[PyTree]
    batch_size: int | None
    weights: Float[np.ndarray, " clients"]
    is_finite: Bool[np.ndarray, " clients"]
    loaders: Loaders | None
    remarks: tuple[str, ...]

    @property
    def has_test_rows(self) -> bool:
        """Whether any client has rows for testing."""
        return any(count_examples(rows) > 0 for rows in self.testing)

    def finite_training_rows(self) -> list[PyTree]:
        """Return the rows for training, with zeros for a client whose data are not finite."""
        return [
            rows if is_usable else jax.tree.map(np.zeros_like, rows)
            for rows, is_usable in zip(self.training, self.is_finite, strict=True)
        ]


def read_clients(
    clients: Sequence[PyTree],
    method: Solver,
    *,
    batch_size: int | None,
    held_out: float | Sequence[PyTree] | None,
    weights: str | ArrayLike | None,
    checkpoint: Checkpoint | str | Path | None,
) -> ClientData:
    """Split the clients' data into training rows and test rows, and compute the clients' weights.

    The arguments are those of `train`. A client has either arrays or a data loader.

    **Raises:** `InputError` for data that are not finite, unless a server can leave out the clients who have them.
    """
    if method.is_private and has_loaders(clients):
        clients = read_examples_once("clients", clients)
        if isinstance(held_out, list | tuple):
            held_out = read_examples_once("held_out", held_out)
        elif held_out is None:
            held_out = 0

    if has_loaders(clients):
        # Only the training rounds read whole loaders. All other steps use `sample`, each loader's first batches.
        loaders = Loaders(clients, method, checkpoint)
        unsplit_data = training = loaders.sample
        testing = loaders.read_held_out(held_out)

        rows_per_batch = loaders.max_batch_size

        # Weights by size must come from the lengths of the loaders, since the samples are shorter.
        weighting, remarks = loaders.resolve_weights(
            resolve_client_weights(method, weights), is_default=weights is None
        )
    else:
        loaders = None
        unsplit_data = clients
        training, testing = split_train_test(clients, DEFAULT_HELD_OUT_FRACTION if held_out is None else held_out)
        rows_per_batch = batch_size
        weighting, remarks = weights, ()

    are_finite = np.array([is_finite(client_rows) for client_rows in zip(training, testing, strict=True)])
    client_weights = _compute_client_weights(method, weighting, training)

    # A private model must not show by the absence of a whole client that one of its rows is not finite.
    can_leave_out = isinstance(method, Federation) and not method.is_private and client_weights[are_finite].any()
    if not can_leave_out:
        inputs.check_finite("clients", convert_client_data(unsplit_data))
        inputs.check_finite("held_out", testing)
    return ClientData(
        original=unsplit_data,
        training=training,
        testing=testing,
        batch_size=rows_per_batch,
        weights=client_weights,
        is_finite=are_finite,
        loaders=loaders,
        remarks=remarks,
    )


def _compute_client_weights(method: Solver, weights: str | ArrayLike | None, training: list[PyTree]) -> np.ndarray:
    """Convert the argument `weights` of `train` to numbers that sum to 1, given each client's `training` rows."""
    sizes = np.array([count_examples(rows) for rows in training])
    return normalize_client_weights(resolve_client_weights(method, weights), sizes)


def resolve_client_weights(method: Solver, weights: str | ArrayLike | None) -> str | ArrayLike:
    """Return the argument `weights` of `train` as `Clients` takes it.

    **Raises:** `InputError` for weights that the method would ignore.
    """
    # A solver that does not know of workers minimizes the weighted objective as a whole.
    follows_weights = "workers" not in method.needs or (isinstance(method, Method) and method.weighs)
    if follows_weights:
        return "size" if weights is None else weights
    if weights is not None and not (isinstance(weights, str) and weights == "equal"):
        raise InputError(
            "weights", got=repr(weights), expected=f'"equal": {method.name} gives all clients the same weight'
        )
    return "equal"
