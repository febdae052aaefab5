"""`paper=True` runs the published algorithm where the default is another one, and each result says which it was."""

import inspect

import jax.numpy as jnp
import numpy as np
import pytest
import scipy.sparse

import fallline as fl
from fallline.claims.registry import entry

# The runs are far too short to succeed, and many say so.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


LOW_RANK = normal(20, 1) @ normal(1, 15, seed=1)


def bilevel(solver):
    problem = fl.bilevel.Bilevel(lambda x, y: (x**2 + (y - 2) ** 2) / 2, lambda x, y: (y - x) ** 2 / 2)
    return fl.minimize(problem, (jnp.array(0.0), jnp.array(0.0)), solver, steps=3, key=0)


def train(method):
    def loss(weights, batch):
        return (jnp.tanh(batch[0] @ weights[0]) @ weights[1] - batch[1]) ** 2

    clients = [(X, X[:, 0]) for X in normal(2, 40, 2)]
    return fl.federated.train(loss, (normal(2, 3), normal(3)), clients, method, rounds=3, key=0)


def diffraction(**options):
    masks = np.random.default_rng(0).choice([1, 1j, -1, -1j], (8, 4, 4))
    intensities = np.abs(np.fft.fft2(masks.conj() * normal(4, 4))) ** 2
    return fl.recovery.phase_retrieval(fl.recovery.CodedDiffraction(masks), intensities, **options)


def chain(**options):
    pairs = scipy.sparse.diags_array(np.exp(1j * normal(39)), offsets=1).tocsr()
    return fl.recovery.phase_synchronization(pairs + pairs.conj().T, steps=4, **options)


def circle(**options):
    problem = fl.constrained.Constrained(jnp.sum, lambda x: x @ x - 2)
    solver = fl.constrained.exact_augmented_lagrangian(**options)
    return fl.minimize(problem, jnp.array([-2.0, -0.5]), solver, steps=2, key=0)


def labels(**options):
    X = normal(60, 2)
    y = X[:, 0] > 0
    return fl.bilevel.example_weights(X[:40], y[:40], (X[40:], y[40:]), **options)


def tasks(**options):
    return fl.inference.niw_meta(lambda mean, y: (y - mean) ** 2 / 2, 0.0, list(normal(4, 5)), steps=2, **options)


def transport(**options):
    return fl.transport.sinkhorn_newton_sparse(normal(12, 2), normal(12, 2, seed=1), eta=30, **options)


def monge_map(**options):
    return fl.transport.monge_gap(normal(30, 1), normal(30, 1, seed=1), width=4, hidden=1, steps=2, **options)


# The method in the catalog, a call, a part of the default's name, and the name of the paper's algorithm.
SUBSTITUTIONS = [
    ("bo-rep", lambda paper: bilevel(fl.bilevel.bo_rep(paper=paper)), "L-BFGS", "BO-REP"),
    (
        "bilevel-penalty",
        lambda paper: bilevel(fl.bilevel.bilevel_penalty(paper=paper)),
        "L-BFGS",
        "Penalty methods for bilevel optimization",
    ),
    ("bo-rep", labels, "label transitions", "BO-REP"),
    ("diff2", lambda paper: train(fl.distributed.diff2(paper=paper)), "DP-GD", "DIFF2"),
    ("co2", lambda paper: train(fl.distributed.co2(0.1, paper=paper)), "lookahead", "CO2"),
    ("notears-topo", lambda paper: fl.structure.notears_topo(normal(50, 3), paper=paper), "insertions", "TOPO"),
    (
        "matrix-completion",
        lambda paper: fl.recovery.matrix_completion(*fl.recovery.observed(LOW_RANK), 1, steps=4, paper=paper),
        "variational EM",
        "gradient descent on the factors",
    ),
    (
        "robust-pca",
        lambda paper: fl.recovery.robust_pca(LOW_RANK, 1, steps=4, paper=paper),
        "alternating least squares",
        "Robust PCA by gradient descent",
    ),
    ("phase-retrieval", diffraction, "with momentum", "truncated amplitude flow"),
    ("phase-synchronization", chain, "Laplacian", "generalized power method"),
    ("sinkhorn-newton-sparse", transport, "Sinkhorn's algorithm", "Sinkhorn–Newton–Sparse"),
    ("monge-gap", monge_map, "assignment", "Monge gap"),
    ("niw-meta", tasks, "EM", "NIW-Meta"),
    (
        "exact-augmented-lagrangian",
        circle,
        "without sketching",
        "sketched Newton steps on an exact augmented Lagrangian",
    ),
    (
        "confidence-distributions",
        lambda paper: fl.inference.forecast(normal(30).cumsum(), draws=100, paper=paper),
        "smoothing",
        "Prediction with confidence distributions",
    ),
]


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "call", "default", "published"), SUBSTITUTIONS, ids=[row[0] for row in SUBSTITUTIONS]
)
def test_a_result_names_what_ran(method, call, default, published):
    assert default in call(paper=False).algorithm

    result = call(paper=True)
    assert f"algorithm: {published}" in str(result).splitlines()
    assert entry(method).source.bibtex() in result.bibtex()


