"""A small module runs as compiled code only where that means the same as its plain pass."""

import dataclasses
import itertools
import os
import random
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import nn, torch
from fallline.core.models._torch_compiled import run_with_translations
from fallline.core.models._torch_pass_rules import PASS_RULES
from fallline.core.models.entry import bridge_for, to_jax

pytestmark = pytest.mark.slow
F = nn.functional
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)

# With the identity as weights, these reach the kinks at 0 and ±1, ties, a row of zeros, and large values.
X = np.float32([[0, 1, -1], [0, 0, 0], [0.5, -2, 0.5], [30, -30, 3]])
LABELS = np.int32([2, 0, 1, 2])


def identity():
    layer = nn.Linear(3, 3)
    nn.init.eye_(layer.weight)
    nn.init.zeros_(layer.bias)
    return layer


def trace(function, module):
    """Return whether `function(module, x, labels)` is translated, and its results with the gradient of their sum."""

    def run():
        model = to_jax(module)
        bridged = bridge_for(model, function, "loss")

        def total(model):
            results = bridged(model, X, LABELS)
            return sum(map(jnp.sum, jax.tree.leaves(results))), results

        traced = jax.jit(jax.grad(total, has_aux=True)).trace(model)
        gradient, results = traced.lower().compile()(model)
        return "torch_callback" not in str(traced.jaxpr), results, gradient.parameters

    return run_with_translations(run, can_repeat=False)


def normalize(h):
    return F.batch_norm(h, torch.ones(3), torch.full((3,), 2.0), h[0], h[2])


def add_in_place(h):
    total = torch.zeros(4, 3)
    total += h
    return total.relu_()


def without_gradient(h):
    with torch.no_grad():
        return h.sin()


OPERATIONS = {
    "kinks": lambda h, _: [
        *(h.abs(), h.relu(), F.leaky_relu(h, 0.2), F.elu(h, 0.5), F.hardtanh(h), h.norm(dim=1), h.norm(1)),
        *(h.clamp(0, 1), h.clamp(max=1), h.clamp_min(0), h.clamp_max(0), h.maximum(-h), h.minimum(2 * h)),
        *(torch.where((h > 0).logical_or(h <= -1), h, 2 * h), h.masked_fill((h == 1).logical_not(), 3)),
        *(h * (h != 0).logical_and(h < 1), h * (h >= 0).float()),
    ],
    "smooth": lambda h, _: [
        *(F.gelu(h), F.gelu(h, approximate="tanh"), F.silu(h), F.softplus(h, 2, 1), F.logsigmoid(h), h.sigmoid()),
        *(h.tanh().exp(), h.sin().expm1(), h.cos().sinh(), (h / 30).cosh(), (1 - h) ** 2 / 100, (-h).add(h, alpha=2)),
        *(part(h**2 + 1) for part in (torch.log, torch.log1p, torch.sqrt, torch.rsqrt, torch.reciprocal)),
        *((h**2 + 1) ** 0.3, h.softmax(1) ** 2, h.logsumexp(0), h.mean(1, True), h.sum(0).sub(1)),
        *(h / (h[2] ** 2 + 1), torch.ones(3) / (h**2 + 1), torch.div(2, h**2 + 1)),
        *(F.layer_norm(h[2:], [3], h[0], h[2]), normalize(h)),
    ],
    "shapes": lambda h, labels: [
        *(
            torch.stack(h.unbind(1)[::-1]),
            torch.cat(h.split(3)[::-1]),
            h.split([1, 2], dim=1)[1],
            h[::2, None].squeeze(),
        ),
        *(h.T @ h / 100, h @ h[0], h[0] @ h[2], h[None] @ h.t()[None] / 100, h.T.reshape(-1), h[0].expand(2, 3)),
        *(h[torch.arange(4), labels], h[:, labels], h.gather(1, labels[:2, None]), h.index_select(1, labels)),
        *(F.embedding(labels, h, padding_idx=2), h[None].transpose(0, 2), h[...], add_in_place(h)),
        *(h * h.detach() / 100, h * h.data / 100, h * without_gradient(h), h + torch.ones_like(h)),
    ],
    "losses": lambda h, labels: [
        *(loss(h, torch.zeros(4, 3)) for loss in (F.mse_loss, F.l1_loss, F.huber_loss, F.smooth_l1_loss)),
        *(F.huber_loss(h, h.sin(), "none", delta=2), F.smooth_l1_loss(h, h.sin(), reduction="sum", beta=0.5)),
        F.binary_cross_entropy_with_logits(h, h.sigmoid()),
        F.binary_cross_entropy_with_logits(h, h.cos() ** 2, torch.arange(3.0), pos_weight=torch.full((3,), 2.0)),
        F.cross_entropy(h, labels, reduction="none"),
        F.cross_entropy(h, labels, torch.arange(1.0, 4), ignore_index=2),
    ],
}


