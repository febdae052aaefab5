"""What orthogonal training keeps, and what it still learns."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.federated import fot, train


def outputs(model, images):
    return jax.vmap(lambda image: model[2] * model[1](jnp.tanh(model[0](image)).ravel()))(images)


def loss(model, images):
    return jnp.sum((outputs(model, images) - 1) ** 2, axis=1)


@pytest.mark.extended
@pytest.mark.slow
def test_old_outputs_stay_through_a_convolution_a_dense_layer_and_their_biases(x64):
    key = jax.random.key(0)
    draw = np.random.default_rng(0)
    model = eqx.nn.Conv2d(2, 3, 3, key=key), eqx.nn.Linear(12, 2, key=key), jnp.ones(2)
    old, new = draw.normal(size=(2, 3, 2, 4, 4))
    how = {"rounds": 3, "held_out": 0, "batch_size": None}
    first = train(loss, model, [old[:1], old[1:]], fot(0.05, threshold=1), **how)
    assert [int(rank) for rank in first.state.server.ranks] == [12, 3]  # patches, and images
    second = train(loss, first.x, [new[:1], new[1:]], fot(0.05, threshold=1, after=first), **how)
    assert_allclose(outputs(second.x, old), outputs(first.x, old), atol=1e-12)
    assert second.mean_loss < 0.5 * np.mean(second.losses_before)
    assert "layer 0 is full" in str(second)
    with pytest.raises(InputError, match=r"after: .*\[19, 13\]"):
        train(product, np.ones(2), [np.ones((3, 2))], fot(after=first))


def product(x, rows):
    return rows @ x


@pytest.mark.known_answer
@pytest.mark.filterwarnings("ignore:clients. the units")  # this loss has no minimum, so the run is doubted
@pytest.mark.parametrize(("threshold", "rank"), [(0.5, 1), (0.97, 2), (0.9999, 3)])
def test_the_basis_has_the_strongest_directions_of_all_clients(threshold, rank):
    axes = np.eye(60)[:3]  # with 90%, 9.5% and 0.5% of the energy
    clients = [
        np.tile(axis * np.sqrt(energy / n), (n, 1))
        for axis, energy, n in zip(axes, (90, 9.5, 0.5), (3, 150, 20), strict=True)
    ]
    (basis,) = train(product, np.ones(60), clients, fot(threshold=threshold), rounds=1, held_out=0).state.server.bases
    assert_allclose(np.sum(np.square(basis), axis=1), np.arange(60) < rank, atol=0.05)


def squares(x, batch):
    return ((batch[0] @ x["w"] + x["b"])[:, 0] - batch[1]) ** 2 / 2


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("step_size", "unit"), [(None, 1), (None, 1e3), (0.1, 1)])
def test_a_task_is_remembered_although_the_mean_of_its_inputs_has_nearly_all_their_energy(step_size, unit, x64):
    draw = np.random.default_rng(4)
    units = np.array([1, unit, 1])
    old, new = (1.5 + draw.normal(0, spreads, (200, 3)) for spreads in ([0.4, 0, 0], [0.4, 0.4, 0]))
    first = train(squares, {"w": np.zeros((3, 1)), "b": np.zeros(1)}, [(units * old, old[:, 0])], fot(step_size))
    second = train(squares, first.x, [(units * new, new[:, 0] + new[:, 1] - 1.5)], fot(step_size, after=first))
    assert 2 * squares(second.x, (units * old, old[:, 0])).mean() < 0.02 * old[:, 0].var()
    assert 2 * second.mean_loss < 0.02 * new[:, 1].var() and second.success
