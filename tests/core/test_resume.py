"""A run continues after a change of JAX, of fallline or of its solver; another run is still refused."""

import dataclasses
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.algorithms.solver import ONE_GRADIENT_CALL, evaluate
from fallline.core.checkpoints._identity import has_replaced_array, summarize_arrays
from fallline.core.checkpoints.array_file import read_arrays, write_arrays

ROWS = np.sin(np.arange(3000.0) ** 1.5).reshape(1000, 3).astype(np.float32)
X0 = np.array([0.3, -0.2, 0.5], np.float32)


def loss(x, rows):
    return jnp.mean((rows @ x - 1) ** 2) + jnp.sum(jnp.cos(x))


def adam(rate=0.05, **options):
    return fl.optimizer(optax.adam, learning_rate=rate, **options)


def run(folder, steps, **changes):
    call = {"problem": loss, "x0": X0, "solver": adam(), "args": (ROWS,), "stop": None} | changes
    return fl.minimize(**call, steps=steps, checkpoint=folder)


def from_other_software(folder, edit=lambda about: None):
    """Make the checkpoint one of other versions, which traced every program differently."""
    file = fl.Checkpoint(folder).files()[-1]
    arrays, about = read_arrays(file)
    about |= {"problem": "other", "solver": "other", "software": dict.fromkeys(about["software"], "other")}
    edit(about)
    write_arrays(file, _ByPath(arrays), about)


@jax.tree_util.register_pytree_with_keys_class
class _ByPath(dict):
    """Arrays whose keys are their whole paths."""

    def tree_flatten_with_keys(self):
        return list(self.items()), None

    @classmethod
    def tree_unflatten(cls, *_):
        raise NotImplementedError


@pytest.mark.slow
def test_newest_jax_continues_a_loss_with_a_loop_from_its_checkpoint(tmp_path):
    def looped(x):
        return jnp.sum((jax.lax.fori_loop(0, 3, lambda _, total: total + x, x) - 1) ** 2)

    for steps in (3, 6):
        assert fl.minimize(looped, jnp.ones(2), adam(0.1), steps=steps, checkpoint=tmp_path).steps == steps


@pytest.mark.known_answer
def test_other_software_continues_the_run_without_a_warning(tmp_path):
    run(tmp_path, 10)
    from_other_software(tmp_path)
    resumed = run(tmp_path, 20)
    unbroken = run(None, 20)
    np.testing.assert_array_equal(resumed.x, unbroken.x)
    np.testing.assert_array_equal(resumed.history["value"], unbroken.history["value"])
    assert resumed.calls.as_dict() == unbroken.calls.as_dict()


def late(boundary):
    return adam(optax.piecewise_constant_schedule(0.05, {boundary: 0.5}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "part"),
    [
        ({}, {"args": (np.where(np.arange(3000).reshape(-1, 3) == 7, ROWS + 0.01, ROWS),)}, "problem"),
        ({}, {"args": (ROWS[:-50],)}, "problem"),
        ({}, {"problem": lambda x, rows: loss(x, rows) + 0.1 * jnp.sum((x - X0) ** 2)}, "problem"),
        ({}, {"x0": X0 + np.float32(1e-3)}, "start"),
        ({}, {"solver": adam(0.05001)}, "solver"),
        ({}, {"solver": adam(eps=1e-7)}, "solver"),
        ({}, {"solver": fl.optimizer(optax.adamax, learning_rate=0.05)}, "solver"),
        ({"solver": late(100)}, {"solver": late(200)}, "solver"),
        ({"solver": fl.optimizer(optax.adam(0.05))}, {"solver": fl.optimizer(optax.adam(0.05, b2=0.99))}, "solver"),
        ({"solver": adam(lambda t: 0.1 / (1 + t))}, {"solver": adam(lambda t: 0.1 / (2 + t))}, "solver"),
        ({}, {"stop": fl.gradient_norm(1e-3)}, "stop"),
    ],
)
def test_other_software_refuses_another_run(before, after, part, tmp_path):
    run(tmp_path, 10, **before)
    from_other_software(tmp_path)
    with pytest.raises(fl.InputError, match=f"its {part} is different"):
        run(tmp_path, 20, **after)


def test_a_default_may_change_between_versions_but_a_chosen_value_may_not(tmp_path):
    def perturbed(**options):
        return {"solver": fl.descent.perturbed_gradient_descent(0.1, **options), "key": 0}

    def other_default(about):
        assert ".patience" in about["defaults"]
        about["settings"][".patience"] = "7.0"

    run(tmp_path, 10, **perturbed())
    from_other_software(tmp_path, other_default)
    with pytest.raises(fl.InputError, match="its solver is different"):
        run(tmp_path, 20, **perturbed(patience=9))
    assert run(tmp_path, 20, **perturbed()).steps == 20


