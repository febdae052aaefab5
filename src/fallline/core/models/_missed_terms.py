"""Find a term of a loss in PyTorch that autograd does not see, because NumPy or SciPy computes it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import numpy as np

from ..errors import InputError, warn_user
from ..objectives.oracles import Oracles
from .tensors import Module, Tensor, import_torch
from .torch_model import TorchModel
from .torch_problem import TorchProblem

__all__ = ["choose_derivatives"]

_CONVERSIONS = {"numpy", "__array__", "item", "tolist", "__float__"}  # by which numbers leave a tensor
_MAX_DIFFERENCED_SIZE = 1000  # parameters, each of which costs four evaluations in every gradient
_OFFSET = 0.01  # relative, from the start, where the missed term may be flat, as a penalty is at 0
_STEP_FACTORS = (1, 0.5, 0.25)
_MARGIN = 10  # times the error of the differences, by which autograd must disagree with them


def choose_derivatives(problem: TorchProblem) -> Oracles:
    """Return the problem, or its values alone if autograd misses a term, so that it gets finite differences."""
    model = problem.model
    if type(model) is not TorchModel or not _converts_tensors(model) or not _contradicts_differences(model):
        return problem
    if model.size > _MAX_DIFFERENCED_SIZE:
        warn_user("autograd misses a term of the loss, which has too many parameters for finite differences")
        return problem
    return Oracles(problem.functions.value, lower_bound=problem.lower_bound)


def _converts_tensors(model: TorchModel) -> bool:
    """Tell whether the loss takes numbers out of PyTorch. A `detach` alone is the user's choice of a gradient."""
    names = set[str]()

    class Watch(import_torch().overrides.TorchFunctionMode):
        def __torch_function__(
            self, function: Callable[..., object], types: object, args: tuple = (), kwargs: dict | None = None
        ) -> object:
            names.add(getattr(function, "__name__", ""))
            return function(*args, **(kwargs or {}))

    def watched_loss(module: Module, batch: None) -> Tensor:
        with Watch():
            return model.loss_function(module, batch)

    with contextlib.suppress(InputError), model.using_parameters(model.x):
        model.loss_tensor(None, watched_loss)
    return bool(names & _CONVERSIONS)


def _contradicts_differences(model: TorchModel) -> bool:
    """Compare one slope near the start with central differences. Their scatter shows the error from any kinks."""
    generator = np.random.default_rng(0)
    scales = np.where(model.x == 0, 1, np.abs(model.x))
    x = model.x + _OFFSET * scales * generator.uniform(0.5, 1, model.size)
    direction = scales * generator.uniform(-1, 1, model.size)
    steps = min(model.machine_epsilon ** (1 / 3), _OFFSET / 2) * np.array(_STEP_FACTORS)

    def evaluate(step: float) -> float:
        return model.loss((x + step * direction).astype(model.dtype), batch=None, seed=0)

    try:
        value, gradient = model.gradient(x.astype(model.dtype), batch=None, seed=0)
        slopes = np.array([(evaluate(step) - evaluate(-step)) / (2 * step) for step in steps])
    except InputError:  # The loss is not defined there.
        return False
    rounding_error = model.machine_epsilon * (abs(value) + np.abs(gradient) @ np.abs(x)) / steps[-1]
    return bool(abs(slopes[-1] - gradient @ direction) > _MARGIN * (np.ptp(slopes) + rounding_error))
