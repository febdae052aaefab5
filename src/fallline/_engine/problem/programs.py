"""The compiled derivatives of a JAX function. Problems of the same program share them, also between threads."""

import dataclasses
import functools
from collections.abc import Callable, Hashable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.compilation._bounded_jit import BoundedCacheJit
from ...core.compilation._forking import check_not_forked
from ...core.errors import InputError, is_inside_jax_transform
from ...core.running.hosts import gather_full_array
from ...core.tracing.program import StaticPart

__all__ = [
    "NO_DERIVATIVE_ERRORS",
    "CompiledDerivative",
    "DifferentiationMode",
    "OutputFunction",
    "ProgramSignature",
    "SharedSlots",
    "forward_mode",
    "forward_over_forward",
    "forward_over_reverse",
    "reverse_mode",
    "shared_derivative",
    "value_mode",
]

NO_DERIVATIVE_ERRORS = (NotImplementedError, TypeError, ValueError)  # JAX's, for a callback, a loop or a custom rule
_MAX_PROGRAMS = 96  # about 30 problems; each program keeps 1 to 2 MB

OutputFunction = Callable[[PyTree, PyTree], Array]
"""`output(problem, x)`: what is differentiated, a vector. It must be the same object for code to be shared."""

DifferentiationMode = Callable[..., tuple[Array | None, Array | None]]
"""`mode(f, x, *arrays)`: the value of f, if it comes at no cost, and the products of a derivative with the seeds."""

_VectorFunction = Callable[[Array], Array]


class SharedSlots[Result]:
    """`find(*key)` returns a list for each of the latest keys. It is empty until a caller appends the key's result."""

    def __init__(self, max_keys: int):
        self.find: Callable[..., list[Result]] = functools.lru_cache(max_keys)(lambda *_: [])


@dataclasses.dataclass(frozen=True)
class ProgramSignature:
    """All that determines the compiled code of a function."""

    output: OutputFunction
    static: StaticPart
    data_shapes: Hashable
    tree: jax.tree_util.PyTreeDef  # pyright: ignore[reportInvalidTypeForm]
    leaves: tuple[jax.ShapeDtypeStruct, ...]
    settings: Hashable

    def call(self, data: list[Array], x: Array) -> Array:
        """The function of the flat point."""
        point = trees.unflatten(x, self.tree.unflatten(self.leaves))
        return self.output(self.static.join(data), point).astype(x.dtype)


def value_mode(f: _VectorFunction, x: Array) -> tuple[Array, None]:
    """The value alone."""
    return f(x), None


def forward_mode(f: _VectorFunction, x: Array, seeds: Array) -> tuple[Array, Array]:
    """Jacobian–vector products."""
    if len(seeds) == 1:  # XLA's code for a batch of one can be twice as slow.
        value, product = jax.jvp(f, (x,), (seeds[0],))
        return value, product[None]
    return jax.vmap(lambda v: jax.jvp(f, (x,), (v,)), out_axes=(None, 0))(seeds)


def reverse_mode(f: _VectorFunction, x: Array, seeds: Array) -> tuple[Array, Array]:
    """Vector–Jacobian products."""
    value, pull_back = jax.vjp(f, x)
    if len(seeds) == 1:
        return value, pull_back(seeds[0])[0][None]
    return value, jax.vmap(lambda w: pull_back(w)[0])(seeds)


def forward_over_reverse(f: _VectorFunction, x: Array, seeds: Array, weights: Array) -> tuple[None, Array]:
    """Products with the Hessian of weights · f."""
    return None, forward_mode(lambda x: jax.vjp(f, x)[1](weights)[0], x, seeds)[1]


def forward_over_forward(f: _VectorFunction, x: Array, seeds: Array, weights: Array) -> tuple[None, Array]:
    """Return the products with the Hessian of weights · f without reverse mode, at n times the cost."""
    return None, forward_mode(jax.jacfwd(lambda x: jnp.vdot(f(x), weights)), x, seeds)[1]


class CompiledDerivative:
    """One mode of a function, compiled for one number of seeds."""

    def __init__(self, signature: ProgramSignature, mode: DifferentiationMode, compiler: type[BoundedCacheJit] | None):
        def function(data: list[Array], *arrays: Array) -> tuple[Array | None, Array | None]:
            return mode(functools.partial(signature.call, data), *arrays)

        self._compiled = jax.jit(function) if compiler is None else compiler(function, ())
        self._has_run = mode is value_mode
        self._is_differentiable = True

    def __call__(self, data: list[Array], *arrays: np.ndarray) -> tuple[Array | None, Array | None] | None:
        """Compute the function's values and the products of its derivative with some vectors.

        `data` are the problem's arrays, and `arrays` begin with the point and the vectors. Return the pair of values
        and products; a program that computes only one of them gives None for the other.

        Return None instead of the pair if JAX cannot take this derivative. The first call finds that out.
        """
        if not self._is_differentiable:
            return None
        check_not_forked()
        try:
            compiled = self._compiled

            # Outside of JAX's transformations, keep the executable for these shapes, which never change.
            if isinstance(compiled, BoundedCacheJit) and not is_inside_jax_transform():
                compiled = compiled.jitted_for_arguments(data, *arrays)
                self._compiled = compiled
            results = compiled(data, *arrays)
        except NO_DERIVATIVE_ERRORS as error:
            # After a successful call, the error has another cause. An `InputError` is a message for the user.
            if self._has_run or isinstance(error, InputError):
                raise
            self._is_differentiable = False
            return None
        self._has_run = True

        # A result with an entry for each row is spread over processes as the rows are.
        return jax.tree.map(gather_full_array, results) if jax.distributed.is_initialized() else results


@functools.lru_cache(maxsize=_MAX_PROGRAMS)
def shared_derivative(
    signature: ProgramSignature, mode: DifferentiationMode, num_seeds: int, compiler: type[BoundedCacheJit] | None
) -> CompiledDerivative:
    """The shared `CompiledDerivative`.

    Each number of `num_seeds` has its own, so that each is traced only once, by the call that creates it. A later trace
    would run the custom rules of that earlier call, whose data may have changed.
    """
    return CompiledDerivative(signature, mode, compiler)
