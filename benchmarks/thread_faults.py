"""Faults that people reported in public threads, each re-created as a small training together with its cure.

Only the mechanism of a fault comes from its thread; models, data and code are our own. The data are scikit-learn's
digits and the text of its data sets' descriptions. The accepted verdicts are model-labelled, before the first run.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from sklearn import datasets
from torch import nn
from torch.nn import functional as F

X, Y = (torch.tensor(a) for a in datasets.load_digits(return_X_y=True))
X = X.float() / 16
_TEXT = " ".join(" ".join(load().DESCR.lower().split()) for load in (datasets.load_iris, datasets.load_wine))
_CODES = torch.tensor([ord(c) - 96 if "a" <= c <= "z" else 27 for c in _TEXT])
TEXT = _CODES.unfold(0, 13, 3)  # 0 is left for padding
EPOCHS = 6


@dataclasses.dataclass
class Run:
    """A PyTorch training. `calls` are made for each batch, and `after_epoch` after each epoch."""

    model: nn.Module
    data: tuple[torch.Tensor, torch.Tensor] = (X, Y)
    criterion: Callable = F.cross_entropy
    optimizer: torch.optim.Optimizer | None = None
    calls: str = "zero backward step"
    after_epoch: str = ""
    schedule: Callable | None = None
    accumulation: int = 1
    autocast: bool = False

    def __post_init__(self):
        self.optimizer = self.optimizer or adam(self.model)
        self.scheduler = self.schedule and self.schedule(self.optimizer)
        self.loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*self.data), 32, shuffle=True)

    def loss(self, model, batch):
        with torch.autocast("cpu", torch.float16, enabled=self.autocast):
            output = model(batch[0])
        return self.criterion(output.float(), batch[1])

    def train(self, epochs: int = EPOCHS) -> None:
        model = self.model
        optimizer = self.optimizer
        scaler = torch.amp.GradScaler("cpu")
        actions = {
            "zero": optimizer.zero_grad,
            "backward": lambda: (self.loss(model, batch) / self.accumulation).backward(),
            "scaled": lambda: scaler.scale(self.loss(model, batch)).backward(),
            "clip": lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.1),
            "step": lambda: optimizer.step(),
            "scaler": lambda: (scaler.step(optimizer), scaler.update()),
            "schedule": lambda: self.scheduler.step(),
            "evaluate": torch.no_grad()(lambda: [model(x) for x in self.data[0].split(256)]),
            "eval": model.eval,
            "train": model.train,
        }
        each, _, rest = self.calls.partition("|")  # what follows the bar waits for the accumulated batches
        for _ in range(epochs):
            for i, batch in enumerate(self.loader, 1):  # noqa: B007
                for call in (each + rest * (i % self.accumulation == 0)).split():
                    actions[call]()
            for call in self.after_epoch.split():
                actions[call]()

    def accuracy(self) -> float:
        """Of the largest output, or of a mask's pixels; for a regression, the explained variance."""
        x, y = self.data
        with torch.no_grad():
            output = torch.cat([self.model(part) for part in x.split(32)]).float()
        if not y.is_floating_point():
            return float((output.argmax(1) == y).float().mean())
        return max(0.0, float((1 - (output[:, : y.shape[1]] - y).square().mean() / y.var()).nan_to_num(0)))


@dataclasses.dataclass
class JaxRun:
    """The same for JAX, which only `diagnose` takes."""

    loss: Callable

    def __post_init__(self):
        random = np.random.default_rng(0)
        self.model = [jnp.float32(random.normal(size=shape) / 8) for shape in ((64, 64), (64, 10))]
        self.loader = list(zip(X.numpy()[:1792].reshape(56, 32, 64), Y.numpy()[:1792].reshape(56, 32), strict=True))
        self.optimizer = optax.adam(5e-3)
        self.state = self.optimizer.init(self.model)

    def train(self) -> None:
        @jax.jit
        def step(model, state, batch):
            change, state = self.optimizer.update(jax.grad(self.loss)(model, batch), state)
            return optax.apply_updates(model, change), state

        for batch in self.loader * EPOCHS:
            self.model, self.state = step(self.model, self.state, batch)

    def accuracy(self) -> float:
        return float(np.mean(scores(self.model, X.numpy()).argmax(1) == Y.numpy()))


