"""A result names its algorithm, and not the helper that has built it."""

import re
from pathlib import Path

import numpy as np
import pytest

import fallline as fl
from fallline.core.algorithms.solver import get_algorithm_ids
from fallline.core.results._references import find_algorithm, format_bibtex


def test_private_factories_have_a_public_algorithm():
    source = "".join(file.read_text("utf-8") for file in Path(fl.__file__).parent.rglob("*.py"))
    names = re.findall(r"\boptimizer\((_\w+)", source)
    assert names and [name for name in names if not find_algorithm(name).sources] == []


@pytest.mark.parametrize("name", ["diffgrad", "m_fac", "adaptive_saddle_escape", "psgd_kron", "psgd_lie_groups"])
def test_a_ready_made_transformation_has_its_references(name):
    solver = fl.optimizer(getattr(fl.descent, name)(0.1))
    assert format_bibtex(get_algorithm_ids(solver)) == format_bibtex([name]) != ""


def test_matched_units_have_an_algorithm_and_warnings():
    units = np.random.default_rng(0).normal(size=(20, 3))
    common = fl.landscape.convergent_learning([units, units, units * [1, 0, 1]])
    intact, damaged = common.matches
    assert "Yosinski" in intact.bibtex() and intact.algorithm == common.algorithm
    assert not intact.warnings and damaged.warnings[0] in common.warnings[0]
