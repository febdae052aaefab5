"""A change of variables x = origin + M z and of the objective's scale, after which a method's defaults suit a problem.

The minimizers stay the same. It is made for a small problem without constraints that looks convex (`bowl`).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.solver import Solver, State
from ...core.arrays import trees
from ...core.compilation.compiling import AdaptiveEffortJit, jit_run_once
from ...core.objectives.oracles import Oracles
from ...core.objectives.problem import EmpiricalRisk, Problem
from ...core.objectives.squares import LeastSquares
from ...core.results.calls import Calls
from ...core.running.stopping import StoppingRule, gradient_norm
from ...core.tracing.program import StaticPart
from .bowl import Bowl, measured_bowl
from .tuned import Tuned, Tuning

__all__ = ["Suits", "Variables", "in_suitable_variables", "tunable"]

# Only problems with so few variables d are measured, since a Hessian takes 2 d gradients, or 2 d² values.
_MAX_VARIABLES = 100
_MAX_VARIABLES_WITHOUT_GRADIENT = 30

# The usual tolerance on the gradient norm is lowered until it implies this fraction of the distance to the minimum.
_GRADIENT_TOLERANCE = 1e-6
_RELATIVE_ACCURACY = 1e-3
_ROUNDING_EPSILONS = 8  # a gradient below so many rounding errors of the largest one on the way is noise

_SAMPLE_ROWS = 4096  # stand in for a larger sum with minibatches; they estimate a mean to about 2%


class Suits(NamedTuple):
    """The problem that a method's defaults suit: it has this `curvature` everywhere, and its minimum `distance` away.

    `is_global`: the method is to look beyond the nearest minimum, so that local curvature must not shorten its steps.
    `is_local`: the method takes its step size from the Hessian at the start, which must not exceed `curvature` either.
    """

    distance: float
    curvature: float = 1.0
    is_global: bool = False
    is_local: bool = False


def _matmul(a: Array | np.ndarray, b: Array | np.ndarray) -> Array:
    """Multiply in full precision, which is not the default on a GPU."""
    return jnp.matmul(a, b, precision="highest")


class Variables(Tuning):
    """A change of variables, after which the method minimizes `scale` · f(origin + matrix · z).

    `inverse` is that of `matrix`. `scale` is a power of 2, so that values stay exact. `tolerance` is the default one on
    the norm of the gradient in the user's variables x.
    """

    origin: Float[np.ndarray, " d"]
    matrix: Float[np.ndarray, "d d"]
    inverse: Float[np.ndarray, "d d"]
    scale: Float[np.ndarray, ""]
    tolerance: Float[np.ndarray, ""]

    def stopping(self, rule: StoppingRule | None) -> StoppingRule | None:
        return None if rule is None else gradient_norm(cast(float, self.tolerance))

    def problem(self, problem: Problem) -> Problem:
        if isinstance(problem, EmpiricalRisk):
            return _ChangedSum(problem, self)
        return _Changed(problem, self)

    def start(self, x: PyTree) -> PyTree:
        return trees.unflatten(_matmul(self.inverse, trees.flatten(x) - self.origin), x)

    def point(self, z: PyTree) -> PyTree:
        return trees.unflatten(self.origin + _matmul(self.matrix, trees.flatten(z)), z)

    def slope(self, gradient: PyTree) -> PyTree:
        """Convert a gradient in the user's variables x to one in the method's variables z."""
        return trees.unflatten(self.scale * _matmul(trees.flatten(gradient), self.matrix), gradient)

    def gradient(self, slope: PyTree) -> PyTree:
        """Convert a gradient in the method's variables z to one in the user's variables x."""
        return trees.unflatten(_matmul(trees.flatten(slope), self.inverse) / self.scale, slope)

    def fields(self, state: State) -> dict[str, PyTree]:
        """Return the values and the gradient of the method's state in the user's units, as far as it has them."""
        fields: dict[str, PyTree] = {"done": state.done}
        if state.value is not None:
            fields["value"] = state.value / self.scale
        if state.batch_value is not None:
            fields["batch_value"] = state.batch_value / self.scale
        if state.gradient is not None:
            fields["gradient"] = self.gradient(state.gradient)
            fields["gradient_norm"] = trees.norm(fields["gradient"])
        return fields

    def attribute(self, state: State, name: str) -> PyTree:
        """Return a field of the method's state. Points and gradients are converted to x; all else refers to z."""
        value = getattr(state, name)
        if name == "particles":
            return self.origin + _matmul(value, jnp.transpose(self.matrix))
        if name == "sampled":
            return self.point(value)
        if name == "implied_gradient":
            return self.gradient(value)
        return value


