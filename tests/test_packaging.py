"""What is shipped: the wheel's data, the metadata, a light import, and every code block of the documents."""

import ast
import contextlib
import importlib
import importlib.metadata
import io
import operator
import pkgutil
import re
import subprocess
import sys
import tomllib
from importlib import resources
from pathlib import Path
from types import ModuleType

import jax
import pytest
from packaging.requirements import Requirement

import fallline
from fallline.claims.registry import catalog

ROOT = Path(__file__).resolve().parent.parent
BLOCK = re.compile(r"^```python\n(.*?)^```", re.DOTALL | re.MULTILINE)
PAGES = [page for folder in ("", "guides", "reference", "benchmarks") for page in (ROOT / "docs" / folder).glob("*.md")]
DOCUMENTS = sorted([ROOT / "README.md", ROOT / "ARCHITECTURE.md", ROOT / "CONTRIBUTING.md", *PAGES])


def python(*args: str, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *args], env=environment, capture_output=True, text=True, timeout=300)


README_SAYS = ("chains reached 0.99879", "local minimum", "PSGD, lr 0.01   0.015", "AdamW, lr 0.03  0.019")
WITH_CODE = [
    pytest.param(path, id=path.name, marks=pytest.mark.release)
    for path in DOCUMENTS
    if path.name != "README.md" and BLOCK.search(path.read_text("utf-8"))
]


@pytest.mark.slow
def test_the_code_of_the_readme_prints_what_it_says(tmp_path, monkeypatch, child_environment):
    monkeypatch.chdir(tmp_path)

    # The third decimal of a training loss depends on PyTorch's kernels, and these are the same on all x86 processors.
    portable_kernels = {"MKL_CBWR": "COMPATIBLE", "ATEN_CPU_CAPABILITY": "default", "MPLBACKEND": "Agg"}
    code = "\n".join(BLOCK.findall((ROOT / "README.md").read_text("utf-8")))
    done = python("-c", code, environment=child_environment | portable_kernels)
    assert done.returncode == 0, done.stderr
    assert [words for words in README_SAYS if words not in done.stdout] == []


