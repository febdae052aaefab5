"""Preconditioners P = QᵀQ with Q in a matrix Lie group, fitted to pairs (v, h) such as h = Hv for a random vector v.

Q minimizes c(P) = E[hᵀPh + vᵀP⁻¹v] = E[‖Qh‖² + ‖Q^{-T}v‖²] within its group, by steps along the relative gradient,

    a = Qh,   b = Q^{-T}v,   Q ← Q − (μ/N) proj(aaᵀ − bbᵀ) Q

where proj is the projection on the group's Lie algebra, so that Q stays in the group. With h = Hv, P becomes |H|⁻¹.

| class                        | Q                                                      | numbers of n (M × N) |
|------------------------------|--------------------------------------------------------|----------------------|
| `Dense()`                    | upper triangular                                       | n²                   |
| `Diagonal(sign)`             | diagonal                                               | n                    |
| `LowRank(rank)`              | (I + UVᵀ) diag(d)                                      | (2r + 1) n           |
| `SparseLU(rank)`             | LU, both dense in r columns and rows, diagonal beyond  | (2r + 2) n           |
| `Kronecker(left, right)`     | Q_r ⊗ Q_l on matrices: P G = Q_lᵀQ_l G Q_rᵀQ_r         | M² + N² for "dense"  |
| `scan()`, `scaw()`           | `Kronecker("normalize", "diagonal")`, `("dense", "diagonal")` | 2M + N, M² + N |

Each factor of `Kronecker` is "dense" (upper triangular), "diagonal", or "normalize": diag(α) with a last column, for
inputs whose last entry is the constant 1 of a bias.

`normalizer` is N: "max", the largest entry of the projected gradient (the first official code); "first", a lower bound
of its spectral norm; "second", ‖a‖² + ‖b‖² or similar, which is not zero at the solution. With the first two the steps
do not become short near the solution, and Q stays at a distance of order μ from it. They are at least √ε times the
third, since otherwise rounding errors would determine the steps at an exact solution. For `SparseLU` use μ of at most
0.1.

Source: X.-L. Li, *Preconditioner on Matrix Lie Group for SGD*, ICLR 2019 (arXiv 1809.10232), the groups but for the
low-rank one, which is X.-L. Li (2022), *Black Box Lie Group Preconditioners for SGD*; the normalizers are those of the
author's code, with the departures that `psgd_lie_groups` lists.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.scipy.linalg import solve_triangular
from jax.typing import DTypeLike
from jaxtyping import Array, Float

from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_choice, check_count
from ..parts._number_types import Scalar
from .triangular import (
    times_upper,
    times_upper_transposed,
    upper_gram,
    upper_product,
    upper_times,
    upper_transposed_times,
)

__all__ = ["Dense", "Diagonal", "Fit", "Group", "Kronecker", "LowRank", "Normalizer", "SparseLU", "scan", "scaw"]

Normalizer = Literal["max", "first", "second"]
NORMALIZERS = ("max", "first", "second")


Fit = tuple[Array, ...]
"""The arrays that represent the factor Q of a preconditioner in its group."""


class Group(eqx.Module):
    """A group that acts on vectors, or on matrices for `Kronecker`. All methods can be used inside `jit`."""

    def check(self, shape: tuple[int, ...], dtype: DTypeLike) -> None:
        """Raise `InputError` if the group does not act on this shape, or if Q does not fit in memory."""
        if len(shape) != 1:
            raise InputError(
                "group", got=type(self).__name__, expected=f"one for arrays of shape {shape}: it acts on vectors"
            )

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        """Return the arrays of Q = `scale` · I."""
        raise NotImplementedError

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Move Q, given as `fit`, one step toward ‖Q h‖ = ‖Q⁻ᵀ v‖ for a random vector v and its image h.

        `step` is the relative step size μ in (0, 1), and `key` is for groups with random choices.
        """
        raise NotImplementedError

    def times(self, fit: Fit, x: Array) -> Array:
        """Compute Q x."""
        raise NotImplementedError

    def precondition(self, fit: Fit, g: Array) -> Array:
        """Compute P g = QᵀQ g."""
        raise NotImplementedError

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        """Return the arrays of `scale` · Q."""
        raise NotImplementedError


