"""The bytes on the link in `Trainer`, Accelerate and Lightning, with DDP alone and with CO2. Needs Linux and root.

    python -m benchmarks.compat.co2_frameworks

Two processes train a Llama of width 64 for 20 steps, in a network namespace whose loopback interface counts all bytes.
"""

from __future__ import annotations

import functools
import gc
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytorch_lightning as lightning
import torch
from accelerate import Accelerator
from torch import distributed
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from benchmarks.compat.ddp_hooks import Runs, link_bytes, namespace, text_pieces
from benchmarks.timing import report
from fallline import distributed as fd
from fallline.compat import ddp

STEPS = 20
WORKERS = 2


def in_trainer(model, optimizer, rows):
    callbacks = [ddp.CO2Callback()] if isinstance(optimizer, ddp.CO2) else []
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder, use_cpu=True, ddp_backend="gloo", max_steps=STEPS, per_device_train_batch_size=1, report_to=[]
        )
        Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None), callbacks=callbacks).train()


def in_accelerate(model, optimizer, rows):
    accelerator = Accelerator(cpu=True)
    model, prepared, loader = accelerator.prepare(model, optimizer, DataLoader(rows))
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        prepared.step()
        prepared.zero_grad()
    if isinstance(optimizer, ddp.CO2):
        optimizer.finish()


def in_lightning(model, optimizer, rows):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return optimizer

    lightning.Trainer(
        accelerator="cpu",
        devices=WORKERS,
        strategy="ddp",
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        callbacks=[ddp.LightningCO2Callback()] if isinstance(optimizer, ddp.CO2) else [],
    ).fit(Module(), DataLoader(rows))


def count_bytes(train, uses_co2):
    """Return a process's kilobytes in a step, and those outside the steps."""
    rank = str(distributed.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=str(WORKERS), LOCAL_WORLD_SIZE=str(WORKERS))
    torch.manual_seed(0)
    model = LlamaForCausalLM(
        LlamaConfig(vocab_size=128, hidden_size=64, intermediate_size=192, num_hidden_layers=2, num_attention_heads=4)
    )
    rows = [{"input_ids": piece, "labels": piece} for piece in text_pieces()[: WORKERS * STEPS]]

    start = link_bytes()
    optimizer = torch.optim.AdamW(model.parameters())
    if uses_co2:
        optimizer = ddp.CO2(optimizer, codec=fd.TopK(density=0.04))

    # Reading the counter takes a barrier, whose own bytes must not enter every step.
    counts = []

    def read_counter(*_):
        counts.append(link_bytes() if len(counts) in (0, STEPS - 1) else None)

    optimizer.register_step_post_hook(read_counter)
    train(model, optimizer, rows)
    per_step = (counts[-1] - counts[0]) / (STEPS - 1)
    once = link_bytes() - start - STEPS * per_step
    return per_step / WORKERS / 1000, once / WORKERS / 1000


def measure(runs):
    gc.freeze()  # or each worker would copy the memory of all imports as it collects garbage
    rows = {}
    for name, train in {"Trainer": in_trainer, "Accelerate": in_accelerate, "Lightning": in_lightning}.items():
        for uses_co2 in (False, True):
            runs.ensure((name, uses_co2), WORKERS, functools.partial(count_bytes, train, uses_co2))
        ddp_step, _ = runs.read()[name, False]
        co2_step, co2_once = runs.read()[name, True]
        rows[name] = {
            "a step of DDP": ddp_step,
            "a step of CO2": co2_step,
            "times fewer": round(ddp_step / co2_step),
            "start and `finish` of CO2": co2_once,
        }
    report("kB on the link, for one of 2 workers", rows)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        measure(Runs(Path(sys.argv[2])))
    else:
        settings = {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
        with tempfile.TemporaryDirectory() as temporary, namespace() as inside:
            command = [*inside, sys.executable, "-m", __spec__.name, "--inside", temporary]
            subprocess.run(command, env=os.environ | settings, check=True)
