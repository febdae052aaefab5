"""Error feedback: the error of a codec is stored, and added to the next message.

    payload, memory = feedback.encode(v, memory, key=key)      Q[v + memory],  v + memory − Q[v + memory]

It works with any codec, for workers and for the server. `v` may include the step size already (Stich et al.), or the
step size may be applied after the aggregation (Tang et al.). With a constant step size both are the same.

Sources: S. Stich, J.-B. Cordonnier and M. Jaggi, *Sparsified SGD with Memory* (2018), Algorithm 1; H. Tang et al.,
*DoubleSqueeze* (2019), Algorithm 1; F. Seide et al., *1-Bit Stochastic Gradient Descent* (2014).
"""

from __future__ import annotations

import equinox as eqx
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ..core.errors import InputError
from .codecs import Codec

__all__ = ["ErrorFeedback"]


class ErrorFeedback(eqx.Module):
    """A codec with a memory for its errors.

    **Arguments:** `codec` — any codec of `fallline.distributed.codecs`.

    **Raises:** `InputError` for anything else.
    """

    codec: Codec

    def __init__(self, codec: Codec):
        if not isinstance(codec, Codec):
            got = f"the class {codec.__name__}" if isinstance(codec, type) else type(codec).__name__
            raise InputError("codec", got, expected="a codec such as TopK(density=0.01) or Signs()")
        self.codec = codec

    def init(self, n: int, dtype: DTypeLike = jnp.float32) -> Float[Array, " n"]:
        """Return the memory before the first message. It has at least 32 bits, since fewer would lose small errors."""
        return jnp.zeros(n, jnp.promote_types(dtype, jnp.float32))

    def encode(
        self, v: Float[Array, " n"], memory: Float[Array, " n"], *, key: Array | None = None
    ) -> tuple[PyTree, Float[Array, " n"]]:
        """Encode `v` together with the stored error. Return the payload, and its error as the new memory."""
        return self.codec.encode_with_residual(v + memory, key=key)

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        """Return the vector of n numbers that a payload represents."""
        return self.codec.decode(payload, n)
