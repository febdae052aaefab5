"""`prune(speedup=)` and the distillation, on tiny random models. A simulated clock makes the timings exact."""

import copy
import itertools
import types

import numpy as np
import pytest

import fallline as fl
from fallline.networks import prune
from fallline.networks._pruning import timing
from fallline.networks._pruning.allocation import TradeoffCurve, TradeoffModel, choose_pruning_levels
from fallline.networks._pruning.block_references import find_block_references
from fallline.networks._pruning.network import OutputRole
from fallline.networks._pruning.torch_runner import BatchRunner
from tiny_torch_models import gpt2, seeded, simulated_clock, torch, transformers  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn
simulated = pytest.mark.usefixtures("simulated_clock")
may_be_ruined = pytest.mark.filterwarnings("ignore:the pruned model may be ruined")  # random weights have no slack

SIZES = {"hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 4}
TEXT = {"vocab_size": 32, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1, **SIZES}
WIDE = {"intermediate_size": 32}
GROUPED = TEXT | WIDE | {"num_key_value_heads": 2, "head_dim": 8}
DECODER = {"decoder_layers": 2, "decoder_attention_heads": 2, "decoder_start_token_id": 1}
SEQUENCES = TEXT | DECODER | {"encoder_ffn_dim": 32, "decoder_ffn_dim": 24}
IMAGES = SIZES | {"image_size": 8, "patch_size": 4}
EXPERTS = {"num_key_value_heads": 2, "num_experts_per_tok": 2}

# Each class has its configuration, and the entries of that in the smallest model that can be reached.
ONE_NARROW_BLOCK = {"num_hidden_layers": 1, "intermediate_size": 8}
ARCHITECTURES = {
    "BertForSequenceClassification": (TEXT | WIDE, ONE_NARROW_BLOCK),
    "RobertaModel": (TEXT | WIDE, ONE_NARROW_BLOCK),
    "DistilBertForMaskedLM": (TEXT | {"hidden_dim": 32}, {"n_layers": 1, "hidden_dim": 8}),
    "AlbertModel": (TEXT | WIDE | {"embedding_size": 8}, {"intermediate_size": 8}),
    "GPT2LMHeadModel": (TEXT | {"scale_attn_by_inverse_layer_idx": True}, {"n_layer": 1, "n_inner": 8}),
    "GPTNeoXForCausalLM": (TEXT | WIDE, ONE_NARROW_BLOCK),
    "BloomForCausalLM": (TEXT, {"n_layer": 1}),
    "LlamaForCausalLM": (GROUPED, ONE_NARROW_BLOCK | {"num_attention_heads": 2, "num_key_value_heads": 1}),
    "LlamaModel": (TEXT | WIDE | {"head_dim": 4}, {"head_dim": 4, "num_attention_heads": 1}),
    "Gemma2ForCausalLM": (GROUPED | {"sliding_window": 4}, ONE_NARROW_BLOCK | {"num_key_value_heads": 1}),
    "MixtralForCausalLM": (TEXT | WIDE | EXPERTS | {"num_local_experts": 3}, ONE_NARROW_BLOCK),
    "Qwen2MoeForCausalLM": (
        TEXT | EXPERTS | {"num_experts": 3, "moe_intermediate_size": 24, "shared_expert_intermediate_size": 32},
        {"num_hidden_layers": 1, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 8},
    ),
    "T5ForConditionalGeneration": (
        TEXT | {"d_ff": 32, "d_kv": 8, "num_decoder_layers": 3, "decoder_start_token_id": 0},
        {"num_layers": 1, "num_decoder_layers": 1, "d_ff": 8, "num_heads": 1},
    ),
    "BartForConditionalGeneration": (SEQUENCES, {"encoder_layers": 1, "decoder_layers": 1, "decoder_ffn_dim": 8}),
    "WhisperForConditionalGeneration": (
        SEQUENCES | {"num_mel_bins": 4, "max_source_positions": 8},
        {"encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8},
    ),
    "ViTForImageClassification": (IMAGES | WIDE, ONE_NARROW_BLOCK),
    "Dinov2Model": (IMAGES, {"num_hidden_layers": 1, "mlp_ratio": 1}),
    "ResNetForImageClassification": (
        {"embedding_size": 8, "hidden_sizes": [16, 16], "depths": [3, 3]},
        {"depths": [1, 1]},
    ),
}


def make_batch(model, length):
    shape = {"pixel_values": (32, 3, 8, 8), "input_features": (32, 4, 16)}.get(model.main_input_name)
    mask = torch.arange(length) < torch.randint(3, length + 1, (32, 1))
    batch = {"input_ids": torch.randint(2, 32, (32, length)), "attention_mask": mask.long()}
    batch = {model.main_input_name: torch.randn(shape)} if shape else batch
    return batch | ({"labels": torch.randint(2, 32, (32, 5))} if model.config.is_encoder_decoder else {})


class Block(nn.Module):
    def __init__(self, gain):
        super().__init__()
        self.expand = nn.Linear(16, 64)
        self.project = nn.Linear(64, 16)
        for parameter in self.project.parameters():
            parameter.data *= gain

    def forward(self, x):
        return x + self.project(self.expand(x).relu())


def residual_network(*gains):
    return nn.Sequential(nn.Linear(4, 16), *map(Block, gains), nn.Linear(16, 3))


def assert_same(first, second):
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
@simulated
@may_be_ruined
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_an_unreachable_target_gets_the_smallest_model_which_transformers_loads(name, tmp_path):
    kind = getattr(transformers, name)
    entries, smallest = ARCHITECTURES[name]
    model = kind(kind.config_class(**entries)).eval()
    original = copy.deepcopy(model)
    batches = [make_batch(model, length) for length in (8, 6, 7)]
    with pytest.warns(UserWarning, match="the target of 1000 times the speed was not reached"):
        pruned = prune(model, speedup=1000, data=batches, distill=2)
    assert not pruned.success and pruned.speedup > 1.2 and not pruned.collapsed
    assert {entry: getattr(pruned.model.config, entry) for entry in smallest} == smallest

    pruned.model.save_pretrained(tmp_path)
    loaded, report = kind.from_pretrained(tmp_path, output_loading_info=True)
    assert not report["missing_keys"] and not report["unexpected_keys"]
    torch.testing.assert_close(loaded(**batches[0])[0], pruned.model(**batches[0])[0])
    if model.can_generate() and model.main_input_name == "input_ids":  # the cache is indexed by the block
        prompt = {"input_ids": batches[0]["input_ids"][:1], "max_new_tokens": 3, "do_sample": False}
        assert torch.equal(loaded.generate(**prompt), pruned.model.generate(**prompt))

    assert_same(model, original)
    assert model.config.to_dict() == original.config.to_dict()
    assert not {p.data_ptr() for p in model.parameters()} & {p.data_ptr() for p in pruned.model.parameters()}


@simulated
def test_the_blocks_that_do_nothing_go_and_the_others_stay_whole():
    model = residual_network(1, 0, 1, 0)
    x = torch.randn(1024, 4)
    pruned = prune(model, speedup=1.85, data=x.split(64))
    assert pruned.success and pruned.removed == ("2", "4") and "without the blocks 2, 4" in str(pruned)
    assert pruned.speedup == pytest.approx((112 + 4 * 2048) / (112 + 2 * 2048))
    torch.testing.assert_close(pruned.model(x), model(x))


@simulated
@may_be_ruined
def test_a_t5_whose_encoder_alone_loses_blocks_still_generates(tmp_path):
    kind = transformers.T5ForConditionalGeneration
    model = kind(kind.config_class(**ARCHITECTURES[kind.__name__][0])).eval()
    batches = [make_batch(model, length) for length in (8, 6, 7)]
    with pytest.warns(UserWarning, match="was not reached"):
        pruned = prune(model, speedup=1000, data=batches, distill=False, where=lambda name: name.startswith("encoder"))
    pruned.model.save_pretrained(tmp_path)

    prompt = {"input_ids": batches[0]["input_ids"][:1], "min_new_tokens": 3, "max_new_tokens": 3}
    for smaller in (pruned.model, kind.from_pretrained(tmp_path)):
        assert (len(smaller.encoder.block), len(smaller.decoder.block)) == (1, 3)
        assert torch.equal(smaller.generate(**prompt), smaller.generate(**prompt, use_cache=False))


def delete_block(model, path, batches):
    """Prune as much as possible where only one block may change."""
    with pytest.warns(UserWarning, match="was not reached|may be ruined|alignment_heads"):
        pruned = prune(model.eval(), speedup=1000, data=batches, distill=False, where=lambda name: f"{path}." in name)
    assert len(pruned.removed) == 1
    return pruned


@simulated
@pytest.mark.parametrize(
    ("heads", "new_heads"), [([[0, 1], [1, 1], [2, 0]], [[0, 1], [1, 0]]), ([[1, 0]], [[1, 0], [1, 1]])]
)
def test_whisper_gives_the_times_of_words_after_a_block_is_deleted(heads, new_heads, tmp_path):
    kind = transformers.WhisperForConditionalGeneration
    changes = {"num_hidden_layers": 1, "decoder_layers": 3, "begin_suppress_tokens": None}
    model = kind(kind.config_class(**ARCHITECTURES[kind.__name__][0] | changes))
    model.generation_config.alignment_heads = heads
    model.generation_config._from_model_config = False
    batches = [make_batch(model, 8) for _ in range(2)]
    pruned = delete_block(model, "decoder.layers.1", batches)
    assert "alignment_heads" in pruned.warnings[0] and model.generation_config.alignment_heads == heads

    pruned.model.save_pretrained(tmp_path)
    assert transformers.GenerationConfig.from_pretrained(tmp_path).alignment_heads == new_heads
    options = {"return_token_timestamps": True, "min_new_tokens": 4, "max_new_tokens": 4}
    assert pruned.model.generate(batches[0]["input_features"][:1], **options)["token_timestamps"].isfinite().all()


@simulated
@may_be_ruined
def test_a_backbone_keeps_its_feature_maps(tmp_path):
    config = transformers.Dinov2Config(**IMAGES | {"num_hidden_layers": 4}, out_indices=[2, 4])
    model = transformers.Dinov2Backbone(config).eval()
    batches = [make_batch(model, 8) for _ in range(2)]
    with pytest.warns(UserWarning, match="was not reached"):
        pruned = prune(model, speedup=1000, data=batches, distill=2)
    assert [path[-1] for path in pruned.removed] == ["1", "3"] and pruned.model.out_features == ["stage1", "stage2"]
    pruned.model.save_pretrained(tmp_path)
    torch.testing.assert_close(type(model).from_pretrained(tmp_path)(**batches[0])[0], pruned.model(**batches[0])[0])


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("mlp_only_layers", [0, 1, 5], [0, 3]),
        ("moe_layers", [0, 1, 2, 3, 4, 5], [0, 1, 2, 3]),
        ("global_attn_indexes", (2, 5), (1, 3)),
        ("backbone_out_indices", [1, 2, 5], [0, 1, 3]),
        ("vision_feature_layer", [-4, -2, 2], [-3, -2, 1]),
        ("max_window_layers", 4, 3),
        ("num_kv_shared_layers", 2, 1),
    ],
)
def test_numbers_of_blocks_follow_a_deletion(name, before, after):
    config = types.SimpleNamespace(**{name: before}, eos_token_id=[2, 5], mtp_local_layer_ids=[2])
    assert find_block_references(config, ("num_hidden_layers",), 6).renumber([1, 4]) == {(name,): after}


