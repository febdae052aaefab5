"""Last-iterate stochastic mirror descent: step sizes whose last point is as good as an average.

Solves min_{x ∈ X} f(x) + h(x), f and h convex, h (with the set X in it) simple, from stochastic subgradients g_t of f.
For t = 1, …, T, with D the Bregman divergence of a mirror map ψ,

    x_{t+1} = argmin_u h(u) + ⟨g_t, u − x_t⟩ + D(u, x_t) / η_t;   the answer is x_{T+1}

| `kind`               | η_t                                                | T       | f + h                  |
|----------------------|----------------------------------------------------|---------|------------------------|
| `"decreasing"`       | min(1/(2L), η / t^{1/p})                           | unknown | convex                 |
| `"constant"`         | min(1/(2L), η / T^{1/p})                           | known   | convex                 |
| `"linear"`           | min(1/(2L), η (T − t + 1) / T^{1 + 1/p})           | known   | convex                 |
| `"strong"`           | 1 / (μ (t + s + 2κ))                               | unknown | strongly convex        |
| `"strong_twice"`     | 2 / (μ (t + 1 + s + 4κ))                           | unknown | strongly convex        |
| `"strong_two_phase"` | 1 / (μc) for t ≤ ⌈T/2⌉, then 2 / (μ(2c + t − ⌈T/2⌉)) | known | strongly convex        |

where c = 1 + s + 2κ.

| paper          | here                                                                        |
|----------------|-----------------------------------------------------------------------------|
| η, T, L        | `learning_rate`, `steps`, `smoothness`; κ = L/μ                             |
| μ_f or μ_h     | `strong_convexity`, with `strong_part` "f" (s = 0) or "h" (s = 1)           |
| p              | `moment`: the noise has a finite p-th moment; 2 where its variance is finite |
| ψ, h           | `mirror` and `prox`, from `fallline.parts`                                  |

Source: Z. Liu and Z. Zhou, *Revisiting the Last-Iterate Convergence of Stochastic Gradient Methods*, ICLR 2024
(arXiv 2312.08531), the algorithm CSMD and the step sizes of its theorems.

Guarantee, for 0 ≤ f(x) − f(y) − ⟨f'(y), x − y⟩ ≤ (L/2) ‖x − y‖² + M ‖x − y‖, noise of variance σ² and D₁ = D(x*, x₁),
in expectation and with high probability:
linear O(L D₁/T + (D₁/η + η (M² + σ²)) / √T), the others of p = 2 with a log T more; strongly convex
O(LD₁ / T or exp(−T/2κ) + (M² + σ²) log T / (μT)); heavy tails Õ(T^{−(p−1)/p}), for L = 0 and `UniformlyConvex(p)`.

Departures: the rates and the convex step sizes are the paper's; those of the strongly convex case and of heavy tails
are recalled, not checked against its text, so families rather than exact constants. A count beyond T keeps the last
positive step. ψ of the p-norm is scaled to be 1-strongly convex, as the theorems require.
The paper's η needs the distance to the solution. Without a `learning_rate`, η_t is max_s ‖x_s − x₁‖ / √(Σ_s ‖g_s‖²)
over s ≤ t, which is DoG (Ivgi, Hinder and Carmon, ICML 2023), times 2 (T − t + 1) / T for "linear". The guarantee does
not cover that.

With `smoothness` 0 (f is only Lipschitz, or L is unknown) nothing limits the steps, and a large η may diverge on a
smooth f. Tune η for each schedule; "linear" needs about three times that of the others. Use it for convex objectives if
the last point is the result. With an L1 penalty the last point may have fewer zeros than the minimizer. There is no
guarantee for objectives that are not convex.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, ArrayLike, Float, Int, PyTree

from ..core.algorithms._marks import with_algorithm, with_planner
from ..core.algorithms.optimizer import Optimizer, optimizer
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_nonnegative,
    check_positive,
    check_rate_or_schedule,
)
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Count, Scalar
from ..parts._transformations import make_transformation
from ..parts.mirror import Euclidean, Mirror, check_moment
from ..parts.prox import Prox, Zero

__all__ = ["last_iterate", "last_iterate_schedule", "prox_mirror"]

Kind = Literal["decreasing", "constant", "linear", "strong", "strong_twice", "strong_two_phase"]

_INITIAL_DISTANCE = 1e-4  # times 1 + ‖x₁‖. It grows exponentially, so a low guess costs few steps.


class ProxMirrorState(NamedTuple):
    """The number of steps, and the dual point ∇ψ(x) like the parameters in at least float32; None if ∇ψ(x) = x."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    dual: PyTree | None


