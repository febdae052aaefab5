"""Projections onto linear sets: closed forms, the optimality conditions, and SciPy's solver."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import nnls

import fallline as fl
from fallline.bilevel.polyhedra import Affine, HalfSpace, Polyhedron, project_from

DRAW = np.random.default_rng(0)
# 0 is inside
A = DRAW.standard_normal((7, 4))
B = DRAW.uniform(0, 1, 7)
C = DRAW.standard_normal((2, 4))
D = np.array([0.3, -0.2])


def by_scipy(v, rows, sides, equal=None, equal_to=None):
    """The projection from the nonnegative least squares problem of its dual, equations as pairs of inequalities."""
    if equal is not None:
        rows = np.concatenate([rows, equal, -equal])
        sides = np.concatenate([sides, equal_to, -equal_to])
    # min ‖u‖ over (rows) u ≥ r, Lawson and Hanson's LDP
    r = rows @ v - sides
    e = np.concatenate([rows.T, r[None]])
    target = np.zeros(len(e))
    target[-1] = 1
    weights, _ = nnls(e, target, maxiter=1000)
    residual = e @ weights - target
    return v + residual[:-1] / residual[-1]


def test_half_space_and_affine_set_are_the_closed_forms(x64):
    v = {"a": np.array([3.0, 1.0]), "b": np.array(-2.0)}
    half = HalfSpace({"a": np.array([2.0, 0.0]), "b": np.array(0.0)}, 4.0)
    found = half.project(v)
    np.testing.assert_allclose(found["a"], [2.0, 1.0])
    np.testing.assert_allclose(found["b"], -2.0)
    assert half.value(v) == np.inf and half.value(found) == 0
    inside = half.project({"a": np.array([1.0, 5.0]), "b": np.array(0.5)})
    np.testing.assert_array_equal(inside["a"], [1.0, 5.0])
    w = DRAW.standard_normal(4)
    np.testing.assert_allclose(Affine(C, D).project(w), w - np.linalg.pinv(C) @ (C @ w - D), atol=1e-15)
    repeated = Affine(np.concatenate([C, 2 * C]), np.concatenate([D, 2 * D]))
    np.testing.assert_allclose(repeated.project(w), Affine(C, D).project(w), atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("equations", [False, True])
def test_polyhedron_is_that_of_scipy(x64, equations):
    given = {"equal": C, "equal_to": D} if equations else {}
    sides = B + 2 if equations else B
    polyhedron = Polyhedron(A, sides, **given)
    points = 4 * DRAW.standard_normal((40, 4))
    found = jax.jit(jax.vmap(polyhedron.project))(points)
    for v, u in zip(points, np.asarray(found), strict=True):
        np.testing.assert_allclose(u, by_scipy(v, A, sides, **given), atol=1e-9)
        assert np.max(A @ u - sides) <= 1e-13
    if equations:
        np.testing.assert_allclose(found @ C.T, np.broadcast_to(D, (40, 2)), atol=1e-13)


def test_many_rows_and_corners(x64):
    """A box as a polyhedron, in which rows repeat."""
    rows = np.concatenate([np.eye(6), -np.eye(6), np.eye(6)])
    box = Polyhedron(rows, np.ones(18))
    v = np.array([3.0, -2.0, 0.5, 1.0, -1.0, 9.0])
    np.testing.assert_allclose(box.project(v), np.clip(v, -1, 1), atol=1e-15)


@pytest.mark.extended
@pytest.mark.slow
def test_an_empty_set_gives_nan_and_32_bits_stay(x32):
    empty = Polyhedron([[1.0, 0.0], [-1.0, 0.0]], [-1.0, -1.0])
    assert np.isnan(empty.project(np.zeros(2, np.float32))).all()
    found = Polyhedron(A, B).project(np.full(4, 5.0, np.float32))
    assert found.dtype == jnp.float32 and np.max(A @ np.asarray(found) - B) < 1e-5


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: HalfSpace(np.zeros(3), 1.0), "normal: got a row of zeros, number 0"),
        (lambda: HalfSpace(np.ones(3), np.nan), "offset: got nan"),
        (lambda: Affine([[1.0, 0.0], [2.0, 0.0]], [1.0, 3.0]), "offset: got equations that contradict each other"),
        (lambda: Affine(C, D[:1]), "offset: got 1 numbers; expected 2 numbers, one for each row of matrix"),
        (lambda: Polyhedron(A, B, equal=C[:, :2], equal_to=D), "equal: got rows of 2 numbers; expected rows of 4"),
        (lambda: Polyhedron(A, B, equal=C), "equal_to: got NoneType"),
        (lambda: Polyhedron(A, B).project(np.ones(3)), "v: got a point of 3 numbers; expected 4, as a row has"),
    ],
)
def test_bad_sets_are_refused(x64, make, message):
    with pytest.raises(fl.InputError) as refusal:
        make()
    assert str(refusal.value).startswith(message)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("equations", [False, True])
@pytest.mark.parametrize("copies", [1, 2])
def test_a_projection_from_the_active_rows_of_any_point_is_that_of_scipy(x64, equations, copies):
    """Each point starts from its own rows, and from those of another point. Repeated rows make those dependent."""
    given = {"equal": C, "equal_to": D} if equations else {}
    sides = B + 2 if equations else B
    polyhedron = Polyhedron(np.tile(A, (copies, 1)), np.tile(sides, copies), **given)
    points = 4 * np.random.default_rng(1).standard_normal((20, 4))
    expected = np.array([by_scipy(v, A, sides, **given) for v in points])
    project = jax.jit(lambda v, previous: project_from(polyhedron, v, previous))
    for previous in (expected, np.roll(expected, 1, axis=0)):
        np.testing.assert_allclose([project(*pair) for pair in zip(points, previous, strict=True)], expected, atol=1e-9)
