"""Models on which pruning could go wrong in silence: outliers, adapters, experts, quantization, varying outputs."""

import copy
import tempfile

import numpy as np
import pytest

import fallline as fl
import fallline.compat.torch as ft
from fallline.networks import prune
from fallline.networks._pruning import layer_solver, replay
from fallline.networks._pruning.fidelity import judge_fidelity
from fallline.networks._pruning.network import ModelOutput, OutputRole
from tiny_torch_models import seeded, torch, transformers  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn

SIZES = {"vocab_size": 60, "hidden_size": 32, "intermediate_size": 80, "num_hidden_layers": 2, "num_attention_heads": 4}


def tokens(rows=32):
    return torch.randint(3, 60, (rows, 24)).split(8)


def perceptron():
    return nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 8))


# ---- outliers


def test_a_few_huge_rows_do_not_take_the_refit(monkeypatch):
    """As the last token does in FLAN-T5, one row in 16 is 200 times as large as the others."""
    model = perceptron()
    ordinary = torch.randn(2048, 4) @ torch.eye(8)[:4]
    x = ordinary.clone()
    x[::16] = 200 * torch.randn(128, 8)

    def measure_error():
        with torch.no_grad():
            return (prune(model, 0.5, data=x.split(128), pattern="units").model(ordinary) - model(ordinary)).norm()

    error = measure_error()
    monkeypatch.setattr(layer_solver, "_MAX_RELATIVE_ROW_NORM", 1e6)
    assert error < measure_error() / 2


@pytest.mark.filterwarnings("ignore:the pruned model may be ruined")
def test_a_refit_that_loses_on_the_held_out_rows_is_dropped():
    """The two units are equal in the calibration, so one takes over the other's weights. Later they are opposite."""
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Tanh(), nn.Linear(2, 1, bias=False))
    nn.init.eye_(model[0].weight)
    nn.init.ones_(model[2].weight)
    equal = torch.randn(256, 1).repeat(1, 2)
    opposite = equal * torch.tensor([1, -1])
    refitted = prune(model, 0.5, data=[equal, equal], pattern="units").model[2].weight
    assert refitted.item() == pytest.approx(2, abs=0.02)
    assert prune(model, 0.5, data=[equal, opposite], pattern="units").model[2].weight.item() == 1


# ---- the verdict


def judge(dense, pruned, role):
    return judge_fidelity([({"": ModelOutput(dense, role, dense)}, {"": ModelOutput(pruned, role, pruned)})])


def test_predictions_next_tokens_and_embeddings_are_judged_as_such():
    logits = 5 * torch.eye(4).repeat(10, 1)
    sharper = judge(logits, 3 * logits, OutputRole.CLASSES)
    assert sharper.relative_output_change > 1 and sharper.failing_metric is None
    assert (sharper.quality.value, sharper.quality.baseline) == (1, 0.25)

    # The likely token changes, which the hundreds of unlikely ones hide from the change of the logits.
    dense = torch.cat([2 * logits, 10 * torch.randn(40, 400) - 60], 1)
    pruned = torch.cat([2 * logits.roll(1, 1), dense[:, 4:]], 1)
    verdict = judge(dense, pruned, OutputRole.TOKENS)
    assert verdict.relative_output_change < 0.1 and verdict.failing_metric == verdict.quality
    assert verdict.quality.value == pytest.approx(10, abs=0.01)
    assert verdict.quality.baseline == pytest.approx(np.log(4), abs=0.01)

    longer = judge(logits, 3 * logits, OutputRole.EMBEDDINGS)
    assert longer.failing_metric is None and (longer.quality.value, longer.quality.baseline) == pytest.approx((1, 0.5))


def test_too_little_data_for_the_decoder_is_named():
    config = transformers.T5Config(vocab_size=60, d_model=16, d_ff=64, d_kv=8, num_layers=1, decoder_start_token_id=0)
    model = transformers.T5ForConditionalGeneration(config)
    batches = [{"input_ids": rows, "labels": rows[:, :1].clone()} for rows in tokens()]
    with pytest.warns(UserWarning, match=r"too little data for decoder\S*: the first has 64 inputs, but saw only 24"):
        prune(model, 0.1, data=batches, pattern="units")


