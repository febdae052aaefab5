"""A model each of GPyTorch, torchdiffeq, Diffrax and DeepXDE, fitted by `minimize` and by its usual optimizer.

Each model is built as in its library's first tutorial, with a smaller network and on all data at once, in float32.
Times are CPU seconds. Names of libraries may be given as arguments.
"""

from __future__ import annotations

import os
import sys

import numpy as np

import fallline as fl
from benchmarks.recording import read_recorded, record
from benchmarks.timing import report, timed

STEPS = 100  # of `minimize` on a network, whose loss can fall forever


def compare(minimize, train, peer_name, loss, error):
    """Return the rows of one model. `minimize` must leave the start as it is, and `train` returns the peer's model."""
    seconds, solution = timed(minimize)
    rows = {
        "minimize, s": seconds,
        "minimize, loss": float(solution.value),
        "minimize, error": error(solution.x),
        "minimize, status": str(solution.status),
    }
    seconds, model = timed(train)
    return rows | {f"{peer_name}, s": seconds, f"{peer_name}, loss": loss(model), f"{peer_name}, error": error(model)}


def train_in_torch(model, loss, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model).backward()
        optimizer.step()
    return model


def gaussian_process():
    """An exact Gaussian process on 100 noisy values of a sine. The error is that of its mean."""
    import gpytorch
    import torch

    torch.manual_seed(0)
    x = torch.linspace(0, 1, 100)
    signal = torch.sin(2 * torch.pi * x)
    y = signal + 0.2 * torch.randn(100)

    class Process(gpytorch.models.ExactGP):
        def __init__(self):
            super().__init__(x, y, gpytorch.likelihoods.GaussianLikelihood())
            self.mean = gpytorch.means.ConstantMean()
            self.kernel = gpytorch.kernels.ScaleKernel(gpytorch.kernels.RBFKernel())

        def forward(self, inputs):
            return gpytorch.distributions.MultivariateNormal(self.mean(inputs), self.kernel(inputs))

    model = Process()
    mll = gpytorch.mlls.ExactMarginalLogLikelihood(model.likelihood, model)

    def loss(model):
        return -mll(model(x), y)

    def error(model):
        grid = torch.linspace(0.01, 0.99, 51)
        return (model.eval()(grid).mean - torch.sin(2 * torch.pi * grid)).square().mean().sqrt().item()

    return compare(
        lambda: fl.minimize(loss, model),
        lambda: train_in_torch(model, loss, torch.optim.Adam(model.parameters(), lr=0.1), 50),
        "50 steps of Adam",
        lambda model: loss(model).item(),
        error,
    )


def spiral():
    """A neural ODE of torchdiffeq on 20 short pieces of a cubic spiral. The error is that of its vector field."""
    import torch
    from torchdiffeq import odeint

    torch.manual_seed(0)
    rotation = torch.tensor([[-0.1, 2.0], [-2.0, -0.1]])
    times = 0.025 * torch.arange(1000)
    path = odeint(lambda t, y: y**3 @ rotation, torch.tensor([2.0, 0.0]), times)
    pieces = path[torch.arange(10)[:, None] + torch.arange(0, 1000, 50)]

    class Field(torch.nn.Sequential):
        def forward(self, t, y):
            return super().forward(y**3)

    field = Field(torch.nn.Linear(2, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))

    def loss(field):
        return (odeint(field, pieces[0], times[:10], rtol=1e-5, atol=1e-7) - pieces).square().mean()

    return compare(
        lambda: fl.minimize(loss, field, steps=STEPS),
        lambda: train_in_torch(field, loss, torch.optim.RMSprop(field.parameters(), lr=1e-3), 500),
        "500 steps of RMSprop",
        lambda field: loss(field).item(),
        lambda field: (field(0, path) - path**3 @ rotation).square().mean().sqrt().item(),
    )


def oscillator():
    """A neural ODE of Diffrax on 8 paths of a damped oscillator. The error is that of 8 other paths."""
    import diffrax
    import equinox as eqx
    import jax
    import jax.numpy as jnp
    import optax

    times = jnp.linspace(0, 3, 20)
    options = {"saveat": diffrax.SaveAt(ts=times), "stepsize_controller": diffrax.PIDController(1e-3, 1e-6)}

    def solve(field, starts):
        term = diffrax.ODETerm(lambda t, y, _: field(y))
        return jax.vmap(lambda y: diffrax.diffeqsolve(term, diffrax.Tsit5(), 0, 3, 0.1, y, **options).ys)(starts)

    def true_field(y):
        saturated = y / (1 + y)
        return jnp.stack([saturated[1], -saturated[0]])

    starts, other_starts = jax.random.uniform(jax.random.key(0), (2, 8, 2), minval=-0.4, maxval=0.6)
    paths = solve(true_field, starts)
    field = eqx.nn.MLP(2, 2, 16, 1, jax.nn.softplus, key=jax.random.key(1))

    def loss(field):
        return jnp.mean((solve(field, starts) - paths) ** 2)

    def train():
        optimizer = optax.adabelief(3e-3)

        @eqx.filter_jit
        def step(field, state):
            updates, state = optimizer.update(eqx.filter_grad(loss)(field), state)
            return eqx.apply_updates(field, updates), state

        carry = field, optimizer.init(eqx.filter(field, eqx.is_inexact_array))
        for _ in range(1000):
            carry = step(*carry)
        return jax.block_until_ready(carry[0])

    return compare(
        lambda: fl.minimize(loss, field, steps=STEPS),
        train,
        "1,000 steps of AdaBelief",
        lambda field: float(loss(field)),
        lambda field: float(jnp.sqrt(jnp.mean((solve(field, other_starts) - solve(true_field, other_starts)) ** 2))),
    )


def poisson():
    """DeepXDE's network for −u″ = π² sin(πx) on 16 points. The error is the largest one of u."""
    os.environ["DDE_BACKEND"] = "pytorch"
    import deepxde as dde
    import torch

    dde.config.set_random_seed(0)
    interval = dde.geometry.Interval(-1, 1)
    boundary = dde.icbc.DirichletBC(interval, lambda x: 0, lambda _, is_on_boundary: is_on_boundary)

    def residual(x, u):
        return dde.grad.hessian(u, x) + np.pi**2 * torch.sin(np.pi * x)

    data = dde.data.PDE(interval, residual, boundary, num_domain=16, num_boundary=2)
    model = dde.Model(data, dde.nn.FNN([1, 20, 20, 1], "tanh", "Glorot uniform"))
    model.compile("adam", lr=1e-3, verbose=0)

    def loss(_):
        return model.outputs_losses_train(*data.train_next_batch())[1].sum()

    def train():
        model.train(iterations=5000, verbose=0)
        return model.net

    grid = torch.linspace(-1, 1, 101)[:, None]
    return compare(
        lambda: fl.minimize(loss, model.net, steps=STEPS),
        train,
        "5,000 steps of Adam",
        lambda network: loss(network).item(),
        lambda network: (network(grid) - torch.sin(np.pi * grid)).abs().max().item(),
    )


MODELS = {"GPyTorch": gaussian_process, "torchdiffeq": spiral, "Diffrax": oscillator, "DeepXDE": poisson}


def main() -> None:
    if sys.argv[1:]:  # The other libraries keep their figures.
        for name, rows in read_recorded().items():
            record(name, rows)
    for name in sys.argv[1:] or MODELS:
        report(name, MODELS[name]())


if __name__ == "__main__":
    main()
