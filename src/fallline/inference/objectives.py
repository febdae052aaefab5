"""Objectives of variational inference, importance resampling, and their building blocks.

An objective is a function `objective(model, guide, *data)` that may make random choices and returns a scalar, whose
mean `fit` maximizes. It says nothing about gradients. This one is the ELBO:

    def objective(model, guide, *data):
        values, log_q = simulate(guide, *data)
        return log_density(model, values, *data) - log_q

The functions that take programs work inside `fit` and `expectation`, and raise `InputError` elsewhere.

Source: Becker et al., *Probabilistic Programming with Programmable Variational Inference*, PLDI 2024. The bounds are
those of Burda et al. (2016) and of Sobolev and Vetrov (2019), the wake phases those of Bornschein and Bengio (2015).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.tree_util import Partial
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count
from .choices import Site, Term, get_current_run, list_site_plates, load_numpyro

__all__ = [
    "add_cost", "elbo", "importance", "iwelbo", "log_density", "marginal", "p_wake", "q_wake", "resample", "simulate",
]  # fmt: skip

Program = Callable[..., PyTree]
Sites = dict[str, Site]

_DENSITY_TOLERANCE = 1e-4  # absolute and relative; a log density that changes by less has changed by rounding

# ---- objectives ------------------------------------------------------------------------------------


def elbo() -> Program:
    """Return the evidence lower bound E[log p(x, z) − log q(z)], as an objective for `fit`."""
    return _elbo


def iwelbo(particles: int = 5) -> Program:
    """Return the importance-weighted bound E log (1/K) Σ_k p(x, z_k) / q(z_k) with K `particles`, for `fit`.

    It rises with K from the ELBO to log p(x). If one plate holds all sites, each of its rows has weights of its own.

    **Raises:** `InputError` for fewer than one particle. `fit` raises it for minibatches of a plate that does not hold
    all sites, with which this would be no bound.
    """
    return Partial(_iwelbo, _check_num_particles(particles))


def p_wake(particles: int = 5) -> Program:
    """Return the wake phase of the model, E log p(x, z), as an objective for `fit`.

    z is resampled from so many `particles` of the guide, and counts as a constant. **Raises:** as `iwelbo`.
    """
    return Partial(_wake_phase_objective, "model", _check_num_particles(particles))


def q_wake(particles: int = 5) -> Program:
    """Return the wake phase of the guide, E log q(z), with z as in `p_wake`. It learns to cover the posterior.

    **Raises:** as `iwelbo`, but two particles are the least: with one the guide would learn from its own samples.
    """
    return Partial(_wake_phase_objective, "guide", _check_num_particles(particles, minimum=2))


def _elbo(model: Program, guide: Program, *data: PyTree) -> Array:
    _, log_p, log_q = _propose_from_guide(model, guide, data)
    return get_current_run().sum_terms(_log_ratio(log_p, log_q))


def _iwelbo(particles: int, model: Program, guide: Program, *data: PyTree) -> Array:
    _, log_weights = _draw_particles(model, guide, data, particles)
    return get_current_run().sum_terms([_log_mean_weight(log_weights)])


def _wake_phase_objective(phase: str, particles: int, model: Program, guide: Program, *data: PyTree) -> Array:
    """Return a wake-phase objective: the log density of the "model" or the "guide", averaged over weighted particles.

    The particles are drawn from the guide, and have self-normalized importance weights p(x, z) / q(z). Neither the
    particles nor their weights are differentiated. If one plate holds all sites, each of its rows has weights of its
    own.
    """
    run = get_current_run()

    def draw_particle() -> tuple[Term, Array]:
        """Draw one particle, and return its log weight and the log density that this phase trains."""
        with run.override_fields(stops_gradients=True):
            values, log_p, log_q = _propose_from_guide(model, guide, data)
        log_weight = _sum_log_weight(_log_ratio(log_p, log_q))

        if phase == "model":
            terms = log_p
        elif isinstance(guide, Marginal):  # its hidden choices are drawn again with gradients, so that they learn too
            terms = _list_log_density_terms(guide, _strip_plates(values), data)
        else:
            terms = log_q
        return log_weight, jnp.asarray(sum(term.sum_by_plate_row(_find_weighted_plate(log_weight)) for term in terms))

    log_weights, log_densities = run.repeat_for_particles(draw_particle, particles)
    weights = jax.lax.stop_gradient(jax.nn.softmax(log_weights.value, axis=0))

    # A particle of weight 0 may have the log density −∞, which would make the product NaN.
    return run.sum_terms([Term(weights * jnp.where(weights == 0, 0, log_densities), log_weights.plates)])


# ---- building blocks for objectives of one's own ----------------------------------------------------


def simulate(guide: Program, *data: PyTree) -> tuple[dict[str, Array], Float[Array, ""]]:
    """Run a guide, and return its values by site and their log density.

    For a `marginal` the density is an estimate whose reciprocal is unbiased.
    """
    values, terms = _simulate_with_terms(guide, data)
    return _strip_plates(values), get_current_run().sum_terms(terms)


def log_density(model: Program, values: Mapping[str, Array], *data: PyTree) -> Float[Array, ""]:
    """Compute the log density of a program at these values and its observations.

    For a `marginal` it is the logarithm of an unbiased estimate.

    **Raises:** `InputError` unless there is a value for exactly the sites that the program does not observe.
    """
    return get_current_run().sum_terms(_list_log_density_terms(model, values, data))


def importance(model: Program, guide: Program, *data: PyTree, particles: int) -> tuple[dict[str, Array], Array]:
    """Draw independent particles of the guide. Return them stacked by site, and their log weights log p − log q."""
    values, log_weights = _draw_particles(model, guide, data, _check_num_particles(particles))
    by_particle = log_weights.value.reshape(len(log_weights.value), -1)
    return _strip_plates(values), _minibatch_scale(log_weights) * by_particle.sum(axis=1)


def resample(
    model: Program, guide: Program, *data: PyTree, particles: int
) -> tuple[dict[str, Array], Float[Array, ""]]:
    """Draw an approximate sample of the posterior by importance resampling.

    The guide proposes several particles, and one particle is chosen by its importance weight. With more particles, the
    distribution of the choice comes nearer to the posterior. If one plate holds all sites, each row chooses its own
    particle. The choice is a site named "resampled", and can be given a strategy.

    **Returns:** the chosen values by site, and the logarithm of an unbiased estimate of the evidence p(x).
    """
    numpyro = load_numpyro()
    run = get_current_run()
    values, log_weights = _draw_particles(model, guide, data, _check_num_particles(particles))

    # The particles are on the leading axis of the weights, and the logits need them on the last. Emptying the run's
    # recorded values lets the site's name be used again.
    with run.override_fields(values={}):
        index = numpyro.sample("resampled", numpyro.distributions.Categorical(logits=log_weights.value.T))

    def select_particle(stacked: Term) -> Array:
        """Pick the chosen particle from the values of one site, which are stacked along their first axis."""
        row_axis = stacked.find_plate_axis(_find_weighted_plate(log_weights))
        if row_axis is None:
            return stacked.value[index]

        # Within the plate, each row picks its own particle.
        select_by_row = jax.vmap(lambda row, particle: row[particle], in_axes=(row_axis, 0), out_axes=row_axis)
        return select_by_row(stacked.value, index)

    chosen_values = {name: select_particle(stacked) for name, stacked in values.items()}
    return chosen_values, run.sum_terms([_log_mean_weight(log_weights)])


def add_cost(cost: Array | float) -> None:
    """Add a scalar to what the objective returns. Later choices leave it out of their score terms, which vary less.

    **Raises:** `InputError` for anything but a scalar, and inside a particle.
    """
    is_scalar = eqx.is_array_like(cost) and jnp.shape(cost) == ()
    if not is_scalar or get_current_run().particle:
        raise InputError("cost", got=trees.describe_array(cost), expected="a scalar, added outside all particles")
    get_current_run().added_costs.append(jnp.asarray(cost))


# ---- programs with hidden choices ------------------------------------------------------------------


class Marginal(eqx.Module):
    """A program whose hidden choices are integrated out by importance sampling. `marginal` makes it."""

    program: Program
    hidden: tuple[str, ...]
    particles: int
    proposal: Program | None

    def __call__(self, *data: PyTree) -> PyTree:
        return self.program(*data)

    def log_weight(self, values: Mapping[str, Array], hidden: Mapping[str, Array], data: tuple) -> Term:
        """Compute the log importance weight log q(u, z) − log r(u | z) of the hidden choices u.

        q is the program, and r the proposal for u. z are the visible `values`, by site. u is `hidden`, or if that is
        empty a new draw from r. `data` are the program's arguments.
        """
        if self.proposal is None:
            # The program proposes u itself, so the density of u cancels. Its terms are kept as zeros, because their
            # plates still decide which rows are independent.
            sites = _trace_sites(self.program, {**values, **hidden}, data)
            _check_sites_match(sites, [*values, *self.hidden])
            terms = []
            for name, site in sites.items():
                term = _log_density_term(site)
                terms.append(jax.tree.map(jnp.zeros_like, term) if name in self.hidden else term)
            return _sum_log_weight(terms)

        proposal_sites = _trace_sites(self.proposal, hidden, (values, *data))
        proposed = _latent_values(proposal_sites)
        if proposed.keys() != set(self.hidden):
            raise InputError(
                "proposal", got=f"the sites {sorted(proposed)}", expected=f"the hidden sites {sorted(self.hidden)}"
            )
        log_joint = _list_log_density_terms(self.program, {**values, **_strip_plates(proposed)}, data)
        return _sum_log_weight(_log_ratio(log_joint, map(_log_density_term, proposal_sites.values())))


def marginal(guide: Program, hidden: Sequence[str], particles: int = 1, proposal: Program | None = None) -> Marginal:
    """Hide the choices of a guide that the model does not have. Its density is estimated, and bounds remain bounds.

    With `elbo()` this is hierarchical variational inference (HVI) for one particle, and IWHVI for more. With `iwelbo`
    it is DIWHVI.

    **Arguments:**
    - `guide`: a NumPyro program; `hidden`: the names of the sites to integrate out.
    - `particles`: the number of hidden values in an estimate of the density.
    - `proposal`: a program `proposal(values, *data)` that samples the hidden sites, given the others in a dictionary.
      It may have parameters. By default they are drawn as in the guide.

    **Raises:** `InputError` for anything but programs, names and a positive count.
    """
    if not callable(guide) or isinstance(guide, Marginal):
        raise InputError("guide", got=trees.describe_array(guide), expected="a NumPyro program")
    if proposal is not None and not callable(proposal):
        raise InputError("proposal", got=trees.describe_array(proposal), expected="a NumPyro program, or None")
    if not isinstance(hidden, list | tuple) or not hidden or not all(isinstance(name, str) for name in hidden):
        raise InputError("hidden", got=repr(hidden), expected="a list with the names of sites, such as ['u']")
    return Marginal(guide, tuple(dict.fromkeys(hidden)), _check_num_particles(particles), proposal)


# ---- densities, term by term -----------------------------------------------------------------------


def _simulate_with_terms(guide: Program, data: tuple) -> tuple[dict[str, Term], list[Term]]:
    """Run a guide, and return the values that the model needs, by site, and the terms of their log density.

    For a `Marginal`, the hidden sites are left out, and the density is an estimate by importance sampling.
    """
    sites = _trace_sites(guide, {}, data)
    values = _latent_values(sites)
    if not isinstance(guide, Marginal):
        # NumPyro's automatic guides make the model's values from an auxiliary draw, by an invertible map.
        visible = {name: value for name, value in values.items() if not sites[name]["infer"].get("is_auxiliary")}
        return visible, [_log_density_term(site) for site in sites.values()]

    # Move the hidden sites out of the values.
    for name in guide.hidden:
        check_choice("hidden", name, values)
    hidden = {name: values.pop(name).value for name in guide.hidden}

    # The hidden values that were drawn with the visible ones must be one of the particles, or the objective would be no
    # bound. The other particles are new draws.
    first_weight = guide.log_weight(_strip_plates(values), hidden, data)
    log_weights = first_weight.value[None]
    if guide.particles > 1:
        other_weights = get_current_run().repeat_for_particles(
            lambda: guide.log_weight(_strip_plates(values), {}, data), guide.particles - 1
        )
        log_weights = jnp.concatenate([log_weights, other_weights.value])
    return values, [_log_mean_weight(Term(log_weights, first_weight.plates))]


def _list_log_density_terms(program: Program, values: Mapping[str, Array], data: tuple) -> list[Term]:
    """List the terms of a program's log density at these values."""
    if isinstance(program, Marginal):
        log_weights = get_current_run().repeat_for_particles(
            lambda: program.log_weight(values, {}, data), program.particles
        )
        return [_log_mean_weight(log_weights)]
    sites = _trace_sites(program, values, data)
    _check_sites_match(sites, list(values))
    return [_log_density_term(site) for site in sites.values()]


