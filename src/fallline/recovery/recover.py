"""`recover`: find a signal from its measurements, in one call."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Unpack, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, PyTree

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.arrays._keys import fold_into_key
from ..core.arrays.inputs import as_arrays, as_floats
from ..core.errors import InputError, check_positive, is_traced
from ..core.running import loop
from ..core.running._job import accepts_run_options, current_job
from ..core.running.options import RecordOptions, WatchOptions
from ..core.running.setup import as_random_key
from ..core.running.stopping import StoppingRule, gradient_norm
from . import starts
from ._gains import solve_with_row_scaling
from ._stored_start import StoredStart, read_stored_start
from ._unmeasured import flag_unmeasured_unknowns
from .learned.plug_and_play import plug_and_play
from .losses import Loss, as_loss
from .operators import Operator, OversampledFourier, as_operator
from .problem import Recovery
from .result import Recovered, judge_recovery
from .structures import PSD, Structure, TwoFactors, Vector
from .whitening import (
    StepSolver,
    shrink_equation_mean,
    solve_with_equilibrated_sides,
    solve_with_orthogonal_columns,
    warn_if_columns_uneven,
)

__all__ = [
    "Recovered",
    "default_solver",
    "default_stopping_rule",
    "judge_recovery",
    "make_initial_point",
    "recover",
    "run_recovery",
]

_START_KEY_INDEX = 2**31  # folded into the key for the start; steps have smaller numbers
_MAX_SINGLE_PATTERN_MISFIT = 1e-4  # Descent ends at wrong pictures that fit such a pattern to a percent or better.
_TOLERANCE = 1e-8  # for the norm of the gradient, relative to the size of the signal
_MIN_TOLERANCE_IN_EPSILONS = 8  # rounding limits the gradient's norm, which was seen to fall below 5 epsilons


@accepts_run_options
def recover(
    op: Operator | PyTree,
    y: Array,
    structure: Structure | None = None,
    loss: Loss | str | None = None,
    *,
    prior: Callable[[Any], Any] | None = None,
    x0: str | Callable[[Recovery, Array], PyTree] | PyTree = "auto",
    solver: Solver | None = None,
    noise: float = 0.1,
    steps: int = 1000,
    stop: StoppingRule | None | str = "auto",
    key: Array | int = 0,
    **options: Unpack[RecordOptions],
) -> Recovered:
    """Recover a signal from its measurements: choose an initial point, then call `minimize`.

    **Arguments:**
    - `op`, `y`, `structure`, `loss`: see `Recovery`.
    - `prior`: any denoiser, for linear measurements of a real signal. The run is then that of `plug_and_play`, which
      has further settings; of the other arguments here it takes `noise`, `steps`, `progress`, `callback`,
      `checkpoint` and `seconds`.
    - `x0`: an initial point by name (`"optimal"`, `"truncated"`, `"spectral"`, …, of `STARTS`, for intensities;
      `"spectral"`, `"signs"` for low rank; `"random"`), a function `(problem, key) -> x0`, or a point. `"auto"` is
      `"optimal"` for intensities, `"spectral"` for low rank, else `"random"`.
    - `solver`: any solver; by default gradient descent with the step size of the loss's paper. Step sizes do not depend
      on the units of the data. With the default solver, initialization and rule, a real matrix with uneven or
      correlated columns is made orthogonal first; `x` is in the units that were given, history and state are not. So it
      is for `random_init_phase_retrieval` without a step size; `overparam_matrix_sensing` without one gets the even
      measurements of `matrix_sensing`. A run with these defaults that fails on rows of uneven norm is repeated with
      each row and its datum scaled alike; `misfit` is then that of the scaled data.
    - `noise`: the largest relative misfit, ‖A(x) − y‖ / ‖y‖, with which a run counts as converged. Above it the answer
      does not explain the data, and the status is "poor fit". So it is where the misfit is above 2.5 times `noise`
      relative to that of the mean of the data, for a matrix of the means of its columns. For intensities of
      `OversampledFourier` it is at most 1e-4, unless `x0` is your own: use the default of `phase_retrieval` for them.
    - `stop`: a stopping rule; `"auto"` stops at a gradient norm of 1e-8 times the size of the signal (1e-6 in float32,
      because of rounding).
    - `key`: for the initial point and for random solvers.
    - `options`: other options of `minimize`: `record`, `callback`, `checkpoint`, …

    **Returns:** the `Solution` of `minimize` with the field `misfit`. Its `value` is the loss divided by gain and unit,
    see `Recovery`. `undetermined` and a warning name the unknowns that the measurements leave open.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** Phase retrieval: a real signal, up to its sign, from 60 squared measurements.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> A = np.random.default_rng(0).normal(size=(60, 4))
    >>> result = fl.recovery.recover(A, (A @ [1.0, -2.0, 3.0, 0.5]) ** 2, loss="truncated-amplitude")
    >>> print((result.x * np.sign(result.x[0])).round(2), result.success)
    [ 1.  -2.   3.   0.5] True
    ```
    """
    if prior is not None:
        if not callable(prior):
            raise InputError(
                "prior", got=type(prior).__name__, expected="a denoiser: a function from a signal to a signal"
            )
        watch_options: Any = {name: options.pop(name) for name in WatchOptions.__optional_keys__ if name in options}
        unsupported = {"structure": structure, "loss": loss, "x0": x0, "solver": solver, "stop": stop, **options}
        for name, value in unsupported.items():
            is_default = value is None or (isinstance(value, str) and value == "auto")
            if not is_default:
                raise InputError(
                    name, got=type(value).__name__, expected="none with a prior; `plug_and_play` has its settings"
                )
        return plug_and_play(op, y, prior, noise=noise, steps=steps, **watch_options)

    stored_start = read_stored_start("recovery", options)
    is_start_of_library = isinstance(x0, StoredStart) or getattr(x0, "__module__", None) == starts.__name__

    def solve(op: Operator, y: PyTree, options: Mapping[str, Any]) -> Recovered:
        """Run the solver on these measurements as they are."""
        problem = Recovery(op, y, structure, loss)
        checked_key = as_random_key(key, "the initial point")
        chosen_solver = default_solver(problem) if solver is None else solver
        point = make_initial_point(problem, stored_start or x0, checked_key)
        is_blind_descent = isinstance(x0, str) or is_start_of_library
        max_misfit = _limit_misfit_of_single_pattern(problem, noise) if is_blind_descent else noise
        return run_recovery(
            problem, point, chosen_solver, noise=max_misfit, steps=steps, stop=stop, key=checked_key, **options
        )

    has_defaults = isinstance(solver, StepSolver) and solver.has_defaults

    def solve_with_scaling(op: Operator, y: PyTree, options: Mapping[str, Any]) -> Recovered:
        """Run the solver in variables in which the columns of the operator are about orthonormal."""
        if structure is None or type(structure) is Vector:
            return solve_with_orthogonal_columns(op, lambda even: solve(even, y, options))
        if has_defaults and type(structure) is TwoFactors:
            op, y = shrink_equation_mean(op, as_floats("y", y, "a real floating array", requires_finite=False))
            return solve_with_equilibrated_sides(op, lambda even: solve(even, y, options))
        return solve(op, y, options)

    # A solver, point or stopping rule that the user chose refers to the user's units, so these must then stay.
    is_start_from_data = isinstance(x0, str) or (has_defaults and is_start_of_library)
    may_rescale = (solver is None or has_defaults) and is_start_from_data and isinstance(stop, str)
    if may_rescale:
        return solve_with_row_scaling(
            as_operator(op), y, solve_with_scaling, options, is_phaseless=as_loss(loss).phaseless
        )
    return solve(op, y, options)


def _limit_misfit_of_single_pattern(problem: Recovery, noise: float) -> float:
    """Return `noise`, but demand a nearly exact fit of the magnitudes of one Fourier transform without masks."""
    check_positive("noise", noise)
    is_single_pattern = isinstance(problem.op, OversampledFourier) and problem.loss.phaseless
    if not is_single_pattern or type(problem.structure) is not Vector or is_traced(noise):
        return noise
    return min(noise, _MAX_SINGLE_PATTERN_MISFIT)


def run_recovery(
    problem: Recovery,
    x0: PyTree,
    solver: Solver,
    *,
    noise: float,
    stop: StoppingRule | None | str,
    throw: bool = False,
    **options: Any,
) -> Recovered:
    """Call `minimize`, test whether the answer explains the data, and note what the data leave undetermined.

    The arguments are those of `recover`.
    """
    check_positive("noise", noise)

    # An invalid `solver` is passed on unchanged, so that `minimize` reports it.
    if isinstance(stop, str) and stop == "auto" and isinstance(solver, Solver):
        stop = _choose_stopping_rule(problem, solver)

    solution = loop.run(problem, x0, solver, stop=stop, throw=throw, **options)

    # Add the misfit, and turn convergence into "poor fit" if the misfit is above `noise`.
    result = judge_recovery(problem, solution, noise)

    # For a matrix signal, warn if the operator measures some entries far less than others. A user's own problem may
    # have no structure.
    has_matrix_signal = isinstance(getattr(problem, "structure", None), PSD | TwoFactors)
    if has_matrix_signal:
        issued_warnings = warn_if_columns_uneven(problem.op)
        result = dataclasses.replace(result, warnings=(*result.warnings, *issued_warnings))

    # Undetermined unknowns can only be found for the built-in problem and structures.
    is_built_in = type(problem) is Recovery and type(problem.structure) in (Vector, PSD, TwoFactors)
    if is_built_in:
        result = flag_unmeasured_unknowns(result, problem.op, problem.structure)
    if throw:
        result.raise_for_status()
    return result


def _choose_stopping_rule(problem: Recovery, solver: Solver) -> StoppingRule | None:
    """Return the rule for `stop="auto"`, or None for a solver that ends by its own test of convergence."""
    needs_rule = bool(solver.stopping())
    default_rule = default_stopping_rule(problem) if needs_rule else None

    stored_rule = _stored_stopping_rule(default_rule)
    return default_rule if stored_rule is None else stored_rule


def _stored_stopping_rule(default: StoppingRule | None) -> StoppingRule | None:
    """Return the stopping rule of the checkpoint to resume, if that rule should replace `default`.

    A run can only be resumed with the rule with which it began. The default rule is a tolerance for the gradient norm,
    whose last digits depend on the compiler. So a stored tolerance that differs only in these replaces it.
    """
    with current_job() as job:
        checkpoint = job.next_checkpoint()
    saved = checkpoint.load() if checkpoint else None
    if saved is None:
        return None

    # Rules are stored as descriptions such as "gradient_norm(1e-08)". The tolerance is None for any other rule.
    stored_descriptions = saved.about["stop"]
    stored_text = stored_descriptions[0]
    current_text = "" if default is None else default.describe()
    stored_tolerance = _parse_tolerance(stored_text)
    current_tolerance = _parse_tolerance(current_text)
    if stored_tolerance is None or stored_text == current_text:
        return None
    differs_by_rounding = current_tolerance is not None and math.isclose(
        stored_tolerance, current_tolerance, rel_tol=1e-3
    )
    return gradient_norm(stored_tolerance) if differs_by_rounding else None


def _parse_tolerance(description: str) -> float | None:
    """Return the number in a description such as "gradient_norm(1e-08)", or None for that of another rule."""
    match = re.fullmatch(r"gradient_norm\(([\d.]+(?:e[-+]\d+)?)\)", description)
    return None if match is None else float(match[1])


def make_initial_point(problem: Recovery, x0: str | starts.Start | PyTree, key: Array) -> PyTree:
    """Return the initial point for `x0`, which is a name, a function `(problem, key) -> point`, or a point.

    It uses a new key derived from `key`. If the operator was drawn with the same `key`, the initial point would
    otherwise equal one of its rows.
    """
    key = fold_into_key(key, _START_KEY_INDEX)
    if isinstance(x0, str):
        return _find_start(problem, x0)(problem, key)
    point = as_arrays(x0(problem, key) if callable(x0) else x0)
    if type(problem.structure) not in (Vector, PSD, TwoFactors):  # a user's class, whose form is not known here
        return point

    # The point must have the shapes of a random one, and is given its container type, such as `Factors`.
    template = eqx.filter_eval_shape(starts.random(), problem, key)
    leaves = jax.tree.leaves(point)
    template_leaves = jax.tree.leaves(template)
    if [np.shape(leaf) for leaf in leaves] != [leaf.shape for leaf in template_leaves]:
        got = ", ".join(map(trees.describe_array, leaves)) or repr(point)
        expected = ", ".join(map(trees.describe_array, template_leaves))
        raise InputError("x0", got, expected=f"a name, a function or a point, {expected}")
    return jax.tree.unflatten(jax.tree.structure(template), leaves)


def _find_start(problem: Recovery, name: str) -> starts.Start:
    """Return the function that computes the initial point with this name, among those that fit the problem.

    Intensities (a phaseless loss) have the starts in `starts.STARTS`, and low-rank structures two spectral ones.
    "random" fits every problem, and "auto" selects the best that fits.
    """
    choices: dict[str, starts.Start] = {}
    best = "random"
    if problem.loss.phaseless:
        choices = {choice: starts.start(choice) for choice in starts.STARTS}
        best = "optimal"
    elif not isinstance(problem.structure, Vector):
        choices = {"spectral": starts.spectral, "signs": starts.signs}
        best = "spectral"
    choices["random"] = starts.random()

    if name == "auto":
        return choices[best]
    if name not in choices:
        raise InputError("x0", got=repr(name), expected=f"one of auto, {', '.join(choices)}, a function or a point")
    return choices[name]


def default_solver(problem: Recovery) -> Solver:
    """Gradient descent with the step size of the loss's paper.

    **Raises:** `InputError` for a loss that has none.
    """
    if problem.loss.step_size is None:
        raise InputError(
            "solver", got=None, expected=f"a solver: {type(problem.loss).__name__} has no step size that always works"
        )
    return optimizer(optax.sgd, learning_rate=problem.loss.step_size)


def default_stopping_rule(problem: Recovery, tolerance: float = _TOLERANCE) -> StoppingRule:
    """Stop at a small gradient norm relative to the size of the signal, but not below the level of rounding errors."""
    epsilon = float(jnp.finfo(trees.real_dtype(problem.y)).eps)
    threshold = max(tolerance, _MIN_TOLERANCE_IN_EPSILONS * epsilon) * problem.scale
    return gradient_norm(cast(float, threshold) if is_traced(threshold) else float(threshold))
