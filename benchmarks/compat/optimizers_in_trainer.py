"""PSGD beside fused AdamW and `torch.optim.Muon` in the Hugging Face `Trainer`, at realistic batches.

    python -m benchmarks.compat.optimizers_in_trainer [--journal FILE] [--steps N] [task ...]

A task's budget is the CPU time of 500 steps of AdamW on one thread. Each optimizer gets the steps that it takes in that
time, and PSGD also those of 0.6 of it. All times are taken first, so the machine need only be idle for some minutes.
Gradients are clipped to the norm 1, and there is no weight decay. The learning rate rises for a tenth of the steps, and
then falls linearly to 0.

Each of the four is tuned alike, at its own length with seed 0: from a first guess, the learning rate moves by factors
of 2 until it is better than both neighbors. The best rate then runs with three other seeds, which alone are reported.
"""

from __future__ import annotations

import argparse
import copy
import functools
import itertools
import json
import os
import statistics
import tempfile
import time
import timeit
from pathlib import Path
from unittest import mock

import torch
import transformers
from torch import nn
from torch.nn.functional import cross_entropy

import fallline.compat.torch as ft
from benchmarks import training_tasks as tasks
from benchmarks.timing import report

SEEDS = (1, 2, 3)
LAYERS = {"num_hidden_layers": 2, "num_attention_heads": 4}


class Llama(nn.Module):
    def __init__(self):
        super().__init__()
        config = transformers.LlamaConfig(vocab_size=128, hidden_size=96, intermediate_size=256, **LAYERS)
        self.body = transformers.LlamaModel(config)
        self.head = nn.Linear(96, 128, bias=False)

    def forward(self, text):
        hidden = self.body(text[:, :-1], use_cache=False).last_hidden_state
        return cross_entropy(self.head(hidden).flatten(0, 1), text[:, 1:].flatten())


class ViT(nn.Module):
    def __init__(self):
        super().__init__()
        config = transformers.ViTConfig(
            image_size=28, patch_size=7, num_channels=1, hidden_size=64, intermediate_size=128, **LAYERS
        )
        self.body = transformers.ViTModel(config, add_pooling_layer=False)
        self.head = nn.Linear(64, 10)

    def forward(self, images, labels):
        return cross_entropy(self.head(self.body(images / 127.5 - 1).last_hidden_state[:, 0]), labels)


@functools.cache
def choose_muon_dtype():
    """Muon iterates in bfloat16, which many CPUs only emulate. Return the faster of that and float32."""

    def product_seconds(dtype):
        matrix = torch.ones(96, 256, dtype=dtype)
        return min(timeit.repeat(lambda: matrix @ matrix.T, timer=time.process_time, number=10))

    return min(torch.bfloat16, torch.float32, key=product_seconds)


class MuonWithAdamW(torch.optim.Optimizer):
    """Muon for the hidden matrices and AdamW for the rest, with the scaling under which they share a learning rate."""

    def __init__(self, model, rate):
        hidden = []
        others = []
        for name, parameter in model.named_parameters():
            is_hidden = parameter.ndim == 2 and not any(part in name for part in ("characters", "embed", "head"))
            (hidden if is_hidden else others).append(parameter)
        self.muon = torch.optim.Muon(hidden, rate, weight_decay=0, adjust_lr_fn="match_rms_adamw")
        self.adamw = torch.optim.AdamW(others, rate, weight_decay=0, fused=True)
        self.dtype = choose_muon_dtype()
        super().__init__(model.parameters(), {"lr": rate})

    def step(self, closure=None):
        with mock.patch.object(torch.Tensor, "bfloat16", lambda tensor: tensor.to(self.dtype, copy=True)):
            for optimizer in (self.muon, self.adamw):
                optimizer.param_groups[0]["lr"] = self.param_groups[0]["lr"]
                optimizer.step()


def adamw(model, rate):
    return torch.optim.AdamW(model.parameters(), rate, weight_decay=0, fused=True)


def psgd(model, rate):
    return ft.PSGD(model.parameters(), rate, weight_decay=0)


@functools.cache
def llama(batch_size):
    return tasks.text_task(Llama, Path(os.__file__).parent, batch_size)


OPTIMIZERS = {"AdamW": adamw, "Muon": MuonWithAdamW, "PSGD": psgd}
# Each contestant with its optimizer and its fraction of the budget.
CONTESTANTS = {name: (name, 1.0) for name in OPTIMIZERS} | {"PSGD in 0.6 of the time": ("PSGD", 0.6)}
# Each task with the first guess of all learning rates.
TASKS = {
    "Llama": (lambda: llama(64), 6e-3),
    "ViT": (lambda: tasks.image_task(ViT), 3e-3),
    "LSTM": (tasks.lstm, 24e-3),
    "Llama, small batches": (lambda: llama(8), 6e-3),
}


