"""FreeNet: hyperspectral image classification from a few labeled pixels, by a fully convolutional network.

With scores s_p of the classes for each pixel p, from one pass of the network over the image, a step lowers

    Σ_p w_p · cross-entropy(s_p, y_p) / Σ_p w_p

on a mask w that has the next β labeled pixels of each class. The masks of an epoch partition the labels:

    shuffle the pixels of each class;   mask k has those from kβ to (k + 1)β;   take the masks in random order

| paper                          | here                               |
|--------------------------------|------------------------------------|
| β, mini-batch per class        | `size`                             |
| global stochastic stratified   | `stratified_masks`                 |
| FreeNet                        | `scene_network.FreeNet`            |

Source: Z. Zheng, Y. Zhong, A. Ma and L. Zhang, *FPGA: Fast Patch-Free Global Learning Framework for Fully End-to-End
Hyperspectral Image Classification*, IEEE Transactions on Geoscience and Remote Sensing 2020 (arXiv 2011.05670).

Guarantee: none for the map. The mean over the masks of an epoch is the mean over all labels, if classes have as many.

Departures: the network sees up to 30 principal components of the bands, small ones enlarged but not to the size of the
large ones, which are less noisy. It has a sixth of the paper's channels; Adam with steps of 5e-3 takes the place of
1,000 steps of gradient descent with momentum. So it learns in a minute on a CPU. The map is of the mean scores over
the passes, where pass t counts as t³ (O. Shamir and T. Zhang, 2013), in place of the last ones.

Labels of some pixels are left out of the training to measure the map. They are whole patches of touching labels,
because a pixel next to a known one is no test. For a first look take a support vector machine on means over 5 × 5
pixels, which needs some seconds; on a noisy synthetic scene it was better up to 20 labels a class.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import ClassVar, Unpack, cast

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jaxtyping import Array, Bool, Float, Int
from scipy.special import bdtrc, softmax

from ...core.algorithms.optimizer import Optimizer, optimizer
from ...core.algorithms.solver import Solver, State
from ...core.arrays import trees
from ...core.arrays.inputs import check_finite, detached
from ...core.errors import InputError, check_count, check_fraction
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls, counts_as_int32
from ...core.results.result import Quality, Result
from ...core.results.solution import Solution
from ...core.results.status import Ending, Status
from ...core.running import loop
from ...core.running._job import accepts_run_options, mark_if_stopped
from ...core.running.options import WatchOptions, check_options
from ...core.running.stopping import StoppingRule
from ...parts._final_steps import take_final_steps
from ...parts.adam import decaying_adam
from ...parts.endings import ended
from .scene_labels import choose_held_out_mask, draw_epoch_masks, make_numpy_rng, masked_loss, read_labels_and_names
from .scene_network import FreeNet

__all__ = ["FreeNetSetup", "FreeNetTraining", "LandCover", "Scene", "freenet"]

_MAX_COMPONENTS = 30  # further principal components are mostly noise
_MIN_RELATIVE_VARIANCE = 1e-6  # smaller components would only enlarge rounding errors
_LEARNING_RATE = 5e-3
_FINAL_SCALE = 0.2  # the number and the learning rate of the final steps, relative to the others
_OUTLIER_FACTOR = 5.0  # values are cut at so many times the distance from the median that 1% of them exceed
_SIGNIFICANCE = 0.05  # a map is useful if guessing reaches its accuracy with a smaller probability


@dataclasses.dataclass(frozen=True, eq=False)
class LandCover(Result):
    """A map of classes, a `Result` whose `x` are the labels; a success if it is `useful`.

    `labels`: the class of each pixel, from 1 on; `probabilities`, of shape (height, width, classes); `names` of the
    classes; `accuracy`: that on the `tested` labels, before the final steps took them in (NaN if
    there are none); `guessed`: the fraction that the most common class has of them; `status`: of the training.
    """

    labels: Int[np.ndarray, "height width"]
    probabilities: Float[np.ndarray, "height width classes"]
    names: tuple[str, ...]
    accuracy: float
    tested: int
    guessed: float
    status: Status = dataclasses.field(default_factory=lambda: ended("freenet", Ending.STEP_LIMIT, 0))

    @property
    def x(self) -> Int[np.ndarray, "height width"]:
        return self.labels

    @property
    def success(self) -> bool:
        has_finished = self.status.ending not in (Ending.DIVERGED, Ending.INTERRUPTED, Ending.BUDGET)
        return self.useful and (has_finished or self.tested > 0)

    @property
    def warnings(self) -> tuple[str, ...]:
        return () if self.tested else ("no labels were left out of the training",)

    @property
    def quality(self) -> Quality:
        return Quality("held-out accuracy", self.accuracy, self.guessed, "the most common class", higher_is_better=True)

    @property
    def useful(self) -> bool:
        """Whether guessing reaches this accuracy less than one time in 20; True if nothing was left out to tell."""
        if not self.tested:
            return True
        correct_count = round(self.accuracy * self.tested)
        p_value = bdtrc(correct_count - 1, self.tested, self.guessed)  # the upper tail of the binomial distribution
        return bool(p_value < _SIGNIFICANCE)

    @property
    def shares(self) -> dict[str, float]:
        """The fraction of the pixels that each class has."""
        counts = np.bincount(self.labels.ravel(), minlength=len(self.names) + 1)[1:]
        return {name: float(count) / self.labels.size for name, count in zip(self.names, counts, strict=True)}

    def __str__(self) -> str:
        verdict = f"{self.accuracy:.1%} of {self.tested} held-out labels are correct"
        if not self.tested:
            verdict = "no labels were left out of the training, so that nothing says how good it is"
        elif not self.useful:
            verdict += ", which guessing can do too: the image does not show these classes, or the labels are too few"
        lines = (f"  {name}: {fraction:.1%}" for name, fraction in self.shares.items())
        return self.summary(f"a map of {len(self.names)} classes; {verdict}", *lines)


@accepts_run_options
def freenet(
    image: npt.ArrayLike,
    labels: npt.ArrayLike,
    names: Sequence[str] | None = None,
    *,
    size: int = 10,
    steps: int = 150,
    width: int = 16,
    held_out: float = 0.2,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> LandCover:
    """Label every pixel of an image from a few labeled ones (Zheng et al. 2020).

    **Arguments:**
    - `image`, of shape (height, width, bands).
    - `labels`, of shape (height, width): the classes 1, 2, …, and 0 where it is not known.
    - `names` of the classes, in their order.
    - `size`: how many labels of each class a step sees; `steps`: how many there are.
    - `width`: the channels of the network at full size; the paper has 96.
    - `held_out`: the largest fraction of the labels of each class that is left out of the training to measure the map.
      Final steps, a fifth as many as `steps`, then train on all labels, and are undone if they lower that accuracy.
    - `key`: a JAX PRNG key or an integer seed.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `LandCover` with the labels and their held-out accuracy.

    **Raises:** `InputError` for data and numbers that cannot be used, and for a class without labels, by its name.

    **Example:** Segment a noisy image with two regions from 5% of its labels.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> truth = np.tile(np.repeat([1, 2], 16), (32, 1))
    >>> image = truth[..., None] + 0.5 * rng.normal(size=(32, 32, 4))
    >>> result = fl.networks.freenet(image, truth * (rng.random((32, 32)) < 0.05), steps=40, width=8)
    >>> print(np.mean(result.labels == truth) > 0.9)
    True
    ```
    """
    check_options(options, WatchOptions)
    task = FreeNetSetup.from_arguments(image, labels, names, size, steps, width, held_out, key)
    _, land_cover = task.train(steps=steps, **options)
    return land_cover


# ---- the training --------------------------------------------------------------------------------------


class Scene(Problem):
    """The masked loss of the scores of all pixels, over the labels of the training; `image`: bands first."""

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"image"}
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    image: Float[Array, "bands height width"]
    labels: Int[Array, "height width"]

    def value(self, x: Float[Array, "height width classes"]) -> Float[Array, ""]:
        return masked_loss(x, self.labels)


class TrainingState(State):
    """`x` has the scores, as a mean over the `passes` so far that counts late ones most."""

    network: FreeNet
    optimizer_state: optax.OptState
    passes: Int[Array, ""]


class FreeNetTraining(Solver):
    """Each step changes the network once, by the next mask."""

    needs: ClassVar[frozenset[str]] = frozenset({"value", "image"})

    network: FreeNet
    optimizer: Optimizer
    masks: Bool[Array, "steps height width"]

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`, after the last mask

    def init(self, problem: Problem, x: Array, *, key: Array | None) -> TrainingState:
        return TrainingState(
            x=x,
            calls=counts_as_int32(Calls(value=1)),
            network=self.network,
            optimizer_state=self.optimizer.init_optax_state(self.network),
            passes=jnp.int32(0),
            value=problem.value(x),
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: TrainingState, *, key: Array | None) -> TrainingState:
        """Take one training step on a batch of labeled pixels, and update the running average of the class scores.

        `state.x` is that average, for all pixels. `self.masks[t]` selects the pixels of step t.
        """
        scene = cast(Scene, problem)

        def loss(network: FreeNet) -> tuple[Array, Array]:
            """Return the cross-entropy on this step's mask, and the scores of all pixels."""
            scores = network(scene.image)
            return masked_loss(scores, scene.labels, self.masks[state.passes]), scores

        (batch_loss, scores), gradient = jax.value_and_grad(loss, has_aux=True)(state.network)

        network, optimizer_state, _ = self.optimizer.apply_update(
            loss, state.network, batch_loss, gradient, state.optimizer_state
        )

        # Give the new scores the weight 4 / (t + 3). The average then favors late steps: step t counts in proportion to
        # t (t + 1) (t + 2).
        t = state.passes + 1
        mean_scores = state.x + (scores - state.x) * (4 / (t + 3))
        return TrainingState(
            x=mean_scores,
            calls=state.calls + Calls(minibatch=1, value=1),
            network=network,
            optimizer_state=optimizer_state,
            passes=t,
            value=scene.value(mean_scores),  # the loss of the averaged scores
            done=t >= len(self.masks),
        )


