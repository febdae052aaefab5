"""`certify` says what kind of point an optimizer stopped at; `escape` steps from a saddle to a lower value.

A Ritz value with a small residual proves that *some* eigenvalue is near it, not that none is lower. So the two parts of
the verdict have different evidence:

- One vector proves negative curvature: by its Rayleigh quotient, and by a measured decrease along it that the gradient
  does not explain.
- A lower bound on λ_min holds with a stated probability over Lanczos' random start (Kuczyński and Woźniakowski 1992,
  Theorem 4.2). Up to 2,000 real coordinates it comes from the spectrum of the dense Hessian, rounding errors included.

Positive curvature alone does not prove a minimum. Newton's step must prove that one is near, there must be no kink on
the way to it, and no value around the point may be lower (`newton_step`, `value_search`).

The directions of declared symmetries are projected out first. Along them the objective is constant, and a minimum would
look degenerate.

Where the curvatures of the variables differ much, the tests run a second time in units in which they are equal
(`scaling`). `stages` has the order of the tests.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core import inputs, trees
from ..core.calls import Calls
from ..core.certificate import Certificate, Verdict
from ..core.constrained import Constrained
from ..core.debugging import allows_nonfinite
from ..core.errors import InputError, check_count, check_fraction, check_positive, guard, is_traced
from ..core.host_calls import host_errors
from ..core.models import as_array, is_torch_module
from ..core.models.torch_model import copy_with
from ..core.models.torch_problem import TorchProblem
from ..core.prepared import Prepared, prepare_problem
from ..core.problem import Problem
from ..core.progress import Bar, check_progress, interruptible
from ..core.residuals import Residuals
from ..core.setup import check_key
from .bounds import Box, check_inside, flat_bounds
from .constraint_manifold import Surface
from .examination import Examination, Finding, Settings, Subject
from .large_models import first_test, is_large, precision_of, problem_of_module, slope_of, slope_of_module
from .module_curvature import certify_module, is_large_module
from .scaling import Rescaled, equilibrate, in_user_units
from .stages import judge, small_hessian

__all__ = ["Certified", "Limits", "certified", "certify", "escape", "full_precision"]

DENSE_LIMIT = 2000  # with up to so many real coordinates the whole Hessian is computed
_MINIMA = (Verdict.LOCAL_MINIMUM, Verdict.MINIMUM_MODULO_SYMMETRY, Verdict.GLOBAL_MINIMUM)
_DECIDED = (Verdict.STRICT_SADDLE, *_MINIMA)
# From which ratio of the variables' units the tests run again, after a decided verdict and after any other.
_UNEVEN = {True: 100.0, False: 4.0}
_TINY = 1e-2  # below this size of the point, the unit 1 is too long for the tests as well


@dataclasses.dataclass(frozen=True)
class Limits:
    """The options of `certify` that do not state the problem."""

    key: Array | int | None = None
    tolerance: float | None = None
    curvature_tolerance: float = 1e-4
    failure_probability: float = 1e-3
    max_hvp: int = 2000
    seconds: float | None = None
    progress: bool | str = "auto"

    def __post_init__(self) -> None:
        for name in ("tolerance", "seconds"):
            if getattr(self, name) is not None:
                check_positive(name, getattr(self, name))
        for name in ("curvature_tolerance", "failure_probability"):
            check_positive(name, getattr(self, name))
            check_fraction(name, getattr(self, name))
        check_count("max_hvp", self.max_hvp, 4)
        check_progress(self.progress)

    def tolerance_in(self, dtype: Any) -> float:
        """`tolerance`, or its default for this precision."""
        return max(1e-6, 1e3 * float(np.finfo(dtype).eps)) if self.tolerance is None else float(self.tolerance)


class Certified(NamedTuple):
    """A certificate, and the diagonal of the Hessian where it was computed for all variables."""

    certificate: Certificate
    curvatures: np.ndarray | None = None


def full_precision() -> Any:
    """A context in which matrix products keep all bits. GPUs would use TF32, beyond the bounds on rounding errors."""
    return jax.default_matmul_precision("highest")


@allows_nonfinite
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
    - `problem`, `x`, `lower`, `upper`, `constraints`, `args`, `has_aux`: as for `minimize`. Variables that the
      objective pushes against a bound are left out; the curvature counts on the others, along the constraints. `x` may
      be a `torch.nn.Module`, which is not changed; `problem(module, *args)` then returns a scalar tensor. For one of
      more than 4 million parameters, without bounds or constraints, no minimum is proved.
    - `key`: a key of `jax.random`, or a seed, for the random initial vector of Lanczos' method. Needed with more than
      2,000 real variables (or more than `max_hvp`), where the dense Hessian is not computed.
    - `tolerance`: a point is stationary if the gradient can lower the value by at most `tolerance` · |f|; where f is
      near 0, if each variable is within √`tolerance` of its minimum. By default 1e-6, or 1e3 times the machine epsilon
      where that is more (1e-4 in float32).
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

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> for x in ([0.0, 0.0], [1.0, 0.0]):
    ...     print(fl.certify(lambda x: (x[0] ** 2 - 1) ** 2 + x[1] ** 2, x).verdict)
    strict saddle
    local minimum
    ```
    """
    clock = time.perf_counter()
    limits = Limits(key, tolerance, curvature_tolerance, failure_probability, max_hvp, seconds, progress)
    if is_traced((x, args)):
        raise InputError("x", "a traced value", "concrete arrays: certify runs outside jit")
    point, is_free = x, lower is None and upper is None and constraints is None
    if is_torch_module(x):
        problem, args, has_aux = problem_of_module(problem, x, args, has_aux), (), False
        point = problem.start
    if isinstance(problem, TorchProblem) and is_free:
        model = problem.model
        if model.size > min(DENSE_LIMIT, limits.max_hvp) or model.rounding > np.finfo(np.float32).eps:
            tolerance = limits.tolerance_in(model.dtype)
            if early := first_test(slope_of_module(problem, point), x, tolerance, seconds, clock):
                return early
        if key is not None and is_large_module(problem):
            return certify_module(problem, point, x, limits, _generator(key), clock)
        if is_large_module(problem):
            raise InputError("key", None, f"a key or a seed: with {model.size} real variables Lanczos starts at random")
    with full_precision(), precision_of(problem):
        prepared = prepare_problem(problem, point, args=args, has_aux=has_aux, constraints=constraints)
        if is_free and is_large(prepared.x) and not isinstance(problem, TorchProblem | Constrained):
            tolerance = limits.tolerance_in(trees.real_dtype(prepared.x))
            with host_errors():
                if early := first_test(slope_of(prepared), x, tolerance, seconds, clock):
                    return early
        bounds = flat_bounds(lower, upper, prepared.x)
        check_inside(prepared.x, *bounds)
        found = certified(prepared, *bounds, limits, clock)
    return dataclasses.replace(found.certificate, x=x)


