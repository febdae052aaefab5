"""DADAO: accelerated minimization of Σ f_i on a graph, where nodes compute and edges gossip at random times.

Each node has six vectors. It takes gradients at the rate 1, the edge (i, j) gossips at the rate λ_ij, and nobody waits
for anybody. With ν = μ/2 and s = √(ν/L):

    between events:   x' = s/8 (x̃ − x)     y' = s/4 (ỹ − y)              z' = s/4 (z̃ − z)
                      x̃' = s/8 (x − x̃)     ỹ' = −(y + z + ν x̃) / 2s      z̃' = s/8 (z − z̃)
    gradient at i:    g = ∇f_i(x) − ν x − ỹ;   x −= g / 4L;   x̃ −= g / 4sL;   ỹ += (1 + s/4) g
    gossip of i, j:   q = (y + z)_i − (y + z)_j;   z_i −= q/2;   z̃_i −= 2 χ₁ q / s;   j does the opposite

The flow has a closed form, and a node follows it only when it takes part in an event.

| paper  | here                                   |
|--------|----------------------------------------|
| μ, L   | `strong_convexity`, `smoothness`       |
| λ      | `rates`, `gossip_rates`                |
| χ₁, χ₂ | `Graph.gossip_constants`               |

Source: A. Nabli and E. Oyallon, *DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization*, ICML 2023
(arXiv 2208.00779), with the constants of the authors' code.

Guarantee: if every f_i is μ-strongly convex and L-smooth, and 2 χ₁ χ₂ ≤ 1, the nodes' expected squared distance from
the minimum falls as exp(−t √(μ/L) / 8√2). The journal version (JMLR 26) states the faster rate √(μ/L) / 8.

Departures: y and z flow at the rate s/4 of the authors' code, where Lemma 12 of the journal version prints s/8. Their
code starts each x at random and the other vectors at 0; here all start at an origin that is moved to `x0`. μ and L are
estimated at `x0` if they are not given. The graph does not change with time. On a mesh, all devices follow one drawn
log of events: each computes the gradients of its own nodes, and a gossip between two devices is a collective operation
of all.

Use it to study strongly convex problems on networks without a common clock. For other losses there is no guarantee:
on our regression by a perceptron, its test loss is above FedAvg's at the same number of gradients.
Where the nodes can keep in step, try `extra`: on well-conditioned problems it needs fewer gradients and messages.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_positive, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule, gradient_norm
from ..parts._number_types import Scalar
from .cluster.sharded import Sharded
from .cluster.workers import WORKER_AXIS
from .protocol.method import Answer, choose_tunable_settings
from .serverless.graphs import Graph, as_graph, gossip_rates, graph_for
from .serverless.replicas import OnGraph, ReplicaState, estimate_curvature_range, full_gradient, mean_model, replicate

__all__ = ["Dadao", "compute_flow_matrices", "dadao", "draw_events"]

_EVENTS_PER_NODE = 20  # in one step by default, so that the work around the events costs little beside them
_MIN_CURVATURE_RATIO = 1e-3  # bounds the estimate of μ/L from below: the method needs μ > 0, and slows down with it

# The rows of a node's six vectors (x, x̃, y, ỹ, z, z̃) that an event reads.
_X = 0
_Y = 2
_Y_TILDE = 3
_Z = 4


class DadaoState(ReplicaState):
    """The vectors of all nodes at the same `time`. A gossip counts as two `messages` of the size of a model."""

    auxiliary_vectors: Float[Array, "nodes 5 d"]  # x̃, y, ỹ, z, z̃
    strong_convexity: Float[Array, ""]
    smoothness: Float[Array, ""]
    time: Float[Array, ""]
    messages: Int[Array, ""]


class Dadao(OnGraph):
    """The solver of `dadao`. The weights of the graph are its rates of gossip, and `chi_1` is their χ₁."""

    random: ClassVar[bool] = True
    runs_on_mesh: ClassVar[bool] = True

    chi_1: Scalar | None
    strong_convexity: Scalar | None
    smoothness: Scalar | None
    events: int | None = eqx.field(static=True)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> DadaoState:
        """Start all nodes at the model x.

        Each node has six vectors. `replicas` stores the node's model. `others` stores the five auxiliary vectors, which
        the paper calls x̃, y, ỹ, z and z̃.
        """
        assert isinstance(problem, Sharded)
        vector = trees.flatten(x)
        strong_convexity, smoothness, calls = self._find_curvature_bounds(problem, x)
        mu = jnp.asarray(strong_convexity, vector.dtype)

        # The paper starts all vectors at 0. Moving the origin to x gives x̃ = x, y = ỹ = −μ x / 2 and z = z̃ = 0.
        auxiliary = jnp.outer(jnp.array([1, -mu / 2, -mu / 2, 0, 0]), vector)
        replicas, others = replicate(problem.workers, (vector, auxiliary))
        return DadaoState(
            x=x,
            calls=counts_as_int32(calls + Calls(local_gradient=0)),
            replicas=replicas,
            auxiliary_vectors=others,
            strong_convexity=mu,
            smoothness=jnp.asarray(smoothness, vector.dtype),
            time=jnp.asarray(0, vector.dtype),
            messages=jnp.int32(0),
        )

    def _find_curvature_bounds(self, problem: Sharded, x: PyTree) -> tuple[Scalar, Scalar, Calls]:
        """Return the strong convexity μ, the smoothness L, and the oracle calls spent on estimating them.

        A constant that the user has not given is estimated from the extreme eigenvalues of the nodes' Hessians at x.
        The estimates are adjusted so that μ ≤ L. An estimated μ is at least a small fraction of L.
        """
        mu = self.strong_convexity
        smoothness = self.smoothness
        if mu is not None and smoothness is not None:
            return mu, smoothness, Calls()

        min_curvature, max_curvature, calls = estimate_curvature_range(problem, x)
        if smoothness is None:
            smoothness = jnp.maximum(max_curvature, 0 if mu is None else mu)
        if mu is None:
            mu = jnp.clip(min_curvature, _MIN_CURVATURE_RATIO * smoothness, smoothness)
        return mu, smoothness, calls

    def step(self, problem: Problem, state: DadaoState, *, key: Array | None) -> DadaoState:
        """Draw a sequence of events, simulate them in order, and bring all nodes to the time of the last one.

        Each node has a model and five auxiliary vectors, which follow a linear differential equation (the flow) between
        events. At an event they jump. An event is a pair of nodes: (i, i) is a gradient step at node i, and (i, j) is a
        gossip, an exchange between two neighbors. The new `x` is the mean of the models.
        """
        assert isinstance(problem, Sharded) and key is not None
        workers = problem.workers
        dtype = state.smoothness.dtype

        # χ₁ measures how slowly gossip spreads on the graph.
        graph, chi_1 = self._gossip_graph(workers.count)
        dynamics = _Dynamics.from_constants(state.strong_convexity, state.smoothness, chi_1)

        times, pairs = draw_events(graph, self.events or _EVENTS_PER_NODE * workers.count, key, dtype)

        # These matrices advance a node along the flow: up to each of its events, and from its last event to the end.
        flows_to_events, flows_to_end = _compute_event_flows(times, pairs, workers.count, dynamics)

        models, auxiliary_vectors = state.replicas, state.auxiliary_vectors
        node_vectors = jnp.concatenate([models[:, None], auxiliary_vectors], axis=1)
        new_vectors, x = _simulate_events(
            problem, dynamics, state.x, node_vectors, (pairs, flows_to_events), flows_to_end
        )

        gradient_count = jnp.sum(pairs[:, 0] == pairs[:, 1], dtype=jnp.int32)
        return dataclasses.replace(
            state,
            x=x,
            calls=state.calls + Calls(local_gradient=gradient_count),
            replicas=new_vectors[:, 0],
            auxiliary_vectors=new_vectors[:, 1:],
            time=state.time + times[-1],
            messages=state.messages + 2 * (len(pairs) - gradient_count),  # A gossip takes two messages.
        )

    def _gossip_graph(self, nodes: int) -> tuple[Graph, Scalar]:
        """Return the user's graph or the default one, with its rates of gossip as weights, and its constant χ₁."""
        if self.graph is not None:
            assert self.chi_1 is not None
            return self.graph, self.chi_1
        graph = gossip_rates(graph_for(nodes, None), "proportional")
        chi_1, _ = graph.gossip_constants()
        return graph, chi_1

    def stopping(self) -> StoppingRule:
        return gradient_norm(1e-6)

    def cause(self, problem: Problem, state: DadaoState, *, key: Array | None) -> str:
        if state.smoothness == 0:
            return "the losses have no curvature at x0, so give `smoothness`"
        too_small = f"the curvature may exceed smoothness={float(state.smoothness):.3g}"
        return super().cause(problem, state, key=key) or too_small

    def answer(self, problem: Problem, state: DadaoState, key: Array) -> Answer:
        """Add a remark on the number of messages and on the constants that were used."""
        answer = super().answer(problem, state, key)
        mu = float(state.strong_convexity)
        L = float(state.smoothness)
        remark = f"{int(state.messages)} messages between neighbors, with μ = {mu:.3g} and L = {L:.3g}"

        is_at_bound = mu <= 1.001 * _MIN_CURVATURE_RATIO * L  # up to rounding
        if self.strong_convexity is None and is_at_bound:
            remark += "; some client's loss is less convex than that, so the guarantee does not hold"
        return answer._replace(remarks=(*answer.remarks, remark))