class _DistanceState(NamedTuple):
    """The number of steps, the initial point, the largest distance from it, and the norm of all gradients so far."""

    count: Int[Array, ""]  # type: ignore[assignment]
    start: PyTree
    distance: Float[Array, ""]
    gradient_norm: Float[Array, ""]


def _convex_step_size(kind: Kind, t: Array, eta: Scalar, steps: Count | None, p: Scalar) -> Array:
    """Return the size of step t for a convex objective, before the smoothness limits it.

    `eta` is the learning rate, `steps` the total number of steps, and p the order of the noise's finite moment.
    """
    if kind == "decreasing":
        return eta / t ** (1 / p)

    assert steps is not None
    constant_step = eta / jnp.asarray(steps, t.dtype) ** (1 / p)
    if kind == "constant":
        return constant_step

    # Beyond the planned steps, the last positive step size is kept.
    remaining_steps = jnp.maximum(steps - t + 1, 1)
    return constant_step * remaining_steps / steps


def _strongly_convex_step_size(
    kind: Kind, t: Array, mu: Scalar, smoothness: Scalar, steps: Count | None, strong_part: str
) -> Array:
    """Return the size of step t = 1, 2, … for a μ-strongly convex objective f + h, where f is L-smooth.

    The formula depends on `kind`. With the condition number κ = L/μ:
    - "strong": 1 / (μ (t + 2κ)).
    - "strong_twice": 2 / (μ (t + 1 + 4κ)).
    - "strong_two_phase": 2 / (μ (2 + 4κ + s)), where s = max(t − ⌈steps / 2⌉, 0).

    `strong_part` says whether "f" or "h" is the strongly convex term. For "h", each denominator grows by μ, or by 2μ
    for "strong_two_phase".
    """
    shift = int(strong_part == "h")
    twice_kappa = 2 * smoothness / mu
    if kind == "strong":
        return 1 / (mu * (t + shift + twice_kappa))
    if kind == "strong_twice":
        return 2 / (mu * (t + 1 + shift + 2 * twice_kappa))

    # The step size is constant in the first half of the run, and falls in the second.
    assert steps is not None
    offset = 1 + (shift + twice_kappa)
    steps_into_second_half = jnp.maximum(t - jnp.ceil(steps / 2), 0)
    return 2 / (mu * (2 * offset + steps_into_second_half))


def _choose_kind(steps: int | None, strong_convexity: float | None) -> Kind:
    """Choose the schedule that makes the most of what the user knows."""
    if strong_convexity is not None:
        return "strong"
    return "decreasing" if steps is None else "linear"


def _check_step_scale(kind: Kind, learning_rate: float | None, strong_convexity: float | None) -> None:
    """Require the one of the two numbers that scales the steps of this kind of schedule, and refuse the other."""
    if kind.startswith("strong"):
        if learning_rate is not None:
            expected = f"None: the steps of '{kind}' follow from strong_convexity and smoothness"
            raise InputError("learning_rate", got=learning_rate, expected=expected)
        check_positive("strong_convexity", strong_convexity)
    else:
        if strong_convexity is not None:
            raise InputError("strong_convexity", got=strong_convexity, expected=f"None for '{kind}', or kind='strong'")
        if learning_rate is None:
            expected = "a number: only `last_iterate` estimates it, for falling Euclidean steps with moment=2"
            raise InputError("learning_rate", got=None, expected=expected)
        check_positive("learning_rate", learning_rate)


