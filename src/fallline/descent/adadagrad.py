"""AdAdaGrad and AdAdaGradNorm: AdaGrad with batches that grow as the gradient falls below their noise.

It needs the gradients of single examples, so batch normalization must be in evaluation mode, or become `GroupNorm`.

Solves min F(x) = E f(x; z) for smooth F, over the examples of a `FiniteSum`. Step k has a batch of b_k examples, of
gradients g_i and mean g:

    s ← s + |g|²,   x ← x − α g/√s             (AdAdaGradNorm: one scalar s, s₀ = b₀² > 0)
    s ← s + g²,     x ← x − α g/(√s + ε)       (AdAdaGrad: in each coordinate); or any other Optax optimizer
    b_{k+1} = min(b_max, max(b_k, ⌈candidate⌉))

where the candidate is that of a test on the same batch, over all parameters together (`batch_size.py`):

| paper                     | here                                   | candidate                                   |
|---------------------------|----------------------------------------|---------------------------------------------|
| norm test, η              | `NormTest(eta)`                        | V / (η² |g|²)                               |
| inner product test, ϑ     | `InnerProductTest(theta)`              | Var_i ⟨g_i, g⟩ / (ϑ² |g|⁴)                  |
| augmented, with ν         | `InnerProductTest(theta, nu)`          | the larger of that and V_across / (ν² |g|²) |
| coordinate-wise norm test | `CoordinateTest(eta)`                  | max_j Var_i g_ij / (η² g_j²)                |
| α, s₀                     | `step_size`, `initial_accumulator`     |                                             |
| b₀, b_max                 | `batch_size`, `max_batch_size`         |                                             |

Source: T. T.-K. Lau, H. Liu and M. Kolar, *AdAdaGrad: Adaptive Batch Size Schemes for Adaptive Gradient Methods*,
2024 (arXiv 2402.11215), AdAdaGrad and AdAdaGradNorm; defaults and the order of a step after the authors' code.

Guarantee: where the test holds for the true variance and gradient, min_k |∇F(x_k)|² = O(1/K) with high probability,
without knowing the smoothness or the noise; with the coordinate-wise test for AdAdaGrad. Recalled from the abstract,
the theorem's constants not verified.

Departures: none from the formulas. The authors' code adds the tests up over parameter tensors, and keeps an accumulator
for each row in place of the scalar s; here both are of the whole vector, as in the paper. ε = 1e-10 is PyTorch's.
`optax.adagrad` has ε inside the root and keeps s in the parameters' dtype, hence `adagrad`. The defaults for a network
are ours: AdaGrad whose steps are averaged with a momentum of 0.9, and η = 2. The authors' η of 0.1 to 0.5 is for 100 to
200 passes over the data.

The gradient is accumulated over ⌈b/m⌉ micro-batches, where m is the problem's `batch_size`. So another b needs no new
compilation, and a step processes ⌈b/m⌉ · m examples. `calls.minibatch` counts micro-batches. Each step passes over them
once; for norm and coordinate-wise tests this pass computes the gradient of each example. An inner-product test needs a
second pass, since ⟨g_i, g⟩ depends on the final g; it is a forward directional derivative of the losses. The norm
test keeps the gradients of dense layers as factors. Other gradients of single examples cost many times a plain pass
(ten times for 200,000 parameters on a CPU), the second pass about one; a larger `test_interval` reduces both costs.

Use it where the noise of small batches limits the final result, and where large batches are efficient. With a small
budget of examples, a strict test (η ≤ 0.5) spends it on a few large batches. Near a stationary point |g|² is mostly
noise, and the tests are satisfied too easily.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.optimizer import Optimizer, optimizer
from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_flag,
    check_nonnegative,
    check_positive,
    check_rate_or_schedule,
    is_traced,
    summarize_error,
)
from ..core.objectives.problem import EmpiricalRisk, Problem
from ..core.results.calls import Calls, counts_as_int32
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Count
from ..parts._transformations import is_transformation, make_transformation
from ..parts.control import in_place
from ..parts.tuning.tuned import Default, Tuned, Tuning, are_defaults
from ..parts.tuning.variables import Suits, in_suitable_variables
from ._leaves import at_least_float32_dtype
from .batch_size import (
    MIN_BATCH_SIZE,
    BatchSizeTest,
    Moments,
    NormTest,
    Statistics,
    add_samples,
    by_samples,
    check_batch_size_settings,
    grow_batch_size,
    merge,
    resolve_batch_size_test,
    unit_direction,
)
from .micro_batches import Batch

__all__ = ["adadagrad", "adagrad", "adagrad_norm", "scale_by_adagrad", "scale_by_adagrad_norm"]

# These arbitrary numbers are folded into a step's key, to get random streams independent of the micro-batches'.
_PERMUTATION_STREAM = 0x6F7264
_OPTIMIZER_STREAM = 0x6F776E

_DEFAULT_BATCH_SIZE = 32  # examples in the first batch, if there are so many
_DEFAULT_STEP_SIZE = Default(1.0)
_DEFAULT_ACCUMULATOR = Default(1e-2)
_ASSUMED_SCALES = Suits(distance=1.0)

# The defaults for a network. With one scalar for all its layers and η = 0.5, the batch soon has all examples, and tens
# of passes give a few dozen steps.
_MIN_NETWORK_SIZE = 1000  # parameters; fewer may have to move farther than AdaGrad's steps of at most 0.1 take them
_NETWORK_STEP_SIZE = 0.1
_NETWORK_MOMENTUM = 0.9
_NETWORK_ETA = 2.0


class AdaGradState(NamedTuple):
    """The sum s of the squared gradients, in at least float32: a scalar, or a pytree like the parameters."""

    sum_of_squares: PyTree


def scale_by_adagrad_norm(initial_accumulator: float = 1e-2) -> optax.GradientTransformation:
    """Divide the gradient g by √s, where the scalar s adds up |g|² of all steps, from `initial_accumulator` s₀ > 0.

    **Raises:** `InputError` where s₀ is not positive.
    """
    check_positive("initial_accumulator", initial_accumulator)

    def init(params: PyTree) -> AdaGradState:
        return AdaGradState(jnp.asarray(initial_accumulator, trees.real_dtype(params)))

    def update(updates: PyTree, state: AdaGradState, params: PyTree | None = None) -> tuple[PyTree, AdaGradState]:
        del params
        squared_norm = jnp.square(trees.norm(updates)).astype(state.sum_of_squares.dtype)
        sum_of_squares = state.sum_of_squares + squared_norm
        scaled = jax.tree.map(lambda g: (g / jnp.sqrt(sum_of_squares)).astype(g.dtype), updates)
        return scaled, AdaGradState(sum_of_squares)

    return make_transformation(init, update)


def scale_by_adagrad(initial_accumulator: float = 0.0, eps: float = 1e-10) -> optax.GradientTransformation:
    """Rescale each coordinate g of the gradient as AdaGrad does.

        s ← s + |g|²,    g ← g / (√s + eps)

    The sum s starts at `initial_accumulator`. The result is zero where the denominator is zero.

    **Raises:** `InputError` for negative numbers.
    """
    check_nonnegative("initial_accumulator", initial_accumulator)
    check_nonnegative("eps", eps)

    def init(params: PyTree) -> AdaGradState:
        sums = jax.tree.map(lambda leaf: jnp.full(leaf.shape, initial_accumulator, trees.real_dtype(leaf)), params)
        return AdaGradState(sums)

    def update(updates: PyTree, state: AdaGradState, params: PyTree | None = None) -> tuple[PyTree, AdaGradState]:
        del params

        def accumulate(s: Array, g: Array) -> Array:
            return s + jnp.square(jnp.abs(g.astype(at_least_float32_dtype(g))))

        def divide(s: Array, g: Array) -> Array:
            denominator = jnp.sqrt(s) + eps
            is_zero = denominator == 0
            return jnp.where(is_zero, 0, g / jnp.where(is_zero, 1, denominator)).astype(g.dtype)

        sums = jax.tree.map(accumulate, state.sum_of_squares, updates)
        return jax.tree.map(divide, sums, updates), AdaGradState(sums)

    return make_transformation(init, update)


def adagrad_norm(
    learning_rate: optax.ScalarOrSchedule, initial_accumulator: float = 1e-2
) -> optax.GradientTransformation:
    """AdaGradNorm, x ← x − α g/√s; see `scale_by_adagrad_norm`. `learning_rate` α is a number or a schedule."""
    scaling = scale_by_adagrad_norm(initial_accumulator)
    check_rate_or_schedule("learning_rate", learning_rate)
    return optax.chain(scaling, optax.scale_by_learning_rate(learning_rate))


def adagrad(
    learning_rate: optax.ScalarOrSchedule, initial_accumulator: float = 0.0, eps: float = 1e-10
) -> optax.GradientTransformation:
    """AdaGrad, x ← x − α g/(√s + ε); see `scale_by_adagrad`. `learning_rate` α is a number or a schedule."""
    scaling = scale_by_adagrad(initial_accumulator, eps)
    check_rate_or_schedule("learning_rate", learning_rate)
    return optax.chain(scaling, optax.scale_by_learning_rate(learning_rate))


class AdAdaGradState(State):
    """The state of AdAdaGrad.

    `batch_size` is the size of the next batch. `samples` and `steps` count the examples and steps so far. `candidate`
    is the batch size that the last test asked for, and 0 before the first test.

    Without replacement, `order` is a permutation of the examples, in which the next batch begins at `cursor`. With
    replacement both are None.
    """

    optimizer_state: optax.OptState
    batch_size: Int[Array, ""]
    samples: Int[Array, ""]
    steps: Int[Array, ""]
    candidate: Float[Array, ""]
    order: Int[Array, " n"] | None
    cursor: Int[Array, ""] | None


class AdAdaGrad(Solver):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"minibatch", "per_example"})
    random: ClassVar[bool] = True

    optimizer: Optimizer
    test: BatchSizeTest
    batch_size: Count | None
    max_batch_size: Count | None
    test_interval: Count
    draws_with_replacement: bool = eqx.field(static=True)
    has_default_test: bool = eqx.field(static=True, default=False)

    def check(self, problem: EmpiricalRisk, x: PyTree) -> None:  # type: ignore[override]
        """Check that the batch sizes fit the data, and that the optimizer and the batch-size test can be traced.

        `problem.batch_size` is the size of a micro-batch, and `problem.size` the number of examples.
        """
        if problem.batch_size is None:
            expected = "FiniteSum(..., batch_size=m), with m examples in a micro-batch"
            raise InputError("problem", got=f"{problem.label} without a batch size", expected=expected)

        for name, size in (("batch_size", self.batch_size), ("max_batch_size", self.max_batch_size)):
            if size is not None and not is_traced(size) and int(size) > problem.size:
                raise InputError(name, got=int(size), expected=f"at most the number of examples, {problem.size}")

        with _as_input_error("update", self.optimizer.label, expected="one that needs only gradients"):
            jax.eval_shape(self._trial_update, x)

        # An inner-product test differentiates the losses along the mean gradient, in forward mode.
        if self._needs_second_pass:
            _check_forward_derivatives(problem, x)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Choose the defaults for a network, or change the variables of a small problem to suit the others.

        Neither happens if the user has set the step size, the accumulator or the update.
        """
        numbers = self.optimizer.numbers
        if not are_defaults(numbers.get("learning_rate"), numbers.get("initial_accumulator")):
            return self
        if trees.flat_size(x) >= _MIN_NETWORK_SIZE:
            return Tuned(self, _NetworkDefaults(Calls()))
        return in_suitable_variables(_ASSUMED_SCALES, self, problem, x)

    def init(self, problem: EmpiricalRisk, x: PyTree, *, key: Array | None) -> AdAdaGradState:  # type: ignore[override]
        """Choose the size of the first batch, and shuffle the examples if batches are drawn without replacement."""
        batch_size = jnp.minimum(jnp.asarray(self._initial_batch_size(), jnp.int32), problem.size)

        optimizer_state = trees.drop_weak_types(self.optimizer.init_optax_state(x))

        # Without replacement, batches are consecutive slices of a random permutation of the examples.
        permutation = None
        next_batch_start = None
        if not self.draws_with_replacement:
            assert key is not None
            permutation = _draw_permutation(key, problem.size)
            next_batch_start = jnp.int32(0)

        dtype = trees.real_dtype(x)

        # Later steps test the noise of the gradient, and request a batch size from that. There is no request yet.
        requested_batch_size = jnp.zeros((), dtype)
        return AdAdaGradState(
            x=x,
            calls=counts_as_int32(Calls()),
            optimizer_state=optimizer_state,
            batch_size=batch_size,
            samples=jnp.int32(0),  # the number of examples seen so far
            steps=jnp.int32(0),
            candidate=requested_batch_size,
            order=permutation,
            cursor=next_batch_start,
            batch_value=jnp.zeros((), dtype),  # the loss of the last batch
        )

    def step(self, problem: EmpiricalRisk, state: AdAdaGradState, *, key: Array | None) -> AdAdaGradState:  # type: ignore[override]
        """Update x with the gradient of one batch, and sometimes grow the batch.

        Every `test_interval` steps, a test measures the variance of the examples' gradients. It requests a batch size
        at which that noise is small relative to the mean gradient. Testing ends when the batch has its maximal size.
        """
        assert key is not None
        batch_size = state.batch_size
        steps = state.steps + 1
        max_batch_size = problem.size  # the number of examples
        if self.max_batch_size is not None:
            max_batch_size = jnp.minimum(self.max_batch_size, problem.size)
        is_test_due = (steps % self.test_interval == 0) & (batch_size < max_batch_size)

        # Without replacement, the batch begins at `cursor` in the permutation `order`. With replacement both are None.
        order, cursor = _locate_next_batch(state, problem.size, key)
        batch = Batch(problem, batch_size, key, order, cursor)
        value, gradient, statistics = self._evaluate_batch(batch, state.x, is_test_due)
        x, optimizer_state = self._apply_optimizer(state.x, state.optimizer_state, gradient, value, batch_size, key)

        requested_size = jnp.where(is_test_due, self.test.candidate(statistics), state.candidate)
        grown_size = grow_batch_size(requested_size, batch_size, max_batch_size)

        # Each pass over the batch costs one oracle call for each micro-batch. Some tests need a second pass.
        extra_passes = is_test_due * self._needs_second_pass  # 0 or 1
        passes_over_batch = 1 + extra_passes
        total_examples_seen = add_samples(state.samples, batch_size)
        return AdAdaGradState(
            x=x,
            calls=state.calls + Calls(minibatch=batch.num_micro_batches * passes_over_batch),
            optimizer_state=optimizer_state,
            batch_size=jnp.where(is_test_due, grown_size, batch_size),
            samples=total_examples_seen,
            steps=steps,
            candidate=requested_size,
            order=order,
            cursor=None if cursor is None else cursor + batch_size,
            batch_value=value,
        )

    @property
    def _needs_second_pass(self) -> bool:
        """Whether the test needs the variance along the mean gradient, which is known only after the first pass."""
        return "along" in self.test.needs

    def _initial_batch_size(self) -> Count:
        if self.batch_size is not None:
            return self.batch_size
        if self.max_batch_size is None:
            return _DEFAULT_BATCH_SIZE
        return jnp.minimum(_DEFAULT_BATCH_SIZE, self.max_batch_size)

    def _evaluate_batch(self, batch: Batch, x: PyTree, is_test_due: Array) -> tuple[Array, PyTree, Statistics]:
        """Compute the mean loss and gradient of a batch, and the gradient noise from which a test picks the batch size.

        The statistics have three kinds of variance of the examples' gradients: for each coordinate, summed over all
        coordinates, and along the mean gradient. A kind that the test does not need is None. The variances are valid
        only if `is_test_due`.
        """
        value, gradient, total_or_coordinate_variance = self._accumulate_micro_batches(batch, x, is_test_due)
        gradient_norm = trees.norm(gradient)

        # `test.needs` names the fields of `Statistics` that the test reads. The variance above is a scalar if the test
        # needs "total", and a pytree if it needs "variances".
        summed_variance = total_or_coordinate_variance if "total" in self.test.needs else None
        variance_by_coordinate = total_or_coordinate_variance if "variances" in self.test.needs else None

        # The variance in the direction of the mean gradient takes a second pass over the batch.
        variance_along_gradient = None
        if self._needs_second_pass:
            variance_along_gradient = _measure_variance_along(
                batch, x, unit_direction(gradient, gradient_norm), is_test_due
            )

        statistics = Statistics(
            gradient=gradient,
            squared_norm=gradient_norm**2,
            total=summed_variance,
            along=variance_along_gradient,
            variances=variance_by_coordinate,
        )
        return value, gradient, statistics

    def _accumulate_micro_batches(
        self, batch: Batch, x: PyTree, is_test_due: Array
    ) -> tuple[Array, PyTree, PyTree | None]:
        """Return the mean loss, the mean gradient and the variance of the examples' gradients in a batch.

        The form of the variance depends on what the batch-size test needs:
        - a pytree with the variance of each coordinate,
        - a scalar, which is the sum of these variances,
        - or None if the test needs neither.

        The variance is valid only if `is_test_due`.
        """
        needed_statistics = self.test.needs  # names of fields of `Statistics`
        by_coordinate = "variances" in needed_statistics
        needs_summed_variance = "total" in needed_statistics
        needs_variance = needs_summed_variance or by_coordinate
        value = jnp.zeros((), trees.real_dtype(x))
        moments = batch.empty_moments(x, by_coordinate)

        def add_example_gradients(j: Array, sums: tuple[Array, Moments]) -> tuple[Array, Moments]:
            return batch.accumulate_moments(j, x, *sums, by_coordinate=by_coordinate)

        def add_mean_gradient(j: Array, sums: tuple[Array, PyTree]) -> tuple[Array, PyTree]:
            return batch.accumulate_mean(j, x, *sums)

        # Exactly one of the two loops below does the work, and the other gets 0 iterations. (A `cond` would run both
        # under `vmap`.) If a test is due, loop 1 computes each example's gradient, and from these the mean and the
        # variance.
        zero = jnp.int32(0)
        per_example_iterations = zero
        variance = None
        if needs_variance:
            per_example_iterations = jnp.where(is_test_due, batch.num_micro_batches, zero)
            value, moments = jax.lax.fori_loop(zero, per_example_iterations, add_example_gradients, (value, moments))
            variance = moments.variance()

        # Otherwise loop 2 computes only the mean, which is cheaper. It starts from the result of loop 1, so that with 0
        # iterations it returns that result.
        result_of_first_loop = (value, moments.mean)
        mean_only_iterations = jnp.where(per_example_iterations > 0, zero, batch.num_micro_batches)
        value, gradient = jax.lax.fori_loop(zero, mean_only_iterations, add_mean_gradient, result_of_first_loop)
        return value, gradient, variance

    def _apply_optimizer(
        self, x: PyTree, optimizer_state: optax.OptState, gradient: PyTree, value: Array, batch_size: Count, key: Array
    ) -> tuple[PyTree, optax.OptState]:
        """Take one step of the Optax optimizer, which is also given the value and the size of the batch."""
        extra_arguments = {"value": value, "batch_size": batch_size}
        if "key" in self.optimizer.extra_arguments:
            extra_arguments["key"] = jax.random.fold_in(key, _OPTIMIZER_STREAM)

        transformation = optax.with_extra_args_support(self.optimizer.transformation())
        gradient = trees.cast_like(gradient, x)
        updates, optimizer_state = transformation.update(gradient, optimizer_state, x, **extra_arguments)
        return optax.apply_updates(x, updates), optimizer_state

    def _trial_update(self, x: PyTree) -> PyTree:
        """Take a step with placeholders for the gradient and the batch, to see whether the optimizer can be traced."""
        value = jnp.zeros((), trees.real_dtype(x))
        new_x, _ = self._apply_optimizer(
            x, self.optimizer.init_optax_state(x), gradient=x, value=value, batch_size=2, key=jax.random.key(0)
        )
        return new_x


