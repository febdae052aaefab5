"""`prune(data=)` and `compact` on PyTorch modules. The models are tiny and random."""

import copy
import tempfile

import numpy as np
import pytest

import fallline as fl
import fallline.compat.torch as ft
from fallline.networks import compact, prune
from fallline.networks._pruning import replay
from fallline.networks._pruning.torch_graph import TorchGraph
from fallline.networks._pruning.torch_network import TorchNetwork
from tiny_torch_models import bert, gpt2, seeded, torch, transformers  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn

SIZES = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = {"vocab_size": 32, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1, **SIZES}
ARCHITECTURES = {
    "GPT2LMHeadModel": TEXT,
    "LlamaForCausalLM": TEXT | {"intermediate_size": 32, "tie_word_embeddings": True},
    "Phi3ForCausalLM": TEXT | {"intermediate_size": 32},
    "OPTForCausalLM": TEXT | {"ffn_dim": 32},
    "GPTNeoXForCausalLM": TEXT | {"intermediate_size": 32},
    "BertModel": TEXT | {"intermediate_size": 32},
    "AlbertModel": TEXT | {"intermediate_size": 32, "embedding_size": 8},
    "DistilBertForSequenceClassification": TEXT | {"hidden_dim": 32},
    "T5ForConditionalGeneration": TEXT | {"d_ff": 32, "d_kv": 8, "num_decoder_layers": 2, "decoder_start_token_id": 0},
    "ViTForImageClassification": SIZES | {"intermediate_size": 32, "image_size": 8, "patch_size": 4},
    "Dinov2Model": SIZES | {"image_size": 8, "patch_size": 4},
    "WhisperForConditionalGeneration": TEXT
    | {"encoder_ffn_dim": 32, "decoder_ffn_dim": 24, "decoder_layers": 1, "decoder_attention_heads": 2}
    | {"num_mel_bins": 4, "max_source_positions": 8, "decoder_start_token_id": 1},
}


def padded(length=8):
    mask = torch.arange(length) < torch.randint(3, length + 1, (16, 1))
    return {"input_ids": torch.randint(2, 32, (16, length)), "attention_mask": mask.long()}


def make_batch(model, length):
    shape = {"pixel_values": (16, 3, 8, 8), "input_features": (16, 4, 16)}.get(model.main_input_name)
    batch = {model.main_input_name: torch.randn(shape)} if shape else padded(length)
    return batch | ({"labels": torch.randint(2, 32, (16, 5))} if model.config.is_encoder_decoder else {})


def perceptron():
    return nn.Sequential(nn.Linear(8, 32), nn.ReLU(inplace=True), nn.Linear(32, 16), nn.Tanh(), nn.Linear(16, 3))


def assert_same(first, second):
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_transformers_loads_the_pruned_model(name, tmp_path):
    kind = getattr(transformers, name)
    model = kind(kind.config_class(**ARCHITECTURES[name])).eval()
    original = copy.deepcopy(model)
    batches = [make_batch(model, length) for length in (8, 6, 7)]
    sparse = prune(model, 0.5, data=batches)
    assert sparse.success and sparse.sparsity == 0.5 and len(sparse.layers) >= 7
    assert not [a for a in sparse.layers if "embeddings" in a.name or a.name.startswith(("lm_head", "classifier"))]
    small = prune(model, 0.5, data=batches, pattern="units")
    assert small.success and small.sparsity == 0.5 and small.after.bytes < small.before.bytes
    small.model.save_pretrained(tmp_path)
    loaded = kind.from_pretrained(tmp_path)
    assert loaded.num_parameters() == small.after.parameters  # tied weights count once
    torch.testing.assert_close(loaded(**batches[0])[0], small.model(**batches[0])[0])
    assert_same(model, original)
    assert model.config.to_dict() == original.config.to_dict()
    assert not {p.data_ptr() for p in model.parameters()} & {p.data_ptr() for p in small.model.parameters()}


