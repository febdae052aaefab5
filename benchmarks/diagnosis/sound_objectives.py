"""`watch` during, and `diagnose` after, sound training runs without ordinary labels.

    python -m benchmarks.diagnosis.sound_objectives

These are the plain loops of `tests/diagnosis/objectives.py`, and the trainers of TRL on a tiny random Llama.
"""

from __future__ import annotations

import itertools
import tempfile
from types import SimpleNamespace

import datasets
import huggingface_hub.constants
import torch
import transformers
import trl

import fallline as fl
import fallline.compat.torch as ft
from benchmarks.by_version import load_generator
from benchmarks.recording import record
from benchmarks.timing import versioned

objectives = SimpleNamespace(**load_generator("diagnosis/objectives.py"))
recipes = SimpleNamespace(**load_generator("diagnosis/recipes.py"))

SEED = 1  # the tests use 0
STEPS = 64
TRIAL_STEPS = 10
BATCHES = 12
SETTINGS = {
    "learning_rate": 3e-3,
    "lr_scheduler_type": "constant",
    "max_steps": STEPS,
    "logging_steps": STEPS // 8,
    "activation_checkpointing": False,
    "bf16": False,
    "use_cpu": True,
    "report_to": "none",
    "save_strategy": "no",
    "disable_tqdm": True,
}


def language_model(**options):
    return transformers.LlamaForCausalLM(recipes.llama(**options))


def preferences() -> datasets.Dataset:
    rows = [
        {"prompt": f"{question} says", "chosen": f" {recipes.answer(key)} ", "rejected": f" filler{key} filler0 "}
        for question, key in recipes.draw_questions()
    ]
    return datasets.Dataset.from_list(rows)


def count_answers(completions: list[str], **_) -> list[float]:
    return [float(text.count("answer")) for text in completions]


def dpo(folder: str, **shared):
    model, reference = language_model(), language_model()
    reference.load_state_dict(model.state_dict())
    return trl.DPOTrainer(model, reference, trl.DPOConfig(folder, **SETTINGS), train_dataset=preferences(), **shared)


def reward(folder: str, **shared):
    model = transformers.LlamaForSequenceClassification(recipes.llama(num_labels=1))
    return trl.RewardTrainer(model, trl.RewardConfig(folder, **SETTINGS), train_dataset=preferences(), **shared)


def grpo(folder: str, **shared):
    config = trl.GRPOConfig(folder, max_completion_length=3, num_generations=4, **SETTINGS)
    return trl.GRPOTrainer(language_model(), count_answers, config, preferences().select_columns("prompt"), **shared)


# Each trainer comes with the logged metric that shows whether it has learned.
TRAINERS = {dpo: "rewards/margins", reward: "margin", grpo: "reward"}


def examine_trainer(build) -> tuple[str, dict[str, str]]:
    """Train under `watch`, and diagnose on batches as the trainer prepares them, with any sampled completions."""
    transformers.set_seed(0)
    callback = ft.WatchCallback(log=None)
    with tempfile.TemporaryDirectory() as folder:
        trainer = build(folder, processing_class=recipes.make_tokenizer("<s> $A"), callbacks=[callback])
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
        model = trainer.model.train()
        batches = list(map(trainer._prepare_inputs, itertools.islice(trainer.get_train_dataloader(), BATCHES)))
        diagnosis = fl.diagnose(
            trainer.compute_loss, model, batches, trainer.optimizer, steps=TRIAL_STEPS, max_grad_norm=1.0
        )
    print(callback.seen, diagnosis, sep="\n", flush=True)

    metric = TRAINERS[build]
    values = [row[metric] for row in trainer.state.log_history if metric in row]
    progress = f"{metric} from {values[0]:.2g} to {values[-1]:.2g}"
    return type(trainer).__name__, {"progress": progress, "watch": callback.seen.verdict, "diagnose": diagnosis.verdict}


def count_verdicts(results) -> dict[str, int]:
    counts = {name: sum(result.verdict == name for result in results) for name in ("nothing wrong", "inconclusive")}
    return {"runs": len(results), **counts, "with a finding": sum(bool(result.findings) for result in results)}


def main() -> None:
    torch.set_num_threads(1)
    huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY = True  # each trainer would report its use
    datasets.disable_progress_bars()
    results = []
    for objective in objectives.OBJECTIVES:
        seen, diagnosis = objectives.watch_and_diagnose(objective, SEED)
        print(objective.__name__, *seen.findings, *diagnosis.findings, flush=True)
        results.append((seen, diagnosis))
    watched, diagnosed = zip(*results, strict=True)
    record("plain loops", {"watch": count_verdicts(watched), "diagnose": count_verdicts(diagnosed)})
    record(versioned("trl"), dict(map(examine_trainer, TRAINERS)))


if __name__ == "__main__":
    main()
