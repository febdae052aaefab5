"""A SuperLink and two SuperNodes of flwr on the loopback address, against the simulation."""

import numpy as np
import pytest
from flower_machines import Machines

from fallline.federated import train

APP = """
import gc
import time
from pathlib import Path
import numpy as np
import fallline as fl

folder = Path({folder!r})
rows = np.random.default_rng(0).normal(size=(50, 4)).astype(np.float32)
clients, start, method = [rows[:20], rows[20:] + 1], np.zeros(3, np.float32), fl.federated.fed_speed(0.05)

def loss(x, rows):
    return (rows[:, :3] @ x - rows[:, 3]) ** 2

def after(number, x):
    np.save(folder / f"{{number}}.npy", x)
    while number in {pauses} and not (folder / f"go {{number}}").exists():
        (folder / f"waiting {{number}}").write_text("for the test")
        time.sleep(0.2)

apps = fl.compat.flower.apps(
    method, loss, start, lambda context: clients[context.node_config["partition-id"]], key=0, timeout=120, {options},
    callback=after, on_server=lambda context, fit: (folder / "result").write_text(str(fit)), cache=folder / "cache",
)
gc.freeze()  # each message gets a new process, which would scan all modules when it ends
"""


def write_app(machines, pauses, options):
    """The server waits for the test after the rounds `pauses`. Returns the simulation for a number of rounds."""
    text = APP.format(folder=str(machines.folder), pauses=pauses, options=options)
    (machines.app / "watches.py").write_text(text)
    exec(text.partition("apps =")[0], given := {})
    return lambda rounds: train(*map(given.get, ("loss", "start", "clients", "method")), rounds=rounds, key=0).x


@pytest.fixture
def machines(tmp_path, child_environment):
    environment = {name: value for name, value in child_environment.items() if "CACHE" not in name}  # the app has one
    yield (made := Machines(tmp_path, environment))
    made.close()


@pytest.mark.slow
def test_with_tls_registered_nodes_take_the_rounds_of_the_simulation_and_the_run_outlives_one(machines, tmp_path, x32):
    simulated = write_app(machines, [2], "rounds=3")
    machines.secure()
    machines.start_all()
    assert not machines.is_admitted(2) and "activat" in machines.logs("node2")
    expected = [simulated(rounds) for rounds in (1, 2, 3)]
    machines.text("waiting 2")
    (node := machines.nodes[1]).terminate()  # it signs off; a node that is killed stays listed for a minute
    node.wait(60)
    (tmp_path / "go 2").touch()

    result = machines.text("result")
    found = [np.load(tmp_path / f"{rounds}.npy") for rounds in (1, 2, 3)]
    np.testing.assert_allclose(found[:2], expected[:2], atol=1e-5)
    assert "step limit at step 3" in result and "left out for sending NaN or nothing: client 1 (1 time)" in result
    assert not np.allclose(found[2], found[1]) and not np.allclose(found[2], expected[2])
    assert any((tmp_path / "cache").iterdir())


@pytest.mark.extended
@pytest.mark.slow
def test_a_run_survives_the_restarts_of_a_node_and_of_the_server_and_the_death_of_a_node(machines, tmp_path, x32):
    simulated = write_app(machines, [1, 2, 3], 'rounds=4, checkpoint=folder / "kept"')
    machines.start_all()
    machines.text("waiting 1")
    machines.kill("node1")
    assert machines.is_admitted(1)
    (tmp_path / "go 1").touch()
    machines.text("waiting 2")
    machines.kill()
    machines.start_all()
    machines.text("waiting 3")
    np.testing.assert_allclose(np.load(tmp_path / "3.npy"), simulated(3), atol=1e-5)
    machines.kill("node1")
    (tmp_path / "go 3").touch()

    result = machines.text("result")
    assert "step limit at step 4" in result and "client 1 (1 time)" in result and "lost" not in result
