"""Build a surrogate with unbiased gradients for a random program, from runs of it in which some choices are changed.

`programmable_vi` has the rules of the estimators.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PRNGKeyArray, PyTree

from .._deprecated import serve_old_names
from ..core.arrays import trees
from ..core.errors import InputError, check_choice
from ..core.running.setup import as_random_key
from ..parts.surrogates import score_factor
from .choices import ENUMERATING_STRATEGIES, Choice, ProgramRun, Strategy, Term, as_strategies

__all__ = ["expectation", "list_plates_with_choices", "vmap_in_batches"]

_MAX_BRANCHES = 2**20  # combinations of enumerated values, each of which is a run of the program
_MAX_BATCHED_RUNS = 100  # in one `vmap`, to limit the memory

_ByDraw = dict[int, Array]
"""An array for some of a program's draws, by their numbers."""

_Estimator = Callable[[_ByDraw, _ByDraw], Array]
"""A surrogate as a function of a `ProgramRun`'s overrides and repetitions."""


def expectation(
    program: Callable[[], Array | float],
    key: PRNGKeyArray | int,
    strategies: Mapping[str, Strategy | str] | None = None,
) -> Float[Array, ""]:
    """Estimate the mean result of a random program without bias, in such a way that the gradient is unbiased too.

    It works inside `jit`, `vmap` and `grad`: `jax.grad(lambda t: expectation(lambda: program(t), key))(t)`.
    With a built-in objective, no row of a plate may depend on the samples of another row. That is not tested here.

    **Arguments:**
    - `program`: a function without arguments that calls `numpyro.sample` and returns a real scalar.
    - `key`: a JAX PRNG key or an integer seed.
    - `strategies`: a `strategy`, or its name, by the name of a site. The other sites have `"reparam"` if their
      distribution allows it, and else `"reinforce"`.

    **Raises:** `InputError` for a strategy that does not fit its site or names none, for a name that is used twice, for
    a result that is no scalar, and for more than 2²⁰ combinations of enumerated values.
    """
    if not callable(program):
        raise InputError("program", got=trees.describe_array(program), expected="a function without arguments")
    make_run = functools.partial(ProgramRun, as_random_key(key, "expectation"), as_strategies(strategies))

    # A first run finds the choices that are not reparametrized. Without any, its result is the estimate.
    first_run = make_run()
    terms = first_run.collect_terms(program)
    for site in first_run.strategies:
        check_choice("strategies", site, first_run.drawn_sites)
    if not first_run.choices and not first_run.repetitions_by_draw:
        return _sum_by_row(terms, None)

    # The rows of this plate, if there is one, do not affect each other, so they can share their enumerations.
    plate = _find_independent_plate(program, make_run, first_run.choices, terms)

    estimator = functools.partial(_estimate_branch, program, make_run, plate)
    full_estimator = _nest_sums_and_averages(estimator, first_run, plate)
    no_overrides, no_repetitions = {}, {}
    return full_estimator(no_overrides, no_repetitions)


def _nest_sums_and_averages(estimator: _Estimator, first_run: ProgramRun, plate: str | None) -> _Estimator:
    """Wrap the estimator of one run in a sum for each enumerated draw, and in a mean for each repeated draw.

    `first_run` has recorded the draws of the program. The rows of `plate` are independent and share an enumeration.
    Raise an `InputError` if there are too many combinations of enumerated values.
    """
    # Take the draws in reverse, so that early draws are outermost.
    branches = 1
    for draw_number, choice in reversed(first_run.choices.items()):
        if choice.strategy not in ENUMERATING_STRATEGIES:
            continue
        row_shape = _row_shape(choice, plate)
        branches *= choice.options ** math.prod(row_shape)
        if branches > _MAX_BRANCHES:
            description = f"{choice.options} values for each of {math.prod(row_shape)} entries that act together"
            expected = f"at most {_MAX_BRANCHES} combinations over all sites: take 'mvd' or 'reinforce'"
            raise InputError(f"strategies[{choice.site!r}]", got=description, expected=expected)
        estimator = functools.partial(_sum_over_enumerated_values, estimator, draw_number, choice, row_shape)

    for draw_number, repetition_count in reversed(first_run.repetitions_by_draw.items()):
        estimator = functools.partial(_average_repetitions, estimator, draw_number, repetition_count)
    return estimator


