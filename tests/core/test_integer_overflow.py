"""Integers that fit into 32 bits, while their products do not."""

import itertools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest

import fallline as fl
from fallline.core.objectives._narrowed_integers import IntegerCheck
from fallline.core.objectives.prepared import prepare_problem
from fallline.core.tracing import _integer_overflow
from fallline.federated._deployment.agreement import Agreement
from fallline.federated._deployment.site import Site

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


PRICES, AMOUNTS = np.random.default_rng(0).integers(20_000, 90_000, (2, 400))
SALES = PRICES, AMOUNTS, 3 * PRICES * AMOUNTS / 1e9 + 1
SMALL_SALES = PRICES // 10, AMOUNTS // 10, SALES[2]
WEIGHTS = np.zeros(2, np.float32)
SGD = fl.optimizer(optax.sgd, learning_rate=0.01)


def cost_errors(weights, batch):
    prices, amounts, costs = batch
    return (weights[0] * (prices * amounts) / 1e9 + weights[1] - costs) ** 2


def deal(rows, count=4):
    return [jax.tree.map(lambda a, i=i: a[i::count], rows) for i in range(count)]


class Costs(fl.Problem):
    rows: tuple

    def value(self, x):
        return cost_errors(x, self.rows).mean()


def train(clients, **options):
    return fl.federated.train(cost_errors, WEIGHTS, clients, fl.federated.fed_avg(0.01, local_steps=1), **options)


def run_workers(problem):
    return fl.minimize(problem, WEIGHTS, fl.distributed.double_squeeze(0.01), steps=3, key=0)


def shard_sales():
    return fl.distributed.Sharded(cost_errors, fl.distributed.shard(SALES, 4))


def solve_bilevel():
    problem = fl.bilevel.Bilevel(
        lambda x, y: jnp.sum((x - y) ** 2), lambda x, y, rows: cost_errors(y, rows).mean(), lower_data=SALES
    )
    return prepare_problem(problem, (WEIGHTS, WEIGHTS))


def make_late_loader():
    """Yield so many small rows first that no sample has a large one."""
    yield from [SMALL_SALES] * 3
    yield from itertools.repeat(SALES)


def fit_costs(sales):
    numpyro = pytest.importorskip("numpyro")
    normal = numpyro.distributions.Normal

    def model(prices, amounts, costs):
        slope = numpyro.sample("slope", normal(0, 10))
        numpyro.sample("costs", normal(slope * (prices * amounts / 1e9) + 1, 1), obs=costs)

    def guide(prices, amounts, costs):
        numpyro.sample("slope", normal(numpyro.param("mean", 0.0), 0.1))

    return fl.inference.fit(model, guide, sales, solver=SGD, steps=0)


CALLS = {
    "clients": lambda: train(deal(SALES)),
    "held-out rows": lambda: train(deal(SMALL_SALES), held_out=deal(SALES)),
    "later batch of a client": lambda: train([make_late_loader()], rounds=5),
    "Clients": lambda: run_workers(fl.federated.Clients(cost_errors, deal(SALES))),
    "Sharded": lambda: run_workers(shard_sales()),
    "Sharded with the default solver": lambda: fl.minimize(shard_sales(), WEIGHTS),
    "copy of Sharded": lambda: run_workers(pickle.loads(pickle.dumps(shard_sales()))),
    "ShardedStream": lambda: run_workers(fl.distributed.ShardedStream(cost_errors, [SMALL_SALES, SALES], 2)),
    "own problem": lambda: fl.minimize(Costs(SALES), WEIGHTS),
    "own problem with a solver": lambda: fl.minimize(Costs(SALES), WEIGHTS, SGD),
    "captured product": lambda: fl.minimize(lambda w: cost_errors(w, SALES).mean(), WEIGHTS),
    "lower level": solve_bilevel,
    "diagnose": lambda: fl.diagnose(lambda w, rows: cost_errors(w, rows).mean(), WEIGHTS, [SMALL_SALES, SALES]),
    "tasks": lambda: fl.inference.niw_meta(cost_errors, WEIGHTS, [SMALL_SALES, SALES], key=0),
    "variational fit": lambda: fit_costs(SALES),
    "new data of a variational fit": lambda: fit_costs(SMALL_SALES).sample(data=SALES),
    "stability": lambda: fl.landscape.dynamical_stability(
        lambda w, q: w[0] * (q * q), WEIGHTS, PRICES, SALES[2], step_size=0.1
    ),
    "index of a fit": lambda: fl.minimize(fl.Residuals(lambda w, q: w[q % 2] * (q * q), PRICES, SALES[2]), WEIGHTS),
}


