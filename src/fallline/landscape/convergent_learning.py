"""Convergent learning: do networks trained from different seeds learn the same units?

Both see the same examples. With c_ij the correlation of unit i of the first network and unit j of the second,

    greedy matching        partner(i) = argmax_j c_ij, which many units may share
    one-to-one matching    the permutation π with the largest Σ_i c_iπ(i)
    sparse prediction      min_W ½ E‖y − Wᵀx‖² + λ ‖W‖₁ with normalized units x and y
    shared clusters        spectral clustering of the units of both by |correlation|, within and between networks

A unit with a high one-to-one correlation was learned twice. Where only sparse prediction is good, a few units of each
network span the same subspace in another basis.

| paper                          | here                                          |
|--------------------------------|-----------------------------------------------|
| semi-matching, bipartite       | `greedy`, `one_to_one`                        |
| mapping layer, its L1 penalty  | `predict`, `penalties`                        |
| between-net correlation        | `correlation`                                 |

Source: Y. Li, J. Yosinski, J. Clune, H. Lipson and J. Hopcroft, *Convergent Learning: Do different neural networks
learn the same representations?*, ICLR 2016 (arXiv 1511.07543), Sections 3 to 5.

Guarantee: the matchings are exact. They find a permutation of units; an invertible linear map of a layer changes them,
but not the prediction with λ = 0.

Departures: predictions are fitted to one half of the examples and judged on the other, with all positions of an image
on the same side; the paper trains them by SGD. The control shuffles examples for the whole second network, not for each
unit, so that what its units share among themselves stays.

Use it to see what two training runs have in common, or to align units before weights are averaged. Units are compared
by their activations, so the examples should be those that matter, ten or more for each unit.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence

import numpy as np
from jaxtyping import Float, Int
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag, check_nonnegative
from ..core.results._outcome import Outcome
from ..core.results._references import Citable
from .activations import (
    Activations,
    Covariance,
    as_activations,
    compute_cross_covariance,
    compute_joint_covariance,
    estimate_mutual_information,
    move_channels_last,
)
from .matching import Matching, match_greedily, match_one_to_one
from .shared_subspaces import SparsePrediction, UnitClusters, cluster_units, predict_units_by_lasso

__all__ = ["CommonUnits", "UnitMatch", "convergent_learning", "match_units"]

_UNITS_PER_CLUSTER = 5  # by default, so that a cluster can have a few units of each network
_MIN_EXAMPLES = 4  # for predictions: each half needs two examples for a variance
_MAX_NAMED_UNITS = 10  # so that a printed result stays short


@dataclasses.dataclass(frozen=True, eq=False)
class UnitMatch(Outcome, Citable):
    """How the units of two layers correspond. Everything but the correlations is computed when it is asked for.

    **Fields:**
    - `correlation`: of each unit of the first layer with each of the second. It is 0 where one is constant.
    - `dead`: the indices of the constant units of both layers.
    - `signed`: whether partners are chosen by their correlation, and not by its absolute value.
    - `untrained`: the same for the networks before training, if they were given.
    """

    correlation: Float[np.ndarray, "p q"]
    dead: tuple[Int[np.ndarray, " a"], Int[np.ndarray, " b"]]
    signed: bool
    layers: tuple[Activations, Activations] = dataclasses.field(repr=False)
    untrained: UnitMatch | None = None

    @property
    def _match_scores(self) -> Float[np.ndarray, "p q"]:
        return self.correlation if self.signed else np.abs(self.correlation)

    @functools.cached_property
    def greedy(self) -> Matching:
        """The best partner of each unit of the first network; some may share it."""
        return match_greedily(self.correlation, self._match_scores)

    @functools.cached_property
    def one_to_one(self) -> Matching:
        """The matching with the largest sum in which no two units share a partner.

        `second[..., match.one_to_one.partners]` has the units of the second network in the order of the first.
        """
        return match_one_to_one(self.correlation, self._match_scores)

    @functools.cached_property
    def reversed(self) -> UnitMatch:
        """The match from the second network to the first. Best partners need not be mutual."""
        return UnitMatch(
            correlation=self.correlation.T,
            dead=(self.dead[1], self.dead[0]),
            signed=self.signed,
            layers=(self.layers[1], self.layers[0]),
            untrained=None if self.untrained is None else self.untrained.reversed,
        )

    @functools.cached_property
    def shuffled(self) -> UnitMatch:
        """The control: the second network sees the examples in another order.

        What is left is chance, and for images what a position alone explains.
        """
        first, second = self.layers
        return _build_unit_match(
            first, second.select_examples(_make_fixed_permutation(first.num_examples)), self.signed
        )

    @functools.cached_property
    def _joint_covariance(self) -> Covariance:
        return compute_joint_covariance(*self.layers)

    @functools.cached_property
    def within(self) -> tuple[Matching, Matching]:
        """For each unit of both networks, the most similar other unit of its own network."""

        def match_within(units: slice) -> Matching:
            correlation = self._joint_covariance.correlation[units, units].copy()
            np.fill_diagonal(correlation, 0)
            scores = correlation if self.signed else np.abs(correlation)
            return match_greedily(correlation, np.where(np.eye(len(scores)), -np.inf, scores))

        first_count = self.layers[0].num_units
        return match_within(slice(None, first_count)), match_within(slice(first_count, None))

    def predict(self, penalties: Sequence[float] = (0.0, 0.01, 0.03, 0.1, 0.3)) -> SparsePrediction:
        """Predict each unit of the second network from few units of the first, by a lasso with each penalty λ.

        The predictions are fitted to a random half of the examples, and judged on the other half.

        **Raises:** `InputError` if a penalty is negative or not a number, or if there are fewer than 4 examples.
        """
        if isinstance(penalties, str) or not np.iterable(penalties) or len(penalties) == 0:
            raise InputError("penalties", got=repr(penalties), expected="a sequence of numbers of at least 0")
        for penalty in penalties:
            check_nonnegative("penalties", penalty)
        first, second = self.layers
        if first.num_examples < _MIN_EXAMPLES:
            raise InputError(
                "examples", got=first.num_examples, expected=f"at least {_MIN_EXAMPLES}, of which one half is fitted"
            )

        # The lasso needs only the covariances of all units of both networks, here those of the training half.
        training_examples = _make_fixed_permutation(first.num_examples)[: first.num_examples // 2]
        training_covariance = compute_joint_covariance(
            first.select_examples(training_examples), second.select_examples(training_examples)
        )
        training_fraction = len(training_examples) / first.num_examples

        # The baseline predicts each unit of the second network from its one-to-one partner. `reversed` is the match in
        # that direction, and `values` are the partners' correlations c. The relative error is 1 − c².
        partner_error = float(np.mean(1 - self.reversed.one_to_one.values**2))

        return predict_units_by_lasso(
            self._joint_covariance, training_covariance, training_fraction, first.num_units, penalties, partner_error
        )

    def clusters(self, k: int | None = None) -> UnitClusters:
        """Cluster the units of both networks together into `k` clusters, by default of about five units each.

        The method is spectral clustering by absolute correlation. Constant units are left out, and get the label −1.

        **Raises:** `InputError` for a `k` below 2 or above the number of units that are not constant.
        """
        # The joint covariance has a row and a column for every unit of both networks, those of the first network first.
        # `deviations_of_all_units` is a pair (for the rows, for the columns), whose two items are therefore equal.
        deviations_of_all_units, _ = self._joint_covariance.deviations
        is_varying = deviations_of_all_units > 0
        varying_count = int(np.sum(is_varying))
        if k is None:
            k = max(2, varying_count // _UNITS_PER_CLUSTER)
        check_count("k", k, 2)
        if k > varying_count:
            raise InputError("k", got=k, expected=f"at most the number of units that are not constant, {varying_count}")

        similarity = np.abs(self._joint_covariance.correlation[np.ix_(is_varying, is_varying)])
        labels = np.full(len(is_varying), -1)
        labels[is_varying] = cluster_units(similarity, int(k))

        first_activations, _ = self.layers
        return UnitClusters(first=labels[: first_activations.num_units], second=labels[first_activations.num_units :])

    def hierarchy(self) -> Float[np.ndarray, "m 4"]:
        """Cluster the units of both networks hierarchically, by average linkage of the distance 1 − |correlation|.

        `scipy.cluster.hierarchy.dendrogram` draws it. Units of the second network have the higher numbers.
        """
        from scipy.cluster.hierarchy import linkage

        distances = 1 - np.abs(self._joint_covariance.correlation)
        return linkage(distances[np.triu_indices(len(distances), 1)], "average")

    def mutual_information(self, bins: int = 10) -> Float[np.ndarray, "p q"]:
        """Estimate the mutual information of each pair of units, in nats.

        The values fall into `bins` bins of equal size and one for 0. This takes about bins² times the work of the
        correlations. `scipy.optimize.linear_sum_assignment(information, maximize=True)` matches by it.

        **Raises:** `InputError` for less than 2 bins.
        """
        check_count("bins", bins, 2)
        return estimate_mutual_information(*self.layers, int(bins))

    def __str__(self) -> str:
        """Tabulate the mean correlations of the matchings beside their controls, and name the constant units."""
        first, second = self.layers
        lines = [f"mean correlation of {first.num_units} and {second.num_units} units   best partner   one to one"]
        matches = {
            "first to second": self,
            "second to first": self.reversed,
            "before training": self.untrained,
            "examples shuffled": self.shuffled,
        }
        for name, match in matches.items():
            if match is not None:
                lines.append(f"  {name:<37}{match.greedy.mean:>14.3f}{match.one_to_one.mean:>13.3f}")
        return "\n".join([*lines, *self.warnings])

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("convergent-learning",)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A sentence for each layer with constant units, which lower the mean correlations."""
        lines = []
        for network, dead_units in zip(("first", "second"), self.dead, strict=True):
            names = [str(unit) for unit in dead_units[:_MAX_NAMED_UNITS]]
            if len(dead_units) > _MAX_NAMED_UNITS:
                names.append("…")
            if names:
                lines.append(f"constant units of the {network}, which count as 0: {', '.join(names)}")
        return tuple(lines)


