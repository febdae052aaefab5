"""CO2 against a loop in NumPy."""

import dataclasses

import numpy as np
import optax
import pytest

from conformance.cases.least_squares_clients import DATA, START, clients, gradients, squares
from fallline import InputError, RunError, minimize
from fallline.distributed import co2, co2_overlapped
from fallline.distributed._numerics.change_encoding import choose_encoding
from fallline.distributed.cluster.sharded import Sharded
from fallline.distributed.codecs import QSGD, Plain, RandomK, Split, TopK
from fallline.federated import train


def heavy_ball(size):
    return optax.sgd(size, momentum=0.5)


def by_hand(rounds, penalty, clip, overlap=True, lookahead=True):
    """The models after each round. The one after round t + 1 has only the local steps of the first t in it."""
    xs = [START, START]
    m = 0
    usual = 0
    pending = np.zeros((4, 3))
    velocity = 0
    beta = (0.7 if isinstance(penalty, str) else 0.5) if lookahead and overlap else 0.3
    for _ in range(rounds):
        gap = np.abs(xs[-1] - xs[-2]) if penalty == "coordinates" else np.linalg.norm(xs[-1] - xs[-2])
        usual = 0.9 * usual + 0.1 * gap if np.any(usual) else gap
        divisor = 1 + gap / (usual + 1e-300) if isinstance(penalty, str) else penalty
        own_move = 0.8 * 0.05 * np.clip(beta * m + pending / 0.05 / divisor, -clip, clip)
        y = start = xs[-1] - own_move * (lookahead and overlap)
        for _ in range(3):
            velocity = 0.5 * velocity + gradients(y)
            y = y - 0.05 * velocity
        arrived = pending
        pending = start - y
        m = np.clip(beta * m + (arrived if overlap else pending).mean(0) / 0.05 / divisor, -clip, clip)
        xs.append(xs[-1] - 0.8 * 0.05 * m)
    return xs[2:]


def solver(**options):
    return co2(0.05, local_steps=3, optimizer=heavy_ball, outer_step_size=0.8, **options)


