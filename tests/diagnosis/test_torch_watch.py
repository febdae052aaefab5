"""`watch` on real loops: the order of their calls, unchanged results, the command and the callbacks."""

import collections
import copy
import json
import pickle
import sys

import numpy as np
import pytest
from frozen_heap import frozen_heap  # noqa: F401

import fallline as fl
import fallline.compat.torch as ft
from fallline.cli import main
from tiny_torch_models import bert, seeded, sentences, torch, transformers  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler")]
nn = torch.nn
F = torch.nn.functional
X = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
clip = nn.utils.clip_grad_norm_


def network():
    return nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))


def loader(x=X, y=Y, shuffle=True):
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 16, shuffle)


def run(calls, after_epoch="", batches=None, epochs=4, rate=0.02, schedule=None):
    """Watch a loop that makes these calls for each batch, and others after each epoch."""
    model = network()
    scaler = torch.amp.GradScaler("cpu")
    loss = []
    optimizer = torch.optim.Adam(model.parameters(), rate)
    scheduler = schedule and schedule(optimizer)
    actions = {
        "zero": optimizer.zero_grad,
        "wipe": lambda: [p.grad.data.zero_() for p in model.parameters() if p.grad is not None],
        "forward": lambda: loss.append(F.cross_entropy(model(batch[0]), batch[1])),
        "backward": lambda: loss.pop().backward(),
        "scaled": lambda: scaler.scale(loss.pop()).backward(),
        "unscale": lambda: scaler.unscale_(optimizer),
        "clip": lambda: clip(model.parameters(), 1.0),
        "step": optimizer.step,
        "scaler": lambda: (scaler.step(optimizer), scaler.update()),
        "schedule": lambda: scheduler.step(),
        "evaluate": torch.no_grad()(lambda: [model(x) for x in X.split(64)]),
        "eval": model.eval,
        "train": model.train,
    }
    with fl.watch(model, optimizer, log=None) as seen:
        for _ in range(epochs):
            for batch in batches or loader():  # noqa: B007
                for call in calls.split():
                    actions[call]()
            for call in after_epoch.split():
                actions[call]()
    return seen


USUAL = "zero forward backward step"
HALVING = {"schedule": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)}
SORTED = Y.argsort()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("calls", "options", "verdict"),
    [
        (USUAL, {"after_epoch": "eval evaluate train schedule", **HALVING}, "nothing wrong"),
        ("forward wipe backward clip step", {}, "nothing wrong"),
        ("forward backward forward backward step zero", {}, "nothing wrong"),
        ("zero forward scaled unscale clip scaler", {}, "nothing wrong"),
        ("forward backward step", {}, "missing zero_grad"),
        ("zero forward step", {}, "missing backward"),
        ("zero forward", {}, "missing backward"),
        ("zero forward backward", {}, "missing step"),
        ("forward backward zero step", {}, "zero_grad before step"),
        ("zero forward backward", {"after_epoch": "step"}, "gradients discarded"),
        ("zero forward clip backward step", {}, "clipping without effect"),
        ("zero forward backward clip forward backward clip step", {}, "clipping during accumulation"),
        ("zero forward scaled clip scaler", {}, "clipping before unscale"),
        ("zero forward scaled step", {}, "step on scaled gradients"),
        (USUAL, HALVING, "scheduler not stepped"),
        (USUAL + " schedule", HALVING, "schedule ended early"),
        ("zero forward backward schedule step", HALVING, "scheduler before step"),
        (USUAL, {"after_epoch": "eval evaluate"}, "training in evaluation mode"),
        (USUAL, {"after_epoch": "evaluate"}, "evaluation in training mode"),
        (USUAL, {"batches": loader(X[SORTED], Y[SORTED], False)}, "examples not shuffled"),
        (USUAL, {"batches": loader(X.index_fill(0, torch.tensor(200), torch.nan), Y, False)}, "data not finite"),
        (USUAL, {"rate": 1e-8, "epochs": 8}, "not learning"),
    ],
)
def test_the_order_of_a_loop(calls, options, verdict):
    seen = run(calls, **options)
    assert seen.verdict == verdict and str(seen).startswith(verdict), str(seen)
    assert len({finding.name for finding in seen.findings}) == len(seen.findings)


