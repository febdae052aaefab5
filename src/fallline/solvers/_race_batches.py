"""The batches of a race in PyTorch, which are the same for all runs with one key."""

from __future__ import annotations

import contextlib
import copy
import itertools
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sized

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core._threads import has_other_user_thread
from ..core.errors import InputError, warn_user
from ..core.models._torch_blocks import RowBlocks, choose_placement, read_rows
from ..core.models._torch_point import TorchPoint, find_first_parameter
from ..core.models.tensors import Placement, Tensor, import_torch, is_tensor, is_torch_module, move_batch
from ..core.models.torch_random import PassSeeder, list_generators, preserving_random_state
from ..core.objectives._epochs import shuffle_positions
from ..core.objectives._passes import sum_bit_patterns
from ..core.objectives._table_loss import read_exact_data
from ..core.objectives.problem import FiniteSum, Objective
from ..core.objectives.stream import Stream
from ._race_records import using_copies

# The loss between the first and the last step is estimated on some batches, at a few percent of the cost of training.
_MIN_SAMPLE_BATCHES = 8
_MAX_SAMPLE_BATCHES = 64
_SAMPLE_DIVISOR = 32  # of an epoch
_FINAL_BATCHES_PER_STEP = 3  # So many forward passes cost about as much as a step.
_MAX_COUNTED_BATCHES = 10_000  # of a loader without a length
_SHUFFLED_STEPS = 64  # whose rows are computed at once
_END_OF_PASS = object()


