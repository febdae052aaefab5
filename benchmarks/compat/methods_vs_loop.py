"""Methods that run in JAX on a PyTorch module, beside the loop that its user would write.

Both sides take 2,000 gradients of 64 images of Fashion-MNIST, for a convolutional network of 27,000 weights, on one
thread. Our call includes compiling, its records and the final loss on all rows. The bridge's own cost is measured on
`nn.Linear`, as the time of a step with a plain gradient subtracted.
"""

import functools
import itertools

import optax
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fallline as fl
from benchmarks.compat.race_vs_loop import BATCH, ROWS, accuracy, loss, make_model, read
from benchmarks.timing import report, timed

GRADIENTS = 2000
WORKERS = 4
ADAM = fl.optimizer(optax.adam, learning_rate=0.002)


def draw(data, first=0, rows=ROWS):
    chosen = first + torch.randint(rows, (BATCH,))
    return data[0][chosen], data[1][chosen]


def train_by_adam(batches):
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.002)
    for batch in itertools.islice(batches, GRADIENTS):
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
    return model


def train_by_workers(data, rate, send, combine):
    """`send` takes a worker's gradient and its memory, and returns a message and a memory."""
    model = make_model()
    weights = list(model.parameters())
    memories = [0] * WORKERS
    share = ROWS // WORKERS
    for _ in range(GRADIENTS // WORKERS):
        messages = []
        for worker in range(WORKERS):
            gradients = torch.autograd.grad(loss(model, draw(data, worker * share, share)), weights)
            message, memories[worker] = send(torch.cat([part.ravel() for part in gradients]), memories[worker])
            messages.append(message)
        moved = nn.utils.parameters_to_vector(weights).detach() - rate * combine(torch.stack(messages))
        nn.utils.vector_to_parameters(moved, weights)
    return model


def send_top_k(gradient, memory):
    total = gradient + memory
    kept = total.abs().topk(len(total) // 100).indices
    message = torch.zeros_like(total).scatter(0, kept, total[kept])
    return message, total - message


def send_signs(gradient, memory):
    momentum = 0.9 * memory + 0.1 * gradient
    return momentum.sign(), momentum


def list_jobs(data):
    """Return the plain loop and our call of each job."""
    loader = DataLoader(TensorDataset(*data), BATCH, shuffle=True, drop_last=True)
    sharded = fl.distributed.Sharded(loss, fl.distributed.shard(data, WORKERS), BATCH)

    def run(problem, solver, steps=GRADIENTS):
        return lambda: fl.minimize(problem, make_model(), solver, steps=steps, key=0).x

    return {
        "Adam on a `FiniteSum`": (
            lambda: train_by_adam(draw(data) for _ in itertools.count()),
            run(fl.FiniteSum(loss, data, BATCH), ADAM),
        ),
        "Adam on a `Stream`": (
            lambda: train_by_adam(itertools.chain.from_iterable(itertools.repeat(loader))),
            run(fl.Stream(loss, loader), ADAM),
        ),
        "four workers, top 1%": (
            lambda: train_by_workers(data, 0.1, send_top_k, lambda messages: messages.mean(0)),
            run(sharded, fl.distributed.topk_sparsified(0.1, density=0.01), GRADIENTS // WORKERS),
        ),
        "four workers, signs": (
            lambda: train_by_workers(data, 0.001, send_signs, lambda messages: messages.sum(0).sign()),
            run(sharded, fl.distributed.sign_sgd_majority_vote(0.001), GRADIENTS // WORKERS),
        ),
    }


def compare(loop, ours, test):
    row = {}
    for name, call in (("loop", loop), ("ours", ours)):
        torch.manual_seed(0)
        seconds, model = timed(call)
        row |= {f"{name}, s": round(seconds, 1), f"{name}, accuracy": round(accuracy(test, model), 3)}
    return row


def measure_bridge(steps=10_000):
    """Return the milliseconds of a step of SGD on `nn.Linear`, beyond those of a plain gradient."""
    data = torch.randn(ROWS, 48), torch.randn(ROWS)
    layer = nn.Linear(48, 1)

    def squares(layer, batch):
        return (layer(batch[0])[:, 0] - batch[1]).square().mean()

    def take_gradients():
        for _ in range(steps):
            torch.autograd.grad(squares(layer, draw(data)), [layer.weight, layer.bias])

    solver = fl.optimizer(optax.sgd, learning_rate=0.01)
    run = functools.partial(fl.minimize, fl.FiniteSum(squares, data, BATCH), layer, solver, every=steps, key=0)
    seconds = timed(lambda: run(steps=2 * steps))[0] - timed(lambda: run(steps=steps))[0]
    return round(1000 * (seconds - timed(take_gradients)[0]) / steps, 2)


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.optim.Adam(make_model().parameters())  # The first optimizer imports much.
    test = read("t10k", 2000)
    report("2,000 gradients", {name: compare(*calls, test) for name, calls in list_jobs(read("train", ROWS)).items()})
    report("`nn.Linear`", {"a step beyond its plain gradient": {"ms": measure_bridge()}})
