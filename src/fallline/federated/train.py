"""`train`: one call from the clients' arrays to a model that is tested on rows of each client."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Unpack, cast

import jax
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_flag
from ..core.objectives.host_calls import reraising_callback_errors
from ..core.running._job import accepts_run_options
from ..core.running._metric_log import MetricLog, Metrics
from ..core.running.options import LoopOptions, check_options
from ..core.running.privacy import asks_for_metrics, privacy_caveats
from ..core.running.private_key import choose_private_key
from ..core.running.setup import as_random_key
from ..distributed.protocol.federation import Federation
from ._modules.loss import ModuleLoss
from ._modules.methods import runs_in_pytorch
from ._modules.result import build_training_result
from ._modules.rounds import DEFAULT_RECORD_INTERVAL, RoundLoop
from ._modules.simulation import Simulation
from ._training.client_data import read_clients, resolve_client_weights
from ._training.jax_training import train_in_jax
from ._training.restarts import start_in_pytorch
from ._training.user_model import UserModel
from .clients import Clients
from .local import fed_avg
from .trained import Trained

__all__ = ["Trained", "resolve_client_weights", "train"]

_HISTORY_COLUMNS = ("value", "model_norm", "rounds", "bytes_up", "bytes_down", "batch_value")  # that a history may have


@reraising_callback_errors()
@accepts_run_options
def train(
    loss: Callable[..., PyTree],
    x0: PyTree,
    clients: Sequence[PyTree],
    method: Solver | None = None,
    *,
    rounds: int = 100,
    batch_size: int | None = 32,
    held_out: float | Sequence[PyTree] | None = None,
    weights: str | ArrayLike | None = None,
    key: Array | int | None = None,
    evaluate: bool | None = None,
    statistics: str = "averaged",
    metrics: Metrics | None = None,
    **options: Unpack[LoopOptions],
) -> Trained:
    """Train a model on data that stay with the clients, simulated on one device.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`. With a third parameter `key` it gets a new key
      for each local step. With an `equinox.nn.State` in `x0` it returns `(losses, state)`. That of a PyTorch module
      may return the mean of the batch.
    - `x0`: any pytree of floating arrays, or a model of Equinox, Flax NNX or PyTorch, which may be in training mode.
      A module trains in PyTorch, on its device. The result is a copy that shares the frozen parameters with it.
    - `clients`: a list with one pytree of arrays for each client, such as `(X, y)`, of any lengths. Or one
      with a loader for each client: an iterable of such batches other than a list, such as a PyTorch `DataLoader`.
    - `method`: one of `fallline.federated` or `fallline.distributed`; by default `fed_avg()`. If it is given no step
      size, the columns may have any units: a change of variables and the step size are measured from the clients' data
      (`fallline.federated.conditioning`), except for a private method. Of a module only the step size is measured.
      Numbers that you give are used as they are.
    - `rounds`: the step limit.
    - `batch_size`: the examples that a client draws for a gradient, with replacement; None for all of them.
      A size above 4096 and above that of every client means all of them too.
      Loaders make their own batches. A private method ignores both, and reads a `DataLoader` into memory.
    - `held_out`: the fraction of each client's rows kept for testing, the same rows for every key; or a list like
      `clients` with rows for testing. By default 0.2, and nothing for loaders, which take no fraction.
      Without such rows, a private run has no `success`, nor has a model that could memorize its training rows.
    - `weights`: as for `Clients`. By default `"size"`, or `"equal"` for methods that know no weights.
    - `key`: of `jax.random`, or a seed. By default 0; for a private method, a secret one from the operating system.
    - `evaluate`: whether losses are computed, for the history and on the held-out rows. By default they are, except
      for a private method, whose ε does not cover them.
    - `statistics`: the running statistics of batch normalization are computed for the final model on each client. They
      are `"averaged"`, or stay `"local"` to `model(i)`.
    - `metrics`: functions of the common model by name, such as `{"accuracy": accuracy}`. Each gets the complete model
      in the form of `x0`, with its running statistics, at the start, after each `every` rounds and at the end.
      `history` has their values.
    - `options`: `stop`, `record`, `every` (10 by default), `callback`, `checkpoint`, `progress`, `seconds`, as for
      `minimize`.

    **With a PyTorch module:**
    - A batch whose labels are all −100 takes its step with a zero gradient, and counts in no loss. A client with only
      such batches is left out of the round.
    - Shuffling and dropout follow `key`, and leave the global generators unchanged.
    - Steps and messages of 16-bit parameters are in float32.
    - Running statistics are computed for the final model, on up to 32 batches of a client. Other floating buffers of
      the `state_dict` go to the clients with the model, and are averaged after each round; the counts of bytes leave
      them out. A method that runs in JAX warns if they change, and a private one refuses them.
    - Training losses use a round's number of batches, or at least 200 for a small model on arrays.
    - On resuming, and in every round on Flower, a loader with a state continues from it. Any other is read again up to
      its position; a `DataLoader` with a length and no `generator` repeats only its present pass. Loaders that share a
      `generator` resume with other shuffles. A checkpoint refuses loaders of other lengths, and another loss on the
      same first batch.

    **Returns:** a `Trained`; print it. A server leaves out a client whose data or replies are not finite, and a warning
    names it. A private run rejects such data. So does a run without a server, which such a reply ends as diverged.

    **Raises:** `InputError` before anything is compiled, for example for a client without examples.
    """
    if method is None:
        method = fed_avg()
    if not isinstance(method, Solver):
        raise InputError(
            "method", got=trees.describe_array(method), expected="a method such as fed_avg() or fed_speed()"
        )
    check_count("rounds", rounds, 1)
    check_options(options)
    check_choice("statistics", statistics, ("averaged", "local"))
    is_evaluated = _is_evaluated(method, evaluate, options)
    every = options.get("every")
    metric_log = (
        None
        if metrics is None
        else MetricLog(metrics, DEFAULT_RECORD_INTERVAL if every is None else every, _HISTORY_COLUMNS)
    )

    checkpoint = options.get("checkpoint")
    is_key_secret = False
    if method.is_private:
        key, is_key_secret = choose_private_key(key, checkpoint)
        if is_evaluated and not asks_for_metrics(Clients.measures, options.get("record"), options.get("stop")):
            options["record"] = (*Clients.measures, *(options.get("record") or ()))
    run_key = as_random_key(0 if key is None else key, "train")

    if runs_in_pytorch(loss, x0, method, checkpoint):
        module_loss = ModuleLoss(loss, x0)
        module_loss.x = start_in_pytorch(module_loss, method, checkpoint)
        simulation = Simulation(
            module_loss,
            clients,
            cast(Federation, method),
            run_key,
            rounds=int(rounds),
            batch_size=batch_size,
            held_out=held_out,
            weights=weights,
            has_checkpoint=checkpoint is not None,
        )
        run = RoundLoop(simulation, int(rounds), is_evaluated, options, metric_log)
        return build_training_result(
            simulation, run, clients, is_evaluated=is_evaluated, has_local_statistics=statistics == "local"
        )

    user = UserModel(loss, x0, method)
    has_64_bits = jax.config.read("jax_enable_x64")
    with jax.enable_x64(has_64_bits or user.is_torch):
        data = read_clients(
            clients, method, batch_size=batch_size, held_out=held_out, weights=weights, checkpoint=checkpoint
        )
    with jax.enable_x64(user.choose_precision(data) or has_64_bits):
        return train_in_jax(
            user,
            data,
            method,
            run_key,
            rounds=rounds,
            is_evaluated=is_evaluated,
            has_local_statistics=statistics == "local",
            caveats=privacy_caveats(method, is_seeded=not is_key_secret, is_evaluated=is_evaluated),
            metrics=metric_log,
            options=options,
        )


def _is_evaluated(method: Solver, evaluate: bool | None, options: LoopOptions) -> bool:
    """Whether losses are computed. A private run does so only on request."""
    if evaluate is not None:
        check_flag("evaluate", evaluate)
        return evaluate
    return not method.is_private or asks_for_metrics(Clients.measures, options.get("record"), options.get("stop"))
