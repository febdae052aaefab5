"""`TorchConstraint`: a constraint that gets the module or the tensors, as the loss does, and autograd."""

from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.models._missed_terms import contradicts_differences
from ...core.models._torch_private import list_gradient_hooks
from ...core.models.tensors import Module, Tensor, import_torch, is_tensor
from ...core.models.torch_model import TorchModel
from ...core.models.torch_problem import REPEATABILITY_TOLERANCE, TorchProblem
from ...core.objectives.host_functions import Flattener
from ...core.objectives.trial_errors import evaluate_trial
from ...core.running._job import check_interruption
from .differences import Numerical
from .torch_widening import TorchWidening

__all__ = ["TorchConstraint"]


class TorchConstraint(Numerical):
    """The results of `constraint(point)` as one vector, for the points of a `problem` in PyTorch.

    `flattener` converts between the problem's points and the solver's vectors.

    **Raises:** whatever the constraint raises at the initial point, and a `TypeError` if it returns no tensors.
    """

    def __init__(
        self,
        constraint: Callable[[PyTree], PyTree],
        problem: TorchProblem,
        flattener: Flattener,
        lower: np.ndarray,
        upper: np.ndarray,
    ):
        """Wrap a `constraint` for autograd, and call it once to learn its shapes and which parameters it depends on."""
        super().__init__(self._compute_values, lower, upper, jacobian=self._compute_jacobian, product=self._multiply)
        self._constraint = constraint
        self._problem = problem
        self._flattener = flattener

        # `TorchModel` differentiates a scalar loss(module, batch). Here that loss is wᵀc for the constraint's values c,
        # and the weights w are passed as the batch.
        self._model = TorchModel(problem.model.module, self._compute_weighted_sum)
        self._model.uses_full_precision = True
        self._model.ties = problem.model.ties
        if problem.model.narrow is not None:
            widening = TorchWidening()
            self._constraint = widening(constraint)
            self._model = self._model.in_float64(widening)
            self._model.loss_function = self._compute_weighted_sum  # It calls the widened constraint.

        # This record is shared with the objective's model, since some parameters may occur only in the constraint.
        self._model.gradient_layouts = problem.model.gradient_layouts

        with self._model.using_parameters(self._model.x):
            results = self._call(self._model.module)
            arrays = (result.detach().cpu().numpy() for result in results)
            self.shapes = [jax.ShapeDtypeStruct(array.shape, array.dtype) for array in arrays]
            self._reaches_parameters = any(map(self._model.reaches_parameters, results))

        # A result that needs a gradient but does not depend on this module must come from other trainable tensors.
        self.reads_other_parameters = not self._reaches_parameters and any(result.requires_grad for result in results)
        self._size = sum(shape.size for shape in self.shapes)

    def has_right_derivatives(self) -> bool:
        """Return whether autograd agrees with differences, which it does not if a term leaves its graph."""
        is_withheld = self._find_withheld_entries()

        def clip(vector: np.ndarray) -> np.ndarray:
            vector = np.where(is_withheld, self._model.x, vector)
            return self._to_model(np.clip(self._from_model(vector), self.lower, self.upper))

        return self._reaches_parameters and not contradicts_differences(self._model, clip)

    def _find_withheld_entries(self) -> np.ndarray:
        """Mark the entries that a gradient hook or an embedding's `padding_idx` keeps from training."""
        model = self._model
        padded = [part for part in model.module.modules() if getattr(part, "padding_idx", None) is not None]
        padded_ids = {id(parameter) for part in padded for parameter in part.parameters(recurse=False)}
        may_withhold = np.zeros(model.size, bool)
        for layer, parameter in zip(model.layers, model.parameters.values(), strict=True):
            may_withhold[layer.flat_slice] = id(parameter) in padded_ids or bool(list_gradient_hooks(parameter))
        return may_withhold & (model.gradient(model.x, None, seed=0)[1] == 0) if may_withhold.any() else may_withhold

    def is_random(self) -> bool:
        """Return whether the values at the initial point depend on the seed."""
        first, second = (self._model.loss(self._model.x, None, seed) for seed in (0, 1))
        return abs(first - second) > REPEATABILITY_TOLERANCE * abs(first)

    def _call(self, module: Module) -> list[Tensor]:
        results = jax.tree.leaves(self._constraint(self._problem.to_user_point(module)))
        if not results or not all(map(is_tensor, results)):
            raise TypeError("the result is no tensor")
        return results

    def _stack_results(self, module: Module) -> Tensor:
        return import_torch().cat([result.reshape(-1) for result in self._call(module)])

    def _compute_weighted_sum(self, module: Module, weights: np.ndarray | None) -> Tensor:
        """Return weights · results. Without weights they are random, so that no error of one result cancels."""
        results = self._stack_results(module)
        if weights is None:
            weights = np.random.default_rng(0).standard_normal(len(results))
        return results.new_tensor(weights) @ results

    def _to_model(self, x: np.ndarray) -> np.ndarray:
        return self._problem.flatten_point(self._flattener.unflatten(x))

    def _from_model(self, vector: np.ndarray) -> np.ndarray:
        return self._flattener.flatten(self._problem.unflatten_point(vector)).astype(np.float64)

    def _try(self, compute: Callable[[], np.ndarray], *shape: int) -> np.ndarray:
        """Return `compute()`, or NaN after a numerical error. The constraint has worked at the initial point."""
        return evaluate_trial(compute, lambda: np.full(shape, np.nan), is_start=lambda: False)

    def _compute_values(self, x: np.ndarray) -> np.ndarray:
        def compute() -> np.ndarray:
            with self._model.using_parameters(self._to_model(x)):
                return self._stack_results(self._model.module).detach().cpu().numpy()

        return self._try(compute, self._size)

    def _compute_jacobian(self, x: np.ndarray) -> np.ndarray:
        def compute() -> np.ndarray:
            with self._model.using_parameters(self._to_model(x)):
                results = self._stack_results(self._model.module)
                rows = [self._model.flat_gradient_of(result, retain=True) for result in results]
            return np.array(list(map(self._from_model, rows)))

        return self._try(compute, self._size, len(x))

    def pull_back(self, x: np.ndarray, weights: np.ndarray) -> np.ndarray:
        return self._try(lambda: self._from_model(self._model.gradient(self._to_model(x), weights, seed=0)[1]), len(x))

    def _multiply(self, x: np.ndarray, weights: np.ndarray, v: np.ndarray) -> np.ndarray:
        def compute() -> np.ndarray:
            return self._from_model(self._model.product(self._to_model(x), self._to_model(v), weights, seed=0))

        check_interruption()
        return self._try(compute, len(x)) if weights.any() else np.zeros(len(x))
