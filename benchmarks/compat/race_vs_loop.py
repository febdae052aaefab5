"""`race` on a PyTorch module beside the loop that its user would write, and on two workers beside one.

A convolutional network of 27,000 weights trains on 12,000 images of Fashion-MNIST, with one thread in each process.
The loop measures the accuracy once. The race also records it four times on the way, and the final training loss.
"""

import functools
import time

import torch
from torch import nn

import fallline as fl
from benchmarks.fashion import images_and_labels
from benchmarks.timing import interleaved, report

ROWS = 12_000
BATCH = 64
OPTIMIZERS = {
    "AdamW": functools.partial(torch.optim.AdamW, lr=0.002),
    "SGD": functools.partial(torch.optim.SGD, lr=0.02, momentum=0.9),
}


def read(part, count):
    images, labels = images_and_labels(part)
    return torch.tensor(3 * images[:count] - 1).view(-1, 1, 28, 28), torch.tensor(labels[:count]).long()


def make_model(_key=None):
    first = nn.Conv2d(1, 8, 3, 2, 1), nn.GroupNorm(4, 8), nn.ReLU()
    second = nn.Conv2d(8, 16, 3, 2, 1), nn.GroupNorm(4, 16), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def accuracy(test, model):
    with torch.no_grad():
        return (model(test[0]).argmax(1) == test[1]).float().mean().item()


def by_hand(train, test):
    for make_optimizer in 3 * [*OPTIMIZERS.values()]:
        model = make_model()
        optimizer = make_optimizer(model.parameters())
        for _ in range(2):
            for rows in torch.randperm(ROWS).split(BATCH):
                optimizer.zero_grad()
                loss(model, (train[0][rows], train[1][rows])).backward()
                optimizer.step()
        accuracy(test, model)


def race(train, test, epochs=2, seeds=3, workers=1):
    metrics = {"accuracy": functools.partial(accuracy, test)}
    problem = fl.FiniteSum(loss, train, BATCH)
    return fl.race(problem, make_model, OPTIMIZERS, cost=epochs, keys=range(seeds), metrics=metrics, workers=workers)


def compare_with_loop(train, test):
    runs = {"loop": lambda: by_hand(train, test), "race": lambda: race(train, test)}
    seconds = interleaved(runs, rounds=5, warm=0, pick=min, clock=time.process_time)
    return {
        "its seconds": seconds["loop"],
        "race's seconds": seconds["race"],
        "ratio": seconds["race"] / seconds["loop"],
    }


def compare_workers(train, test):
    seconds = {}
    results = {}
    for workers in (1, 2):
        began = time.perf_counter()
        results[workers] = race(train, test, epochs=14, seeds=5, workers=workers).metrics
        seconds[workers] = time.perf_counter() - began
    assert results[1] == results[2]
    return {"its seconds": seconds[1], "race's seconds": seconds[2], "ratio": seconds[2] / seconds[1]}


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.optim.Adam(make_model().parameters())  # The first optimizer imports much.
    data = read("train", ROWS), read("t10k", 2000)
    rows = {
        "a plain loop, 12 epochs in all": compare_with_loop(*data),
        "one process, 140 epochs, for `workers=2`": compare_workers(*data),
    }
    report(
        "`race` beside",
        {name: {column: round(value, 2) for column, value in row.items()} for name, row in rows.items()},
    )
