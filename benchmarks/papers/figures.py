"""Published figures beside ours, each in the setting of its paper. `rules.py` says when they agree.

    python -m benchmarks.papers.figures [NAME ...]

Without names, all rows are measured but those of the claims, which every call reads from the committed evidence. The
name `evidence` measures nothing. Each row is saved as soon as it is measured, and the others stay.
"""

import json
import sys

import fallline as fl
from benchmarks.papers import from_claims, mnist, recovery, synthetic
from benchmarks.papers.rules import AMONG_OUR_RUNS, HIGHER, LOWER, MEETS_BOUND, WITHIN, Claimed, Figure, Mean
from benchmarks.recording import RESULTS, record

NOT_MEASURED = "not measured"
VERDICTS = (WITHIN, MEETS_BOUND, AMONG_OUR_RUNS, HIGHER, LOWER, NOT_MEASURED)
RUNS_TITLE = "runs: by name"
FILE = RESULTS / "papers" / "figures.json"

NOT_RUN = {
    "fot": Figure(
        "FOT, ten permuted MNIST tasks, 125 alike clients: accuracy, %",
        Mean(90.35, 0.06, 3),
        "Bakman et al., README",
        None,
    ),
    "fot-uneven": Figure(
        "FOT with unlike clients in that setting", Mean(85.21, 0.13, 3), "Bakman et al., README", None
    ),
}
FIGURES = from_claims.FIGURES | synthetic.FIGURES | recovery.FIGURES | mnist.FIGURES | NOT_RUN


def make_row(name: str, figure: Figure, runs: dict | None) -> dict[str, str]:
    if isinstance(figure.ours, Claimed):
        command = f"`fallline claim {figure.ours.method} --scale full`"
    else:
        command = f"`python -m benchmarks.papers.figures {name}`" if figure.ours else "not run: it takes hours"
    return {
        "published": str(figure.published),
        "ours": figure.published.describe(runs["values"]) if runs else "",
        "verdict": figure.published.judge(runs["values"]) if runs else NOT_MEASURED,
        "source": figure.source,
        "changed after a result": figure.change,
        "command": command,
        "version": runs["version"] if runs else fl.__version__,
    }


def save(measured: dict[str, dict]) -> None:
    """Record the count of each verdict, the table, and the runs that it is made of."""
    counts = {kind: dict.fromkeys(VERDICTS, 0) for kind in ("the methods", "baselines and second figures (‡)")}
    of_methods, of_others = counts.values()
    rows = {}
    for name, figure in FIGURES.items():
        runs = from_claims.read_evidence(figure.ours) if isinstance(figure.ours, Claimed) else measured.get(name)
        row = make_row(name, figure, runs)
        rows[figure.setting if figure.is_counted else f"{figure.setting}‡"] = row
        (of_methods if figure.is_counted else of_others)[row["verdict"]] += 1
    record(RUNS_TITLE, measured)  # first, so that an interruption of the others loses no run
    record("figures of", counts)
    record("setting", rows)


def read_measured() -> dict[str, dict]:
    return json.loads(FILE.read_text("utf-8"))["tables"][RUNS_TITLE] if FILE.exists() else {}


def main(names: list[str]) -> None:
    measures = {name: figure.ours for name, figure in FIGURES.items() if callable(figure.ours)}
    if not set(names) <= {"evidence", *measures}:
        sys.exit(f"Choose among the names evidence, {', '.join(measures)}.")
    save(read_measured())
    for name, measure in measures.items():
        if name in names or not names:
            runs = {"values": measure(), "version": fl.__version__}
            save(read_measured() | {name: runs})  # Another process may have saved a row meanwhile.
            print(name, make_row(name, FIGURES[name], runs), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
