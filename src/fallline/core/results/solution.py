"""`Solution`, the result of `minimize`."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Literal

import equinox as eqx
import numpy as np
from jaxtyping import PyTree

from ..errors import InputError, RunError, is_traced
from ._multistart import Multistart
from ._plots import plot_history, plot_multistart
from ._proof import Proof
from .calls import Calls
from .records import format_metrics, format_table
from .result import Quality, Result
from .status import Ending, Status

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Solution"]

MODEL_NORM = "model_norm"  # the only metric of a private run; it says nothing about quality


class Solution(eqx.Module, Result):
    """The result of a run. It is a pytree: `jit` can return it and `vmap` can batch it.

    **Fields:**
    - `x`: the final point, in the form of `x0`; after a divergence the last finite one.
    - `x64`: the same as NumPy arrays in float64, where the default solver has computed in that precision. `x` has
      JAX's precision, which is float32 unless `jax_enable_x64` is set. If that would spoil a minimum, it equals `x64`.
    - `measures`: the problem's metrics at that `x`, real scalars by name; `value` and `gradient_norm` are also
      attributes (None where the problem does not measure them).
    - `status`: how the run ended; `steps`: how many steps it took.
    - `history`: one array for each recorded quantity, and `"step"`, the steps at which they were recorded. Row 0 is the
      initial point. Of more than 100,000 records at least 50,000 evenly spaced ones are kept, with the last one and the
      one with the lowest value. Under `jit` the arrays have a fixed length, with NaN after the last record.
    - `calls`: the number of calls of each oracle, the loop's measurements included. Steps that are repeated after a
      divergence to find the last finite point are not counted.
    - `seconds`, `compile_seconds`: wall time of the whole run, and the part of it spent on tracing and compiling (both
      None under `jit`).
    - `state`: the solver's last state; `aux`: what the user's function returned with the value.
    - `certificate`: what kind of point `x` is; `uncertainty`: the standard errors of the parameters of a fit. Only the
      default solver of `minimize` gives them, outside `jit`.
    - `derivatives`: in words, how the default solver has computed them.
    - `lanes`: for a sweep, a label for each solver.
    - `minima`: for a multistart run, the certificates of the distinct minima, the lowest first. Those with flat
      directions, as of an undeclared symmetry, are listed once for each value, as second-order stationary.
    - `multistart`: for such a run, its first and its best value, and how many independent chains reached the best.
    - `proof`: what `global_minimize` has shown about all points between the bounds; `lower_bound` is its result.
    - `is_final`: for a small run that reached no tolerance, whether a search around `x` gained less than 3% of the
      value, and little beside the run's late changes; None without such a search. For a stochastic bilevel training,
      whether it beat its baseline. For a private run, whether it took all its rounds and its noisy gradients fell.
    - `success`: whether the run converged or `is_final`; `warnings`: reasons why `x` may be unreliable; `quality`: the
      final and initial value.
    """

    x: PyTree
    measures: dict[str, Any]
    status: Status
    steps: Any
    history: dict[str, Any]
    calls: Calls
    seconds: float | None = eqx.field(static=True, default=None)
    compile_seconds: float | None = eqx.field(static=True, default=None)
    state: Any = None
    aux: Any = None
    certificate: Any = eqx.field(static=True, default=None)
    uncertainty: Any = eqx.field(static=True, default=None)
    minima: tuple[Any, ...] = eqx.field(static=True, default=())
    lanes: tuple[str, ...] = eqx.field(static=True, default=())
    warnings: tuple[str, ...] = eqx.field(static=True, default=(), kw_only=True)
    derivatives: str = eqx.field(static=True, default="", kw_only=True)
    x64: PyTree = eqx.field(default=None, kw_only=True)
    is_final: Any = eqx.field(default=None, kw_only=True)
    proof: Proof | None = eqx.field(static=True, default=None, kw_only=True)
    multistart: Multistart | None = eqx.field(static=True, default=None, kw_only=True)

    @property
    def lower_bound(self) -> float:
        """A value that no feasible point between the bounds is below; −∞ where nothing is known."""
        return -math.inf if self.proof is None else self.proof.lower_bound

    @property
    def success(self) -> Any:
        """Whether the run converged, or its final point is known to be good enough."""
        if self.is_final is None:
            return super().success
        is_success = self.status.converged | self.is_final
        return is_success if is_traced(is_success) or np.ndim(is_success) else bool(is_success)

    @property
    def quality(self) -> Quality | None:
        """The first metric at `x`, compared with its initial value; None where that is not known."""
        if self.proof is not None:  # a global search has no initial point
            return None
        name = self._main_metric()
        if name is None or name == MODEL_NORM or name not in self.history:
            return None

        is_single_run = not is_traced(self.measures) and np.ndim(self.measures[name]) == 0
        if not is_single_run:
            return None
        return Quality(
            name=name.replace("_", " "),
            value=float(self.measures[name]),
            baseline=float(self.history[name][0]),
            baseline_name="initial point",
        )

    def _main_metric(self) -> str | None:
        """Return the name of the metric by which runs are compared: the value, or else the problem's first."""
        return "value" if "value" in self.measures else next(iter(self.measures), None)

    @property
    def value(self) -> Any:
        """The objective at `x`, a real scalar."""
        return self.measures.get("value")

    @property
    def gradient_norm(self) -> Any:
        """The Euclidean norm of the gradient at `x`, a real scalar."""
        return self.measures.get("gradient_norm")

    def interval(
        self, name: str | int, level: float = 0.95, *, method: Literal["profile", "normal"] = "profile"
    ) -> tuple[float, float]:
        """A confidence interval of a parameter of a likelihood or a fit, as `Fit.interval` gives it.

        The parameter is one of `uncertainty.names`, or its index. The profile is also valid at a bound.
        """
        if self.uncertainty is None:
            expected = "a converged run of the default solver on Residuals, or on Objective(fn, is_likelihood=True)"
            raise InputError("solution", got="one without standard errors", expected=expected)
        return self.uncertainty.interval(name, level, method=method)

    def plot(self) -> Figure:
        """Draw each quantity of the `history` against the steps, and return Matplotlib's figure.

        After a search with `starts`, draw the lowest value against the work, and the sorted ends of the chains.
        """
        if isinstance(self.multistart, Multistart):
            return plot_multistart(self.multistart)
        if not self.history.keys() - {"step"}:
            raise InputError("solution", got="one without a history", expected="a run with `record`")
        return plot_history(self.history, lower_bound=None, labels=self.lanes)

    def raise_for_status(self) -> Solution:
        """Return the solution if the run converged; else raise `RunError` with advice."""
        if not bool(np.all(np.asarray(self.status.converged))):
            advice = "" if np.ndim(self.status.code) else f" ({self.status.advice})"
            raise RunError(f"{self.status}{advice}")
        return self

    def __str__(self) -> str:
        """Describe the result in a few lines: the status, what is known of the point, the metrics, and the time."""
        lines = [f"{self.status}", *self._describe_point()]

        # The metrics are arrays in a sweep, and tracers inside `jit` or `vmap`. Print them only if they are scalars.
        first_metric = next(iter(self.measures.values()))
        has_scalar_metrics = not is_traced(first_metric) and np.ndim(first_metric) == 0
        if has_scalar_metrics:
            lines.append(format_metrics(self.measures, digits=10))
            lines.append(f"calls: {self.calls}")
        if self.derivatives not in ("", "automatic differentiation"):
            lines.append(f"derivatives: {self.derivatives}")

        # A sweep gets a table of its runs. Only a sweep has `lanes`, the labels of its solvers.
        if self.lanes:
            lines += self._table()
        if self.seconds is not None and self.compile_seconds is not None:
            lines.append(f"{self.seconds:.2f} s, of which {self.compile_seconds:.2f} s compiling")

        # Success, quality and warnings need a status that is a plain scalar.
        has_scalar_status = not is_traced(self.status) and np.ndim(self.status.code) == 0
        is_unjudged = has_scalar_status and self.status.ending is Ending.STEP_LIMIT and self.is_final is None
        if is_unjudged and self.calls.minibatch:
            lines.append("success needs a stopping rule, which minibatches rarely meet: test x on held-out data")
        return self.summary(*lines) if has_scalar_status else "\n".join([*lines, f"algorithm: {self.algorithm}"])

    def _describe_point(self) -> list[str]:
        """Return the printed lines on the certificate, the proof, the uncertainty and the minima, where they exist."""
        lines = []
        if self.certificate is not None:
            lines.append(f"{self.certificate.verdict}: {self.certificate.reason}")
            if self.certificate.multipliers:
                lines.append(f"active: {self.certificate.held}")
        if self.proof is not None:
            lines.append(str(self.proof))
        if self.uncertainty is not None:
            lines.append(str(self.uncertainty))
        if isinstance(self.multistart, Multistart):
            lines.append(str(self.multistart))
        if len(self.minima) > 1:
            values = ", ".join(f"{minimum.value:.6g}" for minimum in self.minima)
            lines.append(f"{len(self.minima)} minima, with the values {values}")
        return lines

    def _table(self) -> list[str]:
        """Tabulate the runs of a sweep, with a line for each solver. A star marks the lowest median.

        `lanes` has the solvers' labels. The statistics are those of the main metric over the runs of each solver, in
        which a value that is not finite counts as +∞.
        """
        name = self._main_metric()
        assert name is not None
        shape = (len(self.lanes), -1)  # (solvers, runs of each)
        steps = np.asarray(self.steps).reshape(shape)
        converged = np.asarray(self.status.converged).reshape(shape)
        values = np.asarray(self.measures[name], np.float64).reshape(shape)
        values = np.where(np.isfinite(values), values, np.inf)
        medians = np.median(values, axis=1)

        rows = [["", f"median {name}", "lowest", "highest", "converged", "steps"]]
        for i, label in enumerate(self.lanes):
            mark = "*" if i == np.argmin(medians) else " "
            statistics = [f"{number:.6g}" for number in (medians[i], values[i].min(), values[i].max())]
            num_converged = f"{int(converged[i].sum())} of {converged.shape[1]}"
            rows.append([f"{mark} {label}", *statistics, num_converged, f"{np.median(steps[i]):.0f}"])

        return format_table(rows, text_columns=(0,))

    def __repr__(self) -> str:
        return f"<Solution: {'; '.join(str(self).splitlines())}>"
