"""Fine-tunings of small Transformers models with known faults, and their cured twins."""

import copy
import functools
import re
from typing import NamedTuple

import pytest
from frozen_heap import frozen_heap  # noqa: F401

import fallline as fl

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
accelerate = pytest.importorskip("accelerate")
ft = pytest.importorskip("fallline.compat.torch")
pytestmark = pytest.mark.slow
nn = torch.nn
F = torch.nn.functional
DataLoader = torch.utils.data.DataLoader
PAD, START, END, SEPARATOR, FILLERS, KEYS, ANSWERS, WORDS = 0, 1, 2, 3, 4, 12, 20, 44
SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}


class Run(NamedTuple):
    score: float
    seen: object
    diagnose: object


@pytest.fixture(autouse=True)
def seeded(tmp_path, monkeypatch):
    """One thread, which is faster for such models. Accelerate keeps its settings in a state of the process."""
    monkeypatch.chdir(tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    pretrained()
    torch.manual_seed(0)
    yield
    torch.set_num_threads(threads)
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.state.GradientState._reset_state()


def questions(count, seed=0):
    """Two to six filler words, of which one is replaced by the key that decides the answer."""
    generator = torch.Generator().manual_seed(seed)
    for length, key in torch.randint(40, (count, 2), generator=generator).tolist():
        words = (FILLERS + torch.randint(8, (2 + length % 5,), generator=generator)).tolist()
        words[int(torch.randint(len(words), (), generator=generator))] = KEYS + key % 8
        yield [START, *words, SEPARATOR], key % 8


def answer(key, shift=3):
    return [ANSWERS + 8 * i + (key + shift * (i + 1)) % 8 for i in range(3)]


def chat(question, reply):
    return {"input_ids": question + reply, "labels": [-100] * len(question) + reply}


def topics(count, seed=0):
    return [{"input_ids": question, "labels": key} for question, key in questions(count, seed)]


def collate(rows, side="right"):
    def pad(lists, value):
        return nn.utils.rnn.pad_sequence([torch.tensor(a) for a in lists], True, value, side)

    tokens, labels = [row["input_ids"] for row in rows], [row["labels"] for row in rows]
    return {
        "input_ids": pad(tokens, PAD),
        "attention_mask": pad([[1] * len(a) for a in tokens], 0),
        "labels": pad(labels, -100) if isinstance(labels[0], list) else torch.tensor(labels),
    }


def own_loss(model, batch):
    return model(**batch).loss


def llama(**options):
    special = {"pad_token_id": PAD, "bos_token_id": START, "eos_token_id": END}
    return transformers.LlamaConfig(vocab_size=WORDS, use_cache=False, **special, **SIZES, **options)


@functools.cache
def pretrained():
    """A base model that knows other answers, and never ends a text."""
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(llama())
    optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
    rows = [chat([], question + answer(key, 0) + question[1:3]) for question, key in questions(4800, 9)]
    for batch in DataLoader(rows, 16, collate_fn=collate):
        own_loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def language_model():
    return copy.deepcopy(pretrained())


def classifier(classes=8):
    model = transformers.LlamaForSequenceClassification(llama(num_labels=classes))
    model.model.load_state_dict(pretrained().model.state_dict())
    return model


@torch.no_grad()
def predictions(model, batch):
    logits = model.eval()(**batch).logits
    model.train()
    return logits


def accuracy(model, side="right"):
    batch = collate(topics(200, 1), side)
    return (predictions(model, batch).argmax(-1) == batch["labels"]).float().mean().item()


def right_answers(model, end=END):
    """The share of new questions for which greedy decoding gives the answer and then ends."""
    batch = collate([chat(question, [*answer(key), end]) for question, key in questions(200, 1)])
    guesses, labels = predictions(model, batch).argmax(-1)[:, :-1], batch["labels"][:, 1:]
    return ((guesses == labels) | (labels < 0)).all(1).float().mean().item()


def with_trainer(model, rows, score, collator=collate, **options):
    quiet = {"report_to": "none", "save_strategy": "no", "logging_strategy": "no", "disable_tqdm": True}
    options = {"learning_rate": 5e-3, "per_device_train_batch_size": 16, "max_steps": 160, **options}
    arguments = transformers.TrainingArguments("out", use_cpu=True, remove_unused_columns=False, **quiet, **options)
    callback = ft.WatchCallback(log=None)
    trainer = transformers.Trainer(model, arguments, collator, rows, callbacks=[callback])
    trainer.train()
    given = own_loss, model, trainer.get_train_dataloader(), trainer.optimizer
    return Run(score(model), callback.seen, functools.partial(fl.diagnose, *given, max_grad_norm=1.0))


def with_loop(model, loader, score, loss, rate):
    optimizer = torch.optim.AdamW(model.parameters(), rate)
    with fl.watch(log=None) as seen:
        for batch in loader:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    return Run(score(model), seen, functools.partial(fl.diagnose, loss, model, loader, optimizer))


def told(run):
    """The findings of both tools, and the notes of `watch` unless it gives the all-clear."""
    notes = () if run.seen.verdict == "nothing wrong" else run.seen.notes
    return "\n".join(map(str, (*run.seen.findings, *notes, *run.diagnose().findings)))


def assert_named(train, cause):
    """The fault does harm, and only the faulty training is told something that matches `cause`."""
    faulty, cured = train(True), train(False)
    assert cured.score > 0.9 and faulty.score < cured.score - 0.15, (faulty.score, cured.score)
    assert not cured.seen.findings and not re.search(cause, told(cured))
    said = told(faulty)
    assert re.search(cause, said), f"scores {faulty.score:.2f} and {cured.score:.2f}, {faulty.seen.verdict}: {said}"


def test_trainer_with_a_warm_up_is_sound():
    """The `Trainer` steps its scheduler, and the table of `watch` shows the rate rising and falling."""
    run = with_trainer(classifier(), topics(960), accuracy, max_steps=60, warmup_steps=6)
    assert run.score > 0.9
    assert not run.seen.findings


@pytest.mark.extended
def test_encoder_and_decoder_do_not_see_their_labels():
    """Every prediction depends on the whole source, which has little padding here. The decoder is causal."""
    sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 64}
    sizes = {f"{part}_{name}": size for part in ("encoder", "decoder") for name, size in sizes.items()}
    config = transformers.BartConfig(vocab_size=WORDS, d_model=32, pad_token_id=PAD, use_cache=False, **sizes)
    rows = [{"input_ids": a, "labels": [*answer(key), END]} for a, key in questions(2560) if len(a) > 5]

    def score(model):
        batch = collate(rows[:200])
        return (predictions(model, batch).argmax(-1) == batch["labels"]).float().mean().item()

    run = with_trainer(transformers.BartForConditionalGeneration(config), rows, score, max_steps=400)
    assert run.score > 0.9
    assert "model sees its labels" not in told(run)