def _propose_from_guide(model: Program, guide: Program, data: tuple) -> tuple[dict[str, Term], list[Term], list[Term]]:
    """Draw z from the guide. Return it with the terms of log p(x, z) and of log q(z)."""
    values, log_q = _simulate_with_terms(guide, data)
    return values, _list_log_density_terms(model, _strip_plates(values), data), log_q


def _draw_particles(model: Program, guide: Program, data: tuple, particles: int) -> tuple[dict[str, Term], Term]:
    """Draw particles from the guide. Return their values and their log weights, stacked on a leading axis."""

    def draw_particle() -> tuple[dict[str, Term], Term]:
        values, log_p, log_q = _propose_from_guide(model, guide, data)
        return values, _sum_log_weight(_log_ratio(log_p, log_q))

    return get_current_run().repeat_for_particles(draw_particle, particles)


def find_row_coupled_sites(model: Program, guide: Program, data: tuple, plate: str) -> dict[str, Array]:
    """Test whether the rows of a plate depend on each other, by drawing a random half of the rows again.

    If the rows are independent, the log densities of the other half do not change.

    Return for each site in the plate whether its log density changed in a row that was not drawn again.
    """
    first_draw = _latent_values(_trace_sites(guide, {}, data))
    second_draw = _latent_values(_trace_sites(guide, {}, data))
    key = load_numpyro().prng_key()

    def redrawn_rows(term: Term) -> Array:
        """Mark the same random rows in every term, by a mask that broadcasts along the plate's axis."""
        axis = term.find_plate_axis(plate)
        if axis is None:
            return jnp.asarray(False)
        return jax.random.bernoulli(key, shape=(term.value.shape[axis],) + (1,) * (-1 - axis))

    def log_densities(should_redraw: Array) -> list[dict[str, Term]]:
        """Return each site's log density in the model and in the guide, with or without the redrawn rows."""
        values = {
            name: jnp.where(should_redraw & redrawn_rows(term), second_draw[name].value, term.value)
            for name, term in first_draw.items()
        }
        traces = [_trace_sites(program, values, data) for program in (model, guide)]
        return [{name: _log_density_term(site) for name, site in sites.items()} for sites in traces]

    # Evaluate the log densities without and with the redraw. Each term then stacks these two results.
    model_terms, guide_terms = jax.vmap(log_densities)(jnp.array([False, True]))

    is_coupled: dict[str, Array] = {}
    for name, term in [*model_terms.items(), *guide_terms.items()]:
        if term.find_plate_axis(plate) is None:
            continue
        before, after = term.value
        has_changed = ~jnp.isclose(before, after, _DENSITY_TOLERANCE, _DENSITY_TOLERANCE, equal_nan=True)
        was_kept = ~redrawn_rows(term)
        is_coupled[name] = is_coupled.get(name, False) | jnp.any(has_changed & was_kept)
    return is_coupled