class _Dynamics(NamedTuple):
    """The constants ν = μ/2 and s = √(ν/L), and the factors by which each kind of event moves a node's six vectors."""

    nu: Array
    s: Array
    gradient_factors: Float[Array, " 6"]
    gossip_factors: Float[Array, " 6"]

    @staticmethod
    def from_constants(mu: Array, L: Array, chi_1: Scalar) -> _Dynamics:
        """Compute them from the strong convexity, the smoothness and the graph's constant χ₁."""
        nu = mu / 2
        s = jnp.sqrt(nu / L)
        gradient_factors = jnp.array([-1 / (4 * L), -1 / (4 * s * L), 0, 1 + s / 4, 0, 0], L.dtype)
        gossip_factors = jnp.array([0, 0, 0, 0, -1 / 2, -2 * chi_1 / s], L.dtype)
        return _Dynamics(nu, s, gradient_factors, gossip_factors)


def _compute_waiting_times(times: Array, pairs: Array, nodes: int) -> tuple[Array, Array]:
    """Return the time of each node's last event, and how long the two nodes of each event have waited for it."""

    def advance(last_times: Array, event: tuple[Array, Array]) -> tuple[Array, Array]:
        time, pair = event
        return last_times.at[pair].set(time), time - last_times[pair]

    return jax.lax.scan(advance, jnp.zeros(nodes, times.dtype), (times, pairs))


