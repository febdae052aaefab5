"""A checkpoint belongs to one run: other data, other losses and other runs are refused, and other files are kept."""

import concurrent.futures
import itertools
import os
import subprocess
import sys
import threading
import tracemalloc

import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
import scipy.optimize
from numpy.testing import assert_allclose

import fallline as fl
from fallline.core.checkpoints._folder_lock import lock_folder
from fallline.core.checkpoints.stream_identity import fits_no_batch

pytestmark = pytest.mark.filterwarnings("ignore:.*cannot tell its position")

INPUTS = np.random.default_rng(0).normal(size=(400, 2)).astype(np.float32)
ADAM = fl.optimizer(optax.adam, learning_rate=0.1)


def squared_errors(x, batch):
    return (batch[0] @ x - batch[1]) ** 2


def penalized(x, batch):
    """Another loss, with the same value at the start."""
    return squared_errors(x, batch) + 0.01 * jnp.sum(x**2)


def as_list(weights, seed):
    """The same rows for each seed, in other batches."""
    rows = np.random.default_rng(seed).permutation(INPUTS)
    return [(part, part @ np.float32(weights)) for part in np.split(rows, 8)]


def as_generator(weights, seed):
    """Other rows and other noise for each seed."""
    random = np.random.default_rng(seed)
    while True:
        rows = random.normal(size=(50, 2)).astype(np.float32)
        yield rows, rows @ np.float32(weights) + random.normal(0, 0.1, 50).astype(np.float32)


def train(folder, batches, loss=squared_errors, steps=200):
    return fl.minimize(fl.Stream(loss, batches), np.zeros(2, np.float32), ADAM, steps=steps, key=0, checkpoint=folder)


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.slow
@pytest.mark.parametrize("load", [as_list, as_generator])
def test_a_stream_resumes_when_shuffled_and_refuses_new_data_or_a_new_loss(load, tmp_path):
    first = train(tmp_path, load([1, 2], 0))
    stored = contents(tmp_path)
    for seed in (0, 1):
        for weights in ([5, -3], [2, 1]):
            with pytest.raises(fl.InputError, match="checkpoint.*its data set"):
                train(tmp_path, load(weights, seed))
        with pytest.raises(fl.InputError, match="checkpoint.*its loss is different"):
            train(tmp_path, load([1, 2], seed), penalized)
    assert contents(tmp_path) == stored

    np.testing.assert_array_equal(train(tmp_path, load([1, 2], 0)).x, first.x)
    for seed in range(1, 10):
        assert_allclose(train(tmp_path, load([1, 2], seed), steps=200 + seed).x, [1, 2], atol=0.05)


TABLE = np.c_[INPUTS, INPUTS @ [1, 2] + np.random.default_rng(1).normal(size=400)].astype(np.float32)


def augment(rows, seed):
    random = np.random.default_rng(seed)
    while True:
        batch = random.choice(rows, 50)
        yield batch[:, :2] + np.float32(random.normal(0, 0.01)), batch[:, 2]


def month_in_memory(month, seed):
    return augment(TABLE[month::2], seed)


def month_by_argument(month, seed):
    yield from augment(TABLE[month::2], seed)


def month_in_data_frame(month, seed):
    def batches(frame):
        yield from augment(frame[["a", "b", "y"]].to_numpy(), seed)

    return batches(pd.DataFrame(TABLE[month::2], columns=["a", "b", "y"]).assign(city="Oslo"))


class MonthInAttribute:
    def __init__(self, month, seed):
        self.rows, self.seed = TABLE[month::2], seed

    def __iter__(self):
        self.shard = np.random.default_rng(self.seed).choice(self.rows, 300)
        return augment(self.shard, self.seed)


def federate_on(folder, loader, steps=20):
    method = fl.federated.fed_avg(0.05)
    return fl.federated.train(squared_errors, np.zeros(2), [loader], method, rounds=steps, checkpoint=folder)


