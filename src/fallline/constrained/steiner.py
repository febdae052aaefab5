"""Prize-collecting Steiner forests by moat growing: which nodes of a graph are worth the edges that connect them.

Minimizes c(F) + π(V∖F) over the forests F with at most g trees, for prizes π of the nodes and costs c of the edges, to
within a factor. Each node with a prize grows a moat at unit speed until its prize is spent. Where two moats meet on an
edge, their clusters become one with what is left of both prizes. At g growing clusters the rest is dropped, and the
trees are pruned:

- `"gw"` cuts off each cluster that had stopped growing before it was joined, unless the tree continues through it;
- `"strong"` keeps the subtree with the largest prizes minus costs, which is exact on each tree.

Source: M. X. Goemans and D. P. Williamson, *A General Approximation Technique for Constrained Forest Problems*, SIAM J.
Comput. 24 (1995); C. Hegde, P. Indyk and L. Schmidt, *A Nearly-Linear Time Framework for Graph-Structured Sparsity*,
ICML 2015, for g trees and the projections.

Guarantee: c(F) + 2 π(V∖F) ≤ 2 c(F*) + 2 π(V∖F*) for every forest F* with at most g trees, with `"gw"`.

All of this runs on the host, in plain Python: there are too few numbers in an event for arrays to pay.
"""

from __future__ import annotations

import math
from heapq import heappop, heappush
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import detached
from ..core.errors import InputError, check_choice, check_count

__all__ = ["Forest", "Graph", "GraphProjection"]

_MAX_SOLVES = 50  # forests in one projection; bisection needs far fewer
_MIN_BRACKET_WIDTH = 1e-2  # relative; within such a bracket of multipliers, the forest's size jumps over the window
_MIN_RELATIVE_PRIZE = 1e-15  # smaller prizes are lost in rounding beside the largest

Prizes = Float[np.ndarray, " nodes"]

_MIN_DIVISOR = _MIN_RELATIVE_PRIZE  # the range in which a divisor of the prizes is searched
_MAX_DIVISOR = 1 / _MIN_RELATIVE_PRIZE


class Forest(NamedTuple):
    """The sorted nodes of a forest, and the sorted indices of its edges in the graph's list."""

    nodes: Int[np.ndarray, " nodes"]
    edges: Int[np.ndarray, " edges"]


_Merge = tuple[int, int, int, list[int], int]
"""A merger of two clusters: (edge, u, v, nodes, count), where the edge joins u and v.

If one of the clusters had stopped growing, its nodes are `nodes[:count]`. Otherwise `count` is 0.
"""

_Adjacency = dict[int, list[tuple[int, int]]]
"""For each node of a forest, its pairs (edge, neighbor)."""


class Graph:
    """A graph with costs of its edges, for `forest`.

    **Arguments:**
    - `edges`: integers of shape (edges, 2), pairs of nodes 0 … `size` − 1.
    - `size`: the number of nodes.
    - `costs`: a number of at least 0 for each edge; by default 1.

    **Raises:** `InputError` for edges that leave the graph or join a node to itself, and for other costs.
    """

    def __init__(self, edges: ArrayLike, size: int, costs: ArrayLike | None = None):
        """Check the edges and their costs, and list the edges at each node."""
        check_count("size", size, 1)
        self.size = int(size)
        self.edges = _as_edges(edges, self.size)
        if costs is None:
            costs = np.ones(len(self.edges))
        self.costs = _as_nonnegative("costs", costs, len(self.edges))

        # The algorithm reads single entries, which is faster in lists than in arrays.
        self._edge_list: list[list[int]] = self.edges.tolist()
        self._cost_list: list[float] = self.costs.tolist()

        # For each node, list its edges as triples (edge index, neighbor, cost).
        self._incident: list[list[tuple[int, int, float]]] = [[] for _ in range(self.size)]
        for edge, (u, v) in enumerate(self._edge_list):
            cost = self._cost_list[edge]
            self._incident[u].append((edge, v, cost))
            self._incident[v].append((edge, u, cost))

    def forest(self, prizes: ArrayLike, components: int = 1, pruning: str = "gw") -> Forest:
        """Find a forest of at most `components` trees for these prizes, one number of at least 0 for each node.

        **Raises:** `InputError` for other prizes, more components than nodes, and an unknown pruning.
        """
        prizes = _as_nonnegative("prizes", prizes, self.size)
        check_components(components, self.size)
        check_choice("pruning", pruning, _PRUNINGS)

        growth = _MoatGrowth(self._edge_list, self._cost_list, self._incident, prizes, self._initial_due_times(prizes))
        nodes = growth.run(int(components))
        if pruning == "gw":
            nodes, edges = _prune_gw(nodes, growth.merges)
        else:
            nodes, edges = _prune_strong(nodes, growth.merges, prizes, self._cost_list)
        return Forest(np.sort(np.fromiter(nodes, int, len(nodes))), np.sort(np.asarray(edges, int)))

    def _initial_due_times(self, prizes: Prizes) -> Float[np.ndarray, " edges"]:
        """Compute when the moats of each edge's two nodes would meet if both stayed alone, or infinity for never."""
        smaller_prize, larger_prize = np.sort(prizes[self.edges], axis=1).T
        both_still_grow = self.costs <= 2 * smaller_prize
        times = np.where(both_still_grow, self.costs / 2, self.costs - smaller_prize)
        return np.where(self.costs <= smaller_prize + larger_prize, times, math.inf)