def test_it_beats_weights_times_activations_and_reports_the_change():
    model = perceptron()
    batches = (torch.randn(512, 4) @ torch.randn(4, 8)).split(128)
    wanda = copy.deepcopy(model)
    for i in (0, 2):
        scores = model[i].weight.abs() * model[:i](torch.cat(batches)).norm(dim=0)
        wanda[i].weight.data.scatter_(1, scores.argsort(1)[:, : scores.shape[1] // 2], 0)
    pruned = prune(model, 0.5, data=batches)
    dense = model(batches[-1])
    ours, theirs = ((m(batches[-1]) - dense).norm() / (dense - dense.mean(0)).norm() for m in (pruned.model, wanda))
    assert pruned.change == pytest.approx(ours.item(), rel=1e-3) and ours < theirs / 2
    assert pruned.before == (867, 867, 3468) and pruned.after == (867, 483, 3468)
    assert "483 nonzero" in str(pruned) and pruned.model.training
    optimizer = torch.optim.SGD(pruned.model.parameters(), 0.1)
    ft.keep_pruned(optimizer, pruned)
    pruned.model(batches[0]).sum().backward()
    optimizer.step()
    assert pruned.model[0].weight.count_nonzero() == 128


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize(
    "layer",
    [
        nn.Conv1d(4, 6, 4, padding="same", bias=False),
        nn.Conv2d(4, 6, (3, 2), (2, 1), (1, 2), (1, 2), groups=2, bias=False),
        nn.Conv3d(4, 4, 3, padding=1, padding_mode="reflect", groups=4, bias=False),
    ],
)
def test_the_patches_times_the_matrix_are_the_convolution(layer):
    x = torch.randn(2, 4, *[5] * len(layer.kernel_size))
    network = TorchNetwork(layer, [x])
    (found,) = network.graph.nodes_by_layer
    product = next(network.read_layer_inputs(None, 0, found, 0)) @ found.weight_matrices(torch, layer.weight.data).mT
    torch.testing.assert_close(product.transpose(0, 1).flatten(), layer(x).movedim(1, -1).flatten())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_two_of_four_and_units_in_any_type(dtype):
    model = gpt2().to(dtype)
    batches = [padded() for _ in range(3)]
    weight = prune(model, 0.5, data=batches, pattern="2:4").model.transformer.h[0].mlp.c_fc.weight
    assert weight.dtype == dtype and (weight.T.reshape(-1, 4).count_nonzero(1) == 2).all()
    assert prune(model, 0.25, data=batches, pattern="units").model.config.n_inner == 48


def test_padding_labels_and_the_form_of_the_batches_change_nothing():
    model = bert()
    batches = [padded() for _ in range(3)]
    expected = prune(model, 0.3, data=batches).model
    mask = torch.cat([batch["attention_mask"] for batch in batches])
    tokens = torch.cat([batch["input_ids"] for batch in batches]) * mask
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(tokens, mask, torch.ones(48)), 16)
    assert_same(prune(model, 0.3, data=loader).model, expected)
    stream = (transformers.BatchEncoding(batch | {"labels": torch.ones(3)}) for batch in batches)
    assert_same(prune(model, 0.3, data=stream).model, expected)


@pytest.mark.parametrize("batch_first", [True, False])
def test_pytorchs_own_transformer(batch_first):
    block = nn.TransformerEncoderLayer(16, 2, 32, batch_first=batch_first)
    model = nn.TransformerEncoder(block, 2, enable_nested_tensor=batch_first).eval()
    padding = padded(16)["attention_mask"] == 0
    batches = [{"src": torch.randn(16, 16, 16), "src_key_padding_mask": padding} for _ in range(3)]
    pruned = prune(model, 0.5, data=batches, pattern="2:4")
    assert len(pruned.layers) == 8 and pruned.sparsity == 0.5 and pruned.change < 0.3
    for batch in batches:
        batch["src"][padding if batch_first else padding.T] = 7.0
    assert_same(prune(model, 0.5, data=batches, pattern="2:4").model, pruned.model)
    assert prune(model, 0.5, data=batches, pattern="units").model.layers[1].linear2.in_features == 16


class InvertedResidual(nn.Module):
    """The block of MobileNetV3, with squeeze-and-excitation."""

    def __init__(self):
        super().__init__()
        depthwise = nn.Conv2d(16, 16, 3, padding=1, groups=16)
        self.expand = nn.Sequential(nn.Conv2d(4, 16, 1), nn.BatchNorm2d(16), nn.PReLU(16), depthwise, nn.Hardswish())
        self.gate = nn.Sequential(nn.Conv2d(16, 4, 1), nn.ReLU(), nn.Conv2d(4, 16, 1), nn.Sigmoid())
        self.project = nn.Conv2d(16, 4, 1)

    def forward(self, x):
        inner = self.expand(x)
        outer = self.project(inner * self.gate(inner.mean((2, 3), keepdim=True)))
        outer += x
        return outer


def mobile_net():
    blocks = [nn.Conv2d(3, 4, 3), InvertedResidual(), InvertedResidual(), nn.Conv2d(4, 16, 3)]
    return nn.Sequential(*blocks, nn.Tanh(), nn.Flatten(), nn.Linear(64, 3))


def test_inner_channels_shrink_and_the_residual_stream_stays():
    small = prune(mobile_net(), 0.5, data=torch.randn(300, 3, 6, 6).split(100), pattern="units").model
    assert small[0].out_channels == 4 and small[-1].in_features == 32
    assert small[2].expand[3].groups == small[2].expand[1].num_features == 8
    assert small[2].gate[0].weight.shape == (2, 8, 1, 1)


@pytest.mark.parametrize("pattern", ["weights", "units"])
def test_stored_activations_change_no_bit_and_leave_no_file(pattern, monkeypatch, tmp_path):
    model = mobile_net()
    batches = torch.randn(120, 3, 6, 6).split(40)
    expected = prune(model, 0.25, data=batches, pattern=pattern).model
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(replay, "_MAX_IN_MEMORY_BYTES", 0)
    assert_same(prune(model, 0.25, data=batches, pattern=pattern).model, expected)
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr(TorchGraph, "plan_skips", lambda self, settled: {})
    assert_same(prune(model, 0.25, data=batches, pattern=pattern).model, expected)


@pytest.mark.parametrize(("pattern", "dtype"), [("weights", torch.bfloat16), ("units", torch.float32)])
def test_a_stopped_run_is_usable_and_resumes_to_the_same_bits(pattern, dtype, tmp_path):
    model = gpt2(n_layer=2).to(dtype)
    batches = [transformers.BatchEncoding(padded()) for _ in range(3)]
    with pytest.warns(UserWarning, match="stopped after 1 of"):
        early = prune(model, 0.5, data=iter(batches), pattern=pattern, checkpoint=tmp_path, seconds=1e-9)
    assert early.status.name == "budget" and not early.success and 0 < early.sparsity < 0.5
    type(model)(early.model.config).load_state_dict(early.model.state_dict())
    seen = []
    resumed = prune(model, 0.5, data=batches, pattern=pattern, checkpoint=tmp_path, callback=seen.append)
    assert_same(resumed.model, prune(model, 0.5, data=batches, pattern=pattern).model)
    assert seen[-1].step == seen[-1].steps
    with pytest.raises(fl.InputError, match="its data is different"):
        prune(model, 0.5, data=batches[::-1], pattern=pattern, checkpoint=tmp_path)


def test_a_linear_bottleneck_keeps_its_width():
    model = nn.Sequential(perceptron(), nn.BatchNorm1d(3), nn.Linear(3, 2))
    small = prune(model, 0.25, data=(torch.randn(256, 8), torch.zeros(256)), pattern="units").model
    assert small[0][-1].weight.shape == (3, 12)


def test_warnings():
    with pytest.warns(UserWarning, match="may be ruined"):
        assert not prune(perceptron(), 0.99, data=torch.randn(64, 8)).success
    with pytest.warns(UserWarning, match="`from_pretrained` will not load it"):
        prune(gpt2(n_layer=2), 0.5, data=[padded(), padded()], pattern="units", where=lambda name: "h.0" in name)
    with pytest.warns(UserWarning, match="left dense.*1.weight_ih_l0"):
        prune(nn.Sequential(perceptron(), nn.GRU(3, 3)), 0.1, data=torch.randn(32, 4, 8))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": []}, "no batch"),
        ({"data": ["some text"]}, "type str"),
        ({"data": torch.ones(1, 8)}, "one example"),
        ({"data": torch.ones(4, 7)}, "the model fails with"),
        ({"data": torch.full((4, 8), np.nan)}, "NaN"),
        ({"data": torch.full((4, 8), np.inf)}, "not finite"),
        ({"data": torch.ones(4, 8), "where": lambda name: False}, "no layer"),
        ({"data": torch.ones(4, 8), "pattern": "2:4"}, "0.5 for the pattern"),
        ({"pattern": "units"}, "calibration batches"),
    ],
)
def test_bad_input(options, message):
    with pytest.raises(fl.InputError, match=message):
        prune(perceptron(), 0.3, **options)


def test_a_module_is_compacted():
    model = perceptron()
    model[2].weight.data[:, ::2] = 0
    model[2].weight.data[:4] = 0  # constants, which go into the next bias
    x = torch.randn(5, 8)
    small = compact(model, x[:1])
    assert small[0].weight.shape == (16, 8) and small[2].weight.shape == (12, 16)
    torch.testing.assert_close(small(x), model(x))


def test_compact_keeps_units_that_still_matter():
    normalized = nn.Sequential(nn.Linear(8, 6), nn.LocalResponseNorm(3, alpha=9.0), nn.Softmin(-1), nn.Linear(6, 2))
    normalized[3].weight.data[:, 0] = 0
    assert_same(compact(normalized, torch.randn(1, 2, 8)), normalized)
    bordered = nn.Sequential(nn.Conv2d(1, 4, 1), nn.Sigmoid(), nn.Conv2d(4, 1, 3, padding=1))
    bordered[0].weight.data[0] = 0
    assert_same(compact(bordered, torch.randn(1, 1, 4, 4)), bordered)
