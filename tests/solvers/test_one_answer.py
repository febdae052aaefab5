"""A model has one answer, in whichever library, precision and form it is written."""

import functools
import itertools

import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint
from solvers.ordinary_models import BATCH_ROWS, MODELS

import fallline as fl

pytestmark = pytest.mark.slow

# With so many rows, a `FiniteSum` in PyTorch is cut into blocks. One in JAX is if its Hessian is costly.
MANY_ROWS = 8800
FORMS = list(itertools.product(["function", "sum", "blocks", "stream"], ["jax", "torch"], ["float32", "float64"]))


def list_cases():
    """CI runs each model in two forms of float32 and one of float64, which rotate from model to model."""
    for index, name in enumerate(MODELS):
        selected = {(2 * index + offset) % len(FORMS) for offset in (0, 6, 11)}
        if name == "poisson_panel":  # Here float32 overflows near the start.
            selected.add(FORMS.index(("blocks", "jax", "float32")))
        for position, form in enumerate(FORMS):
            yield pytest.param(name, *form, marks=() if position in selected else pytest.mark.extended)


@pytest.mark.parametrize(("name", "form", "library", "precision"), list(list_cases()))
def test_each_form_is_within_a_tenth_of_a_standard_error(name, form, library, precision, monkeypatch):
    model = MODELS[name](MANY_ROWS if form == "blocks" else 2 * BATCH_ROWS)
    xp = jnp if library == "jax" else pytest.importorskip("torch")

    def convert(array):
        return array.astype(precision) if library == "jax" else xp.tensor(array.astype(precision))

    rows = tuple(map(convert, model.rows))
    losses = functools.partial(model.losses, xp)
    if form == "function":
        problem = fl.Objective(lambda w: losses(w, rows).sum())
    elif form == "stream":
        problem = fl.Stream(losses, [tuple(a[first : first + BATCH_ROWS] for a in rows) for first in (0, BATCH_ROWS)])
    else:
        problem = fl.FiniteSum(losses, rows)
    if form == "blocks":
        monkeypatch.setattr("fallline._engine.plan.CostJudge._is_cheap", staticmethod(lambda cost: False))

    start = convert(np.zeros_like(model.best) if model.start is None else model.start)
    solution = fl.minimize(problem, start, constraints=model.constraint and NonlinearConstraint(*model.constraint))

    assert np.max(np.abs(np.asarray(solution.x) - model.best) / model.errors) < 0.1, str(solution)
    assert solution.success, str(solution)
    assert solution.x.dtype == start.dtype or (library, precision) == ("jax", "float64")