@simulated
def test_adapters_follow_their_blocks():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(target_modules=["q_proj"], layers_to_transform=[2], rank_pattern={"2.self_attn.q_proj": 3})
    model = peft.get_peft_model(transformers.LlamaForCausalLM(transformers.LlamaConfig(**GROUPED)), config)
    pruned = delete_block(model, "layers.1", [make_batch(model, 8) for _ in range(2)])
    blocks = pruned.model.get_base_model().model.layers
    assert [getattr(block.self_attn.q_proj, "r", None) for block in blocks] == [None, {"default": 3}]


@simulated
def test_a_model_that_was_made_in_inference_mode_is_pruned_and_distilled():
    with torch.inference_mode():
        pruned = prune(residual_network(1, 0, 0), speedup=2, data=torch.randn(512, 4), distill=2)
    assert pruned.success and pruned.removed == ("2", "3")


@may_be_ruined
def test_a_language_model_with_more_positions_than_tokens_is_judged_by_its_next_tokens():
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**TEXT, n_positions=64)).eval()
    pruned = prune(model, 0.25, data=[make_batch(model, length) for length in (8, 6, 7)])
    assert "divergence" in str(pruned.quality)


@simulated
def test_the_heads_that_do_nothing_go():
    model = transformers.LlamaModel(transformers.LlamaConfig(**GROUPED | {"initializer_range": 0.2})).eval()
    for number, layer in enumerate(model.layers):
        layer.self_attn.o_proj.weight.data.chunk(2, 1)[number % 2].zero_()
    batches = [make_batch(model, 8) for _ in range(3)]
    pruned = prune(model, speedup=1.25, data=batches, distill=False)
    assert pruned.success and pruned.model.config.num_key_value_heads == 1 and pruned.change < 1e-4