@pytest.mark.parametrize(("mode", "verdict"), [("max", "schedule ended early"), ("min", "nothing wrong")])
def test_a_plateau_scheduler_is_judged_by_the_rates_that_it_sets(mode, verdict):
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, mode, factor=0.3, patience=2)
    with fl.watch(log=None) as seen:
        for _ in range(20):
            for x, y in zip(X.split(64), Y.split(64), strict=True):
                optimizer.zero_grad()
                F.cross_entropy(model(x), y).backward()
                optimizer.step()
            with torch.no_grad():
                scheduler.step(F.cross_entropy(model(X), Y))
    assert seen.verdict == verdict, str(seen)


def test_two_networks_against_each_other_have_no_finding():
    maker = nn.Linear(2, 4)
    judge = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))
    making, judging = (torch.optim.Adam(part.parameters()) for part in (maker, judge))
    with fl.watch(log=None) as seen:
        for x in X.split(8) * 4:
            judging.zero_grad()
            made = maker(torch.randn(8, 2))
            for inputs, label in ((x, 1.0), (made.detach(), 0.0)):
                F.binary_cross_entropy_with_logits(judge(inputs), torch.full((8, 1), label)).backward()
            judging.step()
            making.zero_grad()
            F.binary_cross_entropy_with_logits(judge(made), torch.ones(8, 1)).backward()
            making.step()
    assert not seen.findings and seen.steps == 256


def test_results_are_the_same_to_the_bit_and_pytorch_is_left_as_it_was():
    """A frozen encoder in evaluation mode takes a fused kernel; `Monitor` and a closure run in between."""

    def trained():
        torch.manual_seed(0)
        encoder = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True).requires_grad_(False).eval()
        model = nn.Sequential(nn.Unflatten(1, (1, 4)), encoder, nn.Flatten(), network())
        optimizer = torch.optim.Adam(model[3].parameters())
        monitor = fl.Monitor(lambda m, b: F.cross_entropy(m(b[0]), b[1]), optimizer)
        for x, y in loader():
            optimizer.zero_grad()
            optimizer.step(lambda x=x, y=y: F.cross_entropy(model(x), y).backward())
            monitor(model, batch=(x, y))
        return [a.tolist() for a in (*pickle.loads(pickle.dumps(model)).state_dict().values(), torch.get_rng_state())]

    backward = torch.autograd.backward
    with fl.watch() as seen:
        watched = trained()
    assert watched == trained() and seen.steps == len(seen.losses) == 16 and not seen.findings
    assert torch.autograd.backward is backward and not torch.overrides._get_current_function_mode_stack()
    assert not nn.modules.module._global_forward_hooks


def fit(model, criterion=F.cross_entropy, batches=None, epochs=1):
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    for _ in range(epochs):
        for x, y in batches or loader():
            optimizer.zero_grad()
            criterion(model(x), y).backward()
            optimizer.step()
    return optimizer