def _apply_event(
    problem: Sharded,
    dynamics: _Dynamics,
    template: PyTree,
    data: PyTree,
    node_vectors: Array,
    event: tuple[Array, Array],
) -> tuple[Array, None]:
    """Apply one event to the nodes of this device: a gradient step at one node, or a gossip between two nodes.

    **Arguments:**
    - `template`: a model that gives the shapes.
    - `data`: the examples of this device's nodes.
    - `node_vectors`: the vectors (x, x̃, y, ỹ, z, z̃) of each of these nodes, with the shape (nodes, 6, d). x is the
      node's model, and the other five are auxiliary.
    - `event`: the numbers of the two nodes, which are equal for a gradient step, and for each node a 6 × 6 matrix that
      advances its vectors to the time of the event.

    As the body of a `scan`, the function returns (new vectors, None).
    """
    workers = problem.workers
    node_numbers, flows = event

    # Bring both nodes to the time of the event. Each device stores consecutive nodes, so the remainder of a node's
    # number is its row on the device.
    first_row, second_row = node_numbers % workers.workers_per_device
    first, second = _follow_flow(flows, jnp.stack([node_vectors[first_row], node_vectors[second_row]]))

    def gradient_jump() -> Array:
        """Return the change of the first node's six vectors, each a multiple of ∇f(x) − ν x − ỹ."""
        examples = jax.tree.map(lambda a: jnp.asarray(a)[first_row], data)
        gradient = full_gradient(problem, examples, first[_X], template)

        # ν is half the strong convexity.
        return jnp.outer(dynamics.gradient_factors, gradient - dynamics.nu * first[_X] - first[_Y_TILDE])

    def gossip_jump() -> Array:
        """Return the change of the first node's six vectors, each a multiple of the nodes' difference in y + z."""
        return jnp.outer(dynamics.gossip_factors, first[_Y] + first[_Z] - second[_Y] - second[_Z])

    if workers.mesh is not None:
        return _jump_on_mesh(problem, dynamics, node_vectors, node_numbers, (first, second), gradient_jump), None

    # The first node adds the change, and the second subtracts it. In a gradient step both are the same node, and the
    # second write overwrites the first.
    jump = jax.lax.cond(first_row == second_row, gradient_jump, gossip_jump)
    node_vectors = jax.lax.dynamic_update_index_in_dim(node_vectors, second - jump, second_row, 0)
    return jax.lax.dynamic_update_index_in_dim(node_vectors, first + jump, first_row, 0), None


