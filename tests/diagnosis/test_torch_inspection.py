"""The inspection of PyTorch passes, by `diagnose` and by `watch`: faults are named, and sound trainings are not."""

import itertools

import pytest
from frozen_heap import frozen_heap  # noqa: F401
from sklearn.datasets import load_digits

import fallline as fl
from tiny_torch_models import bert, counting, gpt2, loss, resnet, seeded, sentences, torch  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Using a target size")]
nn = torch.nn
F = torch.nn.functional
X, Y = (torch.tensor(a) for a in load_digits(return_X_y=True))
X, INK = X.float() / 16, X.float().mean(1) - 5
TOKENS = torch.randint(1, 20, (320, 12), generator=torch.Generator().manual_seed(0))
PADDED = TOKENS * (torch.arange(12) < 4)


def loader(*tensors, shuffle=True):
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*tensors), 32, shuffle)


def mlp(*last, outputs=10):
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, outputs), *last)


class Net(nn.Module):
    def __init__(self, forward, **parts):
        super().__init__()
        self.function = forward
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.function(self, x)


def of(function):
    return lambda model, batch: function(model(batch[0]), batch[1])


def listed(container):
    return Net(
        lambda m, x: m.head(m.hidden[0](x).relu()), hidden=container([nn.Linear(64, 10)]), head=nn.Linear(10, 10)
    )


def rows(batch_first, view=lambda x: x.view(-1, 8, 8), last=lambda h: h[:, -1]):
    return Net(
        lambda m, x: m.head(last(m.rnn(view(x))[0])), rnn=nn.GRU(8, 16, batch_first=batch_first), head=nn.Linear(16, 10)
    )


def between(function, **parts):
    return Net(lambda m, x: m.head(function(m, m.first(x))), first=nn.Linear(64, 16), head=nn.Linear(16, 10), **parts)


def language(is_causal=True):
    def forward(m, x):
        h = m.words(x)
        return m.head(h + F.scaled_dot_product_attention(h, h, h, is_causal=is_causal)).transpose(1, 2)

    return Net(forward, words=nn.Embedding(20, 8), head=nn.Linear(8, 20))


def contrastive(model, batch):
    first, second = (F.normalize(model(batch[0] + 0.1 * torch.randn_like(batch[0]))) for _ in range(2))
    return F.cross_entropy(first @ second.T / 0.1, torch.arange(len(first)))


def mixup(model, batch):
    scores = model(0.7 * batch[0] + 0.3 * batch[0].flip(0))
    return 0.7 * F.cross_entropy(scores, batch[1]) + 0.3 * F.cross_entropy(scores, batch[1].flip(0))


def physics(model, batch):
    x = batch[0].requires_grad_()
    slope = torch.autograd.grad(model(x).sum(), x, create_graph=True)[0]
    return F.mse_loss(slope[:, 0] - 1, batch[1])


def directions(change):
    rnn = nn.GRU(8, 8, batch_first=True, bidirectional=True)
    return Net(lambda m, x: m.head(change(m.rnn(x.view(-1, 8, 8))[1]).reshape(-1, 16)), rnn=rnn, head=nn.Linear(16, 10))


def dice(p, y):
    return 2 * (p * y).sum() / (p + y).sum()


def focal(scores, y):
    return F.nll_loss((1 - scores.softmax(1)) ** 2 * scores.log_softmax(1), y)


def stacked_views(normalize):
    def function(model, batch):
        logits = torch.stack([model(batch[0]), model(0.9 * batch[0])])
        return -(F.one_hot(batch[1], 10) * normalize(logits)).sum(-1).mean()

    return function


def attend(h, dropout):
    return F.scaled_dot_product_attention(*[h.view(-1, 4, 4)] * 3, dropout_p=dropout).flatten(1)


def pairs_by_hand(model, batch):
    similarities = model(batch[0]) @ model(batch[0].roll(1, 1)).T
    return -(similarities.log_softmax(0) + similarities.log_softmax(1)).diag().mean()


@torch.overrides.wrap_torch_function(lambda hidden: (hidden,))
def empty_like(hidden):
    """Return what uninitialized memory may hold: other numbers in each pass, and a signaling NaN."""
    bits = torch.randint(2**30, hidden.shape, dtype=torch.int32)
    bits[:, 0] = 0x7F800001
    return bits.view(torch.float32)


