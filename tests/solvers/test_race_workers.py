"""A race gives the same results from workers, and from a folder of checkpoints, as from one call."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import jax
import numpy as np
import optax
import pandas as pd
import pytest

import fallline as fl
from devices.models import F, X, Y, nn, torch
from fallline.core.checkpoints._folder_lock import lock_folder

pytestmark = pytest.mark.slow


def race_module(rates=(0.1,), cost=2, labels=Y, **options):
    def losses(model, batch):
        augmented = batch[0] + 0.1 * np.random.random()  # noqa: NPY002
        return F.cross_entropy(model(augmented), batch[1], reduction="none")

    def make_model(_):
        return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Linear(6, 3))

    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, labels), 32, shuffle=True)
    solvers = {f"sgd {index}": partial(torch.optim.SGD, lr=rate) for index, rate in enumerate(rates)}
    solvers["adam"] = fl.optimizer(optax.adam, learning_rate=0.01)
    metrics = {"loss": lambda model: losses(model, (X, Y)).mean()}
    return fl.race(fl.Stream(losses, loader), make_model, solvers, cost=cost, keys=(0, 1), metrics=metrics, **options)


def race_arrays(**options):
    problem = fl.FiniteSum(lambda x, rows: (rows @ x - 1) ** 2, X.double().numpy(), 16)
    solvers = {"adam": fl.optimizer(optax.adam, learning_rate=0.1), "sgd": partial(torch.optim.SGD, lr=0.1)}
    return fl.race(problem, np.zeros(8), solvers, cost=2, keys=(0, 1), metrics={"sum": np.sum}, **options)


def assert_same(result, expected):
    frames = [race.to_frame("curves").drop(columns="seconds") for race in (result, expected)]
    pd.testing.assert_frame_equal(*frames, check_exact=True)
    for name, runs in expected.solutions.items():
        for run, other in zip(runs, result.solutions[name], strict=True):
            assert (str(run.status), run.calls.as_dict()) == (str(other.status), other.calls.as_dict())
            points = [dict(x.state_dict()) if isinstance(x, nn.Module) else x for x in (run.x, other.x)]
            jax.tree.map(partial(np.testing.assert_array_equal, strict=True), *points)


@pytest.mark.optimized  # as the workers compile
@pytest.mark.parametrize("race", [race_module, pytest.param(race_arrays, marks=pytest.mark.extended)])
def test_results_do_not_depend_on_processes(race, x64):
    assert_same(race(workers=2), race())


def test_results_do_not_depend_on_threads():
    with ThreadPoolExecutor(2) as threads:
        assert_same(race_module(workers=threads.map), race_module())


def test_the_work_of_failing_workers_is_done_here(x64):
    def broken_map(function, items):
        raise OSError("the cluster is gone")

    with pytest.warns(UserWarning, match="the cluster is gone"):
        result = race_arrays(workers=broken_map)
    assert result.at(2)["sgd"].tolist() == race_arrays().at(2)["sgd"].tolist()


@pytest.mark.parametrize("race", [race_module, race_arrays])
def test_stored_runs_are_not_taken_again(race, tmp_path, x64):
    first = race(checkpoint=tmp_path)
    min(tmp_path.glob("*.race-run")).unlink()
    second = race(checkpoint=tmp_path)
    assert_same(second, first)
    assert (first.to_frame()["seconds"] == second.to_frame()["seconds"]).sum() == 3


def test_a_folder_takes_further_solvers_but_no_other_race(tmp_path):
    first = race_module(checkpoint=tmp_path)
    assert (
        race_module((0.1, 0.2), checkpoint=tmp_path).solutions["adam"][0].seconds == first.solutions["adam"][0].seconds
    )
    for options, part in (
        ({"rates": [0.3]}, "solver 'sgd 0'"),
        ({"cost": 3}, "cost"),
        ({"labels": Y.flip(0)}, "loader"),
    ):
        with pytest.raises(fl.InputError, match=f"its {part} is different"):
            race_module(checkpoint=tmp_path, **options)
    with lock_folder(tmp_path), pytest.raises(fl.InputError, match="no other run is using"):
        race_module(checkpoint=tmp_path)


@pytest.mark.parametrize("changed", [None, "data set", "x0", "initial metric mean"])
def test_a_folder_notices_other_files_and_other_settings_of_a_module(changed, tmp_path):
    class Rows(torch.utils.data.Dataset):
        def __len__(self):
            return len(Y)

        def __getitem__(self, row):
            return np.load(tmp_path / "train.npy")[row], Y[row]

    class Network(nn.Linear):
        def forward(self, x):
            return F.dropout(super().forward(x), self.rate, self.training)

    def count_calls(_):
        with (tmp_path / "log").open("a") as log:
            log.write(".")
            return log.tell()

    def race(rate):
        def make_model(_):
            model = Network(8, 3)
            model.rate = rate
            return model

        problem = fl.FiniteSum(lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]), Rows(), 8)
        metrics = {"mean": lambda _: np.load(tmp_path / "test.npy").mean(), "noisy": count_calls}
        return fl.race(problem, make_model, {"sgd": torch.optim.SGD}, cost=1, metrics=metrics, checkpoint=tmp_path)

    rows = X.numpy().copy()
    np.save(tmp_path / "train.npy", rows)
    np.save(tmp_path / "test.npy", rows)
    first = race(0.1)
    if changed is None:
        assert_same(race(0.1), first)
        return

    rows[-1] += 1
    if changed != "x0":
        np.save(tmp_path / ("train.npy" if changed == "data set" else "test.npy"), rows)
    with pytest.raises(fl.InputError, match=f"its {changed} is different"):
        race(0.2 if changed == "x0" else 0.1)


KILLED_RACE = """
import functools, os, sys
import torch
import fallline as fl

def accuracy(model):
    if os.environ.get("KILL") and len([name for name in os.listdir(sys.argv[1]) if name.endswith("run")]) == 2:
        os.kill(os.getpid(), 9)
    return (model(x).argmax(1) == y).float().mean()

x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
y = x.argmax(1)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 8, shuffle=True)
problem = fl.Stream(lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]), loader)
solvers = {"PSGD": functools.partial(fl.compat.torch.PSGD, lr=0.01), "Adam": torch.optim.Adam}
options = dict(cost=2, keys=(0, 1), metrics={"accuracy": accuracy})
resumed = fl.race(problem, lambda key: torch.nn.Linear(4, 4), solvers, checkpoint=sys.argv[1], **options)
plain = fl.race(problem, lambda key: torch.nn.Linear(4, 4), solvers, **options)
assert resumed.to_frame().drop(columns="seconds").equals(plain.to_frame().drop(columns="seconds"))
"""


@pytest.mark.extended
@pytest.mark.skipif(os.name != "posix", reason="it needs SIGKILL")
def test_finished_runs_survive_a_kill(tmp_path, child_environment):
    command = [sys.executable, "-c", KILLED_RACE, str(tmp_path)]
    assert subprocess.run(command, env=child_environment | {"KILL": "1"}, timeout=120).returncode == -9
    stored = {file: file.read_bytes() for file in tmp_path.glob("*.race-run")}
    subprocess.run(command, env=child_environment, timeout=120, check=True)
    assert len(stored) == 2 and all(file.read_bytes() == content for file, content in stored.items())