@pytest.mark.parametrize("kind", OPERATIONS)
def test_a_translation_has_the_values_and_the_derivatives_of_pytorch(kind):
    def function(layer, x, labels):
        return OPERATIONS[kind](layer(x), labels)

    is_translated, results, gradient = trace(function, identity())
    layer = identity()
    expected = function(layer, torch.tensor(X), torch.tensor(LABELS).long())
    sum(result.sum() for result in expected).backward()

    assert is_translated
    for index, (result, tensor) in enumerate(zip(results, expected, strict=True)):
        np.testing.assert_allclose(result, tensor.detach(), rtol=1e-5, atol=1e-5, err_msg=str(index))
    for name, parameter in layer.named_parameters():
        np.testing.assert_allclose(gradient[name], parameter.grad, rtol=1e-5, atol=1e-3)


class ClipGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient.clamp(-100, 100)


def hook_tensor(h):
    if h.requires_grad:
        h.register_hook(lambda gradient: gradient.clamp(-100, 100))
    return h


def catch_errors(h):
    try:
        return h.clamp(max=20) if h.tolist()[3][0] > 20 else h
    except NotImplementedError:
        return h


def write_through_view(h):
    h[:, 0].mul_(2)
    return h


LOG = []
COUNTER = itertools.count()
OUTSIDE = torch.zeros(())

# Most of these equal a translation at all points that a probe would draw.
NEEDING_PYTORCH = {
    "branch": lambda h: 0 * h if h.sum() > 20 else h,
    "item": lambda h: h * (h.sum().item() < 20),
    "list": lambda h: h * (h.tolist()[3][0] < 20),
    "NumPy": lambda h: h * float(h.detach().numpy().max() < 20),
    "new tensor": lambda h: h * torch.tensor([h.sum() < 20]),
    "caught error": catch_errors,
    "mask": lambda h: h[h < 20].sum(),
    "custom derivative": ClipGradient.apply,
    "tensor hook": hook_tensor,
    "Python's generator": lambda h: h * (random.random() > 1e-9),
    "counter": lambda h: h * (1 + 1e-6 * next(COUNTER)),
    "log": lambda h: LOG.append(h.detach()) or h,
    "change outside": lambda h: h + 0 * OUTSIDE.add_(1),
    "change through a view": write_through_view,
    "integer arithmetic": lambda h: h * (h > 0).sum(),
    "float64": lambda h: h.double().float(),
    "no rule": torch.Tensor.erfc,
}


@pytest.mark.parametrize("kind", NEEDING_PYTORCH)
def test_what_a_trace_cannot_hold_keeps_the_plain_pass(kind):
    is_translated, _, _ = trace(lambda layer, x, _: NEEDING_PYTORCH[kind](layer(x)), identity())
    assert not is_translated


class SeldomDropped(nn.Module):
    def __init__(self):
        super().__init__()
        self.generator = random.Random(0)

    def forward(self, h):
        return h * (self.generator.random() > 1e-9)


def test_a_rare_draw_of_the_users_own_generator_keeps_the_plain_pass():
    generator = np.random.default_rng(0)
    assert not trace(lambda layer, x, _: layer(x) * (generator.random() > 1e-9), identity())[0]
    assert not trace(lambda layer, x, _: layer(x), nn.Sequential(identity(), SeldomDropped()))[0]


def test_a_hook_for_all_modules_keeps_the_plain_pass():
    with nn.modules.module.register_module_forward_hook(lambda *_: None):
        assert not trace(lambda layer, x, _: layer(x), identity())[0]


def test_a_wrong_derivative_keeps_the_plain_pass(monkeypatch):
    monkeypatch.setitem(PASS_RULES, "sin", lambda shape, x: jnp.sin(jax.lax.stop_gradient(x)))
    assert not trace(lambda layer, x, _: layer(x).sin(), identity())[0]


# ---- whole runs

ROWS = np.ones((8, 1), np.float32)


def zero_weight():
    layer = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


def distances(layer, rows):
    return (layer(rows)[:, 0].relu() + layer(rows)[:, 0] - 20) ** 2 / 4


