"""PyTorch modules as the clients' model, against FedAvg written in PyTorch and against the same model in JAX."""

import copy
import dataclasses
import functools
import itertools
import json
from concurrent.futures import ThreadPoolExecutor

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

import fallline as fl
from fallline import InputError
from fallline import federated as ff
from fallline.federated._deployment.agreement import Agreement
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

ROWS = torch.tensor(np.random.default_rng(0).normal(3, 1, (2, 20, 3)), dtype=torch.float32)
CLIENTS = [(rows, (rows[:, 0] > 3).long()) for rows in ROWS]


def network(*between):
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), *between, torch.nn.Linear(4, 2))


def loss(module, batch):
    return torch.nn.functional.cross_entropy(module(batch[0]), batch[1], reduction="none")


def vector(module):
    return torch.nn.utils.parameters_to_vector(module.parameters()).detach()


def by_hand(common, streams, optimizer, weights=(1, 1), rounds=3):
    """FedAvg with two local steps."""
    for _ in range(rounds):
        ends = [copy.deepcopy(common) for _ in streams]
        for module, stream in zip(ends, streams, strict=True):
            made = optimizer(module.parameters())
            for batch in itertools.islice(stream, 2):

                def closure(module=module, batch=batch):
                    module.zero_grad()
                    value = loss(module, batch).mean()
                    value.backward()
                    return value.detach()

                made.step(closure)
        mean = sum(weight * vector(module) for weight, module in zip(weights, ends, strict=True)) / sum(weights)
        torch.nn.utils.vector_to_parameters(mean, common.parameters())
    return common


def on_nodes(method, start, clients=CLIENTS, rounds=2, **options):
    """The result of a server and nodes that exchange only letters, and the nodes' models."""
    agreed = Agreement(method, loss, start, rounds, 8, 0.2, None, 0)
    kept = options.pop("kept", [{}, {}])
    models = {}

    def carry(letter):
        return letter._replace(header=json.loads(json.dumps(letter.header)))

    def ask(i, letter):
        return carry(
            handle_message(agreed, clients[i], carry(letter), kept[i], functools.partial(models.__setitem__, i))
        )

    server = Server(agreed, range(2), lambda letters: {i: ask(i, own) for i, own in letters.items()}, print, **options)
    return server.train(lambda *_: None), models


def loaders(sizes=(20, 12), **options):
    sets = [torch.utils.data.TensorDataset(X[:n], y[:n]) for (X, y), n in zip(CLIENTS, sizes, strict=True)]
    return [torch.utils.data.DataLoader(data, batch_size=8, **options) for data in sets]


def smooth_network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 6), torch.nn.Tanh(), torch.nn.Linear(6, 2))


def test_fed_avg_takes_the_steps_of_pytorch_and_leaves_the_module_alone():
    start = network()
    generator = torch.get_rng_state()
    fit = ff.train(loss, start, CLIENTS, ff.fed_avg(0.1, local_steps=2), rounds=3, batch_size=None, held_out=0)
    assert torch.get_rng_state().equal(generator)
    common = by_hand(network(), list(map(itertools.repeat, CLIENTS)), functools.partial(torch.optim.SGD, lr=0.1))
    assert_allclose(vector(fit.x), vector(common), atol=1e-5)
    assert_allclose(fit.x[1].running_mean, common[0](ROWS).mean((0, 1)).detach(), atol=0.05)
    assert loss(fit.x.eval(), CLIENTS[0]).mean().item() == pytest.approx(fit.losses[0], rel=1e-4)
    assert start.training and vector(start).equal(vector(network())) and not start[1].running_mean.any()


