"""`claim`: test the main statements of the methods' papers by experiments."""

from __future__ import annotations

import functools
import io
import signal
import socket
import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, suppress
from importlib import resources
from pathlib import Path
from typing import Any, Literal, TextIO

import jax

from ..claims.claim import Claim, Finding, Scale, Track, Verdict
from ..claims.claim import run as run_claim
from ..claims.evidence import claims_of, confirm, evidence, is_stale, measure_on_fresh_seeds, source_hash
from ..claims.labels import misses_only_own_threshold
from ..claims.registry import Entry, catalog, entry
from ..core.errors import InputError
from ..core.results.records import write_json
from ..report.findings import describe_effect, write_findings
from ..report.folder import check_report_folder
from .app import NOT_REPRODUCED, Flag, app, format_command_line, print_json


@app.command
def claim(
    *names: str,
    scale: Literal["smoke", "small", "full"] = "small",
    out: Path | None = None,
    commit: Flag = False,
    stale: Flag = False,
    json: Flag = False,
    quiet: Flag = False,
) -> int:
    """Run the experiments for the claims of methods, each with its negative control, and judge them.

    Parameters
    ----------
    names
        Methods, as `list` prints them.
    scale
        `smoke` takes seconds, `small` up to some minutes on two cores, and `full` half an hour or larger hardware.
    out
        A folder for reports. Each method gets a folder in it, with a page, figures and the evidence.
    commit
        Save the evidence in the package, where `list`, `show` and the documentation find it. The few claims whose
        evidence is in the paper's setting then run at the scale `full`, and may read MNIST from `FALLLINE_DATA`.
    stale
        Skip each method whose code is unchanged since its evidence was saved. Without names, consider all methods.
        With `--commit`, an interrupted run resumes with the next such method.
    json
        Print the evidence of each method as JSON.
    quiet
        Print nothing but errors.
    """
    # Check all arguments before the first experiment starts.
    methods = _select_methods(names, only_stale=stale)
    claims_by_method = {method.id: _require_claims(method) for method in methods}
    if commit and scale != Scale.SMALL:
        raise InputError("--commit", got=f"given at the scale {scale}", expected=f"the scale {Scale.SMALL}")
    if out is not None:
        for method in methods:
            check_report_folder(out / method.id)

    # The evidence stores a hash of the experiments' code. Compute it now, in case the files are edited during the run.
    _freeze_source_hashes(methods)

    def say(text: str) -> None:
        if not (json or quiet):
            print(text, flush=True)

    evidence_by_method: dict[str, dict[str, Any]] = {}
    for method in methods:
        method_evidence = _run_method_claims(method, claims_by_method[method.id], Scale(scale), commit, quiet, say)
        evidence_by_method[method.id] = method_evidence
        if stale:
            # `--stale` may select every method, and their compiled programs would pile up in memory.
            jax.clear_caches()
        if commit:
            evidence_folder().mkdir(exist_ok=True)
            write_json(evidence_folder() / f"{method.id}.json", method_evidence)
        if out is not None:
            write_findings(
                out / method.id, method, method_evidence, format_command_line("claim", method.id, scale=scale)
            )
            say(f"report: {out / method.id / 'index.html'}")

    if json:
        print_json(evidence_by_method)
    are_reproduced = all(
        method_evidence["verdict"] == Verdict.REPRODUCED for method_evidence in evidence_by_method.values()
    )
    return 0 if are_reproduced else NOT_REPRODUCED


def _freeze_source_hashes(methods: Iterable[Entry]) -> None:
    """Hash the source code of the methods' experiments now, so that later edits cannot change the saved hashes."""
    for method in methods:
        experiment_module_name = method.claim
        source_hash(experiment_module_name)  # the function caches its result


def _select_methods(names: tuple[str, ...], *, only_stale: bool) -> list[Entry]:
    """Look up the named methods, each once. `only_stale` keeps those whose code has changed, by default of all."""
    if not (names or only_stale):
        raise InputError("NAMES", got="nothing", expected="methods, as `fallline list` prints them")
    unique_names = dict.fromkeys(name.replace("_", "-") for name in names or catalog())
    methods = [entry(name) for name in unique_names]
    return [method for method in methods if not only_stale or is_stale(method)]


