"""`list` and `show`: the built-in problems and the methods, with what their claims found."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
from collections.abc import Mapping
from typing import Any

from ..claims._standing import Standing, standing
from ..claims.evidence import claims_of, finding_of, is_stale
from ..claims.evidence import committed as load_saved_evidence
from ..claims.labels import Label, label, outcome
from ..claims.registry import Entry, catalog, entry
from ..core.errors import InputError, check_choice
from ..core.results._references import format_bibtex
from ..problems import PROBLEMS, instance, options
from ..report.findings import describe_check, describe_effect, describe_revision
from .app import Flag, app, print_json, wrap_text
from .target import optax_factories

_NO_EVIDENCE = str(Label.NO_EVIDENCE)


@app.command(name="list")
def list_(*, json: Flag = False) -> int:
    """List the built-in problems, and the methods by subpackage.

    For each method, the list says what it is for, the largest problem on which it was run, and whether the main result
    of its paper was reproduced.

    Parameters
    ----------
    json
        Print JSON.
    """
    problems = {name: (inspect.getdoc(build) or "").splitlines()[0] for name, build in PROBLEMS.items()}

    methods: dict[str, dict[str, Any]] = {}
    for method in catalog().values():
        # The evidence is the saved outcome of the experiments that test the claims of the method's paper. It is stale
        # if the method's code has changed since. Only the JSON output reports that, so only it needs the check.
        summary = _summarize_method(method, load_saved_evidence(method.id), checks_staleness=json)
        methods[method.id] = {"title": method.title, "kind": method.kind, "room": method.room, **summary}

    optax_names = sorted(name.replace("_", "-") for name in optax_factories())
    if json:
        return print_json({"problems": problems, "methods": methods, "optax": optax_names})

    _print_groups({"problems": problems, **_group_by_subpackage(methods)})
    print("optimizers of Optax, by their own names")
    print(wrap_text(", ".join(optax_names), first_indent="  ", later_indent="  "))
    return 0


def _group_by_subpackage(methods: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, str]]:
    """Describe each method in two lines, under a heading for its subpackage, which is the entry "room"."""
    groups = {}
    for subpackage in sorted({method["room"] for method in methods.values()}):
        docstring = importlib.import_module(f"fallline.{subpackage}").__doc__
        descriptions = {}
        for name, method in methods.items():
            if method["room"] == subpackage:
                first_line = f"{method['title']} ({method['kind']}): {_format_label(method)}"
                descriptions[name] = f"{first_line}\n{method['use']}; largest run: {method['largest_run']}"
        groups[f"{subpackage}: {docstring}"] = descriptions
    return groups


def _print_groups(groups: Mapping[str, Mapping[str, str]]) -> None:
    """Print each heading, and below it names and descriptions in two columns that all groups share."""
    width = max(len(name) for descriptions in groups.values() for name in descriptions)
    for heading, descriptions in groups.items():
        print(wrap_text(heading, "", "  "))
        for name, description in descriptions.items():
            for line_index, line in enumerate(description.splitlines()):
                left_column = name if line_index == 0 else ""
                print(wrap_text(line, f"  {left_column:{width}}  ", " " * (width + 4)))
        print()


@app.command
def show(name: str, /, *, bibtex: Flag = False, json: Flag = False) -> int:
    """Show what a method does, its standing, source and claims; or a problem with its options and solution.

    Parameters
    ----------
    name
        As `list` prints it.
    bibtex
        Print the BibTeX entries of a method, or of another algorithm such as `fed_avg`, and nothing else.
    json
        Print JSON.
    """
    name = name.replace("_", "-")
    references = format_bibtex([name])
    if bibtex and references and not json:
        print(references)
        return 0

    if name in PROBLEMS:
        if bibtex:
            raise InputError("--bibtex", got="given", expected=f"a method: {name} is a built-in problem")
        _show_problem(name, json=json)
        return 0

    check_choice("NAME", name, [*PROBLEMS, *catalog()])
    method = entry(name)
    if json:
        print_json(_method_as_json(method))
    else:
        _print_method(method)
    return 0


def _show_problem(name: str, *, json: bool) -> None:
    """Print what a built-in problem is, what its answer is, and its options."""
    problem = instance(name)
    about = {"problem": name, "what": problem.description, "answer": problem.answer, "options": options(name)}
    if json:
        print_json(about)
    else:
        _print_table(about)


def _describe_interface(method: Entry) -> dict[str, Any]:
    """Collect where a method is, what it needs, its options with their defaults, and its standing if it has one."""
    parameters = inspect.signature(method.load()).parameters
    about = {
        "method": f"{method.id}: {method.title}",
        "module": method.module,
        "kinds": method.kinds,
        "needs": list(method.needs),
        "options": {name: _printable_default(parameter) for name, parameter in parameters.items()},
    }
    of_default = standing(method)
    if of_default:
        about["call"] = f"fl.{of_default.call}"
    if method.use == "tool":
        about["standing"] = str(of_default or "not measured")
    of_paper_form = standing(method, paper=True)
    if of_paper_form:
        about["paper"] = f"fl.{of_paper_form.call} is {of_paper_form}"
    return about


def _split_standing(beside_peer: Standing) -> dict[str, str | float | None]:
    """Return the two parts of a standing as entries of their own, for scripts."""
    return {"quality": beside_peer.quality, "time_ratio": beside_peer.time_ratio}


def _method_as_json(method: Entry) -> dict[str, Any]:
    """Return the JSON record of a method for `show --json`: its interface, its source paper, and its tested claims."""
    # The results of the claims' experiments as saved with the package, or None.
    evidence = load_saved_evidence(method.id)

    # The summary also says whether the method's code has changed since these results were saved.
    summary = _summarize_method(method, evidence, checks_staleness=True)
    main_result_of_paper = dataclasses.asdict(method.headline)
    beside_peer = standing(method)
    return {
        **_describe_interface(method),
        **(_split_standing(beside_peer) if beside_peer else {}),
        "kind": method.kind,
        "room": method.room,
        "description": method.description(),
        "source": str(method.source),
        "bibtex": format_bibtex([method.id]),
        "checked_against": method.checked_against,
        "headline": main_result_of_paper,
        **summary,
        "claims": _claims_with_evidence(method, evidence),
    }


def _print_method(method: Entry) -> None:
    """Print a method's interface, its description, the main result of its paper, and its tested claims."""
    # The results of the claims' experiments as saved with the package, or None.
    evidence = load_saved_evidence(method.id)

    # These rows say what the method is for, the largest problem that it was run on, and what it was compared with.
    usage_rows = {"use": method.use, "largest run": method.largest_run, "checked against": method.checked_against}
    _print_table({**_describe_interface(method), **usage_rows})

    for paragraph in method.description().split("\n\n"):
        is_preformatted = paragraph.startswith((" ", "|", "- "))  # formulas, tables and lists
        print()
        print(paragraph if is_preformatted else wrap_text(paragraph, first_indent="", later_indent=""))

    print()
    _print_table(_describe_main_result(method, evidence))

    print("\nclaims:")
    for claim in _claims_with_evidence(method, evidence):
        _print_claim(method, claim)


