"""An unknown option suggests the function's own."""

import numpy as np
import pytest

import fallline as fl


@pytest.mark.parametrize(
    ("option", "suggestion"),
    [("seed", "key"), ("max_iter", "steps"), ("stepsize", "step_size"), ("verbose", "progress")],
)
def test_an_option_of_another_library_is_translated(option, suggestion):
    with pytest.raises(fl.InputError, match=f"did you mean '{suggestion}'"):
        fl.recovery.robust_pca(np.eye(4), 1, **{option: 1})


def test_pythons_own_error_gets_a_suggestion():
    with pytest.raises(TypeError, match=r"search\(\) .* 'seed' \(did you mean 'key'"):
        fl.blackbox.search(np.sum, lower=[0], upper=[1], seed=0)
