"""Optimizers for finite sums and networks."""

import functools
import math
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl
from benchmarks.jobs.classifier import error_rate, initial_weights, losses
from benchmarks.jobs.data import (
    TEST_SIZE,
    TRAINING_SIZE,
    classes_table,
    data_folder,
    fashion,
    insured_wives,
    kannada,
    not_mnist,
    on_images,
    small_images,
)
from benchmarks.jobs.registry import compare

PAPER_PSGD_RATE = 3e-2  # the best of five on the development data
ADAMW_RATE = 1e-2  # the best of 0.003, 0.01 and 0.03 for the small transformer on the development data


def finite_sum_job(X, y, seed):
    """Logistic regression with the penalty 0.001 w² / (1 + w²) on each weight; labels are 1 and -1."""
    X = np.c_[X, np.ones(len(y))]

    def value_and_gradient(w):
        margins = y * (X @ w)
        value = np.mean(np.logaddexp(0, -margins)) + 1e-3 * np.sum(w**2 / (1 + w**2))
        return value, -X.T @ (y * np.exp(-np.logaddexp(0, margins))) / len(y) + 2e-3 * w / (1 + w**2) ** 2

    def ours():

        def loss(w, batch):
            return jnp.logaddexp(0, -batch[1] * (batch[0] @ w)) + 1e-3 * jnp.sum(w**2 / (1 + w**2))

        solver = fl.descent.rapgrad_rapdual()
        return np.float64(fl.minimize(fl.FiniteSum(loss, (X, y)), np.zeros(X.shape[1]), solver, key=seed).x)

    def peer():
        from scipy.optimize import minimize

        return minimize(value_and_gradient, np.zeros(X.shape[1]), jac=True, method="L-BFGS-B").x

    return ours, peer, lambda w: value_and_gradient(w)[0]


