"""What `make test` leaves out: known tests under their subjects, and which changes make them run again."""

import pytest

import unchanged
from fallline.claims import evidence

OF_METHODS = "tests/conformance/test_methods.py::test_solvers_and_transformations"


@pytest.fixture
def digest():
    """`digest(subject, changed)`, as if the text of the module `changed` were another."""
    read = evidence._read

    def digest(subject, changed=None):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(evidence, "_read", lambda name: ("other", ()) if name == changed else read(name))
            return unchanged.digest.__wrapped__(subject)

    return digest


@pytest.mark.parametrize(
    ("test", "subject"),
    [
        ("tests/core/test_loop.py::test_a[1]", "tests/core/test_loop.py"),
        (f"{OF_METHODS}[runs_repeat-adaptive-saddle-escape]", "adaptive-saddle-escape"),
        (f"{OF_METHODS}[calls_are_those_made-diffgrad]", None),
        ("tests/conformance/test_methods.py::test_resume[diffgrad]", "diffgrad"),
        ("tests/conformance/test_methods.py::test_evidence_is_committed[diffgrad]", None),
        ("tests/conformance/test_optax.py::test_behind_a_mask[diffgrad]", "diffgrad"),
        ("tests/conformance/test_bad_calls.py::test_bad_arguments[diversify]", "diverse-networks"),
        ("tests/conformance/test_bad_calls.py::test_bad_arguments[diversity]", None),
        ("tests/conformance/test_bad_calls.py::test_bad_arguments[minimize]", None),
        ("tests/conformance/test_first_call.py::test_the_first_call[diffgrad]", None),
    ],
)
def test_a_test_has_its_subject(test, subject):
    assert unchanged.subject(test) == subject


@pytest.mark.parametrize(
    ("subject", "changed", "runs"),
    [
        ("diffgrad", "fallline.descent.diffgrad", True),
        ("diffgrad", "fallline.core.loop", False),
        ("tests/recovery/test_matrix_sensing.py", "fallline.recovery.operators", True),
        ("tests/recovery/test_matrix_sensing.py", "fallline.core.loop", False),
        ("tests/core/test_loop.py", "fallline.core.loop", True),
        ("tests/front/test_minimize.py", "fallline.core.loop", True),
        ("tests/front/test_minimize_edges.py", "fallline.front.minimize", True),
    ],
)
def test_a_change_runs_what_uses_it(digest, subject, changed, runs):
    assert (digest(subject) != digest(subject, changed)) is runs


def test_what_always_runs_is_never_recorded(monkeypatch, tmp_path):
    monkeypatch.setattr(unchanged, "PASSED", tmp_path / "passed.json")
    loop, sweep = "tests/core/test_loop.py", "tests/core/test_sweep.py"
    unchanged.write({f"{loop}::a": True, f"{loop}::b": False, f"{sweep}::a": True, "tests/test_packaging.py::a": True})
    assert unchanged.read() == {sweep: unchanged.digest(sweep)}
    assert unchanged.is_unchanged(f"{sweep}::b", unchanged.read())
    assert not unchanged.is_unchanged(f"{loop}::a", unchanged.read())
    assert not unchanged.is_unchanged("tests/test_packaging.py::a", unchanged.read())


def test_a_record_grows_and_forgets_what_fails(monkeypatch, tmp_path):
    monkeypatch.setattr(unchanged, "PASSED", tmp_path / "passed.json")
    loop, sweep = "tests/core/test_loop.py", "tests/core/test_sweep.py"
    unchanged.write({f"{loop}::a": True})
    unchanged.write({f"{sweep}::a": True})
    assert set(unchanged.read()) == {loop, sweep}
    unchanged.write({f"{loop}::a": False})
    assert set(unchanged.read()) == {sweep}


def test_the_cells_of_a_page_run_again_when_it_changes(monkeypatch, tmp_path):
    page = tmp_path / "page.md"
    page.write_text("```{code-cell}\nfallline.transport\n```\n", "utf-8")
    monkeypatch.setattr(unchanged, "PAGES", tmp_path)
    monkeypatch.setattr(unchanged, "PASSED", tmp_path / "passed.json")
    unchanged.record_pages()
    unchanged.page_digest.cache_clear()
    assert unchanged.pages_that_ran() == ["page.md"]
    page.write_text("```{code-cell}\nfallline.recovery\n```\n", "utf-8")
    unchanged.page_digest.cache_clear()
    assert unchanged.pages_that_ran() == []


def test_the_version_of_an_optional_package_counts_where_it_is_named():
    always, named = ({pin.partition("==")[0] for pin in unchanged.versions(text)} for text in ("", "import flax"))
    assert {"jax", "jaxlib", "numpy", "scikit-learn"} <= always
    assert named - always == {"flax"}
