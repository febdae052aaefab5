"""Runs of drivers, on data for which their defaults have changed. Every release and the current code can run this.

    PYTHONPATH=<a release's checkout>/src python tests/releases/stored_drivers.py tests/releases/files/<commit>_drivers

It writes a checkpoint after `STORED_STEPS` steps, and beside it the point of that release after `STEPS`.
"""

import importlib.util
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np

import fallline as fl
from fallline import recovery

STORED_STEPS = 4
STEPS = 8


def draw(*shape):
    return np.sin(np.arange(np.prod(shape)) ** 1.5 + shape[0]).reshape(shape).astype(np.float32)


UNEVEN = draw(40, 3) * np.float32([100, 1, 1])
LOW_RANK = np.outer(draw(6), draw(5)) + 5


def matrix_completion(**options):
    rows, columns = np.nonzero(np.arange(30).reshape(6, 5) % 7)
    return recovery.matrix_completion(rows, columns, LOW_RANK[rows, columns], (6, 5), 2, **options)


def matrix_sensing(**options):
    rows = draw(60, 6) + 2
    return recovery.matrix_sensing(
        recovery.Dense(rows, (3, 2)), rows @ np.outer(draw(3), draw(2)).ravel(), 1, **options
    )


def model(y):
    import numpyro

    with numpyro.plate("rows", len(y)):
        mean = numpyro.sample("mean", numpyro.distributions.Normal(0, 100))
        numpyro.sample("y", numpyro.distributions.Normal(mean, 1), obs=y)


def guide(y):
    import numpyro

    with numpyro.plate("rows", len(y)):
        numpyro.sample("mean", numpyro.distributions.Normal(numpyro.param("place", 0.0), 1))


def squares(x, task):
    return (task[0] @ x - task[1]) ** 2 / 2


def niw_meta(**options):
    tasks = [(rows, rows @ slopes) for rows, slopes in zip(draw(4, 6, 2), 1 + draw(4, 2), strict=True)]
    return fl.inference.niw_meta(squares, np.zeros(2, np.float32), tasks, every=2, **options).run


RECOVERIES = {
    "recover": lambda **options: recovery.recover(UNEVEN, UNEVEN @ draw(3), **options),
    "phase_retrieval": lambda **options: recovery.phase_retrieval(UNEVEN, (UNEVEN @ draw(3)) ** 2, **options),
    "matrix_completion": matrix_completion,
    "matrix_sensing": matrix_sensing,
}
SINCE_7E26F2F = {
    "robust_pca": lambda **options: recovery.robust_pca(LOW_RANK * np.float32([100, 1, 1, 1, 1]), 1, **options),
    "fit": lambda **options: fl.inference.fit(model, guide, 50 + draw(5), every=2, **options).run,
    "niw_meta": niw_meta,
    "policy_gradient": lambda **options: fl.policy.normalized_policy_gradient(
        fl.policy.point_mass(), every=2, **options
    ),
    "actor_critic": lambda **options: fl.policy.bayesian_network_actor_critic(
        fl.policy.aloha(), "empty", every=2, **options
    ),
}


def uneven_sensing(**options):
    rows = (draw(60, 3, 2) * np.float32([[20], [1], [1]])).reshape(60, 6)
    measured = rows @ np.outer(draw(3), draw(2)).ravel()
    return recovery.matrix_sensing(recovery.Dense(rows, (3, 2)), measured, 1, **options)


def subgradient_recovery(**options):
    matrices = draw(80, 3, 3) + 2
    return recovery.subgm_robust_recovery(matrices, matrices @ draw(3) @ draw(3), 1, **options)


SINCE_7A1F4E5 = {"uneven_sensing": uneven_sensing, "subgm_robust_recovery": subgradient_recovery}


def automatic_guide(**options):
    from numpyro.infer.autoguide import AutoNormal

    return fl.inference.fit(model, AutoNormal(model), 50 + draw(5), every=2, **options).run


SINCE_55A992F = {"automatic_guide": automatic_guide}  # whose checkpoint names the second revision of its algorithm


def point(run):
    """The arrays of the last state's point, as one vector."""
    return np.concatenate([np.ravel(a) for a in jax.tree.leaves(run.state.x)])


def write(folder):
    runs = RECOVERIES | (SINCE_7E26F2F if importlib.util.find_spec("fallline.policy") else {})
    runs |= SINCE_7A1F4E5 if hasattr(fl, "watch") else {}
    runs |= SINCE_55A992F if hasattr(fl, "Result") else {}
    for name, run in runs.items():
        run(steps=STORED_STEPS, checkpoint=fl.Checkpoint(folder / name, seconds=1e6))
        with tempfile.TemporaryDirectory() as other:  # up to 0.3.0, a checkpoint chose the algorithm
            np.save(folder / f"{name}.npy", point(run(steps=STEPS, checkpoint=other)))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
