"""A tiny classifier, with its data and losses."""

import pytest

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional
X = torch.randn(192, 8, generator=torch.Generator().manual_seed(1))
Y = X[:, :3].argmax(1)


def network(width=32, activation=nn.ReLU, depth=1):
    torch.manual_seed(0)
    hidden = [part for size in [8] + [width] * (depth - 1) for part in (nn.Linear(size, width), activation())]
    return nn.Sequential(*hidden, nn.Linear(width, 3))


def batches(device="cpu", dtype=torch.float32):
    return list(zip(X.to(device, dtype).split(32), Y.to(device).split(32), strict=True))


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def checkpointed_loss(model, batch):
    from torch.utils.checkpoint import checkpoint

    return F.cross_entropy(checkpoint(model[1:], model[0](batch[0]), use_reentrant=True), batch[1])


def mixed(function, dtype):
    return torch.autocast("cpu", dtype)(function)


def train(model, optimizer, data, function=loss):
    for batch in data:
        optimizer.zero_grad()
        function(model, batch).backward()
        optimizer.step()
    return model


def trained_network():
    model = network()
    return train(model, torch.optim.Adam(model.parameters(), 0.03), [(X, Y)] * 60)
