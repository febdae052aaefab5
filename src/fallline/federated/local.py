"""Local training and averaging: FedAvg, and FedProx, SCAFFOLD and FedNova, each of which changes a line or two of it.

    client i:   y ← x;   K_i times  y ← y − η g,  g = ∇f_i(y; batch);   sends y − x
    server:     x ← x + η_s Σ_i w_i (y_i − x) / Σ_i w_i      over the sampled clients

Other methods of this package are subclasses of `FedAvg` too. They replace `local_start`, `local_direction`,
`make_client_message` or `combine_replies`. Their arithmetic is that of `core/arrays/_arrays.py`, so that the same rule
runs on JAX arrays and on PyTorch tensors.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple, Self, TypedDict, Unpack, cast

import equinox as eqx
import jax
import optax
from jaxtyping import Array, Int, PyTree

from ..core.arrays import _arrays as arrays
from ..core.arrays._keys import split_keys
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_count, check_nonnegative, check_positive, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.options import check_option_names
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.aggregators import Aggregator
from ..distributed.attacks import Attack
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.protocol.client import Client, check_step_size, evaluate_schedule
from ..distributed.protocol.federation import AggregatedReplies, Federation, Network, Reply, Task
from ..distributed.protocol.method import DEFAULT_STEP_SIZE, choose_tunable_settings
from ..distributed.protocol.uplink import Uplink
from ..distributed.round import Link, describe_poor_pair
from ..parts._number_types import Count, Scalar
from ..parts.attack import box_of
from ._local_optimizer import OptimizerFactory, TorchOptimizer, read_optimizer
from ._uplink_options import find_vote, has_units, read_uplink

__all__ = ["ClientContext", "FedAvg", "as_box", "fed_avg", "fed_nova", "fed_prox", "make_fed_avg_fields", "scaffold"]


Box = tuple[float, float]
"""A lower and an upper bound, the same for all entries."""

_DEFAULT_PROXIMAL = 0.1


class ClientContext(NamedTuple):
    """What a `client` has during a round: its `memory`, the server's model `x`, and the `server_extras`."""

    client: Client
    memory: PyTree
    x: PyTree
    server_extras: PyTree


