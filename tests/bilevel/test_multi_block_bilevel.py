"""BSVRB against both versions in NumPy, on the same draws of blocks, and the problem of many blocks."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, BilevelBlocks, multi_block_bilevel

DRAW = np.random.default_rng(0)
M = 6
DX = 2
DY = 3
B = DRAW.standard_normal((M, DY, DX))
C = DRAW.standard_normal((M, DY))
H = np.stack([np.diag(row) for row in DRAW.uniform(1, 2, (M, DY))])
X0 = np.ones(DX)
Y0 = np.zeros((M, DY))


def upper(x, y, own):
    return 0.5 * jnp.mean(jnp.sum((y - own) ** 2, axis=1)) + 0.05 * jnp.sum(x**2)


def lower(x, y, own):
    """g = ½ yᵀHy − yᵀBx, and a cubic term so that H moves."""
    curvatures, coupling = own
    return 0.5 * y @ curvatures[0] @ y - y @ coupling[0] @ x + jnp.sum(jnp.abs(y) ** 3) / 6


def blocks():
    """Made within a test, in its precision."""
    return BilevelBlocks(upper, lower, upper_data=C[:, None], lower_data=(H[:, None], B[:, None]))


def run_by_hand(steps, drawn, eta, alpha, gamma, beta, tau, matrices, floor=1e-3):
    """Without minibatches, on the blocks that the solver draws."""
    x = X0
    y = Y0
    v = np.zeros((M, DY))

    def ask(i, x, y, v):
        bent = H[i] + np.diag(np.abs(y[i]))
        slope = H[i] @ y[i] - B[i] @ x + np.sign(y[i]) * y[i] ** 2 / 2
        return slope, bent, y[i] - C[i]

    def direct(i, x, p):
        return 0.1 * x + B[i].T @ p

    answers = [ask(i, x, y, v) for i in range(M)]
    s = np.array([a[0] for a in answers])
    bent = np.array([a[1] for a in answers])
    u = np.array([-a[2] for a in answers])
    p = [np.linalg.solve(bent[i], answers[i][2]) if matrices else v[i] for i in range(M)]
    z = np.mean([direct(i, x, p[i]) for i in range(M)], axis=0)
    before = (x, y, v)
    visited = np.zeros(M)
    gamma = 1 - alpha if gamma is None else gamma
    for t in range(1, steps + 1):
        key = jax.random.fold_in(jax.random.key(0), t)
        chosen = np.asarray(jax.random.choice(jax.random.split(key)[0], M, (drawn,), replace=False))
        new = []
        old = []
        y_next = y.copy()
        v_next = v.copy()
        for i in chosen:
            now = ask(i, x, y, v)
            then = ask(i, *before)
            s[i] = (1 - alpha) * s[i] + alpha * now[0] + gamma * (now[0] - then[0])
            if matrices:
                last = bent[i].copy()
                bent[i] = (1 - alpha) * last + alpha * now[1] + gamma * (now[1] - then[1])
                values, vectors = np.linalg.eigh(bent[i])
                bent[i] = vectors * np.maximum(values, floor) @ vectors.T
                p_now = np.linalg.solve(bent[i], now[2])
                p_then = np.linalg.solve(last, then[2])
            else:
                at = now[1] @ v[i] - now[2]
                back = then[1] @ before[2][i] - then[2]
                u[i] = (1 - alpha) * u[i] + alpha * at + gamma * (at - back)
                p_now = v[i]
                p_then = before[2][i]
                delay = min(t - visited[i], 2 * M / drawn)
                y_next[i], v_next[i] = y[i] - tau * delay * s[i], v[i] - tau * delay * u[i]
                visited[i] = t
            new.append(direct(i, x, p_now))
            old.append(direct(i, before[0], p_then))
        z = np.mean(new, axis=0) + (1 - beta) * (z - np.mean(old, axis=0))
        before = x, y, v
        x = x - eta * z
        y = y - tau * s if matrices else y_next
        v = v_next
    return x, y


@pytest.mark.known_answer
@pytest.mark.parametrize(("matrices", "gamma"), [(False, 4 / 1.8 + 0.9), (True, None)])
def test_iterates_are_the_papers(x64, matrices, gamma):
    options = {"lower_step_size": 0.05, "smallest_curvature": 1e-3, "matrices": matrices, "gamma": gamma}
    solver = multi_block_bilevel(0.03, blocks=2, weight=0.1, **options)
    found = fl.minimize(blocks(), (X0, Y0), solver, steps=30, key=0)
    x, y = run_by_hand(30, 2, 0.03, 0.1, gamma, 0.1, 0.05, matrices)
    np.testing.assert_allclose(found.x[0], x, rtol=1e-8)
    np.testing.assert_allclose(found.x[1], y, rtol=1e-8, atol=1e-12)


def test_measures_are_means_over_blocks(x64):
    y = DRAW.standard_normal((M, DY))
    slopes = [H[i] @ y[i] - B[i] @ X0 + np.sign(y[i]) * y[i] ** 2 / 2 for i in range(M)]
    measures = blocks().measure((X0, y))
    np.testing.assert_allclose(measures["value"], np.mean(np.sum((y - C) ** 2, axis=1)) / 2 + 0.05 * DX)
    np.testing.assert_allclose(measures["lower_gradient_norm"], np.sqrt(np.mean(np.sum(np.square(slopes), axis=1))))


def test_samples_are_rows_of_the_blocks_drawn():
    rows = np.arange(4 * 5.0).reshape(4, 5)
    problem = BilevelBlocks(upper, lower, lower_data=rows, batch_size=3)
    drawn = np.asarray(problem.samples(jnp.array([2, 0]), jax.random.key(1))[1])
    assert drawn.shape == (2, 3) and set(drawn[0]) <= set(rows[2]) and set(drawn[1]) <= set(rows[0])
    np.testing.assert_array_equal(problem.samples(jnp.array([2, 0]), jax.random.key(1))[1], drawn)


@pytest.mark.parametrize(
    ("problem", "start", "options", "message"),
    [
        (blocks, (X0, Y0[:4]), {}, "x0[1]: got float64[4,3]; expected arrays with a leading axis of 6"),
        (blocks, (X0, Y0), {"blocks": 7}, "blocks: got 7; expected at most the number of blocks, 6"),
        (blocks, (X0, Y0), {"weight": 1.0}, "weight: got 1.0; expected a number above 0 and below 1"),
        (blocks, (X0, Y0), {"gamma": -1.0}, "gamma: got -1.0"),
        (
            lambda: Bilevel(lambda x, y: 0.0 * x @ x, lambda x, y: y @ y),
            (X0, X0),
            {},
            "problem: got Bilevel(<lambda>) without",
        ),
    ],
)
def test_bad_input_is_refused(x64, problem, start, options, message):
    with pytest.raises(fl.InputError) as refusal:
        fl.minimize(problem(), start, multi_block_bilevel(**options), key=0)
    assert str(refusal.value).startswith(message)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({}, "lower_data: got no blocks"),
        ({"upper_data": np.ones((3, 2)), "lower_data": np.ones((4, 2))}, "lower_data: got 3 and 4 blocks"),
        ({"lower_data": (np.ones((3, 2)), np.ones((3, 4)))}, "lower_data: got float64[3,2], float64[3,4]"),
        ({"lower_data": np.ones(3)}, "lower_data: got float64[3]; expected arrays (blocks, rows, …)"),
    ],
)
def test_bad_blocks_are_refused(x64, data, message):
    with pytest.raises(fl.InputError) as refusal:
        BilevelBlocks(upper, lower, **data)
    assert str(refusal.value).startswith(message)


def test_a_step_reads_a_bounded_number_of_rows():
    def level(x, y, rows):
        return jnp.mean((rows @ y - x[0]) ** 2)

    rows = np.broadcast_to(np.arange(50_000, dtype=np.float32)[:, None], (3, 50_000, 2))
    problem = BilevelBlocks(level, level, lower_data=rows, batch_size=4)
    program = jax.make_jaxpr(lambda problem: problem.samples(jnp.arange(2), jax.random.key(0)))(problem)
    assert "[2,50000" not in str(program)
    assert problem.curvature_rows(rows[0]).shape == (4096, 2)