class Stateful(nn.Module):
    """Each call changes two generators, a queue, two moving averages and a frozen copy of the weights."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)
        self.average = nn.Linear(4, 3).requires_grad_(False)
        self.generator = torch.Generator().manual_seed(1)
        self.random = np.random.default_rng(1)
        self.queue = collections.deque(maxlen=4)
        self.center = torch.zeros(4)
        self.scale = np.ones(1)

    def forward(self, x):
        self.queue.append(x.mean(0))
        self.center.lerp_(torch.stack(list(self.queue)).mean(0), 0.1)
        self.scale[0] *= self.random.uniform(0.99, 1.01)
        self.average.weight.data.lerp_(self.layer.weight.data, 0.1)
        x = self.scale[0] * (x - self.center) + 0.1 * torch.randn(x.shape, generator=self.generator)
        return self.layer(x) + self.average(x)


def test_extra_passes_leave_the_state_that_a_model_keeps_itself():
    def trained(is_monitored):
        torch.manual_seed(0)
        optimizer = fit(model := Stateful())
        monitor = fl.Monitor(lambda m, b: F.cross_entropy(m(b[0]), b[1]), optimizer)
        for batch in zip(X.split(128), Y.split(128), strict=True) if is_monitored else ():
            monitor(model, batch=batch)
        assert len(monitor.rows) == is_monitored
        return model(X).tolist()

    with fl.watch() as seen:
        watched = trained(False)
    assert watched == trained(False) == trained(True) and not seen.findings


@pytest.mark.filterwarnings("ignore:`torch.jit.trace")
def test_ignored_labels_a_traced_model_and_steps_that_a_scaler_skips_are_sound():
    model = network()
    scaler = torch.amp.GradScaler("cpu", 2.0**22)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    with fl.watch() as seen:
        traced = torch.jit._trace.trace(model[0], X[:2])  # as in TensorBoard's `add_graph`
        for x, y in [*loader(y=Y.masked_fill(X[:, 3] > 1, 255))] * 3:
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                scaler.scale(F.cross_entropy(model(x), y, ignore_index=255)).backward()
            scaler.unscale_(optimizer)
            clip(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
    assert seen.verdict == "nothing wrong" and seen.steps < 46 and torch.equal(traced(X), model[0](X)), str(seen)


@pytest.mark.parametrize(
    ("criterion", "verdict"),
    [
        (lambda z, y: F.l1_loss(z[:, 0], y + 5.0), "not learning"),
        (lambda z, y: F.mse_loss(z[:, 0], y + 5.0).sqrt(), "inconclusive"),
    ],
)
def test_a_loss_that_falls_only_to_that_of_a_constant_gets_no_all_clear(criterion, verdict):
    with fl.watch(log=None) as seen:
        fit(nn.Linear(4, 1), criterion, [(X, Y.flip(0))], epochs=320)
    assert seen.verdict == verdict and seen.losses[-1] < seen.losses[0] / 3


def test_trainings_in_a_row_are_inspected_and_judged_each_by_itself():
    with fl.watch(log=None) as seen:
        fit(nn.Linear(4, 1), lambda z, y: F.mse_loss(z[:, 0], y / 100))
        fit(model := nn.Linear(4, 3), epochs=7)
        copy.deepcopy(model)(X)
    assert seen.verdict == "nothing wrong"
    with seen:
        fit(network().append(nn.Sigmoid()), lambda z, y: F.cross_entropy(z.clamp(1e-6, 1), y))
    assert seen.verdict == "activation before the loss" and "sigmoid and the clamp" in str(seen)


def test_a_failing_check_gives_one_warning_and_the_training_goes_on(monkeypatch):
    def full(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(torch.Tensor, "aminmax", full)
    with pytest.warns(UserWarning, match="out of memory") as caught:
        seen = run("forward backward step")
    assert len(caught) == 1 and seen.steps == 64 and seen.verdict == "missing zero_grad"


def test_bad_arguments_are_refused():
    for arguments, words in ((({},), "for JAX"), ((None, "adam"), "optimizer: got str")):
        with pytest.raises(fl.InputError, match=words):
            fl.watch(*arguments)


SCRIPT = """
import sys, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for x in torch.randn(9, 8, 2):
    torch.nn.functional.mse_loss(model(x), x[:, :1]).backward()
    optimizer.step()
