"""Target-based surrogates: use each gradient of an expensive loss for several steps of a cheap model.

Solves min h(θ) = (1/n) Σᵢ ℓ(f(θ)ᵢ, yᵢ), where the model f(θ), which gives the targets of n examples, is cheap, and ∇ℓ
is expensive (a simulator, human labels). One gradient G at z_t defines a surrogate that depends only on f, and m steps
of an inner optimizer from θ_t minimize it. For the b examples of a batch (all n of them, or a minibatch: SSO):

    z_t = f(θ_t),   G_t = ∇_z Σᵢ ℓ(zᵢ, yᵢ) at z_t
    q_t(θ) = (1/b) [ Σᵢ ℓ(z_tᵢ, yᵢ) + ⟨G_t, f(θ) − z_t⟩ + ‖f(θ) − z_t‖² / (2 η_t) ]
    θ_{t+1} ≈ argmin q_t,   which projects z_t − η_t G_t on {f(θ)}

    η_t = η,   η/√t   or   η T^{−t/T}

The mirror surrogates have the Kullback–Leibler divergence instead of ‖·‖²/2, for targets that are probabilities or
logits.

| paper       | here                                            |
|-------------|-------------------------------------------------|
| f, ℓ        | `TargetLoss(model, loss, …)`                    |
| η, T        | `step_size`, `horizon`                          |
| m           | `inner_steps`                                   |
| q_t         | `Surrogate`, without its constant h(θ_t)        |
| G_t, z_t    | the oracles `target_gradient` and `targets`     |

Source: J. W. Lavington, S. Vaswani, R. Babanezhad, M. Schmidt and N. Le Roux, *Target-based Surrogates for
Stochastic Optimization*, ICML 2023 (arXiv 2302.02607), the deterministic surrogate and SSO; the line search
and its numbers after the authors' code.

Guarantee: where ℓ is L-smooth in each example's targets and η ≤ 1/L, q_t ≥ h over the whole batch, with the
same value and gradient at θ_t: h never rises if the inner steps do not raise q_t, and the gradient's square falls
like 1/T. For convex ℓ, SSO is projected SGD in target space, up to a ball of the noise there that the falling η_t
remove. L is 1 for ½(z − y)², 1/4 for the logistic loss, 1/2 for softmax cross-entropy. Relative to the divergence of
logits the last two have L = 1, and with η = 1 the surrogate is h itself.

Departures: the adaptive and Newton surrogates, and η by line search, are not here. Minibatches are drawn
with replacement. The inner optimizer starts anew at each surrogate. η is as above; the authors' code minimizes
the mean of η J·f + (f − z_t)² with J the gradient of the mean loss, which is our η at 2b times the size. Their
surrogate is 2η times ours, so their first trial step of 10 is `armijo(20 η)` here. The default line search
halves a step that is too long, where theirs shrinks it by 0.9.

Counted calls: a `target_gradient` is one evaluation of ∇ℓ: one for each step, and without minibatches one more at the
start. The other calls are passes through f, m for a step with m inner ones: a `gradient` is a pass forward and back, a
`value` only forward (a trial of a line search); with minibatches both count as `minibatch`. Evaluations of ℓ by the
loop for the history are not counted as `target_gradient`.

Use it where ∇ℓ costs more than m passes through f, or where f is ill-conditioned, which affects only the inner steps.
With m = 1 and a fixed inner step it is SGD, for any η.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Mapping
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.optimizer import Optimizer, optimizer
from ..core.algorithms.solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL, Solver, State
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    call_or_raise_input_error,
    check_choice,
    check_count,
    check_fraction,
    check_nonnegative,
    check_positive,
    is_traced,
)
from ..core.models.entry import bridge_fields
from ..core.models.stand_in import Bridged
from ..core.objectives.problem import FiniteSum, Problem
from ..core.results.calls import Calls, counts_as_int32
from ..parts._number_types import Count, Scalar
from ..parts.control import in_place
from ._simulated_loss import SimulatedLoss

__all__ = ["Surrogate", "TargetLoss", "armijo", "target_surrogate"]

_SCHEDULES = ("constant", "inverse_sqrt", "exponential")
_MIRRORS = ("euclidean", "probabilities", "logits")
_EXPANSION_PER_EPOCH = 1.8  # the authors' factor by which the line search may increase its step in an epoch
_DEFAULT_DECREASE = 0.5  # undoes that increase in one trial, where the authors' 0.9 takes six
_MAX_LINE_SEARCH_TRIALS = 100  # as in the authors' code
_PROBABILITY_TOLERANCE = 1e-2  # for the sum of a row; loose enough for half precision
_TARGET_GRADIENT_CALL = Calls(target_gradient=1)


class TargetLoss(FiniteSum):
    """The mean over examples of a loss that depends on the outputs ("targets") of a model.

    **Arguments:**
    - `model`: `model(x, inputs) -> targets`, a real array with a row for each example, cheap to evaluate.
    - `loss`: `loss(targets, labels) -> losses` of shape `(rows,)`, where each depends only on its own row.
    - `data`: `(inputs, labels)`, two pytrees of arrays that share their leading axis.
    - `batch_size`: as for `FiniteSum`.
    - `lower_bound`: as for `Objective`.

    `x` is a pytree of arrays, or a model of Equinox, Flax NNX or PyTorch. With a PyTorch module, both functions take
    tensors. `loss` may also be a simulator in NumPy, whose gradient then takes two runs for each target of a row.

    **Raises:** `InputError` for arguments of another kind; during a run, if targets or losses do not have one row for
    each example.
    """

    oracles: ClassVar[frozenset[str]] = FiniteSum.oracles | {"targets", "target_gradient"}

    model: Callable[..., Array] = eqx.field(static=True, default=None)  # type: ignore[assignment]
    _rebuild: Callable[[PyTree], PyTree] | None = None  # makes a model of its arrays; `of_arrays` sets it

    def __init__(
        self,
        model: Callable[..., Array],
        loss: Callable[..., Array],
        data: tuple[PyTree, PyTree],
        batch_size: int | None = None,
        *,
        lower_bound: float | None = None,
    ):
        if not callable(model):
            raise InputError("model", got=type(model).__name__, expected="a callable model(x, inputs) -> targets")
        if not callable(loss):
            raise InputError(
                "loss", got=type(loss).__name__, expected="a callable loss(targets, labels) -> per-example losses"
            )
        if not (isinstance(data, tuple) and len(data) == 2):
            raise InputError("data", got=type(data).__name__, expected="a pair (inputs, labels)")
        super().__init__(loss, data, batch_size, lower_bound=lower_bound)
        self.model = model

    def _bridge_functions(self) -> TargetLoss:
        """Return the problem for the stand-in of a PyTorch module."""
        return bridge_fields(self, "model", "loss")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> TargetLoss:
        """Return the problem for the arrays of a model. A loss that cannot be differentiated is run as a simulator."""
        is_plain_function = jax.tree_util.all_leaves([rebuild])
        problem = self if is_plain_function else self._replace(_rebuild=rebuild)
        inputs, labels = jax.tree.map(lambda array: array[: self.batch_size], self.data)
        targets = call_or_raise_input_error("problem", self.label, lambda: jax.eval_shape(problem.targets, x, inputs))
        try:
            jax.eval_shape(self.loss, targets, labels)
        except Exception:  # Code in NumPy refuses tracers in many ways.
            simulator = SimulatedLoss(self.loss.function if isinstance(self.loss, Bridged) else self.loss)
            if not is_traced((x, self.data)):
                with contextlib.suppress(InputError):  # The error of the loss itself is reported later.
                    simulator.run(np.asarray(problem.targets(x, inputs)), labels)
                    return problem._replace(loss=simulator)
        return problem

    def _replace(self, **fields: object) -> TargetLoss:
        other = copy.copy(self)
        vars(other).update(fields)
        return other

    @property
    def prices(self) -> Mapping[str, float]:
        """`target_gradient` costs nothing by itself: it is part of a pass that is counted too."""
        return {**super().prices, "target_gradient": 0.0}

    def targets(self, x: PyTree, inputs: PyTree) -> Float[Array, "rows ..."]:
        """Compute the model's outputs for these inputs, and check that there is a real row for each."""
        targets = self.model(x if self._rebuild is None else self._rebuild(x), inputs)
        rows = _count_rows(inputs)
        if not trees.is_floating(targets) or jnp.iscomplexobj(targets) or jnp.shape(targets)[:1] != (rows,):
            raise InputError(
                "model",
                got=f"{_describe_leaves(targets)} from {rows} rows",
                expected="one real array with a row for each",
            )
        return targets

    def target_losses(self, targets: Float[Array, "rows ..."], labels: PyTree) -> Float[Array, " rows"]:
        """Compute the loss of each example at the given targets."""
        losses = self.loss(targets, labels)
        rows = len(targets)
        if not trees.is_floating(losses) or jnp.shape(losses) != (rows,):
            raise InputError(
                "loss",
                got=f"{_describe_leaves(losses)} from {rows} rows",
                expected=f"one real loss for each: float[{rows}]",
            )
        return losses

    def target_gradient(
        self, targets: Float[Array, "rows ..."], labels: PyTree
    ) -> tuple[Float[Array, " rows"], Float[Array, "rows ..."]]:
        """Compute the loss of each example, and the gradient of their sum with respect to the targets."""
        losses, pullback = jax.vjp(lambda targets: self.target_losses(targets, labels), targets)
        return losses, pullback(jnp.ones_like(losses))[0]

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        inputs, labels = batch
        return self.target_losses(self.targets(x, inputs), labels)

    @property
    def label(self) -> str:
        return f"TargetLoss({getattr(self.loss, '__name__', type(self.loss).__name__)})"


