"""Training to the end over a slow link: CO2 and the hooks beside all-reduce, PowerSGD and DiLoCo. Needs Linux and root.

    python -m benchmarks.compat.ddp_hooks [FOLDER [STAGE ...]]

Gloo processes of one thread each train a character-level transformer on Python's help texts, for 800 steps of AdamW
with a warm-up and a linear decay. They run in a network namespace that this benchmark makes and removes. For timed
runs its loopback interface is limited by a token bucket, whose rate both directions share. The stages are:

    losses    each method at each rate with the first seed, and then at its best rate with two more seeds
    curves    held-out loss against wall time at 100 Mbit/s; the clock stands while the loss is evaluated
    minilm    the time of a step of MiniLM at 100 Mbit/s, and on an unlimited link
    report    nothing but the tables

`curves` and `minilm` need two idle cores. Finished runs are kept in FOLDER, so that an interrupted benchmark continues.
The tables have the runs that are finished, and say which rates and how many seeds these are.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
import torch._dynamo  # the optimizers import it, which is then done once for all forked processes
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn import functional

from benchmarks.timing import report
from fallline import distributed as fd
from fallline.compat import ddp

STEPS = 800
WARM_UP = 40
CONTEXT = 32
BATCH = 12
HELD_OUT = 800
SEEDS = 3
CURVE_INTERVAL = 100

ALL_REDUCE = "all-reduce"
COMPRESSED = "CO2, TopK(density=0.04)"
POWER_SGD = "PyTorch's PowerSGD, rank 2"
WARM_POWER_SGD = "PyTorch's PowerSGD, rank 2, after 80 plain steps"
DILOCO = "DiLoCo, 100 local steps (our code)"
MAIN_METHODS = ALL_REDUCE, COMPRESSED, POWER_SGD, DILOCO
OTHER_METHODS = WARM_POWER_SGD, "CO2", 'CO2, penalty="norm"', "majority_vote", "top_k", "double_squeeze"

# For each title: the workers, the width of the model, and the peak learning rates that every method tries.
TASKS = {
    "2 workers, width 64": (2, 64, (0.01, 0.02, 0.005)),
    "4 workers, width 64": (4, 64, (0.02, 0.01, 0.04)),
    "2 workers, width 128": (2, 128, (0.01, 0.005, 0.0025)),
}
FIRST_TASK = next(iter(TASKS))


class Block(nn.Module):
    """A transformer layer with four causal heads, which normalizes its inputs."""

    def __init__(self, width):
        super().__init__()
        self.attention_inputs = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.attention_output = nn.Linear(width, width)
        self.perceptron = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.ReLU(inplace=True), nn.Linear(4 * width, width)
        )

    def forward(self, hidden):
        heads = self.attention_inputs(hidden).unflatten(1, (3, 4, -1)).unflatten(0, (-1, CONTEXT))
        attended = functional.scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), is_causal=True)
        hidden = hidden + self.attention_output(attended.transpose(1, 2).reshape(hidden.shape))
        return hidden + self.perceptron(hidden)


class Transformer(nn.Module):
    """Two layers that predict the next character. The output is the mean cross-entropy."""

    def __init__(self, width):
        super().__init__()
        self.characters = nn.Embedding(128, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.layers = nn.Sequential(Block(width), Block(width), nn.LayerNorm(width), nn.Linear(width, 128))

    def forward(self, text):
        hidden = self.characters(text[:, :-1]) + self.positions.weight
        return functional.cross_entropy(self.layers(hidden.flatten(0, 1)), text[:, 1:].flatten())


class DiLoCo:
    """Local steps, and an outer step of Nesterov's method with the paper's rate 0.7 and momentum 0.9 (from memory)."""

    def __init__(self, optimizer, local_steps=100):
        self.optimizer = optimizer
        self.local_steps = local_steps
        self.parameters = optimizer.param_groups[0]["params"]
        self.common = nn.utils.parameters_to_vector(self.parameters).detach()
        self.outer = torch.optim.SGD([self.common], lr=0.7, momentum=0.9, nesterov=True)
        self.steps = 0

    @torch.no_grad()
    def step(self):
        self.optimizer.step()
        self.steps += 1
        if self.steps % self.local_steps == 0:
            change = self.common - nn.utils.parameters_to_vector(self.parameters)
            distributed.all_reduce(change)
            self.common.grad = change / distributed.get_world_size()
            self.outer.step()
            nn.utils.vector_to_parameters(self.common.clone(), self.parameters)


def power_sgd(model, plain_steps):
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=plain_steps)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def compressed_co2(optimizer):
    """Each message goes to all other workers, so the rounds must grow with their number to keep the bytes."""
    return ddp.CO2(optimizer, codec=fd.TopK(density=0.04), local_steps=distributed.get_world_size() // 2)


HOOKS = {
    ALL_REDUCE: lambda model: None,
    POWER_SGD: functools.partial(power_sgd, plain_steps=2),  # the fewest that PyTorch allows with error feedback
    WARM_POWER_SGD: functools.partial(power_sgd, plain_steps=STEPS // 10),  # as PyTorch's documentation advises
    "majority_vote": ddp.majority_vote,
    "top_k": ddp.top_k,
    "double_squeeze": ddp.double_squeeze,
}
WRAPPERS = {
    COMPRESSED: compressed_co2,
    DILOCO: DiLoCo,
    "CO2": ddp.CO2,
    'CO2, penalty="norm"': functools.partial(ddp.CO2, penalty="norm"),
}


def distribute(method, module, inner):
    """Return the model to call, the optimizer to step, and the object that may count its bytes."""
    if method in WRAPPERS:
        optimizer = WRAPPERS[method](inner)
        return module, optimizer, optimizer
    # PowerSGD starts its exchanges from callbacks, whose order differs between processes if there are several buckets.
    # Gloo then aborts. A bucket of 100 MB holds the whole gradient of each transformer.
    bucket_megabytes = 100 if method in (POWER_SGD, WARM_POWER_SGD) else None
    # All processes begin with the same weights.
    model = nn.parallel.DistributedDataParallel(module, init_sync=False, bucket_cap_mb=bucket_megabytes)
    return model, inner, HOOKS[method](model)


def link_bytes():
    """The bytes that have passed this namespace's loopback interface, with all headers and acknowledgments."""
    distributed.barrier()
    loopback = next(line for line in Path("/proc/self/net/dev").read_text().splitlines() if "lo:" in line)
    return int(loopback.partition(":")[2].split()[0])


