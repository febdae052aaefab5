"""`diagnose` before, and `watch` during, each sound fine-tuning of `tests/diagnosis/recipes.py`.

    python -m benchmarks.diagnosis.sound_fine_tunings

Each recipe runs with warm-up, accumulation, gradient checkpointing and bfloat16 on and off: 16 runs.
"""

from __future__ import annotations

from types import SimpleNamespace

import torch

from benchmarks.by_version import load_generator
from benchmarks.recording import record

recipes = SimpleNamespace(**load_generator("diagnosis/recipes.py"))


def count_outcomes(recipe) -> dict[str, int]:
    counts = {"runs": 0, "ready": 0, "with a finding": 0, "with a check left out": 0}
    for options in recipes.ALL_OPTIONS:
        preflight, seen, _ = recipes.check_and_train(recipe, options)
        findings = [*preflight.findings, *seen.findings]
        if findings:
            print(recipe.__name__, options, *findings, sep="\n", flush=True)
        counts["runs"] += 1
        counts["ready"] += preflight.verdict == "ready"
        counts["with a finding"] += bool(findings)
        counts["with a check left out"] += "left out" in dict(seen.table())
    return counts


def main() -> None:
    torch.set_num_threads(1)
    rows = {recipe.__name__.replace("_", " "): count_outcomes(recipe) for recipe in recipes.RECIPES}
    totals = {name: sum(row[name] for row in rows.values()) for name in next(iter(rows.values()))}
    print(totals)
    record("sound fine-tunings", {"all recipes": totals})
    record("recipe", rows)


if __name__ == "__main__":
    main()
