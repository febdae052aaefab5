"""Pruning counts the whole task of a model: every output, column, label and class."""

import collections

import numpy as np
import pytest

from fallline.networks import prune
from fallline.networks._pruning import output_loss
from fallline.networks._pruning.fidelity import judge_fidelity
from fallline.networks._pruning.network import ModelOutput, OutputRole
from fallline.networks._pruning.outputs import infer_roles_from_data, select_task_outputs
from fallline.networks._pruning.torch_network import TorchNetwork
from tiny_torch_models import bert, seeded, sentences, simulated_clock, torch, train, transformers  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the pruned model may be ruined")]
nn = torch.nn
functional = nn.functional


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 16))

    def forward(self, x):
        return x + super().forward(x)


class Towers(nn.ModuleDict):
    """A tower of residual blocks for each named output."""

    def __init__(self, **widths):
        super().__init__({name: nn.Sequential(Block(), Block(), nn.Linear(16, n)) for name, n in widths.items()})

    def forward(self, x):
        return {name: tower(x) for name, tower in self.items()}


def fit(model, loss, steps):
    train(model, torch.randn(steps, 128, 16), torch.optim.Adam(model.parameters(), 5e-3, fused=True), loss)
    return model.eval()


def make_batches():
    return list(torch.randn(32, 256, 16))


def pair(dense, pruned, role):
    return {"": ModelOutput(dense, role)}, {"": ModelOutput(pruned, role)}


def read_outputs(model, batch):
    return TorchNetwork(model, [batch]).make_output_function({})(0)


# ---- several outputs


def test_a_second_output_is_judged_and_distilled():
    def loss(model, x):
        outputs = model(x)
        box_error = functional.mse_loss(outputs["boxes"], x[:, :4] * x[:, 4:8])
        return functional.cross_entropy(outputs["logits"], x[:, :3].argmax(1)) + box_error

    model = fit(Towers(logits=3, boxes=4), loss, 400)
    options = {"data": make_batches(), "pattern": "units"}
    ruined = prune(model, 0.97, distill=True, **options)
    assert not ruined.success and "'boxes'" in ruined.quality.name and "'boxes'" in ruined.warnings[0]
    assert ruined.change < prune(model, 0.97, **options).change
    assert prune(model, 0.5, **options).success


@pytest.mark.usefixtures("simulated_clock")
def test_the_search_spares_the_blocks_of_a_second_output():
    model = Towers(logits=3, boxes=4)
    for parameter in model["logits"][1][2].parameters():
        parameter.data *= 0.01
    assert prune(model, speedup=1.25, data=make_batches()[:4], distill=False).removed == ("logits.1",)


def test_a_column_in_small_units_counts_as_much_as_another():
    dense = torch.tensor([[1000, 0.01, 7], [-1000, -0.01, 7]]).repeat(32, 1)
    outputs = pair(dense, dense * torch.tensor([1, 0, 1]), OutputRole.VALUES)
    failure = judge_fidelity([outputs]).failing_metric
    assert "column 1" in failure.name and failure.value == pytest.approx(1)
    assert output_loss.OutputLoss(outputs[:1]).compute(*outputs) == pytest.approx(63 / 64 / 3)


@pytest.mark.parametrize("width", [1, 4])
def test_a_regression_that_loses_a_third_of_its_variance_fails(width):
    dense = torch.randn(1000, width)
    assert judge_fidelity([pair(dense, dense + 0.6 * torch.randn_like(dense), OutputRole.VALUES)]).failing_metric
    assert not judge_fidelity([pair(dense, dense + 0.3 * torch.randn_like(dense), OutputRole.VALUES)]).failing_metric


def test_labels_belong_to_the_output_that_predicts_them_best():
    labels = (torch.arange(64) < 8).long()
    outputs = {"kind": 8.0 * functional.one_hot(labels) - 4, "position": torch.randn(64, 2) + torch.tensor([9, -9])}
    for encoded in labels, labels[:, None], functional.one_hot(labels):
        roles = infer_roles_from_data(outputs, (encoded, outputs["position"]), ())
        assert roles == {"kind": OutputRole.CLASSES, "position": OutputRole.VALUES}


def test_a_head_that_returns_integers_counts():
    model = Towers(price=1, kind=4)
    model["kind"].register_forward_hook(lambda _, __, logits: logits.argmax(1))
    assert len(read_outputs(model, torch.randn(8, 16))) == 2


def test_only_the_answers_of_a_model_count():
    assert list(select_task_outputs(bert()(**sentences(), output_hidden_states=True))) == ["logits"]
    assert list(select_task_outputs(bert().bert(sentences()["input_ids"]))) == ["last_hidden_state", "pooler_output"]
    x = torch.ones(2, 2)
    assert list(select_task_outputs({"logits": x, "image_outputs": {"pooler_output": [x]}})) == ["logits"]
    result = collections.namedtuple("Result", "maps ids logits penalty")([x, x], x.long(), x, x.sum())
    assert list(select_task_outputs(result)) == ["logits", "maps.0", "maps.1"]


