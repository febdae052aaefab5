"""What `minimize`, `sweep` and `race` do before anything is compiled: check the arguments and prepare the run."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..algorithms.optimizer import Optimizer
from ..algorithms.solver import Solver, init_solver_state, numbers_as_arrays
from ..arrays import trees
from ..errors import InputError, check_count, is_inside_jit, is_traced
from ..objectives._row_blocks import MIN_LARGE_ROWS
from ..objectives.binding import check_required_oracles
from ..objectives.prepared import PreparedProblem, prepare_problem
from ..objectives.problem import Problem
from .chunk import Plan, Settings, state_has_metrics
from .privacy import asks_for_metrics, seal
from .stopping import StoppingRule

__all__ = [
    "RunSetup",
    "as_random_key",
    "parse_stopping_rules",
    "prepare_run",
    "state_shapes",
    "with_spaced_records",
    "with_subsampled_records",
]

_MIN_RECORD_INTERVAL = 16  # steps, so that estimated records cost less than a tenth of them
_MAX_STEPS = 2**31 - 1
_MAX_SMALL_SIZE = 100_000  # with up to so many numbers in point and data, a run takes milliseconds


@dataclasses.dataclass(frozen=True)
class RunSetup:
    """The checked arguments of a run, with all numbers as arrays.

    `x` is the start as a pytree of arrays, and `rebuild` turns such a pytree into the form of the user's `x0` (a model,
    for example). `rule_descriptions` are the stopping rules as in the user's code.
    """

    problem: Problem
    solver: Solver
    settings: Settings
    plan: Plan
    x: PyTree
    rebuild: Callable[[PyTree], PyTree]
    steps: int
    rule_descriptions: tuple[str, ...]

    @property
    def loop_arguments(self) -> tuple[Problem, Solver, Settings]:
        """What is passed to the compiled functions."""
        return self.problem, self.solver, self.settings

    @property
    def dtype(self) -> np.dtype:
        """The NumPy dtype of the run's scalars."""
        return np.dtype(trees.real_dtype(self.x))


def prepare_run(
    problem: Problem | PreparedProblem | Callable[..., Any],
    x0: PyTree,
    solver: Solver,
    args: tuple,
    has_aux: bool,
    steps: int,
    stop: StoppingRule | None | str,
    key: object,
    record: Sequence[str] | None,
    every: int | None,
) -> RunSetup:
    """Check the arguments of `minimize`, trace the user's function, and return the setup of the run.

    For a `PreparedProblem`, which has been traced already, `x0` holds only the arrays that are optimized. `every` is
    the number of steps between two records, by default one pass over the data.

    **Raises:** `InputError` where an argument cannot be used.
    """
    _check_steps(steps, every)
    if not isinstance(solver, Solver):
        expected = "a fallline solver; wrap Optax ones in optimizer(...)"
        raise InputError("solver", got=type(solver).__name__, expected=expected)

    if isinstance(problem, PreparedProblem):
        prepared = problem.with_point(x0)
    else:
        prepared = prepare_problem(
            problem, x0, args=args, has_aux=has_aux, required_oracles=solver.needs, is_private=solver.is_private
        )
    traced_problem = prepared.problem
    label = prepared.user_problem.label
    check_required_oracles(solver, traced_problem)
    if solver.is_private and not asks_for_metrics(traced_problem.measures, record, stop):
        traced_problem = seal(traced_problem)
        prepared = dataclasses.replace(prepared, problem=traced_problem)

    random_key = _convert_key_if_needed(key, solver, traced_problem, label)
    interval = _steps_per_pass(traced_problem) if every is None else every
    check_count("every", interval, 1)
    recorded_names = _record_names(record, traced_problem)
    default_rule = solver.stopping()
    rules = parse_stopping_rules(stop, default_rule, traced_problem.measures, traced_problem.lower_bound, label)

    # The solver and the settings become array arguments of the compiled code, so they can change without recompiling.
    dtype = trees.real_dtype(prepared.x)
    settings = numbers_as_arrays(Settings(key=random_key, every=int(interval), rules=rules), dtype)
    array_solver = numbers_as_arrays(solver, dtype)

    plan = _make_plan(prepared, array_solver, settings, recorded_names, record_each_step=interval == 1)
    rule_descriptions = tuple(rule.describe() for rule in rules)
    setup = RunSetup(
        problem=traced_problem,
        solver=array_solver,
        settings=settings,
        plan=plan,
        x=prepared.x,
        rebuild=prepared.rebuild,
        steps=int(steps),
        rule_descriptions=rule_descriptions,
    )
    _check_record(setup)
    return setup


def _convert_key_if_needed(key: object, solver: Solver, problem: Problem, problem_label: str) -> Array | None:
    """Convert the user's seed to a JAX key if the solver or the problem is random. Otherwise return None."""
    if solver.random:
        return as_random_key(key, needed_by=solver.name)
    if problem.random:
        return as_random_key(key, needed_by=problem_label)
    return None


