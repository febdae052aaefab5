"""Search for the initial values of a fit by random draws in the units of the data. The draws are the same in every run.

Parameters in which the model is linear are solved for (`_search/projection.py`). The others are searched in stages,
until the residuals give no reason to go on or the work is spent:

1. the terms of a sum are placed one at a time at the peaks and frequencies of the residuals (`_search/pursuit.py`);
2. all parameters are drawn together, improved by redrawing some at a time, and refined from the best draws;
3. both are repeated with other draws, also of far magnitudes, in turn with the search of `global_minimize`.
"""

from __future__ import annotations

import dataclasses

import jax
import numpy as np

from .._global.search import search_box
from ..core.objectives.losses import loss_derivatives
from ..core.objectives.residuals import Residuals
from ._limited_calls import try_limited_call
from ._residual_checks import judge_fit_residuals
from ._search.curves import SAMPLE_SIZE, ResidualEvaluator
from ._search.draws import ParameterSampler
from ._search.features import find_features, remove_spikes
from ._search.projection import VariableProjection
from ._search.pursuit import MIN_RELATIVE_GAIN, POLISH_STEPS, Candidate, MatchingPursuit
from ._search.structure import Term, find_linear_parameters, find_terms
from ._symbolic import input_names, trace_formula
from .formula import Formula
from .model import Model

__all__ = ["FoundMinima", "search_initial_values"]

# The joint draws are made in groups. Each gives two starts: its best point, and its first, which may lead elsewhere.
_NUM_DRAW_GROUPS = 24
_DRAWS_PER_GROUP = 64
_MAX_REDRAW_ROUNDS = 6
_REDRAWS_PER_ROUND = 32
_REFINEMENT_STEPS = 60

# Work is counted in evaluations of the model at one data point.
_MAX_WORK = 4e7  # after which no stage begins: about three seconds for a sum of six peaks
_EXTRA_WORK_PER_POINT = 3000  # since long data also need passes over all points
_MAX_CHEAP_COST = 2000  # of one evaluation of a model for which all draws are made
_MIN_DRAW_FRACTION = 0.125  # of the draws, which even the most expensive model gets

# nonlinear parameters of a sum for which joint draws are worth their time even if the fit is good
_MAX_JOINT_PARAMETERS = 5
_MAX_ATTEMPTS = 12  # of the last stage
_BOX_SEARCH_ATTEMPTS = (1, 7)  # those that use the global search in a box: an early one and a late one
_BOX_CALLS_PER_PARAMETER = 300
_NUM_QUANTILES = 256  # of the draws of a parameter, which map it to the unit interval
_NUM_TRIAL_POINTS = 32  # at which the cost and the structure of the model are probed

# The fraction of draws that may have any magnitude: in the first stage if the units are unknown, and in later ones.
_FIRST_ANY_MAGNITUDE_FRACTION = 0.05
_LATER_ANY_MAGNITUDE_FRACTION = 0.3
_CALL_LIMIT_GROWTH = 4  # the factor by which each further attempt raises the limit on a model's Python calls


@dataclasses.dataclass(frozen=True)
class FoundMinima:
    """Points near minima as rows, the best first, and their objective values."""

    points: np.ndarray
    values: np.ndarray


def search_initial_values(
    model: Model,
    problem: Residuals,
    initial_values: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
    hint: np.ndarray | None = None,
) -> FoundMinima:
    """Search for minima of a fit. Parameters start at `initial_values`, unless NaN. `hint` is a point to refine."""
    with np.errstate(all="ignore"):
        return _InitialValueSearch(
            model, problem, np.where(lower < upper, initial_values, lower), lower, upper, hint
        ).run()


def _find_formula(model: Model, problem: Residuals) -> Formula | None:
    """Return the model's formula in the inputs of this problem: as it was typed, or else traced from its function."""
    if model.formula is not None and isinstance(problem.inputs, dict):
        return model.formula
    function = problem.model.function  # pyright: ignore[reportFunctionMemberAccess]
    return trace_formula(function, model.names, problem.inputs, np.ones(len(model.names)))


