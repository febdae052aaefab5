"""Checkpoints: the file, and runs that go on from it."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import types
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.checkpoints import checkpoint
from fallline.core.checkpoints.checkpoint import read_arrays, restore_leaves, write_arrays
from fallline.core.running import pacing


def tree():
    return {
        "a": np.arange(6, dtype=np.float32).reshape(2, 3),
        "b": [jnp.array([1.5, -2.25], jnp.bfloat16), np.complex64(1 - 2j), np.bool_(True)],
        "c": jnp.zeros((0, 4), jnp.int32),
        "key": jax.random.key(7),
    }


# --- the file -------------------------------------------------------------------------------------


@pytest.mark.known_answer
def test_every_dtype_comes_back(tmp_path):
    write_arrays(tmp_path / "x", tree(), {"who": "me"})
    arrays, about = read_arrays(tmp_path / "x")
    assert about == {"who": "me"}
    back = restore_leaves(arrays, jax.tree.map(jnp.asarray, tree()))
    assert jax.tree.structure(back) == jax.tree.structure(tree())
    for a, b in zip(jax.tree.leaves(back), jax.tree.leaves(tree()), strict=True):
        assert a.dtype == b.dtype and a.shape == b.shape
    np.testing.assert_array_equal(back["a"], tree()["a"])
    assert back["b"][0].tolist() == [1.5, -2.25] and complex(back["b"][1]) == 1 - 2j and bool(back["b"][2])
    np.testing.assert_array_equal(jax.random.normal(back["key"], (3,)), jax.random.normal(jax.random.key(7), (3,)))


@pytest.mark.known_answer
def test_a_file_cut_short_or_altered_at_any_byte_is_refused(tmp_path):
    path = tmp_path / "x"
    write_arrays(path, {"a": np.arange(3.0)}, {})
    whole = path.read_bytes()
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(fl.CheckpointError, match="x: "):
            read_arrays(path)
        path.write_bytes(whole[:at])
        with pytest.raises(fl.CheckpointError):
            read_arrays(path)
    path.write_bytes(whole + b"\0")
    with pytest.raises(fl.CheckpointError):
        read_arrays(path)
    path.write_bytes(whole)
    np.testing.assert_array_equal(read_arrays(path)[0]["['a']"], np.arange(3.0))


def test_a_file_and_then_its_name_reach_the_disk(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append((os.fstat(file).st_ino, (tmp_path / "x").exists())))
    write_arrays(tmp_path / "x", tree(), {})
    assert synced == [((tmp_path / "x").stat().st_ino, False), (tmp_path.stat().st_ino, True)]


def test_other_shapes_are_refused(tmp_path):
    write_arrays(tmp_path / "x", {"a": np.zeros(3)}, {})
    arrays, _ = read_arrays(tmp_path / "x")
    for like in ({"a": np.zeros(4)}, {"a": np.zeros(3, np.float32)}, {"b": np.zeros(3)}):
        with pytest.raises(fl.InputError, match="checkpoint: got"):
            restore_leaves(arrays, like)


def in_the_way(path, what):
    """Something at `path` that is no file."""
    {"folder": Path.mkdir, "link": lambda path: path.symlink_to("nowhere"), "pipe": os.mkfifo}[what](path)


@pytest.mark.parametrize("what", ["folder", "link", "pipe"])
def test_what_is_no_file_is_neither_read_nor_written_through(what, tmp_path):
    in_the_way(tmp_path / "x", what)
    with pytest.raises(fl.CheckpointError, match="x: cannot be read"):
        read_arrays(tmp_path / "x")
    if what == "folder":
        with pytest.raises(OSError, match="x"):
            write_arrays(tmp_path / "x", tree(), {})
    else:
        write_arrays(tmp_path / "x", tree(), {"who": "me"})
        assert read_arrays(tmp_path / "x")[1] == {"who": "me"}
    assert [path.name for path in tmp_path.iterdir()] == ["x"]


# --- runs -----------------------------------------------------------------------------------------


def loss(x):
    return jnp.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


def minibatches():
    rng = np.random.default_rng(0)
    rows = (rng.normal(size=(40, 3)).astype(np.float32), rng.normal(size=40).astype(np.float32))
    return fl.FiniteSum(lambda x, batch: (batch[0] @ x - batch[1]) ** 2, rows, batch_size=8)


RUNS = {
    "adam": (loss, np.zeros(3, np.float32), fl.optimizer(optax.adam, learning_rate=0.01), {}),
    "every": (loss, np.zeros(3, np.float32), fl.optimizer(optax.adam, learning_rate=0.01), {"every": 7}),
    "lbfgs": (loss, np.zeros(3, np.float32), fl.optimizer(optax.lbfgs), {}),
    "noisy": (loss, np.zeros(3, np.float32), fl.optimizer(optax.noisy_sgd, learning_rate=1e-4, key=3), {}),
    "minibatch": (minibatches(), np.zeros(3, np.float32), fl.optimizer(optax.sgd, learning_rate=0.01), {"key": 1}),
    "perturbed": (loss, np.ones(3, np.float32), fl.descent.perturbed_gradient_descent(1e-3, patience=20), {"key": 1}),
}


def bits(solution):
    leaves = jax.tree.leaves((solution.x, solution.value, solution.gradient_norm, solution.history, solution.calls))
    return [(str(a.dtype), np.asarray(a).tobytes()) for a in leaves]


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_run_in_two_parts_is_the_unbroken_run(name, tmp_path, x32):
    problem, x0, solver, options = RUNS[name]
    whole = fl.minimize(problem, x0, solver, steps=100, stop=None, **options)
    fl.minimize(problem, x0, solver, steps=37, stop=None, checkpoint=tmp_path, **options)
    resumed = fl.minimize(problem, x0, solver, steps=100, stop=None, checkpoint=tmp_path, **options)
    assert bits(resumed) == bits(whole)
    assert str(resumed.status) == str(whole.status)
    again = fl.minimize(problem, x0, solver, steps=100, stop=None, checkpoint=tmp_path, **options)
    assert bits(again) == bits(whole)


def test_fewer_steps_than_were_taken_are_refused(tmp_path, x32):
    """The answer would be that of a longer run."""
    problem, x0, solver, _ = RUNS["adam"]
    fl.minimize(problem, x0, solver, steps=20, stop=None, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="^steps: got 19; expected at least 20"):
        fl.minimize(problem, x0, solver, steps=19, stop=None, checkpoint=tmp_path)


@pytest.mark.slow
def test_an_interrupted_run_goes_on(tmp_path, x32, monkeypatch):
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0.0)
    problem, x0, solver, _ = RUNS["adam"]
    stopped = fl.minimize(
        problem, x0, solver, steps=50, stop=None, checkpoint=tmp_path, callback=lambda p: p.step >= 20
    )
    assert stopped.status.ending is fl.Ending.INTERRUPTED and int(stopped.steps) < 50
    resumed = fl.minimize(problem, x0, solver, steps=50, stop=None, checkpoint=tmp_path)
    assert bits(resumed) == bits(fl.minimize(problem, x0, solver, steps=50, stop=None))


@pytest.mark.slow
@pytest.mark.may_diverge
def test_a_diverging_run_diverges_again_at_the_same_step(tmp_path, x32, monkeypatch):
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0.0)
    wild = fl.optimizer(optax.sgd, learning_rate=2.5e-3)
    whole = fl.minimize(loss, 3 * np.ones(3, np.float32), wild, steps=300, stop=None)
    assert whole.status.ending is fl.Ending.DIVERGED
    kept = fl.Checkpoint(tmp_path, seconds=0)
    first = fl.minimize(loss, 3 * np.ones(3, np.float32), wild, steps=300, stop=None, checkpoint=kept)
    second = fl.minimize(loss, 3 * np.ones(3, np.float32), wild, steps=300, stop=None, checkpoint=kept)
    assert bits(first) == bits(whole) and bits(second)[:3] == bits(whole)[:3]
    assert int(second.steps) == int(whole.steps)


@pytest.mark.may_diverge
def test_a_point_lost_at_the_step_limit_is_not_kept(tmp_path, x32):
    """Step 4 takes the point past the edge, and nobody looks at it before the end."""

    def loss(x, rows):
        return -x + 0.0 * jnp.sqrt(3.5 - x) + 0.0 * rows

    problem = fl.FiniteSum(loss, np.zeros(6, np.float32), 2)
    solver = fl.optimizer(optax.sgd, learning_rate=1.0)
    for steps in (4, 9):  # the second call goes on from what the first has kept
        run = fl.minimize(problem, np.float32(0), solver, steps=steps, key=0, every=100, checkpoint=tmp_path / "run")
        assert (run.status.ending, int(run.steps), float(run.x)) == (fl.Ending.DIVERGED, 4, 3.0)


@pytest.mark.slow
def test_two_checkpoints_are_kept_and_the_older_works_where_the_newer_is_damaged(tmp_path, x32, monkeypatch):
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0.0)
    problem, x0, solver, _ = RUNS["adam"]
    run = lambda steps: fl.minimize(  # noqa: E731
        problem, x0, solver, steps=steps, stop=None, checkpoint=fl.Checkpoint(tmp_path, seconds=0)
    )
    run(50)
    older, newer = sorted(tmp_path.iterdir())
    content = bytearray(newer.read_bytes())
    content[len(content) // 2] ^= 1
    newer.write_bytes(content)
    with pytest.raises(fl.CheckpointError, match=f"{newer.name}.*remove it to continue from {older.name}"):
        run(50)
    newer.unlink()
    assert bits(run(50)) == bits(fl.minimize(problem, x0, solver, steps=50, stop=None))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"problem": lambda x: 2 * loss(x)}, "its problem"),
        ({"solver": fl.optimizer(optax.adam, learning_rate=0.02)}, "its solver"),
        ({"x0": np.ones(3, np.float32)}, "its start"),
        ({"stop": fl.gradient_norm(1e-3)}, "its stop"),
        ({"every": 2}, "its every"),
        ({"record": ("value",)}, "its record"),
    ],
)
def test_the_checkpoint_of_another_run_is_refused(change, words, tmp_path, x32):
    problem, x0, solver, _ = RUNS["adam"]
    given = {"problem": problem, "x0": x0, "solver": solver, "steps": 10, "stop": None}
    fl.minimize(**given, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match=f"checkpoint: got .*{words}"):
        fl.minimize(**{**given, **change}, checkpoint=tmp_path)


@contextlib.contextmanager
def full_disk():
    """No file of this process can grow beyond a kilobyte."""
    import resource  # which Windows lacks

    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_run_goes_on_where_it_cannot_be_kept(tmp_path, x32, monkeypatch):
    """It says so once, leaves nothing half-written, and tries again: a second run keeps what it can when it can."""
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0.0)
    problem, x0, solver, _ = RUNS["adam"]
    given = {"problem": problem, "x0": x0, "solver": solver, "steps": 30, "stop": None}
    whole = bits(fl.minimize(**given))
    kept = fl.Checkpoint(tmp_path, seconds=0)
    with full_disk(), pytest.warns(UserWarning) as said:
        assert bits(fl.minimize(**given, checkpoint=kept)) == whole
    assert [str(warning.message).split(" (")[0] for warning in said] == [
        f"checkpoint: {tmp_path}/000000000001.checkpoint cannot be written"
    ]
    assert said[0].filename == __file__
    assert list(tmp_path.iterdir()) == []
    disk = contextlib.ExitStack()
    with disk, pytest.warns(UserWarning, match="cannot be written") as said:
        disk.enter_context(full_disk())
        assert bits(fl.minimize(**given, checkpoint=kept, callback=lambda p: p.step == 20 and disk.close())) == whole
    assert len(said) == 1 and len(list(tmp_path.iterdir())) == 2
    assert bits(fl.minimize(**given, checkpoint=kept)) == whole


def test_what_a_killed_process_left_half_written_is_removed(tmp_path, x32):
    problem, x0, solver, _ = RUNS["adam"]
    (tmp_path / "000000000007.checkpoint.part").write_bytes(b"half")
    (tmp_path / "000000000008.checkpoint.0123456789abcdef.part").write_bytes(b"half")
    fl.minimize(problem, x0, solver, steps=10, stop=None, checkpoint=tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["000000000010.checkpoint"]


def test_the_first_checkpoint_comes_after_a_second(tmp_path, monkeypatch):
    clock = types.SimpleNamespace(perf_counter=lambda: clock.now, now=100.0)
    monkeypatch.setattr(checkpoint, "time", clock)
    keeper = checkpoint.CheckpointManager(fl.Checkpoint(tmp_path, seconds=10), {})
    due = []
    for clock.now in np.arange(100.0, 130.0, 0.5):
        if keeper.is_due():
            keeper.save(1, {"a": np.zeros(3)})
            due.append(clock.now - 100)
    assert due == [1, 11, 21]


def test_bad_input(tmp_path, x32):
    problem, x0, solver, _ = RUNS["adam"]
    (tmp_path / "file").write_text("")
    in_the_way(tmp_path / "link", "link")
    in_the_way(tmp_path / "pipe", "pipe")
    folders = [3, None, b"run", "", "a\0b", "x" * 300, tmp_path / "file" / "below"]
    folders += [tmp_path / name for name in ("file", "link", "pipe")]
    folders += [Path("/proc/self")] if Path("/proc/self").exists() else []  # where nobody can write
    given = [*folders[:1], *map(fl.Checkpoint, folders)]
    given += [fl.Checkpoint(tmp_path, seconds) for seconds in (-1, np.nan, np.inf, None, "10", [1], True)]  # type: ignore
    for bad in given:
        with pytest.raises(fl.InputError, match="^checkpoint"):
            fl.minimize(problem, x0, solver, checkpoint=bad)
    with pytest.raises(fl.InputError, match="^checkpoint.*inside jit"):
        jax.jit(lambda x: fl.minimize(problem, x, solver, checkpoint=tmp_path).x)(x0)


# --- kill -9 --------------------------------------------------------------------------------------

SCRIPT = """
import gc, os, sys
import jax, jax.numpy as jnp, numpy as np, optax
import fallline as fl
from fallline import descent  # it loads on first use, which must come before the forks
from fallline.core.checkpoints import checkpoint
from fallline.core.running import pacing
pacing.CHUNK_SECONDS = 0.02
gc.freeze()  # or each process would copy the memory of all imports as it collects garbage

