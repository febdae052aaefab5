"""Evidence: the findings of a method's claims as one JSON file, and whether it still is of today's code.

The committed files lie in the package, `evidence/NAME.json`; the documents and `fallline show` are
drawn from them. Each is a record of the version that measured it. It is stale once its claims have changed, or code
that they use outside the layers that all methods share.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import hashlib
import importlib
import importlib.util
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from pathlib import Path
from types import ModuleType
from typing import Any

from ..core.results.records import environment, to_json_values
from ._figures import fill_in_figures
from ._syntax import canonical_text
from .claim import Check, Claim, Finding, Scale, all_of
from .labels import label
from .registry import Entry, catalog
from .seeds import fresh_seeds

__all__ = [
    "claims_of", "committed", "confirm", "effects_of", "evidence", "finding_of", "is_changed", "is_stale",
    "measure_on_fresh_seeds", "own_hash", "source_hash", "stale_methods",
]  # fmt: skip


def claims_of(row: Entry) -> Sequence[Claim]:
    """Return the claims of a method, in the order of their module."""
    return importlib.import_module(row.claim).CLAIMS


def confirm(row: Entry, name: str, measure: Callable[[Claim], Finding]) -> Finding | None:
    """Measure a claim on fresh seeds; None if it does not take its seeds from `shifted`, so that none were fresh."""
    finding, were_seeds_fresh = measure_on_fresh_seeds(row, name, measure)
    return finding if were_seeds_fresh else None


def measure_on_fresh_seeds(row: Entry, name: str, measure: Callable[[Claim], Finding]) -> tuple[Finding, bool]:
    """Measure a claim inside `fresh_seeds`. Return its finding, and whether it took any seed from `shifted`."""
    importlib.import_module(row.claim)  # so that what it imports is set up with the usual seeds
    with fresh_seeds() as used:
        module = _import_copy(row.claim)  # its caches hold nothing of the usual seeds
        finding = measure(next(claim for claim in module.CLAIMS if claim.name == name))
    return finding, bool(used)


def _import_copy(name: str) -> ModuleType:
    spec = sys.modules[name].__spec__
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def evidence(row: Entry, findings: Sequence[Finding], confirmations: Sequence[Finding] = ()) -> dict[str, Any]:
    """Convert the findings to plain values. `label` is the headline's outcome, and `verdict` the worst verdict."""
    confirmed = {finding.claim.name: {"confirmation": _describe_confirmation(finding)} for finding in confirmations}
    claims: list[dict[str, Any]] = [
        {**_describe_finding(finding), **confirmed.get(finding.claim.name, {})} for finding in findings
    ]
    for claim in claims:
        claim["finding"] = fill_in_figures(claim["finding"], claim)
    return {
        "method": row.id,
        "label": str(label(row, {"claims": claims})),
        "verdict": str(all_of(finding.verdict for finding in findings)),
        "scale": str(min((Scale(finding.scale) for finding in findings), key=list(Scale).index)),
        "claims": claims,
        **environment(),
        "sources": source_hash(row.claim),
        "own": own_hash(row),
    }


def _describe_finding(finding: Finding) -> dict[str, Any]:
    claim = finding.claim
    declared = ("name", "statement", "refuted_by", "kind", "source", "tolerance", "precision", "finding")
    record = {
        **{name: getattr(claim, name) for name in declared},
        "control": claim.differs,
        "verdict": str(finding.verdict),
        "reason": finding.reason,
        "scale": str(finding.scale),
        "seeds": claim.seeds[Scale(finding.scale)],
        "hypotheses": [_describe_check(check) for check in finding.hypotheses],
        "checks": [_describe_check(check) for check in finding.checks],
        "control_checks": [_describe_check(check) for check in finding.control_checks],
        "measured": to_json_values(finding.measured),
        "control_measured": to_json_values(finding.control_measured),
        "seconds": round(finding.seconds, 1),
    }
    return {**record, **effects_of(claim, record)}


def _describe_confirmation(finding: Finding) -> dict[str, Any]:
    record = _describe_finding(finding)
    stored_keys = ("verdict", "reason", "checks", "control_checks", "effects", "control_effects", "seconds")
    return {**{name: record[name] for name in stored_keys}, "versions": environment()["versions"]}


def effects_of(claim: Claim, found: Mapping[str, Any]) -> dict[str, Any]:
    """Return the effects of a claim and of its control, from the numbers in its evidence."""

    def effects(measured: Mapping[str, Any]) -> list[dict[str, Any]]:
        estimates = claim.effects(measured, found["seeds"]) if claim.effects and measured else ()
        return [to_json_values({**dataclasses.asdict(effect), "seen": effect.seen}) for effect in estimates]

    return {"effects": effects(found["measured"]), "control_effects": effects(found["control_measured"])}


