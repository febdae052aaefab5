"""A call of `minimize` or `certify` in PyTorch: its problem for the solvers, and their points as tensors again."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Generator, Iterable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ..errors import InputError
from ..objectives._sparse_arguments import with_sparse_tensors
from ..objectives._tensor_meaning import list_tensor_results, needs_tensors
from ..objectives.constraint_forms import list_constraint_functions
from ..objectives.problem import FiniteSum, Objective, find_group
from ..objectives.stream import Stream
from ..results.certificate import Certificate
from ._torch_copy import copy_module
from ._torch_point import export_point, find_first_parameter, hold_tensors, measure_running_statistics
from ._torch_reach import choose_working_point, describe_unreached
from ._torch_recognition import computes_in_pytorch
from ._torch_row_mean import RowMeanModel, build_row_mean, is_mean_of_rows
from ._torch_sampled import HasLevels, compute_first_losses
from .tensors import Module, Tensor, import_torch, is_tensor, is_torch_module, map_arrays
from .torch_model import call_user_function, trainable_parameters
from .torch_problem import TorchProblem
from .torch_random import preserving_random_state
from .torch_state import preserving_module

__all__ = ["TorchCall", "recognize_torch_call"]

_Function = Callable[[PyTree], PyTree]


@dataclasses.dataclass(frozen=True)
class TorchCall:
    """The user's `objective` of `start`, which is a module or a pytree of tensors, and its `problem` of arrays.

    `warnings` are about the parameters that the objective reads.
    """

    objective: Objective
    start: PyTree
    problem: TorchProblem
    warnings: tuple[str, ...] = ()

    def export(self, x: PyTree) -> PyTree:
        """Return a point of the problem as new tensors, or as a copy of the module, on the devices of the start."""
        if not is_torch_module(self.start):
            return export_point(self.start, x)
        model = self.problem.model
        point = export_point(model.module, x)

        def run(args: tuple) -> None:
            self.objective.fn(model.module, *args)

        measure_running_statistics(point, model, self.problem.flatten_point(x), run, [self.objective.args])
        return point

    def collect_warnings(self) -> tuple[str, ...]:
        """Return the `warnings`, and after a run one about the parameters that have had no gradient."""
        model = self.problem.model
        return self.warnings + describe_unreached(model, model.module if is_torch_module(self.start) else self.start)

    def export_certificate(self, certificate: Certificate, point: PyTree) -> Certificate:
        """Return the certificate of an exported point. The direction of a module stays a dictionary of arrays."""
        direction = certificate.direction
        if direction is not None and not is_torch_module(point):
            direction = self.export(direction)
        return dataclasses.replace(certificate, x=point, direction=direction)

    def compute_losses(self, point: PyTree, x: np.ndarray, seeds: Iterable[int]) -> list[float]:
        """Call the user's loss on an exported point with the parameters `x` for each seed, and then restore it."""
        model = self.problem.model

        def compute_loss(argument: PyTree, seed: int) -> float:
            if isinstance(model, RowMeanModel):
                return model.loss_of_point(argument, x, seed)
            with preserving_random_state(seed):
                return float(model.loss_tensor(None, lambda *_: self.objective.value(argument)).detach())

        with self._as_argument(point, x) as argument:
            return [compute_loss(argument, seed) for seed in seeds]

    def compute_aux(self, point: PyTree, x: PyTree) -> PyTree:
        """Return the auxiliary output of the user's function at the exported point `x`, or None if it has none."""
        if not self.objective.has_aux:
            return None
        with self._as_argument(point, self.problem.flatten_point(x)) as argument:
            _, aux = self.objective.fn(argument, *self.objective.args)
        return map_arrays(lambda _, array: array.detach() if is_tensor(array) else array, aux)

    @contextlib.contextmanager
    def _as_argument(self, point: PyTree, x: np.ndarray) -> Generator[PyTree]:
        """Yield an exported point with the parameters `x` for calls of the objective, and restore it afterward.

        An objective that reads the user's own module gets that, with the state of the point, as the user would load it.
        """
        model = self.problem.model
        with model.using_parameters(x), contextlib.ExitStack() as undo:
            if not is_torch_module(point):
                for tensor in jax.tree.leaves(point):  # The loss may differentiate with respect to them.
                    undo.callback(tensor.requires_grad_().requires_grad_, False)
                yield point
            elif model.module in self.start.modules():
                for name, buffer in point.named_buffers():
                    model.module.get_buffer(name).data = buffer.detach().clone()
                yield model.module
            else:
                undo.enter_context(preserving_module(point))
                yield point


