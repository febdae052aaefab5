"""The default solver on rows that two processes of JAX share: `fallline launch 2 sharded_rows.py FOLDER`."""

import json
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from fallline.distributed import join

mesh = join()
rank = jax.process_index()
folder = Path(sys.argv[1])
rows = np.load(folder / "rows.npy").astype(np.float32)


def shard(array):
    sharding = jax.NamedSharding(mesh, jax.P(mesh.axis_names[0]))
    return jax.make_array_from_process_local_data(sharding, np.split(array, 2)[rank])


def losses(x, rows):
    return jnp.log1p((rows - x) ** 2).sum(1)


def lower_quartile_loss(x, rows):
    return jnp.maximum(0.25 * (rows - x), 0.75 * (x - rows)).mean()


def fit_effects():
    """The Hessian is sparse, and the function captures its data."""
    levels, targets = shard(np.arange(1000, dtype=np.int32) % 250), shard(rows[:, 0])
    return fl.minimize(lambda x: jnp.mean((x[levels] - targets) ** 2), jnp.zeros(250))


def fail_in_second_process(progress):
    if rank == 1:
        raise KeyError("in the callback")


def robust(**options):
    return fl.minimize(fl.FiniteSum(losses, shard(rows)), jnp.zeros(3), **options)


many_rows = shard(np.tile(rows, (10, 1)))  # Large arrays take another way to the device.
CALLS = {
    "squares": lambda: fl.minimize(lambda x, rows: jnp.mean((rows - x) ** 2), jnp.zeros(3), args=(many_rows,)),
    "fit": lambda: fl.minimize(fl.Residuals(lambda x, t: x * t, shard(rows[:, 0]), shard(rows[:, 1])), jnp.zeros(())),
    "kinks": lambda: fl.minimize(lower_quartile_loss, jnp.zeros(()), args=(shard(rows[:50, 0]),)),
    "effects": fit_effects,
    "robust": robust,
    "error": lambda: robust(callback=fail_in_second_process),
    "seconds": lambda: robust(seconds=1e-6 if rank == 1 else None, checkpoint=folder / "run"),
    "resumed": lambda: robust(checkpoint=folder / "run"),
}

results = {}
for name, call in CALLS.items():
    try:
        solution = call()
        results[name] = {"x": solution.x.tolist(), "ending": solution.status.ending.name, "steps": int(solution.steps)}
    except (fl.FalllineError, KeyError) as error:
        results[name] = {"error": repr(error)}
(folder / f"{rank}.json").write_text(json.dumps(results))