def _jump_on_mesh(
    problem: Sharded,
    dynamics: _Dynamics,
    nodes: Array,
    pair: Array,
    pair_vectors: tuple[Array, Array],
    gradient_jump: Callable[[], Array],
) -> Array:
    """Change this device's `nodes` by one event, when the nodes are spread over several devices.

    Each node has six vectors (x, x̃, y, ỹ, z, z̃), and the event's change to them is called a jump. `pair` has the
    numbers of the event's two nodes, which are equal for a gradient step. `pair_vectors` has the vectors of these two
    nodes at the time of the event. The vectors of a node on another device are meaningless, and are ignored.
    """
    workers = problem.workers
    first, second = pair_vectors
    nodes_per_device = workers.workers_per_device
    devices = pair // nodes_per_device
    this_device = workers.local_worker_ids()[0] // nodes_per_device
    is_local = devices == this_device

    def gossip_jump() -> Array:
        """Return the jump of each vector: its factor times (y + z of the first node − y + z of the second)."""
        # A device knows only the terms of its own nodes. If the two nodes are apart, the devices add their terms.
        first_term = jnp.where(is_local[0], first[_Y] + first[_Z], 0)
        local_terms = first_term - jnp.where(is_local[1], second[_Y] + second[_Z], 0)
        spans_devices = devices[0] != devices[1]
        difference = jax.lax.cond(spans_devices, lambda: jax.lax.psum(local_terms, WORKER_AXIS), lambda: local_terms)
        return jnp.outer(dynamics.gossip_factors, difference)

    # All devices take part in a gossip, but only the node's own device computes a gradient.
    idle_branch, gradient_branch, gossip_branch = range(3)
    is_gradient_step = pair[0] == pair[1]
    branch = jnp.where(is_gradient_step, jnp.where(is_local[0], gradient_branch, idle_branch), gossip_branch)
    jump = jax.lax.switch(branch, (lambda: 0 * first, gradient_jump, gossip_jump))

    # A node on another device gets a row beyond the end, which drops the write. In a gradient step both rows are the
    # same, and the last write must win.
    first_row, second_row = jnp.where(is_local, pair % nodes_per_device, nodes_per_device)
    nodes = nodes.at[second_row].set(second - jump, mode="drop")
    return nodes.at[first_row].set(first + jump, mode="drop")