def recognize_torch_call(
    problem: object,
    x: PyTree,
    args: tuple,
    has_aux: bool,
    *,
    copies_module: bool = False,
    reads_streams: bool = False,
    constraints: object = None,
) -> TorchCall | None:
    """Return the call of a loss of a module, or of a function that needs tensors. Return None for any other call.

    With `copies_module`, the loss gets a copy, so that it may read the original as an anchor or a teacher. A
    loss that reads the original as its model gets the original, which is restored after each evaluation.
    With `reads_streams`, the problem may be a `Stream`. The `constraints` may need tensors too, and take no `args`.
    """
    has_rows = is_mean_of_rows(problem, x) and (reads_streams or not isinstance(problem, Stream))
    if isinstance(problem, HasLevels) and computes_in_pytorch(problem, x):
        raise InputError("problem", got="a bilevel problem", expected="a solver for it in minimize, such as bo_rep()")

    leaves, structure = jax.tree.flatten(x)
    if any(map(is_torch_module, leaves)) and not is_torch_module(x):
        raise InputError("x0", got="PyTorch modules in a container", expected="one module, such as an nn.ModuleList")
    if not (is_torch_module(x) or (leaves and all(map(is_tensor, leaves)))):
        return None
    functions = list_constraint_functions(constraints)
    if has_rows:
        assert isinstance(problem, FiniteSum | Stream)
        return _call_on_rows(problem, x, functions, has_options=bool(args or has_aux), copies_module=copies_module)
    if isinstance(problem, Objective):
        objective = problem
    elif callable(problem):
        objective = Objective(problem, args, has_aux=has_aux)
    elif is_torch_module(x):
        expected = "a function of the module that returns a scalar tensor, a FiniteSum or a Stream"
        raise InputError("problem", got=type(problem).__name__, expected=expected)
    else:
        return None

    if not (is_torch_module(x) or computes_in_pytorch(objective, x) or any(needs_tensors(c, x) for c in functions)):
        return None
    if objective.tangents is not None or (objective is problem and (args or has_aux)):
        got = "an Objective of PyTorch with a symmetry, or with args and has_aux outside of it"
        raise InputError("problem", got, expected="none of these, or a function in JAX or NumPy")
    objective = with_sparse_tensors(objective, find_first_parameter)
    start, module, warnings = _choose_module(x, objective.value, functions, copies_module=copies_module)
    if is_torch_module(x):
        torch_problem = TorchProblem(module, objective.value, lower_bound=objective.lower_bound)
        torch_problem.model.refuses_writes = copies_module
        if copies_module:
            torch_problem.model.refuse_detached_loss("problem", batch=None)
        return TorchCall(objective, x, torch_problem, warnings)

    def loss(parameters: Module) -> Tensor:
        return objective.value(structure.unflatten(parameters))

    torch_problem = TorchProblem(module, loss, structure, lower_bound=objective.lower_bound)
    return TorchCall(objective, start, torch_problem, warnings)


def _choose_module(
    x: PyTree, loss: _Function, constraints: Sequence[_Function], *, copies_module: bool
) -> tuple[PyTree, Module, tuple[str, ...]]:
    """Return the start with tensors as floats, the module in which its `loss` is evaluated, and warnings about that."""
    torch = import_torch()

    def penalized(point: PyTree) -> Tensor:
        results = [result for constraint in constraints for result in list_tensor_results(constraint, point)]
        return sum((result.square().sum() for result in results), loss(point))

    if is_torch_module(x):
        if not copies_module:
            return x, x, ()
        original = x.module if isinstance(x, torch.nn.parallel.DistributedDataParallel) else x
        trainable_parameters(original, "module")  # It refuses lazy and sharded ones, before they are copied.
        with torch.inference_mode(False):
            duplicate = copy_module(original)
        module, warnings = choose_working_point(original, duplicate, penalized)
        return x, module, warnings

    if any(leaf.is_complex() for leaf in jax.tree.leaves(x)):
        raise InputError("x0", got="complex tensors", expected="real ones: use torch.view_as_complex in the function")
    with torch.inference_mode(False):
        start = jax.tree.map(_copy_as_floats, x)
        duplicate = jax.tree.map(torch.nn.Parameter, start)
    tensors, warnings = choose_working_point(x, duplicate, penalized)
    return start, hold_tensors(jax.tree.leaves(tensors)), warnings


def _call_on_rows(
    problem: FiniteSum | Stream, x: PyTree, constraints: Sequence[_Function], *, has_options: bool, copies_module: bool
) -> TorchCall:
    """Return the call of a mean loss over rows. With `copies_module`, all ranks start from the point of the first."""
    if has_options:
        raise InputError("args", got="args or has_aux", expected=f"neither: {problem.label} has its own data")

    errors: list[InputError] = []

    def first_losses(point: PyTree) -> Tensor:
        try:
            return call_user_function("loss", compute_first_losses, [problem, point], "x0 and a batch of its data")
        except InputError as error:
            errors.append(error)
            raise

    start, module, warnings = _choose_module(x, first_losses, constraints, copies_module=copies_module)
    if errors and isinstance(problem, FiniteSum) and find_group(problem) and problem.size:
        raise errors[0]  # This rank has not learned what the loss reads, and might choose unlike the others.
    originals = trainable_parameters(x, "x0").values() if is_torch_module(x) else jax.tree.leaves(x)
    is_copy = {p.data_ptr() for p in originals}.isdisjoint(p.data_ptr() for p in module.parameters() if p.requires_grad)
    structure = None if is_torch_module(x) else jax.tree.structure(x)
    mean = build_row_mean(problem, module, structure, may_overwrite=copies_module and is_copy)
    mean.model.refuses_writes = copies_module
    return TorchCall(Objective(mean.model.run_all_blocks), start, mean, warnings)


def _copy_as_floats(tensor: Tensor) -> Tensor:
    return 1.0 * tensor.detach()
