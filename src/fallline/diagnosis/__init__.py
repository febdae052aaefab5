"""What holds back the training of a network: `diagnose`, `watch`, `Monitor`, and the landscape of its loss."""

from .diagnose import inspect
from .eigenvalues import top_eigenvalues
from .hessian_spectrum import Spectrum, spectrum
from .surface import LossSurface, loss_surface

__all__ = ["LossSurface", "Spectrum", "inspect", "loss_surface", "spectrum", "top_eigenvalues"]