@pytest.mark.parametrize(
    ("step_size", "ours", "theirs"),
    [
        (0.05, torch.optim.AdamW, torch.optim.AdamW),
        (0.05, optax.adam, torch.optim.Adam),
        (0.05, lambda weights, rate: torch.optim.Adagrad(weights, rate), torch.optim.Adagrad),
        (None, functools.partial(torch.optim.Adamax, lr=0.05), torch.optim.Adamax),
        (None, lambda weights: torch.optim.RMSprop(weights, 0.05), torch.optim.RMSprop),
        (0.05, *[functools.partial(torch.optim.LBFGS, max_iter=2)] * 2),
    ],
)
def test_any_optimizer_steps_on_the_batches_of_the_loaders(step_size, ours, theirs):
    fit = ff.train(loss, smooth_network(), loaders(), ff.fed_avg(step_size, local_steps=2, optimizer=ours), rounds=3)
    streams = list(map(itertools.cycle, loaders()))
    expected = by_hand(smooth_network(), streams, functools.partial(theirs, lr=0.05), (20, 12))
    assert_allclose(vector(fit.x), vector(expected), atol=1e-4)


METHODS = {
    "fed_prox": lambda: ff.fed_prox(optax.linear_schedule(0.1, 0.05, 2), 0.5, local_steps=2, sampled=1),
    "scaffold": lambda: ff.scaffold(0.1, local_steps=2),
    "fed_nova": lambda: ff.fed_nova(0.1),
    "curricula around FedSpeed": lambda: ff.fed_curricula(
        ff.fed_speed(0.1, local_steps=2, sampled=1, relaxation=0.1), scorer="mix", client_order="anti"
    ),
    # Its one step reaches a corner from any random start.
    "adversarial": lambda: ff.fed_adversarial(0.1, 1e-3, attack_steps=1, attack_step_size=1.0, local_steps=2),
    "fed_loge": lambda: ff.fed_loge(0.1, local_steps=2),
    "fot": lambda: ff.fot(0.1, local_steps=2),
    "ferret": lambda: ff.ferret(0.1, 5, local_steps=2),
    "ferret in blocks": lambda: ff.ferret(0.1, 11, local_steps=2, blockwise=True, momentum=0.3, redrawn=False),
    "ferret, shared and dense": lambda: ff.ferret(0.1, 9, local_steps=2, blockwise=True, shared=True, dense=True),
}


def jax_loss(x, batch):
    scores = jnp.tanh(batch[0] @ x["0.weight"].T + x["0.bias"]) @ x["2.weight"].T + x["2.bias"]
    return optax.softmax_cross_entropy_with_integer_labels(scores, batch[1])


@pytest.mark.parametrize("name", METHODS)
def test_a_rule_takes_the_same_steps_in_both_libraries(name):
    start = {name: p.numpy() for name, p in smooth_network().state_dict().items()}
    options = {"rounds": 3, "batch_size": 8, "evaluate": False}
    clients = [CLIENTS[0], tuple(a[:9] for a in CLIENTS[1])]
    ours = ff.train(loss, smooth_network(), clients, METHODS[name](), **options)
    theirs = ff.train(jax_loss, start, clients, METHODS[name](), **options)
    for name, weights in ours.model(1).state_dict().items():
        assert_allclose(weights, theirs.model(1)[name], atol=2e-5)
    assert (ours.state.bytes_up, ours.state.bytes_down) == (theirs.state.bytes_up, theirs.state.bytes_down)
    assert ours.calls.as_dict() == theirs.calls.as_dict()


@pytest.mark.extended
@pytest.mark.parametrize("name", METHODS)
def test_real_nodes_with_dropout_end_where_the_simulation_does(name):
    start = network(torch.nn.Dropout(0.5), torch.nn.Linear(4, 6), torch.nn.Linear(6, 4))
    method = ff.fed_loge(0.1, local_steps=2, sparsity=0.3) if name == "fed_loge" else METHODS[name]()
    if "ferret" in name and method.blockwise:
        method = dataclasses.replace(method, directions=15)
    real, models = on_nodes(method, start)
    simulated = ff.train(loss, start, CLIENTS, method, rounds=2, batch_size=8)
    torch.testing.assert_close(real.x.state_dict(), simulated.x.state_dict())
    torch.testing.assert_close(models[1].state_dict(), simulated.model(1).state_dict())
    assert_allclose(real.losses, simulated.losses, rtol=1e-4)


def test_threads_may_share_a_module():
    run = functools.partial(ff.train, loss, network(torch.nn.Dropout()), CLIENTS, rounds=2)
    with ThreadPoolExecutor(3) as pool:
        assert len({fit.mean_loss for fit in pool.map(run, [ff.fed_avg(0.1)] * 8)}) == 1


