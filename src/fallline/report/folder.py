"""Report folders: the files of a run or a certificate, and a page made from them.

| file | content |
|---|---|
| `index.html` | the page, made from the files below |
| `run.json`, `certificate.json` | the settings, the status and the oracle calls; the verdict with its evidence |
| `start.npz`, `point.npz` | where the run started and ended |
| `direction.npz`, `escape.npz` | at a strict saddle: a direction that leaves it, and a lower point there |
| `history.csv` | every record |
| `*.svg` | the figures |
| others | the answer in the user's terms, which `run.json` lists as `outputs` |
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..certification.certify import escape
from ..core.errors import InputError
from ..core.results.calls import DEFAULT_ORACLE_COSTS
from ..core.results.certificate import Certificate, Verdict
from ..core.results.records import environment, matches_schema, write_json
from ..core.results.solution import Solution
from . import figures
from ._staging import writes_atomically
from .page import Section, input_files_section, write_page
from .points import save_point

__all__ = ["check_report_folder", "read_run", "summarize_solution", "write_certificate", "write_run"]

_CERTIFICATE_FILES = ("certificate.json", "direction.npz", "escape.npz", "direction.svg")
_NUMBER_TYPES = (int, float)
_RUN_FIELD_TYPES = {
    "command": str,
    "problem": {"name": str, "options": dict, "description": (str, None), "answer": (str, None)},
    "solver": {"name": str, "options": dict},
    "status": {"name": str, "by": (str, None), "step": int, "advice": (str, None)},
    "precision": (32, 64),
    "measure": dict,
    "calls": dict,
    "cost": _NUMBER_TYPES,
    "seconds": _NUMBER_TYPES,
    "compile_seconds": _NUMBER_TYPES,
    "versions": dict,
    "device": str,
}


def check_report_folder(folder: Path, argument: str = "--out", *, checkpoint: Path | None = None) -> None:
    """Make sure that a report can be written to `folder` without overwriting another run. Create a missing folder.

    The folder must be new or empty. If a run is resumed from `checkpoint`, the folder may also hold the earlier report
    of that run.

    **Raises:** `InputError`, which names `argument`, for any other folder, and for a folder that cannot be created.
    """
    is_empty = folder.is_dir() and not any(folder.iterdir())
    if is_empty:
        return
    if checkpoint is not None:
        holds_resumed_run = _checkpoint_of_report(folder) == str(checkpoint) or _is_unfinished_run(folder)
        if holds_resumed_run:
            return
    if folder.exists():
        raise InputError(argument, got=folder, expected="a new or an empty folder")
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise InputError(argument, got=folder, expected=f"a folder that can be created ({error.strerror})") from None


def _is_unfinished_run(folder: Path) -> bool:
    """Whether a folder has the first file of a run's report but not the last, as when release 0.4.0 was killed."""
    return (folder / "start.npz").is_file() and not (folder / "run.json").exists()


def _checkpoint_of_report(folder: Path) -> object:
    """The checkpoint folder of the run whose report is in this folder."""
    try:
        return read_run(folder).get("checkpoint")
    except InputError:
        return None


def summarize_solution(solution: Solution, oracle_costs: Mapping[str, float] = DEFAULT_ORACLE_COSTS) -> dict[str, Any]:
    """How a run ended, as plain values; `oracle_costs` are those of the problem."""
    status = solution.status
    return {
        "status": {"name": status.name, "by": status.met, "step": int(status.step), "advice": status.advice},
        **{name: float(scalar) for name, scalar in solution.measures.items()},
        "calls": solution.calls.as_dict(),
        "cost": float(solution.calls.cost(oracle_costs)),
        "seconds": solution.seconds,
        "compile_seconds": solution.compile_seconds,
    }


@writes_atomically
def write_run(
    folder: Path,
    solution: Solution,
    start: PyTree,
    record: Mapping[str, Any],
    pictures: Mapping[str, Any] = MappingProxyType({}),
    oracle_costs: Mapping[str, float] = DEFAULT_ORACLE_COSTS,
) -> None:
    """Write the report of a run into an empty folder, or over its own report from before it was resumed.

    `start` is the initial point, and `record` the JSON record of the settings (`problem`, `solver`, `command`, …).
    `pictures` maps titles to images that the problem has drawn of the run. `oracle_costs` has the cost of each kind of
    oracle call, in gradients.
    """
    # A certificate from before the run was resumed describes an outdated point.
    for name in _CERTIFICATE_FILES:
        (folder / name).unlink(missing_ok=True)

    save_point(folder / "start.npz", start)
    save_point(folder / "point.npz", solution.x)
    _write_history(folder / "history.csv", solution.history)

    if len(solution.history["step"]) > 1:
        figure = figures.draw_history(solution.history, record["problem"].get("lower_bound"))
        (folder / "history.svg").write_text(figure, encoding="utf-8")
    if pictures:
        (folder / "pictures.svg").write_text(figures.draw_views(pictures), encoding="utf-8")

    write_json(folder / "run.json", {**record, **summarize_solution(solution, oracle_costs), **environment()})
    _write_folder_page(folder)


