"""Compressed, delayed, lossy, attacked and private training of a convolutional network on all of Fashion-MNIST.

Eight workers with batches of 32 take the gradients of five passes over the data; for robust aggregation they are ten
with batches of 26. A method that has no default step size starts from 0.1, and majority vote from 0.001. The private
methods have 100 clients and ε = 3. A round of DIFF2 between two restarts takes two gradients of each row,
so its 12 rounds take the gradients of 20.
"""

import functools

import optax

import fallline as fl
from benchmarks import fashion
from fallline import distributed as fd

STEPS = 1170
LOCAL_STEPS = 10
RUNS = 3


def on_workers(method, step_size, *, default=None, workers=8):
    data = fd.shard(fashion.images_and_labels("train"), workers)
    problem = fd.Sharded(fashion.loss, data, batch_size=round(256 / workers))
    solver = method(step_size or default)
    run = fl.minimize(problem, fashion.initial_weights(), solver, steps=STEPS, key=0)
    state = run.state.inner if isinstance(solver, fd.Averaged) else run.state
    dense = 4 * fl.core.arrays.trees.flat_size(run.x) * STEPS
    sent, received = (float(getattr(state, name, dense)) / 1e6 for name in ("bytes_up", "bytes_down"))
    figures = {"MB sent": sent, "MB received": received}
    return fashion.accuracies(run.x) | figures | fashion.measured_step_size(run)


def trained(method, clients, rounds, **options):
    images, labels = fashion.images_and_labels("train")
    parts = [(images[i::clients], labels[i::clients]) for i in range(clients)]
    weights = fashion.initial_weights()
    return fl.federated.train(fashion.loss, weights, parts, method, rounds=rounds, held_out=0, key=0, **options)


def co2(step_size):
    fit = trained(fd.co2(step_size, local_steps=LOCAL_STEPS), 8, rounds := STEPS // LOCAL_STEPS, every=rounds // 5)
    megabytes = 4 * fl.core.arrays.trees.flat_size(fit.x) * rounds / 1e6
    return (
        fashion.accuracies(fit.x) | {"MB sent": megabytes, "MB received": megabytes} | fashion.measured_step_size(fit)
    )


def aggregated(aggregator, attack=None, worker=None):
    def method(step_size):
        server = fd.Step(optax.sgd, learning_rate=step_size)
        return fd.Round(worker or fd.Gradient(), fd.Plain(), aggregator, fd.Plain(), server, attack=attack)

    return method


def private(step_size, *, rounds, restart=None):
    fit = trained(fd.diff2(restart=restart) if step_size is None else fd.diff2(step_size, restart=restart), 100, rounds)
    return fashion.accuracies(fit.x) | {"MB sent": float(fit.state.bytes_up) / 1e6} | fashion.measured_step_size(fit)


def case(method, default, runs=RUNS, **options):
    return functools.partial(on_workers, method, default=default, **options), default, runs


ATTACK = fd.SignFlip(2, 5.0)
CASES = {
    "all-reduce": case(aggregated(fd.Mean()), 0.1, 3),
    "DoubleSqueeze": case(fd.double_squeeze, None, 3),
    "top-k": case(fd.topk_sparsified, None, 3),
    "Mem-SGD": case(lambda step_size: fd.mem_sgd(step_size=step_size / 8, shift=1), 0.1),  # it adds the workers' steps
    "majority vote": (*case(fd.sign_sgd_majority_vote, 0.001, 2), 1 / 3),
    "CO2": (co2, 0.1, RUNS, 2),
    "lossy links": case(fd.unreliable_network, None, 2),
    "median, sign flip": case(aggregated(fd.Median(), ATTACK), 0.1, 1, workers=10),
    "median of momenta, sign flip": case(aggregated(fd.Median(), ATTACK, fd.Momentum()), 0.1, 2, workers=10),
    "private gradient descent, 20 rounds": (functools.partial(private, rounds=20, restart=1), 0.1, 1),
    "private gradient descent, 12 rounds": (functools.partial(private, rounds=12, restart=1), 0.1, RUNS, 2),
    "DIFF2, 12 rounds": (functools.partial(private, rounds=12, restart=3), 0.1, RUNS, 2),
}

if __name__ == "__main__":
    fashion.main(CASES, "MB sent", "MB received")