def certified(prepared: Prepared, lower: Any, upper: Any, limits: Limits, clock: float) -> Certified:
    """`certify` for a problem that was prepared in `full_precision`, with flat bounds and the time of the call."""
    problem, point = prepared.problem, prepared.x
    x, rounding = prepared.rebuild(point), float(np.finfo(trees.real_dtype(point)).eps)
    tolerance = limits.tolerance_in(trees.real_dtype(point))
    unknown: dict[str, Any] = {"gradient_scale": float("nan"), "tolerance": tolerance}
    surface = Surface(problem, point, lower, upper) if isinstance(problem, Constrained) else None
    if surface is not None and surface.gap > tolerance:
        unmet: dict[str, Any] = unknown | {
            "value": surface.value,
            "gradient_norm": float("nan"),
            "infeasibility": surface.gap,
        }
        return Certified(Certificate(Verdict.NOT_STATIONARY, surface.unmet, x, dimension=len(surface.start), **unmet))
    box = surface if surface is not None else None if lower is None else Box(problem, point, lower, upper)
    n = trees.flat_size(point if box is None else box.start)
    is_dense = n <= min(DENSE_LIMIT, limits.max_hvp)
    if limits.key is None and not is_dense:
        raise InputError("key", None, f"a key or a seed: with {n} real variables Lanczos starts at random")

    with host_errors(), interruptible() as interrupted, closing(Bar("certify", limits.max_hvp, limits.progress)) as bar:

        def report(done: int, total: int) -> None:
            bar.update(done, f"of at most {total} products")
            if interrupted():
                raise _Stopped("interrupted")
            if limits.seconds is not None and time.perf_counter() - clock > limits.seconds:
                raise _Stopped(f"the time limit of {limits.seconds:g} s was reached")

        numbers = float(limits.curvature_tolerance), float(limits.failure_probability), int(limits.max_hvp)
        settings = Settings(tolerance, *numbers, is_dense, _generator(0 if limits.key is None else limits.key), report)
        if isinstance(fit := prepared.declared, Residuals) and fit.magnitude:  # residuals that count beside the data
            settings = dataclasses.replace(settings, most_excess=(tolerance * fit.magnitude) ** 2)
        if box is None:
            found = _unconstrained(prepared, rounding, settings)
        elif not n:
            found = _Examined(
                Finding(Verdict.LOCAL_MINIMUM, "every variable is fixed by an active bound or constraint"), {}
            )
        else:  # without the symmetry, which may lead out of the bounds
            is_free = surface is None and bool(np.isinf(box.room).all())
            one, sizes = (1.0, 0.0) if surface is None else (1 / surface.unit, surface.sizes)
            subject = Subject(box.problem, box.start, rounding, None, one, box.room, is_free, False, sizes=sizes)
            found = _examined(subject, settings)

    facts: dict[str, Any] = {**unknown, "dimension": n, **found.facts}
    verdict, reason, _ = found.finding
    if box is not None:
        facts = box.complete(facts)
    if surface is not None:
        facts |= {"infeasibility": surface.gap}
        reason += f"; {surface.repeated}" if surface.repeated else ""
    certificate = Certificate(verdict, reason, x, calls=found.calls, seconds=time.perf_counter() - clock, **facts)
    is_whole = surface is None and n == trees.flat_size(point)
    return Certified(certificate, np.diagonal(found.hessian) if is_whole and found.hessian is not None else None)