class Clock(transformers.TrainerCallback):
    """Time the steps that a run would take with each optimizer, as `seconds[name]`.

    A machine's speed drifts by more than the optimizers differ. So all get the gradients of one training, and take
    turns at updating copies of its model. The rest of the `Trainer`'s step counts for each of them.
    """

    def __init__(self, rate):
        self.rate = rate
        self.seconds = {name: [] for name in OPTIMIZERS}

    def on_train_begin(self, args, state, control, model, **_):
        self.copies = {name: copy.deepcopy(model) for name in OPTIMIZERS}
        self.optimizers = {name: make(self.copies[name], self.rate) for name, make in OPTIMIZERS.items()}
        self.last_update = time.process_time()

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        common_seconds = time.process_time() - self.last_update
        for name, optimizer in self.optimizers.items():
            for copied, original in zip(self.copies[name].parameters(), model.parameters(), strict=True):
                copied.grad = original.grad.clone()
            began = time.process_time()
            optimizer.step()
            self.seconds[name].append(common_seconds + time.process_time() - began)

    def on_optimizer_step(self, args, state, control, **_):
        self.last_update = time.process_time()


class TaskTrainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return model(*inputs["batch"])


def train(task, make_optimizer, rate, seed, steps, callbacks=None):
    """Return the held-out loss."""
    torch.manual_seed(seed)
    model = task.model()
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            use_cpu=True,
            seed=seed,
            max_steps=steps,
            warmup_steps=round(tasks.WARMUP * steps),
            max_grad_norm=1.0,
            per_device_train_batch_size=task.batch_size,
            dataloader_drop_last=True,
            remove_unused_columns=False,
            save_strategy="no",
            logging_strategy="no",
            disable_tqdm=True,
            report_to=[],
        )
        trainer = TaskTrainer(
            model,
            arguments,
            train_dataset=range(len(task.training[0])),
            data_collator=lambda rows: {"batch": [array[rows] for array in task.training]},
            optimizers=(make_optimizer(model, rate), None),
            callbacks=callbacks,
        )
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    return tasks.held_out_loss(model, task)


class Runs:
    """Training runs, each made once. With a file, an interrupted benchmark continues."""

    def __init__(self, file, steps):
        self.file = file
        self.steps = steps
        self.finished = json.loads(file.read_text()) if file and file.exists() else {}

    def _ensure(self, key, run):
        if key not in self.finished:
            self.finished[key] = run()
            print(key, flush=True)
            if self.file:
                partial = self.file.with_suffix(".partial")
                partial.write_text(json.dumps(self.finished, indent=1))
                partial.replace(self.file)
        return self.finished[key]

    def _step_seconds(self, task):
        def measure():
            make_task, rate = TASKS[task]
            clock = Clock(rate)
            train(make_task(), adamw, rate, 0, self.steps, [clock])
            return clock.seconds

        return self._ensure(f"{task}, times of {self.steps} steps", measure)

    def budget(self, task):
        return sum(self._step_seconds(task)["AdamW"])

    def count_steps(self, task, contestant):
        optimizer, fraction = CONTESTANTS[contestant]
        seconds = self._step_seconds(task)
        ends = {name: list(itertools.accumulate(seconds[name])) for name in (optimizer, "AdamW")}
        limit = ends["AdamW"][round(fraction * self.steps) - 1]
        return sum(end <= limit for end in ends[optimizer])

    def loss(self, task, contestant, rate, seed):
        make_task, _ = TASKS[task]
        optimizer, _ = CONTESTANTS[contestant]
        steps = self.count_steps(task, contestant)
        key = f"{task}, {contestant}, rate {rate:g}, seed {seed}, {steps} steps"
        return self._ensure(key, lambda: train(make_task(), OPTIMIZERS[optimizer], rate, seed, steps))

    def tune_rate(self, task, contestant):
        loss = functools.partial(self.loss, task, contestant, seed=0)
        _, rate = TASKS[task]
        for factor in (2, 0.5):
            while loss(factor * rate) < loss(rate):
                rate *= factor
        return rate


def compare(runs, task):
    rows = {}
    for contestant in CONTESTANTS:
        rate = runs.tune_rate(task, contestant)
        losses = [runs.loss(task, contestant, rate, seed) for seed in SEEDS]
        rows[contestant] = {
            "mean held-out loss": f"{statistics.mean(losses):.3f}",
            "by seed": ", ".join(f"{loss:.3f}" for loss in losses),
            "learning rate": rate,
            "steps": runs.count_steps(task, contestant),
        }
    goal = "AdamW's loss in 0.6 of the time, and no worse than Muon"
    report(f"{task}, {runs.budget(task):.0f} s", rows, limit=goal)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=f"of {list(TASKS)}; by default all")
    parser.add_argument("--journal", type=Path, help="keeps the finished runs")
    parser.add_argument("--steps", type=int, default=500, help="the budget, in steps of AdamW")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    runs = Runs(options.journal, options.steps)
    for task in options.tasks:
        print(task, {contestant: runs.count_steps(task, contestant) for contestant in CONTESTANTS})
    print("All times are taken.", flush=True)
    for task in options.tasks:
        compare(runs, task)


if __name__ == "__main__":
    main()
