"""NIW-Meta: Bayesian meta-learning of a prior, for few-shot predictions with uncertainty on a new task.

The parameters θ of each task are drawn from one Gaussian, whose mean and covariance have a normal-inverse-Wishart
distribution. A task's loss ℓ is replaced once by a quadratic with the center m̄ and the curvature Ā, from a few steps
of SGLD. Then its posterior q = N(m, V) is known in closed form, as a function of the prior N(m₀, S) with a diagonal S:

    V = (Ā + S⁻¹)⁻¹,   m = V (Ā m̄ + S⁻¹ m₀)

The prior takes a gradient step on E_q ℓ(θ) + KL(q ‖ N(m₀, S)), with m̄ and Ā held constant, and the task is forgotten.
No derivative passes the inner steps, so the memory does not grow with their number, as that of MAML does.

| paper                      | here                                      |
|----------------------------|-------------------------------------------|
| −log p(D given θ)          | the sum of `loss` over a task's rows      |
| m₀, and √S with S = V₀/n₀  | `x` and `spread` of the `LearntPrior`     |
| the one-time local step    | `curvature=langevin(…)`                   |
| the posterior of a test    | `LearntPrior.adapt`                       |

Source: M. Kim and T. Hospedales, *A Hierarchical Bayesian Model for Deep Few-Shot Meta Learning*, ICLR 2024 (arXiv
2306.09702). The closed forms were derived again; the paper's figures on images are not checked here.

Guarantee: for linear tasks with Gaussian noise, exact curvature and the full form, the objective is minus the
log-likelihood of a mixed model. Its stationary points have m₀ = mean of m and S = mean of V + (m − m₀)². For training a
network there is none.

Departures: at a fixed S, the paper's l₀ and n₀ add only a term that falls as they grow. They are at their optimum,
infinity, and a new task gets the prior N(m₀, S) of the training. The paper gives it the mode V₀/(n₀ + d + 2), which
collapses for many parameters. Exact curvature, the full form of V, and iterating the two equations of the guarantee
(EM) are additions. So is a step of EM that moves all tasks together (`common_shift`).

Use it for many related tasks with a few rows each. The diagonal form ignores that a task's parameters can stand in for
each other, and then overstates the standard deviation between tasks. SGLD understates it, by any factor, where its few
steps do not reach a task's own parameters. So for few parameters, and for convex losses of up to 500, the default is
exact curvature in the full form.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PRNGKeyArray, PyTree

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.arrays import inputs, trees
from ..core.arrays.memory import limit_batch_size
from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.errors import (
    InputError,
    RunError,
    call_or_raise_input_error,
    check_choice,
    check_count,
    check_flag,
    check_positive,
    is_traced,
    warn_user,
)
from ..core.models.entry import bridge_for, from_jax, takes_modules, to_jax
from ..core.models.stand_in import Bridged
from ..core.objectives._narrowed_integers import IntegerCheck
from ..core.results._unchanged import check_unchanged
from ..core.results.result import Quality, Result
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._job import accepts_run_options, current_stop_reason
from ..core.running.options import LoopOptions, check_options
from ..core.running.setup import as_random_key
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._paper import check_paper
from ..parts.adam import decaying_adam
from ..parts.column_causes import causes_in
from .episodes import (
    EM,
    Episodes,
    Evidence,
    build_diagonal_prior,
    choose_initial_prior_std,
    estimate_negative_elbo,
    make_total_task_loss,
)
from .expected_loss import ExpectedLoss, Traced, describe_last_quarter, minimize_expected_loss
from .local_posterior import Gaussian, Langevin, Quadratic, fit_laplace_quadratic, langevin
from .tasks import as_task, count_rows, stack_and_pad_tasks, trace_task_sampler

__all__ = ["LearntPrior", "TaskPosterior", "niw_meta"]

_MAX_DENSE_PARAMETERS = 2000  # where each task has a matrix of this size

# The curvature is exact by default up to so many parameters: for any loss, and for a convex one.
_MAX_EXACT_PARAMETERS = 30
_MAX_EXACT_CONVEX_PARAMETERS = 500
_CONVEXITY_TOLERANCE = 1e-4  # a negative eigenvalue below this fraction of the largest is more than rounding

# The Hessian of so many tasks is searched for two parameters with at least this correlation.
_NUM_POOLED_TASKS = 32
_MAX_CORRELATION = 0.95

_MIN_GAIN = 0.01  # nats for a task, which makes its data only 1% more probable
_MIN_JUDGED_TASKS = 8  # of fewer, a held-out quarter is a single task
_CLEAR_LOSS = 3.0  # nats for a task, which makes its data 20 times less probable
_MAX_EM_CHANGE = 1e-2  # a prior that changes by less in a step of EM, in units of its spread, is usable
_MAX_MODE_ERROR = 1e-2  # in nats; a point that Newton's method could still improve by more is no mode
_MAX_LISTED_PARAMETERS = 12  # so that a printed result stays short
_DEFAULT_SPREAD = 0.1
_ADAPTATION_RECORDS = 20  # enough to see whether a fit is still moving

RowLosses = Callable[[PyTree, PyTree], Array]

# ---- a new task ------------------------------------------------------------------------------------


class _Adaptation(eqx.Module):
    """The objective of one task, as a function of its posterior in the units of the prior: all zeros are the prior."""

    losses: Traced
    task: PyTree
    prior: Gaussian

    def posterior(self, x: dict[str, Array]) -> Gaussian:
        """Build the posterior. `x["root"]` has logarithms on its diagonal, so that the covariance stays positive."""
        prior_mean, prior_spread = self.prior
        mean = prior_mean + prior_spread * x["mean"]
        if x["root"].ndim == 1:
            return Gaussian(mean, prior_spread * jnp.exp(x["root"]))
        unit_triangle = jnp.tril(x["root"], -1) + jnp.eye(len(prior_spread), dtype=prior_spread.dtype)
        return Gaussian(mean, prior_spread[:, None] * unit_triangle * jnp.exp(jnp.diag(x["root"])))

    def __call__(self, x: dict[str, Array], key: Array) -> Float[Array, ""]:
        return estimate_negative_elbo(make_total_task_loss(self.losses, self.task), self.posterior(x), self.prior, key)

    @eqx.filter_jit
    def laplace_posterior(self, is_full: bool) -> tuple[Gaussian, Array]:
        """Return Laplace's approximation of the posterior, and whether a mode was found."""
        loss = make_total_task_loss(self.losses, self.task)
        quadratic = fit_laplace_quadratic(loss, self.prior, is_full)
        has_found_mode = (quadratic.remaining_gain < _MAX_MODE_ERROR) & jnp.isfinite(loss(quadratic.center))
        return quadratic.posterior(self.prior), has_found_mode


