"""Interfaces to SciPy, PyTorch and Flower. For an objective from any other library, use `fallline.Oracles`."""

from . import ddp, flower, scipy, torch  # Flower and PyTorch themselves are imported at the first call
from ._old_key_paths import restore

__all__ = ["ddp", "flower", "restore", "scipy", "torch"]
