"""On awkward but ordinary inputs, each answer of a tool or an estimator is good, or it is flagged.

An answer is flagged if it has no success, or comes with a Python warning. `pytest -s` prints the share of these.
"""

import warnings
from collections import Counter

import numpy as np
import pytest
from scipy.optimize import linprog
from scipy.spatial.distance import cdist
from sklearn.cluster import KMeans

import fallline as fl

SEEDS = range(6)
SLACK = 1.05  # by so much an error may exceed that of the trivial answer, which is its sampling error


def rms(errors):
    return float(np.sqrt(np.mean(np.square(errors))))


def table_of(kind, random):
    """400 rows of two to six columns, which share one factor unless they are `unrelated`."""
    shape = (400, int(random.integers(2, 7)))
    shared = random.normal(size=(shape[0], 1)) * random.uniform(0.7, 1.3, shape[1])
    own = random.normal(size=shape)
    return {
        "heavy tails": lambda: shared + 0.5 * random.standard_t(2.5, shape),
        "skewed counts": lambda: random.poisson(np.exp(1 + shared + 0.3 * own)).astype(float),
        "uneven rows": lambda: (3 + shared + 0.3 * own) * random.lognormal(0, 1, (shape[0], 1)),
        "unrelated": lambda: np.exp(1.5 * own) * 10.0 ** random.integers(0, 4, shape[1]),
    }[kind]()


def completion(fill):
    def case(kind, random):
        table = table_of(kind, random)
        is_missing = random.random(table.shape) < 0.2
        is_missing[is_missing.all(axis=1)] = False
        holed = np.where(is_missing, np.nan, table)
        filled, success = fill(holed)
        errors = [((guess - table) / table.std(axis=0))[is_missing] for guess in (filled, np.nanmean(holed, axis=0))]
        return rms(errors[0]) <= SLACK * rms(errors[1]), success

    return case


def by_matrix_completion(holed):
    found = fl.recovery.matrix_completion(*fl.recovery.observed(holed), min(3, holed.shape[1]))
    return found.x.left @ found.x.right.T, found.success


def ratings(kind, random):
    tastes = random.normal(size=(200, 1)) + random.normal(size=80)
    tastes += 0.6 * random.normal(size=(200, 2)) @ random.normal(size=(2, 80))
    truth = {
        "heavy tails": lambda: tastes + random.standard_t(2.5, tastes.shape),
        "skewed counts": lambda: 1.0 + random.poisson(np.exp(tastes - 0.5)),
        "uneven rows": lambda: (5 + tastes) * random.lognormal(0, 1, (200, 1)),
        "unrelated": lambda: random.lognormal(0, 1.5, tastes.shape),
    }[kind]()
    is_known = random.random(truth.shape) < 0.12
    model = fl.recovery.RatingPredictor(4).fit(np.argwhere(is_known), truth[is_known])
    error = rms(model.predict(np.argwhere(~is_known)) - truth[~is_known])
    return error <= SLACK * rms(truth[is_known].mean() - truth[~is_known]), True


def cleaning(clean_up):
    def case(kind, random):
        width = int(random.integers(3, 7))
        rank = width // 3
        scores = random.standard_t(3, (400, rank)) if kind == "heavy tails" else random.normal(size=(400, rank))
        if kind == "uneven rows":
            scores *= random.lognormal(0, 0.7, (400, 1))
        clean = scores @ random.normal(size=(rank, width))
        is_wrong = random.random(clean.shape) < 0.03
        found, success = clean_up(clean + 0.02 * random.normal(size=clean.shape) + 30 * is_wrong, rank)
        return np.abs(found - clean)[~is_wrong.any(axis=1)].max() < 1, success

    return case


def by_robust_pca(table, rank):
    found = fl.recovery.robust_pca(table, rank)
    return found.x.left @ found.x.right.T, found.success


def labeling(label):
    def case(kind, random):
        classes = np.repeat([0, 1, 2], 60)
        noise = random.standard_t(3, (180, 3)) if kind == "heavy tails" else random.normal(size=(180, 3))
        centers = 5.0 * np.arange(3)[:, None] * np.ones(3) if kind == "in a row" else 4 * random.normal(size=(3, 3))
        points = centers[classes] + noise
        if kind == "skewed counts":
            points = random.poisson(np.exp(2 + points / 5)).astype(float)
        is_known = np.arange(180) % 60 < random.integers(1, 6)
        labels, success = label(points, np.where(is_known, classes, -1))
        nearest = classes[is_known][cdist(points, points[is_known]).argmin(axis=1)]
        return np.mean(labels == classes) >= np.mean(nearest == classes) - 0.05, success

    return case


def by_few_shot(points, labels):
    found = fl.clustering.transductive_few_shot(points, labels)
    return np.asarray(found.labels), found.success


def k_means(kind, random):
    points = table_of(kind, random)
    weights = random.lognormal(3, 2, len(points))
    found = fl.clustering.PowerKMeans(3).fit(points, sample_weight=weights)
    return found.inertia_ <= 1.3 * KMeans(3, n_init=1, random_state=0).fit(points, sample_weight=weights).inertia_, True


