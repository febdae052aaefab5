"""`diagnose`, `Monitor`, `certify` and `top_eigenvalues` on modules that are trained as people train the large ones."""

import itertools
import random
import signal
import sys
from types import SimpleNamespace

import numpy as np
import pytest

import fallline as fl
import fallline.compat.torch as ft
from fallline.core.models import adapt
from tiny_torch_models import bert, counting, gpt2, loss, resnet, seeded, sentences, torch, train, transformers  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn
F = torch.nn.functional


def assert_diagnosed(model, batches, optimizer=None, loss=loss):
    """What PyTorch trains is diagnosed, with the loss that PyTorch sees."""
    optimizer = train(model, batches, optimizer, loss)
    found = ft.diagnose(loss, model, batches, optimizer, steps=2)
    assert found.complete
    assert found.loss.value == pytest.approx(np.mean([loss(model, batch).item() for batch in batches]), rel=0.1)
    return found


# ---- batches as loaders give them, and ordinary ways to train ----------------------------------------


def test_dictionaries_tied_weights_groups_and_a_smaller_last_batch():
    model = gpt2()
    model.transformer.wpe.requires_grad_(False)
    matrices, vectors = ([p for p in model.parameters() if p.ndim == axes] for axes in (2, 1))
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0}], 1e-3)
    torch.optim.lr_scheduler.LinearLR(optimizer)
    rows = [{"input_ids": row, "labels": row} for row in counting(14)["input_ids"]]
    assert assert_diagnosed(model, torch.utils.data.DataLoader(rows, 4), optimizer).frozen == (
        "transformer.wpe.weight",
    )


def test_batches_of_a_tokenizer_with_their_own_lengths_and_rows():
    shapes = (5, 8), (4, 6), (5, 7), (5, 9), (5, 8)
    assert assert_diagnosed(bert(), [transformers.BatchEncoding(sentences(*shape)) for shape in shapes]).dependence


def test_images_in_bfloat16():
    images = torch.randn(4, 6, 3, 16, 16).bfloat16()
    assert_diagnosed(resnet().bfloat16(), [{"pixel_values": x, "labels": torch.arange(6) % 3} for x in images])


def test_mixed_precision_with_activation_checkpointing():
    def mixed(model, batch):
        with torch.autocast("cpu", torch.bfloat16):
            return loss(model, batch)

    model = gpt2()
    (getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable)()
    assert_diagnosed(model, [counting(4) for _ in range(4)], loss=mixed)


def test_an_optimizer_of_the_head_alone():
    model = bert()
    found = assert_diagnosed(model, [sentences() for _ in range(4)], torch.optim.AdamW(model.classifier.parameters()))
    assert {layer.name for layer in found.layers if layer.moved} == {"classifier.weight", "classifier.bias"}


def test_strings_sparse_gradients_and_a_loss_that_changes_its_batch():
    def of_words(model, batch):
        tokens = torch.tensor([[ord(c) % 8 for c in word] for word in batch["words"]])
        return F.cross_entropy(model(tokens).mean(1), batch.pop("labels"))

    model = nn.Embedding(8, 2, sparse=True)
    words = ["".join(word) for word in itertools.product("abcd", repeat=2)]
    batches = [{"words": words[i::4], "labels": torch.tensor([0, 0, 1, 1])} for i in range(4)]
    found = fl.diagnose(of_words, model, batches, torch.optim.SparseAdam(model.parameters(), 0.1), steps=5)
    assert found.trials["as it is"].loss.value < found.trials["now"].loss.value and "labels" in batches[0]


# ---- derivatives -------------------------------------------------------------------------------------


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(x)
        return x**3

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context, slope):
        return 3 * context.saved_tensors[0] ** 2 * slope


