"""Run a method of `fallline.federated` on real machines, with Flower: `pip install "fallline[flower]"`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from jaxtyping import Array, ArrayLike, PyTree

from ..core.errors import InputError, check_count, check_positive
from ..core.running._metric_log import MetricLog, Metrics

if TYPE_CHECKING:
    from flwr.app import Context
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp

    from ..core.algorithms.solver import Solver
    from ..federated.trained import Trained

__all__ = ["apps"]


class Apps(NamedTuple):
    """Flower's `ServerApp` and `ClientApp`."""

    server: ServerApp
    client: ClientApp


def _do_nothing(*arguments: object) -> None:
    """Stand in for a callback that the user has not passed."""


def apps(
    method: Solver,
    loss: Callable[..., PyTree],
    x0: PyTree,
    load: Callable[[Context], PyTree],
    *,
    nodes: int = 2,
    rounds: int = 100,
    batch_size: int | None = 32,
    held_out: float = 0.2,
    weights: str | ArrayLike | None = None,
    key: Array | int | None = None,
    timeout: float = 600.0,
    callback: Callable[[int, PyTree], object] = _do_nothing,
    on_server: Callable[[Context, Trained], object] = _do_nothing,
    on_node: Callable[[Context, PyTree], object] = _do_nothing,
    cache: str | Path | None = "~/.cache/fallline",
    checkpoint: str | Path | None = None,
    evaluate: bool | None = None,
    statistics: str = "averaged",
    metrics: Metrics | None = None,
    every: int = 10,
) -> Apps:
    """Make the `ServerApp` and the `ClientApp` of a federated training run, which `flwr run` starts.

    Write `both = apps(…)` in a module, and name `module:both.server` and `module:both.client` in the app's
    `pyproject.toml`: Flower does not find names that come from unpacking a pair.

    A node that does not answer in time, or whose reply is malformed or NaN, is left out of that round and named in the
    log. The number of rows that it states is its weight, and sets no other node's work. A node with another
    method, another shape of the model, or a table with other columns than most have, is rejected. Columns in
    another order are matched by name.

    Clients are numbered in the order of the `partition-id` in their nodes' configurations. A restarted node
    is recognized by that id and its number of rows. Functions, such as the loss or a schedule, are not compared.

    **Arguments:**
    - `method`: one with a server: any of `fallline.federated`, and `diff2` and `decentralized_noise`.
    - `loss`, `x0`, `rounds`, `batch_size`, `held_out` (a fraction), `weights`, `evaluate`, `statistics`, `metrics`,
      `every`: as for `fallline.federated.train`. The metrics are evaluated on the server.
    - `load`: `load(context)` returns a node's own arrays, such as `(X, y)`, the same at each call. They stay there.
      For a PyTorch module it may return a loader, or a pair of loaders for training and for testing. Without the
      second, a model that could memorize its rows has no `success`.
    - `nodes`: the run begins when this many nodes are connected, with all that are connected then.
    - `key`: with a seed, the run is that of `train` up to rounding. With None every party draws its own secret random
      numbers, which privacy needs.
    - `timeout`: the seconds to wait for the nodes, at the start, for each answer, and in an outage. After a
      longer outage the run ends as interrupted.
    - `callback`: `callback(round, model)` runs on the server after each round; a true result ends the run. For a
      model with running statistics, the nodes are first asked for these.
    - `on_server`: `on_server(context, trained)` gets a result like that of `train`, with only `metrics` in its history.
    - `on_node`: `on_node(context, model)` gets the final model on each node, its own if the method makes one.
    - `cache`: a folder for compiled programs on each node, unless JAX has one already; or None. Flower starts a new
      process for every message.
    - `checkpoint`: a folder on each machine. The server saves every round there, and the same app then resumes the
      run. Nodes keep what the method remembers, such as the control variates of SCAFFOLD, across restarts.

    **Raises:** `InputError` for a bad argument, or without Flower. The server raises `RunError` for too few nodes.
    """
    from ..federated._deployment.agreement import Agreement  # slow to import

    agreement = Agreement(
        method, loss, x0, rounds, batch_size, held_out, weights, key, evaluate=evaluate, statistics=statistics
    )
    if metrics is None:
        metrics = {}
    check_count("nodes", nodes, 1)
    check_positive("timeout", timeout)
    MetricLog(metrics, every)  # checks both arguments before any run
    _check_callables(load=load, callback=callback, on_server=on_server, on_node=on_node)
    if not isinstance(checkpoint, str | Path | None):
        raise InputError("checkpoint", got=type(checkpoint).__name__, expected="a folder, or None")
    folder = None if checkpoint is None else Path(checkpoint).expanduser()

    flower_apps = _make_empty_apps()  # before the next two imports, which need Flower
    from ._flower.node import FlowerNode
    from ._flower.server import FlowerServer

    server = FlowerServer(
        agreement=agreement,
        min_nodes=nodes,
        timeout=timeout,
        folder=folder,
        metrics=metrics,
        every=every,
        callback=None if callback is _do_nothing else callback,  # without one the nodes need not send statistics
        on_server=on_server,
    )
    node = FlowerNode(agreement=agreement, load=load, on_node=on_node, cache=cache, folder=folder)

    # `main()` and `train()` are Flower's decorators, which register the functions that the apps run.
    flower_apps.server.main()(server.run)
    flower_apps.client.train()(node.reply)
    return flower_apps


def _check_callables(**arguments: object) -> None:
    """Raise `InputError` for the first of these arguments that is no function."""
    for name, argument in arguments.items():
        if not callable(argument):
            raise InputError(name, got=type(argument).__name__, expected="a function")


def _make_empty_apps() -> Apps:
    """Import Flower, and make apps that have no functions yet.

    **Raises:** `InputError` if Flower is not installed.
    """
    try:
        from flwr.clientapp import ClientApp
        from flwr.serverapp import ServerApp
    except ImportError:
        raise InputError("apps", got="a call without Flower", expected='pip install "fallline[flower]"') from None
    return Apps(server=ServerApp(), client=ClientApp())
