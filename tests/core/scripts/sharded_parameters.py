"""Parameters on two devices, of one process or of two: `sharded_parameters.py FOLDER`."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import fallline as fl
from fallline import distributed as fd

is_alone = fd.join() is None
folder = sys.argv[1]
adam = fl.optimizer(optax.adam, learning_rate=0.1)
START = {"w": np.arange(12, dtype=np.float32).reshape(4, 3) / 4, "b": np.ones(2, np.float32)}


def spread(mesh):
    sharding = NamedSharding(mesh, PartitionSpec("d"))
    return {name: jax.make_array_from_callback(a.shape, sharding, a.__getitem__) for name, a in START.items()}


def loss(x):
    return sum(jnp.sum((a - 1) ** 2 + a**4) for a in x.values())


def check_sharded(*trees):
    for a in jax.tree.leaves(trees):
        assert 2 * a.addressable_shards[0].data.size == a.size, a.sharding


def resumed(mesh, name):
    for steps in (5, 10):
        run = fl.minimize(loss, spread(mesh), adam, steps=steps, checkpoint=f"{folder}/{name}")
        check_sharded(run.x, run.state.inner[0].mu)
    np.testing.assert_allclose(run.history["value"], expected.history["value"], rtol=1e-5)


expected = fl.minimize(loss, START, adam, steps=10)
automatic = Mesh(np.array(jax.devices()), ("d",))
gather = multihost_utils.process_allgather


def gather_small(value, **options):
    assert np.ndim(value) < 2, "the model is gathered"
    return gather(value, **options)


multihost_utils.process_allgather = gather_small
resumed(automatic, "automatic")
if is_alone:
    diverged = fl.minimize(loss, spread(automatic), fl.optimizer(optax.sgd, learning_rate=9.0), steps=50)
    assert diverged.status.ending is fl.Ending.DIVERGED
    check_sharded(diverged.x)
    workers = fd.Sharded(lambda x, rows: loss(x) * rows, np.ones((3, 1), np.float32))
    state = fl.minimize(workers, spread(automatic), fd.co2(0.01, optimizer=optax.adam), steps=2).state
    check_sharded(state.x, state.outer.momentum, state.pending, state.optimizer_states[0].mu)
    with jax.set_mesh(explicit := jax.make_mesh((2,), ("d",))):
        resumed(explicit, "explicit")
        state = fl.minimize(workers, spread(explicit), fd.co2(0.01, optimizer=optax.adam), steps=2).state
        check_sharded(state.x, state.outer.momentum, state.pending, state.optimizer_states[0].mu)
np.save(f"{folder}/expected.npy", expected.x["w"])
