"""A server and nodes that share nothing but letters, against the simulation."""

import json

import equinox as eqx
import jax
import numpy as np
import optax
import pandas as pd
import pytest
from numpy.testing import assert_allclose

from fallline import Ending, InputError
from fallline import distributed as fd
from fallline import federated as ff
from fallline.federated._deployment.agreement import Agreement, NodeMessage
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

DRAW = np.random.default_rng(0)
CLIENTS = [{"rows": DRAW.normal(size=(10, 2)), "y": DRAW.integers(0, 2, 10)} for _ in range(3)]
START = DRAW.normal(size=(2, 6)), DRAW.normal(size=(6, 2)), np.zeros(2)
# Only a simulation measures a step size that is left out.
METHODS = {
    "curricula around FedSpeed": lambda: ff.fed_curricula(
        ff.fed_speed(0.1, sampled=2), scorer="mix", client_order="anti"
    ),
    "adversarial": lambda: ff.fed_adversarial(0.1),
    "decentralized_noise": lambda: fd.decentralized_noise(0.1, threshold=0.5, local_models=True),
    "diff2": lambda: fd.diff2(restart=2, local_steps=2, sampled=0.25, noise_by="clients"),
    "ferret": lambda: ff.ferret(0.1, directions=3, momentum=0.2),
    "ferret, sent whole": lambda: ff.ferret(0.1, directions=12, sampled=2, blockwise=True).for_deployment(),
    "fed_loge": lambda: ff.fed_loge(0.1),
    "fot": lambda: ff.fot(0.1),
    "fzoos": lambda: ff.fzoos(0.01, local_steps=2, active=1, features=20, nearest=12),
}


def loss(x, batch):
    return optax.softmax_cross_entropy_with_integer_labels(batch["rows"] @ x[0] @ x[1] + x[2], batch["y"])


def agreement(method, start=START, key=0):
    return Agreement(method, loss, start, 2, 4, 0.2, None, key, evaluate=True)


def run(agreements, on_the_way=lambda node, asked, reply: reply, clients=CLIENTS):
    """The result, the model that each node gets, and what the server said."""
    kept = [{} for _ in agreements]
    models = {}
    said = []

    def carried(letter):
        return NodeMessage(json.loads(json.dumps(letter.header)), letter.arrays)

    def post(letters):
        replies = {}
        for i, letter in letters.items():
            reply = handle_message(
                agreements[i], clients[i], carried(letter), kept[i], lambda x, i=i: models.update({i: x})
            )
            if reply := on_the_way(i, letter.header, carried(reply)):
                replies[i] = reply
        return replies

    return Server(agreements[0], range(len(agreements)), post, said.append).train(lambda *_: None), models, said


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_every_method_with_a_server_ends_where_its_simulation_does(name, x64):
    real, models, _ = run([agreement(METHODS[name]())] * 3)
    simulated = ff.train(loss, START, CLIENTS, METHODS[name](), rounds=2, batch_size=4, key=0, evaluate=True)
    found, expected = ((f.common, f.losses, f.state.server, f.state.bytes_up, f.state.calls) for f in (real, simulated))
    jax.tree.map(lambda a, b: assert_allclose(a, b, atol=1e-7), (found, models[2]), (expected, simulated.model(2)))