DROPOUTS = {
    "channels": lambda m, h: F.dropout2d(h[..., None, None], 0.3).flatten(1),
    "alpha": lambda m, h: F.alpha_dropout(h, 0.3, True),
    "by hand": lambda m, h: h * (torch.rand_like(h) > 0.3) / 0.7,
    "paths": lambda m, h: h + h.tanh() * h.new_empty(len(h), 1).bernoulli_(0.8),
    "in used memory": lambda m, h: h * empty_like(h).bernoulli_(0.8),
    "attention": lambda m, h: attend(h, 0.3),
    "after sampling": lambda m, h: F.dropout(h + torch.randn_like(h)),
}
TEACHER = mlp()
CE = of(F.cross_entropy)
DIGITS = (X, Y)
INKS = (X, INK)
NEXT = (TOKENS[:, :-1], TOKENS[:, 1:])
ODD = (X, (Y % 2).float()[:, None])
MASKS = (X, (X > 0.5).float())
FAULTS = {
    "softmax": (lambda: mlp(nn.Softmax(1)), CE, DIGITS, "activation before the loss"),
    "relu": (lambda: mlp(nn.ReLU()), CE, DIGITS, "activation before the loss"),
    "sigmoid": (
        lambda: mlp(nn.Sigmoid(), outputs=1),
        of(F.binary_cross_entropy_with_logits),
        ODD,
        "activation before the loss",
    ),
    "column": (lambda: mlp(outputs=1), of(F.mse_loss), INKS, "shapes broadcast"),
    "column by hand": (lambda: mlp(outputs=1), of(lambda p, y: (p - y).abs().mean()), INKS, "shapes broadcast"),
    "raw scores": (mlp, of(F.nll_loss), DIGITS, "no log probabilities"),
    "axis": (lambda: mlp(nn.LogSoftmax(0)), of(F.nll_loss), DIGITS, "softmax over the wrong axis"),
    "one class": (lambda: mlp(outputs=1), CE, ODD, "softmax over one class"),
    "reach": (lambda: mlp(nn.Tanh(), nn.Flatten(0), outputs=1), of(F.mse_loss), (X, Y.float()), "targets out of reach"),
    "signs": (
        lambda: mlp(outputs=1),
        of(lambda p, y: F.binary_cross_entropy_with_logits(p, 2 * y - 1)),
        ODD,
        "targets out of range",
    ),
    "swapped": (
        lambda: mlp(outputs=1),
        of(lambda p, y: F.binary_cross_entropy_with_logits(y, p)),
        ODD,
        "arguments swapped",
    ),
    "negated": (mlp, of(lambda p, y: -F.cross_entropy(p, y)), DIGITS, "loss has the wrong sign"),
    "ignored": (mlp, CE, (X, 0 * Y - 100), "all labels ignored"),
    "padding": (language, CE, (PADDED[:, :-1], PADDED[:, 1:]), "padding in the loss"),
    "unshifted": (language, CE, (TOKENS, TOKENS), "labels shifted wrongly"),
    "shifted twice": (language, CE, (TOKENS[:, :-2], TOKENS[:, 2:]), "labels shifted wrongly"),
    "no mask": (lambda: language(False), CE, NEXT, "model sees its labels"),
    "list": (lambda: listed(list), CE, DIGITS, "parameters not registered"),
    "new layer": (lambda: between(lambda m, h: nn.Linear(16, 16)(h)), CE, DIGITS, "layer made in forward"),
    "batch_first": (lambda: rows(False), CE, DIGITS, "examples mixed"),
    "view": (lambda: rows(False, lambda x: x.view(8, -1, 8), lambda h: h[-1]), CE, DIGITS, "examples mixed"),
    "detach": (lambda: between(lambda m, h: h.detach()), CE, DIGITS, "no gradient"),
    "argmax": (
        mlp,
        of(lambda p, y: F.mse_loss(p.argmax(1).float(), y.float()).requires_grad_()),
        DIGITS,
        "no gradient",
    ),
    "dropout": (lambda: between(lambda m, h: F.dropout(h)), CE, DIGITS, "dropout in evaluation"),
    **{
        f"dropout, {name}": (lambda drop=drop: between(drop), CE, DIGITS, "dropout in evaluation")
        for name, drop in DROPOUTS.items()
    },
    "dropout, own loss": (
        lambda: between(DROPOUTS["by hand"]),
        of(F.multi_margin_loss),
        DIGITS,
        "dropout in evaluation",
    ),
    "views": (mlp, stacked_views(lambda z: z.log_softmax(1)), DIGITS, "softmax over the wrong axis"),
    "gathered views": (
        mlp,
        of(lambda p, y: -p[None].log_softmax(1).gather(2, y[None, :, None]).mean()),
        DIGITS,
        "softmax over the wrong axis",
    ),
    "flattened positions": (
        language,
        of(lambda p, y: F.nll_loss(p.mT.log_softmax(1).flatten(0, 1), y.flatten())),
        NEXT,
        "softmax over the wrong axis",
    ),
    "softmax by hand": (lambda: between(lambda m, h: h - h.logsumexp(0)), CE, DIGITS, "examples mixed"),
    "logarithm": (mlp, of(lambda p, y: F.nll_loss(p.log().clamp(max=0), y)), DIGITS, "operation not finite"),
    "root": (lambda: between(lambda m, h: (h * (h > 0)).sqrt()), CE, DIGITS, "gradient not finite"),
    "missing value": (mlp, CE, (X.index_fill(1, torch.tensor(3), torch.nan), Y), "data not finite"),
    "linear loss": (mlp, of(lambda p, y: -(p * F.one_hot(y, 10)).mean()), DIGITS, "no log probabilities"),
    "overlap": (lambda: mlp(nn.Sigmoid(), outputs=64), of(dice), MASKS, "loss has the wrong sign"),
    "constant term": (
        mlp,
        of(lambda p, y: F.cross_entropy(p, y) + F.mse_loss(torch.tensor(p.detach().numpy())[:, 0], y / 1)),
        DIGITS,
        "no gradient",
    ),
    "two directions": (lambda: directions(lambda h: h), CE, DIGITS, "examples mixed"),
    "keepdim": (
        lambda: between(lambda m, h: (h[:, None] + h.sum(1, keepdim=True) * h)[:, 0]),
        CE,
        DIGITS,
        "shapes broadcast",
    ),
    "eps": (lambda: mlp().half(), CE, (X.half(), Y), "precision too low"),
}
SOUND = {
    "log_softmax twice": (lambda: mlp(nn.LogSoftmax(1)), CE, DIGITS),
    "normalization": (
        lambda: between(lambda m, h: F.dropout(m.norm(h), 0.2, m.training), norm=nn.BatchNorm1d(16)),
        CE,
        DIGITS,
    ),
    "batch statistics": (lambda: between(lambda m, h: h - h.mean(0)), CE, DIGITS),
    "straight through": (lambda: between(lambda m, h: h + (h.round() - h).detach()), CE, DIGITS),
    "checkpoint": (
        lambda: between(
            lambda m, h: torch.utils.checkpoint.checkpoint(m.b, h, use_reentrant=True), b=nn.Linear(16, 16)
        ),
        CE,
        DIGITS,
    ),
    "module list": (lambda: listed(nn.ModuleList), CE, DIGITS),
    "batch_first": (lambda: rows(True), CE, DIGITS),
    "time first": (lambda: rows(False, lambda x: x.view(-1, 8, 8).transpose(0, 1), lambda h: h[-1]), CE, DIGITS),
    "autoencoder": (lambda: mlp(nn.Sigmoid(), outputs=64), of(F.mse_loss), (X, X)),
    "quantiles": (lambda: mlp(outputs=3), of(lambda p, y: (p - y[:, None]).abs().mean()), INKS),
    "ranking": (lambda: mlp(outputs=1), of(lambda p, y: F.relu(1 - (p - p.T) * (y[:, None] - y)).mean()), INKS),
    "overlap": (lambda: mlp(nn.Sigmoid(), outputs=64), of(lambda p, y: 1 - dice(p, y)), MASKS),
    "root behind a ReLU": (lambda: between(lambda m, h: h.relu().sqrt()), CE, DIGITS),
    "by hand": (mlp, of(lambda p, y: (p.logsumexp(1) - p.gather(1, y[:, None])[:, 0]).mean()), DIGITS),
    "two directions": (lambda: directions(lambda h: h.transpose(0, 1)), CE, DIGITS),
    "focal": (mlp, of(focal), DIGITS),
    "policy": (mlp, of(lambda p, y: (-F.cross_entropy(p, y, reduction="none") * (y - 4)).mean()), DIGITS),
    "distillation": (
        mlp,
        lambda m, b: F.kl_div(m(b[0]).log_softmax(1), TEACHER(b[0]).softmax(1), reduction="batchmean"),
        DIGITS,
    ),
    "contrastive": (mlp, contrastive, DIGITS),
    "pairs by hand": (mlp, pairs_by_hand, DIGITS),
    "listwise": (lambda: mlp(outputs=1), of(lambda p, y: -p[:, 0].log_softmax(0) @ y.softmax(0)), INKS),
    "views": (mlp, stacked_views(lambda z: z.log_softmax(2)), DIGITS),
    "variational": (lambda: between(lambda m, h: (h + h.exp() * torch.randn_like(h)).relu()), CE, DIGITS),
    "binary samples": (lambda: between(lambda m, h: h * h.sigmoid().bernoulli()), CE, DIGITS),
    "one-hot samples": (lambda: between(lambda m, h: F.gumbel_softmax(h, hard=True)), CE, DIGITS),
    "masked inputs": (lambda: Net(lambda m, x: m.rest(x * (torch.rand_like(x) > 0.3)), rest=mlp()), CE, DIGITS),
    "attention": (lambda: between(lambda m, h: attend(h, 0.3 * m.training)), CE, DIGITS),
    "mixup": (mlp, mixup, DIGITS),
    "physics": (lambda: mlp(nn.Tanh(), outputs=1), physics, (X, 0 * INK)),
    "next tokens": (language, CE, NEXT),
    "ignored padding": (
        language,
        of(lambda p, y: F.cross_entropy(p, y, ignore_index=0)),
        (PADDED[:, :-1], PADDED[:, 1:]),
    ),
}


