"""The components of a model are found from its loss, however its variables are laid out."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline._engine.multistart.components import find_components
from fallline._engine.problem.specification import ProblemSpec, open_host_problem

RANDOM = np.random.default_rng(0)
ROWS = RANDOM.normal(50, 10, (30, 2))
MEANS = ROWS[:4]


def find(loss, start, **options):
    """Return the indices of the first component's variables in each set, and the number of calls."""
    with open_host_problem(ProblemSpec(loss, start, **options)) as problem, np.errstate(all="ignore"):
        sets = find_components(problem)
    members = [sorted({int(i) for table in components.tables for i in table[0]}) for components in sets]
    return members, problem.count_calls().total()


def mixture(means, log_scales, logits):
    densities = -(((ROWS[:, None] - means) / jnp.exp(log_scales[:, None])) ** 2).sum(2) / 2 - 2 * log_scales
    return -jax.nn.logsumexp(densities + jax.nn.log_softmax(logits), 1).sum()


@pytest.mark.parametrize("logits", [np.zeros(3), np.array([0.3, -1, 2])])
def test_a_mixture_with_one_weight_less(logits):
    members, calls = find(lambda p: mixture(p[0], p[1], jnp.append(p[2], 0)), (MEANS, np.ones(4), logits))
    assert members == [[0, 1, 8]]
    assert calls < 20


def test_a_fixed_reference_class_does_not_hide_the_others():
    fixed = (False, False, np.arange(4) == 3)
    assert find(lambda p: mixture(*p), (MEANS, np.ones(4), np.zeros(4)), fixed=fixed)[0] == [[0, 1, 8, 12]]


def test_a_flat_vector(dtype):
    start = np.r_[MEANS.ravel(), np.ones(4), np.zeros(4), 1].astype(dtype)
    members, _ = find(lambda x: mixture(x[:8].reshape(4, 2), x[8:12] + x[16], x[12:16]), start)
    assert members == [[0, 1, 8, 12]]


def test_a_list_of_components():
    def loss(components):
        return mixture(*map(jnp.stack, zip(*components, strict=True)))

    assert find(loss, [(mean, 1.0, 0.0) for mean in MEANS])[0] == [[0, 1, 2, 3]]


def test_both_axes_of_a_transition_matrix():
    def loss(p):
        first, second = jnp.exp(-((p[0] - 1) ** 2)), jnp.exp(-(p[0] ** 2))
        return -jnp.log(first @ jax.nn.softmax(p[1]) @ second)

    assert find(loss, (np.arange(3.0), np.zeros((3, 3))))[0] == [[0, 3, 4, 5, 6, 9]]


def test_each_hidden_layer_of_a_network_of_zeros_and_not_its_inputs():
    def loss(p):
        return jnp.sum((jnp.tanh(jnp.tanh(ROWS / 50 @ p[0]) @ p[1]) @ p[2] - 1) ** 2)

    members, _ = find(loss, (np.zeros((2, 3)), np.zeros((3, 3)), np.zeros(3)))
    assert members == [[0, 3, 6, 7, 8], [6, 9, 12, 15]]


@pytest.mark.parametrize("shape", [(5, 3), (15,)])
def test_atoms_and_not_their_coordinates(shape):
    i, j = np.triu_indices(5, 1)

    def energy(x):
        x = x.reshape(5, 3)
        return jnp.sum(1 / ((x[i] - x[j]) ** 2).sum(1))

    assert find(energy, np.cos(np.arange(15.0) ** 2).reshape(shape))[0] == [[0, 1, 2]]


def test_the_work_is_bounded_where_many_axes_have_no_symmetry():
    targets = np.cos(np.arange(180.0)).reshape(20, 3, 3)
    members, calls = find(lambda p: jnp.cosh(jnp.stack(p) - targets).sum(), list(np.ones((20, 3, 3))))
    assert members == []
    assert calls < 200
