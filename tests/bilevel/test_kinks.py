"""Lower levels with kinks: hypergradients beside finite differences of solutions that were found without fallline."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from sklearn.linear_model import Lasso, MultiTaskLasso
from sklearn.svm import SVC

import fallline as fl

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(160, 30))
Y = X[:, :4] @ [2, -1, 1, 0.5] + 1.5 * RANDOM.normal(size=160)
TRAINING = X[:60], Y[:60]
VALIDATION = X[60:], Y[60:]


def error(log_penalty, w, rows):
    return jnp.mean((rows[0] @ w - rows[1]) ** 2)


def lasso(size=jnp.abs):
    def penalized(log_penalty, w, rows):
        return error(log_penalty, w, rows) + jnp.exp(log_penalty) * size(w).sum()

    return fl.bilevel.Bilevel(error, penalized, upper_data=VALIDATION, lower_data=TRAINING)


def lasso_weights(log_penalty):
    return Lasso(np.exp(log_penalty) / 2, fit_intercept=False, tol=1e-12).fit(*TRAINING).coef_


def slope_of(weights, rows, step=1e-4):
    above, below = (np.mean((rows[0] @ weights(-1 + shift) - rows[1]) ** 2) for shift in (step, -step))
    return (above - below) / (2 * step)


@pytest.mark.extended
@pytest.mark.parametrize("size", [jnp.abs, lambda w: jnp.maximum(w, -w), lambda w: jnp.where(w > 0, w, -w)])
@pytest.mark.parametrize("inaccuracy", [0, 1e-6])
def test_the_hypergradient_of_a_lasso(size, inaccuracy, x64):
    weights = lasso_weights(-1.0) + inaccuracy * np.cos(np.arange(30))
    found = fl.bilevel.reference_hypergradient(lasso(size), (np.array(-1.0), weights))
    assert float(found) == pytest.approx(slope_of(lasso_weights, VALIDATION), rel=0.01)


@pytest.mark.filterwarnings("ignore:64-bit")
def test_the_hypergradient_of_a_lasso_in_float32(x32):
    found = fl.bilevel.reference_hypergradient(lasso(), (np.array(-1.0), lasso_weights(-1.0)))
    assert float(found) == pytest.approx(slope_of(lasso_weights, VALIDATION), rel=0.01)


@pytest.mark.extended
@pytest.mark.parametrize("norms", [lambda w: jnp.linalg.norm(w, axis=1), lambda w: jnp.sqrt(jnp.sum(w**2, axis=1))])
@pytest.mark.parametrize("inaccuracy", [0, 1e-7])
def test_the_hypergradient_of_a_group_lasso(norms, inaccuracy, x64):
    targets = np.column_stack([Y, X[:, 0] + np.cos(np.arange(160))])
    training, validation = (X[:60], targets[:60]), (X[60:], targets[60:])

    def weights(log_penalty):
        return MultiTaskLasso(np.exp(log_penalty), fit_intercept=False, tol=1e-13).fit(*training).coef_.T

    def penalized(log_penalty, w, rows):
        return error(log_penalty, w, rows) + jnp.exp(log_penalty) * norms(w).sum()

    problem = fl.bilevel.Bilevel(error, penalized, upper_data=validation, lower_data=training)
    found = fl.bilevel.reference_hypergradient(problem, (np.array(-1.0), weights(-1.0) + inaccuracy))
    assert float(found) == pytest.approx(slope_of(weights, validation), rel=0.01)


def test_the_hypergradient_of_a_support_vector_machine(x64):
    training, validation = ((rows[:, :4], np.sign(targets)) for rows, targets in (TRAINING, VALIDATION))

    def with_offset(rows):
        return np.column_stack([rows[0], np.ones(len(rows[0]))]), rows[1]

    def weights(log_cost):
        model = SVC(kernel="linear", C=np.exp(log_cost), tol=1e-10).fit(*training)
        return np.append(model.coef_, model.intercept_)

    def hinge(log_cost, w, rows):
        return jnp.sum(w[:-1] ** 2) / 2 + jnp.exp(log_cost) * jnp.maximum(0, 1 - rows[1] * (rows[0] @ w)).sum()

    problem = fl.bilevel.Bilevel(error, hinge, upper_data=with_offset(validation), lower_data=with_offset(training))
    found = fl.bilevel.reference_hypergradient(problem, (np.array(-1.0), weights(-1.0)))
    assert float(found) == pytest.approx(slope_of(weights, with_offset(validation), 1e-3), rel=0.02)


def test_a_kink_that_moves_with_x(x64):
    problem = fl.bilevel.Bilevel(lambda x, y: y**2, lambda x, y: y**2 / 2 + 5 * jnp.abs(y - 2 * x))  # y = 2x
    assert float(fl.bilevel.reference_hypergradient(problem, (np.array(1.0), np.array(2.0)))) == pytest.approx(8)


def test_no_hypergradient_is_made_up(x64):
    with pytest.raises(fl.InputError, match="more accurate solution"):
        fl.bilevel.reference_hypergradient(lasso(), (np.array(-1.0), lasso_weights(-1.0) + 0.02))
    ties = fl.bilevel.Bilevel(lambda x, y: y.sum(), lambda x, y: jnp.sum((y - 1) ** 2) + x * jnp.max(y))
    with pytest.raises(fl.InputError, match="kink of reduce_max"):
        fl.bilevel.reference_hypergradient(ties, (np.array(3.0), np.full(3, 0.5)))
    compiled = jax.jit(lambda point: fl.bilevel.reference_hypergradient(lasso(), point))
    assert np.isnan(compiled((np.array(-1.0), lasso_weights(-1.0))))


def test_second_derivatives_warn_of_a_lasso(x64):
    with pytest.warns(UserWarning, match="kink at y = 0.*bilevel_penalty"):
        fl.minimize(lasso(), (np.array(-1.0), np.zeros(30)), fl.bilevel.bo_rep(), steps=1, key=0)


@pytest.mark.extended
@pytest.mark.slow
def test_the_penalty_method_tunes_a_lasso_from_a_penalty_without_zeros(x64):
    found = fl.minimize(lasso(), (np.array(-6.0), np.zeros(30)), fl.bilevel.bilevel_penalty(), steps=3000)
    errors = [error(None, lasso_weights(penalty), VALIDATION) for penalty in (float(found.x[0]), -1.0)]
    assert errors[0] < 1.03 * errors[1]  # a search on a grid finds the least error at -1