class _NetworkDefaults(Tuning):
    """Replaces the default update and test by those for a network."""

    def solver(self, solver: Solver) -> Solver:
        assert isinstance(solver, AdAdaGrad)
        test = NormTest(_NETWORK_ETA) if solver.has_default_test else solver.test
        return dataclasses.replace(solver, optimizer=optimizer(_averaged_adagrad), test=test)


def _averaged_adagrad() -> optax.GradientTransformation:
    """Build AdaGrad with a moving average of its steps, which starts at 0 and so also warms them up."""
    return optax.chain(adagrad(_NETWORK_STEP_SIZE), optax.ema(_NETWORK_MOMENTUM, debias=False))


def _draw_permutation(key: Array, n: int) -> Int[Array, " n"]:
    return jax.random.permutation(jax.random.fold_in(key, _PERMUTATION_STREAM), n).astype(jnp.int32)


def _locate_next_batch(state: AdAdaGradState, n: int, key: Array) -> tuple[Array | None, Array | None]:
    """Return the permutation of the n examples and the start of the next batch in it; both None with replacement.

    If less than a batch is left, the examples are shuffled again, unless the batch has all of them.
    """
    if state.order is None or state.cursor is None:
        return None, None
    is_exhausted = state.cursor + state.batch_size > n
    needs_shuffle = is_exhausted & (state.batch_size < n)
    order = in_place(needs_shuffle, lambda _: _draw_permutation(key, n), state.order)
    return order, jnp.where(is_exhausted, 0, state.cursor)


