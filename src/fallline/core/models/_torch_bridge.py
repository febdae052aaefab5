"""`Bridge`: a function of a PyTorch module as a function in JAX. It means a plain forward and backward pass.

The passes are those of `TorchModel`. A batch of them takes `torch.vmap` only where that has given the same numbers.
The same holds for the translation of a small module, with which a run needs no passes at all.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Hashable, Sequence

import jax
import numpy as np
from jaxtyping import Array, ArrayLike, PyTree

from .._warning_filters import recorded_warnings
from ..arrays._generic_points import perturb
from ._torch_compiled import apply_translation
from ._torch_function import TORCH_CALL_LOCK, Operands, Request, call_from_jax
from ._torch_gradients import compute_gradients, has_node
from ._torch_hooks import observing_members, show_gradients
from ._torch_point import hold_tensors
from ._torch_private import has_backward_hooks, list_gradient_hooks
from ._torch_ties import find_ties
from ._torch_vmap import agree, evaluate_by_vmap, inner_product, replacing_parameters
from .tensors import Module, Tensor, as_array, import_torch, promote_to_float32
from .torch_model import TorchModel
from .torch_state import read_random_state, without_fused_kernels

_PROBED_MEMBERS = 2  # along each axis of a batch
_ROWS = -1  # the position of the rows that were read, among the arguments of the shortcut


class Bridge:
    """Makes `compute(inputs)`, a list of tensors, a JAX function of the inputs and of `module`'s trainable parameters.

    Each pass runs inside the context `set_mode(inputs, seed)`, and leaves the module as it was. With `read`, the inputs
    only name data, and `compute` gets `read(inputs)`. If those are `num_rows` rows in memory, a translation may copy
    them. A checkpoint's fingerprint of the run covers `identity`.
    """

    def __init__(
        self,
        module: Module,
        compute: Callable[[PyTree], list[Tensor]],
        set_mode: Callable[[PyTree, int], contextlib.AbstractContextManager[object]],
        identity: object,
        read: Callable[[PyTree], PyTree] | None = None,
        num_rows: int | None = None,
    ):
        torch = import_torch()
        if not any(p.requires_grad for p in module.parameters()):  # A `TorchModel` needs a parameter.
            module = torch.nn.ModuleList([module, hold_tensors([torch.zeros(1, requires_grad=True, device="cpu")])])
        self.model = TorchModel(module, lambda _, compute_scalar: compute_scalar(), argument="x0")
        self.model.ties = find_ties(list(self.model.parameters.values()))
        self.may_vectorize = self.model.ties is None and not has_backward_hooks(module)
        self.may_translate = self.model.ties is None and (read is None or num_rows is not None)
        self.num_rows = num_rows
        self.compute = compute
        self.set_mode = set_mode
        self.read = read
        self.__wrapped__ = identity
        self._models: dict[Hashable, TorchModel] = {}  # whose variables include some of the inputs
        self._is_vmap_right: dict[Hashable, bool] = {}

        # JAX asks for a value and for its gradient in separate calls, which share one forward pass.
        self._last_pass: tuple[list[PyTree], list[Tensor]] = [], []

    def apply(
        self, parameters: list[PyTree], inputs: PyTree, types: Sequence[jax.ShapeDtypeStruct], seed: ArrayLike = 0
    ) -> list[Array]:
        """Return the results, which have these `types`, for arrays of the parameters in the module's order."""
        arrays, signature = jax.tree.flatten((parameters or [self.model.x], inputs, seed))
        request = Request(self, signature, tuple(types))
        translated = apply_translation(request, self, arrays)
        return translated or call_from_jax(request, Operands(dict(enumerate(arrays)), [], []))

    def __call__(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Answer a request of the primitive on the host."""
        is_batch = math.prod(_find_batch_shape(request, operands)) > 1
        with TORCH_CALL_LOCK, import_torch().inference_mode(False):
            if self.may_vectorize and is_batch:
                # `vmap` refuses much, such as a branch on the data. The plain passes raise a true error again.
                with contextlib.suppress(Exception), recorded_warnings():
                    key = request.signature, request.types, request.targets, jax.tree.structure(operands)
                    if key not in self._is_vmap_right:
                        self._is_vmap_right[key] = self._test_vmap(request, operands)
                    if self._is_vmap_right[key]:
                        return self._evaluate_together(request, operands)
            return self._evaluate_in_turn(request, operands)

    def _evaluate_in_turn(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Compute a batch by one plain pass for each member. Along an axis of length 1, their results are added."""
        totals = [np.zeros(kind.shape, kind.dtype) for kind in request.types]
        for index in np.ndindex(_find_batch_shape(request, operands)):
            member = _select(operands, index)
            if _is_zero_product(member):
                continue
            results = self._evaluate_plainly(request, member)
            for total, result in zip(_select(totals, index), results, strict=False):
                total += result.reshape(total.shape).astype(total.dtype, copy=False)
        return totals

    def _evaluate_plainly(self, request: Request, operands: Operands) -> list[np.ndarray]:
        """Compute one member of a batch. Its arguments are numbered: first the parameters, and then the inputs."""
        arguments = operands.arguments
        parameters, inputs, seed = request.signature.unflatten(arguments.values())

        # The variables are all parameters, and those inputs with respect to which JAX differentiates.
        differentiated = {*request.targets, *request.prepared}.union(*operands.directions)
        varied_inputs = {i: arguments[i] for i in sorted(differentiated) if i >= len(parameters)}
        positions = [*range(len(parameters)), *varied_inputs]
        model = self._find_model(varied_inputs)
        variables = dict(zip(positions, model.parameters.values(), strict=True))

        def flatten(arrays: dict[int, np.ndarray]) -> np.ndarray:
            parts = [arrays[i].ravel() if i in arrays else np.zeros(arguments[i].size) for i in positions]
            return np.concatenate(parts, dtype=model.dtype)

        def forward() -> list[Tensor]:
            if self.read:
                return self.compute(self.read(inputs))
            arrays, structure = jax.tree.flatten(inputs)
            numbered = enumerate(arrays, start=len(parameters))
            tensors = [variables[i].clone() if i in variables else _copy_to_tensor(array) for i, array in numbered]
            return self.compute(structure.unflatten(tensors))

        x = flatten(arguments)
        directions = list(map(flatten, operands.directions))
        u = list(map(_copy_to_tensor, operands.cotangent))
        with self.set_mode(inputs, int(seed)):
            if directions:
                results = _differentiate(model, forward, int(seed), x, directions, u)
            else:
                with model.using_parameters(x, int(seed)):
                    key = [request.signature, positions, *arguments.values()]
                    outputs = self._run_or_recall(forward, key, request)
                    results = [self._pull_back(model, inner_product(outputs, u))] if u else [*map(as_array, outputs)]

        if not request.targets:
            return results
        (flat_gradient,) = results
        layouts = dict(zip(positions, model.layers, strict=True))
        return [flat_gradient[layouts[i].flat_slice] for i in request.targets]

    def _find_model(self, inputs: dict[int, np.ndarray]) -> TorchModel:
        """Return the model whose variables are the module's parameters, and then these inputs."""
        key = tuple((i, array.shape, array.dtype) for i, array in inputs.items())
        if inputs and key not in self._models:
            leaves = hold_tensors(_copy_to_tensor(array).requires_grad_() for array in inputs.values())
            holder = import_torch().nn.ModuleList([self.model.module, leaves])
            self._models[key] = TorchModel(holder, self.model.loss_function)
            self._models[key].ties = self.model.ties
        return self._models.get(key, self.model)

    def _run_or_recall(self, forward: Callable[[], list[Tensor]], key: list[PyTree], request: Request) -> list[Tensor]:
        """Return the results of the last forward pass if it had this `key`, and else those of a new one."""
        last_key, results = self._last_pass
        self._last_pass = [], []
        lacks_graph = request.targets and not any(result.requires_grad for result in results)
        if lacks_graph or not results or not all(map(np.array_equal, key, last_key)):
            del results  # Two graphs would double the memory.
            with import_torch().set_grad_enabled(bool(request.targets or request.prepared)):
                results = forward()

        keeps_graph = request.prepared and not request.targets
        self._last_pass = key, results if keeps_graph else [result.detach() for result in results]
        return results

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
            observing_members(model.module),  # It comes first, since a mode adds hooks that are not the user's.
            self.set_mode(_select(inputs, (0,) * len(batch_shape)), int(seeds.max())),
            model.using_parameters(np.full_like(model.x, np.nan)),  # NaN shows a pass that bypasses the replacements.
            without_fused_kernels(model.module),
        ):
            random_state = read_random_state()
            if self.read:
                tensors.arguments[_ROWS] = _read_members(self.read, inputs, request.batch_rank)
            results = evaluate_by_vmap(function, request, tensors, batch_shape)
            if read_random_state() != random_state or any(result.sum().isnan() for result in results):
                raise RuntimeError("each member of the batch needs its own pass")
            gradients = dict(zip(request.targets, results, strict=False))
            for position, parameter in enumerate(model.parameters.values()):
                if list_gradient_hooks(parameter) and operands.directions:
                    raise RuntimeError("a hook may change the gradient that is differentiated")
                if position in gradients:
                    show_gradients(parameter, gradients[position].to(parameter))
        return [np.broadcast_to(as_array(r), kind.shape) for r, kind in zip(results, request.types, strict=True)]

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
        actual = self._evaluate_together(probe_request, probe)
        expected = self._evaluate_in_turn(probe_request, probe)

        # The backward passes have shown whether they need 16 bits, for which the shortcut has no loss scale.
        epsilon = max(model.machine_epsilon for model in (self.model, *self._models.values()))
        return epsilon <= float(np.finfo(np.float32).eps) and agree(actual, expected, epsilon)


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


def _read_members(read: Callable[[PyTree], PyTree], inputs: PyTree, batch_rank: int) -> PyTree:
    """Read the rows of each member of a batch, and stack them along the axes of the batch."""
    shape = np.broadcast_shapes(*(array.shape[:batch_rank] for array in jax.tree.leaves(inputs)))
    rows = [read(_select(inputs, index)) for index in np.ndindex(shape)]
    return jax.tree.map(lambda *tensors: import_torch().stack(tensors).unflatten(0, shape), *rows)


def _find_batch_shape(request: Request, operands: Operands) -> tuple[int, ...]:
    return np.broadcast_shapes(*{a.shape[: request.batch_rank] for a in jax.tree.leaves((request.types, operands))})


def _select(arrays: PyTree, index: tuple[int, ...]) -> PyTree:
    """Return views of one member of a batch. All members share an axis of length 1."""
    return jax.tree.map(lambda a: a[(*(i % size for i, size in zip(index, a.shape, strict=False)), ...)], arrays)


def _copy_to_tensor(array: np.ndarray) -> Tensor:
    return import_torch().from_numpy(np.array(array))
