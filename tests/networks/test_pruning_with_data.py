"""The solver of one layer against known answers, and `prune(data=)` on models of Equinox and Flax."""

import equinox as eqx
import jax
import numpy as np
import pytest
from flax import nnx

from fallline.networks import prune
from fallline.networks._pruning.jax_network import JaxNetwork
from fallline.networks._pruning.layer_solver import CalibrationSample, LayerProblem, measure_moments, rank_units


def normal(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


def problem(weights, dense, inputs):
    return LayerProblem(
        np,
        weights[None],
        measure_moments(np, weights[None], [CalibrationSample(dense[None], inputs[None])], center=False),
    )


@pytest.mark.parametrize("outputs", [3, 300])
def test_moments_are_covariances_also_far_from_the_origin(outputs):
    dense, inputs = normal(2, 1, 50, 400) + 1000
    weights = normal(1, outputs, 400)
    found = measure_moments(
        np,
        weights,
        [CalibrationSample(dense[:, :9], inputs[:, :9]), CalibrationSample(dense[:, 9:], inputs[:, 9:])],
        center=True,
    )
    covariance = np.cov(inputs[0].T, (dense - inputs)[0].T, bias=True)
    np.testing.assert_allclose(found.gram[0], covariance[:400, :400], atol=1e-5)
    np.testing.assert_allclose(found.error_covariance[0], weights[0] @ covariance[400:, :400], atol=1e-4)


@pytest.mark.parametrize("two_of_four", [False, True])
def test_kept_weights_are_the_least_squares_fit_to_the_dense_outputs(two_of_four):
    inputs = normal(4000, 8) + normal(4000, 1)
    dense = inputs @ (np.eye(8) + 0.1 * normal(8, 8))
    weights = normal(5, 8)
    sparse = problem(weights, dense, inputs).prune_weights(0.5, two_of_four=two_of_four)[0]
    assert np.count_nonzero(sparse) == 20
    for old, new in zip(weights, sparse, strict=True):
        np.testing.assert_allclose(new[new != 0], np.linalg.lstsq(inputs[:, new != 0], dense @ old)[0], atol=0.01)


def test_of_duplicate_units_one_stays_and_takes_the_weights_of_both():
    inputs = np.tile(normal(4000, 6), 2)
    weights = normal(20, 12)
    layer = problem(weights, inputs, inputs)
    kept = np.sort(rank_units(np, [layer.start_elimination(np.arange(12)[:, None])], 6)[:6])
    assert sorted(kept % 6) == list(range(6))
    expected = (weights[:, :6] + weights[:, 6:])[:, kept % 6]
    np.testing.assert_allclose(layer.fit_columns(kept)[0][:, kept], expected, atol=0.02)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["weights", "2:4", "units"])
def test_an_equinox_model(pattern):
    model = eqx.nn.MLP(8, 3, 32, 2, key=jax.random.key(0))
    x = normal(600, 3) @ normal(3, 8)
    pruned = prune(model, 0.5, data=[(rows, np.zeros(200)) for rows in np.split(x, 3)], pattern=pattern)
    dense = jax.vmap(model)(x[400:])
    change = np.linalg.norm(jax.vmap(pruned.model)(x[400:]) - dense) / np.linalg.norm(dense - dense.mean(0))
    assert pruned.change == pytest.approx(change, rel=1e-3) and change < 0.25
    assert pruned.mask.layers[1].weight.sum() == (256 if pattern == "units" else 512)
    assert pruned.model.layers[2].weight.all()


class Classifier(nnx.Module):
    def __init__(self, rngs):
        self.stem = nnx.Conv(2, 8, (3, 3), rngs=rngs)
        self.expand = nnx.Conv(8, 16, (3, 3), rngs=rngs)
        self.norm = nnx.BatchNorm(16, use_running_average=True, rngs=rngs)
        self.project = nnx.Conv(16, 8, (3, 3), rngs=rngs)
        self.head = nnx.Linear(8, 3, rngs=rngs)

    def __call__(self, x):
        x = self.stem(x)
        return self.head((x + self.project(nnx.gelu(self.norm(self.expand(x))))).mean((1, 2)))


