"""`progress`, `callback`, `checkpoint` and `seconds` have one meaning for all tools, and change no bit of an answer."""

import contextlib
import dataclasses
import functools
import signal

import jax
import numpy as np
import pytest

import fallline as fl
from conformance.cases import CALLS
from conformance.hard_calls import HARD_CALLS
from conformance.results import check_result, run_and_check_ownership
from fallline.claims.registry import catalog
from fallline.core.running import _host_loop, pacing
from fallline.core.running._interrupts import deferring_interrupts

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # such small calls are not meant to succeed

WITHOUT_LOOP = {
    "byzantine_pgd": "makes a solver for minimize",
    "fed_loge": "makes a method for train",
    "optimistic_omd": "makes a learner for play_stream",
    "confidence_distributions": "a closed form",
    "forecast": "regressions and one simulation",
    "simple_binary_classification": "counts signs",
}


def drivers(use):
    rows = [row for row in catalog().values() if row.use == use]
    found = {name: row.load(name) for row in rows for name, kind in row.kinds.items() if kind == "driver"}
    return {name: function for name, function in found.items() if name not in WITHOUT_LOOP}


TOOLS = {name: functools.partial(function, **CALLS[function]) for name, function in drivers("tool").items()}
TOOLS["normalized_policy_gradient"].keywords["steps"] = 2
TOOLS |= HARD_CALLS


def answer(result):
    """The bytes of all arrays in an answer, with its status."""
    if isinstance(result, list):
        return [answer(part) for part in result]
    x = getattr(result, "x", result)
    leaves = jax.tree.leaves(vars(x) if dataclasses.is_dataclass(x) else x)
    arrays = [np.asarray(leaf).tobytes() for leaf in leaves if hasattr(leaf, "dtype") and leaf.dtype.kind != "O"]
    assert arrays
    return arrays, str(getattr(result, "status", ""))


def status_of(result):
    return getattr(result[-1] if isinstance(result, list) else result, "status", None)


class Killed(BaseException):
    pass


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", TOOLS)
def test_no_option_changes_the_answer_of_a_tool(name, tmp_path, monkeypatch):
    run = TOOLS[name]
    result = run_and_check_ownership(run)
    if name != "co2_overlapped":  # it returns the parameters alone
        check_result(result[-1] if isinstance(result, list) else result, tmp_path / "result")
    plain = answer(result)
    points = []
    watched = run(callback=lambda p: points.append(p.point()), checkpoint=tmp_path / "a", seconds=3600, progress=True)
    assert answer(watched) == plain
    assert points and list((tmp_path / "a").rglob("*.checkpoint"))
    assert answer(run(checkpoint=tmp_path / "a")) == plain, "a finished run, called again"
    if name != "co2_overlapped":  # its released files hold only its state
        assert fl.read_checkpoint(tmp_path / "a").seconds > 0

    # A run in pieces: one ends at its time limit, one by Ctrl-C, and one is killed after a checkpoint.
    folder = fl.Checkpoint(tmp_path / "b", seconds=0)
    write = _host_loop.HostLoop.write

    def write_and_die(*arguments):
        write(*arguments)
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(pacing, "CHUNK_SECONDS", 0.0)
        early = run(checkpoint=folder, seconds=1e-9)
        pressed = []
        with deferring_interrupts(may_raise=False):  # a run that is finished already would raise
            interrupted = run(checkpoint=folder, callback=lambda p: None if pressed else pressed.append(press()))
        patch.setattr(_host_loop.HostLoop, "write", write_and_die)
        with contextlib.suppress(Killed):
            run(checkpoint=folder)
    for result, ending in ((early, "budget"), (interrupted, "interrupted")):
        if answer(result) != plain and status_of(result) is not None:
            assert status_of(result).name == ending
    assert name not in HARD_CALLS or status_of(early).name == "budget"
    assert answer(run(checkpoint=folder)) == plain


def press():
    signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("name", TOOLS)
@pytest.mark.parametrize("option", [{"seconds": 0}, {"callback": 1}, {"progress": "yes"}])
def test_a_bad_option_is_named(name, option):
    with pytest.raises(fl.InputError, match=f"^{next(iter(option))}"):
        TOOLS[name](**option)


@pytest.mark.parametrize("function", drivers("demonstration").values())
def test_a_demonstration_takes_progress(function):
    with pytest.raises(fl.InputError, match="^progress"):
        function(**CALLS[function], progress="yes")


@pytest.mark.slow
def test_variational_inference_warns_of_its_time_limit():
    found = TOOLS["fit"](seconds=1e-9, steps=10**7)  # a few steps may fit into the first chunk
    assert not found.success and "ended early" in found.warnings[0]