def train(function, model, batches, optimizer, steps, without="", scheduler=None):
    for batch in itertools.islice(itertools.chain.from_iterable(itertools.repeat(batches)), steps):
        if without != "zero_grad":
            optimizer.zero_grad()
        value = function(model, batch)
        if without != "backward":
            value.backward()
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return function, model, batches, optimizer


def both(function, model, batches):
    """The findings of the inspection before a training, and those of `watch` in its first steps."""
    optimizer = torch.optim.Adam(model.parameters())
    before = fl.diagnosis.inspect(function, model, batches, optimizer)
    with fl.watch(model, optimizer, log=None) as seen:
        train(function, model, batches, optimizer, 6)
    return before, seen.findings


@pytest.mark.parametrize("case", FAULTS)
def test_a_fault_is_named(case):
    model, function, data, name = FAULTS[case]
    for findings in both(function, model(), loader(*data)):
        assert findings and findings[0].name == name and findings[0].place, list(map(str, findings))


@pytest.mark.parametrize("case", SOUND)
def test_a_sound_training_has_no_finding(case):
    model, function, data = SOUND[case]
    assert [str(a) for findings in both(function, model(), loader(*data)) for a in findings] == []


@pytest.mark.parametrize("normalize", [lambda z: z - z.logsumexp(1, True), lambda z: z.softmax(1).sqrt()])
def test_the_loss_of_one_example_that_depends_on_another(normalize):
    (finding,) = fl.diagnosis.inspect(stacked_views(normalize), mlp(), [(X[:32], Y[:32])])
    assert finding.name == "examples mixed" and "test_torch_inspection.py:" in finding.place


