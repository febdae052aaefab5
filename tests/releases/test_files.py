"""Files that the releases wrote open whole, and their runs continue."""

import functools
import json
import shutil
import warnings
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from releases import stored_runs
from releases.stored_runs import DEFAULT_SOLVER, DEFAULT_SOLVER_IN_FLOAT64, ROWS, RUNS, SINCE_FA6809C, STORED_STEPS, X0

import fallline as fl
from fallline.cli import main

FILES = Path(__file__).parent / "files"
RELEASES = {
    "1e5e96e": 1,
    "7e26f2f": 2,
    "7c39463": 3,
    "7a1f4e5": 3,
    "52d5664": 3,
    "fa6809c": 3,
    "0a47f28": 3,
    "55a992f": 3,
    "8809dd3": 3,
    "03efb92": 3,
    "398cef3": 3,
}
NEWEST_BY_FORMAT = {file_format: release for release, file_format in RELEASES.items()}
PAPERS_RUNS = RUNS | SINCE_FA6809C
ALL_RUNS = PAPERS_RUNS | DEFAULT_SOLVER | DEFAULT_SOLVER_IN_FLOAT64 | stored_runs.SINCE_0A47F28
STORED = [(release, name) for name in ALL_RUNS for release in RELEASES if (FILES / release / name).exists()]
BEFORE_0_9 = list(RELEASES)[: list(RELEASES).index("03efb92")]  # The default solver has changed since.
CHANGED = [(release, name) for release, name in STORED if release in BEFORE_0_9 and name not in PAPERS_RUNS]


def copy(release, name, tmp_path):
    return shutil.copytree(FILES / release / name, tmp_path / name)


