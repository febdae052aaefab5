"""`top_eigenvalues`: the sharpness of a network's loss, plain or as its optimizer sees it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..core.errors import check_count, check_positive
from ._landscape import Landscape
from .curvature import compute_hessian_extremes
from .extreme_eigenvalues import Extremes

__all__ = ["top_eigenvalues"]


def top_eigenvalues(
    loss: Callable[..., Any],
    model: Any,
    batches: Any,
    optimizer: Any = None,
    optimizer_state: Any = None,
    *,
    count: int = 1,
    tolerance: float = 0.02,
    max_hvp: int = 200,
    key: Any = 0,
) -> Extremes:
    """The largest eigenvalues of the Hessian H of the mean loss over some batches, by Lanczos' method.

    With an optimizer, the eigenvalues are those of the preconditioned Hessian R^½ H R^½. The diagonal matrix R holds
    the factor by which the optimizer multiplies each entry of the newest gradient. That factor is the learning rate η
    for SGD, and η (1 − β₁) / ((1 − β₁ᵗ)(√v̂ + ε)) for Adam.

    **Arguments:**
    - `loss`: `loss(model, batch)` returns the mean loss over a batch, or one loss for each row. In JAX it may take a
      key for dropout as well.
    - `model`: a `torch.nn.Module`, an Equinox or Flax NNX model, or any pytree of parameters.
    - `batches`: a loader or a sequence of batches, which count by their rows. A list with a single batch is enough, and
      is fastest. They are read once. Reading ends with a warning at 1 GB, and for a loader without a length at 512
      batches, or 32 above 200,000 parameters.
    - `optimizer`, `optimizer_state`: a PyTorch or Flax NNX optimizer, or an Optax transformation and its state.
    - `count`: how many eigenvalues.
    - `tolerance`: the bound on the relative error of each. The true error is usually far smaller.
    - `max_hvp`: the largest number of Hessian–vector products with each batch.
    - `key`: a JAX PRNG key or an integer seed, for dropout.

    **Returns:** `Extremes`: `largest` has the eigenvalues in descending order, `largest_errors` bounds their errors,
    and `products` counts the products. Equal eigenvalues appear once.

    **Raises:** `InputError` for a loss that fails, or whose value or curvature is not finite. It is also raised if the
    optimizer has no diagonal preconditioner, or has not yet made the step that creates its state.

    **Example:**

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import fallline as fl
    >>> loss = lambda w, curvatures: jnp.sum(curvatures * w**2) / 2
    >>> result = fl.diagnosis.top_eigenvalues(loss, jnp.ones(4), [jnp.array([1.0, 2.0, 5.0, 10.0])], count=2)
    >>> print(np.round(result.largest, 1))
    [10.  5.]
    ```
    """
    check_count("count", count, 1)
    check_positive("tolerance", tolerance)
    check_count("max_hvp", max_hvp, count)
    count, tolerance, max_hvp = int(count), float(tolerance), int(max_hvp)
    landscape = Landscape(loss, model, batches, optimizer, optimizer_state, key)
    return compute_hessian_extremes(
        landscape, landscape.indices, landscape.sqrt_rates, num_largest=count, tolerance=tolerance, max_steps=max_hvp
    )
