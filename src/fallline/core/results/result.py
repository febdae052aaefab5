"""`Result`: the small interface that every iterative result has, so that one question tells whether it worked."""

from __future__ import annotations

import contextvars
import dataclasses
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Self

import numpy as np

from ..errors import RunError, is_traced, warn_user
from ._outcome import Outcome
from ._references import Citable
from .status import Ending, Status

__all__ = ["Quality", "Result", "suppress_divergence_warnings", "warn_if_diverged"]

_is_trial = contextvars.ContextVar("is_trial", default=False)


@dataclasses.dataclass(frozen=True)
class Quality:
    """One figure for how good a result is, beside the same figure for a trivial answer.

    **Fields:** `name`, such as "mean squared error"; `value`; `baseline`, the figure of the trivial answer;
    `baseline_name`, such as "the mean"; `higher_is_better`, False for losses and errors.
    """

    name: str
    value: float
    baseline: float
    baseline_name: str
    higher_is_better: bool = False

    @property
    def beats_baseline(self) -> bool:
        """Whether the result is strictly better than the trivial answer. NaN never is."""
        return bool(self.value > self.baseline if self.higher_is_better else self.value < self.baseline)

    def __str__(self) -> str:
        return f"{self.name} {self.value:.4g} ({self.baseline_name}: {self.baseline:.4g})"


class Result(Outcome, Citable):
    """What every iterative result has, beside its own attributes. `print` shows all but `x`.

    - `x`: the answer, in the user's units.
    - `status`: how the iteration ended, a `Status`.
    - `success`: whether the answer can be used. It rests on a measure of the final point, so a training run with a
      fixed number of steps can succeed at its step limit.
    - `warnings`: a tuple of sentences, each with a reason to doubt the answer.
    - `quality`: a `Quality`; None for a batch of results and inside `jit`.
    - `algorithm`: the name of what ran; `bibtex()` returns its references.

    A result can be pickled, and stored by `fallline.save`. A notebook displays what `print` shows.

    A subclass defines `x`, `status`, `warnings` and `quality`, as fields or as properties.
    """

    @property
    def success(self: Any) -> Any:
        """Whether the answer can be used; unless a subclass knows better, whether the iteration converged."""
        converged = self.status.converged
        is_batched_or_traced = getattr(converged, "ndim", 0) > 0 or is_traced(converged)
        return converged if is_batched_or_traced else bool(converged)

    def raise_for_status(self) -> Self:
        """Return the result if it is a `success`, or if all of a batch are. Else raise `RunError` with its text."""
        if not np.all(self.success):
            raise RunError(str(self))
        return self

    def _algorithm_ids(self: Any) -> tuple[str, ...]:
        status = self.status
        return status.algorithm_ids or (status.solver,)

    def summary(self: Any, *details: str) -> str:
        """Return the text for `print`: the lines `details`, then algorithm, success, status, quality and warnings.

        A status or a warning that `details` mentions already is not repeated.
        """
        details_text = "\n".join(details)
        status = str(self.status)
        quality = self.quality

        outcome = [f"success: {self.success}"]
        if status not in details_text:
            outcome.append(status)
        if quality:
            outcome.append(str(quality))

        warnings = [f"warning: {warning}" for warning in self.warnings if warning not in details_text]
        return "\n".join([*details, f"algorithm: {self.algorithm}", "; ".join(outcome), *warnings])

    def __str__(self) -> str:
        return self.summary()


def warn_if_diverged(status: Status) -> None:
    """Warn if a run, or any run of a batch, has diverged. It is silent inside `suppress_divergence_warnings()`."""
    if _is_trial.get() or is_traced(status):
        return

    is_batch = np.ndim(status.code) > 0
    if is_batch:
        has_diverged = np.asarray(status.code) == Ending.DIVERGED
        if has_diverged.any():
            count = f"{has_diverged.sum()} of {has_diverged.size}"
            first_step = int(np.asarray(status.step)[has_diverged].min())
            warn_user(f"{count} runs diverged, the first at step {first_step}: `status` says which")
    elif status.ending is Ending.DIVERGED:
        warn_user(f"the run diverged at step {int(status.step)}: {status.cause or status.advice}")


@contextmanager
def suppress_divergence_warnings() -> Generator[None]:
    """Runs in this block may diverge without a warning: the caller tries again, or reports that itself."""
    with _is_trial.set(True):
        yield
