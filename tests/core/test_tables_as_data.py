"""Data as people hold them: frames, sparse matrices and float64, in a `FiniteSum` and in `args`."""

import pickle

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import polars as pl
import pytest
import scipy.sparse
from jax.experimental.sparse import BCOO, BCSR

import fallline as fl
from fallline._engine.problem.row_sums import RowSum
from fallline._engine.problem.specification import ProblemSpec, open_host_problem
from fallline.core.objectives.prepared import prepare_problem

pytestmark = pytest.mark.filterwarnings("ignore:Sparse CSR tensor support")
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)
slow = pytest.mark.slow


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


# ---- sparse matrices

GROUPS = np.repeat(np.arange(10), 20)
DUMMIES = np.eye(10)[GROUPS]
COUNTS = np.random.default_rng(0).poisson(2 + GROUPS % 5).astype(float)
LOG_RATES = np.log(COUNTS.reshape(-1, 20).mean(1))

SPARSE = {
    "csr_array": scipy.sparse.csr_array,
    "integer coo_matrix": lambda dense: scipy.sparse.coo_matrix(dense.astype(int)),
    "padded BCOO": lambda dense: BCOO.fromdense(dense, nse=np.count_nonzero(dense) + 3),
    "BCSR": BCSR.fromdense,
    "COO tensor": lambda dense: pytest.importorskip("torch").tensor(dense).to_sparse(),
    "CSR tensor": lambda dense: pytest.importorskip("torch").tensor(dense).to_sparse_csr(),
}


def poisson_losses(w, batch):
    log_rates = batch[0] @ w
    return jnp.exp(log_rates) - batch[1] * log_rates


def torch_poisson_losses(w, batch):
    assert "sparse" in str(batch[0].layout)
    log_rates = batch[0] @ w
    return log_rates.exp() - batch[1] * log_rates


@pytest.mark.extended
@slow
@pytest.mark.parametrize("kind", SPARSE)
def test_the_rows_of_a_finite_sum_may_be_sparse(kind):
    problem = fl.FiniteSum(poisson_losses, (SPARSE[kind](DUMMIES), COUNTS))
    solution = fl.minimize(pickle.loads(pickle.dumps(problem)), np.zeros(10))
    assert solution.success
    np.testing.assert_allclose(solution.x, LOG_RATES, atol=1e-4)


@slow
@pytest.mark.parametrize("kind", ["csr_array", "BCSR", "COO tensor"])
def test_a_sparse_matrix_in_args_keeps_exact_derivatives(kind):
    calls = []

    def loss(w, *batch):
        calls.append(None)
        return poisson_losses(w, batch).mean()

    solution = fl.minimize(loss, np.zeros(10), args=(SPARSE[kind](DUMMIES), COUNTS))
    np.testing.assert_allclose(solution.x, LOG_RATES, atol=1e-4)
    assert solution.success and len(calls) < 20


@pytest.mark.extended
@slow
@pytest.mark.parametrize("kind", ["integer coo_matrix", "padded BCOO", "COO tensor", "CSR tensor"])
def test_a_loss_in_pytorch_gets_sparse_tensors(kind, torch):
    data = SPARSE[kind](DUMMIES), torch.tensor(COUNTS) if "tensor" in kind else COUNTS
    in_args = fl.Objective(lambda w, *batch: torch_poisson_losses(w, batch).mean(), data)
    for problem in (in_args, fl.FiniteSum(torch_poisson_losses, data, batch_size=128)):
        solution = fl.minimize(problem, torch.zeros(10).double())
        assert solution.success
        np.testing.assert_allclose(solution.x, LOG_RATES, atol=1e-4)


@slow
@pytest.mark.parametrize("product", [lambda a, w: a * w, lambda a, w: a.T.T.dot(w), lambda a, w: (a / 1) * w])
def test_the_products_of_a_sparse_matrix_are_those_of_scipy(product):
    matrix = scipy.sparse.csr_matrix([[1.0, 2.0], [0.0, 4.0]])
    solution = fl.minimize(lambda w, a: ((product(a, w) + -np.ones((2, 2))) ** 2).sum(), np.zeros(2), args=(matrix,))
    np.testing.assert_allclose(solution.x, [0.5, 0.25], rtol=1e-4)


def uneven_rows():
    """Return a matrix with empty rows and a full one, and counts."""
    dense = scipy.sparse.random_array((200, 40), density=0.03, rng=0, dtype=np.float32).toarray()
    dense[7] = 0.1
    return dense, COUNTS