class _MoatGrowth:
    """The growth phase of Goemans and Williamson's algorithm, as a simulation of events.

    At a given time, the moat around node w of cluster c has the width min(time, `stop_time[c]`) − `paused_time[w]`. An
    edge is due when the moats of its two nodes add up to its cost. An entry of the queue may be too early but never too
    late: an edge's time is computed again when it comes up, and when one of its moats grows for longer than assumed.
    """

    def __init__(
        self,
        edges: list[list[int]],
        costs: list[float],
        incident: list[list[tuple[int, int, float]]],
        prizes: Prizes,
        initial_due_times: Float[np.ndarray, " edges"],
    ):
        """Begin with each node as a cluster of its own.

        Picture each edge as a line whose length is its cost. Each cluster has a moat, which spreads along the cluster's
        edges at unit speed, until the elapsed time has used up the cluster's prize. An edge is due when the moats from
        its two ends meet. `initial_due_times` has the first estimate of that time for each edge.

        The queue is a heap of the due times, and of the times at which clusters stop growing.
        """
        self.edges = edges
        self.costs = costs
        self.incident_edges = incident  # for each node, its triples (edge, neighbor, cost)
        self.due_time_of_edge: list[float] = initial_due_times.tolist()  # a queue entry with another time is outdated
        self.queue = _initial_queue(prizes, initial_due_times)
        self.merges: list[_Merge] = []

        # For each node: its cluster, and the total time that it has spent in clusters that were not growing.
        size = len(prizes)
        self.cluster_of_node = list(range(size))
        self.paused_time = [0.0] * size

        # The remaining lists are indexed by cluster, and a cluster is named by one of its nodes.
        self.members = [[node] for node in range(size)]
        self.stop_time: list[float] = prizes.tolist()  # when the cluster's prize will be spent

        # The stop time that is assumed when due times are computed. It differs from `stop_time` for a merged cluster
        # that still grows: there it is infinite, so that a later merge, which delays the stop, changes no due time.
        self.assumed_stop = self.stop_time.copy()

        self.is_growing = [prize > 0 for prize in self.stop_time]
        self.growing_count = sum(self.is_growing)

    def run(self, components: int) -> set[int]:
        """Process events in the order of time until only `components` clusters still grow. Return their nodes.

        Each cluster grows a moat along its edges until it has spent its prize. Two clusters merge where their moats
        meet.

        The queue holds two kinds of events, which are encoded as integers:
        - An event ≥ 0 is the index of an edge. The moats around its ends may now cover its cost.
        - An event < 0 is the bitwise complement of a cluster's index. That cluster may now have spent its prize.
        """
        queue = self.queue
        num_final_clusters = components
        while self.growing_count > num_final_clusters:
            time, event = heappop(queue)
            if event >= 0:
                edge = event
                was_rescheduled = self.due_time_of_edge[edge] != time
                if not was_rescheduled:
                    self._visit_edge(edge, time)
                continue

            # The cluster stops growing, unless a merge has absorbed it or changed its stop time since it was queued.
            cluster = ~event
            if self.is_growing[cluster] and self.stop_time[cluster] == time:
                self.is_growing[cluster] = False
                self.assumed_stop[cluster] = time  # due times of its edges must allow for this stop from now on
                self.growing_count -= 1

        growing_clusters = [cluster for cluster, grows in enumerate(self.is_growing) if grows]
        return {node for cluster in growing_clusters for node in self.members[cluster]}

    def _visit_edge(self, edge: int, time: float) -> None:
        """Merge the clusters at the ends of an edge if their moats cover its cost, or else queue the edge for later.

        At time t, the moat of a node has the width min(t, stop) − pause. Here stop is the time at which the node's
        cluster is assumed to stop growing, and pause is the total time for which the moat has stood still.
        """
        # The edge has left the queue. Drop it if it lies inside one cluster, or if neither of its clusters grows.
        self.due_time_of_edge[edge] = math.inf
        u, v = self.edges[edge]
        cluster_of_u = self.cluster_of_node[u]
        cluster_of_v = self.cluster_of_node[v]
        if cluster_of_u == cluster_of_v or not (self.is_growing[cluster_of_u] or self.is_growing[cluster_of_v]):
            return

        # The moats meet at the time t with min(t, first_stop) + min(t, last_stop) = length.
        length = self.costs[edge] + self.paused_time[u] + self.paused_time[v]
        first_stop = self.assumed_stop[cluster_of_u]
        last_stop = self.assumed_stop[cluster_of_v]
        if first_stop > last_stop:
            first_stop, last_stop = last_stop, first_stop

        # If both moats keep growing they meet halfway. Otherwise the one that grows longer covers the rest.
        meeting_time = length / 2
        if meeting_time > first_stop:
            meeting_time = length - first_stop
            if meeting_time > last_stop:
                return  # both stop before they meet

        if meeting_time > time:
            self.due_time_of_edge[edge] = meeting_time
            heappush(self.queue, (meeting_time, edge))
        else:
            self._merge(edge, cluster_of_u, cluster_of_v, time)

    def _merge(self, edge: int, a: int, b: int, time: float) -> None:
        """Merge the clusters a and b, whose moats meet on `edge` at this `time`, and record the merge for the pruning.

        The union keeps growing until it has spent the remaining prizes of both clusters.
        """
        # The union keeps the name of the larger cluster, which is called a from here on.
        members = self.members
        if len(members[a]) < len(members[b]):
            a, b = b, a
        were_both_growing = self.is_growing[a] and self.is_growing[b]
        if were_both_growing:
            self.growing_count -= 1

        # If one of the clusters had stopped growing, its nodes grow again. They are called revived.
        remaining_prize, revived_nodes, nodes_to_reschedule = self._resume_growth(a, b, time)

        # Record (edge, its two ends, the revived nodes, their number) for the pruning. To avoid a copy, the record
        # shares the cluster's member list, which may grow later. The number says how much of that list is meant.
        u, v = self.edges[edge]
        self.merges.append((edge, u, v, revived_nodes, len(revived_nodes)))

        for node in members[b]:
            self.cluster_of_node[node] = a
        members[a] += members[b]

        self.is_growing[a] = True
        self.is_growing[b] = False
        self.stop_time[a] = time + remaining_prize
        heappush(self.queue, (self.stop_time[a], ~a))  # The event ~a means that the cluster a stops growing.

        # Compute the times at which the union's edges are covered as if it grew forever, so that later merges change
        # nothing. If the union does stop, an edge is visited too early, and is simply queued again.
        self.assumed_stop[a] = math.inf
        self._reschedule_edges(nodes_to_reschedule, a, time)

    def _resume_growth(self, a: int, b: int, time: float) -> tuple[float, list[int], list[int]]:
        """Prepare two merging clusters to grow on from `time`. At most one of the two has stopped growing.

        A growing cluster spends one unit of prize per unit of time, so its unspent prize is the time until it stops.
        The nodes of a stopped cluster are revived, and the time since it stopped is added to their `paused_time`.

        Each edge is queued for the time at which the moats from its ends are expected to meet. After the merge, these
        times must assume that the cluster grows forever. That already holds for a growing cluster of several nodes,
        which comes from an earlier merge. The edges of a single node or of a stopped cluster need new times.

        Return the unspent prize of both clusters, the revived nodes, and the nodes whose edges must be rescheduled.
        """
        remaining_prize = 0.0
        revived_nodes = []
        nodes_to_reschedule = []
        for cluster in (a, b):
            nodes = self.members[cluster]
            if self.is_growing[cluster]:
                remaining_prize += self.stop_time[cluster] - time
                if len(nodes) == 1:
                    nodes_to_reschedule += nodes
            else:
                revived_nodes = nodes
                nodes_to_reschedule += nodes
                for node in nodes:
                    self.paused_time[node] += time - self.stop_time[cluster]
        return remaining_prize, revived_nodes, nodes_to_reschedule

    def _reschedule_edges(self, nodes: list[int], cluster: int, time: float) -> None:
        """Recompute when the edges from `nodes` to other clusters are due, and queue those that are now due earlier.

        The nodes belong to `cluster`. An edge is due when the moats that grow from its two ends cover its cost. At time
        t, the moat at a node has the width

            min(t, stop) − pause.

        `pause` is the time for which that moat has stood still. `stop` is the assumed stop time of the node's cluster,
        which is infinite for `cluster` itself. No edge is queued for earlier than the current `time`.
        """
        pause = self.paused_time  # the time for which each node's moat has stood still
        due_time_of_edge = self.due_time_of_edge
        for node in nodes:
            for edge, neighbor, cost in self.incident_edges[node]:
                other_cluster = self.cluster_of_node[neighbor]
                if other_cluster == cluster:
                    continue

                # Solve t + min(t, other_stop) = cost + both pauses for the time t at which the moats meet.
                cost_with_pauses = cost + pause[node] + pause[neighbor]
                other_stop = self.assumed_stop[other_cluster]
                meeting_time = cost_with_pauses / 2
                if meeting_time > other_stop:
                    meeting_time = cost_with_pauses - other_stop

                if meeting_time < due_time_of_edge[edge]:
                    due_time_of_edge[edge] = meeting_time if meeting_time > time else time
                    heappush(self.queue, (due_time_of_edge[edge], edge))


