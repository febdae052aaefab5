"""M-FAC's pruner for large PyTorch modules, in bounded memory.

The gradients of a few layers at a time go to a temporary file in bfloat16, and come back a few rows of a layer at a
time. Each such piece loses the same fraction of its weights. With the columns G_k of the kept weights of a block, and
G_r of the removed ones, the kept weights move by the exact minimizer of the quadratic model,

    δ = G_kᵀ (G_k G_kᵀ + m λ I)⁻¹ G_r w_r

where the paper adds up the moves for single weights, which overshoots if many go at once.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import IO, Any, NamedTuple, TypeAlias, cast

import numpy as np

from ..core.arrays import trees
from ..core.errors import InputError
from ..core.models._torch_gradients import compute_gradients
from ..core.models.tensors import import_torch, is_tensor, without_tensors
from ..core.models.torch_model import trainable_parameters
from ..core.models.torch_random import preserving_random_state
from ..core.models.torch_state import preserving_module
from ..parts._heap import trim_heap

# PyTorch is optional, so its types cannot be named.
Tensor: TypeAlias = Any
Module: TypeAlias = Any

_EXPECTED_LOSSES = "a function (module, j) that returns scalar tensors, the losses of examples or minibatches"

# So many weights are differentiated together. They take 270 MB of memory, and half that of disk for each gradient.
_MAX_GROUP_WEIGHTS = 2**26
_MAX_PIECE_ENTRIES = 2**22  # entries of gradients that are in memory at a time: 17 MB
_BYTES_PER_ENTRY = 2  # gradients are stored in bfloat16
_BLOCK_WEIGHTS_PER_GRADIENT = 8  # in much larger blocks the saliency is just the magnitude
_ROUNDING_MARGIN = 100  # the damping is at least so many times the rounding error of a Gram matrix
_RELATIVE_DAMPING = 0.5  # times the mean squared entry of the gradients; 0.1 and 1 are about as good on MiniLM


class State(NamedTuple):
    """The prunable `weights` and their `masks`, by name."""

    weights: dict[str, Tensor]
    masks: dict[str, np.ndarray]


class LayerwisePruner:
    """Prunes one group of layers in each of its `num_steps` steps. The arguments are those of `m_fac_prune`."""

    def __init__(
        self,
        module: Module,
        losses: Callable[[Module, int], Iterable[Tensor]],
        sparsity: float,
        recomputations: int,
        lam: float | None,
        block: int | None,
        prunable: Mapping[str, bool] | None,
    ):
        """Choose the prunable parameters of the module, and group them so that each group's gradients fit in memory.

        **Arguments:**
        - `losses`: `losses(module, j)` yields the losses whose gradients define the Fisher matrix in round j.
        - `recomputations`: the number of pruning rounds. Each round takes one step for each group.
        - `lam`: the damping of the Fisher matrix, or None for the default.
        - `block`: the size of the diagonal blocks of the Fisher matrix, or None for the default.
        """
        self._module = module
        self._losses = losses
        self._sparsity = sparsity
        self._recomputations = recomputations
        self._damping = lam
        self._block_size = block
        self._parameters = _choose_parameters(module, prunable)

        # Pruning treats a weight as a matrix with a row for each output. Transformers' `Conv1D` stores the transpose.
        self._transposed = {
            f"{name}.weight" for name, part in module.named_modules() if type(part).__name__ == "Conv1D"
        }
        self._groups = _group_parameters(self._parameters)
        self.num_steps = recomputations * len(self._groups)

    def init(self, mask: Mapping[str, Tensor] | None) -> State:
        """Return the module's prunable weights and their masks, which are True for the weights that are left.

        `mask` is the result of an earlier pruning, or None. Weights that it has removed start as zeros. Raise an
        `InputError` if it is already sparser than the target.
        """
        weights = {name: parameter.detach().contiguous() for name, parameter in self._parameters.items()}
        masks = {name: np.ones(weight.shape, bool) for name, weight in weights.items()}
        if mask is None:
            return State(weights, masks)

        for name, weight in weights.items():
            if not isinstance(mask, Mapping) or np.shape(mask.get(name, ())) != weight.shape:
                raise InputError(
                    "mask", got=f"none in the shape of {name}", expected="booleans for each parameter, by name"
                )
            masks[name] = np.array(without_tensors(mask[name]), bool)
            weights[name] = weight * import_torch().as_tensor(masks[name], device=weight.device)

        # A mask that was made for the same sparsity must pass, though rounding may have removed one more weight per
        # layer.
        rounding_slack = len(masks) / sum(layer_mask.size for layer_mask in masks.values())
        initial_sparsity = measure_sparsity(masks)
        if initial_sparsity > self._sparsity + rounding_slack:
            raise InputError(
                "sparsity", got=self._sparsity, expected=f"at least that of the mask, {initial_sparsity:.6g}"
            )
        return State(weights, masks)

    def step(self, state: State, number: int) -> State:
        """Prune one group of layers with new gradients, and return the new state. `number` counts the steps from 1.

        Pruning proceeds in rounds, and each round has one step for each group. The gradients pass through a temporary
        file. `trim_heap` returns freed memory to the operating system.
        """
        round_index, group_index = divmod(number - 1, len(self._groups))
        names = self._groups[group_index]
        weights = dict(state.weights)
        masks = dict(state.masks)

        with tempfile.TemporaryFile() as file:
            gradient_count = self._write_gradients(file, weights, names, round_index)
            trim_heap()

            # The file holds one gradient after the other, and each gradient has the layers in the order of `names`.
            # Keep track of where the current layer starts within each stored gradient.
            gradient_size = sum(masks[name].size for name in names)
            layer_start_by_gradient = np.arange(gradient_count) * gradient_size
            for name in names:
                # A layer is pruned in place, so copy it to leave the old state intact.
                weights[name] = weights[name].clone()
                masks[name] = masks[name].copy()
                weight_view = self._as_rows(name, weights[name])
                mask_view = self._as_rows(name, masks[name])
                self._prune_layer(weight_view, mask_view, file, layer_start_by_gradient, round_index)
                layer_start_by_gradient += masks[name].size

        trim_heap()
        return State(weights, masks)

    def _as_rows(self, name: str, array: Tensor) -> Tensor:
        """View an array in the shape of the parameter `name` as a matrix with one row for each output."""
        if name in self._transposed:
            return array.T
        outputs = len(array) if array.ndim else 1
        return array.reshape(outputs, -1)

    def _write_gradients(
        self, file: IO[bytes], weights: Mapping[str, Tensor], names: Sequence[str], round_index: int
    ) -> int:
        """Evaluate the user's losses at `weights`, and append their gradients to `file` in bfloat16.

        The gradients are taken with respect to the parameters `names`. `round_index` is the number of the pruning
        round. It seeds PyTorch's random numbers, and is passed to the user's function. Return how many gradients were
        written.
        """
        torch = import_torch()
        parameters = [self._parameters[name] for name in names]
        devices = {parameter.device for parameter in parameters}
        gradient_bytes = _BYTES_PER_ENTRY * sum(parameter.numel() for parameter in parameters)
        gradient_count = 0

        with preserving_module(self._module), preserving_random_state(round_index, devices):
            for name, parameter in self._parameters.items():
                parameter.data = weights[name]

            for loss in iterate_losses(self._losses(self._module, round_index)):
                _check_free_disk(gradient_bytes, gradient_count)

                # The user's losses may share one graph, so the backward pass must keep it.
                gradients = compute_gradients(loss, parameters, retain=True)
                for name, gradient in zip(names, gradients, strict=True):
                    matrix = self._as_rows(name, gradient.to_dense().bfloat16()).contiguous()
                    file.write(matrix.view(torch.int16).numpy(force=True))  # NumPy has no bfloat16
                gradient_count += 1
                del loss, gradients  # free this graph before the next one is built
        return gradient_count

    def _prune_layer(
        self, weights: Tensor, mask: np.ndarray, file: IO[bytes], gradient_offsets: np.ndarray, round_index: int
    ) -> None:
        """Prune a weight matrix in place, a few rows at a time, so that their gradients fit in memory.

        **Arguments:**
        - `mask`: True for the weights that are left. The mask is updated in place too.
        - `file`, `gradient_offsets`: a file with several gradients of the matrix, and the entry at which each gradient
          begins.
        - `round_index`: the index of the current pruning round. The last round reaches the target sparsity.
        """
        current_count = int(mask.sum())
        final_count = mask.size - round(self._sparsity * mask.size)
        if final_count >= current_count:
            return

        # Each remaining round keeps the same fraction of the weights in every row.
        remaining_rounds = self._recomputations - round_index
        kept_fraction = (final_count / current_count) ** (1 / remaining_rounds)

        # Entry i is the number of weights to keep in all rows before row i. Rounding these running totals, and not each
        # row's count, keeps the overall count exact.
        kept_before_row = np.round(kept_fraction * np.cumsum([0, *mask.sum(1)])).astype(int)

        # A piece of rows is loaded from each of the gradients, which limits its size.
        row_count, row_length = mask.shape
        rows_per_piece = max(1, _MAX_PIECE_ENTRIES // (len(gradient_offsets) * row_length))
        for start in range(0, row_count, rows_per_piece):
            stop = min(start + rows_per_piece, row_count)
            if mask[start:stop].any():
                num_kept = int(kept_before_row[stop] - kept_before_row[start])
                self._prune_rows(
                    weights[start:stop], mask[start:stop], file, gradient_offsets + start * row_length, num_kept
                )

    def _prune_rows(
        self, weights: Tensor, mask: np.ndarray, file: IO[bytes], offsets: np.ndarray, num_kept: int
    ) -> None:
        """Prune some rows of a weight matrix to `num_kept` weights, and update `weights` and `mask` in place.

        `mask` is True for the weights that are left. The gradients of the rows begin at the entries `offsets` of
        `file`.
        """
        torch = import_torch()
        dtype = torch.promote_types(weights.dtype, torch.float32)
        gradients = _read_gradients(file, offsets, mask).to(weights.device, dtype)
        is_active = torch.as_tensor(mask.copy(), device=weights.device)
        new_weights, is_kept = self._prune_piece(weights[is_active].to(dtype), gradients, num_kept)

        weights[is_active] = new_weights.to(weights.dtype)
        mask.flat[np.flatnonzero(mask)] = is_kept.numpy(force=True)

    def _prune_piece(self, weights: Tensor, gradients: Tensor, num_kept: int) -> tuple[Tensor, Tensor]:
        """Take one step of the optimal brain surgeon: keep the `num_kept` most salient weights, and adjust them.

        The curvature is the block diagonal of the damped Fisher matrix of the m `gradients`:

            F = λ (I + Gᵀ G), where G = gradients / √(m λ)

        The saliency of weight p is proportional to w_p² / [F⁻¹]_pp. Return the new weights and their mask.
        """
        torch = import_torch()
        m, length = gradients.shape
        block_size = min(self._block_size or _BLOCK_WEIGHTS_PER_GRADIENT * m, length)
        lam = self._choose_damping(gradients, block_size)

        # G has the axes (block, gradient, weight in the block). It is scaled in place to save memory.
        G = _split_into_blocks(gradients, block_size).transpose(0, 1).contiguous()
        G.div_((m * lam) ** 0.5)

        scaled_inverse_diagonal = _compute_inverse_diagonal(G).flatten()[:length]  # λ [F⁻¹]_pp

        saliency = weights.square() / scaled_inverse_diagonal
        is_kept = torch.zeros_like(weights, dtype=torch.bool)
        is_kept[saliency.topk(num_kept, sorted=False).indices] = True

        # The kept weights (k) make up for the removed weights (r). As a row vector, their correction is
        #     (G_r w_r)ᵀ (I + G_k G_kᵀ)⁻¹ G_k.
        removed_product = G @ _split_into_blocks(weights * ~is_kept, block_size)[..., None]  # G_r w_r
        kept_columns = _split_into_blocks(is_kept, block_size)[:, None]
        G_kept = G.mul_(kept_columns)  # This overwrites G, which is no longer needed.
        solution = _solve_damped_gram(G_kept)  # (I + G_k G_kᵀ)⁻¹ G_k
        correction = removed_product.mT @ solution
        return (weights + correction.flatten()[:length]) * is_kept, is_kept

    def _choose_damping(self, gradients: Tensor, block_size: int) -> float:
        """Return the damping λ: the user's, or one relative to the gradients, but well above rounding errors."""
        mean_square = float(gradients.square().mean())
        if not np.isfinite(mean_square):
            raise InputError("gradients", got="NaN or infinity in a gradient", expected="losses with finite gradients")

        min_damping = _ROUNDING_MARGIN * import_torch().finfo(gradients.dtype).eps * block_size * mean_square
        damping = max(self._damping or _RELATIVE_DAMPING * mean_square, min_damping)
        return damping or 1.0  # if all gradients are zero, any damping gives the same result


