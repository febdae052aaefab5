"""A table of variables in other units."""

import numpy as np
import pytest

from fallline.structure import notears_topo
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

WEIGHTS = np.array([[0, 0, 0, 0], [1.0, 0, 0, 0], [0, -1.0, 0, 0], [0, 0, 0.9, 0]])
TABLE = np.random.default_rng(0).standard_normal((500, 4)) @ np.linalg.inv(np.eye(4) - WEIGHTS)


def test_notears_topo(variant):
    """The true graph has the best score only where all errors are alike."""
    check(
        variant,
        lambda: notears_topo(variant.given(TABLE)),
        lambda graph: np.array_equal(graph.weights != 0, WEIGHTS != 0),
        only_flagged=True,
    )
