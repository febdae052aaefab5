"""`Findings`: the lowest ends of a search so far, and the counts from which its result says how far to trust it."""

from collections.abc import Callable

import numpy as np

from ...core.results._multistart import Multistart
from ..account import count_work
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.problem import HostProblem
from .ends import End, EndKind, export_ends, restore_ends, value_tolerance

__all__ = ["Findings"]

_TIE_IN_TOLERANCES = 3  # Two descents to one minimum each stop up to about a tolerance above it.


class Findings:
    """What a search has found since the end `first` of its first descent.

    `ends` has the best `max_ends` distinct ends, in order. Those of the same value count as distinct only if
    `is_same_point` says so.
    """

    def __init__(
        self, problem: HostProblem, first: End, max_ends: int, is_same_point: Callable[[np.ndarray, np.ndarray], bool]
    ):
        self._problem = problem
        self.first = first
        self._max_ends = max_ends
        self._is_same_point = is_same_point
        self.ends: list[End] = []
        self._chain_values: list[float] = []
        self._improvements: list[tuple[float, float]] = []  # the work so far, and the new lowest value
        self._num_diverged = 0
        self.num_descents = 0  # after the first
        self.add(first)

    @property
    def best(self) -> End | None:
        """The lowest valid end, if there is one."""
        return self.ends[0] if self.ends and self.ends[0].is_valid else None

    @property
    def tying_value(self) -> float:
        """The highest value that ties with the best end."""
        return np.inf if self.best is None else self._add_tie(self.best.value)

    def _add_tie(self, value: float) -> float:
        return value + _TIE_IN_TOLERANCES * self.tolerance_at(value)

    def tolerance_at(self, value: float) -> float:
        """Return the difference up to which another value counts as the same."""
        first_values = [end.first_value for end in (self.first, *self.ends[:2])]
        return value_tolerance(self._problem, value, np.fmax.reduce(first_values))

    def add(self, end: End, *, may_be_permuted: bool = False) -> None:
        """Note the end of a descent on all rows. If its components `may_be_permuted`, only its value identifies it."""
        if end.kind is EndKind.DIVERGED:
            self._num_diverged += bool(np.isfinite(end.first_value))  # Otherwise the start was outside the domain.
            return
        tie = _TIE_IN_TOLERANCES * self.tolerance_at(end.value)
        tied_ends = (known for known in self.ends if abs(known.value - end.value) <= tie)
        twin = next((known for known in tied_ends if may_be_permuted or self._is_same_point(end.x, known.x)), None)
        if twin is not None:
            is_certified = twin.kind is EndKind.SETTLED and np.array_equal(twin.x, self.first.x)
            if is_certified or (twin.kind, twin.value) <= (end.kind, end.value):
                return
        others = [known for known in self.ends if known is not twin]
        self.ends = sorted([*others, end], key=lambda end: end.rank)[: self._max_ends]
        is_lowest = not self._improvements or end.value < self._improvements[-1][1]
        if end is self.best and is_lowest:
            self._improvements.append((self.count_work(), end.value))

    def count_chain(self, end: End) -> None:
        """Note the last end of an independent chain."""
        if end.is_valid:
            self._chain_values.append(end.value)

    def revise(self, end: End, finished: End) -> None:
        """Correct the counts after the default solver has continued from an `end`."""
        is_same = [end.value <= value <= self._add_tie(end.value) for value in self._chain_values]
        self._chain_values = [value for value, same in zip(self._chain_values, is_same, strict=True) if not same]
        if finished.is_valid:
            self._chain_values += sum(is_same) * [finished.value]
        self._num_diverged += (finished.kind is EndKind.DIVERGED) - (end.kind is EndKind.DIVERGED)
        if end is self.first:
            self.first = finished

    def count_work(self) -> float:
        """Return the work of the call so far, in gradients."""
        return count_work(self._problem, self._problem.count_calls())

    def summarize(self, value: float, num_starts: int) -> Multistart:
        """Return the record of a search of so many starts, whose answer has this `value`."""
        chain_values = np.sort(self._chain_values)
        if len(chain_values) and chain_values[0] > self._add_tie(value):  # The answer is the end of a single descent.
            chain_values = np.append(value, chain_values)
        improvements = [(work, lowest) for work, lowest in self._improvements if self._add_tie(lowest) >= value]
        work, lowest_values = np.transpose([*improvements, (self.count_work(), value)])
        return Multistart(
            first_value=self.first.value if self.first.is_valid else np.nan,
            best_value=value,
            chain_values=chain_values,
            num_reached=int(np.sum(chain_values <= self._add_tie(value))),
            num_diverged=self._num_diverged,
            history={"gradients": work, "value": lowest_values},
            num_starts=num_starts,
            num_descents=self.num_descents,
        )

    def export_state(self) -> NamedArrays:
        """Return the findings for a checkpoint."""
        counts = {
            "chain_values": np.array(self._chain_values),
            "improvements": np.array(self._improvements),
            "diverged": self._num_diverged,
            "descents": self.num_descents,
        }
        return join_sections({"counts": counts, "ends": export_ends(self.ends)})

    def restore_state(self, state: NamedArrays) -> None:
        """Return to an exported state."""
        self._chain_values = state["counts/chain_values"].tolist()
        self._improvements = state["counts/improvements"].tolist()
        self._num_diverged = int(state["counts/diverged"])
        self.num_descents = int(state.get("counts/descents", len(self._chain_values)))  # 0.9.0 did not count them.
        self.ends = restore_ends(extract_section(state, "ends"))
