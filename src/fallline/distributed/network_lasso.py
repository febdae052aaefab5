"""The network lasso: a model for each node of a graph, with a penalty that makes similar neighbors share theirs.

    minimize   Σ_i f_i(x_i) + λ Σ_{edges} a_jk ‖x_j − x_k‖

The norm is not squared, so the nodes form clusters with equal models: none at λ = 0, and a single one from some finite
λ on. ADMM keeps a copy z and a multiplier u at each end of each edge, and only neighbors talk:

    node i:   x_i ← argmin f_i(x) + ρ/2 Σ_j ‖x − z_ij + u_ij‖²
    edge:     z_jk, z_kj ← x_j + u_jk and x_k + u_kj, each moved λ a_jk / ρ toward the other, at most until they meet
    both:     u_jk ← u_jk + x_j − z_jk

With log(1 + ‖x_j − x_k‖/ε) in place of the norm, clusters that are far apart hardly pull at each other.

| paper | here                    |
|-------|-------------------------|
| λ     | `strength`              |
| a     | the weights of `graph`  |
| ε     | `log_scale`             |
| ρ     | `state.admm.rho`        |

Source: Q. Zhu, A. K. Qin, P. Abeysekara, H. Dia and H. Grzybowska, *Decentralised Traffic Incident Detection via
Network Lasso*, 2024 (arXiv 2402.18167), for one-class machines; the method is of D. Hallac, J. Leskovec and S. Boyd,
*Network Lasso: Clustering and Optimization in Large Graphs*, KDD 2015 (arXiv 1507.00280).

Guarantee: for convex losses, the norm as the penalty and exact solutions at the nodes, ADMM converges to the global
minimum for any ρ. With the logarithm it is a heuristic that may not converge, and the result depends on the start.

Departures: during the first 1,000 rounds ρ is doubled or halved to balance the two residuals. Nodes take a fixed number
of steps on their problems, and what remains of these counts as a residual. At the end, nodes whose copies have met get
the mean of their models, so that these are equal bit for bit. On a mesh, each device solves the problems of
its own nodes, and all receive the models and update every edge.

Use it where each node has too few rows for a model of its own, the nodes fall into unknown groups, and the graph
mostly joins those of one group. It keeps four vectors of the size of a model for each edge.
The penalty measures all coordinates in one unit, so the units of the features are part of the problem: a warning names
those that decide it, and `standardize=True` evens them out. Without it, a `linear_loss` that has no ridge is then
solved in standardized variables, with the norm that keeps the penalty the same. For up to 200 parameters, a run has
converged only if no step in the metric of the losses lowers its objective by 1%.
"""

from __future__ import annotations

import dataclasses
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import numbers_as_arrays
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag, check_nonnegative, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.hosts import gather_full_array
from ..parts._number_types import Scalar
from ..parts.ellipsoids import shrink_weighted
from ..parts.scaling import column_scales, warn_if_unscaled
from ._lasso.checks import (
    describe_possible_decrease,
    get_feature_matrix,
    penalty_metric,
    standardize_problem,
    to_standard_units,
    to_user_units,
)
from ._lasso.node_problems import LinearLoss, NodeSolution, make_node_solver
from ._lasso.problem import Admm, Coupled, LassoState
from .cluster.sharded import Sharded
from .protocol.method import Answer
from .serverless.graphs import Graph, as_graph, components, graph_for
from .serverless.replicas import OnGraph, mean_model, stack_copies, unflatten_replicas

__all__ = ["Coupled", "NetworkLasso", "network_lasso"]

# Every few rounds ρ is doubled or halved if one residual exceeds the other by more than this ratio. That must end at
# some round, because ADMM is only known to converge for a fixed ρ.
_MAX_RESIDUAL_RATIO = 3
_BALANCE_EVERY = 5
_BALANCE_UNTIL = 1000

_PENALTY_RESIDUAL_SLACK = 10  # The relative error of the penalty may be so many times the tolerance.


