"""The gradient of the Sinkhorn divergence in PyTorch, beside POT and GeomLoss.

    python -m benchmarks.transport.torch_losses [TABLE [ROW ...]]

The clouds are Gaussian, in float32, and ε is 0.01 times the mean squared distance. The error is relative, in the
Euclidean norm, against POT in float64 at a tolerance of 1e-7. Each solver of a peer tries its settings from the
cheapest on until the error is at most 1e-3, or until a call takes 3 s. A time is the CPU time of the value and
the gradient with that setting.
"""

import functools
import time
import warnings

import geomloss
import ot
import torch

import fallline.compat.torch as ft
from benchmarks.timing import measure_rows

GOAL = 1e-3
MAX_SECONDS = 3
MAX_UPDATES = 2000  # of POT, which converges slowly for a cloud with itself


def pot_loss(x, y, epsilon, *, method, tolerance):
    """`ot.solve` has no debiasing. The envelope theorem spares it a backward pass through the iteration."""

    def value(first, second):
        costs = ot.dist(first, second)
        if method == "solve":
            return ot.solve(costs, reg=epsilon, grad="envelope", tol=tolerance, max_iter=MAX_UPDATES).value
        weights = torch.full((len(first),), 1 / len(first), dtype=torch.float64)  # the kernel underflows in float32
        plan = ot.sinkhorn(
            weights, weights, costs.detach().double(), epsilon, stopThr=tolerance, numItermax=MAX_UPDATES
        )
        return (plan * costs).sum() + epsilon * torch.xlogy(plan, plan).sum()

    return value(x, y) - value(x, x) / 2 - value(y, y) / 2


def geomloss_loss(x, y, epsilon, *, scaling):
    """GeomLoss halves the squared distance."""
    return 2 * geomloss.SamplesLoss(blur=(epsilon / 2) ** 0.5, scaling=scaling, backend="tensorized")(x, y)


def pot_settings(method):
    tolerances = 1e-3, 3e-4, 1e-4, 3e-5, 1e-5, 3e-6, 1e-6
    return [functools.partial(pot_loss, method=method, tolerance=tolerance) for tolerance in tolerances]


SOLVERS = {
    "ours": [ft.transport_loss],
    "`ot.solve`": pot_settings("solve"),
    "`ot.sinkhorn`": pot_settings("sinkhorn"),
    "GeomLoss": [functools.partial(geomloss_loss, scaling=scaling) for scaling in (0.5, 0.9, 0.97, 0.99, 0.997, 0.999)],
}


def differentiate(loss, x, y, epsilon):
    x = x.clone().requires_grad_()
    began = time.process_time()
    loss(x, y, epsilon).backward()
    return x.grad, time.process_time() - began


def compare(count, dimension, *, is_timed):
    warnings.filterwarnings("ignore", "Sinkhorn did not converge")
    torch.manual_seed(1)
    x = torch.randn(count, dimension)
    y = 0.8 * torch.randn(count, dimension) + 0.5
    epsilon = 0.01 * float(ot.dist(x, y).mean())
    reference = functools.partial(pot_loss, method="sinkhorn", tolerance=1e-7)
    exact, _ = differentiate(reference, x.double(), y.double(), epsilon)

    row = {}
    for name, settings in SOLVERS.items():
        for loss in settings:
            gradient, seconds = differentiate(loss, x, y, epsilon)
            error = float((gradient - exact).norm() / exact.norm())
            if error <= GOAL or seconds > MAX_SECONDS:
                break
        if seconds <= MAX_SECONDS:
            seconds = min(seconds, differentiate(loss, x, y, epsilon)[1])
        print(f"{count} × {dimension}, {name}: error {error:.1e} in {seconds:.3f} CPU seconds")
        row[name] = seconds if is_timed else error
    return row


TABLES = {
    title: {f"{n:,} × {d}": functools.partial(compare, n, d, is_timed=is_timed) for n, d in [(256, 32), (1024, 3)]}
    for title, is_timed in {"error of the gradient": False, "CPU s": True}.items()
}

if __name__ == "__main__":
    measure_rows(TABLES)
