"""Integers that fit into 32 bits, while their products do not."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest

import fallline as fl
from fallline.core.objectives.prepared import prepare_problem

pytestmark = pytest.mark.filterwarnings("ignore:64-bit numbers are converted")

UNITS = np.arange(10_000, 90_000, 8000)  # The squares of the first five fit.
COLUMNS = {"q": UNITS, "y": 2 * UNITS * UNITS / 1e9}
START = np.float32(0)


def loss(w, rows):
    return (w * (rows["q"] * rows["q"] / 1e9) - rows["y"]) ** 2


def mean_loss(w, rows):
    return loss(w, rows).mean()


class Subclass(fl.FiniteSum):
    pass


PROBLEMS = {
    "dictionary": lambda: fl.FiniteSum(loss, COLUMNS),
    "frame": lambda: fl.FiniteSum(loss, pd.DataFrame(COLUMNS)),
    "minibatches": lambda: fl.FiniteSum(loss, COLUMNS, batch_size=2),
    "stream": lambda: fl.Stream(loss, [jax.tree.map(lambda a, i=i: a[i : i + 5], COLUMNS) for i in (0, 5)]),
    "subclass": lambda: Subclass(loss, COLUMNS),
    "arguments": lambda: fl.Objective(mean_loss, (COLUMNS,)),
    "number": lambda: fl.Objective(lambda w, n: (w - n * n / 1e9) ** 2, (70_000,)),
    "scan": lambda: fl.FiniteSum(lambda w, q: jax.lax.map(lambda v: v * (q * q / 1e9), w[None])[0], UNITS),
    "branch": lambda: fl.FiniteSum(lambda w, q: jax.lax.cond(w >= 0, lambda: w * (q * q / 1e9), lambda: w * q), UNITS),
    "loop": lambda: fl.FiniteSum(
        lambda w, q: jax.lax.while_loop(lambda v: v[0] < 1, lambda v: v + q * q / 1e9, w * jnp.ones(len(q))), UNITS
    ),
    "power": lambda: fl.FiniteSum(lambda w, q: w * q**3, UNITS // 10),
    "sum": lambda: fl.FiniteSum(lambda w, q: w * q.sum(1), np.full((2, 3), 10**9)),
    "comparison": lambda: fl.FiniteSum(lambda w, q: jnp.where(q * 10**5 > 0, w, 0), UNITS),
    "unsigned": lambda: fl.FiniteSum(lambda w, q: w * (q * q), UNITS.astype(np.uint64)),
}


@pytest.mark.parametrize("kind", PROBLEMS)
def test_integers_that_wrap_around_in_jax_are_refused(x32, kind):
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):
        fl.minimize(PROBLEMS[kind](), START)


def test_an_optimizer_refuses_them_in_a_stream(x32):
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):  # Only the second batch overflows.
        fl.minimize(PROBLEMS["stream"](), START, fl.optimizer(optax.sgd, learning_rate=0.01), steps=2, key=0)


def test_a_given_solver_refuses_them_inside_jit(x32):
    problem = fl.FiniteSum(loss, COLUMNS)
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):
        jax.jit(lambda w: fl.minimize(problem, w, solver=fl.optimizer(optax.sgd(0.01)), steps=2).x)(START)


@pytest.mark.parametrize(
    ("feature", "data"),
    [
        (lambda q: q * 1_000_003 % 1024, UNITS),
        (lambda q: q * q, UNITS.astype(np.int32)),
        (lambda q: q * (10**9 // q), UNITS),
        (lambda q: jnp.asarray(q) * 1_000_003 % 97, UNITS),
        (jax.jit(jnp.square), UNITS),
    ],
    ids=["hash", "int32", "large factors in different rows", "hash in JAX", "compiled"],
)
def test_integers_that_agree_with_a_plain_call_are_accepted(x32, feature, data):
    problem = prepare_problem(fl.FiniteSum(lambda w, q: w * feature(q), data), START).problem
    np.testing.assert_allclose(problem.losses(np.float32(1), data), feature(data), rtol=1e-6)


def test_a_frame_may_wrap_around_as_its_columns_do_in_a_plain_call(x32):
    def hashed(w, rows):
        return w * (jnp.asarray(rows["q"]) * 1_000_003 % 97)

    problem = prepare_problem(fl.FiniteSum(hashed, pd.DataFrame(COLUMNS)), START).problem
    assert problem.value(np.float32(1)) == pytest.approx(hashed(1.0, COLUMNS).mean())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dictionary", "frame", "minibatches", "tensors", "arguments"])
def test_a_start_in_pytorch_keeps_64_bits(x32, kind):
    torch = pytest.importorskip("torch")
    tensors = {name: torch.tensor(column) for name, column in COLUMNS.items()}
    problems = PROBLEMS | {
        "tensors": lambda: fl.FiniteSum(loss, tensors),
        "arguments": lambda: fl.Objective(mean_loss, (tensors,)),
    }
    solution = fl.minimize(problems[kind](), torch.zeros(()))
    assert solution.success and solution.x.item() == pytest.approx(2)
