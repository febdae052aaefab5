"""The tools for large data against their fastest peers, at sizes where the peer needs seconds.

    python -m benchmarks.core.full_size [PART OF A TITLE ...]

Each side runs in a new process on one core, with default options. Times are CPU seconds of the whole first call, with
compiling and without imports or loading data. Memory is the peak of the process, with the data. Races that are named
replace only their own rows.
"""

from __future__ import annotations

import importlib
import json
import os
import resource
import subprocess
import sys
import time
import warnings
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from benchmarks.jobs.clustering import few_labels_job, k_means_job
from benchmarks.jobs.constrained import houses_job
from benchmarks.jobs.data import fashion, gray_square, r_table
from benchmarks.jobs.low_rank import missing_values_job, ratings_job, robust_pca_job
from benchmarks.jobs.registry import Sides
from benchmarks.jobs.signals import phase_retrieval_job
from benchmarks.jobs.transport import transport_job
from benchmarks.recording import RESULTS, record

TABLE = "race"
IMPORTS = ("fallline.recovery.low_rank.estimators", "fallline.clustering.estimators", "fallline.transport")


class Race(NamedTuple):
    """`make` returns our call, the peer's and the quality. The peer's `modules` are imported before it is timed."""

    make: Callable[[], Sides]
    peer: str
    measure: str
    modules: tuple[str, ...] = ()


def race_faiss(points: np.ndarray, cluster_count: int) -> Sides:
    ours, _, _ = k_means_job(points, cluster_count)

    def peer():
        model = importlib.import_module("faiss").Kmeans(
            points.shape[1], cluster_count, max_points_per_centroid=len(points)
        )
        model.train(points)
        return model.centroids

    def inertia(centers):
        from sklearn.metrics import pairwise_distances_argmin_min

        return np.sum(np.float64(pairwise_distances_argmin_min(points, np.float32(centers))[1]) ** 2)

    return ours, peer, inertia


def project(points: np.ndarray, count: int) -> np.ndarray:
    """The leading principal components."""
    centered = points - points.mean(axis=0)
    return np.ascontiguousarray(centered @ np.linalg.eigh(centered.T @ centered)[1][:, -count:])


def race_surprise(count: int, user_count: int, item_count: int) -> Sides:
    """Stars from biases, eight tastes and noise. A few users and items have most of the ratings, as in MovieLens."""
    random = np.random.default_rng(0)

    def draw_skewed(length: int, power: float) -> np.ndarray:
        frequencies = (np.arange(length) + 20.0) ** -power
        return random.choice(length, count, p=frequencies / frequencies.sum())

    pairs = np.unique(draw_skewed(user_count, 0.6) * item_count + draw_skewed(item_count, 1.0))
    users, items = np.divmod(pairs, item_count)
    user_tastes = random.normal(size=(user_count, 8))
    item_tastes = random.normal(size=(item_count, 8))
    stars = 3.5 + 0.4 * random.normal(size=user_count)[users] + 0.4 * random.normal(size=item_count)[items]
    stars += 0.2 * np.einsum("nr,nr->n", user_tastes[users], item_tastes[items])
    stars += 0.7 * random.normal(size=len(users))
    return ratings_job(users, items, np.clip(np.round(stars), 1, 5))


def race_on_flights() -> Sides:
    flights = r_table("nycflights13", "flights").select_dtypes("number").drop(columns="year").dropna()
    return missing_values_job(flights.to_numpy(float), None)


