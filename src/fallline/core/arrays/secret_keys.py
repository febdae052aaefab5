"""Random keys from the operating system's entropy, for differential privacy."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

import jax
import jax.numpy as jnp
from jaxtyping import Array

from ..checkpoints.checkpoint import Checkpoint
from ..errors import InputError

__all__ = ["began_without_secret_key", "has_late_secret_key", "load_or_create_secret_key"]

_KEY_BYTES = 8
_KEY_FILE = "secret.key"
_LATE_KEY_FILE = "late_secret.key"  # Another name, so that the folder still shows that its first noise was not secret.


def began_without_secret_key(checkpoint: Checkpoint | str | Path | None) -> bool:
    """Whether a folder holds a run that began without a secret key."""
    if checkpoint is None:
        return False
    checkpoint = Checkpoint.of(checkpoint)
    return bool(checkpoint.files()) and not (Path(checkpoint.folder) / _KEY_FILE).exists()


def has_late_secret_key(folder: Path) -> bool:
    """Whether the run in a folder has got a secret key only when it resumed."""
    return (folder / _LATE_KEY_FILE).exists() and not (folder / _KEY_FILE).exists()


def load_or_create_secret_key(checkpoint: Checkpoint | str | Path | None = None, *, owns_folder: bool = True) -> Array:
    """Return a JAX random key from the operating system's entropy, so that nobody can predict a private run's noise.

    A run with checkpoints keeps the key in their folder, readable by its owner alone, and resumes with that key.
    Steps that are repeated after a crash must add the same noise again, or they would spend more privacy. But a key
    without a checkpoint is replaced: the same noise in two different runs would cancel in their difference.
    Only a call that `owns_folder` does so, since another run may be on its way to its first checkpoint. A run that
    began without a secret key gets one for its further steps.

    **Raises:** `InputError` where the folder cannot hold the key.
    """
    new_key = secrets.token_bytes(_KEY_BYTES)
    if checkpoint is None:
        key_bytes = new_key
    else:
        checkpoint = Checkpoint.of(checkpoint)
        key_file = Path(checkpoint.folder) / (_LATE_KEY_FILE if began_without_secret_key(checkpoint) else _KEY_FILE)
        key_bytes = _read_or_store_key(key_file, new_key, replaces=owns_folder and not checkpoint.files())
    return jax.random.wrap_key_data(jnp.frombuffer(key_bytes, jnp.uint32), impl="threefry2x32")


def _read_or_store_key(path: Path, new_key: bytes, *, replaces: bool) -> bytes:
    """Return the key in the file `path`. If there is none to keep, store `new_key` there, for its owner alone."""
    try:
        if replaces:
            path.unlink(missing_ok=True)
        if not path.exists():
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode=0o600)
            with open(descriptor, "wb") as file:
                file.write(new_key)
        stored_key = path.read_bytes()
    except OSError as error:
        raise InputError("checkpoint", got=path, expected=f"a file for the run's key ({error.strerror})") from None

    if len(stored_key) != _KEY_BYTES:
        got = f"{path} of {len(stored_key)} bytes"
        raise InputError("checkpoint", got=got, expected=f"the {_KEY_BYTES} bytes of the run's key")
    return stored_key
