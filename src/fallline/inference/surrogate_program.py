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

from ..core.arrays import trees
from ..core.errors import InputError, check_choice
from ..core.running.setup import as_random_key
from ..parts.surrogates import score_factor
from .choices import ENUMERATING_STRATEGIES, Choice, ProgramRun, Strategy, Term, as_strategies

__all__ = ["expectation", "list_plates_with_choices", "vmap_in_batches"]

_MAX_BRANCHES = 2**20  # combinations of enumerated values, each of which is a run of the program
_MAX_BATCHED_RUNS = 100  # in one `vmap`, to limit the memory

_KEEP_DRAWN_VALUE = -1  # In an override, this index leaves an entry of a draw unchanged.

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

    If the program returns a built-in objective such as `elbo`, the rows of a NumPyro plate must be independent of each
    other. This function does not check that.

    **Arguments:**
    - `program`: a function without arguments that calls `numpyro.sample` and returns a real scalar.
    - `key`: a JAX PRNG key or an integer seed.
    - `strategies`: the gradient estimator for each named sample site, as a `strategy` or its name. The other sites use
      `"reparam"` if their distribution allows it, and `"reinforce"` otherwise.

    **Raises:** `InputError` if a strategy does not suit its site or refers to an unknown site, if two sites have the
    same name, if the result is not a scalar, or if more than 2²⁰ combinations of values would be enumerated.
    """
    if not callable(program):
        raise InputError("program", got=trees.describe_array(program), expected="a function without arguments")
    make_run = functools.partial(ProgramRun, as_random_key(key, "expectation"), as_strategies(strategies))

    # A first run records in `choices` the draws that are not reparametrized, and returns the summands of the result.
    first_run = make_run()
    result_summands = first_run.collect_terms(program)
    for site in first_run.strategies:
        check_choice("strategies", site, first_run.drawn_sites)
    has_repeated_draws = bool(first_run.repetitions_by_draw)  # A strategy may average over repetitions of a draw.
    if not first_run.choices and not has_repeated_draws:
        # All draws are reparametrized, so the plain result, the sum of all summands, already has an unbiased gradient.
        return _sum_by_row(result_summands, plate=None)

    # Some estimators rerun the program with other values of a draw. Find a plate (a batch axis) with independent rows,
    # so that one rerun can serve all its rows.
    plate = _find_independent_plate(program, make_run, first_run.choices, result_summands)

    # Build the estimator of a single run. Then sum it over all enumerated values, and average it over all repetitions.
    single_run_estimator = functools.partial(_estimate_branch, program, make_run, plate)
    full_estimator = _nest_sums_and_averages(single_run_estimator, first_run, plate)

    # The nested sums and averages fill these two dictionaries: the value of each enumerated draw, and the repetition
    # index of each averaged draw.
    no_fixed_values, no_repetition_indices = {}, {}
    return full_estimator(no_fixed_values, no_repetition_indices)


def _nest_sums_and_averages(estimator: _Estimator, first_run: ProgramRun, plate: str | None) -> _Estimator:
    """Wrap the estimator of one run in a sum for each enumerated draw, and in a mean for each repeated draw.

    An enumerated draw is summed over all its possible values. A repeated draw is averaged over several samples.
    `first_run` has recorded both kinds.

    `plate` names a batch axis with independent rows, or is None. All rows can take the same value in one run. For
    example, 100 rows of 3 binary entries need only 2³ combinations.

    Raise an `InputError` if there are too many combinations of enumerated values.
    """
    # Each `partial` wraps the previous estimator in one more sum or mean. The reverse order makes early draws
    # outermost.
    combination_count = 1
    for draw_number, choice in reversed(first_run.choices.items()):
        if choice.strategy not in ENUMERATING_STRATEGIES:
            continue
        row_shape = _row_shape(choice, plate)
        entries_per_row = math.prod(row_shape)
        combination_count *= choice.num_alternatives**entries_per_row
        if combination_count > _MAX_BRANCHES:
            description = f"{choice.num_alternatives} values for each of {entries_per_row} entries that act together"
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

    The run is one branch of an outer computation. That computation sums over all values of some draws ("enumerated"),
    and averages over several samples of others ("repeated"). Draws are identified by their number in the program.

    **Arguments:**
    - `make_run`: creates a run from `overrides` and `repetitions`, always with the same random key.
    - `plate`: the name of a batch axis (NumPyro plate) whose rows are independent and get separate surrogates, or None.
    - `overrides`: which value each enumerated draw takes in this run, as {draw number: value indices}.
    - `repetitions`: which sample each repeated draw takes in this run, as {draw number: repetition index}.
    """

    def replay(run_overrides: _ByDraw) -> tuple[Array, dict[int, Choice]]:
        """Run the program with these overrides. Return the surrogate of each row, and a record of each draw."""
        run = make_run(run_overrides, repetitions)

        # `collect_terms` runs the program, and returns the summands of its result.
        row_results = _sum_by_row(run.collect_terms(program), plate)

        # Add the score-function terms, and multiply by the probability of the enumerated values.
        surrogates = _apply_score_and_weight(row_results, run.choices, plate)
        return surrogates, run.choices

    row_surrogates, choices = replay(overrides)

    def change_by_override(draw_number: int, value_indices: Array) -> Array:
        """Return how each row's surrogate changes if this draw takes the values with these indices."""
        changed_surrogates, _ = replay(overrides | {draw_number: value_indices})
        return changed_surrogates - row_surrogates

    # A measure-valued derivative ("mvd") adds terms from further runs, in which entries of the draw are changed.
    total = jnp.sum(row_surrogates)
    for draw_number, choice in choices.items():
        if choice.strategy == "mvd":
            total += _measure_valued_term(choice, plate, functools.partial(change_by_override, draw_number))
    return total


