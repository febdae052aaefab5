"""The 2019 form of PSGD in PyTorch, which preconditions with P = QᵀQ for a Kronecker product Q of two factors.

`fallline.descent.lie_groups` has the formulas. Matrices of one shape are stacked. The factor of a side of length m is
upper triangular, of shape (m, m), or diagonal, of shape (m, 1). A vector is a matrix of one column, and has only a
left factor.
"""

from __future__ import annotations

import random
from collections.abc import Hashable
from typing import TYPE_CHECKING, NamedTuple

from ...core.models.tensors import import_torch
from ...descent.lie_groups import Kronecker
from ...descent.psgd_lie_groups import default_group
from ...parts.torch_optimizers.tensors import (
    Options,
    ParamGroup,
    State,
    hessian_products,
    identity_factor,
    local_gradient,
    matrix_shape,
    split_into_batches,
    state_dtype,
    sum_over_parameters,
)
from .native import optax_leaf_order

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

torch = import_torch()

_KEY_STRIDE = 0x9E3779B1  # 2³² over the golden ratio, which keeps the seeds of small keys far apart


class _CurvatureSample(NamedTuple):
    """The gradient g of one parameter, a random vector v, and its image h, to which the preconditioner is fitted."""

    gradient: Tensor
    vector: Tensor
    image: Tensor


def _factor_names(parameter: Tensor) -> tuple[str, ...]:
    """Return the keys of a parameter's factors in its state."""
    return ("q_left", "q_right") if parameter.ndim > 1 else ("q_left",)


def initial_state(parameter: Tensor, scale: float | None) -> State:
    """Return a parameter's initial state, in which the Kronecker factors multiply to Q = `scale` · I.

    If `scale` is None, Q begins as the identity, and the first step chooses a scale.
    """
    row_count, column_count = matrix_shape(parameter)
    is_matrix = parameter.ndim > 1
    factor_sizes = (row_count, column_count) if is_matrix else (row_count,)

    # A matrix has a left and a right factor, each of the kind "dense" or "diagonal". A vector has one diagonal factor.
    structure = default_group(factor_sizes)
    factor_kinds = (structure.left, structure.right) if isinstance(structure, Kronecker) else ("diagonal",)

    total_scale = 1.0 if scale is None else scale
    scale_per_factor = total_scale ** (1 / len(factor_kinds))

    state: State = {"step": 0}
    for name, kind, size in zip(_factor_names(parameter), factor_kinds, factor_sizes, strict=True):
        is_dense = kind == "dense"
        state[name] = scale_per_factor * identity_factor(size, is_dense, parameter)
    return state


