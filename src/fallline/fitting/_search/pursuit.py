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
        """Remove these terms of the model's sum from a point, place them anew one by one, and return the result.

        `term.amplitude_indices` are the indices of a term's amplitudes, and `term.nonlinear_indices` those of its other
        parameters. Terms that wait for their turn are switched off by amplitudes of 0. A term without amplitudes cannot
        be switched off, and so is placed first.
        """
        unplaced = sorted(terms, key=lambda term: bool(term.amplitude_indices))
        current = Candidate(point, np.inf)
        while unplaced:
            # Terms with the same numbers of parameters are of one kind, such as the peaks beside a decaying background.
            # Try the first term of each kind; going backward lets it overwrite the later ones.
            first_by_kind = {
                (len(term.nonlinear_indices), len(term.amplitude_indices)): term for term in reversed(unplaced)
            }
            choices = list(first_by_kind.values()) if unplaced[0].amplitude_indices else unplaced[:1]
            placements = []
            for term in choices:
                absent = [other for other in unplaced if other is not term]
                placements.append((term, self._place_term(current.point, term, absent)))

            # Keep the simplest term that fits nearly as well as the best.
            term, current = _choose_placement(placements)
            unplaced.remove(term)
        return current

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
        """Improve a fit by placing each term of the sum anew, and return the best candidate that is found.

        The least useful term, without which the objective is lowest, goes first. After a gain the other terms are tried
        again. The search ends when no term brings a gain, or when the total work of the model reaches `max_work`.
        """
        best = self._resolve_cancellation(best)
        untried = list(self.terms)
        while untried and self.projection.evaluator.work_tally.work < max_work:
            term = min(untried, key=lambda term: self._value_without_term(best.point, term))
            untried.remove(term)
            replaced = self._place_term(best.point, term, absent_terms=[])
            if replaced.value < best.value * (1 - MIN_RELATIVE_GAIN):
                best = self._resolve_cancellation(replaced)
                untried = [other for other in self.terms if other is not term]
            elif not untried:  # no single term can be improved, but an exchange of two may help
                swapped = self._swap_terms(best)
                if swapped.value < best.value * (1 - MIN_RELATIVE_GAIN):
                    best = swapped
                    untried = list(self.terms)
        return best

    def _resolve_cancellation(self, candidate: Candidate) -> Candidate:
        """Try to replace two overlapping terms of opposite signs by two that stand side by side. Return the better fit.

        A wide peak with a negative one inside imitates a doublet, and neither of the two can be improved alone. Only
        terms with exactly one amplitude (`amplitude_indices`) are considered.
        """
        terms = [term for term in self.terms if len(term.amplitude_indices) == 1]
        if len(terms) < 2 or not np.isfinite(candidate.value):
            return candidate

        # A term's values at the data points are its amplitude times its row of the design matrix.
        amplitudes = [term.amplitude_indices[0] for term in terms]
        _, design = self.projection.with_linear_indices(amplitudes).linearize(candidate.point[None])
        term_values = design[0] * candidate.point[amplitudes, None]

        # Find the two terms that cancel each other most: those with the most negative cosine.
        norms = np.linalg.norm(term_values, axis=1)
        cosines = np.nan_to_num(term_values @ term_values.T / np.outer(norms, norms))

        most_opposed = np.unravel_index(np.argmin(cosines), cosines.shape)
        smaller, larger = sorted(map(int, most_opposed), key=lambda i: norms[i])
        have_same_form = len(terms[smaller].nonlinear_indices) == len(terms[larger].nonlinear_indices)
        if cosines[most_opposed] > -_MIN_OVERLAP or not have_same_form:
            return candidate

        # Split the larger term into a doublet, for whose second half the smaller term gives up its parameters.
        split_point = self._split_term(candidate.point, terms[larger], terms[smaller], norms[larger])
        return self._refine_and_choose(candidate, split_point[None])

    def _split_term(self, point: np.ndarray, term: Term, spare_term: Term, norm: float) -> np.ndarray:
        """Turn a term, whose values have this `norm`, and a spare term of the same form into a doublet.

        It is not known which parameter is the position. So each is tried, and moved to both sides by as much as
        changes the term by half. Return the best point after refining the two terms.
        """
        derivatives = self.projection.differentiate(self.projection(point[None]), term.nonlinear_indices)[0]
        shifts = np.diag(np.nan_to_num(0.5 * norm / np.linalg.norm(derivatives, axis=1), posinf=0))
        points = np.tile(point, (len(shifts), 1))
        points[:, spare_term.nonlinear_indices] = point[term.nonlinear_indices] - shifts
        points[:, term.nonlinear_indices] = point[term.nonlinear_indices] + shifts
        points = np.clip(points, self.projection.lower, self.projection.upper)

        points, values = self.projection.refine(
            points, _list_nonlinear_indices([term, spare_term]), _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
        )
        return points[np.argmin(values)]

    def _refine_and_choose(self, incumbent: Candidate, points: np.ndarray) -> Candidate:
        """Refine all terms from these points, and return the best result, or the incumbent if none is better."""
        points, values = self.projection.refine(
            points, _list_nonlinear_indices(self.terms), _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
        )
        return min([incumbent, *map(Candidate, points, values.tolist())], key=lambda candidate: candidate.value)

    def _swap_terms(self, candidate: Candidate) -> Candidate:
        """Try to exchange the nonlinear parameters of each pair of terms, such as a Gaussian and a Lorentzian.

        The most promising exchanges are refined. Return the best result, or `candidate` if none is better.
        """
        swapped_points = []
        for first, second in itertools.combinations([term.nonlinear_indices for term in self.terms], 2):
            # `first` and `second` are lists of indices. Exchange as many parameters as both terms have.
            count = min(len(first), len(second))
            point = candidate.point.copy()
            point[first[:count] + second[:count]] = point[second[:count] + first[:count]]
            swapped_points.append(np.clip(point, self.projection.lower, self.projection.upper))
        points, values = self.projection.solve_linear_parameters(np.array(swapped_points))

        # An exchange between terms of the same shape changes nothing, and is not refined.
        is_different = np.isfinite(values) & (np.abs(values - candidate.value) > MIN_RELATIVE_GAIN * candidate.value)

        best_first = np.argsort(values[is_different])
        return self._refine_and_choose(candidate, points[is_different][best_first[:_NUM_REFINED_DRAWS]])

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

        The `absent_terms` terms are switched off, and all others ("present") stay and may adjust. Many placements are
        drawn at the peaks and frequencies of what the present terms leave unexplained, and the best few are refined.
        Return the best result, or `point` with an infinite value if none is finite. If no term is absent, all results
        are complete fits, and are added to `self.candidates`.
        """
        absent_terms = [
            other for other in absent_terms if other.amplitude_indices
        ]  # only a term with an amplitude can be switched off
        present = [other for other in self.terms if other is not term and other not in absent_terms]
        present_parameters = _list_nonlinear_indices(present)

        # Parameters that the term shares with a present one, such as a common width, are kept unless it has no others.
        own_parameters = [i for i in term.nonlinear_indices if i not in present_parameters]
        drawn_parameters = own_parameters or term.nonlinear_indices

        # Fit the present terms alone. The tangents are the directions in which they can still change the residuals.
        reduced_point, reduced_projection = self._switch_off_terms(point, [term, *absent_terms])
        reduced_fit = reduced_projection(reduced_point[None])
        adjustable = [i for i in present_parameters if i not in drawn_parameters]
        tangents = np.concatenate([reduced_fit.design[0], reduced_projection.differentiate(reduced_fit, adjustable)[0]])

        # Draw placements at the features of the remaining residuals. Under a robust loss, outliers must not count as
        # peaks.
        residuals = reduced_fit.residuals[0]
        if self.projection.loss != "linear":
            residuals = remove_spikes(residuals, self.projection.evaluator.x)
        features = find_features(residuals, self.projection.evaluator.x)
        base_point = reduced_fit.points[0] if np.isfinite(reduced_fit.objective_values[0]) else reduced_point
        draws, feature_indices = self._draw_placements(base_point, drawn_parameters, features)

        # Score each draw on a sample of the data, by the sum of squares that is left once its amplitudes and, to first
        # order, the present terms have adjusted.
        _, full_projection = self._switch_off_terms(point, absent_terms)
        sample, tangent_basis = self._subsample(full_projection, tangents, features)
        ranking = np.argsort(
            _score_draws(sample.with_linear_indices(term.amplitude_indices), draws, tangent_basis), kind="stable"
        )

        # Refine the best draw of each of the most promising features. `unique` finds each feature's first place in the
        # ranking.
        _, best_rank_by_feature = np.unique(feature_indices[ranking], return_index=True)
        starts = draws[ranking[np.sort(best_rank_by_feature)[:_NUM_REFINED_DRAWS]]]
        results = _refine_placements(starts, _list_nonlinear_indices([*present, term]), sample, full_projection)

        if not absent_terms:
            self.candidates += results
        best = min(results, key=lambda candidate: candidate.value)
        return best if np.isfinite(best.value) else Candidate(point, np.inf)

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
        """Sample the data points that matter to the present terms and to the features of the residuals.

        `tangents` are the derivatives of the present terms. Also return an orthonormal basis of them on the sample.
        """
        basis = _orthonormalize(tangents * full_projection.root_weights)
        importance = np.sum(basis**2, axis=0)  # the leverages, so that a sample has the points under each narrow peak
        if full_projection.evaluator.x is not None:
            importance += np.tile(
                features.weigh_points(full_projection.evaluator.x), full_projection.evaluator.num_parts
            )

        sample, indices = full_projection.subsample(importance, self.sampler.random)
        if len(indices) < len(full_projection.root_weights):
            basis = _orthonormalize(tangents[:, indices] * sample.root_weights * sample.evaluator.weights)
        return sample, basis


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
    """Refine the starts on the sample, the promising ones for longer, and polish the best on all data."""
    points, values = sample_projection.refine(starts, parameter_indices, _FIRST_STEPS, _REFINEMENT_TOLERANCE)
    is_promising = values <= _PROMISING_RATIO * values.min()
    points[is_promising], values[is_promising] = sample_projection.refine(
        points[is_promising], parameter_indices, _REFINEMENT_STEPS, _REFINEMENT_TOLERANCE
    )

    is_sampled = len(sample_projection.root_weights) < len(full_projection.root_weights)
    if is_sampled:
        points, values = full_projection.solve_linear_parameters(points)
        best = np.argmin(values, keepdims=True)
        points[best], values[best] = full_projection.refine(
            points[best], parameter_indices, POLISH_STEPS, _REFINEMENT_TOLERANCE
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
