"""`Route`: how a call of the default solver proceeds, and what its derivatives cost. It is decided once."""

import dataclasses
from typing import NamedTuple

from ...core.tracing._derivative_work import DerivativeWork

__all__ = ["HOST_WORK_PER_STEP", "HessianCost", "Route"]

HOST_WORK_PER_STEP = 50_000  # Python takes as long for a step as the gradient of a program with so many entries.
_GRADIENTS_PER_PRODUCT = 2.0  # forward over reverse mode
_GRADIENTS_PER_TANGENT = 0.7  # forward mode alone, for a column of the Jacobian
_FACTORIZATION_WORK_PER_CUBE = 0.01  # times n³, for the few factorizations of one step


class HessianCost(NamedTuple):
    """The cost of the dense matrix for one Newton step, in units in which a gradient costs `program.evaluation`.

    It is counted and never timed, so that runs repeat.

    **Fields:**
    - `n`: the number of variables.
    - `is_gauss_newton`: whether the Jacobian of residuals suffices.
    - `is_batched`: whether compiled code takes many products in one call.
    """

    program: DerivativeWork
    n: int
    is_gauss_newton: bool = False
    is_batched: bool = True

    @property
    def gradient_work(self) -> float:
        """The work of a step that takes one gradient."""
        return self.program.evaluation + HOST_WORK_PER_STEP

    @property
    def gradients_per_product(self) -> float:
        """The cost of one product, as a number of gradients."""
        passes = _GRADIENTS_PER_TANGENT if self.is_gauss_newton else _GRADIENTS_PER_PRODUCT
        has_separate_passes = not self.is_batched or (self.is_gauss_newton and self.program.lacks_forward_mode)
        return passes if has_separate_passes else passes * self.program.tangent / self.gradient_work

    @property
    def work(self) -> float:
        """The work of computing the matrix and of factorizing it."""
        product_work = self.n * self.gradients_per_product * self.gradient_work
        return product_work + _FACTORIZATION_WORK_PER_CUBE * self.n**3

    @property
    def in_gradients(self) -> float:
        """That work as a number of gradients."""
        return self.work / self.gradient_work


@dataclasses.dataclass(frozen=True)
class Route:
    """The decisions that all stages of a call share. By default, each step is one of Newton's method.

    **Fields:**
    - `descends_first`: whether quasi-Newton steps come first, because a Hessian is costly. Only then are the other
      fields set.
    - `is_network`: whether the program multiplies matrices that vary, so that it may have no minimum within reach.
    - `has_layers`: whether such a program has the weights and the biases of two or more layers.
    """

    descends_first: bool = False
    cost: HessianCost = HessianCost(DerivativeWork(evaluation=0, tangent=0), n=0)
    is_network: bool = False
    has_layers: bool = False

    def __str__(self) -> str:
        if not self.descends_first:
            return "a model whose Hessian is cheap, or comes from finite differences"
        model = "a network with layers" if self.has_layers else "a network" if self.is_network else "a model"
        return f"{model} whose Hessian costs {self.cost.in_gradients:.0f} gradients"