class FedAvg(Federation):
    """The method of `fed_avg`, and the base class of other rules with local steps.

    A subclass declares its settings as fields, and overrides `local_start`, `local_direction`, `make_client_message` or
    `combine_replies`. For a module, `train` tries these on tensors of zeros. If they return tensors, as arithmetic
    operators and `jax.tree.map` do, the rule runs in PyTorch, and otherwise in JAX. `runs_on_tensors` overrides that.
    """

    runs_on_tensors: ClassVar[bool | None] = None

    step_size: ScalarOrSchedule
    server_step_size: ScalarOrSchedule | None
    local_steps: int = eqx.field(static=True)
    epochs: float | None = eqx.field(static=True)
    sampled: int | None = eqx.field(static=True)
    optimizer: Callable[[Scalar], optax.GradientTransformation] = eqx.field(static=True)
    uplink: Uplink | None = eqx.field(default=None, kw_only=True)

    def __check_init__(self) -> None:
        if self.uplink is None:
            return
        has_own_exchange = type(self).exchange is not FedAvg.exchange or type(self).round is not FedAvg.round
        if has_own_exchange:
            expected = f"None: {self.name} exchanges its messages in its own way"
            raise InputError("codec, aggregator or attack", got="one", expected=expected)
        if (vote := find_vote(self.uplink)) is None:
            return
        if self.keeps_running_mean:
            raise InputError(*vote, expected=f"one that keeps the size of the changes, which {self.name} adds up")
        if isinstance(self.server_step_size, float) and self.server_step_size == 1.0:
            raise InputError(*vote, expected="a server_step_size with it, such as 0.001: it makes each change ±1")

    @property
    def keeps_running_mean(self) -> bool:
        """Whether the server follows the clients' memories by `update_running_mean` of their messages' last change."""
        return False

    @property
    def weighs(self) -> bool:  # type: ignore[override]
        return self.uplink is None or self.uplink.aggregator is None

    @classmethod
    def from_options(cls, step_size: ScalarOrSchedule | None = None, **options: PyTree) -> Self:
        """Make the rule from the arguments of `fed_avg`, and from a subclass's own fields by name."""
        own_names = cls.__dataclass_fields__.keys() - FedAvg.__dataclass_fields__.keys()
        own_fields = {name: options.pop(name) for name in own_names & options.keys()}
        return cls(**make_fed_avg_fields(step_size, options, with_units=tuple(own_fields.values())), **own_fields)

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        count = cast(Sharded, problem).workers.count
        if self.sampled is not None and self.sampled > count:
            raise InputError("sampled", got=self.sampled, expected=f"at most the number of clients, {count}")
        if self.uplink is not None:
            self.uplink.check(x, count, self.sampled or count)
            if self.keeps_running_mean:  # The sums of all clients are aggregated too.
                self.uplink.check(x, count, count)

    def describe_doubts(self) -> tuple[str, ...]:
        return () if self.uplink is None else describe_poor_pair(self.uplink.codec, self.uplink.aggregator)

    # ---- the server

    def init_change_sums(self, problem: Sharded, x: PyTree) -> PyTree:
        if self.uplink is None or self.uplink.aggregator is None or not self.keeps_running_mean:
            return None
        xp = arrays.small_array_namespace(x)
        dtype = xp.promote_types(arrays.real_dtype(x), xp.float32)
        return xp.zeros((problem.workers.count, arrays.flat_size(x)), dtype)

    def round(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        choice_key, key = split_keys(key, 2)
        chosen = network.sample_clients(self.sampled, choice_key)
        return self.exchange(network, self.work, chosen, x, server, key)

    def exchange(
        self, network: Network, work: Task, chosen: Array, x: PyTree, server: PyTree, key: Array
    ) -> tuple[PyTree, PyTree]:
        """Let the chosen clients run the task `work`. Return the next model and the server's new memory."""
        replies = network.ask(work, (x, self.make_server_extras(server)), chosen, uplink=self.uplink)
        change, server = self.combine_replies(replies, server)
        return self.apply_server_step(network, x, change), server

    def make_server_extras(self, server: PyTree) -> PyTree:
        """Return what the clients get besides the model. They find it in `ClientContext.server_extras`."""
        return None

    def combine_replies(self, replies: AggregatedReplies, server: PyTree) -> tuple[PyTree, PyTree]:
        """Turn the clients' replies into a change of the model, and the server's new memory."""
        return replies.mean, server

    def apply_server_step(self, network: Network, x: PyTree, change: PyTree) -> PyTree:
        """Return the model after the server's step along a change."""
        return arrays.add_scale(x, evaluate_schedule(self.server_step_size, network.round), change)

    # ---- a client

    def init_errors(self, client: Client, x: PyTree, key: Array) -> list[PyTree] | None:
        if self.uplink is None or not self.uplink.has_feedback:
            return None
        # A message after no steps has the form of any other.
        server_extras = self.make_server_extras(self.init_server_memory(client.problem, x, key))
        context = ClientContext(client, self.init_client_memory(client, x, key), x, server_extras)
        message, _ = self.make_client_message(context, self.local_start(context))
        return self.uplink.init_errors(message, x)

    def work(self, client: Client, memory: PyTree, message: PyTree, key: Array) -> Reply:
        """Run a client's part of a round."""
        x, told = message
        reply, _ = self.train_locally(ClientContext(client, memory, x, told), key)
        return reply

    def train_locally(
        self, context: ClientContext, key: Array, order: Array | None = None, first: Count | None = None
    ) -> tuple[Reply, PyTree]:
        """Take a client's local steps, and return its reply to the server and its last local model.

        Subclasses change the steps by overriding `local_start`, `local_direction` and `make_client_message`.

        **Arguments:**
        - `context`: the client, its memory, and what the server has sent.
        - `order`: an optional ranking of the client's examples, for a curriculum such as easy examples first.
        - `first`: for each step, how many of the top-ranked examples the step may draw from. By default it uses all.
        """
        client = context.client
        batch_key, step_key = split_keys(key, 2)

        # Batches are prepared for the largest number of steps among the clients, so that their shapes agree.
        batch_at = client.batches(self.max_local_steps(client.problem), batch_key, order, first)
        steps = self.count_local_steps(client)
        local_direction = self.local_direction  # Equinox takes a tenth of a small module's pass to bind a method.

        def direction(local_model: PyTree, k: Array, key: Array) -> tuple[Array, PyTree]:
            return local_direction(context, local_model, batch_at(k), key)

        start = self.local_start(context)
        step_size = evaluate_schedule(self.step_size, client.round)
        local_model, mean_batch_loss = client.descend(direction, start, self.optimizer, step_size, steps, step_key)

        calls = jax.tree.map(lambda count: steps * count, self.calls_per_step(context.x))
        message, memory = self.make_client_message(context, local_model)
        return Reply(message, memory, mean_batch_loss, calls), local_model

    def count_local_steps(self, client: Client) -> Int[Array, ""] | int:
        """Return the number of this client's local steps."""
        max_steps = self.max_local_steps(client.problem)
        return max_steps if self.epochs is None else client.count_steps(self.epochs, max_steps)

    def max_local_steps(self, problem: Sharded) -> int:
        """Return the largest number of local steps among the clients."""
        if self.epochs is None:
            return self.local_steps
        return math.ceil(self.epochs * problem.largest / (problem.batch_size or problem.largest))

    def calls_per_step(self, x: PyTree) -> Calls:
        """Count the oracle calls of one `direction`."""
        return Calls(local_gradient=1)

    def local_start(self, context: ClientContext) -> PyTree:
        """Return the point at which the local steps begin."""
        return context.x

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        """Compute the loss at the local model y, and the direction that the optimizer takes for its gradient."""
        return context.client.gradient(y, batch)

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        """Turn the last local model y into the message to the server, and the client's new memory."""
        return optax.tree.sub(y, context.x), context.memory


class FedProx(FedAvg):
    """The method of `fed_prox`."""

    proximal: Scalar

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        value, gradient = context.client.gradient(y, batch)
        return value, arrays.add_scale(gradient, self.proximal, optax.tree.sub(y, context.x))


class Scaffold(FedAvg):
    """The method of `scaffold`. A client remembers its control variate c_i, and the server their mean c."""

    @property
    def keeps_running_mean(self) -> bool:
        return True

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        return arrays.zeros_like(x)

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        return arrays.zeros_like(x)

    def make_server_extras(self, server: PyTree) -> PyTree:
        return server

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        value, gradient = context.client.gradient(y, batch)
        return value, optax.tree.add(gradient, optax.tree.sub(context.server_extras, context.memory))

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        """Update the client's control variate, and build its message after the local steps.

        After K steps of size η from the server's model x to the local model y, the client's control variate changes by

            (x − y) / (K η) − the server's control variate.

        Return the message, which has the changes of the model and of the variate, and the client's new variate.
        """
        client = context.client
        client_variate = context.memory
        server_variate = context.server_extras
        model_change = optax.tree.sub(y, context.x)
        total_step_size = self.count_local_steps(client) * evaluate_schedule(self.step_size, client.round)
        safe_total = total_step_size + (total_step_size == 0)
        mean_direction = arrays.scale(-1 / safe_total, model_change)
        proposed_change = optax.tree.sub(mean_direction, server_variate)

        # If a schedule has reached 0, the steps say nothing about the gradient.
        variate_change = arrays.select_tree(total_step_size > 0, proposed_change, arrays.zeros_like(proposed_change))
        return (model_change, variate_change), optax.tree.add(client_variate, variate_change)

    def forget_unsent(self, memory: PyTree, unsent: PyTree) -> PyTree:
        return optax.tree.sub(memory, unsent)

    def combine_replies(self, replies: AggregatedReplies, server: PyTree) -> tuple[PyTree, PyTree]:
        change, variate_change = replies.mean
        return change, replies.update_running_mean(server, variate_change)


class FedNova(FedAvg):
    """The method of `fed_nova`."""

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        steps = arrays.small_array_namespace(y).asarray(self.count_local_steps(context.client), arrays.real_dtype(y))
        return (arrays.scale(1 / steps, optax.tree.sub(y, context.x)), steps), context.memory

    def combine_replies(self, replies: AggregatedReplies, server: PyTree) -> tuple[PyTree, PyTree]:
        change_per_step, steps = replies.mean
        return arrays.scale(steps, change_per_step), server


def as_box(lower: float | None, upper: float | None) -> Box | None:
    """Return the bounds as two numbers, with infinity for a missing one; None if both are missing."""
    if lower is None and upper is None:
        return None
    lower_bound, upper_bound = box_of(lower, upper)
    low = float(as_floats("lower", lower_bound, "a number", ndim=0, requires_finite=False))
    high = float(as_floats("upper", upper_bound, "a number", ndim=0, requires_finite=False))
    if not low < high:
        raise InputError("lower", got=low, expected=f"a number below `upper`, {high}")
    return low, high


class SamplingOptions(TypedDict, total=False):
    """The keyword arguments of `fed_avg` that every method with local steps takes."""

    sampled: int | None


class ServerOptions(SamplingOptions, total=False):
    """The same, with the step size of the server and the way of the changes to it."""

    server_step_size: ScalarOrSchedule
    codec: Link | None
    aggregator: Aggregator | None
    attack: Attack | None


class ClientOptions(SamplingOptions, total=False):
    """The keyword arguments of `fed_avg` that concern the clients."""

    local_steps: int
    epochs: float | None
    optimizer: OptimizerFactory


class LocalOptions(ClientOptions, ServerOptions):
    """All keyword arguments of `fed_avg`."""


def _as_float_or_schedule(step_size: ScalarOrSchedule) -> ScalarOrSchedule:
    """Make a float of an integer, so that all step sizes share one compiled program. It may be traced."""
    return step_size if callable(step_size) else 1.0 * step_size


def fed_avg(
    step_size: ScalarOrSchedule | None = None,
    *,
    local_steps: int = 10,
    epochs: float | None = None,
    sampled: int | None = None,
    optimizer: OptimizerFactory = optax.sgd,
    server_step_size: ScalarOrSchedule = 1.0,
    codec: Link | None = None,
    aggregator: Aggregator | None = None,
    attack: Attack | None = None,
) -> FedAvg:
    """Federated averaging, a method for `train`.

    In each round, the clients take local steps from the server's model. The server then adds their mean change.

    **Arguments:**
    - `step_size`: η, the clients' step size; a number or a schedule `round -> number`. The default is described below.
    - `server_step_size`: η_s, the factor on the mean change; a number or a schedule.
    - `local_steps`: K, the number of local steps in a round, the same for all clients.
    - `epochs`: the number of passes over its examples that a client makes in a round. It replaces `local_steps`.
    - `sampled`: the number of clients in a round, drawn uniformly; None for all.
    - `optimizer`: a function from η to an Optax optimizer, such as `optax.adam`. For a module it may be a class
      of `torch.optim`, a `functools.partial` of one, or a function `(parameters, lr)` that makes one. Its state is new
      in each round.
    - `codec`: compresses each client's change, such as `ErrorFeedback(TopK(density=0.05))` of `fallline.distributed`.
      A client keeps its errors until it is sampled again. The model goes to the clients whole.
    - `aggregator`: replaces the weighted mean of the changes, such as `ClippedMean()`. It gives all who reply the same
      weight. With any of these three arguments, the server holds all changes of a round at once.
    - `attack`: what the last clients send instead of their change, such as `SignFlip(4, scale=10)`. It passes through
      the codec. A sample may have more attackers than the aggregator tolerates; an average sample may not.

    The default of η depends on the model. For a PyTorch module, `train` chooses η by short trials, even with an
    optimizer of PyTorch. For other models with the default `optimizer`, `train` rescales the model's variables and
    chooses η from the data, so that the units of the data do not matter. In all other cases the default is η = 0.1.

    **Raises:** `InputError` for a number out of range, or parts that do not fit together; and when a run begins, for
    more sampled clients than there are, or more attackers than the aggregator tolerates.

    **Source:** H. B. McMahan and others, *Communication-Efficient Learning of Deep Networks from Decentralized Data*,
    AISTATS 2017 (arXiv 1602.05629). Batches are drawn with replacement here.

    **Example:** Two clients estimate the mean of their rows.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> loss = lambda x, rows: (x[0] - rows) ** 2 / 2
    >>> clients = [np.array([0.0, 2.0]), np.array([2.0, 4.0])]
    >>> method = fl.federated.fed_avg(0.1)
    >>> fit = fl.federated.train(loss, np.zeros(1), clients, method, rounds=20, batch_size=None, held_out=0)
    >>> print(fit.x.round(1))
    [2.]
    ```
    """
    optimizer = read_optimizer(optimizer)
    uplink = read_uplink(codec, aggregator, attack)
    with_units = (uplink,) if uplink is not None and has_units(uplink) else ()

    # Name what `train` may still choose from the data: the step size, perhaps with a rescaling of the variables. The
    # name is "" if the user's arguments leave nothing to choose.
    if isinstance(optimizer, TorchOptimizer):
        tunable_settings = "" if optimizer.has_user_learning_rate else choose_tunable_settings(step_size, *with_units)

        # A PyTorch optimizer may bring its own learning rate.
        step_size = optimizer.choose_rate(step_size)
    else:
        is_plain_sgd = optimizer is optax.sgd
        tunable_settings = choose_tunable_settings(step_size, *with_units, is_plain=is_plain_sgd)
    if step_size is None:
        step_size = DEFAULT_STEP_SIZE

    check_step_size("step_size", step_size)
    check_step_size("server_step_size", server_step_size)
    check_count("local_steps", local_steps, 1)
    if epochs is not None:
        check_positive("epochs", epochs)
    if sampled is not None:
        check_count("sampled", sampled, 1)
        sampled = int(sampled)

    method = FedAvg(
        step_size=_as_float_or_schedule(step_size),
        server_step_size=_as_float_or_schedule(server_step_size),
        local_steps=int(local_steps),
        epochs=epochs,
        sampled=sampled,
        optimizer=optimizer,
        tunable=tunable_settings,
        uplink=uplink,
    )
    for warning in method.describe_doubts():
        warn_user(warning)
    return method


def make_fed_avg_fields(
    step_size: ScalarOrSchedule | None,
    options: Mapping[str, Any],
    excluded: tuple[str, ...] = (),
    with_units: tuple[object, ...] = (),
) -> dict[str, Any]:
    """Check options as `fed_avg` takes them, and return the fields of `FedAvg` for the constructor of a subclass.

    The options in `excluded` are refused. `with_units` has the subclass's own arguments, as for
    `choose_tunable_settings`.
    """
    allowed = inspect.signature(fed_avg).parameters.keys() - set(excluded)
    check_option_names(options, allowed)
    base = fed_avg(step_size, **options)
    tunable = choose_tunable_settings(None, *with_units) if str(base.tunable) == "variables" else str(base.tunable)
    return {**vars(base), "tunable": tunable}


def fed_prox(
    step_size: ScalarOrSchedule | None = None, proximal: float | None = None, **options: Unpack[LocalOptions]
) -> FedProx:
    """FedProx: the clients minimize f_i(y) + μ/2 ‖y − x‖², which keeps them near the server's model.

    **Arguments:** `proximal` — μ, by default 0.1 in the variables of the steps; if it is given, these are the model's.
    `step_size` and `options` — as for `fed_avg`, which names the errors too.

    **Source:** T. Li and others, *Federated Optimization in Heterogeneous Networks*, MLSys 2020 (arXiv 1812.06127).
    """
    fields = make_fed_avg_fields(step_size, options, with_units=(proximal,))
    if proximal is None:
        proximal = _DEFAULT_PROXIMAL
    check_nonnegative("proximal", proximal)
    return FedProx(**fields, proximal=1.0 * proximal)


def scaffold(step_size: ScalarOrSchedule | None = None, **options: Unpack[LocalOptions]) -> Scaffold:
    """SCAFFOLD: the clients step along g − c_i + c, where c_i is their mean gradient in their last round.

    **Arguments:** as for `fed_avg`, which names the errors too, without `optimizer`. Messages are twice as long.

    **Source:** S. P. Karimireddy and others, *SCAFFOLD: Stochastic Controlled Averaging for Federated Learning*, ICML
    2020 (arXiv 1910.06378), Algorithm 1 with option II.
    """
    return Scaffold(**make_fed_avg_fields(step_size, options, excluded=("optimizer",)))


def fed_nova(
    step_size: ScalarOrSchedule | None = None, epochs: float = 1.0, **options: Unpack[ServerOptions]
) -> FedNova:
    """FedNova: a client's change is divided by its number of steps, so that taking more steps gives it no more weight.

    **Arguments:** as for `fed_avg`, which names the errors too, without `optimizer` and `local_steps`.

    **Source:** J. Wang and others, *Tackling the Objective Inconsistency Problem in Heterogeneous Federated
    Optimization*, NeurIPS 2020 (arXiv 2007.07481).
    """
    return FedNova(
        **make_fed_avg_fields(step_size, {**options, "epochs": epochs}, excluded=("optimizer", "local_steps"))
    )
