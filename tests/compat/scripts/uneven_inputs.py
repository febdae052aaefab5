"""One of three processes under `model.join()`, of which only the first has more than one batch."""

import sys

import torch

from fallline import distributed as fd
from fallline.compat import ddp

GRADIENT = torch.tensor([1.0, -1.0])
STEPS = 10

HOOKS = [
    (lambda model: ddp.majority_vote(model, beta=0), {}),
    (ddp.majority_vote, {}),
    (ddp.majority_vote, {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}),
    (lambda model: ddp.CompressionHook(model, fd.Plain(), fd.Median(), None), {}),
]


def train(rank, register_hook, options):
    layer = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model = torch.nn.parallel.DistributedDataParallel(layer, **options)
    register_hook(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with model.join():
        for _ in range(1 if rank else STEPS):
            optimizer.zero_grad()
            model(GRADIENT).sum().backward()
            optimizer.step()
    return layer.weight.detach()[0]


if __name__ == "__main__":
    folder, rank = sys.argv[1], int(sys.argv[2])
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=3)
    for register_hook, options in HOOKS:
        torch.testing.assert_close(train(rank, register_hook, options), -0.1 * STEPS * GRADIENT)

    # A mean divides by all three processes, as DDP's own does.
    weights = train(rank, lambda model: ddp.top_k(model, 1.0), {})
    torch.testing.assert_close(weights, -0.1 * (1 + (STEPS - 1) / 3) * GRADIENT)
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
