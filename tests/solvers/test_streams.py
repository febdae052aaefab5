"""The default solver on a `Stream` with a loss in JAX."""

import itertools
import weakref

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

ROWS = np.random.default_rng(0).standard_t(3, size=(1000, 3)) + np.linspace(0, 4, 1000)[:, None]
BATCHES = np.split(ROWS, [300, 600, 900])
START = np.zeros(3)


def losses(x, rows):
    return jnp.log1p((rows - x) ** 2).sum(1)


def squares(x, rows):
    return ((rows - x) ** 2).sum(1)


class Loader:
    """Pass number k yields `read(k)`."""

    def __init__(self, read):
        self.read = read
        self.num_passes = 0

    def __iter__(self):
        self.num_passes += 1
        yield from self.read(self.num_passes)


@pytest.fixture(scope="module")
def center():
    return np.asarray(fl.minimize(fl.FiniteSum(losses, ROWS), START).x)


def test_a_stream_that_can_be_repeated_gives_the_minimum_of_all_its_rows(center):
    """The short last batch counts by its rows."""
    stream = fl.Stream(losses, BATCHES)
    solution = fl.minimize(stream, START)
    assert solution.success and solution.certificate.is_minimum and not solution.warnings
    np.testing.assert_allclose(solution.x, center, atol=1e-5)
    assert fl.certify(stream, START).verdict is fl.Verdict.NOT_STATIONARY


def test_the_rows_may_come_in_any_order_and_their_losses_may_be_averaged():
    def shuffled(k):
        return np.split(np.random.default_rng(k).permutation(ROWS), [0, 300, 600, 900])

    solution = fl.minimize(fl.Stream(lambda x, rows: squares(x, rows).mean(), Loader(shuffled)), START, upper=2.0)
    assert solution.success and not solution.warnings
    np.testing.assert_allclose(solution.x, np.minimum(ROWS.mean(0), 2), atol=1e-5)


def test_only_a_few_batches_are_alive_at_a_time():
    references = []
    alive = []

    def read(_):
        for rows in np.split(ROWS, 20):
            alive.append(sum(reference() is not None for reference in references))
            batch = rows.copy()
            references.append(weakref.ref(batch))
            yield batch

    assert fl.minimize(fl.Stream(squares, Loader(read)), START).success
    assert len(alive) > 60 and max(alive) <= 4


def test_a_run_on_a_stream_resumes_with_its_bits_and_only_with_its_rows(tmp_path):
    whole = fl.minimize(fl.Stream(losses, BATCHES), START)
    assert not fl.minimize(fl.Stream(losses, BATCHES), START, steps=2, checkpoint=tmp_path).success
    with pytest.raises(fl.InputError, match="checkpoint"):
        fl.minimize(fl.Stream(losses, BATCHES[1:]), START, checkpoint=tmp_path)
    resumed = fl.minimize(fl.Stream(losses, BATCHES), START, checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.x64, whole.x64)


def test_a_saddle_of_all_rows_is_left_although_the_first_batch_has_a_minimum_there():
    stream = fl.Stream(lambda x, signs: signs * x**2 + x**4, [np.ones(1), -np.ones(3)])
    assert abs(fl.minimize(stream, 0.0).x) == pytest.approx(0.5, abs=1e-5)


def test_a_run_on_a_stream_crosses_kinks():
    rows = ROWS[:51, 0]
    solution = fl.minimize(fl.Stream(lambda x, rows: jnp.abs(rows - x), np.split(rows, 3)), 0.0)
    assert solution.x == pytest.approx(np.median(rows), abs=1e-4)


REFUSALS = {
    "only once": iter(BATCHES),
    "in a later pass 700": Loader(lambda k: BATCHES if k % 2 else BATCHES[1:]),
    "other rows": Loader(lambda k: [rows + 1e-9 * (k > 3) for rows in BATCHES]),
    "NaN": [*BATCHES, np.full((100, 3), np.nan)],
    "at least one batch": Loader(lambda k: []),
    "had not ended": Loader(lambda k: itertools.cycle(BATCHES)),
}


@pytest.mark.parametrize("cause", REFUSALS)
def test_errors_name_their_cause(cause):
    with pytest.raises(fl.InputError, match=cause):
        fl.minimize(fl.Stream(losses, REFUSALS[cause]), START, seconds=1e-6 if cause == "had not ended" else None)


def test_a_batch_with_time_first_counts_by_its_losses():
    batches = [np.ones((7, 1)), np.ones((1, 2))]
    assert fl.minimize(fl.Stream(lambda x, steps: (x - steps.sum(0)) ** 2, batches), 0.0).x == pytest.approx(3)


@pytest.mark.parametrize("reduce", [jnp.asarray, jnp.mean])
def test_weighted_outputs_do_not_count_as_rows(reduce):
    batches = [(np.zeros((9, 3)), np.ones(3)), (np.ones((1, 3)), np.ones(3))]
    stream = fl.Stream(lambda x, batch: reduce(batch[1] * (x - batch[0]) ** 2), batches)
    assert fl.minimize(stream, 0.0).x == pytest.approx(0.1)


def test_new_rows_are_no_padding():
    growing = Loader(lambda k: [np.arange(3.0 + k)[:, None]])
    with pytest.raises(fl.InputError, match="in a later pass"):
        fl.minimize(fl.Stream(lambda x, rows: (x - rows[:, 0]) ** 2, growing), 0.0, steps=3)


TABLES = [np.ones((1, 3), np.float32), np.zeros((9, 3), np.float32)]
VECTOR_LOSSES = {
    "column means": (lambda x, rows: ((x - rows) ** 2).mean(0), TABLES, 0.1),
    "a square batch first": (lambda x, rows: ((x - rows) ** 2).mean(0), [np.ones((3, 3)), TABLES[1]], 0.25),
    "coupled rows": (lambda x, rows: (x - rows.mean(0)[:2]) ** 2 + len(rows), TABLES, 0.1),
    "time first": (lambda x, steps: (x - steps.sum(0)) ** 2, [np.ones((1, 2)), np.ones((5, 2))], 3),
    "time first, flat at 0": (lambda x, steps: (x * steps.sum(0) - 1) ** 2, [np.ones((1, 2)), np.ones((3, 2))], 0.4),
    "means over time": (lambda x, steps: ((x - steps) ** 2).mean(0), [np.ones((7, 2)), np.zeros((4, 3))], 0.4),
}


@pytest.mark.slow
@pytest.mark.parametrize("library", ["JAX", "PyTorch"])
@pytest.mark.parametrize("name", VECTOR_LOSSES)
def test_a_vector_of_losses_may_belong_to_columns_or_to_sequences(name, library):
    loss, batches, expected = VECTOR_LOSSES[name]
    start = 0.0 if library == "JAX" else pytest.importorskip("torch").zeros(()).double()
    assert float(fl.minimize(fl.Stream(loss, batches), start).x) == pytest.approx(expected)