def _make_plan(
    prepared: PreparedProblem,
    solver: Solver,
    settings: Settings,
    recorded_names: tuple[str, ...],
    *,
    record_each_step: bool,
) -> Plan:
    """Collect the choices that are fixed when a run is compiled."""
    problem, x = prepared.problem, prepared.x
    is_inside_transformation = is_traced((x, problem, solver, settings)) or is_inside_jit()
    return Plan(
        record=recorded_names,
        record_each_step=record_each_step,
        needs_key=settings.key is not None,
        # Inside `jit` or `vmap`, steps cannot be repeated after a divergence to find the last finite point.
        keep_last_finite=is_inside_transformation,
        # A short run, or a run that consists mostly of matrix products, gains little from compiler optimizations.
        compile_quickly=_is_short_run(problem, solver, x),
        is_mostly_products=solver.is_mostly_products(problem, x),
    )


def _check_steps(steps: int, every: int | None) -> None:
    """Check that the step limit is a count of 32 bits, and that it and the interval between records are not traced."""
    if is_traced((steps, every)):
        raise InputError(
            "steps and every", got="a traced value", expected="numbers: they determine the length of the history"
        )
    check_count("steps", steps, 0)
    if steps > _MAX_STEPS:
        raise InputError("steps", got=steps, expected=f"at most {_MAX_STEPS}: the step counter has 32 bits")