@pytest.mark.extended
def test_end_token_that_also_pads():
    """The collator ignores every label that equals the padding, so the model never learns to stop."""
    tokenizers = pytest.importorskip("tokenizers")
    rows = [{"input_ids": [*question, *answer(key), END]} for question, key in questions(2560)]

    def train(faulty):
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"t{i}": i for i in range(WORDS)}, "t0"))
        special = {"eos_token": f"t{END}", "pad_token": f"t{END if faulty else PAD}"}
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special)
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        return with_trainer(language_model(), rows, right_answers, collator)

    assert_named(train, r"(?i)\beos|end token|end of|\bstop\b")


@pytest.mark.extended
def test_untrained_token_under_an_adapter():
    """The frozen output rows of eight reserved tokens are equal, so the one that ends the answers can never win."""
    peft = pytest.importorskip("peft")
    end = WORDS + 5
    rows = [chat(question, [*answer(key), end]) for question, key in questions(2560)]

    def train(faulty):
        model = language_model()
        model.resize_token_embeddings(WORDS + 8, mean_resizing=False)
        for layer in (model.get_input_embeddings(), model.lm_head):
            layer.weight.data[WORDS:] = layer.weight.data[:WORDS].mean(0)
        config = peft.LoraConfig(target_modules="all-linear", modules_to_save=None if faulty else ["lm_head"])
        score = functools.partial(right_answers, end=end)
        return with_trainer(peft.get_peft_model(model, config), rows, score, learning_rate=1e-2)

    assert_named(train, rf"lm_head|(token|label|class) {end}\b")


