"""RapGrad and RapDual: a proximal point method whose subproblems are solved by an accelerated randomized loop.

Write the loss in JAX: a step makes thousands of calls on single examples, which take milliseconds each in PyTorch.

RapGrad minimizes a finite sum f(x) = (1/m) Σ f_i(x) over a set X, and uses the gradient of one component at a time.
RapDual minimizes Σ f_i(x_i) + f_m(x_m) over blocks with Σ A_i x_i + x_m = b, and solves the subproblem of one block at
a time. In both every part is μ-weakly convex, so that adding a quadratic around the center makes it strongly convex.
For l = 1, 2, …

    x̄^l ≈ argmin f(x) + (3μ/2) ‖x − x̄^{l−1}‖²,   by s steps of RaGrad             (RapGrad)
    x̄^l ≈ argmin f(x) + μ ‖x − x̄^{l−1}‖² under the constraint, by s steps of RaDual (RapDual)

| paper       | here                                              |
|-------------|---------------------------------------------------|
| x̄^l         | `x` of the state after l steps                    |
| x̄^l̂         | `sampled` of the state: uniform among x̄¹ … x̄^l     |
| μ, L        | `mu`, `smoothness`                                |
| s           | `inner_steps`                                     |
| RaGrad, RaDual | `rapgrad.py`, `rapdual.py`                     |

Source: G. Lan and Y. Yang, *Accelerated Stochastic Algorithms for Nonconvex Finite-sum and Multi-block
Optimization*, SIAM Journal on Optimization 2019 (arXiv 1805.05411), RapGrad and RapDual.

Guarantee: with the paper's s the expected squared stationarity of x̄^l̂ is at most 36 μ (f(x̄⁰) − f*)/k after k steps
(the constant from memory); O(μ (m + √(mL/μ) log(L/μ)) Δ_f/ε) component gradients, up to √m fewer than accelerated
methods on all components; RapDual up to √m fewer block updates than with all blocks at once.

Departures: the result `x` is the last center; the paper returns a random one, which is `sampled`. The default number of
inner steps is 4 ⌈m + √(m (2 + L/μ))⌉ (RapDual: 4/(1 − α)), our choice. The theory needs ten times as many
(`theory_inner_steps`), which is slower in practice. RapGrad computes all m gradients at each new center. With
`warm_start` it computes none after the first center, because the old ones, shifted by 2μ (x̄^{l−1} − x̄^l), are
gradients of the new components at the old points. Whether the paper does the same is not verified, nor are its
constants.

Counted calls: for RapGrad, a gradient of a `component` m times at each center and s times between two. For RapDual, a
`block` for each update of one, and a `gradient` for each of f_m. At each center it computes one more prox of each
block, which is not counted, to measure how far the point is from stationary.

Use it for sums that are mildly non-convex and ill-conditioned, with L/μ of at least m. μ is the largest negative
curvature of any part. If μ and L are not given, they are measured at the start by ten products with the Hessian of each
part (counted in `calls`): they are twice the largest curvatures found, with μ at least L/(16 m). RapGrad stores two
tables of m × d numbers.

On three least squares problems (m = 100, smoothed SCAD), runs with a quarter of the default inner steps converged at
L/μ = 10³ and diverged at 10⁴. With half of them, runs took 0.3 to 0.85 times the component gradients of the default at
10³, and 0.9 to 3.2 times at 10⁴. So the default is safe, and much smaller numbers give a warning. SVRG with a tuned
step size took fewer gradients than the default at 10³, and as many at 10⁴.
"""

from __future__ import annotations

import dataclasses
from typing import ClassVar, Protocol, cast

import jax
import jax.numpy as jnp
from jaxtyping import Array, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag
from ..core.objectives.problem import EmpiricalRisk, Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule, gradient_norm
from ..parts.prox import Prox
from ..parts.tuning.variables import Suits, in_suitable_variables
from .rapdual import MultiBlock, RaDual
from .rapgrad import Center, Moduli, RaGrad, check_moduli

__all__ = ["ProximalPoint", "rapgrad_rapdual"]