# ---- adapters


def llama_with_adapters(targets, **options):
    peft = pytest.importorskip("peft")
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))
    model = peft.get_peft_model(base, peft.LoraConfig(r=8, target_modules=targets, task_type="CAUSAL_LM", **options))
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(parameter, std=0.05)
    return model.eval()


@pytest.mark.parametrize(
    ("targets", "options"), [("all-linear", {}), (["q_proj"], {"use_dora": True, "modules_to_save": ["lm_head"]})]
)
def test_the_base_model_is_pruned_with_the_effect_of_its_adapters(targets, options, tmp_path):
    model = llama_with_adapters(targets, **options)
    batches = tokens()
    before = model(batches[0]).logits
    expected = prune(copy.deepcopy(model).merge_and_unload(), 0.5, data=batches, pattern="units").model(batches[0])

    pruned = prune(model, 0.5, data=batches, pattern="units", where=lambda name: name.startswith("base_model.model.m"))
    assert pruned.success and pruned.model.get_base_model().model.layers[0].mlp.up_proj.weight.shape == (40, 32)
    assert pruned.mask.keys() == dict(pruned.model.named_parameters()).keys()
    torch.testing.assert_close(pruned.model(batches[0]).logits, expected.logits)
    torch.testing.assert_close(model(batches[0]).logits, before, rtol=0, atol=0)

    pruned.model.save_pretrained(tmp_path)
    torch.testing.assert_close(transformers.AutoModelForCausalLM.from_pretrained(tmp_path)(batches[0])[0], expected[0])
    torch.testing.assert_close(pruned.model.merge_and_unload()(batches[0]).logits, expected.logits)


def test_magnitudes_are_those_of_the_merged_weights():
    model = llama_with_adapters("all-linear")
    expected = prune(copy.deepcopy(model).merge_and_unload(), 0.5, where=lambda name: "proj" in name).model
    pruned = prune(model, 0.5, where=lambda name: "proj" in name).model.merge_and_unload()
    torch.testing.assert_close(pruned.state_dict(), expected.state_dict())


def test_keep_pruned_says_that_adapters_will_fill_the_zeros():
    peft = pytest.importorskip("peft")
    pruned = prune(transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)), 0.5, data=tokens())
    tuned = peft.get_peft_model(pruned.model, peft.LoraConfig(target_modules=["q_proj"]))
    with pytest.warns(UserWarning, match="q_proj are dense, so merging them will fill the zeros"):
        ft.keep_pruned(torch.optim.SGD(tuned.parameters(), 0.1), pruned)


# ---- experts


def mixture(name):
    kind = getattr(transformers, name)
    experts = {"num_local_experts": 4, "intermediate_size": 48}
    if name.startswith("Qwen"):
        experts = {"num_experts": 4, "moe_intermediate_size": 48, "shared_expert_intermediate_size": 40}
    return kind(kind.config_class(**SIZES | experts, num_key_value_heads=2, num_experts_per_tok=2)).eval()


@pytest.mark.extended
@pytest.mark.parametrize("name", ["Qwen2MoeForCausalLM", "MixtralForCausalLM"])
def test_experts_are_pruned_and_routers_are_not(name, tmp_path):
    model = mixture(name)
    batches = tokens(48)
    small = prune(model, 0.5, data=batches, pattern="units")
    assert small.success and small.model.model.layers[1].mlp.experts.down_proj.shape == (4, 32, 24)
    assert f"the whole model keeps {small.after.nonzero / small.before.parameters:.1%}" in str(small)
    small.model.save_pretrained(tmp_path)
    torch.testing.assert_close(type(model).from_pretrained(tmp_path)(batches[0])[0], small.model(batches[0])[0])

    sparse = prune(model, 0.5, data=batches).model.model.layers[1].mlp
    assert (sparse.experts.gate_up_proj.count_nonzero((1, 2)) == 48 * 32).all()
    assert torch.equal(sparse.gate.weight, model.model.layers[1].mlp.gate.weight)


