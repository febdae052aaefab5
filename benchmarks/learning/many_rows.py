"""Non-convex models on 20,000 to 330,000 rows, each as a loss for every row.

The default solver was developed on `DEVELOPMENT`. `HELD_OUT` was first run after that work.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.special import log_ndtr
from sklearn import datasets

from benchmarks.learning.task import Task, encode, indicators, read_table, squared_norm, standardize


def colors(random):
    """Six Gaussians for the colors of a photograph's 273,280 pixels, in their stored order."""
    x = datasets.load_sample_image("china.jpg").reshape(-1, 3) / 255

    def losses(p, x):
        variance = 1e-4 + jnp.exp(p["spread"])
        density = -((x[:, None] - p["mean"]) ** 2 / variance + jnp.log(variance)).sum(2) / 2
        return -jax.nn.logsumexp(density + jax.nn.log_softmax(p["weight"]), 1)

    start = {"mean": x[random.choice(len(x), 6)], "spread": np.full((6, 3), -3.0), "weight": np.zeros(6)}
    return Task(losses, start, "rows", x)


def delays(random):
    """The delays of 327,346 flights under Student's t, with an effect of each carrier, destination, month and hour."""
    flights = read_table("nycflights13", "flights").dropna(subset=["arr_delay"])
    groups = [encode(flights[name]) for name in ("carrier", "dest", "month", "hour")]

    def losses(p, rows):
        groups, delay = rows
        location, log_scale = sum(effect[group] for effect, group in zip(p["effects"], groups, strict=True)).T
        z = (delay - location) * jnp.exp(-log_scale)
        return log_scale + 2 * jnp.log1p(z**2 / 3) + 1e-5 * squared_norm(p)

    start = {"effects": [np.zeros((group.max() + 1, 2)) for group in groups]}
    return Task(losses, start, "rows", (groups, flights["arr_delay"].to_numpy(float) / 30))


def prices(random):
    """A small network for the prices of 53,940 diamonds, which are sorted by price."""
    diamonds = read_table("ggplot2", "diamonds")
    numbers = [np.log(diamonds["carat"]), diamonds["depth"], diamonds["table"]]
    grades = [indicators(diamonds[name]) for name in ("cut", "color", "clarity")]
    x = standardize(np.column_stack(numbers + grades))

    def losses(p, rows):
        x, y = rows
        return (jnp.tanh(x @ p[0] + p[1]) @ p[2] + p[3] - y) ** 2 + 1e-3 * squared_norm(p)

    start = random.normal(size=(x.shape[1], 8)) / 5, np.zeros(8), random.normal(size=8) / 3, 0.0
    return Task(losses, start, "rows", (x, standardize(np.log(diamonds["price"].to_numpy()))))


def spectra(random):
    """A robust subspace of rank 3 for the 21,025 spectra of Indian Pines, in 100 bands."""
    from tensorly.datasets import load_indian_pines

    x = standardize(np.asarray(load_indian_pines().tensor, float).reshape(-1, 200)[:, ::2])

    def losses(w, x):
        return jnp.log1p((x - x @ w @ w.T) ** 2).sum(1)

    return Task(losses, random.normal(size=(100, 3)) / 10, "rows", x)


def raters(random):
    """100,004 ratings of films under a heavy-tailed law, with a mean and a scale for each of 671 users."""
    ratings = read_table("dslabs", "movielens")
    user = encode(ratings["userId"])

    def losses(p, rows):
        user, rating = rows
        mean, log_scale = (p["common"] + p["user"][user]).T
        z = (rating - mean) * jnp.exp(-log_scale)
        return log_scale + 3 * jnp.log1p(z**2 / 5) + 1e-4 * squared_norm(p["user"])

    start = {"common": np.array([3.0, 0]), "user": np.zeros((user.max() + 1, 2))}
    return Task(losses, start, "rows", (user, ratings["rating"].to_numpy()))


def selected_incomes(random):
    """Heckman's selection model for the incomes of the General Social Survey, which a third do not report.

    Marriage and children enter only the selection. Each parameter has a standard normal prior.
    """
    people = read_table("stevedata", "gss_wages").dropna(subset=["age", "childs", "educcat", "maritalcat"])
    age = standardize(people["age"].to_numpy())
    levels = [indicators(people[name]) for name in ("year", "gender", "educcat")]
    x = np.column_stack([np.ones(len(people)), age, age**2, *levels])
    family = np.column_stack([people["childs"], indicators(people["maritalcat"])])
    is_reported = people["realrinc"].notna().to_numpy()
    log_income = np.log(people["realrinc"].fillna(1e4).to_numpy() / 1e4)

    def losses(p, rows):
        x, family, is_reported, log_income = rows
        index = x @ p["selection"] + family @ p["family"]
        z = (log_income - x @ p["income"]) * jnp.exp(-p["log_scale"])
        # The errors' correlation is tanh(dependence).
        index_given_income = index * jnp.cosh(p["dependence"]) + z * jnp.sinh(p["dependence"])
        selection = log_ndtr(jnp.where(is_reported, index_given_income, -index))
        return is_reported * (p["log_scale"] + z**2 / 2) - selection + squared_norm(p) / (2 * len(people))

    start = {
        "selection": np.zeros(x.shape[1]),
        "family": np.zeros(family.shape[1]),
        "income": np.zeros(x.shape[1]),
        "log_scale": 0.0,
        "dependence": 0.0,
    }
    return Task(losses, start, "rows", (x, family, is_reported, log_income))


