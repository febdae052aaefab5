"""Regressions with constraints or structure."""

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.data import classes_table, insured_wives, mnist, not_mnist, on_regressions, r_table, standardized
from benchmarks.jobs.registry import compare


def houses_job(X, y, places, strength):
    """A linear model for each house, tied to those of its five nearest neighbors (Hallac, Leskovec and Boyd 2015)."""
    from scipy.spatial import KDTree

    n, d = X.shape
    near = KDTree(places + 1e-7 * np.random.default_rng(0).normal(size=places.shape)).query(places, 6)[1]
    edges = np.unique(np.sort([(i, j) for i in range(n) for j in near[i] if i != j], axis=1), axis=0)
    rows = np.c_[X, np.ones(n)]

    def ours():
        from fallline import distributed as fd
        from fallline.federated import Clients

        houses = Clients(fd.linear_loss("squared", ridge=0.1), [(X[i : i + 1], y[i : i + 1]) for i in range(n)])
        (found,) = fd.network_lasso_path(houses, np.zeros(d + 1), [strength], fd.Graph(edges, connected=False))
        return np.float64(found.x)

    def peer():
        import cvxpy as cp

        w = cp.Variable((n, d + 1))
        fit = cp.sum_squares(cp.sum(cp.multiply(rows, w), axis=1) - y) / 2 + 0.05 * cp.sum_squares(w[:, :d])
        cp.Problem(cp.Minimize(fit + strength * cp.sum(cp.norm(w[edges[:, 0]] - w[edges[:, 1]], axis=1)))).solve()
        return w.value

    def objective(w):
        fit = np.sum((np.sum(rows * w, axis=1) - y) ** 2) / 2 + 0.05 * np.sum(w[:, :d] ** 2)
        return fit + strength * np.linalg.norm(w[edges[:, 0]] - w[edges[:, 1]], axis=1).sum()

    return ours, peer, objective


def connected_pixels_job(images, ratio, seed):
    """Gaussian measurements with 1% of noise, `ratio` for each pixel that is not 0. Only ours is told that number."""
    from scipy.ndimage import label

    draw = np.random.default_rng(seed)
    index = np.arange(images[0].size).reshape(images[0].shape)
    edges = np.r_[np.c_[index[:-1].ravel(), index[1:].ravel()], np.c_[index[:, :-1].ravel(), index[:, 1:].ravel()]]
    cases = []
    for image in images:
        A = draw.normal(size=(round(ratio * np.count_nonzero(image)), image.size))
        y = A @ image.ravel()
        cases.append((A, y + 0.01 * y.std() * draw.normal(size=len(y)), np.count_nonzero(image), label(image)[1]))

    def ours():
        from fallline.constrained import graph_sto_iht

        return [graph_sto_iht(A, y, edges, int(count), int(pieces), seed).x for A, y, count, pieces in cases]

    def peer():
        from sklearn.linear_model import LassoCV

        return [LassoCV(fit_intercept=False).fit(A, y).coef_ for A, y, *_ in cases]

    def error(found):
        errors = [
            np.linalg.norm(x - image.ravel()) / np.linalg.norm(image) for x, image in zip(found, images, strict=True)
        ]
        return np.mean(errors)

    return ours, peer, error


def absolute_residuals_job(X, y, _seed, radius):
    """Median regression whose weights have a 1-norm of at most `radius`."""
    n, d = X.shape

    def ours():
        from fallline.constrained import L1, Composite, L1Ball, model_function_cg

        problem = Composite(lambda w, X, y: X @ w - y, L1(1.0), L1Ball(radius), args=(X, y))
        return np.float64(fl.minimize(problem, np.zeros(d), model_function_cg()).x)

    def peer():
        import cvxpy as cp

        w = cp.Variable(d)
        cp.Problem(cp.Minimize(cp.norm1(X @ w - y)), [cp.norm1(w) <= radius]).solve()
        return w.value

    return ours, peer, lambda w: np.mean(abs(X @ w / max(abs(w).sum() / radius, 1) - y))