@pytest.mark.extended
@pytest.mark.slow
def test_replies_that_are_lost_or_spoiled_count_on_neither_side(x64):
    def first_reply(change):
        return lambda node, asked, reply: change(reply) if (node, asked.get("round")) == (1, 0) else reply

    def without_node(letter):
        return None

    def with_nan(letter):
        return letter._replace(arrays=[np.full_like(a, 255) for a in letter.arrays])

    method = ff.scaffold()
    runs = [run([agreement(method)] * 2, first_reply(c)) for c in (without_node, with_nan, lambda _: NodeMessage({}))]
    for (fit, _, said), words in zip(runs, ("did not answer", "not finite", "other shapes"), strict=True):
        assert fit.left_out == {1: 1} and said[0].startswith("client 1 (node 1) is left out") and words in said[0]

    # The same in a simulation: one round in which client 1 has no weight, and one with both.
    training = [ff.clients.split_held_out_rows(own, 0.2, i)[0] for i, own in enumerate(CLIENTS[:2])]
    both = ff.Clients(loss, training, 4)
    key = jax.random.key(0)
    state = method.init(both, START, key=key)
    for t, problem in enumerate([eqx.tree_at(lambda p: p.normalized_weights, both, np.array([0.5, 0])), both], 1):
        state = eqx.filter_jit(method.step)(problem, state, key=jax.random.fold_in(key, t))
    for fit, *_ in runs:
        assert_allclose(fit.x[0], state.x[0], atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("times", [np.full(6, 1.7e9 + 3), np.full(6, 17 * 10**17 + 3)], ids=["float64", "int64"])
def test_a_loss_in_pytorch_gets_the_data_of_a_node_unrounded(times, x32):
    torch = pytest.importorskip("torch")

    def losses(net, times):
        return (net(torch.ones(len(times), 1).double())[:, 0] - times % 10) ** 2

    module = torch.nn.Linear(1, 1, bias=False).double()
    method = fd.decentralized_noise(0.5, threshold=0.0)
    fit, *_ = run([Agreement(method, losses, module, 1, 4, 0.2, None, 0)] * 2, clients=[times, times])
    assert fit.x.weight.item() == pytest.approx(3)


def test_a_node_with_another_method_or_model_is_refused_and_silence_interrupts_the_run(x64):
    wider = np.ones((2, 7)), np.ones((7, 2)), np.zeros(2)
    agreements = [agreement(ff.fed_avg()), agreement(ff.fed_prox()), agreement(ff.fed_avg(), wider)]
    fit, _, said = run(agreements, lambda node, asked, reply: None if asked["kind"] == "ask" else reply)
    assert said[0] == "node 1 is rejected: it has the method FedProx, not FedAvg"
    assert said[1].startswith("node 2 is rejected: it has the model float64[2,7]")
    assert fit.status.ending is Ending.INTERRUPTED and not fit.success
    assert said[1] in str(fit) and "no node has answered" in str(fit)
    assert agreement(ff.fed_avg(0.2)).settings_fingerprint != agreements[0].settings_fingerprint
    with pytest.raises(InputError, match="method: got DoubleSqueeze"):
        agreement(fd.double_squeeze(0.1))


def test_without_a_key_none_travels_and_runs_differ(x64):
    def watch(node, asked, reply):
        assert asked.get("key") is None
        return reply

    first, second = (run([agreement(ff.fed_avg(), key=None)], watch)[0].x[0] for _ in range(2))
    assert not np.allclose(first, second)


@pytest.mark.extended
@pytest.mark.slow
def test_the_frames_of_the_nodes_are_matched_by_name(x64):
    frames = [own | {"rows": pd.DataFrame(own["rows"], columns=["a", 7])} for own in CLIENTS[:2]]
    frames[1]["rows"] = frames[1]["rows"][[7, "a"]]
    agreed = agreement(ff.fed_avg(0.1))
    kept = [{}, {}]

    def post(letters):
        return {i: handle_message(agreed, frames[i], letter, kept[i], id) for i, letter in letters.items()}

    fit = Server(agreed, [1, 0], post, print).train(lambda *_: None)
    assert_allclose(fit.x[0], run([agreed] * 2)[0].x[0])
    assert "in the order ['a', '7']" in str(fit)


def test_a_node_with_other_columns_or_another_number_in_an_array_is_refused(x64):
    def post(letters):
        tables = [pd.DataFrame(CLIENTS[0]["rows"], columns=list(names)) for names in ("bc", "ab", "ab")]
        return {i: handle_message(agreed, CLIENTS[0] | {"rows": tables[i]}, letters[i], {}, print) for i in letters}

    agreed = agreement(ff.fed_avg())
    said = []
    assert Server(agreed, range(3), post, said.append).nodes == [1, 2]
    assert said == ["node 0 is rejected: it has the columns ['b', 'c'], not ['a', 'b']"]
    assert (
        agreement(fd.diff2(clip=jax.numpy.array(1.0))).settings_fingerprint
        != agreement(fd.diff2(clip=jax.numpy.array(9.0))).settings_fingerprint
    )
