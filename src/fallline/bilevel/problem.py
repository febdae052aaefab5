"""Bilevel problems: minimize f(x, y) over x, where y is a solution of its own problem, which depends on x.

    min over x ∈ X of f(x, y*(x)),   y*(x) ∈ argmin over y ∈ Y of g(x, y)

x may be weights of examples, penalties or features, and y the model that is trained with them. The point of a run is
the pair (x, y) of both.
"""

from __future__ import annotations

import copy
import dataclasses
import math
from collections.abc import Callable, Mapping
from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.arrays import inputs, trees
from ..core.errors import InputError, call_or_raise_input_error, check_count, check_positive
from ..core.models._torch_point import TorchPoint
from ..core.models._torch_sampled import BridgedLoss, BridgedProblem
from ..core.objectives._host_rows import HostRows, convert_examples, seed_rows
from ..core.objectives._row_blocks import choose_block_size, choose_subsample_size, evenly_spread_rows, mean_of_blocks
from ..core.objectives.problem import Problem
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..parts._power_iteration import power_iteration
from ..parts.prox import Prox
from .metric import MAX_PRECONDITIONED_SIZE, minimize_by_newton

__all__ = [
    "NUM_POWER_ITERATIONS",
    "Bilevel",
    "estimate_max_curvature",
    "interpolate",
    "power_iteration_step",
    "split_pair",
    "take_projected_step",
]

LevelFunction = Callable[..., PyTree]
"""The objective of one level: a function `(x, y)` or `(x, y, batch)` that returns a scalar."""

Number = float | Array
"""A setting of a solver. It is given as a Python number, and is an array during a run."""

_NEWTON_TOLERANCE = 1e-5  # the lower level is solved if a further step would gain less than this fraction of its value
NUM_POWER_ITERATIONS = 20  # power iterations for a largest curvature, which a step size needs only roughly
# The Hessian of a preconditioned level has at most 64 columns: with 64 rows for each it is accurate to about a quarter.
_ROWS_PER_COLUMN = 64
_CURVATURE_ROWS = _ROWS_PER_COLUMN * MAX_PRECONDITIONED_SIZE
_CURVATURE_DECAY = 0.9  # An estimate then is near the largest of the last ten minibatches.


