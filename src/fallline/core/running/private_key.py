"""The key of a private run's noise."""

from __future__ import annotations

from pathlib import Path

from jaxtyping import Array

from ..arrays.secret_keys import began_without_secret_key, load_or_create_secret_key
from ..checkpoints.checkpoint import Checkpoint
from ..errors import InputError, is_inside_jax_transform
from ._job import current_job


def choose_private_key(key: Array | int | None, checkpoint: Checkpoint | str | Path | None) -> tuple[Array | int, bool]:
    """Return the key of a private run for the user's `key`, and whether all of the run's noise is secret.

    **Raises:** `InputError` for no key inside a transformation of JAX.
    """
    if key is not None:
        return key, False
    if is_inside_jax_transform():
        expected = "a new secret key for each private run inside jit or vmap, where a default would repeat its noise"
        raise InputError("key", got=None, expected=expected)
    with current_job() as job:
        secret_key = load_or_create_secret_key(checkpoint, owns_folder=job.is_folder_available)
    return secret_key, not began_without_secret_key(checkpoint)