@pytest.mark.slow
@pytest.mark.parametrize("path", WITH_CODE)
@pytest.mark.may_diverge  # two guides show a divergence
def test_the_code_blocks_of_a_document_run(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scope = {"__name__": "__main__"}
    has_64_bits = jax.config.jax_enable_x64
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            for block in BLOCK.findall(path.read_text("utf-8")):
                exec(compile(block, path.name, "exec"), scope)
    finally:  # a document may switch to 64 bits
        jax.config.update("jax_enable_x64", has_64_bits)


def test_the_readme_says_what_it_is_then_the_commands_an_example_and_the_limits():
    text = (ROOT / "README.md").read_text("utf-8")
    order = ["**fallline** is", "pip install", "make demo", "make test", "```python", "## Limits"]
    assert sorted(order, key=text.index) == order
    assert len(text.splitlines()) <= 120
    assert len(text.split()) <= 1000
    for name in re.findall(r"`fl\.([\w.]+)", text):
        operator.attrgetter(name)(fallline)


@pytest.mark.slow
def test_the_demo_agrees_with_known_answers_and_warns_of_nothing(tmp_path, child_environment):
    filters = ["-W", "error::UserWarning", "-W", "ignore:Error reading persistent compilation cache"]
    done = python(*filters, str(ROOT / "examples" / "demo.py"), str(tmp_path), environment=child_environment)
    assert done.returncode == 0, done.stderr
    known = (
        "72.4622 ± 1.734; NIST: 72.4622 ± 1.734",
        "global minimum of value -959.6407",
        "activation before the loss",
    )
    assert all(words in done.stdout for words in known), done.stdout
    nearest, best = map(float, re.findall(r"local minimum with loss (\S+)", done.stdout))
    assert best < 1.0 and nearest > 1.2  # With one coin missed, the loss is 1.04 or more.
    assert (tmp_path / "index.html").read_text("utf-8").count("<svg") == 5


def test_links_between_the_documents_lead_somewhere():
    for path in [*DOCUMENTS, ROOT / "examples" / "README.md"]:
        for target in re.findall(r"\]\((?!https?:|#)([^)#]+)", path.read_text("utf-8")):
            assert (path.parent / target).exists(), f"{path.name}: {target}"


@pytest.mark.parametrize("name", ["py.typed", "catalog/diffgrad.toml"])
def test_the_package_holds_its_data(name):
    assert resources.files("fallline").joinpath(name).is_file()


def test_the_version_is_the_same_everywhere():
    citation = (ROOT / "CITATION.cff").read_text("utf-8")
    assert f"\nversion: {fallline.__version__}\n" in citation
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        assert importlib.metadata.version("fallline") == fallline.__version__


def test_every_requirement_has_an_exact_version_for_make():
    pinned = {line.partition("==")[0].lower() for line in (ROOT / "constraints.txt").read_text().splitlines()}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    wanted = {re.split(r"[\[>=<!;\s]", r)[0] for r in project["dependencies"] + sum(extras.values(), [])}
    assert wanted - {"fallline"} <= pinned


def test_requirements_have_no_upper_bounds():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    for requirement in project["dependencies"]:
        assert re.fullmatch(r"[a-z0-9-]+>=[0-9.]+", requirement.partition(";")[0]), requirement


def test_the_oldest_scikit_learn_allowed_has_validate_data():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    needs = {need.name: need for need in map(Requirement, project["dependencies"])}
    assert "1.5.2" not in needs["scikit-learn"].specifier


def test_only_the_tracing_subpackage_reads_jaxprs():
    inside = re.compile(r"\.(eqns|invars|outvars|constvars|primitive)\b|ClosedJaxpr|jaxpr_as_fun")
    package = Path(fallline.__file__).parent
    readers = {file.parent for file in package.rglob("*.py") if inside.search(file.read_text("utf-8"))}
    assert readers == {package / "core" / "tracing"}


@pytest.mark.slow
def test_import_loads_nothing_that_only_a_part_needs():
    lazy = ("matplotlib", "sklearn", "rich", "jinja2", "cyclopts", "flax", "scipy.optimize")
    done = python("-c", f"import fallline, sys; print([name for name in {lazy} if name in sys.modules])")
    assert done.returncode == 0, done.stderr
    assert ast.literal_eval(done.stdout) == []


ROOMS = sorted({row.room for row in catalog().values()})


def test_import_loads_no_room():
    done = python("-c", f"import fallline, sys; print([r for r in {ROOMS} if f'fallline.{{r}}' in sys.modules])")
    assert done.returncode == 0, done.stderr
    assert ast.literal_eval(done.stdout) == []


def test_type_checkers_see_every_room():
    block, _ = (node for node in ast.parse(Path(fallline.__file__).read_text("utf-8")).body if isinstance(node, ast.If))
    packages = {*ROOMS, "compat", "diagnosis", "fitting", "problems", "report"}
    assert {alias.name for node in block.body if not node.module for alias in node.names} == packages
    assert packages <= set(dir(fallline))

    functions_and_classes = {alias.name: node.module for node in block.body if node.module for alias in node.names}
    assert functions_and_classes == fallline._MODULES_OF_LAZY_NAMES


def test_fitting_and_diagnosis_are_loaded_at_their_first_use():
    program = """
import sys, fallline as fl
assert not {"fallline.fitting", "fallline.diagnosis"} & set(sys.modules)
assert set(fl.__all__) <= set(dir(fl))
assert fl.Fit is fl.fitting.result.Fit
assert fl.Monitor is fl.diagnosis.monitor.Monitor and not hasattr(fl.fitting, "absent")
from fallline import *
assert callable(fit) and callable(diagnose) and callable(watch)
"""
    done = python("-c", program)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("room", ["", *ROOMS, "compat", "problems"])
def test_all_public_names_exist_and_are_documented(room):
    place = getattr(fallline, room) if room else fallline
    for name in place.__all__:
        assert getattr(place, name).__doc__, name


@pytest.mark.parametrize("room", ROOMS)
def test_a_function_never_turns_into_the_module_that_has_its_name(room):
    place = getattr(fallline, room)
    for module in pkgutil.iter_modules(place.__path__, f"{place.__name__}."):
        importlib.import_module(module.name)
    assert [name for name in place.__all__ if isinstance(getattr(place, name), ModuleType)] == []


def test_a_name_that_there_is_not():
    with pytest.raises(AttributeError, match="module 'fallline' has no attribute 'zebra'"):
        fallline.zebra  # noqa: B018


@pytest.mark.slow
def test_the_command_says_what_it_can():
    done = python(
        "-c", "import sys; sys.argv = ['fallline', '--help']; from fallline.cli import main; sys.exit(main())"
    )
    assert done.returncode == 0, done.stderr
    assert "certify" in done.stdout