class _StepRule(NamedTuple):
    """The relative step size μ of a fit, and which measure N of the gradient's size it is divided by."""

    step: Scalar
    normalizer: Normalizer

    def normalize(self, max_entry: Array, spectral_norm: Array, upper_bound: Array) -> Array:
        """Return μ/N, where the normalizer chooses N among three measures of the gradient.

        Only `upper_bound` stays positive at a solution. N is at least √ε times it, or rounding would set the step.
        """
        size = {"max": max_entry, "first": spectral_norm, "second": upper_bound}[self.normalizer]
        precision = jnp.finfo(upper_bound.dtype)
        min_size = jnp.maximum(precision.eps**0.5 * upper_bound, precision.tiny)
        return self.step / jnp.maximum(size, min_size)

    def normalize_diagonal(self, gradient: Array, upper_bound: Array) -> Array:
        """Return μ/N for a diagonal gradient, whose largest entry is also its spectral norm."""
        max_entry = jnp.max(jnp.abs(gradient), initial=0)
        return self.normalize(max_entry, max_entry, upper_bound)


def _estimate_spectral_norm(matrix: Float[Array, "m n"]) -> Array:
    """Bound the spectral norm from below, by one step of power iteration from the longest row."""
    row_norms = jnp.linalg.norm(matrix, axis=1)
    longest = jnp.argmax(row_norms)
    unit_row = matrix[longest] / jnp.maximum(row_norms[longest], jnp.finfo(matrix.dtype).tiny)
    return jnp.maximum(row_norms[longest], jnp.linalg.norm(matrix @ unit_row))


def _estimate_symmetric_spectral_norm(upper: Float[Array, "n n"]) -> Array:
    """Like `_estimate_spectral_norm`, for the symmetric matrix whose upper triangle is `upper`."""
    squares = jnp.square(upper)
    diagonal = jnp.diagonal(upper)
    row_norms = jnp.sqrt(jnp.sum(squares, axis=0) + jnp.sum(squares, axis=1) - jnp.square(diagonal))

    longest = jnp.argmax(row_norms)
    row = (upper[longest] + upper[:, longest]).at[longest].set(diagonal[longest])
    unit_row = row / jnp.maximum(row_norms[longest], jnp.finfo(upper.dtype).tiny)
    image = upper @ unit_row + unit_row @ upper - diagonal * unit_row
    return jnp.maximum(row_norms[longest], jnp.linalg.norm(image))


def _solve_transposed(upper: Array, x: Array) -> Array:
    """Compute Q⁻ᵀ x for an upper triangular Q, by forward substitution."""
    return solve_triangular(upper, x, trans=1)


# ---- vectors ---------------------------------------------------------------------------------------------------


