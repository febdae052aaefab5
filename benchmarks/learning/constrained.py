"""Non-convex problems of machine learning and statistics with constraints.

The default solver was developed on `DEVELOPMENT`. `HELD_OUT` was first run after that work.
"""

import jax
import jax.numpy as jnp
import numpy as np
from sklearn import datasets

from benchmarks.learning.task import Task, forward, make_layers, read_table, squared_norm, standardize

SLSQP = "SLSQP"
LAGRANGIAN = "augmented Lagrangian"


def off_identity(matrix):
    """Return the distinct entries of a symmetric matrix less the identity."""
    return (matrix - np.eye(len(matrix)))[np.triu_indices(len(matrix))]


def mixture_weights(random):
    """Five Gaussians, with weights on the simplex."""
    x = standardize(datasets.load_breast_cancer().data)

    def loss(p):
        density = -((x[:, None] - p["mean"]) ** 2 / p["variance"] + jnp.log(p["variance"])).sum(2) / 2
        return 30 - jax.nn.logsumexp(density + jnp.log(p["weight"]), 1).mean()

    def equal(p):
        return p["weight"].sum()[None] - 1

    start = {"mean": x[random.choice(len(x), 5)], "variance": np.ones((5, 30)), "weight": np.full(5, 0.2)}
    return Task(loss, start, equal=equal, lower={"variance": 1e-2, "weight": 1e-6}, peer=SLSQP)


def archetypes(random):
    """Each wine is a mixture of four archetypes, and each archetype one of wines."""
    x = standardize(datasets.load_wine().data)

    def loss(p):
        return squared_norm(p["a"] @ (p["b"] @ x) - x) / len(x)

    def equal(p):
        return jnp.concatenate([p["a"].sum(1), p["b"].sum(1)]) - 1

    start = {"a": random.dirichlet(np.ones(4), len(x)), "b": random.dirichlet(np.full(len(x), 0.1), 4)}
    return Task(loss, start, equal=equal, lower={"a": 0.0, "b": 0.0}, peer=LAGRANGIAN)


def independent_components(random):
    """An orthogonal matrix that unmixes 16 whitened components of patches of a photograph."""
    photo = datasets.load_sample_image("china.jpg").mean(2)
    patches = photo[:424].reshape(53, 8, 80, 8).transpose(0, 2, 1, 3).reshape(-1, 64)[::2]
    patches = patches - patches.mean(1, keepdims=True)
    x = np.linalg.svd(patches - patches.mean(0), full_matrices=False)[0][:, :16] * len(patches) ** 0.5

    def loss(p):
        return jnp.logaddexp(x @ p["w"], -x @ p["w"]).sum(1).mean() - 16 * np.log(2)

    start = {"w": np.linalg.qr(random.normal(size=(16, 16)))[0]}
    return Task(loss, start, equal=lambda p: off_identity(p["w"].T @ p["w"]), peer=LAGRANGIAN)


def dictionary(random):
    """Sparse nonnegative codes of 200 digits, with 12 atoms of unit norm."""
    x = datasets.load_digits().data[:200] / 16

    def loss(p):
        return squared_norm(p["codes"] @ p["atoms"] - x) / 2 + 0.2 * p["codes"].sum()

    atoms = x[:12] + 0.1 * random.normal(size=(12, 64))
    start = {"atoms": atoms / np.linalg.norm(atoms, axis=1, keepdims=True), "codes": random.random((200, 12)) / 2}
    return Task(loss, start, equal=lambda p: (p["atoms"] ** 2).sum(1) - 1, lower={"codes": 0.0}, peer=LAGRANGIAN)