class _Changed(Problem):
    """The problem `inner` in the method's variables, which its oracles take as their argument `x`."""

    inner: PyTree
    variables: Variables

    @property
    def oracles(self) -> frozenset[str]:  # type: ignore[override]
        return self.inner.oracles

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.variables.scale * self.inner.value(self.variables.point(x))

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        value, gradient = self.inner.value_and_gradient(self.variables.point(x))
        return self.variables.scale * value, self.variables.slope(gradient)


class _ChangedSum(_Changed):
    """An `EmpiricalRisk` in the method's variables, with its data and its oracles for minibatches and single rows."""

    @property
    def random(self) -> bool:
        return self.inner.random

    @property
    def data(self) -> PyTree:
        return self.inner.data

    @property
    def size(self) -> int:
        return self.inner.size

    @property
    def batch_size(self) -> int | None:
        return self.inner.batch_size

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        value, gradient = self.inner.minibatch(self.variables.point(x), key)
        return self.variables.scale * value, self.variables.slope(gradient)

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        return self.variables.scale * self.inner.losses(self.variables.point(x), batch)

    def per_example_gradients(self, x: PyTree, batch: PyTree) -> PyTree:
        return jax.vmap(self.variables.slope)(self.inner.per_example_gradients(self.variables.point(x), batch))


def in_suitable_variables(
    suits: Suits, solver: Solver, problem: Problem, x: PyTree, kind: type[Variables] = Variables
) -> Solver:
    """Wrap a solver in a change of variables that rescales the problem to suit the solver's defaults.

    The wrapped solver minimizes

        scale · f(origin + matrix · z).

    The change comes from the convex basin around `x`, which is measured by finite differences. For a large or
    constrained problem, or without such a basin, the solver runs in the user's variables.

    **Arguments:**
    - `suits`: the curvature and the distance to the minimum that suit the solver's defaults. It also has two
      independent flags. `is_global`: the solver looks beyond the nearest minimum. `is_local`: the solver takes its step
      size from the Hessian at the start.
    - `kind`: the class to instantiate for the change of variables, `Variables` or a subclass.
    """
    has_gradient = "gradient" in solver.needs or "per_example" in solver.needs
    size = trees.flat_size(x)
    max_size = _MAX_VARIABLES if has_gradient else _MAX_VARIABLES_WITHOUT_GRADIENT
    if not _can_be_measured(problem, x) or size > max_size:
        return solver
    solver.check(problem, x)

    dtype = trees.real_dtype(x)
    eps = float(np.finfo(dtype).eps)
    origin = np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(x)])
    oracle = _CountingOracle(problem, x, has_gradient)
    basin = measured_bowl(oracle, origin.astype(np.float64), eps, is_global=suits.is_global)
    calls = oracle.calls

    # A plain `Tuning` changes no variables, and only reports the calls.
    if basin is None:
        return Tuned(solver, Tuning(calls))

    # The basin was measured over long steps, so the exact Hessian at x may be larger. Correct for that if the solver
    # takes its step size from the exact Hessian.
    if suits.is_local:
        basin = _limit_local_curvature(basin, problem, x)
        calls += Calls(hvp=size)

    scaling = _choose_scaling(basin, suits, size, oracle.batch_size, np.dtype(dtype))
    if scaling is None:
        return Tuned(solver, Tuning(calls))
    matrix, inverse, scale = scaling
    gradient_tolerance = np.asarray(_choose_tolerance(basin, suits, eps), dtype)
    change_of_variables = kind(calls, origin, matrix, inverse, scale, tolerance=gradient_tolerance)
    return Tuned(solver, change_of_variables)


