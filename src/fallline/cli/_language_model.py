"""A text model of Transformers for `fallline prune`: load it with all its weights, measure it, and save it."""

from __future__ import annotations

import enum
import importlib
import json
import math
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError, join_first_names, summarize_error, warn_user
from ..core.models.tensors import Module, Tensor, import_torch
from ..networks._pruning.wrappers import merge_adapters

_EXPECTED_MODEL = "a text model with its tokenizer, in a folder or on the Hugging Face hub"
_INSTALL_COMMAND = 'pip install "fallline[torch]"'
_TASKS_WITHOUT_NEW_HEAD = (None, "CAUSAL_LM", "SEQ_2_SEQ_LM", "FEATURE_EXTRACTION")  # of an adapter
_SENTENCE_FILES = ("modules.json", "config_sentence_transformers.json", "sentence_bert_config.json")
_LOGIT_ERROR_IN_EPSILONS = 16  # machine epsilons by which two computations of the same logits may differ


class TextModelKind(enum.Enum):
    """How a model reads text."""

    CAUSAL = "predicts each next token of running text"
    ENCODER = "reads each example as a whole, as classifiers and embedding models do"
    ENCODER_DECODER = "writes an answer to each example"


class TextModel(NamedTuple):
    """A model with its tokenizer. `extra_files` are files and folders that Sentence Transformers keeps beside them."""

    model: Module
    tokenizer: Module
    kind: TextModelKind
    extra_files: Sequence[Path]


def load_text_model(name: str, device: str) -> TextModel:
    """Load the Transformers model `name`, from a folder or the hub, onto a `device`, together with its tokenizer.

    A PEFT adapter is merged into its base model. Code that comes with the model is never run. Any failure is raised as
    an `InputError` that names the command-line argument at fault, such as `MODEL` or `--device`.
    """
    try:
        torch = import_torch()
        transformers = importlib.import_module("transformers")
    except ImportError as error:
        raise InputError("prune", got="no PyTorch or Transformers", expected=f"both: {_INSTALL_COMMAND}") from error
    try:
        # Try the device before the slow loading.
        torch.zeros(1, device=device).item()
    except (RuntimeError, AssertionError, ImportError) as error:
        raise InputError(
            "--device", got=device, expected=f"a device of this machine ({summarize_error(error)})"
        ) from error

    transformers.logging.set_verbosity_error()
    try:
        has_adapter = transformers.utils.find_adapter_config_file(name) is not None
        model = _load_with_adapter(transformers, name) if has_adapter else _load_checkpoint(transformers, name)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)

        # A Sentence Transformers model has further files, such as its pooling settings, which are saved with it.
        sentence_files = _find_sentence_files(transformers, name)
    except InputError:
        raise
    except Exception as error:  # the hub, safetensors and tokenizers have errors of their own
        if "trust_remote_code" in str(error):
            raise InputError(
                "MODEL", got=f"{name}, which needs its own code", expected="an architecture of Transformers"
            ) from error
        raise InputError(
            "MODEL", got=f"{name}, which fails to load with {summarize_error(error)}", expected=_EXPECTED_MODEL
        ) from error

    # Without a tokenizer's files, Transformers may return an empty tokenizer instead of failing.
    if not tokenizer("a text", add_special_tokens=False).input_ids:
        raise InputError("MODEL", got=f"{name}, which has no tokenizer", expected=_EXPECTED_MODEL)

    kind = _find_kind(model)
    return TextModel(model.to(device), tokenizer, kind, extra_files=sentence_files)


def _load_checkpoint(transformers: ModuleType, name: str) -> Module:
    """Load the model `name`, which has no adapters, as the class that its configuration names.

    If the configuration names no known class, the model is loaded as a causal language model.

    **Raises:** `InputError` for a model that is quantized, reads no text, or does not match its checkpoint.
    """
    config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
    if getattr(config, "quantization_config", None):
        raise InputError(
            "MODEL", got=f"{name}, which is quantized", expected="the original model: quantize it after pruning"
        )

    class_name = config.architectures[0] if config.architectures else ""
    named_class = getattr(transformers, class_name, None)
    has_named_class = isinstance(named_class, type) and issubclass(named_class, transformers.PreTrainedModel)
    loader = named_class if named_class and has_named_class else transformers.AutoModelForCausalLM
    model, loading_info = loader.from_pretrained(name, trust_remote_code=False, output_loading_info=True)
    if model.main_input_name != "input_ids":
        got = f"{name}, a {type(model).__name__}, which reads {model.main_input_name} and not text"
        raise InputError("MODEL", got, expected=f"{_EXPECTED_MODEL}; `fl.networks.prune` takes others")

    _check_loaded_weights(name, type(model).__name__, loading_info, is_class_guessed=not has_named_class)
    return model


def _check_loaded_weights(
    name: str, class_name: str, loading_info: Mapping[str, Sequence[str]], *, is_class_guessed: bool
) -> None:
    """Raise an `InputError` if the checkpoint `name` does not match the model's class, and warn of unused weights.

    `loading_info` is the report of Transformers on the missing and the unexpected weights.
    """
    # Missing weights would be initialized at random. Only BERT's pooler may be missing, since embedding models do not
    # use it and are often stored without it.
    missing = sorted(key for key in loading_info["missing_keys"] if not key.startswith("pooler."))
    unused = sorted(loading_info["unexpected_keys"])

    # If the class was only guessed, unused weights show that the guess was wrong.
    if missing or (unused and is_class_guessed):
        mismatch = f"lacks {join_first_names(missing, 2)}" if missing else f"also has {join_first_names(unused, 2)}"
        got = f"{name}, whose checkpoint is not that of a {class_name}: it {mismatch}"
        raise InputError("MODEL", got, expected="the class of its weights under `architectures` in config.json")
    if unused:
        warn_user(f"{class_name} has no use for {join_first_names(unused, 2)} of the checkpoint, which are not saved")


