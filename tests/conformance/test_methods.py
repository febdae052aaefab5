"""Every row of the catalog, against all that must hold for its kind."""

import dataclasses
import re
from pathlib import Path

import jax
import pytest

from conformance.cases import CASES
from conformance.checks import (
    CHECKS,
    a_resumed_run_is_the_unbroken_one,
    claims_are_complete,
    unoptimized,
)
from conformance.smoke_bands import BANDS, LIKE_CONTROL, SMOKE_SEEDS
from fallline.claims.claim import Scale, Verdict, run
from fallline.claims.evidence import claims_of, committed, is_changed
from fallline.claims.registry import KINDS, catalog

TESTS = Path(__file__).resolve().parent.parent
# Of the drivers those that are solvers, and so have a case.
KINDS_RUN = ("solver", "transformation", "round")
RUNNABLE = [name for name, row in catalog().items() if row.kind in KINDS_RUN or name in CASES]


@pytest.fixture(autouse=True)
def _double():
    with jax.enable_x64(True):
        yield


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
@pytest.mark.parametrize("name", RUNNABLE)
def test_a_solver_or_transformation_conforms(name, tmp_path, subtests):
    """All checks of a method in one test, so that they share its compiled programs.

    The first check compiles the run in float64 as for users, and most of the others use that program.
    """
    assert name in CASES, f"{name}: write tests/conformance/cases/{catalog()[name].snake}.py"
    with subtests.test("a_resumed_run_is_the_unbroken_one"):
        a_resumed_run_is_the_unbroken_one(CASES[name], tmp_path)
    for check in CHECKS:
        with subtests.test(check.__name__), unoptimized():
            check(CASES[name])


@pytest.mark.parametrize("name", catalog())
def test_the_row_is_complete_and_everything_has_the_name_of_the_method(name):
    row = catalog()[name]
    assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", name)
    assert len(row.have) < 110 and not re.search(r"^I |[.`]", row.have), f"{name}: not short: I have {row.have}."
    assert all(kind in KINDS and row.load(function).__doc__ for function, kind in row.kinds.items())
    said = row.description()
    for paragraph in ("Source", "Guarantee", "Departures"):
        assert f"\n\n{paragraph}" in said, f"{name}: the docstring of the module has no paragraph '{paragraph}: …'"
    assert row.source.title in " ".join(said.split()), f"{name}: the module does not name its paper"


@pytest.mark.known_answer
def test_every_method_has_a_known_answer_in_the_quick_tests():
    for row in catalog().values():
        file = TESTS.joinpath(*row.module.split(".")[1:-1], f"test_{row.snake}.py")
        assert file.is_file(), f"{row.id}: no test file {file}"
        assert "\n@pytest.mark.known_answer\n" in file.read_text("utf-8"), f"Mark a test in {file} as `known_answer`."


@pytest.mark.parametrize("name", catalog())
def test_the_claims_are_complete(name):
    claims_are_complete(catalog()[name])


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:X. (the errors of|in these units) column:UserWarning")  # some data are uneven
@pytest.mark.optimized
@pytest.mark.parametrize(
    ("name", "index"), [(name, i) for name, row in catalog().items() for i in range(len(claims_of(row)))]
)
@pytest.mark.may_diverge  # negative controls and trials of step sizes do
def test_the_claims_at_smoke_scale(name, index):
    """The verdict is that of the committed evidence, or where the small sample gives another, the numbers are known."""
    claim = claims_of(catalog()[name])[index]
    key = f"{name}/{claim.name}"
    seeds = {**claim.seeds, Scale.SMOKE: SMOKE_SEEDS.get(key, claim.seeds[Scale.SMOKE])}
    finding = run(dataclasses.replace(claim, seeds=seeds), Scale.SMOKE)
    if key not in BANDS:
        assert finding.verdict is Verdict(committed(name)["claims"][index]["verdict"]), str(finding)
        return

    def are_in_bands(checks):
        return all(low <= check.value <= high for check, (low, high) in zip(checks, BANDS[key], strict=True))

    assert are_in_bands(finding.checks), str(finding)
    assert key in LIKE_CONTROL or not are_in_bands(finding.control_checks), str(finding)


@pytest.mark.parametrize("name", catalog())
def test_evidence_is_committed(name):
    found = committed(name)
    assert found is not None, f"{name}: run `fallline claim {name} --commit`"
    assert found["scale"] != "smoke"
    row = catalog()[name]
    measured = [claim["name"] for claim in found["claims"]]
    names = [claim.name for claim in claims_of(row)]
    assert measured == (names[: len(measured)] if is_changed(row) else names)  # new claims come last