@simulated
def test_the_refit_makes_up_for_a_deleted_block():
    """The second block has the units of the first, and adds so little that the first can add it just as well."""
    model = residual_network(0.1, 0.05, 1)
    model[2].expand.load_state_dict(model[1].expand.state_dict())
    x = torch.randn(2048, 4)
    pruned = prune(model, speedup=1.4, data=x.split(128), distill=False)
    assert pruned.removed == ("2",)
    deleted = nn.Sequential(model[0], model[1], *model[3:])
    assert (pruned.model(x) - model(x)).norm() < 0.15 * (deleted(x) - model(x)).norm()


@simulated
def test_widths_are_multiples_of_8_and_where_protects_a_block():
    model = residual_network(0.01, 1, 1, 1)
    pruned = prune(model, speedup=1.6, data=torch.randn(1024, 4), where=lambda name: name[0] in "234")
    assert pruned.success and pruned.speedup >= 1.6
    assert all(block.expand.out_features % 8 == 0 for block in pruned.model[1:-1])
    assert_same(pruned.model[1], model[1])


@simulated
@may_be_ruined
@pytest.mark.filterwarnings("ignore:.*stopped")
def test_a_run_that_is_stopped_after_each_step_ends_with_the_same_bits(tmp_path):
    model = residual_network(1, 0.1, 1)
    options = {"speedup": 2, "data": torch.randn(512, 4).split(64), "distill": 3}
    expected = prune(model, **options)
    for calls in itertools.count(1):
        pruned = prune(model, **options, checkpoint=tmp_path, seconds=1e-9)
        if pruned.status.name != "budget" or calls > 50:
            break
        assert not pruned.success and pruned.model(options["data"][0]).isfinite().all()
    assert calls == expected.status.step
    assert_same(pruned.model, expected.model)


