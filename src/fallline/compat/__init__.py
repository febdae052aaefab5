"""Interfaces to SciPy, PyTorch and Flower. For an objective from any other library, use `fallline.Oracles`."""

from . import ddp, flower, scipy, torch  # Flower and PyTorch themselves are imported at the first call
from ._old_key_paths import restore
from ._pickles import load_pickle

__all__ = ["ddp", "flower", "load_pickle", "restore", "scipy", "torch"]
