"""The overhead of `watch` on pretrained MiniLM, and how soon `diagnose` reports a fault of the inspection.

    python -m benchmarks.diagnosis.watch [watch | inspection]

Times are those of the processor, with PyTorch on one thread. The overhead is the median over pairs of steps with and
without the hooks. Steps vary by more than that, so the time inside the checks is also measured directly.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
import warnings

import torch
from torch.nn import functional as F

import fallline as fl
from benchmarks import texts
from benchmarks.recording import RESULTS
from benchmarks.thread_faults import X, Y, mlp
from benchmarks.timing import interleaved, report
from fallline.diagnosis._watch.hooks import TorchLoopHooks


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def step(model, optimizer, batch) -> float:
    began = time.process_time()
    optimizer.zero_grad()
    loss(model, batch).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    return time.process_time() - began


def overhead(model, batches, pairs: int) -> dict[str, float]:
    optimizer = torch.optim.AdamW(model.parameters(), 2e-5, fused=True)
    usual = min(step(model, optimizer, batches[0]) for _ in range(3))
    seen = fl.watch(model, optimizer, log=None).start()
    inside = [0.0]
    notify = TorchLoopHooks._notify
    first = sum(step(model, optimizer, batches[i]) for i in range(3))
    for _ in range(50):  # the steps in which gradients are read
        step(model, optimizer, [a[:1] for a in batches[0]])
    seen._hooks.remove()  # not `stop`, whose final checks are made once
    watched = []
    plain = []
    for i in range(pairs):
        for is_watched in (i % 2, 1 - i % 2):
            hooks = TorchLoopHooks(seen._loop_watcher) if is_watched else None
            (watched if is_watched else plain).append(step(model, optimizer, batches[i % len(batches)]))
            if hooks is not None:
                hooks.remove()

    def timed(*arguments, **options):
        began = time.process_time()
        notify(*arguments, **options)
        inside[0] += time.process_time() - began

    TorchLoopHooks._notify, hooks = timed, TorchLoopHooks(seen._loop_watcher)
    total = sum(step(model, optimizer, batches[i]) for i in range(5))
    hooks.remove()
    TorchLoopHooks._notify = notify
    ratios = [100 * (a / b - 1) for a, b in zip(watched, plain, strict=True)]
    return {
        "step, ms": 1e3 * statistics.median(plain),
        "overhead, %": statistics.median(ratios),
        "its standard error": 1.25 * statistics.stdev(ratios) / pairs**0.5,
        "inside the checks, %": 100 * inside[0] / total,
        "first three steps cost, in steps": first / usual - 3,
    }


def delay(model, batches) -> dict[str, float]:
    """Until a softmax before the loss is reported, and for all checks of a sound training."""
    optimizer = torch.optim.AdamW(model.parameters(), 2e-5)
    model.zero_grad()

    def faulty(model, batch):
        return F.cross_entropy(model(batch[0]).softmax(1), batch[1])

    def stop(finding):
        raise KeyboardInterrupt

    def reported():
        try:
            fl.diagnose(faulty, model, batches, optimizer, log=stop)
        except KeyboardInterrupt:
            return
        raise AssertionError("the fault was not found")

    runs = {
        "gradient": lambda: torch.autograd.grad(loss(model, batches[0]), list(model.parameters())),
        "reported": reported,
        "whole": lambda: fl.diagnosis.inspect(loss, model, batches, optimizer),
    }
    seconds = interleaved(runs, 1, 1, clock=time.process_time)
    return {
        "gradient, ms": 1e3 * seconds["gradient"],
        "first finding, in gradients": seconds["reported"] / seconds["gradient"],
        "all checks, in gradients": seconds["whole"] / seconds["gradient"],
    }


def main() -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("error", UserWarning)
    tokens, labels = map(torch.tensor, texts.task()[0])
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    models = {
        "MiniLM, 16 × 16 tokens": (texts.Classifier().train(), [(tokens[a], labels[a]) for a in order.split(16)], 16),
        "perceptron, 32 digits": (mlp(), list(zip(X.split(32), Y.split(32), strict=True))[:-1], 400),
    }
    file = RESULTS / "diagnosis" / "watch.json"
    tables = json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}
    for title, measure in (("watch", overhead), ("inspection", lambda model, batches, _: delay(model, batches))):
        is_wanted = title in (sys.argv[1:] or [title])
        if is_wanted or title in tables:
            report(title, {name: measure(*given) for name, given in models.items()} if is_wanted else tables[title])


if __name__ == "__main__":
    main()