def test_masked_logits_do_not_spoil_the_verdict():
    model = Towers(value=1, action_logits=3)
    model["action_logits"].register_forward_hook(lambda _, __, logits: logits + torch.tensor([0, 0, -np.inf]))
    assert prune(model, 0.1, data=make_batches()[:4], distill=2).success


def test_every_head_of_a_detector_counts():
    model = Towers(scores=1, boxes=4)
    model.register_forward_hook(lambda _, __, heads: heads["boxes"][heads["scores"][:, 0] > 0])
    assert list(read_outputs(model, torch.randn(8, 16))) == ["scores.2.weight", "boxes.2.weight"]


def test_both_ends_of_an_answer_are_judged_without_the_padding():
    model = transformers.BertForQuestionAnswering(bert(initializer_range=0.3).config).eval()
    batches = [sentences(64, length) for length in (8, 9, 10)]
    for batch in batches:
        batch["attention_mask"][:, 6:] = 0
    assert prune(model, 0.05, data=batches, distill=2).success

    dense = read_outputs(model, batches[0])
    assert not dense["end_logits"].position_logits.softmax(1)[:, 6:].any()
    model.qa_outputs.weight.data[1] *= -1
    assert "'end_logits'" in judge_fidelity([(dense, read_outputs(model, batches[0]))]).failing_metric.name


# ---- rare classes


def label_with_rare_class(x):
    return torch.where(x[:, 4:].square().sum(1) > 21, 3, x[:, :3].argmax(1))


@pytest.fixture(scope="module")
def classifier():
    torch.manual_seed(0)
    return fit(Towers(logits=4), lambda m, x: functional.cross_entropy(m(x)["logits"], label_with_rare_class(x)), 800)


def test_a_lost_rare_class_is_named(classifier):
    batches = make_batches()
    pruned = prune(classifier, 0.94, data=batches, pattern="units")
    assert not pruned.success and pruned.quality.name == "relative F1 score (class 3)"
    assert prune(classifier, 0.1, data=batches, pattern="units").success

    # The labels show that a bare tensor holds logits.
    labeled = [(x, label_with_rare_class(x)) for x in batches]
    assert prune(classifier["logits"], 0.94, data=labeled, pattern="units").quality == pruned.quality


@pytest.mark.parametrize("ending", [nn.Identity(), nn.Softmax(1), nn.LogSoftmax(1)])
def test_a_rare_class_is_judged_without_names_or_labels(classifier, ending):
    model = nn.Sequential(classifier["logits"], ending)
    batches = make_batches()[:8]
    pruned = prune(model, 0.9, data=batches, pattern="units")
    assert not pruned.success and "class 3" in pruned.quality.name
    assert prune(model, 0.1, data=batches, pattern="units").success


def test_the_distillation_protects_a_rare_class(classifier, monkeypatch):
    batches = make_batches()
    x = torch.randn(20000, 16)
    rare_examples = x[label_with_rare_class(x) == 3]

    def measure_recall():
        model = prune(classifier, 0.75, data=batches, pattern="units", distill=True).model
        return (model(rare_examples)["logits"].argmax(1) == 3).float().mean()

    recall = measure_recall()
    monkeypatch.setattr(output_loss, "_MAX_WEIGHT_RATIO", 1)
    assert recall > 1.1 * measure_recall()


def test_a_class_that_is_too_rare_in_the_held_out_batches_is_judged_on_the_others():
    def make_logits(*counts):
        return 30 * torch.eye(3).repeat_interleave(torch.tensor(counts), 0)

    outputs = pair(make_logits(100, 100, 4), make_logits(100, 103, 1), OutputRole.CLASSES)
    assert judge_fidelity([outputs]).failing_metric is None
    failure = judge_fidelity([outputs], [outputs] * 4).failing_metric
    assert "class 2" in failure.name and failure.value == pytest.approx(2 * 1 / (4 + 1))


def test_chance_alone_does_not_fail_one_of_many_classes():
    classes = torch.arange(100).repeat(10)
    changed = torch.where(torch.rand(1000) < 0.05, torch.randint(100, (1000,)), classes)
    logits = 30 * torch.eye(100)
    assert judge_fidelity([pair(logits[classes], logits[changed], OutputRole.CLASSES)]).failing_metric is None


# ---- several labels


def test_a_multi_label_classifier_is_judged_by_its_labels():
    def label(x):
        return (x[:, :4] + 0.2 * x[:, 4:].square().sum(1, keepdim=True) > 3).float()

    model = Towers(logits=4)
    fit(model, lambda m, x: functional.binary_cross_entropy_with_logits(m(x)["logits"], label(x)), 400)
    batches = make_batches()
    assert read_outputs(model, (batches[0], label(batches[0])))["logits"].role is OutputRole.LABELS

    names = {number: f"topic {number}" for number in range(4)}
    model.config = transformers.PretrainedConfig(problem_type="multi_label_classification", id2label=names)
    pruned = prune(model, 0.97, data=batches, pattern="units", distill=True)
    assert not pruned.success and "label topic" in pruned.quality.name
    assert prune(model, 0.25, data=batches, pattern="units").success
