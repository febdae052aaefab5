"""What a comparison with the authors' code consists of, and the small problem that several of them share."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import jax
import numpy as np
import torch
from numpy.typing import ArrayLike

import fallline as fl

from .checkouts import Repository

STEPS = 10

_rng = np.random.default_rng(0)
FEATURES = _rng.normal(size=(40, 4))
TARGETS = FEATURES @ [1.0, -2.0, 0.5, 0.0] + _rng.normal(size=40)
START = _rng.normal(size=4)


@dataclass(frozen=True)
class Comparison:
    """Two runs that return one array for each step or input. Both take `options`, and theirs first the repository.

    They must agree within `tolerance`, which by default leaves room for rounding in float64. If they are known to
    differ, `departure` quotes the words by which the method's docstring declares that.
    """

    method: str
    subject: str
    repository: Repository
    run_ours: Callable[..., Iterable[ArrayLike]]
    run_theirs: Callable[..., Iterable[ArrayLike]]
    options: dict[str, object] = field(default_factory=dict)
    tolerance: float = 1e-10
    departure: str = ""

    @property
    def name(self) -> str:
        return f"{self.method}: {self.subject}"

    def measure_difference(self, theirs: ArrayLike) -> float:
        """Run our side, and return its largest relative distance from the authors' numbers over all steps."""
        with jax.enable_x64(True):
            ours = np.array(list(self.run_ours(**self.options)), float)
        theirs = np.asarray(theirs, float)
        if ours.shape != theirs.shape:
            raise ValueError(f"{self.name}: our numbers have the shape {ours.shape}, and theirs {theirs.shape}.")
        return float(np.max([np.linalg.norm(a - b) / np.linalg.norm(b) for a, b in zip(ours, theirs, strict=True)]))


def squared_errors(x, batch):
    features, targets = batch
    return (features @ x - targets) ** 2


def mean_squared_error(x):
    return squared_errors(x, (FEATURES, TARGETS)).mean()


def run_each_length(problem, x0, solver) -> list[fl.Solution]:
    """Return the solutions after 1, 2, … steps. Step t has the random key `step_key(t)` in all of them."""
    return [fl.minimize(problem, x0, solver, steps=t, stop=None, key=0) for t in range(1, STEPS + 1)]


def step_key(t: int) -> jax.Array:
    return jax.random.fold_in(jax.random.key(0), t)


def tensor(array: ArrayLike) -> torch.Tensor:
    return torch.tensor(np.array(array))


def run_torch_optimizer(make_optimizer: Callable[[list[torch.Tensor]], torch.optim.Optimizer]) -> list[list[float]]:
    """Return the iterates of an optimizer of PyTorch on the mean squared error."""
    x = tensor(START).requires_grad_()
    optimizer = make_optimizer([x])
    iterates = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        squared_errors(x, (tensor(FEATURES), tensor(TARGETS))).mean().backward()
        optimizer.step()
        iterates.append(x.tolist())
    return iterates
