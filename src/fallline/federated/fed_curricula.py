"""Curricula in a federation: easy examples first, easy clients first, around any method with local steps.

    client i:   scores its n examples by their losses and sorts them;
                local step k of K draws its batch from the first n (b + (1 − b) g(k/aK)) of them
    server:     scores the m clients by their mean losses and sorts them;
                round t of T samples from the first m (b + (1 − b) g(t/aT)) of them

| pacing        | g(u), which is 1 from u = 1 on |
|---------------|--------------------------------|
| `linear`      | u                              |
| `quadratic`   | u²                             |
| `root`        | √u                             |
| `step`        | ⌊u⌋                            |
| `exponential` | (e^{10u} − 1)/(e^{10} − 1)     |
| `logarithmic` | 1 + ln(u + e^{−10})/10         |

a is `until`, and b is `initial`. There are never fewer examples than one batch, nor fewer clients than are sampled.

Source: S. Vahidian, S. Kadaveru, W. Baek, W. Wang, V. Kungurtsev, C. Chen, M. Shah and B. Lin, *When Do Curricula Work
in Federated Learning?*, ICCV 2023 (arXiv 2212.12712). Scorers, defaults and the order of clients are as recalled; the
pacings are those of X. Wu, E. Dyer and B. Neyshabur, *When Do Curricula Work?*, ICLR 2021.

Guarantee: the first examples give biased gradients. The rate of local SGD holds with one more term, a mean of the
squared biases, which vanishes as far as the pacing opens (the theorem as recalled).

Departures: examples and clients share one pacing. b is 0.6 in place of 0.2: the easiest fifth of a client's examples
has almost no gradient, so that the first steps of each round are lost. Numbers of examples are rounded up, and in the
authors' code down.

Use it where some labels are wrong: those examples have high losses and come late. On clean data it did not beat plain
training in our trials. Scoring costs a pass over a client's data in each round, and for an order of clients one over
the data of all, who then all get the model.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_choice, check_count, check_positive, is_traced
from ..core.models.tensors import is_torch_module
from ..core.models.torch_model import trainable_parameters
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..distributed.cluster.sharded import Sharded
from ..distributed.protocol.client import Client
from ..distributed.protocol.federation import Federation, FederationState, Network, Reply, UpdateLog
from ..distributed.protocol.method import Method
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Count, Scalar
from ..parts.tuning.tuned import Default, are_defaults
from ._training.variables import Variables
from .ferret import Ferret
from .local import ClientContext, FedAvg, fed_avg

__all__ = ["fed_curricula"]

_PACINGS: dict[str, Callable[[Array], Array]] = {
    "linear": lambda u: u,
    "quadratic": jnp.square,
    "root": jnp.sqrt,
    "step": jnp.floor,
    "exponential": lambda u: jnp.expm1(10 * u) / math.expm1(10),
    "logarithmic": lambda u: 1 + jnp.log(u + math.exp(-10)) / 10,
}
_SCORERS = {"global": ("global",), "local": ("local",), "mix": ("global", "local"), "expert": ("expert",)}
_ORDERS = ("curriculum", "anti", "random", "vanilla")
_DEFAULT_INITIAL_FRACTION = Default(0.6)
_PAPER_INITIAL_FRACTION = 0.2
_DEFAULT_UNTIL = 0.8
_ORDER_TAG = 0x6F7264  # folded into a key, so that the base method draws what it would draw alone


class FedCurricula(Federation):
    """The method of `fed_curricula`. `scoring_models` names the models whose losses score the examples.

    A client's memory is a pair: that of the base method, and its last local model if that is a judge.
    """

    base: FedAvg
    pacing_fraction: Scalar
    initial: Scalar
    rounds: int | None
    expert: PyTree
    scoring_models: tuple[str, ...] = eqx.field(static=True)
    order: str = eqx.field(static=True)
    client_order: str = eqx.field(static=True)
    pacing: str = eqx.field(static=True)
    released_initial: ArrayLike | None = None  # No step reads it, but checkpoints have it in their hashes.

    def round(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Run a round of the base method on clients that are sampled according to the curriculum.

        The clients are ranked by their losses or at random. Only the first clients of this ranking are admitted to the
        sampling, and their number grows with the rounds. The order "vanilla" admits all clients from the start.

        Return the new model and the server's new memory.
        """
        choice_key, exchange_key = jax.random.split(key)
        clients_per_round = self.base.sampled
        if self.client_order == "vanilla":
            chosen = network.sample_clients(clients_per_round, choice_key)

            return self.base.exchange(network, self.work, chosen, x, server, exchange_key)

        def score_clients() -> Array:
            return network.ask(self.score, x).losses

        assert self.rounds is not None and clients_per_round is not None
        ranking = _rank_indices(self.client_order, score_clients, network.num_clients, None, choice_key)
        progress = network.round / self.rounds  # the fraction of the rounds that is done
        admitted_count = self.count_admitted(progress, network.num_clients, clients_per_round)

        # Sample among the admitted ranks: each draws a number in [0, 1), and the lowest draws win. The other ranks get
        # 2, so they never win. `ranking` maps the winning ranks to clients.
        is_rank_admitted = jnp.arange(network.num_clients) < admitted_count
        draws_by_rank = jnp.where(is_rank_admitted, jax.random.uniform(choice_key, (network.num_clients,)), 2)
        chosen = ranking[jnp.argsort(draws_by_rank)[:clients_per_round]]
        return self.base.exchange(network, self.work, chosen, x, server, exchange_key)

    def score(self, client: Client, memory: PyTree, x: PyTree, key: Array) -> Reply:
        """Reply with only the client's mean loss, which tells how hard its data are."""
        return Reply(None, memory, client.value(x), Calls(local_value=1))

    def work(self, client: Client, memory: PyTree, message: PyTree, key: Array) -> Reply:
        """Take a client's local steps of the base method, with a curriculum on the client's examples.

        The client ranks its examples. Each step draws its batch from the first examples of this ranking, and their
        number grows with the steps. The order "vanilla" uses all examples from the start.

        `memory` is a pair: the base method's memory, and the client's last local model. That model is None unless the
        ranking needs it.
        """
        base_memory, last_model = memory
        x, server_extras = message
        context = ClientContext(client, base_memory, x, server_extras)
        ranking = None
        admitted_counts = None
        if self.order != "vanilla":
            ranking = self._rank_examples(context, last_model, key)

            # The array has room for the client with the most steps. The progress refers to this client's own steps.
            step_numbers = jnp.arange(self.base.max_local_steps(client.problem), dtype=float)
            progress = step_numbers / self.base.count_local_steps(client)

            # Each step admits at least one batch of examples.
            admitted_counts = self.count_admitted(progress, client.size, client.problem.batch_size or 1)

        reply, local_model = self.base.train_locally(context, key, ranking, admitted_counts)

        remembered_model = None if last_model is None else local_model

        # The ranking has evaluated the loss once for each scoring model.
        scoring_calls = Calls(local_value=len(self.scoring_models))
        return reply._replace(memory=(reply.memory, remembered_model), calls=reply.calls + scoring_calls)

    def _rank_examples(self, context: ClientContext, last_model: PyTree, key: Array) -> Array:
        """Return the indices of a client's examples, in the order in which the curriculum admits them.

        The score of an example is the sum of its losses under the models that `self.scoring_models` names.
        """
        client = context.client
        padded_size = client.problem.largest
        models = {"global": context.x, "local": last_model, "expert": self.expert}

        def score_examples() -> Array:
            return cast(Array, sum(client.losses(models[name]) for name in self.scoring_models))

        ranking = _rank_indices(self.order, score_examples, padded_size, client.size, key)

        # If all examples are admitted from the start, they keep their original order, as in the base method.
        return jnp.where(self.initial < 1, ranking, jnp.arange(padded_size))

    def count_admitted(self, progress: Array, count: Count, min_count: int) -> Int[Array, ...]:
        """Count how many of `count` examples or clients are admitted after the fraction `progress` of the steps."""
        pace = _PACINGS[self.pacing](jnp.minimum(progress / self.pacing_fraction, 1))
        fraction = self.initial + (1 - self.initial) * pace
        admitted = jnp.ceil(count * fraction * (1 - 1e-6))  # so that 20.000001 is 20
        return jnp.clip(admitted.astype(jnp.int32), min_count, count)

    def prepare_run(self, problem: Sharded, x: PyTree, rounds: int) -> tuple[Problem, PyTree, Method]:
        if self.client_order != "vanilla" and self.rounds is None:
            return problem, x, dataclasses.replace(self, rounds=rounds)
        return problem, x, self

    def check(self, problem: Problem, x: PyTree) -> None:
        self.base.check(problem, x)
        if self.client_order != "vanilla" and self.rounds is None:
            raise InputError("rounds", got=None, expected="the length of the run, over which the clients are paced")
        if self.expert is None:
            return
        expert_shapes = [tuple(leaf.shape) for leaf in jax.tree.leaves(self.expert)]
        model_shapes = [tuple(leaf.shape) for leaf in jax.tree.leaves(x)]
        if jax.tree.structure(self.expert) != jax.tree.structure(x) or expert_shapes != model_shapes:
            raise InputError(
                "expert", got=f"arrays of shapes {expert_shapes}", expected=f"a model like x0: {model_shapes}"
            )

    # ---- all else is the base method's

    differentiates = property(lambda self: self.base.differentiates)  # type: ignore[assignment]
    minimizes = property(lambda self: self.base.minimizes)  # type: ignore[assignment]
    needs_layers = property(lambda self: self.base.needs_layers)  # type: ignore[assignment]
    needs_input_gradients = property(lambda self: self.base.needs_input_gradients)  # type: ignore[assignment]
    weighs = property(lambda self: self.base.weighs)  # type: ignore[assignment]
    least_layers = property(lambda self: self.base.least_layers)  # type: ignore[assignment]

    @property
    def default_step_size(self) -> float | None:
        return self.base.default_step_size

    def with_step_size(self, step_size: float) -> Method:
        return dataclasses.replace(self, base=self.base.with_step_size(step_size))

    def for_deployment(self) -> Federation:
        return dataclasses.replace(self, base=self.base.for_deployment()) if isinstance(self.base, Ferret) else self

    def inherited_variables(self) -> Variables | None:
        return self.base.inherited_variables()

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        return self.base.init_server_memory(problem, x, key)

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        last_model = x if "local" in self.scoring_models else None
        return self.base.init_client_memory(client, x, key), last_model

    def init_errors(self, client: Client, x: PyTree, key: Array) -> list[PyTree] | None:
        return self.base.init_errors(client, x, key)

    def init_change_sums(self, problem: Sharded, x: PyTree) -> PyTree:
        return self.base.init_change_sums(problem, x)

    def forget_unsent(self, memory: PyTree, unsent: PyTree) -> PyTree:
        return self.base.forget_unsent(memory[0], unsent), memory[1]

    def describe_doubts(self) -> tuple[str, ...]:
        return self.base.describe_doubts()

    def update_log(self, server: PyTree) -> UpdateLog | None:
        return self.base.update_log(server)

    def replay_update(self, x: PyTree, carried: PyTree, update: PyTree) -> tuple[PyTree, PyTree]:
        return self.base.replay_update(x, carried, update)

    def finish(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        return self.base.finish(network, x, server, key)

    def personal_model(self, client: Client, memory: PyTree, x: PyTree, server: PyTree) -> PyTree:
        return self.base.personal_model(client, memory[0], x, server)

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        return self.base.remarks(problem, state)


def _rank_indices(
    order: str, scores: Callable[[], Float[Array, " n"]], n: int, size: Count | None, key: Array
) -> Int[Array, " n"]:
    """Sort the indices below n by their `scores()`, or at random. Those from `size` on, and NaN scores, come last."""
    if order == "random":
        sort_keys = jax.random.uniform(jax.random.fold_in(key, _ORDER_TAG), (n,))
    elif order == "curriculum":
        sort_keys = scores()
    else:
        sort_keys = -scores()
    if size is not None:
        sort_keys = jnp.where(jnp.arange(n) < size, sort_keys, jnp.nan)
    return jnp.argsort(sort_keys, stable=True)


def _read_expert(expert: PyTree) -> PyTree:
    """Return the parameters of a trained model, which may be a PyTorch module."""
    if is_torch_module(expert):
        return {name: p.detach() for name, p in trainable_parameters(expert, "expert", includes_frozen=True).items()}
    parameters, _ = inputs.split_parameters(expert, name="expert")
    return parameters


def fed_curricula(
    base: FedAvg | None = None,
    *,
    scorer: str = "global",
    order: str = "curriculum",
    pacing: str = "linear",
    until: float = _DEFAULT_UNTIL,
    initial: float = _DEFAULT_INITIAL_FRACTION,
    expert: PyTree = None,
    client_order: str = "vanilla",
    rounds: int | None = None,
) -> FedCurricula:
    """Ordered learning (Vahidian et al. 2023), a method for `train`.

    **Arguments:**
    - `base`: any method of this package with local steps on batches; by default `fed_avg()`.
    - `scorer`: whose losses count: the server's model (`"global"`), the client's last one (`"local"`), both (`"mix"`),
      or `"expert"`, for which `expert` is a trained model in the form of `x0`.
    - `order`: of the examples: easy first (`"curriculum"`), hard first (`"anti"`), `"random"`, or all at once
      (`"vanilla"`). `client_order`: the same for the clients, if the base method samples some.
    - `pacing`: `"linear"`, `"quadratic"`, `"root"`, `"step"`, `"exponential"` or `"logarithmic"`.
    - `until`: a, the fraction of the steps after which all are in; `initial`: b, the fraction that is in at first.
      The paper has `initial=0.2`, which is also the default with a `client_order`.
    - `rounds`: T, for an order of clients; `train` puts in its own.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for an unknown name, a number out of range, or an order of clients who are all sampled.

    **Example:** Linear regression over four clients, each of which begins with its easiest examples.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 100, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.federated.fed_curricula()
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    base = fed_avg() if base is None else base
    if not isinstance(base, FedAvg):
        raise InputError(
            "base",
            got=trees.describe_array(base),
            expected="a method with local steps on batches, such as fed_avg(0.1)",
        )
    check_choice("scorer", scorer, _SCORERS)
    check_choice("order", order, _ORDERS)
    check_choice("client_order", client_order, _ORDERS)
    check_choice("pacing", pacing, _PACINGS)
    check_positive("until", until)
    check_positive("initial", initial)
    if rounds is not None:
        check_count("rounds", rounds, 1)
    if not is_traced(initial) and initial > 1:
        raise InputError("initial", got=initial, expected="a fraction above 0 and at most 1")
    if (scorer == "expert") != (expert is not None):
        raise InputError(
            "expert", got=trees.describe_array(expert), expected='a model for scorer="expert", and None for the others'
        )

    warn_of_ignored_options("without a `client_order`", rounds=client_order == "vanilla" and rounds is not None)
    if order == client_order == "vanilla":
        warn_of_ignored_options(
            'with order="vanilla"',
            scorer=scorer != "global",
            pacing=pacing != "linear",
            until=differs_from_default(until, _DEFAULT_UNTIL),
            initial=differs_from_default(initial, _DEFAULT_INITIAL_FRACTION)
            and differs_from_default(initial, _PAPER_INITIAL_FRACTION),
        )
    if client_order != "vanilla" and base.sampled is None:
        raise InputError(
            "client_order", got=repr(client_order), expected='"vanilla", or a base such as fed_avg(sampled=5)'
        )

    tunable = base.tunable
    if expert is not None:
        expert = _read_expert(expert)
        if tunable:  # an expert is in the model's own variables, so only the step size may be measured
            tunable = "step"

    # An order of clients has the paper's default.
    papers_initial = _PAPER_INITIAL_FRACTION if are_defaults(initial) else 1.0 * initial
    if client_order != "vanilla":
        initial = papers_initial
    return FedCurricula(
        base=base,
        pacing_fraction=1.0 * until,
        initial=1.0 * initial,
        rounds=rounds,
        expert=expert,
        scoring_models=_SCORERS[scorer] if order in ("curriculum", "anti") else (),
        order=order,
        client_order=client_order,
        pacing=pacing,
        released_initial=papers_initial,
        tunable=tunable,
    )
