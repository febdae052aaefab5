"""Place the terms of a sum, such as peaks, one at a time, each where it explains most of what the others leave.

This is orthogonal matching pursuit with replacement, over a continuous dictionary: after each placement all terms are
refined together. Candidates are compared after the others have adjusted to first order, so that a shoulder is found
although a wide peak has already covered it.
"""

from __future__ import annotations

import dataclasses
import itertools
from typing import NamedTuple

import numpy as np

from .draws import ParameterSampler
from .features import ResidualFeatures, find_features, remove_spikes
from .projection import VariableProjection, solve_bounded_least_squares
from .structure import Term

__all__ = ["MIN_RELATIVE_GAIN", "POLISH_STEPS", "Candidate", "MatchingPursuit"]

MIN_RELATIVE_GAIN = 1e-4  # the relative decrease of the objective that counts as another minimum
POLISH_STEPS = 2  # on all data points, from the minimum of a sample

_DRAWS_PER_PLACEMENT = 192  # for each placement, of which three quarters are at features
_ANY_MAGNITUDE_FRACTION = 0.1  # of the other draws, which may have any magnitude
_NUM_REFINED_DRAWS = 3  # the best, each from another feature

# After a few steps, only the runs within a factor of the best go on.
_FIRST_STEPS = 5
_PROMISING_RATIO = 1.2

# A refinement is rough, since it only has to tell minima apart.
_REFINEMENT_STEPS = 20
_REFINEMENT_TOLERANCE = 1e-5

_MIN_OVERLAP = 0.7  # the cosine between two terms from which they describe one feature
_COMPLEXITY_PENALTY = 1.5  # the factor by which a term must be better to go before one with fewer parameters


class Candidate(NamedTuple):
    """A vector of parameters, and its objective value on all data."""

    point: np.ndarray
    value: float