def _apply_score_and_weight(row_results: Array, choices: Mapping[int, Choice], plate: str | None) -> Array:
    """Turn the result of one run into a surrogate whose gradient accounts for the random choices.

    `row_results` has one result for each row of `plate`, or is a scalar if there is no plate. The surrogate is

        p · (score_factor(log q) · result + control variate).

    - p is the probability of the choices whose values the caller sums over (enumerates).
    - q is the probability of the choices that use the score-function estimator. `score_factor(log q)` has the value 1
      and the gradient ∇log q.
    - The control variate has the value 0. Its gradient subtracts a baseline from the result, to reduce the variance.
    """
    log_p = jnp.zeros_like(row_results)
    log_q = jnp.zeros_like(row_results)
    control_variate = jnp.zeros_like(row_results)

    for choice in choices.values():
        if choice.strategy in ENUMERATING_STRATEGIES:
            log_p += choice.log_probability.sum_by_plate_row(plate)
        elif choice.control_variate is not None:  # Only the score-function estimator has a control variate.
            log_q += choice.log_probability.sum_by_plate_row(plate)

            # The baseline estimates the sum over all rows, so each row subtracts an equal share.
            control_variate += choice.control_variate.sum_by_plate_row(plate) / row_results.size

    row_results = jnp.where(jnp.isneginf(log_p), 0, row_results)  # an impossible value counts as 0, not NaN
    return jnp.exp(log_p) * (score_factor(log_q) * row_results + control_variate)


