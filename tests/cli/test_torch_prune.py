"""`fallline prune` on a tiny random language model in a folder."""

import gzip
import json
import shutil
import string

import numpy as np
import pytest

from fallline.cli._calibration_text import cut_into_batches, read_text
from fallline.cli._language_model import load_text_model
from fallline.networks import prune
from tiny_torch_models import gpt2, seeded, simulated_clock, transformers  # noqa: F401

pytestmark = pytest.mark.slow
COMMAND = ("prune", "model", "--text", "text.txt", "--out", "small")


@pytest.fixture(autouse=True)
def files(folder, seeded):  # noqa: F811
    letters = list("abcdefghijklmnopqrstuvwxyz")
    gpt2().save_pretrained("model")
    transformers.GPT2Tokenizer({letter: i for i, letter in enumerate(letters)}, []).save_pretrained("model")
    (folder / "text.txt").write_text("".join(np.random.default_rng(0).choice(letters, 2000)))


def test_the_saved_model_is_smaller_and_is_not_overwritten(run, folder):
    result = run(*COMMAND, "--pattern", "units", "--json")
    before = result.json["before"]
    after = result.json["after"]
    assert result.code == 0 and after["perplexity"] == pytest.approx(32, rel=0.05)  # it guesses among 32 tokens
    loaded = transformers.AutoModelForCausalLM.from_pretrained("small")
    assert loaded.num_parameters() == after["parameters"] == before["parameters"] - 32 * 33
    assert transformers.AutoTokenizer.from_pretrained("small")("abc").input_ids == [0, 1, 2]
    saved = {file: file.read_bytes() for file in (folder / "small").iterdir()}
    again = run(*COMMAND)
    assert again.code == 2 and "nothing is overwritten" in again.err
    assert saved == {file: file.read_bytes() for file in (folder / "small").iterdir()}


def test_the_weights_are_those_of_the_function(run, folder):
    run(*COMMAND, "--tokens", 2000)
    source = load_text_model("model", "cpu")
    calibration, _ = cut_into_batches((folder / "text.txt").read_text(), source, 2000)
    expected = prune(source.model, 0.5, data=calibration).model.state_dict()
    for name, weights in transformers.AutoModelForCausalLM.from_pretrained("small").state_dict().items():
        np.testing.assert_array_equal(weights, expected[name])


def test_the_table(run, folder):
    (folder / "small").mkdir()
    lines = run(*COMMAND).out.splitlines()
    assert [line.split()[0] for line in lines[1:6]] == ["perplexity", "tokens", "parameters", "nonzero", "bytes"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b" \n", "empty"),
        (b"short", "5 tokens; expected at least 1,280"),
        (b"ab" * 2000, "repeat themselves"),
        (b"%PDF-1.4", "a document"),
        (bytes(range(256)), "no text in UTF-8; expected a file of plain text"),
    ],
    ids=range(5),
)
def test_unusable_text_leaves_no_folder(run, folder, content, message):
    (folder / "text.txt").write_bytes(content)
    result = run(*COMMAND)
    assert result.code == 2 and message in result.err
    assert {file.name for file in folder.iterdir()} == {"model", "text.txt"}


def test_encodings_and_compression(folder):
    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        (folder / "text.gz").write_bytes(gzip.compress("a café\r\nopens\r\n".encode(encoding)))
        assert read_text(folder / "text.gz", None if encoding == "utf-8-sig" else encoding) == "a café\nopens"


def test_the_code_of_a_model_is_not_run(run, folder):
    classes = {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}
    (folder / "model/config.json").write_text(json.dumps({"model_type": "own", "auto_map": classes}))
    (folder / "model/own.py").write_text("open('ran', 'w').close()")
    assert "needs its own code" in run(*COMMAND).err and not (folder / "ran").exists()


