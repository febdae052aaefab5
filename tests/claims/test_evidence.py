"""Evidence: plain values, the files that the package carries, and the hash that tells when they are stale."""

import json
import math
import sys
from importlib import resources
from types import SimpleNamespace

import numpy as np
import pytest

import fallline
from fallline.claims import evidence as module
from fallline.claims.claim import Check, Claim, Scale, Verdict, all_of, run
from fallline.claims.evidence import committed, evidence, is_changed, is_stale, own_hash, source_hash
from fallline.claims.registry import catalog

ROW = catalog()["diffgrad"]


def finding(value=0.5):
    return run(
        Claim(
            name="one",
            statement="it is small",
            refuted_by="it is large",
            kind="bound",
            source="Theorem 1",
            tolerance="1",
            seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 9},
            build=lambda scale, seeds: ({}, [Check("sound", 0.0, "<=", 0.0)]),
            measure=lambda track, **found: found,
            method={"value": np.float64(value), "curve": np.arange(3.0), "ends": [math.inf]},
            control={"value": math.nan},
            differs="none",
            judge=lambda measured: [Check("value", measured["value"], "<=", 1.0, (0.25, 0.75))],
        ),
        "smoke",
    )


def test_evidence_is_plain_and_complete():
    found = evidence(ROW, [finding(), finding(2.0)])
    assert json.loads(json.dumps(found, allow_nan=False)) == found
    assert (found["method"], found["scale"], found["verdict"]) == ("diffgrad", "smoke", "reproduced")
    assert found["sources"] == source_hash(ROW.claim)
    assert {"python", "jax", "numpy"} <= set(found["versions"])
    one = found["claims"][0]
    assert (one["name"], one["statement"], one["seeds"], one["precision"]) == ("one", "it is small", 2, 64)
    assert one["measured"] == {"value": 0.5, "curve": [0, 1, 2], "ends": [None]}
    assert one["control_measured"] == {**one["measured"], "value": None} and one["control"] == "none"
    assert one["hypotheses"] == [
        {"name": "sound", "value": 0, "relation": "<=", "threshold": 0, "interval": None, "met": True}
    ]
    assert one["checks"][0]["interval"] == [0.25, 0.75] and one["checks"][0]["met"] is True
    assert one["control_checks"][0]["value"] is None and one["control_checks"][0]["met"] is False


def test_the_evidence_in_the_package_is_of_methods_that_there_are():
    folder = resources.files("fallline").joinpath("evidence")
    names = {file.name.removesuffix(".json") for file in folder.iterdir()}
    assert names and names <= set(catalog())
    for name in names:
        found = committed(name)
        assert found is not None
        assert found["method"] == name
        for claim in found["claims"]:
            assert claim.get("scale", found["scale"]) == ("full" if claim["name"] in catalog()[name].full else "small")
        assert found["verdict"] == all_of(Verdict(one["verdict"]) for one in found["claims"])


def test_what_the_package_does_not_carry_is_none_and_stale(monkeypatch, tmp_path):
    monkeypatch.setattr(module, "resources", SimpleNamespace(files=lambda package: tmp_path))
    assert committed("diffgrad") is None and is_stale(ROW)
    (tmp_path / "evidence").mkdir()
    file = tmp_path / "evidence" / "diffgrad.json"
    file.write_text(json.dumps(evidence(ROW, [finding()])))
    assert committed("diffgrad")["verdict"] == "reproduced" and not is_stale(ROW) and not is_changed(ROW)
    file.write_text(file.read_text().replace(source_hash(ROW.claim), "0" * 16))
    assert is_stale(ROW)


@pytest.fixture
def sources(monkeypatch, tmp_path):
    """Modules beside those of fallline: `sources(name, text)` writes one, and forgets what was read."""
    monkeypatch.setattr(fallline, "__path__", [*fallline.__path__, str(tmp_path)])

    def write(name, text):
        path = tmp_path / f"{name}.py"
        path.write_text(text)
        module._read.cache_clear()

    yield write
    module._read.cache_clear()


FILES = {
    "hashed_claim": "from .hashed_method import step\nimport fallline.hashed_direct\n",
    "hashed_method": "import numpy\nfrom . import hashed_part as part\n\ndef step():\n    from .hashed_lazy import x\n",
    "hashed_part": "A = 1\n",
    "hashed_direct": "B = 1\n",
    "hashed_lazy": "x = 1\n",
    "hashed_other": "C = 1\n",
}


