"""Write what Flax and Orbax know of a release: `python stored_key_paths.py FOLDER`, with its tests on the path.

They find arrays by the names of fields. `paths.json` has these for all Optax states and all models; beside it are files
that the two libraries wrote.
"""

import dataclasses
import importlib
import json
import pkgutil
import re
import sys
from pathlib import Path

import equinox as eqx
import flax.serialization
import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint

import fallline as fl
from conformance.cases import OPTAX_CASES


def list_state_paths(name):
    state = jax.eval_shape(OPTAX_CASES[name].build().init, {"w": jnp.ones((8, 6))})
    paths_and_leaves = jax.tree.leaves_with_path(state, is_leaf=lambda leaf: leaf is None)
    return [jax.tree_util.keystr(path) for path, _ in paths_and_leaves]


def list_fields(cls):
    if issubclass(cls, tuple):
        return list(cls._fields)
    return [field.name for field in dataclasses.fields(cls) if not field.metadata.get("static")]


def list_annotated_classes(cls):
    """List the classes that the annotations of a class's fields name."""
    scope = vars(sys.modules[cls.__module__])
    return [scope[word] for word in re.findall(r"\w+", str(cls.__annotations__)) if isinstance(scope.get(word), type)]


def find_models():
    """Find the pytree classes that can be called and are no solvers or problems, and the classes of their fields."""
    packages = [fl.inference, fl.landscape, fl.networks, fl.policy, fl.recovery, fl.transport]
    found = (
        module for package in packages for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    )
    modules = [importlib.import_module(module.name) for module in found]
    classes = {cls for module in modules for cls in vars(module).values() if isinstance(cls, type)}
    classes = {cls for cls in classes if cls.__module__.startswith("fallline.")}
    pytrees = {cls for cls in classes if issubclass(cls, eqx.Module | tuple)}
    pytrees = {cls for cls in pytrees if not issubclass(cls, fl.Solver | fl.Problem) and cls.__name__[0] != "_"}
    waiting = [cls for cls in pytrees if "__call__" in dir(cls)]
    models = set()
    while waiting:
        models.add(cls := waiting.pop())
        waiting += pytrees.intersection(list_annotated_classes(cls)) - models
    return models


def build_trees(key):
    optimizer = fl.descent.m_fac(0.01, m=2, sparse=True)
    weights = jnp.arange(3.0) + key
    _, state = optimizer.update(weights, optimizer.init(weights), weights)
    return {"m_fac": state, "team": fl.policy.TeamPolicy(fl.policy.aloha(), "complete", width=2, key=key)}


def write(folder):
    folder.mkdir()
    paths = {
        "states": {name: list_state_paths(name) for name in OPTAX_CASES},
        "models": {f"{cls.__module__}:{cls.__name__}": list_fields(cls) for cls in find_models()},
    }
    (folder / "paths.json").write_text(json.dumps(paths, indent=1, sort_keys=True) + "\n", "utf-8")

    trees = build_trees(key=1)
    np.savez(folder / "leaves.npz", *jax.tree.leaves(trees))
    (folder / "m_fac.msgpack").write_bytes(flax.serialization.to_bytes(trees["m_fac"]))
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "orbax", trees)
    (folder / "orbax/commit_success.txt").write_bytes(b"")  # it names this machine's folder


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
