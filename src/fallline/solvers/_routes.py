"""The route of a call of `minimize`: in which form a solver gets functions that compute in PyTorch.

| The call has                                                       | The solver gets                               |
|--------------------------------------------------------------------|-----------------------------------------------|
| a solver and a problem with data, levels or workers in PyTorch     | the same kind of problem in JAX, by `Bridge`s |
| any other function in PyTorch, or rows and the default solver      | the oracles of a `TorchProblem`               |
| nothing that computes in PyTorch                                   | the problem as it is                          |
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

from .._engine.certificate.by_products.large_models import keep_module_precision
from .._engine.problem.specification import ProblemSpec
from ..core.errors import InputError
from ..core.models._torch_call import TorchCall, recognize_torch_call
from ..core.models._torch_sampled import BridgedLoss, BridgedProblem, HasLevels
from ..core.models.tensors import is_tensor, is_torch_module, without_tensors
from ..core.objectives._tensor_meaning import needs_tensors
from ..core.objectives.constrained import Constrained
from ..core.objectives.constraint_forms import ConstraintSpec, parse_constraints
from ..core.objectives.problem import FiniteSum
from ..core.objectives.stream import Stream
from ..core.results.solution import Solution
from ..core.running._job import acting_together, using_point_transform
from ..core.running._ranks import find_ranks, warn_if_ranks_fit_alone
from ._module_problems import bridge_constraints, bridge_for_solvers, pool_workers
from ._results import Outcome
from ._torch_run import run_in_torch

__all__ = ["run_by_route"]


def run_by_route(
    run: Callable[[ProblemSpec, PyTree], Outcome],
    spec: ProblemSpec,
    starts: PyTree,
    *,
    is_default_solver: bool,
    is_private: bool,
    has_checkpoint: bool,
    throw: bool,
) -> Solution:
    """Call `run(spec, starts)` with arrays, and return its solution in the user's form."""
    spec = _split_off_constraints(spec, is_default_solver=is_default_solver)
    problem = pool_workers(spec.problem, spec.x0) if is_default_solver else spec.problem
    warn_if_ranks_fit_alone(problem, spec.x0)

    # The default solver reads the rows of sums and streams in PyTorch itself, and refuses levels.
    needs_no_bridge = is_default_solver and (type(problem) is FiniteSum or isinstance(problem, Stream | HasLevels))
    bridged = None if needs_no_bridge else bridge_for_solvers(problem, spec.x0, is_private=is_private)
    if bridged is not None:
        return _run_bridged(run, spec, starts, bridged)

    with acting_together(find_ranks(spec.problem)):
        call = recognize_torch_call(
            problem,
            spec.x0,
            spec.args,
            spec.has_aux,
            copies_module=True,
            reads_streams=is_default_solver,
            constraints=spec.bind_constraints(),
        )
        if call is None:
            return run(spec, starts).solution
        if call.problem.model.machine_epsilon > np.finfo(np.float32).eps:
            expected = "float32 or float64: convert them by .float(), and use no autocast"
            raise InputError("x0", got="parameters of 16 bits, or a loss that computes in 16 bits", expected=expected)
        with keep_module_precision(call.problem), using_point_transform(lambda x: x, call.export):
            solution = run_in_torch(
                lambda arrays: run(arrays, without_tensors(starts)),
                spec.for_torch(call) if is_default_solver else _restate_for_solver(spec, call),
                call,
                is_default_solver=is_default_solver,
                may_restart=is_default_solver and not has_checkpoint,
            )
        return solution.raise_for_status() if throw else solution


def _run_bridged(
    run: Callable[[ProblemSpec, PyTree], Outcome], spec: ProblemSpec, starts: PyTree, bridged: BridgedProblem
) -> Solution:
    with bridged.precision(), using_point_transform(lambda x: x, bridged.export):
        solution = run(_restate_bridged(spec, bridged), starts).solution
    warnings = solution.warnings + bridged.collect_warnings()
    return dataclasses.replace(solution, x=bridged.export(solution.x), warnings=warnings)


def _restate_bridged(spec: ProblemSpec, bridged: BridgedProblem) -> ProblemSpec:
    """Return the arguments of a bridged problem. The constraints of a sum get the point that its loss gets."""
    constraints = spec.constraints
    loss = getattr(bridged.problem, "loss", None)
    if isinstance(loss, BridgedLoss):
        point = loss.point
        bound = [_bind_args(constraint, spec.args) for constraint in parse_constraints(constraints, loss.model.size)]
        constraints = bridge_constraints(bound or constraints, loss.model, point.read_holder, point.order_arrays)
    return dataclasses.replace(spec, problem=bridged.problem, x0=bridged.x0, constraints=constraints)


def _bind_args(constraint: ConstraintSpec, args: tuple) -> ConstraintSpec:
    function = functools.wraps(constraint.function, updated=())(lambda x: constraint.evaluate(x, *args))
    return dataclasses.replace(constraint, function=function, takes_args=False)


def _restate_for_solver(spec: ProblemSpec, call: TorchCall) -> ProblemSpec:
    """Return the arguments of a call in PyTorch for a named solver, which needs its constraints in JAX."""
    spec = spec.for_torch(call)
    model = call.problem.model

    def order(x: PyTree) -> list[PyTree]:
        return [x[name] for name in model.parameters] if is_torch_module(call.start) else jax.tree.leaves(x)

    constraints = bridge_constraints(spec.constraints, model, lambda: call.problem.to_user_point(model.module), order)
    return dataclasses.replace(spec, constraints=constraints)


def _split_off_constraints(spec: ProblemSpec, *, is_default_solver: bool) -> ProblemSpec:
    """Restate a `Constrained` problem in PyTorch by `constraints`. With a solver, a module gets a stand-in instead."""
    problem = spec.problem
    if not isinstance(problem, Constrained) or spec.constraints is not None:
        return spec

    def evaluate(point: PyTree) -> PyTree:
        return problem.constraints(point, *problem.args)

    is_of_tensors = all(map(is_tensor, jax.tree.leaves(spec.x0))) and needs_tensors(evaluate, spec.x0)
    if not (is_of_tensors or (is_default_solver and is_torch_module(spec.x0))):
        return spec
    constraints = ConstraintSpec(evaluate, problem.lower_limits, problem.upper_limits)
    return dataclasses.replace(spec, problem=problem.objective, constraints=constraints)