def _count_rows(batch: PyTree) -> int:
    return np.shape(jax.tree.leaves(batch)[0])[0]


def _describe_leaves(tree: PyTree) -> str:
    return ", ".join(map(trees.describe_array, jax.tree.leaves(tree))) or "nothing"


class Pass(NamedTuple):
    """The results of a forward and backward pass: the targets, and the loss's gradients by them and by x."""

    targets: Float[Array, "rows ..."]
    target_gradient: Float[Array, "rows ..."]
    gradient: PyTree


def evaluate_targets(problem: TargetLoss, x: PyTree, batch: PyTree) -> tuple[Float[Array, ""], Pass]:
    """Compute the mean loss of a batch and all that a surrogate at x needs, with one gradient of the loss."""
    inputs, labels = batch
    targets, pullback = jax.vjp(lambda x: problem.targets(x, inputs), x)
    losses, target_gradient = problem.target_gradient(targets, labels)

    (gradient,) = pullback((target_gradient / len(losses)).astype(targets.dtype))
    gradient = jax.tree.map(lambda g: jnp.conj(g) if jnp.iscomplexobj(g) else g, gradient)
    return jnp.mean(losses.astype(trees.real_dtype(x))), Pass(targets, target_gradient, gradient)


class Surrogate(Problem):
    """The surrogate q_t − h(θ_t) on the batch with these `inputs`, built from the `evaluation` at θ_t."""

    problem: TargetLoss
    inputs: PyTree
    evaluation: Pass
    eta: Float[Array, ""]
    mirror: str = eqx.field(static=True, default="euclidean")

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Add the linearized loss and the divergence of the targets at x from those at θ_t, per example."""
        dtype = trees.real_dtype(x)
        old_targets = self.evaluation.targets.astype(dtype)
        change = self.problem.targets(x, self.inputs).astype(dtype) - old_targets
        linear_term = jnp.sum(self.evaluation.target_gradient.astype(dtype) * change)
        return (linear_term + mirror_divergence(self.mirror, old_targets, change) / self.eta) / len(change)


def mirror_divergence(
    mirror: str, targets: Float[Array, "rows ..."], change: Float[Array, "rows ..."]
) -> Float[Array, ""]:
    """Measure how far `targets + change` is from `targets`: by ‖change‖²/2, or by Kullback–Leibler on the last axis.

    For probabilities it is KL(new ‖ old), and for logits KL(old ‖ new).
    """
    if mirror == "probabilities":
        return jnp.sum(jax.scipy.special.rel_entr(targets + change, targets) - change)
    if mirror == "logits":
        return _logit_divergence(targets, change)
    return jnp.sum(change**2) / 2


def _logit_divergence(logits: Float[Array, "rows ..."], change: Float[Array, "rows ..."]) -> Float[Array, ""]:
    """Sum KL(p ‖ q) over the rows, where p = softmax(logits) and q = softmax(logits + change).

    With the change u centered so that Σ p u = 0, the divergence of a row is log Σ p exp(u).
    """
    # In binary classification a row has one logit z, which stands for the pair (0, z).
    if logits.ndim == 1:
        logits = jnp.stack([jnp.zeros_like(logits), logits], axis=1)
        change = jnp.stack([jnp.zeros_like(change), change], axis=1)
    log_p = jax.nn.log_softmax(logits)
    u = change - jnp.sum(jnp.exp(log_p) * change, axis=-1, keepdims=True)

    # For small u the divergence is of order u², which `logsumexp` would round away.
    # The equal form log(1 + Σ p (exp(u) − 1 − u)) stays accurate.
    is_small = jnp.max(jnp.abs(u), axis=-1) < 1
    small_u = jnp.where(is_small[..., None], u, 0)
    small_divergence = jnp.log1p(jnp.sum(jnp.exp(log_p) * (jnp.expm1(small_u) - small_u), axis=-1))
    large_divergence = jax.nn.logsumexp(log_p + u, axis=-1)
    return jnp.sum(jnp.where(is_small, small_divergence, large_divergence))


def _descend_surrogate(
    surrogate: Surrogate, inner: Optimizer, state: _InnerState, value: Array, gradient: PyTree
) -> _InnerState:
    """Take one step of the optimizer `inner` on a surrogate, and count the evaluations of the line search."""
    x, optimizer_state, search_calls = inner.apply_update(
        surrogate.value, state.x, value, gradient, state.optimizer_state
    )
    return trees.cast_like(_InnerState(x, optimizer_state, counts_as_int32(state.calls + search_calls)), state)


class TargetState(State):
    """`evaluation` is that of all examples at `x`. It is None with minibatches, as `value` then is."""

    steps: Int[Array, ""]
    evaluation: Pass | None


class _InnerState(NamedTuple):
    """The point of the inner optimizer, its state, and the calls of the surrogate so far."""

    x: PyTree
    optimizer_state: optax.OptState
    calls: Calls


class TargetSurrogate(Solver):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"targets", "target_gradient"})

    step_size: Scalar
    inner_steps: Count
    horizon: Count | None
    tolerance: Scalar
    inner: Optimizer | None
    schedule: str = eqx.field(static=True)
    mirror: str = eqx.field(static=True)

    def check(self, problem: Problem, x: PyTree) -> None:
        """Refuse the divergence of probabilities for a model whose outputs are not probabilities."""
        if self.mirror != "probabilities":
            return
        problem = cast(TargetLoss, problem)
        inputs, _ = problem.data
        targets = np.asarray(problem.targets(x, inputs), np.float64)

        has_positive_rows = targets.ndim >= 2 and targets.min() > 0
        if not (has_positive_rows and np.abs(targets.sum(axis=-1) - 1).max() < _PROBABILITY_TOLERANCE):
            value_range = f"from {targets.min():.3g} to {targets.max():.3g}"
            got = f"'probabilities' with targets {_describe_leaves(targets)} {value_range}"
            raise InputError("mirror", got, expected="rows of numbers above 0 that sum to 1, or mirror='logits'")

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TargetState:
        """Evaluate the loss and its gradient on all examples, unless each step draws a minibatch."""
        problem = cast(TargetLoss, problem)
        steps = jnp.int32(0)
        if problem.random:
            no_value = jnp.zeros((), trees.real_dtype(x))
            return TargetState(
                x, counts_as_int32(Calls(target_gradient=0)), steps, evaluation=None, batch_value=no_value
            )

        value, evaluation = evaluate_targets(problem, x, problem.data)
        calls = counts_as_int32(ONE_GRADIENT_CALL + _TARGET_GRADIENT_CALL)
        return TargetState(
            x, calls, steps, evaluation=evaluation, value=value, gradient_norm=trees.norm(evaluation.gradient)
        )

    def step(self, problem: Problem, state: TargetState, *, key: Array | None) -> TargetState:
        """Minimize one surrogate, which costs one gradient of the loss with respect to the model's outputs.

        The model's outputs are called targets, not to be confused with the labels. A surrogate is built from an
        `evaluation`: the outputs at the current point, and the gradient of the loss with respect to them.
        """
        problem = cast(TargetLoss, problem)
        step_number = state.steps + 1

        # Each step takes one gradient of the loss with respect to the outputs.
        calls = state.calls + _TARGET_GRADIENT_CALL

        if state.evaluation is None:
            assert key is not None
            inputs, labels = problem.sample(key)
            value, evaluation = evaluate_targets(problem, state.x, (inputs, labels))
            x, inner_calls = self._minimize_surrogate(problem, inputs, evaluation, state.x, step_number)

            # The evaluation and each inner call are one pass of the model over the minibatch.
            calls += ONE_MINIBATCH_CALL + Calls(minibatch=inner_calls.gradient + inner_calls.value)
            return TargetState(x, calls, steps=step_number, evaluation=None, batch_value=value)

        # With all examples, the evaluation of the new point is stored for the next surrogate.
        inputs, _ = problem.data
        x, inner_calls = self._minimize_surrogate(problem, inputs, state.evaluation, state.x, step_number)
        value, evaluation = evaluate_targets(problem, x, problem.data)
        calls += inner_calls + ONE_GRADIENT_CALL  # The evaluation is one more pass over all examples.
        return TargetState(
            x,
            calls,
            steps=step_number,
            evaluation=evaluation,
            value=value,
            gradient_norm=trees.norm(evaluation.gradient),
        )

    def _minimize_surrogate(
        self, problem: TargetLoss, inputs: PyTree, evaluation: Pass, x: PyTree, t: Array
    ) -> tuple[PyTree, Calls]:
        """Minimize the surrogate of outer step t from x, and return the last point and the oracle calls.

        The surrogate is the change of the loss, linearized in the model's outputs, plus a penalty on the change of the
        outputs. `evaluation` holds the outputs for `inputs` at x, and the gradients of the loss.
        """
        dtype = trees.real_dtype(x)

        # The step size sets the strength of the penalty, and `self.mirror` selects the distance that the penalty uses.
        surrogate = Surrogate(problem, inputs, evaluation, self._target_step_size(t).astype(dtype), self.mirror)

        # The default optimizer is gradient descent with a line search, whose step may grow by a fixed factor per epoch.
        epoch_fraction = _count_rows(inputs) / problem.size
        inner_optimizer = self.inner or armijo(decrease=_DEFAULT_DECREASE, expand=_EXPANSION_PER_EPOCH**epoch_fraction)

        # The first step needs no evaluation. At x nothing has changed, so the surrogate has the value 0 and the
        # gradient of the loss. These are the last two arguments below.
        start = _InnerState(x, trees.drop_weak_types(inner_optimizer.init_optax_state(x)), counts_as_int32(Calls()))
        after_first_step = _descend_surrogate(
            surrogate, inner_optimizer, start, jnp.zeros((), dtype), evaluation.gradient
        )
        final_state = self._take_remaining_steps(surrogate, inner_optimizer, after_first_step)
        return final_state.x, final_state.calls

    def _take_remaining_steps(self, surrogate: Surrogate, inner: Optimizer, start: _InnerState) -> _InnerState:
        """Take steps 2 to `inner_steps` of the optimizer `inner` on a surrogate, or stop at a small gradient."""

        def has_steps_left(carry: tuple[Array, _InnerState]) -> Array:
            count, _ = carry
            return count < self.inner_steps

        def inner_step(carry: tuple[Array, _InnerState]) -> tuple[Array, _InnerState]:
            count, state = carry
            value, gradient = surrogate.value_and_gradient(state.x)
            counted_state = state._replace(calls=counts_as_int32(state.calls + ONE_GRADIENT_CALL))

            def descend(old_state: _InnerState) -> _InnerState:
                return _descend_surrogate(surrogate, inner, old_state, value, gradient)

            # This is `descend(counted_state) if is_gradient_large else counted_state`, without copying arrays.
            is_gradient_large = trees.norm(gradient) > self.tolerance
            new_state = in_place(flag=is_gradient_large, change=descend, state=counted_state)

            # At a small gradient the count jumps to its limit, which ends the loop.
            new_count = jnp.where(is_gradient_large, count + 1, self.inner_steps)
            return new_count, new_state

        _, final_state = jax.lax.while_loop(has_steps_left, inner_step, (jnp.int32(1), start))
        return final_state

    def _target_step_size(self, t: Int[Array, ""]) -> Float[Array, ""]:
        """Return the step size η_t in the space of the targets, for t = 1, 2, …"""
        if self.schedule == "inverse_sqrt":
            return jnp.asarray(self.step_size / jnp.sqrt(t))
        if self.schedule == "exponential":
            assert self.horizon is not None
            return jnp.asarray(self.step_size * self.horizon ** (-t / self.horizon))
        return jnp.asarray(self.step_size)


def backtracking_descent(
    step_size: float, c: float, decrease: float, expand: float
) -> optax.GradientTransformationExtraArgs:
    """Build the Optax transformation of `armijo`."""
    line_search = optax.scale_by_backtracking_linesearch(
        max_backtracking_steps=_MAX_LINE_SEARCH_TRIALS - 1,
        slope_rtol=c,
        decrease_factor=decrease,
        increase_factor=expand,
        max_learning_rate=jnp.inf,
    )
    return optax.chain(optax.scale(-step_size), line_search)


def armijo(
    step_size: float = 10.0, *, c: float = 0.5, decrease: float = 0.9, expand: float = _EXPANSION_PER_EPOCH
) -> Optimizer:
    """Gradient descent with Armijo backtracking, as in the code of the authors of target-based surrogates.

    Each step first tries `expand` times the last step size, `step_size` before the first one, and shrinks it by
    `decrease` until f(x − s∇f) ≤ f(x) − c s‖∇f‖²; after 100 trials it takes the last one.

    **Arguments:** `step_size` above 0; `c` and `decrease` between 0 and 1; `expand` above 1.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("step_size", step_size)
    for name, number in (("c", c), ("decrease", decrease)):
        check_positive(name, number)
        check_fraction(name, number)
    check_positive("expand", expand)
    if expand <= 1:
        raise InputError("expand", got=expand, expected="a number above 1")
    return optimizer(backtracking_descent, step_size=step_size, c=c, decrease=decrease, expand=expand)