def _get_node_problem_and_template(problem: Problem, x: PyTree) -> tuple[Sharded, PyTree]:
    """Return the workers of a `Coupled` or a `Sharded` problem, and a single model that gives the shapes."""
    if isinstance(problem, Coupled):
        return problem.nodes, jax.tree.map(lambda a: a[0], x)
    assert isinstance(problem, Sharded)
    return problem, x


class NetworkLasso(OnGraph):
    """The solver of `network_lasso`. `warm_start` is the state in which the run for another strength has ended.

    `prepare_run` sets `units`, the centers and scales of standardized features. If it standardizes unasked, `metric`
    has the axes and weights of the norm in which the penalty is that of the user's units.
    """

    runs_on_mesh: ClassVar[bool] = True

    strength: float
    log_scale: float | None
    tolerance: Scalar
    local_steps: int = eqx.field(static=True)
    warm_start: Admm | None = None
    standardize: bool = eqx.field(static=True, default=False)
    units: tuple[np.ndarray, np.ndarray] | None = None
    scaling_warnings: tuple[str, ...] = eqx.field(static=True, default=())
    may_standardize_unasked: bool = eqx.field(static=True, default=True)
    metric: tuple[np.ndarray, np.ndarray] | None = None

    def edge_endpoints_and_strengths(
        self, nodes: int
    ) -> tuple[Int[np.ndarray, "2 edges"], Float[np.ndarray, " edges"]]:
        """Return the two endpoints of each edge, and the strength of its penalty."""
        if self.graph is not None:
            return self.graph.edges.T, self.strength * self.graph.weights
        graph = graph_for(nodes, None)
        weights = graph.weights * (nodes / graph.edges.size)  # so that those at each node sum to 1
        return graph.edges.T, self.strength * weights

    def edge_distances(self, differences: Float[Array, "edges d"]) -> Float[Array, " edges"]:
        """Measure the difference of the two models of each edge in the norm of the penalty."""
        if self.metric is not None:
            axes, weights = self.metric
            differences = jnp.matmul(differences, axes, precision="highest") * weights
        return jnp.linalg.norm(differences, axis=1)

    def compute_edge_moves(
        self, differences: Float[Array, "edges d"], prox_weights: Array
    ) -> tuple[Array, Bool[Array, " edges"]]:
        """Apply the penalty's proximal operator to the two copies of the models on each edge.

        In ADMM, each edge holds a copy of the model at both of its ends. The proximal operator of `prox_weights` times
        the penalty shrinks the difference between the copies. Both copies move by the same amount:

            move = (difference − shrunk difference) / 2.

        Return the moves, and a mask of the edges whose copies become equal.
        """
        if self.metric is not None:  # The penalty is a weighted norm along rotated axes.
            axes, axis_weights = self.metric
            rotated = differences @ axes
            shrunk = jax.vmap(shrink_weighted, in_axes=(0, None, 0))(rotated, cast(Array, axis_weights), prox_weights)
            moves = (rotated - shrunk) @ axes.T / 2
            return moves, ~shrunk.any(axis=1)

        distances = self.edge_distances(differences)
        shrunk_distances = self.shrink_distances(distances, prox_weights)
        fractions = (1 - shrunk_distances / jnp.where(distances > 0, distances, 1)) / 2
        return fractions[:, None] * differences, shrunk_distances == 0

    def penalty(self, distances: Array) -> Array:
        """Evaluate the penalty of edges with the strength 1 whose models are so far apart."""
        return distances if self.log_scale is None else jnp.log1p(distances / self.log_scale)

    def shrink_distances(self, distances: Array, prox_weight: Array) -> Array:
        """For each distance, return the d ≥ 0 that minimizes `prox_weight` · penalty(d) + (distance − d)²/2."""
        if self.log_scale is None:
            return jnp.maximum(distances - prox_weight, 0)

        # With the logarithm, the minimum is at 0 or at the larger root of a quadratic equation.
        discriminant = jnp.maximum((distances + self.log_scale) ** 2 - 4 * prox_weight, 0)
        root = jnp.maximum(distances - self.log_scale + jnp.sqrt(discriminant), 0) / 2
        is_better_than_zero = prox_weight * self.penalty(root) < root * (distances - root / 2)
        return jnp.where(is_better_than_zero, root, 0)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> LassoState:
        """Build the initial state of ADMM, or continue from the earlier ADMM state `self.warm_start`.

        Each edge holds a copy z of the model at each of its two ends. These copies start equal to the nodes' models.

        For a `Coupled` problem, x has a model for each node. Otherwise all nodes start from the single model x.
        """
        node_problem, template = _get_node_problem_and_template(problem, x)
        workers = node_problem.workers
        is_coupled = isinstance(problem, Coupled)
        models = jax.vmap(trees.flatten)(x) if is_coupled else stack_copies(trees.flatten(x), workers.count)

        endpoints, _ = self.edge_endpoints_and_strengths(len(models))
        copies = models[endpoints]  # shape (2, edges, d)
        one = jnp.ones((), models.dtype)

        # Each node's subproblem solver keeps data between rounds, such as a factorization or a step size.
        node_solver_memories = workers.map_and_gather(
            lambda data: make_node_solver(node_problem, data, template).initial_memory(), node_problem.data
        )
        if self.warm_start is None:
            admm = Admm(
                z=copies,
                u=0 * copies,  # the scaled multipliers
                have_met=jnp.zeros(copies.shape[1], bool),  # The penalty has not yet merged the copies of any edge.
                rho=one,
                max_dual_residual=jnp.zeros_like(one),
                memories=node_solver_memories,
            )
        else:
            admm = trees.copy_tree(self.warm_start)

        return LassoState(
            x=x,
            calls=counts_as_int32(Calls(local_gradient=0)),
            replicas=models,  # the flattened model of each node
            admm=admm,
            rounds=jnp.int32(0),
            residual=one,  # The relative residual is not measured yet.
            done=jnp.bool_(False) if is_coupled else None,  # None switches the solver's test of convergence off.
        )

    def step(self, problem: Problem, state: LassoState, *, key: Array | None) -> LassoState:
        """Take one round of ADMM: update the nodes' models, then the edges' variables, and then the parameter ρ.

        Each edge holds a copy z of the model at both of its ends, with scaled multipliers u. So z and u have the shape
        (2, edges, d). The run is done when the relative primal and dual residuals are both within the tolerance.
        """
        node_problem, template = _get_node_problem_and_template(problem, state.x)
        old_admm = state.admm

        # Each node minimizes its loss plus a quadratic pull toward its center, the mean of z − u over its edges.
        endpoints, strengths = self.edge_endpoints_and_strengths(len(state.replicas))
        centers, degrees, is_isolated = self._find_node_centers(state.replicas, endpoints, old_admm)
        node_solutions = self._solve_node_problems(node_problem, template, state, old_admm.rho * degrees, centers)
        models = node_solutions.model
        new_admm = self._update_edges(old_admm, models[endpoints], strengths)._replace(memories=node_solutions.memory)

        # In these norms, a node counts once for each of its edges.
        model_norm = jnp.sqrt(degrees @ jnp.sum(models**2, axis=1))
        subproblem_error = jnp.sqrt(degrees @ node_solutions.error**2)
        primal_residual = self._primal_residual(old_admm, new_admm, subproblem_error, model_norm, strengths)

        # The dual residual measures how far the copies z have moved. An isolated node has no copies, so the movement of
        # its model is used instead.
        isolated_steps = is_isolated * (models - centers)
        dual_residual, largest_dual_so_far = _dual_residual(old_admm, new_admm, isolated_steps, model_norm)
        rounds = state.rounds + 1
        residual = jnp.maximum(primal_residual, dual_residual)

        # Every few rounds, ρ is doubled or halved to balance the residuals. The scaled multipliers u change inversely.
        balancing_factor = self._balancing_factor(old_admm, new_admm, primal_residual, dual_residual, strengths)
        is_due = (rounds % _BALANCE_EVERY == 0) & (rounds <= _BALANCE_UNTIL) & (residual > self.tolerance)
        rho_factor = jnp.where(is_due, balancing_factor, 1)
        rebalanced_admm = new_admm._replace(
            u=new_admm.u / rho_factor, rho=old_admm.rho * rho_factor, max_dual_residual=largest_dual_so_far
        )

        has_model_per_node = isinstance(problem, Coupled)
        tests_convergence = state.done is not None
        return LassoState(
            x=unflatten_replicas(models, template) if has_model_per_node else mean_model(models, template),
            calls=counts_as_int32(state.calls + Calls(local_gradient=jnp.sum(node_solutions.gradient_count))),
            replicas=models,
            admm=rebalanced_admm,
            rounds=rounds,
            residual=residual,
            done=residual <= self.tolerance if tests_convergence else None,
        )

    def _solve_node_problems(
        self, node_problem: Sharded, template: PyTree, state: LassoState, weights: Array, centers: Array
    ) -> NodeSolution:
        """Let each node minimize its loss plus weight/2 ‖x − center‖², starting from its current model.

        `weights` and `centers` have a row for each node, and `template` is a model that gives the shapes. Return the
        solutions, stacked by node.
        """

        def solve_node(data: PyTree, model: Array, memory: PyTree, weight: Array, center: Array) -> NodeSolution:
            return make_node_solver(node_problem, data, template).solve(model, memory, weight, center, self.local_steps)

        models, memories = state.replicas, state.admm.memories
        return node_problem.workers.map_and_gather(solve_node, node_problem.data, models, memories, weights, centers)

    def _find_node_centers(
        self, models: Float[Array, "nodes d"], endpoints: Int[np.ndarray, "2 edges"], admm: Admm
    ) -> tuple[Array, Array, Array]:
        """Find the point toward which ADMM pulls each node's model.

        This center is the mean of z − u over the node's edges, where z are the edges' copies of the model and u their
        scaled multipliers. The center of an isolated node is its own model, which makes its update a proximal step.

        Return the centers, the nodes' degrees raised to at least 1, and a column that marks the isolated nodes.
        """
        edge_counts = jnp.zeros(len(models), models.dtype).at[endpoints].add(1)
        is_isolated = (edge_counts == 0)[:, None]
        degrees = jnp.maximum(edge_counts, 1)
        edge_means = jnp.zeros_like(models).at[endpoints].add(admm.z - admm.u) / degrees[:, None]
        return jnp.where(is_isolated, models, edge_means), degrees, is_isolated

    def _update_edges(self, admm: Admm, endpoint_models: Float[Array, "2 edges d"], strengths: np.ndarray) -> Admm:
        """Update the edges' copies z and their scaled multipliers u, given the new models at the ends of each edge.

        The two copies on an edge start at model + u. The proximal operator of the penalty then moves them toward each
        other. These moves are the new multipliers.
        """
        starts = endpoint_models + admm.u
        prox_weights = jnp.asarray(2 * strengths / admm.rho).astype(endpoint_models.dtype)
        move, have_met = self.compute_edge_moves(starts[0] - starts[1], prox_weights)
        u = jnp.stack([move, -move])
        return admm._replace(z=starts - u, u=u, have_met=have_met)

    def _primal_residual(
        self, old: Admm, new: Admm, node_error: Array, model_norm: Array, strengths: np.ndarray
    ) -> Array:
        """Compute the relative primal residual of a round of ADMM.

            residual = (‖models − copies‖ + node_error) / model_norm

        The copies are the edges' variables z. `node_error` estimates how inexactly the nodes solved their subproblems.
        If the penalty uses a weighted norm, that norm can magnify a small mismatch. Then the result is the larger of
        this residual and a residual in the weighted norm.
        """
        tiny = jnp.finfo(model_norm.dtype).tiny
        mismatch = new.u - old.u  # The multipliers change by the models minus their copies.
        residual = (trees.norm(mismatch) + node_error) / (model_norm + tiny)
        has_weighted_norm = self.metric is not None
        if not has_weighted_norm:
            return residual
        return jnp.maximum(residual, self._penalty_residual(new, mismatch, strengths, model_norm.dtype))

    def _penalty_residual(self, admm: Admm, mismatch: Array, strengths: np.ndarray, dtype: np.dtype) -> Array:
        """Compute the penalty of the `mismatch` between the models and their copies, relative to the copies' penalty.

        The copies z and the mismatch have the shape (2, edges, d), where the first axis is for the two ends of an edge.
        The result is 0 if the two copies are equal on every edge, since their penalty is then 0.
        """

        def total_penalty(ends: Array) -> Array:
            return cast(Array, strengths @ self.edge_distances(ends[0] - ends[1]))

        copy_penalty = total_penalty(admm.z)
        mismatch_penalty = total_penalty(mismatch)
        are_all_copies_equal = admm.have_met.all()
        tiny = jnp.finfo(dtype).tiny
        return jnp.where(are_all_copies_equal, 0, mismatch_penalty / (_PENALTY_RESIDUAL_SLACK * copy_penalty + tiny))

    def _balancing_factor(self, old: Admm, new: Admm, primal: Array, dual: Array, strengths: np.ndarray) -> Array:
        """Return the factor for ADMM's parameter ρ that balances the primal and the dual residual.

        The factor is 2 if the primal residual is much larger, 1/2 if the dual residual is much larger, and otherwise 1.
        """
        shrinking_factor = jnp.where(dual > _MAX_RESIDUAL_RATIO * primal, 0.5, 1)
        factor = jnp.where(primal > _MAX_RESIDUAL_RATIO * dual, 2, shrinking_factor)
        if self.log_scale is None:
            return factor

        # With the logarithmic penalty, a small ρ makes the edges' subproblems non-convex, and the clusters can flicker.
        # In that case ρ must not fall, and ρ doubles whenever the clusters change.
        have_clusters_changed = jnp.any(new.have_met != old.have_met)
        is_nonconvex = old.rho * self.log_scale**2 < 4 * jnp.max(strengths)
        min_factor = 1 + have_clusters_changed
        return jnp.where(is_nonconvex, jnp.maximum(factor, min_factor), factor)

    def cluster_models(self, state: LassoState) -> tuple[Float[np.ndarray, "nodes d"], Int[np.ndarray, " nodes"]]:
        """Join nodes whose copies have met. Return the mean model of each node's cluster, and its label."""
        models = np.asarray(gather_full_array(state.replicas))
        have_met = np.asarray(gather_full_array(state.admm.have_met))
        endpoints, _ = self.edge_endpoints_and_strengths(len(models))
        labels = components(len(models), np.asarray(endpoints).T[have_met])

        sums = np.zeros(models.shape)
        np.add.at(sums, labels, models)
        means = sums[labels] / np.bincount(labels)[labels, None]
        return means.astype(models.dtype), labels

    def prepare_run(self, problem: Sharded, x: PyTree, rounds: int) -> tuple[Problem, PyTree, NetworkLasso]:
        """Pose the problem with a model for each node, after scaling the features of a linear loss."""
        solver = self
        if isinstance(problem.loss, LinearLoss):
            problem, x, solver = self._scale_features(problem, problem.loss, x)
        elif self.standardize:
            raise InputError("standardize", got=True, expected="False, or a linear_loss, whose features are known")

        coupled = Coupled(problem, numbers_as_arrays(solver, trees.real_dtype(x)))
        solver.check(coupled, x)
        return coupled, stack_copies(x, problem.workers.count), solver

    def _scale_features(self, problem: Sharded, loss: LinearLoss, x: PyTree) -> tuple[Sharded, PyTree, NetworkLasso]:
        """Warn about badly scaled features, and standardize them where that is requested or harmless.

        Standardizing speeds up ADMM. It is harmless if it leaves the solution unchanged. With the plain penalty,
        weights in the penalty's norm compensate for the new units. That is not possible with a ridge, or with the
        logarithmic penalty, which `log_scale` switches on.

        Return the problem, the start x and the solver, all in the new units.
        """
        solver_with_warnings = self
        depends_on_units = self.strength > 0 or loss.ridge > 0
        if depends_on_units and not self.standardize:
            # The warnings also cover features that are far from 0.
            scaling_warnings = warn_if_unscaled("data", get_feature_matrix(problem), origin_matters=True)
            solver_with_warnings = dataclasses.replace(self, scaling_warnings=scaling_warnings)

        is_badly_scaled = bool(solver_with_warnings.scaling_warnings)
        is_harmless = self.log_scale is None and loss.ridge == 0
        if self.standardize or (is_badly_scaled and is_harmless and self.may_standardize_unasked):
            return solver_with_warnings._standardize_features(problem, loss, x)
        return problem, x, solver_with_warnings

    def _standardize_features(
        self, problem: Sharded, loss: LinearLoss, x: PyTree
    ) -> tuple[Sharded, PyTree, NetworkLasso]:
        """Return the problem, the start x and the solver for standardized features.

        If the user has asked for `standardize`, the penalty applies to the models of the standardized features.
        Otherwise the solver gets a weighted norm, its `metric`, in which the penalty has the same value as before.
        """
        dtype = trees.real_dtype(x)
        scales = column_scales(get_feature_matrix(problem))

        # The one-class loss separates the rows from the origin, so its features must not be centered.
        should_center = loss.kind != "one-class"
        center = scales.center * should_center
        new_problem = standardize_problem(problem, dataclasses.replace(scales, center=center), dtype)
        metric = None if self.standardize else penalty_metric(center, scales.scale, dtype)
        new_solver = dataclasses.replace(self, units=(center, scales.scale), metric=metric)
        return new_problem, to_standard_units(x, center, scales.scale), new_solver

    def check(self, problem: Problem, x: PyTree) -> None:
        nodes = cast(Sharded, problem.nodes if isinstance(problem, Coupled) else problem)
        if self.standardize and self.units is None:
            raise InputError(
                "standardize", got=True, expected="False for `minimize`: `train` and `network_lasso_path` take it"
            )

        # Unlike other methods on graphs, this one allows workers that no edge names.
        has_isolated_workers = self.graph is not None and self.graph.nodes < nodes.workers.count
        solver = dataclasses.replace(self, graph=None) if has_isolated_workers else self
        OnGraph.check(solver, nodes, x)

    def explain_failure(self, problem: Coupled, state: LassoState) -> str:
        """Say why the models of a run that has met its tolerance are no minimum, or return ""."""
        if not state.done:
            return ""
        models, labels = self.cluster_models(state)
        _, like = _get_node_problem_and_template(problem, state.x)

        # The multipliers of a node's edges add up to its subgradient of the penalty.
        endpoints, _ = self.edge_endpoints_and_strengths(len(models))
        multipliers = np.asarray(gather_full_array(state.admm.rho * state.admm.u))
        subgradients = np.zeros(state.replicas.shape)
        np.add.at(subgradients, np.asarray(endpoints), multipliers)
        return describe_possible_decrease(problem, models, like, subgradients, labels)

    def to_original_units(self, models: PyTree) -> PyTree:
        """Convert models of standardized features to those of the features as the user gave them."""
        return models if self.units is None else jnp.asarray(to_user_units(models, *self.units))

    def cause(self, problem: Problem, state: LassoState, *, key: Array | None) -> str:
        nodes, like = _get_node_problem_and_template(problem, state.x)
        return super().cause(nodes, dataclasses.replace(state, x=like), key=key)

    def answer(self, problem: Problem, state: LassoState, key: Array) -> Answer:
        """Turn the last state into a common model and a personal model for each node, in the user's units.

        The common model is the mean over all nodes. A node's personal model is the mean over the node's cluster.
        """

        # Both arrays have a row for each node: the mean model of its cluster, and the number of that cluster.
        cluster_mean_by_node, cluster_labels = self.cluster_models(state)
        cluster_count = cluster_labels.max() + 1

        # The template is one model, which gives the shapes for unflattening.
        _, template = _get_node_problem_and_template(problem, state.x)

        common = self.to_original_units(mean_model(state.replicas, template))
        personal = self.to_original_units(unflatten_replicas(cluster_mean_by_node, template))
        return Answer(
            common=common,
            personal=personal,
            state=dataclasses.replace(state, x=common, replicas=self.to_original_units(state.replicas)),
            remarks=(f"different models: {cluster_count}; relative residual: {float(state.residual):.2g}",),
            warnings=self.scaling_warnings,
            # After convergence, this tries one more step. If the objective still falls, the result is no minimum.
            failure=self.explain_failure(cast(Coupled, problem), state),
        )


