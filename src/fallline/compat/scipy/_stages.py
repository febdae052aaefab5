"""The stages of one call of `minimize`, SciPy's method and the default solver, which share its limits and callback."""

from __future__ import annotations

import dataclasses
import functools
import time
import warnings
from collections.abc import Callable, Mapping

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse
from scipy.optimize import Bounds, OptimizeResult, OptimizeWarning

from ..._engine.certificate.examine import certify_point
from ..._engine.certificate.limits import CertificateLimits
from ..._engine.constrained.multipliers import estimate_multipliers
from ..._engine.loop import run_on_host
from ..._engine.problem.active_set import ActiveSetModel
from ..._engine.problem.differences import Numerical
from ..._engine.problem.objectives import Scalar
from ..._engine.problem.problem import HostProblem
from ..._engine.solved import Solved
from ..._engine.solver import DEFAULT_STEPS, MIN_RELATIVE_DECREASE, DefaultSolver
from ...core.arrays.inputs import detached
from ...core.errors import InputError, check_count, check_nonnegative
from ...core.objectives.constraint_forms import list_named_constraints
from ...core.results.status import Ending
from ...parts._private_scipy import scipy_minimize
from ...solvers._results import build_solution
from ._errors import is_numerical_breakdown, scipy_call_context
from ._fields import InverseHessian, Result, compute_point_fields, detect_changed_function
from ._fixed_steps import FixedStepDifferences
from ._near_end import refine_by_newton
from ._problem import functions_of, problem_of
from .arguments import Callback, CallsExhausted, Counted, Products, message, split_bounds, vector

__all__ = ["METHODS", "MinimizeStages"]

_WITHOUT_DERIVATIVES = ("nelder-mead", "powell", "cobyla", "cobyqa")
_WITH_HESSIAN = ("newton-cg", "trust-constr", "dogleg", "trust-ncg", "trust-exact", "trust-krylov")
_WITH_CONSTRAINTS = ("cobyla", "cobyqa", "slsqp", "trust-constr")
_WITH_BOUNDS = (*_WITH_CONSTRAINTS, "nelder-mead", "powell", "l-bfgs-b", "tnc")
_NEED_GRADIENT = ("newton-cg", "dogleg", "trust-ncg", "trust-exact", "trust-krylov")

# The methods that limit their calls themselves, with the name of that option.
_LIMIT_OPTIONS = {"l-bfgs-b": "maxfun", "nelder-mead": "maxfev", "powell": "maxfev", "cobyqa": "maxfev"}
_CERTIFICATE_TOLERANCE = MIN_RELATIVE_DECREASE  # the relative accuracy that a certificate needs
_USER_STACK_LEVEL = 7  # the `stacklevel` from `check_derivatives` up toward the user's call of `minimize`
_TNC_CALL_LIMIT_STATUS = 3

METHODS = (*_WITHOUT_DERIVATIVES, "cg", "bfgs", "l-bfgs-b", "tnc", "slsqp", *_WITH_HESSIAN)

_TOLERANCES = ("tol", "gtol", "ftol", "xtol", "xrtol", "fatol", "xatol", "final_tr_radius")
_OTHER_OPTIONS = """accuracy adaptive barrier_tol c1 c2 catol direc disp eps eta f_target factorization_method
    feasibility_tol finite_diff_rel_step hess_inv0 inexact initial_barrier_parameter initial_barrier_tolerance
    initial_constr_penalty initial_simplex initial_tr_radius initial_trust_radius iprint max_trust_radius maxCGit maxcor
    maxfev maxfun maxiter maxls mesg_num minfev norm offset rescale rhobeg scale sparse_jacobian stepmx
    subproblem_maxiter verbose workers"""


