"""Coded diffraction: recover an image from the intensities of its Fourier transforms with random masks.

    yₗ = |fft(conj(Dₗ) ⊙ x)|²,   l = 1 … L

The phases are not measured. With enough masks, only the image itself and its negative fit the data.

Source: E. Candès, X. Li and M. Soltanolkotabi, *Phase Retrieval via Wirtinger Flow: Theory and Algorithms*, IEEE
Transactions on Information Theory 61 (2015), Section 4.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from .._deprecated import accepts_seed_at
from ..core.errors import InputError, check_choice, check_count, check_positive
from ..core.optimizer import optimizer
from ..data.files import read_patterns
from ..data.images import IMAGES, load_image
from ..data.packaged import PHOTOGRAPHS, photograph
from ..data.reading import Reading
from ..recovery.losses import LOSSES
from ..recovery.operators import CodedDiffraction
from ..recovery.operators import coded_diffraction as random_masks
from ..recovery.problem import Recovery
from ..recovery.recover import default_stop
from ..recovery.result import judged
from ..recovery.starts import start
from .instance import Images, Instance, Output, real
from .phase_retrieval import signal_output

__all__ = ["coded_diffraction"]

_LOSSES = {name: loss for name, loss in LOSSES.items() if loss.phaseless}
_MEASUREMENTS = 15e6  # pixels times patterns that a run holds in 4 GB


@accepts_seed_at(3)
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
    - `noise`: the largest relative misfit of the magnitudes with which a run counts as converged.
    - `megapixels`: a larger image file is reduced to this size; by default to 15 divided by `patterns`.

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
    readings: list[Reading] = []
    chosen = _LOSSES[loss]()
    image: Float[np.ndarray, "height width"] | None = None
    named = "china" if data is None else str(data)
    if named in PHOTOGRAPHS or Path(named).suffix.lower() in IMAGES:
        if named in PHOTOGRAPHS:
            image = photograph(named)
        else:
            most = _MEASUREMENTS / patterns if megapixels is None else 1e6 * megapixels
            image, reading = load_image(named, colored=False, most=most)
            readings.append(reading)
        op = random_masks(jax.random.key(seed), image.shape, patterns)
        intensities = np.asarray(jnp.abs(op.mv(jnp.asarray(real(image)))) ** 2)
    elif Path(named).suffix.lower() == ".npz":
        masks, intensities = read_patterns(named)
        readings.append(Reading(Path(named).name, "NumPy", f"masks and patterns of shape {masks.shape}"))
        op = CodedDiffraction(masks.astype(np.result_type(real(0).dtype, np.complex64)))
    else:
        kinds = f"an image ({', '.join(IMAGES)}), a .npz file with masks and magnitudes, or {', '.join(PHOTOGRAPHS)}"
        raise InputError("--data", named, kinds)
    problem = Recovery(op, real(intensities), loss=chosen)
    begin = start("truncated", real=image is not None)

    def measure(x: Array) -> dict[str, float]:
        found = {"misfit of the magnitudes": float(problem.misfit(x))}
        if image is not None:
            found["relative error of the image"] = float(problem.distance(x, jnp.asarray(real(image))))
        return found

    def view(first: Array, x: Array) -> Images:
        shots = {"one of the patterns (log)": np.log1p(np.sqrt(_middle(problem.y[0])))}
        shots["where it starts"] = _upright(first, image)
        shots["recovered"] = _upright(x, image)
        if image is not None:
            shots["the photograph"] = image
        return shots

    def outputs(x: Array) -> dict[str, Output]:
        picture = _upright(x, image)
        if image is not None:
            return {"recovered.png": Output("the recovered image", picture)}
        if picture.ndim != 2:
            return {"signal.csv": signal_output(x)}
        scaled = picture / (picture.max() or 1)
        return {"recovered.png": Output("the modulus of the image, its largest value white", scaled)}

    step_size = {"intensity": 0.1, "truncated-poisson": 0.2, "reweighted-amplitude": 4.0}.get(loss, 1.0)
    size = f"{' × '.join(map(str, op.shape))} pixels, {op.masks.shape[0]} patterns"
    return Instance(
        problem=problem,
        start=lambda key: begin(problem, key),
        description=f"Coded diffraction: {Path(named).name}, {size}, by the loss {loss}.",
        answer="the image itself, up to its sign, if there are enough patterns",
        measure=measure,
        view=view if len(op.shape) == 2 else None,
        solver=optimizer(optax.sgd, learning_rate=step_size),
        stop=default_stop(problem, 1e-9),
        judge=lambda solution: judged(problem, solution, noise),
        readings=readings,
        outputs=outputs,
    )


def _middle(pattern: Any) -> Any:
    return np.fft.fftshift(np.asarray(pattern))


def _upright(x: Array, image: Any) -> Float[np.ndarray, "height width"]:
    """A recovered image with the sign of the truth, or of its own mean; the modulus of a complex one."""
    picture = np.asarray(x)
    if np.iscomplexobj(picture):
        return np.abs(picture)
    return picture * (np.sign(np.vdot(picture, np.ones_like(picture) if image is None else image)) or 1.0)
