"""Data for races of optimizers: the characters of Python files, and Fashion-MNIST (Xiao, Rasul and Vollgraf, 2017).

Fashion-MNIST is read from `FALLLINE_DATA`, or from where Debian's `dataset-fashion-mnist` puts it.
"""

from __future__ import annotations

import functools
import gzip
import importlib.util
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

CONTEXT = 32  # characters
WARMUP = 0.1  # fraction of a run in which the learning rate rises


class Task(NamedTuple):
    """A model class whose `forward` returns the loss, its data as tuples of tensors, and the batch size."""

    model: Callable[[], nn.Module]
    training: tuple[torch.Tensor, ...]
    held_out: tuple[torch.Tensor, ...]
    batch_size: int


class LSTM(nn.Module):
    def __init__(self):
        super().__init__()
        self.characters = nn.Embedding(128, 32)
        self.cell = nn.LSTM(32, 96, batch_first=True)
        self.head = nn.Linear(96, 128)

    def forward(self, text):
        hidden, _ = self.cell(self.characters(text[:, :-1]))
        return cross_entropy(self.head(hidden).flatten(0, 1), text[:, 1:].flatten())


def text_task(model, folder, batch_size):
    """Disjoint pieces of the Python files of a folder, of which 1,000 random ones are held out."""
    text = " ".join("".join(file.read_text("utf-8") for file in sorted(folder.glob("*.py"))).split())
    codes = np.frombuffer(text.encode("ascii", "ignore"), np.uint8).astype(np.int64)
    pieces = codes[: len(codes) // (CONTEXT + 1) * (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
    pieces = torch.tensor(np.random.default_rng(0).permutation(pieces))
    return Task(model, (pieces[1000:],), (pieces[:1000],), batch_size)


@functools.cache
def lstm():
    return text_task(LSTM, Path(importlib.util.find_spec("scipy").origin).parent / "stats", 64)


@functools.cache
def image_task(model):
    folder = Path(os.environ.get("FALLLINE_DATA", "/usr/share/datasets")) / "fashion-mnist"

    def read(name, header):
        return torch.tensor(np.frombuffer(gzip.decompress((folder / name).read_bytes()), np.uint8, offset=header))

    def part(prefix):
        images = read(f"{prefix}-images-idx3-ubyte.gz", 16).reshape(-1, 1, 28, 28)
        return images, read(f"{prefix}-labels-idx1-ubyte.gz", 8).long()

    return Task(model, part("train"), part("t10k"), 128)


@torch.no_grad()
def held_out_loss(model, task):
    """The mean loss in evaluation mode; infinite if it is not a number."""
    model.eval()
    batches = zip(*(array.chunk(8) for array in task.held_out), strict=True)
    loss = float(np.mean([model(*batch).item() for batch in batches]))
    model.train()
    return loss if math.isfinite(loss) else math.inf
