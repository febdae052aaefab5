"""M-FAC in PyTorch's operations: it preconditions with the Fisher matrix of a window of the last m gradients.

`fallline.descent.m_fac` has the method. The window is a matrix with a gradient in each row. Each parameter holds its
own columns of it, so they lie on its device and are sharded as it is.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.models.tensors import import_torch
from ...descent.m_fac import m_fac, relative_damping, resolve_window_size
from .native import NativeOptimizer, default_options, optax_leaf_order
from .tensors import ParamGroup, State, local_gradient, local_shard, state_dtype, sum_over_parameters, zero_state

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import ParamsT  # pyright: ignore[reportMissingImports]

torch = import_torch()

# Multiples of ε tr K that are added to the damping, should rounding errors leave the Gram matrix K indefinite. All are
# tried at once, since testing one before the next would wait for the device.
_EXTRA_DAMPINGS = (0, 16, 1024)


class MFAC(NativeOptimizer):
    """`fallline.descent.m_fac`, whose options it takes. Each group has a window of its own.

    A parameter without a gradient is not updated, and enters the window with zeros. The default `lam` is set at the
    first step, for the group's learning rate before any scheduler changed it.
    """

    def __init__(self, params: ParamsT, lr: float = 1e-3, momentum: float = 0.0, **options: float | None):
        super().__init__(params, m_fac, lr, **(default_options(m_fac) | options | {"momentum": momentum}))

    def _initial_state(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return an empty window and a zero momentum, and in the sparse mode the mask of the nonzero weights."""
        window_dtype = state_dtype(group["params"][0])
        zeros = torch.zeros_like(parameter, dtype=window_dtype, memory_format=torch.contiguous_format)
        window = zeros.expand(self._window_size(group), *parameter.shape).clone()

        state: State = {"window": window, "average": zero_state(parameter)}
        if group["sparse"]:
            state["alive"] = parameter.detach() != 0
        return state

    def _initial_group_state(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return the Gram matrix of an empty window, and a damping λ of 0, which stands for one not yet chosen."""
        size = self._window_size(group)
        gram = torch.zeros(size, size, dtype=state_dtype(group["params"][0]), device=parameter.device)
        return {"step": 0, "gram": gram, "lam": gram.new_zeros(())}

    def _window_size(self, group: ParamGroup) -> int:
        """Return the number m of gradients in the window, whose default depends on their size in bytes."""
        parameters = group["params"]
        entries = sum(parameter.numel() for parameter in parameters)
        return resolve_window_size(group["m"], entries, state_dtype(parameters[0]).itemsize)

    def _group_state(self, group: ParamGroup, trained_parameter: Tensor) -> State:
        """Return the state that holds the group's Gram matrix. At the first step `trained_parameter` gets it."""
        for parameter in group["params"]:
            if "gram" in self.state[parameter]:
                return self.state[parameter]
        state = self._state_of(group, trained_parameter)
        state.update(self._initial_group_state(group, trained_parameter))
        return state

    def _update(self, group: ParamGroup, parameters: list[Tensor]) -> None:
        """Put the gradient g into the window G, and step along the running average of F⁻¹g, with F = λI + GᵀG/m.

        G has the last m gradients as rows, in a ring buffer, and each parameter stores its own columns of it. F is
        never formed: F⁻¹g = m Gᵀ (mλI + GGᵀ)⁻¹ e, where e is the unit vector of the row that holds g. `parameters` are
        those of the group that have a gradient; they and the state change in place.
        """
        group_state = self._group_state(group, parameters[0])
        gram = group_state["gram"]
        m = len(gram)
        newest_row = group_state["step"] % m
        group_state["step"] += 1
        used_rows = min(group_state["step"], m)  # the others are still zero, and need not be read

        # A tied parameter may be listed twice. One that has never had a gradient needs no columns in the window.
        distinct_parameters = dict.fromkeys(group["params"])
        window_parameters = [
            parameter for parameter in distinct_parameters if parameter.grad is not None or self.state[parameter]
        ]
        windows = {
            parameter: self._store_gradient(group, parameter, newest_row)[:used_rows] for parameter in window_parameters
        }

        # Update the new gradient's row and column of the Gram matrix GGᵀ, by a sum over all parameters and shards.
        partial_products = [window @ window[newest_row] for window in windows.values()]
        products = sum_over_parameters(partial_products, window_parameters).to(gram.device)
        gram[newest_row, :used_rows] = products
        gram[:used_rows, newest_row] = products

        # The coefficients are m (mλI + GGᵀ)⁻¹ e, so the direction is their combination of the window's rows.
        damping = m * _choose_damping(group, group_state, squared_norm=products[newest_row])
        coefficients = m * _inverse_column(gram[:used_rows, :used_rows], damping, newest_row)
        for parameter in parameters:
            weights = local_shard(parameter)
            momentum = local_shard(self.state[parameter]["average"])
            direction = (coefficients.to(parameter.device) @ windows[parameter]).view(weights.shape)
            momentum.lerp_(direction.to(momentum.dtype), 1 - group["momentum"])
            weights.add_(momentum, alpha=-float(group["lr"]))

    def _store_gradient(self, group: ParamGroup, parameter: Tensor, row: int) -> Tensor:
        """Put a parameter's gradient into a row of its window, and return the window as a matrix."""
        state = self._state_of(group, parameter)
        window = local_shard(state["window"])
        gradient = window[row].copy_(local_gradient(parameter))
        if group["weight_decay"] and parameter.grad is not None:
            gradient.add_(local_shard(parameter), alpha=group["weight_decay"])
        if "alive" in state:  # pruned weights must stay zero
            gradient.masked_fill_(~local_shard(state["alive"]), 0)
        return window.view(len(window), gradient.numel())

    def _convert_optax_state(self, group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
        """Convert the saved leaves of M-FAC's Optax state into a state for each parameter of the group.

        Those `arrays` begin with the window of gradients and its Gram matrix. Optax treats the group as one flat
        vector, so their last axes are cut into the parameters. The first parameter also gets the state of the whole
        group: the `step`, the Gram matrix, and the damping "lam".
        """
        window, gram, _, *optional_arrays = arrays
        group_state = {"step": step, "gram": gram, "lam": gram.new_zeros(())}
        flat_state = {"window": window, "average": torch.zeros_like(window[0])}

        # Which leaves follow depends on the options, so they are recognized by their shape and dtype: the damping, the
        # mask of the unpruned weights, and the momentum.
        for array in optional_arrays:
            if array.ndim == 0:
                group_state["lam"] = array
            elif array.dtype == torch.bool:
                flat_state["alive"] = array
            else:
                flat_state["average"] = array

        # The flat vector has the parameters sorted by name, which may differ from their order in the group.
        parameters = group["params"]
        optax_indices = optax_leaf_order(group)
        sizes = [parameters[index].numel() for index in optax_indices]
        states: list[State] = [{} for _ in parameters]
        states[0] = group_state
        for name, array in flat_state.items():
            for index, piece in zip(optax_indices, array.split(sizes, dim=-1), strict=True):
                states[index][name] = piece.reshape((*array.shape[:-1], *parameters[index].shape))
        return states


def _choose_damping(group: ParamGroup, group_state: State, squared_norm: Tensor) -> Tensor | float:
    """Return the damping λ: the user's, or a fraction of the squared norm of the first gradient that is not zero."""
    if group["lam"] is not None:
        return group["lam"]

    # A scheduler that warms up keeps the full rate under one of the other two keys.
    full_rate = max(float(group.get(key, 0)) for key in ("lr", "initial_lr", "max_lr"))
    fraction = relative_damping(full_rate, sum(parameter.numel() for parameter in group["params"]))
    damping = group_state["lam"]
    damping.copy_(torch.where(damping > 0, damping, float(fraction) * squared_norm))
    return torch.where(damping > 0, damping, 1)  # while all gradients are zero, any positive number will do


def _inverse_column(gram: Tensor, damping: Tensor | float, column: int) -> Tensor:
    """Return the column with this index of (gram + damping I)⁻¹, by a Cholesky factorization.

    Rounding may leave the matrix indefinite, so it is factored with several extra dampings, and the smallest that
    succeeds is used. All are tried in one batch, since testing one before the next would wait for the device.
    """
    identity = torch.eye(len(gram), dtype=gram.dtype, device=gram.device)
    trace = gram.diagonal().sum()
    rounding_error = torch.finfo(gram.dtype).eps * trace
    damped_matrices = torch.stack(
        [gram + (damping + multiple * rounding_error) * identity for multiple in _EXTRA_DAMPINGS]
    )

    # An error code of 0 means that the factorization has succeeded.
    factors, error_codes = torch.linalg.cholesky_ex(damped_matrices)
    forward_solutions = torch.linalg.solve_triangular(factors, identity[:, column, None], upper=False)
    solutions = torch.linalg.solve_triangular(factors.mT, forward_solutions, upper=True)[..., 0]

    # Go from the largest damping to the smallest, so that the smallest one that has succeeded is kept.
    solution = identity[column] / (damping + trace)  # this leads to a gradient step, if no factor exists
    for attempt in reversed(range(len(_EXTRA_DAMPINGS))):
        solution = torch.where(error_codes[attempt] == 0, solutions[attempt], solution)
    return solution
