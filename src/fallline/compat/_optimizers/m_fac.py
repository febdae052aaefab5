"""M-FAC in PyTorch's operations: it preconditions with the Fisher matrix of a window of the last m gradients.

`fallline.descent.m_fac` has the method. The window is a matrix with a gradient in each row. Each parameter holds its
own columns of it, so they lie on its device and are sharded as it is.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict, Unpack, cast

from ...core.models.tensors import import_torch
from ...descent.m_fac import default_damping, m_fac, resolve_window_size
from ...parts.torch_optimizers.tensors import (
    ParamGroup,
    State,
    local_gradient,
    local_shard,
    state_dtype,
    sum_over_parameters,
    zero_state,
)
from .native import NativeOptimizer, default_options, optax_leaf_order

if TYPE_CHECKING:
    from jaxtyping import Array
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import ParamsT  # pyright: ignore[reportMissingImports]

torch = import_torch()

# Multiples of ε tr K that are added to the damping, should rounding errors leave the Gram matrix K indefinite. All are
# tried at once, since testing one before the next would wait for the device.
_EXTRA_DAMPINGS = (0, 16, 1024)


class _MFACOptions(TypedDict, total=False):
    m: int | None
    lam: float | None
    weight_decay: float
    sparse: bool


class MFAC(NativeOptimizer):
    """`fallline.descent.m_fac`, whose options it takes. Each group has a window of its own.

    A parameter without a gradient is not updated, and enters the window with zeros. The default `lam` is set at the
    first step, for the group's learning rate before any scheduler changed it.
    """

    def __init__(self, params: ParamsT, lr: float = 1e-3, momentum: float = 0.0, **options: Unpack[_MFACOptions]):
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
        """Take a step of M-FAC in place, for those `parameters` of the group that have a gradient.

        The rows of the window G are the last m gradients, and the Fisher matrix is F = λI + GᵀG/m. The step follows a
        running average of F⁻¹g for the new gradient g. F is never formed, since

            F⁻¹g = m Gᵀ (mλI + GGᵀ)⁻¹ e,

        where the unit vector e selects the row of G that holds g.
        """
        group_state = self._group_state(group, parameters[0])
        gram = group_state["gram"]  # GGᵀ

        # The window is a ring buffer. Rows that have not been filled yet are zero, and need not be read.
        m = len(gram)
        newest_row = group_state["step"] % m
        group_state["step"] += 1
        used_rows = min(group_state["step"], m)

        # G is stored in pieces: each parameter of the group has the columns for its own entries.
        window_by_parameter = self._update_windows(group, newest_row, used_rows)

        # Update the new gradient's row and column of GGᵀ, by a sum over all parameters. A parameter may be sharded over
        # several processes, and then the sum includes these.
        partial_products = [window @ window[newest_row] for window in window_by_parameter.values()]
        products = sum_over_parameters(partial_products, list(window_by_parameter)).to(gram.device)
        gram[newest_row, :used_rows] = products
        gram[:used_rows, newest_row] = products

        # F⁻¹g is a linear combination of the rows of G, with the coefficients m (mλI + GGᵀ)⁻¹ e. The default of λ
        # depends on ‖g‖².
        m_times_lambda = m * _choose_damping(group, group_state, squared_norm=products[newest_row])
        coefficients = m * _inverse_column(gram[:used_rows, :used_rows], m_times_lambda, newest_row)
        for parameter in parameters:
            weights = local_shard(parameter)
            average_direction = local_shard(self.state[parameter]["average"])
            direction = (coefficients.to(parameter.device) @ window_by_parameter[parameter]).view(weights.shape)
            average_direction.lerp_(direction.to(average_direction.dtype), 1 - group["momentum"])
            weights.add_(average_direction, alpha=-float(group["lr"]))

    def _update_windows(self, group: ParamGroup, newest_row: int, used_rows: int) -> dict[Tensor, Tensor]:
        """Store each parameter's gradient in the row `newest_row` of its window of recent gradients.

        Return the first `used_rows` rows of each window, by parameter. A parameter that has never had a gradient has no
        window.
        """
        distinct_parameters = dict.fromkeys(group["params"])  # a tied parameter may be listed twice
        windows: dict[Tensor, Tensor] = {}
        for parameter in distinct_parameters:
            needs_window = parameter.grad is not None or self.state[parameter]
            if needs_window:
                windows[parameter] = self._store_gradient(group, parameter, newest_row)[:used_rows]
        return windows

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
        """Convert the saved leaves of M-FAC's Optax state into one state for each parameter of the group.

        Optax treats all parameters as one flat vector. The window of past gradients, the momentum and the pruning mask
        are therefore split by parameter. The step count, the Gram matrix and the damping belong to the whole group, and
        are stored with the first parameter.
        """
        window, gram, _oldest_row_index, *optional_arrays = arrays
        damping = gram.new_zeros(())
        momentum = torch.zeros_like(window[0])
        unpruned_mask = None

        # The further leaves depend on the options, so they are recognized by their shape and dtype.
        for array in optional_arrays:
            if array.ndim == 0:
                damping = array
            elif array.dtype == torch.bool:
                unpruned_mask = array
            else:
                momentum = array

        # The keys are the field names of the Optax state.
        flat_state = {"window": window, "average": momentum}
        if unpruned_mask is not None:
            flat_state["alive"] = unpruned_mask

        states: list[State] = [{} for _ in group["params"]]
        states[0].update(step=step, gram=gram, lam=damping)
        for name, array in flat_state.items():
            for index, piece in _split_by_parameter(array, group).items():
                states[index][name] = piece
        return states


def _choose_damping(group: ParamGroup, group_state: State, squared_norm: Tensor) -> Tensor | float:
    """Return the damping λ: the user's value, or else a default that is fixed at the first nonzero gradient.

    The default is a multiple of that gradient's `squared_norm`. The multiple depends on the learning rate and on the
    parameters' number and norm, so that the first step is not too long. The default is stored in `group_state`.
    """
    if group["lam"] is not None:
        return group["lam"]

    # Reading the stored damping would wait for an accelerator, which costs more than the norm below.
    stored_damping = group_state["lam"]
    if stored_damping.is_cpu and stored_damping > 0:
        return stored_damping

    # A scheduler that warms up keeps the full rate under one of the other two keys.
    full_rate = max(float(group.get(key, 0)) for key in ("lr", "initial_lr", "max_lr"))
    parameters = list(dict.fromkeys(group["params"]))  # a tied parameter may be listed twice
    squares = [torch.linalg.vector_norm(local_shard(p), dtype=state_dtype(p)) ** 2 for p in parameters]
    parameter_norm = sum_over_parameters(squares, parameters).sqrt().to(squared_norm)
    norms = cast("tuple[Array, Array]", (squared_norm, parameter_norm))  # only for the type checker
    default_for_this_gradient = cast("Tensor", default_damping(*norms, full_rate, sum(p.numel() for p in parameters)))

    # The stored damping is 0 until a nonzero gradient arrives. Set it once, and keep it afterward.
    stored_damping.copy_(torch.where(stored_damping > 0, stored_damping, default_for_this_gradient))

    # While all gradients are zero, any positive number will do.
    return torch.where(stored_damping > 0, stored_damping, 1)


def _inverse_column(gram: Tensor, damping: Tensor | float, column: int) -> Tensor:
    """Return the column with the index `column` of (gram + damping · I)⁻¹, by a Cholesky factorization.

    Rounding errors may make the matrix indefinite. So several extra dampings are tried, and the smallest one that
    succeeds is used. They are tried in one batch, since testing them in turn would wait for the device each time.
    """
    identity = torch.eye(len(gram), dtype=gram.dtype, device=gram.device)
    trace = gram.diagonal().sum()
    rounding_error = torch.finfo(gram.dtype).eps * trace
    total_dampings = [damping + multiple * rounding_error for multiple in _EXTRA_DAMPINGS]
    damped_matrices = torch.stack([gram + total_damping * identity for total_damping in total_dampings])

    factors, error_codes = torch.linalg.cholesky_ex(damped_matrices)
    unit_column = identity[:, column, None]
    forward_solutions = torch.linalg.solve_triangular(factors, unit_column, upper=False)
    solutions = torch.linalg.solve_triangular(factors.mT, forward_solutions, upper=True)[..., 0]

    # If all factorizations fail, a multiple of the unit vector remains, which gives a plain gradient step.
    solution = identity[column] / (damping + trace)

    # Go from the largest damping to the smallest, so that the smallest successful damping is kept.
    for attempt in reversed(range(len(_EXTRA_DAMPINGS))):
        has_succeeded = error_codes[attempt] == 0
        solution = torch.where(has_succeeded, solutions[attempt], solution)
    return solution


def _split_by_parameter(array: Tensor, group: ParamGroup) -> dict[int, Tensor]:
    """Split an array whose last axis is Optax's flat vector of all parameters, and give each piece its shape.

    Return the pieces by the index of their parameter in the group. Optax sorts the parameters by name, so its order may
    differ from the order in the group.
    """
    parameters = group["params"]
    optax_order = optax_leaf_order(group)
    flat_pieces = array.split([parameters[index].numel() for index in optax_order], dim=-1)
    return {
        index: piece.reshape((*array.shape[:-1], *parameters[index].shape))
        for index, piece in zip(optax_order, flat_pieces, strict=True)
    }
