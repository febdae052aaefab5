"""The solvers of a race, and the grids of settings from which it chooses."""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np

from ..core.algorithms.solver import Solver, label_solvers
from ..core.errors import InputError
from ._race_models import Parameters
from ._race_optimizer import TorchFactory, TorchSolver, is_torch_factory

Entry = Solver | TorchFactory


def expand_solvers(
    entries: Mapping[str, Entry | Sequence[Entry]], get_parameters: Callable[[], Parameters]
) -> dict[str, dict[str, Solver]]:
    """Return for each entry its solvers by name. Those of a list are named after the settings in which they differ."""
    if not isinstance(entries, Mapping):
        raise InputError("solvers", got=type(entries).__name__, expected="a dictionary of solvers by name")
    if not entries:
        raise InputError("solvers", got="none", expected="at least one solver")

    grids = {}
    for name, entry in entries.items():
        if not isinstance(name, str):
            raise InputError("solvers", got=f"the name {name!r}", expected="names as text")
        if isinstance(entry, list | tuple) and entry and not hasattr(entry, "update"):  # Optax's rules are tuples.
            solvers = [_as_solver(name, candidate, get_parameters) for candidate in entry]
            grids[name] = {f"{name}, {label}": s for label, s in zip(_label_distinctly(solvers), solvers, strict=True)}
        else:
            grids[name] = {name: _as_solver(name, entry, get_parameters)}
    return grids


def _as_solver(name: str, entry: object, get_parameters: Callable[[], Parameters]) -> Solver:
    if isinstance(entry, Solver):
        return entry
    if is_torch_factory(entry):
        return TorchSolver(entry, get_parameters())
    expected = (
        "a fallline solver; wrap Optax ones in optimizer(...), "
        "and give those of PyTorch as functools.partial(torch.optim.Adam, lr=...)"
    )
    raise InputError(f"solvers[{name!r}]", got=type(entry).__name__, expected=expected)


def _label_distinctly(solvers: Sequence[Solver]) -> Sequence[str]:
    """Label solvers by their differing arrays, or else by all their differing numbers, or else by their positions."""
    axes = _find_axes(solvers)
    by_numbers = [", ".join(f"{name} {values[i]:g}" for name, values in axes.items()) for i in range(len(solvers))]
    by_position = [str(i) for i in range(len(solvers))]
    choices = (label_solvers(solvers), by_numbers, by_position)
    return next(labels for labels in choices if len(set(labels)) == len(solvers))


def _find_axes(solvers: Sequence[Solver]) -> dict[str, list[float]]:
    """Return the numeric settings that all solvers have and in which they differ, with the value of each solver."""
    settings = [dict(_list_numbers(solver, ())) for solver in solvers]
    shared = {path: [s[path] for s in settings] for path in settings[0] if all(path in s for s in settings)}
    axes: dict[str, list[float]] = {}
    for path, values in shared.items():
        name = path[-1]

        # The rates of several groups of parameters are one axis if they are multiples of one rate.
        if len(set(values)) > 1 and not (name in axes and _are_proportional(axes[name], values)):
            axes[f"{name} of {path[-2]}" if name in axes and len(path) > 1 else name] = values
    return axes


def _are_proportional(first: Sequence[float], second: Sequence[float]) -> bool:
    products = np.outer(first, second)
    return np.allclose(products, products.T, atol=0)


def _list_numbers(setting: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], float]]:
    """Yield the numbers in a solver with their paths, including those in static fields."""
    setting = getattr(setting, "tolist", lambda: setting)() if getattr(setting, "ndim", None) == 0 else setting
    if isinstance(setting, numbers.Real) and not isinstance(setting, bool):
        yield path, float(setting)
    elif isinstance(setting, Mapping):
        for name, part in setting.items():
            yield from _list_numbers(part, (*path, str(name)))
    elif dataclasses.is_dataclass(setting) and not isinstance(setting, type):
        yield from _list_numbers(getattr(setting, "__dict__", {}), path)


def describe_edges(method: str, grid: Mapping[str, Solver], winner: str) -> Iterator[str]:
    """Yield a warning for each setting in which the winner is at an end of its grid. Nothing lies beyond 0."""
    for setting, values in _find_axes(list(grid.values())).items():
        best = values[list(grid).index(winner)]
        if best != 0 and best in (min(values), max(values)):
            direction = "smaller" if best == min(values) else "larger"
            yield f"the best {setting} of {method}, {best:g}, is at the edge of its grid; add {direction} values"