@pytest.mark.slow
@pytest.mark.parametrize("load", [month_in_memory, month_by_argument, MonthInAttribute])
@pytest.mark.parametrize("run", [train, federate_on])
def test_a_finished_run_tells_another_month_from_another_shuffle(run, load, tmp_path):
    first = run(tmp_path, load(0, seed=0))
    with pytest.raises(fl.InputError, match="its data set (is|may be) different"):
        run(tmp_path, load(1, seed=0))
    np.testing.assert_array_equal(run(tmp_path, load(0, seed=1)).x, first.x)


@pytest.mark.slow
@pytest.mark.parametrize("load", [month_in_memory, month_in_data_frame, MonthInAttribute])
def test_an_unfinished_run_refuses_another_month(load, tmp_path):
    train(tmp_path, load(0, seed=0), steps=50)
    with pytest.raises(fl.InputError, match="its data set is different"):
        train(tmp_path, load(1, seed=0))


@pytest.mark.slow
@pytest.mark.parametrize("run", [train, federate_on])
def test_a_finished_run_refuses_other_rows_of_the_same_distribution(run, tmp_path):
    run(tmp_path, as_generator([1, 2], 0))
    with pytest.raises(fl.InputError, match="its data set may be different"):
        run(tmp_path, as_generator([1, 2], 1))


@pytest.mark.slow
def test_a_run_whose_stream_has_ended_is_finished(tmp_path):
    train(tmp_path, itertools.islice(as_generator([1, 2], 0), 100))
    with pytest.raises(fl.InputError, match="its data set may be different"):
        train(tmp_path, itertools.islice(as_generator([1, 2], 1), 100))


@pytest.mark.slow
def test_a_list_with_one_other_batch_is_refused_after_one_step(tmp_path):
    train(tmp_path, as_list([1, 2], 0), steps=1)
    with pytest.raises(fl.InputError, match="its data set is different"):
        train(tmp_path, as_list([1, 2], 0)[:-1] + as_list([1, 2.1], 0)[-1:])


@pytest.mark.slow
@pytest.mark.parametrize("load", [as_list, as_generator])
def test_a_federation_on_loaders_refuses_new_data_or_a_new_loss(load, tmp_path):
    class Loader:
        def __init__(self, weights, seed):
            self.arguments = weights, seed

        def __iter__(self):
            return iter(load(*self.arguments))

    def federate(weights, seed, loss=squared_errors, rounds=40):
        loaders = [Loader(weights, seed + client) for client in range(2)]
        return fl.federated.train(loss, np.zeros(2, np.float32), loaders, rounds=rounds, checkpoint=tmp_path)

    first = federate([1, 2], 0)
    with pytest.raises(fl.InputError, match="its data set"):
        federate([1.5, 3], 0)
    with pytest.raises(fl.InputError, match="its loss is different"):
        federate([1, 2], 2, penalized)
    np.testing.assert_array_equal(federate([1, 2], 0).x, first.x)
    assert_allclose(federate([1, 2], 2, rounds=41).x, [1, 2], atol=0.05)


@pytest.mark.parametrize("num_records", [4, 10, 100])
def test_losses_of_one_distribution_are_hardly_ever_taken_for_new_data(num_records):
    draws = np.random.default_rng(0).lognormal(size=(2000, num_records + 13))
    assert sum(fits_no_batch(losses[:12], losses[13:], losses[12]) for losses in draws) <= 2


@pytest.mark.slow
def test_a_stream_takes_a_batch_of_two_megabytes():
    rows = np.random.default_rng(0).normal(size=(640, 784)).astype(np.float32)
    stream = fl.Stream(squared_errors, [(rows, rows[:, 0].copy())] * 20)
    sgd = fl.optimizer(optax.sgd, learning_rate=0.1)
    assert fl.minimize(stream, np.zeros(784, np.float32), sgd, steps=20, key=0).x[0] > 0.5


# ---- other files, and other runs


def rosenbrock(x):
    return scipy.optimize.rosen(np.asarray(x))


