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
        fl.networks.shallow_to_cnn(module)
    with pytest.raises(fl.InputError, match=message):
        fl.networks.unit_axes(module, np.ones(2, np.float32))