@pytest.mark.extended
def test_last_token_found_by_counting_under_left_padding():
    """The count of real tokens is the last position only if the padding is on the right."""

    class Pooled(nn.Module):
        def __init__(self, counts):
            super().__init__()
            self.body, self.head, self.counts = language_model().model, nn.Linear(32, 8), counts

        def forward(self, input_ids, attention_mask, labels):
            states = self.body(input_ids, attention_mask).last_hidden_state
            last = attention_mask.sum(1) - 1 if self.counts else attention_mask.cumsum(1).argmax(1)
            logits = self.head(states[torch.arange(len(states)), last])
            return transformers.modeling_outputs.SequenceClassifierOutput(F.cross_entropy(logits, labels), logits)

    def train(faulty):
        score, collator = (functools.partial(f, side="left") for f in (accuracy, collate))
        return with_trainer(Pooled(faulty), topics(2560), score, collator)

    assert_named(train, "padd|mask")


def test_targets_of_a_regression_cut_to_zero():
    """Scores below 1 went through an integer type. A loss near 0 on constant labels is no sign of learning."""

    def explained(model):
        batch = collate(topics(200, 1))
        targets = batch.pop("labels") / 8
        return 1 - (F.mse_loss(predictions(model, batch)[:, 0], targets) / targets.var()).item()

    def train(faulty):
        rows = [{"input_ids": a, "labels": float(key // 8 if faulty else key / 8)} for a, key in questions(2560)]
        return with_trainer(classifier(1), rows, explained)

    faulty, cured = train(True), train(False)
    assert faulty.score < 0 and cured.score > 0.9 and not cured.seen.findings
    assert (faulty.seen.verdict, faulty.diagnose().verdict) == ("constant labels", "constant labels")


def test_preference_loss_with_a_factor_of_zero():
    """With beta 0 the loss is log 2 and every gradient is exactly 0, in all 160 steps."""

    def pairs(rows):
        return collate([chat(question, answer(key, shift)) for shift in (3, 0) for question, key in rows])

    def margin(model, batch):
        logits = model(batch["input_ids"], batch["attention_mask"]).logits[:, :-1].transpose(1, 2)
        chosen, rejected = F.cross_entropy(logits, batch["labels"][:, 1:], reduction="none").sum(1).chunk(2)
        return rejected - chosen

    def train(beta):
        def loss(model, batch):
            with torch.no_grad():
                reference = margin(pretrained(), batch)
            return -F.logsigmoid(beta * (margin(model, batch) - reference)).mean()

        def preferred(model):
            return (margin(model, pairs(list(questions(200, 1)))) > 0).float().mean().item()

        return with_loop(
            language_model(), DataLoader(list(questions(1280)), 8, collate_fn=pairs), preferred, loss, 3e-3
        )

    faulty, cured = train(0.0), train(0.1)
    assert faulty.score < 0.1 and cured.score > 0.9 and not cured.seen.findings
    assert "gradient" in "".join(map(str, faulty.seen.findings)), str(faulty.seen)


def test_count_of_the_passes_that_accelerate_discards():
    """Accelerate skips `zero_grad` except in the last pass of a step. There it erases all seven passes before it."""

    def watched(faulty):
        accelerator, model = accelerate.Accelerator(gradient_accumulation_steps=8, cpu=True), language_model()
        rows = [chat(question, answer(key)) for question, key in questions(160)]
        given = model, torch.optim.AdamW(model.parameters(), 3e-3), DataLoader(rows, 2, collate_fn=collate)
        model, optimizer, loader = accelerator.prepare(*given)
        with fl.watch(log=None) as seen:
            for batch in loader:
                with accelerator.accumulate(model):
                    if faulty:
                        optimizer.zero_grad()
                    accelerator.backward(own_loss(model, batch))
                    optimizer.step()
                    if not faulty:
                        optimizer.zero_grad()
        return seen

    assert not watched(False).findings
    assert "7 of the 8" in str(watched(True).findings[0])


def test_zeroed_sparse_gradients_are_no_missing_zero_grad():
    table, rows = nn.Embedding(20, 3, sparse=True), torch.arange(20)
    optimizer = torch.optim.SparseAdam(table.parameters(), 0.1)
    with fl.watch(log=None) as seen:
        for _ in range(60):
            optimizer.zero_grad(set_to_none=False)
            F.cross_entropy(table(rows), rows % 3).backward()
            optimizer.step()
    assert not seen.findings


# ---- before the first step ---------------------------------------------------------------------------


def preflight(model, rows):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 2e-5)
    return fl.diagnose(own_loss, model, DataLoader(rows, 8, collate_fn=collate), optimizer)


def dialogs(count=64):
    return [chat(question, [*answer(key), END]) for question, key in questions(count)]


def test_a_sound_fine_tuning_is_ready():
    found = preflight(language_model(), dialogs())
    assert found.verdict == "ready" and not found.notes and "thorough=True" in str(found)
    assert preflight(classifier(), topics(64)).verdict == "ready"


def test_a_start_token_that_a_template_and_the_tokenizer_both_add():
    rows = [{"input_ids": [START, *row["input_ids"]], "labels": [-100, *row["labels"]]} for row in dialogs()]
    assert preflight(language_model(), rows).verdict == "start token doubled"


def test_a_mask_that_hides_the_first_word_of_the_answer():
    rows = [chat([*question, answer(key)[0]], [*answer(key)[1:], END]) for question, key in questions(64)]
    assert preflight(language_model(), rows).verdict == "labels masked wrongly"


def test_texts_without_an_end_token_get_a_note():
    found = preflight(language_model(), [chat(question, answer(key)) for question, key in questions(64)])
    assert not found.findings and [note.name for note in found.notes] == ["end token never a label"]


def test_a_decoder_that_is_not_causal_still_sees_its_labels():
    class Leaking(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = nn.Embedding(WORDS, 8)
            self.head = nn.Linear(8, WORDS)

        def forward(self, source, decoder_inputs):
            states = self.embedding(decoder_inputs)
            context = self.embedding(source).mean(1, keepdim=True) + states.mean(1, keepdim=True)
            return self.head(states + context)

    def loss(model, batch):
        source, target = batch
        return F.cross_entropy(model(source, target[:, :-1]).transpose(1, 2), target[:, 1:])

    batch = torch.randint(WORDS, (8, 8)), torch.randint(WORDS, (8, 9))
    assert [finding.name for finding in fl.diagnosis.inspect(loss, Leaking(), [batch])] == ["model sees its labels"]


# ---- other facts of the set-up -----------------------------------------------------------------------


def test_a_trainer_that_ends_inside_its_warm_up():
    run = with_trainer(classifier(), topics(320), accuracy, max_steps=20, warmup_steps=500)
    assert run.seen.verdict == "run ends inside its warm-up"


def test_two_views_in_one_call_do_not_ignore_the_inputs():
    class Towers(nn.Module):
        def __init__(self):
            super().__init__()
            self.first = nn.Linear(8, 8)
            self.second = nn.Linear(8, 8)

        def forward(self, first, second):
            return self.first(first) @ self.second(second).T

    def loss(model, batch):
        return F.cross_entropy(model(batch, batch.roll(1, 1)), torch.arange(len(batch)))

    run = with_loop(Towers(), torch.randn(70, 16, 8), lambda model: 1.0, loss, 0.03)
    assert run.seen.verdict == "nothing wrong" and not run.seen.notes


# ---- the weights at the start ------------------------------------------------------------------------


def test_a_state_whose_keys_all_have_a_prefix():
    state = {f"module.{key}": value for key, value in pretrained().state_dict().items()}
    model = transformers.LlamaForCausalLM(llama())
    with fl.watch(log=None) as seen:
        model.load_state_dict({"lm_head.weight": state["module.lm_head.weight"]}, strict=False)
        assert not seen.findings
        model.load_state_dict(state, strict=False)
    assert seen.verdict == "checkpoint not loaded"
    assert "'module.model.embed_tokens.weight'" in str(seen) and "test_torch_fine_tuning.py" in str(seen)


@pytest.mark.parametrize(("prefix", "verdict"), [("", "ready"), ("wrapper.", "checkpoint not loaded")])
def test_a_folder_of_which_no_key_is_loaded(prefix, verdict, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    pretrained().save_pretrained(tmp_path / "base")
    state = {prefix + key: value for key, value in pretrained().state_dict().items()}
    safetensors.save_file(state, tmp_path / "base" / "model.safetensors", {"format": "pt"})
    found = preflight(transformers.LlamaForCausalLM.from_pretrained(tmp_path / "base").train(), dialogs())
    assert found.verdict == verdict and not found.notes


def test_a_model_from_its_configuration_gets_a_note():
    found = preflight(transformers.LlamaForCausalLM(llama()), dialogs())
    assert found.verdict == "ready" and [note.name for note in found.notes] == ["checkpoint not loaded"]


@pytest.mark.parametrize(("task", "verdict"), [("SEQ_CLS", "ready"), (None, "untrained head frozen")])
def test_adapters_below_a_new_head(task, verdict):
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(classifier(), peft.LoraConfig(task_type=task))
    assert preflight(model, topics(64)).verdict == verdict


def test_adapters_whose_two_factors_are_zero():
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(classifier(), peft.LoraConfig(task_type="SEQ_CLS"))
    for name, parameter in model.named_parameters():
        if "lora_A" in name:
            parameter.data.zero_()
    assert preflight(model, topics(64)).verdict == "no gradient"
    (finding,) = with_trainer(model, topics(320), accuracy, max_steps=10).seen.findings
    assert "4 of the 5 trainable matrices" in finding.sentence and "exactly 0" in finding.sentence


def test_new_input_tokens_with_one_frozen_embedding():
    model = classifier()
    embedding = model.get_input_embeddings().requires_grad_(False)
    embedding.weight[KEYS + 1] = embedding.weight[KEYS]
    (finding,) = preflight(model, topics(64)).findings
    assert finding.name == "token cannot be learned" and f"{KEYS + 1} and {KEYS}" in finding.sentence


# ---- masks and labels --------------------------------------------------------------------------------


def preflight_of_batches(model, rows, change, side="right"):
    batches = [change(batch) for batch in DataLoader(rows, 8, collate_fn=functools.partial(collate, side=side))]
    return fl.diagnose(own_loss, model, batches, torch.optim.AdamW(model.parameters(), 2e-5))


def bert_config(**options):
    return transformers.BertConfig(vocab_size=WORDS, pad_token_id=PAD, initializer_range=0.5, **SIZES, **options)


def test_a_prompt_that_is_hidden_by_the_attention_mask():
    def hide_prompt(batch):
        return {**batch, "attention_mask": (batch["labels"] >= 0).long()}

    found = preflight_of_batches(language_model(), dialogs(), hide_prompt)
    assert "attention mask hides text" in [finding.name for finding in found.findings]


def test_a_forgotten_attention_mask():
    def drop_mask(batch):
        return {"input_ids": batch["input_ids"], "labels": batch["labels"]}

    model = transformers.BertForSequenceClassification(bert_config(num_labels=8))
    assert preflight_of_batches(model, topics(64), dict).verdict == "ready"
    assert preflight_of_batches(model, topics(64), drop_mask).verdict == "predictions depend on the padding"


def test_absolute_positions_need_the_padding_on_the_right():
    model = transformers.BertForSequenceClassification(bert_config(num_labels=8))
    (finding,) = preflight_of_batches(model, topics(64), dict, "left").findings
    assert finding.sentence.endswith("with the padding on the right it does not")


def test_a_masked_language_model_without_masks():
    rows = [chat([], question) for question, _ in questions(64)]
    assert preflight(transformers.BertForMaskedLM(bert_config()), rows).verdict == "labels shifted wrongly"


def test_answers_that_truncation_has_mostly_removed():
    rows = [row if i % 4 == 0 else chat(row["input_ids"][:3], []) for i, row in enumerate(dialogs())]
    assert preflight(language_model(), rows).verdict == "all labels ignored"


def test_labels_that_begin_with_the_start_token_of_the_decoder():
    sizes = {"d_model": 32, "d_kv": 16, "d_ff": 64, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(vocab_size=WORDS, eos_token_id=END, decoder_start_token_id=START, **sizes)
    rows = [{"input_ids": question, "labels": [START, *answer(key), END]} for question, key in questions(64)]
    assert preflight(transformers.T5ForConditionalGeneration(config), rows).verdict == "start token doubled"


def test_images_that_are_rescaled_twice():
    model = transformers.ViTForImageClassification(transformers.ViTConfig(image_size=8, patch_size=4, **SIZES))
    images = torch.rand(8, 8, 3, 8, 8)
    for scale, verdict in ((1, "ready"), (1 / 255, "identical inputs")):
        batches = [{"pixel_values": 2 * scale * some - 1, "labels": torch.arange(8) % 2} for some in images]
        assert fl.diagnose(own_loss, model, batches, torch.optim.AdamW(model.parameters())).verdict == verdict


# ---- the targets one by one --------------------------------------------------------------------------


@pytest.mark.extended
def test_a_label_whose_logit_is_held_down_stays_unlearned():
    """The mean loss falls far below that of guessing, but one class of eight is never predicted."""

    def train(faulty):
        def loss(model, batch):
            logits = model(batch["input_ids"], batch["attention_mask"]).logits
            if faulty:
                logits = torch.cat([logits[:, :7], logits[:, :7].detach().amax(1, keepdim=True) - 3], dim=1)
            return F.cross_entropy(logits, batch["labels"])

        return with_loop(classifier(), DataLoader(topics(1920), 16, collate_fn=collate), accuracy, loss, 5e-3)

    faulty = train(True)
    for result in (faulty.seen, faulty.diagnose(steps=5)):
        assert result.verdict == "label stays unlearned" and "class 7 is the label" in str(result)
    assert train(False).seen.verdict == "nothing wrong"


def test_a_position_that_stays_unlearned_forbids_the_all_clear():
    """The first of eight positions has a frozen table that prefers the wrong class; the others are learned."""

    class Tables(nn.Module):
        def __init__(self):
            super().__init__()
            self.table = nn.Embedding(4, 4)

        def forward(self, tokens):
            first = 2 * F.one_hot(tokens[:, :1], 4).float()
            return torch.cat([first, self.table(tokens[:, 1:])], dim=1)

    def loss(model, tokens):
        return F.cross_entropy(model(tokens).transpose(1, 2), (tokens + 1) % 4)

    run = with_loop(Tables(), torch.randint(4, (60, 16, 8)), lambda model: 1.0, loss, 0.3)
    assert run.seen.verdict == "inconclusive"
    assert "label number 1 of a sequence is never predicted" in str(run.seen)


def test_a_class_that_is_never_a_label_gets_a_note():
    rows = [{**row, "labels": row["labels"] + 1} for row in topics(960)]
    run = with_loop(classifier(9), DataLoader(rows, 16, collate_fn=collate), accuracy, own_loss, 5e-3)
    assert not run.seen.findings and "the first of them class 0" in str(run.seen)


def test_pixels_of_which_only_one_class_is_counted():
    def loss(model, images):
        labels = torch.where(images[:, 0] > 0, 1, 255)
        return F.cross_entropy(model(images), labels, ignore_index=255)

    run = with_loop(nn.Conv2d(1, 2, 1), torch.randn(40, 8, 1, 4, 4), lambda model: 1.0, loss, 0.1)
    assert run.seen.verdict != "nothing wrong" and "labels that the loss counts are the class 1" in str(run.seen)


def test_a_frequent_tag_at_the_ends_of_full_rows_is_no_padding():
    rows = [{"input_ids": (4 + torch.randint(30, (10,))).tolist(), "labels": [1] + [0] * 9} for _ in range(32)]
    assert preflight(transformers.BertForTokenClassification(bert_config(num_labels=2)), rows).verdict == "ready"


def test_a_reference_model_that_is_the_trained_one():
    def loss(model, batch):
        with torch.no_grad():
            reference = own_loss(model, batch)
        return -F.logsigmoid(reference - own_loss(model, batch))

    run = with_loop(language_model(), DataLoader(dialogs(160), 4, collate_fn=collate), lambda model: 1.0, loss, 1e-3)
    assert "constant loss" in [finding.name for finding in run.seen.findings]