class MinimizeStages:
    """The arguments of `minimize`, with the `method_name` of a method in lower case, and the iterations so far.

    Each stage returns an `OptimizeResult` whose field `ending` is an `Ending`.
    """

    def __init__(
        self,
        name: str,
        fun: object,
        x0: ArrayLike,
        args: object,
        jac: object,
        hess: object,
        hessp: object,
        bounds: object,
        constraints: object,
        tol: float | None,
        callback: Callable[..., object] | None,
        options: Mapping[str, float | None],
    ):
        """Check and store the arguments of SciPy's `minimize`, and set up the limits that all stages share.

        `name` is the method in lower case, or "" if none is chosen. The other arguments have SciPy's meanings.
        """
        self.method_name = name

        # Wrap the objective, the gradient and the Hessian, so that their calls are counted.
        self.functions = functions_of(fun, args, jac, hess, hessp)
        has_constraints = bool(list_named_constraints(constraints))
        self.constraints = constraints if has_constraints else ()
        self._jac = jac
        self._hess = hess

        # The start is clipped to the bounds. `self.bounds` is None if all of them are infinite.
        x = vector("x0", x0)
        lower, upper = split_bounds(bounds, len(x))
        self.start = np.clip(x, lower, upper)
        self.bounds = None
        if np.isfinite([lower, upper]).any():
            self.bounds = Bounds(lower, upper, getattr(bounds, "keep_feasible", False))  # pyright: ignore[reportArgumentType]

        # Like SciPy, call the functions in float32 if x0 has that type. But finite differences need float64, so this
        # holds only if the user has given a gradient.
        has_user_gradient = bool(self.functions.gradient.function)
        keeps_float32 = np.asarray(detached(x0)).dtype == np.float32 and has_user_gradient
        self._dtype = np.float32 if keeps_float32 else np.float64

        # An option of None counts as not given. `_iterates` collects the points only for `return_all`.
        self.options = {key: value for key, value in options.items() if value is not None}
        self._iterates = [self.start] if self.options.pop("return_all", False) else None
        self._tol = tol
        self._check_options()

        # A tolerance is loose if it asks for less accuracy than a certificate needs. A target value counts as loose
        # too, since it may stop the run short of a minimum.
        loosest_tolerance = max(tol or 0, *(self.options.get(key, 0) for key in _TOLERANCES))
        stops_at_target_value = "f_target" in self.options
        self.has_loose_tolerance = loosest_tolerance >= _CERTIFICATE_TOLERANCE or stops_at_target_value
        self.max_steps = self.options.get("maxiter", np.inf)

        # The wrapper enforces the user's limit on the calls of the objective. TNC is exempt: it enforces that limit
        # itself, and counts differently, without the calls for finite differences.
        if name != "tnc":
            self.functions.objective.limit = self.options.get("maxfev") or self.options.get("maxfun") or np.inf

        # Only trust-constr calls a callback with two arguments, the point and the intermediate result.
        self._callback = None
        if callback:
            self._callback = Callback(callback, self._describe_iterate, takes_both=(name == "trust-constr"))
        self.steps = 0
        self.last_iterate = OptimizeResult(x=self.start)  # the last iterate, with all fields that SciPy has given
        self._is_stopped = False

    def _check_options(self) -> None:
        """Check `maxiter` and `tol`, and drop unknown options with a warning, as SciPy does."""
        max_steps = self.options.get("maxiter", 0)
        is_valid_float = isinstance(max_steps, float) and max_steps >= 0  # such as 1e4 or inf
        if not is_valid_float:
            check_count("maxiter", max_steps, 0)
        if self._tol is not None:
            check_nonnegative("tol", self._tol)

        unknown = sorted(self.options.keys() - {*_TOLERANCES, *_OTHER_OPTIONS.split()})
        if unknown:
            warnings.warn(f"Unknown solver options: {', '.join(unknown)}", OptimizeWarning, stacklevel=4)
            self.options = {key: value for key, value in self.options.items() if key not in unknown}

    def choose_method(self, name: str) -> None:
        """Take a method that the caller has not named, with those of the options that it knows."""
        known = ("maxiter", "ftol", "disp") if name == "slsqp" else ("maxiter", "ftol", "gtol")
        self.method_name = name
        self.options = {key: value for key, value in self.options.items() if key in known}

    @property
    def steps_left(self) -> int:
        """Number of iterations that the default solver may take."""
        return DEFAULT_STEPS if self.max_steps == np.inf else max(int(self.max_steps) - self.steps, 0)

    @functools.cached_property
    def problem(self) -> HostProblem:
        """The problem for the default solver; its derivatives have not been checked."""
        return problem_of(self.functions, self.start, self.bounds, self.constraints, checks=False)

    def check_derivatives(self, x: np.ndarray, *, may_replace: bool) -> None:
        """Test the user's derivatives near `x` against differences, and raise an `InputError` if they are wrong.

        With `may_replace`, warn instead, and rebuild `self.problem` so that the default solver uses differences from
        now on. Nothing is tested if the user has given no gradient.
        """
        has_user_gradient = bool(self.functions.gradient.function)
        if not has_user_gradient:
            return
        try:
            # Building a problem with `checks` compares the derivatives with differences. The problem itself is
            # discarded.
            problem_of(self.functions, x, self.bounds, constraints=(), checks=True)
        except InputError as error:
            # An error with a cause wraps an exception of the user's function, and is not about a wrong derivative.
            has_function_failed = error.__cause__ is not None
            if has_function_failed or not may_replace:
                raise

            # A derivative-free method never uses the wrong derivative, so its user needs no warning.
            if self.method_name not in _WITHOUT_DERIVATIVES:
                warnings.warn(f"{error}. Differences take its place", OptimizeWarning, stacklevel=_USER_STACK_LEVEL)

            # Rebuild the problem without the user's Hessian. Keep the user's gradient only if the error was not about
            # the gradient. A wrapper without a function stands for a missing derivative.
            missing_derivative = Counted(function=None, args=())
            gradient = missing_derivative if error.argument == "gradient" else self.functions.gradient
            functions = (self.functions.objective, gradient, missing_derivative)
            self.problem = problem_of(functions, x, self.bounds, self.constraints, checks=False)

    # ---- SciPy's method ----------------------------------------------------------------------------

    @property
    def uses_scipy_differences(self) -> bool:
        """Whether SciPy's method needs a gradient and has none."""
        return not (self.method_name in _WITHOUT_DERIVATIVES or callable(self._jac) or self.functions.gradient.function)

    def use_adaptive_differences(self) -> None:
        """Give SciPy's method differences whose steps suit the function's precision."""
        self._jac = lambda x: self.problem.objective.gradient(np.array(x, float)).copy()

    def run_scipy(self, x: np.ndarray) -> OptimizeResult | None:
        """Run SciPy's method from `x`, and record its steps and its last iterate.

        Return SciPy's result with the further field `ending`, which says why the run has ended. Return None if the
        method does not accept the problem, or if the method breaks down numerically.
        """
        if not self._suits_method():
            return None

        steps_before = self.steps
        try:
            result = self._call_scipy(x)
        except StopIteration:
            # The user's callback ends a run by this exception, which the method TNC does not catch.
            if self._is_stopped:
                return self.result_after_early_stop(Ending.INTERRUPTED)
            raise
        except (ArithmeticError, ValueError) as error:
            if is_numerical_breakdown(error):
                return None
            raise

        # COBYLA reports no iterations, so its function calls count as steps.
        self.steps = steps_before + result.get("nit", result.nfev)

        # Rebuild the inverse Hessian from the steps `sk` and gradient changes `yk`, as an operator that can be indexed.
        if self.method_name == "l-bfgs-b" and result.get("hess_inv") is not None:
            result.hess_inv = InverseHessian(result.hess_inv.sk, result.hess_inv.yk)
        self.last_iterate = OptimizeResult(result)

        if self._is_stopped:
            result.update(ending=Ending.INTERRUPTED, certificate=None)
        elif result.success:
            result.ending = Ending.CONVERGED
        elif self._has_reached_limit(result):
            result.ending = Ending.STEP_LIMIT
        else:
            result.ending = Ending.UNCERTIFIED
        return result

    def _has_reached_limit(self, result: OptimizeResult) -> bool:
        """Return whether SciPy's method has used up the steps or the calls that the user allows."""
        objective = self.functions.objective
        if self.steps >= self.max_steps or objective.calls >= objective.limit:
            return True
        return self.method_name == "tnc" and "maxfun" in self.options and result.get("status") == _TNC_CALL_LIMIT_STATUS

    def _suits_method(self) -> bool:
        """Whether SciPy's method accepts the bounds and the constraints, and has the derivatives that it needs."""
        has_user_gradient = bool(self.functions.gradient.function)
        has_difference_gradient = callable(
            self._jac
        )  # `use_adaptive_differences` may have supplied a gradient function
        has_gradient = has_user_gradient or has_difference_gradient
        has_hessian_products = bool(self.functions.hessian_product.function)
        has_hessian_or_products = self._hess is not None or has_hessian_products

        if self.method_name in _NEED_GRADIENT and not has_gradient:
            return False
        if self.method_name in ("dogleg", "trust-exact") and not callable(self._hess):
            return False
        if self.method_name in ("trust-ncg", "trust-krylov") and not has_hessian_or_products:
            return False

        takes_constraints = not self.constraints or self.method_name in _WITH_CONSTRAINTS
        takes_bounds = self.bounds is None or self.method_name in _WITH_BOUNDS
        return takes_constraints and takes_bounds

    def _call_scipy(self, x: np.ndarray) -> OptimizeResult:
        """Call `scipy.optimize.minimize` from `x`, with the steps and function calls that are left.

        The wrapped objective counts its `calls` over all stages, and raises `CallsExhausted` at its `limit`.
        """
        objective = self.functions.objective
        call_limit = objective.limit
        calls_before = objective.calls
        options = dict(self.options)
        if self.max_steps < np.inf:
            options["maxiter"] = self.steps_left

        # A method with its own option for the limit finishes its iteration there, and chooses which point to return. It
        # gets the remaining calls by that option, and the wrapper's limit is lifted while it runs.
        limit_option = _LIMIT_OPTIONS.get(self.method_name)
        if limit_option in options and call_limit < np.inf:
            if calls_before >= call_limit:
                raise CallsExhausted
            options[limit_option] = call_limit - calls_before
            objective.limit = np.inf

        try:
            result = scipy_minimize(
                objective,
                x.astype(self._dtype),
                method=self.method_name,
                bounds=self.bounds,
                constraints=self.constraints,
                tol=self._tol,
                callback=self._after_scipy_step,
                options=options,
                **self._derivative_arguments(),  # pyright: ignore[reportArgumentType]
            )
        finally:
            objective.limit = call_limit

        if "workers" in options:  # calls in other processes have not been counted
            objective.calls = max(objective.calls, calls_before + result.nfev)
        return result

    def _derivative_arguments(self) -> dict[str, object]:
        """Return those of the keyword arguments `jac`, `hess` and `hessp` that SciPy's method uses."""
        if self.method_name in _WITHOUT_DERIVATIVES:
            return {}
        _, gradient, hessian_product = self.functions
        arguments: dict[str, object] = {"jac": gradient if gradient.function else self._jac}
        if self.method_name not in _WITH_HESSIAN:
            return arguments
        if isinstance(hessian_product, Products):
            return arguments | {"hess": lambda x: hessian_product.matrix(x.copy())}
        return arguments | {"hess": self._hess, "hessp": hessian_product if hessian_product.function else None}

    def _after_scipy_step(self, intermediate_result: OptimizeResult | np.ndarray) -> None:
        """SciPy's callback. Some methods pass only the point."""
        state = intermediate_result
        state = state if isinstance(state, OptimizeResult) else OptimizeResult(x=state)
        self.last_iterate = OptimizeResult(state, x=np.array(state.x))
        if self._count_step(self.last_iterate):
            raise StopIteration

    def _count_step(self, state: OptimizeResult | None) -> bool:
        """Count a step to `last_iterate`, and call the user's callback. Return whether that ends the run."""
        self.steps += 1
        if self._iterates is not None:
            self._iterates.append(self.last_iterate.x.copy())
        if self._callback:
            self._is_stopped = self._callback(self.last_iterate.x.copy(), self.last_iterate.get("fun", np.nan), state)
        return self._is_stopped

    # ---- the default solver ------------------------------------------------------------------------

    def _after_solver_step(self, x: np.ndarray, value: float) -> bool:
        """Record a step of the default solver, and return whether the user's callback ends the run."""
        self.last_iterate.update(x=x, fun=value)
        return self._count_step(None)

    def _describe_iterate(self, x: np.ndarray, value: float) -> dict[str, object]:
        """Build the fields of the intermediate result for the user's callback, as SciPy's method would supply them."""
        if np.isnan(value):  # some of SciPy's methods pass only the point
            value = self.problem.objective.value(x)
        fields: dict[str, object] = {"fun": value, "nfev": self.functions.objective.calls}

        if self.method_name == "cobyla":
            constraints = self.problem.constraints
            max_violation = 0.0
            if constraints is not None:
                distances_beyond_limits = np.abs(constraints.excess(x))
                max_violation = float(np.max(distances_beyond_limits))
            return {**fields, "maxcv": max_violation}

        if self.method_name == "trust-constr":
            # trust-constr passes a complete result, with all fields. Start from the previous iterate's fields, and
            # recompute the derivatives at `x`.
            multipliers = None
            if self.problem.constraints is not None:
                multipliers = estimate_multipliers(self.problem, x, tolerance=_CERTIFICATE_TOLERANCE)
            derivative_fields = self._describe_point(self.problem, x, multipliers, model=None)
            return {**self.last_iterate, **fields, **derivative_fields}
        return fields

    def _describe_point(
        self, problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None, model: ActiveSetModel | None
    ) -> dict[str, object]:
        """Compute the result's derivatives and constraints at `x`. Jacobians are sparse if SciPy's have been."""
        fields = compute_point_fields(problem, x, multipliers, model, self.method_name)

        # For trust-constr, `jac` is a list with the Jacobian of each constraint.
        scipy_jacobians = self.last_iterate.get("jac")
        jacobians = fields["jac"]
        were_sparse = isinstance(scipy_jacobians, list) and any(map(sparse.issparse, scipy_jacobians))
        if were_sparse and isinstance(jacobians, list):
            fields["jac"] = [sparse.csr_array(jacobian) for jacobian in jacobians]
        return fields

    def refine_and_certify(self, x: np.ndarray, steps: int, *, is_quick: bool = False) -> Solved:
        """Take at most `steps` Newton steps from a point `x` near a minimum, and certify the last point.

        Missing derivatives normally come from finite differences whose step sizes are adapted to the function. With
        `is_quick`, the step sizes are fixed instead, which takes fewer function calls.

        Return the run with its certificate.
        """
        problem = self.problem
        function = problem.objective.function
        quick_differences = None
        if is_quick and isinstance(function, Numerical) and function.uses_differences:
            # The objective relies on finite differences, so switch these to fixed steps.
            quick_differences = FixedStepDifferences(function)
            problem = dataclasses.replace(problem, objective=Scalar(quick_differences))

        solved = self._run_newton_and_certify(problem, x, steps)

        # If a fixed step was too short to change the value, the certificate is unreliable. Repeat with adapted steps.
        is_unreliable = quick_differences is not None and quick_differences.has_unresolved_step
        if is_unreliable and solved.termination is Ending.CONVERGED:
            return self.refine_and_certify(solved.run.x, min(steps, self.steps_left))
        return solved

    def _run_newton_and_certify(self, problem: HostProblem, x: np.ndarray, steps: int) -> Solved:
        """Take at most `steps` Newton steps on `problem` from `x`, and return the run with its certificate."""
        solver = DefaultSolver(problem)
        clipped_x = problem.clip_to_bounds(x)
        newton_run = run_on_host(
            name="Newton",
            method=refine_by_newton,
            problem=problem,
            x=clipped_x,
            steps=steps,
            options=solver.options,
            step_callback=self._after_solver_step,
        )

        # The certificate recognizes a flat region by comparing the last point with the first. That comparison must use
        # the initial point of the whole minimization, not the start of the Newton steps.
        run_to_certify = newton_run._replace(start=self.start, first_value=self.functions.objective.first_value)

        # Set the solver's step limit to the steps already taken, so that it certifies the point without moving it.
        certifying_solver = dataclasses.replace(solver, steps=run_to_certify.steps)
        return certifying_solver.finish_and_certify(run_to_certify)

    def search_kinks(self, solver_run: Solved, steps: int) -> Solved:
        """Continue a run by at most `steps` steps of the search across kinks, which follows only a converged run."""
        solver = DefaultSolver(self.problem, solver_run.run.steps + steps, step_callback=self._after_solver_step)
        return solver.finish_and_certify(solver_run.run.with_ending(Ending.CONVERGED))

    def run_default_solver(self, x: np.ndarray, steps: int) -> Solved:
        """Run the default solver from `x` for at most `steps` steps, and certify its end."""
        return DefaultSolver(self.problem, steps, step_callback=self._after_solver_step).solve(
            self.problem.clip_to_bounds(x)
        )

    def to_scipy_result(self, solver_run: Solved) -> OptimizeResult:
        """Convert a run of the default solver to a result in SciPy's form.

        The result begins as a copy of the last iterate of SciPy's method, so that it has all fields of that method. The
        fields that depend on the point are then updated. The message is printed if the options ask for that.
        """
        raw_run = solver_run.run

        # Describe the point with the same finite differences as the run used, which may differ from those of
        # `self.problem`. The run's last quadratic model, if there is one, refers to the problem with these differences.
        problem_of_run = self.problem if solver_run.model is None else solver_run.model.problem
        result = OptimizeResult(
            self.last_iterate,
            x=raw_run.x,
            fun=raw_run.value,
            certificate=solver_run.certificate,
            ending=solver_run.termination,
        )
        result.update(self._describe_point(problem_of_run, raw_run.x, raw_run.multipliers, solver_run.model))

        result.message = self._format_message(problem_of_run, solver_run)

        # Some methods also report a Hessian or a simplex, which must match the new point.
        self._update_hessian_and_simplex(result)
        if self.options.get("disp") or self.options.get("verbose"):
            print(result.message)
        return result

    def _format_message(self, problem: HostProblem, solver_run: Solved) -> str:
        """Describe how a run of the default solver has ended, with the number of steps of all stages together."""
        # The text is made from a `Solution`. Building one needs a solver for the problem, but does not run it.
        solution = build_solution(DefaultSolver(problem), solver_run)
        solution_with_all_steps = dataclasses.replace(solution, steps=np.int32(self.steps))
        return message(solution_with_all_steps)

    def _update_hessian_and_simplex(self, result: OptimizeResult) -> None:
        """Update the fields `hess` and `final_simplex` in place, if they exist, so that they match `result.x`."""
        if "hess" in result and isinstance(self.functions.hessian_product, Products):
            result.hess = self.functions.hessian_product.matrix(result.x)

        # The first vertex of Nelder–Mead's simplex must be the result's point.
        if "final_simplex" in result:
            vertices, values = result.final_simplex
            result.final_simplex = np.vstack([result.x, vertices[1:]]), np.append(result.fun, values[1:])

    # ---- the end -----------------------------------------------------------------------------------

    def result_after_early_stop(self, ending: Ending) -> OptimizeResult:
        """Return `last_iterate` as the result, after a stage was ended early. It has no certificate.

        `ending` is `INTERRUPTED` if the user's callback has ended it. Otherwise the limit on the function calls has.
        """
        objective = self.functions.objective
        unknown_gradient = np.full(len(self.start), np.nan)
        result = OptimizeResult({"jac": unknown_gradient, **self.last_iterate}, certificate=None, ending=ending)

        # Some methods report only the point. If no call is left to evaluate it, return the start, whose value is known.
        if "fun" not in result:
            try:
                result.fun = float(np.squeeze(objective(result.x.copy())))
            except CallsExhausted:
                result.update(x=self.start, fun=objective.first_value)

        if ending is Ending.INTERRUPTED:
            result.message = f"interrupted at step {self.steps}"
        else:
            result.message = f"the limit of {objective.limit} calls was reached at step {self.steps}"
        return result

    def finalize(self, result: OptimizeResult) -> OptimizeResult:
        """Complete a result for the user: add the counts of all stages, and replace the field `ending` by `success`.

        `result` is changed in place. If it has no certificate, a copy is returned that computes one when it is first
        read.
        """
        objective, gradient, hessian_product = self.functions
        result.update(nfev=objective.calls, njev=gradient.calls, nhev=hessian_product.calls, nit=self.steps)
        result.success = result.pop("ending") is Ending.CONVERGED

        if self.method_name == "trust-constr":
            result.niter = self.steps
        if self.method_name == "l-bfgs-b" and "hess_inv" not in result:
            # L-BFGS-B always returns an inverse Hessian. Without pairs of steps and gradient changes it is the
            # identity.
            no_pairs = np.zeros((0, len(self.start)))
            result.hess_inv = InverseHessian(no_pairs, no_pairs)
        if self._iterates is not None:
            result.allvecs = self._iterates
        if "certificate" in result:
            return result

        lazy_result = Result(result)
        lazy_result.defer_fields(
            functools.partial(self._certify_final_point, np.array(result.x, float), float(np.squeeze(result.fun)))
        )
        return lazy_result

    def _certify_final_point(self, x: np.ndarray, value: float) -> dict[str, object]:
        """Compute the certificate and the derivative fields of a result whose final point is `x`.

        These fields are computed when the user first reads them, which may be long after the run. If the user's
        function no longer returns `value` at `x`, the certificate is inconclusive. This happens if the user
        has changed the data that the function reads.
        """
        # The run's limit on the function calls does not apply any more.
        self.functions.objective.limit = np.inf
        with scipy_call_context(*self.functions), np.errstate(all="ignore"):
            problem = self.problem
            if inconclusive := detect_changed_function(problem, x, value):
                return {"certificate": inconclusive}

            clipped_x = problem.clip_to_bounds(x)
            limits = CertificateLimits(key=0)  # a fixed random seed makes the certificate reproducible
            certificate, model, _ = certify_point(
                problem, clipped_x, multipliers=None, limits=limits, start_time=time.perf_counter()
            )
            multipliers = None if model is None else model.multipliers
            derivative_fields = compute_point_fields(problem, clipped_x, multipliers, model, self.method_name)
            return {**derivative_fields, "certificate": certificate}
