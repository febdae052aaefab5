"""`certify` says what kind of point an optimizer stopped at; `escape` steps from a saddle to a lower value.

A Ritz value with a small residual proves that *some* eigenvalue is near it, not that none is lower. So the two parts of
the verdict have different evidence:

- One vector proves negative curvature: by its Rayleigh quotient, and by a measured decrease along it that the gradient
  does not explain.
- A lower bound on λ_min holds with a stated probability over Lanczos' random start (Kuczyński and Woźniakowski 1992,
  Theorem 4.2). Up to 2,000 real coordinates it comes from the spectrum of the dense Hessian, rounding errors included.

Positive curvature alone does not prove a minimum. Newton's step must prove that one is near, there must be no kink on
the way to it, and no value around the point may be lower (`nearby`, `kinks`).

The directions of declared symmetries are projected out first. Along them the objective is constant, and a minimum would
look degenerate.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core import inputs, trees
from ..core.binding import bind
from ..core.calls import Calls
from ..core.certificate import Certificate, Verdict
from ..core.constrained import Constrained
from ..core.constraint_forms import with_constraints
from ..core.errors import InputError, check_count, check_fraction, check_positive, guard, is_traced
from ..core.host_calls import host_errors
from ..core.problem import Problem
from ..core.progress import Bar, check_progress, interruptible
from ..core.setup import check_key
from ..parts.kinks import Kinks, nearest_kinks
from ..parts.linalg import orthonormal_rows
from .bounds import Box, flat_bounds
from .constraint_manifold import Surface
from .local_tests import Lower, Newton, falls_forever, first_order, lower_value, newton, revived, values_along
from .spectrum import (
    Spectrum,
    dense_hessian,
    dense_spectrum,
    hessian_scale,
    lanczos_spectrum,
    projected_product,
    unit_rows,
)

if TYPE_CHECKING:
    from ..landscape.relu_local_optimality import KinkConditions

__all__ = ["certify", "escape"]

DENSE_LIMIT = 2000  # with up to so many real coordinates the whole Hessian is computed
_SMALL = 256  # with up to so many it is computed at once, also to find its scale
_SCALE_STEPS = 16  # Lanczos steps to estimate the Hessian's scale
_STEP_SIZES = 2.0 ** np.arange(4, -28, -1)  # trial steps along ±v, in units of max(‖x‖, 1)
_FLATTEST, _RANDOM, _TANGENTS = 3, 3, 3  # how many directions of each kind are searched for a lower value
_DECIDED = (Verdict.STRICT_SADDLE, Verdict.LOCAL_MINIMUM, Verdict.GLOBAL_MINIMUM)
_DIFFERENT = 1e3  # from this ratio on, the units of the coordinates are very different
_SHORTER = 1e-3  # a second length of differences, relative to the first
_CLOSE_KINK = 1e-3  # a kink within this times ‖x‖ may be why the gradient does not vanish
_DEPENDENT = 1e-9  # rows whose independent part is below this count as dependent
_MOST_NORMALS = 2**25  # entries of the gradients of all kinks at a point
_PARTS = np.array([0.03, 0.2, 0.5, 1.0])  # of a way, on which a value falls steadily or not
_FREE = 1e-7  # curvature below this, relative to the largest, may be that of a symmetry
_EQUAL = 1e-12  # relative difference of values that count as equal
_MOST_AXES = 64  # with up to so many coordinates, the coordinate axes are searched too


def certify(
    problem: Problem | Callable[..., Any],
    x: PyTree,
    *,
    lower: PyTree = None,
    upper: PyTree = None,
    constraints: Any = None,
    args: tuple = (),
    has_aux: bool = False,
    key: Array | int | None = None,
    tolerance: float | None = None,
    curvature_tolerance: float = 1e-4,
    failure_probability: float = 1e-3,
    max_hvp: int = 2000,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Certificate:
    """Find out what kind of point `x` is: a minimum, a saddle, or not stationary.

    **Arguments:**
    - `problem`, `x`, `lower`, `upper`, `constraints`, `args`, `has_aux`: as for `minimize`. Coordinates that the
      objective pushes against a bound are left out; the curvature counts on the others, along the constraints.
    - `key`: a key of `jax.random`, or a seed, for Lanczos' random start. Needed with more than 2,000 real coordinates
      (or more than `max_hvp`), where the dense Hessian is not computed.
    - `tolerance`: the gradient counts as zero up to `tolerance` · ‖H‖ · max(‖x‖, 1). By default 1e-6, or 1e3 times the
      machine epsilon where that is more (1e-4 in float32).
    - `curvature_tolerance`: curvature counts as zero up to this times ‖H‖.
    - `failure_probability`: the probability that a lower bound on λ_min from Lanczos' method is wrong.
    - `max_hvp`: the largest number of Hessian–vector products for the spectrum.
    - `seconds`: a time limit. After it, or after the first Ctrl-C, the certificate has what is known so far.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Certificate`. Its verdict is one of: not stationary; strict saddle (with its
    direction and a measured decrease); second-order stationary to tolerance; local minimum; minimum
    modulo symmetry; global minimum (the declared lower bound is met); inconclusive.

    **Raises:** `InputError` for arguments that cannot be used, for declared symmetry directions along which the
    objective is not constant, and for a value below the declared lower bound.

    **Source:** Kuczyński and Woźniakowski, *Estimating the largest eigenvalue by the power and Lanczos
    algorithms with a random start*, SIAM J. Matrix Anal. Appl. 13 (1992), Theorem 4.2.
    """
    clock = time.perf_counter()
    point, rebuild = inputs.split(x)
    if is_traced((point, args)):
        raise InputError("x", "a traced value", "concrete arrays: certify runs outside jit")
    if constraints is not None:
        problem, args, has_aux = with_constraints(problem, constraints, point, rebuild, args, has_aux), (), False
    bound = bind(problem, point, rebuild, args=args, has_aux=has_aux)
    rounding = float(np.finfo(trees.real_dtype(point)).eps)
    tolerance = max(1e-6, 1e3 * rounding) if tolerance is None else tolerance
    check_positive("tolerance", tolerance)
    check_positive("curvature_tolerance", curvature_tolerance)
    check_fraction("curvature_tolerance", curvature_tolerance)
    check_positive("failure_probability", failure_probability)
    check_fraction("failure_probability", failure_probability)
    check_count("max_hvp", max_hvp, 4)
    if seconds is not None:
        check_positive("seconds", seconds)
    check_progress(progress)
    low, high = flat_bounds(lower, upper, point)
    surface = Surface(bound, point, low, high) if isinstance(bound, Constrained) else None
    if surface is not None and surface.gap > tolerance:
        unmet: dict[str, Any] = {"value": surface.value, "gradient_norm": float("nan"), "gradient_scale": float("nan")}
        unmet |= {"tolerance": tolerance, "dimension": len(surface.start), "infeasibility": surface.gap}
        return Certificate(Verdict.NOT_STATIONARY, surface.unmet, x, **unmet)
    box = surface if surface is not None else None if low is None else Box(bound, point, low, high)
    n = trees.flat_size(point if box is None else box.start)
    is_dense = n <= min(DENSE_LIMIT, max_hvp)
    if key is None and not is_dense:
        raise InputError("key", None, f"a key or a seed: with {n} real coordinates Lanczos starts at random")
    random = _generator(0 if key is None else key)
    numbers = (is_dense, float(tolerance), float(curvature_tolerance), float(failure_probability), int(max_hvp))

    with host_errors(), interruptible() as interrupted, closing(Bar("certify", max_hvp, progress)) as bar:

        def report(done: int, total: int) -> None:
            bar.update(done, f"of at most {total} products")
            if interrupted():
                raise _Stopped("interrupted")
            if seconds is not None and time.perf_counter() - clock > seconds:
                raise _Stopped(f"the time limit of {seconds:g} s was reached")

        def examine(box: Box | Surface | None) -> tuple[_Examination, Verdict, str]:
            if box is None:
                examination = _Examination(problem, bound, x, point, random, report)
                examination.bind = lambda point: bind(problem, point, rebuild, args=args, has_aux=has_aux)
            else:  # a symmetry may lead out of the bounds
                examination = _Examination(None, box.problem, x, box.start, random, report)
                examination.room = box.room
                examination.is_free = surface is None and bool(np.isinf(box.room).all())
            return examination, *examination.run(*numbers)

        examination, verdict, reason = examine(box)
        calls, units = examination.calls, examination.units()
        if units is not None and verdict is not Verdict.STRICT_SADDLE and surface is None:
            # One coordinate hides the others, unless each is measured in units of its own.
            if low is None or high is None:
                low, high = (np.full(n, end, examination.dtype) for end in (-np.inf, np.inf))
            measured = Box(bound, point, low, high, units)
            again, other, why = examine(measured)
            calls += again.calls
            if other in _DECIDED:
                examination, box, verdict, reason = again, measured, other, why
    unknown: dict[str, Any] = {"gradient_scale": float("nan"), "tolerance": tolerance, "dimension": n}
    facts = {**unknown, **examination.facts}
    if box is not None:
        facts = box.complete(facts)
    if surface is not None:
        facts |= {"infeasibility": surface.gap}
        reason += f"; {surface.repeated}" if surface.repeated else ""
    return Certificate(verdict, reason, x, calls=calls, seconds=time.perf_counter() - clock, **facts)


def _generator(key: Any) -> np.random.Generator:
    """Random numbers on the host, where nothing has to be compiled for them."""
    if isinstance(key, int | np.integer) and not isinstance(key, bool):
        return np.random.default_rng(abs(int(key)))
    return np.random.default_rng(np.asarray(jax.random.key_data(check_key(key, "the certificate"))))


class _Stopped(Exception):
    """The user or the clock ended the examination."""


class _Examination:
    """The tests of one point, cheap ones first. `facts` collects the fields of the certificate."""

    def __init__(
        self, declared: Any, problem: Problem, x: PyTree, point: PyTree, random: np.random.Generator, report: Any
    ):
        self.declared, self.problem, self.x, self.point = declared, problem, x, point
        self.objective = problem  # at a kink `problem` is replaced by the smooth piece along it
        self.conditions: KinkConditions | None = None
        self.where = ""  # what the reason for a minimum adds
        self.bind: Callable[[PyTree], Problem] | None = None  # the objective for a point of another precision
        self.random, self.report = random, report
        self.dtype = np.dtype(trees.real_dtype(point))
        self.rounding = float(np.finfo(self.dtype).eps)
        self.calls, self.scale, self.close = Calls(), 0.0, 0.0
        self.hessian: np.ndarray | None = None
        self.room: Any = np.inf  # how far each coordinate is from its bounds
        self.is_free = True  # whether there are no bounds and no constraints
        self.facts: dict[str, Any] = {}

    def run(self, *numbers: Any) -> tuple[Verdict, str]:
        """The verdict and its reason; `numbers` are the arguments of `judge`."""
        if not trees.flat_size(self.point):
            return Verdict.LOCAL_MINIMUM, "every coordinate is held by a bound or a constraint"
        try:
            return self.judge(*numbers)
        except _Stopped as stop:
            return Verdict.INCONCLUSIVE, f"{stop} before the verdict was certain"
        except (TypeError, ValueError, NotImplementedError) as error:
            if not isinstance(error, InputError):  # some functions have a value but no derivatives: report that
                problem = self.problem
                guard("problem", problem.label, lambda: jax.eval_shape(lambda x: problem.hvp(x, x), self.point))
            raise

    def units(self) -> np.ndarray | None:
        """The length over which each coordinate counts, if these are very different; None if they are not."""
        if self.hessian is None or self.facts.get("symmetry_dimension"):
            return None
        roots = np.sqrt(np.abs(np.diagonal(self.hessian).astype(np.float64)))
        if not (np.isfinite(roots).all() and 0 < _DIFFERENT * roots.min() < roots.max()):
            return None
        sizes = roots * np.abs(self.flat)
        return (float(np.median(sizes[sizes > 0])) if sizes.any() else float(np.median(roots))) / roots

    def judge(
        self, is_dense: bool, tolerance: float, curvature_tolerance: float, failure: float, budget: int
    ) -> tuple[Verdict, str]:
        """The verdict and its reason."""
        problem, point, facts = self.problem, self.point, self.facts
        n = trees.flat_size(point)
        value, gradient, flat = first_order(problem, point, np.zeros(n, self.dtype))
        self.calls += Calls(gradient=1)
        self.value, self.gradient, self.flat = float(value), np.asarray(gradient), np.asarray(flat, np.float64)
        largest = float(np.max(np.abs(self.flat), initial=1.0))
        self.radius = max(largest * float(np.linalg.norm(self.flat / largest)), 1.0)  # without overflow
        value, norm = self.value, float(np.linalg.norm(self.gradient.astype(np.float64)))
        bound = None if problem.lower_bound is None else float(problem.lower_bound)
        facts.update(value=value, gradient_norm=norm, lower_bound=bound)
        # The relative distance to a minimum up to which a point counts as being there.
        self.close = float(np.sqrt(tolerance))
        if not np.isfinite(value):
            return Verdict.NOT_STATIONARY, "the value is not finite here"
        if not np.isfinite(norm):
            return self.undecided("the gradient is not finite here")
        self.errors = errors = problem.errors(point)
        self.calls += errors.calls
        facts.update(gradient_error=errors.gradient, product_error=errors.product)

        if finer := self.in_64_bits(is_dense, tolerance, curvature_tolerance, failure, budget):
            return finer
        kinks = self.kinks()
        if self.can_cross(kinks):
            if early := self.on_kinks(kinks, tolerance):
                return early
            kinks, problem, norm = Kinks(kinks.radius), self.problem, facts["gradient_norm"]

        # Whether a gradient is small depends on the scale of the Hessian.
        raw, whole = None, None
        if is_dense and n <= _SMALL:
            raw, used = dense_hessian(problem, point, self.report)
            whole, _ = dense_spectrum(raw, np.zeros((0, n), self.dtype))
            scale = whole.largest
        else:
            scale, used = hessian_scale(problem, point, self.random, min(_SCALE_STEPS, n, budget // 2))
        self.calls += used
        self.scale = scale
        facts.update(gradient_scale=scale * self.radius)
        if not np.isfinite(scale):
            return Verdict.INCONCLUSIVE, "the Hessian is not finite here"
        if norm > tolerance * scale * self.radius + errors.gradient:
            return self.slope(norm, kinks)
        if bound is not None:
            # The declared bound may be less exact than the value.
            slack = max(tolerance * abs(bound), self.value_rounding(bound))
            if value < bound - slack:
                got = "a number that the objective never goes below"
                raise InputError("lower_bound", bound, f"{got}; here it is {value}")
        if kinks.on or kinks.unknown:
            return self.on_a_kink(kinks)
        if is_dense and raw is None:
            raw, used = dense_hessian(problem, point, self.report)
            self.calls += used
        self.hessian = raw
        if disagreement := self.disagreement(raw, kinks.radius):
            return Verdict.INCONCLUSIVE, disagreement + self.way_out(self.lower())

        deflate = _tangent_basis(self.declared, self.x, point, self.dtype)
        r = deflate.shape[0]
        facts.update(dimension=n - r, symmetry_dimension=r, failure_probability=failure)
        if r == n:
            facts.update(symmetry_residual=0.0)
            return self.claimed(Verdict.MINIMUM_MODULO_SYMMETRY, "every direction is a symmetry", None, deflate)
        if self.conditions is not None:
            deflate = _basis_of([deflate, self.conditions.normals, self.conditions.asleep])
            facts.update(dimension=n - len(deflate))
            if len(deflate) == n:
                return self.units_asleep() or self.claimed(
                    Verdict.LOCAL_MINIMUM, "the value rises across kinks in all directions", None, deflate
                )
        if raw is not None:
            spectrum, tangent = (whole, 0.0) if whole and not len(deflate) else dense_spectrum(raw, deflate)
            for find in (self.free_directions, self.shared_weights):
                if abs(spectrum.rayleigh) <= curvature_tolerance * scale and len(free := find(raw, spectrum)):
                    deflate = _basis_of([deflate, free])
                    held = self.conditions
                    r = len(deflate) - (0 if held is None else len(_basis_of([held.normals, held.asleep])))
                    facts.update(dimension=n - len(deflate), symmetry_dimension=r)
                    if len(deflate) == n:
                        reason = "every direction is a symmetry, or the value rises across a kink"
                        return self.claimed(Verdict.MINIMUM_MODULO_SYMMETRY, reason, None, deflate)
                    spectrum, tangent = dense_spectrum(raw, deflate)
        else:
            left = budget - int(self.calls.hvp)
            settings = (scale, curvature_tolerance, failure, left, self.report)
            spectrum, tangent, used = lanczos_spectrum(problem, point, deflate, self.random, *settings)
            self.calls += used
        if not spectrum.is_finite:
            return Verdict.INCONCLUSIVE, "the Hessian is not finite here"
        self.scale = scale = max(scale, abs(spectrum.largest), abs(spectrum.rayleigh))
        limit = curvature_tolerance * scale + errors.product
        spectrum.lower -= errors.product
        if r and self.conditions is None and tangent > limit + tolerance * scale:
            got = f"tangents with ‖Ht‖/‖H‖ = {tangent / scale:.1e}"
            raise InputError("symmetry", got, "directions along which the objective is constant")
        facts.update(
            gradient_scale=scale * self.radius,
            curvature_tolerance=limit,
            rayleigh=spectrum.rayleigh,
            residual=spectrum.residual,
            lower=spectrum.lower,
            largest=spectrum.largest,
            spread=spectrum.spread,
            method=spectrum.method,
            lanczos_steps=spectrum.steps or None,
            symmetry_residual=tangent / scale if r and self.conditions is None else None,
        )
        if spectrum.rayleigh < -limit and spectrum.direction is not None:
            return self.saddle(spectrum.direction, spectrum.rayleigh)
        if spectrum.lower < -limit:
            reason = f"no negative curvature was found, but λ_min may be as low as {spectrum.lower:.2e}; raise max_hvp"
            return Verdict.INCONCLUSIVE, reason
        if early := self.flat_sides(limit):
            return early
        sure = "" if is_dense else f" with probability at least {1 - failure:g}"
        return self.minimum(spectrum, deflate, kinks, limit, sure + self.where)

    # ---- the single tests --------------------------------------------------------------------------

    @property
    def noise(self) -> float:
        """The size of the gradient's error."""
        return 10 * self.rounding * self.scale * self.radius + self.errors.gradient

    def value_rounding(self, value: float) -> float:
        """The largest error of the value at a minimum: of the sum itself, and since the point is rounded too."""
        return 100 * self.rounding * abs(value) + 0.5 * self.scale * (30 * self.rounding * self.radius) ** 2

    def kinks(self) -> Kinks:
        """The kinks around the point, if the objective has any."""
        if not self.problem.kinks(self.point):
            return Kinks()
        kinks = nearest_kinks(self.problem, self.point, self.random, self.radius, self.rounding)
        self.facts.update(smooth_radius=kinks.radius)
        return kinks

    def can_cross(self, kinks: Kinks) -> bool:
        """Whether the exact test for points on kinks applies: there are some, and their gradients fit into memory."""
        found = kinks.places
        if found is None or not self.is_free or self.dtype != np.float64:
            return False
        return 0 < found.size * self.gradient.size <= _MOST_NORMALS

    def in_64_bits(self, *numbers: Any) -> tuple[Verdict, str] | None:
        """The verdict of the same tests in 64 bits, switched on for them alone, if the objective has kinks: 32 bits
        cannot tell whether a point is on one. None for a function that takes only 32 bits.
        """
        if self.bind is None or self.dtype == np.float64 or not (numbers[0] and self.problem.kinks(self.point)):
            return None
        with jax.enable_x64(True):
            point = jax.tree.map(lambda a: np.asarray(a, np.float64), self.point)
            try:
                problem = self.bind(point)
            except InputError:
                return None
            finer = _Examination(self.declared, problem, self.x, point, self.random, self.report)
            finer.bind, finer.rounding = self.bind, self.rounding
            verdict, reason = finer.judge(*numbers)
        self.calls += finer.calls
        self.facts, self.hessian = finer.facts, None
        if self.facts.get("direction") is not None:
            self.facts["direction"] = trees.cast_like(self.facts["direction"], self.point)
        return verdict, reason

    def on_kinks(self, kinks: Kinks, tolerance: float) -> tuple[Verdict, str] | None:
        """The verdict where the first-order conditions at the kinks give one. Else `problem` becomes the piece along
        the kinks, for the tests that follow.
        """
        from ..landscape.relu_local_optimality import kink_conditions  # a room is loaded at its first use

        assert kinks.places is not None
        count, n = kinks.places.size, self.gradient.size
        scale, used = hessian_scale(self.problem, self.point, self.random, min(_SCALE_STEPS, n))
        found = kink_conditions(self.problem, self.point, kinks.places, tolerance * scale * self.radius)
        self.calls += used + Calls(gradient=2 * count + 2)
        norm, where = float(np.linalg.norm(found.rest)), f"the point is on kinks ({_words(kinks)})"
        self.facts.update(gradient_norm=norm, gradient_scale=scale * self.radius)
        if found.unclear:
            return self.undecided(f"{where}, and {found.unclear}")
        if found.descent is not None:
            sizes = _STEP_SIZES.astype(self.dtype) * self.dtype.type(self.radius)
            along = np.asarray(values_along(self.objective, self.point, found.descent[None], sizes), np.float64)[0]
            self.calls += Calls(value=along.size)
            best = int(np.argmin(np.where(np.isfinite(along), along, np.inf)))
            advice = self.endless() or "go on with fallline.landscape.polish"
            reason = f"{where}, and the value falls to first order: {advice}"
            if (decrease := self.value - float(along[best])) > 0:
                reason += self.way_out(Lower(found.descent, float(sizes[best]), decrease))
            return Verdict.NOT_STATIONARY, reason
        self.conditions, self.problem, self.gradient = found, found.piece, found.rest
        self.where = f", and the value rises across the kinks at this point ({_words(kinks)})"
        return None

    def flat_sides(self, limit: float) -> tuple[Verdict, str] | None:
        """The verdict where, on a side of a kink on which the value is flat to first order, its curvature decides."""
        if self.conditions is None or not self.conditions.flat:
            return None
        from ..landscape.flat_sides import flat_sides

        direction, curvature = flat_sides(self.objective, self.point, self.conditions)
        if curvature > limit:
            return None
        if curvature < -limit:
            return self.saddle(direction.astype(self.dtype), curvature)
        reason = f"no curvature is below −{limit:.1e}, but beside a kink the value is flat; higher derivatives decide"
        return Verdict.SECOND_ORDER_STATIONARY, reason

    def free_directions(self, hessian: np.ndarray, _: Spectrum) -> np.ndarray:
        """Directions, as rows, in which a network with ReLUs stays the same function: rescaled and inactive units."""
        if self.dtype != np.float64 or not self.is_free or not self.objective.kinks(self.point):
            return np.zeros((0, self.gradient.size))
        from ..landscape.unit_scalings import inactive_coordinates, unit_scalings

        normals = np.zeros((1, self.gradient.size)) if self.conditions is None else self.conditions.normals
        unused = ~(hessian.any(axis=0) | normals.any(axis=0) | (np.asarray(self.gradient) != 0))
        if self.bind is not None and (names := inactive_coordinates(self.point, unused)):
            self.where += f"; units are inactive, so that {_several(names)} have no effect here"
        scalings = unit_scalings(self.objective, self.point, self.random) * ~unused
        remaining = np.linalg.norm(scalings, axis=1) > _DEPENDENT**0.5 * self.radius
        return np.concatenate([np.eye(len(unused))[unused], scalings[remaining]])

    def shared_weights(self, _: np.ndarray, spectrum: Spectrum) -> np.ndarray:
        """Directions, as rows, in which units that do the same share their weights in another way."""
        nothing = np.zeros((0, self.gradient.size))
        if self.dtype != np.float64 or not self.is_free or not self.objective.kinks(self.point) or not spectrum.eigen:
            return nothing
        from ..landscape.unit_scalings import shared_weights

        values, vectors = spectrum.eigen
        free = vectors[:, np.abs(values) <= _FREE * spectrum.largest].T

        def rises(changes: np.ndarray) -> np.ndarray:
            there = np.asarray(values_along(self.objective, self.point, changes, np.ones(1)))[:, 0]
            self.calls += Calls(value=len(changes))
            return np.where(np.abs(there - self.value) <= _EQUAL * abs(self.value), 0, there - self.value)

        found = shared_weights(self.flat, free, rises) if len(free) else nothing
        if len(found):
            self.where += "; units that do the same can share their weights in many ways"
        return found

    def units_asleep(self) -> tuple[Verdict, str] | None:
        """The verdict at a minimum of all but those units that have no weights, as weight decay leaves them."""
        if self.conditions is None or not len(self.conditions.asleep):
            return None
        from ..landscape.unit_scalings import inactive_coordinates

        zero = np.abs(self.flat) <= _DEPENDENT * self.radius
        lower, used = revived(self.objective, self.point, self.value, np.flatnonzero(zero), self.radius, self.random)
        self.calls += used
        names = _several(inactive_coordinates(self.point, zero))
        if lower is not None:
            curvature = -2 * lower.decrease / lower.step**2
            verdict, reason = self.saddle(lower.direction, curvature)
            return verdict, f"units have no weights, {names} are 0, but small ones lower the value: {reason}"
        reason = (
            f"without the units that have no weights, {names}, this is a local minimum{self.where}; a search found no "
            "weights for them that lower the value, which proves nothing: remove these units to certify the rest"
        )
        return Verdict.INCONCLUSIVE, reason

    def endless(self) -> str:
        """A sentence that names arrays with which the value falls forever, as a cross-entropy without decay, or ""."""
        if self.bind is None or not self.value > 0:
            return ""
        grown, used = falls_forever(self.objective, self.point, self.value, self.flat, self.gradient)
        self.calls += used
        if not grown:
            return ""
        return f"the value falls towards 0 for as long as {grown} grow: no finite minimum without weight decay"

    def slope(self, norm: float, kinks: Kinks) -> tuple[Verdict, str]:
        """The verdict where the gradient is not zero: not stationary, unless the point is a minimum at a kink."""
        if kinks.radius < self.radius:
            back = -_STEP_SIZES.astype(self.dtype) * self.dtype.type(self.radius)
            along = np.asarray(values_along(self.objective, self.point, self.gradient[None] / norm, back))
            self.calls += Calls(value=along.size)
            if not np.nanmin(along) < self.value - 100 * self.rounding * abs(self.value):
                where = f"at the point ({_words(kinks)})" if _words(kinks) else f"about {kinks.radius:.1e} away"
                return self.undecided(f"no step along −∇f lowers the value: there is a kink {where}")
        hint = ""
        if endless := self.endless():
            return Verdict.NOT_STATIONARY, f"the gradient norm is {norm:.2e}, but {endless}"
        if kinks.radius < _CLOSE_KINK * self.radius:
            hint = f"; there are kinks {kinks.radius:.1e} away: fallline.landscape.polish leads to a minimum on them"
        return Verdict.NOT_STATIONARY, f"the gradient norm is {norm:.2e}: go on minimizing{hint}"

    def on_a_kink(self, kinks: Kinks) -> tuple[Verdict, str]:
        """The verdict at a kink, where the Hessian does not describe the objective."""
        reason = f"the point is at a kink, where the Hessian proves nothing: {_words(kinks)}"
        if kinks.unknown:
            reason = (
                f"the distance to the kinks of {_words(kinks)} is unknown, and at a kink the Hessian proves nothing"
            )
        return self.undecided(reason)

    def undecided(self, reason: str) -> tuple[Verdict, str]:
        """The verdict from values alone, where derivatives prove nothing."""
        bound, lower = self.facts["lower_bound"], self.lower()
        if bound is not None and self.value <= bound and lower is None:
            return Verdict.GLOBAL_MINIMUM, "the value is the declared lower bound"
        return Verdict.INCONCLUSIVE, reason + self.way_out(lower)

    def disagreement(self, hessian: np.ndarray | None, smooth: float) -> str:
        """A sentence that says that the Hessian does not match the gradient's changes, or "" if it does."""
        if self.errors.product > 0.1 * self.scale:
            return (
                f"differences of the gradient are off by {self.errors.product:.1e}: a kink at this point, or functions "
                "too inexact for second derivatives"
            )
        if self.errors.product:
            return ""  # it is known how well these differences agree
        found, units = self.mismatch(hessian, smooth, np.ones(self.gradient.size)), self.units()
        if found and units is not None:
            found = self.mismatch(hessian, smooth, units)
        if not found:
            return ""
        return (
            f"Hessian and differences of the gradient disagree by {found:.1e}: a kink at this point, or a formula "
            "such as abs(z)**2 at z = 0 that JAX differentiates wrongly (write z.real**2 + z.imag**2)"
        )

    def mismatch(self, hessian: np.ndarray | None, smooth: float, units: np.ndarray) -> float:
        """How much Hessian and differences of the gradient disagree along a random direction, in these units of the
        coordinates; 0 where rounding and higher derivatives explain it.
        """
        v = unit_rows(self.random, 1, units.size, self.dtype)[0]
        direction = (units * v).astype(self.dtype)
        radius, root = max(float(np.linalg.norm(self.flat / units)), 1.0), self.rounding ** (1 / 3)
        h = min(root * radius, smooth / 2 / float(np.linalg.norm(direction)))
        direction[self.room <= h * np.abs(direction)] = 0  # differences would cross a bound
        if not direction.any():
            return 0.0
        if hessian is None:
            nothing = np.zeros((0, v.size), v.dtype)
            product = np.asarray(projected_product(self.problem, self.point, np.zeros_like(v), nothing, direction))
            scale = self.scale
            self.calls += Calls(hvp=1)
        else:
            product = hessian @ direction
            scale = self.scale if (units == 1).all() else float(np.linalg.norm(hessian * np.outer(units, units), 2))

        def off(h: float) -> float:
            steps = (self.dtype.type(t) * direction for t in (h, -h))
            ahead, behind = (np.asarray(first_order(self.problem, self.point, step)[1]) for step in steps)
            self.calls += Calls(gradient=2)
            return float(np.linalg.norm(units * ((ahead - behind) / self.dtype.type(2 * h) - product)))

        def allowed(h: float) -> float:
            """The smaller h, the larger is the share of rounding errors in the difference."""
            least = 30 * root * max(scale, self.rounding) + 4 * self.rounding * scale * radius / h
            return least + self.errors.product + self.errors.gradient / h

        found = off(h)
        # For a smooth gradient the error of the difference falls like h². At a kink it does not fall.
        if found <= allowed(h) or off(h / 2) <= 0.5 * found:
            return 0.0
        shorter = _SHORTER * h  # the Hessian may change over much shorter distances than 1
        return 0.0 if allowed(shorter) < 0.1 * found and off(shorter) <= allowed(shorter) else found

    def saddle(self, v: np.ndarray, curvature: float) -> tuple[Verdict, str]:
        """The verdict for negative curvature along `v`: a saddle if the value falls there because of the curvature."""
        sizes = np.concatenate([_STEP_SIZES, -_STEP_SIZES]) * self.radius
        along = np.asarray(values_along(self.objective, self.point, v[None], sizes.astype(self.dtype))[0], np.float64)
        self.calls += Calls(value=len(sizes))
        best = int(np.argmin(np.where(np.isfinite(along), along, np.inf)))
        decrease = self.value - float(along[best])
        slope = float(np.asarray(v, np.float64) @ np.asarray(self.gradient, np.float64))
        away = abs(slope / curvature)  # the distance to the point where the slope along v would be zero
        if not decrease > 100 * self.rounding * abs(self.value):
            reason = "negative curvature, but no step along it lowers the value by more than rounding"
            return Verdict.INCONCLUSIVE, reason
        place = abs(float(np.asarray(v, np.float64) @ self.flat))
        if decrease < -2 * slope * float(sizes[best]) or away > max(self.close, 0.1) * max(place, 1):
            reason = f"curvature {curvature:.3e}, but the value falls because of the gradient: go on minimizing"
            return Verdict.NOT_STATIONARY, reason
        self.way_out(Lower(v, float(sizes[best]), decrease))
        return Verdict.STRICT_SADDLE, f"curvature {curvature:.3e} along v, and a step along it lowers the value"

    def minimum(
        self, spectrum: Spectrum, deflate: np.ndarray, kinks: Kinks, limit: float, sure: str
    ) -> tuple[Verdict, str]:
        """The verdict where no curvature is negative: whether a minimum is near, and whether it is a global one."""
        bound = self.facts["lower_bound"]
        near = None
        if spectrum.lower > 0 or bound is not None:
            near, used = newton(self.problem, self.point, self.gradient, spectrum, deflate, self.noise, self.random)
            self.calls += used
        if bound is not None and near is not None:
            # Rounding errors, and what further steps could still lower the value by.
            met = self.value_rounding(bound) + 0.01 * near.gain
            self.facts.update(value_tolerance=met)
            if self.value <= bound or (self.arrived(near) and min(self.value, near.value) <= bound + met):
                reason = "the value meets the declared lower bound"
                return self.claimed(Verdict.GLOBAL_MINIMUM, reason, near, deflate, spectrum)
        if spectrum.lower <= 0 or near is None:
            if falling := self.endless() or self.falling():
                return Verdict.NOT_STATIONARY, falling
            flat = f"no curvature is below −{limit:.1e}{sure}; higher derivatives decide along the flat directions"
            return self.claimed(Verdict.SECOND_ORDER_STATIONARY, flat, near, deflate, spectrum)
        if not self.arrived(near):
            most = float(np.max(np.abs(near.step)))
            reason = f"the gradient is small for the largest curvature, but a coordinate is still wrong by {most:.1e}"
            return Verdict.NOT_STATIONARY, f"{reason}: {self.endless() or 'go on minimizing'}"
        if not near.proves:
            reason = (
                f"all curvature is positive{sure}, but its relative change along Newton's step is {near.change:.2g}: "
                "it is not proved that a minimum is near"
            )
            return self.claimed(Verdict.SECOND_ORDER_STATIONARY, reason, near, deflate, spectrum)
        if near.distance > kinks.radius:
            reason = f"all curvature is positive{sure}, but there is a kink closer than the predicted minimum"
            return Verdict.INCONCLUSIVE, reason
        if asleep := self.units_asleep():
            return asleep
        verdict, where = Verdict.LOCAL_MINIMUM, ""
        if self.facts["symmetry_dimension"]:
            verdict, where = Verdict.MINIMUM_MODULO_SYMMETRY, " across the symmetry"
        return self.claimed(verdict, f"all curvature{where} is positive{sure}", near, deflate, spectrum)

    def falling(self) -> str:
        """A sentence that names a coordinate along which the value falls steadily over a long way, or ""."""
        n = self.flat.size
        if n > _MOST_AXES:
            return ""
        lengths = 0.1 * np.maximum(np.abs(self.flat), 1)
        rows = np.diag(-np.sign(self.gradient) * lengths).astype(self.dtype)
        there = np.asarray(values_along(self.objective, self.point, rows, _PARTS.astype(self.dtype)), np.float64)
        self.calls += Calls(value=there.size)
        falls = np.where(np.isfinite(there), self.value - there, 0)
        fall = falls[:, -1]
        steady = (fall > 1e3 * self.rounding * abs(self.value)) & (fall > 0.5 * np.abs(self.gradient) * lengths)
        steady &= (falls >= 0.3 * _PARTS * fall[:, None]).all(axis=1)
        if not steady.any():
            return ""
        i = int(np.argmax(np.where(steady, fall, 0)))
        name = trees.coordinate_names(self.point)[i]
        return f"the value falls steadily along {name} = {self.flat[i]:.3g}: go on minimizing; it may have no minimum"

    def arrived(self, near: Newton) -> bool:
        """Whether Newton's step is small in every coordinate. In a norm, one large coordinate would hide the others."""
        return bool(np.all(np.abs(near.step) <= self.close * np.maximum(np.abs(self.flat), 1)))

    def claimed(
        self, verdict: Verdict, reason: str, near: Newton | None, deflate: np.ndarray, spectrum: Spectrum | None = None
    ) -> tuple[Verdict, str]:
        """The verdict, if no value around the point is lower; else "inconclusive"."""
        lower = self.lower(spectrum, deflate, 0.0 if near is None else 2 * near.gain)
        if lower is not None and verdict is not Verdict.SECOND_ORDER_STATIONARY:
            return Verdict.INCONCLUSIVE, f"the derivatives indicate a {verdict}{self.way_out(lower)}"
        if near is not None and near.proves:
            self.facts.update(distance=near.distance)
        return verdict, reason + self.way_out(lower)

    def lower(
        self, spectrum: Spectrum | None = None, deflate: np.ndarray | None = None, gain: float = 0.0
    ) -> Lower | None:
        """Search around the point for a lower value: in flat and random directions, along tangents and axes."""
        n = self.gradient.size
        # In high dimensions the value changes in nearly the same way along every random direction: one is enough.
        rows = list(unit_rows(self.random, _RANDOM if n <= DENSE_LIMIT else 1, n, self.dtype))
        rows += [] if deflate is None else list(np.asarray(deflate[:_TANGENTS]))
        if spectrum is not None and spectrum.eigen is not None:
            rows += list(spectrum.eigen[1].T[:_FLATTEST].astype(self.dtype))
        rows += list(np.eye(n, dtype=self.dtype)) if n <= _MOST_AXES else []
        stacked = np.stack(rows)
        slopes = stacked.astype(np.float64) @ np.nan_to_num(np.asarray(self.gradient, np.float64))
        floor = gain + 100 * self.rounding * max(abs(self.value), 0.5 * self.scale * self.radius**2)
        lower, used = lower_value(self.objective, self.point, self.value, stacked, self.radius, slopes, floor)
        self.calls += used
        return lower

    def way_out(self, lower: Lower | None) -> str:
        """Store a lower point in the certificate, and return a phrase about it for the reason."""
        if lower is None:
            return ""
        direction = trees.unflatten(lower.direction, self.point)
        self.facts.update(direction=direction, step=lower.step, decrease=lower.decrease)
        return f"; but at a distance of {abs(lower.step):.1e} the value is lower by {lower.decrease:.2g}"


def _several(names: list[str]) -> str:
    """The first names, and how many more there are."""
    return ", ".join(names[:4]) + (f" and {len(names) - 4} more" if len(names) > 4 else "")


def _words(kinks: Kinks) -> str:
    """The kinks at the point, and those that cannot be located, in words."""
    return ", ".join([*(f"{count} of {name}" for name, count in sorted(kinks.on.items())), *kinks.unknown])


def _basis_of(rows: list[np.ndarray]) -> np.ndarray:
    """Orthonormal rows that span all given ones."""
    stacked = np.concatenate([np.asarray(part, np.float64) for part in rows])
    lengths = np.linalg.norm(stacked, axis=1)
    unit = stacked[lengths > 0] / lengths[lengths > 0][:, None]
    _, sizes, basis = np.linalg.svd(unit, full_matrices=False)
    return basis[sizes > _DEPENDENT * np.max(sizes, initial=0)]


def _tangent_basis(problem: Any, x: PyTree, point: PyTree, dtype: Any) -> np.ndarray:
    """Orthonormal real rows that span the declared tangents; shape (0, n) if there are none."""
    n = trees.flat_size(point)
    tangents = guard("symmetry", "a function", lambda: problem.symmetry(x)) if isinstance(problem, Problem) else None
    if tangents is None:
        return np.zeros((0, n), dtype)
    tangents = eqx.filter(tangents, trees.is_floating)
    shapes = [np.shape(t)[1:] for t in jax.tree.leaves(tangents)]
    if shapes != [np.shape(a) for a in jax.tree.leaves(point)]:
        raise InputError("symmetry", f"tangents of shapes {shapes}", "a pytree like x with one leading axis")
    rows = jax.vmap(trees.flatten)(tangents).astype(dtype)
    inputs.check_finite("symmetry", rows)
    return np.asarray(orthonormal_rows(rows, float(np.sqrt(np.finfo(dtype).eps))))


def escape(certificate: Certificate) -> PyTree:
    """The point with a lower value that the certificate has found.

    **Returns:** `x + step · direction`, in the form of the certified point; its value is lower by
    `certificate.decrease`.

    **Raises:** `InputError` where the certificate has no such point.
    """
    if not isinstance(certificate, Certificate):
        raise InputError("certificate", type(certificate).__name__, "a Certificate from certify")
    if certificate.step is None:
        stationary = certificate.verdict is not Verdict.NOT_STATIONARY
        hint = "no lower point was found" if stationary else "call minimize from this point"
        raise InputError("certificate", f"'{certificate.verdict}'", f"'{Verdict.STRICT_SADDLE}'; {hint}")
    point, rebuild = inputs.split(certificate.x)
    flat, v = trees.flatten(point), trees.flatten(certificate.direction)
    return rebuild(trees.unflatten(flat + certificate.step * v, point))