class Bilevel(Problem):
    """Minimize `upper` over x, where y minimizes `lower` for that x. The point is a pair `(x, y)` of pytrees.

    **Arguments:**
    - `upper`, `lower`: f and g, functions `(x, y) -> scalar`; where the level has data, `(x, y, batch)`, with
      one loss for each row or their mean. For functions in PyTorch, x and y are modules or pytrees of tensors.
    - `upper_data`, `lower_data`: pytrees of arrays or tensors with one leading axis of rows, or PyTorch `Dataset`s.
    - `batch_size`: rows of a minibatch, drawn uniformly with replacement from the data of each level. A level with no
      more rows than that uses all of them. With None the problem is deterministic.
    - `x_set`, `y_set`: convex sets X and Y with a projection, such as `Box(0, 1)` of `fallline.parts.prox`.

    The metrics are `value`, which is f(x, y), and `lower_gradient_norm`, the norm of ∇_y g(x, y); with a set Y it is
    that of y − Π_Y(y − ∇_y g(x, y)). A point is feasible where the second one is 0. Both are computed with all data;
    default records of a run on minibatches may be estimates, as for `FiniteSum`.

    Calls of the oracles are counted by level: `upper_gradient`, `lower_gradient`, and `lower_product` for a product of
    a vector with second derivatives of g.

    **Raises:** `InputError` for levels that are not functions, data without a common leading axis, and sets that have
    no projection; and at the start of a run for functions that do not return one real number.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "upper_gradient", "lower_gradient", "lower_product"})
    measures: ClassVar[tuple[str, ...]] = ("value", "lower_gradient_norm")
    measuring: ClassVar[Calls] = Calls(value=1, gradient=1)

    upper: LevelFunction = eqx.field(static=True)
    lower: LevelFunction = eqx.field(static=True)
    upper_data: PyTree
    lower_data: PyTree
    batch_size: int | None = eqx.field(static=True)
    x_set: Prox | None
    y_set: Prox | None
    rebuild: Callable[[PyTree], PyTree] | None

    def __init__(
        self,
        upper: LevelFunction,
        lower: LevelFunction,
        *,
        upper_data: PyTree = None,
        lower_data: PyTree = None,
        batch_size: int | None = None,
        x_set: Prox | None = None,
        y_set: Prox | None = None,
    ):
        """Check and store the two levels, their data, and the sets."""
        for name, function in (("upper", upper), ("lower", lower)):
            if not callable(function):
                raise InputError(
                    name, got=repr(function), expected=f"a function {name}(x, y) -> scalar, or {name}(x, y, batch)"
                )
        check_set("x_set", x_set)
        check_set("y_set", y_set)

        self.upper = upper
        self.lower = lower
        self.upper_data = _check_data("upper_data", upper_data)
        self.lower_data = _check_data("lower_data", lower_data)
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
            if upper_data is None and lower_data is None:
                raise InputError("batch_size", got=batch_size, expected="None where neither level has data")
            batch_size = int(batch_size)
        self.batch_size = batch_size
        self.x_set = x_set
        self.y_set = y_set
        self.rebuild = None

    # ---- what methods ask -------------------------------------------------------------------------------------------

    def upper_sample(self, key: Array | None) -> PyTree:
        """Draw rows for `upper`, the same ones for the same key: a minibatch, or all data without `batch_size`."""
        return self._draw_rows(self.upper_data, key)

    def lower_sample(self, key: Array | None) -> PyTree:
        """Draw rows for `lower`; see `upper_sample`."""
        return self._draw_rows(self.lower_data, key)

    def upper_value(self, x: PyTree, y: PyTree, sample: PyTree) -> Float[Array, ""]:
        """Compute f(x, y) on a sample."""
        return self._call_level(self.upper, x, y, sample)

    def lower_value(self, x: PyTree, y: PyTree, sample: PyTree) -> Float[Array, ""]:
        """Compute g(x, y) on a sample."""
        return self._call_level(self.lower, x, y, sample)

    def upper_gradient(self, x: PyTree, y: PyTree, sample: PyTree) -> tuple[PyTree, PyTree]:
        """Compute ∇_x f and ∇_y f at (x, y) on a sample."""
        return jax.grad(self.upper_value, (0, 1))(x, y, sample)

    def lower_gradient(self, x: PyTree, y: PyTree, sample: PyTree) -> tuple[PyTree, PyTree]:
        """Compute ∇_x g and ∇_y g at (x, y) on a sample."""
        return jax.grad(self.lower_value, (0, 1))(x, y, sample)

    def lower_product(self, x: PyTree, y: PyTree, v: PyTree, sample: PyTree) -> tuple[PyTree, PyTree]:
        """Compute ∇²_xy g · v and ∇²_yy g · v at (x, y) on a sample, as the gradient of ⟨∇_y g, v⟩."""

        def derivative_along_v(x: PyTree, y: PyTree) -> Array:
            return jax.jvp(lambda y: self.lower_value(x, y, sample), (y,), (v,))[1]

        return jax.grad(derivative_along_v, (0, 1))(x, y)

    # ---- what every problem has -------------------------------------------------------------------------------------

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Compute f at the pair `x`, with all data."""
        return self._evaluate_on_all_rows(self.upper_value, *split_pair(x), self.upper_data)

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        pair = split_pair(x)
        return self.upper_value(*pair, self.upper_data), self.lower_value(*pair, self.lower_data)

    def _evaluate_on_all_rows(
        self, level: Callable[..., Array], x: PyTree, y: PyTree, data: PyTree
    ) -> Float[Array, ""]:
        """Evaluate a level on all its data: in blocks of rows if these are many and minibatches are allowed."""
        if self.batch_size is None or data is None:
            return level(x, y, data)
        return mean_of_blocks(lambda rows: level(x, y, rows), data, choose_block_size(data, y, self.batch_size))

    def subsample_for_records(self, x: PyTree) -> tuple[Problem, Calls] | None:
        """Return a copy of the problem with fewer rows, on which the values in a run's history are estimated cheaply.

        Also return the oracle calls that one entry of the history costs.

        Return None if the history should use all rows. This is the case for a subclass of `Bilevel`, for a problem
        without minibatches, and for data so small that a subsample would save little.
        """
        if type(self) is not Bilevel or self.batch_size is None:
            return None

        # The size of a row is taken from the lower level's data, if there is any.
        data = self.upper_data if self.lower_data is None else self.lower_data
        _, y = split_pair(x)
        rows_per_block = choose_block_size(data, y, self.batch_size)
        row_count = choose_subsample_size(num_rows=self.size, block_rows=rows_per_block)
        if row_count is None:
            return None

        subsamples = {name: _limit_rows(getattr(self, name), row_count) for name in ("upper_data", "lower_data")}
        smaller = replace_fields(self, **subsamples)

        num_levels = 2  # The rows are counted once for the upper level and once for the lower level.
        return smaller, Calls(minibatch=num_levels * math.ceil(row_count / self.batch_size))

    def curvature_rows(self, data: PyTree) -> PyTree:
        """Return the rows of a level from which its curvature is estimated: with minibatches, a bounded number."""
        min_rows = data.min_curvature_rows if isinstance(data, HostRows) else _CURVATURE_ROWS
        return data if self.batch_size is None else _limit_rows(data, max(min_rows, self.batch_size))

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x), "lower_gradient_norm": self.lower_gradient_norm(x)}

    def lower_gradient_norm(self, x: PyTree) -> Float[Array, ""]:
        """Measure how far the pair's y is from a solution of the lower level, by its projected gradient on all data."""
        outer, y = split_pair(x)
        data = self.lower_data
        if self.batch_size is None or data is None or _count_rows(data) <= choose_block_size(data, y, self.batch_size):
            _, gradient = self.lower_gradient(outer, y, data)
        else:
            gradient = jax.grad(self.total_lower, 1)(outer, y)
        if self.y_set is None:
            return trees.norm(gradient)
        return trees.norm(jax.tree.map(jnp.subtract, y, take_projected_step(y, gradient, 1.0, self.y_set)))

    def reduced(self, x: PyTree) -> tuple[Callable[[PyTree], Array] | None, PyTree]:
        """Return the function x ↦ f(x, y*(x)) near a pair, or None for a large or constrained y; and its x."""
        outer, y = split_pair(x)
        is_solvable = (
            self.y_set is None
            and "lower_gradient_norm" in self.measures
            and trees.flat_size(y) <= MAX_PRECONDITIONED_SIZE
        )
        if not is_solvable:
            return None, outer
        return jax.tree_util.Partial(_reduced_value, self, y), outer

    def total_lower(self, x: PyTree, y: PyTree) -> Float[Array, ""]:
        """Compute g with all data."""
        return self._evaluate_on_all_rows(self.lower_value, x, y, self.lower_data)

    @property
    def random(self) -> bool:
        return self.batch_size is not None

    @property
    def size(self) -> int:
        """The number of rows of the lower level, or of the upper one if the lower has no data."""
        data = self.upper_data if self.lower_data is None else self.lower_data
        return _count_rows(data)

    @property
    def prices(self) -> Mapping[str, float]:
        """A gradient of one level costs 1 with all data; with minibatches it is the fraction of their rows."""
        fraction = 1.0 if self.batch_size is None else min(1.0, self.batch_size / self.size)
        return {
            **DEFAULT_ORACLE_COSTS,
            "upper_gradient": fraction,
            "lower_gradient": fraction,
            "lower_product": 2 * fraction,
        }

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Bilevel:
        return eqx.tree_at(lambda p: p.rebuild, self, rebuild, is_leaf=lambda leaf: leaf is None)

    def check(self, x: PyTree) -> None:
        self.check_lower(*split_pair(x), self.lower_data)

    def check_lower(self, x: PyTree, y: PyTree, data: PyTree) -> None:
        """Reject a function `lower` that fails or does not return a real scalar."""
        output = call_or_raise_input_error("lower", self.label, lambda: jax.eval_shape(self.lower_value, x, y, data))
        leaves = jax.tree.leaves(output)
        if len(leaves) != 1 or leaves[0].shape != () or not jnp.issubdtype(leaves[0].dtype, jnp.floating):
            raise InputError(
                "lower",
                got=f"a function returning {', '.join(map(trees.describe_array, leaves))}",
                expected="a real scalar",
            )

    @property
    def label(self) -> str:
        return f"{type(self).__name__}({getattr(self.upper, '__name__', type(self.upper).__name__)})"

    def _bridge_levels(self, x0: PyTree) -> BridgedProblem:
        """Convert a problem whose functions compute in PyTorch."""
        point = TorchPoint(split_pair(x0))
        y_size = trees.flat_size(point.arrays[1])
        min_rows = _ROWS_PER_COLUMN * y_size if y_size <= MAX_PRECONDITIONED_SIZE else 1
        fields = {}
        for name in ("upper", "lower", "constraint"):
            function = getattr(self, name, None)
            if function is None:
                continue
            fields[name] = BridgedLoss(name, function, point, getattr(self, f"{name}_data", None), self.batch_size)
            if fields[name].rows is not None:
                fields[f"{name}_data"] = dataclasses.replace(fields[name].rows, min_curvature_rows=min_rows)
        return BridgedProblem(replace_fields(self, **fields), point.arrays, fields["lower"].export)

    def _draw_rows(self, data: PyTree, key: Array | None) -> PyTree:
        if self.batch_size is None or data is None or self.batch_size >= _count_rows(data):
            return data if key is None else seed_rows(data, key)
        assert key is not None
        rows = jax.random.randint(key, (self.batch_size,), 0, _count_rows(data))
        return seed_rows(jax.tree.map(lambda array: jnp.take(array, rows, axis=0), data), key)

    def _call_level(self, function: LevelFunction, x: PyTree, y: PyTree, sample: PyTree) -> PyTree:
        """Call a user's function with the point in the user's form, and with the sample if its level has data."""
        if self.rebuild is not None:
            x, y = self.rebuild((x, y))
        if sample is None:
            return function(x, y)
        result = function(x, y, sample)
        has_row_losses = getattr(result, "shape", None) == (_count_rows(sample),)
        return jnp.mean(result) if has_row_losses else result


