"""Phase retrieval and blind deconvolution with Gaussian measurements, in 32 bits."""

import bisect
import functools
from collections.abc import Callable

import numpy as np
import optax

import fallline as fl
from benchmarks.papers.rules import Figure, mean_of, percentage

TOLERANCE = 1e-5  # of the relative error, in both papers
SIZES = (20, 100, 200, 1000)
SEEDS = 3  # for each size
TRIALS = 30  # of truncated Wirtinger flow


def draw_normal(rng: np.random.Generator, shape: tuple[int, ...], *, is_complex: bool) -> np.ndarray:
    """Draw independent Gaussian entries with E|a|² = 1."""
    real = rng.standard_normal(shape, np.float32)
    return (real + 1j * rng.standard_normal(shape, np.float32)) / 2**0.5 if is_complex else real


def draw_unit_vector(rng: np.random.Generator, size: int, *, is_complex: bool) -> np.ndarray:
    vector = draw_normal(rng, (size,), is_complex=is_complex)
    return vector / np.linalg.norm(vector)


def distance_up_to_phase(estimate: np.ndarray, signal: np.ndarray) -> float:
    overlap = np.vdot(signal, estimate)
    return float(np.linalg.norm(estimate - overlap / abs(overlap) * signal))


def count_steps(error_after: Callable[[int], float], max_steps: int) -> int:
    """Find by bisection the first step with an error within the tolerance. A run without one counts as `max_steps`."""
    return bisect.bisect_left(range(max_steps), True, lo=1, key=lambda steps: error_after(steps) <= TOLERANCE)


def count_phase_retrieval_steps(rng: np.random.Generator, size: int) -> int:
    signal = draw_unit_vector(rng, size, is_complex=False)
    matrix = draw_normal(rng, (10 * size, size), is_complex=False)
    solver = fl.optimizer(optax.sgd, learning_rate=0.1)
    run = functools.partial(fl.recovery.recover, matrix, (matrix @ signal) ** 2, loss=fl.recovery.Intensity())

    def error_after(steps: int) -> float:
        return distance_up_to_phase(np.asarray(run(x0="spectral", solver=solver, steps=steps, stop=None).x), signal)

    return count_steps(error_after, max_steps=500)  # where the paper's plot ends


def count_deconvolution_steps(rng: np.random.Generator, size: int) -> int:
    signal = draw_unit_vector(rng, size, is_complex=True)
    taps = draw_unit_vector(rng, size, is_complex=True)
    codes = draw_normal(rng, (10 * size, size), is_complex=True)
    data = np.fft.ifft(np.fft.fft(taps, len(codes)) * np.fft.fft(codes @ signal))
    truth = fl.recovery.Pair(taps[None], signal[None])

    def error_after(steps: int) -> float:
        result = fl.recovery.blind_deconvolution(codes, data, size, step_size=0.5, steps=steps)
        return float(fl.recovery.pair_distance(result.run.x, truth))

    return count_steps(error_after, max_steps=200)  # where the paper's plot ends


def at_all_sizes(count: Callable[[np.random.Generator, int], int]) -> list[float]:
    return [count(np.random.default_rng([size, seed]), size) for size in SIZES for seed in range(SEEDS)]


def run_truncated_flow(measurements: int, *, is_complex: bool) -> list[float]:
    """Return 100 for each signal that is recovered in 1,000 steps, and 0 for the others."""
    successes = []
    for seed in range(TRIALS):
        rng = np.random.default_rng([measurements, seed])
        signal = draw_unit_vector(rng, 1000, is_complex=is_complex)
        matrix = draw_normal(rng, (measurements, 1000), is_complex=is_complex)
        intensities = np.abs(matrix @ signal) ** 2
        result = fl.recovery.phase_retrieval(
            matrix, intensities, "truncated-wirtinger", step_size=0.2, steps=1000, key=seed
        )
        successes.append(100 * (distance_up_to_phase(np.asarray(result.x), signal) <= TOLERANCE))
    return successes


# The published values are read from the plots. Figure 1 has one curve for each size; the axis of 1c begins at step 1.
FIGURES = {
    "phase-retrieval": Figure(
        "Phase retrieval by gradient descent, 20 to 1,000 unknowns: steps to 1e-5",
        mean_of(145, 190, 207, 184),
        "Ma et al., Figure 1a",
        functools.partial(at_all_sizes, count_phase_retrieval_steps),
    ),
    "blind-deconvolution": Figure(
        "Blind deconvolution, 20 to 1,000 taps: steps to 1e-5",
        mean_of(60, 58, 65, 69),
        "Ma et al., Figure 1c",
        functools.partial(at_all_sizes, count_deconvolution_steps),
        change="the plot is read from step 1, where its axis begins; read from 0, ours is **higher**",
    ),
    "truncated-flow-real": Figure(
        "Truncated Wirtinger flow, 1,000 real unknowns, 5,000 measurements: recovered, %",
        percentage(98.5, 100),
        "Chen and Candès, Figure 5a",
        functools.partial(run_truncated_flow, 5000, is_complex=False),
    ),
    "truncated-flow-complex": Figure(
        "Truncated Wirtinger flow, 1,000 complex unknowns, 4,500 measurements: recovered, %",
        percentage(92, 100),
        "Chen and Candès, Figure 5b",
        functools.partial(run_truncated_flow, 4500, is_complex=True),
    ),
}
