"""FedAvg with compression and robust aggregation under attack, beside the PyTorch loop that its user would write.

A Dirichlet distribution deals 12,000 images of Fashion-MNIST out to 20 clients. In each of 30 rounds, all take 5 steps
on batches of 32 rows. The last 4 clients send −10 times their change. The network has 27,000 weights.
Times include compiling. With `evaluate=False`, `train` computes no more losses than the loop.
"""

import functools
import time
import warnings

import jax
import torch
from torch import nn

from benchmarks import fashion
from benchmarks.timing import measure_rows
from fallline import distributed as fd
from fallline import federated as ff

CLIENTS = 20
ATTACKERS = 4
ROUNDS = 30
STEPS = 5
BATCH = 32
STEP_SIZE = 0.05
DENSITY = 0.05


def clipped_mean(changes):
    norms = changes.norm(dim=1, keepdim=True)
    return (changes * (norms.quantile(0.5) / norms).clamp(max=1)).mean(0)


AGGREGATORS = {
    "mean": (fd.Mean(), lambda changes: changes.mean(0)),
    "trimmed mean": (fd.TrimmedMean(ATTACKERS), lambda changes: changes.sort(0).values[ATTACKERS:-ATTACKERS].mean(0)),
    "median": (fd.Median(), lambda changes: changes.sort(0).values[CLIENTS // 2 - 1 : CLIENTS // 2 + 1].mean(0)),
    "clipped": (fd.ClippedMean(), clipped_mean),
}

# Whether the messages are sparse, the aggregator, and the number of attackers.
CASES = {
    f"{'top 5%' if is_sparse else 'dense'}, {name if attackers else 'no attack'}": (is_sparse, name, attackers)
    for is_sparse in (False, True)
    for name, attackers in [("mean", 0), *((name, ATTACKERS) for name in AGGREGATORS)]
}


def read(part, count):
    images, labels = fashion.images_and_labels(part)
    return torch.tensor(images[:count]).reshape(-1, 1, 28, 28) * 3.2 - 1, torch.tensor(labels[:count]).long()


def make_model(seed):
    torch.manual_seed(seed)
    first = nn.Conv2d(1, 8, 3, 2, 1), nn.GroupNorm(4, 8), nn.ReLU()
    second = nn.Conv2d(8, 16, 3, 2, 1), nn.GroupNorm(4, 16), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def plain_loop(clients, seed, is_sparse, aggregator, attackers):
    model = make_model(seed)
    optimizer = torch.optim.SGD(model.parameters(), STEP_SIZE)
    x = nn.utils.parameters_to_vector(model.parameters()).detach()
    errors = torch.zeros(CLIENTS, len(x))
    for _ in range(ROUNDS):
        changes = torch.zeros_like(errors)
        for client, (images, labels) in enumerate(clients):
            nn.utils.vector_to_parameters(x.clone(), model.parameters())
            for rows in torch.randint(len(labels), (STEPS, BATCH)):
                optimizer.zero_grad()
                loss(model, (images[rows], labels[rows])).backward()
                optimizer.step()
            changes[client] = nn.utils.parameters_to_vector(model.parameters()).detach() - x
        if is_sparse:
            errors += changes
            kept = errors.abs().topk(round(DENSITY * len(x)), sorted=False).indices
            changes = torch.zeros_like(errors).scatter(1, kept, errors.gather(1, kept))
            errors -= changes
        changes[CLIENTS - attackers :] *= -10
        x = x + AGGREGATORS[aggregator][1](changes)
    nn.utils.vector_to_parameters(x, model.parameters())
    return model, None


def with_train(clients, seed, is_sparse, aggregator, attackers, evaluate=True):
    method = ff.fed_avg(
        STEP_SIZE,
        local_steps=STEPS,
        codec=fd.ErrorFeedback(fd.TopK(density=DENSITY)) if is_sparse else None,
        aggregator=AGGREGATORS[aggregator][0],
        attack=fd.SignFlip(attackers, scale=10),
    )
    options = {"rounds": ROUNDS, "batch_size": BATCH, "held_out": 0, "weights": "equal", "evaluate": evaluate}
    fit = ff.train(loss, make_model(seed), clients, method, key=seed, **options)
    return fit.x, float(fit.state.bytes_up) / 1e6


def measure(case, seed=0):
    """The accuracies and CPU seconds of the loop and of `train`, and the megabytes that an average client has sent."""
    warnings.simplefilter("ignore")  # of the pairs that lose most of a message, and of the runs that diverge
    torch.set_num_threads(1)
    torch.optim.SGD(make_model(0).parameters())  # The first optimizer imports much.
    images, labels = read("train", 12_000)
    test_images, test_labels = read("t10k", 10_000)
    split = ff.dirichlet_split((images, labels), labels, CLIENTS, concentration=1.0)
    clients = [tuple(map(torch.as_tensor, client)) for client in split]

    def timed(run, **options):
        jax.clear_caches()
        began = time.process_time()
        model, megabytes = run(clients, seed, *case, **options)
        seconds = time.process_time() - began
        with torch.no_grad():
            return 100 * (model(test_images).argmax(1) == test_labels).float().mean().item(), megabytes, seconds

    accuracy, megabytes, seconds_without_losses = timed(with_train, evaluate=False)
    loop_accuracy, _, loop_seconds = timed(plain_loop)
    _, _, seconds = timed(with_train)
    return {
        "accuracy, %": accuracy,
        "loop, %": loop_accuracy,
        "MB sent": megabytes,
        "loop, s": loop_seconds,
        "evaluate=False, s": seconds_without_losses,
        "default, s": seconds,
    }


if __name__ == "__main__":
    measure_rows({"FedAvg under attack": {name: functools.partial(measure, case) for name, case in CASES.items()}})
