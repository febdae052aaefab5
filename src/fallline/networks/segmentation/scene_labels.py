"""Labels of some pixels: the masks by which they are taken in turn, the loss on a mask, and what a test leaves out."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jaxtyping import Array, Bool, Float, Int

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats, detached
from ...core.errors import InputError, check_count, is_traced
from ...parts import generators

__all__ = [
    "choose_held_out_mask",
    "draw_epoch_masks",
    "make_numpy_rng",
    "masked_loss",
    "read_labels_and_names",
    "stratified_masks",
]

_EXPECTED_LABELS = "whole numbers: a class from 1 on, or 0 where it is not known"


def stratified_masks(labels: npt.ArrayLike, size: int = 10, *, key: Array | int = 0) -> Bool[np.ndarray, "masks ..."]:
    """Draw the masks of one epoch, in random order: each has `size` labeled pixels of every class that has some left.

    For a training loop of your own: `for mask in stratified_masks(labels, 10, key=draw_epoch_masks): …`, with
    `masked_loss`.

    **Arguments:** `labels`: integers of any shape, 0 where the class is not known; `key`: a JAX PRNG key or an integer
    seed.

    **Raises:** `InputError` for other labels, and for a class without any.
    """
    labels, _ = read_labels_and_names(labels, None)
    check_count("size", size, 1)
    return draw_epoch_masks(labels, int(size), make_numpy_rng(key))


def masked_loss(
    scores: npt.ArrayLike, labels: npt.ArrayLike, mask: Array | np.ndarray | None = None
) -> Float[Array, ""]:
    """Compute the mean cross-entropy of the labeled pixels in the mask, or of all that are labeled.

    **Arguments:** `scores` of the classes, of shape (…, classes), as a network gives them; `labels` of shape (…), from
    1 on, 0 where it is not known; `mask` of shape (…), True or False.

    **Raises:** `InputError` where the shapes do not fit together.
    """
    logits = jnp.asarray(as_floats("scores", scores, "real numbers of shape (…, classes)", requires_finite=False))

    # Labels that JAX is tracing have no values yet, so only their shape can be checked.
    classes = cast(Array, labels) if is_traced(labels) else _as_integers(labels)
    if logits.ndim != classes.ndim + 1 or logits.shape[:-1] != classes.shape:
        raise InputError(
            "labels",
            got=trees.describe_array(classes),
            expected=f"{_EXPECTED_LABELS}; of shape {logits.shape[:-1]}, as the scores",
        )
    if not is_traced(classes) and classes.max() > logits.shape[-1]:
        raise InputError(
            "labels", got=f"a class {classes.max()}", expected=f"at most {logits.shape[-1]}, as the scores have"
        )

    is_counted = jnp.asarray(classes) > 0
    if mask is not None:
        if getattr(mask, "shape", None) != classes.shape or mask.dtype != bool:
            raise InputError(
                "mask", got=trees.describe_array(mask), expected=f"an array of True and False, of shape {classes.shape}"
            )
        is_counted &= mask

    # Optax numbers classes from 0. Unlabeled pixels get class 0 as a dummy, and are not counted.
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(classes - 1, 0))

    # A mask without labeled pixels gives the loss 0.
    count = jnp.maximum(jnp.sum(is_counted), 1).astype(losses.dtype)
    return jnp.sum(jnp.where(is_counted, losses, 0)) / count


def choose_held_out_mask(
    labels: Int[np.ndarray, "height width"], max_fraction: float, rng: np.random.Generator
) -> Bool[np.ndarray, "height width"]:
    """Return a mask of the labeled pixels to hold out for testing: at most the fraction `max_fraction` of each class.

    Whole patches of touching pixels with one label are chosen, since a pixel next to a training label is no test. The
    label 0 means unknown, and `rng` is the random generator.
    """
    from scipy import ndimage

    is_held_out = np.zeros(labels.shape, bool)
    for label in range(1, labels.max() + 1):
        patch_numbers, patch_count = ndimage.label(labels == label)  # type: ignore[misc]
        patch_sizes = np.bincount(patch_numbers.ravel())  # patch 0 is the background  # pyright: ignore[reportArgumentType]
        pixel_budget = max_fraction * patch_sizes[1:].sum()

        chosen_patches = []
        for patch in 1 + rng.permutation(patch_count):
            if patch_sizes[patch] <= pixel_budget:
                chosen_patches.append(patch)
                pixel_budget -= patch_sizes[patch]
        is_held_out |= np.isin(patch_numbers, chosen_patches)
    return is_held_out


def draw_epoch_masks(
    labels: Int[np.ndarray, ...], size: int, rng: np.random.Generator
) -> Bool[np.ndarray, "masks ..."]:
    """Draw the masks of `stratified_masks`, for labels that are checked already."""
    pixels_by_class = [rng.permutation(np.flatnonzero(labels == label)) for label in range(1, labels.max() + 1)]
    mask_count = math.ceil(max(map(len, pixels_by_class)) / size)
    masks = np.zeros((mask_count, labels.size), bool)
    for pixels in pixels_by_class:
        masks[np.arange(len(pixels)) // size, pixels] = True
    return rng.permutation(masks).reshape(-1, *labels.shape)


def make_numpy_rng(key: Array | int) -> np.random.Generator:
    """Return NumPy's generator for a training run, seeded by a JAX PRNG key or an integer."""
    return generators.generator(key, "the training")


def _as_integers(labels: npt.ArrayLike) -> Int[np.ndarray, ...]:
    """Convert labels to nonnegative integers of 32 bits, or raise `InputError`.

    Floats are accepted if they are whole numbers, since files often store labels that way.
    """
    error = InputError("labels", got=trees.describe_array(labels), expected=_EXPECTED_LABELS)
    try:
        numbers = np.asarray(detached(labels))
    except ValueError, TypeError:  # rows of different lengths, or no numbers
        raise error from None

    # NaN fails the comparison.
    fits_int32 = numbers.dtype.kind in "iuf" and np.all(np.abs(numbers) < 2**31)
    if not fits_int32 or not numbers.size:
        raise error
    integers = numbers.astype(np.int32)
    if np.any(integers != numbers) or integers.min() < 0:
        raise error
    return integers


def read_labels_and_names(
    labels: npt.ArrayLike, names: Sequence[str] | None
) -> tuple[Int[np.ndarray, ...], tuple[str, ...]]:
    """Check the labels, and return them as integers together with the names of their classes.

    Classes are numbered from 1, and 0 means unknown. The default `names` are "class 1", "class 2" and so on. There must
    be at least two classes, and at least one labeled pixel of each.
    """
    labels = _as_integers(labels)
    if names is None:
        names = [f"class {label}" for label in range(1, labels.max() + 1)]
    elif not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise InputError("names", got=repr(names), expected="a list with the name of each class")

    if labels.max() > len(names):
        raise InputError("names", got=f"{len(names)} names", expected=f"{labels.max()}, one for each class")
    if len(names) < 2:
        raise InputError("labels", got="one class" if names else "no labels", expected="labels of at least two classes")
    missing = [name for label, name in enumerate(names, start=1) if not np.any(labels == label)]
    if missing:
        raise InputError(
            "labels", got=f"no label of {', '.join(missing)}", expected="at least one labeled pixel of each class"
        )
    return labels, tuple(names)