@may_be_ruined
@pytest.mark.parametrize("pattern", ["weights", "2:4", "units"])
def test_distillation_lowers_the_error_and_keeps_the_zeros(pattern):
    model = residual_network(3, 3)
    options = {"data": torch.randn(1024, 4).split(32), "pattern": pattern}
    refitted = prune(model, 0.5, **options)
    with torch.inference_mode():
        distilled = prune(model, 0.5, distill=60, **options)
    assert distilled.change < refitted.change
    for name, parameter in distilled.model.named_parameters():
        np.testing.assert_array_equal(parameter != 0, refitted.mask[name])


def test_a_distillation_that_harms_is_dropped(monkeypatch):
    model = gpt2().to(torch.bfloat16)
    batches = torch.randint(0, 32, (48, 8)).split(16)
    assert prune(model, 0.5, data=batches, distill=4).model.dtype == torch.bfloat16
    monkeypatch.setattr("fallline.networks._pruning.distillation._RELATIVE_RATES", dict.fromkeys(OutputRole, 10.0))
    assert_same(prune(model, 0.5, data=batches, distill=4).model, prune(model, 0.5, data=batches).model)


def test_the_timing_ignores_passes_that_other_work_has_delayed(monkeypatch):
    now = [0.0]
    delays = itertools.cycle([0, 5, 7, 0, 0])

    def make_model(seconds):
        layer = nn.Linear(2, 2)
        layer.register_forward_hook(lambda *_: now.__setitem__(0, now[0] + seconds + next(delays)))
        return layer

    monkeypatch.setattr(timing, "time", types.SimpleNamespace(thread_time=lambda: now[0]))
    dense = make_model(3)
    assert timing.measure_speedup(BatchRunner(dense, [torch.ones(1, 2)]), dense, make_model(1), [0], min_rounds=3) == 3


def test_the_allocation_is_the_best_of_all_combinations():
    generator = np.random.default_rng(0)
    for _ in range(20):
        curves = [TradeoffCurve(generator.uniform(0.1, 1) * np.arange(n) ** 2, np.linspace(0, 0.6, n)) for n in (12, 5)]
        forecast = TradeoffModel(curves[:1], curves[1:], np.array([[0.2]]))
        harms, times = forecast.predict_error_and_time(np.meshgrid(range(12), range(5)))
        assert choose_pruning_levels(forecast, 0.5)[1] == harms[times <= 0.5].min()
    assert choose_pruning_levels(forecast, 0.01) == ([11, 4], np.inf)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "the fraction to remove, or `speedup=`"),
        ({"speedup": 2, "data": None}, "which `speedup` needs"),
        ({"sparsity": 0.5, "distill": True, "data": None}, "which `distill` needs"),
        ({"speedup": 0.5}, "a factor above 1"),
        ({"speedup": np.nan}, "a finite number"),
        ({"speedup": 2, "sparsity": 0.5}, "`speedup` decides"),
        ({"speedup": 2, "pattern": "2:4"}, "removes units, heads and blocks"),
        ({"speedup": 2, "distill": -1}, "distill"),
        ({"speedup": 2, "model": {"weights": np.ones((4, 4))}}, "a torch.nn.Module"),
        ({"speedup": 2, "model": nn.Linear(4, 4)}, "without hidden units, attention heads or residual blocks"),
    ],
)
def test_bad_input(options, message):
    with pytest.raises(fl.InputError, match=message):
        prune(**{"model": residual_network(1, 1), "data": torch.ones(8, 4), **options})
