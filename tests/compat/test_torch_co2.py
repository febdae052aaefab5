"""CO2 on Gloo processes: its codecs against the simulation, skipped steps, sharded and lost workers, frameworks."""

import functools
import json
import subprocess
import sys
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import fallline as fl
from fallline import distributed as fd
from fallline.distributed._numerics.change_encoding import GroupMaxima, choose_encoding
from fallline.distributed._numerics.wire import to_words
from fallline.distributed._torch_codecs import make_device_codec

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

SIZE = 203
ROWS = np.random.default_rng(0).normal(size=(4, 64, SIZE + 1)).astype(np.float32)
SCHEMES = ["averaging", "codec", "outer step"]


@pytest.fixture(scope="module")
def results_of(tmp_path_factory, child_environment):
    """Run all jobs after one import, and return a function that gives the result of each process of a job."""
    folder = tmp_path_factory.mktemp("co2")
    np.save(folder / "rows.npy", ROWS)
    command = [sys.executable, Path(__file__).with_name("scripts") / "co2_processes.py", folder]
    loopback = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo", "MASTER_ADDR": "127.0.0.1"}
    subprocess.run(command, env=child_environment | loopback | {"HF_HUB_OFFLINE": "1"}, check=True)

    def read(job, count):
        errors = "\n".join(file.read_text() for file in folder.glob(f"{job}.*.error"))
        assert not errors, errors
        return [json.loads((folder / f"{job}.{rank}.json").read_text()) for rank in range(count)]

    return read


@pytest.fixture(scope="module")
def two(results_of):
    return results_of("two", 2)


@pytest.fixture(scope="module")
def four(results_of):
    return results_of("four", 4)


def agreed(results, name):
    """A result that must be the same in all processes, to the bit."""
    assert [result[name] for result in results] == [results[0][name]] * len(results)
    return results[0][name]


def simulate(codec, workers):
    problem = fd.Sharded(lambda x, rows: (rows[:, :-1] @ x - rows[:, -1]) ** 2, ROWS[:workers])
    solver = fd.co2(0.01, local_steps=2, optimizer=functools.partial(optax.sgd, momentum=0.5), codec=codec)
    return solver.drained(problem, fl.minimize(problem, np.zeros(SIZE, np.float32), solver, steps=6).state)


@pytest.mark.parametrize(
    ("name", "codec", "message_words"),
    [
        ("default", fd.Plain(), SIZE),
        ("compact", fd.TopK(density=0.1), 4 + 10),  # 21 codes of 5 bits, and a magnitude for each row
        ("exact", fd.TopK(density=0.5), 2 * 102),
        ("signs", fd.Signs(), 7 + 1),
    ],
)
def test_a_resumed_run_takes_the_steps_of_its_simulation(two, name, codec, message_words):
    result = agreed(two, name)
    assert_allclose(result["weights"], simulate(codec, 2), atol=1e-5)
    # Six rounds and `finish` send a message with a flag each, and the model follows.
    assert result["bytes"] == 4 * (7 * (message_words + 1) + SIZE)


def test_four_workers_take_the_steps_of_their_simulation(four):
    assert_allclose(agreed(four, "compact")["weights"], simulate(fd.TopK(density=0.1), 4), atol=1e-5)


def test_a_codec_takes_parameters_of_64_bits(two):
    assert_allclose(agreed(two, "compact, float64")["weights"], agreed(two, "compact")["weights"], atol=1e-5)


@pytest.mark.parametrize(("size", "density"), [(1003, 0.04), (1003, 0.125), (40_001, 0.01)])
def test_the_compact_form_of_top_k_has_the_same_words_on_tensors(size, density):
    v = np.random.default_rng(0).integers(-50, 50, size).astype(np.float32)  # with ties, and with exact sums
    codec = choose_encoding(fd.TopK(density=density), size).codec
    assert isinstance(codec, GroupMaxima)
    payload = codec.encode(jnp.asarray(v))
    on_tensors = make_device_codec(codec, size)
    words = on_tensors.encode(torch.tensor(v), 0)
    assert_array_equal(words.numpy().view(np.uint32), to_words(payload))
    assert_array_equal(on_tensors.decode(words, torch.empty(size)), codec.decode(payload, size))


@pytest.mark.parametrize("schedule", ["", ", schedule"])
@pytest.mark.parametrize("how", ["scaler", "fused scaler", "scaler after unscale_"])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_step_that_a_scaler_skips_counts_as_one_without_a_gradient(two, scheme, how, schedule):
    expected = agreed(two, f"{scheme}, no gradient{schedule}")
    assert_allclose(agreed(two, f"{scheme}, {how}{schedule}"), expected, atol=1e-6, equal_nan=False)


@pytest.mark.parametrize("schedule", ["", ", schedule"])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_workers_with_different_numbers_of_steps_end_with_the_same_parameters(two, scheme, schedule):
    *_, bias = agreed(two, f"{scheme}, no call{schedule}")
    assert 0.1 < bias < 3  # it begins within ±0.1, and its target is 3


def test_workers_agree_on_a_frozen_layer_and_train_it_together_once_it_is_unfrozen(two):
    layer = agreed(two, "frozen layer")
    assert layer["unfrozen"] != layer["frozen"]


def test_the_state_of_another_codec_is_refused(two):
    assert agreed(two, "refuses states")


def test_no_hook_optimizer_or_form_of_co2_needs_float64(two):
    assert agreed(two, "without float64")


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_sharded_model_has_the_common_parameters_after_an_evaluation(four, scheme):
    assert np.isfinite(agreed(four, f"evaluated, {scheme}")).all()


def test_sharded_workers_start_when_some_processes_are_in_one_more_group(four, results_of):
    assert np.isfinite(agreed(four, "beside another group")).all()
    *training, outside = results_of("five", 5)
    assert training == [training[0]] * 4
    assert outside is None


def test_trainer_accelerate_and_lightning_take_the_steps_of_a_plain_loop(results_of):
    assert results_of("frameworks", 2) == ["passed"] * 2


@pytest.mark.parametrize(
    ("job", "count"),
    [("lost workers", 3), ("lost shards", 4), ("one worker", 1), ("fewer workers", 2), ("more workers", 4)],
)
def test_a_run_continues_from_the_checkpoint_of_any_worker(results_of, job, count):
    assert results_of(job, count) == ["passed"] * count