def _measure_variance_along(batch: Batch, x: PyTree, direction: PyTree, is_test_due: Array) -> Array:
    """Compute the variance of the examples' derivatives in a direction, by a pass that runs only if a test is due."""
    direction = trees.cast_like(direction, x)

    def add_micro_batch(j: Array, moments: Moments) -> Moments:
        return trees.cast_like(merge(moments, batch.directional_moments(j, x, direction)), moments)

    zero = jnp.zeros((), trees.real_dtype(x))
    micro_batches = jnp.where(is_test_due, batch.num_micro_batches, jnp.int32(0))
    return jax.lax.fori_loop(jnp.int32(0), micro_batches, add_micro_batch, Moments(zero, zero, zero)).variance()


def _check_forward_derivatives(problem: EmpiricalRisk, x: PyTree) -> None:
    """Refuse losses that JAX cannot differentiate in forward mode."""
    batch = Batch(problem, size=jnp.int32(2), key=jax.random.key(0), order=None, cursor=None)
    directional_derivatives = jax.jit(lambda x: batch.directional_moments(jnp.int32(0), x, x))
    expected = "losses with forward derivatives, for an inner-product test"
    with _as_input_error("problem", problem.label, expected):
        # JAX reports a custom derivative rule that has no forward mode only when a program is lowered.
        directional_derivatives.lower(x)


