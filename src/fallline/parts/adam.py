"""Adam with a learning rate that decays to 0."""

from __future__ import annotations

from typing import Any

import optax

__all__ = ["decaying_adam"]


def decaying_adam(
    learning_rate: Any,
    steps: Any,
    power: float | None = None,
    b2: float = 0.999,
    weight_decay: Any = None,
    mask: Any = None,
) -> optax.GradientTransformation:
    """The decay is a cosine, or (1 − t / steps) to the `power`. `weight_decay` and `mask` are those of AdamW.

    Optax's schedules need their length as a Python number. These run from 0 to 1, so that `steps` may be traced.
    """
    decay = optax.cosine_decay_schedule(1.0, 1) if power is None else optax.polynomial_schedule(1.0, 0.0, power, 1)

    def rate(count: Any) -> Any:
        return learning_rate * decay(count / steps)

    if weight_decay is None:
        return optax.adam(rate, b2=b2)
    return optax.adamw(rate, b2=b2, weight_decay=weight_decay, mask=mask)
