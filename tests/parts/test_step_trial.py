"""Step sizes by trial, on losses whose best step size is known."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline import distributed as fd
from fallline.parts.tuning._step_trial import step_size_by_trial


def parabola(x, curvatures):
    """With the curvature c, gradient descent gains most with the step size 1/c, and diverges from 2/c on."""
    return curvatures * jnp.sum(x**2) / 2


def chosen(curvature):
    rows = np.full(100, curvature, np.float32)
    return step_size_by_trial(fl.FiniteSum(parabola, rows), np.ones(2, np.float32), rows, 8, 0.1).step_size


def test_the_step_size_suits_the_curvature_and_grows_at_most_eightfold():
    for curvature in (0.7, 30.0, 3e5):
        assert 0.1 < curvature * chosen(curvature) < 2
    assert chosen(0.01) == 0.8


@pytest.mark.parametrize("curvature", [0.0, np.nan])
def test_where_no_trial_gains_the_default_stays(curvature):
    assert chosen(curvature) == 0.1


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("method", [fd.double_squeeze, fd.topk_sparsified])
def test_a_round_without_a_step_size_takes_the_steps_of_the_chosen_one_and_resumes(method, tmp_path):
    problem = fd.Sharded(parabola, np.full((2, 20), 300, np.float32), batch_size=4)
    start = np.ones(2, np.float32)
    for steps in (10, 40):
        run = fl.minimize(problem, start, method(), steps=steps, key=0, checkpoint=tmp_path)
    given = fl.minimize(problem, start, method(float(run.state.tuning.step_size)), steps=40, key=0)
    assert run.value < 1e-3
    np.testing.assert_allclose(run.x, given.x, atol=1e-7)
    assert run.state.bytes_up == given.state.bytes_up and run.calls.minibatch > given.calls.minibatch
