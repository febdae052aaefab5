"""Map the land cover of a scene from labels of some pixels.

    f(s) = mean over the labeled pixels p of −log softmax(s_p)[y_p]

for scores s of the classes. They come from one network for all pixels, which `networks.freenet` trains.
"""

from __future__ import annotations

from pathlib import Path
from typing import Unpack

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int

from ..core.errors import check_count
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running._job import accepts_run_options
from ..core.running.options import WatchOptions
from ..core.running.stopping import StoppingRule
from ..data.files import LabeledImage, read_labeled_image
from ..data.reading import ReadSummary
from ..networks.segmentation.freenet import FreeNetSetup, LandCover
from .instance import ClassMap, Images, Instance, OutputFile, OutputTable, override_termination

__all__ = ["generate_scene", "land_cover", "subsample_labels"]

_CLASS_NAMES = ["water", "meadow", "wood", "wheat", "bare soil", "town"]


def land_cover(data: str | None = None, labels: str | None = None, updates: int = 150, seed: int = 0) -> Instance:
    """Map the classes of a scene from labels of some pixels.

    **Arguments:**
    - `data`: a `.mat` or `.npz` file with an image (height, width, bands) and labels (height, width): the classes 1, 2,
      …, and 0 where it is not known; perhaps with their `class_names`. By default a small synthetic scene.
    - `labels`: the path of a separate file with the labels, if `data` does not contain them.
    - `updates`: the number of training steps. A fifth as many follow on all labels, once the map is tested.
    - `seed`: draws the initial weights, and the labels that are left out to test the map.

    The scores are computed in float32.

    **Raises:** `InputError` for a file that cannot be used, and for a class without labels.
    """
    check_count("updates", updates, 1)
    survey = _generate_default_scene() if data is None else read_labeled_image(data, labels)

    # Set up the training of a segmentation network, with a fifth of the labels held out for testing. The variables x
    # are class scores of shape (height, width, classes), which `task.make_land_cover` turns into a map.
    image, pixel_labels, class_names = survey
    task = FreeNetSetup.from_arguments(
        image,
        pixel_labels,
        class_names,
        size=10,  # labeled pixels of each class in one training step
        steps=updates,
        width=16,  # channels of the network
        held_out=0.2,
        key=seed,
    )

    # The driver's scores have seen all labels, so their held-out accuracy cannot be computed from them.
    answers: list[tuple[Array, LandCover]] = []

    @accepts_run_options
    def driver(
        *, steps: int = updates, stop: StoppingRule | str = "auto", key: int = 0, **options: Unpack[WatchOptions]
    ) -> Solution:
        solution, cover = task.train(steps=steps, stop=stop, key=key, **options)
        answers.append((solution.x, cover))
        return solution

    def find_tested_cover(x: Array) -> LandCover:
        return next((cover for scores, cover in answers if np.array_equal(scores, x)), task.make_land_cover(x))

    def measure(x: Array) -> dict[str, float | str]:
        """Return the accuracy on the labels that were left out, and each class's fraction of the map."""
        cover = find_tested_cover(x)
        measures = {}
        num_test_labels = cover.tested
        if num_test_labels > 0:
            measures[f"share right of {num_test_labels} labels left out"] = cover.accuracy
            if not any(cover is tested for _, tested in answers):
                measures["caution"] = "a run's final steps fit these labels too; its own report has the fair test"
        for name, fraction in cover.shares.items():
            measures[f"share of {name}"] = fraction
        return measures

    def view(x0: Array, x: Array) -> Images:
        """Show the scene, the labels, the map, and each pixel's confidence. The initial scores `x0` are not shown."""
        cover = task.make_land_cover(x)
        return {
            "the scene": _to_false_colors(np.asarray(survey.image, np.float64)),
            "the labels": ClassMap(task.labels, task.class_names),
            "the map": ClassMap(cover.labels, task.class_names),
            "how sure it is": cover.probabilities.max(axis=-1),
        }

    def judge(solution: Solution) -> Solution:
        """Call a converged run a poor fit if its map is no better than guessing."""
        cover = find_tested_cover(solution.x)
        if not solution.status.converged:
            return solution
        beats_guessing = cover.useful
        if beats_guessing:
            return solution
        cause = f"{cover.accuracy:.0%} of the labels left out are right, which guessing can do too"
        return override_termination(solution, Ending.POOR_FIT, cause)

    def outputs(x: Array) -> dict[str, OutputFile]:
        """Tabulate the map and the names of its classes."""
        class_map = np.asarray(task.make_land_cover(x).labels)
        classes = OutputTable(["number", "class"], [np.arange(1, len(task.class_names) + 1), task.class_names])
        return {
            "map.csv": OutputFile("the class of each pixel", OutputTable(None, list(class_map.T))),
            "classes.csv": OutputFile("the names of the classes", classes),
        }

    content = f"an image of shape {survey.image.shape}, and labels"
    if labels:
        content += f" from {Path(labels).name}"
    source = "a synthetic scene" if data is None else Path(data).name
    return Instance(
        problem=task.scene,  # the optimization problem of this scene
        start=lambda key: jnp.zeros((*task.labels.shape, len(task.class_names)), jnp.float32),
        description=(
            f"The land cover of {source}: {len(task.class_names)} classes, {np.count_nonzero(task.labels)} labels."
        ),
        answer="scores of the classes for each pixel; the map has the class with the highest one",
        measure=measure,
        view=view,
        solver=task.solver,
        judge=judge,
        readings=() if data is None else (ReadSummary(source, "arrays", content),),
        outputs=outputs,
        driver=driver,
    )


