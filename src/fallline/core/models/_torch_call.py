"""A call of `minimize` or `certify` in PyTorch: its problem for the solvers, and their points as tensors again."""

from __future__ import annotations

import contextlib
import dataclasses

import jax
from jaxtyping import PyTree

from ..errors import InputError
from ..objectives.problem import FiniteSum, Objective
from ..objectives.stream import Stream
from ..results.certificate import Certificate
from ._torch_point import export_point, measure_running_statistics
from ._torch_row_mean import build_row_mean, is_mean_of_rows
from ._torch_sampled import bridge_problem
from .tensors import Module, Tensor, import_torch, is_tensor, is_torch_module, map_arrays, without_tensors
from .torch_model import TorchModel, copy_with_parameters
from .torch_problem import TorchProblem
from .torch_state import preserving_module

__all__ = ["TorchCall", "recognize_torch_call"]


@dataclasses.dataclass(frozen=True)
class TorchCall:
    """The user's `objective` of `start`, which is a module or a pytree of tensors, and its `problem` of arrays."""

    objective: Objective
    start: PyTree
    problem: TorchProblem

    def export(self, x: PyTree) -> PyTree:
        """Return a point of the problem as new tensors, or as a copy of the module, on the devices of the start."""
        point = export_point(self.problem.model.module if is_torch_module(self.start) else self.start, x)
        measure_running_statistics(point, lambda args: self.objective.fn(point, *args), [self.objective.args])
        return point

    def export_certificate(self, certificate: Certificate, point: PyTree) -> Certificate:
        """Return the certificate of an exported point. The direction of a module stays a dictionary of arrays."""
        direction = certificate.direction
        if direction is not None and not is_torch_module(point):
            direction = self.export(direction)
        return dataclasses.replace(certificate, x=point, direction=direction)

    def compute_aux(self, point: PyTree) -> PyTree:
        """Return the auxiliary output of the user's function at an exported point, or None if it has none."""
        if not self.objective.has_aux:
            return None
        with preserving_module(point) if is_torch_module(point) else contextlib.nullcontext():
            _, aux = self.objective.fn(point, *self.objective.args)
        return map_arrays(lambda _, array: array.detach() if is_tensor(array) else array, aux)


def recognize_torch_call(
    problem: object, x: PyTree, args: tuple, has_aux: bool, *, copies_module: bool = False, reads_streams: bool = False
) -> TorchCall | None:
    """Return the call of a loss of a module, or of a function that needs tensors. Return None for any other call.

    With `copies_module`, the loss gets a copy, so that it may read the original as an anchor or a teacher.
    With `reads_streams`, the problem may be a `Stream`.
    """
    has_rows = is_mean_of_rows(problem, x) and (reads_streams or not isinstance(problem, Stream))
    if not has_rows and bridge_problem(problem, x) is not None:
        raise InputError("problem", got="a bilevel problem", expected="a solver for it in minimize, such as bo_rep()")

    leaves, structure = jax.tree.flatten(x)
    if any(map(is_torch_module, leaves)) and not is_torch_module(x):
        raise InputError("x0", got="PyTorch modules in a container", expected="one module, such as an nn.ModuleList")
    if not (is_torch_module(x) or (leaves and all(map(is_tensor, leaves)))):
        return None
    if has_rows:
        assert isinstance(problem, FiniteSum | Stream)
        return _call_on_rows(problem, x, has_options=bool(args or has_aux), copies_module=copies_module)
    if isinstance(problem, Objective):
        objective = problem
    elif callable(problem):
        objective = Objective(problem, args, has_aux=has_aux)
    elif is_torch_module(x):
        expected = "a function of the module that returns a scalar tensor, a plain FiniteSum, or a Stream and no solver"
        raise InputError("problem", got=type(problem).__name__, expected=expected)
    else:
        return None

    if not (is_torch_module(x) or _needs_tensors(objective, x)):
        return None
    if objective.tangents is not None or objective.is_likelihood or (objective is problem and (args or has_aux)):
        got = "an Objective of PyTorch with a symmetry, is_likelihood, or args and has_aux outside of it"
        raise InputError("problem", got, expected="none of these, or a function in JAX or NumPy")
    if is_torch_module(x):
        module = copy_with_parameters(x, {}) if copies_module else x
        call = TorchCall(objective, x, TorchProblem(module, objective.value, lower_bound=objective.lower_bound))
        if copies_module:
            _refuse_detached_loss(call.problem.model)
        return call

    def loss(parameters: Module) -> Tensor:
        return objective.value(structure.unflatten(parameters))

    start, holder = _hold_tensors(x)
    return TorchCall(objective, start, TorchProblem(holder, loss, structure, lower_bound=objective.lower_bound))


def _hold_tensors(x: PyTree) -> tuple[PyTree, Module]:
    """Return a copy of a pytree of tensors, and a module whose parameters share the memory of the copy's leaves."""
    if any(leaf.is_complex() for leaf in jax.tree.leaves(x)):
        raise InputError("x0", got="complex tensors", expected="real ones: use torch.view_as_complex in the function")
    start = jax.tree.map(_copy_as_floats, x)
    return start, import_torch().nn.ParameterList(jax.tree.leaves(start))


def _call_on_rows(problem: FiniteSum | Stream, x: PyTree, *, has_options: bool, copies_module: bool) -> TorchCall:
    """Return the call of a mean loss over rows. With `copies_module`, all ranks start from the point of the first."""
    if has_options:
        raise InputError("args", got="args or has_aux", expected=f"neither: {problem.label} has its own data")
    if is_torch_module(x):
        start, structure = x, None
        module = copy_with_parameters(x, {}) if copies_module else x
    else:
        structure = jax.tree.structure(x)
        start, module = _hold_tensors(x)
    mean = build_row_mean(problem, module, structure, may_overwrite=copies_module)
    return TorchCall(Objective(mean.model.run_all_blocks), start, mean)


def _refuse_detached_loss(model: TorchModel) -> None:
    """Raise an `InputError` if autograd leads from the loss to none of the parameters."""
    with model.using_parameters(model.x):
        value = model.loss_tensor(None)
        if not model.reaches_parameters(value):
            got = "a loss that does not depend on the module that it is given"
            raise InputError("problem", got, expected="a function that uses its first argument, and does not detach")


def _copy_as_floats(tensor: Tensor) -> Tensor:
    return 1.0 * tensor.detach()


def _needs_tensors(objective: Objective, x: PyTree) -> bool:
    """Return whether a function computes in PyTorch. Plain arithmetic, which JAX or NumPy can do too, does not."""
    arrays = without_tensors(jax.tree.map(_copy_as_floats, x))

    # Each library refuses the arrays of another in its own way.
    with contextlib.suppress(Exception):
        jax.eval_shape(lambda point: objective.fn(point, *without_tensors(objective.args)), arrays)
        return False
    try:
        value = objective.value(arrays)
    except Exception:
        return True
    if not is_tensor(value):
        return False

    # The function takes arrays and returns a tensor. It needs differences if it cuts the graph to its argument.
    tensors = jax.tree.map(lambda leaf: _copy_as_floats(leaf).requires_grad_(), x)
    with contextlib.suppress(Exception), import_torch().enable_grad():
        import_torch().autograd.grad(objective.value(tensors), jax.tree.leaves(tensors))
        return True
    return False
