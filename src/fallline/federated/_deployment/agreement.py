"""What the server and the nodes of a real federation have in common."""

from __future__ import annotations

import copy
import dataclasses
import functools
import hashlib
import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ...core.algorithms.solver import Solver, numbers_as_arrays
from ...core.arrays import _arrays as arrays
from ...core.arrays import trees
from ...core.arrays._keys import fold_into_key
from ...core.arrays.secret_keys import load_or_create_secret_key
from ...core.checkpoints.array_file import leaves_by_path
from ...core.checkpoints.checkpoint import restore_leaves
from ...core.checkpoints.fields import format_settings
from ...core.errors import InputError, check_choice, check_count, check_flag, check_fraction
from ...core.models.tensors import is_tensor, is_torch_module
from ...core.objectives._wide_integers import joining_words
from ...core.results.calls import Calls
from ...core.results.records import matches_schema
from ...core.running.setup import as_random_key
from ...distributed.cluster.workers import Workers
from ...distributed.protocol.federation import Federation, FederationState, Network, Request
from .._modules.buffers import BufferChanges, CarriedBuffers
from .._modules.loss import ModuleLoss
from .._modules.methods import get_base_method, runs_in_pytorch
from .._training.client_data import resolve_client_weights
from .._training.user_model import UserModel
from ..clients import Clients, normalize_client_weights, take_rows

__all__ = ["Agreement", "NodeMessage", "Party", "describe_data_layout", "make_zero_row"]


class _RecordingNetwork(Network):
    """A simulated network that appends each request, with the shapes of one client's reply, to the list `requests`."""

    def __init__(self, requests: list[tuple[Request, PyTree]], problem: Clients, state: FederationState, key: Array):
        super().__init__(problem, state, key)
        self._recorded_requests = requests

    def collect(self, request: Request, chosen: Array) -> tuple[PyTree, Array, Calls, PyTree]:
        """Simulate a request as `Network.collect` does, and record the shapes of its message and of one reply."""
        # A sum has the same shape for any number of clients, so one client is enough. A stack needs all clients.
        simulated_clients = chosen if request.is_stacked else chosen[:1]
        combined_messages, losses, calls, memories = super().collect(request, simulated_clients)

        one_message = take_rows(combined_messages, 0) if request.is_stacked else combined_messages
        one_reply = one_message, losses[0], calls
        message_shapes = jax.eval_shape(lambda: request.message)
        reply_shapes = jax.eval_shape(lambda: one_reply)
        self._recorded_requests.append((request._replace(message=message_shapes, key=None), reply_shapes))
        return combined_messages, losses, calls, memories


class NodeMessage(NamedTuple):
    """A message between server and node: `header` that JSON can hold, and `arrays` as their bytes.

    A message whose header has the key `"error"` is a refusal.
    """

    header: dict[str, Any]
    arrays: Sequence[np.ndarray] = ()

    @staticmethod
    def pack(tree: PyTree, **header: Any) -> NodeMessage:
        """Pack the leaves of a pytree into a message with this header."""
        leaves = jax.tree.leaves(arrays.to_numpy(tree))
        return NodeMessage(header, [np.frombuffer(np.asarray(a).tobytes(), np.uint8) for a in leaves])

    def unpack(self, template: PyTree) -> PyTree:
        """Unpack the arrays into a pytree such as `template`. Raise `ValueError` if their sizes do not fit."""
        shapes, structure = jax.tree.flatten(template)
        return jax.tree.unflatten(structure, [_read_array(*pair) for pair in zip(self.arrays, shapes, strict=True)])

    def with_buffers(self, buffers: BufferChanges) -> NodeMessage:
        """Return the message with a module's carried buffers behind its arrays."""
        if not buffers:
            return self
        contents = NodeMessage.pack(list(buffers.values())).arrays
        return NodeMessage(self.header | {"buffers": list(buffers)}, [*self.arrays, *contents])

    def split_buffers(self, buffers: CarriedBuffers) -> tuple[NodeMessage, BufferChanges]:
        """Undo `with_buffers`. **Raises:** `ValueError` unless the arrays fit these buffers of the module."""
        numbers = self.header.get("buffers", [])
        if not matches_schema(numbers, [int]) or not all(0 <= number < len(buffers.names) for number in numbers):
            raise ValueError("the message names buffers that the module does not have")
        first = max(len(self.arrays) - len(numbers), 0)
        values = NodeMessage({}, self.arrays[first:]).unpack([buffers.current_value(number) for number in numbers])
        return NodeMessage(self.header, self.arrays[:first]), dict(zip(numbers, values, strict=True))


