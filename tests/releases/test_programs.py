"""Short programs as they were written for each release: the answers, and warnings that point at their lines."""

import contextlib
import copy
import dataclasses
import inspect
import json
import pickle
import subprocess
import sys
import types
import warnings
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.cli import main
from fallline.cli.target import choose_solver


@contextlib.contextmanager
def deprecated(*advice):
    """Every warning of the block is attributed to this file, and each `advice` is part of one."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DeprecationWarning)
        yield
    assert {(warning.category, warning.filename) for warning in caught} == {(DeprecationWarning, __file__)}
    said = "\n".join(str(warning.message) for warning in caught)
    assert [words for words in advice if words not in said] == [], said


def bowl(x):
    return 0.5 * jnp.sum(x**2)


def test_old_module_paths():
    with deprecated("use fallline.certification.certify", "fallline.descent.lie_groups", "fallline.distributed.codecs"):
        import fallline.front.certify
        from fallline.landscape.certify import escape
        from fallline.parts import lie_groups

        assert fallline.front.certify.certify is fl.certify
        assert escape is fl.escape
        assert lie_groups.Kronecker.__module__ == "fallline.descent.lie_groups"
        assert fl.parts.codecs.TopK is fl.distributed.TopK


def test_an_old_module_path_does_not_replace_the_function_of_its_name():
    function = fl.recovery.matrix_completion
    with deprecated("use fallline.recovery.low_rank.matrix_completion"):
        import fallline.recovery.matrix_completion
        from fallline.recovery.matrix_completion import observed
    assert observed is fl.recovery.observed
    assert fallline.recovery.matrix_completion is function
    assert inspect.isfunction(function)


def test_a_pickle_with_an_old_module_path():
    with deprecated("use fallline.distributed.codecs"):
        assert pickle.loads(b"cfallline.parts.codecs\nTopK\n.") is fl.distributed.TopK
    with deprecated("TrustRegionState"):
        assert issubclass(pickle.loads(b"cfallline.solvers.trust_region\nTrustRegionState\n."), fl.State)


def test_patching_through_an_old_path():
    from fallline.distributed import codecs

    with deprecated("use fallline.distributed.codecs"):
        old = fl.parts.codecs
        assert old.TopK is codecs.TopK
    old.TopK = None
    patched = codecs.TopK
    del old.TopK
    assert patched is None
    assert codecs.TopK is fl.distributed.TopK


@pytest.mark.slow
def test_a_script_sees_the_warning_and_import_loads_no_method():
    script = (
        "import sys, fallline as fl\n"
        "print([name for name in ('descent', 'recovery', 'landscape') if f'fallline.{name}' in sys.modules])\n"
        "from fallline.recovery.matrix_completion import observed\n"
        "print(type(fl.recovery.matrix_completion).__name__)\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["[]", "function"]
    assert "<string>:3: DeprecationWarning: the module fallline.recovery.matrix_completion" in done.stderr


@pytest.mark.slow
def test_a_method_at_the_top_level():
    with deprecated("fallline.diffgrad is deprecated; use fallline.descent.diffgrad"):
        update = fl.diffgrad(0.1)
    x = jnp.array([1.0])
    step, _ = update.update(x, update.init(x), x)
    np.testing.assert_allclose(step, -0.1 / (1 + np.exp(-1)), rtol=1e-4)


@pytest.mark.slow
def test_the_inner_loop_by_its_old_name():
    with deprecated("use fallline.core.running.loop.run"):
        from fallline.core.loop import minimize
    solution = minimize(bowl, jnp.ones(2), fl.optimizer(optax.sgd, learning_rate=0.5), steps=3)
    np.testing.assert_array_equal(solution.x, [0.125, 0.125])


def test_a_function_that_was_a_module():
    from fallline.landscape import deep_linear_width

    assert deep_linear_width.DeepLinear is fl.landscape.DeepLinear
    assert deep_linear_width.deep_linear_width is deep_linear_width
    assert fl.descent.target_surrogate.look is fl.descent.target_surrogate.evaluate_targets
    assert not hasattr(deep_linear_width, "zebra")


@pytest.mark.parametrize("function", [fl.descent.last_iterate, fl.descent.diffgrad, fl.recovery.robust_pca])
def test_adapted_functions_are_still_functions(function):
    original = inspect.unwrap(function)
    assert type(function) is types.FunctionType
    assert inspect.signature(function) == inspect.signature(original)
    assert (function.__name__, function.__doc__) == (original.__name__, original.__doc__)
    assert getattr(sys.modules[function.__module__], function.__name__) is function
    assert pickle.loads(pickle.dumps(function)) is copy.deepcopy(function) is function


def test_last_iterate_with_the_kind_first():
    with deprecated("last_iterate_schedule(learning_rate, steps, kind)", "last_iterate(learning_rate=...)"):
        schedule = fl.descent.last_iterate_schedule("constant", 0.6, 4)
        update = fl.descent.last_iterate("linear", eta=0.8, steps=4)
        solver = fl.optimizer(fl.descent.last_iterate, kind="linear", eta=0.8, steps=4)
        injected = optax.inject_hyperparams(fl.descent.last_iterate, static_args=("steps", "moment", "smoothness"))
        by_keyword = injected(kind="linear", eta=0.8, steps=4)
        by_position = injected("linear", 0.8, 4), injected("linear", eta=0.8, steps=4)
    x = jnp.ones(1)
    np.testing.assert_allclose(schedule(0), 0.3, rtol=1e-6)  # η / √T
    for transformation in (update, solver.transformation(), by_keyword, *by_position):
        np.testing.assert_allclose(transformation.update(x, transformation.init(x), x)[0], -0.4, rtol=1e-6)


def test_renamed_keywords():
    with deprecated("adadagrad(step_size=...)", "target_surrogate(step_size=...)", "TargetSurrogate.step_size"):
        assert fl.descent.target_surrogate(eta=0.25).eta == 0.25
        solver = fl.descent.adadagrad(learning_rate=0.25)
    assert eqx.tree_equal(solver, fl.descent.adadagrad(0.25))
    with pytest.raises(TypeError, match="both 'step_size' and its deprecated name 'eta'"):
        fl.descent.target_surrogate(eta=0.25, step_size=0.5)


def test_drivers_as_solver_factories():
    recovery = fl.recovery
    with deprecated("use fallline.recovery.trimmed_gradient()", "use fallline.recovery.subgradient()"):
        assert recovery.robust_pca() == recovery.trimmed_gradient()
        assert recovery.robust_pca(0.25, tolerance=1e-3) == recovery.trimmed_gradient(0.25, tolerance=1e-3)
        assert recovery.subgm_robust_recovery(0.4, 0.9) == recovery.subgradient(0.4, 0.9)
        assert recovery.subgm_robust_recovery(schedule="loss") == recovery.subgradient(schedule="loss")
    with pytest.raises(TypeError, match="rank"):
        recovery.robust_pca(np.ones((3, 3)))


@pytest.mark.slow
def test_counts_that_were_fields_of_states():
    inputs = jnp.eye(4)
    labels = jnp.arange(4.0)
    targets = fl.descent.TargetLoss(lambda x, a: a @ x, lambda z, y: 0.5 * (z - y) ** 2, (inputs, labels))
    components = fl.FiniteSum(lambda x, batch: 0.5 * (batch[0] @ x - batch[1]) ** 2, (inputs, labels))
    proximal = fl.descent.rapgrad_rapdual(components, mu=1.0, smoothness=1.0)
    with deprecated("use TargetState.calls.target_gradient", "use ProximalState.calls.component"):
        solver = fl.descent.target_surrogate(0.1)
        run = fl.minimize(targets, jnp.zeros(4), solver, steps=2, record=("target_gradients",))
        assert run.state.target_gradients == 3
        assert proximal.init(components, jnp.zeros(4), key=jax.random.key(0)).component_calls == 4
    np.testing.assert_array_equal(run.history["target_gradients"], [1, 2, 3])


def test_calls():
    with deprecated("Calls(gradient=...", "Calls.cost(prices=...)"):
        calls = fl.Calls(1, 2, 3)
        assert calls.cost(weights={"hvp": 2.0}) == 6.0
    assert dataclasses.replace(calls, value=5).as_dict() == {"gradient": 1, "value": 5, "hvp": 3}


def test_results_with_value_and_gradient_norm():
    rest = {"status": None, "steps": 1, "history": {}, "calls": fl.Calls()}
    with deprecated("Solution(measures=", "Progress(measures="):
        solution = fl.Solution(x=0.0, value=1.0, gradient_norm=2.0, **rest)
        assert fl.Solution(0.0, 1.0, 2.0, *rest.values()).measures == solution.measures
        changed = dataclasses.replace(solution, value=3.0)
        progress = fl.Progress(1, 10, 4.0, 5.0, 0.5, lambda: 6.0)
    assert changed.measures == {"value": 3.0, "gradient_norm": 2.0}
    assert (progress.value, progress.gradient_norm, progress.seconds, progress.point()) == (4.0, 5.0, 0.5, 6.0)


def test_a_solver_whose_state_declares_its_measures():
    with deprecated("declaring gradient, value, gradient_norm in a subclass of State"):

        class Ball(fl.State):
            velocity: jax.Array
            gradient: jax.Array
            value: jax.Array
            gradient_norm: jax.Array

    class HeavyBall(fl.Solver):
        step_size: float

        def init(self, problem, x, *, key):
            value, g = problem.value_and_gradient(x)
            return Ball(x, fl.Calls(gradient=1), 0 * x, g, value, jnp.linalg.norm(g))

        def step(self, problem, state, *, key):
            velocity = 0.5 * state.velocity - self.step_size * state.gradient
            value, g = problem.value_and_gradient(x := state.x + velocity)
            return Ball(x, state.calls + fl.Calls(gradient=1), velocity, g, value, jnp.linalg.norm(g))

    solution = fl.minimize(bowl, jnp.ones(1), HeavyBall(0.25), steps=2)
    np.testing.assert_array_equal(solution.history["value"], 0.5 * np.array([1, 0.75, 0.4375]) ** 2)
    with pytest.raises(TypeError, match="missing the argument 'velocity'"):
        Ball(0.0, fl.Calls())


def test_a_problem_with_of_arrays_of_one_argument():
    with deprecated("use of_arrays(x, rebuild)"):

        class Shifted(fl.Problem):
            center: jax.Array

            def value(self, x):
                return bowl(x - self.center)

            def of_arrays(self, rebuild):
                return Shifted(super().of_arrays(rebuild).center + 1)

        solution = fl.minimize(Shifted(jnp.ones(1)), jnp.zeros(1), fl.optimizer(optax.sgd, learning_rate=1.0))
    np.testing.assert_array_equal(solution.x, [2.0])


@pytest.mark.parametrize(
    ("name", "options"), [("coded_diffraction", (None, "amplitude", 2)), ("missing_entries", (None, 2, 0.2, 0.1))]
)
def test_the_seed_of_a_problem_by_position(name, options):
    make = getattr(fl.problems, name)
    with deprecated(f"{name}(..., seed=...)"), pytest.raises(fl.InputError, match="^seed"):
        make(*options, -1)
    with pytest.raises(fl.InputError, match="^noise"):
        make(*options, -1.0)


def test_a_removed_function():
    with deprecated("use jax.jacfwd"):
        from fallline.parts.linalg import dense
    np.testing.assert_array_equal(dense(jnp.cumsum, 2, jnp.float32), [[1, 0], [1, 1]])


def test_a_claim_with_a_measurement_of_its_control():
    from fallline.claims.claim import KINDS, Check, Claim, Scale, Verdict, run

    with deprecated("Claim(control={...}, differs=...)"):
        claim = Claim(
            *("name", "statement", "refuted by", KINDS[0], "source", "tolerance"),
            seeds=dict.fromkeys(Scale, 1),
            build=lambda scale: (2, []),
            measure=lambda instance, track: {"error": instance - 2},
            judge=lambda numbers: [Check("error", numbers["error"], "<=", 1)],
            control="no subtraction",
            measure_control=lambda instance, track: {"error": instance},
        )
    finding = run(claim)
    assert finding.verdict is Verdict.REPRODUCED
    assert (finding.measured, finding.control_measured) == ({"error": 0}, {"error": 2})


def test_solvers_and_options_of_the_command():
    with deprecated("use --with trimmed-gradient", "use --with subgradient", "target_surrogate(step_size=...)"):
        assert choose_solver("robust-pca", {"step_size": 0.25}, 0) == fl.recovery.trimmed_gradient(0.25)
        assert choose_solver("subgm_robust_recovery", {}, 0) == fl.recovery.subgradient()
        assert choose_solver("target-surrogate", {"eta": 0.25}, 0).step_size == 0.25


@pytest.mark.slow
def test_the_keys_of_show(capsys):
    assert main(["show", "diffgrad", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["kind"], shown["room"]) == ("transformation", "descent")
    assert "x ← x − α ξ m̂" in shown["update"]
    assert "regret O(√T)" in shown["guarantee"]
    assert "convex" in shown["assumptions"]
    assert shown["departures"].startswith("Departures: none")


@pytest.mark.slow
def test_a_checkpoint_is_loaded_by_its_header(tmp_path):
    checkpoint = fl.Checkpoint(tmp_path)
    checkpoint.save(3, {"x": np.arange(2.0)}, {"run": "a"})
    with deprecated("read_checkpoint"):
        assert checkpoint.load({"run": "a"})["['x']"].tolist() == [0, 1]
        with pytest.raises(fl.InputError, match="its run is different"):
            checkpoint.load({"run": "b"})


@pytest.mark.slow
def test_parts_of_the_loop_that_are_gone():
    from fallline.policy import Policy, PolicyProblem, point_mass, policy_gradient, rollout

    stored = fl.read_checkpoint(Path(__file__).parent / "files" / "1e5e96e" / "adam")
    with pytest.warns(DeprecationWarning, match="is deprecated; use "):
        from fallline.core import checkpoint, chunk

        digest = checkpoint.digest
        point = chunk.Point(1.0, 2.0)
        train = rollout.train
    assert digest(np.float32([0.3, -0.2, 0.5, 0.1])) == stored.about["start"] and point.norm == 2
    mass = point_mass()
    assert "no clear gain" in train(PolicyProblem(mass), Policy(mass), policy_gradient(), steps=0, key=0).status.cause


def test_renamed_keywords_give_the_same_results():
    gradient = jnp.ones(3)
    rows = np.random.default_rng(0).normal(size=(30, 3)).astype(np.float32)
    y = (rows @ np.float32([1, 2, 3])) ** 2
    with deprecated("sgld(key=...)", "recover(x0=...)", "Box(lower=...)", "Box.upper"):
        sampler = fl.inference.sgld(0.1, 1.0, seed=3)
        begun = fl.recovery.recover(rows, y, loss="truncated-amplitude", init=gradient, steps=0)
        assert fl.constrained.Box(low=-1.0, high=2.0).high == 2.0
    old, new = (a.init(gradient).key for a in (sampler, fl.inference.sgld(0.1, 1.0, key=3)))
    assert old == new
    np.testing.assert_array_equal(begun.x, gradient)


def test_old_keywords_pass_through_other_libraries():
    with deprecated("Box(lower=...)", "sgld(key=...)"):
        box = dataclasses.replace(fl.constrained.Box(0.0, 1.0), low=-1.0)
        injected = optax.inject_hyperparams(fl.inference.sgld, static_args=("seed",))
        updates = [injected(0.1, 1.0, seed=seed) for seed in (3, jax.random.key(3))]
    assert (box.lower, box.upper) == (-1.0, 1.0)
    x = jnp.ones(3)
    plain = fl.inference.sgld(0.1, 1.0, key=3)
    for update in updates:
        assert update.init(x).inner_state.key == plain.init(x).key


def test_a_box_is_two_bounds():
    with deprecated("adversarial(lower=..., upper=...)", "fzoos(lower=..., upper=...)"):
        robust = fl.networks.adversarial(lambda w, x: x @ w, 1.0, box=(0, 0.75))
        assert fl.federated.fzoos(box=(0, 1)).box == (0, 1)
    assert robust(jnp.array([1.0, -1.0]), jnp.full((1, 2), 0.5)) == pytest.approx(0.75)


def test_a_decorated_factory_has_the_settings_that_streamed_runs_stored():
    from fallline.core.checkpoints.run_identity import _walk_settings

    solver = fl.optimizer(fl.descent.last_iterate, learning_rate=0.5, steps=4)
    found = {s.path: s.text for s in _walk_settings(solver) if s.path.startswith(".factory") and s.text is not None}
    assert found == {".factory.adapter.name": "'last_iterate'", ".factory.adapter.renames.'eta'": "'learning_rate'"}
