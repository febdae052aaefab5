"""Matrices of low rank from some entries, wrong entries, or measurements."""

import numpy as np

import fallline as fl
from benchmarks.jobs.data import indian_pines, package_folder, r_table, retina
from benchmarks.jobs.registry import compare


def ratings_job(users, items, stars):
    """A tenth of the ratings is held out; those of a user or an item without another rating are not scored."""
    draw = np.random.default_rng(0)
    stars = np.float64(stars)
    held = draw.random(len(stars)) < 0.1
    (known_users, rows), (known_items, columns) = (np.unique(a[~held], return_inverse=True) for a in (users, items))
    scored = held & np.isin(users, known_users) & np.isin(items, known_items)
    i = np.searchsorted(known_users, users[scored])
    j = np.searchsorted(known_items, items[scored])
    values = stars[~held]
    shape = (len(known_users), len(known_items))

    def ours():
        from fallline.recovery import matrix_completion

        x = matrix_completion(rows, columns, values, shape, rank=10).x
        return np.sum(np.asarray(x.left)[i] * np.asarray(x.right)[j], axis=1)

    def peer():
        import pandas
        import surprise

        table = pandas.DataFrame({"user": rows, "item": columns, "stars": values})
        data = surprise.Dataset.load_from_df(table, surprise.Reader(rating_scale=(stars.min(), stars.max())))
        model = surprise.SVD(n_factors=10, random_state=0).fit(data.build_full_trainset())
        return np.array([model.predict(a, b).est for a, b in zip(i.tolist(), j.tolist(), strict=True)])

    def rmse(guess):
        return np.sqrt(np.mean((np.clip(guess, stars.min(), stars.max()) - stars[scored]) ** 2))

    return ours, peer, rmse


def missing_values_job(table, rank, seed=0):
    """A fifth of the entries is removed at random. The columns keep their units, so the peer standardizes them."""
    gone = np.random.default_rng(seed).random(table.shape) < 0.2
    holed = np.where(gone, np.nan, table)

    def ours(paper=False):
        from fallline.recovery import matrix_completion, observed

        if rank is None:
            return fl.recovery.LowRankImputer().fit_transform(holed)
        x = matrix_completion(*observed(holed), rank=rank, key=seed, paper=paper).x
        return np.asarray(x.left @ x.right.T)

    def peer():
        from sklearn.impute import IterativeImputer
        from sklearn.preprocessing import StandardScaler

        scaler = StandardScaler()
        return scaler.inverse_transform(IterativeImputer(random_state=seed).fit_transform(scaler.fit_transform(holed)))

    def rmse(filled):
        return np.sqrt(np.mean(((filled - table) / table.std(axis=0))[gone] ** 2))

    return ours, peer, rmse


def inexact_alm(Y):
    """Principal component pursuit by the inexact augmented Lagrangian method (Lin, Chen and Ma 2010), as published."""
    weight = 1 / np.sqrt(max(Y.shape))
    top = np.linalg.norm(Y, 2)
    dual = Y / max(top, np.abs(Y).max() / weight)
    low = np.zeros_like(Y)
    mu = 1.25 / top
    for _ in range(1000):
        rest = Y - low + dual / mu
        sparse = rest - np.clip(rest, -weight / mu, weight / mu)
        U, s, Vt = np.linalg.svd(Y - sparse + dual / mu, full_matrices=False)
        rank = np.sum(s > 1 / mu)
        low = U[:, :rank] * (s[:rank] - 1 / mu) @ Vt[:rank]
        gap = Y - low - sparse
        dual = dual + mu * gap
        mu = min(1.5 * mu, 1.25e7 / top)
        if np.linalg.norm(gap) < 1e-7 * np.linalg.norm(Y):
            break
    return low


def alternating_projections(Y, rank):
    """AltProj (Netrapalli and others 2014) with a falling threshold, and one step of subspace iteration for each."""
    right = np.linalg.eigh(Y.T @ Y)[1][:, -rank:]
    low_rank = Y @ right @ right.T
    threshold = np.abs(Y).max()
    for _ in range(30):
        residuals = Y - low_rank
        deviation = 1.48 * np.median(np.abs(residuals[::37]))  # of a normal distribution with this median
        threshold = max(0.7 * threshold, 3 * deviation)
        filled = np.where(np.abs(residuals) > threshold, low_rank, Y)
        right = np.linalg.qr(filled.T @ (filled @ right))[0]
        low_rank = filled @ right @ right.T
    return low_rank


def scene_in_changing_light(scene, frame_count):
    """A video of rank 2, with the frames along the first axis."""
    times = np.arange(frame_count)[:, None, None]
    return scene * (0.8 + 0.1 * np.sin(times / 25) + 0.1 * np.cos(times / 11) * np.linspace(-1, 1, len(scene)))