class Dense(Group):
    """Upper triangular Q, with which P can be any positive definite matrix."""

    def check(self, shape: tuple[int, ...], dtype: DTypeLike) -> None:
        super().check(shape, dtype)
        nbytes = shape[0] ** 2 * jnp.dtype(dtype).itemsize
        check_fits_in_memory("group", f"Dense() on {shape[0]} numbers", nbytes, "LowRank")

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        return (scale * jnp.eye(shape[0], dtype=dtype),)

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Move Q along the upper triangle of the relative gradient aaᵀ − bbᵀ, where a = Q h and b = Q⁻ᵀ v."""
        (q,) = fit
        a = q @ h
        b = _solve_transposed(q, v)
        gradient = jnp.triu(jnp.outer(a, a) - jnp.outer(b, b))

        rule = _StepRule(step, normalizer)
        rate = rule.normalize(jnp.max(jnp.abs(gradient)), _estimate_spectral_norm(gradient), a @ a + b @ b)
        return (q - rate * gradient @ q,)

    def times(self, fit: Fit, x: Array) -> Array:
        return fit[0] @ x

    def precondition(self, fit: Fit, g: Array) -> Array:
        return fit[0].T @ (fit[0] @ g)

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        return (scale * fit[0],)


class Diagonal(Group):
    """Diagonal Q, for arrays of any shape; with `sign` its steps are q ← q (1 − μ sign(|qh| − |v/q|))."""

    sign: bool = eqx.field(static=True, default=False)

    def check(self, shape: tuple[int, ...], dtype: DTypeLike) -> None:
        """Accept every shape."""

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        return (jnp.full(shape, scale, dtype),)

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Move the diagonal q along the relative gradient a² − b², where a = q h and b = v / q."""
        (q,) = fit
        a_squared = jnp.square(q * h)
        b_squared = jnp.square(v / q)
        gradient = a_squared - b_squared
        if self.sign:
            return (q - step * jnp.sign(gradient) * q,)

        rate = _StepRule(step, normalizer).normalize_diagonal(gradient, jnp.max(a_squared + b_squared, initial=0))
        return (q - rate * gradient * q,)

    def times(self, fit: Fit, x: Array) -> Array:
        return fit[0] * x

    def precondition(self, fit: Fit, g: Array) -> Array:
        return jnp.square(fit[0]) * g

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        return (scale * fit[0],)


class _Ranked(Group):
    """A group on vectors whose elements differ from a diagonal matrix by terms of rank `rank`."""

    rank: int = eqx.field(static=True)

    def __init__(self, rank: int):
        check_count("rank", rank, 1)
        self.rank = int(rank)

    def check(self, shape: tuple[int, ...], dtype: DTypeLike) -> None:
        super().check(shape, dtype)
        if self.rank > shape[0]:
            raise InputError("rank", got=self.rank, expected=f"at most the {shape[0]} numbers that the group acts on")