def _estimate_branch(
    program: Callable[[], Array | float],
    make_run: Callable[..., ProgramRun],
    plate: str | None,
    overrides: _ByDraw,
    repetitions: _ByDraw,
) -> Array:
    """Compute the surrogate of one run of the program: a value whose gradient estimates that of the expectation.

    `make_run(overrides, repetitions)` creates a run with the same random key each time. `overrides` fixes the
    enumerated choices, and `repetitions` selects a repetition of the averaged ones, both by the number of the draw. A
    choice with a measure-valued derivative ("mvd") adds terms from further runs, in which its entries are changed. The
    rows of `plate` are independent.
    """

    def replay(overrides: _ByDraw) -> tuple[Array, dict[int, Choice]]:
        """Run the program with these overrides. Return the surrogate of each row, and the recorded choices."""
        run = make_run(overrides, repetitions)
        row_results = _sum_by_row(run.collect_terms(program), plate)
        return _apply_score_and_weight(row_results, run.choices, plate), run.choices

    row_surrogates, choices = replay(overrides)

    def change_by_override(number: int, option_indices: Array) -> Array:
        """Return how each row's surrogate changes if the draw `number` takes these options."""
        changed_surrogates, _ = replay(overrides | {number: option_indices})
        return changed_surrogates - row_surrogates

    total = jnp.sum(row_surrogates)
    for number, choice in choices.items():
        if choice.strategy == "mvd":
            total += _measure_valued_term(choice, plate, functools.partial(change_by_override, number))
    return total


def _apply_score_and_weight(row_results: Array, choices: Mapping[int, Choice], plate: str | None) -> Array:
    """Turn the results of one run into a surrogate whose gradient accounts for the discrete random choices.

    `row_results` has one result for each row of `plate`, or is a scalar if there is no plate. The surrogate is

        probability of the enumerated values · (score_factor(score) · result + control variate).

    The score is the log probability of the choices that use the score-function estimator. `score_factor(score)` has the
    value 1 and the derivative of the score. The control variate has the value 0, and also affects only the gradient.
    """
    log_weight = jnp.zeros_like(row_results)
    score = jnp.zeros_like(row_results)
    control_variate = jnp.zeros_like(row_results)

    # Only the choices with the score-function estimator ("reinforce") have a control variate.
    for choice in choices.values():
        if choice.strategy in ENUMERATING_STRATEGIES:
            log_weight += choice.log_probability.sum_by_plate_row(plate)
        elif choice.control is not None:
            score += choice.log_probability.sum_by_plate_row(plate)
            control_variate += choice.control.sum_by_plate_row(plate) / row_results.size

    row_results = jnp.where(jnp.isneginf(log_weight), 0, row_results)  # an impossible value counts as 0, not NaN
    return jnp.exp(log_weight) * (score_factor(score) * row_results + control_variate)


def _sum_over_enumerated_values(
    inner_estimator: _Estimator,
    draw_index: int,
    choice: Choice,
    shape: tuple[int, ...],
    overrides: _ByDraw,
    repetitions: _ByDraw,
) -> Array:
    """Sum an estimator over all combinations of values of a discrete random draw.

    The draw has the number `draw_index` and the given `shape`, and each entry can take `choice.options` values. The
    combinations are numbered, so that the digits of a number in the base `choice.options` select the entries' values.
    `inner_estimator` gets these digits in addition to the `overrides` of the other draws.
    """
    place_values = choice.options ** np.arange(math.prod(shape)).reshape(shape)

    def estimate_branch(index: Array) -> Array:
        digits = index // place_values % choice.options
        return inner_estimator(overrides | {draw_index: digits}, repetitions)

    indices = jnp.arange(choice.options**place_values.size)
    if choice.strategy == "enum":
        return jnp.sum(jax.vmap(estimate_branch)(indices))

    # Evaluating one combination at a time, with checkpoints, saves memory.
    return jnp.sum(jax.lax.map(eqx.filter_checkpoint(estimate_branch), indices))


def _average_repetitions(
    inner_estimator: _Estimator, draw_index: int, num_repetitions: int, overrides: _ByDraw, repetitions: _ByDraw
) -> Array:
    """Average an estimator over `num_repetitions` independent repetitions of this draw and all later ones."""
    return jnp.mean(
        jax.vmap(lambda index: inner_estimator(overrides, repetitions | {draw_index: index}))(
            jnp.arange(num_repetitions)
        )
    )


