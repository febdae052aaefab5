"""Federated training of a convolutional network on all of Fashion-MNIST, beside FedAvg and a plain PyTorch loop.

The classes are dealt out to 100 clients by a Dirichlet distribution of concentration 0.3. In each of 50 rounds,
ten of them take 16 gradients of 32 rows, however many a method needs for a local step. On the long tail, class sizes
fall from 6,000 to 60. The three tasks are thirds of the data, each with its own permutation of the pixels.
"""

import functools
import time

import numpy as np

import fallline as fl
from benchmarks import fashion
from fallline import federated as ff

CLIENTS = 100
SAMPLED = 10
ROUNDS = 50
GRADIENTS = 16
BATCH = 32
TASKS = 3
RADIUS = 0.1


def skewed(images, labels):
    return ff.dirichlet_split((images, labels), labels, CLIENTS, 0.3)


def trained(method, clients, weights=None, rounds=ROUNDS, **options):
    """The result, and its figures without the time of testing."""
    weights = weights or fashion.initial_weights()
    began = time.process_time()
    fit = ff.train(fashion.loss, weights, clients, method, rounds=rounds, batch_size=BATCH, held_out=0, **options)
    figures = {"CPU s": time.process_time() - began, "MB sent": float(fit.state.bytes_up) / 1e6}
    figures["MB received"] = float(fit.state.bytes_down) / 1e6
    return fit, figures | fashion.measured_step_size(fit)