def has_settings(solver: object, settings: Mapping[str, float | None]) -> bool:
    """Tell whether the fields of a solver are these Python numbers. An array, as in a sweep, is the user's choice."""
    fields = {name: getattr(solver, name) for name in settings}
    return not any(map(eqx.is_array, fields.values())) and fields == settings


def is_training(problem: Bilevel, y: PyTree) -> bool:
    """Whether the levels have data, and the lower one is too large or too slow to be solved by Newton's method."""
    has_data = problem.random or problem.upper_data is not None
    return has_data and (trees.flat_size(y) > MAX_PRECONDITIONED_SIZE or isinstance(problem.lower, BridgedLoss))


def is_stochastic_training(problem: Bilevel, y: PyTree) -> bool:
    """Whether the lower level has minibatches, and is too large or too slow to be solved by Newton's method."""
    return problem.random and is_training(problem, y)


def replace_fields(problem: Bilevel, **fields: object) -> Bilevel:
    """Return a copy of a problem with other fields. Unlike `dataclasses.replace`, this calls no constructor."""
    duplicate = copy.copy(problem)
    vars(duplicate).update(fields)
    return duplicate


def _reduced_value(problem: Bilevel, y_start: PyTree, x: PyTree) -> Float[Array, ""]:
    """Compute f(x, y*(x)), with y* by Newton's method from `y_start`. It is NaN where that does not converge."""
    x = x if problem.x_set is None else problem.x_set(x, 1.0)
    y, remaining_gain = minimize_by_newton(lambda y: jax.grad(problem.total_lower, 1)(x, y), y_start)
    return jnp.where(is_negligible_gain(remaining_gain, problem.total_lower(x, y)), problem.value((x, y)), jnp.nan)


