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
    particles nor their weights are differentiated. If all sample sites lie in one plate, the rows of that plate are
    independent, and the weights are normalized separately for each row.
    """
    # The run is the context in which the program's random choices are made.
    run = get_current_run()

    def draw_particle() -> tuple[Term, Array]:
        """Draw one particle, and return its log weight and the log density that this phase trains."""
        # Draw without gradients. The two lists hold log p and log q, with a term for each site.
        with run.override_fields(stops_gradients=True):
            values, model_terms, guide_terms = _propose_from_guide(model, guide, data)

        # Sum log p − log q over the sites. If one plate contains all sites, there is one sum for each row of that
        # plate.
        log_weight = _sum_log_weight(_log_ratio(model_terms, guide_terms))

        if phase == "model":
            trained_terms = model_terms
        elif isinstance(guide, Marginal):
            # This guide integrates out auxiliary variables. They are drawn again with gradients, to be trained too.
            trained_terms = _list_log_density_terms(guide, _strip_plates(values), data)
        else:
            trained_terms = guide_terms

        # Get that plate, or None, and sum the log density in the same way.
        plate = _find_weighted_plate(log_weight)
        log_density = sum(term.sum_by_plate_row(plate) for term in trained_terms)
        return log_weight, jnp.asarray(log_density)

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
    distribution of the choice comes nearer to the posterior. If all sample sites lie in one plate, a particle is chosen
    separately for each row of that plate.

    The choice is a sample site named "resampled". Use this name in `strategies` to select its gradient estimator.

    **Returns:** the chosen values by site, and the logarithm of an unbiased estimate of the evidence p(x).
    """
    numpyro = load_numpyro()
    run = get_current_run()

    # Axis 0 runs over the particles.
    particle_values, log_weights = _draw_particles(model, guide, data, _check_num_particles(particles))

    # Get the plate that contains all sites, or None. With a plate, there is a weight for each particle and row.
    plate = _find_weighted_plate(log_weights)
    logits = log_weights.value.T  # The particles move to the last axis.

    # The run refuses a site name that it has seen before. Clear its record of sites for this one call, so that a
    # program can call `resample` several times.
    with run.override_fields(values={}):
        index = numpyro.sample("resampled", numpyro.distributions.Categorical(logits=logits))

    def select_particle(stacked: Term) -> Array:
        """Pick the chosen particle from the values of one site, which are stacked along their first axis."""
        row_axis = stacked.find_plate_axis(plate)
        if row_axis is None:
            return stacked.value[index]

        # Within the plate, each row picks its own particle.
        select_by_row = jax.vmap(lambda row, particle: row[particle], in_axes=(row_axis, 0), out_axes=row_axis)
        return select_by_row(stacked.value, index)

    chosen_values = {name: select_particle(stacked) for name, stacked in particle_values.items()}

    # Take the log of the mean weight over the particles, and sum it over the plate's rows.
    log_evidence = run.sum_terms([_log_mean_weight(log_weights)])
    return chosen_values, log_evidence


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
    hidden_names: tuple[str, ...]
    particles: int
    proposal: Program | None

    def __call__(self, *data: PyTree) -> PyTree:
        return self.program(*data)

    def log_weight(self, values: Mapping[str, Array], hidden: Mapping[str, Array], data: tuple) -> Term:
        """Compute the log importance weight log q(u, z) − log r(u | z) for the values u of the hidden sites.

        q is the program, r is the proposal for u, and z are the values of the program's visible sites.

        **Arguments:**
        - `values`: z, by the name of the site.
        - `hidden`: u, by the name of the site. If this mapping is empty, u is drawn from r.
        - `data`: the program's arguments.

        **Returns:** the log weight as a `Term`, which is an array whose axes are labeled with plates.
        """
        if self.proposal is None:
            # The program proposes u itself, so the log densities of the hidden sites cancel.
            sites = _trace_sites(self.program, {**values, **hidden}, data)
            _check_sites_match(sites, [*values, *self.hidden_names])

            # Keep a term of zeros for each hidden site. `_sum_log_weight` looks for a plate that contains all terms,
            # and the hidden sites must take part in that test.
            terms = []
            for name, site in sites.items():
                term = _log_density_term(site)
                terms.append(jax.tree.map(jnp.zeros_like, term) if name in self.hidden_names else term)
            return _sum_log_weight(terms)

        proposal_sites = _trace_sites(self.proposal, hidden, (values, *data))
        proposed = _latent_values(proposal_sites)
        if proposed.keys() != set(self.hidden_names):
            expected = f"the hidden sites {sorted(self.hidden_names)}"
            raise InputError("proposal", got=f"the sites {sorted(proposed)}", expected=expected)
        proposed_arrays = _strip_plates(proposed)  # plain arrays, without the labels
        log_q_terms = _list_log_density_terms(self.program, {**values, **proposed_arrays}, data)
        log_r_terms = map(_log_density_term, proposal_sites.values())
        return _sum_log_weight(_log_ratio(log_q_terms, log_r_terms))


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
    """Draw from a guide. Return the values of its visible sites by name, and the summands of their log density.

    A `Term` is an array, `value`, together with the plates of its axes. For a `Marginal`, the hidden sites are not
    visible, and the density is an estimate by importance sampling.
    """
    sites = _trace_sites(guide, {}, data)
    drawn_terms = _latent_values(sites)
    if not isinstance(guide, Marginal):
        # NumPyro's automatic guides transform an auxiliary draw into the model's values. The model has no such site, so
        # its value is dropped. Its term stays, since the density of the transformed values includes it.
        visible = {name: value for name, value in drawn_terms.items() if not sites[name]["infer"].get("is_auxiliary")}
        return visible, [_log_density_term(site) for site in sites.values()]

    # Each hidden name must be one of the guide's sites.
    for name in guide.hidden_names:
        check_choice("hidden", name, drawn_terms)
    hidden_arrays = {name: drawn_terms[name].value for name in guide.hidden_names}
    visible = {name: value for name, value in drawn_terms.items() if name not in guide.hidden_names}

    # `_strip_plates` turns the terms into plain arrays.
    return visible, [_estimate_marginal_log_density(guide, _strip_plates(visible), hidden_arrays, data)]