def test_dropout_is_on_in_the_local_steps():
    ends = [ff.train(loss, network(torch.nn.Dropout(p)), CLIENTS, ff.fed_avg(0.1), rounds=1).x for p in (0.0, 0.5)]
    assert not vector(ends[0]).allclose(vector(ends[1]), atol=1e-3)


@pytest.mark.parametrize(
    "method", [ff.scaffold(0.05, local_steps=4), ff.ferret(0.05, 7, local_steps=4, optimizer=torch.optim.Adam)]
)
def test_a_run_on_shuffling_loaders_resumes_bit_for_bit_and_so_do_its_nodes(method, tmp_path):
    start = network(torch.nn.Dropout(0.2))

    def run(rounds, **options):
        return ff.train(loss, start, loaders(shuffle=True), method, rounds=rounds, every=2, **options)

    unbroken = run(5)
    run(3, checkpoint=tmp_path / "simulated")
    resumed = run(5, checkpoint=tmp_path / "simulated")
    torch.testing.assert_close(resumed.x.state_dict(), unbroken.x.state_dict(), rtol=0, atol=0)
    np.testing.assert_equal(resumed.history, unbroken.history)
    assert unbroken.history["step"].tolist() == [0, 2, 4, 5]

    options = {"checkpoint": tmp_path / "real", "kept": [{}, {}]}
    on_nodes(method, start, loaders(shuffle=True), 3, **options)
    real, _ = on_nodes(method, start, loaders(shuffle=True), 5, **options)
    torch.testing.assert_close(real.x.state_dict(), unbroken.x.state_dict())


def test_the_checkpoint_of_another_run_is_refused(tmp_path):
    given = {"loss": loss, "x0": network(), "clients": CLIENTS, "method": ff.fed_avg(0.1), "checkpoint": tmp_path}
    ff.train(**given, rounds=1)
    others = {"loss": lambda *both: 2 * loss(*both), "clients": CLIENTS[::-1], "method": ff.fed_avg(0.2)}
    for name, other in others.items():
        with pytest.raises(InputError, match=f"its {name} is different"):
            ff.train(**given | {name: other}, rounds=2)


def test_only_sampled_clients_are_read_and_an_iterator_ends_the_run():
    read = []

    def stream(number):
        for _ in range(6):
            read.append(number)
            yield CLIENTS[0]

    ff.train(loss, smooth_network(), list(map(stream, range(20))), ff.fed_avg(0.1, local_steps=2, sampled=1), rounds=3)
    assert len(read) == 6
    fit = ff.train(loss, smooth_network(), [stream(0)], ff.fed_avg(0.1, local_steps=2), rounds=5)
    assert "the stream ended after 3 of 5 steps" in fit.warnings


def test_frozen_weights_are_neither_copied_nor_sent():
    start = smooth_network()
    start[0].requires_grad_(False)
    fit = ff.train(loss, start, CLIENTS, ff.fed_avg(0.1), rounds=1)
    assert fit.x[0].weight.data_ptr() == start[0].weight.data_ptr()
    assert fit.state.bytes_up == fit.state.bytes_down == 4 * (6 * 2 + 2)
    terms = Agreement(ff.fed_avg(), loss, start, 1, 8, 0.2, None, 0).settings_fingerprint
    start[0].bias += 1
    assert Agreement(ff.fed_avg(), loss, start, 1, 8, 0.2, None, 0).settings_fingerprint != terms


@pytest.mark.parametrize("unit", [1.0, 1000.0])
def test_the_default_step_size_follows_the_curvature(unit):
    def squares(module, batch):
        return (module(batch[0])[:, 0] - batch[1]).square().mean()

    slopes = torch.tensor([1.0, -2.0, 0.5])
    clients = [(unit * (rows - 3), unit * (rows - 3) @ slopes) for rows in ROWS]
    fit = ff.train(squares, torch.nn.Linear(3, 1, bias=False), clients, rounds=10)
    assert_allclose(vector(fit.x), slopes, atol=1e-3)


