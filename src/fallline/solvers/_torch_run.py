"""A run of `minimize` in PyTorch: what autograd does not train stays, and the returned point has the reported loss."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Iterator

import numpy as np
from jaxtyping import PyTree

from .._engine.problem.specification import ProblemSpec
from .._engine.whole_call import withdraw_success
from ..core.errors import InputError
from ..core.models._missed_terms import choose_derivatives
from ..core.models._torch_call import TorchCall
from ..core.models._torch_row_mean import RowMeanModel
from ..core.models.tensors import is_torch_module
from ..core.models.torch_problem import REPEATABILITY_TOLERANCE, TorchProblem
from ..core.objectives.host_functions import Flattener
from ..core.objectives.trial_errors import tolerating_trial_errors
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ._results import Outcome, export_to_torch

_PROBE_DISTANCE = 1e-2  # relative; it leaves a start of zeros, at which many derivatives vanish by accident
_NUM_ROUNDING_PROBES = 3
_ROUNDING_MARGIN = 10  # times the largest change of the loss when its parameters are rounded differently


def run_in_torch(
    run: Callable[[ProblemSpec], Outcome],
    spec: ProblemSpec,
    call: TorchCall,
    *,
    is_default_solver: bool,
    may_restart: bool,
) -> Solution:
    """Solve the problem of a call by `run`, and return the solution in PyTorch. `spec` holds arrays.

    For the default solver, bounds hold the entries that autograd does not train, and weights that share memory stay
    tied. With `may_restart`, a second run may follow.
    """
    model = call.problem.model
    idle = _IdleEntries(call.problem, spec) if is_default_solver and is_torch_module(call.start) else None
    solved_spec = spec if idle is None else idle.fix_withheld()
    solution, rows = run(solved_spec)
    if rows is not None and isinstance(model, RowMeanModel):
        model.blocks = rows.model.blocks
    if may_restart and solution.status.ending in (Ending.UNCERTIFIED, Ending.STALLED):
        solution = _restart_if_term_is_missed(run, solved_spec, solution)
    if idle is not None and spec.constraints is None:
        solution = dataclasses.replace(solution, x=idle.restore(solution.x))

    warnings = solution.warnings + call.collect_warnings()
    exported = export_to_torch(dataclasses.replace(solution, warnings=warnings), call)
    if not (is_default_solver and np.isfinite(solution.value)):
        return exported
    mismatch = _describe_mismatch(call, exported.x, call.problem.flatten_point(solution.x), float(solution.value))
    if mismatch is None:
        return exported
    status, certificate = withdraw_success(exported.status, exported.certificate, mismatch)
    warnings = (*exported.warnings, mismatch)
    return dataclasses.replace(exported, status=status, certificate=certificate, minima=(), warnings=warnings)


def _restart_if_term_is_missed(run: Callable[[ProblemSpec], Outcome], spec: ProblemSpec, failed: Solution) -> Solution:
    """Solve again by differences if autograd misses a term where a run has failed. It may be flat at the start."""
    if not isinstance(spec.problem, TorchProblem):
        return failed
    problem = choose_derivatives(spec.problem, lambda x: spec.clipped_point_and_bounds(x)[0], near=failed.x)
    if problem is spec.problem:
        return failed
    solution = run(dataclasses.replace(spec, problem=problem)).solution
    better = solution if solution.value <= failed.value else failed
    return dataclasses.replace(better, calls=failed.calls + solution.calls)


class _IdleEntries:
    """The entries of a module's parameters whose gradient is exactly 0, at the start and at a generic point near it.

    The default solver also searches by values and at random, which would move them.
    """

    def __init__(self, problem: TorchProblem, spec: ProblemSpec):
        self._spec = spec
        self._functions = problem.functions
        start, lower, upper = spec.clipped_point_and_bounds(spec.x0)
        self._flattener = Flattener(start)
        self._start = self._flattener.flatten(start)
        self._bounds = (lower, upper)

        self._is_idle = self._compute_gradient(self._start) == 0
        if self._is_idle.any():
            self._is_idle &= self._compute_gradient(self._perturb(self._start)) == 0

    def fix_withheld(self) -> ProblemSpec:
        """Fix the idle entries on which the loss depends, as it does on the padding vector of an embedding.

        It may also depend on them in steps, as on the signs that an orthogonal layer stores.
        """
        if not self._is_idle.any():
            return self._spec
        generic = self._perturb(self._start)
        generic_value = self._compute_value(generic)
        moved = self._perturb(generic)

        def matters(mask: np.ndarray) -> bool:
            return abs(self._compute_value(np.where(mask, moved, generic)) - generic_value) > 0

        masks = list(filter(matters, self._split(self._is_idle))) if matters(self._is_idle) else []
        masks.extend(self._find_steps(np.where(self._is_idle, self._start, generic)))
        if not masks:
            return self._spec
        is_fixed = np.any(masks, axis=0)
        lower, upper = (-np.inf, np.inf) if self._bounds[0] is None else self._bounds
        lower, upper = (self._to_tree(np.where(is_fixed, self._start, bound)) for bound in (lower, upper))
        return dataclasses.replace(self._spec, lower=lower, upper=upper)

    def _find_steps(self, x: np.ndarray) -> Iterator[np.ndarray]:
        """Yield the idle entries of each parameter that change the loss if they move far from `x`, and stay idle.

        The weights of an inactive unit change the loss too, but then they have a gradient.
        """
        value = self._compute_value(x)
        distance = 1 + 2 * np.abs(x)  # It crosses 0 and the next integer.
        for far in (self._clip(x - distance), self._clip(x + distance)):
            if self._compute_value(np.where(self._is_idle, far, x)) == value:
                continue
            for mask in self._split(self._is_idle):
                trial = np.where(mask, far, x)
                if abs(self._compute_value(trial) - value) > 0 and not self._compute_gradient(trial)[mask].any():
                    yield mask

    def restore(self, x: PyTree) -> PyTree:
        """Return a final point in which the entries that have stayed idle have their initial values again."""
        point = self._flattener.flatten(x)
        has_drifted = self._is_idle & (point != self._start)
        if not has_drifted.any():
            return x
        has_drifted &= self._compute_gradient(point) == 0
        value = self._compute_value(point)
        for mask in self._split(has_drifted):
            restored = np.where(mask, self._start, point)
            if self._compute_value(restored) == value:
                point = restored
        return self._to_tree(point)

    def _split(self, mask: np.ndarray) -> Iterator[np.ndarray]:
        """Yield the part of a mask that belongs to each parameter, unless it is empty."""
        offsets = np.cumsum([0, *map(math.prod, self._flattener.shapes)])
        for indices in itertools.starmap(slice, itertools.pairwise(offsets)):
            if mask[indices].any():
                part = np.zeros_like(mask)
                part[indices] = mask[indices]
                yield part

    def _perturb(self, x: np.ndarray) -> np.ndarray:
        offset = _PROBE_DISTANCE * np.random.default_rng(0).standard_normal(len(x)) * np.where(x, np.abs(x), 1)
        return self._clip(x + offset)

    def _clip(self, x: np.ndarray) -> np.ndarray:
        lower, upper = self._bounds
        return x if lower is None else np.clip(x, lower, upper)

    def _to_tree(self, x: np.ndarray) -> PyTree:
        return self._flattener.unflatten(x, keeps_dtypes=True)

    def _compute_value(self, x: np.ndarray) -> float:
        with tolerating_trial_errors():
            return float(self._functions.value(self._to_tree(x)))

    def _compute_gradient(self, x: np.ndarray) -> np.ndarray:
        with tolerating_trial_errors():
            return self._flattener.flatten(self._functions.call_by_name("gradient", self._to_tree(x)))


def _describe_mismatch(call: TorchCall, point: PyTree, x: np.ndarray, value: float) -> str | None:
    """Say how the user's loss of the returned `point`, whose parameters are `x`, differs from the reported `value`."""
    try:
        first, second = call.compute_losses(point, x, seeds=(2, 3))
        difference = np.max(np.abs([first - value, second - value]))
        if difference <= REPEATABILITY_TOLERANCE * abs(value):
            return None
    except InputError as error:
        return f"the loss of the returned point cannot be computed: {error}"

    # Near an exact fit or a singular matrix, the order of a sum may change all digits.
    generator = np.random.default_rng(0)
    neighbors = (
        np.nextafter(x, generator.choice([-np.inf, np.inf], len(x)).astype(x.dtype))
        for _ in range(_NUM_ROUNDING_PROBES)
    )
    with tolerating_trial_errors():
        values = [call.problem.functions.value(call.problem.unflatten_point(neighbor)) for neighbor in neighbors]
    if difference <= _ROUNDING_MARGIN * np.fmax.reduce(np.abs(np.subtract(values, value))):
        return None
    advice = "turn dropout off by `eval()`, and let no call of the loss change a state"
    calls = f"two calls give {first:.6g} and {second:.6g} for the returned point, not {value:.6g}"
    return f"the loss is not repeatable: {calls}; {advice}"
