"""The range of fallline in a minute: a trained network, a diagnosis, a recovered image, a proved minimum and a fit.

    python examples/demo.py [FOLDER]

writes a report with pictures into FOLDER (by default `demo-report`). The data come with scikit-learn, or from NIST.
"""

from __future__ import annotations

import sys
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn import datasets

import fallline as fl
from fallline.report.figures import new_figure, to_svg
from fallline.report.page import Section, write_page

STEPS, BATCH, TRAINING_ROWS = 600, 32, 1400

# NIST's Statistical Reference Dataset Rat42: the yield of a pasture over time, and the certified values ± errors.
DAYS = np.array([9.0, 14, 21, 28, 42, 57, 63, 70, 79])
YIELD = np.array([8.93, 10.8, 18.59, 22.33, 39.35, 56.11, 61.73, 64.62, 67.08])
CERTIFIED = {
    "limit": (72.462237576, 1.7340283401),
    "delay": (2.6180768402, 0.088295217536),
    "rate": (0.067359200066, 0.0034465663377),
}


def cross_entropy(network: eqx.Module, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(network)(batch[0]), batch[1])


def digits() -> tuple[np.ndarray, np.ndarray]:
    images, labels = datasets.load_digits(return_X_y=True)
    return images.astype(np.float32) / 16, labels.astype(np.int32)


def trained_network() -> Section:
    images, labels = digits()
    problem = fl.FiniteSum(cross_entropy, (images[:TRAINING_ROWS], labels[:TRAINING_ROWS]), BATCH)
    network = eqx.nn.MLP(64, 10, 64, 1, key=jax.random.key(0))
    figure, table = new_figure(6, 3.2), []
    axis = figure.subplots()
    for name, factory in (("PSGD", fl.descent.psgd_kron), ("Adam", optax.adam)):
        solver = fl.optimizer(factory, learning_rate=optax.linear_schedule(0.02, 0.0, STEPS))
        run = fl.minimize(problem, network, solver, steps=STEPS, every=20, key=0)
        accuracy = np.mean(jax.vmap(run.x)(images[TRAINING_ROWS:]).argmax(axis=1) == labels[TRAINING_ROWS:])
        table.append((name, f"training loss {float(run.value):.2g}, test accuracy {accuracy:.1%}"))
        axis.semilogy(run.history["step"], run.history["value"], label=name)
    axis.set(xlabel="step", ylabel="training loss")
    axis.legend(frameon=False)
    text = "A perceptron learns handwritten digits with PSGD, one of the published methods, and with Adam."
    caption = "Both have the same learning rate, which is tuned for neither."
    return Section("A network, trained", text, table, figures=[(to_svg(figure), caption)])


def diagnosed_training() -> Section:
    images, labels = digits()
    batches = list(zip(images[:640].reshape(-1, BATCH, 64), labels[:640].reshape(-1, BATCH), strict=True))
    network = eqx.nn.Sequential([eqx.nn.MLP(64, 10, 64, 1, key=jax.random.key(0)), eqx.nn.Lambda(jax.nn.softmax)])
    found = fl.diagnose(lambda model, batch: cross_entropy(model, batch).mean(), network, batches, optax.adam(1e-3))
    text = "The same network with a common bug: it ends in a softmax, although the loss expects logits."
    return Section("A stalled training, diagnosed", text, [("fallline.diagnose", str(found.verdict))], code=str(found))


def recovered_image() -> Section:
    photograph = datasets.load_sample_image("china.jpg")[:426].mean(axis=2) / 255
    photograph = photograph.reshape(213, 2, 320, 2).mean(axis=(1, 3))
    is_lost = np.random.default_rng(0).random(photograph.shape) < 0.5
    holed = np.where(is_lost, np.nan, photograph)
    filled = fl.recovery.LowRankImputer().fit_transform(holed)

    figure = new_figure(9, 2.3)
    pictures = {"half of the pixels": holed, "recovered": filled, "original": photograph}
    for axis, (title, picture) in zip(figure.subplots(1, 3), pictures.items(), strict=True):
        axis.imshow(picture, cmap="gray", vmin=0, vmax=1)
        axis.set_title(title)
        axis.set_axis_off()
    guesses = {"LowRankImputer": filled, "mean of each column": np.nanmean(holed, axis=0)}
    errors = {name: np.sqrt(np.mean((guess - photograph)[is_lost] ** 2)) for name, guess in guesses.items()}
    table = [(name, f"error of the lost pixels {error:.3f}") for name, error in errors.items()]
    text = "Matrix completion sees only a table with gaps, and knows nothing of neighboring pixels."
    caption = "Photograph by danielbuechele, CC BY 2.0, as distributed with scikit-learn."
    return Section("An image, recovered", text, table, figures=[(to_svg(figure), caption)])


def egg_holder(x: jax.Array) -> jax.Array:
    first, second = jnp.abs(x[1] + x[0] / 2 + 47), jnp.abs(x[0] - x[1] - 47)
    return -(x[1] + 47) * jnp.sin(jnp.sqrt(first)) - x[0] * jnp.sin(jnp.sqrt(second))


def proved_minimum() -> Section:
    found = fl.global_minimize(egg_holder, [-512, -512], 512)
    figure, line, history = new_figure(9, 3.4), np.linspace(-512, 512, 300), found.proof.history
    left, right = figure.subplots(1, 2)
    landscape = egg_holder(np.array(np.meshgrid(line, line), np.float32))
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
    for part in (trained_network, diagnosed_training, recovered_image, proved_minimum, fit_with_errors):
        sections.append(section := part())
        print(f"== {section.heading} ==", *(f"  {name:25} {text}" for name, text in section.table), "", sep="\n")
    folder.mkdir(parents=True, exist_ok=True)
    lead = "Non-convex optimization for machine learning: published methods, diagnoses, certificates and proofs."
    footer = "To repeat it: python examples/demo.py"
    write_page(folder / "index.html", title="fallline", lead=lead, sections=sections, footer=footer)
    print(f"The report: {folder / 'index.html'}")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "demo-report"))