RUNS = {
    "sum": lambda loss, **options: fl.minimize(fl.FiniteSum(loss, ROWS, 2), zero_weight(), SGD, **options),
    "stream": lambda loss, **options: fl.minimize(fl.Stream(loss, [ROWS]), zero_weight(), SGD, **options),
    "workers": lambda loss, **options: fl.minimize(
        fl.distributed.Sharded(loss, ROWS.reshape(2, 4, 1)), zero_weight(), SGD, **options
    ),
}


def count_passes(loss):
    passes = []
    return lambda *arguments: passes.append(None) or loss(*arguments), passes


@pytest.mark.parametrize("kind", RUNS)
def test_a_run_makes_few_passes(kind):
    loss, passes = count_passes(distances)
    assert RUNS[kind](loss, steps=200, stop=None, key=0).x.weight.item() == pytest.approx(10)
    assert len(passes) < 60


def test_exact_workers_keep_the_passes_of_real_processes():
    loss, passes = count_passes(distances)
    problem = fl.distributed.Sharded(loss, ROWS.reshape(2, 4, 1), exact=True)
    fl.minimize(problem, zero_weight(), SGD, steps=60, stop=None, key=0)
    assert len(passes) > 60


def test_a_stream_of_rounds_makes_few_passes():
    loss, passes = count_passes(lambda layer, rows: (layer(rows)[:, 0] - 1) ** 2)
    played = fl.online.play_stream(loss, zero_weight(), np.ones((200, 1), np.float32), 8.0)
    assert played.best.weight.item() == pytest.approx(1, abs=1e-3) and len(passes) < 60


def normalize_exponentials(h, offsets):
    exponentials = (h + offsets).exp()
    return exponentials / exponentials.sum(1, keepdim=True)


# A stream is probed with floats between 0 and 1 and the integers 0 and 1, where any translation of these would agree.
FAR_FROM_PROBES = {
    "large denominator": (normalize_exponentials, np.float32(50)),
    "small denominator": (normalize_exponentials, np.float32(-50)),
    "root of a maximum": (lambda h, offsets: (h + 5 + offsets).maximum(torch.zeros(())).sqrt() + h, np.float32(-9)),
    "root of a minimum": (lambda h, offsets: (-(offsets - 5 - h).minimum(torch.zeros(()))).sqrt() + h, np.float32(9)),
    "power of integers": (lambda h, pixels: h * pixels**2.0 / 255**2, np.uint8(200)),
    "unsigned integers": (lambda h, counts: h + counts.long() / 4e9, np.uint32(3e9)),
}


@pytest.mark.parametrize("kind", FAR_FROM_PROBES)
def test_a_step_is_that_of_pytorch_for_data_far_from_the_probes(kind):
    function, entry = FAR_FROM_PROBES[kind]
    batch = X[:3], np.full((3, 1), entry)

    def loss(layer, batch):
        return function(layer(batch[0]), batch[1])[:, 0] ** 2

    trained = fl.minimize(fl.Stream(loss, [batch]), identity(), SGD, steps=1, key=0).x
    layer = identity()
    loss(layer, list(map(torch.tensor, batch))).mean().backward()
    torch.testing.assert_close(trained.weight, layer.weight - 0.1 * layer.weight.grad)


@pytest.fixture
def wrong_far_away(monkeypatch):
    monkeypatch.setitem(PASS_RULES, "relu", lambda shape, x: jnp.clip(x, 0, 5))


@pytest.mark.parametrize("kind", RUNS)
def test_a_run_is_repeated_if_its_translation_differs_at_the_final_weights(kind, wrong_far_away):
    with pytest.warns(UserWarning, match="repeated with plain passes"):
        assert RUNS[kind](distances, steps=80, key=0).x.weight.item() == pytest.approx(10, abs=0.01)


def test_a_run_that_cannot_be_repeated_says_why(wrong_far_away, tmp_path):
    with pytest.raises(fl.InputError, match="differs from its compiled form"):
        fl.minimize(fl.Stream(distances, itertools.repeat(ROWS)), zero_weight(), SGD, steps=80, key=0)
    with pytest.raises(fl.InputError, match="differs from its compiled form"):
        RUNS["sum"](distances, steps=80, key=0, checkpoint=tmp_path)


def test_a_setting_that_changes_unseen_during_a_run_is_noticed(monkeypatch):
    monkeypatch.setenv("TARGET", "1")

    def loss(layer, rows):
        return (layer(rows)[:, 0] - float(os.getenv("TARGET"))) ** 2

    with pytest.warns(UserWarning, match="repeated with plain passes"):
        solution = RUNS["sum"](loss, steps=80, key=0, callback=lambda _: os.environ.update(TARGET="2"))
    assert solution.x.weight.item() == pytest.approx(2, abs=0.01)


