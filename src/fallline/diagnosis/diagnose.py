"""`diagnose` says what holds back the training of a network, and what to try next.

Mini-batch training never aims at a gradient of zero, so `certify` has little to say about it. The questions here are
others. Does the model use its inputs? Is it noise or slope that is left? How far is the learning rate from the edge of
stability? Do all parameters get gradients and updates? Trials then decide: the optimizer continues for some steps as it
is, and again with each remedy that the measurements suggest.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..core.errors import InputError, check_count, check_flag, check_positive
from ..core.progress import Bar, check_progress, interruptible
from .curvature import LAYER_STEPS
from .examination import Examination
from .result import Diagnosis, LayerReport, Trial
from .rules import findings, suspicions
from .training import Stopped, Training

__all__ = ["Diagnosis", "LayerReport", "Trial", "diagnose", "examine"]


def diagnose(
    loss: Callable[..., Any],
    model: Any,
    batches: Any,
    optimizer: Any = None,
    optimizer_state: Any = None,
    *,
    steps: int | None = None,
    eigenvalues: int = 1,
    layer_curvature: bool = False,
    max_grad_norm: float | None = None,
    key: Any = 0,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Diagnosis:
    """Find out what holds back the training of a network. Nothing that is passed is changed.

    **Arguments:**
    - `loss`: `loss(model, batch)` returns the mean loss over a batch. In JAX it may take a key for dropout as well.
    - `model`: a `torch.nn.Module`, an Equinox or Flax NNX model, or any pytree of parameters, as it is now.
    - `batches`: a loader or a sequence of batches, with the batch size of the training. The loss gets them as they are.
      20 are enough. Up to 64 are read, or up to 512 small ones; for a model above 200,000 parameters, up to 32.
    - `optimizer`, `optimizer_state`: a `torch.optim.Optimizer`, Flax NNX's `Optimizer`, or an Optax transformation and
      its present state. Without a state it begins anew. Without an optimizer there are no trials, and so neither
      confirmed causes nor an all-clear.
    - `steps`: the length of each trial; 0 for none. By default 50, and 25 above 200,000 parameters.
    - `eigenvalues`: how many of the Hessian's largest ones to compute.
    - `layer_curvature`: also find the largest and smallest curvature of each layer, by 30 Hessian products a layer.
    - `max_grad_norm`: the norm to which your loop clips gradients, as the Hugging Face `Trainer` does to 1.
    - `key`: a JAX PRNG key or an integer seed, for dropout.
    - `seconds`: a time limit. After it, or after the first Ctrl-C, the diagnosis has what is known so far.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Diagnosis`: `print` it.

    **Raises:** `InputError` for fewer than three batches, for a loss that fails, is no scalar, or is not finite on a
    batch, and for the optimizer or the state of another model.

    **Example:** A linear model whose learning rate is far too small.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import optax
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).normal(size=(20, 32, 4)).astype(np.float32)
    >>> batches = [(x, x @ np.float32([1, -2, 3, 0])) for x in X]
    >>> loss = lambda w, batch: jnp.mean((batch[0] @ w - batch[1]) ** 2)
    >>> print(fl.diagnose(loss, jnp.full(4, 0.5), batches, optax.sgd(1e-4)).verdict)
    learning rate too low
    ```
    """
    clock = time.perf_counter()
    _check(steps, eigenvalues, seconds, progress)
    check_flag("layer_curvature", layer_curvature)
    if max_grad_norm is not None:
        check_positive("max_grad_norm", max_grad_norm)

    def is_late() -> bool:
        return seconds is not None and time.perf_counter() - clock > seconds

    given = loss, model, batches, optimizer, optimizer_state, key
    training = Training(*given, max_grad_norm=max_grad_norm, is_late=is_late, restarts=True)
    return examine(training, steps, eigenvalues, seconds, progress, layer_curvature=layer_curvature, clock=clock)


def _check(steps: int | None, eigenvalues: int, seconds: float | None, progress: bool | str) -> None:
    if steps is not None:
        check_count("steps", steps, 0)
    check_count("eigenvalues", eigenvalues, 1)
    if seconds is not None:
        check_positive("seconds", seconds)
    check_progress(progress)


def examine(
    training: Training,
    steps: int | None,
    eigenvalues: int,
    seconds: float | None,
    progress: bool | str,
    *,
    layer_curvature: bool = False,
    clock: float | None = None,
) -> Diagnosis:
    """The diagnosis of a training; `clock` is the time at which the limit began to count."""
    began = time.perf_counter() if clock is None else clock
    _check(steps, eigenvalues, seconds, progress)
    if any(map(jnp.iscomplexobj, jax.tree.leaves(training.x))):
        raise InputError("model", "complex parameters", "real ones")
    if (count := len(training.batches)) < 3:
        raise InputError("batches", f"only {count}", "at least 3, and better 20: the noise is measured between them")
    steps, ticks = training.effort.steps if steps is None else int(steps), itertools.count(1)
    work = 4 * count + 6 * steps + 50 * training.effort.curvature + layer_curvature * LAYER_STEPS * len(training.layers)
    with interruptible() as interrupted, contextlib.closing(Bar("diagnose", work, progress)) as bar:

        def tick() -> None:
            bar.update(min(next(ticks), work), "passes")
            if interrupted() or (seconds is not None and time.perf_counter() - began > seconds):
                raise Stopped

        training.tick = tick
        examination = Examination(training, steps)
        with contextlib.suppress(Stopped):
            examination.run(int(eigenvalues), layer_curvature)
    found = examination.found
    if found.layers:
        found = dataclasses.replace(found, findings=tuple(findings(found, training)))
        found = dataclasses.replace(found, suspicions=tuple(suspicions(found, training)))
    return dataclasses.replace(found, seconds=time.perf_counter() - began)