@pytest.mark.extended
@slow
@pytest.mark.parametrize("kind", ["matrix", "vmap", "batched", "PyTorch"])
def test_sparse_minibatches_are_the_dense_ones(kind):
    dense, counts = uneven_rows()
    matrix = BCOO.fromdense(dense, n_batch=1) if kind == "batched" else scipy.sparse.csr_array(dense)
    losses = {"vmap": jax.vmap(poisson_losses, (None, 0)), "PyTorch": torch_poisson_losses}.get(kind, poisson_losses)
    start = pytest.importorskip("torch").zeros(40) if kind == "PyTorch" else jnp.zeros(40)

    actual = fl.minimize(fl.FiniteSum(losses, (matrix, counts), 16), start, SGD, steps=30, key=0)
    expected = fl.minimize(fl.FiniteSum(poisson_losses, (dense, counts), 16), jnp.zeros(40), SGD, steps=30, key=0)
    np.testing.assert_allclose(actual.x, expected.x, atol=1e-5)
    assert float(actual.value) == pytest.approx(float(expected.value), rel=1e-5)


def test_one_full_row_does_not_make_the_others_dense():
    matrix = scipy.sparse.vstack([np.ones((1, 5000)), scipy.sparse.eye_array(5000)])

    def losses(w, rows):
        assert rows.nse < 0.01 * 5000**2
        return rows @ w

    assert jax.jit(fl.FiniteSum.value)(fl.FiniteSum(losses, matrix), np.ones(5000)) == pytest.approx(10_000 / 5001)


@slow
def test_blocks_of_many_rows_have_their_frame_and_their_sparse_rows():
    data = scipy.sparse.csr_array(np.tile(DUMMIES, (45, 1))), pd.DataFrame({"count": np.tile(COUNTS, 45)})
    problem = fl.FiniteSum(lambda w, batch: poisson_losses(w, (batch[0], batch[1]["count"])), data)
    with open_host_problem(ProblemSpec(problem, np.zeros(10), descends_first=True)) as host:
        assert isinstance(host.objective.function, RowSum)
        np.testing.assert_allclose(host.objective.gradient(LOG_RATES), 0, atol=1e-12)


# ---- frames

POLICIES = {"claims": [0, 2, 1, 5], "years": [0.5, 1.0, 1.0, 1.5]}
UNREAD = {"region": list("nnsw"), "age": [30.0, None, 41.0, 52.0]}


@pytest.mark.parametrize("frame", [pd.DataFrame, pl.DataFrame])
@pytest.mark.parametrize("others", [{}, UNREAD])
def test_the_loss_of_a_finite_sum_reads_the_columns_of_a_frame_by_name(frame, others):
    def losses(log_rate, rows):
        return rows["years"] * jnp.exp(log_rate) - rows["claims"] * log_rate

    solution = fl.minimize(fl.FiniteSum(losses, frame(others | POLICIES)), 0.0)
    assert np.exp(solution.x) == pytest.approx(8 / 4, rel=1e-4)


@pytest.mark.parametrize("frame", [pd.DataFrame, pl.DataFrame])
def test_one_frame_is_a_matrix_and_another_has_names(frame):
    @jax.jit
    def losses(w, batch):
        matrix, rows, weights = batch
        return weights * (matrix @ w + matrix[:, 0] + rows[["years", "claims"]] @ w + rows.years)

    problem = fl.FiniteSum(losses, (frame(POLICIES), frame(POLICIES), [1, 1, 1, 1]))
    assert problem.value(np.array([1.0, 0.0])) == pytest.approx(2 + 2 + 1 + 1)


@pytest.mark.extended
@slow
@pytest.mark.parametrize("solver", [None, SGD])
@pytest.mark.parametrize("library", ["JAX", "PyTorch"])
def test_columns_keep_their_integers_and_flags(library, solver):
    columns = {"group": [0, 1, 0, 1], "date": [20240101, 20240103] * 2, "is_void": False, "weight": 1.0}
    arrays = jnp if library == "JAX" else pytest.importorskip("torch")

    def losses(w, rows):
        return ~rows["is_void"] * rows["weight"] * arrays.square(w[rows["group"]] - rows["date"] % 100)

    solution = fl.minimize(fl.FiniteSum(losses, pd.DataFrame(columns), 2), arrays.zeros(2), solver, steps=150, key=0)
    np.testing.assert_allclose(solution.x, [1, 3], atol=1e-3)


@pytest.mark.parametrize("frame", [dict, pd.DataFrame, pl.DataFrame])
def test_integer_columns_have_64_bits_in_a_run_of_float64(frame):
    def losses(billions, rows):
        return (billions - rows["price"] * rows["units"] / 1e9) ** 2

    columns = frame({"price": np.full(10, 60_000), "units": np.full(10, 50_000)})
    assert fl.minimize(fl.FiniteSum(losses, columns), np.zeros(())).x == pytest.approx(3)


