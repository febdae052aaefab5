"""PSGD's preconditioners beside the author's: both are fitted to the same pairs, and applied to the same gradient."""

from functools import partial
from unittest import mock

import jax
import numpy as np
import torch

from fallline.descent import lie_groups

from .checkouts import Repository
from .comparison import STEPS, Comparison, step_key, tensor

REPOSITORY = Repository("lixilinx/psgd_torch", "a8616f1d802136159793419ed382cd2ba8fb91dd")
FILE = "preconditioned_stochastic_gradient_descent.py"
NORMALIZERS = {"first": "1st", "second": "2nd"}
STEP = 0.2
TINY = 1e-300

_rng = np.random.default_rng(0)
VECTORS = _rng.normal(size=(STEPS, 6))
PRODUCTS = VECTORS @ np.cov(2 * _rng.normal(size=(6, 10)))
GRADIENT = _rng.normal(size=6)


def our_fit(group, normalizer):
    shape = (3, 2) if isinstance(group, lie_groups.Kronecker) else (6,)
    fit = group.init(shape, 1.0, float, step_key(0))
    update = jax.jit(lambda fit, v, h, key: group.update(fit, v, h, STEP, normalizer, key))
    directions = []
    for t, (v, h) in enumerate(zip(VECTORS, PRODUCTS, strict=True)):
        fit = update(fit, v.reshape(shape), h.reshape(shape), step_key(t))
        directions.append(np.ravel(group.precondition(fit, GRADIENT.reshape(shape))))
    return directions


def list_inputs(*shape):
    """List the vector, its product with the Hessian and the gradient of each step, as tensors."""
    return [[tensor(a).reshape(shape) for a in (v, h, GRADIENT)] for v, h in zip(VECTORS, PRODUCTS, strict=True)]


def load(repository, names, uses_our_norm=False):
    code = repository.load(FILE, f"norm_lower_bound {names}")
    if uses_our_norm:
        code.norm_lower_bound = lambda matrix: tensor(lie_groups._estimate_spectral_norm(matrix.numpy()))
    return code


def their_dense(repository, group, normalizer):
    code = load(repository, "update_precond_newton_math_")
    q = torch.eye(6)
    for v, h, g in list_inputs(6, 1):
        code.update_precond_newton_math_(q, None, v, h, STEP, NORMALIZERS[normalizer], TINY)
        yield (q.T @ q @ g).ravel()


def their_kronecker(repository, group, normalizer, uses_our_norm=False):
    code = load(repository, "update_precond_affine_math_", uses_our_norm)
    left, right = torch.eye(3), torch.eye(2)
    for v, h, g in list_inputs(3, 2):
        code.update_precond_affine_math_(left, right, v, h, STEP, NORMALIZERS[normalizer], TINY)
        yield (left.T @ left @ g @ right.T @ right).ravel()


def their_scan(repository, group, normalizer):
    code = load(repository, "_update_precond_norm_scale")
    diagonal_and_column = torch.stack([torch.ones(3), torch.zeros(3)])
    right = torch.ones(1, 2)
    for v, h, g in list_inputs(3, 2):
        diagonal_and_column, right = code._update_precond_norm_scale(diagonal_and_column, right, v, h, STEP)
        left = torch.diag(diagonal_and_column[0])
        left[:, -1] += diagonal_and_column[1]
        yield (left.T @ left @ g * right**2).ravel()


def their_low_rank(repository, group, normalizer):
    code = load(repository, "IpUVtmatvec update_precond_UVd_math_")
    U, V, d = map(tensor, group.init((6,), 1.0, float, step_key(0)))
    for t, (v, h, g) in enumerate(list_inputs(6, 1)):
        moves_U = jax.random.bernoulli(step_key(t))
        with mock.patch.object(torch, "rand", return_value=0.25 if moves_U else 0.75):
            code.update_precond_UVd_math_(U, V, d[:, None], v, h, STEP, NORMALIZERS[normalizer], TINY)
        q = (torch.eye(6) + U @ V.T) * d
        yield (q.T @ q @ g).ravel()


def their_sparse_lu(repository, group, normalizer):
    code = load(repository, "update_precond_splu")
    factors = (torch.eye(6, 2), torch.ones(4, 1), torch.eye(2, 6), torch.ones(4, 1))
    # With the largest entry for the norm, this is the rule of the author's first code.
    code.norm_lower_bound = lambda matrix: matrix.abs().max()
    for v, h, g in list_inputs(6, 1):
        factors = code.update_precond_splu(*factors, [v], [h], STEP)
        columns, lower_diagonal, rows, upper_diagonal = factors
        lower = torch.hstack([columns, torch.eye(6)[:, 2:] * lower_diagonal.T])
        upper = torch.vstack([rows, torch.eye(6)[2:] * upper_diagonal])
        q = lower @ upper
        yield (q.T @ q @ g).ravel()


def compare(subject, run_theirs, group, normalizer, departure=""):
    options = {"group": group, "normalizer": normalizer}
    subject = f'{subject}, "{normalizer}"'
    return Comparison("psgd-lie-groups", subject, REPOSITORY, our_fit, run_theirs, options, departure=departure)


_with_our_norm = partial(their_kronecker, uses_our_norm=True)
COMPARISONS = [
    compare("dense fit", their_dense, lie_groups.Dense(), "second"),
    compare("Kronecker fit", their_kronecker, lie_groups.Kronecker(), "second", "spectral norms are estimated"),
    compare("Kronecker fit with equal norms", _with_our_norm, lie_groups.Kronecker(), "second"),
    compare("SCAN fit", their_scan, lie_groups.scan(), "max"),
    compare("sparse LU fit with equal norms", their_sparse_lu, lie_groups.SparseLU(2), "max"),
    compare("low-rank fit", their_low_rank, lie_groups.LowRank(2), "first", "whatever the normalizer"),
    compare("low-rank fit", their_low_rank, lie_groups.LowRank(2), "second", "a tighter bound"),
]