def _read_array(content: np.ndarray, template: PyTree) -> PyTree:
    """Interpret bytes as an array or a tensor with the shape and the dtype of `template`."""
    dtype = arrays.real_dtype(template) if is_tensor(template) else template.dtype
    if content.nbytes != math.prod(template.shape) * np.dtype(dtype).itemsize:
        raise ValueError(f"{content.nbytes} bytes do not fit the shape {tuple(template.shape)}")
    array = np.frombuffer(content.tobytes(), dtype).reshape(tuple(template.shape))
    return arrays.convert_like(array, template) if is_tensor(template) else array


class Agreement:
    """What server and nodes must have in common: the arguments of `train`, without data.

    With the key None, everybody draws random numbers that nobody else knows.
    """

    def __init__(
        self,
        method: Solver,
        loss: Callable[..., PyTree],
        x0: PyTree,
        rounds: int,
        batch_size: int | None,
        held_out: float,
        weights: str | ArrayLike | None,
        key: Array | int | None,
        *,
        evaluate: bool | None = None,
        statistics: str = "averaged",
    ):
        """Check the arguments as `train` does, and convert the model and the loss.

        **Arguments:**
        - `evaluate`: whether the nodes report their losses. By default they do, unless the method is private.
        - `statistics`: whether the running statistics of batch normalization are "averaged" or stay "local".
        """
        if not isinstance(method, Federation):
            got = getattr(method, "name", trees.describe_array(method))
            raise InputError("method", got, expected="one with a server, such as fed_avg() or diff2()")
        uplink = getattr(get_base_method(method), "uplink", None)
        if uplink is not None and uplink.attack is not None:
            expected = "None on real machines, since only a simulation knows all messages; try attacks with `train`"
            raise InputError("attack", got=type(uplink.attack).__name__, expected=expected)
        if not callable(loss):
            raise InputError(
                "loss", got=trees.describe_array(loss), expected="a callable loss(x, batch) -> per-example losses"
            )
        check_count("rounds", rounds, 1)
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
        check_fraction("held_out", held_out)
        if evaluate is None:
            # Reported losses would leak information that the differential privacy guarantee does not cover.
            evaluate = not method.is_private
        check_flag("evaluate", evaluate)
        check_choice("statistics", statistics, ("averaged", "local"))

        # A method may run differently on separate machines than in a simulation.
        self.method = method.for_deployment()
        self.rounds = int(rounds)
        self.batch_size = batch_size
        self.is_evaluated = evaluate
        self.statistics = statistics

        is_in_pytorch = runs_in_pytorch(loss, x0, method)
        if is_torch_module(x0) and not is_in_pytorch:
            loss = joining_words(loss)
        self.user_model = ModuleLoss(loss, x0) if is_in_pytorch else UserModel(loss, x0, method)
        self.x = self.user_model.x
        if isinstance(self.user_model, UserModel):
            self.loss = self.user_model.loss
            self.rebuild = self.user_model.rebuild
        self.method = cast(Federation, self.method.for_model(self.x))
        self.held_out = held_out
        self.weights = resolve_client_weights(method, weights)
        self.key = None if key is None else as_random_key(key, "a federation")

    def for_one_party(self) -> Agreement:
        """Return a copy whose module carries buffers of its own, since several parties may share a process."""
        if not isinstance(self.user_model, ModuleLoss):
            return self
        forked = copy.copy(self)
        forked.user_model = self.user_model.fork()
        return forked

    @property
    def settings_fingerprint(self) -> dict[str, str]:
        """A short description of the agreement, by which the server and the nodes compare their settings.

        The entries are the method's name, a hash of all settings, the shapes of the model, and the number of rounds.
        A PyTorch module also has a hash of its frozen weights.
        """

        def unwrap_scalar(leaf: PyTree) -> PyTree:
            """Convert a scalar array to a Python number, since the printed form of an array omits its value."""
            return leaf.item() if eqx.is_array(leaf) and leaf.ndim == 0 else leaf

        method = jax.tree.map(unwrap_scalar, self.method)
        options = self.batch_size, self.held_out, self.key is None, self.is_evaluated, self.statistics
        printed_settings = format_settings((method, *options))
        settings_without_addresses = re.sub(r"0x[0-9a-f]+", "", printed_settings)
        description = {
            "method": self.method.name,
            "settings": hashlib.sha256(settings_without_addresses.encode()).hexdigest()[:8],
            "model": ", ".join(map(trees.describe_array, jax.tree.leaves(self.x))),
            "rounds": str(self.rounds),
        }
        if isinstance(self.user_model, ModuleLoss):
            description["frozen weights"] = self.user_model.hash_frozen_weights()
        return description

    def key_for_step(self, step: int) -> Array:
        """Return the key that `minimize` gives a step, or a secret one if the agreement has no key."""
        return load_or_create_secret_key() if self.key is None else fold_into_key(self.key, step)


