"""The report of `diagnose`: a page with the verdict, the trials and the curvature of each layer."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from ..core.records import environment, write_json
from ..diagnosis.diagnose import Diagnosis
from ..diagnosis.rules import Finding
from .figures import INK, new_figure, to_svg
from .folder import check_folder
from .page import Section, write_page

__all__ = ["write_diagnosis"]


def write_diagnosis(folder: str | Path, found: Diagnosis) -> None:
    """Write a diagnosis into a new or empty folder: `index.html`, its figures, and all numbers as `diagnosis.json`.

    **Raises:** `InputError` for a folder with files in it.
    """
    folder = Path(folder)
    check_folder(folder, "folder")
    write_json(folder / "diagnosis.json", {**found.as_dict(), **environment()})
    sections = [
        Section(
            finding.name.capitalize(),
            text=f"{finding.sentence}. What to try: {finding.advice}.",
            table=_decided(finding),
        )
        for finding in found.findings
    ]
    if found.suspicions:
        sections.append(Section("Unconfirmed", table=[(sign.name, sign.sentence) for sign in found.suspicions]))
    if found.trials:
        caption = (
            f"The loss after {found.steps} more steps, on batches that these steps did not see; bars: standard errors. "
            "What is missing has diverged."
        )
        sections.append(Section("What would help", figures=[(_draw_trials(found), caption)]))
    if any(layer.trace for layer in found.layers):
        caption = "The trace of each layer's block of the Hessian: where the curvature is."
        ends = [(layer.name, f"from {layer.smallest} to {layer.largest}") for layer in found.layers if layer.largest]
        sections.append(Section("Curvature by layer", table=ends, figures=[(_draw_layers(found), caption)]))
    sections.append(Section("All numbers", table=found.table()))
    versions = environment()
    packages = ", ".join(f"{name} {version}" for name, version in versions["versions"].items())
    lead = f"{found.verdict.capitalize()}. Measured in {found.seconds:.0f} s."
    footer = f"{packages}; {versions['device']}"
    write_page(
        folder / "index.html", title="What holds back the training?", lead=lead, sections=sections, footer=footer
    )


def _decided(finding: Finding) -> list[tuple[str, str]]:
    return [("what decided", f"{finding.value:.3g}"), ("threshold", f"{finding.threshold:g}: {finding.source}")]


def _draw_trials(found: Diagnosis) -> str:
    names = [name for name, trial in found.trials.items() if np.isfinite(trial.loss.value)]
    losses = np.array([found.trials[name].loss for name in names])
    figure = new_figure(6.4, 0.42 * len(names) + 0.8)
    axis = figure.subplots()
    places = np.arange(len(names))[::-1]
    colors = [INK[0] if name in ("now", "as it is") else INK[1] for name in names]
    for place, (loss, error), color in zip(places, losses, colors, strict=True):
        axis.errorbar(loss, place, xerr=error, fmt="o", color=color, markersize=6, elinewidth=1.5)
    if "as it is" in names:
        axis.axvline(losses[names.index("as it is"), 0], color=INK[0], linewidth=0.8, linestyle=":")
    axis.set_yticks(places, names)
    if losses[:, 0].min() > 0 and losses[:, 0].max() > 5 * losses[:, 0].min():
        axis.set_xscale("log")
    axis.set_xlabel("loss")
    axis.grid(axis="x", color="#e3e3e3", linewidth=0.6)
    axis.spines[["top", "right", "left"]].set_visible(False)
    axis.tick_params(axis="y", length=0)
    return to_svg(figure)


def _draw_layers(found: Diagnosis) -> str:
    layers = [(layer.name, layer.trace) for layer in found.layers if layer.trace]
    figure = new_figure(6.4, 0.28 * len(layers) + 0.8)
    axis = figure.subplots()
    places = np.arange(len(layers))[::-1]
    values, errors = np.array([trace for _, trace in layers]).T
    axis.barh(places, values, xerr=errors, color=INK[0], height=0.6, error_kw={"elinewidth": 1, "ecolor": "#555"})
    axis.set_yticks(places, [name for name, _ in layers])
    axis.set_xlabel("trace")
    axis.grid(axis="x", color="#e3e3e3", linewidth=0.6)
    axis.spines[["top", "right", "left"]].set_visible(False)
    axis.tick_params(axis="y", length=0)
    return to_svg(figure)