def _initial_queue(prizes: Prizes, due_times: Float[np.ndarray, " edges"]) -> list[tuple[float, int]]:
    """List the first events as sorted pairs (time, event). An event is an edge, or ~node when a node stops growing."""
    nodes = np.flatnonzero(prizes)
    edges = np.flatnonzero(due_times < math.inf)
    times = np.concatenate([prizes[nodes], due_times[edges]])
    events = np.concatenate([~nodes, edges])
    order = np.lexsort((events, times))  # a sorted list is a heap
    return list(zip(times[order].tolist(), events[order].tolist(), strict=True))


def _prune_gw(nodes: set[int], merges: list[_Merge]) -> tuple[set[int], list[int]]:
    """Prune a forest by the rule of Goemans and Williamson. Return its remaining `nodes`, changed in place, and edges.

    Each merge has the edge (u, v) that joined two clusters. If one of them had stopped growing before, its nodes are
    `members[:stopped_count]`. The merges are visited from the last to the first, and such a stopped cluster is cut off
    unless an edge that was kept from a later merge is attached to it.
    """
    edges = []
    attached_nodes = set()
    for edge, u, v, members, stopped_count in reversed(merges):
        if u not in nodes or v not in nodes:
            continue
        stopped_nodes = members[:stopped_count]
        if stopped_nodes and attached_nodes.isdisjoint(stopped_nodes):
            nodes.difference_update(stopped_nodes)
        else:
            edges.append(edge)
            attached_nodes.update((u, v))
    return nodes, edges