def _generator(key: Any) -> np.random.Generator:
    """Random numbers on the host, where nothing has to be compiled for them."""
    if isinstance(key, int | np.integer) and not isinstance(key, bool):
        return np.random.default_rng(abs(int(key)))
    return np.random.default_rng(np.asarray(jax.random.key_data(check_key(key, "the certificate"))))


class _Stopped(Exception):
    """The user or the clock ended the examination."""


class _Examined(NamedTuple):
    finding: Finding
    facts: dict[str, Any]
    calls: Calls = Calls()
    hessian: np.ndarray | None = None


def _unconstrained(prepared: Prepared, rounding: float, settings: Settings) -> _Examined:
    """The tests of a whole problem; in float64 if it has kinks, since float32 cannot tell whether a point is on one."""

    def examined(of: Prepared) -> _Examined:
        # The search for arrays that grow forever holds two vectors for each array.
        subject = Subject(of.problem, of.x, rounding, lambda: _tangents(prepared), has_names=not is_large(of.x))
        return _examined(subject, settings)

    point = prepared.x
    if trees.real_dtype(point) == np.float64 or not settings.is_dense or not prepared.problem.kinks(point):
        return examined(prepared)
    with jax.enable_x64(True):
        try:
            finer = prepared.retraced(jax.tree.map(lambda a: np.asarray(a, np.result_type(a.dtype, float)), point))
        except InputError:  # a function that takes only float32
            finer = None
        found = finer and examined(finer)
    if found and found.facts.get("direction") is not None:
        found.facts["direction"] = trees.cast_like(found.facts["direction"], point)
    return found or examined(prepared)