def _make_decaying_adam(steps: int) -> optax.GradientTransformation:
    """Build Adam with a decaying step size, in units of the prior, and a short memory for a short run."""
    return decaying_adam(0.1, steps, 1, b2=0.9)


@dataclasses.dataclass(frozen=True, repr=False)
class _Belief(Result):
    """A Gaussian over the user's parameters."""

    gaussian: Gaussian
    run: Solution | None
    _unflatten: Callable[[Array], PyTree]

    def _to_file(self) -> dict[str, PyTree]:
        """Store the mean in the form of `x0`, and the user's loss, in place of the functions that are made of them."""
        state = vars(self) | {"_unflatten": self.x}
        if "_trace" in state:
            loss = state.pop("_trace").args[0]
            state["loss"] = loss.function if isinstance(loss, Bridged) else loss
        return state

    def _from_file(self) -> _Belief:
        state = vars(self)
        model = to_jax(state["_unflatten"])
        x, rebuild = inputs.split_parameters(model)
        state["_unflatten"] = functools.partial(_unflatten_model, x, rebuild)
        if "loss" in state:
            state["_trace"] = functools.partial(_trace_losses, bridge_for(model, state.pop("loss"), "loss"), x, rebuild)
        return self

    @property
    def x(self) -> PyTree:
        """The mean, in the form of `x0`."""
        return from_jax(self._unflatten(self.gaussian.mean))

    @property
    def spread(self) -> PyTree:
        """The standard deviation of each parameter, in the form of `x0`."""
        return from_jax(self._unflatten(jnp.sqrt(self.gaussian.variance)))

    @property
    def status(self) -> Status:
        """How the training ended."""
        return Status(Ending.CONVERGED, 0, NO_STOPPING_RULE, solver="Newton") if self.run is None else self.run.status

    @property
    def warnings(self) -> tuple[str, ...]:
        """Signs that the training has not come to rest."""
        run = self.run
        if run is None or not _is_concrete_scalar(run.status.code) or is_traced(run.status) or run.status.converged:
            return ()
        if run.status.ending is Ending.DIVERGED:
            return (run.status.advice,)
        if "change" in run.measures and not run.measures["change"] < _MAX_EM_CHANGE:
            return (f"EM still changes the prior by {float(run.measures['change']):.2g} of its spread in a step",)
        return tuple(describe_last_quarter(run)[1:])  # the line that says that the parameters were still moving, if any

    @property
    def success(self) -> Any:  # a bool, but an array inside `jit` or `vmap`
        return (self.status.code != Ending.DIVERGED) & (not self.warnings)

    @property
    def quality(self) -> Quality | None:
        """The objective of a task, compared with that at the start. It is None without a training run."""
        run = self.run
        if run is None or not _is_concrete_scalar(run.value) or "value" not in run.history:
            return None
        return Quality("objective of a task", float(run.value), float(run.history["value"][0]), "the initial point")

    def __str__(self) -> str:
        return self.summary(repr(self))

    def predict(
        self, fn: Callable[[PyTree], Array], samples: int = 1000, key: PRNGKeyArray | int = 0
    ) -> tuple[Array, Array]:
        """Estimate the mean and the standard deviation of the array `fn(x)`, over draws of the parameters.

        The noise of a new observation is not in it. **Raises:** `InputError` for fewer than two samples.
        """
        check_count("samples", samples, 2)
        keys = jax.random.split(as_random_key(key, "predict"), int(samples))
        fn = bridge_for(self._unflatten(self.gaussian.mean), fn, "fn")

        def evaluate_draw(key: Array) -> Array:
            return fn(self._unflatten(self.gaussian.draw(key)))

        values = call_or_raise_input_error("fn", "a function", lambda: jax.vmap(evaluate_draw)(keys))
        return values.mean(axis=0), values.std(axis=0, ddof=1)

    def __repr__(self) -> str:
        """Describe the training, and list each parameter's mean and spread unless there are many."""
        lines = []

        if self.run is not None:
            lines.append(f"{self.run.status}; objective of a task {float(self.run.value):.6g}")
            lines += describe_last_quarter(self.run)

        means = np.asarray(self.gaussian.mean)
        spreads = np.sqrt(self.gaussian.variance)
        if len(means) > _MAX_LISTED_PARAMETERS:
            lines.append(f"{len(means)} parameters, with a median spread of {np.median(spreads):.3g}")
        else:
            parameter_arrays, _ = inputs.split_parameters(self._unflatten(self.gaussian.mean))
            for name, mean, spread in zip(trees.coordinate_names(parameter_arrays), means, spreads, strict=True):
                lines.append(f"{name}: {mean:.5g}, spread {spread:.4g}")
        return "\n".join(lines)