@pytest.mark.parametrize("kind", CALLS)
def test_each_way_into_jax_refuses_them(x32, kind):
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):
        CALLS[kind]()


def test_a_later_batch_is_refused_although_its_factors_have_no_more_bits(x32):
    prices, amounts = np.sort(np.random.default_rng(0).integers(33_000, 65_000, (2, 400)))
    batches = [(prices[i : i + 50], amounts[i : i + 50], np.ones(50)) for i in range(0, 400, 50)]
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):
        fl.minimize(fl.Stream(cost_errors, batches), WEIGHTS, SGD, key=0)


def test_a_hash_does_not_excuse_a_later_product(x32):
    def errors(weights, batch):
        return cost_errors(weights, batch) + weights[0] * (jnp.asarray(batch[0]) * 1_000_003 % 97)

    fl.minimize(fl.Stream(errors, [SMALL_SALES]), WEIGHTS, SGD, steps=3, key=0)
    with pytest.raises(fl.InputError, match="wraps around in the 32 bits"):
        fl.minimize(fl.Stream(errors, [SMALL_SALES, SALES]), WEIGHTS, SGD, steps=3, key=0)


def test_captured_integers_that_fit_are_accepted(x32):
    problem = prepare_problem(lambda w: cost_errors(w, SMALL_SALES).mean(), WEIGHTS).problem
    assert problem.value(np.float32([300, 1])) == pytest.approx(0, abs=1e-4)


def test_workers_with_int32_wrap_around_as_a_plain_call_does(x32):
    rows = fl.distributed.shard(UNITS.astype(np.int32), 2)
    problem = prepare_problem(fl.distributed.Sharded(lambda w, q: w * (q * q), rows), START).problem
    assert problem.value(np.float32(1)) == pytest.approx(np.mean(rows * rows))


def test_tokens_and_labels_are_cleared_without_computing_and_by_few_traces(x32, monkeypatch):
    monkeypatch.delattr(_integer_overflow, "_WidthComparison")
    traces = []

    def errors(table, batch):
        traces.append(batch)
        tokens, mask, labels = batch
        scores = (table[tokens] * mask[..., None]).sum(1) / mask.sum(1, keepdims=True)
        return (2 * labels - 1) * (scores**2).argmax(1) + jnp.take_along_axis(scores, labels[:, None], 1)[:, 0]

    check = IntegerCheck("problem", "errors", errors, np.zeros((100_000, 2), np.float32))
    rng = np.random.default_rng(0)
    for _ in range(20):
        check((rng.integers(100_000, size=(64, 512)), rng.integers(2, size=(64, 512)), rng.integers(2, size=64)))
    assert len(traces) == 1


def test_the_refusal_of_a_private_run_does_not_depend_on_the_rows(x32):
    method = fl.distributed.diff2(epsilon=3.0, delta=1e-5)
    messages = set()
    for rows in (SMALL_SALES, SALES):
        with pytest.raises(fl.InputError, match="wraps around in the 32 bits") as error:
            fl.federated.train(cost_errors, WEIGHTS, deal(rows), method)
        messages.add(str(error.value))
    assert len(messages) == 1


@pytest.mark.parametrize("feature", [lambda a, b: 3600 * a, lambda a, b: a + b])
def test_a_private_run_refuses_sums_and_multiples_that_wrap_around(x32, feature):
    seconds = 1_700_000_000 + np.arange(100)
    shards = fl.distributed.shard((seconds, seconds), 2)
    with pytest.raises(fl.InputError, match="wraps around"):
        prepare_problem(fl.distributed.Sharded(lambda w, b: (w - feature(*b)) ** 2, shards), START, is_private=True)
    with pytest.raises(fl.InputError, match="wraps around"):
        clients = [(seconds, seconds)] * 2
        fl.federated.train(lambda w, b: (w - feature(*b)) ** 2, START, clients, fl.distributed.diff2())


def test_a_node_does_not_tell_whether_its_integers_exceed_32_bits(x32):
    agreement = Agreement(fl.distributed.diff2(), lambda w, rows: (w - rows) ** 2, START, 2, None, 0.0, None, None)
    small, large = (Site(agreement, np.array([0, n])).describe_data() for n in (1, 2**40))
    assert small == large


def test_a_private_run_accepts_labels(x32):
    labels = np.array([0, 1, 0, 1])
    problem = fl.distributed.Sharded(lambda w, y: (w - (2 * y - 1)) ** 2, fl.distributed.shard(labels, 2))
    assert prepare_problem(problem, START, is_private=True).problem.size == 2
