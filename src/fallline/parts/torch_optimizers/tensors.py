"""Operations that the PyTorch optimizers share, on parameters that may be sparse, in half precision, or sharded."""

from __future__ import annotations

import importlib
import sys
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeGuard

from ...core.errors import InputError
from ...core.models.tensors import import_torch

if TYPE_CHECKING:
    from torch import Tensor, dtype  # pyright: ignore[reportMissingImports]
    from torch.distributed.device_mesh import DeviceMesh  # pyright: ignore[reportMissingImports]
    from torch.distributed.tensor import DTensor, Placement  # pyright: ignore[reportMissingImports]

torch = import_torch()

# The dictionaries of `torch.optim.Optimizer`, whose values have a different type for each key.
type ParamGroup = Mapping[str, Any]  # an entry of `param_groups`: the parameters and their options
type Options = Mapping[str, Any]  # the options alone
type State = dict[str, Any]  # an entry of `state`: the tensors and counters of one parameter

type _Sharding = tuple[DeviceMesh, tuple[Placement, ...]]

_DTENSOR_MODULE = "torch.distributed.tensor"

# On a CPU the temporaries of a batch of parameters should stay in the cache. On an accelerator large batches save
# kernel launches, and the limit only bounds the memory of the temporaries.
_MAX_CPU_BATCH_ENTRIES = 2**18
_MAX_ACCELERATOR_BATCH_ENTRIES = 2**25


def parameter_names(group: ParamGroup) -> list[str]:
    """Return distinct names for a group's parameters. Unnamed ones are all called weights.

    PyTorch takes names as mere labels, so two modules may bring the same. Then all names are numbered.
    """
    names = group.get("param_names", [])
    if names and len(set(names)) == len(names):
        return names
    return [f"{index:06}.{name}" for index, name in enumerate(names or ["weight"] * len(group["params"]))]


def state_dtype(parameter: Tensor) -> dtype:
    """Return the dtype in which a parameter's update is computed, which is at least float32."""
    return torch.promote_types(parameter.dtype, torch.float32)


def zero_state(parameter: Tensor) -> Tensor:
    """Return zeros with the shape, the memory layout and the sharding of a parameter, in at least float32."""
    return torch.zeros_like(parameter, dtype=state_dtype(parameter))


def matrix_shape(parameter: Tensor) -> tuple[int, int]:
    """Return the shape of a parameter as a matrix, whose rows are its first axis and whose columns are all others."""
    rows = parameter.shape[0] if parameter.ndim else 1
    return rows, parameter.shape[1:].numel()


def identity_factor(length: int, is_dense: bool, parameter: Tensor) -> Tensor:
    """Return the identity as a factor of a parameter's preconditioner: a matrix, or only its diagonal as a column."""
    if is_dense:
        return torch.eye(length, dtype=state_dtype(parameter), device=parameter.device)
    return torch.ones(length, 1, dtype=state_dtype(parameter), device=parameter.device)


def split_into_batches(
    parameters: Sequence[Tensor], key: Callable[[Tensor], Hashable] | None = None
) -> Iterator[list[Tensor]]:
    """Divide parameters into batches of bounded size that one call of a PyTorch operation can update together.

    The parameters of a batch have the same device, the same dtype, and the same value of `key`.
    """
    parameters_by_kind: dict[Hashable, list[Tensor]] = defaultdict(list)
    for parameter in parameters:
        kind = parameter.device, parameter.dtype, None if key is None else key(parameter)
        parameters_by_kind[kind].append(parameter)

    # The limit bounds the temporaries of a batch, which on a CPU should fit into the cache. A parameter that exceeds it
    # alone is a batch of its own.
    for same_kind in parameters_by_kind.values():
        max_entries = _MAX_CPU_BATCH_ENTRIES if same_kind[0].is_cpu else _MAX_ACCELERATOR_BATCH_ENTRIES
        batch: list[Tensor] = []
        batch_entries = 0
        for parameter in same_kind:
            if batch and batch_entries + parameter.numel() > max_entries:
                yield batch
                batch = []
                batch_entries = 0
            batch.append(parameter)
            batch_entries += parameter.numel()
        yield batch