def last_iterate_schedule(
    learning_rate: float | None = None,
    steps: int | None = None,
    kind: Kind | None = None,
    *,
    smoothness: float = 0.0,
    strong_convexity: float | None = None,
    strong_part: Literal["f", "h"] = "f",
    moment: float = 2.0,
) -> optax.Schedule:
    """Build an Optax schedule of the step sizes η_1, η_2, … for minimizing f + h. Optax's count 0 gives η_1.

    Three kinds of schedule are for convex objectives. With noise of finite variance, their step sizes are

        "decreasing": η / √t,   "constant": η / √T,   "linear": η (T − t + 1) / T^1.5.

    The kinds "strong", "strong_twice" and "strong_two_phase" are for strongly convex objectives, and fall like 1/(μt).
    The module's docstring has the exact formulas.

    **Arguments:**
    - `learning_rate`: η > 0, for a convex objective. A good value is √(D₁ / (M² + σ²)). Here D₁ is the Bregman distance
      from the start to the solution, M bounds the jumps of the subgradient, and σ² is the variance of the noise.
    - `steps`: the total number T ≥ 1, which "constant", "linear" and "strong_two_phase" need.
    - `kind`: by default "strong" if `strong_convexity` is given, else "linear" if `steps` is, and else "decreasing".
    - `smoothness`: the Lipschitz constant L ≥ 0 of ∇f, which gives an upper limit for the step sizes. Pass 0, for no
      limit, if f is not smooth or L is unknown.
    - `strong_convexity`: μ > 0 relative to the mirror map, for a strongly convex objective.
    - `strong_part`: which part is strongly convex, "f" or "h".
    - `moment`: the order p in (1, 2] of the noise's finite moment, for a convex objective.

    **Raises:** `InputError` for what is missing, not used by that kind, or out of range.
    """
    if kind is None:
        kind = _choose_kind(steps, strong_convexity)
    check_choice("kind", kind, get_args(Kind))
    check_choice("strong_part", strong_part, ("f", "h"))
    check_nonnegative("smoothness", smoothness)
    check_moment("moment", moment)
    _check_step_scale(kind, learning_rate, strong_convexity)

    needs_total_steps = kind in ("constant", "linear", "strong_two_phase")
    if steps is not None or needs_total_steps:
        check_count("steps", steps, 1)

    if strong_convexity is None:
        warn_of_ignored_options(f"for {kind!r}", strong_part=strong_part != "f")
    else:
        warn_of_ignored_options(f"for {kind!r}", moment=differs_from_default(moment, 2.0))

    def schedule(count: ArrayLike) -> Float[Array, ""]:
        """Return η_t for t = count + 1. Without strong convexity it is at most 1/(2L), for the smoothness L."""
        t = jnp.asarray(count, float) + 1
        if strong_convexity is not None:
            return _strongly_convex_step_size(kind, t, strong_convexity, smoothness, steps, strong_part)

        assert learning_rate is not None
        step_size = _convex_step_size(kind, t, learning_rate, steps, moment)
        max_step_size = 0.5 / jnp.asarray(smoothness, float)  # ∞ for L = 0
        return jnp.minimum(max_step_size, step_size)

    return schedule


def prox_mirror(
    schedule: optax.ScalarOrSchedule, mirror: Mirror | None = None, prox: Prox | None = None
) -> optax.GradientTransformation:
    """Take composite mirror descent steps, with the mirror map ψ, the regularizer h and step sizes from `schedule`.

    The update is the whole step including its sign, so this must be the last transformation of a chain. `update` needs
    the parameters.

    **Arguments:**
    - `mirror`: the mirror map ψ, by default `Euclidean()`.
    - `prox`: the regularizer h, by default `Zero()`.

    With a mirror map other than `Euclidean()`, each step continues from the dual point ∇ψ(x) in the state. So do not
    change the parameters between two steps: the next step would discard that change.

    **Raises:** `InputError`
    - here, if the step has no closed form for this ψ and h, or if a constant step size is negative,
    - in `init`, if the parameters are not floating-point numbers, or ψ has no gradient at them,
    - in `update`, if the parameters are missing.
    """
    check_rate_or_schedule("schedule", schedule)
    if not isinstance(mirror, Mirror | None):
        got = f"the class {mirror.__name__}" if isinstance(mirror, type) else type(mirror).__name__
        raise InputError("mirror", got, expected="a mirror map such as Euclidean(), from fallline.parts.mirror")
    psi = Euclidean() if mirror is None else mirror
    h = Zero() if prox is None else prox
    psi.check(h)  # Refuse a regularizer for which the mirror step has no closed form.

    def init(params: PyTree) -> ProxMirrorState:
        psi.check_start(params)
        dual_point = psi.gradient(params) if psi.has_dual_point else None
        return ProxMirrorState(count=jnp.zeros((), jnp.int32), dual=dual_point)

    def update(updates: PyTree, state: ProxMirrorState, params: PyTree | None = None) -> tuple[PyTree, ProxMirrorState]:
        """Step in the dual space, map the result back by (∇ψ)⁻¹, and return the change of the parameters."""
        if params is None:
            raise InputError("params", got=None, expected="the parameters: update(updates, state, params)")

        step_size = schedule(state.count) if callable(schedule) else schedule
        dual_point = state.dual if psi.has_dual_point else psi.gradient(params)
        new_dual_point = psi.step(dual_point, updates, step_size, h)
        new_params = psi.inverse(new_dual_point)

        steps = jax.tree.map(lambda new, old, g: (new - old).astype(g.dtype), new_params, params, updates)
        count = jnp.asarray(optax.safe_increment(state.count))
        return steps, ProxMirrorState(count=count, dual=new_dual_point if psi.has_dual_point else None)

    return make_transformation(init, update)