@pytest.mark.known_answer
@pytest.mark.parametrize(("penalty", "overlap"), [("coordinates", True), (1.5, False)])
def test_the_iterates_with_a_clip_that_clips_and_one_that_does_not(penalty, overlap, x64):
    expected = {clip: by_hand(12, penalty, clip, overlap, lookahead=not overlap)[-1] for clip in (1.0, 1e9)}
    assert np.linalg.norm(expected[1.0] - expected[1e9]) > 0.1
    for clip, x in expected.items():
        run = minimize(
            clients(), START, solver(penalty=penalty, clip=clip, overlap=overlap, lookahead=not overlap), steps=12
        )
        np.testing.assert_allclose(run.x, x, atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_the_lookahead_converges_where_the_late_mean_overshoots(x64):
    """A round goes h = 0.9 of the way, and the paper's method needs h < 1 − β."""
    problem = Sharded(lambda x, rows: (x[0] - rows) ** 2 / 2, np.array([[-1.0], [1.0]]))
    solvers = (co2(0.9, local_steps=1, penalty=None, lookahead=ahead) for ahead in (True, False))
    ahead, late = (abs(minimize(problem, np.ones(1), solver, steps=60).x[0]) for solver in solvers)
    assert ahead < 1e-9 and late > 1


def test_train_drains_the_last_exchange_unless_it_is_not_finite(x64):
    found = train(squares, START, DATA, solver(), rounds=6, batch_size=None, held_out=0)
    np.testing.assert_allclose([found.state.x, found.x], by_hand(7, "norm", np.inf)[-2:], atol=1e-12)
    spoiled = dataclasses.replace(found.state, pending=found.state.pending.at[1].set(np.nan))
    answer = solver().answer(clients(), spoiled, None)
    np.testing.assert_array_equal(answer.common, found.state.x)
    assert answer.remarks[0].endswith("worker 1")


def test_with_the_exchange_in_a_second_thread(x64):
    found = co2_overlapped(clients(), START, solver(), rounds=6)
    np.testing.assert_allclose(found, by_hand(7, "norm", np.inf)[-1], atol=1e-12)
    with pytest.raises(RunError, match="round 1: .* workers 0, 1, 2, 3"):
        co2_overlapped(clients(), 1e200 * START, solver())


@pytest.mark.extended
@pytest.mark.slow
def test_the_overlapped_run_resumes(x64, tmp_path):
    for rounds in (3, 6):
        found = co2_overlapped(clients(), START, solver(), rounds=rounds, checkpoint=tmp_path)
    np.testing.assert_allclose(found, by_hand(7, "norm", np.inf)[-1], atol=1e-12)
    with pytest.raises(InputError, match="at least 6"):
        co2_overlapped(clients(), START, solver(), rounds=5, checkpoint=tmp_path)
    with pytest.raises(InputError, match="differs in: settings"):
        co2_overlapped(clients(), START, solver(momentum=0.4), checkpoint=tmp_path)


@pytest.mark.parametrize("options", [{"local_steps": 0}, {"momentum": 1}, {"clip": 0}, {"penalty": "gap"}])
def test_bad_input(options):
    with pytest.raises(InputError, match=f"^{next(iter(options))}:"):
        co2(**options)


def swapped_by_hand(rounds, compress):
    """The mean of the workers' models, when each swaps its last message for the mean of all after every round."""
    common = START
    models = np.tile(START, (4, 1))
    messages = np.zeros((4, 3))
    velocity = 0
    for _ in range(rounds):
        for _ in range(3):
            velocity = 0.5 * velocity + gradients(models)
            models = models - 0.05 * velocity
        common = common + messages.mean(0)
        models = models + messages.mean(0) - messages
        messages = compress((models - common) / 2)
    return models.mean(0)


def largest_of_each_row(v):
    return np.where(np.abs(v) == np.abs(v).max(1, keepdims=True), v, 0)


@pytest.mark.parametrize(("codec", "compress"), [(Plain(), np.copy), (TopK(1), largest_of_each_row)])
def test_the_iterates_with_a_codec(codec, compress, x64):
    method = co2(0.05, local_steps=3, optimizer=heavy_ball, codec=codec)
    trained = train(squares, START, DATA, method, rounds=6, batch_size=None, held_out=0)
    np.testing.assert_allclose(trained.x, swapped_by_hand(6, compress), atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_an_overlapped_run_with_a_random_codec_resumes(x64, tmp_path):
    method = co2(0.05, codec=RandomK(1))
    for rounds in (3, 6):
        x = co2_overlapped(clients(), START, method, rounds=rounds, key=0, checkpoint=tmp_path)
    unbroken = minimize(clients(), START, method, steps=6, key=0)
    np.testing.assert_allclose(x, method.drained(clients(), unbroken.state), atol=1e-12)
    with pytest.raises(RunError, match=r"round 1: .* workers 0, 1, 2, 3"):
        co2_overlapped(clients(), 1e200 * START, method, key=0)


@pytest.mark.extended
@pytest.mark.slow
def test_late_messages_settle_where_the_local_steps_overshoot(x64):
    """A round goes h = 1.3 of the way to a worker's minimum. Undamped messages would need h < 1."""
    problem = Sharded(lambda x, rows: (x[0] - rows) ** 2 / 2, np.array([[-1.0], [1.0]]))
    state = minimize(problem, np.ones(1), co2(1.3, local_steps=1, codec=Plain()), steps=150).state
    # The fixed point of δ ← (1 − h − 1/2) δ ± h.
    np.testing.assert_allclose(state.pending[:, 0], [-1.3 / 1.8, 1.3 / 1.8], atol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("codec", [QSGD(), Split(QSGD(), [100, 300])])
def test_a_codec_whose_error_exceeds_the_message_does_not_diverge(codec):
    targets = np.random.default_rng(0).normal(size=(2, 1, 400)).astype(np.float32)
    problem = Sharded(lambda x, rows: ((x - rows) ** 2).sum(1) / 2, targets)
    method = co2(0.01, codec=codec)
    state = minimize(problem, np.zeros(400, np.float32), method, steps=500, key=0).state
    error = method.drained(problem, state) - targets.mean(0)[0]
    assert np.sqrt(np.mean(error**2)) < 0.2  # it begins at 0.7


def test_the_compact_form_of_top_k_sends_the_sign_of_each_group_s_largest_entry():
    v = np.random.default_rng(0).uniform(-1, 1, 99).astype(np.float32)
    v[[0, 1, 12, 93, 94, 35, 46, 57, 68, 79]] = [2, -4, 5, 6, -8, 2, 2, -2, 2, 2]  # one in each column of 10 × 10
    expected = np.zeros(99)
    expected[[0, 1, 12, 93, 94, 35, 46, 57, 68, 79]] = [3, -3, 5, 7, -7, 2, 2, -2, 2, 2]  # rows share a magnitude
    codec = choose_encoding(TopK(10), 99).codec
    np.testing.assert_array_equal(codec.decode(codec.encode(v), 99), expected)
    assert choose_encoding(TopK(density=0.04), 10**6)[0].nbytes(10**6) == 40_000 * 6 // 8 + 4 * 25


@pytest.mark.parametrize("options", [{"momentum": 0.5}, {"penalty": "norm"}, {"clip": 1.0}, {"overlap": False}])
def test_a_codec_refuses_the_options_of_the_outer_step(options):
    with pytest.raises(InputError, match=f"^codec: .*together with {next(iter(options))}"):
        co2(codec=TopK(1), **options)


def test_a_codec_takes_options_that_turn_the_outer_step_off_but_must_be_a_codec():
    assert co2(codec=TopK(1), momentum=0, penalty=None).local_steps == 1
    with pytest.raises(InputError, match=r"^codec: .*the class TopK"):
        co2(codec=TopK)