_GRADIENT_TOLERANCE = 1e-6  # the default of all solvers


class ProximalState(State):
    """`x` is the center; `value` and `gradient_norm` are None with a warm start.

    `inner_start` is the data from which the next inner loop starts; `sampled` is a random one of the centers after the
    first.
    """

    inner_start: PyTree
    sampled: PyTree
    steps: Int[Array, ""]
    moduli: Moduli | None  # μ and L, if they were measured


class _InnerLoop(Protocol):
    """What the outer loop calls of `RaGrad` and `RaDual`."""

    def check(self, problem: Problem, x: PyTree) -> None: ...

    def estimate_curvature_moduli(self, problem: Problem, x: PyTree, key: Array) -> tuple[Moduli, int]: ...

    def evaluate_first_center(self, problem: Problem, x: PyTree) -> tuple[Center, Calls]: ...

    def solve(
        self, problem: Problem, center: PyTree, memory: PyTree, *, key: Array
    ) -> tuple[PyTree, Center, Calls]: ...


class ProximalPoint(Solver):
    """The outer loop; see the module's docstring for the names."""

    random: ClassVar[bool] = True

    inner_solver: RaGrad | RaDual

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return self.inner_solver.needs

    @property
    def name(self) -> str:
        return self.inner_solver.name

    def stopping(self) -> StoppingRule | None:
        """Stop at a small gradient, unless a warm start leaves the gradient mapping of a `prox` unknown.

        `minimize` would then use the plain gradient, which is not zero at a solution on the boundary of the set.
        """
        inner = self.inner_solver
        if isinstance(inner, RaGrad) and inner.warm_start and inner.prox is not None:
            return None
        return gradient_norm(_GRADIENT_TOLERANCE)

    def check(self, problem: Problem, x: PyTree) -> None:
        self._inner_loop(None).check(problem, x)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Change the variables of a finite sum, unless the user has given μ, L or a `prox`, which depend on them."""
        inner = self.inner_solver
        if isinstance(inner, RaGrad) and inner.mu is None and inner.smoothness is None and inner.prox is None:
            return in_suitable_variables(Suits(distance=1.0, is_local=True), self, problem, x)
        return self

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ProximalState:
        """Build the initial state, in which x is the center of the first proximal subproblem.

        The weak convexity μ and the smoothness L are measured first, unless the user gave both.
        """
        moduli = None
        hessian_products = 0

        if self.inner_solver.mu is None or self.inner_solver.smoothness is None:
            assert key is not None
            moduli, hessian_products = self._inner_loop(None).estimate_curvature_moduli(problem, x, key)

        evaluation, calls = self._inner_loop(moduli).evaluate_first_center(problem, x)
        return ProximalState(
            x=x,
            calls=counts_as_int32(calls + Calls(hvp=hessian_products)),
            inner_start=evaluation.inner_start,
            sampled=trees.copy_tree(x),
            steps=jnp.int32(0),
            moduli=moduli,
            value=evaluation.value,
            gradient_norm=evaluation.gradient_norm,
        )

    def step(self, problem: Problem, state: ProximalState, *, key: Array | None) -> ProximalState:
        """Solve the proximal subproblem around the center `state.x`, and make its solution the next center."""
        assert key is not None
        inner_key, sampling_key = jax.random.split(key)

        new_center, center_info, calls = self._inner_loop(state.moduli).solve(
            problem, state.x, state.inner_start, key=inner_key
        )

        # `sampled` is one of the centers so far, chosen uniformly. Replacing it with probability 1 / steps keeps it so.
        steps = state.steps + 1
        replaces_sample = jax.random.randint(sampling_key, (), 0, steps) == 0
        sampled = jax.tree.map(lambda new, old: jnp.where(replaces_sample, new, old), new_center, state.sampled)
        return ProximalState(
            x=new_center,
            calls=state.calls + calls,
            inner_start=center_info.inner_start,
            sampled=sampled,
            steps=steps,
            moduli=state.moduli,
            value=center_info.value,
            gradient_norm=center_info.gradient_norm,
        )

    def _inner_loop(self, moduli: Moduli | None) -> _InnerLoop:
        """Return the inner loop, with the measured μ and L if there are any."""
        inner = self.inner_solver
        if moduli is not None:
            inner = dataclasses.replace(inner, mu=moduli.mu, smoothness=moduli.smoothness)
        return cast(_InnerLoop, inner)  # the solver's `needs` ensure that the problem is of the loop's kind


def rapgrad_rapdual(
    problem: Problem | None = None,
    *,
    mu: float | None = None,
    smoothness: float | None = None,
    inner_steps: int | None = None,
    prox: Prox | None = None,
    warm_start: bool = False,
    merged: bool = False,
) -> ProximalPoint:
    """RapGrad for a `FiniteSum`, RapDual for a `MultiBlock` (Lan and Yang 2019); needs a PRNG `key`.

    RapGrad minimizes a mean of components f_i(x). RapDual minimizes a sum of functions f_i(x_i) of separate blocks,
    which a linear constraint couples. Each outer step approximately minimizes the objective plus a proximal term
    around the current point.

    **Arguments:**
    - `problem`: the problem to solve, or another one of its kind, which selects the method; None means a `FiniteSum`.
    - `mu`: the weak convexity μ, which is the largest negative curvature of any f_i.
    - `smoothness`: L ≥ μ, the Lipschitz constant of the gradient of each component, or of the last block's function.
    - `inner_steps`: s, at least the number of components or blocks; the module's docstring has the default.
    - `prox`: for RapGrad, a constraint set or a convex function to add, as a `Prox`. The initial point must be in its
      domain. A `MultiBlock` takes none, since it already has a `Prox` for its blocks.
    - `warm_start`: whether RapGrad reuses the stored gradients after an outer step, instead of computing all of them
      again. It then does not know the objective's value at the new point.
    - `merged`: RapDual updates all blocks in each inner step; this variant is deterministic.

    If μ or L is None, it is measured at the start, and `state.moduli` has the result. If `mu`, `smoothness` and `prox`
    are all None, `minimize` first rescales the variables of a small `FiniteSum`. The measured μ and L are then those of
    the rescaled problem.

    One step of the solver is an outer step. The run ends when the gradient norm is at most 1e-6. With a `prox` it is
    the norm of the gradient mapping; for a `MultiBlock` it includes the error of the constraint.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range, another kind of problem, and an option of the other method.

    **Example:** Least squares with a mildly non-convex penalty, one example at a time.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).normal(size=(50, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 + 0.01 * jnp.sum(w**2 / (1 + w**2))
    >>> problem = fl.FiniteSum(loss, (X, X @ [2.0, -1.0]))
    >>> print(fl.minimize(problem, np.zeros(2), fl.descent.rapgrad_rapdual(), steps=100, key=0).x.round(2))
    [ 2. -1.]
    ```
    """
    check_moduli(mu, smoothness)
    check_flag("warm_start", warm_start)
    check_flag("merged", merged)
    if inner_steps is not None:
        check_count("inner_steps", inner_steps, 1)

    # The kind of problem selects the inner loop: RaGrad for a finite sum, which is the default, and RaDual for blocks.
    if problem is None or isinstance(problem, EmpiricalRisk):
        if merged:
            raise InputError("merged", got=merged, expected="False for a FiniteSum: it has no blocks")
        if prox is not None and not isinstance(prox, Prox):
            raise InputError("prox", got=type(prox).__name__, expected="a Prox, such as a projection")
        return ProximalPoint(RaGrad(mu, smoothness, inner_steps, prox, bool(warm_start)))

    if isinstance(problem, MultiBlock):
        if prox is not None or warm_start:
            expected = "neither for a MultiBlock: its blocks have their own"
            raise InputError("prox and warm_start", got="one of them", expected=expected)
        return ProximalPoint(RaDual(mu, smoothness, inner_steps, bool(merged)))
    label = problem.label if isinstance(problem, Problem) else type(problem).__name__
    raise InputError("problem", got=label, expected="a FiniteSum, or a MultiBlock")