def _make_decaying_adam(learning_rate: float, steps: int) -> optax.GradientTransformation:
    """Build Adam with the paper's weight decay and its polynomial decay of the learning rate."""
    return decaying_adam(learning_rate, steps, 0.9, weight_decay=1e-3)


@dataclasses.dataclass(frozen=True)
class FreeNetSetup:
    """What `minimize` needs to train a network on a scene; all `labels`, and the `class_names` of the classes."""

    scene: Scene
    solver: FreeNetTraining
    labels: Int[np.ndarray, "height width"]
    class_names: tuple[str, ...]
    _final_masks: Sequence[np.ndarray] = dataclasses.field(default=(), repr=False, kw_only=True)

    @staticmethod
    def from_arguments(
        image: npt.ArrayLike,
        labels: npt.ArrayLike,
        names: Sequence[str] | None,
        size: int,
        steps: int,
        width: int,
        held_out: float,
        key: Array | int,
    ) -> FreeNetSetup:
        """Check the arguments of `freenet`, hold out labels for the test, and set up the training.

        **Arguments:**
        - `labels`: the class of each pixel from 1 on, or 0 if it is unknown.
        - `names`: the names of the classes.
        - `size`: the number of labeled pixels of each class that one training step sees.
        - `steps`: the number of training steps.
        - `width`: the network's number of channels at full resolution.
        - `held_out`: the largest fraction of the labels that is hidden from the training.
        """
        pixels = _read_pixels(image)
        all_labels, class_names = read_labels_and_names(labels, names)
        if all_labels.shape != pixels.shape[:2]:
            raise InputError(
                "labels", got=trees.describe_array(all_labels), expected=f"shape {pixels.shape[:2]}, as the image"
            )
        check_count("size", size, 1)
        check_count("steps", steps, 1)
        check_count("width", width, 1)
        check_fraction("held_out", held_out)

        rng = make_numpy_rng(key)

        # The network's input channels are the principal components of the spectral bands.
        components = _compute_principal_components(pixels)
        channel_count = len(components)

        is_held_out = choose_held_out_mask(all_labels, held_out, rng)
        training_labels = np.where(is_held_out, 0, all_labels).astype(np.int32)
        scene = Scene(cast(Array, components), cast(Array, training_labels))

        masks = _draw_masks(training_labels, int(size), steps, rng)
        solver = FreeNetTraining(
            network=FreeNet(rng, channel_count, len(class_names), int(width)),
            optimizer=optimizer(_make_decaying_adam, learning_rate=_LEARNING_RATE, steps=int(steps)),
            masks=cast(Array, np.stack(masks)),
        )
        final_steps = int(_FINAL_SCALE * steps) if is_held_out.any() else 0
        final_masks = _draw_masks(all_labels, int(size), final_steps, rng)
        return FreeNetSetup(scene, solver, all_labels, class_names, _final_masks=final_masks)

    def train(
        self, *, steps: int, stop: StoppingRule | str = "auto", key: int | None = None, **options: Unpack[WatchOptions]
    ) -> tuple[Solution, LandCover]:
        """Train, test the map, and take the final steps. These change only the map, and the `x` of the solution."""
        start = jnp.zeros((*self.labels.shape, len(self.class_names)), jnp.float32)
        run = loop.run(self.scene, start, self.solver, steps=steps, stop=stop, key=key, **options)

        def train_further(count: int) -> Array:
            scene = dataclasses.replace(self.scene, labels=self.labels)
            adam = optimizer(_make_decaying_adam, learning_rate=_FINAL_SCALE * _LEARNING_RATE, steps=count)
            masks = np.resize(self._final_masks, self.solver.masks.shape)  # Fewer masks would compile again.
            solver = FreeNetTraining(run.state.network, adam, cast(Array, masks))
            return loop.run(scene, run.x, solver, steps=count, key=key, **options).x

        # The solver is "done" after its last mask, which is a step limit and no convergence.
        ending = Ending.STEP_LIMIT if run.status.converged else run.status.ending
        final_steps = len(self._final_masks) if run.status.converged else 0
        scores, ending = take_final_steps(
            run.x, ending, final_steps, train_further, lambda scores: 1 - self.make_land_cover(scores).accuracy
        )
        land_cover = dataclasses.replace(
            self.make_land_cover(scores),
            accuracy=self.make_land_cover(run.x).accuracy,
            status=ended("freenet", ending, run.steps),
        )
        return mark_if_stopped(dataclasses.replace(run, x=scores)), land_cover

    def make_land_cover(self, scores: npt.ArrayLike) -> LandCover:
        """Turn `scores` of shape (height, width, classes) into a map of classes, tested on the held-out labels.

        The result holds the accuracy, the number of test pixels (`tested`), and the accuracy of always guessing the
        most common class (`guessed`). Both accuracies are NaN if nothing was held out.
        """
        # Classes are numbered from 1, since the label 0 means unknown.
        probabilities = softmax(np.asarray(scores), axis=-1)
        predicted = np.argmax(probabilities, axis=-1) + 1

        # A test pixel has a label in the full map, `self.labels`, but none in the training map, `self.scene.labels`.
        is_held_out = (self.labels > 0) & (np.asarray(self.scene.labels) == 0)
        test_labels = self.labels[is_held_out]
        accuracy = np.nan
        guessing_accuracy = np.nan
        if len(test_labels):
            accuracy = float(np.mean(predicted[is_held_out] == test_labels))
            guessing_accuracy = float(np.max(np.bincount(test_labels))) / len(test_labels)
        return LandCover(
            predicted, probabilities, self.class_names, accuracy, tested=len(test_labels), guessed=guessing_accuracy
        )


