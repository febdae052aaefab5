"""The time on the clock of the search, with one worker and with all cores. Run it on an idle machine.

    python -m benchmarks.solvers.search_workers [coins] [compiled] [numpy]

coins: the README's search with `starts=40`, from ten seeds. Does it put one Gaussian on each coin?

compiled, numpy: a search with `workers=1`, and with all cores. That is the default for a compiled model, which runs in
  threads, and `workers=-1` for one in NumPy, which runs in processes. Are `x` and the value equal to the bit?
  The limit of the speed-up is that of one search for each core, all at once, since cores may share their hardware.

Each run has a new process. Its time is that of `minimize`, with compiling and starting the workers. Its memory is the
peak of the resident memory, summed over that process and all that it starts, so shared libraries count in each.

Without a part, all run. Each part is recorded, and the others keep their tables.
"""

import argparse
import concurrent.futures
import contextlib
import multiprocessing
import os
import statistics
import time
from typing import NamedTuple

import jax
import joblib
import numpy as np
import psutil

import fallline as fl
from benchmarks.recording import record_part

COIN_SEEDS = range(10)
COIN_STARTS = 40
ALL_COINS_VALUE = 0.998797
COIN_TOLERANCE = 1e-5  # The value is known to six digits.
STARTS = {"compiled": 40, "numpy": 40}  # for 15 to 30 s with one worker
POLL_SECONDS = 0.2  # between two readings of the memory, which should take little from the search's cores


class Run(NamedTuple):
    """A call of `minimize`, whose point is `x_bytes`."""

    seconds: float
    value: float
    x_bytes: bytes
    success: bool


def coins(seed):
    """The README's mixture of 24 Gaussians for the bright pixels of a photograph."""
    from scipy import ndimage
    from skimage import data

    brightness = ndimage.white_tophat(data.coins()[::6, ::6], 13)
    pixels = 6.0 * np.argwhere(np.asarray(brightness) > 60)

    def loss(centers):
        squared_distances = ((pixels[:, None] - centers) ** 2).sum(2)
        return -jax.nn.logsumexp(-squared_distances / (2 * 12**2), 1).mean()

    return loss, np.random.default_rng(seed).choice(pixels, 24, replace=False)


def hidden_markov(seed):
    from benchmarks.learning import many_minima

    jax.config.update("jax_enable_x64", True)
    model = many_minima.hidden_markov()
    return model.loss, model.draw(np.random.default_rng(seed))


def coating(seed):
    from benchmarks.learning import flat_models

    jax.config.update("jax_enable_x64", True)
    loss, draw = flat_models.coating(np)
    start = draw(np.random.default_rng(seed))
    return lambda p: loss(np.asarray(p)), start  # NumPy's arrays keep JAX from tracing it.


def run_minimize(problem, seed, options):
    loss, start = problem(seed)
    began = time.perf_counter()
    solution = fl.minimize(loss, start, **options)
    seconds = time.perf_counter() - began

    x_bytes = b"".join(np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(solution.x))
    return Run(seconds, float(solution.value), x_bytes, bool(solution.success))


def read_total_megabytes(process):
    total = 0
    for member in [process, *process.children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            total += member.memory_info().rss
    return round(total / 1e6)


def measure(problem, seed=0, **options):
    """Run `minimize` in a new process. Return the run and its peak of memory in MB."""
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        process = psutil.Process(pool.submit(os.getpid).result())
        future = pool.submit(run_minimize, problem, seed, options)
        peak = 0
        while not future.done():
            concurrent.futures.wait([future], POLL_SECONDS)
            peak = max(peak, read_total_megabytes(process))
        return future.result(), peak


def measure_coins():
    runs = {}
    for seed in COIN_SEEDS:
        run, _ = measure(coins, seed, starts=COIN_STARTS)
        has_all_coins = run.value <= ALL_COINS_VALUE + COIN_TOLERANCE
        row = {"seconds": run.seconds, "value": run.value, "all coins": has_all_coins, "success": run.success}
        runs[f"seed {seed}"] = row
        print(f"coins, seed {seed}: {row}", flush=True)

    seconds = [row["seconds"] for row in runs.values()]
    summary = {
        "cores": joblib.cpu_count(),
        "seeds": len(runs),
        "all coins found": sum(row["all coins"] for row in runs.values()),
        "median, s": statistics.median(seconds),
        "longest, s": max(seconds),
    }
    print(f"coins: {summary}", flush=True)
    return {"the README's search": {f"`starts={COIN_STARTS}`": summary}, "runs: the README's search": runs}


def compare_workers(title, problem, starts, workers):
    _, plain_memory = measure(problem)
    serial, serial_memory = measure(problem, starts=starts, workers=1)
    parallel, parallel_memory = measure(problem, starts=starts, workers=workers)

    cores = joblib.cpu_count()
    with concurrent.futures.ThreadPoolExecutor(cores) as pool:
        at_once = [pool.submit(measure, problem, starts=starts, workers=1) for _ in range(cores)]
    seconds_at_once = statistics.fmean(future.result()[0].seconds for future in at_once)

    is_equal = serial.x_bytes == parallel.x_bytes and serial.value == parallel.value
    row = {
        "cores": cores,
        "one worker, s": serial.seconds,
        "all cores, s": parallel.seconds,
        "speed-up": serial.seconds / parallel.seconds,
        "its limit": cores * serial.seconds / seconds_at_once,
        "equal to the bit": "yes" if is_equal else "no",
        "plain run, MB": plain_memory,
        "one worker, MB": serial_memory,
        "all cores, MB": parallel_memory,
    }
    print(f"{title}: {row}", flush=True)
    return {title: {f"{problem.__name__.replace('_', ' ')}, `starts={starts}`": row}}


PARTS = {
    "coins": measure_coins,
    "compiled": lambda: compare_workers("compiled, in threads", hidden_markov, STARTS["compiled"], workers=None),
    "numpy": lambda: compare_workers("NumPy, in processes", coating, STARTS["numpy"], workers=-1),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="run only these parts")
    parts = parser.parse_args().parts or PARTS
    if unknown := [part for part in parts if part not in PARTS]:
        parser.error(f"There is no part {', '.join(unknown)}. Choose from {', '.join(PARTS)}.")
    for part in parts:
        record_part(PARTS[part]())


if __name__ == "__main__":
    main()