class ListOfExperts(nn.Module):
    """Sends each row to one of three perceptrons. No name gives the router away."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(8, 3, bias=False)
        self.others = nn.ModuleList(nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 8)) for _ in range(3))
        self.last = nn.Linear(8, 2)

    def forward(self, x):
        choices = self.first(x).argmax(1)
        update = torch.zeros_like(x)
        for number, expert in enumerate(self.others):
            update[choices == number] = expert(x[choices == number])
        return self.last(x + update)


def test_a_router_is_found_by_its_operations():
    model = ListOfExperts()
    pruned = prune(model, 0.5, data=torch.randn(1024, 8).split(256))
    assert len(pruned.layers) == 6 and torch.equal(pruned.model.first.weight, model.first.weight)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Parameter(torch.randn(6, 8))
        self.embedder = nn.GRU(8, 8, batch_first=True)
        self.top = perceptron()

    def forward(self, x):
        return self.top(self.embedder(x + self.table[: x.shape[1]])[0])


@pytest.mark.parametrize("pattern", ["weights", "units"])
def test_what_stays_dense_is_found_by_its_operations(pattern):
    names = r"them: embedder\.weight_ih_l0, embedder\.weight_hh_l0 \(7% of the parameters\)"
    with pytest.warns(UserWarning, match=names):
        prune(Recurrent(), 0.25, data=torch.randn(64, 4, 8), pattern=pattern)


# ---- models that are refused


class IntegerLinear(nn.Module):
    def __init__(self, as_buffer):
        super().__init__()
        weight = torch.randint(-127, 128, (8, 8), dtype=torch.int8)
        self.weight = nn.Buffer(weight) if as_buffer else nn.Parameter(weight, requires_grad=False)

    def forward(self, x):
        return nn.functional.linear(x, self.weight / 400).relu()


@pytest.mark.parametrize("as_buffer", [False, True])
@pytest.mark.parametrize("data", [None, torch.ones(64, 8)])
def test_a_quantized_model_is_refused(as_buffer, data):
    with pytest.raises(fl.InputError, match="quantized, as in 0"):
        prune(nn.Sequential(IntegerLinear(as_buffer), nn.Linear(8, 4)), 0.5, data=data)


def test_an_offloaded_model_is_refused():
    model = pytest.importorskip("accelerate").cpu_offload(perceptron(), torch.device("cpu"))
    with pytest.raises(fl.InputError, match="offloaded"):
        prune(model, 0.5, data=torch.randn(64, 8))


# ---- failures after the work


class Detector(nn.Module):
    """Returns the boxes whose score is positive, so their number depends on the weights."""

    def __init__(self, select):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 16, 3), nn.ReLU(), nn.Conv2d(16, 16, 3), nn.ReLU(), nn.Conv2d(16, 5, 1))
        self.select = select

    def forward(self, images):
        return [{"boxes": self.select(cells)} for cells in self.body(images).flatten(2).mT]


@pytest.mark.parametrize("pattern", ["weights", "units"])
@pytest.mark.parametrize(
    "select",
    [
        lambda cells: cells[cells[:, 4] > 0, :4],
        lambda cells: cells[: int((cells[:, 4] > 0).sum())],
        lambda cells: torch.tensor([cell for cell in cells.tolist() if cell[4] > 0]),
    ],
    ids=["mask", "count", "list"],
)
def test_a_detector_is_judged_before_it_selects_its_boxes(select, pattern):
    detector = Detector(select)
    images = torch.randn(32, 3, 16, 16)
    with torch.no_grad():
        detector.body[-1].bias[4] -= detector.body(images)[:, 4].median()
        pruned = prune(detector, 0.25, data=images.split(4), pattern=pattern)
        dense = detector.body(images[-4:])
        change = (pruned.model.body(images[-4:]) - dense).norm() / (dense - dense.mean((0, 2, 3), True)).norm()
    assert pruned.success and pruned.change == pytest.approx(float(change), rel=1e-3)


def test_a_full_disk_is_not_blamed_on_the_data(monkeypatch, tmp_path):
    def fail(*_):
        raise RuntimeError("unexpected pos 704 vs 598")  # what PyTorch says

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(replay, "_MAX_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(torch, "save", fail)
    with pytest.raises(OSError, match=f"disk of {tmp_path}, which may be full"):
        prune(perceptron(), 0.5, data=torch.randn(256, 8))
