"""`Monitor` watches a training run for a fraction of its time: noise, curvature, and the rate against the edge."""

from __future__ import annotations

import contextlib
import functools
import math
import time
import warnings
from collections import deque
from collections.abc import Callable, Generator
from typing import Any

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.algorithms.optimizer import Optimizer
from ..core.arrays._arrays import is_finite
from ..core.errors import InputError, check_count, check_fraction, check_positive, summarize_error
from ..core.models import is_tensor, is_torch_module
from ..core.models.model import Vector
from ..core.objectives.problem import Problem
from ..core.running.progress import Progress
from ..parts._power_iteration import power_step
from ._collectives import without_collectives
from ._side_effects import SideEffectRestorer
from .batches import count_batch_examples
from .steps import find_update_error
from .training import Training

__all__ = ["Monitor"]

_NOISE_WINDOW = 10  # measurements over which the noise is averaged
_STALE_CURVATURE_FACTOR = 4.0  # of the curvature, after which direction and shift of the power method are out of date
_INITIAL_POWER_STEPS = 10  # at the first measurement, which starts from a random vector


class Monitor:
    """Watch a training run, with one added line in any training loop.

    ```python
    monitor = fl.Monitor(loss, optimizer, log=print)
    for batch in loader:
        model, state = step(model, state, batch)
        monitor(model, state, batch)  # in PyTorch: monitor(model, batch=batch)

    fl.minimize(problem, x0, solver, callback=fl.Monitor(log=print))  # which knows loss and optimizer
    ```

    Now and then a call measures: two gradients and one or two Hessian–vector products. All other calls return at once.
    The first measurement compiles this and takes twenty products. Its time (`compiling`) is no part of the share; what
    `log` takes is. Weights, gradients, buffers and random generators stay as they were.

    **Arguments:**
    - `loss`, `optimizer`: as for `diagnose`; neither for `minimize`.
    - `share`: the largest part of the training's time that is spent here.
    - `log`: called with a dictionary at each measurement: `print`, the `log` of an experiment tracker, or
      `fallline.report.live_page("folder")`. All of them are in `rows`.
    - `steps`: how many steps were made before, for a run that resumes after a restart.
    - `accumulation`: the number of batches in a step of the optimizer. `noise` is that of their mean.

    A row has `step`, `seconds`, the `loss` of a batch, `noise` (of its gradient, relative to its mean, both squared),
    `curvature` (the largest eigenvalue of the Hessian) and `edge` (the learning rate over the largest stable one). The
    last two follow the training by one step of the power method a measurement; `noise` is a mean over ten. The
    power method finds the eigenvalue of the largest size: near a saddle both may be negative.
    Where model, batch or loss are no longer finite, a row has only `step`, `seconds` and an infinite `loss`.

    A measurement never ends the training. One that fails, as for lack of memory, is left out of its row, with one
    warning. So is one that would communicate with other processes, which might not be measuring.

    **Raises:** `InputError` for a call without a batch.
    """

    def __init__(
        self,
        loss: Callable[..., Any] | None = None,
        optimizer: Any = None,
        *,
        share: float = 0.01,
        log: Callable[[dict[str, float]], Any] | None = None,
        steps: int = 0,
        accumulation: int = 1,
    ):
        check_positive("share", share)
        check_fraction("share", share)
        check_count("steps", steps, 0)
        check_count("accumulation", accumulation, 1)
        for name, function in (("loss", loss), ("log", log)):
            if not callable(function) and function is not None:
                raise InputError(name, got=repr(function), expected="a function")

        self._loss = loss
        # The Optax transformation is made once, since each new one would be compiled again.
        self._optimizer = optimizer.transformation() if isinstance(optimizer, Optimizer) else optimizer
        self._batches_per_step = int(accumulation)
        self._log = log
        self._step_count = int(steps)
        self._previous_batch = None
        self._parts_warned_about: set[str] = set()  # each failing part of a measurement causes only one warning
        self.rows: list[dict[str, float]] = []  # the results, with one dictionary for each measurement

        # These times decide when the next measurement is due.
        self._share = float(share)
        self._start_time = time.perf_counter()
        self._measuring_seconds = 0.0
        self._last_measurement_seconds = 0.0
        self.compiling = 0.0  # the seconds that the first measurement took, which are mostly compilation

        # Each recent measurement gives a pair: the squared norm of the mean gradient, and the gradient's variance.
        self._noise_samples: deque[tuple[float, float]] = deque(maxlen=_NOISE_WINDOW)

        # The power method tracks two largest eigenvalues: that of the Hessian (key "curvature"), and that of the
        # preconditioned Hessian (key "edge").
        self._eigenvector_estimates: dict[str, Vector] = {}
        self._spectral_shifts: dict[str, float] = {}
        self._peak_eigenvalue_magnitudes: dict[str, float] = {}

    @property
    def overhead(self) -> float:
        """The fraction of the time since the start that was spent on measurements, without compiling."""
        return self._measuring_seconds / max(self._measure_elapsed_seconds(), 1e-9)

    def __call__(self, model: PyTree, optimizer_state: PyTree = None, batch: PyTree = None) -> None:
        """Count a step, and take a measurement if one is due.

        In your own loop, pass the model and the optimizer's state after the step, and the batch of that step. If the
        monitor is a callback of `minimize`, its only argument is the `Progress` of the run.
        """
        if isinstance(model, Progress):
            if self._is_measurement_due():
                # `minimize` counts its own steps, so `_step_count` still has its initial value.
                self._record_measurement(self._step_count + model.step, lambda _: self._make_training_from_run(model))
            return

        batches_to_measure = self._count_loop_step(batch)
        if batches_to_measure is None:
            return

        # JAX runs asynchronously. Wait for the training step, so that its time does not count as measuring time.
        if not is_torch_module(model):
            jax.block_until_ready(model)
        make_training = functools.partial(self._make_training_from_loop, model, optimizer_state, batches_to_measure)
        self._record_measurement(self._step_count, make_training)

    def _count_loop_step(self, batch: PyTree) -> list[PyTree] | None:
        """Count a step of the user's own loop. Return the last two batches if a measurement is due, or else None."""
        if self._loss is None:
            # As a callback of `minimize` a monitor needs no loss, so the constructor could not check this.
            expected = "a function of the model and a batch; only `minimize` knows its own"
            raise InputError("loss", got=None, expected=expected)
        if batch is None:
            expected = "the batch of the step: monitor(model, optimizer_state, batch)"
            raise InputError("batch", got=None, expected=expected)

        # The gradient noise is measured between this batch and the previous batch.
        self._step_count += 1
        previous_batch = self._previous_batch
        self._previous_batch = batch
        if previous_batch is None or not self._is_measurement_due():
            return None

        # Skip the short last batch of an epoch, whose gradient has more noise.
        batches = [previous_batch, batch]
        sizes = [count_batch_examples(each) for each in batches]
        has_short_batch = 2 * min(sizes) < max(sizes)
        return None if has_short_batch else batches

    def _measure_elapsed_seconds(self) -> float:
        return time.perf_counter() - self._start_time - self.compiling

    def _is_measurement_due(self) -> bool:
        """Return whether another measurement as long as the last one stays within the share."""
        return self._measuring_seconds + self._last_measurement_seconds <= self._share * self._measure_elapsed_seconds()

    def _record_measurement(self, step: int, make_training: Callable[[contextlib.ExitStack], Training | None]) -> None:
        """Take a measurement at `step`, store it, and add its duration to the monitor's total time.

        `make_training(cleanup)` builds the `Training` to measure, or returns None if the training has diverged. The
        `ExitStack` that it receives undoes its side effects after the measurement.
        """
        measurement_start = time.perf_counter()
        row: dict[str, float] = {}

        # Collective operations are forbidden here, since the other processes may not be measuring at the same time.
        with self._warning_on_failure("a measurement"), without_collectives(), contextlib.ExitStack() as cleanup:
            training = make_training(cleanup)
            if training is None:
                row["loss"] = math.inf
            else:
                self._measure_into_row(training, row)
        measurement_end = time.perf_counter()

        is_first_measurement = self.compiling == 0
        if is_first_measurement:
            self.compiling = measurement_end - measurement_start

        # The row is empty if the measurement has failed before its first result. The user was warned above.
        if row:
            self.rows.append({"step": step, "seconds": measurement_start - self._start_time, **row})
            if self._log is not None:
                with self._warning_on_failure("`log`"):
                    self._log(self.rows[-1])

        # Add the time spent to the total. For the first measurement, count only the logging after its end.
        start_of_counted_time = measurement_end if is_first_measurement else measurement_start
        self._last_measurement_seconds = time.perf_counter() - start_of_counted_time
        self._measuring_seconds += self._last_measurement_seconds

    @contextlib.contextmanager
    def _warning_on_failure(self, part: str) -> Generator[None]:
        """Turn an exception into a warning, once for each `part`. Kept vectors are freed, as memory may be short."""
        try:
            yield
        except Exception as error:
            self._eigenvector_estimates.clear()
            if part not in self._parts_warned_about:
                self._parts_warned_about.add(part)
                message = f"Monitor goes on without {part}, which fails with {summarize_error(error)}"
                with contextlib.suppress(Warning):  # where warnings are errors
                    warnings.warn(message, stacklevel=5)

    def _make_training_from_loop(
        self, model: PyTree, state: PyTree, batches: list[PyTree], cleanup_stack: contextlib.ExitStack
    ) -> Training | None:
        """Return the user's training on two batches; None if not finite. `cleanup_stack` restores side effects."""
        loss = self._loss
        if loss is not None and is_torch_module(model):
            loss = cleanup_stack.enter_context(SideEffectRestorer(model, loss)).wrap_with_recording(loss)
        try:
            return Training(loss, model, batches, self._optimizer, state, key=self._step_count)
        except InputError:
            if not is_torch_module(model) and not is_finite((model, batches)):
                return None
            raise

    def _make_training_from_run(self, run: Progress) -> Training:
        """Wrap the current state of a `minimize` run in a `Training` with two batches.

        A problem draws its own minibatches, so each "batch" here is only a random seed. If the monitor has no
        optimizer yet, it adopts the run's solver, provided that the solver's steps need only gradients.
        """
        state = run.state()
        if self._optimizer is None and isinstance(run.solver, Optimizer):
            transformation = run.solver.transformation()
            needs_only_gradients = not find_update_error(transformation, state.x)
            self._optimizer = transformation if needs_only_gradients else None
        optimizer_state = None if self._optimizer is None else state.inner

        seeds = [np.array([2 * run.step + i], np.uint32) for i in (0, 1)]
        loss = jax.tree_util.Partial(_compute_minibatch_loss, run.problem)
        return Training(loss, state.x, batches=seeds, optimizer=self._optimizer, optimizer_state=optimizer_state, key=0)

    def _measure_into_row(self, training: Training, row: dict[str, float]) -> None:
        """Measure the loss, the gradient noise and the curvature on two batches, and write the results into `row`.

        The key "edge" gets the ratio of the learning rate to the largest stable rate, the edge of stability. The cheap
        results are written first, so that they survive if a later measurement fails.
        """
        # `training` has two batches, with the indices 0 and 1. The difference of their gradients shows the noise.
        _, first_gradient = training.gradient(training.x, 0)
        loss, second_gradient = training.gradient(training.x, 1)
        if not math.isfinite(loss):
            row["loss"] = math.inf
            return
        row["loss"] = float(loss)
        row["noise"] = self._update_noise_ratio(first_gradient, second_gradient)
        del first_gradient, second_gradient  # each is as large as the model

        with self._warning_on_failure("the curvature"), training.hessian(batches=[1]) as hessian_product:
            row["curvature"] = self._track_eigenvalue("curvature", training, hessian_product, scale=1.0)

            # The largest stable rate is known only if the step is a linear function of the gradients.
            response = training.compute_response()
            if response is not None and bool(response.is_linear):
                # The sharpness is the top eigenvalue of the Hessian, preconditioned by the per-coordinate rates. The
                # steps are stable if sharpness · momentum_factor ≤ 2.
                sharpness = self._track_eigenvalue("edge", training, hessian_product, scale=response.rates**0.5)
                row["edge"] = max(sharpness, 0.0) * float(response.momentum_factor) / 2

    def _update_noise_ratio(self, first_gradient: Vector, second_gradient: Vector) -> float:
        """Return the variance of a step's gradient (noise), divided by the squared norm of its mean (signal).

        The gradients of two batches give one rough estimate of each. It is stored, and pooled with recent estimates.
        """
        estimate_signal_and_noise = _jit_if_jax_vector(_estimate_signal_and_noise, first_gradient)
        new_signal, new_noise = estimate_signal_and_noise(first_gradient, second_gradient)
        self._noise_samples.append((float(new_signal), float(new_noise)))

        total_signal = sum(signal for signal, _ in self._noise_samples)
        total_noise = sum(noise for _, noise in self._noise_samples)

        # A step that averages several batches has proportionally less noise.
        return total_noise / total_signal / self._batches_per_step if total_signal > 0 else math.inf

    def _track_eigenvalue(
        self, name: str, training: Training, product: Callable[[Vector], Vector], scale: Vector
    ) -> float:
        """Estimate the largest eigenvalue of S H S by a warm-started power method.

        `product` applies the Hessian H, and S = diag(scale). The first call makes several steps from a random vector.
        The state of the iteration is stored under `name`, so each later call needs only one step.
        """
        v = self._eigenvector_estimates.get(name)
        step_count = 1
        shift = self._spectral_shifts.get(name, 0.0)
        if v is None or len(v) != training.size:  # the size changes if layers are unfrozen
            # Start anew from a random unit vector.
            v = training.draw_random_vector(seed=0)
            v /= float(v @ v) ** 0.5
            step_count = _INITIAL_POWER_STEPS
            shift = 0.0
            self._peak_eigenvalue_magnitudes[name] = 0.0

        eigenvalue = 0.0
        for _ in range(step_count):
            power_step = _jit_if_jax_vector(_scaled_power_step, v)
            next_v, norm_before_normalizing, rayleigh_quotient = power_step(v, scale, product(scale * v), shift)
            if 0 < float(norm_before_normalizing) < math.inf:
                v = next_v
            eigenvalue = float(rayleigh_quotient)

            # Shift the spectrum upward, so that a negative eigenvalue does not dominate the iteration.
            shift = max(shift, -eigenvalue)

        # The eigenvalue may fall far below its peak, as after Adam's first steps. The old shift then dwarfs the
        # eigenvalues, and v hardly changes in a step. So delete the stored vector, which makes the recursive call start
        # anew. Only a call that continued from a stored vector has made a single step.
        has_continued_from_stored_vector = step_count == 1
        if (
            has_continued_from_stored_vector
            and _STALE_CURVATURE_FACTOR * abs(eigenvalue) < self._peak_eigenvalue_magnitudes[name]
        ):
            del self._eigenvector_estimates[name], v
            return self._track_eigenvalue(name, training, product, scale)

        self._eigenvector_estimates[name] = v
        self._spectral_shifts[name] = shift
        self._peak_eigenvalue_magnitudes[name] = max(self._peak_eigenvalue_magnitudes[name], abs(eigenvalue))
        return eigenvalue


