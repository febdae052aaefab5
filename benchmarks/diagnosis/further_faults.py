"""`watch` and `diagnose` on 20 further faults from public threads, and on their cures.

    python -m benchmarks.diagnosis.further_faults [PART OF A NAME ...]

Only the mechanism of a fault comes from its thread. A fault is flagged at the right place if a finding of either tool
has an accepted name and mentions the expected place. Both are model-labelled, before the first run. The row
"unseen" is kept: no rule had seen these faults then. With names, only those faults run, and nothing is recorded.
"""

from __future__ import annotations

import json
import sys
import warnings
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import fallline as fl
from benchmarks.recording import RESULTS, record
from benchmarks.thread_faults import EPOCHS, Net, Run, X, Y, adam, mlp
from fallline.diagnosis.result import Finding

ODD = (Y % 2).float()[:, None]
STALLS = ("not learning", "predictions ignore the inputs")


class Fault(NamedTuple):
    thread: str
    accepted: tuple[str, ...]
    place: str
    build: Callable[[bool], Run]


FAULTS: dict[str, Fault] = {}


def register(thread: str, *accepted: str, place: str = "") -> Callable[[Callable[[bool], Run]], None]:
    """Add a function of `faulty` that returns a training run."""

    def add(build: Callable[[bool], Run]) -> None:
        FAULTS[build.__name__.replace("_", " ")] = Fault(f"https://github.com/{thread}", accepted, place, build)

    return add


@register("pytorch/pytorch/issues/1871", "update goes uphill", place="weight")
def gradient_added_by_hand(faulty: bool) -> Run:
    class ByHand(Run):
        def train(self, epochs: int = EPOCHS) -> None:
            for batch in list(self.loader) * epochs:
                self.model.zero_grad()
                self.loss(self.model, batch).backward()
                for p in self.model.parameters():
                    p.data += (0.2 if faulty else -0.2) * p.grad

    model = mlp(nn.Tanh())
    return ByHand(model, optimizer=torch.optim.SGD(model.parameters(), 0.2))


@register("hiwonjoon/tf-frrn/issues/2", "evaluation differs from training")
def own_normalization_keeps_no_statistics(faulty: bool) -> Run:
    def normalize(m: Net, h: Tensor) -> Tensor:
        if m.training and not faulty:
            m.mean.lerp_(h.detach().mean(0), 0.1)
            m.spread.lerp_(h.detach().std(0), 0.1)
        return (h - h.mean(0)) / h.std(0) if m.training else (h - m.mean) / m.spread

    layer = Net(normalize)
    layer.register_buffer("mean", torch.zeros(64))
    layer.register_buffer("spread", torch.ones(64))
    return Run(mlp(layer, nn.ReLU()))


@register("soloice/Chinese-Character-Recognition/issues/5", "evaluation differs from training")
def statistics_warm_up_too_slowly(faulty: bool) -> Run:
    return Run(mlp(nn.BatchNorm1d(64, momentum=0.001 if faulty else 0.1), nn.ReLU()))


@register("bowang-lab/BLEEP/issues/5", "constant labels", "labels unrelated to inputs", *STALLS)
def soft_targets_multiplied_by_the_temperature(faulty: bool) -> Run:
    factor = 0.1 if faulty else 10.0
    return Run(mlp(), criterion=lambda z, y: F.cross_entropy(z, (factor * F.one_hot(y, 10)).softmax(1)))


@register("spro/practical-pytorch/issues/9", "optimizer without gradients")
def model_made_again_after_its_optimizer(faulty: bool) -> Run:
    first = mlp()
    return Run(mlp() if faulty else first, optimizer=adam(first))


@register("NVIDIA-Merlin/models/pull/1175", "activation before the loss", place="Sigmoid")
def sigmoid_applied_twice(faulty: bool) -> Run:
    criterion = F.binary_cross_entropy_with_logits if faulty else F.binary_cross_entropy
    return Run(mlp(outputs=1).append(nn.Sigmoid()), (X, ODD), criterion)


@register("jsboige/CoursIA/pull/926", "shapes broadcast", place="mse_loss")
def forecast_of_one_step_broadcast(faulty: bool) -> Run:
    return Run(mlp(outputs=1), (X, ODD), lambda z, y: F.mse_loss(z, y[:, 0] if faulty else y))