def _make_fixed_permutation(num_examples: int) -> Int[np.ndarray, " n"]:
    return np.random.default_rng(0).permutation(num_examples)


def _build_unit_match(
    first: Activations, second: Activations, signed: bool, untrained: UnitMatch | None = None
) -> UnitMatch:
    moments = compute_cross_covariance(first, second)
    first_deviations, second_deviations = moments.deviations
    dead = (np.flatnonzero(first_deviations == 0), np.flatnonzero(second_deviations == 0))
    return UnitMatch(moments.correlation, dead, signed, (first, second), untrained)


def match_units(
    first: ArrayLike, second: ArrayLike, *, untrained: tuple[ArrayLike, ArrayLike] | None = None, signed: bool = True
) -> UnitMatch:
    """Match the units of two layers by the correlation of their activations on the same examples (Li et al. 2016).

    **Arguments:**
    - `first`, `second`: the activations of the two layers, of shape (examples, units). The numbers of units may differ.
      Convolutional layers have the shape (images, height, width, channels), and each position counts as a sample.
      Equinox puts the channels first, so move them with `np.moveaxis(a, 1, -1)`. PyTorch tensors keep their usual
      shape (images, channels, height, width).
    - `untrained`: the activations of the same two layers before training. They show how well units match by chance.
    - `signed`: if True, units match only by a positive correlation. If False, a negative correlation counts too, which
      suits odd activations such as tanh.

    **Returns:** a `UnitMatch`. Print it for a summary.

    **Raises:** `InputError` for anything but finite real arrays that agree in all axes but the last.
    """
    check_flag("signed", signed)

    # The same match for the networks before training serves as a control.
    untrained_match = None
    if untrained is not None:
        if not isinstance(untrained, tuple | list) or len(untrained) != 2:
            raise InputError(
                "untrained", got=trees.describe_array(untrained), expected="a pair of arrays, one for each network"
            )
        untrained_match = match_units(*untrained, signed=signed)

    # Both layers must have the same examples and positions. Only the last axis, that of the units, may differ.
    first = move_channels_last(first)
    second = move_channels_last(second)
    first_layer = as_activations("first", first)
    second_layer = as_activations("second", second)
    if np.shape(first)[:-1] != np.shape(second)[:-1]:
        expected = f"that of first, {np.shape(first)}, up to the last axis"
        raise InputError("second", got=f"shape {np.shape(second)}", expected=expected)
    return _build_unit_match(first_layer, second_layer, signed, untrained_match)