def _choose_scaling(
    bowl: Bowl, suits: Suits, size: int, batch_size: int | None, dtype: np.dtype
) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
    """Rescale a convex basin in `size` variables to the distance and the curvature in `suits`.

    Return the matrix of the change of variables, its inverse, and the factor for the objective. Return None if they
    do not fit in `dtype`.
    """
    # Minibatches need shorter steps, because of their noise and their larger curvature.
    safety_factor = 2 + size / batch_size if batch_size else 1
    length = bowl.distance / suits.distance / safety_factor

    # A power of 2 scales the objective without rounding errors.
    power_of_two = 2 ** np.round(np.log2(suits.curvature / length**2 / safety_factor))
    with np.errstate(over="ignore"):
        matrix = np.asarray(length * bowl.matrix, dtype)
        inverse = np.asarray(np.linalg.inv(bowl.matrix) / length, dtype)
        scale = np.asarray(power_of_two, dtype)
    fits_dtype = np.isfinite(matrix).all() and np.isfinite(inverse).all() and 0 < scale < np.inf
    return (matrix, inverse, scale) if fits_dtype else None


class _CountingOracle:
    """Evaluates a problem at flat vectors in float64, and counts the calls. A large sum is replaced by a sample."""

    def __init__(self, problem: Problem, x: PyTree, has_gradient: bool):
        """Prepare to evaluate `problem` at flat vectors with the structure of `x`, with its gradient if `has_gradient`.

        The gradient of a sum over many rows is costly. If the problem has minibatches, the mean over a fixed sample of
        `_num_batches` minibatches then stands in for the exact objective.
        """
        self.batch_size: int | None = None
        self._num_batches = 0  # 0 stands for the exact objective

        # A problem is `random` if it has minibatches.
        if isinstance(problem, EmpiricalRisk) and problem.random:
            self.batch_size = problem.batch_size
            if has_gradient and problem.batch_size is not None and problem.size > _SAMPLE_ROWS:
                self._num_batches = math.ceil(_SAMPLE_ROWS / problem.batch_size)

        # The arrays are put on the device only once.
        leaves, self._static = StaticPart.split((problem, x))
        self._leaves = jax.device_put(leaves)
        self._dtype = trees.real_dtype(x)
        self._has_gradient = has_gradient

        # The number of evaluations so far.
        self._count = 0

    def __call__(self, point: np.ndarray) -> tuple[float, np.ndarray | None]:
        """Return the value at a point, and the gradient if the method uses gradients."""
        packed = _evaluate_packed(
            self._leaves,
            point.astype(self._dtype),
            static=self._static,
            has_gradient=self._has_gradient,
            batches=self._num_batches,
        )
        packed = np.asarray(packed, np.float64)
        self._count += 1
        gradient = packed[1:] if self._has_gradient else None
        return float(packed[0]), gradient

    @property
    def calls(self) -> Calls:
        """The calls of the problem's oracles so far."""
        if self._num_batches:
            return Calls(minibatch=self._count * self._num_batches)
        if self._has_gradient:
            return Calls(gradient=self._count)
        return Calls(value=self._count)


