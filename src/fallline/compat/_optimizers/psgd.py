"""Preconditioned SGD in PyTorch's operations; `fallline.descent.psgd_kron` and `psgd_lie_groups` have its two forms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Literal, TypedDict, Unpack

from jaxtyping import Array

from ...core.errors import InputError, check_flag
from ...core.models.tensors import import_torch
from ...descent import psgd_kron, psgd_lie_groups
from ...descent._whitening import Factors, choose_dense_sides, clip_update, is_fit_due, update_factors, whiten_matrices
from ...descent.lie_groups import Normalizer
from ...descent.psgd_lie_groups import GroupChoice
from ...parts.torch_optimizers.optax_optimizer import OptaxOptimizer
from ...parts.torch_optimizers.tensors import (
    Options,
    ParamGroup,
    State,
    gather_shards,
    identity_factor,
    local_gradient,
    local_shard,
    matrix_shape,
    shard_like,
    split_into_batches,
    zero_state,
)
from . import psgd_triangular
from .native import NativeOptimizer, check_by_tracing, decay_weights, default_options

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import ParamsT  # pyright: ignore[reportMissingImports]

torch = import_torch()

_KRON_DEFAULTS = default_options(psgd_kron)
_LIE_GROUP_DEFAULTS = default_options(psgd_lie_groups)


class _PSGDOptions(TypedDict, total=False):
    """The keywords of `PSGD`, for editors and type checkers."""

    weight_decay: float

    # of `psgd_kron`
    momentum: float
    nesterov: bool
    whiten: Literal["momentum", "gradient"]
    max_rms: float
    fit_step: float
    fit_interval: int
    fit_damping: float
    max_dense: int
    eps: float

    # of `psgd_lie_groups`
    group: GroupChoice
    step: float
    scale: float | None
    normalizer: Normalizer
    damping: float
    clip: float | None
    probability: float
    whole: bool
    key: int | Array


class PSGD(NativeOptimizer):
    """`fallline.descent.psgd_kron`, whose options it takes. Let the learning rate decay to 0, as by a scheduler.

    With `curvature` ("fisher" or "newton"), or another option of `fallline.descent.psgd_lie_groups`, it is that method,
    the form of the 2019 paper. Its options `group` and `whole`, and a JAX key, make the steps run in JAX on the host.
    `paper=True` selects that form too, by default with "fisher". `algorithm` names the form.

    The kernel of a convolution is a matrix with a row for each output channel. `weight_decay` is decoupled, as in
    AdamW. Of a sharded parameter each process keeps its part of the momentum, and the whole preconditioner.

    **Raises:** `InputError` for options of both forms together, and for sharded parameters in the 2019 form.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 3e-3,
        curvature: str | None = None,
        *,
        paper: bool = False,
        **options: Unpack[_PSGDOptions],
    ):
        """Choose one of the two forms of PSGD, and check that all options belong to that form.

        The default form is `psgd_kron`. Giving a `curvature` selects the 2019 form, `psgd_lie_groups`. Giving only
        other options of the 2019 form selects that form with the curvature "fisher".
        """
        check_flag("paper", paper)
        has_lie_group_options = not options.keys().isdisjoint(_LIE_GROUP_DEFAULTS)
        if curvature is None and (paper or has_lie_group_options):
            curvature = "fisher"

        settings: Options = dict(options)
        if curvature is None:
            _check_option_names(settings, _KRON_DEFAULTS, "PSGD")
            settings = _KRON_DEFAULTS | settings  # for the 2019 form, `_options` fills in the defaults later
        else:
            _check_option_names(
                settings, _LIE_GROUP_DEFAULTS, "the 2019 form of PSGD, which the other arguments select"
            )

        # The base class needs an Optax factory for steps that run in JAX. The form `psgd_kron` always runs in PyTorch,
        # and never uses the factory.
        super().__init__(params, psgd_lie_groups, lr, curvature=curvature, **settings)

    def _algorithm_ids(self) -> tuple[str, ...]:
        forms = ("psgd-kron" if _is_kron(group) else "psgd-lie-groups" for group in self.param_groups)
        return tuple(dict.fromkeys(forms))

    def _options(self, group: ParamGroup) -> Options:
        """Return the learning rate and all options of the group's form of PSGD, with defaults for the missing ones."""
        defaults = _KRON_DEFAULTS if _is_kron(group) else _LIE_GROUP_DEFAULTS
        options = {name: group.get(name, default) for name, default in defaults.items()}
        return options | {"lr": float(group["lr"])}

    def _check_options(self, group: ParamGroup) -> None:
        """Let the factory of the group's form of PSGD check its options."""
        options = dict(self._options(group))
        learning_rate = options.pop("lr")
        factory = psgd_kron if _is_kron(group) else psgd_lie_groups
        check_by_tracing(lambda: factory(learning_rate, **options))

    def _can_shard(self, group: ParamGroup) -> bool:
        return _is_kron(group)

    def _shape_in_jax(self, parameter: Tensor) -> tuple[int, ...]:
        """Return the shape of a parameter, or that of a matrix if it has more axes."""
        return matrix_shape(parameter) if parameter.ndim > 2 else tuple(parameter.shape)

    def _step(self, group: ParamGroup, loss: Tensor | float | None) -> None:
        """Update a group in PyTorch, unless its options need JAX."""
        if _needs_jax(group):
            OptaxOptimizer._step(self, group, loss)
        else:
            NativeOptimizer._step(self, group, loss)

    def _load(self, group: ParamGroup, stored: list[State]) -> None:
        """Set the state of a group, in the form that its steps use."""
        if _needs_jax(group):
            OptaxOptimizer._load(self, group, stored)
        else:
            NativeOptimizer._load(self, group, stored)

    def _convert_optax_state(self, group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
        return psgd_triangular.convert_optax_state(group, arrays, step)

    def _initial_state(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return a parameter's state before its first step, in the form of PSGD that its group uses.

        For `psgd_kron` the parameter is a matrix, preconditioned from the left and from the right. The state has a zero
        momentum "exp_avg", and for each side the identity as the factor Q and as its square P. A factor is a dense
        matrix, or else a diagonal one that is stored as a column.
        """
        options = self._options(group)
        if not _is_kron(group):
            return psgd_triangular.initial_state(parameter, options["scale"])

        rows, columns = matrix_shape(parameter)
        is_left_dense, is_right_dense = choose_dense_sides(rows, columns, options["max_dense"])
        factors = Factors(
            q_left=identity_factor(rows, is_left_dense, parameter),
            q_right=identity_factor(columns, is_right_dense, parameter),
            p_left=identity_factor(rows, is_left_dense, parameter),
            p_right=identity_factor(columns, is_right_dense, parameter),
        )
        return {"step": 0, "exp_avg": zero_state(parameter), **factors._asdict()}

    def _update(self, group: ParamGroup, parameters: list[Tensor]) -> None:
        """Take a step of PSGD in place, for those `parameters` of the group that have a gradient.

        This also updates the preconditioners in the states of the parameters.
        """
        options = self._options(group)
        states = {parameter: self._state_of(group, parameter) for parameter in parameters}
        find_directions = _whitened_directions if _is_kron(group) else psgd_triangular.preconditioned_gradients

        for batch, directions in find_directions(states, options):
            weights = [local_shard(parameter) for parameter in batch]

            # Each direction is a whole matrix. For a sharded parameter, this process applies only its own shard.
            local_directions: list[Tensor] = []
            for parameter, direction in zip(batch, directions, strict=True):
                sharded_direction = shard_like(direction.view(parameter.shape), parameter)
                local_directions.append(local_shard(sharded_direction))

            decay_weights(group, weights)
            torch._foreach_add_(weights, local_directions, alpha=-options["lr"])

        for state in states.values():
            state["step"] += 1


def _check_option_names(options: Options, defaults: Options, form: str) -> None:
    """Refuse options that one form of PSGD does not have. `form` names it in the message."""
    unknown = sorted(options.keys() - defaults.keys() - {"weight_decay"})
    if unknown:
        raise InputError("options", got=", ".join(unknown), expected=f"those of {form}: {', '.join(defaults)}")


def _is_kron(group: ParamGroup) -> bool:
    """Whether a group uses `psgd_kron`, and not the 2019 form."""
    return group["curvature"] is None


def _needs_jax(group: ParamGroup) -> bool:
    """Whether a group uses the 2019 form with options that are objects of JAX: a Lie group, or a random key."""
    has_lie_group = group.get("group") is not None
    has_jax_key = not isinstance(group.get("key", 0), int)
    return not _is_kron(group) and (has_lie_group or has_jax_key)


def _whitened_directions(
    states: dict[Tensor, State], options: Options
) -> Iterator[tuple[list[Tensor], Sequence[Tensor]]]:
    """Yield batches of parameters with their directions in `psgd_kron`, one at a time to save memory."""

    def shape_and_step(parameter: Tensor) -> tuple[tuple[int, int], int]:
        return matrix_shape(parameter), states[parameter]["step"]

    for batch in split_into_batches(list(states), key=shape_and_step):
        yield batch, _whiten_batch(batch, [states[parameter] for parameter in batch], options)


def _whiten_batch(batch: list[Tensor], states: list[State], options: Options) -> Sequence[Tensor]:
    """Compute the preconditioned update directions for a batch of parameters of one shape.

        direction = P_left M P_right

    M is a parameter's momentum, normalized by its root mean square. The preconditioners P_left and P_right whiten the
    rows and the columns of M. Each preconditioner is learned through its square root Q, with P = Q². The option
    `fit_interval` decides in which steps Q is updated.

    The momenta and the preconditioners in `states` change in place. Return a clipped direction for each parameter.
    """
    step = states[0]["step"]
    gradients = [local_gradient(parameter) for parameter in batch]
    momenta = _update_momenta(states, gradients, options)

    should_update_preconditioners = is_fit_due(step, options["fit_interval"])

    # Stack each parameter's P, and also its Q if an update is due. The helpers call these matrices "factors".
    preconditioners = _stack_factors(states, with_roots=should_update_preconditioners)

    def whiten(shards: list[Tensor]) -> Tensor:
        """Apply the preconditioners. A tensor that is sharded over processes is first gathered in full."""
        matrices = _stack_full_matrices(shards, batch)

        # The formulas are shared with JAX, so they take the array library as their first argument.
        return whiten_matrices(torch, preconditioners, matrices, options["eps"])

    directions = whiten(momenta)
    if should_update_preconditioners:
        # The option "whiten" says whether the preconditioners learn to whiten the momentum or the gradient.
        whitened_samples = directions if options["whiten"] == "momentum" else whiten(gradients)
        new_preconditioners = update_factors(
            torch, preconditioners, whitened_samples, options["fit_step"], options["fit_damping"]
        )

        # Each field of the result is a stack over the batch. Copy its slices back into the parameters' states.
        for name, stacked_values in new_preconditioners._asdict().items():
            torch._foreach_copy_([state[name] for state in states], _unstack(stacked_values))
    return _unstack(clip_update(torch, directions, options["max_rms"]))


def _stack_factors(states: list[State], *, with_roots: bool) -> Factors:
    """Stack the preconditioners P = Q² of several parameters. The roots Q are None unless `with_roots` is set."""
    needed_names = Factors._fields if with_roots else ("p_left", "p_right")
    stacks = dict.fromkeys(Factors._fields)
    for name in needed_names:
        stacks[name] = _stack([state[name] for state in states])
    return Factors(**stacks)


def _update_momenta(states: list[State], gradients: list[Tensor], options: Options) -> list[Tensor]:
    """Add the gradients to their running averages. Return these, or for Nesterov's method their next values."""
    averages = [local_shard(state["exp_avg"]) for state in states]
    weight_in_plain_mean = 1 / (states[0]["step"] + 1)  # with it, the first averages have no bias toward zero
    weight = max(1 - options["momentum"], weight_in_plain_mean)
    torch._foreach_lerp_(averages, gradients, weight)
    if options["nesterov"]:
        return torch._foreach_lerp(averages, gradients, weight)
    return averages


def _stack_full_matrices(shards: list[Tensor], batch: list[Tensor]) -> Tensor:
    """Gather a tensor for each parameter of a batch from its shards, and stack them as matrices."""
    shape = matrix_shape(batch[0])
    matrices = [gather_shards(shard, parameter).reshape(shape) for shard, parameter in zip(shards, batch, strict=True)]
    return _stack(matrices)


def _stack(matrices: list[Tensor]) -> Tensor:
    """Stack matrices along a new first axis. A single one stays as it is, since batched products cost more."""
    return matrices[0] if len(matrices) == 1 else torch.stack(matrices)


def _unstack(stack: Tensor) -> Sequence[Tensor]:
    """Undo `_stack`."""
    return (stack,) if stack.ndim == 2 else stack.unbind()
