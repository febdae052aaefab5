"""Training on a stream of batches, against a loop written by hand."""

import itertools
import weakref

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from numpy.testing import assert_allclose

import fallline as fl
from fallline import distributed as fd

SGD = fl.optimizer(optax.sgd, learning_rate=0.25)
BATCHES = [np.full(4, number, np.float32) for number in (1, 5, 2)]


def location(x, rows):
    return (x[0] - rows) ** 2


def run(batches, steps, solver=SGD, **options):
    return fl.minimize(fl.Stream(location, batches), np.zeros(1, np.float32), solver, steps=steps, key=0, **options)


def by_hand(steps):
    xs = [0.0]
    for batch in itertools.islice(itertools.cycle(BATCHES), steps):
        xs.append((xs[-1] + batch[0]) / 2)
    return np.array(xs)


def test_a_list_starts_again_and_an_iterator_ends_the_run():
    found = run([*BATCHES[:2], BATCHES[2][:3]], 7)
    assert_allclose(found.x, by_hand(7)[-1])
    assert_allclose(found.history["value"][1:], (2 * np.diff(by_hand(7))) ** 2)
    found = run(iter(BATCHES), 7)
    assert found.x == by_hand(3)[-1] and found.warnings == ("the stream ended after 3 of 7 steps",)


def test_batches_are_not_kept():
    alive = []
    counts = []

    def batches():
        while True:
            counts.append(sum(made() is not None for made in alive))
            alive.append(weakref.ref(batch := np.ones(4, np.float32)))
            yield batch

    assert run(batches(), 300).steps == 300 and max(counts) < 60 and len(counts) <= 303


class Stateful:
    """As a `StatefulDataLoader` of torchdata."""

    taken = 0

    def __iter__(self):
        while True:
            self.taken += 1
            yield BATCHES[(self.taken - 1) % 3]

    def state_dict(self):
        return {0: (np.array([self.taken]), b"seed")}

    def load_state_dict(self, state):
        assert state[0][1] == b"seed"
        self.taken = int(state[0][0][0])


class Resumable:
    """As an iterator of Grain."""

    taken = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.taken += 1
        return BATCHES[(self.taken - 1) % 3]

    def get_state(self):
        return bytes([self.taken])

    def set_state(self, state):
        (self.taken,) = state


@pytest.mark.slow
@pytest.mark.parametrize("loader", [lambda: BATCHES, Stateful, Resumable])
def test_a_resumed_run_continues_at_its_position(loader, tmp_path):
    run(loader(), 4, checkpoint=tmp_path)
    assert_allclose(run(loader(), 9, checkpoint=tmp_path).x, by_hand(9)[-1])
    with pytest.warns(UserWarning, match="cannot tell its position"):
        assert_allclose(run(iter(BATCHES), 10, checkpoint=tmp_path).x, by_hand(10)[-1])
    with pytest.raises(fl.InputError, match="its solver is different"):
        run(loader(), 12, fl.optimizer(optax.sgd, learning_rate=0.1), checkpoint=tmp_path)


@pytest.mark.may_diverge
def test_a_bad_batch_is_named():
    found = run([BATCHES[0], BATCHES[0] * np.nan], 5)
    assert found.status.ending is fl.Ending.DIVERGED and found.steps == 2 and np.isfinite(found.x).all()
    for batches, words in ([], "none"), ([["a"]], "one with str"), ([BATCHES[0], (BATCHES[0],)], "at step 2"):
        with pytest.raises(fl.InputError, match=f"batches: .*{words}"):
            run(batches, 5)
    with pytest.raises(fl.InputError, match="only once"):
        fl.certify(fl.Stream(location, iter(BATCHES)), np.zeros(1))


@pytest.mark.slow
@pytest.mark.parametrize("has_workers", [False, True])
def test_running_statistics_follow_the_steps(has_workers):
    def loss(model, rows):
        return (model(rows) ** 2).sum(1)

    batches = list(np.random.default_rng(0).normal(5, 2, (3, 8, 2)).astype(np.float32))
    stream = fd.ShardedStream(loss, batches, 2) if has_workers else fl.Stream(loss, batches)
    solver = fd.double_squeeze(0.25, fd.Plain()) if has_workers else SGD
    found = fl.minimize(stream, nnx.BatchNorm(2, momentum=0.5, rngs=nnx.Rngs(0)), solver, steps=3, key=0)
    assert_allclose(found.x.mean[...], np.array([1, 2, 4]) / 8 @ np.mean(batches, axis=1), rtol=1e-5)
    assert_allclose(jax.device_get(found.x.scale[...]), 1 / 8, rtol=1e-3)
