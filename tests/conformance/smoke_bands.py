"""Bands for the claims whose verdict at the scale "smoke" is not that of their evidence, or lies near a threshold.

A broken method is "not reproduced" too, so these claims are tested by their numbers: a band for each of their checks,
in order. The bands are regression baselines around measured values. They leave room for another processor's rounding,
which the training of a network amplifies. They exclude the negative control, unless the claim is in `LIKE_CONTROL`.
"""

BANDS = {
    "batch-size-learning-rates/learner": [(-0.02, 0.03), (0.15, 1.0)],
    "bayesian-network-actor-critic/better-equilibria": [(0.005, 0.04), (0.85, 1)],
    "byzantine-pgd/usual-attacks": [(-2.25, -2.1), (-2.25, -2.1)],
    "co2/slow-network": [(0.5, 0.9), (-0.01, 0.02)],
    "convex-relu-training/few-steps": [(0.9, 1)],
    "deep-conjugate-direction/poisson": [(11, 22), (2.9, 6), (2.5, 5.5), (35, 95), (1.3, 3.6), (2, 5), (2, 12)],
    "diff2/beats-dp-gd": [(0.2, 0.5), (-0.001, 0), (-0.002, 0.002)],
    "diffgrad/convolutional": [(-0.02, 0.01)],
    "fed-curricula/convolutional": [(-0.05, 0.01)],
    "ferret/competitive": [(-0.05, 0)],
    "freenet/map": [(-0.07, 0.02)],
    "global-magnitude-pruning/minimum": [(-0.3, 0.2), (0, 0)],
    "last-iterate/composite": [(0.7, 0.78), (0.67, 0.74)],
    "lv-hba/support-vectors": [(-0.03, 0.01), (0, 0.03)],
    "model-function-cg/robust-regression": [(-0.01, 1e-09), (0.02, 0.09), (1.005, 1.035)],
    "network-lasso/detection": [(0.03, 0.05), (0.03, 0.05), (30, 30), (1, 1)],
    "neumann-networks/convolutional": [(0.001, 0.3)],
    "neural-pde/many-dimensions": [(1.7, 2.8), (1.7, 2.8)],
    "niw-meta/sine-line": [(0.7, 1.3)],
    "notears-topo/random-graphs": [(-0.001, 0.001), (0, 0), (0, 0.001)],
    "phase-synchronization/global-maximum": [(1, 1), (0, 1e-6), (1, 1), (0, 0.67)],
    "psgd-lie-groups/digits": [(2.3, 3.7)],
    "random-init-phase-retrieval/stages": [(1, 1), (0.02, 0.08), (-0.5, 0.5)],
    "robust-training/alike": [(0.06, 0.14), (0.25, 0.8), (0.02, 0.07), (0.08, 0.25)],
    "robust-training/robust": [(0.91, 0.97), (0.31, 0.45), (0, 0.05), (0.08, 0.25), (0.15, 0.35)],
    "sinkhorn-newton-sparse/images": [(70, 160), (20, 45)],
    "sinkhorn-newton-sparse/random-assignment": [(600, 2500)],
    "sparse-relu-regression/rate": [(0.45, 0.9)],
    "subgm-robust-recovery/noise": [(0.3, 0.5), (1.3, 1.9)],
    "transformers-as-svm/several-tokens": [(3, 3), (0, 0.003)],
}

# At this scale the method gains nothing on its control. The band shows only that it still works as well.
LIKE_CONTROL = {
    "diffgrad/convolutional",
    "fed-curricula/convolutional",
    "freenet/map",
    "global-magnitude-pruning/minimum",
    "sparse-relu-regression/rate",
}

# The gain of a single seed has either sign, so these claims are tested by their verdict on more seeds.
SMOKE_SEEDS = {"fed-curricula/order-of-clients": 3}