def _choose_tolerance(bowl: Bowl, suits: Suits, eps: float) -> float:
    """Choose a tolerance on the gradient norm that implies a point near the minimum, relative to the bowl's size."""
    tolerance = min(_GRADIENT_TOLERANCE, _RELATIVE_ACCURACY * bowl.distance / np.linalg.norm(bowl.matrix, 2))
    if suits.is_local:
        # The steps of such a method are costly, so it must not wait for a gradient that is lost in rounding.
        largest_gradient = bowl.distance / np.linalg.norm(bowl.matrix, -2)
        tolerance = max(tolerance, _ROUNDING_EPSILONS * eps * largest_gradient)
    return float(tolerance)


def _limit_local_curvature(bowl: Bowl, problem: Problem, x: PyTree) -> Bowl:
    """Shorten the axes of the bowl along which the exact Hessian at `x` is above 1.

    A bowl is measured over long steps. Along collinear columns with a bounded penalty these see next to no curvature.
    """
    hessian = np.asarray(_hessian_along(problem, x, bowl.matrix.astype(trees.real_dtype(x))), np.float64)
    if not np.isfinite(hessian).all():
        return bowl
    curvatures, eigenvectors = np.linalg.eigh((hessian + hessian.T) / 2)
    shortened = eigenvectors / np.sqrt(np.maximum(np.abs(curvatures), 1))
    return bowl._replace(matrix=bowl.matrix @ shortened @ eigenvectors.T)


@jit_run_once
def _hessian_along(problem: Problem, x: PyTree, axes: Float[Array, "d d"]) -> Float[Array, "d d"]:
    """Compute the Hessian at `x` in the basis of the columns of `axes`."""
    products = jax.lax.map(lambda axis: trees.flatten(problem.hvp(x, trees.unflatten(axis, x))), axes.T)
    return _matmul(products, axes)


def _can_be_measured(problem: Problem, x: PyTree) -> bool:
    """Tell whether a problem is real, without constraints, calls to the host, or noise other than of minibatches."""
    if isinstance(problem, EmpiricalRisk):
        has_plain_oracles = problem.oracles == EmpiricalRisk.oracles
    else:
        has_plain_oracles = problem.oracles <= LeastSquares.oracles and not problem.random
    has_plain_measures = set(problem.measures) <= set(Problem.measures)

    dtypes = {leaf.dtype.name for leaf in jax.tree.leaves(x)}
    has_one_real_dtype = dtypes in ({"float32"}, {"float64"})
    calls_the_host = isinstance(getattr(problem, "inner", problem), Oracles)
    return has_plain_oracles and has_plain_measures and has_one_real_dtype and not calls_the_host


@functools.partial(AdaptiveEffortJit, static=("static", "has_gradient", "batches"))
def _evaluate_packed(
    leaves: list[Array], point: np.ndarray, *, static: StaticPart, has_gradient: bool, batches: int
) -> Float[Array, " n"]:
    """Return one vector with the value at a flat point, followed by the gradient.

    `leaves` and `static` are the two halves of the problem and of a pytree like the point. If `batches` is not 0, the
    result is the mean over so many minibatches, always the same ones.
    """
    problem, like = static.join(leaves)
    x = trees.unflatten(point, like)
    if batches:
        keys = jax.random.split(jax.random.key(0), batches)
        return jnp.mean(jax.vmap(lambda key: trees.flatten(problem.minibatch(x, key)))(keys), axis=0)
    return trees.flatten(problem.value_and_gradient(x) if has_gradient else problem.value(x))


class _Tunable(optax.GradientTransformationExtraArgs):
    """An Optax transformation with an attribute `tuned`, by which `minimize` changes the variables for it."""

    tuned: Callable[[Solver, Problem, PyTree], Solver]


def tunable(transformation: optax.GradientTransformation, suits: Suits) -> optax.GradientTransformation:
    """Mark a transformation, so that `minimize` runs it in variables that suit it. In a chain it loses this mark."""
    marked = _Tunable(*optax.with_extra_args_support(transformation))
    marked.tuned = functools.partial(in_suitable_variables, suits)
    return marked
