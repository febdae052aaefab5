"""The forecasts of a table of series."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

import numpy as np
from numpy.typing import ArrayLike

from ..core.errors import InputError
from ..core.results._outcome import Outcome, escape_unprintable
from ._timeline import index_by_time

if TYPE_CHECKING:
    import pandas as pd

__all__ = ["Forecasts", "forecast_columns"]


class _ColumnForecast(Protocol):
    @property
    def success(self) -> bool: ...
    def median(self) -> ArrayLike: ...
    def to_frame(self, level: float) -> pd.DataFrame: ...


_Forecast = TypeVar("_Forecast", bound=_ColumnForecast)


@dataclasses.dataclass(frozen=True, eq=False)
class Forecasts(Outcome, Mapping[Hashable, _Forecast], Generic[_Forecast]):
    """The `Forecast` of each column of a data frame, by its name."""

    columns: dict[Hashable, _Forecast]

    def __getitem__(self, name: Hashable) -> _Forecast:
        return self.columns[name]

    def __iter__(self) -> Iterator[Hashable]:
        return iter(self.columns)

    def __len__(self) -> int:
        return len(self.columns)

    @property
    def success(self) -> bool:
        """Whether each forecast is a success."""
        return all(forecast.success for forecast in self.values())

    def median(self) -> np.ndarray:
        """Return the medians, of shape (steps, columns)."""
        return np.column_stack([forecast.median() for forecast in self.values()])

    def to_frame(self, level: float = 0.9) -> pd.DataFrame:
        """Return the frames of the forecasts side by side, under the names of their columns."""
        import pandas as pd

        return pd.concat({name: forecast.to_frame(level) for name, forecast in self.items()}, axis=1, sort=True)

    def __str__(self) -> str:
        return "\n\n".join(f"{escape_unprintable(str(name))}\n{forecast}" for name, forecast in self.items())


def forecast_columns(table: pd.DataFrame, forecast: Callable[[pd.Series], _Forecast]) -> Forecasts[_Forecast]:
    """Forecast each column by itself. The columns that give the time serve as the index."""
    if table.empty or not table.columns.is_unique:
        raise InputError("y", got="an empty table, or repeated names", expected="a column with its own name per series")
    forecasts = {}
    for name, column in index_by_time(table).items():
        try:
            forecasts[name] = forecast(column)
        except InputError as error:
            error.add_note(f"This concerns the column {name!r}.")
            raise
    return Forecasts(forecasts)
