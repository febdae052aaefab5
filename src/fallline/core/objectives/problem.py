"""Problems: data and an objective, and the oracles that methods may call.

A plain callable is a problem already. `Objective` adds what a certificate can use (a lower bound, the tangents of a
symmetry); `FiniteSum` is a mean of per-example losses. If you have oracles in closed form, write a subclass of
`Problem`, or of `EmpiricalRisk` for a mean over examples.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, SupportsIndex

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..arrays import trees
from ..arrays._exact_integers import reduce_with_integers
from ..errors import InputError, check_count, check_finite_number, check_flag
from ..results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..tracing.smoothness import find_nonsmooth_operations
from ._epochs import draw_rows
from ._host_rows import convert_examples, seed_rows
from ._row_blocks import (
    choose_block_size,
    choose_subsample_size,
    evenly_spread_rows,
    gradient_in_blocks,
    losses_in_blocks,
)
from ._table_loss import encode_tables, read_exact_data

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup  # pyright: ignore[reportMissingImports]

__all__ = [
    "Declared",
    "DerivativeErrors",
    "EmpiricalRisk",
    "FiniteSum",
    "Objective",
    "Problem",
    "as_lower_bound",
    "check_symmetry",
]


class DerivativeErrors(NamedTuple):
    """The errors of finite differences: in the `gradient`, and in the Hessian's product with a unit vector (`hvp`).

    `calls` are the oracle calls that it took to measure them.
    """

    gradient: float = 0.0
    hvp: float = 0.0
    calls: Calls = Calls()


class Problem(eqx.Module):
    """Data and an objective of a point `x`, any pytree of floating or complex arrays.

    A subclass defines `value`; it overrides another oracle only where a closed form is faster.
    Arrays among its fields are data: changing their values never recompiles.

    `measures` names the metrics, real scalars by which a point is judged, and `measure` computes them. Records,
    progress, stopping rules and the tests for stalled and diverged runs use them; races compare the first one, where
    lower is better. `measuring` counts the oracle calls of one `measure`, and `prices` has the cost of each oracle.

    A problem without gradients sets `oracles = frozenset({"value"})`, `measures = ("value",)` and
    `measuring = Calls(value=1)`. One with constraints may add the metric `"infeasibility"`.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "gradient", "hvp"})
    measures: ClassVar[tuple[str, ...]] = ("value", "gradient_norm")
    measuring: ClassVar[Calls] = Calls(gradient=1)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        """Compute each metric that `measures` names at `x`, as a real scalar."""
        value, gradient = self.value_and_gradient(x)
        return {"value": value, "gradient_norm": trees.norm(gradient)}

    def subsample_for_records(self, x: PyTree) -> tuple[Problem, Calls] | None:
        """Return the problem on a fixed subsample of its data and the calls of one `measure` of that, or None."""
        return None

    @property
    def prices(self) -> Mapping[str, float]:
        """What one call of each oracle costs, in gradients of the whole objective. Races and call budgets use it."""
        return DEFAULT_ORACLE_COSTS

    @property
    def random(self) -> bool:
        """Whether methods should use minibatches instead of the full gradient."""
        return False

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        """Value and gradient on a random sample: unbiased estimates of those of the full objective."""
        raise NotImplementedError(f"{type(self).__name__} has no oracle 'minibatch'")

    def value(self, x: PyTree) -> Float[Array, ""]:
        """The objective at `x`: a real scalar."""
        raise NotImplementedError(f"{type(self).__name__} does not define 'value'")

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        """Value and gradient at `x`, computed together.

        For complex leaves the gradient is the steepest-ascent direction in the inner product
        Re⟨u, v⟩: the conjugate of what `jax.grad` returns.
        """
        value, gradient = jax.value_and_grad(self.value)(x)
        return value, jax.tree.map(lambda g: jnp.conj(g) if jnp.iscomplexobj(g) else g, gradient)

    def gradient(self, x: PyTree) -> PyTree:
        """Gradient at `x`; see `value_and_gradient` for the complex convention."""
        return self.value_and_gradient(x)[1]

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        """Hessian–vector product: the derivative of the gradient along `v`, forward over reverse."""
        return jax.jvp(self.gradient, (x,), (v,))[1]

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        """The function `v -> H(x) v`, for many products at one point: the gradient is linearized once."""
        if type(self).hvp is Problem.hvp:
            return jax.linearize(self.gradient, x)[1]
        return lambda v: self.hvp(x, v)

    @property
    def lower_bound(self) -> Float[Array, ""] | float | None:
        """A lower bound of the objective if one is known (0 for a residual), else None."""
        return None

    def symmetry(self, x: PyTree) -> PyTree | None:
        """Directions along which the objective is constant by symmetry, stacked on a leading axis."""
        return None

    def kinks(self, x: PyTree) -> list[str]:
        """Name the primitives because of which the objective may not be twice differentiable in `x`."""
        return find_nonsmooth_operations(self.value, x)

    def errors(self, x: PyTree) -> DerivativeErrors:
        """The errors of gradient and Hessian–vector products at `x`, if they are finite differences.

        Not called by compiled code.
        """
        return DerivativeErrors()

    def check(self, x: PyTree) -> None:
        """Raise `InputError`, before a run is compiled, where the problem cannot be used from `x`."""

    def aux(self, x: PyTree) -> Any:
        """The second result of the user's function, if it has one (`has_aux`)."""
        return None

    def statistics(self, x: PyTree) -> list[Array] | None:
        """The running statistics of a network with the parameters `x`; see `core.objectives.model_state`."""
        return None

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        """The same problem for a point `x` made of arrays only; `rebuild` gives it the form of the user's."""
        return self

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        """Call the user's functions on all data, without blocks or devices, for the check of their integers."""
        return self.value(x)

    @property
    def label(self) -> str:
        """The name that messages use."""
        return type(self).__name__