def test_nodes_agree_on_a_step_size():
    clients = [(300 * (X - 3), y) for X, y in CLIENTS]
    torch.manual_seed(0)
    fit, _ = on_nodes(ff.fed_avg(), torch.nn.Linear(3, 2), clients)
    assert fit.success and "by short trials" in str(fit)


def test_fot_keeps_the_outputs_of_a_convolution_on_the_old_task():
    torch.manual_seed(0)
    start = torch.nn.Sequential(torch.nn.Conv1d(2, 2, 2), torch.nn.AdaptiveAvgPool1d(1), torch.nn.Flatten())
    new = torch.randn(20, 2, 5)
    old = new * torch.tensor([[1.0], [0.0]])
    first = ff.train(loss, start, [(old, CLIENTS[0][1])], ff.fot(0.1, threshold=0.999), rounds=1)
    second = ff.train(loss, first.x, [(new, CLIENTS[1][1])], ff.fot(0.1, after=first), rounds=2)
    assert "3 of 5" in str(first)
    torch.testing.assert_close(second.x(old), first.x(old))
    assert not second.x(new).allclose(first.x(new), atol=0.01)


def test_rules_and_callbacks_stop_a_run():
    run = functools.partial(ff.train, loss, smooth_network(), CLIENTS, ff.fed_avg(0.1), every=1)
    fit = run(stop=fl.below("value", 0.5), record=("value", "bytes_up"))
    assert fit.status.converged and fit.history["value"][-1] <= 0.5 < fit.history["value"][-2]
    seen = []
    fit = run(rounds=10**6, callback=lambda progress: seen.append(progress.point()) or True)
    assert fit.status.ending is fl.Ending.INTERRUPTED and vector(seen[0]).equal(vector(fit.x))


@pytest.mark.parametrize("method", [ff.fed_avg(0.1), ff.ferret(0.1, 9, blockwise=True)])
def test_a_client_with_nan_is_left_out_and_a_run_of_such_clients_diverges(method):
    spoiled = itertools.repeat((ROWS[0] * np.nan, CLIENTS[0][1]))
    with pytest.warns(UserWarning, match=r"client 1 \(2 times\)"):
        fit = ff.train(loss, network(), [itertools.repeat(CLIENTS[0]), spoiled], method, rounds=2)
    assert all(a.isfinite().all() for a in fit.x.state_dict().values())
    with pytest.warns(UserWarning, match="diverged at step 1"):
        assert not ff.train(loss, network(), [spoiled], method).success


def test_what_cannot_work_is_refused():
    with pytest.raises(InputError, match='reduction="none"'):
        ff.train(lambda *both: loss(*both).mean(), smooth_network(), CLIENTS, fl.distributed.co2(0.1), rounds=1)
    with pytest.raises(InputError, match="without a gradient"):
        ff.train(lambda *both: loss(*both).detach(), network(), CLIENTS)
    with pytest.raises(InputError, match="a DataLoader of that data set"):
        ff.train(loss, network(), [own.dataset for own in loaders()])
    with pytest.raises(InputError, match="a list of batches as DataLoader"):
        ff.train(loss, network(), [CLIENTS])
    with pytest.raises(InputError, match="a curriculum can sort"):
        ff.train(loss, network(), loaders(), ff.fed_curricula())
    with pytest.raises(InputError, match="an instance of Adam"):
        ff.fed_avg(optimizer=torch.optim.Adam(network().parameters()))
    with pytest.raises(InputError, match="has the learning rate 0.2"):
        ff.fed_avg(0.1, optimizer=functools.partial(torch.optim.Adam, lr=0.2))
    with pytest.raises(InputError, match="optimizer: got one of PyTorch"):
        ff.train(lambda x, rows: x * rows, np.ones(1), [np.ones(3)], ff.fed_avg(0.1, optimizer=torch.optim.Adam))


