"""PyTorch denoisers in plug-and-play recovery."""

import numpy as np
import pytest

from fallline.recovery import FromFunctions, plug_and_play

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("shape", "factors"), [((5, 6), [0.5]), ((5, 6, 3), [0.5, 0.6, 0.8])])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_module_that_shrinks_each_color_gives_a_ridge_regression(shape, factors, is_wrapped):
    shrink = torch.nn.Conv2d(len(factors), len(factors), 1, groups=len(factors), bias=False)
    shrink.weight.data = torch.tensor(factors).reshape(-1, 1, 1, 1)
    module = torch.nn.Sequential(shrink, torch.nn.Dropout())
    denoiser = (lambda image: shrink(image)) if is_wrapped else module
    y = np.random.default_rng(0).normal(size=shape)

    run = plug_and_play(FromFunctions(lambda x: x, lambda x: x, shape), y, denoiser, strength=1)
    np.testing.assert_allclose(run.x, y * factors, atol=2e-3)
    assert module.training