def _measure_valued_term(choice: Choice, plate: str | None, change_by_override: Callable[[Array], Array]) -> Array:
    """Sum weight · (result with an alternative − result as drawn) over all alternatives to each entry of a choice.

    This is the measure-valued derivative. `change_by_override` gives that difference for each row of the plate, from
    the index of an alternative for each entry (−1 keeps an entry). The weights have the value 0, so only the derivative
    of this sum matters.
    """
    # The rows of the plate are independent, so one run changes the same entry in all of them.
    shape = _row_shape(choice, plate)
    row_axis = choice.log_probability.find_plate_axis(plate)
    entry_numbers = np.arange(math.prod(shape)).reshape(shape)

    def change_one_entry(index: Array) -> Array:
        """Return the change by one alternative to one entry. `index` numbers all such pairs."""
        entry = index % entry_numbers.size
        alternative = index // entry_numbers.size
        row_changes = change_by_override(jnp.where(entry_numbers == entry, alternative, -1))
        return jax.lax.stop_gradient(jnp.sum(row_changes) if row_axis is None else row_changes)

    changes = vmap_in_batches(change_one_entry, jnp.arange(choice.options * entry_numbers.size))

    # Order the weights as the changes are: by alternative, by entry, and then by row.
    weights = jnp.stack(choice.weights)
    if row_axis is not None:
        weights = jnp.moveaxis(weights, row_axis, -1)
    return jnp.vdot(weights, changes)


def _find_independent_plate(
    program: Callable[[], Array | float],
    make_run: Callable[..., ProgramRun],
    choices: Mapping[int, Choice],
    terms: list[Term],
) -> str | None:
    """Find the largest plate whose choices affect no term outside it, so that its rows can be treated all at once.

    `terms` and `choices` come from a first run of the program, and `make_run(overrides)` repeats that run with some
    choices changed. Return the plate's name, or None if there is no such plate.
    """

    def outside_terms(plate: str, option_index: Array) -> list[Term]:
        """Override all choices in the plate, and list the terms and the log-probabilities outside it."""
        overrides = {
            number: jnp.full(choice.log_probability.value.shape, option_index)
            for number, choice in choices.items()
            if choice.log_probability.find_plate_axis(plate) is not None
        }
        run = make_run(overrides)
        all_terms = run.collect_terms(program) + [choice.log_probability for choice in run.choices.values()]
        return [term for term in all_terms if term.find_plate_axis(plate) is None]

    # Test the dependence without computing anything: with `out_axes=None`, tracing `vmap` raises a `ValueError` exactly
    # if a result depends on the mapped argument.
    for plate in list_plates_with_choices(terms, choices):
        try:
            jax.eval_shape(jax.vmap(functools.partial(outside_terms, plate), out_axes=None), np.zeros(2, np.int32))
        except ValueError:
            continue
        return plate
    return None


def list_plates_with_choices(terms: list[Term], choices: Mapping[int, Choice]) -> list[str]:
    """List the plates that have both terms and choices, the largest first."""
    sizes = {name: term.value.shape[axis] for term in terms for name, axis in term.plates}
    plates = {name for choice in choices.values() for name, _ in choice.log_probability.plates if name in sizes}
    return sorted(plates, key=lambda name: (-sizes[name], name))


def _row_shape(choice: Choice, plate: str | None) -> tuple[int, ...]:
    """Return the shape of a choice with the plate's axis reduced to one row."""
    shape = list(choice.log_probability.value.shape)
    row_axis = choice.log_probability.find_plate_axis(plate)
    if row_axis is not None:
        shape[row_axis] = 1
    return tuple(shape)


def _sum_by_row(terms: list[Term], plate: str | None) -> Array:
    """Sum the terms for each row of the plate. The rows share equally what is outside it."""
    sums = [term.sum_by_plate_row(plate) for term in terms]
    rows = max(term_sum.size for term_sum in sums)
    return functools.reduce(jnp.add, [term_sum if term_sum.size == rows else term_sum / rows for term_sum in sums])


def vmap_in_batches(fn: Callable[[Array], PyTree], inputs: Array) -> PyTree:
    """Apply `fn` to each entry of `inputs` by `vmap`, in batches if there are many."""
    if len(inputs) <= _MAX_BATCHED_RUNS:
        return jax.vmap(fn)(inputs)
    return jax.lax.map(fn, inputs, batch_size=_MAX_BATCHED_RUNS)


serve_old_names(__name__)
