"""What an optimizer of PyTorch trains in a race: a point in PyTorch, or tensors that stand for one in JAX."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Generator, Iterable, Iterator

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core._threads import has_other_user_thread
from ..core.compilation._bounded_jit import BoundedCacheJit
from ..core.errors import InputError
from ..core.models._torch_dropout import without_dropout
from ..core.models._torch_point import TorchPoint, export_point
from ..core.models.tensors import Module, Tensor, as_array, import_torch, is_tensor, is_torch_module
from ..core.models.torch_model import call_user_function
from ..core.models.torch_random import preserving_random_state
from ..core.objectives._epochs import visiting_epochs
from ..core.objectives._passes import count_rows
from ..core.objectives.model_state import has_running_statistics
from ..core.running.setup import RunSetup
from ..core.tracing.program import StaticPart
from ._race_batches import Batches
from ._race_records import using_copies
from ._race_start import derive_torch_seed


class Parameters(list[Tensor]):
    """What a factory of optimizers gets: the trainable parameters as a list, which also knows their names."""

    def __init__(self, named: Iterable[tuple[str, Tensor]]):
        self._named = list(named)
        super().__init__(parameter for _, parameter in self._named)

    def parameters(self) -> Iterator[Tensor]:
        """Yield the parameters, as a module does."""
        return iter(self)

    def named_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each parameter with its name, as a module does."""
        return iter(self._named)


