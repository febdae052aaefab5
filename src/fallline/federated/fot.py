"""Federated orthogonal training: learn a new task without changing what the layers do on the old ones.

For each layer, with the matrix W (inputs × outputs), the server keeps an orthonormal basis O of the old tasks' inputs.

    each round:    D = the clients' mean change of W,   W ← W + D − O Oᵀ D
    after a task:  client i has the layer's inputs as the columns of A_i, and R_i = A_i − O Oᵀ A_i;
                   it sends R_i Ω_i for a random Ω_i, ‖R_i‖² and ‖A_i‖²
                   server:  U Σ Vᵀ = Σ_i R_i Ω_i,   ρ = Σ‖R_i‖²/Σ‖A_i‖²;
                   O gets the fewest first columns of U that have more than 1 − (1 − ε)/ρ of the sum of Σ²

| paper    | here                     |
|----------|--------------------------|
| ε, ε_inc | `threshold`, `increment` |
| s        | `sketch_size`            |

Source: Y. F. Bakman, D. N. Yaldiz, Y. H. Ezzeldin and S. Avestimehr, *Federated Orthogonal Training: Mitigating Global
Catastrophic Forgetting in Continual Federated Learning*, ICLR 2024 (arXiv 2309.01289).

Guarantee: a layer's outputs stay exactly the same for inputs in the span of O, which has about the fraction ε of the
old inputs' energy. The server needs only sums over the clients.

Departures: a bias is protected too, as the weight of an input that is always 1. ρ is a ratio of energies, where the
authors' code has norms, and nothing is added to O where it explains enough already. Arrays that belong to no dense or
convolutional layer, such as those of a normalization or of a convolution in groups, rest after the first task. By
default the energy is taken about the inputs' mean: a large mean has nearly all of it, so only that would be kept.

Use it where tasks come one after another and old data are gone. Every task uses up directions: with ε near 1 or narrow
layers nothing is left to learn with, and the answer says so. The server holds inputs² numbers for each layer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import _arrays as arrays
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_nonnegative, check_positive, is_traced
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Sharded
from ..distributed.protocol.client import Client
from ..distributed.protocol.federation import FederationState, Network, Reply, Task
from ..parts._number_types import Count, Scalar
from ._training.variables import Variables
from .clients import compute_layer_inputs, find_model_layers
from .local import FedAvg, LocalOptions, make_fed_avg_fields
from .trained import Trained

__all__ = ["fot"]

_BLOCK_ROWS = 64  # the inputs of all layers for so many rows are in memory at once; patches of images are large
_DEFAULT_THRESHOLD = 0.95


class _InputSums(NamedTuple):
    """Sums over the input vectors of one layer. A residual is the part of an input outside the protected subspace."""

    projections: Array  # random linear combinations of the residuals, as columns
    residual_energy: Array  # the sum of the squared norms of the residuals
    energy: Array  # the sum of the squared norms of the inputs
    input_sum: Array


class Subspaces(NamedTuple):
    """For each layer the orthonormal basis of its protected inputs, padded with columns of zeros, and its rank.

    `tasks` counts the tasks that are done.
    """

    bases: list[Float[Array, "inputs inputs"]]
    ranks: list[Int[Array, ""]]
    tasks: Int[Array, ""]


class FOT(FedAvg):
    """The method of `fot`. The server remembers `Subspaces`, which begin as the `earlier_subspaces` of the task before.

    `variables` is the change of variables of that task, and `centered` says that energy is measured about the mean.
    """

    minimizes: ClassVar[bool] = False
    needs_layers: ClassVar[bool] = True

    threshold: Scalar
    increment: Scalar
    earlier_subspaces: Subspaces | None
    variables: Variables | None
    sketch_size: int | None = eqx.field(static=True)
    centered: bool

    def inherited_variables(self) -> Variables | None:
        return self.variables

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Subspaces:
        """Return the protected subspaces of the earlier tasks, or empty subspaces for the first task.

        Each layer has a square matrix whose first `rank` columns are an orthonormal basis of its protected inputs. The
        other columns are 0.

        **Raises:** `InputError` if the earlier task, which the user passes to `fot` as `after`, had other layers.
        """
        weight_matrices = [layer.matrix(x) for layer in find_model_layers(problem, x)]
        if self.earlier_subspaces is None:
            return _make_empty_subspaces(x, weight_matrices)

        input_sizes = [len(matrix) for matrix in weight_matrices]
        earlier_input_sizes = [len(basis) for basis in self.earlier_subspaces.bases]
        if earlier_input_sizes != input_sizes:
            raise InputError(
                "after",
                got=f"the training of layers with {earlier_input_sizes} inputs",
                expected=f"one of this model: {input_sizes}",
            )

        # A run in JAX gets a copy, so that its state shares no arrays with the method.
        is_pytorch_model = arrays.has_tensors(x)
        return self.earlier_subspaces if is_pytorch_model else trees.copy_tree(self.earlier_subspaces)

    def exchange(
        self, network: Network, work: Task, chosen: Array, x: PyTree, server: PyTree, key: Array
    ) -> tuple[PyTree, PyTree]:
        """Average the clients' changes. After the first task, keep only their part outside the protected subspaces."""
        change = network.ask(work, (x, None), chosen).mean
        if self.earlier_subspaces is None:
            return self.apply_server_step(network, x, change), server
        allowed = arrays.zeros_like(change)
        for layer, basis in zip(find_model_layers(network.problem, x), server.bases, strict=True):
            allowed = layer.replaced(allowed, _project_out(basis, layer.matrix(change)))
        return self.apply_server_step(network, x, allowed), server

    def finish(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Extend each layer's protected subspace by the main directions of this task's inputs.

        Later tasks cannot change what a layer does on its protected subspace. That subspace must hold the fraction
        `threshold` of the energy of the inputs, which is their mean squared norm.

        Return the unchanged model and the new subspaces.
        """
        # Ask all clients to summarize each layer's inputs, and average their replies.
        summaries_by_layer = network.ask(self.sketch, (x, server.bases)).mean
        threshold = network.xp.minimum(self.threshold + server.tasks * self.increment, 1)
        new_bases = []
        new_ranks = []
        for basis, rank, summary in zip(server.bases, server.ranks, summaries_by_layer, strict=True):
            random_combinations, unprotected_energy, uncentered_energy, input_mean = summary

            # Subtracting ‖mean‖² leaves the variance of the inputs.
            total_energy = uncentered_energy - self.centered * input_mean @ input_mean
            moments = unprotected_energy, total_energy, input_mean
            new_basis, new_rank = _extend_basis(basis, rank, random_combinations, moments, threshold)
            new_bases.append(new_basis)
            new_ranks.append(new_rank)
        return x, Subspaces(new_bases, new_ranks, tasks=server.tasks + 1)

    def sketch(self, client: Client, memory: PyTree, message: PyTree, key: Array) -> Reply:
        """Summarize a client's inputs to each layer. This runs once, after the last round.

        `message` has the model and, for each layer, a basis of the input directions that earlier tasks protect. The
        residual of an input is its component orthogonal to that basis.

        For each layer, the reply has four parts:
        - random linear combinations of the residuals, called projections;
        - the sum of squares (energy) of the residuals, divided by the number of data rows;
        - the energy of the inputs, divided likewise;
        - the sum of the inputs, divided likewise.
        """
        x, bases = message

        def add_inputs(
            sums: _InputSums, layer: int, inputs: Array, inputs_per_row: float, call_number: Array
        ) -> PyTree:
            """Add a matrix of inputs to one layer's sums. `call_number` is unique, so each call gets its own key."""
            _, sketch_size = sums.projections.shape
            call_key = jax.random.fold_in(key, call_number)
            return optax.tree.add(sums, _sum_inputs(inputs, bases[layer], sketch_size, inputs_per_row, call_key))

        zeros = [_make_zero_sums(basis, self.sketch_size) for basis in bases]
        if isinstance(client, Client):
            sums_by_layer, row_count = _sum_layer_inputs(client, x, add_inputs, zeros)
        else:  # the client of a PyTorch module
            sums_by_layer, row_count = client.sum_layer_inputs(x, add_inputs, zeros)

        # A client with n of all N rows has the weight w = n / N, by which the server multiplies its reply. After a
        # division by √(w n), the projections of every client enter with the same factor w / √(w n) = 1 / √N.
        xp = arrays.small_array_namespace(x)
        weight = xp.asarray(client.problem.weights)[client.number]
        sketches = []
        for projections, residual_energy, energy, input_sum in sums_by_layer:
            scaled_projections = projections / xp.sqrt(weight * row_count)
            sketches.append(
                (scaled_projections, residual_energy / row_count, energy / row_count, input_sum / row_count)
            )
        return Reply(sketches, memory, value=xp.zeros(()), calls=Calls(local_value=1))

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        ranks = [int(rank) for rank in state.server.ranks]
        widths = [len(basis) for basis in state.server.bases]
        usage = ", ".join(f"{rank} of {width}" for rank, width in zip(ranks, widths, strict=True))
        remarks = [f"protected directions by layer: {usage}"]
        for layer, (rank, width) in enumerate(zip(ranks, widths, strict=True)):
            if rank == width:
                remarks.append(f"layer {layer} is full: it cannot learn another task")
        return tuple(remarks)


def _sum_layer_inputs(
    client: Client, x: PyTree, add: Callable[..., PyTree], initial_sums: list[PyTree]
) -> tuple[PyTree, Count]:
    """Accumulate sums over the inputs of each layer on all of a client's rows. Return them and the number of rows.

    `add(layer_sums, layer_index, inputs, inputs_per_row, call_number)` adds a matrix of inputs to the sums of one
    layer. `inputs_per_row` is 1 for a dense layer, but a convolution has an input for each patch of an image.
    `call_number` differs in each call, and can seed random numbers.
    """
    problem = client.problem
    largest_client_size = problem.largest
    block_size = min(_BLOCK_ROWS, largest_client_size)
    layer_count = len(initial_sums)

    def inputs_of_row(index: Array) -> list[Array]:
        """Return each layer's inputs for one row, or zeros for an index beyond the client's last row."""
        # Read a batch of one row. An index beyond the end reads the last row, whose inputs are then multiplied by 0.
        row = problem.rows_of(client.data, jnp.minimum(index, client.size - 1)[None])
        return [inputs * (index < client.size) for inputs in compute_layer_inputs(problem, x, row)]

    def add_block(block_index: Array, sums_by_layer: list[PyTree]) -> list[PyTree]:
        # The rows are processed in blocks of equal size, so the last block may reach beyond the client's last row.
        inputs_by_layer = jax.vmap(inputs_of_row)(block_index * block_size + jnp.arange(block_size))
        new_sums = []
        for layer_index, inputs in enumerate(inputs_by_layer):
            _, inputs_per_row, width = inputs.shape
            input_matrix = inputs.reshape(-1, width)
            call_number = block_index * layer_count + layer_index
            new_sums.append(add(sums_by_layer[layer_index], layer_index, input_matrix, inputs_per_row, call_number))
        return new_sums

    block_count = -(-client.size // block_size)  # rounded up
    return jax.lax.fori_loop(0, block_count, add_block, initial_sums), client.size


def _sum_inputs(inputs: Array, basis: Array, sketch_size: int, inputs_per_row: float, key: Array) -> _InputSums:
    """Compute the sums for one layer's input vectors, which are the rows of `inputs`.

    `basis` spans the protected subspace. Each row of the data gives `inputs_per_row` vectors, such as image patches.
    """
    columns = arrays.convert_like(inputs.T, basis)
    residuals = _project_out(basis, columns)
    random_coefficients = arrays.draw_uniform(key, (columns.shape[1], sketch_size), columns)

    # An energy grows in proportion to `inputs_per_row`. The sum is scaled so that its squared norm does the same.
    return _InputSums(
        projections=residuals @ random_coefficients,
        residual_energy=(residuals**2).sum(),
        energy=(columns**2).sum(),
        input_sum=columns.sum(axis=1) / inputs_per_row**0.5,
    )


def _make_zero_sums(basis: Array, sketch_size: int | None) -> _InputSums:
    """Return sums of zero for a layer with this square `basis`, in the same array library and dtype as the basis."""
    matrix, scalar, vector = basis[:, :sketch_size], basis[0, 0], basis[0]  # only their shapes and types matter
    return arrays.zeros_like(_InputSums(projections=matrix, residual_energy=scalar, energy=scalar, input_sum=vector))


def _make_empty_subspaces(x: PyTree, weight_matrices: list[Array]) -> Subspaces:
    """Return a subspace of rank 0 for each layer of the model x, given the layers' matrices (inputs × outputs)."""
    xp = arrays.small_array_namespace(x)
    bases = [xp.zeros((len(matrix), len(matrix)), arrays.real_dtype(x)) for matrix in weight_matrices]
    if arrays.has_tensors(x):  # The bases must be tensors like the weights.
        bases = arrays.cast_like(bases, weight_matrices)
    return Subspaces(bases, ranks=[xp.int32(0) for _ in weight_matrices], tasks=xp.int32(0))


def _project_out(basis: Array, columns: Array) -> Array:
    """Remove from each column its part in the span of an orthonormal basis."""
    with jax.default_matmul_precision("highest"):
        return columns - basis @ (basis.T @ columns)


def _extend_basis(
    basis: Array, rank: Array, projections: Array, moments: tuple[Array, Array, Array], threshold: Array
) -> tuple[Array, Array]:
    """Extend an orthonormal basis until it holds the fraction `threshold` of the energy of a layer's inputs.

    The energy is the mean squared norm. The new vectors are the leading left singular vectors of `projections`.

    **Arguments:**
    - `basis`: a square matrix whose first `rank` columns are the basis. The other columns are zero.
    - `projections`: random combinations of the parts of the inputs that are orthogonal to the basis.
    - `moments`: the energy of these orthogonal parts, the total energy, and the mean of the inputs.

    Return the new basis and its rank.
    """
    xp = arrays.array_namespace(basis)
    vectors, singular_values, _ = xp.linalg.svd(arrays.convert_like(projections, basis), full_matrices=False)
    added_count = _count_needed_vectors(singular_values, moments, threshold, eps=xp.finfo(basis.dtype).eps)
    return _append_columns(basis, rank, vectors, added_count)


def _count_needed_vectors(
    singular_values: Array, moments: tuple[Array, Array, Array], threshold: Array, eps: float
) -> Array:
    """Count the singular vectors to add to a basis, so that it holds the fraction `threshold` of the inputs' energy.

    The energy is the mean squared norm. The residual of an input is its component orthogonal to the basis.

    **Arguments:**
    - `singular_values`: the singular values of a random sketch of the residuals, in descending order.
    - `moments`: the energy of the residuals, the total energy of the inputs, and the mean of the inputs.
    - `eps`: the machine epsilon of the basis.
    """
    xp = arrays.small_array_namespace(singular_values)
    singular_values, (residual_energy, total_energy, mean) = arrays.to_numpy((singular_values, moments))

    # The squared singular values give the proportions in which the residual energy is divided among the vectors. So
    # entry k of `remaining_energies` is the residual energy after k vectors have been added.
    sum_of_squares = xp.sum(singular_values**2)
    tail_sums = xp.cumsum(singular_values[::-1] ** 2)[::-1]
    safe_sum = sum_of_squares + (sum_of_squares == 0)  # This is 1 if the sum is 0, which avoids 0 / 0.
    remaining_energies = residual_energy * tail_sums / safe_sum

    # If the inputs were centered, ‖mean‖² was subtracted from the total energy, and adds to its rounding error.
    rounding_error = eps * xp.maximum(total_energy, mean @ mean)
    allowed_energy = xp.maximum((1 - threshold) * total_energy, rounding_error)
    return xp.sum(remaining_energies > allowed_energy)


def _append_columns(basis: Array, rank: Array, vectors: Array, count: Array) -> tuple[Array, Array]:
    """Append the first `count` columns of `vectors` to a basis, and orthonormalize the result.

    The basis is stored in the first `rank` columns of a square matrix. Its other columns are zero, so that the shape
    stays fixed. Return the new matrix and the new rank.
    """
    xp = arrays.array_namespace(basis)
    small_xp = arrays.small_array_namespace(basis)
    columns = small_xp.arange(len(basis))
    shifted_vectors = vectors[:, small_xp.clip(columns - rank, 0, vectors.shape[1] - 1)]
    is_old_column = arrays.convert_like(columns < rank, basis) > 0
    extended = xp.where(is_old_column, basis, shifted_vectors)

    new_rank = small_xp.minimum(rank + count, len(basis))
    orthonormal, _ = xp.linalg.qr(extended)
    return orthonormal * arrays.convert_like(columns < new_rank, basis), new_rank


def _read_subspaces(after: Trained) -> Subspaces:
    """Return the protected subspaces from the result of the last task, or raise `InputError` if it has none."""
    subspaces = getattr(getattr(after, "state", None), "server", None)
    if not (isinstance(subspaces, Subspaces) and subspaces.tasks > 0):
        raise InputError(
            "after", got=trees.describe_array(after), expected="what `train` returned for the last task with `fot`"
        )
    return subspaces


def fot(
    step_size: ScalarOrSchedule | None = None,
    *,
    after: Trained | None = None,
    threshold: float | None = None,
    increment: float = 0.0,
    sketch_size: int | None = None,
    **options: Unpack[LocalOptions],
) -> FOT:
    """Federated orthogonal training (Bakman et al. 2024), a method for `train`, which is called once for each task.

    The first call is `first = train(loss, x0, task, fot())`, the next `train(loss, first.x, other, fot(after=first))`.

    After each task, the method protects the main directions of each layer's inputs. Later tasks cannot change what the
    layer does in these directions. The layers are detected automatically from the loss.

    **Arguments:**
    - `after`: the result of `train` for the previous task.
    - `threshold`: ε, the fraction of the inputs' energy (mean squared norm) to protect, in (0, 1]. By default the mean
      of the inputs is protected, and 0.95 of their variance.
    - `increment`: a number that is added to ε for each finished task.
    - `sketch_size`: s, the number of random combinations of a layer's inputs that a client sends. A task adds at most s
      protected directions. By default s is the layer's number of inputs.
    - `step_size`, `options`: as for `fed_avg`. If `train` rescales the model's variables for the first task, all later
      tasks use the same rescaling.

    **Returns:** a method for `train`. It also serves `minimize` as a solver for a `Clients` problem.

    **Raises:** `InputError` for a number out of range. When a run begins, also if the model has no layers, or if its
    layers differ from those in `after`.

    **Example:** The second task uses both inputs. Training on it leaves the weight of the first task as it was.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> t = np.random.default_rng(0).normal(size=(4, 100))
    >>> loss = lambda W, batch: ((batch[0] @ W)[:, 0] - batch[1]) ** 2 / 2
    >>> first_task = [(np.outer(x, [1, 0]), 2 * x) for x in t]
    >>> second_task = [(np.outer(x, [1, 1]), -x) for x in t]
    >>> first = fl.federated.train(loss, np.zeros((2, 1)), first_task, fl.federated.fot(0.05), key=0)
    >>> second = fl.federated.train(loss, first.x, second_task, fl.federated.fot(0.05, after=first), key=0)
    >>> print(first.x.ravel().round(1), second.x.ravel().round(1))
    [2. 0.] [ 2. -3.]
    ```
    """
    # Rescaling the inputs would change the meaning of a user's threshold. So `with_units` tells `train` not to rescale
    # if a threshold is given.
    fields = make_fed_avg_fields(step_size, options, with_units=(threshold,))

    # A large mean would hold nearly all the energy. So the default threshold applies to the centered inputs.
    is_centered = threshold is None
    if threshold is None:
        threshold = _DEFAULT_THRESHOLD
    check_positive("threshold", threshold)
    if not is_traced(threshold) and threshold > 1:
        raise InputError("threshold", got=threshold, expected="a fraction above 0 and at most 1")
    check_nonnegative("increment", increment)
    if sketch_size is not None:
        check_count("sketch_size", sketch_size, 1)
        sketch_size = int(sketch_size)

    return FOT(
        **fields,
        # Multiplying by 1.0 converts an integer to a float, and also works for a traced value.
        threshold=1.0 * threshold,
        increment=1.0 * increment,
        earlier_subspaces=None if after is None else _read_subspaces(after),
        variables=getattr(after, "variables", None),  # the rescaling of the earlier tasks
        sketch_size=sketch_size,
        centered=is_centered,
    )
