"""Our methods against the stored numbers of their authors' code, which `benchmarks.authors.steps` writes."""

import importlib
import json
from pathlib import Path

import pytest

from fallline.claims.registry import catalog

pytestmark = pytest.mark.slow  # The drivers import PyTorch.

ROOT = Path(__file__).parents[1]
LINES = (ROOT / "benchmarks/results/authors/numbers.jsonl").read_text("utf-8").splitlines()
STORED = {f"{row['method']}: {row['subject']}": row for row in map(json.loads, LINES)}


@pytest.fixture
def comparisons(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.syspath_prepend(ROOT)
    return {one.name: one for one in importlib.import_module("benchmarks.authors.steps").COMPARISONS}


def test_each_comparison_has_numbers_from_its_commit(comparisons):
    sources = {name: (row["repository"], row["commit"]) for name, row in STORED.items()}
    assert sources == {name: comparison.repository for name, comparison in comparisons.items()}


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:lower. it has a kink")  # BO-REP's authors penalize a norm, which stays far from 0.
@pytest.mark.parametrize("name", STORED)
def test_a_method_agrees_or_declares_its_departure(comparisons, name):
    comparison = comparisons[name]
    difference = comparison.measure_difference(STORED[name]["numbers"])
    if comparison.departure:
        assert difference == pytest.approx(STORED[name]["difference"], rel=0.01)
        assert comparison.departure in " ".join(catalog()[comparison.method].description().split())
    else:
        assert difference <= comparison.tolerance