def target_surrogate(
    step_size: float,
    *,
    inner_steps: int = 20,
    inner: Optimizer | None = None,
    schedule: str = "constant",
    horizon: int | None = None,
    tolerance: float = 1e-6,
    mirror: str = "euclidean",
) -> TargetSurrogate:
    """Target-based surrogates (Lavington et al. 2023) for a `TargetLoss`.

    The targets are the outputs z = f(θ) of a model. Step t computes the gradient G of the loss with respect to the
    current targets z_t. An inner optimizer then minimizes a surrogate, which needs only the model:

        ⟨G, f(θ) − z_t⟩ + ‖f(θ) − z_t‖² / (2η)

    With minibatches this is the paper's stochastic surrogate optimization (SSO).

    **Arguments:**
    - `step_size`: η, at most 1/L for a loss that is L-smooth in the targets of each example.
    - `inner_steps`: m, the largest number of inner steps on a surrogate; the authors' experiments have 1 to 100.
    - `inner`: the inner optimizer, which is `optimizer(…)` with any Optax factory, or the line search `armijo(…)`. Its
      state is reset for each surrogate. The authors' is `armijo(expand=1.8 ** (batch_size / rows))`, whose step size
      may grow by 1.8 in each epoch. The default differs by `decrease=0.5`, which takes a third of the trials.
    - `schedule`: the step size in step t, which is η for `"constant"`, η/√t for `"inverse_sqrt"`, and η T^{−t/T} for
      `"exponential"`.
    - `horizon`: T, the number of steps, for the exponential schedule.
    - `tolerance`: no further inner step where the surrogate's gradient norm is at most this.
    - `mirror`: how the change of the targets is measured: `"euclidean"`, or the divergence of `"probabilities"` or
      `"logits"`, with the classes on the last axis.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range, and for an inner solver of another kind.

    **Example:** Linear regression from three gradients of the loss, each reused for up to 20 steps of the model.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).normal(size=(100, 2))
    >>> model, loss = lambda w, X: X @ w, lambda z, y: (z - y) ** 2 / 2
    >>> problem = fl.descent.TargetLoss(model, loss, (X, X @ [2.0, -1.0]))
    >>> print(fl.minimize(problem, np.zeros(2), fl.descent.target_surrogate(1.0), steps=3).x.round(2))
    [ 2. -1.]
    ```
    """
    check_positive("step_size", step_size)
    check_choice("mirror", mirror, _MIRRORS)
    check_count("inner_steps", inner_steps, 1)
    check_nonnegative("tolerance", tolerance)
    check_choice("schedule", schedule, _SCHEDULES)
    if inner is not None and not isinstance(inner, Optimizer):
        raise InputError("inner", got=type(inner).__name__, expected="optimizer(…) of an Optax factory, or armijo(…)")

    if schedule == "exponential":
        if horizon is None:
            raise InputError("horizon", got=None, expected="the number of steps T, for the exponential schedule")
        check_count("horizon", horizon, 1)
    elif horizon is not None:
        raise InputError("horizon", got=horizon, expected=f"None with the schedule '{schedule}', which does not use it")

    return TargetSurrogate(
        step_size=step_size,
        inner_steps=inner_steps,
        horizon=horizon,
        tolerance=tolerance,
        inner=inner,
        schedule=schedule,
        mirror=mirror,
    )