class LowRank(_Ranked):
    """Q = (I + UVᵀ) diag(d), where U and V have `rank` columns. Each step changes d, and at random either U or V.

    **Raises:** `InputError` for a rank below 1.
    """

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        """Start near Q = `scale` · I, with U and V small but random: at zero they would not move."""
        standard_deviation = (shape[0] * (self.rank + 10)) ** -0.5  # so that U and V have norms below 1
        U, V = standard_deviation * jax.random.normal(key, (2, shape[0], self.rank), dtype)
        return U, V, jnp.full(shape, scale, dtype)

    def _solve(self, U: Array, V: Array, x: Array) -> Array:
        """Compute (I + UVᵀ)⁻¹ x by Woodbury's identity."""
        capacitance = jnp.eye(self.rank, dtype=x.dtype) + V.T @ U
        return x - U @ jnp.linalg.solve(capacitance, V.T @ x)

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Take one gradient step that fits a low-rank preconditioner to a random vector v and a product h such as Hv.

        The preconditioner is P = QᵀQ with Q = (I + UVᵀ) diag(d), and `fit` is the triple (U, V, d). The step reduces

            ‖a‖² + ‖b‖², where a = Q h and b = Q⁻ᵀ v.

        Each learning rate is `step` divided by the size of its gradient, and `normalizer` selects the measure of size.

        Return the new triple, in which d and a random one of U and V have moved.
        """
        U, V, d = fit
        rule = _StepRule(step, normalizer)

        a = self.times(fit, h)  # Q h
        b = self._solve(V, U, v / d)  # Q⁻ᵀ v = (I + VUᵀ)⁻¹ (v / d)

        # The gradient with respect to log d is (P h) ⊙ h − v ⊙ (P⁻¹ v), where P h = Qᵀ a and P⁻¹ v = Q⁻¹ b.
        P_h = d * (a + V @ (U.T @ a))
        d_times_P_inverse_v = self._solve(U, V, b)  # (I + UVᵀ)⁻¹ b
        h_term = P_h * h
        v_term = v * d_times_P_inverse_v / d
        d_gradient = h_term - v_term

        # The rule turns the size of the gradient into a learning rate. One measure of size is this bound on its
        # entries.
        d_gradient_bound = jnp.max(jnp.abs(h_term) + jnp.abs(v_term))
        d_rate = rule.normalize_diagonal(d_gradient, d_gradient_bound)
        new_d = d - d_rate * d_gradient * d

        # For a change Q ← (I + E) Q, the gradient with respect to E is G = aaᵀ − bbᵀ.
        # The choice E = −rate · G V Vᵀ changes only U, by −rate · G V (I + VᵀU).
        G_V, U_rate = _project_gradient(a, b, V, rule)
        new_U = U - U_rate * G_V @ (jnp.eye(self.rank, dtype=new_d.dtype) + V.T @ U)

        # The choice E = −rate · U Uᵀ G changes only V, by −rate · (I + VUᵀ) G U.
        G_U, V_rate = _project_gradient(a, b, U, rule)
        new_V = V - V_rate * (G_U + V @ (U.T @ G_U))

        # Each of these two steps assumes that the other factor is fixed.
        moves_U = jax.random.bernoulli(key)
        return jnp.where(moves_U, new_U, U), jnp.where(moves_U, V, new_V), new_d

    def times(self, fit: Fit, x: Array) -> Array:
        U, V, d = fit
        return d * x + U @ (V.T @ (d * x))

    def precondition(self, fit: Fit, g: Array) -> Array:
        U, V, d = fit
        q_g = self.times(fit, g)
        return d * (q_g + V @ (U.T @ q_g))

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        U, V, d = fit
        return U, V, scale * d


def _project_gradient(a: Array, b: Array, W: Array, rule: _StepRule) -> tuple[Array, Array]:
    """Return (aaᵀ − bbᵀ) W for a low-rank factor W, and a step size from a bound on the norm of that times Wᵀ."""
    W_a = W.T @ a
    W_b = W.T @ b
    norm = jnp.linalg.norm
    bound = norm(a) * norm(W @ W_a) + norm(b) * norm(W @ W_b)
    return jnp.outer(a, W_a) - jnp.outer(b, W_b), rule.normalize(bound, bound, bound)


class SparseLU(_Ranked):
    """Q = LU with L = [L₁ 0; L₂ diag(l₃)] and U = [U₁ U₂; 0 diag(u₃)], where L₁ and U₁ are triangular of `rank` rows.

    **Raises:** `InputError` for a rank below 1.
    """

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        tail_size = shape[0] - self.rank
        zeros = jnp.zeros((tail_size, self.rank), dtype)
        identity = jnp.eye(self.rank, dtype=dtype)
        lower = (identity, zeros, jnp.ones(tail_size, dtype))
        upper = (scale * identity, zeros.T, jnp.full(tail_size, scale, dtype))
        return (*lower, *upper)

    def _split(self, x: Array) -> tuple[Array, Array]:
        """Split a vector into its first `rank` entries and the rest."""
        return x[: self.rank], x[self.rank :]

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Fit both triangular factors of Q = LU to a vector v and its image h."""
        rule = _StepRule(step, normalizer)
        a = self.times(fit, h)
        b = self._solve_transposed(fit, v)
        lower = self._update_lower(fit, a, b, rule)
        upper = self._update_upper(fit, v, h, self._solve(fit, b), rule)
        return (*lower, *upper)

    def _solve_transposed(self, fit: Fit, v: Array) -> Array:
        """Compute Q⁻ᵀ v = L⁻ᵀ U⁻ᵀ v by block substitution."""
        l1, l2, l3, u1, u2, u3 = fit
        v1, v2 = self._split(v)
        w1 = solve_triangular(u1, v1, trans=1)
        w2 = (v2 - u2.T @ w1) / u3
        b2 = w2 / l3
        b1 = solve_triangular(l1, w1 - l2.T @ b2, trans=1, lower=True)
        return jnp.concatenate([b1, b2])

    def _solve(self, fit: Fit, b: Array) -> Array:
        """Compute Q⁻¹ b = U⁻¹ L⁻¹ b by block substitution."""
        l1, l2, l3, u1, u2, u3 = fit
        b1, b2 = self._split(b)
        w1 = solve_triangular(l1, b1, lower=True)
        x2 = (b2 - l2 @ w1) / l3 / u3
        x1 = solve_triangular(u1, w1 - u2 @ x2)
        return jnp.concatenate([x1, x2])

    def _update_lower(self, factors: Fit, a: Array, b: Array, rule: _StepRule) -> Fit:
        """Take one gradient step L ← L − rate · G L on the lower factor of Q = LU, and return its new blocks.

        `factors` holds the blocks of L = [L₁ 0; L₂ diag(l₃)], followed by the blocks of U. G is aaᵀ − bbᵀ restricted to
        the nonzero pattern of L. Here a = Q h and b = Q⁻ᵀ v, for a random vector v and a product h such as the
        Hessian–vector product Hv. `rule` computes the rate from the size of G.
        """
        l1, l2, l3, _u1, _u2, _u3 = factors
        a1, a2 = self._split(a)
        b1, b2 = self._split(b)

        # These are the blocks of G in the places of L₁, L₂ and l₃.
        corner = jnp.tril(jnp.outer(a1, a1) - jnp.outer(b1, b1))
        border = jnp.outer(a2, a1) - jnp.outer(b2, b1)
        diagonal = a2**2 - b2**2

        max_entry, spectral_norm = _measure_bordered_matrix(corner, border, diagonal)
        norm_bound = a @ a + b @ b  # ‖aaᵀ − bbᵀ‖ ≤ ‖a‖² + ‖b‖²
        rate = rule.normalize(max_entry=max_entry, spectral_norm=spectral_norm, upper_bound=norm_bound)
        return (
            l1 - rate * corner @ l1,
            l2 - rate * (border @ l1 + diagonal[:, None] * l2),
            l3 - rate * diagonal * l3,
        )

    def _update_upper(self, factors: Fit, v: Array, h: Array, w: Array, rule: _StepRule) -> Fit:
        """Take one gradient step U ← U − rate · U G on the upper factor of Q = LU, and return its new blocks.

        `factors` holds the blocks of L, followed by the blocks of U = [U₁ U₂; 0 diag(u₃)]. G is p hᵀ − v wᵀ restricted
        to the nonzero pattern of U. Here v is a random vector, and h is a product such as the Hessian–vector product
        Hv. For the preconditioner P = QᵀQ, p = P h and w = P⁻¹ v. `rule` computes the rate from the size of G.
        """
        _l1, _l2, _l3, u1, u2, u3 = factors
        p = self.precondition(factors, h)
        p1, p2 = self._split(p)
        h1, h2 = self._split(h)
        v1, v2 = self._split(v)
        w1, w2 = self._split(w)

        # These are the blocks of G in the places of U₁, U₂ and u₃.
        corner = jnp.triu(jnp.outer(p1, h1) - jnp.outer(v1, w1))
        border = jnp.outer(p1, h2) - jnp.outer(v1, w2)
        diagonal = p2 * h2 - v2 * w2

        # The function that measures G expects the border below the corner, so the border is transposed.
        max_entry, spectral_norm = _measure_bordered_matrix(corner, border.T, diagonal)
        norm = jnp.linalg.norm
        norm_bound = norm(p) * norm(h) + norm(v) * norm(w)  # an upper bound on ‖p hᵀ − v wᵀ‖
        rate = rule.normalize(max_entry=max_entry, spectral_norm=spectral_norm, upper_bound=norm_bound)

        return (
            u1 - rate * u1 @ corner,
            u2 - rate * (u1 @ border + u2 * diagonal),
            u3 - rate * u3 * diagonal,
        )

    def times(self, fit: Fit, x: Array) -> Array:
        l1, l2, l3, u1, u2, u3 = fit
        x1, x2 = self._split(x)
        y1 = u1 @ x1 + u2 @ x2
        y2 = u3 * x2
        return jnp.concatenate([l1 @ y1, l2 @ y1 + l3 * y2])

    def precondition(self, fit: Fit, g: Array) -> Array:
        l1, l2, l3, u1, u2, u3 = fit
        x1, x2 = self._split(self.times(fit, g))
        y1 = l1.T @ x1 + l2.T @ x2
        y2 = l3 * x2
        return jnp.concatenate([u1.T @ y1, u2.T @ y1 + u3 * y2])

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        *lower, u1, u2, u3 = fit
        return (*lower, scale * u1, scale * u2, scale * u3)