def _descend_by_distance(steps: int | None, smoothness: float, prox: Prox | None) -> optax.GradientTransformation:
    """Take proximal steps whose size is the distance covered over the norm of all gradients. They fall over `steps`."""
    check_nonnegative("smoothness", smoothness)
    psi = Euclidean()
    h = Zero() if prox is None else prox
    psi.check(h)

    def norm(tree: PyTree) -> Array:
        return trees.norm(jax.tree.map(trees.promote_to_float32, tree))

    def init(params: PyTree) -> _DistanceState:
        psi.check_start(params)
        distance = _INITIAL_DISTANCE * (1 + norm(params))
        return _DistanceState(jnp.zeros((), jnp.int32), trees.copy_tree(params), distance, jnp.zeros_like(distance))

    def update(updates: PyTree, state: _DistanceState, params: PyTree | None = None) -> tuple[PyTree, _DistanceState]:
        if params is None:
            raise InputError("params", got=None, expected="the parameters: update(updates, state, params)")
        distance = jnp.maximum(state.distance, norm(optax.tree.sub(params, state.start)))
        gradient_norm = jnp.hypot(state.gradient_norm, norm(updates)).astype(distance.dtype)
        step_size = distance / jnp.where(gradient_norm > 0, gradient_norm, 1)
        if steps is not None:  # This factor has the mean 1.
            step_size *= 2 * jnp.maximum(steps - state.count, 1) / steps
        step_size = jnp.minimum(step_size, 0.5 / jnp.asarray(smoothness, float))

        new_params = psi.inverse(psi.step(psi.gradient(params), updates, step_size, h))
        changes = jax.tree.map(lambda new, old, g: (new - old).astype(g.dtype), new_params, params, updates)
        count = jnp.asarray(optax.safe_increment(state.count))
        return changes, _DistanceState(count, state.start, distance, gradient_norm)

    return make_transformation(init, update)


def last_iterate(
    learning_rate: float | None = None,
    steps: int | None = None,
    kind: Kind | None = None,
    *,
    smoothness: float = 0.0,
    strong_convexity: float | None = None,
    strong_part: Literal["f", "h"] = "f",
    moment: float = 2.0,
    mirror: Mirror | None = None,
    prox: Prox | None = None,
) -> optax.GradientTransformation:
    """Composite stochastic mirror descent (Liu and Zhou 2024, CSMD) with step sizes for its last point.

    **Arguments:** `learning_rate`, `steps`, `kind`, `smoothness`, `strong_convexity`, `strong_part` and `moment` as for
    `last_iterate_schedule`; `mirror` and `prox` as for `prox_mirror`. `last_iterate(0.3, steps=1000)` is stochastic
    gradient descent whose steps fall linearly; with `prox=L1(0.02)` it is proximal. For `moment` below 2
    the theorem needs `mirror=UniformlyConvex(moment)`. The value that `minimize` records does not include h.
    `optax.inject_hyperparams` needs `static_args=("prox",)`, because it takes any callable for a schedule.

    Without `learning_rate` and `strong_convexity`, the step sizes are estimated during the run. That needs the kind
    "linear" or "decreasing", the Euclidean mirror map, and `moment=2`.

    **Returns:** an Optax transformation. `minimize` also takes it without `optimizer(...)`, and then `steps` may be
    given to either of the two. A `kind` that depends on the number of steps needs it here.

    **Raises:** `InputError` as these two do.

    **Example:** The median minimizes the mean absolute deviation. The last iterate of SGD finds it without averaging.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> problem = fl.FiniteSum(lambda x, batch: jnp.abs(x - batch), jnp.linspace(0, 2, 101) ** 2, batch_size=8)
    >>> print(f"{fl.minimize(problem, 0.0, fl.descent.last_iterate(), steps=5000, key=0).x:.1f}")
    1.0
    ```
    """
    options: dict[str, PyTree] = {
        "learning_rate": learning_rate,
        "kind": kind,
        "smoothness": smoothness,
        "strong_convexity": strong_convexity,
        "strong_part": strong_part,
        "moment": moment,
    }

    def make_solver(run_steps: int) -> Optimizer:
        check_count("steps", run_steps, 0)
        return optimizer(last_iterate, steps=steps or max(run_steps, 1), mirror=mirror, prox=prox, **options)

    has_scale = learning_rate is not None or strong_convexity is not None
    is_euclidean = isinstance(mirror, Euclidean | None) and not differs_from_default(moment, 2.0)
    if has_scale or not is_euclidean or kind not in (None, "linear", "decreasing"):
        transformation = prox_mirror(last_iterate_schedule(steps=steps, **options), mirror, prox)
        return with_planner(with_algorithm(transformation, "last-iterate"), make_solver, steps)

    if steps is not None or kind == "linear":
        check_count("steps", steps, 1)
    check_choice("strong_part", strong_part, ("f", "h"))
    warn_of_ignored_options("without `strong_convexity`", strong_part=strong_part != "f")
    transformation = _descend_by_distance(None if kind == "decreasing" else steps, smoothness, prox)
    return with_planner(with_algorithm(transformation, "last-iterate-dog"), make_solver, steps)