@dataclasses.dataclass
class MatchingPursuit:
    """The search over the `terms` of a sum. `candidates` collects all points at which every term was placed."""

    projection: VariableProjection
    sampler: ParameterSampler
    terms: list[Term]
    candidates: list[Candidate] = dataclasses.field(default_factory=list)

    def place_terms(self, point: np.ndarray, terms: list[Term]) -> Candidate:
        """Fit the given terms of the model's sum anew, one at a time, starting from the parameter vector `point`.

        To "place" a term, such as a peak, is to search for its parameters. Terms that wait for their turn are switched
        off by setting their amplitudes to 0.
        """
        # Terms without amplitudes cannot be switched off, so they are sorted to the front (False before True).
        unfitted_terms = sorted(terms, key=lambda term: bool(term.amplitude_indices))
        current_fit = Candidate(point, np.inf)
        while unfitted_terms:
            fits_by_term = []
            for term in self._list_next_terms(unfitted_terms):
                absent_terms = [other for other in unfitted_terms if other is not term]
                fits_by_term.append((term, self._place_term(current_fit.point, term, absent_terms)))

            # Prefer a simple term if it fits nearly as well, since the tail of a peak can imitate any background.
            chosen_term, current_fit = _choose_placement(fits_by_term)
            unfitted_terms.remove(chosen_term)
        return current_fit

    @staticmethod
    def _list_next_terms(unplaced: list[Term]) -> list[Term]:
        """List the terms that compete for the next placement: the first unplaced term of each kind.

        Terms are of one kind if they have the same numbers of nonlinear parameters and of amplitudes. A leading term
        without amplitudes has no competitors.
        """
        if not unplaced[0].amplitude_indices:
            return unplaced[:1]

        # The loop runs backward, so that an earlier term overwrites a later term of its kind.
        first_by_kind: dict[tuple[int, int], Term] = {}
        for term in reversed(unplaced):
            first_by_kind[len(term.nonlinear_indices), len(term.amplitude_indices)] = term
        return list(first_by_kind.values())

    def find_widest_terms(self, point: np.ndarray) -> list[Term]:
        """Return the two terms that spread over the most data points. Such terms can stand in for each other."""

        def measure_width(term: Term) -> float:
            if not term.amplitude_indices:
                return np.inf
            _, design = self.projection.with_linear_indices(term.amplitude_indices).linearize(point[None])
            magnitudes = np.abs(design[0, 0])
            return float(np.nan_to_num(np.sum(magnitudes / magnitudes.max())))

        return sorted(self.terms, key=measure_width)[-2:]

    def improve(self, best: Candidate, max_work: float) -> Candidate:
        """Improve a fit by searching again for the parameters of each term of the sum. Return the best fit found.

        After each gain the other terms are tried again. The search ends when no term brings a gain, or when the
        accumulated cost of all evaluations of the model reaches `max_work`.
        """
        # A wide peak with a negative peak inside can imitate two peaks side by side. Try to replace such a pair.
        best = self._resolve_cancellation(best)
        untried_terms = list(self.terms)
        while untried_terms and self.projection.evaluator.work_tally.work < max_work:
            term = min(untried_terms, key=lambda term: self._value_without_term(best.point, term))
            untried_terms.remove(term)

            refitted = self._place_term(best.point, term, absent_terms=[])
            if refitted.value < best.value * (1 - MIN_RELATIVE_GAIN):
                best = self._resolve_cancellation(refitted)
                untried_terms = [other for other in self.terms if other is not term]
            elif not untried_terms:  # no single term can be improved, but an exchange of two may help
                swapped = self._swap_terms(best)
                if swapped.value < best.value * (1 - MIN_RELATIVE_GAIN):
                    best = swapped
                    untried_terms = list(self.terms)
        return best

    def _resolve_cancellation(self, candidate: Candidate) -> Candidate:
        """Try to replace two overlapping terms of opposite signs by two that stand side by side. Return the better fit.

        A wide peak with a negative peak inside imitates a double peak, and neither of the two can be improved alone.
        Only terms with exactly one amplitude are considered.
        """
        terms = [term for term in self.terms if len(term.amplitude_indices) == 1]
        if len(terms) < 2 or not np.isfinite(candidate.value):
            return candidate

        # Find the two terms that cancel each other most, which have the most negative cosine.
        term_values = self._evaluate_terms(candidate.point, terms)
        norms = np.linalg.norm(term_values, axis=1)
        cosines = np.nan_to_num(term_values @ term_values.T / np.outer(norms, norms))
        most_opposed = np.unravel_index(np.argmin(cosines), cosines.shape)
        smaller, larger = sorted(map(int, most_opposed), key=lambda i: norms[i])

        cancellation = -cosines[most_opposed]
        have_same_form = len(terms[smaller].nonlinear_indices) == len(terms[larger].nonlinear_indices)
        if cancellation < _MIN_OVERLAP or not have_same_form:
            return candidate

        # Split the larger term into two halves. The smaller term is overwritten with the second half.
        split_point = self._split_term(candidate.point, terms[larger], terms[smaller], norms[larger])
        return self._refine_and_choose(candidate, split_point[None])

    def _evaluate_terms(self, point: np.ndarray, terms: list[Term]) -> np.ndarray:
        """Return a row for each term with its weighted values at the data points. Each term has one amplitude."""
        amplitude_indices = [term.amplitude_indices[0] for term in terms]
        projection = self.projection.with_linear_indices(amplitude_indices)

        # The design matrix has a row for each term, with the term's values at the amplitude 1.
        _, (design,) = projection.linearize(point[None])
        amplitudes = point[amplitude_indices]
        return design * amplitudes[:, None]

    def _split_term(self, point: np.ndarray, term: Term, spare_term: Term, norm: float) -> np.ndarray:
        """Split one peak into two neighboring peaks, and return the best point after refining the two.

        `term` is the peak, and `norm` is the norm of its values. `spare_term` has the same form, and becomes the second
        peak. It is not known which parameter is the position, so each parameter is tried in turn.
        """
        # `derivatives` has a row for each nonlinear parameter of the term, with the derivatives of all residuals.
        linear_fit = self.projection(point[None])
        (derivatives,) = self.projection.differentiate(linear_fit, term.nonlinear_indices)

        # Find how far each parameter must move to change the term by half of its norm, to first order.
        shift_lengths = np.nan_to_num(0.5 * norm / np.linalg.norm(derivatives, axis=1), posinf=0)
        shifts = np.diag(shift_lengths)

        # In row k, the two peaks are copies of the original, moved in opposite directions in their parameter k.
        split_points = np.tile(point, (len(shifts), 1))
        split_points[:, spare_term.nonlinear_indices] = point[term.nonlinear_indices] - shifts
        split_points[:, term.nonlinear_indices] = point[term.nonlinear_indices] + shifts
        starts = np.clip(split_points, self.projection.lower, self.projection.upper)

        refined_indices = _list_nonlinear_indices([term, spare_term])
        refined_points, objective_values = self.projection.refine(
            starts, refined_indices, _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
        )
        return refined_points[np.argmin(objective_values)]

    def _refine_and_choose(self, incumbent: Candidate, points: np.ndarray) -> Candidate:
        """Refine all terms from these points, and return the best result, or the incumbent if none is better."""
        points, values = self.projection.refine(
            points, _list_nonlinear_indices(self.terms), _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
        )
        return min([incumbent, *map(Candidate, points, values.tolist())], key=lambda candidate: candidate.value)

    def _swap_terms(self, candidate: Candidate) -> Candidate:
        """Try to exchange the nonlinear parameters of each pair of terms, such as a Gaussian and a Lorentzian.

        The most promising exchanges are refined. Return the best result, or `candidate` if no result is better.
        """
        swapped_points = []
        for term_a, term_b in itertools.combinations(self.terms, 2):
            # Exchange as many parameters as both terms have.
            count = min(len(term_a.nonlinear_indices), len(term_b.nonlinear_indices))
            index_list_a = term_a.nonlinear_indices[:count]
            index_list_b = term_b.nonlinear_indices[:count]
            point = candidate.point.copy()

            point[index_list_a + index_list_b] = point[index_list_b + index_list_a]
            swapped_points.append(np.clip(point, self.projection.lower, self.projection.upper))

        points, objective_values = self.projection.solve_linear_parameters(np.array(swapped_points))

        # An exchange between terms of the same shape changes nothing, and is not refined.
        is_different = np.isfinite(objective_values) & (
            np.abs(objective_values - candidate.value) > MIN_RELATIVE_GAIN * candidate.value
        )
        points_by_rank = points[is_different][np.argsort(objective_values[is_different])]

        return self._refine_and_choose(candidate, points_by_rank[:_NUM_REFINED_DRAWS])

    def _switch_off_terms(self, point: np.ndarray, terms: list[Term]) -> tuple[np.ndarray, VariableProjection]:
        """Set the amplitudes of these terms to 0. Return the new point, and a projection that leaves them there."""
        point = point.copy()
        amplitudes = [i for term in terms for i in term.amplitude_indices]
        point[amplitudes] = 0
        return point, self.projection.with_linear_indices(
            [i for i in self.projection.linear_indices if i not in amplitudes]
        )

    def _value_without_term(self, point: np.ndarray, term: Term) -> float:
        """Return the objective value after a term is switched off and the other amplitudes have adjusted."""
        point, projection = self._switch_off_terms(point, [term])
        return float(projection(point[None]).objective_values[0])

    def _place_term(self, point: np.ndarray, term: Term, absent_terms: list[Term]) -> Candidate:
        """Find the best nonlinear parameters for one term of the sum, such as the position and the width of a peak.

        The `absent_terms` are left out of the sum by setting their amplitudes to 0. A term without an amplitude cannot
        be left out.

        Return the best result, or `point` with an infinite value if no result is finite.
        """
        omitted_terms = [other for other in absent_terms if other.amplitude_indices]
        results = self._search_placements(point, term, omitted_terms)

        # Only fits of the whole model are candidates for the final result.
        if not omitted_terms:
            self.candidates += results
        best = min(results, key=lambda candidate: candidate.value)
        return best if np.isfinite(best.value) else Candidate(point, np.inf)

    def _search_placements(self, point: np.ndarray, term: Term, omitted_terms: list[Term]) -> list[Candidate]:
        """Search for the parameters of one term of the sum, such as a peak, and return several refined fits.

        `point` has the current values of all parameters. The `omitted_terms` are switched off by amplitudes of 0. All
        other terms stay in the sum, and their parameters may adjust.
        """
        other_terms = [other for other in self.terms if other is not term and other not in omitted_terms]

        # The nonlinear parameters of `term` are drawn at random. Those of the other terms are only adjusted.
        drawn_indices, adjustable_indices = self._divide_parameters(term, other_terms)

        # 1. Fit the other terms alone. Peaks and sine waves in their residuals show where `term` may be missing.
        point_without_term, residuals, jacobian = self._fit_without_terms(
            point, [term, *omitted_terms], adjustable_indices
        )
        peaks_and_waves = self._find_residual_features(residuals)

        # 2. Draw many parameter vectors, each of which puts `term` at one of these peaks or waves.
        candidate_points, peak_or_wave_of_draw = self._draw_placements(
            point_without_term, drawn_indices, peaks_and_waves
        )

        # 3. Set up the fitting problem without the omitted terms, and a cheaper copy on a sample of the data points.
        _, problem_on_all_data = self._switch_off_terms(point, omitted_terms)
        problem_on_sample, jacobian_basis = self._subsample(problem_on_all_data, jacobian, peaks_and_waves)

        # 4. Score each draw on the sample, solving only for the amplitudes of `term`. Residuals in the span of the
        # other terms' Jacobian do not count, since these terms could absorb them.
        scores = _score_draws(
            problem_on_sample.with_linear_indices(term.amplitude_indices), candidate_points, jacobian_basis
        )

        # 5. Refine the best draws of each peak or wave by a local optimization.
        starts = candidate_points[self._select_best_per_feature(scores, peak_or_wave_of_draw)]
        return _refine_placements(
            starts, _list_nonlinear_indices([*other_terms, term]), problem_on_sample, problem_on_all_data
        )

    def _divide_parameters(self, term: Term, other_terms: list[Term]) -> tuple[list[int], list[int]]:
        """Return the indices of the nonlinear parameters to draw for `term`, and the remaining ones of `other_terms`.

        A parameter that `term` shares with another term, such as a common width, is normally not drawn. If all
        parameters of `term` are shared, all are drawn.
        """
        other_indices = _list_nonlinear_indices(other_terms)
        unshared_indices = [i for i in term.nonlinear_indices if i not in other_indices]
        drawn_indices = unshared_indices or term.nonlinear_indices
        remaining_indices = [i for i in other_indices if i not in drawn_indices]
        return drawn_indices, remaining_indices

    def _fit_without_terms(
        self, point: np.ndarray, terms: list[Term], adjustable_indices: list[int]
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Switch these terms off, and solve for the amplitudes of the remaining terms.

        Return the new point, its residuals, and the tangents. The tangents are the derivatives of the residuals with
        respect to the remaining amplitudes and to the nonlinear parameters `adjustable_indices`.
        """
        reduced_point, projection = self._switch_off_terms(point, terms)
        fits = projection(reduced_point[None])
        derivatives = projection.differentiate(fits, adjustable_indices)
        tangents = np.concatenate([fits.design[0], derivatives[0]])
        new_point = fits.points[0] if np.isfinite(fits.objective_values[0]) else reduced_point
        return new_point, fits.residuals[0], tangents

    def _find_residual_features(self, residuals: np.ndarray) -> ResidualFeatures:
        """Find the peaks and frequencies of residuals. Under a robust loss, outliers do not count as peaks."""
        x = self.projection.evaluator.x
        if self.projection.loss != "linear":
            return find_features(remove_spikes(residuals, x), x)
        return find_features(residuals, x)

    @staticmethod
    def _select_best_per_feature(scores: np.ndarray, feature_indices: np.ndarray) -> np.ndarray:
        """Return the indices of the few draws with the lowest scores, with at most one draw for each feature."""
        ranking = np.argsort(scores, kind="stable")
        _, best_rank_by_feature = np.unique(feature_indices[ranking], return_index=True)
        return ranking[np.sort(best_rank_by_feature)[:_NUM_REFINED_DRAWS]]

    def _draw_placements(
        self, base_point: np.ndarray, parameter_indices: list[int], features: ResidualFeatures
    ) -> tuple[np.ndarray, np.ndarray]:
        """Draw copies of a point with new values of these parameters, and return the index of each one's feature.

        The draws that ignore the features count as two more features, −1 and −2.
        """
        guided, feature_indices = self.sampler.draw_at_features(
            parameter_indices, 3 * _DRAWS_PER_PLACEMENT // 4, features
        )
        unguided = self.sampler.draw(parameter_indices, _DRAWS_PER_PLACEMENT - len(guided), _ANY_MAGNITUDE_FRACTION)
        points = np.tile(base_point, (_DRAWS_PER_PLACEMENT, 1))
        points[:, parameter_indices] = np.concatenate([guided, unguided])
        return points, np.concatenate([feature_indices, -1 - np.arange(len(unguided)) % 2])

    def _subsample(
        self, full_projection: VariableProjection, tangents: np.ndarray, features: ResidualFeatures
    ) -> tuple[VariableProjection, np.ndarray]:
        """Sample the data points that matter to the terms that are already placed, or to the peaks of the residuals.

        The rows of `tangents` are the derivatives of the residuals with respect to the parameters of the placed terms.

        Return the projection on the sample, and an orthonormal basis of the tangents on the sample.
        """
        # A point's importance starts as its leverage, so that the sample has the points under each narrow peak.
        full_basis = _orthonormalize(tangents * full_projection.root_weights)
        importance = np.sum(full_basis**2, axis=0)
        evaluator = full_projection.evaluator
        if evaluator.x is not None:
            importance += np.tile(features.weigh_points(evaluator.x), evaluator.num_parts)

        sample, indices = full_projection.subsample(importance, self.sampler.random)
        is_subset = len(indices) < len(full_projection.root_weights)
        if is_subset:
            return sample, _orthonormalize(tangents[:, indices] * sample.root_weights * sample.evaluator.weights)
        return sample, full_basis


def _list_nonlinear_indices(terms: list[Term]) -> list[int]:
    """Return the sorted indices of the nonlinear parameters of these terms."""
    return sorted({i for term in terms for i in term.nonlinear_indices})


def _choose_placement(placements: list[tuple[Term, Candidate]]) -> tuple[Term, Candidate]:
    """Choose the simplest term that fits nearly as well as the best: a far peak's tail can imitate any background."""
    lowest = min(candidate.value for _, candidate in placements)
    contenders = [
        (term, candidate) for term, candidate in placements if candidate.value <= _COMPLEXITY_PENALTY * lowest
    ]
    return min(contenders, key=lambda placement: (len(placement[0].nonlinear_indices), placement[1].value))


def _refine_placements(
    starts: np.ndarray,
    parameter_indices: list[int],
    sample_projection: VariableProjection,
    full_projection: VariableProjection,
) -> list[Candidate]:
    """Run a local optimization of the parameters with these indices from each row of `starts`, and return the results.

    `sample_projection` is the fit to a sample of the data points, and `full_projection` is the fit to all of them.
    """
    points, values = sample_projection.refine(starts, parameter_indices, _FIRST_STEPS, _REFINEMENT_TOLERANCE)
    is_promising = values <= _PROMISING_RATIO * values.min()
    points[is_promising], values[is_promising] = sample_projection.refine(
        points[is_promising], parameter_indices, _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
    )

    sample_size = len(sample_projection.root_weights)  # There is one weight for each residual.
    full_size = len(full_projection.root_weights)
    if sample_size < full_size:
        points, values = full_projection.solve_linear_parameters(points)
        best_rows = [int(np.argmin(values))]  # `refine` takes a batch, here of one row.
        points[best_rows], values[best_rows] = full_projection.refine(
            points[best_rows], parameter_indices, POLISH_STEPS, _REFINEMENT_TOLERANCE
        )
    return [Candidate(point, float(value)) for point, value in zip(points, values, strict=True)]


def _score_draws(projection: VariableProjection, points: np.ndarray, basis: np.ndarray) -> np.ndarray:
    """Compute the sum of squares that each point leaves outside the span of `basis`, with its best amplitudes."""
    offset, design = (array * projection.root_weights for array in projection.linearize(points))
    offset = offset - offset @ basis.T @ basis
    design = design - design @ basis.T @ basis
    linear = projection.linear_indices
    solution = solve_bounded_least_squares(design, offset, projection.lower[linear], projection.upper[linear])
    return np.nan_to_num(np.sum(solution.residuals**2, axis=1), nan=np.inf)


def _orthonormalize(vectors: np.ndarray) -> np.ndarray:
    """Return an orthonormal basis, as rows, of the span of the rows that are finite."""
    scales = np.max(np.abs(vectors), axis=1)
    is_usable = np.isfinite(scales) & (scales > 0)
    _, singular_values, basis = np.linalg.svd(vectors[is_usable] / scales[is_usable, None], full_matrices=False)
    return basis[singular_values > 1e-7 * singular_values.max(initial=0)]  # the accuracy of forward differences
