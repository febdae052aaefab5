"""The hashes of Optax's bytecode, which are part of the argument hashes in checkpoints up to 0.10.0."""

import functools
import tomllib
from importlib import resources

__all__ = ["read_optax_hashes"]


@functools.cache
def read_optax_hashes() -> list[dict[str, bytes]]:
    """Return the hashes by the names of the functions, for each pair of versions of Python and Optax."""
    tables = tomllib.loads(resources.files(__package__).joinpath("optax_code.toml").read_text(encoding="utf-8"))
    return [{f"optax.{name}": bytes.fromhex(text) for name, text in table.items()} for table in tables.values()]
