"""`watch` and `diagnose` on 30 faults from public threads and on their cures, beside torchtest2 and torch-audit.

    python -m benchmarks.diagnosis.real_faults [ours | peers | PART OF A NAME ...]

Each training runs under `watch` and is then diagnosed. Together their verdict is the first fault that `watch` names, or
else that of `diagnose`. A peer tells a fault apart if it reports something that it does not report for the cure.
With names, only those faults run, and nothing is recorded. The table "unseen" is kept: it was made before any
rule had seen these faults.
"""

from __future__ import annotations

import json
import sys
import warnings

import torch

import fallline as fl
from benchmarks.recording import RESULTS, record
from benchmarks.thread_faults import FAULTS, JaxRun
from benchmarks.timing import versioned

NO_CAUSE = {"nothing wrong", "inconclusive", "not learning", "not trained"}


def built(build, faulty: bool):
    torch.manual_seed(0)
    return build(faulty)


def ours(run, shows: bool) -> dict[str, object]:
    if isinstance(run, JaxRun):
        run.train()
        seen = None
        found = fl.diagnose(run.loss, run.model, run.loader, run.optimizer, run.state)
    else:
        with fl.watch(run.model, run.optimizer, log=None) as seen:
            run.train()
        options = {"accumulation": run.accumulation, "max_grad_norm": 0.1 if "clip" in run.calls else None}
        found = fl.diagnose(run.loss, run.model, run.loader, run.optimizer, **options)
    if shows:
        print(seen, found, sep="\n")
    watched = "inconclusive" if seen is None else seen.verdict
    together = (
        found.verdict
        if watched in NO_CAUSE and (watched, found.verdict) != ("not learning", "nothing wrong")
        else watched
    )
    return {"watch": watched, "diagnose": found.verdict, "together": together, "accuracy": run.accuracy()}


def torchtest2_reports(run) -> set[str]:
    import torchtest2

    x, y = next(iter(run.loader))
    report = torchtest2.check_model(run.model, x, y, loss_fn=run.criterion, optimizer=run.optimizer)
    return {check.name for check in (*report.failures, *report.warnings)}


def torch_audit_reports(run) -> set[str]:
    import torch_audit

    auditor = torch_audit.autopatch(run.model, optimizer=run.optimizer, every_n_steps=10, reporters=[])
    run.train(1)
    findings = auditor.finish(report=False).findings
    auditor.unpatch()
    return {a.rule_id for a in findings if a.severity.name in ("WARN", "WARNING", "ERROR")}


def counts(pairs: dict[str, tuple[dict, dict]], tool: str) -> dict[str, int]:
    verdicts = {name: faulty[tool] for name, (faulty, _) in pairs.items()}
    stalled = [name for name, (faulty, cured) in pairs.items() if faulty["accuracy"] < 0.5 * cured["accuracy"]]
    return {
        "named": sum(verdict in FAULTS[name][1] for name, verdict in verdicts.items()),
        "wrong cause": sum(verdict not in {*FAULTS[name][1], *NO_CAUSE} for name, verdict in verdicts.items()),
        "stalled": len(stalled),
        "stalled and cleared": sum(verdicts[name] == "nothing wrong" for name in stalled),
        "cures cleared": sum(cured[tool] == "nothing wrong" for _, cured in pairs.values()),
        "cures with a finding": sum(
            cured[tool] not in ("nothing wrong", "inconclusive") for _, cured in pairs.values()
        ),
    }


def peers() -> dict[str, dict[str, int]]:
    builds = [build for _, _, build in FAULTS.values() if not isinstance(built(build, True), JaxRun)]
    rows = {}
    for peer, reports in (("torchtest2", torchtest2_reports), ("torch-audit", torch_audit_reports)):
        pairs = [[reports(built(build, faulty)) for faulty in (True, False)] for build in builds]
        rows[versioned(peer)] = {
            "PyTorch faults": len(pairs),
            "told apart": sum(bool(faulty - cured) for faulty, cured in pairs),
            "cures with a warning or an error": sum(bool(cured) for _, cured in pairs),
        }
    return rows


def main(wanted: list[str]) -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    file = RESULTS / "diagnosis" / "real_faults.json"
    tables = json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}
    pairs = {}
    for name, (_, _, build) in FAULTS.items():
        if wanted in ([], ["ours"]) or any(part in name for part in wanted):
            pairs[name] = tuple(ours(built(build, faulty), wanted not in ([], ["ours"])) for faulty in (True, False))
            print(name, *pairs[name], sep="\n  ", flush=True)
    if len(pairs) == len(FAULTS):
        present = {tool: counts(pairs, tool) for tool in ("together", "watch", "diagnose")}
        tables |= {"unseen": next(iter(tables.values()), present), "after tuning": present}
        tables["fault"] = {
            f"[{name}]({FAULTS[name][0]})": {
                "accuracy": f"{faulty['accuracy']:.0%}, cured {cured['accuracy']:.0%}",
                "verdict": faulty["together"] + " (missed)" * (faulty["together"] not in FAULTS[name][1]),
                "verdict of the cure": cured["together"],
            }
            for name, (faulty, cured) in pairs.items()
        }
    if wanted in ([], ["peers"]):
        tables["peers"] = peers()
    for title in ("unseen", "after tuning", "peers", "fault") if wanted in ([], ["ours"], ["peers"]) else ():
        if title in tables:
            record(title, tables[title])


if __name__ == "__main__":
    main(sys.argv[1:])
