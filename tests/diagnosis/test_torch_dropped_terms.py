"""A loss term that is computed and dropped forbids the all-clear. An unused output of the model does not."""

import pytest
from sklearn.datasets import load_digits

import fallline as fl

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow

SECOND_TERMS = {
    "a loss function": lambda ink, target: nn.functional.mse_loss(ink, target),
    "the losses of rows": lambda ink, target: nn.functional.l1_loss(ink, target, reduction="none"),
    "a formula": lambda ink, target: (ink - target).square().mean(),
    "only an output": lambda ink, target: ink.tanh(),
}


@pytest.mark.parametrize("kind", SECOND_TERMS)
def test_a_head_that_is_computed_but_never_trained(kind):
    torch.manual_seed(0)
    images, labels = load_digits(return_X_y=True)
    images = torch.tensor(images / 16, dtype=torch.float32)
    batches = list(zip(images.split(32), torch.tensor(labels).split(32), strict=True))[:-1]
    body = nn.Sequential(nn.Linear(64, 32), nn.ReLU())
    network = nn.ModuleDict({"body": body, "digit": nn.Linear(32, 10), "ink": nn.Linear(32, 1)})

    def loss(model, batch):
        hidden = model["body"](batch[0])
        SECOND_TERMS[kind](model["ink"](hidden)[:, 0], batch[0].mean(1))
        return nn.functional.cross_entropy(model["digit"](hidden), batch[1])

    optimizer = torch.optim.Adam(network.parameters(), 0.01)
    with fl.watch(network, optimizer) as watch:
        for batch in 5 * batches:
            optimizer.zero_grad()
            loss(network, batch).backward()
            optimizer.step()

    for result in (watch, fl.diagnose(loss, network, batches, optimizer)):
        is_sound = kind == "only an output"
        assert (result.verdict == "nothing wrong") == is_sound, str(result)
        assert ("is no part of the loss" in str(result)) != is_sound