@pytest.mark.parametrize(
    ("cube", "is_exact"),
    [
        (lambda x: x**3, True),
        (lambda x: torch.utils.checkpoint.checkpoint(lambda x: x**3, x, use_reentrant=False), True),
        (lambda x: torch.utils.checkpoint.checkpoint(lambda x: x**3, x, use_reentrant=True), False),
        (Cube.apply, False),
    ],
)
def test_derivatives_of_a_cubic(cube, is_exact):
    model = adapt(nn.Linear(3, 2, bias=False).double(), lambda module, _: (cube(module.weight) ** 2).sum())
    x = model.x + 1
    v = np.arange(6.0)
    np.testing.assert_allclose(model.gradient(x, None, 0)[1], 6 * x**5)
    np.testing.assert_allclose(model.product(x, v, None, 0), 30 * x**4 * v, rtol=1e-7)
    assert model.has_exact_hvp == is_exact


def test_top_eigenvalues_are_those_of_the_dense_hessian_with_and_without_adam():
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    batches = [(torch.randn(16, 4), torch.randint(0, 3, (16,))) for _ in range(2)]
    optimizer = train(model, batches * 5, loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]))

    def whole(flat):
        a, b, c, d = flat.split([24, 6, 18, 3])
        return sum(F.cross_entropy(torch.tanh(x @ a.view(6, 4).T + b) @ c.view(3, 6).T + d, y) for x, y in batches) / 2

    hessian = torch.autograd.functional.hessian(whole, nn.utils.parameters_to_vector(model.parameters()))
    squares = torch.cat([optimizer.state[p]["exp_avg_sq"].ravel() for p in model.parameters()]) / (1 - 0.999**10)
    root = (1e-3 * 0.1 / (1 - 0.9**10) / (squares.sqrt() + 1e-8)).sqrt()
    for given, matrix in ((None, hessian), (optimizer, root[:, None] * hessian * root)):
        found = fl.diagnosis.top_eigenvalues(
            lambda m, b: F.cross_entropy(m(b[0]), b[1]), model, batches, given, count=2
        )
        np.testing.assert_allclose(found.largest, torch.linalg.eigvalsh(matrix).flip(0)[:2], rtol=0.01)


def test_certify_needs_no_hessian_for_a_deep_network_whose_loss_explodes_nearby():
    model = nn.Sequential(*(nn.Linear(200, 200, bias=False) for _ in range(12)))
    x = torch.ones(1, 200)
    found = fl.certify(lambda model: (model(x) - 1).square().mean(), model)
    assert found.verdict is fl.Verdict.NOT_STATIONARY and not found.calls.hvp


def test_certify_does_not_blame_derivatives_for_the_rounding_of_bfloat16():
    model = gpt2().bfloat16().eval()
    batch = counting(4)
    found = fl.certify(*ft.problem(model, lambda model: loss(model, batch)), key=0, max_hvp=20)
    assert found.verdict is fl.Verdict.NOT_STATIONARY


@pytest.mark.parametrize(
    ("curvatures", "offset", "verdict"),
    [
        ((1.0, 2.0, -0.5), 0.0, fl.Verdict.STRICT_SADDLE),
        ((1.0, 2.0, 0.5), 0.0, fl.Verdict.SECOND_ORDER_STATIONARY),
        ((1.0, 2.0, 1e-5), 1.0, fl.Verdict.NOT_STATIONARY),
    ],
)
def test_certify_of_a_large_module_with_a_known_hessian(curvatures, offset, verdict, monkeypatch):
    """The last point is far along a flat valley, where no step against the gradient gains enough."""
    monkeypatch.setattr("fallline._engine.certificate.by_products.module_curvature._MIN_LARGE_PARAMETERS", 2000)
    model = nn.Linear(1000, 3, bias=False).double()
    diagonal = torch.tensor(curvatures).double()[:, None]
    model.weight.data = offset * torch.tensor([1e-5, 0, 0.1]).double()[:, None].repeat(1, 1000)

    def quartic(model):
        return 1 + (diagonal * model.weight**2).sum() / 2 + (offset == 0) * (model.weight**2).sum() ** 2

    found = fl.certify(quartic, model, key=0)
    assert found.verdict is verdict
    if offset:
        assert "Newton's step lowers the value by 5.0e-05" in found.reason
    else:
        assert found.lower <= min(curvatures) == pytest.approx(found.rayleigh, rel=1e-3)
    if verdict is fl.Verdict.STRICT_SADDLE:
        assert quartic(fl.escape(found)).item() == pytest.approx(1 - found.decrease) and found.decrease > 0.01


