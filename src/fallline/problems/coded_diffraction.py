"""Coded diffraction: recover an image from the intensities of its Fourier transforms with random masks.

    yₗ = |fft(conj(Dₗ) ⊙ x)|²,   l = 1 … L

The phases are not measured. With enough masks, only the image itself and its negative fit the data.

Source: E. Candès, X. Li and M. Soltanolkotabi, *Phase Retrieval via Wirtinger Flow: Theory and Algorithms*, IEEE
Transactions on Information Theory 61 (2015), Section 4.
"""

from __future__ import annotations

import functools
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ..core.algorithms.optimizer import optimizer
from ..core.errors import InputError, check_choice, check_count, check_positive
from ..data.files import read_diffraction_patterns
from ..data.images import IMAGE_SUFFIXES, load_image
from ..data.packaged import PHOTOGRAPH_NAMES, load_photograph
from ..data.reading import ReadSummary
from ..recovery.losses import LOSSES
from ..recovery.operators import CodedDiffraction
from ..recovery.operators import coded_diffraction as random_masks
from ..recovery.phase.phase_retrieval import phase_retrieval
from ..recovery.problem import Recovery
from ..recovery.recover import default_stopping_rule
from ..recovery.starts import start
from .instance import Images, Instance, OutputFile, as_default_float
from .phase_retrieval import judge_unless_recovered, tabulate_signal

__all__ = ["coded_diffraction"]

_LOSSES = {name: loss for name, loss in LOSSES.items() if loss.phaseless}
_MAX_MEASUREMENTS = 15e6  # A run with so many pixels times patterns fits into 4 GB.
_STEP_SIZES = {"intensity": 0.1, "truncated-poisson": 0.2, "reweighted-amplitude": 4.0}  # The other losses take 1.


