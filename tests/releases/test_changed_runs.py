"""The rule for a stored run whose algorithm has changed."""

import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.core.checkpoints.changed_runs import refuse_if_changed, restart_if_changed, stored_point_like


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