def _examined(subject: Subject, settings: Settings) -> _Examined:
    """The tests in the user's units and, where one variable may hide another there, in units of equal curvature."""
    point = subject.point
    dtype = np.dtype(trees.real_dtype(point))
    # Both runs have a problem of the same form, and so share their compiled programs.
    plain = Rescaled(subject.problem, np.ones(trees.flat_size(point), dtype)) if settings.is_dense else subject.problem
    try:
        first = Examination(dataclasses.replace(subject, problem=plain), settings)
        finding = _judged(first)
    except (TypeError, ValueError, NotImplementedError) as error:
        if not isinstance(error, InputError):  # some functions have a value but no derivatives: report that
            guard("problem", plain.label, lambda: jax.eval_shape(lambda x: plain.hvp(x, x), point))
        raise
    is_narrow = any(leaf.dtype.itemsize < 4 for leaf in jax.tree.leaves(point))
    try:
        hessian = None if finding.is_measured or is_narrow or not np.isfinite(first.norm) else small_hessian(first)
    except _Stopped:
        hessian = None
    units = np.ones(1) if hessian is None else equilibrate(hessian)
    is_tiny = 0 < first.size < _TINY and (first.conditions is not None or finding.verdict not in _DECIDED)
    if hessian is None or not (is_tiny or units.max() >= _UNEVEN[finding.verdict in _DECIDED]):
        return _Examined(finding, first.facts, first.calls, hessian)

    tangents = subject.tangents
    rescaled = dataclasses.replace(
        subject,
        problem=Rescaled(subject.problem, units.astype(dtype)),
        point=trees.unflatten(first.flat / units, point),
        tangents=tangents and (lambda: tangents() / units),
        one=subject.one / units,
        room=subject.room / units,
        sizes=subject.sizes / units,
        hessian=None if first.conditions else (hessian * units * units[:, None]).astype(dtype),
        is_rescaled=True,
    )
    second = Examination(rescaled, settings)
    try:
        other = _judged(second)
    except InputError:  # a declaration that held in the user's units, with its errors magnified
        other = finding
    calls = first.calls + second.calls
    agrees = other.verdict is finding.verdict or (other.verdict in _MINIMA and finding.verdict in _MINIMA)
    if agrees or not (other.is_measured or other.verdict in _DECIDED):
        return _Examined(finding, first.facts, calls, hessian)
    least = None if second.spectrum is None else second.spectrum.direction
    return _Examined(other, in_user_units(second.facts, first.facts, units, least, point), calls, hessian)


def _judged(at: Examination) -> Finding:
    try:
        with np.errstate(all="ignore"):  # far trial points overflow; the tests discard what is not finite
            return judge(at)
    except _Stopped as stop:
        return Finding(Verdict.INCONCLUSIVE, f"{stop} before the verdict was certain", is_measured=True)


def _tangents(prepared: Prepared) -> np.ndarray:
    """The declared symmetry directions as real rows."""
    point = prepared.x
    tangents = guard("symmetry", "a function", lambda: prepared.declared.symmetry(prepared.rebuild(point)))
    if tangents is None:
        return np.zeros((0, trees.flat_size(point)))
    tangents = eqx.filter(tangents, trees.is_floating)
    shapes = [np.shape(t)[1:] for t in jax.tree.leaves(tangents)]
    if shapes != [np.shape(a) for a in jax.tree.leaves(point)]:
        raise InputError("symmetry", f"tangents of shapes {shapes}", "a pytree like x with one leading axis")
    rows = np.asarray(jax.vmap(trees.flatten)(tangents))
    inputs.check_finite("symmetry", rows)
    return rows


def escape(certificate: Certificate) -> PyTree:
    """The point with a lower value that the certificate has found, along negative curvature at a saddle.

    **Arguments:** `certificate` — a result of `certify`.

    **Returns:** `x + step · direction`, in the form of the certified point; its value is lower by
    `certificate.decrease`. Of a PyTorch module it is a copy.

    **Raises:** `InputError` where the certificate has no such point.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> loss = lambda x: (x[0] ** 2 - 1) ** 2 + x[1] ** 2
    >>> saddle = fl.certify(loss, [0.0, 0.0])
    >>> print(loss(fl.escape(saddle)) < saddle.value)
    True
    ```
    """
    if not isinstance(certificate, Certificate):
        raise InputError("certificate", type(certificate).__name__, "a Certificate from certify")
    if certificate.step is None:
        stationary = certificate.verdict is not Verdict.NOT_STATIONARY
        hint = "no lower point was found" if stationary else "call minimize from this point"
        raise InputError("certificate", f"'{certificate.verdict}'", f"'{Verdict.STRICT_SADDLE}'; {hint}")
    if is_torch_module(module := certificate.x):
        own, step = dict(module.named_parameters()), certificate.step
        directions: Any = certificate.direction
        return copy_with(module, {name: as_array(own[name]) + step * np.asarray(v) for name, v in directions.items()})
    point, rebuild = inputs.split(certificate.x)
    flat, v = trees.flatten(point), trees.flatten(certificate.direction)
    return rebuild(trees.unflatten(flat + certificate.step * v, point))
