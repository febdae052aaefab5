"""Runs on large data: what a chunk copies, passes in blocks, estimated records, and the layout of convolutions."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline import distributed as fd
from fallline.core.checkpoints import run_identity
from fallline.core.objectives import _row_blocks
from fallline.core.running import execution, pacing, progress
from fallline.core.tracing._cpu_rewrites import optimized_for_cpu
from fallline.federated.clients import Clients, select_pooled_rows

# blocks of 1,024 rows, of which the last overlaps
ROWS = 20_011
COLUMNS = 255
BATCH = 64
SGD = fl.optimizer(optax.sgd, learning_rate=0.05)
START = np.zeros(COLUMNS, np.float32)


def squares(w, batch):
    return (batch[0] @ w - batch[1]) ** 2 / 2


@pytest.fixture(scope="module")
def data():
    draw = np.random.default_rng(0)
    X = draw.standard_normal((ROWS, COLUMNS), np.float32)
    return X, X[:, 0] + draw.standard_normal(ROWS, np.float32)


def exact(w, X, y):
    residuals = np.float64(X) @ w - y
    return np.mean(residuals**2) / 2, residuals @ X / len(y)


def largest_intermediate(jaxpr):
    inner = (getattr(p, "jaxpr", p) for eqn in jaxpr.eqns for p in eqn.params.values())
    sizes = [largest_intermediate(p) for p in inner if hasattr(p, "eqns")]
    return max([0, *sizes, *(v.aval.size for eqn in jaxpr.eqns for v in eqn.outvars)])


def problems(data):
    X, y = (a[:20_000] for a in data)
    yield fl.FiniteSum(squares, (X, y), batch_size=BATCH)
    yield fd.Sharded(squares, fd.shard((X, y), 4), batch_size=BATCH)
    yield Clients(squares, [(X[:7], y[:7]), (X[7:], y[7:])], batch_size=BATCH)


def test_passes_in_blocks_give_the_mean_over_all_rows(data):
    w = np.linspace(-0.1, 0.1, COLUMNS, dtype=np.float32)
    X, y = (a[:20_000] for a in data)
    value, gradient = exact(w, X, y)
    for problem in problems(data):
        found = jax.jit(lambda p, w: (p.value(w), *p.value_and_gradient(w), p.hessian(w)(w)))(problem, w)
        np.testing.assert_allclose(found[:2], value, rtol=1e-5)
        np.testing.assert_allclose(found[2], gradient, atol=1e-5)
        np.testing.assert_allclose(found[3], X @ w @ X / len(X), atol=1e-5)


def test_a_pass_holds_the_activations_of_one_block(data):
    def wide(w, batch):
        return jnp.tanh(batch[0] * w).sum(axis=1) * batch[1]

    def level(x, w, batch):
        return wide(w, batch).mean() + x * w @ w

    X, y = data
    cases = [
        (fl.FiniteSum(wide, data, batch_size=BATCH), START),
        (fd.Sharded(wide, fd.shard(data, 4), batch_size=BATCH), START),
        (Clients(wide, [data], batch_size=BATCH), START),
        (fl.bilevel.Bilevel(level, level, upper_data=data, lower_data=data, batch_size=BATCH), (y[0], START)),
    ]
    for problem, x in cases:
        program = jax.make_jaxpr(lambda p, x: (p.measure(x), jax.grad(p.value)(x)))(problem, x)
        assert largest_intermediate(program.jaxpr) <= 1024 * COLUMNS < X.size, problem.label


def test_a_mean_of_blocks_weighs_the_last_rows():
    rows = jnp.arange(11.0)
    assert _row_blocks.mean_of_blocks(lambda part: jnp.mean(part**2) + 1, rows, 4) == pytest.approx(36)


@pytest.mark.parametrize("labels", [np.arange(1000) // 100, np.arange(1000) % 10, np.arange(1013) // 102])
def test_every_block_has_all_classes_however_the_rows_are_sorted(labels):
    """A loss that centers its batch, as batch normalization does, would be 0 on a block of one class."""

    def losses(w, labels):
        return w * (labels - labels.mean()) ** 2

    @jax.jit
    def passes(labels):
        each = _row_blocks.losses_in_blocks(lambda part: losses(1.0, part), labels, 100)
        mean = _row_blocks.mean_of_blocks(jnp.var, labels, 100)
        in_order = _row_blocks.losses_in_blocks(lambda part: part, jnp.arange(len(labels)), 100)
        return (each.mean(), mean, *_row_blocks.gradient_in_blocks(losses, jnp.ones(()), labels, 100)), in_order

    means, in_order = passes(np.float32(labels))
    np.testing.assert_allclose(means, labels.var(), rtol=0.02)
    np.testing.assert_array_equal(in_order, np.arange(len(labels)))


def test_a_subsample_meets_every_class_of_periodic_labels():
    counts = np.bincount(np.asarray(_row_blocks.evenly_spread_rows(2048, 65_536)) % 16, minlength=16)
    assert counts.min() > 100


def test_chunks_get_data_that_are_on_the_device(data, monkeypatch):
    """A NumPy argument would be copied for each chunk, at a cost that grows with the data."""
    on_host = []
    program = execution.select_chunk_program

    def watched(plan):
        def advance(carry, leaves, *numbers, **static):
            on_host.append(sum(leaf.nbytes for leaf in leaves if isinstance(leaf, np.ndarray)))
            return program(plan)(carry, leaves, *numbers, **static)

        return advance

    monkeypatch.setattr(execution, "select_chunk_program", watched)
    fl.minimize(fl.FiniteSum(squares, data, batch_size=BATCH), START, SGD, steps=3, key=0)
    assert on_host and max(on_host) < data[0].nbytes / 100


def test_shards_and_clients_are_not_copied_again(data):
    shards = fd.shard(data, 4)[0]
    assert jax.device_put(shards).unsafe_buffer_pointer() == shards.ctypes.data
    parts = select_pooled_rows([data, data], [np.arange(5), np.arange(3, 2000)])
    rows = Clients(squares, parts).rows[0]
    assert rows.unsafe_buffer_pointer() == parts[0][0].ctypes.data
    np.testing.assert_array_equal(rows, data[0][np.r_[:5, 3:2000]])


def test_default_records_are_estimates_and_the_result_is_exact(data, tmp_path, monkeypatch):
    problem = fl.FiniteSum(squares, data, batch_size=BATCH)
    every = -(-ROWS // BATCH)
    shown = []
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0.0)
    monkeypatch.setattr(progress.ProgressBar, "update", lambda bar, step, words: shown.append(words))
    run = fl.minimize(problem, START, SGD, steps=2 * every, key=0)
    assert re.fullmatch(r"batch loss [\d.]+, value [\d.]+, gradient norm [\d.]+", shown[-1])
    value, gradient = exact(np.asarray(run.x), *data)
    np.testing.assert_allclose([run.value, run.gradient_norm], [value, np.linalg.norm(gradient)], rtol=1e-4)
    np.testing.assert_allclose(run.history["value"][::2], [exact(START, *data)[0], value], rtol=0.15)
    assert run.calls.as_dict() == {"gradient": 1, "minibatch": 2 * every + 3 * 1024 // BATCH}

    fl.minimize(problem, START, SGD, steps=every, key=0, checkpoint=tmp_path)
    resumed = fl.minimize(problem, START, SGD, steps=2 * every, key=0, checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.history["value"], run.history["value"])


def test_a_run_with_exact_records_continues_with_them(data, tmp_path):
    """So do the checkpoints of releases that had no estimates."""
    problem = fl.FiniteSum(squares, data, batch_size=BATCH)
    every = -(-ROWS // BATCH)
    fl.minimize(problem, START, SGD, steps=every, key=0, every=every, checkpoint=tmp_path)
    run = fl.minimize(problem, START, SGD, steps=2 * every, key=0, checkpoint=tmp_path)
    np.testing.assert_allclose(run.history["value"][::2], [exact(START, *data)[0], run.value], rtol=1e-5)


@pytest.mark.slow
def test_a_checkpoint_from_before_the_blocks_continues_with_a_loss_that_couples_its_rows(data, tmp_path, monkeypatch):
    def run(steps):
        def centered(w, batch):
            return squares(w, (batch[0], batch[1] - batch[1].mean()))

        problem = fl.FiniteSum(centered, (data[0][:64, :2], data[1][:64]), batch_size=4)
        return fl.minimize(problem, START[:2], SGD, steps=steps, key=0, checkpoint=tmp_path)

    with monkeypatch.context() as earlier:
        earlier.setattr(run_identity, "describe_software", lambda: {"fallline": "0.2.0"})
        begun = run(16)
    monkeypatch.setattr(_row_blocks, "_BLOCK_ENTRIES", 1)  # blocks of one minibatch
    resumed = run(32)
    assert resumed.steps == 32
    np.testing.assert_array_equal(resumed.history["value"][:2], begun.history["value"])


def test_a_stationary_subsample_is_no_convergence(data):
    y = np.zeros(ROWS, np.float32)
    run = fl.minimize(fl.FiniteSum(squares, (data[0], y), batch_size=BATCH), START, SGD, steps=5, key=0)
    assert run.status.converged and run.steps == 0
    y[np.setdiff1d(np.arange(ROWS), _row_blocks.evenly_spread_rows(1024, ROWS))[0]] = 1
    run = fl.minimize(fl.FiniteSum(squares, (data[0], y), batch_size=BATCH), START, SGD, steps=5, key=0)
    assert run.history["gradient_norm"][0] == 0 and not run.status.converged and run.steps == 5


def test_estimates_of_workers_and_clients_keep_their_weights(data):
    for problem in list(problems(data))[1:]:
        estimate = jax.jit(lambda p, w: p.subsample_for_records(w)[0].value(w))(problem, START)
        assert estimate == pytest.approx(exact(START, *data)[0], rel=0.15)


def test_federated_defaults_find_the_first_layer_in_more_rows_than_a_block(data):
    def loss(w, batch):
        return ((batch[0] @ w["weights"] + w["bias"])[:, 0] - batch[1]) ** 2 / 2

    clients = [(100 * data[0][i::2], data[1][i::2]) for i in range(2)]
    start = {"weights": START[:, None], "bias": np.zeros(1, np.float32)}
    fit = fl.federated.train(loss, start, clients, rounds=10, batch_size=BATCH, held_out=0.05)
    assert "standardized inputs" in fit.remarks[0] and not fit.shortfalls
    assert 100 * fit.x["weights"][0, 0] == pytest.approx(1, abs=0.1)
    # Two records and the loop's last check read 512 rows from each client; no pass reads all training rows.
    assert int(fit.calls.value) == 0 and int(fit.calls.minibatch) == 3 * 8


@pytest.mark.parametrize("groups", [1, 2])
def test_transposed_convolutions_give_the_same_gradient(groups):
    draw = np.random.default_rng(0)
    images, kernel = (draw.standard_normal(shape, np.float32) for shape in ((3, 4, 9, 7), (6, 4 // groups, 3, 2)))

    def loss(images, kernel):
        out = jax.lax.conv_general_dilated(images, kernel, (2, 1), ((1, 0), (2, 1)), feature_group_count=groups)
        return jnp.sum(jnp.sin(out))

    gradient = jax.grad(loss, (0, 1))
    for found, known in zip(
        jax.jit(optimized_for_cpu(gradient))(images, kernel), gradient(images, kernel), strict=True
    ):
        np.testing.assert_allclose(found, known, atol=1e-4)


def test_the_loop_has_only_convolutions_for_which_xla_has_fast_kernels(monkeypatch):
    def loss(kernels, images):
        return jax.lax.conv(jax.lax.conv(images, kernels[0], (1, 1), "SAME"), kernels[1], (2, 2), "VALID").var(
            (1, 2, 3)
        )

    texts = []
    program = execution.select_chunk_program

    def watched(plan):
        def advance(*arguments, **static):
            texts.append(program(plan).lower(*arguments, **static).compile().as_text())
            return program(plan)(*arguments, **static)

        return advance

    monkeypatch.setattr(execution, "select_chunk_program", watched)
    images = np.random.default_rng(0).random((8, 2, 10, 10), np.float32)
    fl.minimize(fl.FiniteSum(loss, images, batch_size=4), jnp.ones((2, 2, 2, 3, 3)), SGD, steps=1, key=0)
    assert set(re.findall(r"dim_labels=([\w>-]+)", texts[0])) == {"b01f_01io->b01f"}


@pytest.mark.slow
def test_a_call_budget_ends_a_run_between_estimated_records(data):
    run = fl.minimize(fl.FiniteSum(squares, data, batch_size=BATCH), START, SGD, stop=fl.call_budget(100), key=0)
    assert run.status.ending == fl.Ending.BUDGET
    assert run.steps == 100 - 1024 // BATCH  # the first record counts too
    np.testing.assert_allclose(run.value, exact(np.asarray(run.x), *data)[0], rtol=1e-5)


@pytest.mark.parametrize(("rows", "batch_size"), [(1024, 32), (2000, 256), (5000, 64), (12_000, 64)])
def test_the_records_of_smaller_data_cost_at_most_a_tenth_of_the_steps(data, rows, batch_size):
    inputs, targets = (array[:rows] for array in data)
    run = fl.minimize(fl.FiniteSum(squares, (inputs, targets), batch_size), START, SGD, steps=640, key=0)
    assert int(run.calls.gradient) == 1  # for the result
    assert 640 < int(run.calls.minibatch) <= 1.1 * 640
    assert run.value == pytest.approx(exact(np.asarray(run.x), *map(np.asarray, (inputs, targets)))[0], rel=1e-4)