def _compute_event_flows(times: Array, pairs: Array, node_count: int, dynamics: _Dynamics) -> tuple[Array, Array]:
    """Compute the 6 × 6 matrices that advance the nodes along their linear flow, for events at the given `times`.

    Return two stacks of matrices. The first advances the two nodes of each event over the time that they have waited
    for it. The second advances each node from its last event to the end of the whole sequence.
    """
    last_event_times, waiting_times = _compute_waiting_times(times, pairs, node_count)
    event_flows = compute_flow_matrices(waiting_times, dynamics.nu, dynamics.s)
    closing_flows = compute_flow_matrices(times[-1] - last_event_times, dynamics.nu, dynamics.s)
    return event_flows, closing_flows


def _simulate_events(
    problem: Sharded,
    dynamics: _Dynamics,
    template: PyTree,
    node_vectors: Array,
    events: tuple[Array, Array],
    closing_flows: Array,
) -> tuple[Array, PyTree]:
    """Apply a sequence of events to the nodes, and then advance all nodes to the time of the last event.

    **Arguments:**
    - `node_vectors`: each node's model and its five auxiliary vectors, with the shape (nodes, 6, d). Row `_X` is the
      model.
    - `events`: for each event, the numbers of its two nodes, and the matrices that advance them to the event.
    - `closing_flows`: for each node, the 6 × 6 matrix that advances it from its own last event to the end.

    Return the new vectors, and the mean of the models in the shapes of `template`.
    """
    workers = problem.workers
    divided_inputs = problem.data, node_vectors  # Each device gets the rows of its own nodes.
    shared_inputs = events, closing_flows

    def simulate_on_device(divided_inputs_of_device: PyTree, shared: PyTree) -> tuple[Array, PyTree]:
        local_data, initial_vectors = divided_inputs_of_device
        events_on_device, closing_flows_on_device = shared
        apply_event = functools.partial(_apply_event, problem, dynamics, template, local_data)
        vectors_after_events, _ = jax.lax.scan(apply_event, initial_vectors, events_on_device)
        final_vectors = _follow_flow(closing_flows_on_device[workers.local_worker_ids()], vectors_after_events)
        return final_vectors, mean_model(workers.gather(final_vectors[:, _X]), template)

    return workers.run_on_devices(simulate_on_device)(divided_inputs, shared_inputs)


def draw_events(graph: Graph, count: int, key: Array, dtype: DTypeLike) -> tuple[Float[Array, " n"], Int[Array, "n 2"]]:
    """Draw the times and nodes of the next events of all Poisson processes: (i, i) is a gradient, (i, j) a gossip."""
    gradient_pairs = jnp.tile(jnp.arange(graph.nodes, dtype=jnp.int32)[:, None], 2)
    pairs = jnp.concatenate([gradient_pairs, graph.edges])
    rates = jnp.concatenate([jnp.ones(graph.nodes, dtype), jnp.asarray(graph.weights, dtype)])
    cumulative_rates = jnp.cumsum(rates)  # the last one is the total rate

    # Together they are one process with exponential waiting times, whose events are chosen in proportion to the rates.
    time_draws, choice_draws = jax.random.uniform(key, (2, count), dtype)
    times = jnp.cumsum(-jnp.log1p(-time_draws)) / cumulative_rates[-1]
    return times, pairs[jnp.searchsorted(cumulative_rates, choice_draws * cumulative_rates[-1])]


