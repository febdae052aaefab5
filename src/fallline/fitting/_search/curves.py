"""Evaluate the residuals of a model for many rows of parameters, on all data points or on a weighted sample of them."""

from __future__ import annotations

import copy
import dataclasses

import jax
import numpy as np

from ...core.objectives.residuals import Residuals
from .._limited_calls import CallLimit
from .._residual_checks import extract_abscissas
from .watch import SearchMonitor

__all__ = ["SAMPLE_SIZE", "ResidualEvaluator"]

SAMPLE_SIZE = 600  # points on which the candidates for a long data set are compared
_THINNED_POINTS = 40  # that suffice to show the structure of a model
_SHORT_PADDED_LENGTH = 256  # a JAX model is called on so many points or on a whole sample, so that it compiles twice
_NUMBERS_PER_CALL = 16_000  # numbers in one call, whose temporary arrays then stay in the processor's cache
_MAX_TRIALS = 8  # calls that show whether the model works, and what it costs
_SHORTCUT_TRIALS = 3  # on which a quicker way to evaluate the model is compared with the plain one

# A model with an adaptive solver is limited in the number of Python calls that it makes.
_FIRST_CALL_LIMIT = 5000  # about 1,000 evaluations of a differential equation by `solve_ivp`
_MAX_CALL_LIMIT = 2_000_000  # several seconds
_MAX_PLAIN_CALLS = 100  # a model that makes fewer has no solver of its own

# The time of a call of the model, and of a Python call inside it, in evaluations at one data point.
_CALL_COST = 300
_INNER_CALL_COST = 60


@dataclasses.dataclass
class _WorkTally:
    """What the model costs, in evaluations at one data point. All samples of a data set share this record."""

    work: float = 0.0  # done so far
    overhead: float = _CALL_COST  # of one call
    call_limit: CallLimit | None = None  # if the model has an adaptive solver
    can_broadcast: bool = True  # whether the model takes parameters of different shapes


