"""A round of 1,000 clients with 10 steps each on a network 64–32–10, against other simulators and against its floor.

    taskset -c 0 python -m benchmarks.federated.federated [peers] [floors] [memory] [flower]

Times are CPU times. Peers that are not installed are left out: fedjax, torch, pfl, flwr[simulation].
"""

import importlib.util
import os
import sys
import time

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

from benchmarks.timing import first_and_later, interleaved, report, versioned
from fallline import federated as ff
from fallline.core.algorithms.solver import numbers_as_arrays

CLIENTS = 1000
STEPS = 10
BATCH = 16
RATE = 0.1
DRAW = np.random.default_rng(0)
KEY = jax.random.key(0)
PIXELS = np.float32(load_digits().data / 16)
LABELS = load_digits().target
START = [np.float32(0.1 * DRAW.normal(size=shape)) for shape in ((64, 32), 32, (32, 10), 10)]


def of_sizes(sizes):
    return [(PIXELS[rows], LABELS[rows]) for rows in (DRAW.integers(0, len(LABELS), n) for n in sizes)]


EQUAL = of_sizes([STEPS * BATCH] * CLIENTS)
UNEQUAL = of_sizes(DRAW.integers(20, 300, 2 * CLIENTS))


def loss(x, batch):
    scores = jax.nn.relu(batch[0] @ x[0] + x[1]) @ x[2] + x[3]
    return optax.softmax_cross_entropy_with_integer_labels(scores, batch[1])


def ours(method, clients=EQUAL):
    problem = ff.Clients(loss, clients, BATCH)
    method = numbers_as_arrays(method, np.float32)
    state = None
    step = eqx.filter_jit(lambda fixed, state: fixed[0].step(fixed[1], state, key=fixed[2]), donate="all-except-first")

    def run():
        nonlocal state
        if state is None:  # the first call includes the initialization
            state = eqx.filter_jit(method.init)(problem, START, key=KEY)
        state = jax.block_until_ready(step((method, problem, KEY), state))

    return run