def as_lower_bound(lower_bound: Any) -> Any:
    """A declared lower bound as an array of the run's precision, or None."""
    if lower_bound is None:
        return None
    check_finite_number("lower_bound", lower_bound)
    return np.asarray(lower_bound, jax.dtypes.canonicalize_dtype(float))


def check_symmetry(symmetry: object) -> None:
    """Refuse a symmetry that is neither a function nor None."""
    if symmetry is not None and not callable(symmetry):
        raise InputError("symmetry", got=repr(symmetry), expected="a function x -> tangents, or None")


class Declared(Problem):
    """A problem whose lower bound and symmetry the user declares."""

    declared_bound: Any
    tangents: Callable[..., Any] | None = eqx.field(static=True)

    @property
    def lower_bound(self) -> Any:
        return self.declared_bound

    def symmetry(self, x: PyTree) -> PyTree | None:
        return None if self.tangents is None else self.tangents(x)


class Objective(Declared):
    """A function `fn(x, *args) -> scalar`, with known facts that certificates use.

    **Arguments:**
    - `fn`: returns a real scalar, or `(scalar, aux)` with `has_aux=True`.
    - `args`: further arguments, any pytree; arrays in it are data.
    - `lower_bound`: a number that the objective never goes below.
    - `symmetry`: `x -> tangents`, a pytree like `x` with a leading axis: directions of invariance.
    - `smooth`: True says that the objective is smooth although its program has nondifferentiable operations, such as
      `abs`.
    - `is_likelihood`: True says that it is a negative log-likelihood, whose curvature gives the standard errors of the
      parameters.
    """

    fn: Callable[..., Any] = eqx.field(static=True)
    args: tuple = ()
    has_aux: bool = eqx.field(static=True, default=False)
    smooth: bool = eqx.field(static=True, default=False)
    is_likelihood: bool = eqx.field(static=True, default=False)

    def __init__(
        self,
        fn: Callable[..., Any],
        args: tuple = (),
        *,
        lower_bound: float | None = None,
        symmetry: Callable[..., Any] | None = None,
        has_aux: bool = False,
        smooth: bool = False,
        is_likelihood: bool = False,
    ):
        if not callable(fn):
            raise InputError("problem", got=f"{type(fn).__name__}", expected="a callable fn(x, *args) or a Problem")
        if not isinstance(args, tuple):
            raise InputError("args", got=type(args).__name__, expected="a tuple: args=(data,) even for one argument")
        check_symmetry(symmetry)
        check_flag("has_aux", has_aux)
        check_flag("smooth", smooth)
        check_flag("is_likelihood", is_likelihood)

        self.fn = fn
        self.args = args
        self.declared_bound = as_lower_bound(lower_bound)

        # `symmetry(x)` returns the tangents at x of the directions in which the objective does not change.
        self.tangents = symmetry
        self.has_aux = has_aux

        # Whether the user declares the objective smooth, although it uses operations such as `abs`.
        self.smooth = smooth

        # Whether the objective is a negative log-likelihood, whose curvature gives standard errors.
        self.is_likelihood = is_likelihood

    def value(self, x: PyTree) -> Float[Array, ""]:
        out = self.fn(x, *self.args)
        return out[0] if self.has_aux else out

    def aux(self, x: PyTree) -> Any:
        return self.fn(x, *self.args)[1] if self.has_aux else None

    def kinks(self, x: PyTree) -> list[str]:
        return [] if self.smooth else super().kinks(x)

    @property
    def label(self) -> str:
        return getattr(self.fn, "__name__", type(self.fn).__name__)


