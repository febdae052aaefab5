"""Products of random features against the kernel."""

import numpy as np
import pytest

from fallline.federated._fzoos.fourier import fourier_features


@pytest.mark.extended
@pytest.mark.slow
def test_the_products_are_the_gaussian_kernel():
    points = np.random.default_rng(0).normal(size=(5, 3)).astype(np.float32)
    features = np.asarray(fourier_features(3, 40_000, 2.0)(points))
    kernel = np.exp(-np.sum((points[:, None] - points) ** 2, axis=2) / 8)
    np.testing.assert_allclose(features @ features.T, kernel, atol=4 / np.sqrt(40_000))
