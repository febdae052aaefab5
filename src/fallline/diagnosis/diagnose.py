"""`diagnose` says what holds back the training of a network, and what to try next.

Most stalled training runs have a bug, so one forward and backward pass is inspected first.

Mini-batch training never aims at a gradient of zero, so `certify` has little to say about it. The questions here are
others. Does the model use its inputs? Is it noise or slope that is left? How far is the learning rate from the edge of
stability? Do all parameters get gradients and updates? Trials then decide: the optimizer continues for some steps as it
is, and again with each remedy that the measurements suggest.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import sys
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from ..core.errors import InputError, check_count, check_flag, check_positive
from ..core.models import _lightning, is_tensor
from ..core.models.torch_model import TorchModel
from ..core.running.progress import ProgressBar, check_progress_option, deferring_interrupts
from ._inspection.inspection import Inspection, check_weights_finite
from ._investigation import run_diagnosis_stages
from .curvature import LAYER_LANCZOS_STEPS
from .result import Diagnosis, Finding, LayerReport, Trial
from .training import DiagnosisInterrupted, Training

__all__ = ["Diagnosis", "LayerReport", "Trial", "diagnose", "diagnose_training", "inspect"]


def diagnose(
    loss: Callable[..., Any] | None,
    model: Any,
    batches: Any,
    optimizer: Any = None,
    optimizer_state: Any = None,
    *,
    steps: int | None = None,
    eigenvalues: int = 1,
    layer_curvature: bool = False,
    max_grad_norm: float | None = None,
    accumulation: int | None = None,
    thorough: bool = False,
    log: Callable[[Finding], object] | None = None,
    key: Any = 0,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Diagnosis:
    """Find out what holds back the training of a network. Nothing that is passed is changed.

    **Arguments:**
    - `loss`: `loss(model, batch)` returns the mean loss over a batch, or one loss for each row. In JAX it may take a
      key for dropout as well. None for a `LightningModule`, which has its `training_step` and its optimizer.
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
    - `accumulation`: the number of batches whose gradients your loop averages for one step. By default that of
      Accelerate or Lightning, or an estimate from the optimizer's averages where the batch would otherwise be blamed.
    - `thorough`: measure noise and curvature and try hyperparameters also after the inspection has found a fault.
      `steps=0`, `eigenvalues` and `layer_curvature` imply this.
    - `log`: called with each `Finding` of the inspection at once, before any trial. By default a terminal shows them.
    - `key`: a JAX PRNG key or an integer seed, for dropout.
    - `seconds`: a time limit. After it, or after the first Ctrl-C, the diagnosis has what is known so far.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    Before the first step of a model of Transformers this is a preflight check: the inspection alone, with the verdict
    "ready" if it finds no fault. `thorough` or `steps` ask for the trials as well.

    **Returns:** a `Diagnosis`: `print` it.

    **Raises:** `InputError` for fewer than three batches, for a loss that fails or has another shape, and for the
    optimizer or the state of another model. Numbers that are not finite are a verdict.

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
    start_time = time.perf_counter()
    _check_options(steps, eigenvalues, seconds, progress)
    check_flag("layer_curvature", layer_curvature)
    if max_grad_norm is not None:
        check_positive("max_grad_norm", max_grad_norm)
    check_flag("thorough", thorough)
    if accumulation is not None:
        check_count("accumulation", accumulation, 1)
    if log is not None and not callable(log):
        raise InputError("log", got=repr(log), expected="a function")

    # Nothing can be measured with weights that are not finite.
    signs = check_weights_finite(model)
    if signs:
        finding = signs[0].finding
        report = log or _make_finding_printer(progress)
        report(finding)
        return Diagnosis.unmeasured(findings=(finding,), complete=True, seconds=time.perf_counter() - start_time)

    def is_late() -> bool:
        return seconds is not None and time.perf_counter() - start_time > seconds

    loss, optimizer = _fill_in_from_lightning(loss, model, optimizer)
    training = Training(
        loss,
        model,
        batches,
        optimizer,
        optimizer_state,
        key,
        max_grad_norm=max_grad_norm,
        is_late=is_late,
        restarts=True,
    )
    training.batches_per_step = int(accumulation or _read_batches_per_step(model, optimizer))
    return diagnose_training(
        training,
        steps,
        eigenvalues,
        seconds,
        progress,
        layer_curvature=layer_curvature,
        clock=start_time,
        thorough=thorough,
        log=log,
    )


def _read_batches_per_step(model: PyTree, optimizer: object) -> int:
    """Return the number of batches in a step, as Lightning or Accelerate record it; 1 without these."""
    if _lightning.is_lightning_module(model):
        return getattr(_lightning.get_trainer(model), "accumulate_grad_batches", 1)
    return getattr(getattr(optimizer, "gradient_state", None), "num_steps", 1)


def _check_options(steps: int | None, eigenvalues: int, seconds: float | None, progress: bool | str) -> None:
    if steps is not None:
        check_count("steps", steps, 0)
    check_count("eigenvalues", eigenvalues, 1)
    if seconds is not None:
        check_positive("seconds", seconds)
    check_progress_option(progress)


