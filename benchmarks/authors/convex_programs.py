"""Methods whose authors hand a convex program to CVXPY. Only the solutions can be compared."""

import numpy as np

import fallline as fl

from .checkouts import Repository
from .comparison import FEATURES, TARGETS, Comparison

CONVEX_RELU = Repository("Bai-YT/Convex-NN-Training", "007925906aff88bcbbf8fba911eb731ea2aff026")
ATTENTION = Repository("umich-sota/TF-as-SVM", "568305aac5db56adce1ca2f16a873f1cca3be30c")

TOLERANCE = 1e-4  # Both sides stop at a tolerance, which is 1e-5 for the solver SCS.
PENALTIES = (0.05, 0.5)
TOKENS = FEATURES[:9].reshape(3, 3, 4)
QUERIES = FEATURES[9:12]
SELECTED = np.array([0, 2, 1])


def our_convex_relu():
    without_biases = [(np.zeros((1, 2)), None), (np.zeros((1, 1)), None)]
    for penalty in PENALTIES:
        # The default of 2,000 steps ends 2e-4 from the optimal value.
        yield fl.networks.convex_relu(
            FEATURES[:10, :2], TARGETS[:10], without_biases, penalty=penalty, steps=20_000
        ).value


def their_convex_relu(repository):
    import cvxpy

    rng = np.random.default_rng(0)
    names = "relu_prime generate_D nnfit_cvx"
    code = repository.load("mosek_convex_training.py", names, cp=cvxpy, randn=lambda *shape: rng.normal(size=shape))
    for penalty in PENALTIES:
        # So many directions find all 20 activation patterns.
        _, _, value, _ = code.nnfit_cvx(
            FEATURES[:10, :2], TARGETS[:10], 10_000, penalty, solver="CLARABEL", verbose=False
        )
        yield value


def our_attention():
    return [fl.landscape.transformers_as_svm(TOKENS, QUERIES, SELECTED, norm).W for norm in ("frobenius", "nuclear")]


def their_attention(repository):
    import cvxpy

    code = repository.load("base.py", "W_svm_solver", cp=cvxpy)
    return [code.W_svm_solver(TOKENS, SELECTED, QUERIES, cross_attn=True, fro=fro) for fro in (True, False)]


COMPARISONS = [
    Comparison(
        "convex-relu-training", "optimal values", CONVEX_RELU, our_convex_relu, their_convex_relu, tolerance=TOLERANCE
    ),
    Comparison("transformers-as-svm", "solutions", ATTENTION, our_attention, their_attention, tolerance=TOLERANCE),
]
