"""Front doors for objectives that come from other libraries. `fallline.Oracles` takes anything else."""

from . import ddp, flower, scipy, torch  # Flower and PyTorch themselves are imported at the first call

__all__ = ["ddp", "flower", "scipy", "torch"]
