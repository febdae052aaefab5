"""Losses that are known only through queries, or one row at a time."""

import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.data import TRAINING_SIZE, draw_order, not_mnist, on_images, r_table, standardized
from benchmarks.jobs.registry import compare


def stream_job(X, y):
    """Each row is predicted before its label is seen. The columns are standardized, and the best weights drift."""

    def ours():

        def loss(w, row):
            return jnp.logaddexp(0, -row[1] * (row[0] @ w))

        data = np.c_[X, np.ones(len(y))], 2.0 * y - 1
        played = fl.online.play_stream(loss, np.zeros(X.shape[1] + 1), data, 8.0)
        return np.asarray(played.losses)

    def peer():
        from river.linear_model import LogisticRegression

        model = LogisticRegression()
        chances = []
        for row, label in zip(X.tolist(), y.tolist(), strict=True):
            row = dict(enumerate(row))
            chances.append(model.predict_proba_one(row)[label])
            model.learn_one(row, label)
        return -np.log(np.maximum(chances, 1e-300))

    return ours, peer, np.mean


def queries_job(X, y, seed, radius, count):
    """Ours is set as in `examples/fool_a_classifier.py`. The peer flips random blocks of pixels, and keeps what helps.

    A failure counts as 5,000 queries.
    """
    from sklearn.neural_network import MLPClassifier

    network = MLPClassifier((64,), learning_rate_init=3e-3, max_iter=10, random_state=seed).fit(
        X[:TRAINING_SIZE], y[:TRAINING_SIZE]
    )
    first, second = network.coefs_
    bias, offset = network.intercepts_
    victims = [i for i in range(TRAINING_SIZE, len(y)) if network.predict(X[i : i + 1])[0] == y[i]][:count]

    def attacked(attack):
        needed = []
        for i in victims:
            leads = []

            def lead(x, label=y[i], leads=leads):
                scores = np.maximum(x @ first + bias, 0) @ second + offset
                leads.append(float(scores[label] - np.delete(scores, label).max()))
                return leads[-1]

            attack(lead, X[i], np.clip(X[i] - radius, 0, 1), np.clip(X[i] + radius, 0, 1))
            needed.append(min([*np.flatnonzero(np.array(leads) < 0) + 1, 5000]))
        return needed

    def by_ours(lead, x, low, high):

        problem = fl.blackbox.simulator(lead, within=fl.constrained.Box(low, high), numpy=True)
        solver = fl.blackbox.zeroth_order_cg(estimator=fl.blackbox.forward_differences(100, radius=0.02))
        fl.minimize(problem, x, solver, steps=49, key=seed, stop=fl.below("value", 0.0))

    def by_blocks(lead, x, low, high):
        draw = np.random.default_rng(seed)
        up = np.tile(draw.random(28) < 0.5, (28, 1))
        best = lead(np.where(up.ravel(), high, low))
        for query in range(4999):
            if best < 0:
                return
            side = max(round(8 / (1 + query / 50) ** 0.5), 1)
            trial = up.copy()
            row, column = draw.integers(29 - side, size=2)
            trial[row : row + side, column : column + side] = not up[row, column]
            if (value := lead(np.where(trial.ravel(), high, low))) < best:
                up = trial
                best = value

    return lambda: attacked(by_ours), lambda: attacked(by_blocks), np.mean


def draw_stretch(table, count, seed):
    """Return so many consecutive rows, since the order of a stream matters. The seed 0 takes the first."""
    start = draw_order(max(len(table) - count, 0) + 1, seed)[0]
    return table.iloc[start : start + count]


def flights_job(seed):
    table = draw_stretch(r_table("nycflights13", "flights").dropna(subset="dep_delay"), 50_000, seed)
    X = standardized(table[["hour", "distance", "day", "sched_arr_time", "origin", "carrier"]])
    return stream_job(X, table["dep_delay"].to_numpy() > 15)


def crashes_job(scale, seed):
    table = draw_stretch(r_table("DAAG", "nassCDS").dropna(), 2600 * scale, seed)
    X = standardized(table[["dvcat", "airbag", "seatbelt", "frontal", "sex", "ageOFocc", "yearVeh"]])
    return stream_job(X, table["injSeverity"].to_numpy() >= 3)


def repeated_pixels_job(scale):
    """Two attacks on images whose pixels are repeated `scale` times. Only our side can run."""
    X, y = not_mnist(TRAINING_SIZE + 20)
    return queries_job(np.tile(X, scale), y, seed=0, radius=0.1, count=2)


compare(
    "optimistic-omd",
    "a stream",
    "mean log loss",
    "river",
    development=("50,000 late or punctual flights", flights_job),
    new=("injuries in 2,600 crashes", crashes_job),
    size="rows",
    imports="river.linear_model",
    call="online.play_stream",
)
compare(
    "zeroth-order-cg",
    "ten black-box attacks",
    "mean number of queries",
    "a search by random squares",
    **on_images(queries_job, 0.1, 10),
    size="pixels",
    scaled=repeated_pixels_job,
)
