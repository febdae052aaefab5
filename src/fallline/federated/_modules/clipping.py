"""The clipped gradients of single examples in PyTorch, as `distributed.privacy.clipped_gradient` has them in JAX."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
from collections.abc import Callable, Sequence
from typing import TypeAlias

import jax
from jaxtyping import PyTree

from ...core._warning_filters import recorded_warnings
from ...core.errors import InputError
from ...core.models._torch_gradients import needs_loss_scale, search_loss_scale
from ...core.models.tensors import Tensor, import_torch
from ...core.models.torch_random import preserving_random_state
from ...distributed.privacy import MIN_OUTWARD_DISTANCE

Tensors: TypeAlias = dict[str, Tensor]  # by the name of a parameter

# A block's gradients take 16 MB, and its activations are those of a usual batch. Smaller blocks pay more overhead.
_MAX_BLOCK_ENTRIES = 1 << 22
_MAX_BLOCK_ROWS = 256


def _differentiate_copies(loss: Callable[[Tensors], Tensor], parameters: Tensors) -> Tensors:
    copies = {name: tensor.clone().requires_grad_() for name, tensor in parameters.items()}
    gradients = import_torch().autograd.grad(loss(copies), list(copies.values()), materialize_grads=True)
    return dict(zip(copies, gradients, strict=True))


class GradientClipper:
    """Clips the gradient of `loss(parameters, example)` at the first of the `points` to the norm `radius`.

    With a second point, it clips the difference of the two gradients, after clipping both to `each_radius`.
    `plain_gradient` differentiates the loss of one example where `vmap` fails, or without `may_vectorize`. A layer that
    changes its weights in place must not pass anything through it to the next example.
    """

    def __init__(
        self,
        loss: Callable[[Tensors, PyTree], Tensor],
        points: Sequence[Tensors],
        radius: float,
        each_radius: float,
        plain_gradient: Callable[[Callable[[Tensors], Tensor], Tensors], Tensors] = _differentiate_copies,
        *,
        may_vectorize: bool = True,
    ):
        self._loss = loss
        self._points = points
        self._radius = radius
        self._each_radius = each_radius
        self._plain_gradient = plain_gradient
        self._can_vectorize = may_vectorize
        self._needs_loss_scale: bool | None = None  # unknown until the first loss

    def weighted_sum(self, rows: PyTree, weights: Tensor) -> Tensors:
        """Sum the examples' clipped gradients in float32. Those that are not finite count as in JAX."""
        parameters = self._points[0]
        totals = {name: weights.new_zeros(tensor.numel()) for name, tensor in parameters.items()}
        entries = sum(map(len, totals.values()))
        block_size = min(max(_MAX_BLOCK_ENTRIES // entries, 1), _MAX_BLOCK_ROWS)

        overflowed_weight = 0.0
        for start in range(0, len(weights), block_size):
            block = slice(start, start + block_size)
            block_rows = jax.tree.map(operator.itemgetter(block), rows)
            terms = self._compute_terms(block_rows)
            norms = _row_norms(terms)
            factors = weights[block] * _clipping_factors(norms, self._radius)

            is_finite = norms.isfinite()
            if not is_finite.all():
                overflowed_weight += float(weights[block][~is_finite & _are_rows_finite(block_rows)].sum())
                factors = factors[is_finite]
                terms = {name: matrix[is_finite] for name, matrix in terms.items()}
            for name, matrix in terms.items():
                totals[name] += factors @ matrix

        if overflowed_weight:
            for name, direction in self._find_outward_direction().items():
                totals[name] += overflowed_weight * self._radius * direction
        return {name: total.view(parameters[name].shape) for name, total in totals.items()}

    def losses(self, rows: PyTree) -> Tensor:
        """Compute the examples' losses at the first point, as isolated from each other as their gradients are."""
        torch = import_torch()
        parameters = self._points[0]
        count = len(jax.tree.leaves(rows)[0])
        if self._can_vectorize:
            together = torch.func.vmap(self._loss, (None, 0), randomness="different", chunk_size=_MAX_BLOCK_ROWS)
            # A true error is raised again by the loop.
            falling_back = contextlib.suppress(InputError, RuntimeError)
            with falling_back, torch.no_grad(), recorded_warnings("There is a performance drop"):
                return together(parameters, rows)

        losses = torch.empty(count)

        def record_loss(row: int, point: Tensors) -> Tensor:
            loss = self._loss(point, jax.tree.map(operator.itemgetter(row), rows))
            losses[row] = loss.detach()
            return loss

        for row in range(count):
            with torch.enable_grad():
                self._plain_gradient(functools.partial(record_loss, row), parameters)
        return losses

    def _find_outward_direction(self) -> Tensors:
        """Return the flat parts of the unit vector from the second point, or from 0, to the first. Empty if none."""
        vectors = {name: tensor.detach().float().flatten() for name, tensor in self._points[0].items()}
        for origin in self._points[1:]:
            vectors = {name: vector - origin[name].detach().flatten() for name, vector in vectors.items()}
        distance = math.hypot(*(float(vector.norm()) for vector in vectors.values()))
        has_direction = MIN_OUTWARD_DISTANCE < distance < math.inf
        return {name: vector / distance for name, vector in vectors.items()} if has_direction else {}

    def _compute_terms(self, rows: PyTree) -> Tensors:
        """Compute what is clipped, as matrices with a row for each example: gradients, or their differences."""
        if len(self._points) == 1:
            return self._compute_gradients(self._points[0], rows)

        # Both gradients need the same dropout masks, or their difference would not be small.
        with preserving_random_state(None, [jax.tree.leaves(rows)[0].device]):
            new = _clip_rows(self._compute_gradients(self._points[0], rows), self._each_radius)
        old = _clip_rows(self._compute_gradients(self._points[1], rows), self._each_radius)
        return {name: new[name] - old[name] for name in new}

    def _compute_gradients(self, parameters: Tensors, rows: PyTree) -> Tensors:
        """Compute the examples' gradients. Each has its own loss scale, so that none affects another."""
        gradients = self._differentiate(parameters, rows, 1.0)
        if not self._needs_loss_scale:
            return gradients

        seed = int(import_torch().randint(2**31, ()))  # All scales need the same dropout masks.

        def backward(scale: float) -> list[Tensor]:
            with preserving_random_state(seed):
                return list(self._differentiate(parameters, rows, scale).values())

        return dict(zip(parameters, search_loss_scale(backward, by_row=True), strict=True))

    def _scaled_loss(self, parameters: Tensors, example: PyTree, scale: float) -> Tensor:
        loss = self._loss(parameters, example)
        if self._needs_loss_scale is None:
            self._needs_loss_scale = needs_loss_scale(loss)
        return loss if scale == 1 else scale * loss.float()

    def _differentiate(self, parameters: Tensors, rows: PyTree, scale: float) -> Tensors:
        stacks = self._differentiate_together(parameters, rows, scale)
        stacks = stacks or self._differentiate_in_turn(parameters, rows, scale)
        return {name: stack.reshape(len(stack), -1).float() for name, stack in stacks.items()}

    def _differentiate_together(self, parameters: Tensors, rows: PyTree, scale: float) -> Tensors | None:
        """Stack the examples' gradients by `vmap`. Return None if the loss does not allow that."""
        if not self._can_vectorize:
            return None
        func = import_torch().func
        try:
            with recorded_warnings("There is a performance drop"):  # of an operation that `vmap` runs as a loop
                differentiate = func.vmap(func.grad(self._scaled_loss), in_dims=(None, 0, None), randomness="different")
                return differentiate(parameters, rows, scale)
        except InputError, RuntimeError:  # as for a branch on the data; a true error is raised again by the loop
            self._can_vectorize = False
            return None

    def _differentiate_in_turn(self, parameters: Tensors, rows: PyTree, scale: float) -> Tensors:
        torch = import_torch()
        count = len(jax.tree.leaves(rows)[0])
        stacks = {name: tensor.new_empty(count, *tensor.shape) for name, tensor in parameters.items()}
        for row in range(count):
            example = jax.tree.map(operator.itemgetter(row), rows)
            loss = functools.partial(self._scaled_loss, example=example, scale=scale)
            with torch.enable_grad():
                for name, gradient in self._plain_gradient(loss, parameters).items():
                    stacks[name][row].copy_(gradient)
        return stacks


def _are_rows_finite(rows: PyTree) -> Tensor:
    by_array = [array.isfinite().reshape(len(array), -1).all(dim=1) for array in jax.tree.leaves(rows)]
    return import_torch().stack(by_array).all(dim=0)


def _row_norms(gradients: Tensors) -> Tensor:
    return import_torch().stack([matrix.norm(dim=1) for matrix in gradients.values()]).norm(dim=0)


def _clipping_factors(norms: Tensor, radius: float) -> Tensor:
    return import_torch().where(norms > radius, radius / norms, 1)


def _clip_rows(gradients: Tensors, radius: float) -> Tensors:
    factors = _clipping_factors(_row_norms(gradients), radius)
    return {name: factors[:, None] * matrix for name, matrix in gradients.items()}
