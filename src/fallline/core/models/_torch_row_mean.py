"""The mean loss of all rows of a `FiniteSum` or a `Stream` in PyTorch, for the default solver and the certificate.

Value, gradient and Hessian are linear in the losses. So each is a weighted sum over the blocks of rows, of which one is
in memory at a time, and then over the ranks that hold rows.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Generator, Iterable, Sequence

import equinox as eqx
import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..arrays import inputs
from ..arrays._generic_points import perturb
from ..errors import InputError
from ..objectives._passes import StreamPasses, count_rows, sum_bit_patterns
from ..objectives._table_loss import read_exact_data
from ..objectives.problem import FiniteSum
from ..objectives.stream import Stream
from ..objectives.trial_errors import evaluate_trial
from ..running._job import check_interruption, current_team
from ..running._ranks import RankTeam
from ..tracing._derivative_work import DerivativeWork
from ._torch_blocks import RowBlocks, choose_placement
from ._torch_recognition import computes_in_pytorch
from ._torch_sampled import call_checked, read_first_block, refuse_unusable_pass
from .model import Vector
from .tensors import Module, Tensor, is_tensor, is_torch_module, move_batch
from .torch_model import TorchModel, Wrapper
from .torch_problem import TorchProblem, refuse_random_loss

__all__ = ["RowMeanProblem", "build_row_mean", "is_mean_of_rows", "share_running_statistics"]

_CHECKSUM_MODULUS = 2**53  # Messages between ranks are in float64.


class RowMeanModel(TorchModel):
    """A module whose loss for the batch None is the mean over all `blocks`, and over the rows of all `ranks`.

    With the `structure` of a pytree, the user's loss gets the module's parameters as such a tree.
    """

    def __init__(self, module: Module, problem: FiniteSum | Stream, structure: PyTree):
        super().__init__(module, problem.loss, key=0, argument="x0")
        self.uses_full_precision = True
        self.point_of_loss = self.module if structure is None else structure.unflatten(self.module)
        self.num_rows = 0  # of all ranks, as the last pass has counted them
        self.block_rows = 0  # in the last call of the loss
        team = current_team()
        self.ranks = team if isinstance(team, RankTeam) else None

        if isinstance(problem, FiniteSum):
            inputs.check_finite("data", problem.data)
        parameter = next(iter(self.parameters.values()))
        with self.using_parameters(self.x.copy()):
            block = read_first_block(problem, parameter)
            placement = choose_placement(block, parameter, problem.loss, self.point_of_loss)

        self.blocks: RowBlocks | StreamPasses
        if isinstance(problem, Stream):
            self.blocks = StreamPasses(problem, lambda batch: move_batch(batch, placement), self._probe_losses)
            return
        self.batch_size = problem.batch_size
        with self.using_parameters(self.x):  # A `Dataset` may draw random numbers.
            self.blocks = RowBlocks.of_size(read_exact_data(problem, for_jax=False), placement, problem.batch_size)

        # Without a batch size, the loss was promised all rows at once.
        if problem.batch_size is None and self.blocks.num_blocks > 1 and not self._accepts_blocks(self.blocks):
            self.blocks = self.blocks.joined()

    def _accepts_blocks(self, blocks: RowBlocks) -> bool:
        """Return whether the loss runs on the first and the last block, which have the two sizes that occur."""
        with contextlib.suppress(InputError), self.using_parameters(self.x):
            for block in (0, blocks.num_blocks - 1):
                self.call(self.point_of_loss, blocks.read(blocks.indices_of(block)))
            return True
        return False

    def _probe_losses(self, batch: PyTree) -> Tensor:
        with self.using_parameters(perturb(self.x)):
            return self.loss_function(self.point_of_loss, self._prepare_batch(batch))

    def call(self, point: PyTree, batch: PyTree) -> Tensor:
        """Return the user's losses of a batch, which may be averaged already."""
        blocks = self.blocks
        rows = count_rows(batch) if isinstance(blocks, RowBlocks) else None
        losses = call_checked("loss", self.loss_function, [point, batch], rows)
        self.block_rows = (
            count_rows(batch) if isinstance(blocks, RowBlocks) else blocks.count_current_rows(losses.shape)
        )
        return losses

    def loss_tensor(self, batch: PyTree, function: Callable[..., Tensor] | None = None) -> Tensor:
        value = self.call(self.point_of_loss, self._prepare_batch(batch)).mean()
        self._read_precision(value)
        return value

    def run_all_blocks(self, point: PyTree) -> None:
        """Call the loss on each block of this process, which updates the running statistics of a `point`."""
        with self.random_state_kept(getattr(self.blocks, "loader", None)):
            for block in self.blocks:
                self.call(point, self._prepare_batch(block))

    @contextlib.contextmanager
    def reading_blocks(self, x: Vector, seed: int = 0) -> Generator[None]:
        """Run a block in which the module has the parameters `x`, and a loader shuffles as the `seed` says."""
        with self.random_state_kept(getattr(self.blocks, "loader", None)), self.using_parameters(x, seed):
            yield

    # ---- passes over all rows ----------------------------------------------------------------------

    def loss(self, x: Vector, batch: PyTree, seed: int) -> float:
        if batch is not None:
            return super().loss(x, batch, seed)
        return float(self._average(lambda block: float(self.loss_tensor(block).detach()), (), x, seed))

    def loss_of_point(self, point: PyTree, x: Vector, seed: int) -> float:
        """Return the mean loss of another `point`, whose parameters are `x`."""

        def compute_mean(block: PyTree) -> float:
            return float(self.call(point, self._prepare_batch(block)).detach().mean())

        return float(self._average(compute_mean, (), x, seed))

    def gradient(self, x: Vector, batch: PyTree, seed: int) -> tuple[float, Vector]:
        if batch is not None:
            return super().gradient(x, batch, seed)

        def value_and_gradient(block: PyTree) -> np.ndarray:
            value = self.loss_tensor(block)
            return np.append(float(value.detach()), self.flat_gradient_of(value))

        mean = self._average(value_and_gradient, (1 + self.size,), x, seed)
        return float(mean[0]), mean[1:].astype(self.dtype)

    def products(self, x: Vector, vectors: Sequence[Vector], seed: int = 0) -> np.ndarray:
        """Return the products of the Hessian with several vectors as rows, from one pass."""

        def multiply(block: PyTree) -> np.ndarray:
            with self.hessian(x, block, seed, retain=len(vectors) > 1) as product:
                return np.array([product(v) for v in vectors])

        rows = self._average(multiply, (len(vectors), self.size), x, seed)
        if self.ranks is not None:  # A rank without rows would never learn that the products are differences.
            (uses_differences,) = self.ranks.max_over_processes(not self.has_exact_hvp)
            self.has_exact_hvp = not uses_differences
        return rows.astype(self.dtype)

    @contextlib.contextmanager
    def hessian(
        self, x: Vector, batch: PyTree, seed: int, retain: bool = True
    ) -> Generator[Callable[[Vector], Vector]]:
        if batch is None:
            yield lambda v: self.products(x, [v], seed)[0]
            return
        with super().hessian(x, batch, seed, retain) as product:
            yield product

    def _average(
        self, compute_mean: Callable[[PyTree], np.ndarray | float], shape: tuple[int, ...], x: Vector, seed: int
    ) -> np.ndarray:
        """Return the mean over all rows of an array of this `shape`, given its mean over a block at the point `x`."""
        check_interruption()
        sums = np.zeros(math.prod(shape) + 1)  # The last entry counts the rows.

        def add_blocks() -> np.ndarray:
            with self.reading_blocks(x, seed), self.refusing_writes(lambda: self.run_all_blocks(self.point_of_loss)):
                for block in self.blocks:
                    if self.ranks is None:  # Ranks stop by a joint decision, and have unequal numbers of blocks.
                        check_interruption()
                    mean = np.ravel(compute_mean(block)).astype(np.float64)
                    sums[:-1] += self.block_rows * mean
                    sums[-1] += self.block_rows
            return sums

        if self.ranks is None:
            add_blocks()
        else:
            # The other ranks wait for this one's sums, so they must learn of an error even if a caller catches it.
            try:
                sums = evaluate_trial(add_blocks, lambda: np.nan * sums, is_start=lambda: np.array_equal(x, self.x))
            except Exception as error:
                self.ranks.announce_failure(error)
                raise
            sums = self.ranks.sum_over_ranks(sums)
        if not sums[-1]:
            raise InputError("data", got="no rows in any rank", expected="at least one example")
        self.num_rows = int(sums[-1]) if np.isfinite(sums[-1]) else self.num_rows
        return (sums[:-1] / sums[-1]).reshape(shape)


