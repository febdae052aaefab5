"""The hooks and CO2 on two Gloo processes, against the simulation. Each run is saved and resumed halfway."""

import functools
import subprocess
import sys
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from forked_ranks import run_ranks
from numpy.testing import assert_allclose

import fallline as fl
from fallline import distributed as fd
from fallline.compat import ddp
from fallline.distributed._torch_codecs import aggregate_messages, make_device_codec

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

DRAW = np.random.default_rng(0)
ROWS = DRAW.normal(size=(2, 16, 38)).astype(np.float32)
START = DRAW.normal(size=37).astype(np.float32)
PROBLEM = fd.Sharded(lambda x, rows: (rows[:, :-1] @ x - rows[:, -1]) ** 2, ROWS)
SLICED = {"blocks": 2, "exchange": "sliced"}
# The simulation, and the words of a step: payloads, and one more with each that says whether all was finite.
HOOKS = {
    "vote": (lambda: fd.sign_sgd_majority_vote(0.01, **SLICED), 2 * (1 + 1)),
    "top": (lambda: fd.topk_sparsified(0.01, density=0.1), 2 * 4 + 1),
    "squeeze": (lambda: fd.double_squeeze(0.01, **SLICED), 2 * (2 + 1)),
}


@pytest.fixture(scope="module")
def saved_by(tmp_path_factory, child_environment):
    """By script, what each of its processes has saved, which must be the same."""
    folder = tmp_path_factory.mktemp("ddp")
    counts = {"ddp_process": 2, "sharded_co2": 4}
    for script in counts:
        (folder / script).mkdir()
        np.savez(folder / script / "given.npz", rows=ROWS, start=START)
    jobs = [f"{script}:{count}" for script, count in counts.items()]
    command = [sys.executable, Path(__file__).with_name("scripts") / "forked.py", folder, *jobs]
    loopback = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    subprocess.run(command, env=child_environment | loopback, check=True)

    saved = {}
    for script, count in counts.items():
        saved[script], *others = (dict(np.load(folder / script / f"{rank}.npz")) for rank in range(count))
        np.testing.assert_equal(others, [saved[script]] * len(others))
    return saved


@pytest.fixture(scope="module")
def ends(saved_by):
    return saved_by["ddp_process"]


@pytest.mark.extended
def test_co2_on_two_groups_that_shard_their_state_is_co2_on_two_workers(saved_by):
    found = saved_by["sharded_co2"]
    solver = fd.co2(0.01, local_steps=3, optimizer=functools.partial(optax.sgd, momentum=0.5), momentum=0.5, clip=2.0)
    expected = solver.drained(PROBLEM, fl.minimize(PROBLEM, START, solver, steps=5).state)
    for name in ("zero", "fsdp"):
        assert_allclose(found[name], expected, atol=1e-5)


@pytest.mark.parametrize("name", HOOKS)
def test_a_hook_takes_the_steps_of_its_simulation(name, ends):
    solver, words = HOOKS[name]
    assert_allclose(ends[name], fl.minimize(PROBLEM, START, solver(), steps=10).x, atol=1e-5)
    assert ends[f"{name} bytes"] == 4 * words


def test_co2_takes_the_steps_of_its_simulation(ends):
    solver = fd.co2(0.01, local_steps=3, optimizer=functools.partial(optax.sgd, momentum=0.5), momentum=0.5, clip=2.0)
    assert_allclose(ends["co2"], solver.drained(PROBLEM, fl.minimize(PROBLEM, START, solver, steps=4).state), atol=1e-5)


@pytest.mark.parametrize(
    "codec",
    [fd.Plain(), fd.TopK(7), fd.TopK(density=0.5), fd.Signs(), fd.Signs("none"), fd.Split(fd.Signs(), [3, 1000])],
)
def test_a_codec_on_tensors_has_the_size_and_the_result_of_the_codec_in_jax(codec):
    v = np.random.default_rng(0).normal(size=1003).astype(np.float32)
    ours = make_device_codec(codec, 1003)
    v[-1] = 9
    v[0] = 0
    words = ours.encode(torch.tensor(v), 0)
    assert words.nbytes == codec.nbytes(1003)
    assert_allclose(ours.decode(words, torch.empty(1003)), codec.decode(codec.encode(jnp.asarray(v)), 1003), rtol=1e-6)


@pytest.mark.parametrize(
    ("codec", "share"), [(fd.QSGD(1, norm="max"), 1), (fd.QSGD(7), 1), (fd.QSGD(127), 1), (fd.RandomK(3), 0.6)]
)
def test_a_random_codec_on_tensors_has_the_right_mean(codec, share):
    v = torch.tensor([0.9, -0.3, 0.0, 0.5, -1.0])
    ours = make_device_codec(codec, 5)
    mean = torch.empty(5)
    messages = torch.stack([ours.encode(v, seed) for seed in range(500)])
    aggregate_messages(fd.Mean(), ours, messages, torch.ones(len(messages), dtype=torch.bool), mean)
    assert messages[0].nbytes == codec.nbytes(5)
    assert_allclose(mean, share * v, atol=0.07)  # three standard errors


def test_what_is_not_distributed_is_refused():
    with pytest.raises(fl.InputError, match="model: got Linear"):
        ddp.top_k(module := torch.nn.Linear(2, 2))
    with pytest.raises(fl.InputError, match="init_process_group"):
        ddp.CO2(torch.optim.SGD(module.parameters()))


@pytest.mark.extended
def test_a_process_without_batches_does_not_vote(tmp_path, child_environment):
    script = Path(__file__).with_name("scripts") / "uneven_inputs.py"
    commands = [[script, tmp_path, rank] for rank in "012"]
    run_ranks(commands, child_environment, ["torch._dynamo", "fallline.compat.ddp"], exit_codes=(0, 0, 0))