def _run_method_claims(
    method: Entry,
    claims: tuple[Claim, ...],
    scale: Scale,
    commit: bool,
    quiet: bool,
    print_progress: Callable[[str], None],
) -> dict[str, Any]:
    """Run the experiment for each claim of a method, print the results, and return them as a JSON record.

    The result of one experiment is a finding. A claim that was revised after its finding was known could be tailored to
    that finding. So `confirm` repeats its experiment with fresh random seeds, except at the quick scale `SMOKE`.
    """
    run_experiment = functools.partial(_run_claim, scale=scale, quiet=quiet)
    names_in_papers_setting = method.full if commit or scale == Scale.FULL else ()
    findings: dict[str, Finding] = {}
    confirmations: list[Finding] = []

    # The claims in the paper's setting run first, so that missing data are reported before the others take minutes.
    for method_claim in sorted(claims, key=lambda one: one.name not in names_in_papers_setting):
        if method_claim.name in names_in_papers_setting:
            run_in_full = functools.partial(run_experiment, scale=Scale.FULL)
            finding, _ = measure_on_fresh_seeds(method, method_claim.name, run_in_full)
        else:
            finding = run_experiment(method_claim)
        findings[method_claim.name] = finding
        print_progress(f"{method.id}: {_describe_finding(method, finding)}")

        was_revised = method_claim.name in method.revised
        needs_repetition = was_revised and scale != Scale.SMOKE
        confirmation = confirm(method, method_claim.name, run_experiment) if needs_repetition else None
        if confirmation:
            confirmations.append(confirmation)
            print_progress(f"{method.id}, on fresh seeds: {_describe_finding(method, confirmation)}")

    # `evidence` builds the JSON record. Print its effects, which are measured differences with confidence intervals.
    record = evidence(method, findings=[findings[one.name] for one in claims], confirmations=confirmations)
    for claim_record in record["claims"]:
        for effect in claim_record["effects"]:
            print_progress(f"  {describe_effect(effect)}")

    # The label says whether the main result of the method's paper was reproduced.
    print_progress(f"  label of {method.id}: {record['label']}")
    return record


def _describe_finding(method: Entry, finding: Finding) -> str:
    """Write a finding, without calling the paper's claim "not reproduced" for the sake of a margin that is ours."""
    (record,) = evidence(method, [finding])["claims"]
    if misses_only_own_threshold(method, record):
        return finding.describe("reproduced, but misses a threshold of ours")
    return str(finding)


def evidence_folder() -> Path:
    """The package's folder of evidence."""
    return Path(str(resources.files("fallline"))) / "evidence"


def _require_claims(method: Entry) -> tuple[Claim, ...]:
    """Load the claims of a method, and raise an `InputError` if it has none."""
    try:
        claims = tuple(claims_of(method))
    except ModuleNotFoundError as error:
        is_claims_module_missing = method.claim.startswith(str(error.name))
        if not is_claims_module_missing:
            raise
        claims = ()
    if not claims:
        raise InputError("NAMES", got=method.id, expected="methods that have claims")
    return claims


def _run_claim(method_claim: Claim, scale: Scale, quiet: bool) -> Finding:
    """Run the experiment of a claim with progress bars, and return its finding.

    A solver answers Ctrl-C by returning early, which would falsify the verdict. So Ctrl-C is detected here too, and
    raised as `KeyboardInterrupt`.
    """
    with _progress_bars(method_claim.name, quiet) as track, _detect_ctrl_c() as was_pressed:

        def track_until_interrupted(items: Iterable[Any], label: str) -> Iterator[Any]:
            """Iterate over a loop of the experiment with a progress bar, and check for Ctrl-C after each item."""
            for item in track(items, label):
                yield item
                if was_pressed():
                    raise KeyboardInterrupt

        finding = run_claim(method_claim, scale, track_until_interrupted)
        if was_pressed():
            raise KeyboardInterrupt
    return finding


class _NoTerminal(io.TextIOBase):
    """A stream that is not a terminal, so that the runs of a claim do not show progress bars of their own."""

    def __init__(self, stream: TextIO):
        self._stream = stream

    def write(self, text: str, /) -> int:
        return self._stream.write(text)

    def flush(self) -> None:
        self._stream.flush()

    def fileno(self) -> int:
        return self._stream.fileno()


@contextmanager
def _progress_bars(name: str, quiet: bool) -> Generator[Track]:
    """Yield `track(items, label)`, with which the experiment of the claim `name` wraps its loops to show progress bars.

    If `quiet` is set or stderr is not a terminal, `track` returns the items unchanged. In both cases stderr is wrapped
    in `_NoTerminal`, so that the solvers inside the experiment show no bars of their own.
    """
    if quiet or not sys.stderr.isatty():
        with redirect_stderr(_NoTerminal(sys.stderr)):
            yield lambda items, label: items
        return

    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as RichProgress

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    display = RichProgress(*columns, console=Console(file=sys.stderr), transient=True, redirect_stdout=False)
    with display, redirect_stderr(_NoTerminal(sys.stderr)):

        def track(items: Iterable[Any], label: str) -> Iterator[Any]:
            all_items = list(items)
            task = display.add_task(f"{name}: {label}", total=len(all_items))
            for item in all_items:
                yield item
                display.advance(task)
            display.remove_task(task)

        yield track


@contextmanager
def _detect_ctrl_c() -> Generator[Callable[[], bool]]:
    """A function that tells whether Ctrl-C was pressed in this block, even if a run handled it by ending early."""
    # Python writes the number of every signal to this socket, whichever handler is installed. Windows takes no pipe.
    read_end, write_end = socket.socketpair()
    read_end.setblocking(False)
    write_end.setblocking(False)
    previous_descriptor = signal.set_wakeup_fd(write_end.fileno(), warn_on_full_buffer=False)
    signal_numbers = bytearray()

    def was_pressed() -> bool:
        with suppress(BlockingIOError):
            signal_numbers.extend(read_end.recv(4096))
        return signal.SIGINT in signal_numbers

    try:
        yield was_pressed
    finally:
        signal.set_wakeup_fd(previous_descriptor)
        read_end.close()
        write_end.close()
