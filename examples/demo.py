"""A short tour of fallline: a search for a better minimum, a race of optimizers, a diagnosis, a proof and a fit.

    python examples/demo.py [FOLDER]

writes a report with pictures into FOLDER (by default `demo-report`). It needs scikit-image, and downloads nothing.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from scipy import ndimage
from skimage.data import coins
from sklearn import datasets

import fallline as fl
from fallline.report.figures import new_figure, to_svg
from fallline.report.page import Section, write_page

STARTS = 40
EPOCHS = 10
RATES = (0.003, 0.01, 0.03, 0.1, 0.3, 1)

Layers = list[tuple[np.ndarray, np.ndarray]]

# NIST's Statistical Reference Dataset Rat42: the yield of a pasture over time, and the certified values ± errors.
DAYS = np.array([9.0, 14, 21, 28, 42, 57, 63, 70, 79])
YIELD = np.array([8.93, 10.8, 18.59, 22.33, 39.35, 56.11, 61.73, 64.62, 67.08])
CERTIFIED = {
    "limit": (72.462237576, 1.7340283401),
    "delay": (2.6180768402, 0.088295217536),
    "rate": (0.067359200066, 0.0034465663377),
}


def better_minimum() -> Section:
    photograph = coins()
    brightness = ndimage.white_tophat(photograph[::6, ::6], 13)  # removes the background
    pixels = 6.0 * np.argwhere(brightness > 60)

    def loss(centers: jax.Array) -> jax.Array:
        """The negative log-likelihood of round Gaussians with a standard deviation of 12 pixels, up to a constant."""
        squared_distances = ((pixels[:, None] - centers) ** 2).sum(2)
        return -jax.nn.logsumexp(-squared_distances / (2 * 12**2), 1).mean()

    start = np.random.default_rng(0).choice(pixels, 24, replace=False)
    nearest = fl.minimize(loss, start)
    best = fl.minimize(loss, start, starts=STARTS)

    figure = new_figure(7.2, 3.1)
    solutions = {"one descent": nearest, f"starts={STARTS}": best}
    table = []
    for axis, (title, solution) in zip(figure.subplots(1, 2), solutions.items(), strict=True):
        rows, columns = np.asarray(solution.x).T
        axis.imshow(photograph, cmap="gray")
        axis.plot(columns, rows, "o", color="gold", fillstyle="none", markersize=26, markeredgewidth=2)
        axis.set_title(title)
        axis.set_axis_off()
        table.append((title, f"{solution.certificate.verdict} with loss {solution.value:.4f}"))
    text = "A Gaussian mixture locates 24 coins. One descent misses several, so minimize searches for a lower minimum."
    caption = "Each circle is one Gaussian. Photograph from the Brooklyn Museum, as distributed with scikit-image."
    return Section("A better minimum", text, table, figures=[(to_svg(figure), caption)], code=str(best))


def make_layers(*widths: int) -> Layers:
    random = np.random.default_rng(0)
    return [(random.normal(size=(m, n)) / m**0.5, np.zeros(n)) for m, n in itertools.pairwise(widths)]


def forward(layers: Layers, x: jax.Array) -> jax.Array:
    for weights, bias in layers[:-1]:
        x = jnp.tanh(x @ weights + bias)
    weights, bias = layers[-1]
    return x @ weights + bias


def faulty_loss(layers: Layers, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    images, labels = batch
    probabilities = jax.nn.softmax(forward(layers, images))
    return optax.softmax_cross_entropy_with_integer_labels(probabilities, labels).mean()


def diagnosed_training() -> Section:
    images, labels = datasets.load_digits(return_X_y=True)
    layers, inputs = jax.tree.map(np.float32, (make_layers(64, 32, 10), images[:32] / 16))
    finding, *_ = fl.diagnosis.inspect(faulty_loss, layers, [(inputs, labels[:32])])
    text = "A classifier of digits has a common bug, which would stall its training. One pass reveals it."
    table = [("finding", finding.name), ("evidence", finding.sentence), ("advice", finding.advice)]
    return Section("A bug, diagnosed", text, table, code=inspect.getsource(faulty_loss))


def cross_entropy(layers: Layers, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(forward(layers, images), labels)


def raced_optimizers() -> Section:
    images, labels = datasets.load_digits(return_X_y=True)
    layers, inputs = jax.tree.map(np.float32, (make_layers(64, 32, 10), images / 16))
    methods = {"PSGD": fl.descent.psgd_kron, "AdamW": optax.adamw, "SGD": functools.partial(optax.sgd, momentum=0.9)}
    grids = {name: [fl.optimizer(method, learning_rate=rate) for rate in RATES] for name, method in methods.items()}
    problem = fl.FiniteSum(cross_entropy, (inputs, labels), 64)
    race = fl.race(problem, layers, grids, cost=EPOCHS, tuning_keys=[5], keys=range(3))
    losses = {name: np.mean([float(run.value) for run in runs]) for name, runs in race.solutions.items()}
    winner = min(losses, key=losses.get)
    spectrum = fl.diagnosis.spectrum(cross_entropy, race.solutions[winner][0].x, [(inputs, labels)])

    table = [(name, f"training loss {loss:.4f}") for name, loss in losses.items()]
    table.append(("the winner's Hessian", f"eigenvalues from {spectrum.smallest[0]:.2g} to {spectrum.largest[0]:.2g}"))
    density = new_figure(4.8, 3.3)
    spectrum.plot(density.subplots())
    figures = [
        (to_svg(race.plot("value")), "The mean loss of three orders of the batches, with its standard error."),
        (to_svg(density), "The density of the Hessian's eigenvalues where the winner has ended."),
    ]
    text = f"Three tuned optimizers train a classifier of digits for {EPOCHS} epochs, on the same batches."
    return Section("A race, and its winner's Hessian", text, table, figures=figures, code=str(spectrum))


def egg_holder(x: jax.Array) -> jax.Array:
    first = jnp.abs(x[1] + x[0] / 2 + 47)
    second = jnp.abs(x[0] - x[1] - 47)
    return -(x[1] + 47) * jnp.sin(jnp.sqrt(first)) - x[0] * jnp.sin(jnp.sqrt(second))


def proved_minimum() -> Section:
    found = fl.global_minimize(egg_holder, [-512, -512], 512)
    figure = new_figure(9, 3.4)
    line = np.linspace(-512, 512, 300)
    history = found.proof.history
    left, right = figure.subplots(1, 2)
    landscape = jax.jit(egg_holder)(np.array(np.meshgrid(line, line), np.float32))
    figure.colorbar(left.imshow(landscape, extent=(-512, 512, -512, 512), origin="lower"))
    left.plot(*found.x, "r*", markersize=14, clip_on=False)
    right.plot(history["value"], label="lowest value found")
    right.plot(history["lower_bound"], label="lower bound")
    right.set(xlabel="round of bisections")
    right.legend(frameon=False)
    table = [
        ("fallline.global_minimize", f"{found.certificate.verdict} of value {found.proof.value:.4f}"),
        ("published minimum", "-959.6407"),
        ("proof", str(found.proof)),
    ]
    text = "The egg holder function has dozens of minima. Interval arithmetic shows that none is lower than this one."
    caption = "The function with its lowest point, and the bound that rises to meet it."
    return Section("A minimum, proved", text, table, figures=[(to_svg(figure), caption)])


def fit_with_errors() -> Section:
    fit = fl.fit("yield = limit / (1 + exp(delay - rate*time))", data={"time": DAYS, "yield": YIELD})
    table = [
        (name, "{:.6g} ± {:.4g}; NIST: {:.6g} ± {:.4g}".format(fit.x[name], fit.errors[name], *certified))
        for name, certified in CERTIFIED.items()
    ]
    figure = new_figure(6, 3.2)
    fit.plot(figure.subplots())
    caption = "The data, and the fitted curve with its 95% confidence band."
    text = "A growth curve is fitted without initial values."
    return Section("A fit with standard errors", text, table, figures=[(to_svg(figure), caption)], code=str(fit))


def main(folder: Path) -> None:
    sections = []
    for part in (better_minimum, raced_optimizers, diagnosed_training, proved_minimum, fit_with_errors):
        sections.append(section := part())
        print(f"== {section.heading} ==", *(f"  {name:25} {text}" for name, text in section.table), "", sep="\n")
    folder.mkdir(parents=True, exist_ok=True)
    lead = "Non-convex optimization for machine learning: search for the best minimum, and check the result."
    footer = "To repeat it: python examples/demo.py"
    write_page(folder / "index.html", title="fallline", lead=lead, sections=sections, footer=footer)
    print(f"The report: {folder / 'index.html'}")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "demo-report"))