def _trace_sites(program: Program, values: Mapping[str, Array], data: tuple) -> Sites:
    """Run a program in which some sites have the given values, and return the records of all its sample sites."""
    handlers = load_numpyro().handlers
    with (
        get_current_run().override_fields(values={}),
        handlers.trace() as sites,
        handlers.substitute(data=dict(values)),
    ):
        program(*data)
    return {name: site for name, site in sites.items() if site["type"] == "sample"}


def _check_sites_match(model_sites: Sites, guide_names: Sequence[str]) -> None:
    """Raise an `InputError` unless the guide supplies exactly the model's unobserved sites, in the model's shapes."""
    unobserved = _latent_values(model_sites)
    for name in guide_names:
        if name not in unobserved:
            verb = "observes" if name in model_sites else "lacks"
            expected = f"the sites {sorted(unobserved)}; `marginal` hides others"
            raise InputError("guide", got=f"the site {name!r}, which the model {verb}", expected=expected)

    for name, term in unobserved.items():
        if name not in guide_names:
            raise InputError(
                "guide", got=f"no site {name!r}", expected="a site for each one that the model does not observe"
            )
        site = model_sites[name]
        guide_shape = jnp.shape(term.value)
        model_shape = site["fn"].shape(site["kwargs"].get("sample_shape", ()))

        # The shapes may differ by axes of length 1, but neither may be repeated by broadcasting.
        size = math.prod(model_shape)
        if math.prod(guide_shape) != size or math.prod(jnp.broadcast_shapes(guide_shape, model_shape)) != size:
            raise InputError(
                "guide", got=f"the shape {guide_shape} at {name!r}", expected=f"the model's, {model_shape}"
            )


