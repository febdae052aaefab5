"""Tiny BERT, GPT-2 and ResNet models with their data. Importing this skips a test file without the two packages."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


@pytest.fixture(autouse=True)
def seeded():
    """One thread, which is faster for such models and adds in one order."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def simulated_clock(monkeypatch):
    """`prune` sees a forward pass take a second for each parameter in a matrix that is no table, whatever the load."""

    def count_work(runner, model, batch, clock):
        tables = {id(part.weight) for part in model.modules() if isinstance(part, torch.nn.Embedding)}
        return sum(p.numel() for p in model.parameters() if p.ndim > 1 and id(p) not in tables)

    monkeypatch.setattr("fallline.networks._pruning.timing._time_forward_pass", count_work)
    monkeypatch.setattr("fallline.networks._pruning.timing._MIN_SECONDS_PER_ROUND", 0)


def bert(**changes):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
    config = transformers.BertConfig(vocab_size=32, max_position_embeddings=16, **sizes, **changes)
    return transformers.BertForSequenceClassification(config)


def gpt2(**changes):
    sizes = {"vocab_size": 32, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    zeros = dict.fromkeys(("bos_token_id", "eos_token_id", "resid_pdrop", "embd_pdrop", "attn_pdrop"), 0)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(use_cache=False, **sizes | zeros | changes))


def resnet():
    sizes = {"embedding_size": 4, "hidden_sizes": [4, 8], "depths": [1, 1], "num_labels": 3}
    return transformers.ResNetForImageClassification(transformers.ResNetConfig(layer_type="basic", **sizes))


def sentences(rows=4, length=8):
    tokens = torch.randint(1, 32, (rows, length))
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens[:, 0] % 2}


def counting(rows=16):
    """Each token is the one before plus 1, but one in ten is random: the least loss is about 0.6."""
    steps = torch.where(torch.rand(rows, 8) < 0.1, torch.randint(0, 32, (rows, 8)), 1)
    tokens = (torch.randint(0, 32, (rows, 1)) + steps.cumsum(1)) % 32
    return {"input_ids": tokens, "labels": tokens}


def loss(model, batch):
    return model(**batch).loss


def train(model, batches, optimizer=None, loss=loss):
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), 1e-3)
    for batch in batches:
        model.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
    return optimizer
