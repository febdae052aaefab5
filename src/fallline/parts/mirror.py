"""Mirror maps ψ: their gradient and its inverse, the Bregman divergence, and the composite mirror step.

    D(x, y) = ψ(x) − ψ(y) − ⟨∇ψ(y), x − y⟩
    x⁺ = argmin_u h(u) + ⟨g, u⟩ + D(u, x) / η

| class                | ψ(x)                                | convex                   | h with a closed step        |
|----------------------|-------------------------------------|--------------------------|-----------------------------|
| `Euclidean()`        | ½ ‖x‖²                              | 1-strongly in ‖·‖₂       | every `Prox`                |
| `Entropy()`          | Σ x_i log x_i − x_i, on the simplex | 1-strongly in ‖·‖₁       | `Zero`, `Simplex`           |
| `PNorm(p)`           | ‖x‖_p² / (2(p − 1))                 | 1-strongly in ‖·‖_p      | `Zero`, `L1`                |
| `UniformlyConvex(p)` | 2^{q−2} ‖x‖₂^q / q, q = p/(p − 1)   | D(x, y) ≥ ‖x − y‖₂^q / q | also `GroupL2`, `Ball` at 0 |
| `PositiveEntropy()`  | Σ x_i log x_i − x_i, for x > 0      | strictly                 | `Zero`                      |
| `SignedEntropy(b)`   | Σ x_i asinh(x_i/b) − √(x_i² + b²)   | strictly                 | `Zero`, `L1`                |
| `Power(p)`           | Σ |x_i|^p / p                       | strictly                 | `Zero`, `L1`                |

The first two p are in (1, 2], that of `Power` is any above 1.

The step is taken between dual points y = ∇ψ(x):

    y⁺ = prox_{ηh}(y − η g)

For `Euclidean` this is the definition. For other ψ it holds if ∂h(x) = ∂h(∇ψ(x)), because then y − η g − y⁺ ∈ η ∂h(y⁺)
is the optimality condition of x⁺. That is true if ∂h depends only on signs and ∇ψ keeps them (`L1`), or only on
directions and ∇ψ keeps those (`GroupL2`). On the simplex the step is x_i⁺ = x_i exp(−η g_i) / Z with y = log x. For a
ball around 0, if ψ depends only on the norm, it is the unconstrained step followed by a projection. Storing y instead
of x avoids underflow to zero.

Points are pytrees, treated as one vector. p = 2 gives the Euclidean map; p = 1 + 1/log d is a good choice for the
simplex or the ℓ1 ball in d dimensions.

Sources: A. Beck and M. Teboulle, *Mirror descent and nonlinear projected subgradient methods for convex optimization*
(2003); C. Gentile, *The robustness of the p-norm algorithms* (2003); S. Shalev-Shwartz and A. Tewari, *Stochastic
Methods for ℓ1-regularized Loss Minimization* (2011) (`PNorm` with `L1`); N. M. Vural, L. Yu, K. Balasubramanian,
S. Volgushev and M. A. Erdogdu, *Mirror Descent Strikes Again: Optimal Stochastic Convex Optimization under Infinite
Noise Variance* (2022) (uniformly convex ψ); U. Ghai, E. Hazan and Y. Singer, *Exponentiated Gradient Meets Gradient
Descent* (2020) (`SignedEntropy`, the hyperbolic entropy); Y. Nesterov, *Accelerating the cubic regularization of
Newton's method on convex problems* (2008), Lemma 4 (the constant 2^{2−q} of ‖x‖₂^q / q).
"""

from __future__ import annotations

import functools
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float, PyTree

from ..core.arrays import trees
from ..core.arrays.trees import promote_to_float32
from ..core.errors import InputError, check_nonnegative, check_positive, is_traced
from .prox import L1, Ball, GroupL2, Prox, Simplex, Zero

__all__ = [
    "Entropy",
    "Euclidean",
    "Mirror",
    "PNorm",
    "PositiveEntropy",
    "Power",
    "SignedEntropy",
    "UniformlyConvex",
    "check_moment",
]


def check_moment(argument: str, value: object) -> None:
    """Raise `InputError` unless the order of a moment is a number above 1 and at most 2. A traced value passes."""
    check_nonnegative(argument, value)
    if not is_traced(value) and not 1 < float(cast(float, value)) <= 2:
        raise InputError(argument, got=value, expected="a number above 1, at most 2")


