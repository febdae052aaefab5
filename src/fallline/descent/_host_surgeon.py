"""A pruning step of M-FAC on the host, for one block of all weights.

Compiled code has fixed shapes, so it would carry the pruned weights along. Here only the remaining weights enter
the products, and BLAS saves work because the Gram matrix is symmetric and its Cholesky factor triangular.
"""

from __future__ import annotations

import numpy as np
import scipy
from jaxtyping import Bool, Float

__all__ = ["prune_step_on_host"]

Weights = Float[np.ndarray, " d"]
Mask = Bool[np.ndarray, " d"]


def prune_step_on_host(
    weights: Weights, mask: Mask, gradients: Float[np.ndarray, "m d"], num_kept: int, lam: float
) -> tuple[Weights, Mask] | None:
    """Take one step of the optimal brain surgeon: keep the `num_kept` most salient weights, and adjust them.

    The curvature is the damped Fisher matrix F = λ I + Gᵀ G / m, where G has the m `gradients` as rows and λ is `lam`.
    `mask` is True for the weights that are not pruned yet. Return the new weights and their mask, or None if rounding
    or NaN leaves m λ I + G Gᵀ without a Cholesky factor.
    """
    active_indices = np.flatnonzero(mask)
    active_weights = weights[active_indices]
    inverse_fisher = _factor_inverse_fisher(np.take(gradients, active_indices, axis=1), lam)
    if inverse_fisher is None:
        return None
    V, inverse_diagonal = inverse_fisher  # F⁻¹ = (I − Vᵀ V) / λ

    # The saliency w_p² / (2 [F⁻¹]_pp) predicts the rise of the loss if weight p is removed. A weight whose saliency is
    # NaN is kept, since removing it would hide the NaN.
    saliency = np.nan_to_num(active_weights**2 / (2 * inverse_diagonal), nan=np.inf)
    is_kept = np.zeros(len(active_indices), bool)
    is_kept[np.argsort(-saliency, kind="stable")[:num_kept]] = True

    # The kept weights move by F⁻¹ t, where t_p = −w_p / [F⁻¹]_pp for each removed weight w_p.
    t = np.where(is_kept, 0, -active_weights / inverse_diagonal).astype(gradients.dtype)
    correction = (t - (V @ t) @ V) / lam

    new_weights = np.zeros_like(weights)
    new_weights[active_indices] = np.where(is_kept, active_weights + correction, 0)
    new_mask = np.zeros_like(mask)
    new_mask[active_indices] = is_kept
    return new_weights, new_mask


def _factor_inverse_fisher(G: Float[np.ndarray, "m d"], lam: float) -> tuple[Float[np.ndarray, "m d"], Weights] | None:
    """Write the inverse of F = λ I + Gᵀ G / m as (I − Vᵀ V) / λ, and return V and the diagonal of F⁻¹.

    V = L⁻¹ G overwrites G, where L is the Cholesky factor of m λ I + G Gᵀ. Return None if that factorization fails.
    """
    m = len(G)
    damped_gram = (G @ G.T).astype(np.float64) + m * lam * np.eye(m)
    try:
        L = np.linalg.cholesky(damped_gram)
    except np.linalg.LinAlgError:
        return None
    if not np.isfinite(L).all():
        return None

    # [F⁻¹]_pp is at least 1 / F_pp, but the subtraction below can round it to less.
    lower_bound = 1 / (lam + np.einsum("md,md->d", G, G) / m)

    # BLAS works in place on arrays in column order, so it is given Gᵀ and computes Vᵀ = Gᵀ L⁻ᵀ.
    L_inverse = scipy.linalg.solve_triangular(L, np.eye(m), lower=True).astype(G.dtype)
    triangular_product = scipy.linalg.get_blas_funcs("trmm", (G,))
    V = triangular_product(1.0, L_inverse, G.T, side=1, lower=1, trans_a=1, overwrite_b=1).T

    inverse_diagonal = (1 - np.einsum("md,md->d", V, V)) / lam
    return V, np.maximum(inverse_diagonal, lower_bound)
