"""A federation survives restarts, outages and bad replies. Flower's messages are passed within this process."""

import warnings

import numpy as np
import pytest
from numpy.testing import assert_allclose

import fallline as fl
from fallline import federated as ff

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of the packages that Flower imports
    from flwr import app
    from flwr.app.message.message import TaskIdentity

pytestmark = pytest.mark.slow

ROWS = np.random.default_rng(0).normal(size=(2, 20, 3)).astype(np.float32)
START = np.zeros(2, np.float32)


def loss(x, rows):
    return (rows[:, :2] @ x - rows[:, 2]) ** 2


class Grid:
    """Two nodes. Flower keeps a node's state in memory, so that a restart empties it."""

    def __init__(self):
        self.exchanges = 0
        self.mute = None
        self.away = set()
        self.nodes = {}
        self.sizes = []
        self.start(10, 0)
        self.start(11, 1)

    def start(self, node, place):
        self.nodes = {n: c for n, c in self.nodes.items() if c.node_config["partition-id"] != place}
        self.nodes[node] = app.Context(1, node, {"partition-id": place}, app.RecordDict(), {})

    def get_node_ids(self):
        # they are back at the next look
        away = self.away
        self.away = set()
        return [node for node in self.nodes if node not in away]

    def reply(self, message):
        if (node := message.metadata.dst_node_id) == self.mute:
            return app.Message(app.RecordDict(), reply_to=message)
        return self.client(message, self.nodes[node])

    def send_and_receive(self, messages, timeout=None):
        self.sizes.append(sum(a.numpy().size for a in messages[-1].content["letter, arrays"].values()))
        replies = [self.reply(message) for message in messages]
        self.exchanges = self.exchanges + 1
        if self.exchanges == self.after:
            self.event()
        return replies

    def train(self, after=0, event=None, method=None, start=START, loss=loss, **options):
        """Four rounds. Exchange 1 is the greeting, 2 the start, 3 the first round."""
        results = []
        options = {"rounds": 4, "key": 0, "timeout": 5, "cache": None, **options}
        apps = fl.compat.flower.apps(
            method or ff.scaffold(0.1, local_steps=2), loss, start, lambda c: ROWS[c.node_config["partition-id"]],
            on_server=lambda _, fit: results.append(fit), **options,
        )  # fmt: skip
        self.client = apps.client
        self.after = after
        self.event = event
        apps.server(self, None)
        return results[0]


@pytest.fixture
def grid(monkeypatch):
    for name in ("_run_id", "_node_id", "_task_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    return Grid()


@pytest.fixture(scope="module")
def unbroken():
    return ff.train(loss, START, list(ROWS), ff.scaffold(0.1, local_steps=2), rounds=4).x


@pytest.mark.extended
@pytest.mark.parametrize("node", [11, 12], ids=["with_its_id", "with_a_new_id"])
def test_a_restarted_node_comes_back_with_its_memory(grid, node, unbroken, tmp_path):
    fit = grid.train(3, lambda: grid.start(node, 1), checkpoint=tmp_path)
    assert not fit.doubts and not fit.left_out
    assert_allclose(fit.x, unbroken, atol=1e-6)


def test_without_a_folder_it_comes_back_and_its_lost_memory_is_named(grid):
    fit = grid.train(3, lambda: grid.start(11, 1))
    assert not fit.left_out and fit.warnings[-1].startswith("client 1 lost the state of its method")


@pytest.mark.parametrize(("after", "away"), [(1, {11}), (3, {10, 11})], ids=["missed_start", "outage"])
def test_a_short_absence_changes_nothing(grid, after, away, unbroken):
    assert_allclose(grid.train(after, lambda: grid.away.update(away)).x, unbroken, atol=1e-6)


def test_an_empty_reply_leaves_its_node_out(grid, caplog):
    assert grid.train(3, lambda: setattr(grid, "mute", 11)).left_out == {1: 3}
    assert "client 1 (node 11) is left out: its reply is empty or malformed" in caplog.text


def crash():
    raise KeyboardInterrupt


def test_a_server_that_dies_within_a_round_resumes_with_new_nodes(grid, unbroken, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        grid.train(5, crash, checkpoint=tmp_path)
    (again := Grid()).start(20, 0)
    assert_allclose(again.train(checkpoint=tmp_path).x, unbroken, atol=1e-6)
    assert again.exchanges == 5  # greeting, start, two rounds, end
    with pytest.raises(fl.InputError, match="it has another settings"):
        Grid().train(method=ff.scaffold(0.2), checkpoint=tmp_path)


@pytest.mark.extended
def test_a_private_round_is_not_asked_twice(grid, tmp_path):
    options = {"method": fl.distributed.diff2(), "key": None, "checkpoint": tmp_path}
    with pytest.raises(KeyboardInterrupt):
        grid.train(5, crash, **options)
    fit = (again := Grid()).train(**options)
    assert again.exchanges == 4 and "ε = 3 " in str(fit) and "covers all that leaves a client" in str(fit)


def test_the_error_of_a_private_node_stays_there(grid, caplog):
    def load(context):
        raise ValueError("cannot parse the blood pressure '187'")

    apps = fl.compat.flower.apps(fl.distributed.diff2(), loss, START, load, cache=None)
    grid.client = apps.client
    grid.after = 0
    with pytest.raises(fl.RunError, match="its own log says why") as raised:
        apps.server(grid, None)
    assert "187" not in str(raised.value) and "'187'" in caplog.text


@pytest.mark.extended
def test_ferret_sends_seeds_and_coefficients_down_and_a_restarted_node_catches_up(grid):
    def wide(x, rows):
        return loss(x.reshape(2, -1).mean(1), rows)

    start = np.zeros(1000, np.float32)
    method = ff.ferret(1.0, 8, momentum=0.5, local_steps=2)
    fit = grid.train(4, lambda: grid.start(12, 1), method, start, wide)
    assert_allclose(fit.x, ff.train(wide, start, list(ROWS), method, rounds=4).x, atol=1e-5)
    assert grid.sizes[3] == grid.sizes[-2] == 4 * (2 * (8 + 2 + 1) + 1)