def _latent_values(sites: Sites) -> dict[str, Term]:
    """Return the values of the unobserved sites, each with its plates."""
    return {
        name: Term(site["value"], list_site_plates(site, site["fn"].event_dim))
        for name, site in sites.items()
        if not site["is_observed"]
    }


def _strip_plates(values: Mapping[str, Term]) -> dict[str, Array]:
    return {name: term.value for name, term in values.items()}


def _log_density_term(site: Site) -> Term:
    """Compute the log density of a site, scaled up from a minibatch to all rows."""
    if site["intermediates"]:
        log_density = site["fn"].log_prob(site["value"], site["intermediates"])
    else:
        log_density = site["fn"].log_prob(site["value"])
    if site["scale"] is not None:
        log_density = site["scale"] * log_density
    return Term(log_density, list_site_plates(site))


def _log_ratio(numerator: Iterable[Term], denominator: Iterable[Term]) -> list[Term]:
    return [*numerator, *(-term for term in denominator)]


def _sum_log_weight(terms: Sequence[Term]) -> Term:
    """Sum the terms of a log importance weight, separately for each row of a plate if possible.

    If one plate holds all terms, the result has one sum for each row of that plate. The factor that scales a minibatch
    up to all rows is then removed. Without such a plate, the result is a scalar. The plate is recorded in the run's
    `weighted_plates`.

    Raise an `InputError` if any other plate is subsampled, since the weights would then give no bound.
    """
    run = get_current_run()

    subsampled = run.minibatch_scales  # The keys are the subsampled plates, and the values are their factors.

    def holds_all_terms(name: str) -> bool:
        return all(term.find_plate_axis(name) is not None for term in terms)

    # Among the plates that hold all terms, prefer a subsampled plate.
    common_plates = [name for name, _ in terms[0].plates if holds_all_terms(name)]
    plate = max(common_plates, key=lambda name: name in subsampled, default=None)

    other_minibatches = {name for term in terms for name, _ in term.plates if name in subsampled and name != plate}
    if other_minibatches:
        description = f"minibatches of the plate {min(other_minibatches)!r}, and sites outside it"
        expected = "all its rows, or the plain ELBO: importance weights from minibatches give no bound"
        raise InputError("model", got=description, expected=expected)

    run.weighted_plates.add(plate)
    total = jnp.asarray(sum(term.sum_by_plate_row(plate) for term in terms))
    if plate is None:
        return Term(total)

    # The result has a single axis, which belongs to the plate.
    return Term(total / subsampled.get(plate, 1), plates=((plate, -1),))


def _log_mean_weight(log_weights: Term) -> Term:
    """Compute log (1/K) Σ_k w_k from the log weights on the leading axis, scaled up from a minibatch to all rows."""
    log_mean = jax.nn.logsumexp(log_weights.value, axis=0) - math.log(len(log_weights.value))
    return Term(_minibatch_scale(log_weights) * log_mean, log_weights.plates)


def _find_weighted_plate(log_weights: Term) -> str | None:
    """Return the name of the plate whose rows have weights of their own, if there is one."""
    return log_weights.plates[0][0] if log_weights.plates else None


def _minibatch_scale(log_weights: Term) -> float:
    return math.prod(get_current_run().minibatch_scales.get(name, 1) for name, _ in log_weights.plates)


def _check_num_particles(particles: int, minimum: int = 1) -> int:
    check_count("particles", particles, minimum)
    return int(particles)