class EmpiricalRisk(Declared):
    """The mean of the losses of n examples. A subclass defines `losses`; `FiniteSum` takes them as a function.

    **Arguments:** `data`, `batch_size`, `lower_bound`, `symmetry`: as for `FiniteSum`.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"minibatch", "per_example"}

    data: PyTree
    batch_size: int | None = eqx.field(static=True, default=None)

    def __init__(
        self,
        data: PyTree,
        batch_size: int | None = None,
        *,
        lower_bound: float | None = None,
        symmetry: Callable[..., Any] | None = None,
    ):
        data = convert_examples("data", data, keeps_float64=True)
        leaves = jax.tree.leaves(data)
        if not leaves:
            raise InputError("data", got="a pytree without leaves", expected="arrays with a leading axis of examples")

        # One of several ranks may have few rows, or none.
        has_all_rows = find_group(self) is None
        lengths = {np.shape(leaf)[:1] for leaf in leaves}
        if len(lengths) != 1 or () in lengths or (has_all_rows and (0,) in lengths):
            shapes = ", ".join(dict.fromkeys(map(trees.describe_array, leaves)))
            raise InputError("data", got=shapes, expected="arrays that share one leading axis of at least one example")

        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
            num_examples = len(leaves[0])
            if has_all_rows and batch_size > num_examples:
                raise InputError(
                    "batch_size", got=batch_size, expected=f"at most the number of examples, {num_examples}"
                )
            batch_size = int(batch_size)
        check_symmetry(symmetry)

        self.data = data
        self.batch_size = batch_size

        # A value below which the user declares that the objective cannot fall, or None.
        self.declared_bound = as_lower_bound(lower_bound)

        # `symmetry(x)` returns the tangents at x of the directions in which the objective does not change.
        self.tangents = symmetry

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return reduce_with_integers(self) or super().__reduce_ex__(protocol)

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        """Per-example losses on the given rows."""
        raise NotImplementedError(f"{type(self).__name__} does not define 'losses'")

    def _losses_or_mean(self, x: PyTree, batch: PyTree) -> Array:
        """Compute `losses` for a caller that only averages them, so that a user's loss may return the mean itself."""
        return self.losses(x, batch)

    @property
    def random(self) -> bool:
        return self.batch_size is not None

    @property
    def size(self) -> int:
        """Number of examples n."""
        return np.shape(jax.tree.leaves(self.data)[0])[0]

    @property
    def prices(self) -> Mapping[str, float]:
        """The common cost weights, and that of `component`, the gradient of one example."""
        return {**DEFAULT_ORACLE_COSTS, "component": 1 / self.size}

    def value(self, x: PyTree) -> Float[Array, ""]:
        data = read_exact_data(self)
        return jnp.mean(losses_in_blocks(lambda rows: self._losses_or_mean(x, rows), data, self.rows_per_block(x)))

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        has_own_value = type(self).value is not EmpiricalRisk.value
        return self.value(x) if has_own_value else self._losses_or_mean(x, self.data)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        if self._is_in_blocks(x):
            return gradient_in_blocks(self._losses_or_mean, x, read_exact_data(self), self.rows_per_block(x))
        return super().value_and_gradient(x)

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        if self._is_in_blocks(x):  # a linearized gradient would store the activations of all rows
            return lambda v: self.hvp(x, v)
        return super().hessian(x)

    def rows_per_block(self, x: PyTree) -> int:
        """Number of rows that a pass over all data evaluates at once."""
        return (
            self.size if self.batch_size is None else min(self.size, choose_block_size(self.data, x, self.batch_size))
        )

    def _is_in_blocks(self, x: PyTree) -> bool:
        """Whether the objective is the plain mean of the losses, and these take several blocks."""
        return type(self).value is EmpiricalRisk.value and self.rows_per_block(x) < self.size

    def subsample_for_records(self, x: PyTree) -> tuple[Problem, Calls] | None:
        """Restrict the problem to a fixed subsample of its rows, on which a run's metrics can be estimated cheaply.

        The records of a run are the metrics in its history, such as the value and the gradient norm.

        Return the restricted problem, and the cost of one estimate in minibatch calls. Return None if a subsample is
        unsuitable or saves too little.
        """
        # A subclass may compute its metrics (`measure`) or its gradient in another way than as a mean over rows.
        cls = type(self)
        has_custom_metrics = cls.measure is not Problem.measure
        has_custom_gradient = cls.value_and_gradient is not EmpiricalRisk.value_and_gradient
        has_custom_value = cls.value is not EmpiricalRisk.value
        if self.batch_size is None or has_custom_metrics or has_custom_gradient or has_custom_value:
            return None
        num_rows = choose_subsample_size(self.size, self.rows_per_block(x))
        if num_rows is None:
            return None

        def take_subsample(array: Array) -> Array:
            return jnp.take(array, evenly_spread_rows(num_rows, self.size), axis=0)

        subsample = jax.tree.map(take_subsample, read_exact_data(self))
        restricted = eqx.tree_at(lambda problem: problem.data, self, subsample)
        return restricted, Calls(minibatch=-(-num_rows // self.batch_size))

    def per_example_gradients(self, x: PyTree, batch: PyTree) -> PyTree:
        """The gradient of the loss of each row, stacked on a leading axis."""

        def example_loss(x: PyTree, row: PyTree) -> Array:
            return self.losses(x, jax.tree.map(lambda a: a[None], row))[0]

        gradients = jax.vmap(jax.grad(example_loss), in_axes=(None, 0))(x, batch)
        return jax.tree.map(lambda g: jnp.conj(g) if jnp.iscomplexobj(g) else g, gradients)

    def sample(self, key: Array) -> PyTree:
        """A minibatch of `batch_size` rows: uniform with replacement, or in a race the next of an epoch."""
        rows = draw_rows(key, self.batch_size or self.size, self.size)
        return seed_rows(jax.tree.map(lambda a: jnp.take(a, rows, axis=0), read_exact_data(self)), key)

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        """Value and gradient on one random minibatch: unbiased estimates of those of the full objective."""
        batch = self.sample(key)
        return _Minibatch(self, batch).value_and_gradient(x)


class FiniteSum(EmpiricalRisk):
    """The mean of per-example losses: (1/n) Σᵢ loss(x, data)ᵢ.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`, or their mean unless the method needs single
      rows. With a third parameter `key` it gets a new key for each minibatch. A network may be in training mode if
      `minimize` is given a solver: the result then has the running statistics of the final parameters. For a loss in
      PyTorch, `x` is a module or a pytree of tensors.
    - `data`: a pytree of arrays or tensors with one leading axis of length n, or a PyTorch `Dataset`. It may hold
      frames of pandas or Polars, which the loss reads as `rows["age"]` or as a matrix, and sparse matrices of SciPy,
      JAX or PyTorch, whose rows it gets as a `BCOO` or a sparse tensor. Each run rounds the data to its own precision.
    - `batch_size`: rows of a minibatch, drawn uniformly with replacement; with None the problem is
      deterministic and methods see the full objective. With a batch size, passes over large data run in blocks.
    - `lower_bound`, `symmetry`: as for `Objective`.
    - `group`: a process group of `torch.distributed`, for the default solver and a loss in PyTorch. Each of its ranks
      passes its own rows, in any number, and the mean is over the rows of all. They start from the first rank's point.
    """

    loss: Callable[..., Any] = eqx.field(static=True, default=None)  # type: ignore[assignment]
    group: ProcessGroup | None = eqx.field(static=True, default=None)

    def __init__(
        self,
        loss: Callable[..., Any],
        data: PyTree,
        batch_size: int | None = None,
        *,
        lower_bound: float | None = None,
        symmetry: Callable[..., Any] | None = None,
        group: ProcessGroup | None = None,
    ):
        if not callable(loss):
            raise InputError(
                "loss", got=type(loss).__name__, expected="a callable loss(x, batch) -> per-example losses"
            )
        if group is not None:  # A subclass may have set a field of this name already.
            self.group = group
        if group is not None and find_group(self) is None:
            expected = "a process group of torch.distributed that has this rank, such as torch.distributed.group.WORLD"
            raise InputError("group", got=repr(group), expected=expected)
        if type(self) is FiniteSum:  # A subclass may read its data, or call its loss, in another way.
            loss, data = encode_tables(loss, data, batch_size)
        super().__init__(data, batch_size, lower_bound=lower_bound, symmetry=symmetry)
        self.loss = loss

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        refuse_group(self)
        return self.loss(x, batch)

    @property
    def label(self) -> str:
        return f"FiniteSum({getattr(self.loss, '__name__', type(self.loss).__name__)})"


def find_group(problem: object) -> ProcessGroup | None:
    """Return the process group of a `FiniteSum`, or None. A subclass may use the name `group` for something else."""
    group = vars(problem).get("group") if isinstance(problem, FiniteSum) else None
    torch = sys.modules.get("torch")
    return group if group is not None and torch and isinstance(group, torch.distributed.ProcessGroup) else None


def refuse_group(problem: object) -> None:
    """Raise `InputError` if other ranks hold rows of a problem too, for a method that would see only those of one."""
    if find_group(problem) is not None:
        expected = "None, except with the default solver or certify, a plain FiniteSum, and a point in PyTorch"
        raise InputError("group", got="a process group", expected=expected)


class _Minibatch(Problem):
    """The mean loss of the problem `parent` on one batch of its rows."""

    parent: EmpiricalRisk
    batch: PyTree

    def value(self, x: PyTree) -> Float[Array, ""]:
        return jnp.mean(self.parent._losses_or_mean(x, self.batch))  # pyright: ignore[reportPrivateUsage]