def compute_flow_matrices(times: Float[Array, "*n"], nu: Scalar, s: Scalar) -> Float[Array, "*n 6 6"]:
    """Compute exp(tM) − I at each time t, for the matrix M of the linear flow of (x, x̃, y, ỹ, z, z̃) between events.

    The constants are ν = μ/2 and s = √(ν/L), for the strong convexity μ and the smoothness L. With α = s/4 and
    θ = 1/(2s), the flow is

        x' = α/2 (x̃ − x),     y' = α (ỹ − y),             z' = α (z̃ − z),
        x̃' = α/2 (x − x̃),     ỹ' = −θ (y + z + ν x̃),      z̃' = α/2 (z − z̃).

    The differences x − x̃ and z − z̃ decay, and drive the damped oscillator (y, ỹ). So the result is a sum of four
    fixed matrices, with two exponentials, a damped cosine and a damped sine as their factors.
    """
    alpha = s / 4
    theta = 1 / (2 * s)
    x_mode, z_mode = _compute_decaying_modes(nu, s, times.dtype)

    # The oscillating modes cover what the two decaying modes leave over.
    cosine_mode, sine_mode = _compute_oscillating_modes(x_mode + z_mode, nu, alpha, theta, times.dtype)

    # At t = 0 the sine vanishes, so the other three matrices sum to I. Subtracting 1 from each of their factors, as
    # `expm1` does, therefore subtracts I.
    frequency = jnp.sqrt(alpha * theta - alpha**2 / 4)
    damping = jnp.exp(-alpha * times / 2)
    damped_cosine_minus_1 = damping * jnp.cos(frequency * times) - 1
    damped_sine = damping * jnp.sin(frequency * times) / frequency

    # By the equations above, x − x̃ decays at the rate α/2 + α/2, and z − z̃ at the rate α + α/2.
    factors = jnp.stack(
        [jnp.expm1(-alpha * times), jnp.expm1(-1.5 * alpha * times), damped_cosine_minus_1, damped_sine], axis=-1
    )
    return jnp.tensordot(factors, jnp.stack([x_mode, z_mode, cosine_mode, sine_mode]), 1, precision="highest")


def _compute_decaying_modes(nu: Scalar, s: Scalar, dtype: DTypeLike) -> tuple[Array, Array]:
    """Return the projections on the modes of the flow in which x − x̃ and z − z̃ decay, at the rates s/4 and 3s/8.

    Each projection is the outer product of a right and a left eigenvector of the flow's matrix.
    """
    x, x_tilde, y, y_tilde, z, z_tilde = jnp.eye(6, dtype=dtype)  # the unit vector of each variable
    x_right = x - x_tilde + nu * y
    x_left = (x - x_tilde) / 2

    # This amplitude of (y, ỹ) solves ỹ' = −(y + z) / 2s for a mode that decays at the rate 3s/8.
    y_amplitude = 1 / (1 + 3 * s**2 / 8)
    z_right = 2 * z - z_tilde - y_amplitude * (2 * y - y_tilde)
    z_left = (z - z_tilde) / 3
    return jnp.outer(x_right, x_left), jnp.outer(z_right, z_left)


def _compute_oscillating_modes(
    decaying_modes: Array, nu: Scalar, alpha: Scalar, theta: Scalar, dtype: DTypeLike
) -> tuple[Array, Array]:
    """Return the matrices that the damped cosine and the damped sine multiply in the flow of the oscillator (y, ỹ).

    Both y and ỹ have the equilibrium −(ν (x + x̃)/2 + (z + 2 z̃)/3). Let u and v be their deviations from it, without
    the parts that the projection `decaying_modes` accounts for. Then u' = α (v − u) and v' = −θ u.
    """
    x, x_tilde, y, y_tilde, z, z_tilde = jnp.eye(6, dtype=dtype)  # the unit vector of each variable

    # The inner products of these vectors with a state give minus the equilibrium, u and v.
    minus_equilibrium = nu * (x + x_tilde) / 2 + (z + 2 * z_tilde) / 3
    u = y + minus_equilibrium - decaying_modes[_Y]
    v = y_tilde + minus_equilibrium - decaying_modes[_Y_TILDE]

    cosine_mode = jnp.outer(y, u) + jnp.outer(y_tilde, v)
    sine_mode = jnp.outer(y, alpha * (v - u / 2)) + jnp.outer(y_tilde, alpha * v / 2 - theta * u)
    return cosine_mode, sine_mode