def is_negligible_gain(gain: Array, lower_value: Array) -> Array:
    """Return whether the gain of a further Newton step is so small that the lower level counts as solved."""
    return gain <= _NEWTON_TOLERANCE * (jnp.abs(lower_value) + _NEWTON_TOLERANCE)


def check_set(argument: str, value: object, *, optional: bool = True) -> None:
    """Reject anything but a set with a projection, or None where it is optional."""
    if (value is None and optional) or (isinstance(value, Prox) and hasattr(value, "project")):
        return
    got = f"the class {value.__name__}" if isinstance(value, type) else type(value).__name__
    raise InputError(argument, got, expected="a set with a projection, such as Box(0, 1) of fallline.parts.prox")


def check_positive_or_infinite(argument: str, value: float) -> None:
    """Reject anything but a positive number or `math.inf`, which switches a limit off."""
    if not (isinstance(value, float) and value == math.inf):
        check_positive(argument, value)


def _check_data(argument: str, data: PyTree) -> PyTree:
    """Convert the data of a level to finite arrays that share a leading axis of rows."""
    if data is None:
        return None
    data = convert_examples(argument, data)
    leaves = jax.tree.leaves(data)
    lengths = {np.shape(leaf)[0] if np.ndim(leaf) else 0 for leaf in leaves}
    if len(lengths) != 1 or 0 in lengths or not all(hasattr(leaf, "dtype") for leaf in leaves):
        shapes = ", ".join(dict.fromkeys(map(trees.describe_array, leaves))) or "a pytree without leaves"
        raise InputError(argument, got=shapes, expected="arrays that share one leading axis of at least one row")
    inputs.check_finite(argument, data)
    return data