def _draw_masks(labels: np.ndarray, size: int, steps: int, rng: np.random.Generator) -> list[np.ndarray]:
    """Draw the mask of each step's pixels, in epochs that each cover all labels."""
    masks: list[np.ndarray] = []
    while len(masks) < steps:
        masks.extend(draw_epoch_masks(labels, size, rng))
    return masks[:steps]


def _read_pixels(image: npt.ArrayLike) -> Float[np.ndarray, "height width bands"]:
    """Convert the user's image to finite numbers of float64."""
    expected = "real numbers of shape (height, width, bands)"
    try:
        pixels = np.asarray(detached(image))
    except ValueError:  # rows of different lengths
        raise InputError("image", got=trees.describe_array(image), expected=expected) from None
    if pixels.ndim != 3 or pixels.dtype.kind not in "iuf" or not pixels.size:
        raise InputError("image", got=trees.describe_array(image), expected=expected)
    check_finite("image", pixels)
    return pixels.astype(np.float64)


def _standardize_bands(rows: Float[np.ndarray, "pixels bands"]) -> Float[np.ndarray, "pixels varying"]:
    """Clip outliers, drop the constant spectral bands, and scale the remaining bands to mean 0 and variance 1.

    `rows` has a row for each pixel and a column for each band.
    """
    # One faulty pixel must not set the scale of its band. So deviations from the median are clipped at a multiple of
    # their 99% quantile. A band whose quantile is 0 is not clipped, since clipping would erase it.
    median = np.median(rows, axis=0)
    usual_deviation = np.quantile(np.abs(rows - median), 0.99, axis=0)
    max_deviation = np.where(usual_deviation > 0, _OUTLIER_FACTOR * usual_deviation, np.inf)
    bands = np.clip(rows - median, -max_deviation, max_deviation)
    bands -= bands.mean(axis=0)

    # Dividing by the largest entries first keeps the squares of tiny numbers from underflowing.
    max_magnitudes = np.abs(bands).max(axis=0)
    is_varying = max_magnitudes > 0
    varying_bands = bands[:, is_varying] / max_magnitudes[is_varying]
    if not varying_bands.size:
        raise InputError("image", got="the same numbers in all pixels", expected="pixels that differ")
    varying_bands /= varying_bands.std(axis=0)
    return varying_bands


def _compute_principal_components(
    pixels: Float[np.ndarray, "height width bands"],
) -> Float[np.ndarray, "components height width"]:
    """Return the leading principal components of the bands, each divided by the root of its standard deviation."""
    rows = _standardize_bands(pixels.reshape(-1, pixels.shape[-1]))
    variances, axes = np.linalg.eigh(rows.T @ rows / len(rows))
    leading = np.flatnonzero(variances > _MIN_RELATIVE_VARIANCE * variances[-1])[::-1][:_MAX_COMPONENTS]

    components = rows @ (axes[:, leading] / variances[leading] ** 0.25)
    components /= np.sqrt(np.mean(components**2))
    return components.T.reshape(-1, *pixels.shape[:2]).astype(np.float32)