class Mirror(eqx.Module):
    """A mirror map ψ.

    `closed_form_terms` lists the classes of h for which the composite step has a closed form. `has_dual_point` says
    whether the dual point ∇ψ(x) differs from x.
    """

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Prox,)
    has_dual_point: ClassVar[bool] = True

    def check(self, prox: Prox) -> None:
        """Raise `InputError` unless the composite step with this `prox` has a closed form."""
        allowed = ", ".join(kind.__name__ for kind in self.closed_form_terms)
        if not isinstance(prox, Prox):
            got = f"the class {prox.__name__}" if isinstance(prox, type) else type(prox).__name__
            raise InputError("prox", got, expected=f"an instance of {allowed}, from fallline.parts.prox")
        if not isinstance(prox, self.closed_form_terms):
            expected = f"{allowed}: the other steps of {type(self).__name__} have no closed form"
            raise InputError("prox", got=type(prox).__name__, expected=expected)

    def check_start(self, x: PyTree) -> None:
        """Raise `InputError` for an initial point at which ψ has no gradient."""
        for leaf in jax.tree.leaves(x):
            if not trees.is_floating(leaf):
                raise InputError("params", got=trees.describe_array(leaf), expected="floating arrays")

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Return ψ(x)."""
        raise NotImplementedError

    def gradient(self, x: PyTree) -> PyTree:
        """Return the dual point ∇ψ(x), in at least float32."""
        raise NotImplementedError

    def inverse(self, y: PyTree) -> PyTree:
        """Return the x with ∇ψ(x) = y."""
        raise NotImplementedError

    def divergence(self, x: PyTree, y: PyTree) -> Float[Array, ""]:
        """Return the Bregman divergence ψ(x) − ψ(y) − ⟨∇ψ(y), x − y⟩."""
        return self.value(x) - self.value(y) - _real_dot(self.gradient(y), jax.tree.map(jnp.subtract, x, y))

    def step(self, y: PyTree, gradient: PyTree, step_size: ArrayLike, prox: Prox) -> PyTree:
        """Take the composite mirror step from the dual point y = ∇ψ(x), and return the new dual point."""
        return prox(_gradient_step(y, gradient, step_size), step_size)


class Euclidean(Mirror):
    """½ ‖x‖², whose mirror step is the proximal gradient step."""

    has_dual_point: ClassVar[bool] = False

    def value(self, x: PyTree) -> Float[Array, ""]:
        return jnp.square(trees.norm(x)) / 2

    def gradient(self, x: PyTree) -> PyTree:
        return promote_to_float32(x)

    def inverse(self, y: PyTree) -> PyTree:
        return y

    def divergence(self, x: PyTree, y: PyTree) -> Float[Array, ""]:
        return self.value(jax.tree.map(jnp.subtract, x, y))


class PositiveEntropy(Mirror):
    """Σ x_i log x_i − x_i for positive points of any sum: the step multiplies, x_i⁺ = x_i exp(−η g_i)."""

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero,)

    def check_start(self, x: PyTree) -> None:
        """Raise `InputError` unless all entries are real and positive."""
        super().check_start(x)
        leaves = jax.tree.leaves(x)
        if any(jnp.iscomplexobj(leaf) for leaf in leaves):
            raise InputError("params", got="complex entries", expected="real ones above 0")
        if not leaves or not _is_readable_on_host(x):
            return
        minimum = min(float(np.min(np.asarray(leaf))) for leaf in leaves)
        if not minimum > 0:
            expected = "entries above 0, since the steps never change a zero"
            raise InputError("params", got=f"entries down to {minimum}", expected=expected)

    def value(self, x: PyTree) -> Float[Array, ""]:
        x = promote_to_float32(x)
        return _sum_entries(jax.tree.map(lambda leaf: jax.scipy.special.xlogy(leaf, leaf) - leaf, x))

    def gradient(self, x: PyTree) -> PyTree:
        return jax.tree.map(jnp.log, promote_to_float32(x))

    def inverse(self, y: PyTree) -> PyTree:
        return jax.tree.map(jnp.exp, y)

    def divergence(self, x: PyTree, y: PyTree) -> Float[Array, ""]:
        x = promote_to_float32(x)
        y = promote_to_float32(y)
        return _sum_entries(jax.tree.map(lambda a, b: jax.scipy.special.rel_entr(a, b) - a + b, x, y))


class Entropy(PositiveEntropy):
    """Negative entropy on the probability simplex over all entries together. The dual point is y = log x."""

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero, Simplex)

    def check_start(self, x: PyTree) -> None:
        """Raise `InputError` unless all entries are positive and sum to 1, up to the root of the machine epsilon."""
        super().check_start(x)
        leaves = jax.tree.leaves(x)
        if not leaves or not _is_readable_on_host(x):
            return
        total = sum(float(np.sum(np.asarray(leaf, np.float64))) for leaf in leaves)
        tolerance = max(float(jnp.finfo(leaf.dtype).eps) for leaf in leaves) ** 0.5
        if not abs(total - 1) <= tolerance:
            raise InputError(
                "params", got=f"entries that sum to {total:.6g}", expected="a point of the simplex, of sum 1"
            )

    def inverse(self, y: PyTree) -> PyTree:
        return super().inverse(_log_softmax(y))

    def step(self, y: PyTree, gradient: PyTree, step_size: ArrayLike, prox: Prox) -> PyTree:
        return _log_softmax(_gradient_step(y, gradient, step_size))


class PNorm(Mirror):
    """‖x‖_p² / (2(p − 1)).

    **Raises:** `InputError` for p outside (1, 2].
    """

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero, L1)
    p: float

    def __init__(self, p: float):
        check_moment("p", p)
        self.p = p

    def value(self, x: PyTree) -> Float[Array, ""]:
        return jnp.square(_p_norm(promote_to_float32(x), self.p)) / (2 * (self.p - 1))

    def gradient(self, x: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: leaf / (self.p - 1), _duality_map(promote_to_float32(x), self.p))

    def inverse(self, y: PyTree) -> PyTree:
        q = self.p / (self.p - 1)
        return jax.tree.map(lambda leaf: leaf * (self.p - 1), _duality_map(y, q))


class UniformlyConvex(Mirror):
    """2^{q−2} ‖x‖₂^q / q with q = p/(p − 1): uniformly convex, for noise with a finite p-th moment but maybe no
    variance.

    **Raises:** `InputError` for p outside (1, 2].
    """

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero, L1, GroupL2, Ball)
    p: float

    def __init__(self, p: float):
        check_moment("p", p)
        self.p = p

    def check(self, prox: Prox) -> None:
        super().check(prox)
        if isinstance(prox, Ball) and prox.center is not None:
            expected = "Ball(radius): the step has a closed form only for a ball around 0"
            raise InputError("prox", got="a Ball with a center", expected=expected)

    def value(self, x: PyTree) -> Float[Array, ""]:
        q = self.p / (self.p - 1)
        return 2 ** (q - 2) * trees.norm(x) ** q / q

    def gradient(self, x: PyTree) -> PyTree:
        q = self.p / (self.p - 1)
        norm = trees.norm(x)
        return jax.tree.map(lambda leaf: (2 * norm) ** (q - 2) * leaf, promote_to_float32(x))

    def inverse(self, y: PyTree) -> PyTree:
        q = self.p / (self.p - 1)
        norm = trees.norm(y)
        scale = (norm / 2 ** (q - 2)) ** (self.p - 1) / jnp.where(norm == 0, 1, norm)
        return jax.tree.map(lambda leaf: scale * leaf, y)

    def step(self, y: PyTree, gradient: PyTree, step_size: ArrayLike, prox: Prox) -> PyTree:
        if not isinstance(prox, Ball):
            return super().step(y, gradient, step_size, prox)
        # The radius applies to x, not to the dual point.
        unconstrained = self.inverse(_gradient_step(y, gradient, step_size))
        return self.gradient(prox(unconstrained, step_size))


class SignedEntropy(Mirror):
    """Σ x_i asinh(x_i/b) − √(x_i² + b²), with b = `scale`: like ‖x‖₁ log(1/b) for small b, like ‖x‖²/(2b) for large b.

    **Raises:** `InputError` where b is not positive.
    """

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero, L1)
    scale: float

    def __init__(self, scale: float):
        check_positive("scale", scale)
        self.scale = scale

    def value(self, x: PyTree) -> Float[Array, ""]:
        def entrywise(leaf: Array) -> Array:
            return leaf * jnp.arcsinh(leaf / self.scale) - jnp.hypot(leaf, self.scale)

        return _sum_entries(jax.tree.map(entrywise, promote_to_float32(x)))

    def gradient(self, x: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: jnp.arcsinh(leaf / self.scale), promote_to_float32(x))

    def inverse(self, y: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: self.scale * jnp.sinh(leaf), y)


class Power(Mirror):
    """Σ |x_i|^p / p.

    **Raises:** `InputError` for p of at most 1.
    """

    closed_form_terms: ClassVar[tuple[type[Prox], ...]] = (Zero, L1)
    p: float

    def __init__(self, p: float):
        check_positive("p", p)
        if not is_traced(p) and not float(p) > 1:
            raise InputError("p", got=p, expected="a number above 1")
        self.p = p

    def value(self, x: PyTree) -> Float[Array, ""]:
        return _sum_entries(jax.tree.map(lambda leaf: jnp.abs(leaf) ** self.p / self.p, promote_to_float32(x)))

    def gradient(self, x: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: jnp.sign(leaf) * jnp.abs(leaf) ** (self.p - 1), promote_to_float32(x))

    def inverse(self, y: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: jnp.sign(leaf) * jnp.abs(leaf) ** (1 / (self.p - 1)), y)


def _is_readable_on_host(x: PyTree) -> bool:
    """Tell whether this process can read the numbers: they are not traced, and not partly on other hosts."""
    return not is_traced(x) and all(getattr(leaf, "is_fully_addressable", True) for leaf in jax.tree.leaves(x))


def _gradient_step(y: PyTree, gradient: PyTree, step_size: ArrayLike) -> PyTree:
    """Return y − step_size · gradient, in the dtypes of y."""
    return jax.tree.map(lambda leaf, g: (leaf - step_size * g).astype(leaf.dtype), y, gradient)


def _sum_entries(tree: PyTree) -> Float[Array, ""]:
    return sum((jnp.sum(leaf) for leaf in jax.tree.leaves(tree)), start=jnp.zeros((), trees.real_dtype(tree)))


def _real_dot(a: PyTree, b: PyTree) -> Float[Array, ""]:
    """Return the real part of the inner product ⟨a, b⟩."""
    return _sum_entries(jax.tree.map(lambda u, v: jnp.real(jnp.conj(u) * v), a, b))


def _max_entry(tree: PyTree) -> Float[Array, ""]:
    """Return the largest entry of real leaves, none of which may be empty."""
    return functools.reduce(jnp.maximum, (jnp.max(leaf) for leaf in jax.tree.leaves(tree)))


def _log_softmax(y: PyTree) -> PyTree:
    """Return y − log Σ exp(y), with the sum over all entries of all leaves."""
    if not jax.tree.leaves(y):
        return y
    maximum = _max_entry(y)
    log_sum = maximum + jnp.log(_sum_entries(jax.tree.map(lambda leaf: jnp.exp(leaf - maximum), y)))
    return jax.tree.map(lambda leaf: (leaf - log_sum).astype(leaf.dtype), y)


def _p_norm(x: PyTree, p: float) -> Float[Array, ""]:
    """Return ‖x‖_p. Dividing by the largest entry first prevents underflow of the powers."""
    if not jax.tree.leaves(x):
        return jnp.zeros(())
    maximum = _max_entry(jax.tree.map(jnp.abs, x))
    divisor = jnp.where(maximum == 0, 1, maximum)
    powers = jax.tree.map(lambda leaf: (jnp.abs(leaf) / divisor) ** p, x)
    return maximum * _sum_entries(powers) ** (1 / p)


def _duality_map(x: PyTree, p: float) -> PyTree:
    """Return ∇(½ ‖x‖_p²) = ‖x‖_p sign(x) (|x| / ‖x‖_p)^{p−1}."""
    norm = _p_norm(x, p)
    divisor = jnp.where(norm == 0, 1, norm)

    def map_leaf(leaf: Array) -> Array:
        return (norm * jnp.sign(leaf) * (jnp.abs(leaf) / divisor) ** (p - 1)).astype(leaf.dtype)

    return jax.tree.map(map_leaf, x)
