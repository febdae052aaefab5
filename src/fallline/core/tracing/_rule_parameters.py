"""The primitives that have an interval rule, each with the parameters that its rule understands.

A parameter that is not listed may change what the primitive computes, so that there is no proof.
"""

from __future__ import annotations

from collections.abc import Callable

import jax.extend.core as jex
from jax import lax

from ._nodes import unsupported_operation_error
from .primitives import name_set

__all__ = ["KNOWN_PARAMETERS", "UNARY_PRIMITIVES", "check_parameters"]

UNARY_PRIMITIVES = name_set("""
    abs exp exp2 expm1 log log1p cbrt logistic erf erfc sin cos tan asin acos atan sinh cosh tanh asinh acosh atanh
    floor ceil sign is_finite
""")

_INDEXING = "dimension_numbers mode indices_are_sorted unique_indices out_sharding"
# Each key lists some primitives, and its value the parameters that their rules understand.
_PARAMETERS_BY_GROUP = {
    " ".join(UNARY_PRIMITIVES): "accuracy",
    "sqrt rsqrt log2": "accuracy",
    "add add_any sub div neg max min rem clamp pow atan2 square one_minus_square fma fmuladd polynomial": "",
    "eq ne lt le gt ge and or xor not select_n": "",
    "mul": "out_dtype",
    "integer_pow": "y",
    "round": "rounding_method",
    "convert_element_type": "new_dtype weak_type sharding",
    "dot_general": "dimension_numbers precision preferred_element_type out_sharding",
    "reduce_sum reduce_prod reduce_max reduce_min reduce_and reduce_or": "axes out_sharding",
    "argmin argmax": "axes index_dtype",
    "cumsum cumprod cummax cummin": "axis reverse",
    "squeeze rev": "dimensions",
    "reshape": "new_sizes dimensions sharding",
    "transpose": "permutation",
    "concatenate": "dimension",
    "stack unstack": "axis",
    "split": "sizes axis",
    "tile": "reps",
    "slice": "start_indices limit_indices strides",
    "broadcast_in_dim": "shape broadcast_dimensions sharding",
    "pad": "padding_config",
    "dynamic_slice": "slice_sizes",
    "dynamic_update_slice": "",
    "gather": f"{_INDEXING} slice_sizes fill_value",
    "scatter scatter-add scatter-sub": f"{_INDEXING} update_jaxpr update_consts",
    "copy stop_gradient optimization_barrier": "",
    "name": "name",
    "device_put": "devices srcs copy_semantics",
    "reshard": "dst_sharding concrete_mesh",
    "sharding_constraint": "sharding layout context_mesh unconstrained_dims",
    "scan": "jaxpr length reverse unroll ft_in ft_out linear _split_transpose",
    "cond": "branches branches_platforms",
    "jit": """jaxpr name inline keep_unused donated_invars in_shardings out_shardings in_layouts out_layouts ctx_mesh
        compiler_options_kvs""",
    "call closed_call eval_jaxpr": "call_jaxpr jaxpr name",
    "checkpoint remat2": "jaxpr prevent_cse differentiated policy",
    "composite": "jaxpr name attributes version",
    "custom_vmap_call": "call rule in_tree out_tree",
    "custom_jvp_call": "call_jaxpr jvp_jaxpr_fun num_consts symbolic_zeros",
    "custom_vjp_call": "call_jaxpr fwd_jaxpr_thunk bwd num_consts out_trees symbolic_zeros",
}
KNOWN_PARAMETERS = {
    primitive: name_set(parameters)
    for group, parameters in _PARAMETERS_BY_GROUP.items()
    for primitive in name_set(group)
}


def _is_plain_precision(precision: object) -> bool:
    """Tell whether a product's `precision` names no algorithm, which might round its operands to a few bits."""
    parts = precision if isinstance(precision, tuple) else (precision,)
    return all(part is None or isinstance(part, lax.Precision) for part in parts)


# Parameters of which only some values are understood.
_VALUE_CHECKS: dict[str, Callable[..., bool]] = {
    "accuracy": lambda accuracy: accuracy is None or isinstance(accuracy, lax.AccuracyMode),
    "out_dtype": lambda dtype: dtype is None,
    "precision": _is_plain_precision,
    "mode": lambda mode: mode.name in ("CLIP", "FILL_OR_DROP", "PROMISE_IN_BOUNDS"),
    "rounding_method": lambda method: method.name in ("AWAY_FROM_ZERO", "TO_NEAREST_EVEN"),
    "update_consts": lambda constants: not constants,
}


def check_parameters(eqn: jex.JaxprEqn) -> None:
    """Raise `Untranslatable` unless a rule understands the primitive and all of its parameters."""
    name = eqn.primitive.name
    if name not in KNOWN_PARAMETERS:
        raise unsupported_operation_error(f"`{name}`")
    for parameter, value in eqn.params.items():
        if parameter not in KNOWN_PARAMETERS[name]:
            raise unsupported_operation_error(f"`{name}` with the parameter `{parameter}`")
        if parameter in _VALUE_CHECKS and not _VALUE_CHECKS[parameter](value):
            raise unsupported_operation_error(f"`{name}` with {parameter}={value}")
    if name == "scatter" and eqn.params["update_jaxpr"] is not None:
        raise unsupported_operation_error("`scatter` with a function, as in `.at[].apply`")
