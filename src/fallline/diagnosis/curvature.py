"""What `diagnose` measures of the Hessian: the ends of its spectrum, its trace, and the same for single layers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..core.models import Layer
from ..core.models.model import Vector
from ..core.models.torch_model import TorchModel
from ..parts.lanczos_in_place import add_multiple
from .extreme_eigenvalues import Extremes, extreme_eigenvalues
from .measurements import Estimate, compute_batch_losses, estimate_mean
from .training import Training

__all__ = [
    "compute_hessian_extremes",
    "count_units_on_kinks",
    "estimate_curvature_decrease",
    "estimate_hessian_traces",
    "estimate_layer_curvature_range",
    "estimate_preconditioned_sharpness",
    "measure_extreme_curvatures",
]

LAYER_LANCZOS_STEPS = 12  # of Lanczos' method, for each layer

# The settings of Lanczos' method for the preconditioned sharpness.
_SHARPNESS_TOLERANCE = 0.05
_MAX_SHARPNESS_PRODUCTS_SMALL_MODEL = 40
_MAX_SHARPNESS_PRODUCTS_LARGE_MODEL = 20

_NUM_STEP_LENGTHS = 8  # that are tried along a direction of negative curvature


def _choose_start_vector(training: Training, batch: int, sqrt_rates: Vector | None) -> Vector:
    """Return a start vector for Lanczos' method: a random vector plus a multiple of the gradient.

    The gradient lies near the top eigenspace of the Hessian H, so including it saves steps. It is scaled to half the
    length of the random vector. With `sqrt_rates`, the start is meant for the matrix S H S with S = diag(sqrt_rates),
    and is 0 wherever the rate is 0.
    """
    start = training.draw_random_vector(seed=0)
    _, gradient = training.gradient(training.x, batch)
    gradient = training.to_device(gradient)
    if sqrt_rates is not None:
        gradient = gradient * sqrt_rates
        start *= sqrt_rates > 0

    with np.errstate(over="ignore"):
        gradient_norm = float(gradient @ gradient) ** 0.5
        if 0 < gradient_norm < np.inf:
            start_norm = float(start @ start) ** 0.5
            add_multiple(start, start_norm / (2 * gradient_norm), gradient)
    return start


def compute_hessian_extremes(
    training: Training,
    batches: Sequence[int],
    sqrt_rates: Vector | None = None,
    *,
    num_largest: int = 1,
    num_smallest: int = 0,
    tolerance: float,
    max_steps: int,
    with_vectors: bool = False,
) -> Extremes:
    """Compute extreme eigenvalues of the Hessian H of the mean loss on the given batch indices, by Lanczos' method.

    **Arguments:**
    - `sqrt_rates`: the square roots of an optimizer's per-coordinate rates. If they are given, the matrix is S H S with
      S = diag(sqrt_rates).
    - `num_largest`, `num_smallest`: the number of eigenvalues at each end of the spectrum.
    - `tolerance`: their relative accuracy.
    - `max_steps`: the largest number of Hessian products.
    - `with_vectors`: whether to compute the two extreme eigenvectors.
    """
    # The start vector is as large as the model. Popping it from a list leaves no reference here, so it can be freed.
    start_holder = [_choose_start_vector(training, batches[0], sqrt_rates)]
    with training.hessian(batches) as product:

        def preconditioned_product(v: Vector) -> Vector:
            image = product(training.to_device(v) * sqrt_rates)
            image *= sqrt_rates
            return image

        return extreme_eigenvalues(
            product if sqrt_rates is None else preconditioned_product,
            start_holder.pop(),
            num_largest=num_largest,
            num_smallest=num_smallest,
            tolerance=tolerance,
            max_steps=max_steps,
            vectors=with_vectors,
            in_place=isinstance(training.model, TorchModel),
        )


def measure_extreme_curvatures(
    training: Training, batches: Sequence[int], held_out_batches: Sequence[int], num_eigenvalues: int
) -> tuple[Extremes, Estimate, Estimate]:
    """Return the ends of the Hessian's spectrum on `batches`, and estimates of the largest and smallest curvature.

    The spectrum has the `num_eigenvalues` largest eigenvalues and the smallest one. For a small model, the two
    curvatures are measured along the extreme eigenvectors on `held_out_batches`, since the batches that determined a
    direction would exaggerate its curvature. For a large model, they are the eigenvalues themselves, with their error
    bounds.
    """
    # Only the budget of a small model allows for eigenvectors. A large model also gets a looser relative tolerance (5%
    # instead of 2%), and a step limit that grows with the number of eigenvalues.
    is_small_model = training.budget.computes_eigenvectors
    tolerance = 0.02 if is_small_model else 0.05
    max_lanczos_steps = 60 if is_small_model else 15 + 5 * num_eigenvalues
    spectrum = compute_hessian_extremes(
        training,
        batches,
        num_largest=num_eigenvalues,
        num_smallest=1,
        tolerance=tolerance,
        max_steps=max_lanczos_steps,
        with_vectors=is_small_model,
    )

    if spectrum.vectors is None:  # a large model
        largest = Estimate(float(spectrum.largest[0]), float(spectrum.largest_errors[0]))
        smallest = Estimate(float(spectrum.smallest[0]), float(spectrum.smallest_errors[0]))
    else:
        top_eigenvector, bottom_eigenvector = spectrum.vectors
        largest = _measure_curvature_along(training, top_eigenvector, held_out_batches)
        smallest = _measure_curvature_along(training, bottom_eigenvector, held_out_batches)
    return spectrum, largest, smallest


def _measure_curvature_along(training: Training, v: Vector, batches: Sequence[int]) -> Estimate:
    """Estimate the curvature ⟨v, Hv⟩ from the Hessians H of some batches."""
    images = (training.to_device(training.hessian_product(training.x, v, i)) for i in batches)
    return estimate_mean([float(training.to_device(v) @ image) for image in images])


def estimate_layer_curvature_range(
    training: Training, layer: Layer, batches: Sequence[int], held_out_batches: Sequence[int]
) -> tuple[Estimate, Estimate]:
    """Estimate the largest and the smallest curvature of the loss within one layer's block of the Hessian.

    A few Lanczos steps on `batches` give the two extreme directions, and the curvature along them is measured on
    `held_out_batches`.
    """

    def pad_with_zeros(layer_vector: Vector) -> Vector:
        full_vector = training.zeros()
        full_vector[layer.flat_slice] = layer_vector
        return full_vector

    def extract_layer(full_vector: Vector) -> Vector:
        """Copy the layer's entries, so that the full vector can be freed."""
        # A slice is only a view. Multiplying by 1 makes a copy, in NumPy and in PyTorch alike.
        return 1 * full_vector[layer.flat_slice]

    random_start = extract_layer(training.draw_random_vector(seed=0))
    are_vectors_mutable = isinstance(training.model, TorchModel)
    with training.hessian(batches) as hessian_product:

        def block_product(layer_vector: Vector) -> Vector:
            """Multiply by the layer's diagonal block: pad with zeros, apply the Hessian, and cut the layer out."""
            return extract_layer(training.to_device(hessian_product(pad_with_zeros(layer_vector))))

        spectrum = extreme_eigenvalues(
            block_product,
            random_start,
            num_smallest=1,
            max_steps=LAYER_LANCZOS_STEPS,
            vectors=True,
            in_place=are_vectors_mutable,
        )

    assert spectrum.vectors is not None
    top_eigenvector, bottom_eigenvector = spectrum.vectors
    largest = _measure_curvature_along(training, pad_with_zeros(top_eigenvector), held_out_batches)
    smallest = _measure_curvature_along(training, pad_with_zeros(bottom_eigenvector), held_out_batches)
    return largest, smallest


