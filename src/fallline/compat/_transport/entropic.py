"""The optimal value of entropic transport, min_P ⟨P, C⟩ + KL(P | a ⊗ b), for a batch of costs C in units of ε.

The plan is P_ij = a_i b_j exp(f_i + g_j − C_ij). The costs grow to their full size in stages, each of which starts from
the g of the last. A stage takes Sinkhorn's updates in float32, and Newton's steps in float64 if those do not suffice.
"""

from __future__ import annotations

import contextlib
import math
from typing import NamedTuple

from ...core.models.tensors import Tensor, import_torch
from ...transport._scaling import scale_kernel
from .first_order import differentiable_once

_FIRST_RANGE = 100  # of the costs in the first stage; so smooth a plan needs no guess
_STAGE_RATIO = 4  # with a larger one, a stage would be a poor start for the next
_STAGE_TOLERANCE = 3e-3  # more accuracy would be lost in the change to the next stage
_MIN_UPDATES = 10  # before Newton's steps, even where these cost next to nothing
_MAX_SYMMETRIC_UPDATES = 50  # each at least halves the error, for a positive definite kernel
_LOG_FLOOR = -50  # of an entry over the largest in its row, since products with subnormal numbers are slow
_EMPTY_BIN_WEIGHT = 1e-12  # keeps the potential of a point without mass finite
_MAX_NUMPY_ENTRIES = 2**18  # of a kernel; up to here the overhead of calls dominates, and NumPy's is smaller
_DAMPING_RATIO = 4  # by which Newton's damping falls after a good step, and rises after a bad one
_MIN_DAMPING = 1e-12  # the Hessian is singular along a shift of g


class _Iterate(NamedTuple):
    """Potentials for which the rows sum to a, the plan with each row divided by its sum, and the column sums."""

    f: Tensor
    g: Tensor
    fractions: Tensor
    column_sums: Tensor
    error: Tensor
    dual_value: Tensor


def entropic_value(
    costs: Tensor, a: Tensor, b: Tensor, tolerance: float, steps: int, *, is_symmetric: bool = False
) -> tuple[Tensor, float]:
    """Return the optimal values, differentiable once, and the largest marginal error.

    All tensors are in float64, with one batch axis, and the weights `a` and `b` sum to 1. `steps` limits Newton's steps
    in each stage. `is_symmetric` is a hint that the costs are those of a cloud with itself.
    """
    if a.shape[-1] < b.shape[-1]:  # Newton's system has an unknown for each column.
        return entropic_value(costs.mT, b, a, tolerance, steps)

    row_masses, column_masses = (weights.detach().clamp(min=_EMPTY_BIN_WEIGHT) for weights in (a, b))
    problem = _Problem(costs.detach(), row_masses, column_masses)
    with import_torch().autocast(costs.device.type, enabled=False):
        solution = problem.solve_symmetric(tolerance) if is_symmetric else None
        if solution is None:
            solution = problem.solve_in_stages(tolerance, steps)

    # By the envelope theorem, the gradient for the costs is the plan, and those for the weights are the potentials.
    # The marginal error says little about a column of little mass, so its potential gets one more update.
    g = solution.g
    if b.requires_grad:
        g = -((solution.f + row_masses.log())[..., None] - problem.costs).logsumexp(-2)
    plan = solution.fractions.mul_(a.detach()[..., None])
    linearized = (plan * costs).sum((-2, -1)) + (a * solution.f).sum(-1) + (b * g).sum(-1)

    # The solver's own value includes the tiny masses of empty bins, which count if these lie far away.
    value = (a.detach() * solution.f).sum(-1) + (b.detach() * solution.g).sum(-1)
    return differentiable_once(value + (linearized - linearized.detach())), float(solution.error.max())