def _prune_strong(
    nodes: set[int], merges: list[_Merge], prizes: Prizes, costs: list[float]
) -> tuple[set[int], list[int]]:
    """Prune each tree of a forest to its subtree with the largest prizes minus costs. Return the nodes and edges.

    The forest consists of the `nodes`, and of those edges (u, v) of the cluster `merges` that lie among them.
    """
    neighbors: _Adjacency = {node: [] for node in nodes}
    for edge, u, v, _, _ in merges:
        if u in nodes:  # then so is v, which is in the same cluster
            neighbors[u].append((edge, v))
            neighbors[v].append((edge, u))

    # Traverse each tree once, from its smallest node.
    forest_nodes = set()
    forest_edges = []
    visited = set()
    for root in sorted(nodes):
        if root in visited:
            continue
        order, parents = _traverse_tree(neighbors, root)
        visited.update(order)
        subtree_nodes, subtree_edges = _best_subtree(order, parents, prizes, costs)
        forest_nodes |= subtree_nodes
        forest_edges += subtree_edges
    return forest_nodes, forest_edges


def _traverse_tree(neighbors: _Adjacency, root: int) -> tuple[list[int], dict[int, tuple[int, int]]]:
    """List a tree's nodes breadth first, and map each to its pair (edge to the parent, parent). The root has −1s."""
    order = [root]
    parents = {root: (-1, -1)}
    for node in order:  # the list grows while it is read
        for edge, neighbor in neighbors[node]:
            if neighbor not in parents:
                parents[neighbor] = (edge, node)
                order.append(neighbor)
    return order, parents


