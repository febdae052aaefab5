"""`Recovered`: a solution with its misfit, which decides whether a recovery has succeeded."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.errors import is_traced, join_first_names, warn_user
from ..core.results.result import Quality
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..parts.endings import flag
from .problem import Recovery
from .trivial import BesideMean

__all__ = ["Recovered", "flag_undetermined", "judge_recovery", "make_recovered_result"]

R = TypeVar("R", bound="Recovered")

_MAX_NAMED_UNKNOWNS = 5  # a message lists at most this many unknowns
_MEAN_MISFIT_FACTOR = 2.5  # the misfit may be this times `noise`, relative to that of the mean of the data
# A run that ended early is a success if its misfit is this small relative to that of the mean, or its gradient
# relative to the point.
_PERFECT_FIT = 1e-4
_FLAT_GRADIENT = 1e-6
_EARLY_ENDINGS = np.array([Ending.STEP_LIMIT, Ending.BUDGET, Ending.STALLED, Ending.INTERRUPTED])


class Recovered(Solution):
    """The `Solution` of a recovery.

    **Fields:** `misfit` — the relative error of the fit, ‖A(x) − y‖ / ‖y‖; see `Recovery.misfit`. `baseline` — that of
    the mean of the data. `is_final` — whether the answer explains the data and further steps would not change it: then
    the run is a success at its step limit too. `held_out_error` — of the default `matrix_completion`, its error on
    entries that were left out of a trial fit, relative to that of the columns' means. `undetermined` — the indices of
    the unknowns that the data do not determine, by name, such as `{"rows": array([3])}`.
    """

    misfit: Any = None
    baseline: Any = 1.0
    held_out_error: float | None = eqx.field(default=None, kw_only=True)
    undetermined: dict[str, np.ndarray] = eqx.field(default_factory=dict, kw_only=True)

    @property
    def success(self) -> Any:
        is_early = (self.status.code[..., None] == _EARLY_ENDINGS).any(axis=-1)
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
        if self.held_out_error is not None:
            rest.insert(1, f"held-out error {self.held_out_error:.2g} of that of the columns' means")
        return "\n".join([status, *rest])


def judge_recovery(problem: Any, solution: Solution, noise: float) -> Recovered:
    """Measure how well a solution explains the data, and build the `Recovered` result from that.

    The problem needs the method `misfit`. `make_recovered_result` then compares the misfit with the tolerance `noise`,
    and sets the status.
    """
    # The baseline is the trivial fit that predicts the mean of the data. Only some problems offer that comparison.
    misfits_and_norm = _misfits(problem, solution.x)
    if not is_traced(misfits_and_norm):
        misfits_and_norm = [_to_numpy_scalar(number) for number in misfits_and_norm]
    misfit, misfit_of_mean, ratio_to_mean, point_norm = misfits_and_norm
    comparison_with_mean = BesideMean(misfit_of_mean, ratio_to_mean)

    # A good fit with a vanishing gradient counts as a success, even at the step limit. Only for a `Recovery` problem
    # does the gradient have the same units as the point, so that their norms can be compared.
    has_vanishing_gradient = False
    if isinstance(problem, Recovery) and solution.gradient_norm is not None:
        gradient_norm = solution.gradient_norm
        if not is_traced(gradient_norm):
            gradient_norm = np.asarray(gradient_norm)
        has_vanishing_gradient = gradient_norm <= _FLAT_GRADIENT * point_norm
    return make_recovered_result(solution, misfit, comparison_with_mean, noise, has_vanishing_gradient)


def _to_numpy_scalar(number: PyTree) -> PyTree:
    """Convert an array without axes to a NumPy scalar, such as `np.float32`."""
    return np.asarray(number)[()]


def explain_poor_fit(misfit: float, ratio_to_baseline: float, noise: float) -> str:
    """Say why a misfit is too large for `noise`, or return "" if it is not.

    `ratio_to_baseline` is its ratio to the mean's misfit.
    """
    if misfit > noise:
        return f"relative misfit {misfit:.2g}, above noise={noise:g}"
    if ratio_to_baseline > _MEAN_MISFIT_FACTOR * noise:
        limit = f"{_MEAN_MISFIT_FACTOR:g} times noise={noise:g}"
        return f"the misfit is {ratio_to_baseline:.2g} of that of the mean, above {limit}"
    return ""


def make_recovered_result(
    solution: Solution, misfit: Any, mean_comparison: BesideMean, noise: float, is_flat: Any = False
) -> Recovered:
    """Turn a solution into a `Recovered`, whose status is "poor fit" if it converged without explaining the data.

    **Arguments:**
    - `misfit`: the relative error of the fit.
    - `noise`: the largest acceptable misfit.
    - `mean_comparison`: the misfit of a trivial fit by the data's mean, and the ratio of `misfit` to that misfit.
    - `is_flat`: whether the gradient vanishes.
    """
    misfit_of_mean, ratio_to_mean = mean_comparison
    if isinstance(misfit, float):
        misfit = np.float64(misfit)  # so that comparisons give booleans that `~` negates

    # A fit is poor if its misfit is too large, or if it is not much better than the trivial fit. Both are relative
    # errors, so both limits are multiples of `noise`.
    is_poor_fit = (misfit > noise) | (ratio_to_mean > _MEAN_MISFIT_FACTOR * noise)

    status = solution.status
    converged_poorly = status.converged & is_poor_fit

    # A traced status can only change its code. A concrete one also gets a cause in words.
    if is_traced(converged_poorly):
        code = jnp.where(converged_poorly, int(Ending.POOR_FIT), status.code)
        status = eqx.tree_at(lambda status: status.code, status, code)
    elif converged_poorly:
        cause = explain_poor_fit(float(misfit), float(ratio_to_mean), noise)
        status = dataclasses.replace(status, code=np.int32(Ending.POOR_FIT), cause=cause)

    # A good fit is final if further steps cannot improve it. A final result is a success even at the step limit.
    cannot_improve = (ratio_to_mean <= _PERFECT_FIT) | is_flat
    is_final = cannot_improve & ~is_poor_fit

    fields: dict[str, Any] = dict(vars(solution))
    fields.update(status=status, misfit=misfit, baseline=misfit_of_mean, is_final=is_final)
    return Recovered(**fields)


def deny_success(result: Recovered, reason: str) -> Recovered:
    """Mark a result whose misfit may be small as not established. A run that was stopped keeps its status."""
    status = result.status
    if status.converged:
        status = dataclasses.replace(status, code=np.int32(Ending.STALLED), cause=reason)
    return dataclasses.replace(result, status=status, is_final=np.False_)


def flag_undetermined(result: R, name: str, is_undetermined: np.ndarray, reason: str, *, should_warn: bool = True) -> R:
    """Record in a result which unknowns its data do not determine, and add a warning that gives the `reason`.

    `name` is their kind, such as "rows". With `should_warn`, the warning is also issued as a Python warning.
    """
    indices = np.argwhere(is_undetermined) if is_undetermined.ndim > 1 else np.flatnonzero(is_undetermined)
    if not len(indices) or np.array_equal(indices, result.undetermined.get(name, ())):
        return result
    labels = [str(index) for index in indices[:_MAX_NAMED_UNKNOWNS].tolist()]
    labels += [""] * (len(indices) - _MAX_NAMED_UNKNOWNS)  # the others are only counted
    listing = join_first_names(labels, _MAX_NAMED_UNKNOWNS)
    message = f"the data do not determine {len(indices)} of the {name} ({listing}): {reason}"
    if should_warn:
        warn_user(message)
    undetermined = {**result.undetermined, name: indices}
    return dataclasses.replace(result, undetermined=undetermined, warnings=(*result.warnings, message))


@jit_run_once
def _misfits(problem: Any, x: PyTree) -> tuple[Array, ...]:
    """Return the misfit of `x`, that of the data's mean, the first divided by the second, and the norm of `x`."""
    misfit = problem.misfit(x)
    beside = problem.beside_mean(x) if hasattr(problem, "beside_mean") else (jnp.ones_like(misfit), misfit)
    return misfit, *beside, trees.norm(x)