def iterate_losses(losses: object) -> Iterator[Tensor]:
    """Yield the losses that the user's function returned, one at a time, and check each.

    Raise an `InputError` for the argument `gradients` unless they are scalar tensors that require gradients, and there
    is at least one.
    """
    description = f"a function that returns {trees.describe_array(losses)}"
    is_scalar = getattr(losses, "ndim", 1) == 0
    if is_scalar or not isinstance(losses, Iterable):
        raise InputError("gradients", got=description, expected=_EXPECTED_LOSSES)

    is_empty = True
    for loss in cast(Iterable[Tensor], losses):
        if not is_tensor(loss) or loss.ndim or not loss.requires_grad:
            raise InputError("gradients", got=description, expected=_EXPECTED_LOSSES)
        is_empty = False
        yield loss
        del loss  # free this graph before the next one is built

    if is_empty:
        raise InputError("gradients", got="a function that returns no loss", expected=_EXPECTED_LOSSES)


def _check_free_disk(gradient_bytes: int, written_count: int) -> None:
    """Refuse to write another gradient unless the temporary folder has space for two."""
    folder = tempfile.gettempdir()
    if shutil.disk_usage(folder).free < 2 * gradient_bytes:
        got = f"more than {written_count}, which fill {folder}"
        raise InputError("gradients", got, expected="fewer losses, or a larger disk named by TMPDIR")