def _best_subtree(
    order: list[int], parents: dict[int, tuple[int, int]], prizes: Prizes, costs: list[float]
) -> tuple[set[int], list[int]]:
    """Find the nodes and edges of the subtree with the largest prizes minus costs, by dynamic programming.

    `order` lists the tree's nodes with parents before children, and `parents` maps each to (edge, parent).
    """
    # A node's profit is that of the best subtree that has it as its top. Going up from the leaves, a child adds its
    # profit to its parent's if that exceeds the cost of the edge between them.
    profit = {node: float(prizes[node]) for node in order}
    for node in reversed(order[1:]):
        edge, parent = parents[node]
        profit[parent] += max(profit[node] - costs[edge], 0)

    # Go down from the most profitable node, and include each child that pays for its edge.
    top = max(order, key=lambda node: profit[node])
    nodes = {top}
    edges = []
    for node in order:
        edge, parent = parents[node]
        if parent in nodes and profit[node] > costs[edge]:
            nodes.add(node)
            edges.append(edge)
    return nodes, edges


_PRUNINGS = ("gw", "strong")


class GraphProjection:
    """Choose a support of `min_nodes` to `max_nodes` nodes on few trees of a graph, on which a vector v is large.

    The support is the prize-collecting Steiner forest for the prizes v² / λ. Bisection finds a multiplier λ that gives
    a size in that window. It starts from the previous call's λ, in units of the `min_nodes`-th largest prize, so that
    one or two forests are enough within an iteration. If the size jumps over the window, the smaller forest is taken.

    **Arguments:** `graph`, `components` and `pruning` are as for `Graph.forest`. The attribute `solves` counts the
    forests that were computed.
    """

    def __init__(self, graph: Graph, least: int, most: int, components: int = 1, pruning: str = "gw"):
        """Set up the projection onto supports of `least` to `most` nodes that form at most `components` trees."""
        check_components(components, graph.size)
        check_choice("pruning", pruning, _PRUNINGS)
        check_count("least", least, 1)
        check_count("most", most, int(least))
        self.graph = graph
        self.min_nodes = int(least)
        self.max_nodes = int(most)
        self.components = int(components)
        self.pruning = pruning
        self.solves = 0
        self._last_multiplier = 1.0

    def __call__(self, v: Float[np.ndarray, " nodes"]) -> Bool[np.ndarray, " nodes"]:
        """Return the mask of a support on which `v` is large, and which consists of a few trees of the graph.

        The support is a prize-collecting Steiner forest for prizes proportional to v². It is empty for v = 0.
        """
        support = np.zeros(self.graph.size, bool)
        largest_entry = float(np.max(np.abs(v)))
        if largest_entry == 0:
            return support
        prizes = (v / largest_entry) ** 2
        prizes[prizes < _MIN_RELATIVE_PRIZE] = 0

        # Divide the prizes by the k-th largest, where k is the smallest size that the support should have.
        # `_find_forest` searches for a scale of the prizes, starting from the previous call's scale. This normalization
        # makes that scale a good start.
        k = min(self.min_nodes, np.count_nonzero(prizes), self.graph.size)
        kth_largest_prize = float(np.partition(prizes, -k)[-k])
        support[self._find_forest(prizes / kth_largest_prize)] = True
        return support

    def _find_forest(self, prizes: Prizes) -> Int[np.ndarray, " support"]:
        """Scale the prizes until their Steiner forest has an allowed number of nodes, and return those nodes.

        The prizes are divided by a number, the divisor. A larger divisor gives a smaller forest. The search starts from
        the previous call's divisor, which is stored in `_last_multiplier`.

        If no forest fits, return the last one that was too small, or else the node with the largest prize.
        """

        # A suitable divisor lies between these two bounds.
        low_divisor = 0.0
        high_divisor = math.inf
        expansion = 2.0
        divisor = self._last_multiplier
        fallback_nodes = np.array([np.argmax(prizes)])

        for _ in range(_MAX_SOLVES):
            nodes = self.graph.forest(prizes / divisor, self.components, self.pruning).nodes
            self.solves += 1
            if len(nodes) > self.max_nodes:
                low_divisor = divisor
            elif len(nodes) < self.min_nodes:
                high_divisor = divisor
                fallback_nodes = nodes
            else:
                self._last_multiplier = divisor
                return nodes

            # Expand ever faster until the divisor is bracketed, and then bisect its logarithm.
            is_bracketed = low_divisor > 0 and high_divisor < math.inf
            if is_bracketed:
                if high_divisor <= (1 + _MIN_BRACKET_WIDTH) * low_divisor:
                    break
                divisor = math.sqrt(low_divisor * high_divisor)
            else:
                divisor = divisor * expansion if high_divisor == math.inf else divisor / expansion
                expansion **= 2
                if not _MIN_DIVISOR < divisor < _MAX_DIVISOR:
                    break

        self._last_multiplier = min(max(divisor, _MIN_DIVISOR), _MAX_DIVISOR)
        return fallback_nodes