def _write_history(path: Path, history: Mapping[str, ArrayLike]) -> None:
    """Write a run's records as CSV, with the step in the first column."""
    names = ["step", *(name for name in history if name != "step")]
    columns = [np.asarray(history[name]).tolist() for name in names]
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(names)
        writer.writerows(zip(*columns, strict=True))


@writes_atomically
def write_certificate(folder: Path, certificate: Certificate, record: Mapping[str, Any], pictures: Mapping) -> None:
    """Write a certificate beside a run, or alone; `pictures` are images of its direction by title."""
    if certificate.verdict is Verdict.STRICT_SADDLE:
        save_point(folder / "direction.npz", certificate.direction)
        save_point(folder / "escape.npz", escape(certificate))
    if pictures:
        (folder / "direction.svg").write_text(figures.draw_images(pictures), encoding="utf-8")
    write_json(folder / "certificate.json", {**record, **certificate.evidence(), "text": str(certificate)})
    _write_folder_page(folder)


def read_run(folder: Path) -> dict[str, Any]:
    """Read the record `run.json` from a report folder.

    **Raises:** `InputError` where the file is missing, cannot be read, or is not the record of a run.
    """
    try:
        run = json.loads((folder / "run.json").read_text(encoding="utf-8"))
        if matches_schema(run, _RUN_FIELD_TYPES):
            return run
        reason = "its run.json is no run's"
    except OSError as error:
        reason = error.strerror
    except (ValueError, RecursionError) as error:
        reason = error
    expected = f"a folder with the run.json that `fallline solve --out` wrote ({reason})"
    raise InputError("PROBLEM", got=folder, expected=expected)


def _write_folder_page(folder: Path) -> None:
    """Write `index.html` from the files of a run, of a certificate, or of both, that are in the folder."""
    # A missing file gives an empty record. The title, settings and versions come from the run if there is one.
    run = _read_json(folder / "run.json")
    certificate = _read_json(folder / "certificate.json")
    main_record = run or certificate

    sections = _result_sections(folder, run, certificate)

    sections += input_files_section(certificate or run)
    sections.append(_settings_section(main_record))
    sections.append(_files_section(folder, run.get("outputs")))
    commands = [record["command"] for record in (run, certificate) if record]
    sections.append(Section("To repeat it", code="\n\n".join(commands)))

    title = main_record["problem"]["name"]
    if run:
        title += f" by {run['solver']['name']}"
    versions = ", ".join(f"{name} {version}" for name, version in main_record["versions"].items())
    write_page(
        folder / "index.html",
        title=title,
        lead=_lead_sentences(run, certificate),
        sections=[section for section in sections if section.text or section.table or section.figures or section.code],
        footer=f"{versions}; {main_record['device']}",
    )


def _lead_sentences(run: Mapping[str, Any], certificate: Mapping[str, Any]) -> str:
    """Say how the run has ended and what the verdict is. Either record may be empty."""
    sentences = []
    if run:
        status = run["status"]
        rule = f" by {status['by']}" if status["by"] else ""
        sentences.append(f"{status['name'].capitalize()}{rule} at step {status['step']}.")
    if certificate:
        sentences.append(f"{certificate['verdict'].capitalize()}: {certificate['reason']}.")
    return " ".join(sentences)


def _result_sections(folder: Path, run: Mapping[str, Any], certificate: Mapping[str, Any]) -> list[Section]:
    """Build the page's sections on the results, with the figures that are saved in `folder`.

    `run` and `certificate` are the contents of `run.json` and `certificate.json`, or empty if the file is missing.
    """
    sections = []
    if run:
        sections.append(_termination_section(run))
        sections += _figure_sections(folder, "Pictures", "pictures.svg", "The problem, and what the run made of it.")
        sections += _figure_sections(folder, "History", "history.svg", "Every record of the run, by step.")
    if certificate:
        sections.append(_certificate_section(certificate))
        caption = "The direction along which the value falls."
        sections += _figure_sections(folder, "Descent direction", "direction.svg", caption)

    # A run's section already shows the problem's metrics, so they need their own section only without a run.
    if certificate and not run:
        sections.append(Section("Measured at this point", table=_metric_rows(certificate)))
    return sections


