"""The call that anybody makes first: NumPy's arrays, a step size of 0.05 where there is one, and nothing else."""

import inspect
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from conformance.cases import CASES
from fallline import Ending, FiniteSum, minimize, optimizer
from fallline.claims.registry import Entry, catalog
from fallline.clustering import KMeans
from fallline.descent import TargetLoss
from fallline.distributed.cluster.sharded import Sharded

KINDS = ("transformation", "solver", "round")
STEPS = 50
STEP = 0.05
FEWER_STEPS = {"fzoos": 6}  # a round makes 106 queries, and a client keeps 500

DRAW = np.random.default_rng(0)
ROWS = DRAW.normal(size=(40, 5))
LABELS = np.sign(ROWS @ np.ones(5) + DRAW.normal(size=40))


def predicted(x: Any, rows: Any) -> Any:
    return rows @ x


def losses_of(scores: Any, labels: Any) -> Any:
    return jnp.logaddexp(0.0, -labels * scores)


def losses(x: Any, batch: Any) -> Any:
    return losses_of(predicted(x, batch[0]), batch[1])


def loss(x: Any) -> Any:
    return jnp.mean(losses(x, (ROWS, LABELS)))


# By what a method needs, the first that fits: a logistic regression of 40 rows in 5 coordinates, from 0.
PROBLEMS = {
    "workers": lambda: Sharded(losses, (ROWS.reshape(4, 10, 5), LABELS.reshape(4, 10))),
    "targets": lambda: TargetLoss(predicted, losses_of, (ROWS, LABELS)),
    "minibatch": lambda: FiniteSum(losses, (ROWS, LABELS), batch_size=8),
    "per_example": lambda: FiniteSum(losses, (ROWS, LABELS)),
    "gradient": lambda: loss,
}


def first_problem(row: Entry) -> tuple[Any, Any, bool]:
    """A problem of the method's, a start, and whether it is the regression, not one of the method's own kind."""
    if "squared_distances" in row.needs:
        return KMeans(ROWS), ROWS[:3], False
    fitting = [make for need, make in PROBLEMS.items() if need in row.needs]
    if fitting and row.room not in ("recovery", "constrained"):
        return fitting[0](), np.zeros(5), True
    return CASES[row.id].problem("float32", None), CASES[row.id].start("float32"), False


def first_call(row: Any) -> Any:
    """The method with a step size alone: `learning_rate` where Optax would have it, else `step_size`."""
    factory = row.load()
    is_optax = row.kind == "transformation"
    parameters = inspect.signature(factory).parameters
    name, other = ("learning_rate", "step_size") if is_optax else ("step_size", "learning_rate")
    assert other not in parameters, f"{row.id}: a {row.kind} calls it {name}, not {other}"
    assert name in parameters or not is_optax, f"{row.id}: a transformation has a learning_rate"
    given = {name: STEP} if name in parameters else {}
    asked = [n for n, p in parameters.items() if p.default is p.empty and p.kind is not p.VAR_KEYWORD]
    assert not set(asked) - set(given), f"{row.id} asks {asked}: give them defaults, or measure them"
    return optimizer(factory, **given) if is_optax else factory(**given)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, row in catalog().items() if row.kind in KINDS])
def test_the_first_call(name: str):
    row = catalog()[name]
    with jax.enable_x64(False):
        problem, start, is_regression = first_problem(row)
        solver = first_call(row)
        record = problem.measures if solver.is_private else None  # A private run computes its loss only on request.
        solution = minimize(problem, start, solver, steps=FEWER_STEPS.get(name, STEPS), key=0, record=record)
    before = float(solution.history["value"][0])
    after = float(solution.value)
    assert after < before, f"{name}: the loss went from {before} to {after}"
    if is_regression:
        scores = -LABELS * (ROWS @ np.asarray(solution.x, np.float64))
        slope = -(LABELS / (1 + np.exp(-scores))) @ ROWS / len(ROWS)
        assert after == pytest.approx(np.mean(np.log1p(np.exp(scores))), rel=1e-5)
        assert solution.status.converged == (np.linalg.norm(slope) < 2e-6), str(solution.status)
    assert solution.status.ending in (Ending.STEP_LIMIT, Ending.CONVERGED), str(solution.status)


@pytest.mark.parametrize(
    ("kind", "factory", "words"),
    [
        ("solver", lambda mu, step_size=0.1: None, "asks .'mu'.: give them defaults, or measure them"),
        ("solver", lambda learning_rate: None, "a solver calls it step_size"),
        ("transformation", lambda step_size: None, "a transformation calls it learning_rate"),
        ("transformation", lambda eta=0.1: None, "a transformation has a learning_rate"),
    ],
)
def test_a_method_without_such_a_call_is_caught(kind, factory, words):
    with pytest.raises(AssertionError, match=words):
        first_call(SimpleNamespace(id="new", kind=kind, load=lambda: factory))