def _dual_residual(old: Admm, new: Admm, isolated_steps: Array, model_norm: Array) -> tuple[Array, Array]:
    """Return the relative dual residual of a round, and the largest absolute one so far."""
    limits = jnp.finfo(model_norm.dtype)
    rounding_error = limits.eps * model_norm  # a step that is rounded away proves nothing
    residual = old.rho * (trees.norm((new.z - old.z, isolated_steps)) + rounding_error)
    max_residual = jnp.maximum(old.max_dual_residual, residual)

    # Without a penalty the multipliers vanish, so a tenth of the largest residual serves as the unit.
    unit = jnp.maximum(old.rho * trees.norm(new.u), max_residual / 10)
    return residual / (unit + limits.tiny), max_residual


def network_lasso(
    strength: float = 0.1,
    graph: Graph | ArrayLike | None = None,
    *,
    log_scale: float | None = None,
    tolerance: float = 1e-4,
    local_steps: int = 20,
    standardize: bool = False,
) -> NetworkLasso:
    """The network lasso (Hallac et al. 2015), for `fallline.federated.train`, which returns a model for each client.

    Each client is a node of a graph, and has its own model x_i. The method uses ADMM to minimize

        Σ_i f_i(x_i) + λ Σ_{edges (j, k)} weight_jk ‖x_j − x_k‖.

    f_i is the mean loss over all rows of node i, whatever the batch size. The loss is a `linear_loss`, or any smooth
    one. The penalty makes similar neighbors share a model.

    **Arguments:**
    - `strength`: λ, in the units of a gradient of the loss.
    - `graph`: a `Graph` or its edges. It may have several components, and nodes without an edge. The default is the
      complete graph for up to 16 nodes, and the sparser graph `named_graph("exponential", nodes)` for more. Its weights
      sum to 1 at each node.
    - `log_scale`: ε. If it is given, the non-convex penalty log(1 + ‖x_j − x_k‖/ε) replaces the norm.
    - `tolerance`: the run has converged when the relative primal and dual residuals of ADMM are both below it.
    - `local_steps`: the steps of a node on its own problem in a round; each counts as a `local_gradient`.
    - `standardize`: for a `linear_loss`, whether penalty and ridge are on the weights of standardized features. The
      models are returned for the features as they were given.

    **Returns:** a method for `federated.train`. It is also a solver of a `Sharded` problem for `minimize`, but with
    limits: `x` and its value are those of the mean model, the nodes' own models are in `state.models`, and the run
    never counts as converged. So prefer `network_lasso_path` for a `Sharded` problem.

    **Raises:** `InputError` for a number out of range; and when a run begins, for a graph with more nodes than there
    are clients.

    **Example:** Six clients on a ring, three with the slope 1 and three with the slope 3. Each group shares one model.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> features = np.random.default_rng(0).normal(size=(6, 100, 1))
    >>> clients = [(X, slope * X[:, 0]) for X, slope in zip(features, [1, 1, 1, 3, 3, 3])]
    >>> method = fd.network_lasso(0.02, fd.named_graph("ring", 6))
    >>> result = fl.federated.train(fd.linear_loss("squared"), np.zeros(2), clients, method, key=0)
    >>> print(np.asarray(result.x)[:, 0].round(1))
    [1. 1. 1. 3. 3. 3.]
    ```
    """
    check_nonnegative("strength", strength)
    check_positive("tolerance", tolerance)
    check_count("local_steps", local_steps, 1)
    if log_scale is not None:
        check_positive("log_scale", log_scale)
    check_flag("standardize", standardize)

    # The graph may be disconnected. Multiplying by 1.0 makes a float of an integer strength.
    return NetworkLasso(
        graph=None if graph is None else as_graph(graph, connected=False),
        strength=1.0 * strength,
        log_scale=log_scale,
        tolerance=tolerance,
        local_steps=int(local_steps),
        standardize=bool(standardize),
    )