def test_the_checkpoint_of_other_loaders_or_of_another_loss_on_them_is_refused(tmp_path):
    run = functools.partial(ff.train, x0=network(), method=ff.fed_avg(0.1, local_steps=1), checkpoint=tmp_path)
    run(loss, clients=loaders(shuffle=True), rounds=1)
    with pytest.raises(InputError, match="its clients"):
        run(loss, clients=loaders((20, 8), shuffle=True), rounds=2)
    with pytest.raises(InputError, match="its loss is different"):
        run(lambda *both: 2 * loss(*both), clients=loaders(shuffle=True), rounds=2)
    assert run(loss, clients=loaders(shuffle=True, generator=torch.Generator()), rounds=2).state.rounds == 2


@pytest.mark.parametrize("method", [ff.fed_avg, ff.fed_speed, ff.ferret])
def test_a_batch_without_labels_is_no_failure(method):
    """Its mean loss is NaN and its gradient 0, so a loop in PyTorch goes on."""

    def mean_loss(module, batch):
        return torch.nn.functional.cross_entropy(module(batch[0]), batch[1])

    inputs, labels = CLIENTS[0]
    batches = [(inputs - 3, torch.full_like(labels, -100)), *[(inputs - 3, labels)] * 3]
    clients = [torch.utils.data.DataLoader(batches, batch_size=None)]
    fit = ff.train(mean_loss, smooth_network(), clients, method(local_steps=2), rounds=4, held_out=[batches[1]])
    assert fit.success and not fit.left_out
    assert_allclose(fit.losses, mean_loss(fit.x, batches[1]).item(), rtol=1e-5)
    assert fit.losses < 0.9 * fit.losses_before


def test_a_network_that_memorizes_noise_in_a_loader_is_no_success():
    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(10, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(100, 10), torch.randn(100, 1)), 50)

    def squares(module, batch):
        return (module(batch[0]) - batch[1]).square().mean()

    fit = ff.train(squares, network, [loader], ff.fed_avg(0.05), rounds=20)
    assert not fit.success
    assert "pass held_out" in fit.shortfalls[0]


def test_two_untypical_batches_do_not_shrink_the_default_step_size():
    """The trials are judged on the last two batches, whose targets have the other sign."""

    def squares(module, batch):
        return (module(batch[0]) - batch[1]).square().mean()

    start = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(start.weight)
    batches = [(torch.ones(1, 1), torch.full((1, 1), target)) for target in [1.0] * 6 + [-0.5] * 2]
    clients = [torch.utils.data.DataLoader(batches, batch_size=None)]
    assert ff.train(squares, start, clients, ff.fed_avg(local_steps=2), rounds=3).x.weight.item() > 0.3


@pytest.mark.parametrize(("seen", "unseen"), [([0, 1, 2], 3), ([1, 2, 3], 0)])
def test_fed_loge_keeps_a_class_that_few_tokens_have(seen, unseen):
    def token_loss(module, batch):
        return torch.nn.functional.cross_entropy(module(batch[0]).flatten(0, 1), batch[1].flatten())

    labels = torch.tensor([[seen[0]] * 10, [seen[1]] * 9 + [seen[2]]])
    start = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 4))
    clients = [(torch.eye(4)[labels], labels)]
    fit = ff.train(token_loss, start, clients, ff.fed_loge(0.1, local_steps=1), rounds=1, held_out=0, evaluate=False)
    assert (fit.model(0)[1].bias < -20).nonzero().tolist() == [[unseen]]


@pytest.mark.parametrize("is_module", [True, False])
def test_fed_adversarial_attacks_the_inputs_of_a_batch_with_floating_labels_and_a_mask(is_module):
    shapes = set()

    def adversary(losses, inputs, key):
        shapes.add(tuple(inputs.shape))
        return inputs

    def squares(model, batch):
        predicted = model(batch["pixel_values"]).sum(1) if is_module else batch["pixel_values"] @ model
        return (predicted - batch["labels"]) ** 2

    rows = {"attention_mask": np.ones((4, 2), int), "labels": np.ones(4), "pixel_values": np.ones((4, 3))}
    method = ff.fed_adversarial(0.01, adversary=adversary, local_steps=1)
    start = smooth_network() if is_module else np.zeros(3)
    ff.train(squares, start, [rows], method, rounds=1, batch_size=4, held_out=0, evaluate=False)
    assert shapes == {(4, 3)}