def _describe_check(check: Check) -> dict[str, Any]:
    return to_json_values({**dataclasses.asdict(check), "met": check.met})


def committed(name: str) -> dict[str, Any] | None:
    """Return the evidence that the package carries for a method; None where there is none."""
    file = resources.files("fallline").joinpath("evidence", f"{name}.json")
    return json.loads(file.read_text(encoding="utf-8")) if file.is_file() else None


def finding_of(row: Entry, claim: Claim) -> str:
    """Return what we found for a claim, with its figures from the committed evidence."""
    saved_claims = (committed(row.id) or {}).get("claims", ())
    return fill_in_figures(claim.finding, next((saved for saved in saved_claims if saved["name"] == claim.name), {}))


def is_stale(row: Entry) -> bool:
    """Return whether the committed evidence is missing, or its `source_hash` has changed since."""
    saved = committed(row.id)
    return saved is None or saved["sources"] != source_hash(row.claim)


def stale_methods() -> list[str]:
    """Return the methods whose evidence is missing or stale."""
    return [row.id for row in catalog().values() if is_stale(row)]


def is_changed(row: Entry) -> bool:
    """Return whether the method itself, or one of its claims, has changed since its evidence was measured."""
    saved = committed(row.id)
    return saved is None or saved["own"] != own_hash(row)


# They judge and draw, and have tests of their own.
_MEASURES_NOTHING = {"fallline.claims.claim", "fallline.claims.drawing", "fallline.claims.effects"}


def own_hash(row: Entry) -> str:
    """Return a hash over the modules of a method and of its claims, and over what claims share to measure with."""
    shared = {name for name in _read(row.claim)[1] if name.startswith("fallline.claims.")} - _MEASURES_NOTHING
    return _hash({name: _read(name)[0] for name in (row.module, row.claim, *shared)})


# Nearly every claim runs through these packages, so a change there would call for hours of measuring. The claims at the
# scale `smoke` guard them instead.
_SHARED_PACKAGES = ("fallline.core", "fallline._engine", "fallline.solvers", "fallline.certification")


def source_hash(module: str, without: str | None = None) -> str:
    """Hash a module and the modules of fallline that it imports, directly or not.

    Imports of the core, the default solver, the entry points and the package `without` are not followed. Nor do
    comments, docstrings, annotations and local names count.
    """
    skipped = tuple(f"{package}." for package in (*_SHARED_PACKAGES, "fallline._stored", without) if package)
    pending = [module]
    sources = {}
    while pending:
        name = pending.pop()
        if name not in sources:
            sources[name], imported = _read(name)
            pending += [other for other in imported if not f"{other}.".startswith(skipped)]
    return _hash(sources)


def _hash(sources: dict[str, str]) -> str:
    digest = hashlib.sha256()
    for name in sorted(sources):
        digest.update(f"{name}\0{len(sources[name])}\0{sources[name]}".encode())
    return digest.hexdigest()[:16]


@functools.cache
def _read(name: str) -> tuple[str, tuple[str, ...]]:
    """Return the canonical text of a module's code, and the modules of fallline that it imports."""
    spec = importlib.util.find_spec(name)
    assert spec is not None and spec.origin is not None
    source = Path(spec.origin).read_text("utf-8")
    package = name if spec.submodule_search_locations else name.rpartition(".")[0]
    return canonical_text(source), tuple(_list_imports(ast.parse(source), package))


def _list_imports(tree: ast.AST, package: str) -> list[str]:
    """List the modules of fallline that a syntax tree imports, also for type checkers."""
    modules: list[str] = []
    for node in ast.walk(tree):
        names: list[str] = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            relative = "." * node.level + (node.module or "")
            base = importlib.util.resolve_name(relative, package) if node.level else relative
            submodules = [f"{base}.{alias.name}" for alias in node.names]
            # `from . import part` needs the module `part`; its package is there for the names it defines itself.
            names = submodules if all(_is_module(name) for name in submodules) else [base, *submodules]
        modules += [name for name in names if _is_module(name)]
    return modules


def _is_module(name: str) -> bool:
    """Return whether there is a module of fallline of this name."""
    if name.partition(".")[0] != "fallline":
        return False
    # To look for something inside a module would import it.
    package = name.rpartition(".")[0]
    if package:
        parent = importlib.util.find_spec(package)
        if parent is None or parent.submodule_search_locations is None:
            return False
    spec = importlib.util.find_spec(name)
    return spec is not None and spec.origin is not None  # the old path of a moved module has no file