class Plain(fl.State):
    velocity: Any


class Counting(Plain):
    moves: Any


class Wrapped(fl.State):
    inner: Any


class Velocity(eqx.Module):
    velocity: Any


class HeavyBall(fl.Solver):
    """Its subclasses are later versions of it."""

    rate: float = 0.1
    name = "HeavyBall"

    def pack(self, fields, calls, velocity, before):
        return Plain(**fields, calls=calls, velocity=velocity)

    def velocity(self, state):
        return state.velocity

    def init(self, problem, x, *, key):
        return self.pack(evaluate(problem, x), ONE_GRADIENT_CALL, jnp.zeros_like(x), None)

    def step(self, problem, state, *, key):
        velocity = 0.5 * self.velocity(state) - self.rate * state.gradient
        return self.pack(evaluate(problem, state.x + velocity), state.calls + ONE_GRADIENT_CALL, velocity, state)


class WithCounter(HeavyBall):
    def pack(self, fields, calls, velocity, before):
        return Counting(**fields, calls=calls, velocity=velocity, moves=0 if before is None else before.moves + 1)


class Nested(HeavyBall):
    def pack(self, fields, calls, velocity, before):
        return Wrapped(**fields, calls=calls, inner=Velocity(velocity))

    def velocity(self, state):
        return state.inner.velocity


class WithoutMomentum(HeavyBall):
    def velocity(self, state):
        return 0 * state.velocity


def test_a_field_that_the_state_gained_is_initialized_with_a_warning(tmp_path):
    run(tmp_path, 10, solver=HeavyBall())
    with pytest.warns(UserWarning, match="lacks the solver's moves, initialized anew"):
        resumed = run(tmp_path, 15, solver=WithCounter())
    assert resumed.state.moves == 5
    np.testing.assert_allclose(resumed.x, run(None, 15, solver=HeavyBall()).x, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(WithCounter, HeavyBall), (HeavyBall, Nested)])
def test_a_field_that_was_dropped_or_moved_loses_nothing(before, after, tmp_path):
    run(tmp_path, 10, solver=before())
    np.testing.assert_allclose(run(tmp_path, 15, solver=after()).x, run(None, 15, solver=after()).x, rtol=1e-6)


def test_a_solver_with_other_steps_continues_with_a_warning_unless_its_settings_differ(tmp_path):
    stored = run(tmp_path, 10, solver=HeavyBall())
    with pytest.raises(fl.InputError, match="its solver is different"):
        run(tmp_path, 11, solver=WithoutMomentum(0.2))
    with pytest.warns(UserWarning, match="HeavyBall now takes other steps"):
        resumed = run(tmp_path, 11, solver=WithoutMomentum())
    np.testing.assert_allclose(resumed.x, stored.x - 0.1 * stored.state.gradient, rtol=1e-6)


def test_summaries_of_arrays_ignore_rounding_and_order_but_not_a_permutation():
    def differ(old, new):
        return has_replaced_array(summarize_arrays(old), summarize_arrays(new))

    assert not differ([ROWS, X0], [X0, np.nextafter(ROWS, 2), np.ones(3)])
    assert differ([ROWS], [ROWS[::-1]])


def test_read_checkpoint_gives_the_point_and_the_history(tmp_path):
    start = {"a'b": [X0, {3: X0[:2]}], "net": Velocity(X0)}
    found = run(tmp_path, 7, problem=lambda p, _: sum(jnp.sum(a**2) for a in jax.tree.leaves(p)), x0=start, every=2)
    for place in (tmp_path, str(tmp_path), fl.Checkpoint(tmp_path), fl.Checkpoint(tmp_path).files()[-1]):
        saved = fl.read_checkpoint(place)
        expected = {**found.x, "net": dataclasses.asdict(found.x["net"])}
        jax.tree.map(np.testing.assert_array_equal, (saved.x, saved.history), (expected, found.history))
        assert saved.steps == 7 and saved.calls.as_dict() == found.calls.as_dict()


def test_read_checkpoint_names_what_is_no_checkpoint(tmp_path):
    with pytest.raises(fl.CheckpointError, match="no checkpoint in this folder"):
        fl.read_checkpoint(tmp_path)
    with pytest.raises(fl.CheckpointError, match="cannot be read"):
        fl.read_checkpoint(tmp_path / "missing")
    with pytest.raises(fl.InputError, match="^path"):
        fl.read_checkpoint(3)
    fl.save(tmp_path / "solution", run(None, 1))
    with pytest.raises(fl.CheckpointError, match="saved solution"):
        fl.read_checkpoint(tmp_path / "solution")