CALLS = {
    "compiled": lambda **options: fl.minimize(lambda x: (x - 1) ** 2, 0.0, ADAM, steps=5, **options),
    "default": lambda **options: fl.minimize(rosenbrock, np.zeros(2), **options),
    "starts": lambda **options: fl.minimize(rosenbrock, np.zeros(2), starts=2, **options),
    "black box": lambda **options: fl.blackbox.search(rosenbrock, np.zeros(2), 2, seconds=0.2, **options),
    "federated": lambda **options: fl.federated.train(
        squared_errors, np.zeros(2), as_list([1, 2], 0), fl.federated.fed_avg(0.1), rounds=2, **options
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
def test_a_folder_in_use_is_refused_and_the_files_of_the_user_are_kept(call, tmp_path):
    names = ["a.checkpoint", "b.checkpoint", "1.checkpoint", "c.checkpoint.part", "snapshot-000.checkpoint"]
    for name in names:
        (tmp_path / name).write_bytes(b"mine")
    with lock_folder(tmp_path), pytest.raises(fl.InputError, match="no other run is using"):
        CALLS[call](checkpoint=tmp_path)
    assert contents(tmp_path) == dict.fromkeys(names, b"mine")

    CALLS[call](checkpoint=fl.Checkpoint(tmp_path, seconds=0))
    assert fl.read_checkpoint(tmp_path).steps > 0
    assert all(contents(tmp_path)[name] == b"mine" for name in names)


def test_a_foreign_file_with_the_name_of_a_checkpoint_is_kept(tmp_path):
    checkpoint = fl.Checkpoint(tmp_path)
    checkpoint.path(1).write_bytes(b"mine")
    for step in (2, 3, 4):
        checkpoint.save(step, np.zeros(1), {})
    assert checkpoint.files() == [checkpoint.path(step) for step in (1, 3, 4)]


@pytest.mark.slow
def test_of_two_runs_at_once_the_second_is_refused(tmp_path):
    second = []

    def first_loss(x):
        if not second and isinstance(x, np.ndarray):
            second.append(pool.submit(CALLS["starts"], checkpoint=tmp_path))
            concurrent.futures.wait(second, timeout=30)
        return rosenbrock(x - 1)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        first = fl.minimize(first_loss, np.zeros(2), checkpoint=tmp_path)
    assert "no other run is using" in str(second[0].exception())
    assert_allclose(fl.read_checkpoint(tmp_path).x, first.x)


HOLDER = """
import os, sys
from fallline.core.checkpoints._folder_lock import lock_folder
with lock_folder(sys.argv[1]):
    if not hasattr(os, "fork") or os.fork() == 0:
        print("locked", flush=True)
    sys.stdin.read()
    os._exit(0)
"""


@pytest.mark.slow
def test_a_killed_run_frees_its_folder_although_a_forked_child_lives_on(tmp_path):
    command = [sys.executable, "-c", HOLDER, os.fspath(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout.readline() == "locked\n"
        with pytest.raises(fl.InputError, match="no other run is using"):
            CALLS["default"](checkpoint=tmp_path)
        holder.kill()
        holder.wait()
        assert CALLS["default"](checkpoint=tmp_path).success


@pytest.mark.slow
def test_two_threads_that_save_to_one_path_leave_a_whole_file(tmp_path):
    result = fl.minimize(lambda x: ((x - 1) ** 2).sum(), np.zeros(300_000, np.float32), ADAM, steps=1)
    barrier = threading.Barrier(2)

    def save_often(_):
        barrier.wait()
        for _ in range(20):
            fl.save(tmp_path / "latest", result)
            np.testing.assert_array_equal(fl.load(tmp_path / "latest").x, result.x)

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        list(pool.map(save_often, range(2)))
    assert list(contents(tmp_path)) == ["latest"]


@pytest.mark.parametrize("read", [fl.load, fl.read_checkpoint])
def test_a_large_foreign_file_is_refused_by_its_first_line(read, tmp_path):
    with (tmp_path / "weights.bin").open("wb") as file:
        file.truncate(300_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(fl.CheckpointError, match="not a checkpoint"):
            read(tmp_path / "weights.bin")
        assert tracemalloc.get_traced_memory()[1] < 30e6
    finally:
        tracemalloc.stop()