def _measure_bordered_matrix(corner: Array, border: Array, diagonal: Array) -> tuple[Array, Array]:
    """Return the largest entry and a lower bound of the spectral norm of [corner, 0; border, diag(diagonal)]."""
    max_entry = jnp.max(jnp.abs(corner))
    if border.size:
        max_entry_below = jnp.maximum(jnp.max(jnp.abs(border)), jnp.max(jnp.abs(diagonal)))
        max_entry = jnp.maximum(max_entry, max_entry_below)

    first_columns = jnp.concatenate([corner, border])
    padded_diagonal = jnp.concatenate([jnp.zeros(len(corner), first_columns.dtype), diagonal])
    row_norms = jnp.sqrt(jnp.sum(first_columns**2, axis=1) + padded_diagonal**2)
    return max_entry, jnp.maximum(_estimate_spectral_norm(first_columns), jnp.max(row_norms))


# ---- matrices --------------------------------------------------------------------------------------------------

Side = Literal["dense", "diagonal", "normalize"]
_SIDES = ("dense", "diagonal", "normalize")


class Kronecker(Group):
    """Q = Q_r ⊗ Q_l on M × N matrices; `left` acts on the rows' index, `right` on the columns'.

    **Arguments:** each of "dense", "diagonal" and "normalize".

    **Raises:** `InputError` for another kind of side.
    """

    left: Side = eqx.field(static=True)
    right: Side = eqx.field(static=True)

    def __init__(self, left: Side = "dense", right: Side = "dense"):
        check_choice("left", left, _SIDES)
        check_choice("right", right, _SIDES)
        self.left = left
        self.right = right

    def check(self, shape: tuple[int, ...], dtype: DTypeLike) -> None:
        """Require a matrix whose normalizing sides are long enough and whose dense sides fit in memory."""
        if len(shape) != 2:
            raise InputError("group", got="Kronecker", expected=f"one for arrays of shape {shape}: it acts on matrices")
        for side, length in zip((self.left, self.right), shape, strict=True):
            if side == "normalize" and length < 2:
                raise InputError(
                    "group", got=f"a normalizing side of length {length}", expected="at least 2, with the ones last"
                )
            if side == "dense":
                nbytes = length**2 * jnp.dtype(dtype).itemsize
                check_fits_in_memory("group", f"a dense side of length {length}", nbytes, 'a "diagonal" side')

    def init(self, shape: tuple[int, ...], scale: Scalar, dtype: DTypeLike, key: Array) -> Fit:
        root = jnp.sqrt(jnp.asarray(scale, dtype))
        sides = zip((self.left, self.right), shape, strict=True)
        return tuple(_scaled_identity(side, length, root, dtype) for side, length in sides)

    def update(self, fit: Fit, v: Array, h: Array, step: Scalar, normalizer: Normalizer, key: Array) -> Fit:
        """Fit both factors to a random matrix V and its image H, through A = Q_l H Q_rᵀ and B = Q_l⁻ᵀ V Q_r⁻¹."""
        q_left, q_right = fit
        rule = _StepRule(step, normalizer)
        a = self.times(fit, h)
        b = _left_solve_transposed(self.left, q_left, _right_solve(self.right, q_right, v))
        q_left = _update_factor(self.left, q_left, a, b, rule)
        q_right = _update_factor(self.right, q_right, a.T, b.T, rule)

        # Only the product of the two scales matters, so one factor could overflow while the other vanishes.
        imbalance = jnp.sqrt(_max_diagonal(self.left, q_left) / _max_diagonal(self.right, q_right))
        return q_left / imbalance, q_right * imbalance

    def times(self, fit: Fit, x: Array) -> Array:
        left, right = fit
        return _right_multiply_transposed(self.right, right, _left_multiply(self.left, left, x))

    def precondition(self, fit: Fit, g: Array) -> Array:
        left, right = fit
        q_g = self.times(fit, g)
        return _right_multiply(self.right, right, _left_multiply_transposed(self.left, left, q_g))

    def rescaled(self, fit: Fit, scale: Scalar) -> Fit:
        left, right = fit
        return (jnp.sqrt(scale) * left, jnp.sqrt(scale) * right)