_cached_jit = functools.cache(jax.jit)


def _jit_if_jax_vector(
    function: Callable[..., tuple[Vector, ...]], vector: Vector
) -> Callable[..., tuple[Vector, ...]]:
    """Compile a function if this vector is JAX's. For tensors it stays as it is, so that they stay on their device."""
    return function if is_tensor(vector) else _cached_jit(function)


def _estimate_signal_and_noise(first: Vector, second: Vector) -> tuple[Vector, Vector]:
    """Estimate the squared expected gradient and the variance of a gradient, from those of two batches."""
    difference = first - second
    return (first.conj() @ second).real, (difference.conj() @ difference).real / 2


def _scaled_power_step(v: Vector, scale: Vector, image: Vector, shift: float) -> tuple[Vector, Vector, Vector]:
    """From `image` = H S v, return the next unit vector, its length before normalizing, and ⟨v, S H S v⟩."""
    image = scale * image
    next_v, length = power_step(v, image, shift)
    return next_v, length, (v.conj() @ image).real


def _compute_minibatch_loss(problem: Problem, x: PyTree, seed: Array) -> Array:
    """Return the loss of the minibatch that a seed draws, or the whole loss of a problem without minibatches."""
    return problem.minibatch(x, jax.random.key(seed[0]))[0] if problem.random else problem.value(x)