COLUMNS = {
    "small": np.arange(4),
    "date": 20240101 + np.arange(4),
    "unsigned": np.uint32(4e9) + np.arange(4, dtype=np.uint32),
    "beyond 32 bits": 2**40 * np.arange(4),
    "single": np.float32([0.1, 0.2, 0.3, 0.4]),
    "double": np.array([0.1, 0.2, 0.3, 0.4]),
    "flag": np.arange(4) > 1,
}
UNREAD_NUMBERS = {"id": 10**15 + np.arange(4), "time": 1.7e9 + np.arange(4.0), "day": 20240101 + np.arange(4)}


@pytest.mark.parametrize("has_64_bits", [False, True])
@pytest.mark.parametrize("name", COLUMNS)
def test_a_column_is_that_of_a_dictionary_whatever_else_the_frame_has(name, has_64_bits):
    def read(data):
        dtypes = []

        def losses(x, rows):
            dtypes.append(rows[name].dtype)
            return x * (rows[name] % 7)

        problem = fl.FiniteSum(losses, data)
        with jax.enable_x64(has_64_bits):
            traced = prepare_problem(problem, 1.0).problem
            return traced.losses(jnp.ones(()), traced.data).tolist(), dtypes[-1]

    column = {name: COLUMNS[name]}
    assert read(pd.DataFrame(column)) == read(pd.DataFrame(UNREAD_NUMBERS | column)) == read(column)


def test_the_data_of_a_frame_are_its_matrix():
    frame = pd.DataFrame(UNREAD_NUMBERS)
    problem = fl.FiniteSum(lambda x, rows: x * (rows[["day", "day"]] % 100)[:, 0], frame, batch_size=2)
    assert type(problem.data) is np.ndarray and problem.data.dtype == np.float64
    np.testing.assert_array_equal(problem.data, frame.to_numpy())

    assert problem.value(jnp.ones(())) == jax.jit(fl.FiniteSum.value)(problem, 1.0) == 2.5
    assert set(problem.losses(1.0, problem.sample(jax.random.key(0))).tolist()) <= {1, 2, 3, 4}
    last_rows = eqx.tree_at(lambda whole: whole.data, problem, problem.data[1:])
    assert prepare_problem(last_rows, 1.0).problem.value(jnp.ones(())) == 3
    with pytest.raises(fl.InputError, match="rounded the integers of the column 'day'"):
        problem.losses(1.0, jnp.asarray(problem.data))


@pytest.mark.parametrize(
    ("others", "read", "message"),
    [
        (UNREAD, lambda rows: rows["region"], "'region' does not hold numbers"),
        (UNREAD, lambda rows: rows["age"], "'age' has 1 NaN"),
        (UNREAD, lambda rows: rows[:, 0], "'region' does not hold numbers"),
        (UNREAD, lambda rows: rows @ jnp.ones(4), "'region' does not hold numbers"),
        ({}, lambda rows: rows["yeras"], "one column 'yeras'"),
        ({}, lambda rows: rows.yeras, "yeras"),
        ({}, lambda rows: rows["years"] + jnp.ones(3), "incompatible shapes"),
        ({}, lambda rows: rows[:, 0] + jnp.ones(3), "incompatible shapes"),
    ],
)
def test_an_error_about_a_frame_names_its_cause(others, read, message):
    with pytest.raises(fl.InputError, match=message):
        fl.minimize(fl.FiniteSum(lambda x, rows: x * read(rows), pd.DataFrame(others | POLICIES)), 0.0)


# ---- precision


@pytest.mark.parametrize("kind", [dict, pd.DataFrame])
def test_a_finite_sum_keeps_its_data_in_float64_for_a_start_in_float64(kind):
    seconds = np.linspace(0, 100, 50)

    def losses(rate, rows):
        return (jnp.exp(-rate * (rows["time"] - 1.7e9)) - rows["level"]) ** 2

    problem = fl.FiniteSum(losses, kind({"time": 1.7e9 + seconds, "level": np.exp(-0.03 * seconds)}))
    in_float32 = jax.jit(lambda x: problem.value(x))  # JAX keeps its rounded copy of the data while this exists.
    in_float32(jnp.zeros(1))
    with pytest.warns(UserWarning, match="lose their precision"):
        fl.minimize(problem, jnp.array([0.01]), SGD, steps=0)

    solution = fl.minimize(problem, np.array([0.01]))
    assert solution.success
    assert solution.x[0] == pytest.approx(0.03, rel=1e-4)


@slow
@pytest.mark.parametrize("solver", [None, SGD])
def test_a_run_on_tables_resumes_only_with_them(solver, tmp_path):
    def losses(w, batch):
        return poisson_losses(w, (batch[0], batch[1]["count"]))

    frame = pd.DataFrame({"count": COUNTS})
    problem, other = (fl.FiniteSum(losses, (scipy.sparse.csr_array(a), frame)) for a in (DUMMIES, DUMMIES[::-1]))
    for steps in (1, 2):
        fl.minimize(problem, np.zeros(10), solver, steps=steps, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="its problem is different"):
        fl.minimize(other, np.zeros(10), solver, checkpoint=tmp_path)
