"""A SuperLink and two SuperNodes of flwr on the loopback address, against the simulation."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psutil
import pytest

from fallline.federated import train

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "flower"
APP = """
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
    while number == 3 and not (folder / "killed").exists():
        (folder / "waiting").write_text("for the test")
        time.sleep(0.2)

apps = fl.compat.flower.apps(
    method, loss, start, lambda context: clients[context.node_config["partition-id"]], rounds=4, key=0, timeout=120,
    callback=after, on_server=lambda context, fit: (folder / "result").write_text(str(fit)), cache=folder / "cache",
)
"""


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Machines:
    """Programs that each have a home under one folder, by which all their descendants are found."""

    def __init__(self, folder):
        self.folder, self.started = folder, []

    def start(self, name, *command):
        quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "no_proxy": "127.0.0.1"}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        env = os.environ | quiet | {"PATH": path, "FLWR_HOME": str(self.folder / name)}
        with (self.folder / f"{name}.log").open("w") as log:
            self.started.append(subprocess.Popen(list(map(str, command)), env=env, stdout=log, stderr=log))

    def running(self, name=""):
        homes = {p: (p.info["environ"] or {}).get("FLWR_HOME", "") for p in psutil.process_iter(["environ"])}
        return [process for process, home in homes.items() if Path(home).is_relative_to(self.folder / name)]

    def kill(self, name=""):
        def are_gone():
            for process in (found := self.running(name)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            return not found

        self.wait(are_gone, 30)

    def wait(self, is_done, seconds=600):
        end = time.monotonic() + seconds
        while not is_done():
            assert time.monotonic() < end, "\n".join(log.read_text()[-2000:] for log in self.folder.glob("*.log"))
            time.sleep(0.2)

    def text(self, name):
        """That of a file which the run writes."""
        file, run = self.folder / name, self.started[-1]
        self.wait(lambda: run.poll() is not None or (file.exists() and file.stat().st_size))
        assert file.exists(), (self.folder / "user.log").read_text()
        return file.read_text()


@pytest.fixture
def machines(tmp_path):
    yield (made := Machines(tmp_path))
    made.kill()
    for process in made.started:
        process.wait(10)


@pytest.mark.slow
def test_three_rounds_are_the_simulation_and_the_run_outlives_a_node(machines, tmp_path, x32):
    app, (link, *ports) = shutil.copytree(EXAMPLE, tmp_path / "app"), free_ports(3)
    (app / "watches.py").write_text(APP.format(folder=str(tmp_path)))
    (tmp_path / "user").mkdir()
    (tmp_path / "user" / "config.toml").write_text(f'[superlink.here]\naddress = "127.0.0.1:{link}"\ninsecure = true\n')
    here = "--insecure", "--host", "127.0.0.1", "--port"
    machines.start("link", "flower-superlink", *here, link, "--disable-runtime-dependency-installation")
    machines.wait(lambda: is_open(link), 120)
    for i, port in enumerate(ports):
        own = "--superlink", f"127.0.0.1:{link}", "--node-config", f"partition-id={i}"
        machines.start(f"node{i}", "flower-supernode", *here, port, *own)
    machines.start("user", "flwr", "run", app, "here", "--stream")

    machines.text("waiting")
    machines.kill("node1")
    (tmp_path / "killed").touch()
    exec((app / "watches.py").read_text().partition("apps =")[0], given := {})
    for rounds in (1, 2, 3):
        simulated = train(given["loss"], given["start"], given["clients"], given["method"], rounds=rounds, key=0)
        np.testing.assert_allclose(np.load(tmp_path / f"{rounds}.npy"), simulated.x, atol=1e-5)

    result = machines.text("result")
    assert "step limit at step 4" in result and "left out for sending NaN or nothing: client 1 (1 time)" in result
    assert not np.allclose(np.load(tmp_path / "4.npy"), simulated.x)
    assert any((tmp_path / "cache").iterdir())


@pytest.mark.release
def test_a_node_and_then_the_server_restart_and_the_run_ends_as_an_unbroken_one(machines, tmp_path, x32):
    app, (link, *ports) = shutil.copytree(EXAMPLE, tmp_path / "app"), free_ports(3)
    text = APP.format(folder=str(tmp_path)).replace("rounds=4", 'checkpoint=folder / "kept", rounds=3')
    text = text.replace("number == 3", "number < 3").replace('"killed"', 'f"go {number}"')
    (app / "watches.py").write_text(text.replace('"waiting"', 'f"waiting {number}"'))
    (tmp_path / "user").mkdir()
    (tmp_path / "user" / "config.toml").write_text(f'[superlink.here]\naddress = "127.0.0.1:{link}"\ninsecure = true\n')
    here = "--insecure", "--host", "127.0.0.1", "--port"

    def start_node(i):
        own = "--superlink", f"127.0.0.1:{link}", "--node-config", f"partition-id={i}"
        machines.start(f"node{i}", "flower-supernode", *here, ports[i], *own)

    def start_all():
        machines.start("link", "flower-superlink", *here, link, "--disable-runtime-dependency-installation")
        machines.wait(lambda: is_open(link), 120)
        for i in range(2):
            start_node(i)
        machines.start("user", "flwr", "run", app, "here", "--stream")

    start_all()
    machines.text("waiting 1")
    machines.kill("node1")
    start_node(1)
    machines.wait(lambda: "SuperNode ID" in (tmp_path / "node1.log").read_text(), 120)
    (tmp_path / "go 1").touch()
    machines.wait((tmp_path / "waiting 2").exists)
    machines.kill()
    start_all()

    result = machines.text("result")
    assert "step limit at step 3" in result and "left out" not in result and "lost" not in result
    exec(text.partition("apps =")[0], given := {})
    simulated = train(given["loss"], given["start"], given["clients"], given["method"], rounds=3, key=0)
    np.testing.assert_allclose(np.load(tmp_path / "3.npy"), simulated.x, atol=1e-5)