# ---- nothing of the user's changes -------------------------------------------------------------------


def everything(model, optimizer, generator):
    parts = [*model.state_dict().values(), *(p.grad for p in model.parameters()), generator.get_state()]
    parts += [a for state in optimizer.state.values() for a in state.values()] + [torch.get_rng_state()]
    numbers = np.random.get_state()[1].tolist(), random.getstate(), optimizer.param_groups[0]["lr"]  # noqa: NPY002
    return [a.tolist() for a in parts], numbers, [p.data_ptr() for p in model.parameters()], model.training, model.calls


@pytest.mark.parametrize("presses", [0, 1, 2])
@pytest.mark.usefixtures("long_call")
def test_nothing_is_changed_even_by_ctrl_c(presses):
    model = nn.Sequential(nn.Embedding(9, 4, max_norm=1), nn.Dropout(), nn.BatchNorm1d(4), nn.Linear(4, 3))
    rows = list(zip(range(9), [0, 1, 2] * 3, strict=True)) * 4
    generator = torch.Generator().manual_seed(0)
    loader = torch.utils.data.DataLoader(rows, 9, shuffle=True, generator=generator)
    calls = itertools.count()
    model.calls = 0

    def noisy(model, batch):
        model.calls += 1
        for _ in range(presses if next(calls) == 25 else 0):
            signal.raise_signal(signal.SIGINT)
        noise = 1e-3 * (random.random() + np.random.random())  # noqa: NPY002
        return F.cross_entropy(model(batch[0]), batch[1]) + noise

    optimizer = train(model, loader, loss=noisy)
    before = everything(model, optimizer, generator)
    if presses == 2:
        with pytest.raises(KeyboardInterrupt):
            fl.diagnose(noisy, model, loader, optimizer, steps=10)
    else:
        assert fl.diagnose(noisy, model, loader, optimizer, steps=10).complete == (not presses)
    assert everything(model, optimizer, generator) == before


def test_the_time_limit_is_kept_to_one_step(monkeypatch):
    """By the test's own clock a step of the optimizer takes a second, and so does a pass through the model."""
    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(sys.modules[fl.diagnose.__module__], "time", clock)

    class Slow(torch.optim.AdamW):
        def step(self, closure=None):
            clock.now += 1
            return super().step(closure)

    def slow(model, x):
        clock.now += 1
        return ((model(x) - x[:, :1]) ** 2).mean()

    model = nn.Linear(3, 1)
    batches = torch.randn(4, 8, 3)
    optimizer = train(model, batches, Slow(model.parameters()), slow)
    for limit in range(4, 130, 7):
        found = fl.diagnose(slow, model, batches, optimizer, steps=5, seconds=limit)
        assert found.seconds <= limit + 1 and (found.complete or found.verdict != "nothing wrong") and str(found)


# ---- verdicts ----------------------------------------------------------------------------------------


def diagnosed(model, batches, steps=20):
    optimizer = train(model, batches[:100], torch.optim.AdamW(model.parameters(), 1e-2))
    return fl.diagnose(loss, model, batches[100:], optimizer, steps=steps)


def test_a_sound_training_is_cleared():
    assert diagnosed(gpt2(), [counting() for _ in range(116)]).verdict == "nothing wrong"


def test_a_model_that_has_learned_nothing_is_not_called_sound():
    """The labels are those of other rows. After 100 steps the loss is log 32, as for a network of zeros."""
    found = diagnosed(gpt2(), [{**counting(), "labels": counting()["labels"]} for _ in range(116)], 35)
    assert found.loss.value == pytest.approx(np.log(32), rel=0.01)
    assert found.verdict == "labels unrelated to inputs"


def test_large_first_weights_are_not_blamed_on_weight_decay():
    names = [a.name for a in diagnosed(gpt2(initializer_range=3.0), [counting() for _ in range(116)]).findings]
    assert names[0] == "bad initialization" and "too much weight decay" not in names


def perceptron(dtype=torch.float32):
    x = torch.randn(12, 32, 4, dtype=dtype)
    model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 2)).to(dtype)
    return model, list(zip(x, (x[..., 0] * x[..., 1] > 0).long(), strict=True))


