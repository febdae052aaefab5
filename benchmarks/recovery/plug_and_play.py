"""Plug-and-play beside its own denoiser and operator, and beside deepinv, ODL and SCICO, on one core.

A photograph of 128 × 128 pixels, blurred by Fourier transforms, in float32. The denoiser shrinks what the mean of four
neighbors leaves; it is written once for all libraries, and so cheap that what a loop adds is seen. All take proximal
gradient steps. The floor is one compiled loop of the denoiser and the operator, as often as a step needs them: a step's
time, of the processor, is the difference between long and short runs. Whole calls are timed by the clock.

SCICO needs an older JAX. Install it elsewhere (`pip install --target DIR scico`) and name that folder in `SCICO`; it
then runs in a process of its own, and takes its turns with the others.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})

import numpy as np  # noqa: E402

SIDE, STEPS, LONG = 128, 50, 150
THRESHOLD, STEP_SIZE = 0.01, 0.95


def transfer() -> np.ndarray:
    """The Fourier transform of a Gaussian blur of width 2."""
    rows, columns = np.fft.fftfreq(SIDE)[:, None], np.fft.rfftfreq(SIDE)
    return np.exp(-2 * (2 * np.pi) ** 2 * (rows**2 + columns**2)).astype(np.float32)


def blur(x: Any, xp: Any, spectrum: Any) -> Any:
    """It is its own adjoint, and its norm is 1."""
    return xp.fft.irfft2(xp.fft.rfft2(x) * spectrum, (SIDE, SIDE))


def denoise(x: Any, xp: Any) -> Any:
    """`xp` is NumPy, `jax.numpy` or PyTorch."""
    smooth = (xp.roll(x, 1, -1) + xp.roll(x, -1, -1) + xp.roll(x, 1, -2) + xp.roll(x, -1, -2)) / 4
    detail = x - smooth
    return smooth + detail - xp.clip(detail, -THRESHOLD, THRESHOLD)


def measurements() -> np.ndarray:
    from skimage.data import camera

    image = camera()[::4, ::4].astype(np.float32) / 255
    noise = 0.01 * np.random.default_rng(0).standard_normal(image.shape)
    return (blur(image, np, transfer()) + noise).astype(np.float32)


# ---- the peers: each returns a run of STEPS steps ----------------------------------------------------


def with_deepinv(y: np.ndarray) -> Callable[[], Any]:
    import deepinv
    import torch

    torch.set_num_threads(1)
    spectrum, given = torch.tensor(transfer()), torch.tensor(y)[None, None]

    def both(x: Any, **_: Any) -> Any:
        return blur(x, torch, spectrum)

    physics = deepinv.physics.LinearPhysics(A=both, A_adjoint=both)
    prior = deepinv.optim.PnP(lambda x, _: denoise(x, torch))
    model = deepinv.optim.PGD(deepinv.optim.L2(), prior, stepsize=STEP_SIZE, max_iter=STEPS)

    def run() -> np.ndarray:
        with torch.no_grad():
            return model(given, physics)[0, 0].numpy()

    return run


def with_odl(y: np.ndarray) -> Callable[[], Any]:
    import odl

    space, spectrum = odl.rn(y.shape, dtype="float32"), transfer()

    class Blur(odl.Operator):
        def __init__(self) -> None:
            super().__init__(space, space, linear=True)

        def _call(self, x: Any) -> Any:
            return space.element(blur(x.data, np, spectrum))

        @property
        def adjoint(self) -> Any:
            return self

    class Denoiser(odl.Operator):
        def __init__(self) -> None:
            super().__init__(space, space)

        def _call(self, x: Any) -> Any:
            return space.element(denoise(x.data, np))

    class Prior(odl.functionals.Functional):
        def __init__(self) -> None:
            super().__init__(space)

        @property
        def proximal(self) -> Any:
            return lambda _: Denoiser()

    operator = Blur()
    misfit = 0.5 * odl.functionals.L2NormSquared(space).translated(space.element(y)) * operator

    def run() -> np.ndarray:
        x = operator(space.element(y))
        odl.solvers.proximal_gradient(x, Prior(), misfit, STEP_SIZE, STEPS)
        return np.asarray(x.data)

    return run


def with_scico(y: np.ndarray) -> Callable[[], Any]:
    import jax.numpy as jnp
    from scico import functional, linop, loss, optimize

    spectrum, given = jnp.asarray(transfer()), jnp.asarray(y)

    def both(x: Any) -> Any:
        return blur(x, jnp, spectrum)

    class Prior(functional.Functional):
        has_eval, has_prox = False, True

        def prox(self, v: Any, lam: float = 1.0, **_: Any) -> Any:
            return denoise(v, jnp)

    operator = linop.LinearOperator(y.shape, y.shape, both, both, jit=True)
    misfit, prior = loss.SquaredL2Loss(given, operator), Prior()

    def run() -> np.ndarray:
        return np.asarray(optimize.PGM(misfit, prior, 1 / STEP_SIZE, both(given), maxiter=STEPS).solve())

    return run


def serve(run: Callable[[], np.ndarray]) -> None:
    """Run once for each line that comes in, and answer with the mean of the result."""
    for _ in sys.stdin:
        print(f"answer {run().mean():.9g}", flush=True)


def with_scico_elsewhere(y: np.ndarray) -> Callable[[], Any]:
    if "SCICO" not in os.environ:
        raise ImportError("SCICO does not name a folder")
    environment = {**os.environ, "PYTHONPATH": os.environ["SCICO"]}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    other = subprocess.Popen([sys.executable, __file__, "scico"], env=environment, **pipes)

    def run() -> np.ndarray:
        assert other.stdin is not None and other.stdout is not None
        print(file=other.stdin, flush=True)
        answer = next(line for line in other.stdout if line.startswith("answer"))
        return np.asarray(float(answer.split()[1]))

    return run


# ---- ours ----------------------------------------------------------------------------------------------


def main() -> None:
    import jax
    import jax.numpy as jnp

    from benchmarks.timing import interleaved, report
    from fallline.recovery import FromFunctions, plug_and_play

    y, spectrum = measurements(), jnp.asarray(transfer())
    both, denoiser = partial(blur, xp=jnp, spectrum=spectrum), partial(denoise, xp=jnp)
    op = FromFunctions(both, both, y.shape)

    def ours(method: str, steps: int) -> Any:
        solution = plug_and_play(op, y, denoiser, method, strength=1.0, tolerance=1e-30, steps=steps)
        assert int(solution.steps) == steps
        return solution

    @partial(jax.jit, static_argnums=1)
    def floor(x: jax.Array, products: int) -> jax.Array:
        def step(_: Any, x: jax.Array) -> jax.Array:
            x = denoiser(x)
            for _ in range(products):
                x = both(both(x))
            return x

        return jax.lax.fori_loop(0, LONG - STEPS, step, x)

    methods = ("pgd", "admm")
    calls = {method: [ours(method, steps).calls for steps in (STEPS, LONG)] for method in methods}
    runs: dict[str, Callable[[], Any]] = {}
    for method, (short, long) in calls.items():
        products = round((int(long.gradient + long.hvp) - int(short.gradient + short.hvp)) / (LONG - STEPS))
        runs |= {
            f"{method}, floor": lambda products=products: jax.block_until_ready(floor(jnp.asarray(y), products)),
            f"{method}, short": partial(ours, method, STEPS),
            f"{method}, long": partial(ours, method, LONG),
        }
    peers: dict[str, Callable[[], Any]] = {}
    ours_mean = float(ours("pgd", STEPS).x.mean())
    for name, make in {"deepinv": with_deepinv, "ODL": with_odl, "SCICO": with_scico_elsewhere}.items():
        try:
            peers[name] = make(y)
        except ImportError as error:
            print(f"{name} is left out: {error}")
            continue
        np.testing.assert_allclose(peers[name]().mean(), ours_mean, rtol=1e-3)
    seconds = interleaved(runs, rounds=4, warm=1, pick=min, clock=time.process_time)
    for method in methods:
        step = (seconds[f"{method}, long"] - seconds[f"{method}, short"]) / (LONG - STEPS)
        least = seconds[f"{method}, floor"] / (LONG - STEPS)
        rows = {"denoiser and operator, ms": 1e3 * least, "a step, ms": 1e3 * step, "ratio": step / least}
        report(f"plug-and-play, {method}", rows, "ratio at most 1.1")
    whole = interleaved({"fallline": runs["pgd, short"]} | peers, rounds=4, warm=1, pick=min)
    rows = {f"{name}, {STEPS} steps, ms": 1e3 * spent for name, spent in whole.items()}
    rows |= {f"{name} over fallline": whole[name] / whole["fallline"] for name in peers}
    report("plug-and-play, whole calls with proximal gradients", rows, "reported")


if __name__ == "__main__":
    if sys.argv[1:] == ["scico"]:
        serve(with_scico(measurements()))
    else:
        main()
