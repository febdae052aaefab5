"""The default solver on rows that two processes hold, in JAX and in PyTorch. They meet on the loopback interface."""

import json
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from forked_ranks import run_ranks

import fallline as fl

pytestmark = pytest.mark.slow

ROWS = np.random.default_rng(0).standard_t(3, size=(1000, 3)) + np.linspace(0, 4, 1000)[:, None]
SCRIPTS = Path(__file__).with_name("scripts")
TIMEOUT = 280  # seconds, after which the processes must be waiting for each other


def assert_is_robust_center(x, tolerance):
    gradient = jax.grad(lambda x: jnp.log1p((ROWS.astype(np.float32) - x) ** 2).mean(0).sum())(jnp.array(x))
    assert np.abs(gradient).max() < tolerance


def same_in_both(results, name):
    first, second = (result[name] for result in results)
    assert first == second
    return first


@pytest.fixture(scope="module")
def sharded(tmp_path_factory, child_environment):
    """The results of each process of JAX, by the name of the call."""
    folder = tmp_path_factory.mktemp("sharded")
    np.save(folder / "rows.npy", ROWS)
    command = [sys.executable, "-m", "fallline", "launch", "2", SCRIPTS / "sharded_rows.py", folder]
    subprocess.run(command, env=child_environment, check=True, timeout=TIMEOUT)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("squares", ROWS.mean(0)),
        ("fit", ROWS[:, 0] @ ROWS[:, 1] / (ROWS[:, 0] @ ROWS[:, 0])),
        ("kinks", np.sort(ROWS[:50, 0])[12]),
        ("effects", ROWS[:, 0].reshape(4, 250).mean(0)),
    ],
)
def test_sharded_rows_have_the_minimum_of_all_rows(sharded, name, expected):
    result = same_in_both(sharded, name)
    assert result["ending"] == "CONVERGED"
    np.testing.assert_allclose(result["x"], expected, atol=1e-2 if name == "effects" else 1e-3)


def test_processes_stop_by_the_time_limit_of_one_and_resume_with_their_bits(sharded):
    assert same_in_both(sharded, "seconds")["ending"] == "BUDGET"
    assert same_in_both(sharded, "resumed") == same_in_both(sharded, "robust")
    assert_is_robust_center(sharded[0]["resumed"]["x"], 1e-3)


def test_an_error_in_one_process_ends_the_call_in_both(sharded):
    assert "process 1 has raised an error" in sharded[0]["error"]["error"]
    assert "KeyError" in sharded[1]["error"]["error"]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory, child_environment):
    """The results of each rank of PyTorch, by the name of the call. A rank is killed, and both start again."""
    pytest.importorskip("torch")
    folder = tmp_path_factory.mktemp("ranks")
    np.save(folder / "rows.npy", ROWS)

    results = [{}, {}]
    for phase, exit_codes in (("kill", [0, 9]), ("resume", [0, 0])):
        commands = [[SCRIPTS / "ranks.py", folder, rank, phase] for rank in "01"]
        run_ranks(commands, child_environment, ["torch._dynamo", "fallline"], exit_codes)
        for rank in range(2):
            results[rank] |= json.loads((folder / f"{phase}{rank}.json").read_text())
            results[rank][f"steps after {phase}"] = fl.read_checkpoint(folder / "killed").steps
    return results


@pytest.mark.extended
@pytest.mark.parametrize("name", ["unequal", "empty", "domain"])
def test_ranks_with_any_numbers_of_rows_reach_the_minimum_of_all_rows(ranks, name):
    """Each rank has drawn another initial module. In the last case, one of them finds a trial point undefined."""
    result = same_in_both(ranks, name)
    assert result["ending"] == "CONVERGED"
    assert_is_robust_center(result["x"], 1e-5)


@pytest.mark.parametrize("name", ["loss", "set-up", "callback"])
def test_an_error_in_one_rank_ends_the_call_in_both(ranks, name):
    assert "process 1 has raised an error" in ranks[0][name]["error"]
    assert "in the second rank" in ranks[1][name]["error"]


def test_ranks_make_the_same_search_with_the_same_key(ranks):
    assert same_in_both(ranks, "starts")["ending"] == "CONVERGED"
    assert "the same key" in ranks[0]["keys"]["error"]


def test_ranks_stop_by_the_time_limit_of_one(ranks):
    assert same_in_both(ranks, "seconds")["ending"] == "BUDGET"
    assert "verdict" in same_in_both(ranks, "certify in time")


def test_a_killed_run_resumes_with_its_bits(ranks):
    assert "connection to another process is lost" in ranks[0]["killed"]["error"]
    assert 0 < ranks[0]["steps after kill"] < ranks[0]["steps after resume"]
    assert same_in_both(ranks, "resumed") == same_in_both(ranks, "unequal")


def test_ranks_must_share_their_checkpoint_and_the_point_that_they_certify(ranks):
    assert "the same folder" in same_in_both(ranks, "folders")["error"]
    assert "the same point" in same_in_both(ranks, "certify two points")["error"]
    assert same_in_both(ranks, "certify")["verdict"] == "not stationary"


def test_a_distributed_module_without_a_group_gets_a_warning(ranks):
    (warning,) = same_in_both(ranks, "alone")["warnings"]
    assert "group=" in warning


def test_ranks_get_the_sparse_buffer_of_the_first(ranks):
    assert [results["sparse"] for results in ranks] == [{"graph": [1, 0, 2]}] * 2