def _steps_per_pass(problem: Problem) -> int:
    """Return the number of minibatches that make one pass over the data, rounded up; 1 without minibatches."""
    batch_size = getattr(problem, "batch_size", None)
    return 1 if batch_size is None else -(-problem.size // batch_size)  # type: ignore[attr-defined]


def _record_names(record: Sequence[str] | None, problem: Problem) -> tuple[str, ...]:
    """Return the names of the quantities to record, by default the problem's metrics."""
    names = problem.measures if record is None else record
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise InputError("record", got=repr(names), expected="a tuple of names, such as ('value', 'gradient_norm')")
    return tuple(names)


def _is_short_run(problem: Problem, solver: Solver, x: PyTree) -> bool:
    """Whether the run has so few steps, unknowns and data that compiling takes longer than computing."""
    num_unknowns = sum(map(np.size, jax.tree.leaves(x)))
    data_size = sum(map(np.size, jax.tree.leaves(problem)))
    is_small = num_unknowns <= solver.small_point and num_unknowns + data_size <= _MAX_SMALL_SIZE
    return solver.takes_few_steps and is_small


def with_subsampled_records(setup: RunSetup, *, has_user_rule: bool) -> RunSetup:
    """Return a setup that estimates the problem's metrics on a subsample of the data, if allowed and worthwhile.

    The metrics, such as the value and the gradient norm, are what the run's history records. `has_user_rule` says
    whether the user has chosen the stopping rule. If such a rule reads a metric, the metrics stay exact.
    """
    problem = setup.problem
    if setup.plan.is_inside_transformation or not problem.random:
        return setup

    # An estimate does not show that the exact gradient vanishes. An optimizer never gets there by noisy gradients, but
    # a method that reduces the noise does, and on small data it can afford to find out.
    is_small = np.sum(getattr(problem, "sizes", getattr(problem, "size", 0))) < MIN_LARGE_ROWS
    may_converge_exactly = is_small and not _runs_only_optimizers(setup.solver)
    reads_metrics = any(rule.needs & set(problem.measures) for rule in setup.settings.rules)
    if reads_metrics and (has_user_rule or may_converge_exactly):
        return setup

    # Find out whether the problem offers a subsample, without computing it.
    subsample_shapes = eqx.filter_eval_shape(lambda problem, x: problem.subsample_for_records(x), problem, setup.x)
    if subsample_shapes is None:  # The data are tiny.
        return setup
    if state_has_metrics(problem, state_shapes(setup)):  # The solver computes exact metrics anyway.
        return setup

    subsampling_plan = dataclasses.replace(setup.plan, uses_subsample=True)
    return dataclasses.replace(setup, plan=subsampling_plan)


def with_spaced_records(setup: RunSetup) -> RunSetup:
    """Return a setup whose records are so far apart that each may cost as much as a step."""
    if setup.settings.every >= _MIN_RECORD_INTERVAL:
        return setup
    every = np.asarray(_MIN_RECORD_INTERVAL, setup.settings.every.dtype)
    settings = dataclasses.replace(setup.settings, every=every)
    return dataclasses.replace(setup, settings=settings, plan=dataclasses.replace(setup.plan, record_each_step=False))


def _runs_only_optimizers(solver: Solver) -> bool:
    """Tell whether a solver is an `optimizer`, or only wraps or chains such."""
    inner_solvers = [part for part in getattr(solver, "stages", [getattr(solver, "solver", None)]) if part is not None]
    return all(map(_runs_only_optimizers, inner_solvers)) if inner_solvers else isinstance(solver, Optimizer)


def as_random_key(key: object, needed_by: str) -> Array:
    """Convert an integer seed, a key or a key's raw data to one key of `jax.random`.

    **Raises:** `InputError` for anything else. For None, the message says that `needed_by` is random.
    """
    if key is None:
        raise InputError("key", got=None, expected=f"a key of jax.random or an integer seed: {needed_by} is random")
    if isinstance(key, int | np.integer) and not isinstance(key, bool):
        return _key_from_seed(int(key))

    expected = "one key of jax.random or an integer seed"
    if not isinstance(key, jax.Array):
        raise InputError("key", got=type(key).__name__, expected=expected)

    try:
        typed_key: Array = key if trees.is_random_key(key) else jax.random.wrap_key_data(key)
    except TypeError:
        raise InputError("key", got=trees.describe_array(key), expected=expected) from None
    if typed_key.shape != ():
        raise InputError("key", got=trees.describe_array(key), expected=expected)
    return typed_key


def _key_from_seed(seed: int) -> Array:
    """Make a key from a seed of up to 64 bits, all of which count also where JAX computes in 32 bits."""
    if not -(2**63) <= seed < 2**63:
        raise InputError("key", got=seed, expected="a seed that fits in 64 bits")
    if 0 <= seed < 2**31 and _has_plain_keys():  # the same key as below, without a program to compile
        return jax.random.wrap_key_data(jax.device_put(np.array([0, seed], np.uint32)))
    if -(2**31) <= seed < 2**32:
        return jax.random.key(seed)

    high_bits, low_bits = divmod(seed % 2**64, 2**32)
    return jax.random.fold_in(jax.random.key(low_bits), high_bits)


def _has_plain_keys() -> bool:
    """Whether JAX's settings make the key of a seed from its two halves, as they do by default."""
    settings = jax.config.values
    return settings["jax_default_prng_impl"] == "threefry2x32" and not settings["jax_random_seed_offset"]


def parse_stopping_rules(
    stop: object, default: StoppingRule | None, metric_names: Sequence[str], lower_bound: object, label: str
) -> tuple[StoppingRule, ...]:
    """Check the argument `stop`, and return it as a tuple of rules, any one of which ends the run.

    `stop` is a rule, None for no rule, or "auto" for the solver's `default`. The other arguments describe the problem:
    `metric_names` are the names of its metrics, `lower_bound` is its known lower bound or None, and `label` is its name
    in messages. A rule's `needs` are the names of the quantities that it reads.
    """
    available = {"lower_bound", "seconds", *metric_names}
    if isinstance(stop, str):
        if stop != "auto":
            raise InputError("stop", got=repr(stop), expected='a stopping rule, None or "auto"')
        # The solver's default rule is dropped if it needs a metric that this problem does not have.
        is_default_usable = default is not None and default.needs <= available
        stop = default if is_default_usable else None
    if stop is None:
        return ()

    if not isinstance(stop, StoppingRule):
        raise InputError("stop", got=repr(stop), expected="a stopping rule such as gradient_norm(1e-6), None or 'auto'")
    if "lower_bound" in stop.needs and lower_bound is None:
        raise InputError("stop", got=stop.describe(), expected=f"a problem with a lower bound; {label} declares none")
    missing = stop.needs - available
    if missing:
        expected = f"a rule on what {label} measures: {' and '.join(metric_names)}, not {min(missing)}"
        raise InputError("stop", got=stop.describe(), expected=expected)
    return stop.alternatives()


def _check_record(setup: RunSetup) -> None:
    """Check that each name to be recorded is a metric of the problem, a scalar of the state, or a count of calls."""
    requested_names = setup.plan.record
    metric_names = set(setup.problem.measures)
    if set(requested_names) <= metric_names:
        return

    # The other names are looked up in the solver's initial state, of which only the shapes are computed. `vars` lists
    # no properties, so the requested names are tried as attributes too.
    state = state_shapes(setup)
    scalar_names = {name for name in (*vars(state), *requested_names) if _is_recordable_scalar(state, name)}
    count_names = {f"calls.{oracle}" for oracle in state.calls.counts}

    available = metric_names | scalar_names | count_names
    for name in requested_names:
        if name not in available:
            raise InputError("record", got=repr(name), expected=f"one of {', '.join(sorted(available))}")


def _is_recordable_scalar(state: PyTree, name: str) -> bool:
    """Tell whether a solver's state has a scalar array of this name. The termination flag `done` does not count."""
    if name == "done":
        return False
    attribute = getattr(state, name, None)
    return getattr(attribute, "shape", None) == ()


def state_shapes(setup: RunSetup) -> PyTree:
    """Return the solver's initial state with shapes and dtypes in the place of arrays, without computing it."""
    key = setup.settings.key if setup.plan.needs_key else None
    return eqx.filter_eval_shape(init_solver_state, setup.solver, setup.problem, setup.x, key)
