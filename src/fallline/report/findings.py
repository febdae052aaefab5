"""The report on a method's claims: a page with figures, made from the evidence, and the evidence itself."""

from __future__ import annotations

import math
from pathlib import Path

from ..claims.evidence import claims_of, finding_of
from ..claims.labels import label, outcome
from ..claims.registry import Entry
from ..core.results.records import write_json
from ._staging import writes_atomically
from .figures import hide_frame, new_figure, to_svg
from .page import JsonObject, Section, capitalize_first, describe_environment, write_page

__all__ = ["describe_check", "describe_effect", "describe_revision", "draw_claim_figure", "write_findings"]

_RELATION_SIGNS = {"<=": "≤", ">=": "≥"}
_CHECK_OUTCOMES = {True: "met", False: "missed", None: "open"}
_EFFECT_OUTCOMES = {True: "seen", False: "the opposite is seen", None: "undecided"}

# The groups of checks in a claim's evidence, by the heading of their rows in its table.
_CHECK_GROUPS = {"hypothesis": "hypotheses", "measured": "checks", "control": "control_checks"}


def draw_claim_figure(method: Entry, claim_evidence: JsonObject) -> str | None:
    """Draw the figure of one claim as SVG, from its part of the evidence. Return None if it has no figure."""
    claim = next((claim for claim in claims_of(method) if claim.name == claim_evidence["name"]), None)
    if claim is None or claim.draw is None or not claim_evidence["measured"]:
        return None
    figure = new_figure(4.6 * claim.panels, 3.2)
    panels = figure.subplots(1, claim.panels, squeeze=False)[0]
    claim.draw(claim_evidence["measured"], *panels)
    for axes in panels:
        hide_frame(axes)
    return to_svg(figure)


@writes_atomically
def write_findings(folder: Path, method: Entry, evidence: JsonObject, command: str) -> None:
    """Write the report on a method's tested claims: `evidence.json`, the claims' figures, and the page.

    `method` is the method's entry in the catalog, `evidence` the JSON record of its experiments, and `command` the
    command line that repeats them.
    """
    write_json(folder / "evidence.json", evidence)

    sections: list[Section] = []
    for claim in evidence["claims"]:
        svg = draw_claim_figure(method, claim)
        if svg is not None:
            (folder / f"{claim['name']}.svg").write_text(svg, encoding="utf-8")
        sections.append(_describe_claim(method, claim, svg))
    sections.append(Section("The paper", text=f"{method.source}."))
    sections.append(Section("To repeat it", code=command))

    # The headline is the paper's main result, with the problem sizes at which the paper and we have tested it.
    headline = method.headline
    lead = (
        f"The paper's headline: {headline.statement} Its scale: {headline.paper_scale}. "
        f"Ours: {headline.our_scale}. This run is at the scale {evidence['scale']}."
    )
    write_page(
        folder / "index.html",
        title=f"{method.title}: {label(method, evidence)}",
        lead=lead,
        sections=sections,
        footer=f"{describe_environment(evidence)}; sources {evidence['sources']}",
    )


def _describe_claim(method: Entry, claim: JsonObject, svg: str | None) -> Section:
    """Build the page's section on one claim: a summary, a grid of its numerical checks, and its figure `svg`, if any.

    `method` is the catalog's entry, and `claim` is the claim's JSON record in the evidence.
    """
    findings_by_claim = {each.name: finding_of(method, each) for each in claims_of(method)}

    # Each row is (label, text). "would refute it" is the outcome that would disprove the claim, and "the control" is
    # the control experiment. "confirmation" is the result on fresh seeds, and is empty unless the claim was revised.
    labeled_texts = [
        ("the statement", claim["statement"]),
        *(("effect", describe_effect(effect)) for effect in claim.get("effects", ())),
        ("its source", claim["source"]),
        ("would refute it", claim["refuted_by"]),
        ("the thresholds", claim["tolerance"]),
        ("the control", claim["control"]),
        ("seeds, precision, time", f"{claim['seeds']}, {claim['precision']} bits, {claim['seconds']} s"),
        ("what we found", findings_by_claim.get(claim["name"], claim["finding"])),
        ("confirmation", describe_revision(method, claim)),
    ]

    # The columns are group, name, value, threshold and outcome. The header row labels only the two numerical columns.
    check_rows = [("", "", "value", "threshold", "")]
    for heading, group in _CHECK_GROUPS.items():
        check_rows += [(heading, *_format_check(check)) for check in claim[group]]

    # The title gives the claim's role: "headline", "secondary" or "regression". `table` is shown as pairs of a label
    # and a text, and `grid` has several columns.
    return Section(
        f"{claim['name']} ({method.role(claim['name'])}): {outcome(method, claim)}",
        text=f"{capitalize_first(claim['reason'])}.",
        table=[(name, text) for name, text in labeled_texts if text],
        grid=check_rows,
        figures=[] if svg is None else [(svg, "What was measured.")],
    )


def _format_number(number: float | None, digits: int) -> str:
    """Format a number of the evidence, where None stands for NaN or infinity."""
    return "not finite" if number is None else f"{number:.{digits}g}"


def _format_to_interval(value: float | None, low: float | None, high: float | None) -> list[str]:
    """Format an estimate and the ends of its interval, rounded to the second digit of half the interval's width."""
    numbers = value, low, high
    if low is None or high is None or low >= high:
        return [_format_number(number, 4) for number in numbers]
    decimals = 1 - math.floor(math.log10((high - low) / 2))
    return [_format_number(None if number is None else round(number, decimals), 12) for number in numbers]


def _format_check(check: JsonObject) -> tuple[str, str, str, str]:
    """Format a check of the evidence as four cells: name, value, threshold and outcome."""
    value = _format_number(check["value"], 6)
    if check["interval"] is not None:
        low, high = check["interval"]
        value += f" [{_format_number(low, 4)}, {_format_number(high, 4)}]"
    threshold = f"{_RELATION_SIGNS[check['relation']]} {check['threshold']:.6g}"
    return check["name"], value, threshold, _CHECK_OUTCOMES[check["met"]]


def describe_check(check: JsonObject) -> str:
    """Format a check of the evidence as one line of text."""
    name, value, threshold, result = _format_check(check)
    return f"{name}: {value} {threshold}, {result}"


def describe_effect(effect: JsonObject) -> str:
    """Format an effect of the evidence, with its confidence interval, as one line of text."""
    value = _format_number(effect["value"], 4)
    interval = "no interval"
    if effect["interval"]:
        value, low, high = _format_to_interval(effect["value"], *effect["interval"])
        interval = f"95% interval {low} to {high}"
    claimed = f"{effect['relation']} {effect['null']:g}"
    return f"{effect['name']}: {value} ({interval}), claimed {claimed}: {_EFFECT_OUTCOMES[effect['seen']]}"


def describe_revision(method: Entry, claim: JsonObject) -> str:
    """Say what fresh seeds gave for a claim that was revised after a first run. For any other claim, return ""."""
    if claim["name"] not in method.revised:
        return ""
    confirmation = claim.get("confirmation")
    if not confirmation:
        return "Revised after a first run, and not yet repeated on fresh seeds."
    result = outcome(method, {**confirmation, "name": claim["name"]})
    details = "; ".join(map(describe_effect, confirmation["effects"])) or confirmation["reason"]
    return f"Revised after a first run. On fresh seeds: {result} ({details})."