def floor(gradients, at_once=8):
    """So many gradients with their updates for each client, on batches that lie ready: no drawing, no averaging."""
    batches = [
        jnp.asarray(np.stack(a)).reshape(CLIENTS, STEPS, BATCH, *a[0].shape[1:]) for a in zip(*EQUAL, strict=True)
    ]

    def step(x, batch):
        for _ in range(gradients // STEPS):
            x = optax.tree.add_scale(x, -RATE, jax.grad(lambda x: loss(x, batch).mean())(x))
        return x, None

    run = jax.jit(lambda x, data: jax.lax.map(lambda own: jax.lax.scan(step, x, own)[0][3], data, batch_size=at_once))
    return lambda: run(START, batches).block_until_ready()


def with_fedjax():
    import fedjax

    jax.tree_map = jax.tree.map  # fedjax uses the old name
    gradient = jax.jit(jax.grad(lambda x, batch, key: loss(x, (batch["x"], batch["y"])).mean()))
    batches = fedjax.ShuffleRepeatBatchHParams(batch_size=BATCH, num_epochs=None, num_steps=STEPS)
    sgd = fedjax.optimizers.sgd
    method = fedjax.algorithms.fed_avg.federated_averaging(gradient, sgd(RATE), sgd(1.0), batches)
    key = jax.random.PRNGKey(0)
    state = method.init(jax.device_put(START))
    clients = [(i, fedjax.ClientDataset({"x": x, "y": np.int32(y)}), key) for i, (x, y) in enumerate(EQUAL)]
    return lambda: jax.block_until_ready(method.apply(state, clients)[0].params)


def in_torch():
    import torch

    torch.set_num_threads(1)
    network = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    network.loss = lambda x, y: torch.nn.functional.cross_entropy(network(x), y)
    return torch, network, [[torch.from_numpy(a) for a in own] for own in EQUAL]


def with_torch():
    torch, network, clients = in_torch()
    sgd = torch.optim.SGD(network.parameters(), RATE)

    def run():
        common = {name: a.clone() for name, a in network.state_dict().items()}
        total = {name: torch.zeros_like(a) for name, a in common.items()}
        for x, y in clients:
            network.load_state_dict(common)
            for rows in torch.randint(len(y), (STEPS, BATCH)):
                sgd.zero_grad()
                network.loss(x[rows], y[rows]).backward()
                sgd.step()
            for name, a in network.state_dict().items():
                total[name] += a / CLIENTS
        network.load_state_dict(total)

    return run


def with_pfl():
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.data import FederatedDataset, get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.model.pytorch import PyTorchModel

    torch, network, clients = in_torch()
    network.metrics = lambda *batch, **options: {}
    model = PyTorchModel(network, torch.optim.SGD, torch.optim.SGD(network.parameters(), 1.0))
    data = FederatedDataset.from_slices(dict(enumerate(clients)), get_user_sampler("minimize_reuse", range(CLIENTS)))
    one_round = NNAlgorithmParams(1, 10**6, train_cohort_size=CLIENTS, val_cohort_size=0)
    local = NNTrainHyperParams(local_num_epochs=1, local_learning_rate=RATE, local_batch_size=BATCH)
    parts = one_round, SimulatedBackend(data, None), model, local, NNEvalHyperParams(local_batch_size=None)
    return lambda: FederatedAveraging().run(*parts, send_metrics_to_platform=False)


def peers():
    runs = {
        "fed_avg": ours(ff.fed_avg(RATE)),
        "scaffold, sampled from 2,000 clients of unequal sizes": ours(ff.scaffold(sampled=CLIENTS), UNEQUAL),
    }
    others = {"fedjax": ("", with_fedjax), "torch": ("a loop in ", with_torch), "pfl": ("", with_pfl)}
    runs |= {how + versioned(name): make() for name, (how, make) in others.items() if importlib.util.find_spec(name)}
    report("a round of 1,000 clients", first_and_later(runs, 2), "5 times fedjax, 20 times torch")


def floors():
    methods = {"fed_avg": (ff.fed_avg(), 10), "ferret": (ff.ferret(), 10), "fed_speed": (ff.fed_speed(), 20)}
    runs = {name: ours(method) for name, (method, _) in methods.items()} | {
        f"{n} gradients": floor(n) for n in (10, 20)
    }
    seconds = interleaved(runs, 7, 1, min, time.process_time)
    ratios = {name: seconds[name] / seconds[f"{n} gradients"] for name, (_, n) in methods.items()}
    report("time of a round over that of its gradients alone", ratios, "1.2")


def memory():
    found = {}
    method = ff.fed_avg()
    for count in (100, 10_000):
        problem = ff.Clients(lambda x, rows: jnp.sum(jnp.tanh(rows @ x), axis=1), [PIXELS[:4]] * count, 4)
        state = eqx.filter_eval_shape(method.init, problem, jnp.zeros((64, 15_625)), key=KEY)
        program = jax.jit(lambda problem, state: method.step(problem, state, key=KEY)).lower(problem, state).compile()
        found[f"{count:,} clients"] = program.memory_analysis().temp_size_in_bytes / 1e6
    report("MB that a round holds besides data and state, for a million parameters", found, "flat")


def flower(count=100):
    """Flower's simulation with clients who only send the model back: a bound from below, in wall time."""
    os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    from flwr.app import ArrayRecord, Message, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp
    from flwr.simulation import run_simulation

    server = ServerApp()
    client = ClientApp()
    own = ours(ff.fed_avg(), EQUAL[:count])
    client.train()(lambda message, context: Message(message.content, reply_to=message))

    @server.main()
    def lead(grid, context):
        def echo():
            sent = [Message(RecordDict({"x": ArrayRecord(START)}), node, "train") for node in grid.get_node_ids()]
            assert sum(reply.has_content() for reply in grid.send_and_receive(sent)) == count

        while len(list(grid.get_node_ids())) < count:
            time.sleep(0.1)
        report(f"seconds for {count} clients", interleaved({"ours": own, "Flower, without training": echo}, 2, 1, min))

    ray = {"num_cpus": 1, "include_dashboard": False, "_node_ip_address": "127.0.0.1"}
    run_simulation(server, client, count, backend_config={"client_resources": {"num_cpus": 1}, "init_args": ray})


if __name__ == "__main__":
    for part in sys.argv[1:] or ["peers", "floors", "memory"]:
        {"peers": peers, "floors": floors, "memory": memory, "flower": flower}[part]()