class RowMeanProblem(TorchProblem):
    """The problem of a `RowMeanModel`. With the `structure` of a pytree, a point is such a tree."""

    model: RowMeanModel = eqx.field(static=True)  # pyright: ignore[reportIncompatibleVariableOverride]

    def __init__(self, model: RowMeanModel, structure: PyTree, lower_bound: ArrayLike | None):
        super().__init__(model.module, model.loss_function, structure, adapter=model, lower_bound=lower_bound)

    def check_loss(self) -> None:
        """Refuse a loss that is detached or random, a state that the run would lose, and rows that change."""
        model = self.model
        with model.reading_blocks(model.x):
            first_block = next(iter(model.blocks), None)
            if first_block is not None:
                refuse_unusable_pass("loss", model, lambda: model.loss_tensor(first_block))

            # The loader's generator has moved on, so that this pass draws other numbers than all later ones.
            if isinstance(model.blocks, StreamPasses):
                model.run_all_blocks(model.point_of_loss)
        refuse_random_loss(model)

    def multiply_all(self, x: PyTree, directions: Iterable[PyTree]) -> list[PyTree]:
        """Return the products of the Hessian at `x` with several directions, from one pass."""
        products = self.model.products(self.flatten_point(x), list(map(self.flatten_point, directions)))
        return list(map(self.unflatten_point, products))

    def with_blocks(self, blocks: RowBlocks) -> RowMeanProblem:
        """Return the problem of other blocks of this process."""
        model = copy.copy(self.model)
        model.blocks = blocks
        return RowMeanProblem(model, self._structure, self.lower_bound)

    def in_float64(self, widen: Wrapper) -> RowMeanProblem:
        return RowMeanProblem(self.model.in_float64(widen), self._structure, self.lower_bound)

    def estimate_work(self) -> DerivativeWork:
        """Estimate the work of all rows from that of one block. All ranks get the same answer."""
        model = self.model
        with model.reading_blocks(model.x):
            block = next(iter(model.blocks), None)
        work = 0.0 if block is None else self.estimate_batch_work(block) * model.num_rows / model.block_rows
        if model.ranks is not None:
            (work,) = model.ranks.max_over_processes(work)
        return DerivativeWork(int(work), int(work), multiplies_matrices=True)


