"""The path of a training against linear regression, where all of it is known."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.landscape import linear_constants, shortest_path

RNG = np.random.default_rng(0)
X = RNG.standard_normal((5, 12))
START = RNG.standard_normal(12)
Y = RNG.standard_normal(5)
SINGULAR = np.linalg.svd(X, compute_uv=False)


def linear(w, inputs):
    return inputs @ w


def descent(step, count):
    points = [START]
    for _ in range(count):
        points.append(points[-1] - step * X.T @ (X @ points[-1] - Y))
    return points


@pytest.mark.known_answer
def test_gradient_descent_on_a_linear_model_takes_the_shortest_path():
    step = 1 / (2 * SINGULAR[0] ** 2)
    points = descent(step, 4000)
    found = shortest_path(linear, START, points[-1], X, Y, checkpoints=points[1:400:20])
    nearest = np.linalg.norm(np.linalg.pinv(X) @ (Y - X @ START))
    assert found.nearest == pytest.approx(nearest) and found.distances[-1] == pytest.approx(nearest)
    assert (found.least, found.most) == pytest.approx((SINGULAR[-1], SINGULAR[0]))
    assert not found.violated and not found.proved and "measured" in str(found)
    assert 1 <= found.straightness < 2
    misfits = [np.linalg.norm(X @ w - Y) for w in points]
    assert found.misfits[:2] == pytest.approx([misfits[0], misfits[1]])
    rate = found.rate(step)
    above_rounding = [misfit for misfit in misfits if misfit > 1e-10]
    assert all(b**2 <= rate * a**2 for a, b in zip(above_rounding, above_rounding[1:], strict=False))


def test_a_detour_violates_the_corridor():
    solution = START + np.linalg.pinv(X) @ (Y - X @ START)
    away = np.linalg.svd(X)[2][-1] * 100  # changes no prediction
    found = shortest_path(linear, START, solution + away, X, Y, constants=linear_constants(X, 1.0, 1.0))
    assert found.proved and "misfit within the corridor, from above" in found.violated
    assert found.distances[-1] > 10 * found.nearest


def test_without_targets_the_trained_outputs_serve():
    found = shortest_path(linear, START, START + 1, X)
    assert found.misfits == pytest.approx([np.linalg.norm(X.sum(1)), 0], rel=1e-6)  # the inputs came in 32 bits


def test_the_constants_of_a_generalized_linear_model():
    assert linear_constants(X, 0.25, 1.0) == pytest.approx((0.25 * SINGULAR[-1], SINGULAR[0]))


def test_bad_input():
    with pytest.raises(fl.InputError, match="12 predictions of a model with 5 parameters"):
        shortest_path(linear, START[:5], START[:5], X.T, RNG.standard_normal(12))
    with pytest.raises(fl.InputError, match="trained: got 5 parameters; expected 12"):
        shortest_path(linear, START, START[:5], X, Y)
    with pytest.raises(fl.InputError, match="most_slope"):
        linear_constants(X, 1.0, 0.5)
    with pytest.warns(UserWarning, match="dependent"):
        shortest_path(linear, START, START, np.ones((2, 12)), Y[:2])


@pytest.mark.extended
@pytest.mark.slow
def test_constants_that_the_path_contradicts_are_refused():
    with pytest.raises(fl.InputError, match="constants: .* α ≤ 1 and β ≥ 1"):
        shortest_path(lambda w, x: x @ w, jnp.zeros(2), jnp.ones(2), jnp.eye(2), constants=(2.0, 3.0))


@pytest.mark.extended
@pytest.mark.slow
def test_the_nearest_solution_with_one_large_column():
    """(0, 3, −2) = Xᵀ(3, −2) solves the system, so it is the solution of least norm."""
    rows = np.array([[2e7, 1.0, 0.0], [3e7, 0.0, 1.0]])
    targets = np.array([3.0, -2.0])
    found = shortest_path(lambda w, x: x @ w, np.zeros(3), np.array([0, 3.0, -2]), rows, targets)
    np.testing.assert_allclose(found.nearest, np.sqrt(13), rtol=1e-6)
