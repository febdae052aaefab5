"""The rule for a stored run whose algorithm has changed."""

import contextlib
import dataclasses
import functools
from unittest import mock

import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.checkpoints._folder_lock import lock_folder
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.core.checkpoints.changed_runs import refuse_if_changed, restart_if_changed, stored_point_like
from fallline.core.running._job import accepts_run_options
from fallline.distributed.diff2 import Diff2


def halve(x0, folder, steps=3):
    """A tool whose steps halve the point."""
    start = restart_if_changed("halving", folder, lambda saved: stored_point_like(saved, x0))
    solver = fl.optimizer(optax.sgd, learning_rate=0.25)
    return fl.minimize(lambda x: (x**2).sum(), x0 if start is None else start, solver, steps=steps, checkpoint=folder)


@pytest.fixture
def earlier_files(tmp_path, monkeypatch):
    """The contents of the files of a run that has reached 8, by name. Its algorithm changes afterward."""
    halve(np.full(2, 64.0), tmp_path)
    monkeypatch.setitem(REVISIONS, "halving", 2)
    return {path.name: path.read_bytes() for path in tmp_path.glob("*.checkpoint")}


def test_a_changed_run_starts_at_its_point_and_then_resumes(tmp_path, earlier_files):
    with pytest.warns(UserWarning, match="has changed.*before-halving-2"):
        first = halve(np.full(2, 64.0), tmp_path, steps=2)
    second = halve(np.full(2, 64.0), tmp_path, steps=3)
    assert (first.x.tolist(), second.x.tolist()) == ([2, 2], [1, 1])
    assert {path.name: path.read_bytes() for path in (tmp_path / "before-halving-2").iterdir()} == earlier_files


def test_a_refused_run_stays_where_it_is(tmp_path, earlier_files):
    with pytest.raises(fl.InputError, match="its start is different"):
        halve(np.ones(3), tmp_path)
    with pytest.raises(fl.InputError, match="has changed.*it has no point.*read_checkpoint"):
        refuse_if_changed("halving", tmp_path, "it has no point")
    assert {path.name: path.read_bytes() for path in tmp_path.glob("*.checkpoint")} == earlier_files
    assert fl.read_checkpoint(tmp_path).x.tolist() == [8, 8]