def check_components(components: int, size: int) -> None:
    """Reject anything but an integer from 1 to the number of nodes."""
    check_count("components", components, 1)
    if components > size:
        raise InputError("components", got=components, expected=f"at most the number of nodes, {size}")


def _as_edges(edges: ArrayLike, size: int) -> Int[np.ndarray, "edges 2"]:
    """Convert the user's edges to an integer array, and check that each joins two different nodes below `size`."""
    expected = f"pairs of nodes, integers of shape (edges, 2) from 0 to {size - 1}"
    try:
        array = np.asarray(detached(edges))
    except Exception:  # NumPy refuses rows of different lengths, and JAX's tracers
        raise InputError("edges", got=trees.describe_array(edges), expected=expected) from None
    has_pairs = array.ndim == 2 and array.shape[1] == 2
    if not has_pairs or not np.issubdtype(array.dtype, np.integer):
        raise InputError("edges", got=trees.describe_array(edges), expected=expected)

    out_of_range = np.flatnonzero(((array < 0) | (array >= size)).any(axis=1))
    if len(out_of_range) > 0:
        index = out_of_range[0]
        raise InputError(f"edges[{index}]", got=array[index].tolist(), expected=f"nodes from 0 to {size - 1}")

    self_loops = np.flatnonzero(array[:, 0] == array[:, 1])
    if len(self_loops) > 0:
        index = self_loops[0]
        raise InputError(f"edges[{index}]", got=array[index].tolist(), expected="two different nodes")
    return array.astype(int)


def _as_nonnegative(argument: str, values: ArrayLike, size: int) -> Float[np.ndarray, " size"]:
    """Convert the user's `values` to a vector of `size` finite floats of at least 0. Errors name them as `argument`."""
    expected = f"{size} finite numbers of at least 0"
    try:
        array = np.asarray(detached(values))
    except Exception:  # NumPy refuses rows of different lengths, and JAX's tracers
        raise InputError(argument, got=trees.describe_array(values), expected=expected) from None
    if array.shape != (size,) or array.dtype.kind not in "iuf":
        raise InputError(argument, got=trees.describe_array(values), expected=expected)

    array = array.astype(float)
    invalid = np.flatnonzero((array < 0) | ~np.isfinite(array))
    if len(invalid) > 0:
        index = invalid[0]
        raise InputError(f"{argument}[{index}]", got=array[index], expected="a finite number of at least 0")
    return array
