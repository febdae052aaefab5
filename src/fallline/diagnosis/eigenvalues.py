"""`top_eigenvalues`: the sharpness of a network's loss, plain or as its optimizer sees it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ..core.errors import InputError, check_count, check_positive
from .curvature import compute_hessian_extremes
from .extreme_eigenvalues import Extremes
from .training import Training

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

    With an optimizer they are those of the preconditioned Hessian R^½ H R^½, where R is the step for a unit of the
    newest gradient: the learning rate η for SGD, and η (1 − β₁) / ((1 − β₁ᵗ)(√v̂ + ε)) for Adam.

    **Arguments:**
    - `loss`, `model`, `batches`, `optimizer`, `optimizer_state`, `key`: as for `diagnose`. One batch is enough, in a
      list, and is fastest.
    - `count`: how many eigenvalues.
    - `tolerance`: the bound on the relative error of each. The true error is usually far smaller.
    - `max_hvp`: the largest number of Hessian–vector products with each batch.

    **Returns:** `Extremes`: `largest` has the eigenvalues in descending order, `largest_errors` bounds their errors,
    and `products` counts the products. Equal eigenvalues appear once.

    **Raises:** `InputError` as `diagnose` does, and for an optimizer without a diagonal preconditioner or a state.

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
    training = Training(loss, model, batches, optimizer, optimizer_state, key)

    # With an optimizer, precondition by R^½. Its `response` has the rates R, if its step is linear in the gradient.
    root_rates = None
    response = training.response()
    if response is not None:
        if not response.is_linear:
            expected = "one with a rate for each coordinate, such as SGD or Adam, after at least one step"
            raise InputError("optimizer", got=type(optimizer).__name__, expected=expected)
        root_rates = training.own(response.rates) ** 0.5
        del response  # it is as large as the model

    indices = range(len(training.batches))
    for i in indices:
        value = training.loss(training.x, i)
        if not np.isfinite(value):
            raise InputError(
                "loss", got=f"{value} for batches[{i}]", expected="a finite number; `diagnose` finds the cause"
            )
    return compute_hessian_extremes(
        training, indices, root_rates, num_largest=int(count), tolerance=float(tolerance), max_steps=int(max_hvp)
    )
