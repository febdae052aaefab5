"""Which function a call in a traced program stands for."""

from __future__ import annotations

from .marks import Operation

__all__ = ["function_name"]


def function_name(operation: Operation) -> str:
    """The name of a function with a derivative of its own that `follow` does not enter; else that of the operation."""
    if operation.name != "custom_jvp_call":
        return operation.name
    return operation.params["call_jaxpr"].jaxpr.debug_info.func_name