class ModelInTorch:
    """A copy of the user's `start`, which is trained as in a plain loop while `training()` lasts."""

    def __init__(self, batches: Batches, start: PyTree, key: Array):
        self.is_random = batches.is_random
        self._batches = batches
        self._key = key
        self._seed = derive_torch_seed(key)
        self._copy = TorchPoint(start, self._compute_first_loss)
        self.holder: Module = self._copy.holder
        self.warnings = self._copy.warnings
        self.parameters = _order_like(start, dict(_name_parameters(self._copy.tree)))
        self._buffer_names = [name for name, b in self.holder.named_buffers() if b.layout is import_torch().strided]

    def _compute_first_loss(self, point: PyTree) -> Tensor:
        with self._batches.seeding_pass(self._seed, is_training=True):
            return self._batches.compute_loss(point, copy.deepcopy(self._batches.sample[0]))

    def check_loss(self) -> None:
        """Raise `InputError` unless autograd leads from the loss to the parameters."""
        with self.training():
            loss = call_user_function("loss", self._compute_first_loss, [self._copy.tree], "x0 and a batch of its data")
            if loss.requires_grad:
                loss.backward()
            if all(parameter.grad is None for parameter in self.parameters):
                got = "a function that does not depend on the point that it is given"
                raise InputError("loss", got, expected="one that uses its arguments, and does not detach them")

    @contextlib.contextmanager
    def training(self) -> Generator[None]:
        """Run a block of steps. A loss may need the user's own module, which is therefore restored afterward."""
        self._epochs = self._batches.read_epochs(self._key, lambda: self._derive_seed(is_pass=False))
        self._batch = self._batches.sample[0]
        self._step = 0
        with self._batches.seeded(self._seed), using_copies(self.holder), contextlib.closing(self._epochs):
            yield

    def begin_step(self, step: int) -> None:
        """Read the batch of a step."""
        self._step = step
        self._seed_torch(self._derive_seed(is_pass=False))
        self._batch = next(self._epochs)

    def _derive_seed(self, *, is_pass: bool) -> int:
        """Return the seed for the pass of the present step, or for reading its batch."""
        return (self._seed + 2 * self._step + is_pass) % 2**32

    def _seed_torch(self, seed: int) -> None:
        """Seed PyTorch anew, so that what an optimizer draws changes neither the batches nor the dropout."""
        if not self._batches.seeds_whole_runs:
            return
        torch = import_torch()
        generators = torch.default_generator if self.parameters[0].is_cpu else torch  # Seeding all devices is slow.
        generators.manual_seed(seed)

    def compute_gradients(self, *, keeps_graph: bool) -> Tensor:
        """Set the gradients of the present batch, and return its loss."""
        torch = import_torch()
        seed = self._derive_seed(is_pass=True)
        self._seed_torch(seed)
        for parameter in self.parameters:
            parameter.grad = None
        with torch.enable_grad(), self._batches.seeding_pass(seed, is_training=True):
            loss = self._batches.compute_loss(self._copy.tree, self._batch)
            if keeps_graph:
                gradients = torch.autograd.grad(loss, self.parameters, create_graph=True, allow_unused=True)
                for parameter, gradient in zip(self.parameters, gradients, strict=True):
                    parameter.grad = gradient
            else:
                loss.backward(inputs=self.parameters)
        return loss.detach()

    def measure(self, *, is_exact: bool, with_gradient: bool) -> dict[str, float]:
        """Return the mean loss without dropout, on all data or on a sample, and on request its gradient's norm.

        On minibatches, the result also has the `sample_value`. The sample consists of the first batches of all data.
        """
        torch = import_torch()
        total_loss = 0.0
        total_rows = 0
        running_means = []
        sample = self._batches.sample
        with self._batches.seeded(0), without_dropout(self._copy.tree):
            batches = map(copy.deepcopy, sample) if self.is_random else sample
            if is_exact and self.is_random:
                batches = self._batches.read_final_pass(self._step)
            for index, batch in enumerate(batches):
                num_rows = count_rows(batch)
                with self._batches.seeding_pass(index, is_training=False):
                    loss = num_rows * self._compute_loss(batch, with_gradient)
                if with_gradient:
                    loss.backward(inputs=self.parameters)
                total_loss += loss.item()
                total_rows += num_rows
                running_means.append(total_loss / total_rows)
        measures = {"value": running_means[-1]}
        if self.is_random:
            measures["sample_value"] = running_means[: len(sample)][-1]
        if with_gradient:
            norms = [float(torch.linalg.norm(p.grad.to_dense().ravel())) for p in self.parameters if p.grad is not None]
            measures["gradient_norm"] = float(np.linalg.norm(norms)) / total_rows
        return measures

    def _compute_loss(self, batch: PyTree, with_gradient: bool) -> Tensor:
        with import_torch().set_grad_enabled(with_gradient), contextlib.suppress(RuntimeError):
            return self._batches.compute_loss(self._copy.tree, batch)
        return self._batches.compute_loss(self._copy.tree, batch)  # It holds derivatives, as a gradient penalty does.

    def get_point(self) -> PyTree:
        """Return the present point, for the user's metrics."""
        return jax.tree.map(lambda part: part.detach().clone() if is_tensor(part) else part, self._copy.tree)

    def read(self) -> PyTree:
        """Return copies of the trainable parameters and of the buffers."""
        return self._copy.arrays, {name: as_array(self.holder.get_buffer(name)).copy() for name in self._buffer_names}

    def export(self, x: PyTree) -> PyTree:
        """Return a result of `read` in the form of the start."""
        arrays, buffers = x
        point = export_point(self._copy.tree, arrays)
        for path, array in buffers.items():
            position, name = path.split(".", 1)  # The holder has a child for each leaf.
            buffer = jax.tree.leaves(point)[int(position)].get_buffer(name)
            buffer.data = buffer.new_tensor(np.asarray(array))
        return point


