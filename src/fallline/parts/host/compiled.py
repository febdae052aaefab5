"""A JAX function with compiled derivatives: dense or sparse, in whichever mode of differentiation it has.

Only the user's function is compiled, and problems of the same program share the code.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core import trees
from ...core.compiling import QuickProgram
from ...core.memory import check_allocation
from ...core.tracing.program import Static
from .differences import Numerical
from .functions import MOST_DENSE, Function
from .matrices import Matrix, entries, is_dense, submatrix
from .sparsity import Coloring, detected

__all__ = ["Compiled", "Output"]

Output = Callable[[Any, PyTree], Array]
"""`output(problem, x)`: what is differentiated, a vector. It must be the same object for code to be shared."""

_QUICK_WORK = 20_000  # numbers in data and derivatives up to which compiling takes longer than computing
_BLOCK, _BLOCK_NUMBERS = 256, 200_000_000  # products at once, and their numbers if each is as large as the data
_MOST_FACTORIZED = 3000  # variables of a dense Hessian
_MOST_ENTRIES = 200_000_000  # of a dense Jacobian
_FILL = 0.2  # the part of its entries above which a matrix counts as dense


@dataclasses.dataclass(frozen=True)
class _Shape:
    """All that determines the compiled code of a function."""

    output: Output
    static: Static
    data: tuple[Any, ...]
    tree: Any
    leaves: tuple[jax.ShapeDtypeStruct, ...]
    settings: tuple[Any, ...]

    def call(self, data: list[Any], x: Array) -> Array:
        return self.output(self.static.join(data), trees.unflatten(x, self.tree.unflatten(self.leaves))).astype(x.dtype)


def _forward(f: Callable[[Array], Array], x: Array, seeds: Array) -> tuple[Array, Array]:
    return jax.vmap(lambda v: jax.jvp(f, (x,), (v,)), out_axes=(None, 0))(seeds)


def _reverse(f: Callable[[Array], Array], x: Array, seeds: Array) -> tuple[Array, Array]:
    found, pull = jax.vjp(f, x)
    return found, jax.vmap(lambda w: pull(w)[0])(seeds)


def _forward_over_reverse(f: Callable[[Array], Array], x: Array, seeds: Array, weights: Array) -> Array:
    return _forward(lambda x: jax.vjp(f, x)[1](weights)[0], x, seeds)[1]


def _forward_over_forward(f: Callable[[Array], Array], x: Array, seeds: Array, weights: Array) -> Array:
    return _forward(jax.jacfwd(lambda x: jnp.vdot(f(x), weights)), x, seeds)[1]


def _plain(f: Callable[[Array], Array], x: Array) -> Array:
    return f(x)


@functools.lru_cache(maxsize=256)
def _program(shape: _Shape, derive: Callable[..., Any], is_quick: bool) -> list[Any]:
    """The jitted derivative, and whether it has run. The list is emptied where JAX cannot take that derivative."""

    def function(data: list[Any], *arrays: Array) -> Any:
        return derive(functools.partial(shape.call, data), *arrays)

    return [QuickProgram(function, ()) if is_quick else jax.jit(function), False]


@functools.lru_cache(maxsize=16)
def _colorings(shape: _Shape, digest: bytes) -> list[Any]:
    """A list for the colorings of a function with these data."""
    return []


class Compiled(Function):
    """`output(problem, x)` for flat points in the form of `like`.

    **Arguments:** `size` — the length of the output, of which only the first `kept` entries count; `lower`, `upper` —
    the bounds for differences, which replace derivatives that JAX cannot take or that are NaN, as 0 · ∞ is;
    `is_scalar` — whether it is an objective.
    """

    def __init__(
        self,
        output: Output,
        problem: Any,
        like: PyTree,
        size: int,
        lower: np.ndarray,
        upper: np.ndarray,
        *,
        kept: int | None = None,
        is_scalar: bool = False,
        magnitude: float = 0.0,
    ):
        data, static = Static.split(problem)
        leaves, tree = jax.tree.flatten(like)
        forms = tuple(jax.ShapeDtypeStruct(a.shape, a.dtype) for a in leaves)
        settings = jax.config.read("jax_enable_x64"), jax.default_matmul_precision.value
        self.problem = problem
        self.shape = _Shape(output, static, trees.signature(data), tree, forms, settings)
        self.n, self.size, self.kept, self.is_scalar = len(lower), size, size if kept is None else kept, is_scalar
        self.dtype, self.work = np.dtype(trees.real_dtype(like)), sum(map(np.size, data)) + size + len(lower)
        self._is_quick = self.work * min(self.n, 16) <= _QUICK_WORK
        self.data = [jax.device_put(a) if np.size(a) > _QUICK_WORK else a for a in data]
        self._differences = Numerical(self._values, lower, upper, magnitude=magnitude, is_scalar=is_scalar)
        self._of_gradients = Numerical(self._values, lower, upper, jacobian=self.jacobian, is_scalar=is_scalar)
        self._programs: dict[Any, list[Any]] = {}
        self._used: dict[str, None] = {}
        self._last: tuple[bytes, np.ndarray, Matrix] = (b"", np.zeros(0), None)
        self._plain = (b"", np.zeros(0))
        self._is_small = self._is_quick and self.n <= 16  # its values come with its Jacobian, which saves a program
        self._structure: list[Any] | None = [None, None] if self.n <= MOST_DENSE else None
        self._approximate: Numerical | None = None
        self._has_differences, self._unchecked = False, True

    @property
    def is_approximate(self) -> bool:  # type: ignore[override]
        return self._approximate is not None

    @property
    def derivatives(self) -> tuple[str, ...]:
        return tuple(self._used)

    def _run(self, derive: Callable[..., Any], x: np.ndarray, *arrays: np.ndarray) -> Any:
        """A derivative, or None if the function does not have it."""
        if derive not in self._programs:
            self._programs[derive] = _program(self.shape, derive, self._is_quick)
        if not (program := self._programs[derive]):
            return None
        try:
            found = program[0](self.data, *(np.asarray(a, self.dtype) for a in (x, *arrays)))
        except (TypeError, ValueError, NotImplementedError):
            if derive is _plain or program[1]:
                raise
            program.clear()
            return None
        program[1] = True
        return found

    def _values(self, x: np.ndarray) -> np.ndarray:
        return np.asarray(self._run(_plain, x), np.float64)[: self.kept]

    def values(self, x: np.ndarray) -> np.ndarray:
        if self._last[0] != x.tobytes() and self._is_small:
            self._linearize(x)
        if self._last[0] != x.tobytes() and self._plain[0] != x.tobytes():
            self._plain = x.tobytes(), self._values(x)
        return self._last[1] if self._last[0] == x.tobytes() else self._plain[1]

    def probe(self, x: np.ndarray) -> np.ndarray:
        last = self._last, self._unchecked
        found, (self._last, self._unchecked) = self.values(x), last
        return found

    def _blocks(self, derive: Callable[..., Any], x: np.ndarray, seeds: np.ndarray, *more: np.ndarray) -> Any:
        """The function, if the derivative gives it, and the products with all seeds; None as from `_run`."""
        count = -(-len(seeds) // min(_BLOCK, max(1, _BLOCK_NUMBERS // self.work)))
        block, found, rows = -(-len(seeds) // count), None, []
        if len(seeds) % block:  # a smaller last block would be compiled separately
            seeds, wanted = np.resize(seeds, (count * block, seeds.shape[1])), len(seeds)
        else:
            wanted = len(seeds)
        for first in range(0, len(seeds), block):
            if (answer := self._run(derive, x, seeds[first : first + block], *more)) is None:
                return None
            found, products = answer if isinstance(answer, tuple) else (None, answer)
            rows.append(np.asarray(products, np.float64))
        return found, rows[0] if len(rows) == 1 else np.concatenate(rows)[:wanted]

    # ---- first derivatives -------------------------------------------------------------------------

    def jacobian(self, x: np.ndarray) -> Matrix:
        if self._last[0] != x.tobytes():
            self._linearize(x)
        key, found, jacobian = self._last
        if jacobian is None or (self._unchecked and np.isnan(np.sum(entries(jacobian))) and _is_lost(jacobian, found)):
            self._used["finite differences" + (" where automatic ones are NaN" if jacobian is not None else "")] = None
            exact, jacobian = jacobian, self._differences.jacobian(x)
            if exact is not None and is_dense(exact):
                jacobian = np.where(np.isnan(exact), jacobian, exact)
            self._last, self._has_differences = (key, found, jacobian), True
        self._unchecked = False
        return jacobian

    def _linearize(self, x: np.ndarray) -> None:
        self._unchecked = True
        coloring = None if self.is_scalar else self._colored(x)[0]
        modes = (_forward, _reverse) if self.size >= self.n and not self.is_scalar else (_reverse, _forward)
        if coloring and (answer := self._blocks(_forward if coloring.by_columns else _reverse, x, coloring.seeds)):
            self._used["automatic differentiation, sparse"] = None
            jacobian = submatrix(coloring.matrix(answer[1]), np.arange(self.size) < self.kept, None)
            self._last = x.tobytes(), np.asarray(answer[0], np.float64)[: self.kept], jacobian
            return
        if self.n > MOST_DENSE:
            got = f"a dense Jacobian of {self.size} rows and {self.n} columns"
            check_allocation("x0", got, 16.0 * self.size * self.n, "fewer variables")
        for derive in modes:
            if (answer := self._blocks(derive, x, _identity(self.n if derive is _forward else self.size))) is not None:
                only = "" if derive is modes[0] else f", {derive.__name__[1:]} mode only"
                self._used[f"automatic differentiation{only}"] = None
                jacobian = answer[1].T if derive is _forward else answer[1]
                self._last = x.tobytes(), np.asarray(answer[0], np.float64)[: self.kept], jacobian[: self.kept]
                return
        self._last = x.tobytes(), self._values(x), None

    def jacobian_error(self, x: np.ndarray) -> np.ndarray | float:
        return self._differences.jacobian_error(x) if self._has_differences else 0.0

    # ---- second derivatives ------------------------------------------------------------------------

    def _second(self, x: np.ndarray, weights: np.ndarray, seeds: np.ndarray) -> np.ndarray | None:
        padded = weights if self.kept == self.size else np.concatenate([weights, np.zeros(self.size - self.kept)])
        if (answer := self._blocks(_forward_over_reverse, x, seeds, padded)) is None and self.n <= MOST_DENSE:
            answer = self._blocks(_forward_over_forward, x, seeds, padded)
            self._used |= {} if answer is None else {"second derivatives in forward mode": None}
        return None if answer is None else answer[1]

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        coloring = self._colored(x)[1]
        if coloring is None and self.n > MOST_DENSE:
            check_allocation("x0", f"a dense Hessian of {self.n} variables", 32.0 * self.n**2, "fewer variables")
        rows = self._second(x, weights, _identity(self.n) if coloring is None else coloring.seeds)
        self._approximate = None
        if rows is not None:
            matrix = (rows + rows.T) / 2 if coloring is None else coloring.matrix(rows)
            inside = (x > self._differences.lower) & (x < self._differences.upper)
            if not np.isnan(np.sum(rows)) or not _is_lost(submatrix(matrix, inside, inside), self.values(x)):
                if basis is None:
                    return matrix
                used = basis.any(axis=1)
                return basis[used].T @ (submatrix(matrix, used, used) @ basis[used])
        self.jacobian(x)
        self._used["second derivatives by differences"] = None
        self._approximate = self._differences if self._has_differences else self._of_gradients
        return self._approximate.curvature(x, weights, basis)

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return None if self._approximate is None else self._approximate.curvature_error(x, weights, basis)

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        def product(v: np.ndarray) -> np.ndarray:
            rows = self._second(x, weights, v[None])
            return self._of_gradients.products(x, weights)(v) if rows is None else rows[0]

        return product

    @property
    def has_all_modes(self) -> bool:
        """Whether JAX has given exact second derivatives so far, forward over reverse."""
        return all(self._programs.values()) and not self._has_differences and not self.is_approximate

    # ---- structure ---------------------------------------------------------------------------------

    def has_matrices(self, x: np.ndarray) -> bool:
        return self._colored(x)[1] is not None or (self.n <= _MOST_FACTORIZED and self.n * self.size <= _MOST_ENTRIES)

    def _colored(self, x: np.ndarray) -> list[Any]:
        """The colorings of the Jacobian and of the curvature, each None where that matrix is dense."""
        if self._structure is None:
            digest = hashlib.blake2b()
            for a in self.data:
                digest.update(np.ascontiguousarray(jax.random.key_data(a) if _is_key(a) else a).tobytes())
            self._structure = _colorings(self.shape, digest.digest())
            if not self._structure:
                self._structure += self._detect(x)
        return self._structure

    def _detect(self, x: np.ndarray) -> list[Any]:
        """Some columns of the curvature show a dense one, before any time is spent on its pattern."""
        random = np.random.default_rng(0)
        sizes, lower, upper = np.maximum(np.abs(x), 1), self._differences.lower, self._differences.upper
        near = np.clip(x + 1e-3 * sizes * random.standard_normal(self.n), lower, upper)
        weights = random.standard_normal(self.kept)
        probes = [self._second(near, weights, np.eye(1, self.n, i)) for i in random.integers(self.n, size=5)]
        if any(row is None for row in probes):
            return [None, None]
        is_bent_sparsely = np.median([np.count_nonzero(row) for row in probes if row is not None]) <= _FILL * self.n

        def function(x: Array) -> Array:
            return self.shape.call(self.data, x)

        def gradient(x: Array) -> Array:
            return jax.vjp(function, x)[1](jnp.ones(self.size, x.dtype))[0]

        def is_sparse(pattern: Matrix | None) -> bool:
            return pattern is not None and pattern.nnz <= _FILL * pattern.shape[0] * pattern.shape[1]

        point = np.asarray(x, self.dtype)
        first = (
            None
            if self.is_scalar or not (is_bent_sparsely and self._may_be_sparse(near))
            else detected(function, point)
        )
        first = first if is_sparse(first) else None
        if first is not None and np.sum(np.diff(first.indptr) ** 2.0) <= 50 * (first.nnz + self.n):
            second = first.T @ first  # it contains the pattern of every row's Hessian
        else:
            second = detected(gradient, point) if is_bent_sparsely else None
        return [
            None if first is None else Coloring.of_jacobian(first),
            Coloring.of_hessian(second) if is_sparse(second) else None,
        ]

    def _may_be_sparse(self, x: np.ndarray) -> bool:
        """Whether a typical variable changes few of the outputs."""
        here, counts = self._values(x), []
        for i in np.random.default_rng(1).integers(self.n, size=5):
            moved = x + np.eye(1, self.n, i)[0] * 1e-3 * max(abs(x[i]), 1)
            counts.append(np.count_nonzero(self._values(self._differences.inside(moved)) != here))
        return bool(np.median(counts) <= _FILL * self.kept)


def _is_lost(derivatives: Matrix, values: np.ndarray) -> bool:
    """Whether derivatives are NaN although the function is finite."""
    return bool(np.isfinite(values).all() and np.isnan(entries(derivatives)).any())


def _is_key(a: Any) -> bool:
    return hasattr(a, "dtype") and trees.is_key(a)


@functools.lru_cache(maxsize=4)
def _identity(n: int) -> np.ndarray:
    return np.eye(n)
