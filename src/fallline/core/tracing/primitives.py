"""The primitives of JAX, Equinox and Lineax that fallline knows, by what they mean for smoothness.

A primitive that is in none of these sets is unknown: its program shares no compiled code, and gets no second-order
verdict.
"""

from __future__ import annotations

__all__ = ["CALL_PRIMITIVES", "COMPARISONS", "KNOWN_PRIMITIVES", "NONSMOOTH_PRIMITIVES", "PLAIN_CALLS", "name_set"]


def name_set(text: str) -> frozenset[str]:
    """Split a text into a set of names."""
    return frozenset(text.split())


COMPARISONS = name_set("eq ne lt le gt ge")

# `svd`, `eig` and their kin have kinks where singular values vanish or eigenvalues meet; callbacks cannot be read.
NONSMOOTH_PRIMITIVES = name_set("""
    abs max min reduce_max reduce_min cummax cummin reduce_window_max reduce_window_min scatter-max scatter-min
    pmax pmin select_and_scatter select_and_scatter_add select_and_gather_add sort top_k approx_top_k argmax argmin
    sign floor ceil round rem clamp nextafter reduce_precision bitcast_convert_type eq_to le_to lt_to
    svd eigh eig schur geqp3 pure_callback io_callback buffer_callback ffi_call
""")

# Each evaluates one inner program on its operands. Inlining a plain call changes no derivative or batching rule.
PLAIN_CALLS = name_set("jit call closed_call eval_jaxpr checkpoint remat2")
CALL_PRIMITIVES = PLAIN_CALLS | name_set(
    "composite custom_vmap_call custom_jvp_call custom_vjp_call custom_vjp_call_jaxpr"
)

_CONTROL = name_set("cond scan while shard_map reduce reduce_window custom_linear_solve linear_solve linear_call")

_SMOOTH = name_set("""
    add add_any sub mul div neg fma fmuladd pow integer_pow square one_minus_square sqrt rsqrt cbrt polynomial
    exp exp2 expm1 exp2m1 log log2 log1p log2p1 logistic erf erfc erf_inv
    sin cos tan asin acos atan atan2 sinh cosh tanh asinh acosh atanh sinpi cospi tanpi asinpi acospi atanpi atan2pi
    lgamma digamma polygamma igamma igammac igamma_grad_a regularized_incomplete_beta zeta bessel_i0e bessel_i1e
    complex conj real imag fft reduce_sum reduce_prod reduce_window_sum cumsum cumprod cumlogsumexp
    dot_general ragged_dot_general conv_general_dilated symmetric_product random_gamma random_gamma_grad
    cholesky cholesky_update lu lu_pivots_to_permutation qr geqrf ormqr householder_product hessenberg
    triangular_solve tridiagonal tridiagonal_solve spsolve psum psum_invariant reduce_scatter
    bcoo_dot_general bcoo_dot_general_sampled bcoo_extract bcoo_sort_indices bcoo_spdot_general bcoo_sum_duplicates
    bcoo_todense bcoo_transpose bcsr_dot_general bcsr_extract bcsr_todense
    coo_matmat coo_matvec coo_todense csr_matmat csr_matvec csr_todense
""")

_DATA_MOVEMENT = name_set("""
    broadcast_in_dim reshape squeeze transpose rev pad slice dynamic_slice dynamic_update_slice concatenate split
    stack unstack tile gather scatter scatter-add scatter-sub scatter-mul select_n convert_element_type iota
    copy stage name stop_gradient optimization_barrier empty empty2 zeros_like platform_index
    device_put reshard sharding_constraint layout_constraint relayout all_gather all_to_all ppermute pvary axis_index
    debug_callback debug_print check nonbatchable nondifferentiable_backward nontraceable maybe_set select_if_vmap
""")

# Their operands are integers, flags or keys, or their results are: a jump is reported where such a value is made.
_DISCRETE = name_set("""
    and or not xor reduce_and reduce_or reduce_xor shift_left shift_right_arithmetic shift_right_logical
    clz population_count mulhi is_finite unvmap_all unvmap_any unvmap_max
    random_bits random_clone random_fold_in random_seed random_split random_unwrap random_wrap random_poisson
    threefry2x32 iota_2x32_shape rng_bit_generator
""")

KNOWN_PRIMITIVES = (
    COMPARISONS | NONSMOOTH_PRIMITIVES | CALL_PRIMITIVES | _CONTROL | _SMOOTH | _DATA_MOVEMENT | _DISCRETE
)
