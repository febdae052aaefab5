"""The point that a stopped run under constraints returns: its lowest feasible one, or else the least infeasible.

Violations are measured as distances, so the units of a constraint do not matter. Nothing here forms a Jacobian.
"""

import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.results.status import Ending
from ...parts._quasi_newton import LimitedInverse, Point, QuasiNewton
from ..loop import FinalPoint, IterationMonitor
from ..problem.active_set import variable_sizes_of
from ..problem.problem import Constraints, HostProblem

__all__ = ["constraint_scales", "restore_feasibility", "run_keeping_best_point"]

_NUM_PROBES = 8  # random directions, which estimate the norm of a gradient to about a quarter
_PROBE_LENGTHS = (0.03, 0.3)  # relative; the longer one finds a slope where the gradient vanishes
_MAX_RESTORATION_STEPS = 50  # It converges superlinearly from near the constraints, and is not meant for more.
_RESTORED_FRACTION = 1e-3  # of a certificate's tolerance, at which a restoration ends


def constraint_scales(problem: HostProblem, monitor: IterationMonitor, x: np.ndarray) -> np.ndarray:
    """Return the norm of each constraint's gradient, estimated once for a run from secants around its start `x`.

    For a standard normal d, the root mean square of (c(x + t·d) − c(x)) / t is about ‖∇c‖. Here d is scaled by the
    variables' sizes, and the largest estimate over several lengths t counts. A constant constraint gets the scale 1.
    """
    if "scales" in monitor.array_notes:  # the run's cache, which checkpoints store
        return monitor.array_notes["scales"]
    assert problem.constraints is not None
    function = problem.constraints.function
    center_values = function.values(x)
    random = np.random.default_rng(0)
    scales = np.zeros(len(center_values))
    for length in _PROBE_LENGTHS:
        offsets = length * variable_sizes_of(x) * random.standard_normal((_NUM_PROBES, len(x)))
        points = [problem.clip_to_bounds(x + offset) for offset in offsets]
        changes = np.array([function.probe(point) - center_values for point in points])
        finite_changes = np.where(np.isfinite(changes), changes, 0)
        slopes = np.sqrt(np.mean(finite_changes**2, axis=0)) / length
        scales = np.maximum(scales, slopes)
    monitor.array_notes["scales"] = np.where(scales > 0, scales, 1)
    return monitor.array_notes["scales"]


def restore_feasibility(
    problem: HostProblem, constraints: Constraints, scales: np.ndarray, x: np.ndarray
) -> np.ndarray:
    """Return `x` after a few quasi-Newton steps toward the `constraints`. Variables on their bounds stay there.

    The steps minimize ½‖d‖², where d holds each constraint's violation divided by its entry of `scales`.
    """
    is_inside = (problem.lower < x) & (x < problem.upper)

    def distances(x: np.ndarray) -> np.ndarray:
        return constraints.excess(x) / scales

    method = QuasiNewton(
        value=lambda x: float(np.sum(distances(x) ** 2) / 2),
        gradient=lambda x: np.where(is_inside, constraints.function.pull_back(x, distances(x) / scales), 0),
        inverse=LimitedInverse(_MAX_RESTORATION_STEPS, learns_units=False),
        project=problem.clip_to_bounds,
        is_free=lambda x, _: (problem.lower < x) & (x < problem.upper),
    )
    target = _RESTORED_FRACTION * problem.tolerance
    point = Point(x, method.value(x), method.gradient(x))
    for _ in range(_MAX_RESTORATION_STEPS):
        if np.abs(distances(point.x)).max() <= target:
            break
        next_point = method.step(point)
        if next_point is None:  # The line search has failed.
            break
        point = next_point
    return point.x


def run_keeping_best_point(
    run: Callable[[], np.ndarray | None],
    x: np.ndarray,
    monitor: IterationMonitor,
    is_cut_short: Callable[[], bool] = lambda: False,
) -> np.ndarray | None:
    """Call the solver `run`, which begins at `x`, and keep track of its best iterate.

    If the solver finishes, return its multipliers. If the user or a limit stops it, or `is_cut_short()` holds, make the
    best point the monitor's result, and return None, since the multipliers belong to another point.
    """
    best = _BestPoint(monitor, constraint_scales(monitor.problem, monitor, x))

    # `best` sees each iterate. If the user interrupts a step, the block ends early without an exception.
    multipliers = None
    with monitor.loop.interrupting_long_steps(monitor.may_abandon_step), monitor.observing(best.offer_last_iterate):
        multipliers = run()

    is_stopped = monitor.loop.stop_reason or monitor.termination not in (Ending.CONVERGED, Ending.DIVERGED)
    has_finished = not (is_stopped or is_cut_short())
    if has_finished or monitor.step <= 0:
        return multipliers

    best.offer_last_iterate()
    best.publish()

    # Restoring feasibility may give a better point. It can be interrupted, which is why one is published already.
    best.offer_restored_point()
    best.publish()
    return None


@dataclasses.dataclass(frozen=True)
class _BestPoint:
    """The best point of a run so far. It is kept in the `monitor`'s notes, so that checkpoints store it."""

    monitor: IterationMonitor
    scales: np.ndarray

    @property
    def _constraints(self) -> Constraints:
        assert self.monitor.problem.constraints is not None
        return self.monitor.problem.constraints

    def _measure_distance(self, x: np.ndarray) -> float:
        """Return the largest distance from a constraint, or 0 if that is within a certificate's tolerance."""
        distance = float(np.max(np.abs(self._constraints.excess(x)) / self.scales))
        return 0.0 if distance <= self.monitor.problem.tolerance else distance

    def offer(self, x: np.ndarray, metrics: np.ndarray) -> None:
        """Keep a point with its value, stationarity and infeasibility, if it is nearer to feasible, or else lower."""
        notes = self.monitor.array_notes
        rank = np.array([self._measure_distance(x), metrics[0]])
        if np.isfinite(rank).all() and tuple(rank) < tuple(notes.get("best_rank", (np.inf, np.inf))):
            notes.update(best_rank=rank, best_x=x, best_metrics=metrics)

    def offer_last_iterate(self) -> None:
        """Offer the point that the monitor has recorded last."""
        value, stationarity, infeasibility, *_ = self.monitor.history_rows[-1]
        self.offer(self.monitor.x, np.array([value, stationarity, infeasibility], np.float64))

    def offer_restored_point(self) -> None:
        """Offer the last point after a restoration. Its stationarity is taken to be that of the last point."""
        monitor = self.monitor
        if not self._measure_distance(monitor.x):
            return
        x = restore_feasibility(monitor.problem, self._constraints, self.scales, monitor.x)
        _, stationarity, *_ = monitor.history_rows[-1]
        infeasibility = np.linalg.norm(self._constraints.excess(x))
        self.offer(x, np.array([monitor.problem.objective.value(x), stationarity, infeasibility], np.float64))

    def publish(self) -> None:
        """Make the best point the result of the run."""
        notes = self.monitor.array_notes
        if "best_x" not in notes:
            return
        distance, _ = notes["best_rank"]
        remark = "the point is the lowest feasible one"
        if distance:
            remark = "no point was feasible, and this is the least infeasible one"
        self.monitor.final_point = FinalPoint(notes["best_x"], tuple(notes["best_metrics"]), remark)