def estimate_hessian_traces(
    training: Training, batches: Sequence[int], num_probes: int
) -> tuple[Estimate, list[Estimate]]:
    """Estimate the trace of the Hessian H and of each layer's block, as the mean of ⟨v, Hv⟩ over random signs v.

    That is Hutchinson's estimate, with `num_probes` vectors.
    """
    samples = np.zeros((num_probes, len(training.layers)))
    with training.hessian(batches) as product:
        for k in range(num_probes):
            v = training.draw_random_vector(k, signs=True)
            image = training.to_device(product(v))
            samples[k] = [float(v[layer.flat_slice] @ image[layer.flat_slice]) for layer in training.layers]
    return estimate_mean(samples.sum(axis=1)), [estimate_mean(column) for column in samples.T]


def estimate_preconditioned_sharpness(
    training: Training, sqrt_rates: Vector, batches: Sequence[int], held_out_batches: Sequence[int]
) -> Estimate:
    """Estimate the largest eigenvalue of the preconditioned Hessian S H S on `batches`, with S = diag(sqrt_rates).

    `sqrt_rates` holds the square roots of the optimizer's learning rates, one for each coordinate.

    For a large model, the error of the estimate is the error bound of Lanczos' method. For a small model, the
    eigenvector is computed too. The error then comes from how the curvature along it varies between `held_out_batches`.
    """
    if not sqrt_rates.any():
        return Estimate(value=0.0, error=0.0)

    is_small_model = training.budget.computes_eigenvectors
    max_steps = _MAX_SHARPNESS_PRODUCTS_SMALL_MODEL if is_small_model else _MAX_SHARPNESS_PRODUCTS_LARGE_MODEL
    spectrum = compute_hessian_extremes(
        training, batches, sqrt_rates, tolerance=_SHARPNESS_TOLERANCE, max_steps=max_steps, with_vectors=is_small_model
    )
    top_eigenvalue = float(spectrum.largest[0])
    if spectrum.vectors is None:
        return Estimate(top_eigenvalue, error=float(spectrum.largest_errors[0]))

    top_eigenvector, _bottom_eigenvector = spectrum.vectors
    direction = sqrt_rates * training.to_device(top_eigenvector)
    held_out_curvature = _measure_curvature_along(training, direction, held_out_batches)

    # Convert the standard error of a mean over `held_out_batches` to that of a mean over `batches`.
    error = held_out_curvature.error * (len(held_out_batches) / len(batches)) ** 0.5
    return Estimate(top_eigenvalue, error)


