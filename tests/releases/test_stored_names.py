"""A run continues from its files after fields were renamed by rows of `STORED_FIELDS`."""

import dataclasses
from typing import NamedTuple
from unittest import mock

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline._stored.field_names import printable_as_stored, stored_paths
from fallline._stored.renamed import STORED_FIELDS
from fallline.core.algorithms.solver import Solver, State
from fallline.core.checkpoints import run_identity
from fallline.core.running._host_loop import run_host_loop
from fallline.core.running._job import accepts_run_options


@pytest.fixture(autouse=True)
def restore_the_table():
    with mock.patch.dict(STORED_FIELDS):
        yield


def define(kind, name, fields, renames, bases=()):
    """Define a class of the library, as a release has it or as it is after the `renames`."""
    names = [renames.get(field, field) for field in fields]
    if kind == "named tuple":
        cls = NamedTuple(name, [(field, object) for field in names])
    elif kind == "module":
        bases = bases or (eqx.Module,)
        cls = type(bases[0])(name, bases, {"__annotations__": dict.fromkeys(names, object), "__module__": "fallline.x"})
    else:
        cls = dataclasses.make_dataclass(name, names)
        if kind == "dataclass":
            jax.tree_util.register_dataclass(cls)
    cls.__module__ = "fallline.core.algorithms.solver"
    STORED_FIELDS[f"core.algorithms.solver:{name}"] = renames
    return cls


def make_momentum_solver(*, is_renamed, rate=0.25):
    state_renames = {"v": "velocity", "size": "speed"} if is_renamed else {}
    state_class = define("module", "MomentumState", ["v", "size"], state_renames, (State,))
    settings_class = define("module", "Settings", ["eta"], {"eta": "step_size"} if is_renamed else {}, (Solver,))
    velocity_name = state_renames.get("v", "v")

    class Momentum(settings_class):
        def init(self, problem, x, *, key):
            return state_class(x, fl.Calls(gradient=0), jnp.zeros_like(x), jnp.float32(0))

        def step(self, problem, state, *, key):
            (step_size,) = jax.tree.leaves(self)
            velocity = getattr(state, velocity_name) / 2 - step_size * jax.grad(problem.value)(state.x)
            return state_class(state.x + velocity, state.calls + fl.Calls(gradient=1), velocity, jnp.abs(velocity))

    return Momentum(rate)


def test_a_compiled_run_continues_and_knows_its_settings(tmp_path, monkeypatch):
    def run(solver, steps):
        return fl.minimize(jnp.square, 8.0, solver, steps=steps, checkpoint=tmp_path)

    run(make_momentum_solver(is_renamed=False), steps=1)
    monkeypatch.setattr(run_identity, "describe_software", lambda: {"fallline": "a later release"})
    with pytest.raises(fl.InputError, match="its solver is different"):
        run(make_momentum_solver(is_renamed=True, rate=0.125), steps=2)
    solution = run(make_momentum_solver(is_renamed=True), steps=2)
    assert solution.x == 0  # without the stored velocity it would be 2
    assert ".state.v" in fl.read_checkpoint(tmp_path).arrays


@pytest.mark.parametrize("kind", ["module", "dataclass", "named tuple"])
@pytest.mark.parametrize("argument_kind", ["module", "plain dataclass"])
def test_a_host_loop_continues_and_knows_its_arguments(kind, argument_kind, tmp_path):
    def run(renames, factor, steps):
        state_class = define(kind, "Sum", ["here"], renames)
        visited = []

        @accepts_run_options
        def grow(settings, steps, **options):
            def advance(state, t):
                visited.append(t)
                return state_class(factor * jax.tree.leaves(state)[0])

            return run_host_loop("grow", state_class(np.ones(1)), advance, steps).state

        settings = define(argument_kind, "Settings", ["here", "other"], renames)(factor, 0)
        return jax.tree.leaves(grow(settings, steps, checkpoint=tmp_path)), visited

    run({}, factor=2, steps=2)
    with pytest.raises(fl.InputError, match="its settings is different"):
        run({"here": "total"}, factor=3, steps=3)
    assert run({"here": "total"}, factor=2, steps=3) == ([8], [3])


@pytest.mark.parametrize("kind", ["module", "dataclass", "named tuple"])
def test_a_name_changes_only_in_its_own_class(kind):
    def build(renames):
        inner = define(kind, "Inner", ["here"], renames)
        outer = define(kind, "Outer", ["current", "rest"], {})
        return outer(inner({"current": 1.0}), [None, inner("a text so long that the printed form needs more lines")])

    renamed = build({"here": "current"})
    assert stored_paths(renamed) == [".current.here['current']", ".rest[1].here"]
    assert eqx.tree_pformat(printable_as_stored(renamed)) == eqx.tree_pformat(build({}))