def is_mean_of_rows(problem: object, x: PyTree) -> bool:
    """Tell whether a problem is a plain `FiniteSum` or a `Stream` that computes in PyTorch at the point `x`."""
    if isinstance(problem, Stream):
        return any(is_tensor(leaf) or is_torch_module(leaf) for leaf in jax.tree.leaves(x))
    return type(problem) is FiniteSum and computes_in_pytorch(problem, x)


def build_row_mean(
    problem: FiniteSum | Stream, module: Module, structure: PyTree, *, may_overwrite: bool
) -> RowMeanProblem:
    """Return the checked problem of a module, or of the parameters that it holds for a pytree of this `structure`.

    If ranks have different modules, each gets the values of the first with `may_overwrite`, and else an `InputError`.
    """
    if isinstance(problem, FiniteSum) and problem.tangents is not None:
        raise InputError("symmetry", got="one for a loss in PyTorch", expected="None, or a loss in JAX")
    if isinstance(ranks := current_team(), RankTeam):
        if not any(ranks.max_over_processes(not may_overwrite)):  # Without rows, a rank sees no use of the original.
            ranks.broadcast([*module.parameters(), *module.buffers()])
        else:
            checksum = sum_bit_patterns(list(module.parameters())) % _CHECKSUM_MODULUS
            ranks.check_same("x", checksum, expected="the same point in all of them")

    mean = RowMeanProblem(RowMeanModel(module, problem, structure), structure, problem.lower_bound)
    mean.check_loss()
    return mean


def share_running_statistics(problem: TorchProblem, point: PyTree) -> None:
    """Give the final module of each rank the running statistics of the first rank that has rows."""
    model = problem.model
    if isinstance(model, RowMeanModel) and model.ranks is not None and is_torch_module(point):
        assert isinstance(model.blocks, RowBlocks)
        model.ranks.broadcast(list(point.buffers()), may_send=model.blocks.num_blocks > 0)
