"""Find a term of a loss in PyTorch that autograd does not see, because NumPy or SciPy computes it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import numpy as np
from jaxtyping import PyTree

from ..errors import InputError, warn_user
from ..objectives.oracles import Oracles
from ._torch_products import intercept_torch_calls
from .tensors import Module, Tensor
from .torch_model import TorchModel
from .torch_problem import TorchProblem

__all__ = ["choose_derivatives", "contradicts_differences", "find_torch_problem"]

_CONVERSIONS = {"numpy", "__array__", "item", "tolist", "__float__"}  # by which numbers leave a tensor
_MAX_DIFFERENCED_SIZE = 1000  # parameters, each of which costs four evaluations in every gradient
_OFFSET = 0.02  # relative, from the start, where the missed term may be flat, as a penalty is at 0
_STEPS = np.array([1, 0.5, 0.25])  # as fractions of the way from the middle of a segment to its ends
_MARGIN = 10  # times the error of the differences, by which autograd must disagree with them


class _TorchValues(Oracles):
    """The values of a `source` without its derivatives."""

    source: TorchProblem

    def __init__(self, source: TorchProblem):
        super().__init__(source.functions.value, lower_bound=source.lower_bound)
        self.source = source


def find_torch_problem(problem: object) -> TorchProblem | None:
    """Undo `choose_derivatives`. Return None for a problem that is not in PyTorch."""
    problem = problem.source if isinstance(problem, _TorchValues) else problem
    return problem if isinstance(problem, TorchProblem) else None


def choose_derivatives(problem: TorchProblem, clip: Callable[[PyTree], PyTree], near: PyTree = None) -> Oracles:
    """Return the problem, or its values alone if autograd misses a term `near` a point, by default the start.

    `clip` moves a point within the bounds.
    """
    model = problem.model
    x = None if near is None else problem.flatten_point(near)

    def clip_vector(x: np.ndarray) -> np.ndarray:
        return problem.flatten_point(clip(problem.unflatten_point(x)))

    if type(model) is not TorchModel or not _converts_tensors(model):
        return problem
    if not contradicts_differences(model, clip_vector, x):
        return problem
    if model.size > _MAX_DIFFERENCED_SIZE:
        warn_user("autograd misses a term of the loss, which has too many parameters for finite differences")
        return problem
    return _TorchValues(problem)


def _converts_tensors(model: TorchModel) -> bool:
    """Tell whether the loss takes numbers out of PyTorch. A `detach` alone is the user's choice of a gradient."""
    names = set[str]()

    def record(function: Callable[..., object], args: tuple, kwargs: dict) -> object:
        names.add(getattr(function, "__name__", ""))
        return function(*args, **kwargs)

    def watched_loss(module: Module, batch: None) -> Tensor:
        with intercept_torch_calls(record):
            return model.loss_function(module, batch)

    with contextlib.suppress(InputError), model.using_parameters(model.x):
        model.loss_tensor(None, watched_loss)
    return bool(names & _CONVERSIONS)


def contradicts_differences(
    model: TorchModel, clip: Callable[[np.ndarray], np.ndarray], near: np.ndarray | None = None
) -> bool:
    """Compare the slope on a segment `near` a point with central differences, whose scatter shows their error.

    The point is by default the start. `clip` moves a vector of the model's parameters within the bounds.
    """

    def clip_vector(x: np.ndarray) -> np.ndarray:
        return clip(x.astype(model.dtype)).astype(float)

    # The segment reaches to both sides of the start, so that a bound leaves one, and its middle is not the start.
    start = clip_vector(model.x if near is None else near)
    generator = np.random.default_rng(0)
    offset = _OFFSET * np.where(start == 0, 1, start) * generator.uniform(0.5, 1, model.size)
    first, last = clip_vector(start - offset / 4), clip_vector(start + offset)
    middle = (first + last) / 2
    direction = (last - first) / 2 * generator.choice([-1, 1], model.size)

    def evaluate(step: float) -> float:
        return model.loss(clip_vector(middle + step * direction).astype(model.dtype), batch=None, seed=0)

    try:
        value, gradient = model.gradient(middle.astype(model.dtype), batch=None, seed=0)
        slopes = np.array([(evaluate(step) - evaluate(-step)) / (2 * step) for step in _STEPS])
    except InputError:  # The loss is not defined there.
        return False
    rounding_error = model.machine_epsilon * (abs(value) + np.abs(gradient) @ np.abs(middle)) / _STEPS[-1]
    return bool(abs(slopes[-1] - gradient @ direction) > _MARGIN * (np.ptp(slopes) + rounding_error))
