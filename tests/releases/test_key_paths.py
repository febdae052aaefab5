"""Flax and Orbax find the arrays of released states and models, which they know by the names of fields."""

import functools
import json
import pkgutil
import re
from pathlib import Path

import flax.serialization
import jax
import numpy as np
import optax
import orbax.checkpoint
import pytest
from flax import nnx
from releases.stored_key_paths import build_trees, list_fields, list_state_paths

import fallline as fl
from fallline._stored.field_names import current_name
from fallline._stored.places import find_current_place

pytestmark = pytest.mark.slow

FILES = Path(__file__).resolve().parent / "files"
BEFORE_RENAMING = "fa6809c"
RELEASES = (BEFORE_RENAMING, "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3")


@pytest.mark.parametrize("release", RELEASES)
def test_states_and_models_keep_their_key_paths(release):
    stored = json.loads((FILES / f"{release}_key_paths/paths.json").read_text("utf-8"))
    for name, paths in stored["states"].items():
        if release == BEFORE_RENAMING and name == "m-fac":
            paths = [re.sub("lam$", "default_damping", path.replace("alive", "mask")) for path in paths]
        assert list_state_paths(name) == paths, name
    for place, fields in stored["models"].items():
        cls = pkgutil.resolve_name(":".join(find_current_place(*place.split(":"))))
        if release == BEFORE_RENAMING:
            fields = [current_name(cls, field) for field in fields]
        assert list_fields(cls) == fields, place


@pytest.mark.parametrize("release", RELEASES)
def test_flax_and_orbax_restore_released_files(release):
    folder = FILES / f"{release}_key_paths"
    like = build_trees(key=0)
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        trees = fl.compat.restore(functools.partial(checkpointer.restore, folder / "orbax"), like)
    content = (folder / "m_fac.msgpack").read_bytes()
    state = fl.compat.restore(lambda like: flax.serialization.from_bytes(like, content), like["m_fac"])

    for restored in (trees, trees | {"m_fac": state}):
        assert jax.tree.structure(restored) == jax.tree.structure(like)
        with np.load(folder / "leaves.npz") as stored:
            for leaf, expected in zip(jax.tree.leaves(restored), stored.values(), strict=True):
                np.testing.assert_array_equal(leaf, expected)


@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.parametrize("as_tree", [lambda state: state, nnx.to_pure_dict], ids=["state", "dictionary"])
def test_the_state_of_an_nnx_optimizer_is_restored_from_its_old_names(as_tree, is_sparse, tmp_path):
    def build_optimizer(seed):
        model = nnx.Linear(2, 1, rngs=nnx.Rngs(seed))
        optimizer = nnx.Optimizer(model, fl.descent.m_fac(0.01, m=2, sparse=is_sparse), wrt=nnx.Param)
        if seed:
            optimizer.update(model, nnx.grad(lambda model: model(np.ones(2)).sum())(model))
        return nnx.state(optimizer)

    trained = build_optimizer(1)
    old_names = {"default_damping": "lam", "mask": "alive"}
    stored = nnx.from_flat_state(
        {tuple(old_names.get(key, key) for key in path): variable for path, variable in nnx.to_flat_state(trained)}
    )
    own = {"mask": np.ones(2)}  # A key of the user's keeps its name.
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "old", [as_tree(stored), own])
        checkpointer.wait_until_finished()
        read = functools.partial(checkpointer.restore, tmp_path / "old")
        restored = fl.compat.restore(read, [as_tree(build_optimizer(0)), own])
    jax.tree.map(np.testing.assert_array_equal, restored, [as_tree(trained), own])


@pytest.mark.parametrize("release", [BEFORE_RENAMING, "55a992f"])
@pytest.mark.parametrize("convert", [dict, jax.device_get])
def test_a_partial_restore_finds_renamed_fields(release, convert):
    def read(like):
        arguments = orbax.checkpoint.checkpoint_utils.construct_restore_args(like)
        partial = orbax.checkpoint.args.PyTreeRestore(like, arguments, partial_restore=True)
        return convert(orbax.checkpoint.PyTreeCheckpointer().restore(FILES / f"{release}_key_paths/orbax", partial))

    like = build_trees(key=0)["m_fac"]
    content = (FILES / f"{release}_key_paths/m_fac.msgpack").read_bytes()
    expected = fl.compat.restore(lambda like: flax.serialization.from_bytes(like, content), like)
    assert optax.tree.get(expected, "default_damping") != optax.tree.get(like, "default_damping")
    jax.tree.map(np.testing.assert_array_equal, fl.compat.restore(read, {"m_fac": like})["m_fac"], expected)