def _read_gradients(file: IO[bytes], offsets: np.ndarray, mask: np.ndarray) -> Tensor:
    """Read `mask.size` entries of bfloat16 at each offset, and return those that `mask` selects as a row each."""
    torch = import_torch()
    indices = np.flatnonzero(mask)
    bits = np.empty((len(offsets), len(indices)), np.int16)
    for row, offset in zip(bits, offsets, strict=True):
        file.seek(_BYTES_PER_ENTRY * offset)
        row[:] = np.frombuffer(file.read(_BYTES_PER_ENTRY * mask.size), np.int16)[indices]
    return torch.from_numpy(bits).view(torch.bfloat16)


def _split_into_blocks(array: Tensor, block_size: int) -> Tensor:
    """Split the last axis into blocks, and pad the last block with zeros."""
    padding = -array.shape[-1] % block_size
    return import_torch().nn.functional.pad(array, (0, padding)).unflatten(-1, (-1, block_size))


def _compute_inverse_diagonal(G: Tensor) -> Tensor:
    """Compute the diagonal of (I + Gᵀ G)⁻¹ for each matrix G in a stack, by Woodbury's identity.

    (I + Gᵀ G)⁻¹ = I − Gᵀ (I + G Gᵀ)⁻¹ G
    """
    solution = _solve_damped_gram(G)  # (I + G Gᵀ)⁻¹ G
    diagonal = 1 - solution.mul_(G).sum(1)  # The product overwrites the solution, to save memory.
    del solution

    # Rounding must not take an entry below its bound 1 / (I + Gᵀ G)_pp.
    lower_bound = 1 / (1 + G.square().sum(1))
    return import_torch().maximum(diagonal, lower_bound)


