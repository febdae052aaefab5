"""The network lasso for a sequence of strengths, each run starting from the solution of the one before."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, TypedDict, Unpack, cast

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import numbers_as_arrays
from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_count, warn_user
from ..core.models.entry import from_jax_stacked, takes_modules
from ..core.objectives.binding import trace_problem
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running import loop
from ..core.running._job import accepts_run_options, current_stop_reason, using_point_transform
from ..core.running.options import WatchOptions
from ._lasso.problem import Coupled, LassoState
from .cluster.sharded import Sharded
from .network_lasso import NetworkLasso, network_lasso
from .serverless.graphs import Graph
from .serverless.replicas import unflatten_replicas

__all__ = ["Clustered", "network_lasso_path"]

_RECORD_EVERY = 10  # rounds between two records of a path, each of which evaluates the objective


@dataclasses.dataclass(frozen=True, eq=False)
class Clustered(Result):
    """The solution for one strength: the stacked models, the cluster of each node, the objective, how the run ended.

    These five can be unpacked and indexed as a tuple. `quality` has the objective beside that of `x0` at all nodes.
    """

    strength: float
    x: PyTree
    clusters: Int[np.ndarray, " nodes"]
    value: float
    status: Status
    warnings: tuple[str, ...] = ()
    quality: Quality | None = None

    def __getitem__(self, index: int | slice) -> Any:
        return (self.strength, self.x, self.clusters, self.value, self.status)[index]

    def __len__(self) -> int:
        return 5

    def __str__(self) -> str:
        return self.summary(f"strength {self.strength:g}: {self.clusters.max() + 1} different models")


_mean_objective = eqx.filter_jit(Coupled.value)
_initial_admm = eqx.filter_jit(lambda solver, problem, x: solver.init(problem, x, key=None).admm)


class LassoOptions(TypedDict, total=False):
    """The keyword arguments of `network_lasso`."""

    log_scale: float | None
    tolerance: float
    local_steps: int
    standardize: bool


class _PathOptions(LassoOptions, WatchOptions, total=False):
    """The keyword arguments of `network_lasso_path`."""


def _summarize_run(
    solver: NetworkLasso,
    problem: Coupled,
    state: LassoState,
    status: Status,
    rebuild: Callable[[PyTree], PyTree],
    initial_value: float,
) -> Clustered:
    """Build the result for one strength from the last `state` of its run, with equal models within each cluster.

    `rebuild` gives a model the form of the user's start, and `initial_value` is the objective at that start. A
    converged run gets the status of a poor fit if a trial step shows that its models are no minimum.
    """
    model_vectors, labels = solver.cluster_models(state)
    template = jax.tree.map(lambda a: a[0], state.x)
    models = unflatten_replicas(model_vectors, template)

    # `explain_failure` takes the trial steps. They are skipped after an interruption by the user or the time limit.
    was_interrupted = bool(current_stop_reason())
    failure = "" if was_interrupted else solver.explain_failure(problem, state)
    if failure:
        status = dataclasses.replace(status, code=np.int32(Ending.POOR_FIT), cause=failure)

    # The problem's value is a mean over the nodes, but the result reports the sum.
    node_count = len(model_vectors)
    value = node_count * float(_mean_objective(problem, models))
    return Clustered(
        strength=solver.strength,
        x=from_jax_stacked(rebuild(solver.to_original_units(models))),
        clusters=labels,
        value=value,
        status=status,
        warnings=solver.scaling_warnings,
        quality=Quality(name="objective", value=value, baseline=initial_value, baseline_name="the initial point"),
    )


@takes_modules("x0", functions=["problem"])
@accepts_run_options
def network_lasso_path(
    problem: Sharded,
    x0: PyTree,
    strengths: Sequence[float] | np.ndarray | Array,
    graph: Graph | ArrayLike | None = None,
    *,
    steps: int = 2000,
    **options: Unpack[_PathOptions],
) -> list[Clustered]:
    """Solve the network lasso for each of several strengths λ. Each run starts from the solution of the previous one.

    At λ = 0 every node has a separate model. As λ grows, the nodes form clusters, and finally share a single model.

    **Arguments:**
    - `problem`: a `Sharded` problem or `fallline.federated.Clients`. The weights of `Clients` are not used.
    - `x0`: the model with which all nodes start. For a PyTorch module, each `x` is a list of modules.
    - `strengths`: values of λ, best in rising order, such as `[0, 0.01, 0.1, 1, 10]`.
    - `steps`: the step limit of each run; a warning names the strengths that did not converge.
    - `graph`: as for `network_lasso`.
    - `options`: the keyword arguments of `network_lasso`; and `progress`, `callback`, `checkpoint` and `seconds`, as
      for `minimize`.

    **Returns:** for each strength the fields `strength`, `x` (with a leading axis of nodes), `clusters` (a number for
    each node), `value` (the objective at `x`), `status`, `success`, `warnings` and `quality`, which compares the
    objective with that of `x0`. Ctrl-C ends the path.

    **Raises:** `InputError` as `network_lasso` does.
    """
    if not isinstance(problem, Sharded):
        raise InputError("problem", got=trees.describe_array(problem), expected="a Sharded problem, or Clients")
    check_count("steps", steps, 1)
    inputs.as_floats("strengths", strengths, "a list of numbers of at least 0", ndim=1)  # only a check

    # `WatchOptions` declares the options of the loop. All other options belong to the solver, which checks them.
    lasso_options: dict[str, Any] = dict(options)
    loop_option_names = WatchOptions.__optional_keys__
    loop_options = {name: lasso_options.pop(name) for name in loop_option_names if name in options}
    solver_by_strength = [network_lasso(float(strength), graph, **lasso_options) for strength in strengths]
    checked_strengths = [solver.strength for solver in solver_by_strength]

    # The largest strength decides whether the features are standardized, so that all runs share their units.
    parameters, rebuild = inputs.split_parameters(x0)
    node_problem = cast(Sharded, trace_problem(problem, parameters, rebuild))
    strongest_solver = max(solver_by_strength, key=lambda solver: solver.strength)
    prepared_problem, start, prepared_solver = strongest_solver.prepare_run(node_problem, parameters, steps)
    assert isinstance(prepared_problem, Coupled)

    # A `Coupled` problem has a model for each node, and includes the penalty. Its value at x0 is kept for comparison.
    objective_at_x0 = node_problem.workers.count * float(_mean_objective(prepared_problem, start))

    path = []
    last_state = None  # where the previous run ended, unless it diverged
    for strength in checked_strengths:
        solver = dataclasses.replace(prepared_solver, strength=strength)

        # With its numbers as arrays, each strength can reuse the same compiled program.
        coupled_problem = Coupled(prepared_problem.nodes, numbers_as_arrays(solver, trees.real_dtype(parameters)))
        x = start if last_state is None else last_state.x

        if last_state is not None and path[-1].strength > 0:
            initial_admm = last_state.admm
        else:  # ADMM starts afresh. After the strength 0, its parameter ρ is far below what any other strength needs.
            initial_admm = _initial_admm(coupled_problem.method, coupled_problem, x)

        # Callbacks see the models in the user's units.
        with using_point_transform(solver.to_original_units, from_jax_stacked):
            warm_solver = dataclasses.replace(solver, warm_start=initial_admm)
            run = loop.run(coupled_problem, x, warm_solver, steps=steps, every=_RECORD_EVERY, **loop_options)
        path.append(_summarize_run(solver, coupled_problem, run.state, run.status, rebuild, objective_at_x0))
        if current_stop_reason():
            break
        last_state = None if path[-1].status.ending is Ending.DIVERGED else run.state

    unfinished = [f"{result.strength:g} ({result.status})" for result in path if not result.status.converged]
    if unfinished:
        warn_user(f"the network lasso did not converge for the strengths {', '.join(unfinished)}")
    return path