def race_on_video(side: int = 256, frame_count: int = 400) -> Sides:
    """A scene in changing light, three moving blocks, and noise."""
    frames = np.arange(frame_count)[:, None, None]
    light = 0.8 + 0.1 * np.sin(frames / 25) + 0.1 * np.cos(frames / 11) * np.linspace(-1, 1, side)
    clean = np.float32(gray_square(side) * light)
    video = clean + 0.01 * np.random.default_rng(0).standard_normal(clean.shape, np.float32)
    for top, speed, shade in ((0.1, 0.011, 0.05), (0.4, -0.017, 0.9), (0.7, 0.023, 0.3)):
        for t in range(frame_count):
            columns = (int(speed * t * side) + np.arange(side // 16)) % side
            video[t][int(top * side) : int((top + 0.2) * side), columns] = shade
    matrix = video.reshape(frame_count, -1).T.copy()
    ours, _, error = robust_pca_job(matrix, clean.reshape(frame_count, -1).T, 2)

    def peer():
        """Alternating projections with a falling threshold (Netrapalli and others 2014), one subspace step each."""
        right = np.linalg.eigh(matrix.T @ matrix)[1][:, -2:]
        low_rank = matrix @ right @ right.T
        threshold = np.abs(matrix).max()
        for _ in range(30):
            residuals = matrix - low_rank
            threshold = max(0.7 * threshold, 3 * 1.48 * float(np.median(np.abs(residuals[::37]))))
            filled = np.where(np.abs(residuals) > threshold, low_rank, matrix)
            right = np.linalg.qr(filled.T @ (filled @ right))[0]
            low_rank = filled @ right @ right.T
        return low_rank

    return ours, peer, error


def race_on_labels() -> Sides:
    images, labels = fashion(60_000)
    return few_labels_job(project(images, 64), labels, 5)


def race_on_transport() -> Sides:
    """From the darker to the lighter half of 20,000 images. POT underflows in float32."""
    images = fashion(20_000)[0]
    points = np.float64(project(images, 50))[np.argsort(images.mean(axis=1))]
    return transport_job(*np.split(points, 2), 200)


def race_on_houses(count: int = 20_000) -> Sides:
    """Prices whose slopes differ between nine districts."""
    random = np.random.default_rng(0)
    places = random.random((count, 2))
    features = random.normal(size=(count, 3))
    slopes = random.normal(size=(3, 3, 3))[tuple(np.int32(3 * places).T)]
    prices = np.sum(features * slopes, axis=1) + 0.3 * random.normal(size=count)
    return houses_job(features, prices, places, 0.3)


RACES = {
    "256 clusters of 60,000 × 784": Race(lambda: race_faiss(fashion(60_000)[0], 256), "Faiss", "inertia", ("faiss",)),
    "1,000 clusters of 60,000 × 32": Race(
        lambda: race_faiss(project(fashion(60_000)[0], 32), 1000), "Faiss", "inertia", ("faiss",)
    ),
    "imputation of 327,000 × 13": Race(race_on_flights, "IterativeImputer", "RMSE", ("sklearn.impute",)),
    "robust PCA of 65,536 × 400": Race(race_on_video, "AltProj in NumPy", "relative error"),
    "labels for 60,000 × 64": Race(race_on_labels, "LabelSpreading", "error rate", ("sklearn.semi_supervised",)),
    "phase retrieval of 1,024² pixels": Race(
        lambda: phase_retrieval_job(gray_square(1024)), "Gerchberg–Saxton", "relative error", ("scipy.fft",)
    ),
    "transport of 10,000 points": Race(race_on_transport, "POT", "marginal error", ("ot",)),
    "3,000,000 ratings, 60,000 users": Race(
        lambda: race_surprise(3_000_000, 60_000, 10_000), "Surprise", "RMSE", ("surprise",)
    ),
    "600,000 ratings, 100,000 users": Race(
        lambda: race_surprise(600_000, 100_000, 20_000), "Surprise", "RMSE", ("surprise",)
    ),
    "network lasso of 20,000 nodes": Race(race_on_houses, "CVXPY", "objective", ("cvxpy",)),
}


def run_side(title: str, side: int) -> None:
    """Run our side (0) or the peer's (1) in this process, and print its quality, seconds and peak megabytes."""
    warnings.simplefilter("ignore")
    race = RACES[title]
    *calls, quality = race.make()
    for module in race.modules if side else IMPORTS:
        importlib.import_module(module)
    start = time.process_time()
    answer = calls[side]()
    seconds = time.process_time() - start
    megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps([float(quality(answer)), seconds, megabytes]))


def measure(title: str, side: int) -> list[float]:
    threads = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    command = [sys.executable, "-m", "benchmarks.core.full_size", "--side", str(side), title]
    output = subprocess.run(command, env=os.environ | threads, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(output.splitlines()[-1])


def main(names: list[str]) -> None:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    file = RESULTS / "core" / "full_size.json"
    rows = json.loads(file.read_text("utf-8"))["tables"][TABLE] if names and file.exists() else {}
    for title, race in RACES.items():
        if names and not any(name in title for name in names):
            continue
        our_quality, our_seconds, our_megabytes = measure(title, 0)
        quality, seconds, megabytes = measure(title, 1)
        rows[title] = {
            "peer": race.peer,
            "peer's seconds": seconds,
            "time / peer's": our_seconds / seconds,
            "quality, lower is better": race.measure,
            "quality / peer's": our_quality / quality,
            "MB": round(our_megabytes),
            "peer's MB": round(megabytes),
        }
        print(title, rows[title], flush=True)
        record(TABLE, {title: rows[title] for title in RACES if title in rows})


if __name__ == "__main__":
    if sys.argv[1:2] == ["--side"]:
        run_side(sys.argv[3], int(sys.argv[2]))
    else:
        main(sys.argv[1:])
