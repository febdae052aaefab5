"""Sinkhorn–Newton–Sparse: entropic optimal transport to full precision in a few Newton steps.

Solves min_P ⟨P, C⟩ + (1/η) Σ P_ij log P_ij over plans with row sums a and column sums b. The plan is
P_ij = exp(η(x_i + y_j − C_ij) − 1), and x and y are the maximum of a concave function f. After Sinkhorn's updates,
which bring P close to a sparse matrix, Newton's method solves with P_s, the largest entries of P, instead of P:

    [diag(P1)  P_s      ] [dx]         [a − P1 ]
    [P_sᵀ      diag(Pᵀ1)] [dy] = 1/η · [b − Pᵀ1]

| paper        | here                                                       |
|--------------|------------------------------------------------------------|
| η            | `eta`, for costs whose range is 1                          |
| r, c         | `a`, `b`                                                   |
| N₁, N₂       | `warm_up`, `steps`                                         |
| λ, ρ         | `density`, `threshold`                                     |
| x, y         | `plan.potentials`                                          |

Source: X. Tang, M. Shavlovsky, H. Rahmanian, E. Tardini, K. K. Thekumparampil, T. Xiao and L. Ying, *Accelerating
Sinkhorn Algorithm with Sparse Newton Iterations*, ICLR 2024 (arXiv 2401.12253), Algorithm 1.

Guarantee: f never falls at fixed η. With a unique solution of the problem without entropy, P has O(n) entries that
matter after enough updates, so that a Newton step costs as much as one of Sinkhorn's.

Departures: by default η grows by factors of 4 from 10, with a few steps at each value; `warm_up` gives the paper's
single start, which stalls on many point clouds. Each Newton step ends by scaling the rows, so that P1 = a: that leaves
a system for y alone, and f cannot fall by overflow. No step is longer than 100/η. Up to a million entries (n·m ≤ 2²⁰) P
is stored, and conjugate gradients have a Cholesky factor in float32 as preconditioner. Above, the plan between groups
of points is the initial point, and L-BFGS continues from there (`groups`). If that fails, or with `warm_up`, `density`
or `threshold`, Newton's system has at most the largest 64 entries of each row. The paper's term for the shift of x
against y is not needed, since conjugate gradients ignore it. Outside `jit` and without these three options, empty bins
are left out first, and a plan that needs few of Sinkhorn's updates gets only these, with a stored kernel of up to 1 GB.

Use it for entropic plans and their derivatives. For the cost of transport alone, up to a few thousand points, an exact
solver (`ot.emd2` of POT) is faster.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int
from numpy.typing import ArrayLike

from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.checkpoints.saved_run import SavedRun
from ..core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ..core.errors import (
    InputError,
    check_count,
    check_flag,
    check_positive,
    is_inside_jax_transform,
    is_traced,
    warn_user,
)
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason, stop_flags, using_point_transform
from ..core.running.options import WatchOptions, check_options
from ..parts._ignored import warn_of_ignored_options
from ..parts._paper import check_paper
from ._empty_bins import extend_potentials, find_support, restrict_to_support
from ._stored_scaling import solve_on_host
from ._tensors import refuses_torch_gradients
from .cost import Cost, CostArgument
from .cost_range import (
    BLURRED_PLAN_WARNING,
    EXTREME_RANGE_RATIO,
    compute_unavoidable_cost,
    estimate_typical_range,
    is_concrete,
    subtract_cost_offset,
)
from .groups import (
    STEPS_PER_PRECONDITIONER,
    Refining,
    extend_coarse_potentials,
    make_coarse_problem,
    order_similar_columns,
    refine_potentials,
)
from .inputs import check_marginals, make_costs, standardize_costs, to_real_like, to_step_count
from .newton import Iterate, Kept, newton_step
from .plan import Plan, attach_implicit_derivatives
from .quasi_newton import Memory

__all__ = ["NewtonPlan", "sinkhorn_newton_sparse"]

_DEFAULT_ETA = 1200.0  # for costs whose usual range is 1

# The relative rounding error of the plan's entries is about η times the machine epsilon. These limit η.
_MAX_ROUNDING = 0.01
_MAX_ROUNDING_WITH_EXTREMES = 3e-3
_MAX_ETA_WITH_EXTREMES = 1e9

# η grows in levels. The next begins at a small marginal error, or after a number of Newton steps.
_FIRST_ETA = 10.0
_ETA_FACTOR = 4.0
_LEVEL_TOLERANCE = 0.01
_MAX_LEVEL_STEPS = 20
_UPDATES_PER_LEVEL = 2  # of Sinkhorn's

# The paper's settings for random and for squared costs.
_PAPER_WARM_UP = 20
_PAPER_ENTRIES_PER_POINT = 2

_MAX_GROUPED_ERROR = 5e-4  # a plan with this marginal error is safely a success, and not worth a second method

_UNLIMITED_STEPS = 2**31 - 1  # steps
_RECORDED_STEPS = 1000  # whose errors are kept
_CHUNK_ENTRIES = 2**23  # entries times steps between two checks of the progress and of Ctrl-C


class NewtonPlan(Plan):
    """A plan, with the steps that it took.

    **Further fields:** `newton_steps`, at the last η; `products`, steps of conjugate gradients at all values of η;
    `errors` and `values`: the marginal error and η times the dual value, before these Newton steps and after each, up
    to 1,000; inside `jit` NaN follows. With the default η it is no success where extreme costs have blurred it.
    """

    newton_steps: Int[Array, ""]
    products: Int[Array, ""]
    errors: Float[Array, " steps"]
    values: Float[Array, " steps"]
    has_default_eta: bool = eqx.field(static=True, default=False, kw_only=True)
    unscaled: tuple[str, ...] = eqx.field(static=True, default=(), kw_only=True)

    @property
    def success(self) -> Any:
        return False if self._is_blurred else super().success

    @property
    def warnings(self) -> tuple[str, ...]:
        return (*self.unscaled, BLURRED_PLAN_WARNING.format("eta")) if self._is_blurred else self.unscaled

    @property
    def _is_blurred(self) -> bool:
        """Whether extreme costs have left the default η far too small for the usual costs."""
        if not self.has_default_eta or not is_concrete(self.kernel):
            return False
        return 0 < estimate_typical_range(self.kernel) < 0.9 * _DEFAULT_ETA / EXTREME_RANGE_RATIO

    def _headline(self) -> str:
        return f"{super()._headline()} after {int(self.newton_steps)} Newton steps"


@refuses_torch_gradients
@accepts_run_options
def sinkhorn_newton_sparse(
    x: ArrayLike | None = None,
    y: ArrayLike | None = None,
    *,
    cost: CostArgument = None,
    a: ArrayLike | None = None,
    b: ArrayLike | None = None,
    eta: float | None = None,
    tolerance: float = 1e-8,
    steps: int = 50,
    warm_up: int | None = None,
    density: float | None = None,
    threshold: float | None = None,
    growing: bool = False,
    standardize: bool = False,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> NewtonPlan:
    """Match two point clouds by entropic optimal transport (Tang et al. 2024).

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d).
    - `cost`: a function of two points, by default their squared distance; or, without `x` and `y`, a matrix (n, m).
    - `a`, `b`: weights of at least 0 with equal totals, of shapes (n,) and (m,); by default all equal.
    - `eta`: η, for costs whose range is 1: the larger, the nearer to a plan without entropy, and the harder in float32.
      By default 1200; outside `jit` that is for the range without extreme costs, such as those of a forbidden pair.
    - `tolerance`: the marginal error that ends the run; at least η times the machine epsilon.
    - `steps`: the limit on the Newton steps at the last η.
    - `warm_up`: Sinkhorn updates at the last η, in place of the initialization with growing η.
    - `density`: Newton's system keeps this fraction of the plan's entries, the largest; or
    - `threshold`: those of at least this fraction of their row. By default it keeps all that the memory holds.
    - `growing`: whether more are kept, by a factor of 2, after each step that does not halve the error.
    - `standardize`: whether squared distances count each coordinate in its standard deviation. The points stay in
      their units. Without it there is a warning where one coordinate hides another.
    - `paper`: whether to run the paper's two stages at any size. `warm_up` is then 20 by default, and `density` keeps
      two entries for each point of the larger cloud, as in its experiments with random and squared costs.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** the plan, see `Plan`. Check its `success`; `marginal_error` is the fraction of the mass that is not
    where it should be. Ctrl-C ends the run with the plan so far.

    It can be used inside `jit`, `vmap` and derivatives, which hold η in units of the costs fixed.

    **Raises:** `InputError` for arguments that cannot be used.

    **Example:** On a line the optimal plan matches the points in sorted order.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> x, y = np.array([[0.0], [1.0], [2.0]]), np.array([[2.5], [0.5], [1.5]])
    >>> plan = fl.transport.sinkhorn_newton_sparse(x, y)
    >>> print(plan.dense().argmax(axis=1), f"cost {plan.cost:.2f}")
    [1 2 0] cost 0.25
    ```
    """
    check_paper(paper, "the paper keeps a fixed number of entries", growing=growing is True)
    check_options(options, WatchOptions)
    costs, scale_warnings = standardize_costs(make_costs(x, y, cost), x, standardize)
    costs, offset = subtract_cost_offset(costs)
    has_default_eta = eta is None
    eta = _DEFAULT_ETA if eta is None else eta
    _check_eta(eta, costs.scale.dtype)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)
    check_flag("growing", growing)
    if warm_up is not None:
        check_count("warm_up", warm_up, 1)
    _check_sparsity(density, threshold, growing)
    a, b = check_marginals(costs, a, b)
    if paper:
        warm_up = _PAPER_WARM_UP if warm_up is None else warm_up
        if density is None and threshold is None:
            density = min(_PAPER_ENTRIES_PER_POINT / min(costs.shape), 1.0)

    # The solver sees constants, and its system is that of the smaller side. Derivatives are attached to its result.
    is_transposed = costs.shape[0] < costs.shape[1]
    solver_costs, solver_a, solver_b = jax.lax.stop_gradient((costs, a, b))
    if is_transposed:
        solver_costs, solver_a, solver_b = solver_costs.T, solver_b, solver_a
    kept = Kept(
        density=None if density is None else to_real_like(density, a),
        threshold=None if threshold is None else to_real_like(threshold, a),
        is_growing=jnp.asarray(growing),
    )
    warm_up_updates = None if warm_up is None else to_step_count(warm_up)
    chooses_method = warm_up is None and density is None and threshold is None
    newton_id = "newton-continuation" if warm_up is None else "sinkhorn-newton-sparse"

    def solve(cost_unit: float | Array, eta: float, min_tolerance: float = 0.0) -> NewtonPlan:
        """Compute the plan at this η for the costs divided by `cost_unit`."""
        final_eta = to_real_like(eta, a)
        rounding = final_eta * jnp.finfo(a.dtype).eps
        max_error = jnp.maximum(jnp.maximum(to_real_like(tolerance, a), min_tolerance), rounding)
        inverse_unit = to_real_like(1 / cost_unit, a)
        problem = _Problem(
            solver_costs.times(inverse_unit), solver_a, solver_b, final_eta, max_error, kept, to_step_count(steps)
        )
        result = (
            _solve_without_empty_bins(problem, options)
            if chooses_method
            else _solve_by_newton(problem, warm_up_updates)
        )
        result = _trim_records(result)

        u, v = (result.v, result.u) if is_transposed else (result.u, result.v)
        eta_for_costs = final_eta * inverse_unit
        kernel = costs.times(eta_for_costs)
        u, v = attach_implicit_derivatives(kernel, a, b, u, v)
        return NewtonPlan(
            kernel=kernel,
            u=u,
            v=v,
            a=a,
            b=b,
            eta=eta_for_costs,
            newton_steps=result.steps,
            products=result.cg_steps,
            errors=result.errors,
            values=result.values,
            tolerance=max_error,
            steps=result.steps,
            offset=offset,
            has_default_eta=has_default_eta,
            unscaled=scale_warnings,
            algorithm_ids=result.algorithm_ids or (newton_id,),
            **stop_flags(),
        )

    full_range = solver_costs.spread()
    full_range = jnp.where(full_range > 0, full_range, 1)
    if has_default_eta and not is_traced((costs, a, b, tolerance, steps, full_range)):
        usual = estimate_typical_range(solver_costs)
        if 0 < EXTREME_RANGE_RATIO * usual < full_range:
            plan = _solve_despite_extremes(solve, solver_costs, float(full_range), usual)
            for message in plan.warnings[len(scale_warnings) :]:
                warn_user(message)
            return plan
    return solve(full_range, eta)


def _check_eta(eta: float, dtype: np.dtype) -> None:
    """Refuse an η that is not positive, or at which rounding errors would spoil the plan's entries."""
    check_positive("eta", eta)
    max_eta = _MAX_ROUNDING / jnp.finfo(dtype).eps
    if not is_traced(eta) and eta > max_eta:
        raise InputError("eta", got=eta, expected=f"at most {max_eta:.2g} in {8 * dtype.itemsize} bits")


def _check_sparsity(density: float | None, threshold: float | None, growing: bool) -> None:
    """Check the arguments that say which entries Newton's system keeps."""
    if density is not None and threshold is not None:
        raise InputError("threshold", got=threshold, expected="None, where `density` is given")
    for name, fraction in {"density": density, "threshold": threshold}.items():
        if fraction is not None:
            check_positive(name, fraction)
            if not is_traced(fraction) and fraction > 1:
                raise InputError(name, got=fraction, expected="at most 1")
    warn_of_ignored_options(
        "without `density` or `threshold`", growing=growing and density is None and threshold is None
    )


def _solve_despite_extremes(
    solve: Callable[..., NewtonPlan], costs: Cost, full_range: float, typical_range: float
) -> NewtonPlan:
    """Compute a plan for costs of which a few are extreme, so that `full_range` is far above `typical_range`.

    `solve(cost_unit, eta, min_tolerance)` computes the plan for the costs divided by `cost_unit`. The optional
    `min_tolerance` is a lower limit for its tolerance. A larger η / cost_unit gives a sharper plan, but is harder to
    solve.

    Two sharp plans are tried, and the first that meets its marginals is returned. The fallback is a blurred plan, with
    the default η for the full range.
    """
    # Rounding errors in the plan's entries grow as η times the costs that the plan uses, which limits η.
    eps = float(jnp.finfo(costs.scale.dtype).eps)
    max_eta = min(_MAX_ROUNDING_WITH_EXTREMES / eps, _MAX_ETA_WITH_EXTREMES)

    def attempt(cost_unit: float, eta: float, min_tolerance: float) -> NewtonPlan | None:
        """Return the plan, or None if it misses its marginals or would be no sharper than the fallback."""
        is_sharper = eta / cost_unit > _DEFAULT_ETA / full_range
        if not is_sharper:
            return None
        plan = solve(cost_unit, eta, min_tolerance)
        return plan if plan.has_its_sums or plan.interrupted else None

    # First measure the costs in their typical range, which works if the plan can avoid the extreme ones. Every plan
    # must use some cost as large as `unavoidable_cost`, so that cost limits η and sets the rounding error.
    unavoidable_cost = float(compute_unavoidable_cost(costs))
    typical_eta = min(_DEFAULT_ETA, max_eta * typical_range / unavoidable_cost) if unavoidable_cost else _DEFAULT_ETA
    rounding_error = typical_eta * unavoidable_cost / typical_range * eps
    plan = attempt(typical_range, typical_eta, min_tolerance=rounding_error)
    if plan is not None:
        return plan

    # Then measure the costs in their full range, and raise η to keep the same sharpness, as far as rounding allows.
    equally_sharp_eta = _DEFAULT_ETA * full_range / typical_range
    plan = attempt(full_range, min(equally_sharp_eta, max_eta), min_tolerance=0.0)
    if plan is not None:
        return plan

    # Both attempts have failed, so compute the fallback.
    return solve(full_range, _DEFAULT_ETA)


class _Problem(NamedTuple):
    """Costs whose range is 1 with their marginals, the final η, and the settings of Newton's method at that η."""

    cost: Cost
    a: Array
    b: Array
    eta: Array
    tolerance: Array
    sparsity_rule: Kept
    max_steps: Array


class _Result(NamedTuple):
    """The potentials, the counts of steps, and the marginal error and dual value before and after each Newton step."""

    u: Array
    v: Array
    steps: Array
    cg_steps: Array
    errors: Array
    values: Array
    algorithm_ids: tuple[str, ...] = ()  # empty for Newton's method, and inside compiled code

    @property
    def last_error(self) -> Array:
        return self.errors[jnp.minimum(self.steps, _RECORDED_STEPS)]


class Run(NamedTuple):
    """The state of Newton's method with growing η."""

    eta: Float[Array, ""]
    iterate: Iterate
    steps: Int[Array, ""]  # Newton steps at this level
    trace: Float[Array, "2 steps"]  # the marginal error and the dual value, at its start and after each step


def _trim_records(result: _Result) -> _Result:
    """Cut off the unused ends of the recorded errors and values, which is possible only outside `jit`."""
    if is_traced((result.steps, result.cg_steps, result.errors, result.values)):
        return result
    length = int(result.steps) + 1
    return result._replace(errors=result.errors[:length], values=result.values[:length])


def _solve_by_newton(problem: _Problem, warm_up: Array | None, start: Run | None = None) -> _Result:
    """Run Newton's method at a growing sequence of values of η, up to `problem.eta`.

    `warm_up` is None, or a number of Sinkhorn's updates with which to begin. With a number, the run skips the sequence
    and starts at the final η.

    Inside a JAX transformation the run is one compiled loop. Otherwise it proceeds in chunks, between which progress,
    checkpoints and Ctrl-C are handled.
    """
    run = start or _start_run(problem.a, problem.b, problem.eta, warm_up)
    if is_inside_jax_transform():
        run, _ = _advance_run(problem, warm_up, run, to_step_count(_UNLIMITED_STEPS))
        return _collect_result(run)

    # The host loop's state is the run and its number of iterations. An iteration raises η or takes one Newton step.
    def advance(state: tuple[Run, int], until: int) -> tuple[Run, int]:
        run, iterations = state
        run, new_iterations = _advance_run(problem, warm_up, run, to_step_count(until - iterations))
        return run, iterations + int(new_iterations)

    def compute_metrics(state: tuple[Run, int]) -> dict[str, float]:
        run, _ = state
        return {"marginal_error": _get_last_error(run), "eta": float(run.eta)}

    def get_potentials(state: tuple[Run, int]) -> tuple[Array, Array]:
        run, _ = state
        return run.iterate.u, run.iterate.v

    iterations_per_chunk = max(_CHUNK_ENTRIES // math.prod(problem.cost.shape), 1)
    run, _ = run_host_loop(
        "sinkhorn_newton_sparse",
        (run, 0),
        advance,
        steps=None,  # the run ends by its own limits
        chunk=iterations_per_chunk,
        count=lambda state: state[1],  # the number of iterations
        compute_metrics=compute_metrics,
        get_point=get_potentials,
        identity={"newton_steps": problem.max_steps},  # a checkpoint is resumed only with the same step limit
    ).state

    # A run that was stopped early jumps to the final η, so that its marginal error says how good the plan is.
    if run.eta < problem.eta:
        run = _jump_to_final_eta(problem, warm_up, run, max_iterations=iterations_per_chunk)
    return _collect_result(run)


def _jump_to_final_eta(problem: _Problem, warm_up: Array | None, run: Run, max_iterations: int) -> Run:
    """Move an unfinished run to the final η, where it takes Sinkhorn's updates but no Newton step.

    `_advance_run` raises η once the steps at the current η are used up, and from half the final η it goes straight to
    the final η. So the run is put into that state first.
    """
    half_final_eta = problem.eta / 2
    rescaled_iterate = run.iterate._replace(u=run.iterate.u * (half_final_eta / run.eta))  # u is proportional to η
    exhausted_run = run._replace(eta=half_final_eta, iterate=rescaled_iterate, steps=to_step_count(_MAX_LEVEL_STEPS))

    without_newton_steps = problem._replace(max_steps=to_step_count(0))
    final_run, _ = _advance_run(without_newton_steps, warm_up, exhausted_run, to_step_count(max_iterations))
    return final_run


def _get_last_error(run: Run | Refining) -> float:
    return float(np.asarray(run.trace)[0, min(int(run.steps), _RECORDED_STEPS)])


@jit_run_once
def _collect_result(run: Run | Refining, orders: tuple[Array, Array] | None = None) -> _Result:
    """Extract the result of a run. If its rows and columns were permuted by `orders`, that is undone."""
    u = run.iterate.u
    v = run.iterate.v
    if orders is not None:
        row_order, column_order = orders
        u = jnp.zeros_like(u).at[row_order].set(u)
        v = jnp.zeros_like(v).at[column_order].set(v)
    errors, values = run.trace
    return _Result(u, v, run.steps, run.iterate.cg_steps, errors, values)


def _solve_without_empty_bins(problem: _Problem, options: WatchOptions) -> _Result:
    """Solve a problem on the bins that have mass, and extend the potentials to the others."""
    support = find_support(problem.a, problem.b, problem.tolerance)
    algorithm = "transport plan" if support is None else "transport plan without empty bins"
    stored_run = restart_if_changed(algorithm, options.get("checkpoint"), functools.partial(_read_stored_run, problem))
    if stored_run is not None:
        return _solve_by_newton(problem, None, stored_run)
    if support is None:
        return _solve_by_fastest_method(problem)

    cost, a, b = restrict_to_support(problem.cost, problem.a, problem.b, support)
    reduced = problem._replace(cost=cost, a=a, b=b)
    extend = functools.partial(extend_potentials, problem.cost.times(problem.eta), problem.a, problem.b, support)

    # Newton's dense system is that of the columns, so these must be the smaller side.
    is_transposed = len(a) < len(b)
    if is_transposed:
        reduced = reduced._replace(cost=cost.T, a=b, b=a)

    def to_all_bins(potentials: tuple[Array, Array]) -> tuple[Array, Array]:
        u, v = (jnp.asarray(potential, a.dtype) for potential in potentials)
        return extend((v, u) if is_transposed else (u, v))

    with using_point_transform(to_all_bins):
        result = _solve_by_fastest_method(reduced)
    u, v = to_all_bins((result.u, result.v))
    return result._replace(u=u, v=v)


def _read_stored_run(problem: _Problem, saved: SavedRun) -> Run | None:
    """Return a run whose next level begins at the stored potentials and their η, or None if they are still 0."""
    u, _ = stored_point_like(saved, (problem.a, problem.b))
    if not u.any():
        return None
    eta = to_real_like(saved.history["eta"][-1], u) if "eta" in saved.history else problem.eta
    run = _start_run(problem.a, problem.b, problem.eta, None)
    return run._replace(eta=eta / _ETA_FACTOR, iterate=run.iterate._replace(u=u / _ETA_FACTOR))


def _solve_by_fastest_method(problem: _Problem) -> _Result:
    """Try Sinkhorn's updates, then groups if the plan cannot be stored, and last Newton's method."""
    smooth = _try_sinkhorn_on_host(problem)
    if smooth is not None:
        return smooth._replace(algorithm_ids=("sinkhorn",))
    if problem.cost.fits:
        return _solve_by_newton(problem, None)

    # Groups fail where no points are alike, as in many dimensions. Such a plan is sparse, which suits Newton's method.
    grouped = _solve_by_groups(problem)
    has_failed = grouped.last_error > jnp.maximum(problem.tolerance, _MAX_GROUPED_ERROR)
    if is_inside_jax_transform():
        # Under `vmap` a branch would always run, whereas a loop without iterations costs nothing.
        start = _start_run(problem.a, problem.b, problem.eta, None)
        run, _ = _advance_run(problem, None, start, jnp.where(has_failed, _UNLIMITED_STEPS, 0))
        sparse = _collect_result(run)
    elif has_failed and current_stop_reason() is None:
        sparse = _solve_by_newton(problem, None)
    else:
        return grouped._replace(algorithm_ids=("multiscale-l-bfgs",))
    is_better = has_failed & (sparse.last_error < grouped.last_error)
    best = jax.tree.map(functools.partial(jnp.where, is_better), sparse, grouped)
    return best._replace(algorithm_ids=("multiscale-l-bfgs", "newton-continuation"))


def _solve_by_groups(problem: _Problem) -> _Result:
    """Solve a problem that is too large to store: first between groups of similar points, then whole by L-BFGS.

    The stages are separate compiled programs, since compiling them as one takes 160 MB more.
    """
    # Sort similar rows and columns together. The coarse problem has one row and one column for each group, and Newton's
    # method solves it roughly. `orders` are the two permutations, which `_collect_result` undoes.
    eta = problem.eta
    orders, (cost, a, b), (coarse_cost, coarse_a, coarse_b) = _form_groups(problem.cost, problem.a, problem.b)
    coarse_problem = problem._replace(
        cost=coarse_cost,
        a=coarse_a,
        b=coarse_b,
        tolerance=to_real_like(_LEVEL_TOLERANCE, a),  # a rough solution suffices
        max_steps=to_step_count(_MAX_LEVEL_STEPS),
    )

    # Without a warm-up, Newton's method runs through its whole sequence of growing η.
    no_warm_up = None
    coarse_start = _start_run(coarse_a, coarse_b, eta, no_warm_up)
    coarse_run, _ = _advance_run(coarse_problem, no_warm_up, coarse_start, to_step_count(_UNLIMITED_STEPS))

    # Refine the coarse solution on the sorted problem by L-BFGS. Under a JAX transformation, that is one compiled loop.
    start = _start_from_groups(cost, a, b, coarse_run, eta)
    if is_inside_jax_transform():
        return _collect_result(refine_potentials(cost, a, b, eta, start, problem.tolerance, problem.max_steps), orders)

    # Otherwise run in chunks, with progress and checkpoints. Each chunk continues up to the step number `until`.
    def get_potentials(state: Refining) -> tuple[Array, Array]:
        result = _collect_result(state, orders)
        return result.u, result.v

    loop = run_host_loop(
        "sinkhorn_newton_sparse",
        start,
        lambda state, until: refine_potentials(cost, a, b, eta, state, problem.tolerance, to_step_count(until)),
        int(problem.max_steps),
        chunk=STEPS_PER_PRECONDITIONER,  # L-BFGS renews its preconditioner at this interval
        count=lambda state: int(state.steps),
        compute_metrics=lambda state: {"marginal_error": _get_last_error(state)},
        get_point=get_potentials,
    )
    return _collect_result(loop.state, orders)


def _try_sinkhorn_on_host(problem: _Problem) -> _Result | None:
    """Solve a smooth problem by Sinkhorn's updates in NumPy. Return None if that is impossible or would be slow.

    It needs concrete arrays on a CPU. The result counts no Newton steps, and records only the final marginal error and
    dual value.
    """
    cost, a, b, eta, tolerance = problem.cost, problem.a, problem.b, problem.eta, problem.tolerance
    if is_inside_jax_transform() or is_traced((cost, a, b, eta, tolerance)) or jax.default_backend() != "cpu":
        return None

    # The attempt is a single step of a host loop, so that a checkpoint can hold its result. The state is (u, v, error),
    # and the error NaN means that `solve_on_host` gave up.
    unsolved = (np.zeros(len(a)), np.zeros(len(b)), math.nan)

    def solve(_state: tuple[np.ndarray, np.ndarray, float], _step: int) -> tuple[np.ndarray, np.ndarray, float]:
        solution = solve_on_host(cost.times(eta), a, b, float(tolerance))
        return unsolved if solution is None else solution

    u, v, error = run_host_loop(
        "sinkhorn",
        unsolved,
        solve,
        steps=1,
        compute_metrics=lambda state: {"marginal_error": state[2]},
        get_point=lambda state: state[:2],
    ).state
    if math.isnan(error):
        return None

    errors = np.array([error], a.dtype)
    values = np.array([np.asarray(a) @ u + np.asarray(b) @ v], a.dtype)
    no_steps = np.int32(0)
    fields = {
        "u": u.astype(a.dtype),
        "v": v.astype(a.dtype),
        "steps": no_steps,
        "cg_steps": no_steps,
        "errors": errors,
        "values": values,
    }
    return _Result(**jax.device_put(fields))


@jit_run_once
def _form_groups(
    cost: Cost, a: Array, b: Array
) -> tuple[tuple[Array, Array], tuple[Cost, Array, Array], tuple[Cost, Array, Array]]:
    """Sort similar rows and columns together. Return both orders, the sorted problem, and that between its groups."""
    row_order = order_similar_columns(cost.T)
    column_order = order_similar_columns(cost)
    sorted_problem = (cost.at(row_order).T.at(column_order).T, a[row_order], b[column_order])
    return (row_order, column_order), sorted_problem, make_coarse_problem(*sorted_problem)


@jit_run_once
def _start_from_groups(cost: Cost, a: Array, b: Array, coarse_run: Run, eta: Array) -> Refining:
    """Extend the solution between groups to all rows and columns, as the start of L-BFGS."""
    kernel = cost.times(eta)
    u, v, column_sums = _run_sinkhorn(
        kernel, a, b, extend_coarse_potentials(kernel, a, coarse_run.iterate.v, b), _UPDATES_PER_LEVEL
    )
    start = coarse_run.iterate._replace(u=u, v=v, column_sums=column_sums)
    trace = jnp.full_like(coarse_run.trace, jnp.nan).at[:, 0].set(start.error_and_value(a, b))
    return Refining(start, Memory.empty(b), jnp.int32(0), trace)


def _run_sinkhorn(kernel: Cost, a: Array, b: Array, u: Array, updates: int | Array) -> tuple[Array, Array, Array]:
    """Take some of Sinkhorn's updates of both sides from `u`. Return u, v and the column sums."""

    def update(_: Array, state: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        u, _, _ = state
        v = jnp.log(b) - kernel.T.log_sums(u)
        u, column_sums = kernel.balanced(v, a, u)
        return u, v, column_sums

    return jax.lax.fori_loop(0, updates, update, (u, b, b))


@jit_run_once
def _start_run(a: Array, b: Array, eta: Array, warm_up: Array | None) -> Run:
    """Make a run that looks finished with the level before the first, so that its next iteration begins that one."""
    first_eta = eta if warm_up is not None else jnp.minimum(_FIRST_ETA, eta)
    start = Iterate(
        jnp.zeros_like(a), jnp.zeros_like(b), column_sums=b, density_growth=jnp.ones_like(eta), cg_steps=jnp.int32(0)
    )
    trace = jnp.full((2, _RECORDED_STEPS + 1), jnp.nan, a.dtype)
    return Run(first_eta / _ETA_FACTOR, start, jnp.int32(0), trace)


@jit_adaptive_effort
def _advance_run(problem: _Problem, warm_up: Array | None, run: Run, max_iterations: Array) -> tuple[Run, Array]:
    """Continue Newton's method at growing η for at most `max_iterations`. Return the run and the iterations taken.

    Each value of η is a level. One iteration of the loop does one of two things:

    - Begin the next level, with `warm_up` Sinkhorn updates (None for the default number).
    - Take one Newton step at the current level.
    """
    cost, a, b, final_eta, tolerance, sparsity_rule, max_steps = problem
    cost = cost.stored()  # as an explicit matrix, if that fits in memory

    def begin_next_level(run: Run) -> Run:
        """Raise η, scale the potential u in proportion, take a few of Sinkhorn's updates, and clear the trace."""
        old_eta, old_iterate = run.eta, run.iterate
        eta = jnp.minimum(_ETA_FACTOR * old_eta, final_eta)
        update_count = _UPDATES_PER_LEVEL if warm_up is None else warm_up
        u, v, column_sums = _run_sinkhorn(cost.times(eta), a, b, old_iterate.u * (eta / old_eta), update_count)
        iterate = old_iterate._replace(u=u, v=v, column_sums=column_sums)

        # The trace has a column for the start and for each Newton step, with the marginal error and the dual value.
        empty_trace = jnp.full_like(run.trace, jnp.nan)
        trace = empty_trace.at[:, 0].set(iterate.error_and_value(a, b))
        return Run(eta=eta, iterate=iterate, steps=jnp.int32(0), trace=trace)

    def take_newton_step(run: Run) -> Run:
        iterate = newton_step(cost.times(run.eta), a, b, run.iterate, sparsity_rule)
        step = run.steps + 1
        trace = run.trace.at[:, step].set(iterate.error_and_value(a, b))
        return Run(eta=run.eta, iterate=iterate, steps=step, trace=trace)

    def is_level_done(run: Run) -> Array:
        """Return whether the level has converged or used up its steps. Only the last has the user's limits."""
        is_last = run.eta >= final_eta
        has_converged = run.iterate.marginal_error(b) <= jnp.where(is_last, tolerance, _LEVEL_TOLERANCE)
        return has_converged | (run.steps >= jnp.where(is_last, max_steps, _MAX_LEVEL_STEPS))

    def is_unfinished(state: tuple[Run, Array]) -> Array:
        run, iteration = state
        return ((run.eta < final_eta) | ~is_level_done(run)) & (iteration < max_iterations)

    def iterate_once(state: tuple[Run, Array]) -> tuple[Run, Array]:
        run, iteration = state
        return jax.lax.cond(is_level_done(run), begin_next_level, take_newton_step, run), iteration + 1

    return jax.lax.while_loop(is_unfinished, iterate_once, (run, jnp.int32(0)))
