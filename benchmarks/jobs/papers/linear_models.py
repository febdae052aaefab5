"""Linear models: a simulated causal graph by TOPO, and many bounds of a regression by LV-HBA."""

import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.clustering import dag_job
from benchmarks.jobs.data import fashion, not_mnist
from benchmarks.jobs.registry import compare

VARIABLES = 40
EDGES_PER_VARIABLE = 4

BOUNDS = 100  # as many as the upper variables of the authors' example
FITTED_ROWS = 250
LV_HBA_STEPS = 5000  # its default weights need at least so many


def random_edges(generator):
    """Draw a graph of Erdős and Rényi, as an upper triangular matrix."""
    probability = 2 * EDGES_PER_VARIABLE / (VARIABLES - 1)
    return np.triu(generator.random((VARIABLES, VARIABLES)) < probability, 1)


def scale_free_edges(generator):
    """Draw a graph in which each variable prefers those earlier ones that have many edges already."""
    edges = np.zeros((VARIABLES, VARIABLES), bool)
    for child in range(1, VARIABLES):
        appeal = 1 + (edges | edges.T).sum(axis=0)[:child]
        parents = generator.choice(child, min(EDGES_PER_VARIABLE, child), replace=False, p=appeal / appeal.sum())
        edges[parents, child] = True
    return edges


def simulated_graph_job(draw_edges, seed, rows=1000):
    """A linear model with equal errors, whose weights have sizes from 0.5 to 2, and whose columns are shuffled."""
    generator = np.random.default_rng(seed)
    edges = draw_edges(generator)
    weights = edges * generator.uniform(0.5, 2, edges.shape) * generator.choice([-1, 1], edges.shape)
    order = generator.permutation(VARIABLES)
    weights = weights[np.ix_(order, order)]
    X = generator.normal(size=(rows, VARIABLES)) @ np.linalg.inv(np.eye(VARIABLES) - weights)
    return dag_job(X, weights != 0)


def many_bounds_job(X, labels):
    """A bound on the size of each weight of a regression, chosen by other rows than those that are fitted.

    The regression finds the first five classes from standardized principal components, so it is well conditioned. The
    peer solves it once for each bound to get a gradient.
    """
    from scipy.optimize import lsq_linear, minimize
    from sklearn.decomposition import PCA

    from fallline.bilevel.polyhedra import Polyhedron

    X = PCA(BOUNDS, whiten=True, random_state=0).fit_transform(np.float64(X))
    y = np.where(labels < 5, 1.0, -1.0)
    fitted = X[:FITTED_ROWS], y[:FITTED_ROWS]
    checked = X[FITTED_ROWS:], y[FITTED_ROWS:]
    start = np.full(BOUNDS, 0.02)  # most bounds are active there; the others have no gradient

    def validation_error(bounds):
        bounds = np.maximum(np.float64(bounds), 1e-9)  # SciPy needs an interval of some width
        w = lsq_linear(*fitted, (-bounds, bounds), "bvls").x
        return np.mean((checked[0] @ w - checked[1]) ** 2)

    def ours():
        # The rows say w − bounds ≤ 0 and −w − bounds ≤ 0.
        within_bounds = Polyhedron(np.kron([[-1.0, 1.0], [-1.0, -1.0]], np.eye(BOUNDS)), np.zeros(2 * BOUNDS))
        problem = fl.bilevel.CoupledBilevel(
            lambda _, w: jnp.mean((checked[0] @ w - checked[1]) ** 2),
            lambda _, w: jnp.mean((fitted[0] @ w - fitted[1]) ** 2),
            within_bounds,
        )
        bounds, _ = fl.minimize(problem, (start, np.zeros(BOUNDS)), fl.bilevel.lv_hba(), steps=LV_HBA_STEPS).x
        return np.asarray(bounds)

    def peer():
        return minimize(validation_error, start, bounds=[(0, None)] * BOUNDS).x

    return ours, peer, validation_error


compare(
    "notears-topo",
    "a simulated graph with four edges for each variable",
    "wrong edges",
    "DAGMA",
    development=("a random graph", lambda seed: simulated_graph_job(random_edges, seed)),
    new=("a scale-free graph", lambda scale, seed: simulated_graph_job(scale_free_edges, seed + 1, rows=1000 * scale)),
    repetitions=1,
    size="rows",
    imports="dagma.linear",
    has_paper_form=True,
)
compare(
    "lv-hba",
    "100 bounds on weights",
    "validation error",
    "SciPy's L-BFGS-B around lsq_linear",
    development=("Fashion-MNIST", lambda seed: many_bounds_job(*fashion(FITTED_ROWS + 1000, seed))),
    new=("notMNIST", lambda scale, seed: many_bounds_job(*not_mnist(FITTED_ROWS + 1000 * scale, seed))),
    size="checked rows",
)
