"""`Bridge`: a function of a PyTorch module as a function in JAX. It means a plain forward and backward pass.

The passes are those of `TorchModel`. A batch of them takes `torch.vmap` only where that has given the same numbers.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Generator, Hashable, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array, ArrayLike, PyTree

from .._threads import restoring
from .._warning_filters import recorded_warnings
from ..arrays._generic_points import perturb
from ._torch_function import Operands, Request, call_from_jax
from ._torch_gradients import compute_gradients, has_node
from ._torch_hooks import observing_members, show_gradients
from ._torch_point import hold_tensors
from ._torch_private import has_backward_hooks, list_gradient_hooks
from ._torch_ties import find_ties
from ._torch_vmap import agree, evaluate_by_vmap, inner_product, replacing_parameters
from .tensors import Module, Tensor, as_array, import_torch, promote_to_float32
from .torch_model import TorchModel, clone_batch
from .torch_random import read_random_state
from .torch_state import without_fused_kernels

_MAX_MEMBERS_IN_TURN = 8  # The set-up of `torch.vmap` takes as long as so many small passes.
_PROBED_MEMBERS = 2  # along each axis of a batch
_ROWS = -1  # the position of the rows that were read, among the arguments of the shortcut


class _Variables(NamedTuple):
    """The `model` of some of a pass's arguments, the `buffer` for their values, and their `slices` by position."""

    model: TorchModel
    buffer: np.ndarray
    slices: dict[int, slice]