def fair_network(random):
    """Mortgage decisions. The mean rates of denial of two groups may differ by two points."""
    table = read_table("AER", "HMDA")
    numbers = table[["pirat", "hirat", "lvrat", "chist", "mhist", "unemp"]].to_numpy(float)
    flags = table[["phist", "selfemp", "insurance", "condomin", "single", "hschool"]].to_numpy() == "yes"
    x = standardize(np.c_[numbers, flags])
    sign = np.where(table["deny"] == "yes", 1.0, -1.0)
    group = (table["afam"] == "yes").to_numpy()
    contrast = group / group.sum() - ~group / (~group).sum()

    def loss(p):
        return jax.nn.softplus(-sign * forward(p, x)[:, 0]).mean() + 1e-3 * squared_norm(p)

    def below(p):
        gap = contrast @ jax.nn.sigmoid(forward(p, x)[:, 0])
        return jnp.stack([gap, -gap]) - 0.02

    return Task(loss, make_layers(random, 12, 24, 12, 1), below=below, peer=LAGRANGIAN, is_open_ended=True)


def neyman_pearson(random):
    """A network in PyTorch that raises few false alarms, with a loss of at most 0.02 on the malignant tumors."""
    import torch
    from torch.nn.functional import softplus

    x, y = datasets.load_breast_cancer(return_X_y=True)
    malignant, benign = (torch.tensor(standardize(x)[y == label]) for label in (0, 1))

    def loss(p):
        return softplus(forward(p, benign, torch.tanh)).mean() + 1e-2 * squared_norm(p)

    def below(p):
        return softplus(-forward(p, malignant, torch.tanh)).mean()[None] - 0.02

    start = jax.tree.map(torch.tensor, make_layers(random, 30, 8, 1))
    return Task(loss, start, "torch", below=below, peer=SLSQP, is_open_ended=True)


def acyclic_graph(random):
    """NOTEARS on 13 measurements of wines. The weights are split in two signs, for their L1 penalty."""
    x = standardize(datasets.load_wine().data)

    def loss(p):
        return squared_norm(x - x @ (p["plus"] - p["minus"])) / (2 * len(x)) + 0.1 * (p["plus"] + p["minus"]).sum()

    def equal(p):
        return jnp.trace(jnp.linalg.matrix_power(np.eye(13) + (p["plus"] - p["minus"]) ** 2 / 13, 13))[None] - 13

    start = {"plus": np.zeros((13, 13)), "minus": np.zeros((13, 13))}
    lower = dict.fromkeys(start, 0.0)
    upper = dict.fromkeys(start, np.where(np.eye(13), 0, np.inf))  # No node is its own parent.
    return Task(loss, start, equal=equal, lower=lower, upper=upper, peer=LAGRANGIAN, is_open_ended=True)


def volatility(random):
    """A diagonal BEKK model of the daily returns of five currencies, each with a persistence of at most 0.98."""
    rates = read_table("Ecdat", "Garch")[["dm", "bp", "cd", "dy", "sf"]].to_numpy()
    returns = standardize(np.diff(np.log(rates), axis=0))
    sample_covariance = np.cov(returns.T)
    triangle = np.tril_indices(5)

    def loss(p):
        root = jnp.zeros((5, 5)).at[triangle].set(p["root"])
        constant = root @ root.T + 1e-6 * np.eye(5)

        def advance(covariance, today):
            shock = p["reaction"] * today
            return constant + jnp.outer(shock, shock) + jnp.outer(p["memory"], p["memory"]) * covariance, covariance

        factors = jnp.linalg.cholesky(jax.lax.scan(advance, sample_covariance, returns)[1])
        whitened = jax.scipy.linalg.solve_triangular(factors, returns[:, :, None], lower=True)
        return (squared_norm(whitened) / 2 + jnp.log(jnp.diagonal(factors, axis1=1, axis2=2)).sum()) / len(returns)

    def below(p):
        return p["reaction"] ** 2 + p["memory"] ** 2 - 0.98

    root = np.linalg.cholesky(0.1 * sample_covariance)
    start = {"root": root[triangle], "reaction": np.full(5, 0.3), "memory": np.full(5, 0.9)}
    lower, upper = {"reaction": 0.0, "memory": 0.0}, {"reaction": 1.0, "memory": 1.0}
    return Task(loss, start, below=below, lower=lower, upper=upper, peer=SLSQP)