def _read_json(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


def _figure_sections(folder: Path, heading: str, name: str, caption: str) -> list[Section]:
    """Return a section with the figure in the file `name`, or none if there is no such file."""
    path = folder / name
    return [Section(heading, figures=[(path.read_text("utf-8"), caption)])] if path.exists() else []


def _format_number(value: float | None, number_format: str) -> str:
    """Format a number from JSON, where None stands for NaN or infinity."""
    return "not finite" if value is None else format(value, number_format)


def _termination_section(run: Mapping[str, Any]) -> Section:
    """Build the page's section on how a run ended: final value, oracle calls, time, the problem's metrics, and advice.

    `run` is the content of `run.json`. Its "cost" is the total of all oracle calls, in units of one gradient.
    """
    rows = []
    if "value" in run:
        rows.append(("value", _format_number(run["value"], ".10g")))
    if "gradient_norm" in run:
        rows.append(("gradient norm", _format_number(run["gradient_norm"], ".4g")))

    calls = ", ".join(f"{count} {oracle}" for oracle, count in run["calls"].items())
    if set(run["calls"]) != {"gradient"}:
        calls += f"; together {run['cost']:g} gradients"
    rows.append(("oracle calls", calls))
    rows.append(("time", f"{run['seconds']:.2f} s, of which {run['compile_seconds']:.2f} s compiling"))

    advice = run["status"]["advice"]
    if private := run.get("private"):
        rows.append(("success", str(private["success"])))
        rows += [("warning", warning) for warning in private["warnings"]]
    sentence = f"{advice[0].upper()}{advice[1:]}." if advice else ""
    return Section("How it ended", text=sentence, table=rows + _metric_rows(run))


def _certificate_section(certificate: Mapping[str, Any]) -> Section:
    """Turn the printed certificate into a table. Below its first line, two or more spaces separate name and value."""
    lines = certificate["text"].splitlines()[1:]
    rows = [re.split(r"\s{2,}", line.strip(), maxsplit=1) for line in lines]
    return Section("Certificate", table=[(name, value) for name, value in rows])


def _metric_rows(record: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Format the problem's own metrics, which the record of a run or of a certificate has under "measure"."""
    return [
        (name, value if isinstance(value, str) else _format_number(value, ".6g"))
        for name, value in record["measure"].items()
    ]


def _settings_section(record: Mapping[str, Any]) -> Section:
    """Build the section that lists the problem, the solver and the settings, as far as they have values."""
    problem = record["problem"]
    rows = [("problem", problem["description"]), ("what is known", problem["answer"])]
    rows += [(f"problem: {name}", str(value)) for name, value in problem["options"].items()]
    if "solver" in record:
        rows.append(("solver", record["solver"]["name"]))
        rows += [(f"solver: {name}", str(value)) for name, value in record["solver"]["options"].items()]
    settings = ("init", "steps", "tolerance", "seed", "checkpoint")
    rows += [(name, str(record[name])) for name in settings if record.get(name) is not None]
    rows.append(("precision", f"{record['precision']} bits"))
    return Section("What was run", table=[(name, value) for name, value in rows if value])


def _files_section(folder: Path, outputs: object) -> Section:
    """Build the page's section that lists and describes the report's files that exist in `folder`.

    `outputs` is the entry "outputs" of `run.json`, which maps the problem's own files to descriptions. It is ignored
    unless it is a dictionary, since it may be missing or edited.
    """
    output_descriptions = outputs if isinstance(outputs, dict) else {}
    descriptions = {
        **{name: str(description) for name, description in output_descriptions.items()},
        "start.npz": "where the run started",
        "point.npz": "where it ended",
        "history.csv": "every record",
        "direction.npz": "a direction that leaves the saddle, a unit vector",
        "escape.npz": "a lower point in that direction; fallline solve … --init starts from it",
        "run.json": "all of this as JSON",
        "certificate.json": "the verdict and its evidence",
    }
    rows = [(name, description) for name, description in descriptions.items() if (folder / name).exists()]
    return Section("Files", table=rows)