@contextlib.contextmanager
def _as_input_error(argument: str, label: str, expected: str) -> Generator[None]:
    """Turn any error within the context into an `InputError` of one line, which blames `argument`."""
    try:
        yield
    except InputError:
        raise
    except Exception as error:
        raise InputError(
            argument, got=f"{label}, which fails with {summarize_error(error)}", expected=expected
        ) from error


def _by_samples(schedule: optax.Schedule, initial_accumulator: float) -> optax.GradientTransformation:
    """Build AdaGradNorm with a learning rate that depends on the number of examples so far."""
    return optax.chain(scale_by_adagrad_norm(initial_accumulator), by_samples(schedule))


def adadagrad(
    step_size: float | optax.Schedule | None = None,
    *,
    test: BatchSizeTest | None = None,
    batch_size: int | None = None,
    max_batch_size: int | None = None,
    test_interval: int = 1,
    replace: bool = True,
    update: Optimizer | optax.GradientTransformation | None = None,
    initial_accumulator: float = _DEFAULT_ACCUMULATOR,
) -> AdAdaGrad:
    """AdAdaGrad(Norm) (Lau, Liu and Kolar 2024), or any optimizer with adaptive batches; needs a PRNG `key`.

    The problem is a `FiniteSum` of n examples. Each batch is processed in micro-batches of m examples, where m is the
    `batch_size` that was given to the `FiniteSum`. The batch grows when a test finds its gradient too noisy.

    **Arguments:**
    - `step_size`: α of AdaGradNorm, 1 by default: a number, or a function of the number of examples so far.
    - `test`: `NormTest(eta)`, `InnerProductTest(theta, nu)` or `CoordinateTest(eta)`; by default the first, η = 0.5.
    - `batch_size`: the size b₀ of the first batch, at least 2. The default is 32, or n if that is smaller.
    - `max_batch_size`: the largest batch size b_max, by default n. The tests stop once the batch has reached this size.
    - `test_interval`: steps from one test to the next.
    - `replace`: whether batches are drawn with replacement. If not, they are consecutive parts of a random permutation,
      with a new permutation when less than a batch is left; a batch of all examples gives the exact gradient.
    - `update`: another optimizer in place of AdaGradNorm, its learning rate included: `optimizer(adagrad,
      learning_rate=0.05)`, `optax.adam(1e-3)`, `optax.chain(optax.scale_by_adam(), by_samples(schedule))`.
    - `initial_accumulator`: s₀ of AdaGradNorm.

    If you give none of `step_size`, `update` and `initial_accumulator`, `minimize` adapts the method to the problem:
    - With few parameters, it rescales the variables so that the curvature matches the default step size.
    - With 1,000 parameters or more, it replaces AdaGradNorm by coordinate-wise AdaGrad with the learning rate 0.1 and
      the momentum 0.9, and the default test has η = 2. To keep AdaGradNorm, pass `step_size=1.0`.

    You can record `batch_size`, `samples` (the examples seen so far) and `candidate` (the batch size that the last test
    asked for). By default `minimize` records once in n/m steps, and a run with growing batches may be shorter than
    that. Pass `every` to `minimize` to record more often.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range, a batch of more examples than there are, an update that needs more
    than a gradient, or two learning rates.

    **Example:** Linear regression with noisy labels. The batch grows from 8 examples as the gradient sinks into its
    noise.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> X = rng.normal(size=(1000, 2))
    >>> y = X @ [2.0, -1.0] + 0.3 * rng.normal(size=1000)
    >>> problem = fl.FiniteSum(lambda w, batch: (batch[0] @ w - batch[1]) ** 2, (X, y), batch_size=8)
    >>> solution = fl.minimize(problem, np.zeros(2), fl.descent.adadagrad(batch_size=8), steps=100, key=0)
    >>> print(solution.x.round(1), "final batch size", solution.state.batch_size)
    [ 2. -1.] final batch size 1000
    ```
    """
    check_flag("replace", replace)
    has_default_test = test is None
    test = resolve_batch_size_test(test)
    check_batch_size_settings(MIN_BATCH_SIZE if batch_size is None else batch_size, max_batch_size, test_interval)

    # The user's own `update` has its own learning rate.
    if update is None:
        update = _make_default_optimizer(step_size, initial_accumulator)
    else:
        warn_of_ignored_options(
            "with an `update`", initial_accumulator=differs_from_default(initial_accumulator, _DEFAULT_ACCUMULATOR)
        )
        if step_size is not None:
            raise InputError(
                "step_size", got=step_size, expected="None with an update, which has its own learning rate"
            )
        update = _as_first_order_optimizer(update)

    return AdAdaGrad(
        optimizer=update,
        test=test,
        batch_size=batch_size,
        max_batch_size=max_batch_size,
        test_interval=test_interval,
        draws_with_replacement=bool(replace),
        has_default_test=has_default_test,
    )


def _make_default_optimizer(step_size: float | optax.Schedule | None, initial_accumulator: float) -> Optimizer:
    """Build AdaGradNorm with a constant step size, or with a schedule over the number of examples."""
    check_positive("initial_accumulator", initial_accumulator)
    if callable(step_size):
        return optimizer(_by_samples, initial_accumulator=initial_accumulator, schedule=step_size)

    if step_size is None:
        step_size = _DEFAULT_STEP_SIZE
    check_positive("step_size", step_size)
    return optimizer(adagrad_norm, initial_accumulator=initial_accumulator, learning_rate=step_size)


def _as_first_order_optimizer(update: Optimizer | optax.GradientTransformation) -> Optimizer:
    """Convert the user's `update` to an `Optimizer`, and refuse one that needs more than the gradient of a batch."""
    if not isinstance(update, Optimizer):
        if not is_transformation(update):
            raise InputError("update", got=type(update).__name__, expected="optimizer(…), or an Optax transformation")
        update = optimizer(update)

    unavailable = sorted(update.extra_arguments & {"vector", "hvp", "per_example_gradients"})
    if unavailable:
        got = f"{update.label}, which needs {', '.join(unavailable)}"
        raise InputError("update", got, expected="one that needs only gradients")
    return update