class ModelInJax:
    """Tensors on the host for the point of a prepared run, whose oracles compute their gradients."""

    warnings = ()

    def __init__(self, setup: RunSetup, original: PyTree, export: Callable[[PyTree], PyTree]):
        """`original` is the user's initial point, and `export` gives its form to a point of the run."""
        if has_running_statistics(setup.rebuild):
            expected = "solvers of fallline, since this problem has running statistics"
            raise InputError("solvers", got="an optimizer of PyTorch", expected=expected)
        torch = import_torch()
        self.is_random = setup.problem.random
        self._setup = setup
        self._export = export
        self._problem_leaves, self._static = StaticPart.split(setup.problem)
        self._step = 0
        self._tree = jax.tree.map(lambda array: torch.nn.Parameter(torch.tensor(np.asarray(array))), setup.x)

        # A federated problem holds the parameters of a module in an object of its own.
        depth = 1 if is_torch_module(original) else 0
        named = {_name_path(path[-depth:]): tensor for path, tensor in jax.tree.leaves_with_path(self._tree)}
        self.parameters = _order_like(original, named)
        self.holder: Module = torch.nn.ParameterList(self.parameters)

    def training(self) -> contextlib.AbstractContextManager[None]:
        """Run a block of steps, in which the key has seeded what an optimizer draws, unless another thread runs."""
        return preserving_random_state(None if has_other_user_thread() else derive_torch_seed(self._setup.settings.key))

    def begin_step(self, step: int) -> None:
        """Choose the batch of a step."""
        self._step = step

    def compute_gradients(self, *, keeps_graph: bool) -> Tensor:
        """Set the gradients of the present batch, and return its loss. JAX gives them no graph."""
        torch = import_torch()
        key = self._setup.settings.key
        loss, gradient = _evaluate(self._problem_leaves, self.read(), key, self._step, static=self._static)
        for parameter, array in zip(jax.tree.leaves(self._tree), jax.tree.leaves(gradient), strict=True):
            parameter.grad = torch.tensor(np.asarray(array))
        return torch.tensor(np.asarray(loss))

    def measure(self, *, is_exact: bool, with_gradient: bool) -> dict[str, float]:
        """Return all measures of the problem, on all data."""
        measures = _measure(self._problem_leaves, self.read(), static=self._static)
        return {name: float(value) for name, value in measures.items()}

    def get_point(self) -> PyTree:
        """Return the present point in the user's form."""
        return self._export(self._setup.rebuild(self.read()))

    def read(self) -> PyTree:
        """Return a copy of the present point."""
        return jax.tree.map(lambda tensor: tensor.detach().numpy().copy(), self._tree)


@functools.partial(BoundedCacheJit, static=("static",))
def _evaluate(leaves: list[PyTree], x: PyTree, key: Array, step: Array, *, static: StaticPart) -> tuple[Array, PyTree]:
    problem = static.join(leaves)
    step_key = jax.random.fold_in(key, step)
    with visiting_epochs(step_key, step, key):
        return problem.minibatch(x, step_key) if problem.random else problem.value_and_gradient(x)


@functools.partial(BoundedCacheJit, static=("static",))
def _measure(leaves: list[PyTree], x: PyTree, *, static: StaticPart) -> dict[str, Array]:
    return static.join(leaves).measure(x)


def _name_path(path: tuple[object, ...]) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")


def _order_like(start: PyTree, parameters: dict[str, Tensor]) -> Parameters:
    """List parameters in the order that their names have in the user's start, on which a factory may rely."""
    positions = {name: position for position, (name, _) in enumerate(_name_parameters(start))}
    return Parameters(sorted(parameters.items(), key=lambda item: positions.get(item[0], len(positions))))


def _name_parameters(node: PyTree, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the trainable parameters and the other leaves of a point in the user's order. JAX sorts dictionaries."""
    if is_torch_module(node):
        yield from ((path, p) for path, p in node.named_parameters(name) if p.requires_grad and p.numel())
        return
    children = jax.tree.leaves_with_path(node, is_leaf=lambda child: child is not node)
    if isinstance(node, dict):
        children = [((jax.tree_util.DictKey(key),), child) for key, child in node.items()]
    for path, child in children:
        yield from _name_parameters(child, f"{name}.{_name_path(path)}".lstrip(".")) if path else [(name, child)]