def setting_in_dict():
    settings = {"target": 1}
    return lambda: settings["target"], lambda _: settings.update(target=2)


def setting_in_closure():
    target = 1

    def change(_):
        nonlocal target
        target = 2

    return lambda: target, change


def setting_in_object():
    class Schedule:
        target = 1

        def __call__(self, _):
            self.target = 2

    schedule = Schedule()
    return lambda: schedule.target, schedule


def setting_in_tensor():
    target = torch.ones(())
    return lambda: target, lambda _: target.fill_(2) is None


class Trainer:
    def __init__(self):
        self.target = 1
        self.criterion = nn.MSELoss(reduction="none")
        self.steps = []

    def loss(self, layer, rows):
        return self.criterion(layer(rows)[:, 0], self.target * rows[:, 0])

    def get_target(self):
        return self.target

    def advance(self, _):
        self.target = 2

    def log(self, progress):
        self.steps.append((progress.step, len(self.steps), self.criterion(torch.ones(1), torch.ones(1))))


def setting_in_trainer():
    trainer = Trainer()
    hooks = [trainer.advance]
    return trainer.get_target, lambda progress: any(hook(progress) for hook in hooks)


def test_a_trainer_that_only_logs_keeps_few_passes():
    trainer = Trainer()
    loss, passes = count_passes(trainer.loss)
    RUNS["sum"](loss, steps=200, stop=None, key=0, callback=trainer.log)
    assert trainer.steps and len(passes) < 60


@pytest.mark.parametrize(
    "make", [setting_in_dict, setting_in_closure, setting_in_object, setting_in_tensor, setting_in_trainer]
)
def test_a_callback_may_change_the_loss(make):
    get_target, change = make()
    solution = RUNS["sum"](
        lambda layer, rows: (layer(rows)[:, 0] - get_target()) ** 2, steps=2000, stop=None, key=0, callback=change
    )
    assert solution.x.weight.item() == pytest.approx(2, abs=0.01)


def test_a_callback_that_logs_the_loss_keeps_few_passes():
    loss, passes = count_passes(distances)
    log = []
    RUNS["sum"](
        loss, steps=200, stop=None, key=0, callback=lambda progress: log.append((progress.step, len(passes), loss))
    )
    assert log and len(passes) < 60


def count_in_closure():
    calls = 0

    def count():
        nonlocal calls
        calls += 1
        return calls

    return count


def count_in_attribute():
    state = types.SimpleNamespace(calls=[0])

    def count():
        state.calls[0] += 1
        return state.calls[0]

    return count


def count_in_default():
    def count(calls=[]):  # noqa: B006
        calls.append(None)
        return len(calls)

    return count


def count_by_iterator():
    numbers = itertools.count()
    return lambda: next(numbers)


def count_in_slot_of_submodule():
    @dataclasses.dataclass(slots=True)
    class Clock:
        calls: int = 0

        @property
        def now(self):
            return self.calls

    class Counting(nn.Module):
        clock = Clock()

        def forward(self):
            self.clock.calls += 1
            return self.clock.now

    parts = {"counters": nn.ModuleList([Counting()])}
    return lambda: parts["counters"][0]()


@pytest.mark.parametrize(
    "make", [count_in_closure, count_in_attribute, count_in_default, count_by_iterator, count_in_slot_of_submodule]
)
def test_a_loss_may_change_after_a_number_of_calls(make):
    count = make()

    def loss(layer, rows):
        return (layer(rows)[:, 0] - (1 if count() < 100 else 2)) ** 2

    assert RUNS["sum"](loss, steps=300, stop=None, key=0).x.weight.item() == pytest.approx(2, abs=0.01)


class WarmingUp(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = [0]

    def forward(self, h):
        self.calls[0] += 1
        return h if self.calls[0] < 100 else 2 * h


def test_a_layer_that_reads_its_count_of_calls_keeps_the_plain_pass():
    assert not trace(lambda layer, x, _: layer(x), nn.Sequential(identity(), WarmingUp()))[0]


@pytest.mark.parametrize(("convert", "message"), [(list, "out of bounds"), (iter, "out of range")])
def test_a_label_out_of_range_is_an_error(convert, message):
    def loss(layer, batch):
        return F.cross_entropy(layer(batch[0]), batch[1])

    with pytest.raises(fl.InputError, match=message):
        fl.minimize(fl.Stream(loss, convert([(X, LABELS), (X, LABELS + 1)])), identity(), SGD, steps=2, key=0)