@register("kornia/kornia/issues/1308", "shapes broadcast")
def focal_loss_of_all_pairs(faulty: bool) -> Run:
    def compute_focal(z: Tensor, y: Tensor) -> Tensor:
        y = y.unsqueeze(1) if faulty else y
        p = z.sigmoid()
        return -((1 - p) ** 2 * y * F.logsigmoid(z) + p**2 * (1 - y) * F.logsigmoid(-z)).mean()

    return Run(mlp(outputs=1), (X, ODD), compute_focal)


@register("tiny-dnn/tiny-dnn/issues/961", *STALLS, "evaluation differs from training", place="ropout")
def dropout_rate_taken_for_the_kept_share(faulty: bool) -> Run:
    return Run(mlp(nn.ReLU(), nn.Dropout(0.999 if faulty else 0.001)))


@register("csxeba/brainforge/issues/1", "dropout in evaluation", place="dropout")
def dropout_never_turned_off(faulty: bool) -> Run:
    return Run(mlp(Net(lambda m, h: F.dropout(h.relu(), 0.5, faulty or m.training))))


@register("jrzaurin/pytorch-widedeep/issues/13", "activation before the loss", place="sigmoid")
def two_probabilities_taken_for_logits(faulty: bool) -> Run:
    def compare(z: Tensor, y: Tensor) -> Tensor:
        both = torch.cat([1 - z.sigmoid(), z.sigmoid()], 1)
        criterion = F.binary_cross_entropy_with_logits if faulty else F.binary_cross_entropy
        return criterion(both, torch.cat([1 - y, y], 1))

    return Run(mlp(outputs=1), (X, ODD), compare)


def build_autoencoder(pixels: float, sign: float) -> Run:
    """A variational one. Its output has the reconstruction, the means and the logarithms of the spreads."""

    def forward(m: Net, x: Tensor) -> Tensor:
        mean, spread = m.encoder(x).chunk(2, 1)
        return torch.cat([m.decoder(mean + torch.randn_like(mean) * spread.exp()), mean, spread], 1)

    def compare(z: Tensor, x: Tensor) -> Tensor:
        output, mean, spread = z.split([64, 8, 8], 1)
        divergence = (mean**2 + (2 * spread).exp() - 1 + 2 * sign * spread).sum(1).mean() / 2
        return pixels * F.mse_loss(output, x) + divergence

    return Run(Net(forward, encoder=mlp(outputs=16), decoder=nn.Linear(8, 64)), (X, 4 * X), compare)


@register("keras-team/keras/pull/3383", "loss term drowned", "predictions ignore the inputs")
def reconstruction_averaged_over_the_pixels(faulty: bool) -> Run:
    return build_autoencoder(1 if faulty else 64, -1)


@register("FluxML/model-zoo/pull/147", "loss has the wrong sign", "loss term drowned")
def wrong_sign_inside_the_divergence(faulty: bool) -> Run:
    return build_autoencoder(64, 1 if faulty else -1)


@register("Guitaricet/relora/issues/18", "no gradient", "saddle", "bad initialization", "dead layer", place="down")
def both_factors_of_an_adapter_zero(faulty: bool) -> Run:
    layers = {"base": nn.Linear(64, 10).requires_grad_(False), "down": nn.Linear(64, 8, False)}
    model = Net(lambda m, x: m.base(x) + m.up(m.down(x)), up=nn.Linear(8, 10, False), **layers)
    for layer in (model.up, model.down) if faulty else (model.up,):
        nn.init.zeros_(layer.weight)
    return Run(model)


@register("microsoft/ProDA/issues/43", "no log probabilities", place="kl_div")
def probabilities_of_the_student_in_a_divergence(faulty: bool) -> Run:
    def distill(z: Tensor, y: Tensor) -> Tensor:
        teacher = (5.0 * F.one_hot(y, 10)).softmax(1)
        return F.kl_div(z.softmax(1) if faulty else z.log_softmax(1), teacher, reduction="batchmean")

    return Run(mlp(), criterion=distill)


