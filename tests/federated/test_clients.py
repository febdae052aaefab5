"""The problem of unequal clients, and how data are divided."""

import jax
import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.distributed.protocol.federation import make_client
from fallline.federated import Clients, dirichlet_split, train
from fallline.federated.clients import split_held_out_rows


@pytest.mark.extended
@pytest.mark.slow
def test_values_and_gradient_are_weighted_means_over_several_turns(x64):
    clients = np.split(np.random.default_rng(0).normal(size=9001), [1, 5000])
    problem = Clients(lambda x, rows: x * rows, clients, weights=[1, 1, 2])
    means = [own.mean() for own in clients]
    values, (value, gradient) = jax.jit(lambda x: (problem.values(x), problem.value_and_gradient(x)))(np.array(2.0))
    assert_allclose(values, 2 * np.array(means))
    assert_allclose([value / 2, gradient], np.average(means, weights=[1, 1, 2]))


@pytest.mark.extended
@pytest.mark.slow
def test_a_client_draws_its_own_rows_uniformly():
    problem = Clients(lambda x, rows: rows, [np.arange(2), np.arange(2, 5), np.arange(5, 9)], 3000)
    rows = jax.jit(lambda key: make_client(problem, 1, 0).batches(2, key)(1).rows)(jax.random.key(0))
    assert set(rows.tolist()) == {2, 3, 4}
    assert_allclose(np.bincount(rows)[2:], 1000, atol=4 * np.sqrt(3000 * 2 / 9))


@pytest.mark.parametrize("concentration", [0.1, 10.0])
def test_a_dirichlet_split_is_a_partition_with_the_second_moment_of_its_law(concentration):
    labels = np.arange(80_000) % 400
    parts = dirichlet_split(np.arange(80_000), labels, 5, concentration)
    assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(80_000))
    counts = np.array([np.bincount(labels[part], minlength=400) for part in parts])
    together = np.sum(counts * (counts - 1), axis=0) / (200 * 199)
    assert together.mean() == pytest.approx((concentration + 1) / (5 * concentration + 1), abs=4 * together.std() / 20)


def test_nobody_is_left_without_rows():
    assert min(map(len, dirichlet_split(np.arange(40), np.zeros(40), 10, 0.01, least=3))) == 3
    assert [tuple(map(len, split_held_out_rows(np.arange(n), 0.2, 0))) for n in (1, 2, 10)] == [(1, 0), (1, 1), (8, 2)]


@pytest.mark.parametrize("second", [np.ones((0, 2)), np.ones((4, 3)), (np.ones((4, 2)), np.ones(4))])
def test_an_empty_client_or_one_of_another_form_is_named(second):
    with pytest.raises(InputError, match=r"clients\[1\]: got"):
        Clients(lambda x, rows: rows, [np.ones((4, 2)), second])


@pytest.mark.extended
@pytest.mark.slow
def test_the_mean_of_millions_of_rows_keeps_its_digits(x32):
    problem = Clients(lambda x, rows: x + rows, [np.full(3_000_001, 0.693, np.float32)])
    assert jax.jit(Clients.value)(problem, np.float32(0)) == pytest.approx(0.693, rel=4096 * 2**-24)


def test_tables_may_have_truth_values_and_must_have_the_same_columns():
    table = pd.DataFrame({"age": [30.0, 40.0], "smokes": [True, False]})
    assert Clients(np.dot, [table]).rows.tolist() == [[30, 1], [40, 0]]
    with pytest.raises(InputError, match=r"clients\[1\]: got the columns \['smokes', 'size'\]"):
        Clients(np.dot, [table, table.set_axis(["smokes", "size"], axis=1)])
    with pytest.raises(InputError, match=r"held_out\[0\]: got the columns"):
        train(np.dot, np.ones(2), [table], held_out=[table.set_axis(["smokes", "size"], axis=1)])


def test_data_do_not_silently_become_other_numbers(x32):
    with pytest.raises(InputError, match=r"clients\[0\]: .*masked"):
        Clients(np.dot, [np.ma.masked_equal([1.0, -999.0], -999)])
    with pytest.warns(UserWarning, match="converted to 32 bits"):
        problem = Clients(np.dot, [np.array([1, 2**33 + 5])]).of_arrays(np.ones(1), lambda x: x)
    np.testing.assert_allclose(problem.rows, [1, 2**33 + 5], rtol=1e-7)