def generate_scene(seed: int, side: int = 48) -> tuple[Float[np.ndarray, "n n 32"], Int[np.ndarray, "n n"]]:
    """Generate a square image with 32 bands, and the true class, 1 to 6, of each pixel.

    The classes form smooth regions with one spectrum each, under uneven light and with Gaussian noise.
    """
    from scipy.ndimage import gaussian_filter

    generator = np.random.default_rng(seed)
    class_count = len(_CLASS_NAMES)

    # Each class has a smooth random field, and takes the pixels where its field is the largest.
    white_noise = generator.standard_normal((side, side, class_count))
    class_fields = gaussian_filter(white_noise, (side / 9, side / 9, 0), mode="wrap")
    truth = np.argmax(class_fields / class_fields.std(axis=(0, 1)), axis=2) + 1

    # A spectrum is piecewise linear through six random values near 0.5.
    knots = 0.5 + 0.25 * (generator.random((class_count, 6)) - 0.5)
    spectra = np.stack([np.interp(np.linspace(0, 5, 32), np.arange(6), row) for row in knots])

    # Scale each pixel's spectrum by a smooth random brightness around 1, and add noise.
    light = gaussian_filter(generator.standard_normal((side, side)), 4, mode="wrap")
    brightness = 1 + 0.25 * light / light.std()
    image = spectra[truth - 1] * brightness[..., None]
    return image + 0.065 * generator.standard_normal(image.shape), truth


def subsample_labels(truth: Int[np.ndarray, "n m"], count: int, seed: int) -> Int[np.ndarray, "n m"]:
    """Keep the labels of `count` random pixels of each class, but at most half of a class, and set the others to 0."""
    generator = np.random.default_rng(seed)
    labels = np.zeros_like(truth)
    for label in range(1, truth.max() + 1):
        pixels = generator.permutation(np.flatnonzero(truth == label))
        label_count = min(count, len(pixels) // 2)
        labels.flat[pixels[:label_count]] = label
    return labels


def _generate_default_scene() -> LabeledImage:
    """Generate the default scene, with 30 labels of each class."""
    image, truth = generate_scene(seed=0)
    return LabeledImage(image, subsample_labels(truth, count=30, seed=0), _CLASS_NAMES)


def _to_false_colors(image: Float[np.ndarray, "height width bands"]) -> Float[np.ndarray, "height width 3"]:
    """Show the bands at 3/4, 1/2 and 1/4 of the spectrum as red, green and blue, clipped by 2% at either end."""
    quartiles = np.linspace(image.shape[-1] - 1, 0, 5).round().astype(int)[1:4]
    bands = image[..., quartiles]
    low, high = np.quantile(bands, [0.02, 0.98], axis=(0, 1))
    span = np.where(high > low, high - low, 1)
    return np.clip((bands - low) / span, 0, 1)