class _Problem(NamedTuple):
    costs: Tensor
    a: Tensor
    b: Tensor

    def evaluate(self, g: Tensor) -> _Iterate:
        """Find the f that gives the plan its row sums, and measure that plan."""
        scores = (g + self.b.log())[:, None] - self.costs
        peaks = scores.amax(-1, keepdim=True)
        entries = scores.sub_(peaks).clamp_(min=_LOG_FLOOR).exp_()
        row_sums = entries.sum(-1, keepdim=True)
        fractions = entries.div_(row_sums)

        f = -(peaks + row_sums.log())[..., 0]
        column_sums = (self.a[:, None] @ fractions)[:, 0]
        error = (column_sums - self.b).abs().sum(-1)
        dual_value = (self.a * f).sum(-1) + (self.b * g).sum(-1)
        return _Iterate(f, g, fractions, column_sums, error, dual_value)

    def solve_symmetric(self, tolerance: float) -> _Iterate | None:
        """Seek a plan with f = g by averaged updates, which are fast at any ε. Return None if they find none."""
        kernel = self.costs.float().neg_().clamp_(min=_LOG_FLOOR).exp_()
        factors = self.b.sqrt()
        for _ in range(_MAX_SYMMETRIC_UPDATES):
            sums = factors * (factors.float()[:, None] @ kernel)[:, 0]
            factors = factors * (self.b / sums).sqrt()
            if (sums - self.b).abs().sum(-1).max() <= tolerance:
                break
        iterate = self.evaluate((factors / self.b).log())
        return iterate if iterate.error.max() <= tolerance else None

    def solve_in_stages(self, tolerance: float, steps: int) -> _Iterate:
        """Solve the problem for growing multiples of the costs, from the potentials of the independent plan."""
        g = (self.a[:, None] @ self.costs)[:, 0]
        reduced_costs = self.costs - g[:, None]
        cost_range = float((reduced_costs.amax(-1) - reduced_costs.amin(-1)).max())
        del reduced_costs

        earlier_stages = math.ceil(math.log(max(cost_range / _FIRST_RANGE, 1), _STAGE_RATIO))
        for stage in range(earlier_stages, 0, -1):
            factor = _STAGE_RATIO**-stage
            smoother = self._replace(costs=factor * self.costs)
            g = smoother.solve_from(factor * g, max(tolerance, _STAGE_TOLERANCE), steps).g / factor
        return self.solve_from(g, tolerance, steps)

    def solve_from(self, g: Tensor, tolerance: float, steps: int) -> _Iterate:
        """Take Sinkhorn's updates for about the time of a few Newton steps, and then these steps."""
        torch = import_torch()
        kernel = self.evaluate(g).fractions.float()
        max_updates = max(g.shape[-1] // 4, _MIN_UPDATES)
        current = self.evaluate(g + self._scale_columns(kernel, tolerance / 2, max_updates))

        relative_damping = torch.full_like(current.error, 1 / _DAMPING_RATIO)
        for _ in range(steps):
            is_unfinished = current.error > tolerance
            if not is_unfinished.any():
                break
            damping = (relative_damping * current.error).clamp(min=_MIN_DAMPING)
            trial = self.evaluate(current.g + self._newton_step(current, damping))

            # Near the solution, rounding hides the gain of the dual value.
            is_better = (trial.dual_value > current.dual_value) | (trial.error < current.error / 2)
            is_accepted = is_better & is_unfinished
            relative_damping = torch.where(
                is_better, relative_damping / _DAMPING_RATIO, relative_damping * _DAMPING_RATIO**2
            )
            for field, trial_field in zip(current, trial, strict=True):
                field[is_accepted] = trial_field[is_accepted]
        return current

    def _scale_columns(self, kernel: Tensor, tolerance: float, max_updates: int) -> Tensor:
        """Return the change of g by Sinkhorn's updates."""
        arrays = [kernel, self.a, self.b]
        if kernel.is_cpu and kernel.numel() <= _MAX_NUMPY_ENTRIES:
            with contextlib.suppress(RuntimeError):  # inside `torch.func.grad`, tensors have no memory to share
                arrays = [tensor.numpy() for tensor in arrays]
        kernel, a, b = arrays
        change = scale_kernel(kernel, a, b, tolerance, max_updates).v
        return import_torch().as_tensor(change, device=self.b.device)

    def _newton_step(self, current: _Iterate, damping: Tensor) -> Tensor:
        """Solve (diag(Pᵀ1) − Pᵀ diag(a)⁻¹ P + damping · diag(b)) step = b − Pᵀ1, as Levenberg and Marquardt do."""
        torch = import_torch()
        matrix = current.fractions.mT @ (-self.a[..., None] * current.fractions)
        matrix.diagonal(0, -2, -1).add_(current.column_sums + damping[:, None] * self.b)
        factor, _ = torch.linalg.cholesky_ex(matrix)  # If it fails, the step is rejected like any other poor one.
        return torch.cholesky_solve((self.b - current.column_sums)[..., None], factor)[..., 0]