def _sum_over_enumerated_values(
    inner_estimator: _Estimator,
    draw_index: int,
    choice: Choice,
    shape: tuple[int, ...],
    overrides: _ByDraw,
    repetitions: _ByDraw,
) -> Array:
    """Sum an estimator over all combinations of values of a discrete random draw.

    The draw has the number `draw_index` and the given `shape`. If each entry has K possible values, the combinations
    are numbered in base K. For example, with K = 3 the combination 7 = 1 + 2·3 gives two entries the values 1 and 2.

    `inner_estimator` already multiplies its result by the probability of the combination. `overrides` fixes the values
    of other enumerated draws, and `repetitions` selects a sample for each averaged draw. Both are passed on.
    """
    entry_numbers = np.arange(math.prod(shape)).reshape(shape)
    place_values = choice.num_alternatives**entry_numbers

    def estimate_branch(combination_number: Array) -> Array:
        # The digits of the number in base K select a value for each entry.
        value_indices = combination_number // place_values % choice.num_alternatives
        return inner_estimator(overrides | {draw_index: value_indices}, repetitions)

    combination_numbers = jnp.arange(choice.num_alternatives**place_values.size)
    if choice.strategy == "enum":
        return jnp.sum(jax.vmap(estimate_branch)(combination_numbers))

    # The other enumerating strategy is sequential. One combination at a time, with checkpoints, saves memory.
    return jnp.sum(jax.lax.map(eqx.filter_checkpoint(estimate_branch), combination_numbers))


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
    """Compute a term whose gradient is the measure-valued derivative for one random array.

    The derivative changes one entry of the array at a time to an alternative value, and sums the effects:

        Σ_alternatives Σ_entries weight · (result after the change − result before the change).

    Each weight is built to have the value 0 and a nonzero gradient. So this term changes only
    the gradient of the estimate.

    **Arguments:**
    - `choice`: the record of the random array, with one array of weights for each alternative.
    - `plate`: the name of a batch axis (NumPyro plate) whose rows are independent, or None.
    - `change_by_override`: reruns the program with some entries replaced, and returns new result − old result for each
      row. Its argument holds, for each entry, the index of an alternative or `_KEEP_DRAWN_VALUE`.
    """
    # The plate's rows are independent, so one run changes the same entry in all rows. `shape` is the shape of one row.
    shape = _row_shape(choice, plate)
    row_axis = choice.log_probability.find_plate_axis(plate)
    entry_numbers = np.arange(math.prod(shape)).reshape(shape)

    def change_one_entry(index: Array) -> Array:
        """Replace one entry by one alternative, and return the effect on the result. `index` encodes both."""
        entry = index % entry_numbers.size
        alternative = index // entry_numbers.size
        alternative_indices = jnp.where(entry_numbers == entry, alternative, _KEEP_DRAWN_VALUE)
        row_effects = change_by_override(alternative_indices)
        return jax.lax.stop_gradient(jnp.sum(row_effects) if row_axis is None else row_effects)

    # Compute the effect of each pair (alternative, entry). If the array lies in the plate, each row has its own effect.
    effects = vmap_in_batches(change_one_entry, jnp.arange(choice.num_alternatives * entry_numbers.size))

    # `vdot` flattens both arrays, so the weights need the same order of axes: (alternative, entries…, row).
    weights = jnp.stack(choice.weights)
    if row_axis is not None:
        weights = jnp.moveaxis(weights, row_axis, -1)
    return jnp.vdot(weights, effects)


def _find_independent_plate(
    program: Callable[[], Array | float],
    make_run: Callable[..., ProgramRun],
    choices: Mapping[int, Choice],
    terms: list[Term],
) -> str | None:
    """Find the largest NumPyro plate whose random choices do not influence anything outside that plate.

    A plate is a batch axis. If it has this property, one rerun of the program can try a new value in all its rows.

    `terms` are the summands of the program's result, and `choices` are its random choices by number, both from a first
    run. `make_run(overrides)` repeats that run with some choices set to other values.

    Return the plate's name, or None if there is no such plate.
    """

    def outside_terms(plate: str, value_index: Array) -> list[Term]:
        """Give each choice in the plate its possible value number `value_index`. List the terms outside the plate."""
        overrides = {}
        for draw_number, choice in choices.items():
            # This is a `Term`: an array `value` with the choice's shape, and the plates of its axes.
            log_probability = choice.log_probability
            is_in_plate = log_probability.find_plate_axis(plate) is not None
            if is_in_plate:
                overrides[draw_number] = jnp.full(log_probability.value.shape, value_index)
        run = make_run(overrides)
        all_terms = run.collect_terms(program) + [choice.log_probability for choice in run.choices.values()]
        return [term for term in all_terms if term.find_plate_axis(plate) is None]

    # The plates are listed with the largest first.
    for plate in list_plates_with_choices(terms, choices):
        # Accept the plate if no term outside it depends on `value_index`.
        if not _depends_on_index(functools.partial(outside_terms, plate)):
            return plate
    return None


def _depends_on_index(function: Callable[[Array], list[Term]]) -> bool:
    """Return whether any result of `function` depends on its integer argument, without computing anything.

    `vmap` with `out_axes=None` demands results that are the same for the whole batch. So tracing it raises a
    `ValueError` exactly if a result depends on the batched argument.
    """
    dummy_batch = np.zeros(2, np.int32)  # Only the shape and the dtype are used.
    try:
        jax.eval_shape(jax.vmap(function, out_axes=None), dummy_batch)
    except ValueError:
        return True
    return False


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
