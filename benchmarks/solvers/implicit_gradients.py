"""The gradient of a checked loss in the penalties of a regression, through its fit; beside `jaxopt` and `torchopt`.

64 penalties, one for each pixel of handwritten digits. Each library fits with its own solver from the same start and
follows the fit by the implicit function theorem. Times are of the processor, without compiling. After that, a step of
`bo_rep`, which never solves the fit, beside the gradients and products that it asks for.
"""

from __future__ import annotations

import importlib.util
import time

import jax
import jax.numpy as jnp
import numpy as np
from sklearn.datasets import load_digits

import fallline as fl
from benchmarks.timing import interleaved, report
from fallline.bilevel import Bilevel, bo_rep

STEPS = 500


def data():
    pixels, labels = load_digits(return_X_y=True)
    rows, signs = pixels / 16, np.where(labels < 5, 1.0, -1.0)
    return (rows[::2], signs[::2]), (rows[1::2], signs[1::2])


def checked(x, w, data):
    """The mean logistic loss; the penalties x do not matter."""
    return jnp.mean(jnp.logaddexp(0, -data[1] * (data[0] @ w)))


def trained(x, w, data):
    return checked(x, w, data) + jnp.sum(jnp.exp(x) * w**2) / 2


def with_jaxopt(train, check, x, w):
    import jaxopt

    solver = jaxopt.LBFGS(lambda w, x: trained(x, w, train), tol=1e-8, maxiter=1000, implicit_diff=True)
    slope = jax.jit(jax.grad(lambda x: checked(x, solver.run(w, x).params, check)))
    return lambda: np.asarray(slope(x))


def with_torchopt(train, check, x, w):
    import torch
    import torchopt

    torch.set_num_threads(1)
    train, check = (tuple(map(torch.tensor, part)) for part in (train, check))

    def loss(w, data):
        return torch.nn.functional.softplus(-data[1] * (data[0] @ w)).mean()

    def penalized(w, x):
        return loss(w, train) + (torch.exp(x) * w**2).sum() / 2

    @torchopt.diff.implicit.custom_root(torch.func.grad(penalized), argnums=1, solve=torchopt.linear_solve.solve_cg())
    def fit(w, x):
        w, x = w.detach().clone().requires_grad_(), x.detach()
        solver = torch.optim.LBFGS([w], max_iter=1000, tolerance_grad=1e-8, line_search_fn="strong_wolfe")

        def again():
            solver.zero_grad()
            value = penalized(w, x)
            value.backward()
            return value

        with torch.enable_grad():
            solver.step(again)
        return w.detach()

    def run():
        penalties = torch.tensor(x, requires_grad=True)
        return torch.autograd.grad(loss(fit(torch.tensor(w), penalties), check), penalties)[0].numpy()

    return run


def own_calls(problem, x, w):
    """What `STEPS` steps of `bo_rep` ask for, and nothing else: see its last paragraph."""

    def step(k, both):
        x, w = both
        settle = jnp.where(k % 2 == 0, 3, 0)
        w = jax.lax.fori_loop(0, settle, lambda _, w: w - 1e-9 * problem.lower_gradient(x, w, problem.lower_data)[1], w)
        for _ in range(3):
            cross, image = problem.lower_product(x, w, w + 1, problem.lower_data)
            x, w = x - 1e-9 * cross, w - 1e-9 * image
        for _ in range(2):
            w = w - 1e-9 * problem.upper_gradient(x, w, problem.upper_data)[1]
        return x, w

    run = jax.jit(lambda x, w: jax.lax.fori_loop(0, STEPS, step, (x, w)))
    return lambda: jax.block_until_ready(run(x, w))


def main() -> None:
    jax.config.update("jax_enable_x64", True)
    train, check = data()
    x, w = np.full(64, -5.0), np.zeros(64)
    slope = jax.jit(
        jax.grad(lambda x: checked(x, fl.minimize(lambda w, x: trained(x, w, train), w, args=(x,)).x, check))
    )
    runs = {"fallline": lambda: np.asarray(slope(x))}
    for name, make in {"jaxopt": with_jaxopt, "torchopt": with_torchopt}.items():
        if importlib.util.find_spec(name):
            runs[name] = make(train, check, x, w)
        else:
            print(f"left out: it needs the package {name}")
    expected = runs["fallline"]()
    rows = {
        f"{name}: relative difference": float(np.linalg.norm(run() - expected) / np.linalg.norm(expected))
        for name, run in runs.items()
    }
    seconds = interleaved(runs, rounds=5, warm=1, pick=min, clock=time.process_time)
    report(
        "A gradient through a fit", rows | {f"{name}, ms": 1e3 * spent for name, spent in seconds.items()}, "reported"
    )

    problem = Bilevel(checked, trained, upper_data=check, lower_data=train)
    steps = {"steps": STEPS, "stop": None, "record": (), "progress": False}
    both = {
        "bo_rep": lambda: fl.minimize(problem, (x, w), bo_rep(refinement=0), **steps),
        "its gradients and products": own_calls(problem, x, w),
    }
    seconds = interleaved(both, rounds=5, warm=1, pick=min, clock=time.process_time)
    rows = {f"{name}, ms a step": 1e3 * spent / STEPS for name, spent in seconds.items()}
    report("A bilevel step", rows | {"ratio": seconds["bo_rep"] / seconds["its gradients and products"]}, "1.3 times")


if __name__ == "__main__":
    main()
