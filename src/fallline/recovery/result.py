"""`Recovered`: a solution with its misfit, which decides whether a recovery has succeeded."""

from __future__ import annotations

from typing import Any

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core import trees
from ..core.errors import is_traced
from ..core.result import Quality
from ..core.solution import Solution
from ..core.status import Ending
from ..parts.endings import flag
from .problem import Recovery

__all__ = ["Recovered", "judged"]

_VARIATION = 2.5  # times `noise` is the largest misfit relative to the variation of the data around their mean
_PERFECT, _FLAT = 1e-4, 1e-6  # a run that ended early is a success with such a share of the variation, or gradient
_EARLY = np.array([Ending.STEP_LIMIT, Ending.BUDGET, Ending.STALLED, Ending.INTERRUPTED])


class Recovered(Solution):
    """The `Solution` of a recovery.

    **Fields:** `misfit` — the relative error of the fit, ‖A(x) − y‖ / ‖y‖; see `Recovery.misfit`. `baseline` — that of
    the mean of the data. `is_final` — whether the answer explains the data and further steps would not change it: then
    the run is a success at its step limit too.
    """

    misfit: Any = None
    baseline: Any = 1.0

    @property
    def success(self) -> Any:
        is_early = (self.status.code[..., None] == _EARLY).any(axis=-1)
        return flag(self.status.converged | (is_early & self.is_final))

    @property
    def quality(self) -> Quality | None:
        if self.misfit is None or is_traced(self.misfit) or np.ndim(self.misfit):
            return None
        return Quality("relative misfit", float(self.misfit), float(self.baseline), "the mean")

    def __str__(self) -> str:
        status, *rest = super().__str__().splitlines()
        if self.quality is not None:
            rest.insert(0, f"relative misfit {float(self.misfit):.2g}")
        return "\n".join([status, *rest])


def judged(problem: Any, solution: Solution, noise: float) -> Recovered:
    """The solution with `problem.misfit` of its point, and `problem.beside_mean` if it has that.

    If they are above what `noise` allows, the status becomes "poor fit".
    """
    (misfit, baseline, share, size), status = _misfits(problem, solution.x), solution.status
    if not is_traced(misfit):
        baseline, share, size = map(np.asarray, (baseline, share, size))
    is_poor = (misfit > noise) | (share > _VARIATION * noise)
    poor = status.converged & is_poor
    if is_traced(poor):
        status = eqx.tree_at(lambda s: s.code, status, jnp.where(poor, int(Ending.POOR_FIT), status.code))
    elif poor:
        cause = f"relative misfit {float(misfit):.2g}, above noise={noise:g}"
        if not misfit > noise:
            cause = f"the misfit is {float(share):.2g} of that of the mean, above {_VARIATION:g} times noise={noise:g}"
        status = type(status)(np.int32(Ending.POOR_FIT), status.step, status.test, status.tests, status.solver, cause)
    is_final = share <= _PERFECT
    if isinstance(problem, Recovery) and solution.gradient_norm is not None:  # its gradient is in the units of x
        is_final = is_final | (solution.gradient_norm <= _FLAT * size)
    fields: dict[str, Any] = {**vars(solution), "status": status, "misfit": misfit, "baseline": baseline}
    fields["is_final"] = is_final & ~is_poor
    return Recovered(**fields)


@eqx.filter_jit
def _misfits(problem: Any, x: PyTree) -> tuple[Array, ...]:
    """The misfit, that of the mean, the first over the second, and the norm of the point."""
    misfit = problem.misfit(x)
    beside = problem.beside_mean(x) if hasattr(problem, "beside_mean") else (jnp.ones_like(misfit), misfit)
    return misfit, *beside, trees.norm(x)