def save_with_lines(model, folder):
    """Replace the model by one that reads a line at a time, and the text by lines of letters."""
    shutil.rmtree("model")
    model.save_pretrained("model")
    vocabulary = ["[PAD]", "[SEP]", "[CLS]", "[UNK]", "[MASK]", *string.ascii_lowercase]
    transformers.BertTokenizer({word: i for i, word in enumerate(vocabulary)}).save_pretrained("model")
    generator = np.random.default_rng(0)
    lines = [" ".join(generator.choice(vocabulary[5:], generator.integers(4, 12))) for _ in range(200)]
    (folder / "text.txt").write_text("\n".join(lines))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "measure"),
    [
        ("BertForSequenceClassification", "agreement"),
        ("BertForMaskedLM", "divergence"),
        ("BertModel", "cosine"),
        ("T5ForConditionalGeneration", "divergence"),
    ],
)
def test_each_kind_of_text_model_is_sped_up_and_loads_as_its_class(run, folder, simulated_clock, name, measure):  # noqa: F811
    kind = getattr(transformers, name)
    sizes = {"vocab_size": 32, "hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
    if name.startswith("T5"):
        sizes |= {"d_ff": 64, "d_kv": 8, "num_decoder_layers": 1, "decoder_start_token_id": 0}
    else:
        sizes |= {"intermediate_size": 64, "initializer_range": 0.2}
    save_with_lines(kind(kind.config_class(max_position_embeddings=16, **sizes)), folder)
    if name == "BertModel":  # as Sentence Transformers stores it
        (folder / "model/1_Pooling").mkdir()
        (folder / "model/1_Pooling/config.json").write_text("{}")
        (folder / "model/modules.json").write_text(json.dumps([{"path": ""}, {"path": "1_Pooling"}]))

    result = run(*COMMAND, "--speedup", "1.1", "--distill", "4", "--json")
    assert result.code == 0 and result.json["speedup"] >= 1.1 and measure in result.json["quality"]["name"]
    loaded, report = kind.from_pretrained("small", output_loading_info=True)
    assert not report["missing_keys"] and not report["unexpected_keys"]
    assert loaded.num_parameters() == result.json["after"]["parameters"] < result.json["before"]["parameters"]
    assert (folder / "small/1_Pooling/config.json").exists() == (name == "BertModel")


def test_a_speech_model_is_refused_and_does_not_lose_its_encoder(run):
    sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 16}
    sizes = {f"{side}_{name}": size for side in ("encoder", "decoder") for name, size in sizes.items()}
    special = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
    config = transformers.WhisperConfig(vocab_size=32, d_model=16, begin_suppress_tokens=None, **sizes, **special)
    transformers.WhisperForConditionalGeneration(config).save_pretrained("model")
    result = run(*COMMAND, "--pattern", "units")
    assert result.code == 2 and "reads input_features and not text" in result.err


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ({"quantization_config": {"quant_method": "gptq", "bits": 4}}, "which is quantized"),
        ({"architectures": ["GPT2ForSequenceClassification"]}, "it lacks score.weight"),
    ],
)
def test_a_checkpoint_that_cannot_be_loaded_whole_is_refused(run, folder, entries, message):
    file = folder / "model/config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))
    result = run(*COMMAND)
    assert result.code == 2 and message in result.err


def test_an_adapter_is_merged_and_the_whole_model_is_saved(run, folder):
    peft = pytest.importorskip("peft")
    base = transformers.AutoModelForCausalLM.from_pretrained(str(folder / "model"))
    lora = peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, init_lora_weights=False)
    peft.get_peft_model(base, lora).save_pretrained("tuned")
    transformers.AutoTokenizer.from_pretrained("model").save_pretrained("tuned")

    assert run("prune", "tuned", *COMMAND[2:]).code == 0
    weight = transformers.AutoModelForCausalLM.from_pretrained("small").transformer.h[0].mlp.c_fc.weight
    assert (weight == 0).float().mean() == 0.5


def test_a_full_disk_is_named(run, monkeypatch):
    def fail(*_):
        raise RuntimeError("Error while serializing: I/O error: No space left on device (os error 28)")

    monkeypatch.setattr(transformers.GPT2LMHeadModel, "save_pretrained", fail)
    result = run(*COMMAND)
    assert result.code == 2 and "whose disk did not take the model" in result.err


@pytest.mark.parametrize("flags", [("--speedup", "0.5"), ("--speedup", "2", "--sparsity", "0.5"), ("--distill", "-1")])
def test_bad_flags(run, flags):
    result = run(*COMMAND, *flags)
    assert result.code == 2 and flags[0] in result.err