def convert_optax_state(group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
    """Return the state of each parameter from the leaves of `PSGDState`: the count, the key, and then the factors."""
    parameters = group["params"]
    states: list[State] = [{"step": step} for _ in parameters]
    destinations = [(index, name) for index in optax_leaf_order(group) for name in _factor_names(parameters[index])]
    for (index, name), factor in zip(destinations, arrays[2:], strict=True):
        states[index][name] = factor[:, None] if factor.ndim == 1 else factor
    return states


def random_vectors(parameters: list[Tensor], seed: int) -> list[Tensor]:
    """Draw a standard normal tensor like each parameter. PyTorch's global generators are left alone."""
    devices = {parameter.device for parameter in parameters if not parameter.is_meta}
    generators = {device: torch.Generator(device).manual_seed(seed) for device in devices}

    vectors: list[Tensor] = []
    for parameter in parameters:
        vector = torch.randn(parameter.shape, generator=generators.get(parameter.device), device=parameter.device)
        vectors.append(vector.to(state_dtype(parameter)))
    return vectors


def preconditioned_gradients(states: dict[Tensor, State], options: Options) -> list[tuple[list[Tensor], Tensor]]:
    """Update the preconditioners in place, and compute the preconditioned gradients QᵀQ g.

    `states` maps each parameter to its state, which holds the factors of Q. In each step, Q is updated with the
    probability `options["probability"]`. `options["clip"]` bounds the joint norm of all results.

    Parameters of one shape are processed as a batch. Return a pair (parameters, stacked QᵀQ g) for each batch.
    """
    parameters = list(states)

    # The seed depends only on the step and on the user's seed, the option "key". `_KEY_STRIDE` keeps the sequences of
    # different user seeds apart.
    step = max(state["step"] for state in states.values())
    seed = (step + _KEY_STRIDE * options["key"]) % 2**32

    # For each parameter, draw what Q learns from: a random vector v, and a curvature vector such as the Hessian times
    # v. A sample also holds the gradient.
    samples = _draw_samples(parameters, seed, options)
    should_update_q = random.Random(seed).random() < options["probability"]

    def batch_key(parameter: Tensor) -> Hashable:
        """Return what the parameters of a batch must share: the shape, the kinds of Q's factors, and the phase."""
        # A parameter's first step may set the initial scale of Q, so it is batched apart from later steps.
        is_first_step = states[parameter]["step"] == 0
        return matrix_shape(parameter), _factor_names(parameter), is_first_step

    directions: list[tuple[list[Tensor], Tensor]] = []
    for batch in split_into_batches(parameters, key=batch_key):
        directions.append((batch, _precondition_batch(batch, states, samples, options, should_update_q)))
    if options["clip"] is not None:
        _clip_directions(directions, options["clip"])
    return directions


def _draw_samples(parameters: list[Tensor], seed: int, options: Options) -> dict[Tensor, _CurvatureSample]:
    """Draw a random vector v, and form its image: Hv for Newton's curvature, or g + `damping` v for Fisher's."""
    with torch.enable_grad():  # a gradient must keep its graph if it is converted
        gradients = [local_gradient(parameter) for parameter in parameters]
    vectors = random_vectors(parameters, seed)
    if options["curvature"] == "newton":
        images = hessian_products(parameters, gradients, vectors)
    else:
        images = torch._foreach_add(gradients, vectors, alpha=options["damping"])
    return dict(zip(parameters, map(_CurvatureSample, gradients, vectors, images), strict=True))


def _precondition_batch(
    batch: list[Tensor],
    states: dict[Tensor, State],
    samples: dict[Tensor, _CurvatureSample],
    options: Options,
    is_fit_due: bool,
) -> Tensor:
    """Update the factors of Q in `states` for a batch of parameters of one shape, and return the stacked QᵀQ g.

    Q is the Kronecker product of a left and a right factor. A vector parameter has only the left factor.

    Each parameter's sample holds its gradient g, a random vector v, and a curvature vector h, in the field `image`.
    Depending on the optimizer's options, h is the Hessian times v, or g + damping · v. The preconditioner QᵀQ should
    map h back to v. If `is_fit_due`, Q is updated once to come closer to that.
    """
    first = batch[0]

    def stack(tensors: list[Tensor]) -> Tensor:
        """Reshape each tensor to a matrix, and stack these in at least float32."""
        return torch.stack([tensor.reshape(matrix_shape(first)) for tensor in tensors]).to(state_dtype(first))

    gradients = stack([samples[parameter].gradient for parameter in batch])
    random_vectors = stack([samples[parameter].vector for parameter in batch])
    curvature_vectors = stack([samples[parameter].image for parameter in batch])

    factor_state_keys = _factor_names(first)
    factors = [torch.stack([states[parameter][state_key] for parameter in batch]) for state_key in factor_state_keys]

    # Unless the user has chosen the initial scale of Q, the first step sets Q = √(‖v‖/‖h‖) I.
    if options["scale"] is None and states[first]["step"] == 0:
        factors = _set_initial_scale(factors, random_vectors, curvature_vectors)
    if is_fit_due:
        factors = _fit_factors(factors, random_vectors, curvature_vectors, options)

    # Copy the updated factors back into the states.
    for state_key, stacked_factor in zip(factor_state_keys, factors, strict=True):
        destinations = [states[parameter][state_key] for parameter in batch]
        torch._foreach_copy_(destinations, stacked_factor.unbind())

    # A diagonal factor is stored as a column, and is its own transpose.
    transposes = [factor if _is_diagonal(factor) else factor.mT for factor in factors]
    return _multiply_by_factors(transposes, _multiply_by_factors(factors, gradients))


def _clip_directions(directions: list[tuple[list[Tensor], Tensor]], max_norm: float) -> None:
    """Shrink the directions of all batches in place, by one factor, so that their joint norm is at most `max_norm`."""
    squared_norms = [stack.square().sum() for _, stack in directions]
    first_parameters = [batch[0] for batch, _ in directions]
    norm = sum_over_parameters(squared_norms, first_parameters).sqrt()
    shrinkage = (max_norm / norm).clamp(max=1)
    for _, stack in directions:
        stack.mul_(shrinkage.to(stack.device))


def _is_diagonal(factor: Tensor) -> bool:
    return factor.shape[-1] == 1


def _max_entry(matrices: Tensor) -> Tensor:
    return matrices.amax((-2, -1), keepdim=True)


def _diagonal_column(factor: Tensor) -> Tensor:
    return factor if _is_diagonal(factor) else factor.diagonal(dim1=-2, dim2=-1)[..., None]


def _multiply_by_factors(factors: list[Tensor], x: Tensor) -> Tensor:
    """Return Q_left X Q_rightᵀ, or Q_left X if there is only one factor."""
    for factor in factors:
        product = factor * x if _is_diagonal(factor) else factor @ x
        x = product.mT  # the next factor acts on the other side
    return x if len(factors) == 2 else x.mT


def _solve_transposed(factors: list[Tensor], x: Tensor) -> Tensor:
    """Return Q_left⁻ᵀ X Q_right⁻¹, or Q_left⁻ᵀ X if there is only one factor."""
    for factor in factors:
        solution = x / factor if _is_diagonal(factor) else torch.linalg.solve_triangular(factor.mT, x, upper=False)
        x = solution.mT  # the next factor acts on the other side
    return x if len(factors) == 2 else x.mT


def _set_initial_scale(factors: list[Tensor], v: Tensor, h: Tensor) -> list[Tensor]:
    """Scale Q by √(‖v‖/‖h‖), which is the best multiple of the identity for a random vector v and its image h.

    Where h is zero, Q stays as it is.
    """
    v_squared_norm = v.square().sum((-2, -1), keepdim=True)
    h_squared_norm = h.square().sum((-2, -1), keepdim=True)
    safe_h_squared_norm = h_squared_norm.clamp(min=torch.finfo(h.dtype).tiny)
    ratio = torch.where(h_squared_norm > 0, v_squared_norm / safe_h_squared_norm, 1)
    return [ratio ** (0.25 / len(factors)) * factor for factor in factors]


def _fit_factors(factors: list[Tensor], v: Tensor, h: Tensor, options: Options) -> list[Tensor]:
    """Update the Kronecker factors of Q by one gradient step on PSGD's fitting criterion.

        criterion = ‖Qh‖² + ‖Q⁻ᵀv‖²

    `v` is a random vector, and `h` is the Hessian times `v`, or a damped gradient. `factors` holds the left factor, and
    for a matrix parameter also the right factor.
    """
    q_h = _multiply_by_factors(factors, h)
    inverse_q_v = _solve_transposed(factors, v)
    left = _step_factor(factors[0], q_h, inverse_q_v, options)
    if len(factors) == 1:
        return [left]
    right = _step_factor(factors[1], q_h.mT, inverse_q_v.mT, options)

    # Only the product of the factors is determined. Balance their sizes, so that they do not drift apart.
    left_size = _max_entry(_diagonal_column(left))
    right_size = _max_entry(_diagonal_column(right))
    imbalance = (left_size / right_size).sqrt()
    return [left / imbalance, right * imbalance]


def _step_factor(q: Tensor, a: Tensor, b: Tensor, options: Options) -> Tensor:
    """Update a stack of triangular or diagonal factors Q by one gradient step on ‖A‖² + ‖B‖².

        Q ← Q − (step / N) G Q,    G = the upper triangle, or the diagonal, of AAᵀ − BBᵀ

    The arguments are A = Qh and B = Q⁻ᵀv, for a random vector v and its curvature vector h, such as the Hessian times
    v. G is the relative gradient: up to a factor, the gradient with respect to E in the change Q + E Q. The option
    `step` is the step size.

    The option `normalizer` chooses N:
    - "max": the largest entry of |G|.
    - "first": the spectral norm of G, which is first-order information.
    - "second": the spectral norm of AAᵀ + BBᵀ, which measures the curvature.
    """
    if _is_diagonal(q):
        # A diagonal matrix is stored as a column, and its spectral norm is its largest absolute entry.
        a_gram = a.square().sum(-1, keepdim=True)
        b_gram = b.square().sum(-1, keepdim=True)
        relative_gradient = a_gram - b_gram
        update_direction = relative_gradient * q
        gradient_norm = _max_entry(relative_gradient.abs())
        gram_norm = _max_entry(a_gram + b_gram)
    else:
        a_gram = a @ a.mT
        b_gram = b @ b.mT
        relative_gradient = (a_gram - b_gram).triu()
        update_direction = relative_gradient @ q
        gradient_norm = _estimate_spectral_norm(relative_gradient)
        gram_norm = _estimate_spectral_norm(a_gram + b_gram)
    normalizers = {"max": _max_entry(relative_gradient.abs()), "first": gradient_norm, "second": gram_norm}

    # At an exact solution, G is only a rounding error. A lower bound on N keeps that error from being magnified.
    float_info = torch.finfo(q.dtype)
    min_normalizer = (float_info.eps**0.5 * gram_norm).clamp(min=float_info.tiny)
    normalizer = torch.maximum(normalizers[options["normalizer"]], min_normalizer)
    return q - options["step"] / normalizer * update_direction


def _estimate_spectral_norm(matrix: Tensor) -> Tensor:
    """Bound the spectral norm of each matrix of a stack from below, by one power iteration from its longest row."""
    row_norms = torch.linalg.vector_norm(matrix, dim=-1, keepdim=True)
    max_row_norm, index = row_norms.max(-2, keepdim=True)
    longest_row = matrix.gather(-2, index.expand(-1, 1, matrix.shape[-1]))
    unit_row = longest_row / max_row_norm.clamp(min=torch.finfo(matrix.dtype).tiny)
    image_norm = torch.linalg.vector_norm(matrix @ unit_row.mT, dim=-2, keepdim=True)
    return torch.maximum(max_row_norm, image_norm)