def paint_moving_block(video, rows, left_edges, shade):
    """Paint a block on each frame of a square video. It wraps around at the sides."""
    side = video.shape[-1]
    for frame, left_edge in zip(video, left_edges, strict=True):
        frame[rows, (int(left_edge) + np.arange(side // 16)) % side] = shade


def background_job(video, background):
    """Recover the `background` of a video, which has rank 2."""
    matrix = video.reshape(len(video), -1).T.copy()
    ours, _, error = robust_pca_job(matrix, background.reshape(len(video), -1).T, 2)
    return ours, lambda: alternating_projections(matrix, 2), error


def robust_pca_job(Y, clean, rank):
    """The part of low rank of `Y` is compared with the matrix `clean`."""

    def ours(paper=False):
        from fallline.recovery import robust_pca

        x = robust_pca(Y, rank=rank, paper=paper).x
        return np.asarray(x.left @ x.right.T)

    return (
        ours,
        lambda: inexact_alm(Y),
        lambda low: np.linalg.norm(low - clean) / np.linalg.norm(clean),
    )


def spectra_job(clean, seed):
    """A tenth of the entries of some spectra is saturated or dead."""
    draw = np.random.default_rng(seed)
    spoiled = np.where(draw.random(clean.shape) < 0.1, draw.choice([0, clean.max()], clean.shape), clean)
    return robust_pca_job(spoiled, clean, 10)


def fluorescence():
    """The complete ones of 7,680 time courses of fluorescence, with 60 readings each."""
    folder = package_folder("tensorly") / "datasets" / "data"
    is_missing = np.load(folder / "Kinetic_missing.npy").reshape(-1, 60)
    return np.load(folder / "Kinetic.npy").reshape(-1, 60)[~is_missing.any(axis=1)]


def sensing_job(matrix, rank, seed):
    """Four Gaussian measurements for each degree of freedom of a matrix that is only nearly of this rank."""
    A = np.float32(np.random.default_rng(seed).normal(size=(4 * rank * sum(matrix.shape), *matrix.shape)))
    y = np.einsum("kij,ij->k", A, np.float32(matrix))

    def ours():
        from fallline.recovery import matrix_sensing

        x = matrix_sensing(A, y, rank).x
        return np.asarray(x.left @ x.right.T)

    def peer():
        def best_factor(rows):
            rows = np.float64(rows.reshape(len(y), -1))
            return np.linalg.solve(rows.T @ rows, rows.T @ y).reshape(-1, rank)

        right = np.linalg.svd(np.tensordot(y, A, 1))[2][:rank].T
        for _ in range(15):
            left = np.linalg.qr(best_factor(A @ np.float32(right)))[0]
            right = best_factor(A.transpose(0, 2, 1) @ np.float32(left))
        return left @ right.T

    def error(x):
        return np.linalg.norm(x - matrix) / np.linalg.norm(matrix)

    return ours, peer, error


def outliers_job(table, seed, count=600):
    """The part of rank 3 of 30 columns' correlations, from Gaussian measurements of which a tenth are outliers."""
    values, vectors = np.linalg.eigh(np.corrcoef(table[:, :30].T))
    matrix = vectors[:, -3:] * values[-3:] @ vectors[:, -3:].T
    draw = np.random.default_rng(seed)
    A = draw.normal(size=(count, 30, 30))
    y = np.tensordot(A, matrix)
    y[::10] += 10 * y.std() * draw.normal(size=count // 10)

    def ours():
        factor = np.asarray(fl.recovery.subgm_robust_recovery(A, y, 6, key=seed).x)
        return factor @ factor.T

    def peer():
        import cvxpy as cp

        x = cp.Variable((30, 30), PSD=True)
        cp.Problem(cp.Minimize(cp.norm1(A.reshape(count, -1) @ cp.vec(x, "C") - y))).solve()
        return x.value

    return ours, peer, lambda x: max(np.linalg.norm(x - matrix) / np.linalg.norm(matrix), 1e-3)


def numbers(package, name):
    return r_table(package, name).select_dtypes("number").dropna().to_numpy(float)


compare(
    "matrix-completion",
    "missing values",
    "RMSE in deviations",
    "IterativeImputer",
    development=(
        "56 measurements of 2,019 cells",
        lambda seed: missing_values_job(numbers("modeldata", "cells"), 10, seed),
    ),
    new=(
        "riders and weather on 1,000 days in Chicago",
        lambda _scale, seed: missing_values_job(numbers("modeldata", "Chicago")[-1000:, :33], 10, seed),
    ),
    imports="sklearn.impute",
    has_paper_form=True,
)
compare(
    "robust-pca",
    "spectra, 10% saturated or dead",
    "relative error",
    "inexact ALM",
    development=("Indian Pines", lambda seed: spectra_job(indian_pines()[::4], seed)),
    new=("fluorescence", lambda _scale, seed: spectra_job(fluorescence(), seed)),
    is_limit=True,
)
compare(
    "matrix-sensing",
    "matrix sensing",
    "relative error",
    "alternating least squares",
    development=("heights of a volcano", lambda seed: sensing_job(numbers("datasets", "volcano"), 4, seed)),
    new=("a retina, 60²", lambda scale, seed: sensing_job(retina(round(60 * scale ** (1 / 3))), 4, seed)),
    repetitions=1,
    size="entries of the operator",
)
compare(
    "subgm-robust-recovery",
    "sensing with outliers",
    "relative error, from 0.001 on",
    "CVXPY",
    development=("correlations of cells", lambda seed: outliers_job(numbers("modeldata", "cells"), seed)),
    new=(
        "correlations of postal areas",
        lambda scale, seed: outliers_job(numbers("ISLR", "Caravan"), seed, 600 * scale),
    ),
    size="measurements",
    imports="cvxpy",
)
