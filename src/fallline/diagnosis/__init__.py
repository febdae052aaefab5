"""What holds back the training of a network: `diagnose`, `Monitor` and the top eigenvalues of the Hessian."""

from .eigenvalues import top_eigenvalues

__all__ = ["top_eigenvalues"]
