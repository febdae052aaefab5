"""Distributed and federated training: CO2, Mem-SGD, FedLoGe, FOT and FZooS, simulated in one process."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl
from benchmarks.jobs.classifier import error_rate, initial_weights, losses, scores
from benchmarks.jobs.data import KANNADA, TEST_SIZE, on_images, small_images
from benchmarks.jobs.registry import compare
from benchmarks.jobs.workers import split_unevenly
from fallline import distributed as fd
from fallline import federated as ff
from fallline.parts.averaging import Averaged

# The simulated clock of a slow link, in milliseconds. An exchange takes as long as CO2's local steps of a round.
STEP_TIME = 100
EXCHANGE_TIME = 1000
TOTAL_TIME = 100_000
LOCAL_STEPS = 10
LOCAL_STEP_SIZE = 0.3  # within 1% of the best for plain local SGD with 10 steps, on the development data

# The peer's best on the development data, of 10, 20 or 50 local steps with an outer momentum of 0 or 0.5.
PEER_LOCAL_STEPS = 50
PEER_MOMENTUM = 0.5

# The best of CO2's paper form on the development data, of seven steps from 0.1 to 1.2 and the momenta 0, 0.3, 0.5, 0.7.
PAPER_STEP_SIZE = 0.45
PAPER_MOMENTUM = 0.3

FEATURES = 128  # FedLoGe's fixed head is sparse, and needs many more features than classes
HEAD_NORM = 2.0  # better than the default, 1, on the development data

# The peer's best of four settings on the development data.
FINE_TUNING_STEPS = 100
FINE_TUNING_STEP_SIZE = 0.03

# FOT protects directions of each layer's inputs, so the layers must be wide. The paper has ten tasks and 400 units.
TASK_COUNT = 5
TASK_WIDTH = 100
FOT_STEP_SIZE = 0.1
FED_AVG_STEP_SIZE = 0.03  # the best of 0.01, 0.03, 0.1 and 0.3 on the development data

# A client's queries in a round with the default options. `fed_zo` takes 10 steps, each with 20 differences.
FZOOS_QUERIES = 106
FED_ZO_QUERIES = 210
FED_ZO_ROUNDS = 5
QUERIED_VARIABLES = 300
FED_ZO_STEP_SIZE = 0.03  # the best of 0.01, 0.03 and 0.1 on the development data


def slow_link_job(X, y, seed):
    """Eight workers train for equal simulated time.

    Local SGD waits for each exchange. CO2 computes during it, and waits only for the last one.
    """
    training = small_images(X[:-TEST_SIZE]), y[:-TEST_SIZE]
    computing_time = LOCAL_STEPS * STEP_TIME

    def train(method, rounds):
        problem = fd.Sharded(losses, fd.shard(training, 8), batch_size=16)
        solution = fl.minimize(problem, initial_weights(seed), method, steps=rounds, key=seed)
        return method.drained(problem, solution.state)

    def ours(paper=False):
        rounds = (TOTAL_TIME - EXCHANGE_TIME) // max(computing_time, EXCHANGE_TIME)
        return train(
            fd.co2(PAPER_STEP_SIZE, momentum=PAPER_MOMENTUM, paper=True) if paper else fd.co2(LOCAL_STEP_SIZE), rounds
        )

    def peer():
        local_sgd = fd.co2(
            LOCAL_STEP_SIZE, local_steps=PEER_LOCAL_STEPS, momentum=PEER_MOMENTUM, penalty=None, overlap=False
        )
        return train(local_sgd, TOTAL_TIME // (PEER_LOCAL_STEPS * STEP_TIME + EXCHANGE_TIME))

    return ours, peer, lambda weights: np.mean(losses(weights, training))


def sparse_messages_job(X, y, seed, passes=30):
    """Logistic regression with the penalty ‖w‖²/(2n) tells the first five classes from the others, by single rows.

    As in the authors' experiments on dense data, the rows have norm 1 and the step is 2n/(t + d). Both sides return the
    average with the weights (t + d)². Ours sends 3 of the d = 784 entries of a step, and the peer all.
    """
    from scipy.optimize import minimize
    from scipy.special import expit
    from sklearn.preprocessing import normalize

    X = normalize(X[:-TEST_SIZE] - X[:-TEST_SIZE].mean(axis=0))
    signs = np.float32(np.where(y[:-TEST_SIZE] < 5, 1, -1))
    n, d = X.shape

    def loss(w, batch):
        return jnp.logaddexp(0, -batch[1] * (batch[0] @ w)) + w @ w / (2 * n)

    def train(solver):
        problem = fd.Sharded(loss, (X[None], signs[None]), batch_size=1)
        return fl.minimize(problem, np.zeros(d, np.float32), solver, steps=passes * n, every=n, stop=None, key=seed).x

    def peer():
        worker = fd.Gradient(fd.ShiftedDecay(gamma=2.0, strong_convexity=1 / n, shift=d))
        sgd = fd.Round(worker, fd.Plain(), fd.Total(), None, fd.Step(optax.sgd, learning_rate=1.0))
        return train(Averaged(sgd, power=2.0, shift=d))

    def value_and_gradient(w):
        margins = signs * (X @ w)
        value = np.mean(np.logaddexp(0, -margins)) + w @ w / (2 * n)
        return value, (w - (signs * expit(-margins)) @ X) / n

    def excess(w):
        minimum = minimize(value_and_gradient, np.zeros(d), jac=True, method="L-BFGS-B", tol=1e-12).fun
        return value_and_gradient(np.float64(w))[0] - minimum

    return lambda: train(fd.mem_sgd(strong_convexity=1 / n, shift=d)), peer, excess


@jax.jit
def fine_tune(weights, batches):
    """Take a step of SGD on each of a stack of batches."""

    def step(weights, batch):
        gradient = jax.grad(lambda weights: jnp.mean(losses(weights, batch)))(weights)
        return optax.tree.add_scale(weights, -FINE_TUNING_STEP_SIZE, gradient), None

    return jax.lax.scan(step, weights, batches)[0]


def personal_models_job(X, y, seed):
    """Ten clients have their own mixtures of the classes, of which the last is 50 times as rare as the first.

    Each client's model is tested on its own mixture. The clients count in proportion to their examples.
    """
    generator = np.random.default_rng(seed)
    X = small_images(X)
    kept = np.flatnonzero(generator.random(len(y) - TEST_SIZE) < 50 ** (-y[:-TEST_SIZE] / 9))
    clients = ff.dirichlet_split((X[kept], y[kept]), y[kept], 10, 0.5, least=20, key=seed)

    def train(method):
        start = initial_weights(seed, width=FEATURES)
        return ff.train(losses, start, clients, method, rounds=100, held_out=0, key=seed)

    def ours():
        trained = train(ff.fed_loge(norm=HEAD_NORM))
        return [trained.model(client) for client in range(len(clients))]

    def peer():
        common = train(ff.fed_avg()).common
        models = []
        for images, labels in clients:
            rows = generator.integers(len(labels), size=(FINE_TUNING_STEPS, 32))
            models.append(fine_tune(common, (images[rows], labels[rows])))
        return models

    def personal_error_rate(models):
        test_labels = y[-TEST_SIZE:]
        expected_errors = 0.0
        for weights, (_, labels) in zip(models, clients, strict=True):
            is_wrong = np.argmax(scores(weights, X[-TEST_SIZE:]), axis=1) != test_labels
            rate_by_class = np.bincount(test_labels, is_wrong) / np.bincount(test_labels)
            expected_errors += rate_by_class[labels].sum()
        return expected_errors / len(kept)

    return ours, peer, personal_error_rate


def tasks_in_turn_job(X, y, seed):
    """Each task has the pixels in another order. All are tested after the last."""
    generator = np.random.default_rng(seed)
    tasks = [generator.permutation(X, axis=1) for _ in range(TASK_COUNT)]
    clients_by_task = [split_unevenly(rows[:-TEST_SIZE], y[:-TEST_SIZE], seed) for rows in tasks]

    def train(make_method):
        weights = initial_weights(seed, pixels=X.shape[1], width=TASK_WIDTH)
        trained = None
        for clients in clients_by_task:
            trained = ff.train(losses, weights, clients, make_method(trained), rounds=50, held_out=0, key=seed)
            weights = trained.x
        return weights

    return (
        lambda: train(lambda previous: ff.fot(FOT_STEP_SIZE, after=previous)),
        lambda: train(lambda _: ff.fed_avg(FED_AVG_STEP_SIZE)),
        lambda weights: np.mean([error_rate(rows, y, weights) for rows in tasks]),
    )


def equal_queries_job(X, y, seed):
    """Five clients know only the values of a ridge regression, which finds the first five classes.

    Its columns are standardized principal components. So it is a well-conditioned quadratic, as in the authors'
    experiment, and like theirs it starts at a random point of a unit cube.
    """
    from sklearn.decomposition import PCA

    X = PCA(QUERIED_VARIABLES, whiten=True, random_state=0).fit_transform(X[:-TEST_SIZE])
    signs = np.float32(np.where(y[:-TEST_SIZE] < 5, 1, -1))
    n, d = X.shape
    ridge = 0.1
    clients = ff.dirichlet_split((X, signs), y[:-TEST_SIZE], 5, 0.5, key=seed)
    start = np.float32(np.random.default_rng(seed).uniform(-0.5, 0.5, d))

    def loss(w, batch):
        return (batch[0] @ w - batch[1]) ** 2 / 2 + ridge * w @ w / 2

    def train(method, rounds):
        return ff.train(loss, start, clients, method, rounds=rounds, batch_size=None, held_out=0, key=seed).common

    def excess(w):
        best = np.linalg.solve(np.float64(X.T @ X) / n + ridge * np.eye(d), X.T @ signs / n)
        return np.mean(loss(np.float64(w), (X, signs))) - np.mean(loss(best, (X, signs)))

    fzoos_rounds = FED_ZO_ROUNDS * FED_ZO_QUERIES // FZOOS_QUERIES
    return lambda: train(ff.fzoos(), fzoos_rounds), lambda: train(ff.fed_zo(FED_ZO_STEP_SIZE), FED_ZO_ROUNDS), excess


compare(
    "co2",
    "equal time on a slow link",
    "training loss",
    "local SGD with outer momentum",
    **on_images(slow_link_job, new=KANNADA),
    size="images",
    has_paper_form=True,
)
compare(
    "mem-sgd",
    "logistic regression with 3 entries a message",
    "objective above its minimum",
    "SGD with whole messages",
    **on_images(sparse_messages_job),
    size="images",
)
compare(
    "fed-loge",
    "personal models on rare classes",
    "error rate",
    "`fed_avg` with fine-tuning",
    **on_images(personal_models_job, new=KANNADA),
    size="images",
)
compare(
    "fot", "five tasks in turn", "error rate", "`fed_avg`", **on_images(tasks_in_turn_job, new=KANNADA), size="images"
)
compare(
    "fzoos",
    "300 variables at equal queries",
    "objective above its minimum",
    "`fed_zo`",
    **on_images(equal_queries_job),
    repetitions=1,
    size="images",
)