def local_gradient(parameter: Tensor) -> Tensor:
    """Return this process's shard of a parameter's gradient, dense and in at least float32; zeros if there is none."""
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    if is_sharded(parameter) and is_sharded(gradient):
        gradient = gradient.redistribute(placements=parameter.placements).to_local()
    if gradient.layout is not torch.strided:
        gradient = gradient.to_dense()
    return gradient.to(state_dtype(parameter))


def hessian_products(parameters: list[Tensor], gradients: list[Tensor], vectors: list[Tensor]) -> list[Tensor]:
    """Multiply the Hessian of the loss by a vector, by differentiating the gradients once more.

    `vectors` and the result both have one tensor for each parameter. The result is zero for a frozen parameter.

    **Raises:** `InputError` if no gradient has an autograd graph.
    """
    differentiable_gradients: list[Tensor] = []
    cotangents: list[Tensor] = []
    for gradient, vector in zip(gradients, vectors, strict=True):
        if gradient.requires_grad:
            differentiable_gradients.append(gradient)
            cotangents.append(vector)
    if not differentiable_gradients:
        raise InputError(
            "gradients", got="those without a graph", expected="those of `loss.backward(create_graph=True)`"
        )

    trainable = [parameter for parameter in parameters if parameter.requires_grad]
    products = torch.autograd.grad(
        differentiable_gradients, trainable, cotangents, retain_graph=True, materialize_grads=True
    )

    # Insert zeros at the positions of the frozen parameters.
    remaining = iter(products)
    return [next(remaining) if parameter.requires_grad else torch.zeros_like(parameter) for parameter in parameters]


# Each of the following functions also takes a plain tensor, as one that has a single shard.


def is_sharded(tensor: Tensor) -> TypeGuard[DTensor]:
    """Whether this is a `DTensor`, as the parameters of FSDP2 are."""
    module = sys.modules.get(_DTENSOR_MODULE)  # slow to import, and already imported by whoever has a `DTensor`
    return module is not None and isinstance(tensor, module.DTensor)


def local_shard(tensor: Tensor) -> Tensor:
    """Return this process's shard of a tensor, as a view."""
    return tensor.to_local() if is_sharded(tensor) else tensor


def gather_shards(shard: Tensor, template: Tensor) -> Tensor:
    """Assemble a full tensor from the shard of each process. The tensor is sharded as `template` is."""
    if not is_sharded(template):
        return shard
    module = sys.modules[_DTENSOR_MODULE]
    sharded = module.DTensor.from_local(
        shard, template.device_mesh, template.placements, shape=template.shape, stride=template.stride()
    )
    return sharded.full_tensor()


def shard_like(full_tensor: Tensor, template: Tensor) -> Tensor:
    """Shard a tensor as `template` is sharded. Nothing is sent, since every process has the full tensor."""
    if not is_sharded(template):
        return full_tensor
    module = sys.modules[_DTENSOR_MODULE]
    return module.distribute_tensor(full_tensor, template.device_mesh, template.placements, src_data_rank=None)


def sum_over_parameters(terms: Sequence[Tensor], parameters: Sequence[Tensor]) -> Tensor:
    """Sum a quantity, such as a squared norm, over all parameters and over the processes that hold their shards.

    `terms` has this process's contribution for each of the `parameters`. The result lies on the first term's device.
    """
    device = terms[0].device
    terms_by_sharding: dict[_Sharding | None, list[Tensor]] = defaultdict(list)
    for term, parameter in zip(terms, parameters, strict=True):
        sharding = (parameter.device_mesh, parameter.placements) if is_sharded(parameter) else None
        terms_by_sharding[sharding].append(term.to(device))

    # Parameters that are sharded alike need only one exchange between the processes.
    sums: list[Tensor] = []
    for sharding, similar_terms in terms_by_sharding.items():
        local_sum = torch.stack(similar_terms).sum(0)
        sums.append(local_sum if sharding is None else _sum_over_shards(local_sum, sharding))
    return torch.stack(sums).sum(0)


def _sum_over_shards(term: Tensor, sharding: _Sharding) -> Tensor:
    """Sum a term over the processes that hold different shards. Those that hold copies of one shard count once."""
    module = importlib.import_module(_DTENSOR_MODULE)
    mesh, placements = sharding
    partial_sums = [placement if placement.is_replicate() else module.Partial() for placement in placements]
    return module.DTensor.from_local(term, mesh, partial_sums).full_tensor()
