"""Python functions of NumPy arrays as an objective, with finite differences in the place of missing derivatives.

Everything here is NumPy, since JAX must not be called from its own callbacks, and in float64 wherever the functions
return them. A point is one real vector, laid out as by `trees.flatten`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Float, PyTree

from ..errors import FalllineError, InputError, summarize_error
from ..results.calls import Calls
from ..tracing.program import IdentityKey
from ._differences import estimate_noise, estimate_partial_derivative
from .problem import DerivativeErrors

__all__ = ["Flattener", "HostFunctions", "HostObjective", "coordinate_scales", "machine_epsilon_of"]

Vector = Float[np.ndarray, " n"]

_TINY = float(np.finfo(np.float64).tiny)
_NUM_PROBES = 2  # pairs of directions along which the error of differences is measured
_ERROR_MARGIN = 3  # the error counts as so many times the largest that was measured


class Flattener:
    """The structure and shapes of a point: converts between pytrees of NumPy arrays and vectors."""

    def __init__(self, x: PyTree):
        leaves, self.tree = jax.tree.flatten(x)
        self.shapes = [np.shape(a) for a in leaves]
        self.is_complex = [jnp.iscomplexobj(a) for a in leaves]
        self.dtypes = [getattr(a, "dtype", np.float64) for a in leaves]

    def flatten(self, x: PyTree) -> Vector:
        """Copy the pytree `x` into one real vector, in the widest dtype among its leaves.

        **Raises:** `ValueError` or `TypeError` where `x` has another structure or other shapes.
        """
        parts: list[np.ndarray] = []
        for leaf, shape, is_complex in zip(self.tree.flatten_up_to(x), self.shapes, self.is_complex, strict=True):
            array = np.asarray(leaf)
            if array.shape != shape:
                raise ValueError(f"an array of shape {array.shape}, not {shape}")
            components = (np.real(array), np.imag(array)) if is_complex else (array,)
            parts += [_as_real(component).ravel() for component in components]
        return np.concatenate(parts)

    def unflatten(self, vector: Vector, *, keeps_dtypes: bool = False) -> PyTree:
        """Cut a vector into a pytree of new arrays, in 64 bits or with `keeps_dtypes` in the point's own dtypes.

        The vector has the leaves one after the other, and for a complex leaf the real parts before the imaginary parts.
        """
        leaves: list[np.ndarray] = []
        offset = 0
        for shape, is_complex in zip(self.shapes, self.is_complex, strict=True):
            entries = math.prod(shape)
            leaf = np.array(vector[offset : offset + entries], np.complex128 if is_complex else np.float64)
            offset += entries
            if is_complex:
                leaf.imag = vector[offset : offset + entries]
                offset += entries
            leaves.append(leaf.reshape(shape))
        if keeps_dtypes:
            leaves = [leaf.astype(dtype, copy=False) for leaf, dtype in zip(leaves, self.dtypes, strict=True)]
        return self.tree.unflatten(leaves)

    def coordinate_name(self, coordinate: int) -> str:
        """Name a coordinate of the flat vector by its location in the point, such as `x['w'][3]`."""
        # Only the structure of the point is stored, so the paths come from a tree with dummy leaves.
        skeleton = self.tree.unflatten(range(len(self.shapes)))
        paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(skeleton)]

        # `offset` counts from the start of the current leaf. A complex leaf has its real parts first.
        offset = coordinate
        for path, shape, is_complex in zip(paths, self.shapes, self.is_complex, strict=True):
            num_entries = math.prod(shape)
            num_coordinates = 2 * num_entries if is_complex else num_entries
            if offset >= num_coordinates:
                offset -= num_coordinates
                continue

            name = f"x{jax.tree_util.keystr(path)}"
            if shape:
                index = np.unravel_index(offset % num_entries, shape)
                name += f"[{', '.join(map(str, index))}]"
            if is_complex:
                name += ".real" if offset < num_entries else ".imag"
            return name
        raise IndexError(offset)


def _as_real(array: np.ndarray) -> np.ndarray:
    """Return a floating array as it is, and integers as float64. Raise `TypeError` for anything but real numbers."""
    if array.dtype.kind == "f" or jnp.issubdtype(array.dtype, jnp.floating):
        return array
    return array.astype(np.float64, casting="safe")


def machine_epsilon_of(a: np.ndarray) -> float:
    """The machine epsilon of an array's dtype."""
    return float(jnp.finfo(a.dtype).eps)


