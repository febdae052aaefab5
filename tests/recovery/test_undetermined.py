"""What a run must say aloud: unknowns that its data leave open, a divergence, and an option without effect."""

import numpy as np
import optax
import pytest

import fallline as fl
from fallline import recovery as fr

pytestmark = pytest.mark.usefixtures("x32")

RNG = np.random.default_rng(0)


@pytest.mark.extended
@pytest.mark.slow
def test_a_pixel_that_no_mask_lets_through_is_named():
    signal = RNG.random(64)
    masks = RNG.choice([-1.0, 1.0], (8, 64)) * (np.arange(64) != 5)
    data = sum(tap * np.roll(masks * signal, k, axis=1) for k, tap in enumerate([0.5, 0.25, 0.25]))
    with pytest.warns(UserWarning, match=r"do not determine 1 of the signal entries \(5\)"):
        result = fr.blind_deconvolution(masks, data, 3)
    assert result.undetermined["signal entries"].tolist() == [5]
    np.testing.assert_allclose(np.delete(result.signal - signal, 5), 0, atol=1e-4)


@pytest.mark.parametrize(("last", "expected"), [([0, 0, 0], [3]), ([1, 0, 2], [0, 2, 3])])
def test_coordinates_in_the_null_space_are_named(last, expected):
    rows = np.random.default_rng(0).normal(size=(30, 3))
    rows = np.column_stack([rows, rows @ last])
    with pytest.warns(UserWarning, match="do not determine"):
        result = fr.recover(rows, rows @ np.ones(4), steps=2)
    assert result.undetermined["coordinates"].tolist() == expected


def test_dependent_columns_in_different_units_are_named():
    rows = np.random.default_rng(0).normal(size=(30, 3))
    rows = np.column_stack([rows, 1e3 * rows[:, 1]])
    with pytest.warns(UserWarning, match="columns of the matrix are dependent"):
        assert fr.recover(rows, rows @ np.ones(4), steps=2).undetermined["coordinates"].tolist() == [1, 3]


def test_blocks_of_entries_that_share_no_line_are_named():
    blocks = np.arange(21) < 12
    rows, columns = np.nonzero(blocks[:, None] == blocks)
    z = 1 + np.random.default_rng(0).random(21)
    with pytest.warns(UserWarning, match="no chain of entries|degrees of freedom"):
        found = fr.matrix_completion(rows, columns, z[rows] * z[columns], (21, 21), 1).undetermined
    assert {name: lines.tolist() for name, lines in found.items()} == dict.fromkeys(
        ("separate rows", "separate columns"), list(range(12, 21))
    )


@pytest.mark.extended
@pytest.mark.slow
def test_a_row_without_entries_is_named_by_matrix_sensing():
    rows, columns = np.nonzero(np.outer(np.arange(6) != 2, np.ones(6)))
    found = fr.matrix_sensing(fr.Entries(rows, columns, (6, 6)), 1.0 + rows * columns, 1, steps=2)
    assert found.undetermined["rows"].tolist() == [2]


@pytest.mark.extended
@pytest.mark.slow
def test_dependent_columns_of_a_code_are_named():
    codes = np.random.default_rng(0).normal(size=(1, 128, 6))
    codes[0, :, 4] = codes[0, :, 1]
    with pytest.warns(UserWarning, match="0 or dependent"):
        found = fr.nonconvex_demixing(codes, codes[0].sum(axis=1), 2, steps=2)
    assert found.undetermined["signal entries"].tolist() == [1, 4]


def test_a_node_that_no_measurement_sees_is_named():
    rows = np.random.default_rng(0).normal(size=(30, 6)) * (np.arange(6) != 2)
    found = fl.constrained.graph_sto_iht(rows, rows[:, 0], None, 1)
    assert found.undetermined["coordinates"].tolist() == [2] and "(2)" in found.warnings[0]


@pytest.mark.extended
@pytest.mark.slow
def test_subgm_names_a_row_that_no_measurement_sees():
    is_seen = np.arange(4) != 2
    measure = np.random.default_rng(0).normal(size=(40, 4, 4)) * np.outer(is_seen, is_seen)
    with pytest.warns(UserWarning, match="do not determine"):
        found = fr.subgm_robust_recovery(measure, measure.sum(axis=(1, 2)), 1, steps=2)
    assert found.undetermined["rows"].tolist() == [2]


@pytest.mark.extended
@pytest.mark.slow
def test_a_neumann_network_names_the_coordinates_that_its_examples_decide():
    signals = np.random.default_rng(0).normal(size=(40, 3))
    rows = np.array([[1.0, 0, 0], [0, 1, 1]])
    found = fr.neumann_networks(rows, signals @ rows.T, signals, blocks=0, steps=1)
    assert found.undetermined["coordinates"].tolist() == [1, 2]


def test_convotron_names_the_weight_that_no_patch_excites():
    X = np.random.default_rng(0).normal(size=(40, 3)) * [1, 0, 1]
    with pytest.raises(fl.InputError, match=r"in the weights 1\)"):
        fr.convotron(X, np.maximum(X[:, 0], 0), 3)


def test_a_sweep_counts_its_diverged_runs():
    solvers = [fl.optimizer(optax.sgd, learning_rate=rate) for rate in (0.1, 1e6, 1e7)]
    with pytest.warns(UserWarning, match="2 of 3 runs diverged"):
        fl.sweep(lambda x: x**2, 1.0, solvers)


def test_a_diverged_run_warns():
    with pytest.warns(UserWarning, match="the run diverged at step .* smaller step size"):
        fl.minimize(lambda x: x**2, 1.0, fl.optimizer(optax.sgd, learning_rate=1e6))


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (lambda: fl.descent.last_iterate_schedule(0.1, 10, strong_part="h"), "strong_part"),
        (lambda: fl.descent.adaptive_saddle_escape(0.1, t_thresh=5), "t_thresh"),
        (lambda: fl.distributed.mem_sgd(step_size=0.1, gamma=3.0), "gamma"),
        (lambda: fl.online.optimistic_omd(1.0, horizon=8), "horizon"),
        (lambda: fl.transport.costs(np.ones((2, 2)), function=abs), "function"),
        (lambda: fl.structure.notears_topo(RNG.normal(size=(30, 2)), penalty=1.0), "penalty"),
        (lambda: fl.distributed.diff2(sampled=0.5), "sampled"),
        (lambda: fl.constrained.exact_augmented_lagrangian(superlinear=True), "superlinear"),
        (lambda: fl.constrained.graph_sto_iht(np.eye(3), [1.0, 2, 0], None, 2, pruning="strong"), "pruning"),
        (lambda: fl.federated.fed_curricula(order="vanilla", until=0.5), "until"),
        (lambda: fl.federated.fed_curricula(rounds=10), "rounds"),
        (lambda: fl.policy.team_ppo(sparsity=1.0), "sparsity"),
        (lambda: fl.landscape.initial_factors(0, 3, scale=1.0), "scale"),
    ],
)
def test_an_option_without_effect_warns(call, name):
    with pytest.warns(UserWarning, match=f"{name} has no effect"):
        call()