def scan() -> Kronecker:
    """Return the group for scaling and normalization, for the matrix of an affine map whose last row is the bias."""
    return Kronecker("normalize", "diagonal")


def scaw() -> Kronecker:
    """Return the group for scaling and whitening: dense on the left, and diagonal on the right."""
    return Kronecker("dense", "diagonal")


# A "dense" factor is stored as an upper triangular matrix, and a "diagonal" one as a vector. A "normalize" factor is
# stored in two rows: its diagonal, and its last column with 0 in place of the diagonal entry.


def _scaled_identity(side: Side, length: int, scale: Scalar, dtype: DTypeLike) -> Array:
    if side == "dense":
        return scale * jnp.eye(length, dtype=dtype)
    diagonal = jnp.full(length, scale, dtype)
    return diagonal if side == "diagonal" else jnp.stack([diagonal, jnp.zeros_like(diagonal)])


def _left_multiply(side: Side, q: Array, x: Array) -> Array:
    """Compute Q X."""
    if side == "dense":
        return upper_times(q, x)
    if side == "diagonal":
        return q[:, None] * x
    return q[0][:, None] * x + q[1][:, None] * x[-1]


def _left_multiply_transposed(side: Side, q: Array, x: Array) -> Array:
    """Compute Qᵀ X."""
    if side == "normalize":
        return (q[0][:, None] * x).at[-1].add(q[1] @ x)
    return upper_transposed_times(q, x) if side == "dense" else q[:, None] * x


