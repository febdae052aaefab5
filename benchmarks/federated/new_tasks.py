"""The distributed and federated tools with their defaults, on two tasks in PyTorch that are no classifiers of images.

    python -m benchmarks.federated.new_tasks [ROW ...]

A perceptron predicts delivery times in minutes (the table `deliveries` of R's package modeldata) from standardized
columns. A transformer of one layer predicts the next character of Python's help texts.

Four workers have 1,000 rows each, and compute 200 gradients on batches of 32 rows. `diff2` reads all rows and `fzoos`
only values, so they get as many rounds as FedAvg. `fzoos` is for some hundred parameters, and gets 5 rounds on the
transformer, in which it reads 80 times as many rows as the others.

A method that has no default step size gets the largest power of ten, up to 0.1, at which all-reduce learns the task. At
the first count these had the steps of the benchmarks on images: 0.001 for the vote, and otherwise 0.1.
"""

import collections
import functools
import sys
import warnings
from pydoc_data.topics import topics

import numpy as np
import optax
import torch
from torch import nn

import fallline as fl
from benchmarks.jobs.data import r_table, shuffled, standardized
from benchmarks.recording import read_recorded, record
from fallline import distributed as fd
from fallline import federated as ff

WORKERS = 4
TRAINING_ROWS = 4000
TEST_ROWS = 2000
CONTEXT = 6  # characters
WIDTH = 16
FZOOS_SEQUENCE_ROUNDS = 5
MIN_GAIN = 0.02  # A model has learned something if its test loss is this fraction below the best constant's.
VERDICTS = ("learns", "refuses", "fails, and says so", "diverges", "succeeds without learning")


def delivery_times():
    """Return the loss, the model, the rows, and the test loss of the best constant prediction."""
    table = shuffled(r_table("modeldata", "deliveries"))[: TRAINING_ROWS + TEST_ROWS]
    minutes = torch.tensor(table.pop("time_to_delivery").to_numpy()).float()
    columns = torch.tensor(standardized(table)).float()
    model = nn.Sequential(nn.Linear(columns.shape[1], WIDTH), nn.ReLU(), nn.Linear(WIDTH, 1))
    return squared_errors, model, (columns, minutes), float(minutes[TRAINING_ROWS:].var())


def squared_errors(model, batch):
    return (model(batch[0])[:, 0] - batch[1]) ** 2


class Transformer(nn.Module):
    def __init__(self, characters):
        super().__init__()
        self.embedding = nn.Embedding(characters, WIDTH)
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT, WIDTH))
        self.layer = nn.TransformerEncoderLayer(WIDTH, 1, WIDTH, dropout=0.0, batch_first=True)
        self.head = nn.Linear(WIDTH, characters)

    def forward(self, tokens):
        return self.head(self.layer(self.embedding(tokens) + self.positions)[:, -1])


def next_characters():
    """Return the same as `delivery_times`."""
    words = " ".join(topics.values()).lower().split()
    text = " ".join(word for word in words if word.isascii() and word.isalpha())
    alphabet, codes = np.unique(list(text), return_inverse=True)
    windows = np.lib.stride_tricks.sliding_window_view(codes, CONTEXT + 1)[:: CONTEXT + 1]
    rows = torch.tensor(np.random.default_rng(0).permutation(windows)[: TRAINING_ROWS + TEST_ROWS])
    entropy = torch.special.entr(rows[TRAINING_ROWS:, -1].bincount() / TEST_ROWS).sum()
    return cross_entropies, Transformer(len(alphabet)), (rows[:, :-1], rows[:, -1]), float(entropy)


