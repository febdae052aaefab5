"""A step of blind deconvolution against the transforms in it, and against reading its code matrix twice.

Masks: 512 × 512 pixels, 12 exposures, float32; the transforms alone are one forth and one back for each exposure, one
exposure after the other as in the step. Codes: 40,000 × 500 real numbers, float32; the two reads are products with the
matrix and with its transpose. All run 10 steps in one compiled loop. Times are of the processor.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.timing import interleaved, profile, report
from fallline.recovery import Convolutions, Pair
from fallline.recovery.deconvolution.pair_descent import PairDescent, PairFit

SIDE, EXPOSURES, STEPS = 512, 12, 10
SAMPLES, SYMBOLS, TAPS = 40_000, 500, 50


@jax.jit
def transforms(v: jax.Array) -> jax.Array:
    def both(field: jax.Array) -> jax.Array:
        return jnp.fft.irfft2(jnp.fft.rfft2(field), field.shape)

    return jax.lax.fori_loop(0, STEPS, lambda _, v: jax.lax.map(both, v), v)


@jax.jit
def reads(codes: jax.Array, x: jax.Array) -> jax.Array:
    def body(_: Any, x: jax.Array) -> jax.Array:
        x = (codes @ x) @ codes
        return x / jnp.linalg.norm(x)

    return jax.lax.fori_loop(0, STEPS, body, x)


def steps(op: Convolutions, truth: Pair) -> Callable[[], Any]:
    """A run of the solver from near the truth."""
    y = op.mv(truth)
    problem, x0 = PairFit(op, op.spectrum(y / jnp.linalg.norm(y.reshape(-1)))), jax.tree.map(lambda a: 1.1 * a, truth)

    def run() -> fl.Solution:
        solution = fl.minimize(problem, x0, PairDescent(0.2), steps=STEPS, stop=None)
        assert int(solution.steps) == STEPS
        return solution

    return run


def main() -> None:
    draw = np.random.default_rng(0)
    masks = draw.choice([-1.0, 1.0], (EXPOSURES, SIDE, SIDE)).astype(np.float32)
    photograph = Pair(*(jnp.asarray(draw.random(s), jnp.float32) for s in ((1, 15, 15), (1, SIDE, SIDE))))
    codes = draw.standard_normal((SAMPLES, SYMBOLS), np.float32)
    packet = Pair(*(jnp.asarray(draw.standard_normal(s), jnp.float32) for s in ((1, TAPS), (1, SYMBOLS))))
    fields, matrix = jnp.asarray(masks), jnp.asarray(codes)  # so that no floor includes a copy
    runs: dict[str, Callable[[], Any]] = {
        "transforms": lambda: jax.block_until_ready(transforms(fields)),
        "masks": steps(Convolutions(masks[None], (15, 15), masked=True), photograph),
        "reads": lambda: jax.block_until_ready(reads(matrix, packet.signal[0])),
        "codes": steps(Convolutions(codes[None], TAPS, masked=False), packet),
    }
    times = interleaved(runs, rounds=9, pick=min, clock=time.process_time)
    each = {name: 1e3 * seconds / STEPS for name, seconds in times.items()}
    # A run evaluates its first point too.
    each |= {name: 1e3 * times[name] / (STEPS + 1) for name in ("masks", "codes")}
    for name, floor, words, limit in (
        ("masks", "transforms", f"{2 * EXPOSURES} real transforms", 1.3),
        ("codes", "reads", "two reads of the matrix", 1.2),
    ):
        rows = {f"{words}, ms": each[floor], "a step, ms": each[name], "ratio": each[name] / each[floor]}
        report(f"blind deconvolution, {name}", rows, f"ratio at most {limit}")
        profile(name, runs[name])


if __name__ == "__main__":
    main()