@pytest.mark.parametrize(("revision", "message"), [(99, "needs a later fallline"), ("2", "damaged")])
def test_an_unknown_revision_is_refused(revision, message, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(REVISIONS, "halving", revision)
        halve(np.ones(2), tmp_path)
    with pytest.raises(fl.CheckpointError, match=message):
        halve(np.ones(2), tmp_path)


def test_all_stages_are_kept_and_the_last_gives_the_point(tmp_path, monkeypatch):
    halve(np.full(2, 64.0), tmp_path)
    halve(np.full(2, 8.0), tmp_path / "fallline-stage-1")
    monkeypatch.setitem(REVISIONS, "halving", 2)
    with pytest.warns(UserWarning, match="has changed"):
        assert halve(np.full(2, 64.0), tmp_path, steps=1).x.tolist() == [0.5, 0.5]
    assert [path.parent.name for path in tmp_path.rglob("fallline-stage-1")] == ["before-halving-2"]


def test_the_files_of_a_running_call_stay(tmp_path, earlier_files):
    call = accepts_run_options(lambda checkpoint=None: halve(np.ones(2), checkpoint))
    with lock_folder(tmp_path), pytest.raises(fl.InputError, match="no other run is using"):
        call(checkpoint=tmp_path)
    assert {path.name for path in tmp_path.glob("*.checkpoint")} == earlier_files.keys()


@contextlib.contextmanager
def writing_header(**fields):
    """Write checkpoints that have these fields in the place of today's revisions."""
    with mock.patch("fallline.core.checkpoints.checkpoint.describe_revisions", return_value=fields):
        yield


def squares(x, batch):
    return 0.5 * (batch[0] @ x - batch[1]) ** 2


ROWS = np.sin(np.arange(96.0) ** 1.5).reshape(2, 24, 2).astype(np.float32)
WEIGHTS = np.float32([1, -2])
ZEROS = np.zeros(2, np.float32)
WORKERS = fl.distributed.Sharded(squares, (ROWS, ROWS @ WEIGHTS), 8)
CLIENTS = [(rows * [1, 30], rows * [1, 30] @ WEIGHTS) for rows in ROWS]  # `train` scales these columns.


def minimize(solver, steps, folder):
    return fl.minimize(WORKERS, ZEROS, solver, steps=steps, key=0, stop=None, checkpoint=folder).x


def overlap(solver, steps, folder):
    return fl.distributed.co2_overlapped(WORKERS, ZEROS, solver, rounds=steps, key=0, checkpoint=folder)


def train(solver, steps, folder):
    return fl.federated.train(squares, ZEROS, CLIENTS, solver, rounds=steps, stop=None, every=1, checkpoint=folder).x


CO2 = functools.partial(fl.distributed.co2, 0.05, local_steps=2)
MEM_SGD = functools.partial(fl.distributed.mem_sgd, fl.distributed.TopK(1), 0.2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "earlier", "current", "header"),
    [
        (minimize, CO2(momentum=0.5), CO2(), {"staged": True}),
        (overlap, CO2(momentum=0.5), CO2(), {}),
        (minimize, MEM_SGD(shift=1.0), MEM_SGD(), {"staged": True, "revisions": {}}),
        (train, fl.federated.fed_curricula(initial=0.2), fl.federated.fed_curricula(), {"revisions": {}}),
    ],
)
def test_a_solver_with_new_defaults_starts_at_the_stored_point(run, earlier, current, header, tmp_path):
    with writing_header(**header):
        run(earlier, 3, tmp_path)
    stored = fl.read_checkpoint(tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        run(current, 100, tmp_path)
    if run is not overlap:  # It has no records.
        assert fl.read_checkpoint(tmp_path).history["value"][0] == pytest.approx(stored.history["value"][-1], rel=1e-3)
    np.testing.assert_allclose(run(current, 100, tmp_path), WEIGHTS, atol=1e-2)
    np.testing.assert_array_equal(fl.read_checkpoint(next(tmp_path.glob("before-*"))).x, stored.x)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "start", "part"), [(-1, ZEROS, "problem"), (1, WEIGHTS, "start")])
def test_a_run_without_records_is_no_start_for_another_call(factor, start, part, tmp_path):
    with writing_header():
        overlap(CO2(momentum=0.5), 3, tmp_path)
    files = sorted(tmp_path.iterdir())
    workers = fl.distributed.Sharded(squares, (ROWS, factor * ROWS @ WEIGHTS), 8)
    with pytest.raises(fl.InputError, match=f"its {part} is different"):
        fl.distributed.co2_overlapped(workers, start, CO2(), rounds=3, key=0, checkpoint=tmp_path)
    assert sorted(tmp_path.iterdir()) == files


@pytest.mark.slow
def test_a_private_run_is_never_started_anew(tmp_path, monkeypatch):
    def train_network(folder):
        start = [np.ones((2, 2), np.float32), np.ones(2, np.float32)]
        method = fl.distributed.diff2()
        return fl.federated.train(
            lambda x, batch: squares(x[0] @ x[1], batch), start, CLIENTS, method, rounds=4, checkpoint=folder
        )

    with writing_header(staged=True), monkeypatch.context() as patch:
        patch.setattr(Diff2, "for_model", lambda self, x: dataclasses.replace(self, has_network_defaults=False))
        train_network(tmp_path)
    files = sorted(tmp_path.iterdir())
    with pytest.raises(fl.InputError, match="has changed.*could exceed ε"):
        train_network(tmp_path)
    assert sorted(tmp_path.iterdir()) == files and fl.read_checkpoint(tmp_path).steps == 4
