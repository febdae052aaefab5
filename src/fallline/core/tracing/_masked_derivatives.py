"""Differentiate a program without the NaN that comes from the entries that it discards.

The values stay the same, and so do all derivatives that JAX finds finite. An entry is left out only if it is also
discarded beside the point. So `where(p > 0, p * log(p), 0)` keeps its NaN at p = 0, where the slope 0 would be wrong.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Generator, Sequence

import jax
import jax.extend.core as jex
from jax.custom_derivatives import SymbolicZero
from jaxtyping import Array, ArrayLike

from ._discarded import DiscardedEntries
from .layout import evaluate_jaxpr

__all__ = ["evaluate_with_masked_derivatives", "masking_derivatives", "needs_masked_derivatives"]

_is_masking = contextvars.ContextVar("is_masking", default=False)


@contextlib.contextmanager
def masking_derivatives() -> Generator[None]:
    """Give masked derivatives to the programs that are traced in this block. Diagnoses must see JAX's own."""
    with _is_masking.set(True):
        yield


def needs_masked_derivatives(jaxpr: jex.Jaxpr, is_point: Sequence[bool]) -> bool:
    """Tell whether masking is on, and may remove NaN from the derivatives by the inputs that `is_point` marks."""
    # Finding the masks runs the program again, which would repeat its effects.
    if not _is_masking.get() or jaxpr.effects:
        return False
    return DiscardedEntries(jaxpr, is_point, for_derivatives=True).may_hide_singularity


def evaluate_with_masked_derivatives(
    jaxpr: jex.Jaxpr, inputs: Sequence[ArrayLike], is_point: Sequence[bool]
) -> list[Array]:
    """Evaluate a program in a call whose derivative rule holds the discarded entries constant."""

    @jax.custom_jvp
    def call_with_masked_derivatives(*operands: ArrayLike) -> list[Array]:
        return evaluate_jaxpr(jaxpr, operands)

    def masked_jvp(primals: Sequence[Array], tangents: Sequence[Array]) -> tuple[list[Array], list[Array]]:
        # The data must get no tangents, since even a tangent of 0 can turn into NaN.
        perturbed = [i for i, tangent in enumerate(tangents) if not isinstance(tangent, SymbolicZero)]
        input_varies = [varies or i in perturbed for i, varies in enumerate(is_point)]
        entries = DiscardedEntries(jaxpr, input_varies, for_derivatives=True)

        values = entries.compute_values(jax.lax.stop_gradient(list(primals)))
        masks = entries.compute_masks_around(values)

        def evaluate(*arguments: Array) -> list[Array]:
            replaced = dict(zip(perturbed, arguments, strict=True))
            return entries.evaluate([replaced.get(i, primal) for i, primal in enumerate(primals)], masks, values)

        return jax.jvp(evaluate, [primals[i] for i in perturbed], [tangents[i] for i in perturbed])

    call_with_masked_derivatives.defjvp(masked_jvp, symbolic_zeros=True)
    return call_with_masked_derivatives(*inputs)