def coded_diffraction(
    data: str | None = None,
    loss: str = "truncated-amplitude",
    patterns: int = 12,
    noise: float = 0.1,
    seed: int = 0,
    megapixels: float | None = None,
) -> Instance:
    """Recover a photograph from the magnitudes of its coded diffraction patterns.

    **Arguments:**
    - `data`: an image file, or the name of a photograph from an installed package (china, flower, camera, moon, cell),
      whose patterns are computed; or a `.npz` file with measured `magnitudes` (or `intensities`) and the `masks`. By
      default china.
    - `loss`: intensity, truncated-poisson, amplitude, truncated-amplitude or reweighted-amplitude.
    - `patterns`: the number of masks L, with values in {±1, ±i}; `seed` draws them. Not for measured data.
    - `noise`: the noise level to tolerate. A run counts as converged only if the relative misfit of the magnitudes is
      at most this number.
    - `megapixels`: a larger image file is reduced to this size. The default is 15 / `patterns` megapixels, which limits
      the total number of measurements.

    The image is real; with measured data it is complex if the masks are.

    **Raises:** `InputError` for a file that cannot be used, or numbers out of range.
    """
    loss = loss.replace("_", "-")
    check_choice("loss", loss, _LOSSES)
    check_count("patterns", patterns, 1)
    check_count("seed", seed, 0)
    check_positive("noise", noise)
    if megapixels is not None:
        check_positive("megapixels", megapixels)

    source = "china" if data is None else str(data)
    max_pixels = _MAX_MEASUREMENTS / patterns if megapixels is None else 1e6 * megapixels
    image, read_summaries = _load_true_image(source, max_pixels)
    if image is None:
        # The file has measured patterns, so the true image is unknown.
        masks, intensities = read_diffraction_patterns(source)
        read_summaries.append(ReadSummary(Path(source).name, "NumPy", f"masks and patterns of shape {masks.shape}"))
        default_float_dtype = as_default_float(0).dtype
        complex_dtype = np.result_type(default_float_dtype, np.complex64)
        operator = CodedDiffraction(masks.astype(complex_dtype))
    else:
        # Simulate the patterns of the true image.
        operator = random_masks(jax.random.key(seed), image.shape, patterns)
        transforms = operator.mv(jnp.asarray(as_default_float(image)))
        intensities = np.asarray(jnp.abs(transforms) ** 2)
    problem = Recovery(operator, as_default_float(intensities), loss=_LOSSES[loss]())

    # `start` builds the truncated spectral initialization, a function (problem, key) -> initial point.
    initialize = start("truncated", real=image is not None)

    def measure(x: Array) -> dict[str, float]:
        """Return the misfit, and the error if the true image is known."""
        measures = {"misfit of the magnitudes": float(problem.misfit(x))}
        if image is not None:
            measures["relative error of the image"] = float(problem.distance(x, jnp.asarray(as_default_float(image))))
        return measures

    def view(x0: Array, x: Array) -> Images:
        """Show one pattern, the initial point, the result, and the true image if it is known."""
        centered_pattern = np.fft.fftshift(np.asarray(problem.y[0]))
        images = {
            "one of the patterns (log)": np.log1p(np.sqrt(centered_pattern)),
            "where it starts": _resolve_sign(x0, image),
            "recovered": _resolve_sign(x, image),
        }
        if image is not None:
            images["the photograph"] = image
        return images

    def outputs(x: Array) -> dict[str, OutputFile]:
        """Return the result as an image, or as a table if it does not have two axes."""
        picture = _resolve_sign(x, image)
        if image is not None:
            return {"recovered.png": OutputFile("the recovered image", picture)}
        if picture.ndim != 2:
            return {"signal.csv": tabulate_signal(x)}
        scaled = picture / (picture.max() or 1)
        return {"recovered.png": OutputFile("the modulus of the image, its largest value white", scaled)}

    driver = None
    if image is None and loss == "truncated-amplitude":
        driver = functools.partial(phase_retrieval, operator, problem.y, noise=noise)

    size = f"{' × '.join(map(str, operator.shape))} pixels, {operator.masks.shape[0]} patterns"
    return Instance(
        problem=problem,
        start=lambda key: initialize(problem, key),
        description=f"Coded diffraction: {Path(source).name}, {size}, by the loss {loss}.",
        answer="the image itself, up to its sign, if there are enough patterns",
        measure=measure,
        view=view if len(operator.shape) == 2 else None,
        solver=optimizer(optax.sgd, learning_rate=_STEP_SIZES.get(loss, 1.0)),
        stop=default_stopping_rule(problem, 1e-9),
        judge=functools.partial(judge_unless_recovered, problem, noise),
        readings=read_summaries,
        outputs=outputs,
        driver=driver,
    )


def _load_true_image(source: str, max_pixels: float) -> tuple[np.ndarray | None, list[ReadSummary]]:
    """Load a packaged photograph or an image file in gray, and return it with a summary of any file that was read.

    An image file is reduced to `max_pixels`. For a `.npz` file, which holds measured patterns, the image is None.
    """
    suffix = Path(source).suffix.lower()
    if source in PHOTOGRAPH_NAMES:
        return load_photograph(source), []
    if suffix in IMAGE_SUFFIXES:
        image, reading = load_image(source, is_color=False, max_pixels=max_pixels)
        return image, [reading]
    if suffix == ".npz":
        return None, []

    kinds = (
        f"an image ({', '.join(IMAGE_SUFFIXES)}), a .npz file with masks and magnitudes, "
        f"or {', '.join(PHOTOGRAPH_NAMES)}"
    )
    raise InputError("--data", got=source, expected=kinds)


def _resolve_sign(x: Array, true_image: np.ndarray | None) -> Float[np.ndarray, "height width"]:
    """Choose the sign of a recovered image, which the data leave open. Of a complex image, return the modulus.

    The sign is the one that agrees with the true image or, if that is unknown, the one that makes the mean positive.
    """
    picture = np.asarray(x)
    if np.iscomplexobj(picture):
        return np.abs(picture)

    reference = np.ones_like(picture) if true_image is None else true_image
    sign = np.sign(np.vdot(picture, reference)) or 1.0
    return picture * sign
