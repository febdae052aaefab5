"""Learn the weights of six sources of data while a PyTorch network is trained. Three sources have wrong labels.

    python -m benchmarks.bilevel.source_weights [--no-times] [TASK [ROW ...]]

The solvers have their defaults. Each accuracy is that of plain training by Adam with the weights of its row, on test
rows that no solver has seen. The gap lies between equal weights and the clean sources alone. The cost is the CPU time
of `minimize`, with compiling and its final test, in plain runs. `FALLLINE_DATA` must hold `sst2/{train,dev}.tsv`.
"""

import argparse
import copy
import time
from typing import NamedTuple

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

import fallline as fl
from benchmarks.jobs.papers.training import read_sentiments
from benchmarks.recording import read_recorded
from benchmarks.timing import report

SEED = 1
ADAM_RATE = 3e-3
SOURCES = 6
CLEAN_SOURCES = 3
TRUSTED_ROWS = 192
MINI_LM = "sentence-transformers/all-MiniLM-L6-v2"
MAX_TOKENS = 16  # of a training sentence, which keeps the benchmark within minutes on one core


class Task(NamedTuple):
    """A model, its pairs of inputs and true labels, and the steps of its plain training and of each solver."""

    model: nn.Module
    train: tuple
    test: tuple
    batch_size: int
    steps: int
    solver_steps: dict[str, int]


def digits():
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float().view(-1, 1, 8, 8) / 16
    train, test = torch.randperm(len(labels)).split(1344)
    layers = nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    model = nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.1), nn.Linear(512, 10))
    steps = {"BO-REP": 80, "penalty method": 20}
    return Task(model, (images[train], labels[train]), (images[test], labels[test]), 64, 300, steps)


class SentenceClassifier(nn.Module):
    """MiniLM with LoRA in its last two layers, and a linear head on the mean over the tokens."""

    def __init__(self):
        import peft
        import transformers

        super().__init__()
        lora = peft.LoraConfig(r=8, target_modules=["query", "value"], layers_to_transform=[4, 5])
        self.encoder = peft.get_peft_model(transformers.AutoModel.from_pretrained(MINI_LM), lora)
        self.head = nn.Linear(384, 2)

    def forward(self, tokens):
        tokens = tokens[:, tokens.any(0)]
        mask = tokens != 0
        states = self.encoder(input_ids=tokens, attention_mask=mask).last_hidden_state
        return self.head((mask[..., None] * states).sum(1) / mask.sum(1, keepdim=True))


def sentences():
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(MINI_LM)

    def tokenize(part):
        (texts,), labels = read_sentiments(part)
        tokens = tokenizer(texts, padding=True, return_tensors="pt")["input_ids"]
        order = tokens.count_nonzero(1).argsort(stable=True)  # Test batches then need little padding.
        return tokens[order], torch.tensor(labels).long()[order]

    tokens, labels = tokenize("train")
    short = torch.randperm(int((tokens.count_nonzero(1) <= MAX_TOKENS).sum()))
    steps = {"BO-REP": 120, "penalty method": 20}
    return Task(SentenceClassifier().train(), (tokens[short], labels[short]), tokenize("dev"), 8, 200, steps)


def trusted_loss(logits, model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def weighted_loss(logits, model, batch):
    inputs, labels, sources = batch
    weights = SOURCES * logits.softmax(0)
    return (weights[sources] * cross_entropy(model(inputs), labels, reduction="none")).mean()


def spoil(task):
    """Return the trusted rows, and the other rows with their sources. A spoiled source shifts each label by one."""
    inputs, labels = (tensor[TRUSTED_ROWS:] for tensor in task.train)
    sources = torch.arange(len(labels)) % SOURCES
    labels = (labels + (sources >= CLEAN_SOURCES)) % (labels.max() + 1)
    return tuple(tensor[:TRUSTED_ROWS] for tensor in task.train), (inputs, labels, sources)


def train_plainly(task, logits):
    """Draw the sources in proportion to their weights. Return the test accuracy and the training's CPU seconds."""
    _, (inputs, labels, sources) = spoil(task)
    model = copy.deepcopy(task.model)
    optimizer = torch.optim.Adam(model.parameters(), ADAM_RATE)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, task.steps)
    torch.manual_seed(0)
    began = time.process_time()
    for rows in logits.softmax(0)[sources].multinomial(task.steps * task.batch_size, True).split(task.batch_size):
        optimizer.zero_grad()
        cross_entropy(model(inputs[rows]), labels[rows]).backward()
        optimizer.step()
        schedule.step()
    seconds = time.process_time() - began
    with torch.no_grad():
        predictions = torch.cat([model.eval()(batch).argmax(1) for batch in task.test[0].split(32)])
    return (predictions == task.test[1]).float().mean().item(), seconds


def learn_weights(task, solver, steps):
    trusted, spoiled = spoil(task)
    data = {"upper_data": trusted, "lower_data": spoiled, "batch_size": task.batch_size}
    problem = fl.bilevel.Bilevel(trusted_loss, weighted_loss, **data)
    return fl.minimize(problem, (torch.zeros(SOURCES), task.model), solver, steps=steps, key=SEED)


TASKS = {"CNN on digits": digits, "MiniLM on SST-2": sentences}
FIXED_WEIGHTS = {"equal weights": torch.ones(SOURCES), "clean sources": 1.0 * (torch.arange(SOURCES) < CLEAN_SOURCES)}
SOLVERS = {"BO-REP": fl.bilevel.bo_rep(), "penalty method": fl.bilevel.bilevel_penalty()}


def measure(task, name, table, *, is_timed):
    """Measure one row. That of a solver needs those of the fixed weights in the `table`."""
    if name in FIXED_WEIGHTS:
        return {"accuracy": train_plainly(task, FIXED_WEIGHTS[name].log())[0]}

    steps = task.solver_steps[name]
    began = time.process_time()
    solution = learn_weights(task, SOLVERS[name], steps)
    seconds = time.process_time() - began
    logits, _ = solution.x
    accuracy, plain_seconds = train_plainly(task, logits)
    print(solution, logits.softmax(0), f"{seconds:.0f} CPU s; a plain run took {plain_seconds:.1f}", sep="\n")

    equal, clean = (table[reference]["accuracy"] for reference in FIXED_WEIGHTS)
    row = {
        "accuracy": accuracy,
        "gap closed, %": 100 * (accuracy - equal) / (clean - equal),
        "weight of spoiled sources": logits.softmax(0)[CLEAN_SOURCES:].sum().item(),
        "steps": steps,
        "success": solution.success,
    }
    return row | {"cost in plain runs": round(seconds / plain_seconds)} if is_timed else row


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", nargs="?", choices=TASKS)
    parser.add_argument("rows", nargs="*")
    parser.add_argument("--no-times", action="store_true")
    options = parser.parse_args()

    tables = read_recorded()
    for title in [options.task] if options.task else TASKS:
        torch.manual_seed(SEED)
        task = TASKS[title]()
        table = tables.setdefault(title, {})
        missing = [name for name in FIXED_WEIGHTS if name not in table]
        for name in dict.fromkeys([*missing, *(options.rows or [*FIXED_WEIGHTS, *SOLVERS])]):
            table[name] = measure(task, name, table, is_timed=not options.no_times)
    for title, table in tables.items():
        report(title, table, "80% of the gap, within 20 plain runs")


if __name__ == "__main__":
    main()