for line in sys.stdin:  # each line asks for a process, which need not import all this again
    process = os.fork()
    if process == 0:
        break
    print(process, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), flush=True)
else:
    sys.exit()

def loss(x, rows):
    return jnp.mean(jnp.tanh(rows @ x) ** 2) + 0.5 * jnp.mean((x - 1) ** 2)

rows = np.random.default_rng(0).normal(size=(400, 300)).astype(np.float32)
method, (folder, steps, out) = sys.argv[1], line.split()
solver = {
    "adam": fl.optimizer(optax.adam, learning_rate=1e-4),
    "perturbed": descent.perturbed_gradient_descent(
        1e-5, radius=1e-4, gradient_threshold=1.0, decrease_threshold=1e-9, patience=500
    ),  # slow, with a perturbation every 500 steps
}[method]
checkpoint = None if folder == "none" else fl.Checkpoint(folder, seconds=0.0)
options = {"args": (rows,), "steps": int(steps), "stop": None, "key": 1, "every": 50}
solution = fl.minimize(loss, np.zeros(300, np.float32), solver, checkpoint=checkpoint, **options)
np.savez(out, x=solution.x, steps=solution.steps, **solution.history)
"""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("method", ["adam", "perturbed"])
def test_kill_9_at_random_moments_ends_in_the_arrays_of_the_unbroken_run(method, tmp_path):
    """Ten kills for each of two methods. The run then takes 2,000 more steps."""
    folder = tmp_path / "run"
    pipe = subprocess.PIPE
    cache = {"JAX_COMPILATION_CACHE_DIR": str(tmp_path / "cache"), "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0"}
    command = [sys.executable, "-c", SCRIPT, method]
    environment = os.environ | cache
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdin=pipe, stdout=pipe, text=True) as parent:

        def start(*arguments):
            print(*arguments, file=parent.stdin, flush=True)
            return int(parent.stdout.readline())

        for moment in np.random.default_rng(0).uniform(0, 0.06, 10):
            before = set(folder.glob("*"))
            begun = time.monotonic()
            process = start("run", 10**8, "broken.npz")
            while set(folder.glob("*")) == before and time.monotonic() - begun < 60:
                time.sleep(0.002)
            time.sleep(moment)
            os.kill(process, signal.SIGKILL)
            assert int(parent.stdout.readline()) == -signal.SIGKILL
        assert not (tmp_path / "broken.npz").exists()
        taken = fl.read_checkpoint(folder).steps
        assert taken > 0
        for kept, out in (("run", "broken.npz"), ("none", "whole.npz")):
            start(kept, taken + 2000, out)
            assert int(parent.stdout.readline()) == 0
    whole = np.load(tmp_path / "whole.npz")
    broken = np.load(tmp_path / "broken.npz")
    assert set(whole.files) == set(broken.files)
    for name in whole.files:
        assert whole[name].tobytes() == broken[name].tobytes(), name