def resume(folder, **call):
    """The solution, and the warnings about its checkpoint."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        found = fl.minimize(**call, checkpoint=folder)
    return found, " ".join(str(w.message) for w in said if str(w.message).startswith("checkpoint"))


@pytest.fixture(scope="module")
def run_unbroken(tmp_path_factory):
    """Return a call and its solution by name. All releases share them, and so their compiled code."""

    @functools.lru_cache(maxsize=1)
    def run(name):
        call = ALL_RUNS[name]() | {"steps": 12 if name in PAPERS_RUNS else 1000}
        return call, fl.minimize(**call, checkpoint=tmp_path_factory.mktemp("unbroken"))

    return run


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), [run for run in STORED if run not in CHANGED])
def test_a_resumed_run_agrees_with_an_unbroken_one(release, name, tmp_path, run_unbroken):
    call, unbroken = run_unbroken(name)
    folder = copy(release, name, tmp_path)
    stored = fl.read_checkpoint(folder)
    resumed, said = resume(folder, **call)
    assert "cannot prove" in said or release != "1e5e96e"
    assert "has changed" not in said
    assert resumed.status.ending is unbroken.status.ending
    for one, other in zip(jax.tree.leaves(resumed.x), jax.tree.leaves(unbroken.x), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-3, atol=1e-4)
    for column, rows in stored.history.items():
        # The default solver repeats its last stored step, and so the rows at both ends of it, with its own rounding.
        copied = len(rows) if name in PAPERS_RUNS else len(rows) - 2
        np.testing.assert_array_equal(resumed.history[column][:copied], rows[:copied])
        np.testing.assert_allclose(resumed.history[column][: len(rows)], rows, rtol=1e-4, atol=1e-6)
    assert fl.read_checkpoint(folder).seconds >= stored.seconds > 0
    if name in PAPERS_RUNS:  # the default solver's steps are not fixed by a paper
        assert "other steps" not in said
        assert resumed.calls.as_dict() == unbroken.calls.as_dict() and str(resumed.status) == str(unbroken.status)
        np.testing.assert_allclose(resumed.history["value"], unbroken.history["value"], rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), CHANGED)
def test_an_earlier_default_solver_is_followed_by_a_new_run_from_its_point(release, name, tmp_path, run_unbroken):
    call, unbroken = run_unbroken(name)
    folder = copy(release, name, tmp_path)
    stored = fl.read_checkpoint(folder)
    contents = stored.path.read_bytes()

    restarted, said = resume(folder, **call)
    assert "has changed" in said
    assert (folder / "before-default-solver-4" / stored.path.name).read_bytes() == contents
    if name != "interior_point":  # It moves its start off the bounds, and its plan has led to another minimum.
        assert restarted.history["value"][0] == pytest.approx(stored.history["value"][-1], rel=1e-4, abs=1e-9)
        np.testing.assert_allclose(restarted.x, unbroken.x, rtol=1e-3, atol=1e-4)
    assert restarted.success and restarted.certificate.is_minimum

    resumed, said = resume(folder, **call)
    assert not said and resumed.steps == restarted.steps
    np.testing.assert_array_equal(resumed.x, restarted.x)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["7e26f2f", "7c39463", "8809dd3", "398cef3"])
@pytest.mark.parametrize(("name", "part"), [("adam", "solver"), ("trust_region", "problem")])
def test_the_default_solver_leaves_the_files_of_another_run_alone(release, name, part, tmp_path):
    folder = copy(release, name, tmp_path)
    files = sorted(folder.iterdir())
    with pytest.raises(fl.InputError, match=f"its {part} is different"):
        fl.minimize(lambda x: 2 * stored_runs.valley(x), X0, checkpoint=folder)
    assert sorted(folder.iterdir()) == files


@pytest.mark.slow
@pytest.mark.parametrize("release", NEWEST_BY_FORMAT.values())
@pytest.mark.parametrize(
    ("change", "part"),
    [
        ({"args": (ROWS * np.float32(1.01),)}, "problem"),
        ({"problem": lambda x, rows: stored_runs.loss(x, rows) + 0.1 * ((x - X0) ** 2).sum()}, "problem"),
        ({"x0": X0 + np.float32(0.01)}, "start"),
        ({"x0": X0.astype(jax.numpy.bfloat16)}, "start"),
        ({"solver": stored_runs.adam(0.06)}, "solver"),
        ({"solver": fl.optimizer(optax.sgd, learning_rate=0.05)}, "solver"),
        ({"stop": fl.gradient_norm(1e-3)}, "stop"),
        ({"every": 2}, "every"),
        ({"record": ("value",)}, "record"),
    ],
)
def test_what_can_be_shown_to_be_another_run_is_refused(release, change, part, tmp_path):
    with pytest.raises(fl.InputError, match=f"its {part} is different"):
        fl.minimize(**RUNS["adam"]() | change, steps=12, checkpoint=copy(release, "adam", tmp_path))


@pytest.mark.parametrize("release", RELEASES)
def test_another_key_is_refused(release, tmp_path):
    with pytest.raises(fl.InputError, match="its key is different"):
        fl.minimize(**RUNS["minibatch"]() | {"key": 2}, steps=12, checkpoint=copy(release, "minibatch", tmp_path))


@pytest.mark.parametrize("release", RELEASES)
def test_a_checkpoint_is_read_without_its_problem(release):
    saved = fl.read_checkpoint(FILES / release / "tree")
    run = fl.minimize(**RUNS["tree"](), steps=STORED_STEPS)
    assert (saved.format, saved.steps, saved.calls.as_dict()) == (RELEASES[release], 6, {"gradient": 7})
    assert saved.x.keys() == run.x.keys()
    for name, array in run.x.items():
        np.testing.assert_allclose(saved.x[name], array, rtol=1e-5)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), saved.history, run.history)


@pytest.mark.known_answer
@pytest.mark.parametrize(
    "release",
    ["7e26f2f", "7c39463", "7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"],
)
def test_a_saved_solution_opens_whole(release):
    found = fl.load(FILES / release / "fit.solution")
    x, (squares,), *_ = np.linalg.lstsq(ROWS.astype(float), stored_runs.LABELS)
    errors = np.sqrt(np.diag(np.linalg.inv(ROWS.T @ ROWS)) * squares / (12 - 4))
    np.testing.assert_allclose(found.x, x, atol=1e-5)
    np.testing.assert_allclose(found.uncertainty.standard_errors, errors, rtol=1e-4)
    assert found.status.converged and found.certificate.is_minimum and found.calls.gradient > 0
    assert found.history["value"][-1] == found.value and "converged" in str(found)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:checkpoint. continuing")
@pytest.mark.parametrize("release", RELEASES)
def test_the_command_line_certifies_and_resumes_a_run(release, tmp_path, monkeypatch, capsys):
    folder = copy(release, "command", tmp_path).resolve()
    for file in folder.rglob("*.json"):
        file.write_text(file.read_text("utf-8").replace(stored_runs.FOLDER, str(folder)))
    monkeypatch.chdir(folder)
    assert main(["certify", "report", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["verdict"] == "not stationary"
    assert main(["resume", "kept", "--steps", "20", "--quiet"]) == 5
    assert main([*stored_runs.SOLVE, "--steps", "20", "--out", "unbroken"]) == 5
    tables = [np.loadtxt(f"{name}/history.csv", delimiter=",", skiprows=1) for name in ("report", "unbroken")]
    np.testing.assert_allclose(*tables, rtol=1e-10)