def test_models_of_hugging_face_have_no_finding_unless_their_labels_are_shifted_twice():
    images = [{"pixel_values": torch.randn(8, 3, 16, 16), "labels": torch.arange(8) % 3}]
    texts = [{"input_ids": TOKENS[:8], "labels": TOKENS[:8]}]
    for model, batches in ((bert(), [sentences(8)]), (gpt2(), texts), (gpt2(), [counting()]), (resnet(), images)):
        assert [str(a) for findings in both(loss, model, batches) for a in findings] == []
    for findings in both(loss, gpt2(), [{"input_ids": TOKENS[:8, :-1], "labels": TOKENS[:8, 1:].contiguous()}]):
        assert [finding.name for finding in findings] == ["labels shifted wrongly"]


@pytest.mark.parametrize("case", ["softmax", "column", "list", "batch_first"])
def test_a_trial_confirms_the_fix_and_hyperparameters_wait(case):
    model, function, data, name = FAULTS[case]
    found = fl.diagnose(function, model := model(), loader(*data), torch.optim.Adam(model.parameters(), 0.01))
    assert found.verdict == name and found.findings[0].trial.startswith("confirmed") and not found.trials, str(found)
    assert "layer " in found.findings[0].place or "test_torch_inspection.py:" in found.findings[0].place


