"""Objectives over a set, each with a convex model around a point: what `model_function_cg` minimizes.

| class                        | objective f     | model around x                  |
|------------------------------|-----------------|---------------------------------|
| `Smooth(f, within)`          | f               | f(x) + ⟨∇f(x), y − x⟩           |
| `Additive(h, g, within)`     | h + g           | g(y) + h(x) + ⟨∇h(x), y − x⟩    |
| `Composite(F, g, within)`    | g(F(x))         | g(F(x) + DF(x)(y − x))          |
| `Hybrid(model, quadratic)`   | that of `model` | the model + ½ ‖y − x‖²_B        |
| `Factorization(A, within)`   | ½ ‖A − LR‖²     | linear in both factors          |

`BlockFactorization`, in a module of its own, has a model that is exact in one factor.

h and F are smooth, g is convex with g(tz) = t g(z) for t ≥ 0, such as `L1` of `fallline.parts.prox`. `within` is a set
with `lmo` and `project`, or a pytree of sets, one for each part of the point.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree, Scalar
from numpy.typing import ArrayLike

from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_finite_number
from ..core.models.entry import bridge_fields
from ..core.objectives.binding import trace_problem
from ..core.objectives.problem import Objective, Problem
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..parts.prox import Prox
from .model_minimum import Pieces, minimize_model_by_admm
from .sets import Within
from .sets import make_product_set as product

__all__ = ["Additive", "Built", "Composite", "Factorization", "Found", "Hybrid", "ModelFunction", "Smooth"]

_SEMIDEFINITE_TOLERANCE = 1e-6  # relative to the largest entry: the rounding error of a matrix computed in float32


class Found(NamedTuple):
    """The outcome of minimizing the model around a point x.

    **Fields:**
    - `value`: the objective f(x).
    - `target`: a point y of the set where the model is low.
    - `decrease`: by how much the model is lower at y than at x.
    - `gap`: an upper bound on that decrease for any point of the set. It is 0 where x is stationary.
    - `memory`: the state from which the next call starts, if any.
    """

    value: Float[Array, ""]
    target: PyTree
    decrease: Float[Array, ""]
    gap: Float[Array, ""]
    memory: PyTree = None


class ModelFunction(Problem):
    """An objective with the oracle `model`, at the cost of a gradient. A subclass defines `value` and `model`."""

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"model"}
    measures: ClassVar[tuple[str, ...]] = ("value", "gap")
    measuring: ClassVar[Calls] = Calls(model=1)

    within: eqx.AbstractVar[Within]

    def model(self, x: PyTree, memory: PyTree = None) -> Found:
        """Minimize the model around `x` over the set. `memory` is that of the previous call, at a point nearby."""
        raise NotImplementedError(f"{type(self).__name__} does not define 'model'")

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        minimum = self.model(x)
        return {"value": minimum.value, "gap": minimum.gap}

    @property
    def prices(self) -> Mapping[str, float]:
        """The usual cost weights. A call of `model` counts as a gradient; its inner minimization is not counted."""
        return {**DEFAULT_ORACLE_COSTS, "model": 1.0}

    def check(self, x: PyTree) -> None:
        self.within.check("x0", x)


class Built(ModelFunction):
    """A model made of `Pieces`, to which a quadratic can be added."""

    def pieces(self, x: PyTree) -> tuple[Float[Array, ""], Pieces]:
        """Return the objective at `x`, and the pieces of the model around it."""
        raise NotImplementedError

    def model(self, x: PyTree, memory: PyTree = None) -> Found:
        return self.minimum(x, None, memory)

    def minimum(self, x: PyTree, quadratic: Float[Array, "n n"] | None, memory: PyTree) -> Found:
        """Minimize the convex model around `x` plus ½ dᵀ quadratic d, for the step d, over the set `within`.

        The minimization runs ADMM on flat vectors, in float32 or a higher precision. `memory` is ADMM's state after the
        previous call, which serves as a warm start.

        Return the objective's `value` at `x`, the minimizer (`target`), the model's `decrease` to there, an upper bound
        on the largest possible decrease (`gap`), and the `memory` for the next call.
        """
        promoted_x = jax.tree.map(lambda leaf: leaf.astype(jnp.promote_types(leaf.dtype, jnp.float32)), x)

        def on_flat_vectors(oracle: Callable[[PyTree], PyTree]) -> Callable[[Array], Array]:
            """Turn an oracle of the set, which maps pytrees like x, into one that maps flat vectors."""
            return lambda v: trees.flatten(oracle(trees.unflatten(v, promoted_x)))

        value, model_terms = self.pieces(x)
        admm_warm_start = memory

        # If the set is a Cartesian product, ADMM uses one penalty for each factor. It computes these penalties by
        # averaging curvatures over the factor's coordinates.
        average_within_sets = on_flat_vectors(self.within.average_by_factor)
        flat_x = trees.flatten(promoted_x)
        admm_result = minimize_model_by_admm(
            model_terms,
            quadratic,
            flat_x,
            project=on_flat_vectors(self.within.project),
            lmo=on_flat_vectors(self.within.lmo),
            average=average_within_sets,
            copies=admm_warm_start,
        )
        return Found(
            value=value.astype(flat_x.dtype),
            target=trees.unflatten(admm_result.target, x),
            decrease=admm_result.decrease,
            gap=admm_result.gap,
            memory=admm_result.admm_state,
        )


def _linear_pieces(gradient: Array) -> Pieces:
    """Describe the linear model with this flat gradient. Its convex term is 0, and has an empty argument."""
    dtype = gradient.dtype
    zero = jnp.zeros((), dtype)
    return Pieces(
        residual=jnp.zeros(0, dtype),
        jacobian=jnp.zeros((0, gradient.size), dtype),
        slope=gradient,
        value=lambda _: zero,
        prox=lambda v, _: v,
    )


def _convex_pieces(convex: Prox, residual: PyTree, jacobian: Array, gradient: Array) -> Pieces:
    """Describe the model convex(residual + jacobian d) + ⟨gradient, d⟩ of a step d, in terms of flat vectors."""

    def value(v: Array) -> Array:
        return convex.value(trees.unflatten(v, residual)).astype(v.dtype)

    def prox(v: Array, step: Array) -> Array:
        return trees.flatten(convex(trees.unflatten(v, residual), step)).astype(v.dtype)

    return Pieces(residual=trees.flatten(residual), jacobian=jacobian, slope=gradient, value=value, prox=prox)


def _check_convex(convex: object) -> None:
    if not (isinstance(convex, Prox) and convex.homogeneous):
        raise InputError(
            "convex", got=type(convex).__name__, expected="L1, GroupL2 or another Prox with h(s x) = s h(x) for s ≥ 0"
        )


class Smooth(Built):
    """A smooth objective over a set. The gap is that of Frank and Wolfe, ⟨∇f(x), x − y⟩.

    **Arguments:** `objective` — a function `f(x, *args) -> scalar`, or a `Problem`; `within` — the set; `args`.

    **Raises:** `InputError` for what is no function or no set; with an initial point, where that is outside of the set
    or the set has no bound.
    """

    objective: Problem
    within: Within

    def __init__(self, objective: Problem | Callable[..., Scalar], within: PyTree, args: tuple = ()):
        self.objective = objective if isinstance(objective, Problem) else Objective(objective, args)
        self.within = product(within)

    def _bridge_functions(self) -> Smooth:
        return bridge_fields(self, "objective")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return eqx.tree_at(lambda problem: problem.objective, self, trace_problem(self.objective, x, rebuild))

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.objective.value(x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return self.objective.value_and_gradient(x)

    def model(self, x: PyTree, memory: PyTree = None) -> Found:
        value, gradient = self.value_and_gradient(x)
        vertex = self.within.lmo(gradient)
        gap = jnp.vdot(trees.flatten(gradient), trees.flatten(jax.tree.map(jnp.subtract, x, vertex)))
        return Found(value=value.astype(gap.dtype), target=vertex, decrease=gap, gap=gap)

    def pieces(self, x: PyTree) -> tuple[Float[Array, ""], Pieces]:
        value, gradient = self.value_and_gradient(x)
        return value, _linear_pieces(trees.flatten(gradient))

    @property
    def lower_bound(self) -> Scalar | float | None:
        return self.objective.lower_bound


class Additive(Built):
    """A smooth objective plus a convex function of x, over a set: h(x) + g(x).

    **Arguments:** `objective` — h, as for `Smooth`; `convex` — g, `L1` or `GroupL2`; `within`, `args`: as for `Smooth`.
    """

    objective: Problem
    convex: Prox
    within: Within

    def __init__(self, objective: Problem | Callable[..., Scalar], convex: Prox, within: PyTree, args: tuple = ()):
        _check_convex(convex)
        self.objective = objective if isinstance(objective, Problem) else Objective(objective, args)
        self.convex = convex
        self.within = product(within)

    def _bridge_functions(self) -> Additive:
        return bridge_fields(self, "objective")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return eqx.tree_at(lambda problem: problem.objective, self, trace_problem(self.objective, x, rebuild))

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.objective.value(x) + self.convex.value(x)

    def pieces(self, x: PyTree) -> tuple[Float[Array, ""], Pieces]:
        smooth_value, gradient = self.objective.value_and_gradient(x)
        flat_gradient = trees.flatten(gradient)
        identity = jnp.eye(flat_gradient.size, dtype=flat_gradient.dtype)
        return smooth_value + self.convex.value(x), _convex_pieces(self.convex, x, identity, flat_gradient)


class Composite(Built):
    """A convex function of a smooth one, over a set: g(F(x)). With g = `L1(1.0)` it is a robust fit.

    **Arguments:** `inner` — F, a function `F(x, *args)` that returns real arrays; `convex` — g, `L1` or `GroupL2`;
    `within` — the set; `args` — data.
    """

    inner: Callable[..., PyTree] = eqx.field(static=True)
    convex: Prox
    within: Within
    args: tuple
    _rebuild: Callable[[PyTree], PyTree] | None = None  # makes a model of its arrays; `of_arrays` sets it

    def __init__(self, inner: Callable[..., PyTree], convex: Prox, within: PyTree, args: tuple = ()):
        if not callable(inner):
            raise InputError("inner", got=type(inner).__name__, expected="a function F(x, *args) that returns arrays")
        if not isinstance(args, tuple):
            raise InputError("args", got=type(args).__name__, expected="a tuple: args=(data,) even for one argument")
        _check_convex(convex)
        self.inner = inner
        self.convex = convex
        self.within = product(within)
        self.args = inputs.as_arrays(args)

    def _bridge_functions(self) -> Composite:
        return bridge_fields(self, "inner")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        is_whole_model = jax.tree.structure(rebuild(x)) == jax.tree.structure(x)
        if is_whole_model:
            return self
        problem = copy.copy(self)
        object.__setattr__(problem, "_rebuild", rebuild)
        return problem

    def _residual(self, x: PyTree) -> PyTree:
        return self.inner(x if self._rebuild is None else self._rebuild(x), *self.args)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.convex.value(self._residual(x))

    def pieces(self, x: PyTree) -> tuple[Float[Array, ""], Pieces]:
        def flat_inner(v: Array) -> Array:
            return trees.flatten(self._residual(trees.unflatten(v, x)))

        residual = self._residual(x)
        flat_x = trees.flatten(x)
        jacobian = jax.jacfwd(flat_inner)(flat_x)
        return self.convex.value(residual), _convex_pieces(self.convex, residual, jacobian, jnp.zeros_like(flat_x))

    @property
    def lower_bound(self) -> float:
        return 0.0


class Hybrid(ModelFunction):
    """A model with a quadratic ½ ‖y − x‖²_B: a step between conditional gradients and a proximal method.

    **Arguments:**
    - `base`: a `Smooth`, `Additive`, `Composite` or `Factorization`.
    - `quadratic`: B. A number of at least 0; a pytree of such weights, one for each part of the point; a positive
      semidefinite matrix of shape (n, n) for the flat point; or `"hessian"`, the Hessian of a smooth objective with |λ|
      for its eigenvalues λ: over a box this is projected Newton.

    Where B ≻ 0 the set needs no bound: `Box()` is the whole space.

    **Raises:** `InputError` for another model or another quadratic.
    """

    base: Built
    quadratic: PyTree
    newton: bool = eqx.field(static=True)

    def __init__(self, base: ModelFunction, quadratic: PyTree = 1.0):
        """Check and store a base model, and the quadratic term that is added to it.

        `quadratic` is given by weights, by a matrix, or as the word "hessian". The word sets the flag `newton`. No
        quadratic is stored then, since it is computed from the Hessian at each point.
        """
        if not isinstance(base, Built):
            raise InputError("base", got=type(base).__name__, expected="Smooth, Additive, Composite or Factorization")
        self.base = base
        self.newton = isinstance(quadratic, str)
        if not self.newton:
            self.quadratic = _read_quadratic(quadratic)
            return

        expected = "'hessian' with a smooth objective, weights, or a matrix"
        if quadratic != "hessian":
            raise InputError("quadratic", got=repr(quadratic), expected=expected)
        if isinstance(base, Composite):
            raise InputError("quadratic", got="'hessian' with a Composite", expected=expected)
        self.quadratic = None

    @property
    def within(self) -> Within:  # type: ignore[override]
        return self.base.within

    def _bridge_functions(self) -> Hybrid:
        return bridge_fields(self, "base")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return eqx.tree_at(lambda problem: problem.base, self, self.base.of_arrays(x, rebuild))

    def check(self, x: PyTree) -> None:
        """Refuse an indefinite quadratic, a point outside the set, and an unbounded set with a singular quadratic."""
        matrix = np.asarray(self._matrix(x), np.float64)
        smallest = np.linalg.eigvalsh(matrix)[0]
        if not smallest >= -_SEMIDEFINITE_TOLERANCE * np.abs(matrix).max():
            raise InputError(
                "quadratic", got=f"a matrix with the eigenvalue {smallest:g}", expected="one without negative ones"
            )
        self.within.check("x0", x, bounded=not smallest > 0)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.base.value(x)

    def model(self, x: PyTree, memory: PyTree = None) -> Found:
        return self.base.minimum(x, self._matrix(x), memory)

    def _matrix(self, x: PyTree) -> Float[Array, "n n"]:
        """Build the matrix B of the quadratic ½ dᵀBd at `x`, for the n flattened variables.

        There are three cases:
        - With `newton`, B is the objective's Hessian with its eigenvalues made non-negative.
        - If the user's `quadratic` is an n × n matrix, B is that matrix.
        - Otherwise `quadratic` holds weights, and B is diagonal. The weights are a prefix tree of `x`: for x = (u, v),
          a single number applies to all entries, and a pair of numbers applies to u and to v.
        """
        n = trees.flat_size(x)
        dtype = trees.real_dtype(x)
        if self.newton:
            wrapped_problem = cast(Smooth | Additive, self.base)
            return _absolute_hessian(wrapped_problem.objective, x)
        if np.shape(self.quadratic) == (n, n):
            return jnp.asarray(self.quadratic, dtype)

        def repeat_weight(weight: float, subtree: PyTree) -> PyTree:
            return jax.tree.map(lambda leaf: jnp.full_like(leaf, weight), subtree)

        try:
            weight_by_entry = jax.tree.map(repeat_weight, self.quadratic, x)
        except (ValueError, TypeError) as error:
            shapes = ", ".join(map(trees.describe_array, jax.tree.leaves(self.quadratic)))
            expected = f"a number, one for each part of x0, or a ({n}, {n}) matrix"
            raise InputError("quadratic", got=shapes, expected=expected) from error
        return jnp.diag(trees.flatten(weight_by_entry).astype(dtype))

    @property
    def lower_bound(self) -> Scalar | float | None:
        return self.base.lower_bound


def _absolute_hessian(objective: Problem, x: PyTree) -> Float[Array, "n n"]:
    """Compute the dense Hessian at `x`, with each eigenvalue replaced by its absolute value."""
    hessian_product = objective.hessian(x)
    identity = jnp.eye(trees.flat_size(x), dtype=trees.real_dtype(x))
    hessian = jax.vmap(lambda v: trees.flatten(hessian_product(trees.unflatten(v, x))))(identity)
    eigenvalues, eigenvectors = jnp.linalg.eigh((hessian + hessian.T) / 2)
    return (eigenvectors * jnp.abs(eigenvalues)) @ eigenvectors.T


def _read_quadratic(quadratic: PyTree) -> PyTree:
    """Convert the user's weights or matrix to arrays, and check that all are finite and no weight is negative."""
    expected = "'hessian', numbers of at least 0, or a matrix"
    quadratic = inputs.as_arrays(quadratic)
    for leaf in jax.tree.leaves(quadratic) or [None]:  # an empty container is refused like None
        if np.ndim(leaf) == 0:
            check_finite_number("quadratic", leaf)
            if leaf < 0:
                raise InputError("quadratic", got=leaf, expected=expected)
        else:
            inputs.as_floats("quadratic", leaf, expected)
    return quadratic


def _half_squares(x: Mapping[str, Array], matrix: Array) -> Float[Array, ""]:
    return jnp.sum((matrix - x["left"] @ x["right"]) ** 2) / 2


class Factorization(Smooth):
    """½ ‖A − LR‖² over two sets, of the points `{"left": L, "right": R}`.

    **Arguments:** `matrix` — A, of shape (p, q); `within` — the sets as `{"left": …, "right": …}`, or one for both.
    """

    def __init__(self, matrix: ArrayLike, within: PyTree):
        matrix = inputs.as_floats("matrix", matrix, "a real array of shape (p, q)", ndim=2)
        sets = within if isinstance(within, Mapping) else {"left": within, "right": within}
        super().__init__(Objective(_half_squares, (matrix,), lower_bound=0.0), sets)

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        if not (isinstance(x, Mapping) and set(x) == {"left", "right"}):
            description = trees.describe_array(x) if hasattr(x, "dtype") else type(x).__name__
            raise InputError("x0", got=description, expected='the factors as {"left": L, "right": R}')
        return super().of_arrays(x, rebuild)
