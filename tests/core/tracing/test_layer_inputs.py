"""Inputs times matrix is what the layer gives, in the layouts of Flax too."""

import jax
import numpy as np
import pytest
from flax import nnx
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.core.arrays.inputs import split_parameters
from fallline.core.tracing.layer_inputs import layer_inputs, layers_of


def test_a_strided_convolution_and_a_dense_layer():
    rngs = nnx.Rngs(0)
    bias = nnx.initializers.ones
    model = nnx.Sequential(
        nnx.Conv(2, 3, (3, 2), 2, bias_init=bias, rngs=rngs), nnx.Linear(3, 3, use_bias=False, rngs=rngs)
    )
    (x, rebuild) = split_parameters(model)
    images = np.random.default_rng(0).normal(size=(2, 5, 4, 2)).astype(np.float32)
    (first, second), inputs = layer_inputs(lambda x, rows: rebuild(x)(rows), x, images)
    assert_allclose(inputs[0] @ first.matrix(x), inputs[1], atol=1e-5)
    assert_allclose(inputs[1] @ second.matrix(x), model(images).reshape(-1, 3), atol=1e-5)
    assert_allclose(rebuild(first.replaced(x, 2 * first.matrix(x)))(images), 2 * model(images), atol=1e-5)


@pytest.mark.parametrize(("loss", "words"), [(lambda w, a: a @ w @ w.T, "in two layers"), (jax.numpy.add, "without")])
def test_shared_weights_and_no_layers_are_refused(loss, words):
    with pytest.raises(InputError, match=words):
        layers_of(loss, np.eye(2, dtype=np.float32), np.ones((1, 2), np.float32))
