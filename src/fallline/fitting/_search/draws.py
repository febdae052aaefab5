"""Draw random values of parameters in the units of the data, or at the peaks and frequencies of the residuals.

A formula tells the units of its parameters. For any other model each draw guesses them too. A unit is stored as a row:
its powers of each input and of the targets, followed by a constant factor.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..formula import Formula
from ..formula_functions import Tree, names_in
from .features import ResidualFeatures

__all__ = ["ParameterSampler"]

# Guesses of a unit, as powers of the units of an input and of the targets; the usual ones repeat.
_UNIT_GUESSES = ((0, 0),) * 3 + ((1, 0), (-1, 0)) * 3 + ((2, 0), (-2, 0), (0, 1), (0, 1), (1, -1), (-1, -1), (-1, 1))
_MAX_PLAIN_CONSTANT = 100  # factors up to this, such as 2π, have no unit
_ANY_MAGNITUDE_DECADES = [3, 8, 36]  # to each side of 1, for a unit that is hidden in a constant; Planck's is 6.6e-34
_MAX_SAMPLED_VALUES = 10_000  # of a long column, which suffice to show its range

_POSITIVE_PROBABILITY = 0.7  # most parameters are meant to be positive
_FRACTION_PROBABILITY = 0.4  # that a parameter without a unit is a number a little below 1, as many exponents are
_PERIOD_PROBABILITY = 0.3  # that a parameter of unknown unit is a period rather than a frequency
_BASE_FEATURE_WEIGHT = 0.1  # gives even the weakest feature a chance; the strongest has 1 more
_POSITION_JITTER = 0.15  # the standard deviation of a peak's drawn position, in widths of the peak
_PHASE_JITTER = 0.3  # the standard deviation of a wave's drawn frequency, in radians over the range of x


class ParameterSampler:
    """Random values for the parameters `names` within their bounds.

    A parameter whose entry in `initial_values` is not NaN has that value in all draws. `columns` are the inputs, by the
    names that `formula` has for them.
    """

    def __init__(
        self,
        names: Sequence[str],
        formula: Formula | None,
        columns: dict[str, np.ndarray],
        targets: np.ndarray,
        initial_values: np.ndarray,
        bounds: tuple[np.ndarray, np.ndarray],
    ):
        """Find the typical magnitudes of the data, and the possible physical units of each parameter in `names`.

        **Arguments:**
        - `formula`: the model's formula for dimensional analysis, or None if the units must be guessed.
        - `columns`: the input variables by name.
        - `initial_values`: NaN for the parameters that are to be drawn.
        """
        self.initial_values = initial_values
        self.lower, self.upper = bounds
        self.random = np.random.default_rng(0)
        self.are_units_known = formula is not None

        self._data_values = [_sample_distinct_values(array) for array in (*columns.values(), targets)]
        self._log_magnitude_ranges = np.log([_estimate_magnitude_range(values) for values in self._data_values])

        # Each parameter gets a matrix with a row for each unit that it may have. A row lists a power for each input, a
        # power for the targets, and a numerical factor. With one input x and the targets y, a slope has the unit 1 ·
        # x⁻¹ · y¹, which is the row (−1, 1, 1).
        if formula is None:
            common_units = _guess_units(len(columns))
            self._units = [common_units] * len(names)
        else:
            self._units = _derive_units(formula, names, list(columns))

    @property
    def input_range(self) -> tuple[float, float]:
        """The smallest and the largest value of the first input."""
        return float(self._data_values[0][0]), float(self._data_values[0][-1])

    def draw(self, parameter_indices: Sequence[int], count: int, any_magnitude_fraction: float = 0.0) -> np.ndarray:
        """Draw `count` rows of the parameters with these indices. `any_magnitude_fraction` of them have any size."""
        columns = [
            self._draw_in_units(self._draw_units(parameter, count), any_magnitude_fraction)
            for parameter in parameter_indices
        ]
        return self._enforce_bounds(parameter_indices, np.array(columns).reshape(len(parameter_indices), count).T)

    def _draw_units(self, parameter: int, count: int) -> np.ndarray:
        possible_units = self._units[parameter]
        return possible_units[self.random.integers(len(possible_units), size=count)]

    def _draw_in_units(self, units: np.ndarray, any_magnitude_fraction: float) -> np.ndarray:
        """Draw one random value for each physical unit, with a magnitude that suits that unit and the data.

        **Arguments:**
        - `units`: a row for each value. For the data columns x and y, the row (a, b, c) means the unit c · xᵃ · yᵇ.
        - `any_magnitude_fraction`: the probability that a value is also scaled by a random power of ten. This helps if
          the model contains a physical constant, whose unit is unknown.
        """
        random = self.random
        count = len(units)
        powers = units[:, :-1]
        factors = units[:, -1]
        values = self._draw_signed_magnitudes(powers)

        # If the unit is that of one column, half of the draws are values from that column, as the position of a peak or
        # the height of a plateau would be.
        has_unit_of_column = (np.count_nonzero(powers, axis=1) == 1) & (powers.max(axis=1) == 1)
        is_data_value = has_unit_of_column & (random.random(count) < 0.5)
        for column, data_values in enumerate(self._data_values):
            values = np.where(is_data_value & (powers[:, column] == 1), random.choice(data_values, count), values)
        return values * factors * self._draw_powers_of_ten(count, probability=any_magnitude_fraction)

    def _draw_powers_of_ten(self, count: int, probability: float) -> np.ndarray:
        """Draw `count` factors, each of which is a random power of ten with this probability, and otherwise 1."""
        relative_exponents = self.random.uniform(-1, 1, count)
        max_exponents = self.random.choice(_ANY_MAGNITUDE_DECADES, count)
        is_rescaled = self.random.random(count) < probability
        exponents = np.where(is_rescaled, relative_exponents * max_exponents, 0.0)
        return 10**exponents

    def _draw_signed_magnitudes(self, powers: np.ndarray) -> np.ndarray:
        """Draw ±∏ⱼ mⱼ^powers[i, j] for each row i, where mⱼ is log-uniform over the magnitudes of data column j.

        A row whose powers are all 0 gets a fraction between 0.3 and 1, or a log-uniform number between 0.1 and 10.
        """
        random = self.random
        count = len(powers)
        log_min, log_max = self._log_magnitude_ranges.T
        magnitudes = np.exp(np.sum(powers * random.uniform(log_min, log_max, powers.shape), axis=1))

        is_fraction = random.random(count) < _FRACTION_PROBABILITY
        pure_numbers = np.where(is_fraction, random.uniform(0.3, 1, count), 10 ** random.uniform(-1, 1, count))
        signs = np.where(random.random(count) < _POSITIVE_PROBABILITY, 1, -1)
        return np.where(powers.any(axis=1), magnitudes, pure_numbers) * signs

    def draw_at_features(
        self, parameter_indices: Sequence[int], count: int, features: ResidualFeatures
    ) -> tuple[np.ndarray, np.ndarray]:
        """Draw `count` rows of parameters for one term of a model, so that the term matches a feature of the residuals.

        A feature is a peak or a sine wave in the residuals. Each row aims at one random feature. One parameter gets the
        feature's "location": the position of the peak, or the angular frequency of the wave. The other parameters
        become widths, decay times or phases.

        Return the rows, and the index of each row's feature. The peaks are numbered before the waves.
        """
        if not len(features.strengths):
            return self.draw(parameter_indices, count), np.zeros(count, int)
        random = self.random

        # Strong features are preferred, but each has a chance.
        weights = np.sqrt(features.strengths / features.strengths.max()) + _BASE_FEATURE_WEIGHT
        feature_indices = random.choice(len(weights), count, p=weights / weights.sum())
        is_peak = feature_indices < len(features.peak_positions)

        # A wave counts as being as wide as the whole range of the input.
        x_range = self.input_range[1] - self.input_range[0]
        widths = np.append(features.peak_widths, np.full(len(features.frequencies), x_range))[feature_indices]

        # Add noise to the location. A peak moves by a fraction of its width. A wave's frequency changes so much that
        # its phase drifts by about `_PHASE_JITTER` radians over the range of x.
        locations = np.append(features.peak_positions, features.frequencies)[feature_indices]
        locations += random.normal(size=count) * np.where(is_peak, _POSITION_JITTER * widths, _PHASE_JITTER / x_range)

        # A parameter's physical unit decides its role: a width has the unit of x, and a phase has none. If a parameter
        # has several possible units, one is chosen at random for each row.
        physical_units = np.stack([self._draw_units(parameter, count) for parameter in parameter_indices], axis=1)

        widths_and_phases = self._draw_shape_parameters(physical_units, widths, is_peak)
        values = self._insert_locations(widths_and_phases, physical_units, locations, is_peak)
        return self._enforce_bounds(parameter_indices, values), feature_indices

    def _draw_shape_parameters(self, units: np.ndarray, widths: np.ndarray, is_peak: np.ndarray) -> np.ndarray:
        """Draw parameters such as widths and phases for given peaks or waves, as a matrix (draws, parameters).

        **Arguments:**
        - `units`: the physical unit c · xᵃ · yᵇ of each parameter in each draw, stored as (a, b, c) along the last
          axis. Here x is the input, and y is the target.
        - `widths`: the width in x of each draw's peak or wave.
        - `is_peak`: whether each draw is for a peak, and not for a wave.
        """
        random = self.random
        x_powers = units[..., 0]  # a
        unit_factors = units[..., -1]  # c

        # A parameter of the unit xᵃ becomes lengthᵃ, for a random length near the width. The logarithm of the length
        # has the standard deviation 0.4 for a peak. It has 1.0 for a wave, whose width is only a rough guess.
        log_spreads = np.where(is_peak, 0.4, 1.0)[:, None]
        lengths = widths[:, None] * np.exp(random.normal(size=x_powers.shape) * log_spreads)

        fractions = random.random(x_powers.shape)
        phases = random.uniform(-np.pi, np.pi, x_powers.shape)
        dimensionless_values = np.where(is_peak[:, None], fractions, phases)
        values_from_width = np.where(x_powers == 0, dimensionless_values, lengths**x_powers) * unit_factors

        # A parameter whose unit involves more than x is drawn at the scales of the data.
        parameter_count = units.shape[1]
        columns = [self._draw_in_units(units[:, k], any_magnitude_fraction=0.0) for k in range(parameter_count)]
        values_from_data_scales = np.array(columns).T
        return np.where(_is_power_of_x(units), values_from_width, values_from_data_scales)

    def _insert_locations(
        self, values: np.ndarray, units: np.ndarray, locations: np.ndarray, is_peak: np.ndarray
    ) -> np.ndarray:
        """Return a copy of `values` in which one random parameter of each row is a peak position or a wave frequency.

        A row without a parameter of a suitable physical unit stays as it is.

        **Arguments:**
        - `units`: the physical unit c · xᵃ · yᵇ of each entry of `values`, stored as (a, b, c) along the last axis.
          Here x is the input, and y is the target.
        - `locations`: for each row, the position of a peak where `is_peak`, and otherwise an angular frequency.
        """
        random = self.random
        count = len(values)
        is_suitable = self._mark_location_parameters(units, is_peak)

        # Each suitable parameter gets a random score, and the highest score of each row wins.
        scores = np.where(is_suitable, random.random(is_suitable.shape), 0.0)
        chosen_parameter = np.argmax(scores, axis=1)
        chosen_units = units[np.arange(count), chosen_parameter]
        x_powers = chosen_units[:, 0]
        unit_factors = chosen_units[:, -1]

        # A wave's parameter may be a period instead of a frequency. If the units are known, a period is recognized by
        # the unit x¹. Otherwise it is guessed at random.
        is_period = x_powers == 1 if self.are_units_known else random.random(count) < _PERIOD_PROBABILITY

        # The model may be sin(w·x) or sin(2π·f·x). So the angular frequency is divided by 1 or by 2π, at random.
        frequencies = locations / random.choice([1, 2 * np.pi], count)
        frequencies_or_periods = np.where(is_period, 1 / frequencies, frequencies)
        location_values = np.where(is_peak, locations, frequencies_or_periods)

        rows = np.flatnonzero(is_suitable.any(axis=1))
        new_values = values.copy()
        new_values[rows, chosen_parameter[rows]] = location_values[rows] * unit_factors[rows]
        return new_values

    def _mark_location_parameters(self, units: np.ndarray, is_peak: np.ndarray) -> np.ndarray:
        """Mark the parameters whose unit suits the position of a peak, or the period or frequency of a wave.

        `units` is an array (rows, parameters, entries), whose first entry is the power of the input x in the unit.
        `is_peak` says which rows are for a peak.
        """
        x_powers = units[..., 0]
        if not self.are_units_known:  # The units are only guesses, so any parameter will do.
            return np.ones(x_powers.shape, bool)
        suits_position = x_powers == 1
        suits_period_or_frequency = np.abs(x_powers) == 1
        return _is_power_of_x(units) & np.where(is_peak[:, None], suits_position, suits_period_or_frequency)

    def _enforce_bounds(self, parameter_indices: Sequence[int], values: np.ndarray) -> np.ndarray:
        """Mirror values that pass a single bound, and redraw them between two. Initial values override all."""
        indices = list(parameter_indices)
        lower = self.lower[indices]
        upper = self.upper[indices]
        mirrored = np.where(values < lower, 2 * lower - values, np.where(values > upper, 2 * upper - values, values))
        redrawn = lower + (upper - lower) * self.random.random(values.shape)  # finite only between two bounds
        values = np.where(np.isfinite(redrawn) & (mirrored != values), redrawn, mirrored)

        initial_values = self.initial_values[indices]
        return np.where(np.isnan(initial_values), values, initial_values)


def _is_power_of_x(units: np.ndarray) -> np.ndarray:
    """Mark the units that involve no column but the first input."""
    return np.asarray(~units[..., 1:-1].any(axis=-1))


def _sample_distinct_values(array: np.ndarray) -> np.ndarray:
    """Return the sorted distinct values in an even sample of an array; for complex numbers, their magnitudes."""
    sample = np.ravel(array)[:: max(1, np.size(array) // _MAX_SAMPLED_VALUES)]
    return np.unique(np.abs(sample) if np.iscomplexobj(sample) else sample.astype(float))


def _estimate_magnitude_range(values: np.ndarray) -> tuple[float, float]:
    """Return plausible magnitudes in the unit of some sorted values.

    They reach from the shortest wave that the values can resolve to ten times their extent, or their distance from 0.
    """
    offset = abs(float(values[0]))
    extent = float(np.ptp(values)) or offset or 1.0
    shortest = extent / (np.pi * len(values))
    spans_decades = len(values) > 3 and values[0] >= 0 and np.median(values) < 0.1 * values[-1]
    if spans_decades:
        smallest_positive = float(values[values > 0][0])
        shortest = min(shortest, max(smallest_positive, 1e-12 * extent))
    return shortest, max(10 * extent, offset)


def _guess_units(num_inputs: int) -> np.ndarray:
    """List the usual units of a parameter as rows, for a model without a formula."""
    *inputs, targets, dimensionless = np.eye(num_inputs + 2)
    guesses = [
        input_power * input_unit + target_power * targets + dimensionless
        for input_unit in inputs
        for input_power, target_power in _UNIT_GUESSES
    ]
    return np.array(guesses or [dimensionless])


def _derive_units(formula: Formula, names: Sequence[str], columns: list[str]) -> list[np.ndarray]:
    """Derive two possible units for each parameter: from the formula as it is, and with fitted exponents as 1."""
    analyses = [_analyze_dimensions(tree, columns) for tree in (formula.tree, _drop_fitted_exponents(formula.tree))]
    dimensionless = np.eye(len(columns) + 2)[-1]
    return [np.array([units.get(name, dimensionless) for units in analyses]) for name in names]


def _analyze_dimensions(tree: Tree, columns: list[str]) -> dict[str, np.ndarray]:
    """Find the physical unit of each parameter in a formula's tree by dimensional analysis.

    A unit is an array: a power for each input column, a power for the targets y, and a numerical factor. The factor
    comes from very large or small numbers in the formula. For example, k in `exp(-1e-23 * k * x)` has the unit 1e23 ·
    x⁻¹ · y⁰, which is the array (−1, 0, 1e23).
    """
    # A number such as 1e-23 may be a physical constant. So it is replaced by a name, and analyzed like an input.
    # `_name_extreme_constants` records the magnitude for each new name in this dictionary.
    magnitude_by_constant: dict[str, float] = {}
    named_tree = _name_extreme_constants(tree, magnitude_by_constant)
    magnitudes = np.array(list(magnitude_by_constant.values()))

    # `derive_units` needs a `Formula`, but does not read its text.
    formula_of_tree = Formula(text="", tree=named_tree, names=names_in(named_tree))
    powers_by_parameter = formula_of_tree.derive_units([*columns, *magnitude_by_constant])

    units = {}
    for name, powers in powers_by_parameter.items():
        # `powers` lists the columns, then the constants, and last the targets. The constants are merged into the
        # factor.
        column_powers = powers[: len(columns)]
        constant_powers = powers[len(columns) : -1]
        target_power = powers[-1]
        factor = np.prod(magnitudes**constant_powers)
        units[name] = np.r_[column_powers, target_power, factor]
    return units


def _name_extreme_constants(tree: Tree, constants: dict[str, float], is_factor: bool = False) -> Tree:
    """Replace each very large or small factor or divisor in a formula's tree by a new name.

    The magnitude of each replaced number is added to `constants` under that name. `is_factor` says that `tree` is an
    operand of a product or a quotient.
    """
    if isinstance(tree, tuple):
        operator, *operands = tree
        are_factors = operator in ("*", "/")
        return (operator, *(_name_extreme_constants(operand, constants, are_factors) for operand in operands))
    if isinstance(tree, str) or not is_factor:
        return tree
    if tree == 0 or 1 / _MAX_PLAIN_CONSTANT <= abs(tree) <= _MAX_PLAIN_CONSTANT:
        return tree
    name = f"(constant {len(constants)})"
    constants[name] = abs(tree)
    return name


def _drop_fitted_exponents(tree: Tree) -> Tree:
    """Set each exponent that is a parameter to 1: in Q·(jω)ⁿ, Q has nearly the unit of a capacitance."""
    if not isinstance(tree, tuple):
        return tree
    if tree[0] == "^" and names_in(tree[1]) and isinstance(tree[2], str):
        return _drop_fitted_exponents(tree[1])
    return (tree[0], *map(_drop_fitted_exponents, tree[1:]))