def measurements(kind, random, shape):
    if kind == "heavy tails":
        return random.standard_t(2.5, shape)
    return random.normal(size=shape) * random.lognormal(0, 1.5, (shape[0], *[1] * (len(shape) - 1)))


def phases(retrieve, is_complex=False):
    def case(kind, random):
        matrix = measurements(kind, random, (160, 16))
        signal = random.normal(size=16)
        if is_complex:
            matrix = matrix * np.exp(2j * np.pi * random.random(matrix.shape))
            signal = signal + 1j * random.normal(size=16)
        found = retrieve(matrix, np.abs(matrix @ signal) ** 2)
        overlap = np.vdot(found.x, signal)
        return np.linalg.norm(found.x * overlap / abs(overlap) - signal) < 1e-2 * np.linalg.norm(signal), found.success

    return case


def sensing(kind, random):
    matrices = measurements(kind, random, (120, 6, 5))
    truth = np.outer(random.normal(size=6), random.normal(size=5))
    found = fl.recovery.matrix_sensing(matrices, np.einsum("mij,ij->m", matrices, truth), 1)
    return np.abs(found.x.left @ found.x.right.T - truth).max() < 1e-2, found.success


def transport(solve, is_nearly_exact):
    def case(kind, random):
        x = random.standard_t(3, (20, 3)) if kind == "heavy tails" else random.normal(size=(20, 3))
        y = random.normal(size=(15, 3)) + 0.5
        a = np.ceil(random.lognormal(4, 1.5, 20))
        b = random.lognormal(0, 1.5, 15)
        b *= a.sum() / b.sum()
        sums = np.vstack([np.kron(np.eye(20), np.ones(15)), np.kron(np.ones(20), np.eye(15))])
        exact = linprog(cdist(x, y, "sqeuclidean").ravel(), A_eq=sums[:-1], b_eq=np.concatenate([a, b])[:-1]).fun
        plan = solve(x, y, a=a, b=b)
        # A strongly regularized plan costs more than the exact one, but its cost is proportional to the total too.
        wanted = exact if is_nearly_exact else a.sum() * float(solve(x, y, a=a / a.sum(), b=b / a.sum()).cost)
        return abs(float(plan.cost) - wanted) < 0.03 * wanted, plan.success

    return case


TABLES = ("heavy tails", "skewed counts", "uneven rows", "unrelated")
MATRICES = ("heavy tails", "uneven rows")
GROUPS = ("heavy tails", "skewed counts", "in a row")
WEIGHTS = ("heavy tails", "skewed counts")
TOOLS = {
    "matrix_completion": (completion(by_matrix_completion), TABLES),
    "LowRankImputer": (completion(lambda holed: (fl.recovery.LowRankImputer().fit_transform(holed), True)), TABLES),
    "RatingPredictor": (ratings, TABLES),
    "robust_pca": (cleaning(by_robust_pca), (*MATRICES, "few columns")),
    "RobustLowRank": (
        cleaning(lambda table, rank: (fl.recovery.RobustLowRank(rank).fit_transform(table), True)),
        (*MATRICES, "few columns"),
    ),
    "transductive_few_shot": (labeling(by_few_shot), GROUPS),
    "TransductiveFewShot": (
        labeling(lambda X, y: (fl.clustering.TransductiveFewShot().fit(X, y).transduction_, True)),
        GROUPS,
    ),
    "PowerKMeans": (k_means, TABLES[:3]),
    "phase_retrieval": (phases(fl.recovery.phase_retrieval, is_complex=True), MATRICES),
    "recover": (phases(lambda A, y: fl.recovery.recover(A, y, loss="truncated-amplitude")), MATRICES),
    "matrix_sensing": (sensing, MATRICES),
    "sinkhorn_newton_sparse": (transport(fl.transport.sinkhorn_newton_sparse, True), WEIGHTS),
    "sparsity_constrained_ot": (transport(fl.transport.sparsity_constrained_ot, False), WEIGHTS),
}


def count_outcomes(tool, seeds=SEEDS):
    """How many answers there are of each kind of input, by whether they are good and whether they are flagged."""
    case, kinds = TOOLS[tool]
    counts = Counter()
    for kind in kinds:
        for seed in seeds:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                is_good, success = case(kind, np.random.default_rng(seed))
            has_warned = any("64-bit" not in str(warning.message) for warning in caught)
            counts[kind, bool(is_good), has_warned or not success] += 1
    return counts


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("tool", TOOLS)
def test_each_answer_is_good_or_flagged(tool):
    counts = count_outcomes(tool)
    flagged = sum(count for (_, _, is_flagged), count in counts.items() if is_flagged)
    print(f"{tool}: {flagged} of {counts.total()} flagged")

    assert not [kind for kind, is_good, is_flagged in counts if not (is_good or is_flagged)]
    good = sum(count for (_, is_good, _), count in counts.items() if is_good)
    assert good >= 0.8 * counts.total(), "a flag is no substitute for an answer"