def cross_entropies(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")


def train(loss, model, rows, method, rounds):
    clients = [tuple(array[worker::WORKERS] for array in rows) for worker in range(WORKERS)]
    return ff.train(loss, model, clients, method, rounds=rounds, held_out=0, key=0)


def minimize(loss, model, rows, method, rounds):
    problem = fd.Sharded(loss, fd.shard(rows, workers=WORKERS), batch_size=32)
    return fl.minimize(problem, model, method, steps=rounds, key=0)


def all_reduce(step_size):
    return fd.Round(fd.Gradient(), fd.Plain(), fd.Mean(), fd.Plain(), fd.Step(optax.sgd, learning_rate=step_size))


def mem_sgd(step_size):
    return fd.mem_sgd(step_size=step_size / WORKERS)  # The server adds the workers' steps.


def byzantine_pgd(step_size):
    return fd.byzantine_pgd(step_size, fd.TrimmedMean(1), gradient_threshold=0.01, radius=0.1, distance=0.5)


# Each row has its entry point, a function that builds its method, and its rounds.
PLAIN_AVERAGING = {"FedAvg": (train, ff.fed_avg, 20), "all-reduce": (minimize, all_reduce, 200)}
TOOLS = {
    "fed_speed": (train, ff.fed_speed, 10),
    "fed_curricula": (train, ff.fed_curricula, 20),
    "fed_adversarial": (train, ff.fed_adversarial, 4),
    "fed_loge": (train, ff.fed_loge, 20),
    "fot": (train, ff.fot, 20),
    "ferret": (train, ff.ferret, 20),
    "fzoos": (train, ff.fzoos, 20),
    "diff2": (train, fd.diff2, 20),
    "dadao": (train, fd.dadao, 20),
    "network_lasso": (train, fd.network_lasso, 10),
    "co2, by train": (train, fd.co2, 20),
    "co2": (minimize, fd.co2, 20),
    "unreliable_network, by train": (train, fd.unreliable_network, 200),
    "unreliable_network": (minimize, fd.unreliable_network, 200),
    "double_squeeze, by train": (train, fd.double_squeeze, 200),
    "double_squeeze": (minimize, fd.double_squeeze, 200),
    "topk_sparsified": (minimize, fd.topk_sparsified, 200),
    "mem_sgd": (minimize, mem_sgd, 200),
    "sign_sgd_majority_vote": (minimize, fd.sign_sgd_majority_vote, 200),
    "byzantine_pgd": (minimize, byzantine_pgd, 200),
}
WITH_REQUIRED_STEP = (all_reduce, mem_sgd, fd.sign_sgd_majority_vote, byzantine_pgd)
TASKS = {"regression": delivery_times, "sequences": next_characters}


@functools.cache
def choose_step_size(task):
    for step_size in (0.1, 0.01, 0.001):
        _, verdict = measure(task, minimize, functools.partial(all_reduce, step_size), 200)
        if verdict == "learns":
            return step_size
    raise RuntimeError(f"All-reduce does not learn {task.__name__} at any step size.")


def measure(task, run, make_method, rounds):
    """Return the test loss over that of the best constant prediction, and the verdict."""
    if make_method is ff.fzoos and task is next_characters:
        rounds = FZOOS_SEQUENCE_ROUNDS
    if make_method in WITH_REQUIRED_STEP:
        make_method = functools.partial(make_method, choose_step_size(task))
    torch.manual_seed(0)
    loss, model, rows, constant_loss = task()
    try:
        fit = run(loss, model, tuple(array[:TRAINING_ROWS] for array in rows), make_method(), rounds)
    except fl.InputError as error:
        print(error)
        return "", "refuses"
    print(fit, flush=True)

    test_rows = [array[TRAINING_ROWS:] for array in rows]
    initial_loss = loss(model, test_rows).mean().item()
    final_loss = loss(fit.x, test_rows).mean().item()
    if fit.status.ending.name == "DIVERGED" or not final_loss < 2 * initial_loss:
        return "", "diverges"
    ratio = final_loss / constant_loss
    if ratio < 1 - MIN_GAIN:
        return ratio, "learns"
    return ratio, "succeeds without learning" if fit.success else "fails, and says so"


def measure_tasks(run, make_method, rounds):
    row = {}
    for title, task in TASKS.items():
        ratio, verdict = measure(task, run, make_method, rounds)
        row |= {title: verdict, f"{title}, relative loss": ratio}
    return row


def count_verdicts(rows):
    tool_rows = [row for name, row in rows.items() if not name.startswith(tuple(PLAIN_AVERAGING))]
    counts = collections.Counter(row[task] for row in tool_rows for task in TASKS)
    return {verdict: counts[verdict] for verdict in VERDICTS}


def main():
    warnings.simplefilter("ignore")
    recorded = read_recorded()
    rows = recorded.get("runs", {})
    step_sizes = recorded.get("required step size", {})
    methods = PLAIN_AVERAGING | TOOLS
    for name in sys.argv[1:] or methods:
        rows[name] = measure_tasks(*methods[name])
        print(f"==> {name}: {rows[name]}", flush=True)
        if name == "all-reduce":
            step_sizes = {title: choose_step_size(task) for title, task in TASKS.items()}

        rows = {name: rows[name] for name in methods if name in rows}
        first_rows = recorded.get("runs at the first count", rows)  # Only that count is unseen, so later runs keep it.
        record("counts", {"unseen": count_verdicts(first_rows), "after tuning": count_verdicts(rows)})
        record("runs at the first count", first_rows)
        record("runs", rows)
        record("required step size", step_sizes)


if __name__ == "__main__":
    main()