def _load_with_adapter(transformers: ModuleType, name: str) -> Module:
    """Load the base model of an adapter, and merge the adapter into it."""
    try:
        peft = importlib.import_module("peft")
    except ImportError as error:
        raise InputError("MODEL", got=f"{name}, an adapter, without PEFT", expected=_INSTALL_COMMAND) from error
    config = peft.PeftConfig.from_pretrained(name)
    if config.is_prompt_learning or config.task_type not in _TASKS_WITHOUT_NEW_HEAD:
        got = f"{name}, an adapter with a prompt or a head of its own"
        raise InputError("MODEL", got, expected="a whole model: save the result of PEFT's `merge_and_unload()`")
    base = _load_checkpoint(transformers, config.base_model_name_or_path)
    return merge_adapters(peft.PeftModel.from_pretrained(base, name)).eval()


def _find_sentence_files(transformers: ModuleType, name: str) -> list[Path]:
    """Return the paths of the extra files and folders of a Sentence Transformers model; none for any other model.

    These are its settings and its further modules, such as the pooling. Those of a model on the hub are downloaded.
    """
    try:
        # The first of these files, modules.json, lists the modules with their folders.
        modules_file = Path(transformers.utils.cached_file(name, _SENTENCE_FILES[0]))
    except OSError, TypeError:  # there is no such file
        return []
    folders = [module["path"] for module in json.loads(modules_file.read_text("utf-8")) if module["path"]]

    # The folders will be copied with the pruned model, so they must not lead out of the model's own folder.
    if any(Path(folder).name != folder or folder == ".." for folder in folders):
        raise InputError(
            "MODEL", got=f"{name}, whose modules.json has the paths {folders}", expected="names of its own subfolders"
        )

    if not Path(name).is_dir():
        patterns = [*_SENTENCE_FILES, *(f"{folder}/*" for folder in folders)]
        importlib.import_module("huggingface_hub").snapshot_download(name, allow_patterns=patterns)
    paths = (modules_file.parent / entry for entry in (*_SENTENCE_FILES, *folders))
    return [path for path in paths if path.exists()]


def _find_kind(model: Module) -> TextModelKind:
    """Classify a text model as an encoder, an encoder-decoder, or a causal language model.

    A model is causal if its prediction at a token does not depend on later tokens. For example, BERT is not causal.
    """
    if not model.can_generate():
        return TextModelKind.ENCODER
    if model.config.is_encoder_decoder:
        return TextModelKind.ENCODER_DECODER

    # Compare the logits at the first position, for two sequences of token ids that differ only at the second position.
    torch = import_torch()
    with torch.no_grad():
        logits = model(torch.tensor([[3, 4]])).logits[0, 0]
        other_logits = model(torch.tensor([[3, 5]])).logits[0, 0]
    rounding_error = _LOGIT_ERROR_IN_EPSILONS * torch.finfo(model.dtype).eps * logits.norm()
    is_causal = (logits - other_logits).norm() <= rounding_error
    return TextModelKind.CAUSAL if is_causal else TextModelKind.ENCODER


def save_text_model(text_model: TextModel, pruned: Module, folder: Path) -> None:
    """Write a pruned model into a folder, with the tokenizer and the further files of its `text_model`."""
    pruned.save_pretrained(folder)
    text_model.tokenizer.save_pretrained(folder)
    for path in text_model.extra_files:
        if path.is_dir():
            shutil.copytree(path, folder / path.name)
        else:
            shutil.copyfile(path, folder / path.name)


def measure_models(
    models: Sequence[Module], batches: Sequence[Mapping[str, Tensor]], kind: TextModelKind
) -> list[dict[str, float]]:
    """Measure the speed of each model on the `batches`, and for causal language models also the perplexity.

    The models take turns on each batch, so that other load on the machine affects all models alike.

    Return a dictionary for each model, with the "tokens per second" of its fastest batch and any "perplexity".
    """
    torch = import_torch()
    is_causal = kind is TextModelKind.CAUSAL
    loss_sums = np.zeros(len(models))
    best_speeds = np.zeros(len(models))
    for batch in batches:
        tokens = batch["input_ids"]
        for i, model in enumerate(models):
            output, seconds = _time_forward_pass(model, batch)
            best_speeds[i] = max(best_speeds[i], tokens.numel() / seconds)
            if is_causal:
                # The output at each position has the logits of the next token.
                loss = torch.nn.functional.cross_entropy(output[:, :-1].flatten(0, 1).float(), tokens[:, 1:].flatten())
                loss_sums[i] += len(tokens) * loss.item()

    speeds: list[dict[str, float]] = [{"tokens per second": math.ceil(speed)} for speed in best_speeds]
    if not is_causal:
        return speeds
    row_count = sum(len(batch["input_ids"]) for batch in batches)
    perplexities = torch.tensor(loss_sums / row_count).exp().tolist()  # PyTorch overflows to infinity without a warning
    return [{"perplexity": perplexity, **speed} for perplexity, speed in zip(perplexities, speeds, strict=True)]


def _time_forward_pass(model: Module, batch: Mapping[str, Tensor]) -> tuple[Tensor, float]:
    """Run a model on a batch, and return the model's first output and the seconds that this took."""
    torch = import_torch()
    start = time.perf_counter()
    with torch.no_grad():
        output = model(**batch)[0]
    output.flatten()[0].item()  # reading an entry waits for an accelerator to finish
    return output, time.perf_counter() - start
