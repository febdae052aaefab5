"""An upgrade changes the bytecode of the functions among a call's arguments. The same run resumes, and no other."""

import runpy
import shutil
from pathlib import Path

import jax.numpy as jnp
import optax
import pytest
from releases import stored_federations

import fallline as fl
from fallline.core.checkpoints import _identity
from fallline.core.tracing import fingerprint

FILES = Path(__file__).parent / "files"


@pytest.fixture
def upgrade(monkeypatch):
    """A function after whose call the versions and the hashes of all bytecode differ."""
    list_parts = fingerprint._list_python_parts

    def list_other_parts(value):
        return (*list_parts(value), "next") if hasattr(value, "co_code") else list_parts(value)

    def upgrade():
        monkeypatch.setattr(fingerprint, "_list_python_parts", list_other_parts)
        monkeypatch.setattr(_identity, "describe_software", lambda: {"python": "next"})

    return upgrade


def define(file, source):
    file.write_text(source)
    return runpy.run_path(str(file))["function"]


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ("function = lambda x: x + 1", "\n\nfunction = lambda x: x + 1", True),
        ("def function(x):\n    return [a for a in x]", "def function(x):\n    return [a for a in x]", True),
        ("from optax import adam as function", "from optax import adam as function", True),
        ("from optax import adam as function", "from optax import adamax as function", False),
        ("function = lambda x: x + 1", "function = lambda x: x + 2", False),
        ("a = 1\nfunction = lambda x: x + a", "a = 2\nfunction = lambda x: x + a", False),
        ("function = [lambda: 1, lambda: 2][0]", "function = [lambda: 1, lambda: 2][1]", False),
        ("function = eval('lambda: 1')", "function = eval('lambda: 2')", False),
    ],
)
def test_a_function_is_recognized_after_an_upgrade(before, after, is_same, upgrade, tmp_path):
    stored = _identity.identify_arguments({"loss": define(tmp_path / "before.py", before)})
    upgrade()
    current = _identity.identify_arguments({"loss": define(tmp_path / "after.py", after)})
    assert stored["arguments"] != current["arguments"]
    assert (_identity.find_argument_mismatch(stored, current, tmp_path) is None) == is_same


def test_a_file_that_was_edited_after_its_import_does_not_identify_its_function(upgrade, tmp_path):
    function = define(tmp_path / "before.py", "function = lambda x: x + 1")
    (tmp_path / "before.py").write_text("function = lambda x: x + 2")
    stored = _identity.identify_arguments({"loss": function})
    upgrade()
    current = _identity.identify_arguments({"loss": define(tmp_path / "after.py", "function = lambda x: x + 2")})
    assert _identity.find_argument_mismatch(stored, current, tmp_path) is not None


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"optimizer": optax.adam}, {"local_steps": 3}, {"step_size": 0.2}])
def test_a_run_of_a_release_refuses_another_method(change, tmp_path):
    folder = shutil.copytree(FILES / "398cef3_federations" / "module", tmp_path / "run")
    method = fl.federated.fed_avg(**{"step_size": 0.1, "local_steps": 2} | change)
    with pytest.raises(fl.InputError, match="its method is different"):
        stored_federations.train_module(method, rounds=6, checkpoint=folder)


@pytest.mark.slow
def test_a_race_keeps_its_runs_after_an_upgrade(upgrade, tmp_path):
    def race(factory):
        solvers = {"solver": fl.optimizer(factory, learning_rate=0.1)}
        return fl.race(lambda x: jnp.sum(x**2), jnp.ones(2), solvers, cost=4, checkpoint=tmp_path)

    first = race(optax.sgd)
    upgrade()
    assert race(optax.sgd).table()[0].value == first.table()[0].value
    with pytest.raises(fl.InputError, match="its solver 'solver' is different"):
        race(optax.adam)