def _estimate_marginal_log_density(
    guide: Marginal, visible: Mapping[str, Array], hidden: Mapping[str, Array], data: tuple
) -> Term:
    """Estimate log q(z) of a guide q(u, z) by importance sampling over its hidden variables u.

    `visible` is z, and `hidden` is the u that was drawn together with z. This u must be the first particle, or else an
    ELBO that uses the estimate would not be a lower bound on the evidence. The other particles are new draws of u.
    """

    def weigh_new_particle() -> Term:
        return guide.log_weight(visible, hidden={}, data=data)  # Without given values, u is drawn anew.

    first_log_weight = guide.log_weight(visible, hidden, data)
    log_weights = first_log_weight.value[None]
    if guide.particles > 1:
        other_log_weights = get_current_run().repeat_for_particles(weigh_new_particle, guide.particles - 1)
        log_weights = jnp.concatenate([log_weights, other_log_weights.value])
    return _log_mean_weight(Term(log_weights, first_log_weight.plates))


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


def draw_weighted_values(model: Program, guide: Program, data: tuple) -> tuple[dict[str, Array], Array]:
    """Draw once from the guide. Return the values and their log weight, by rows if one plate holds all sites."""
    values, log_p, log_q = _propose_from_guide(model, guide, data)
    return _strip_plates(values), _sum_log_weight(_log_ratio(log_p, log_q)).value


