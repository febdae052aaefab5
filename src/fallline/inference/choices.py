"""One run of a NumPyro program, in which each random choice is made as its gradient estimator (strategy) requires.

A `ProgramRun` draws the values, and notes the choices through which no derivative flows. Running the program again with
the same key and some of those choices changed gives the continuations that `expectation` combines.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_finite_number, is_traced
from ..parts.surrogates import bernoulli_alternatives, normal_alternatives, score_surrogate
from ._draws import draw_with_log_density

if TYPE_CHECKING:
    from numpyro.distributions import Distribution

PATHWISE_STRATEGIES = ("reparam", "implicit")

ENUMERATING_STRATEGIES = ("enum", "enum_sequential")

Plates = tuple[tuple[str, int], ...]
"""The name of each plate around a site, and its axis, counted from the right."""

Site = dict[str, Any]
"""NumPyro's record of one statement of a program, with keys such as "type", "name", "fn" and "value"."""

Baseline = float | Array | Callable[[dict[str, Array]], float | Array]

_MIN_LARGE_PLATE_ROWS = 1000  # rows from which NumPyro's draw, which lists all indices, takes as long as a small step
# with at most a tenth of the rows in a minibatch, each redraw leaves a tenth of the repetitions
_MIN_SUBSAMPLING_RATIO = 10


def load_numpyro() -> ModuleType:
    """Import NumPyro, which is optional."""
    try:
        import numpyro
    except ImportError:
        raise InputError("program", got="a call without NumPyro", expected='pip install "fallline[numpyro]"') from None
    return numpyro


@dataclasses.dataclass(frozen=True)
class Strategy:
    """The gradient estimator of one random choice. `strategy` makes it."""

    name: str
    baseline: Baseline | None = None
    average: int = 1


def strategy(name: str, *, baseline: Baseline | None = None, average: int = 1) -> Strategy:
    """Choose the gradient estimator of one random choice. Where there are no options, the name alone will do.

    **Arguments:**
    - `name`: `"reparam"` differentiates the sample itself, and `"implicit"` is the same for gamma, beta and Dirichlet
      distributions. `"reinforce"` uses the score, for any distribution with a fixed support. `"enum"` sums over a
      finite support, and `"enum_sequential"` does so one value after the other, in less memory. `"mvd"` is the
      measure-valued derivative of a Bernoulli or normal distribution.
    - `baseline`: for `"reinforce"`, a guess of the objective. It is a number, or a function that makes a scalar of the
      dictionary of the program's earlier values. A good guess lowers the variance, and none changes the mean.
    - `average`: how often this choice and all after it are drawn for one draw of the choices before it.

    **Raises:** `InputError` for an unknown name, and for a baseline with another strategy than `"reinforce"`.
    """
    check_choice("strategy", name, (*PATHWISE_STRATEGIES, *ENUMERATING_STRATEGIES, "reinforce", "mvd"))
    check_count("average", average, 1)
    if baseline is not None and name != "reinforce":
        raise InputError("baseline", got=f"one for {name!r}", expected="None: only 'reinforce' has a baseline")
    if baseline is not None and not callable(baseline):
        check_finite_number("baseline", baseline)
    return Strategy(name, baseline, int(average))


def as_strategies(strategies: Mapping[str, Strategy | str] | None) -> dict[str, Strategy]:
    """Check the user's strategies by site, and replace bare names by `Strategy` objects."""
    if strategies is None:
        return {}
    if not isinstance(strategies, Mapping):
        raise InputError(
            "strategies", got=repr(strategies), expected="strategies by the names of sites, such as {'z': 'enum'}"
        )
    return {site: entry if isinstance(entry, Strategy) else strategy(entry) for site, entry in strategies.items()}