def _left_solve_transposed(side: Side, q: Array, x: Array) -> Array:
    """Compute Q⁻ᵀ X."""
    if side == "dense":
        return _solve_transposed(q, x)
    if side == "diagonal":
        return x / q[:, None]
    y = x / q[0][:, None]
    return y.at[-1].add(-(q[1] @ y) / q[0, -1])


def _right_multiply_transposed(side: Side, q: Array, x: Array) -> Array:
    """Compute X Qᵀ."""
    return times_upper_transposed(x, q) if side == "dense" else _left_multiply(side, q, x.T).T


def _right_multiply(side: Side, q: Array, x: Array) -> Array:
    """Compute X Q."""
    return times_upper(x, q) if side == "dense" else _left_multiply_transposed(side, q, x.T).T


def _right_solve(side: Side, q: Array, x: Array) -> Array:
    """Compute X Q⁻¹."""
    if side == "dense":
        return jax.lax.linalg.triangular_solve(q, x, left_side=False, lower=False)
    return _left_solve_transposed(side, q, x.T).T


def _update_factor(pattern: Side, q: Array, a: Array, b: Array, rule: _StepRule) -> Array:
    """Take one gradient step on a Kronecker factor Q of a preconditioner, and return the new factor.

        Q ← Q − rate · G Q, where G is AAᵀ − BBᵀ restricted to the nonzero pattern of Q.

    **Arguments:**
    - `pattern`: the nonzero pattern of Q, by name. Note that "dense" means upper triangular. "diagonal" means diagonal,
      and "normalize" means a diagonal plus a last column.
    - `a`: A = Q Y Rᵀ, where R is the other Kronecker factor, and Y is a Hessian–vector product in matrix shape.
    - `b`: B = Q⁻ᵀ V R⁻¹, where V is the random vector of that product in matrix shape.
    - `rule`: its `normalize` methods return the rate, a step size divided by the size of G.
    """
    if pattern == "dense":
        a_gram = upper_gram(a)  # the upper triangle of AAᵀ
        b_gram = upper_gram(b)
        gradient = a_gram - b_gram
        rate = rule.normalize(
            max_entry=jnp.max(jnp.abs(gradient)),
            spectral_norm=_estimate_spectral_norm(gradient),
            upper_bound=_estimate_symmetric_spectral_norm(a_gram + b_gram),  # ‖AAᵀ − BBᵀ‖ ≤ ‖AAᵀ + BBᵀ‖
        )
        return q - rate * upper_product(gradient, q)

    if pattern == "diagonal":
        a_squares = jnp.sum(a**2, axis=1)
        b_squares = jnp.sum(b**2, axis=1)
        gradient = a_squares - b_squares
        gradient_bound = jnp.max(a_squares + b_squares)
        rate = rule.normalize_diagonal(gradient, gradient_bound)
        return q - rate * gradient * q

    # The remaining pattern is a diagonal plus a last column.
    return _update_normalizing_factor(q, a, b, rule)


