"""`torch-pruning` brought to a speed-up, and then given the distillation of `prune` on the same batches.

It removes the same fraction of the feed-forward units everywhere, by Taylor importance. In the two encoders, whose
target units alone cannot reach, it removes that fraction of the attention heads too. It has no way to delete blocks.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import Module, functional

from benchmarks.speedup_tasks import Batch, Task, pick_typical
from fallline.networks._pruning.batches import collect_batches
from fallline.networks._pruning.cost import build_mask
from fallline.networks._pruning.distillation import distill_model
from fallline.networks._pruning.timing import measure_speedup
from fallline.networks._pruning.torch_network import TorchNetwork
from fallline.networks._pruning.torch_runner import BatchRunner

QUERIES = ("attention.q_lin", "attention.self.query")  # of DistilBERT and of MiniLM
GRADIENT_TOKENS = 4096  # on which the Taylor importance is measured
WIDTH_MULTIPLE = 8


def add_gradient(model: Module, batch: Batch) -> None:
    """Differentiate a loss without labels: against draws from the model's predictions, or along a random direction."""
    output = model(**batch)[0]
    if hasattr(model, "pooler"):
        embeddings = output.mean(1)
        (embeddings * torch.randn_like(embeddings)).sum().backward()
    else:
        logits = output.flatten(0, -2)
        functional.cross_entropy(logits, torch.multinomial(logits.detach().softmax(1), 1)[:, 0]).backward()


def list_groups(model: Module, task: Task, batch: Batch) -> dict[str, tuple]:
    """Return for each layer that computes units or queries: the graph, the layer, and the function that prunes it."""
    import torch_pruning

    example = {name: tensor[:1, :8] for name, tensor in batch.items()}
    graph = torch_pruning.DependencyGraph().build_dependency(
        model, example, forward_fn=lambda model, batch: model(**batch)[0]
    )
    layers = {name: layer for name, layer in model.named_modules() if name.endswith(task.inner + QUERIES)}
    return {name: (graph, a, graph.get_pruner_of_module(a).prune_out_channels) for name, a in layers.items()}


def measure_importance(task: Task, batches: Sequence[Batch]) -> dict[str, Tensor]:
    """Return the Taylor importance of the outputs of each layer that can lose some."""
    import torch_pruning

    model = copy.deepcopy(task.model)
    tokens = 0
    for number in torch.randperm(len(batches)):
        if tokens < GRADIENT_TOKENS:
            add_gradient(model, batches[number])
            tokens += batches[number]["input_ids"].numel()

    importance = torch_pruning.importance.GroupTaylorImportance()
    return {
        name: importance(graph.get_pruning_group(layer, remove, list(range(layer.out_features))))
        for name, (graph, layer, remove) in list_groups(model, task, batches[0]).items()
    }


def remove_fraction(task: Task, batch: Batch, scores: dict[str, Tensor], fraction: float) -> Module:
    """Return a copy of the model without this fraction of its least important units and heads."""
    model = copy.deepcopy(task.model)
    for name, (graph, layer, remove) in list_groups(model, task, batch).items():
        if name.endswith(QUERIES):
            heads = torch.arange(layer.out_features).view(model.config.num_attention_heads, -1)
            removed = heads[scores[name][heads].sum(1).argsort()[: int(fraction * len(heads))]].flatten()
        else:
            count = WIDTH_MULTIPLE * round(fraction * layer.out_features / WIDTH_MULTIPLE)
            removed = scores[name].argsort()[:count]
        graph.get_pruning_group(layer, remove, removed.tolist()).prune()
    return model


def prune_by_torch_pruning(task: Task, data: Sequence[Batch], speedup: float) -> tuple[Module, dict[str, object]]:
    """Return the distilled model and its architecture. Two timings give the fraction, in which time is linear."""
    torch.manual_seed(0)
    scores = measure_importance(task, data)
    runner = BatchRunner(task.model, pick_typical(data)[1:2])
    fraction = 2 / 3
    for _ in range(2):
        measured = measure_speedup(
            runner, task.model, remove_fraction(task, data[0], scores, fraction), [0], min_rounds=2
        )
        fraction = min(fraction * (1 - 1 / speedup) / (1 - 1 / measured), 0.95)
    model = remove_fraction(task, data[0], scores, fraction)

    batches, calibration, held_out = collect_batches(data)
    distill_model(TorchNetwork(task.model, batches), model, (), build_mask(model, ()), calibration, held_out, True)
    parts = "units and heads" if any(name.endswith(QUERIES) for name in scores) else "units"
    return model, {"architecture": f"without {fraction:.0%} of the {parts}"}