class Term(eqx.Module):
    """An array whose entries are to be summed, and the plates along its axes."""

    value: Array
    plates: Plates = eqx.field(static=True, default=())

    def find_plate_axis(self, plate: str | None) -> int | None:
        """Return the axis of a plate, or None if the term is outside it."""
        return next((axis for name, axis in self.plates if name == plate), None)

    def sum_by_plate_row(self, plate: str | None) -> Array:
        """Sum the entries of each row of the plate. If the term is outside the plate, sum all entries to a scalar."""
        axis = self.find_plate_axis(plate)
        if axis is None:
            return jnp.sum(self.value)
        return jnp.moveaxis(self.value, axis, 0).reshape(self.value.shape[axis], -1).sum(axis=1)

    def __neg__(self) -> Term:
        return Term(-self.value, self.plates)


def _draw_distinct_rows(size: int, rows: int, *, rng_key: Array) -> Array:
    """Draw `rows` indices below `size` uniformly without replacement, in a time that does not depend on `size`.

    Repeated indices are drawn again until there are none. That treats all indices alike, so the result is uniform.
    """

    def mark_repeats(indices: Array) -> Array:
        """Mark every index that is equal to another one, except for the first of each value."""
        order = jnp.argsort(indices)
        return jnp.zeros(rows, bool).at[order[1:]].set(jnp.diff(indices[order]) == 0)

    def redraw(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        key, indices, needs_draw = carry
        key, draw_key = jax.random.split(key)
        indices = jnp.where(needs_draw, jax.random.randint(draw_key, (rows,), 0, size, indices.dtype), indices)
        return key, indices, mark_repeats(indices)

    def has_repeats(carry: tuple[Array, Array, Array]) -> Array:
        _, _, needs_draw = carry
        return needs_draw.any()

    # At the start, all positions need a draw.
    _, indices, _ = jax.lax.while_loop(has_repeats, redraw, (rng_key, jnp.zeros(rows, int), jnp.ones(rows, bool)))
    return indices


def list_site_plates(site: Site, inner_axes: int = 0) -> Plates:
    """List the plates of a NumPyro site, for an array with `inner_axes` axes to the right of the site's batch."""
    return tuple((frame.name, frame.dim - inner_axes) for frame in site["cond_indep_stack"])


class Choice(eqx.Module):
    """A choice through which no derivative flows. Each array has the axes of the particles, then those of the site.

    - `num_alternatives`: the number of values to which an entry can be changed.
    - `control_variate`: that of the score-function estimator.
    - `weights`: those of a measure-valued derivative, one for each option.

    The last two have the value 0, and matter only by their derivatives.
    """

    site: str = eqx.field(static=True)
    strategy: str = eqx.field(static=True)
    num_alternatives: int = eqx.field(static=True)
    log_probability: Term
    control_variate: Term | None
    weights: tuple[Array, ...]


_CURRENT_RUN: contextvars.ContextVar[ProgramRun] = contextvars.ContextVar("run")


def get_current_run() -> ProgramRun:
    """Return the run that is under way."""
    run = _CURRENT_RUN.get(None)
    if run is None:
        raise InputError("objective", got="a call on its own", expected="a call inside `fit` or `expectation`")
    return run


@dataclasses.dataclass
class ProgramRun:
    """One run of a program. Its draws are numbered in their order.

    **Fields:**
    - `overrides`: for some draws by number, the index of the option that each entry takes; −1 keeps what was drawn.
    - `repetitions`: for the draws that are averaged, which repetition this is.
    - `stops_gradients`: all draws are constants, whatever their strategy.
    - `uses_all_rows`: plates have all their rows, without minibatches.
    - `finds_parameters`: the run only looks for parameters, so one particle stands for all.
    - `is_noiseless`: a draw of a normal distribution is its mean.
    """

    key: Array
    strategies: Mapping[str, Strategy]
    overrides: Mapping[int, Array] = dataclasses.field(default_factory=dict)
    repetitions: Mapping[int, Array] = dataclasses.field(default_factory=dict)
    stops_gradients: bool = False
    uses_all_rows: bool = False
    finds_parameters: bool = False
    is_noiseless: bool = False

    def __post_init__(self) -> None:
        """Set up the records that the run fills."""
        # The random draws are numbered in their order. A draw through which no derivative flows gets a `Choice`.
        self.choices: dict[int, Choice] = {}

        # Some draws are repeated and averaged to reduce the variance. This maps their numbers to the repetition counts.
        self.repetitions_by_draw: dict[int, int] = {}

        self.drawn_sites: set[str] = set()
        self.values: dict[str, Array] = {}  # the value of each site so far
        self.added_costs: list[Array] = []  # the arguments of `add_cost`

        # Calls of `repeat_for_particles` can be nested. This tuple has the current particle index of each level.
        self.particle: tuple[Array, ...] = ()

        # A subsampled plate has the row indices of its minibatch, and the scale (number of rows) / (minibatch size).
        self.minibatches: dict[str, Array] = {}
        self.minibatch_scales: dict[str, float] = {}

        # In these plates, each row has a separate importance weight.
        self.weighted_plates: set[str | None] = set()

        self._root_key = self.key
        self._key_count = 0

        # Inside the current `scan` or `cond`, these sites take given values instead of being drawn.
        self._substituted_sites: set[str] = set()

        # `sum_terms` stores its latest sum and the summands here, so that the sum can be split up again.
        self._last_total: tuple[Array | None, Sequence[Term]] = (None, ())

    def __call__(self, program: Callable[[], PyTree]) -> PyTree:
        """Run the program, with this object as the handler of all its NumPyro statements."""
        handler = load_numpyro().primitives.Messenger()
        handler.process_message = self._process_site
        token = _CURRENT_RUN.set(self)
        try:
            with handler:
                return program()
        finally:
            _CURRENT_RUN.reset(token)

    def collect_terms(self, program: Callable[[], PyTree]) -> list[Term]:
        """Run a program that returns a scalar, and list the terms whose sum that is, followed by the added costs."""
        result = self(program)
        if not eqx.is_array_like(result) or jnp.shape(result) != () or jnp.iscomplexobj(result):
            raise InputError(
                "objective", got=f"a program that returns {trees.describe_array(result)}", expected="one real scalar"
            )
        total, terms = self._last_total
        if result is not total:
            terms = [Term(1.0 * jnp.asarray(result))]
        return [*terms, *map(Term, self.added_costs)]

    def sum_terms(self, terms: Sequence[Term]) -> Array:
        """Sum the terms. If the program returns this very array, the rows of its terms can be treated apart."""
        total = jnp.asarray(sum(jnp.sum(term.value) for term in terms))
        self._last_total = (total, terms)
        return total

    @contextlib.contextmanager
    def override_fields(self, **fields: object) -> Generator[None]:
        """Give some fields other values for a part of the program."""
        previous = {name: getattr(self, name) for name in fields}
        vars(self).update(fields)
        try:
            yield
        finally:
            vars(self).update(previous)

    def repeat_for_particles(self, program: Callable[[], PyTree], particles: int) -> PyTree:
        """Evaluate `program` independently `particles` times, and stack the results on a leading axis.

        Each evaluation is called a particle. The particles' random draws are stacked too, and added to `self.choices`.
        """

        def run_particle(key: Array, index: Array) -> tuple[PyTree, dict[int, Choice]]:
            """Run the program for one particle. Return its result, and only the choices that this particle made."""
            # Calls can be nested, so a particle has the indices of all enclosing ones too.
            nested_indices = (*self.particle, index)
            particle_choices: dict[int, Choice] = {}

            # Each particle gets its own copy of the recorded site values, so that all particles can use the same names.
            with self.override_fields(
                key=key, particle=nested_indices, values=dict(self.values), choices=particle_choices
            ):
                return program(), particle_choices

        keys = jax.random.split(self._next_key(), particles)
        indices = jnp.arange(particles)

        # Parameters that are created inside `vmap` cannot be used outside it, so the pass that collects them evaluates
        # one particle and copies the result.
        if self.finds_parameters:
            first_particle = run_particle(keys[0], indices[0])
            results, choices = jax.tree.map(lambda leaf: jnp.repeat(leaf[None], particles, 0), first_particle)
        else:
            results, choices = jax.vmap(run_particle)(keys, indices)
        self.choices.update(choices)
        return results

    def _next_key(self, is_shared: bool = False) -> Array:
        """Derive a new key. One that `is_shared` is the same for all particles."""
        self._key_count += 1
        return jax.random.fold_in(self._root_key if is_shared else self.key, self._key_count)

    def _process_site(self, site: Site) -> None:
        """Handle one NumPyro site, such as a `sample` or a `plate`, by changing its dictionary `site` in place."""
        if site["type"] == "sample":
            self._process_sample(site)
        elif site["type"] == "plate":
            self._process_plate(site)
        elif site["type"] in ("prng_key", "control_flow"):
            # These sites need a random key.
            site["kwargs"]["rng_key"] = self._next_key()

            # A `scan` or `cond` can carry preset values for the sample sites in its body. Remember those sites.
            self._substituted_sites = _find_substituted_sites(site)
        elif site["type"] == "mutable":
            raise InputError(
                "program", got=f"the mutable site {site['name']!r}", expected="a program without mutable state"
            )

    def _process_plate(self, site: Site) -> None:
        """Choose the row indices of a NumPyro plate, and store them as the "value" of its record `site`.

        A minibatch is drawn only once in a run, so that the model, the guide and all particles share it.
        """
        name = site["name"]
        size, batch_size = site["args"]
        if self.uses_all_rows:
            site["value"] = jnp.arange(size)
            site["args"] = (size, None)
        elif site["value"] is None and name not in self.minibatches:
            is_large = size >= max(_MIN_LARGE_PLATE_ROWS, _MIN_SUBSAMPLING_RATIO * batch_size)
            draw = _draw_distinct_rows if is_large else site["fn"]
            self.minibatches[name] = draw(size, batch_size, rng_key=self._next_key(is_shared=True))
            self.minibatch_scales[name] = size / batch_size
        site["value"] = self.minibatches.get(name, site["value"])

    def _process_sample(self, site: Site) -> None:
        """Draw the value of a sample site unless it has one, and record it in `values`.

        `site` is NumPyro's record of the statement, and is changed in place. Its "fn" is the distribution.
        """
        name = site["name"]
        if name in self.values:
            raise InputError("program", got=f"two sites named {name!r}", expected="a name of its own for each site")

        if site["value"] is None:
            self.drawn_sites.add(name)
            site["value"] = self._draw_site_value(site)
        else:
            self._check_control_flow_draw(site)
        self.values[name] = site["value"]

    def _check_control_flow_draw(self, site: Site) -> None:
        """Raise an `InputError` if NumPyro drew the site inside `scan` or `cond`, unless the draw is reparametrized.

        This run does not see such a draw when it happens, so no other gradient estimator can be applied to it.
        """
        name = site["name"]
        if not site.get("_control_flow_done") or site["is_observed"] or name in self._substituted_sites:
            return
        is_reparametrized = site["fn"].has_rsample and not self.stops_gradients and name not in self.strategies
        if not is_reparametrized:
            expected = "a Python loop: inside scan and cond, draws can only be reparametrized"
            raise InputError("program", got=f"the site {name!r} inside scan or cond", expected=expected)

    def _draw_site_value(self, site: Site) -> Array:
        """Draw the value of a NumPyro sample site, whose "fn" is its distribution, by the site's gradient strategy.

        With a pathwise strategy the gradient flows through the sample itself. With any other, the value is a constant,
        and is recorded as a `Choice` from which the gradient estimator is built.
        """
        distribution = _base_distribution(site["fn"])
        default_strategy = Strategy("reparam" if distribution.has_rsample else "reinforce")
        site_strategy = self.strategies.get(site["name"], default_strategy)
        _check_strategy(site["name"], site_strategy.name, distribution)

        # `_next_key` also increments `_key_count`. So this count identifies the draw in every run of the program.
        key = self._next_key()
        draw_number = self._key_count

        # `average=k` asks to run the program k times from this draw on, and to average the results for a lower
        # variance.
        repetition_count = site_strategy.average
        if repetition_count > 1:
            # Tell the caller how many runs this draw needs.
            self.repetitions_by_draw[draw_number] = repetition_count

            # The caller has put the index of the current run, from 0 to k − 1, into `self.repetitions`.
            current_repetition = self.repetitions.get(draw_number, 0)

            # Derive new keys from this index: one for this draw, and one as the source of all later keys.
            repetition_key = jax.random.fold_in(key, current_repetition)
            key_for_later_draws, key = jax.random.split(repetition_key)
            self.key = key_for_later_draws

        if site_strategy.name in PATHWISE_STRATEGIES and not self.stops_gradients:
            noise_key = None if self.is_noiseless else key
            draw = draw_with_log_density(site["fn"], noise_key, tuple(site["kwargs"]["sample_shape"]))
            if draw is not None:
                site["drawn_log_density"] = draw.log_density
                return draw.value
        value, intermediates = site["fn"].sample_with_intermediates(key, site["kwargs"]["sample_shape"])

        if self.stops_gradients:
            return jax.lax.stop_gradient(value)
        if site_strategy.name in PATHWISE_STRATEGIES:
            site["intermediates"] = intermediates
            return value
        return self._record_choice(site, site_strategy, draw_number, jax.lax.stop_gradient(value))

    def _record_choice(self, site: Site, site_strategy: Strategy, draw_number: int, value: Array) -> Array:
        """Record in `choices` what the gradient estimator needs to know about a random draw.

        Some estimators run the program again with entries of the draw replaced by alternative values. In such a run,
        `overrides[draw_number]` says for each particle which alternative each entry takes.

        Return the value of the draw, after any such change.
        """
        distribution = _base_distribution(site["fn"])

        # List the values that an entry may take instead. For a measure-valued derivative, each has a weight in the
        # gradient.
        alternatives, derivative_weights = self._list_alternative_values(site_strategy.name, distribution, value)
        if draw_number in self.overrides:
            # `self.particle` indexes the current particle. `_select_options` substitutes the chosen alternatives.
            alternative_indices = self.overrides[draw_number][self.particle]
            value = self._select_options(value, alternatives, alternative_indices, distribution.event_dim)

        # The base distribution has no `to_event` wrapper. So its log probability has extra trailing axes, which the
        # wrapper would sum over. The plates' axes lie to the left of these.
        reinterpreted_axis_count = site["fn"].event_dim - distribution.event_dim
        plates = list_site_plates(site, inner_axes=reinterpreted_axis_count)
        log_probability = Term(jnp.asarray(distribution.log_prob(value)), plates)

        # The score-function estimator subtracts a baseline b to reduce the variance. Applied to the result 0,
        # `score_surrogate` gives just that correction: a term with the value 0 and the gradient −b ∇log p.
        control = None
        if site_strategy.name == "reinforce":
            baseline = self._evaluate_baseline(site["name"], site_strategy)
            control = Term(score_surrogate(jnp.asarray(0.0), log_probability.value, baseline), plates)

        self.choices[draw_number] = Choice(
            site=site["name"],
            strategy=site_strategy.name,
            num_alternatives=len(alternatives),
            log_probability=log_probability,
            control_variate=control,
            weights=tuple(derivative_weights),
        )
        return value

    @staticmethod
    def _select_options(value: Array, options: Array, option_indices: Array, event_dim: int) -> Array:
        """Replace each entry of `value` by the option with the given index, or keep the entry if the index is −1.

        `options` stacks arrays of the shape of `value`. An index applies to all of the last `event_dim` axes at once.
        """
        indices = jnp.broadcast_to(option_indices.reshape(option_indices.shape + (1,) * event_dim), value.shape)
        return jnp.where(indices < 0, value, jnp.take_along_axis(options, indices[None], axis=0)[0])

    def _evaluate_baseline(self, name: str, site_strategy: Strategy) -> Array | float:
        """Compute the baseline of the score-function estimator for the site `name`.

        The baseline is the user's number, or the result of the user's function of the earlier values. The costs so far
        are added to it, because this site cannot have affected them.
        """
        baseline = site_strategy.baseline
        if callable(baseline):
            baseline = baseline(dict(self.values))
        if baseline is None:
            baseline = 0.0
        if jnp.shape(baseline) != ():
            raise InputError(
                "baseline", got=f"{trees.describe_array(baseline)} at the site {name!r}", expected="a scalar"
            )
        return sum(self.added_costs, baseline)

    def _list_alternative_values(
        self, strategy_name: str, distribution: PyTree, value: Array
    ) -> tuple[Array, Iterable[Array]]:
        """List the values to which a gradient estimator may change each entry of the drawn `value`.

        Return these values stacked on a leading axis, and their weights. Only the measure-valued derivative ("mvd") has
        weights.
        """
        if strategy_name in ENUMERATING_STRATEGIES:
            support = jnp.reshape(distribution.enumerate_support(expand=False), (-1,) + (1,) * value.ndim)
            return jnp.broadcast_to(support, (len(support), *value.shape)).astype(value.dtype), ()
        if strategy_name == "reinforce":
            return value[None], ()

        # The measure-valued derivative supports only Bernoulli and normal distributions.
        if distribution.support.is_discrete:
            return bernoulli_alternatives(value, distribution.probs)
        mean = jnp.broadcast_to(distribution.loc, value.shape).astype(value.dtype)
        scale = jnp.broadcast_to(distribution.scale, value.shape).astype(value.dtype)
        return normal_alternatives(self._next_key(), mean, scale)


def _base_distribution(distribution: PyTree) -> Distribution:
    """Unwrap the distribution of the single entries from what `expand`, `to_event` and `mask` put around it."""
    dist = load_numpyro().distributions
    while isinstance(distribution, (dist.ExpandedDistribution, dist.Independent, dist.MaskedDistribution)):
        distribution = distribution.base_dist
    return distribution


def _find_substituted_sites(site: Site) -> set[str]:
    """Return the names of the sites whose values are fixed inside a NumPyro `scan` or `cond`.

    Each enclosing `substitute` or `condition` handler adds a pair (kind of handler, values) to the "substitute_stack"
    of the statement `site`. The names can be read only where the values are a dictionary by name.
    """
    names: set[str] = set()
    for _handler_kind, values in site["kwargs"].get("substitute_stack", ()):
        if isinstance(values, dict):
            names.update(values)
    return names


def _check_strategy(site_name: str, strategy_name: str, distribution: PyTree) -> None:
    """Raise an `InputError` if a strategy would give no gradient, or a biased one, for this NumPyro distribution."""
    dist = load_numpyro().distributions

    # Pathwise strategies differentiate the sample, and enumerating ones sum over the support. "mvd" is the
    # measure-valued derivative.
    if strategy_name in PATHWISE_STRATEGIES:
        is_valid = distribution.has_rsample
        reason = "its draws have no derivative, so the gradient would silently be 0"
    elif strategy_name in ENUMERATING_STRATEGIES:
        is_valid = distribution.has_enumerate_support and not distribution.event_shape
        reason = "it has no finite list of values"
    elif strategy_name == "mvd":
        is_valid = isinstance(distribution, (dist.Normal, dist.BernoulliProbs, dist.BernoulliLogits))
        reason = "there are rules for Bernoulli and normal distributions only"
    else:
        # This is "reinforce", the score-function estimator. A traced support may depend on the parameters.
        support = distribution.support
        is_valid = not isinstance(distribution, dist.Delta) and (support.is_discrete or not is_traced(support))
        reason = "its support may move with the parameters, which the score does not see"

    if not is_valid:
        description = f"{strategy_name!r} for a site with the distribution {type(distribution).__name__}"
        raise InputError(f"strategies[{site_name!r}]", got=description, expected=f"another strategy: {reason}")
