"""What users of Transformers hand to `train`. The models are tiny and random; nothing is downloaded."""

import numpy as np
import pytest

import fallline as fl

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.extended]


def language_model():
    torch.manual_seed(0)
    sizes = {
        "vocab_size": 50,
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).eval()


def counting(length):
    tokens = (torch.randint(50, (4, 1)) + torch.arange(length)) % 50
    return transformers.BatchEncoding(
        {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}
    )


def loaders(lengths):
    return [torch.utils.data.DataLoader([counting(n) for n in lengths], batch_size=None) for _ in range(2)]


def own_loss(module, batch):
    return module(**batch).loss


def row_losses(module, batch):
    logits = module(batch["input_ids"]).logits[:, :-1].float()
    return nn.functional.cross_entropy(logits.transpose(1, 2), batch["labels"][:, 1:].long(), reduction="none").mean(1)


def learns(loss, model, clients):
    fit = fl.federated.train(loss, model, clients, fl.federated.fed_avg(0.3, local_steps=4), rounds=5)
    batch = counting(12)
    return own_loss(fit.x, batch) < 0.9 * own_loss(model, batch)


def test_federated_batches_of_one_length():
    assert learns(row_losses, language_model(), loaders([12] * 4))


def test_federated_batches_padded_to_their_longest_row():
    """The collators of Transformers pad each batch by itself."""
    assert learns(row_losses, language_model(), loaders([9, 12, 7, 15]))


def test_federated_with_the_loss_that_the_model_returns():
    """It is the mean over a batch, as for `diagnose`."""
    assert learns(own_loss, language_model(), loaders([12] * 4))


def test_federated_in_bfloat16():
    """Many checkpoints load in this type."""
    assert learns(row_losses, language_model().bfloat16(), loaders([12] * 4))


@pytest.mark.parametrize("method", ["fed_adversarial", "fed_loge"])
def test_every_federated_method_takes_a_module(method):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 3))
    inputs = np.float32(np.random.default_rng(0).normal(size=(3, 200, 8)))
    clients = [(rows, rows[:, :3].argmax(1)) for rows in inputs]

    def loss(module, batch):
        return nn.functional.cross_entropy(module(batch[0]), batch[1].long(), reduction="none")

    fit = fl.federated.train(loss, model, clients, getattr(fl.federated, method)(0.1), rounds=10)
    assert (fit.model(0)(torch.tensor(inputs[0])).argmax(1).numpy() == clients[0][1]).mean() > 0.8