def _is_concrete_scalar(value: PyTree) -> bool:
    """Say whether a value is one known number, which it is not inside `jit` or after `vmap`."""
    return not is_traced(value) and np.ndim(value) == 0


class TaskPosterior(_Belief):
    """What is known of the parameters of one task: `x`, `spread` and `predict`.

    `gaussian` has the mean as one vector, and a root of the covariance. `run` is the `Solution` of the variational fit,
    or None for exact curvature.
    """


@dataclasses.dataclass(frozen=True, repr=False)
class LearntPrior(_Belief):
    """What `niw_meta` found: `x` is the typical task, and `spread` says how much tasks differ.

    `predict` is for a task without any rows, and `adapt` for one with some. `run` is the `Solution` of the training.

    After gradient steps, `success` needs a better objective than at the start. For a sampler it is measured on new
    tasks. If a list of 8 tasks or more may have been memorized, a second run holds out a quarter of them. After
    EM, `success` means that the likelihood of the given tasks has settled, as for a mixed model.
    """

    _trace: Callable[[PyTree], Traced]  # traces the user's loss for the shapes of a task
    _is_exact: bool
    _has_full_covariance: bool
    _column_warnings: tuple[str, ...] = ()
    _probe: tuple[Array, PyTree, Array] | None = None  # the mean at the end of the training, a task, and its losses
    _shortfalls: tuple[str, ...] = ()

    def _algorithm_ids(self) -> tuple[str, ...]:
        if self.status.solver == EM().name:
            return ("laplace-em",)
        return ("niw-meta-laplace",) if self._is_exact else ("niw-meta",)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Signs that the training has not come to rest or not learned, and what in the tasks' columns may spoil it."""
        return (*super().warnings, *self._shortfalls, *self._column_warnings)

    def __repr__(self) -> str:
        if self._is_exact:
            return super().__repr__()
        caveat = "the spread is too small if tasks differ by more than SGLD's steps reach: test it on new tasks"
        return f"{super().__repr__()}\n{caveat}"

    def adapt(self, task: PyTree, *, steps: int = 200, key: PRNGKeyArray | int = 0) -> TaskPosterior:
        """Compute the posterior of a new task with any number of rows. It can be used inside `jit` and `vmap`.

        If the prior was learned with exact curvature (Hessians), the posterior is Laplace's approximation. Otherwise a
        Gaussian is fitted by variational inference, with `steps` steps of Adam that start from the prior.

        Adam's step sizes fall, and add up to about `steps / 20`. So the mean can move by about that many standard
        deviations of the prior. If the fit had not settled by the end, the printed result says so. A fit that diverges
        gives a warning.

        **Raises:** `InputError` for rows that are not finite or do not fit the loss; outside `jit` and `vmap`,
        `RunError` if Newton's method finds no mode.
        """
        check_count("steps", steps, 1)
        task = as_task("task", task)
        key = as_random_key(key, "adapt")
        prior = self.gaussian
        if self._probe is not None:
            known_mean, known_task, known_losses = self._probe
            check_unchanged("loss", lambda: self._trace(known_task)(known_mean, known_task), known_losses)
        traced_losses = self._trace(task)  # the user's loss, traced for the shapes of this task
        objective = _Adaptation(traced_losses, task, prior)

        if self._is_exact:
            posterior, has_found_mode = objective.laplace_posterior(self._has_full_covariance)
            if not is_traced(has_found_mode) and not has_found_mode:
                raise RunError("no mode of the posterior was found: exact curvature needs a finite and smooth loss")
            return TaskPosterior(posterior, run=None, _unflatten=self._unflatten)

        # The variables are the mean and a Cholesky factor of the covariance, in coordinates in which the prior is
        # N(0, I). The diagonal of the factor is stored as logarithms, so zeros stand for the prior itself.
        zero = jnp.zeros_like(prior.mean)
        start = {"mean": zero, "root": jnp.diag(zero) if self._has_full_covariance else zero}
        solver = optimizer(_make_decaying_adam, steps=steps)
        record_interval = max(steps // _ADAPTATION_RECORDS, 1)

        # The problem uses the key and the start only for its records: the loss with fixed noise, and the distance
        # moved.
        problem = ExpectedLoss(objective, key=key, start=start)

        # The optimizer uses them for its random steps and its initial point.
        run = minimize_expected_loss(problem, start, solver, steps, key, every=record_interval)
        return TaskPosterior(objective.posterior(run.x), run=run, _unflatten=self._unflatten)


# ---- the call --------------------------------------------------------------------------------------


@takes_modules("x0", functions=["loss"])
@accepts_run_options
def niw_meta(
    loss: RowLosses,
    x0: PyTree,
    tasks: Sequence[PyTree] | Callable[[Array], PyTree],
    *,
    curvature: Langevin | str | None = None,
    form: str | None = None,
    spread: float = _DEFAULT_SPREAD,
    batch_size: int = 16,
    solver: Solver | None = None,
    steps: int = 1500,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
    **options: Unpack[LoopOptions],
) -> LearntPrior:
    """Learn a Gaussian prior over the parameters of a model from many tasks.

    **Arguments:**
    - `loss`: `loss(x, task) -> losses` of shape `(rows,)`, each a negative log-likelihood, such as (y − f)² / (2σ²).
      Its scale matters: it says how much a row counts against the prior.
    - `x0`: the first mean; any pytree of floating arrays, or a model of Equinox, Flax NNX or PyTorch.
    - `tasks`: a list with a pytree of arrays for each task, such as `(X, y)`, of any lengths. Or a function that
      samples a task from a key of `jax.random`.
    - `curvature`: `"sgld"`, or `langevin(…)` with other settings than those for small networks; or `"exact"` for the
      Hessian of a smooth loss, which is Laplace's approximation unless the loss is quadratic. By default it is exact
      for up to 30 parameters, and up to 500 if the loss is convex.
    - `form`: of a task's covariance, `"diagonal"` or `"full"`. By default it is full for exact curvature only.
    - `spread`, `batch_size`: for gradient steps, the first standard deviation of the prior and the tasks of a step.
    - `solver`: by default `optimizer(optax.adam, learning_rate=1e-3)`. For exact curvature and a list of tasks the
      default is EM on all tasks. It works at any scale, and has converged when a step changes the prior by less than
      10⁻⁴ of its standard deviation. A standard deviation whose best value is 0 shrinks until the step limit, which
      gives a warning.
    - `steps`: the step limit; `key`: of `jax.random`, or a seed.
    - `paper`: whether to use SGLD, diagonal covariances and gradient steps for a model of any size.
    - `options`: `stop`, `record`, `every`, `callback`, `checkpoint`, `progress`, `seconds`, as for `minimize`.

    The prior takes the parameters as independent. So center features such as calendar years: with exact curvature, a
    warning says when that is needed.

    **Returns:** a `LearntPrior`; print it. A run that diverges warns, and holds the last finite prior.

    **Raises:** `InputError` before the training is compiled: for fewer than two tasks, for a task that is empty, not
    finite or unlike the first, for a loss that is not one number a row, and for matrices of over 2,000 parameters.

    **Example:** Each of 50 tasks has its own mean, drawn from N(3, 2²). The learned prior is near that distribution.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> tasks = [rng.normal(mean, 1, size=5) for mean in rng.normal(3, 2, size=50)]
    >>> prior = fl.inference.niw_meta(lambda mean, y: (y - mean) ** 2 / 2, 0.0, tasks)
    >>> print(f"{prior.x:.1f} ± {prior.spread:.1f}")
    3.2 ± 1.8
    ```
    """
    check_flag("paper", paper)
    if paper and curvature is None:
        curvature = "sgld"
    key = as_random_key(key, "niw_meta")
    x, rebuild = inputs.split_parameters(x0)
    mean = trees.flatten(x)
    trace = functools.partial(_trace_losses, loss, x, rebuild)
    if callable(tasks):
        task_source, lengths, example_task = trace_task_sampler(tasks, key)
    else:
        task_source, lengths, example_task = stack_and_pad_tasks(tasks)
        all_rows = jax.tree.map(lambda stack: stack.reshape(-1, *stack.shape[2:]), task_source)
        IntegerCheck("loss", trees.describe_array(loss), lambda x, rows: loss(rebuild(x), rows), x)(all_rows)

    fit_quadratic = _choose_quadratic_fitter(curvature, trace, example_task, mean)
    is_exact = fit_quadratic is fit_laplace_quadratic
    if form is not None:
        check_choice("form", form, ("diagonal", "full"))
    is_full = is_exact if form is None else form == "full"
    check_paper(paper, "NIW-Meta estimates a diagonal curvature by SGLD", curvature=is_exact, form=is_full)
    check_positive("spread", spread)
    check_count("batch_size", batch_size, 1)
    check_count("steps", steps, 0)
    check_options(options)
    if (is_exact or is_full) and mean.size > _MAX_DENSE_PARAMETERS:
        expected = f"at most {_MAX_DENSE_PARAMETERS} for exact curvature or the full form"
        raise InputError("x0", got=f"{mean.size} parameters", expected=expected)

    # EM works on all tasks of a list at once. Otherwise take stochastic gradient steps on batches of tasks.
    episodes = Episodes(
        losses=trace(example_task),
        tasks=task_source,
        lengths=lengths,
        fit_quadratic=fit_quadratic,
        has_full_hessians=is_full,
        batch_size=int(batch_size) if lengths is None else limit_batch_size(batch_size, len(lengths)),
    )
    if is_exact and solver is None and lengths is not None:
        warn_of_ignored_options(
            "with exact curvature and the default solver", spread=differs_from_default(spread, _DEFAULT_SPREAD)
        )
        start = {"mean": mean, "log_spread": jnp.log(choose_initial_prior_std(episodes, mean))}
        problem = Evidence(episodes)
        solver = EM()
    else:
        start = {"mean": mean, "log_spread": jnp.log(jnp.full_like(mean, spread))}
        record_key = jax.random.fold_in(key, 2**31 - 1)  # no step has this number
        problem = ExpectedLoss(episodes, record_key, start)
        if solver is None:
            solver = optimizer(optax.adam, learning_rate=1e-3)

    read_start = functools.partial(stored_point_like, template=start)
    if isinstance(problem, Evidence):
        start = restart_if_changed("EM for a prior", options.get("checkpoint"), read_start) or start
    elif episodes.batch_size < batch_size:
        start = restart_if_changed("oversized batches", options.get("checkpoint"), read_start) or start

    run = minimize_expected_loss(problem, start, solver, steps, key, **options)
    if isinstance(solver, EM) and steps > 0:
        _warn_if_em_unconverged(run)

    unflatten = functools.partial(_unflatten_model, x, rebuild)
    prior = LearntPrior(
        build_diagonal_prior(run.x), run, unflatten, _trace=trace, _is_exact=is_exact, _has_full_covariance=is_full
    )
    if is_traced((run.status, task_source)):
        return prior
    quality = None if isinstance(solver, EM) else prior.quality  # EM may start at its answer, and has its own test
    if quality is not None and quality.value > quality.baseline - _MIN_GAIN:
        shortfall = "the objective is no better than at the start: raise `steps`, or change the solver's step size"
        prior = dataclasses.replace(prior, _shortfalls=(shortfall,))
    elif isinstance(problem, ExpectedLoss) and prior.success and lengths is not None and steps > 0:
        prior = dataclasses.replace(prior, _shortfalls=_test_on_held_out_tasks(problem, solver, run, key, options))

    known_task = jax.tree.map(np.array, as_task("tasks", tasks(key)) if callable(tasks) else example_task)
    known_mean = prior.gaussian.mean
    prior = dataclasses.replace(prior, _probe=(known_mean, known_task, episodes.losses(known_mean, known_task)))
    if callable(tasks):
        return prior
    warnings = _warn_of_task_columns(tasks, trace, prior, trees.real_dtype(x), is_exact=is_exact)
    return dataclasses.replace(prior, _column_warnings=warnings)


def _test_on_held_out_tasks(
    problem: ExpectedLoss, solver: Solver, run: Solution, key: Array, options: LoopOptions
) -> tuple[str, ...]:
    """Return a warning if such a run does not help on held-out tasks, or its mean is clearly worse there than `x0`."""
    episodes = problem.estimate
    assert isinstance(episodes, Episodes)
    remaining_seconds = (options.get("seconds") or np.inf) - (run.seconds or 0)
    if episodes.num_tasks < _MIN_JUDGED_TASKS or current_stop_reason() or remaining_seconds <= 0:
        return ()

    # The user's callback and checkpoints must see only the prior that is returned.
    test_options: dict[str, Any] = {**options, "callback": None, "checkpoint": None, "seconds": remaining_seconds}

    def train(indices: np.ndarray, start: PyTree, steps: int) -> Solution:
        repeated = np.resize(indices, episodes.num_tasks)  # With as many tasks as before, nothing compiles again.
        tasks, lengths = jax.tree.map(lambda stacked: stacked[repeated], (episodes.tasks, episodes.lengths))
        subset = dataclasses.replace(problem, estimate=dataclasses.replace(episodes, tasks=tasks, lengths=lengths))
        return minimize_expected_loss(subset, start, solver, steps, key, warns=False, **test_options)

    def evaluate(indices: np.ndarray, prior: PyTree) -> float:
        return float(train(indices, prior, steps=0).value)

    # A second training doubles the time. It is needless if the mean gains more than chance, a nat for each parameter.
    initial_mean = problem.start["mean"]
    gain = evaluate(np.arange(episodes.num_tasks), run.x | {"mean": initial_mean}) - float(run.value)
    if episodes.num_tasks * gain > initial_mean.size:
        return ()

    held_out, others = np.split(np.random.default_rng(0).permutation(episodes.num_tasks), [episodes.num_tasks // 4])
    second = train(others, problem.start, int(run.steps))
    if second.status.ending in (Ending.INTERRUPTED, Ending.BUDGET):
        return ()
    value = evaluate(held_out, second.x)
    at_start = evaluate(held_out, problem.start)
    at_initial_mean = evaluate(held_out, second.x | {"mean": initial_mean})
    if value <= min(at_start - _MIN_GAIN, at_initial_mean + _CLEAR_LOSS):
        return ()
    baseline = min(at_start, at_initial_mean)
    return (
        f"on held-out tasks such a prior has the objective {value:.4g}, and one centered at `x0` has {baseline:.4g}: "
        "use more tasks or a smaller model",
    )


def _warn_if_em_unconverged(run: Solution) -> None:
    """Warn if a run of EM has stalled or has reached its step limit."""
    if run.status.ending in (Ending.STEP_LIMIT, Ending.STALLED):
        change = float(run.measures["change"])
        warn_user(
            f"EM still changes by {change:.2g}: raise `steps`, unless a spread tends to 0 or the loss is not smooth"
        )


def _choose_quadratic_fitter(
    curvature: Langevin | str | None, trace_task_losses: Callable[[PyTree], Traced], example_task: PyTree, mean: Array
) -> Callable[..., Quadratic]:
    """Return the method that fits a quadratic to a task's loss. It is exact by default for small models."""
    if isinstance(curvature, Langevin):
        return curvature
    if curvature is not None:
        check_choice("curvature", curvature, ("sgld", "exact"))
        return fit_laplace_quadratic if curvature == "exact" else langevin()

    if mean.size <= _MAX_EXACT_PARAMETERS:
        return fit_laplace_quadratic
    if mean.size <= _MAX_EXACT_CONVEX_PARAMETERS and _is_convex(trace_task_losses(example_task), example_task, mean):
        return fit_laplace_quadratic
    return langevin()


def _warn_of_task_columns(
    tasks: Sequence[PyTree],
    trace_task_losses: Callable[[PyTree], Traced],
    prior: LearntPrior,
    dtype: np.dtype,
    *,
    is_exact: bool,
) -> tuple[str, ...]:
    """Warn of properties of the tasks' columns that may spoil the learned prior, and return the warnings."""
    causes = causes_in(tasks, lambda tasks: [as_task("tasks", task) for task in tasks], dtype)
    warnings = list(causes.not_cured_by_rescaling)
    if not prior.success:
        warnings += [f"{cause}: standardize the columns" for cause in causes.cured_by_rescaling]
    if is_exact:
        warnings += _describe_collinearity(trace_task_losses, tasks, prior.gaussian.mean)
    for message in warnings:
        warn_user(f"tasks: {message}")
    return tuple(warnings)


def _describe_collinearity(
    trace_task_losses: Callable[[PyTree], Traced], tasks: Sequence[PyTree], mean: Array
) -> list[str]:
    """Detect two parameters with nearly the same effect on the loss, which an independent prior cannot model.

    The rows of the first few tasks are pooled. The test normalizes the Hessian of their loss, at the parameters `mean`,
    to a correlation matrix. `trace_task_losses(task)` returns the user's loss, traced for the shapes of the task.

    Return a list with a warning, or an empty list.
    """
    if len(mean) < 2:
        return []

    first_tasks = [as_task("tasks", task) for task in tasks[:_NUM_POOLED_TASKS]]
    pooled_task = jax.tree.map(lambda *columns: np.concatenate(columns), *first_tasks)
    hessian = _hessian(trace_task_losses(pooled_task), pooled_task, mean)

    # Each pair appears once, above the diagonal. A parameter without curvature gets the correlation 0.
    with np.errstate(all="ignore"):
        scales = np.sqrt(np.diag(hessian))
        upper_triangle = np.triu(hessian / np.outer(scales, scales), k=1)
        correlations = np.nan_to_num(np.abs(upper_triangle), posinf=0)
    if correlations.max() < _MAX_CORRELATION:
        return []

    i, j = np.unravel_index(np.argmax(correlations), correlations.shape)
    return [
        f"parameters {i} and {j} have nearly the same effect, as slope and intercept have for a feature far from its "
        "origin; the prior takes them as independent, so its standard deviations can be far off: center the features"
    ]


def _hessian(losses: Traced, task: PyTree, theta: Array) -> np.ndarray:
    return np.asarray(jax.jit(jax.hessian(make_total_task_loss(losses, task)))(theta), float)


def _is_convex(losses: Traced, task: PyTree, mean: Array) -> bool:
    """Say whether a task's loss curves upward near the start, as generalized linear models do and networks do not."""
    if is_traced((task, mean)):
        return False
    nearby_point = mean + 0.1 * jax.random.normal(jax.random.key(0), mean.shape, mean.dtype)
    hessian = _hessian(losses, task, nearby_point)
    if not np.isfinite(hessian).all():
        return False
    eigenvalues = np.linalg.eigvalsh(hessian)
    return bool(eigenvalues[-1] > 0 and eigenvalues[0] >= -_CONVEXITY_TOLERANCE * eigenvalues[-1])


def _unflatten_model(template: PyTree, rebuild: Callable[[PyTree], PyTree], theta: Array) -> PyTree:
    return rebuild(trees.unflatten(theta, template))


def _trace_losses(loss: RowLosses, like: PyTree, rebuild: Callable[[PyTree], PyTree], task: PyTree) -> Traced:
    """Trace the user's loss as a function of one flat vector of parameters, for tasks of this shape."""

    def flat_losses(theta: Array, task: PyTree) -> Array:
        losses = loss(_unflatten_model(like, rebuild, theta), task)
        rows = count_rows(task)
        if getattr(losses, "shape", None) != (rows,) or not jnp.issubdtype(losses.dtype, jnp.floating):
            raise InputError(
                "loss", got=f"{trees.describe_array(losses)} from {rows} rows", expected="one real loss for each row"
            )
        return losses

    theta = jax.eval_shape(trees.flatten, like)
    return call_or_raise_input_error("loss", trees.describe_array(loss), lambda: Traced(flat_losses, theta, task))