def find_row_coupled_sites(model: Program, guide: Program, data: tuple, plate: str) -> dict[str, Array]:
    """Test whether the rows of a plate depend on each other in the model or in the guide.

    The test draws latent values from the guide, and then replaces a random half of the rows by a second, independent
    draw. If the rows are independent, the log densities of the other rows do not change.

    Return for each site in the plate whether its log density changed in a row that was not replaced.
    """
    # Run the guide twice with no fixed values. Each draw maps a site's name to a `Term`, which holds an array, `value`,
    # and the plates of its axes.
    first_draw = _latent_values(_trace_sites(guide, {}, data))
    second_draw = _latent_values(_trace_sites(guide, {}, data))
    key = load_numpyro().prng_key()

    def redrawn_rows(term: Term) -> Array:
        """Return a mask of the rows to redraw. Every call uses the same `key`, and so marks the same rows."""
        axis = term.find_plate_axis(plate)
        if axis is None:
            return jnp.asarray(False)
        row_count = term.value.shape[axis]

        # The axis counts from the end. For example, axis −2 has one axis after it, so the mask has the shape (rows, 1).
        trailing_axis_count = -1 - axis
        return jax.random.bernoulli(key, shape=(row_count,) + (1,) * trailing_axis_count)

    def log_densities(should_redraw: Array) -> list[dict[str, Term]]:
        """Return each site's log density in the model and in the guide, with or without the redrawn rows."""
        values = {
            name: jnp.where(should_redraw & redrawn_rows(term), second_draw[name].value, term.value)
            for name, term in first_draw.items()
        }
        traces = [_trace_sites(program, values, data) for program in (model, guide)]
        return [{name: _log_density_term(site) for name, site in sites.items()} for sites in traces]

    # Evaluate both cases in one trace. In each result, index 0 is without and index 1 is with the redrawn rows.
    should_redraw_by_case = jnp.array([False, True])
    model_terms, guide_terms = jax.vmap(log_densities)(should_redraw_by_case)

    is_coupled: dict[str, Array] = {}
    for name, term in [*model_terms.items(), *guide_terms.items()]:
        if term.find_plate_axis(plate) is None:
            continue
        density_before, density_after = term.value
        has_changed = ~jnp.isclose(
            density_before, density_after, rtol=_DENSITY_TOLERANCE, atol=_DENSITY_TOLERANCE, equal_nan=True
        )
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
    """Raise an `InputError` unless the guide supplies exactly the model's unobserved sites, in the model's shapes.

    `model_sites` comes from a run of the model in which the guide's values were substituted for the unobserved sites.
    """
    unobserved_sites = _latent_values(model_sites)
    for name in guide_names:
        if name not in unobserved_sites:
            verb = "observes" if name in model_sites else "lacks"

            # The message suggests `marginal`, which hides a guide's extra sites from the model.
            expected = f"the sites {sorted(unobserved_sites)}; `marginal` hides others"
            raise InputError("guide", got=f"the site {name!r}, which the model {verb}", expected=expected)

    for name, guide_term in unobserved_sites.items():
        if name not in guide_names:
            raise InputError(
                "guide", got=f"no site {name!r}", expected="a site for each one that the model does not observe"
            )
        site = model_sites[name]
        guide_shape = jnp.shape(guide_term.value)
        distribution = site["fn"]
        sample_shape = site["kwargs"].get("sample_shape", ())
        model_shape = distribution.shape(sample_shape)

        # The guide's value must fit the model's shape without any entry being repeated by broadcasting.
        if not _broadcasts_without_repeating(guide_shape, model_shape):
            raise InputError(
                "guide", got=f"the shape {guide_shape} at {name!r}", expected=f"the model's, {model_shape}"
            )


def _broadcasts_without_repeating(first_shape: tuple[int, ...], second_shape: tuple[int, ...]) -> bool:
    """Return whether two shapes have the same number of entries, and broadcasting them keeps that number.

    For example, (3,) and (1, 3) pass. The shapes (3,) and (3, 1) fail, because they broadcast to (3, 3).
    """
    size = math.prod(second_shape)
    if math.prod(first_shape) != size:
        return False
    return math.prod(jnp.broadcast_shapes(first_shape, second_shape)) == size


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
    if "drawn_log_density" in site:
        log_density = site["drawn_log_density"]
    elif site["intermediates"]:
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

    A plate is a NumPyro batch axis, and its rows are the data points along that axis. If all terms lie in one plate,
    the result has one sum for each row. Otherwise the result is a scalar.

    Raise an `InputError` if any other plate is subsampled. Importance weights from such a minibatch would not give a
    lower bound on the evidence.
    """
    run = get_current_run()

    # A subsampled plate uses a minibatch of its rows. Its terms are scaled up by (all rows) / (rows in the minibatch).
    scale_by_subsampled_plate = run.minibatch_scales

    # If several plates contain all terms, prefer a subsampled one.
    common_plate = _find_common_plate(terms, preferred=scale_by_subsampled_plate)

    used_plates = {name for term in terms for name, _axis in term.plates}
    other_subsampled_plates = [
        name for name in used_plates if name in scale_by_subsampled_plate and name != common_plate
    ]
    if other_subsampled_plates:
        # The remedies are to use all rows of that plate, or an objective without importance weights.
        description = f"minibatches of the plate {min(other_subsampled_plates)!r}, and sites outside it"
        expected = "all its rows, or the plain ELBO: importance weights from minibatches give no bound"
        raise InputError("model", got=description, expected=expected)

    # Record the plate (or None), so that the independence of its rows can be tested later.
    run.weighted_plates.add(common_plate)

    total = jnp.asarray(sum(term.sum_by_plate_row(common_plate) for term in terms))
    if common_plate is None:
        return Term(total)

    # Undo the minibatch scaling. The result's only axis, −1, belongs to the plate.
    return Term(total / scale_by_subsampled_plate.get(common_plate, 1), plates=((common_plate, -1),))


def _find_common_plate(terms: Sequence[Term], preferred: Mapping[str, float]) -> str | None:
    """Return the name of a plate in which all terms lie, or None if there is no such plate.

    If there are several such plates, a plate whose name is a key of `preferred` comes first.
    """
    common_plates = []
    for name, _axis in terms[0].plates:
        if all(term.find_plate_axis(name) is not None for term in terms):
            common_plates.append(name)

    for name in common_plates:
        if name in preferred:
            return name
    return common_plates[0] if common_plates else None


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