@register("pytorch/pytorch/issues/1538", "examples mixed", place="LSTM")
def recurrence_over_the_batch(faulty: bool) -> Run:
    rnn = nn.LSTM(8, 32, batch_first=not faulty)
    return Run(Net(lambda m, x: m.head(m.rnn(x.view(-1, 8, 8))[0][:, -1]), rnn=rnn, head=nn.Linear(32, 10)))


@register("HHTseng/video-classification/issues/42", "examples mixed", place="view")
def frames_viewed_as_time_first(faulty: bool) -> Run:
    def forward(m: Net, x: Tensor) -> Tensor:
        return m.head(m.rnn(x.view(8, -1, 8) if faulty else x.view(-1, 8, 8).transpose(0, 1))[0][-1])

    return Run(Net(forward, rnn=nn.LSTM(8, 32), head=nn.Linear(32, 10)))


@register("NVIDIA/warp/issues/1143", "too much weight decay")
def momentum_passed_as_weight_decay(faulty: bool) -> Run:
    model = mlp()
    return Run(
        model, optimizer=torch.optim.SGD(model.parameters(), 0.05, **{"weight_decay" if faulty else "momentum": 0.9})
    )


@register("offbit/evo-design/issues/3", "learning rate too low")
def weight_decay_passed_as_the_rate(faulty: bool) -> Run:
    model = mlp()
    return Run(model, optimizer=adam(model, 1e-5 if faulty else 5e-3))


@register("huggingface/transformers/issues/1648", "no gradient")
def reward_of_decoded_predictions_added(faulty: bool) -> Run:
    def compare(z: Tensor, y: Tensor) -> Tensor:
        decoded = z.detach().numpy().argmax(1)
        return F.cross_entropy(z, y) + (float((decoded % 2).mean()) if faulty else z.softmax(1)[:, 1::2].mean())

    return Run(mlp(), criterion=compare)


def examine(fault: Fault, faulty: bool, shows: bool) -> tuple[list[Finding], list[str]]:
    """The findings of both tools, and their verdicts."""
    torch.manual_seed(0)
    run = fault.build(faulty)
    with fl.watch(log=None) as seen:
        run.train()
    results = [seen]
    try:
        results.append(fl.diagnose(run.loss, run.model, run.loader, run.optimizer))
    except fl.InputError as error:
        print("diagnose refuses:", error)
    if shows:
        print(*results, sep="\n")
    return [finding for result in results for finding in result.findings], [result.verdict for result in results]


def judge(fault: Fault, shows: bool) -> dict[str, str]:
    findings, verdicts = examine(fault, True, shows)
    of_cure, cured = examine(fault, False, shows)
    outcome = "flagged elsewhere" if findings else "cleared" if "nothing wrong" in verdicts else "inconclusive"
    if any(finding.name in fault.accepted and fault.place in str(finding) for finding in findings):
        outcome = "right place"
    cure = "finding" if of_cure else "cleared" if "nothing wrong" in cured else "inconclusive"
    return {"outcome": outcome, "watch; diagnose": "; ".join(verdicts), "cure": cure, "its verdicts": "; ".join(cured)}


def main(wanted: list[str]) -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    rows: dict[str, dict[str, str]] = {}
    for name, fault in FAULTS.items():
        if not wanted or any(part in name for part in wanted):
            rows[f"[{name}]({fault.thread})"] = judge(fault, bool(wanted))
            print(name, *rows[f"[{name}]({fault.thread})"].values(), sep=" | ", flush=True)
    if wanted:
        return
    outcomes = [row["outcome"] for row in rows.values()]
    counts = {name: outcomes.count(name) for name in ("right place", "flagged elsewhere", "inconclusive", "cleared")}
    counts["cures with a finding"] = sum(row["cure"] == "finding" for row in rows.values())
    file = RESULTS / "diagnosis" / "further_faults.json"
    tables = json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}
    unseen = next(iter(tables.get("counts", {}).values()), counts)
    record("counts", {"unseen": unseen, "after tuning": counts})
    record("faults at the first count", tables.get("faults at the first count", rows))
    record("faults", rows)


if __name__ == "__main__":
    main(sys.argv[1:])