class HostFunctions:
    """The user's functions `value(x)`, `gradient(x)` and `hvp(x, v)`. The last two may be None.

    Equal only if the functions are the same objects: compiled code holds them.
    """

    def __init__(self, value: Callable[..., Any], gradient: Callable[..., Any] | None, hvp: Callable[..., Any] | None):
        self.value = value
        self.gradient = gradient
        self.hvp = hvp

    def _identities(self) -> tuple[IdentityKey, ...]:
        return IdentityKey(self.value), IdentityKey(self.gradient), IdentityKey(self.hvp)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, HostFunctions) and self._identities() == other._identities()

    def __hash__(self) -> int:
        return hash(self._identities())

    def call_by_name(self, name: str, *args: PyTree) -> Any:
        """Call the user's function "value", "gradient" or "hvp".

        **Raises:** `InputError` with the function's name and the error that it raised.
        """
        try:
            return getattr(self, name)(*args)
        except FalllineError:
            raise
        except Exception as error:
            got = f"{self.label(name)}, which fails with {summarize_error(error)}"
            raise InputError(name, got, expected="a function that returns NaN where it is not defined") from error

    def label(self, name: str) -> str:
        """The name that the user gave to one of the functions."""
        function = getattr(self, name)
        return getattr(function, "__name__", type(function).__name__)