def balancing_job(X, means):
    """Weights of the largest entropy that give the rows these means. The variables are the weights' logarithms."""
    n = len(X)
    rows = np.c_[np.ones(n), (X - means) / X.std(0)]
    wanted = np.eye(rows.shape[1])[0]

    def ours(paper=False):

        jax.config.update("jax_enable_x64", True)
        solver = fl.constrained.exact_augmented_lagrangian(paper=paper)
        found = fl.minimize(
            lambda z: jnp.mean(z * jnp.exp(z)),
            np.zeros(n),
            solver,
            constraints=lambda z: jnp.exp(z) @ rows / n - wanted,
            key=0 if paper else None,
        )
        return np.asarray(found.x)

    def peer():
        from scipy.optimize import minimize

        balance = {"type": "eq", "fun": lambda z: np.exp(z) @ rows - n * wanted, "jac": lambda z: rows.T * np.exp(z)}
        found = minimize(
            lambda z: (z @ np.exp(z), (1 + z) * np.exp(z)), np.zeros(n), jac=True, method="SLSQP", constraints=balance
        )
        return found.x

    def divergence(z):
        off = abs(np.exp(z) @ rows / n - wanted).max()
        return np.mean(z * np.exp(z)) if off < 1e-3 else np.inf

    return ours, peer, divergence


def local_models_job(table, columns, places):
    """The last of the `columns` is predicted from the others, by models that vary with the coordinates `places`."""
    both = standardized(table[columns])
    return houses_job(both[:, :-1], both[:, -1], table[places].to_numpy(float), 0.5)


def small_letters_job(scale, seed):
    """Three letters fill a quarter of a black square. The measurement matrix has `scale` times its entries at 28²."""
    from skimage.transform import resize

    side = round(14 * scale**0.25)
    letters = [resize(letter.reshape(28, 28), (side, side), order=0) for letter in np.float64(not_mnist(3, seed)[0])]
    return connected_pixels_job(np.array([np.pad(letter, side // 2) for letter in letters]), 2.5, seed)


def controls_job(X, treated):
    return balancing_job(X[treated < 0], X[treated > 0].mean(0))


def wives_job(scale, seed):
    """A sample of wives is weighted to have the mean figures of all."""
    X, _ = insured_wives(22_272, seed)
    return balancing_job(X[: 500 * scale], X.mean(axis=0))


compare(
    "network-lasso",
    "a model for each place",
    "objective",
    "CVXPY",
    development=(
        "932 houses in Sacramento",
        lambda _seed: local_models_job(
            r_table("modeldata", "Sacramento"), ["beds", "baths", "sqft", "price"], ["latitude", "longitude"]
        ),
    ),
    new=(
        "1,000 earthquakes near Fiji",
        lambda _scale, _seed: local_models_job(
            r_table("datasets", "quakes"), ["depth", "mag", "stations"], ["lat", "long"]
        ),
    ),
    repetitions=1,
    imports="cvxpy fallline.federated",
    call="distributed.network_lasso_path",
)
compare(
    "graph-sto-iht",
    "three sparse images",
    "relative error",
    "LassoCV",
    development=(
        "digits of MNIST",
        lambda seed: connected_pixels_job(np.float64(mnist()[0][:3]).reshape(-1, 28, 28), 2.5, seed),
    ),
    new=("letters of notMNIST", small_letters_job),
    repetitions=1,
    size="entries of the matrix",
    imports="sklearn.linear_model",
)
compare(
    "model-function-cg",
    "sparse median regression",
    "mean absolute residual",
    "CVXPY",
    **on_regressions(absolute_residuals_job, 1.0),
    repetitions=1,
    size="rows",
    imports="cvxpy",
)
compare(
    "exact-augmented-lagrangian",
    "entropy balancing",
    "divergence from equal weights",
    "SciPy's SLSQP",
    development=(
        "LaLonde's 429 controls",
        lambda _seed: controls_job(*classes_table("MatchIt", "lalonde", "treat", ["re78"])),
    ),
    new=("500 wives", wives_job),
    repetitions=1,
    size="variables",
    order=3,  # of the dense Newton system
    imports="scipy.optimize",
    has_paper_form=True,
)
