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

Departures: y and z flow at the rate s/4 of the authors' code, where Lemma 12 of the journal version prints s/8.
The authors start all vectors at 0; here that origin is moved to `x0`. μ and L are estimated at `x0` if they
are not given. The graph does not change with time. On a mesh, all devices follow one drawn log of events: each
computes the gradients of its own nodes, and a gossip between two devices is a collective operation of all.

Use it to study strongly convex problems on networks without a common clock. For other losses there is no guarantee.
Where the nodes can keep in step, try `extra`: on well-conditioned problems it needs fewer gradients and messages.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from .._deprecated import serve_old_names
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_positive, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule, gradient_norm
from ..parts._number_types import Scalar
from .federation import Answer, choose_tunable_settings
from .graphs import Graph, as_graph, gossip_rates, graph_for
from .replicas import OnGraph, ReplicaState, estimate_curvature_range, full_gradient, mean_model, replicate
from .sharded import Sharded
from .workers import WORKER_AXIS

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

    others: Float[Array, "nodes 5 d"]  # x̃, y, ỹ, z, z̃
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
            others=others,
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

        An event is a pair of nodes: (i, i) is a gradient step at node i, and (i, j) a gossip of two neighbors. Between
        its events a node follows a linear flow. A node's state is six vectors, of which the one in row `_X` is its
        model. The new `x` is the mean of these models.
        """
        assert isinstance(problem, Sharded) and key is not None
        workers = problem.workers
        dtype = state.smoothness.dtype

        # χ₁ measures how slowly gossip spreads on the graph. `dynamics` has the coefficients of the flow and the
        # events.
        graph, chi_1 = self._gossip_graph(workers.count)
        dynamics = _Dynamics.from_constants(state.strong_convexity, state.smoothness, chi_1)

        times, pairs = draw_events(graph, self.events or _EVENTS_PER_NODE * workers.count, key, dtype)
        last_event_times, waiting_times = _compute_waiting_times(times, pairs, workers.count)
        nodes = jnp.concatenate([state.replicas[:, None], state.others], axis=1)  # the model and five more vectors each

        # These 6 × 6 matrices advance a node along the flow: from its last event to its next one, and from its final
        # event to the end of the step.
        event_flows = compute_flow_matrices(waiting_times, dynamics.nu, dynamics.s)
        final_flows = compute_flow_matrices(times[-1] - last_event_times, dynamics.nu, dynamics.s)

        # Each device gets the arrays of its own nodes as `local`, and the events as `shared`.
        def simulate_on_device(local: PyTree, shared: PyTree) -> tuple[Array, PyTree]:
            data, nodes = local
            pairs, event_flows, final_flows = shared
            apply_event = functools.partial(_apply_event, problem, dynamics, state.x, data)
            nodes, _ = jax.lax.scan(apply_event, nodes, (pairs, event_flows))
            nodes = _follow_flow(final_flows[workers.local_worker_ids()], nodes)
            return nodes, mean_model(workers.gather(nodes[:, _X]), state.x)

        nodes, x = workers.run_on_devices(simulate_on_device)((problem.data, nodes), (pairs, event_flows, final_flows))
        gradient_count = jnp.sum(pairs[:, 0] == pairs[:, 1], dtype=jnp.int32)
        return dataclasses.replace(
            state,
            x=x,
            calls=state.calls + Calls(local_gradient=gradient_count),
            replicas=nodes[:, _X],
            others=nodes[:, 1:],
            time=state.time + times[-1],
            messages=state.messages + 2 * (len(pairs) - gradient_count),  # a gossip is one in each direction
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
    problem: Sharded, dynamics: _Dynamics, template: PyTree, data: PyTree, nodes: Array, event: tuple[Array, Array]
) -> tuple[Array, None]:
    """Apply one event to the nodes of this device: a gradient step if its pair is (i, i), else a gossip of i and j.

    `nodes` has the shape (nodes of this device, 6, d), for each node's vectors x, x̃, y, ỹ, z and z̃, which `_X`, `_Y`
    and so on index. `data` has the nodes' examples, and the model `template` gives the shapes. The event is the pair
    with the two matrices that advance its nodes to the time of the event. There, node i adds a jump and node j
    subtracts it. As the body of a `scan`, the function returns (new nodes, None).
    """
    workers = problem.workers
    pair, flows = event

    # Each device holds a range of consecutive nodes. Find which nodes of the pair are here, and their local rows.
    first_local_node = workers.local_worker_ids()[0]
    is_local = pair // workers.workers_per_device * workers.workers_per_device == first_local_node
    i, j = pair % workers.workers_per_device
    node_i, node_j = _follow_flow(flows, jnp.stack([nodes[i], nodes[j]]))

    def gradient_jump() -> Array:
        """Return the change of node i's six vectors, each a multiple of ∇f_i(x) − ν x − ỹ."""
        examples = jax.tree.map(lambda a: jnp.asarray(a)[i], data)
        gradient = full_gradient(problem, examples, node_i[_X], template)
        return jnp.outer(dynamics.gradient_factors, gradient - dynamics.nu * node_i[_X] - node_i[_Y_TILDE])

    def gossip_jump() -> Array:
        """Return the change of node i's six vectors, each a multiple of (y + z)_i − (y + z)_j."""
        if workers.mesh is None:
            return jnp.outer(dynamics.gossip_factors, node_i[_Y] + node_i[_Z] - node_j[_Y] - node_j[_Z])
        # Each device contributes the terms of its own nodes.
        term_i = jnp.where(is_local[0], node_i[_Y] + node_i[_Z], 0)
        local_terms = term_i - jnp.where(is_local[1], node_j[_Y] + node_j[_Z], 0)
        spans_devices = pair[0] // workers.workers_per_device != pair[1] // workers.workers_per_device
        difference = jax.lax.cond(spans_devices, lambda: jax.lax.psum(local_terms, WORKER_AXIS), lambda: local_terms)
        return jnp.outer(dynamics.gossip_factors, difference)

    # Node i is written last, so that its jump counts where i = j.
    if workers.mesh is None:
        jump = jax.lax.cond(i == j, gradient_jump, gossip_jump)
        nodes = jax.lax.dynamic_update_index_in_dim(nodes, node_j - jump, j, 0)
        return jax.lax.dynamic_update_index_in_dim(nodes, node_i + jump, i, 0), None

    # On a mesh, all devices take part in a gossip (branch 2). A gradient is computed only by the device of node i
    # (branch 1), while the others do nothing (branch 0).
    branch = jnp.where(pair[0] == pair[1], is_local[0], 2)
    jump = jax.lax.switch(branch, (lambda: 0 * node_i, gradient_jump, gossip_jump))
    i, j = jnp.where(is_local, jnp.stack([i, j]), workers.workers_per_device)  # an index out of range drops the write
    nodes = nodes.at[j].set(node_j - jump, mode="drop")
    return nodes.at[i].set(node_i + jump, mode="drop"), None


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

    The differences x − x̃ and z − z̃ decay, and drive the damped oscillator (y, ỹ). So the flow is a sum of four fixed
    matrices, with two exponentials, a damped cosine and a damped sine as their factors. The constants are ν = μ/2 and
    s = √(ν/L), for the strong convexity μ and the smoothness L.
    """
    # Each name is the unit vector that selects this variable.
    x, x_tilde, y, y_tilde, z, z_tilde = jnp.eye(6, dtype=times.dtype)
    alpha = s / 4  # the rate of y
    theta = 1 / (2 * s)  # the rate of ỹ

    # These two matrices project on the modes of x − x̃ and of z − z̃, which decay at the rates α and 1.5 α. Each is the
    # outer product of an eigenvector of M and the linear form that measures its share of a state.
    z_to_y_gain = 1 / (1 + 3 * s**2 / 8)
    x_mode = jnp.outer(x - x_tilde + nu * y, (x - x_tilde) / 2)
    z_mode = jnp.outer(2 * z - z_tilde - z_to_y_gain * (2 * y - y_tilde), (z - z_tilde) / 3)

    # Without those modes, y and ỹ oscillate about −(ν (x + x̃)/2 + (z + 2 z̃)/3). The linear forms u and v give their
    # deviations from it, which follow u' = α (v − u) and v' = −θ u.
    minus_equilibrium = nu * (x + x_tilde) / 2 + (z + 2 * z_tilde) / 3
    u = y + minus_equilibrium - (x_mode + z_mode)[_Y]
    v = y_tilde + minus_equilibrium - (x_mode + z_mode)[_Y_TILDE]
    cosine_mode = jnp.outer(y, u) + jnp.outer(y_tilde, v)
    sine_mode = jnp.outer(y, alpha * (v - u / 2)) + jnp.outer(y_tilde, alpha * v / 2 - theta * u)

    # Compute the factor of each of the four matrices at each time. The −1 in three of them subtracts the identity.
    frequency = jnp.sqrt(alpha * theta - alpha**2 / 4)
    damping = jnp.exp(-alpha * times / 2)
    cosine = damping * jnp.cos(frequency * times) - 1
    sine = damping * jnp.sin(frequency * times) / frequency
    factors = jnp.stack([jnp.expm1(-alpha * times), jnp.expm1(-1.5 * alpha * times), cosine, sine], axis=-1)
    return jnp.tensordot(factors, jnp.stack([x_mode, z_mode, cosine_mode, sine_mode]), 1, precision="highest")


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

    A gradient reads all rows of its node, whatever the batch size. The result is the mean of the nodes' models; its
    `state.models` has them all.

    **Arguments:**
    - `graph`: a `Graph` or its edges. By default it is complete up to 16 nodes and exponential above, with equal rates.
    - `rates`: `"proportional"` to the graph's weights or `"optimal"`, both scaled to 2 χ₁ χ₂ = 1 (see `gossip_rates`);
      or `"given"`: the weights themselves, with a warning if they are too low for the guarantee.
    - `strong_convexity`, `smoothness`: μ and L, the worst among the nodes. By default they are estimates of the least
      and the largest curvature at `x0`, with μ at least L/1000; and `train` suits the variables to the data.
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

    # The weights of the graph are its rates of gossip. χ₁ and χ₂ measure how slowly gossip at these rates spreads.
    # Without a graph, the solver builds a default one when it knows the number of nodes.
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

    return Dadao(
        graph=graph,
        chi_1=chi_1,
        strong_convexity=strong_convexity,
        smoothness=smoothness,
        events=events,
        measured=choose_tunable_settings(None, strong_convexity, smoothness),  # what `train` may choose from the data
    )


serve_old_names(__name__)
