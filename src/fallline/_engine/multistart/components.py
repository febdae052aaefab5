"""The exchangeable components of a model, found by testing which permutations of its variables keep the loss.

The tests are few and on numbers. A wrong answer costs only time, since the loss itself judges every move.
"""

import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..problem.problem import HostProblem
from .scattered_components import guess_scattered_components

__all__ = ["Components", "find_components", "index_arrays"]

_MAX_TESTS_PER_LENGTH = 150  # sets of axes: all of up to three axes in a network with three equal hidden layers
_MAX_TESTS = 400  # values in all, which cost about one descent
_MAX_COMPONENT_SIZE = 8  # in a vector that is tried as a matrix; larger components show in the gradient
_PERTURBATION = 0.1  # of a variable's size, so that equal components differ, and the loss stays defined
_SAME_VALUE_IN_EPSILONS = 30  # A permutation changes only the order of sums.


class Components(NamedTuple):
    """A set of k exchangeable components.

    Row i of each of the `tables` has indices of variables of component i. A transition matrix appears in two tables.
    The variables `reset` depend on the components but belong to none, as k − 1 free weights do.
    """

    tables: tuple[np.ndarray, ...]
    reset: np.ndarray

    @property
    def size(self) -> int:
        """The number k of components."""
        return len(self.tables[0])

    def refines(self, other: Components) -> bool:
        """Whether these divide the variables of the `other` more finely, as atoms do beside their three coordinates."""
        variables = np.concatenate([*self.tables, self.reset], axis=None)
        return self.size > other.size and all(np.isin(table, variables).all() for table in other.tables)

    def permute(self, x: np.ndarray, order: np.ndarray) -> np.ndarray:
        """Return the point whose component i is component `order[i]` of `x`."""
        x = x.copy()
        for table in self.tables:
            x[table] = x[table[order]]
        return x


def index_arrays(problem: HostProblem) -> list[np.ndarray]:
    """Return the indices of each of the user's arrays in a flat point, in its shape. A complex array has two."""
    arrays = []
    offset = 0
    for shape, is_complex in zip(problem.flattener.shapes, problem.flattener.is_complex, strict=True):
        for _ in range(1 + is_complex):
            arrays.append(offset + np.arange(np.prod(shape, dtype=int)).reshape(shape))
            offset += arrays[-1].size
    return [array for array in arrays if array.size]


def find_components(problem: HostProblem) -> list[Components]:
    """Return the sets of exchangeable components: one for a mixture, and one for each hidden layer of a network."""
    test = _SymmetryTest(problem)
    sets = _find_along_axes(index_arrays(problem), test)
    if sets:
        # Beside arrays of zeros, other arrays may have no effect, and seem symmetric along any axis.
        everywhere = [components._replace(reset=np.zeros(0, int)) for components in sets]
        sets = list(filter(test.holds_everywhere, everywhere)) or sets
        return [components for components in sets if not any(other.refines(components) for other in sets)]

    for table, reset, symmetric_point in guess_scattered_components(problem):
        components = Components((table,), reset)
        if test.holds_near(symmetric_point, components):
            return [components]
    return list(itertools.islice(filter(test.holds_everywhere, _read_as_matrices(len(problem.lower))), 1))


class _SymmetryTest:
    """Tests whether a permutation of components keeps the objective of a `problem`."""

    def __init__(self, problem: HostProblem):
        self._problem = problem
        self.start = problem.flat_start
        noise = np.random.default_rng(0).uniform(-_PERTURBATION, _PERTURBATION, len(self.start))
        self.generic_point = problem.clip_to_bounds(self.start + noise * np.where(self.start == 0, 1, self.start))
        self._last_value = (b"", np.nan)
        self.count = 0

    def holds_everywhere(self, components: Components) -> bool:
        """Test at a point in which all variables are perturbed."""
        return self.holds_at(self.generic_point, components)

    def holds_near(self, x: np.ndarray, components: Components) -> bool:
        """Test at a point in which the variables to be reset are those of `x`, and all others are perturbed."""
        point = self.generic_point.copy()
        point[components.reset] = x[components.reset]
        return self.holds_at(point, components)

    def holds_at(self, x: np.ndarray, components: Components) -> bool:
        """Test one random cycle of the components at `x`."""
        problem = self._problem
        x = problem.clip_to_bounds(x)
        if self._last_value[0] != x.tobytes():
            self._last_value = x.tobytes(), problem.value_if_allowed(x)
        _, value = self._last_value

        # A component with fixed variables, such as a reference class, cannot change places.
        num_fixed = np.sum([(problem.lower[table] == problem.upper[table]).sum(1) for table in components.tables], 0)
        cycle = np.random.default_rng(0).permutation(np.flatnonzero(num_fixed == num_fixed.min()))
        order = np.arange(components.size)
        order[cycle] = np.roll(cycle, 1)
        permuted = problem.clip_to_bounds(components.permute(x, order))
        if np.array_equal(permuted, x):
            return False

        self.count += 1
        difference = abs(problem.value_if_allowed(permuted) - value)
        return bool(difference <= _SAME_VALUE_IN_EPSILONS * problem.machine_epsilon * abs(value) < np.inf)


def _find_along_axes(arrays: Sequence[np.ndarray], test: _SymmetryTest) -> list[Components]:
    """Among the axes of each length, find the smallest sets whose joint permutation keeps the objective."""
    tables_by_length = collections.defaultdict[int, list[np.ndarray]](list)
    for array in arrays:
        for axis, length in enumerate(array.shape):
            tables_by_length[length].append(np.moveaxis(array, axis, 0).reshape(length, -1))
    tables_by_length.pop(1, None)

    sets = []
    for length, tables in sorted(tables_by_length.items(), key=lambda item: -len(item[1])):
        # A mixture with k − 1 free logits is symmetric only while they equal the last one, which is 0.
        logits = [array.ravel() for array in arrays if length - 1 in array.shape and length not in array.shape]
        reset = np.concatenate([np.zeros(0, int), *logits])
        x = test.start.copy()
        if reset.size and np.ptp(x[reset]) > 0:
            x[reset] = 0
        for table in tables:
            x[table] = test.generic_point[table]

        used = set[int]()
        unused_subsets = filter(used.isdisjoint, _list_subsets(len(tables)))
        for subset in itertools.islice(unused_subsets, max(0, min(_MAX_TESTS_PER_LENGTH, _MAX_TESTS - test.count))):
            components = Components(tuple(tables[i] for i in subset), reset)
            if test.holds_at(x, components):
                sets.append(components)
                used.update(subset)
    return sets


def _list_subsets(count: int) -> Iterator[tuple[int, ...]]:
    """Yield sets of indices below `count` by increasing size, but at most as many of one size as can be tested.

    If not all sets can be tested, the whole set comes early, since all arrays of a mixture have its axis.
    """
    sizes = list(range(1, count + 1))
    if 2**count > _MAX_TESTS_PER_LENGTH:
        sizes.insert(3, sizes.pop())
    for size in sizes:
        yield from itertools.islice(itertools.combinations(range(count), size), _MAX_TESTS_PER_LENGTH)


def _read_as_matrices(n: int) -> Iterator[Components]:
    """Yield the components that a vector has if it holds a matrix, such as the positions of atoms, in either order."""
    for width in range(1, min(_MAX_COMPONENT_SIZE, n // 2) + 1):
        if n % width == 0:
            yield Components((np.arange(n).reshape(-1, width),), np.zeros(0, int))
            yield Components((np.arange(n).reshape(width, -1).T,), np.zeros(0, int))