def test_the_data_are_judged_by_their_order_and_their_scale():
    order = Y.argsort(stable=True)
    model = mlp()
    found = fl.diagnose(CE, model, loader(X[order], Y[order], shuffle=False), torch.optim.SGD(model.parameters(), 0.3))
    assert found.verdict == "examples not shuffled" and found.findings[0].trial.startswith("confirmed")
    model = mlp(nn.Flatten(0), outputs=1)
    found = fl.diagnose(of(F.mse_loss), model, loader(X, 1e5 + 1e4 * INK), torch.optim.Adam(model.parameters(), 0.01))
    assert found.verdict == "badly scaled targets" and found.findings[0].trial.startswith("confirmed")


def test_huge_targets_are_blamed_before_the_rate_where_the_inputs_are_raw_too():
    inputs = torch.linspace(0, 4000, 512)[:, None]
    model = nn.Sequential(nn.Linear(1, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    found = fl.diagnose(of(F.mse_loss), model, loader(inputs, inputs**3), optimizer)
    assert found.verdict == "badly scaled targets"


def test_before_the_first_step_of_adam_an_untrained_model_is_as_it_should_be():
    model = mlp()
    found = fl.diagnose(CE, model, loader(X[:512], Y[:512]), torch.optim.Adam(model.parameters(), 0.01), steps=20)
    assert found.verdict == "not trained"
    assert "before training this is as it should be" in str(found)


def test_a_slow_start_before_the_training_is_only_a_suspicion():
    torch.manual_seed(0)
    labels = (torch.rand(1408) < 0.05).long()
    inputs = torch.randn(1408, 8) + 0.3 * labels[:, None]
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
    loss = of(lambda logits, y: F.cross_entropy(logits, y, torch.tensor([1.0, 19.0])))
    found = fl.diagnose(loss, model, loader(inputs, labels), torch.optim.Adam(model.parameters(), 1e-3), steps=20)
    assert found.verdict == "inconclusive"
    assert "not learning" in [suspicion.name for suspicion in found.suspicions]


def test_what_a_loop_left_behind():
    def verdict(optimizer_of, steps=100, **options):
        model = mlp()
        return fl.diagnose(
            *train(CE, model, loader(X[:512], Y[:512]), optimizer_of(model), steps, **options), steps=20
        ).verdict

    def warming(model):
        torch.optim.lr_scheduler.LambdaLR(optimizer := adam(model), lambda step: min(1, step / 50))
        return optimizer

    def adam(model):
        return torch.optim.Adam(model.parameters(), 0.01)

    assert (
        verdict(lambda m: torch.optim.SGD(m.parameters(), 0.03, 0.9), 400, without="zero_grad")
        == "gradients accumulate"
    )
    assert verdict(adam, 5, without="backward") == "not trained"
    assert verdict(warming, 25) == "scheduler not stepped"
    assert verdict(lambda m: torch.optim.SGD(m.parameters(), 1e30), 5) == "weights not finite"


@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.1),
        lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / 15, 0)),
    ],
)
def test_a_schedule_of_any_class_has_ended_early_if_its_old_rate_still_helps(schedule):
    model = mlp()
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    scheduler = schedule(optimizer)
    training = train(CE, model, loader(X[:512], Y[:512]), optimizer, 30, scheduler=scheduler)
    diagnosis = fl.diagnose(*training, steps=20)
    assert diagnosis.verdict == "schedule ended early", str(diagnosis)


def test_gradients_in_float16_are_measured_with_a_loss_scale():
    def tiny(model, batch):
        with torch.autocast("cpu", torch.float16):
            return 1e-7 * F.mse_loss(model(batch[0]).float(), batch[0])

    found = fl.diagnose(tiny, mlp(outputs=64), list(loader(X[:128])), steps=0)
    assert found.signal.value > 0 and [note.name for note in found.notes] == ["underflow"]
    assert both(tiny, mlp(outputs=64), loader(X))[1][0].name == "underflow"
