"""A command on a user's file gives the answer of its function. Tables and series are tested with their problems."""

import json
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.problems.color_transfer import Palette
from fallline.problems.land_cover import generate_scene, subsample_labels

pytestmark = pytest.mark.slow


def solve(run, problem, *words, **arrays):
    np.savez("data.npz", **arrays)
    run("solve", problem, "--data", "data.npz", "--out", "out", *words)
    with np.load("out/point.npz") as file:
        return max(file.values(), key=np.size)


def measure_by_matrix():
    """The columns have units of their own, which the function evens out."""
    random = np.random.default_rng(0)
    A = random.normal(size=(160, 20))
    intensities = (A @ random.normal(size=20) + random.normal(0, 0.02, 160)) ** 2
    A *= np.linspace(1, 20, 20)
    return A, {"A": A, "intensities": intensities}


def measure_through_masks():
    random = np.random.default_rng(0)
    masks = random.choice([1, -1, 1j, -1j], (8, 8, 8))
    operator = fl.recovery.CodedDiffraction(masks)
    intensities = np.abs(operator.mv(random.random((8, 8)))) ** 2 * random.normal(1, 0.01, masks.shape)
    return operator, {"masks": masks, "intensities": intensities}


MEASUREMENTS = {"phase-retrieval": measure_by_matrix, "coded-diffraction": measure_through_masks}


@pytest.mark.extended
@pytest.mark.parametrize("problem", MEASUREMENTS)
def test_phase_retrieval(run, x64, problem):
    operator, arrays = MEASUREMENTS[problem]()
    expected = fl.recovery.phase_retrieval(operator, arrays["intensities"])
    assert expected.success
    np.testing.assert_allclose(solve(run, problem, **arrays), expected.x, atol=1e-10)


@pytest.mark.extended
@pytest.mark.filterwarnings("default:checkpoint")
def test_a_run_that_was_stored_without_a_driver_restarts_with_it(run, x64, folder):
    np.savez("data.npz", **measure_through_masks()[1])
    words = ("solve", "coded-diffraction", "--data", "data.npz", "--steps=2", "--checkpoint")
    run(*words, "new")
    with mock.patch.dict(REVISIONS, clear=True):
        run(*words, "old", "--with=sgd", "--set=learning_rate=1.0")
    stored = json.loads((folder / "old" / "solve.json").read_text())
    stored["call"] |= {"solver": None, "set": [], "may_use_driver": True}
    (folder / "old" / "solve.json").write_text(json.dumps(stored))

    for name in ("new", "old"):
        resumed = run("resume", name, "--steps=500", "--json")
        assert (resumed.code, resumed.json["solver"]["name"]) == (0, "phase_retrieval")


@pytest.mark.extended
def test_ratings(run):
    """They have a higher rank than the command's factors, come in no order, and repeat some pairs."""
    random = np.random.default_rng(0)
    stars = 3 + random.normal(size=(50, 5)) @ random.normal(size=(5, 40)) / 3
    users, items = random.integers(stars.shape, size=(1500, 2)).T
    table = pd.DataFrame({"user": users, "item": items, "rating": random.normal(stars[users, items], 0.1).round(1)})
    table.to_csv("ratings.csv", index=False)
    assert run("solve", "missing-entries", "--data", "ratings.csv", "--out", "out").code == 0

    written = pd.read_csv("out/completed.csv")
    model = fl.recovery.RatingPredictor().fit(table[["user", "item"]], table.rating)
    np.testing.assert_allclose(written.rating, model.predict(written[["user", "item"]]))


@pytest.mark.extended
def test_land_cover(run, x64):
    image, truth = generate_scene(seed=0, side=16)
    labels = subsample_labels(1 + truth % 2, count=20, seed=0)
    scores = solve(run, "land-cover", "--option=updates=5", image=image, labels=labels)
    expected = fl.networks.freenet(image, labels, steps=5)
    np.testing.assert_allclose(jax.nn.softmax(scores), expected.probabilities, atol=1e-5)
    measures = json.loads(Path("out/run.json").read_text("utf-8"))["measure"]
    assert measures[f"share right of {expected.tested} labels left out"] == expected.accuracy


@pytest.mark.extended
def test_color_transfer(run, x64):
    pictures = np.random.default_rng(0).integers(256, size=(2, 6, 6, 3), dtype=np.uint8)
    for name, picture in zip(("source.png", "target.png"), pictures, strict=True):
        Image.fromarray(picture).save(name)
    run("solve", "color-transfer", "--data", "source.png", "--option=like=target.png", "--out", "out")

    source, target = (Palette.of(picture / 255, levels=16) for picture in pictures)
    plan = fl.transport.sinkhorn_newton_sparse(source.colors, target.colors, a=source.shares, b=target.shares)
    with Image.open("out/recolored.png") as written:
        np.testing.assert_allclose(written, 255 * source.recolor(pictures[0] / 255, plan.move()), atol=1)


@pytest.mark.extended
def test_shares(run, x64):
    signal, *parts = np.random.default_rng(0).random((4, 7))
    expected = fl.minimize(
        lambda x: jnp.sum((x @ np.array(parts) - signal) ** 2), np.ones(3), lower=0, constraints=lambda x: x.sum() - 1
    )
    np.testing.assert_allclose(solve(run, "shares", signals=[signal], parts=parts)[0], expected.x, atol=1e-6)


@pytest.mark.extended
def test_clients(run, x64):
    a, b = np.random.default_rng(0).normal(size=(2, 150))
    pd.DataFrame({"client": np.arange(150) % 3, "label": a > b, "a": a, "b": b}).to_csv("rows.csv", index=False)
    run("solve", "clients", "--data", "rows.csv", "--steps=5", "--out", "out")

    task = fl.problems.clients("rows.csv")
    expected = fl.minimize(task.problem, task.start(jax.random.key(0)), fl.federated.fed_speed(), steps=5, key=0)
    with np.load("out/point.npz") as point:
        np.testing.assert_allclose(point["out"], expected.x["out"])


def test_fit(run):
    t = np.linspace(0, 5, 30)
    table = pd.DataFrame({"t": t, "y": np.random.default_rng(0).normal(3 * np.exp(-t), 0.05)})
    table.to_csv("decay.csv", index=False)
    printed = run("fit", "decay.csv", "y = a*exp(-k*t)", "--json").json
    expected = fl.fit("y = a*exp(-k*t)", data=table)
    assert {name: row["value"] for name, row in printed["parameters"].items()} == pytest.approx(expected.x)


def test_certify(run, x64, folder):
    (folder / "own.py").write_text("import numpy as np\nx0 = np.zeros(2)\ndef loss(x):\n    return x[0] * x[1]\n")
    np.save("point.npy", np.zeros(2))
    printed = run("certify", "own.py:loss", "--at", "point.npy", "--json").json
    expected = fl.certify(lambda x: x[0] * x[1], np.zeros(2)).evidence()
    del expected["seconds"]
    assert {name: printed[name] for name in expected} == expected
