"""Interfaces to SciPy, PyTorch and Flower. For an objective from any other library, use `fallline.Oracles`."""

from .._deprecated import serve_old_names
from . import ddp, flower, scipy, torch  # Flower and PyTorch themselves are imported at the first call
from ._old_key_paths import restore

__all__ = ["ddp", "flower", "restore", "scipy", "torch"]

serve_old_names(__name__)