@dataclasses.dataclass(frozen=True, eq=False)
class CommonUnits(Outcome, Citable):
    """The `matches` of the first network with each other one."""

    matches: tuple[UnitMatch, ...]

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("convergent-learning",)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings of all matches."""
        return tuple(f"matches[{i}]: {text}" for i, match in enumerate(self.matches) for text in match.warnings)

    @property
    def found(self) -> Float[np.ndarray, " p"]:
        """For each unit, the correlation with its best partner in the network where that is lowest."""
        return np.min([match.greedy.values for match in self.matches], axis=0)

    def __str__(self) -> str:
        low, middle, high = np.quantile(self.found, [0, 0.5, 1])
        chance = max(match.shuffled.greedy.mean for match in self.matches)
        return (
            f"{len(self.found)} units in {len(self.matches)} other networks: the least correlation with a best partner "
            f"is {middle:.2f} in the middle, from {low:.2f} to {high:.2f}; {chance:.2f} by chance"
        )


def convergent_learning(networks: Sequence[ArrayLike]) -> CommonUnits:
    """Find the units of the first network that the others learn too, by `match_units` with each of them.

    **Arguments:** `networks` — at least two arrays of activations on the same examples.

    **Returns:** a `CommonUnits` with the matches of each unit.

    **Raises:** `InputError` as `match_units`.

    **Example:** The second layer has the first three units of the first in another order, and one unit of its own.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> activations = np.random.default_rng(0).normal(size=(1000, 5))
    >>> first, second = activations[:, :4], activations[:, [2, 0, 1, 4]]
    >>> print(fl.landscape.convergent_learning([first, second]).found > 0.9)
    [ True  True  True False]
    ```
    """
    is_sequence = np.iterable(networks) and not isinstance(networks, str)
    layers = list(networks) if is_sequence else []
    if len(layers) < 2:
        raise InputError("networks", got=trees.describe_array(networks), expected="at least two arrays of activations")
    return CommonUnits(tuple(match_units(layers[0], other) for other in layers[1:]))
