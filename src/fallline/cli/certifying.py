"""`certify`: find out whether a point is a minimum, a saddle, or not stationary."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal, NamedTuple

from ..certification.certify import certify as certify_point
from ..core.errors import InputError
from ..core.results.certificate import Certificate, Verdict
from ..core.results.records import environment
from ..report import folder as reports
from .app import (
    Flag,
    OptionFlags,
    TableReaderFlags,
    app,
    check_seed,
    format_command_line,
    print_file_readings,
    print_json,
    print_metrics,
    use_precision,
)
from .target import CommandProblem, add_reader_options, confirm_foreign_code, find_problem, is_built_in, parse_settings


@app.command
def certify(
    problem: str,
    /,
    *,
    at: Path | None = None,
    option: OptionFlags = (),
    tolerance: float | None = None,
    curvature_tolerance: float = 1e-4,
    failure_probability: float = 1e-3,
    max_hvp: int = 2000,
    seed: int = 0,
    precision: Literal["32", "64"] | None = None,
    out: Path | None = None,
    trust: Flag = False,
    json: Flag = False,
    quiet: Flag = False,
    reader: TableReaderFlags = None,
) -> int:
    """Classify a point as a minimum, a saddle (with a direction of negative curvature), or not stationary.

    Parameters
    ----------
    problem
        A folder that `solve --out` wrote; or a problem as for `solve`, together with `--at`.
    at
        A `.npz` or `.npy` file with the point.
    option
        NAME=VALUE, an option of a built-in problem; repeat for more.
    tolerance
        The point is stationary if the gradient can lower the value by at most this fraction.
    curvature_tolerance
        Curvature counts as zero up to this times ‖H‖.
    failure_probability
        The probability that a bound on the smallest eigenvalue from Lanczos' method is wrong.
    max_hvp
        The largest number of Hessian-vector products.
    seed
        Seed for the Lanczos method.
    precision
        Floating-point precision in bits; by default as in the run, or 64.
    out
        A new folder for the report. For a run, the report is written into the run's folder.
    trust
        Run a Python file that came with the run's folder without asking.
    json
        Print the evidence as JSON.
    quiet
        Print nothing but errors.
    """
    check_seed(seed)
    option = add_reader_options(option, reader, problem)
    problem_options = parse_settings("--option", option)

    # If a folder has the name of a built-in problem, `--at` means the problem.
    is_run_folder = Path(problem).is_dir() and (at is None or not is_built_in(problem))
    if is_run_folder:
        _refuse_flags_for_run(Path(problem), {"--at": at, "--out": out, "--option": problem_options})
        subject = _read_run(Path(problem), trust=trust)
    elif at is None:
        raise InputError("--at", got="nothing", expected=f"a file with the point: {problem} is not the folder of a run")
    else:
        if out is not None:
            reports.check_report_folder(out)
        subject = _CertifyInput(problem, problem_options, point_file=at, report_folder=out, precision="64")

    bits = precision or subject.precision
    use_precision(bits)
    target = find_problem(subject.problem, subject.options)
    certificate = certify_point(
        target.problem,
        target.read_point(subject.point_file, "--at"),
        key=seed,
        tolerance=tolerance,
        curvature_tolerance=curvature_tolerance,
        failure_probability=failure_probability,
        max_hvp=max_hvp,
    )

    flags = {
        "at": at,
        "option": option,
        "tolerance": tolerance,
        "curvature-tolerance": curvature_tolerance,
        "failure-probability": failure_probability,
        "max-hvp": max_hvp,
    }
    about: dict[str, Any] = {
        "command": format_command_line("certify", problem, **flags, seed=seed, precision=bits),
        "problem": target.describe_problem(),
        "precision": int(bits),
        "seed": seed,
        "measure": target.compute_metrics(certificate.x),
        **target.describe_readings(),
        **environment(),
    }
    if subject.report_folder is not None:
        reports.write_certificate(subject.report_folder, certificate, about, _draw_direction(target, certificate))

    if json:
        print_json({**about, **certificate.evidence()})
    elif not quiet:
        print_file_readings(target.read_summaries)
        print(certificate)
        print_metrics(about["measure"])
        if subject.report_folder is not None:
            print(f"report: {subject.report_folder / 'index.html'}")
    return 0


class _CertifyInput(NamedTuple):
    """What is certified, where the report goes, and the precision in bits that applies without `--precision`."""

    problem: str
    options: dict[str, Any]
    point_file: Path
    report_folder: Path | None
    precision: str


def _refuse_flags_for_run(folder: Path, flags: dict[str, object]) -> None:
    """Raise an `InputError` if one of these flags has a value, since the run in `folder` decides what they would."""
    for flag, value in flags.items():
        if value:
            raise InputError(
                flag, got="given", expected=f"nothing: point, options and report belong to the run in {folder}"
            )


def _read_run(folder: Path, *, trust: bool) -> _CertifyInput:
    """Read the problem of a folder that `solve --out` wrote. Ask before using code that may be somebody else's."""
    run = reports.read_run(folder)
    if "private" in run:
        expected = "the problem itself, with --at: a certificate has exact values, which must stay out of that folder"
        raise InputError("PROBLEM", got=f"the private run in {folder}", expected=expected)
    confirm_foreign_code(run["problem"]["name"], folder / "run.json", Path.cwd(), trust=trust)
    return _CertifyInput(
        problem=run["problem"]["name"],
        options=run["problem"]["options"],
        point_file=folder / "point.npz",
        report_folder=folder,
        precision=str(run["precision"]),
    )


def _draw_direction(target: CommandProblem, certificate: Certificate) -> dict[str, Any]:
    """Return the problem's pictures of the direction of negative curvature, if the point is a saddle."""
    if certificate.verdict is not Verdict.STRICT_SADDLE:
        return {}
    return dict(target.draw_point(certificate.direction))