class ResidualEvaluator:
    """The weighted residuals of a model as a function of rows of parameters, NaN where the model fails.

    Complex residuals have two parts: their real parts are followed by their imaginary parts. Counts are weighted by
    their square roots, and errors in x are ignored. `x` is the input of each data point, if there is just one. On a
    sample, `weights` are the square roots of the number of points that each residual stands for.
    """

    def __init__(self, problem: Residuals, trial_points: np.ndarray):
        """Call the model at `trial_points`, rows of parameters, to find its cost and the quickest way to evaluate it.

        `work_tally` tallies the work that the search spends, and `monitor` lets a time limit or Ctrl-C stop it.
        """
        self.work_tally = _WorkTally()
        self.weights = np.ones(1)  # a single 1 stands for no weights; only a sample of the data has real ones
        self.monitor = SearchMonitor()

        # The search uses plain least squares. Keep the form of the inputs and the trials at which the model works.
        self.problem, trial_points = self._probe_model(_to_least_squares(problem), trial_points)
        self._residuals = self.problem.in_numpy()
        first_residuals = self._residuals(trial_points[0])
        self.num_points = first_residuals.size
        self.num_parts = 2 if np.iscomplexobj(first_residuals) else 1

        # JAX compiles each operation for each shape, so the inputs of a JAX model are padded to a few fixed shapes.
        self._needs_padding = isinstance(first_residuals, jax.Array)
        if self._needs_padding:
            model = self.problem.model
            self.problem = self.problem.replaced(model=lambda p, inputs: np.asarray(model(p, inputs)))
            self._residuals = self.problem.in_numpy()

        # `x` is the input of each data point, if there is exactly one. A covariance matrix mixes the points, so that
        # residuals no longer belong to inputs.
        has_independent_errors = problem.whitener is None
        inputs = (
            extract_abscissas(problem.inputs, np.size(problem.targets), problem.kept) if has_independent_errors else []
        )
        self.x = inputs[0] if len(inputs) == 1 else None

        # Test whether the model can take many rows of parameters at once, and a subset of the data points. A model with
        # a limit on its calls has an adaptive solver inside, and is not tested.
        self.is_vectorized = False
        self._is_pointwise = False
        if np.ndim(problem.targets) == 1 and has_independent_errors and self.work_tally.call_limit is None:
            self._detect_fast_evaluation(trial_points[:_SHORTCUT_TRIALS])

    def _probe_model(self, problem: Residuals, trial_points: np.ndarray) -> tuple[Residuals, np.ndarray]:
        """Find the form of the inputs that the model accepts, and record the model's cost.

        Each evaluation may make only a limited number of Python calls. If no trial works and some trial has exceeded
        that limit, the limit is raised and the trials are repeated.

        Return the problem with the accepted inputs, and the rows of `trial_points` at which the model works.
        """
        call_limit = CallLimit(_FIRST_CALL_LIMIT)
        errors = list[Exception]()
        while True:
            for variant in problem.variants():
                usable_trials, call_counts = _run_trials(variant, trial_points[:_MAX_TRIALS], call_limit, errors)
                if usable_trials:
                    self._record_cost(call_counts, call_limit, has_timed_out=_has_timeout(errors))
                    return variant, trial_points[usable_trials]
            if call_limit.limit > _MAX_CALL_LIMIT or not _has_timeout(errors):
                raise errors[0]
            call_limit.limit *= 8

    def _record_cost(self, call_counts: list[int], limit: CallLimit, has_timed_out: bool) -> None:
        """Record the model's overhead, and keep the limit on its Python calls if their number varies."""
        later_counts = call_counts[1:] or call_counts  # the first call may set things up
        is_adaptive = max(later_counts) > _MAX_PLAIN_CALLS and len(set(later_counts)) > 1
        limit.limit = max(limit.limit, 10 * min(call_counts))
        self.work_tally.call_limit = limit if is_adaptive or has_timed_out else None
        self.work_tally.overhead += _INNER_CALL_COST * min(call_counts)

    def _detect_fast_evaluation(self, trial_points: np.ndarray) -> None:
        """Test at the `trial_points` which quicker ways to evaluate the model give the same residuals.

        This sets three flags:
        - `_is_pointwise`: the model can be evaluated on a subset of the data points.
        - `is_vectorized`: the model also takes many rows of parameters in one call.
        - `work_tally.can_broadcast`: the model takes parameters of different shapes.
        """
        reference = self(trial_points)
        if not np.isfinite(reference).any():
            return
        subset = self._choose_test_subset(reference)
        expected = reference[:, self._index_residuals(subset)]

        def agrees(residuals: np.ndarray) -> bool:
            return np.allclose(residuals, expected, rtol=1e-9, atol=0, equal_nan=True)

        # Try the subset with all trials in one call, and then with one call for each trial.
        for is_vectorized in (True, False):
            on_subset = self._restrict_to_points(subset)
            on_subset.is_vectorized = is_vectorized
            if not agrees(on_subset(trial_points)):
                continue
            self._is_pointwise = True
            self.is_vectorized = is_vectorized

            # From now on, use the form of the data that the test has covered: padded, and without missing points.
            on_all_points = self._restrict_to_points(np.arange(self.num_points))
            self._residuals = on_all_points._residuals

            # Test broadcasting on a grid whose first column has the trials.
            grid = np.stack([trial_points, trial_points[::-1]], axis=1)
            grid_residuals = on_subset.evaluate_grid(grid)
            self.work_tally.can_broadcast &= agrees(grid_residuals[:, 0])
            return

    def _choose_test_subset(self, trial_residuals: np.ndarray) -> np.ndarray:
        """Choose random data points, plus the points where the rows of residuals differ most, as at a narrow peak."""
        subset_size = min(self.num_points // 2 + 1, _THINNED_POINTS)
        random_points = np.random.default_rng(0).permutation(self.num_points)[:subset_size]

        # For complex data, the modulo maps the index of an imaginary part to its data point.
        differences = np.abs(np.nan_to_num(trial_residuals - trial_residuals[::-1]))
        sensitive_points = np.argmax(differences, axis=1) % self.num_points
        return np.union1d(random_points, sensitive_points)

    @property
    def cost_per_row(self) -> float:
        """The work for one row of parameters, in evaluations at one data point."""
        return self.num_points * self.num_parts + (0 if self.is_vectorized else self.work_tally.overhead)

    def _index_residuals(self, data_indices: np.ndarray) -> np.ndarray:
        """Return the indices of the residuals, real and imaginary, of these data points."""
        return np.concatenate([data_indices + part * self.num_points for part in range(self.num_parts)])

    def __call__(self, points: np.ndarray) -> np.ndarray:
        """Compute a row of weighted residuals for each row of parameters, and add the cost to `work_tally.work`.

        For complex data, a row has the real parts and then the imaginary parts. It is NaN where the model fails, and
        for the rows that are skipped after a time limit or Ctrl-C.
        """
        self.work_tally.work += len(points) * self.cost_per_row
        residuals = np.full((len(points), self.num_parts, self.num_points), np.nan)

        # A vectorized model takes as many rows in one call as fit in the processor's cache.
        block_rows = max(1, _NUMBERS_PER_CALL // self._padded_length(self.num_points)) if self.is_vectorized else 1
        for start in range(0, len(points), block_rows):
            # Even after a stop, solving for the linear parameters needs one more finite row than there are parameters.
            must_stop = self.monitor.count_call()
            if must_stop and np.isfinite(residuals[:start]).all(axis=(1, 2)).sum() > points.shape[1]:
                break

            rows = slice(start, start + block_rows)
            try:
                self._store_real_and_imaginary(self._evaluate_block(points[rows], block_rows), out=residuals[rows])
            except Exception:  # far from the answer, a model may fail in any way
                continue
        return self._apply_weights(residuals.reshape(len(points), self.num_parts * self.num_points))

    def _evaluate_block(self, points: np.ndarray, padded_rows: int) -> np.ndarray:
        """Call the model once: for all these rows of parameters if it is vectorized, and otherwise for the only one."""
        if not self.is_vectorized:
            return np.ravel(self._evaluate_within_limit(points[0]))[: self.num_points]
        padded = np.resize(points, (padded_rows, points.shape[1])) if self._needs_padding else points
        residuals = np.atleast_2d(self._residuals(padded.T[..., None]))  # each parameter is passed as a column
        return residuals[: len(points), : self.num_points]

    def _evaluate_within_limit(self, point: np.ndarray) -> np.ndarray:
        """Compute the residuals at one point. A model with an adaptive solver is limited, and charged for its calls."""
        limit = self.work_tally.call_limit
        if limit is None:
            return self._residuals(point)
        try:
            return limit(self._residuals, point)
        finally:
            self.work_tally.work += _INNER_CALL_COST * limit.calls

    def _store_real_and_imaginary(self, residuals: np.ndarray, out: np.ndarray) -> None:
        """Write the real and any imaginary parts of the residuals along the second to last axis of `out`."""
        out[..., 0, :] = np.real(residuals)
        if self.num_parts == 2:
            out[..., 1, :] = np.imag(residuals)

    def _apply_weights(self, residuals: np.ndarray) -> np.ndarray:
        return residuals if len(self.weights) == 1 else residuals * self.weights

    def evaluate_grid(self, points: np.ndarray) -> np.ndarray:
        """Compute the residuals for a grid of parameter vectors, `points`, of shape (rows, columns, parameters).

        The result has the shape (rows, columns, residuals). If the model allows it, the grid is evaluated by
        broadcasting, which computes each term of the model only as often as the term's parameters change.
        """
        rows, columns, parameter_count = points.shape
        may_broadcast = self.is_vectorized and self.work_tally.can_broadcast and not self._needs_padding
        if rows and may_broadcast:
            try:
                residuals = self._broadcast_over_grid(points)
            except Exception:  # For example, the model adds in place to an array that is too small.
                self.work_tally.can_broadcast = False
            else:
                # Broadcasting saves about half of the work.
                self.work_tally.work += rows * columns * self.cost_per_row / 2
                return self._apply_weights(residuals.reshape(rows, columns, -1))

        residuals = self(points.reshape(rows * columns, parameter_count))
        return residuals.reshape(rows, columns, self.num_parts * self.num_points)

    def _broadcast_over_grid(self, points: np.ndarray) -> np.ndarray:
        """Evaluate a grid of points, passing each parameter only along the axes of the grid on which it varies.

        By broadcasting, the model then computes a term only as often as its own parameters change.

        `points` has the shape (rows, columns, parameters). The result has the shape (rows, columns, parts, data
        points), where complex residuals have two parts, real and imaginary.
        """
        rows, columns, parameter_count = points.shape
        varies_by_row = np.ptp(points, axis=0).any(axis=0)
        varies_by_column = np.ptp(points, axis=1).any(axis=0)

        residuals = np.empty((rows, columns, self.num_parts, self.num_points))

        # Take as many rows at a time as keep the temporary arrays in the processor's cache.
        block_rows = max(1, 2 * _NUMBERS_PER_CALL // (self.num_points * columns))
        for start in range(0, rows, block_rows):
            block = points[start : start + block_rows]

            # Each parameter gets the shape (rows or 1, columns or 1, 1), whose last axis broadcasts over the data
            # points.
            parameters = []
            for i in range(parameter_count):
                used_rows = len(block) if varies_by_row[i] else 1
                used_columns = columns if varies_by_column[i] else 1
                parameters.append(block[:used_rows, :used_columns, i, None])
            self._store_real_and_imaginary(self._residuals(parameters), out=residuals[start : start + block_rows])
        return residuals

    def subsample(self, importance: np.ndarray, random: np.random.Generator) -> tuple[ResidualEvaluator, np.ndarray]:
        """Draw a weighted sample of about `SAMPLE_SIZE` data points, on which the model is cheaper to evaluate.

        Half of the points are spread evenly, and half in proportion to `importance`, which has an entry for each
        residual. Return the curves on the sample, and the indices of its residuals among all. Short data, and a model
        that needs all of its points, are not sampled.
        """
        if self.num_points <= 1.5 * SAMPLE_SIZE or not self._is_pointwise:
            return self, np.arange(self.num_parts * self.num_points)

        # For complex data, add the importances of the real and the imaginary part of each point.
        point_importance = np.nan_to_num(importance, posinf=0).reshape(self.num_parts, -1).sum(axis=0)
        fractions = point_importance / (point_importance.sum() or 1)
        probabilities = np.minimum(SAMPLE_SIZE / 2 * (1 / self.num_points + fractions), 1)

        # Systematic sampling along x takes a point wherever the cumulative probability passes an integer.
        order = np.arange(self.num_points) if self.x is None else np.argsort(self.x, kind="stable")
        integers_passed = np.floor(np.cumsum(probabilities[order]) + random.random())
        indices = order[np.diff(integers_passed, prepend=0) > 0]

        # With the residuals weighted by 1/√probability, the sample's sum of squares is an unbiased estimate of the
        # whole.
        sample = self._restrict_to_points(indices)
        sample.weights = np.tile(probabilities[indices] ** -0.5, self.num_parts)
        return sample, self._index_residuals(indices)

    def thin_out(self) -> ResidualEvaluator:
        """Restrict the data to a few evenly spread points, which are enough to tell what depends on what."""
        if not self._is_pointwise:
            return self
        thinned = self._restrict_to_points(np.arange(0, self.num_points, self.num_points // _THINNED_POINTS + 1))
        thinned.weights = np.ones(1)
        return thinned

    def _padded_length(self, count: int) -> int:
        """Return the number of data points on which the model is called if `count` are needed."""
        if not self._needs_padding:
            return count
        return _SHORT_PADDED_LENGTH if count <= _SHORT_PADDED_LENGTH else max(count, SAMPLE_SIZE + 1)

    def _restrict_to_points(self, indices: np.ndarray) -> ResidualEvaluator:
        """Return a copy of these curves that evaluates the model only at the data points with these indices.

        The copy shares `work_tally`, the tally of work, with the original.
        """
        problem = self.problem

        # The indices count only the points that are not missing; `kept` maps them to rows of the data. For a JAX model,
        # the rows are then repeated up to a fixed length, so that it is not compiled again.
        rows = indices if problem.kept is None else problem.kept[indices]
        rows = np.resize(rows, self._padded_length(len(rows)))

        def take_rows(array: np.ndarray) -> np.ndarray:
            """Select the rows of an array that has one for each data point. Any other array is common to all points."""
            return array[rows] if np.shape(array)[:1] == (len(problem.targets),) else array

        inputs, targets, sigma = jax.tree.map(take_rows, (problem.inputs, problem.targets, problem.sigma))
        restricted = copy.copy(self)
        restricted.problem = problem.replaced(inputs=inputs, targets=targets, sigma=sigma, kept=None)
        restricted._residuals = restricted.problem.in_numpy()
        restricted.num_points = len(indices)
        restricted.x = None if self.x is None else self.x[indices]
        return restricted


def _to_least_squares(problem: Residuals) -> Residuals:
    """Approximate a fit by weighted least squares in y. Counts get half a count more, to keep the means positive."""
    if problem.loss == "poisson":
        problem = problem.replaced(targets=problem.targets + 0.5, sigma=np.sqrt(problem.targets + 1))
    return problem.replaced(loss="linear", sigma_x=None)


def _run_trials(
    problem: Residuals, trial_points: np.ndarray, limit: CallLimit, errors: list[Exception]
) -> tuple[list[int], list[int]]:
    """Evaluate the residuals at each row of trial parameters, and append what the model raises to `errors`.

    Return the indices of the trials that worked, those with finite residuals first, and their numbers of Python calls.

    `limit` runs each evaluation, counts its Python calls, and raises `TimeoutError` if there are too many. The counts
    are returned in the order in which the trials ran.
    """
    compute_residuals = problem.in_numpy()
    usable_trials = list[int]()
    call_counts = list[int]()
    for index, trial in enumerate(trial_points):
        try:
            residuals = limit(compute_residuals, trial)
        except Exception as error:  # the model may refuse these parameters, or need integers
            errors.append(error)
            continue
        call_counts.append(limit.calls)
        if np.isfinite(residuals).all():
            usable_trials.insert(0, index)
        else:
            usable_trials.append(index)

        # On long data, stop after a few trials unless the model makes many Python calls, as an adaptive solver does.
        # The first call is not counted, since it may set things up.
        has_enough = len(usable_trials) >= _SHORTCUT_TRIALS
        if has_enough and np.size(residuals) > SAMPLE_SIZE and max(call_counts[1:]) < _MAX_PLAIN_CALLS:
            break
    return usable_trials, call_counts


def _has_timeout(errors: list[Exception]) -> bool:
    return any(isinstance(error, TimeoutError) for error in errors)