def _weigh_data(problem: Residuals, evaluator: ResidualEvaluator) -> tuple[np.ndarray, np.ndarray]:
    """Return the weighted data as a real vector, and the square roots of their first weights under a robust loss.

    For such a loss, points far from the median of their neighbors are replaced by it and get a small weight.
    """
    # Up to the sign, the weighted data are the residuals of the model 0.
    zero = 0j if evaluator.num_parts == 2 else 0.0
    data = np.ravel(evaluator.problem.replaced(model=lambda *_: zero).misfit(None, np))
    data = np.concatenate([np.real(data), np.imag(data)][: evaluator.num_parts])
    if not problem.is_robust:
        return data, np.ones(len(data))

    smoothed = remove_spikes(data, evaluator.x)
    weights = loss_derivatives(problem.loss, ((data - smoothed) / problem.loss_scale) ** 2, np)[0]
    return smoothed, np.sqrt(weights)


class _InitialValueSearch:
    """One search for the minima of a fit.

    `full_projection` and `sample_projection` give the objective as a function of the nonlinear parameters, on all data
    points and on a sample of them. `candidates` collects the points at which local runs have ended.
    """

    def __init__(
        self,
        model: Model,
        problem: Residuals,
        initial_values: np.ndarray,
        lower: np.ndarray,
        upper: np.ndarray,
        hint: np.ndarray | None,
    ):
        """Prepare the search: set its budget, find the peaks of the data, and classify the parameters.

        `initial_values` is NaN for the parameters that are to be searched for. `hint` is a point to refine, or None.
        """
        self.problem = problem
        self.hint = hint
        self.candidates = list[Candidate]()
        self.all_indices = range(len(initial_values))
        self.free_indices = np.flatnonzero(lower < upper).tolist()

        # A formula lets the sampler derive the parameters' physical units.
        columns = dict(zip(input_names(problem.inputs, model.names), jax.tree.leaves(problem.inputs), strict=True))
        formula = _find_formula(model, problem)
        self.sampler = ParameterSampler(model.names, formula, columns, problem.targets, initial_values, (lower, upper))
        self.random = self.sampler.random

        # Calls at some random points measure the model's cost, which sets the budget of the search.
        trial_points = self.sampler.draw(self.all_indices, _NUM_TRIAL_POINTS)

        # A later draw may vary only some parameters. The other parameters then come from this point.
        self.base_point = trial_points[0]
        evaluator = ResidualEvaluator(problem, trial_points if hint is None else np.vstack([hint, trial_points]))
        self._set_budget(evaluator)

        # Find peaks and sine waves ("features") in the data along their input x. `root_weights` are the square roots of
        # the initial weights for a robust loss.
        weighted_data, root_weights = _weigh_data(problem, evaluator)
        self.features = find_features(weighted_data, evaluator.x)

        problem_on_all_data = self._build_projection(evaluator, root_weights, lower, upper)
        problem_on_sample = self._subsample_near_peaks(problem_on_all_data, num_residuals=len(weighted_data))

        linear_indices = self._find_linear_parameters(model, formula, problem_on_sample.evaluator, trial_points)
        self.full_projection = problem_on_all_data.with_linear_indices(linear_indices)
        self.sample_projection = problem_on_sample.with_linear_indices(linear_indices)

        self.nonlinear_indices = [i for i in self.free_indices if i not in linear_indices]
        self.unknown_indices = [i for i in self.nonlinear_indices if np.isnan(initial_values[i])]

    def _set_budget(self, evaluator: ResidualEvaluator) -> None:
        """Limit the work of the search, and give an expensive model only a fraction of the usual random draws."""
        # The unit of cost is one evaluation at one data point. Long data cost no more than their sample.
        cost = min(evaluator.work_per_vector, SAMPLE_SIZE + evaluator.work_tally.overhead)
        self.draw_fraction = float(np.clip(_MAX_CHEAP_COST / cost, _MIN_DRAW_FRACTION, 1))
        self.num_groups = _NUM_DRAW_GROUPS if self.draw_fraction > 1 / 4 else _NUM_DRAW_GROUPS // 4
        self.work_tally = evaluator.work_tally
        self.max_work = _MAX_WORK + _EXTRA_WORK_PER_POINT * evaluator.num_points

    def _build_projection(
        self, evaluator: ResidualEvaluator, root_weights: np.ndarray, lower: np.ndarray, upper: np.ndarray
    ) -> VariableProjection:
        """Build the variable projection on all data points, with no parameter marked as linear yet."""
        return VariableProjection(
            evaluator,
            linear_indices=[],
            lower=lower,
            upper=upper,
            loss=self.problem.loss if self.problem.is_robust else "linear",
            loss_scale=self.problem.loss_scale,
            root_weights=root_weights,
            input_range=self.sampler.input_range,
        )

    def _subsample_near_peaks(self, projection: VariableProjection, num_residuals: int) -> VariableProjection:
        """Restrict a projection to a random sample of the data that favors the points under the peaks."""
        evaluator = projection.evaluator
        if evaluator.x is None:
            importance = np.zeros(num_residuals)
        else:
            importance = np.tile(self.features.weigh_points(evaluator.x), evaluator.num_parts)
        on_sample, _ = projection.subsample(importance, self.random)
        return on_sample

    def _find_linear_parameters(
        self, model: Model, formula: Formula | None, evaluator: ResidualEvaluator, trials: np.ndarray
    ) -> list[int]:
        """Return the indices of free parameters in which the model is linear: by its formula, or else numerically."""
        if formula is not None:
            linear_names = formula.find_linear_names([model.names[i] for i in self.free_indices])
            return [model.names.index(name) for name in linear_names]
        probes = np.vstack(
            [trials, self.sampler.draw(self.all_indices, _NUM_TRIAL_POINTS, _LATER_ANY_MAGNITUDE_FRACTION)]
        )
        probes = probes[: int(len(probes) * self.draw_fraction)]
        return find_linear_parameters(evaluator, probes, self.free_indices, self.random)

    def run(self) -> FoundMinima:
        """Search until the fit is good, the budget is used up, or the user stops it. Return all finite minima found."""
        # The monitor sees every evaluation of the model, and ends the block early after a time limit or Ctrl-C.
        monitor = self.full_projection.evaluator.monitor
        with monitor.until_stopped():
            if self.hint is not None:
                self._refine(self.hint[None])

            # Linear parameters are solved for, and need no initial values. So a random search is needed only if some
            # nonlinear parameter has no initial value.
            lacks_nonlinear_initial_values = bool(self.unknown_indices)
            if lacks_nonlinear_initial_values:
                self._run_stages()
            else:
                # `base_point` has the user's values for all nonlinear parameters, so one local run suffices.
                self._refine(self.base_point[None])
        if monitor.was_stopped:
            self.candidates.append(Candidate(monitor.best_point, monitor.best_value))

        finite_candidates = [candidate for candidate in self.candidates if np.isfinite(candidate.value)]
        finite_candidates.sort(key=lambda candidate: candidate.value)
        parameter_count = len(self.base_point)
        points = np.array([candidate.point for candidate in finite_candidates]).reshape(
            len(finite_candidates), parameter_count
        )
        return FoundMinima(points, values=np.array([candidate.value for candidate in finite_candidates]))

    def _run_stages(self) -> None:
        """Run the stages of the search, each of which adds the minima that it finds to `candidates`."""
        # Stage 1: if the model is a sum, such as of several peaks, matching pursuit fits ("places") its terms one by
        # one.
        pursuit = self._prepare_pursuit()
        if pursuit is not None:
            self._place_terms(pursuit, self.base_point, pursuit.terms)

        # Stage 2: draw all parameters at once. This is skipped for a sum with many nonlinear parameters in which each
        # term has an amplitude (a linear factor), since stage 1 suits such a sum better.
        has_each_term_an_amplitude = pursuit is not None and all(term.amplitude_indices for term in pursuit.terms)
        is_pursuit_enough = has_each_term_an_amplitude and len(self.nonlinear_indices) > _MAX_JOINT_PARAMETERS
        if not is_pursuit_enough:
            # A fit is "suspect" if its residuals show a pattern.
            has_good_fit = pursuit is not None and not self._is_best_suspect()
            self._search_all_parameters(has_good_fit)

        # Stage 3: repeat both methods while the residuals of the best fit look poor.
        self._retry_while_suspect(pursuit)
        if pursuit is not None:
            self._finish_pursuit(pursuit)

    def _search_all_parameters(self, has_good_fit: bool) -> None:
        """Draw all parameters at once, in independent groups of draws, and refine the starts that the groups give.

        If a good fit is already known, half of the usual groups suffice.
        """
        group_count = self.num_groups // 2 if has_good_fit else self.num_groups

        extreme_fraction = 0.0 if self.sampler.are_units_known else _FIRST_ANY_MAGNITUDE_FRACTION
        self._refine_as_needed(self._draw_jointly(group_count, extreme_fraction))

    def _finish_pursuit(self, pursuit: MatchingPursuit) -> None:
        """Merge the results of the matching pursuit into `candidates`, and refine the best point accurately."""
        # If another stage has found the best point, its terms have not yet been tried in other places.
        best_value = self._best_candidate().value
        best_pursuit_value = min(candidate.value for candidate in pursuit.candidates)
        if best_value < best_pursuit_value * (1 - MIN_RELATIVE_GAIN):
            self.candidates.append(pursuit.improve(self._best_candidate(), self.max_work))

        self.candidates += pursuit.candidates
        self._refine(self._best_candidate().point[None])

    def _retry_while_suspect(self, pursuit: MatchingPursuit | None) -> None:
        """Make further attempts to find a lower minimum, for as long as the residuals of the best fit look poor.

        The attempts also end when the budget of work is spent, or after several in a row without a gain. `pursuit` is
        the search over the terms of a sum, or None.
        """
        # The patience grows with the number of parameters that lack an initial value. With few of them, a fit that
        # stays poor is nearly always the fault of the model.
        patience = max(len(self.unknown_indices) - 1, 1)
        lowest_value = self._best_candidate().value
        attempts_without_gain = 0
        for attempt in range(_MAX_ATTEMPTS):
            if self._best_candidate().value < lowest_value * (1 - MIN_RELATIVE_GAIN):
                lowest_value = self._best_candidate().value
                attempts_without_gain = 0

            has_stalled = attempts_without_gain >= patience and np.isfinite(lowest_value)
            if self.work_tally.work > self.max_work or has_stalled or not self._is_best_suspect():
                break

            # If the model runs an ODE solver or the like, an evaluation is aborted after too many Python calls. The
            # minimum may lie where this solver is slow, so each attempt allows more calls.
            call_limit = self.work_tally.call_limit
            if call_limit is not None:
                call_limit.limit *= _CALL_LIMIT_GROWTH
            self._make_attempt(attempt, pursuit)
            attempts_without_gain += 1

    def _make_attempt(self, attempt: int, pursuit: MatchingPursuit | None) -> None:
        """Make one more attempt to find a lower minimum, and add the results to `candidates`.

        `pursuit` fits the terms of a sum, and is None for any other model. For a sum, three of every four attempts
        refit some of its terms. All other attempts search over all parameters: by a global optimizer if the number
        `attempt` is in `_BOX_SEARCH_ATTEMPTS`, and otherwise from random starts.
        """
        strategy_for_sum = ("widest terms", "two terms", "all terms", "all parameters")[attempt % 4]
        if pursuit is not None and strategy_for_sum != "all parameters":
            best_point = self._best_candidate().point
            shuffled_terms = [pursuit.terms[i] for i in self.random.permutation(len(pursuit.terms))]
            if strategy_for_sum == "widest terms":
                # The two terms that spread over the most data points may be standing in for each other.
                terms_to_refit = pursuit.find_widest_terms(best_point)
            elif strategy_for_sum == "two terms":
                terms_to_refit = shuffled_terms[:2]
            else:
                terms_to_refit = shuffled_terms
            self._place_terms(pursuit, best_point, terms_to_refit)
        elif attempt in _BOX_SEARCH_ATTEMPTS:
            self._refine(self._search_quantile_box())
        else:
            starts = self._draw_jointly(self.num_groups, extreme_fraction=_LATER_ANY_MAGNITUDE_FRACTION)
            self._refine_as_needed(starts)

    def _place_terms(self, pursuit: MatchingPursuit, point: np.ndarray, terms: list[Term]) -> None:
        """Place these terms anew in a point, improve the result, and keep it as a candidate."""
        self.candidates.append(pursuit.improve(pursuit.place_terms(point, terms), self.max_work))

    def _prepare_pursuit(self) -> MatchingPursuit | None:
        """Find the terms of the model's sum, and return the matching pursuit that fits them one at a time.

        Return None if the model has fewer than two terms, or is too expensive. Otherwise this also replaces
        `base_point`, which supplies the parameters of the terms that are not fitted yet.
        """
        # `draw_fraction` scales the number of random draws down for a costly model. It is at its floor for the
        # costliest.
        is_too_expensive = self.draw_fraction <= _MIN_DRAW_FRACTION
        if len(self.nonlinear_indices) < 2 or is_too_expensive:
            return None

        # The terms are detected from the model's values at random parameters. A few data points suffice for that, so
        # the fitting problem on the sample of the data is reduced to still fewer points.
        random_parameters = self._draw_trials_for_terms()
        few_point_evaluator = self.sample_projection.evaluator.thin_out()
        problem_on_few_points = dataclasses.replace(self.sample_projection, evaluator=few_point_evaluator)
        terms = find_terms(problem_on_few_points, random_parameters, self.nonlinear_indices)
        if len(terms) < 2:
            return None

        # The pursuit switches a term off by setting its amplitude to 0. That works only if the term is finite, since 0
        # · NaN is NaN. So start from a point at which the model is finite.
        self.base_point = self._draw_finite_point()
        return MatchingPursuit(self.full_projection, self.sampler, terms)

    def _draw_trials_for_terms(self) -> np.ndarray:
        """Draw rows of trial parameters at which each term of the model is likely to be visible.

        A narrow or distant peak vanishes at most random points. So a quarter of the rows use positions within the
        data, and another quarter use numbers near 1.
        """
        quarter = 6
        trials = self.sampler.draw(self.all_indices, 4 * quarter)
        shape = (quarter, len(self.nonlinear_indices))
        trials[:quarter, self.nonlinear_indices] = self.random.uniform(*self.sampler.input_range, shape)
        trials[quarter : 2 * quarter, self.nonlinear_indices] = self.random.uniform(0.3, 1, shape)
        return trials

    def _draw_finite_point(self) -> np.ndarray:
        """Draw several parameter vectors, and return the first at which the model is finite.

        If the model is finite at none, return the first vector with its drawn entries made positive. Positive values
        are the likeliest to be allowed.
        """
        points = self.sampler.draw(self.all_indices, 16)
        _, values = self.sample_projection.solve_linear_parameters(points)
        is_finite = np.isfinite(values)
        point = points[np.argmax(is_finite)]
        if is_finite.any():
            return point
        was_drawn = np.isnan(self.sampler.initial_values)
        return np.where(was_drawn, np.abs(point), point)

    def _best_candidate(self) -> Candidate:
        return min(self.candidates, key=lambda candidate: candidate.value, default=Candidate(self.base_point, np.inf))

    def _is_best_suspect(self) -> bool:
        """Return whether the residuals of the best candidate suggest that a better minimum exists."""
        best = self._best_candidate()
        problem = self.full_projection.evaluator.problem
        predicted = try_limited_call(problem.predicted, best.point, problem.inputs) if np.isfinite(best.value) else None
        return predicted is None or judge_fit_residuals(self.problem, len(self.free_indices), predicted).is_suspect

    def _refine_as_needed(self, points: np.ndarray) -> None:
        """Refine all points; or for a model with an adaptive solver, the best first and only while the fit is suspect.

        Runs from poor points drift to stiff rates, where each call takes as long as the limit allows.
        """
        if self.work_tally.call_limit is None:
            self._refine(points)
            return
        _, values = self.sample_projection.solve_linear_parameters(points)
        for point in points[np.argsort(values, kind="stable")]:
            self._refine(point[None])
            if not self._is_best_suspect():
                break

    def _refine(self, points: np.ndarray) -> None:
        """Run Gauss–Newton from each row of `points` on a sample of the data, and add the results to `candidates`."""
        ends, values = self.sample_projection.refine(points, self.nonlinear_indices, _REFINEMENT_STEPS, tolerance=1e-10)

        is_sampled = self.sample_projection.evaluator is not self.full_projection.evaluator
        if is_sampled and len(ends):
            ends, values = self._polish_on_all_data(ends, values)
        self.candidates += [Candidate(point, float(value)) for point, value in zip(ends, values, strict=True)]

    def _polish_on_all_data(self, points: np.ndarray, sample_values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Evaluate on all data the minima that were found on a sample, and polish the best minimum.

        Each row of `points` is the end of one run, with its objective value in `sample_values`.

        Return a point and an objective value for each run. All runs that reached the best minimum get the polished
        point.
        """
        # Runs whose values agree to six digits have reached the same minimum, which is evaluated only once.
        rounded_values = np.round(np.log(sample_values + 1e-300), 6)
        _, first_runs, minimum_of_run = np.unique(rounded_values, return_index=True, return_inverse=True)
        minima, full_values = self.full_projection.solve_linear_parameters(points[first_runs])

        best = np.argmin(full_values, keepdims=True)
        minima[best], full_values[best] = self.full_projection.refine(
            minima[best], self.nonlinear_indices, POLISH_STEPS, tolerance=1e-8
        )
        reached_best = minimum_of_run == best
        return np.where(reached_best[:, None], minima[best], points), full_values[minimum_of_run]

    def _draw_unknown(self, count: int, any_magnitude_fraction: float) -> np.ndarray:
        """Draw rows of the unknown parameters. Every third row puts them at a peak or frequency of the data."""
        values = self.sampler.draw(self.unknown_indices, count, any_magnitude_fraction)
        values[2::3], _ = self.sampler.draw_at_features(self.unknown_indices, len(values[2::3]), self.features)
        return values

    def _draw_jointly(self, num_groups: int, extreme_fraction: float) -> np.ndarray:
        """Draw random values of all unknown parameters in independent groups, and return two starts from each group.

        The first start is the group's best draw, improved by redrawing a few parameters at a time. The second start is
        the group's first finite draw, which is unbiased and may lead to another minimum. `extreme_fraction` is the
        probability that a drawn value is scaled by a random power of ten.
        """
        group_size = int(_DRAWS_PER_GROUP * self.draw_fraction)  # An expensive model gets fewer draws.
        draws = np.tile(self.base_point, (num_groups * group_size, 1))
        draws[:, self.unknown_indices] = self._draw_unknown(len(draws), extreme_fraction)

        # `points` has the shape (groups, draws, parameters), and `values` has the shape (groups, draws).
        points, values = self._evaluate_in_groups(draws, num_groups)
        group_indices = np.arange(num_groups)
        is_finite_draw = values < np.inf
        first_finite_draws = np.argmax(is_finite_draw, axis=1)
        first_finite_points = points[group_indices, first_finite_draws]

        best_drawn_points = points[group_indices, np.argmin(values, axis=1)]
        best_points, best_values = self._improve_by_redrawing(best_drawn_points, values.min(axis=1), extreme_fraction)
        has_finite_fit = best_values < np.inf
        return np.concatenate([best_points[has_finite_fit], first_finite_points[has_finite_fit]])

    def _improve_by_redrawing(
        self, points: np.ndarray, values: np.ndarray, extreme_fraction: float
    ) -> tuple[np.ndarray, np.ndarray]:
        """Improve each row of `points` by rounds of random search, and return the new points and objective values.

        Each round makes variants of each point with a few parameters redrawn, and keeps the best if it is better.
        `extreme_fraction` is the probability that a drawn value is scaled by a random power of ten.
        """
        rows = np.arange(len(points))
        rounds_for_dimension = 2 * len(self.unknown_indices) - 1  # One parameter gets one round, each further one two.
        for _ in range(min(_MAX_REDRAW_ROUNDS, rounds_for_dimension)):
            redraws = self._redraw_some_parameters(points, extreme_fraction)
            variants, variant_values = self._evaluate_in_groups(redraws, len(points))
            best_variants = variants[rows, np.argmin(variant_values, axis=1)]
            best_variant_values = variant_values.min(axis=1)
            is_better = best_variant_values < values
            points = np.where(is_better[:, None], best_variants, points)
            values = np.minimum(values, best_variant_values)
        return points, values

    def _evaluate_in_groups(self, points: np.ndarray, num_groups: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the points and their objective values on the sample, both with a leading axis for the group."""
        _, values = self.sample_projection.solve_linear_parameters(points)
        return points.reshape(num_groups, -1, points.shape[1]), values.reshape(num_groups, -1)

    def _redraw_some_parameters(self, points: np.ndarray, any_magnitude_fraction: float) -> np.ndarray:
        """Make several copies of each point, and in each draw one or a few of the unknown parameters anew."""
        unknown_count = len(self.unknown_indices)
        copies = np.repeat(points, int(_REDRAWS_PER_ROUND * self.draw_fraction), axis=0)
        is_redrawn = self.random.random((len(copies), unknown_count)) < 0.3 / unknown_count**0.5
        is_redrawn[np.arange(len(copies)), self.random.integers(unknown_count, size=len(copies))] = True
        new_values = self._draw_unknown(len(copies), any_magnitude_fraction)
        copies[:, self.unknown_indices] = np.where(is_redrawn, new_values, copies[:, self.unknown_indices])
        return copies

    def _search_quantile_box(self) -> np.ndarray:
        """Run a global search over the parameters that have no initial value, and return the points that it finds.

        The search needs a box, but the parameters may be unbounded and span many magnitudes. So it runs in the unit
        cube, where a coordinate u stands for the u-quantile of random draws of that parameter.
        """
        quantiles = np.sort(self.sampler.draw(self.unknown_indices, _NUM_QUANTILES), axis=0)
        levels = np.linspace(0, 1, _NUM_QUANTILES)

        def to_parameters(cube_points: np.ndarray) -> np.ndarray:
            points = np.tile(self.base_point, (len(cube_points), 1))
            for axis, parameter in enumerate(self.unknown_indices):
                points[:, parameter] = np.interp(cube_points[:, axis], levels, quantiles[:, axis])
            return points

        def objective(cube_points: np.ndarray) -> np.ndarray:
            """Evaluate the fit on the sample of the data, with the best linear parameters for each point."""
            _, values = self.sample_projection.solve_linear_parameters(to_parameters(cube_points))
            return values

        dimension = len(self.unknown_indices)
        calls = int(_BOX_CALLS_PER_PARAMETER * dimension * self.draw_fraction)
        result = search_box(objective, np.zeros(dimension), np.ones(dimension), calls=calls, seed=self.random)
        return to_parameters(result.points)
