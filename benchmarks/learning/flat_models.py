"""Small models of one flat vector. Each takes an array library, and returns its loss and a function that draws a start.

The default solver was tuned on `DEVELOPMENT`. The likelihoods in `HELD_OUT` are those of statsmodels, in NumPy only.
"""

import jax
import jax.numpy as jnp
import numpy as np
import scipy.special
import torch

from benchmarks.learning.task import read_table, standardize

LIBRARIES = {"numpy": np, "torch": torch, "jax": jnp}


def logsumexp(xp, values):
    """Reduce the last axis."""
    return {np: scipy.special.logsumexp, torch: torch.logsumexp, jnp: jax.nn.logsumexp}[xp](values, -1)


def scan(xp, step, state, inputs):
    """Return the last state and the stacked outputs of a loop, as each library's users write it."""
    if xp is jnp:
        return jax.lax.scan(step, state, inputs)
    outputs = []
    for value in inputs:
        state, output = step(state, value)
        outputs.append(output)
    return state, xp.stack(outputs)


def growth(xp):
    """Five classes of growth curves for 45 chicks."""
    weights = read_table("datasets", "ChickWeight").pivot(index="Chick", columns="Time", values="weight").dropna()
    curves = np.log(weights.to_numpy(float))
    basis = np.vander(standardize(weights.columns.to_numpy()), 3)
    y, powers = xp.asarray(curves), xp.asarray(basis.T)

    def loss(p):
        deviation = 0.03 + xp.exp(p[15:20])
        residuals = (y[:, None] - p[:15].reshape(5, 3) @ powers) / deviation[:, None]
        density = -(residuals**2).sum(2) / 2 - 12 * xp.log(deviation)
        return -logsumexp(xp, density + p[20:] - logsumexp(xp, p[20:])).sum()

    def draw(random):
        coefficients = np.linalg.lstsq(basis, random.choice(curves, 5, replace=False).T)[0].T
        return np.r_[coefficients.ravel(), np.full(5, -1.5), np.zeros(5)]

    return loss, draw


def knots(xp):
    """A broken line with six rounded knots, for the accelerations in a crash."""
    data = standardize(read_table("MASS", "mcycle")[["times", "accel"]].to_numpy(float))
    t, y = xp.asarray(data.T)

    def loss(p):
        hinges = xp.sqrt((t[:, None] - p[:6]) ** 2 + 0.003)
        return ((p[12] + p[13] * t + hinges @ p[6:12] - y) ** 2).sum() + (p[6:12] ** 2).sum() / 500

    return loss, lambda random: np.r_[random.choice(data[:, 0], 6), random.normal(size=6) / 10, 0, 0]


def sunspots(xp):
    """Five sinusoids for 289 years of sunspots."""
    y = xp.asarray(standardize(np.sqrt(read_table("datasets", "sunspot.year")["value"].to_numpy(float))))
    t = xp.asarray(np.linspace(-1, 1, len(y))[:, None])

    def loss(p):
        return ((xp.cos(t * p[:5]) @ p[5:10] + xp.sin(t * p[:5]) @ p[10:] - y) ** 2).sum() + (p[5:] ** 2).sum()

    return loss, lambda random: np.r_[random.uniform(1, 120, 5), random.normal(size=10) / 9]


def regimes(xp):
    """Three hidden states behind 60 eruptions of a geyser. Some transitions never occur."""
    waits = standardize(read_table("MASS", "geyser")["waiting"][:60].to_numpy(float))
    y = xp.asarray(waits[:, None])

    def loss(p):
        deviation = 0.2 + xp.exp(p[3:6])
        logits = p[6:].reshape(3, 3)
        transition = xp.exp(logits - logsumexp(xp, logits)[:, None])

        def step(belief, density):
            joint = belief @ transition * density
            return joint / joint.sum(), xp.log(joint.sum())

        densities = xp.exp(-(((y - p[:3]) / deviation) ** 2) / 2) / deviation + 1e-30
        return -scan(xp, step, xp.asarray(np.ones(3) / 3), densities)[1].sum()

    return loss, lambda random: np.r_[random.choice(waits, 3), np.full(3, -1.0), random.normal(size=9)]


def coating(xp):
    """The logarithms of twelve thicknesses in an optical edge filter. Layers cannot be exchanged."""
    waves = np.linspace(4, 7, 40)
    target, wavenumber = xp.asarray(1.0 * (waves > 5.5)), xp.asarray(2 * np.pi / waves)

    def loss(p):
        field, current = 1 + 0j, 1.52 + 0j
        for index, thickness in zip([2.3, 1.45] * 6, xp.exp(p), strict=True):
            cosine, sine = xp.cos(index * thickness * wavenumber), 1j * xp.sin(index * thickness * wavenumber)
            field, current = cosine * field + sine / index * current, index * sine * field + cosine * current
        reflection = (field - current) / (field + current)
        return ((reflection.real**2 + reflection.imag**2 - target) ** 2).sum() + (p**2).sum() / 1000

    return loss, lambda random: np.log(random.uniform(0.2, 1.5, 12))


def network(xp):
    """Five tanh units for the heights of a volcano."""
    heights = read_table("datasets", "volcano").to_numpy(float)[::6, 1::6]
    x = xp.asarray(standardize(np.indices(heights.shape).reshape(2, -1).T))
    y = xp.asarray(standardize(heights.ravel()))

    def loss(p):
        return ((xp.tanh(x @ p[:10].reshape(2, 5) + p[10:15]) @ p[15:20] + p[20] - y) ** 2).sum() + (p**2).sum() / 50

    return loss, lambda random: random.normal(size=21) / 2


def doctor_visits(xp):
    """A zero-inflated negative binomial regression for the visits of 4,406 people."""
    from statsmodels.discrete.count_model import ZeroInflatedNegativeBinomialP

    people = read_table("AER", "NMES1988")
    columns = np.c_[np.ones(len(people)), people[["hospital", "chronic", "school", "age", "income"]]]
    model = ZeroInflatedNegativeBinomialP(people["visits"].to_numpy(), columns, exog_infl=columns[:, :4])
    return lambda p: -model.loglike(p), lambda random: np.r_[np.zeros(10), 1.0]


def airline(xp):
    """A seasonal ARIMA model for twelve years of airline passengers."""
    from statsmodels.tsa.statespace.sarimax import SARIMAX

    passengers = np.log(read_table("datasets", "AirPassengers")["value"].to_numpy(float))
    model = SARIMAX(passengers, order=(2, 1, 1), seasonal_order=(1, 1, 1, 12), simple_differencing=True)
    return lambda p: -model.loglike(p, transformed=False), lambda random: model.untransform_params(model.start_params)


def poverty(xp):
    """An ordered probit model for the opinions of 5,381 people on help for the poor."""
    from statsmodels.miscmodels.ordinal_model import OrderedModel

    people = read_table("carData", "WVS")
    opinions = people["poverty"].map({"Too Little": 0, "About Right": 1, "Too Much": 2}).to_numpy()
    flags = [people["religion"] == "yes", people["degree"] == "yes", people["gender"] == "male"]
    countries = [people["country"] == name for name in ("Norway", "Sweden", "USA")]
    model = OrderedModel(opinions, np.column_stack([people["age"], *flags, *countries]).astype(float))
    return lambda p: -model.loglike(p), lambda random: model.start_params


DEVELOPMENT = [growth, knots, sunspots, regimes, coating, network]
HELD_OUT = [doctor_visits, airline, poverty]