def test_the_hash_is_over_all_that_is_imported_and_nothing_else(sources):
    for name, text in FILES.items():
        sources(name, text)
    before = source_hash("fallline.hashed_claim")
    assert len(before) == 16 and source_hash("fallline.hashed_claim") == before
    changed = {}
    for name, text in FILES.items():
        sources(name, text + "z = 2\n")
        changed[name] = source_hash("fallline.hashed_claim") != before
        sources(name, text)
    assert changed == {name: name != "hashed_other" for name in FILES}
    assert source_hash("fallline.hashed_claim") == before
    assert not {f"fallline.{name}" for name in FILES} & set(sys.modules)  # read, not imported


@pytest.mark.parametrize(("name", "counts"), [("network", True), ("statistics", True), ("drawing", False)])
def test_what_claims_share_to_measure_with_counts_as_their_own(name, counts, monkeypatch):
    before = own_hash(ROW)
    read = module._read
    monkeypatch.setattr(module, "_read", lambda of: (read(of)[0] + "#" * of.endswith(f".{name}"), read(of)[1]))
    assert (own_hash(ROW) != before) is counts


@pytest.mark.parametrize(
    ("changed", "counts"),
    [("claims.descent", True), ("descent", True), ("parts", True)]
    + [("core", False), ("_engine", False), ("solvers", False), ("certification", False)],
)
def test_a_change_of_the_shared_layers_leaves_the_hash(changed, counts, monkeypatch):
    claims = catalog()["perturbed-gradient-descent"].claim
    before = source_hash(claims)
    read = module._read

    def read_changed(name):
        text, imported = read(name)
        return text + "#" * name.startswith(f"fallline.{changed}."), imported

    monkeypatch.setattr(module, "_read", read_changed)
    assert (source_hash(claims) != before) is counts


def test_only_code_counts(sources):
    text = 'A = 1\n\n\ndef f():\n    """It gives A."""\n    return A\n'
    said = text.replace("It gives A.", "It gives\n\n    the number A.").replace("A = 1\n", "# The number.\nA = 1\n")
    hashes = []
    for version in (text, said, text.replace("return A", "return 'A'")):
        sources("hashed_part", version)
        hashes.append(source_hash("fallline.hashed_part"))
    assert hashes[0] == hashes[1] != hashes[2]


CODE = """
SCALE = 2

class State:
    step: int

def f(x: float, y=1) -> float:
    total: float = x * SCALE  # doubled
    rest = y
    def shift(z):
        nonlocal total
        total += z
    shift(rest)
    return [max for max in (total, rest)], max(x, y)
"""


@pytest.mark.parametrize(
    ("old", "new", "counts"),
    [
        ("# doubled", "# twice", False),
        ("float", "complex", False),
        ("total", "result", False),
        ("shift", "add", False),
        ("x * SCALE", "(x\n * SCALE)", False),
        ("= 2", "= 2.0", True),
        ("x * SCALE", "SCALE * x", True),
        ("(total, rest)", "(rest, total)", True),
        ("rest", "total", True),  # two variables become one
        ("max", "min", True),  # a local name, but also a builtin
        ("y", "w", True),  # callers may pass it by name
        ("step: int", "steps: int", True),
        ("step: int", "step: ClassVar[int]", True),
    ],
)
def test_annotations_and_local_names_do_not_count(sources, old, new, counts):
    assert old in CODE
    sources("hashed_part", CODE)
    before = source_hash("fallline.hashed_part")
    sources("hashed_part", CODE.replace(old, new))
    assert (source_hash("fallline.hashed_part") != before) is counts


def test_a_finding_does_not_count(sources):
    text = 'A = dict(\n    name="a",\n)\n'
    hashes = []
    for version in (text, text.replace(",\n", ',\n    finding="It "\n    "fails.",\n'), text.replace('"a"', '"b"')):
        sources("hashed_part", version)
        hashes.append(source_hash("fallline.hashed_part"))
    assert hashes[0] == hashes[1] != hashes[2]


def test_sources_are_read_once_in_a_process(sources):
    for name, text in FILES.items():
        sources(name, text)
    source_hash("fallline.hashed_claim")
    read = module._read.cache_info().misses
    source_hash("fallline.hashed_method")
    assert module._read.cache_info().misses == read