@functools.cache
def text_pieces():
    """Python's help texts, as shuffled rows of a context and one more character."""
    text = np.frombuffer("".join(dict.fromkeys(topics.values())).encode("ascii", "ignore"), np.uint8)
    pieces = text[: len(text) // (CONTEXT + 1) * (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
    return torch.tensor(np.random.default_rng(0).permutation(pieces)).long()


def learning_rate(peak, step):
    """The rate of a step, counted from 1: a linear warm-up, and a linear decay to the end."""
    return peak * min(step / WARM_UP, 1 - (step - 1) / STEPS)


def train_transformer(method, width, rate, seed, records_curve=False):
    """Train in this process. Return the held-out loss, a process's bytes, and the curve of loss against seconds."""
    pieces = text_pieces()
    torch.manual_seed(seed)
    module = Transformer(width)
    if method == "majority_vote":  # every coordinate then moves by the whole rate, and under Adam by about a quarter
        rate = rate / 4
        inner = torch.optim.SGD(module.parameters(), rate, fused=True)
    else:
        inner = torch.optim.AdamW(module.parameters(), rate, fused=True)
    model, optimizer, counter = distribute(method, module, inner)

    draw = np.random.default_rng([seed, distributed.get_rank()])
    bytes_before = link_bytes()
    seconds = 0.0
    curve = []
    resumed_at = time.perf_counter()
    for step in range(1, STEPS + 1):
        inner.param_groups[0]["lr"] = learning_rate(rate, step)
        inner.zero_grad()
        model(pieces[draw.integers(HELD_OUT, len(pieces), BATCH)]).backward()
        optimizer.step()
        if step == STEPS and isinstance(optimizer, ddp.CO2):
            optimizer.finish()
        if step == STEPS or (records_curve and step % CURVE_INTERVAL == 0):
            distributed.barrier()  # no exchange may go on while the clock stands
            seconds += time.perf_counter() - resumed_at
            with torch.no_grad():
                curve.append([round(seconds, 2), round(float(module(pieces[:HELD_OUT])), 4)])
            distributed.barrier()
            resumed_at = time.perf_counter()

    on_link = (link_bytes() - bytes_before) / distributed.get_world_size()
    return {"loss": curve[-1][1], "link": on_link, "counted": getattr(counter, "bytes_sent", None), "curve": curve}


def fine_tune_minilm(method, steps, data):
    """Fine-tune on batches of 8 × 16 tokens. Return the mean seconds of a step, those of `finish`, and the loss."""
    from benchmarks import texts

    rows, held_out = data
    module = texts.Classifier()
    inner = torch.optim.AdamW(module.parameters(), 2e-4, fused=True)
    model, optimizer, _ = distribute(method, module, inner)
    rank = distributed.get_rank()
    draw = np.random.default_rng(rank)
    torch.manual_seed(rank)

    times = []
    for _ in range(steps):
        indices = 2 * draw.choice(len(rows[0]) // 2, 8, replace=False) + rank
        inner.zero_grad()
        texts.losses(model, [torch.as_tensor(array[indices]) for array in rows]).mean().backward()
        optimizer.step()
        times.append(time.perf_counter())
    if isinstance(optimizer, ddp.CO2):
        optimizer.finish()
    finish_seconds = time.perf_counter() - times[-1]
    step_seconds = (times[-1] - times[0]) / (steps - 1)  # the first step allocates the optimizer's state
    return {"step": step_seconds, "finish": finish_seconds, "loss": texts.quality(module, held_out)["held-out loss"]}


class Runs:
    """The finished runs, in a file. A missing one is run on forked processes."""

    def __init__(self, folder):
        self.file = folder / "runs.jsonl"
        self.file.touch()

    def read(self):
        entries = map(json.loads, self.file.read_text().splitlines())
        return {tuple(key): result for key, result in entries}

    def ensure(self, key, workers, train):
        if key not in self.read():
            with tempfile.TemporaryDirectory() as scratch:
                arguments = workers, scratch, key, train
                torch.multiprocessing.start_processes(self._work, arguments, workers, start_method="fork")

    def _work(self, rank, workers, scratch, key, train):
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        distributed.init_process_group("gloo", f"file://{scratch}/store", rank=rank, world_size=workers)
        result = train()
        if rank == 0:
            print(time.strftime("%X"), key, result, flush=True)
            with self.file.open("a") as file:
                print(json.dumps([key, result]), file=file)
        distributed.barrier()

    def losses_by_rate(self, task, method):
        """The final loss of the first seed at each rate that has been tried."""
        finished = self.read()
        rates = [rate for rate in sorted(TASKS[task][2]) if (task, method, rate, 0) in finished]
        return {rate: finished[task, method, rate, 0]["loss"] for rate in rates}

    def best_rate(self, task, method):
        losses = self.losses_by_rate(task, method)
        return min(losses, key=lambda rate: math.inf if math.isnan(losses[rate]) else losses[rate])


def measure_losses(runs):
    """Run the whole grid, with the most telling runs first."""

    def run(task, methods, rate_count, seed_count=1):
        workers, width, rates = TASKS[task]
        for seed in range(seed_count):
            for method in methods:
                for rate in rates[:rate_count] if seed == 0 else [runs.best_rate(task, method)]:
                    train = functools.partial(train_transformer, method, width, rate, seed)
                    runs.ensure((task, method, rate, seed), workers, train)

    pair = ALL_REDUCE, COMPRESSED
    run(FIRST_TASK, MAIN_METHODS, rate_count=2)
    for task in TASKS:
        run(task, pair, rate_count=1)
    run(FIRST_TASK, MAIN_METHODS, rate_count=3)
    run(FIRST_TASK, pair, rate_count=3, seed_count=SEEDS)
    run(FIRST_TASK, OTHER_METHODS, rate_count=1)
    for task in TASKS:
        run(task, pair, rate_count=2)
    for task in TASKS:
        run(task, MAIN_METHODS, rate_count=3, seed_count=SEEDS)
    run(FIRST_TASK, OTHER_METHODS, rate_count=3, seed_count=SEEDS)


def measure_curves(runs):
    workers, width, _ = TASKS[FIRST_TASK]
    for method in MAIN_METHODS:
        rate = runs.best_rate(FIRST_TASK, method)
        train = functools.partial(train_transformer, method, width, rate, seed=0, records_curve=True)
        runs.ensure(("curve", method), workers, train)


def measure_minilm(runs):
    from benchmarks import texts

    data = texts.task()
    for link, rate in (("unlimited", None), ("100 Mbit/s", "100mbit")):
        with limited(rate):
            for method in (ALL_REDUCE, COMPRESSED):
                steps = 2 if rate and method == ALL_REDUCE else 25  # its steps then take a quarter of a minute
                runs.ensure(("minilm", method, link), 2, functools.partial(fine_tune_minilm, method, steps, data))


@contextlib.contextmanager
def namespace():
    """Make a network namespace, and yield the prefix of a command that runs in it."""
    name = f"fallline-{os.getpid()}"
    inside = ["ip", "netns", "exec", name]
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        subprocess.run([*inside, "ip", "link", "set", "lo", "up"], check=True)
        yield inside
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


@contextlib.contextmanager
def limited(rate):
    """Limit the loopback interface of the namespace that the parent process has made. None leaves it unlimited."""
    if rate is None:
        yield
        return
    queue = ["ip", "netns", "exec", f"fallline-{os.getppid()}", "tc", "qdisc"]
    bucket = ["tbf", "rate", rate, "burst", "72kb", "limit", "16mb"]  # a packet on loopback has up to 64 kB
    subprocess.run([*queue, "add", "dev", "lo", "root", *bucket], check=True)
    try:
        yield
    finally:
        subprocess.run([*queue, "delete", "dev", "lo", "root"], check=True)


def run_stage(folder, stage):
    """Run one stage, inside the namespace."""
    runs = Runs(folder)
    with limited("100mbit" if stage == "curves" else None):
        {"losses": measure_losses, "curves": measure_curves, "minilm": measure_minilm}[stage](runs)


def loss_row(runs, task, method):
    """A method's mean loss at its best rate, and its bytes. All-reduce is compared on the same seeds."""
    finished = runs.read()

    def at_best_rate(name):
        keys = [(task, name, runs.best_rate(task, name), seed) for seed in range(SEEDS)]
        return [finished[key] for key in keys if key in finished]

    results = at_best_rate(method)
    references = at_best_rate(ALL_REDUCE)
    ratios = [result["loss"] / reference["loss"] for result, reference in zip(results, references, strict=False)]
    row = {
        "held-out loss by seed": ", ".join(f"{result['loss']:.3f}" for result in results),
        "above all-reduce, %": round(100 * (statistics.mean(ratios) - 1), 1),
        "best rate": runs.best_rate(task, method),
        "rates tried": len(runs.losses_by_rate(task, method)),
        "MB on the link": results[0]["link"] / 1e6,
        "times fewer": round(references[0]["link"] / results[0]["link"]),
    }
    if results[0]["counted"] is not None:
        row["MB by `bytes_sent`"] = results[0]["counted"] / 1e6
    return row


def minilm_row(fast, slow):
    return {
        "s of a step, unlimited": fast["step"],
        "at 100 Mbit/s": slow["step"],
        "ratio": slow["step"] / fast["step"],
        "s of `finish` at 100 Mbit/s": round(slow["finish"], 1),
        "held-out loss after 25 steps": fast["loss"],
    }


def report_all(runs):
    finished = runs.read()
    tried = {}
    for task in TASKS:
        methods = [method for method in (*MAIN_METHODS, *OTHER_METHODS) if runs.losses_by_rate(task, method)]
        report(task, {method: loss_row(runs, task, method) for method in methods})
        for method in methods:
            tried[f"{task}: {method}"] = {str(rate): loss for rate, loss in runs.losses_by_rate(task, method).items()}
    report("curves: loss against rate", tried)

    curves = {method: finished["curve", method]["curve"] for method in MAIN_METHODS if ("curve", method) in finished}
    report("curves: 100 Mbit/s", curves)
    rows = {
        method: minilm_row(finished["minilm", method, "unlimited"], finished["minilm", method, "100 Mbit/s"])
        for method in MAIN_METHODS
        if ("minilm", method, "100 Mbit/s") in finished
    }
    report("MiniLM, 2 workers", rows)


def main(folder, stages):
    if "minilm" in stages:
        from benchmarks import texts

        texts.task()  # these download the tokenizer and the weights, which the namespace cannot
        texts.Classifier()
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
    for stage in stages:
        if stage != "report":
            with namespace() as inside:
                command = [*inside, sys.executable, "-m", __spec__.name, "--inside", folder, stage]
                subprocess.run(command, env=environment, check=True)
    report_all(Runs(folder))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        run_stage(Path(sys.argv[2]), sys.argv[3])
    else:
        with tempfile.TemporaryDirectory() as temporary:
            main(
                Path(sys.argv[1] if sys.argv[1:] else temporary).resolve(),
                sys.argv[2:] or ["losses", "curves", "minilm"],
            )