def estimate_curvature_decrease(
    training: Training, direction: Vector, batches: Sequence[int], held_out_batches: Sequence[int]
) -> Estimate:
    """Estimate how far the loss L falls along a unit direction d because of negative curvature.

    Averaging the losses on both sides of the current point x cancels the gradient's contribution:

        decrease = L(x) − (L(x + t d) + L(x − t d)) / 2.

    The step length t is chosen on `batches`, and the decrease is measured on `held_out_batches`. Both hold indices.
    """
    direction = training.to_device(direction)

    def average_both_sides(length: float, batch_indices: Sequence[int]) -> np.ndarray:
        """Return (L(x + t d) + L(x − t d)) / 2 for each of the indexed batches, with t = `length`. NaN becomes inf."""
        displaced_points = (training.add_to_parameters(training.x, step * direction) for step in (length, -length))
        with np.errstate(invalid="ignore"):
            mean_losses = np.mean(
                [compute_batch_losses(training, point, batch_indices) for point in displaced_points], axis=0
            )
            return np.nan_to_num(mean_losses, nan=np.inf, posinf=np.inf)  # by default, inf would become finite

    # With n parameters, a step of length √n changes each parameter by about 1. Try that length, and then shorter ones,
    # each a quarter of the previous length.
    longest_length = training.size**0.5
    lengths = [longest_length / 4**k for k in range(_NUM_STEP_LENGTHS)]
    best_length = min(lengths, key=lambda length: average_both_sides(length, batches).mean())

    current_losses = compute_batch_losses(training, training.x, held_out_batches)
    decrease = estimate_mean(current_losses - average_both_sides(best_length, held_out_batches))
    return decrease if np.isfinite(decrease.value) else Estimate(value=0.0, error=0.0)


def count_units_on_kinks(training: Training, batches: Sequence[int]) -> int | None:
    """Count the units that sit on their kink, once for each example; None where that cannot be known."""
    total = 0
    for i in batches:
        count = training.count_kinks(i)
        if count is None:
            return None
        total += count
    return total
