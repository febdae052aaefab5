"""The path under which pickles up to release 0.10.0 name `OptaxOptimizer`."""

from ...parts.torch_optimizers.optax_optimizer import OptaxOptimizer

__all__ = ["OptaxOptimizer"]