class _OneOfMany(Clients):
    """The problem as one party sees it: the sizes of all clients, and its own rows in the place of everybody's.

    Its arrays are padded to the number of its own rows only, so that no other party's claim sets its work.
    """

    def __init__(self, agreement: Agreement, rows: PyTree, sizes: Sequence[int]):
        super().__init__(agreement.loss, [rows], agreement.batch_size)
        self.workers = Workers(len(sizes))
        self.rebuild = agreement.rebuild
        row_counts = np.array(sizes, np.int32)
        self.data = np.zeros(len(sizes), np.int32), row_counts  # every client's rows begin at 0
        self.normalized_weights = normalize_client_weights(agreement.weights, row_counts)


class Party:
    """What server and nodes each derive from the agreement: the `problem`, the `method`, and the `state_template`.

    `update_log_template` has the shapes of the method's `update_log`, or is None.
    """

    def __init__(self, agreement: Agreement, rows: PyTree, sizes: Sequence[int]):
        self.problem = _OneOfMany(agreement, rows, sizes)
        self.key = agreement.key_for_step(0)
        _, _, method = agreement.method.prepare_run(self.problem, agreement.x, agreement.rounds)
        step_size = method.public_step_size(self.problem, agreement.x)
        if step_size is not None:
            method = method.with_step_size(step_size)
        self.method: Federation = numbers_as_arrays(method, trees.real_dtype(agreement.x))
        self.method.check(self.problem, agreement.x)
        self.state_template: FederationState = eqx.filter_eval_shape(
            self.method.init, self.problem, agreement.x, key=self.key
        )
        self.update_log_template: Any = self.method.update_log(self.state_template.server)
        self._start = agreement.x
        self.requests = functools.cache(self._trace_requests)

    def initial_state(self) -> FederationState:
        """Return the server's state before the first round."""
        return _init_state(self.method, self.problem, self._start, self.key)

    def restore_state(self, stored: Mapping[str, np.ndarray], template: FederationState) -> FederationState:
        """Rebuild the server's state from the arrays of its checkpoint."""
        # Checkpoints up to 0.10.0 have no trend of the gradients, which then begins anew.
        empty_trend = {path: leaf for path, leaf in leaves_by_path(template).items() if ".gradient_trend" in path}
        return restore_leaves({**empty_trend, **stored}, template)

    def find_request(self, part: str, number: int) -> Request:
        """For a node: return the request that the server refers to, with the shapes of its message."""
        request, _ = self.requests(part)[number]
        return request

    def describe_exchange(self, part: str, number: int, request: Request) -> tuple[PyTree, PyTree]:
        """For the server: return a request's message as the nodes will read it, and the shapes of their replies."""
        expected, like = self.requests(part)[number]
        return trees.cast_like(request.message, expected.message), like

    def _trace_requests(self, phase: str) -> list[tuple[Request, PyTree]]:
        """List the requests that the method makes in a phase, which is `"round"` or `"finish"`.

        Each request has shapes in place of its message, and comes with the shapes of one client's reply.
        """
        requests: list[tuple[Request, PyTree]] = []
        make_network = functools.partial(_RecordingNetwork, requests)

        def run_phase(problem: Clients, state: FederationState) -> FederationState:
            return self.method.run_phase(phase, problem, state, self.key, make_network)

        # Tracing the phase computes nothing, but the network appends each request to the list.
        eqx.filter_eval_shape(run_phase, self.problem, self.state_template)
        return requests


@eqx.filter_jit
def _init_state(method: Federation, problem: Clients, x: PyTree, key: Array) -> FederationState:
    return dataclasses.replace(method.init(problem, x, key=key), clients=None)


def describe_data_layout(data: PyTree) -> dict[str, list]:
    """Describe the containers of some data, and the dtype and the shape of a row of each array, for JSON."""
    if isinstance(data, np.ndarray):
        return {"array": [data.shape[1:], jax.dtypes.canonicalize_dtype(data.dtype).name]}
    if type(data) not in (dict, list, tuple):
        raise InputError(
            "load", got=f"data in a {type(data).__name__}", expected="arrays in tuples, lists or dictionaries"
        )
    parts = data.items() if isinstance(data, dict) else enumerate(data)
    return {type(data).__name__: [(name, describe_data_layout(part)) for name, part in parts]}


def make_zero_row(form: Mapping[str, Sequence]) -> PyTree:
    """Build one row of zeros from a description that `describe_data_layout` has written."""
    ((kind, parts),) = form.items()
    if kind == "array":
        shape, dtype = parts
        return np.zeros((1, *shape), jnp.dtype(dtype))
    children = {name: make_zero_row(part) for name, part in parts}
    return {"dict": children, "list": list(children.values()), "tuple": tuple(children.values())}[kind]