def _solve_damped_gram(G: Tensor) -> Tensor:
    """Compute (I + G Gᵀ)⁻¹ G for each of a stack of matrices G, by the smaller of its two Gram matrices."""
    is_wide = G.shape[1] <= G.shape[2]
    wide = G if is_wide else G.mT
    gram = wide @ wide.mT
    gram.diagonal(dim1=1, dim2=2).add_(1)
    solution = import_torch().linalg.inv(gram) @ wide
    return solution if is_wide else solution.mT


def _group_parameters(parameters: Mapping[str, Tensor]) -> list[list[str]]:
    """Split the names of the parameters into consecutive groups whose gradients fit into memory together."""
    groups: list[list[str]] = []
    group_size = _MAX_GROUP_WEIGHTS  # so that the first parameter opens a group
    for name, parameter in parameters.items():
        group_size += parameter.numel()
        if group_size > _MAX_GROUP_WEIGHTS:
            groups.append([])
            group_size = parameter.numel()
        groups[-1].append(name)
    return groups


def measure_sparsity(masks: Mapping[str, np.ndarray]) -> float:
    """Return the fraction of the entries of all masks that are False."""
    kept_count = sum(int(np.count_nonzero(mask)) for mask in masks.values())
    return 1 - kept_count / sum(mask.size for mask in masks.values())


def _choose_parameters(module: Module, prunable: Mapping[str, bool] | None) -> dict[str, Tensor]:
    """Return the parameters that `prunable` marks, by name."""
    parameters = trainable_parameters(module, "params")
    if prunable is None:
        prunable = _mark_weight_matrices(module, parameters)

    names_each_parameter = isinstance(prunable, Mapping) and prunable.keys() == parameters.keys()
    if not names_each_parameter or not any(prunable.values()):
        raise InputError(
            "prunable", got=repr(prunable)[:80], expected="True or False for each parameter by name, and one True"
        )
    return {name: parameter for name, parameter in parameters.items() if prunable[name]}


def _mark_weight_matrices(module: Module, parameters: Mapping[str, Tensor]) -> dict[str, bool]:
    """Mark the matrices and kernels as prunable, except for embeddings and the head of a language model."""
    nn = import_torch().nn
    embeddings = [part for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]
    if hasattr(module, "get_output_embeddings"):
        embeddings.append(module.get_output_embeddings())
    embedding_ids = {id(getattr(part, "weight", None)) for part in embeddings}

    prunable = {}
    for name, parameter in parameters.items():
        has_several_rows = parameter.ndim > 1 and len(parameter) > 1
        prunable[name] = has_several_rows and id(parameter) not in embedding_ids
    return prunable
