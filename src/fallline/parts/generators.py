"""Random numbers on the host, from a key of JAX."""

from __future__ import annotations

import jax
import numpy as np
from jaxtyping import ArrayLike

from ..core.running.setup import as_random_key

__all__ = ["generator"]


def generator(key: ArrayLike | None, who: str) -> np.random.Generator:
    """Make NumPy's random generator from a key or a seed.

    **Raises:** `InputError` where it is neither; the message says that `who` is random.
    """
    key_data = jax.random.key_data(as_random_key(key, who))
    return np.random.default_rng(np.asarray(key_data).tolist())