def _follow_flow(flows: Float[Array, "n 6 6"], nodes: Float[Array, "n 6 d"]) -> Float[Array, "n 6 d"]:
    """Move each node along its flow, given as the matrix exp(tM) − I."""
    return nodes + jnp.matmul(flows, nodes, precision="highest")


def dadao(
    graph: Graph | ArrayLike | None = None,
    *,
    rates: str = "proportional",
    strong_convexity: float | None = None,
    smoothness: float | None = None,
    events: int | None = None,
) -> Dadao:
    """DADAO (Nabli and Oyallon 2023), for `fallline.federated.train` and `Sharded` problems.

    The nodes of a graph take gradient steps and gossip with their neighbors, all at random times. Convergence is
    guaranteed for strongly convex and smooth losses if the rates of gossip are high enough that 2 χ₁ χ₂ ≤ 1. Here χ₁ is
    the inverse spectral gap of the graph's Laplacian, and χ₂ is half the largest effective resistance of an edge.

    A gradient reads all rows of its node, whatever the batch size. The result is the mean of the nodes' models; its
    `state.models` has them all.

    **Arguments:**
    - `graph`: a `Graph` or its edges. The default is the complete graph for up to 16 nodes, and the sparser graph
      `named_graph("exponential", nodes)` for more. Its edges have equal rates.
    - `rates`: how often each edge gossips. The rates are `"proportional"` to the graph's weights, or `"optimal"`. Both
      are scaled to 2 χ₁ χ₂ = 1 (see `gossip_rates`). With `"given"` the rates are the weights themselves, and a warning
      says if they are too low.
    - `strong_convexity`, `smoothness`: μ and L, the worst among the nodes. By default they are estimates of the least
      and the largest curvature at `x0`, with μ at least L/1000. If you give neither, `train` also rescales the model's
      variables to improve the conditioning.
    - `events`: gradients and gossips in one step or round; by default 20 for each node.

    **Returns:** a solver of a `Sharded` problem for `minimize`, and a method for `federated.train`.

    **Raises:** `InputError` for a disconnected graph, μ ≤ 0 or L < μ; and when a run begins, for a graph with another
    number of nodes than there are workers.

    **Example:** Linear regression on a ring of four nodes, without a server.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.dadao(fd.named_graph("ring", 4))
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    check_choice("rates", rates, ("proportional", "optimal", "given"))
    if strong_convexity is not None:
        check_positive("strong_convexity", strong_convexity)
    if smoothness is not None:
        check_positive("smoothness", smoothness)
    if strong_convexity is not None and smoothness is not None and smoothness < strong_convexity:
        raise InputError("smoothness", got=smoothness, expected=f"at least strong_convexity, {strong_convexity}")
    if events is not None:
        check_count("events", events, 1)
        events = int(events)

    # From here on, the weights of the graph are its rates of gossip. Without a graph, the solver builds the default one
    # when it knows the number of nodes.
    chi_1 = None
    if graph is not None:
        graph = as_graph(graph) if rates == "given" else gossip_rates(graph, rates)
        chi_1, chi_2 = graph.gossip_constants()
        # The guarantee needs 2 χ₁ χ₂ ≤ 1, up to rounding. Both constants are inversely proportional to the rates.
        missing_factor = (2 * chi_1 * chi_2) ** 0.5
        if missing_factor > 1 + 1e-6:
            warn_user(f"the rates are too low for DADAO's guarantee: multiply them by {missing_factor:.3g}")
    elif rates != "proportional":
        raise InputError("graph", got=None, expected=f"a graph, for rates={rates!r}")

    # Find which settings `train` may still choose from the data.
    user_step_size = None  # DADAO derives its step sizes from μ and L.
    tunable_settings = choose_tunable_settings(user_step_size, strong_convexity, smoothness)
    return Dadao(
        graph=graph,
        chi_1=chi_1,
        strong_convexity=strong_convexity,
        smoothness=smoothness,
        events=events,
        tunable=tunable_settings,
    )