class HostObjective:
    """The user's functions, applied to flat vectors that `flattener` converts to and from the user's pytrees."""

    def __init__(self, functions: HostFunctions, flattener: Flattener):
        self.functions = functions
        self.flattener = flattener

    def value(self, x: Vector) -> Float[np.ndarray, ""]:
        """The objective, in the dtype that the function returns."""
        return self.as_value(self.functions.call_by_name("value", self.flattener.unflatten(x)))

    def as_value(self, returned: object) -> Float[np.ndarray, ""]:
        """Check that the user's function has returned one real number, and convert it to an array without axes."""
        answer = np.asarray(returned)
        try:
            return _as_real(answer).reshape(())
        except TypeError, ValueError:
            got = f"{self.functions.label('value')} returning {answer.dtype}{list(answer.shape)}"
            raise InputError("value", got, expected="one real number") from None

    def gradient(self, x: Vector) -> Vector:
        """The gradient, in the dtype that the function returns; from differences of the value if there is none."""
        if self.functions.gradient is None:
            return self._differenced_gradient(x)[0]
        return self._call_for_vector("gradient", x)

    def gradient_and_value(self, x: Vector) -> Vector:
        """Both as one vector. The gradient comes first, so that a function may keep the value that it finds with it."""
        gradient = self.gradient(x)
        return np.append(gradient, self.value(x))

    def product(self, x: Vector, v: Vector) -> Vector:
        """Hessian times `v`, from differences of the gradient if there is no function for it."""
        if self.functions.hvp is not None:
            return self._call_for_vector("hvp", x, v)
        return self._differenced_product(x, v)[0]

    def estimate_errors(self, x: Vector) -> DerivativeErrors:
        """Estimate the errors at `x` of the derivatives that finite differences supply. The user's own count as exact.

        Return the norm of the gradient's error, the error of a Hessian–vector product with a unit vector, and the
        oracle calls that were spent. The product's error is the largest along a few directions, times a safety margin.
        """
        gradient_error = 0.0
        product_error = 0.0
        calls = Calls()
        if self.functions.gradient is None:
            _, gradient_error = self._differenced_gradient(x)
            calls += Calls(gradient=1)
        if self.functions.hvp is None:
            for v in _probe_directions(len(x)):
                _, error = self._differenced_product(x, v)
                product_error = max(product_error, _ERROR_MARGIN * error)
                calls += Calls(hvp=1)
        return DerivativeErrors(gradient_error, product_error, calls)

    def _differenced_gradient(self, x: Vector) -> tuple[Vector, float]:
        """Estimate the gradient by five-point finite differences, and return it with the norm of its error."""

        def value_as_vector(point: Vector) -> np.ndarray:
            """Return the objective as a float64 vector of length 1, which the finite-difference routines need."""
            return self.value(point).astype(np.float64).reshape(1)

        value = self.value(x)
        vector_at_x = value.astype(np.float64).reshape(1)
        no_bound = np.full(len(x), np.inf)

        # The steps depend on the noise of the value. The noise is measured, but counts as at least one rounding error.
        with np.errstate(all="ignore"):
            measured_noise = estimate_noise(value_as_vector, x, vector_at_x, -no_bound, no_bound)
            rounding_error = machine_epsilon_of(value) * abs(vector_at_x[0])
            noise = max(measured_noise, rounding_error, _TINY)
            partials = [
                estimate_partial_derivative(value_as_vector, x, vector_at_x, index, noise, uses_five_points=True)
                for index in range(len(x))
            ]

        gradient = np.concatenate([partial.value for partial in partials]).astype(value.dtype)
        error_norm = math.hypot(*(partial.error for partial in partials))
        return gradient, error_norm

    def _differenced_product(self, x: Vector, v: Vector) -> tuple[Vector, float]:
        """Estimate the Hessian times `v` by differences of the gradient g. Return it with the norm of its error.

            H v = s · d/dt g(x + t · v / s) at t = 0,  with s = maxᵢ |vᵢ| / max(|xᵢ|, 1).

        The scale s makes t a relative change of x, so that the usual finite-difference steps suit t.
        """
        scale = float(np.max(np.abs(v) / coordinate_scales(x)))
        if scale == 0:
            return np.zeros_like(x), 0.0

        def gradient_on_line(variables: np.ndarray) -> np.ndarray:
            (t,) = variables
            return self.gradient(x + t / scale * v).astype(np.float64)

        gradient, gradient_error = self._gradient_with_error(x)
        eps = machine_epsilon_of(gradient)
        gradient_64 = gradient.astype(np.float64)

        with np.errstate(all="ignore"):
            rounding_error = eps * float(np.linalg.norm(gradient_64))
            derivative = estimate_partial_derivative(
                gradient_on_line,
                x=np.zeros(1),  # t = 0
                value_at_x=gradient_64,
                index=0,
                noise=max(gradient_error, rounding_error, _TINY),
                uses_five_points=False,
                first_step=eps ** (1 / 3),  # the usual step of a central difference
            )

        # Add the rounding error of the result, since the noise above says nothing where the gradient at `x` is 0.
        error = derivative.error + eps * float(np.linalg.norm(derivative.value))
        return scale * derivative.value, scale * error

    def _gradient_with_error(self, x: Vector) -> tuple[Vector, float]:
        """Return the gradient and the norm of its finite-difference error, which is 0 for a gradient of the user."""
        if self.functions.gradient is None:
            return self._differenced_gradient(x)
        return self.gradient(x), 0.0

    def _call_for_vector(self, name: str, *vectors: Vector) -> Vector:
        """Call the user's "gradient" or "hvp" on flat vectors, and flatten the pytree that it returns."""
        answer = self.functions.call_by_name(name, *map(self.flattener.unflatten, vectors))
        try:
            return self.flattener.flatten(answer)
        except (TypeError, ValueError) as error:
            got = f"{self.functions.label(name)} returning {summarize_error(error).partition(': ')[2]}"
            raise InputError(name, got, expected="real numbers in the form of x") from None


def coordinate_scales(x: Vector) -> Vector:
    """Return the scale of each coordinate, to which steps are relative: its magnitude, but at least 1."""
    return np.maximum(np.abs(x), 1)


def _probe_directions(n: int) -> Iterator[Vector]:
    """Yield the unit vectors along which errors are measured: random directions and random coordinate axes."""
    rng = np.random.default_rng(0)
    for _ in range(_NUM_PROBES):
        v = rng.standard_normal(n)
        yield v / np.linalg.norm(v)
        yield np.eye(1, n, int(rng.integers(n)))[0]