def diagnose_training(
    training: Training,
    steps: int | None,
    eigenvalues: int,
    seconds: float | None,
    progress: bool | str,
    *,
    layer_curvature: bool = False,
    clock: float | None = None,
    thorough: bool = False,
    log: Callable[[Finding], object] | None = None,
) -> Diagnosis:
    """Diagnose a training run while showing a progress bar, and stop early at a time limit or at Ctrl-C.

    The time limit counts from `clock`, a value of `time.perf_counter`, or by default from now. The other arguments are
    those of `diagnose`.
    """
    start_time = time.perf_counter() if clock is None else clock
    _check_options(steps, eigenvalues, seconds, progress)
    _check_diagnosable(training)

    # A user who turns the trials off, or asks for more curvature, evidently wants the measurements.
    wants_more_curvature = layer_curvature or eigenvalues > 1
    measures_everything = thorough or steps == 0 or wants_more_curvature

    # By default, a model that is about to be fine-tuned is only inspected for bugs.
    is_preflight = steps is None and not measures_everything and _awaits_fine_tuning(training)
    trial_steps = training.budget.trial_steps if steps is None else int(steps)
    report = log or _make_finding_printer(progress)

    pass_numbers = itertools.count(1)
    expected_passes = _estimate_passes(training, trial_steps, layer_curvature)
    with (
        deferring_interrupts() as interrupted,
        contextlib.closing(ProgressBar("diagnose", expected_passes, progress)) as bar,
    ):

        def tick() -> None:
            """Advance the progress bar, and raise `DiagnosisInterrupted` after Ctrl-C or the time limit."""
            bar.update(min(next(pass_numbers), expected_passes), "passes")
            if interrupted() or (seconds is not None and time.perf_counter() - start_time > seconds):
                raise DiagnosisInterrupted

        training.before_each_pass = tick
        diagnosis = run_diagnosis_stages(
            training,
            trial_steps,
            int(eigenvalues),
            layer_curvature,
            thorough=measures_everything,
            log=report,
            is_preflight=is_preflight,
        )
    return dataclasses.replace(diagnosis, seconds=time.perf_counter() - start_time)


def _check_diagnosable(training: Training) -> None:
    """Raise `InputError` if the model has complex parameters, or if there are too few batches to measure the noise."""
    if any(not is_tensor(leaf) and jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(training.x)):
        raise InputError("model", got="complex parameters", expected="real ones")
    if len(training.batches) < 3:
        expected = "at least 3, and better 20: the noise is measured between them"
        raise InputError("batches", got=f"only {len(training.batches)}", expected=expected)


def _estimate_passes(training: Training, steps: int, layer_curvature: bool) -> int:
    """Estimate the length of the progress bar: 4 passes over the batches, 7 trials, and 50 Hessian products a batch."""
    passes = 4 * len(training.batches) + 7 * steps + 50 * training.budget.num_curvature_batches
    if layer_curvature:
        passes += LAYER_LANCZOS_STEPS * len(training.layers)
    return passes


def _awaits_fine_tuning(training: Training) -> bool:
    """Whether a model of Transformers has an optimizer that has made no step, and no gradient that a loop has left."""
    if not isinstance(training.model, TorchModel) or not training.is_fresh:
        return False
    has_transformer = any(hasattr(part, "save_pretrained") for part in training.model.module.modules())
    return has_transformer and all(p.grad is None for p in training.model.parameters.values())


def _make_finding_printer(progress: bool | str) -> Callable[[Finding], None]:
    """Return a function that writes a finding to stderr, wherever the progress bar would be shown."""
    is_shown = sys.stderr is not None and (sys.stderr.isatty() if isinstance(progress, str) else progress)

    def print_finding(finding: Finding) -> None:
        if is_shown:
            print(f"diagnose: {finding}", file=sys.stderr)

    return print_finding


def inspect(
    loss: Callable[..., Any] | None,
    model: Any,
    batches: Any,
    optimizer: Any = None,
    optimizer_state: Any = None,
    *,
    key: Any = 0,
) -> list[Finding]:
    """The faults that one forward and backward pass shows: the first part of `diagnose`, without any trial.

    **Arguments:** as for `diagnose`. One batch is enough, in a list; the order of the labels needs eight.

    **Returns:** the findings, which `print` explains. An empty list is no all-clear.

    **Example:**

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda w, batch: jnp.mean((batch[0] @ w - batch[1]) ** 2)
    >>> batch = jnp.ones((8, 3)), jnp.arange(8.0)
    >>> [finding.name for finding in fl.diagnosis.inspect(loss, jnp.ones((3, 1)), [batch])]
    ['shapes broadcast']
    ```
    """
    signs = check_weights_finite(model)
    if not signs:
        loss, optimizer = _fill_in_from_lightning(loss, model, optimizer)
        training = Training(loss, model, batches, optimizer, optimizer_state, key)
        inspection = Inspection(training, report=lambda _: None)
        inspection.run()
        signs = inspection.signs
    return [sign.finding for sign in signs if sign.is_certain]


def _fill_in_from_lightning(
    loss: Callable[..., object] | None, model: PyTree, optimizer: object
) -> tuple[Callable[..., object] | None, object]:
    """Return the loss and the optimizer. Those that are not given are taken from a Lightning module."""
    if not _lightning.is_lightning_module(model):
        return loss, optimizer
    if loss is None or loss in (model.training_step, type(model).training_step):
        loss = _lightning.training_loss
    if optimizer is None:
        optimizer = _lightning.find_lightning_optimizer(model)
    return loss, optimizer