@pytest.mark.parametrize(
    ("call", "conflict"),
    [
        (fl.bilevel.bo_rep, {"normalized": False}),
        (fl.distributed.diff2, {"restart": 1}),
        (fl.distributed.diff2, {"sample_rate": 0.5}),
        (fl.distributed.co2, {"codec": fl.distributed.Plain()}),
        (fl.distributed.co2, {"overlap": False}),
        (circle, {"inner": "lu"}),
        (diffraction, {"method": "lbfgs"}),
        (tasks, {"curvature": "exact"}),
        (transport, {"growing": True}),
        (lambda **options: fl.networks.prune({"w": LOW_RANK}, 0.5, **options), {"data": [LOW_RANK]}),
    ],
)
def test_an_option_of_another_algorithm_is_refused(call, conflict):
    (option,) = conflict
    with pytest.raises(fl.InputError, match=f"paper.*`{option}`"):
        call(paper=True, **conflict)


@pytest.mark.slow
def test_the_papers_steps_of_bo_rep_have_a_fixed_length_and_no_preconditioner():
    solution = bilevel(fl.bilevel.bo_rep(paper=True))
    assert solution.x[0] == pytest.approx(3 * 0.03, rel=1e-5) and solution.state.preconditioner is None


@pytest.mark.slow
@pytest.mark.parametrize("factory", [fl.bilevel.bo_rep, fl.bilevel.bilevel_penalty])
def test_passing_the_displayed_defaults_keeps_the_algorithm(factory):
    parameters = inspect.signature(factory).parameters
    as_typed = {name: eval(repr(parameter.default), {"inf": np.inf}) for name, parameter in parameters.items()}
    assert "L-BFGS" in bilevel(factory(**as_typed)).algorithm


@pytest.mark.slow
def test_a_named_method_of_phase_retrieval_is_never_replaced(tmp_path):
    assert diffraction(method="truncated-amplitude").algorithm == "truncated amplitude flow"

    diffraction(checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="does not match this one"):
        diffraction(method="truncated-amplitude", checkpoint=tmp_path)


def test_pruning_names_the_papers_method_and_its_baselines():
    assert "algorithm: Global magnitude pruning" in str(fl.networks.prune({"w": LOW_RANK}, 0.5, paper=True))
    assert "Evci" in fl.networks.prune({"w": LOW_RANK}, 0.5, method="erk").bibtex()


def test_an_estimator_names_its_algorithm_once_it_is_fitted():
    estimator = fl.clustering.PowerKMeans(2)
    assert not hasattr(estimator, "algorithm_")
    assert estimator.fit(LOW_RANK).algorithm_.startswith("breathing") and "Fritzke" in estimator.bibtex()
    assert estimator.set_params(paper=True).fit(LOW_RANK).algorithm_ == "Power k-means, then Lloyd's algorithm"


def test_power_k_means_in_the_papers_form_anneals_on_all_of_many_points(monkeypatch):
    sizes = set()

    def step(points, squared_norms, centers, s, masses):
        sizes.add(len(points))
        return centers

    monkeypatch.setattr("fallline.clustering._annealing.power_k_means_step", step)
    fl.clustering.PowerKMeans(10, max_iter=1, paper=True).fit(normal(40_000, 1))
    assert sizes == {40_000}