def scores(model, x):
    return jax.nn.relu(x @ model[0]) @ model[1]


class Net(nn.Module):
    """A module of some layers and a function of itself and the inputs."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, x):
        return self.function(self, x)


def adam(model, rate=5e-3):
    return torch.optim.Adam(model.parameters(), rate)


def mlp(*middle, outputs=10):
    return nn.Sequential(nn.Linear(64, 64), *(middle or [nn.ReLU()]), nn.Linear(64, outputs))


def attention(change=lambda scores, tokens: scores, axis=-1, heads=lambda h: h.unflatten(2, (2, 16)).transpose(1, 2)):
    """One layer of a language model. `change` masks the scores."""

    def forward(m, tokens):
        h = m.words(tokens) + m.places.weight
        q, k, v = map(heads, m.inputs(h).chunk(3, -1))
        mixed = change(q @ k.mT / 4, tokens).softmax(axis) @ v
        return m.head(h + mixed.transpose(1, 2).flatten(2)).mT

    layers = {"words": nn.Embedding(28, 32), "places": nn.Embedding(12, 32), "inputs": nn.Linear(32, 96)}
    return Net(forward, head=nn.Linear(32, 28), **layers)


FUTURE = torch.ones(12, 12, dtype=torch.bool).triu(1)
NEXT = (TEXT[:, :-1], TEXT[:, 1:])
FAULTS: dict[str, tuple[str, tuple[str, ...], Callable]] = {}


def causal(scores, tokens):
    return scores.masked_fill(FUTURE, -math.inf)


def fault(thread: str, *accepted: str):
    """Register a function of `faulty` that returns a training run."""

    def register(build):
        FAULTS[build.__name__.replace("_", " ")] = f"https://github.com/{thread}", accepted, build
        return build

    return register


# ---- the loop and the schedule -----------------------------------------------------------------------


@fault("cloneofsimo/lora/issues/263", "zero_grad before step")
def zero_grad_after_backward(faulty):
    return Run(mlp(), calls="backward zero step" if faulty else "zero backward step")


@fault("wenet-e2e/wekws/pull/73", "missing zero_grad", "gradients accumulate")
def no_zero_grad_with_clipping(faulty):
    return Run(mlp(), calls="zero " * (not faulty) + "backward clip step")


@fault("huggingface/transformers/issues/1563", "clipping during accumulation")
def clipping_after_each_accumulated_batch(faulty):
    return Run(mlp(), calls="backward clip | step zero" if faulty else "backward | clip step zero", accumulation=2)


@fault("huggingface/lerobot/issues/3668", "training in evaluation mode")
def no_return_to_training_mode(faulty):
    return Run(
        mlp(nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1)), after_epoch="eval evaluate" + " train" * (not faulty)
    )


@fault("facebookresearch/ELF/pull/110", "evaluation in training mode")
def evaluation_with_dropout(faulty):
    return Run(mlp(nn.ReLU(), nn.Dropout(0.3)), after_epoch="evaluate" if faulty else "eval evaluate train")


def scheduled(schedule, **options):
    return Run(mlp(), schedule=schedule, **{"after_epoch": "schedule", **options})


@fault("leftthomas/SRGAN/issues/94", "schedule ended early")
def scheduler_of_epochs_stepped_by_batch(faulty):
    by_batch = {"calls": "zero backward step schedule", "after_epoch": ""} if faulty else {}
    return scheduled(lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, EPOCHS // 2 + 1, 0.1), **by_batch)


@fault("LINCellularNeuroscience/VAME/issues/26", "schedule ended early", "learning rate too low")
def decay_factor_of_zero(faulty):
    return scheduled(lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0 if faulty else 1))


@fault("cherubicXN/hawp/issues/3", "schedule ended early", "learning rate too low")
def decay_after_the_first_epoch(faulty):
    return scheduled(lambda optimizer: torch.optim.lr_scheduler.MultiStepLR(optimizer, [1 if faulty else EPOCHS - 1]))


@fault("hiyouga/ChatGLM-Efficient-Tuning/issues/267", "learning rate too high")
def rate_too_high_for_a_language_model(faulty):
    return Run(model := attention(causal), NEXT, optimizer=adam(model, 0.3 if faulty else 5e-3))


# ---- precision, and numbers that are not finite ------------------------------------------------------


@fault("NVIDIA-NeMo/RL/issues/13", "precision too low", "no update")
def optimizer_state_in_bfloat16(faulty):
    """A small rate, as in fine-tuning: here after three epochs at a large one."""
    Run(model := mlp()).train(3)
    dtype = torch.bfloat16 if faulty else torch.float32
    return Run(model.to(dtype), (X.to(dtype), Y), optimizer=adam(model, 2e-4))


@fault("NVIDIA/OpenSeq2Seq/issues/271", "underflow")
def float16_without_loss_scaling(faulty):
    """The factor stands for a mean over many tokens."""
    optimizer = torch.optim.Adam((model := mlp()).parameters(), 5e-3, eps=1e-14)
    calls = "zero backward step" if faulty else "zero scaled scaler"
    return Run(
        model, criterion=lambda p, y: 1e-6 * F.cross_entropy(p, y), optimizer=optimizer, calls=calls, autocast=True
    )


@fault("keras-team/keras/issues/6447", "data not finite")
def one_missing_value(faulty):
    x = X.clone()
    x[700, 11] = math.nan if faulty else 0
    return Run(mlp(), (x, Y))


@fault("leftthomas/CGD/issues/12", "gradient not finite")
def generalized_mean_of_zeros(faulty):
    def forward(m, x):
        h = m.filters(x.view(-1, 1, 8, 8)).relu()
        return m.head((h if faulty else h.clamp(min=1e-6)).pow(m.power).mean((2, 3)).pow(1 / m.power))

    model = Net(forward, filters=nn.Conv2d(1, 48, 6), power=nn.Parameter(torch.tensor(3.0)), head=nn.Linear(48, 10))
    return Run(model, optimizer=adam(model, 0.01))


@fault("hyunwoongko/transformer/pull/40", "operation not finite")
def padding_mask_along_the_queries(faulty):
    def masked(scores, tokens):
        is_padding = (tokens == 0)[:, None, :, None] if faulty else (tokens == 0)[:, None, None]
        return scores.masked_fill(is_padding | FUTURE, -math.inf)

    text = TEXT * (torch.arange(13) < 9 + torch.arange(len(TEXT))[:, None] % 5)
    return Run(attention(masked), (text[:, :-1], text[:, 1:]), lambda p, y: F.cross_entropy(p, y, ignore_index=0))


# ---- the loss and the data ---------------------------------------------------------------------------


@fault("google-deepmind/optax/issues/18", "no log probabilities")
def scores_in_place_of_log_probabilities(faulty):
    def loss(model, batch):
        predicted = scores(model, batch[0]) if faulty else jax.nn.log_softmax(scores(model, batch[0]))
        return -jnp.mean(jnp.sum(predicted * jax.nn.one_hot(batch[1], 10), axis=1))

    return JaxRun(loss)


@fault(
    "IAmSuyogJadhav/3d-mri-brain-tumor-segmentation-using-autoencoder-regularization/issues/7",
    "loss has the wrong sign",
)
def dice_score_minimized(faulty):
    def criterion(p, y):
        dice = (2 * (p * y).sum(1) / (p.square().sum(1) + y.square().sum(1) + 1e-8)).mean()
        return dice if faulty else 1 - dice

    return Run(mlp(outputs=64).append(nn.Sigmoid()), (X, (X > 0.5).float()), criterion)


@fault("EasonChen99/I2D-Loc/issues/8", "no gradient")
def one_term_through_numpy(faulty):
    def criterion(p, y):
        ink = torch.tensor(p[:, 10].detach().numpy(), requires_grad=True) if faulty else p[:, 10]
        return F.cross_entropy(p[:, :10], y) + F.mse_loss(ink, y / 5 - 1)

    return Run(mlp(outputs=11), criterion=criterion)


@fault("ayaka14732/bart-base-jax/pull/6", "labels shifted wrongly")
def labels_equal_to_the_decoder_inputs(faulty):
    return Run(attention(causal), (NEXT[0], NEXT[not faulty]))


@fault("Borda/kaggle_image-classify/pull/12", "labels unrelated to inputs")
def shuffled_after_the_labels_were_taken(faulty):
    order = torch.randperm(len(X))
    return Run(mlp(), (X[order], Y if faulty else Y[order]))


@fault("pkmital/pycadl/pull/5", "badly scaled inputs")
def divided_by_255_twice(faulty):
    return Run(mlp(), (X / 255 if faulty else X, Y))


# ---- the model ---------------------------------------------------------------------------------------


@fault("pytorch/pytorch/issues/29546", "model sees its labels")
def causal_mask_transposed(faulty):
    return Run(attention(lambda scores, _: scores.masked_fill(FUTURE.T if faulty else FUTURE, -math.inf)), NEXT)


@fault("jadore801120/attention-is-all-you-need-pytorch/issues/19", "examples mixed", "model sees its labels")
def attention_normalized_over_the_batch(faulty):
    return Run(attention(lambda scores, _: scores.masked_fill(FUTURE, -1e9), 0 if faulty else -1), NEXT)


@fault("zhouhaoyi/Informer2020/issues/59", "model sees its labels", "axes scrambled")
def view_in_place_of_transposing_heads(faulty):
    return Run(attention(causal, **{"heads": lambda h: h.reshape(len(h), 2, 12, 16)} if faulty else {}), NEXT)


@fault("InseeFrLab/torchTextClassifiers/pull/92", "predictions ignore the inputs", "mask inverted")
def attention_mask_inverted(faulty):
    def forward(m, x):
        rows = F.pad(x.view(-1, 8, 8), (0, 0, 0, 4))
        is_padding = (torch.arange(12) >= 8).expand(len(x), 1, 12)
        h = (m.rows(rows) + m.places.weight).relu()
        queries = m.labels.weight.expand(len(x), -1, -1)
        return m.head(F.scaled_dot_product_attention(queries, h, h, is_padding if faulty else ~is_padding).flatten(1))

    layers = {"rows": nn.Linear(8, 32), "places": nn.Embedding(12, 32), "labels": nn.Embedding(10, 32)}
    return Run(Net(forward, head=nn.Linear(320, 10), **layers))


@fault("zy1996code/nlp_basic_model/issues/1", "examples mixed")
def final_states_of_two_directions_viewed(faulty):
    def forward(m, x):
        last = m.rnn(x.view(-1, 8, 8))[1][0]
        return m.head((last if faulty else last.transpose(0, 1)).reshape(-1, 48))

    rnn = nn.LSTM(8, 24, batch_first=True, bidirectional=True)
    return Run(model := Net(forward, rnn=rnn, head=nn.Linear(48, 10)), optimizer=adam(model, 0.02))


@fault("MarcoForte/FBA_Matting/issues/7", "shapes broadcast", "examples mixed")
def sum_without_keepdim(faulty):
    def forward(m, x):
        layers = m.network(x).view(-1, 3, 8, 8)
        return (layers[:, :1] + layers[:, 1:].sum(1, keepdim=not faulty))[:, 0].flatten(1)

    return Run(Net(forward, network=mlp(outputs=192)), (X, X), F.mse_loss)


@fault("ubclaunchpad/minutes/issues/133", "activation before the loss", "softmax in a hidden layer")
def softmax_in_the_last_hidden_layer(faulty):
    return Run(mlp(nn.Softmax(1) if faulty else nn.ReLU()))


@fault("zjunlp/HVPNeT/issues/5", "no update")
def head_missing_from_the_groups(faulty):
    model = mlp()
    groups = [{"params": model[0].parameters()}] + [{"params": model[2].parameters()}] * (not faulty)
    return Run(model, optimizer=torch.optim.Adam(groups, 5e-3))


@fault("EleutherAI/gpt-neox/pull/267", "parameters not registered")
def last_layer_in_a_plain_class(faulty):
    class Head(object if faulty else nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = nn.Linear(64, 10)

    return Run(Net(lambda m, x: m.head.linear(m.body(x).relu()), body=nn.Linear(64, 64), head=Head()))


@fault("queenie88/A-GCN/issues/4", "no gradient")
def learned_adjacency_detached(faulty):
    def forward(m, x):
        nodes = x.view(-1, 8, 8)
        adjacency = (m.left(nodes) @ m.right(nodes).mT).softmax(-1)
        return m.head((nodes + (adjacency.detach() if faulty else adjacency) @ nodes).flatten(1))

    return Run(Net(forward, left=nn.Linear(8, 8), right=nn.Linear(8, 8), head=mlp()))
