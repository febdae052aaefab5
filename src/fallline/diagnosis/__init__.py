"""What holds back the training of a network: `diagnose`, `watch`, `Monitor` and the top eigenvalues of the Hessian."""

from .diagnose import inspect
from .eigenvalues import top_eigenvalues

__all__ = ["inspect", "top_eigenvalues"]