class Bridge:
    """Makes `compute(inputs)`, a list of tensors, a JAX function of the inputs and of `module`'s trainable parameters.

    Each pass runs inside the context `set_mode(inputs, seed)`, which may change the module, since that is restored
    afterward. With `read`, the inputs only name data, and `compute` gets `read(inputs)`. A checkpoint's fingerprint of
    the run covers `identity`.
    """

    def __init__(
        self,
        module: Module,
        compute: Callable[[PyTree], list[Tensor]],
        set_mode: Callable[[PyTree, int], contextlib.AbstractContextManager[object]],
        identity: object,
        read: Callable[[PyTree], PyTree] | None = None,
    ):
        torch = import_torch()
        if not any(p.requires_grad for p in module.parameters()):  # A `TorchModel` needs a parameter.
            module = torch.nn.ModuleList([module, hold_tensors([torch.zeros(1, requires_grad=True, device="cpu")])])
        self.model = TorchModel(module, lambda _, compute_scalar: compute_scalar(), argument="x0")
        self.model.refuses_writes = True
        self.model.ties = find_ties(list(self.model.parameters.values()))
        self.may_vectorize = self.model.ties is None and not has_backward_hooks(module)
        self.compute = compute
        self.set_mode = set_mode
        self.read = read
        self.__wrapped__ = identity
        self._variables: dict[Hashable, _Variables] = {}  # by the inputs that are among them
        self._is_vmap_right: dict[Hashable, bool] = {}
        self._lock = threading.RLock()  # XLA may make several calls at once.

        # If a cotangent depends on the values, JAX asks for these and for the gradient in separate calls. The first one
        # leaves its arguments and its results here, so that both share one forward pass.
        self._open_pass: tuple[Hashable, list[Tensor]] | None = None

    def apply(
        self, parameters: list[PyTree], inputs: PyTree, types: Sequence[jax.ShapeDtypeStruct], seed: ArrayLike = 0
    ) -> list[Array]:
        """Return the results, which have these `types`, for arrays of the parameters in the module's order."""
        arrays, signature = jax.tree.flatten((parameters or [self.model.x], inputs, seed))
        request = Request(self, signature, tuple(types))
        return call_from_jax(request, Operands(dict(enumerate(arrays)), [], []))

    def __call__(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Answer a request of the primitive on the host."""
        with self._lock:
            if not request.batch_rank:
                return self._evaluate_plainly(request, operands)
            if self.may_vectorize and math.prod(_find_batch_shape(request, operands)) > _MAX_MEMBERS_IN_TURN:
                # `vmap` refuses much, such as a branch on the data. The plain passes raise a true error again.
                with contextlib.suppress(Exception), recorded_warnings(), import_torch().inference_mode(False):
                    if self._may_use_vmap(request, operands):
                        return self._evaluate_together(request, operands)
            return self._evaluate_in_turn(request, operands)

    def _may_use_vmap(self, request: Request, operands: Operands) -> bool:
        *_, seeds = operands.arguments.values()
        key = request.signature, request.types, request.targets, jax.tree.structure(operands), bool(seeds.any())
        if key not in self._is_vmap_right:
            self._is_vmap_right[key] = False  # for a test that raises an error
            self._is_vmap_right[key] = self._test_vmap(request, operands)
        return self._is_vmap_right[key]

    def _evaluate_in_turn(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Compute a batch by one plain pass for each member. Along an axis of length 1, their results are added."""
        batch_shape = _find_batch_shape(request, operands)
        are_sums = [kind.shape[: request.batch_rank] != batch_shape for kind in request.types]
        totals = [np.zeros(kind.shape, kind.dtype) for kind in request.types]
        arrays, structure = jax.tree.flatten(operands)
        for index in np.ndindex(batch_shape):
            member = structure.unflatten(_select(arrays, index))
            if _is_zero_product(member):
                continue
            results = self._evaluate_plainly(request, member)
            for total, result, is_sum in zip(_select(totals, index), results, are_sums, strict=False):
                if is_sum:
                    total += result.reshape(total.shape).astype(total.dtype, copy=False)
                else:
                    total[...] = result.reshape(total.shape)
        return totals

    def _evaluate_plainly(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Compute one member of a batch. Its arguments are numbered: first the parameters, and then the inputs."""
        arguments = operands.arguments
        parameters, inputs, seed = request.signature.unflatten(arguments.values())

        # The variables are all parameters, and those inputs with respect to which JAX differentiates.
        differentiated = {*request.targets, *request.prepared}.union(*operands.directions)
        varied_inputs = {i: arguments[i] for i in sorted(differentiated) if i >= len(parameters)}
        model, x, slices = self._find_variables(varied_inputs)

        def forward() -> list[Tensor]:
            if self.read:
                return self.compute(self.read(inputs))
            variables = dict(zip(slices, model.parameters.values(), strict=True))
            arrays, structure = jax.tree.flatten(inputs)
            numbered = enumerate(arrays, start=len(parameters))
            tensors = [variables[i].clone() if i in variables else _copy_to_tensor(array) for i, array in numbered]
            return self.compute(structure.unflatten(tensors))

        def repeat() -> None:
            self._open_pass = None  # Another write to a parameter would invalidate its graph.
            forward()

        def identify_pass() -> Hashable:
            others = [array.tobytes() for i, array in arguments.items() if i not in slices]
            return request.signature, id(model), *others

        outputs = None
        if self._open_pass is not None and request.targets and self._open_pass[0] == identify_pass():
            has_same_variables = all((x[part] == arguments[i].ravel()).all() for i, part in slices.items())
            outputs = self._open_pass[1] if has_same_variables else None
        self._open_pass = None  # Two graphs would double the memory.

        np.concatenate([arguments[i].ravel() for i in slices], out=x)
        with model.using_parameters(x, int(seed)), self.set_mode(inputs, int(seed)), model.refusing_writes(repeat):
            u = list(map(_copy_to_tensor, operands.cotangent))
            if operands.directions:
                directions = [_flatten_direction(v, slices, like=x) for v in operands.directions]
                results = _differentiate(model, forward, int(seed), x, directions, u)
            else:
                with import_torch().set_grad_enabled(bool(request.targets or request.prepared)):
                    outputs = outputs or forward()
                results = list(map(as_array, outputs)) if request.num_values or not u else []
                if u:
                    results.append(self._pull_back(model, inner_product(outputs, u)))
                elif request.prepared:
                    self._open_pass = identify_pass(), outputs

        if not request.targets:
            return results
        *values, flat_gradient = results
        return [*values, *(flat_gradient[slices[i]] for i in request.targets)]

    def _find_variables(self, inputs: dict[int, np.ndarray]) -> _Variables:
        """Return the variables that consist of the module's parameters, and then of these inputs."""
        key = tuple((i, array.shape, array.dtype) for i, array in inputs.items())
        if key not in self._variables:
            model = self.model
            with import_torch().inference_mode(False):
                if inputs:
                    leaves = hold_tensors(_copy_to_tensor(array).requires_grad_() for array in inputs.values())
                    model = model.with_module(import_torch().nn.ModuleList([model.module, leaves]))
                buffer = model.make_buffer()
            positions = [*range(len(self.model.parameters)), *inputs]
            slices = {i: layer.flat_slice for i, layer in zip(positions, model.layers, strict=True)}
            self._variables[key] = _Variables(model, buffer, slices)
        return self._variables[key]

    def _pull_back(self, model: TorchModel, scalar: Tensor) -> np.ndarray:
        """Run the backward pass. A subclass may scale the loss in its own way."""
        return model.flat_gradient_of(scalar)

    def _evaluate_together(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Compute a batch by `torch.vmap`. Raise an error if the pass is random or gives NaN, or a hook changes it."""
        model = self.model
        batch_shape = _find_batch_shape(request, operands)
        _, inputs, seeds = request.signature.unflatten(operands.arguments.values())
        tensors = jax.tree.map(_copy_to_tensor, operands)

        def function(arguments: dict[int, PyTree]) -> list[Tensor]:
            parameters, inputs, _ = request.signature.unflatten(arguments[i] for i in operands.arguments)
            pairs = zip(model.parameters.values(), parameters, strict=True)
            with replacing_parameters(model.module, {id(own): tensor.to(own) for own, tensor in pairs}):
                return self.compute(arguments.get(_ROWS, inputs))

        with (
            model.using_parameters(np.full_like(model.x, np.nan)),  # NaN shows a pass that bypasses the replacements.
            observing_members(model.module),  # It precedes the mode, which adds hooks that are not the user's.
            self.set_mode(_select(inputs, (0,) * len(batch_shape)), int(seeds.max())),
            without_fused_kernels(model.module),
        ):
            if self.read:
                tensors.arguments[_ROWS] = self._read_members(self.read, inputs, seeds)
            read_state = bytes if model.is_deterministic else read_random_state
            random_state = read_state()
            results = evaluate_by_vmap(function, request, tensors, batch_shape)
            arrays = list(map(as_array, results))
            if read_state() != random_state or any(np.isnan(array).any() for array in arrays):
                raise RuntimeError("each member of the batch needs its own pass")
            gradients = dict(zip(request.targets, results[request.num_values :], strict=False))
            for position, parameter in enumerate(model.parameters.values()):
                if list_gradient_hooks(parameter) and operands.directions:
                    raise RuntimeError("a hook may change the gradient that is differentiated")
                if position in gradients and list_gradient_hooks(parameter):
                    show_gradients(parameter, gradients[position].to(parameter))
        return [np.broadcast_to(array, kind.shape) for array, kind in zip(arrays, request.types, strict=True)]

    def _read_members(self, read: Callable[[PyTree], PyTree], inputs: PyTree, seeds: np.ndarray) -> PyTree:
        """Read the rows of each member with its own seed, as its plain pass would, and stack them like the batch."""
        shape = np.broadcast_shapes(*(array.shape[: seeds.ndim] for array in jax.tree.leaves((inputs, seeds))))
        rows = []
        for index in np.ndindex(shape):
            member_inputs, seed = _select((inputs, seeds), index)
            with self.model.using_seed(int(seed)):
                rows.append(read(member_inputs))
        return jax.tree.map(lambda *tensors: import_torch().stack(tensors).unflatten(0, shape), *rows)

    def _test_vmap(self, request: Request, operands: Operands) -> bool:
        """Compare the shortcut with the plain passes of a few members, at other weights and along random vectors."""
        generator = np.random.default_rng(0)
        corner = (slice(_PROBED_MEMBERS),) * request.batch_rank
        arguments, *vectors = jax.tree.map(lambda array: array[corner], operands)

        # At the initial weights, a pass that reads the wrong ones would go unnoticed.
        weights = {i: perturb(arguments[i]) for i in range(len(self.model.parameters))}
        random_vectors = jax.tree.map(lambda v: generator.standard_normal(v.shape).astype(v.dtype), vectors)
        probe = Operands(arguments | weights, *random_vectors)

        types = (jax.ShapeDtypeStruct(np.broadcast_to(0, t.shape)[corner].shape, t.dtype) for t in request.types)
        probe_request = request._replace(types=tuple(types))
        with self._repeating_rows():
            actual = self._evaluate_together(probe_request, probe)
            expected = self._evaluate_in_turn(probe_request, probe)

        # The backward passes have shown whether they need 16 bits, for which the shortcut has no loss scale.
        epsilon = max(model.machine_epsilon for model in (self.model, *(v.model for v in self._variables.values())))
        return epsilon <= float(np.finfo(np.float32).eps) and agree(actual, expected, epsilon)

    @contextlib.contextmanager
    def _repeating_rows(self) -> Generator[None]:
        """Run a block in which rows are read only once. No seed reaches a data set that has a generator of its own."""
        read = self.read
        rows_by_indices: dict[bytes, PyTree] = {}

        def read_once(indices: np.ndarray) -> PyTree:
            key = indices.tobytes()
            if read and key not in rows_by_indices:
                rows_by_indices[key] = read(indices)
            return clone_batch(rows_by_indices[key])

        with restoring(lambda: setattr(self, "read", read)):
            self.read = read and read_once
            yield


def _differentiate(
    model: TorchModel,
    forward: Callable[[], list[Tensor]],
    seed: int,
    x: np.ndarray,
    directions: list[np.ndarray],
    u: list[Tensor],
) -> list[np.ndarray]:
    """Return DᵏF(x)[v₁, …, vₖ], or with u a flat gradient. Use differences where autograd has no second derivative."""
    torch = import_torch()
    if u and len(directions) == 1:
        return [model.product(x, directions[0], lambda: inner_product(forward(), u), seed)]

    with model.using_parameters(x, seed), without_fused_kernels(model.module):
        results = [promote_to_float32(result) for result in forward() if result.is_floating_point()]
        if not directions:
            return list(map(as_array, results))

        # Differentiate ⟨weights, F⟩ along each direction. The gradient with respect to the weights is then DᵏF.
        parameters = list(model.parameters.values())
        weights = [w.clone().requires_grad_() for w in u or map(torch.rand_like, results)]
        scalar = inner_product(results, weights)
        with contextlib.suppress(RuntimeError):
            for v in map(model.split_into_tensors, directions):
                gradients = torch.autograd.grad(scalar, parameters, create_graph=True, materialize_grads=True)
                scalar = inner_product((gradient.to_dense() for gradient in gradients), v)

            # The scalar is linear in the weights, unless a custom backward pass has left the graph.
            derivatives = compute_gradients(scalar, weights, retain=True)
            size = inner_product(map(abs, derivatives), map(abs, weights))
            error = abs(inner_product(derivatives, weights) - scalar)
            is_linear = error <= model.machine_epsilon**0.5 * size
            if is_linear and (len(directions) == 1 or not has_node(results, "custom")):
                return [model.flat_gradient_of(scalar)] if u else list(map(as_array, derivatives))

    *others, v = directions
    step = model.choose_difference_step(x, v)
    ahead = _differentiate(model, forward, seed, model.moved(x, step * v), others, u)
    behind = _differentiate(model, forward, seed, model.moved(x, -step * v), others, u)
    return [(first - second) / (2 * step) for first, second in zip(ahead, behind, strict=True)]


def _is_zero_product(operands: Operands) -> bool:
    """Tell whether a higher derivative is contracted with a vector of zeros, so that it needs no pass."""
    vectors = [*(direction.values() for direction in operands.directions), operands.cotangent]
    is_higher_derivative = bool(operands.directions and operands.cotangent)
    return is_higher_derivative and not all(any(map(np.any, vector)) for vector in vectors)


def _flatten_direction(arrays: dict[int, np.ndarray], slices: dict[int, slice], like: np.ndarray) -> np.ndarray:
    """Join the arrays of some variables into a vector of all, which is 0 for the others."""
    direction = np.zeros_like(like)
    for position, array in arrays.items():
        direction[slices[position]] = array.ravel()
    return direction


def _find_batch_shape(request: Request, operands: Operands) -> tuple[int, ...]:
    return np.broadcast_shapes(*{a.shape[: request.batch_rank] for a in jax.tree.leaves((request.types, operands))})


def _select(arrays: PyTree, index: tuple[int, ...]) -> PyTree:
    """Return views of one member of a batch. All members share an axis of length 1."""
    return jax.tree.map(lambda a: a[(*(i % size for i, size in zip(index, a.shape, strict=False)), ...)], arrays)


def _copy_to_tensor(array: np.ndarray) -> Tensor:
    return import_torch().from_numpy(np.array(array))