def local(factory, step_size, gradients_per_step=1, **options):
    return factory(step_size, local_steps=GRADIENTS // gradients_per_step, sampled=SAMPLED, **options)


def under_attack(weights, part):
    """Accuracy on 500 images after 20 steps of projected gradient ascent."""
    images, labels = (a[:500] for a in fashion.images_and_labels(part))
    options = {"steps": 20, "restarts": 1, "lower": 0, "upper": 1, "prove": False}
    found = fl.networks.robust_accuracy(
        lambda image: fashion.logits(weights, image[None])[0], images, labels, RADIUS, **options
    )
    return 100 * float(np.ravel(found.attacked)[0])


def with_wrong_labels(images, labels):
    """A fifth of the labels is drawn again at random."""
    draw = np.random.default_rng(0)
    clients = skewed(images, labels)
    return [
        (X, np.where(draw.random(len(y)) < 0.2, draw.integers(10, size=len(y), dtype=y.dtype), y)) for X, y in clients
    ]


def on_skewed(method, step_size, *, attack=False, split=skewed):
    fit, figures = trained(method(step_size), split(*fashion.images_and_labels("train")))
    figures |= fashion.accuracies(fit.x)
    return figures | ({"under attack, %": under_attack(fit.x, "t10k")} if attack else {})


def steps_only(step_size):
    """FedAvg with the work of the PyTorch loop: no trials for the step size, and no losses."""
    fit, figures = trained(fed_avg(step_size or 0.1), skewed(*fashion.images_and_labels("train")), evaluate=False)
    return figures | fashion.accuracies(fit.x)


def on_long_tail(factory, step_size):
    images, labels = fashion.images_and_labels("train")
    rows = np.concatenate([np.flatnonzero(labels == c)[: round(6000 * 100 ** (-c / 9))] for c in range(10)])
    clients = skewed(images[rows], labels[rows])
    fit, figures = trained(local(factory, step_size), clients)
    tests, classes = (a[:1000] for a in fashion.images_and_labels("t10k"))

    def on_own_classes(client):
        """Test accuracy, with the classes weighted as in the client's data."""
        is_right = np.asarray(fashion.predictions(fit.model(client), tests)) == classes
        return (np.bincount(classes, is_right) / np.bincount(classes))[clients[client][1]].mean()

    personal = 100 * np.mean([on_own_classes(client) for client in range(CLIENTS)])
    return figures | fashion.accuracies(fit.common) | {"personal, %": personal}


def on_tasks(protects, step_size):
    orders = [np.arange(784), *(np.random.default_rng(task).permutation(784) for task in range(1, TASKS))]

    def task_of(part, task, rows=slice(None)):
        images, labels = (a[rows] for a in fashion.images_and_labels(part))
        return images.reshape(-1, 784)[:, orders[task]].reshape(images.shape), labels

    fit = None
    figures = {}
    learned = []
    for task in range(TASKS):
        method = local(ff.fot, step_size, after=fit) if protects else local(ff.fed_avg, step_size)
        clients = skewed(*task_of("train", task, slice(task, None, TASKS)))
        fit, more = trained(method, clients, fit and fit.x, ROUNDS // TASKS)
        figures = more | {name: more[name] + figures.get(name, 0) for name in ("CPU s", "MB sent", "MB received")}
        learned.append(fashion.accuracy(fit.x, task_of("t10k", task)))
    final = [fashion.accuracy(fit.x, task_of("t10k", task)) for task in range(TASKS)]
    score = np.mean([fashion.accuracy(fit.x, task_of("train", task, slice(3000))) for task in range(TASKS)])
    return figures | {
        "accuracy": np.mean(final),
        "score": score,
        "forgotten, points": np.mean(np.subtract(learned, final)[:-1]),
    }


def in_pytorch(step_size):
    """FedAvg by hand, with the same network, clients and number of steps."""
    import torch

    torch.set_num_threads(1)
    functional = torch.nn.functional
    draw = np.random.default_rng(0)
    clients = [
        (torch.tensor(X).permute(0, 3, 1, 2), torch.tensor(y).long())
        for X, y in skewed(*fashion.images_and_labels("train"))
    ]
    common = [torch.tensor(a) for layer in fashion.initial_weights() for a in layer]
    began = time.process_time()
    for _ in range(ROUNDS):
        chosen = [clients[i] for i in draw.permutation(CLIENTS)[:SAMPLED]]
        mean = [torch.zeros_like(a) for a in common]
        rows = sum(len(y) for _, y in chosen)
        for X, y in chosen:
            own = filters, shift, inner, bias, outer, offset = [a.clone().requires_grad_() for a in common]
            optimizer = torch.optim.SGD(own, 0.1)
            for batch in torch.tensor(draw.integers(len(y), size=(GRADIENTS, BATCH))):
                maps = functional.conv2d(X[batch], filters.permute(3, 2, 0, 1), shift, stride=3).relu()
                hidden = torch.addmm(bias, maps.permute(0, 2, 3, 1).flatten(1), inner).relu()
                optimizer.zero_grad()
                functional.cross_entropy(torch.addmm(offset, hidden, outer), y[batch]).backward()
                optimizer.step()
            for total, a in zip(mean, own, strict=True):
                total.add_(a.detach(), alpha=len(y) / rows)
        common = mean
    seconds = time.process_time() - began
    arrays = [a.numpy() for a in common]
    return fashion.accuracies(list(zip(arrays[::2], arrays[1::2], strict=True))) | {"CPU s": seconds}


def case(run, method, most_runs=3, **options):
    return functools.partial(run, method, **options), 0.1, most_runs, 2


def fed_avg(step_size):
    return local(ff.fed_avg, step_size)


def curricula(step_size):
    return ff.fed_curricula(fed_avg(step_size), initial=0.2)


CASES = {
    "FedAvg": case(on_skewed, fed_avg, 2, attack=True),
    "FedAvg, evaluate=False": (steps_only, 0.1, 2, 2),
    "FedAvg in PyTorch": (in_pytorch, 0.1, 1),
    "FedSpeed": case(on_skewed, lambda step_size: local(ff.fed_speed, step_size, 2)),
    "curricula": case(on_skewed, curricula),
    "FedAvg, wrong labels": case(on_skewed, fed_avg, 1, split=with_wrong_labels),
    "curricula, wrong labels": case(on_skewed, curricula, 2, split=with_wrong_labels),
    "Ferret": case(on_skewed, functools.partial(local, ff.ferret), 2),
    "adversarial": case(on_skewed, lambda step_size: local(ff.fed_adversarial, step_size, 8), 2, attack=True),
    "FedAvg, long tail": case(on_long_tail, ff.fed_avg, 2),
    "FedLoGe, long tail": case(on_long_tail, ff.fed_loge, 2),
    "FedLoGe, norm=2": case(on_long_tail, functools.partial(ff.fed_loge, norm=2.0), 2),
    "FedLoGe, warm_start=False": case(on_long_tail, functools.partial(ff.fed_loge, warm_start=False), 2),
    "FedAvg, three tasks": case(on_tasks, False),
    "FOT, three tasks": case(on_tasks, True, 2),
}

if __name__ == "__main__":
    fashion.main(CASES, "under attack, %", "personal, %", "forgotten, points", "MB sent", "MB received")
