"""Convert what SciPy's functions take: points, bounds, functions with further arguments, and callbacks."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from scipy.optimize import Bounds, OptimizeResult

from ..._global.meter import CallsExhausted
from ...core.arrays import inputs
from ...core.arrays.inputs import detached
from ...core.errors import InputError
from ...core.results.solution import Solution

__all__ = ["Callback", "CallsExhausted", "Counted", "Products", "message", "split_bounds", "vector"]


def vector(argument: str, x: ArrayLike) -> np.ndarray:
    """Copy a point into a new float64 vector. An error names the `argument`."""
    return inputs.as_float64(argument, np.atleast_1d(detached(x)), "a vector of real numbers", ndim=1)


def split_bounds(bounds: Any, n: int) -> tuple[np.ndarray, np.ndarray]:
    """Convert the `bounds` of SciPy's `minimize` to vectors of lower and upper bounds for `n` variables.

    A missing bound becomes infinite. Raise `InputError` for malformed bounds, and for any that no finite number
    satisfies.
    """
    try:
        limits = _bounds_as_rows(bounds, n)
    except TypeError, ValueError:
        raise InputError(
            "bounds", got=repr(bounds), expected=f"Bounds, or {n} pairs (min, max), one for each variable"
        ) from None

    # `limits` has the lower bounds in its first row and the upper ones in its second, with NaN for a missing one.
    lower, upper = np.where(np.isnan(limits), [[-np.inf], [np.inf]], limits)

    is_empty = (lower > upper) | (lower == np.inf) | (upper == -np.inf)
    if is_empty.any():
        i = int(np.argmax(is_empty))
        scipy_message = "An upper bound is less than the corresponding lower bound."  # programs match this text
        expected = f"a lower bound that is at most the upper bound. {scipy_message}"
        raise InputError("bounds", got=f"{lower[i]:g}, {upper[i]:g} at variable {i}", expected=expected)
    return lower, upper


def _bounds_as_rows(bounds: Any, n: int) -> np.ndarray:
    """Return the lower and upper bounds as an array of shape (2, n), with NaN for a missing one.

    `bounds` is None, a `Bounds`, or pairs: one for all variables, or one for each.
    """
    if isinstance(bounds, Bounds):
        return np.array([np.broadcast_to(np.asarray(side, float), n) for side in (bounds.lb, bounds.ub)])

    pairs = [] if bounds is None else list(bounds)
    if not pairs:
        return np.full((2, n), np.nan)
    numbers = [[np.nan if bound is None else np.asarray(bound, float).item() for bound in pair] for pair in pairs]
    return np.broadcast_to(np.array(numbers), (n, 2)).T


def message(solution: Solution) -> str:
    """Write the `message` of SciPy's result: how the run has ended, at what kind of point, and any warnings."""
    parts = [f"{solution.status.name} at step {int(solution.steps)}"]
    if solution.certificate:
        parts.append(f"{solution.certificate.verdict}: {solution.certificate.reason}")
    return "; ".join([*parts, *solution.warnings])


class Counted:
    """A function of the user's with its further arguments, and the number of its calls, which has a `limit`.

    A `function` of None stands for one that the user has not given.
    It can be pickled if the function can, as SciPy's option `workers` requires.
    """

    limit: float = np.inf
    _first: ArrayLike | tuple[ArrayLike, ArrayLike] = np.nan

    def __init__(self, function: Any, args: tuple, shaped: Callable[[ArrayLike], np.ndarray] | None = None):
        self.function = function
        self.args = args
        self.convert_answer = shaped
        self.calls = 0

    def __call__(self, *points: np.ndarray) -> Any:
        self.count()
        answer = self.function(*points, *self.args)
        if self.convert_answer is not None:
            answer = self.convert_answer(answer)
        if self.calls == 1:
            self._first = answer
        return answer

    @property
    def first_value(self) -> float:
        """The value of an objective at its first call."""
        value = self._first[0] if isinstance(self._first, tuple | list) else self._first  # it may come with a gradient
        return float(np.squeeze(value))

    def count(self) -> None:
        """Count a call that is about to be made, or raise `CallsExhausted` at the limit."""
        if self.calls >= self.limit:
            raise CallsExhausted
        self.calls += 1

    @property
    def __name__(self) -> str:
        owner = getattr(self.function, "__self__", self.function)
        function = getattr(owner, "fun", self.function)  # SciPy wraps it where it returns value and gradient
        return getattr(function, "__name__", type(function).__name__)


class Products(Counted):
    """Products with the matrix that a function returns. The last matrix is kept for further ones."""

    cached_point: np.ndarray | None = None
    cached_matrix: Any = None

    def matrix(self, x: np.ndarray) -> Any:
        """The matrix at a point."""
        is_cached = self.cached_point is not None and np.array_equal(self.cached_point, x)
        if not is_cached:
            matrix = super().__call__(x.copy())
            is_matrix_like = hasattr(matrix, "dot") and np.ndim(matrix) != 1  # also sparse matrices and operators
            self.cached_matrix = matrix if is_matrix_like else np.atleast_2d(matrix)
            self.cached_point = x
        return self.cached_matrix

    def __call__(self, *points: np.ndarray) -> Any:
        x, direction = points[:2]
        return np.asarray(self.matrix(x).dot(direction)).ravel()


class Callback:
    """The user's callback, in any of SciPy's forms, as the solver calls it after each step.

    `fields(x, value)` makes the intermediate result. The form `callback(x, result)` is that of trust-constr, where a
    true answer ends the run too.
    """

    def __init__(
        self, callback: Callable[..., Any], fields: Callable[[np.ndarray, float], dict[str, Any]], *, takes_both: bool
    ):
        if not callable(callback):
            raise InputError("callback", got=repr(callback), expected="a function, or None")
        try:
            parameter_names = set(inspect.signature(callback).parameters)
        except TypeError, ValueError:  # a built-in function
            parameter_names = set()
        self.callback = callback
        self.fields = fields
        self.steps = 0
        self.takes_result = parameter_names == {"intermediate_result"}
        self.takes_both = takes_both

    def __call__(self, x: np.ndarray, value: float, state: OptimizeResult | None = None) -> bool:
        """Call the user's callback after a step to `x`, and return whether the callback ends the run.

        SciPy accepts three forms of callback, and each form can end the run by raising `StopIteration`:
        - `callback(x)`, the default.
        - `callback(intermediate_result)`, if `self.takes_result`.
        - trust-constr's `callback(x, result)`, if `self.takes_both`.

        `value` is the objective at `x`. `state` is the intermediate result of SciPy's own method, if that is running.
        """
        self.steps += 1
        takes_only_point = not (self.takes_result or self.takes_both)
        try:
            if takes_only_point:
                self.callback(x)
                return False

            # Some of SciPy's methods supply no value, and then the fields must be computed here.
            fields = state if state is not None and "fun" in state else self.fields(x, value)
            result = OptimizeResult(fields, x=x, nit=self.steps, niter=self.steps)
            answer = self.callback(intermediate_result=result) if self.takes_result else self.callback(x, result)
        except StopIteration:
            return True

        # A callback of trust-constr can also end the run by returning True.
        has_returned_true = isinstance(answer, bool | np.bool_) and bool(answer)
        return self.takes_both and has_returned_true
