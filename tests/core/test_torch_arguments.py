"""Tools that compute in JAX or NumPy detach tensors, and say so if they cannot take a module."""

import numpy as np
import pytest

import fallline as fl
from fallline.core.arrays import inputs
from fallline.core.running._job import accepts_run_options

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "convert", [inputs.as_numpy, inputs.as_arrays, inputs.masked_to_nan, accepts_run_options(list)]
)
def test_data_that_require_a_gradient_are_detached(convert):
    data = torch.eye(2, requires_grad=True)
    for form in data, list(data):
        np.testing.assert_array_equal(convert(form), np.eye(2))
    assert data.requires_grad


def test_a_refusal_names_the_users_module_and_what_the_tool_takes():
    module = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.ReLU(), torch.nn.Linear(3, 1))
    message = r"got Sequential, a PyTorch module, which this tool cannot take; .* Equinox"
    with pytest.raises(fl.InputError, match=message):
        fl.networks.unit_axes(module, np.ones(2, np.float32))
    with pytest.raises(fl.InputError, match="got Sequential, a PyTorch module"):
        fl.inference.adversarial_risk(module, np.eye(2, dtype=np.float32), [1, -1], 0.1, held_out=True)


def test_a_module_serves_as_a_critic_also_inside_a_function():
    module = torch.nn.Flatten()
    x = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
    wrapped = fl.inference.critic_distance(
        x, x + 1, lambda rows: module(torch.tensor(rows, requires_grad=True).float())
    )
    assert str(wrapped) == str(fl.inference.critic_distance(x, x + 1, lambda rows: rows))
    assert str(wrapped) == str(fl.inference.critic_distance(x, x + 1, module))


@pytest.mark.parametrize("convert", [inputs.as_numpy, inputs.masked_to_nan])
def test_data_may_be_bfloat16(convert):
    np.testing.assert_array_equal(convert(torch.eye(2, dtype=torch.bfloat16)), np.eye(2))


def test_a_module_is_minimized_in_the_form_that_its_refusal_advises():
    module = torch.nn.Softplus()
    message = "got Softplus, a PyTorch module, which this tool cannot take.*lambda x"
    with pytest.raises(fl.InputError, match=message):
        fl.minimize(module, np.ones(1, np.float32))
    with pytest.raises(fl.InputError, match=message):
        fl.blackbox.search(module, lower=[1], upper=[2])
    with pytest.raises(fl.InputError, match=message):
        fl.global_minimize(module, lower=[1], upper=[2])
    found = fl.blackbox.search(lambda x: module(torch.tensor(x, requires_grad=True)), lower=[1], upper=[2], calls=200)
    np.testing.assert_allclose(found.x, 1, atol=1e-3)


def test_fits_of_curves_and_posteriors_say_what_they_take_in_place_of_a_module():
    module = torch.nn.Linear(1, 1)
    with pytest.raises(fl.InputError, match="a PyTorch module, which this tool cannot take.*or a formula"):
        fl.fit(module, [1.0, 2.0, 3.0], [2.0, 4.0, 6.0])
    with pytest.raises(fl.InputError, match="a PyTorch module, which this tool cannot take.*a NumPyro program"):
        fl.inference.fit(module, module, np.ones(3, np.float32))


def test_an_estimator_asks_for_data_in_place_of_a_module():
    with pytest.raises(fl.InputError, match="X: got Linear, a PyTorch module; expected an array of data"):
        fl.clustering.PowerKMeans(2).fit(torch.nn.Linear(1, 1))


def test_rated_pairs_may_be_a_tensor():
    pairs = torch.cartesian_prod(torch.arange(6), torch.arange(5))
    ratings = np.random.default_rng(0).normal(size=30) + pairs[:, 0].numpy()
    predictor = fl.recovery.RatingPredictor().fit(pairs, ratings)
    np.testing.assert_array_equal(predictor.predict(pairs), predictor.predict(pairs.tolist()))


def test_points_may_be_tensors():
    point = torch.ones(2, requires_grad=True)
    problem = fl.bilevel.Bilevel(lambda x, y: (y**2).sum(), lambda x, y: ((x - y) ** 2).sum())
    np.testing.assert_allclose(fl.bilevel.reference_hypergradient(problem, (point, point)), [2, 2], rtol=1e-5)
    np.testing.assert_array_equal(fl.distributed.SaddlePoint(1, point, point > 0).saddle, [1, 1])
