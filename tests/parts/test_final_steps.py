"""The final steps' model is the answer only if it is finite and no worse than the judged one."""

import numpy as np
import pytest

from fallline.core.errors import RunError
from fallline.core.results.status import Ending
from fallline.core.running._job import current_job
from fallline.parts._final_steps import take_final_steps

JUDGED = np.ones(2)


def finish(train, ending=Ending.STEP_LIMIT, steps=1):
    """Return whether the judged model is the answer, and the ending."""
    model, ending = take_final_steps(JUDGED, ending, steps, train, lambda model: model[0])
    return model is JUDGED, ending


@pytest.mark.parametrize(
    ("final", "is_undone"), [([0, 0], False), ([1, 0], False), ([2, 0], True), ([0, np.inf], True)]
)
def test_only_a_finite_model_that_is_no_worse_is_kept(final, is_undone):
    assert finish(lambda steps: np.array(final, float)) == (is_undone, Ending.STEP_LIMIT)


def test_a_divergence_leaves_the_judged_model():
    def diverge(steps):
        raise RunError("diverged")

    assert finish(diverge) == (True, Ending.STEP_LIMIT)


def test_a_stop_leaves_the_judged_model_and_is_reported():
    with current_job() as job:
        assert finish(lambda steps: setattr(job, "stop_reason", Ending.BUDGET)) == (True, Ending.BUDGET)


@pytest.mark.parametrize(("ending", "steps"), [(Ending.DIVERGED, 1), (Ending.STEP_LIMIT, 0)])
def test_nothing_is_trained_after_a_failure_or_without_steps(ending, steps):
    assert finish(lambda steps: pytest.fail("trained"), ending, steps) == (True, ending)