def _describe_main_result(method: Entry, evidence: Mapping[str, Any] | None) -> dict[str, str]:
    """Return table rows that state the main result of a method's paper, and how well our experiments reproduce it.

    `evidence` holds the saved results of these experiments, or is None.
    """
    main_result = method.headline
    summary = _summarize_method(method, evidence, checks_staleness=False)  # does not look for changes of the code
    rows = {
        "headline": main_result.statement,
        "result": _format_label(summary),  # such as "reproduced"
        "paper's scale": main_result.paper_scale,
        "our scale": main_result.our_scale,
    }
    benchmark_result = main_result.full_data
    if benchmark_result:
        rows["on a full data set"] = benchmark_result
    return rows


def _print_claim(method: Entry, claim: Mapping[str, Any]) -> None:
    """Print a claim with its outcome, and below it the measured effects, the checks, and any remarks."""
    print(wrap_text(f"{claim['name']} ({claim['role']}), {claim['outcome']}: {claim['statement']}", "  ", "    "))
    details = [
        *map(describe_effect, claim["effects"]),
        *map(describe_check, claim["checks"]),
        describe_revision(method, claim),
        claim["finding"],
    ]
    for detail in details:
        if detail:
            print(wrap_text(detail, "    ", "      "))


def _summarize_method(method: Entry, evidence: Mapping[str, Any] | None, *, checks_staleness: bool) -> dict[str, Any]:
    """Say what a method is for, and what its evidence shows.

    Whether the sources have changed since the evidence was saved is found out only with `checks_staleness`.
    """
    about = {"use": method.use, "largest_run": method.largest_run, "label": str(label(method, evidence))}
    if evidence is None:
        return {**about, "version": None, "verdict": _NO_EVIDENCE, "stale": False}
    version = evidence.get("versions", {}).get("fallline")
    return {**about, "version": version, "verdict": evidence["verdict"], "stale": checks_staleness and is_stale(method)}