def _count_rows(data: PyTree) -> int:
    return np.shape(jax.tree.leaves(data)[0])[0]


def _limit_rows(data: PyTree, count: int) -> PyTree:
    """Return the data, or `count` fixed rows of them if there are more."""
    if data is None or _count_rows(data) <= count:
        return data
    return jax.tree.map(lambda array: jnp.take(array, evenly_spread_rows(count, _count_rows(data)), axis=0), data)


def split_pair(x: PyTree) -> tuple[PyTree, PyTree]:
    """Split a point into its x and its y, or raise an `InputError` if it is no pair."""
    if isinstance(x, tuple) and len(x) == 2:
        return x[0], x[1]
    got = trees.describe_array(x) if hasattr(x, "dtype") else type(x).__name__
    raise InputError("x0", got, expected="a pair (x, y) of arrays or pytrees; write a number as np.array(0.5)")


# ---- steps that the methods share -----------------------------------------------------------------------------------


def take_projected_step(x: PyTree, gradient: PyTree, step_size: Number, feasible_set: Prox | None = None) -> PyTree:
    """Take a gradient step in the dtypes of x, and project it onto a set if one is given."""
    moved = jax.tree.map(lambda leaf, slope: (leaf - step_size * slope).astype(leaf.dtype), x, gradient)
    return moved if feasible_set is None else feasible_set(moved, 1.0)


def interpolate(a: PyTree, b: PyTree, fraction: Number) -> PyTree:
    """Interpolate between two points: (1 − share) a + share b, in the dtypes of a."""
    return jax.tree.map(lambda a, b: ((1 - fraction) * a + fraction * b).astype(a.dtype), a, b)


def subtract(a: PyTree, b: PyTree) -> PyTree:
    return jax.tree.map(jnp.subtract, a, b)


def bind_lower_gradient(problem: Bilevel, x: PyTree, data: PyTree) -> Callable[[PyTree], PyTree]:
    """Return y ↦ ∇_y g(x, y), on those rows of the data from which curvatures are estimated."""
    return lambda y: problem.lower_gradient(x, y, problem.curvature_rows(data))[1]


def estimate_max_curvature(gradient: Callable[[PyTree], PyTree], y: PyTree) -> tuple[Float[Array, ""], PyTree]:
    """Estimate the largest curvature |λ| at `y` of the function with this gradient, or 1 if that is 0.

    Also return the vector in which the power iterations end. With it, `power_iteration_step` continues them as y moves.
    """
    start = trees.normal_like(jax.random.key(0), y)
    vector, eigenvalue = _iterate_powers(lambda v: jax.jvp(gradient, (y,), (v,))[1], start, NUM_POWER_ITERATIONS)
    return jnp.where(eigenvalue > 0, eigenvalue, 1), vector


def power_iteration_step(product: Callable[[PyTree], PyTree], v: PyTree) -> tuple[PyTree, Float[Array, ""]]:
    """Take one power iteration. Return the next vector, and the curvature along the last one."""
    return _iterate_powers(product, v, 1)


def limit_curvature_decrease(previous: Array, measured: Array) -> Array:
    """Let an estimate of curvature fall slowly, since one flat minibatch must not allow a long step on the next."""
    return jnp.maximum(measured, _CURVATURE_DECAY * previous)


def _iterate_powers(product: Callable[[PyTree], PyTree], start: PyTree, steps: int) -> tuple[PyTree, Float[Array, ""]]:
    """Return the last product of a power iteration, which states store unnormalized, and its norm."""
    unit_vector, norm = power_iteration(product, start, steps)
    return jax.tree.map(lambda leaf: (norm * leaf).astype(leaf.dtype), unit_vector), norm