def correlations(random):
    """The nearest correlation matrix of rank 6 to that of 300 genes, as a product of factors with unit rows."""
    expression = read_table("dslabs", "tissue_gene_expression").iloc[:, 1:301].to_numpy(float)
    target = np.corrcoef(expression.T)

    def loss(factors):
        return squared_norm(factors @ factors.T - target) / len(target)

    start = random.normal(size=(300, 6))
    start /= np.linalg.norm(start, axis=1, keepdims=True)
    return Task(loss, start, equal=lambda factors: (factors**2).sum(1) - 1, peer=LAGRANGIAN)


def serology(random):
    """A Tucker decomposition with orthonormal factors, of 438 samples by 6 antigens by 11 receptors of COVID-19."""
    from tensorly.datasets import load_covid19_serology

    tensor = np.asarray(load_covid19_serology().tensor)
    tensor = tensor / np.linalg.norm(tensor)
    ranks = 4, 3, 3

    def loss(p):
        return squared_norm(jnp.einsum("abc,ia,jb,kc->ijk", p["core"], *p["factors"]) - tensor)

    def equal(p):
        return jnp.concatenate([off_identity(factor.T @ factor) for factor in p["factors"]])

    factors = [np.linalg.qr(random.normal(size=shape))[0] for shape in zip(tensor.shape, ranks, strict=True)]
    return Task(loss, {"core": random.normal(size=ranks) / 10, "factors": factors}, equal=equal, peer=LAGRANGIAN)


def projection_pursuit(random):
    """The tuition of 777 colleges as a sum of three smooth functions of unit directions, in PyTorch."""
    import torch

    colleges = read_table("ISLR", "College").select_dtypes("number")
    x = torch.tensor(standardize(np.log1p(colleges.drop(columns="Outstate").to_numpy(float))))
    y = torch.tensor(standardize(colleges["Outstate"].to_numpy(float)))
    knots = torch.tensor(np.linspace(-4, 4, 9))

    def loss(p):
        basis = torch.exp(-(((x @ p["directions"])[:, :, None] - knots) ** 2) / 2)
        prediction = (basis * p["coefficients"]).sum((1, 2))
        return ((prediction - y) ** 2).mean() + 1e-3 * squared_norm(p["coefficients"])

    directions = random.normal(size=(x.shape[1], 3))
    start = {"directions": directions / np.linalg.norm(directions, axis=0), "coefficients": np.zeros((3, 9))}
    start = jax.tree.map(torch.tensor, start)
    return Task(loss, start, "torch", equal=lambda p: (p["directions"] ** 2).sum(0) - 1, peer=SLSQP)


def monotone_network(random):
    """The strength of concrete. At 103 of the mixtures it must rise with cement and age, and fall with water."""
    table = read_table("modeldata", "concrete").drop(columns="rownames")
    table["age"] = np.log(table["age"])
    y = standardize(table.pop("compressive_strength").to_numpy())
    x = standardize(table.to_numpy(float))
    columns = table.columns.get_indexer(["cement", "age", "water"])
    signs = np.array([1.0, 1.0, -1.0])

    def loss(p):
        return jnp.mean((forward(p, x)[:, 0] - y) ** 2) + 1e-3 * squared_norm(p)

    def below(p):
        derivatives = jax.grad(lambda points: forward(p, points).sum())(x[::10])
        return -(signs * derivatives[:, columns]).ravel()

    return Task(loss, make_layers(random, 8, 16, 1), below=below, peer=LAGRANGIAN, is_open_ended=True)


DEVELOPMENT = (
    mixture_weights,
    archetypes,
    independent_components,
    dictionary,
    fair_network,
    neyman_pearson,
    acyclic_graph,
)
HELD_OUT = (volatility, correlations, serology, projection_pursuit, monotone_network)
IN_FLOAT32 = (serology,)
