"""`Monitor` watches a training for a small fraction of its time: noise, curvature, and the rate against the edge."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core import trees
from ..core.errors import InputError, check_count, check_fraction, check_positive
from ..core.models import is_torch_module
from ..core.optimizer import Optimizer
from ..core.problem import Problem
from ..core.progress import Progress
from .batches import rows_of
from .optimizer_response import Response
from .steps import failure
from .training import Training

__all__ = ["Monitor"]

_WINDOW = 10  # measurements over which the noise is averaged
_FIRST = 10  # steps of the power method at the first measurement
_RESPONSE = 20  # measurements between two looks at the optimizer


class Monitor:
    """Watch a training: one line in anybody's loop.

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
    - `steps`: how many steps were made before, for a training that resumes after a restart.

    A row has `step`, `seconds`, the `loss` of a batch, `noise` (of its gradient, relative to its mean, both squared),
    `curvature` (the largest eigenvalue of the Hessian) and `edge` (the learning rate over the largest stable one). The
    last two follow the training by one step of the power method a measurement; `noise` is a mean over ten. The
    power method finds the eigenvalue of the largest size: near a saddle both may be negative. The optimizer's rates are
    read at every twentieth measurement, so that `edge` lags behind a schedule. Where model, batch or loss are no longer
    finite, a row has only `step`, `seconds` and an infinite `loss`, and the training continues.

    **Raises:** `InputError` as `diagnose` does, at the first measurement, and for a call without a batch.
    """

    def __init__(
        self,
        loss: Callable[..., Any] | None = None,
        optimizer: Any = None,
        *,
        share: float = 0.01,
        log: Callable[[dict[str, float]], Any] | None = None,
        steps: int = 0,
    ):
        check_positive("share", share)
        check_fraction("share", share)
        check_count("steps", steps, 0)
        for name, function in (("loss", loss), ("log", log)):
            if not callable(function) and function is not None:
                raise InputError(name, repr(function), "a function")
        update = optimizer.transformation() if isinstance(optimizer, Optimizer) else optimizer  # each one compiles anew
        self._loss, self._optimizer, self._share, self._log = loss, update, float(share), log
        self._began, self._spent, self._last, self.compiling = time.perf_counter(), 0.0, 0.0, 0.0
        self._steps, self._before = int(steps), None
        self._scatter: deque[tuple[float, ...]] = deque(maxlen=_WINDOW)
        self._response: Response | None = None
        self._size = 0
        self._directions: dict[str, Any] = {}
        self._shifts: dict[str, float] = {}
        self.rows: list[dict[str, float]] = []

    @property
    def overhead(self) -> float:
        """The fraction of the time since the start that was spent on measurements, without compiling."""
        return self._spent / max(time.perf_counter() - self._began - self.compiling, 1e-9)

    def __call__(self, model: PyTree, optimizer_state: Any = None, batch: Any = None) -> None:
        """Tell of a step: the model and the optimizer's state after it, and its batch. Or the `Progress` of a run."""
        if isinstance(model, Progress):
            if self._is_due():
                self._record(self._steps + model.step, lambda: self._of_run(model))
            return
        if self._loss is None:
            raise InputError("loss", None, "a function of the model and a batch; only `minimize` knows its own")
        if batch is None:
            raise InputError("batch", None, "the batch of the step: monitor(model, optimizer_state, batch)")
        self._steps += 1
        before, self._before = self._before, batch
        if before is None or not self._is_due():
            return
        if 2 * min(rows := (rows_of(before), rows_of(batch))) < max(rows):  # the rest of an epoch has more noise
            return
        if not is_torch_module(model):
            jax.block_until_ready(model)  # what the training has not finished yet is its own time
        self._record(self._steps, lambda: self._of_step(model, optimizer_state, [before, batch]))

    def _is_due(self) -> bool:
        """Whether another measurement as long as the last one stays within the share."""
        return self._spent + self._last <= self._share * (time.perf_counter() - self._began - self.compiling)

    def _record(self, step: int, training: Callable[[], Training | None]) -> None:
        """Measure, and keep account of the time. `training` gives None for one that is not finite."""
        began = time.perf_counter()
        row = {"loss": math.inf} if (now := training()) is None else self._measure(now)
        measured = time.perf_counter()
        if not self.rows:
            self.compiling = measured - began
        self.rows.append({"step": step, "seconds": began - self._began, **row})
        if self._log is not None:
            self._log(self.rows[-1])
        self._last = time.perf_counter() - (began if len(self.rows) > 1 else measured)
        self._spent += self._last

    def _of_step(self, model: PyTree, state: Any, batches: list[Any]) -> Training | None:
        """What a loop of the user's does now; None if it has ceased to be finite."""
        try:
            return Training(self._loss, model, batches, self._optimizer, state, self._steps)
        except InputError:
            if self.rows and not is_torch_module(model) and not _is_finite((model, batches)):
                return None
            raise

    def _of_run(self, run: Progress) -> Training:
        """What `minimize` does now, with two of its minibatches if it draws any."""
        state, solver = run.state(), run.solver
        if self._optimizer is None and isinstance(solver, Optimizer):
            update = solver.transformation()
            self._optimizer = None if failure(update, state.x) else update
        inner = None if self._optimizer is None else state.inner
        seeds = [np.array([2 * run.step + i], np.uint32) for i in (0, 1)]
        return Training(jax.tree_util.Partial(_sampled, run.problem), state.x, seeds, self._optimizer, inner, 0)

    def _measure(self, training: Training) -> dict[str, float]:
        (_, first), (loss, second) = (training.gradient(training.x, i) for i in (0, 1))
        if not math.isfinite(loss):
            return {"loss": math.inf}
        self._scatter.append(tuple(map(float, _scatter(first, second))))
        del first, second
        signal, noise = map(sum, zip(*self._scatter, strict=True))
        row = {"loss": float(loss), "noise": noise / signal if signal > 0 else math.inf}
        if len(self.rows) % _RESPONSE == 0 or self._size != training.size:  # layers may be unfrozen on the way
            self._size = training.size
            self._response = training.response()
        with training.hessian([1]) as product:
            row["curvature"] = self._power("curvature", training, product, jnp.ones(()))
            if (response := self._response) is not None and bool(response.is_linear):
                sharpness = self._power("edge", training, product, jnp.sqrt(response.rates))
                row["edge"] = max(sharpness, 0.0) * float(response.alternating) / 2
        return row

    def _power(self, name: str, training: Training, product: Callable[[Any], Any], scale: Any) -> float:
        """One step of the power method, and some at first, for the Hessian between two diagonal matrices.

        Where a negative eigenvalue is the largest in magnitude, the spectrum is shifted upward from then on.
        """
        v, steps, shift, value = self._directions.get(name), 1, self._shifts.get(name, 0.0), 0.0
        if v is None or v.size != training.size:
            v, steps = np.random.default_rng(0).standard_normal(training.size, np.float32), _FIRST
            v = jnp.asarray(v / np.linalg.norm(v), jax.dtypes.canonicalize_dtype(training.dtype))
        for _ in range(steps):
            v, quotient = _turned(v, scale, product(scale * v), shift)
            shift = max(shift, -(value := float(quotient)))
        self._directions[name], self._shifts[name] = v, shift
        return value


@jax.jit
def _scatter(first: Array, second: Array) -> tuple[Array, Array]:
    """Estimates of the squared gradient and of the noise, from the gradients of two batches."""
    return jnp.vdot(first, second), jnp.sum((first - second) ** 2) / 2


@jax.jit
def _turned(v: Array, scale: Array, image: Array, shift: Any) -> tuple[Array, Array]:
    """The next vector, and the present one's Rayleigh quotient."""
    image = scale * image
    size = jnp.linalg.norm(shifted := image + shift * v)
    turns = (size > 0) & jnp.isfinite(size)
    return jnp.where(turns, shifted / jnp.where(turns, size, 1), v), jnp.vdot(v, image)


def _is_finite(tree: PyTree) -> bool:
    return all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(tree) if trees.is_floating(leaf))


def _sampled(problem: Problem, x: PyTree, seed: Array) -> Array:
    """The loss of a minibatch, or of everything where the problem has none."""
    return problem.minibatch(x, jax.random.key(seed[0]))[0] if problem.random else problem.value(x)
