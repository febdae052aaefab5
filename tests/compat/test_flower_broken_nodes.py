"""Three nodes of Flower in this process, of which one is broken. It must not end the run, or set another's work."""

import copy
import io
import json

import jax
import numpy as np
import pytest

import fallline as fl

app = pytest.importorskip("flwr.app")

ROWS = np.random.default_rng(0).normal(size=(3, 20, 3)).astype(np.float32)
NODES = (10, 11, 12)


def squares(x, rows):
    return (rows[:, :2] @ x - rows[:, 2]) ** 2


@pytest.fixture
def federate(monkeypatch):
    """Runs one round. `spoil(kind, words, arrays)` changes the replies of the node `broken`."""
    from flwr.supercore.task_identity import TaskIdentity

    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    honest_replies = {}

    def run(spoil, loss=squares, method=None, broken=12, data=ROWS, **options):
        results = []
        both = fl.compat.flower.apps(
            method or fl.federated.fed_avg(0.1, local_steps=1),
            loss,
            np.zeros(2, np.float32),
            lambda context: data[context.node_config["partition-id"]],
            on_server=lambda context, fit: results.append(fit),
            **{"nodes": 3, "rounds": 1, "key": 0, "timeout": 1, "cache": None} | options,
        )
        contexts = {node: app.Context(1, node, {"partition-id": node - 10}, app.RecordDict(), {}) for node in NODES}

        class Grid:
            def get_node_ids(self):
                return list(contexts)

            def send_and_receive(self, messages, timeout):
                for message in messages:
                    node = message.metadata.dst_node_id
                    kind = json.loads(message.content["letter"]["words"])["kind"]
                    if (node, kind) not in honest_replies:  # a fuzzer need not wait for the same answers again
                        honest_replies[node, kind] = both.client(message, contexts[node]).content
                    content = copy.deepcopy(honest_replies[node, kind])
                    if node == broken:
                        words = json.loads(content["letter"]["words"])
                        spoil(kind, words, content["letter, arrays"])
                        content["letter"]["words"] = json.dumps(words)
                    yield app.Message(content, reply_to=message)

        both.server(Grid(), app.Context(1, 1, {}, app.RecordDict(), {}))
        return results[0]

    return run


def written(write):
    file = io.BytesIO()
    write(file)
    return file.getvalue()


def set_content(arrays, name, content):
    arrays[name] = app.Array("uint8", (8,), "numpy.ndarray", content)


HEADER = {"descr": "|u1", "fortran_order": False, "shape": (10**15,)}
CONTENTS = {
    "a huge shape": written(lambda file: np.lib.format.write_array_header_1_0(file, HEADER)),
    "an archive": written(lambda file: np.savez(file, np.zeros(8, np.uint8))),
    "a broken archive": b"PK\x03\x04" + bytes(40),
    "too many bytes": written(lambda file: np.save(file, np.zeros(9, np.uint8))),
    "nothing": b"",
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", CONTENTS)
def test_a_node_with_a_malformed_array_is_left_out(federate, name):
    def spoil(kind, words, arrays):
        if kind == "ask":
            set_content(arrays, "0", CONTENTS[name])

    assert federate(spoil).left_out == {2: 1}


@pytest.mark.extended
@pytest.mark.slow
def test_a_number_that_no_float_holds_is_no_loss(federate):
    fit = federate(lambda kind, words, arrays: words.update({"loss": 10**400} if kind == "end" else {}))
    assert np.isnan(fit.losses).tolist() == [False, False, True]


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("step_size", "succeeds"), [(0.1, True), (100.0, False)])
def test_the_huge_gain_of_one_node_does_not_decide_the_success(federate, step_size, succeeds):
    data = [(rows[:, :2], rows[:, 0]) for rows in ROWS]

    def loss(x, batch):
        return (batch[0] @ x - batch[1]) ** 2

    def run(kind, reported):
        method = fl.federated.fed_avg(step_size, local_steps=1)
        return federate(
            lambda k, words, _: words.update({"loss": reported} if k == kind else {}), loss, method, data=data
        )

    for kind, reported in [("start", np.inf), ("start", 1e308), ("end", -np.inf), ("end", -1e30)]:
        assert run(kind, reported).success == succeeds
    assert not run("end", np.nan).success


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("broken", [10, 12])
@pytest.mark.parametrize("form", [[[10**15], "float32"], [[0, 10**15], "float32"], [[3], "object"], [[], "float32"]])
def test_a_form_that_cannot_be_used_does_not_become_the_servers(federate, form, broken):
    fit = federate(
        lambda kind, words, _: words.update({"form": {"array": form}} if kind == "hello" else {}), broken=broken
    )
    assert [remark.startswith(f"node {broken} is rejected") for remark in fit.remarks] in ([True], [])
    assert np.isfinite(fit.losses).all() and np.any(fit.x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "batch_size"),
    [(fl.federated.fed_avg(0.1, local_steps=1), None), (fl.federated.fed_curricula(fl.federated.fed_avg(0.1)), 4)],
    ids=["all rows", "sorted rows"],
)
def test_the_size_that_one_node_states_does_not_set_the_work_of_the_others(federate, method, batch_size):
    lengths = []

    def loss(x, rows):
        count = len(rows)
        jax.debug.callback(lambda: lengths.append(count))  # where it runs, not where it is only traced
        return squares(x, rows)

    def spoil(kind, words, arrays):
        words.update({"size": 10**6} if kind == "hello" else {})

    federate(spoil, loss, method, batch_size=batch_size)
    assert max(lengths) <= 20


@pytest.mark.extended
@pytest.mark.slow
def test_a_budget_of_ferret_does_not_set_the_length_of_a_loop(federate):
    def spoil(kind, words, arrays):
        if kind == "ask":
            set_content(arrays, "1", written(lambda file: np.save(file, np.int32([2**31 - 1]).view(np.uint8))))

    assert federate(spoil, method=fl.federated.ferret(0.1, 2, dense=True)).left_out == {2: 1}


VALUES = [None, True, -1, 2**31, 10**400, 1e308, float("nan"), "", "\x1b[2J" * 999, [], [[]], {}, {"array": 1}, [0, 1]]
WORDS = ["error", "is_lost", "loss", "size", "place", "form", "columns", "widths", "layers", "has_size", "buffers"]


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["hello", "start", "ask", "end"])
def test_no_fuzzed_reply_ends_the_run(federate, kind, caplog):
    random = np.random.default_rng(len(kind))

    def spoil(letter, words, arrays):
        if letter != kind:
            return
        for name in random.choice(WORDS, random.integers(3)):
            words[name] = VALUES[random.integers(len(VALUES))]
        if len(arrays) and random.random() < 0.8:
            name = str(random.integers(len(arrays)))
            content = np.frombuffer(arrays[name].data, np.uint8).copy()
            content[random.integers(128, size=random.integers(3))] = random.integers(256)  # in its header
            set_content(arrays, name, np.resize(content, len(content) + random.choice([0, 0, -3, 5, -130])).tobytes())
        if random.random() < 0.2:
            set_content(arrays, str(random.integers(9)), random.bytes(random.integers(200)))

    federate(lambda *_: None)
    for _ in range(40):
        fit = federate(spoil, broken=int(random.choice(NODES)))
        assert fit.status.ending is fl.Ending.STEP_LIMIT
        assert np.isfinite(fit.x).all() and np.any(fit.x)
    assert "\x1b" not in caplog.text