def _update_normalizing_factor(q: Array, a: Array, b: Array, rule: _StepRule) -> Array:
    """Take one gradient step Q ← Q − rate · G Q on a factor that has only a diagonal and a last column.

    G is AAᵀ − BBᵀ restricted to these entries.

    **Arguments:**
    - `q`: Q in two rows, the diagonal and the last column. The corner entry belongs to the diagonal, so the stored
      column ends with 0. The result has the same layout.
    - `a`: A = Q Y Rᵀ, where R is the other Kronecker factor, and Y is a Hessian–vector product in matrix shape.
    - `b`: B = Q⁻ᵀ V R⁻¹, where V is the random vector of that product in matrix shape.
    - `rule`: computes the rate from the size of G.
    """
    a_squares = jnp.sum(a**2, axis=1)
    b_squares = jnp.sum(b**2, axis=1)
    gradient_diagonal = a_squares - b_squares
    a_column = a @ a[-1]  # the last column of AAᵀ
    b_column = b @ b[-1]
    gradient_column = (a_column - b_column).at[-1].set(0)  # without the corner entry, as in `q`

    # A lower bound stands in for the spectral norm of G: the largest norm of a row, or the norm of the last column.
    max_row_norm = jnp.sqrt(jnp.max(gradient_diagonal**2 + gradient_column**2))
    column_with_corner = gradient_column.at[-1].set(gradient_diagonal[-1])
    column_norm = jnp.linalg.norm(column_with_corner)

    # An upper bound on ‖G‖ comes from the triangle inequality. The diagonal a_squares − b_squares is at most a_squares
    # + b_squares in size, and the last column is at most ‖a_column‖ + ‖b_column‖ long.
    norm_bound = jnp.max(a_squares + b_squares) + jnp.linalg.norm(a_column) + jnp.linalg.norm(b_column)
    rate = rule.normalize(
        max_entry=jnp.maximum(jnp.max(jnp.abs(gradient_diagonal)), jnp.max(jnp.abs(gradient_column))),
        spectral_norm=jnp.maximum(max_row_norm, column_norm),
        upper_bound=norm_bound,
    )

    diagonal = q[0]
    column = q[1]
    new_diagonal = diagonal - rate * gradient_diagonal * diagonal
    new_column = column - rate * (gradient_diagonal * column + diagonal[-1] * gradient_column)
    return jnp.stack([new_diagonal, new_column])


def _max_diagonal(side: Side, q: Array) -> Array:
    """Return the largest diagonal entry of a factor."""
    if side == "dense":
        return jnp.max(jnp.diagonal(q))
    return jnp.max(q) if side == "diagonal" else jnp.max(q[0])