class Batches:
    """The batches of a problem in PyTorch, on the device of the `start`. A function has None.

    A run is seeded as a whole, which would let another thread repeat its draws. So once one is seen to draw, only those
    reads and passes are seeded that draw themselves.
    """

    def __init__(self, problem: Objective | FiniteSum | Stream, start: PyTree, steps: int):
        self.problem = problem
        self.is_random = isinstance(problem, Stream) or problem.random
        parameter = find_first_parameter(jax.tree.map(lambda a: 1.0 * a if is_tensor(a) else a, start))
        self._placement = Placement(parameter.device, None)
        self._pass_seeder = PassSeeder([parameter.device])
        self._read_seeder = PassSeeder([parameter.device])
        self._data = read_exact_data(problem, for_jax=False) if isinstance(problem, FiniteSum) else None
        self.per_epoch: float = 1
        if isinstance(problem, Stream):
            self.per_epoch = self._inspect_loader(problem.source(), steps)
        elif isinstance(problem, FiniteSum):
            self.per_epoch = problem.size / (problem.batch_size or problem.size)

        sample_size = np.clip(self.per_epoch // _SAMPLE_DIVISOR, _MIN_SAMPLE_BATCHES, _MAX_SAMPLE_BATCHES)
        with self.seeded(0):
            sample = [copy.deepcopy(batch) for batch in itertools.islice(self.read_all(), int(sample_size))]
        self._placement = choose_placement(sample[0], parameter, self._try_loss, start)
        self.sample = [move_batch(batch, self._placement) for batch in sample]

    @property
    def seeds_whole_runs(self) -> bool:
        """Whether no other thread has been seen to draw from PyTorch's generators."""
        return not self._pass_seeder.unseeded_modes

    def _try_loss(self, start: PyTree, batch: PyTree) -> Tensor:
        """Return the loss of a copy of the start. The loss may also call the user's own modules, which are restored."""
        point = TorchPoint(start).tree
        with using_copies(import_torch().nn.ModuleList(filter(is_torch_module, jax.tree.leaves((start, point))))):
            return self.compute_loss(point, batch)

    def _inspect_loader(self, loader: Iterable[PyTree], steps: int) -> int:
        """Return the number of a loader's batches, and warn if a seed does not decide them."""
        if isinstance(loader, Iterator):
            expected = "a loader or a list, since each run of a race reads the batches anew"
            raise InputError("batches", got="an iterator, which can be read only once", expected=expected)
        checksums = set[int]()
        for _ in range(2):
            with self.seeded(0):
                checksums.update(map(sum_bit_patterns, itertools.islice(self.read_all(), 1)))
        if not checksums:
            raise InputError("batches", got="none", expected="an iterable with at least one batch")
        if len(checksums) > 1:
            warn_user("the loader has a random generator of its own, so the runs of one key get different batches")

        with contextlib.suppress(TypeError):  # A `DataLoader` has `__len__` even if its data set has none.
            if isinstance(loader, Sized):
                return len(loader)
        limit = min(max(steps, 1), _MAX_COUNTED_BATCHES)
        with self.seeded(0):
            count = sum(1 for _ in itertools.islice(self.read_all(), limit + 1))
        if limit < min(count, steps):
            warn_user(
                f"the loader has no length and may be endless, so {limit} batches count as an epoch; pass `steps`"
            )
        return min(count, limit)

    @contextlib.contextmanager
    def seeded(self, seed: int) -> Generator[None]:
        """Run a block in which the global generators, and those of a `DataLoader`, begin from a seed."""
        generators: list[PyTree] = list_generators(self.problem.source()) if isinstance(self.problem, Stream) else []
        with preserving_random_state(seed if self.seeds_whole_runs else None, extra_generators=generators):
            for generator in generators:
                generator.manual_seed(seed)
            yield

    def read_all(self, get_seed: Callable[[], int] | None = None) -> Iterator[PyTree]:
        """Yield the batches of one pass over the data. A read's default seed is the index of its batch."""
        batches: Iterator[PyTree] | None = None
        for index in itertools.count():
            may_shuffle = index == 0 and isinstance(self.problem, Stream)
            with self._seeding_read(get_seed() if get_seed else index, may_shuffle=may_shuffle):
                batches = batches or self._open_pass()
                batch = next(batches, _END_OF_PASS)
            if batch is _END_OF_PASS:
                return
            yield batch

    def _open_pass(self) -> Iterator[PyTree]:
        problem = self.problem
        if isinstance(problem, FiniteSum):
            return iter(RowBlocks.of_size(self._data, self._placement, problem.batch_size or problem.size))
        if not isinstance(problem, Stream):
            return iter([None])
        loader = problem.source()
        if getattr(loader, "persistent_workers", False):  # They would carry their random state into the next run.
            loader = copy.copy(loader)
            vars(loader)["persistent_workers"] = False
        return (move_batch(batch, self._placement) for batch in loader)

    def read_final_pass(self, steps: int) -> Iterator[PyTree]:
        """Yield the batches of the last record. A loader may hold far more than a run of so many steps has seen."""
        if not isinstance(self.problem, Stream):
            return self.read_all()
        affordable = max(_MAX_SAMPLE_BATCHES, _FINAL_BATCHES_PER_STEP * steps)
        return itertools.islice(self.read_all(), min(affordable, int(self.per_epoch)))

    def compute_checksums(self, epochs: float, steps: int) -> np.ndarray:
        """Return a checksum of each batch in a pass over the data, as far as a run of this length reads them."""
        with self.seeded(0):
            batches = self.read_final_pass(min(steps, math.ceil(epochs * self.per_epoch)))
            return np.array([sum_bit_patterns(batch) % 2**64 for batch in batches], np.uint64)

    def read_epochs(self, key: Array, get_seed: Callable[[], int]) -> Generator[PyTree]:
        """Yield the batch of each step. Those of a `FiniteSum` are the same as in a compiled run."""
        problem = self.problem
        if not self.is_random:
            yield from itertools.repeat(self.sample[0])
        while isinstance(problem, Stream):
            is_empty = True
            for batch in self.read_all(get_seed):
                is_empty = False
                yield batch
            if is_empty:
                raise InputError("batches", got="none in a later pass", expected="an iterable that starts again")

        assert isinstance(problem, FiniteSum) and problem.batch_size
        key_words = np.asarray(jax.random.key_data(key))
        count = _SHUFFLED_STEPS * problem.batch_size
        for first in itertools.count(0, count):
            rows = shuffle_positions(np.arange(first, first + count).astype(np.uint32), problem.size, key_words)
            for indices in rows.astype(int).reshape(_SHUFFLED_STEPS, -1):
                with self._seeding_read(get_seed(), may_shuffle=False):
                    batch = read_rows(self._data, indices, self._placement)
                yield batch

    def seeding_pass(self, seed: int, *, is_training: bool) -> contextlib.AbstractContextManager[None]:
        """Return the context of a pass, which shows who draws. The `seed` applies unless whole runs are seeded."""
        if self.seeds_whole_runs and not has_other_user_thread():
            return contextlib.nullcontext()
        return self._pass_seeder.seeding(None if self.seeds_whole_runs else seed, is_training=is_training)

    def _seeding_read(self, seed: int, *, may_shuffle: bool) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a batch is read. A loader shuffles too rarely for a `PassSeeder` to notice."""
        if self.seeds_whole_runs:
            return contextlib.nullcontext()
        return preserving_random_state(seed) if may_shuffle else self._read_seeder.seeding(seed, is_training=True)

    def compute_loss(self, point: PyTree, batch: PyTree) -> Tensor:
        """Return the mean loss of a batch."""
        problem = self.problem
        losses: Tensor = problem.value(point) if isinstance(problem, Objective) else problem.loss(point, batch)
        is_one_loss = is_tensor(losses) and losses.numel() == 1
        if not is_tensor(losses) or (isinstance(problem, Objective) and not is_one_loss):
            got = f"a tensor of shape {tuple(losses.shape)}" if is_tensor(losses) else type(losses).__name__
            expected = "a tensor with the loss, or for a batch with the loss of each row"
            raise InputError("loss", got=f"a function that returns {got}", expected=expected)
        return losses.mean() if losses.ndim else losses
