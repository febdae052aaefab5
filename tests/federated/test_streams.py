"""Clients with loaders, against FedAvg written in NumPy."""

import itertools

import numpy as np
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline import distributed as fd
from fallline import federated as ff

DRAW = np.random.default_rng(0)
# The last batch of one client is short, and all batches of the other.
BATCHES = [np.split(DRAW.normal(size=n).astype(np.float32), cuts) for n, cuts in ((11, [4, 8]), (6, [3]))]
METHOD = ff.fed_avg(0.5, local_steps=2)


class Loader:
    """As a `DataLoader` of PyTorch."""

    def __init__(self, batches):
        self.batches = batches
        self.sampler = range(sum(map(len, batches)))
        self.taken = 0

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        start = self.taken % len(self)
        self.taken = self.taken % len(self)
        for batch in self.batches[start:]:
            self.taken += 1
            yield batch


class Stateful(Loader):
    """As a `StatefulDataLoader` of torchdata."""

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.taken = state["taken"]


def location(x, rows):
    return (x[0] - rows) ** 2 / 2


def train(clients, rounds, method=METHOD, **options):
    return ff.train(location, np.zeros(1, np.float32), list(clients), method, rounds=rounds, **options)


def by_hand(rounds, weights=(11, 6)):
    x = 0.0
    streams = [itertools.cycle(batches) for batches in BATCHES]
    for _ in range(rounds):
        x = np.average([x / 4 + next(own).mean() / 4 + next(own).mean() / 2 for own in streams], weights=weights)
    return x


def test_each_local_step_takes_the_next_batch_and_clients_weigh_by_their_rows():
    fit = train(map(Loader, BATCHES), 5, held_out=[Loader(BATCHES[0]), BATCHES[1][0]])
    assert_allclose(fit.x, by_hand(5), rtol=1e-5)
    assert_allclose(fit.losses, [location(fit.x, rows).mean() for rows in (np.hstack(BATCHES[0]), BATCHES[1][0])], 1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_an_iterator_ends_the_run_and_is_read_only_as_far_as_needed():
    count = itertools.count()
    fit = train([iter(BATCHES[0] * 2), (BATCHES[1][i % 2] for i in count)], 5)
    assert_allclose(fit.x, by_hand(3, (1, 1)), rtol=1e-5)
    assert "the stream ended after 3 of 5 steps" in fit.warnings and "the same weight" in str(fit)
    assert next(count) <= 1024


@pytest.mark.extended
@pytest.mark.slow
def test_a_resumed_run_continues_at_the_positions_of_its_loaders(tmp_path):
    train(map(Stateful, BATCHES), 2, checkpoint=tmp_path)
    assert_allclose(train(map(Stateful, BATCHES), 6, checkpoint=tmp_path).x, by_hand(6), rtol=1e-5)
    with pytest.warns(UserWarning, match="cannot tell its position"):
        assert_allclose(train(map(Loader, BATCHES), 7, checkpoint=tmp_path).x, by_hand(7), rtol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_a_resumed_run_steps_in_the_variables_that_it_first_measured(tmp_path):
    def squares(x, rows):
        return (x[0] + x[1] * rows[:, 0] - rows[:, 1]) ** 2

    def years(seed):
        draw = np.random.default_rng(seed)
        while True:
            year = draw.uniform(1990, 2020, 16)
            yield np.column_stack([year, 3 * (year - 2000)]).astype(np.float32)

    def fit(rounds, *seeds):
        return ff.train(squares, np.zeros(2), list(map(years, seeds)), rounds=rounds, checkpoint=tmp_path)

    first = fit(20, 0, 1)
    assert_allclose(first.x, [-6000, 3], rtol=1e-3)
    with pytest.warns(UserWarning, match="cannot tell its position"):
        assert np.array_equal(fit(20, 0, 1).x, first.x)
        assert_allclose(fit(21, 2, 3).x, [-6000, 3], rtol=1e-3)


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ("method: got Diff2, which reads all rows", {"method": fd.diff2()}),
        ("method: got FedNova with epochs", {"method": ff.fed_nova()}),
        ("held_out: got 0.2", {"held_out": 0.2}),
        (r"held_out\[0\]: got a loader without a length", {"held_out": [iter(BATCHES[0]), BATCHES[1][0]]}),
        (r"clients\[1\]: got float32", {"clients": [Loader(BATCHES[0]), BATCHES[1][0]]}),
        (r"clients\[0\]: got none", {"clients": [iter([])]}),
        (r"clients\[0\]: got an iterator of 1 batches", {"clients": [iter(BATCHES[0][:1])]}),
        (r"a batch of clients\[0\]: got float32\[4, ?2\]", {"clients": [iter([np.ones(4), np.ones((4, 2))])]}),
        ('weights: got "size"', {"clients": [iter(BATCHES[0])], "weights": "size"}),
    ],
)
def test_what_cannot_work_is_refused(words, options):
    with pytest.raises(InputError, match=words):
        train(**{"clients": map(Loader, BATCHES), "rounds": 1, **options})