print(__name__, *sys.argv[1:])
sys.exit(int(sys.argv[1]))
"""


def test_the_command_runs_a_script_with_its_own_arguments(tmp_path, capsys):
    (script := tmp_path / "<train>.py").write_text(SCRIPT)
    assert main(["watch", "--report", str(tmp_path / "page"), str(script), "7", "--help", "--debug"]) == 7
    out, err = capsys.readouterr()
    assert out == "__main__ 7 --help --debug\n" and "watch: missing zero_grad" in err and "<train>.py:7" in err
    assert json.loads((tmp_path / "page" / "diagnosis.json").read_text())["verdict"] == "missing zero_grad"
    assert "&lt;train&gt;.py:7" in (tmp_path / "page" / "index.html").read_text()
    assert main(["watch", "--strict", str(script), "0"]) == 5 and main(["watch", "absent.py"]) == 2


ENDING = """
import os, pickle, sys
class Own: ...
os.chdir(os.path.dirname(__file__))
print(os.path.isfile(__file__), sys.path[0] == os.getcwd(), pickle.loads(pickle.dumps(Own)) is Own, flush=True)
open("page/weights", "w").close()
sys.excepthook = lambda *error: print("hook", error[2].tb_lineno, file=sys.stderr)
sys.stdout = open(os.devnull, "w")
sys.stdout.close()
1 / 0
"""


def test_the_command_survives_what_a_script_does_to_its_process(tmp_path, capsys, monkeypatch):
    (tmp_path / "code" / "page").mkdir(parents=True)
    (tmp_path / "code" / "train.py").write_text(ENDING)
    monkeypatch.chdir(tmp_path)
    caller = sys.modules["__main__"], list(sys.path)
    with monkeypatch.context() as restored:
        for name in ("stdout", "excepthook"):
            restored.setattr(sys, name, getattr(sys, name))
        assert main(["watch", "--report", "code/page", "code/train.py"]) == 1
    out, err = capsys.readouterr()
    assert out == "True True True\n" and err.startswith("hook 10\n\nfallline watch: inconclusive")
    assert (tmp_path / "code/page/watch/index.html").is_file() and caller == (sys.modules["__main__"], sys.path)


def test_the_callbacks_of_the_trainer_change_nothing(tmp_path):
    pytest.importorskip("accelerate")
    rows = [{name: a[0] for name, a in sentences(1).items()} for _ in range(48)]
    start = bert()
    ends = []
    options = {"use_cpu": True, "report_to": [], "save_strategy": "no", "logging_steps": 1, "disable_tqdm": True}
    options |= {"max_steps": 4, "gradient_accumulation_steps": 2, "label_smoothing_factor": 0.1}
    arguments = transformers.TrainingArguments(tmp_path, **options)
    callback = ft.WatchCallback(tmp_path / "page")
    for is_watched in (False, True):
        trainer = transformers.Trainer(copy.deepcopy(start), arguments, train_dataset=rows)
        if is_watched:
            trainer.add_callback(callback)
            trainer.add_callback(ft.MonitorCallback(trainer))
        trainer.train()
        history = trainer.state.log_history
        ends.append(([p.tolist() for p in trainer.model.parameters()], [a["loss"] for a in history if "loss" in a]))
    assert ends[0] == ends[1] and len(ends[0][1]) == callback.seen.steps == 4 and not callback.seen.findings
    assert "backward → clip → step" in (tmp_path / "page" / "index.html").read_text()
    first = next(row for row in history if "monitor/curvature" in row)
    assert first["step"] <= 2 and first["monitor/loss"] == pytest.approx(np.log(2), rel=0.1) and "monitor/edge" in first


@pytest.mark.filterwarnings("ignore")  # Lightning's advice on workers, and its deprecated calls of PyTorch
def test_a_lightning_module_is_watched_and_diagnosed(tmp_path):
    lightning = pytest.importorskip("pytorch_lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network().append(nn.Softmax(1))
            self.outputs = []

        def training_step(self, batch, index):
            self.log("loss", loss := F.cross_entropy(self.network(batch[0]), batch[1]))
            self.outputs.append(loss.detach())
            return {"loss": loss}

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    module = Module()
    callback = ft.LightningWatchCallback(log=None)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    lightning.Trainer(max_epochs=1, callbacks=[callback], default_root_dir=tmp_path, **quiet).fit(module, loader())
    assert [finding.name for finding in callback.seen.findings] == ["activation before the loss"]
    assert "layer network.5 (Softmax)" in fl.diagnose(None, module, loader(), steps=5).findings[0].place
    module.network.pop(5)
    assert fl.diagnose(module.training_step, module, loader(), steps=5).trials and len(module.outputs) == 16