def optimizer_job(name, rate, source, seed, width=64, max_steps=math.inf):
    """A character model trains for a fixed CPU time.

    The clock starts after the second step, so compiling does not shorten the training. The rate falls linearly to 0.
    With `max_steps`, it trains for so many steps instead.
    """
    import torch
    from torch import nn

    text = np.frombuffer(source.encode("ascii", "ignore"), np.uint8)
    pieces = torch.tensor(text[: len(text) // 33 * 33].reshape(-1, 33).astype(np.int64))
    pieces = pieces[torch.randperm(len(pieces), generator=torch.Generator().manual_seed(seed))]
    held = pieces[:600]
    training = pieces[600:]
    seconds = 3 if max_steps == math.inf else math.inf

    class Transformer(nn.Module):
        def __init__(self):
            super().__init__()
            self.letters = nn.Embedding(128, width)
            self.places = nn.Embedding(32, width)
            self.out = nn.Linear(width, 128)
            layers = (
                nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
                for _ in range(2)
            )
            self.layers = nn.ModuleList(layers)
            self.norm = nn.LayerNorm(width)

        def forward(self, piece):
            hidden = self.letters(piece[:, :-1]) + self.places.weight
            for layer in self.layers:
                hidden = layer(hidden, nn.Transformer.generate_square_subsequent_mask(32), is_causal=True)
            return nn.functional.cross_entropy(self.out(self.norm(hidden)).flatten(0, 1), piece[:, 1:].flatten())

    def train(kind, rate):
        torch.manual_seed(seed)
        model = Transformer()
        optimizer = kind(model.parameters(), lr=rate)
        steps = 0
        start = None
        while (spent := 0.0 if start is None else (time.process_time() - start) / seconds) < 1 and steps < max_steps:
            optimizer.param_groups[0]["lr"] = rate * (1 - spent)
            optimizer.zero_grad()
            model(training[torch.randint(len(training), (16,))]).backward()
            optimizer.step()
            steps += 1
            start = time.process_time() if steps == 2 else start
        with torch.no_grad():
            loss = float(model(held))
        return loss

    def ours(paper=False):
        import fallline.compat.torch

        kind = getattr(fallline.compat.torch, name)
        return train(functools.partial(kind, paper=True), PAPER_PSGD_RATE) if paper else train(kind, rate)

    def peer():
        return train(functools.partial(torch.optim.AdamW, fused=True), ADAMW_RATE)

    return ours, peer, float


def pruning_job(X, y, seed, width=64):
    """A trained network 784–`width`–10 loses 90% of its weights, and is then fine-tuned for 1,000 steps.

    M-FAC gets 256 gradients at each of its pruning steps. The peer removes the smallest weights.
    """

    def loss(params, rows, labels):
        return optax.softmax_cross_entropy_with_integer_labels(scores(params, rows), labels).mean()

    def scores(params, rows):
        return jax.nn.relu(rows @ params[0] + params[1]) @ params[2] + params[3]

    def train(params, mask, steps):
        def step(carry, key):
            chosen = jax.random.randint(key, (64,), 0, TRAINING_SIZE)
            updates, state = adam.update(jax.grad(loss)(carry[0], rows[chosen], labels[chosen]), carry[1])
            return (jax.tree.map(lambda p, u, m: (p + u) * m, carry[0], updates, mask), state), None

        adam = optax.adam(1e-3)
        return jax.lax.scan(step, (params, adam.init(params)), jax.random.split(jax.random.key(seed), steps))[0][0]

    draw = np.random.default_rng(seed)
    rows = jnp.asarray(X[:TRAINING_SIZE])
    labels = jnp.asarray(y[:TRAINING_SIZE])
    shapes = [(784, width), (width,), (width, 10), (10,)]
    start = [np.float32(draw.normal(size=shape) * (len(shape) - 1) / np.sqrt(shape[0])) for shape in shapes]
    trained = jax.block_until_ready(train(start, [1.0] * 4, 2000))

    def ours():
        from fallline.descent import m_fac_prune

        def gradients(params, j):
            chosen = jax.random.randint(jax.random.key(j), (256, 8), 0, TRAINING_SIZE)
            return jax.vmap(jax.grad(loss), (None, 0, 0))(params, rows[chosen], labels[chosen])

        pruned = m_fac_prune(trained, gradients, 0.9)
        return train(pruned.params, pruned.mask, 1000)

    def peer():
        least = np.quantile(np.abs(np.r_[np.ravel(trained[0]), np.ravel(trained[2])]), 0.9)
        mask = [np.float32((np.abs(p) > least) | (p.ndim == 1)) for p in map(np.asarray, trained)]
        return train([np.asarray(p) * m for p, m in zip(trained, mask, strict=True)], mask, 1000)

    return ours, peer, lambda params: np.mean(np.argmax(scores(params, X[TRAINING_SIZE:]), axis=1) != y[TRAINING_SIZE:])


def help_texts():
    from pydoc_data.topics import topics

    return "".join(dict.fromkeys(topics.values()))


def film_reviews():
    """The sentences of SST-2, from the folder `FALLLINE_DATA`."""
    return (data_folder() / "sst2" / "train.tsv").read_text("utf-8")


def adaptive_batches_job(X, y, seed):
    """Both sides get the gradients of 20 passes over few images. The budget is checked at every step."""
    X = small_images(X)

    def train(solver):
        problem = fl.FiniteSum(losses, (X[:TRAINING_SIZE], y[:TRAINING_SIZE]), batch_size=32)
        return fl.minimize(
            problem,
            initial_weights(seed),
            solver,
            steps=10_000,
            stop=fl.call_budget(20 * TRAINING_SIZE / 32),
            every=1,
            key=seed,
        ).x

    return (
        lambda: train(fl.descent.adadagrad()),
        lambda: train(fl.optimizer(optax.adam, learning_rate=1e-3)),
        functools.partial(error_rate, X, y),
    )


def hinge_job(X, y, seed):
    """A support vector machine by single rows. Ours takes ten passes, the peer the million steps that it advises."""
    X = np.c_[X, np.ones(len(y))]

    def loss(w, batch):
        return jnp.maximum(1 - batch[1] * (batch[0] @ w), 0) + 5e-4 * w @ w

    def ours():
        solver = fl.optimizer(fl.descent.last_iterate(1.0, steps=10 * len(y)))
        return fl.minimize(fl.FiniteSum(loss, (X, y), 1), np.zeros(X.shape[1]), solver, steps=10 * len(y), key=seed).x

    def peer():
        from sklearn.linear_model import SGDClassifier

        passes = math.ceil(1e6 / len(y))
        model = SGDClassifier(alpha=1e-3, fit_intercept=False, max_iter=passes, tol=None, random_state=seed)
        return model.fit(X, y).coef_[0]

    return ours, peer, lambda w: np.mean(loss(w, (X, y)))


def costly_loss_job(X, y, _seed):
    """Logistic regression with five gradients of the loss; the model's own are free."""
    X = np.c_[X, np.ones(len(y))]

    def evaluate(w):
        margins = y * (X @ np.asarray(w))
        return np.mean(np.logaddexp(0, -margins)), -(y * np.exp(-np.logaddexp(0, margins))) @ X / len(y)

    def ours():
        problem = fl.descent.TargetLoss(lambda w, X: X @ w, lambda z, y: jnp.logaddexp(0, -y * z), (X, y))
        return fl.minimize(problem, np.zeros(X.shape[1]), fl.descent.target_surrogate(4.0), steps=5).x

    def peer():
        from scipy.optimize import minimize

        return minimize(evaluate, np.zeros(X.shape[1]), jac=True, method="L-BFGS-B", options={"maxfun": 5}).x

    return ours, peer, lambda w: evaluate(w)[0]


def saddle_job(X, seed):
    """A factor of rank 5 of the columns' covariance, from the saddle at 0. The peer starts beside it."""
    matrix = np.cov(X.T)
    size = 5 * len(matrix)
    matrix /= np.linalg.norm(matrix, 2)

    def evaluate(flat):
        factor = flat.reshape(-1, 5)
        residual = factor @ factor.T - matrix
        return (residual**2).sum() / 4, (residual @ factor).ravel()

    def ours():
        return fl.minimize(
            lambda x: evaluate(x)[0], np.zeros(size), fl.descent.perturbed_gradient_descent(0.5), key=seed
        ).x

    def peer():
        from scipy.optimize import minimize

        return minimize(evaluate, np.random.default_rng(seed).normal(0, 1e-3, size), jac=True, method="L-BFGS-B").x

    return ours, peer, lambda x: evaluate(x)[0]


def batch_curvature_job(X, _labels, seed):
    """The mean largest curvature of least squares on batches of 8 to 128 centered images."""
    X = small_images(X - X.mean(axis=0))
    sizes = [8, 32, 128]

    def measure(count):
        draw = np.random.default_rng([count, seed])
        return np.array([np.mean(np.linalg.norm(draw.choice(X, (count, b)), 2, axis=(1, 2)) ** 2) / b for b in sizes])

    def ours():
        noise = fl.descent.noise_variance(lambda w, rows: (rows @ w) ** 2 / 2, np.zeros(196), X, key=seed)
        return 2 / np.asarray(noise.rates(sizes).learning_rate)

    return ours, lambda: measure(5), lambda found: np.mean(np.abs(found / measure(200) - 1))


def on_tables(job):
    """Return the data sets of `job(columns, classes, seed)`, as keywords of `compare`."""
    return {
        "development": ("4,039 credits", lambda seed: job(*classes_table("modeldata", "credit_data", "Status"), seed)),
        "new": ("insurance of 2,200 wives", lambda scale, seed: job(*insured_wives(2200 * scale, seed), seed)),
        "size": "rows",
    }


def compare_optimizer(tool, name, rate, is_limit=False):
    def train_wider_model(scale):
        width = 4 * round(16 * scale**0.5)  # a multiple of the number of heads
        return optimizer_job(name, rate, film_reviews(), 0, width, max_steps=60)

    compare(
        tool,
        "a small transformer at equal time",
        "held-out loss",
        "AdamW",
        development=("Python's help texts", lambda seed: optimizer_job(name, rate, help_texts(), seed)),
        new=("film reviews, by character", lambda _scale, seed: optimizer_job(name, rate, film_reviews(), seed)),
        call=f"compat.torch.{name}",
        has_paper_form=name == "PSGD",
        depends_on_clock=True,
        size="weights",
        scaled=train_wider_model,
        is_limit=is_limit,
        imports="torch._dynamo fallline.compat.torch",
    )


# Each rate is the best of three on the development data: those of AdamW, and ten times these for M-FAC.
compare_optimizer("psgd-lie-groups", "PSGD", 1e-2)
compare_optimizer("diffgrad", "DiffGrad", 3e-2)
compare_optimizer("m-fac", "MFAC", 0.1, is_limit=True)
compare(
    "m-fac",
    "pruning",
    "error rate",
    "pruning by magnitude",
    development=(
        "a network for Fashion-MNIST",
        lambda seed: pruning_job(*fashion(TRAINING_SIZE + TEST_SIZE, seed), seed),
    ),
    new=(
        "a network for Kannada-MNIST",
        lambda scale, seed: pruning_job(*kannada(TRAINING_SIZE + TEST_SIZE, seed), seed, 64 * scale),
    ),
    size="weights",
    call="descent.m_fac_prune",
)
compare(
    "rapgrad-rapdual",
    "a non-convex penalty",
    "objective",
    "SciPy's L-BFGS-B",
    **on_tables(finite_sum_job),
    repetitions=1,
    imports="scipy.optimize",
)
compare(
    "adadagrad",
    "20 passes over 4,000 images",
    "error rate",
    "Adam",
    **on_images(adaptive_batches_job),
    is_limit=True,
)
compare(
    "last-iterate",
    "a support vector machine",
    "objective",
    "SGDClassifier",
    **on_tables(hinge_job),
    imports="sklearn.linear_model",
)
compare(
    "target-surrogate",
    "five gradients of the loss",
    "log loss",
    "SciPy's L-BFGS-B",
    **on_tables(costly_loss_job),
    imports="scipy.optimize",
)
compare(
    "perturbed-gradient-descent",
    "a factorization from 0",
    "objective",
    "SciPy's L-BFGS-B",
    development=("Fashion-MNIST", lambda seed: saddle_job(small_images(fashion(5000, seed)[0]), seed)),
    new=("notMNIST", lambda scale, seed: saddle_job(not_mnist(5000, seed)[0][:, : round(196 * scale**0.5)], seed)),
    repetitions=1,
    size="entries of the matrix",
    imports="scipy.optimize",
)
compare(
    "batch-size-learning-rates",
    "curvature of batches",
    "relative error",
    "a measurement on five batches",
    **on_images(batch_curvature_job),
    repetitions=20,  # since the peer's error depends much on its five batches
    size="images",
    call="descent.noise_variance",
)