def _format_label(summary: Mapping[str, Any]) -> str:
    """Write the label of a method's evidence, with the version of the library that measured it."""
    if summary["version"]:
        return f"{summary['label']} (version {summary['version']})"
    return summary["label"]


def _claims_with_evidence(method: Entry, evidence: Mapping[str, Any] | None) -> list[dict[str, Any]]:
    """Return a JSON record for each claim of a method: its statement, and the results of its experiment.

    `evidence` holds the method's saved results, or is None. A claim without results gets empty values and the verdict
    "no evidence".

    An experiment runs on the method, and on a negative control: a variant for which the claim should fail.
    """
    saved_by_claim = {saved_result["name"]: saved_result for saved_result in evidence["claims"]} if evidence else {}
    records = []
    for claim in claims_of(method):
        saved_result = saved_by_claim.get(claim.name, {})
        record = {
            "name": claim.name,
            "statement": claim.statement,
            "kind": claim.kind,
            "source": claim.source,
            "finding": finding_of(method, claim),  # what we found instead, if the claim did not reproduce
            "control": claim.differs,  # how the negative control differs from the method
            "role": method.role(claim.name),  # why the claim is tested, for example as a regression test
            # The verdict judges one run of the experiment. The outcome also takes any repetition into account.
            "outcome": str(outcome(method, saved_result)) if saved_result else _NO_EVIDENCE,
            "verdict": saved_result.get("verdict", _NO_EVIDENCE),
            "reason": saved_result.get("reason", ""),
            "checks": saved_result.get("checks", []),  # the conditions that were tested on the method
            "control_checks": saved_result.get("control_checks", []),  # those tested on the control
            "effects": saved_result.get("effects", []),  # measured differences, with confidence intervals
            "confirmation": saved_result.get("confirmation"),  # the repetition with fresh random seeds
        }
        records.append(record)
    return records


def _print_table(rows: Mapping[str, object]) -> None:
    """Print headings and their values in two columns. The items of a dictionary or a list are joined by commas."""
    width = max(map(len, rows))
    for heading, value in rows.items():
        if isinstance(value, dict):
            text = ", ".join(f"{name}={item}" for name, item in value.items())
        elif isinstance(value, list):
            text = ", ".join(value) or "none"
        else:
            text = str(value)
        print(wrap_text(text, f"{heading:{width}}  ", " " * (width + 2)))


def _printable_default(parameter: inspect.Parameter) -> object:
    """Return the default of a parameter as `show` prints it. A function or a class is shown by its name."""
    if parameter.default is parameter.empty:
        return "(needed)"
    return getattr(parameter.default, "__name__", parameter.default)