@pytest.mark.extended
@pytest.mark.slow
def test_a_residual_network_of_flax():
    model = Classifier(nnx.Rngs(0))
    batches = list(normal(3, 32, 5, 5, 2))
    sparse = prune(model, 0.5, data=batches)
    assert [layer.name for layer in sparse.layers] == ["stem.kernel", "expand.kernel", "project.kernel"]
    assert sparse.success and sparse.sparsity == 0.5
    small = prune(model, 0.5, data=batches, pattern="units")
    assert small.change < 0.3 and small.model.project.kernel.shape == (3, 3, 8, 8)
    assert small.model.norm.mean.shape == (8,) and model.norm.mean.shape == (16,)


@pytest.mark.extended
@pytest.mark.slow
def test_the_patches_times_the_matrix_are_the_convolution():
    model = eqx.nn.Conv2d(4, 6, (3, 2), 2, 1, groups=2, use_bias=False, key=jax.random.key(0))
    x = normal(2, 4, 5, 5)
    network = JaxNetwork(model, [x])
    (layer,) = network.graph.nodes_by_layer
    product = (
        next(network.read_layer_inputs(None, 0, layer, 0)) @ layer.weight_matrices(np, network.arrays["weight"]).mT
    )
    np.testing.assert_allclose(
        product.swapaxes(0, 1).ravel(), np.moveaxis(jax.vmap(model)(x), 1, -1).ravel(), atol=1e-5
    )


@pytest.mark.extended
@pytest.mark.slow
def test_every_output_of_a_jax_model_counts():
    class Towers(eqx.Module):
        towers: dict

        def __call__(self, x):
            return {name: tower(x) for name, tower in self.towers.items()}

    tower = eqx.nn.MLP(8, 3, 16, 1, key=jax.random.key(0))
    with pytest.warns(UserWarning, match="may be ruined: .* in 'sizes'"):
        prune(Towers({"logits": tower, "sizes": tower}), 0.95, data=normal(256, 8), where=lambda name: "sizes" in name)


class FlaxUNet(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.encode = nnx.Conv(1, 8, (3,), rngs=rngs)
        self.down = nnx.Conv(8, 6, (3,), strides=2, rngs=rngs)
        self.up = nnx.ConvTranspose(6, 4, (2,), strides=2, rngs=rngs)
        self.decode = nnx.Conv(12, 1, (3,), rngs=rngs)

    def __call__(self, x):
        skip = nnx.relu(self.encode(x))
        return self.decode(jax.numpy.concatenate([self.up(nnx.relu(self.down(skip))), skip], -1))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the pruned model may be ruined")  # random weights have no slack
def test_a_skip_connection_of_flax_is_narrowed(x32):
    pruned = prune(FlaxUNet(), 0.5, pattern="units", data=list(normal(4, 16, 16, 1))).model
    assert pruned.up.kernel.shape == (2, 3, 2) and pruned.decode.kernel.shape == (3, 6, 1)
    assert pruned(normal(2, 16, 1)).shape == (2, 16, 1)


def grouped_in_equinox():
    keys = jax.random.split(jax.random.key(0), 3)
    first, last = eqx.nn.Conv1d(3, 24, 1, key=keys[0]), eqx.nn.Conv1d(24, 3, 1, key=keys[1])
    tanh = eqx.nn.Lambda(jax.nn.tanh)
    return eqx.nn.Sequential([first, tanh, eqx.nn.Conv1d(24, 24, 1, groups=3, key=keys[2]), tanh, last])


def grouped_in_flax():
    rngs = nnx.Rngs(0)
    first, last = nnx.Conv(3, 24, (1,), rngs=rngs), nnx.Conv(24, 3, (1,), rngs=rngs)
    return nnx.Sequential(first, nnx.tanh, nnx.Conv(24, 24, (3,), feature_group_count=3, rngs=rngs), nnx.tanh, last)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("build", "shape"), [(grouped_in_equinox, (12, 4, 1)), (grouped_in_flax, (3, 4, 12))])
def test_a_grouped_convolution_is_narrowed(build, shape, x32):
    pruned = prune(build(), 0.5, pattern="units", data=list(0.5 * normal(3, 200, 3, 3)))
    assert shape in [leaf.shape for leaf in jax.tree.leaves(eqx.filter(pruned.model, eqx.is_array))]
    assert pruned.success and pruned.change < 0.3