def test_a_detached_layer_and_one_outside_the_optimizer_are_named():
    model, batches = perceptron()
    found = fl.diagnose(lambda m, b: F.cross_entropy(m[2](m[:2](b[0]).detach()), b[1]), model, batches)
    assert found.verdict == "no gradient" and "0.weight, 0.bias" in found.findings[0].sentence
    head = torch.optim.Adam(model[2].parameters(), 0.05)
    found = fl.diagnose(lambda m, b: F.cross_entropy(m(b[0]), b[1]), model, batches, head)
    assert found.verdict == "no update" and "add them to the optimizer" in str(found)


def test_labels_that_the_loss_ignores_are_not_called_unrelated():
    model = nn.Linear(4, 4)
    (_, batches) = perceptron()

    def reconstruction(model, batch):
        return F.mse_loss(model(batch[0]), batch[0])

    optimizer = train(model, batches * 10, torch.optim.SGD(model.parameters(), 0.3), reconstruction)
    found = fl.diagnose(reconstruction, model, batches, optimizer, steps=5)
    assert found.verdict == "nothing wrong" and found.dependence is None


def test_trials_clip_gradients_as_the_loop_does():
    model, batches = perceptron()

    def plain(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    found = fl.diagnose(plain, model, batches, torch.optim.SGD(model.parameters(), 1.0), steps=3, max_grad_norm=0.01)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    optimizer.register_step_pre_hook(lambda *_: nn.utils.clip_grad_norm_(model.parameters(), 0.01) and None)
    train(model, batches[:3], optimizer, plain)
    expected = np.mean([plain(model, batch).item() for batch in batches[9:]])
    assert found.trials["as it is"].loss.value == pytest.approx(expected, rel=1e-5)


def on_a_plateau():
    model, batches = perceptron()

    def plain(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    optimizer = train(model, batches, torch.optim.Adam(model.parameters(), 0.04), plain)
    optimizer.param_groups[0]["lr"] = 0.02
    return plain, model, batches, optimizer


def test_labels_are_not_called_unrelated_on_a_plateau_that_a_trial_leaves():
    """With three batches to judge by, the effect of shuffling is large but not significant."""
    plain, model, batches, optimizer = on_a_plateau()
    assert fl.diagnose(plain, model, batches, optimizer, steps=30).verdict == "learning rate too low"


def test_a_schedule_at_zero_is_tried_at_half_of_its_peak():
    plain, model, batches, optimizer = on_a_plateau()
    expected = fl.diagnose(plain, model, batches, optimizer, steps=30)
    optimizer.param_groups[0].update(lr=0.0, initial_lr=0.04)
    found = fl.diagnose(plain, model, batches, optimizer, steps=30)
    assert found.restarted and found.trials["as it is"] == expected.trials["as it is"] and found.edge == expected.edge
    assert found.verdict == "learning rate too low" and optimizer.param_groups[0]["lr"] == 0


def test_a_large_model_takes_few_passes():
    model = nn.Sequential(nn.Embedding(30_000, 8), nn.Linear(8, 4))
    passes = itertools.count()

    def counted(model, tokens):
        next(passes)
        return F.cross_entropy(model(tokens), tokens % 4)

    batches = [(tokens,) for tokens in torch.randint(0, 50, (150, 16))]
    optimizer = train(model, batches[:100], torch.optim.AdamW(model.parameters(), 0.02), lambda m, b: counted(m, *b))
    found = fl.diagnose(lambda model, batch: counted(model, *batch), model, batches, optimizer)
    assert found.verdict == "nothing wrong" and found.largest.value > 0 and next(passes) < 100 + 250


# ---- Monitor -----------------------------------------------------------------------------------------


def test_monitor_watches_a_module():
    model = bert()
    batches = [sentences() for _ in range(4)]
    monitor = fl.Monitor(loss, train(model, batches))
    for batch in batches:
        monitor(model, None, batch)
    assert monitor.rows[0]["loss"] == pytest.approx(np.log(2), rel=0.1) and "edge" in monitor.rows[0]