def lectures(random):
    """A factorization machine of rank 3 for whether 1,000 students of ETH Zurich rated their lectures 4 or 5.

    Its fields are the student, the lecturer, the department, and the semesters of the student and of the lecture.
    """
    ratings = read_table("lme4", "InstEval").query("s <= 1000")
    fields = [encode(ratings[name]) for name in ("s", "d", "dept", "studage", "lectage")]
    offsets = np.cumsum([0] + [field.max() + 1 for field in fields])
    features = np.column_stack(fields) + offsets[:-1]

    def losses(p, rows):
        features, sign = rows
        factors = p["factors"][features]
        interactions = (factors.sum(1) ** 2 - (factors**2).sum(1)).sum(1) / 2
        score = p["bias"] + p["weights"][features].sum(1) + interactions
        penalty = 2 * squared_norm(p["weights"]) + 5 * squared_norm(p["factors"])
        return jax.nn.softplus(-sign * score) + penalty / len(ratings)

    start = {"bias": 0.0, "weights": np.zeros(offsets[-1]), "factors": random.normal(size=(offsets[-1], 3)) / 10}
    return Task(losses, start, "rows", (features, np.where(ratings["y"] >= 4, 1.0, -1.0)))


def attitudes(random):
    """A latent trait behind seven questions of the General Social Survey, by marginal likelihood, in order of years.

    The items are logistic, the trait's mean is a regression, and the integral is a sum over 21 points. Each parameter
    has a normal prior with a deviation of 5.
    """
    items = ["abany", "abdefect", "abnomore", "abhlth", "abpoor", "abrape", "absingle"]
    people = read_table("stevedata", "gss_abortion").dropna(subset=["age", "educ", "partyid"])
    people = people.dropna(subset=items, how="all")
    levels = [indicators(people[name]) for name in ("year", "race", "sex", "partyid")]
    x = standardize(np.column_stack([people["age"], people["educ"], *levels]))
    answers = people[items].to_numpy()
    agrees, disagrees = (answers == 1).astype(float), (answers == 0).astype(float)
    traits = np.linspace(-4, 4, 21)

    def losses(p, rows):
        x, agrees, disagrees = rows
        logits = p["discrimination"][:, None] * (traits - p["difficulty"][:, None])
        likelihood = agrees @ jax.nn.log_sigmoid(logits) + disagrees @ jax.nn.log_sigmoid(-logits)
        prior = jax.nn.log_softmax(-((traits - (x @ p["effects"])[:, None]) ** 2) / 2)
        return squared_norm(p) / (50 * len(people)) - jax.nn.logsumexp(likelihood + prior, 1)

    start = {"discrimination": np.ones(7), "difficulty": np.zeros(7), "effects": np.zeros(x.shape[1])}
    return Task(losses, start, "rows", (x, agrees, disagrees))


def weather(random):
    """A normalizing flow for the temperature, dew point and pressure of 23,000 hours at New York's airports.

    Each of its two layers is an affine map and a sinh-arcsinh transformation. The weights decay toward the identity.
    """
    hours = read_table("nycflights13", "weather")[["temp", "dewp", "pressure"]].dropna()
    x = standardize(hours.to_numpy())

    def losses(layers, x):
        log_determinant = 0.0
        for layer in layers:
            matrix = jnp.eye(3) + layer["mixing"]
            x = x @ matrix + layer["shift"]
            angle = jnp.exp(layer["tail"]) * jnp.arcsinh(x) + layer["skew"]
            log_derivatives = layer["tail"] + jnp.logaddexp(angle, -angle) - np.log(2) - jnp.log1p(x**2) / 2
            log_determinant += jnp.linalg.slogdet(matrix)[1] + log_derivatives.sum(1)
            x = jnp.sinh(angle)
        return (x**2).sum(1) / 2 - log_determinant + 1e-3 * squared_norm(layers)

    zeros = dict.fromkeys(("shift", "tail", "skew"), np.zeros(3))
    return Task(losses, [zeros | {"mixing": random.normal(size=(3, 3)) / 10} for _ in range(2)], "rows", x)


DEVELOPMENT = (colors, delays, prices, spectra, raters)
HELD_OUT = (selected_incomes, lectures, attitudes, weather)
# A tenth of these problems' rows still counts as many.
LARGEST = (colors, delays)
