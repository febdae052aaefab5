"""Our methods, and any Optax transformation, as `torch.optim.Optimizer`s. Import them from `fallline.compat.torch`."""

from ..parts.torch_optimizers.optax_optimizer import OptaxOptimizer
from ._optimizers.adagrad_norm import AdaGradNorm
from ._optimizers.diffgrad import DiffGrad
from ._optimizers.m_fac import MFAC
from ._optimizers.psgd import PSGD

__all__ = ["MFAC", "PSGD", "AdaGradNorm", "DiffGrad", "OptaxOptimizer"]
