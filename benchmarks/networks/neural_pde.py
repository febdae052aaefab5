"""A network for −Δu + u³ = f on the unit square: by descent and read-out, and by deepxde, which trains it.

deepxde has its usual network and settings (three layers of 50 units, Adam, penalties for the boundary), on JAX: run
this with DDE_BACKEND=jax. Its time is that of training without the first 100 steps, in which it compiles. The solution
is a sum of two modes, which suits the descent.
"""

from __future__ import annotations

import time

import jax
import numpy as np

from benchmarks.timing import report
from fallline.networks import neural_pde

PI = np.pi
LIMIT = 60  # seconds
POINTS = np.random.default_rng(0).uniform(size=(4000, 2))


def solution(x, y, sin=np.sin):
    return sin(PI * x) * sin(PI * y) + sin(2 * PI * x) * sin(3 * PI * y) / 2


def source(x, y, sin=np.sin):
    waves = 2 * sin(PI * x) * sin(PI * y) + 13 * sin(2 * PI * x) * sin(3 * PI * y) / 2
    return PI**2 * waves + solution(x, y, sin) ** 3


def error(found) -> float:
    return float(np.sqrt(np.mean((np.ravel(found) - solution(*POINTS.T)) ** 2)))


def trained() -> tuple[float, float]:
    """Seconds and error of deepxde when it has 0.01, or when the time is over."""
    import deepxde as dde

    def residual(x, y):
        second = [dde.grad.hessian(y, x, i=i, j=i)[0] for i in range(2)]
        return -second[0] - second[1] + y[0] ** 3 - source(x[:, :1], x[:, 1:], jax.numpy.sin)

    square = dde.geometry.Rectangle([0, 0], [1, 1])
    edge = dde.icbc.DirichletBC(square, lambda x: 0, lambda _, on_boundary: on_boundary)
    data = dde.data.PDE(square, residual, edge, num_domain=1000, num_boundary=200)
    model = dde.Model(data, dde.nn.FNN([2, 50, 50, 50, 1], "tanh", "Glorot uniform"))
    model.compile("adam", lr=1e-3, verbose=0)
    model.train(iterations=100, verbose=0)
    seconds, off = 0.0, np.inf
    while off > 1e-2 and seconds < LIMIT:
        began = time.perf_counter()
        model.train(iterations=500, verbose=0)
        seconds += time.perf_counter() - began
        off = error(model.predict(POINTS.astype(np.float32)))
        print(f"deepxde: {seconds:.1f} s, error {off:.2g}", flush=True)
    return seconds, off


def main() -> None:
    times = []
    for _ in range(5):
        began = time.perf_counter()
        found = neural_pde(source, lambda u: u**3)
        times.append(time.perf_counter() - began)
    with jax.enable_x64(True):
        rows = {"fallline, first call, s": times[0], "fallline, s": min(times), "error": error(found.network(POINTS))}
    rows["deepxde, s"], rows["its error"] = trained()
    report("a network for an elliptic equation", rows, "an error of 1e-8 before deepxde has 1e-2")


if __name__ == "__main__":
    main()
